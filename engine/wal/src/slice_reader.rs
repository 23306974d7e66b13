//! Reads WAL slices on behalf of a shard, for leader recovery and backfill.
//!
//! The combiner thread performs the object store requests. This module limits how many slices a shard has in flight
//! and appends recovered slices to their log in offset order.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{OneshotSender, Sender, Task, TaskPriority, sleep, spawn};
use sakia_log::LogError;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_remote::StoreError;
use sakia_remote::wal::object::SliceHeader;
use sakia_remote::wal::object_ack::epoch_scan::WalGap;
use sakia_remote::wal::scan::LocatedSlice;
use sakia_replica::partition::{APPEND_RETRY_INTERVAL, Partition, ReplicationError, append_recovered};
use usize_cast::FromUsize;

use crate::messages::{CombinerMessage, SliceReadError};
use crate::recovery::WalReadError;

/// The most slices that a shard is reading or has read without appending them yet. A slice holds at most
/// `UPLOAD_RANGE_BYTES_MAX` bytes plus one batch.
const MAX_SLICES_IN_FLIGHT: usize = 64;

/// The most slices that one partition reads ahead.
pub(crate) const READ_AHEAD_SLICES: usize = 16;

/// Why an attempt to recover or backfill a log from the remote WAL failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WalRecoveryError {
    #[error("this broker is no longer the leader")]
    NotLeader,
    #[error("recovery timed out")]
    TimedOut,
    #[error("the broker is shutting down")]
    ShuttingDown,
    /// The WAL could not be scanned, or it is missing required objects.
    #[error(transparent)]
    Scan(WalReadError),
    #[error(transparent)]
    Slice(#[from] SliceReadError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Append(#[from] ReplicationError),
    #[error("the controller rejected the WAL epoch: {}", .0.name())]
    EpochRejected(ErrorCode),
    #[error("failed to back up the metadata, without which the partition could not be restored: {0}")]
    Backup(StoreError),
    #[error("a WAL checkpoint is corrupt: {0}")]
    CorruptCheckpoint(Box<dyn std::error::Error>),
    #[error(
        "no remote segment metadata for the records below offset {0}; if they were tiered, `sakia tier repair` can \
         rebuild it, and otherwise the WAL bucket has lost them"
    )]
    RemoteSegmentUnknown(Offset),
    #[error("the remote segment metadata has not been read completely")]
    RemoteMetadataIncomplete,
    #[error(
        "no WAL object holds the missing records; start a replica that has them, or delete them with DeleteRecords"
    )]
    RecordsNotFound,
    #[error("no batch of the WAL slice ends at offset {0}")]
    NoBatchBoundary(Offset),
    #[error("the batch at offset {0} cannot be decoded")]
    CorruptBatch(Offset),
}

impl WalRecoveryError {
    /// Returns whether records are missing, so that retries alone are unlikely to help.
    pub(crate) fn is_missing_records(&self) -> bool {
        match self {
            Self::Scan(error) => error.is_data_loss(),
            Self::Slice(error) => error.is_lost(),
            Self::RecordsNotFound | Self::RemoteSegmentUnknown(_) => true,
            _ => false,
        }
    }
}

/// A slice whose object is missing or corrupt.
pub(crate) struct LostSlice {
    pub(crate) offsets: WalGap,
    pub(crate) error: SliceReadError,
}

/// A shard's access to the WAL objects.
#[derive(Clone)]
pub(crate) struct SliceReader {
    combiner: Option<Sender<CombinerMessage>>,
    permits: Rc<Semaphore>,
}

impl SliceReader {
    pub(crate) fn new(combiner: Option<Sender<CombinerMessage>>) -> Self {
        Self { combiner, permits: Semaphore::new(MAX_SLICES_IN_FLIGHT) }
    }

    /// Sends a request to the combiner thread and waits for the response.
    ///
    /// # Errors
    /// [`WalRecoveryError::ShuttingDown`] if the combiner thread has stopped.
    pub(crate) async fn request<T: Send>(
        &self,
        message: impl FnOnce(OneshotSender<T>) -> CombinerMessage,
    ) -> Result<T, WalRecoveryError> {
        let combiner = self.combiner.as_ref().ok_or(WalRecoveryError::ShuttingDown)?;
        combiner.request(message).await.ok_or(WalRecoveryError::ShuttingDown)
    }

    /// Starts reading a slice. The caller keeps the returned permit until it has consumed the bytes.
    ///
    /// Permits are granted in request order, so the next slice that each partition needs is always being read.
    pub(crate) fn spawn_read(&self, slice: LocatedSlice) -> Task<Result<(Bytes, Permit), SliceReadError>> {
        let reader = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let permit = reader.permits.acquire_one().await;
            let response = reader.request(|reply| CombinerMessage::ReadSlice { slice, reply }).await;
            let bytes = response.unwrap_or(Err(SliceReadError::ShuttingDown))?;
            Ok((bytes, permit))
        })
    }

    /// Reads `slices` concurrently and appends, in order, the batches that the log does not hold yet.
    ///
    /// Stops before the first slice that is lost, and returns that slice.
    ///
    /// # Errors
    /// The error of `check`, which is called before every step, or the error of a read or an append.
    pub(crate) async fn append_slices(
        &self,
        partition: &Partition,
        slices: Vec<LocatedSlice>,
        check: &impl Fn() -> Result<(), WalRecoveryError>,
    ) -> Result<Option<LostSlice>, WalRecoveryError> {
        let mut slices = slices.into_iter();
        let mut reads = VecDeque::new();
        loop {
            let free = READ_AHEAD_SLICES - reads.len();
            reads.extend(slices.by_ref().take(free).map(|slice| (slice.header, self.spawn_read(slice))));
            let Some((header, read)) = reads.pop_front() else { return Ok(None) };
            check()?;
            let (bytes, _permit) = match read.await {
                Ok(read) => read,
                Err(error) if error.is_lost() => {
                    return Ok(Some(LostSlice { offsets: WalGap { from: header.base, to: header.next }, error }));
                }
                Err(error) => return Err(error.into()),
            };
            append_slice(partition, &bytes, &header, check).await?;
        }
    }
}

/// Appends one slice, and waits for the log's writer whenever memory is full.
async fn append_slice(
    partition: &Partition,
    bytes: &Bytes,
    header: &SliceHeader,
    check: &impl Fn() -> Result<(), WalRecoveryError>,
) -> Result<(), WalRecoveryError> {
    partition.metrics().wal.bytes_in.add(u64::from_usize(bytes.len()));
    loop {
        check()?;
        if partition.log().log_end_offset() >= header.next {
            return Ok(());
        }
        match append_recovered(partition.log(), bytes, header.leader_epoch) {
            Err(ReplicationError::Log(LogError::Busy(_))) => sleep(APPEND_RETRY_INTERVAL).await,
            result => result?,
        }
    }
}
