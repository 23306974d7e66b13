//! A shard's log cleaner, which compacts its dirty logs one at a time. See docs/design/compaction.md.
//!
//! A partition becomes a *candidate* when a maintenance visit finds that its log has a dirty closed segment, and stops
//! being one when it has none. Only candidates are examined, so other partitions cost the cleaner nothing.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::{BrokerConfig, CleanerConfig};
use sakia_io::sync::notify::Notify;
use sakia_io::{Backoff, Instant, now, timeout, wall_clock_ms, yield_to_io};
use sakia_log::LogError;
use sakia_log::cleaner::{CleanError, CleanableRange, Cleaner, CleanerStats};
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_metrics::Gauges;
use sakia_protocol::ids::TopicIdPartition;
use tracing::{debug, info, warn};

use super::registry::PartitionRegistry;
use super::{PARTITIONS_PER_YIELD, ReplicaListener};
use crate::metrics::to_gauge_value;
use crate::partition::Partition;
use crate::shard::ShardContext;
use crate::shard::log_dir::LogDirs;

/// The shortest wait between two rounds that find nothing to clean, whatever `log.cleaner.backoff.ms` is.
const BACKOFF_MIN: Duration = Duration::from_millis(1);

/// The bounds of the delay before a failed pass is repeated. It doubles with each failure, because a corrupt segment
/// stays corrupt until retention deletes it or the replica is replaced.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_hours(1);

/// Chooses the logs of a shard that are compacted, and runs the passes.
pub(super) struct LogCleaner {
    context: Rc<ShardContext>,
    partitions: Rc<PartitionRegistry>,
    log_dirs: Arc<LogDirs>,
    /// The number of shards, which share the configured memory and I/O rate.
    shard_count: usize,
    /// Each candidate with the failure of its last pass.
    candidates: RefCell<BTreeMap<TopicIdPartition, Option<Failure>>>,
    added: Notify,
    cleaner: Cleaner,
    reconfigured: Notify,
    /// When the candidates were last examined, or `None` while there are none.
    examined_at: Cell<Option<Instant>>,
}

#[derive(Clone, Copy)]
struct Failure {
    backoff: Backoff,
    retry_at: Instant,
    dirty_bytes: u64,
}

impl LogCleaner {
    pub(super) fn new(
        context: Rc<ShardContext>,
        partitions: Rc<PartitionRegistry>,
        log_dirs: Arc<LogDirs>,
        shard_count: usize,
    ) -> Self {
        let (key_map_bytes, bytes_per_second) = limits_per_shard(&context.config.cleaner, shard_count);
        Self {
            context,
            partitions,
            log_dirs,
            shard_count,
            candidates: RefCell::default(),
            added: Notify::default(),
            cleaner: Cleaner::new(key_map_bytes, bytes_per_second),
            reconfigured: Notify::default(),
            examined_at: Cell::default(),
        }
    }

    /// Makes the partition a candidate if it has something to clean.
    pub(super) fn offer(&self, partition: &Partition) {
        if partition.log().has_dirty_segments() {
            self.candidates.borrow_mut().entry(partition.key()).or_default();
            self.added.notify();
        }
    }

    pub(super) async fn run(self: Rc<Self>) {
        if !self.context.config.cleaner.enabled {
            return;
        }
        loop {
            let mut has_cleaned = false;
            for key in self.find_due_logs().await {
                has_cleaned |= self.clean(key).await;
            }
            if self.candidates.borrow().is_empty() {
                self.examined_at.set(None);
                self.added.wait().await;
            } else if !has_cleaned {
                let backoff = self.context.metadata.broker_config().current().cleaner.backoff.max(BACKOFF_MIN);
                let _ = timeout(backoff, self.reconfigured.wait()).await;
            }
        }
    }

    /// Examines the candidates, and returns those that are due for a pass, dirtiest first.
    async fn find_due_logs(&self) -> Vec<TopicIdPartition> {
        self.examined_at.set(Some(now()));
        let keys: Vec<TopicIdPartition> = self.candidates.borrow().keys().copied().collect();
        let mut due = Vec::new();
        let mut dirty_percent = 0;
        let mut overdue = Duration::ZERO;
        for keys in keys.chunks(PARTITIONS_PER_YIELD) {
            for key in keys {
                let Some((_, cleanable)) = self.find_cleanable(*key).await else { continue };
                dirty_percent = dirty_percent.max(cleanable.dirty_percent());
                overdue = overdue.max(cleanable.overdue);
                if cleanable.is_due() {
                    due.push((cleanable.dirty_percent(), *key));
                }
            }
            yield_to_io().await;
        }
        self.set_gauge(&self.context.metrics.cleaner.dirty_percent, dirty_percent);
        self.set_gauge(&self.context.metrics.cleaner.compaction_delay_secs, overdue.as_secs());
        due.sort_unstable();
        due.into_iter().rev().map(|(_, key)| key).collect()
    }

    /// Returns what may be cleaned of a candidate now. Removes a candidate that has nothing left to clean.
    async fn find_cleanable(&self, key: TopicIdPartition) -> Option<(Rc<Partition>, CleanableRange)> {
        let Some(partition) = self.partitions.get(&key).filter(|partition| partition.log().has_dirty_segments()) else {
            self.candidates.borrow_mut().remove(&key);
            return None;
        };
        let failure = self.candidates.borrow().get(&key).copied().flatten();
        // The bucket must have an exact copy of the log until the switch to `remote.wal.ack=replica` is complete.
        let metadata = &self.context.metadata;
        let has_wal_epoch = metadata.with_image(|image| {
            let record = image.partition(&key);
            record.is_some_and(|record| record.wal_ack == WalAck::Object || record.current_wal_epoch().is_some())
        });
        // Cleaning would restart a copy to another log directory.
        let is_being_copied = self.log_dirs.moves.get(&key).is_some_and(|requested| requested.copied.is_some());
        if has_wal_epoch
            || is_being_copied
            || partition.replica().is_compaction_paused()
            || self.context.lifecycle.is_shutting_down()
            || failure.is_some_and(|failure| now() < failure.retry_at)
        {
            return None;
        }
        let found = partition.log().find_cleanable(partition.replica().last_stable_offset(), wall_clock_ms()).await;
        let mut cleanable = found.inspect_err(|error| self.on_cleaning_failed(&partition, 0, error)).ok()??;
        // A replica that missed an abort marker would apply the producer's next commit to the aborted records.
        let is_under_replicated = |record: &PartitionImage| record.isr.len() < record.replicas.len();
        cleanable.retains_expired = metadata.with_image(|image| image.partition(&key).is_none_or(is_under_replicated));
        Some((partition, cleanable))
    }

    /// Runs a pass over a log that is still due for one, and returns whether it has finished.
    async fn clean(&self, key: TopicIdPartition) -> bool {
        let found = self.find_cleanable(key).await;
        let Some((partition, cleanable)) = found.filter(|(_, cleanable)| cleanable.is_due()) else { return false };
        let started = now();
        let result = self.cleaner.clean(partition.log(), &cleanable).await;
        // Even an abandoned pass may have changed the size of the log.
        partition.replica().maintenance.mark_changed();
        match &result {
            Ok(stats) => self.on_cleaned(&partition, stats, now() - started),
            Err(CleanError::Interrupted) => debug!(partition = %key, "compaction was interrupted"),
            Err(CleanError::Log(error)) => self.on_cleaning_failed(&partition, cleanable.dirty_bytes(), error),
        }
        result.is_ok()
    }

    fn on_cleaned(&self, partition: &Partition, stats: &CleanerStats, elapsed: Duration) {
        let &CleanerStats { first_dirty, bytes_before, bytes_after, key_map_percent } = stats;
        self.candidates.borrow_mut().insert(partition.key(), None);
        let metrics = &self.context.metrics.cleaner;
        metrics.passes.increment();
        metrics.removed_bytes.add(bytes_before.saturating_sub(bytes_after));
        self.set_gauge(&metrics.buffer_utilization_percent, key_map_percent);
        self.set_gauge(&metrics.recopy_percent, 100 * bytes_after / bytes_before.max(1));
        self.set_gauge(&metrics.clean_time_secs, elapsed.as_secs());
        let topic = partition.topic();
        let partition = partition.key().partition;
        info!(topic, %partition, %first_dirty, bytes_before, bytes_after, key_map_percent, ?elapsed, "compacted log");
    }

    /// Postpones the next pass. If the failure has taken the log offline, the log has already reported that.
    fn on_cleaning_failed(&self, partition: &Partition, dirty_bytes: u64, error: &LogError) {
        let mut candidates = self.candidates.borrow_mut();
        let failure = candidates.entry(partition.key()).or_default();
        let mut backoff = failure.map_or(Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX), |failure| failure.backoff);
        let retry_in = backoff.next_delay();
        *failure = Some(Failure { backoff, retry_at: now() + retry_in, dirty_bytes });
        warn!(
            topic = partition.topic(),
            partition = %partition.key().partition,
            %error,
            ?retry_in,
            "failed to compact log, which keeps growing; free disk space, or replace the replica if it is corrupt"
        );
    }

    /// Publishes the gauges that change between passes.
    pub(super) fn publish_gauges(&self) {
        let metrics = &self.context.metrics.cleaner;
        let candidates = self.candidates.borrow();
        let failures = || candidates.values().flatten();
        self.set_gauge(&metrics.uncleanable_partitions, failures().count());
        self.set_gauge(&metrics.uncleanable_bytes, failures().map(|failure| failure.dirty_bytes).sum::<u64>());
        let since_examined = self.examined_at.get().map_or(Duration::ZERO, |at| now() - at);
        self.set_gauge(&metrics.time_since_last_run_seconds, since_examined.as_secs());
    }

    fn set_gauge(&self, gauges: &Gauges, value: impl TryInto<i64>) {
        gauges.with(&[&self.context.shard_id.index().to_string()]).set(to_gauge_value(value));
    }
}

impl ReplicaListener for LogCleaner {
    fn on_broker_config_changed(self: Rc<Self>, config: &BrokerConfig) {
        let (key_map_bytes, bytes_per_second) = limits_per_shard(&config.cleaner, self.shard_count);
        self.cleaner.set_limits(key_map_bytes, bytes_per_second);
        self.reconfigured.notify();
    }
}

/// Returns one shard's share of the key map memory and of the I/O rate.
fn limits_per_shard(config: &CleanerConfig, shards: usize) -> (usize, f64) {
    (config.key_map_bytes / shards, config.max_bytes_per_second / f64::from(u32::try_from(shards).unwrap_or(u32::MAX)))
}
