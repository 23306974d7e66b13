//! Access to closed segments for upload to tiered storage (KIP-405).
//!
//! The uploader finds the next segment with `next_closed_segment`, reads its batches with `read`, and gets the producer
//! snapshot for its end offset from `snapshot_at`. `apply_retention` may delete the local copy after the upload.
//!
//! A segment is returned only once it is durable, and it is immutable from then on.

use std::io::ErrorKind;

use bytes::Bytes;
use sakia_io::fs;
use sakia_protocol::ids::Offset;

use crate::segment::{FileKind, Segment, SegmentStage};
use crate::{Log, LogError, snapshot};

/// A segment that no longer accepts appends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClosedSegment {
    /// The segment's base offset.
    pub base: Offset,
    /// The offset after the segment's last record.
    pub next: Offset,
    /// The total size of the segment's batches.
    pub bytes: u32,
}

impl Log {
    /// Returns the first closed segment with a record at or above `from`, if it is finalized and ends at or below
    /// `below`.
    #[must_use]
    pub fn next_closed_segment(&self, from: Offset, below: Offset) -> Option<ClosedSegment> {
        let state = self.0.state.borrow();
        let nexts = state.segments.iter().skip(1).map(|segment| segment.base);
        let mut closed = state.segments.iter().zip(nexts);
        let (segment, next) = closed.find(|(_, next)| *next > from)?;
        // A pass that began before the topic was tiered may still replace the segment.
        let is_ready = segment.stage == SegmentStage::Finalized && next <= below && !self.0.is_cleaning.get();
        is_ready.then_some(ClosedSegment { base: segment.base, next, bytes: segment.end.get() })
    }

    /// Returns the [`largest_timestamp_ms`](crate::retention::largest_timestamp_ms) of the segment that starts at
    /// `base`.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] if the segment's index cannot be read, and [`LogError::OutOfRange`] if the segment has
    /// been deleted.
    pub async fn largest_timestamp_ms(&self, base: Offset) -> Result<i64, LogError> {
        self.max_timestamp_of(base).await?;
        let largest_ms = self.0.state.borrow().segment(base).and_then(Segment::largest_timestamp_ms);
        largest_ms.ok_or_else(|| LogError::OutOfRange {
            requested: base,
            start: self.log_start_offset(),
            end: self.written_offset(),
        })
    }

    /// Returns the producer snapshot for a segment's end offset. Backfilled segments have none, so it is built on
    /// demand.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] or [`LogError::Corrupt`] if the snapshot, or the data needed to build it, cannot be
    /// read. [`LogError::OutOfRange`] if the log ends before `end`. [`LogError::Closed`] or [`LogError::Offline`] if
    /// the log is closed or offline.
    pub async fn snapshot_at(&self, end: Offset) -> Result<Bytes, LogError> {
        // The directory of a closed log may be deleted or reused by another topic, which would look like a disk
        // failure.
        self.check_open()?;
        let file = FileKind::Snapshot.path(&self.0.dir, end);
        match fs::read_file(&file).await {
            Ok(read) => Ok(read.into()),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // Take the lock because a former leader may be truncating the log. A snapshot of truncated records
                // would later be applied to the records that replace them.
                let _maintenance = self.0.maintenance_lock.lock().await;
                self.check_open()?;
                if end > self.written_offset() {
                    return Err(LogError::OutOfRange {
                        requested: end,
                        start: self.log_start_offset(),
                        end: self.written_offset(),
                    });
                }
                let encoded = snapshot::encode(&self.producers_at(end).await?);
                self.offline_on_error(fs::replace_file(&file, encoded.clone()).await)?;
                Ok(encoded.into())
            }
            Err(error) => Err(LogError::Unreadable { file, reason: error.to_string() }),
        }
    }

    /// Returns the total size of the segment that contains `from` and all later segments.
    #[must_use]
    pub fn bytes_from(&self, from: Offset) -> u64 {
        let state = self.0.state.borrow();
        let first = state.segments.partition_point(|segment| segment.base <= from).saturating_sub(1);
        state.segments.iter().skip(first).map(|segment| segment.end.in_file()).sum()
    }
}
