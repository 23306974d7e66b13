//! Checks during a run that all replicas agree below their high watermarks.
//!
//! Invariant: up to its high watermark, every replica's log is a prefix of one history per partition, with the same
//! offsets, epochs and bytes. That history consists of the batches first seen below any replica's high watermark. It is
//! also compared with what clients observed (`History::commit`).
//!
//! The checker uses the highest high watermark that each broker has exposed, either to a client or in its
//! `replication-offset-checkpoint` file. The broker has written everything below it (R1), and those records stay
//! committed, because `generator` never combines faults that may lose committed data. The value therefore never
//! decreases, whatever the broker reports after a restart or as a new leader. A maximum over all brokers would be
//! wrong, because a deposed leader has divergent records below it until it truncates.
//!
//! Special cases:
//!
//! - A power loss discards unsynced blocks, and earlier responses may still arrive afterwards. That disk may then end
//!   below its high watermark, but its whole batches must still match. A failed sync alone loses nothing.
//! - Retention advances the start of a log but does not change the history.
//! - The WAL metadata topic is skipped. It has one replica, so a power loss may lose any part of it.
//! - A recreated topic has a new ID and therefore a new history.
//!
//! Each check reads only new batches and the last batch of the previous check, which must not have been truncated.
//! After a broker's process exits, its logs are read again from the start.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::now;
use sakia_io::sim::Machine;
use sakia_log::checkpoint::{HIGH_WATERMARK_FILE, OffsetCheckpoint, PARTITION_FILE};
use sakia_protocol::batch::{StoredBatch, for_each_record, scan};

use crate::cluster::FOLDER;
use crate::history::{History, Place};

/// Interval between checks.
pub const EVERY: Duration = Duration::from_millis(100);

/// This topic has a single replica, so there is nothing to compare.
const ONE_REPLICA: &str = "__remote_wal_log_metadata";

/// The topic ID, as stored in the partition directory, and the partition index.
type Identity = (Vec<u8>, i32);

/// The brokers' disks and the batches seen on them so far.
pub struct Prefixes {
    disks: Vec<(i32, Machine)>,
    /// Topics that exist for the whole run and whose records have values. Their records are also compared with the
    /// client history.
    lasting: BTreeSet<String>,
    /// The highest high watermark that each broker has returned to a client.
    told: RefCell<BTreeMap<(i32, Place), i64>>,
    /// Brokers that may have lost unsynced data.
    lost_power: RefCell<BTreeSet<i32>>,
    replicas: RefCell<BTreeMap<(i32, Place), Seen>>,
    histories: RefCell<BTreeMap<Identity, BTreeMap<i64, Committed>>>,
}

/// A batch in the history of a partition.
struct Committed {
    bytes: Bytes,
    next: i64,
    /// The broker on whose disk the batch was first seen.
    broker: i32,
}

/// The position up to which a replica has been checked.
#[derive(Clone, Default)]
struct Seen {
    topic: Vec<u8>,
    segment: String,
    position: u64,
    /// The offset after the last checked batch, or `None` if there is none yet.
    next: Option<i64>,
    /// The last checked batch. It ends at `position`.
    last: Bytes,
}

/// The replica being checked and its high watermark.
struct Reading<'a> {
    broker: i32,
    place: &'a Place,
    mark: i64,
}

impl Prefixes {
    pub fn new(disks: Vec<(i32, Machine)>, lasting: BTreeSet<String>) -> Self {
        let (told, lost_power, replicas, histories) = Default::default();
        Self { disks, lasting, told, lost_power, replicas, histories }
    }

    /// Records a high watermark that a broker returned to a client.
    pub fn on_high_watermark(&self, broker: i32, place: &Place, high_watermark: i64) {
        let mut told = self.told.borrow_mut();
        let known = told.entry((broker, place.clone())).or_default();
        *known = high_watermark.max(*known);
    }

    /// Makes the next check read the broker's logs from the start, because log recovery may change them.
    pub fn read_anew(&self, broker: i32) {
        self.replicas.borrow_mut().retain(|(id, _), _| *id != broker);
    }

    /// Records that the broker may have lost unsynced data.
    pub fn loses_power(&self, broker: i32) {
        self.lost_power.borrow_mut().insert(broker);
        self.read_anew(broker);
    }

    /// Checks all logs again from the start.
    pub fn look_at_everything(&self, history: &History) {
        self.disks.iter().for_each(|(broker, _)| self.read_anew(*broker));
        self.look(history);
    }

    /// Checks the batches that have fallen below a high watermark since the last call.
    pub fn look(&self, history: &History) {
        for (broker, machine) in &self.disks {
            for (place, mark) in self.marks(*broker, machine) {
                let known = self.replicas.borrow_mut().remove(&(*broker, place.clone())).unwrap_or_default();
                let reading = Reading { broker: *broker, place: &place, mark };
                self.stands(&reading, machine, &known);
                let seen = if known.next < Some(mark) { self.read(&reading, machine, known, history) } else { known };
                self.replicas.borrow_mut().insert((*broker, place), seen);
            }
        }
    }

    /// Returns the highest high watermark that the broker has exposed for each partition.
    fn marks(&self, broker: i32, machine: &Machine) -> BTreeMap<Place, i64> {
        let file = machine.disk().content(format!("{FOLDER}/{HIGH_WATERMARK_FILE}"));
        let rows = file.ok().and_then(|file| OffsetCheckpoint::decode(&file).ok()).unwrap_or_default().offsets;
        let mut marks: BTreeMap<Place, i64> =
            rows.into_iter().map(|((topic, partition), offset)| ((topic, partition.get()), offset.get())).collect();
        for ((id, place), told) in &*self.told.borrow() {
            if *id == broker {
                let mark = marks.entry(place.clone()).or_default();
                *mark = (*mark).max(*told);
            }
        }
        marks.retain(|(topic, _), mark| *mark > 0 && topic != ONE_REPLICA);
        marks
    }

    /// Asserts that the last checked batch is unchanged if its segment still exists. Committed records must never be
    /// truncated, even if they are fetched again afterwards.
    fn stands(&self, reading: &Reading<'_>, machine: &Machine, known: &Seen) {
        let Reading { broker, place, mark } = reading;
        let folder = format!("{FOLDER}/{}-{}", place.0, place.1);
        let is_it =
            machine.disk().content(format!("{folder}/{PARTITION_FILE}")).is_ok_and(|topic| topic == known.topic);
        if !is_it || known.last.is_empty() || self.lost_power.borrow().contains(broker) {
            return;
        }
        let length = u64::try_from(known.last.len()).expect("usize fits u64");
        let Ok(found) = machine.disk().content_from(format!("{folder}/{}", known.segment), known.position - length)
        else {
            return;
        };
        assert!(
            found.starts_with(&known.last),
            "{place:?} on broker {broker} was truncated below its high watermark {mark}: it ended at {:?}, at \
                 {:?}",
            known.next,
            now().as_duration()
        );
    }

    /// Checks the new batches below the high watermark and returns the new position.
    fn read(&self, reading: &Reading<'_>, machine: &Machine, known: Seen, history: &History) -> Seen {
        let Reading { broker, place, mark } = reading;
        let folder = format!("{FOLDER}/{}-{}", place.0, place.1);
        let disk = machine.disk();
        let may_lack = self.lost_power.borrow().contains(broker) || !self.lasting.contains(&place.0);
        let Ok(topic) = disk.content(format!("{folder}/{PARTITION_FILE}")) else {
            assert!(may_lack, "broker {broker} has no directory for {place:?}, although its high watermark is {mark}");
            return known;
        };
        let mut names = disk.names(&folder).expect("file or object should exist");
        names.retain(|name| name.ends_with(".log"));
        let place_of = |seen: &Seen| names.iter().position(|name| *name == seen.segment);
        let mut seen = match known {
            // Start over if the topic was recreated or the last checked segment was deleted.
            known if known.topic != topic || place_of(&known).is_none() => Seen { topic, ..Seen::default() },
            known => known,
        };
        let mut position = seen.position;
        for name in &names[place_of(&seen).unwrap_or(0)..] {
            let content = disk.content_from(format!("{folder}/{name}"), position).expect("file or object should exist");
            for batch in scan(&content) {
                let (base, next) = (batch.header.base_offset.get(), batch.header.next_offset().get());
                let follows = seen.next.is_none_or(|end| end == base);
                if next > *mark || (!follows && may_lack) {
                    return seen;
                }
                assert!(follows, "{place:?} on broker {broker} has an offset gap {:?}..{base} below {mark}", seen.next);
                self.compare(reading, &seen.topic, &batch, history);
                let end = u64::try_from(batch.position + batch.bytes.len()).expect("usize fits u64");
                let last = Bytes::copy_from_slice(batch.bytes);
                seen = Seen { segment: name.clone(), position: position + end, next: Some(next), last, ..seen };
            }
            position = 0;
        }
        // A log is empty after a read replica was reset, or after a follower fell behind the leader's log start offset.
        let begins_at = names.last().and_then(|name| name.strip_suffix(".log")?.parse::<i64>().ok());
        assert!(
            seen.next.or(begins_at) >= Some(*mark) || may_lack,
            "{place:?} on broker {broker} ends at {:?}, below its high watermark {mark}, at {:?}",
            seen.next,
            now().as_duration()
        );
        seen
    }

    fn compare(&self, reading: &Reading<'_>, topic: &[u8], batch: &StoredBatch<'_>, history: &History) {
        let Reading { broker, place, mark } = reading;
        let (base, next) = (batch.header.base_offset.get(), batch.header.next_offset().get());
        let mut histories = self.histories.borrow_mut();
        let committed = histories.entry((topic.to_vec(), place.1)).or_default();
        let overlapping = committed.range(..next).next_back().filter(|(_, known)| known.next > base);
        if let Some((found, known)) = overlapping {
            assert!(
                known.bytes == batch.bytes,
                "{place:?} differs on brokers {} and {broker} below the latter's high watermark {mark}: \
                     {found}..{} versus {base}..{next} in epoch {:?}, at {:?}",
                known.broker,
                known.next,
                batch.header.leader_epoch,
                now().as_duration()
            );
            return;
        }
        let bytes = Bytes::copy_from_slice(batch.bytes);
        if self.lasting.contains(&place.0) {
            let who = format!("the disk of broker {broker}");
            let read = for_each_record(&bytes, 64 << 20, |placed| {
                let value = Bytes::copy_from_slice(placed.record.value.expect("records should have a value"));
                history.commit(place, placed.offset.get(), &value, &who);
            });
            read.expect("scanned batch should be valid");
        }
        committed.insert(base, Committed { bytes, next, broker: *broker });
    }
}
