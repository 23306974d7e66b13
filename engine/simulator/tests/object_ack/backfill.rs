//! A broker takes over a partition whose log exists only in the remote WAL (R21). It serves long before the backfill
//! has finished, and no record is lost, duplicated or unreadable, even if it crashes meanwhile.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL};
use sakia_remote::wal::object_ack::stream_checkpoint::decode;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::object_ack::durability::count_objects;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer;
use crate::workloads::producer::Workload;

/// Three brokers and a continuously written topic with one replica. WAL checkpoints are written every second.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    tp: TopicPartition,
}

impl Fixture {
    /// Starts the cluster and produces a few thousand records over 20 seconds, spread over many objects.
    fn new(seed: u64) -> Self {
        let configs = [("remote.wal.object.move.after.ms", "5000"), ("remote.wal.retention.ms", "2000")];
        let configs = configs.map(|(name, value)| (name, value.to_owned())).to_vec();
        let cluster = Cluster::started(seed, &ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() });
        let configs = [("remote.wal.ack", "object"), ("internal.segment.bytes", "50000")];
        cluster.create_topic("orders", 1, 1, &configs);
        let fixture = Self { cluster, history: History::new(), tp: ("orders".to_owned(), 0) };
        for writer in ["w0", "w1"] {
            let writing = Workload::steady(&fixture.tp, writer, Acks::All);
            fixture.cluster.spawn_producer(&fixture.history, writing);
        }
        fixture.cluster.world.run_for(20 * SECOND);
        fixture
    }

    /// Slows the bucket down so that a backfill cannot finish during the test.
    fn slow_down(&self) {
        self.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(300));
    }

    /// Returns the brokers that are up. A request to another one would time out while the backfill finishes.
    fn live_hosts(&self) -> Vec<String> {
        let running = self.cluster.brokers.iter().filter(|node| node.machine.running_shards() > 0);
        running.map(|node| node.machine.name()).collect()
    }

    fn leader(&self) -> usize {
        checks::leader_according_to(&self.cluster, &self.live_hosts(), &self.tp)
    }

    /// Returns the leader's ListOffsets result for `timestamp`.
    fn offset(&self, timestamp: i64) -> i64 {
        let kafka = KafkaClient::new("asking", &self.live_hosts());
        let topic = self.tp.0.clone();
        let result = self.cluster.run_client(MINUTE, async move {
            loop {
                let _ = kafka.refresh(&[&topic]).await;
                match kafka.offset(&topic, 0, timestamp).await {
                    Ok(offset) => return offset,
                    Err(_) => sleep(Duration::from_millis(20)).await,
                }
            }
        });
        result.expect("leader should respond")
    }

    /// Waits until more records are acknowledged, which shows that the partition has a leader.
    fn wait_for_more(&self, when: &str) {
        let acknowledged = || self.history.with(&self.tp, |partition| partition.acknowledged);
        let before = acknowledged();
        let progress = self.cluster.world.run_until(MINUTE, |_| acknowledged() > before + 20);
        progress.unwrap_or_else(|stalled| panic!("{when}: no leader is accepting writes: {stalled}"));
    }

    /// Powers off the leader. Asserts that another broker takes over with the same log start offset and a later local
    /// log start offset.
    fn lose_leader(&mut self, when: &str) {
        let crashed = self.leader();
        self.cluster.crash_broker(crashed, Crash::PowerLoss);
        self.wait_for_more(when);
        assert_ne!(self.leader(), crashed, "{when}");
        self.assert_backfill_pending(when);
    }

    fn assert_backfill_pending(&self, when: &str) {
        let local = self.offset(EARLIEST_LOCAL);
        let start = self.offset(EARLIEST);
        assert!(start == 0 && local > 500, "{when}: log start offset {start}, local log start offset {local}");
    }

    /// Produces a batch, retrying until it is acknowledged. Returns its base offset.
    fn send(&self, records: &Bytes) -> i64 {
        let topic = self.tp.0.clone();
        let records = records.clone();
        self.cluster.with_client("again", async move |kafka| kafka.send(&topic, &records).await)
    }
}

#[test]
#[ignore = "slow"]
fn new_leader_serves_during_backfill_and_consumers_read_whole_log() {
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::new(seed);
        fixture.slow_down();
        fixture.lose_leader(&format!("seed {seed}"));
        let missing = fixture.offset(EARLIEST_LOCAL);
        let kafka = KafkaClient::new("reader", &fixture.cluster.hosts());
        let consumer = Consumer::new(kafka, fixture.history.clone(), &fixture.tp, FetchSource::Leader);
        let reading = fixture.cluster.world.spawn_client(&fixture.cluster.client_machine, consumer.clone().run());
        let reached = fixture.cluster.world.run_until(3 * MINUTE, |_| consumer.position.get() >= missing);
        reached.unwrap_or_else(|_| {
            panic!("seed {seed}: the consumer reached only offset {} of {missing}", consumer.position.get())
        });
        checks::finish(&mut fixture.cluster, &fixture.history, &[consumer]);
        drop(reading);
    }
}

#[test]
#[ignore = "slow"]
fn leader_crashes_during_backfill_lose_no_records() {
    for seed in sample_seeds(1..=3) {
        let mut fixture = Fixture::new(seed);
        fixture.slow_down();
        for round in 1..=2 {
            let when = format!("seed {seed}, leader {round}");
            fixture.lose_leader(&when);
            let leader = fixture.leader();
            fixture.cluster.crash_broker(leader, Crash::Kill);
            fixture.cluster.start_broker(leader);
            fixture.wait_for_more(&when);
            fixture.assert_backfill_pending(&when);
        }
        checks::finish(&mut fixture.cluster, &fixture.history, &[]);
    }
}

/// After the switch to `remote.wal.ack=replica`, the remote WAL can no longer supply the records that a replica misses.
#[test]
#[ignore = "slow"]
fn leader_deposed_during_backfill_rejoins_isr_with_whole_log() {
    let mut fixture = Fixture::new(7);
    let lost = fixture.leader();
    fixture.slow_down();
    fixture.lose_leader("after losing the first leader");
    let deposed = fixture.leader();
    let added = (0..3).find(|number| ![lost, deposed].contains(number)).expect("the cluster has three brokers");
    let target = [deposed, added].map(|number| fixture.cluster.brokers[number].id).to_vec();
    let kafka = KafkaClient::new("reassigning", &fixture.cluster.hosts());
    let tp = fixture.tp.clone();
    let reassigning = async move { kafka.reassign(&tp, Some(target)).await };
    let code = fixture.cluster.run_client(MINUTE, reassigning);
    assert_eq!(code.expect("request should complete"), ErrorCode::None);
    fixture.assert_backfill_pending("after adding a replica");

    fixture.cluster.crash_broker(deposed, Crash::Kill);
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    fixture.wait_for_more("after losing the backfilling leader");
    assert_eq!(fixture.leader(), added);
    fixture.cluster.heal();
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    let log = checks::read_replica_log(&fixture.cluster.brokers[deposed], &fixture.tp).expect("log should exist");
    assert_eq!(log.start, 0, "a replica in the ISR must have the oldest records");

    fixture.cluster.with_client("switching", async move |kafka| {
        kafka.alter_topic("orders", "remote.wal.ack", "replica").await;
        sleep(3 * SECOND).await;
        while kafka.elect_preferred().await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
        sleep(3 * SECOND).await;
    });
    assert_eq!(fixture.leader(), deposed);
    checks::finish(&mut fixture.cluster, &fixture.history, &[]);
}

/// The original batch is old, and lies below the new leader's local log start offset.
#[test]
#[ignore = "slow"]
fn retry_to_leader_without_local_log_is_deduplicated() {
    let mut fixture = Fixture::new(4);
    let (id, epoch) = fixture
        .cluster
        .with_client("again", async move |kafka| kafka.producer_id().await.expect("request should succeed"));
    let producer = BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::new(epoch), base_sequence: Some(0) };
    let values = [Bytes::from_static(b"again:0 value")];
    let encoding = async move { producer::encode(BatchBuilder::new(Compression::None).producer(producer), &values) };
    let records = fixture.cluster.run_client(SECOND, encoding).expect("task should complete immediately");
    fixture.history.with(&fixture.tp, |partition| {
        partition.writers.insert("again".to_owned(), (Some(Acks::All), 1));
    });
    let base_offset = fixture.send(&records);
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.slow_down();
    fixture.lose_leader("after losing the first leader");
    assert!(fixture.offset(EARLIEST_LOCAL) > base_offset, "the new leader should not have the original batch locally");
    assert_eq!(fixture.send(&records), base_offset);
    checks::finish(&mut fixture.cluster, &fixture.history, &[]);
}

/// Covers R22.
#[test]
#[ignore = "slow"]
fn objects_of_lost_leader_are_kept_until_their_records_are_deleted() {
    let mut fixture = Fixture::new(5);
    let first = format!("/gapless/{}/", fixture.cluster.brokers[fixture.leader()].id);
    fixture.slow_down();
    fixture.lose_leader("after losing the first leader");
    let written = count_objects(&fixture.cluster, &first);
    fixture.cluster.world.run_for(5 * SECOND);
    assert_eq!(count_objects(&fixture.cluster, &first), written, "the objects are the only copy and must be kept");
    fixture.cluster.heal();
    let tp = fixture.tp.clone();
    let response = fixture.cluster.with_client("deleting", async move |kafka| {
        // The first bootstrap broker may be the one that is still starting.
        while kafka.refresh(&[&tp.0]).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
        kafka.delete_records(&tp, -1).await
    });
    let response = response.expect("request should complete");
    assert_eq!(response.error_code, 0);
    let left = fixture.cluster.world.run_until(2 * MINUTE, |_| count_objects(&fixture.cluster, &first) == 0);
    left.unwrap_or_else(|_| panic!("{} of {written} objects are left", count_objects(&fixture.cluster, &first)));
    assert_eq!(fixture.offset(EARLIEST), response.low_watermark, "deleted records must stay deleted");
    fixture.wait_for_more("after the deletion");
}

/// R21: Checkpoints describe only the logs that another broker may still take over.
#[test]
fn checkpoints_drop_deleted_partitions() {
    let configs = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let cluster = Cluster::started(6, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    let history = History::new();
    for (topic, records_max) in [("orders", u64::MAX), ("returns", 100)] {
        cluster.with_client(topic, async move |kafka| {
            kafka.create_topic(topic, 1, 1, &[("remote.wal.ack", "object")]).await
        });
        let writing = Workload { records_max, ..Workload::steady(&(topic.to_owned(), 0), topic, Acks::All) };
        cluster.spawn_producer(&history, writing);
    }
    // Counts the partitions for which a checkpoint has an end offset, and those for which it has log state.
    let checkpoint_sizes = || {
        let checkpoints = cluster.bucket.keys().into_iter().filter(|key| key.as_str().contains("/checkpoint-"));
        let decoded = checkpoints.filter_map(|key| decode(&cluster.bucket.object(&key)?));
        decoded.map(|decoded| (decoded.last.len(), decoded.logs.len())).max()
    };
    cluster.world.run_for(20 * SECOND);
    assert_eq!(checkpoint_sizes(), Some((2, 2)));
    cluster.with_client("deleting", async move |kafka| kafka.delete_topic("returns").await);
    cluster.world.run_for(10 * SECOND);
    assert_eq!(checkpoint_sizes(), Some((1, 1)));
}
