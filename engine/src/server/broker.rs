//! The control thread of a broker process: startup, supervision and shutdown.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use sakia_config::BrokerConfig;
use sakia_io::sync::select::{Either, either};
use sakia_io::{OneshotSender, Receiver, Signal, TaskPriority, mailbox, oneshot, spawn, timeout};
use sakia_log::log_dir::LogDir;
use sakia_metrics::Registry;
use tracing::{error, info, warn};

use crate::cluster;
use crate::cluster::messages::ControlMessage;
use crate::cluster::{ClusterParams, pause_and_drain};
use crate::partition::bucket_state::BucketState;
use crate::remote_wal::messages::CombinerMessage;
use crate::server::error::ServerError;
use crate::server::http::StatusPage;
use crate::server::log_dir::{BrokerLogDir, MAX_CHECKPOINT_REQUESTS};
use crate::server::mailboxes::{Mailboxes, ShardMessage};
use crate::server::metrics::BrokerMetrics;
use crate::server::threads::{
    CombinerResources, ShardResources, ThreadHandles, Threads, halt, stop_combiner, stop_shards,
};
use crate::server::{BrokerStart, SHUTDOWN_TIMEOUT, serve_http, socket_addresses};
use crate::tiered_storage::TieredStorageResources;

/// Runs the broker until `stop` is raised or a fatal error occurs.
pub(super) async fn run_broker(start: BrokerStart, stop: Signal, handles: ThreadHandles) -> Result<(), ServerError> {
    let BrokerStart { config, spawner, store, registry, prefix, store_capabilities, tier } = start;
    let log_dir = BrokerLogDir::open(&config).await?;
    let listen = socket_addresses(&config.listeners)?;
    let (mailboxes, inboxes) = Mailboxes::new(config.shards, store.is_some());
    let (checkpoint, checkpoints) = mailbox::<OneshotSender<()>>(MAX_CHECKPOINT_REQUESTS);
    let applied: Arc<[Arc<AtomicI64>]> = (0..config.shards).map(|_| Arc::new(AtomicI64::new(-1))).collect();
    let metadata_index = Arc::new(AtomicI64::new(-1));
    let failure = Signal::new();
    let control = ClusterParams {
        config: config.clone(),
        inbox: inboxes.control,
        shards: mailboxes.to_shards(ShardMessage::Cluster),
        combiner: mailboxes.to_combiner(CombinerMessage::Cluster),
        applied_indexes: applied.clone(),
        metadata_index: metadata_index.clone(),
        log_dir: config.log_dir.clone(),
        directory_id: log_dir.directory,
        cluster_id: log_dir.cluster_id.clone(),
        previous_broker_epoch: log_dir.previous_epoch(),
        boot_id: log_dir.boot_id(),
        unclean_from: log_dir.state.first_unclean_broker_epoch.clone(),
        failure: failure.clone(),
        store_capabilities,
        image: Rc::default(),
    };
    let metrics = Arc::new(BrokerMetrics::new(&registry));
    let tier =
        tier.map(|store| TieredStorageResources::new(store, &config.tiered_storage, metrics.tiered_storage.clone()));
    let threads = Threads {
        spawner: &*spawner,
        config: &config,
        mailboxes: &mailboxes,
        metrics,
        bucket: BucketState::default(),
        failure: &failure,
        handles: &handles,
    };
    let log_dir_state = log_dir.state.clone();
    let shard_resources =
        ShardResources { log_dir: log_dir_state.clone(), checkpoint, listen, applied_metadata_indexes: applied, tier };
    let bucket = store.map(|store| CombinerResources { store, prefix, metadata_index });
    let result = match threads.start(inboxes.shards, &shard_resources, inboxes.combiner, bucket) {
        Ok(()) => {
            // Only the shards may hold senders for checkpoint requests, so that the queue closes when they stop.
            drop(shard_resources);
            let running = RunningBroker {
                config: config.clone(),
                mailboxes: mailboxes.clone(),
                failure: failure.clone(),
                stop,
                log_dir,
                checkpoints,
            };
            run_until_stopped(running, control, registry).await
        }
        Err(error) => Err(error),
    };
    if result.is_err() {
        halt(&mailboxes).await;
        if log_dir_state.has_failed.load(Ordering::Relaxed)
            && let Err(error) = LogDir::write_failure_marker(&log_dir_state.path).await
        {
            error!(%error, "failed to record the disk failure in the log directory");
        }
    }
    result
}

/// What the control thread holds while the broker runs.
struct RunningBroker {
    config: Arc<BrokerConfig>,
    mailboxes: Mailboxes,
    failure: Signal,
    stop: Signal,
    log_dir: BrokerLogDir,
    checkpoints: Receiver<OneshotSender<()>>,
}

async fn run_until_stopped(
    running: RunningBroker,
    control: ClusterParams,
    registry: Registry,
) -> Result<(), ServerError> {
    let RunningBroker { config, mailboxes, failure, stop, log_dir, checkpoints } = running;
    let log_dir = Rc::new(log_dir);
    if let Some((host, port)) = config.http_address.clone() {
        let (config, image) = (config.clone(), control.image.clone());
        let status: Rc<dyn Fn() -> StatusPage> = Rc::new(move || StatusPage::for_broker(&config, &image.borrow()));
        serve_http(&host, port, registry, status)?;
    }
    let interval = config.replica.checkpoint_interval;
    let checkpoint_task = spawn(
        TaskPriority::Foreground,
        log_dir.clone().run_checkpoint_loop(
            interval,
            mailboxes.to_shards(ShardMessage::Replica),
            failure.clone(),
            checkpoints,
        ),
    );
    let broker = spawn(TaskPriority::Foreground, cluster::run(control));
    if let Either::Left(()) = either(failure.wait(), stop.wait()).await {
        return Err(ServerError::Fatal);
    }
    info!("stopping");
    pause_and_drain(&mailboxes.to_shards(ShardMessage::Cluster)).await;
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
    let is_loop_stopped = log_dir.stop_checkpoint_loop(checkpoint_task).await;
    let state = stop_shards(&mailboxes).await.filter(|_| is_loop_stopped);
    stop_combiner(&mailboxes).await;
    if log_dir.state.has_failed.load(Ordering::Relaxed) {
        return Err(ServerError::LogDirFailed);
    }
    if let Err(error) = log_dir.close(state, broker_epoch).await {
        warn!(%error, "failed to record the clean shutdown; the next start will recover the logs");
    }
    info!("stopped");
    Ok(())
}
