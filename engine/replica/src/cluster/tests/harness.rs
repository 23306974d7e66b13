//! A simulated cluster with one controller and brokers that store no partitions.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_controller::server as controller;
use sakia_controller::server::ControllerProcess;
use sakia_io::sim::{Crash, Machine, World};
use sakia_io::{Receiver, Sender, ShardMain, ShardSpec, Signal, TaskPriority, fs, mailbox, oneshot, spawn};
use sakia_log::checkpoint::{CleanShutdownMarker, MetaProperties, MetadataCheckpoint};
use sakia_metadata::image::{BrokerState, PartitionImage};
use sakia_metadata::{Event, Image};
use sakia_metrics::Registry;
use sakia_network::peer::{PeerAddress, PeerClient, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, PartitionIndex, TopicIdPartition, Uuid};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest, CreateTopicsResponse};

use crate::cluster as broker;
use crate::cluster::messages::{ClusterUpdate, CombinerUpdate, ControlMessage};
use crate::cluster::object_ack::store_capabilities::StoreCapabilities;
use crate::cluster::placement::{HandoffLock, PlacementMetrics};
use crate::cluster::stores::{StoreHealthMetrics, StoreMonitor};
use crate::cluster::{ClusterExit, ClusterParams};
use crate::shard::bucket_state::BucketState;
use crate::shard::log_dir::{LogDirContents, LogDirOrigin, LogDirState, LogDirs};

pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
const PORT: u16 = 9093;
const SHARDS: usize = 2;

/// What the fake shards and the fake combiner of one broker have received.
#[derive(Default)]
pub(crate) struct Observed {
    /// The newest metadata image on any shard.
    pub(crate) image: Image,
    /// The index and events of each delta since the last full image.
    pub(crate) deltas: Vec<(MetadataIndex, Arc<[Event]>)>,
    /// The broker epochs that were sent to the combiner.
    pub(crate) registrations: Vec<BrokerEpoch>,
    /// The number of shards with a leadership transfer in progress.
    pub(crate) leadership_transfers: usize,
    /// The result of the control shard, once it has stopped.
    pub(crate) stopped: Option<ClusterExit>,
}

/// A broker process with a real control shard and fake data shards.
#[derive(Clone)]
pub(crate) struct FakeBroker {
    pub(crate) machine: Machine,
    pub(crate) control: Sender<ControlMessage>,
    pub(crate) failure: Signal,
    pub(crate) metadata_index: Arc<AtomicI64>,
    /// The result of the object store probe, which tests set directly.
    pub(crate) store_capabilities: StoreCapabilities,
    observed: Arc<Mutex<Observed>>,
    id: i32,
}

impl FakeBroker {
    pub(crate) fn observed<T>(&self, read: impl FnOnce(&Observed) -> T) -> T {
        read(&self.observed.lock().unwrap())
    }

    pub(crate) fn partition(&self, topic: &str, number: i32) -> Option<(TopicIdPartition, PartitionImage)> {
        self.observed(|observed| {
            let topic = observed.image.topic_named(topic)?;
            let key = TopicIdPartition { topic_id: topic.id, partition: PartitionIndex::new(number) };
            Some((key, observed.image.partition(&key)?.clone()))
        })
    }

    /// Returns the epoch and state of a broker according to this broker's metadata.
    pub(crate) fn broker_state(&self, broker: i32) -> Option<(BrokerEpoch, BrokerState)> {
        self.observed(|observed| {
            observed
                .image
                .brokers
                .get(&BrokerId::new(broker))
                .map(|registration| (registration.epoch, registration.state))
        })
    }

    pub(crate) fn sees_active(&self, broker: i32) -> bool {
        matches!(self.broker_state(broker), Some((_, BrokerState::Active)))
    }

    pub(crate) fn epoch(&self) -> BrokerEpoch {
        self.broker_state(self.id).expect("the broker is registered").0
    }
}

/// A simulated cluster.
pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) controller: Machine,
    pub(crate) client: Machine,
    /// Additional config for every process that is started.
    pub(crate) extra: Vec<(&'static str, String)>,
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        Self::with_config(seed, &[])
    }

    /// Creates a cluster whose processes all have the given additional config.
    pub(crate) fn with_config(seed: u64, extra: &[(&'static str, &str)]) -> Self {
        let extra = extra.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        let world = World::new(seed);
        let controller = world.machine("controller");
        let client = world.machine("client");
        let cluster = Self { world, controller, client, extra };
        cluster.start_controller();
        cluster
    }

    fn config(&self, own: &[(&str, &str)]) -> Arc<BrokerConfig> {
        let mut properties: BTreeMap<String, String> = [
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@controller:9093"),
            ("broker.session.timeout.ms", "3000"),
            ("offsets.topic.replication.factor", "2"),
            ("offsets.topic.num.partitions", "3"),
            ("http.port", "0"),
        ]
        .iter()
        .chain(own)
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
        properties.extend(self.extra.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        Arc::new(BrokerConfig::from_properties(&properties).expect("the config is valid").0)
    }

    /// Starts the controller process and returns its stop signal.
    pub(crate) fn start_controller(&self) -> Signal {
        let own = [
            ("process.roles", "controller"),
            ("node.id", "3"),
            ("listeners", "CONTROLLER://0.0.0.0:9093"),
            ("controller.quorum.founding.enable", "true"),
            ("num.partitions", "2"),
            ("default.replication.factor", "2"),
        ];
        let stop = Signal::new();
        let config = self.config(&own);
        let ended = stop.clone();
        let main: ShardMain = Box::new(move || {
            let opened = Rc::default();
            let process = ControllerProcess {
                config,
                security: Default::default(),
                directory_id: sakia_protocol::ids::Uuid::from_bytes([3; 16]),
                has_used_log_dir: false,
                founding_check: Box::pin(async { Ok(()) }),
                registry: Registry::new(),
                running_controller: opened,
                stop: ended,
            };
            Box::pin(async move { controller::run(process).await.expect("the controller runs") })
        });
        let spec = ShardSpec { name: "control".to_owned(), cpu: None };
        self.controller.spawner().start(spec, main).expect("the machine is up");
        stop
    }

    /// Kills the controller process, as `kill -9` would.
    pub(crate) fn kill_controller(&self) {
        self.controller.crash(Crash::Kill);
        self.controller.power_on();
    }

    /// Starts a broker on the named machine.
    pub(crate) fn start_broker(&self, id: i32, machine: &str) -> FakeBroker {
        self.start_broker_with(id, machine, &[])
    }

    /// Starts a broker with configs that the controller and the other brokers do not have.
    pub(crate) fn start_broker_with(&self, id: i32, machine: &str, configs: &[(&str, &str)]) -> FakeBroker {
        let machine = self.world.machine(machine);
        let number = id.to_string();
        let own = [
            ("process.roles", "broker"),
            ("node.id", number.as_str()),
            ("listeners", "PLAINTEXT://0.0.0.0:9092"),
            ("advertised.listeners", &format!("PLAINTEXT://{}:9092", machine.name())),
        ];
        let (control, inbox) = mailbox(64);
        let broker = FakeBroker {
            machine: machine.clone(),
            control: control.clone(),
            failure: Signal::new(),
            metadata_index: Arc::new(AtomicI64::new(-1)),
            store_capabilities: StoreCapabilities::probing(),
            observed: Arc::default(),
            id,
        };
        let start = (self.config(&[&own, configs].concat()), inbox, broker.clone_for_process(), machine.address());
        let spec = ShardSpec { name: "control".to_owned(), cpu: None };
        let main: ShardMain = Box::new(move || {
            let (config, inbox, process, address) = start;
            Box::pin(run_broker(config, inbox, process, address))
        });
        machine.spawner().start(spec, main).expect("the machine is up");
        broker
    }

    /// Starts brokers 1 and 2 and waits until each sees both as active.
    pub(crate) fn two_brokers(&self) -> (FakeBroker, FakeBroker) {
        let one = self.start_broker(1, "broker1");
        let two = self.start_broker(2, "broker2");
        self.run_until(|| [&one, &two].iter().all(|broker| broker.sees_active(1) && broker.sees_active(2)));
        (one, two)
    }

    pub(crate) fn run_until(&self, condition: impl Fn() -> bool) {
        self.world.run_until(MINUTE, |_| condition()).unwrap();
    }

    /// Returns the address for a direct connection to the controller.
    pub(crate) fn controller_address(&self) -> PeerAddress {
        PeerAddress {
            host: self.controller.name(),
            port: PORT,
            client_id: "test".to_owned(),
            max_response_bytes: 1 << 24,
        }
    }

    /// Sends an admin request directly to the controller.
    pub(crate) fn call_controller<R>(&self, request: R, version: i16) -> R::Response
    where
        R: sakia_protocol::api::Request + 'static,
        R::Response: 'static,
    {
        let address = self.controller_address();
        let call = async move {
            let peer = PeerClient::new(address, TaskPriority::Foreground);
            loop {
                match peer.call(&request, version, SECOND * 10).await {
                    // The controller may not be listening yet.
                    Err(RpcError::Unreachable { .. }) => {}
                    response => return response.expect("the controller responds"),
                }
            }
        };
        self.world.block_on(&self.client, MINUTE, call).unwrap()
    }

    pub(crate) fn create_topics(&self, topics: Vec<CreatableTopic>) -> CreateTopicsResponse {
        self.call_controller(CreateTopicsRequest { topics, timeout_ms: 10_000, validate_only: false }, 7)
    }

    /// Sends a message to a broker's control shard and waits for its reply.
    pub(crate) fn call_broker<T: Send + 'static>(
        &self,
        broker: &FakeBroker,
        message: impl FnOnce(sakia_io::OneshotSender<T>) -> ControlMessage + 'static,
    ) -> T {
        let control = broker.control.clone();
        let call = async move {
            let (reply, response) = oneshot();
            assert!(control.send(message(reply)).await.is_ok(), "the control shard is running");
            response.await.expect("the control shard replies")
        };
        self.world.block_on(&broker.machine, MINUTE, call).unwrap()
    }

    /// Asks a broker to auto-create topics.
    pub(crate) fn auto_create(&self, broker: &FakeBroker, names: &[&str]) -> Vec<(String, ErrorCode)> {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        self.call_broker(broker, move |reply| ControlMessage::AutoCreateTopics { names, requester: None, reply })
    }
}

/// Returns a topic with the default partition count and replication factor.
pub(crate) fn default_topic(name: &str) -> CreatableTopic {
    CreatableTopic { name: name.to_owned(), num_partitions: -1, replication_factor: -1, ..CreatableTopic::default() }
}

/// The parts of a `FakeBroker` that move into its process. The `Machine` stays with the test.
struct Process {
    control: Sender<ControlMessage>,
    failure: Signal,
    metadata_index: Arc<AtomicI64>,
    store_capabilities: StoreCapabilities,
    observed: Arc<Mutex<Observed>>,
}

impl FakeBroker {
    fn clone_for_process(&self) -> Process {
        Process {
            control: self.control.clone(),
            failure: self.failure.clone(),
            metadata_index: self.metadata_index.clone(),
            store_capabilities: self.store_capabilities.clone(),
            observed: self.observed.clone(),
        }
    }
}

async fn run_broker(config: Arc<BrokerConfig>, inbox: Receiver<ControlMessage>, process: Process, address: IpAddr) {
    let log_dir = PathBuf::from("/data");
    fs::create_dir_all(&log_dir).await.unwrap();
    let clean_stop = CleanShutdownMarker::take(&log_dir).await.unwrap();
    let identity = MetaProperties::read(&log_dir).await.unwrap();
    let contents = LogDirContents {
        origin: if identity.is_some() { LogDirOrigin::Existing } else { LogDirOrigin::New },
        directory_id: identity.as_ref().map_or_else(random_uuid, |identity| identity.directory),
        metadata_checkpoint: MetadataCheckpoint::read(&log_dir).await.unwrap(),
        ..LogDirContents::default()
    };
    let (shards, inboxes): (Vec<_>, Vec<_>) = (0..SHARDS).map(|_| mailbox::<ClusterUpdate>(4)).unzip();
    let (combiner, combiner_inbox) = mailbox::<CombinerUpdate>(4);
    let applied: Vec<Arc<AtomicI64>> = (0..SHARDS).map(|_| Arc::new(AtomicI64::new(-1))).collect();
    let node = config.node_id;
    for (inbox, applied) in inboxes.into_iter().zip(&applied) {
        spawn(TaskPriority::Foreground, fake_shard(node, inbox, applied.clone(), process.observed.clone())).detach();
    }
    spawn(TaskPriority::Foreground, fake_combiner(combiner_inbox, process.observed.clone())).detach();
    // Keep the mailbox open while the broker runs, as the shards' senders do in a real process.
    let _control = process.control;
    let stopped = broker::run(ClusterParams {
        config,
        security: Default::default(),
        inbox,
        shards: shards.into(),
        combiner: Some(combiner),
        applied_indexes: applied.into(),
        metadata_index: process.metadata_index,
        log_dirs: LogDirs::new(vec![LogDirState::with_contents(log_dir.clone(), contents)], process.failure.clone()),
        cluster_id: identity.map(|identity| identity.cluster),
        previous_broker_epoch: clean_stop.and_then(|marker| marker.broker_epoch),
        boot_id: Some(boot_id(address)),
        failure: process.failure,
        store_capabilities: process.store_capabilities,
        store_monitor: StoreMonitor::new(
            Vec::new(),
            BucketState::default(),
            StoreHealthMetrics::new(&sakia_metrics::Registry::new()),
        ),
        image: Rc::new(RefCell::new(Image::default())),
        is_stalled: Rc::default(),
        handoff_lock: HandoffLock::default(),
        placement_metrics: PlacementMetrics::new(&sakia_metrics::Registry::new()),
        registry: Registry::new(),
    })
    .await;
    CleanShutdownMarker { broker_epoch: stopped.broker_epoch }.write(&log_dir).await.unwrap();
    process.observed.lock().unwrap().stopped = Some(stopped);
}

/// Derives the boot ID from the address, so that it stays the same across process restarts.
fn boot_id(address: IpAddr) -> String {
    let IpAddr::V4(address) = address else { panic!("simulated addresses are IPv4") };
    format!("00112233-4455-6677-8899-aabbccddee{:02x}", address.octets()[3])
}

fn random_uuid() -> Uuid {
    Uuid::from_bytes(sakia_io::random_bytes())
}

/// Applies metadata as a shard does, and asserts the guarantees that shards rely on.
async fn fake_shard(
    local_id: BrokerId,
    mut inbox: Receiver<ClusterUpdate>,
    applied: Arc<AtomicI64>,
    observed: Arc<Mutex<Observed>>,
) {
    let mut own: Option<Image> = None;
    while let Some(message) = inbox.recv().await {
        let index = match message {
            ClusterUpdate::Image { index, image } => {
                assert_eq!(image.index, index);
                // The image must contain this process's registration (R2).
                let registration = image.brokers.get(&local_id).expect("a delivered image contains the local broker");
                assert!(registration.epoch.get() <= index.get());
                own = Some(image.as_ref().clone());
                let mut observed = observed.lock().unwrap();
                if index >= observed.image.index {
                    observed.image = image.as_ref().clone();
                    observed.deltas.clear();
                }
                index
            }
            ClusterUpdate::Delta { index, events } => {
                let image = own.as_mut().expect("a full image precedes the first delta");
                assert!(index > image.index, "deltas arrive in order and only once");
                events.iter().for_each(|event| image.apply(index, event));
                image.advance(index);
                let mut observed = observed.lock().unwrap();
                if index > observed.image.index {
                    observed.image = image.clone();
                    observed.deltas.push((index, events));
                }
                index
            }
            ClusterUpdate::PauseAndDrain { reply } => {
                observed.lock().unwrap().leadership_transfers += 1;
                let _ = reply.send(());
                continue;
            }
            ClusterUpdate::Barrier { reply } => {
                let _ = reply.send(());
                continue;
            }
            ClusterUpdate::Placement(_) | ClusterUpdate::CheckProgress { .. } => continue,
            ClusterUpdate::Resume => {
                observed.lock().unwrap().leadership_transfers -= 1;
                continue;
            }
        };
        applied.store(index.get(), Ordering::Release);
    }
}

async fn fake_combiner(mut inbox: Receiver<CombinerUpdate>, observed: Arc<Mutex<Observed>>) {
    while let Some(message) = inbox.recv().await {
        if let CombinerUpdate::Registered { broker_epoch, incarnation, .. } = message {
            // The shards were sent the image first, but this task may run before they do.
            sakia_io::sleep(Duration::from_micros(1)).await;
            let mut observed = observed.lock().unwrap();
            assert_eq!(incarnation, observed.image.incarnation);
            observed.registrations.push(broker_epoch);
        }
    }
}
