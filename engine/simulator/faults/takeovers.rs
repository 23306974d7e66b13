//! Ends the leader of a partition in object mode that has one replica, so that another broker takes over (R32).

use std::time::Duration;

use sakia_io::sim::{Crash, Random};

use crate::checkers::history::TopicPartition;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::scenario::{Fault, Scenario, Simulation, Step, TIERED_TOPIC, Topic};
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};

/// Separates the random stream of this module from that of the rest of a seed's scenario.
const STREAM: u64 = 0x74_616b_656f_7672;

/// How a leader's process ends.
#[derive(Clone, Copy, Debug)]
pub enum Exit {
    Shutdown,
    Crash(Crash),
}

impl Scenario {
    /// Adds a series of takeovers to a quarter of the scenarios.
    pub fn with_random_takeovers(self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if self.is_planned || self.spec.read_replicas > 0 || !random.ratio(1, 4) {
            return self;
        }
        self.with_takeovers(random)
    }

    pub fn has_takeovers(&self) -> bool {
        self.steps.iter().any(|(_, step)| matches!(step, Step::EndLeader(..)))
    }

    /// Ends the leader of a partition with one replica several times in a row, which usually interrupts a backfill. The
    /// partition is tiered if the scenario has tiered storage. All topics are made to survive any loss of power.
    fn with_takeovers(mut self, random: &mut Random) -> Self {
        if self.topics.iter().all(|topic| topic.name != TIERED_TOPIC) {
            self.topics.push(Topic { name: "taken-over".to_owned(), partitions: 1, replicas: 1, configs: Vec::new() });
        }
        let is_chosen = |topic: &&mut Topic| [TIERED_TOPIC, "taken-over"].contains(&topic.name.as_str());
        let topic = self.topics.iter_mut().find(is_chosen).expect("the topic was added");
        topic.replicas = 1;
        topic.set("remote.wal.storage.enable", "true");
        topic.set("remote.wal.ack", "object");
        topic.set("internal.segment.bytes", random.pick::<&str>(&["4000", "20000", "60000"]));
        let tp = (topic.name.clone(), 0);
        self.spec.configs.push(("remote.wal.retention.ms", "1000".to_owned()));
        if random.ratio(1, 3) {
            self.spec.configs.push(("remote.wal.object.move.after.ms", "500".to_owned()));
        }
        let mut at = Duration::from_millis(random.within(1500..4000));
        let slow_bucket = Fault::SlowBucket(Duration::from_millis(*random.pick(&[5, 30, 100])));
        self.steps.push((at, Step::Inject(slow_bucket.clone())));
        for _ in 0..random.within(2..5) {
            let exit = *random.pick(&[Exit::Shutdown, Exit::Crash(Crash::Kill), Exit::Crash(Crash::PowerLoss)]);
            self.steps.push((at, Step::EndLeader(tp.clone(), exit)));
            at += Duration::from_millis(random.within(300..2500));
        }
        self.steps.push((at, Step::Heal(slow_bucket)));
        self.steps.sort_by_key(|(at, _)| *at);
        self.with_synced_replicas()
    }
}

impl Simulation {
    /// Ends the process of the partition's leader, if it has one, and then starts the other brokers that are down.
    pub fn end_leader(&mut self, tp: &TopicPartition, exit: Exit) {
        let is_up = |number: &usize| self.cluster.is_broker_up(*number);
        let up: Vec<usize> = (0..self.cluster.brokers.len()).filter(is_up).collect();
        let hosts: Vec<String> = up.iter().map(|number| self.cluster.brokers[*number].machine.name()).collect();
        let kafka = KafkaClient::new("asking", &hosts);
        let topic = tp.0.clone();
        let asking = async move {
            if !hosts.is_empty() {
                kafka.refresh(&[&topic]).await.ok()?;
            }
            kafka.topic(&topic)?.partitions[0].leader
        };
        let id = self.cluster.world.block_on(&self.cluster.client_machine, SECOND / 2, asking).ok().flatten();
        let leader = self.cluster.brokers.iter().position(|node| Some(node.id) == id);
        match (leader, exit) {
            (Some(number), Exit::Shutdown) => self.inject(&Fault::StopCleanly(number)),
            (Some(number), Exit::Crash(crash)) => self.crash(number, crash),
            (None, _) => {}
        }
        for number in (0..self.cluster.brokers.len()).filter(|number| Some(*number) != leader) {
            self.cluster.start_if_down(number);
        }
    }
}

/// Repeated takeovers of a tiered partition under a load of transactions.
pub fn tiered_takeovers(random: &mut Random) -> ScenarioBuilder {
    let builder = ScenarioBuilder::new(3, MinIsr::One).partitions(1).tiered();
    let builder = builder.broker_config("remote.log.metadata.topic.replication.factor", "3");
    let builder = builder.load(Load { pause: SECOND / 100..SECOND / 20, ..Load::default() });
    let loads = crate::harness::generator::random_txn_loads(random);
    builder.extend(|scenario| scenario.with_transactions(loads).with_takeovers(random))
}
