//! Records the responses that clients receive, and checks these invariants as each one arrives
//! (docs/design/invariants.md):
//!
//! - No offset is ever seen with two values, in a fetch response or in a durable acknowledgement.
//! - A fetch response has no record at or above its high watermark, and no batch with a bad checksum.
//! - An acknowledged batch is on the required number of disks (`durability_checker`) or in the remote WAL
//!   (`wal_checker`).
//! - Replicas agree below their high watermarks (`prefix_checker`).
//! - A producer never receives two offsets for one record.
//! - A fetch response skips no offset, unless the topic is compacted.
//!
//! A record is identified by its text, `writer:number filler`, which is also its value. On a compacted topic, the
//! filler begins with `put=KEY` or `delete=KEY`. A tombstone carries its text in a header.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Instant, now};
use sakia_protocol::batch::{PlacedRecord, Record, check_replicated, for_each_record};

use crate::checkers::durability_checker::DurabilityChecker;
use crate::checkers::lost_records::LostRecords;
use crate::checkers::pause_checker::PauseChecker;
use crate::checkers::prefix_checker::PrefixChecker;
use crate::checkers::progress_checker::ProgressChecker;
use crate::checkers::share_checker::ShareChecker;
use crate::checkers::txn_checker::TxnHistory;
use crate::checkers::wal_checker::WalChecker;

/// Limit on the decompressed size of a batch.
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

/// The `cleanup.policy` of a topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CleanupPolicy {
    #[default]
    Delete,
    Compact,
    CompactAndDelete,
}

impl CleanupPolicy {
    pub fn is_compacted(self) -> bool {
        self != Self::Delete
    }
}

/// The `retention.bytes` or the `retention.ms` of a topic.
#[derive(Clone, Copy, Debug)]
pub enum Retention {
    Bytes(usize),
    Time(Duration),
}

/// A batch with one record, which a producer without idempotence has sent once.
pub struct UnretriedBatch {
    /// The leader epoch in the producer's metadata when it sent the batch.
    pub known_leader_epoch: i32,
    /// `None` unless the batch was acknowledged.
    pub offset: Option<i64>,
}

/// What clients have observed of one partition.
#[derive(Default)]
pub struct PartitionHistory {
    pub policy: CleanupPolicy,
    /// Set if retention deletes records of this uncompacted partition during the run.
    pub retention: Option<Retention>,
    /// When a fleet created each record that was acknowledged, by offset.
    pub created_at: BTreeMap<i64, Instant>,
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
    /// The batches of each producer that is not idempotent, in the order in which it has sent them.
    pub unretried: BTreeMap<String, Vec<UnretriedBatch>>,
    /// The producer ID and the offset of each transaction marker that was consumed.
    pub markers: BTreeSet<(i64, i64)>,
    /// The transactional batches that `read_committed` consumers received, by producer ID and base offset. Each has the
    /// offset below which its marker must be, and the consumer whose response requires that.
    pub stable_batches: BTreeMap<(i64, i64), (i64, String)>,
    /// The cleaner may remove the tombstones below this offset.
    pub tombstones_expired_below: i64,
}

/// What the clients of one run have observed. All clients share it.
#[derive(Default)]
pub struct History {
    pub partitions: RefCell<BTreeMap<TopicPartition, PartitionHistory>>,
    pub transactions: TxnHistory,
    /// Topics whose creation was acknowledged and that the test never deletes.
    pub created: RefCell<Vec<String>>,
    /// Partitions for which a reassignment was requested.
    pub reassigned: RefCell<BTreeSet<TopicPartition>>,
    /// Signals clients to complete their current operation and stop.
    pub should_stop: Cell<bool>,
    /// Whether all leader changes in this run are planned transfers. If so, acks=1 must not lose records either.
    pub only_planned_transfers: Cell<bool>,
    /// Whether the producers name their zones, and so write through relays.
    pub uses_relays: Cell<bool>,
    /// The hosts of the two brokers of each current fault that holds up traffic between brokers.
    pub faulty_broker_links: RefCell<BTreeSet<[String; 2]>>,
    /// Number of clients that have not finished.
    pub running: Cell<usize>,
    pub lost_records: LostRecords,
    /// Checks the disks after a durable acknowledgement.
    pub durability_checker: RefCell<Option<DurabilityChecker>>,
    /// Checks the remote WAL after an acks=all acknowledgement.
    pub wal_checker: RefCell<Option<WalChecker>>,
    /// Compares the replicas' logs periodically.
    pub prefix_checker: RefCell<Option<PrefixChecker>>,
    /// Checks how long producers wait while no fault is active.
    pub pause_checker: RefCell<Option<PauseChecker>>,
    /// Tracks the progress of clients after the last fault.
    pub progress_checker: ProgressChecker,
    pub share_checker: ShareChecker,
}

impl History {
    pub fn new() -> Rc<Self> {
        Rc::new(Self::default())
    }

    /// Returns the client ID of a producer. If the run uses relays, the producers are spread over three zones.
    pub fn client_id(&self, name: &str) -> String {
        if !self.uses_relays.get() {
            return name.to_owned();
        }
        format!("{name},az=az{}", name.bytes().map(usize::from).sum::<usize>() % 3 + 1)
    }

    /// Calls `read` with the history of a partition, creating it if necessary.
    pub fn with<T>(&self, tp: &TopicPartition, read: impl FnOnce(&mut PartitionHistory) -> T) -> T {
        read(self.partitions.borrow_mut().entry(tp.clone()).or_default())
    }

    pub fn is_compacted(&self, tp: &TopicPartition) -> bool {
        self.partitions.borrow().get(tp).is_some_and(|partition| partition.policy.is_compacted())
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
                checker.on_ack(self, tp, base, values, acks);
            }
        }
        if let (Acks::All, Some(checker)) = (acks, &*self.wal_checker.borrow()) {
            checker.on_ack(tp, base, values);
        }
    }

    /// Checks how long a producer has waited for an acknowledgement, including its retries.
    pub fn check_pause(&self, tp: &TopicPartition, sent_at: Instant) {
        if let Some(checker) = &*self.pause_checker.borrow() {
            checker.on_ack(tp, sent_at);
        }
    }

    /// Records a high watermark that a broker returned to a client.
    pub fn on_high_watermark(&self, broker: i32, tp: &TopicPartition, high_watermark: i64) {
        if let Some(checker) = &*self.prefix_checker.borrow() {
            checker.on_high_watermark(self, broker, tp, high_watermark);
        }
    }

    /// Runs the prefix checker, if there is one.
    pub fn check_prefixes(&self) {
        if let Some(checker) = &*self.prefix_checker.borrow() {
            checker.check(self);
        }
    }

    /// Records and checks the batches of a fetch response. Returns the offset after the last batch.
    pub fn on_fetch(&self, tp: &TopicPartition, who: &str, from: i64, high_watermark: i64, records: &Bytes) -> i64 {
        let mut next = from;
        let is_compacted = self.is_compacted(tp);
        for batch in check_replicated(records) {
            let batch =
                batch.unwrap_or_else(|end| panic!("{who} received corrupt batches for {tp:?} at {from}: {end}"));
            let header = &batch.header;
            let base = header.base_offset.get();
            let last = header.last_offset().get();
            assert!(
                last < high_watermark,
                "{who} read {tp:?} at {last}, at or above the high watermark {high_watermark} of the same response"
            );
            let is_whole = i64::from(header.record_count) == last - base + 1;
            assert!(is_compacted || (base <= next && is_whole), "{who} skipped an offset of {tp:?} after {next}");
            next = next.max(last + 1);
            if let Some(producer) = header.producer.filter(|_| header.attributes.is_control()) {
                self.with(tp, |partition| partition.markers.insert((producer.id.get(), base)));
            }
            let seen = for_each_record(batch.bytes, BYTES_MAX, |placed| self.commit_record(tp, &placed, who));
            seen.expect("batches with a valid checksum should decode");
        }
        next
    }

    /// Like [`Self::commit`], for a decoded record. Also checks that its key and its value match its text.
    pub fn commit_record(&self, tp: &TopicPartition, placed: &PlacedRecord<'_>, who: &str) {
        let record = &placed.record;
        let offset = placed.offset.get();
        let text = record_text(record).expect("records should have a value or a header");
        assert!(
            !self.is_compacted(tp) || (record.key == record_key(text) && record.value.is_none() == is_tombstone(text)),
            "{tp:?} at {offset} has changed according to {who}: {record:?}"
        );
        self.commit(tp, offset, &Bytes::copy_from_slice(text), who);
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

/// Returns the text that identifies a record: its value, or the header of a tombstone.
pub fn record_text<'a>(record: &Record<'a>) -> Option<&'a [u8]> {
    record.value.or_else(|| record.headers.into_iter().next()?.value)
}

/// Returns the key that the text of a record names.
pub fn record_key(text: &[u8]) -> Option<&[u8]> {
    let operation = text.split(|byte| *byte == b' ').nth(1)?;
    operation.strip_prefix(b"put=").or_else(|| operation.strip_prefix(b"delete="))
}

/// Returns whether the text of a record describes a tombstone.
pub fn is_tombstone(text: &[u8]) -> bool {
    text.split(|byte| *byte == b' ').nth(1).is_some_and(|operation| operation.starts_with(b"delete="))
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
