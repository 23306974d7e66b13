//! Requests that are large enough to yield, and to be decoded and encoded on the blocking pool.

use std::time::Duration;

use sakia_io::{Stream, TaskPriority, now, sleep, spawn};
use sakia_network::peer::PeerClient;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::header::{RequestHeader, encode_request};
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use sakia_protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest};

use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::security::authorization::run;

const TOPIC: &str = "orders";
const TIMEOUT: Duration = Duration::from_secs(30);
const COUNT: i32 = 6000;
const UNKNOWN: i16 = ErrorCode::UnknownTopicOrPartition.code();

fn start() -> Cluster {
    let configs = [("socket.request.max.elements", "10000"), ("pool.handler", "1048576")];
    let configs = configs.into_iter().map(|(key, value)| (key, value.to_owned())).collect();
    let mut cluster = Cluster::new(35, &ClusterSpec { brokers: 1, shards: 2, configs, ..ClusterSpec::default() });
    cluster.start_missing();
    run(&cluster, async |admin| admin.create_topic(TOPIC, 2, 1, &[]).await);
    cluster.world.run_for(Duration::from_secs(2));
    cluster
}

async fn call<R: Request>(peer: &PeerClient, request: &R, version: i16) -> R::Response {
    peer.call(request, version, TIMEOUT).await.expect("the broker should respond")
}

/// Checks the indexes and error codes of a response to a request for the first `COUNT` partitions.
fn check_partitions(entries: impl Iterator<Item = (i32, i16)>) {
    assert!(entries.eq((0..COUNT).map(|index| (index, if index < 2 { 0 } else { UNKNOWN }))));
}

#[test]
fn responses_are_complete_and_in_order_and_their_memory_is_released() {
    let cluster = start();
    run(&cluster, async |admin| {
        let peer = admin.any_peer();
        let entry = |partition_index| ListOffsetsPartition { partition_index, timestamp: LATEST, ..Default::default() };
        let topics = vec![ListOffsetsTopic { name: TOPIC.to_owned(), partitions: (0..COUNT).map(entry).collect() }];
        let listed = call(&peer, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 7).await;
        check_partitions(listed.topics[0].partitions.iter().map(|it| (it.partition_index, it.error_code)));

        let entry = |partition_index| DeleteRecordsPartition { partition_index, offset: 0 };
        let topics = vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions: (0..COUNT).map(entry).collect() }];
        let deleted = call(&peer, &DeleteRecordsRequest { topics, timeout_ms: 10_000 }, 2).await;
        check_partitions(deleted.topics[0].partitions.iter().map(|it| (it.partition_index, it.error_code)));

        let topics = Some(vec![DescribableLogDirTopic { topic: TOPIC.to_owned(), partitions: (1..COUNT).collect() }]);
        let dirs = call(&peer, &DescribeLogDirsRequest { topics }, 4).await.results;
        let logs = dirs.iter().flat_map(|dir| &dir.topics).flat_map(|topic| &topic.partitions);
        assert_eq!(logs.map(|log| log.partition_index).collect::<Vec<_>>(), [1]);

        let keys = (0..COUNT).map(|number| number.to_string()).chain(["retention.ms".to_owned()]);
        let resource_name = TOPIC.to_owned();
        let configuration_keys = Some(keys.collect());
        let resources = vec![DescribeConfigsResource { resource_type: 2, resource_name, configuration_keys }];
        let results = call(&peer, &DescribeConfigsRequest { resources, ..Default::default() }, 4).await.results;
        assert_eq!(results[0].configs.iter().map(|config| config.name.as_str()).collect::<Vec<_>>(), ["retention.ms"]);
    });
    cluster.world.run_for(Duration::from_secs(2));
    assert_eq!(cluster.metric("sakia_shard_memory_bytes", "pool=\"handlers\""), 0);
    let errors = "request=\"ListOffsets\",error=\"UNKNOWN_TOPIC_OR_PARTITION\"";
    assert_eq!(cluster.metric("kafka_network_requestmetrics_errors_total", errors), 5998);
}

#[test]
fn requests_of_brokers_do_not_wait_for_the_memory_that_clients_hold() {
    run(&start(), async |admin| {
        let peer = admin.any_peer();
        let address = peer.address().clone();
        let topic = |number: i32| MetadataRequestTopic { name: Some(format!("{number:0100}")), ..Default::default() };
        let topics = Some((0..5000).map(topic).collect());
        let metadata = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let header = RequestHeader { api_key: ApiKey::Metadata, api_version: 12, correlation_id: 1, client_id: None };
        let frames = encode_request(&header, &metadata).unwrap().repeat(16);
        // This client reads no response, so it exhausts the pool of large requests for five seconds.
        let _slow_client = spawn(TaskPriority::Foreground, async move {
            let stream = Stream::connect(&address.host, address.port).await.unwrap();
            let _ = stream.send(frames.into()).await;
            sleep(TIMEOUT).await;
        });
        sleep(Duration::from_secs(1)).await;

        let list_offsets = |replica_id: i32| {
            let entry = |partition_index| ListOffsetsPartition { partition_index, ..Default::default() };
            let topic = ListOffsetsTopic { name: "missing".to_owned(), partitions: (0..COUNT).map(entry).collect() };
            ListOffsetsRequest { replica_id, topics: vec![topic], ..Default::default() }
        };
        let topic = WritableTxnMarkerTopic { name: "missing".to_owned(), partition_indexes: (0..COUNT).collect() };
        let markers = vec![WritableTxnMarker { topics: vec![topic], ..Default::default() }];
        let sent_at = now();
        call(&peer, &WriteTxnMarkersRequest { markers }, 1).await;
        call(&peer, &list_offsets(2), 7).await;
        assert!(now() - sent_at < Duration::from_secs(2));
        call(&peer, &list_offsets(-1), 7).await;
        assert!(now() - sent_at > Duration::from_secs(2), "the request of a client waits");
    });
}

#[test]
fn many_entries_and_long_names_both_count_towards_the_limit() {
    run(&start(), async |admin| {
        for (count, name_bytes, is_served) in [(10_000, 1, true), (10_001, 1, false), (50, 32_000, false)] {
            let topic = MetadataRequestTopic { name: Some("x".repeat(name_bytes)), ..Default::default() };
            let request = MetadataRequest {
                topics: Some(vec![topic; count]),
                allow_auto_topic_creation: false,
                ..Default::default()
            };
            assert_eq!(admin.any_peer().call(&request, 12, TIMEOUT).await.is_ok(), is_served, "{count} names");
            sleep(Duration::from_secs(2)).await;
        }
    });
}
