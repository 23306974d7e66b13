//! Reads WAL slices on behalf of a shard, for leader recovery and backfill.
//!
//! The combiner thread performs the object store requests, and shares them among the partitions of all shards. This
//! module receives the slices and appends them to their log in offset order.

use std::time::Duration;

use bytes::Bytes;
use sakia_io::{OneshotSender, Receiver, Sender, mailbox, maybe_yield, sleep, timeout};
use sakia_log::LogError;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_remote::StoreError;
use sakia_remote::wal::object::SliceHeader;
use sakia_remote::wal::object_ack::epoch_scan::WalGap;
use sakia_remote::wal::scan::LocatedSlice;
use sakia_replica::partition::{APPEND_RETRY_INTERVAL, Partition, ReplicationError, append_recovered};
use usize_cast::FromUsize;

use crate::messages::{CombinerMessage, ReadPurpose, SliceReadError, SliceRequest};
use crate::recovery::WalReadError;

/// How often a partition that waits for records checks whether it still needs them.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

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
    #[error("the remote segment metadata has not been read completely; check that __remote_log_metadata is online")]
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
pub(crate) struct SliceReader {
    combiner: Option<Sender<CombinerMessage>>,
}

impl SliceReader {
    pub(crate) fn new(combiner: Option<Sender<CombinerMessage>>) -> Self {
        Self { combiner }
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

    /// Sends a request to the combiner thread, which responds with a series of chunks. See [`next_chunk`].
    pub(crate) async fn request_chunks<T: Send + 'static>(
        &self,
        message: impl FnOnce(Sender<T>) -> CombinerMessage,
    ) -> Result<Receiver<T>, WalRecoveryError> {
        let combiner = self.combiner.as_ref().ok_or(WalRecoveryError::ShuttingDown)?;
        let (sender, chunks) = mailbox(1);
        combiner.send(message(sender)).await.map_err(|_| WalRecoveryError::ShuttingDown)?;
        Ok(chunks)
    }

    /// Downloads `slices` and passes their record batches to `consume`, in order.
    ///
    /// Stops before the first slice that is lost, and returns that slice.
    ///
    /// # Errors
    /// The error of `check`, which is called regularly, or the error of a download or of `consume`.
    pub(crate) async fn for_each_slice(
        &self,
        mut slices: &[LocatedSlice],
        purpose: ReadPurpose,
        check: &impl Fn() -> Result<(), WalRecoveryError>,
        mut consume: impl AsyncFnMut(SliceHeader, Bytes) -> Result<(), WalRecoveryError>,
    ) -> Result<Option<LostSlice>, WalRecoveryError> {
        while let Some(first) = slices.first() {
            let stream = (first.object.bucket, first.object.key.stream_prefix());
            let is_in_stream =
                |slice: &&LocatedSlice| (slice.object.bucket, slice.object.key.stream_prefix()) == stream;
            let requested = slices.iter().take_while(is_in_stream).cloned().collect();
            let request = |chunks| CombinerMessage::ReadSlices(SliceRequest { slices: requested, purpose, chunks });
            let mut chunks = self.request_chunks(request).await?;
            while let Some(chunk) = next_chunk(&mut chunks, check).await? {
                for result in chunk {
                    let header = slices.split_off_first().expect("only requested slices are delivered").header;
                    match result {
                        Ok(bytes) => consume(header, bytes).await?,
                        Err(error) if error.is_lost() => {
                            let offsets = WalGap { from: header.base, to: header.next };
                            return Ok(Some(LostSlice { offsets, error }));
                        }
                        Err(error) => return Err(error.into()),
                    }
                    maybe_yield().await;
                }
            }
        }
        Ok(None)
    }

    /// Like [`Self::for_each_slice`], and appends the batches that the log does not hold yet.
    pub(crate) async fn append_slices(
        &self,
        partition: &Partition,
        slices: Vec<LocatedSlice>,
        check: &impl Fn() -> Result<(), WalRecoveryError>,
    ) -> Result<Option<LostSlice>, WalRecoveryError> {
        let append = async |header, bytes| append_slice(partition, &bytes, &header, check).await;
        self.for_each_slice(&slices, ReadPurpose::Recovery, check, append).await
    }
}

/// Waits for the next chunk for as long as `check` succeeds. Returns `None` once the combiner has ended the request.
pub(crate) async fn next_chunk<T: Send + 'static>(
    chunks: &mut Receiver<T>,
    check: &impl Fn() -> Result<(), WalRecoveryError>,
) -> Result<Option<T>, WalRecoveryError> {
    loop {
        check()?;
        if let Ok(chunk) = timeout(CHECK_INTERVAL, chunks.recv()).await {
            return Ok(chunk);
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
