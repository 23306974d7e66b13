//! A cluster of one seed: its buckets, controllers, brokers in zones, each process on a machine of its own.
//!
//! Settings are those of `sakia dev` with shorter times, so that sessions, lags and fallbacks end within a run.
//! A killed machine keeps its boot id, as a killed process does; one that lost its power has a new one (R3).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::Settings;
use sakia_engine::cluster::store_capabilities::Confirming;
use sakia_engine::server::{BrokerStart, ControllerStart, Running, StoreFactory, start_broker, start_controller};
use sakia_engine::tiered_storage::TierStore;
use sakia_io::sim::{Client, Crash, Machine, World};
use sakia_io::{ShardHandle, ShardMain, ShardSpec, Spawner, fs, sleep};
use sakia_metadata::store_capability::Confirms;
use sakia_metrics::Registry;
use sakia_remote::ObjectKey;
use sakia_remote::cost::{StatusClass, StoreCounters, Verb};
use sakia_remote::key::KeySpace;
use sakia_remote::url::zones;
use sakia_store::simulated::Latency;
use sakia_store::{ObjectStore, SimulatedBucket, SimulatedStore};

use crate::history::History;
use crate::kafka::Kafka;

/// The first controller; others have the next ids.
const CONTROLLER: i32 = 9;
pub const FOLDER: &str = "/data";
/// What names of objects begin with, but for segments in the slow store.
const PREFIX: &str = "wal";

/// How a process is made and what runs of it.
pub struct Node {
    pub id: i32,
    pub machine: Machine,
    /// It is assigned to nothing and copies everything.
    pub is_read_replica: bool,
    settings: Arc<Settings>,
    running: Option<Running>,
    /// Of the process that runs, or ran last.
    pub registry: Registry,
    /// Of every process so far.
    stores: Vec<StoreCounters>,
    boots: u64,
    is_booted: bool,
}

/// The cluster.
pub struct Cluster {
    pub world: World,
    /// The first of `buckets`; nearly always the only one.
    pub bucket: SimulatedBucket,
    /// As many as `remote.wal.storage.url` names.
    pub buckets: Vec<SimulatedBucket>,
    /// The slow store of tiered storage.
    pub tier: SimulatedBucket,
    pub controllers: Vec<Node>,
    pub brokers: Vec<Node>,
    /// Where clients run.
    pub outside: Machine,
    /// Objects that the test has damaged, or put there.
    pub damaged: BTreeSet<ObjectKey>,
    /// Of who reads the bucket beside the brokers.
    readers: Vec<StoreCounters>,
}

/// The name of an object in a stream.
pub fn object_key(stream: &str, sequence: u64) -> ObjectKey {
    ObjectKey::new(&format!("{stream}/{sequence:020}"))
}

/// Whether an object only says which bucket it lies in.
pub fn is_label(key: &ObjectKey) -> bool {
    key.as_str().ends_with("/label")
}

/// How objects are named in a bucket that brokers use.
pub fn key_space(bucket: &SimulatedBucket) -> KeySpace {
    let label = bucket.keys().into_iter().find(is_label).expect("whoever uses it has labelled it");
    let incarnation = label.as_str().split('/').nth(1).expect("it lies behind the prefix");
    KeySpace::new(PREFIX, incarnation)
}

/// What differs from run to run.
#[derive(Clone, Debug)]
pub struct Shape {
    pub controllers: usize,
    pub brokers: usize,
    /// More brokers, behind the others, each in a zone of its own.
    pub read_replicas: usize,
    pub shards: usize,
    /// Over the settings below.
    pub settings: Vec<(&'static str, String)>,
}

impl Default for Shape {
    fn default() -> Self {
        Self { controllers: 1, brokers: 2, read_replicas: 0, shards: 1, settings: Vec::new() }
    }
}

impl Cluster {
    /// The machines of a cluster; nothing runs.
    pub fn new(seed: u64, shape: &Shape) -> Self {
        crate::trace::begin();
        let world = World::new(seed);
        let url = shape.settings.iter().rev().find(|(name, _)| *name == "remote.wal.storage.url");
        let count = url.map_or(1, |(_, url)| zones::split(url).expect("a right setting").len());
        let buckets: Vec<_> = (0..count).map(|_| SimulatedBucket::new(world.random().next_u64())).collect();
        let controllers =
            controllers(shape).map(|(id, name)| Node::new(&world, id, &name, controller_settings(id, shape))).collect();
        let brokers = (1..=shape.brokers + shape.read_replicas)
            .map(|number| {
                let id = i32::try_from(number).expect("a few brokers");
                let name = format!("az{number}");
                let mut texts = broker_settings(id, &name, shape);
                let is_read_replica = number > shape.brokers;
                if is_read_replica {
                    texts.insert("remote.wal.read.replica.enable".to_owned(), "true".to_owned());
                }
                Node { is_read_replica, ..Node::new(&world, id, &name, texts) }
            })
            .collect();
        let outside = world.machine("outside");
        let (bucket, damaged, readers) = (buckets[0].clone(), BTreeSet::new(), Vec::new());
        let latency = Latency { put: Duration::from_millis(30), get: Duration::from_millis(20), ..Latency::default() };
        let tier = SimulatedBucket::with_latency(world.random().next_u64(), latency);
        Self { world, bucket, buckets, tier, controllers, brokers, outside, damaged, readers }
    }

    /// A cluster whose processes were all started, and whose brokers serve: sooner, topics are placed as if some were down.
    pub fn started(seed: u64, shape: &Shape) -> Self {
        let mut cluster = Self::new(seed, shape);
        for number in 0..cluster.controllers.len() {
            cluster.start_controller(number);
        }
        for number in 0..cluster.brokers.len() {
            cluster.start_broker(number);
        }
        let (kafka, all) = (Kafka::new("starting", &cluster.hosts()), cluster.brokers.len());
        let serving = async move {
            while kafka.refresh(&[]).await.is_err() || kafka.brokers_known() < all {
                sleep(Duration::from_millis(10)).await;
            }
        };
        cluster.world.block_on(&cluster.outside, Duration::from_secs(30), serving).expect("every broker serves");
        cluster
    }

    pub fn start_controller(&mut self, number: usize) {
        let node = &mut self.controllers[number];
        node.begin(&self.world);
        let start = ControllerStart {
            settings: node.settings.clone(),
            spawner: node.spawner(),
            registry: node.registry.clone(),
        };
        node.running = Some(start_controller(start).expect("the machine is up"));
    }

    pub fn start_broker(&mut self, number: usize) {
        let node = &mut self.brokers[number];
        node.begin(&self.world);
        let stores = clients(&self.buckets, &node.machine.name());
        node.stores.push(stores[0].counters());
        let confirming = Confirming::default();
        confirming.found(Confirms::Alone);
        let tier = self.tier.client(&node.machine.name());
        let tier = TierStore { open: Arc::new(move || Rc::new(tier.clone())), prefix: "tier".to_owned() };
        let start = BrokerStart {
            settings: node.settings.clone(),
            spawner: node.spawner(),
            store: Some(factory(stores)),
            registry: node.registry.clone(),
            prefix: PREFIX.to_owned(),
            confirming,
            tier: node.settings.tier.enabled.then_some(tier),
        };
        node.running = Some(start_broker(start).expect("the machine is up"));
    }

    /// Kills what runs on the broker's machine. Nothing if it is down.
    pub fn crash_broker(&mut self, number: usize, crash: Crash) {
        self.brokers[number].crash(crash);
    }

    /// The broker's machine loses its power, and its disk everything.
    pub fn lose_disk(&mut self, number: usize) {
        self.crash_broker(number, Crash::PowerLoss);
        let machine = &self.brokers[number].machine;
        machine.up();
        let emptying = async move { fs::remove_dir_all(FOLDER.as_ref()).await };
        let emptied = self.world.block_on(machine, Duration::from_secs(10), emptying);
        emptied.expect("nothing else runs there").expect("the disk works");
    }

    pub fn crash_controller(&mut self, number: usize, crash: Crash) {
        self.controllers[number].crash(crash);
    }

    /// The controller that says it is the active one.
    pub fn active_controller(&self) -> Option<usize> {
        let is_active = |node: &Node| {
            node.running.is_some() && node.metric("kafka_controller_kafkacontroller_activecontrollercount", "") == 1
        };
        self.controllers.iter().position(is_active)
    }

    /// Asks a broker to stop and waits until it has. One that stands still goes on first.
    pub fn stop_broker(&mut self, number: usize) {
        let node = &mut self.brokers[number];
        let Some(running) = node.running.take() else { return };
        running.stop();
        let machine = node.machine.clone();
        machine.resume();
        let stopped = self.world.run_until(Duration::from_secs(30), |_| machine.running_shards() == 0);
        stopped.expect("a broker stops when it is asked to");
    }

    /// Whether a process was started there and not crashed or stopped.
    pub fn is_broker_up(&self, number: usize) -> bool {
        self.brokers[number].running.is_some()
    }

    /// Starts everything that does not run, and heals everything.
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

    /// Starts every process that does not run.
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

    /// Starts one broker, if it does not run.
    pub fn start_if_down(&mut self, number: usize) {
        if !self.is_broker_up(number) || self.brokers[number].is_dead() {
            self.brokers[number].crash(Crash::Kill);
            self.start_broker(number);
        }
    }

    /// What clients are told to begin with.
    pub fn hosts(&self) -> Vec<String> {
        self.brokers.iter().map(|node| node.machine.name()).collect()
    }

    /// Starts a client whose end the run waits for.
    pub fn spawn_awaited(&self, history: &Rc<History>, client: impl Future<Output = ()> + 'static) -> Client<()> {
        history.running.set(history.running.get() + 1);
        let history = history.clone();
        self.world.spawn_client(&self.outside, async move {
            client.await;
            history.running.set(history.running.get() - 1);
        })
    }

    /// Tells clients to end, and waits until they have.
    pub fn end_clients(&self, history: &History) {
        history.is_over.set(true);
        let ended = self.world.run_until(Duration::from_secs(60), |_| history.running.get() == 0);
        ended.expect("clients end when they are told to");
    }

    /// What brokers put into the first bucket, but for its label.
    pub fn objects(&self) -> Vec<ObjectKey> {
        self.bucket.keys().into_iter().filter(|key| !is_label(key)).collect()
    }

    /// The stream of objects that a broker writes, or wrote last, and the number of its last object.
    pub fn last_object(&self, number: usize) -> Option<(String, u64)> {
        let id = format!("/wal/{}/", self.brokers[number].id);
        let keys: Vec<ObjectKey> = self.buckets.iter().flat_map(SimulatedBucket::keys).collect();
        let of_broker = keys.iter().map(ObjectKey::as_str).filter(|key| key.contains(&id));
        let parts = of_broker.map(|key| {
            let (stream, sequence) = key.rsplit_once('/').expect("names of objects have slashes");
            let (_, epoch) = stream.rsplit_once('/').expect("and a broker epoch");
            let epoch: u64 = epoch.parse().expect("which is a number");
            (epoch, sequence.parse().expect("they end with a number"), stream.to_owned())
        });
        parts.max().map(|(_, sequence, stream)| (stream, sequence))
    }

    /// The buckets for somebody else than a broker.
    pub fn bucket_readers(&mut self) -> Vec<Rc<dyn ObjectStore>> {
        let stores = clients(&self.buckets, "reader");
        self.readers.push(stores[0].counters());
        factory(stores)()
    }

    /// A counter summed over the brokers that run.
    pub fn metric(&self, name: &str, label: &str) -> u64 {
        self.brokers.iter().map(|node| node.metric(name, label)).sum()
    }

    /// Disks of the brokers that partitions are assigned to.
    pub fn replica_disks(&self) -> Vec<Machine> {
        self.brokers.iter().filter(|node| !node.is_read_replica).map(|node| node.machine.clone()).collect()
    }

    /// What brokers and other readers counted of their requests to the bucket: those that were answered, and all.
    pub fn attempts(&self, verb: Verb) -> Attempts {
        let stores = self.brokers.iter().flat_map(|node| &node.stores).chain(&self.readers);
        let counts = stores.map(StoreCounters::counts);
        counts.fold(Attempts::default(), |sum, counts| Attempts {
            answered: sum.answered + counts.answered(verb),
            unanswered: sum.unanswered + counts.of(verb, StatusClass::Unanswered),
        })
    }
}

/// Requests to the bucket of one verb.
#[derive(Clone, Copy, Default, Debug)]
pub struct Attempts {
    pub answered: u64,
    pub unanswered: u64,
}

impl Node {
    fn new(world: &World, id: i32, name: &str, texts: BTreeMap<String, String>) -> Self {
        let (settings, _) = Settings::from_properties(&texts).expect("the simulator's settings are valid");
        Self {
            id,
            machine: world.machine(name),
            is_read_replica: false,
            settings: Arc::new(settings),
            running: None,
            registry: Registry::new(),
            stores: Vec::new(),
            boots: 0,
            is_booted: false,
        }
    }

    /// Readies the machine for a process.
    fn begin(&mut self, world: &World) {
        assert!(self.running.is_none(), "one process at a time");
        if !self.machine.is_up() {
            self.machine.up();
        }
        if !self.is_booted {
            self.boot(world);
        }
        self.registry = Registry::new();
    }

    /// The kernel's name of this boot, where Linux has it.
    fn boot(&mut self, world: &World) {
        self.boots += 1;
        self.is_booted = true;
        let text = format!("{:08x}-0000-4000-8000-{:012x}\n", self.id, self.boots);
        let written = world.block_on(&self.machine, Duration::from_secs(10), async move {
            fs::create_dir_all("/proc/sys/kernel/random".as_ref()).await?;
            fs::replace_file("/proc/sys/kernel/random/boot_id".as_ref(), text.into_bytes()).await
        });
        written.expect("nothing else runs there").expect("the disk works");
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

    /// It was started and has ended by itself.
    pub fn is_dead(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.has_failed() || self.machine.running_shards() == 0)
    }

    fn spawner(&self) -> Arc<dyn Spawner> {
        Arc::new(Named { machine: self.machine.name(), inner: self.machine.spawner() })
    }

    /// The sum of a counter's series whose line contains `label`, as the metrics page shows it.
    pub fn metric(&self, name: &str, label: &str) -> u64 {
        let mut page = String::new();
        self.registry.render(&mut page);
        let series = page.lines().filter(|line| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])) && line.contains(label)
        });
        let value = |line: &str| -> Option<u64> { line.rsplit(' ').next().and_then(|value| value.parse().ok()) };
        series.map(|line| value(line).unwrap_or_else(|| panic!("no whole number: {line}"))).sum()
    }
}

/// Names shards by their machine, for the trace.
struct Named {
    machine: String,
    inner: Arc<dyn Spawner>,
}

impl Spawner for Named {
    fn start(&self, spec: ShardSpec, main: ShardMain) -> std::io::Result<ShardHandle> {
        self.inner.start(ShardSpec { name: format!("{} {}", self.machine, spec.name), ..spec }, main)
    }
}

/// Clients of all buckets that count together.
fn clients(buckets: &[SimulatedBucket], name: &str) -> Vec<SimulatedStore> {
    let first = buckets[0].client(name);
    let others = buckets[1..].iter().map(|bucket| bucket.client(name).counting_with(&first));
    std::iter::once(first.clone()).chain(others).collect()
}

fn factory(stores: Vec<SimulatedStore>) -> StoreFactory {
    Box::new(move || {
        let mut shared: Vec<Rc<dyn ObjectStore>> = Vec::new();
        for store in stores {
            shared.push(Rc::new(store));
        }
        shared
    })
}

/// Ids and names of the controllers.
fn controllers(shape: &Shape) -> impl Iterator<Item = (i32, String)> {
    let name = |id| if id == CONTROLLER { "control".to_owned() } else { format!("control{id}") };
    (CONTROLLER..).take(shape.controllers).map(move |id| (id, name(id)))
}

fn texts(pairs: &[(&str, &str)], shape: &Shape) -> BTreeMap<String, String> {
    let mut texts: BTreeMap<String, String> =
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    texts.extend(shape.settings.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
    let voters: Vec<String> = controllers(shape).map(|(id, name)| format!("{id}@{name}:9093")).collect();
    texts.insert("controller.quorum.voters".to_owned(), voters.join(","));
    texts.insert("log.dirs".to_owned(), FOLDER.to_owned());
    texts.insert("http.port".to_owned(), "0".to_owned());
    texts
}

/// For `remote.wal.storage.url`: a bucket for each of the first two zones.
pub const TWO_BUCKETS: &str = "az1=s3://sakia-az1/wal,az2=s3://sakia-az2/wal";

const SHARED: &[(&str, &str)] = &[
    ("broker.session.timeout.ms", "1000"),
    ("broker.heartbeat.interval.ms", "200"),
    ("min.insync.replicas", "1"),
    ("default.replication.factor", "2"),
    ("offsets.topic.replication.factor", "2"),
    ("offsets.topic.num.partitions", "2"),
    ("remote.log.wal.storage.system.enable", "true"),
    ("remote.wal.storage.url", "s3://sakia-wal/wal"),
    ("log.remote.wal.storage.enable", "true"),
    ("remote.wal.fallback.after.ms", "400"),
    ("remote.wal.object.allow.untiered", "true"),
    ("replica.lag.time.max.ms", "1500"),
    ("replica.fetch.wait.max.ms", "200"),
    ("replica.high.watermark.checkpoint.interval.ms", "1000"),
    ("replica.selector.class", "org.apache.kafka.common.replica.RackAwareReplicaSelector"),
    ("memory.tail.bytes", "67108864"),
];

fn broker_settings(id: i32, name: &str, shape: &Shape) -> BTreeMap<String, String> {
    let mut texts = texts(SHARED, shape);
    texts.insert("process.roles".to_owned(), "broker".to_owned());
    texts.insert("node.id".to_owned(), id.to_string());
    texts.insert("broker.rack".to_owned(), name.to_owned());
    texts.insert("listeners".to_owned(), "PLAINTEXT://:9092".to_owned());
    texts.insert("advertised.listeners".to_owned(), format!("PLAINTEXT://{name}:9092"));
    texts.insert("shards".to_owned(), shape.shards.to_string());
    texts
}

fn controller_settings(id: i32, shape: &Shape) -> BTreeMap<String, String> {
    let mut texts = texts(SHARED, shape);
    texts.insert("process.roles".to_owned(), "controller".to_owned());
    texts.insert("node.id".to_owned(), id.to_string());
    texts.insert("listeners".to_owned(), "CONTROLLER://:9093".to_owned());
    texts
}
