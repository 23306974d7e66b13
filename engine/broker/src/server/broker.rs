//! The control thread of a broker process: startup, supervision and shutdown.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use sakia_coordinator::StateBudget;
use sakia_io::sync::select::{Either, either};
use sakia_io::{OneshotSender, Receiver, Signal, TaskPriority, mailbox, spawn, timeout};
use sakia_log::ProducerBudget;
use sakia_network::connection::ConnectionPlacement;
use sakia_network::connection_quotas::ConnectionQuotas;
use sakia_network::handler_memory::HandlerMemory;
use sakia_network::node_security::NodeSecurity;
use sakia_network::request_memory::RequestMemory;
use sakia_replica::cluster;
use sakia_replica::cluster::messages::ControlMessage;
use sakia_replica::cluster::placement::HandoffLock;
use sakia_replica::cluster::stores::{FencedStore, MonitoredStore, StoreMonitor};
use sakia_replica::cluster::{ClusterParams, pause_and_drain};
use sakia_replica::placement::ShardId;
use sakia_replica::shard::ReplicationQuotas;
use sakia_replica::shard::bucket_state::BucketState;
use sakia_replica::shard::fetcher_updates::FollowedLeaders;
use sakia_replica::share_fetch::ShareSessionCount;
use sakia_security::quota::QuotaManager;
use sakia_tiered::{TieredStorageResources, TieredStoreFactory};
use sakia_wal::backup::BackupStoreFactory;
use sakia_wal::combiner::CombinerArgs;
use sakia_wal::messages::CombinerMessage;
use tracing::{info, warn};

use crate::server::error::ServerError;
use crate::server::log_dir::{BrokerLogDir, MAX_CHECKPOINT_REQUESTS};
use crate::server::log_dirs::{self, OpenedLogDirs};
use crate::server::mailboxes::{Mailboxes, ShardMessage};
use crate::server::metrics::BrokerMetrics;
use crate::server::shard::ShardStart;
use crate::server::status::{BrokerPhase, BrokerStatus};
use crate::server::threads::{self, halt, stop_combiner, stop_shards};
use crate::server::{BrokerStart, Process, SHUTDOWN_TIMEOUT, StoreFactory, socket_address, start_monitoring};

/// Runs the broker until the process is stopped or a fatal error occurs.
pub(super) async fn run_broker(start: BrokerStart, process: Process) -> Result<(), ServerError> {
    let failure = Signal::new();
    let security = NodeSecurity::load(&start.config.security, &start.registry).await?;
    let status = BrokerStatus::new(&start.config);
    start_monitoring(&start.config, &security, start.registry.clone(), status.clone())?;
    super::version_check::check(&start.config).await?;
    let log_dirs = log_dirs::open(&start.config, failure.clone()).await?;
    run_on_log_dirs(start, OpenedNode { security, status, log_dirs, failure }, process).await
}

/// What a process sets up before the threads of its broker start.
pub(super) struct OpenedNode {
    pub(super) security: NodeSecurity,
    pub(super) status: Rc<BrokerStatus>,
    pub(super) log_dirs: OpenedLogDirs,
    /// Raising this signal stops the broker immediately.
    pub(super) failure: Signal,
}

/// Like [`run_broker`], with credentials that are loaded and log directories that are open already.
pub(super) async fn run_on_log_dirs(start: BrokerStart, node: OpenedNode, process: Process) -> Result<(), ServerError> {
    let BrokerStart { config, spawner, store, registry, prefix, store_capabilities, tier } = start;
    let OpenedNode { security, status, log_dirs, failure } = node;
    let _reloading = security.watch_stores();
    let _rotating = security.watch_credentials(process.credentials.clone());
    let listen =
        config.listeners.iter().map(|listener| Ok((socket_address(listener)?, security.listener(&listener.name))));
    let listen = listen.collect::<Result<Vec<_>, ServerError>>()?;
    let (mailboxes, inboxes) = Mailboxes::new(config.shards, store.is_some());
    let (checkpoint, checkpoints): (Vec<_>, Vec<_>) =
        config.log_dirs.iter().map(|_| mailbox::<OneshotSender<()>>(MAX_CHECKPOINT_REQUESTS)).unzip();
    // A directory that could not be opened serves no checkpoint requests.
    let is_locked = |index| log_dirs.locked.iter().any(|log_dir| log_dir.index == index);
    let checkpoints = checkpoints.into_iter().enumerate().filter(|(index, _)| is_locked(*index));
    let checkpoints: Vec<_> = checkpoints.map(|(_, requests)| requests).collect();

    let metrics = Arc::new(BrokerMetrics::new(&registry));

    let mut monitored = store.as_ref().map_or_else(Vec::new, |open| MonitoredStore::wal(&config, &open(), &prefix));
    let buckets: Vec<_> = monitored.iter().map(|bucket| bucket.handle.clone()).collect();
    let store = store.map(|open| -> StoreFactory {
        let handles = buckets.clone();
        Arc::new(move || open().into_iter().zip(&handles).map(|(store, it)| FencedStore::wrap(store, it)).collect())
    });
    let wal = if config.wal.enabled { store.as_ref() } else { None };
    let mut tiered_backup = None;
    let wal_backup = wal.map(|open| BackupStoreFactory::for_wal(open.clone(), buckets.clone(), &prefix));
    let tier = tier.map(|TieredStoreFactory { open, prefix }| {
        let store = MonitoredStore::tiered(&config, &*open(), &prefix);
        let handle = store.handle.clone();
        let fence = handle.clone();
        let factory = TieredStoreFactory { open: Arc::new(move || FencedStore::wrap(open(), &fence)), prefix };
        monitored.push(store);
        tiered_backup = Some(BackupStoreFactory::for_tiered_storage(factory.clone(), handle.clone()));
        TieredStorageResources::new(factory, handle, &config.tiered_storage, metrics.tiered_storage.clone())
    });
    // Compacted logs are large and are not renewed, so they prefer the store that is meant for keeping records.
    let log_backup = tiered_backup.clone().or_else(|| wal_backup.clone());
    let backup = wal_backup.or(tiered_backup);

    let bucket_state = BucketState::default();
    let control = ClusterParams {
        config: config.clone(),
        security: security.clone(),
        inbox: inboxes.control,
        shards: mailboxes.to_shards(ShardMessage::Cluster),
        combiner: mailboxes.to_combiner(CombinerMessage::Cluster),
        applied_indexes: status.applied_indexes.clone(),
        metadata_index: status.published_index.clone(),
        log_dirs: log_dirs.shared.clone(),
        cluster_id: log_dirs.cluster_id,
        previous_broker_epoch: log_dirs.previous_epoch,
        boot_id: log_dirs.boot_id,
        failure: failure.clone(),
        store_capabilities,
        store_monitor: StoreMonitor::new(monitored, bucket_state.clone(), metrics.stores.clone()),
        image: status.image.clone(),
        is_stalled: status.is_stalled.clone(),
        handoff_lock: HandoffLock::default(),
        placement_metrics: metrics.placement.clone(),
        registry: registry.clone(),
    };
    let next_connection_id = Arc::new(AtomicU64::new(1));
    let quotas = QuotaManager::new(config.quota_window, metrics.api.quotas.clone());
    let connection_quotas =
        ConnectionQuotas::new(Arc::new(quotas)).with_gauge(registry.limits().gauge("max.connections"));
    let request_memory = RequestMemory::new(config.memory.request_bytes);
    let share_sessions = ShareSessionCount::default();
    let coordinator_memory =
        StateBudget::new(config.memory.coordinator_bytes, registry.limits().gauge("memory.coordinator.bytes"));
    let handler_memory =
        HandlerMemory::new(config.memory.handler_bytes, config.memory.request_elements_max, registry.limits());
    let producer_budget = ProducerBudget::new(
        config.memory.client_state_bytes / 4 * 3,
        config.memory.tail_bytes,
        registry.limits().gauge("memory.budget.bytes (producer state)"),
    );
    let replication_quotas = ReplicationQuotas::default();
    let followed_leaders = FollowedLeaders::default();
    let connection_placements = ConnectionPlacement::for_shards(config.shards);
    let shards = inboxes.shards.into_iter().enumerate().map(|(number, inbox)| ShardStart {
        id: ShardId::new(number),
        config: config.clone(),
        inbox,
        mailboxes: mailboxes.clone(),
        metrics: metrics.clone(),
        log_dirs: log_dirs.shared.clone(),
        checkpoint: checkpoint.clone(),
        listen: listen.clone(),
        inter_broker: security.inter_broker().clone(),
        applied_metadata_index: status.applied_indexes[number].clone(),
        failure: failure.clone(),
        bucket: bucket_state.clone(),
        replication_quotas: replication_quotas.clone(),
        followed_leaders: followed_leaders.clone(),
        next_connection_id: next_connection_id.clone(),
        connection_placement: connection_placements[number].clone(),
        connection_quotas: connection_quotas.clone(),
        request_memory: request_memory.for_shard(),
        handler_memory: handler_memory.clone(),
        coordinator_memory: coordinator_memory.clone(),
        share_sessions: share_sessions.clone(),
        producer_budget: producer_budget.clone(),
        tier: tier.clone(),
        backup: backup.clone(),
        log_backup: log_backup.clone(),
    });
    let shards = shards.collect();
    // Only the shards may hold senders for checkpoint requests, so that the queue closes when they stop.
    drop(checkpoint);
    let combiner = CombinerArgs {
        config: config.clone(),
        inbox: inboxes.combiner,
        shards: mailboxes.to_shards(ShardMessage::RemoteWal),
        control: mailboxes.control.clone(),
        metrics: metrics.remote_wal.clone(),
        metadata_index: status.published_index.clone(),
        prefix,
        buckets,
        bucket_state,
    };
    let result = match threads::start_all(&*spawner, &process.threads, shards, Some(combiner).zip(store)) {
        Ok(()) => {
            for log_dir in &log_dirs.locked {
                let log_dir = log_dir.clone();
                let metrics = metrics.clone();
                let sample = async move { metrics.log_dirs.run_sample_loop(log_dir.state()).await };
                spawn(TaskPriority::Background, sample).detach();
            }
            let log_dirs = log_dirs.locked.iter().cloned().zip(checkpoints).collect();
            run_until_stopped(control, log_dirs, &mailboxes, &status, &process).await
        }
        Err(error) => Err(error),
    };
    if result.is_err() {
        halt(&mailboxes).await;
        for log_dir in &log_dirs.locked {
            log_dir.record_failure().await;
        }
    }
    result
}

/// Runs the control thread's tasks, and then shuts the broker down. `log_dirs` has the locked log directories, each
/// with the requests for its checkpoints.
async fn run_until_stopped(
    control: ClusterParams,
    log_dirs: Vec<(Rc<BrokerLogDir>, Receiver<OneshotSender<()>>)>,
    mailboxes: &Mailboxes,
    status: &BrokerStatus,
    process: &Process,
) -> Result<(), ServerError> {
    let failure = control.failure.clone();
    let shared_log_dirs = control.log_dirs.clone();
    status.phase.set(BrokerPhase::Running);
    let config = control.config.clone();
    let handoff_lock = control.handoff_lock.clone();
    let start_task = |(log_dir, requests): (Rc<BrokerLogDir>, _)| {
        let shards = mailboxes.to_shards(ShardMessage::Replica);
        let task = log_dir.clone().run(config.clone(), shards, requests, handoff_lock.clone());
        (log_dir, spawn(TaskPriority::Foreground, task))
    };
    let log_dir_tasks: Vec<_> = log_dirs.into_iter().map(start_task).collect();
    let broker = spawn(TaskPriority::Foreground, cluster::run(control));
    let cause = either(failure.wait(), process.stop.wait()).await;
    status.phase.set(BrokerPhase::ShuttingDown);
    if let Either::Left(()) = cause {
        return Err(ServerError::Fatal);
    }
    info!("stopping");
    pause_and_drain(&mailboxes.to_shards(ShardMessage::Cluster), &handoff_lock).await;
    // The controller moves leadership away first, while this broker still serves requests.
    let shutdown = mailboxes.control.request(|reply| ControlMessage::Shutdown { reply });
    if timeout(SHUTDOWN_TIMEOUT, shutdown).await.is_err() {
        warn!("timed out waiting for the controller to complete the controlled shutdown");
    }
    let broker_epoch = timeout(SHUTDOWN_TIMEOUT, broker).await.map_or(None, |stopped| stopped.broker_epoch);
    let mut log_dirs = Vec::new();
    for (log_dir, task) in log_dir_tasks {
        let is_loop_stopped = log_dir.stop_checkpoint_loop(task).await;
        log_dirs.push((log_dir, is_loop_stopped));
    }
    // A shard begins no handoff after `pause_and_drain`, so this waits at most for one that had already begun.
    let _no_handoff = handoff_lock.prevent_handoff().await;
    let states = stop_shards(mailboxes, &shared_log_dirs, &process.progress).await;
    stop_combiner(mailboxes).await;
    if log_dirs.iter().all(|(log_dir, _)| log_dir.state().has_failed()) {
        return Err(ServerError::LogDirFailed);
    }
    for (log_dir, is_loop_stopped) in log_dirs {
        if log_dir.state().has_failed() {
            log_dir.record_failure().await;
        } else if is_loop_stopped
            && let Some(states) = &states
            && let Err(error) = log_dir.close(&states[log_dir.index], broker_epoch).await
        {
            let log_dir = log_dir.state().path.display();
            warn!(%log_dir, %error, "failed to record the clean shutdown; the next start will recover the logs");
        }
    }
    Ok(())
}
