//! The declaration of every setting. `--NAME VALUE` on the command line is `NAME = "VALUE"` in a workload file.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use sakia_admin::parse;
use usize_cast::FromUsize;

use super::{Draft, Rate};
use crate::units::{exact_duration, exact_size};
use crate::workload::{Acks, ByteLimit, Compression, KeyDistribution, Payload, QueueAcks, RecordSize, StartOffset};

/// The largest record, batch or fetch. Requests and responses are held in memory.
const BUFFER_BYTES_MAX: usize = 64 << 20;
const KEYS_MAX: u64 = 1_000_000_000;

pub(crate) struct Key {
    pub(crate) name: &'static str,
    /// The placeholder for the value in the help.
    pub(crate) syntax: &'static str,
    pub(crate) kind: ValueKind,
    pub(crate) section: Section,
    pub(crate) help: &'static str,
    /// Parses a value into the draft. The error says what was expected.
    pub(super) set: fn(&mut Draft, &str) -> Result<(), String>,
    /// Returns the value in the form that `set` accepts, or `None` if it is unset.
    pub(crate) get: fn(&Draft) -> Option<String>,
}

/// How a setting takes its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ValueKind {
    Single,
    /// The option alone means `true`.
    Flag,
    /// The option may be repeated, and the key may be a list.
    Repeated,
}

/// The part of a workload that a setting describes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Section {
    Run,
    NewTopics,
    Backlog,
    Producers,
    /// The records of the producers and of the backlog.
    Records,
    Consumers,
}

const ACKS: &[(&str, Acks)] = &[("0", Acks::None), ("1", Acks::Leader), ("all", Acks::All), ("-1", Acks::All)];
const BOOLEANS: &[(&str, bool)] = &[("true", true), ("false", false)];
const START_OFFSETS: &[(&str, StartOffset)] = &[("earliest", StartOffset::Earliest), ("latest", StartOffset::Latest)];
const QUEUE_ACKS: &[(&str, QueueAcks)] = &[("implicit", QueueAcks::Implicit), ("per-record", QueueAcks::PerRecord)];
const CODECS: &[(&str, Compression)] = &[
    ("none", Compression::None),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

/// All settings, in the order in which the help shows them and in which a layer applies them.
pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "duration",
        syntax: "TIME",
        kind: ValueKind::Single,
        section: Section::Run,
        help: "Length of the measurement; consumers without producers stop earlier once they have caught up",
        set: |draft, text| parse::duration(text).map(|time| draft.workload.duration = time),
        get: |draft| Some(exact_duration(draft.workload.duration)),
    },
    Key {
        name: "warmup",
        syntax: "TIME",
        kind: ValueKind::Single,
        section: Section::Run,
        help: "Unmeasured time before the measurement; a run with a backlog has none unless this is given",
        set: |draft, text| {
            draft.workload.warmup = parse::duration(text)?;
            draft.is_warmup_chosen = true;
            Ok(())
        },
        get: |draft| Some(exact_duration(draft.workload.warmup)),
    },
    Key {
        name: "max-bytes",
        syntax: "SIZE",
        kind: ValueKind::Single,
        section: Section::Run,
        help: "End the run within a second of writing this much: a size, `unlimited`, or `auto` for a fifth of a \
               broker's free disk",
        set: |draft, text| parse_byte_limit(text).map(|limit| draft.workload.max_bytes = limit),
        get: |draft| match draft.workload.max_bytes {
            ByteLimit::Auto => Some("auto".to_owned()),
            ByteLimit::Bytes(bytes) => Some(exact_size(bytes)),
            ByteLimit::Unlimited => Some("unlimited".to_owned()),
        },
    },
    Key {
        name: "verify",
        syntax: "BOOL",
        kind: ValueKind::Flag,
        section: Section::Run,
        help: "Fail unless every acknowledged record is read back exactly once and in order",
        set: |draft, text| choose(BOOLEANS, text).map(|verify| draft.workload.verify = verify),
        get: |draft| Some(draft.workload.verify.to_string()),
    },
    Key {
        name: "threads",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::Run,
        help: "Threads that generate load",
        set: |draft, text| number(text, 1..=1024).map(|threads| draft.workload.threads = threads),
        get: |draft| Some(draft.workload.threads.to_string()),
    },
    Key {
        name: "topic",
        syntax: "NAME,…",
        kind: ValueKind::Single,
        section: Section::Run,
        help: "Existing topics to use instead of creating and deleting topics",
        set: |draft, text| parse_topics(text).map(|names| draft.workload.topics.names = names),
        get: |draft| draft.has_topics().then(|| draft.workload.topics.names.join(",")),
    },
    Key {
        name: "client-rack",
        syntax: "RACK",
        kind: ValueKind::Single,
        section: Section::Run,
        help: "The zone of all clients, as in broker.rack; consumers fetch from a replica in that zone",
        set: |draft, text| non_empty(text).map(|rack| draft.workload.client_rack = Some(rack)),
        get: |draft| draft.workload.client_rack.clone(),
    },
    Key {
        name: "topics",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::NewTopics,
        help: "Number of topics to create",
        set: |draft, text| number(text, 1..=100_000).map(|count| draft.workload.topics.count = count),
        get: |draft| Some(draft.workload.topics.count.to_string()),
    },
    Key {
        name: "partitions",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::NewTopics,
        help: "Partitions per topic",
        set: |draft, text| number(text, 1..=1_000_000).map(|count| draft.workload.topics.partitions = count),
        get: |draft| Some(draft.workload.topics.partitions.to_string()),
    },
    Key {
        name: "replication-factor",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::NewTopics,
        help: "Replicas per partition [default: the number of brokers, up to 3]",
        set: |draft, text| number(text, 1..=100).map(|count| draft.workload.topics.replication_factor = Some(count)),
        get: |draft| draft.workload.topics.replication_factor.map(|count| count.to_string()),
    },
    Key {
        name: "topic-config",
        syntax: "KEY=VALUE",
        kind: ValueKind::Repeated,
        section: Section::NewTopics,
        help: "Topic config; may be repeated",
        set: |draft, text| {
            let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
            let (name, value) = pair.ok_or("expected KEY=VALUE")?;
            draft.workload.topics.configs.insert(name.trim().to_owned(), value.trim().to_owned());
            Ok(())
        },
        get: |draft| {
            let pairs = draft.workload.topics.configs.iter().map(|(name, value)| format!("{name}={value}"));
            Some(pairs.collect::<Vec<_>>().join(" ")).filter(|text| !text.is_empty())
        },
    },
    Key {
        name: "backlog",
        syntax: "SIZE",
        kind: ValueKind::Single,
        section: Section::Backlog,
        help: "Write at least this much before the consumers start",
        set: |draft, text| parse::size(text).map(|bytes| draft.backlog_bytes = bytes),
        get: |draft| (draft.backlog_bytes > 0).then(|| exact_size(draft.backlog_bytes)),
    },
    Key {
        name: "rate",
        syntax: "RATE",
        kind: ValueKind::Single,
        section: Section::Producers,
        help: "Total rate: bytes per second (20MB/s), records per second (5000/s), or `max`",
        set: |draft, text| parse_rate(text).map(|rate| draft.rate = rate),
        get: |draft| match draft.rate {
            Rate::Unlimited => Some("max".to_owned()),
            Rate::Bytes(bytes) => Some(format!("{}/s", exact_size(bytes))),
            Rate::Records(records) => Some(format!("{records}/s")),
        },
    },
    Key {
        name: "connections",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::Producers,
        help: "Number of producers, each with one connection to every leader",
        set: |draft, text| number(text, 1..=10_000).map(|count| draft.producer.connections = count),
        get: |draft| Some(draft.producer.connections.to_string()),
    },
    Key {
        name: "in-flight",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::Producers,
        help: "Unacknowledged requests per connection",
        set: |draft, text| number(text, 1..=10_000).map(|count| draft.producer.in_flight = count),
        get: |draft| Some(draft.producer.in_flight.to_string()),
    },
    Key {
        name: "linger",
        syntax: "TIME",
        kind: ValueKind::Single,
        section: Section::Producers,
        help: "How long a batch that is not full waits for more records",
        set: |draft, text| parse::duration(text).map(|time| draft.producer.linger = time),
        get: |draft| Some(exact_duration(draft.producer.linger)),
    },
    Key {
        name: "batches-per-request",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::Producers,
        help: "Maximum number of batches in a request [default: all that are ready, up to 1MiB]",
        set: |draft, text| number(text, 1..=1_000_000).map(|count| draft.producer.batches_per_request = Some(count)),
        get: |draft| draft.producer.batches_per_request.map(|count| count.to_string()),
    },
    Key {
        name: "acks",
        syntax: "0|1|all",
        kind: ValueKind::Single,
        section: Section::Producers,
        help: "Replicas that must have a record before it is acknowledged",
        set: |draft, text| choose(ACKS, text).map(|acks| draft.producer.acks = acks),
        get: |draft| name_of(ACKS, draft.producer.acks),
    },
    Key {
        name: "idempotence",
        syntax: "BOOL",
        kind: ValueKind::Flag,
        section: Section::Producers,
        help: "Let brokers discard duplicates of retried batches [default: true with acks all and at most 5 in flight]",
        set: |draft, text| choose(BOOLEANS, text).map(|flag| draft.idempotence = Some(flag)),
        get: |draft| draft.idempotence.map(|flag| flag.to_string()),
    },
    Key {
        name: "rack-aware",
        syntax: "BOOL",
        kind: ValueKind::Flag,
        section: Section::Producers,
        help: "Send records without keys only to leaders in --client-rack, like partitioner.rack.aware (KIP-1123)",
        set: |draft, text| choose(BOOLEANS, text).map(|flag| draft.producer.is_rack_aware = flag),
        get: |draft| draft.producer.is_rack_aware.then(|| true.to_string()),
    },
    Key {
        name: "record-size",
        syntax: "SIZE",
        kind: ValueKind::Single,
        section: Section::Records,
        help: "Size of a value: fixed (1kB), uniform in a range (100B-4kB), or exponential with a mean (exp:1kB)",
        set: |draft, text| parse_record_size(text).map(|size| draft.producer.record_size = size),
        get: |draft| match (&draft.producer.payload, draft.producer.record_size) {
            (Payload::File(_), _) => None,
            (_, RecordSize::Fixed(bytes)) => Some(buffer_text(bytes)),
            (_, RecordSize::Uniform { min, max }) => Some(format!("{}-{}", buffer_text(min), buffer_text(max))),
            (_, RecordSize::Exponential { mean }) => Some(format!("exp:{}", buffer_text(mean))),
        },
    },
    Key {
        name: "keys",
        syntax: "KEYS",
        kind: ValueKind::Single,
        section: Section::Records,
        help: "Record keys, which select the partition: none, uniform:COUNT, or zipf:COUNT[:EXPONENT]",
        set: |draft, text| parse_keys(text).map(|keys| draft.producer.keys = keys),
        get: |draft| match draft.producer.keys {
            KeyDistribution::None => Some("none".to_owned()),
            KeyDistribution::Uniform { keys } => Some(format!("uniform:{keys}")),
            KeyDistribution::Zipf { keys, exponent } => Some(format!("zipf:{keys}:{exponent}")),
        },
    },
    Key {
        name: "compressibility",
        syntax: "FRACTION",
        kind: ValueKind::Single,
        section: Section::Records,
        help: "Fraction of a generated value that compression can remove, from 0 to 1",
        set: |draft, text| {
            number(text, 0.0..=1.0).map(|compressibility| draft.producer.payload = Payload::Random { compressibility })
        },
        get: |draft| match draft.producer.payload {
            Payload::Random { compressibility } => Some(compressibility.to_string()),
            Payload::File(_) => None,
        },
    },
    Key {
        name: "payload-file",
        syntax: "FILE",
        kind: ValueKind::Single,
        section: Section::Records,
        help: "File whose lines are the record values",
        set: |draft, text| non_empty(text).map(|path| draft.producer.payload = Payload::File(path.into())),
        get: |draft| match &draft.producer.payload {
            Payload::Random { .. } => None,
            Payload::File(path) => Some(path.display().to_string()),
        },
    },
    Key {
        name: "batch-size",
        syntax: "SIZE",
        kind: ValueKind::Single,
        section: Section::Records,
        help: "Maximum size of a batch before compression",
        set: |draft, text| parse_buffer(text).map(|bytes| draft.producer.batch_bytes = bytes),
        get: |draft| Some(buffer_text(draft.producer.batch_bytes)),
    },
    Key {
        name: "compression",
        syntax: "CODEC",
        kind: ValueKind::Single,
        section: Section::Records,
        help: "Compression of batches: none, gzip, snappy, lz4 or zstd",
        set: |draft, text| choose(CODECS, text).map(|codec| draft.producer.compression = codec),
        get: |draft| name_of(CODECS, draft.producer.compression),
    },
    Key {
        name: "consumers",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::Consumers,
        help: "Number of consumers that share the partitions",
        set: |draft, text| number(text, 1..=10_000).map(|count| draft.consumer.consumers = count),
        get: |draft| Some(draft.consumer.consumers.to_string()),
    },
    Key {
        name: "group",
        syntax: "NAME",
        kind: ValueKind::Single,
        section: Section::Consumers,
        help: "Consumer group to join [default: none, or a new one for --queue]",
        set: |draft, text| non_empty(text).map(|group| draft.consumer.group = Some(group)),
        get: |draft| draft.consumer.group.clone(),
    },
    Key {
        name: "queue",
        syntax: "implicit|per-record",
        kind: ValueKind::Single,
        section: Section::Consumers,
        help: "Read as a share group, and accept records with the next fetch or each in a request of its own",
        set: |draft, text| choose(QUEUE_ACKS, text).map(|acks| draft.consumer.queue = Some(acks)),
        get: |draft| name_of(QUEUE_ACKS, draft.consumer.queue?),
    },
    Key {
        name: "poll-records",
        syntax: "N",
        kind: ValueKind::Single,
        section: Section::Consumers,
        help: "With --queue, the records to acquire at once, apart from the rest of a batch [default: 500]",
        set: |draft, text| number(text, 1..=1_000_000).map(|count| draft.consumer.poll_records = count),
        get: |draft| draft.consumer.queue.map(|_| draft.consumer.poll_records.to_string()),
    },
    Key {
        name: "from",
        syntax: "earliest|latest",
        kind: ValueKind::Single,
        section: Section::Consumers,
        help: "Where consumers start [default: earliest for `consume` and with a backlog, otherwise latest]",
        set: |draft, text| choose(START_OFFSETS, text).map(|start| draft.start = Some(start)),
        get: |draft| name_of(START_OFFSETS, draft.start?),
    },
    Key {
        name: "fetch-size",
        syntax: "SIZE",
        kind: ValueKind::Single,
        section: Section::Consumers,
        help: "Maximum size of a fetch response per partition",
        set: |draft, text| parse_buffer(text).map(|bytes| draft.consumer.partition_fetch_bytes = bytes),
        get: |draft| Some(buffer_text(draft.consumer.partition_fetch_bytes)),
    },
    Key {
        name: "fetch-wait",
        syntax: "TIME",
        kind: ValueKind::Single,
        section: Section::Consumers,
        help: "How long a fetch waits for records",
        set: |draft, text| parse::duration(text).map(|time| draft.consumer.fetch_max_wait = time),
        get: |draft| Some(exact_duration(draft.consumer.fetch_max_wait)),
    },
];

fn number<T: FromStr + PartialOrd + Display>(text: &str, range: RangeInclusive<T>) -> Result<T, String> {
    let number = text.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| format!("expected a number from {} to {}", range.start(), range.end()))
}

fn non_empty(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("expected a name".to_owned()) } else { Ok(text.to_owned()) }
}

fn choose<T: Copy>(choices: &[(&str, T)], text: &str) -> Result<T, String> {
    let found = choices.iter().find(|(name, _)| *name == text).map(|(_, value)| *value);
    let names = || choices.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    found.ok_or_else(|| format!("expected one of {}", names()))
}

fn name_of<T: PartialEq>(choices: &[(&str, T)], value: T) -> Option<String> {
    choices.iter().find(|(_, choice)| *choice == value).map(|(name, _)| (*name).to_owned())
}

fn parse_buffer(text: &str) -> Result<usize, String> {
    let bytes = usize::try_from(parse::size(text)?).ok().filter(|bytes| (1..=BUFFER_BYTES_MAX).contains(bytes));
    bytes.ok_or_else(|| format!("expected a size from 1B to {}", buffer_text(BUFFER_BYTES_MAX)))
}

fn buffer_text(bytes: usize) -> String {
    exact_size(u64::from_usize(bytes))
}

fn parse_topics(text: &str) -> Result<Vec<String>, String> {
    let mut names = text.split(',').map(|name| non_empty(name.trim())).collect::<Result<Vec<_>, _>>()?;
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

fn parse_byte_limit(text: &str) -> Result<ByteLimit, String> {
    match (text, parse::size(text)) {
        ("auto", _) => Ok(ByteLimit::Auto),
        ("unlimited", _) => Ok(ByteLimit::Unlimited),
        (_, Ok(bytes @ 1..)) => Ok(ByteLimit::Bytes(bytes)),
        _ => Err("expected a size above zero such as 20GB, `auto` or `unlimited`".to_owned()),
    }
}

fn parse_rate(text: &str) -> Result<Rate, String> {
    let amount = text.strip_suffix("/s").unwrap_or(text);
    // A byte rate must end in a capital B, because `20k/s` could mean records and `20Mb/s` could mean bits.
    match (amount.parse(), parse::size(amount)) {
        _ if text == "max" => Ok(Rate::Unlimited),
        (Ok(records @ 1..), _) if text.ends_with("/s") => Ok(Rate::Records(records)),
        (_, Ok(bytes @ 1..)) if amount.ends_with('B') => Ok(Rate::Bytes(bytes)),
        _ => Err("expected bytes per second such as 20MB/s, records per second such as 5000/s, or `max`".to_owned()),
    }
}

fn parse_record_size(text: &str) -> Result<RecordSize, String> {
    if let Some(mean) = text.strip_prefix("exp:") {
        return Ok(RecordSize::Exponential { mean: parse_buffer(mean)? });
    }
    let Some((min, max)) = text.split_once('-') else { return parse_buffer(text).map(RecordSize::Fixed) };
    let min = parse_buffer(min)?;
    let max = parse_buffer(max)?;
    if min <= max { Ok(RecordSize::Uniform { min, max }) } else { Err("the smaller size must come first".to_owned()) }
}

fn parse_keys(text: &str) -> Result<KeyDistribution, String> {
    let count = |text| number(text, 1..=KEYS_MAX);
    match text.split(':').collect::<Vec<_>>()[..] {
        ["none"] => Ok(KeyDistribution::None),
        ["uniform", keys] => Ok(KeyDistribution::Uniform { keys: count(keys)? }),
        ["zipf", keys] => Ok(KeyDistribution::Zipf { keys: count(keys)?, exponent: 1.0 }),
        ["zipf", keys, exponent] => {
            Ok(KeyDistribution::Zipf { keys: count(keys)?, exponent: number(exponent, 0.1..=10.0)? })
        }
        _ => Err("expected none, uniform:COUNT or zipf:COUNT[:EXPONENT]".to_owned()),
    }
}
