//! The configurable limits on the size of the metadata, which every node keeps in memory.
//!
//! Commands are checked when they are applied, so all controllers must use the same values. The active controller
//! therefore writes its own to the cluster defaults in the image, from which everything else reads them.

use crate::image::{ConfigResource, Configs, Image};

/// The size of the names that an ACL, a SCRAM user or a quota entity may have on average.
const NAME_BYTES_PER_SECURITY_ENTRY: usize = 168;

/// A limit that a config key of the controllers sets. Lowering it removes nothing, and only prevents growth.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterLimit {
    Brokers,
    Partitions,
    PartitionsPerTopic,
    /// Each leader whose records are neither deleted nor tiered needs a WAL epoch. At the limit, the partition accepts
    /// no writes until retention or tiering frees one, so that records that exist only in the WAL stay reachable.
    WalEpochsPerPartition,
    /// Applies separately to ACLs, SCRAM users and entities with quotas. See [`count_security_entries`].
    SecurityEntries,
    /// Overrides outlive their groups, so only an administrator can free the space. See [`group_config_bytes`].
    GroupConfigBytes,
}

impl ClusterLimit {
    pub const ALL: [Self; 6] = [
        Self::Brokers,
        Self::Partitions,
        Self::PartitionsPerTopic,
        Self::WalEpochsPerPartition,
        Self::SecurityEntries,
        Self::GroupConfigBytes,
    ];

    /// Returns the name of the config key.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Brokers => "max.brokers",
            Self::Partitions => "max.partitions",
            Self::PartitionsPerTopic => "max.partitions.per.topic",
            Self::WalEpochsPerPartition => "max.wal.epochs.per.partition",
            Self::SecurityEntries => "max.security.entries",
            Self::GroupConfigBytes => "max.group.config.bytes",
        }
    }

    /// Returns the value that applies while the image has none. Replaying a log depends on it, so it must never change.
    pub const fn initial_value(self) -> usize {
        match self {
            Self::Brokers | Self::WalEpochsPerPartition => 1_000,
            Self::Partitions => 200_000,
            Self::PartitionsPerTopic => 10_000,
            Self::SecurityEntries => 100_000,
            Self::GroupConfigBytes => 4 << 20,
        }
    }

    pub fn value(self, image: &Image) -> usize {
        let published = image.configs.get(&ConfigResource::Cluster).and_then(|configs| configs.get(self.key()));
        published.and_then(|value| value.parse().ok()).unwrap_or(self.initial_value())
    }

    /// Returns how much of the limit is in use. This may read all partitions or ACLs.
    pub fn usage(self, image: &Image) -> usize {
        match self {
            Self::Brokers => image.brokers.len(),
            Self::Partitions => image.partition_count(),
            Self::PartitionsPerTopic => image.topics().map(|topic| topic.partitions.len()).max().unwrap_or(0),
            Self::WalEpochsPerPartition => {
                image.partitions().map(|(_, partition)| partition.wal_epochs.len()).max().unwrap_or(0)
            }
            Self::SecurityEntries => {
                let acls = count_security_entries(image.acls.iter().map(|acl| acl.name_bytes()));
                let users = count_security_entries(image.scram_credentials.keys().map(String::len));
                let entities = count_security_entries(image.client_quotas.keys().map(|entity| entity.name_bytes()));
                acls.max(users).max(entities)
            }
            Self::GroupConfigBytes => {
                image.configured_groups().map(|(group_id, configs)| group_config_bytes(group_id, configs)).sum()
            }
        }
    }
}

/// Counts entries, given the size of the names in each. If the names are unusually long, the count is higher.
pub fn count_security_entries(name_bytes: impl Iterator<Item = usize>) -> usize {
    let (count, bytes) = name_bytes.fold((0, 0), |(count, total), bytes| (count + 1, total + bytes));
    usize::max(count, usize::div_ceil(bytes, NAME_BYTES_PER_SECURITY_ENTRY))
}

/// Returns the size of a group's overrides, each counted with the group ID.
pub fn group_config_bytes(group_id: &str, configs: &Configs) -> usize {
    configs.iter().map(|(name, value)| group_id.len() + name.len() + value.len()).sum()
}
