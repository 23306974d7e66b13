//! New replicas fill from tiered storage and the remote WAL (R29, R30): what a move costs, how long it takes, and
//! whether the new replica can lead.
//!
//! Time is virtual, so the bounds reflect round trips only. Network and disk bandwidth are not simulated.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, LATEST_TIERED};
use sakia_remote::wal::object::read_head;
use sakia_store::simulated::{Availability, Faults};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::faults::reassignment_faults::ongoing;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::object_ack::missing_objects::elect_unclean;
use crate::tests::placement::throttles::set_rate;
use crate::tests::seeds::sample_cases;
use crate::tests::tiered::tier;
use crate::workloads::consumer::FetchSource;
use crate::workloads::producer::Workload;

/// The topic that the fixture of the `tier` tests expects.
const TOPIC: &str = "cold";

pub type Configs<'a> = &'a [(&'static str, &'static str)];

const TIERED: Configs = &[("remote.storage.enable", "true"), ("internal.segment.bytes", "500000")];
const ACK_MODES: [(&str, &str); 2] = [("remote.wal.ack", "replica"), ("remote.wal.ack", "object")];

/// What the new replicas of one broker have copied, and how long that took.
#[derive(Clone, Copy, Debug)]
pub struct Copied {
    pub elapsed: Duration,
    pub from_brokers: u64,
    pub from_buckets: u64,
}

impl Copied {
    #[track_caller]
    fn assert_from_buckets(self) {
        assert!(self.from_brokers * 20 < self.from_brokers + self.from_buckets, "{self:?}");
    }
}

/// Three brokers with tiered storage, and one topic.
pub struct Fixture {
    tier: tier::Fixture,
    pub partitions: Vec<TopicPartition>,
    writers: usize,
}

impl std::ops::Deref for Fixture {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.tier.cluster
    }
}

impl Fixture {
    /// Creates the topic with the replicas of partition `i` on the brokers `assignment[i]`.
    pub fn new(seed: u64, shards: usize, assignment: &[&[i32]], configs: Configs, broker_configs: Configs) -> Self {
        let tiered_storage = [
            ("remote.log.storage.system.enable", "true"),
            ("remote.log.storage.url", "s3://sakia-cold/tier"),
            ("remote.log.manager.task.interval.ms", "500"),
            ("remote.log.metadata.topic.num.partitions", "2"),
            ("log.retention.check.interval.ms", "500"),
        ];
        let all = tiered_storage.iter().chain(broker_configs).map(|(name, value)| (*name, (*value).to_owned()));
        let spec = ClusterSpec { brokers: 3, shards, configs: all.collect(), ..ClusterSpec::default() };
        let tier = tier::Fixture {
            cluster: Cluster::started(seed, &spec),
            history: History::new(),
            tp: (TOPIC.to_owned(), 0),
        };
        let partitions = (0..).zip(assignment).map(|(index, _)| (TOPIC.to_owned(), index)).collect();
        let fixture = Self { tier, partitions, writers: 0 };
        let assignment = assignment.iter().map(|replicas| replicas.to_vec()).collect();
        let configs = configs.to_vec();
        fixture.run(async move |kafka| kafka.create_assigned_topic(TOPIC, assignment, &configs).await);
        checks::wait_full_isr(&fixture, &fixture.partitions);
        fixture
    }

    fn run<T: 'static>(&self, client: impl AsyncFnOnce(Rc<KafkaClient>) -> T + 'static) -> T {
        let kafka = KafkaClient::new("admin", &self.hosts());
        self.run_client(MINUTE, client(kafka)).expect("the client timed out")
    }

    pub fn alter(&self, name: &'static str, value: &'static str) {
        self.tier.alter(name, value);
    }

    pub fn acknowledged(&self, tp: &TopicPartition) -> usize {
        self.tier.history.with(tp, |partition| partition.acknowledged)
    }

    fn spawn_writer(&mut self, workload: Workload) {
        self.writers += 1;
        let workload = Workload { writer: format!("w{}", self.writers), ..workload };
        let history = &self.tier.history;
        self.spawn_producer(history, workload);
    }

    /// Writes about this many kilobytes to every partition.
    pub fn write(&mut self, kilobytes: u64) {
        let running = self.tier.history.running.get();
        for tp in self.partitions.clone() {
            let steady = Workload::steady(&tp, "", Acks::All);
            let records_max = kilobytes / 4;
            self.spawn_writer(Workload { value_bytes: 3900..4100, in_flight: 5, records_max, ..steady });
        }
        let written = self.world.run_until(MINUTE, |_| self.tier.history.running.get() == running);
        written.expect("the records should be acknowledged");
    }

    /// Starts a producer that writes small batches to a partition, so that almost every WAL object has some.
    pub fn start_load(&mut self, tp: &TopicPartition) {
        let pause = Duration::from_millis(2)..Duration::from_millis(4);
        let steady = Workload::steady(tp, "", Acks::All);
        self.spawn_writer(Workload { records: 1..2, value_bytes: 20..40, in_flight: 5, pause, ..steady });
    }

    /// Starts to move a partition to these brokers.
    pub fn reassign(&self, tp: &TopicPartition, replicas: &[i32]) {
        let tp = tp.clone();
        let replicas = replicas.to_vec();
        assert_eq!(self.run(async move |kafka| kafka.reassign(&tp, Some(replicas)).await), ErrorCode::None);
    }

    /// Waits for all reassignments, and returns what broker 3 has copied.
    pub fn wait_for_moves(&self) -> Copied {
        let started = self.world.now();
        while !ongoing(self).is_empty() {
            assert!(self.world.now() - started < MINUTE, "the move did not finish: {:?}", self.copied(MINUTE));
            self.world.run_for(SECOND / 20);
        }
        self.copied(self.world.now() - started)
    }

    pub fn copied(&self, elapsed: Duration) -> Copied {
        let metric = |name| self.brokers[2].metric(name, TOPIC);
        Copied {
            elapsed,
            from_brokers: metric("kafka_server_brokertopicmetrics_reassignmentbytesin_total"),
            from_buckets: metric("kafka_server_remote_wal_reassignment_fetch_bytes_total"),
        }
    }

    /// Moves the first partition to these brokers, which include broker 3.
    fn move_to(&self, replicas: &[i32]) -> Copied {
        self.reassign(&self.partitions[0], replicas);
        self.wait_for_moves()
    }

    /// Stops the producers and reads back everything that was acknowledged for the first partition.
    pub fn finish(mut self) {
        self.tier.finish();
    }
}

#[test]
fn move_under_load_copies_only_the_untiered_records_and_those_from_the_bucket() {
    for (mode, shards) in ACK_MODES.into_iter().zip([2, 1]) {
        for seed in sample_seeds(1..=2) {
            let mut fixture = Fixture::new(seed, shards, &[&[1, 2]], &[TIERED, &[mode]].concat(), &[]);
            fixture.write(1800);
            fixture.start_load(&fixture.partitions[0].clone());
            fixture.world.run_for(4 * SECOND);
            assert_eq!(fixture.tier.offset(EARLIEST_LOCAL), 0, "the leader still has the whole log");
            let copied = fixture.move_to(&[3, 2]);
            copied.assert_from_buckets();
            assert!(copied.from_buckets < 600_000 && copied.elapsed < 3 * SECOND, "{mode:?}: {copied:?}");
            fixture.finish();
        }
    }
}

/// The records belong to three leader epochs, their WAL objects have expired or are unknown to the restarted leader,
/// and no later write pushes them into tiered storage.
#[test]
fn idle_partition_fills_from_the_bucket_after_leader_changes_and_restarts() {
    let tiered = [[TIERED, &ACK_MODES[..1]].concat(), [TIERED, &ACK_MODES[1..]].concat()];
    for configs in sample_cases([&tiered[0][..], &tiered[1], &[], &ACK_MODES[1..]]) {
        let mut fixture = Fixture::new(3, 1, &[&[1, 2]], configs, &[]);
        fixture.write(600);
        for _ in 0..2 {
            let leader = checks::leader_of(&fixture, &fixture.partitions[0]);
            fixture.tier.cluster.crash_broker(leader, Crash::Kill);
            fixture.write(100);
            fixture.tier.cluster.start_broker(leader);
            checks::wait_full_isr(&fixture, &fixture.partitions);
        }
        for broker in 0..2 {
            fixture.tier.cluster.stop_broker(broker);
            fixture.tier.cluster.start_broker(broker);
            checks::wait_full_isr(&fixture, &fixture.partitions);
        }
        let copied = fixture.move_to(&[3]);
        assert!(copied.from_brokers == 0 && copied.from_buckets > 250_000, "{configs:?}: {copied:?}");
        fixture.finish();
    }
}

#[test]
fn records_whose_wal_objects_have_expired_are_uploaded_again_and_expire_again() {
    let mut fixture = Fixture::new(4, 1, &[&[1, 2]], &[], &[("remote.wal.retention.ms", "4000")]);
    fixture.write(5000);
    let expire = || fixture.world.run_until(MINUTE, |_| fixture.objects().is_empty()).expect("objects should expire");
    expire();
    let copied = fixture.move_to(&[1, 3]);
    assert!(copied.from_brokers == 0 && copied.from_buckets > 4_500_000, "{copied:?}");
    let is_fill = |key| read_head(&fixture.bucket.object(key).unwrap()).unwrap().prelude().is_fill;
    let objects = fixture.objects();
    assert!(objects.len() == 3 && objects.iter().all(is_fill), "{objects:?}");
    expire();
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn time_and_bytes_of_a_move_with_object_acks_do_not_grow_with_the_log() {
    for (from, to) in sample_cases([(&[1][..], &[3][..]), (&[1, 2], &[3, 2])]) {
        let [small, large] = [1200, 12_200].map(|kilobytes| {
            let mut fixture = Fixture::new(5, 1, &[from], &[TIERED, &ACK_MODES[1..]].concat(), &[]);
            fixture.write(kilobytes);
            fixture.start_load(&fixture.partitions[0].clone());
            while fixture.metric("kafka_server_brokertopicmetrics_remotecopybytes_total", TOPIC)
                < kilobytes * 1000 - 500_000
            {
                fixture.world.run_for(SECOND);
            }
            let copied = fixture.move_to(to);
            fixture.tier.wait_for_more(5);
            fixture.finish();
            copied
        });
        for copied in [small, large] {
            // A sole replica is taken over instead of being copied.
            if from.len() > 1 {
                copied.assert_from_buckets();
            }
            assert!(copied.from_buckets < 600_000 && copied.elapsed < 3 * SECOND, "{small:?} and {large:?}");
        }
        assert!(large.elapsed < small.elapsed + SECOND, "{small:?} and {large:?}");
    }
}

/// The high watermark advances with every upload, so a follower is always at least one download behind it.
#[test]
fn move_with_object_acks_finishes_although_the_replica_never_reaches_the_high_watermark() {
    let mut fixture = Fixture::new(6, 1, &[&[1]], &ACK_MODES[1..], &[]);
    fixture.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(40));
    (0..6).for_each(|_| fixture.start_load(&fixture.partitions[0].clone()));
    fixture.world.run_for(SECOND);
    let copied = fixture.move_to(&[3]);
    assert!(copied.elapsed < 3 * SECOND, "{copied:?}");
    fixture.finish();
}

#[test]
fn broker_with_a_wiped_disk_fills_from_the_buckets() {
    for mode in sample_cases(ACK_MODES) {
        let mut fixture = Fixture::new(7, 2, &[&[1, 3], &[3, 2], &[2, 3]], &[TIERED, &[mode]].concat(), &[]);
        fixture.write(1300);
        fixture.start_load(&fixture.partitions[0].clone());
        fixture.tier.cluster.lose_disk(2);
        fixture.world.run_for(4 * SECOND);
        fixture.tier.cluster.start_broker(2);
        checks::wait_full_isr(&fixture, &fixture.partitions);
        let copied = fixture.copied(Duration::ZERO);
        copied.assert_from_buckets();
        assert!(copied.from_buckets < 3 * 500_000, "{mode:?}: {copied:?}");
        fixture.finish();
    }
}

#[test]
pub fn replica_that_starts_at_the_end_of_tiered_storage_can_lead() {
    for mode in sample_cases(ACK_MODES) {
        let mut fixture = Fixture::new(8, 1, &[&[1]], &[TIERED, &[mode]].concat(), &[]);
        fixture.write(1800);
        fixture.world.run_for(4 * SECOND);
        let offsets = |fixture: &Fixture| [EARLIEST, 0, LATEST_TIERED, LATEST].map(|query| fixture.tier.offset(query));
        let mut before = offsets(&fixture);
        let untiered = before[2] + 1;
        fixture.move_to(&[3]);
        if mode.1 == "object" {
            // The backfill continues after the move. Its segments are closed, so they are tiered at once.
            fixture.world.run_for(3 * SECOND);
            before[2] = before[3] - 1;
        }
        for _ in 0..2 {
            let after = (offsets(&fixture), fixture.tier.offset(EARLIEST_LOCAL));
            assert_eq!(after, (before, untiered), "{mode:?}: the new leader has other offsets");
            fixture.tier.read_all(FetchSource::Leader);
            fixture.tier.cluster.crash_broker(2, Crash::Kill);
            fixture.tier.cluster.start_broker(2);
        }

        fixture.alter("local.retention.bytes", "1");
        fixture.write(1000);
        fixture.tier.wait_for_local_start(before[3]);
        fixture.tier.read_all(FetchSource::Leader);
        fixture.tier.assert_no_overlaps();
        fixture.alter("retention.bytes", "2000000");
        fixture.world.run_for(4 * SECOND);
        assert!((1..before[2]).contains(&fixture.tier.offset(EARLIEST)), "{mode:?}: retention deletes remote segments");

        fixture.alter("remote.wal.ack", "replica");
        fixture.world.run_for(SECOND);
        fixture.alter("remote.log.delete.on.disable", "true");
        fixture.alter("remote.storage.enable", "false");
        fixture.world.run_until(MINUTE, |_| fixture.tiered_objects().is_empty()).expect("segments are deleted");
        assert_eq!(fixture.tier.offset(EARLIEST), fixture.tier.offset(EARLIEST_LOCAL), "{mode:?}");
        fixture.finish();
    }
}

#[test]
fn replica_copies_the_whole_local_log_if_fetching_from_the_last_tiered_offset_is_disabled() {
    let mut fixture = Fixture::new(9, 1, &[&[1]], TIERED, &[("follower.fetch.last.tiered.offset.enable", "false")]);
    fixture.write(1800);
    fixture.world.run_for(4 * SECOND);
    fixture.move_to(&[3]).assert_from_buckets();
    assert!(fixture.tier.offset(EARLIEST_LOCAL) == 0 && fixture.tier.offset(LATEST_TIERED) > 0);
    fixture.finish();
}

#[test]
fn move_falls_back_to_direct_replication_while_the_wal_bucket_fails() {
    let faults: [fn(&mut Faults); 6] = [
        |faults| faults.availability = Availability::Down,
        |faults| faults.availability = Availability::Denied,
        |faults| faults.extra_latency = Duration::from_millis(1500),
        |faults| faults.corrupt_gets_per_mille = 1000,
        |faults| faults.partitioned_clients = ["az1".to_owned()].into(),
        |faults| faults.partitioned_clients = ["az3".to_owned()].into(),
    ];
    for (number, fault) in sample_cases(faults.into_iter().enumerate()) {
        let mut fixture = Fixture::new(10, 1, &[&[1, 2]], &[], &[]);
        fixture.write(3000);
        fixture.bucket.change_faults(fault);
        let copied = fixture.move_to(&[1, 3]);
        // If only the leader is cut off, the replica can still read the objects that the leader uploaded earlier.
        assert_eq!(copied.from_brokers > 2_000_000, number != 4, "fault {number}: {copied:?}");
        assert!(copied.elapsed < 8 * SECOND, "fault {number}: {copied:?}");
        fixture.finish();
    }
}

#[test]
fn replica_copies_the_whole_local_log_while_tiered_storage_is_down() {
    let mut fixture = Fixture::new(11, 1, &[&[1, 2]], TIERED, &[]);
    fixture.write(1800);
    fixture.world.run_for(4 * SECOND);
    fixture.tier.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    let copied = fixture.move_to(&[3]);
    assert!(copied.from_buckets > 1_700_000 && copied.elapsed < 14 * SECOND, "{copied:?}");
    fixture.finish();
}

/// The newest objects in the leader's stream are fill objects with records that the lagging replica has (R30).
#[test]
pub fn unclean_leader_recovers_the_records_behind_fill_objects() {
    let mut fixture = Fixture::new(13, 1, &[&[1, 2]], &[("leader.replication.throttled.replicas", "*")], &[]);
    let tp = fixture.partitions[0].clone();
    fixture.write(200);
    fixture.tier.cluster.stop_broker(1);
    fixture.write(200);
    let end = fixture.tier.offset(LATEST);
    set_rate(&fixture, 1, "leader.replication.throttled.rate", Some("50000"));
    fixture.reassign(&tp, &[1, 2, 3]);
    fixture.world.run_for(SECOND);
    assert!((1..150_000).contains(&fixture.copied(SECOND).from_buckets), "{:?}", fixture.copied(SECOND));
    [0, 2].into_iter().for_each(|broker| fixture.tier.cluster.crash_broker(broker, Crash::Kill));
    fixture.world.run_for(2 * SECOND);
    fixture.tier.cluster.start_broker(1);
    fixture.world.run_for(2 * SECOND);
    assert_eq!(elect_unclean(&fixture, &tp), ErrorCode::None);
    fixture.world.run_for(2 * SECOND);
    assert_eq!(fixture.tier.offset(LATEST), end, "uploaded records were not recovered");
}

/// A leader that is still restoring its older records from the remote WAL must not let a replica start after them.
#[test]
pub fn move_waits_for_the_backfill_of_its_leader() {
    move_during_backfill(Duration::ZERO, &[]);
}

#[test]
#[ignore = "slow"]
fn move_waits_for_the_backfill_of_a_leader_that_has_not_learned_of_it() {
    // With tiered storage, the replica would wait for segment metadata instead of skipping the records.
    move_during_backfill(Duration::from_millis(200), &[("remote.log.storage.system.enable", "false")]);
}

/// The leader receives the metadata `delay` later than the new replica.
fn move_during_backfill(delay: Duration, broker_configs: Configs) {
    let configs = [("remote.wal.object.move.after.ms", "2000"), ("remote.wal.retention.ms", "2000")];
    let configs = [&configs, broker_configs].concat();
    let topic_configs = [ACK_MODES[1], ("internal.segment.bytes", "50000")];
    let mut fixture = Fixture::new(12, 1, &[&[1]], &topic_configs, &configs);
    fixture.write(600);
    fixture.world.run_for(15 * SECOND);
    fixture.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(300));
    fixture.tier.cluster.crash_broker(0, Crash::Kill);
    fixture.world.run_for(2 * SECOND);
    assert!(fixture.tier.offset(EARLIEST_LOCAL) > 100, "the backfill should be in progress");
    fixture.bucket.change_faults(|faults| faults.extra_latency = 3 * SECOND / 2);
    let leader = checks::leader_of(&fixture, &fixture.partitions[0]);
    let [kept, added] = [leader, 3 - leader].map(|number| fixture.brokers[number].id);
    let latency = delay + Duration::from_micros(100)..delay + Duration::from_micros(500);
    fixture.world.network().delay(&fixture.controllers[0].machine, &fixture.brokers[leader].machine, latency);
    fixture.reassign(&fixture.partitions[0], &[added, kept]);
    fixture.world.run_for(2 * SECOND);
    assert!(fixture.tier.offset(EARLIEST_LOCAL) > 100, "the backfill should outlast the new replica's first fetch");
    fixture.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    fixture.wait_for_moves();
    fixture.move_to(&[added]);
    let starts = [EARLIEST, EARLIEST_LOCAL].map(|query| fixture.tier.offset(query));
    assert_eq!(starts, [0, 0], "the new replica is missing the oldest records");
    fixture.finish();
}
