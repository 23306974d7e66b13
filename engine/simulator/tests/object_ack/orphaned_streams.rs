//! Garbage collection of the WAL streams of a leader that never returns, by a broker that has no replica of the
//! partition (R22, R23). Objects must be kept while they may be needed, and deleted afterwards.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::list_offsets::LATEST;
use sakia_remote::ObjectKey;
use sakia_remote::wal::gc::elect_collector;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::checkers::wal_checker;
use crate::harness::client::{IsolationLevel, KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec, key_space};
use crate::harness::{HOUR, MINUTE, SECOND};
use crate::tests::object_ack::durability::count_objects;
use crate::workloads::producer;
use crate::workloads::producer::Workload;

const DAY_MS: i64 = 24 * 3600 * 1000;

/// Three brokers and a continuously written topic with two replicas and `remote.wal.ack=object`.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    tp: TopicPartition,
    leader: usize,
    follower: usize,
    /// The broker without a replica.
    non_replica: usize,
}

impl Fixture {
    fn new(seed: u64, spec: &ClusterSpec, configs: &[(&'static str, &'static str)]) -> Self {
        let cluster = Cluster::started(seed, spec);
        let configs = [configs, &[("remote.wal.ack", "object")]].concat();
        cluster.create_topic("orders", 1, 2, &configs);
        let tp = ("orders".to_owned(), 0);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let leader = checks::leader_of(&cluster, &tp);
        let holders: Vec<i32> = checks::assigned(&cluster, &tp).iter().map(|node| node.id).collect();
        let (mut replicas, mut others): (Vec<usize>, Vec<usize>) =
            (0..cluster.brokers.len()).partition(|number| holders.contains(&cluster.brokers[*number].id));
        replicas.retain(|number| *number != leader);
        let follower = replicas.pop().expect("two replicas");
        let non_replica = others.pop().expect("three brokers");
        let history = History::new();
        let writing = Workload::steady(&tp, "w0", Acks::All);
        cluster.spawn_producer(&history, writing);
        cluster.world.run_for(3 * SECOND);
        Self { cluster, history, tp, leader, follower, non_replica }
    }

    /// Returns whether the broker without a replica would be chosen to collect the leader's streams after the leader is
    /// lost.
    fn is_non_replica_the_collector(&self) -> bool {
        let left = [self.follower, self.non_replica].map(|number| BrokerId::new(self.cluster.brokers[number].id));
        elect_collector(&key_space(&self.cluster.bucket), &BTreeSet::from(left)) == Some(left[1])
    }

    /// Returns the key component that identifies the first leader's objects.
    fn leader_prefix(&self) -> String {
        format!("/gapless/{}/", self.cluster.brokers[self.leader].id)
    }

    /// Counts the first leader's remaining objects.
    fn remaining_objects(&self) -> usize {
        count_objects(&self.cluster, &self.leader_prefix())
    }

    /// Counts the first leader's remaining objects, including checkpoints and seals.
    fn remaining_keys(&self) -> usize {
        let dir = self.leader_prefix();
        self.cluster.bucket.keys().iter().filter(|key| key.as_str().contains(&dir)).count()
    }

    /// Waits until all of the first leader's objects are deleted.
    fn wait_until_gone(&self) {
        for _ in 0..60 {
            if self.remaining_objects() == 0 {
                return;
            }
            self.cluster.world.run_for(SECOND);
        }
        panic!("{} objects are left", self.remaining_objects());
    }
}

/// Runs `test` on two clusters in which the broker without a replica is the collector. The choice depends on the object
/// keys, which vary with the seed.
fn with_non_replica_collector(spec: &ClusterSpec, configs: &[(&'static str, &'static str)], test: fn(Fixture)) {
    let fixtures = (1..=20).map(|seed| Fixture::new(seed, spec, configs)).filter(Fixture::is_non_replica_the_collector);
    assert_eq!(fixtures.take(2).map(test).count(), 2, "about half of the seeds should qualify");
}

fn configs(pairs: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
    pairs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

/// A broker that is disconnected from the controller still considers the other broker down, and does not know the new
/// topic.
#[test]
pub fn collector_with_stale_image_keeps_objects_of_new_topic() {
    let configs = configs(&[("remote.wal.retention.ms", "1000")]);
    let mut cluster = Cluster::started(1, &ClusterSpec { configs, ..ClusterSpec::default() });
    let cleaner = 0;
    let writer = 1;
    cluster.crash_broker(writer, Crash::Kill);
    cluster.world.run_for(3 * SECOND);
    cluster.world.network().partition(&cluster.brokers[cleaner].machine, &cluster.controllers[0].machine);
    cluster.start_broker(writer);
    cluster.world.run_for(3 * SECOND);
    let [admin, kafka] = ["admin", "w0"].map(|name| KafkaClient::new(name, &cluster.hosts()[writer..]));
    let tp = ("orders".to_owned(), 0);
    let history = History::new();
    let creating = async move { admin.create_topic("orders", 1, 1, &[("remote.wal.ack", "object")]).await };
    cluster.run_client(MINUTE, creating).expect("topic creation timed out");
    let writing = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_awaited(&history, producer::run(kafka, history.clone(), writing, cluster.world.random()));
    cluster.world.run_for(5 * SECOND);
    cluster.stop_clients(&history);
    cluster.heal();
    cluster.world.run_for(3 * SECOND);
    wal_checker::check(&cluster, &history, std::slice::from_ref(&tp));
}

/// A read replica's log starts late, so its start offset says nothing about which objects the other replicas need.
#[test]
#[ignore = "slow"]
fn read_replica_retention_does_not_delete_needed_objects() {
    let configs = configs(&[
        ("remote.wal.retention.ms", "1000"),
        ("remote.wal.read.replica.retention.ms", "1000"),
        ("log.retention.check.interval.ms", "300"),
    ]);
    let spec = ClusterSpec { read_replicas: 1, configs, ..ClusterSpec::default() };
    with_non_replica_collector(&spec, &[], |mut fixture| {
        fixture.cluster.lose_disk(fixture.leader);
        let last = fixture.history.with(&fixture.tp, |partition| partition.committed.keys().next_back().copied());
        fixture.cluster.world.run_for(12 * SECOND);
        let copy = checks::read_replica_log(&fixture.cluster.brokers[fixture.non_replica], &fixture.tp)
            .expect("the read replica should have a log");
        assert!(
            Some(copy.start) > last,
            "the read replica starts at {}, but the first leader wrote up to {last:?}",
            copy.start
        );
        fixture.cluster.lose_disk(fixture.follower);
        checks::finish(&mut fixture.cluster, &fixture.history, &[]);
    });
}

/// Only the new leader knows when retention has passed the previous WAL epoch, so it must remove that epoch from the
/// metadata.
#[test]
fn objects_of_lost_leader_expire_with_topic_retention() {
    let configs = configs(&[("remote.wal.retention.ms", "1000"), ("log.retention.check.interval.ms", "500")]);
    let spec = ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() };
    with_non_replica_collector(&spec, &[("retention.ms", "5000"), ("segment.ms", "1000")], |mut fixture| {
        fixture.cluster.lose_disk(fixture.leader);
        let written = fixture.remaining_objects();
        assert!(written > 20, "{written} objects");
        fixture.wait_until_gone();
    });
}

/// R16, R23: The old writer may only be paused, and must find its next sequence number sealed when it resumes.
#[test]
#[ignore = "slow"]
fn seals_are_deleted_after_one_day_of_bucket_time() {
    let configs = configs(&[("remote.wal.retention.ms", "1000"), ("log.retention.check.interval.ms", "500")]);
    let spec = ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() };
    let mut fixture = Fixture::new(1, &spec, &[("retention.ms", "5000"), ("segment.ms", "1000")]);
    fixture.cluster.lose_disk(fixture.leader);
    fixture.wait_until_gone();
    for node in &fixture.cluster.brokers {
        node.machine.clock().jump_ms(2 * DAY_MS);
    }
    let remaining_after = |after: Duration| {
        fixture.cluster.bucket.age(after);
        fixture.cluster.world.run_for(10 * SECOND);
        fixture.remaining_keys()
    };
    assert!(remaining_after(Duration::ZERO) > 0, "broker clocks alone must not expire seals");
    assert!(remaining_after(23 * HOUR) > 0, "seals must be kept for 24 hours");
    assert_eq!(remaining_after(2 * HOUR), 0);
}

/// R16: A leader that is cut off from the cluster and the bucket does not see its seals before they are deleted.
#[test]
fn isolated_leader_acknowledges_nothing_after_its_seals_were_deleted() {
    let configs = configs(&[("remote.wal.retention.ms", "1000"), ("log.retention.check.interval.ms", "500")]);
    let spec = ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() };
    let fixture = Fixture::new(1, &spec, &[("retention.ms", "5000"), ("segment.ms", "1000")]);
    let cluster = &fixture.cluster;
    cluster.stop_clients(&fixture.history);
    let leader = &cluster.brokers[fixture.leader];
    let nodes = || cluster.brokers.iter().chain(&cluster.controllers);
    for other in nodes().filter(|node| node.id != leader.id) {
        cluster.world.network().partition(&leader.machine, &other.machine);
    }
    cluster.bucket.change_faults(|faults| faults.partitioned_clients = [leader.machine.name()].into());
    let leader_id = leader.id;
    // Returns the error code of a write to the isolated leader, and its high watermark afterwards.
    let write = || {
        let kafka = KafkaClient::new("late", &[leader.machine.name()]);
        let writing = async move {
            let (id, _) = kafka.partition("orders", 0).await.expect("the broker should serve its last metadata");
            let records = producer::encode(BatchBuilder::new(Compression::None), &["late".into()]);
            let batch = ProduceParams { topic: "orders", id, partition: 0, acks: -1, records: &records };
            let code = kafka.produce(leader_id, batch).await.expect("the broker should respond").error_code;
            let high_watermark = kafka.offset_at(leader_id, "orders", 0, LATEST, IsolationLevel::ReadUncommitted).await;
            (ErrorCode::from_wire(code), high_watermark.expect("the broker should respond"))
        };
        cluster.run_client(MINUTE, writing).expect("the write timed out")
    };
    let (code, high_watermark) = write();
    assert_eq!(code, ErrorCode::RequestTimedOut);
    fixture.wait_until_gone();
    nodes().for_each(|node| node.machine.pause());
    cluster.world.run_for(25 * HOUR);
    nodes().for_each(|node| node.machine.resume());
    assert!(cluster.poll_until(MINUTE, || fixture.remaining_keys() == 0), "the seals should have been deleted");

    cluster.bucket.change_faults(|faults| faults.partitioned_clients.clear());
    assert!(cluster.poll_until(MINUTE, || fixture.remaining_objects() > 0), "the pending upload should succeed");
    cluster.world.run_for(SECOND);
    assert_eq!(write(), (ErrorCode::NotLeaderOrFollower, high_watermark));
}

/// Starts one broker with a continuously written topic that has object acks and a short retention.
fn start_with_short_retention(seed: u64, segment_ms: &'static str) -> Cluster {
    let configs = configs(&[("remote.wal.retention.ms", "1000"), ("log.retention.check.interval.ms", "500")]);
    let cluster = Cluster::started(seed, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    let configs = [("remote.wal.ack", "object"), ("retention.ms", "10000"), ("segment.ms", segment_ms)];
    cluster.create_topic("orders", 1, 1, &configs);
    let tp = ("orders".to_owned(), 0);
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, writing);
    cluster
}

/// Flips a bit in the header of an object.
fn corrupt_header(cluster: &Cluster, key: &ObjectKey) {
    let mut bytes = cluster.bucket.object(key).expect("file or object should exist").to_vec();
    bytes[40] ^= 1;
    let bucket = cluster.bucket.clone();
    let key = key.clone();
    let corrupting = async move { bucket.overwrite(&key, bytes.into()) };
    cluster.run_client(SECOND, corrupting).expect("task should complete immediately");
}

/// The partitions of a corrupt object are unknown, so it is kept, along with the rest of its stream. Other streams are
/// collected as usual.
#[test]
#[ignore = "slow"]
fn corrupt_object_does_not_block_collection_of_other_streams() {
    let mut cluster = start_with_short_retention(3, "1000");
    for _ in 0..2 {
        cluster.world.run_for(3 * SECOND);
        cluster.crash_broker(0, Crash::Kill);
        cluster.start_broker(0);
    }
    cluster.world.run_for(3 * SECOND);

    let space = key_space(&cluster.bucket);
    let keys = cluster.bucket.keys();
    let ids: BTreeSet<_> = keys.iter().filter_map(|key| space.parse_sequenced_stream(key)).collect();
    let present = ids.last().copied();
    let left = ids.into_iter().filter(|id| Some(*id) != present).map(|id| space.sequenced_prefix(id));
    // Sort the prefixes in the bucket's listing order.
    let left: BTreeSet<String> = left.collect();
    let first = left.first().expect("the crashed processes should have left streams");
    let others = left.iter().skip(1).collect::<Vec<_>>();
    let mut objects = keys.into_iter().filter(|key| key.as_str().starts_with(first));
    let [earlier, _, corrupted] = std::array::from_fn(|_| objects.next().expect("the stream has objects"));
    corrupt_header(&cluster, &corrupted);

    let objects = || others.iter().map(|prefix| count_objects(&cluster, prefix)).sum::<usize>();
    assert!(objects() > 0, "the other stream should have objects");
    let emptied = cluster.world.run_until(MINUTE, |_| objects() == 0);
    emptied.unwrap_or_else(|_| panic!("{} objects are left in other streams", objects()));
    assert!(count_objects(&cluster, first) > 0, "an unreadable object may still be needed");
    let gone = cluster.world.run_until(MINUTE, |_| cluster.bucket.object(&earlier).is_none());
    gone.expect("objects before the corrupt one should be deleted");
}

/// The objects of one segment expire together, so the collector examines them in one pass.
#[test]
#[ignore = "slow"]
fn corrupt_object_does_not_block_collection_of_earlier_objects() {
    let cluster = start_with_short_retention(4, "4000");
    cluster.world.run_for(6 * SECOND);
    let space = key_space(&cluster.bucket);
    let numbered = |key: &ObjectKey| space.parse_sequenced_stream(key).and_then(|id| space.parse_sequenced(id, key));
    let objects: Vec<ObjectKey> = cluster.bucket.keys().into_iter().filter(|key| numbered(key).is_some()).collect();
    let corrupted = &objects[objects.len() / 2];
    corrupt_header(&cluster, corrupted);
    let is_before = |key: &ObjectKey| numbered(key).is_some_and(|number| Some(number) < numbered(corrupted));
    let before = || cluster.bucket.keys().into_iter().filter(is_before).count();
    assert!(cluster.poll_until(MINUTE, || before() == 0), "{} earlier objects were not deleted", before());
    assert!(cluster.bucket.object(corrupted).is_some(), "an unreadable object may still be needed");
}
