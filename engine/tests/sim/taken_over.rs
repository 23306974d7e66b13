//! A broker takes over a partition whose log exists only in the remote WAL (R21). It serves long before the backfill
//! has finished, and no record is lost, duplicated or unreadable, even if it crashes meanwhile.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL};
use sakia_remote::wal::stream_checkpoint::decode;

use crate::cluster::{Cluster, Shape};
use crate::consumer::{Consumer, Source};
use crate::history::{History, Place, Promise};
use crate::kafka::Kafka;
use crate::objects::objects_below;
use crate::producer::Writing;
use crate::{checks, producer};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

/// Three brokers and a continuously written topic with one replica. WAL checkpoints are written every second.
struct Rig {
    cluster: Cluster,
    history: Rc<History>,
    place: Place,
}

impl Rig {
    /// Starts the cluster and produces a few thousand records over 20 seconds, spread over many objects.
    fn new(seed: u64) -> Self {
        let settings = [("remote.wal.object.move.after.ms", "5000"), ("remote.wal.retention.ms", "2000")];
        let settings = settings.map(|(name, value)| (name, value.to_owned())).to_vec();
        let cluster = Cluster::started(seed, &Shape { brokers: 3, settings, ..Shape::default() });
        let kafka = Kafka::new("admin", &cluster.hosts());
        let configs = [("remote.wal.ack", "object"), ("segment.bytes", "50000")];
        let creating = async move { kafka.create_topic("orders", 1, 1, &configs).await };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
        let rig = Self { cluster, history: History::new(), place: ("orders".to_owned(), 0) };
        for writer in ["w0", "w1"] {
            let writing = Writing::steady(&rig.place, writer, Promise::All);
            let (kafka, random) = (Kafka::new(writer, &rig.cluster.hosts()), rig.cluster.world.random());
            let running = producer::run(kafka, rig.history.clone(), writing, random);
            rig.cluster.spawn_awaited(&rig.history, running);
        }
        rig.cluster.world.run_for(20 * SECOND);
        rig
    }

    /// Slows the bucket down so that a backfill cannot finish during the test.
    fn slow_down(&self) {
        self.cluster.bucket.change_faults(|faults| faults.slow = Duration::from_millis(200));
    }

    fn leader(&self) -> usize {
        checks::leader_of(&self.cluster, &self.place)
    }

    /// Returns the leader's ListOffsets result for `timestamp`.
    fn offset(&self, timestamp: i64) -> i64 {
        let (kafka, topic) = (Kafka::new("asking", &self.cluster.hosts()), self.place.0.clone());
        let asked = self.cluster.world.block_on(&self.cluster.outside, MINUTE, async move {
            loop {
                let _ = kafka.refresh(&[&topic]).await;
                match kafka.offset(&topic, 0, timestamp).await {
                    Ok(offset) => return offset,
                    Err(_) => sleep(Duration::from_millis(20)).await,
                }
            }
        });
        asked.expect("leader should respond")
    }

    /// Waits until more records are acknowledged, which shows that the partition has a leader.
    fn wait_for_more(&self, when: &str) {
        let acknowledged = || self.history.with(&self.place, |partition| partition.acknowledged);
        let before = acknowledged();
        let goes_on = self.cluster.world.run_until(MINUTE, |_| acknowledged() > before + 20);
        goes_on.unwrap_or_else(|stalled| panic!("{when}: no leader is accepting writes: {stalled}"));
    }

    /// Powers off the leader. Asserts that another broker takes over with the same log start offset and a later local
    /// log start offset.
    fn lose_leader(&mut self, when: &str) {
        let gone = self.leader();
        self.cluster.crash_broker(gone, Crash::PowerLoss);
        self.wait_for_more(when);
        assert_ne!(self.leader(), gone, "{when}");
        self.lacks_older(when);
    }

    fn lacks_older(&self, when: &str) {
        let (local, start) = (self.offset(EARLIEST_LOCAL), self.offset(EARLIEST));
        assert!(start == 0 && local > 500, "{when}: log start offset {start}, local log start offset {local}");
    }

    /// Produces a batch, retrying until it is acknowledged. Returns its base offset.
    fn send(&self, records: &Bytes) -> i64 {
        let (kafka, topic) = (Kafka::new("again", &self.cluster.hosts()), self.place.0.clone());
        let records = records.clone();
        let sending = async move { kafka.send(&topic, &records).await };
        self.cluster.world.block_on(&self.cluster.outside, MINUTE, sending).expect("partition should have a leader")
    }
}

#[test]
fn new_leader_serves_during_backfill_and_consumers_read_whole_log() {
    for seed in sample_seeds(1..=3) {
        let mut rig = Rig::new(seed);
        rig.slow_down();
        rig.lose_leader(&format!("seed {seed}"));
        let missing = rig.offset(EARLIEST_LOCAL);
        let kafka = Kafka::new("reader", &rig.cluster.hosts());
        let consumer = Consumer::new(kafka, rig.history.clone(), &rig.place, Source::Leader);
        let reading = rig.cluster.world.spawn_client(&rig.cluster.outside, consumer.clone().run());
        let reached = rig.cluster.world.run_until(3 * MINUTE, |_| consumer.position.get() >= missing);
        reached.unwrap_or_else(|_| {
            panic!("seed {seed}: the consumer reached only offset {} of {missing}", consumer.position.get())
        });
        checks::finish(&mut rig.cluster, &rig.history, &[consumer]);
        drop(reading);
    }
}

#[test]
fn leader_crashes_during_backfill_lose_no_records() {
    for seed in sample_seeds(1..=3) {
        let mut rig = Rig::new(seed);
        rig.slow_down();
        for round in 1..=2 {
            let when = format!("seed {seed}, leader {round}");
            rig.lose_leader(&when);
            let leader = rig.leader();
            rig.cluster.crash_broker(leader, Crash::Kill);
            rig.cluster.start_broker(leader);
            rig.wait_for_more(&when);
            rig.lacks_older(&when);
        }
        checks::finish(&mut rig.cluster, &rig.history, &[]);
    }
}

/// The original batch is old, and lies below the new leader's local log start offset.
#[test]
fn retry_to_leader_without_local_log_is_deduplicated() {
    let mut rig = Rig::new(4);
    let kafka = Kafka::new("again", &rig.cluster.hosts());
    let asking = async move { kafka.producer_id().await.expect("request should succeed") };
    let (id, epoch) =
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("request should complete");
    let producer = BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::new(epoch), base_sequence: Some(0) };
    let values = [Bytes::from_static(b"again:0 value")];
    let encoding = async move { producer::encode(BatchBuilder::new(Compression::None).producer(producer), &values) };
    let records =
        rig.cluster.world.block_on(&rig.cluster.outside, SECOND, encoding).expect("task should complete immediately");
    rig.history.with(&rig.place, |partition| {
        partition.writers.insert("again".to_owned(), (Some(Promise::All), 1));
    });
    let stands = rig.send(&records);
    rig.cluster.world.run_for(10 * SECOND);
    rig.slow_down();
    rig.lose_leader("after losing the first leader");
    assert!(rig.offset(EARLIEST_LOCAL) > stands, "the new leader should not have the original batch locally");
    assert_eq!(rig.send(&records), stands);
    checks::finish(&mut rig.cluster, &rig.history, &[]);
}

/// Covers R22.
#[test]
fn objects_of_lost_leader_are_kept_until_their_records_are_deleted() {
    let mut rig = Rig::new(5);
    let first = format!("/gapless/{}/", rig.cluster.brokers[rig.leader()].id);
    rig.slow_down();
    rig.lose_leader("after losing the first leader");
    let written = objects_below(&rig.cluster, &first);
    rig.cluster.world.run_for(5 * SECOND);
    assert_eq!(objects_below(&rig.cluster, &first), written, "the objects are the only copy and must be kept");
    rig.cluster.heal();
    let (kafka, place) = (Kafka::new("deleting", &rig.cluster.hosts()), rig.place.clone());
    let deleting = async move { kafka.delete_records(&place, -1).await };
    let row = rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, deleting).expect("request should complete");
    let row = row.expect("request should complete");
    assert_eq!(row.error_code, 0);
    let left = rig.cluster.world.run_until(2 * MINUTE, |_| objects_below(&rig.cluster, &first) == 0);
    left.unwrap_or_else(|_| panic!("{} of {written} objects are left", objects_below(&rig.cluster, &first)));
    assert_eq!(rig.offset(EARLIEST), row.low_watermark, "deleted records must stay deleted");
    rig.wait_for_more("after the deletion");
}

/// R21: Checkpoints describe only the logs that another broker may still take over.
#[test]
fn checkpoints_drop_deleted_partitions() {
    let settings = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let cluster = Cluster::started(6, &Shape { brokers: 1, settings, ..Shape::default() });
    let history = History::new();
    for (topic, records_max) in [("orders", u64::MAX), ("returns", 100)] {
        let kafka = Kafka::new(topic, &cluster.hosts());
        let creating = async move { kafka.create_topic(topic, 1, 1, &[("remote.wal.ack", "object")]).await };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
        let writing = Writing { records_max, ..Writing::steady(&(topic.to_owned(), 0), topic, Promise::All) };
        let kafka = Kafka::new(topic, &cluster.hosts());
        cluster.spawn_awaited(&history, producer::run(kafka, history.clone(), writing, cluster.world.random()));
    }
    // Counts the partitions for which a checkpoint has an end offset, and those for which it has log state.
    let told = || {
        let checkpoints = cluster.bucket.keys().into_iter().filter(|key| key.as_str().contains("/checkpoint-"));
        let says = checkpoints.filter_map(|key| decode(&cluster.bucket.object(&key)?));
        says.map(|says| (says.last.len(), says.logs.len())).max()
    };
    cluster.world.run_for(20 * SECOND);
    assert_eq!(told(), Some((2, 2)));
    let kafka = Kafka::new("deleting", &cluster.hosts());
    let deleting = async move { kafka.delete_topic("returns").await };
    cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("topic deletion timed out");
    cluster.world.run_for(10 * SECOND);
    assert_eq!(told(), Some((1, 1)));
}
