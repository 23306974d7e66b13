//! Backfill of records that precede the first local segment and exist only in the remote WAL.
//!
//! The caller announces the missing range with `begin_backfill`, resets the log to start after it, adds segments from
//! newest to oldest with `prepend_segment`, and ends with `try_finish_backfill`. The backfill of a tiered log ends
//! where tiered storage has the rest.
//!
//! Many logs receive their records in small pieces at once, and memory cannot hold a segment for each of them. The
//! pieces are therefore *staged* in a temporary file until they fill a segment.
//!
//! Segments are prepended atomically, so the local log never has a gap. If retention deletes the first segment, the
//! missing records expire with it. A marker file preserves the log start offset in case no checkpoint does. Without it,
//! recovery would take the first segment as the log start, and the earlier records would be deleted from the bucket.
//! ```text
//! 0               version
//! 4500            log start offset
//! 1700000000000   time (ms) since which records have been missing
//! ```

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{File, OpenOptions, blocking, fs, maybe_yield, wall_clock_ms};
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::ids::Offset;
use usize_cast::FromUsize;

use crate::checkpoint::{CheckpointParseError, as_text};
use crate::files::read_or_warn;
use crate::index::SegmentIndex;
use crate::retention::RetentionConfig;
use crate::segment::{FileKind, Position, Segment, indexed, is_in_offset_range};
use crate::segments::{SegmentStore, list_snapshots, write_index};
use crate::tail::LogWriter;
use crate::walk::walk;
use crate::{GapPolicy, LogError, LogReset, ReplicaAppendError};

pub(super) const BACKFILL_FILE: &str = "older-in-bucket";

/// The file of the staged batches. Its suffix makes recovery remove it.
const STAGING_FILE: &str = "staged-batches.new";

/// The size of one write to that file, which runs on the shard's thread.
const STAGING_WRITE_BYTES: usize = 256 << 10;

/// The batches that have been staged for the next segment of a backfill. A log has one such value at a time.
#[derive(Default)]
pub struct StagedBatches {
    /// The length and the checksum of each piece, in the order of the file, which is from newest to oldest.
    pieces: Vec<(usize, u32)>,
    bytes: usize,
}

impl StagedBatches {
    /// Returns the pieces of the file from oldest to newest, or `None` if it does not have what was written.
    fn split(&self, content: &Bytes) -> Option<Vec<Bytes>> {
        let mut end = self.bytes;
        let piece = |(length, checksum): &(usize, u32)| {
            let range = end - length..end;
            end = range.start;
            (crc32c(content.get(range.clone())?) == *checksum).then(|| content.slice(range))
        };
        self.pieces.iter().rev().map(piece).collect()
    }
}

/// Reads the log start offset and the backfill start time from the marker. An unreadable marker yields conservative
/// values: offset 0 and the current time.
pub(super) async fn read_backfill_marker(dir: &Path) -> io::Result<(Offset, i64)> {
    Ok(read_or_warn(&dir.join(BACKFILL_FILE), decode).await?.unwrap_or_else(|| (Offset::ZERO, wall_clock_ms())))
}

fn encode(start: Offset, since_ms: i64) -> Vec<u8> {
    format!("0\n{start}\n{since_ms}\n").into_bytes()
}

fn decode(bytes: &[u8]) -> Result<(Offset, i64), CheckpointParseError> {
    let rest = as_text(bytes)?.strip_prefix("0\n").ok_or(CheckpointParseError { line: 1 })?;
    let (start, since_ms) = rest.split_once('\n').ok_or(CheckpointParseError { line: 2 })?;
    let start = start.parse().ok().and_then(Offset::from_wire).ok_or(CheckpointParseError { line: 2 })?;
    let since_ms = since_ms.strip_suffix('\n').and_then(|since_ms| since_ms.parse().ok());
    Ok((start, since_ms.ok_or(CheckpointParseError { line: 3 })?))
}

pub(crate) struct Backfill {
    store: Rc<SegmentStore>,
    /// The time (ms) at which the current backfill began, if one is in progress.
    since_ms: Cell<Option<i64>>,
}

impl Backfill {
    pub(crate) fn new(store: Rc<SegmentStore>, since_ms: Option<i64>) -> Self {
        Self { store, since_ms: Cell::new(since_ms) }
    }

    pub(crate) fn since_ms(&self) -> Option<i64> {
        self.since_ms.get()
    }

    pub(crate) fn is_needed(&self) -> bool {
        let segments = self.store.segments();
        self.since_ms().is_some() && segments.log_start_offset() < segments.first_base()
    }

    /// Returns the effective retention limits.
    ///
    /// Time-based retention is suspended until records have been missing for longer than `retention.ms`. All of them
    /// were written before the backfill began, so they then expire together with the first segment, whatever their
    /// timestamps.
    pub(crate) fn retention_config(&self, config: RetentionConfig, now_ms: i64) -> RetentionConfig {
        match self.since_ms() {
            Some(since_ms) if self.is_needed() => {
                let missing = Duration::from_millis(u64::try_from(now_ms.saturating_sub(since_ms)).unwrap_or(0));
                RetentionConfig { age: config.age.filter(|age| missing > *age), ..config }
            }
            _ => config,
        }
    }

    pub(crate) async fn begin(&self, start: Offset) -> Result<(), LogError> {
        let _maintenance = self.store.lock_for_maintenance().await?;
        let since_ms = wall_clock_ms();
        self.store.replace_file(&self.store.dir().join(BACKFILL_FILE), encode(start, since_ms)).await?;
        self.since_ms.set(Some(since_ms));
        Ok(())
    }

    pub(crate) async fn stage(&self, staged: &mut StagedBatches, batches: Vec<Bytes>) -> Result<(), LogError> {
        let (piece, checksum) = blocking(move || {
            let piece = batches.concat();
            let checksum = crc32c(&piece);
            (Bytes::from(piece), checksum)
        })
        .await;
        let length = piece.len();
        let _maintenance = self.store.lock_for_maintenance().await?;
        let write = async {
            let options = OpenOptions { create: true, direct: false, write: true };
            let file = File::open(&self.store.dir().join(STAGING_FILE), options).await?;
            for start in (0..length).step_by(STAGING_WRITE_BYTES) {
                let part = piece.slice(start..length.min(start + STAGING_WRITE_BYTES));
                file.write_buffered(part, u64::from_usize(staged.bytes + start)).await?;
                maybe_yield().await;
            }
            Ok(())
        };
        self.store.offline_on_error(write.await)?;
        staged.pieces.push((length, checksum));
        staged.bytes += length;
        Ok(())
    }

    pub(crate) async fn take_staged(&self, staged: StagedBatches) -> Result<Vec<Bytes>, LogError> {
        if staged.pieces.is_empty() {
            return Ok(Vec::new());
        }
        let _maintenance = self.store.lock_for_maintenance().await?;
        let file = self.store.dir().join(STAGING_FILE);
        let unreadable = |reason| LogError::Unreadable { file: file.clone(), reason };
        let content = fs::read_file(&file).await.map_err(|error| unreadable(error.to_string()))?;
        self.store.remove_file(&file).await?;
        let pieces = blocking(move || staged.split(&content.into())).await;
        pieces.ok_or_else(|| unreadable("the checksum does not match".to_owned()))
    }

    pub(crate) async fn prepend_segment(&self, batches: Vec<Bytes>, writer: &Rc<LogWriter>) -> Result<(), LogError> {
        let _maintenance = self.store.lock_for_maintenance().await?;
        for batches in split_into_segments(batches).into_iter().rev() {
            let base = first_offset(&batches).unwrap_or(Offset::ZERO);
            self.prepend_locked(base, batches, GapPolicy::Contiguous, writer).await?;
        }
        Ok(())
    }

    /// Returns the end of the segment's last offset gap, or zero if it has none.
    pub(crate) async fn prepend_segment_with_gaps(
        &self,
        start: Offset,
        batches: Vec<Bytes>,
        writer: &Rc<LogWriter>,
    ) -> Result<Offset, LogError> {
        let _maintenance = self.store.lock_for_maintenance().await?;
        let base = first_offset(&batches).map_or(start, |first| first.min(start));
        self.prepend_locked(base, batches, GapPolicy::AllowGaps, writer).await
    }

    async fn prepend_locked(
        &self,
        base: Offset,
        batches: Vec<Bytes>,
        gap_policy: GapPolicy,
        writer: &Rc<LogWriter>,
    ) -> Result<Offset, LogError> {
        let offsets = base..self.store.segments().first_base();
        let IndexedSegment { index, end, last_gap_end } = build_index(&batches, offsets, gap_policy)?;
        // The journal may have entries of a deleted segment with the same base offset and a different length.
        writer.fence_journal().await?;
        let content = blocking(move || batches.concat()).await;
        // Write the index first. After a crash, recovery removes an index that has no segment.
        self.store.offline_on_error(write_index(self.store.dir(), &index).await)?;
        self.store.replace_file(&self.store.path(FileKind::Log, index.base()), content).await?;
        self.store.segments_mut().prepend(Segment {
            max_timestamp: index.max_timestamp(),
            max_timestamp_known: true,
            ..Segment::existing(index.base(), end, wall_clock_ms())
        });
        Ok(last_gap_end)
    }

    pub(crate) async fn try_finish(&self, tiered: Option<&LogReset>) -> Result<bool, LogError> {
        let _maintenance = self.store.lock_for_maintenance().await?;
        let first_base = self.store.segments().first_base();
        if self.is_needed() && tiered.is_none_or(|tiered| tiered.at < first_base) {
            return Ok(false);
        }
        let oldest_snapshot = self.store.offline_on_error(list_snapshots(self.store.dir()).await)?.first().copied();
        if let Some(LogReset { at, producers: Some(producers), .. }) = tiered
            && oldest_snapshot.is_some_and(|oldest| (first_base..oldest).contains(at))
        {
            // The snapshots and transaction indexes of the backfilled segments are built from this one.
            self.store.replace_file(&self.store.path(FileKind::Snapshot, *at), producers.to_vec()).await?;
        }
        self.store.remove_file(&self.store.dir().join(STAGING_FILE)).await?;
        self.store.remove_file(&self.store.dir().join(BACKFILL_FILE)).await?;
        self.store.sync_dir().await?;
        self.since_ms.set(None);
        Ok(true)
    }
}

/// Divides batches among segments, oldest first, so that no segment has more offsets than its index can represent. Only
/// the fillers of a mirrored log need more than one segment.
fn split_into_segments(batches: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let mut segments = Vec::new();
    let mut pieces = Vec::new();
    let mut base = None;
    for piece in batches {
        let mut start = 0;
        let mut position = 0;
        for step in walk(&piece) {
            let first = *base.get_or_insert(step.header.base_offset);
            if !is_in_offset_range(first, step.header.last_offset()) {
                pieces.push(piece.slice(start..position));
                segments.push(std::mem::take(&mut pieces));
                start = position;
                base = Some(step.header.base_offset);
            }
            position += step.header.len;
        }
        pieces.push(piece.slice(start..));
    }
    segments.push(pieces);
    segments
}

fn first_offset(batches: &[Bytes]) -> Option<Offset> {
    batches.iter().flat_map(|piece| walk(piece)).next().map(|step| step.header.base_offset)
}

struct IndexedSegment {
    index: SegmentIndex,
    end: Position,
    last_gap_end: Offset,
}

/// Indexes the segment with `offsets` that is made of `batches`. Even if gaps are allowed, it must not end with one.
fn build_index(batches: &[Bytes], offsets: Range<Offset>, gap_policy: GapPolicy) -> Result<IndexedSegment, LogError> {
    let mut index = SegmentIndex::new(offsets.start);
    let mut end = offsets.start;
    let mut last_gap_end = Offset::ZERO;
    let mut at = Position::ZERO;
    for piece in batches {
        let mut steps = walk(piece);
        for step in steps.by_ref() {
            let base = step.header.base_offset;
            let continues = base == end || (gap_policy == GapPolicy::AllowGaps && base > end);
            if !continues || !is_in_offset_range(offsets.start, step.header.last_offset()) {
                return Err(LogError::Rejected(ReplicaAppendError::UnexpectedOffset { base, end }));
            }
            if base > end {
                last_gap_end = base;
            }
            index.add(indexed(&step.header, at));
            at = at.advance(step.header.len);
            end = step.header.next_offset();
        }
        if steps.position() != piece.len() {
            return Err(LogError::Rejected(ReplicaAppendError::IncompleteBatch { valid_bytes: steps.position() }));
        }
    }
    if offsets.is_empty() || end != offsets.end {
        return Err(LogError::Rejected(ReplicaAppendError::UnexpectedOffset { base: offsets.end, end }));
    }
    Ok(IndexedSegment { index, end: at, last_gap_end })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staged_pieces_are_returned_oldest_first_unless_the_file_is_corrupt() {
        let staged = StagedBatches { pieces: vec![(3, crc32c(b"new")), (5, crc32c(b"older"))], bytes: 8 };
        let split = |content: &'static str| staged.split(&Bytes::from(content));
        assert_eq!(split("newolder, and the rest of an abandoned file"), Some(vec!["older".into(), "new".into()]));
        assert_eq!([split("newolde"), split("nowolder")], [None, None]);
        assert!(STAGING_FILE.ends_with(fs::TEMP_FILE_SUFFIX));
    }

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
