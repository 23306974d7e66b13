//! Assigns partitions to the shards of a broker. See docs/design/placement.md.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | this one | The table of owners |
//! | `balance` | Choosing a shard for a new partition, and choosing partitions to move |
//! | `by_shard` | Grouping the parts of a request by their shards |
//! | `router` | A shard's copy of the table, and the requests that wait while a partition moves |
//!
//! The control thread owns the table (`cluster::placement`), and sends it to the shards before the metadata that needs
//! it. The table is not persisted.

pub(crate) mod balance;
mod by_shard;
mod router;

use std::collections::BTreeMap;
use std::sync::Arc;

use sakia_protocol::ids::{TopicId, TopicIdPartition};
use usize_cast::IntoUsize;

pub use by_shard::ByShard;
pub use router::Access;
pub(crate) use router::Router;

/// The assignment of partitions to shards. Clones are cheap snapshots.
#[derive(Clone, Debug)]
pub struct Placement {
    shards: usize,
    /// The owners of each topic's partitions, by partition index.
    owners: Arc<BTreeMap<TopicId, Arc<Vec<Option<ShardId>>>>>,
}

impl Placement {
    /// Creates a placement for `shards` shards in which no partition is assigned.
    pub fn new(shards: usize) -> Self {
        assert!(shards > 0, "a broker has at least one shard");
        Self { shards, owners: Arc::default() }
    }

    pub fn shard_count(&self) -> usize {
        self.shards
    }

    /// Returns the shard that handles the requests for a partition. A partition without a replica on this broker is not
    /// assigned, and a hash selects the shard that rejects its requests.
    pub fn owner(&self, key: &TopicIdPartition) -> ShardId {
        self.assigned(key).unwrap_or_else(|| {
            let crc = crc32c::crc32c(key.topic_id.as_bytes());
            let crc = crc32c::crc32c_append(crc, &key.partition.get().to_be_bytes());
            ShardId::new(crc.into_usize() % self.shards)
        })
    }

    pub(crate) fn assigned(&self, key: &TopicIdPartition) -> Option<ShardId> {
        *self.owners.get(&key.topic_id)?.get(key.partition.index())?
    }

    pub(crate) fn assign(&mut self, key: TopicIdPartition, shard: ShardId) {
        assert!(shard.index() < self.shards, "shard {} does not exist", shard.index());
        let owners = Arc::make_mut(Arc::make_mut(&mut self.owners).entry(key.topic_id).or_default());
        let index = key.partition.index();
        owners.resize(owners.len().max(index + 1), None);
        owners[index] = Some(shard);
    }

    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.owners.keys().copied()
    }

    pub(crate) fn remove_topic(&mut self, topic_id: &TopicId) {
        Arc::make_mut(&mut self.owners).remove(topic_id);
    }
}

/// The index of a shard within its broker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ShardId(usize);

impl ShardId {
    pub fn new(index: usize) -> Self {
        Self(index)
    }

    pub fn index(self) -> usize {
        self.0
    }
}
