//! The typed configuration of consumer groups (KIP-848), which is the broker's defaults plus a group's overrides.

use std::time::Duration;

use sakia_metadata::image::Configs;

use crate::keys::{Effect, INERT_GROUP_KEYS};
use crate::values::{invalid, require_key, validate_value};
use crate::{BrokerConfig, ConfigError, ConfigValues, GROUP_KEYS, find_key};

/// The prefixes of Kafka's keys for share groups, which Sakia does not implement.
const UNSUPPORTED_PREFIXES: [&str; 2] = ["share.", "errors.deadletterqueue."];

/// A server-side assignor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AssignorKind {
    /// Spreads the partitions of all topics evenly, and moves as few of them as possible.
    Uniform,
    /// Gives each member a contiguous range of each topic's partitions.
    Range,
}

impl AssignorKind {
    /// Returns the name by which members select the assignor.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Parses an item of `group.consumer.assignors`, which is a name or the name of Kafka's class.
    fn parse(text: &str) -> Option<Self> {
        match text {
            "uniform" | "org.apache.kafka.coordinator.group.assignor.UniformAssignor" => Some(Self::Uniform),
            "range" | "org.apache.kafka.coordinator.group.assignor.RangeAssignor" => Some(Self::Range),
            _ => None,
        }
    }
}

/// The directions in which a group that has members may change its protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MigrationPolicy {
    #[default]
    Bidirectional,
    /// A classic group may become a consumer group.
    Upgrade,
    /// A consumer group may become a classic group.
    Downgrade,
    Disabled,
}

impl MigrationPolicy {
    pub const fn allows_upgrade(self) -> bool {
        matches!(self, Self::Bidirectional | Self::Upgrade)
    }

    pub const fn allows_downgrade(self) -> bool {
        matches!(self, Self::Bidirectional | Self::Downgrade)
    }
}

/// The inclusive bounds of a duration that a group can override.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DurationRange {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

/// The effective configuration of a consumer group. The `Default` value holds the defaults of the broker keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerGroupConfig {
    /// `group.consumer.session.timeout.ms`.
    pub session_timeout: Duration,
    /// `group.consumer.heartbeat.interval.ms`.
    pub heartbeat_interval: Duration,
    /// `group.consumer.assignment.interval.ms`.
    pub assignment_interval: Duration,
    /// `group.consumer.max.size`.
    pub max_size: usize,
    /// `group.consumer.assignors`, which has at least one entry. The first one is the default.
    pub assignors: Vec<AssignorKind>,
    /// `group.consumer.migration.policy`.
    pub migration_policy: MigrationPolicy,
    pub(crate) session_timeout_range: DurationRange,
    pub(crate) heartbeat_interval_range: DurationRange,
    pub(crate) assignment_interval_range: DurationRange,
}

impl Default for ConsumerGroupConfig {
    fn default() -> Self {
        let seconds = |min, max| DurationRange { min: Duration::from_secs(min), max: Duration::from_secs(max) };
        Self {
            session_timeout: Duration::from_secs(45),
            heartbeat_interval: Duration::from_secs(5),
            assignment_interval: Duration::from_secs(1),
            max_size: 10_000,
            assignors: vec![AssignorKind::Uniform, AssignorKind::Range],
            migration_policy: MigrationPolicy::Bidirectional,
            session_timeout_range: seconds(45, 60),
            heartbeat_interval_range: seconds(5, 15),
            assignment_interval_range: seconds(0, 15),
        }
    }
}

impl ConsumerGroupConfig {
    /// Returns this config with a group's committed overrides applied.
    ///
    /// The controller validated them against its own bounds. As in Kafka, a value outside this broker's bounds is
    /// replaced by the nearest bound. Overrides that this version does not know are skipped.
    pub fn with_overrides(&self, overrides: &Configs) -> Self {
        let mut config = self.clone();
        for (name, value) in overrides {
            if let Ok((requested, (setting, range))) = config.setting_for(name, value) {
                *setting = requested.clamp(range.min, range.max);
            }
        }
        config
    }

    /// Checks the overrides that a client wants a group to have.
    ///
    /// # Errors
    /// Returns the first key that is unknown, unsupported or invalid. Clients receive `INVALID_CONFIG`.
    pub fn validate_overrides(&self, overrides: &Configs) -> Result<(), ConfigError> {
        let mut config = self.clone();
        for (name, value) in overrides {
            if let Some(key) = find_key(INERT_GROUP_KEYS, name) {
                validate_value(key, value)?;
                continue;
            }
            let (requested, (setting, range)) = config.setting_for(name, value)?;
            check_within(name, requested, range)?;
            *setting = requested;
        }
        config.check_heartbeat_interval("consumer.heartbeat.interval.ms")
    }

    /// Parses an override, and returns its value together with the field that it sets.
    fn setting_for(&mut self, name: &str, value: &str) -> Result<(Duration, Setting<'_>), ConfigError> {
        if UNSUPPORTED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            let reason = "Share groups are not supported yet.";
            return Err(ConfigError::UnsupportedKey { name: name.to_owned(), reason });
        }
        let key = require_key(GROUP_KEYS, name)?;
        let Effect::Group { setting } = key.effect else { unreachable!("every group key sets a duration") };
        Ok((validate_value(key, value)?.millis(), setting(self)))
    }

    fn check_heartbeat_interval(&self, name: &str) -> Result<(), ConfigError> {
        if self.heartbeat_interval < self.session_timeout {
            return Ok(());
        }
        let expected = format!("must be less than the session timeout of {} ms", self.session_timeout.as_millis());
        Err(invalid(name, &self.heartbeat_interval.as_millis().to_string(), &expected))
    }
}

/// A field that a group can override, and its bounds.
pub(crate) type Setting<'a> = (&'a mut Duration, &'a DurationRange);

/// Checks the value of a group key, or of the broker key that supplies its default, against the broker's bounds.
fn check_within(name: &str, value: Duration, range: &DurationRange) -> Result<(), ConfigError> {
    if (range.min..=range.max).contains(&value) {
        return Ok(());
    }
    let suffix = name.trim_start_matches("group.").trim_start_matches("consumer.");
    let min = range.min.as_millis();
    let max = range.max.as_millis();
    let expected =
        format!("must be between group.consumer.min.{suffix} ({min}) and group.consumer.max.{suffix} ({max})");
    Err(invalid(name, &value.as_millis().to_string(), &expected))
}

/// Checks that the broker's defaults are within its own bounds, which also ensures that no range is empty.
pub(crate) fn validate(defaults: &ConsumerGroupConfig) -> Result<(), ConfigError> {
    let mut config = defaults.clone();
    for key in GROUP_KEYS {
        if let Effect::Group { setting } = key.effect {
            let (value, range) = setting(&mut config);
            check_within(key.default, *value, range)?;
        }
    }
    defaults.check_heartbeat_interval("group.consumer.heartbeat.interval.ms")
}

pub(crate) fn parse_assignors(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "group.consumer.assignors";
    let assignors: Option<Vec<_>> = values.list(KEY).map(AssignorKind::parse).collect();
    let expected = "must list `uniform`, `range` or both, because Java classes cannot be loaded";
    config.groups.consumer.assignors =
        assignors.filter(|assignors| !assignors.is_empty()).ok_or_else(|| values.invalid(KEY, expected))?;
    Ok(())
}

pub(crate) fn parse_rebalance_protocols(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "group.coordinator.rebalance.protocols";
    let is_enabled = |protocol| values.list(KEY).any(|enabled| enabled == protocol);
    config.groups.consumer_protocol_enabled = is_enabled("consumer");
    if is_enabled("classic") { Ok(()) } else { Err(values.invalid(KEY, "must include classic")) }
}

pub(crate) fn parse_migration_policy(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "group.consumer.migration.policy";
    config.groups.consumer.migration_policy = match values.text(KEY).to_ascii_lowercase().as_str() {
        "bidirectional" => MigrationPolicy::Bidirectional,
        "upgrade" => MigrationPolicy::Upgrade,
        "downgrade" => MigrationPolicy::Downgrade,
        "disabled" => MigrationPolicy::Disabled,
        _ => return Err(values.invalid(KEY, "must be one of: bidirectional, upgrade, downgrade, disabled")),
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::{configs, read};

    const SESSION: &str = "consumer.session.timeout.ms";
    const HEARTBEAT: &str = "consumer.heartbeat.interval.ms";

    #[test]
    fn default_value_holds_the_defaults_of_the_keys() {
        assert_eq!(read(&[]).unwrap().groups.consumer, ConsumerGroupConfig::default());
    }

    #[test]
    fn overrides_must_be_known_and_within_the_brokers_bounds() {
        let validate = |name, value| ConsumerGroupConfig::default().validate_overrides(&configs(&[(name, value)]));
        for (name, value) in [(SESSION, "45000"), (SESSION, " 60000"), ("consumer.assignment.interval.ms", "0")] {
            assert_eq!(validate(name, value), Ok(()));
        }
        for (name, value) in [(SESSION, "44999"), (SESSION, "60001"), (HEARTBEAT, "15001"), (HEARTBEAT, "soon")] {
            assert!(matches!(validate(name, value), Err(ConfigError::InvalidValue { .. })), "{name}={value}");
        }
        assert!(matches!(validate("share.isolation.level", "x"), Err(ConfigError::UnsupportedKey { .. })));
        let misspelled = validate("consumer.session.timeout", "50000");
        assert!(matches!(misspelled, Err(ConfigError::UnknownKey { nearest: SESSION, .. })));
    }

    #[test]
    fn streams_keys_are_validated_and_described_but_have_no_effect() {
        const STANDBYS: &str = "streams.num.standby.replicas";
        let broker = read(&[]).unwrap();
        let defaults = &broker.groups.consumer;
        let overrides = configs(&[(STANDBYS, "1")]);
        assert_eq!(defaults.validate_overrides(&overrides), Ok(()));
        assert!(defaults.validate_overrides(&configs(&[(STANDBYS, "-1")])).is_err());
        assert_eq!(defaults.with_overrides(&overrides), *defaults);
        let entries = crate::ConfigDescriber::new(&broker).group(Some(&overrides));
        let described: Vec<_> = entries.iter().filter(|entry| entry.name.starts_with("streams.")).collect();
        assert_eq!((described.len(), described[0].value.as_deref()), (1, Some("1")));
    }

    #[test]
    fn heartbeat_interval_must_be_below_the_session_timeout() {
        let defaults = read(&[("group.consumer.min.session.timeout.ms", "1000")]).unwrap().groups.consumer;
        assert!(defaults.validate_overrides(&configs(&[(SESSION, "5001")])).is_ok());
        assert!(defaults.validate_overrides(&configs(&[(SESSION, "5000")])).is_err());
    }

    #[test]
    fn committed_overrides_are_clamped_and_unknown_ones_are_skipped() {
        let overrides = configs(&[(SESSION, "90000"), (HEARTBEAT, "6000"), ("of.a.newer.version", "1")]);
        let config = ConsumerGroupConfig::default().with_overrides(&overrides);
        assert_eq!((config.session_timeout.as_secs(), config.heartbeat_interval.as_secs()), (60, 6));
    }

    #[test]
    fn broker_keys_are_validated_together() {
        for pair in [
            ("group.consumer.session.timeout.ms", "1000"),
            ("group.consumer.max.heartbeat.interval.ms", "1000"),
            ("group.consumer.assignors", ""),
            ("group.consumer.assignors", "uniform,com.example.Assignor"),
            ("group.consumer.migration.policy", "sideways"),
        ] {
            assert!(read(&[pair]).is_err(), "{pair:?}");
        }
        let assignors = ("group.consumer.assignors", "org.apache.kafka.coordinator.group.assignor.RangeAssignor");
        let config = read(&[assignors, ("group.consumer.migration.policy", "UPGRADE")]).unwrap().groups.consumer;
        assert_eq!((config.assignors, config.migration_policy), (vec![AssignorKind::Range], MigrationPolicy::Upgrade));
    }
}
