//! Messages between the shards and the combiner thread.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{OneshotSender, Sender};
use sakia_metadata::image::WalEpoch;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, TopicIdPartition, Uuid};
use sakia_remote::cost::adaptive::LoadSample;
use sakia_remote::key::StreamId;
use sakia_remote::wal::get::GetError;
use sakia_remote::wal::object_ack::epoch_scan::WalEpochScanResult;
use sakia_remote::wal::object_ack::stream_checkpoint::LogState;
use sakia_remote::wal::pack::ReadyRange;
use sakia_remote::wal::scan::LocatedSlice;
use sakia_remote::{ObjectKey, StoreError};
use sakia_replica::cluster::messages::{CombinerUpdate, WalStreamPosition};
use sakia_replica::partition::messages::{FailedUpload, FollowerFetchResult, PublishedSlice};
use sakia_replica::replica_fetcher::download::DownloadRequest;
use sakia_replication::IndexedSlice;

use crate::downloaded_slices::DownloadedSlices;
use crate::downloader::Download;
use crate::recovery::WalReadError;
use crate::relay::{RelayUpload, RelayedRange};

/// A message to the remote WAL service of a shard. All but `AppendMetadataRecords` come from the combiner thread.
pub enum RemoteWalMessage {
    /// These slices were uploaded, and their leases were released.
    Published(Vec<PublishedSlice>),
    /// These ranges will not be uploaded, and their leases were released.
    Returned(Vec<FailedUpload>),
    /// Downloaded slices for follower partitions, which the shard must verify.
    Downloaded(DownloadedSlices),
    /// These follower partitions need an object that could not be downloaded.
    DownloadFailed(Vec<FollowerFetchResult>),
    /// Records for the WAL metadata topic, in sequence order. Sent to shard 0.
    MetadataRecords(Vec<WalMetadataRecord>),
    /// The same records, forwarded to the shard that owns this broker's partition of the WAL metadata topic.
    AppendMetadataRecords { key: TopicIdPartition, records: Vec<WalMetadataRecord> },
    /// Asks whether this shard's partitions no longer need these slices of a sequenced stream (R22).
    AreSlicesDeletable { slices: ObjectSlices, reply: OneshotSender<bool> },
    /// Asks whether no partition has its latest WAL epoch in the stream, in which case no leader will seal it.
    IsStreamSuperseded { stream: StreamId, reply: OneshotSender<bool> },
    /// Asks whether any WAL epoch is in the stream.
    IsStreamReferenced { stream: StreamId, reply: OneshotSender<bool> },
    /// Asks for the cluster incarnations that WAL epochs refer to.
    ReferencedIncarnations { reply: OneshotSender<BTreeSet<Uuid>> },
    /// Asks for the state of the leader logs that are in a sequenced stream (R21).
    LogStates { reply: OneshotSender<CheckpointLogStates> },
    /// Asks which of these partitions belong to deleted topics. The shard has led them, so its image once had them.
    DeletedPartitions { partitions: Vec<TopicIdPartition>, reply: OneshotSender<Vec<TopicIdPartition>> },
}

pub enum CombinerMessage {
    /// Uploads ranges to the plain stream. Each range comes back as `Published` or `Returned`.
    Upload(UploadBatch),
    /// Uploads ranges to the sequenced stream, which publishes them in order. Ranges outside a WAL epoch are dropped.
    UploadSequenced(UploadBatch),
    /// Uploads adjacent ranges of one partition and leader epoch as a fill object (R30). The response is `None` if the
    /// upload has failed.
    UploadFill { ranges: Vec<ReadyRange>, reply: OneshotSender<Option<IndexedSlice>> },
    /// Adds a produce request to the next object of the plain stream.
    UploadRelayed(RelayUpload),
    /// Downloads the produce requests that a relay has uploaded for this leader. The reply is dropped after a failure.
    DownloadRelayed { range: RelayedRange, reply: OneshotSender<Bytes> },
    /// Reports the records of adaptive topics that a shard has replicated directly.
    DirectLoad(LoadSample),
    /// Downloads each object once and sends its slices to the shards that own their partitions.
    Download(Vec<DownloadRequest>),
    /// Returns a download in which a shard has found a corrupt slice.
    DownloadCorrupt(Box<Download>, GetError),
    /// Finds the slices that continue the log of an uncleanly elected leader (R20).
    Scan(ScanRequest),
    /// Downloads and validates slices that a scan or a replay has found.
    ReadSlices(SliceRequest),
    /// Downloads the older records of a log that has started from a WAL checkpoint (R21).
    Backfill(BackfillRequest),
    /// Finds the acknowledged records of a `remote.wal.ack=object` partition that its local log does not have (R17).
    Replay(ReplayRequest),
    /// Begins a WAL epoch for the partition's ranges with a generation above `generation`. The response is the current
    /// position of the sequenced stream, and is delayed until that stream is open.
    BeginWalEpoch { key: TopicIdPartition, generation: u64, reply: OneshotSender<WalStreamPosition> },
    /// Writes a checkpoint of the sequenced stream now, unless the latest one covers all objects (R32).
    WriteCheckpoint { reply: OneshotSender<()> },
    /// A change of this broker's registration or of the set of active brokers.
    Cluster(CombinerUpdate),
    /// Stops the combiner after the plain stream's in-flight uploads have finished.
    Stop { reply: OneshotSender<()> },
}

/// A record of the WAL metadata topic, which reports an event about one WAL object (R24).
#[derive(Clone, Debug)]
pub struct WalMetadataRecord {
    /// The number of the bucket that holds the object.
    pub bucket: u8,
    /// The stream of the object.
    pub stream_epoch: BrokerEpoch,
    pub sequence: u64,
    pub event: WalObjectEvent,
}

#[derive(Clone, Debug)]
pub enum WalObjectEvent {
    /// The object is durable. The value is its prelude and manifest.
    Created(Bytes),
    /// The object was deleted with all its slices.
    Deleted,
    /// The slice that ends at this byte position is no longer part of any log, because a later leader replaced its
    /// records.
    SliceDiscarded(u32),
}

/// The slices of one object of a sequenced WAL stream.
#[derive(Clone, Debug)]
pub struct ObjectSlices {
    pub stream: StreamId,
    /// The metadata index that the broker had applied when it wrote the object.
    pub metadata_index: MetadataIndex,
    /// The partition and the end offset of each slice.
    pub end_offsets: Vec<(TopicIdPartition, Offset)>,
}

/// Per-partition log state for the next WAL checkpoint. `None` means unchanged since the previous checkpoint.
pub type CheckpointLogStates = BTreeMap<TopicIdPartition, Option<LogState>>;

/// The ranges that one shard sends for upload in one message.
#[derive(Debug)]
pub struct UploadBatch {
    /// The ranges, in the order in which they were enqueued.
    pub ranges: Vec<ReadyRange>,
    /// The monotonic time at which the shard sent them.
    pub at: Duration,
    /// The shard's upload interval, within which it relies on the combiner to check its mailbox again. The combiner's
    /// own interval differs while a change of the config propagates.
    pub interval: Duration,
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SliceReadError {
    #[error(transparent)]
    Unavailable(StoreError),
    #[error("object {key} is missing or truncated: {error}")]
    NotFound { key: ObjectKey, error: StoreError },
    #[error("object {key} is corrupt: {error}")]
    Corrupt { key: ObjectKey, error: GetError },
}

impl SliceReadError {
    /// Returns whether the slice is permanently lost, so that a retry cannot succeed.
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::NotFound { .. } | Self::Corrupt { .. })
    }
}

/// A request to download slices of one stream.
pub struct SliceRequest {
    /// At least one slice, in offset order.
    pub slices: Vec<LocatedSlice>,
    pub purpose: ReadPurpose,
    /// Receives their records. It is closed early after an error, or if its receiver has stalled.
    pub chunks: Sender<SliceChunk>,
}

/// The record batches of consecutive slices. Only the last element can be an error.
pub type SliceChunk = Vec<Result<Bytes, SliceReadError>>;

/// Requests with different purposes do not wait for each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReadPurpose {
    /// A leader appends the slices before it serves.
    Recovery,
    /// A client reads records that have not been backfilled yet.
    Client,
}

/// A request to download a partition's records in one WAL epoch, from newest to oldest.
#[derive(Clone)]
pub struct BackfillRequest {
    pub key: TopicIdPartition,
    pub wal_epoch: WalEpoch,
    /// A range within the WAL epoch that is not empty, and ends at a batch boundary.
    pub offsets: Range<Offset>,
    /// The first object of the partition's next WAL epoch in the same stream, if there is one.
    pub below_object: Option<u64>,
    /// The object of the oldest records that have been restored. Newer objects of its stream need not be read again.
    pub resume_at: Option<ObjectKey>,
    /// Receives the records. It is closed without an outcome if its receiver has stalled.
    pub chunks: Sender<BackfillChunk>,
}

#[derive(Default)]
pub struct BackfillChunk {
    /// The object and the record batches of each slice, from newest to oldest. Each slice reaches the previous one.
    pub slices: Vec<(ObjectKey, Bytes)>,
    /// Set in the last chunk. An error concerns only the records below these slices.
    pub outcome: Option<Result<(), WalReadError>>,
}

/// A request to find the slices in plain streams that continue a log.
pub struct ScanRequest {
    pub key: TopicIdPartition,
    /// The brokers that may have led the partition.
    pub replicas: Vec<BrokerId>,
    pub log_end_offset: Offset,
    /// The leader epoch of the last record, or `None` if the log is empty.
    pub last_epoch: Option<LeaderEpoch>,
    /// Receives the slices in offset order.
    pub reply: OneshotSender<Result<Vec<LocatedSlice>, WalReadError>>,
}

/// A request to find the slices that a partition's WAL epochs hold from an offset on.
pub struct ReplayRequest {
    pub key: TopicIdPartition,
    /// The WAL epochs, oldest first. If the last one has no end offset, the controller must have fenced its writer.
    pub wal_epochs: Vec<WalEpoch>,
    /// The objects below this number in the last epoch's stream may have been garbage collected (R16).
    pub floor: u64,
    /// The first offset of interest, which is usually the end offset of the local log.
    pub from: Offset,
    pub range: ReplayRange,
    /// The object at which an earlier replay stopped. Newer objects of its stream need not be read again.
    pub resume_at: Option<ObjectKey>,
    /// Whether the oldest objects may have been deleted because their records were tiered. Otherwise all records from
    /// `from` on must be in the WAL (R22).
    pub may_be_tiered: bool,
    /// Whether the local log has every record that was acknowledged in the last WAL epoch, because it wrote them.
    pub is_log_complete: bool,
    /// Whether the sender will download the slices that are found. A replica with a log usually has their records.
    pub needs_records: bool,
    pub on_missing: MissingDataPolicy,
    pub reply: OneshotSender<Result<WalEpochScanResult, WalReadError>>,
}

/// Selects the records that a replay returns. One response holds a bounded number of slices.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReplayRange {
    /// The oldest records that fit in one response.
    Oldest,
    /// No records, but the latest checkpointed state of the log if it ends above the first offset (R21).
    Checkpoint,
}

/// What a replay does when the store confirms that required data is missing or corrupt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MissingDataPolicy {
    /// The replay fails, and the partition stays unavailable until the data is restored.
    Wait,
    /// The replay continues without the data, because the leader was elected uncleanly (R18).
    Skip,
    /// The replay fails, but the leader keeps serving newer records. `kafka-delete-records` abandons the older ones.
    Backfill,
}
