//! Compares what replicas hold below their high watermarks with one history, while everything runs.
//!
//! Invariant (DESIGN 13.2): every replica's log is, up to its high watermark, a prefix of one history per partition, by offset, epoch
//! and bytes. The history is the batches in the order in which they were first seen below somebody's high watermark; what a
//! client was told is held against them, too (`History::commit`).
//!
//! A broker's high watermark is the highest that it has shown: to a client, or in `replication-offset-checkpoint` on its own
//! disk. That one lies at or below what the broker has stored (R1), so its disk shows everything below it at once; and what
//! lies below anybody's is committed for good, since the faults of a run may lose nothing committed (`draw`). So a mark never
//! falls, whatever the broker says after a restart or as the next leader. The highest mark of all brokers would be wrong for
//! each of them: a deposed leader holds other records below it until it has cut them.
//! A power loss takes back what was not synced, block by block: from then on that disk may hold less than its mark, also since
//! answers from before may arrive after it; what is whole in it must still be right. A failed sync loses nothing before the power does. Retention moves the start
//! of a log, not the history. The topic that tells of objects has one replica per partition, so a power loss may take any of it, as
//! anywhere; it is left out. A topic that was deleted and created again has another id, so another history.
//! Cost: only what is new below a mark is read, and the last batch of what was read before, which no cut may have taken;
//! everything of a broker again after its process has ended.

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

/// How often disks are looked at.
pub const EVERY: Duration = Duration::from_millis(100);

/// Nothing to compare, and no second disk that keeps what a first one loses.
const ONE_REPLICA: &str = "__remote_wal_log_metadata";

/// A partition by the id of its topic, as its folder names it.
type Identity = (Vec<u8>, i32);

/// The disks of a cluster's brokers, and what they held so far.
pub struct Prefixes {
    disks: Vec<(i32, Machine)>,
    /// Topics that live as long as the run, and whose records have values: these are held against what clients were told.
    lasting: BTreeSet<String>,
    /// What brokers told clients.
    told: RefCell<BTreeMap<(i32, Place), i64>>,
    /// Brokers whose disks may have lost something.
    lost_power: RefCell<BTreeSet<i32>>,
    replicas: RefCell<BTreeMap<(i32, Place), Seen>>,
    histories: RefCell<BTreeMap<Identity, BTreeMap<i64, Committed>>>,
}

/// A batch of the one history.
struct Committed {
    bytes: Bytes,
    next: i64,
    /// On whose disk it was seen first.
    broker: i32,
}

/// How far a replica was compared.
#[derive(Clone, Default)]
struct Seen {
    topic: Vec<u8>,
    segment: String,
    position: u64,
    /// The offset after the last batch; `None` before the first.
    next: Option<i64>,
    /// That batch; it ends at `position`.
    last: Bytes,
}

/// A replica as it is being read.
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

    /// A broker told a client its high watermark.
    pub fn told(&self, broker: i32, place: &Place, high_watermark: i64) {
        let mut told = self.told.borrow_mut();
        let known = told.entry((broker, place.clone())).or_default();
        *known = high_watermark.max(*known);
    }

    /// A broker's process has ended: what the next one makes of its disk is read from the start.
    pub fn read_anew(&self, broker: i32) {
        self.replicas.borrow_mut().retain(|(id, _), _| *id != broker);
    }

    /// A broker's machine loses its power.
    pub fn loses_power(&self, broker: i32) {
        self.lost_power.borrow_mut().insert(broker);
        self.read_anew(broker);
    }

    /// Reads everything once more.
    pub fn look_at_everything(&self, history: &History) {
        self.disks.iter().for_each(|(broker, _)| self.read_anew(*broker));
        self.look(history);
    }

    /// Reads what is new below the marks.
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

    /// High watermarks that the broker has shown.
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

    /// The last batch that was read stands where it was, if its segment does: what is committed is not cut, not even to be
    /// filled again.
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
            "{place:?} on broker {broker} was cut below its high watermark {mark}: it held {:?}, at {:?}",
            known.next,
            now().as_duration()
        );
    }

    /// Reads on below the mark, and says how far it came.
    fn read(&self, reading: &Reading<'_>, machine: &Machine, known: Seen, history: &History) -> Seen {
        let Reading { broker, place, mark } = reading;
        let folder = format!("{FOLDER}/{}-{}", place.0, place.1);
        let disk = machine.disk();
        let may_lack = self.lost_power.borrow().contains(broker) || !self.lasting.contains(&place.0);
        let Ok(topic) = disk.content(format!("{folder}/{PARTITION_FILE}")) else {
            assert!(
                may_lack,
                "broker {broker} has no folder of {place:?}, of which {mark} records are committed there"
            );
            return known;
        };
        let mut names = disk.names(&folder).expect("it holds a file");
        names.retain(|name| name.ends_with(".log"));
        let place_of = |seen: &Seen| names.iter().position(|name| *name == seen.segment);
        let mut seen = match known {
            // Another topic of the name, or a log that begins later than what was read of it.
            known if known.topic != topic || place_of(&known).is_none() => Seen { topic, ..Seen::default() },
            known => known,
        };
        let mut position = seen.position;
        for name in &names[place_of(&seen).unwrap_or(0)..] {
            let content = disk.content_from(format!("{folder}/{name}"), position).expect("it is listed");
            for batch in scan(&content) {
                let (base, next) = (batch.header.base_offset.get(), batch.header.next_offset().get());
                let follows = seen.next.is_none_or(|end| end == base);
                if next > *mark || (!follows && may_lack) {
                    return seen;
                }
                assert!(follows, "{place:?} on broker {broker} has a hole {:?}..{base} below {mark}", seen.next);
                self.compare(reading, &seen.topic, &batch, history);
                let end = u64::try_from(batch.position + batch.bytes.len()).expect("usize fits u64");
                let last = Bytes::copy_from_slice(batch.bytes);
                seen = Seen { segment: name.clone(), position: position + end, next: Some(next), last, ..seen };
            }
            position = 0;
        }
        // A copy that begins anew, or a replica behind what retention took, holds nothing at first.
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
                "{place:?} differs on brokers {} and {broker} below the high watermark {mark} of the second: {found}..{} there, \
                 {base}..{next} at epoch {:?} here, at {:?}",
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
                let value = Bytes::copy_from_slice(placed.record.value.expect("producers send values"));
                history.commit(place, placed.offset.get(), &value, &who);
            });
            read.expect("a scanned batch is right");
        }
        committed.insert(base, Committed { bytes, next, broker: *broker });
    }
}
