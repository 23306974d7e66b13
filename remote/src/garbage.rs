//! Which objects a broker deletes, by age: its own, and one broker also those of brokers that are gone. Pure.
//!
//! Path: finished objects and listings of older streams → here → delete requests of up to 1000 keys.
//! Rule: R22. In `replica` mode an object is never the only copy of a record, so age alone decides
//! (`remote.wal.retention.ms`); a reader that comes late gets 404 and falls back to bytes.
//! - The running stream is remembered as age marks (one per second), not as names: a put whose outcome never became
//!   known lies between two marks and is deleted with them. Their clock is the caller's, who takes one that is never set.
//! - Streams of this broker's earlier epochs are found by listing and aged by the bucket's own clock; so are the streams of brokers
//!   that are not active, by the one that [`cleaner`] picks (R23). That listing also finds what a store put only after its name was deleted.
//!
//! Invariant: nothing is deleted before it is older than the retention.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use sakia_protocol::ids::BrokerId;

use crate::key::{KeySpace, ObjectKey, StreamId};
use crate::limits::{AGE_MARKS_MAX, DELETE_KEYS_MAX};
use crate::store::{ListedObject, Listing, More};

/// Sequences are marked once per so many milliseconds.
const MARK_EVERY_MS: i64 = 1000;

/// Sequences of the running stream, all of them begun no later than `newest_ms`.
#[derive(Debug)]
struct Mark {
    newest_ms: i64,
    first_ms: i64,
    sequences: Range<u64>,
}

/// Ages of the running stream's objects.
#[derive(Debug)]
pub struct Garbage {
    space: KeySpace,
    stream: StreamId,
    retention_ms: i64,
    marks: VecDeque<Mark>,
    /// The marks have had all sequences below this one deleted.
    deleted_below: u64,
}

impl Garbage {
    /// Nothing yet to delete.
    #[must_use]
    pub fn new(space: KeySpace, stream: StreamId, retention: Duration) -> Self {
        Self { space, stream, retention_ms: millis(retention), marks: VecDeque::new(), deleted_below: 0 }
    }

    /// Notes that the put of `sequence` began or ended at `now_ms`. Sequences ascend; gaps are filled.
    pub fn note(&mut self, sequence: u64, now_ms: i64) {
        let full = self.marks.len() >= AGE_MARKS_MAX;
        let Some(last) = self.marks.back_mut() else {
            self.marks.push_back(Mark { newest_ms: now_ms, first_ms: now_ms, sequences: sequence..sequence + 1 });
            return;
        };
        if sequence < last.sequences.end {
            last.newest_ms = last.newest_ms.max(now_ms);
            return;
        }
        let young = now_ms.saturating_sub(last.first_ms) < MARK_EVERY_MS;
        if young || full {
            last.newest_ms = last.newest_ms.max(now_ms);
            last.sequences.end = sequence + 1;
        } else {
            let first = last.sequences.end;
            self.marks.push_back(Mark { newest_ms: now_ms, first_ms: now_ms, sequences: first..sequence + 1 });
        }
    }

    /// The oldest objects beyond the retention, at most one request's worth. They are forgotten when
    /// [`Self::deleted`] says so.
    #[must_use]
    pub fn due(&self, now_ms: i64) -> Option<Deletion> {
        let mark = self.marks.front()?;
        if now_ms.saturating_sub(mark.newest_ms) <= self.retention_ms {
            return None;
        }
        let bound = u64::try_from(DELETE_KEYS_MAX).expect("a small constant");
        let through = mark.sequences.end.min(mark.sequences.start + bound);
        let keys = (mark.sequences.start..through).map(|sequence| self.space.wal_object(self.stream, sequence));
        Some(Deletion { keys: keys.collect(), stream: self.stream, through })
    }

    /// Forgets what a deletion covered. One that was begun for an earlier stream says nothing of this one.
    pub fn deleted(&mut self, deletion: &Deletion) {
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

    /// What a listing for [`Self::sweep`] begins with: everybody's objects if this broker is the cleaner among the `active` ones,
    /// else its own.
    #[must_use]
    pub fn sweep_prefix(&self, active: &BTreeSet<BrokerId>) -> String {
        if cleaner(&self.space, active) == Some(self.stream.broker) {
            self.space.wal_prefix()
        } else {
            self.space.broker_prefix(self.stream.broker)
        }
    }

    /// What to do with one page of a listing. Streams that others look after are passed over: they hold thousands of pages.
    #[must_use]
    pub fn sweep(&self, page: &Listing, active: &BTreeSet<BrokerId>, now_ms: i64) -> Sweep {
        let is_left = |object: &&ListedObject| {
            self.space.parse_wal_object(&object.key).is_some_and(|place| self.tended(place, active).is_none())
                && now_ms.saturating_sub(object.modified_ms) > self.retention_ms
        };
        let keys = page.objects.iter().filter(is_left).map(|object| object.key.clone());
        let keys = keys.take(DELETE_KEYS_MAX).collect();
        let last = page.objects.last().filter(|_| page.more == More::Yes).map(|object| &object.key);
        let next_after = last.map(|key| {
            let tended = self.space.parse_wal_object(key).and_then(|place| self.tended(place, active));
            tended.map_or_else(|| key.clone(), |prefix| ObjectKey::past(&prefix))
        });
        Sweep { keys, next_after }
    }

    /// The names around this object that are deleted without a listing, or by another broker; `None`: it is left over.
    fn tended(&self, (stream, sequence): (StreamId, u64), active: &BTreeSet<BrokerId>) -> Option<String> {
        if stream.broker != self.stream.broker {
            return active.contains(&stream.broker).then(|| self.space.broker_prefix(stream.broker));
        }
        let is_ahead = (stream.broker_epoch, sequence) >= (self.stream.broker_epoch, self.deleted_below);
        is_ahead.then(|| self.space.stream_prefix(stream))
    }
}

/// The one of the active brokers that deletes what brokers left that are not active, by rendezvous hashing: when another broker
/// comes or goes, the task mostly stays where it is.
#[must_use]
pub fn cleaner(space: &KeySpace, active: &BTreeSet<BrokerId>) -> Option<BrokerId> {
    active.iter().copied().max_by_key(|broker| (crc32c::crc32c(space.broker_prefix(*broker).as_bytes()), *broker))
}

/// One delete request for the running stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deletion {
    /// What to delete.
    pub keys: Vec<ObjectKey>,
    stream: StreamId,
    through: u64,
}

/// One delete request for what is left over, and where the listing goes on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sweep {
    /// What to delete; may be empty.
    pub keys: Vec<ObjectKey>,
    /// Ask for the next page after this name; `None`: the sweep is done.
    pub next_after: Option<ObjectKey>,
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sakia_protocol::ids::BrokerEpoch;

    const HOUR_MS: i64 = 3_600_000;

    fn stream(broker: i32, epoch: i64) -> StreamId {
        StreamId { broker: BrokerId::new(broker), broker_epoch: BrokerEpoch::new(epoch) }
    }

    fn garbage() -> Garbage {
        Garbage::new(KeySpace::new("p", "i"), stream(1, 10), Duration::from_secs(3600))
    }

    #[test]
    fn nothing_is_deleted_before_it_is_older_than_the_retention() {
        let mut garbage = garbage();
        for sequence in 0..100u64 {
            garbage.note(sequence, i64::try_from(sequence).unwrap() * 50);
        }
        assert_eq!(garbage.due(HOUR_MS), None);
        // The first mark holds what began in the first second: 0..20, the newest at 950 ms.
        assert_eq!(garbage.due(HOUR_MS + 950), None);
        let deletion = garbage.due(HOUR_MS + 951).expect("due");
        assert_eq!(deletion.keys.len(), 20);
        assert_eq!(deletion.keys[0].as_str(), "p/i/wal/1/10/00000000000000000000");
        garbage.deleted(&deletion);
        assert_eq!(garbage.due(HOUR_MS + 951), None);
    }

    #[test]
    fn sequences_of_unknown_outcome_are_deleted_with_their_neighbours() {
        let mut garbage = garbage();
        garbage.note(0, 0);
        garbage.note(5, 2000);
        let mut deleted = Vec::new();
        while let Some(deletion) = garbage.due(HOUR_MS + 3000) {
            deleted.extend(deletion.keys.clone());
            garbage.deleted(&deletion);
        }
        assert_eq!(deleted.len(), 6, "0 and 1..=5");
    }

    #[test]
    fn a_deletion_that_ends_after_the_next_stream_has_begun_takes_nothing_out_of_that() {
        let mut before = garbage();
        before.note(900, 0);
        let deletion = before.due(2 * HOUR_MS).expect("due");
        let mut garbage = Garbage::new(KeySpace::new("p", "i"), stream(1, 11), Duration::from_secs(3600));
        garbage.note(0, 2 * HOUR_MS);
        garbage.note(5, 2 * HOUR_MS + 2000);
        garbage.deleted(&deletion);
        let due = garbage.due(4 * HOUR_MS).expect("its own objects go in their time");
        assert_eq!(due.keys, [KeySpace::new("p", "i").wal_object(stream(1, 11), 0)]);
    }

    #[test]
    fn a_request_has_at_most_its_bound_of_keys() {
        let mut garbage = garbage();
        garbage.note(2500, 0);
        garbage.note(4999, 1);
        let mut sizes = Vec::new();
        while let Some(deletion) = garbage.due(2 * HOUR_MS) {
            sizes.push(deletion.keys.len());
            garbage.deleted(&deletion);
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
    fn a_sweep_takes_old_objects_of_own_earlier_epochs_and_of_brokers_that_are_not_active() {
        let space = KeySpace::new("p", "i");
        let strange = ListedObject { key: ObjectKey::new("p/i/wal/1/strange"), length: 1, modified_ms: 0 };
        let [old, young, own] = [listed(stream(1, 9), 0), listed(stream(1, 8), HOUR_MS), listed(stream(1, 10), 0)];
        let objects = vec![old, young, own, listed(stream(2, 9), 0), listed(stream(3, 12), 0), strange];
        let page = Listing { objects, more: More::No };
        let sweep = garbage().sweep(&page, &brokers(&[1, 2]), HOUR_MS + 1);
        assert_eq!(sweep.keys, [space.wal_object(stream(1, 9), 1), space.wal_object(stream(3, 12), 1)]);
        assert_eq!(sweep.next_after, None);
    }

    #[test]
    fn a_sweep_takes_what_was_put_after_its_name_was_deleted() {
        let mut garbage = garbage();
        garbage.note(1, 0);
        garbage.note(2, HOUR_MS);
        garbage.deleted(&garbage.due(HOUR_MS + 1).expect("the first is due"));
        let late = listed(stream(1, 10), 0);
        let marked = ListedObject { key: garbage.space.wal_object(stream(1, 10), 2), ..late };
        let sweep = |objects| garbage.sweep(&Listing { objects, more: More::Yes }, &brokers(&[1]), HOUR_MS + 1);
        assert_eq!(sweep(vec![late.clone()]).next_after.as_ref(), Some(&late.key), "more of them may follow");
        assert_eq!(sweep(vec![late.clone(), marked]).keys, [late.key]);
    }

    #[test]
    fn a_listing_goes_on_behind_what_others_look_after() {
        let space = KeySpace::new("p", "i");
        let after = |last: StreamId| {
            let page = Listing { objects: vec![listed(last, 0)], more: More::Yes };
            garbage().sweep(&page, &brokers(&[1, 2]), 0).next_after.expect("there is more")
        };
        assert_eq!(after(stream(1, 9)), space.wal_object(stream(1, 9), 1), "own and older: name by name");
        assert_eq!(after(stream(3, 9)), space.wal_object(stream(3, 9), 1), "its broker is gone: name by name");
        let behind_own = after(stream(1, 10));
        assert!(
            space.wal_object(stream(1, 10), u64::MAX) < behind_own && behind_own < space.wal_object(stream(1, 11), 0)
        );
        let behind_two = after(stream(2, 9));
        assert!(space.wal_object(stream(2, i64::MAX), u64::MAX) < behind_two);
        assert!(behind_two < space.wal_object(stream(20, 0), 0), "names of 20 come after those of 2");
    }

    #[test]
    fn one_active_broker_cleans_for_the_others_and_stays_when_another_goes() {
        let space = KeySpace::new("p", "i");
        let all = brokers(&[1, 2, 3, 4, 5]);
        let chosen = cleaner(&space, &all).expect("one of five");
        for gone in all.iter().filter(|broker| **broker != chosen) {
            let rest = all.iter().copied().filter(|broker| broker != gone).collect();
            assert_eq!(cleaner(&space, &rest), Some(chosen));
        }
        assert_eq!(cleaner(&space, &BTreeSet::new()), None);
        let of = |broker| Garbage::new(space.clone(), stream(broker, 10), Duration::ZERO).sweep_prefix(&all);
        let everything = (1..=5).filter(|broker| of(*broker) == "p/i/wal/").count();
        assert_eq!((everything, of(chosen.get())), (1, "p/i/wal/".to_owned()));
    }
}
