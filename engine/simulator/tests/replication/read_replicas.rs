//! Read replicas (R25). Consumers in a zone without assigned replicas read every record there, in order and exactly
//! once, and no acknowledgement depends on the read replica.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, Random, sample_seeds};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::scenario::{Endpoint, Fault};
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};
use crate::harness::{MINUTE, SECOND};
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer::{self, Workload};

/// Index of the read replica in `Cluster::brokers`.
const READ_REPLICA: usize = 2;

/// Assigned replicas in az1 and az2, and a read replica and consumers in az3.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    partitions: Vec<TopicPartition>,
    consumers: Vec<Rc<Consumer>>,
}

impl Fixture {
    fn new(seed: u64, spec: ClusterSpec) -> Self {
        let cluster = Cluster::started(seed, &ClusterSpec { read_replicas: 1, ..spec });
        cluster.create_topic("steady", 4, 2, &[("min.insync.replicas", "2")]);
        let partitions: Vec<TopicPartition> = (0..4).map(|partition| ("steady".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &partitions);
        Self { cluster, history: History::new(), partitions, consumers: Vec::new() }
    }

    fn write(&self, writing: impl Fn(Workload) -> Workload) {
        for tp in &self.partitions {
            let writing = writing(Workload::steady(tp, &format!("w{}", tp.1), Acks::All));
            let kafka = KafkaClient::new(&writing.writer, &self.cluster.hosts());
            let random = self.cluster.world.random().fork();
            self.cluster.spawn_awaited(&self.history, producer::run(kafka, self.history.clone(), writing, random));
        }
    }

    /// Starts one consumer per partition in az3, from offset 0.
    fn read(&mut self) {
        for tp in &self.partitions {
            let kafka = KafkaClient::new("reader", &self.cluster.hosts());
            let consumer = Consumer::new(kafka, self.history.clone(), tp, FetchSource::Zone("az3".to_owned()));
            self.cluster.world.spawn_client(&self.cluster.client_machine, consumer.clone().run());
            self.consumers.push(consumer);
        }
    }

    fn positions(&self) -> Vec<i64> {
        self.consumers.iter().map(|consumer| consumer.position.get()).collect()
    }

    /// Returns the number of records consumed from brokers other than the leader.
    fn records_from_read_replica(&self) -> u64 {
        self.consumers.iter().map(|consumer| consumer.from_followers.get()).sum()
    }

    /// Returns the record bytes that brokers with assigned replicas have sent to other brokers and to consumers.
    fn bytes_out(&self) -> u64 {
        let leaders = self.cluster.brokers.iter().filter(|node| !node.is_read_replica);
        let names =
            ["replicationbytesout", "bytesout"].map(|name| format!("kafka_server_brokertopicmetrics_{name}_total"));
        leaders.flat_map(|node| names.iter().map(move |name| node.metric(name, "steady"))).sum()
    }

    fn read_replica_metric(&self, name: &str, label: &str) -> u64 {
        self.cluster.brokers[READ_REPLICA].metric(name, label)
    }

    /// Runs for `duration` and asserts that every consumer makes progress.
    fn run_reading(&self, duration: Duration) {
        let before = self.positions();
        self.cluster.world.run_for(duration);
        let after = self.positions();
        let at = self.cluster.world.now().as_duration();
        assert!(before.iter().zip(&after).all(|(before, after)| after > before), "{before:?}, {after:?} at {at:?}");
    }

    fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &self.consumers);
    }
}

#[test]
#[ignore = "slow"]
fn read_replica_serves_its_zone_without_cross_zone_record_bytes() {
    for (seed, shards) in [(1, 1), (2, 2)] {
        let mut fixture = Fixture::new(seed, ClusterSpec { shards, ..ClusterSpec::default() });
        fixture.write(|writing| writing);
        fixture.cluster.world.run_for(SECOND);
        fixture.read();
        fixture.cluster.world.run_for(SECOND * 2);
        let bytes = fixture.bytes_out();
        let positions = fixture.positions();
        let copied = fixture.records_from_read_replica();
        fixture.run_reading(SECOND * 5);
        assert_eq!(fixture.bytes_out(), bytes, "seed {seed}: leaders should send no record bytes");
        let read: i64 = fixture.positions().iter().sum::<i64>() - positions.iter().sum::<i64>();
        assert_eq!(
            fixture.records_from_read_replica() - copied,
            u64::try_from(read).expect("offsets only increase"),
            "seed {seed}"
        );
        assert!(read > 500, "seed {seed}: {read} records");
        assert_eq!(fixture.read_replica_metric("sakia_read_replica_redirects_total", ""), 0);
        fixture.finish();
    }
}

/// Builds a scenario with overlapping random faults of the leaders, the bucket and the read replica.
pub fn random_faults(random: &mut Random) -> ScenarioBuilder {
    let mut builder = ScenarioBuilder::new(2, MinIsr::Two).read_replica().shards(random.index(2) + 1).load(Load {
        writers: 1,
        leader_writers: 1,
        in_flight: 3,
        ..Load::default()
    });
    if random.ratio(1, 3) {
        builder = builder.topic_config("remote.wal.ack", "object");
    }
    if random.ratio(1, 3) {
        builder = builder
            .topic_config("internal.segment.bytes", "20000")
            .broker_config("remote.wal.read.replica.retention.ms", "1000");
        builder = builder.broker_config("log.retention.check.interval.ms", "300");
    }
    let reader = Endpoint::Broker(READ_REPLICA);
    for _ in 0..random.within(2..6) {
        let at = random.within(300..7000);
        let duration = random.within(100..4000);
        let replica = random.index(2);
        let fault = match random.index(14) {
            0..=2 => Fault::Kill(replica),
            3 => Fault::StopCleanly(replica),
            4 | 5 => Fault::Kill(READ_REPLICA),
            6 => Fault::StopCleanly(READ_REPLICA),
            7 => Fault::Pause(READ_REPLICA),
            8 => Fault::Disconnect(reader, Endpoint::Broker(replica)),
            9 => Fault::Disconnect(reader, Endpoint::Controller),
            10 => Fault::BucketDownFor(READ_REPLICA),
            11 => Fault::BucketDown,
            12 => Fault::SlowBucket(Duration::from_millis(random.within(20..800))),
            _ => Fault::SlowDisk(READ_REPLICA, Duration::from_millis(random.within(2..200))),
        };
        builder = builder.during(at..at + duration, &fault);
    }
    builder
}

#[test]
#[ignore = "slow"]
fn read_replica_consumers_see_consistent_log_under_faults() {
    let seeds = sample_seeds(1..=12);
    let mut consumers = Vec::new();
    for seed in seeds.clone() {
        let builder = random_faults(&mut Random::seeded(seed));
        builder.run_with_hook(seed, |run| consumers.extend(run.consumers.iter().cloned()));
    }
    consumers.retain(|consumer| consumer.name().contains("Zone"));
    let read: i64 = consumers.iter().map(|consumer| consumer.position.get()).sum();
    let copied: u64 = consumers.iter().map(|consumer| consumer.from_followers.get()).sum();
    let read = u64::try_from(read).expect("offsets only increase");
    // The faults of a single run can keep the consumers away from the read replica.
    assert!(copied * 4 > read || seeds.count() == 1, "only {copied} of {read} records came from the read replica");
}

#[test]
#[ignore = "slow"]
fn consumers_fall_back_to_leader_while_read_replica_is_unavailable() {
    let mut fixture = Fixture::new(5, ClusterSpec::default());
    fixture.write(|writing| writing);
    fixture.read();
    fixture.cluster.world.run_for(SECOND * 2);
    fixture.cluster.crash_broker(READ_REPLICA, Crash::Kill);
    fixture.run_reading(SECOND * 3);
    fixture.cluster.start_broker(READ_REPLICA);
    let copied = fixture.records_from_read_replica();
    // If a redirected consumer returns with the same offset, the leader serves it for a minute before redirecting it
    // again.
    fixture.run_reading(SECOND * 75);
    assert!(fixture.records_from_read_replica() > copied + 100, "consumers should return to the read replica");
    let network = fixture.cluster.world.network();
    let reader = &fixture.cluster.brokers[READ_REPLICA].machine;
    for node in fixture.cluster.brokers[..READ_REPLICA].iter().chain(&fixture.cluster.controllers) {
        network.partition(reader, &node.machine);
    }
    // The read replica's fetches time out after about six seconds, and its consumers wait another three.
    fixture.cluster.world.run_for(SECOND * 12);
    let copied = fixture.records_from_read_replica();
    fixture.run_reading(SECOND * 2);
    assert_eq!(fixture.records_from_read_replica(), copied, "consumers should have left the read replica");
    assert!(fixture.read_replica_metric("sakia_read_replica_redirects_total", "behind") > 0);
    network.heal_all();
    fixture.run_reading(SECOND * 75);
    assert!(fixture.records_from_read_replica() > copied + 100, "consumers should return to the read replica again");
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn read_replica_without_bucket_access_falls_back_to_direct_replication() {
    let mut fixture = Fixture::new(6, ClusterSpec::default());
    fixture.write(|writing| writing);
    fixture.read();
    fixture.cluster.world.run_for(SECOND * 2);
    let name = fixture.cluster.brokers[READ_REPLICA].machine.name();
    let bytes_in = |fixture: &Fixture| {
        fixture.read_replica_metric("kafka_server_brokertopicmetrics_replicationbytesin_total", "steady")
    };
    assert_eq!(bytes_in(&fixture), 0);
    fixture.cluster.bucket.change_faults(|faults| {
        faults.partitioned_clients.insert(name);
    });
    fixture.cluster.world.run_for(SECOND * 2);
    for _ in 0..10 {
        fixture.run_reading(SECOND);
    }
    assert!(bytes_in(&fixture) > 10_000, "the read replica should fetch records directly");
    assert_eq!(fixture.read_replica_metric("sakia_read_replica_resets_total", ""), 0);
    fixture.cluster.bucket.change_faults(|faults| faults.partitioned_clients.clear());
    fixture.cluster.world.run_for(SECOND * 10);
    let before = (fixture.bytes_out(), bytes_in(&fixture));
    fixture.run_reading(SECOND * 3);
    assert_eq!((fixture.bytes_out(), bytes_in(&fixture)), before, "the read replica should return to the remote WAL");
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn late_read_replica_skips_old_records() {
    let configs = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let mut fixture = Fixture::new(7, ClusterSpec { configs, ..ClusterSpec::default() });
    fixture.cluster.crash_broker(READ_REPLICA, Crash::Kill);
    fixture.write(|writing| Workload { value_bytes: 20_000..40_000, records_max: 600, ..writing });
    let history = fixture.history.clone();
    fixture
        .cluster
        .world
        .run_until(MINUTE * 2, |_| history.running.get() == 0)
        .expect("all records should be acknowledged");
    // Wait until all WAL objects have expired.
    fixture.cluster.world.run_for(SECOND * 5);
    let before = fixture.bytes_out();
    fixture.cluster.start_broker(READ_REPLICA);
    let resets = |fixture: &Fixture| fixture.read_replica_metric("sakia_read_replica_resets_total", "");
    fixture
        .cluster
        .world
        .run_until(MINUTE, |_| resets(&fixture) == 4)
        .expect("each partition should reset to the high watermark");
    let sent = fixture.bytes_out() - before;
    assert!(sent < 4 * (7 << 20), "{sent} of about 72 MB were sent to the read replica");
    fixture.read();
    fixture.write(|writing| Workload { writer: format!("late-{}", writing.writer), ..writing });
    fixture.cluster.world.run_for(SECOND * 70);
    let copied = fixture.records_from_read_replica();
    fixture.run_reading(SECOND * 2);
    assert!(fixture.records_from_read_replica() > copied, "new records should come from the read replica");
    fixture.finish();
}
