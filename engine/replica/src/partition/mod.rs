//! One replica of a partition: its log, its role and its delayed operations.
//!
//! A [`Partition`] lives on one shard and is never shared between threads. It is a state machine over roles, and each
//! of its parts owns its state:
//!
//! | type | owns |
//! | --- | --- |
//! | `LocalReplica` | what outlives roles: the log, the high watermark, the generation and the delayed operations |
//! | `Leader` | one leadership: the ISR, and what each follower was sent |
//! | `LeaderWal` | that leader's uploads to the remote WAL, in [`wal`] |
//! | `Follower` | one leader epoch as a follower: the fetch offset, and the records that wait to be appended |
//! | `ConsumerRead`, `ReplicaRead`, `OffsetLookup` | one request, for as long as it is being served |
//!
//! `role` defines the five roles:
//!
//! ```text
//!             ┌────────► Leader
//!             ▼
//!          Offline ◄───► Follower   ◄───► Truncating
//!             ▲
//!             └────────► Recovering ◄───► Truncating
//! ```
//!
//! This file has the transitions. `truncation`, `log_start` and `maintenance` have the operations that
//! spawn tasks. A partition calls nothing above this module: it hands work to higher layers through the queues of the
//! `ShardContext`, and reaches tiered storage and the remote WAL through the traits in `hooks`.
//!
//! # Invariants
//! - The high watermark advances only up to the log's written offset, even if the bucket already has later records
//!   under object acknowledgement. It does not wait for a sync, so it can be ahead of the log's synced offset.
//! - The high watermark never decreases within a generation. A produce that waits for an offset is completed in the
//!   same call that publishes the offset.
//! - The log reports each completed write to `on_written`, which performs everything that the write enables.
//! - Every role change and every follower truncation starts a new generation. An asynchronous result carries the
//!   generation in which it was requested, and is dropped if that generation has ended (R7).
//! - Fetches do not poll. Whatever changes the result of a fetch must wake or mark the fetches of the partition.
//! - The role is never borrowed across an `.await`. `Leader` and `Follower` run while it is borrowed, so they see only
//!   the `LocalReplica` and must not call a hook, which may borrow the role again.
//! - Every mutable borrow of the role schedules a maintenance visit, because any change may create a deadline.

/// Logs a change of a partition's role or ISR. The first argument is the topic name.
///
/// Internal topics are logged at debug level, because their dozens of partitions change together and would drown out
/// the others. The controller logs a summary that includes them.
macro_rules! log_state_change {
    ($topic:expr, $($fields:tt)+) => {
        if sakia_config::internal_topics::is_internal($topic) {
            tracing::debug!(topic = %$topic, $($fields)+);
        } else {
            tracing::info!(topic = %$topic, $($fields)+);
        }
    };
}

mod ack_waiters;
mod append;
mod consumer_read;
mod delayed;
mod disk_space;
mod fetch_waiter;
mod follower;
mod handoff;
pub mod hooks;
pub(crate) mod lag;
pub mod leader;
mod local_replica;
mod log_start;
mod maintenance;
pub mod messages;
mod offset_query;
mod read_replica;
pub mod relay_route;
pub mod remote_reader;
mod replica_read;
mod role;
mod throttle;
mod throughput;
mod truncation;
pub mod wal;

pub(crate) use ack_waiters::AckListener;
pub(crate) use append::{Backpressure, LeaderAppendError};
pub(crate) use consumer_read::{ConsumerRead, read_error_code};
pub use fetch_waiter::FetchWaiter;
pub use follower::{APPEND_RETRY_INTERVAL, BehindLeaderLog, ReplicationError, append_recovered};
pub use handoff::DetachedPartition;
pub(crate) use lag::describe_lag;
pub use leader::{Leader, ProposalOutcome};
pub use local_replica::{CompactionPause, LocalReplica};
pub(crate) use offset_query::OffsetLookup;
pub use read_replica::has_read_replicas;
pub(crate) use replica_read::ReplicaRead;
pub use truncation::Truncation;

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::TopicConfig;
use sakia_io::now;
use sakia_io::prefetch::{Prefetch, prefetch_leaf};
use sakia_log::{AppendOrigin, Log, LogError, LogListener};
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition};
use sakia_protocol::transaction::{TxnProducer, VerificationGuard};
use sakia_replication::{IndexedSlice, ReplicaFetch};
use tracing::info;

use crate::shard::log_dir::LogDirHandle;
use crate::shard::metrics::TopicMetrics;
use follower::{Follower, FollowerAction};
use messages::{Acks, FollowerFetchResult, PartitionError, PartitionRead, ProduceAck, PublishedSlice};
use remote_reader::RemoteLog;
use role::Role;

/// A partition on this broker: its replica, and the role in which the replica acts.
pub struct Partition {
    replica: LocalReplica,
    role: RefCell<Role>,
    /// Whether a task is flushing the log because of `flush.ms`.
    is_flushing: Cell<bool>,
    /// Whether a task is rolling the active segment because of its age.
    is_rolling: Cell<bool>,
}

impl Partition {
    pub(crate) fn new(replica: LocalReplica) -> Rc<Self> {
        let partition = Rc::new(Self {
            replica,
            role: RefCell::new(Role::Offline),
            is_flushing: Cell::new(false),
            is_rolling: Cell::new(false),
        });
        partition.replica.begin_generation();
        partition.replica.log.set_listener(Rc::<Self>::downgrade(&partition));
        partition
    }

    pub fn replica(&self) -> &LocalReplica {
        &self.replica
    }

    pub fn remote_log(&self) -> RemoteLog<'_> {
        RemoteLog::of(&self.replica)
    }

    pub fn key(&self) -> TopicIdPartition {
        self.replica.key
    }

    pub fn topic(&self) -> &str {
        &self.replica.topic
    }

    pub fn log(&self) -> &Log {
        &self.replica.log
    }

    pub fn log_dir(&self) -> &LogDirHandle {
        &self.replica.log_dir
    }

    /// Returns whether this log existed at startup, with all that earlier processes have written since `epoch` (R3).
    pub fn has_kept_writes_since(&self, epoch: BrokerEpoch) -> bool {
        let at_startup = &self.log_dir().state().at_startup;
        at_startup.intact_since.is_some_and(|since| since <= epoch)
            && at_startup.partitions.contains_key(&self.replica.dir_name())
    }

    pub fn config(&self) -> Rc<TopicConfig> {
        self.replica.config()
    }

    pub fn metrics(&self) -> &TopicMetrics {
        &self.replica.metrics
    }

    /// Returns the offset below which this replica knows all records to be committed.
    pub fn high_watermark(&self) -> Offset {
        self.replica.high_watermark()
    }

    /// Returns the current generation. A task compares it after each `.await` to detect that its role has ended (R7).
    pub fn generation(&self) -> u64 {
        self.replica.generation()
    }

    /// Returns whether the topic has `remote.storage.enable=true`.
    pub fn is_tiered(&self) -> bool {
        self.config().remote_storage_enabled
    }

    /// Returns whether tiered storage has, or may still have, segments of this partition.
    pub fn uses_tiered_storage(&self) -> bool {
        self.config().may_have_remote_segments()
    }

    /// Returns the offset below which this leader should copy its records to tiered storage at once, because a replica
    /// needs their space. It can lie in the active segment.
    pub fn urgent_copy_end(&self) -> Offset {
        self.leader().map_or(Offset::ZERO, |leader| disk_space::urgent_copy_end(&self.replica, &leader.state))
    }

    pub fn is_leader(&self) -> bool {
        self.leader().is_some()
    }

    /// Returns the epoch in which this replica leads, or `None` if it is not the leader.
    pub fn leader_epoch(&self) -> Option<LeaderEpoch> {
        Some(self.leader()?.epoch())
    }

    /// Returns the epoch since which this replica has led without interruption, or `None` if it is not the leader.
    pub(crate) fn first_leader_epoch(&self) -> Option<LeaderEpoch> {
        Some(self.leader()?.first_epoch)
    }

    pub fn is_leader_in(&self, epoch: LeaderEpoch) -> bool {
        self.leader_epoch() == Some(epoch)
    }

    /// Returns whether the log is being recovered from the remote WAL.
    pub(crate) fn is_recovering(&self) -> bool {
        self.role.borrow().is_recovering()
    }

    /// Borrows the leader state, if this replica is the leader.
    pub fn leader(&self) -> Option<Ref<'_, Leader>> {
        Ref::filter_map(self.role.borrow(), Role::leader).ok()
    }

    /// Changes the leader state. Returns `None` without calling `change` if this replica is not the leader.
    pub fn with_leader<T>(&self, change: impl FnOnce(&mut Leader, &LocalReplica) -> T) -> Option<T> {
        let mut leader = self.leader_mut()?;
        Some(change(&mut leader, &self.replica))
    }

    fn leader_mut(&self) -> Option<RefMut<'_, Leader>> {
        RefMut::filter_map(self.role_mut(), Role::leader_mut).ok()
    }

    fn follower(&self) -> Option<Ref<'_, Follower>> {
        Ref::filter_map(self.role.borrow(), Role::follower).ok()
    }

    fn follower_mut(&self) -> Option<RefMut<'_, Follower>> {
        RefMut::filter_map(self.role_mut(), Role::follower_mut).ok()
    }

    fn role_mut(&self) -> RefMut<'_, Role> {
        self.replica.maintenance.mark_changed();
        self.role.borrow_mut()
    }

    /// Starts leading in the record's leader epoch, or applies the record if this replica already leads in it.
    ///
    /// No recovery or truncation may be in progress.
    pub(crate) fn become_leader(&self, record: &PartitionImage, broker_epoch: BrokerEpoch) {
        let replica = &self.replica;
        if let Some(mut leader) = self.leader_mut()
            && leader.epoch() == record.leader_epoch
        {
            return leader.update(replica, record);
        }
        let is_next_epoch = self.leader_epoch().is_some_and(|epoch| epoch.next() == record.leader_epoch);
        if is_next_epoch && record.wal_ack == WalAck::Replica {
            return self.continue_leadership(record, broker_epoch);
        }
        // Slices beyond the end of the log are replaced by what this leader appends.
        let mut unindexed = self.step_down();
        unindexed.retain(|slice| slice.next > replica.log.log_end_offset());
        replica.report_discarded(unindexed);

        let leader = Leader::start(replica, record, broker_epoch);
        self.role_mut().enter(Role::Leader(Box::new(leader)));
        replica.wake_fetches();
    }

    /// Starts the leader epoch that follows this replica's own. No other broker has led in between, so the appended
    /// batches keep waiting for their acknowledgement, as in Kafka (R7).
    fn continue_leadership(&self, record: &PartitionImage, broker_epoch: BrokerEpoch) {
        let replica = &self.replica;
        let previous = self.role_mut().take_leader().expect("the replica is the leader");
        let leader = previous.into_next_epoch(replica, record, broker_epoch);
        self.role_mut().enter(Role::Leader(Box::new(leader)));
        // A smaller ISR may have committed records at once. This also wakes the fetches.
        replica.advance_high_watermark(Some(replica.high_watermark()));
    }

    /// Starts following `leader`. If this replica already follows it in that leader epoch, only applies the record.
    ///
    /// No recovery or truncation may be in progress.
    pub(crate) fn become_follower(self: &Rc<Self>, record: &PartitionImage, leader: BrokerId) {
        let replica = &self.replica;
        if let Some(mut follower) = self.follower_mut()
            && follower.state.leader_epoch() == record.leader_epoch
            && follower.state.leader() == leader
        {
            return follower.update(replica, record);
        }
        if replica.log.is_backfilling()
            && record.wal_ack == WalAck::Object
            && !record.has_leader_opened_last_wal_epoch()
        {
            // Until the new leader has recovered, this log may have records that the bucket has lost (R21).
            return self.go_offline();
        }
        self.step_down();
        let follower = Follower::start(replica, record, leader);
        self.role_mut().enter(Role::Follower(Box::new(follower)));
        if replica.log.is_backfilling() {
            // Only a leader backfills, so this replica would join the ISR without its older records. Discarding the log
            // is safe because the remote WAL or the new leader has every acknowledged record. The backfill marker is
            // removed last, so a follower that crashes meanwhile starts over.
            info!(
                topic = %replica.topic, partition = %replica.key.partition,
                "discarding partly backfilled log and replicating it from the leader"
            );
            self.truncate_as_follower(Truncation::FullyAndStartAt(replica.log.log_start_offset()));
        } else {
            self.update_fetcher();
        }
    }

    /// Leaves the current role, so that a newly elected leader can restore its log from the remote WAL. Until
    /// [`Self::end_recovery`], no other role begins, and only the caller truncates the log or appends to it.
    ///
    /// No recovery or truncation may be in progress.
    pub fn begin_recovery(&self) {
        self.go_offline();
        self.role_mut().enter(Role::Recovering(BTreeMap::new()));
    }

    /// Returns the last fetch that `follower` has sent since the current recovery began.
    pub(crate) fn fetch_during_recovery(&self, follower: BrokerId) -> Option<ReplicaFetch> {
        if let Role::Recovering(fetches) = &*self.role.borrow() { fetches.get(&follower).copied() } else { None }
    }

    /// Makes the leader of `leader_epoch` upload the records from `lost_from` on again, if there are any (R17).
    pub fn set_lost_wal_records(&self, leader_epoch: LeaderEpoch, lost_from: Option<Offset>) {
        self.replica.lost_wal_records.set(lost_from.map(|from| (leader_epoch, from)));
    }

    /// Allows the partition to take a role again.
    pub fn end_recovery(&self) {
        self.role_mut().end_recovery();
    }

    /// Waits until the batches that an earlier role left in memory are written, or until the log is closed or offline.
    pub async fn wait_until_written(&self) {
        // A failure is reported through the log's listener.
        let _ = self.replica.log.wait_until_written().await;
    }

    /// Stops leading or following, because the partition has no leader or this broker is fenced or stopping.
    pub(crate) fn go_offline(&self) {
        if self.leader().is_some() || self.follower().is_some() {
            self.step_down();
            self.replica.begin_generation();
        }
    }

    /// Takes the partition offline for good. Its log may be closed once [`Self::wait_for_truncation`] has returned.
    pub(crate) fn stop(&self) {
        self.step_down();
        self.replica.begin_generation();
        self.replica.context.wal_index.borrow_mut().close(self.replica.key);
    }

    /// Drops the leader or follower state and fails the delayed operations. Returns the slices that a follower had
    /// downloaded but not indexed.
    fn step_down(&self) -> Vec<IndexedSlice> {
        let follower = self.role_mut().step_down();
        let unindexed = follower.map_or_else(Vec::new, |mut follower| {
            follower.unfollow(&self.replica, follower.state.generation());
            follower.discard_pending()
        });
        self.replica.delayed.borrow_mut().on_leadership_lost(self.replica.not_leader_error());
        unindexed
    }

    /// Applies a topic config. Does nothing if the config is unchanged.
    pub(crate) fn update_config(&self, config: Rc<TopicConfig>) {
        if self.config() != config {
            self.replica.set_config(config);
            self.with_leader(Leader::on_config_changed);
        }
    }

    /// Appends a batch to the log and schedules it for upload. `now_ms` is the wall clock time.
    ///
    /// The producer must not receive the result before `LocalReplica::notify_when_acknowledged` allows it.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, cannot satisfy `acks` or has no space for the batch, or if the log
    /// rejects the batch. Nothing was appended in that case.
    pub fn append_as_leader(
        &self,
        batch: &CheckedBatch,
        origin: AppendOrigin,
        acks: Acks,
        now_ms: i64,
    ) -> Result<ProduceAck, LeaderAppendError> {
        let replica = &self.replica;
        let Some(mut leader) = self.leader_mut() else {
            let current_leader = replica.context.metadata.current_leader(&replica.key);
            let error = PartitionError { current_leader, ..PartitionError::code(replica.not_leader_error()) };
            return Err(LeaderAppendError::Rejected(error));
        };
        leader.append(replica, batch, origin, acks, now_ms)
    }

    /// Begins to verify that the partition is in a producer's transaction (KIP-890). Returns the guard for its next
    /// batch, or `None` if the transaction is already open in the log. Fails if the producer is fenced.
    pub(crate) fn begin_verification(&self, producer: TxnProducer) -> Result<Option<VerificationGuard>, ErrorCode> {
        let leader_epoch = self.first_leader_epoch().ok_or_else(|| self.replica.not_leader_error())?;
        match self.log().with_producers(|producers| producers.has_open_transaction(producer)) {
            Ok(true) => Ok(None),
            Ok(false) => Ok(Some(VerificationGuard { leader_epoch, log_end_offset: self.log().log_end_offset() })),
            Err(error) => Err(append::producer_error_code(&error)),
        }
    }

    /// Handles a slice that is durable in the bucket. Followers may now be sent a reference to it.
    pub fn on_slice_published(&self, published: &PublishedSlice) {
        let replica = &self.replica;
        let PublishedSlice { generation, slice, .. } = *published;
        replica.metrics.wal.record_uploaded(&replica.context.wal_totals, u64::from(slice.end - slice.start));
        match self.leader_mut().as_deref_mut() {
            Some(leader) => leader.wal.on_slice_published(&mut leader.state, replica, generation, slice),
            None => replica.index_slice(generation, slice),
        }
    }

    /// Applies a result from the replica fetcher or the downloader, unless it is stale.
    ///
    /// If this returns a value, the caller decides where the log restarts and calls [`Self::truncate_as_follower`].
    #[must_use]
    pub(crate) fn on_fetch_result(self: &Rc<Self>, result: FollowerFetchResult) -> Option<BehindLeaderLog> {
        let action = self.follower_mut()?.on_fetch_result(&self.replica, result)?;
        match action {
            FollowerAction::FollowLogStart => self.maybe_follow_leader_log_start(),
            FollowerAction::Truncate(truncation) => self.truncate_as_follower(truncation),
            FollowerAction::Reset(behind) => return Some(behind),
        }
        None
    }

    /// Sends the fetch offset to the replica fetcher if this replica is a follower.
    pub(crate) fn update_fetcher(&self) {
        if let Some(follower) = self.follower() {
            follower.update_fetcher(&self.replica);
        }
    }

    /// Returns the epoch in which this replica leads or follows.
    fn current_epoch(&self) -> Option<LeaderEpoch> {
        self.leader_epoch().or_else(|| Some(self.follower()?.state.leader_epoch()))
    }

    /// Compares a client's `current_leader_epoch` with the epoch of this replica (KIP-320).
    fn check_leader_epoch(&self, requested: Option<LeaderEpoch>) -> Result<(), ErrorCode> {
        let current = self.current_epoch().ok_or_else(|| self.replica.not_leader_error())?;
        match requested {
            Some(requested) if requested < current => Err(ErrorCode::FencedLeaderEpoch),
            Some(requested) if requested > current => Err(ErrorCode::UnknownLeaderEpoch),
            _ => Ok(()),
        }
    }

    /// Returns whether this is a follower in the ISR, which the clients in its zone may take for the leader.
    fn may_be_relay(&self) -> bool {
        self.replica.uses_relays() && self.follower().is_some_and(|follower| follower.is_in_isr())
    }

    /// Returns the offset below which this replica may serve consumers.
    fn readable_end(&self) -> Offset {
        match self.follower() {
            Some(follower) => follower.state.readable_end().unwrap_or(self.replica.log.log_start_offset()),
            None => self.replica.high_watermark(),
        }
    }

    /// Returns whether a consumer's read is valid and starts in a local segment file.
    pub(crate) fn is_cold_read(&self, read: &PartitionRead) -> bool {
        Offset::from_wire(read.fetch_offset).is_some_and(|offset| {
            self.replica.log.is_cold(offset)
                && self.check_leader_epoch(read.current_leader_epoch).is_ok()
                && (self.replica.log.local_log_start_offset()..self.readable_end()).contains(&offset)
        })
    }

    /// Returns whether no recovery, truncation, checkpoint or other lengthy work is in progress.
    pub(crate) fn is_background_idle(&self) -> bool {
        let is_role_idle = match &*self.role.borrow() {
            Role::Leader(leader) => leader.is_background_idle(),
            Role::Follower(_) | Role::Offline => true,
            Role::Recovering(_) | Role::Truncating(_) => false,
        };
        is_role_idle
            && self.replica.checkpointed_log_start.get().is_none()
            && self.replica.log.is_maintenance_idle()
            && !self.replica.log.is_backfilling()
    }

    /// Schedules the writes that must precede [`DetachedPartition::detach`], and returns whether everything that was
    /// appended has been written, uploaded and acknowledged. Call this repeatedly after appends have stopped.
    pub(crate) fn prepare_detach(&self) -> bool {
        let are_uploads_done =
            self.leader().is_none_or(|leader| leader.wal.are_uploads_done(&leader.state, &self.replica));
        self.replica.log.prepare_detach()
            && are_uploads_done
            && !self.replica.delayed.borrow().has_ack_waiters()
            && !self.replica.has_pending_unfollow()
            && self.is_background_idle()
    }
}

impl Prefetch for Partition {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.replica.prefetch(depth);
        match self.role.try_borrow().as_deref() {
            Ok(Role::Leader(leader)) => leader.prefetch(depth),
            Ok(Role::Follower(follower)) => prefetch_leaf(&**follower, depth),
            _ => {}
        }
    }
}

impl LogListener for Partition {
    /// Completes acks=1 produces, advances the high watermark, and lets a follower fetch from the new offset.
    fn on_written(self: Rc<Self>, written_offset: Offset) {
        self.replica.delayed.borrow_mut().on_written(written_offset);
        self.schedule_flush();
        if let Some(mut leader) = self.leader_mut() {
            return leader.on_written(&self.replica, written_offset);
        }
        let Some(mut follower) = self.follower_mut() else { return };
        follower.on_written(&self.replica, written_offset);
        drop(follower);
        self.maybe_follow_leader_log_start();
        self.update_fetcher();
    }

    /// Nothing may be acknowledged after a failed write (R6).
    fn on_failed(self: Rc<Self>, error: &LogError) {
        self.go_offline();
        self.replica.maintenance.mark_changed();
        self.replica.report_error(error);
    }
}

/// Returns the monotonic time in the form that the replication state machines take.
fn clock() -> Duration {
    now().as_duration()
}
