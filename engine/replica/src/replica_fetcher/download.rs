//! Requests from a fetcher to the downloader: which WAL objects to read, and which partitions need their slices.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_remote::ReferencedObject;

use crate::placement::ShardId;
use crate::replica_fetcher::DownloadPermit;
use crate::shard::fetcher_updates::PartitionFetchState;

/// Writing a slice of this size takes a follower longer than another fetch, so other partitions do not wait for it.
pub const LONG_SLICE_BYTES: u64 = 64 << 10;

/// A WAL object to download, with the partitions that may need slices of it.
pub struct DownloadRequest {
    /// The object and the range to read from it.
    pub object: ReferencedObject,
    /// All partitions of the fetch session, sorted by partition. An object may contain slices of partitions for which
    /// the leader did not reference it.
    pub(super) recipients: Arc<[SessionRecipient]>,
    /// The partitions for which the leader referenced the object. They are missing records if it cannot be read.
    pub referenced: Arc<[SliceRecipient]>,
    /// Counts the download against the fetcher's budget until it is dropped.
    pub permit: DownloadPermit,
}

impl DownloadRequest {
    /// Returns the entry for a partition, if it accepts slices.
    pub fn recipient(&self, key: &TopicIdPartition) -> Option<SliceRecipient> {
        let index = self.recipients.binary_search_by_key(key, |recipient| recipient.initial.key).ok()?;
        self.recipients[index].current()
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
}

/// One partition of a fetch session. The fetcher updates it in place and shares it with all downloads of the session,
/// so that requesting a download does not copy the idle partitions.
///
/// Both mutable fields only advance. An outdated value at most skips a slice that was not referenced, or delivers one
/// that the partition already has.
pub(super) struct SessionRecipient {
    initial: SliceRecipient,
    written_offset: AtomicI64,
    /// Whether the leader has verified that this log is a prefix of its own. It sends no watermark update before that.
    is_log_verified: AtomicBool,
}

impl SessionRecipient {
    pub(super) fn new(fetch_state: &PartitionFetchState) -> Self {
        let PartitionFetchState { key, shard, generation, leader_epoch, fetch_offset, .. } = *fetch_state;
        Self {
            initial: SliceRecipient { key, shard, generation, leader_epoch, written_offset: fetch_offset },
            written_offset: AtomicI64::new(fetch_offset.get()),
            is_log_verified: AtomicBool::new(false),
        }
    }

    pub(super) fn on_written(&self, written_offset: Offset) {
        self.written_offset.store(written_offset.get(), Ordering::Relaxed);
    }

    pub(super) fn on_log_verified(&self) {
        self.is_log_verified.store(true, Ordering::Relaxed);
    }

    /// Returns the partition's current position, or `None` if it does not accept slices.
    pub(super) fn current(&self) -> Option<SliceRecipient> {
        let written_offset = Offset::new(self.written_offset.load(Ordering::Relaxed));
        self.accepts_slices().then_some(SliceRecipient { written_offset, ..self.initial })
    }

    /// Returns whether this partition may take slices from objects that were referenced for other partitions.
    ///
    /// That is unsafe before the leader has checked the log. A slice appended after a diverging tail would hide the
    /// divergence for good, because the last record would then have the leader's epoch.
    fn accepts_slices(&self) -> bool {
        self.is_log_verified.load(Ordering::Relaxed)
    }
}
