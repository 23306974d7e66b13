//! A whole process: a broker's threads, or a controller's, from start to clean stop.
//!
//! Path: `sakia server` and the simulator call `start_broker` and `start_controller`; the first shard that runs is the
//! control shard. It takes the data folder (`home`), starts the others (`threads`), and stops them in the order in which
//! nothing is lost: the controller moves leaderships away, owner shards write and close their logs, the combiner ends what
//! is in flight, the mark of a clean stop is left.
//!
//! Invariant: the mark of a clean stop is taken away before anything is written, and left only after every log is closed.
//! A process that cannot go on ends all its threads at once.

pub mod http;
pub mod log_dir;
pub mod log_dir_owner;
mod mailboxes;
mod shard;
pub mod shard_metrics;
#[cfg(test)]
mod shard_tests;
mod threads;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sakia_config::{Listener, Settings, TierSettings};
use sakia_controller::server::ControllerProcess;
use sakia_controller::{Controller, server as controller};
use sakia_io::sync::select::{Either, either};
use sakia_io::{Class, Receiver, Reply, ShardHandle, ShardSpec, Signal, Spawner, mailbox, oneshot, spawn, timeout};
use sakia_log::checkpoint::FolderRole;
use sakia_log::folder::DataFolder;
use sakia_metrics::Registry;
use sakia_remote::ObjectStore;
use tracing::{error, info, warn};

use crate::cluster as broker;
use crate::cluster::messages::ControlMessage;
use crate::cluster::store_capabilities::Confirming;
use crate::cluster::{BrokerControl, hand_over};
use crate::counters::BrokerCounters;
use crate::remote_wal::combiner::BucketState;
use crate::remote_wal::messages::CombinerMessage;
use crate::server::http::StatusPage;
use crate::server::log_dir::CHECKPOINTS_ASKED;
use crate::tiered_storage::metrics::ClientCosts;
use crate::tiered_storage::{Quota, SharedTier, TierStore};
use log_dir::Home;
use mailboxes::{Mailboxes, ShardMessage};
use threads::{ForCombiner, ForShards, Handles, Threads, halt, stop_combiner, stop_shards};

/// How long each thread of a process may take to stop cleanly. After it the process ends anyway, and the next start
/// recovers.
pub const STOP_LIMIT: Duration = Duration::from_secs(3);
const _: () = assert!(crate::cluster::SHUTDOWN_MAX.as_millis() < STOP_LIMIT.as_millis());

/// Makes the stores on the combiner's thread: those of all buckets, by their numbers. They count together.
pub type StoreFactory = Box<dyn FnOnce() -> Vec<Rc<dyn ObjectStore>> + Send>;

/// What a broker process is made of.
pub struct BrokerStart {
    /// Its settings.
    pub settings: Arc<Settings>,
    /// Threads, or simulated shards.
    pub spawner: Arc<dyn Spawner>,
    /// The buckets; `None` if the object path is off.
    pub store: Option<StoreFactory>,
    /// Where everything is counted.
    pub registry: Registry,
    /// Prefix of names in all buckets.
    pub prefix: String,
    /// What the buckets may confirm alone; whoever probes them says so.
    pub confirming: Confirming,
    /// The slow store; `None` if tiered storage is off.
    pub tier: Option<TierStore>,
}

/// What a controller process is made of.
pub struct ControllerStart {
    /// Its settings.
    pub settings: Arc<Settings>,
    /// Threads, or simulated shards.
    pub spawner: Arc<dyn Spawner>,
    /// Where everything is counted.
    pub registry: Registry,
}

/// How a process ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// It was stopped, cleanly.
    Stopped,
    /// It could not go on; the log says why.
    Failed,
}

/// A process that runs.
pub struct Running {
    stop: Signal,
    failed: Arc<AtomicBool>,
    control: ShardHandle,
    others: Handles,
}

impl Running {
    /// What asks it to stop cleanly when raised.
    #[must_use]
    pub fn stopper(&self) -> Signal {
        self.stop.clone()
    }

    /// Asks it to stop cleanly. Returns at once.
    pub fn stop(&self) {
        self.stop.raise();
    }

    /// Whether it could not go on. Its threads were told to end, and may not have.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Waits until it has ended. One that failed is not waited for beyond its control shard: its other threads were told to
    /// end, and one that hangs on a dead disk must not keep the process.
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
/// The first thread could not be started. What goes wrong later is logged and ends the process as `Failed`.
pub fn start_broker(start: BrokerStart) -> io::Result<Running> {
    let stop = Signal::new();
    let failed = Arc::new(AtomicBool::new(false));
    let others: Handles = Arc::new(Mutex::new(Vec::new()));
    let control = {
        let (stop, failed, others) = (stop.clone(), failed.clone(), others.clone());
        let spec = ShardSpec { name: "control".to_owned(), cpu: None };
        let spawner = start.spawner.clone();
        spawner.start(
            spec,
            Box::new(move || {
                Box::pin(async move {
                    if let Err(why) = run_broker(start, stop, others).await {
                        error!("{why}");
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
/// As `start_broker`.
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
                    Err(why) => {
                        error!("{why}");
                        ended.store(true, Ordering::Release);
                    }
                }
            })
        }),
    )?;
    Ok(Running { stop, failed, control, others: Arc::default() })
}

async fn run_controller(start: ControllerStart, stop: Signal) -> Result<(), String> {
    let identity = log_dir_owner::check(&start.settings, FolderRole::Controller).await?;
    let _lock = take_folder(&start.settings.folder).await?;
    let opened: Rc<RefCell<Option<Controller>>> = Rc::default();
    if let Some((host, port)) = start.settings.http.clone() {
        let status: Rc<dyn Fn() -> StatusPage> = {
            let (settings, opened) = (start.settings.clone(), opened.clone());
            Rc::new(move || StatusPage::of_controller(&settings, opened.borrow().as_ref()))
        };
        serve_http(&host, port, start.registry.clone(), status)?;
    }
    if identity.is_none() {
        spawn(Class::Background, log_dir_owner::note_controller(start.settings.clone(), opened.clone())).detach();
    }
    controller::run(ControllerProcess { settings: start.settings, registry: start.registry, opened, stop }).await
}

/// One process at a time in a data folder.
async fn take_folder(folder: &Path) -> Result<DataFolder, String> {
    DataFolder::open(folder).await.map_err(|why| match why.kind() {
        io::ErrorKind::WouldBlock => format!("the data folder {} is in use by another process", folder.display()),
        _ => format!("cannot use the data folder {}: {why}", folder.display()),
    })
}

async fn run_broker(start: BrokerStart, stop: Signal, handles: Handles) -> Result<(), String> {
    let BrokerStart { settings, spawner, store, registry, prefix, confirming, tier } = start;
    let home = Home::open(&settings).await?;
    let listen = socket_addresses(&settings.listeners)?;
    let (mailboxes, inboxes) = Mailboxes::new(settings.shards, store.is_some());
    let (checkpoint, checkpoints) = mailbox::<Reply<()>>(CHECKPOINTS_ASKED);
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
        directory: home.directory,
        cluster_id: home.cluster_id.clone(),
        previous_broker_epoch: home.previous_epoch(),
        boot_id: home.boot_id(),
        unclean_from: home.state.unclean_from.clone(),
        failure: failure.clone(),
        confirming,
        image: Rc::default(),
    };
    let counters = Arc::new(BrokerCounters::new(&registry));
    let tier = tier.map(|store| {
        let TierSettings { clients_max, prices, copy_quota, fetch_quota, .. } = settings.tier.clone();
        let costs = clients_max.map(|max| Arc::new(ClientCosts::new(counters.tier_clients.clone(), max, prices)));
        SharedTier {
            store,
            costs,
            copy_quota: Arc::new(Quota::new(copy_quota)),
            fetch_quota: Arc::new(Quota::new(fetch_quota)),
        }
    });
    let threads = Threads {
        spawner: &*spawner,
        settings: &settings,
        mailboxes: &mailboxes,
        counters: counters.clone(),
        bucket: BucketState::default(),
        failure: &failure,
        handles: &handles,
    };
    let folder = home.state.clone();
    let for_shards = ForShards { folder: folder.clone(), checkpoint, listen, applied, tier };
    let bucket = store.map(|store| ForCombiner { store, prefix, metadata_index });
    let ended = match threads.start(inboxes.shards, &for_shards, inboxes.combiner, bucket) {
        Ok(()) => {
            // Only shards ask for checkpoints: the mailbox ends with them.
            drop(for_shards);
            let parts = Parts {
                settings: settings.clone(),
                mailboxes: mailboxes.clone(),
                failure: failure.clone(),
                stop,
                home,
                checkpoints,
            };
            live(parts, control, registry).await
        }
        Err(why) => Err(why),
    };
    if ended.is_err() {
        halt(&mailboxes).await;
        if folder.has_failed.load(Ordering::Relaxed)
            && let Err(why) = DataFolder::leave_failed(&folder.path).await
        {
            error!("the disk's failure could not be noted in the data folder: {why}");
        }
    }
    ended
}

/// What the control shard needs of the process while it runs.
struct Parts {
    settings: Arc<Settings>,
    mailboxes: Mailboxes,
    failure: Signal,
    stop: Signal,
    home: Home,
    checkpoints: Receiver<Reply<()>>,
}

async fn live(parts: Parts, control: BrokerControl, registry: Registry) -> Result<(), String> {
    let Parts { settings, mailboxes, failure, stop, home, checkpoints } = parts;
    let home = Rc::new(home);
    if let Some((host, port)) = settings.http.clone() {
        let (settings, image) = (settings.clone(), control.image.clone());
        let status: Rc<dyn Fn() -> StatusPage> = Rc::new(move || StatusPage::of_broker(&settings, &image.borrow()));
        serve_http(&host, port, registry, status)?;
    }
    let interval = settings.replica.checkpoint_interval;
    let saving = spawn(
        Class::Foreground,
        home.clone().save_for_ever(interval, mailboxes.to_shards(ShardMessage::Replica), failure.clone(), checkpoints),
    );
    let broker = spawn(Class::Foreground, broker::run(control));
    if let Either::Left(()) = either(failure.wait(), stop.wait()).await {
        return Err("the broker cannot go on: see the line above".to_owned());
    }
    info!("stopping");
    hand_over(&mailboxes.to_shards(ShardMessage::Cluster)).await;
    // The controller moves leadership away first, while this broker still serves.
    let (reply, answer) = oneshot();
    let told = async {
        let _ = mailboxes.control.send(ControlMessage::Stop { reply }).await;
        answer.await
    };
    if timeout(STOP_LIMIT, told).await.is_err() {
        warn!("the controller did not let this broker go in time");
    }
    let stopped = timeout(STOP_LIMIT, broker).await.map_or(None, |stopped| stopped.broker_epoch);
    let is_saved = home.end_saving(saving).await;
    let state = stop_shards(&mailboxes).await.filter(|_| is_saved);
    stop_combiner(&mailboxes).await;
    if home.state.has_failed.load(Ordering::Relaxed) {
        return Err("the log folder failed before every log was closed: see the line above".to_owned());
    }
    if let Err(why) = home.leave(state, stopped).await {
        warn!("the state of a clean stop could not be written; the next start recovers: {why}");
    }
    info!("stopped");
    Ok(())
}

/// Where to listen; a host name is not looked up: a listener binds an address or every address.
fn socket_addresses(listeners: &[Listener]) -> Result<Vec<SocketAddr>, String> {
    let one = |listener: &Listener| {
        let host = match listener.host.as_str() {
            "" => "0.0.0.0",
            "localhost" => "127.0.0.1",
            host => host,
        };
        let ip = host.parse().map_err(|_| {
            format!("listener {}: `{host}` is no IP address; name hosts in advertised.listeners", listener.name)
        })?;
        Ok(SocketAddr::new(ip, listener.port))
    };
    listeners.iter().map(one).collect()
}

fn serve_http(host: &str, port: u16, registry: Registry, status: Rc<dyn Fn() -> StatusPage>) -> Result<(), String> {
    let listener = Listener { name: "http".to_owned(), host: host.to_owned(), port };
    for address in socket_addresses(&[listener])? {
        http::serve(address, registry.clone(), status.clone())
            .map_err(|why| format!("cannot serve http on {address}: {why}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use sakia_io::sim::World;

    use super::*;

    /// Runs a process of this node on the machine's folder for a while; how it ended.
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
        ended.expect("it ends when it is told to");
        running.join()
    }

    #[test]
    fn the_folder_of_another_node_or_role_is_refused_and_a_controllers_is_marked() {
        let world = World::new(3);
        let machine = world.machine("machine");
        assert_eq!(run_process(&world, &machine, FolderRole::Controller, "3"), Ended::Stopped);
        let mark = machine.disk().content("/data/meta.properties").expect("it names its node");
        let identity = sakia_log::checkpoint::FolderIdentity::decode(&mark).unwrap();
        assert_eq!((identity.node.get(), identity.role), (3, FolderRole::Controller));
        assert_eq!(run_process(&world, &machine, FolderRole::Controller, "4"), Ended::Failed, "another node");
        assert_eq!(run_process(&world, &machine, FolderRole::Broker, "3"), Ended::Failed, "another role");
        assert_eq!(run_process(&world, &machine, FolderRole::Controller, "3"), Ended::Stopped, "its own");
        assert_eq!(machine.disk().content("/data/meta.properties").unwrap(), mark);
    }

    #[test]
    fn a_process_that_cannot_go_on_ends_all_its_threads() {
        let texts = [
            ("process.roles", "broker"),
            ("node.id", "1"),
            ("shards", "2"),
            ("log.dirs", "/data"),
            ("listeners", "PLAINTEXT://:9092"),
            ("advertised.listeners", "PLAINTEXT://broker:9092"),
            ("controller.quorum.voters", "9@control:9093"),
            // Found out when everything runs: a host is not looked up.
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
