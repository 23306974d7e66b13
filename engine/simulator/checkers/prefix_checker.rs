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
//! - A log that has lost records (`lost_records`) may end below its high watermark until its broker exposes a higher
//!   one. Its whole batches must still match. A failed sync alone loses nothing.
//! - Retention advances the start of a log but does not change the history.
//! - The WAL metadata topic is skipped. It has one replica, so a power loss may lose any part of it.
//! - A recreated topic has a new ID and therefore a new history.
//! - Each replica of a compacted topic removes records on its own. The batches that two replicas both have must have
//!   the same offsets, epoch and producer, and the records that both have must be equal.
//!
//! Each check reads only new batches and the last batch of the previous check, which must not have been truncated.
//! After a broker's process exits, its logs are read again from the start.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Machine;
use sakia_log::checkpoint::{HIGH_WATERMARK_FILE, OffsetCheckpoint, PARTITION_FILE};
use sakia_protocol::batch::{BatchRecords, StoredBatch, for_each_record, scan};
use usize_cast::FromUsize;

use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{History, TopicPartition};
use crate::harness::cluster::LOG_DIR;
use crate::harness::stored_log::{Journals, StoredLog, base_offset, dir_name};

/// Interval between checks.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// This topic has a single replica, so there is nothing to compare.
const WAL_METADATA_TOPIC: &str = "__remote_wal_log_metadata";

/// The topic ID, as stored in the partition directory, and the partition index.
type PartitionId = (Vec<u8>, i32);

/// The brokers' disks and the batches seen on them so far.
pub struct PrefixChecker {
    disks: Vec<(i32, Machine)>,
    /// Topics that exist for the whole run and whose records have values. Their records are also compared with the
    /// client history.
    permanent_topics: BTreeSet<String>,
    /// Topics from which the cleaner removes records during the run.
    compacted_topics: BTreeSet<String>,
    /// The highest high watermark that each broker has returned to a client.
    reported: RefCell<BTreeMap<(i32, TopicPartition), i64>>,
    replicas: RefCell<BTreeMap<(i32, TopicPartition), Cursor>>,
    histories: RefCell<BTreeMap<PartitionId, BTreeMap<i64, CommittedBatch>>>,
}

/// A batch in the history of a partition.
struct CommittedBatch {
    bytes: Bytes,
    next: i64,
    /// The broker on whose disk the batch was first seen.
    broker: i32,
}

/// The position up to which a replica has been checked.
#[derive(Clone, Default)]
struct Cursor {
    topic: Vec<u8>,
    segment: String,
    position: u64,
    /// The offset after the last checked batch, or `None` if there is none yet.
    next: Option<i64>,
    /// The last checked batch. It ends at `position`.
    last: Bytes,
    /// Whether the log was allowed to be incomplete at the last check. It may have been replaced since.
    is_exempt: bool,
    /// The partition directory at the last check.
    dir_inode: Option<u64>,
}

/// The replica being checked and its high watermark.
struct CheckedReplica<'a> {
    broker: i32,
    tp: &'a TopicPartition,
    high_watermark: i64,
    /// Whether the log may end below the high watermark.
    is_exempt: bool,
    /// `None` if the partition directory does not exist.
    log: Option<StoredLog<'a>>,
}

impl PrefixChecker {
    pub fn new(disks: Vec<(i32, Machine)>, permanent_topics: BTreeSet<String>) -> Self {
        let (compacted_topics, reported, replicas, histories) = Default::default();
        Self { disks, permanent_topics, compacted_topics, reported, replicas, histories }
    }

    /// Allows the cleaner to remove records from these topics.
    pub fn with_compacted_topics(self, compacted_topics: BTreeSet<String>) -> Self {
        Self { compacted_topics, ..self }
    }

    /// Records a high watermark that a broker returned to a client.
    pub fn on_high_watermark(&self, history: &History, broker: i32, tp: &TopicPartition, high_watermark: i64) {
        let key = (broker, tp.clone());
        if high_watermark <= self.reported.borrow().get(&key).copied().unwrap_or(0) {
            return;
        }
        self.reported.borrow_mut().insert(key, high_watermark);
        // A backfill can begin and be discarded between two periodic checks, which would not see the cause of the loss.
        let machine = self.disks.iter().find(|(id, _)| *id == broker).map(|(_, machine)| machine);
        if machine.is_some_and(|machine| history.lost_records.has_unobserved_backfill(machine, tp)) {
            self.check(history);
        }
    }

    /// Makes the next check read the broker's logs from the start, because log recovery may change them.
    pub fn rewind(&self, broker: i32) {
        self.replicas.borrow_mut().retain(|(id, _), _| *id != broker);
    }

    /// Forgets the high watermarks that a broker has reported, because it gets back an older volume.
    pub fn on_volume_return(&self, broker: i32) {
        self.reported.borrow_mut().retain(|(id, _), _| *id != broker);
    }

    /// Checks all logs again from the start.
    pub fn check_from_start(&self, history: &History) {
        self.disks.iter().for_each(|(broker, _)| self.rewind(*broker));
        self.check(history);
    }

    /// Checks the batches that have fallen below a high watermark since the last call.
    pub fn check(&self, history: &History) {
        let journals: Vec<Journals> = self.disks.iter().map(|(_, machine)| Journals::read(machine, LOG_DIR)).collect();
        history.lost_records.observe_deletions(&journals);
        for ((broker, machine), journals) in self.disks.iter().zip(&journals) {
            for (tp, high_watermark) in self.high_watermarks(*broker, machine) {
                let known = self.replicas.borrow_mut().remove(&(*broker, tp.clone())).unwrap_or_default();
                let is_exempt = history.lost_records.may_end_below(machine, &tp, high_watermark);
                // A replica that is removed and added again can have the same records in other segments.
                let dir_inode = machine.disk().inode(format!("{LOG_DIR}/{}", dir_name(&tp))).ok();
                let is_replaced = dir_inode != known.dir_inode || (known.is_exempt && !is_exempt);
                let known = if is_replaced { Cursor::default() } else { known };
                let log = journals.log(&dir_name(&tp));
                // A leader that is deposed during a backfill discards its log (R21).
                if log.as_ref().is_some_and(|log| log.is_backfilling) {
                    history.lost_records.on_backfill(machine, &tp);
                }
                let replica = CheckedReplica { broker: *broker, tp: &tp, high_watermark, is_exempt, log };
                self.assert_not_truncated(&replica, machine, &known);
                let seen = if self.compacted_topics.contains(&tp.0) {
                    self.check_compacted(&replica, machine, known, history)
                } else if known.next < Some(high_watermark) {
                    self.check_new_batches(&replica, machine, known, history)
                } else {
                    known
                };
                self.replicas.borrow_mut().insert((*broker, tp), Cursor { is_exempt, dir_inode, ..seen });
            }
        }
    }

    /// Returns the highest high watermark that the broker has exposed for each partition.
    fn high_watermarks(&self, broker: i32, machine: &Machine) -> BTreeMap<TopicPartition, i64> {
        let file = machine.disk().content(format!("{LOG_DIR}/{HIGH_WATERMARK_FILE}"));
        let entries = file.ok().and_then(|file| OffsetCheckpoint::decode(&file).ok()).unwrap_or_default().offsets;
        let mut high_watermarks: BTreeMap<TopicPartition, i64> =
            entries.into_iter().map(|((topic, partition), offset)| ((topic, partition.get()), offset.get())).collect();
        for ((id, tp), reported) in &*self.reported.borrow() {
            if *id == broker {
                let high_watermark = high_watermarks.entry(tp.clone()).or_default();
                *high_watermark = (*high_watermark).max(*reported);
            }
        }
        high_watermarks.retain(|(topic, _), high_watermark| *high_watermark > 0 && topic != WAL_METADATA_TOPIC);
        high_watermarks
    }

    /// Asserts that the last checked batch is unchanged if its segment still exists. Committed records must never be
    /// truncated, even if they are fetched again afterwards.
    fn assert_not_truncated(&self, replica: &CheckedReplica<'_>, machine: &Machine, known: &Cursor) {
        let CheckedReplica { broker, tp, high_watermark, is_exempt, log } = replica;
        let dir = format!("{LOG_DIR}/{}-{}", tp.0, tp.1);
        let is_same_topic =
            machine.disk().content(format!("{dir}/{PARTITION_FILE}")).is_ok_and(|topic| topic == known.topic);
        if !is_same_topic || known.last.is_empty() || *is_exempt {
            return;
        }
        let length = u64::from_usize(known.last.len());
        let Some(log) = log.as_ref().filter(|log| log.segments.contains(&known.segment)) else { return };
        let found = log.content_from(&known.segment, known.position - length);
        assert!(
            found.starts_with(&known.last),
            "{tp:?} on broker {broker} was truncated below its high watermark {high_watermark}: it ended at {:?}",
            known.next
        );
    }

    /// Checks the new batches below the high watermark and returns the new position.
    fn check_new_batches(
        &self,
        replica: &CheckedReplica<'_>,
        machine: &Machine,
        known: Cursor,
        history: &History,
    ) -> Cursor {
        let CheckedReplica { broker, tp, high_watermark, is_exempt, log } = replica;
        let dir = format!("{LOG_DIR}/{}-{}", tp.0, tp.1);
        let disk = machine.disk();
        let may_be_incomplete = *is_exempt || !self.permanent_topics.contains(&tp.0);
        let (Ok(topic), Some(log)) = (disk.content(format!("{dir}/{PARTITION_FILE}")), log) else {
            assert!(
                may_be_incomplete,
                "broker {broker} has no directory for {tp:?}, although its high watermark is {high_watermark}"
            );
            return known;
        };
        let names = &log.segments;
        let segment_index = |seen: &Cursor| names.iter().position(|name| *name == seen.segment);
        let mut seen = match known {
            // Start over if the topic was recreated or the last checked segment was deleted.
            known if known.topic != topic || segment_index(&known).is_none() => Cursor { topic, ..Cursor::default() },
            known => known,
        };
        let mut position = seen.position;
        for name in &names[segment_index(&seen).unwrap_or(0)..] {
            let content = log.content_from(name, position);
            for batch in scan(&content) {
                let base = batch.header.base_offset.get();
                let next = batch.header.next_offset().get();
                let follows = seen.next.is_none_or(|end| end == base);
                if next > *high_watermark || (!follows && may_be_incomplete) {
                    return seen;
                }
                assert!(
                    follows,
                    "{tp:?} on broker {broker} has an offset gap {:?}..{base} below {high_watermark}",
                    seen.next
                );
                self.compare(replica, &seen.topic, &batch, history);
                let end = u64::from_usize(batch.position + batch.bytes.len());
                let last = Bytes::copy_from_slice(batch.bytes);
                seen = Cursor { segment: name.clone(), position: position + end, next: Some(next), last, ..seen };
            }
            position = 0;
        }
        // A log is empty after a read replica was reset, or after a follower fell behind the leader's log start offset.
        let begins_at = names.last().map(|name| base_offset(name));
        assert!(
            seen.next.or(begins_at) >= Some(*high_watermark) || may_be_incomplete,
            "{tp:?} on broker {broker} ends at {:?}, below its high watermark {high_watermark}",
            seen.next
        );
        seen
    }

    /// Like [`Self::check_new_batches`], for a log that has gaps and whose segments are replaced. The returned position
    /// consists of an offset only.
    fn check_compacted(
        &self,
        replica: &CheckedReplica<'_>,
        machine: &Machine,
        known: Cursor,
        history: &History,
    ) -> Cursor {
        let CheckedReplica { broker, tp, high_watermark, is_exempt, log } = replica;
        let topic = machine.disk().content(format!("{LOG_DIR}/{}-{}/{PARTITION_FILE}", tp.0, tp.1));
        let from = known.next.unwrap_or(0);
        let mut end = 0;
        if let (Ok(topic), Some(log)) = (topic, log) {
            let first = log.segments.iter().rposition(|name| base_offset(name) <= from).unwrap_or(0);
            for name in &log.segments[first..] {
                end = base_offset(name);
                for batch in scan(&log.content_from(name, 0)) {
                    end = batch.header.next_offset().get();
                    if from < end && end <= *high_watermark {
                        self.compare(replica, &topic, &batch, history);
                    }
                }
            }
        }
        assert!(
            end >= *high_watermark || *is_exempt,
            "{tp:?} on broker {broker} ends at {end}, below its high watermark {high_watermark}"
        );
        Cursor { next: Some(end.min(*high_watermark)), ..Cursor::default() }
    }

    fn compare(&self, replica: &CheckedReplica<'_>, topic: &[u8], batch: &StoredBatch<'_>, history: &History) {
        let CheckedReplica { broker, tp, high_watermark, .. } = replica;
        let base = batch.header.base_offset.get();
        let next = batch.header.next_offset().get();
        let mut histories = self.histories.borrow_mut();
        let committed = histories.entry((topic.to_vec(), tp.1)).or_default();
        let overlapping = committed.range(..next).next_back().filter(|(_, known)| known.next > base);
        if let Some((found, known)) = overlapping {
            if known.broker != *broker {
                coverage::on_check(Check::ReplicasAgree);
            }
            assert!(
                known.bytes == batch.bytes
                    || (self.compacted_topics.contains(&tp.0) && is_same_batch(&known.bytes, batch.bytes)),
                "{tp:?} differs on brokers {} and {broker} below the latter's high watermark {high_watermark}: \
                     {found}..{} versus {base}..{next} in epoch {:?}",
                known.broker,
                known.next,
                batch.header.leader_epoch
            );
            return;
        }
        let bytes = Bytes::copy_from_slice(batch.bytes);
        if self.permanent_topics.contains(&tp.0) {
            let who = format!("the disk of broker {broker}");
            let read = for_each_record(&bytes, 64 << 20, |placed| history.commit_record(tp, &placed, &who));
            read.expect("scanned batch should be valid");
        }
        committed.insert(base, CommittedBatch { bytes, next, broker: *broker });
    }
}

/// Returns whether the cleaner can have produced both batches from the same original.
fn is_same_batch(one: &[u8], other: &[u8]) -> bool {
    let [one, other] = [one, other].map(|bytes| BatchRecords::open(bytes, 64 << 20).expect("batch should be valid"));
    let headers = [one.header(), other.header()];
    // An empty batch that only marks the start of an epoch or the end of a segment has no producer.
    let is_placeholder = headers.iter().any(|header| header.record_count == 0 && header.producer.is_none());
    let [header, other_header] = headers.map(|header| {
        let origin = (header.producer, header.attributes.is_transactional(), header.attributes.is_control());
        (header.base_offset, header.last_offset(), header.leader_epoch, (!is_placeholder).then_some(origin))
    });
    let [records, other_records] = [&one, &other].map(|batch| {
        let records = batch.iter().map(|placed| placed.expect("batch should be valid"));
        let records =
            records.map(|it| (it.offset, (it.timestamp_ms, it.record.key, it.record.value, it.record.headers)));
        records.collect::<BTreeMap<_, _>>()
    });
    header == other_header
        && records.iter().all(|(offset, record)| other_records.get(offset).is_none_or(|other| other == record))
}
