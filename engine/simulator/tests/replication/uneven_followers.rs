//! A leader is lost while its followers have different log end offsets. This is the example from KIP-1176, under
//! Kafka's replication rules.
//!
//! The tests hold a follower back by disconnecting it from the leader. A bucket fault would not work, because
//! replication falls back to direct mode (R12).

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::encode;

const TIMEOUT: Duration = Duration::from_secs(30);

struct Fixture {
    cluster: Cluster,
    tp: TopicPartition,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        // Keep lagging replicas in the ISR.
        let configs = vec![("replica.lag.time.max.ms", "60000".to_owned())];
        let cluster = Cluster::started(seed, &ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() });
        let tp: TopicPartition = ("uneven".to_owned(), 0);
        let kafka = KafkaClient::new("admin", &cluster.hosts());
        let creating = async move { kafka.create_topic("uneven", 1, 3, &[]).await };
        cluster.run_client(TIMEOUT, creating).expect("topic creation timed out");
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        Self { cluster, tp }
    }

    /// Returns the broker indexes in assignment order, with the leader first.
    fn brokers(&self) -> [usize; 3] {
        let kafka = KafkaClient::new("asking", &self.cluster.hosts());
        let topic = self.tp.0.clone();
        let request = async move { kafka.partition(&topic, 0).await.expect("metadata should be available").1 };
        let view = self.cluster.run_client(TIMEOUT, request).expect("request should complete");
        assert_eq!(view.leader, Some(view.replicas[0]));
        let number = |id: i32| {
            self.cluster.brokers.iter().position(|node| node.id == id).expect("broker should belong to the cluster")
        };
        [0, 1, 2].map(|position| number(view.replicas[position]))
    }

    /// Produces one acks=1 record per offset, and asserts that it is assigned that offset.
    fn write(&self, writer: &'static str, offsets: Range<i64>) {
        let kafka = KafkaClient::new(writer, &self.cluster.hosts());
        let topic = self.tp.0.clone();
        let writing = async move {
            // The first bootstrap host may be the broker that has crashed.
            while kafka.refresh(&[&topic]).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
            for offset in offsets {
                let records = encode(BatchBuilder::new(Compression::None), &[value(writer, offset)]);
                let (id, view) = kafka.partition(&topic, 0).await.expect("metadata should be available");
                let batch = ProduceParams { topic: &topic, id, partition: 0, acks: 1, records: &records };
                let response = kafka
                    .produce(view.leader.expect("partition should have a leader"), batch)
                    .await
                    .expect("request should complete");
                assert_eq!(
                    (ErrorCode::from_wire(response.error_code), response.base_offset),
                    (ErrorCode::None, offset)
                );
            }
        };
        self.cluster.run_client(TIMEOUT, writing).expect("all records should be acknowledged");
    }

    fn wait_for_end(&self, broker: usize, end: i64) {
        let node = &self.cluster.brokers[broker];
        let has_reached = |_: &_| checks::read_replica_log(node, &self.tp).is_some_and(|replica| replica.end == end);
        let waited = self.cluster.world.run_until(TIMEOUT, has_reached);
        waited.unwrap_or_else(|stalled| panic!("the log of broker {} does not end at {end}: {stalled}", node.id));
    }

    fn disconnect(&self, one: usize, other: usize) {
        let machine = |number: usize| self.cluster.brokers[number].machine.clone();
        self.cluster.world.network().partition(&machine(one), &machine(other));
    }

    /// Waits for a leader other than `before` and returns its index.
    fn next_leader(&self, before: usize) -> usize {
        let kafka = KafkaClient::new("waiting", &self.cluster.hosts());
        let topic = self.tp.0.clone();
        let before = self.cluster.brokers[before].id;
        let waiting = async move {
            loop {
                let _ = kafka.refresh(&[&topic]).await;
                let leader = kafka.topic(&topic).and_then(|topic| topic.partitions[0].leader);
                if let Some(leader) = leader.filter(|leader| *leader != before) {
                    return leader;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        let id = self.cluster.run_client(TIMEOUT, waiting).expect("another broker should become leader");
        self.cluster.brokers.iter().position(|node| node.id == id).expect("broker should belong to the cluster")
    }
}

fn value(writer: &str, offset: i64) -> Bytes {
    Bytes::from(format!("{writer}:{offset}"))
}

/// Kills a leader whose log ends at 10, while one follower ends at 7 and the other at 5. The elected follower does not
/// truncate, whatever the high watermark was, and all other replicas converge on its log.
fn lose_the_leader(seed: u64, elected_end: i64) {
    let mut fixture = Fixture::new(seed);
    let [leader, elected, other] = fixture.brokers();
    let (short, long) = if elected_end == 5 { (elected, other) } else { (other, elected) };
    fixture.write("old", 0..5);
    fixture.wait_for_end(short, 5);
    fixture.wait_for_end(long, 5);
    fixture.disconnect(leader, short);
    fixture.write("old", 5..7);
    fixture.wait_for_end(long, 7);
    fixture.disconnect(leader, long);
    fixture.write("old", 7..10);
    fixture.wait_for_end(leader, 10);
    fixture.cluster.crash_broker(leader, Crash::Kill);
    assert_eq!(fixture.next_leader(leader), elected, "the first ISR member in assignment order should be elected");
    fixture.wait_for_end(other, elected_end);
    fixture.cluster.world.network().heal_all();
    let end = elected_end + 3;
    fixture.write("new", elected_end..end);
    fixture.cluster.start_broker(leader);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    let writer = |offset| if offset < elected_end { "old" } else { "new" };
    let expected: Vec<Bytes> = (0..end).map(|offset| value(writer(offset), offset)).collect();
    for broker in [leader, elected, other] {
        fixture.wait_for_end(broker, end);
        let replica =
            checks::read_replica_log(&fixture.cluster.brokers[broker], &fixture.tp).expect("replica should have a log");
        assert_eq!(replica.values.into_values().collect::<Vec<_>>(), expected, "broker {broker}");
    }
    let kafka = KafkaClient::new("asking", &fixture.cluster.hosts());
    let request = async move { kafka.committed_log("uneven", 0).await.expect("leader should respond") };
    let log = fixture.cluster.run_client(TIMEOUT, request).expect("request should complete");
    let ends: Vec<i64> = log.epochs.iter().map(|(_, end)| end.get()).collect();
    assert!(
        ends.starts_with(&[elected_end]) && ends.ends_with(&[end]),
        "the old leader epoch should end at {elected_end}, followed by a new one: {log:?}"
    );
}

#[test]
fn remote_wal_2_replicas_truncate_to_elected_followers_log() {
    lose_the_leader(51, 5);
}

/// KIP-1176 discards the records above the high watermark. A Kafka leader keeps them and replicates them to the other
/// follower.
#[test]
fn remote_wal_2_elected_follower_keeps_records_above_high_watermark() {
    lose_the_leader(52, 7);
}
