//! Which shard owns a partition. Pure.
//!
//! `crc32c(topic id ‖ partition) mod shards`, behind a type, so that a partition can be moved later.

use sakia_protocol::ids::{BrokerId, PartitionKey};

/// Messages taken from a mailbox before other tasks of the shard run.
pub const MESSAGES_PER_TURN: usize = 256;

/// The map from partitions to shards of one broker.
#[derive(Clone, Copy, Debug)]
pub struct Placement {
    shards: usize,
}

impl Placement {
    /// A placement over this many shards.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        assert!(shards > 0, "a broker has at least one shard");
        Self { shards }
    }

    #[must_use]
    pub fn shard_count(&self) -> usize {
        self.shards
    }

    /// The owner of a partition.
    #[must_use]
    pub fn owner(&self, key: &PartitionKey) -> ShardId {
        let crc = crc32c::crc32c(key.topic_id.as_bytes());
        let crc = crc32c::crc32c_append(crc, &key.partition.get().to_be_bytes());
        ShardId::new(usize::try_from(crc).expect("a CRC fits a word") % self.shards)
    }

    /// Where the fetcher of a leader broker lives.
    #[must_use]
    pub fn fetcher(&self, leader: BrokerId) -> ShardId {
        ShardId::new(usize::try_from(leader.get()).expect("broker ids are not negative") % self.shards)
    }
}

/// Number of a shard in its broker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ShardId(usize);

impl ShardId {
    /// The shard with this number.
    #[must_use]
    pub fn new(index: usize) -> Self {
        Self(index)
    }

    /// Its number.
    #[must_use]
    pub fn index(self) -> usize {
        self.0
    }
}
