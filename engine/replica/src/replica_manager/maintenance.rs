//! The background tasks that maintain a shard's partitions.
//!
//! ISR and upload deadlines, segment rolls and flushes are driven by the shard's maintenance queue, which holds only
//! the partitions that have changed or have a deadline (see `partition::maintenance`). Only retention, the expiry of
//! producers and a rare sweep visit every partition. All of them yield regularly, so that they do not delay requests.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::prefetch::prefetch_ahead;
use sakia_io::{TaskPriority, maybe_yield, now, sleep, spawn, timeout, wall_clock_ms, yield_to_io};
use sakia_log::LogError;
use sakia_protocol::ids::TopicIdPartition;
use sakia_replication::limits::REFERENCE_READ_MAX;
use usize_cast::FromUsize;

use super::cleaner::LogCleaner;
use super::gauges::ShardGauges;
use super::registry::PartitionRegistry;
use crate::partition::Partition;
use crate::shard::log_dir::LogDirHandle;
use crate::shard::{ShardContext, VisitReason};

/// The number of partitions that a background task visits before it yields to the shard's requests.
pub const PARTITIONS_PER_YIELD: usize = 128;

/// How often every partition is visited even if it has no deadline. Segments roll by the wall clock, so this bounds the
/// delay of a roll after that clock has jumped forward.
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// The minimum time between two expirations of the WAL index. Each of them may visit all of the index's partitions.
const WAL_INDEX_EXPIRY_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How often the caches are resized to make room for producer state.
const LENDING_INTERVAL: Duration = Duration::from_secs(1);

/// How long retention waits for a checkpoint on a full disk, where it may need the space that retention frees.
const FULL_DISK_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);

/// Visits partitions when they are due, applies retention, and passes on what it finds to the cleaner and the gauges.
pub(super) struct Maintenance {
    pub(super) context: Rc<ShardContext>,
    pub(super) partitions: Rc<PartitionRegistry>,
    pub(super) log_dirs: Vec<Rc<LogDirHandle>>,
    pub(super) cleaner: Rc<LogCleaner>,
    pub(super) gauges: Rc<ShardGauges>,
}

impl Maintenance {
    /// Spawns the maintenance tasks, which run for as long as the shard does.
    pub(super) fn start(self: Rc<Self>) {
        spawn(TaskPriority::Background, self.clone().run_maintenance_loop()).detach();
        spawn(TaskPriority::Background, self.clone().run_sweep_loop()).detach();
        spawn(TaskPriority::Background, self.clone().run_wal_index_expiry_loop()).detach();
        spawn(TaskPriority::Background, self.clone().run_retention_loop()).detach();
        spawn(TaskPriority::Background, self.clone().run_producer_expiry_loop()).detach();
        spawn(TaskPriority::Background, self.cleaner.clone().run()).detach();
        spawn(TaskPriority::Background, self.run_lending_loop()).detach();
    }

    async fn run_maintenance_loop(self: Rc<Self>) {
        loop {
            for due in self.context.maintenance.take_due().await.chunks(PARTITIONS_PER_YIELD) {
                self.visit(due.iter().copied());
                yield_to_io().await;
            }
        }
    }

    async fn run_sweep_loop(self: Rc<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            for keys in self.partitions.keys().chunks(PARTITIONS_PER_YIELD) {
                self.visit(keys.iter().map(|key| (*key, VisitReason::Sweep)));
                yield_to_io().await;
            }
        }
    }

    fn visit(&self, due: impl ExactSizeIterator<Item = (TopicIdPartition, VisitReason)> + Clone) {
        self.context.metrics.replication.maintenance_visits.add(u64::from_usize(due.len()));
        let partitions = self.partitions.get_all(due.clone().map(|(key, _)| key));
        for (index, (key, reason)) in due.enumerate() {
            prefetch_ahead(&partitions, index);
            if let Some(partition) = &partitions[index] {
                partition.run_maintenance(reason);
                self.cleaner.offer(partition);
                self.gauges.invalidate(key);
            }
        }
    }

    /// Removes slices from the WAL index early enough that a follower can still read their objects.
    async fn run_wal_index_expiry_loop(self: Rc<Self>) {
        let retention = self.context.config.wal.retention;
        let time_to_read = REFERENCE_READ_MAX.min(retention / 2);
        let max_age = retention - time_to_read;
        loop {
            sleep(WAL_INDEX_EXPIRY_INTERVAL_MIN.max(time_to_read / 64)).await;
            if let Some(cutoff) = now().as_duration().checked_sub(max_age) {
                self.context.wal_index.borrow_mut().expire(cutoff);
            }
        }
    }

    async fn run_producer_expiry_loop(self: Rc<Self>) {
        loop {
            sleep(self.context.config.transactions.producer_id_expiration_check_interval).await;
            for partition in self.partitions.keys().iter().filter_map(|key| self.partitions.get(key)) {
                partition.log().expire_producers(wall_clock_ms(), self.producer_id_expiration()).await;
            }
        }
    }

    /// Removes the producers that replicas have revived by copying old batches, so that those take no memory from
    /// active ones.
    async fn expire_copied_producers(&self) {
        for partition in self.partitions.keys().iter().filter_map(|key| self.partitions.get(key)) {
            let Some(end) = partition.replica().catch_up_end.get() else { continue };
            if partition.log().log_end_offset() >= end {
                partition.replica().catch_up_end.set(None);
            }
            partition.log().expire_copied_producers(end, wall_clock_ms(), self.producer_id_expiration()).await;
        }
    }

    fn producer_id_expiration(&self) -> Duration {
        self.context.metadata.broker_config().current().transactions.producer_id_expiration
    }

    async fn run_lending_loop(self: Rc<Self>) {
        loop {
            sleep(LENDING_INTERVAL).await;
            self.context.lend_to_producers();
            if self.context.producer_memory.is_exhausted() {
                self.expire_copied_producers().await;
            }
        }
    }

    async fn run_retention_loop(self: Rc<Self>) {
        loop {
            sleep(self.context.config.retention_check_interval).await;
            for keys in self.partitions.keys().chunks(PARTITIONS_PER_YIELD) {
                self.expire_uncopied_segments(keys).await;
                // Each partition is looked up in its turn, because it may have been removed in the meantime.
                for partition in keys.iter().filter_map(|key| self.partitions.get(key)) {
                    maybe_yield().await;
                    if let Err(error) = apply_retention(&partition).await {
                        partition.log_dir().report_error(partition.key(), &error);
                    }
                }
                yield_to_io().await;
            }
            self.partitions.listeners.notify(|listener| listener.on_retention_applied());
        }
    }

    /// Advances and checkpoints the log start offsets of the tiered partitions that no longer copy their segments.
    async fn expire_uncopied_segments(&self, keys: &[TopicIdPartition]) {
        let mut log_dirs = BTreeSet::new();
        for partition in keys.iter().filter_map(|key| self.partitions.get(key)) {
            match partition.log().expire_uncopied_segments(wall_clock_ms(), partition.high_watermark()).await {
                Ok(false) => {}
                Ok(true) => {
                    partition.replica().on_log_start_advanced();
                    log_dirs.insert(partition.log_dir().index);
                }
                Err(error) => partition.log_dir().report_error(partition.key(), &error),
            }
        }
        // This continues after a directory has failed, and stops waiting for a full one.
        for index in log_dirs {
            let log_dir = &self.log_dirs[index];
            let mut checkpoint = pin!(log_dir.write_checkpoint());
            while timeout(FULL_DISK_CHECKPOINT_TIMEOUT, &mut checkpoint).await.is_err() {
                if log_dir.state().full.is_raised() {
                    break;
                }
            }
        }
    }
}

async fn apply_retention(partition: &Partition) -> Result<(), LogError> {
    if partition.log_dir().state().has_failed() {
        // The checkpoint that permits a deletion may not have been written.
        return Ok(());
    }
    let log = partition.log();
    let extent = || (log.first_segment_base_offset(), log.segments());
    let before = extent();
    let log_start_offset = log.log_start_offset();
    let applied = log.apply_retention(wall_clock_ms(), partition.remote_log().local_deletion_limit()).await;
    // A pass that fails may still have deleted segments.
    if log.log_start_offset() != log_start_offset {
        partition.replica().mark_fetches();
    }
    applied?;
    if extent() != before {
        partition.replica().maintenance.mark_changed();
    }
    Ok(())
}
