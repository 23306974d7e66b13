//! The in-memory state of a log and its synchronous operations: append, lease and roll.
//!
//! No operation awaits, so other tasks never observe a partial update. An append copies the batch once, and allocates
//! only for a new chunk, a roll or index growth.
//!
//! The offsets satisfy `recovery_point <= file.end <= written <= log_end_offset` and `log_start_offset <= written`.
//! Segments are sorted by base offset, and the last one is active.

use std::collections::VecDeque;

use sakia_io::{Instant, Lease};
use sakia_protocol::batch::{BatchHeader, HEADER_LEN, headers, slice_crc};
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::transaction::TxnMarker;

use crate::cleaner::CleanerState;
use crate::commit::JournalState;
use crate::index::{IndexConfig, SegmentIndex};
use crate::producers::ProducerState;
use crate::segment::{Position, RollConfig, Segment, SegmentStage};
use crate::snapshot;
use crate::tail::{Tail, TailFull};
use crate::tail_memory::TailMemory;
use crate::transactions::UnreplicatedTxns;
use crate::writer::FileProgress;

/// Whole batches of one leader epoch, leased to the combiner for upload without copying.
#[derive(Debug, Clone)]
pub struct LeasedBatches {
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The leader epoch shared by all batches (R5).
    pub leader_epoch: LeaderEpoch,
    /// The largest timestamp (ms), or -1 if there is none.
    pub max_timestamp_ms: i64,
    /// The CRC-32C of `bytes`, derived from the batches' own checksums.
    pub crc32c: u32,
    /// The encoded batches.
    pub bytes: Lease,
}

impl LeasedBatches {
    /// Takes the leading batches of a buffer that share a leader epoch, up to `bytes_max` but at least one batch.
    #[must_use]
    pub fn of(batches: &Lease, bytes_max: usize) -> Self {
        let first = BatchHeader::parse(batches).expect("tail must contain only whole batches");
        let leader_epoch = first.leader_epoch.expect("appended batch must have a leader epoch");
        let base = first.base_offset;
        let mut leased = Self { base, next: base, leader_epoch, max_timestamp_ms: -1, crc32c: 0, bytes: Lease::new() };
        let mut len = 0;
        for batch in headers(batches) {
            let end = batch.position + batch.header.len;
            let is_same_epoch = batch.header.leader_epoch == Some(leader_epoch);
            if !is_same_epoch || (len > 0 && end > bytes_max) {
                break;
            }
            leased.next = batch.header.next_offset();
            leased.max_timestamp_ms = leased.max_timestamp_ms.max(batch.header.max_timestamp_ms);
            len = end;
        }
        leased.bytes = batches.slice(..len);
        leased.crc32c = slice_crc(&leased.bytes).expect("tail must contain only whole batches");
        leased
    }
}

/// A boundary between two batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LogPosition {
    /// The base offset of the segment.
    pub(super) segment: Offset,
    /// The byte position in the segment.
    pub(super) position: Position,
    /// The offset after the preceding batch.
    pub(super) offset: Offset,
}

pub(super) struct LogState {
    pub(super) log_start_offset: Offset,
    pub(super) recovery_point: Offset,
    /// The offset below which the batches were synced, in the segments or in the journal, at time `synced_at`. State
    /// files may lag behind it.
    pub(super) synced_offset: Offset,
    pub(super) synced_at: Instant,
    /// The end of the batches that survive a process crash, in the segments or in the journal.
    pub(super) written: LogPosition,
    pub(super) log_end_offset: Offset,
    pub(super) file: FileProgress,
    pub(super) journal: JournalState,
    pub(super) segments: VecDeque<Segment>,
    /// The time (ms) at which the current backfill began, if one is in progress.
    pub(super) backfill_since_ms: Option<i64>,
    pub(super) tail: Tail,
    pub(super) epochs: EpochCache,
    /// The epoch in which this broker leads. It may have no records yet.
    pub(super) leader_epoch: Option<LeaderEpoch>,
    pub(super) producers: ProducerState,
    pub(super) unreplicated: UnreplicatedTxns,
    /// The log end offset at the last producer expiration check.
    pub(super) last_expiration_offset: Offset,
    /// The finalized segments with an open file or loaded index and their last use, least recently used first.
    pub(super) open_finalized: VecDeque<(Offset, Instant)>,
    pub(super) cleaner: CleanerState,
    /// Counts truncations.
    pub(super) truncations: u64,
    pub(super) is_truncating: bool,
}

/// The memory, roll limits and current time for an append.
pub(super) struct AppendContext<'a> {
    pub(super) memory: &'a TailMemory,
    pub(super) roll: RollConfig,
    pub(super) index: IndexConfig,
    pub(super) now_ms: i64,
    pub(super) now: Instant,
    /// Whether a leader has already accepted the batch, so that it cannot be rejected for its size.
    pub(super) is_replicated: bool,
}

impl LogState {
    pub(super) fn active(&self) -> &Segment {
        self.segments.back().expect("a log has an active segment")
    }

    pub(super) fn active_mut(&mut self) -> &mut Segment {
        self.segments.back_mut().expect("a log has an active segment")
    }

    /// Returns how often batches in the segment files have been replaced, by a truncation or by the cleaner. A read is
    /// repeated if this changes while it is in progress.
    pub(super) fn rewrites(&self) -> u64 {
        self.truncations + self.cleaner.swaps
    }

    pub(super) fn end(&self) -> LogPosition {
        let active = self.active();
        LogPosition { segment: active.base, position: active.end, offset: self.log_end_offset }
    }

    /// Appends one batch, given as its final header and its body.
    pub(super) fn append(
        &mut self,
        batch: &BatchHeader,
        head: &[u8; HEADER_LEN],
        body: &[u8],
        context: &AppendContext<'_>,
    ) -> Result<(), TailFull> {
        assert!(!self.is_truncating, "cannot append during a truncation");
        assert!(batch.base_offset >= self.log_end_offset, "batch must not start below the log end offset");
        assert_eq!(batch.len, HEADER_LEN + body.len(), "batch length must match its header");
        let epoch = batch.leader_epoch.expect("appended batch must have a leader epoch");
        let active = self.active();
        if active.should_roll(batch, context.roll, context.now_ms) || active.has_full_index(context.index) {
            self.roll(context.now_ms);
        }
        let end = self.end();
        self.tail.reserve(context, end, batch.len)?;
        self.tail.append(head, body, end, batch.next_offset());
        let _ = self.epochs.assign(epoch, batch.base_offset);
        self.active_mut().add(batch, context.index, context.now_ms);
        self.record_producer(batch, head, body);
        if batch.base_offset > self.log_end_offset {
            self.cleaner.last_gap_end = batch.base_offset;
        }
        self.log_end_offset = batch.next_offset();
        Ok(())
    }

    /// Updates the producer state and the transaction index for an appended batch.
    fn record_producer(&mut self, batch: &BatchHeader, head: &[u8], body: &[u8]) {
        let marker = batch.attributes.is_control().then(|| TxnMarker::from_batch(&[head, body].concat())).flatten();
        if let Some(completed) = self.producers.record(batch, marker) {
            self.unreplicated.add(&completed);
            self.active_mut().txn_index.entries.extend(completed.as_aborted());
        }
        if batch.attributes.is_transactional() || self.producers.first_open_transaction().is_some() {
            self.active_mut().txn_index.needs_file = true;
        }
    }

    /// Closes the active segment and starts a new one at the log end offset.
    pub(super) fn roll(&mut self, now_ms: i64) {
        let next = Segment::new(self.log_end_offset, now_ms);
        let at_roll = snapshot::encode(&self.producers);
        let stable_end = self.producers.stable_end(next.base);
        let active = self.active_mut();
        assert!(active.end > Position::ZERO && active.base < next.base, "cannot roll an empty segment");
        assert_eq!(active.stage, SegmentStage::Active, "the last segment is the active one");
        active.stage = SegmentStage::Rolled(at_roll);
        active.txn_index.stable_end = Some(stable_end);
        self.segments.push_back(next);
    }

    /// Leases whole batches of one chunk and one leader epoch, starting at `from`, up to `bytes_max` but at least one
    /// batch. Returns `None` if `from` is at the log end or is no longer in memory.
    pub(super) fn lease(&self, from: Offset, bytes_max: usize) -> Option<LeasedBatches> {
        if from >= self.log_end_offset {
            return None;
        }
        let view = self.tail.view(from)?;
        let skipped = self.position_in(view.segment, view.position, &view.bytes, from);
        let batches = view.bytes.slice(skipped..);
        let leased = LeasedBatches::of(&batches, bytes_max);
        assert_eq!(leased.base, from, "lease must start at a batch boundary");
        Some(leased)
    }

    /// Returns the index in `bytes` of the batch that contains `offset`, or else of the next batch. `bytes` starts at
    /// `position` in the segment.
    pub(super) fn position_in(&self, segment: Offset, position: Position, bytes: &[u8], offset: Offset) -> usize {
        let index = self.segment(segment).and_then(|segment| segment.index.as_ref());
        let hint = index.map_or(Position::ZERO, |index: &SegmentIndex| Position::new(index.position_before(offset)));
        let mut at = if hint > position { hint.since(position) } else { 0 };
        loop {
            let batch = BatchHeader::parse(&bytes[at..]).expect("tail must contain only whole batches");
            if batch.last_offset() >= offset {
                return at;
            }
            at += batch.len;
        }
    }

    pub(super) fn segment(&self, base: Offset) -> Option<&Segment> {
        let at = self.segments.binary_search_by_key(&base, |segment| segment.base).ok()?;
        self.segments.get(at)
    }

    pub(super) fn segment_mut(&mut self, base: Offset) -> Option<&mut Segment> {
        let at = self.segments.binary_search_by_key(&base, |segment| segment.base).ok()?;
        self.segments.get_mut(at)
    }

    /// Drops the file and the indexes of the least recently used finalized segment.
    pub(super) fn close_least_recently_used(&mut self) {
        if let Some((base, _)) = self.open_finalized.pop_front()
            && let Some(segment) = self.segment_mut(base)
        {
            segment.file = None;
            segment.index = None;
            segment.txn_index.unload();
        }
    }

    /// Returns the segment that contains `offset`, or the first segment if `offset` is below all of them.
    pub(super) fn segment_at(&self, offset: Offset) -> &Segment {
        let found = self.segments.partition_point(|segment| segment.base <= offset);
        &self.segments[found.saturating_sub(1)]
    }

    /// Returns the base offset of the segment after the one at `base`.
    pub(super) fn next_segment(&self, base: Offset) -> Option<Offset> {
        let found = self.segments.partition_point(|segment| segment.base <= base);
        self.segments.get(found).map(|segment| segment.base)
    }

    /// Returns the position up to which a segment's batches are in its file. Later batches are in the tail.
    pub(super) fn written_end(&self, base: Offset) -> Position {
        let LogPosition { segment, position, .. } = self.file.end;
        match base.cmp(&segment) {
            std::cmp::Ordering::Less => self.segment(base).map_or(Position::ZERO, |segment| segment.end),
            std::cmp::Ordering::Equal => position,
            std::cmp::Ordering::Greater => Position::ZERO,
        }
    }

    /// Releases the tail's chunks. Returns `false` if some of their batches are not in the segment files yet.
    pub(super) fn try_release_tail(&mut self) -> bool {
        if self.file.end.offset < self.log_end_offset || self.is_truncating {
            return false;
        }
        let end = self.end();
        self.tail.release(end);
        true
    }

    /// Returns whether the log has no batches. This usually stops at the first segment.
    pub(super) fn is_empty(&self) -> bool {
        self.segments.iter().all(|segment| segment.end == Position::ZERO)
    }

    /// Returns the total size of all batches.
    pub(super) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end.in_file()).sum()
    }
}
