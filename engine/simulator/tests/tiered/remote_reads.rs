//! Latency and throughput of reads from tiered storage. Time is virtual, so only the object store's latency counts.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_io::{TaskPriority, now, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::headers;
use sakia_protocol::list_offsets::EARLIEST_LOCAL;
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_remote::ObjectKey;
use sakia_remote::cost::Verb;
use sakia_store::simulated::Availability;
use sakia_store::{ObjectStore, SimulatedStore};
use usize_cast::FromUsize;

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::client::KafkaClient;
use crate::harness::{MINUTE, SECOND};
use crate::tests::tiered::tier::{Fixture, TIERED_TOPIC_CONFIGS};
use crate::tests::tiered::tier_crafted_segments::{READ_UNCOMMITTED, fetch};

/// Number of parts that the broker prefetches for a reader.
const CONCURRENT_GETS: usize = 4;

/// Returns how long a consumer takes to read from offset 0 to `end`.
async fn consume(kafka: Rc<KafkaClient>, end: i64) -> Duration {
    let started_at = now();
    let mut at = 0;
    while at < end {
        let records = fetch(&kafka, at, READ_UNCOMMITTED, 1 << 20).await.records.unwrap_or_default();
        at = headers(&records).last().map_or(at, |batch| batch.header.next_offset().get());
    }
    now() - started_at
}

/// Returns how long it takes to download `objects` with [`CONCURRENT_GETS`] plain GET requests at a time.
async fn get(store: Rc<dyn ObjectStore>, objects: Vec<(ObjectKey, u64)>) -> Duration {
    let started_at = now();
    let remaining = Rc::new(RefCell::new(objects));
    let getters = [(); CONCURRENT_GETS].map(|()| {
        let store = store.clone();
        let remaining = remaining.clone();
        spawn(TaskPriority::Foreground, async move {
            loop {
                let Some((key, length)) = remaining.borrow_mut().pop() else { return };
                store.get(&key, 0..length).await.expect("file or object should exist");
            }
        })
    });
    for getter in getters {
        getter.await;
    }
    now() - started_at
}

/// Segments have a single part here. That is the worst case, because a reader is slowest at segment boundaries.
#[test]
#[ignore = "slow"]
fn remote_read_throughput_is_close_to_plain_gets() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(8000);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.world.run_for(5 * SECOND);
    let end = fixture.offset(EARLIEST_LOCAL);
    let tier = &fixture.cluster.tier;
    let is_cold = |key: &ObjectKey| {
        let base = key.as_str().rsplit('/').nth(1).and_then(|dir| dir.get(..20)?.parse().ok());
        key.as_str().ends_with("/000000") && base.is_some_and(|base: i64| base < end)
    };
    let length = |key: &ObjectKey| tier.object(key).map_or(0, |object| u64::from_usize(object.len()));
    let objects: Vec<_> = tier.keys().into_iter().filter(is_cold).map(|key| (key.clone(), length(&key))).collect();
    let count = objects.len();
    let world = &fixture.cluster.world;
    let store: SimulatedStore = tier.client("plain");
    let getting = async move { get(Rc::new(store), objects).await };
    let got = world.block_on(&fixture.cluster.client_machine, MINUTE, getting).expect("request should complete");
    let reading = consume(KafkaClient::new("reader", &fixture.cluster.hosts()), end);
    let consumed = world.block_on(&fixture.cluster.client_machine, MINUTE, reading).expect("read timed out");
    let ratio = got.as_secs_f64() / consumed.as_secs_f64();
    assert!(ratio >= 0.8, "reading {count} parts took {consumed:?}, versus {got:?} with plain GETs (ratio {ratio:.2})");
}

/// The topic has one replica, so the restarted broker also serves the second read.
#[test]
fn remote_segment_index_cache_survives_restart() {
    let mut fixture = Fixture::with_replicas(1, 2, 1, &[], &[]);
    fixture.wait_for_local_start(300);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.world.run_for(5 * SECOND);
    let end = fixture.offset(EARLIEST_LOCAL);
    let read_all = |fixture: &Fixture| {
        let reading = consume(KafkaClient::new("reader", &fixture.cluster.hosts()), end);
        fixture.cluster.run_client(MINUTE, reading).expect("read timed out");
    };
    read_all(&fixture);
    fixture.cluster.world.run_for(SECOND);
    let tier = fixture.cluster.tier.clone();
    tier.keys().iter().filter(|key| key.as_str().ends_with("/contents")).for_each(|key| tier.remove(key));
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    fixture.cluster.crash_broker(leader, Crash::Kill);
    fixture.cluster.start_broker(leader);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    assert_eq!(fixture.offset(0), 0, "a timestamp lookup should also find the first record");
    read_all(&fixture);
}

/// Fetches from offset 0 of all partitions of `topic` that share a leader with partition 0. `min_bytes` exceeds the
/// available data. Returns the bytes received per partition and the elapsed time.
async fn fetch_together(kafka: Rc<KafkaClient>, topic: &'static str, max_wait_ms: i32) -> (Vec<usize>, Duration) {
    fetch_topics(kafka, &[topic], max_wait_ms, i32::MAX).await
}

/// Like [`fetch_together`], for several topics and with a given `min_bytes`. The request goes to the leader of the
/// first topic's partition 0.
async fn fetch_topics(
    kafka: Rc<KafkaClient>,
    topics: &[&'static str],
    max_wait_ms: i32,
    min_bytes: i32,
) -> (Vec<usize>, Duration) {
    let (_, first) = kafka.partition(topics[0], 0).await.expect("metadata should be available");
    let mut fetch_topics = Vec::new();
    for topic in topics {
        let (topic_id, _) = kafka.partition(topic, 0).await.expect("metadata should be available");
        let view = kafka.topic(topic).expect("metadata should be available");
        let together = (0..).zip(&view.partitions).filter(|(_, partition)| partition.leader == first.leader);
        let partitions = together.map(|(partition, _)| FetchPartition {
            partition,
            partition_max_bytes: 1 << 20,
            ..FetchPartition::default()
        });
        fetch_topics.push(FetchTopic { topic_id, partitions: partitions.collect(), ..FetchTopic::default() });
    }
    let topics = fetch_topics;
    let max_bytes = i32::MAX;
    let request = FetchRequest { replica_id: -1, max_wait_ms, min_bytes, max_bytes, topics, ..FetchRequest::default() };
    let leader =
        kafka.peer(first.leader.expect("partition should have a leader")).expect("broker address should be known");
    let started_at = now();
    let response = leader.call(&request, 15, MINUTE).await.expect("leader should respond");
    let responses = response.responses.into_iter().flat_map(|topic| topic.partitions);
    let bytes = responses.map(|response| {
        assert_eq!(response.error_code, 0);
        response.records.map_or(0, |records| records.len())
    });
    (bytes.collect(), now() - started_at)
}

#[test]
fn remote_fetch_timeout_comes_from_broker_config_not_client() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    for max_wait_ms in [0, 10_000] {
        let request = fetch_together(KafkaClient::new("reader", &fixture.cluster.hosts()), "cold", max_wait_ms);
        let completed = fixture.cluster.run_client(MINUTE, request);
        let (bytes, elapsed) = completed.expect("request should complete");
        assert_eq!(bytes, [0]);
        assert!((490..550).contains(&elapsed.as_millis()), "the fetch took {elapsed:?} with max_wait_ms={max_wait_ms}");
    }
}

#[test]
fn cached_remote_read_does_not_wait_for_min_bytes() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    for _ in 0..2 {
        let request = fetch_together(KafkaClient::new("reader", &fixture.cluster.hosts()), "cold", 10_000);
        let completed = fixture.cluster.run_client(MINUTE, request);
        let (bytes, elapsed) = completed.expect("request should complete");
        assert!(bytes[0] > 0 && elapsed < SECOND, "{bytes:?} bytes after {elapsed:?}");
    }
}

/// Only the first topic needs tiered storage, which is unreachable.
#[test]
fn fetch_returns_local_partitions_while_tiered_storage_is_down() {
    let fixture = Fixture::new(2, 2, &[]);
    fixture.cluster.create_topic("warm", 4, 2, &[]);
    let partitions: Vec<TopicPartition> = (0..4).map(|partition| ("warm".to_owned(), partition)).collect();
    checks::wait_full_isr(&fixture.cluster, &partitions);
    partitions.iter().for_each(|tp| fixture.write(tp));
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    for bytes_min in [1, i32::MAX] {
        let request =
            fetch_topics(KafkaClient::new("reader", &fixture.cluster.hosts()), &["cold", "warm"], 500, bytes_min);
        let (bytes, elapsed) = fixture.cluster.run_client(MINUTE, request).expect("request should complete");
        let (cold, warm) = bytes.split_first().expect("response should contain the requested partition");
        assert!(*cold == 0 && !warm.is_empty() && warm.iter().all(|bytes| *bytes > 0), "{bytes:?}");
        assert!(elapsed < SECOND, "{elapsed:?}");
    }
}

/// The store returns corrupt bytes for a consumer's read from tiered storage.
#[test]
fn corrupt_remote_read_is_retried_and_counted_as_error() {
    let fixture = Fixture::with_replicas(1, 2, 2, &[], &[("remote.fetch.max.wait.ms", "10000")]);
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    let tier = &fixture.cluster.tier;
    let world = &fixture.cluster.world;
    let gets = || tier.ledger().attempts(Verb::Get);
    let before = gets();
    let request = fetch_together(KafkaClient::new("reader", &fixture.cluster.hosts()), "cold", 500);
    let reading = world.spawn_client(&fixture.cluster.client_machine, request);
    // The segment index and the first part are each corrupt on the first attempt and intact on the second.
    for (completed, per_mille) in (1..=4).zip([1000, 0, 1000, 0]) {
        tier.change_faults(|faults| faults.corrupt_gets_per_mille = per_mille);
        world.run_until(MINUTE, |_| gets() >= before + completed).expect("the broker should send another GET");
    }
    world.run_until(MINUTE, |_| reading.is_done()).expect("request should complete");
    let (bytes, elapsed) = reading.take().expect("the fetch has completed");
    assert!(bytes[0] > 0 && elapsed < SECOND, "{bytes:?} bytes after {elapsed:?}");
    let counted = |what: &str| fixture.cluster.metric(&format!("kafka_server_remote_fetch_{what}_total"), "reader");
    assert_eq!(counted("errors"), 2);
}

/// Fetches offset 0 from the leader, and returns the error code and the size of the records.
fn fetch_oldest(fixture: &Fixture) -> (ErrorCode, usize) {
    let response = checks::fetch_from_leader(&fixture.cluster, &fixture.tp, 0);
    (ErrorCode::from_wire(response.error_code), response.records.map_or(0, |records| records.len()))
}

/// An object to which access is denied may still exist.
#[test]
fn access_denied_fails_the_fetch_and_is_retried_with_backoff() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Denied);
    // The store's ledger would include the requests of the brokers' health checks.
    let gets = || fixture.cluster.metric("kafka_server_remote_fetch_requests_total", "reader");
    let before = gets();
    for _ in 0..30 {
        assert_eq!(fetch_oldest(&fixture), (ErrorCode::KafkaStorageError, 0));
        fixture.cluster.world.run_for(SECOND);
    }
    let requests = gets() - before;
    assert!((1..10).contains(&requests), "the broker sent {requests} GETs in 30 seconds");
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Up);
    assert!(fixture.cluster.poll_until(15 * SECOND, || fetch_oldest(&fixture).1 > 0), "reads should resume");
}

#[test]
fn fetch_fails_once_the_store_has_been_unreachable_for_all_retries() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    assert!(fixture.cluster.poll_until(2 * MINUTE, || fetch_oldest(&fixture).0 == ErrorCode::KafkaStorageError));
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Up);
    assert!(fixture.cluster.poll_until(15 * SECOND, || fetch_oldest(&fixture).1 > 0), "reads should resume");
}

#[test]
fn timestamp_lookup_does_not_steal_wakeup_from_fetch_of_same_part() {
    let fixture = Fixture::with_replicas(1, 2, 2, &[], &[("remote.fetch.max.wait.ms", "10000")]);
    fixture.wait_for_local_start(100);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.tier.change_faults(|faults| faults.extra_latency = SECOND);
    let kafka = KafkaClient::new("searching", &fixture.cluster.hosts());
    fixture
        .cluster
        .world
        .spawn_client(&fixture.cluster.client_machine, async move { kafka.offset("cold", 0, 0).await });
    fixture.cluster.world.run_for(SECOND / 2);
    let request = fetch_together(KafkaClient::new("reader", &fixture.cluster.hosts()), "cold", 500);
    let (bytes, elapsed) = fixture.cluster.run_client(MINUTE, request).expect("request should complete");
    assert!(bytes[0] > 0 && elapsed < 4 * SECOND, "{bytes:?} bytes after {elapsed:?}");
}

#[test]
fn partitions_of_one_fetch_are_read_concurrently() {
    let mut fixture = Fixture::with_replicas(1, 2, 2, &[], &[("remote.fetch.max.wait.ms", "10000")]);
    fixture.cluster.create_topic("wide", 6, 2, TIERED_TOPIC_CONFIGS);
    let partitions: Vec<TopicPartition> = (0..6).map(|partition| ("wide".to_owned(), partition)).collect();
    checks::wait_full_isr(&fixture.cluster, &partitions);
    partitions.iter().for_each(|tp| fixture.write(tp));
    for tp in partitions {
        fixture.tp = tp;
        fixture.wait_for_local_start(100);
    }
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.tier.change_faults(|faults| faults.extra_latency = SECOND);
    let request = fetch_together(KafkaClient::new("reader", &fixture.cluster.hosts()), "wide", 500);
    let (bytes, elapsed) = fixture.cluster.run_client(MINUTE, request).expect("request should complete");
    assert!(bytes.len() > 2 && bytes.iter().all(|bytes| *bytes > 0), "{bytes:?}");
    // Each partition needs two sequential GETs: the segment index and the first part.
    assert!(elapsed < 3 * SECOND, "{} partitions take {elapsed:?}", bytes.len());
}
