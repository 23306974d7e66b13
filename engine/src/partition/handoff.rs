//! Passes a partition to another shard of the same broker. See docs/design/placement.md.
//!
//! A leader keeps its leader epoch, its generation and its replication state, so neither the controller nor the
//! followers notice the move. It moves only when nothing is in flight whose result would arrive at the old shard. A
//! follower stops, and starts again on the new shard.

use std::path::PathBuf;
use std::rc::Rc;

use sakia_config::TopicConfig;
use sakia_log::{DetachedLog, FutureLog, SwitchError};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_replication::IndexedSlice;

use super::fetch_waiter::FetchSubscribers;
use super::leader::Leader;
use super::log_dir::LogDirHandle;
use super::metrics::TopicSeriesGuard;
use super::object_ack::CheckpointTracker;
use super::role::Role;
use super::{Partition, PartitionContext};

/// What each batch and each read adds to a partition's work besides its bytes. Handling a batch takes about as much CPU
/// time as handling this many bytes of it.
const WORK_PER_OPERATION: u64 = 1024;

/// The maximum number of WAL index entries that move with a leader. Followers receive further records directly (R12).
const MOVED_SLICES_MAX: usize = 1024;

/// A partition between two shards.
pub struct DetachedPartition {
    pub(crate) key: TopicIdPartition,
    /// The position of the log's directory in `log.dirs`.
    pub(crate) log_dir: usize,
    log: DetachedLog,
    high_watermark: Offset,
    generation: u64,
    leader: Option<Box<Leader>>,
    /// The locations of the uncommitted records in WAL objects.
    slices: Vec<IndexedSlice>,
    consumer_fetches: FetchSubscribers,
    replica_fetches: FetchSubscribers,
    work: u64,
    /// Keeps the counters of the topic from being reset during the move.
    _series: TopicSeriesGuard,
}

impl Partition {
    /// Counts an append or a read of `bytes` bytes.
    pub(crate) fn add_work(&self, bytes: usize) {
        let bytes = u64::try_from(bytes).expect("usize fits in u64");
        self.work.set(self.work.get().wrapping_add(bytes + WORK_PER_OPERATION));
    }

    /// Returns a counter whose rate of growth is the partition's load.
    pub(crate) fn work(&self) -> u64 {
        self.work.get()
    }

    /// Returns whether no recovery, truncation, checkpoint or other lengthy work is in progress.
    pub(crate) fn is_background_idle(&self) -> bool {
        let is_role_idle = match &*self.role.borrow() {
            Role::Leader(leader) => {
                !leader.state.is_isr_pending() && !leader.must_retry_proposal && !leader.fills.is_uploading()
            }
            Role::Follower(_) | Role::Offline => true,
            Role::Recovering | Role::Truncating(_) => false,
        };
        is_role_idle
            && self.checkpointed_log_start.get().is_none()
            && self.log.is_maintenance_idle()
            && !self.log.is_backfilling()
    }

    /// Schedules the writes that must precede [`Self::detach`], and returns whether everything that was appended has
    /// been written, uploaded and acknowledged. Call this repeatedly after appends have stopped.
    pub(crate) fn prepare_detach(&self) -> bool {
        let are_uploads_done = self.leader().is_none_or(|leader| {
            !leader.is_upload_scheduled
                && leader.upload.as_ref().is_none_or(|upload| upload.in_flight() == upload.enqueued_end())
                && !leader.has_pending_object_ack_work(self)
        });
        self.log.prepare_detach()
            && are_uploads_done
            && !self.delayed.borrow().has_ack_waiters()
            && self.is_background_idle()
    }

    /// Stops the partition on this shard. [`Self::prepare_detach`] must just have returned `true`.
    pub(crate) fn detach(&self) -> DetachedPartition {
        let (generation, high_watermark) = (self.generation.get(), self.high_watermark.get());
        let slices = {
            let index = self.context.wal_index.borrow();
            index.references_from(self.key, high_watermark).take(MOVED_SLICES_MAX).collect()
        };
        let leader = self.role_mut().take_leader();
        let (consumer_fetches, replica_fetches) = {
            let delayed = &mut *self.delayed.borrow_mut();
            (std::mem::take(&mut delayed.consumer_fetches), std::mem::take(&mut delayed.replica_fetches))
        };
        self.stop();
        DetachedPartition {
            key: self.key,
            log_dir: self.log_dir.index,
            log: self.log.detach(),
            high_watermark,
            generation,
            leader,
            slices,
            consumer_fetches,
            replica_fetches,
            work: self.work.get(),
            _series: self.metrics.guard.clone(),
        }
    }
}

impl DetachedPartition {
    /// Makes `future`, a copy in `destination`, the partition's log. See [`FutureLog::switch`].
    pub(crate) async fn switch_to(
        &mut self,
        future: &mut FutureLog,
        destination: &LogDirHandle,
    ) -> Result<PathBuf, SwitchError> {
        let result = future.switch(&mut self.log, self.high_watermark, &destination.journal).await;
        if matches!(result, Ok(_) | Err(SwitchError::DestinationFailed(_))) {
            self.log_dir = destination.index;
        }
        result
    }

    /// Starts the partition on the current shard. A leader resumes its role, and any other replica is offline.
    pub(crate) fn attach(
        self,
        context: &Rc<PartitionContext>,
        config: Rc<TopicConfig>,
        log_dir: Rc<LogDirHandle>,
    ) -> Rc<Partition> {
        context.skip_generations_up_to(self.generation);
        let log = self.log.attach(context.log_resources(&log_dir));
        let partition = Partition::new(context.clone(), self.key, config, log, log_dir, self.high_watermark);
        // With object acknowledgement, the high watermark can be above the written offset.
        partition.high_watermark.set(self.high_watermark);
        partition.work.set(self.work);
        if let Some(mut leader) = self.leader {
            partition.generation.set(self.generation);
            let mut index = context.wal_index.borrow_mut();
            index.close(self.key);
            index.open(self.key, self.generation);
            drop(index);
            self.slices.into_iter().for_each(|slice| partition.index_slice(self.generation, slice));
            // The combiner drops the log's state if it polled the shards during the move.
            leader.wal_checkpoints = CheckpointTracker::default();
            partition.role_mut().enter(Role::Leader(leader));
        }
        let mut delayed = partition.delayed.borrow_mut();
        (delayed.consumer_fetches, delayed.replica_fetches) = (self.consumer_fetches, self.replica_fetches);
        delayed.wake_fetches();
        drop(delayed);
        partition.schedule_flush();
        partition
    }
}
