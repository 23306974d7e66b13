//! [`RemoteWal`], the part of the remote WAL that runs on every shard.
//!
//! The service keeps its own state for each partition that needs some. That state lives until the partition is
//! removed and survives role changes, because it describes tasks that may outlast a role. A task holds its own
//! reference to the state, so it never touches the state of a later partition with the same key.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{LogRateLimiter, Sender, TaskPriority, spawn};
use sakia_log::ReadBounds;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_remote::wal::scan::LocatedSlice;
use sakia_replica::partition::Partition;
use sakia_replica::partition::hooks::{LogStartCommit, WalHooks};
use sakia_replica::partition::messages::ConsumerReadResult;
use sakia_replica::partition::remote_reader::{RemoteOffsetQuery, RemoteOffsetResult};
use sakia_replica::replica_manager::messages::ReplicaMessage;
use sakia_replica::replica_manager::{ReplicaListener, ReplicaManager};
use sakia_replication::IndexedSlice;
use sakia_tiered::TieredStorage;
use tracing::warn;

use crate::backup::MetadataBackupClient;
use crate::messages::{CombinerMessage, RemoteWalMessage};
use crate::metadata_topic::writer;
use crate::metrics::RemoteWalMetrics;
use crate::object_ack::backfill::BackfillState;
use crate::object_ack::backfill::reader::BackfillCache;
use crate::object_ack::log_states::LogStateCollector;
use crate::object_ack::{ack_switch, backfill, log_start, log_states, recovery, shard_queries};
use crate::slice_reader::{LostSlice, SliceReader, WalRecoveryError};
use crate::unclean_recovery;

/// The remote WAL service of one shard.
pub struct RemoteWal {
    pub(crate) replicas: Rc<ReplicaManager>,
    /// The remote WAL services of all shards, by shard number.
    pub(crate) shards: Arc<[Sender<RemoteWalMessage>]>,
    /// `None` if the broker has no remote WAL.
    pub(crate) combiner: Option<Sender<CombinerMessage>>,
    pub(crate) metrics: Arc<RemoteWalMetrics>,
    /// `None` if tiered storage is disabled.
    pub(crate) tiered: Option<Rc<TieredStorage>>,
    pub(crate) slice_reader: SliceReader,
    /// `None` if backups are disabled.
    pub(crate) backups: Option<MetadataBackupClient>,
    /// Limits how many backfilled segments are written at once.
    pub(crate) backfill_permits: Rc<Semaphore>,
    pub(crate) backfill_cache: BackfillCache,
    /// Whether a task is expiring WAL epochs. The next retention pass does not start a second one.
    pub(crate) is_expiring_epochs: Cell<bool>,
    pub(crate) log_states: Rc<LogStateCollector>,
    partitions: RefCell<BTreeMap<TopicIdPartition, Rc<PartitionWalState>>>,
}

#[derive(Default)]
pub(crate) struct PartitionWalState {
    /// Whether a task is opening a WAL epoch in the middle of a leadership, or lowering its start.
    pub(crate) is_opening_epoch: Cell<bool>,
    /// Whether a WAL epoch has been requested and its requester has not seen it in the metadata image yet.
    pub(crate) is_epoch_pending: Cell<bool>,
    /// The leader epoch of the last WAL epoch that this process has opened.
    pub(crate) opened_epoch: Cell<Option<LeaderEpoch>>,
    /// Wakes the task that opens a WAL epoch when the partition's metadata may have changed.
    pub(crate) metadata_changed: Notify,
    /// Whether a task is reading records from disk in order to upload them.
    pub(crate) is_uploading_from_disk: Cell<bool>,
    /// The partition's generation and the start offset of the last read for upload that found a gap left by compaction.
    /// The read is not repeated until either of them changes.
    pub(crate) gap_read: Cell<Option<(u64, Offset)>>,
    /// Limits the log messages about failures of those reads.
    pub(crate) disk_read_errors: LogRateLimiter,
    /// The leader epoch for which unclean recovery has finished.
    pub(crate) recovered_epoch: Cell<Option<LeaderEpoch>>,
    pub(crate) backfill: BackfillState,
}

impl RemoteWal {
    /// Creates the service and connects it to the partitions of `replicas`.
    pub fn new(
        replicas: Rc<ReplicaManager>,
        tiered: Option<Rc<TieredStorage>>,
        shards: Arc<[Sender<RemoteWalMessage>]>,
        combiner: Option<Sender<CombinerMessage>>,
        backups: Option<MetadataBackupClient>,
        metrics: Arc<RemoteWalMetrics>,
    ) -> Rc<Self> {
        let service = Rc::new(Self {
            tiered,
            slice_reader: SliceReader::new(combiner.clone()),
            combiner,
            backups,
            backfill_permits: Semaphore::new(backfill::MAX_CONCURRENT_SEGMENT_WRITES),
            backfill_cache: BackfillCache::new(),
            is_expiring_epochs: Cell::default(),
            log_states: Rc::default(),
            partitions: RefCell::default(),
            replicas,
            shards,
            metrics,
        });
        service.replicas.hooks().wal.set(Rc::<Self>::downgrade(&service));
        service.replicas.add_listener(&service);
        service
    }

    /// Handles a message from the combiner or from another shard without waiting.
    pub fn handle(self: &Rc<Self>, message: RemoteWalMessage) {
        let replicas = &self.replicas;
        match message {
            RemoteWalMessage::Published(slices) => {
                replicas.note_write_traffic();
                for slice in slices {
                    if let Some(partition) = replicas.partition(&slice.key) {
                        partition.on_slice_published(&slice);
                    }
                }
            }
            RemoteWalMessage::Returned(ranges) => {
                for range in ranges {
                    if let Some(partition) = replicas.partition(&range.key) {
                        partition.with_leader(|leader, replica| leader.wal.on_upload_failed(replica, &range));
                    }
                }
            }
            RemoteWalMessage::Downloaded(slices) => slices.verify_and_deliver(self),
            RemoteWalMessage::DownloadFailed(results) => replicas.handle(ReplicaMessage::FetchResults(results)),
            RemoteWalMessage::MetadataRecords(records) => writer::submit(self, records),
            RemoteWalMessage::AppendMetadataRecords { key, records } => writer::append(self, key, &records),
            RemoteWalMessage::AreSlicesDeletable { slices, reply } => {
                let _ = reply.send(shard_queries::are_deletable(replicas, &slices));
            }
            RemoteWalMessage::IsStreamSuperseded { stream, reply } => {
                let _ = reply.send(shard_queries::is_stream_superseded(replicas, stream));
            }
            RemoteWalMessage::IsStreamReferenced { stream, reply } => {
                let _ = reply.send(shard_queries::is_stream_referenced(replicas, stream));
            }
            RemoteWalMessage::ReferencedIncarnations { reply } => {
                let _ = reply.send(shard_queries::referenced_incarnations(replicas));
            }
            RemoteWalMessage::LogStates { reply } => {
                let collecting = self.log_states.clone().collect(replicas.partitions());
                spawn(TaskPriority::Foreground, async move { drop(reply.send(collecting.await)) }).detach();
            }
            RemoteWalMessage::DeletedPartitions { partitions, reply } => {
                let _ = reply.send(shard_queries::deleted_partitions(replicas, partitions));
            }
        }
    }

    /// Appends contiguous slices to the log of a recovering partition, for as long as `is_leader` holds. The log ends
    /// before the first slice that is missing or corrupt.
    pub(crate) async fn append_slices(
        &self,
        partition: &Partition,
        slices: Vec<LocatedSlice>,
        is_leader: &impl Fn() -> bool,
    ) -> Result<(), WalRecoveryError> {
        let check = || if is_leader() { Ok(()) } else { Err(WalRecoveryError::NotLeader) };
        if let Some(LostSlice { offsets, error }) = self.slice_reader.append_slices(partition, slices, &check).await? {
            let topic = partition.topic();
            let partition = partition.key().partition;
            warn!(topic, %partition, from = %offsets.from, %error, "failed to read a WAL slice; the log ends here");
        }
        Ok(())
    }

    pub(crate) fn state(&self, key: &TopicIdPartition) -> Option<Rc<PartitionWalState>> {
        self.partitions.borrow().get(key).cloned()
    }

    /// Returns whether a WAL epoch has been requested from the controller and is not in the metadata image yet.
    pub(crate) fn is_epoch_pending(&self, key: &TopicIdPartition) -> bool {
        self.state(key).is_some_and(|state| state.is_epoch_pending.get())
    }

    fn notify_metadata_changed(&self, key: &TopicIdPartition) {
        if let Some(state) = self.state(key) {
            state.metadata_changed.notify();
        }
    }

    /// Returns the state of a partition that has not been removed, and creates the state on first use.
    pub(crate) fn state_or_default(&self, partition: &Partition) -> Rc<PartitionWalState> {
        self.partitions.borrow_mut().entry(partition.key()).or_default().clone()
    }
}

impl WalHooks for RemoteWal {
    fn needs_recovery(&self, partition: &Partition, record: &PartitionImage) -> bool {
        recovery::is_needed(record) || unclean_recovery::is_needed(self, partition, record)
    }

    fn start_recovery(self: Rc<Self>, partition: &Rc<Partition>, record: Box<PartitionImage>) {
        if recovery::is_needed(&record) {
            recovery::start(self, partition.clone(), record);
        } else {
            unclean_recovery::start(self, partition.clone(), record);
        }
    }

    fn start_backfill(self: Rc<Self>, partition: &Rc<Partition>) {
        backfill::start(self, partition.clone());
    }

    fn read_backfill(
        self: Rc<Self>,
        partition: &Rc<Partition>,
        index: usize,
        bounds: ReadBounds,
    ) -> ConsumerReadResult {
        backfill::reader::read(&self, partition, index, bounds)
    }

    fn has_backfill_read_failed(&self, partition: &Partition) -> bool {
        self.state(&partition.key()).is_some_and(|state| state.backfill.has_read_failed.get())
    }

    fn find_aborted(self: Rc<Self>, partition: &Rc<Partition>, records: &[Bytes]) -> Option<Vec<AbortedTransaction>> {
        backfill::transactions::find_aborted(&self, partition, records)
    }

    fn search_backfill<'a>(
        &'a self,
        partition: &'a Partition,
        offsets: Range<Offset>,
        query: RemoteOffsetQuery<'a>,
    ) -> Pin<Box<dyn Future<Output = RemoteOffsetResult> + 'a>> {
        Box::pin(backfill::reader::offset_for_timestamp(self, partition, offsets, query))
    }

    fn checkpoint_for_takeover(self: Rc<Self>, partition: &Rc<Partition>) {
        log_states::checkpoint_for_takeover(self, partition.clone());
    }

    fn maybe_switch_ack_mode(self: Rc<Self>, partition: &Rc<Partition>) {
        ack_switch::take_next_step(self, partition);
    }

    fn commit_log_start(self: Rc<Self>, partition: &Rc<Partition>) -> LogStartCommit {
        Box::pin(log_start::commit(self, partition.clone()))
    }

    fn slices_discarded(&self, slices: Vec<IndexedSlice>) {
        writer::report_discarded(self, slices);
    }
}

impl ReplicaListener for RemoteWal {
    /// The state of a partition does not move with it, so none may be needed.
    fn is_ready_to_move(&self, partition: &Partition) -> bool {
        self.state(&partition.key()).is_none_or(|state| {
            !(state.is_opening_epoch.get()
                || state.is_epoch_pending.get()
                || state.is_uploading_from_disk.get()
                || state.backfill.is_running.get())
        })
    }

    /// This is called whenever an open partition is reconciled as a leader or a follower.
    fn on_config_applied(self: Rc<Self>, partition: &Rc<Partition>) {
        self.notify_metadata_changed(&partition.key());
    }

    fn on_resign_leadership(self: Rc<Self>, key: TopicIdPartition) {
        self.notify_metadata_changed(&key);
    }

    fn on_retention_applied(self: Rc<Self>) {
        log_start::expire_epochs(self);
    }

    fn on_partition_removed(self: Rc<Self>, partition: &Rc<Partition>) {
        self.partitions.borrow_mut().remove(&partition.key());
        self.log_states.remove(&partition.key());
    }
}
