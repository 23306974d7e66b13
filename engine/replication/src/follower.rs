//! The follower state of a partition: which fetched data to append, in what order, and what to request next.
//!
//! This module performs no I/O. Data from a fetch response or an object is passed to [`FollowerState::offer`]. After
//! each append, the caller calls [`FollowerState::on_appended`] and drains [`FollowerState::take_ready`]. After each
//! write it calls [`FollowerState::on_written`] and fetches again.
//!
//! Data is accepted only if it was requested in the current leader epoch and generation, and continues the log exactly
//! (R7, R9). The high watermark never exceeds the written offset, and decreases only on truncation.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset};

use super::limits::InFlightLimit;

/// Whole record batches received for a partition, from an object or directly from the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FetchedSlice {
    /// The partition generation at the time of the request.
    pub generation: u64,
    /// The leader epoch of all batches according to the object's manifest, which is verified on append (R5). `None` for
    /// batches from a fetch response or a fill object, which are in the leader's log whatever their epoch.
    pub slice_epoch: Option<LeaderEpoch>,
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    pub bytes: Bytes,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OfferResult {
    /// Append the slice now, skipping batches that the log already has (see [`first_needed`]).
    Append(FetchedSlice),
    /// The slice arrived out of order and is buffered until its predecessor is appended.
    Buffered,
    /// The slice is not needed and was dropped.
    Dropped(DropReason),
    /// The reorder buffer is full, so the slice was dropped. A new fetch session must request it again.
    BufferFull,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DropReason {
    /// It was requested in an earlier generation (R7).
    Stale,
    /// It belongs to another leader epoch. Only slices of the current epoch are certain to be in the leader's log.
    OtherEpoch,
    /// The log already contains all of its records.
    AlreadyAppended,
    AlreadyBuffered,
}

/// The state of a follower in one leader epoch.
#[derive(Clone, Debug)]
pub struct FollowerState {
    leader: BrokerId,
    leader_epoch: LeaderEpoch,
    generation: u64,
    log_end_offset: Offset,
    written_offset: Offset,
    /// The log end offset at the start of this leader epoch or after the last truncation.
    initial_end_offset: Offset,
    high_watermark: Offset,
    leader_high_watermark: Offset,
    /// The highest high watermark received from the current leader.
    reported_high_watermark: Option<Offset>,
    leader_log_start: Option<Offset>,
    fallback_until: Option<Offset>,
    buffered: BTreeMap<Offset, FetchedSlice>,
    buffered_bytes: usize,
    in_flight_limit: InFlightLimit,
}

/// The initial state of a follower in a new leader epoch.
#[derive(Clone, Copy, Debug)]
pub struct FollowerInit {
    pub leader: BrokerId,
    pub leader_epoch: LeaderEpoch,
    /// The partition's generation, which identifies stale results (R7).
    pub generation: u64,
    /// The offset after the last appended record.
    pub log_end_offset: Offset,
    /// The offset after the last record written to disk.
    pub written_offset: Offset,
    /// The last high watermark known to this replica.
    pub high_watermark: Offset,
}

impl FollowerState {
    pub fn new(init: FollowerInit) -> Self {
        assert!(init.written_offset <= init.log_end_offset, "written offset must not exceed the log end offset");
        let high_watermark = init.high_watermark.min(init.written_offset);
        Self {
            leader: init.leader,
            leader_epoch: init.leader_epoch,
            generation: init.generation,
            log_end_offset: init.log_end_offset,
            written_offset: init.written_offset,
            initial_end_offset: init.log_end_offset,
            high_watermark,
            leader_high_watermark: high_watermark,
            reported_high_watermark: None,
            leader_log_start: None,
            fallback_until: None,
            buffered: BTreeMap::new(),
            buffered_bytes: 0,
            in_flight_limit: InFlightLimit::MIN,
        }
    }

    /// Sizes the reorder buffer for a leader that may use this limit instead of [`InFlightLimit::MIN`].
    #[must_use]
    pub fn with_in_flight_limit(self, in_flight_limit: InFlightLimit) -> Self {
        Self { in_flight_limit, ..self }
    }

    /// Returns the number of slices that the reorder buffer holds.
    pub fn buffered_slices_max(&self) -> usize {
        2 * self.in_flight_limit.slices
    }

    pub fn leader(&self) -> BrokerId {
        self.leader
    }

    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.leader_epoch
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the written offset, which is the next fetch offset (R1).
    pub fn written_offset(&self) -> Offset {
        self.written_offset
    }

    /// Returns whether the follower may fetch, which requires that all records from earlier leaders have been written.
    ///
    /// A fetch from below the log end offset would check only part of the log for divergence. New records could then be
    /// appended after a suffix that the leader never had.
    pub fn can_fetch(&self) -> bool {
        self.written_offset >= self.initial_end_offset
    }

    pub fn log_end_offset(&self) -> Offset {
        self.log_end_offset
    }

    /// Returns the local high watermark, which may have been learned from an earlier leader.
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the offset below which consumers may read from this replica, or `None` until the current leader reports
    /// a high watermark. An earlier leader's value is not used, because an unclean election may have discarded those
    /// records (R25).
    pub fn readable_end(&self) -> Option<Offset> {
        self.reported_high_watermark.map(|reported_high_watermark| reported_high_watermark.min(self.written_offset))
    }

    /// Returns the highest high watermark received from the current leader, or `None` while it is unreachable.
    pub fn reported_high_watermark(&self) -> Option<Offset> {
        self.reported_high_watermark
    }

    /// Discards the leader's reported high watermark until the leader responds again.
    pub fn on_leader_unreachable(&mut self) {
        self.reported_high_watermark = None;
    }

    /// Returns the leader's log start offset, once it has been received.
    pub fn leader_log_start(&self) -> Option<Offset> {
        self.leader_log_start
    }

    /// Returns the offset below which direct replication is required. Every fetch carries it until the log is written
    /// up to it.
    pub fn fallback_until(&self) -> Option<Offset> {
        self.fallback_until
    }

    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Records the leader's high watermark and log start offset. Returns the local high watermark if it advanced.
    pub fn on_leader_watermarks(&mut self, high_watermark: Offset, log_start: Offset) -> Option<Offset> {
        self.reported_high_watermark = self.reported_high_watermark.max(Some(high_watermark));
        self.leader_high_watermark = self.leader_high_watermark.max(high_watermark);
        self.leader_log_start = self.leader_log_start.max(Some(log_start));
        self.advance()
    }

    /// Decides whether a received slice is appended, buffered or dropped.
    pub fn offer(&mut self, slice: FetchedSlice) -> OfferResult {
        assert!(slice.base < slice.next, "slice must contain at least one record");
        if slice.generation != self.generation {
            return OfferResult::Dropped(DropReason::Stale);
        }
        if slice.slice_epoch.is_some_and(|epoch| epoch != self.leader_epoch) {
            return OfferResult::Dropped(DropReason::OtherEpoch);
        }
        if slice.next <= self.log_end_offset {
            return OfferResult::Dropped(DropReason::AlreadyAppended);
        }
        if slice.base <= self.log_end_offset {
            return OfferResult::Append(slice);
        }
        self.buffer(slice)
    }

    fn buffer(&mut self, slice: FetchedSlice) -> OfferResult {
        if self.buffered.get(&slice.base).is_some_and(|existing| existing.next >= slice.next) {
            return OfferResult::Dropped(DropReason::AlreadyBuffered);
        }
        if self.buffered_bytes + slice.bytes.len() > 2 * self.in_flight_limit.bytes
            || self.buffered.len() >= self.buffered_slices_max()
        {
            return OfferResult::BufferFull;
        }
        self.buffered_bytes += slice.bytes.len();
        if let Some(shorter) = self.buffered.insert(slice.base, slice) {
            self.buffered_bytes -= shorter.bytes.len();
        }
        OfferResult::Buffered
    }

    pub fn on_appended(&mut self, log_end_offset: Offset) {
        assert!(
            log_end_offset >= self.log_end_offset,
            "log end offset must not decrease: {log_end_offset} after {}",
            self.log_end_offset
        );
        self.log_end_offset = log_end_offset;
    }

    /// Removes and returns a buffered slice that can now be appended. Call this after each append until it returns
    /// `None`.
    pub fn take_ready(&mut self) -> Option<FetchedSlice> {
        while let Some(first) = self.buffered.first_entry().filter(|first| *first.key() <= self.log_end_offset) {
            let slice = first.remove();
            self.buffered_bytes -= slice.bytes.len();
            if slice.next > self.log_end_offset {
                return Some(slice);
            }
        }
        None
    }

    /// Records a completed write. Returns the high watermark if it advanced.
    pub fn on_written(&mut self, written_offset: Offset) -> Option<Offset> {
        assert!(
            written_offset >= self.written_offset,
            "written offset must not decrease: {written_offset} after {}",
            self.written_offset
        );
        assert!(written_offset <= self.log_end_offset, "written offset must not exceed the log end offset");
        self.written_offset = written_offset;
        if self.fallback_until.is_some_and(|until| written_offset >= until) {
            self.fallback_until = None;
        }
        self.advance()
    }

    /// Requests direct replication for at least the next batch, because its object cannot be read (R12). Later objects
    /// are still accepted, so the follower returns to the remote WAL automatically.
    pub fn request_fallback(&mut self) {
        self.fallback_until = self.fallback_until.max(Some(self.log_end_offset.next()));
    }

    /// Records that the log was truncated or reset to `end`. The new generation invalidates all outstanding requests.
    pub fn on_truncated(&mut self, end: Offset, generation: u64) {
        assert!(generation > self.generation, "truncation must start a new generation");
        self.generation = generation;
        self.log_end_offset = end;
        self.written_offset = end;
        self.initial_end_offset = end;
        self.high_watermark = self.high_watermark.min(end);
        // The value may come from an earlier leader and cover truncated records. Only the current leader can commit
        // their replacements.
        self.leader_high_watermark = self.leader_high_watermark.min(end);
        self.reported_high_watermark = None;
        self.fallback_until = None;
        self.clear_buffer();
    }

    /// Drops the slices that have arrived out of order.
    pub fn clear_buffer(&mut self) {
        self.buffered.clear();
        self.buffered_bytes = 0;
    }

    /// Records that the log was emptied and continues at `start`. Returns the high watermark if it advanced.
    pub fn on_reset(&mut self, start: Offset, generation: u64) -> Option<Offset> {
        self.on_truncated(start, generation);
        self.advance()
    }

    fn advance(&mut self) -> Option<Offset> {
        let reached = self.leader_high_watermark.min(self.written_offset);
        if reached <= self.high_watermark {
            return None;
        }
        self.high_watermark = reached;
        Some(reached)
    }
}

/// The offset range and leader epoch of one batch in a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchSpan {
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    pub leader_epoch: LeaderEpoch,
}

/// A slice's batches contradict its manifest or the local log. This indicates a bug, or corruption that the checksums
/// missed. The follower falls back to direct replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SliceMismatch {
    #[error("batch {base}..{next} does not start at the log end offset {end}")]
    Base { base: Offset, next: Offset, end: Offset },
    #[error("batch at offset {base} has leader epoch {found}, but its slice has {slice}")]
    Epoch { base: Offset, found: LeaderEpoch, slice: LeaderEpoch },
}

/// Returns the number of leading batches that the log already contains. The remaining batches must continue exactly at
/// `end` (R9).
///
/// `slice_epoch` is the epoch from the manifest, or `None` for directly replicated batches, which may span epochs.
///
/// # Errors
/// [`SliceMismatch::Epoch`] if a batch is not of `slice_epoch`, or [`SliceMismatch::Base`] if a new batch leaves a gap
/// or overlaps the preceding records.
pub fn first_needed(
    batches: impl IntoIterator<Item = BatchSpan>,
    end: Offset,
    slice_epoch: Option<LeaderEpoch>,
) -> Result<usize, SliceMismatch> {
    let mut expected = end;
    let mut existing = 0;
    for batch in batches {
        if let Some(slice) = slice_epoch.filter(|epoch| *epoch != batch.leader_epoch) {
            return Err(SliceMismatch::Epoch { base: batch.base, found: batch.leader_epoch, slice });
        }
        if batch.next <= end {
            existing += 1;
        } else if batch.base == expected {
            expected = batch.next;
        } else {
            return Err(SliceMismatch::Base { base: batch.base, next: batch.next, end: expected });
        }
    }
    Ok(existing)
}
