//! The per-shard tiered storage service: its shared resources, its background tasks and its interface to partitions.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::{BrokerConfig, CONCURRENT_COPIES_MAX, TieredStorageConfig};
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{RateLimiter, TaskPriority, now, sleep, spawn, timeout, yield_to_io};
use sakia_log::ReadBounds;
use sakia_metadata::Image;
use sakia_metrics::GaugeGuard;
use sakia_network::remote_read_throttle::RemoteReadThrottle;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_remote::bucket_settings::DeletedStorage;
use sakia_remote::cost::{PricedStore, Prices, Purpose};
use sakia_remote::tiered::TieredKeySpace;
use sakia_replica::cluster::stores::StoreHandle;
use sakia_replica::metrics::cost::CostLedger;
use sakia_replica::metrics::{millionths, to_gauge_value};
use sakia_replica::partition::remote_reader::{
    RemoteAuxState, RemoteFetch, RemoteOffsetQuery, RemoteOffsetResult, RemoteRead, RemoteReader, TimestampEstimate,
};
use sakia_replica::partition::{LocalReplica, Partition};
use sakia_replica::replica_manager::{PARTITIONS_PER_YIELD, PeerPool, ReplicaListener, ReplicaManager};
use sakia_store::ObjectStore;
use usize_cast::FromUsize;

use crate::index_cache::RemoteIndexCache;
use crate::leader_task::LeaderTask;
use crate::metadata_topic::MetadataTopic;
use crate::metrics::{RemoteLogStats, TieredStorageMetrics};
use crate::partitions::{TieredPartition, TieredPartitions};
use crate::read_ahead::ReadCursors;
use crate::read_cache::RemoteReadCache;
use crate::reader::SegmentReader;
use crate::{RemoteSegment, TieredStorageResources, deleted_topics, disabling, expiration};

/// The minimum capacity of one shard's read cache.
const MIN_READ_CACHE_BYTES_PER_SHARD: usize = 1 << 20;

/// The number of remote timestamp lookups that a shard runs at once. Each one takes cache space from consumers. Further
/// lookups wait.
const MAX_CONCURRENT_LOOKUPS: usize = 4;

/// How often a leader checks whether a replica that is short of disk space is waiting for a copy.
const URGENT_COPY_INTERVAL: Duration = Duration::from_millis(500);

const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// The tiered storage service of one shard.
pub struct TieredStorage {
    pub(crate) replicas: Rc<ReplicaManager>,
    partitions: Rc<TieredPartitions>,
    pub(crate) metadata_topic: Rc<MetadataTopic>,
    read_cache: Rc<RemoteReadCache>,
    cursors: RefCell<ReadCursors>,
    index_cache: Rc<RemoteIndexCache>,
    /// The client for uploads, listings and deletions. The read cache has its own, so that reads are counted apart.
    pub(crate) store: Rc<dyn ObjectStore>,
    pub(crate) handle: StoreHandle,
    /// The prefix of all object keys.
    pub(crate) prefix: String,
    /// Limits the number of segments that this shard copies at once.
    pub(crate) copy_permits: Rc<Semaphore>,
    /// Holds the part of `copy_permits` that exceeds the current limit.
    unused_copy_permits: RefCell<Permit>,
    lookup_permits: Rc<Semaphore>,
    /// Lets one partition at a time hold a downloaded segment in memory.
    pub(crate) download_permit: Rc<Semaphore>,
    /// The connections on which other replicas are asked where their local logs start.
    pub(crate) peers: PeerPool,
    pub(crate) copy_quota: Arc<RateLimiter>,
    throttle: Rc<RemoteReadThrottle>,
    pub(crate) metrics: Arc<TieredStorageMetrics>,
    shared: TieredStorageResources,
}

impl TieredStorage {
    /// Creates the service and registers it with the replica manager. No partition may be open yet.
    pub fn new(replicas: Rc<ReplicaManager>, shared: &TieredStorageResources) -> Rc<Self> {
        let TieredStorageResources { store, handle, costs, copy_quota, fetch_quota, metrics } = shared.clone();
        let config = replicas.config.clone();
        let shards = replicas.placement.shard_count();
        let client = (store.open)();
        let cache_bytes = (config.memory.tiered_cache_bytes / shards).max(MIN_READ_CACHE_BYTES_PER_SHARD);
        let (index_bytes, copies) = limits_per_shard(&config.tiered_storage, shards);
        let cache_dir = replicas.log_dirs.online().next().map_or(&config.log_dirs[0], |log_dir| &log_dir.path);
        let index_cache = RemoteIndexCache::new(cache_dir, index_bytes);
        let read_client = client.with_purpose(Purpose::TierRead);
        let partitions = Rc::new(TieredPartitions::default());
        let copy_permits = Semaphore::new(CONCURRENT_COPIES_MAX);
        let mut unused_copy_permits = copy_permits.empty_permit();
        unused_copy_permits.resize(CONCURRENT_COPIES_MAX - copies);
        let service = Rc::new(Self {
            metadata_topic: MetadataTopic::new(replicas.clone(), partitions.clone(), index_cache.clone()),
            replicas,
            partitions,
            read_cache: RemoteReadCache::new(
                read_client,
                handle.clone(),
                cache_bytes,
                fetch_quota,
                index_cache.clone(),
                costs,
                metrics.tasks.clone(),
            ),
            cursors: RefCell::new(ReadCursors::new(cache_bytes)),
            index_cache,
            store: client.with_purpose(Purpose::Tier),
            handle,
            prefix: store.prefix,
            copy_permits,
            unused_copy_permits: RefCell::new(unused_copy_permits),
            lookup_permits: Semaphore::new(MAX_CONCURRENT_LOOKUPS),
            download_permit: Semaphore::new(1),
            peers: PeerPool::new(format!("tier-{}", config.node_id), TaskPriority::Background),
            copy_quota,
            throttle: Rc::default(),
            metrics,
            shared: shared.clone(),
        });
        let reader: Weak<Self> = Rc::downgrade(&service);
        service.replicas.hooks().remote_reader.set(reader);
        service.replicas.add_listener(&service);
        service
    }

    /// Spawns the background tasks, which run until the shard stops.
    pub fn start(self: &Rc<Self>) {
        spawn(TaskPriority::Background, self.clone().run_metrics_loop()).detach();
        spawn(TaskPriority::Background, self.clone().run_metadata_consumer()).detach();
        spawn(TaskPriority::Background, self.clone().run_task_scheduler()).detach();
        spawn(TaskPriority::Background, self.clone().run_urgent_copy_loop()).detach();
        if self.replicas.id.index() == 0 {
            spawn(TaskPriority::Background, deleted_topics::run_cleanup_loop(self.clone())).detach();
        }
    }

    async fn run_metadata_consumer(self: Rc<Self>) {
        let replicas = &self.replicas;
        replicas.metadata().wait_until_loaded().await;
        let key_space = replicas.with_image(|image| TieredKeySpace::new(&self.prefix, &image.cluster_id));
        self.read_cache.set_key_space(key_space);
        // No segment is known before the consumer runs, so nothing reads the index cache before it is open.
        self.index_cache.open(|key| replicas.placement.owner(key) == replicas.id).await;
        self.metadata_topic.clone().run_consumer().await;
    }

    /// Starts the tasks of each partition and updates the gauges, once per task interval.
    async fn run_task_scheduler(self: Rc<Self>) {
        loop {
            sleep(self.replicas.config.tiered_storage.task_interval).await;
            for states in self.partitions.using_tiered_storage().chunks(PARTITIONS_PER_YIELD) {
                // A partition may have been removed or reconfigured while this task had yielded.
                let is_current = |state: &&Rc<TieredPartition>| {
                    state.partition.uses_tiered_storage() && self.partitions.get(&state.partition).is_some()
                };
                for state in states.iter().filter(is_current) {
                    LeaderTask::maybe_spawn(&self, state);
                    disabling::maybe_spawn_download(&self, state);
                    self.publish_stats(state, state.stats());
                }
                yield_to_io().await;
            }
        }
    }

    /// Starts the tasks that eviction is waiting for, because a disk can fill up within one task interval.
    async fn run_urgent_copy_loop(self: Rc<Self>) {
        let mut has_urgent = false;
        loop {
            sleep(URGENT_COPY_INTERVAL).await;
            has_urgent |= self.replicas.context().take_copy_requests();
            // Each attempt publishes events, for which a full disk has little space.
            if self.handle.is_unusable() || !std::mem::take(&mut has_urgent) {
                continue;
            }
            for states in self.partitions.using_tiered_storage().chunks(PARTITIONS_PER_YIELD) {
                for state in states.iter().filter(|state| state.partition.config().is_remote_copy_enabled()) {
                    if state.first_uncopied_offset() < state.partition.urgent_copy_end() {
                        has_urgent = true;
                        LeaderTask::maybe_spawn(&self, state);
                    }
                }
                yield_to_io().await;
            }
        }
    }

    /// The layout of object keys. It is available once the cluster ID is known.
    pub(crate) fn key_space(&self) -> &TieredKeySpace {
        self.read_cache.key_space()
    }

    /// The throttle that connections apply to fetch responses served from tiered storage.
    pub fn throttle(&self) -> Rc<RemoteReadThrottle> {
        self.throttle.clone()
    }

    /// Returns the size of this shard's read cache.
    pub fn cached_bytes(&self) -> usize {
        self.read_cache.in_use()
    }

    /// Changes the capacity of the read cache, and evicts the records that no longer fit and that no reader awaits.
    pub fn set_cache_capacity(&self, bytes: usize) {
        self.read_cache.set_capacity(bytes.max(MIN_READ_CACHE_BYTES_PER_SHARD));
    }

    /// Whether everything below `offset` was copied to tiered storage and has since been deleted there.
    pub fn is_deleted_below(&self, partition: &Partition, offset: Offset) -> bool {
        self.partitions.get(partition).is_some_and(|state| state.is_deleted_below(offset))
    }

    /// Whether a remote segment that ended at or after `end` has been deleted.
    pub fn has_deleted(&self, partition: &Partition, end: Offset) -> bool {
        self.partitions.get(partition).is_some_and(|state| state.catalog.borrow().has_deleted(end))
    }

    /// Returns the segment with the highest end offset among those of the latest leader epoch. Returns `None` if the
    /// topic is not tiered or the metadata is not loaded.
    pub fn newest_segment(&self, partition: &Partition) -> Option<Rc<RemoteSegment>> {
        let state = self.partitions.get(partition)?;
        let catalog = state.catalog.borrow();
        let newest = catalog
            .readable()
            .max_by_key(|remote| (remote.metadata.epochs.last().map(|last| last.0), remote.metadata.next));
        if partition.is_tiered() && catalog.is_complete() { newest.cloned() } else { None }
    }

    fn publish_stats(&self, state: &TieredPartition, stats: Option<RemoteLogStats>) {
        self.metrics.topics.update(state.topic(), state.published_stats.replace(stats), stats);
    }

    async fn run_metrics_loop(self: Rc<Self>) {
        // `byte_seconds` is the remote bytes of the whole broker, integrated over time, for the storage cost.
        let mut ledger = CostLedger::new(PricedStore::Tiered);
        let mut byte_seconds = 0.0;
        let mut deleted = DeletedStorage::default();
        let mut published_gaps = 0;
        loop {
            self.publish_task_metrics();
            let gaps = to_gauge_value(self.count_partitions_with_gaps().await);
            self.metrics.partitions_with_gaps.add(gaps - published_gaps);
            published_gaps = gaps;
            if self.replicas.id.index() == 0 {
                self.publish_cost(&mut ledger, &mut byte_seconds, &mut deleted);
            }
            sleep(METRICS_INTERVAL).await;
        }
    }

    async fn count_partitions_with_gaps(&self) -> usize {
        let mut count = 0;
        for states in self.partitions.using_tiered_storage().chunks(PARTITIONS_PER_YIELD) {
            // A partition may have been removed while this task had yielded.
            let current = states.iter().filter(|state| self.partitions.get(&state.partition).is_some());
            count += current.filter(|state| state.has_gap()).count();
            yield_to_io().await;
        }
        count
    }

    fn publish_task_metrics(&self) {
        let shard = self.replicas.id.index().to_string();
        let metrics = &self.metrics.tasks;
        let (queued_reads, read_idle_ratio) = self.read_cache.load();
        metrics.queued_reads.with(&[&shard]).set(to_gauge_value(queued_reads));
        metrics.read_idle_ratio.with(&[&shard]).set(millionths(read_idle_ratio));
        let copy_limit = CONCURRENT_COPIES_MAX - self.unused_copy_permits.borrow().amount();
        let idle_copies = CONCURRENT_COPIES_MAX.saturating_sub(self.copy_permits.acquired());
        metrics.copy_idle_ratio.with(&[&shard]).set(millionths(idle_copies as f64 / copy_limit as f64));
        metrics.publish_timeout_use(self.replicas.config.tiered_storage.request_timeout);
        metrics.publish_throttle_times(now().as_duration());
    }

    /// The clients of all shards share their request counters, so one shard reports for the broker.
    fn publish_cost(&self, ledger: &mut CostLedger, byte_seconds: &mut f64, deleted: &mut DeletedStorage) {
        let requests = self.store.metrics();
        let config = self.replicas.current_config();
        *byte_seconds += self.metrics.topics.bytes() as f64 * METRICS_INTERVAL.as_secs_f64();
        let metrics = &self.metrics.cost;
        metrics.publish_requests(&requests);
        let deleted_byte_seconds = deleted.update(requests.counts().sent_bytes, self.handle.settings());
        let costs_at = |prices: &Prices| prices.tiered_costs(&requests, *byte_seconds, deleted_byte_seconds).to_vec();
        metrics.publish_costs(&ledger.costs(&config.tiered_storage.prices, metrics, costs_at));
    }
}

/// Returns one shard's share of the index cache and of the concurrent copies.
fn limits_per_shard(config: &TieredStorageConfig, shards: usize) -> (u64, usize) {
    let index_bytes = config.index_cache_bytes / u64::from_usize(shards);
    (index_bytes, config.max_concurrent_copies.div_ceil(shards))
}

impl ReplicaListener for TieredStorage {
    fn on_broker_config_changed(self: Rc<Self>, config: &BrokerConfig) {
        let (index_bytes, copies) = limits_per_shard(&config.tiered_storage, self.replicas.placement.shard_count());
        self.index_cache.set_capacity(index_bytes);
        self.unused_copy_permits.borrow_mut().resize(CONCURRENT_COPIES_MAX - copies);
        // Only one shard updates what all of them share, so that a slower shard cannot restore an earlier value.
        if self.replicas.id.index() == 0 {
            self.shared.reconfigure(&config.tiered_storage);
        }
    }

    fn on_partition_added(self: Rc<Self>, partition: &Rc<Partition>) {
        self.partitions.insert(partition);
    }

    /// Clears the gauges of a partition that no longer uses tiered storage, because the tasks no longer visit it.
    fn on_config_applied(self: Rc<Self>, partition: &Rc<Partition>) {
        self.partitions.on_config_applied(partition);
        if let Some(state) = self.partitions.get(partition)
            && !partition.uses_tiered_storage()
        {
            self.publish_stats(&state, None);
        }
    }

    /// The task on the new shard would take a segment that is still being copied for an orphan.
    fn is_ready_to_move(&self, partition: &Partition) -> bool {
        self.partitions.get(partition).is_none_or(|state| !state.has_leader_task.get() && !state.is_downloading.get())
    }

    /// Drops the tiering state of a partition that still has its role. If its topic was deleted and this broker is the
    /// leader, the remote segments are deleted too.
    fn on_partition_removing(self: Rc<Self>, partition: &Rc<Partition>) {
        self.index_cache.remove_partition(partition.key());
        let is_topic_deleted = self.replicas.with_image(|image| image.topic(&partition.key().topic_id).is_none());
        if is_topic_deleted && partition.uses_tiered_storage() && partition.is_leader() {
            expiration::spawn_partition_deletion(&self, partition);
        }
        if let Some(state) = self.partitions.remove(partition) {
            self.publish_stats(&state, None);
        }
        let has_replica = |image: &Image| {
            let partitions = image.topic(&partition.key().topic_id).map_or(&[][..], |topic| &topic.partitions);
            partitions.iter().any(|record| record.replicas.contains(&self.replicas.config.node_id))
        };
        if let Some(costs) = &self.shared.costs
            && !self.replicas.with_image(has_replica)
        {
            costs.remove_topic(partition.topic());
        }
    }
}

impl RemoteReader for TieredStorage {
    fn on_live_traffic(&self) {
        self.throttle.pause(now());
    }

    fn is_metadata_loaded(&self, replica: &LocalReplica) -> bool {
        self.partitions.of_replica(replica).is_some_and(|state| state.is_metadata_loaded())
    }

    fn invalidate_metadata(&self, replica: &LocalReplica) {
        if let Some(state) = self.partitions.of_replica(replica) {
            state.catalog.borrow_mut().mark_incomplete();
        }
    }

    fn is_metadata_replicated(&self, replica: &LocalReplica) -> bool {
        self.metadata_topic.is_replicated(&replica.key)
    }

    fn copied_end(&self, replica: &LocalReplica) -> Option<Offset> {
        self.partitions.of_replica(replica)?.copied_end()
    }

    fn remote_bytes(&self, replica: &LocalReplica) -> u64 {
        let Some(state) = self.partitions.of_replica(replica) else { return 0 };
        state.catalog.borrow().readable().map(|remote| u64::from(remote.metadata.length)).sum()
    }

    fn confirmed_copied_end(&self, replica: &LocalReplica) -> Offset {
        let Some(state) = self.partitions.of_replica(replica) else { return Offset::ZERO };
        state.log().with_epochs(|epochs| state.catalog.borrow().confirmed_copied_end(epochs))
    }

    fn read(&self, replica: &LocalReplica, fetch: &RemoteFetch<'_>, bounds: ReadBounds) -> RemoteRead {
        let Some(state) = self.partitions.of_replica(replica) else { return RemoteRead::MetadataUnavailable };
        let mut reader = SegmentReader::new(&self.read_cache, &state, fetch.consumer.client.as_ref());
        reader.requester.connection_id = Some(fetch.consumer.connection_id);
        reader.read(bounds, fetch, &mut self.cursors.borrow_mut())
    }

    fn offset_for_timestamp<'a>(
        &'a self,
        replica: &'a LocalReplica,
        query: RemoteOffsetQuery<'a>,
    ) -> Pin<Box<dyn Future<Output = RemoteOffsetResult> + 'a>> {
        Box::pin(async move {
            let state = self.partitions.of_replica(replica).ok_or(ErrorCode::NotLeaderOrFollower)?;
            let _waiting = GaugeGuard::new(&self.metrics.delayed_searches);
            let reader = SegmentReader::new(&self.read_cache, &state, query.client);
            let found = timeout(query.timeout, reader.offset_for_timestamp(&query, &self.lookup_permits)).await;
            found.unwrap_or_else(|_| {
                self.metrics.tasks.expired_lookups.increment();
                Err(ErrorCode::RequestTimedOut)
            })
        })
    }

    fn estimate_timestamp(&self, replica: &LocalReplica, offset: Offset) -> Option<TimestampEstimate> {
        let state = self.partitions.of_replica(replica)?;
        state.log().with_epochs(|epochs| state.catalog.borrow().estimate_timestamp(offset, epochs))
    }

    fn aux_state(&self, replica: &LocalReplica, log_start: Offset, local_start: Offset) -> RemoteAuxState {
        // A leader that is still backfilling has a gap that is not in tiered storage. A read replica skips it.
        let may_be_tiered =
            replica.config().may_have_remote_segments() || self.replicas.config.wal.read_replica_retention.is_none();
        if log_start >= local_start || !may_be_tiered {
            return RemoteAuxState::NotTiered;
        }
        let Some(state) = self.partitions.of_replica(replica) else { return RemoteAuxState::Pending };
        SegmentReader::new(&self.read_cache, &state, None).aux_state(log_start, local_start)
    }

    fn producer_snapshot<'a>(
        &'a self,
        replica: &'a LocalReplica,
        end: Offset,
    ) -> Pin<Box<dyn Future<Output = Option<Bytes>> + 'a>> {
        Box::pin(async move {
            let state = self.partitions.of_replica(replica)?;
            SegmentReader::new(&self.read_cache, &state, None).producer_snapshot(end).await
        })
    }
}
