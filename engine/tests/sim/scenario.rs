//! Runs a scenario: a cluster, topics, a workload and a timeline of faults. `generator` builds random scenarios, and
//! `scenario_builder` hand-written ones.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, Failing, Machine, Random};
use sakia_io::{Moment, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_store::simulated::Reach;
use tracing::info;

use crate::cluster::{Cluster, FOLDER, Shape, object_key};
use crate::confirmed::Confirmed;
use crate::consumer::{Consumer, Source};
use crate::history::{History, Place, Promise};
use crate::kafka::Kafka;
use crate::path_steps::PathStep;
use crate::prefixes::Prefixes;
use crate::producer::Writing;
use crate::witness::Witness;
use crate::{ack_switches, checks, churn, commits, creations, damage, elections, prefixes, producer};

/// Minimum duration of the workload, and the period in which random faults start.
pub const LENGTH: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(60);

/// Name of the topic that uses tiered storage. Its replicas have different local log start offsets.
pub const IN_TIER: &str = "in-tier";

/// A topic that the scenario creates.
#[derive(Clone, Debug)]
pub struct Topic {
    pub name: String,
    pub partitions: i32,
    pub replicas: i16,
    pub configs: Vec<(&'static str, String)>,
}

impl Topic {
    pub fn is_confirmed_by_objects(&self) -> bool {
        self.configs.iter().any(|(name, value)| *name == "remote.wal.ack" && value == "object")
    }
}

/// A fault to inject. A `usize` is the index of a broker or controller.
#[derive(Clone, Debug)]
pub enum Fault {
    Kill(usize),
    /// Cuts the broker's power if every replica is in sync, and otherwise only kills its process.
    LosePower(usize),
    StopCleanly(usize),
    KillEverything,
    KillController(usize),
    KillActiveController,
    ControllerLosesPower(usize),
    /// Partitions the active controller from the other controllers, but not from the brokers.
    CutOffActiveController,
    /// Freezes the broker's process, like `SIGSTOP`.
    Pause(usize),
    Cut(Side, Side),
    CutOneWay(Side, Side),
    Delay(Side, Side, Range<Duration>),
    BucketDown,
    BucketDownFor(usize),
    /// Makes this many of the broker's next WAL objects appear missing.
    HideNext(usize, u64),
    LosePutReplies(u32),
    Conflicts(u32),
    SlowDowns(u32),
    ShortGets(u32),
    /// Flips a bit in this many of every 1,000 GET responses.
    TurnGets(u32),
    /// Flips a bit in a record batch in this many of every 1,000 sends from one broker to another. Other bytes are left
    /// intact, because the Kafka protocol has checksums only for batches.
    TurnBatches(usize, usize, u64),
    SlowBucket(Duration),
    SlowDisk(usize, Duration),
    /// Fails the broker's next write to a log segment.
    FailWrite(usize),
    FailSync(usize),
    ClockJump(Side, i64),
    ClockDrift(Side, i64),
}

/// A machine that a network or clock fault affects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    Broker(usize),
    /// The first controller.
    Controller,
    Clients,
}

/// An event on the timeline of a scenario.
#[derive(Clone, Debug)]
pub enum Step {
    Happens(Fault),
    Ends(Fault),
    /// Starts one broker if it is down. Other brokers stay down until their fault is healed.
    Starts(usize),
    /// Sets a config of the first topic.
    Alters(&'static str, &'static str),
    /// Delays the following steps until a batch of the first topic reaches this step of the write path, on a partition
    /// that this broker leads.
    Meets(PathStep, usize),
}

/// The complete description of a run.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub shape: Shape,
    pub topics: Vec<Topic>,
    /// If set, a topic is repeatedly deleted and recreated. The value is its `remote.wal.storage.enable`.
    pub churn: Option<bool>,
    /// Whether a group commits offsets continuously.
    pub commits: bool,
    /// Whether a client sends corrupt batches continuously.
    pub damages: bool,
    /// Whether preferred leader elections are triggered continuously.
    pub elects: bool,
    /// The topic whose `remote.wal.ack` is toggled continuously.
    pub switches: Option<String>,
    /// Whether all leader changes are planned transfers. If so, acks=1 must not lose records either.
    pub is_planned: bool,
    pub steps: Vec<(Duration, Step)>,
}

/// Runs and checks the random scenario of `seed`. Returns the trace hash.
pub fn run(seed: u64) -> u64 {
    run_with(seed, &Scenario::draw(&mut Random::seeded(seed).fork()), Run::begin_load)
}

/// Like [`run`], with an additional topic that uses tiered storage.
pub fn run_tiered(seed: u64) -> u64 {
    let mut random = Random::seeded(seed).fork();
    let scenario = Scenario::draw(&mut random).with_tier(&mut random);
    run_with(seed, &scenario, Run::begin_load)
}

/// Runs and checks `scenario`. Returns the trace hash.
pub fn run_with(seed: u64, scenario: &Scenario, begin_load: impl FnOnce(&mut Run)) -> u64 {
    run_to_rest(seed, scenario, begin_load).cluster.world.trace_hash()
}

/// Like [`run_with`], but returns the run with its cluster still up.
pub fn run_to_rest(seed: u64, scenario: &Scenario, begin_load: impl FnOnce(&mut Run)) -> Run {
    let cluster = Cluster::started(seed, &scenario.shape);
    let mut run = Run { cluster, history: History::new(), consumers: Vec::new(), places: Vec::new() };
    info!(?scenario, "seed {seed}");
    run.create_topics(&scenario.topics);
    run.call_witness(&scenario.topics);
    run.look_into_bucket(scenario);
    run.watch_prefixes(&scenario.topics);
    run.history.moves_are_planned.set(scenario.is_planned);
    begin_load(&mut run);
    if scenario.elects {
        run.begin_elections();
    }
    if let Some(topic) = &scenario.switches {
        run.begin_switches(topic);
    }
    if let Some(wal) = scenario.churn {
        run.begin_churn(wal);
    }
    if scenario.commits {
        run.begin_commits();
    }
    if scenario.damages {
        run.begin_damages();
    }
    if scenario.shape.controllers > 1 {
        run.begin_creations();
    }
    let began = run.cluster.world.now();
    for (at, step) in &scenario.steps {
        run.wait_until(began + *at);
        info!(?step, "at {:?}", run.cluster.world.now().as_duration());
        run.history.look_at_disks();
        match step {
            Step::Happens(fault) => run.begin(fault),
            Step::Ends(fault) => run.end(fault),
            Step::Starts(number) => run.cluster.start_if_down(*number),
            Step::Alters(name, value) => run.alter(name, value),
            Step::Meets(step, leader) => step.wait_for(&run, *leader),
        }
        run.history.look_at_disks();
    }
    run.wait_until(began + LENGTH);
    info!("healing at {:?}", run.cluster.world.now().as_duration());
    checks::finish(&mut run.cluster, &run.history, &run.consumers);
    run
}

/// The state of a running scenario.
pub struct Run {
    pub cluster: Cluster,
    pub history: Rc<History>,
    pub consumers: Vec<Rc<Consumer>>,
    pub places: Vec<Place>,
}

impl Run {
    fn create_topics(&mut self, topics: &[Topic]) {
        let hosts = self.cluster.hosts();
        let wanted = topics.to_vec();
        let created = self.cluster.world.block_on(&self.cluster.outside, PATIENCE, async move {
            let kafka = Kafka::new("admin", &hosts);
            for topic in &wanted {
                let configs: Vec<(&str, &str)> =
                    topic.configs.iter().map(|(name, value)| (*name, value.as_str())).collect();
                kafka.create_topic(&topic.name, topic.partitions, topic.replicas, &configs).await;
            }
        });
        created.expect("topic creation timed out");
        for topic in topics {
            self.places.extend((0..topic.partitions).map(|partition| (topic.name.clone(), partition)));
        }
    }

    /// Installs the checker that inspects the disks after each durable acknowledgement.
    fn call_witness(&self, topics: &[Topic]) {
        // Skip the tiered topic, because its records may have left the disks by the time the response arrives.
        let required = topics.iter().filter(|topic| topic.name != IN_TIER).map(|topic| {
            let configs = topic.configs.iter();
            let set = configs.rev().find(|(name, _)| *name == "min.insync.replicas").map(|(_, value)| value.parse());
            let wanted: usize = set.map_or(1, |value| value.expect("value should be a number"));
            // With object acks, only the leader must have the record on its disk.
            let wanted = if topic.is_confirmed_by_objects() { 1 } else { wanted };
            (topic.name.clone(), wanted.min(usize::try_from(topic.replicas).expect("value fits the target type")))
        });
        let machines = self.cluster.replica_disks();
        self.history.witness.replace(Some(Witness::new(machines, required.collect())));
    }

    /// Installs the checker that inspects the remote WAL after each acknowledgement.
    fn look_into_bucket(&self, scenario: &Scenario) {
        let is_sure = |topic: &&Topic| {
            // Skip topics whose records may have been acknowledged by replicas, or tiered before the response arrives.
            topic.is_confirmed_by_objects() && scenario.switches.as_ref() != Some(&topic.name) && topic.name != IN_TIER
        };
        let topics = scenario.topics.iter().filter(is_sure).map(|topic| topic.name.clone());
        self.history.confirmed.replace(Some(Confirmed::new(&self.cluster, topics.collect())));
    }

    /// Installs the checker that compares the replicas' logs, and runs it periodically.
    fn watch_prefixes(&self, topics: &[Topic]) {
        let disks = self.cluster.brokers.iter().map(|node| (node.id, node.machine.clone())).collect();
        let lasting = topics.iter().map(|topic| topic.name.clone()).collect();
        self.history.prefixes.replace(Some(Prefixes::new(disks, lasting)));
        let history = self.history.clone();
        self.cluster.world.spawn_client(&self.cluster.outside, async move {
            loop {
                sleep(prefixes::EVERY).await;
                history.look_at_disks();
            }
        });
    }

    pub fn begin_load(&mut self) {
        let mut random = self.cluster.world.random();
        let hosts = self.cluster.hosts();
        let places = self.places.clone();
        for (number, place) in places.iter().enumerate() {
            let promise = if random.chance(1, 4) { Promise::Leader } else { Promise::All };
            let writer = format!("w{number}");
            let writing = Writing {
                in_flight: random.index(3) + 1,
                pause: Duration::from_millis(2)..Duration::from_millis(random.within(20..160)),
                value_bytes: 10..*random.pick(&[100, 300, 3000]),
                ..Writing::steady(place, &writer, promise)
            };
            let kafka = Kafka::new(&writer, &hosts);
            let running = producer::run(kafka, self.history.clone(), writing, random.fork());
            self.cluster.spawn_awaited(&self.history, running);
            if random.chance(1, 6) {
                let kafka = Kafka::new("unacknowledged", &hosts);
                let writer = format!("u{number}");
                let running = producer::run_unacknowledged(kafka, self.history.clone(), place.clone(), writer);
                self.cluster.spawn_awaited(&self.history, running);
            }
            let other = if random.chance(1, 2) { Source::Follower } else { Source::Zone("az2".to_owned()) };
            for source in [Source::Leader, other] {
                let consumer = Consumer::new(Kafka::new("reader", &hosts), self.history.clone(), place, source);
                self.cluster.world.spawn_client(&self.cluster.outside, consumer.clone().run());
                self.consumers.push(consumer);
            }
        }
    }

    fn begin_churn(&self, wal: bool) {
        let kafka = Kafka::new("churn", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let running = churn::run(kafka, self.history.clone(), "comes-and-goes".to_owned(), wal, random);
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn begin_commits(&self) {
        let kafka = Kafka::new("commits", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let running =
            commits::run(kafka, self.history.clone(), "committing".to_owned(), self.places[0].clone(), random);
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn begin_damages(&self) {
        let kafka = Kafka::new("damaging", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let told = |code| assert_ne!(code, ErrorCode::None, "a corrupt batch was accepted");
        let running = damage::send_damaged(kafka, self.history.clone(), self.places[0].clone(), random, told);
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn begin_elections(&self) {
        let kafka = Kafka::new("electing", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        self.cluster.spawn_awaited(&self.history, elections::run(kafka, self.history.clone(), random));
    }

    fn begin_switches(&self, topic: &str) {
        let kafka = Kafka::new("switching", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        let running = ack_switches::run(kafka, self.history.clone(), topic.to_owned(), random);
        self.cluster.spawn_awaited(&self.history, running);
    }

    fn alter(&self, name: &'static str, value: &'static str) {
        let (kafka, topic) = (Kafka::new("altering", &self.cluster.hosts()), self.places[0].0.clone());
        self.cluster.spawn_awaited(&self.history, async move { kafka.alter_topic(&topic, name, value).await });
    }

    fn begin_creations(&self) {
        let kafka = Kafka::new("creating", &self.cluster.hosts());
        let random = self.cluster.world.random().fork();
        self.cluster.spawn_awaited(&self.history, creations::run(kafka, self.history.clone(), random));
    }

    /// Notifies the prefix checker that a broker's process exits or its machine loses power.
    fn ends(&self, number: usize, crash: Crash) {
        let id = self.cluster.brokers[number].id;
        // Check first, because time may have passed since the step began.
        self.history.look_at_disks();
        if let Some(prefixes) = &*self.history.prefixes.borrow() {
            match crash {
                Crash::PowerLoss => prefixes.loses_power(id),
                Crash::Kill => prefixes.read_anew(id),
            }
        }
    }

    fn wait_until(&self, moment: Moment) {
        let now = self.cluster.world.now();
        if moment > now {
            self.cluster.world.run_for(moment - now);
        }
    }

    fn machine(&self, side: Side) -> Machine {
        match side {
            Side::Broker(number) => self.cluster.brokers[number].machine.clone(),
            Side::Controller => self.cluster.controllers[0].machine.clone(),
            Side::Clients => self.cluster.outside.clone(),
        }
    }

    fn crash(&mut self, number: usize, crash: Crash) {
        self.ends(number, crash);
        self.cluster.crash_broker(number, crash);
    }

    fn begin(&mut self, fault: &Fault) {
        let cluster = &mut self.cluster;
        match fault {
            Fault::Kill(number) => self.crash(*number, Crash::Kill),
            Fault::LosePower(number) => {
                let all_in_sync = checks::all_in_sync(cluster, &self.places);
                let crash = if all_in_sync { Crash::PowerLoss } else { Crash::Kill };
                // The disk loses data that the other replicas still have, so counting disks is no longer valid for
                // responses in flight.
                self.history.witness.take();
                self.crash(*number, crash);
            }
            Fault::StopCleanly(number) => {
                cluster.stop_broker(*number);
                self.ends(*number, Crash::Kill);
            }
            Fault::KillEverything => {
                for number in 0..cluster.controllers.len() {
                    cluster.crash_controller(number, Crash::Kill);
                }
                for number in 0..self.cluster.brokers.len() {
                    self.crash(number, Crash::Kill);
                }
            }
            Fault::Pause(number) => cluster.brokers[*number].machine.pause(),
            Fault::KillController(number) => cluster.crash_controller(*number, Crash::Kill),
            Fault::KillActiveController => {
                let active = cluster.active_controller().unwrap_or(0);
                cluster.crash_controller(active, Crash::Kill);
            }
            Fault::ControllerLosesPower(number) => cluster.crash_controller(*number, Crash::PowerLoss),
            Fault::CutOffActiveController => {
                let cut = &cluster.controllers[cluster.active_controller().unwrap_or(0)];
                for other in cluster.controllers.iter().filter(|other| other.id != cut.id) {
                    cluster.world.network().cut(&cut.machine, &other.machine);
                }
            }
            Fault::Cut(one, other) if one != other => {
                self.cluster.world.network().cut(&self.machine(*one), &self.machine(*other));
            }
            Fault::CutOneWay(from, to) if from != to => {
                self.cluster.world.network().cut_one_way(&self.machine(*from), &self.machine(*to));
            }
            Fault::Delay(one, other, latency) if one != other => {
                self.cluster.world.network().delay(&self.machine(*one), &self.machine(*other), latency.clone());
            }
            Fault::Cut(..) | Fault::CutOneWay(..) | Fault::Delay(..) => {}
            Fault::BucketDown => cluster.bucket.change_faults(|faults| faults.reach = Reach::Down),
            Fault::BucketDownFor(number) => {
                let name = cluster.brokers[*number].machine.name();
                cluster.bucket.change_faults(|faults| {
                    faults.cut_clients.insert(name);
                });
            }
            Fault::HideNext(number, count) => self.hide_next(*number, *count),
            Fault::LosePutReplies(count) => cluster.bucket.change_faults(|f| f.next_lost_put_replies = *count),
            Fault::Conflicts(count) => cluster.bucket.change_faults(|f| f.next_conflicts = *count),
            Fault::SlowDowns(share) => cluster.bucket.change_faults(|f| f.slow_downs_per_mille = *share),
            Fault::ShortGets(share) => cluster.bucket.change_faults(|f| f.short_gets_per_mille = *share),
            Fault::TurnGets(share) => cluster.bucket.change_faults(|f| f.turned_gets_per_mille = *share),
            Fault::TurnBatches(from, to, share) => {
                let random = cluster.world.random();
                let alter = damage::turning(*share, random, Rc::new(Cell::new(0)));
                let (from, to) = (self.machine(Side::Broker(*from)), self.machine(Side::Broker(*to)));
                self.cluster.world.network().alter_one_way(&from, &to, Some(alter));
            }
            Fault::SlowBucket(by) => cluster.bucket.change_faults(|f| f.slow = *by),
            Fault::SlowDisk(number, by) => cluster.brokers[*number].machine.disk().slow(*by),
            Fault::FailWrite(number) => {
                cluster.brokers[*number].machine.disk().fail_writes(Failing::next().on(".log"));
            }
            Fault::FailSync(number) => {
                // A failed sync may discard written data, so counting disks is no longer valid.
                self.history.witness.take();
                cluster.brokers[*number].machine.disk().fail_syncs(Failing::next().on(FOLDER));
            }
            Fault::ClockJump(side, by) => self.machine(*side).clock().jump_ms(*by),
            Fault::ClockDrift(side, rate) => self.machine(*side).clock().drift(*rate),
        }
    }

    fn end(&mut self, fault: &Fault) {
        let cluster = &mut self.cluster;
        match fault {
            Fault::Kill(_)
            | Fault::LosePower(_)
            | Fault::StopCleanly(_)
            | Fault::KillEverything
            | Fault::KillController(_)
            | Fault::KillActiveController
            | Fault::ControllerLosesPower(_) => cluster.start_missing(),
            Fault::CutOffActiveController => {
                for (one, other) in cluster.controllers.iter().zip(cluster.controllers.iter().cycle().skip(1)) {
                    cluster.world.network().heal(&one.machine, &other.machine);
                }
            }
            Fault::Cut(one, other) | Fault::CutOneWay(one, other) => {
                self.cluster.world.network().heal(&self.machine(*one), &self.machine(*other));
            }
            Fault::Delay(one, other, _) => {
                let usual = Duration::from_micros(100)..Duration::from_micros(500);
                self.cluster.world.network().delay(&self.machine(*one), &self.machine(*other), usual);
            }
            Fault::Pause(number) => cluster.brokers[*number].machine.resume(),
            Fault::BucketDown => cluster.bucket.change_faults(|faults| faults.reach = Reach::Up),
            Fault::BucketDownFor(_) => cluster.bucket.change_faults(|faults| faults.cut_clients.clear()),
            Fault::HideNext(..) => {
                cluster.buckets.iter().for_each(|bucket| bucket.change_faults(|faults| faults.hidden.clear()));
            }
            Fault::SlowDowns(_) => cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 0),
            Fault::ShortGets(_) => cluster.bucket.change_faults(|faults| faults.short_gets_per_mille = 0),
            Fault::TurnGets(_) => cluster.bucket.change_faults(|faults| faults.turned_gets_per_mille = 0),
            Fault::TurnBatches(from, to, _) => {
                let (from, to) = (self.machine(Side::Broker(*from)), self.machine(Side::Broker(*to)));
                self.cluster.world.network().alter_one_way(&from, &to, None);
            }
            Fault::SlowBucket(_) => cluster.bucket.change_faults(|faults| faults.slow = Duration::ZERO),
            Fault::SlowDisk(number, _) => cluster.brokers[*number].machine.disk().slow(Duration::ZERO),
            Fault::FailWrite(number) | Fault::FailSync(number) => {
                cluster.brokers[*number].machine.disk().heal();
                cluster.start_missing();
                self.ends(*number, Crash::Kill);
            }
            Fault::ClockDrift(side, _) => self.machine(*side).clock().drift(0),
            Fault::LosePutReplies(_) | Fault::Conflicts(_) | Fault::ClockJump(..) => {}
        }
    }

    /// Makes the broker's next `count` WAL objects appear missing.
    fn hide_next(&self, number: usize, count: u64) {
        let Some((stream, sequence)) = self.cluster.last_object(number) else { return };
        for bucket in &self.cluster.buckets {
            let next = (sequence + 1)..=(sequence + count);
            bucket.change_faults(|faults| faults.hidden.extend(next.map(|next| object_key(&stream, next))));
        }
    }
}
