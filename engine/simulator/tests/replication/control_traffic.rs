//! Measures the replication traffic between brokers other than record bytes.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{now, sleep_until};
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::harness::client::{KafkaClient, check_error_code};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer;

const PARTITIONS: i32 = 1000;
/// The topic that [`write_all`] produces to.
pub const TOPIC: &str = "busy";
/// The combiner's upload interval, so that each object holds about one batch of every partition.
const PRODUCE_INTERVAL: Duration = Duration::from_millis(10);
/// A value that results in a 300-byte batch.
const VALUE: [u8; 230] = [7; 230];

/// Produces one batch per `interval` to each partition that `leader` leads, until the task is dropped.
pub async fn write_all(kafka: Rc<KafkaClient>, leader: i32, interval: Duration) {
    kafka.refresh(&[TOPIC]).await.expect("request should succeed");
    let topic = kafka.topic(TOPIC).expect("metadata should be available");
    let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(&VALUE)]);
    assert_eq!(records.len(), 300);
    let led = (0..).zip(&topic.partitions).filter(|(_, view)| view.leader == Some(leader));
    let partition_data = led.map(|(index, _)| PartitionProduceData { index, records: Some(records.clone()) }).collect();
    let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), topic_id: topic.id, partition_data }];
    let request = ProduceRequest { transactional_id: None, acks: 1, timeout_ms: 1500, topic_data };
    let mut at = now();
    loop {
        let response =
            kafka.peer(leader).expect("metadata should be available").call(&request, 13, Duration::from_secs(3)).await;
        for row in &response.expect("request should succeed").responses[0].partition_responses {
            check_error_code(row.error_code).expect("the broker should still be the leader");
        }
        at = at + interval;
        sleep_until(at).await;
    }
}

#[test]
#[ignore = "slow"]
fn control_bytes_of_a_thousand_active_partitions_are_below_two_percent() {
    // Every partition is active, so all log tails must fit in memory.
    let configs = vec![("pool.tail", (512 << 20).to_string())];
    let cluster = Cluster::started(51, &ClusterSpec { configs, ..ClusterSpec::default() });
    let kafka = KafkaClient::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic(TOPIC, PARTITIONS, 2, &[]).await };
    let created = cluster.run_client(Duration::from_secs(60), creating);
    created.expect("topic creation timed out");
    let led = || cluster.metric("kafka_server_replicamanager_leadercount", "");
    let all_led = cluster.poll_until(Duration::from_secs(60), || led() >= u64::from(PARTITIONS.unsigned_abs()));
    assert!(all_led, "every partition should have a leader");
    for node in &cluster.brokers {
        let kafka = KafkaClient::new("writer", &cluster.hosts());
        cluster.world.spawn_client(&cluster.client_machine, write_all(kafka, node.id, PRODUCE_INTERVAL));
    }
    cluster.world.run_for(Duration::from_millis(100));
    let sent = || {
        [
            cluster.metric("sakia_replication_control_bytes_out_total", ""),
            cluster.metric("kafka_server_remote_wal_fetch_bytes_total", TOPIC),
            cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", TOPIC),
            cluster.metric("kafka_network_requestmetrics_requests_total", "\"Fetch\""),
            cluster.metric("sakia_wal_objects_total", ""),
        ]
    };
    let before = sent();
    cluster.world.run_for(Duration::from_millis(400));
    let after = sent();
    let [control, records, bytes, fetches, objects] = std::array::from_fn(|index| after[index] - before[index]);
    println!("{control} control bytes for {records} record bytes, {fetches} fetches for {objects} objects");
    assert!(records > 10_000_000, "only {records} record bytes were replicated");
    assert_eq!(bytes, 0, "followers should replicate through the remote WAL");
    assert!(control * 50 <= records, "{control} control bytes for {records} record bytes");
}

#[test]
fn follower_that_keeps_up_directly_needs_one_fetch_per_request() {
    let cluster = Cluster::started(52, &ClusterSpec::default());
    cluster.create_topic(TOPIC, 12, 2, &[("remote.wal.storage.enable", "false")]);
    cluster.world.run_for(Duration::from_secs(2));
    // Each request arrives before the leader would send the new high watermark by itself.
    let kafka = KafkaClient::new("writer", &cluster.hosts());
    let writing = write_all(kafka, cluster.brokers[0].id, Duration::from_millis(4));
    cluster.world.spawn_client(&cluster.client_machine, writing);
    cluster.world.run_for(Duration::from_secs(1));
    let requests = |name| cluster.metric("kafka_network_requestmetrics_requests_total", name);
    let before = ["Produce", "FetchFollower"].map(requests);
    cluster.world.run_for(Duration::from_secs(1));
    let produced = requests("Produce") - before[0];
    let fetches = requests("FetchFollower") - before[1];
    let followers = u64::try_from(cluster.brokers.len() - 1).unwrap();
    println!("{fetches} fetches of {followers} followers for {produced} requests");
    assert!(produced > 200 && fetches * 4 < produced * followers * 5);
}
