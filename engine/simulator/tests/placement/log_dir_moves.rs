//! Moves of replicas between the log directories of a broker: under load, throttled, cancelled and interrupted.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, DiskFault, sample_seeds};
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::EARLIEST;
use sakia_protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsRequest;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::faults::config_changes::ConfigChange;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, MS, SECOND};
use crate::tests::admin::dynamic_config::try_alter;
use crate::tests::log::log_dirs::acknowledged;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::offset_commits;
use crate::workloads::producer::Workload;

const DIRS: [&str; 2] = ["/one", "/two"];
const TOPIC: &str = "orders";
const OFFSETS: &str = "__consumer_offsets";
const THROTTLE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";
const SMALL_SEGMENTS: (&str, &str) = ("internal.segment.bytes", "10000");

/// Brokers with two log directories each, and a partition that has a replica on each broker.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    tp: TopicPartition,
}

impl Fixture {
    fn start(seed: u64, spec: &ClusterSpec, configs: &'static [(&str, &str)]) -> Self {
        let mut cluster = Cluster::new(seed, spec);
        cluster.brokers.iter_mut().for_each(|broker| broker.set_log_dirs(&DIRS));
        cluster.start_missing();
        let fixture = Self { cluster, history: History::new(), tp: (TOPIC.to_owned(), 0) };
        fixture.cluster.world.run_for(3 * SECOND);
        fixture.create_topic(TOPIC, configs);
        fixture
    }

    fn call<R: Request + 'static>(&self, broker: usize, request: R, version: i16) -> R::Response {
        let id = self.cluster.brokers[broker].id;
        self.cluster.with_client("admin", async move |kafka| {
            kafka.refresh(&[]).await.expect("metadata should be available");
            kafka.peer(id).expect("the broker is listed").call(&request, version, MINUTE).await.expect("no response")
        })
    }

    fn create_topic(&self, name: &'static str, configs: &'static [(&str, &str)]) {
        let replicas = i16::try_from(self.cluster.brokers.len()).expect("value fits the target type");
        self.cluster.with_client("admin", async move |kafka| kafka.create_topic(name, 1, replicas, configs).await);
        self.cluster.world.run_for(SECOND / 4);
    }

    fn produce(&self, pause: Duration) {
        let steady = Workload::steady(&self.tp, "writer", Acks::All);
        let workload = Workload { in_flight: 3, pause: pause..2 * pause, value_bytes: 100..400, ..steady };
        self.cluster.spawn_producer(&self.history, workload);
        self.wait_for_writes(100);
    }

    fn wait_for_writes(&self, count: usize) {
        let goal = acknowledged(&self.history, &self.tp) + count;
        let resumed = self.cluster.world.run_until(MINUTE, |_| acknowledged(&self.history, &self.tp) >= goal);
        resumed.expect("writes should be acknowledged");
    }

    fn alter(&self, broker: usize, (name, index): &TopicPartition, path: &str) -> ErrorCode {
        let topics = vec![AlterReplicaLogDirTopic { name: name.clone(), partitions: vec![*index] }];
        let request = AlterReplicaLogDirsRequest { dirs: vec![AlterReplicaLogDir { path: path.to_owned(), topics }] };
        ErrorCode::from_wire(self.call(broker, request, 2).results[0].partitions[0].error_code)
    }

    fn set_config(&self, name: &'static str, value: &'static str) {
        let change = ConfigChange { via: 1, is_per_broker: true, name, value: Some(value) };
        assert_eq!(try_alter(&self.cluster, change), ErrorCode::None);
    }

    /// Returns the log directory, whether it is a future log, and the size of each of the partition's logs.
    fn describe(&self, broker: usize) -> Vec<(String, bool, i64)> {
        let mut logs = Vec::new();
        for result in self.call(broker, DescribeLogDirsRequest { topics: None }, 5).results {
            let partitions = result.topics.iter().filter(|topic| topic.name == TOPIC).flat_map(|it| &it.partitions);
            logs.extend(partitions.map(|log| (result.log_dir.clone(), log.is_future_key, log.partition_size)));
        }
        logs.sort_by_key(|(_, is_future, _)| *is_future);
        logs
    }

    /// Returns the paths of a partition's directories on the disk, including future and deleted ones.
    fn dirs_of(&self, broker: usize, (topic, index): &TopicPartition) -> Vec<String> {
        let disk = self.cluster.brokers[broker].machine.disk();
        let prefix = format!("{topic}-{index}");
        let list = |dir| disk.list_dir(dir).unwrap_or_default().into_iter().map(move |name| (dir, name));
        let found = DIRS.into_iter().flat_map(list).filter(|(_, name)| name.starts_with(&prefix));
        found.map(|(dir, name)| format!("{dir}/{name}")).collect()
    }

    /// Returns the log directory that has the partition, and the other one.
    fn here_and_there(&self, broker: usize, tp: &TopicPartition) -> [&'static str; 2] {
        let path = self.cluster.brokers[broker].partition_dir(tp).expect("the broker should have a log");
        if path.starts_with(DIRS[0]) { DIRS } else { [DIRS[1], DIRS[0]] }
    }

    fn is_only_in(&self, broker: usize, tp: &TopicPartition, dir: &str) -> bool {
        self.dirs_of(broker, tp) == [format!("{dir}/{}-{}", tp.0, tp.1)]
    }

    fn wait_until_only_in(&self, broker: usize, tp: &TopicPartition, dir: &str) {
        let arrived = self.cluster.world.run_until(MINUTE, |_| self.is_only_in(broker, tp, dir));
        assert!(arrived.is_ok(), "{tp:?} should be only in {dir}: {:?}", self.dirs_of(broker, tp));
    }

    fn move_to_other_dir(&self, broker: usize, tp: &TopicPartition) {
        let [_, there] = self.here_and_there(broker, tp);
        assert_eq!(self.alter(broker, tp, there), ErrorCode::None);
        self.wait_until_only_in(broker, tp, there);
    }

    fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &[]);
    }
}

fn one_broker() -> ClusterSpec {
    ClusterSpec { brokers: 1, ..ClusterSpec::default() }
}

#[test]
fn leaders_and_followers_move_under_load_without_failing_a_write() {
    let modes: [&[(&str, &str)]; 2] = [&[SMALL_SEGMENTS], &[("remote.wal.ack", "object"), ("flush.messages", "1")]];
    for (seed, configs) in sample_seeds(1..=4).flat_map(|seed| modes.map(|configs| (seed, configs))) {
        let mut fixture = Fixture::start(seed, &ClusterSpec { shards: 2, ..ClusterSpec::default() }, configs);
        fixture.produce(5 * MS);
        let kafka = KafkaClient::new("reader", &fixture.cluster.hosts());
        let consumer = Consumer::new(kafka, fixture.history.clone(), &fixture.tp, FetchSource::Follower);
        fixture.cluster.world.spawn_client(&fixture.cluster.client_machine, consumer.clone().run());
        let failures = || fixture.cluster.metric("kafka_server_brokertopicmetrics_failedproducerequests_total", "");
        let failures_before = failures();
        for round in 0..6 {
            fixture.move_to_other_dir(round % 2, &fixture.tp);
            fixture.wait_for_writes(30);
        }
        assert_eq!(failures(), failures_before, "seed {seed}, {configs:?}");
        checks::finish(&mut fixture.cluster, &fixture.history, &[consumer]);
    }
}

#[test]
fn compacted_partitions_of_a_busy_coordinator_move() {
    let configs = vec![("log.cleaner.backoff.ms", "20".to_owned())];
    let fixture = Fixture::start(1, &ClusterSpec { configs, ..ClusterSpec::default() }, &[]);
    fixture.create_topic(OFFSETS, &[("internal.segment.bytes", "500"), ("min.cleanable.dirty.ratio", "0")]);
    let cluster = &fixture.cluster;
    let history = &fixture.history;
    let kafka = KafkaClient::new("commits", &cluster.hosts());
    let random = cluster.world.random();
    let committing = offset_commits::run(kafka, history.clone(), "group".to_owned(), fixture.tp.clone(), random);
    cluster.spawn_awaited(history, committing);
    cluster.world.run_for(2 * SECOND);
    for broker in [0, 1, 0, 1] {
        fixture.move_to_other_dir(broker, &(OFFSETS.to_owned(), 0));
        cluster.world.run_for(SECOND / 2);
    }
    fixture.finish();
}

/// Each round crashes the broker after one more change to the files of the partition, until the move completes first.
#[test]
fn crash_at_any_step_leaves_exactly_one_log() {
    for seed in sample_seeds(1..=4) {
        let crash = if seed % 2 == 0 { Crash::Kill } else { Crash::PowerLoss };
        let mut fixture = Fixture::start(seed, &one_broker(), &[("flush.messages", "1")]);
        let tp = fixture.tp.clone();
        fixture.produce(20 * MS);
        let deleting = async |kafka: Rc<KafkaClient>| kafka.delete_records(&(TOPIC.to_owned(), 0), 50).await;
        assert_eq!(
            fixture.cluster.with_client("admin", deleting).expect("the broker should respond").low_watermark,
            50
        );
        let mut has_completed = false;
        let mut has_crashed_between_renames = false;
        for changes in 1..100 {
            let [_, there] = fixture.here_and_there(0, &tp);
            assert_eq!(fixture.alter(0, &tp, there), ErrorCode::None);
            let disk = fixture.cluster.brokers[0].machine.disk();
            let files =
                || Vec::from_iter(fixture.dirs_of(0, &tp).into_iter().map(|dir| (disk.list_dir(&dir).ok(), dir)));
            for _ in 0..changes {
                let seen = files();
                let is_done = || fixture.is_only_in(0, &tp, there);
                fixture.cluster.world.run_until(MINUTE, |_| files() != seen || is_done()).expect("the move advances");
                has_completed = is_done();
                if !has_crashed_between_renames && fixture.cluster.brokers[0].partition_dir(&tp).is_none() {
                    has_crashed_between_renames = true;
                    break;
                }
            }
            fixture.cluster.crash_broker(0, crash);
            fixture.cluster.start_broker(0);
            fixture.wait_for_writes(10);
            assert_eq!(fixture.dirs_of(0, &tp).len(), 1, "seed {seed}, after {changes} changes");
            let start = fixture.cluster.with_client("admin", async |kafka| kafka.offset(TOPIC, 0, EARLIEST).await);
            assert_eq!(start.ok(), Some(50), "seed {seed}, after {changes} changes");
            if has_completed {
                break;
            }
        }
        assert!(has_completed && has_crashed_between_renames, "seed {seed}");
        fixture.history.with(&tp, |partition| partition.start = 50);
        fixture.finish();
    }
}

#[test]
fn throttled_move_is_described_and_can_be_cancelled() {
    let fixture = Fixture::start(1, &one_broker(), &[SMALL_SEGMENTS]);
    fixture.produce(2 * MS);
    fixture.wait_for_writes(1000);
    fixture.cluster.stop_clients(&fixture.history);
    let [here, there] = fixture.here_and_there(0, &fixture.tp);
    fixture.set_config(THROTTLE, "50000");
    assert_eq!(fixture.alter(0, &fixture.tp, there), ErrorCode::None);
    fixture.cluster.world.run_for(2 * SECOND);
    let [current, future] = &fixture.describe(0)[..] else { panic!("expected a current and a future log") };
    assert_eq!([(&*current.0, current.1), (&*future.0, future.1)], [(here, false), (there, true)]);
    assert!((40_000..=105_000).contains(&future.2) && current.2 > 200_000, "{current:?}, {future:?}");

    assert_eq!(fixture.alter(0, &fixture.tp, here), ErrorCode::None);
    assert_eq!(fixture.describe(0), std::slice::from_ref(current));
    fixture.wait_until_only_in(0, &fixture.tp, here);

    fixture.set_config(THROTTLE, "1");
    assert_eq!(fixture.alter(0, &fixture.tp, there), ErrorCode::None);
    fixture.cluster.world.run_for(SECOND);
    fixture.set_config(THROTTLE, "100000000");
    fixture.wait_until_only_in(0, &fixture.tp, there);
    fixture.finish();
}

#[test]
fn failed_write_of_the_copy_leaves_the_log_where_it_is() {
    let fixture = Fixture::start(1, &one_broker(), &[SMALL_SEGMENTS]);
    fixture.produce(5 * MS);
    let [here, there] = fixture.here_and_there(0, &fixture.tp);
    fixture.cluster.brokers[0].machine.disk().fail_writes(DiskFault::next().on("-future"));
    assert_eq!(fixture.alter(0, &fixture.tp, there), ErrorCode::None);
    fixture.wait_for_writes(200);
    assert!(fixture.is_only_in(0, &fixture.tp, here) && fixture.describe(0).len() == 1);
    fixture.move_to_other_dir(0, &fixture.tp);
    fixture.finish();
}

#[test]
fn new_replicas_go_to_their_preferred_directory_and_avoid_cordoned_ones() {
    let fixture = Fixture::start(1, &one_broker(), &[]);
    assert_eq!(fixture.alter(0, &fixture.tp, "/three"), ErrorCode::LogDirNotFound);
    for name in ["a", "b", "c"] {
        let tp = (name.to_owned(), 0);
        assert_eq!(fixture.alter(0, &tp, DIRS[0]), ErrorCode::UnknownTopicOrPartition);
        fixture.create_topic(name, &[]);
        assert!(fixture.is_only_in(0, &tp, DIRS[0]));
    }
    fixture.set_config("cordoned.log.dirs", DIRS[1]);
    assert_eq!(fixture.alter(0, &fixture.tp, DIRS[1]), ErrorCode::InvalidReplicaAssignment);
    fixture.create_topic("d", &[]);
    assert!(fixture.is_only_in(0, &("d".to_owned(), 0), DIRS[0]));
    let results = fixture.call(0, DescribeLogDirsRequest { topics: None }, 5).results;
    assert_eq!(results.iter().map(|result| result.is_cordoned).collect::<Vec<_>>(), [false, true]);
}
