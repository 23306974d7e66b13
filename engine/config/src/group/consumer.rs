//! The configs that only consumer groups have (KIP-848).

use super::MembershipConfig;
use crate::{BrokerConfig, ConfigError, ConfigValues};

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

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConsumerGroupConfig {
    pub membership: MembershipConfig,
    /// `group.consumer.assignors`, which has at least one entry. The first one is the default.
    pub assignors: Vec<AssignorKind>,
    /// `group.consumer.migration.policy`.
    pub migration_policy: MigrationPolicy,
}

pub(crate) fn parse_assignors(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "group.consumer.assignors";
    let assignors: Option<Vec<_>> = values.list(KEY).map(AssignorKind::parse).collect();
    let expected = "must list `uniform`, `range` or both, because Java classes cannot be loaded";
    config.groups.defaults.consumer.assignors =
        assignors.filter(|assignors| !assignors.is_empty()).ok_or_else(|| values.invalid(KEY, expected))?;
    Ok(())
}

pub(crate) fn parse_migration_policy(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "group.consumer.migration.policy";
    config.groups.defaults.consumer.migration_policy = match values.text(KEY).to_ascii_lowercase().as_str() {
        "bidirectional" => MigrationPolicy::Bidirectional,
        "upgrade" => MigrationPolicy::Upgrade,
        "downgrade" => MigrationPolicy::Downgrade,
        "disabled" => MigrationPolicy::Disabled,
        _ => return Err(values.invalid(KEY, "must be one of: bidirectional, upgrade, downgrade, disabled")),
    };
    Ok(())
}
