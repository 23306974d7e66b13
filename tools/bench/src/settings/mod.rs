//! Turns command line options and workload files into a [`Workload`].
//!
//! `keys` declares each setting once. The declaration yields the option, the key of a workload file, the default in the
//! help and the entry in the result. A workload is built in layers: the defaults of the command, then a workload file,
//! then the options.

pub(crate) mod bundled;
mod keys;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::BTreeMap;
use std::num::NonZero;
use std::time::Duration;

pub(crate) use self::keys::{KEYS, Key, Section, ValueKind};
pub(crate) use self::validate::validate;
use crate::error::BenchError;
use crate::load::mean_record_bytes;
use crate::units::{to_f64, to_u64};
use crate::workload::{
    Acks, Backlog, ByteLimit, Compression, ConsumerSpec, KeyDistribution, Payload, ProducerSpec, RecordSize,
    StartOffset, TopicSpec, Workload,
};

/// The number of batches per partition for which brokers detect duplicates.
pub(crate) const IDEMPOTENT_IN_FLIGHT_MAX: usize = 5;

/// The command that runs a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    Produce,
    Consume,
    EndToEnd,
}

impl Mode {
    pub(crate) fn of(workload: &Workload) -> Self {
        match (&workload.producer, &workload.consumer) {
            (None, _) => Self::Consume,
            (Some(_), None) => Self::Produce,
            (Some(_), Some(_)) => Self::EndToEnd,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Produce => "produce",
            Self::Consume => "consume",
            Self::EndToEnd => "e2e",
        }
    }
}

impl Workload {
    /// Reads a workload file. The load has producers if the file has a key for producers, and likewise consumers.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is malformed, or has an unknown key or an invalid value.
    pub fn read(file: &str) -> Result<Self, BenchError> {
        Self::from_settings(&Settings::load(file)?)
    }

    /// Like [`Self::read`], for the text of a workload file. Errors refer to it as `name`.
    ///
    /// # Errors
    /// Fails if `text` is malformed, or has an unknown key or an invalid value.
    pub fn parse(name: &str, text: &str) -> Result<Self, BenchError> {
        Self::from_settings(&Settings::parse(name, text)?)
    }

    fn from_settings(settings: &Settings) -> Result<Self, BenchError> {
        let mut draft = Draft::new(match (settings.has(Section::Producers), settings.has(Section::Consumers)) {
            (_, false) => Mode::Produce,
            (false, true) => Mode::Consume,
            (true, true) => Mode::EndToEnd,
        });
        draft.apply(settings)?;
        draft.finish()
    }
}

/// Returns every setting that applies to `workload`, with the keys and values of a workload file.
pub(crate) fn describe(workload: &Workload) -> BTreeMap<String, String> {
    let draft = Draft::from_workload(workload);
    let keys = KEYS.iter().filter(|key| draft.uses(key));
    keys.filter_map(|key| Some((key.name.to_owned(), (key.get)(&draft)?))).collect()
}

/// The values of one layer, as text.
#[derive(Clone, Default)]
pub(crate) struct Settings {
    /// The name of the workload file, or `None` for the command line.
    file: Option<String>,
    values: BTreeMap<&'static str, Vec<String>>,
}

impl Settings {
    pub(crate) fn push(&mut self, key: &Key, value: String) {
        self.values.entry(key.name).or_default().push(value);
    }

    /// Returns the layer of a command line with `--topic-config` for each of `configs`.
    pub(crate) fn topic_configs(configs: Vec<String>) -> Self {
        Self { file: None, values: (!configs.is_empty()).then_some(("topic-config", configs)).into_iter().collect() }
    }

    /// Returns whether a key of `section` is set.
    pub(crate) fn has(&self, section: Section) -> bool {
        KEYS.iter().any(|key| key.section == section && self.values.contains_key(key.name))
    }

    /// Reads a bundled workload or, if none has this name, a workload file.
    pub(crate) fn load(name: &str) -> Result<Self, BenchError> {
        if let Ok(bundled) = bundled::find(name) {
            return Self::parse(name, bundled.text);
        }
        let text = sakia_io::user_file::read_text(name).map_err(|error| {
            let hint = "`sakia bench workloads` lists the bundled workloads";
            BenchError::invalid(format!("cannot read the workload file {name}: {error}; {hint}"))
        })?;
        Self::parse(name, &text)
    }

    pub(crate) fn parse(file: &str, text: &str) -> Result<Self, BenchError> {
        let table: toml::Table = text.parse().map_err(|error: toml::de::Error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            BenchError::invalid(format!("{file}:{line}: {}; values with units need quotes", error.message().trim()))
        })?;
        let mut settings = Self { file: Some(file.to_owned()), ..Self::default() };
        for (name, value) in table {
            let Some(key) = KEYS.iter().find(|key| key.name == name) else {
                let names = KEYS.iter().map(|key| key.name).collect::<Vec<_>>().join(", ");
                return Err(BenchError::invalid(format!("{file}: unknown key `{name}`; the keys are {names}")));
            };
            let values = match value {
                toml::Value::Array(values) if key.kind == ValueKind::Repeated => values,
                value => vec![value],
            };
            for value in values {
                let text = scalar_text(value).ok_or_else(|| {
                    let list = if key.kind == ValueKind::Repeated { " or a list of them" } else { "" };
                    BenchError::invalid(format!("{file}: `{name}` must be a string of the form {}{list}", key.syntax))
                })?;
                settings.push(key, text);
            }
        }
        Ok(settings)
    }

    /// Returns a key as the user wrote it.
    fn spelling(&self, name: &str) -> String {
        self.file.as_ref().map_or_else(|| format!("--{name}"), |file| format!("`{name}` in {file}"))
    }
}

fn scalar_text(value: toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        toml::Value::Boolean(flag) => Some(flag.to_string()),
        _ => None,
    }
}

/// A rate as the user gave it.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rate {
    Unlimited,
    Bytes(u64),
    Records(u64),
}

/// A workload under construction. It has settings for both producers and consumers, so that one workload file can be
/// used with every command.
pub(crate) struct Draft {
    mode: Mode,
    /// The settings that belong to neither role. The roles and the backlog are added at the end.
    workload: Workload,
    producer: ProducerSpec,
    consumer: ConsumerSpec,
    rate: Rate,
    /// `None` enables idempotence if the other settings allow it, as Kafka's producer does.
    idempotence: Option<bool>,
    /// `None` starts at the backlog if there is one to read.
    start: Option<StartOffset>,
    backlog_bytes: u64,
    /// Unless a warm-up is chosen, a run with a backlog has none, because the consumers would catch up during it.
    is_warmup_chosen: bool,
}

impl Draft {
    /// Returns the defaults of a command.
    pub(crate) fn new(mode: Mode) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let is_end_to_end = mode == Mode::EndToEnd;
        let (warmup, duration) = if mode == Mode::Consume { (0, 60) } else { (2, 10) };
        let topics =
            TopicSpec { names: Vec::new(), count: 1, partitions: 12, replication_factor: None, configs: [].into() };
        Self {
            mode,
            workload: Workload {
                // Most CPUs are left to the brokers, which may run on the same machine.
                threads: (cpus / 4).clamp(1, 4),
                warmup: Duration::from_secs(warmup),
                duration: Duration::from_secs(duration),
                client_rack: None,
                verify: false,
                topics,
                producer: None,
                consumer: None,
                backlog: None,
                max_bytes: ByteLimit::Auto,
            },
            producer: ProducerSpec {
                rate: None,
                connections: 4,
                in_flight: IDEMPOTENT_IN_FLIGHT_MAX,
                batch_bytes: 128 << 10,
                linger: Duration::from_millis(if is_end_to_end { 1 } else { 5 }),
                batches_per_request: None,
                record_size: RecordSize::Fixed(1000),
                keys: KeyDistribution::None,
                payload: Payload::Random { compressibility: 0.0 },
                compression: Compression::None,
                acks: Acks::All,
                idempotence: true,
                is_rack_aware: false,
            },
            consumer: default_consumer(),
            rate: if is_end_to_end { Rate::Bytes(10_000_000) } else { Rate::Unlimited },
            idempotence: None,
            start: None,
            backlog_bytes: if mode == Mode::Consume { 1_000_000_000 } else { 0 },
            is_warmup_chosen: false,
        }
    }

    /// Shortens the default warm-up and duration, because `--find-max` repeats them for every rate.
    pub(crate) fn with_short_steps(mut self) -> Self {
        self.workload.warmup = Duration::from_secs(1);
        self.workload.duration = Duration::from_secs(4);
        self.is_warmup_chosen = true;
        self
    }

    fn from_workload(workload: &Workload) -> Self {
        let defaults = Self::new(Mode::of(workload));
        let backlog = workload.backlog.as_ref();
        let producer = workload.producer.as_ref().or(backlog.map(|backlog| &backlog.producer));
        let producer = producer.cloned().unwrap_or(defaults.producer);
        let consumer = workload.consumer.clone().unwrap_or(defaults.consumer);
        Self {
            mode: defaults.mode,
            workload: workload.clone(),
            rate: producer.rate.map_or(Rate::Unlimited, Rate::Bytes),
            idempotence: Some(producer.idempotence),
            start: Some(consumer.start),
            backlog_bytes: backlog.map_or(0, |backlog| backlog.bytes),
            is_warmup_chosen: true,
            producer,
            consumer,
        }
    }

    /// Returns whether a key has an effect on this workload.
    pub(crate) fn uses(&self, key: &Key) -> bool {
        let creates_topics = self.workload.topics.names.is_empty();
        match key.section {
            Section::Run => true,
            Section::NewTopics => creates_topics,
            Section::Backlog => creates_topics && self.mode != Mode::Produce,
            Section::Producers => self.mode != Mode::Consume,
            Section::Records => creates_topics || self.mode != Mode::Consume,
            Section::Consumers => self.mode != Mode::Produce,
        }
    }

    /// Overrides the draft with a layer.
    pub(crate) fn apply(&mut self, settings: &Settings) -> Result<(), BenchError> {
        let given = || KEYS.iter().filter_map(|key| Some((key, settings.values.get(key.name)?)));
        for (key, values) in given() {
            for value in values {
                (key.set)(self, value.trim()).map_err(|reason| {
                    let name = settings.spelling(key.name);
                    BenchError::invalid(format!("invalid value `{value}` for {name}: {reason}"))
                })?;
            }
        }
        let has_payload_file = matches!(self.producer.payload, Payload::File(_));
        for (key, _) in given() {
            // A file may have keys for other commands, but it must not contradict itself.
            let is_for_new_topics = matches!(key.section, Section::NewTopics | Section::Backlog);
            let reason = if !self.uses(key) && (is_for_new_topics || settings.file.is_none()) && self.has_topics() {
                "applies only to topics that the benchmark creates, so it cannot be combined with --topic"
            } else if has_payload_file && ["record-size", "compressibility"].contains(&key.name) {
                "cannot be combined with --payload-file, whose lines are the records"
            } else if key.name == "poll-records" && self.consumer.queue.is_none() && settings.file.is_none() {
                "applies only to share groups: add --queue"
            } else {
                continue;
            };
            return Err(BenchError::invalid(format!("{} {reason}", settings.spelling(key.name))));
        }
        Ok(())
    }

    fn has_topics(&self) -> bool {
        !self.workload.topics.names.is_empty()
    }

    /// Resolves the settings that depend on others.
    pub(crate) fn finish(mut self) -> Result<Workload, BenchError> {
        if let Rate::Records(records) = self.rate {
            self.rate = Rate::Bytes(to_u64(to_f64(records) * mean_record_bytes(&self.producer)?).max(1));
        }

        let has_backlog = self.backlog_bytes > 0 && !self.has_topics() && self.mode != Mode::Produce;
        let Self { mode, workload, mut producer, mut consumer, .. } = self;
        let allows_idempotence = producer.acks == Acks::All && producer.in_flight <= IDEMPOTENT_IN_FLIGHT_MAX;
        producer.idempotence = self.idempotence.unwrap_or(allows_idempotence);
        // With `acks=all`, the whole backlog is below the high watermarks when the consumers start.
        let filler = ProducerSpec { acks: Acks::All, ..producer.clone() };
        if let Rate::Bytes(rate) = self.rate {
            producer.rate = Some(rate);
        }
        let start = if has_backlog || mode == Mode::Consume { StartOffset::Earliest } else { StartOffset::Latest };
        consumer.start = self.start.unwrap_or(start);
        Ok(Workload {
            producer: (mode != Mode::Consume).then_some(producer),
            consumer: (mode != Mode::Produce).then_some(consumer),
            backlog: has_backlog.then_some(Backlog { bytes: self.backlog_bytes, producer: filler }),
            warmup: if has_backlog && !self.is_warmup_chosen { Duration::ZERO } else { workload.warmup },
            ..workload
        })
    }
}

/// Returns the consumers of a workload without consumer settings.
pub(crate) fn default_consumer() -> ConsumerSpec {
    ConsumerSpec {
        consumers: 4,
        group: None,
        queue: None,
        poll_records: 500,
        start: StartOffset::Latest,
        is_deferred: false,
        partition_fetch_bytes: 1 << 20,
        fetch_max_wait: Duration::from_millis(500),
    }
}
