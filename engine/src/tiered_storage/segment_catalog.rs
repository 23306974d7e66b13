//! What one partition has in the slow store, as the events of `__remote_log_metadata` say. Pure.
//!
//! Invariant: a segment is read only between the end of its copy and the beginning of its deletion, and only if the partition's leaders
//! went on from it: after an unclean election the store may hold what no log has any more.
//! Events are taken in the order of their offsets, each once; what cannot be (an unknown segment, a state that does not follow) changes
//! nothing, so reading the topic again leads to the same.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset, Uuid};
use sakia_remote::tier::{SegmentState, TierEvent, TierSegment};

/// A segment that stands in the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tiered {
    /// The segment.
    pub segment: TierSegment,
    /// Length of the object that says which parts there are.
    pub contents_length: u32,
}

/// What became of an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taken {
    /// Something is different now.
    Changed,
    /// It was known.
    Known,
    /// It does not follow from what is known.
    Odd,
}

struct Known {
    tiered: Rc<Tiered>,
    state: SegmentState,
    /// When its state was learnt.
    since: Duration,
}

/// The segments of one partition.
pub struct TierIndex {
    segments: BTreeMap<Uuid, Known>,
    /// Those that may be read, by their first offset.
    finished: BTreeSet<(Offset, Uuid)>,
    /// Up to where segments that stood were deleted.
    deleted_end: Offset,
    seen: Offset,
    /// Leadership of the metadata topic that wrote the last event below `seen`, if that is known.
    seen_epoch: Option<LeaderEpoch>,
    is_complete: bool,
}

impl Default for TierIndex {
    /// Nothing was read yet.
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

/// Above every id.
pub(super) const LAST_ID: Uuid = Uuid::from_bytes([0xff; 16]);

impl TierIndex {
    /// Events of the metadata topic below this offset were taken.
    #[must_use]
    pub fn seen(&self) -> Offset {
        self.seen
    }

    /// In which epoch the last of them was written: it tells whether the topic still holds them.
    #[must_use]
    pub fn seen_epoch(&self) -> Option<LeaderEpoch> {
        self.seen_epoch
    }

    /// Whether every event was taken that there was when the topic was looked at.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Segments that are remembered, in whatever state.
    #[must_use]
    pub fn len(&self) -> usize {
        self.segments.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Everything below `next` was read, the last of it written in `epoch`, and the topic ended at `end` then.
    pub fn read_to(&mut self, next: Offset, epoch: Option<LeaderEpoch>, end: Offset) {
        if next > self.seen {
            (self.seen, self.seen_epoch) = (next, epoch);
        }
        self.is_complete |= self.seen >= end;
    }

    /// The topic was not looked at for some time.
    pub fn falls_behind(&mut self) {
        self.is_complete = false;
    }

    /// Takes the event that stands at an offset of the metadata topic, if it was not taken before.
    pub fn take(&mut self, at: Offset, event: &TierEvent, now: Duration) -> Taken {
        if at < self.seen {
            return Taken::Known;
        }
        match event {
            // Nobody reads it any more, and none of its segments is missing when its objects go.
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

    /// Those that may be read, by their first offset.
    pub fn readable(&self) -> impl DoubleEndedIterator<Item = &Rc<Tiered>> {
        self.finished.iter().map(|(_, id)| &self.segments[id].tiered)
    }

    /// Up to where all records of a range, from its start on, stand in segments that may be read.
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

    /// The segment that holds an offset, or else the next one where those between were deleted; and up to where the log agrees with it. `None`:
    /// nobody knows of a segment that must be there.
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

    /// Up to where the log was copied.
    #[must_use]
    pub fn copied_end(&self, epochs: &EpochCache) -> Option<Offset> {
        self.readable().rev().find_map(|tiered| agreed_end(&tiered.segment, epochs))
    }

    /// Up to where a log that ends at `log_end` was copied, for whoever deletes other copies of it: nothing where that is in doubt.
    #[must_use]
    pub fn surely_copied(&self, epochs: &EpochCache, log_end: Offset) -> Offset {
        let copied = if self.is_complete { self.copied_end(epochs) } else { None };
        // What claims to lie beyond the end of the log is no copy of it.
        copied.filter(|end| *end <= log_end).unwrap_or(Offset::ZERO)
    }

    /// The segment that holds an offset for somebody who does not know the leaderships yet: that of the latest.
    #[must_use]
    pub fn newest_at(&self, offset: Offset) -> Option<Rc<Tiered>> {
        let holds = self.readable().filter(|tiered| (tiered.segment.base..tiered.segment.next).contains(&offset));
        holds.max_by_key(|tiered| tiered.segment.epochs.last().map(|(epoch, _)| *epoch)).cloned()
    }

    /// Copies that were begun, and deletions, of which nothing was heard since `before`: whoever leads ends them.
    pub fn left_over(&self, before: Duration) -> impl Iterator<Item = Rc<Tiered>> {
        let left = self.segments.values().filter(move |known| match known.state {
            SegmentState::CopyStarted => known.since < before,
            SegmentState::DeleteStarted => true,
            SegmentState::CopyFinished | SegmentState::DeleteFinished => false,
        });
        left.map(|known| known.tiered.clone()).collect::<Vec<_>>().into_iter()
    }

    /// Number and bytes of segments that are to go and are not gone: their deletion was told, or they end at `start` or below.
    #[must_use]
    pub fn to_delete(&self, start: Offset) -> (usize, u64) {
        let gone = self.segments.values().filter(|known| match known.state {
            SegmentState::CopyFinished => known.tiered.segment.next <= start,
            SegmentState::DeleteStarted => true,
            SegmentState::CopyStarted | SegmentState::DeleteFinished => false,
        });
        gone.fold((0, 0), |(count, bytes), known| (count + 1, bytes + u64::from(known.tiered.segment.length)))
    }

    /// Every segment that is known, in whatever state.
    pub fn ids(&self) -> impl Iterator<Item = Uuid> + '_ {
        self.segments.keys().copied()
    }

    /// Whether segments that stood were deleted up to this offset.
    #[must_use]
    pub fn has_deleted(&self, end: Offset) -> bool {
        end <= self.deleted_end
    }

    /// Whether a segment is known, in whatever state.
    #[must_use]
    pub fn knows(&self, id: Uuid) -> bool {
        self.segments.contains_key(&id)
    }

    /// When the state of a segment was learnt.
    #[must_use]
    pub fn since(&self, id: Uuid) -> Option<Duration> {
        self.segments.get(&id).map(|known| known.since)
    }

    /// Whether the deletion of a segment was told.
    #[must_use]
    pub fn is_being_deleted(&self, id: Uuid) -> bool {
        self.segments.get(&id).is_some_and(|known| known.state == SegmentState::DeleteStarted)
    }
}

/// Up to where a log with these leaderships holds the segment's records, or held them: an epoch and an offset are one record. What the log
/// does not remember any more is believed. `None`: nothing of it.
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
    use sakia_remote::tier::{Copied, SegmentChange};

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
    fn a_segment_is_read_only_while_it_stands() {
        let all = [begun(1, 0, 10, 0), changed(1, CopyFinished), changed(1, DeleteStarted), changed(1, DeleteFinished)];
        let readable: Vec<usize> = (0..=4).map(|taken| fed(&all[..taken]).readable().count()).collect();
        assert_eq!(readable, [0, 0, 1, 0, 0]);
        assert!(fed(&all).is_empty() && fed(&all).is_complete());
        let to_delete = |taken, start| fed(&all[..taken]).to_delete(Offset::new(start));
        assert_eq!((to_delete(2, 9), to_delete(2, 10)), ((0, 0), (1, 9)), "from when the log starts behind it");
        assert_eq!((to_delete(3, 0), to_delete(4, 10)), ((1, 9), (0, 0)), "until it is gone");
    }

    #[test]
    fn events_that_do_not_follow_and_repeated_ones_change_nothing() {
        let mut index = fed(&[begun(1, 0, 10, 0), changed(1, CopyFinished)]);
        let mut take = |event: TierEvent| index.take(Offset::new(9), &event, Duration::ZERO);
        assert_eq!(take(begun(1, 0, 10, 0)), Taken::Known);
        assert_eq!(take(changed(1, CopyFinished)), Taken::Known);
        assert_eq!(take(changed(1, DeleteFinished)), Taken::Odd);
        assert_eq!(take(changed(2, CopyFinished)), Taken::Odd);
        assert_eq!(index.take(Offset::new(1), &changed(1, DeleteStarted), Duration::ZERO), Taken::Known, "long seen");
        assert_eq!(index.readable().count(), 1);
    }

    #[test]
    fn the_epoch_of_the_last_event_is_known_until_more_is_read() {
        let mut index = TierIndex::default();
        let mut read = |next, epoch: Option<i32>| {
            index.read_to(Offset::new(next), epoch.map(LeaderEpoch::new), Offset::new(9));
            index.seen_epoch().map(LeaderEpoch::get)
        };
        let epochs = [read(3, Some(1)), read(3, None), read(2, Some(0)), read(5, Some(4))];
        assert_eq!(epochs, [Some(1), Some(1), Some(1), Some(4)]);
    }

    #[test]
    fn an_offset_leads_to_its_segment_or_over_deleted_ones_to_the_next() {
        let mut index = fed(&[
            begun(1, 0, 10, 0),
            changed(1, CopyFinished),
            begun(2, 12, 20, 0),
            changed(2, CopyFinished),
            begun(3, 25, 30, 0),
            changed(3, CopyFinished),
        ]);
        let lacks = index.at(Offset::new(21), &EpochCache::of(&[(0, 0)]));
        assert!(lacks.is_none(), "something must be there, and nobody has said that it was deleted");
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
    fn what_later_leaders_did_not_build_on_is_not_read() {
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
        assert_eq!(found(12, &[(0, 0), (7, 15)]), Some((id(2), 15)), "as far as the log goes on as it does");
        assert_eq!(found(15, &[(0, 0), (7, 15)]), None);
        assert_eq!(found(5, &[(3, 12)]), Some((id(1), 10)), "what is not remembered is believed");
    }

    #[test]
    fn a_copy_that_reaches_beyond_the_log_lets_nothing_be_deleted() {
        let all = [begun(1, 0, 10, 0), changed(1, CopyFinished), begun(2, 10, 30, 0), changed(2, CopyFinished)];
        let mut index = fed(&all);
        let copied = |index: &TierIndex, end| index.surely_copied(&EpochCache::of(&[(0, 0)]), Offset::new(end)).get();
        assert_eq!([31, 30, 29, 10].map(|end| copied(&index, end)), [30, 30, 0, 0]);
        index.falls_behind();
        assert_eq!(copied(&index, 30), 0, "it may have been deleted since");
    }

    #[test]
    fn a_copy_that_nobody_ends_is_left_over_after_a_while() {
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
