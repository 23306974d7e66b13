//! Passes a partition to another shard of the same broker. See docs/design/placement.md.
//!
//! A leader keeps its leader epoch, its generation and its replication state, so neither the controller nor the
//! followers notice the move. It moves only when nothing is in flight whose result would arrive at the old shard. A
//! follower stops, and starts again on the new shard.

use std::mem;
use std::rc::Rc;

use sakia_config::TopicConfig;
use sakia_log::{DetachedLog, FutureLog, SwitchError};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_replication::IndexedSlice;

use super::fetch_waiter::FetchSubscribers;
use super::hooks::PartitionHooks;
use super::leader::Leader;
use super::role::Role;
use super::{LocalReplica, Partition};
use crate::shard::ShardContext;
use crate::shard::log_dir::LogDirHandle;
use crate::shard::metrics::TopicSeriesGuard;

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

impl DetachedPartition {
    /// Stops the partition on this shard. [`Partition::prepare_detach`] must just have returned `true`.
    pub(crate) fn detach(partition: &Partition) -> Self {
        let replica = &partition.replica;
        assert!(
            !replica.delayed.borrow().has_ack_waiters(),
            "a partition must not move while batches wait for their acknowledgement"
        );
        let generation = replica.generation();
        let high_watermark = replica.high_watermark();
        let slices = {
            let index = replica.context.wal_index.borrow();
            index.references_from(replica.key, high_watermark).take(MOVED_SLICES_MAX).collect()
        };
        let leader = partition.role_mut().take_leader();
        let consumer_fetches = mem::take(&mut replica.delayed.borrow_mut().consumer_fetches);
        let replica_fetches = mem::take(&mut replica.delayed.borrow_mut().replica_fetches);
        partition.stop();
        Self {
            key: replica.key,
            log_dir: replica.log_dir.index,
            log: replica.log.detach(),
            high_watermark,
            generation,
            leader,
            slices,
            consumer_fetches,
            replica_fetches,
            work: replica.work.get(),
            _series: replica.metrics.guard.clone(),
        }
    }

    /// Makes `future`, a copy in `destination`, the partition's log. See [`FutureLog::switch`].
    pub(crate) async fn switch_to(
        &mut self,
        future: &mut FutureLog,
        destination: &LogDirHandle,
    ) -> Result<(), SwitchError> {
        let result = future.switch(&mut self.log, self.high_watermark, &destination.journal).await;
        if matches!(result, Ok(()) | Err(SwitchError::DestinationFailed(_))) {
            self.log_dir = destination.index;
        }
        result
    }

    /// Starts the partition on the current shard. A leader resumes its role, and any other replica is offline.
    pub(crate) fn attach(
        self,
        context: Rc<ShardContext>,
        hooks: Rc<PartitionHooks>,
        config: Rc<TopicConfig>,
        log_dir: Rc<LogDirHandle>,
    ) -> Rc<Partition> {
        context.skip_generations_up_to(self.generation);
        let log = self.log.attach(context.log_resources(&log_dir));
        let replica = LocalReplica::new(context, hooks, self.key, config, log, log_dir, self.high_watermark);
        let partition = Partition::new(replica);
        let replica = &partition.replica;
        replica.reset_high_watermark(self.high_watermark);
        replica.work.set(self.work);
        if let Some(leader) = self.leader {
            replica.resume_generation(self.generation);
            for slice in self.slices {
                replica.index_slice(self.generation, slice);
            }
            partition.role_mut().enter(Role::Leader(leader));
        }
        replica.delayed.borrow_mut().consumer_fetches = self.consumer_fetches;
        replica.delayed.borrow_mut().replica_fetches = self.replica_fetches;
        replica.wake_fetches();
        partition.schedule_flush();
        partition
    }
}
