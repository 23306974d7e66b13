//! Backfill of records that precede the first local segment and exist only in the remote WAL.
//!
//! The caller announces the missing range with `begin_backfill`, resets the log to start after it, adds segments from
//! newest to oldest with `prepend_segment`, and ends with `try_finish_backfill`.
//!
//! Segments are prepended atomically, so the local log never has a gap. If retention deletes the first segment, the
//! missing records expire with it. A marker file preserves the log start offset in case no checkpoint does. Without it,
//! recovery would take the first segment as the log start, and the earlier records would be deleted from the bucket.
//! ```text
//! 0               version
//! 4500            log start offset
//! 1700000000000   time (ms) since which records have been missing
//! ```

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{blocking, fs, wall_clock_ms};
use sakia_protocol::ids::Offset;

use crate::checkpoint::{CheckpointParseError, read_or_warn};
use crate::index::SegmentIndex;
use crate::maintenance::remove_if_exists;
use crate::reader::write_index;
use crate::retention::RetentionConfig;
use crate::segment::{Position, Segment, indexed};
use crate::walk::walk;
use crate::{Log, LogError, ReplicaAppendError};

/// The name of the backfill marker file in the partition directory.
pub(super) const BACKFILL_FILE: &str = "older-in-bucket";

/// Reads the log start offset and the backfill start time from the marker. An unreadable marker yields conservative
/// values: offset 0 and the current time.
pub(super) async fn read_backfill_marker(dir: &Path) -> io::Result<(Offset, i64)> {
    Ok(read_or_warn(&dir.join(BACKFILL_FILE), decode).await?.unwrap_or_else(|| (Offset::ZERO, wall_clock_ms())))
}

fn encode(start: Offset, since_ms: i64) -> Vec<u8> {
    format!("0\n{start}\n{since_ms}\n").into_bytes()
}

fn decode(bytes: &[u8]) -> Result<(Offset, i64), CheckpointParseError> {
    let text = std::str::from_utf8(bytes).map_err(|_| CheckpointParseError { line: 1 })?;
    let rest = text.strip_prefix("0\n").ok_or(CheckpointParseError { line: 1 })?;
    let (start, since_ms) = rest.split_once('\n').ok_or(CheckpointParseError { line: 2 })?;
    let start = start.parse().ok().and_then(Offset::from_wire).ok_or(CheckpointParseError { line: 2 })?;
    let since_ms = since_ms
        .strip_suffix('\n')
        .and_then(|since_ms| since_ms.parse().ok())
        .ok_or(CheckpointParseError { line: 3 })?;
    Ok((start, since_ms))
}

impl Log {
    /// Returns whether a backfill has begun and has not finished.
    #[must_use]
    pub fn is_backfilling(&self) -> bool {
        self.0.state.borrow().backfill_since_ms.is_some()
    }

    /// Returns whether records before the first local segment still have to be backfilled.
    #[must_use]
    pub fn needs_backfill(&self) -> bool {
        self.is_backfilling() && self.log_start_offset() < self.first_segment_base_offset()
    }

    /// Returns the effective retention limits.
    ///
    /// Time-based retention is suspended until records have been missing for longer than `retention.ms`. All of them
    /// were written before the backfill began, so they then expire together with the first segment, whatever their
    /// timestamps.
    pub(super) fn retention_config(&self, now_ms: i64) -> RetentionConfig {
        let config = self.0.config.get().retention;
        let since_ms = self.0.state.borrow().backfill_since_ms;
        let Some(since_ms) = since_ms.filter(|_| self.needs_backfill()) else { return config };
        let missing = Duration::from_millis(u64::try_from(now_ms.saturating_sub(since_ms)).unwrap_or(0));
        RetentionConfig { age: config.age.filter(|age| missing > *age), ..config }
    }

    /// Durably records that the log starts at `start`, which may be below its first local segment.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn begin_backfill(&self, start: Offset) -> Result<(), LogError> {
        let _maintenance = self.0.maintenance_lock.lock().await;
        self.check_open()?;
        let since_ms = wall_clock_ms();
        self.offline_on_error(fs::replace_file(&self.0.dir.join(BACKFILL_FILE), encode(start, since_ms)).await)?;
        self.0.state.borrow_mut().backfill_since_ms = Some(since_ms);
        Ok(())
    }

    /// Adds `batches` as a new segment before the first one. The caller must have verified their checksums.
    ///
    /// # Errors
    /// [`LogError::Rejected`] if the batches are not contiguous or do not end at the first segment's base offset; the
    /// log is unchanged. [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn prepend_segment(&self, batches: Vec<Bytes>) -> Result<(), LogError> {
        let _maintenance = self.0.maintenance_lock.lock().await;
        self.check_open()?;
        let (index, end) = build_index(&batches, self.first_segment_base_offset())?;
        let base = index.base();
        // The journal may have entries of a deleted segment with the same base offset and a different length.
        let write_guard = self.0.write_lock.lock().await;
        self.fence_journal().await?;
        drop(write_guard);
        let content = blocking(move || {
            let mut content = Vec::with_capacity(batches.iter().map(Bytes::len).sum());
            batches.iter().for_each(|piece| content.extend_from_slice(piece));
            content
        });
        let content = content.await;
        // Write the index first. After a crash, recovery removes an index that has no segment.
        self.offline_on_error(write_index(&self.0.dir, base, &index).await)?;
        self.offline_on_error(fs::replace_file(&self.segment_path(base), content).await)?;
        let segment = Segment {
            max_timestamp: index.max_timestamp(),
            max_timestamp_known: true,
            ..Segment::existing(base, end, wall_clock_ms())
        };
        self.0.state.borrow_mut().segments.push_front(segment);
        Ok(())
    }

    /// Ends the backfill if no records are missing, and returns whether it did. The check is needed because retention
    /// may have deleted a segment since the last one was prepended.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn try_finish_backfill(&self) -> Result<bool, LogError> {
        let _maintenance = self.0.maintenance_lock.lock().await;
        self.check_open()?;
        if self.needs_backfill() {
            return Ok(false);
        }
        self.offline_on_error(remove_if_exists(&self.0.dir.join(BACKFILL_FILE)).await)?;
        self.sync_dir().await?;
        self.0.state.borrow_mut().backfill_since_ms = None;
        Ok(true)
    }
}

/// Builds the index and computes the length of a segment made of `batches`, which must be contiguous and end at
/// `below`.
fn build_index(batches: &[Bytes], below: Offset) -> Result<(SegmentIndex, Position), LogError> {
    let (mut index, mut end): (Option<SegmentIndex>, Option<Offset>) = (None, None);
    let mut at = Position::ZERO;
    for piece in batches {
        let mut steps = walk(piece);
        for step in steps.by_ref() {
            let base = step.header.base_offset;
            if let Some(end) = end.filter(|end| *end != base) {
                return Err(LogError::Rejected(ReplicaAppendError::UnexpectedOffset { base, end }));
            }
            index.get_or_insert_with(|| SegmentIndex::new(base)).add(indexed(&step.header, at));
            at = at.advance(step.header.len);
            end = Some(step.header.next_offset());
        }
        if steps.position() != piece.len() {
            return Err(LogError::Rejected(ReplicaAppendError::IncompleteBatch { valid_bytes: steps.position() }));
        }
    }
    match (index, end) {
        (Some(index), Some(end)) if end == below => Ok((index, at)),
        (_, end) => Err(LogError::Rejected(ReplicaAppendError::UnexpectedOffset {
            base: below,
            end: end.unwrap_or(Offset::ZERO),
        })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backfill_marker_round_trips_and_rejects_corruption() {
        let text = encode(Offset::new(4500), 1_700_000_000_000);
        assert_eq!(text, b"0\n4500\n1700000000000\n");
        assert_eq!(decode(&text), Ok((Offset::new(4500), 1_700_000_000_000)));
        for corrupt in
            [&b""[..], b"0\n", b"0\n4500\n", b"0\n4500\n17", b"1\n4500\n17\n", b"0\n-1\n17\n", b"0\n45\n17\n\n"]
        {
            assert!(decode(corrupt).is_err(), "{corrupt:?}");
        }
    }
}
