//! Settings of a topic: what it sets itself over what the broker gives. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_metadata::image::WalAck;
use sakia_protocol::batch::{Compression, TimestampType};

use super::table::{TOPIC, find};
use super::unused::{TOPIC_UNUSED, Verdict};
use super::values::{SettingsError, Values, check_value, nearest};

/// Of records that are kept for a short time, so many segments: only whole ones are deleted.
const SEGMENTS_KEPT: u32 = 6;

/// Unless each would be shorter than this.
const SEGMENT_AGE_MIN: Duration = Duration::from_secs(1);

/// What happens to old records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CleanupPolicy {
    /// They are deleted by age, size, or log start.
    Delete,
    /// They are never deleted by age or size. This stands in for compaction on `__consumer_offsets` and cannot be configured.
    Retain,
}

/// How much of a tiered topic stays on the disks, by one measure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Local<T> {
    /// As much as is kept at all.
    AsWhole,
    /// So much; `None` has no limit.
    Own(Option<T>),
}

impl<T> Local<T> {
    /// The limit, if so much is kept at all.
    pub fn or(self, whole: Option<T>) -> Option<T> {
        match self {
            Self::AsWhole => whole,
            Self::Own(own) => own,
        }
    }
}

/// The limits beyond which old segments are deleted. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetentionLimits {
    /// The size limit of a partition.
    pub bytes: Option<u64>,
    /// The age limit of a segment.
    pub age: Option<Duration>,
}

/// Settings of one topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicSettings {
    /// `cleanup.policy`.
    pub cleanup: CleanupPolicy,
    /// `retention.ms`; `None` keeps records.
    pub retention: Option<Duration>,
    /// `retention.bytes`; `None` has no limit.
    pub retention_bytes: Option<u64>,
    /// `segment.bytes`.
    pub segment_bytes: u64,
    /// `segment.ms`.
    pub segment_age: Duration,
    /// `index.interval.bytes`.
    pub index_interval_bytes: usize,
    /// `max.message.bytes`.
    pub batch_bytes_max: usize,
    /// `min.insync.replicas`.
    pub min_insync: usize,
    /// `flush.messages`.
    pub flush_records: u64,
    /// `flush.ms`.
    pub flush_age: Duration,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`.
    pub timestamp_after_max_ms: i64,
    /// `remote.wal.storage.enable`.
    pub wal: bool,
    /// `remote.wal.ack`.
    pub wal_ack: WalAck,
    /// `remote.wal.compression.type`.
    pub wal_compression: Compression,
    /// `remote.storage.enable`.
    pub tier: bool,
    /// `remote.log.copy.disable`.
    pub tier_is_read_only: bool,
    /// `remote.log.delete.on.disable`.
    pub tier_is_left_empty: bool,
    /// `local.retention.ms`.
    pub local_retention: Local<Duration>,
    /// `local.retention.bytes`.
    pub local_retention_bytes: Local<u64>,
    /// Whether there is a slow store: `remote.log.storage.system.enable`.
    pub has_tier: bool,
}

impl TopicSettings {
    /// What the broker's own settings give a topic.
    pub(super) fn from_broker(values: &Values) -> Self {
        let stamp = match values.text("log.message.timestamp.type") {
            "LogAppendTime" => TimestampType::LogAppendTime,
            _ => TimestampType::CreateTime,
        };
        Self {
            cleanup: CleanupPolicy::Delete,
            retention: values.duration("log.retention.ms"),
            retention_bytes: u64::try_from(values.number("log.retention.bytes")).ok(),
            segment_bytes: values.size("log.segment.bytes"),
            segment_age: values.duration("log.roll.ms").expect("the range starts at 1"),
            index_interval_bytes: values.len("log.index.interval.bytes"),
            batch_bytes_max: values.len("message.max.bytes"),
            min_insync: values.len("min.insync.replicas"),
            flush_records: values.size("log.flush.interval.messages"),
            flush_age: values.duration("log.flush.interval.ms").expect("the range starts at 1"),
            timestamp_type: stamp,
            timestamp_before_max_ms: values.number("log.message.timestamp.before.max.ms"),
            timestamp_after_max_ms: values.number("log.message.timestamp.after.max.ms"),
            wal: values.switch("log.remote.wal.storage.enable"),
            wal_ack: WalAck::Replica,
            wal_compression: compression(values.text("remote.wal.compression.type")),
            tier: false,
            tier_is_read_only: false,
            tier_is_left_empty: false,
            local_retention: local_age(values.number("log.local.retention.ms")),
            local_retention_bytes: local_bytes(values.number("log.local.retention.bytes")),
            has_tier: values.switch("remote.log.storage.system.enable"),
        }
    }

    /// These settings with a topic's own over them.
    ///
    /// # Errors
    /// The first key that is unknown or has a bad value (the client gets INVALID_CONFIG 40).
    pub fn with(&self, configs: &BTreeMap<String, String>) -> Result<Self, SettingsError> {
        let (settings, refused) = self.with_committed(configs);
        refused.into_iter().next().map_or(Ok(()), Err)?;
        settings.check_tier()?;
        Ok(settings)
    }

    /// The same with entries that the controller has taken: those count here, too, as far as this version knows them, and even where they
    /// contradict the defaults of this broker. Also what was wrong with the others.
    #[must_use]
    pub fn with_committed(&self, configs: &BTreeMap<String, String>) -> (Self, Vec<SettingsError>) {
        let mut settings = self.clone();
        let refused = configs.iter().filter_map(|(name, value)| settings.set(name, value).err()).collect();
        (settings, refused)
    }

    /// The same for records that are of use for so long; segments roll often enough for that.
    #[must_use]
    pub fn kept_for(&self, age: Duration) -> Self {
        Self { retention: Some(age), segment_age: (age / SEGMENTS_KEPT).max(SEGMENT_AGE_MIN), ..self.clone() }
    }

    /// Whether closed segments are copied to the slow store.
    #[must_use]
    pub fn copies_to_tier(&self) -> bool {
        self.tier && !self.tier_is_read_only
    }

    /// How much stays on the disks: where the slow store keeps the rest, a part of what is kept. What is not copied is here or nowhere, whatever
    /// this broker's defaults say.
    #[must_use]
    pub fn kept_on_disks(&self) -> RetentionLimits {
        if self.cleanup == CleanupPolicy::Retain {
            return RetentionLimits { bytes: None, age: None };
        }
        let Self { retention: age, retention_bytes: bytes, .. } = *self;
        match self.copies_to_tier() {
            true => RetentionLimits { bytes: self.local_retention_bytes.or(bytes), age: self.local_retention.or(age) },
            false => RetentionLimits { bytes, age },
        }
    }

    /// Whether the slow store has, or may still have, something of the topic.
    #[must_use]
    pub fn uses_tier(&self) -> bool {
        self.tier || (self.has_tier && self.tier_is_left_empty)
    }

    /// What stays on the disks is a part of what is kept, and there is a place for the rest.
    fn check_tier(&self) -> Result<(), SettingsError> {
        if !self.tier {
            return Ok(());
        }
        let refused = |name: &str, value: String, expected: &str| {
            Err(SettingsError::Value { name: name.to_owned(), value, expected: expected.to_owned() })
        };
        if !self.has_tier {
            let expected = "needs remote.log.storage.system.enable=true on brokers and controllers";
            return refused("remote.storage.enable", "true".to_owned(), expected);
        }
        let is_more = |local: Option<u128>, whole: Option<u128>| {
            whole.is_some_and(|whole| local.is_none_or(|local| local > whole))
        };
        let ms = |age: Option<Duration>| age.map(|age| age.as_millis());
        if is_more(ms(self.local_retention.or(self.retention)), ms(self.retention)) {
            let value = self.text("local.retention.ms").unwrap_or_default();
            return refused("local.retention.ms", value, "must be at most retention.ms, or -2");
        }
        if is_more(
            self.local_retention_bytes.or(self.retention_bytes).map(u128::from),
            self.retention_bytes.map(u128::from),
        ) {
            let value = self.text("local.retention.bytes").unwrap_or_default();
            return refused("local.retention.bytes", value, "must be at most retention.bytes, or -2");
        }
        // What is not copied is kept here or nowhere.
        let is_whole = self.local_retention.or(self.retention) == self.retention
            && self.local_retention_bytes.or(self.retention_bytes) == self.retention_bytes;
        if self.tier_is_read_only && !is_whole {
            let expected =
                "needs local.retention.ms=-2 and local.retention.bytes=-2: what is not copied stays on the disks";
            return refused("remote.log.copy.disable", "true".to_owned(), expected);
        }
        Ok(())
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), SettingsError> {
        let Some(row) = find(TOPIC, name) else {
            return match TOPIC_UNUSED.judge(name, value) {
                Some(Verdict::Holds | Verdict::Ignored(_)) => Ok(()),
                Some(Verdict::Refused(reason)) => Err(SettingsError::Refused { name: name.to_owned(), reason }),
                None => Err(SettingsError::Unknown { name: name.to_owned(), nearest: nearest(TOPIC, name) }),
            };
        };
        check_value(row, value)?;
        let value = value.trim();
        let number = || value.parse::<i64>().expect("checked values of numeric settings are numbers");
        let size = || u64::try_from(number()).expect("the range of a size starts at 0 or above");
        let len = || usize::try_from(number()).expect("the range of a length starts at 0 or above");
        match name {
            "retention.ms" => self.retention = u64::try_from(number()).ok().map(Duration::from_millis),
            "retention.bytes" => self.retention_bytes = u64::try_from(number()).ok(),
            "segment.bytes" => self.segment_bytes = size(),
            "segment.ms" => self.segment_age = Duration::from_millis(size()),
            "index.interval.bytes" => self.index_interval_bytes = len(),
            "max.message.bytes" => self.batch_bytes_max = len(),
            "min.insync.replicas" => self.min_insync = len(),
            "flush.messages" => self.flush_records = size(),
            "flush.ms" => self.flush_age = Duration::from_millis(size()),
            "message.timestamp.type" => {
                self.timestamp_type =
                    if value == "LogAppendTime" { TimestampType::LogAppendTime } else { TimestampType::CreateTime };
            }
            "message.timestamp.before.max.ms" => self.timestamp_before_max_ms = number(),
            "message.timestamp.after.max.ms" => self.timestamp_after_max_ms = number(),
            "remote.wal.storage.enable" => self.wal = value.eq_ignore_ascii_case("true"),
            "remote.wal.compression.type" => self.wal_compression = compression(value),
            "remote.wal.ack" => self.wal_ack = WalAck::named(value),
            "remote.storage.enable" => self.tier = value.eq_ignore_ascii_case("true"),
            "remote.log.copy.disable" => self.tier_is_read_only = value.eq_ignore_ascii_case("true"),
            "remote.log.delete.on.disable" => self.tier_is_left_empty = value.eq_ignore_ascii_case("true"),
            "local.retention.ms" => self.local_retention = local_age(number()),
            "local.retention.bytes" => self.local_retention_bytes = local_bytes(number()),
            _ => {} // cleanup.policy, compression.type: one value each
        }
        Ok(())
    }

    /// Whether a topic's own entries contradict each other.
    ///
    /// # Errors
    /// Why they do.
    pub fn check_together(configs: &BTreeMap<String, String>) -> Result<(), &'static str> {
        let is =
            |name: &str, value: &str| configs.get(name).is_some_and(|found| found.trim().eq_ignore_ascii_case(value));
        if is("remote.wal.ack", WalAck::Object.name()) && is("remote.wal.storage.enable", "false") {
            return Err("remote.wal.ack=object needs the object path: remote.wal.storage.enable cannot be false");
        }
        Ok(())
    }

    /// The value of a key as text, for DescribeConfigs.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<String> {
        let limit = |d: Option<Duration>| d.map_or_else(|| "-1".to_owned(), |d| d.as_millis().to_string());
        Some(match name {
            "cleanup.policy" => "delete".to_owned(),
            "retention.ms" => limit(self.retention),
            "retention.bytes" => self.retention_bytes.map_or_else(|| "-1".to_owned(), |b| b.to_string()),
            "segment.bytes" => self.segment_bytes.to_string(),
            "segment.ms" => limit(Some(self.segment_age)),
            "index.interval.bytes" => self.index_interval_bytes.to_string(),
            "max.message.bytes" => self.batch_bytes_max.to_string(),
            "min.insync.replicas" => self.min_insync.to_string(),
            "flush.messages" => self.flush_records.to_string(),
            "flush.ms" => limit(Some(self.flush_age)),
            "message.timestamp.type" => format!("{:?}", self.timestamp_type),
            "message.timestamp.before.max.ms" => self.timestamp_before_max_ms.to_string(),
            "message.timestamp.after.max.ms" => self.timestamp_after_max_ms.to_string(),
            "remote.wal.storage.enable" => self.wal.to_string(),
            "remote.wal.ack" => self.wal_ack.name().to_owned(),
            "remote.wal.compression.type" => match self.wal_compression {
                Compression::None => "none".to_owned(),
                codec => codec.name().to_owned(),
            },
            "remote.storage.enable" => self.tier.to_string(),
            "remote.log.copy.disable" => self.tier_is_read_only.to_string(),
            "remote.log.delete.on.disable" => self.tier_is_left_empty.to_string(),
            "local.retention.ms" => match self.local_retention {
                Local::AsWhole => "-2".to_owned(),
                Local::Own(age) => limit(age),
            },
            "local.retention.bytes" => match self.local_retention_bytes {
                Local::AsWhole => "-2".to_owned(),
                Local::Own(bytes) => bytes.map_or_else(|| "-1".to_owned(), |bytes| bytes.to_string()),
            },
            "compression.type" => "producer".to_owned(),
            "unclean.leader.election.enable" => "false".to_owned(),
            _ => return None,
        })
    }
}

/// -2 stands for as much as is kept at all, -1 for no limit.
fn local_age(ms: i64) -> Local<Duration> {
    if ms == -2 { Local::AsWhole } else { Local::Own(u64::try_from(ms).ok().map(Duration::from_millis)) }
}

fn local_bytes(bytes: i64) -> Local<u64> {
    if bytes == -2 { Local::AsWhole } else { Local::Own(u64::try_from(bytes).ok()) }
}

/// A checked word for a codec of slices.
fn compression(word: &str) -> Compression {
    Compression::ALL.into_iter().find(|codec| codec.name() == word).unwrap_or(Compression::None)
}

#[cfg(test)]
mod tests {
    use super::super::broker::Settings;
    use super::*;

    fn defaults() -> TopicSettings {
        let texts = [
            ("node.id", "1"),
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@127.0.0.1:9093"),
            ("listeners", "PLAINTEXT://127.0.0.1:9092"),
        ];
        let texts = texts.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        Settings::from_properties(&texts).expect("valid").0.topic_defaults
    }

    #[test]
    fn every_topic_key_has_a_text_and_can_be_set_to_it() {
        let defaults = defaults();
        for row in TOPIC {
            let text = defaults.text(row.name).expect(row.name);
            let configs = BTreeMap::from([(row.name.to_owned(), text)]);
            assert_eq!(defaults.with(&configs).expect(row.name), defaults, "{}", row.name);
        }
    }

    #[test]
    fn a_key_without_effect_changes_nothing_and_one_to_rely_on_is_refused() {
        let with = |name: &str, value: &str| defaults().with(&BTreeMap::from([(name.to_owned(), value.to_owned())]));
        assert_eq!(with("min.cleanable.dirty.ratio", "0.1"), Ok(defaults()));
        assert!(matches!(with("rsm.config.url", "x"), Err(SettingsError::Unknown { .. })), "plugins are the brokers'");
    }

    #[test]
    fn a_committed_entry_counts_beside_one_of_a_newer_version_and_other_defaults() {
        let mut defaults = defaults();
        defaults.local_retention = Local::Own(Some(Duration::from_hours(2)));
        let pairs = [("remote.storage.enable", "true"), ("retention.ms", "3600000"), ("of.a.newer.version", "1")];
        let configs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (settings, refused) = defaults.with_committed(&configs);
        assert!(settings.tier && settings.retention == Some(Duration::from_hours(1)), "{settings:?}");
        assert!(matches!(&refused[..], [SettingsError::Unknown { name, .. }] if name == "of.a.newer.version"));
        assert!(defaults.with(&configs).is_err());
    }

    #[test]
    fn a_tiered_topic_needs_a_store_and_keeps_a_part_of_it_on_the_disks() {
        let with = |has_tier, pairs: &[(&str, &str)]| {
            let configs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            TopicSettings { has_tier, ..defaults() }.with(&configs.collect())
        };
        let on = ("remote.storage.enable", "true");
        assert!(with(false, &[on]).is_err());
        assert!(with(true, &[on]).is_ok_and(|settings| settings.tier));
        let (day, week) = (("retention.ms", "86400000"), ("local.retention.ms", "604800000"));
        assert!(with(true, &[on, day, week]).is_err());
        assert!(with(true, &[day, week]).is_ok(), "it has no effect");
        assert!(with(true, &[on, day, ("local.retention.ms", "-1")]).is_err());
        assert!(with(true, &[on, ("retention.bytes", "100"), ("local.retention.bytes", "101")]).is_err());
        let small = with(true, &[on, ("local.retention.bytes", "50")]).expect("all is kept, some of it here");
        assert_eq!(small.local_retention_bytes.or(small.retention_bytes), Some(50));
        assert_eq!(small.local_retention.or(small.retention), small.retention);
        let read_only = ("remote.log.copy.disable", "true");
        assert!(with(true, &[on, read_only]).is_ok_and(|settings| settings.tier && !settings.copies_to_tier()));
        assert!(with(true, &[on, read_only, ("local.retention.bytes", "50")]).is_err());
        let left =
            with(true, &[("remote.log.delete.on.disable", "true")]).expect("it has no effect on what was never there");
        assert!(left.uses_tier() && !left.tier);
    }

    #[test]
    fn what_is_not_copied_stays_on_the_disks_whatever_the_defaults_of_a_broker_are() {
        let (hour, week) = (Some(Duration::from_hours(1)), Some(Duration::from_hours(7 * 24)));
        let defaults = TopicSettings {
            retention: week,
            local_retention: Local::Own(hour),
            local_retention_bytes: Local::Own(Some(50)),
            ..defaults()
        };
        let kept = |pairs: &[(&str, &str)]| {
            let configs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            defaults.with_committed(&configs.collect()).0.kept_on_disks()
        };
        let (on, read_only) = (("remote.storage.enable", "true"), ("remote.log.copy.disable", "true"));
        let whole = RetentionLimits { bytes: None, age: week };
        assert_eq!(kept(&[on]), RetentionLimits { bytes: Some(50), age: hour });
        assert_eq!([kept(&[on, read_only]), kept(&[])], [whole, whole]);
    }

    #[test]
    fn compaction_is_refused_until_it_exists() {
        let configs = BTreeMap::from([("cleanup.policy".to_owned(), "compact".to_owned())]);
        assert!(defaults().with(&configs).is_err());
    }
}
