//! The remote segments of one partition, built from the events in `__remote_log_metadata`. This module performs no I/O.
//!
//! Invariants:
//! - A segment is readable only after its copy has finished and before its deletion has started.
//! - A segment is read only as far as it matches the log's leader epoch history. After an unclean election, the store
//!   may have records that no replica has any more.
//! - Events are applied once, in offset order. An event for an unknown segment or with an invalid state transition
//!   changes nothing, so replaying the topic gives the same catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset, Uuid};
use sakia_remote::tiered::{SegmentState, TierEvent, TierSegment};

/// A segment in tiered storage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tiered {
    /// The segment's ID, offset range, leader epochs and size.
    pub segment: TierSegment,
    /// The size of the manifest object in bytes, or 0 until the copy has finished.
    pub contents_length: u32,
}

/// The effect of applying an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taken {
    /// The event changed the catalog.
    Changed,
    /// The event had already been applied.
    Known,
    /// The event refers to an unknown segment or is an invalid state transition.
    Odd,
}

struct Known {
    tiered: Rc<Tiered>,
    state: SegmentState,
    /// When this broker learned of the current state.
    since: Duration,
}

/// The remote segments of one partition.
pub struct TierIndex {
    segments: BTreeMap<Uuid, Known>,
    /// The readable segments, ordered by base offset.
    finished: BTreeSet<(Offset, Uuid)>,
    /// The highest end offset of a segment that was readable and has been deleted.
    deleted_end: Offset,
    seen: Offset,
    /// The leader epoch in which the event before `next_offset` was written to the metadata topic, if it is known.
    seen_epoch: Option<LeaderEpoch>,
    is_complete: bool,
}

impl Default for TierIndex {
    /// Returns a catalog that has consumed no events.
    fn default() -> Self {
        Self {
            segments: BTreeMap::new(),
            finished: BTreeSet::new(),
            deleted_end: Offset::ZERO,
            seen: Offset::ZERO,
            seen_epoch: None,
            is_complete: false,
        }
    }
}

/// The largest UUID, for use as a range bound.
pub(super) const LAST_ID: Uuid = Uuid::from_bytes([0xff; 16]);

impl TierIndex {
    /// The offset of the next event to apply from the metadata partition.
    #[must_use]
    pub fn seen(&self) -> Offset {
        self.seen
    }

    /// The leader epoch of the last consumed event, which reveals whether the metadata partition has since been
    /// truncated.
    #[must_use]
    pub fn seen_epoch(&self) -> Option<LeaderEpoch> {
        self.seen_epoch
    }

    /// Whether the catalog has caught up with the metadata partition's high watermark at least once.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The number of segments in any state.
    #[must_use]
    pub fn len(&self) -> usize {
        self.segments.len()
    }

    /// Whether the catalog has no segments.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Records that all events below `next` have been consumed, the last of them from leader epoch `epoch`. `end` is
    /// the high watermark of the metadata partition.
    pub fn read_to(&mut self, next: Offset, epoch: Option<LeaderEpoch>, end: Offset) {
        if next > self.seen {
            (self.seen, self.seen_epoch) = (next, epoch);
        }
        self.is_complete |= self.seen >= end;
    }

    /// Marks the catalog as incomplete, because the metadata topic was not consumed for a while.
    pub fn falls_behind(&mut self) {
        self.is_complete = false;
    }

    /// Applies the event at offset `at` of the metadata partition, unless that offset has already been consumed.
    pub fn take(&mut self, at: Offset, event: &TierEvent, now: Duration) -> Taken {
        if at < self.seen {
            return Taken::Known;
        }
        match event {
            // The partition was deleted. Its segments are no longer read, and must not be reported as missing.
            TierEvent::Deleted { .. } => {
                self.segments.clear();
                self.finished.clear();
                Taken::Changed
            }
            TierEvent::Begun(segment) if !self.segments.contains_key(&segment.id) => {
                let tiered = Rc::new(Tiered { segment: segment.clone(), contents_length: 0 });
                let known = Known { tiered, state: SegmentState::CopyStarted, since: now };
                self.segments.insert(segment.id, known);
                Taken::Changed
            }
            TierEvent::Begun(_) => Taken::Known,
            TierEvent::Changed(change) => {
                let Some(known) = self.segments.get_mut(&change.id) else { return Taken::Odd };
                if known.state == change.state {
                    return Taken::Known;
                }
                let is_told = change.state != SegmentState::CopyFinished || change.copied.is_some();
                if !known.state.may_become(change.state) || !is_told {
                    return Taken::Odd;
                }
                (known.state, known.since) = (change.state, now);
                if let Some(copied) = change.copied {
                    let segment = TierSegment { length: copied.length, ..known.tiered.segment.clone() };
                    known.tiered = Rc::new(Tiered { segment, contents_length: copied.contents_length });
                }
                let place = (known.tiered.segment.base, change.id);
                match change.state {
                    SegmentState::CopyFinished => drop(self.finished.insert(place)),
                    _ if self.finished.remove(&place) => {
                        self.deleted_end = self.deleted_end.max(known.tiered.segment.next);
                    }
                    _ => {}
                }
                if change.state == SegmentState::DeleteFinished {
                    self.segments.remove(&change.id);
                }
                Taken::Changed
            }
        }
    }

    /// Iterates over the readable segments in base offset order.
    pub fn readable(&self) -> impl DoubleEndedIterator<Item = &Rc<Tiered>> {
        self.finished.iter().map(|(_, id)| &self.segments[id].tiered)
    }

    /// Returns the offset up to which readable segments cover `range` without a gap, starting at `range.start`.
    #[must_use]
    pub fn reach(&self, range: Range<Offset>, epochs: &EpochCache) -> Offset {
        let mut end = range.start;
        while end < range.end
            && let Some((_, next)) = self.at(end, epochs).filter(|(tiered, _)| tiered.segment.base <= end)
        {
            end = next;
        }
        end
    }

    /// Returns the segment that contains `offset`, and the offset up to which it matches the log. If the segments at
    /// `offset` were deleted, it returns the next one.
    ///
    /// `None` means that a segment should exist but the catalog has no metadata for it.
    #[must_use]
    pub fn at(&self, offset: Offset, epochs: &EpochCache) -> Option<(Rc<Tiered>, Offset)> {
        let agreed = |place: &(Offset, Uuid)| {
            let tiered = &self.segments[&place.1].tiered;
            agreed_end(&tiered.segment, epochs).map(|end| (tiered.clone(), end))
        };
        let before = self.finished.range(..=(offset, LAST_ID)).rev().find_map(agreed);
        let next = || self.finished.range((offset, LAST_ID)..).find_map(agreed);
        let is_over_deleted = |(next, _): &(Rc<Tiered>, Offset)| next.segment.base <= self.deleted_end;
        before.filter(|(_, end)| *end > offset).or_else(|| next().filter(is_over_deleted))
    }

    /// Returns the offset up to which the log with this epoch history has been copied.
    #[must_use]
    pub fn copied_end(&self, epochs: &EpochCache) -> Option<Offset> {
        self.readable().rev().find_map(|tiered| agreed_end(&tiered.segment, epochs))
    }

    /// Returns the offset below which other copies of the records may be deleted, for a log that ends at `log_end`.
    /// Returns zero if there is any doubt.
    #[must_use]
    pub fn surely_copied(&self, epochs: &EpochCache, log_end: Offset) -> Offset {
        let copied = if self.is_complete { self.copied_end(epochs) } else { None };
        // A segment that extends beyond the log end cannot be a copy of this log.
        copied.filter(|end| *end <= log_end).unwrap_or(Offset::ZERO)
    }

    /// Returns the segment with the latest leader epoch among those that contain `offset`. This serves a replica that
    /// has no epoch history yet.
    #[must_use]
    pub fn newest_at(&self, offset: Offset) -> Option<Rc<Tiered>> {
        let holds = self.readable().filter(|tiered| (tiered.segment.base..tiered.segment.next).contains(&offset));
        holds.max_by_key(|tiered| tiered.segment.epochs.last().map(|(epoch, _)| *epoch)).cloned()
    }

    /// Returns the segments that the leader must clean up: copies that started before `before` and never finished, and
    /// all unfinished deletions.
    pub fn left_over(&self, before: Duration) -> impl Iterator<Item = Rc<Tiered>> {
        let left = self.segments.values().filter(move |known| match known.state {
            SegmentState::CopyStarted => known.since < before,
            SegmentState::DeleteStarted => true,
            SegmentState::CopyFinished | SegmentState::DeleteFinished => false,
        });
        left.map(|known| known.tiered.clone()).collect::<Vec<_>>().into_iter()
    }

    /// Returns the number and total size of the segments that are due for deletion, because their deletion has started
    /// or because they end at or below `start`.
    #[must_use]
    pub fn to_delete(&self, start: Offset) -> (usize, u64) {
        let gone = self.segments.values().filter(|known| match known.state {
            SegmentState::CopyFinished => known.tiered.segment.next <= start,
            SegmentState::DeleteStarted => true,
            SegmentState::CopyStarted | SegmentState::DeleteFinished => false,
        });
        gone.fold((0, 0), |(count, bytes), known| (count + 1, bytes + u64::from(known.tiered.segment.length)))
    }

    /// Iterates over the IDs of the segments in any state.
    pub fn ids(&self) -> impl Iterator<Item = Uuid> + '_ {
        self.segments.keys().copied()
    }

    /// Whether a segment that ended at or after `end` was readable and has been deleted.
    #[must_use]
    pub fn has_deleted(&self, end: Offset) -> bool {
        end <= self.deleted_end
    }

    /// Whether the catalog has the segment, in any state.
    #[must_use]
    pub fn knows(&self, id: Uuid) -> bool {
        self.segments.contains_key(&id)
    }

    /// Returns when this broker learned of the segment's current state.
    #[must_use]
    pub fn since(&self, id: Uuid) -> Option<Duration> {
        self.segments.get(&id).map(|known| known.since)
    }

    /// Whether the deletion of the segment has started.
    #[must_use]
    pub fn is_being_deleted(&self, id: Uuid) -> bool {
        self.segments.get(&id).is_some_and(|known| known.state == SegmentState::DeleteStarted)
    }
}

/// Returns the offset up to which a segment matches a log with the given leader epochs, or `None` if no record matches.
///
/// A leader epoch and an offset identify a record. Offsets that the epoch cache no longer covers are assumed to match.
#[must_use]
pub fn agreed_end(segment: &TierSegment, epochs: &EpochCache) -> Option<Offset> {
    let ends = segment.epochs.iter().skip(1).map(|(_, start)| *start).chain([segment.next]);
    for ((epoch, start), end) in segment.epochs.iter().zip(ends) {
        if epochs.epoch_at(*start).is_some_and(|known| known != *epoch) {
            return Some(*start).filter(|end| *end > segment.base);
        }
        let later =
            epochs.entries().iter().find(|entry| *start < entry.start && entry.start < end && entry.epoch != *epoch);
        if let Some(later) = later {
            return Some(later.start);
        }
    }
    Some(segment.next)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::BrokerId;
    use sakia_remote::tiered::{Copied, SegmentChange};

    use super::*;

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    fn begun(number: u8, base: i64, next: i64, epoch: i32) -> TierEvent {
        TierEvent::Begun(TierSegment {
            id: id(number),
            base: Offset::new(base),
            next: Offset::new(next),
            epochs: vec![(LeaderEpoch::new(epoch), Offset::new(base))],
            max_timestamp_ms: -1,
            length: 10,
            broker: BrokerId::new(1),
        })
    }

    fn changed(number: u8, state: SegmentState) -> TierEvent {
        let copied = (state == SegmentState::CopyFinished).then_some(Copied { length: 9, contents_length: 70 });
        TierEvent::Changed(SegmentChange { id: id(number), state, copied, broker: BrokerId::new(1) })
    }

    fn fed(events: &[TierEvent]) -> TierIndex {
        let mut index = TierIndex::default();
        for (event, at) in events.iter().zip(0..) {
            index.take(Offset::new(at), event, Duration::ZERO);
            index.read_to(Offset::new(at + 1), None, Offset::new(i64::try_from(events.len()).unwrap()));
        }
        index
    }

    use SegmentState::{CopyFinished, DeleteFinished, DeleteStarted};

    #[test]
    fn segment_is_readable_only_between_copy_and_deletion() {
        let all = [begun(1, 0, 10, 0), changed(1, CopyFinished), changed(1, DeleteStarted), changed(1, DeleteFinished)];
        let readable: Vec<usize> = (0..=4).map(|taken| fed(&all[..taken]).readable().count()).collect();
        assert_eq!(readable, [0, 0, 1, 0, 0]);
        assert!(fed(&all).is_empty() && fed(&all).is_complete());
        let to_delete = |taken, start| fed(&all[..taken]).to_delete(Offset::new(start));
        assert_eq!(
            (to_delete(2, 9), to_delete(2, 10)),
            ((0, 0), (1, 9)),
            "a segment is due once the log starts at its end"
        );
        assert_eq!(
            (to_delete(3, 0), to_delete(4, 10)),
            ((1, 9), (0, 0)),
            "a segment is due until its deletion finishes"
        );
    }

    #[test]
    fn invalid_and_duplicate_events_change_nothing() {
        let mut index = fed(&[begun(1, 0, 10, 0), changed(1, CopyFinished)]);
        let mut take = |event: TierEvent| index.take(Offset::new(9), &event, Duration::ZERO);
        assert_eq!(take(begun(1, 0, 10, 0)), Taken::Known);
        assert_eq!(take(changed(1, CopyFinished)), Taken::Known);
        assert_eq!(take(changed(1, DeleteFinished)), Taken::Odd);
        assert_eq!(take(changed(2, CopyFinished)), Taken::Odd);
        assert_eq!(
            index.take(Offset::new(1), &changed(1, DeleteStarted), Duration::ZERO),
            Taken::Known,
            "the offset was already consumed"
        );
        assert_eq!(index.readable().count(), 1);
    }

    #[test]
    fn last_epoch_changes_only_when_position_advances() {
        let mut index = TierIndex::default();
        let mut read = |next, epoch: Option<i32>| {
            index.read_to(Offset::new(next), epoch.map(LeaderEpoch::new), Offset::new(9));
            index.seen_epoch().map(LeaderEpoch::get)
        };
        let epochs = [read(3, Some(1)), read(3, None), read(2, Some(0)), read(5, Some(4))];
        assert_eq!(epochs, [Some(1), Some(1), Some(1), Some(4)]);
    }

    #[test]
    fn lookup_finds_containing_segment_or_skips_deleted_ones() {
        let mut index = fed(&[
            begun(1, 0, 10, 0),
            changed(1, CopyFinished),
            begun(2, 12, 20, 0),
            changed(2, CopyFinished),
            begun(3, 25, 30, 0),
            changed(3, CopyFinished),
        ]);
        let lacks = index.at(Offset::new(21), &EpochCache::of(&[(0, 0)]));
        assert!(lacks.is_none(), "a gap without a deletion event is missing metadata");
        for (at, event) in [(10, begun(4, 10, 12, 0)), (11, changed(4, CopyFinished)), (12, changed(4, DeleteStarted))]
        {
            index.take(Offset::new(at), &event, Duration::ZERO);
        }
        let epochs = EpochCache::of(&[(0, 0)]);
        let found = |offset| index.at(Offset::new(offset), &epochs).map(|(tiered, _)| tiered.segment.base.get());
        assert_eq!([0, 9, 10, 11, 19, 30].map(found), [Some(0), Some(0), Some(12), Some(12), Some(12), None]);
        assert_eq!(index.copied_end(&epochs), Some(Offset::new(30)));
    }

    #[test]
    fn diverged_segments_are_not_read() {
        let index = fed(&[
            begun(1, 0, 10, 0),
            changed(1, CopyFinished),
            begun(2, 10, 30, 0),
            changed(2, CopyFinished),
            begun(3, 10, 25, 3),
            changed(3, CopyFinished),
        ]);
        let found = |offset, starts: &[(i32, i64)]| {
            let (tiered, end) = index.at(Offset::new(offset), &EpochCache::of(starts))?;
            Some((tiered.segment.id, end.get()))
        };
        let lineage = [(0, 0), (3, 10)];
        assert_eq!(found(12, &lineage), Some((id(3), 25)));
        assert_eq!(index.copied_end(&EpochCache::of(&lineage)), Some(Offset::new(25)));
        assert_eq!(index.newest_at(Offset::new(24)).map(|tiered| tiered.segment.id), Some(id(3)));
        assert_eq!(found(12, &[(0, 0)]), Some((id(2), 30)));
        assert_eq!(
            found(12, &[(0, 0), (7, 15)]),
            Some((id(2), 15)),
            "the segment is read up to the point of divergence"
        );
        assert_eq!(found(15, &[(0, 0), (7, 15)]), None);
        assert_eq!(found(5, &[(3, 12)]), Some((id(1), 10)), "offsets before the epoch cache are assumed to match");
    }

    #[test]
    fn copy_beyond_log_end_allows_no_deletion() {
        let all = [begun(1, 0, 10, 0), changed(1, CopyFinished), begun(2, 10, 30, 0), changed(2, CopyFinished)];
        let mut index = fed(&all);
        let copied = |index: &TierIndex, end| index.surely_copied(&EpochCache::of(&[(0, 0)]), Offset::new(end)).get();
        assert_eq!([31, 30, 29, 10].map(|end| copied(&index, end)), [30, 30, 0, 0]);
        index.falls_behind();
        assert_eq!(copied(&index, 30), 0, "an incomplete catalog may have missed a deletion");
    }

    #[test]
    fn abandoned_copy_is_reported_after_grace_period() {
        let mut index = fed(&[begun(1, 0, 10, 0)]);
        index.take(Offset::new(5), &begun(2, 10, 20, 0), Duration::from_secs(100));
        let left = |index: &TierIndex, before| {
            index.left_over(Duration::from_secs(before)).map(|tiered| tiered.segment.id).collect::<Vec<_>>()
        };
        assert_eq!(left(&index, 50), [id(1)]);
        index.take(Offset::new(6), &changed(2, DeleteStarted), Duration::from_secs(101));
        assert_eq!(left(&index, 0), [id(2)]);
    }
}
