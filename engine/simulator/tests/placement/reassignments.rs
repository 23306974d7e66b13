//! Partition reassignments under load and with crashes. `reassignment_faults` adds them to random scenarios too.

use std::rc::Rc;

use sakia_io::fs;
use sakia_io::sim::{Crash, DiskFault, Random};
use sakia_protocol::api::error::ErrorCode;
use sakia_remote::tiered::TIER_METADATA_TOPIC;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::faults::reassignment_faults::{ongoing, wait_until_reassigned};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::scenario::{COORDINATOR_TOPICS, Fault, Scenario, Step, TIERED_TOPIC};
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};
use crate::harness::{MINUTE, MS, SECOND};
use crate::tests::coordinators::txn_scenarios::{quiet, run_seeds, with_transactions};
use crate::tests::log::log_dirs::acknowledged;
use crate::tests::seeds::sample_cases;
use crate::workloads::producer::Workload;

const TOPIC: &str = "steered";

fn step(topic: &str, index: i32, target: &[i32]) -> Step {
    Step::Reassign((topic.to_owned(), index), Some(target.to_vec()))
}

/// Returns a scenario with four brokers and one partition that has two replicas.
fn one_partition() -> ScenarioBuilder {
    let load = Load { pause: 5 * MS..30 * MS, ..Load::default() };
    ScenarioBuilder::new(4, MinIsr::Two)
        .partitions(1)
        .replicas(2)
        .load(load)
        .topic_config("internal.segment.bytes", "8000")
}

/// Moves the partition from brokers 1 and 2 to 3 and 4 and then changes its replication factor, while a source, a target
/// or the controller crashes.
fn moves_with_crashes(mut builder: ScenarioBuilder, topic: &str, random: &mut Random) -> ScenarioBuilder {
    builder = builder.at(0, step(topic, 0, &[1, 2]));
    for (at, target) in [(1500, &[3, 4][..]), (3500, &[1, 4, 2]), (5500, &[2, 3])] {
        let fault = if random.ratio(1, 4) { Fault::KillActiveController } else { Fault::Kill(random.index(4)) };
        let crash_at = at + random.within(0..150);
        builder = builder.at(at, step(topic, 0, target)).during(crash_at..crash_at + random.within(20..1500), &fault);
    }
    builder
}

#[test]
fn moves_survive_crashes_with_replica_acks() {
    run_seeds(|random| {
        let builder = one_partition().topic_config("remote.wal.storage.enable", &random.ratio(1, 2).to_string());
        moves_with_crashes(builder, TOPIC, random)
    });
}

#[test]
fn moves_survive_crashes_with_object_acks() {
    run_seeds(|random| moves_with_crashes(one_partition().topic_config("remote.wal.ack", "object"), TOPIC, random));
}

#[test]
fn tiered_partition_and_its_segment_metadata_move_together() {
    run_seeds(|random| {
        let builder =
            one_partition().tiered().topic_config("remote.wal.ack", random.pick::<&str>(&["replica", "object"]));
        let builder =
            builder.at(1400, step(TIER_METADATA_TOPIC, 0, &[3, 4])).at(3000, step(TIER_METADATA_TOPIC, 1, &[2, 1]));
        moves_with_crashes(builder, TIERED_TOPIC, random)
    });
}

#[test]
fn only_replica_with_object_acks_moves_although_its_broker_crashes() {
    run_seeds(|random| {
        let mut builder =
            one_partition().replicas(1).topic_config("remote.wal.ack", "object").at(0, step(TOPIC, 0, &[1]));
        for (source, target, at) in [(0, 2, 1500), (1, 3, 3000), (2, 4, 4500)] {
            let crash_at = at + random.within(0..100) - 20;
            builder = builder.at(at, step(TOPIC, 0, &[target]));
            builder = builder.during(crash_at..crash_at + random.within(20..1500), &Fault::Kill(source));
        }
        builder
    });
}

#[test]
#[ignore = "slow"]
fn transactions_survive_moves_of_compacted_and_coordinator_partitions() {
    run_seeds(|random| {
        let builder = with_transactions(quiet(4, MinIsr::One).partitions(1).replicas(2), random);
        let mut builder = builder.extend(|scenario| scenario.with_compacted_topic("compact", random));
        let partitions = COORDINATOR_TOPICS.into_iter().flat_map(|topic| [(topic, 0), (topic, 1)]);
        for (topic, index) in partitions.chain([("compacted", 0)]) {
            builder = builder.at(random.within(500..2500), step(topic, index, &[1, 2]));
            builder = builder.at(random.within(2500..4500), step(topic, index, &[4, 3]));
        }
        moves_with_crashes(builder, TOPIC, random)
    });
}

/// Without crashes, every change of the leader is a transfer, so acks=1 loses no record either.
#[test]
fn moves_replacements_and_cancellations_lose_no_write_with_acks_1() {
    run_seeds(|random| {
        let load = Load { leader_writers: 1, in_flight: 3, pause: 2 * MS..20 * MS, ..Load::default() };
        let mut builder = ScenarioBuilder::new(4, MinIsr::One).partitions(1).replicas(2).load(load);
        builder = builder.topic_config("remote.wal.ack", random.pick::<&str>(&["replica", "object"]));
        for (round, at) in (200..4500).step_by(450).enumerate() {
            let targets = [&[1, 2][..], &[3, 4], &[2], &[4, 1, 3]];
            builder = builder.at(at, step(TOPIC, 0, targets[round % targets.len()]));
            let next = random.ratio(1, 2).then(|| random.pick(&targets).to_vec());
            builder = builder.at(at + random.within(1..100), Step::Reassign((TOPIC.to_owned(), 0), next));
        }
        builder.extend(|scenario| Scenario { is_planned: true, ..scenario })
    });
}

/// A cluster of three brokers in which a producer writes to one partition.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    tp: TopicPartition,
}

impl Fixture {
    /// Starts with replicas on brokers 1 and 2, of which the first leads.
    fn start(seed: u64, spec: ClusterSpec) -> Self {
        let cluster = Cluster::started(seed, &ClusterSpec { brokers: 3, ..spec });
        cluster.create_topic(TOPIC, 1, 1, &[]);
        let fixture = Self { cluster, history: History::new(), tp: (TOPIC.to_owned(), 0) };
        fixture.move_to(&[1]);
        fixture.move_to(&[1, 2]);
        let cluster = &fixture.cluster;
        let history = &fixture.history;
        let workload = Workload { pause: 5 * MS..30 * MS, ..Workload::steady(&fixture.tp, "writer", Acks::All) };
        cluster.spawn_producer(history, workload);
        fixture.wait_for_writes();
        fixture
    }

    fn request(&self, target: Option<&[i32]>) -> ErrorCode {
        let kafka = KafkaClient::new("admin", &self.cluster.hosts()[..1]);
        let tp = self.tp.clone();
        let target = target.map(<[i32]>::to_vec);
        let requesting = async move { kafka.reassign(&tp, target).await };
        self.cluster.run_client(MINUTE, requesting).expect("request timed out")
    }

    fn set_ack_mode(&self, mode: &'static str) {
        let kafka = KafkaClient::new("admin", &self.cluster.hosts()[..1]);
        let altering = async move { kafka.alter_topic(TOPIC, "remote.wal.ack", mode).await };
        self.cluster.run_client(MINUTE, altering).expect("request timed out");
    }

    fn move_to(&self, target: &[i32]) {
        assert_eq!(self.request(Some(target)), ErrorCode::None);
        wait_until_reassigned(&self.cluster, std::slice::from_ref(&self.tp));
    }

    fn wait_for_writes(&self) {
        let goal = acknowledged(&self.history, &self.tp) + 20;
        let resumed = self.cluster.world.run_until(MINUTE, |_| acknowledged(&self.history, &self.tp) > goal);
        resumed.expect("writes should be acknowledged");
    }

    /// Puts a file into a broker's partition directory, by which that directory can be distinguished from a later one.
    fn mark_log(&self, broker: usize) -> impl Fn(&Self) -> bool + use<> {
        let node = &self.cluster.brokers[broker];
        let path = format!("{}/mark", node.partition_dir(&self.tp).expect("the broker should have a log"));
        let file = path.clone();
        let writing = async move { fs::replace_file(file.as_ref(), Vec::new()).await };
        self.cluster.world.block_on(&node.machine, MINUTE, writing).expect("write timed out").expect("write failed");
        move |fixture| fixture.cluster.brokers[broker].machine.disk().content(&path).is_ok()
    }

    fn finish(mut self) {
        self.history.reassigned.borrow_mut().insert(self.tp.clone());
        checks::finish(&mut self.cluster, &self.history, &[]);
    }
}

#[test]
fn move_to_a_stopped_broker_is_listed_and_can_be_cancelled() {
    let mut fixture = Fixture::start(1, ClusterSpec::default());
    fixture.cluster.stop_broker(2);
    assert_eq!(fixture.request(Some(&[3, 2])), ErrorCode::None);
    let gauges = |fixture: &Fixture| {
        fixture.cluster.world.run_for(2 * SECOND);
        let gauge = |name| fixture.cluster.metric(&format!("kafka_server_replicamanager_{name}partitions"), "");
        (gauge("reassigning"), gauge("underreplicated"))
    };
    assert_eq!(gauges(&fixture), (1, 0));
    let listed = ongoing(&fixture.cluster).remove(0).partitions.remove(0);
    assert_eq!((listed.replicas, listed.adding_replicas, listed.removing_replicas), (vec![3, 2, 1], vec![3], vec![1]));
    fixture.wait_for_writes();

    assert_eq!([fixture.request(None), fixture.request(None)], [ErrorCode::None, ErrorCode::NoReassignmentInProgress]);
    assert_eq!(gauges(&fixture), (0, 0));
    assert_eq!(checks::assigned(&fixture.cluster, &fixture.tp).iter().map(|node| node.id).collect::<Vec<_>>(), [1, 2]);
    fixture.finish();
}

#[test]
fn log_of_a_replica_that_was_removed_while_down_is_deleted() {
    for is_added_again in [false, true] {
        let mut fixture = Fixture::start(2, ClusterSpec::default());
        let has_old_log = fixture.mark_log(1);
        fixture.cluster.crash_broker(1, Crash::Kill);
        fixture.move_to(&[1, 3]);
        if is_added_again {
            assert_eq!(fixture.request(Some(&[1, 2])), ErrorCode::None);
        }
        fixture.cluster.start_broker(1);
        wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        assert!(!has_old_log(&fixture));
        let files =
            fixture.cluster.brokers[1].machine.disk().list_dir(crate::harness::cluster::LOG_DIR).expect("it exists");
        assert!(!files.iter().any(|name| name.ends_with("-stray")), "{files:?}");
        fixture.finish();
    }
}

#[test]
fn log_of_a_removed_replica_is_not_reused_if_a_full_disk_leaves_it_in_place() {
    let cases = [(false, false), (false, true), (true, false), (true, true)];
    for (is_added_while_down, is_restarted) in sample_cases(cases) {
        let mut fixture = Fixture::start(2, ClusterSpec::default());
        let has_old_log = fixture.mark_log(1);
        fixture.cluster.crash_broker(1, Crash::Kill);
        fixture.move_to(&[1, 3]);
        if is_added_while_down {
            assert_eq!(fixture.request(Some(&[1, 2])), ErrorCode::None);
        }
        // Each rename of the directory fails with `ENOSPC`.
        let disk = fixture.cluster.brokers[1].machine.disk();
        disk.fail_writes(DiskFault::all().on("steered-0.").with(28));
        fixture.cluster.start_broker(1);
        fixture.cluster.world.run_for(10 * SECOND);
        if !is_added_while_down {
            assert_eq!(fixture.request(Some(&[1, 2])), ErrorCode::None);
        }
        fixture.cluster.world.run_for(10 * SECOND);
        assert!(has_old_log(&fixture));
        if is_restarted {
            fixture.cluster.crash_broker(1, Crash::Kill);
            fixture.cluster.start_broker(1);
        }
        disk.heal();
        wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        assert!(!has_old_log(&fixture));
        let files = disk.list_dir(crate::harness::cluster::LOG_DIR).expect("it exists");
        assert!(!files.iter().any(|name| name.ends_with("-stray")), "{files:?}");
        fixture.finish();
    }
}

#[test]
fn new_replica_keeps_its_log_when_its_broker_restarts() {
    let mut fixture = Fixture::start(3, ClusterSpec::default());
    let network = fixture.cluster.world.network();
    network.partition(&fixture.cluster.brokers[0].machine, &fixture.cluster.brokers[2].machine);
    assert_eq!(fixture.request(Some(&[1, 3])), ErrorCode::None);
    fixture.cluster.world.run_for(SECOND);
    let has_same_log = fixture.mark_log(2);
    fixture.cluster.crash_broker(2, Crash::Kill);
    fixture.cluster.heal();
    wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    assert!(has_same_log(&fixture));
    fixture.finish();
}

/// Broker 2 keeps fetching with its old log, which it will delete once it learns of its removal (R27).
#[test]
pub fn replica_that_has_missed_its_removal_does_not_rejoin_the_isr() {
    for mode in ["replica", "object"] {
        let configs = vec![("broker.session.timeout.ms", "5000".to_owned())];
        let fixture = Fixture::start(4, ClusterSpec { configs, ..ClusterSpec::default() });
        let cluster = &fixture.cluster;
        fixture.set_ack_mode(mode);
        cluster.world.run_for(2 * SECOND);
        cluster.world.network().partition(&cluster.brokers[1].machine, &cluster.controllers[0].machine);
        assert_eq!(fixture.request(Some(&[1])), ErrorCode::None);
        cluster.world.run_for(SECOND / 2);
        assert_eq!(fixture.request(Some(&[2])), ErrorCode::None);
        // From here on, the partition relies on its ISR in both cases.
        fixture.set_ack_mode("replica");
        cluster.world.run_for(2 * SECOND);
        let leader = checks::leader_according_to(cluster, &cluster.hosts()[..1], &fixture.tp);
        assert_eq!(leader, 0, "{mode}: the only replica is about to delete its log");
        fixture.finish();
    }
}

#[test]
fn topic_can_be_deleted_during_a_move() {
    let mut fixture = Fixture::start(5, ClusterSpec::default());
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.brokers[2].machine.disk().slow(SECOND / 10);
    assert_eq!(fixture.request(Some(&[3])), ErrorCode::None);
    fixture.cluster.delete_topic(TOPIC);
    fixture.cluster.heal();
    fixture.cluster.world.run_for(2 * SECOND);
    assert_eq!(ongoing(&fixture.cluster), []);
    assert!(fixture.cluster.brokers.iter().all(|node| node.partition_dir(&fixture.tp).is_none()));
}
