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
    /// The object and the number of bytes to read from it.
    pub object: ReferencedObject,
    /// The partitions that may need a slice, sorted by partition.
    pub recipients: Arc<[SliceRecipient]>,
    /// Counts the download against the fetcher's budget until it is dropped.
    pub permit: DownloadPermit,
}

impl DownloadRequest {
    /// Returns the entry for a partition, if there is one.
    #[must_use]
    pub fn recipient(&self, key: &TopicIdPartition) -> Option<&SliceRecipient> {
        let index = self.recipients.binary_search_by_key(key, |recipient| recipient.key).ok()?;
        Some(&self.recipients[index])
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
    pub referenced: Referenced,
}

/// Whether the leader referenced the objects of a fetch response for a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Referenced {
    /// The partition is missing records if one of the objects cannot be read.
    Yes,
    /// The objects were referenced for other partitions, but may still contain a slice of this one.
    No,
}
