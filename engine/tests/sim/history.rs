//! Records the responses that clients receive, and checks these invariants as each one arrives
//! (docs/design/invariants.md):
//!
//! - No offset is ever seen with two values, in a fetch response or in a durable acknowledgement.
//! - A fetch response has no record at or above its high watermark, and no batch with a bad checksum.
//! - An acknowledged batch is on the required number of disks (`durability_checker`) or in the remote WAL
//!   (`wal_checker`).
//! - Replicas agree below their high watermarks (`prefix_checker`).
//! - A producer never receives two offsets for one record.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::now;
use sakia_protocol::batch::{check_replicated, for_each_record};

use crate::confirmed::Confirmed;
use crate::prefixes::Prefixes;
use crate::witness::Witness;

/// Limit on the decompressed size of a batch. Test producers do not compress.
const BYTES_MAX: usize = 64 << 20;

/// A topic name and a partition index.
pub type Place = (String, i32);

/// The `acks` setting of a produce request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Promise {
    /// acks=1: the leader has written the batch.
    Leader,
    /// acks=all: the batch is committed.
    All,
}

/// What clients have observed of one partition.
#[derive(Default)]
pub struct PartitionHistory {
    /// Values by offset that were consumed or durably acknowledged.
    pub committed: BTreeMap<i64, Bytes>,
    /// Records below this offset were removed with DeleteRecords.
    pub start: i64,
    /// Number of acknowledged records, with any `acks` setting.
    pub acknowledged: usize,
    /// The `acks` setting (`None` for acks=0) and the number of records sent, by producer name.
    pub writers: BTreeMap<String, (Option<Promise>, u64)>,
    /// The record numbers from which each producer resent under a new producer ID. Unacknowledged records that it sent
    /// under the old ID may also be in the log.
    pub sent_anew: BTreeMap<String, Vec<u64>>,
}

/// What the clients of one run have observed. All clients share it.
#[derive(Default)]
pub struct History {
    pub partitions: RefCell<BTreeMap<Place, PartitionHistory>>,
    /// Topics whose creation was acknowledged and that the test never deletes.
    pub created: RefCell<Vec<String>>,
    /// Signals clients to complete their current operation and stop.
    pub is_over: Cell<bool>,
    /// Whether all leader changes in this run are planned transfers. If so, acks=1 must not lose records either.
    pub moves_are_planned: Cell<bool>,
    /// Number of clients that have not finished.
    pub running: Cell<usize>,
    /// Checks the disks after a durable acknowledgement.
    pub witness: RefCell<Option<Witness>>,
    /// Checks the remote WAL after an acks=all acknowledgement.
    pub confirmed: RefCell<Option<Confirmed>>,
    /// Compares the replicas' logs periodically.
    pub prefixes: RefCell<Option<Prefixes>>,
}

impl History {
    pub fn new() -> Rc<Self> {
        Rc::new(Self::default())
    }

    /// Calls `read` with the history of a partition, creating it if necessary.
    pub fn with<T>(&self, place: &Place, read: impl FnOnce(&mut PartitionHistory) -> T) -> T {
        read(self.partitions.borrow_mut().entry(place.clone()).or_default())
    }

    /// Returns whether a record acknowledged with these `acks` must survive the run. With acks=1 it may be lost when
    /// the leader crashes.
    pub fn holds(&self, promise: Promise) -> bool {
        promise == Promise::All || self.moves_are_planned.get()
    }

    /// Records and checks the acknowledgement of a batch.
    pub fn acknowledged(&self, place: &Place, base: i64, values: &[Bytes], promise: Promise) {
        self.with(place, |partition| partition.acknowledged += values.len());
        if self.holds(promise) {
            for (offset, value) in (base..).zip(values) {
                self.commit(place, offset, value, "produce response");
            }
            if let Some(witness) = &*self.witness.borrow() {
                witness.acknowledged(place, base, values, promise);
            }
        }
        if let (Promise::All, Some(confirmed)) = (promise, &*self.confirmed.borrow()) {
            confirmed.acknowledged(place, base, values);
        }
    }

    /// Records a high watermark that a broker returned to a client.
    pub fn told(&self, broker: i32, place: &Place, high_watermark: i64) {
        if let Some(prefixes) = &*self.prefixes.borrow() {
            prefixes.on_high_watermark(broker, place, high_watermark);
        }
    }

    /// Runs the prefix checker, if there is one.
    pub fn look_at_disks(&self) {
        if let Some(prefixes) = &*self.prefixes.borrow() {
            prefixes.look(self);
        }
    }

    /// Records and checks the batches of a fetch response. Returns the offset after the last record.
    pub fn read(&self, place: &Place, who: &str, from: i64, high_watermark: i64, records: &Bytes) -> i64 {
        let mut next = from;
        for batch in check_replicated(records) {
            if let Err(end) = batch {
                panic!("{who} received corrupt batches for {place:?} at {from}: {end}");
            }
        }
        let seen = for_each_record(records, BYTES_MAX, |placed| {
            let offset = placed.offset.get();
            assert!(
                offset < high_watermark,
                "{who} read {place:?} at {offset}, at or above the high watermark {high_watermark} of the \
                     same response"
            );
            let value = Bytes::copy_from_slice(placed.record.value.expect("records should have a value"));
            self.commit(place, offset, &value, who);
            if offset >= from {
                assert_eq!(offset, next, "{who} skipped an offset of {place:?}");
                next = offset + 1;
            }
        });
        seen.expect("batches with a valid checksum should decode");
        next
    }

    /// Records that `who` observed `value` as committed. Panics if the offset already has a different value.
    pub fn commit(&self, place: &Place, offset: i64, value: &Bytes, who: &str) {
        self.with(place, |partition| {
            let known = partition.committed.entry(offset).or_insert_with(|| value.clone());
            assert!(
                known == value,
                "{place:?} at {offset} has two committed values, {} and {}; the second is from {who}, at {:?}",
                name_of(known),
                name_of(value),
                now().as_duration()
            );
        });
    }
}

/// Returns the `writer:number` prefix that identifies a record.
pub fn name_of(value: &[u8]) -> String {
    let end = value.iter().position(|byte| *byte == b' ').unwrap_or(value.len());
    String::from_utf8_lossy(&value[..end]).into_owned()
}

/// Parses the producer name and record number from a value.
pub fn writer_and_number(value: &[u8]) -> (String, u64) {
    let name = name_of(value);
    let (writer, number) = name.split_once(':').expect("values are writer:number");
    (writer.to_owned(), number.parse().expect("value should be a number"))
}
