//! Requests from a fetcher to the downloader: which WAL objects to read, and which partitions need their slices.

use std::sync::Arc;

use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionKey};
use sakia_remote::ReferencedObject;

use crate::placement::ShardId;
use crate::replica_fetcher::Place;

/// A follower takes longer to write a slice of so many bytes than to fetch once more: other partitions do not wait for it.
pub const LONG_SLICE_BYTES: u64 = 64 << 10;

/// One object to read, with the partitions that want slices of it.
pub struct WantedObject {
    /// The object, and how far it is to be read.
    pub object: ReferencedObject,
    /// Who wants its slices, in the order of their keys.
    pub wanted: Arc<[WantedSlice]>,
    /// Counts the read as under way until it is dropped.
    pub place: Place,
}

impl WantedObject {
    /// What is wanted of a partition, if anything.
    #[must_use]
    pub fn wanted_of(&self, key: &PartitionKey) -> Option<&WantedSlice> {
        let place = self.wanted.binary_search_by_key(key, |wanted| wanted.key).ok()?;
        Some(&self.wanted[place])
    }
}

/// A partition that wants its slice.
#[derive(Clone, Copy, Debug)]
pub struct WantedSlice {
    /// The partition.
    pub key: PartitionKey,
    /// Its owner shard.
    pub shard: ShardId,
    /// Generation of the owner's state.
    pub generation: u64,
    /// The leadership followed.
    pub leader_epoch: LeaderEpoch,
    /// Slices below are not wanted.
    pub stored: Offset,
    /// Whether the leader named the object, or another of the same answer, for this partition.
    pub named: Named,
}

/// Whether an answer's objects are for a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Named {
    /// They are: if one cannot be read the partition lacks something.
    Yes,
    /// A slice of it may lie in them all the same.
    No,
}
