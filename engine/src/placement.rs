//! Assigns partitions and replica fetchers to the shards of a broker.
//!
//! A partition belongs to shard `crc32c(topic id ‖ partition index) mod shard count`. The assignment is not persisted.

use sakia_protocol::ids::{BrokerId, TopicIdPartition};

/// The assignment of partitions and fetchers to shards.
#[derive(Clone, Copy, Debug)]
pub struct Placement {
    shards: usize,
}

impl Placement {
    /// Creates the placement for `shards` shards.
    ///
    /// # Panics
    /// Panics if `shards` is zero.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        assert!(shards > 0, "a broker has at least one shard");
        Self { shards }
    }

    #[must_use]
    pub fn shard_count(&self) -> usize {
        self.shards
    }

    /// Returns the shard that owns a partition.
    #[must_use]
    pub fn owner(&self, key: &TopicIdPartition) -> ShardId {
        let crc = crc32c::crc32c(key.topic_id.as_bytes());
        let crc = crc32c::crc32c_append(crc, &key.partition.get().to_be_bytes());
        ShardId::new(usize::try_from(crc).expect("u32 fits in usize") % self.shards)
    }

    /// Returns the shard that runs the fetcher for a leader broker.
    #[must_use]
    pub fn fetcher(&self, leader: BrokerId) -> ShardId {
        ShardId::new(usize::try_from(leader.get()).expect("broker ids are not negative") % self.shards)
    }
}

/// The index of a shard within its broker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ShardId(usize);

impl ShardId {
    #[must_use]
    pub fn new(index: usize) -> Self {
        Self(index)
    }

    #[must_use]
    pub fn index(self) -> usize {
        self.0
    }
}
