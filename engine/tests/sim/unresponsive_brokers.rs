//! Other replicas take over from a broker that sends heartbeats but cannot do its work
//! (docs/design/unresponsive-brokers.md).

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{DiskHang, Random};

use crate::client::KafkaClient;
use crate::cluster::{Cluster, ClusterSpec};
use crate::history::{Acks, History, TopicPartition};
use crate::impaired_leaders::SECOND;
use crate::producer::{self, Workload};
use crate::scenario::{Scenario, Simulation, Step, Topic};
use crate::seeds::sample_cases;
use crate::{checks, deployment, trace};

/// Separates the random stream of this module from that of the rest of a seed's scenario.
const STREAM: u64 = 0x7374_616c_6c73;

/// A topic with one partition per broker, which can lose any one of its three replicas.
const TOPIC: &str = "failover";

/// The documented time after which writes resume, for session timeouts of up to five seconds.
const FAILOVER_BOUND: Duration = Duration::from_secs(8);

/// What keeps a broker from working.
#[derive(Clone, Copy, Debug)]
pub enum LastingFault {
    Disk(DiskHang),
    /// The broker reaches the controllers, the clients and the buckets, but no other broker.
    CutOff,
}

impl LastingFault {
    fn inject(self, cluster: &Cluster, number: usize) {
        let victim = &cluster.brokers[number];
        match self {
            Self::Disk(hang) => victim.machine.disk().hang(hang),
            Self::CutOff => {
                for other in cluster.brokers.iter().filter(|other| other.id != victim.id) {
                    cluster.world.network().partition(&victim.machine, &other.machine);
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
        self.steps.push((last, Step::InjectLasting(random.index(3), fault)));
        self
    }
}

impl Simulation {
    /// Injects `fault` into the leader of partition `index` of [`TOPIC`], and checks that writes resume in time.
    pub fn inject_lasting(&mut self, index: usize, fault: LastingFault) {
        self.cluster.heal();
        let partitions = partitions();
        checks::wait_full_isr(&self.cluster, &partitions);
        let victim = checks::leader_of(&self.cluster, &partitions[index]);
        fault.inject(&self.cluster, victim);
        self.cluster.world.run_for(FAILOVER_BOUND);
        assert_writable(&self.cluster, &self.history, victim, "during");
    }
}

fn partitions() -> Vec<TopicPartition> {
    (0..3).map(|index| (TOPIC.to_owned(), index)).collect()
}

fn hosts_without(cluster: &Cluster, victim: usize) -> Vec<String> {
    let mut hosts = cluster.hosts();
    hosts.remove(victim);
    hosts
}

/// Writes to every partition with new producers, because the existing ones may be waiting for a request to time out.
fn assert_writable(cluster: &Cluster, history: &Rc<History>, victim: usize, name: &str) {
    let write = |tp: &TopicPartition| {
        let workload = Workload { records_max: 1, ..Workload::steady(tp, &format!("{name}{}", tp.1), Acks::All) };
        let kafka = KafkaClient::new(name, &hosts_without(cluster, victim));
        cluster.spawn_awaited(history, producer::run(kafka, history.clone(), workload, cluster.world.random()))
    };
    let writers: Vec<_> = partitions().iter().map(write).collect();
    let written = cluster.world.run_until(SECOND, |_| writers.iter().all(|writer| writer.is_done()));
    assert!(written.is_ok(), "acks=all writes did not resume without broker {}", cluster.brokers[victim].id);
}

/// Three brokers, each of which leads a partition with a light load.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
}

impl Fixture {
    fn start(ack: &'static str) -> Self {
        let configs = [("replica.lag.time.max.ms", "30000"), ("leader.imbalance.check.interval.seconds", "1")];
        let configs = configs.map(|(name, value)| (name, value.to_owned())).into();
        Self::write_to(Cluster::started(1, &ClusterSpec { brokers: 3, shards: 2, configs, ..Default::default() }), ack)
    }

    fn write_to(cluster: Cluster, ack: &'static str) -> Self {
        let kafka = KafkaClient::new("admin", &cluster.hosts());
        let replicas = vec![vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]];
        let configs = [("min.insync.replicas", "2"), ("remote.wal.ack", ack)];
        let creating = async move { kafka.create_assigned_topic(TOPIC, replicas, &configs).await };
        cluster.world.block_on(&cluster.client_machine, 60 * SECOND, creating).expect("topic creation timed out");
        let history = History::new();
        // The last partition is idle, so that all its replicas have every record throughout.
        for tp in &partitions()[..2] {
            let workload = Workload { pause: SECOND / 10..SECOND / 5, ..Workload::steady(tp, "writer", Acks::All) };
            let kafka = KafkaClient::new("writer", &cluster.hosts());
            cluster.spawn_awaited(&history, producer::run(kafka, history.clone(), workload, cluster.world.random()));
        }
        cluster.world.run_for(2 * SECOND);
        Self { cluster, history }
    }

    /// Returns the leader of each partition, according to the brokers other than `victim`.
    fn leaders(&self, victim: usize) -> Vec<usize> {
        let hosts = hosts_without(&self.cluster, victim);
        partitions().iter().map(|tp| checks::leader_according_to(&self.cluster, &hosts, tp)).collect()
    }

    /// Runs for `duration`, and returns how often the controller has fenced a broker that sends heartbeats.
    fn count_fencings(&self, duration: Duration) -> usize {
        let warnings = trace::capture_warnings(|| self.cluster.world.run_for(duration));
        warnings.iter().filter(|(_, line)| line.contains("cannot do its work")).count()
    }

    fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &[]);
    }
}

#[test]
fn unresponsive_leader_is_replaced_once_and_leads_again_after_it_has_recovered() {
    let cases = [
        (LastingFault::Disk(DiskHang::Frozen), "replica", "sakia_broker_stalled"),
        (LastingFault::Disk(DiskHang::Frozen), "object", "sakia_broker_stalled"),
        (LastingFault::Disk(DiskHang::Unresponsive), "replica", "sakia_broker_stalled"),
        (LastingFault::CutOff, "replica", "sakia_unreachable_brokers"),
    ];
    for (fault, ack, gauge) in sample_cases(cases) {
        let mut test = Fixture::start(ack);
        fault.inject(&test.cluster, 0);
        assert_eq!(test.count_fencings(FAILOVER_BOUND), 1, "{fault:?}");
        assert_writable(&test.cluster, &test.history, 0, "early");
        assert_eq!((test.count_fencings(10 * SECOND), test.leaders(0)), (0, vec![1, 1, 2]), "{fault:?}");
        assert_writable(&test.cluster, &test.history, 0, "late");
        assert!(test.cluster.brokers[0].metric(gauge, "") > 0, "{fault:?}");

        test.cluster.heal();
        assert_eq!((test.count_fencings(10 * SECOND), test.leaders(0)), (0, vec![0, 1, 2]), "{fault:?}");
        assert_eq!(test.cluster.metric(gauge, ""), 0, "{fault:?}");
        test.finish();
    }
}

#[test]
fn writes_resume_if_a_single_link_is_broken() {
    let test = Fixture::start("replica");
    test.cluster.world.network().partition(&test.cluster.brokers[0].machine, &test.cluster.brokers[1].machine);
    assert_eq!(test.count_fencings(FAILOVER_BOUND), 1);
    assert_writable(&test.cluster, &test.history, 1, "probe");
    assert_eq!(test.count_fencings(10 * SECOND), 0);
    test.finish();
}

#[test]
fn no_broker_is_fenced_for_a_slow_disk_a_shared_hang_or_a_link_that_writes_do_not_need() {
    let mut test = Fixture::start("object");
    test.cluster.brokers[0].machine.disk().slow(2 * SECOND);
    assert_eq!(test.count_fencings(10 * SECOND), 0, "slow disk");
    test.cluster.heal();
    test.cluster.world.run_for(3 * SECOND);
    test.cluster.brokers.iter().for_each(|node| node.machine.disk().hang(DiskHang::Frozen));
    assert_eq!(test.count_fencings(10 * SECOND), 0, "shared hang");
    test.cluster.heal();
    assert_eq!(test.count_fencings(3 * SECOND), 0, "end of the shared hang");
    LastingFault::CutOff.inject(&test.cluster, 0);
    assert_eq!((test.count_fencings(10 * SECOND), test.leaders(0)), (0, vec![0, 1, 2]), "cut off");
    test.finish();
}

#[test]
fn writes_resume_if_the_disk_of_a_broker_that_is_the_active_controller_hangs() {
    for hang in [DiskHang::Frozen, DiskHang::Unresponsive] {
        let mut cluster = deployment::combined_cluster(3);
        cluster.start_missing();
        cluster.world.run_for(5 * SECOND);
        let test = Fixture::write_to(cluster, "replica");
        let is_active = |number: &usize| {
            test.cluster.brokers[*number].metric("kafka_controller_kafkacontroller_activecontrollercount", "") == 1
        };
        let victim = (0..3).find(is_active).expect("a controller is active");
        LastingFault::Disk(hang).inject(&test.cluster, victim);
        test.cluster.world.run_for(FAILOVER_BOUND + SECOND);
        assert_writable(&test.cluster, &test.history, victim, "probe");
        assert!(!is_active(&victim), "{hang:?}");
        test.finish();
    }
}
