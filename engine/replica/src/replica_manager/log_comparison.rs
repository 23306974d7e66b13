//! Keeps a leader whose log may be incomplete from truncating a better one (R3).
//!
//! The controller elects the last known leader if no eligible replica is left, even if that broker has lost power, has
//! a corrupt log or runs on an older copy of its volume. Before such a replica leads, it learns from the fetches of the
//! others where their logs end. If one has more, the replica adds it to the ISR and then reports its own log as lost,
//! so that the controller elects the other.
//!
//! The replica serves no fetch and appends nothing meanwhile, so no log changes during the comparison.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::UNCLEAN_ELECTION;
use sakia_controller::command::{FailedReplica, ReplicaFailure};
use sakia_io::{LogRateLimiter, Sender, TaskPriority, fs, now, sleep, spawn};
use sakia_log::ShutdownKind;
use sakia_metadata::image::{LeaderRecovery, PartitionImage, WalAck};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition};
use sakia_replication::{IsrProposal, ProposalKind, ReplicaFetch};
use tracing::warn;

use super::ReplicaListener;
use super::reconcile_queue::ReconcileQueue;
use super::registry::PartitionRegistry;
use super::target_role::TargetRole;
use crate::cluster::messages::ControlMessage;
use crate::partition::Partition;
use crate::shard::ShardContext;
use crate::shard::log_dir::LogDirs;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where a log ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LogEnd {
    /// The leader epoch of the last record, unless the log has none left.
    epoch: Option<LeaderEpoch>,
    offset: Offset,
}

impl LogEnd {
    fn is_beyond(self, other: Self) -> bool {
        match (self.epoch, other.epoch) {
            (Some(own), Some(others)) if own != others => own > others,
            _ => self.offset > other.offset,
        }
    }

    fn encode(self) -> Vec<u8> {
        format!("0\n{}\n{}\n", LeaderEpoch::to_wire(self.epoch), self.offset).into_bytes()
    }
}

/// Why a replica compares its log, which determines how long it waits for the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Doubt {
    /// Writes that were not synced may be lost. The wait ends after `replica.lag.time.max.ms`.
    Unsynced,
    /// The log is corrupt or an older copy. Only an operator ends the wait.
    Corrupt,
}

impl Doubt {
    /// Returns the file that lets the doubt outlast a restart or another election, after which nothing else shows it.
    /// The file states where the log ends, and has no effect once that has changed.
    fn marker(self, partition: &Partition) -> PathBuf {
        partition.log().dir().join(match self {
            Self::Unsynced => "log-unsynced",
            Self::Corrupt => "log-incomplete",
        })
    }

    async fn read_marked(partition: &Partition, end: LogEnd) -> Option<Self> {
        for doubt in [Self::Corrupt, Self::Unsynced] {
            if fs::read_file(&doubt.marker(partition)).await.is_ok_and(|content| content == end.encode()) {
                return Some(doubt);
            }
        }
        None
    }
}

enum Decision {
    Lead,
    WaitFor(BrokerId),
    GiveWayTo(BrokerId, BrokerEpoch),
}

pub(super) struct LogComparison {
    context: Rc<ShardContext>,
    partitions: Rc<PartitionRegistry>,
    log_dirs: Arc<LogDirs>,
    reconcile_queue: Rc<ReconcileQueue>,
    control: Sender<ControlMessage>,
    was_fenced: Cell<bool>,
    /// The partitions that were waiting for this broker as their last known leader when it registered, each with the
    /// leader epoch at that time.
    awaiting_self: RefCell<BTreeMap<TopicIdPartition, LeaderEpoch>>,
    /// The leaderships whose comparison has ended, until they begin.
    compared: RefCell<BTreeMap<TopicIdPartition, LeaderEpoch>>,
    wait_log: LogRateLimiter,
}

impl LogComparison {
    pub(super) fn new(
        context: Rc<ShardContext>,
        partitions: Rc<PartitionRegistry>,
        log_dirs: Arc<LogDirs>,
        reconcile_queue: Rc<ReconcileQueue>,
        control: Sender<ControlMessage>,
    ) -> Self {
        Self {
            context,
            partitions,
            log_dirs,
            reconcile_queue,
            control,
            was_fenced: Cell::new(true),
            awaiting_self: RefCell::default(),
            compared: RefCell::default(),
            wait_log: LogRateLimiter::default(),
        }
    }

    async fn run(self: Rc<Self>, partition: Rc<Partition>, epoch: LeaderEpoch) {
        let key = partition.key();
        partition.wait_until_written().await;
        let own = LogEnd { epoch: partition.log().latest_epoch(), offset: partition.log().log_end_offset() };
        let marked = Doubt::read_marked(&partition, own).await;
        let doubt = marked.max(self.doubt(&partition, epoch));
        let marker = doubt.map(|doubt| doubt.marker(&partition));
        if let Some(marker) = &marker
            && doubt != marked
            && let Err(error) = fs::replace_file(marker, own.encode()).await
        {
            warn!(file = %marker.display(), %error, "failed to mark a log as incomplete");
        }
        let may_lead = match doubt {
            Some(doubt) => self.compare(&partition, epoch, own, doubt).await,
            None => true,
        };
        if may_lead {
            if let Some(marker) = marker {
                // A file that remains can only cause another comparison.
                let _ = fs::remove_file(&marker).await;
            }
            self.awaiting_self.borrow_mut().remove(&key);
            self.compared.borrow_mut().insert(key, epoch);
        }
        partition.end_recovery();
        self.reconcile_queue.request(key, &TargetRole::of(&key, &self.context));
    }

    /// Returns `None` unless the replica was elected in `epoch` as the last known leader.
    fn doubt(&self, partition: &Partition, epoch: LeaderEpoch) -> Option<Doubt> {
        if self.awaiting_self.borrow().get(&partition.key())?.next() != epoch {
            return None;
        }
        if partition.replica().is_known_intact.get() {
            // Only the corruption of another log has cost this one its eligibility.
            return Some(Doubt::Unsynced);
        }
        // A log that was closed cleanly stays eligible, unless a later process has used the broker's ID.
        let at_startup = partition.log_dir().state().at_startup.partitions.get(&partition.replica().dir_name());
        let is_older_copy = at_startup.is_some_and(|info| info.last_shutdown == ShutdownKind::Clean);
        Some(if is_older_copy || self.log_dirs.has_found_data_loss() { Doubt::Corrupt } else { Doubt::Unsynced })
    }

    /// Returns `true` once the replica may lead, and `false` once its leadership has ended.
    async fn compare(&self, partition: &Partition, epoch: LeaderEpoch, own: LogEnd, doubt: Doubt) -> bool {
        let key = partition.key();
        let topic = partition.topic();
        let started_at = now();
        let mut announced = None;
        loop {
            let TargetRole::Leader { record, broker_epoch } = TargetRole::of(&key, &self.context) else { return false };
            if record.leader_epoch != epoch || self.context.lifecycle.is_stopping() || partition.log().is_offline() {
                return false;
            }
            let is_overdue = now() - started_at >= self.context.config.replica.max_lag;
            let may_wait = !is_overdue || (doubt == Doubt::Corrupt && !self.allows_unclean_election(&key));
            match self.decide(partition, &record, own, may_wait) {
                Decision::Lead => return true,
                Decision::WaitFor(broker) => {
                    if doubt == Doubt::Corrupt && self.wait_log.record(1, now().as_duration()).is_some() {
                        warn!(
                            topic, partition = %key.partition, %broker,
                            "this log is corrupt or an older copy, so the partition waits for the replica on another \
                             broker. Start that broker. To accept the loss of its records, unregister it or set \
                             unclean.leader.election.enable=true on the topic"
                        );
                    }
                }
                Decision::GiveWayTo(successor, successor_epoch) => {
                    if announced.replace(successor) != Some(successor) {
                        warn!(
                            topic, partition = %key.partition, log_end_offset = %own.offset, %successor,
                            "this log has lost records that another replica has; leaving the leadership to it"
                        );
                    }
                    self.give_way(key, &record, broker_epoch, (successor, successor_epoch)).await;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn allows_unclean_election(&self, key: &TopicIdPartition) -> bool {
        self.context.metadata.with_image(|image| {
            let value = image.topic(&key.topic_id).and_then(|topic| image.topic_config(topic, UNCLEAN_ELECTION));
            value.is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
        })
    }

    fn decide(&self, partition: &Partition, record: &PartitionImage, own: LogEnd, may_wait: bool) -> Decision {
        let metadata = &self.context.metadata;
        let may_have_log = |broker: &&BrokerId| {
            **broker != self.context.config.node_id
                && !record.wiped_replicas.contains(broker)
                && metadata.with_image(|image| image.brokers.contains_key(broker))
        };
        let mut best = own;
        let mut decision = Decision::Lead;
        for &broker in record.replicas.iter().filter(may_have_log) {
            let live_epoch = metadata.live_broker_epoch(broker);
            let is_current = |fetch: &ReplicaFetch| {
                fetch.leader_epoch == Some(record.leader_epoch)
                    && fetch.broker_epoch == live_epoch
                    && !record.offline_replicas.contains(&broker)
            };
            let Some((fetch, broker_epoch)) =
                partition.fetch_during_recovery(broker).filter(is_current).zip(live_epoch)
            else {
                if may_wait {
                    return Decision::WaitFor(broker);
                }
                continue;
            };
            let end = LogEnd { epoch: fetch.last_fetched_epoch, offset: fetch.fetch_offset };
            if end.is_beyond(best) {
                best = end;
                decision = Decision::GiveWayTo(broker, broker_epoch);
            }
        }
        decision
    }

    /// Requests the next of the two changes that make `successor` the leader. Each applies only to this `record`.
    async fn give_way(
        &self,
        key: TopicIdPartition,
        record: &PartitionImage,
        broker_epoch: BrokerEpoch,
        successor: (BrokerId, BrokerEpoch),
    ) {
        let PartitionImage { leader_epoch, partition_epoch, .. } = *record;
        if record.isr.len() == 2 && record.in_isr(successor.0) {
            let replicas = vec![FailedReplica { key, partition_epoch, failure: ReplicaFailure::Lost }];
            self.control.request(|reply| ControlMessage::FailReplicas { broker_epoch, replicas, reply }).await;
        } else {
            let mut isr = vec![(self.context.config.node_id, broker_epoch), successor];
            isr.sort_unstable();
            let proposals = vec![(key, IsrProposal { leader_epoch, partition_epoch, isr, kind: ProposalKind::Isr })];
            self.control.request(|reply| ControlMessage::AlterPartition { proposals, reply }).await;
        }
    }
}

impl ReplicaListener for LogComparison {
    /// The entry that unfences a broker also elects it, but changes the state of the broker first.
    fn on_brokers_changed(self: Rc<Self>) {
        let metadata = &self.context.metadata;
        if !self.was_fenced.replace(metadata.unfenced_broker_epoch().is_none()) {
            return;
        }
        let node_id = self.context.config.node_id;
        metadata.with_image(|image| {
            let awaiting = image
                .partitions()
                .filter(|(_, record)| record.last_known_leader == Some(node_id) && !record.is_eligible(node_id));
            self.awaiting_self.borrow_mut().extend(awaiting.map(|(key, record)| (key, record.leader_epoch)));
        });
    }

    fn is_ready_to_lead(self: Rc<Self>, partition: &Rc<Partition>, record: &PartitionImage) -> bool {
        let is_due = record.recovery == LeaderRecovery::Recovering
            && record.wal_ack == WalAck::Replica
            && record.replicas.len() > 1
            && !partition.is_leader()
            && self.compared.borrow().get(&partition.key()) != Some(&record.leader_epoch)
            // The remote WAL may have more than any replica, so that recovery comes first (R20).
            && self.partitions.hooks.wal.get().is_some_and(|wal| !wal.needs_recovery(partition, record));
        if is_due {
            partition.begin_recovery();
            spawn(TaskPriority::Foreground, self.run(partition.clone(), record.leader_epoch)).detach();
        }
        !is_due
    }

    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, _epoch: LeaderEpoch) {
        self.compared.borrow_mut().remove(&partition.key());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(epoch: i32, offset: i64) -> LogEnd {
        LogEnd { epoch: LeaderEpoch::from_wire(epoch), offset: Offset::new(offset) }
    }

    #[test]
    fn later_epoch_decides_unless_a_log_has_no_records_left() {
        for (ahead, behind) in [(end(3, 11), end(3, 10)), (end(4, 5), end(3, 10)), (end(-1, 11), end(3, 10))] {
            assert!(ahead.is_beyond(behind) && !behind.is_beyond(ahead) && !ahead.is_beyond(ahead));
        }
    }

    #[test]
    fn marker_has_golden_bytes() {
        assert_eq!([end(3, 10).encode(), end(-1, 0).encode()], [b"0\n3\n10\n", b"0\n-1\n0\n"]);
    }
}
