//! Builds hand-written scenarios. The test chooses the topic, workload and faults, and the seed only varies details
//! such as timing.
//!
//! Use this for situations that random scenarios reach too rarely. For example, `targeted_scenarios` targets the code
//! path of a mutation, and `clocks` and `corruption` target one kind of fault.

use std::ops::Range;
use std::time::Duration;

use sakia_io::sleep;

use crate::checkers::history::Acks;
use crate::harness::client::{IsolationLevel, KafkaClient};
use crate::harness::cluster::ClusterSpec;
use crate::harness::generator::TIERED_STORAGE_CONFIGS;
use crate::harness::path_steps::PathStep;
use crate::harness::scenario::{self, Fault, RUN_DURATION, Scenario, Simulation, Step, TIERED_TOPIC, Topic};
use crate::workloads::consumer::FetchSource;
use crate::workloads::producer::{self, Workload};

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
pub struct ScenarioBuilder {
    scenario: Scenario,
    load: Load,
}

impl ScenarioBuilder {
    /// Creates a scenario with one topic that has one partition per broker and a replica on every broker.
    pub fn new(brokers: usize, min_isr: MinIsr) -> Self {
        let min_insync = match min_isr {
            MinIsr::One => "1",
            MinIsr::Two => "2",
        };
        let topic = Topic {
            name: "steered".to_owned(),
            partitions: i32::try_from(brokers).expect("value fits the target type"),
            replicas: i16::try_from(brokers).expect("value fits the target type"),
            configs: vec![("min.insync.replicas", min_insync.to_owned())],
        };
        let spec = ClusterSpec { brokers, ..ClusterSpec::default() };
        Self {
            scenario: Scenario {
                spec,
                topics: vec![topic],
                internal_topics: Vec::new(),
                fleets: Vec::new(),
                transactions: Vec::new(),
                group: None,
                share_group: None,
                streams_seed: None,
                client_config_seed: None,
                checks_progress: false,
                churn: None,
                commits: false,
                sends_corrupt_batches: false,
                has_greedy_clients: false,
                has_lag_queries: false,
                runs_elections: false,
                ack_switch_topic: None,
                is_planned: false,
                steps: Vec::new(),
                duration: RUN_DURATION,
            },
            load: Load::default(),
        }
    }

    pub fn broker_config(mut self, name: &'static str, value: &str) -> Self {
        self.scenario.spec.configs.push((name, value.to_owned()));
        self
    }

    pub fn controllers(mut self, count: usize) -> Self {
        self.scenario.spec.controllers = count;
        self
    }

    /// Adds a read replica in its own zone, and a consumer in that zone for each partition.
    pub fn read_replica(mut self) -> Self {
        self.scenario.spec.read_replicas = 1;
        self
    }

    pub fn shards(mut self, count: usize) -> Self {
        self.scenario.spec.shards = count;
        self
    }

    pub fn partitions(mut self, count: i32) -> Self {
        self.scenario.topics[0].partitions = count;
        self
    }

    /// Sets the replication factor of all topics that the scenario has so far.
    pub fn replicas(mut self, count: i16) -> Self {
        self.scenario.topics.iter_mut().for_each(|topic| topic.replicas = count);
        self
    }

    /// Declares that all leader changes are planned, and triggers frequent preferred leader elections, both automatic
    /// and manual.
    pub fn planned(mut self) -> Self {
        self.scenario.runs_elections = true;
        self.scenario.is_planned = true;
        self.broker_config("leader.imbalance.check.interval.seconds", "1")
    }

    /// Toggles `remote.wal.ack` continuously.
    pub fn with_ack_switches(mut self) -> Self {
        self.scenario.ack_switch_topic = Some(self.scenario.topics[0].name.clone());
        self
    }

    /// Enables tiered storage, which allows WAL objects to be deleted under `remote.wal.ack=object`.
    pub fn tiered(mut self) -> Self {
        self.scenario.topics[0].name = TIERED_TOPIC.to_owned();
        let with_tier =
            TIERED_STORAGE_CONFIGS.into_iter().fold(self, |builder, (name, value)| builder.broker_config(name, value));
        with_tier.topic_config("remote.storage.enable", "true").topic_config("local.retention.bytes", "5000")
    }

    pub fn uses_object_acks(&self) -> bool {
        self.scenario.topics[0].uses_object_acks()
    }

    /// Sets a topic config.
    pub fn topic_config(mut self, name: &'static str, value: &str) -> Self {
        self.scenario.topics[0].configs.push((name, value.to_owned()));
        self
    }

    /// Applies one of the extensions in `generator`.
    pub fn extend(mut self, extend: impl FnOnce(Scenario) -> Scenario) -> Self {
        self.scenario = extend(self.scenario);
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
    pub fn aligned_with(mut self, step: PathStep, leader: usize) -> Self {
        let first = self.scenario.steps.iter().map(|(at, _)| *at).min().expect("a step should be scheduled first");
        self.scenario.steps.insert(0, (first, Step::WaitFor(step, leader)));
        self
    }

    pub fn during(self, ms: Range<u64>, fault: &Fault) -> Self {
        self.at(ms.start, Step::Inject(fault.clone())).at(ms.end, Step::Heal(fault.clone()))
    }

    /// Runs and checks the scenario. Returns the trace hash.
    pub fn run(self, seed: u64) -> u64 {
        self.run_with_hook(seed, |_| {})
    }

    /// Like [`Self::run`], but calls `other` after the workload has started and before the first step.
    pub fn run_with_hook(mut self, seed: u64, other: impl FnOnce(&mut Simulation)) -> u64 {
        self.scenario.steps.sort_by_key(|(at, _)| *at);
        scenario::run_with(seed, &self.scenario, |run| {
            start_workload(run, &self.load);
            other(run);
        })
    }
}

/// The topic's `min.insync.replicas`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MinIsr {
    One,
    Two,
}

fn start_workload(run: &mut Simulation, load: &Load) {
    let mut random = run.cluster.world.random();
    let hosts = run.cluster.hosts();
    for (number, tp) in run.partitions.clone().into_iter().enumerate() {
        let at_once = (0..load.writers).map(|_| (Acks::All, Duration::ZERO));
        let of_leader = (0..load.leader_writers).map(|_| (Acks::Leader, Duration::ZERO));
        let late = load.late_writer.map(|delay| (Acks::All, delay));
        for (writer, (acks, delay)) in at_once.chain(of_leader).chain(late).enumerate() {
            let writing = Workload {
                in_flight: load.in_flight,
                pause: load.pause.clone(),
                value_bytes: load.value_bytes.clone(),
                ..Workload::steady(&tp, &format!("w{number}.{writer}"), acks)
            };
            let kafka = KafkaClient::new(&run.history.client_id(&writing.writer), &hosts);
            let writing = producer::run(kafka, run.history.clone(), writing, random.fork());
            run.cluster.spawn_awaited(&run.history, async move {
                sleep(delay).await;
                writing.await;
            });
        }
        let zones = run.cluster.brokers.iter().filter(|node| node.is_read_replica);
        let zones = zones.map(|node| FetchSource::Zone(node.machine.name())).collect::<Vec<_>>();
        for source in [FetchSource::Leader, FetchSource::Follower].into_iter().chain(zones) {
            run.start_consumer(&tp, source, IsolationLevel::ReadUncommitted);
        }
    }
}
