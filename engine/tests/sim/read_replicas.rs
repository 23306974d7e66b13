//! Read replicas (R25). Consumers in a zone without assigned replicas read every record there, in order and exactly
//! once, and no acknowledgement depends on the read replica.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, Random};

use crate::checks;
use crate::cluster::{Cluster, Shape};
use crate::consumer::{Consumer, Source};
use crate::history::{History, Place, Promise};
use crate::kafka::Kafka;
use crate::producer::{self, Writing};
use crate::scenario::{Fault, Side};
use crate::steered::{Load, Required, Steered};

const MINUTE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
/// Index of the read replica in `Cluster::brokers`.
const READER: usize = 2;

/// Assigned replicas in az1 and az2, and a read replica and consumers in az3.
struct Rig {
    cluster: Cluster,
    history: Rc<History>,
    places: Vec<Place>,
    consumers: Vec<Rc<Consumer>>,
}

impl Rig {
    fn new(seed: u64, shape: Shape) -> Self {
        let cluster = Cluster::started(seed, &Shape { read_replicas: 1, ..shape });
        let kafka = Kafka::new("admin", &cluster.hosts());
        let creating = async move { kafka.create_topic("steady", 4, 2, &[("min.insync.replicas", "2")]).await };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
        let places: Vec<Place> = (0..4).map(|partition| ("steady".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &places);
        Self { cluster, history: History::new(), places, consumers: Vec::new() }
    }

    fn write(&self, writing: impl Fn(Writing) -> Writing) {
        for place in &self.places {
            let writing = writing(Writing::steady(place, &format!("w{}", place.1), Promise::All));
            let kafka = Kafka::new(&writing.writer, &self.cluster.hosts());
            let random = self.cluster.world.random().fork();
            self.cluster.spawn_awaited(&self.history, producer::run(kafka, self.history.clone(), writing, random));
        }
    }

    /// Starts one consumer per partition in az3, from offset 0.
    fn read(&mut self) {
        for place in &self.places {
            let kafka = Kafka::new("reader", &self.cluster.hosts());
            let consumer = Consumer::new(kafka, self.history.clone(), place, Source::Zone("az3".to_owned()));
            self.cluster.world.spawn_client(&self.cluster.outside, consumer.clone().run());
            self.consumers.push(consumer);
        }
    }

    fn positions(&self) -> Vec<i64> {
        self.consumers.iter().map(|consumer| consumer.position.get()).collect()
    }

    /// Returns the number of records consumed from brokers other than the leader.
    fn read_from_copies(&self) -> u64 {
        self.consumers.iter().map(|consumer| consumer.from_followers.get()).sum()
    }

    /// Returns the record bytes that brokers with assigned replicas have sent to other brokers and to consumers.
    fn bytes_out(&self) -> u64 {
        let leaders = self.cluster.brokers.iter().filter(|node| !node.is_read_replica);
        let names =
            ["replicationbytesout", "bytesout"].map(|name| format!("kafka_server_brokertopicmetrics_{name}_total"));
        leaders.flat_map(|node| names.iter().map(move |name| node.metric(name, "steady"))).sum()
    }

    fn at_reader(&self, name: &str, label: &str) -> u64 {
        self.cluster.brokers[READER].metric(name, label)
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
fn read_replica_serves_its_zone_without_cross_zone_record_bytes() {
    for (seed, shards) in [(1, 1), (2, 2)] {
        let mut rig = Rig::new(seed, Shape { shards, ..Shape::default() });
        rig.write(|writing| writing);
        rig.cluster.world.run_for(SECOND);
        rig.read();
        rig.cluster.world.run_for(SECOND * 2);
        let (bytes, positions, copied) = (rig.bytes_out(), rig.positions(), rig.read_from_copies());
        rig.run_reading(SECOND * 5);
        assert_eq!(rig.bytes_out(), bytes, "seed {seed}: leaders should send no record bytes");
        let read: i64 = rig.positions().iter().sum::<i64>() - positions.iter().sum::<i64>();
        assert_eq!(rig.read_from_copies() - copied, u64::try_from(read).expect("offsets only increase"), "seed {seed}");
        assert!(read > 500, "seed {seed}: {read} records");
        assert_eq!(rig.at_reader("sakia_read_replica_sent_to_leader_total", ""), 0);
        rig.finish();
    }
}

/// Builds a scenario with overlapping random faults of the leaders, the bucket and the read replica.
pub fn trouble(random: &mut Random) -> Steered {
    let mut steered = Steered::new(2, Required::Two).read_replica().shards(random.index(2) + 1).load(Load {
        writers: 1,
        leader_writers: 1,
        in_flight: 3,
        ..Load::default()
    });
    if random.chance(1, 3) {
        steered = steered.config("remote.wal.ack", "object");
    }
    if random.chance(1, 3) {
        steered = steered.config("segment.bytes", "20000").setting("remote.wal.read.replica.retention.ms", "1000");
        steered = steered.setting("log.retention.check.interval.ms", "300");
    }
    let reader = Side::Broker(READER);
    for _ in 0..random.within(2..6) {
        let (at, lasts) = (random.within(300..7000), random.within(100..4000));
        let replica = random.index(2);
        let fault = match random.index(14) {
            0..=2 => Fault::Kill(replica),
            3 => Fault::StopCleanly(replica),
            4 | 5 => Fault::Kill(READER),
            6 => Fault::StopCleanly(READER),
            7 => Fault::Pause(READER),
            8 => Fault::Cut(reader, Side::Broker(replica)),
            9 => Fault::Cut(reader, Side::Controller),
            10 => Fault::BucketDownFor(READER),
            11 => Fault::BucketDown,
            12 => Fault::SlowBucket(Duration::from_millis(random.within(20..800))),
            _ => Fault::SlowDisk(READER, Duration::from_millis(random.within(2..200))),
        };
        steered = steered.during(at..at + lasts, &fault);
    }
    steered
}

#[test]
fn read_replica_consumers_see_consistent_log_under_faults() {
    let mut consumers = Vec::new();
    for seed in 1..=12 {
        let steered = trouble(&mut Random::seeded(seed));
        steered.run_beside(seed, |run| consumers.extend(run.consumers.iter().cloned()));
    }
    consumers.retain(|consumer| consumer.name().contains("Zone"));
    let read: i64 = consumers.iter().map(|consumer| consumer.position.get()).sum();
    let copied: u64 = consumers.iter().map(|consumer| consumer.from_followers.get()).sum();
    let read = u64::try_from(read).expect("offsets only increase");
    assert!(copied * 4 > read, "only {copied} of {read} records came from the read replica");
}

#[test]
fn consumers_fall_back_to_leader_while_read_replica_is_unavailable() {
    let mut rig = Rig::new(5, Shape::default());
    rig.write(|writing| writing);
    rig.read();
    rig.cluster.world.run_for(SECOND * 2);
    rig.cluster.crash_broker(READER, Crash::Kill);
    rig.run_reading(SECOND * 3);
    rig.cluster.start_broker(READER);
    let copied = rig.read_from_copies();
    // If a redirected consumer returns with the same offset, the leader serves it for a minute before redirecting it
    // again.
    rig.run_reading(SECOND * 75);
    assert!(rig.read_from_copies() > copied + 100, "consumers should return to the read replica");
    let network = rig.cluster.world.network();
    let reader = &rig.cluster.brokers[READER].machine;
    for node in rig.cluster.brokers[..READER].iter().chain(&rig.cluster.controllers) {
        network.cut(reader, &node.machine);
    }
    // The read replica's fetches time out after about six seconds, and its consumers wait another three.
    rig.cluster.world.run_for(SECOND * 12);
    let copied = rig.read_from_copies();
    rig.run_reading(SECOND * 2);
    assert_eq!(rig.read_from_copies(), copied, "consumers should have left the read replica");
    assert!(rig.at_reader("sakia_read_replica_sent_to_leader_total", "behind") > 0);
    network.heal_all();
    rig.run_reading(SECOND * 75);
    assert!(rig.read_from_copies() > copied + 100, "consumers should return to the read replica again");
    rig.finish();
}

#[test]
fn read_replica_without_bucket_access_falls_back_to_direct_replication() {
    let mut rig = Rig::new(6, Shape::default());
    rig.write(|writing| writing);
    rig.read();
    rig.cluster.world.run_for(SECOND * 2);
    let name = rig.cluster.brokers[READER].machine.name();
    let taken = |rig: &Rig| rig.at_reader("kafka_server_brokertopicmetrics_replicationbytesin_total", "steady");
    assert_eq!(taken(&rig), 0);
    rig.cluster.bucket.change_faults(|faults| {
        faults.cut_clients.insert(name);
    });
    rig.cluster.world.run_for(SECOND * 2);
    for _ in 0..10 {
        rig.run_reading(SECOND);
    }
    assert!(taken(&rig) > 10_000, "the read replica should fetch records directly");
    assert_eq!(rig.at_reader("sakia_read_replica_begun_anew_total", ""), 0);
    rig.cluster.bucket.change_faults(|faults| faults.cut_clients.clear());
    rig.cluster.world.run_for(SECOND * 10);
    let before = (rig.bytes_out(), taken(&rig));
    rig.run_reading(SECOND * 3);
    assert_eq!((rig.bytes_out(), taken(&rig)), before, "the read replica should return to the remote WAL");
    rig.finish();
}

#[test]
fn late_read_replica_skips_old_records() {
    let settings = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let mut rig = Rig::new(7, Shape { settings, ..Shape::default() });
    rig.cluster.crash_broker(READER, Crash::Kill);
    rig.write(|writing| Writing { value_bytes: 20_000..40_000, records_max: 600, ..writing });
    let history = rig.history.clone();
    rig.cluster
        .world
        .run_until(MINUTE * 2, |_| history.running.get() == 0)
        .expect("all records should be acknowledged");
    // Wait until all WAL objects have expired.
    rig.cluster.world.run_for(SECOND * 5);
    let before = rig.bytes_out();
    rig.cluster.start_broker(READER);
    let anew = |rig: &Rig| rig.at_reader("sakia_read_replica_begun_anew_total", "");
    rig.cluster
        .world
        .run_until(MINUTE, |_| anew(&rig) == 4)
        .expect("each partition should reset to the high watermark");
    let sent = rig.bytes_out() - before;
    assert!(sent < 4 * (7 << 20), "{sent} of about 72 MB were sent to the read replica");
    rig.read();
    rig.write(|writing| Writing { writer: format!("late-{}", writing.writer), ..writing });
    rig.cluster.world.run_for(SECOND * 70);
    let copied = rig.read_from_copies();
    rig.run_reading(SECOND * 2);
    assert!(rig.read_from_copies() > copied, "new records should come from the read replica");
    rig.finish();
}
