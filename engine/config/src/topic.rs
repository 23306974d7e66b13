//! The typed configuration of a topic, which is the broker's defaults plus the topic's overrides.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_metadata::image::{Image, TopicImage, WalAck};
use sakia_protocol::batch::{Compression, TimestampType};

use crate::internal_topics::is_internal;
use crate::keys::Effect;
use crate::values::{Value, first_error, invalid, require_key, validate_value};
use crate::{
    CleanupPolicy, ConfigError, ConfigKey, MirrorState, TOPIC_KEYS, ThrottledReplicas, TopicCompactionConfig,
    TopicCompressionConfig, find_key,
};

/// The number of segments per retention period in [`TopicConfig::with_retention`]. Only whole segments are deleted.
const SEGMENTS_PER_RETENTION: u32 = 6;

/// The shortest roll interval that [`TopicConfig::with_retention`] uses.
const MIN_SEGMENT_AGE: Duration = Duration::from_secs(1);

/// Returns whether the followers of `topic` replicate through the remote WAL, on brokers that have one.
///
/// `static_default` is the value of `log.remote.wal.storage.enable` in the config file, which the image does not have.
pub fn uses_remote_wal(image: &Image, topic: &TopicImage, static_default: bool) -> bool {
    let configured = topic.configs.get("remote.wal.storage.enable").map(String::as_str);
    let configured = configured.or_else(|| image.topic_config(topic, "log.remote.wal.storage.enable"));
    let is_enabled = configured.map_or(static_default, |value| value.trim().eq_ignore_ascii_case("true"));
    !is_internal(&topic.name) && (is_enabled || topic.wal_ack() == WalAck::Object)
}

/// A limit on the age or size of the data that a tiered topic keeps on local disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LocalRetention<T> {
    /// The topic's total retention limit also applies locally.
    #[default]
    SameAsTotal,
    /// A separate local limit. `None` means unlimited.
    Limit(Option<T>),
}

impl<T> LocalRetention<T> {
    /// Returns the effective local limit, given the topic's total limit.
    pub fn resolve(self, total: Option<T>) -> Option<T> {
        match self {
            Self::SameAsTotal => total,
            Self::Limit(limit) => limit,
        }
    }
}

/// The limits beyond which old segments are deleted. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetentionLimits {
    pub bytes: Option<u64>,
    pub age: Option<Duration>,
}

/// The effective configuration of a topic.
///
/// Start from [`crate::BrokerConfig::topic_defaults`]. The `Default` value is zeroed and does not hold the keys'
/// defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TopicConfig {
    /// `cleanup.policy`.
    pub cleanup_policy: CleanupPolicy,
    pub compaction: TopicCompactionConfig,
    /// `compression.type` and the levels.
    pub compression: TopicCompressionConfig,
    /// `retention.ms`. `None` means unlimited.
    pub retention: Option<Duration>,
    /// `retention.bytes`. `None` means unlimited.
    pub retention_bytes: Option<u64>,
    /// `segment.bytes`.
    pub segment_bytes: u64,
    /// `internal.segment.bytes`.
    pub internal_segment_bytes: Option<u64>,
    /// `segment.ms`.
    pub segment_age: Duration,
    /// `segment.jitter.ms`.
    pub segment_jitter: Duration,
    /// `segment.index.bytes`.
    pub max_index_bytes: u32,
    /// `index.interval.bytes`.
    pub index_interval_bytes: u32,
    /// `max.message.bytes`.
    pub max_batch_bytes: usize,
    /// `max.decompressed.message.bytes`.
    pub max_record_bytes: usize,
    /// `min.insync.replicas`.
    pub min_insync_replicas: usize,
    /// `flush.messages`.
    pub flush_messages: u64,
    /// `flush.ms`.
    pub flush_interval: Duration,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`.
    pub timestamp_after_max_ms: i64,
    /// `remote.wal.storage.enable`.
    pub remote_wal_enabled: bool,
    /// `remote.wal.adaptive.enable`.
    pub wal_adaptive: bool,
    /// Whether `remote.wal.adaptive.priority` is `cost`.
    pub wal_prefers_cost: bool,
    /// `remote.wal.relay.enable`.
    pub wal_relay: bool,
    /// `remote.wal.ack`.
    pub wal_ack: WalAck,
    /// `remote.wal.compression.type`.
    pub wal_compression: Compression,
    /// `remote.storage.enable`.
    pub remote_storage_enabled: bool,
    /// `remote.log.copy.disable`.
    pub remote_copy_disabled: bool,
    /// `remote.log.delete.on.disable`.
    pub remote_delete_on_disable: bool,
    /// `remote.copy.lag.ms`. `None` selects the local retention time.
    pub copy_lag: Option<Duration>,
    /// `remote.copy.lag.bytes`. `None` selects the local retention size.
    pub copy_lag_bytes: Option<u64>,
    /// `local.retention.ms`.
    pub local_retention: LocalRetention<Duration>,
    /// `local.retention.bytes`.
    pub local_retention_bytes: LocalRetention<u64>,
    /// `leader.replication.throttled.replicas`.
    pub leader_throttled_replicas: ThrottledReplicas,
    /// `follower.replication.throttled.replicas`.
    pub follower_throttled_replicas: ThrottledReplicas,
    /// `mirror.state`.
    pub mirror_state: MirrorState,
    /// `errors.deadletterqueue.group.enable`.
    pub is_dead_letter_queue: bool,
    /// `mirror.source`.
    pub mirror_source: String,
    /// The broker's `remote.log.storage.system.enable`.
    pub tiered_storage_available: bool,
    /// Whether the cluster metadata records that tiered storage was ever disabled for the topic.
    pub was_tiering_disabled: bool,
    /// Whether the topic is mirrored and does not set `cleanup.policy`. The default policy may differ from the
    /// source's, so it takes effect only after the promotion, which compares the two.
    pub is_compaction_deferred: bool,
}

impl TopicConfig {
    /// Returns this config with a topic's overrides applied.
    ///
    /// # Errors
    /// Returns the first key that is unknown or invalid. Clients receive `INVALID_CONFIG`.
    pub fn with_overrides(&self, overrides: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        let (config, errors) = self.with_committed_overrides(overrides);
        first_error(errors)?;
        config.validate_compaction()?;
        config.compression.validate()?;
        config.validate_tiering()?;
        config.validate_copy_lag(overrides)?;
        Ok(config)
    }

    /// Applies overrides that the controller has already committed, even if they conflict with this broker's defaults.
    ///
    /// Overrides that this version cannot apply are skipped, and their errors are returned with the config.
    pub fn with_committed_overrides(&self, overrides: &BTreeMap<String, String>) -> (Self, Vec<ConfigError>) {
        let mut config = self.clone();
        let errors = overrides.iter().filter_map(|(name, value)| config.set(name, value).err()).collect();
        (config, errors)
    }

    /// Returns this config with the given retention time and a roll interval that is short enough to enforce it.
    pub fn with_retention(&self, age: Duration) -> Self {
        Self { retention: Some(age), segment_age: (age / SEGMENTS_PER_RETENTION).max(MIN_SEGMENT_AGE), ..self.clone() }
    }

    /// Returns the size at which a segment is rolled.
    pub fn max_segment_bytes(&self) -> u64 {
        self.internal_segment_bytes.unwrap_or(self.segment_bytes)
    }

    /// Returns whether closed segments are copied to tiered storage.
    pub fn is_remote_copy_enabled(&self) -> bool {
        self.remote_storage_enabled && !self.remote_copy_disabled
    }

    /// Returns whether the log cleaner compacts the topic. The controller rejects compaction together with tiered
    /// storage or `remote.wal.ack=object`, but this broker's default policy may differ from the controller's.
    pub fn is_compacted(&self) -> bool {
        self.cleanup_policy.has_compact()
            && !self.remote_storage_enabled
            && self.wal_ack == WalAck::Replica
            && !self.is_compaction_deferred
    }

    /// Returns the retention limits of the whole log, which apply only if `cleanup.policy` contains `delete`.
    ///
    /// A mirrored topic has none, because its log start offset follows the source, whose defaults may differ.
    pub fn retention_limits(&self) -> RetentionLimits {
        if self.cleanup_policy.has_delete() && self.mirror_state == MirrorState::None {
            RetentionLimits { bytes: self.retention_bytes, age: self.retention }
        } else {
            RetentionLimits { bytes: None, age: None }
        }
    }

    /// Returns the retention limits for local segments.
    ///
    /// `local.retention.*` applies only while segments are copied to tiered storage. Otherwise the local segments are
    /// the only copy, so the total limits apply regardless of this broker's defaults.
    pub fn local_retention_limits(&self) -> RetentionLimits {
        if self.is_remote_copy_enabled() {
            RetentionLimits {
                bytes: self.local_retention_bytes.resolve(self.retention_bytes),
                age: self.local_retention.resolve(self.retention),
            }
        } else {
            self.retention_limits()
        }
    }

    /// Returns whether a closed segment is due for tiered storage, given the age of its latest record and the size of
    /// the later segments.
    ///
    /// A segment is due once it reaches `remote.copy.lag.*` or a limit of local retention, which cannot delete it
    /// before it is copied. With `remote.wal.ack=object` it is due at once, because a segment that has not been copied
    /// prevents the deletion of all later WAL objects (R22).
    pub fn is_copy_due(&self, age: Duration, later_bytes: u64) -> bool {
        let local = self.local_retention_limits();
        self.wal_ack == WalAck::Object
            || [self.copy_lag, local.age].into_iter().flatten().any(|limit| age >= limit)
            || [self.copy_lag_bytes, local.bytes].into_iter().flatten().any(|limit| later_bytes >= limit)
    }

    /// Returns whether the topic has, or may still have, segments in tiered storage. The first local segment of a
    /// replica then says nothing about the log start offset, even on a broker without tiered storage.
    pub fn may_have_remote_segments(&self) -> bool {
        self.remote_storage_enabled || self.was_tiering_disabled
    }

    /// Checks that a topic's overrides do not contradict each other.
    ///
    /// # Errors
    /// [`ConfigError::InvalidValue`] if `remote.wal.ack=object` is combined with `remote.wal.storage.enable=false`.
    pub fn validate_overrides(overrides: &BTreeMap<String, String>) -> Result<(), ConfigError> {
        let is =
            |name: &str, value: &str| overrides.get(name).is_some_and(|set| set.trim().eq_ignore_ascii_case(value));
        if is("remote.wal.ack", WalAck::Object.name()) && is("remote.wal.storage.enable", "false") {
            return Err(invalid("remote.wal.storage.enable", "false", "remote.wal.ack=object requires the remote WAL"));
        }
        Ok(())
    }

    /// Formats the value of a key. Returns `None` if this config holds no value for the key.
    pub fn describe(&self, name: &str) -> Option<String> {
        let Effect::Topic { get, .. } = find_key(TOPIC_KEYS, name)?.effect else { return None };
        let is_unset = name == "internal.segment.bytes" && self.internal_segment_bytes.is_none();
        if is_unset { None } else { Some(get(self)) }
    }

    /// Stores a validated value of the broker key that supplies the default of a topic key.
    pub(crate) fn apply_default(&mut self, broker_key: &ConfigKey, value: Value<'_>) {
        let key = TOPIC_KEYS.iter().find(|key| key.default == broker_key.name);
        self.apply(key.expect("a topic key names this key as its default"), value);
    }

    fn apply(&mut self, key: &ConfigKey, value: Value<'_>) {
        if let Effect::Topic { set, .. } = key.effect {
            set(self, value);
        }
    }

    /// Validates and stores one override.
    fn set(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let key = require_key(TOPIC_KEYS, name)?;
        self.apply(key, validate_value(key, value)?);
        Ok(())
    }

    /// Checks the compaction lags, and that a compacted topic keeps its only copies in local segments.
    fn validate_compaction(&self) -> Result<(), ConfigError> {
        self.compaction.validate("")?;
        if !self.cleanup_policy.has_compact() || self.is_compacted() {
            return Ok(());
        }
        let conflict = if self.remote_storage_enabled {
            "a topic cannot be both compacted and tiered; either set remote.storage.enable=false, or remove \
             `compact` from cleanup.policy"
        } else {
            "a topic with remote.wal.ack=object cannot be compacted, because its WAL objects could never be \
             deleted; set remote.wal.ack=replica"
        };
        Err(invalid("cleanup.policy", self.cleanup_policy.name(), conflict))
    }

    /// Checks that tiered storage is available to a tiered topic and that local retention is within total retention.
    fn validate_tiering(&self) -> Result<(), ConfigError> {
        if !self.remote_storage_enabled {
            return Ok(());
        }
        let reject =
            |name: &str, expected: &str| Err(invalid(name, &self.describe(name).unwrap_or_default(), expected));
        if !self.tiered_storage_available {
            let expected = "requires remote.log.storage.system.enable=true on brokers and controllers";
            return reject("remote.storage.enable", expected);
        }
        self.validate_local_retention("")?;
        let is_local_total = self.local_retention.resolve(self.retention) == self.retention
            && self.local_retention_bytes.resolve(self.retention_bytes) == self.retention_bytes;
        if self.remote_copy_disabled && !is_local_total {
            let expected = "requires local.retention.ms=-2 and local.retention.bytes=-2, because new segments exist \
                            only on local disk";
            return reject("remote.log.copy.disable", expected);
        }
        Ok(())
    }

    /// Checks that a copy lag that the topic itself sets is within local retention.
    fn validate_copy_lag(&self, overrides: &BTreeMap<String, String>) -> Result<(), ConfigError> {
        if !self.remote_storage_enabled {
            return Ok(());
        }
        let local = self.local_retention_limits();
        for (unit, is_too_large) in [
            ("ms", self.copy_lag.is_some() && exceeds(self.copy_lag, local.age)),
            ("bytes", self.copy_lag_bytes.is_some() && exceeds(self.copy_lag_bytes, local.bytes)),
        ] {
            let name = format!("remote.copy.lag.{unit}");
            if is_too_large && let Some(value) = overrides.get(&name) {
                return Err(invalid(&name, value, &format!("must be at most local.retention.{unit}, or -1")));
            }
        }
        Ok(())
    }

    /// Checks that local retention is within total retention. `prefix` precedes the names of the keys in the error.
    pub(crate) fn validate_local_retention(&self, prefix: &str) -> Result<(), ConfigError> {
        let unit = if exceeds(self.local_retention.resolve(self.retention), self.retention) {
            "ms"
        } else if exceeds(self.local_retention_bytes.resolve(self.retention_bytes), self.retention_bytes) {
            "bytes"
        } else {
            return Ok(());
        };
        let value = self.describe(&format!("local.retention.{unit}")).unwrap_or_default();
        let expected = format!("must be at most {prefix}retention.{unit}, or -2");
        Err(invalid(&format!("{prefix}local.retention.{unit}"), &value, &expected))
    }
}

/// Returns whether the local limit is greater than the total limit. `None` means unlimited.
fn exceeds<T: PartialOrd>(local: Option<T>, total: Option<T>) -> bool {
    total.is_some_and(|total| local.is_none_or(|local| local > total))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ConfigDescriber;
    use crate::broker::BrokerConfig;
    use crate::broker::tests::read;

    fn defaults() -> TopicConfig {
        let texts = [
            ("node.id", "1"),
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@127.0.0.1:9093"),
            ("listeners", "PLAINTEXT://127.0.0.1:9092"),
        ];
        let texts = texts.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        BrokerConfig::from_properties(&texts).expect("the config is valid").0.topic_defaults
    }

    #[test]
    fn every_topic_key_can_be_set_to_its_described_value() {
        let defaults = defaults();
        for entry in ConfigDescriber::new(&read(&[]).unwrap()).topic(&BTreeMap::new(), &defaults, |_| true) {
            let configs = BTreeMap::from([(entry.name.to_string(), entry.value.expect(&entry.name))]);
            assert_eq!(defaults.with_overrides(&configs).expect(&entry.name), defaults, "{}", entry.name);
        }
    }

    #[test]
    fn ignored_key_changes_nothing_and_plugin_key_is_rejected() {
        let with =
            |name: &str, value: &str| defaults().with_overrides(&BTreeMap::from([(name.to_owned(), value.to_owned())]));
        assert_eq!(with("preallocate", "false"), Ok(defaults()));
        assert!(
            matches!(with("rsm.config.url", "x"), Err(ConfigError::UnknownKey { .. })),
            "plugin keys are valid only for brokers"
        );
    }

    #[test]
    fn committed_overrides_apply_despite_unknown_keys_and_conflicting_defaults() {
        let mut defaults = defaults();
        defaults.local_retention = LocalRetention::Limit(Some(Duration::from_hours(2)));
        let pairs = [("remote.storage.enable", "true"), ("retention.ms", "3600000"), ("of.a.newer.version", "1")];
        let configs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (config, errors) = defaults.with_committed_overrides(&configs);
        assert!(config.remote_storage_enabled && config.retention == Some(Duration::from_hours(1)), "{config:?}");
        assert!(matches!(&errors[..], [ConfigError::UnknownKey { name, .. }] if name == "of.a.newer.version"));
        assert!(defaults.with_overrides(&configs).is_err());
    }

    #[test]
    fn tiered_topic_requires_a_store_and_local_retention_within_total_retention() {
        let with = |has_tier, pairs: &[(&str, &str)]| {
            let configs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            TopicConfig { tiered_storage_available: has_tier, ..defaults() }.with_overrides(&configs.collect())
        };
        let on = ("remote.storage.enable", "true");
        assert!(with(false, &[on]).is_err());
        assert!(with(true, &[on]).is_ok_and(|config| config.remote_storage_enabled));
        let day = ("retention.ms", "86400000");
        let week = ("local.retention.ms", "604800000");
        assert!(with(true, &[on, day, week]).is_err());
        assert!(with(true, &[day, week]).is_ok(), "local retention is ignored without tiering");
        assert!(with(true, &[on, day, ("local.retention.ms", "-1")]).is_err());
        assert!(with(true, &[on, ("retention.bytes", "100"), ("local.retention.bytes", "101")]).is_err());
        let small =
            with(true, &[on, ("local.retention.bytes", "50")]).expect("the local limit is below the total limit");
        assert_eq!(small.local_retention_bytes.resolve(small.retention_bytes), Some(50));
        assert_eq!(small.local_retention.resolve(small.retention), small.retention);
        let read_only = ("remote.log.copy.disable", "true");
        assert!(
            with(true, &[on, read_only])
                .is_ok_and(|config| config.remote_storage_enabled && !config.is_remote_copy_enabled())
        );
        assert!(with(true, &[on, read_only, ("local.retention.bytes", "50")]).is_err());
        let left = with(true, &[("remote.log.delete.on.disable", "true")])
            .expect("the key is valid on a topic that was never tiered");
        assert!(!left.may_have_remote_segments());
    }

    #[test]
    fn local_retention_applies_only_while_segments_are_copied() {
        let hour = Some(Duration::from_hours(1));
        let week = Some(Duration::from_hours(7 * 24));
        let defaults = TopicConfig {
            retention: week,
            local_retention: LocalRetention::Limit(hour),
            local_retention_bytes: LocalRetention::Limit(Some(50)),
            ..defaults()
        };
        let retention_of = |pairs: &[(&str, &str)]| {
            let configs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            defaults.with_committed_overrides(&configs.collect()).0.local_retention_limits()
        };
        let on = ("remote.storage.enable", "true");
        let read_only = ("remote.log.copy.disable", "true");
        let total = RetentionLimits { bytes: None, age: week };
        assert_eq!(retention_of(&[on]), RetentionLimits { bytes: Some(50), age: hour });
        assert_eq!([retention_of(&[on, read_only]), retention_of(&[])], [total, total]);
    }

    fn with_pairs(pairs: &[(&str, &str)]) -> Result<TopicConfig, ConfigError> {
        let configs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        TopicConfig { tiered_storage_available: true, ..defaults() }.with_overrides(&configs.collect())
    }

    #[test]
    fn segment_is_due_once_either_copy_lag_or_local_retention_is_reached() {
        let tiered = |pairs: &[(&str, &str)]| {
            let local = [("local.retention.ms", "9000"), ("local.retention.bytes", "900")];
            with_pairs(&[&[("remote.storage.enable", "true")][..], &local[..], pairs].concat())
        };
        let is_due = |pairs: &[(&str, &str)], age_ms, later_bytes| {
            tiered(pairs).unwrap().is_copy_due(Duration::from_millis(age_ms), later_bytes)
        };
        assert!(is_due(&[], 0, 0));
        let both = [("remote.copy.lag.ms", "5000"), ("remote.copy.lag.bytes", "500")];
        assert_eq!([is_due(&both, 4999, 499), is_due(&both, 5000, 0), is_due(&both, 0, 500)], [false, true, true]);
        let most = [("remote.copy.lag.ms", "-1")];
        assert_eq!([is_due(&most, 8999, 899), is_due(&most, 9000, 0), is_due(&most, 0, 900)], [false, true, true]);
        assert!(is_due(&[most[0], ("remote.wal.ack", "object")], 0, 0));
        assert!(tiered(&[("remote.copy.lag.ms", "9001")]).is_err());
        assert!(tiered(&[("remote.copy.lag.bytes", "901")]).is_err());
    }

    #[test]
    fn cleanup_policy_is_parsed_and_described_as_in_kafka() {
        let described = |list| with_pairs(&[("cleanup.policy", list)]).ok()?.describe("cleanup.policy");
        for (list, expected) in [(" ", ""), ("compact,compact", "compact"), ("delete , compact", "delete,compact")] {
            assert_eq!(described(list).as_deref(), Some(expected));
        }
        assert_eq!(["compact,", ",", "COMPACT", "none"].map(described), [None, None, None, None]);
    }

    #[test]
    fn compression_type_selects_the_level_of_its_codec() {
        let target = |name| {
            let levels =
                [("compression.gzip.level", "2"), ("compression.zstd.level", "-5"), ("compression.type", name)];
            with_pairs(&levels).unwrap().compression.target().map(|target| (target.codec.name(), target.level))
        };
        assert_eq!(target("producer"), None);
        for (name, level) in [("uncompressed", 0), ("gzip", 2), ("snappy", 0), ("lz4", 9), ("zstd", -5)] {
            assert_eq!(target(name), Some((name, level)));
        }
        for invalid in [("compression.type", "none"), ("compression.gzip.level", "0"), ("compression.lz4.level", "18")]
        {
            assert!(with_pairs(&[invalid]).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn retention_applies_only_if_the_policy_contains_delete() {
        let age = |list| with_pairs(&[("cleanup.policy", list)]).unwrap().local_retention_limits().age;
        let week = Some(Duration::from_hours(7 * 24));
        assert_eq!(["delete", "compact,delete", "compact", ""].map(age), [week, week, None, None]);
    }

    #[test]
    fn compaction_conflicts_with_tiered_storage_and_object_acknowledgement() {
        for other in [("remote.storage.enable", "true"), ("remote.wal.ack", "object")] {
            let is_valid = |list| with_pairs(&[("cleanup.policy", list), other]).is_ok();
            assert_eq!(["compact", "delete,compact", "delete", ""].map(is_valid), [false, false, true, true]);
        }
        assert!(with_pairs(&[("min.compaction.lag.ms", "5"), ("max.compaction.lag.ms", "5")]).is_ok());
        assert!(with_pairs(&[("min.compaction.lag.ms", "5"), ("max.compaction.lag.ms", "4")]).is_err());
    }

    #[test]
    fn dirty_ratio_is_described_as_a_java_double() {
        let key = "min.cleanable.dirty.ratio";
        let described = |ratio| with_pairs(&[(key, ratio)]).ok()?.describe(key);
        for (ratio, expected) in [("1", "1.0"), ("0", "0.0"), ("0.010", "0.01"), ("1e-5", "1.0E-5")] {
            assert_eq!(described(ratio).as_deref(), Some(expected));
        }
        assert_eq!(["1.1", "-0.1", "NaN", "half"].map(described), [None, None, None, None]);
    }

    #[test]
    fn retention_applies_only_after_the_promotion() {
        let ages = [MirrorState::Mirroring, MirrorState::Promoting, MirrorState::None].map(|mirror_state| {
            let config = TopicConfig { mirror_state, ..defaults() };
            (config.retention_limits().age.is_some(), config.local_retention_limits().age.is_some())
        });
        assert_eq!(ages, [(false, false), (false, false), (true, true)]);
    }
}
