//! The typed configuration of a group, which is the broker's defaults plus the group's overrides.
//!
//! As in Kafka, a group ID has the configs of all types of groups, and only those of its current type have an effect.

pub(crate) mod consumer;
pub(crate) mod share;
pub(crate) mod streams;

use std::time::Duration;

use sakia_metadata::image::Configs;

use crate::keys::{Effect, INERT_GROUP_KEYS};
use crate::values::{invalid, require_key, validate_value};
use crate::{BrokerConfig, ConfigError, ConfigKey, ConfigValues, GROUP_KEYS, find_key};
pub use consumer::{AssignorKind, ConsumerGroupConfig, MigrationPolicy};
pub use share::{OffsetReset, ShareBrokerConfig, ShareGroupConfig};
pub use streams::StreamsGroupConfig;

/// A number that a group can override, with the inclusive bounds that the broker sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounded {
    pub(crate) value: u32,
    pub(crate) min: u32,
    pub(crate) max: u32,
}

impl Default for Bounded {
    fn default() -> Self {
        Self { value: 0, min: 0, max: u32::MAX }
    }
}

impl Bounded {
    pub fn get(self) -> u32 {
        self.value
    }

    /// Returns the value of a key whose unit is milliseconds.
    pub fn duration(self) -> Duration {
        Duration::from_millis(self.value.into())
    }

    /// Checks the value of a group key, or of the broker key that supplies its default.
    fn check(self, name: &str) -> Result<(), ConfigError> {
        let Self { value, min, max } = self;
        if (min..=max).contains(&value) {
            return Ok(());
        }
        let group_type = name.trim_start_matches("group.").split('.').next().unwrap_or_default();
        let keys = format!("group.{group_type}.min.* and group.{group_type}.max.*");
        Err(invalid(name, &value.to_string(), &format!("must be between {min} and {max}; see the broker keys {keys}")))
    }
}

/// The configs that consumer groups, share groups and streams groups all have. Their keys name the type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MembershipConfig {
    /// `*.session.timeout.ms`.
    pub session_timeout: Bounded,
    /// `*.heartbeat.interval.ms`.
    pub heartbeat_interval: Bounded,
    /// `*.assignment.interval.ms`.
    pub assignment_interval: Bounded,
    /// `group.*.max.size`.
    pub max_size: usize,
}

/// The effective configuration of a group ID.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupConfigs {
    pub consumer: ConsumerGroupConfig,
    pub share: ShareGroupConfig,
    pub streams: StreamsGroupConfig,
}

impl GroupConfigs {
    /// Returns this config with a group's committed overrides applied.
    ///
    /// The controller validated them against its own bounds. As in Kafka, a value outside this broker's bounds is
    /// replaced by the nearest bound. Overrides that this version does not know are skipped.
    pub fn with_overrides(&self, overrides: &Configs) -> Self {
        let mut config = self.clone();
        for (name, value) in overrides {
            if let Some(Ok(Some(number))) = find_key(GROUP_KEYS, name).map(|key| config.set(key, value)) {
                number.value = number.value.clamp(number.min, number.max);
            }
        }
        config
    }

    /// Checks the overrides that a client wants a group to have.
    ///
    /// # Errors
    /// Returns the first key that is unknown or invalid. Clients receive `INVALID_CONFIG`.
    pub fn validate_overrides(&self, overrides: &Configs) -> Result<(), ConfigError> {
        let mut config = self.clone();
        for (name, value) in overrides {
            let key = find_key(INERT_GROUP_KEYS, name).map_or_else(|| require_key(GROUP_KEYS, name), Ok)?;
            if let Some(number) = config.set(key, value)? {
                number.check(name)?;
            }
        }
        config.check_heartbeat_intervals("")
    }

    /// Applies an override. Returns its field if that has bounds, which the value may exceed.
    fn set(&mut self, key: &ConfigKey, text: &str) -> Result<Option<&mut Bounded>, ConfigError> {
        let value = validate_value(key, text)?;
        match key.effect {
            Effect::GroupNumber(field) => {
                let number = field(self);
                number.value = value.u32();
                Ok(Some(number))
            }
            Effect::Group(set) => set(self, value).map(|()| None).map_err(|expected| invalid(key.name, text, expected)),
            _ => Ok(None),
        }
    }

    /// `prefix` is what precedes the type of group in the names of the keys.
    fn check_heartbeat_intervals(&self, prefix: &str) -> Result<(), ConfigError> {
        let types = [
            ("consumer", self.consumer.membership),
            ("share", self.share.membership),
            ("streams", self.streams.membership),
        ];
        for (group_type, MembershipConfig { session_timeout, heartbeat_interval, .. }) in types {
            if heartbeat_interval.value >= session_timeout.value {
                let name = format!("{prefix}{group_type}.heartbeat.interval.ms");
                let expected = format!("must be less than the session timeout of {} ms", session_timeout.value);
                return Err(invalid(&name, &heartbeat_interval.value.to_string(), &expected));
            }
        }
        Ok(())
    }
}

/// Checks that the broker's defaults are within its own bounds, which also ensures that no range is empty.
pub(crate) fn validate(defaults: &GroupConfigs) -> Result<(), ConfigError> {
    let mut config = defaults.clone();
    for key in GROUP_KEYS {
        if let Effect::GroupNumber(field) = key.effect {
            field(&mut config).check(key.default)?;
        }
    }
    defaults.check_heartbeat_intervals("group.")
}

pub(crate) fn parse_rebalance_protocols(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "group.coordinator.rebalance.protocols";
    let is_enabled = |protocol| values.list(KEY).any(|enabled| enabled == protocol);
    config.groups.consumer_protocol_enabled = is_enabled("consumer");
    config.groups.streams_protocol_enabled = is_enabled("streams");
    if is_enabled("classic") { Ok(()) } else { Err(values.invalid(KEY, "must include classic")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::{configs, read};

    const SESSION: &str = "consumer.session.timeout.ms";
    const HEARTBEAT: &str = "consumer.heartbeat.interval.ms";

    fn defaults() -> GroupConfigs {
        read(&[]).unwrap().groups.defaults
    }

    #[test]
    fn literal_defaults_of_the_keys_are_those_of_the_config() {
        let literal = GROUP_KEYS.iter().filter(|key| !key.default.starts_with("group."));
        let overrides = literal.map(|key| (key.name.to_owned(), key.default.to_owned())).collect();
        assert_eq!(defaults().validate_overrides(&overrides), Ok(()));
        assert_eq!(defaults().with_overrides(&overrides), defaults());
    }

    #[test]
    fn overrides_must_be_known_and_within_the_brokers_bounds() {
        let validate = |name, value| defaults().validate_overrides(&configs(&[(name, value)]));
        for (name, value) in [(SESSION, "45000"), (SESSION, " 60000"), ("consumer.assignment.interval.ms", "0")] {
            assert_eq!(validate(name, value), Ok(()));
        }
        for (name, value) in [(SESSION, "44999"), (SESSION, "60001"), (HEARTBEAT, "15001"), (HEARTBEAT, "soon")] {
            assert!(matches!(validate(name, value), Err(ConfigError::InvalidValue { .. })), "{name}={value}");
        }
        for (name, value) in [
            ("share.isolation.level", "x"),
            ("share.delivery.count.limit", "11"),
            ("share.record.lock.duration.ms", "14999"),
            ("share.auto.offset.reset", "none"),
            ("errors.deadletterqueue.topic.name", "__consumer_offsets"),
            ("streams.num.standby.replicas", "3"),
            ("streams.rack.aware.assignment.tags", "zone, zone"),
            ("streams.num.warmup.replicas", "-1"),
        ] {
            assert!(matches!(validate(name, value), Err(ConfigError::InvalidValue { .. })), "{name}={value}");
        }
        let misspelled = validate("consumer.session.timeout", "50000");
        assert!(matches!(misspelled, Err(ConfigError::UnknownKey { nearest: SESSION, .. })));
    }

    #[test]
    fn override_changes_only_its_own_type_of_group() {
        let overrides = [("share.session.timeout.ms", "50000"), ("streams.rack.aware.assignment.tags", "zone, host")];
        let mut expected = defaults();
        expected.share.membership.session_timeout.value = 50_000;
        expected.streams.assignment_tags = ["zone".to_owned(), "host".to_owned()].into();
        assert_eq!(defaults().with_overrides(&configs(&overrides)), expected);
    }

    #[test]
    fn share_state_is_replicated_like_the_offsets_unless_it_has_its_own_factor() {
        let offsets = ("offsets.topic.replication.factor", "1");
        let own = ("share.coordinator.state.topic.replication.factor", "2");
        let factor = |properties: &[(&str, &str)]| read(properties).unwrap().shares.replication_factor;
        assert_eq!([factor(&[]), factor(&[offsets]), factor(&[offsets, own])], [3, 1, 2]);
    }

    #[test]
    fn heartbeat_interval_must_be_below_the_session_timeout() {
        let defaults = read(&[("group.consumer.min.session.timeout.ms", "1000")]).unwrap().groups.defaults;
        assert!(defaults.validate_overrides(&configs(&[(SESSION, "5001")])).is_ok());
        assert!(defaults.validate_overrides(&configs(&[(SESSION, "5000")])).is_err());
    }

    #[test]
    fn committed_overrides_are_clamped_and_unknown_ones_are_skipped() {
        let overrides = configs(&[(SESSION, "90000"), (HEARTBEAT, "6000"), ("of.a.newer.version", "1")]);
        let config = defaults().with_overrides(&overrides).consumer.membership;
        assert_eq!((config.session_timeout.get(), config.heartbeat_interval.get()), (60_000, 6000));
    }

    #[test]
    fn broker_keys_are_validated_together() {
        for pair in [
            ("group.consumer.session.timeout.ms", "1000"),
            ("group.consumer.max.heartbeat.interval.ms", "1000"),
            ("group.share.record.lock.duration.ms", "5000"),
            ("group.streams.num.standby.replicas", "3"),
            ("group.consumer.assignors", ""),
            ("group.consumer.assignors", "uniform,com.example.Assignor"),
            ("group.consumer.migration.policy", "sideways"),
        ] {
            assert!(read(&[pair]).is_err(), "{pair:?}");
        }
        let assignors = ("group.consumer.assignors", "org.apache.kafka.coordinator.group.assignor.RangeAssignor");
        let config =
            read(&[assignors, ("group.consumer.migration.policy", "UPGRADE")]).unwrap().groups.defaults.consumer;
        assert_eq!((config.assignors, config.migration_policy), (vec![AssignorKind::Range], MigrationPolicy::Upgrade));
    }
}
