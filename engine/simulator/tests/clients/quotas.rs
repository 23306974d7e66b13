//! Client quotas and connection limits: the rate that clients achieve in virtual time, on several shards.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Stream, TaskPriority, now, sleep, spawn, timeout};
use sakia_network::peer::PeerClient;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression, headers};
use sakia_protocol::header::{RequestHeader, encode_request};
use sakia_protocol::list_offsets::{EARLIEST_LOCAL, LATEST};
use sakia_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlteredEntity, QuotaAlteration, QuotaOperation,
};
use sakia_protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use sakia_protocol::messages::delete_topics::DeleteTopicsRequest;
use sakia_protocol::messages::describe_lag::DescribeLagRequest;
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use usize_cast::IntoUsize;

use crate::faults::config_changes::ConfigChange;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::tiered::tier;
use crate::workloads::producer;

const RUN: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_mins(5);
const TOPIC: &str = "topic";
const BYTE_RATE: u32 = 50_000;

/// A quota entity, as pairs of a type and a name.
type Entity = &'static [(&'static str, Option<&'static str>)];

const APP: Entity = &[("client-id", Some("app"))];
const DEFAULT_USER: Entity = &[("user", None)];

/// Starts brokers with three shards each, and creates a topic with four partitions that broker 1 leads.
fn start(brokers: i32) -> Cluster {
    let configs = ["default.replication.factor", "offsets.topic.replication.factor"].map(|key| (key, "1".to_owned()));
    let spec = ClusterSpec {
        brokers: brokers.try_into().unwrap(),
        shards: 3,
        configs: configs.into(),
        ..ClusterSpec::default()
    };
    let cluster = Cluster::started(22, &spec);
    run(&cluster, async move |hosts| {
        let replicas = vec![(1..=brokers).collect(); 4];
        KafkaClient::new("admin", &hosts).create_assigned_topic(TOPIC, replicas, &[]).await;
        sleep(SECOND).await;
    });
    cluster
}

fn run<T: 'static>(cluster: &Cluster, client: impl AsyncFnOnce(Vec<String>) -> T + 'static) -> T {
    let hosts = cluster.hosts();
    let client = async move { client(hosts).await };
    cluster.run_client(TIMEOUT, client).expect("the client timed out")
}

/// Sets or removes a quota, and waits until the brokers know it.
pub async fn set_quota(hosts: &[String], entity: Entity, key: &str, value: Option<f64>) {
    let component = |(kind, name): &(&str, Option<&str>)| AlteredEntity {
        entity_type: (*kind).to_owned(),
        entity_name: name.map(str::to_owned),
    };
    let ops = vec![QuotaOperation { key: key.to_owned(), value: value.unwrap_or(0.0), remove: value.is_none() }];
    let entries = vec![QuotaAlteration { entity: entity.iter().map(component).collect(), ops }];
    let request = AlterClientQuotasRequest { entries, validate_only: false };
    let response = KafkaClient::new("admin", hosts).any_peer().call(&request, 1, TIMEOUT).await.unwrap();
    assert_eq!(response.entries[0].error_code, 0, "{response:?}");
    sleep(SECOND / 4).await;
}

/// Returns a new connection to the first of `hosts`.
fn connect(hosts: &[String], client_id: &str) -> Rc<PeerClient> {
    KafkaClient::new(client_id, hosts).any_peer()
}

fn batch(value_bytes: usize) -> Bytes {
    producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![b'v'; value_bytes])])
}

fn produce_request(partition: i32, acks: i16, records: &Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index: partition, records: Some(records.clone()) }];
    let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks, timeout_ms: 30_000, topic_data }
}

/// Produces a batch and returns the throttle time.
async fn produce(peer: &PeerClient, partition: i32, acks: i16, records: &Bytes) -> Duration {
    let response = peer.call(&produce_request(partition, acks, records), 12, TIMEOUT).await.unwrap();
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    millis(response.throttle_time_ms)
}

fn millis(throttle_time_ms: i32) -> Duration {
    Duration::from_millis(throttle_time_ms.try_into().unwrap())
}

/// Runs one task per worker for [`RUN`], and returns the amount that each has added to its counter.
async fn measure<W, F: Future<Output = ()> + 'static>(
    workers: impl IntoIterator<Item = W>,
    work: impl Fn(W, Rc<Cell<usize>>) -> F,
) -> Vec<usize> {
    let start = |worker| {
        let amount = Rc::new(Cell::new(0));
        (spawn(TaskPriority::Foreground, work(worker, amount.clone())), amount)
    };
    let tasks: Vec<_> = workers.into_iter().map(start).collect();
    sleep(RUN).await;
    tasks.iter().map(|(_, amount)| amount.get()).collect()
}

#[track_caller]
fn assert_rate(amounts: &[usize], per_second: u32) {
    let total = u32::try_from(amounts.iter().sum::<usize>()).unwrap();
    let ratio = f64::from(total) / RUN.as_secs_f64() / f64::from(per_second);
    assert!((0.9..=1.1).contains(&ratio), "the rate is {ratio:.3} times the quota: {amounts:?}");
}

/// Produces with `depth` requests in flight on each connection, and returns the bytes of each of those pipelines.
async fn measure_produce(peers: &[Rc<PeerClient>], depth: i32, honors_throttle: bool) -> Vec<usize> {
    let pipelines = peers.iter().flat_map(|peer| (0..depth).map(|partition| (peer.clone(), partition)));
    measure(pipelines, |(peer, partition), bytes| async move {
        let records = batch(2000);
        loop {
            let throttle_time = produce(&peer, partition, 1, &records).await;
            bytes.set(bytes.get() + records.len());
            if honors_throttle {
                sleep(throttle_time).await;
            }
        }
    })
    .await
}

#[test]
fn produce_rate_matches_the_quota_for_any_connections_and_after_idle_periods() {
    let cluster = start(1);
    run(&cluster, async |hosts| {
        set_quota(&hosts, APP, "producer_byte_rate", Some(BYTE_RATE.into())).await;
        for (connections, depth, honors_throttle) in [(1, 1, true), (1, 4, true), (6, 1, true), (6, 4, false)] {
            let peers: Vec<_> = (0..connections).map(|_| connect(&hosts, "app")).collect();
            assert_rate(&measure_produce(&peers, depth, honors_throttle).await, BYTE_RATE);
            assert_eq!(produce(&connect(&hosts, "other"), 0, 1, &batch(100_000)).await, Duration::ZERO);
            sleep(RUN).await;
        }
    });
    let received = |shard| cluster.metric("sakia_shard_received_bytes_total", &format!("shard=\"{shard}\""));
    assert!((0..3).all(|shard| received(shard) > 50_000), "the connections must be on several shards");
}

#[test]
fn producer_without_acks_cannot_escape_a_user_quota_by_rotating_client_ids() {
    run(&start(1), async |hosts| {
        set_quota(&hosts, DEFAULT_USER, "producer_byte_rate", Some(BYTE_RATE.into())).await;
        let stream = Stream::connect(&hosts[0], 9092).await.unwrap();
        let records = batch(2000);
        let flood = async {
            for number in 0..1000 {
                let client_id = Some(format!("app-{number}").into());
                let header = RequestHeader { api_key: ApiKey::Produce, api_version: 12, correlation_id: 0, client_id };
                stream.send(encode_request(&header, &produce_request(0, 0, &records)).unwrap()).await.unwrap();
            }
            sleep(RUN).await;
        };
        timeout(RUN, flood).await.unwrap_err();
        let appended = KafkaClient::new("admin", &hosts).offset(TOPIC, 0, LATEST).await.unwrap();
        assert_rate(&[usize::try_from(appended).unwrap() * records.len()], BYTE_RATE);
    });
}

#[test]
fn change_of_the_quota_unmutes_an_open_connection() {
    run(&start(1), async |hosts| {
        let peer = connect(&hosts, "app");
        let records = batch(10_000);
        assert_eq!(produce(&peer, 0, 1, &records).await, Duration::ZERO);
        for (limit, next) in [(10.0, Some(1e9)), (20.0, None)] {
            set_quota(&hosts, APP, "producer_byte_rate", Some(limit)).await;
            let sent_at = now();
            assert!(produce(&peer, 0, 1, &records).await > 500 * SECOND);
            assert!(now() - sent_at < SECOND, "the response is not delayed");
            let mut muted = Box::pin(produce(&peer, 0, 1, &records));
            timeout(2 * SECOND, &mut muted).await.unwrap_err();
            set_quota(&hosts, &[("client-id", None)], "consumer_byte_rate", Some(limit * 1e6)).await;
            timeout(2 * SECOND, &mut muted).await.expect_err("an unrelated change does not end the mute");
            set_quota(&hosts, APP, "producer_byte_rate", next).await;
            assert_eq!(timeout(SECOND, muted).await.unwrap(), Duration::ZERO);
        }
    });
}

fn fetch_request(topic: &str, offsets: impl Iterator<Item = (i32, i64)>) -> FetchRequest {
    let entry = |(partition, fetch_offset)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    };
    let topic = FetchTopic { topic: topic.to_owned(), partitions: offsets.map(entry).collect(), ..Default::default() };
    FetchRequest { max_wait_ms: 500, min_bytes: 1, max_bytes: 50 << 20, topics: vec![topic], ..Default::default() }
}

/// Advances `offsets` past the records of a response, which must have no gaps, and returns their size.
fn consume(response: FetchResponse, offsets: &mut [i64]) -> usize {
    assert_eq!(response.error_code, 0);
    assert!(response.throttle_time_ms == 0 || response.responses.is_empty(), "a throttled response is empty");
    let mut bytes = 0;
    for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
        assert_eq!(partition.error_code, 0);
        let records = partition.records.unwrap_or_default();
        let index = partition.partition_index;
        let offset = &mut offsets[usize::try_from(index).unwrap()];
        for batch in headers(&records) {
            assert_eq!(batch.header.base_offset.get(), *offset);
            *offset = batch.header.next_offset().get();
        }
        bytes += records.len();
    }
    bytes
}

/// Reads all partitions in a fetch session, whose requests list only the partitions that have advanced.
async fn consume_in_session(peer: Rc<PeerClient>, bytes: Rc<Cell<usize>>) {
    let mut offsets = [0; 4];
    let mut sent = [-1; 4];
    let mut session_id = 0;
    let mut session_epoch = 0;
    loop {
        let changed = (0..).zip(offsets).zip(sent).filter(|((_, offset), sent)| offset != sent || session_id == 0);
        let request = FetchRequest { session_id, session_epoch, ..fetch_request(TOPIC, changed.map(|(at, _)| at)) };
        sent = offsets;
        let response = peer.call(&request, 12, TIMEOUT).await.unwrap();
        assert!(session_id == 0 || response.session_id == session_id, "the session continues");
        (session_id, session_epoch) =
            (response.session_id, if response.session_id == 0 { 0 } else { session_epoch + 1 });
        bytes.set(bytes.get() + consume(response, &mut offsets));
    }
}

async fn fill_partitions(hosts: &[String], batches: Range<i32>, value_bytes: usize) {
    let peer = connect(hosts, "writer");
    let records = batch(value_bytes);
    for number in batches {
        produce(&peer, number % 4, 1, &records).await;
    }
}

#[test]
fn fetch_rate_matches_the_quota_and_no_session_starves() {
    run(&start(1), async |hosts| {
        fill_partitions(&hosts, 0..400, 2000).await;
        set_quota(&hosts, APP, "consumer_byte_rate", Some(BYTE_RATE.into())).await;
        for connections in [1, 3, 8] {
            let bytes = measure((0..connections).map(|_| connect(&hosts, "app")), consume_in_session).await;
            assert_rate(&bytes, BYTE_RATE);
            assert!(bytes.iter().all(|bytes| *bytes >= 6000), "{bytes:?}");
            sleep(RUN).await;
        }
    });
}

#[test]
fn no_partition_starves_under_a_quota_whatever_order_a_client_without_a_session_uses() {
    run(&start(1), async |hosts| {
        fill_partitions(&hosts, 0..400, 2000).await;
        set_quota(&hosts, APP, "consumer_byte_rate", Some(BYTE_RATE.into())).await;
        // librdkafka rotates its partitions by one with each request, and other clients do not.
        for (partitions, rotation) in [(2, 1), (4, 1), (4, 0)] {
            let peer = connect(&hosts, "app");
            let mut offsets = vec![0; partitions];
            let mut order = Vec::from_iter((0..).take(partitions));
            let until = now() + 3 * RUN;
            while now() < until {
                let wanted = order.iter().map(|&index: &i32| (index, offsets[usize::try_from(index).unwrap()]));
                consume(peer.call(&fetch_request(TOPIC, wanted), 12, TIMEOUT).await.unwrap(), &mut offsets);
                order.rotate_left(rotation);
            }
            let fair = offsets.iter().sum::<i64>() / i64::try_from(partitions).unwrap();
            assert!(offsets.iter().all(|offset| *offset > fair / 4), "{offsets:?} with a rotation by {rotation}");
        }
    });
}

#[test]
fn pipelined_fetches_get_batches_that_exceed_the_quota_at_its_rate() {
    run(&start(1), async |hosts| {
        fill_partitions(&hosts, 0..1, 10_000).await;
        set_quota(&hosts, APP, "consumer_byte_rate", Some(9000.0)).await;
        let peer = connect(&hosts, "app");
        let bytes = measure([(); 16].map(|()| peer.clone()), |peer, bytes| async move {
            loop {
                let response = peer.call(&fetch_request(TOPIC, [(0, 0)].into_iter()), 12, TIMEOUT).await.unwrap();
                bytes.set(bytes.get() + consume(response, &mut [0]));
            }
        });
        assert_eq!(bytes.await.iter().sum::<usize>() / 10_000, 10, "one batch at once, and then one per 1.1 s");
    });
}

#[test]
fn followers_are_exempt_from_the_quota_of_their_user() {
    let cluster = start(2);
    run(&cluster, async |hosts| {
        set_quota(&hosts, DEFAULT_USER, "consumer_byte_rate", Some(1.0)).await;
        let peer = connect(&hosts, "app");
        let started_at = now();
        for _ in 0..20 {
            produce(&peer, 0, -1, &batch(10_000)).await;
        }
        assert!(now() - started_at < 2 * SECOND);
    });
    assert_eq!(cluster.metric("kafka_server_replicamanager_isrshrinks_total", ""), 0);
}

/// Polling takes no virtual time, so a small request costs the 10 µs that are estimated for its I/O.
#[test]
fn request_rate_matches_the_request_quota_and_waiting_is_free() {
    run(&start(1), async |hosts| {
        set_quota(&hosts, APP, "request_percentage", Some(0.05)).await;
        let long_poll = fetch_request(TOPIC, [(0, 0)].into_iter());
        assert_eq!(connect(&hosts, "app").call(&long_poll, 12, TIMEOUT).await.unwrap().throttle_time_ms, 0);
        let pipelines = (0..4).flat_map(|_| vec![connect(&hosts, "app"); 3]);
        let requests = measure(pipelines, |peer, count| async move {
            loop {
                let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
                let response = peer.call(&request, 12, TIMEOUT).await.unwrap();
                assert!(count.get() < 10 || response.throttle_time_ms > 0);
                count.set(count.get() + 1);
            }
        });
        assert_rate(&requests.await, 50);
    });
}

#[test]
fn only_the_lag_queries_of_brokers_are_exempt_from_the_request_quota() {
    run(&start(1), async |hosts| {
        set_quota(&hosts, DEFAULT_USER, "request_percentage", Some(0.005)).await;
        for (client_id, is_throttled) in [("sakia-lag-2", false), ("app", true)] {
            let peer = connect(&hosts, client_id);
            let started_at = now();
            for _ in 0..100 {
                peer.call(&DescribeLagRequest::default(), 0, TIMEOUT).await.unwrap();
            }
            assert_eq!(now() - started_at > 3 * SECOND, is_throttled, "{client_id}");
        }
    });
}

/// Creates topics with ten partitions each, and returns their error codes and the throttle time.
async fn create(peer: &PeerClient, version: i16, names: &[&str], validate_only: bool) -> (Vec<ErrorCode>, Duration) {
    let topic = |name: &&str| CreatableTopic {
        name: (*name).to_owned(),
        num_partitions: 10,
        replication_factor: 1,
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: names.iter().map(topic).collect(), timeout_ms: 5000, validate_only };
    let response = peer.call(&request, version, TIMEOUT).await.unwrap();
    let codes = response.topics.iter().map(|topic| ErrorCode::from_wire(topic.error_code));
    (codes.collect(), millis(response.throttle_time_ms))
}

#[test]
fn mutations_beyond_the_burst_are_rejected_or_only_throttled_by_version() {
    use ErrorCode::{None as Accepted, ThrottlingQuotaExceeded as Exceeded};
    run(&start(1), async |hosts| {
        set_quota(&hosts, APP, "controller_mutation_rate", Some(1.0)).await;
        let app = || connect(&hosts, "app");
        assert_eq!(create(&app(), 7, &["a", "b", "c"], true).await, (vec![Accepted; 3], Duration::ZERO));
        let (codes, throttle_time) = create(&app(), 6, &["a", "b", "c"], false).await;
        assert_eq!((codes, throttle_time.as_secs_f64().round()), (vec![Accepted, Accepted, Exceeded], 9.0));
        assert_eq!(create(&connect(&hosts, "other"), 7, &["c"], false).await.0, [Accepted]);
        let topics = vec![CreatePartitionsTopic { name: "a".to_owned(), count: 11, assignments: None }];
        let grow = CreatePartitionsRequest { topics, timeout_ms: 5000, validate_only: false };
        assert_eq!(app().call(&grow, 3, TIMEOUT).await.unwrap().results[0].error_code, Exceeded.code());
        let delete = DeleteTopicsRequest { topic_names: vec!["b".to_owned()], timeout_ms: 5000, ..Default::default() };
        assert_eq!(app().call(&delete, 5, TIMEOUT).await.unwrap().responses[0].error_code, Exceeded.code());

        let old_client = app();
        let sent_at = now();
        let (codes, throttle_time) = create(&old_client, 5, &["d"], false).await;
        assert_eq!((codes, throttle_time.as_secs_f64().round()), (vec![Accepted], 19.0));
        assert_eq!(old_client.call(&delete, 5, TIMEOUT).await.unwrap().responses[0].error_code, 0);
        assert!(now() - sent_at >= throttle_time, "the broker mutes the connection");
    });
}

#[test]
fn automatic_creation_is_charged_to_the_client_but_internal_topics_are_free() {
    run(&start(1), async |hosts| {
        set_quota(&hosts, &[("client-id", None)], "controller_mutation_rate", Some(0.01)).await;
        let mut codes = Vec::new();
        for (client_id, name) in [("app", "a"), ("app", "b"), ("other", "b"), ("app", "__consumer_offsets")] {
            let topics = Some(vec![MetadataRequestTopic { name: Some(name.to_owned()), ..Default::default() }]);
            let request = MetadataRequest { topics, allow_auto_topic_creation: true, ..Default::default() };
            let response = connect(&hosts, client_id).call(&request, 12, TIMEOUT).await.unwrap();
            codes.push(ErrorCode::from_wire(response.topics[0].error_code));
        }
        assert_eq!(codes, [ErrorCode::None, ErrorCode::LeaderNotAvailable, ErrorCode::None, ErrorCode::None]);
    });
}

/// Opens connections in a loop, and returns how many of them were served.
async fn measure_connections(hosts: &[String]) -> Vec<usize> {
    measure([(); 4].map(|()| hosts.to_vec()), |hosts, count| async move {
        loop {
            let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
            let is_served = connect(&hosts, "app").call(&request, 12, TIMEOUT).await.is_ok();
            count.set(count.get() + usize::from(is_served));
        }
    })
    .await
}

#[test]
fn connection_rate_matches_the_limit_of_the_address_or_the_listener_after_a_burst() {
    run(&start(1), async |hosts| {
        set_quota(&hosts, &[("ip", None)], "connection_creation_rate", Some(10.0)).await;
        measure_connections(&hosts).await;
        assert_rate(&measure_connections(&hosts).await, 10);
        sleep(SECOND).await;
        set_quota(&hosts, &[("ip", None)], "connection_creation_rate", None).await;
        let limit = ConfigChange::cluster_default("listener.name.plaintext.max.connection.creation.rate", "5");
        assert_eq!(limit.send(&KafkaClient::new("admin", &hosts)).await.unwrap(), ErrorCode::None);
        measure_connections(&hosts).await;
        assert_rate(&measure_connections(&hosts).await, 5);
    });
}

#[test]
fn connections_of_an_address_are_counted_across_shards() {
    run(&start(1), async |hosts| {
        let admin = KafkaClient::new("admin", &hosts);
        let limit = ConfigChange::cluster_default("max.connections.per.ip", "6");
        assert_eq!(limit.send(&admin).await.unwrap(), ErrorCode::None);
        for _ in 0..2 {
            sleep(SECOND).await;
            let clients = [(); 10].map(|()| KafkaClient::new("app", &hosts));
            let mut served = 0;
            for client in &clients {
                served += usize::from(client.refresh(&[]).await.is_ok());
            }
            assert_eq!(served, 5, "the administrator has one connection");
        }
    });
}

/// Reads the tiered topic from `offset`.
async fn consume_tiered(peer: Rc<PeerClient>, offset: i64, bytes: Rc<Cell<usize>>) {
    let mut at = offset;
    loop {
        let response = peer.call(&fetch_request("cold", [(0, at)].into_iter()), 12, TIMEOUT).await.unwrap();
        assert_eq!(response.throttle_time_ms, 0);
        let partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
        for records in partitions.filter_map(|partition| partition.records) {
            at = headers(&records).last().map_or(at, |batch| batch.header.next_offset().get());
            bytes.set(bytes.get() + records.len());
        }
    }
}

#[test]
fn remote_fetch_quota_caps_the_downloads_of_one_client_only() {
    const RATE: u32 = 60_000;
    let fixture = tier::Fixture::with_replicas(1, 1, 1, &[], &[("remote.log.metadata.topic.replication.factor", "1")]);
    fixture.wait_for_local_start(8000);
    let cluster = &fixture.cluster;
    cluster.stop_clients(&fixture.history);
    cluster.world.run_for(2 * SECOND);
    let local_start = fixture.offset(EARLIEST_LOCAL);
    let downloaded = |label| cluster.metric("kafka_server_remote_fetch_bytes_total", label).into_usize();
    let bytes = run(cluster, async move |hosts| {
        set_quota(&hosts, APP, "remote_fetch_byte_rate", Some(RATE.into())).await;
        let readers = [("app", 0), ("app", local_start / 3), ("other", local_start * 2 / 3), ("app", local_start)];
        measure(readers, |(client_id, offset), bytes| consume_tiered(connect(&hosts, client_id), offset, bytes)).await
    });
    assert_rate(&[downloaded("principal=\"User:ANONYMOUS\",client_id=\"app\"")], RATE);
    assert!(bytes.iter().all(|bytes| *bytes > 0), "{bytes:?}");
    assert!(downloaded("client_id=\"other\"") > downloaded("client_id=\"app\""));
    let total = cluster.metric("sakia_principal_tiered_bytes_total", "User:ANONYMOUS");
    assert_eq!(total.into_usize(), downloaded("User:ANONYMOUS"));
}
