//! Hangs a leader's disk or cuts it off from other nodes, and checks that writes resume meanwhile.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{DiskHang, Random};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::Cluster;
use crate::harness::scenario::{Scenario, Simulation, Step, Topic};
use crate::workloads::producer::{self, Workload};

/// Separates the random stream of this module from that of the rest of a seed's scenario.
const STREAM: u64 = 0x7374_616c_6c73;

/// A topic with one partition per broker, which can lose any one of its three replicas.
pub const TOPIC: &str = "failover";

/// The documented time after which writes resume, for session timeouts of up to five seconds.
pub const FAILOVER_BOUND: Duration = Duration::from_secs(8);

/// What keeps a broker from working.
#[derive(Clone, Copy, Debug)]
pub enum LastingFault {
    Disk(DiskHang),
    /// The broker reaches the controllers, the clients and the buckets, but no other broker.
    CutOff,
    /// The broker reaches the clients and the buckets, but no other node.
    LostCluster,
}

impl LastingFault {
    pub fn inject(self, cluster: &Cluster, number: usize) {
        let victim = &cluster.brokers[number];
        match self {
            Self::Disk(hang) => victim.machine.disk().hang(hang),
            Self::CutOff => {
                for other in cluster.brokers.iter().filter(|other| other.id != victim.id) {
                    cluster.world.network().partition(&victim.machine, &other.machine);
                }
            }
            Self::LostCluster => {
                Self::CutOff.inject(cluster, number);
                for controller in &cluster.controllers {
                    cluster.world.network().partition(&victim.machine, &controller.machine);
                }
            }
        }
    }
}

impl Scenario {
    /// Ends some scenarios with a disk that hangs or a leader that is cut off.
    pub fn with_random_unresponsive_broker(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM);
        if self.is_planned || self.spec.brokers != 3 || !random.ratio(1, 4) {
            return self;
        }
        let disk = LastingFault::Disk(*random.pick(&[DiskHang::Frozen, DiskHang::Unresponsive]));
        let fault = *random.pick(&[disk, LastingFault::CutOff]);
        let mut configs = vec![("min.insync.replicas", "2".to_owned())];
        configs.push(match random.index(4) {
            0 => ("remote.wal.ack", "object".to_owned()),
            1 => ("remote.wal.storage.enable", "false".to_owned()),
            _ => ("remote.wal.storage.enable", "true".to_owned()),
        });
        self.topics.push(Topic { name: TOPIC.to_owned(), partitions: 3, replicas: 3, configs });
        if random.ratio(1, 2) {
            // With the default, the ISR does not shrink before the failover.
            self.spec.configs.push(("replica.lag.time.max.ms", "30000".to_owned()));
        }
        let last = self.steps.iter().map(|(at, _)| *at).max().unwrap_or_default();
        let index = random.index(3);
        let loses_cluster = matches!(fault, LastingFault::CutOff) && random.ratio(1, 2);
        self.steps
            .push((last, Step::InjectLasting(index, if loses_cluster { LastingFault::LostCluster } else { fault })));
        self
    }
}

impl Simulation {
    /// Injects `fault` into the leader of partition `index` of [`TOPIC`], and checks that writes resume in time.
    pub fn inject_lasting(&mut self, scenario: &Scenario, index: usize, fault: LastingFault) {
        self.cluster.heal();
        let partitions = partitions();
        checks::wait_full_isr(&self.cluster, &partitions);
        let victim = checks::leader_of(&self.cluster, &partitions[index]);
        fault.inject(&self.cluster, victim);
        self.cluster.world.run_for(FAILOVER_BOUND);
        let object_ack = ("remote.wal.ack", "object".to_owned());
        let mut limit = SECOND;
        if scenario.topics.iter().any(|topic| topic.name == TOPIC && topic.configs.contains(&object_ack)) {
            // The new leaders recover with one request to the store after another, and each write then waits for PUTs.
            limit += 10 * scenario.spec.wal_store.put.base;
        } else if matches!(fault, LastingFault::LostCluster) {
            assert_clients_are_sent_elsewhere(&self.cluster, victim, &partitions[index]);
        }
        assert_writable_within(&self.cluster, &self.history, victim, "during", limit);
    }
}

/// Checks that a client which asks only the victim for metadata does not take it for the leader of `tp`.
fn assert_clients_are_sent_elsewhere(cluster: &Cluster, victim: usize, tp: &TopicPartition) {
    let leader = checks::leader_according_to(cluster, &cluster.hosts()[victim..=victim], tp);
    assert_ne!(leader, victim, "a broker that has lost the cluster directs clients to itself");
}

pub fn partitions() -> Vec<TopicPartition> {
    (0..3).map(|index| (TOPIC.to_owned(), index)).collect()
}

pub fn hosts_without(cluster: &Cluster, victim: usize) -> Vec<String> {
    let mut hosts = cluster.hosts();
    hosts.remove(victim);
    hosts
}

/// Writes to every partition with new producers, because the existing ones may be waiting for a request to time out.
pub fn assert_writable(cluster: &Cluster, history: &Rc<History>, victim: usize, name: &str) {
    assert_writable_within(cluster, history, victim, name, SECOND);
}

fn assert_writable_within(cluster: &Cluster, history: &Rc<History>, victim: usize, name: &str, limit: Duration) {
    let write = |tp: &TopicPartition| {
        let workload = Workload { records_max: 1, ..Workload::steady(tp, &format!("{name}{}", tp.1), Acks::All) };
        let kafka = KafkaClient::new(name, &hosts_without(cluster, victim));
        cluster.spawn_awaited(history, producer::run(kafka, history.clone(), workload, cluster.world.random()))
    };
    let writers: Vec<_> = partitions().iter().map(write).collect();
    let written = cluster.world.run_until(limit, |_| writers.iter().all(|writer| writer.is_done()));
    assert!(written.is_ok(), "acks=all writes did not resume without broker {}", cluster.brokers[victim].id);
}
