//! Other replicas take over from a broker that sends heartbeats but cannot do its work
//! (docs/design/unresponsive-brokers.md).

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::DiskHang;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::faults::unresponsive_brokers::{
    FAILOVER_BOUND, LastingFault, TOPIC, assert_writable, hosts_without, partitions,
};
use crate::harness::SECOND;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::trace;
use crate::tests::controller::deployment;
use crate::tests::seeds::sample_cases;
use crate::workloads::producer::Workload;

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
        let replicas = vec![vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]];
        let configs = [("min.insync.replicas", "2"), ("remote.wal.ack", ack)];
        cluster.with_client("admin", async move |kafka| kafka.create_assigned_topic(TOPIC, replicas, &configs).await);
        let history = History::new();
        // The last partition is idle, so that all its replicas have every record throughout.
        for tp in &partitions()[..2] {
            let workload = Workload { pause: SECOND / 10..SECOND / 5, ..Workload::steady(tp, "writer", Acks::All) };
            cluster.spawn_producer(&history, workload);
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
fn leader_in_object_mode_that_has_lost_the_cluster_and_the_bucket_sends_its_clients_elsewhere() {
    let test = Fixture::start("object");
    LastingFault::LostCluster.inject(&test.cluster, 0);
    test.cluster.bucket.change_faults(|faults| {
        faults.partitioned_clients.insert(test.cluster.brokers[0].machine.name());
    });
    test.cluster.world.run_for(FAILOVER_BOUND);
    assert_ne!(checks::leader_according_to(&test.cluster, &test.cluster.hosts()[..1], &partitions()[0]), 0);
    test.finish();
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
#[ignore = "slow"]
fn broker_is_reachable_again_over_a_link_on_which_connecting_takes_most_of_a_probe() {
    let mut test = Fixture::start("replica");
    LastingFault::CutOff.inject(&test.cluster, 0);
    assert_eq!(test.count_fencings(FAILOVER_BOUND), 1);
    test.cluster.heal();
    let latency = Duration::from_millis(270)..Duration::from_millis(280);
    for other in &test.cluster.brokers[1..] {
        test.cluster.world.network().delay(&test.cluster.brokers[0].machine, &other.machine, latency.clone());
    }
    let is_reachable = || test.cluster.metric("sakia_unreachable_brokers", "") == 0;
    assert!(!is_reachable() && test.cluster.poll_until(10 * SECOND, is_reachable));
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
