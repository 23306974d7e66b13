//! The partitions of one shard: serving requests against them, and keeping their roles in line with the metadata.
//!
//! [`ReplicaManager`] routes requests, appends (`append`), reads (`fetch`) and changes roles (`roles`). The rest is
//! done by types that own their state and never see the replica manager:
//!
//! | type | responsibility |
//! | --- | --- |
//! | `PartitionRegistry` | The open partitions, and the listeners that follow them |
//! | `LogManager` | Opens, deletes and checkpoints logs, and chooses their log directories |
//! | `FailureReporter` | Reports offline and lost replicas to the controller |
//! | `PartitionMover` | Moves partitions between shards and between log directories |
//! | `Maintenance`, `LogCleaner` | Deadlines, retention and compaction |
//! | `ShardGauges` | The gauges that describe partitions |
//!
//! A shard owns all of this state. Nothing here is locked, and no `RefCell` borrow is held across an `.await`.

mod append;
mod cleaner;
mod delayed_produce;
mod describe;
mod eviction;
mod fetch;
mod follower;
mod gauges;
mod isr_proposals;
mod listener;
mod log_comparison;
mod log_locations;
mod log_manager;
mod maintenance;
pub mod messages;
mod mover;
mod peers;
mod prefetch;
mod producer_order;
mod reconcile_queue;
mod registry;
mod replica_failures;
mod roles;
mod shutdown;
mod target_role;
#[cfg(test)]
mod tests;

pub use describe::{ReplicaQuery, merge_topic_replicas};
pub use fetch::ShardRead;
pub use listener::ReplicaListener;
pub use maintenance::PARTITIONS_PER_YIELD;
pub use peers::PeerPool;
pub use producer_order::ProducerOrderGuard;
pub use shutdown::ShutdownProgress;

use std::cell::Ref;
use std::rc::Rc;
use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_io::{LogRateLimiter, OneshotReceiver, OneshotSender, Sender, Task, TaskPriority, oneshot, spawn};
use sakia_log::ProducerBudget;
use sakia_metadata::Image;
use sakia_metrics::{Counters, LocalCounter};
use sakia_network::peer::PeerConnector;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, TopicIdPartition};

use crate::cluster::messages::ControlMessage;
use crate::metrics::to_gauge_value;
use crate::partition::hooks::PartitionHooks;
use crate::partition::messages::{OffsetQuery, OffsetQueryResult, PartitionError};
use crate::partition::{OffsetLookup, Partition};
use crate::placement::{Access, Placement, Router, ShardId};
use crate::shard::fetcher_updates::FetcherMailboxes;
use crate::shard::log_dir::LogDirs;
use crate::shard::metrics::ReplicaMetrics;
use crate::shard::upload_queue::UploadQueue;
use crate::shard::{MetadataCache, ReplicationQuotas, ShardContext};
use append::BlockedBatches;
use cleaner::LogCleaner;
use delayed_produce::ProducePurgatory;
use gauges::ShardGauges;
use log_comparison::LogComparison;
use log_manager::LogManager;
use maintenance::Maintenance;
use messages::{ReplicaMessage, ShardCheckpoint, respond_later};
use mover::PartitionMover;
use reconcile_queue::ReconcileQueue;
use registry::PartitionRegistry;
use replica_failures::FailureReporter;

pub struct ReplicaManagerOptions {
    pub id: ShardId,
    pub config: Arc<BrokerConfig>,
    pub metrics: Arc<ReplicaMetrics>,
    /// The replica managers of all shards, by shard number.
    pub shards: Arc<[Sender<ReplicaMessage>]>,
    pub control: Sender<ControlMessage>,
    pub log_dirs: Arc<LogDirs>,
    /// For each log directory, requests that its checkpoint files be written.
    pub checkpoint_requests: Vec<Sender<OneshotSender<()>>>,
    pub uploads: UploadQueue,
    pub quotas: ReplicationQuotas,
    pub producer_budget: Arc<ProducerBudget>,
    pub inter_broker: PeerConnector,
}

/// Owns the partitions of one shard.
pub struct ReplicaManager {
    pub id: ShardId,
    /// The config at startup. Read dynamic keys from [`Self::current_config`].
    pub config: Arc<BrokerConfig>,
    pub placement: Rc<Router>,
    /// The replica managers of all shards, by shard number.
    shards: Arc<[Sender<ReplicaMessage>]>,
    pub control: Sender<ControlMessage>,
    /// Opens the connections of the shard's services to other brokers.
    pub(crate) inter_broker: PeerConnector,
    pub log_dirs: Arc<LogDirs>,
    context: Rc<ShardContext>,
    partitions: Rc<PartitionRegistry>,
    routes: RouteMetrics,

    blocked_batches: Rc<BlockedBatches>,
    producer_order: Rc<ProducerOrderGuard>,
    stale_route_log: LogRateLimiter,
    produce_purgatory: Rc<ProducePurgatory>,
    reconcile_queue: Rc<ReconcileQueue>,

    cleaner: Rc<LogCleaner>,
    gauges: Rc<ShardGauges>,
    mover: Rc<PartitionMover>,
    failures: Rc<FailureReporter>,
    /// Listeners are referenced weakly, so this field keeps it alive.
    _log_comparison: Rc<LogComparison>,
    pub logs: Rc<LogManager>,
}

impl ReplicaManager {
    /// Creates a replica manager without partitions. They are opened when the first metadata image arrives.
    pub fn new(options: ReplicaManagerOptions) -> Rc<Self> {
        let ReplicaManagerOptions { id, config, metrics, shards, log_dirs, uploads, quotas, .. } = options;
        let placement = Rc::new(Router::new(Placement::new(shards.len())));
        let budget = options.producer_budget;
        let context =
            Rc::new(ShardContext::new(id, shards.len(), config.clone(), metrics.clone(), uploads, quotas, budget));
        let partitions = Rc::new(PartitionRegistry::default());
        let logs = LogManager::new(context.clone(), partitions.clone(), log_dirs.clone(), options.checkpoint_requests);
        let logs = Rc::new(logs);
        let reconcile_queue = Rc::new(ReconcileQueue::default());
        let blocked_batches = Rc::new(BlockedBatches::default());
        let producer_order = Rc::new(ProducerOrderGuard::default());
        let mover = Rc::new(PartitionMover {
            context: context.clone(),
            placement: placement.clone(),
            partitions: partitions.clone(),
            logs: logs.clone(),
            reconcile_queue: reconcile_queue.clone(),
            blocked_batches: blocked_batches.clone(),
            producer_order: producer_order.clone(),
        });
        let cleaner = Rc::new(LogCleaner::new(context.clone(), partitions.clone(), log_dirs.clone(), shards.len()));
        let gauges = Rc::new(ShardGauges::new(context.clone(), partitions.clone()));
        let log_comparison = Rc::new(LogComparison::new(
            context.clone(),
            partitions.clone(),
            log_dirs.clone(),
            reconcile_queue.clone(),
            options.control.clone(),
        ));
        partitions.listeners.add(&log_comparison);
        partitions.listeners.add(&cleaner);
        partitions.listeners.add(&gauges);
        Rc::new(Self {
            routes: RouteMetrics::new(&metrics.partition_requests, id),

            produce_purgatory: ProducePurgatory::new(metrics.delayed_produces.clone()),

            failures: Rc::new(FailureReporter::new(context.clone(), logs.locations.clone())),
            _log_comparison: log_comparison,
            control: options.control,
            inter_broker: options.inter_broker,
            id,
            config,
            placement,
            shards,
            log_dirs,
            context,
            partitions,
            blocked_batches,
            producer_order,
            stale_route_log: LogRateLimiter::default(),
            reconcile_queue,
            cleaner,
            gauges,
            mover,
            logs,
        })
    }

    /// Spawns the tasks that run for as long as the shard does.
    pub fn start(&self, fetchers: FetcherMailboxes) {
        let context = self.context.clone();
        let has_other_shards = self.placement.shard_count() > 1;
        let fetcher_updates = async move {
            let is_local_useful =
                || has_other_shards || context.metadata.broker_config().current().replica.fetchers > 1;
            context.fetcher_updates.run_send_loop(fetchers, is_local_useful).await;
        };
        spawn(TaskPriority::Foreground, fetcher_updates).detach();
        spawn(TaskPriority::Foreground, self.produce_purgatory.clone().run(self.partitions.clone())).detach();
        let proposals =
            isr_proposals::run_send_loop(self.context.clone(), self.partitions.clone(), self.control.clone());
        spawn(TaskPriority::Foreground, proposals).detach();
        let maintenance = Rc::new(Maintenance {
            context: self.context.clone(),
            partitions: self.partitions.clone(),
            log_dirs: self.logs.handles.clone(),
            cleaner: self.cleaner.clone(),
            gauges: self.gauges.clone(),
        });
        maintenance.start();
        spawn(TaskPriority::Foreground, self.failures.clone().run(self.control.clone())).detach();
    }

    /// Ends the reconcile loop, takes every partition offline and closes its log.
    pub async fn close(&self, reconcile_loop: Task<()>, progress: &ShutdownProgress) {
        self.context.lifecycle.begin_stop();
        self.reconcile_queue.drop_release_waiters();
        self.reconcile_queue.wake();
        reconcile_loop.await;
        shutdown::close_all(&self.partitions(), &self.log_dirs, &self.logs.handles, progress).await;
    }

    /// Registers a listener. The caller keeps it alive.
    pub fn add_listener<L: ReplicaListener + 'static>(&self, listener: &Rc<L>) {
        self.partitions.listeners.add(listener);
    }

    /// Returns a partition of this shard if its log is open.
    pub fn partition(&self, key: &TopicIdPartition) -> Option<Rc<Partition>> {
        self.partitions.get(key)
    }

    /// Returns a snapshot of the open partitions, which may be held across an `.await`.
    pub fn partitions(&self) -> Vec<Rc<Partition>> {
        self.partitions.snapshot()
    }

    pub fn context(&self) -> &ShardContext {
        &self.context
    }

    /// Returns the references through which this shard's partitions call the services above them.
    pub fn hooks(&self) -> &PartitionHooks {
        &self.partitions.hooks
    }

    pub fn metadata(&self) -> &MetadataCache {
        &self.context.metadata
    }

    /// Borrows the broker's config with its dynamic values.
    pub fn current_config(&self) -> Ref<'_, BrokerConfig> {
        self.context.metadata.broker_config().current()
    }

    pub fn with_image<T>(&self, read: impl FnOnce(&Image) -> T) -> T {
        self.context.metadata.with_image(read)
    }

    /// Passes a request to a shard. The request is handled immediately if that is this shard, and otherwise waits for
    /// space in the mailbox. Returns `false` if the shard has stopped.
    pub async fn deliver(self: &Rc<Self>, to: ShardId, message: ReplicaMessage) -> bool {
        self.routes.record(&message, to == self.id);
        if to == self.id {
            self.handle(message);
            return true;
        }
        self.shards[to.index()].send(message).await.is_ok()
    }

    /// Like [`Self::deliver`], for a request with a response. The receiver yields `None` if the shard has stopped.
    pub async fn send_request<T: Send>(
        self: &Rc<Self>,
        to: ShardId,
        message: impl FnOnce(OneshotSender<T>) -> ReplicaMessage,
    ) -> OneshotReceiver<T> {
        let (reply, response) = oneshot();
        self.deliver(to, message(reply)).await;
        response
    }

    /// Like [`Self::send_request`], for the owner of a partition. Waits while that partition is between two shards.
    pub async fn send_to_owner<T: Send>(
        self: &Rc<Self>,
        key: TopicIdPartition,
        message: impl FnOnce(OneshotSender<T>) -> ReplicaMessage,
    ) -> OneshotReceiver<T> {
        let _route = self.placement.enter(Access::Read, |moving| *moving == key).await;
        self.send_request(self.placement.owner(&key), message).await
    }

    /// Looks up an offset in a partition of any shard.
    pub async fn query_offset(
        self: &Rc<Self>,
        key: TopicIdPartition,
        current_leader_epoch: Option<LeaderEpoch>,
        query: OffsetQuery,
    ) -> OffsetQueryResult {
        if self.with_image(|image| image.partition(&key).is_none()) {
            return OffsetQueryResult::Error(PartitionError::code(ErrorCode::UnknownTopicOrPartition));
        }
        let message = |reply| ReplicaMessage::QueryOffset { key, current_leader_epoch, query, reply };
        let response = self.send_to_owner(key, message).await;
        response.await.unwrap_or_else(|| OffsetQueryResult::Error(PartitionError::code(ErrorCode::NotLeaderOrFollower)))
    }

    /// Handles a request for this shard's partitions without waiting. It does everything that must happen in message
    /// order, such as appending, and leaves the rest to other tasks.
    pub fn handle(self: &Rc<Self>, message: ReplicaMessage) {
        if let ReplicaMessage::Produce(_) | ReplicaMessage::FetchResults(_) = message {
            self.note_write_traffic();
        }
        match message {
            ReplicaMessage::Produce(request) => self.append_records(request),
            ReplicaMessage::BeginVerification { batches, reply } => {
                drop(reply.send(batches.into_iter().map(|batch| self.begin_local_verification(batch)).collect()));
            }
            ReplicaMessage::VerificationFailed { batch, code } => self.on_verification_failed(batch, code),
            ReplicaMessage::IsSequenceCommitted { key, producer, reply } => {
                let is_committed = self.partition(&key).is_some_and(|partition| {
                    let end = partition.high_watermark();
                    partition.log().with_producers(|producers| producers.has_sequence_below(producer, end))
                });
                let _ = reply.send(is_committed);
            }
            ReplicaMessage::DescribeProducers { key, reply } => {
                let partition = self.logs.partition_or_error(&key);
                drop(reply.send(partition.map(|partition| partition.log().producers())));
            }
            ReplicaMessage::MirrorHeartbeat { key, progress, reply } => {
                let result = self.logs.partition_or_error(&key).and_then(|partition| {
                    let recorded =
                        partition.with_leader(|leader, replica| leader.mirror.on_heartbeat(replica, progress));
                    recorded.unwrap_or(Err(ErrorCode::NotLeaderOrFollower))
                });
                let _ = reply.send(result);
            }
            ReplicaMessage::ConsumerFetch { request, reply } => respond_later(reply, request.read(self.clone())),
            ReplicaMessage::ReplicaFetch { request, reply } => respond_later(reply, request.read(self.clone())),
            ReplicaMessage::FetchResults(results) => follower::apply_fetch_results(&self.partitions, results),
            ReplicaMessage::QueryOffset { key, current_leader_epoch, query, reply } => {
                let partition = self.logs.partition_or_error(&key).map_err(PartitionError::code);
                respond_later(reply, async move {
                    match partition {
                        Ok(partition) => OffsetLookup { partition: &partition, current_leader_epoch }.run(query).await,
                        Err(error) => OffsetQueryResult::Error(error),
                    }
                });
            }
            ReplicaMessage::DeleteRecords { key, offset, max_wait, reply } => {
                let partition = self.logs.partition_or_error(&key).map_err(PartitionError::code);
                respond_later(reply, async move { partition?.delete_records(offset, max_wait).await });
            }
            ReplicaMessage::Release { key, reply } => self.notify_when_released(key, reply),
            ReplicaMessage::LogDirFailed => self.logs.on_log_dir_failed(&self.reconcile_queue),
            ReplicaMessage::Checkpoint { log_dir, reply } => drop(reply.send(self.checkpoint_state(log_dir))),
            ReplicaMessage::FindEvictable { log_dir, reply } => {
                let evictable = eviction::find_evictable(self.partitions.clone(), log_dir);
                spawn(TaskPriority::Background, async move { drop(reply.send(evictable.await)) }).detach();
            }
            ReplicaMessage::Evict { ends, reply } => {
                respond_later(reply, eviction::evict(self.partitions.clone(), ends))
            }
            ReplicaMessage::RollForEviction { log_dir, space, reply } => {
                respond_later(reply, eviction::roll_large_segments(self.partitions.clone(), log_dir, space))
            }
            ReplicaMessage::CountConsumed(consumed) => {
                for (key, bytes) in consumed {
                    self.partition(&key).inspect(|partition| partition.replica().record_consumed(bytes));
                }
            }
            ReplicaMessage::Survey { reply } => drop(reply.send(self.mover.survey())),
            ReplicaMessage::LogSizes { reply } => respond_later(reply, self.logs.clone().log_sizes()),
            ReplicaMessage::DescribeLag { offsets, reply } => {
                let lags = describe::describe_lags(self.partitions.clone(), offsets);
                spawn(TaskPriority::Background, async move { drop(reply.send(lags.await)) }).detach();
            }
            ReplicaMessage::DescribeReplicas { query, reply } => {
                let description = describe::describe_replicas(self.partitions.clone(), self.id, query);
                spawn(TaskPriority::Background, async move { drop(reply.send(description.await)) }).detach();
            }
        }
    }

    /// Records that the shard is handling produce or replication traffic, which takes priority over tiered reads.
    pub fn note_write_traffic(&self) {
        if let Some(reader) = self.hooks().remote_reader.get() {
            reader.on_live_traffic();
        }
    }

    /// Makes the replica fetchers for `leader` close their connections and open new ones.
    pub fn reconnect_fetcher(&self, leader: BrokerId) {
        self.context.fetcher_updates.reconnect(leader);
    }

    /// Returns this shard's part of the checkpoint files of the directory at position `log_dir` of `log.dirs`.
    pub fn checkpoint_state(&self, log_dir: usize) -> ShardCheckpoint {
        let entries = self.logs.checkpoint_entries(log_dir);
        // A log is opened only once its partition has a leader.
        let is_complete = self.reconcile_queue.is_caught_up_without_failures()
            && !self.logs.unopened_logs(log_dir).any(|key| self.should_host(&key));
        ShardCheckpoint { entries, is_complete }
    }

    /// Publishes the gauges of the partitions that have changed, and the sums. The server calls this periodically.
    pub async fn publish_metrics(&self) {
        self.gauges.publish_stale_partitions().await;
        self.gauges.maybe_measure_throughput().await;
        self.publish_role_gauges();
        self.cleaner.publish_gauges();
        self.gauges.publish_delays();
        self.context.producer_memory.record_usage();
        if self.id.index() == 0 {
            self.logs.publish_gauges();
        }
    }

    fn publish_role_gauges(&self) {
        let is_closed = |key: &TopicIdPartition| !self.partitions.contains(key);
        let offline = self.logs.locations.offline().into_iter().filter(is_closed).count();
        self.gauges.publish_roles(self.reconcile_queue.count_failed(is_closed) + offline);
        let is_opening = |key: &TopicIdPartition| is_closed(key) && self.target_role(key).is_assigned();
        self.gauges.publish_opening(self.reconcile_queue.count_role_changes(is_opening));
    }

    /// Returns the number of open partitions, and how many of them were leaders when they were last read.
    pub fn partition_counts(&self) -> (i64, i64) {
        (to_gauge_value(self.partitions.ordered().len()), self.gauges.leader_count())
    }
}

/// Counts the produce and fetch requests that a shard passes to itself and to other shards.
struct RouteMetrics {
    local: LocalCounter,
    cross_shard: LocalCounter,
}

impl RouteMetrics {
    fn new(requests: &Counters, shard: ShardId) -> Self {
        let counter = |route: &str| requests.with(&[&shard.index().to_string(), route]).local();
        Self { local: counter("local"), cross_shard: counter("cross_shard") }
    }

    fn record(&self, message: &ReplicaMessage, is_local: bool) {
        if let ReplicaMessage::Produce(_) | ReplicaMessage::ConsumerFetch { .. } | ReplicaMessage::ReplicaFetch { .. } =
            message
        {
            let counter = if is_local { &self.local } else { &self.cross_shard };
            counter.increment();
        }
    }
}
