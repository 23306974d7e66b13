//! Fetch sessions: the number of partition reads follows the changes, and idle partitions still behave as if every
//! fetch read them.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Stream, TaskPriority, now, sleep, spawn};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::header::{RequestHeader, encode_request};
use sakia_protocol::ids::{OffsetDelta, Uuid};
use sakia_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic, ReplicaState,
};
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence, FollowerFetchState, PartitionDelta, WalRequest};

use crate::checkers::checks;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer;

const IDLE_PARTITIONS: i32 = 40;
/// The cluster's `replica.lag.time.max.ms`.
const LAG_MAX: Duration = Duration::from_millis(1500);

/// A cluster with two shards per broker, a topic `busy` with one partition, and a topic `idle` with many.
struct Fixture {
    cluster: Cluster,
}

impl Fixture {
    fn new(brokers: i16, idle_partitions: i32) -> Self {
        let spec = ClusterSpec { brokers: brokers.unsigned_abs().into(), shards: 2, ..ClusterSpec::default() };
        let fixture = Self { cluster: Cluster::started(18, &spec) };
        fixture.run(move |kafka| async move {
            kafka.create_topic("busy", 1, brokers, &[]).await;
            kafka.create_topic("idle", idle_partitions, brokers, &[]).await;
        });
        fixture.cluster.world.run_for(SECOND * 2);
        fixture
    }

    /// Starts one broker with 1 MiB of response memory, and creates no topics.
    fn with_small_response_memory() -> Self {
        let configs = vec![("pool.response", "1048576".to_owned())];
        Self { cluster: Cluster::started(18, &ClusterSpec { brokers: 1, configs, ..Default::default() }) }
    }

    fn run<T: 'static, F: Future<Output = T> + 'static>(&self, client: impl FnOnce(Rc<KafkaClient>) -> F) -> T {
        let client = client(KafkaClient::new("client", &self.cluster.hosts()));
        self.cluster.run_client(SECOND * 60, client).expect("the client timed out")
    }

    fn reads(&self, topic: &str) -> u64 {
        self.cluster.metric("kafka_server_brokertopicmetrics_totalfetchrequests_total", &format!("\"{topic}\""))
    }

    fn isr_shrinks(&self) -> u64 {
        self.cluster.metric("kafka_server_replicamanager_isrshrinks_total", "")
    }
}

fn batch() -> Bytes {
    producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"value")])
}

#[test]
fn replica_fetches_do_not_read_idle_partitions() {
    let [alone, among_idle] = [1, IDLE_PARTITIONS].map(|idle_partitions| {
        let fixture = Fixture::new(2, idle_partitions);
        let busy = fixture.reads("busy");
        let idle = fixture.reads("idle");
        assert!(idle >= u64::from(idle_partitions.unsigned_abs()), "a new session reads every partition");
        fixture.run(|kafka| async move {
            for _ in 0..20 {
                kafka.send("busy", &batch()).await;
            }
        });
        fixture.cluster.world.run_for(LAG_MAX);
        assert_eq!(fixture.reads("idle"), idle);
        fixture.reads("busy") - busy
    });
    // A batch is read for its reference and for the follower's new offset, and at most twice while it is uploaded.
    assert!([alone, among_idle].iter().all(|reads| (40..=80).contains(reads)), "{alone} and {among_idle} reads");
}

#[test]
fn follower_of_an_idle_partition_is_in_sync_as_long_as_its_session_fetches() {
    let fixture = Fixture::new(2, 1);
    let cluster = &fixture.cluster;
    let shrinks = fixture.isr_shrinks();
    cluster.world.run_for(LAG_MAX * 2);
    // The follower's progress is delayed beyond the next ISR check, but by less than the lag limit.
    let isolate = || cluster.world.network().partition(&cluster.brokers[0].machine, &cluster.brokers[1].machine);
    let write = || {
        let kafka = KafkaClient::new("writer", &cluster.hosts());
        cluster.world.spawn_client(&cluster.client_machine, async move { kafka.send("idle", &batch()).await });
    };
    isolate();
    write();
    cluster.world.run_for(LAG_MAX - SECOND / 2);
    assert_eq!(fixture.isr_shrinks(), shrinks, "the follower fetched within the lag limit");
    cluster.world.run_for(SECOND);
    assert_eq!(fixture.isr_shrinks(), shrinks + 1, "the follower has stopped fetching");
    cluster.world.network().heal_all();
    checks::wait_full_isr(cluster, &[("idle".to_owned(), 0)]);
}

/// A consumer with a fetch session on broker 1.
struct SessionConsumer {
    kafka: Rc<KafkaClient>,
    version: i16,
    session_id: i32,
    epoch: i32,
}

impl SessionConsumer {
    fn topic(&self, name: &str, partitions: i32, fetch_offset: i64) -> FetchTopic {
        let entry =
            |partition| FetchPartition { partition, fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() };
        let topic_id = self.kafka.topic(name).expect("metadata should be available").id;
        FetchTopic { topic: name.to_owned(), topic_id, partitions: (0..partitions).map(entry).collect() }
    }

    async fn send(&mut self, request: FetchRequest) -> FetchResponse {
        let request = FetchRequest { session_id: self.session_id, session_epoch: self.epoch, ..request };
        let peer = self.kafka.peer(1).expect("metadata should be available");
        let response = peer.call(&request, self.version, SECOND * 5).await.expect("request should succeed");
        self.session_id = response.session_id;
        self.epoch += 1;
        response
    }

    /// Waits up to a second for `min_bytes`. Returns the high watermark, log start offset and record bytes of each
    /// partition in the response.
    async fn fetch(&mut self, topics: Vec<FetchTopic>, min_bytes: usize) -> Vec<(i64, i64, usize)> {
        let min_bytes = i32::try_from(min_bytes).expect("the size fits in i32");
        let response = self.send(FetchRequest { max_wait_ms: 1000, min_bytes, topics, ..Default::default() }).await;
        assert_eq!(response.error_code, 0);
        assert_ne!(response.session_id, 0);
        let entries = response.responses.iter().flat_map(|topic| &topic.partitions);
        entries
            .map(|entry| (entry.high_watermark, entry.log_start_offset, entry.records.as_ref().map_or(0, Bytes::len)))
            .collect()
    }

    fn produce_later(&self, topic: &'static str, delay: Duration) {
        let kafka = KafkaClient::new("writer", &["az1".to_owned()]);
        spawn(TaskPriority::Foreground, async move {
            sleep(delay).await;
            kafka.send(topic, &batch()).await;
        })
        .detach();
    }
}

#[test]
fn consumer_sessions_continue_when_their_connections_move_to_another_shard() {
    let fixture = Fixture::new(1, IDLE_PARTITIONS);
    let hosts = fixture.cluster.hosts();
    fixture.run(move |kafka| async move {
        kafka.send("busy", &batch()).await;
        let mut consumers = Vec::new();
        for version in [11, 15].repeat(6) {
            let kafka = KafkaClient::new("reader", &hosts);
            kafka.refresh(&["busy", "idle"]).await.expect("request should succeed");
            let mut consumer = SessionConsumer { kafka, version, session_id: 0, epoch: 0 };
            consumer.fetch(vec![consumer.topic("busy", 1, 0), consumer.topic("idle", IDLE_PARTITIONS, 0)], 1).await;
            let id = consumer.session_id;
            for _ in 0..80 {
                if version == 15 {
                    // This fetches without a session on the same connection.
                    consumer.kafka.records("busy").await;
                }
                assert_eq!(consumer.fetch(vec![], 1).await, [(1, 0, batch().len())]);
            }
            assert_eq!(consumer.session_id, id);
            consumers.push(consumer);
        }
        kafka.send("idle", &batch()).await;
        for consumer in &mut consumers {
            assert_eq!(consumer.fetch(vec![consumer.topic("busy", 1, 1)], 1).await, [(1, 0, batch().len())]);
        }
    });
    assert!(fixture.cluster.metric("sakia_connection_moves_total", "") > 0);
}

#[test]
fn consumer_session_reads_and_lists_only_changed_partitions() {
    // The first version identifies topics by name, and the second by id.
    for (version, unknown_topic) in [(11, ErrorCode::UnknownTopicOrPartition), (15, ErrorCode::UnknownTopicId)] {
        let fixture = Fixture::new(1, IDLE_PARTITIONS);
        fixture.run(move |kafka| async move {
            kafka.refresh(&["busy", "idle"]).await.expect("request should succeed");
            let mut consumer = SessionConsumer { kafka, version, session_id: 0, epoch: 0 };
            let len = batch().len();
            consumer.produce_later("busy", SECOND / 10);
            let topics = vec![consumer.topic("busy", 1, 0), consumer.topic("idle", IDLE_PARTITIONS, 0)];
            let full = consumer.fetch(topics, 1).await;
            assert_eq!((full.len(), full[0], full[1]), (41, (1, 0, len), (0, 0, 0)));
            assert_eq!(consumer.fetch(vec![], 1).await, [(1, 0, len)], "the fetch offset has not moved");
            assert_eq!(consumer.fetch(vec![consumer.topic("busy", 1, 1)], 1).await, []);

            let started = now();
            consumer.produce_later("busy", SECOND / 10);
            consumer.produce_later("busy", SECOND / 5);
            assert_eq!(consumer.fetch(vec![], len + 1).await, [(3, 0, 2 * len)], "one batch is below min_bytes");
            assert!(now() - started < SECOND / 2);
            assert_eq!(consumer.fetch(vec![consumer.topic("busy", 1, 3)], 0).await, []);

            consumer.kafka.delete_records(&("busy".to_owned(), 0), 2).await.expect("request should succeed");
            assert_eq!(consumer.fetch(vec![], 0).await, [(3, 2, 0)], "the change happened between two fetches");

            let FetchTopic { topic, topic_id, .. } = consumer.topic("busy", 1, 3);
            consumer.kafka.delete_topic("busy").await;
            sleep(SECOND).await;
            let response = consumer.send(FetchRequest::default()).await;
            assert_eq!(response.responses[0].partitions[0].error_code, unknown_topic.code());
            let forgotten_topics_data = vec![ForgottenTopic { topic, topic_id, partitions: vec![0] }];
            assert_eq!(consumer.send(FetchRequest { forgotten_topics_data, ..Default::default() }).await.responses, []);

            consumer.epoch -= 1;
            let response = consumer.send(FetchRequest::default()).await;
            assert_eq!((response.error_code, response.session_id), (ErrorCode::InvalidFetchSessionEpoch.code(), 0));
        });
        assert_eq!(fixture.reads("idle"), 40, "only the first attempt of the first fetch reads the idle partitions");
    }
}

#[test]
fn fetches_without_a_session_list_all_partitions_and_read_only_the_changed_ones() {
    for (version, unknown_topic) in [(4, ErrorCode::UnknownTopicOrPartition), (15, ErrorCode::UnknownTopicId)] {
        let fixture = Fixture::new(1, IDLE_PARTITIONS);
        fixture.run(move |kafka| async move {
            kafka.refresh(&["busy", "idle"]).await.expect("request should succeed");
            let consumer = SessionConsumer { kafka, version, session_id: 0, epoch: -1 };
            let peer = consumer.kafka.peer(1).expect("metadata should be available");
            let idle = consumer.topic("idle", IDLE_PARTITIONS, 0);
            let fetch = async |busy: FetchTopic| {
                let topics = vec![idle.clone(), busy];
                let request = FetchRequest { max_wait_ms: 1000, min_bytes: 1, topics, ..Default::default() };
                let response = peer.call(&request, version, SECOND * 5).await.expect("request should succeed");
                let [idle, busy] = &response.responses[..] else { panic!("{response:?}") };
                let offsets =
                    idle.partitions.iter().map(|it| (it.partition_index, it.high_watermark, it.last_stable_offset));
                assert!(
                    offsets.eq((0..IDLE_PARTITIONS).map(|partition| (partition, 0, 0))) && response.session_id == 0
                );
                let busy = &busy.partitions[0];
                (busy.error_code, busy.high_watermark, busy.records.as_ref().map_or(0, Bytes::len))
            };
            let len = batch().len();
            let at = [0, 1, 2].map(|offset| consumer.topic("busy", 1, offset));
            assert_eq!(fetch(at[0].clone()).await, (0, 0, 0));
            consumer.produce_later("busy", SECOND / 10);
            assert_eq!(fetch(at[0].clone()).await, (0, 1, len), "a change ends the wait");
            assert_eq!(fetch(at[0].clone()).await, (0, 1, len), "the fetch offset has not moved");
            assert_eq!(fetch(at[1].clone()).await, (0, 1, 0));
            consumer.kafka.send("busy", &batch()).await;
            assert_eq!(fetch(at[1].clone()).await, (0, 2, len), "the change happened between two fetches");
            assert_eq!(fetch(at[2].clone()).await, (0, 2, 0));
            consumer.kafka.delete_topic("busy").await;
            sleep(SECOND).await;
            assert_eq!(fetch(at[2].clone()).await, (unknown_topic.code(), -1, 0));
        });
        assert_eq!(fixture.reads("idle"), 40, "only the first fetch reads the idle partitions");
    }
}

#[test]
fn bytes_out_counts_the_records_of_a_delayed_fetch_once() {
    let fixture = Fixture::new(1, 1);
    let sent_bytes = fixture.run(|kafka| async move {
        let len = batch().len();
        kafka.send("busy", &batch()).await;
        let mut consumer = SessionConsumer { kafka, version: 15, session_id: 0, epoch: 0 };
        consumer.produce_later("busy", SECOND / 10);
        consumer.produce_later("busy", SECOND / 5);
        assert_eq!(consumer.fetch(vec![consumer.topic("busy", 1, 0)], 3 * len).await, [(3, 0, 3 * len)]);
        assert_eq!(consumer.fetch(vec![consumer.topic("busy", 1, 2)], 1).await, [(3, 0, len)]);
        4 * len
    });
    let bytes_out = fixture.cluster.metric("kafka_server_brokertopicmetrics_bytesout_total", "\"busy\"");
    assert_eq!(usize::try_from(bytes_out), Ok(sent_bytes));
}

#[test]
fn min_bytes_counts_available_bytes_up_to_the_limit_of_each_partition() {
    const BATCHES: i32 = 8;
    Fixture::new(1, 1).run(|kafka| async move {
        let len = i32::try_from(batch().len()).expect("the size fits in i32");
        kafka.create_topic("rolled", 1, 1, &[("internal.segment.bytes", &(BATCHES / 2 * len).to_string())]).await;
        for _ in 0..BATCHES {
            for topic in ["busy", "idle", "rolled"] {
                kafka.send(topic, &batch()).await;
            }
        }
        let consumer = SessionConsumer { kafka, version: 15, session_id: 0, epoch: 0 };
        let limit = 2 * len + 1;
        let large = 1 << 20;
        for (names, offset, partition_max_bytes, max_bytes, min_bytes, waits) in [
            (&["busy"][..], 0, limit, large, limit, false),
            (&["busy"], 0, limit, large, limit + 1, true),
            (&["busy"], 6, limit, large, limit, true),
            (&["busy"], 0, large, limit, large, false),
            (&["busy", "idle"], 0, limit, large, 2 * limit, false),
            (&["busy", "idle"], 0, limit, large, 2 * limit + 1, true),
            (&["busy", "idle"], 0, large, limit, limit, false),
            (&["busy", "idle"], 0, 2, large, len + 2, false),
            (&["rolled"], 3, limit, large, large, false),
            (&["rolled"], 4, limit, large, large, true),
        ] {
            let mut topics: Vec<_> = names.iter().map(|name| consumer.topic(name, 1, offset)).collect();
            topics.iter_mut().for_each(|topic| topic.partitions[0].partition_max_bytes = partition_max_bytes);
            let request = FetchRequest { max_wait_ms: 1000, min_bytes, max_bytes, topics, ..Default::default() };
            for isolation_level in [0, 1] {
                let request = FetchRequest { isolation_level, ..request.clone() };
                let started = now();
                let peer = consumer.kafka.peer(1).expect("metadata should be available");
                peer.call(&request, consumer.version, SECOND * 5).await.expect("request should succeed");
                assert_eq!(now() - started >= SECOND, waits, "{request:?}");
            }
        }
    });
}

#[test]
fn small_memory_grant_ends_the_wait_for_min_bytes_only_if_it_leaves_records_out() {
    let fixture = Fixture::with_small_response_memory();
    fixture.run(|kafka| async move {
        kafka.create_topic("busy", 1, 1, &[]).await;
        let large = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![0; 100_000])]);
        let mut consumer = SessionConsumer { kafka, version: 15, session_id: 0, epoch: 0 };
        // The fetch is granted 256 KiB of the response memory, so its response holds at most two batches.
        for (batches, waits) in [(1, true), (2, true), (3, false)] {
            consumer.kafka.send("busy", &large).await;
            let started = now();
            let fetched = consumer.fetch(vec![consumer.topic("busy", 1, 0)], 2 << 20).await;
            assert_eq!((fetched[0].2, now() - started >= SECOND), (batches.min(2) * large.len(), waits));
        }
    });
}

#[test]
fn partition_limit_below_a_small_memory_grant_does_not_end_the_wait_for_min_bytes() {
    let fixture = Fixture::with_small_response_memory();
    fixture.run(|kafka| async move {
        kafka.create_topic("busy", 4, 1, &[]).await;
        let large = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![0; 100_000])]);
        for _ in 0..2 {
            kafka.send("busy", &large).await;
        }
        let mut consumer = SessionConsumer { kafka, version: 15, session_id: 0, epoch: 0 };
        // The limits add up to more than the grant, but the only partition with records stops at its own limit.
        let mut topic = consumer.topic("busy", 4, 0);
        topic.partitions[0].partition_max_bytes = 150_000;
        let started = now();
        let fetched = consumer.fetch(vec![topic], 200_000).await;
        assert_eq!(fetched.iter().map(|partition| partition.2).sum::<usize>(), large.len());
        assert!(now() - started >= SECOND);
    });
}

/// Returns a topic entry with this many partitions, which the cluster does not have.
fn unknown_topic(partitions: i32) -> FetchTopic {
    let partitions = (0..partitions).map(|partition| FetchPartition { partition, ..Default::default() }).collect();
    FetchTopic { topic_id: Uuid::from_bytes([9; 16]), partitions, ..Default::default() }
}

#[test]
fn unread_response_without_records_counts_against_the_handler_memory() {
    let fixture = Fixture::with_small_response_memory();
    let _stream = fixture.run(|kafka| async move {
        kafka.create_topic("busy", 1, 1, &[]).await;
        for _ in 0..2 {
            kafka.send("busy", &batch()).await;
        }
        let address = kafka.peer(1).expect("metadata should be available").address().clone();
        let mut consumer = SessionConsumer { kafka, version: 15, session_id: 0, epoch: 0 };
        let len = batch().len();
        let stream = Stream::connect(&address.host, address.port).await.expect("the broker is up");
        let header = RequestHeader { api_key: ApiKey::Fetch, api_version: 15, correlation_id: 1, client_id: None };
        let request = FetchRequest { topics: vec![unknown_topic(30_000)], ..Default::default() };
        stream.send(encode_request(&header, &request).expect("the request is valid")).await.expect("send failed");
        sleep(SECOND * 3).await;
        let entries = consumer.fetch(vec![consumer.topic("busy", 1, 0)], 1).await;
        assert_eq!(entries, [(2, 0, 2 * len)], "the memory for records is free");
        stream
    });
    assert!(fixture.cluster.metric("sakia_shard_memory_bytes", "\"handlers\"") > 1 << 20);
}

/// Sends fetch `number` of a replica fetch session to broker 1, as a broker that is not registered. Returns whether it
/// got a response. The session's first partition is paused, and a fetch that lists no partitions waits for a second.
async fn fetch_as_replica(kafka: &KafkaClient, replica_id: i32, number: u64, partitions: i32) -> bool {
    let state = Some(FollowerFetchState { is_paused: true, ..FollowerFetchState::default() });
    let changes = vec![PartitionDelta { index: 0, offset_delta: OffsetDelta::ZERO, state }];
    let sequence = FetchSequence { session: 1, number };
    let wants = FetchPreference::Bytes;
    let request = FetchRequest {
        max_wait_ms: if partitions == 0 { 1000 } else { 0 },
        topics: (partitions > 0).then(|| unknown_topic(partitions)).into_iter().collect(),
        replica_state: ReplicaState { replica_id, replica_epoch: 1 },
        sakia_wal: Some(WalRequest { sequence, wants, fetcher: 0, download_mib: 0, changes }.encode()),
        ..FetchRequest::default()
    };
    kafka.peer(1).expect("metadata should be available").call(&request, 17, SECOND * 5).await.is_ok()
}

#[test]
fn replica_sessions_of_unregistered_brokers_are_bounded_and_evict_no_follower() {
    let fixture = Fixture::new(2, 2);
    let hosts = fixture.cluster.hosts();
    let reads = fixture.reads("idle");
    fixture.run(|kafka| async move {
        let mut clients = Vec::new();
        for replica_id in 100..112 {
            let client = KafkaClient::new("impostor", &hosts);
            client.refresh(&[]).await.expect("request should succeed");
            assert!(fetch_as_replica(&client, replica_id, 1, 1).await);
            // Every other session is evicted while its fetch waits, and the others between two fetches.
            clients.push(spawn(TaskPriority::Foreground, async move {
                sleep(if replica_id % 2 == 0 { Duration::ZERO } else { SECOND }).await;
                fetch_as_replica(&client, replica_id, 2, 0).await
            }));
        }
        let mut survivors = 0;
        for client in clients {
            survivors += usize::from(client.await);
        }
        assert!((2..=4).contains(&survivors), "{survivors} sessions remained on two shards");
        kafka.refresh(&[]).await.expect("request should succeed");
        assert!(!fetch_as_replica(&kafka, 100, 1, 26_000).await, "the cluster has far fewer partitions");
    });
    assert_eq!(fixture.reads("idle"), reads, "the follower should not have needed a new session");
}
