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

use crate::durability_checker::DurabilityChecker;
use crate::prefix_checker::PrefixChecker;
use crate::wal_checker::WalChecker;

/// Limit on the decompressed size of a batch. Test producers do not compress.
const BYTES_MAX: usize = 64 << 20;

/// A topic name and a partition index.
pub type TopicPartition = (String, i32);

/// The `acks` setting of a produce request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Acks {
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
    pub writers: BTreeMap<String, (Option<Acks>, u64)>,
    /// The record numbers from which each producer resent under a new producer ID. Unacknowledged records that it sent
    /// under the old ID may also be in the log.
    pub restarts: BTreeMap<String, Vec<u64>>,
}

/// What the clients of one run have observed. All clients share it.
#[derive(Default)]
pub struct History {
    pub partitions: RefCell<BTreeMap<TopicPartition, PartitionHistory>>,
    /// Topics whose creation was acknowledged and that the test never deletes.
    pub created: RefCell<Vec<String>>,
    /// Signals clients to complete their current operation and stop.
    pub should_stop: Cell<bool>,
    /// Whether all leader changes in this run are planned transfers. If so, acks=1 must not lose records either.
    pub only_planned_transfers: Cell<bool>,
    /// Number of clients that have not finished.
    pub running: Cell<usize>,
    /// Checks the disks after a durable acknowledgement.
    pub durability_checker: RefCell<Option<DurabilityChecker>>,
    /// Checks the remote WAL after an acks=all acknowledgement.
    pub wal_checker: RefCell<Option<WalChecker>>,
    /// Compares the replicas' logs periodically.
    pub prefix_checker: RefCell<Option<PrefixChecker>>,
}

impl History {
    pub fn new() -> Rc<Self> {
        Rc::new(Self::default())
    }

    /// Calls `read` with the history of a partition, creating it if necessary.
    pub fn with<T>(&self, tp: &TopicPartition, read: impl FnOnce(&mut PartitionHistory) -> T) -> T {
        read(self.partitions.borrow_mut().entry(tp.clone()).or_default())
    }

    /// Returns whether a record acknowledged with these `acks` must survive the run. With acks=1 it may be lost when
    /// the leader crashes.
    pub fn is_durable(&self, acks: Acks) -> bool {
        acks == Acks::All || self.only_planned_transfers.get()
    }

    /// Records and checks the acknowledgement of a batch.
    pub fn on_ack(&self, tp: &TopicPartition, base: i64, values: &[Bytes], acks: Acks) {
        self.with(tp, |partition| partition.acknowledged += values.len());
        if self.is_durable(acks) {
            for (offset, value) in (base..).zip(values) {
                self.commit(tp, offset, value, "produce response");
            }
            if let Some(checker) = &*self.durability_checker.borrow() {
                checker.on_ack(tp, base, values, acks);
            }
        }
        if let (Acks::All, Some(checker)) = (acks, &*self.wal_checker.borrow()) {
            checker.on_ack(tp, base, values);
        }
    }

    /// Records a high watermark that a broker returned to a client.
    pub fn on_high_watermark(&self, broker: i32, tp: &TopicPartition, high_watermark: i64) {
        if let Some(checker) = &*self.prefix_checker.borrow() {
            checker.on_high_watermark(broker, tp, high_watermark);
        }
    }

    /// Runs the prefix checker, if there is one.
    pub fn check_prefixes(&self) {
        if let Some(checker) = &*self.prefix_checker.borrow() {
            checker.check(self);
        }
    }

    /// Records and checks the batches of a fetch response. Returns the offset after the last record.
    pub fn on_fetch(&self, tp: &TopicPartition, who: &str, from: i64, high_watermark: i64, records: &Bytes) -> i64 {
        let mut next = from;
        for batch in check_replicated(records) {
            if let Err(end) = batch {
                panic!("{who} received corrupt batches for {tp:?} at {from}: {end}");
            }
        }
        let seen = for_each_record(records, BYTES_MAX, |placed| {
            let offset = placed.offset.get();
            assert!(
                offset < high_watermark,
                "{who} read {tp:?} at {offset}, at or above the high watermark {high_watermark} of the \
                     same response"
            );
            let value = Bytes::copy_from_slice(placed.record.value.expect("records should have a value"));
            self.commit(tp, offset, &value, who);
            if offset >= from {
                assert_eq!(offset, next, "{who} skipped an offset of {tp:?}");
                next = offset + 1;
            }
        });
        seen.expect("batches with a valid checksum should decode");
        next
    }

    /// Records that `who` observed `value` as committed. Panics if the offset already has a different value.
    pub fn commit(&self, tp: &TopicPartition, offset: i64, value: &Bytes, who: &str) {
        self.with(tp, |partition| {
            let known = partition.committed.entry(offset).or_insert_with(|| value.clone());
            assert!(
                known == value,
                "{tp:?} at {offset} has two committed values, {} and {}; the second is from {who}, at {:?}",
                record_name(known),
                record_name(value),
                now().as_duration()
            );
        });
    }
}

/// Returns the `writer:number` prefix that identifies a record.
pub fn record_name(value: &[u8]) -> String {
    let end = value.iter().position(|byte| *byte == b' ').unwrap_or(value.len());
    String::from_utf8_lossy(&value[..end]).into_owned()
}

/// Parses the producer name and record number from a value.
pub fn writer_and_number(value: &[u8]) -> (String, u64) {
    let name = record_name(value);
    let (writer, number) = name.split_once(':').expect("values are writer:number");
    (writer.to_owned(), number.parse().expect("value should be a number"))
}
