//! Requests from a fetcher to the downloader: which WAL objects to read, and which partitions need their slices.

use std::sync::Arc;

use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_remote::ReferencedObject;

use crate::placement::ShardId;
use crate::replica_fetcher::DownloadPermit;

/// Writing a slice of this size takes a follower longer than another fetch, so other partitions do not wait for it.
pub const LONG_SLICE_BYTES: u64 = 64 << 10;

/// A WAL object to download, with the partitions that may need slices of it.
pub struct DownloadRequest {
    /// The object and the range to read from it.
    pub object: ReferencedObject,
    /// The partitions for which the leader referenced the objects of the response, in ascending order. They are missing
    /// records if the object cannot be read.
    ///
    /// No other partition may take a slice, because the leader may not have checked its log. A slice appended after a
    /// diverging tail would hide the divergence for good, as the last record would then have the leader's epoch (R7).
    pub recipients: Arc<[SliceRecipient]>,
    /// Counts the download against the fetcher's budget until it is dropped.
    pub permit: DownloadPermit,
}

impl DownloadRequest {
    /// Returns the entry for a partition, if it accepts slices.
    pub fn recipient(&self, key: &TopicIdPartition) -> Option<SliceRecipient> {
        let index = self.recipients.binary_search_by_key(key, |recipient| recipient.key).ok()?;
        Some(self.recipients[index])
    }
}

/// A follower partition that accepts a slice of the object.
#[derive(Clone, Copy, Debug)]
pub struct SliceRecipient {
    pub key: TopicIdPartition,
    /// The shard that owns the partition.
    pub shard: ShardId,
    /// The partition's generation when the fetch was sent (R7).
    pub generation: u64,
    pub leader_epoch: LeaderEpoch,
    /// The follower's written offset. It does not need slices that end at or below it.
    pub written_offset: Offset,
    /// The end of the referenced slices of a lagging partition. It would have to buffer later ones for a long time.
    pub until: Option<Offset>,
}
