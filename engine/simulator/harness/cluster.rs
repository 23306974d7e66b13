//! A simulated cluster: object stores, controllers and brokers. Each process has its own machine. By default, each
//! broker also has its own zone.
//!
//! The configuration is that of `sakia dev` with shorter timeouts, so that sessions, replica lag and fallbacks expire
//! within a run. A machine keeps its boot ID when its process is killed, and gets a new one after a power loss (R3).

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use sakia_broker::server::{
    BrokerStart, ControllerStart, ServerHandle, StoreFactory, start_broker, start_combined, start_controller,
};
use sakia_config::{BrokerConfig, ProcessRole};
use sakia_io::sim::{Client, Crash, Machine, Stalled, World};
use sakia_io::{ShardHandle, ShardMain, ShardSpec, Spawner, fs, sleep};
use sakia_metadata::store_capability::ObjectAckSupport;
use sakia_metrics::{Format, Registry};
use sakia_remote::ObjectKey;
use sakia_remote::cost::{StatusClass, StoreMetrics, Verb};
use sakia_remote::key::KeySpace;
use sakia_remote::profile::StoreProfile;
use sakia_remote::url::zones;
use sakia_replica::cluster::object_ack::store_capabilities::StoreCapabilities;
use sakia_store::{ObjectStore, SimulatedBucket, SimulatedStore};
use sakia_tiered::TieredStoreFactory;

use crate::checkers::coverage;
use crate::checkers::history::{History, TopicPartition};
use crate::checkers::request_checker::RequestChecker;
use crate::harness::client::KafkaClient;
use crate::workloads::producer::{self, Workload};

const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Node ID of the first controller, unless a broker has it. Further controllers have consecutive IDs.
const FIRST_CONTROLLER_ID: i32 = 9;
pub const LOG_DIR: &str = "/data";
/// Key prefix of all remote WAL objects.
const PREFIX: &str = "wal";

/// A broker or controller: its machine, its configuration and its current process.
pub struct Node {
    pub id: i32,
    pub machine: Machine,
    /// A read replica has no assigned partitions and replicates all of them.
    pub is_read_replica: bool,
    /// The result of the probe of the WAL buckets, for the next start.
    pub store_capabilities: StoreCapabilities,
    config: Arc<BrokerConfig>,
    /// The source of `config`. See [`parse_config`].
    properties: BTreeMap<String, String>,
    running: Option<ServerHandle>,
    /// The key prefixes in the WAL buckets and in tiered storage, for the next start.
    pub wal_prefix: &'static str,
    pub tier_prefix: &'static str,
    /// Metrics of the current or most recent process.
    pub registry: Registry,
    /// Object store metrics of every process that has run on this node.
    stores: Vec<StoreMetrics>,
    boots: u64,
    is_booted: bool,
}

/// All nodes and object stores of one simulation.
pub struct Cluster {
    pub world: World,
    /// The first of `buckets`. Most tests have only this one.
    pub bucket: SimulatedBucket,
    /// One bucket per entry of `remote.wal.storage.url`.
    pub buckets: Vec<SimulatedBucket>,
    /// The bucket for tiered storage.
    pub tier: SimulatedBucket,
    pub controllers: Vec<Node>,
    pub brokers: Vec<Node>,
    /// The machine on which clients run.
    pub client_machine: Machine,
    /// Objects that the test has corrupted or injected. The final checks skip them.
    pub corrupted: BTreeSet<ObjectKey>,
    /// Object store metrics of clients other than brokers.
    readers: Vec<StoreMetrics>,
    /// Counts the brokers' requests to `buckets` by object.
    pub request_checker: RequestChecker,
    /// Learns of every start of a broker, whichever step causes it.
    pub history: Option<Rc<History>>,
}

/// Returns the key of the object with this sequence number in a WAL stream.
pub fn object_key(stream: &str, sequence: u64) -> ObjectKey {
    ObjectKey::new(&format!("{stream}/{sequence:020}"))
}

/// Returns whether `key` is a label object, which identifies its bucket and holds no records.
pub fn is_label(key: &ObjectKey) -> bool {
    key.as_str().ends_with("/label")
}

/// Returns whether `key` is a label, an ownership marker, a probe or a backup, none of which holds records.
pub fn is_bookkeeping(key: &ObjectKey) -> bool {
    is_label(key) || matches!(key.as_str().split('/').nth(1), Some("owners" | "probe" | "backups"))
}

/// Returns the key space that the brokers use in `bucket`.
pub fn key_space(bucket: &SimulatedBucket) -> KeySpace {
    let label = bucket.keys().into_iter().find(is_label).expect("a bucket in use should have a label");
    let incarnation = label.as_str().split('/').nth(1).expect("the incarnation should follow the prefix");
    KeySpace::new(PREFIX, incarnation)
}

/// The size and configuration of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    pub controllers: usize,
    pub brokers: usize,
    /// Number of read replicas. They come last in `Cluster::brokers`, each in its own zone.
    pub read_replicas: usize,
    pub shards: usize,
    /// If set, the brokers take turns among this many zones.
    pub zones: Option<usize>,
    /// Whether the nodes run without [`SHORT_TIMEOUTS`].
    pub has_default_timeouts: bool,
    /// The behaviour of the WAL buckets while no fault is active.
    pub wal_store: StoreProfile,
    /// Overrides of [`DEFAULT_CONFIGS`].
    pub configs: Vec<(&'static str, String)>,
    /// Sets fields of the brokers' config that have no key. [`Node::set_properties`] resets them.
    pub adjust_config: Option<fn(&mut BrokerConfig)>,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            controllers: 1,
            brokers: 2,
            read_replicas: 0,
            shards: 1,
            zones: None,
            has_default_timeouts: false,
            wal_store: StoreProfile::IDEAL,
            configs: Vec::new(),
            adjust_config: None,
        }
    }
}

impl Cluster {
    /// Creates the machines of a cluster without starting any process.
    pub fn new(seed: u64, spec: &ClusterSpec) -> Self {
        crate::harness::trace::init();
        let world = World::new(seed);
        let url = spec.configs.iter().rev().find(|(name, _)| *name == "remote.wal.storage.url");
        let count = url.map_or(1, |(_, url)| zones::split(url).expect("URL should be valid").len());
        let buckets: Vec<_> =
            (0..count).map(|_| SimulatedBucket::with_profile(world.random().next_u64(), spec.wal_store)).collect();
        let controllers =
            controllers(spec).map(|(id, name)| Node::new(&world, id, &name, controller_properties(id, spec))).collect();
        let brokers = (1..=spec.brokers + spec.read_replicas)
            .map(|number| {
                let id = i32::try_from(number).expect("value fits the target type");
                let is_read_replica = number > spec.brokers;
                let zone = match spec.zones {
                    Some(zones) if !is_read_replica => (number - 1) % zones + 1,
                    _ => number,
                };
                let name = if zone == number { format!("az{zone}") } else { format!("az{zone}-{number}") };
                let mut props = broker_properties(id, &name, &format!("az{zone}"), spec);
                if is_read_replica {
                    props.insert("remote.wal.read.replica.enable".to_owned(), "true".to_owned());
                }
                let mut node = Node { is_read_replica, ..Node::new(&world, id, &name, props) };
                if let Some(adjust) = spec.adjust_config {
                    adjust(Arc::make_mut(&mut node.config));
                }
                node
            })
            .collect();
        let outside = world.machine("outside");
        let bucket = buckets[0].clone();
        let corrupted = BTreeSet::new();
        let readers = Vec::new();
        let profile = StoreProfile::ideal(Duration::from_millis(30), Duration::from_millis(20));
        let tier = SimulatedBucket::with_profile(world.random().next_u64(), profile);
        Self {
            world,
            bucket,
            buckets,
            tier,
            controllers,
            brokers,
            client_machine: outside,
            corrupted,
            readers,
            request_checker: RequestChecker::default(),
            history: None,
        }
    }

    /// Starts all processes and waits until every broker is unfenced. A topic created earlier would be assigned as if
    /// some brokers were down.
    pub fn started(seed: u64, spec: &ClusterSpec) -> Self {
        let mut cluster = Self::new(seed, spec);
        for number in 0..cluster.controllers.len() {
            cluster.start_controller(number);
        }
        for number in 0..cluster.brokers.len() {
            cluster.start_broker(number);
        }
        let kafka = KafkaClient::new("starting", &cluster.hosts());
        let all = cluster.brokers.len();
        let serving = async move {
            while kafka.refresh(&[]).await.is_err() || kafka.brokers_known() < all {
                sleep(Duration::from_millis(10)).await;
            }
        };
        cluster.run_client(Duration::from_secs(30), serving).expect("brokers did not start in time");
        cluster
    }

    /// Creates nodes with the same configs and buckets in a world of their own, so that the two clusters cannot reach
    /// each other. The disks are empty, and no process is running.
    pub fn twin(&self) -> Self {
        let world = World::new(self.world.random().next_u64());
        world.run_for(self.world.now().as_duration());
        let twin_of = |node: &Node| Node {
            is_read_replica: node.is_read_replica,
            config: node.config.clone(),
            // Other machines have other boot IDs.
            boots: node.boots + 1000,
            ..Node::new(&world, node.id, &node.machine.name(), node.properties.clone())
        };
        Self {
            bucket: self.bucket.clone(),
            buckets: self.buckets.clone(),
            tier: self.tier.clone(),
            controllers: self.controllers.iter().map(twin_of).collect(),
            brokers: self.brokers.iter().map(twin_of).collect(),
            client_machine: world.machine("outside"),
            corrupted: self.corrupted.clone(),
            readers: Vec::new(),
            request_checker: RequestChecker::default(),
            history: None,
            world,
        }
    }

    pub fn start_controller(&mut self, number: usize) {
        let node = &mut self.controllers[number];
        node.prepare_start(&self.world);
        node.running = Some(start_controller(node.controller_start()).expect("the machine is up"));
    }

    pub fn start_broker(&mut self, number: usize) {
        let node = &mut self.brokers[number];
        node.prepare_start(&self.world);
        if let Some(history) = &self.history {
            history.transactions.on_broker_start(node, history.partitions.borrow().keys());
        }
        let stores = clients(&self.buckets, &node.machine.name());
        node.stores.push(stores[0].metrics());
        let tier = self.tier.client(&node.machine.name());
        let tier =
            TieredStoreFactory { open: Arc::new(move || Rc::new(tier.clone())), prefix: node.tier_prefix.to_owned() };
        let checker = self.request_checker.clone();
        let host = node.machine.name();
        let store: StoreFactory =
            Arc::new(move || stores.iter().map(|store| checker.observe(&host, Rc::new(store.clone()))).collect());
        let start = BrokerStart {
            config: node.config.clone(),
            spawner: node.spawner(),
            store: node.config.wal.enabled.then_some(store),
            registry: node.registry.clone(),
            prefix: node.wal_prefix.to_owned(),
            store_capabilities: node.store_capabilities.clone(),
            tier: node.config.tiered_storage.enabled.then_some(tier),
        };
        let started = if node.config.has_role(ProcessRole::Controller) {
            start_combined(start, node.controller_start())
        } else {
            start_broker(start)
        };
        node.running = Some(started.expect("the machine is up"));
    }

    /// Crashes the broker's machine. Does nothing if it is already down.
    pub fn crash_broker(&mut self, number: usize, crash: Crash) {
        self.brokers[number].crash(crash);
    }

    /// Powers off the broker's machine and erases its log directory.
    pub fn lose_disk(&mut self, number: usize) {
        self.brokers[number].lose_disk(&self.world);
    }

    /// Powers off the controller's machine and erases its metadata log.
    pub fn lose_controller_disk(&mut self, number: usize) {
        self.controllers[number].lose_disk(&self.world);
    }

    /// Creates a controller with the first one's config and these overrides, and returns its index.
    pub fn new_controller(&mut self, configs: &[(&str, &str)]) -> usize {
        let id = self.controllers.last().expect("a cluster has a controller").id + 1;
        let name = format!("control{id}");
        let mut props = BTreeMap::clone(&self.controllers[0].config.properties);
        props.insert("node.id".to_owned(), id.to_string());
        props.insert("advertised.listeners".to_owned(), format!("CONTROLLER://{name}:9093"));
        props.extend(configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        self.controllers.push(Node::new(&self.world, id, &name, props));
        self.controllers.len() - 1
    }

    pub fn crash_controller(&mut self, number: usize, crash: Crash) {
        self.controllers[number].crash(crash);
    }

    /// Returns the index of the controller whose metrics report it as active.
    pub fn active_controller(&self) -> Option<usize> {
        let is_active = |node: &Node| {
            node.running.is_some() && node.metric("kafka_controller_kafkacontroller_activecontrollercount", "") == 1
        };
        self.controllers.iter().position(is_active)
    }

    /// Shuts a broker down cleanly and waits for it to exit. A paused broker is resumed first.
    pub fn stop_broker(&mut self, number: usize) {
        let node = &mut self.brokers[number];
        let Some(running) = node.running.take() else { return };
        running.stop();
        let machine = node.machine.clone();
        machine.resume();
        // A real process exits once its shutdown stalls. Waiting for the shards instead finds those that hang, but on a
        // slow disk one log can need a minute to write its backlog of small segments.
        let stopped = self.world.run_until(Duration::from_mins(5), |_| machine.running_shards() == 0);
        stopped.expect("broker shutdown timed out");
    }

    /// Returns whether the broker was started and the test has not crashed or stopped it since.
    pub fn is_broker_up(&self, number: usize) -> bool {
        self.brokers[number].running.is_some()
    }

    /// Clears network, WAL bucket, disk and clock drift faults, resumes paused machines and starts every process that
    /// is down.
    pub fn heal(&mut self) {
        self.world.network().heal_all();
        for bucket in &self.buckets {
            bucket.change_faults(|faults| *faults = sakia_store::simulated::Faults::default());
        }
        for node in self.brokers.iter().chain(&self.controllers) {
            node.machine.disk().heal();
            node.machine.clock().drift(0);
            node.machine.resume();
        }
        self.start_missing();
    }

    /// Starts every process that is not running.
    pub fn start_missing(&mut self) {
        for number in 0..self.controllers.len() {
            if self.controllers[number].running.is_none() || self.controllers[number].is_dead() {
                self.crash_controller(number, Crash::Kill);
                self.start_controller(number);
            }
        }
        for number in 0..self.brokers.len() {
            self.start_if_down(number);
        }
    }

    /// Starts a broker unless it is already running.
    pub fn start_if_down(&mut self, number: usize) {
        if !self.is_broker_up(number) || self.brokers[number].is_dead() {
            self.brokers[number].crash(Crash::Kill);
            self.start_broker(number);
        }
    }

    /// Advances the wall clocks of all machines at once.
    pub fn advance_clocks(&self, by: Duration) {
        let by_ms = i64::try_from(by.as_millis()).expect("value fits the target type");
        let machines = self.brokers.iter().chain(&self.controllers).map(|node| &node.machine);
        machines.chain([&self.client_machine]).for_each(|machine| machine.clock().jump_ms(by_ms));
    }

    /// Runs until `condition` holds, and returns whether it did within `limit`. Unlike [`World::run_until`], this does
    /// not check after every step, so it suits conditions that render metrics or list a bucket.
    pub fn poll_until(&self, limit: Duration, condition: impl Fn() -> bool) -> bool {
        let deadline = self.world.now() + limit;
        while !condition() {
            if self.world.now() >= deadline {
                return false;
            }
            self.world.run_for(Duration::from_millis(20));
        }
        true
    }

    /// Returns the bootstrap hosts for clients.
    pub fn hosts(&self) -> Vec<String> {
        self.brokers.iter().map(|node| node.machine.name()).collect()
    }

    /// Spawns a client that must finish before the run can end.
    pub fn spawn_awaited(&self, history: &Rc<History>, client: impl Future<Output = ()> + 'static) -> Client<()> {
        history.running.set(history.running.get() + 1);
        let history = history.clone();
        self.world.spawn_client(&self.client_machine, async move {
            client.await;
            history.running.set(history.running.get() - 1);
        })
    }

    /// Spawns an idempotent producer that must finish before the run can end. Its client ID is the workload's writer.
    pub fn spawn_producer(&self, history: &Rc<History>, workload: Workload) {
        let kafka = KafkaClient::new(&workload.writer, &self.hosts());
        self.spawn_awaited(history, producer::run(kafka, history.clone(), workload, self.world.random()));
    }

    /// Runs the simulation until `client` has finished on the clients' machine, for at most `limit` of virtual time.
    pub fn run_client<T: 'static>(
        &self,
        limit: Duration,
        client: impl Future<Output = T> + 'static,
    ) -> Result<T, Stalled> {
        self.world.block_on(&self.client_machine, limit, client)
    }

    /// Runs `requests` with a new client, and returns their result. They must finish within a minute.
    #[track_caller]
    pub fn with_client<T: 'static>(&self, id: &str, requests: impl AsyncFnOnce(Rc<KafkaClient>) -> T + 'static) -> T {
        let kafka = KafkaClient::new(id, &self.hosts());
        self.run_client(super::MINUTE, async move { requests(kafka).await }).expect("the client timed out")
    }

    pub fn create_topic(&self, name: &str, partitions: i32, replicas: i16, configs: &[(&str, &str)]) {
        let kafka = KafkaClient::new("admin", &self.hosts());
        let name = name.to_owned();
        let configs: Vec<_> = configs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        let creating = async move {
            let configs: Vec<_> = configs.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
            kafka.create_topic(&name, partitions, replicas, &configs).await;
        };
        self.run_client(ADMIN_TIMEOUT, creating).expect("topic creation timed out");
    }

    pub fn alter_topic(&self, topic: &'static str, key: &'static str, value: &'static str) {
        let kafka = KafkaClient::new("admin", &self.hosts());
        let altering = async move { kafka.alter_topic(topic, key, value).await };
        self.run_client(ADMIN_TIMEOUT, altering).expect("config change timed out");
    }

    pub fn delete_topic(&self, topic: &'static str) {
        let kafka = KafkaClient::new("admin", &self.hosts());
        let deleting = async move { kafka.delete_topic(topic).await };
        self.run_client(ADMIN_TIMEOUT, deleting).expect("topic deletion timed out");
    }

    /// Signals the clients to stop and waits until they have.
    pub fn stop_clients(&self, history: &History) {
        history.should_stop.set(true);
        let ended = self.world.run_until(Duration::from_secs(60), |_| history.running.get() == 0);
        ended.expect("clients did not stop in time");
    }

    /// Returns the keys in the first bucket, excluding bookkeeping.
    pub fn objects(&self) -> Vec<ObjectKey> {
        self.bucket.keys().into_iter().filter(|key| !is_bookkeeping(key)).collect()
    }

    /// Returns the keys in tiered storage, excluding bookkeeping.
    pub fn tiered_objects(&self) -> Vec<ObjectKey> {
        self.tier.keys().into_iter().filter(|key| !is_bookkeeping(key)).collect()
    }

    /// Returns the key prefix of the broker's latest WAL stream and the sequence number of its last object.
    pub fn last_object(&self, number: usize) -> Option<(String, u64)> {
        let id = format!("/wal/{}/", self.brokers[number].id);
        let keys: Vec<ObjectKey> = self.buckets.iter().flat_map(SimulatedBucket::keys).collect();
        let of_broker = keys.iter().map(ObjectKey::as_str).filter(|key| key.contains(&id));
        let parts = of_broker.map(|key| {
            let (stream, sequence) = key.rsplit_once('/').expect("key should contain a sequence number");
            let (_, epoch) = stream.rsplit_once('/').expect("key should contain a broker epoch");
            let epoch: u64 = epoch.parse().expect("value should be a number");
            (epoch, sequence.parse().expect("sequence should be a number"), stream.to_owned())
        });
        parts.max().map(|(_, sequence, stream)| (stream, sequence))
    }

    /// Returns a client for each bucket, for use outside the brokers.
    pub fn bucket_readers(&mut self) -> Vec<Rc<dyn ObjectStore>> {
        let stores = clients(&self.buckets, "reader");
        self.readers.push(stores[0].metrics());
        stores.into_iter().map(|store| -> Rc<dyn ObjectStore> { Rc::new(store) }).collect()
    }

    /// Returns the sum of a metric over all brokers.
    pub fn metric(&self, name: &str, label: &str) -> u64 {
        self.brokers.iter().map(|node| node.metric(name, label)).sum()
    }

    /// Returns the machines of all brokers except read replicas.
    pub fn replica_disks(&self) -> Vec<Machine> {
        self.brokers.iter().filter(|node| !node.is_read_replica).map(|node| node.machine.clone()).collect()
    }

    /// Returns the object store requests that brokers and other readers have counted.
    pub fn attempts(&self, verb: Verb) -> RequestCounts {
        let stores = self.brokers.iter().flat_map(|node| &node.stores).chain(&self.readers);
        let counts = stores.map(StoreMetrics::counts);
        counts.fold(RequestCounts::default(), |sum, counts| RequestCounts {
            completed: sum.completed + counts.responses(verb),
            without_response: sum.without_response + counts.of(verb, StatusClass::NoResponse),
        })
    }
}

/// Client-side counts of object store requests with one verb.
#[derive(Clone, Copy, Default, Debug)]
pub struct RequestCounts {
    pub completed: u64,
    pub without_response: u64,
}

/// Reads a node's config. A key that begins with `pool.` sets the limit of one memory pool in bytes, as no user can.
fn parse_config(properties: &BTreeMap<String, String>) -> BrokerConfig {
    let (pools, keys): (BTreeMap<_, _>, _) =
        properties.clone().into_iter().partition(|(key, _)| key.starts_with("pool."));
    let (mut config, _) = BrokerConfig::from_properties(&keys).expect("simulator configuration should be valid");
    for (key, bytes) in pools {
        let limit = match key.as_str() {
            "pool.tail" => &mut config.memory.tail_bytes,
            "pool.handler" => &mut config.memory.handler_bytes,
            "pool.client.state" => &mut config.memory.client_state_bytes,
            "pool.response" => &mut config.memory.response_bytes,
            "pool.wal.index" => &mut config.memory.wal_index_bytes,
            "pool.wal.download" => &mut config.memory.wal_download_bytes,
            "pool.tiered.cache" => &mut config.memory.tiered_cache_bytes,
            other => panic!("there is no {other}"),
        };
        *limit = bytes.parse().expect("the limit of a pool is a number");
    }
    config
}

impl Node {
    fn new(world: &World, id: i32, name: &str, props: BTreeMap<String, String>) -> Self {
        let store_capabilities = StoreCapabilities::default();
        store_capabilities.set(ObjectAckSupport::AllTopics);
        Self {
            id,
            machine: world.machine(name),
            is_read_replica: false,
            store_capabilities,
            config: Arc::new(parse_config(&props)),
            properties: props,
            running: None,
            wal_prefix: PREFIX,
            tier_prefix: "tier",
            registry: Registry::new(),
            stores: Vec::new(),
            boots: 0,
            is_booted: false,
        }
    }

    fn controller_start(&self) -> ControllerStart {
        ControllerStart { config: self.config.clone(), spawner: self.spawner(), registry: self.registry.clone() }
    }

    /// Changes keys of `server.properties` for the next start.
    pub fn set_properties(&mut self, pairs: &[(&str, &str)]) {
        self.properties.extend(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        self.config = Arc::new(parse_config(&self.properties));
    }

    /// Returns keys to their defaults for the node's next start.
    pub fn remove_properties(&mut self, names: &[&str]) {
        self.properties.retain(|name, _| !names.contains(&name.as_str()));
        self.set_properties(&[]);
    }

    fn lose_disk(&mut self, world: &World) {
        self.crash(Crash::PowerLoss);
        self.machine.power_on();
        let emptying = async move { fs::remove_dir_all(LOG_DIR.as_ref()).await };
        let emptied = world.block_on(&self.machine, Duration::from_secs(10), emptying);
        emptied.expect("disk operation timed out").expect("disk operation should succeed");
    }

    /// Sets the number of shards for the next start.
    pub fn set_shards(&mut self, shards: usize) {
        Arc::make_mut(&mut self.config).shards = shards;
    }

    /// Sets `remote.wal.storage.url` for the next start. `Cluster::buckets` must have one bucket per entry by then.
    pub fn set_wal_url(&mut self, url: &str) {
        let config = Arc::make_mut(&mut self.config);
        let buckets = zones::split(url).expect("URL should be valid");
        config.wal.write_order = zones::write_order(&buckets, config.rack.as_deref());
        url.clone_into(&mut config.wal.url);
    }

    /// Changes the static config for the next start.
    pub fn edit_config(&mut self, edit: impl FnOnce(&mut BrokerConfig)) {
        edit(Arc::make_mut(&mut self.config));
    }

    /// Boots the machine if necessary and resets the metrics for a new process.
    fn prepare_start(&mut self, world: &World) {
        assert!(self.running.is_none(), "a process is already running on this node");
        if !self.machine.is_up() {
            self.machine.power_on();
        }
        if !self.is_booted {
            self.boot(world);
        }
        self.registry = Registry::new();
        coverage::on_process_start(&self.registry);
    }

    /// Writes a new boot ID to the path at which Linux exposes it.
    fn boot(&mut self, world: &World) {
        self.boots += 1;
        self.is_booted = true;
        let text = format!("{:08x}-0000-4000-8000-{:012x}\n", self.id, self.boots);
        let written = world.block_on(&self.machine, Duration::from_secs(10), async move {
            fs::create_dir_all("/proc/sys/kernel/random".as_ref()).await?;
            fs::replace_file("/proc/sys/kernel/random/boot_id".as_ref(), text.into_bytes()).await
        });
        written.expect("disk operation timed out").expect("disk operation should succeed");
    }

    fn crash(&mut self, crash: Crash) {
        if self.machine.is_up() {
            self.machine.crash(crash);
        }
        self.running = None;
        if crash == Crash::PowerLoss {
            self.is_booted = false;
        }
    }

    /// Makes a power loss that has just occurred affect only the file system, as if it had been mounted again.
    pub fn keep_boot_id(&mut self) {
        self.boots -= u64::from(!self.is_booted);
    }

    /// Returns the config of the node's next process.
    pub fn config(&self) -> Arc<BrokerConfig> {
        self.config.clone()
    }

    /// Sets `log.dirs` for the node's next process.
    pub fn set_log_dirs(&mut self, log_dirs: &[&str]) {
        Arc::make_mut(&mut self.config).log_dirs = log_dirs.iter().map(Into::into).collect();
    }

    /// Returns the path of a partition's directory, or `None` if no configured log directory has it.
    pub fn partition_dir(&self, (topic, partition): &TopicPartition) -> Option<String> {
        let mut paths = self.config.log_dirs.iter().map(|dir| format!("{}/{topic}-{partition}", dir.display()));
        paths.find(|path| self.machine.disk().list_dir(path).is_ok())
    }

    /// Returns whether the process has exited or failed on its own.
    pub fn is_dead(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.has_failed() || self.machine.running_shards() == 0)
    }

    fn spawner(&self) -> Arc<dyn Spawner> {
        Arc::new(NamingSpawner { machine: self.machine.name(), inner: self.machine.spawner() })
    }

    /// Returns the sum of the metric's series whose line in the Prometheus output contains `label`.
    pub fn metric(&self, name: &str, label: &str) -> u64 {
        self.parsed_metric(name, label)
    }

    /// Like [`Self::metric`], for values of any type.
    pub fn parsed_metric<T: FromStr + Sum>(&self, name: &str, label: &str) -> T {
        let mut output = String::new();
        // The series of a histogram or a summary add a suffix to the name of their family.
        let mut scrape = self.registry.scrape_selected(Format::Prometheus, |family| name.starts_with(family));
        while scrape.write(&mut output) {}
        let series = output.lines().filter(|line| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])) && line.contains(label)
        });
        let value = |line: &str| -> Option<T> { line.rsplit(' ').next().and_then(|value| value.parse().ok()) };
        series.map(|line| value(line).unwrap_or_else(|| panic!("metric value has another type: {line}"))).sum()
    }
}

/// Prefixes shard names with the machine name, for log output.
struct NamingSpawner {
    machine: String,
    inner: Arc<dyn Spawner>,
}

impl Spawner for NamingSpawner {
    fn start(&self, spec: ShardSpec, main: ShardMain) -> std::io::Result<ShardHandle> {
        self.inner.start(ShardSpec { name: format!("{} {}", self.machine, spec.name), ..spec }, main)
    }
}

/// Returns a client for each bucket. The clients share one set of metrics.
fn clients(buckets: &[SimulatedBucket], name: &str) -> Vec<SimulatedStore> {
    let first = buckets[0].client(name);
    let others = buckets[1..].iter().map(|bucket| bucket.client(name).share_metrics_with(&first));
    std::iter::once(first.clone()).chain(others).collect()
}

/// Returns the node ID and host name of each controller.
fn controllers(spec: &ClusterSpec) -> impl Iterator<Item = (i32, String)> {
    let last_broker_id = i32::try_from(spec.brokers + spec.read_replicas).expect("there are few brokers");
    let first_id = FIRST_CONTROLLER_ID.max(last_broker_id + 1);
    let name = move |id| if id == first_id { "control".to_owned() } else { format!("control{id}") };
    (first_id..).take(spec.controllers).map(move |id| (id, name(id)))
}

fn properties(spec: &ClusterSpec) -> BTreeMap<String, String> {
    let timeouts = if spec.has_default_timeouts { &[] } else { SHORT_TIMEOUTS };
    let pairs = DEFAULT_CONFIGS.iter().chain(timeouts);
    let mut props: BTreeMap<String, String> =
        pairs.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    props.extend(spec.configs.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
    let voters: Vec<String> = controllers(spec).map(|(id, name)| format!("{id}@{name}:9093")).collect();
    props.insert("controller.quorum.voters".to_owned(), voters.join(","));
    props.insert("log.dirs".to_owned(), LOG_DIR.to_owned());
    props.insert("http.port".to_owned(), "0".to_owned());
    props
}

/// A value for `remote.wal.storage.url` with one bucket in each of the first two zones.
pub const TWO_BUCKETS: &str = "az1=s3://sakia-az1/wal,az2=s3://sakia-az2/wal";

/// The same for three zones.
pub const THREE_BUCKETS: &str = "az1=s3://sakia-az1/wal,az2=s3://sakia-az2/wal,az3=s3://sakia-az3/wal";

const DEFAULT_CONFIGS: &[(&str, &str)] = &[
    // Founding stays on after the first start, so that the other guards against a second cluster are tested.
    ("controller.quorum.founding.enable", "true"),
    // The checkers read the whole journal, so it is kept small.
    ("log.journal.bytes", "524288"),
    // Many tests count the objects and requests of the remote WAL, so backups are enabled only where they matter.
    ("backup.interval.ms", "0"),
    ("min.insync.replicas", "1"),
    ("default.replication.factor", "2"),
    ("offsets.topic.replication.factor", "2"),
    ("offsets.topic.num.partitions", "2"),
    ("remote.wal.storage.url", "s3://sakia-wal/wal"),
    // The simulated bucket has the latency of S3 Express One Zone.
    ("remote.wal.price.list", "s3-express"),
    // Most tests follow records through the bucket, at loads for which direct replication would be cheaper.
    ("remote.wal.adaptive.enable", "false"),
    ("remote.wal.object.allow.untiered", "true"),
    ("pool.tail", "67108864"),
];

const SHORT_TIMEOUTS: &[(&str, &str)] = &[
    ("broker.session.timeout.ms", "1000"),
    ("broker.heartbeat.interval.ms", "200"),
    ("remote.wal.fallback.after.ms", "400"),
    ("replica.lag.time.max.ms", "1500"),
    ("replica.fetch.wait.max.ms", "200"),
    ("replica.high.watermark.checkpoint.interval.ms", "1000"),
];

fn broker_properties(id: i32, name: &str, zone: &str, spec: &ClusterSpec) -> BTreeMap<String, String> {
    let mut props = properties(spec);
    props.insert("process.roles".to_owned(), "broker".to_owned());
    props.insert("node.id".to_owned(), id.to_string());
    props.insert("broker.rack".to_owned(), zone.to_owned());
    props.insert("listeners".to_owned(), "PLAINTEXT://:9092".to_owned());
    props.insert("advertised.listeners".to_owned(), format!("PLAINTEXT://{name}:9092"));
    props.insert("shards".to_owned(), spec.shards.to_string());
    props
}

fn controller_properties(id: i32, spec: &ClusterSpec) -> BTreeMap<String, String> {
    let mut props = properties(spec);
    props.insert("process.roles".to_owned(), "controller".to_owned());
    props.insert("node.id".to_owned(), id.to_string());
    props.insert("listeners".to_owned(), "CONTROLLER://:9093".to_owned());
    props
}
