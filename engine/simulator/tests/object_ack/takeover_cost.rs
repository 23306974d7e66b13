//! The GETs and the pause of a takeover do not grow with the numbers of partitions, producers, shards or brokers (R21).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::sync::join::join_all;
use sakia_io::{now, sleep};
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::list_offsets::EARLIEST_LOCAL;
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use sakia_remote::cost::Verb;
use sakia_remote::wal::object_ack::stream_checkpoint;
use usize_cast::IntoUsize;

use super::missing_objects::{self, objects};
use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::client::{KafkaClient, ProduceParams, REQUEST_TIMEOUT};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::workloads::producer::encode;

const TOPIC: &str = "orders";
const FENCED_BROKERS: &str = "kafka_controller_kafkacontroller_fencedbrokercount";

/// The first broker has the only replica of every partition, and is killed after `requests` produce requests. Each of
/// them has a batch for every partition, and idempotent producers take turns to send them.
#[derive(Clone, Copy, Debug)]
struct Load {
    brokers: usize,
    shards: usize,
    partitions: i32,
    producers: usize,
    requests: usize,
    value_bytes: usize,
    /// This many partitions have no state in the checkpoints, and have to replay all their records.
    missing_states: i32,
    /// The download memory, of which recovery caches three quarters.
    download_bytes: usize,
}

const SMALL_BATCHES: Load = Load {
    brokers: 3,
    shards: 2,
    partitions: 60,
    producers: 20,
    requests: 670,
    value_bytes: 20,
    missing_states: 0,
    download_bytes: 20 << 20,
};

#[derive(Debug)]
struct Cost {
    /// The time from the fencing until every partition has responded to a write.
    pause: Duration,
    /// That time for the last partition alone.
    last_partition_pause: Duration,
    /// The GETs of all brokers until every log is complete, per 100 objects.
    gets_percent: usize,
}

fn value(load: Load, partition: i32, request: usize) -> Bytes {
    format!("p{partition}:{request} {}", "x".repeat(load.value_bytes)).into()
}

/// Returns the number of the oldest request that a producer with five requests in flight could retry.
fn oldest_retry(load: Load) -> usize {
    load.requests.saturating_sub(5 * load.producers)
}

/// Sends the requests one after the other. Returns the batches of the [`oldest_retry`].
async fn write(kafka: Rc<KafkaClient>, load: Load) -> Vec<Bytes> {
    let mut producers = Vec::new();
    while producers.len() < load.producers {
        producers.extend(kafka.producer_id().await.ok());
    }
    let (topic_id, view) = kafka.partition(TOPIC, 0).await.expect("the topic exists");
    let leader = kafka.peer(view.leader.expect("the partition has a leader")).expect("the broker is known");
    let mut retried = Vec::new();
    for number in 0..load.requests {
        let (id, epoch) = producers[number % load.producers];
        let base_sequence = i32::try_from(number / load.producers).ok();
        let producer = BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::new(epoch), base_sequence };
        let batch =
            |index| encode(BatchBuilder::new(Compression::None).producer(producer), &[value(load, index, number)]);
        let batches: Vec<Bytes> = (0..load.partitions).map(batch).collect();
        if number == oldest_retry(load) {
            retried.clone_from(&batches);
        }
        let data =
            (0..).zip(&batches).map(|(index, batch)| PartitionProduceData { index, records: Some(batch.clone()) });
        let topic = TopicProduceData { name: TOPIC.to_owned(), topic_id, partition_data: data.collect() };
        let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 3000, topic_data: vec![topic] };
        let response = leader.call(&request, 13, REQUEST_TIMEOUT).await.expect("the leader responds");
        assert!(response.responses[0].partition_responses.iter().all(|entry| entry.error_code == 0), "{response:?}");
    }
    retried
}

/// Sends a batch again until a leader acknowledges it, and returns its offset and the time that this took.
async fn retry(kafka: &KafkaClient, partition: i32, records: &Bytes) -> (i64, Duration) {
    let started_at = now();
    loop {
        if let Ok((id, view)) = kafka.partition(TOPIC, partition.unsigned_abs().into_usize()).await
            && let Some(leader) = view.leader
            && let Ok(entry) =
                kafka.produce(leader, ProduceParams { topic: TOPIC, id, partition, acks: -1, records }).await
            && entry.error_code == 0
        {
            return (entry.base_offset, now() - started_at);
        }
        sleep(SECOND / 10).await;
        let _ = kafka.refresh(&[TOPIC]).await;
    }
}

/// Runs a takeover from a bucket with a latency of 25 ms, and checks that it keeps all records and producer state.
fn take_over(load: Load) -> Cost {
    let configs = vec![
        ("memory.budget.bytes", "128MiB".to_owned()),
        ("pool.client.state", "67108864".to_owned()),
        ("pool.wal.download", load.download_bytes.to_string()),
    ];
    let spec = ClusterSpec { brokers: load.brokers, shards: load.shards, configs, ..ClusterSpec::default() };
    let mut cluster = Cluster::started(1, &spec);
    let replicas = (0..load.partitions).map(|_| vec![1]).collect();
    cluster.with_client("admin", async move |kafka| {
        kafka.create_assigned_topic(TOPIC, replicas, &[("remote.wal.ack", "object")]).await
    });
    let partitions: Vec<TopicPartition> = (0..load.partitions).map(|index| (TOPIC.to_owned(), index)).collect();
    checks::high_watermarks(&cluster, &partitions);
    let writing = write(KafkaClient::new("producer", &cluster.hosts()), load);
    let retried = cluster.run_client(5 * MINUTE, writing).expect("writes timed out");

    cluster.crash_broker(0, Crash::Kill);
    let bucket = cluster.bucket.clone();
    let removing_states = async move {
        for key in bucket.keys() {
            let Some(mut checkpoint) = bucket.object(&key).and_then(|bytes| stream_checkpoint::decode(&bytes)) else {
                continue;
            };
            checkpoint.logs.retain(|log, _| log.partition.get() >= load.missing_states);
            bucket.overwrite(&key, stream_checkpoint::encode(&checkpoint));
        }
    };
    cluster.run_client(SECOND, removing_states).expect("the task does not wait");
    cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(20));
    let object_count = objects(&cluster).len();
    let gets_before = cluster.bucket.ledger().attempts(Verb::Get);
    assert!(cluster.poll_until(MINUTE, || cluster.controllers[0].metric(FENCED_BROKERS, "") == 1));
    let fenced_at = cluster.world.now();
    let kafka = KafkaClient::new("retrying", &cluster.hosts()[1..]);
    let retrying = async move { join_all((0..).zip(&retried).map(|(index, batch)| retry(&kafka, index, batch))).await };
    let offsets = cluster.run_client(5 * MINUTE, retrying).expect("no takeover");
    let pause = cluster.world.now() - fenced_at;
    let original = i64::try_from(oldest_retry(load)).expect("the offset is small");
    assert!(offsets.iter().all(|(offset, _)| *offset == original), "a retry was appended: {offsets:?}");

    while checks::list_offsets(&cluster, &partitions, EARLIEST_LOCAL).values().any(|offset| *offset > 0) {
        assert!(cluster.world.now() - fenced_at < 5 * MINUTE, "the backfill has not finished");
        cluster.world.run_for(SECOND);
    }
    let gets = (cluster.bucket.ledger().attempts(Verb::Get) - gets_before).into_usize();
    for tp in &partitions {
        let log = cluster.brokers[1..].iter().find_map(|node| checks::read_replica_log(node, tp));
        let expected: BTreeMap<i64, Bytes> = (0..).zip((0..load.requests).map(|n| value(load, tp.1, n))).collect();
        assert!(log.is_some_and(|log| log.values == expected), "{tp:?} has other records");
    }
    let cost =
        Cost { pause, last_partition_pause: offsets[offsets.len() - 1].1, gets_percent: 100 * gets / object_count };
    println!("{load:?}: {object_count} objects, {cost:?}");
    cost
}

#[test]
fn partitions_of_all_shards_share_one_get_per_object() {
    let cost = take_over(Load { brokers: 2, partitions: 12, requests: 400, ..SMALL_BATCHES });
    assert!(cost.pause < SECOND && cost.gets_percent <= 115, "{cost:?}");
}

#[test]
fn takeover_finds_the_producers_of_a_log_that_the_checkpoints_omit() {
    take_over(Load { brokers: 2, partitions: 2, producers: 300, requests: 300, missing_states: 1, ..SMALL_BATCHES });
}

/// The new leader has a log, so one GET locates the slices of an object and another one downloads them.
#[test]
fn gets_do_not_grow_with_the_number_of_leaderships_that_a_replica_has_missed() {
    let mut cluster = Cluster::started(1, &ClusterSpec { brokers: 3, ..ClusterSpec::default() });
    let kafka = KafkaClient::new("admin", &cluster.hosts());
    let creating =
        async move { kafka.create_assigned_topic(TOPIC, vec![vec![1, 2, 3]], &[("remote.wal.ack", "object")]).await };
    cluster.run_client(MINUTE, creating).expect("topic creation timed out");
    let partitions = [(TOPIC.to_owned(), 0)];
    missing_objects::write(&cluster, &partitions[0], "first", 100);
    cluster.stop_broker(2);
    for (round, replicas) in [[2, 1, 3], [1, 2, 3]].into_iter().cycle().take(10).enumerate() {
        let kafka = KafkaClient::new("admin", &cluster.hosts()[..2]);
        let tp = partitions[0].clone();
        let electing = async move {
            kafka.reassign(&tp, Some(replicas.to_vec())).await;
            kafka.elect_preferred().await.expect("the controller responds");
        };
        cluster.run_client(MINUTE, electing).expect("the election timed out");
        missing_objects::write(&cluster, &partitions[0], &format!("w{round}"), 100);
        assert_eq!(cluster.brokers[checks::leader_of(&cluster, &partitions[0])].id, replicas[0]);
    }
    let acknowledged = checks::high_watermarks(&cluster, &partitions);

    cluster.crash_broker(0, Crash::Kill);
    cluster.crash_broker(1, Crash::Kill);
    assert!(cluster.poll_until(MINUTE, || cluster.controllers[0].metric(FENCED_BROKERS, "") == 3));
    cluster.request_checker.reset();
    cluster.start_broker(2);
    assert_eq!(checks::high_watermarks(&cluster, &partitions), acknowledged);
    cluster.request_checker.check();
}

#[test]
#[ignore = "slow"]
fn takeover_of_sixty_busy_partitions_is_quick_and_cheap() {
    let cost = take_over(SMALL_BATCHES);
    assert!(cost.pause < 2 * SECOND && cost.gets_percent <= 230, "{cost:?}");
}

/// The pool has its default share of the smallest budget.
#[test]
#[ignore = "slow"]
fn takeover_with_the_smallest_default_cache_is_quick_and_cheap() {
    let cost = take_over(Load { value_bytes: 1000, download_bytes: (128 << 20) / 20, ..SMALL_BATCHES });
    assert!(cost.pause < 3 * SECOND && cost.gets_percent <= 300, "{cost:?}");
}

#[test]
#[ignore = "slow"]
fn gets_do_not_grow_with_the_number_of_brokers() {
    let cost = take_over(Load { brokers: 7, partitions: 12, requests: 400, ..SMALL_BATCHES });
    assert!(cost.pause < 2 * SECOND && cost.gets_percent <= 230, "{cost:?}");
}

/// The state of each log has 270 KiB, and all of them have 4.2 MiB.
#[test]
#[ignore = "slow"]
fn pause_does_not_grow_with_the_number_of_producers() {
    let cost = take_over(Load { brokers: 2, partitions: 16, producers: 6000, requests: 6000, ..SMALL_BATCHES });
    assert!(cost.pause < 2 * SECOND && cost.gets_percent <= 115, "{cost:?}");
}

#[test]
#[ignore = "slow"]
fn backfill_that_exceeds_the_cache_reads_each_object_once() {
    let cost = take_over(Load { brokers: 2, partitions: 20, requests: 1500, value_bytes: 2000, ..SMALL_BATCHES });
    assert!(cost.pause < 2 * SECOND && cost.gets_percent <= 115, "{cost:?}");
}

/// One GET locates the slices of an object that does not fit into the cache, and another one downloads them.
#[test]
#[ignore = "slow"]
fn replay_that_exceeds_the_cache_reads_each_object_twice() {
    let load = Load { brokers: 2, partitions: 20, requests: 1500, value_bytes: 1000, ..SMALL_BATCHES };
    let cost = take_over(Load { missing_states: 20, ..load });
    assert!(cost.pause < 3 * SECOND && cost.gets_percent <= 200, "{cost:?}");
}

#[test]
#[ignore = "slow"]
fn long_replay_does_not_delay_the_other_partitions() {
    let cost = take_over(Load { brokers: 2, partitions: 3, requests: 4000, missing_states: 1, ..SMALL_BATCHES });
    assert!(cost.last_partition_pause < SECOND && cost.pause > 3 * SECOND / 2, "{cost:?}");
}
