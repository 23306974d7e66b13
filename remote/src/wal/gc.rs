//! Selects expired WAL objects for deletion.
//!
//! With `remote.wal.ack=replica`, an object is never the only copy of a record, so it can be deleted once it is older
//! than `remote.wal.retention.ms` (R22). A follower that is too late receives a 404 and falls back to direct
//! replication. No object is deleted before the retention time has passed. This module performs no I/O.
//!
//! - The current stream is tracked as ranges of sequence numbers, one per second, rather than as keys. A PUT with an
//!   unknown outcome falls into one of these ranges and is deleted with it. The caller supplies times from a monotonic
//!   clock.
//! - Streams from this broker's earlier broker epochs are found by listing, and aged by the bucket's timestamps. The
//!   broker chosen by [`elect_collector`] does the same for the streams of inactive brokers (R23). Listing also finds
//!   objects whose PUT completed after their key had been deleted.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use sakia_protocol::ids::BrokerId;
use usize_cast::FromUsize;

use crate::key::{KeySpace, ObjectKey, StreamId};
use crate::limits::{AGE_MARKS_MAX, DELETE_KEYS_MAX};
use crate::request::{ListedObject, Listing, More};

/// The time span covered by one [`AgeMark`], in milliseconds.
const MARK_INTERVAL_MS: i64 = 1000;

/// A range of sequence numbers of the current stream whose uploads all started at or before `newest_ms`.
#[derive(Debug)]
struct AgeMark {
    newest_ms: i64,
    first_ms: i64,
    sequences: Range<u64>,
}

/// Tracks the age of the objects in the current stream and plans their deletion.
#[derive(Debug)]
pub struct GcPlanner {
    space: KeySpace,
    stream: StreamId,
    retention_ms: i64,
    marks: VecDeque<AgeMark>,
    /// All sequence numbers below this one have been deleted.
    deleted_below: u64,
}

impl GcPlanner {
    /// Creates a planner for a stream that has no objects yet.
    pub fn new(space: KeySpace, stream: StreamId, retention: Duration) -> Self {
        let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
        Self { space, stream, retention_ms, marks: VecDeque::new(), deleted_below: 0 }
    }

    /// Records that the upload of `sequence` started or finished at `now_ms`. Skipped sequence numbers are tracked too.
    pub fn record_upload(&mut self, sequence: u64, now_ms: i64) {
        let full = self.marks.len() >= AGE_MARKS_MAX;
        let Some(last) = self.marks.back_mut() else {
            self.marks.push_back(AgeMark { newest_ms: now_ms, first_ms: now_ms, sequences: sequence..sequence + 1 });
            return;
        };
        if sequence < last.sequences.end {
            last.newest_ms = last.newest_ms.max(now_ms);
            return;
        }
        let young = now_ms.saturating_sub(last.first_ms) < MARK_INTERVAL_MS;
        if young || full {
            last.newest_ms = last.newest_ms.max(now_ms);
            last.sequences.end = sequence + 1;
        } else {
            let first = last.sequences.end;
            self.marks.push_back(AgeMark { newest_ms: now_ms, first_ms: now_ms, sequences: first..sequence + 1 });
        }
    }

    /// Returns the oldest expired objects, limited to one delete request.
    ///
    /// The same objects are returned again until the caller reports success with [`Self::mark_deleted`].
    pub fn next_expired(&self, now_ms: i64) -> Option<Deletion> {
        let mark = self.marks.front()?;
        if now_ms.saturating_sub(mark.newest_ms) <= self.retention_ms {
            return None;
        }
        let through = mark.sequences.end.min(mark.sequences.start + u64::from_usize(DELETE_KEYS_MAX));
        let keys = (mark.sequences.start..through).map(|sequence| self.space.wal_object(self.stream, sequence));
        Some(Deletion { keys: keys.collect(), stream: self.stream, through })
    }

    /// Stops tracking the objects of a completed deletion. A deletion that belongs to an earlier stream is ignored.
    pub fn mark_deleted(&mut self, deletion: &Deletion) {
        if deletion.stream != self.stream {
            return;
        }
        self.deleted_below = self.deleted_below.max(deletion.through);
        while let Some(mark) = self.marks.front_mut() {
            if mark.sequences.end > deletion.through {
                mark.sequences.start = mark.sequences.start.max(deletion.through);
                return;
            }
            self.marks.pop_front();
        }
    }

    /// Returns the key prefix to list for [`Self::plan_orphan_deletion`]. It covers all brokers if this broker is the
    /// elected collector, and only this broker otherwise.
    pub fn orphan_scan_prefix(&self, active: &BTreeSet<BrokerId>) -> String {
        if elect_collector(&self.space, active) == Some(self.stream.broker) {
            self.space.wal_prefix()
        } else {
            self.space.broker_prefix(self.stream.broker)
        }
    }

    /// Selects the expired orphans in one page of a listing, and the key after which to continue.
    ///
    /// The listing skips streams that are cleaned up in another way, because they can span thousands of pages.
    pub fn plan_orphan_deletion(&self, page: &Listing, active: &BTreeSet<BrokerId>, now_ms: i64) -> OrphanDeletion {
        let is_orphan = |object: &&ListedObject| {
            self.space
                .parse_wal_object(&object.key)
                .is_some_and(|location| self.managed_prefix(location, active).is_none())
        };
        let mut orphans = page.objects.iter().filter(is_orphan).peekable();
        let has_orphans = orphans.peek().is_some();
        let expired = orphans.filter(|object| now_ms.saturating_sub(object.modified_ms) > self.retention_ms);
        let keys = expired.map(|object| object.key.clone()).take(DELETE_KEYS_MAX).collect();
        let last = if page.more == More::Yes { page.objects.last().map(|object| &object.key) } else { None };
        let next_after = last.map(|key| {
            let managed_prefix =
                self.space.parse_wal_object(key).and_then(|location| self.managed_prefix(location, active));
            managed_prefix.map_or_else(|| key.clone(), |prefix| ObjectKey::after_prefix(&prefix))
        });
        OrphanDeletion { keys, has_orphans, next_after }
    }

    /// Returns a key prefix to skip if the object is deleted by another active broker or through this broker's age
    /// marks. Returns `None` if the object is an orphan.
    fn managed_prefix(&self, (stream, sequence): (StreamId, u64), active: &BTreeSet<BrokerId>) -> Option<String> {
        if stream.broker != self.stream.broker {
            return active.contains(&stream.broker).then(|| self.space.broker_prefix(stream.broker));
        }
        let is_ahead = (stream.stream_epoch, sequence) >= (self.stream.stream_epoch, self.deleted_below);
        is_ahead.then(|| self.space.stream_prefix(stream))
    }
}

/// Chooses the active broker that deletes the objects of inactive brokers.
///
/// Rendezvous hashing keeps the choice mostly stable when other brokers join or leave.
pub fn elect_collector(space: &KeySpace, active: &BTreeSet<BrokerId>) -> Option<BrokerId> {
    active.iter().copied().max_by_key(|broker| (crc32c::crc32c(space.broker_prefix(*broker).as_bytes()), *broker))
}

/// A batch of expired objects of the current stream, for one delete request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deletion {
    pub keys: Vec<ObjectKey>,
    stream: StreamId,
    through: u64,
}

/// The result of examining one page of a listing for orphaned objects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OrphanDeletion {
    /// The keys of the expired orphans. The list may be empty.
    pub keys: Vec<ObjectKey>,
    /// Whether the page has any orphan, even one that has not expired yet.
    pub has_orphans: bool,
    /// The key after which the next page starts, or `None` if the listing is complete.
    pub next_after: Option<ObjectKey>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use sakia_protocol::ids::BrokerEpoch;

    const HOUR_MS: i64 = 3_600_000;

    fn stream(broker: i32, epoch: i64) -> StreamId {
        StreamId { broker: BrokerId::new(broker), stream_epoch: BrokerEpoch::new(epoch) }
    }

    fn planner() -> GcPlanner {
        GcPlanner::new(KeySpace::new("p", "i"), stream(1, 10), Duration::from_secs(3600))
    }

    #[test]
    fn deletes_nothing_before_retention_expires() {
        let mut planner = planner();
        for sequence in 0..100u64 {
            planner.record_upload(sequence, i64::try_from(sequence).unwrap() * 50);
        }
        assert_eq!(planner.next_expired(HOUR_MS), None);
        // The first mark covers sequence numbers 0..20 from the first second. The newest started at 950 ms.
        assert_eq!(planner.next_expired(HOUR_MS + 950), None);
        let deletion = planner.next_expired(HOUR_MS + 951).expect("due");
        assert_eq!(deletion.keys.len(), 20);
        assert_eq!(deletion.keys[0].as_str(), "p/i/wal/1/10/00000000000000000000");
        planner.mark_deleted(&deletion);
        assert_eq!(planner.next_expired(HOUR_MS + 951), None);
    }

    #[test]
    fn deletes_skipped_sequences_with_their_neighbours() {
        let mut planner = planner();
        planner.record_upload(0, 0);
        planner.record_upload(5, 2000);
        let mut deleted = Vec::new();
        while let Some(deletion) = planner.next_expired(HOUR_MS + 3000) {
            deleted.extend(deletion.keys.clone());
            planner.mark_deleted(&deletion);
        }
        assert_eq!(deleted.len(), 6, "0 and 1..=5");
    }

    #[test]
    fn ignores_completed_deletion_of_previous_stream() {
        let mut before = planner();
        before.record_upload(900, 0);
        let deletion = before.next_expired(2 * HOUR_MS).expect("due");
        let mut planner = GcPlanner::new(KeySpace::new("p", "i"), stream(1, 11), Duration::from_secs(3600));
        planner.record_upload(0, 2 * HOUR_MS);
        planner.record_upload(5, 2 * HOUR_MS + 2000);
        planner.mark_deleted(&deletion);
        let due = planner.next_expired(4 * HOUR_MS).expect("objects of the current stream still expire");
        assert_eq!(due.keys, [KeySpace::new("p", "i").wal_object(stream(1, 11), 0)]);
    }

    #[test]
    fn limits_keys_per_delete_request() {
        let mut planner = planner();
        planner.record_upload(2500, 0);
        planner.record_upload(4999, 1);
        let mut sizes = Vec::new();
        while let Some(deletion) = planner.next_expired(2 * HOUR_MS) {
            sizes.push(deletion.keys.len());
            planner.mark_deleted(&deletion);
        }
        assert_eq!(sizes, [1000, 1000, 500]);
    }

    fn brokers(ids: &[i32]) -> BTreeSet<BrokerId> {
        ids.iter().map(|id| BrokerId::new(*id)).collect()
    }

    fn listed(stream: StreamId, modified_ms: i64) -> ListedObject {
        ListedObject { key: KeySpace::new("p", "i").wal_object(stream, 1), length: 1, modified_ms }
    }

    #[test]
    fn deletes_expired_objects_of_earlier_epochs_and_inactive_brokers() {
        let space = KeySpace::new("p", "i");
        let foreign = ListedObject { key: ObjectKey::new("p/i/wal/1/strange"), length: 1, modified_ms: 0 };
        let [old, young, own] = [listed(stream(1, 9), 0), listed(stream(1, 8), HOUR_MS), listed(stream(1, 10), 0)];
        let objects = vec![old, young, own, listed(stream(2, 9), 0), listed(stream(3, 12), 0), foreign];
        let page = Listing { objects, more: More::No };
        let orphans = planner().plan_orphan_deletion(&page, &brokers(&[1, 2]), HOUR_MS + 1);
        assert_eq!(orphans.keys, [space.wal_object(stream(1, 9), 1), space.wal_object(stream(3, 12), 1)]);
        assert_eq!(orphans.next_after, None);
        let has_orphans = |stream| {
            let page = Listing { objects: vec![listed(stream, 0)], more: More::No };
            planner().plan_orphan_deletion(&page, &brokers(&[1, 2]), 0).has_orphans
        };
        assert_eq!([stream(1, 9), stream(1, 10), stream(2, 9)].map(has_orphans), [true, false, false]);
    }

    #[test]
    fn deletes_object_uploaded_after_its_key_was_deleted() {
        let mut planner = planner();
        planner.record_upload(1, 0);
        planner.record_upload(2, HOUR_MS);
        planner.mark_deleted(&planner.next_expired(HOUR_MS + 1).expect("first object should be expired"));
        let late = listed(stream(1, 10), 0);
        let marked = ListedObject { key: planner.space.wal_object(stream(1, 10), 2), ..late };
        let orphans =
            |objects| planner.plan_orphan_deletion(&Listing { objects, more: More::Yes }, &brokers(&[1]), HOUR_MS + 1);
        assert_eq!(orphans(vec![late.clone()]).next_after.as_ref(), Some(&late.key), "more late objects may follow");
        assert_eq!(orphans(vec![late.clone(), marked]).keys, [late.key]);
    }

    #[test]
    fn listing_skips_streams_that_are_cleaned_up_elsewhere() {
        let space = KeySpace::new("p", "i");
        let after = |last: StreamId| {
            let page = Listing { objects: vec![listed(last, 0)], more: More::Yes };
            planner()
                .plan_orphan_deletion(&page, &brokers(&[1, 2]), 0)
                .next_after
                .expect("listing should have another page")
        };
        assert_eq!(after(stream(1, 9)), space.wal_object(stream(1, 9), 1), "an earlier epoch is not skipped");
        assert_eq!(after(stream(3, 9)), space.wal_object(stream(3, 9), 1), "an inactive broker is not skipped");
        let after_own = after(stream(1, 10));
        assert!(
            space.wal_object(stream(1, 10), u64::MAX) < after_own && after_own < space.wal_object(stream(1, 11), 0)
        );
        let after_two = after(stream(2, 9));
        assert!(space.wal_object(stream(2, i64::MAX), u64::MAX) < after_two);
        assert!(after_two < space.wal_object(stream(20, 0), 0), "the keys of broker 20 sort after those of broker 2");
    }

    #[test]
    fn elects_one_collector_that_is_stable_when_other_brokers_leave() {
        let space = KeySpace::new("p", "i");
        let all = brokers(&[1, 2, 3, 4, 5]);
        let chosen = elect_collector(&space, &all).expect("a collector should be elected");
        for gone in all.iter().filter(|broker| **broker != chosen) {
            let rest = all.iter().copied().filter(|broker| broker != gone).collect();
            assert_eq!(elect_collector(&space, &rest), Some(chosen));
        }
        assert_eq!(elect_collector(&space, &BTreeSet::new()), None);
        let of = |broker| GcPlanner::new(space.clone(), stream(broker, 10), Duration::ZERO).orphan_scan_prefix(&all);
        let everything = (1..=5).filter(|broker| of(*broker) == "p/i/wal/").count();
        assert_eq!((everything, of(chosen.get())), (1, "p/i/wal/".to_owned()));
    }
}
