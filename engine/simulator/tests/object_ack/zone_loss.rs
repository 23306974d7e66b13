//! With a bucket per zone, topics with `remote.wal.ack=object` survive the loss of a zone (R31).

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, Random};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::headers;
use sakia_protocol::list_offsets::LATEST;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::faults::config_changes::ConfigChange;
use crate::faults::zone_loss::{FAILBACK_BOUND, zone_loss_under_load};
use crate::harness::SECOND;
use crate::harness::client::{FetchParams, KafkaClient};
use crate::harness::cluster::{Cluster, ClusterSpec, THREE_BUCKETS, TWO_BUCKETS, is_bookkeeping, key_space};
use crate::tests::object_ack::missing_objects::elect_unclean;
use crate::tests::seeds::sample_cases;
use crate::workloads::producer::{self, Workload};

/// The session timeout of the simulated cluster, plus five seconds.
const FAILOVER_BOUND: Duration = Duration::from_secs(6);

const SWITCHES: &str = "sakia_wal_bucket_switches_total";
const BLOCKED: &str = "sakia_wal_recovery_blocked";
const SINGLE_ZONE: &str = "sakia_wal_single_zone_acknowledgement";

/// Three zones, each with a bucket and a broker that is the preferred leader of one partition.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    partitions: Vec<TopicPartition>,
}

impl Fixture {
    fn start(replicas: i32, configs: &[(&'static str, &str)]) -> Self {
        let assignment = (0..3).map(|first| (first..first + replicas).map(|zone| zone % 3 + 1).collect()).collect();
        Self::with_assignment(assignment, configs)
    }

    fn with_assignment(assignment: Vec<Vec<i32>>, configs: &[(&'static str, &str)]) -> Self {
        let partitions: Vec<_> = (0..).take(assignment.len()).map(|index| ("ledger".to_owned(), index)).collect();
        let defaults = [("remote.wal.storage.url", THREE_BUCKETS), ("leader.imbalance.check.interval.seconds", "1")];
        let configs = defaults.iter().chain(configs).map(|(name, value)| (*name, (*value).to_owned())).collect();
        let cluster = Cluster::started(1, &ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() });
        let kafka = KafkaClient::new("admin", &cluster.hosts());
        let creating =
            async move { kafka.create_assigned_topic("ledger", assignment, &[("remote.wal.ack", "object")]).await };
        cluster.run_client(60 * SECOND, creating).expect("topic creation timed out");
        checks::wait_full_isr(&cluster, &partitions);
        Self { cluster, history: History::new(), partitions }
    }

    /// Starts a producer that writes to one partition for the rest of the test.
    fn start_load(&self, index: usize) {
        let name = format!("load{index}");
        let steady = Workload::steady(&self.partitions[index], &name, Acks::All);
        let workload = Workload { pause: SECOND / 20..SECOND / 5, ..steady };
        self.cluster.spawn_producer(&self.history, workload);
    }

    /// Writes to every partition with new producers, because the existing ones may be waiting for a timeout.
    #[track_caller]
    fn assert_writable(&self, name: &str, hosts: &[String], within: Duration) {
        let write = |tp: &TopicPartition| {
            let workload = Workload { records_max: 1, ..Workload::steady(tp, &format!("{name}{}", tp.1), Acks::All) };
            let kafka = KafkaClient::new(name, hosts);
            let running = producer::run(kafka, self.history.clone(), workload, self.cluster.world.random());
            self.cluster.spawn_awaited(&self.history, running)
        };
        let writers: Vec<_> = self.partitions.iter().map(write).collect();
        let written = self.cluster.world.run_until(within, |_| writers.iter().all(|writer| writer.is_done()));
        assert!(
            written.is_ok(),
            "{name}: writes did not resume\n{}",
            checks::describe(&self.cluster, &self.partitions)
        );
    }

    /// Changes `remote.wal.ack`, and gives the leaders time to switch.
    fn set_ack_mode(&self, mode: &'static str) {
        self.cluster.alter_topic("ledger", "remote.wal.ack", mode);
        self.cluster.world.run_for(3 * SECOND);
    }

    fn set_bucket(&self, zone: usize, availability: Availability) {
        self.cluster.buckets[zone].change_faults(|faults| faults.availability = availability);
    }

    fn leaders(&self, hosts: &[String]) -> Vec<usize> {
        self.partitions.iter().map(|tp| checks::leader_according_to(&self.cluster, hosts, tp)).collect()
    }

    /// Returns for each bucket the IDs of the brokers that have sequenced objects in it.
    fn writers(&self) -> Vec<Vec<i32>> {
        let writers = self.cluster.buckets.iter().map(|bucket| {
            let space = key_space(bucket);
            let keys = bucket.keys();
            let objects = keys.iter().filter_map(|key| {
                space.parse_sequenced_stream(key).filter(|stream| space.parse_sequenced(*stream, key).is_some())
            });
            let mut brokers: Vec<i32> = objects.map(|stream| stream.broker.get()).collect();
            brokers.dedup();
            brokers
        });
        writers.collect()
    }

    /// Writes while a broker restarts and a stand-in leads its partition.
    fn restart_under_load(&mut self, number: usize, stop: fn(&mut Cluster, usize)) {
        stop(&mut self.cluster, number);
        let mut hosts = self.cluster.hosts();
        hosts.remove(number);
        self.assert_writable(&format!("without{number}-"), &hosts, FAILOVER_BOUND);
        self.cluster.start_broker(number);
        self.cluster.world.run_for(3 * SECOND);
        assert_eq!(self.leaders(&hosts)[..3], [0, 1, 2]);
        self.assert_writable(&format!("after{number}-"), &hosts, FAILOVER_BOUND);
    }

    /// Takes the broker and the bucket of az1 away, once the broker has written a checkpoint.
    fn lose_first_zone(&mut self) {
        self.cluster.world.run_for(12 * SECOND);
        self.cluster.crash_broker(0, Crash::PowerLoss);
        self.set_bucket(0, Availability::Down);
        self.cluster.world.run_for(2 * FAILOVER_BOUND);
    }

    /// Reads a partition from the start without az1. Returns the offset that it has reached, and the error there.
    fn read_without_first_zone(&self, partition: i32) -> (i64, ErrorCode) {
        let kafka = KafkaClient::new("reader", &self.cluster.hosts()[1..]);
        let reading = async move {
            kafka.refresh(&["ledger"]).await.expect("the broker responds");
            let (id, view) = kafka.cached_partition(&("ledger".to_owned(), partition)).expect("the topic exists");
            let leader = view.leader.expect("a stand-in leads");
            let mut offset = 0;
            loop {
                let leader_epoch = view.leader_epoch;
                let read = FetchParams { id, partition, offset, leader_epoch, bytes_max: 1 << 20, rack: "" };
                let entry = kafka.fetch(leader, read).await.expect("the broker responds");
                if entry.error_code != 0 || offset == entry.high_watermark {
                    return (offset, ErrorCode::from_wire(entry.error_code));
                }
                let records = entry.records.unwrap_or_default();
                offset = headers(&records).last().map_or(offset, |batch| batch.header.next_offset().get());
            }
        };
        self.cluster.run_client(5 * SECOND, reading).expect("the consumer gets neither records nor an error")
    }

    fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &[]);
    }
}

#[test]
fn writes_resume_without_a_zone_and_return_to_it() {
    for (replicas, availability) in
        sample_cases([(2, Availability::Down), (3, Availability::Down), (2, Availability::Denied)])
    {
        let mut test = Fixture::start(replicas, &[]);
        let hosts = test.cluster.hosts();
        (0..3).for_each(|index| test.start_load(index));
        test.cluster.world.run_for(SECOND);
        assert_eq!(test.writers(), [[3], [1], [2]], "each broker should write to the next zone");

        test.cluster.lose_disk(0);
        test.set_bucket(0, availability);
        test.assert_writable("during", &hosts[1..], FAILOVER_BOUND);
        test.cluster.world.run_for(8 * SECOND);
        assert_eq!(test.leaders(&hosts[1..]), [1, 1, 2], "the broker that has lost its bucket should keep leading");
        assert_eq!((test.cluster.metric(SWITCHES, ""), test.cluster.metric(SINGLE_ZONE, "")), (1, 0));

        test.cluster.heal();
        test.cluster.world.run_for(FAILBACK_BOUND);
        assert_eq!((test.leaders(&hosts), test.cluster.metric(SWITCHES, "")), (vec![0, 1, 2], 2));
        test.assert_writable("after", &hosts, SECOND);
        test.finish();
    }
}

/// The partition that the leaving broker leads has no records, so its leader would like to start from a checkpoint.
#[test]
fn sole_replica_moves_to_its_own_zone_as_a_last_resort_and_reports_it() {
    let test = Fixture::start(1, &[]);
    test.cluster.world.run_for(2 * SECOND);
    test.set_bucket(0, Availability::Denied);
    test.set_bucket(1, Availability::Denied);
    test.assert_writable("during", &test.cluster.hosts(), FAILOVER_BOUND);
    test.cluster.world.run_for(SECOND);
    let single_zone: Vec<u64> = test.cluster.brokers.iter().map(|node| node.metric(SINGLE_ZONE, "")).collect();
    assert_eq!(single_zone, [0, 0, 1]);
    test.finish();
}

#[test]
fn sole_replicas_survive_the_loss_of_a_zone_after_a_rolling_restart() {
    lose_zone_after_restarts(Cluster::stop_broker);
}

#[test]
fn sole_replicas_survive_the_loss_of_a_zone_after_each_broker_has_crashed() {
    lose_zone_after_restarts(|cluster, number| cluster.crash_broker(number, Crash::Kill));
}

fn lose_zone_after_restarts(stop: fn(&mut Cluster, usize)) {
    let assignment = vec![vec![1], vec![2], vec![3], vec![1]];
    let mut test = Fixture::with_assignment(assignment, &[]);
    test.assert_writable("before", &test.cluster.hosts(), FAILOVER_BOUND);
    (0..3).for_each(|number| test.restart_under_load(number, stop));
    let ends = checks::list_offsets(&test.cluster, &test.partitions, LATEST);
    test.lose_first_zone();
    for ((_, partition), end) in ends {
        assert_eq!(test.read_without_first_zone(partition), (end, ErrorCode::None), "partition {partition}");
    }
    test.finish();
}

/// The broker in az2 is in maintenance mode, so the stand-in is the one that writes to the bucket of az1.
#[test]
fn consumer_reads_up_to_the_records_in_a_lost_bucket_and_then_gets_an_error() {
    let mut test = Fixture::start(1, &[]);
    test.assert_writable("before", &test.cluster.hosts(), FAILOVER_BOUND);
    let code = test.cluster.with_client("admin", async |kafka| ConfigChange::maintenance(2, true).send(&kafka).await);
    assert_eq!(code.ok(), Some(ErrorCode::None));
    let end = checks::list_offsets(&test.cluster, &test.partitions, LATEST)[&test.partitions[0]];
    test.restart_under_load(0, Cluster::stop_broker);
    test.lose_first_zone();
    assert_eq!(test.read_without_first_zone(0), (end, ErrorCode::KafkaStorageError));
    test.finish();
}

#[test]
fn single_zonal_bucket_and_unlisted_racks_are_reported() {
    let express = "s3://wal--use1-az4--x-s3/wal?region=us-east-1";
    for (url, brokers) in [("s3://wal/wal", 0), (express, 3), (TWO_BUCKETS, 1)] {
        let test = Fixture::start(2, &[("remote.wal.storage.url", url)]);
        test.cluster.world.run_for(SECOND);
        assert_eq!(test.cluster.metric(SINGLE_ZONE, ""), brokers, "{url}");
    }
}

#[test]
#[ignore = "slow"]
fn random_faults_around_the_loss_of_a_zone_lose_no_records() {
    sakia_io::sim::run_seeds(1..=24, |seed| {
        zone_loss_under_load(&mut Random::seeded(seed)).run(seed);
    });
}

/// The broker in the third zone leads nothing, so no upload tells it that its bucket is gone.
#[test]
#[ignore = "slow"]
fn idle_successor_leaves_the_bucket_of_a_lost_zone_before_it_writes() {
    let mut test = Fixture::start(3, &[]);
    test.cluster.world.run_for(2 * SECOND);
    test.cluster.crash_broker(0, Crash::PowerLoss);
    test.set_bucket(0, Availability::Down);
    test.cluster.world.run_for(FAILOVER_BOUND - SECOND / 2);
    test.assert_writable("during", &test.cluster.hosts()[1..], SECOND / 2);
    test.finish();
}

#[test]
#[ignore = "slow"]
fn leader_needs_no_lost_bucket_for_a_wal_epoch_that_holds_only_older_records() {
    let mut test = Fixture::start(2, &[]);
    let hosts = test.cluster.hosts();
    test.assert_writable("before", &hosts, FAILOVER_BOUND);
    test.set_ack_mode("replica");
    test.cluster.stop_broker(2);
    test.cluster.start_broker(2);
    test.cluster.world.run_for(4 * SECOND);
    test.set_ack_mode("object");
    assert_eq!(test.leaders(&hosts), [0, 1, 2]);
    test.cluster.crash_broker(0, Crash::PowerLoss);
    test.set_bucket(0, Availability::Denied);
    test.cluster.world.run_for(FAILOVER_BOUND);
    test.assert_writable("during", &hosts[1..], SECOND);
    test.finish();
}

#[test]
#[ignore = "slow"]
fn lagging_leader_does_not_take_an_emptied_bucket_for_deleted_records() {
    let mut test = Fixture::start(2, &[]);
    let hosts = test.cluster.hosts();
    test.assert_writable("before", &hosts, FAILOVER_BOUND);
    test.cluster.stop_broker(0);
    test.assert_writable("missed", &hosts[1..], FAILOVER_BOUND);
    test.set_bucket(0, Availability::Denied);
    test.assert_writable("moved", &hosts[1..], FAILOVER_BOUND);
    test.cluster.crash_broker(2, Crash::Kill);

    let bucket = test.cluster.bucket.clone();
    let keys = bucket.keys().into_iter().filter(|key| !is_bookkeeping(key));
    let objects: Vec<_> = keys.map(|key| (bucket.object(&key).expect("the key was listed"), key)).collect();
    objects.iter().for_each(|(_, key)| bucket.remove(key));
    test.set_bucket(0, Availability::Up);
    test.cluster.start_broker(0);
    test.cluster.world.run_for(FAILOVER_BOUND);
    assert_eq!(test.cluster.brokers[0].metric(BLOCKED, "partition=\"2\""), 1);

    let restoring = async move { objects.into_iter().for_each(|(bytes, key)| bucket.overwrite(&key, bytes)) };
    test.cluster.run_client(SECOND, restoring).expect("this does not wait");
    test.finish();
}

#[test]
#[ignore = "slow"]
fn outage_of_all_buckets_moves_no_stream() {
    for availability in [Availability::Down, Availability::Denied] {
        let test = Fixture::start(2, &[]);
        (0..3).for_each(|index| test.start_load(index));
        (0..3).for_each(|zone| test.set_bucket(zone, availability));
        test.cluster.world.run_for(10 * SECOND);
        (0..3).for_each(|zone| test.set_bucket(zone, Availability::Up));
        test.cluster.world.run_for(FAILOVER_BOUND);
        assert_eq!(test.cluster.metric(SWITCHES, ""), 0, "{availability:?}");
        test.finish();
    }
}

#[test]
#[ignore = "slow"]
fn log_is_recovered_from_replaced_streams_which_are_collected_after_their_topic() {
    let mut test = Fixture::start(1, &[("remote.wal.retention.ms", "2000")]);
    test.start_load(2);
    test.cluster.world.run_for(SECOND);
    test.set_bucket(0, Availability::Down);
    test.cluster.world.run_for(FAILOVER_BOUND);
    test.set_bucket(0, Availability::Up);
    test.cluster.world.run_for(FAILBACK_BOUND);
    assert_eq!((test.writers(), test.cluster.metric(SWITCHES, "")), (vec![vec![3], vec![3], vec![]], 2));
    test.cluster.lose_disk(2);
    test.cluster.start_broker(2);
    test.assert_writable("recovered", &test.cluster.hosts(), FAILOVER_BOUND);
    // A stand-in may have taken that write. The broker opens its stream when the partition has returned.
    test.cluster.world.run_for(2 * SECOND);

    // This stream is replaced within a registration that is still alive when it has to be collected.
    test.set_bucket(0, Availability::Down);
    test.cluster.world.run_for(FAILOVER_BOUND);
    assert_eq!(test.cluster.brokers[2].metric(SWITCHES, ""), 1);
    checks::finish(&mut test.cluster, &test.history, &[]);
    test.cluster.delete_topic("ledger");
    let is_collected = || crate::tests::object_ack::durability::count_sequenced_objects(&test.cluster) == 0;
    assert!(test.cluster.poll_until(FAILOVER_BOUND, is_collected), "{:?}", test.writers());
}

/// The operator skips the first step of docs/operations/recovery.md, before or after the first periodic checkpoint.
#[test]
#[ignore = "slow"]
pub fn stand_in_does_not_take_the_stream_in_an_emptied_bucket_for_an_empty_one() {
    for age in [Duration::ZERO, 12 * SECOND] {
        let configs = [("remote.wal.storage.url", "s3://wal/wal"), ("remote.wal.retention.ms", "600000")];
        let mut test = Fixture::start(1, &configs);
        test.assert_writable("before", &test.cluster.hosts(), FAILOVER_BOUND);
        test.cluster.world.run_for(age);
        test.cluster.crash_broker(0, Crash::Kill);
        let bucket = test.cluster.bucket.clone();
        bucket.keys().iter().filter(|key| key.as_str().contains("/gapless/1/")).for_each(|key| bucket.remove(key));
        test.cluster.world.run_for(10 * SECOND);
        assert_eq!(test.cluster.metric(BLOCKED, "topic=\"ledger\""), 1, "the stand-in has not waited: {age:?}");

        test.cluster.start_broker(0);
        test.cluster.world.run_for(3 * SECOND);
        assert_eq!(elect_unclean(&test.cluster, &test.partitions[0]), ErrorCode::None);
        test.assert_writable("after", &test.cluster.hosts(), FAILOVER_BOUND);
        test.finish();
    }
}

/// Follows docs/operations/recovery.md, and then loses every disk to show that the bucket has the logs again.
#[test]
#[ignore = "slow"]
fn partitions_are_reported_and_recovered_after_their_bucket_has_come_back_empty() {
    for restarts_all in [true, false] {
        let configs = [("remote.wal.storage.url", "s3://wal/wal"), ("remote.wal.retention.ms", "600000")];
        let mut test = Fixture::start(3, &configs);
        let hosts = test.cluster.hosts();
        test.assert_writable("before", &hosts, FAILOVER_BOUND);
        test.cluster.world.run_for(SECOND);
        let bucket = test.cluster.bucket.clone();
        let markers = bucket.keys().into_iter().filter(|key| key.as_str().contains("/owners/"));
        let markers: Vec<_> = markers.map(|key| (bucket.object(&key).expect("the key was listed"), key)).collect();
        let crashed = if restarts_all { 0..3 } else { 0..1 };
        crashed.clone().for_each(|broker| test.cluster.crash_broker(broker, Crash::Kill));
        bucket.keys().iter().for_each(|key| bucket.remove(key));
        test.cluster.start_missing();
        test.cluster.world.run_for(10 * SECOND);
        assert_eq!(test.cluster.metric(BLOCKED, "topic=\"ledger\""), u64::try_from(crashed.len()).unwrap());

        let claiming = async move { markers.into_iter().for_each(|(bytes, key)| bucket.overwrite(&key, bytes)) };
        test.cluster.run_client(SECOND, claiming).expect("this does not wait");
        test.cluster.world.run_for(10 * SECOND);
        for tp in &test.partitions {
            if test.cluster.metric(BLOCKED, &format!("partition=\"{}\"", tp.1)) > 0 {
                elect_unclean(&test.cluster, tp);
            }
        }
        test.assert_writable("after", &hosts, FAILOVER_BOUND);
        assert_eq!(test.cluster.metric(BLOCKED, ""), 0);
        test.set_ack_mode("replica");
        test.set_ack_mode("object");
        (0..3).for_each(|broker| test.cluster.lose_disk(broker));
        test.finish();
    }
}
