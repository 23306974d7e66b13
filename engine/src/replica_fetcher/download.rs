//! Requests from a fetcher to the downloader: which WAL objects to read, and which partitions need their slices.

use std::sync::Arc;

use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionKey};
use sakia_remote::ReferencedObject;

use crate::placement::ShardId;
use crate::replica_fetcher::DownloadPermit;

/// Writing a slice of this size takes a follower longer than another fetch, so other partitions do not wait for it.
pub const LONG_SLICE_BYTES: u64 = 64 << 10;

/// A WAL object to download, with the partitions that may need slices of it.
pub struct WantedObject {
    /// The object and the number of bytes to read from it.
    pub object: ReferencedObject,
    /// The partitions that may need a slice, sorted by partition.
    pub wanted: Arc<[WantedSlice]>,
    /// Counts the download against the fetcher's budget until it is dropped.
    pub place: DownloadPermit,
}

impl WantedObject {
    /// Returns the entry for a partition, if there is one.
    #[must_use]
    pub fn wanted_of(&self, key: &PartitionKey) -> Option<&WantedSlice> {
        let place = self.wanted.binary_search_by_key(key, |wanted| wanted.key).ok()?;
        Some(&self.wanted[place])
    }
}

/// A follower partition that accepts a slice of the object.
#[derive(Clone, Copy, Debug)]
pub struct WantedSlice {
    pub key: PartitionKey,
    /// The shard that owns the partition.
    pub shard: ShardId,
    /// The partition's generation when the fetch was sent (R7).
    pub generation: u64,
    pub leader_epoch: LeaderEpoch,
    /// The follower's written offset. It does not need slices that end at or below it.
    pub stored: Offset,
    pub named: Named,
}

/// Whether the leader referenced the objects of a fetch response for a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Named {
    /// The partition is missing records if one of the objects cannot be read.
    Yes,
    /// The objects were referenced for other partitions, but may still contain a slice of this one.
    No,
}
