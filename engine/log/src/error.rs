//! Log errors, classified by how the caller should react to them.

use std::io;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use sakia_io::fs::is_disk_full;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicId};
use thiserror::Error;

use crate::producers::ProducerError;
use crate::tail::TailFull;

/// Returns whether the error is a transient shortage of memory rather than a disk failure. Only reads and writes report
/// one, because `sakia_io` waits out all other shortages.
pub fn is_resource_exhausted(error: &io::Error) -> bool {
    error.kind() == ErrorKind::OutOfMemory
}

/// The reason that a leader append was rejected. The log is unchanged.
#[derive(Debug, Error)]
pub enum AppendError {
    /// A mirrored batch does not continue the log. Maps to `OFFSET_OUT_OF_RANGE` (1).
    #[error("the batch starts at offset {base}, but the log ends at offset {end}")]
    UnexpectedOffset { base: Offset, end: Offset },
    /// The write buffer is full. Retry after pending writes complete or memory is released.
    #[error("no buffer space for the batch: {0}")]
    Busy(TailFull),
    #[error(transparent)]
    Producer(#[from] ProducerError),
    /// The batch is larger than a segment. Maps to `RECORD_LIST_TOO_LARGE` (18).
    #[error("batch of {bytes} bytes exceeds the segment size of {segment_bytes} bytes")]
    TooLarge { bytes: usize, segment_bytes: u32 },
    /// The log is closed or its log directory is offline. Maps to `KAFKA_STORAGE_ERROR` (56).
    #[error(transparent)]
    Log(#[from] LogError),
}

#[derive(Debug, Clone, Error)]
pub enum LogError {
    /// The write buffer is full. Retry after pending writes complete or memory is released.
    #[error("no buffer space for the batch: {0}")]
    Busy(String),
    /// The offset is outside the log. Maps to `OFFSET_OUT_OF_RANGE` (1).
    #[error("offset {requested} is out of range {start}..={end}")]
    OutOfRange { requested: Offset, start: Offset, end: Offset },
    /// The record exists only in tiered storage, and the caller must read it from there.
    #[error("offset {requested} is below the local log start offset {local_start}")]
    InTieredStorage { requested: Offset, local_start: Offset },
    #[error("the transaction index cannot be built before the backfill has finished")]
    AwaitingBackfill,
    /// Replicated batches do not continue this log. None of them was appended.
    #[error("replicated batches do not continue the log: {0}")]
    Rejected(ReplicaAppendError),
    #[error("the log is closed")]
    Closed,
    /// Data on disk is corrupt. Other offsets may still be readable.
    #[error("{file} is corrupt at position {position}: {reason}")]
    Corrupt { file: PathBuf, position: u64, reason: String },
    /// A read from disk failed. Other offsets may still be readable.
    #[error("failed to read {file}: {reason}")]
    Unreadable { file: PathBuf, reason: String },
    /// The log is missing records that it had when the previous process ended. It has not been repaired, because the
    /// controller must first learn that this replica lost data (R3).
    #[error("log in {dir} has lost data: {reason}")]
    DataLoss { dir: PathBuf, reason: String },
    /// The directory belongs to another topic with the same name, so the log was not opened.
    #[error("{dir} belongs to topic {found}, not to {expected}")]
    TopicIdMismatch {
        dir: PathBuf,
        /// The topic id in `partition.metadata`.
        found: TopicId,
        expected: TopicId,
    },
    /// The log directory has no space for a write. The log is intact, and the operation can be repeated.
    #[error("the log directory is full: {0}")]
    DiskFull(String),
    /// A write or sync failed, and the log directory is permanently offline. The broker must resign leadership and stop
    /// acknowledging writes (R6).
    #[error("the log directory is offline: {0}")]
    Offline(String),
}

impl LogError {
    /// Classifies an I/O error that occurred while opening a log.
    ///
    /// Nothing has been appended yet, so resource exhaustion and a full disk can be retried. Corruption affects only
    /// this log. Any other error is a disk failure and takes the log directory offline (R6).
    pub fn from_open_error(dir: &Path, error: &io::Error) -> Self {
        let reason = error.to_string();
        match (error.raw_os_error(), error.kind()) {
            _ if is_resource_exhausted(error) => Self::Unreadable { file: dir.to_owned(), reason },
            _ if is_disk_full(error) => Self::DiskFull(format!("opening {} failed: {reason}", dir.display())),
            (None, ErrorKind::Other | ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
                Self::Corrupt { file: dir.to_owned(), position: 0, reason }
            }
            _ => {
                let remedy = sakia_io::write_remedy(error, dir);
                Self::Offline(format!("opening {} failed: {reason}{remedy}", dir.display()))
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ReplicaAppendError {
    /// A batch does not start at the log end offset.
    #[error("batch starts at offset {base}, but the log ends at {end}")]
    UnexpectedOffset {
        base: Offset,
        /// The offset at which the batch had to start.
        end: Offset,
    },
    #[error("incomplete batch after {valid_bytes} bytes")]
    IncompleteBatch {
        /// The total size of the complete batches before it.
        valid_bytes: usize,
    },
    /// A batch has no leader epoch, or a lower one than the previous batch.
    #[error("invalid leader epoch {epoch:?} at offset {base}; the latest epoch is {latest:?}")]
    InvalidEpoch { base: Offset, epoch: Option<LeaderEpoch>, latest: Option<LeaderEpoch> },
}
