//! The control thread of a broker process: startup, supervision and shutdown.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use sakia_config::Settings;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Class, Receiver, Reply, Signal, mailbox, oneshot, spawn, timeout};
use sakia_log::folder::DataFolder;
use sakia_metrics::Registry;
use tracing::{error, info, warn};

use crate::cluster;
use crate::cluster::messages::ControlMessage;
use crate::cluster::{BrokerControl, hand_over};
use crate::partition::bucket_state::BucketState;
use crate::remote_wal::messages::CombinerMessage;
use crate::server::error::ServerError;
use crate::server::http::StatusPage;
use crate::server::log_dir::{LogDir, MAX_CHECKPOINT_REQUESTS};
use crate::server::mailboxes::{Mailboxes, ShardMessage};
use crate::server::metrics::BrokerMetrics;
use crate::server::threads::{
    CombinerResources, ShardResources, ThreadHandles, Threads, halt, stop_combiner, stop_shards,
};
use crate::server::{BrokerStart, SHUTDOWN_TIMEOUT, serve_http, socket_addresses};
use crate::tiered_storage::SharedTier;

/// Runs the broker until `stop` is raised or a fatal error occurs.
pub(super) async fn run_broker(start: BrokerStart, stop: Signal, handles: ThreadHandles) -> Result<(), ServerError> {
    let BrokerStart { settings, spawner, store, registry, prefix, confirming, tier } = start;
    let log_dir = LogDir::open(&settings).await?;
    let listen = socket_addresses(&settings.listeners)?;
    let (mailboxes, inboxes) = Mailboxes::new(settings.shards, store.is_some());
    let (checkpoint, checkpoints) = mailbox::<Reply<()>>(MAX_CHECKPOINT_REQUESTS);
    let applied: Arc<[Arc<AtomicI64>]> = (0..settings.shards).map(|_| Arc::new(AtomicI64::new(-1))).collect();
    let metadata_index = Arc::new(AtomicI64::new(-1));
    let failure = Signal::new();
    let control = BrokerControl {
        settings: settings.clone(),
        inbox: inboxes.control,
        shards: mailboxes.to_shards(ShardMessage::Cluster),
        combiner: mailboxes.to_combiner(CombinerMessage::Cluster),
        applied: applied.clone(),
        metadata_index: metadata_index.clone(),
        folder: settings.folder.clone(),
        directory: log_dir.directory,
        cluster_id: log_dir.cluster_id.clone(),
        previous_broker_epoch: log_dir.previous_epoch(),
        boot_id: log_dir.boot_id(),
        unclean_from: log_dir.state.unclean_from.clone(),
        failure: failure.clone(),
        confirming,
        image: Rc::default(),
    };
    let metrics = Arc::new(BrokerMetrics::new(&registry));
    let tier = tier.map(|store| SharedTier::new(store, &settings.tier, metrics.tiered_storage.clone()));
    let threads = Threads {
        spawner: &*spawner,
        settings: &settings,
        mailboxes: &mailboxes,
        metrics,
        bucket: BucketState::default(),
        failure: &failure,
        handles: &handles,
    };
    let folder = log_dir.state.clone();
    let shard_resources = ShardResources { folder: folder.clone(), checkpoint, listen, applied, tier };
    let bucket = store.map(|store| CombinerResources { store, prefix, metadata_index });
    let result = match threads.start(inboxes.shards, &shard_resources, inboxes.combiner, bucket) {
        Ok(()) => {
            // Only the shards may hold senders for checkpoint requests, so that the queue closes when they stop.
            drop(shard_resources);
            let running = RunningBroker {
                settings: settings.clone(),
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
        if folder.has_failed.load(Ordering::Relaxed)
            && let Err(error) = DataFolder::leave_failed(&folder.path).await
        {
            error!(%error, "failed to record the disk failure in the log directory");
        }
    }
    result
}

/// What the control thread holds while the broker runs.
struct RunningBroker {
    settings: Arc<Settings>,
    mailboxes: Mailboxes,
    failure: Signal,
    stop: Signal,
    log_dir: LogDir,
    checkpoints: Receiver<Reply<()>>,
}

async fn run_until_stopped(
    running: RunningBroker,
    control: BrokerControl,
    registry: Registry,
) -> Result<(), ServerError> {
    let RunningBroker { settings, mailboxes, failure, stop, log_dir, checkpoints } = running;
    let log_dir = Rc::new(log_dir);
    if let Some((host, port)) = settings.http.clone() {
        let (settings, image) = (settings.clone(), control.image.clone());
        let status: Rc<dyn Fn() -> StatusPage> = Rc::new(move || StatusPage::of_broker(&settings, &image.borrow()));
        serve_http(&host, port, registry, status)?;
    }
    let interval = settings.replica.checkpoint_interval;
    let checkpoint_task = spawn(
        Class::Foreground,
        log_dir.clone().run_checkpoint_loop(
            interval,
            mailboxes.to_shards(ShardMessage::Replica),
            failure.clone(),
            checkpoints,
        ),
    );
    let broker = spawn(Class::Foreground, cluster::run(control));
    if let Either::Left(()) = either(failure.wait(), stop.wait()).await {
        return Err(ServerError::Fatal);
    }
    info!("stopping");
    hand_over(&mailboxes.to_shards(ShardMessage::Cluster)).await;
    // The controller moves leadership away first, while this broker still serves requests.
    let (reply, response) = oneshot();
    let shutdown = async {
        let _ = mailboxes.control.send(ControlMessage::Stop { reply }).await;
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
