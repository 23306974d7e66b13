//! The segments of a log. [`LogSegments`] is their state in memory, and performs no I/O.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `segment`, `index` | One segment and its sparse indexes |
//! | `store`, `open_files` | Opening, reading and deleting the files |
//! | `flusher` | Syncs, finalization and the recovery point |
//! | `log_start` | The file with the log start offset |
//! | `truncation` | Removing the end of the files |
//! | `reset` | Replacing all files with an empty segment |
//! | `retention` | Which segments have expired |

mod flusher;
pub mod index;
mod log_start;
mod open_files;
pub(crate) mod reset;
pub mod retention;
pub mod segment;
mod store;
mod truncation;

use std::cmp::Ordering;
use std::collections::{VecDeque, vec_deque};
use std::ops::{Index, Range};

use sakia_io::Instant;
use sakia_io::prefetch::{Prefetch, prefetch_target};
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::ids::Offset;

pub(crate) use flusher::{Durability, LogFlusher};
pub(crate) use log_start::{LOG_START_OFFSET_FILE, LogStartFile};
pub use open_files::OpenFiles;
pub(crate) use store::{SegmentStore, list_snapshots, read_index, remove_segment, write_index};
pub(crate) use truncation::TruncationPoint;

use crate::LogError;
use crate::limits::OPEN_FINALIZED_SEGMENTS_MAX;
use crate::producers::ProducerState;
use crate::txn_index::{TxnIndex, UNBOUNDED};
use index::{IndexConfig, SegmentIndex};
use retention::SegmentSummary;
use segment::{Position, Segment, SegmentStage};

/// A boundary between two batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogPosition {
    /// The base offset of the segment.
    pub(crate) segment: Offset,
    pub(crate) position: Position,
    /// The offset after the preceding batch.
    pub(crate) offset: Offset,
}

impl LogPosition {
    pub(crate) fn start_of(segment: Offset) -> Self {
        Self { segment, position: Position::ZERO, offset: segment }
    }

    /// Returns this position after the cleaner has replaced the segments below `next`. While the segment at `next` is
    /// empty, a position can still refer to the end of the last replaced one.
    pub(crate) fn after_swap(self, next: Offset) -> Self {
        if self.segment >= next {
            return self;
        }
        assert_eq!(self.offset, next, "a finalized segment is completely written");
        Self::start_of(next)
    }
}

/// A segment that no longer accepts appends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClosedSegment {
    pub base: Offset,
    /// The offset after the segment's last record.
    pub next: Offset,
    /// The total size of the segment's batches.
    pub bytes: u32,
}

/// The segments of a log, and the offsets that they cover.
pub(crate) struct LogSegments {
    /// Sorted by base offset, and never empty. The last segment is the active one.
    list: VecDeque<Segment>,
    log_start_offset: Offset,
    log_end_offset: Offset,
    /// The end of the batches in the files. Later batches are only in the tail and the journal.
    file_end: LogPosition,
    /// The finalized segments with an open file or loaded index and their last use, least recently used first.
    open_finalized: VecDeque<(Offset, Instant)>,
    /// The number of truncations since the log was opened.
    pub(crate) truncations: u64,
    /// The number of times that the cleaner has replaced segments since the log was opened.
    pub(crate) swaps: u64,
}

impl Index<usize> for LogSegments {
    type Output = Segment;

    fn index(&self, index: usize) -> &Segment {
        &self.list[index]
    }
}

impl Prefetch for LogSegments {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        prefetch_target(self.active(), depth);
    }
}

impl LogSegments {
    /// All batches of the segments in `list` must be in their files.
    pub(crate) fn new(list: VecDeque<Segment>, log_start_offset: Offset, log_end_offset: Offset) -> Self {
        let active = list.back().expect("a log has an active segment");
        let file_end = LogPosition { segment: active.base, position: active.end, offset: log_end_offset };
        let open_finalized = VecDeque::new();
        Self { list, log_start_offset, log_end_offset, file_end, open_finalized, truncations: 0, swaps: 0 }
    }

    pub(crate) fn log_start_offset(&self) -> Offset {
        self.log_start_offset
    }

    pub(crate) fn log_end_offset(&self) -> Offset {
        self.log_end_offset
    }

    pub(crate) fn file_end(&self) -> LogPosition {
        self.file_end
    }

    pub(crate) fn iter(&self) -> vec_deque::Iter<'_, Segment> {
        self.list.iter()
    }

    /// Returns each segment except the active one, with the base offset of the next.
    pub(crate) fn closed(&self) -> impl Iterator<Item = (&Segment, Offset)> {
        self.iter().zip(self.iter().skip(1).map(|next| next.base))
    }

    pub(crate) fn count(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn active(&self) -> &Segment {
        self.list.back().expect("a log has an active segment")
    }

    pub(crate) fn active_mut(&mut self) -> &mut Segment {
        self.list.back_mut().expect("a log has an active segment")
    }

    pub(crate) fn get(&self, base: Offset) -> Option<&Segment> {
        let at = self.list.binary_search_by_key(&base, |segment| segment.base).ok()?;
        self.list.get(at)
    }

    pub(crate) fn get_mut(&mut self, base: Offset) -> Option<&mut Segment> {
        let at = self.list.binary_search_by_key(&base, |segment| segment.base).ok()?;
        self.list.get_mut(at)
    }

    /// Returns the segment that contains `offset`, or the first segment if `offset` is below all of them.
    pub(crate) fn containing(&self, offset: Offset) -> &Segment {
        let found = self.list.partition_point(|segment| segment.base <= offset);
        &self.list[found.saturating_sub(1)]
    }

    /// Returns the base offset of the segment after the one at `base`.
    pub(crate) fn next_base(&self, base: Offset) -> Option<Offset> {
        let found = self.list.partition_point(|segment| segment.base <= base);
        self.list.get(found).map(|segment| segment.base)
    }

    /// Returns the offsets from `base` up to the next segment or the end of the log.
    pub(crate) fn offsets_of(&self, base: Offset) -> Range<Offset> {
        base..self.next_base(base).unwrap_or(self.log_end_offset)
    }

    pub(crate) fn first_base(&self) -> Offset {
        self.list[0].base
    }

    pub(crate) fn local_log_start_offset(&self) -> Offset {
        self.first_base().max(self.log_start_offset)
    }

    pub(crate) fn end(&self) -> LogPosition {
        let active = self.active();
        LogPosition { segment: active.base, position: active.end, offset: self.log_end_offset }
    }

    /// Returns how often batches in the segment files have been replaced, by a truncation or by the cleaner. A read is
    /// repeated if this changes while it is in progress.
    pub(crate) fn rewrites(&self) -> u64 {
        self.truncations + self.swaps
    }

    /// Returns the position up to which a segment's batches are in its file. Later batches are in the tail.
    pub(crate) fn end_in_file(&self, base: Offset) -> Position {
        match base.cmp(&self.file_end.segment) {
            Ordering::Less => self.get(base).map_or(Position::ZERO, |segment| segment.end),
            Ordering::Equal => self.file_end.position,
            Ordering::Greater => Position::ZERO,
        }
    }

    pub(crate) fn index_of(&self, base: Offset) -> Option<&SegmentIndex> {
        self.get(base)?.index.as_ref()
    }

    /// Returns the position in a segment from which to search for `offset`.
    pub(crate) fn position_before(&self, base: Offset, offset: Offset) -> Position {
        self.index_of(base).map_or(Position::ZERO, |index| Position::new(index.position_before(offset)))
    }

    /// Returns the total size of the segments that begin at or after `from`.
    pub(crate) fn bytes_from(&self, from: Offset) -> u64 {
        let first = self.list.partition_point(|segment| segment.base < from);
        self.list.range(first..).map(|segment| segment.end.in_file()).sum()
    }

    pub(crate) fn out_of_range(&self, requested: Offset) -> LogError {
        LogError::OutOfRange { requested, start: self.log_start_offset, end: self.log_end_offset }
    }

    pub(crate) fn count_finalized(&self) -> usize {
        self.iter().take_while(|segment| segment.stage == SegmentStage::Finalized).count()
    }

    /// Returns the number of oldest segments whose successor already has batches in its file.
    pub(crate) fn count_with_successor_on_disk(&self) -> usize {
        self.closed().take_while(|(_, next)| *next < self.file_end.offset).count()
    }

    pub(crate) fn summaries(&self, deletes_copied_only: bool) -> Vec<SegmentSummary> {
        let all = self.closed().chain([(self.active(), self.log_end_offset)]);
        all.map(|(segment, next)| segment.summary(next, deletes_copied_only)).collect()
    }

    /// Returns the base offset and length of the oldest rolled segment, if it starts below `below` and all of it is in
    /// its file.
    pub(crate) fn next_to_trim(&self, below: Offset) -> Option<(Offset, Position)> {
        // Search backwards, because this runs on every write and a log can have thousands of segments.
        let closed = self.iter().rev().skip(1);
        let oldest = closed.take_while(|segment| matches!(segment.stage, SegmentStage::Rolled(_))).last()?;
        (oldest.base < below && self.end_in_file(oldest.base) >= oldest.end).then_some((oldest.base, oldest.end))
    }

    /// Returns the offsets and the producer state of the oldest trimmed segment that starts below `below`.
    pub(crate) fn next_to_finalize(&self, below: Offset) -> Option<(Range<Offset>, ProducerState)> {
        let mut candidates = self.closed().take_while(|(segment, _)| segment.base < below);
        candidates.find_map(|(segment, next)| match &segment.stage {
            SegmentStage::Trimmed(producers) => Some((segment.base..next, producers.clone())),
            _ => None,
        })
    }

    pub(crate) fn append(&mut self, batch: &BatchHeader, config: IndexConfig, now_ms: i64) {
        self.active_mut().add(batch, config, now_ms);
        self.log_end_offset = batch.next_offset();
    }

    /// Records that a write has put the batches below `end` into the files.
    pub(crate) fn set_file_end(&mut self, end: LogPosition) {
        self.file_end = end;
    }

    /// Raises the log start offset to `to`, unless it is higher already.
    pub(crate) fn advance_log_start_offset(&mut self, to: Offset) {
        self.log_start_offset = self.log_start_offset.max(to);
    }

    /// Closes the active segment and starts a new one. `producers` is the producer state at the log end offset, and
    /// every transaction below `stable_end` has ended.
    pub(crate) fn roll(&mut self, producers: ProducerState, stable_end: Offset, now_ms: i64) {
        let next = Segment::new(self.log_end_offset, now_ms);
        let active = self.active_mut();
        assert!(active.end > Position::ZERO && active.base < next.base, "cannot roll an empty segment");
        assert_eq!(active.stage, SegmentStage::Active, "the last segment is the active one");
        active.stage = SegmentStage::Rolled(producers);
        active.txn_index.stable_end = Some(stable_end);
        self.list.push_back(next);
    }

    /// Adds a first segment. The later ones drop their transaction indexes from memory, because one that was rebuilt
    /// without this segment does not know where its transactions began.
    pub(crate) fn prepend(&mut self, segment: Segment) {
        for later in self.list.iter_mut().filter(|later| later.stage == SegmentStage::Finalized) {
            later.txn_index = TxnIndex::starting_at(UNBOUNDED);
        }
        self.swaps += 1;
        self.list.push_front(segment);
    }

    /// Removes the oldest segment, which must be closed, and returns the offsets that it had.
    pub(crate) fn remove_oldest(&mut self) -> Range<Offset> {
        let offsets = self.first_base()..self.list[1].base;
        assert!(offsets.end <= self.file_end.offset, "only fully written segments may be deleted");
        self.open_finalized.retain(|(base, _)| *base != offsets.start);
        self.list.pop_front();
        offsets
    }

    /// Makes the segments end at `point`, and returns the base offsets of those that were removed.
    pub(crate) fn truncate(&mut self, point: TruncationPoint, txn_index: TxnIndex) -> Vec<Offset> {
        let TruncationPoint { end, index } = point;
        let retained = self.list.partition_point(|segment| segment.base <= end.segment);
        let removed = self.list.drain(retained..).map(|segment| segment.base).collect();
        let active = self.active_mut();
        active.stage = SegmentStage::Active;
        active.end = end.position;
        active.set_index(index);
        active.txn_index = txn_index;
        if end.position == Position::ZERO {
            active.first_timestamp_ms = None;
        }
        self.open_finalized.retain(|(base, _)| *base < end.segment);
        // This lowers the log start offset only if it was inside a removed batch.
        self.log_start_offset = self.log_start_offset.min(end.offset);
        self.log_end_offset = end.offset;
        self.file_end = end;
        self.truncations += 1;
        removed
    }

    /// Replaces all segments with an empty one at `at`.
    pub(crate) fn reset(&mut self, log_start_offset: Offset, at: Offset, now_ms: i64) {
        let empty = Self::new([Segment::new(at, now_ms)].into(), log_start_offset, at);
        *self = Self { truncations: self.truncations + 1, swaps: self.swaps, ..empty };
    }

    /// Replaces the segments from the base offset of `cleaned` up to `next`.
    pub(crate) fn swap(&mut self, mut cleaned: Segment, next: Offset) {
        let base = cleaned.base;
        let [first, end] = [base, next].map(|offset| self.list.partition_point(|segment| segment.base < offset));
        assert!(self.list[first].base == base && self.list[end].base == next, "a swap replaces whole segments");
        let last = &self.list[end - 1];
        cleaned.txn_index.stable_end = last.txn_index.stable_end.or(Some(base));
        // Cleaning must not make records without timestamps younger.
        cleaned.modified_ms = last.modified_ms;
        cleaned.created_ms = last.modified_ms;
        self.list.drain(first + 1..end);
        self.list[first] = cleaned;
        self.open_finalized.retain(|(open, _)| !(base..next).contains(open));
        self.file_end = self.file_end.after_swap(next);
        self.swaps += 1;
    }

    /// Marks a finalized segment as recently used, and closes the least recently used one if too many are open.
    pub(crate) fn touch(&mut self, base: Offset, now: Instant) {
        if self.get(base).is_none_or(|segment| segment.stage != SegmentStage::Finalized) {
            return;
        }
        self.open_finalized.retain(|(open, _)| *open != base);
        self.open_finalized.push_back((base, now));
        if self.open_finalized.len() > OPEN_FINALIZED_SEGMENTS_MAX {
            self.close_least_recently_used();
        }
    }

    /// Closes finalized segments, least recently used first, while `is_idle` holds for the time of their last use.
    pub(crate) fn close_finalized(&mut self, is_idle: impl Fn(Instant) -> bool) {
        while self.open_finalized.front().is_some_and(|(_, last_use)| is_idle(*last_use)) {
            self.close_least_recently_used();
        }
    }

    /// Drops the file and the indexes of the least recently used finalized segment.
    fn close_least_recently_used(&mut self) {
        if let Some((base, _)) = self.open_finalized.pop_front()
            && let Some(segment) = self.get_mut(base)
        {
            segment.file = None;
            segment.index = None;
            segment.txn_index.unload();
        }
    }

    pub(crate) fn close_files(&mut self) {
        for segment in &mut self.list {
            segment.file = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns segments of 100 bytes at offsets 0, 10 and 20, and an empty active one at 30.
    fn four_segments() -> LogSegments {
        let closed = [0, 10, 20].map(|base| Segment::existing(Offset::new(base), Position::new(100), base));
        let list = closed.into_iter().chain([Segment::new(Offset::new(30), 0)]).collect();
        LogSegments::new(list, Offset::new(5), Offset::new(30))
    }

    fn bases(segments: &LogSegments) -> Vec<i64> {
        segments.iter().map(|segment| segment.base.get()).collect()
    }

    #[test]
    fn truncation_reactivates_the_last_remaining_segment() {
        let mut segments = four_segments();
        let end = LogPosition { segment: Offset::new(10), position: Position::new(40), offset: Offset::new(14) };
        let point = TruncationPoint { end, index: SegmentIndex::new(end.segment) };
        assert_eq!(segments.truncate(point, TxnIndex::starting_at(end.segment)), [20, 30].map(Offset::new));
        assert_eq!(segments.active().stage, SegmentStage::Active);
        assert_eq!((segments.end(), segments.file_end, segments.rewrites()), (end, end, 1));
        assert_eq!(segments.bytes_from(Offset::ZERO), 140);
        let active = segments.active();
        let from_active = [active.base, active.base.next()].map(|from| segments.bytes_from(from));
        assert_eq!(from_active, [active.end.in_file(), 0], "a segment that begins earlier is not counted");
    }

    #[test]
    fn swap_keeps_the_age_of_the_last_replaced_segment() {
        let mut segments = four_segments();
        segments.swap(Segment::existing(Offset::ZERO, Position::new(70), 999), Offset::new(20));
        assert_eq!(bases(&segments), [0, 20, 30]);
        assert_eq!((segments[0].modified_ms, segments.rewrites()), (10, 1));
    }
}
