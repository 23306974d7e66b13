//! A full disk: the broker rejects writes, serves reads, frees space on request and resumes by itself.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, DiskFault, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::ProduceParams;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::log::log_dirs::{acknowledged, produce_error};
use crate::workloads::producer::{self, Workload};

const ENOSPC: i32 = 28;
const CAPACITY_BYTES: u64 = 3 << 20;
const FULL_DIRS: &str = "sakia_log_dirs_full";

struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    tp: TopicPartition,
    leader: usize,
}

impl Fixture {
    /// Starts two brokers with small disks, and a producer that writes about 500 KB/s to a replicated partition.
    fn start(seed: u64) -> Self {
        let mut spec = ClusterSpec::default();
        spec.configs.push(("log.retention.check.interval.ms", "300".to_owned()));
        let mut cluster = Cluster::new(seed, &spec);
        cluster.brokers.iter().for_each(|broker| broker.machine.disk().set_capacity(CAPACITY_BYTES));
        cluster.start_missing();
        cluster.world.run_for(3 * SECOND);
        let history = History::new();
        let tp = ("orders".to_owned(), 0);
        cluster.with_client("admin", async |kafka| {
            kafka.create_topic("orders", 1, 2, &[("internal.segment.bytes", "262144")]).await
        });
        let workload = Workload { value_bytes: 3000..5000, ..Workload::steady(&tp, "writer", Acks::All) };
        cluster.spawn_producer(&history, workload);
        cluster.world.run_for(SECOND / 2);
        let leader = checks::leader_of(&cluster, &tp);
        Self { cluster, history, tp, leader }
    }

    fn wait_until_full(&self, broker: usize) {
        // Reading a metric is too slow to do it after every event.
        let is_full = |_| {
            self.cluster.world.run_for(SECOND / 4);
            self.cluster.brokers[broker].metric(FULL_DIRS, "") == 1
        };
        assert!((0..200).any(is_full), "the disk should fill up");
    }

    /// Lets the leader's disk fill up, and checks that it then rejects writes.
    fn fill_leader(&self) {
        self.cluster.brokers[1 - self.leader].machine.disk().heal();
        self.wait_until_full(self.leader);
        assert_eq!(produce_error(&self.cluster, self.leader, &self.tp), ErrorCode::KafkaStorageError);
    }

    fn assert_writes_resume(&self) {
        let before = acknowledged(&self.history, &self.tp);
        let has_resumed = |_: &_| acknowledged(&self.history, &self.tp) > before + 20;
        self.cluster.world.run_until(MINUTE, has_resumed).expect("writes should resume");
        assert!(self.cluster.brokers.iter().all(|broker| !broker.is_dead()));
    }
}

#[test]
fn full_leader_serves_reads_and_offset_commits_and_resumes_when_space_is_added() {
    for seed in sample_seeds(1..=4) {
        let mut test = Fixture::start(seed);
        test.fill_leader();
        let count = acknowledged(&test.history, &test.tp);
        let tp = test.tp.clone();
        let records = test.cluster.with_client("admin", async move |kafka| {
            while kafka.commit("group", &tp, 7).await.is_err() {
                sakia_io::sleep(SECOND / 10).await;
            }
            kafka.records("orders").await
        });
        assert!(records[0].len() >= count && count > 100, "seed {seed}: {} of {count}", records[0].len());
        test.cluster.world.run_for(3 * SECOND);
        assert_eq!(produce_error(&test.cluster, test.leader, &test.tp), ErrorCode::KafkaStorageError, "seed {seed}");
        test.cluster.brokers[test.leader].machine.disk().set_capacity(100 * CAPACITY_BYTES);
        test.assert_writes_resume();
        checks::finish(&mut test.cluster, &test.history, &[]);
    }
}

#[test]
fn full_leader_hands_over_to_a_follower_with_space() {
    let mut test = Fixture::start(3);
    test.fill_leader();
    test.assert_writes_resume();
    assert_eq!(checks::leader_of(&test.cluster, &test.tp), 1 - test.leader);
    checks::finish(&mut test.cluster, &test.history, &[]);
}

/// In the second round, another program has also taken the space that the reserve left, so every write fails.
#[test]
fn retention_frees_a_full_disk() {
    for capacity_bytes in [CAPACITY_BYTES, CAPACITY_BYTES * 3 / 4] {
        let test = Fixture::start(5);
        test.fill_leader();
        test.cluster.brokers[test.leader].machine.disk().set_capacity(capacity_bytes);
        test.cluster.with_client("admin", async |kafka| kafka.alter_topic("orders", "retention.bytes", "100000").await);
        test.assert_writes_resume();
    }
}

#[test]
fn delete_records_frees_a_disk_whose_reserve_is_gone() {
    let test = Fixture::start(5);
    test.fill_leader();
    let broker = &test.cluster.brokers[test.leader];
    broker.machine.disk().set_capacity(CAPACITY_BYTES * 3 / 4);
    let tp = test.tp.clone();
    let deleted = test.cluster.with_client("admin", async move |kafka| kafka.delete_records(&tp, -1).await);
    assert_eq!(deleted.expect("the broker should respond").error_code, 0);
    assert!(test.cluster.poll_until(MINUTE, || broker.metric(FULL_DIRS, "") == 0));
}

#[test]
fn deleting_a_topic_frees_a_disk_on_which_every_write_fails() {
    let test = Fixture::start(6);
    let broker = &test.cluster.brokers[test.leader];
    test.cluster.world.run_for(2 * SECOND);
    broker.machine.disk().fail_writes(DiskFault::all().with(ENOSPC));
    test.wait_until_full(test.leader);
    test.cluster.with_client("admin", async |kafka| kafka.delete_topic("orders").await);
    test.cluster.world.run_for(SECOND);
    assert_eq!(broker.partition_dir(&test.tp), None);
    broker.machine.disk().heal();
    test.cluster.world.run_for(3 * SECOND);
    assert!(broker.metric(FULL_DIRS, "") == 0 && !broker.is_dead());
}

#[test]
fn full_follower_leaves_the_isr_and_catches_up_later() {
    let mut test = Fixture::start(7);
    test.cluster.brokers[test.leader].machine.disk().heal();
    test.wait_until_full(1 - test.leader);
    test.assert_writes_resume();
    assert!(!checks::all_in_sync(&test.cluster, std::slice::from_ref(&test.tp)));
    checks::finish(&mut test.cluster, &test.history, &[]);
}

#[test]
#[ignore = "slow"]
fn broker_restarts_on_a_full_disk() {
    for is_killed in [false, true] {
        let mut test = Fixture::start(8);
        test.fill_leader();
        if is_killed {
            test.cluster.crash_broker(test.leader, Crash::Kill);
        } else {
            test.cluster.stop_broker(test.leader);
        }
        test.cluster.start_broker(test.leader);
        test.wait_until_full(test.leader);
        test.cluster.world.run_for(3 * SECOND);
        assert!(!test.cluster.brokers[test.leader].is_dead());
        checks::finish(&mut test.cluster, &test.history, &[]);
    }
}

/// The writes fail at an arbitrary moment and may be partly applied. Some rounds end with a crash.
#[test]
fn nothing_is_lost_when_writes_fail_for_lack_of_space() {
    for seed in sample_seeds(1..=12) {
        let mut test = Fixture::start(seed);
        test.cluster.heal();
        let mut random = test.cluster.world.random();
        for round in 0..4 {
            let broker = random.index(2);
            test.cluster.world.run_for(random.duration(&(Duration::ZERO..SECOND)));
            let disk = test.cluster.brokers[broker].machine.disk();
            disk.fail_writes(DiskFault::all().with(ENOSPC));
            test.cluster.world.run_for(random.duration(&(SECOND / 100..2 * SECOND)));
            assert!(!test.cluster.brokers[broker].is_dead(), "seed {seed}");
            if round % 2 == 1 {
                test.cluster.crash_broker(broker, Crash::Kill);
            }
            disk.heal();
            test.cluster.start_if_down(broker);
            test.assert_writes_resume();
        }
        checks::finish(&mut test.cluster, &test.history, &[]);
    }
}

/// A producer's next batch is already on its way when one is rejected, and arrives after space has become available.
#[test]
pub fn batch_after_a_rejected_one_is_rejected_too_until_that_one_is_retried() {
    let cluster = Cluster::started(9, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    cluster.with_client("admin", async |kafka| kafka.create_topic("orders", 1, 1, &[]).await);
    cluster.world.run_for(SECOND);
    let broker = cluster.brokers[0].id;
    let send = |sequence| {
        cluster.with_client("admin", async move |kafka| {
            let producer =
                BatchProducer { id: ProducerId::new(1), epoch: ProducerEpoch::new(0), base_sequence: Some(sequence) };
            let records = producer::encode(BatchBuilder::new(Compression::None).producer(producer), &[Bytes::new()]);
            kafka.refresh(&["orders"]).await.expect("metadata should be available");
            let (id, _) = kafka.partition("orders", 0).await.expect("metadata should be available");
            let batch = ProduceParams { topic: "orders", id, partition: 0, acks: -1, records: &records };
            ErrorCode::from_wire(kafka.produce(broker, batch).await.expect("the broker should respond").error_code)
        })
    };
    assert_eq!(send(0), ErrorCode::None);
    let disk = cluster.brokers[0].machine.disk();
    disk.fail_writes(DiskFault::all().with(ENOSPC));
    // The directory is found to be full when the broker records the new metadata.
    cluster.with_client("admin", async |kafka| kafka.create_topic("other", 1, 1, &[]).await);
    cluster.world.run_for(SECOND / 10);
    assert_eq!(send(1), ErrorCode::KafkaStorageError);
    disk.heal();
    cluster.world.run_for(2 * SECOND);
    assert_eq!(send(2), ErrorCode::KafkaStorageError, "the producer must not learn that its batch is out of order");
    assert_eq!([send(1), send(2)], [ErrorCode::None; 2]);
}
