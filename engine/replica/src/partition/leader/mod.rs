//! The leader role: the state of one leadership, and its write path.
//!
//! [`LeaderState`] decides about the ISR and the high watermark without I/O. [`Leader`] feeds it, and applies its
//! decisions to the [`LocalReplica`]. The leader's methods continue in `replica_fetch`, which serves followers, and in
//! `uploads`, which is what `sakia-wal` calls. Each other file has one of its parts. The parts for the remote WAL and
//! for read replicas are in [`wal`](super::wal) and `read_replica`.
//!
//! # Invariants
//! - The leader's generation is that of its replica. The role ends before another generation begins.
//! - Every high watermark that [`LeaderState`] returns is passed to `LocalReplica::advance_high_watermark`.
//! - The leader holds no reference to its shard, so it can move to another one.

mod isr;
mod mirror;
mod replica_fetch;
mod transfer;
mod uploads;

pub use isr::ProposalOutcome;
pub use mirror::MirrorProgress;
pub(super) use replica_fetch::{PlannedFetch, Rejection, UNSETTLED_READ_INTERVAL};

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use sakia_io::prefetch::{Prefetch, prefetch_leaf};
use sakia_io::{now, poll_started_at};
use sakia_log::{AppendError, AppendOrigin};
use sakia_metadata::event::LeaderTransferRequested;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset};
use sakia_protocol::transaction::TransactionVersion;
use sakia_replication::follower_fetching::{RedirectTracker, preferred_replica};
use sakia_replication::read_replicas::ReadReplicaTracker;
use sakia_replication::{AcksAllStatus, IsrProposal, LeaderInit, LeaderState};
use tracing::info;

use super::lag::TimestampCache;
use super::messages::{Acks, ProduceAck};
use super::relay_route::RelayFence;
use super::throttle::has_throttled_replica;
use super::wal::LeaderWal;
use super::{LeaderAppendError, LocalReplica, clock, disk_space, read_replica};
use crate::shard::ShardContext;
use isr::{IsrProposer, broker_ids, isr_members};
use mirror::{Admission, MirrorTracker};
use transfer::TransferScheduler;

/// The state of a leader in one leader epoch.
pub struct Leader {
    /// The ISR, the followers' progress and the high watermark.
    pub(super) state: LeaderState,
    /// The leader epoch and the log end offset since which this replica has led without interruption.
    pub(super) first_epoch: LeaderEpoch,
    pub(super) first_offset: Offset,
    isr: IsrProposer,
    transfers: TransferScheduler,
    /// The number of original replicas while a reassignment is in progress.
    replicas_before_reassignment: Option<usize>,

    pub wal: LeaderWal,
    /// Whether the topic lists a replica of this partition as throttled.
    has_throttled_replica: bool,

    read_replicas: ReadReplicaTracker,
    /// The consumers that were redirected to another replica (KIP-392).
    pub(super) redirects: RedirectTracker,
    pub(crate) relays: RelayFence,

    pub(crate) mirror: MirrorTracker,
    pub(super) timestamps: TimestampCache,
}

/// Leaves out the parts that an append does not touch.
impl Prefetch for Box<Leader> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        prefetch_leaf(&self.state, depth);
        prefetch_leaf(&self.wal, depth);
        prefetch_leaf(&self.read_replicas, depth);
        if depth == 1 {
            self.state.followers().iter().for_each(|follower| prefetch_leaf(follower, 0));
        }
    }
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
    pub(super) fn start(replica: &LocalReplica, record: &PartitionImage, broker_epoch: BrokerEpoch) -> Self {
        let log = &replica.log;
        let context = &replica.context;
        let generation = replica.begin_generation();
        log.begin_epoch(record.leader_epoch);
        let wal = LeaderWal::start(replica, record);
        let mut live = context.metadata.live_brokers();
        live.retain(|broker, _| !record.offline_replicas.contains(broker));
        let leadership = LeaderInit {
            me: context.config.node_id,
            my_epoch: broker_epoch,
            leader_epoch: record.leader_epoch,
            epoch_start: log.log_end_offset(),
            partition_epoch: record.partition_epoch,
            generation,
            replicas: record.replicas.clone(),
            isr: isr_members(record),
            live: live.into_iter().collect(),
            min_insync: replica.config().min_insync_replicas,
            lag_max: context.config.replica.max_lag,
            high_watermark: replica.high_watermark().min(log.written_offset()),
            written_offset: log.written_offset(),
            ack_rule: wal.ack_rule(record, &replica.config()),
        };
        let mut leader = Self {
            state: LeaderState::new(leadership, clock()),
            first_epoch: record.leader_epoch,
            first_offset: log.log_end_offset(),
            isr: IsrProposer::default(),
            replicas_before_reassignment: record.reassignment.as_ref().map(|reassignment| reassignment.original.len()),
            transfers: TransferScheduler::default(),
            wal,
            has_throttled_replica: has_throttled_replica(replica, record),
            read_replicas: ReadReplicaTracker::default(),
            redirects: RedirectTracker::default(),
            relays: RelayFence::default(),
            mirror: MirrorTracker::default(),
            timestamps: TimestampCache::default(),
        };
        leader.relays.begin_leader_epoch(clock());
        leader.update_relays(replica);
        leader.update_transfers(replica, record);
        // This may lower the high watermark to the written offset. A stale one must not acknowledge new records.
        replica.reset_high_watermark(leader.state.high_watermark());
        leader.wal.schedule_backlog(replica);
        log_state_change!(
            &replica.topic,
            partition = %replica.key.partition,
            leader_epoch = %record.leader_epoch,
            log_end_offset = %log.log_end_offset(),
            high_watermark = %leader.state.high_watermark(),
            replicas = ?broker_ids(&record.replicas),
            isr = ?broker_ids(leader.state.isr()),
            "became leader"
        );
        leader
    }

    /// Starts the leader epoch that directly follows this one, and keeps what only a change of the leader must end.
    pub(super) fn into_next_epoch(
        self,
        replica: &LocalReplica,
        record: &PartitionImage,
        broker_epoch: BrokerEpoch,
    ) -> Self {
        let mut next = Self::start(replica, record, broker_epoch);
        assert!(
            next.state.high_watermark() >= self.state.high_watermark(),
            "high watermark must not decrease while a replica keeps leading"
        );
        next.first_epoch = self.first_epoch;
        next.first_offset = self.first_offset;
        next.state.inherit_lag(&self.state);
        next.relays = self.relays;
        next.relays.begin_leader_epoch(clock());
        next.update_relays(replica);
        if let Some(successor) = self.state.in_sync_successor() {
            next.transfers.start_to(successor, &mut next.state, replica);
        }
        next
    }

    pub(crate) fn epoch(&self) -> LeaderEpoch {
        self.state.leader_epoch()
    }

    /// Applies a new partition record with the same leader epoch.
    pub(super) fn update(&mut self, replica: &LocalReplica, record: &PartitionImage) {
        // An offline replica cannot rejoin the ISR, so the high watermark must not wait for it (R11).
        for broker in &record.offline_replicas {
            self.state.on_broker_change(*broker, None);
        }
        let after_isr_change = isr::apply_record(&mut self.state, replica, record);
        // The leader state knows nothing yet about the broker of a new follower.
        for broker in record.replicas.iter().filter(|broker| !record.offline_replicas.contains(broker)) {
            self.state.on_broker_change(*broker, replica.context.metadata.live_broker_epoch(*broker));
        }
        self.replicas_before_reassignment = record.reassignment.as_ref().map(|ongoing| ongoing.original.len());
        self.wal.apply_record(record);
        self.update_transfers(replica, record);
        let rule = self.wal.ack_rule(record, &replica.config());
        if rule.description() != self.state.ack_rule().description() {
            let partition = replica.key.partition;
            info!(topic = replica.topic, %partition, "acks=all waits for {}", rule.description());
        }
        replica.advance_high_watermark(self.state.set_ack_rule(rule, clock()).or(after_isr_change));
        self.wal.start_or_stop_uploads(replica);
        self.update_relays(replica);
        self.has_throttled_replica = has_throttled_replica(replica, record);
        self.wal.schedule_backlog(replica);
        // A follower that was removed from the ISR may rejoin it, and consumers may have a new preferred replica.
        replica.mark_fetches();
    }

    pub(super) fn on_config_changed(&mut self, replica: &LocalReplica) {
        replica.advance_high_watermark(self.state.set_min_insync(replica.config().min_insync_replicas, clock()));
        self.wal.start_or_stop_uploads(replica);
        self.update_relays(replica);
    }

    fn update_transfers(&mut self, replica: &LocalReplica, record: &PartitionImage) {
        self.transfers.update(record, self.wal.is_stream_replaced(replica));
        self.transfers.is_repairing_wal = self.wal.is_repairing();
    }

    fn update_relays(&mut self, replica: &LocalReplica) {
        let metadata = &replica.context.metadata;
        let Some(index) = metadata.index() else { return };
        metadata.with_image(|image| {
            let record = image.partition(&replica.key).filter(|_| replica.uses_relays());
            self.relays.update(image, index, record);
        });
        self.state.set_requires_idle_fetches(self.relays.has_relays());
    }

    /// Updates the view of which brokers may join the ISR or act as read replicas.
    pub(crate) fn on_live_brokers_changed(&mut self, replica: &LocalReplica, live: &BTreeMap<BrokerId, BrokerEpoch>) {
        self.read_replicas.retain(|broker| live.contains_key(&broker));
        self.wal.serves_read_replicas = !self.read_replicas.is_empty();
        self.wal.direct_replication.retain_live(|broker| live.contains_key(broker));
        let followers: Vec<BrokerId> = self.state.followers().iter().map(|follower| follower.broker).collect();
        for broker in followers {
            let is_offline = replica.context.metadata.is_replica_offline(&replica.key, broker);
            self.state.on_broker_change(broker, if is_offline { None } else { live.get(&broker).copied() });
        }
        replica.mark_fetches();
        if self.state.followers().iter().any(|follower| self.may_join_isr(follower)) {
            replica.wake_replica_fetches();
        }
    }

    /// See [`Partition::append_as_leader`](super::Partition::append_as_leader).
    pub(super) fn append(
        &mut self,
        replica: &LocalReplica,
        batch: &CheckedBatch,
        origin: AppendOrigin,
        acks: Acks,
        now_ms: i64,
    ) -> Result<ProduceAck, LeaderAppendError> {
        assert!(
            self.state.generation() == replica.generation(),
            "a leader must append only in its own generation (R7)"
        );
        if mirror::admit(&replica.config(), origin)? == Admission::Discard {
            let committed = replica.high_watermark();
            return Ok(self.ack(replica, committed..committed, None));
        }
        self.check_append(acks, &replica.context)?;
        if replica.is_cut_off() {
            let message = "The broker has lost the cluster, and has probably been replaced.";
            return Err(LeaderAppendError::rejected(ErrorCode::NotLeaderOrFollower, message));
        }
        if !batch.header().attributes.is_control() && disk_space::rejects_records(replica) {
            let message = "The log directory is full. Writes resume when space is available.";
            return Err(LeaderAppendError::rejected(ErrorCode::KafkaStorageError, message));
        }
        let is_unverified =
            matches!(origin, AppendOrigin::Transactional { guard: None, version: TransactionVersion::V1 });
        if !is_unverified || replica.context.metadata.broker_config().current().transactions.verification_enabled {
            replica.log.check_origin(batch, origin, self.first_epoch).map_err(AppendError::Producer)?;
        }
        let appended = if let AppendOrigin::Mirror { previous_crc } = origin {
            self.mirror.append(replica, batch, previous_crc, self.state.leader_epoch(), now_ms)?
        } else {
            replica.log.append_as_leader(batch, self.epoch(), now_ms)?
        };
        replica.record_append(batch.len(), batch.header().record_count);
        self.wal.schedule_upload(replica);
        Ok(self.ack(replica, appended.base..appended.next, appended.log_append_time_ms))
    }

    fn ack(&self, replica: &LocalReplica, offsets: Range<Offset>, log_append_time_ms: Option<i64>) -> ProduceAck {
        ProduceAck {
            base_offset: offsets.start,
            end_offset: offsets.end,
            log_append_time_ms,
            log_start_offset: replica.log.log_start_offset(),
            path: self.wal.replication_path(replica),
        }
    }

    /// Checks whether the leader may append a batch now.
    fn check_append(&self, acks: Acks, context: &ShardContext) -> Result<(), LeaderAppendError> {
        if context.lifecycle.is_transferring_leadership() || self.state.is_draining() {
            // The successor is not known yet, so the producer has to refresh its metadata.
            return Err(ErrorCode::NotLeaderOrFollower.into());
        }
        let waits_for_bucket = self.state.ack_rule().uploaded_offset().is_some();
        if waits_for_bucket && context.uploads.bucket.may_have_missed_seal(now()) {
            let message = "The broker has had no contact with the controller for hours, and may have been replaced.";
            return Err(LeaderAppendError::rejected(ErrorCode::NotLeaderOrFollower, message));
        }
        if acks != Acks::All {
            return Ok(());
        }
        if !self.state.has_enough_replicas() {
            return Err(ErrorCode::NotEnoughReplicas.into());
        }
        if waits_for_bucket { self.wal.check_bucket_capacity(context) } else { Ok(()) }
    }

    pub(super) fn on_written(&mut self, replica: &LocalReplica, written_offset: Offset) {
        let first_written = self.state.written_offset();
        let now = poll_started_at().as_duration();
        if !self.read_replicas.is_empty() {
            self.read_replicas.on_leader_write(first_written, now);
        }
        replica.advance_high_watermark(self.state.on_written(written_offset, now));
        // Followers that replicate through the remote WAL are woken when the object is published instead.
        if self.wal.is_sent_directly(first_written) && !self.state.followers().is_empty() {
            replica.wake_replica_fetches();
        } else {
            replica.delayed.borrow_mut().replica_fetches.mark_all();
        }
    }

    /// Returns whether the leader's own write commits a record, without followers or the bucket.
    pub(crate) fn commits_locally(&self) -> bool {
        self.state.followers().is_empty() && self.state.ack_rule().uploaded_offset().is_none()
    }

    /// Returns whether the ISR has shrunk below `min.insync.replicas` since a batch was committed.
    pub(crate) fn has_too_few_replicas_for(&self, ack: &ProduceAck) -> bool {
        self.state.acks_all(ack.end_offset) == AcksAllStatus::NotEnoughReplicas
    }

    /// Returns the in-sync replica in the consumer's rack (KIP-392). Without one, returns a read replica there that can
    /// serve `fetch_offset`, unless the leader is in that rack itself.
    pub(super) fn preferred_replica(
        &self,
        context: &ShardContext,
        rack: &str,
        fetch_offset: Offset,
    ) -> Option<BrokerId> {
        let own_rack = context.config.rack.as_deref();
        context.metadata.with_image(|image| {
            let rack_of = |broker: BrokerId| image.brokers.get(&broker)?.rack.as_deref();
            let in_sync_replica = preferred_replica(&self.state, rack, own_rack, fetch_offset, rack_of);
            if in_sync_replica.is_some() || own_rack == Some(rack) {
                return in_sync_replica;
            }
            read_replica::leader::find_in_rack(&self.read_replicas, &self.state, image, rack, fetch_offset)
        })
    }

    /// Handles the controller's response to a proposal. Ignored if the proposal is from an earlier leader epoch.
    pub(crate) fn on_proposal_outcome(
        &mut self,
        replica: &LocalReplica,
        proposal: &IsrProposal,
        outcome: ProposalOutcome,
    ) {
        if proposal.leader_epoch == self.epoch() {
            self.isr.on_outcome(&mut self.state, replica, proposal, outcome);
        }
    }

    /// Starts a transfer that the controller requested, unless the request is for an earlier leader epoch. A later
    /// epoch is about to begin, and either continues the transfer or ends this role.
    pub(crate) fn transfer_leadership(&mut self, replica: &LocalReplica, request: &LeaderTransferRequested) {
        if request.leader_epoch >= self.epoch() {
            self.transfers.start_to(request.to, &mut self.state, replica);
        }
    }

    /// Starts a transfer to any suitable replica, because the broker is shutting down or registering again.
    pub(crate) fn relinquish_leadership(&mut self, replica: &LocalReplica) {
        self.transfers.start_to_any(&mut self.state, replica);
    }

    /// Returns whether the broker may stop without losing a record or leaving the partition without a leader.
    pub(crate) fn is_drained(&self, replica: &LocalReplica) -> bool {
        replica.high_watermark() >= replica.log.log_end_offset() && !self.state.must_finish_transfer()
    }

    /// Shrinks the ISR, continues a leadership transfer, and abandons uploads that take too long.
    pub(super) fn run_maintenance(&mut self, replica: &LocalReplica, now: Duration) {
        self.wal.maybe_bypass_slow_bucket(&mut self.state, replica);
        replica.advance_high_watermark(self.state.on_time(now));
        self.isr.maybe_shrink(&mut self.state, replica, now);
        self.transfers.poll(&mut self.state, replica, now);
        self.wal.run_maintenance(replica, now);
    }

    /// Returns the earliest time at which [`Self::run_maintenance`] or a switch of the ack mode may have something to
    /// do if nothing else changes, or `None` if there is no such time.
    pub(super) fn next_deadline(&self, replica: &LocalReplica, now: Duration) -> Option<Duration> {
        let deadlines = [
            self.isr.must_retry().then_some(now),
            self.state.next_deadline(now),
            self.transfers.next_deadline(),
            self.wal.next_deadline(&self.state, replica, now),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns whether no ISR proposal and no fill object is in flight.
    pub(super) fn is_background_idle(&self) -> bool {
        !self.state.is_isr_pending() && !self.isr.must_retry() && !self.wal.fills.is_uploading()
    }

    pub(crate) fn replication_status(&self) -> ReplicationStatus {
        let replicas = self.state.followers().len() + 1;
        ReplicationStatus {
            replicas,
            is_under_replicated: self.state.isr().len() < self.replicas_before_reassignment.unwrap_or(replicas),
            is_reassigning: self.replicas_before_reassignment.is_some(),
            spare_replicas: self.state.spare_replicas(),
        }
    }
}
