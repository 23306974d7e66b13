//! The state of a replica that outlives its roles.
//!
//! It owns the high watermark, which only a new role, a truncation or a move resets.
//! The WAL index accepts only slices of the current generation whose records the log contains (R7, R8).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use sakia_config::TopicConfig;
use sakia_config::internal_topics::is_internal;
use sakia_io::prefetch::Prefetch;
use sakia_io::{OneshotReceiver, Task, oneshot};
use sakia_log::log_dir::PartitionDir;
use sakia_log::{Log, LogError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, TopicIdPartition};
use sakia_replication::wal_index::LocalLogRange;
use sakia_replication::{IndexedSlice, IsrProposal};
use usize_cast::FromUsize;

use super::ack_waiters::{AckListener, AckWaiter};
use super::delayed::{AckCondition, DelayedOperations};
use super::hooks::PartitionHooks;
use super::messages::{Acks, FetchPartitionData, PartitionRead, ProduceAck};
use super::remote_reader::RemoteLog;
use super::throughput::ThroughputMeter;
use super::{FetchWaiter, clock, disk_space};
use crate::shard::ShardContext;
use crate::shard::fetcher_updates::{FetchClass, FetchSet};
use crate::shard::log_dir::LogDirHandle;
use crate::shard::maintenance_queue::MaintenanceEntry;
use crate::shard::metrics::TopicMetrics;

/// What each batch and each read adds to a partition's work besides its bytes. Handling a batch takes about as much CPU
/// time as handling this many bytes of it.
const WORK_PER_OPERATION: u64 = 1024;

/// A log, how much of it is committed, and the requests that wait for it.
pub struct LocalReplica {
    pub key: TopicIdPartition,
    pub(super) topic: String,
    pub(super) log: Log,
    pub(super) log_dir: Rc<LogDirHandle>,
    config: RefCell<Rc<TopicConfig>>,
    high_watermark: Cell<Offset>,
    generation: Cell<u64>,
    pub(super) delayed: RefCell<DelayedOperations>,
    pub(crate) maintenance: MaintenanceEntry,
    /// The log start offset in the checkpoint file, while a higher one is being checkpointed.
    pub(super) checkpointed_log_start: Cell<Option<Offset>>,
    /// Whether the checkpoint files describe an earlier log in this directory. The replica takes no role meanwhile.
    pub(crate) has_stale_checkpoint: Cell<bool>,
    /// Whether the log was opened while the controller relied on it, which fails if it has lost records (R3).
    pub(crate) is_known_intact: Cell<bool>,
    /// The leader's high watermark when this replica last began to catch up. The producers below it may have expired.
    pub(crate) catch_up_end: Cell<Option<Offset>>,
    /// The offset from which the bucket has lost records of this log, and the leader epoch whose recovery found that.
    pub(super) lost_wal_records: Cell<Option<(LeaderEpoch, Offset)>>,
    /// The end of the closed segments that this broker would like to evict.
    pub(super) eviction_target: Cell<Offset>,
    /// Grows with every append and read. The balancer derives the partition's load from its rate of growth.
    pub(crate) work: Cell<u64>,
    /// Shared with every [`CompactionPause`].
    compaction_pauses: Rc<()>,
    fetch_class: FetchClass,
    /// Shared with every `Unfollow` message that a fetcher has yet to handle.
    pub(super) pending_unfollows: Arc<()>,
    pub(super) metrics: Rc<TopicMetrics>,
    pub(crate) throughput: ThroughputMeter,
    pub(super) context: Rc<ShardContext>,
    pub(super) hooks: Rc<PartitionHooks>,
}

impl Prefetch for LocalReplica {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.log.prefetch(depth);
        self.delayed.prefetch(depth);
    }
}

/// Keeps the cleaner from starting a pass over a log until it is dropped.
#[must_use]
pub struct CompactionPause {
    _shared: Rc<()>,
}

impl LocalReplica {
    pub(crate) fn new(
        context: Rc<ShardContext>,
        hooks: Rc<PartitionHooks>,
        key: TopicIdPartition,
        config: Rc<TopicConfig>,
        log: Log,
        log_dir: Rc<LogDirHandle>,
        checkpointed_high_watermark: Offset,
    ) -> Self {
        log.set_read_cache(&context.read_cache);
        let high_watermark = checkpointed_high_watermark.max(log.log_start_offset()).min(log.written_offset());
        let uses_remote_wal = context.uploads.is_enabled() && config.remote_wal_enabled && !is_internal(log.topic());
        Self {
            key,
            topic: log.topic().to_owned(),
            metrics: context.topic_metrics(log.topic()),
            log,
            log_dir,
            config: RefCell::new(config),
            high_watermark: Cell::new(high_watermark),
            generation: Cell::new(0),
            delayed: RefCell::default(),
            maintenance: MaintenanceEntry::new(context.maintenance.clone(), key),
            checkpointed_log_start: Cell::new(None),
            has_stale_checkpoint: Cell::new(false),
            is_known_intact: Cell::new(false),
            catch_up_end: Cell::new(None),
            lost_wal_records: Cell::new(None),
            eviction_target: Cell::new(Offset::ZERO),
            work: Cell::new(0),
            compaction_pauses: Rc::new(()),
            fetch_class: if uses_remote_wal { FetchClass::RemoteWal } else { FetchClass::Direct },
            pending_unfollows: Arc::new(()),
            throughput: ThroughputMeter::default(),
            context,
            hooks,
        }
    }

    /// Lets a reader see the log as of the current high watermark, however long it takes.
    ///
    /// A pass that is in progress continues. It removes only records that others below that offset supersede, and
    /// tombstones and markers whose records an earlier pass has removed.
    pub fn pause_compaction(&self) -> CompactionPause {
        CompactionPause { _shared: self.compaction_pauses.clone() }
    }

    pub(crate) fn is_compaction_paused(&self) -> bool {
        Rc::strong_count(&self.compaction_pauses) > 1
    }

    /// Returns the set to which this replica belongs while it follows `leader`.
    pub(crate) fn fetch_set(&self, leader: BrokerId) -> FetchSet {
        FetchSet { leader, class: self.fetch_class }
    }

    /// Returns whether a fetcher may still list this replica although it has stopped following. The replica must not
    /// join another fetcher until then, or the old one could start the session with the higher number (R11).
    pub(super) fn has_pending_unfollow(&self) -> bool {
        Arc::strong_count(&self.pending_unfollows) > 1
    }

    /// Records that local copies of tiered segments with this total size have been deleted.
    pub(crate) fn on_evicted(&self, bytes: u64) {
        self.context.metrics.replication.evicted_bytes.add(bytes);
        self.maintenance.mark_changed();
    }

    /// Has a leader copy the closed segments to tiered storage at once, so that they can be evicted.
    pub(crate) fn request_copy(&self) {
        self.eviction_target.set(self.log.active_segment_base_offset());
        self.context.has_copy_requests.set(true);
    }

    pub(crate) fn dir_name(&self) -> PartitionDir {
        PartitionDir { topic: self.topic.clone(), partition: self.key.partition }
    }

    pub fn config(&self) -> Rc<TopicConfig> {
        self.config.borrow().clone()
    }

    pub(super) fn uses_relays(&self) -> bool {
        super::relay_route::uses_relays(&self.context.config, &self.topic, &self.config())
    }

    pub(super) fn set_config(&self, config: Rc<TopicConfig>) {
        let previous = self.config();
        self.log.update_config(self.context.log_config(&config));
        if !previous.may_have_remote_segments() && config.may_have_remote_segments() {
            RemoteLog::of(self).invalidate_metadata();
        }
        self.config.replace(config);
        self.maintenance.mark_changed();
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.get()
    }

    /// Invalidates every outstanding asynchronous result and returns the new generation.
    pub(super) fn begin_generation(&self) -> u64 {
        let generation = self.context.next_generation();
        self.generation.set(generation);
        self.maintenance.mark_changed();
        self.context.wal_index.borrow_mut().open(self.key, generation);
        generation
    }

    /// Continues the generation that a leader had on another shard.
    pub(super) fn resume_generation(&self, generation: u64) {
        self.generation.set(generation);
        let mut index = self.context.wal_index.borrow_mut();
        index.close(self.key);
        index.open(self.key, generation);
    }

    pub(super) fn high_watermark(&self) -> Offset {
        self.high_watermark.get()
    }

    /// Sets the high watermark, possibly to a lower offset, without notifying anything.
    pub(super) fn reset_high_watermark(&self, high_watermark: Offset) {
        self.high_watermark.set(high_watermark);
    }

    /// Publishes a high watermark that the leader or follower state has reached. `None` means that it did not advance.
    pub(super) fn advance_high_watermark(&self, high_watermark: Option<Offset>) {
        if let Some(high_watermark) = high_watermark {
            assert!(
                high_watermark <= self.log.written_offset(),
                "high watermark must not exceed the written offset (R1)"
            );
            self.high_watermark.set(self.high_watermark.get().max(high_watermark));
            self.log.on_high_watermark(high_watermark);
            self.delayed.borrow_mut().on_high_watermark(high_watermark);
        }
    }

    /// Returns the number of committed records that this replica has not written.
    pub(crate) fn lag(&self) -> i64 {
        (self.high_watermark.get().get() - self.log.written_offset().get()).max(0)
    }

    pub fn last_stable_offset(&self) -> Offset {
        self.log.last_stable_offset(self.high_watermark.get())
    }

    /// Returns how much of the committed records a client with this isolation level may see.
    pub(super) fn visible_end(&self, high_watermark: Offset, isolation: Isolation) -> Offset {
        match isolation {
            Isolation::ReadUncommitted => high_watermark,
            Isolation::ReadCommitted => self.log.last_stable_offset(high_watermark),
        }
    }

    /// Returns a client's view of [`Log::end_offset_for_epoch`]. The log knows the epochs of deleted records until it
    /// deletes their segment, but for a client they all end at the log start offset.
    pub(super) fn visible_end_of_epoch(&self, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        let log_start = self.log.log_start_offset();
        let (found, end) = self.log.end_offset_for_epoch(epoch)?;
        Some(if end <= log_start { (epoch, log_start) } else { (found, end) })
    }

    pub fn advance_log_start(&self, offset: Offset) {
        assert!(offset <= self.high_watermark(), "log start offset must not advance beyond the high watermark");
        self.log.advance_log_start_offset(offset);
        self.on_log_start_advanced();
    }

    /// Schedules maintenance, because the log has grown at its start.
    pub fn on_segment_prepended(&self) {
        self.maintenance.mark_changed();
    }

    /// Schedules maintenance and wakes replica fetches, so that followers learn about the new log start offset.
    pub(crate) fn on_log_start_advanced(&self) {
        self.maintenance.mark_changed();
        self.mark_fetches();
        self.wake_replica_fetches();
    }

    /// Returns the log start offset that a follower may report, because it survives a restart.
    pub(super) fn durable_log_start_offset(&self) -> Offset {
        self.checkpointed_log_start.get().unwrap_or_else(|| self.log.log_start_offset())
    }

    /// Reports the outcome of a batch that was just appended to `listener`, once `acks` is satisfied or the leadership
    /// has ended. `index` identifies the batch to the listener.
    pub(crate) fn notify_when_acknowledged(
        &self,
        ack: ProduceAck,
        acks: Acks,
        listener: Rc<dyn AckListener>,
        index: usize,
    ) {
        let condition = match acks {
            Acks::None => None,
            Acks::Leader => Some(AckCondition::Written),
            Acks::All => Some(AckCondition::Committed),
        };
        match condition.filter(|condition| !self.has_reached(*condition, ack.end_offset)) {
            Some(condition) => {
                let waiter = AckWaiter::Batch { listener, index, ack };
                self.delayed.borrow_mut().watch_offset(condition, ack.end_offset, waiter);
            }
            None => listener.on_outcome(index, Ok(ack)),
        }
    }

    /// Returns a future that completes when the whole log is committed or the leadership ends, or `None` if the log is
    /// already committed. The caller must have checked that this replica is the leader.
    pub fn watch_log_committed(&self) -> Option<OneshotReceiver<()>> {
        let end = self.log.log_end_offset();
        if self.has_reached(AckCondition::Committed, end) {
            return None;
        }
        let (sender, receiver) = oneshot();
        self.delayed.borrow_mut().watch_offset(AckCondition::Committed, end, AckWaiter::Task(sender));
        Some(receiver)
    }

    /// Returns whether `condition` holds for all records below `offset`.
    fn has_reached(&self, condition: AckCondition, offset: Offset) -> bool {
        match condition {
            AckCondition::Written => self.log.written_offset() >= offset,
            AckCondition::Committed => self.high_watermark.get() >= offset,
        }
    }

    /// Reports the next change to a consumer's fetch. This must precede the read, so that no change is missed.
    pub(crate) fn add_consumer_waiter(&self, waiter: &FetchWaiter, request_index: usize) {
        self.delayed.borrow_mut().consumer_fetches.subscribe(waiter, request_index);
    }

    /// Returns whether this replica rejects its clients because the broker has lost the cluster.
    pub(super) fn is_cut_off(&self) -> bool {
        self.context.metadata.is_cut_off_from(&self.topic, &self.key)
    }

    /// Ends the waiting requests of clients if the replica is cut off, so that they move without waiting for a timeout.
    pub(crate) fn on_cut_off_changed(&self) {
        if self.is_cut_off() {
            self.delayed.borrow_mut().on_cut_off();
        }
    }

    /// Wakes the consumer and replica fetches that wait on this partition.
    pub fn wake_fetches(&self) {
        self.delayed.borrow_mut().wake_fetches();
    }

    pub(super) fn wake_replica_fetches(&self) {
        self.delayed.borrow_mut().replica_fetches.wake_all();
    }

    /// Makes consumer and replica fetches read this partition in their next attempt, without waking them.
    pub(crate) fn mark_fetches(&self) {
        self.delayed.borrow_mut().mark_fetches();
    }

    /// Starts the disk reads for a consumer's read. See [`sakia_log::Log::read_ahead`].
    pub(crate) fn read_ahead(&self, read: &PartitionRead, bytes_max: usize) -> Option<Task<()>> {
        self.log.read_ahead(Offset::from_wire(read.fetch_offset)?, bytes_max)
    }

    /// Returns a response with the partition's current offsets and no records.
    pub fn empty_fetch_data(&self, request_index: usize) -> FetchPartitionData {
        FetchPartitionData {
            high_watermark: Some(self.high_watermark.get()),
            last_stable_offset: Some(self.last_stable_offset()),
            log_start_offset: Some(self.log.log_start_offset()),
            ..FetchPartitionData::error(request_index, ErrorCode::None)
        }
    }

    /// Adds a slice to the WAL index, provided that the log contains all of its records in the slice's epoch (R8).
    pub(super) fn index_slice(&self, generation: u64, slice: IndexedSlice) {
        self.log.with_epochs(|epochs| {
            let log = LocalLogRange {
                local_start: self.log.local_log_start_offset(),
                log_end_offset: self.log.log_end_offset(),
                epochs,
            };
            self.context.wal_index.borrow_mut().insert(self.key, generation, slice, log, clock());
        });
    }

    /// Reports slices that are no longer part of the log's history to the WAL metadata topic (R24).
    pub(super) fn report_discarded(&self, slices: Vec<IndexedSlice>) {
        if !slices.is_empty()
            && let Some(wal) = self.hooks.wal.get()
        {
            wal.slices_discarded(slices);
        }
    }

    pub(super) fn propose(&self, proposal: IsrProposal) {
        self.context.isr_proposals.push((self.key, proposal));
    }

    /// Counts a batch that a client has appended.
    pub(super) fn record_append(&self, bytes: usize, records: u32) {
        self.add_work(bytes);
        self.metrics.bytes_in.add(u64::from_usize(bytes));
        self.metrics.messages_in.add(records.into());
        self.throughput.produced_bytes.update(|sum| sum + u64::from_usize(bytes));
        self.throughput.produced_records.update(|sum| sum + u64::from(records));
    }

    /// Counts the bytes that a consumer has read.
    pub(crate) fn record_consumed(&self, bytes: usize) {
        self.metrics.bytes_out.add(u64::from_usize(bytes));
        self.throughput.consumed_bytes.update(|sum| sum + u64::from_usize(bytes));
    }

    /// Counts an append or a read of `bytes` bytes.
    pub(crate) fn add_work(&self, bytes: usize) {
        let bytes = u64::from_usize(bytes);
        self.work.set(self.work.get().wrapping_add(bytes + WORK_PER_OPERATION));
    }

    /// Returns whether appends have to stop because the log directory is full. Internal topics continue in the reserved
    /// space, because consumer groups and tiered storage depend on them.
    pub fn is_out_of_disk_space(&self) -> bool {
        disk_space::is_out_of_space(self)
    }

    /// Returns the error for a request that this replica cannot serve in its current role.
    pub(super) fn not_leader_error(&self) -> ErrorCode {
        if self.log.is_offline() { ErrorCode::KafkaStorageError } else { ErrorCode::NotLeaderOrFollower }
    }

    /// Reports a log error, and takes the log directory offline if a write or sync has failed (R6).
    pub(super) fn report_error(&self, error: &LogError) {
        self.log_dir.report_error(self.key, error);
    }
}
