//! Starts, connects and stops the threads of a broker or controller process.
//!
//! `sakia server` and the simulator call [`start_broker`] or [`start_controller`]. The first thread is the control
//! thread. In a broker it locks the log directory and starts the shards and the combiner. A clean shutdown has four
//! steps, in an order that loses no records:
//!
//! 1. The controller moves leadership to other brokers.
//! 2. The shards flush and close their logs.
//! 3. The combiner finishes its requests in flight.
//! 4. The clean shutdown marker is written.
//!
//! The marker is removed before anything is written, and is written again only after every log is closed. After a fatal
//! error all threads stop immediately.

mod error;
pub mod http;
mod log_dir;
mod log_dir_identity;
mod mailboxes;
pub mod metrics;
pub mod metrics_reference;
mod shard;
#[cfg(test)]
mod shard_tests;
mod threads;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sakia_config::{Listener, Settings};
use sakia_controller::server::ControllerProcess;
use sakia_controller::{Controller, server as controller};
use sakia_io::sync::select::{Either, either};
use sakia_io::{Class, Receiver, Reply, ShardHandle, ShardSpec, Signal, Spawner, mailbox, oneshot, spawn, timeout};
use sakia_log::checkpoint::FolderRole;
use sakia_log::folder::DataFolder;
use sakia_metrics::Registry;
use sakia_store::ObjectStore;
use tracing::{error, info, warn};

use self::error::ServerError;
use crate::cluster as broker;
use crate::cluster::messages::ControlMessage;
use crate::cluster::store_capabilities::Confirming;
use crate::cluster::{BrokerControl, hand_over};
use crate::partition::bucket_state::BucketState;
use crate::remote_wal::messages::CombinerMessage;
use crate::server::http::StatusPage;
use crate::server::log_dir::MAX_CHECKPOINT_REQUESTS;
use crate::server::metrics::BrokerMetrics;
use crate::tiered_storage::{SharedTier, TierStore};
use log_dir::LogDir;
use mailboxes::{Mailboxes, ShardMessage};
use threads::{CombinerResources, ShardResources, ThreadHandles, Threads, halt, stop_combiner, stop_shards};

/// How long each step of a clean shutdown may take. After that the process exits anyway, and the next start recovers
/// the logs.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(crate::cluster::SHUTDOWN_MAX.as_millis() < SHUTDOWN_TIMEOUT.as_millis());

/// Creates the object stores on the combiner's thread, indexed by bucket number. The stores share their metrics.
pub type StoreFactory = Box<dyn FnOnce() -> Vec<Rc<dyn ObjectStore>> + Send>;

/// The arguments of [`start_broker`].
pub struct BrokerStart {
    pub settings: Arc<Settings>,
    /// Starts real or simulated threads.
    pub spawner: Arc<dyn Spawner>,
    /// The remote WAL's object stores, or `None` if the remote WAL is disabled.
    pub store: Option<StoreFactory>,
    /// The registry for all metrics of the process.
    pub registry: Registry,
    /// The key prefix in all WAL buckets.
    pub prefix: String,
    /// The capabilities of the WAL buckets. The caller probes the buckets and reports the result here.
    pub confirming: Confirming,
    /// The object store for tiered storage, or `None` if tiered storage is disabled.
    pub tier: Option<TierStore>,
}

/// The arguments of [`start_controller`].
pub struct ControllerStart {
    pub settings: Arc<Settings>,
    /// Starts real or simulated threads.
    pub spawner: Arc<dyn Spawner>,
    /// The registry for all metrics of the process.
    pub registry: Registry,
}

/// How a process ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The process shut down on request.
    Stopped,
    /// The process stopped after a fatal error, which it has logged.
    Failed,
}

/// A handle to a running broker or controller.
pub struct Running {
    stop: Signal,
    failed: Arc<AtomicBool>,
    control: ShardHandle,
    others: ThreadHandles,
}

impl Running {
    /// Returns a signal that requests a clean shutdown when it is raised.
    #[must_use]
    pub fn stopper(&self) -> Signal {
        self.stop.clone()
    }

    /// Requests a clean shutdown and returns immediately.
    pub fn stop(&self) {
        self.stop.raise();
    }

    /// Returns whether the process had a fatal error. Its threads may not have stopped yet.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Waits until the process has stopped.
    ///
    /// After a fatal error this waits only for the control thread, so that a thread that hangs on a failed disk cannot
    /// keep the process alive.
    #[must_use]
    pub fn join(self) -> Ended {
        self.control.join();
        if self.failed.load(Ordering::Acquire) {
            return Ended::Failed;
        }
        let others = std::mem::take(&mut *self.others.lock().unwrap_or_else(PoisonError::into_inner));
        others.into_iter().for_each(ShardHandle::join);
        Ended::Stopped
    }
}

/// Starts a broker.
///
/// # Errors
/// Fails if the control thread cannot be started. Later errors are logged and end the process as [`Ended::Failed`].
pub fn start_broker(start: BrokerStart) -> io::Result<Running> {
    let stop = Signal::new();
    let failed = Arc::new(AtomicBool::new(false));
    let others: ThreadHandles = Arc::new(Mutex::new(Vec::new()));
    let control = {
        let (stop, failed, others) = (stop.clone(), failed.clone(), others.clone());
        let spec = ShardSpec { name: "control".to_owned(), cpu: None };
        let spawner = start.spawner.clone();
        spawner.start(
            spec,
            Box::new(move || {
                Box::pin(async move {
                    if let Err(error) = run_broker(start, stop, others).await {
                        error!("{error}");
                        failed.store(true, Ordering::Release);
                    }
                })
            }),
        )?
    };
    Ok(Running { stop, failed, control, others })
}

/// Starts a controller.
///
/// # Errors
/// Fails if the controller's thread cannot be started. Later errors are logged and end the process as
/// [`Ended::Failed`].
pub fn start_controller(start: ControllerStart) -> io::Result<Running> {
    let stop = Signal::new();
    let failed = Arc::new(AtomicBool::new(false));
    let ended = failed.clone();
    let stopping = stop.clone();
    let spec = ShardSpec { name: "control".to_owned(), cpu: None };
    let spawner = start.spawner.clone();
    let control = spawner.start(
        spec,
        Box::new(move || {
            Box::pin(async move {
                match run_controller(start, stopping).await {
                    Ok(()) => info!("stopped"),
                    Err(error) => {
                        error!("{error}");
                        ended.store(true, Ordering::Release);
                    }
                }
            })
        }),
    )?;
    Ok(Running { stop, failed, control, others: Arc::default() })
}

async fn run_controller(start: ControllerStart, stop: Signal) -> Result<(), ServerError> {
    let identity = log_dir_identity::check(&start.settings, FolderRole::Controller).await?;
    let _lock = log_dir::lock(&start.settings.folder).await?;
    let opened: Rc<RefCell<Option<Controller>>> = Rc::default();
    if let Some((host, port)) = start.settings.http.clone() {
        let status: Rc<dyn Fn() -> StatusPage> = {
            let (settings, opened) = (start.settings.clone(), opened.clone());
            Rc::new(move || StatusPage::of_controller(&settings, opened.borrow().as_ref()))
        };
        serve_http(&host, port, start.registry.clone(), status)?;
    }
    if identity.is_none() {
        spawn(Class::Background, log_dir_identity::write_controller_identity(start.settings.clone(), opened.clone()))
            .detach();
    }
    controller::run(ControllerProcess { settings: start.settings, registry: start.registry, opened, stop })
        .await
        .map_err(ServerError::Controller)
}

async fn run_broker(start: BrokerStart, stop: Signal, handles: ThreadHandles) -> Result<(), ServerError> {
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
    let ended = match threads.start(inboxes.shards, &shard_resources, inboxes.combiner, bucket) {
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
    if ended.is_err() {
        halt(&mailboxes).await;
        if folder.has_failed.load(Ordering::Relaxed)
            && let Err(error) = DataFolder::leave_failed(&folder.path).await
        {
            error!(%error, "failed to record the disk failure in the log directory");
        }
    }
    ended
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
    let broker = spawn(Class::Foreground, broker::run(control));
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
    let stopped = timeout(SHUTDOWN_TIMEOUT, broker).await.map_or(None, |stopped| stopped.broker_epoch);
    let is_loop_stopped = log_dir.stop_checkpoint_loop(checkpoint_task).await;
    let state = stop_shards(&mailboxes).await.filter(|_| is_loop_stopped);
    stop_combiner(&mailboxes).await;
    if log_dir.state.has_failed.load(Ordering::Relaxed) {
        return Err(ServerError::LogDirFailed);
    }
    if let Err(error) = log_dir.close(state, stopped).await {
        warn!(%error, "failed to record the clean shutdown; the next start will recover the logs");
    }
    info!("stopped");
    Ok(())
}

/// Returns the addresses to bind. Host names other than `localhost` are not resolved.
fn socket_addresses(listeners: &[Listener]) -> Result<Vec<SocketAddr>, ServerError> {
    let one = |listener: &Listener| {
        let host = match listener.host.as_str() {
            "" => "0.0.0.0",
            "localhost" => "127.0.0.1",
            host => host,
        };
        let ip = host
            .parse()
            .map_err(|_| ServerError::InvalidListenerHost { listener: listener.name.clone(), host: host.to_owned() })?;
        Ok(SocketAddr::new(ip, listener.port))
    };
    listeners.iter().map(one).collect()
}

fn serve_http(
    host: &str,
    port: u16,
    registry: Registry,
    status: Rc<dyn Fn() -> StatusPage>,
) -> Result<(), ServerError> {
    let listener = Listener { name: "http".to_owned(), host: host.to_owned(), port };
    for address in socket_addresses(&[listener])? {
        http::serve(address, registry.clone(), status.clone())
            .map_err(|source| ServerError::Http { address, source })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use sakia_io::sim::World;

    use super::*;

    /// Runs a process on the machine's log directory for a few seconds, stops it, and returns how it ended.
    fn run_process(world: &World, machine: &sakia_io::sim::Machine, role: FolderRole, node: &str) -> Ended {
        let texts = [
            ("process.roles", role.name()),
            ("node.id", node),
            ("log.dirs", "/data"),
            ("listeners", if role == FolderRole::Broker { "PLAINTEXT://:9092" } else { "CONTROLLER://:9093" }),
            ("advertised.listeners", "PLAINTEXT://machine:9092"),
            ("controller.listener.names", "CONTROLLER"),
            ("controller.quorum.voters", if role == FolderRole::Broker { "9@nobody:9093" } else { "3@machine:9093" }),
        ];
        let left_out = if role == FolderRole::Broker { "controller.listener.names" } else { "advertised.listeners" };
        let texts = texts.into_iter().filter(|(name, _)| *name != left_out);
        let mut texts: BTreeMap<String, String> =
            texts.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        if role == FolderRole::Controller {
            texts.insert("controller.quorum.voters".to_owned(), format!("{node}@machine:9093"));
        }
        let settings = Arc::new(Settings::from_properties(&texts).unwrap().0);
        let (spawner, registry) = (machine.spawner(), Registry::new());
        let running = match role {
            FolderRole::Broker => {
                let (prefix, confirming) = (String::new(), Confirming::default());
                let (store, tier) = (None, None);
                start_broker(BrokerStart { settings, spawner, store, registry, prefix, confirming, tier }).unwrap()
            }
            FolderRole::Controller => start_controller(ControllerStart { settings, spawner, registry }).unwrap(),
        };
        world.run_for(Duration::from_secs(5));
        running.stop();
        let ended = world.run_until(Duration::from_secs(20), |_| machine.running_shards() == 0);
        ended.expect("the process stops on request");
        running.join()
    }

    #[test]
    fn log_dir_of_another_node_or_role_is_rejected() {
        let world = World::new(3);
        let machine = world.machine("machine");
        assert_eq!(run_process(&world, &machine, FolderRole::Controller, "3"), Ended::Stopped);
        let mark = machine.disk().content("/data/meta.properties").expect("the controller wrote its identity");
        let identity = sakia_log::checkpoint::FolderIdentity::decode(&mark).unwrap();
        assert_eq!((identity.node.get(), identity.role), (3, FolderRole::Controller));
        assert_eq!(run_process(&world, &machine, FolderRole::Controller, "4"), Ended::Failed, "another node");
        assert_eq!(run_process(&world, &machine, FolderRole::Broker, "3"), Ended::Failed, "another role");
        assert_eq!(
            run_process(&world, &machine, FolderRole::Controller, "3"),
            Ended::Stopped,
            "the same node and role"
        );
        assert_eq!(machine.disk().content("/data/meta.properties").unwrap(), mark);
    }

    #[test]
    fn fatal_error_stops_all_threads() {
        let texts = [
            ("process.roles", "broker"),
            ("node.id", "1"),
            ("shards", "2"),
            ("log.dirs", "/data"),
            ("listeners", "PLAINTEXT://:9092"),
            ("advertised.listeners", "PLAINTEXT://broker:9092"),
            ("controller.quorum.voters", "9@control:9093"),
            // Host names are not resolved, so this fails after all threads have started.
            ("http.host", "nowhere"),
        ];
        let texts: BTreeMap<String, String> = texts.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let world = World::new(3);
        let machine = world.machine("broker");
        let start = BrokerStart {
            settings: Arc::new(Settings::from_properties(&texts).unwrap().0),
            spawner: machine.spawner(),
            store: None,
            registry: Registry::new(),
            prefix: String::new(),
            confirming: Confirming::default(),
            tier: None,
        };
        let running = start_broker(start).unwrap();
        let ended = world.run_until(Duration::from_secs(5), |_| machine.running_shards() == 0);
        ended.expect("shards end with their process");
        assert_eq!(running.join(), Ended::Failed);
    }
}
