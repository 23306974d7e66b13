//! Latency and throughput of reads from tiered storage. Time is virtual, so only the object store's latency counts.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_io::{Class, now, spawn};
use sakia_protocol::batch::headers;
use sakia_protocol::list_offsets::EARLIEST_LOCAL;
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_remote::ObjectKey;
use sakia_remote::cost::Verb;
use sakia_store::simulated::Reach;
use sakia_store::{ObjectStore, SimulatedStore};

use crate::checks;
use crate::history::Place;
use crate::kafka::Kafka;
use crate::prepared::{UNCOMMITTED, fetch};
use crate::tier::{Rig, TIERED};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

/// Number of parts that the broker prefetches for a reader.
const GETS_AT_ONCE: usize = 4;

/// Returns how long a consumer takes to read from offset 0 to `end`.
async fn consume(kafka: Rc<Kafka>, end: i64) -> Duration {
    let (began, mut at) = (now(), 0);
    while at < end {
        let records = fetch(&kafka, at, UNCOMMITTED, 1 << 20).await.records.unwrap_or_default();
        at = headers(&records).last().map_or(at, |batch| batch.header.next_offset().get());
    }
    now() - began
}

/// Returns how long it takes to download `objects` with [`CONCURRENT_GETS`] plain GET requests at a time.
async fn get(store: Rc<dyn ObjectStore>, objects: Vec<(ObjectKey, u64)>) -> Duration {
    let (began, left) = (now(), Rc::new(RefCell::new(objects)));
    let getters = [(); GETS_AT_ONCE].map(|()| {
        let (store, left) = (store.clone(), left.clone());
        spawn(Class::Foreground, async move {
            loop {
                let Some((key, length)) = left.borrow_mut().pop() else { return };
                store.get(&key, 0..length).await.expect("file or object should exist");
            }
        })
    });
    for getter in getters {
        getter.await;
    }
    now() - began
}

/// Segments have a single part here. That is the worst case, because a reader is slowest at segment boundaries.
#[test]
fn remote_read_throughput_is_close_to_plain_gets() {
    let rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(8000);
    rig.cluster.end_clients(&rig.history);
    rig.cluster.world.run_for(5 * SECOND);
    let (end, tier) = (rig.offset(EARLIEST_LOCAL), &rig.cluster.tier);
    let is_cold = |key: &ObjectKey| {
        let base = key.as_str().rsplit('/').nth(1).and_then(|folder| folder.get(..20)?.parse().ok());
        key.as_str().ends_with("/000000") && base.is_some_and(|base: i64| base < end)
    };
    let length = |key: &ObjectKey| {
        tier.object(key).map_or(0, |object| u64::try_from(object.len()).expect("value fits the target type"))
    };
    let objects: Vec<_> = tier.keys().into_iter().filter(is_cold).map(|key| (key.clone(), length(&key))).collect();
    let count = objects.len();
    let world = &rig.cluster.world;
    let store: SimulatedStore = tier.client("plain");
    let getting = async move { get(Rc::new(store), objects).await };
    let got = world.block_on(&rig.cluster.outside, MINUTE, getting).expect("request should complete");
    let reading = consume(Kafka::new("reader", &rig.cluster.hosts()), end);
    let consumed = world.block_on(&rig.cluster.outside, MINUTE, reading).expect("read timed out");
    let share = got.as_secs_f64() / consumed.as_secs_f64();
    assert!(share >= 0.8, "reading {count} parts took {consumed:?}, versus {got:?} with plain GETs (ratio {share:.2})");
}

/// The topic has one replica, so the restarted broker also serves the second read.
#[test]
fn remote_segment_index_cache_survives_restart() {
    let mut rig = Rig::on_some(1, (2, 1), &[], &[]);
    rig.wait_for_local_start(300);
    rig.cluster.end_clients(&rig.history);
    rig.cluster.world.run_for(5 * SECOND);
    let end = rig.offset(EARLIEST_LOCAL);
    let read_all = |rig: &Rig| {
        let reading = consume(Kafka::new("reader", &rig.cluster.hosts()), end);
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, reading).expect("read timed out");
    };
    read_all(&rig);
    rig.cluster.world.run_for(SECOND);
    let tier = rig.cluster.tier.clone();
    tier.keys().iter().filter(|key| key.as_str().ends_with("/contents")).for_each(|key| tier.remove(key));
    let leader = checks::leader_of(&rig.cluster, &rig.place);
    rig.cluster.crash_broker(leader, Crash::Kill);
    rig.cluster.start_broker(leader);
    checks::wait_full_isr(&rig.cluster, std::slice::from_ref(&rig.place));
    assert_eq!(rig.offset(0), 0, "a timestamp lookup should also find the first record");
    read_all(&rig);
}

/// Fetches from offset 0 of all partitions of `topic` that share a leader with partition 0. `min_bytes` exceeds the
/// available data. Returns the bytes received per partition and the elapsed time.
async fn fetch_together(kafka: Rc<Kafka>, topic: &'static str, max_wait_ms: i32) -> (Vec<usize>, Duration) {
    fetch_topics(kafka, &[topic], (max_wait_ms, i32::MAX)).await
}

/// Like [`fetch_together`], for several topics and with a given `min_bytes`. The request goes to the leader of the
/// first topic's partition 0.
async fn fetch_topics(
    kafka: Rc<Kafka>,
    topics: &[&'static str],
    (max_wait_ms, min_bytes): (i32, i32),
) -> (Vec<usize>, Duration) {
    let (_, first) = kafka.partition(topics[0], 0).await.expect("metadata should be available");
    let mut wanted = Vec::new();
    for topic in topics {
        let (topic_id, _) = kafka.partition(topic, 0).await.expect("metadata should be available");
        let view = kafka.topic(topic).expect("metadata should be available");
        let together = (0..).zip(&view.partitions).filter(|(_, partition)| partition.leader == first.leader);
        let partitions = together.map(|(partition, _)| FetchPartition {
            partition,
            partition_max_bytes: 1 << 20,
            ..FetchPartition::default()
        });
        wanted.push(FetchTopic { topic_id, partitions: partitions.collect(), ..FetchTopic::default() });
    }
    let (topics, max_bytes) = (wanted, i32::MAX);
    let request = FetchRequest { replica_id: -1, max_wait_ms, min_bytes, max_bytes, topics, ..FetchRequest::default() };
    let leader =
        kafka.peer(first.leader.expect("partition should have a leader")).expect("broker address should be known");
    let began = now();
    let answer = leader.call(&request, 15, MINUTE).await.expect("leader should respond");
    let rows = answer.responses.into_iter().flat_map(|topic| topic.partitions);
    let bytes = rows.map(|row| {
        assert_eq!(row.error_code, 0);
        row.records.map_or(0, |records| records.len())
    });
    (bytes.collect(), now() - began)
}

/// Case tiering-5.
#[test]
fn remote_fetch_timeout_comes_from_broker_config_not_client() {
    let rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(100);
    rig.cluster.tier.change_faults(|faults| faults.reach = Reach::Down);
    for max_wait_ms in [0, 10_000] {
        let asking = fetch_together(Kafka::new("reader", &rig.cluster.hosts()), "cold", max_wait_ms);
        let answered = rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking);
        let (bytes, took) = answered.expect("request should complete");
        assert_eq!(bytes, [0]);
        assert!((490..550).contains(&took.as_millis()), "the fetch took {took:?} with max_wait_ms={max_wait_ms}");
    }
}

/// Case tiering-5. Only the first topic needs tiered storage, which is unreachable.
#[test]
fn fetch_returns_local_partitions_while_tiered_storage_is_down() {
    let rig = Rig::new(2, 2, &[]);
    let kafka = Kafka::new("admin", &rig.cluster.hosts());
    let creating = async move { kafka.create_topic("warm", 4, 2, &[]).await };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, creating).expect("topic creation timed out");
    let places: Vec<Place> = (0..4).map(|partition| ("warm".to_owned(), partition)).collect();
    checks::wait_full_isr(&rig.cluster, &places);
    places.iter().for_each(|place| rig.write(place));
    rig.wait_for_local_start(100);
    rig.cluster.end_clients(&rig.history);
    rig.cluster.tier.change_faults(|faults| faults.reach = Reach::Down);
    for bytes_min in [1, i32::MAX] {
        let asking = fetch_topics(Kafka::new("reader", &rig.cluster.hosts()), &["cold", "warm"], (500, bytes_min));
        let (bytes, took) =
            rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("request should complete");
        let (cold, warm) = bytes.split_first().expect("response should contain the requested partition");
        assert!(*cold == 0 && !warm.is_empty() && warm.iter().all(|bytes| *bytes > 0), "{bytes:?}");
        assert!(took < SECOND, "{took:?}");
    }
}

/// Case remote-wal-4, applied to consumer reads from tiered storage.
#[test]
fn corrupt_remote_read_is_retried_and_counted_as_error() {
    let rig = Rig::on_some(1, (2, 2), &[], &[("remote.fetch.max.wait.ms", "10000")]);
    rig.wait_for_local_start(100);
    rig.cluster.end_clients(&rig.history);
    let (tier, world) = (&rig.cluster.tier, &rig.cluster.world);
    let gets = || tier.ledger().attempts(Verb::Get);
    let before = gets();
    let asking = fetch_together(Kafka::new("reader", &rig.cluster.hosts()), "cold", 500);
    let reading = world.spawn_client(&rig.cluster.outside, asking);
    // The segment index and the first part are each corrupt on the first attempt and intact on the second.
    for (answered, turned) in (1..=4).zip([1000, 0, 1000, 0]) {
        tier.change_faults(|faults| faults.turned_gets_per_mille = turned);
        world.run_until(MINUTE, |_| gets() >= before + answered).expect("the broker should send another GET");
    }
    world.run_until(MINUTE, |_| reading.is_done()).expect("request should complete");
    let (bytes, took) = reading.take().expect("the fetch has completed");
    assert!(bytes[0] > 0 && took < SECOND, "{bytes:?} bytes after {took:?}");
    let counted = |what: &str| rig.cluster.metric(&format!("kafka_server_remote_fetch_{what}_total"), "reader");
    assert_eq!(counted("errors"), 2);
}

/// Case s3-2. An object to which access is denied may still exist.
#[test]
fn access_denied_is_retried_with_backoff() {
    let rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(100);
    rig.cluster.end_clients(&rig.history);
    rig.cluster.tier.change_faults(|faults| faults.reach = Reach::Denied);
    let gets = || rig.cluster.tier.ledger().attempts(Verb::Get);
    let fetch = || {
        let asking = fetch_together(Kafka::new("reader", &rig.cluster.hosts()), "cold", 500);
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("request should complete").0[0]
    };
    let before = gets();
    assert!((0..60).all(|_| fetch() == 0), "no records should be readable");
    let asked = gets() - before;
    assert!((1..10).contains(&asked), "the broker sent {asked} GETs in 30 seconds");
    rig.cluster.tier.change_faults(|faults| faults.reach = Reach::Up);
    assert!((0..30).any(|_| fetch() > 0), "reads should resume when access is restored");
}

#[test]
fn timestamp_lookup_does_not_steal_wakeup_from_fetch_of_same_part() {
    let rig = Rig::on_some(1, (2, 2), &[], &[("remote.fetch.max.wait.ms", "10000")]);
    rig.wait_for_local_start(100);
    rig.cluster.end_clients(&rig.history);
    rig.cluster.tier.change_faults(|faults| faults.slow = SECOND);
    let kafka = Kafka::new("searching", &rig.cluster.hosts());
    rig.cluster.world.spawn_client(&rig.cluster.outside, async move { kafka.offset("cold", 0, 0).await });
    rig.cluster.world.run_for(SECOND / 2);
    let asking = fetch_together(Kafka::new("reader", &rig.cluster.hosts()), "cold", 500);
    let (bytes, took) =
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("request should complete");
    assert!(bytes[0] > 0 && took < 4 * SECOND, "{bytes:?} bytes after {took:?}");
}

#[test]
fn partitions_of_one_fetch_are_read_concurrently() {
    let mut rig = Rig::on_some(1, (2, 2), &[], &[("remote.fetch.max.wait.ms", "10000")]);
    let kafka = Kafka::new("admin", &rig.cluster.hosts());
    let creating = async move { kafka.create_topic("wide", 6, 2, TIERED).await };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, creating).expect("topic creation timed out");
    let places: Vec<Place> = (0..6).map(|partition| ("wide".to_owned(), partition)).collect();
    checks::wait_full_isr(&rig.cluster, &places);
    places.iter().for_each(|place| rig.write(place));
    for place in places {
        rig.place = place;
        rig.wait_for_local_start(100);
    }
    rig.cluster.end_clients(&rig.history);
    rig.cluster.tier.change_faults(|faults| faults.slow = SECOND);
    let asking = fetch_together(Kafka::new("reader", &rig.cluster.hosts()), "wide", 500);
    let (bytes, took) =
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("request should complete");
    assert!(bytes.len() > 2 && bytes.iter().all(|bytes| *bytes > 0), "{bytes:?}");
    // Each partition needs two sequential GETs: the segment index and the first part.
    assert!(took < 3 * SECOND, "{} partitions take {took:?}", bytes.len());
}
