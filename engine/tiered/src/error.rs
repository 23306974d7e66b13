//! Errors of the tasks that copy and delete remote segments.

use sakia_log::LogError;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::ScanEnd;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_remote::{ObjectKey, StoreError};

/// The reason why a copy or a deletion stopped. The leader retries at the next task interval.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TieringError {
    #[error("this broker is no longer the leader")]
    NotLeader,
    #[error("the partition has reached the limit of {0} remote segments; increase segment.bytes")]
    TooManySegments(usize),
    #[error("another broker or tool copied or deleted remote segments during the copy")]
    ConcurrentChange,
    #[error("the segment was copied, but another broker or tool has deleted it")]
    DeletedAfterCopy,
    #[error("the closed segment contains no records")]
    EmptySegment,
    #[error("the local segment is corrupt and was not copied: {0}")]
    CorruptSegment(ScanEnd),
    #[error("failed to upload {key}: {source}")]
    Upload { key: ObjectKey, source: StoreError },
    #[error("the objects under {prefix} differ from those that were uploaded")]
    Verification { prefix: String },
    #[error("broker {0} is out of sync or does not respond, so it is unknown which records it has on its disk")]
    ReplicaUnavailable(BrokerId),
    #[error(
        "tiered storage has no valid copy of offset {0}, which this replica must download because tiering was \
         disabled; run `sakia tier repair`, or delete the records up to the replica's local log start offset"
    )]
    MissingRemoteRecords(Offset),
    #[error(
        "tiering was disabled, but the disk has no space for {0} bytes that local retention keeps, so they stay in \
         tiered storage; add space, or give them up by lowering local.retention.ms or local.retention.bytes"
    )]
    NoSpaceForDownload(u64),
    #[error("failed to read the free space of the log directory: {0}")]
    DiskSpace(#[source] std::io::Error),
    #[error("failed to checkpoint the new log start offset")]
    Checkpoint,
    #[error("failed to record the new log start offset on the controller: {}", .0.name())]
    LogStartCommit(ErrorCode),
    #[error("failed to encode a remote segment metadata event: {0}")]
    Encode(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("timed out publishing an event to __remote_log_metadata")]
    PublishTimeout,
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Store(#[from] StoreError),
}
