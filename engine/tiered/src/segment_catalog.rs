//! The remote segments of one partition, built from the events in `__remote_log_metadata`. This module performs no I/O.
//!
//! Invariants:
//! - A segment is readable only after its copy has finished and before its deletion has started.
//! - A segment is read only as far as it matches the log's leader epoch history. After an unclean election, the store
//!   may have records that no replica has any more.
//! - Segments can overlap, because the event of a deposed leader can arrive late. A segment never hides the records of
//!   another.
//! - Events are applied once, in offset order. An event for an unknown segment or with an invalid state transition
//!   changes nothing, so replaying the topic gives the same catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset, Uuid};
use sakia_remote::tiered::{RemoteLogEvent, RemoteSegmentMetadata, SegmentState};
use sakia_replica::partition::remote_reader::TimestampEstimate;

/// A segment in tiered storage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemoteSegment {
    pub metadata: RemoteSegmentMetadata,
    /// The size of the manifest object in bytes, or 0 until the copy has finished.
    pub manifest_length: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApplyOutcome {
    Applied,
    Duplicate,
    /// The event refers to an unknown segment or is an invalid state transition.
    Invalid,
}

struct CatalogEntry {
    remote: Rc<RemoteSegment>,
    state: SegmentState,
    /// When this broker learned of the current state.
    state_since: Duration,
}

#[derive(Default)]
pub struct SegmentCatalog {
    segments: BTreeMap<Uuid, CatalogEntry>,
    /// The readable segments, ordered by base offset and then by end offset.
    finished: BTreeSet<(Offset, Offset, Uuid)>,
    /// The readable segments, ordered by end offset.
    finished_by_end: BTreeSet<(Offset, Uuid)>,
    /// The highest end offset of a segment that was readable and has been deleted.
    deleted_end: Offset,
    next_offset: Offset,
    /// The leader epoch in which the event before `next_offset` was written to the metadata topic, if it is known.
    last_epoch: Option<LeaderEpoch>,
    is_complete: bool,
}

impl SegmentCatalog {
    /// The offset of the next event to apply from the metadata partition.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// The leader epoch of the last consumed event, which reveals whether the metadata partition has since been
    /// truncated.
    pub fn last_epoch(&self) -> Option<LeaderEpoch> {
        self.last_epoch
    }

    /// Whether the catalog has caught up with the metadata partition's high watermark at least once.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The number of segments in any state.
    pub fn len(&self) -> usize {
        self.segments.len()
    }

    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Records that all events below `next` have been consumed, the last of them from leader epoch `epoch`. `end` is
    /// the high watermark of the metadata partition.
    pub fn advance_to(&mut self, next: Offset, epoch: Option<LeaderEpoch>, end: Offset) {
        if next > self.next_offset {
            self.next_offset = next;
            self.last_epoch = epoch;
        }
        self.is_complete |= self.next_offset >= end;
    }

    /// Marks the catalog as incomplete, because the metadata topic was not consumed for a while.
    pub fn mark_incomplete(&mut self) {
        self.is_complete = false;
    }

    /// Applies the event at offset `at` of the metadata partition, unless that offset has already been consumed.
    pub fn apply(&mut self, at: Offset, event: &RemoteLogEvent, now: Duration) -> ApplyOutcome {
        if at < self.next_offset {
            return ApplyOutcome::Duplicate;
        }
        match event {
            // The partition was deleted. Its segments are no longer read, and must not be reported as missing.
            RemoteLogEvent::PartitionDeleted { .. } => {
                self.segments.clear();
                self.finished.clear();
                self.finished_by_end.clear();
                ApplyOutcome::Applied
            }
            RemoteLogEvent::SegmentAdded(segment) if !self.segments.contains_key(&segment.id) => {
                let remote = Rc::new(RemoteSegment { metadata: segment.clone(), manifest_length: 0 });
                let entry = CatalogEntry { remote, state: SegmentState::CopyStarted, state_since: now };
                self.segments.insert(segment.id, entry);
                ApplyOutcome::Applied
            }
            RemoteLogEvent::SegmentAdded(_) => ApplyOutcome::Duplicate,
            RemoteLogEvent::SegmentUpdated(change) => {
                let Some(entry) = self.segments.get_mut(&change.id) else { return ApplyOutcome::Invalid };
                if entry.state == change.state {
                    return ApplyOutcome::Duplicate;
                }
                let has_sizes = change.state != SegmentState::CopyFinished || change.copied.is_some();
                if !entry.state.can_transition_to(change.state) || !has_sizes {
                    return ApplyOutcome::Invalid;
                }
                entry.state = change.state;
                entry.state_since = now;
                if let Some(copied) = change.copied {
                    let segment = RemoteSegmentMetadata { length: copied.length, ..entry.remote.metadata.clone() };
                    entry.remote =
                        Rc::new(RemoteSegment { metadata: segment, manifest_length: copied.manifest_length });
                }
                let RemoteSegmentMetadata { id, base, next, .. } = entry.remote.metadata;
                if change.state == SegmentState::CopyFinished {
                    self.finished.insert((base, next, id));
                    self.finished_by_end.insert((next, id));
                } else if self.finished.remove(&(base, next, id)) {
                    self.finished_by_end.remove(&(next, id));
                    self.deleted_end = self.deleted_end.max(next);
                }
                if change.state == SegmentState::DeleteFinished {
                    self.segments.remove(&change.id);
                }
                ApplyOutcome::Applied
            }
        }
    }

    /// Iterates over the readable segments in base offset order.
    pub fn readable(&self) -> impl DoubleEndedIterator<Item = &Rc<RemoteSegment>> {
        self.finished.iter().map(|(_, _, id)| &self.segments[id].remote)
    }

    /// Returns the offset up to which readable segments cover `range` without a gap, starting at `range.start`.
    pub fn contiguous_end(&self, range: Range<Offset>, epochs: &EpochCache) -> Offset {
        let mut end = range.start;
        while end < range.end
            && let Some((_, next)) = self.find(end, epochs).filter(|(remote, _)| remote.metadata.base <= end)
        {
            end = next;
        }
        end
    }

    /// Returns the segment that contains `offset`, and the offset up to which it matches the log. If the segments at
    /// `offset` were deleted, it returns the next one.
    ///
    /// `None` means that a segment should exist but the catalog has no metadata for it.
    pub fn find(&self, offset: Offset, epochs: &EpochCache) -> Option<(Rc<RemoteSegment>, Offset)> {
        let with_valid_end = |(_, _, id): &(Offset, Offset, Uuid)| {
            let remote = &self.segments[id].remote;
            matching_end_offset(&remote.metadata, epochs).map(|end| (remote.clone(), end))
        };
        let first_after = (offset.next(), Offset::ZERO, Uuid::ZERO);
        let containing = self.finished.range(..first_after).rev().filter(|(_, next, _)| *next > offset);
        let found = containing.filter_map(with_valid_end).find(|(_, end)| *end > offset);
        let next = || self.finished.range(first_after..).find_map(with_valid_end);
        let is_over_deleted = |(next, _): &(Rc<RemoteSegment>, Offset)| next.metadata.base <= self.deleted_end;
        found.or_else(|| next().filter(is_over_deleted))
    }

    /// Estimates the timestamp (ms) of the record at `offset`, as if the records of its segment had arrived evenly
    /// since the end of the previous one. In the first segment, the result is that segment's largest timestamp.
    pub fn estimate_timestamp(&self, offset: Offset, epochs: &EpochCache) -> Option<TimestampEstimate> {
        let (segment, _) = self.find(offset, epochs)?;
        let RemoteSegmentMetadata { base, next, max_timestamp_ms: end_ms, .. } = segment.metadata;
        let previous = base.previous().and_then(|last| self.find(last, epochs));
        let start_ms = previous.map_or(end_ms, |(previous, _)| previous.metadata.max_timestamp_ms.min(end_ms));
        let remaining = next.get() - 1 - offset.max(base).get();
        let earlier_ms = end_ms.saturating_sub(start_ms).saturating_mul(remaining) / (next.get() - base.get()).max(1);
        Some(TimestampEstimate { timestamp_ms: end_ms - earlier_ms, is_upper_bound: start_ms == end_ms })
    }

    /// Returns the offset up to which the log with this epoch history has been copied.
    pub fn copied_end(&self, epochs: &EpochCache) -> Option<Offset> {
        let mut segments = self.readable().rev().map(|remote| &remote.metadata);
        let (last, end) = segments.find_map(|segment| Some((segment, matching_end_offset(segment, epochs)?)))?;
        // The last segment can lie within a longer one. Where the epoch cache cannot confirm that one, it belongs to
        // this log if the two agree on a record.
        let last_record = end.previous()?;
        let confirmed_end = |segment: &RemoteSegmentMetadata| {
            let end = matching_end_offset(segment, epochs)?;
            let is_confirmed = epochs.epoch_at(end.previous()?).is_some();
            (is_confirmed || epoch_at(segment, last_record) == epoch_at(last, last_record)).then_some(end)
        };
        let longer = self.finished_by_end.range((end.next(), Uuid::ZERO)..);
        longer.filter_map(|(_, id)| confirmed_end(&self.segments[id].remote.metadata)).chain([end]).max()
    }

    /// Like [`Self::copied_end`], but zero while the catalog is incomplete, because it may have missed a deletion.
    pub fn confirmed_copied_end(&self, epochs: &EpochCache) -> Offset {
        self.copied_end(epochs).filter(|_| self.is_complete).unwrap_or(Offset::ZERO)
    }

    /// Returns the segment with the latest leader epoch among those that contain `offset`. This serves a replica that
    /// has no epoch history yet.
    pub fn find_latest_epoch(&self, offset: Offset) -> Option<Rc<RemoteSegment>> {
        let containing =
            self.readable().filter(|remote| (remote.metadata.base..remote.metadata.next).contains(&offset));
        containing.max_by_key(|remote| remote.metadata.epochs.last().map(|(epoch, _)| *epoch)).cloned()
    }

    /// Returns the segments that the leader must clean up: copies that started before `before` and never finished, and
    /// all unfinished deletions.
    pub fn unfinished(&self, before: Duration) -> impl Iterator<Item = Rc<RemoteSegment>> {
        let unfinished = self.segments.values().filter(move |entry| match entry.state {
            SegmentState::CopyStarted => entry.state_since < before,
            SegmentState::DeleteStarted => true,
            SegmentState::CopyFinished | SegmentState::DeleteFinished => false,
        });
        unfinished.map(|entry| entry.remote.clone())
    }

    /// Returns the number and total size of the segments that are due for deletion, because their deletion has started
    /// or because they end at or below `start`.
    pub fn delete_lag(&self, start: Offset) -> (usize, u64) {
        let due = self.segments.values().filter(|entry| match entry.state {
            SegmentState::CopyFinished => entry.remote.metadata.next <= start,
            SegmentState::DeleteStarted => true,
            SegmentState::CopyStarted | SegmentState::DeleteFinished => false,
        });
        due.fold((0, 0), |(count, bytes), entry| (count + 1, bytes + u64::from(entry.remote.metadata.length)))
    }

    /// Iterates over the IDs of the segments in any state.
    pub fn ids(&self) -> impl Iterator<Item = Uuid> + '_ {
        self.segments.keys().copied()
    }

    /// Whether a segment that ended at or after `end` was readable and has been deleted.
    pub fn has_deleted(&self, end: Offset) -> bool {
        end <= self.deleted_end
    }

    /// Whether the catalog has the segment, in any state.
    pub fn contains(&self, id: Uuid) -> bool {
        self.segments.contains_key(&id)
    }

    /// Returns when this broker learned of the segment's current state.
    pub fn state_since(&self, id: Uuid) -> Option<Duration> {
        self.segments.get(&id).map(|entry| entry.state_since)
    }

    pub fn is_being_deleted(&self, id: Uuid) -> bool {
        self.segments.get(&id).is_some_and(|entry| entry.state == SegmentState::DeleteStarted)
    }
}

/// Returns the leader epoch in which an offset of a segment was written.
fn epoch_at(segment: &RemoteSegmentMetadata, offset: Offset) -> Option<LeaderEpoch> {
    segment.epochs.iter().rev().find(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch)
}

/// Returns the offset up to which a segment matches a log with the given leader epochs, or `None` if no record matches.
///
/// A leader epoch and an offset identify a record. Offsets that the epoch cache no longer covers are assumed to match.
pub fn matching_end_offset(segment: &RemoteSegmentMetadata, epochs: &EpochCache) -> Option<Offset> {
    let ends = segment.epochs.iter().skip(1).map(|(_, start)| *start).chain([segment.next]);
    for ((epoch, start), end) in segment.epochs.iter().zip(ends) {
        if epochs.epoch_at(*start).is_some_and(|entry| entry != *epoch) {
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
    use sakia_remote::tiered::{CopiedSizes, SegmentUpdate};

    use super::*;

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    fn added(number: u8, base: i64, next: i64, epoch: i32) -> RemoteLogEvent {
        RemoteLogEvent::SegmentAdded(RemoteSegmentMetadata {
            id: id(number),
            base: Offset::new(base),
            next: Offset::new(next),
            epochs: vec![(LeaderEpoch::new(epoch), Offset::new(base))],
            max_timestamp_ms: -1,
            length: 10,
            broker: BrokerId::new(1),
        })
    }

    fn updated(number: u8, state: SegmentState) -> RemoteLogEvent {
        let copied = (state == SegmentState::CopyFinished).then_some(CopiedSizes { length: 9, manifest_length: 70 });
        RemoteLogEvent::SegmentUpdated(SegmentUpdate { id: id(number), state, copied, broker: BrokerId::new(1) })
    }

    fn catalog_of(events: &[RemoteLogEvent]) -> SegmentCatalog {
        let mut catalog = SegmentCatalog::default();
        for (event, at) in events.iter().zip(0..) {
            catalog.apply(Offset::new(at), event, Duration::ZERO);
            catalog.advance_to(Offset::new(at + 1), None, Offset::new(i64::try_from(events.len()).unwrap()));
        }
        catalog
    }

    use SegmentState::{CopyFinished, DeleteFinished, DeleteStarted};

    #[test]
    fn segment_is_readable_only_between_copy_and_deletion() {
        let all = [added(1, 0, 10, 0), updated(1, CopyFinished), updated(1, DeleteStarted), updated(1, DeleteFinished)];
        let readable: Vec<usize> = (0..=4).map(|applied| catalog_of(&all[..applied]).readable().count()).collect();
        assert_eq!(readable, [0, 0, 1, 0, 0]);
        assert!(catalog_of(&all).is_empty() && catalog_of(&all).is_complete());
        let delete_lag = |applied, start| catalog_of(&all[..applied]).delete_lag(Offset::new(start));
        assert_eq!(
            (delete_lag(2, 9), delete_lag(2, 10)),
            ((0, 0), (1, 9)),
            "a segment is due once the log starts at its end"
        );
        assert_eq!(
            (delete_lag(3, 0), delete_lag(4, 10)),
            ((1, 9), (0, 0)),
            "a segment is due until its deletion finishes"
        );
    }

    #[test]
    fn invalid_and_duplicate_events_change_nothing() {
        let mut catalog = catalog_of(&[added(1, 0, 10, 0), updated(1, CopyFinished)]);
        let mut apply = |event: RemoteLogEvent| catalog.apply(Offset::new(9), &event, Duration::ZERO);
        assert_eq!(apply(added(1, 0, 10, 0)), ApplyOutcome::Duplicate);
        assert_eq!(apply(updated(1, CopyFinished)), ApplyOutcome::Duplicate);
        assert_eq!(apply(updated(1, DeleteFinished)), ApplyOutcome::Invalid);
        assert_eq!(apply(updated(2, CopyFinished)), ApplyOutcome::Invalid);
        assert_eq!(
            catalog.apply(Offset::new(1), &updated(1, DeleteStarted), Duration::ZERO),
            ApplyOutcome::Duplicate,
            "the offset was already consumed"
        );
        assert_eq!(catalog.readable().count(), 1);
    }

    #[test]
    fn last_epoch_changes_only_when_position_advances() {
        let mut catalog = SegmentCatalog::default();
        let mut read = |next, epoch: Option<i32>| {
            catalog.advance_to(Offset::new(next), epoch.map(LeaderEpoch::new), Offset::new(9));
            catalog.last_epoch().map(LeaderEpoch::get)
        };
        let epochs = [read(3, Some(1)), read(3, None), read(2, Some(0)), read(5, Some(4))];
        assert_eq!(epochs, [Some(1), Some(1), Some(1), Some(4)]);
    }

    #[test]
    fn lookup_finds_containing_segment_or_skips_deleted_ones() {
        let mut catalog = catalog_of(&[
            added(1, 0, 10, 0),
            updated(1, CopyFinished),
            added(2, 12, 20, 0),
            updated(2, CopyFinished),
            added(3, 25, 30, 0),
            updated(3, CopyFinished),
        ]);
        let missing = catalog.find(Offset::new(21), &EpochCache::of(&[(0, 0)]));
        assert!(missing.is_none(), "a gap without a deletion event is missing metadata");
        for (at, event) in [(10, added(4, 10, 12, 0)), (11, updated(4, CopyFinished)), (12, updated(4, DeleteStarted))]
        {
            catalog.apply(Offset::new(at), &event, Duration::ZERO);
        }
        let epochs = EpochCache::of(&[(0, 0)]);
        let found = |offset| catalog.find(Offset::new(offset), &epochs).map(|(remote, _)| remote.metadata.base.get());
        assert_eq!([0, 9, 10, 11, 19, 30].map(found), [Some(0), Some(0), Some(12), Some(12), Some(12), None]);
        assert_eq!(catalog.copied_end(&epochs), Some(Offset::new(30)));
    }

    #[test]
    fn timestamp_is_interpolated_from_the_end_of_the_previous_segment() {
        let ending_at = |number, base, max_timestamp_ms| {
            let RemoteLogEvent::SegmentAdded(segment) = added(number, base, base + 10, 0) else { unreachable!() };
            let segment = RemoteSegmentMetadata { max_timestamp_ms, ..segment };
            [RemoteLogEvent::SegmentAdded(segment), updated(number, CopyFinished)]
        };
        let catalog = catalog_of(&[ending_at(1, 0, 1_000), ending_at(2, 10, 2_000), ending_at(3, 20, 500)].concat());
        let estimate = |offset| catalog.estimate_timestamp(Offset::new(offset), &EpochCache::of(&[(0, 0)]));
        let estimates = [0, 10, 14, 19, 20].map(|offset| estimate(offset).unwrap());
        assert_eq!(estimates.map(|it| it.timestamp_ms), [1_000, 1_100, 1_500, 2_000, 500]);
        assert_eq!(estimates.map(|it| it.is_upper_bound), [true, false, false, false, true]);
        assert_eq!(estimate(30), None);
    }

    #[test]
    fn diverged_segments_are_not_read() {
        let catalog = catalog_of(&[
            added(1, 0, 10, 0),
            updated(1, CopyFinished),
            added(2, 10, 30, 0),
            updated(2, CopyFinished),
            added(3, 10, 25, 3),
            updated(3, CopyFinished),
        ]);
        let found = |offset, starts: &[(i32, i64)]| {
            let (remote, end) = catalog.find(Offset::new(offset), &EpochCache::of(starts))?;
            Some((remote.metadata.id, end.get()))
        };
        let lineage = [(0, 0), (3, 10)];
        assert_eq!(found(12, &lineage), Some((id(3), 25)));
        assert_eq!(catalog.copied_end(&EpochCache::of(&lineage)), Some(Offset::new(25)));
        assert_eq!(catalog.find_latest_epoch(Offset::new(24)).map(|remote| remote.metadata.id), Some(id(3)));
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
    fn late_copy_of_a_deposed_leader_hides_no_records() {
        let epochs = EpochCache::of(&[(0, 0)]);
        let with_late = |number, base| {
            let late = [added(number, base, 5, 0), updated(number, CopyFinished)];
            catalog_of(&[[added(2, 0, 30, 0), updated(2, CopyFinished)], late].concat())
        };
        for number in [1, 3] {
            for base in [0, 2] {
                assert_eq!(with_late(number, base).copied_end(&epochs), Some(Offset::new(30)));
                let end = with_late(number, base).contiguous_end(Offset::ZERO..Offset::new(99), &epochs);
                assert_eq!(end, Offset::new(30));
            }
        }
    }

    #[test]
    fn longer_segment_counts_as_copied_only_while_it_is_readable_and_of_the_same_log() {
        let long = [added(1, 0, 30, 0), updated(1, CopyFinished)];
        let copied_end = |later: &[RemoteLogEvent]| {
            catalog_of(&[&long, later].concat()).copied_end(&EpochCache::default()).map(Offset::get)
        };
        assert_eq!(copied_end(&[added(2, 12, 25, 3), updated(2, CopyFinished)]), Some(25));
        assert_eq!(copied_end(&[added(2, 12, 25, 0), updated(2, CopyFinished)]), Some(30));
        assert_eq!(copied_end(&[added(2, 12, 25, 0), updated(2, CopyFinished), updated(1, DeleteStarted)]), Some(25));

        let RemoteLogEvent::SegmentAdded(mut long) = added(1, 0, 30, 0) else { unreachable!() };
        long.epochs.push((LeaderEpoch::new(2), Offset::new(15)));
        let long = [RemoteLogEvent::SegmentAdded(long), updated(1, CopyFinished)];
        let catalog = catalog_of(&[long, [added(2, 12, 25, 0), updated(2, CopyFinished)]].concat());
        assert_eq!(catalog.copied_end(&EpochCache::of(&[(2, 20)])), Some(Offset::new(30)), "after DeleteRecords");
    }

    #[test]
    fn incomplete_catalog_confirms_no_copy() {
        let all = [added(1, 0, 10, 0), updated(1, CopyFinished), added(2, 10, 30, 0), updated(2, CopyFinished)];
        let mut catalog = catalog_of(&all);
        let epochs = EpochCache::of(&[(0, 0)]);
        assert_eq!(catalog.confirmed_copied_end(&epochs), Offset::new(30));
        catalog.mark_incomplete();
        assert_eq!(catalog.confirmed_copied_end(&epochs), Offset::ZERO);
    }

    #[test]
    fn abandoned_copy_is_reported_after_grace_period() {
        let mut catalog = catalog_of(&[added(1, 0, 10, 0)]);
        catalog.apply(Offset::new(5), &added(2, 10, 20, 0), Duration::from_secs(100));
        let unfinished = |catalog: &SegmentCatalog, before| {
            catalog.unfinished(Duration::from_secs(before)).map(|remote| remote.metadata.id).collect::<Vec<_>>()
        };
        assert_eq!(unfinished(&catalog, 50), [id(1)]);
        catalog.apply(Offset::new(6), &updated(2, DeleteStarted), Duration::from_secs(101));
        assert_eq!(unfinished(&catalog, 0), [id(2)]);
    }
}
