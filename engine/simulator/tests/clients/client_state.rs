//! Produce and Fetch requests with many entries stay within their memory pools and do not harm other clients.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Stream, TaskPriority, now, sleep, spawn};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression};
use sakia_protocol::header::{RequestHeader, encode_request};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use sakia_protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};

use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::encode;

const TIMEOUT: Duration = Duration::from_mins(5);

/// Starts two brokers with the topics `flooded` and `quiet`, which broker 1 leads and broker 2 follows.
fn start(key: &'static str, value: &str) -> Cluster {
    let configs = vec![(key, value.to_owned())];
    let cluster = Cluster::started(35, &ClusterSpec { brokers: 2, shards: 1, configs, ..ClusterSpec::default() });
    run(&cluster, async |kafka| {
        for topic in ["flooded", "quiet"] {
            kafka.create_assigned_topic(topic, vec![vec![1, 2]], &[]).await;
            kafka.send(topic, &plain_batch(1)).await;
        }
    });
    cluster
}

fn run<T: 'static>(cluster: &Cluster, client: impl AsyncFnOnce(Rc<KafkaClient>) -> T + 'static) -> T {
    let kafka = KafkaClient::new("client", &cluster.hosts());
    let client = async move {
        let _ = kafka.refresh(&[]).await;
        client(kafka).await
    };
    cluster.run_client(TIMEOUT, client).expect("the client timed out")
}

fn pool_bytes(cluster: &Cluster, broker: usize, pool: &str) -> u64 {
    cluster.brokers[broker].metric("sakia_shard_memory_bytes", &format!("\"{pool}\""))
}

fn plain_batch(bytes: usize) -> Bytes {
    encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![b'v'; bytes])])
}

fn builder(id: i64, sequence: i32) -> BatchBuilder {
    let producer =
        BatchProducer { id: ProducerId::new(id), epoch: ProducerEpoch::new(0), base_sequence: Some(sequence) };
    BatchBuilder::new(Compression::None).producer(producer)
}

fn batch(id: i64, sequence: i32) -> Bytes {
    encode(builder(id, sequence), &[Bytes::from_static(b"v")])
}

/// Sends all batches to partition 0 in one request.
async fn produce(
    kafka: &KafkaClient,
    topic: &str,
    batches: impl IntoIterator<Item = Bytes>,
) -> Vec<PartitionProduceResponse> {
    let entry = |records| PartitionProduceData { index: 0, records: Some(records) };
    let partition_data = batches.into_iter().map(entry).collect();
    let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data, ..Default::default() }];
    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data };
    let response =
        kafka.peer(1).expect("broker 1 is known").call(&request, 9, TIMEOUT).await.expect("request should complete");
    response.responses.into_iter().flat_map(|topic| topic.partition_responses).collect()
}

#[test]
fn produce_request_that_is_dispatched_in_parts_keeps_its_order_and_is_rejected_as_a_whole() {
    let cluster = start("pool.handler", "1048576");
    run(&cluster, async |kafka| {
        let transactional = encode(builder(2, 0).transactional(), &[Bytes::from_static(b"v")]);
        let batches = || (0..2000).map(|sequence| batch(1, sequence));
        let entries = produce(&kafka, "flooded", batches().chain([transactional])).await;
        assert!(entries.iter().all(|entry| entry.error_code == ErrorCode::TransactionalIdAuthorizationFailed.code()));
        let entries = produce(&kafka, "flooded", [plain_batch(1)].into_iter().chain(batches())).await;
        assert!(entries.iter().map(|entry| entry.base_offset).eq(1..2002));

        let entries = produce(&kafka, "flooded", vec![Bytes::from_static(&[0; 20]); 5000]).await;
        assert!(entries.iter().all(|entry| entry.error_code != 0 && entry.error_code == entries[0].error_code));
        assert!(entries[0].error_message.is_some() && entries[4999].error_message.is_none());
    });
}

fn topic(name: &str, partitions: impl IntoIterator<Item = i32>, fetch_offset: i64) -> FetchTopic {
    let entry =
        |partition| FetchPartition { partition, fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() };
    FetchTopic { topic: name.to_owned(), partitions: partitions.into_iter().map(entry).collect(), ..Default::default() }
}

fn waiting_fetch(topics: Vec<FetchTopic>) -> FetchRequest {
    FetchRequest { max_wait_ms: 60_000, min_bytes: 1, session_epoch: 0, topics, ..Default::default() }
}

async fn fetch(kafka: &KafkaClient, request: &FetchRequest) -> FetchResponse {
    kafka.peer(1).expect("broker 1 is known").call(request, 11, TIMEOUT).await.expect("request should complete")
}

#[test]
fn fetch_with_many_unknown_partitions_waits_but_gets_no_session() {
    let cluster = start("pool.handler", "1048576");
    run(&cluster, async |kafka| {
        let cases = [
            (vec![topic("missing", 0..5000, 0)], 5000),
            (vec![topic("flooded", 1..5001, 0)], 5000),
            (vec![topic("missing", vec![7; 5000], 0)], 1),
            ((0..2000).map(|number| topic(&format!("missing-{number}"), 0..1, 0)).collect(), 2000),
            (vec![topic(&"x".repeat(30_000), 0..100, 0)], 100),
        ];
        for (mut topics, unknown) in cases {
            topics.push(topic("quiet", 0..1, 1));
            let sent_at = now();
            let response = fetch(&kafka, &FetchRequest { max_wait_ms: 2000, ..waiting_fetch(topics) }).await;
            assert!(now() - sent_at >= 2 * SECOND && response.session_id == 0);
            let entries: Vec<_> = response.responses.iter().flat_map(|topic| &topic.partitions).collect();
            assert_eq!((entries[0].error_code, entries[0].high_watermark, entries.len()), (0, 1, unknown + 1));
            assert!(entries[1..].iter().all(|entry| entry.error_code == ErrorCode::UnknownTopicOrPartition.code()));
        }

        let session_id = fetch(&kafka, &waiting_fetch(vec![topic("quiet", 0..1, 0)])).await.session_id;
        let growing =
            FetchRequest { session_id, session_epoch: 1, ..waiting_fetch(vec![topic("missing", 0..5000, 0)]) };
        assert_eq!(fetch(&kafka, &growing).await.error_code, ErrorCode::FetchSessionIdNotFound.code());
    });
}

#[test]
fn waiting_fetch_responds_early_only_if_others_need_its_memory() {
    let cluster = start("pool.handler", "1048576");
    let request = || waiting_fetch(vec![topic("quiet", 0..1, 1), topic("missing", 0..1000, 0)]);
    let timed_fetch = async move |kafka: Rc<KafkaClient>| {
        kafka.refresh(&[]).await.expect("metadata should be available");
        let sent_at = now();
        fetch(&kafka, &request()).await;
        now() - sent_at
    };
    assert!(run(&cluster, timed_fetch) >= 60 * SECOND);
    let kafkas: Vec<_> = (0..12).map(|_| KafkaClient::new("consumer", &cluster.hosts())).collect();
    let waits = run(&cluster, async move |_| {
        let start = |kafka| spawn(TaskPriority::Foreground, async move { timed_fetch(kafka).await });
        let mut waits = Vec::new();
        for task in kafkas.into_iter().map(start).collect::<Vec<_>>() {
            waits.push(task.await);
        }
        waits
    });
    let long_waits = waits.iter().filter(|wait| **wait > 10 * SECOND).count();
    assert!((1..=2).contains(&long_waits), "{waits:?}");
}

#[test]
fn consumers_that_do_not_read_cannot_each_hold_a_batch() {
    let cluster = start("pool.response", "2097152");
    let streams = run(&cluster, async |kafka| {
        let address = kafka.peer(1).unwrap().address().clone();
        kafka.send("flooded", &plain_batch(900_000)).await;
        let header = RequestHeader { api_key: ApiKey::Fetch, api_version: 11, correlation_id: 1, client_id: None };
        let request =
            FetchRequest { max_wait_ms: 0, session_epoch: -1, ..waiting_fetch(vec![topic("flooded", 0..1, 1)]) };
        let frame = encode_request(&header, &request).unwrap();
        let mut streams = Vec::new();
        for _ in 0..30 {
            let stream = Stream::connect(&address.host, address.port).await.expect("the broker is up");
            stream.send(frame.repeat(8).into()).await.expect("the requests should be sent");
            streams.push(stream);
        }
        sleep(3 * SECOND).await;
        let response =
            fetch(&kafka, &FetchRequest { max_wait_ms: 100, ..waiting_fetch(vec![topic("quiet", 0..1, 0)]) }).await;
        assert!(response.responses[0].partitions[0].records.as_ref().is_some_and(|records| !records.is_empty()));
        streams
    });
    let bytes = pool_bytes(&cluster, 0, "responses");
    assert!((2 << 20..4 << 20).contains(&bytes), "{bytes} bytes");
    drop(streams);
}

#[test]
fn slow_consumers_are_closed_early_only_if_they_overdraw_the_response_memory() {
    // Each response holds 900 KB of the 2 MiB.
    for (clients, is_overdrawn) in [(3, false), (8, true)] {
        let cluster = start("pool.response", "2097152");
        let streams = run(&cluster, async move |kafka| {
            let address = kafka.peer(1).unwrap().address().clone();
            kafka.send("flooded", &plain_batch(900_000)).await;
            let header = RequestHeader { api_key: ApiKey::Fetch, api_version: 11, correlation_id: 1, client_id: None };
            let request =
                FetchRequest { max_wait_ms: 0, session_epoch: -1, ..waiting_fetch(vec![topic("flooded", 0..1, 1)]) };
            let frame = encode_request(&header, &request).unwrap();
            let mut streams = Vec::new();
            for _ in 0..clients {
                let stream = Stream::connect(&address.host, address.port).await.expect("the broker is up");
                stream.send(frame.repeat(8).into()).await.expect("the requests should be sent");
                streams.push(stream);
                sleep(SECOND / 10).await;
            }
            let has_records = async || {
                let response = fetch(&kafka, &request).await;
                response.responses[0].partitions[0].records.as_ref().is_some_and(|records| !records.is_empty())
            };
            assert_eq!(has_records().await, !is_overdrawn);
            sleep(12 * SECOND).await;
            assert!(has_records().await);
            streams
        });
        let usage: f64 = cluster.brokers[0].parsed_metric("sakia_limit_usage_ratio", "memory.budget.bytes (responses)");
        assert_eq!(usage >= 1.0, is_overdrawn);
        assert!(pool_bytes(&cluster, 0, "responses") > 2 << 20, "the other slow consumers should stay connected");
        drop(streams);
    }
}
