//! Starts, connects and stops the threads of a process that is a broker, a controller or both.
//!
//! `sakia server` and the simulator call [`start_broker`], [`start_controller`] or [`start_combined`]. The first thread
//! is the control thread. In a broker it locks the log directories and starts the shards and the combiner. A clean
//! shutdown has these steps, in an order that loses no records:
//!
//! 1. The controller moves leadership to other brokers.
//! 2. The shards flush and close their logs.
//! 3. The combiner finishes its requests in flight.
//! 4. The clean shutdown marker is written in each log directory.
//! 5. The controller of a combined process stops.
//!
//! The marker is removed before anything is written, and is written again only after every log is closed. After a fatal
//! error all threads stop immediately.

mod broker;
mod combined;
mod controller;
mod disk_reserve;
mod error;
mod eviction;
mod http;
mod limit_monitor;
mod log_dir;
mod log_dir_identity;
mod log_dir_metrics;
mod log_dirs;
mod mailboxes;
pub mod metrics;
pub mod metrics_reference;
mod shard;
mod shard_metrics;
#[cfg(test)]
mod shard_tests;
mod status;
mod threads;
mod version_check;

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use sakia_config::{BrokerConfig, Listener};
use sakia_io::{ShardHandle, ShardMain, ShardSpec, Signal, Spawner, TaskPriority, spawn};
use sakia_metrics::Registry;
use sakia_network::node_security::{CredentialUpdates, NodeSecurity};
use sakia_replica::cluster::object_ack::store_capabilities::StoreCapabilities;
use sakia_store::ObjectStore;
use tracing::{error, info};

use self::error::ServerError;
use crate::server::broker::run_broker;
use crate::server::combined::run_combined;
use crate::server::controller::run_controller;
use crate::server::status::NodeStatus;
use sakia_replica::replica_manager::ShutdownProgress;
use sakia_tiered::TieredStoreFactory;
use threads::ThreadHandles;

/// How long a step of a clean shutdown may wait for anything but a disk. After that the shutdown continues anyway.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(sakia_replica::cluster::CONTROLLED_SHUTDOWN_TIMEOUT.as_millis() < SHUTDOWN_TIMEOUT.as_millis());

/// Creates clients for the calling thread, indexed by bucket number. All clients share their metrics.
pub type StoreFactory = Arc<dyn Fn() -> Vec<Rc<dyn ObjectStore>> + Send + Sync>;

pub struct BrokerStart {
    pub config: Arc<BrokerConfig>,
    /// Starts real or simulated threads.
    pub spawner: Arc<dyn Spawner>,
    /// The remote WAL's object stores, or `None` if the remote WAL is disabled.
    pub store: Option<StoreFactory>,
    pub registry: Registry,
    /// The key prefix in all WAL buckets.
    pub prefix: String,
    /// The capabilities of the WAL buckets. The caller probes the buckets and reports the result here.
    pub store_capabilities: StoreCapabilities,
    /// The object store for tiered storage, or `None` if tiered storage is disabled.
    pub tier: Option<TieredStoreFactory>,
}

pub struct ControllerStart {
    pub config: Arc<BrokerConfig>,
    /// Starts real or simulated threads.
    pub spawner: Arc<dyn Spawner>,
    pub registry: Registry,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExitReason {
    /// The process shut down on request.
    Stopped,
    /// The process stopped after a fatal error, which it has logged.
    Failed,
}

/// What the control thread of a process shares with its [`ServerHandle`].
#[derive(Clone)]
struct Process {
    /// Requests a clean shutdown.
    stop: Signal,
    /// The control thread registers the threads that it starts here.
    threads: ThreadHandles,
    progress: ShutdownProgress,
    credentials: CredentialUpdates,
}

/// A handle to a running broker or controller.
pub struct ServerHandle {
    process: Process,
    failed: Arc<AtomicBool>,
    control: ShardHandle,
}

impl ServerHandle {
    /// Returns a signal that requests a clean shutdown when it is raised.
    pub fn stop_signal(&self) -> Signal {
        self.process.stop.clone()
    }

    /// Returns a handle through which the process receives rotated credentials.
    pub fn credential_updates(&self) -> CredentialUpdates {
        self.process.credentials.clone()
    }

    /// Requests a clean shutdown and returns immediately.
    pub fn stop(&self) {
        self.process.stop.raise();
    }

    /// Returns whether the process had a fatal error. Its threads may not have stopped yet.
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Waits until the process has stopped.
    ///
    /// After a fatal error this waits only for the control thread, so that a thread that hangs on a failed disk cannot
    /// keep the process alive.
    pub fn join(self) -> ExitReason {
        self.control.join();
        if self.failed.load(Ordering::Acquire) {
            return ExitReason::Failed;
        }
        let threads = std::mem::take(&mut *self.process.threads.lock().unwrap_or_else(PoisonError::into_inner));
        threads.into_iter().for_each(ShardHandle::join);
        ExitReason::Stopped
    }
}

/// Starts a broker.
///
/// # Errors
/// Fails if the control thread cannot be started. Later errors are logged and end the process as
/// [`ExitReason::Failed`].
pub fn start_broker(start: BrokerStart) -> io::Result<ServerHandle> {
    start_control_thread(&*start.spawner.clone(), async move |process| run_broker(start, process).await)
}

/// Starts a broker and a controller in one process. Both must have the same config and registry, which the broker
/// serves over HTTP. A fatal error in either stops both.
///
/// # Errors
/// Fails if the control thread cannot be started. Later errors are reported as by [`start_broker`].
pub fn start_combined(broker: BrokerStart, controller: ControllerStart) -> io::Result<ServerHandle> {
    start_control_thread(&*broker.spawner.clone(), async move |process| run_combined(broker, controller, process).await)
}

/// Starts a controller.
///
/// # Errors
/// Fails if the control thread cannot be started. Later errors are reported as by [`start_broker`].
pub fn start_controller(start: ControllerStart) -> io::Result<ServerHandle> {
    start_control_thread(&*start.spawner.clone(), async move |process| run_controller(start, process).await)
}

/// Starts the first thread of a process.
fn start_control_thread(
    spawner: &dyn Spawner,
    run: impl AsyncFnOnce(Process) -> Result<(), ServerError> + Send + 'static,
) -> io::Result<ServerHandle> {
    let process = Process {
        stop: Signal::new(),
        threads: Arc::default(),
        progress: ShutdownProgress::default(),
        credentials: CredentialUpdates::default(),
    };
    let failed = Arc::new(AtomicBool::new(false));
    let main: ShardMain = {
        let process = process.clone();
        let failed = failed.clone();
        Box::new(move || {
            Box::pin(async move {
                match run(process).await {
                    Ok(()) => info!("stopped"),
                    Err(error) => {
                        error!("{error}");
                        failed.store(true, Ordering::Release);
                    }
                }
            })
        })
    };
    let control = spawner.start(ShardSpec { name: "control".to_owned(), cpu: None }, main)?;
    Ok(ServerHandle { process, failed, control })
}

/// Returns the address to bind. The caller of [`start_broker`] or [`start_controller`] resolves host names.
fn socket_address(listener: &Listener) -> Result<SocketAddr, ServerError> {
    listener.socket_address().ok_or_else(|| ServerError::InvalidListenerHost(listener.clone()))
}

/// Starts the monitor of the node's limits, and the HTTP listener unless `http.port` is 0.
fn start_monitoring(
    config: &Arc<BrokerConfig>,
    security: &NodeSecurity,
    registry: Registry,
    status: Rc<dyn NodeStatus>,
) -> Result<(), ServerError> {
    spawn(TaskPriority::Background, limit_monitor::run_limit_monitor_loop(registry.clone())).detach();
    let Some((host, port)) = config.http_address.clone() else { return Ok(()) };
    let address = socket_address(&Listener { name: "http".to_owned(), host, port })?;
    let listener = sakia_io::Listener::bind(address).map_err(|source| ServerError::Http { address, source })?;
    http::serve(listener, http::server_config(config, security), http::Endpoints::new(config, registry, status));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_log::checkpoint::LogDirRole;

    use super::*;

    /// Runs a process on the machine's log directory for a few seconds, stops it, and returns how it ended.
    fn run_process(world: &World, machine: &sakia_io::sim::Machine, role: LogDirRole, node: &str) -> ExitReason {
        let texts = [
            ("process.roles", role.name()),
            ("node.id", node),
            ("log.dirs", "/data"),
            ("listeners", if role == LogDirRole::Broker { "PLAINTEXT://:9092" } else { "CONTROLLER://:9093" }),
            ("advertised.listeners", "PLAINTEXT://machine:9092"),
            ("controller.listener.names", "CONTROLLER"),
            ("controller.quorum.voters", if role == LogDirRole::Broker { "9@nobody:9093" } else { "3@machine:9093" }),
        ];
        let left_out = if role == LogDirRole::Broker { "controller.listener.names" } else { "advertised.listeners" };
        let texts = texts.into_iter().filter(|(name, _)| *name != left_out);
        let mut texts: BTreeMap<String, String> =
            texts.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        if role == LogDirRole::Controller {
            texts.insert("controller.quorum.voters".to_owned(), format!("{node}@machine:9093"));
            texts.insert("controller.quorum.founding.enable".to_owned(), "true".to_owned());
        }
        let config = Arc::new(BrokerConfig::from_properties(&texts).unwrap().0);
        let spawner = machine.spawner();
        let registry = Registry::new();
        let running = match role {
            LogDirRole::Broker => {
                let prefix = String::new();
                let store_capabilities = StoreCapabilities::default();
                let store = None;
                let tier = None;
                start_broker(BrokerStart { config, spawner, store, registry, prefix, store_capabilities, tier })
                    .unwrap()
            }
            LogDirRole::Controller => start_controller(ControllerStart { config, spawner, registry }).unwrap(),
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
        assert_eq!(run_process(&world, &machine, LogDirRole::Controller, "3"), ExitReason::Stopped);
        let mark = machine.disk().content("/data/meta.properties").expect("the controller wrote its identity");
        let identity = sakia_log::checkpoint::MetaProperties::decode(&mark).unwrap();
        assert_eq!((identity.node.get(), identity.role), (3, LogDirRole::Controller));
        assert_eq!(run_process(&world, &machine, LogDirRole::Controller, "4"), ExitReason::Failed, "another node");
        assert_eq!(run_process(&world, &machine, LogDirRole::Broker, "3"), ExitReason::Failed, "another role");
        assert_eq!(
            run_process(&world, &machine, LogDirRole::Controller, "3"),
            ExitReason::Stopped,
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
            // The engine does not resolve host names, so this fails after all threads have started.
            ("http.host", "nowhere"),
        ];
        let texts: BTreeMap<String, String> = texts.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let world = World::new(3);
        let machine = world.machine("broker");
        let start = BrokerStart {
            config: Arc::new(BrokerConfig::from_properties(&texts).unwrap().0),
            spawner: machine.spawner(),
            store: None,
            registry: Registry::new(),
            prefix: String::new(),
            store_capabilities: StoreCapabilities::default(),
            tier: None,
        };
        let running = start_broker(start).unwrap();
        let ended = world.run_until(Duration::from_secs(5), |_| machine.running_shards() == 0);
        ended.expect("shards end with their process");
        assert_eq!(running.join(), ExitReason::Failed);
    }
}
