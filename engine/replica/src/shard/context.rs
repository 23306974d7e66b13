//! The state that all partitions of a shard share.
//!
//! The context holds no strong reference to a partition or to a service, and it cannot look up a partition.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use sakia_config::{BrokerConfig, RetentionLimits, TopicCompactionConfig, TopicConfig};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{DescriptorBudget, Instant, LogRateLimiter, now};
use sakia_log::cleaner::CompactionConfig;
use sakia_log::index::IndexConfig;
use sakia_log::retention::RetentionConfig;
use sakia_log::segment::RollConfig;
use sakia_log::{
    DeletedRecords, LogConfig, LogResources, OpenFiles, ProducerBudget, ProducerMemory, ReadCache, TailMemory,
};
use sakia_metadata::image::WalAck;
use sakia_metadata::impairment::Impairments;
use sakia_protocol::ids::TopicIdPartition;
use sakia_replication::{IsrProposal, WalIndex};

use super::fetcher_updates::FetcherUpdateQueue;
use super::fill_queue::FillQueue;
use super::log_dir::LogDirHandle;
use super::maintenance_queue::MaintenanceQueue;
use super::metadata_cache::MetadataCache;
use super::metrics::{ReplicaMetrics, TopicMetrics, WalTotals};
use super::outgoing::OutgoingQueue;
use super::replication_quota::ReplicationQuotas;
use super::upload_queue::UploadQueue;
use crate::placement::ShardId;

pub struct ShardContext {
    pub(crate) shard_id: ShardId,
    pub(crate) config: Arc<BrokerConfig>,
    pub(crate) metrics: Arc<ReplicaMetrics>,
    pub(crate) wal_totals: WalTotals,
    /// The handles that the partitions of each topic share. An entry may outlive them.
    topic_metrics: RefCell<HashMap<String, Weak<TopicMetrics>>>,
    pub(crate) metadata: MetadataCache,
    pub lifecycle: Lifecycle,
    /// When the broker sent the last heartbeat that found it unfenced, as far as this shard knows.
    pub(crate) unfenced_at: Cell<Option<Instant>>,
    pub tail_memory: Rc<TailMemory>,
    pub producer_memory: Rc<ProducerMemory>,
    open_files: Rc<OpenFiles>,
    search_permit: Rc<Semaphore>,
    pub read_cache: Rc<ReadCache>,
    /// The locations of recent slices in WAL objects, from which leaders hand out references (R8).
    pub(crate) wal_index: RefCell<WalIndex>,
    pub(crate) quotas: ReplicationQuotas,

    /// Drained by the remote WAL service.
    pub uploads: UploadQueue,
    /// Drained by the remote WAL service.
    pub fills: FillQueue,
    /// Sent to the replica fetchers.
    pub(crate) fetcher_updates: FetcherUpdateQueue,
    /// Drained by the replica manager. Each leader has at most `PENDING_ISR_MAX` proposals outstanding.
    pub(crate) isr_proposals: OutgoingQueue<(TopicIdPartition, IsrProposal)>,
    /// Drained by the replica manager.
    pub(crate) maintenance: Rc<MaintenanceQueue>,
    /// Set by eviction, and cleared by tiered storage.
    pub(crate) has_copy_requests: Cell<bool>,

    /// Shared because a bucket outage affects every partition at once. The key is the reason for entering direct
    /// replication.
    pub(crate) direct_replication_log_limiter: LogRateLimiter<&'static str>,
    last_generation: Cell<u64>,
}

impl ShardContext {
    /// Creates the context of one shard, with an equal share of the broker's memory budgets.
    pub(crate) fn new(
        shard_id: ShardId,
        shard_count: usize,
        config: Arc<BrokerConfig>,
        metrics: Arc<ReplicaMetrics>,
        uploads: UploadQueue,
        quotas: ReplicationQuotas,
        producer_budget: Arc<ProducerBudget>,
    ) -> Self {
        let read_cache = ReadCache::new(config.memory.read_cache_bytes / shard_count, metrics.read_cache.clone());
        Self {
            shard_id,
            producer_memory: ProducerMemory::new(producer_budget),
            wal_totals: metrics.wal_totals(),
            topic_metrics: RefCell::default(),
            metrics,
            metadata: MetadataCache::new(config.clone()),
            lifecycle: Lifecycle::default(),
            unfenced_at: Cell::new(None),
            tail_memory: Rc::new(TailMemory::new(config.memory.tail_bytes / shard_count)),
            open_files: Rc::new(OpenFiles::new(open_segments_max() / shard_count)),
            search_permit: Semaphore::new(1),
            read_cache,
            wal_index: RefCell::new(WalIndex::new(config.node_id, config.memory.wal_index_bytes / shard_count)),
            quotas,
            uploads,
            fills: FillQueue::default(),
            fetcher_updates: FetcherUpdateQueue::new(&config),
            isr_proposals: OutgoingQueue::default(),
            maintenance: Rc::default(),
            has_copy_requests: Cell::new(false),
            direct_replication_log_limiter: LogRateLimiter::default(),
            last_generation: Cell::new(0),
            config,
        }
    }

    /// Returns whether eviction has requested a copy to tiered storage since the previous call, or a broker is full.
    pub fn take_copy_requests(&self) -> bool {
        let has_full_broker = self.metadata.with_image(|image| {
            image.brokers.keys().any(|broker| image.impairments_of(*broker).intersects(Impairments::DISK_FULL))
        });
        self.has_copy_requests.take() || has_full_broker
    }

    /// Returns whether the broker has been out of contact with the controller for long enough to have left an ISR,
    /// through fencing or lag, without having received that change.
    pub(crate) fn may_have_missed_isr_change(&self) -> bool {
        let removal_time = self.config.session_timeout.min(self.config.replica.max_lag);
        self.unfenced_at.get().is_none_or(|unfenced_at| now() >= unfenced_at + removal_time)
    }

    /// Returns a generation that no partition of this shard has had, not even a deleted one with the same key (R7).
    pub(crate) fn next_generation(&self) -> u64 {
        self.last_generation.set(self.last_generation.get() + 1);
        self.last_generation.get()
    }

    /// Makes later generations exceed that of a partition which arrives from another shard.
    pub(crate) fn skip_generations_up_to(&self, generation: u64) {
        self.last_generation.set(self.last_generation.get().max(generation));
    }

    pub fn is_read_replica(&self) -> bool {
        self.config.wal.read_replica_retention.is_some()
    }

    /// Returns the name of each memory pool of the shard's partitions, with the number of bytes in use.
    pub fn memory_in_use(&self) -> [(&'static str, usize); 4] {
        [
            ("tail", self.tail_memory.in_use()),
            ("producer_state", self.producer_memory.in_use()),
            ("read_cache", self.read_cache.in_use()),
            ("wal_index", self.wal_index.borrow().bytes()),
        ]
    }

    /// Shrinks or restores the shard's tail memory according to what the producer state of all shards has borrowed.
    pub(crate) fn lend_to_producers(&self) {
        self.tail_memory.lend(self.producer_memory.borrowed_percent());
    }

    /// Returns what a log in `log_dir` shares with the shard's other logs.
    pub(crate) fn log_resources(&self, log_dir: &LogDirHandle) -> LogResources {
        LogResources {
            memory: self.tail_memory.clone(),
            producer_memory: self.producer_memory.clone(),
            open_files: self.open_files.clone(),
            journal: log_dir.journal.clone(),
            search_permit: self.search_permit.clone(),
        }
    }

    pub(crate) fn topic_metrics(&self, topic: &str) -> Rc<TopicMetrics> {
        let mut by_topic = self.topic_metrics.borrow_mut();
        if let Some(metrics) = by_topic.get(topic).and_then(Weak::upgrade) {
            return metrics;
        }
        if by_topic.len() == by_topic.capacity() {
            // Reserving keeps the amortized cost constant.
            by_topic.retain(|_, metrics| metrics.strong_count() > 0);
            let live = by_topic.len();
            by_topic.reserve(live);
        }
        let metrics = Rc::new(self.metrics.for_topic(topic));
        by_topic.insert(topic.to_owned(), Rc::downgrade(&metrics));
        metrics
    }

    /// Derives the config of a local log from that of its topic.
    pub(crate) fn log_config(&self, topic: &TopicConfig) -> LogConfig {
        let RetentionLimits { bytes, age } = topic.local_retention_limits();
        let mut retention = RetentionConfig { bytes, age };
        let mut segment_age = jittered_segment_age(topic);
        if let Some(read_replica_retention) = self.config.wal.read_replica_retention {
            // A read replica keeps records only briefly, so its segments must roll in time to be deleted.
            retention.age = Some(retention.age.map_or(read_replica_retention, |age| age.min(read_replica_retention)));
            segment_age = segment_age.min(read_replica_retention / 2);
        }
        let compaction = topic.is_compacted().then(|| {
            let TopicCompactionConfig { delete_retention, min_dirty_ratio, min_lag, max_lag } = topic.compaction;
            // The active segment is never compacted.
            segment_age = segment_age.min(max_lag);
            CompactionConfig { delete_retention, min_dirty_ratio, min_lag, max_lag }
        });
        // WAL objects are deleted in order, and only closed segments are copied to tiered storage. A single record in
        // the active segment of a quiet partition would therefore pin every later object (R22).
        let pins_wal_objects = topic.wal_ack == WalAck::Object && topic.is_remote_copy_enabled();
        let never = i64::MAX.unsigned_abs();
        LogConfig {
            roll: RollConfig { bytes: u32::try_from(topic.max_segment_bytes()).unwrap_or(u32::MAX), age: segment_age },
            index: IndexConfig::new(topic.index_interval_bytes, topic.max_index_bytes),
            segment_open_max: pins_wal_objects.then_some(self.config.wal.retention),
            retention,
            compaction,
            deleted_records: if topic.may_have_remote_segments() {
                DeletedRecords::InTieredStorage
            } else {
                DeletedRecords::Discarded
            },
            deletes_copied_only: topic.is_remote_copy_enabled(),
            timestamp_type: topic.timestamp_type,
            flush_messages: (topic.flush_messages != never).then_some(topic.flush_messages),
            flush_age: (topic.flush_interval != Duration::from_millis(never)).then_some(topic.flush_interval),
        }
    }
}

/// Returns `segment.ms` less a random part of `segment.jitter.ms`. As in Kafka, the result is positive.
fn jittered_segment_age(topic: &TopicConfig) -> Duration {
    match u64::try_from(topic.segment_jitter.min(topic.segment_age).as_millis()) {
        Ok(jitter_ms @ 1..) => topic.segment_age - Duration::from_millis(sakia_io::random_u64() % jitter_ms),
        _ => topic.segment_age,
    }
}

/// Returns how many segment files the broker keeps open.
fn open_segments_max() -> usize {
    static BUDGET: LazyLock<DescriptorBudget> = LazyLock::new(DescriptorBudget::of_process);
    BUDGET.segments
}

/// Whether the shard is giving up its leaderships or stopping.
#[derive(Default)]
pub struct Lifecycle {
    /// The number of broker-wide leadership transfers in progress. The one that precedes a shutdown never ends.
    leadership_transfers: Cell<u32>,
    is_stopping: Cell<bool>,
}

impl Lifecycle {
    /// Returns whether the broker is transferring all of its leaderships, in which case leaders reject produces.
    pub(crate) fn is_transferring_leadership(&self) -> bool {
        self.leadership_transfers.get() > 0
    }

    pub(crate) fn begin_leadership_transfer(&self) {
        self.leadership_transfers.set(self.leadership_transfers.get() + 1);
    }

    pub(crate) fn end_leadership_transfer(&self) {
        let remaining = self.leadership_transfers.get().checked_sub(1);
        self.leadership_transfers.set(remaining.expect("a leadership transfer must be in progress"));
    }

    /// Returns whether the shard is stopping, in which case no partition takes a new role.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// Returns whether the shard is stopping or transferring its leaderships.
    pub fn is_shutting_down(&self) -> bool {
        self.is_stopping() || self.is_transferring_leadership()
    }

    pub(crate) fn begin_stop(&self) {
        self.is_stopping.set(true);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use sakia_io::sim::World;

    use super::*;

    #[test]
    fn jitter_shortens_the_segment_age_by_less_than_both_configs() {
        let world = World::new(1);
        let ages = |age_ms, jitter_ms| {
            let segment_age = Duration::from_millis(age_ms);
            let segment_jitter = Duration::from_millis(jitter_ms);
            let topic = TopicConfig { segment_age, segment_jitter, ..TopicConfig::default() };
            (0..100).map(|_| jittered_segment_age(&topic).as_millis()).collect::<BTreeSet<_>>()
        };
        let drawing = async move { [ages(10, 0), ages(10, 3), ages(2, 1000)] };
        let drawn = world.block_on(&world.machine("broker"), Duration::from_secs(1), drawing).unwrap();
        assert_eq!(drawn, [[10].into(), [8, 9, 10].into(), [1, 2].into()]);
    }
}
