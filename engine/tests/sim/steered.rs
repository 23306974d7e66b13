//! Builds hand-written scenarios. The test chooses the topic, workload and faults, and the seed only varies details
//! such as timing.
//!
//! Use this for situations that random scenarios reach too rarely. For example, `planted` targets the code path of a
//! mutation, and `clocks` and `corruption` target one kind of fault.

use std::ops::Range;
use std::time::Duration;

use sakia_io::sleep;

use crate::cluster::Shape;
use crate::consumer::{Consumer, Source};
use crate::draw::TIER;
use crate::history::Promise;
use crate::kafka::Kafka;
use crate::path_steps::PathStep;
use crate::producer::{self, Writing};
use crate::scenario::{self, Fault, IN_TIER, Run, Scenario, Step, Topic};

/// The workload on each partition.
#[derive(Clone, Debug)]
pub struct Load {
    /// Number of acks=all producers that start immediately.
    pub writers: usize,
    /// Number of acks=1 producers. They keep writing to a leader that cannot commit.
    pub leader_writers: usize,
    /// Start time of an additional acks=all producer, which fetches fresh metadata at that point.
    pub late_writer: Option<Duration>,
    pub pause: Range<Duration>,
    pub value_bytes: Range<u64>,
    pub in_flight: usize,
}

impl Default for Load {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self {
            writers: 1,
            leader_writers: 0,
            late_writer: None,
            pause: ms(1)..ms(10),
            value_bytes: 10..200,
            in_flight: 1,
        }
    }
}

/// A scenario under construction, with its workload.
pub struct Steered {
    scenario: Scenario,
    load: Load,
}

impl Steered {
    /// Creates a scenario with one topic that has one partition per broker and a replica on every broker.
    pub fn new(brokers: usize, required: Required) -> Self {
        let min_insync = match required {
            Required::One => "1",
            Required::Two => "2",
        };
        let topic = Topic {
            name: "steered".to_owned(),
            partitions: i32::try_from(brokers).expect("value fits the target type"),
            replicas: i16::try_from(brokers).expect("value fits the target type"),
            configs: vec![("min.insync.replicas", min_insync.to_owned())],
        };
        let shape = Shape { brokers, ..Shape::default() };
        Self {
            scenario: Scenario {
                shape,
                topics: vec![topic],
                churn: None,
                commits: false,
                damages: false,
                elects: false,
                switches: None,
                is_planned: false,
                steps: Vec::new(),
            },
            load: Load::default(),
        }
    }

    pub fn setting(mut self, name: &'static str, value: &str) -> Self {
        self.scenario.shape.settings.push((name, value.to_owned()));
        self
    }

    pub fn controllers(mut self, count: usize) -> Self {
        self.scenario.shape.controllers = count;
        self
    }

    /// Adds a read replica in its own zone, and a consumer in that zone for each partition.
    pub fn read_replica(mut self) -> Self {
        self.scenario.shape.read_replicas = 1;
        self
    }

    pub fn shards(mut self, count: usize) -> Self {
        self.scenario.shape.shards = count;
        self
    }

    pub fn partitions(mut self, count: i32) -> Self {
        self.scenario.topics[0].partitions = count;
        self
    }

    /// Declares that all leader changes are planned, and triggers frequent preferred leader elections, both automatic
    /// and manual.
    pub fn planned(mut self) -> Self {
        (self.scenario.elects, self.scenario.is_planned) = (true, true);
        self.setting("leader.imbalance.check.interval.seconds", "1")
    }

    /// Toggles `remote.wal.ack` continuously.
    pub fn switched(mut self) -> Self {
        self.scenario.switches = Some(self.scenario.topics[0].name.clone());
        self
    }

    /// Enables tiered storage, which allows WAL objects to be deleted under `remote.wal.ack=object`.
    pub fn tiered(mut self) -> Self {
        self.scenario.topics[0].name = IN_TIER.to_owned();
        let with_tier = TIER.into_iter().fold(self, |steered, (name, value)| steered.setting(name, value));
        with_tier.config("remote.storage.enable", "true").config("local.retention.bytes", "5000")
    }

    pub fn is_confirmed_by_objects(&self) -> bool {
        self.scenario.topics[0].is_confirmed_by_objects()
    }

    /// Sets a topic config.
    pub fn config(mut self, name: &'static str, value: &str) -> Self {
        self.scenario.topics[0].configs.push((name, value.to_owned()));
        self
    }

    pub fn load(mut self, load: Load) -> Self {
        self.load = load;
        self
    }

    /// Schedules `step` at `ms` milliseconds after the workload starts.
    pub fn at(mut self, ms: u64, step: Step) -> Self {
        self.scenario.steps.push((Duration::from_millis(ms), step));
        self
    }

    /// Delays the first scheduled step until a batch of this leader reaches `step`.
    pub fn meeting(mut self, step: PathStep, leader: usize) -> Self {
        let first = self.scenario.steps.iter().map(|(at, _)| *at).min().expect("a step should be scheduled first");
        self.scenario.steps.insert(0, (first, Step::Meets(step, leader)));
        self
    }

    pub fn during(self, ms: Range<u64>, fault: &Fault) -> Self {
        self.at(ms.start, Step::Happens(fault.clone())).at(ms.end, Step::Ends(fault.clone()))
    }

    /// Runs and checks the scenario. Returns the trace hash.
    pub fn run(self, seed: u64) -> u64 {
        self.run_beside(seed, |_| {})
    }

    /// Like [`Self::run`], but calls `other` after the workload has started and before the first step.
    pub fn run_beside(mut self, seed: u64, other: impl FnOnce(&mut Run)) -> u64 {
        self.scenario.steps.sort_by_key(|(at, _)| *at);
        scenario::run_with(seed, &self.scenario, |run| {
            begin(run, &self.load);
            other(run);
        })
    }
}

/// The topic's `min.insync.replicas`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Required {
    One,
    Two,
}

fn begin(run: &mut Run, load: &Load) {
    let mut random = run.cluster.world.random();
    let hosts = run.cluster.hosts();
    for (number, place) in run.places.clone().into_iter().enumerate() {
        let at_once = (0..load.writers).map(|_| (Promise::All, Duration::ZERO));
        let of_leader = (0..load.leader_writers).map(|_| (Promise::Leader, Duration::ZERO));
        let late = load.late_writer.map(|begins| (Promise::All, begins));
        for (writer, (promise, begins)) in at_once.chain(of_leader).chain(late).enumerate() {
            let writing = Writing {
                in_flight: load.in_flight,
                pause: load.pause.clone(),
                value_bytes: load.value_bytes.clone(),
                ..Writing::steady(&place, &format!("w{number}.{writer}"), promise)
            };
            let kafka = Kafka::new(&writing.writer, &hosts);
            let writing = producer::run(kafka, run.history.clone(), writing, random.fork());
            run.cluster.spawn_awaited(&run.history, async move {
                sleep(begins).await;
                writing.await;
            });
        }
        let zones = run.cluster.brokers.iter().filter(|node| node.is_read_replica);
        let zones = zones.map(|node| Source::Zone(node.machine.name()));
        for source in [Source::Leader, Source::Follower].into_iter().chain(zones) {
            let consumer = Consumer::new(Kafka::new("reader", &hosts), run.history.clone(), &place, source);
            run.cluster.world.spawn_client(&run.cluster.outside, consumer.clone().run());
            run.consumers.push(consumer);
        }
    }
}
