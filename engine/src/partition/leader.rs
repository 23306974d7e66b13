//! The leader role: its state, how a leadership starts, and its work that depends on time.
//!
//! The leader's duties have their own files: `append`, `upload`, `object_ack`, `replica_fetch`, `fill`,
//! `throttle`, `isr` and `leadership_transfer`.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::LogRateLimiter;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset};
use sakia_replication::follower_fetching::RedirectTracker;
use sakia_replication::read_replicas::ReadReplicaTracker;
use sakia_replication::{LeaderInit, LeaderState, UploadProgress};
use tracing::info;

use super::direct_replication::DirectReplication;
use super::fill::ReplicaFills;
use super::isr::{broker_ids, isr_members};
use super::leadership_transfer::ReassignmentTransfer;
use super::object_ack::{CheckpointTracker, WalEpochProgress, ack_rule};
use super::role::Role;
use super::wal_deliveries::WalDeliveries;
use super::{Partition, clock};

/// The state of a leader in one leader epoch.
pub(super) struct Leader {
    /// The ISR, the followers' progress and the high watermark.
    pub(super) state: LeaderState,
    /// Set when the outcome of an ISR proposal is unknown. The next maintenance visit sends it again.
    pub(super) must_retry_proposal: bool,
    pub(super) isr_log_limiter: LogRateLimiter,
    /// The number of original replicas while a reassignment is in progress.
    replicas_before_reassignment: Option<usize>,
    pub(super) reassignment_transfer: Option<ReassignmentTransfer>,

    /// The progress of uploads to the remote WAL, or `None` if the partition is only replicated directly.
    pub(super) upload: Option<UploadProgress>,
    /// Whether the partition is in the shard's upload queue.
    pub(super) is_upload_scheduled: bool,
    /// Present while the bucket acknowledges writes, or the ack mode is being switched.
    pub(super) wal_epoch: Option<WalEpochProgress>,
    pub(super) wal_checkpoints: CheckpointTracker,
    pub(super) direct_replication: DirectReplication,
    pub(super) wal_deliveries: WalDeliveries,

    pub(super) fills: ReplicaFills,
    /// Whether the topic lists a replica of this partition as throttled.
    pub(super) has_throttled_replica: bool,

    /// The progress of read replicas.
    pub(super) read_replicas: ReadReplicaTracker,
    /// The consumers that were redirected to another replica (KIP-392).
    pub(super) redirects: RedirectTracker,
}

/// A leader's replica counts, for metrics.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicationStatus {
    pub(crate) replicas: usize,
    /// Whether the ISR is smaller than the replica set, not counting the replicas that are being added.
    pub(crate) is_under_replicated: bool,
    pub(crate) is_reassigning: bool,
    /// The ISR size minus the size that acks=all requires, or `None` if acks=all does not wait for replicas.
    pub(crate) spare_replicas: Option<isize>,
}

impl Leader {
    /// Starts a new leader epoch at the end of the log.
    fn new(partition: &Partition, record: &PartitionImage, broker_epoch: BrokerEpoch) -> Self {
        let (log, context) = (&partition.log, &partition.context);
        let generation = partition.begin_generation();
        log.begin_epoch(record.leader_epoch);
        let wal_epoch = WalEpochProgress::reconcile(None, record);
        let leadership = LeaderInit {
            me: context.config.node_id,
            my_epoch: broker_epoch,
            leader_epoch: record.leader_epoch,
            epoch_start: log.log_end_offset(),
            partition_epoch: record.partition_epoch,
            generation,
            replicas: record.replicas.clone(),
            isr: isr_members(record),
            live: context
                .metadata
                .live_brokers()
                .into_iter()
                .filter(|(broker, _)| !record.offline_replicas.contains(broker))
                .collect(),
            min_insync: partition.config.borrow().min_insync_replicas,
            lag_max: context.config.replica.max_lag,
            high_watermark: partition.high_watermark.get().min(log.written_offset()),
            written_offset: log.written_offset(),
            ack_rule: ack_rule(wal_epoch, record, &partition.config.borrow()),
        };
        let mut fills = ReplicaFills::default();
        fills.update(record);
        Self {
            state: LeaderState::new(leadership, clock()),
            must_retry_proposal: false,
            isr_log_limiter: LogRateLimiter::default(),
            replicas_before_reassignment: record.reassignment.as_ref().map(|reassignment| reassignment.original.len()),
            reassignment_transfer: ReassignmentTransfer::reconcile(None, record),
            upload: partition.should_upload(wal_epoch, record.replicas.len()).then(|| partition.begin_uploads()),
            is_upload_scheduled: false,
            wal_epoch,
            wal_checkpoints: CheckpointTracker::default(),
            direct_replication: DirectReplication::default(),
            wal_deliveries: WalDeliveries::default(),
            fills,
            has_throttled_replica: partition.has_throttled_replica(record),
            read_replicas: ReadReplicaTracker::default(),
            redirects: RedirectTracker::default(),
        }
    }

    /// Applies a new partition record with the same leader epoch.
    fn update(&mut self, partition: &Partition, record: &PartitionImage) {
        // An offline replica cannot rejoin the ISR, so the high watermark must not wait for it (R11).
        for broker in &record.offline_replicas {
            self.state.on_broker_change(*broker, None);
        }
        let after_isr_change = self.update_isr(partition, record);
        // The leader state knows nothing yet about the broker of a new follower.
        for broker in record.replicas.iter().filter(|broker| !record.offline_replicas.contains(broker)) {
            self.state.on_broker_change(*broker, partition.context.metadata.live_broker_epoch(*broker));
        }
        self.replicas_before_reassignment = record.reassignment.as_ref().map(|ongoing| ongoing.original.len());
        self.reassignment_transfer = ReassignmentTransfer::reconcile(self.reassignment_transfer.as_ref(), record);
        self.wal_epoch = WalEpochProgress::reconcile(self.wal_epoch, record);
        let rule = ack_rule(self.wal_epoch, record, &partition.config.borrow());
        if rule.description() != self.state.ack_rule().description() {
            info!(topic = partition.topic, partition = %partition.key.partition, "acks=all waits for {}", rule.description());
        }
        partition.advance_high_watermark(self.state.set_ack_rule(rule, clock()).or(after_isr_change));
        self.start_or_stop_uploads(partition);
        self.fills.update(record);
        self.has_throttled_replica = partition.has_throttled_replica(record);
        self.schedule_wal_epoch_backlog(partition);
        // A follower that was removed from the ISR may rejoin it, and consumers may have a new preferred replica.
        partition.mark_fetches();
    }

    pub(super) fn on_written(&mut self, partition: &Partition, written_offset: Offset) {
        let first_written = self.state.written_offset();
        self.read_replicas.on_leader_write(first_written, clock());
        partition.advance_high_watermark(self.state.on_written(written_offset, clock()));
        // Followers that replicate through the remote WAL are woken when the object is published instead.
        let replicates_directly =
            self.upload.as_ref().is_none_or(|upload| upload.is_in_fallback() || upload.is_bypassed(first_written));
        if replicates_directly && !self.state.followers().is_empty() {
            partition.wake_replica_fetches();
        } else {
            partition.delayed.borrow_mut().replica_fetches.mark_all();
        }
    }

    /// Shrinks the ISR, continues a leadership transfer, and abandons uploads that take too long.
    pub(super) fn run_maintenance(&mut self, partition: &Partition, now: Duration) {
        self.direct_replication.log_ended_episodes(partition, now);
        self.maybe_bypass_slow_bucket(partition);
        partition.advance_high_watermark(self.state.on_time(now));
        self.maybe_shrink_isr(partition, now);
        self.maybe_transfer_leadership(partition, now);
        self.schedule_wal_epoch_backlog(partition);
        self.abandon_overdue_uploads(partition, now);
    }

    /// Returns the earliest time at which [`Self::run_maintenance`] or a switch of the ack mode may have something to
    /// do if nothing else changes, or `None` if there is no such time.
    pub(super) fn next_deadline(&self, partition: &Partition, now: Duration) -> Option<Duration> {
        let deadlines = [
            (self.must_retry_proposal || self.has_pending_object_ack_work(partition)).then_some(now),
            self.state.next_deadline(now),
            self.reassignment_transfer.as_ref().map(|transfer| transfer.due_at),
            self.upload.as_ref().and_then(UploadProgress::deadline),
            self.direct_replication.next_episode_end(),
        ];
        deadlines.into_iter().flatten().min()
    }
}

impl Partition {
    /// Starts leading in the record's leader epoch, or applies the record if this replica already leads in it.
    ///
    /// No recovery or truncation may be in progress.
    pub(crate) fn become_leader(&self, record: &PartitionImage, broker_epoch: BrokerEpoch) {
        if let Some(mut leader) = self.leader_mut().filter(|leader| leader.state.leader_epoch() == record.leader_epoch)
        {
            return leader.update(self, record);
        }
        // Slices beyond the end of the log are replaced by what this leader appends.
        let mut unindexed = self.step_down();
        unindexed.retain(|slice| slice.next > self.log.log_end_offset());
        self.context.wal_hooks.slices_discarded(unindexed);

        let mut leader = Leader::new(self, record, broker_epoch);
        // This may lower the high watermark to the written offset. A stale one must not acknowledge new records.
        self.high_watermark.set(leader.state.high_watermark());
        leader.schedule_wal_epoch_backlog(self);
        log_state_change!(
            &self.topic,
            partition = %self.key.partition,
            leader_epoch = %record.leader_epoch,
            log_end_offset = %self.log.log_end_offset(),
            high_watermark = %leader.state.high_watermark(),
            replicas = ?broker_ids(&record.replicas),
            isr = ?broker_ids(leader.state.isr()),
            "became leader"
        );
        self.role_mut().enter(Role::Leader(Box::new(leader)));
        self.wake_fetches();
    }

    /// Updates a leader's view of which brokers may join the ISR or act as read replicas.
    pub(crate) fn on_live_brokers_changed(&self, live: &BTreeMap<BrokerId, BrokerEpoch>) {
        let Some(mut leader) = self.leader_mut() else { return };
        leader.read_replicas.retain(|broker| live.contains_key(&broker));
        leader.direct_replication.retain_live(|broker| live.contains_key(broker));
        let followers: Vec<BrokerId> = leader.state.followers().iter().map(|follower| follower.broker).collect();
        for broker in followers {
            let is_offline = self.context.metadata.is_replica_offline(&self.key, broker);
            leader.state.on_broker_change(broker, live.get(&broker).copied().filter(|_| !is_offline));
        }
        self.mark_fetches();
    }

    /// Returns whether this replica is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader().is_some()
    }

    /// Returns the epoch in which this replica leads, or `None` if it is not the leader.
    pub(crate) fn leader_epoch(&self) -> Option<LeaderEpoch> {
        Some(self.leader()?.state.leader_epoch())
    }

    /// Returns whether this replica is the leader in `epoch`.
    pub(crate) fn is_leader_in(&self, epoch: LeaderEpoch) -> bool {
        self.leader_epoch() == Some(epoch)
    }

    /// Returns the replica counts, or `None` if this replica is not the leader.
    pub(crate) fn replication_status(&self) -> Option<ReplicationStatus> {
        let Leader { state, replicas_before_reassignment, .. } = &*self.leader()?;
        let replicas = state.followers().len() + 1;
        Some(ReplicationStatus {
            replicas,
            is_under_replicated: state.isr().len() < replicas_before_reassignment.unwrap_or(replicas),
            is_reassigning: replicas_before_reassignment.is_some(),
            spare_replicas: state.spare_replicas(),
        })
    }
}
