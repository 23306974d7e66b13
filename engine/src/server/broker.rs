//! The control thread of a broker process: startup, supervision and shutdown.

use std::rc::Rc;
use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_io::sync::select::{Either, either};
use sakia_io::{OneshotSender, Receiver, Signal, Task, TaskPriority, mailbox, oneshot, spawn, timeout};
use sakia_network::node_security::NodeSecurity;
use tracing::{info, warn};

use crate::backup::BackupStoreFactory;
use crate::cluster;
use crate::cluster::messages::ControlMessage;
use crate::cluster::placement::HandoffLock;
use crate::cluster::stores::{MonitoredStore, StoreHandle, StoreMonitor};
use crate::cluster::{ClusterParams, pause_and_drain};
use crate::remote_wal::messages::CombinerMessage;
use crate::server::error::ServerError;
use crate::server::log_dir::{BrokerLogDir, MAX_CHECKPOINT_REQUESTS};
use crate::server::log_dirs::{self, OpenedLogDirs};
use crate::server::mailboxes::{Mailboxes, ShardMessage};
use crate::server::metrics::BrokerMetrics;
use crate::server::status::{BrokerPhase, BrokerStatus};
use crate::server::threads::{
    CombinerResources, ShardResources, ThreadHandles, Threads, halt, stop_combiner, stop_shards,
};
use crate::server::{BrokerStart, SHUTDOWN_TIMEOUT, ShutdownProgress, StoreFactory, serve_http, socket_address};
use crate::shard::bucket_state::BucketState;
use crate::tiered_storage::{TieredStorageResources, TieredStoreFactory};

/// Runs the broker until `stop` is raised or a fatal error occurs.
pub(super) async fn run_broker(
    start: BrokerStart,
    stop: Signal,
    handles: ThreadHandles,
    progress: ShutdownProgress,
) -> Result<(), ServerError> {
    let failure = Signal::new();
    let security = NodeSecurity::load(&start.config.security, &start.registry).await?;
    let status = BrokerStatus::new(&start.config);
    serve_http(&start.config, &security, start.registry.clone(), status.clone())?;
    let log_dirs = log_dirs::open(&start.config, failure.clone()).await?;
    run_on_log_dirs(start, OpenedNode { security, status, log_dirs, failure }, stop, handles, progress).await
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
pub(super) async fn run_on_log_dirs(
    start: BrokerStart,
    node: OpenedNode,
    stop: Signal,
    handles: ThreadHandles,
    progress: ShutdownProgress,
) -> Result<(), ServerError> {
    let BrokerStart { config, spawner, store, registry, prefix, store_capabilities, tier } = start;
    let OpenedNode { security, status, log_dirs, failure } = node;
    let _reloading = security.watch_stores();
    let listen =
        config.listeners.iter().map(|listener| Ok((socket_address(listener)?, security.listener(&listener.name))));
    let listen = listen.collect::<Result<_, ServerError>>()?;
    let (mailboxes, inboxes) = Mailboxes::new(config.shards, store.is_some());
    let (checkpoint, checkpoints): (Vec<_>, Vec<_>) =
        config.log_dirs.iter().map(|_| mailbox::<OneshotSender<()>>(MAX_CHECKPOINT_REQUESTS)).unzip();
    // A directory that could not be opened serves no checkpoint requests.
    let is_locked = |index| log_dirs.locked.iter().any(|log_dir| log_dir.index == index);
    let checkpoints = checkpoints.into_iter().enumerate().filter(|(index, _)| is_locked(*index));
    let checkpoints: Vec<_> = checkpoints.map(|(_, requests)| requests).collect();
    let (applied, metadata_index) = (status.applied_indexes.clone(), status.published_index.clone());
    let metrics = Arc::new(BrokerMetrics::new(&registry));
    let _sampling = start_history(&config, &metrics);
    let Stores { monitored, buckets, tier, backup } = Stores::open(&config, store.as_ref(), &prefix, tier, &metrics);
    let bucket_state = BucketState::default();
    let control = ClusterParams {
        config: config.clone(),
        security: security.clone(),
        inbox: inboxes.control,
        shards: mailboxes.to_shards(ShardMessage::Cluster),
        combiner: mailboxes.to_combiner(CombinerMessage::Cluster),
        applied_indexes: applied.clone(),
        metadata_index: metadata_index.clone(),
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
    };
    let threads = Threads {
        spawner: &*spawner,
        config: &config,
        mailboxes: &mailboxes,
        metrics,
        bucket: bucket_state,
        failure: &failure,
        handles: &handles,
    };
    let shard_resources = ShardResources {
        log_dirs: log_dirs.shared,
        checkpoint,
        listen,
        inter_broker: security.inter_broker().clone(),
        applied_metadata_indexes: applied,
        tier,
        backup,
    };
    let bucket = store.map(|store| CombinerResources { store, buckets, prefix, metadata_index });
    let result = match threads.start(inboxes.shards, &shard_resources, inboxes.combiner, bucket) {
        Ok(()) => {
            // Only the shards may hold senders for checkpoint requests, so that the queue closes when they stop.
            drop(shard_resources);
            let running = RunningBroker {
                config: config.clone(),
                mailboxes: mailboxes.clone(),
                failure: failure.clone(),
                stop,
                progress,
                log_dirs: log_dirs.locked.iter().cloned().zip(checkpoints).collect(),
            };
            run_until_stopped(running, control, &status).await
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

/// Starts the task that records the history of the metrics. Without an HTTP listener, a broker is probably not part
/// of a cluster with a console, so its history begins with the first request for it.
fn start_history(config: &BrokerConfig, metrics: &BrokerMetrics) -> Task<()> {
    let history = metrics.api.history.clone();
    if config.http_address.is_some() {
        history.enable();
    }
    spawn(TaskPriority::Background, history.run_sampling_loop())
}

/// The broker's object stores, in the forms in which its threads use them.
struct Stores {
    monitored: Vec<MonitoredStore>,
    buckets: Vec<StoreHandle>,
    tier: Option<TieredStorageResources>,
    /// The WAL buckets, or else tiered storage.
    backup: Option<BackupStoreFactory>,
}

impl Stores {
    fn open(
        config: &BrokerConfig,
        wal: Option<&StoreFactory>,
        prefix: &str,
        tier: Option<TieredStoreFactory>,
        metrics: &BrokerMetrics,
    ) -> Self {
        let mut monitored = wal.map_or_else(Vec::new, |open| MonitoredStore::wal(config, &open(), prefix));
        let buckets: Vec<_> = monitored.iter().map(|bucket| bucket.handle.clone()).collect();
        let wal = wal.filter(|_| config.wal.enabled);
        let mut backup = wal.map(|open| BackupStoreFactory::for_wal(open.clone(), buckets.clone(), prefix));
        let tier = tier.map(|factory| {
            let store = MonitoredStore::tiered(config, &*(factory.open)(), &factory.prefix);
            let handle = store.handle.clone();
            monitored.push(store);
            backup.get_or_insert_with(|| BackupStoreFactory::for_tiered_storage(factory.clone(), handle.clone()));
            TieredStorageResources::new(factory, handle, &config.tiered_storage, metrics.tiered_storage.clone())
        });
        Self { monitored, buckets, tier, backup }
    }
}

/// What the control thread holds while the broker runs.
struct RunningBroker {
    config: Arc<BrokerConfig>,
    mailboxes: Mailboxes,
    failure: Signal,
    stop: Signal,
    progress: ShutdownProgress,
    /// The locked log directories, each with the requests for its checkpoints.
    log_dirs: Vec<(Rc<BrokerLogDir>, Receiver<OneshotSender<()>>)>,
}

async fn run_until_stopped(
    running: RunningBroker,
    control: ClusterParams,
    status: &BrokerStatus,
) -> Result<(), ServerError> {
    let RunningBroker { config, mailboxes, failure, stop, progress, log_dirs } = running;
    let shared_log_dirs = control.log_dirs.clone();
    status.phase.set(BrokerPhase::Running);
    let (interval, handoff_lock) = (config.replica.checkpoint_interval, control.handoff_lock.clone());
    let start_task = |(log_dir, requests): (Rc<BrokerLogDir>, _)| {
        let task =
            log_dir.clone().run(interval, mailboxes.to_shards(ShardMessage::Replica), requests, handoff_lock.clone());
        (log_dir, spawn(TaskPriority::Foreground, task))
    };
    let log_dir_tasks: Vec<_> = log_dirs.into_iter().map(start_task).collect();
    let broker = spawn(TaskPriority::Foreground, cluster::run(control));
    let cause = either(failure.wait(), stop.wait()).await;
    status.phase.set(BrokerPhase::ShuttingDown);
    if let Either::Left(()) = cause {
        return Err(ServerError::Fatal);
    }
    info!("stopping");
    pause_and_drain(&mailboxes.to_shards(ShardMessage::Cluster), &handoff_lock).await;
    // The controller moves leadership away first, while this broker still serves requests.
    let (reply, response) = oneshot();
    let shutdown = async {
        let _ = mailboxes.control.send(ControlMessage::Shutdown { reply }).await;
        response.await
    };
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
    let mut states = stop_shards(&mailboxes, &shared_log_dirs, &progress).await;
    stop_combiner(&mailboxes).await;
    if log_dirs.iter().all(|(log_dir, _)| log_dir.state().has_failed()) {
        return Err(ServerError::LogDirFailed);
    }
    for (log_dir, is_loop_stopped) in log_dirs {
        let state =
            states.as_mut().filter(|_| is_loop_stopped).map(|states| std::mem::take(&mut states[log_dir.index]));
        if log_dir.state().has_failed() {
            log_dir.record_failure().await;
        } else if let Err(error) = log_dir.close(state, broker_epoch).await {
            let log_dir = log_dir.state().path.display();
            warn!(%log_dir, %error, "failed to record the clean shutdown; the next start will recover the logs");
        }
    }
    Ok(())
}
