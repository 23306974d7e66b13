//! Checks I15 (docs/design/invariants.md): a share group gives each record to one member at a time, skips none, and
//! does not deliver one again whose acceptance it has confirmed.
//!
//! Locks end with their session and their leader epoch, and a deposed leader can deliver from its memory until it learns
//! of its successor. A member therefore reports a lock only after the response to its acknowledgement has shown that the
//! session has lasted, and a conflict counts only if the leader epoch has lasted too.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::Instant;
use sakia_protocol::batch::{Record, for_each_record, scan};
use sakia_protocol::list_offsets::EARLIEST;

use crate::checkers::checks::{self, RECOVERY_TIMEOUT};
use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{TopicPartition, is_tombstone};
use crate::harness::client::{FetchParams, KafkaClient, PartitionView};
use crate::harness::scenario::Simulation;
use crate::harness::share_client::{ACCEPT, LOCK_DURATION, REJECT};
use crate::workloads::consumer::FetchSource;

/// The time for which a lock lasts even if the broker's clock runs fast.
const CERTAIN_LOCK_DURATION: Duration = LOCK_DURATION.saturating_sub(Duration::from_millis(150));

/// The delivery of a record to a member.
#[derive(Clone, Debug)]
pub struct Lock {
    #[expect(dead_code, reason = "shown when a check fails")]
    pub member_id: String,
    /// The leader epoch that the member knew before it sent the fetch.
    pub leader_epoch: i32,
    pub requested_at: Instant,
    pub received_at: Instant,
    /// When the member sent the last request that has started or renewed the lock.
    pub renewed_at: Instant,
    /// When the member sent its acknowledgement.
    pub ended_at: Instant,
}

impl Lock {
    /// Notes a confirmed renewal. One after the expiry is confirmed too if another member has completed the record.
    pub fn on_renewed(&mut self, requested_at: Instant, confirmed_at: Instant) {
        if confirmed_at < self.renewed_at + CERTAIN_LOCK_DURATION {
            self.renewed_at = requested_at;
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        let expires_at = self.renewed_at.min(other.renewed_at) + CERTAIN_LOCK_DURATION;
        self.received_at.max(other.received_at) < self.ended_at.min(other.ended_at).min(expires_at)
    }
}

/// A violation, unless the partition has left `leader_epoch`.
pub struct Conflict {
    leader_epoch: i32,
    description: String,
}

impl Conflict {
    /// Fails if all brokers are still in the epoch.
    pub async fn verify(self, hosts: &[String], tp: &TopicPartition) {
        for host in hosts {
            let kafka = KafkaClient::new("verifying", std::slice::from_ref(host));
            let _ = kafka.refresh(&[&tp.0]).await;
            if kafka.cached_partition(tp).is_none_or(|(_, view)| view.leader_epoch != self.leader_epoch) {
                return;
            }
        }
        panic!("{} in leader epoch {}", self.description, self.leader_epoch);
    }
}

#[derive(Default)]
struct RecordHistory {
    locks: Vec<Lock>,
    /// The types with which members have tried to acknowledge the record.
    attempts: BTreeSet<i8>,
    accepted_at: Option<Instant>,
    is_rejected: bool,
}

#[derive(Default)]
pub struct ShareChecker {
    records: RefCell<BTreeMap<(TopicPartition, i64), RecordHistory>>,
    /// Set when the members can stop.
    pub is_done: Cell<bool>,
}

impl ShareChecker {
    /// Records that a member is about to send an acknowledgement.
    pub fn on_attempt(&self, tp: &TopicPartition, offset: i64, kind: i8) {
        self.records.borrow_mut().entry((tp.clone(), offset)).or_default().attempts.insert(kind);
    }

    /// Records a lock whose session has lasted until its acknowledgement. `confirmed` has the type of that
    /// acknowledgement and the time of its confirmation, if there was one.
    pub fn on_lock(
        &self,
        tp: &TopicPartition,
        offset: i64,
        lock: Lock,
        confirmed: Option<(i8, Instant)>,
    ) -> Option<Conflict> {
        let mut records = self.records.borrow_mut();
        let record = records.entry((tp.clone(), offset)).or_default();
        if !record.locks.is_empty() {
            coverage::on_check(Check::Redelivery);
        }
        let overlap = record.locks.iter().find(|other| other.overlaps(&lock)).map(|other| Conflict {
            leader_epoch: lock.leader_epoch.min(other.leader_epoch),
            description: format!("{tp:?} at {offset} was held by two members at once, {other:?} and {lock:?}"),
        });
        let accepted_before = record.accepted_at.filter(|at| confirmed.is_some() && *at < lock.requested_at);
        let repetition = accepted_before.map(|at| Conflict {
            leader_epoch: lock.leader_epoch,
            description: format!("{tp:?} at {offset} was delivered again after its acceptance at {at:?}, as {lock:?}"),
        });
        match confirmed {
            // An acknowledgement is also confirmed if another member has already completed the record.
            Some((ACCEPT, at)) => record.accepted_at = record.accepted_at.or(Some(at)),
            Some((REJECT, _)) => record.is_rejected = true,
            _ => {}
        }
        record.locks.push(lock);
        overlap.or(repetition)
    }

    fn is_attempted(&self, tp: &TopicPartition, offset: i64) -> bool {
        let records = self.records.borrow();
        records
            .get(&(tp.clone(), offset))
            .is_some_and(|it| it.attempts.contains(&ACCEPT) || it.attempts.contains(&REJECT))
    }

    /// Returns the records that no member has tried to accept, and whose rejection was confirmed.
    fn rejected(&self) -> BTreeSet<(TopicPartition, i64)> {
        let records = self.records.borrow();
        let rejected = records.iter().filter(|(_, it)| it.is_rejected && !it.attempts.contains(&ACCEPT));
        rejected.map(|(key, _)| key.clone()).collect()
    }
}

/// Requires that members accept or reject every committed record that is still in the log, and that the rejected ones
/// reach the dead-letter queue. The faults must have been healed.
pub fn check(run: &Simulation, partitions: &[TopicPartition], dead_letters: Option<TopicPartition>) {
    let Simulation { cluster, history, .. } = run;
    let checker = &history.share_checker;
    let deadline = cluster.world.now() + RECOVERY_TIMEOUT;
    for tp in partitions {
        // An earlier leader may have removed a tombstone that the present one has cleaned later, and so keeps longer.
        let has_expired = |offset: i64| {
            history.with(tp, |known| offset < known.tombstones_expired_below && is_tombstone(&known.committed[&offset]))
        };
        // The log is read again each time, because retention and compaction may still remove records.
        let first_missing = || {
            let start = checks::list_offsets(cluster, std::slice::from_ref(tp), EARLIEST)[tp];
            let offsets = checks::read_committed(cluster, history, tp, FetchSource::Leader, start).received.take();
            offsets.into_iter().find(|offset| !checker.is_attempted(tp, *offset) && !has_expired(*offset))
        };
        while let Some(offset) = first_missing() {
            assert!(cluster.world.now() < deadline, "the share group has skipped {tp:?} at {offset}");
            cluster.world.run_for(LOCK_DURATION);
        }
    }
    coverage::on_check(Check::QueueDrained);
    if let Some(tp) = dead_letters {
        let mut missing = checker.rejected();
        // A record that is removed before its rejection arrives gets no dead letter.
        missing.retain(|(tp, _)| !history.is_compacted(tp));
        let read = cluster.run_client(
            RECOVERY_TIMEOUT,
            wait_for_dead_letters(KafkaClient::new("late", &cluster.hosts()), tp, missing),
        );
        read.unwrap_or_else(|stalled| panic!("the dead-letter queue lacks a rejected record: {stalled}"));
    }
    checker.is_done.set(true);
}

/// Reads the dead-letter queue until it has had a record for each of the `missing` ones.
async fn wait_for_dead_letters(
    kafka: Rc<KafkaClient>,
    tp: TopicPartition,
    mut missing: BTreeSet<(TopicPartition, i64)>,
) {
    let mut offset = 0;
    while !missing.is_empty() {
        let _ = kafka.refresh(&[&tp.0]).await;
        let Some((id, PartitionView { leader: Some(leader), leader_epoch, .. })) = kafka.cached_partition(&tp) else {
            continue;
        };
        let read = FetchParams { id, partition: tp.1, offset, leader_epoch, bytes_max: 1 << 20, rack: "" };
        let records = kafka.fetch(leader, read).await.ok().and_then(|entry| entry.records).unwrap_or_default();
        for batch in scan(&records) {
            offset = batch.header.next_offset().get();
            let read = for_each_record(batch.bytes, 64 << 20, |placed| _ = missing.remove(&origin_of(&placed.record)));
            read.expect("batches with a valid checksum should decode");
        }
    }
}

fn origin_of(letter: &Record<'_>) -> (TopicPartition, i64) {
    let header = |name: &str| {
        let found = letter.headers.into_iter().find(|it| it.key == format!("__dlq.errors.{name}").as_bytes());
        String::from_utf8_lossy(found.and_then(|it| it.value).expect("a dead letter names its origin")).into_owned()
    };
    let partition = header("partition").parse().expect("a partition is a number");
    ((header("topic"), partition), header("offset").parse().expect("an offset is a number"))
}
