//! A shard thread: its services, its listeners and its message loop.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_coordinator::StateBudget;
use sakia_io::{
    DescriptorBudget, Listener, OneshotSender, Receiver, Sender, Signal, TaskPriority, attribute_stall, should_yield,
    sleep, spawn, yield_now,
};
use sakia_log::ProducerBudget;
use sakia_network::acceptor::{Acceptor, AcceptorConfig};
use sakia_network::connection::{ConnectionLimits, ConnectionPlacement, ListenerInfo};
use sakia_network::connection_quotas::{ConnectionPolicy, ConnectionQuotas};
use sakia_network::handler_memory::{HandlerMemory, HandlerResources};
use sakia_network::peer::PeerConnector;
use sakia_network::request_memory::RequestMemory;
use sakia_network::response_memory::ResponseMemory;
use sakia_remote::cost::PricedStore;
use sakia_replica::coordinators::group::{GroupHost, GroupRuntime};
use sakia_replica::coordinators::lag::GroupLagMonitor;
use sakia_replica::coordinators::lag_client::LagClient;
use sakia_replica::coordinators::share::{ShareHost, ShareRuntime, ShareStateClient};
use sakia_replica::coordinators::transaction::{TransactionHost, TransactionRuntime};
use sakia_replica::metrics::cost::ReplicationCosts;
use sakia_replica::metrics::{millionths, to_gauge_value};
use sakia_replica::placement::ShardId;
use sakia_replica::replica_fetcher::ReplicaFetcherManager;
use sakia_replica::replica_manager::messages::ShardCheckpoint;
use sakia_replica::replica_manager::{ReplicaManager, ReplicaManagerOptions};
use sakia_replica::shard::ReplicationQuotas;
use sakia_replica::shard::bucket_state::BucketState;
use sakia_replica::shard::fetcher_updates::{FetcherMailboxes, FollowedLeaders};
use sakia_replica::shard::log_dir::LogDirs;
use sakia_replica::shard::upload_queue::UploadQueue;
use sakia_replica::share_fetch::{ShareFetchManager, ShareSessionCount};
use sakia_tiered::{TieredStorage, TieredStorageResources};
use sakia_wal::backup::{
    BackupStoreFactory, BackupStores, LogBackupCollector, LogBackupWriter, MetadataBackupClient, MetadataBackupWriter,
    OffsetsBackupWriter, OffsetsTrackers,
};
use sakia_wal::messages::CombinerMessage;
use sakia_wal::relay::Relay;
use sakia_wal::restore::RestoredLeaders;
use sakia_wal::{RemoteWal, upload_queue};
use tracing::error;

use super::ShutdownProgress;
use super::mailboxes::{Mailboxes, ShardMessage};
use crate::api::{ApiContext, BrokerApi, ShareServices};
use crate::server::metrics::{BrokerMetrics, ReportedState};
use crate::server::shard_metrics::{ShardState, TimeSample};

/// The maximum number of messages that a shard handles before it yields to its other tasks.
pub(super) const MESSAGES_PER_YIELD: usize = 256;

const METRICS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct ShardStart {
    pub id: ShardId,
    pub config: Arc<BrokerConfig>,
    pub inbox: Receiver<ShardMessage>,
    pub mailboxes: Mailboxes,
    pub metrics: Arc<BrokerMetrics>,
    pub log_dirs: Arc<LogDirs>,
    /// The addresses to listen on. Every shard binds all of them.
    pub listen: Vec<(SocketAddr, ListenerInfo)>,
    /// Opens the connections to other brokers.
    pub inter_broker: PeerConnector,
    /// For each log directory, requests an immediate write of its checkpoint files.
    pub checkpoint: Vec<Sender<OneshotSender<()>>>,
    /// Where the shard publishes the index of the last metadata that it has applied.
    pub applied_metadata_index: Arc<AtomicI64>,
    /// Raised after an error that must stop the broker.
    pub failure: Signal,
    /// The bucket health and upload memory accounting that the shards share with the combiner.
    pub bucket: BucketState,
    /// The usage of the broker's replication throttles.
    pub replication_quotas: ReplicationQuotas,
    /// What the replica fetchers of all shards share.
    pub followed_leaders: FollowedLeaders,
    /// The next connection ID of the broker. IDs increase, so a follower's newer connection has the higher one.
    pub next_connection_id: Arc<AtomicU64>,
    pub connection_placement: ConnectionPlacement,
    /// The usage of the client quotas and the connection quotas on all shards.
    pub connection_quotas: ConnectionQuotas,
    /// The memory budget for the requests of all shards.
    pub request_memory: RequestMemory,
    /// The memory budget for the decoded requests and the responses of all shards.
    pub handler_memory: HandlerMemory,
    /// The memory budget for the groups and transactional IDs of all shards.
    pub coordinator_memory: StateBudget,
    pub share_sessions: ShareSessionCount,
    /// The memory budget for the producer state of all shards.
    pub producer_budget: Arc<ProducerBudget>,
    /// `None` if tiered storage is disabled.
    pub tier: Option<TieredStorageResources>,
    /// `None` if the broker has no bucket.
    pub backup: Option<BackupStoreFactory>,
    /// The store whose first bucket has the backups of compacted logs. `None` if the broker has no bucket.
    pub log_backup: Option<BackupStoreFactory>,
}

/// The services of one shard. Only the server sees all of them.
struct Shard {
    replicas: Rc<ReplicaManager>,
    remote_wal: Rc<RemoteWal>,
    tiered: Option<Rc<TieredStorage>>,
    fetchers: Rc<ReplicaFetcherManager>,
    groups: Rc<GroupRuntime>,
    shares: ShareServices,
    transactions: Rc<TransactionRuntime>,
    /// Only shard 0 backs up the metadata.
    metadata_backups: Option<Rc<MetadataBackupWriter>>,
    /// `None` if backups are disabled.
    offsets_trackers: Option<OffsetsTrackers>,
    _restored_leaders: Rc<RestoredLeaders>,
    api: Rc<ApiContext>,
    acceptor: Rc<Acceptor<BrokerApi>>,
    metrics: Arc<BrokerMetrics>,
    /// This shard's own mailbox, for reporting its size.
    mailbox: Sender<ShardMessage>,
    /// The longest backlog that the shard has found in its mailbox since it last published its metrics.
    mailbox_peak: Cell<usize>,
    request_memory: RequestMemory,
    handler_resources: Rc<HandlerResources>,
}

impl Shard {
    fn new(start: &ShardStart) -> Self {
        let mailboxes = &start.mailboxes;
        let replicas = ReplicaManager::new(ReplicaManagerOptions {
            id: start.id,
            config: start.config.clone(),
            metrics: start.metrics.replicas.clone(),
            shards: mailboxes.to_shards(ShardMessage::Replica),
            control: mailboxes.control.clone(),
            log_dirs: start.log_dirs.clone(),
            checkpoint_requests: start.checkpoint.clone(),
            uploads: UploadQueue::new(mailboxes.combiner.is_some(), start.bucket.clone()),
            quotas: start.replication_quotas.clone(),
            producer_budget: start.producer_budget.clone(),
            inter_broker: start.inter_broker.clone(),
        });
        let tiered = start.tier.as_ref().map(|shared| TieredStorage::new(replicas.clone(), shared));
        let backup_stores = start.backup.as_ref().map(BackupStores::new);
        // A read replica may have no permission to write to the buckets.
        let backup_interval = if replicas.context().is_read_replica() { None } else { start.config.backup_interval };
        let backups = backup_stores.clone().zip(backup_interval);
        let remote_wal = RemoteWal::new(
            replicas.clone(),
            tiered.clone(),
            mailboxes.to_shards(ShardMessage::RemoteWal),
            mailboxes.combiner.clone(),
            backups.is_some().then(|| MetadataBackupClient(mailboxes.shards[0].map(ShardMessage::Backup))),
            start.metrics.remote_wal.clone(),
        );
        let fetchers = Rc::new(ReplicaFetcherManager::new(
            replicas.clone(),
            mailboxes.to_combiner(CombinerMessage::Download),
            start.metrics.fetcher_sent_bytes.clone(),
            start.followed_leaders.clone(),
            start.connection_placement.clone(),
        ));
        replicas.add_listener(&fetchers);
        let response_memory = ApiContext::new_response_memory(&replicas, &start.metrics.api);
        let shares = share_services(start, &replicas, response_memory.clone());
        let groups = Rc::new(GroupRuntime::new(
            GroupHost::new(
                &replicas,
                shares.state.clone(),
                start.coordinator_memory.clone(),
                &start.metrics.coordinators,
            ),
            replicas.clone(),
            mailboxes.to_shards(ShardMessage::Group),
        ));
        replicas.add_listener(&groups);
        let transactions = Rc::new(TransactionRuntime::new(
            TransactionHost::new(&replicas.config, start.coordinator_memory.clone()),
            replicas.clone(),
            mailboxes.to_shards(ShardMessage::Transaction),
        ));
        replicas.add_listener(&transactions);
        let backup_metrics = &start.metrics.backups;
        let offsets_trackers = backups.as_ref().map(|(_, interval)| {
            OffsetsTrackers::start(&replicas, groups.clone(), shares.coordinators.clone(), *interval, backup_metrics)
        });
        let metadata_backups = backups.filter(|_| start.id.index() == 0).map(|(stores, interval)| {
            let trackers = mailboxes.to_shards(ShardMessage::ChangedOffsets);
            OffsetsBackupWriter::start(&replicas, &stores, &trackers, interval, backup_metrics);
            MetadataBackupWriter::start(replicas.clone(), stores, interval, backup_metrics)
        });
        let log_stores = start.log_backup.as_ref().map(BackupStores::new);
        if let Some((stores, interval)) = log_stores.clone().zip(backup_interval) {
            if start.id.index() == 0 {
                LogBackupCollector::start(replicas.clone(), stores.clone(), interval);
            }
            LogBackupWriter::start(replicas.clone(), stores, interval, backup_metrics);
        }
        let restored_leaders = RestoredLeaders::new(replicas.clone(), remote_wal.clone(), backup_stores, log_stores);
        let relay = Relay::new(replicas.clone(), mailboxes.combiner.clone(), start.metrics.remote_wal.clone());
        replicas.add_listener(&relay);
        let api = Rc::new(ApiContext::new(
            replicas.clone(),
            (groups.clone(), shares.clone(), transactions.clone()),
            start.metrics.api.clone(),
            response_memory,
            start.connection_quotas.manager().clone(),
            tiered.as_deref(),
            relay,
        ));
        let handler_resources = Rc::new(HandlerResources::new(start.handler_memory.clone()));
        let handler = BrokerApi::new(
            api.clone(),
            handler_resources.clone(),
            start.connection_placement.clone(),
            mailboxes.to_shards(ShardMessage::Connection),
        );
        let acceptor = Acceptor::new(handler, acceptor_config(start, replicas.clone()));

        Self {
            replicas,
            remote_wal,
            tiered,
            fetchers,
            groups,
            shares,
            transactions,
            metadata_backups,
            offsets_trackers,
            _restored_leaders: restored_leaders,
            api,
            acceptor,
            metrics: start.metrics.clone(),
            mailbox: mailboxes.shards[start.id.index()].clone(),
            mailbox_peak: Cell::new(0),
            request_memory: start.request_memory.clone(),
            handler_resources,
        }
    }

    /// Spawns the tasks that run for as long as the shard does.
    fn spawn_tasks(self: &Rc<Self>, mailboxes: &Mailboxes, leaders: FollowedLeaders) {
        let senders = mailboxes.to_shards(ShardMessage::Fetcher);
        self.replicas.start(FetcherMailboxes { own_shard: self.replicas.id, senders, leaders });
        if let Some(combiner) = &mailboxes.combiner {
            upload_queue::start(&self.remote_wal, combiner.clone());
        }
        spawn(TaskPriority::Foreground, self.groups.clone().run_timer_loop()).detach();
        spawn(TaskPriority::Foreground, self.transactions.clone().run_timer_loop()).detach();
        spawn(TaskPriority::Background, self.groups.clone().run_offset_expiration_loop()).detach();
        spawn(TaskPriority::Background, self.shares.coordinators.clone().run_cleanup_loop()).detach();
        spawn(TaskPriority::Background, self.transactions.clone().run_eviction_loop()).detach();
        spawn(TaskPriority::Background, self.clone().run_metrics_loop()).detach();
        let lag_monitor =
            GroupLagMonitor::new(self.groups.clone(), self.shares.lags.clone(), self.metrics.group_lag.clone());
        spawn(TaskPriority::Background, lag_monitor.run()).detach();
        if let Some(tiered) = &self.tiered {
            tiered.start();
        }
    }

    /// Periodically updates the gauges of this shard. Shard 0 also reports the state of the broker.
    async fn run_metrics_loop(self: Rc<Self>) {
        let metrics = &self.metrics.server;
        let shard = self.replicas.id.index();
        let label = shard.to_string();
        let mut previous = TimeSample::take();
        let mut costs = ReplicationCosts::new(PricedStore::Network);
        loop {
            self.replicas.publish_metrics().await;
            self.api.publish_metrics().await;
            self.shares.leaders.publish_metrics().await;
            self.groups.publish_metrics(&self.metrics.coordinators, &label);
            self.transactions.publish_metrics(&self.metrics.coordinators, &label);
            metrics.mailbox_size.with(&[&label]).set(to_gauge_value(self.mailbox.len()));
            let sample = TimeSample::take();
            let times = sample.since(&std::mem::replace(&mut previous, sample));
            let state = self.state();
            self.resize_caches(state.memory.iter().map(|(_, bytes)| bytes).sum());
            self.metrics.shards.publish(&label, times, &state);
            if let Some(ratio) = times.idle_ratio() {
                for family in &metrics.idle {
                    family.with(&[&label]).set(millionths(ratio));
                }
            }
            if shard == 0 {
                self.publish_costs(&mut costs);
                metrics.request_memory_used.set(to_gauge_value(self.request_memory.used_bytes()));
                let state = match self.replicas.metadata().unfenced_broker_epoch() {
                    _ if self.replicas.context().lifecycle.is_shutting_down() => ReportedState::ShuttingDown,
                    Some(_) => ReportedState::Running,
                    None => ReportedState::Starting,
                };
                metrics.state.set(state as i64);
            }
            sleep(METRICS_INTERVAL).await;
        }
    }

    /// Lets the caches borrow from the memory that is unused. All pools of the shard together hold `total_bytes`.
    fn resize_caches(&self, total_bytes: usize) {
        let context = self.replicas.context();
        let shards = self.replicas.placement.shard_count();
        let cached_bytes = context.read_cache.in_use() + self.tiered.as_ref().map_or(0, |tiered| tiered.cached_bytes());
        // One shard may hold all producer state of the broker, so every shard gives way to it.
        let own_bytes = total_bytes.saturating_sub(cached_bytes + context.producer_memory.in_use());
        let used_bytes =
            own_bytes + context.tail_memory.spare_bytes() + context.producer_memory.in_use_by_broker() / shards;
        let memory = &self.replicas.config.memory;
        let [local_bytes, tiered_bytes] = memory.cache_capacities(shards, used_bytes, self.tiered.is_some());
        context.read_cache.set_capacity(local_bytes);
        if let Some(tiered) = &self.tiered {
            tiered.set_cache_capacity(tiered_bytes);
        }
    }

    /// Prices the cross-zone traffic of a broker that has no combiner to do that.
    fn publish_costs(&self, costs: &mut ReplicationCosts) {
        let metrics = &self.metrics.remote_wal.cost;
        let config = self.replicas.current_config();
        metrics.publish_tracking(&config);
        if !self.replicas.context().uploads.is_enabled() {
            costs.publish(metrics, &config.wal.prices, &metrics.network_usage());
        }
    }

    /// Reads the values of the shard's gauges, and starts a new period for the peak of the mailbox.
    fn state(&self) -> ShardState {
        let (partitions, leaders) = self.replicas.partition_counts();
        let mut memory = self.replicas.context().memory_in_use().to_vec();
        memory.extend([
            ("tiered_cache", self.tiered.as_ref().map_or(0, |tiered| tiered.cached_bytes())),
            ("requests", self.request_memory.used_bytes_of_shard()),
            ("handlers", self.handler_resources.used_bytes()),
            ("fetch_sessions", self.api.fetch_session_bytes_in_use()),
            ("responses", self.api.response_bytes_in_use()),
        ]);
        ShardState {
            is_pinned: self.replicas.config.shard_cpus.of_shard(self.replicas.id.index()).is_some(),
            partitions,
            leaders,
            mailbox_peak: self.mailbox_peak.take(),
            memory,
        }
    }

    /// Dispatches messages in order, and yields between them if they take long. Returns `Some` if one stops the shard.
    async fn dispatch_all(&self, messages: &mut Vec<ShardMessage>) -> Option<StopMode> {
        for message in messages.drain(..) {
            let kind = message.kind();
            if let Some(mode) = self.dispatch(message) {
                return Some(mode);
            }
            if should_yield() {
                attribute_stall(|| format!("a message for {kind}"));
                yield_now().await;
            }
        }
        None
    }

    /// Passes a message to its service without waiting. Returns `Some` if the message stops the shard.
    fn dispatch(&self, message: ShardMessage) -> Option<StopMode> {
        match message {
            ShardMessage::Replica(message) => self.replicas.handle(message),
            ShardMessage::Cluster(update) => self.replicas.apply_cluster_update(update),
            ShardMessage::RemoteWal(message) => self.remote_wal.handle(message),
            ShardMessage::Fetcher(update) => self.fetchers.handle(update),
            ShardMessage::Connection(moved) => {
                let (connection, state) = moved.attach(&self.api);
                self.acceptor.attach(connection, state);
            }
            ShardMessage::Group(request) => self.groups.handle(request),
            ShardMessage::ShareState(request) => self.shares.coordinators.handle(request),
            ShardMessage::ShareFetch(message) => self.shares.leaders.handle(*message),
            ShardMessage::Transaction(request) => self.transactions.handle(request),
            ShardMessage::Backup(request) => {
                let backups = self.metadata_backups.as_ref().expect("only a broker that writes backups requests them");
                backups.handle(request);
            }
            ShardMessage::ChangedOffsets(request) => {
                let trackers = self.offsets_trackers.as_ref().expect("only a broker that writes backups collects them");
                trackers.handle(request);
            }
            ShardMessage::Stop { progress, reply } => return Some(StopMode::Clean(progress, reply)),
            ShardMessage::Halt => return Some(StopMode::Immediate),
        }
        None
    }
}

pub(super) async fn run(start: ShardStart) {
    let shard = Rc::new(Shard::new(&start));
    let reconciling =
        spawn(TaskPriority::Foreground, shard.replicas.clone().run_reconcile_loop(start.applied_metadata_index));
    shard.spawn_tasks(&start.mailboxes, start.followed_leaders);
    for (address, info) in start.listen {
        match Listener::bind(address) {
            Ok(listener) => spawn(TaskPriority::Foreground, shard.acceptor.clone().run(listener, info)).detach(),
            Err(error) => {
                error!(listener = info.name, %address, %error, "failed to bind listener");
                start.failure.raise();
            }
        }
    }
    let mut inbox = start.inbox;
    let mut messages = Vec::new();
    let mode = loop {
        if inbox.recv_many(&mut messages, MESSAGES_PER_YIELD).await == 0 {
            break StopMode::Immediate;
        }
        // A smaller batch has emptied the mailbox, which saves locking it again.
        let remaining = if messages.len() == MESSAGES_PER_YIELD { shard.mailbox.len() } else { 0 };
        shard.mailbox_peak.update(|peak| peak.max(messages.len() + remaining));
        if let Some(mode) = shard.dispatch_all(&mut messages).await {
            break mode;
        }
    };
    if let StopMode::Clean(progress, reply) = mode {
        shard.fetchers.stop();
        shard.replicas.close(reconciling, &progress).await;
        let log_dirs = 0..start.log_dirs.all().len();
        let _ = reply.send(log_dirs.map(|log_dir| shard.replicas.checkpoint_state(log_dir)).collect());
    }
}

fn share_services(
    start: &ShardStart,
    replicas: &Rc<ReplicaManager>,
    response_memory: Rc<ResponseMemory>,
) -> ShareServices {
    let host = ShareHost::new(replicas.clone(), start.coordinator_memory.clone());
    let coordinators =
        Rc::new(ShareRuntime::new(host, replicas.clone(), start.mailboxes.to_shards(ShardMessage::ShareState)));
    replicas.add_listener(&coordinators);
    let state = Rc::new(ShareStateClient::new(coordinators.clone()));
    let leaders = Rc::new(ShareFetchManager::new(
        replicas.clone(),
        state.clone(),
        start.mailboxes.to_shards(ShardMessage::ShareFetch),
        start.share_sessions.clone(),
        (start.coordinator_memory.clone(), response_memory),
        start.metrics.share_groups.clone(),
    ));
    let lags = Rc::new(LagClient::new(replicas.clone(), start.metrics.control_bytes.clone()));
    ShareServices { coordinators, state, leaders, lags }
}

fn acceptor_config(start: &ShardStart, replicas: Rc<ReplicaManager>) -> AcceptorConfig {
    let config = &start.config;
    AcceptorConfig {
        limits: ConnectionLimits {
            max_request_bytes: config.max_request_bytes,
            idle_timeout: config.connection_idle_timeout,
            authentication_timeout: config.authentication_timeout,
        },
        request_memory: start.request_memory.clone(),
        connection_policy: connection_policy(replicas),
        connection_quotas: start.connection_quotas.clone(),
        next_connection_id: start.next_connection_id.clone(),
        metrics: Some(start.metrics.api.sockets.connections(&start.id.index().to_string())),
    }
}

/// Returns a function that reads the current connection limits. Like the static `max.connections`, a dynamic one is
/// capped by the open file limit.
fn connection_policy(replicas: Rc<ReplicaManager>) -> Box<dyn Fn() -> ConnectionPolicy> {
    let budget = DescriptorBudget::of_process();
    Box::new(move || {
        let config = replicas.current_config();
        ConnectionPolicy {
            max_connections: config.max_connections.min(budget.connections),
            max_connections_with_protected: budget.connections + budget.inter_broker_connections,
            protected_listener: (config.listeners.len() > 1).then(|| config.inter_broker_listener.clone()),
            config: config.connection_quotas.clone(),
            client_quotas: replicas.with_image(|image| image.client_quotas.clone()),
        }
    })
}

enum StopMode {
    /// The shard closes its logs and responds with its final checkpoint entries.
    Clean(ShutdownProgress, OneshotSender<Vec<ShardCheckpoint>>),
    /// The shard stops without closing its logs, as in a crash.
    Immediate,
}
