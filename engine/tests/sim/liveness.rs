//! Liveness: producers make progress under any bucket fault, and replication returns to the remote WAL once the bucket
//! recovers (R10, R12).
//!
//! The assertions use only broker metrics, metadata and virtual time.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_engine::remote_wal::combiner::LOCAL_BUCKET_TIMEOUT;
use sakia_io::now;
use sakia_io::sim::{Crash, Random};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_remote::ObjectKey;
use sakia_remote::cost::{StoreCounts, Verb};
use sakia_remote::wal::object::read_head;
use sakia_store::SimulatedBucket;
use sakia_store::simulated::Reach;

use crate::cluster::{Cluster, Shape, TWO_BUCKETS, object_key};
use crate::consumer::{Consumer, Source};
use crate::history::{History, Place, Promise};
use crate::kafka::{Kafka, ProducedTo};
use crate::producer::Writing;
use crate::witness::Witness;
use crate::{checks, producer};

const PATIENCE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
/// The `replica.lag.time.max.ms` of simulated clusters.
const LAG_MAX: Duration = Duration::from_millis(1500);
/// Exceeds the sum of the fallback delay, a request timeout and the circuit breaker's longest backoff.
const FINDS_BACK_WITHIN: Duration = Duration::from_secs(10);

/// Two brokers and one topic. Each broker leads one partition written with acks=all and one written with acks=1.
struct Rig {
    cluster: Cluster,
    history: Rc<History>,
    consumers: Vec<Rc<Consumer>>,
    places: Vec<Place>,
}

impl Rig {
    fn new(seed: u64) -> Self {
        Self::with(seed, Vec::new())
    }

    fn with(seed: u64, settings: Vec<(&'static str, String)>) -> Self {
        let cluster = Cluster::started(seed, &Shape { settings, ..Shape::default() });
        let hosts = cluster.hosts();
        let created = cluster.world.block_on(&cluster.outside, PATIENCE, async move {
            let kafka = Kafka::new("admin", &hosts);
            kafka.create_topic("steady", 4, 2, &[("min.insync.replicas", "2")]).await;
        });
        created.expect("topic creation timed out");
        let places: Vec<Place> = (0..4).map(|partition| ("steady".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &places);
        let history = History::new();
        let disks = cluster.brokers.iter().map(|node| node.machine.clone()).collect();
        history.witness.replace(Some(Witness::new(disks, [("steady".to_owned(), 2)].into())));
        Self { cluster, history, consumers: Vec::new(), places }
    }

    /// Starts a producer and a consumer on each partition.
    fn write(&mut self, pause_ms: std::ops::Range<u64>) {
        let mut random = self.cluster.world.random();
        let hosts = self.cluster.hosts();
        for place in self.places.clone() {
            let promise = if place.1 < 2 { Promise::All } else { Promise::Leader };
            let pause = Duration::from_millis(pause_ms.start)..Duration::from_millis(pause_ms.end);
            let writing = Writing { pause, ..Writing::steady(&place, &format!("w{}", place.1), promise) };
            self.begin(writing, random.fork(), &hosts);
            let consumer = Consumer::new(Kafka::new("reader", &hosts), self.history.clone(), &place, Source::Follower);
            self.cluster.world.spawn_client(&self.cluster.outside, consumer.clone().run());
            self.consumers.push(consumer);
        }
    }

    fn begin(&self, writing: Writing, random: Random, hosts: &[String]) {
        let kafka = Kafka::new(&writing.writer, hosts);
        let writing = producer::run(kafka, self.history.clone(), writing, random);
        self.cluster.spawn_awaited(&self.history, writing);
    }

    fn run_for(&self, duration: Duration) {
        self.cluster.world.run_for(duration);
    }

    /// Returns the number of acknowledged records per partition.
    fn acknowledged(&self) -> Vec<usize> {
        self.places.iter().map(|place| self.history.with(place, |partition| partition.acknowledged)).collect()
    }

    /// Returns the record bytes sent by direct replication.
    fn bytes_out(&self) -> u64 {
        self.cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "steady")
    }

    fn references_out(&self) -> u64 {
        self.cluster.metric("sakia_references_out_total", "")
    }

    fn fallbacks(&self, reason: &str) -> u64 {
        self.cluster.metric("sakia_wal_fallbacks_total", reason)
    }

    fn shrinks(&self) -> u64 {
        self.cluster.metric("kafka_server_replicamanager_isrshrinks_total", "")
    }

    fn under_replicated(&self) -> u64 {
        self.cluster.metric("kafka_server_replicamanager_underreplicatedpartitions", "")
    }

    /// Runs for `duration` and asserts every 50 ms that all ISRs are complete.
    fn run_in_sync(&self, duration: Duration) {
        let end = self.cluster.world.now() + duration;
        while self.cluster.world.now() < end {
            self.run_for(Duration::from_millis(50));
            let at = self.cluster.world.now().as_duration();
            assert_eq!(self.under_replicated(), 0, "a partition is under-replicated at {at:?}");
            assert_eq!(self.shrinks(), 0, "an ISR shrank by {at:?}");
        }
    }

    /// Runs for `seconds` and asserts that every partition acknowledges records in every second.
    fn run_acknowledged(&self, seconds: u32) {
        for _ in 0..seconds {
            let before = self.acknowledged();
            self.run_for(SECOND);
            let after = self.acknowledged();
            let at = self.cluster.world.now().as_duration();
            assert!(
                all_grew(&before, &after),
                "a partition made no progress in the second before {at:?}: {before:?}, {after:?}"
            );
        }
    }

    /// Runs for two seconds and asserts that replication uses only the remote WAL.
    fn is_by_reference(&self) {
        let (bytes, references, before) = (self.bytes_out(), self.references_out(), self.acknowledged());
        self.run_for(SECOND * 2);
        assert_eq!(self.bytes_out() - bytes, 0, "records were replicated directly");
        assert!(self.references_out() > references, "no object references were sent");
        assert!(all_grew(&before, &self.acknowledged()), "a partition made no progress");
        let fallen_back = self.cluster.metric("sakia_wal_fallback_partitions", "");
        assert_eq!(fallen_back, 0, "partitions are still in fallback");
    }

    /// Returns the indexes of the buckets that hold the broker's latest WAL stream.
    fn buckets_of(&self, broker: usize) -> Vec<usize> {
        let (stream, _) = self.cluster.last_object(broker).expect("broker should have uploaded a WAL object");
        let holds = |bucket: &SimulatedBucket| bucket.keys().iter().any(|key| key.as_str().starts_with(&stream));
        let numbered = self.cluster.buckets.iter().enumerate();
        numbered.filter(|(_, bucket)| holds(bucket)).map(|(number, _)| number).collect()
    }

    /// Returns the number of requests that the broker has sent to the bucket.
    fn asked(&self, broker: usize) -> u64 {
        let name = self.cluster.brokers[broker].machine.name();
        Verb::ALL.into_iter().map(|verb| self.cluster.bucket.requests(&name, verb).sent).sum()
    }

    /// Stops the clients and runs the final checks.
    fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &self.consumers);
    }
}

fn all_grew(before: &[usize], after: &[usize]) -> bool {
    before.iter().zip(after).all(|(before, after)| after > before)
}

#[test]
fn steady_load_keeps_every_replica_in_sync() {
    let mut rig = Rig::new(11);
    rig.write(1..4);
    rig.run_in_sync(LAG_MAX * 4);
    rig.is_by_reference();
    let acknowledged: usize = rig.acknowledged().iter().sum();
    assert!(acknowledged > 1000, "only {acknowledged} records were acknowledged");
    rig.finish();
}

/// Returns the number of PUTs in ten seconds under load, and asserts that no partition is in fallback.
fn puts_under(settings: Vec<(&'static str, String)>) -> u64 {
    const SECONDS: u32 = 10;
    let mut rig = Rig::with(17, settings);
    rig.write(1..4);
    // The rate limit for a budget takes effect after five seconds.
    rig.run_in_sync(SECOND * 6);
    let before = rig.cluster.bucket.ledger().attempts(Verb::Put);
    rig.run_in_sync(SECOND * SECONDS);
    let puts = rig.cluster.bucket.ledger().attempts(Verb::Put) - before;
    rig.is_by_reference();
    assert_eq!(rig.cluster.metric("sakia_wal_puts_above_ceiling_total", ""), 0);
    rig.finish();
    puts
}

#[test]
fn put_rate_limit_is_respected_without_fallback() {
    let free = puts_under(Vec::new());
    assert!(free > 1000, "two brokers uploaded only {free} objects without a limit");
    let held = puts_under(vec![("remote.wal.put.rate.max", "20".to_owned())]);
    assert!(
        (350..=402).contains(&held),
        "two brokers uploaded {held} objects in ten seconds with a limit of 20 per second each"
    );
    // Twenty PUTs per second cost 58.58 USD per month.
    let paid = puts_under(vec![("remote.wal.monthly.budget.usd", "58.58".to_owned())]);
    assert!((200..=402).contains(&paid), "{paid} objects were uploaded under the budget");
}

/// Covers R12.
#[test]
fn put_rate_limit_delays_objects_by_at_most_a_quarter_of_fallback_delay() {
    let mut rig = Rig::with(46, vec![("remote.wal.put.rate.max", "1".to_owned())]);
    rig.write(1..4);
    rig.run_in_sync(SECOND * 2);
    let before = rig.cluster.bucket.ledger().attempts(Verb::Put);
    rig.run_in_sync(SECOND * 10);
    let puts = rig.cluster.bucket.ledger().attempts(Verb::Put) - before;
    assert!(
        (150..=205).contains(&puts),
        "two brokers uploaded {puts} objects in ten seconds; expected one per 100 ms each"
    );
    assert!(
        rig.cluster.metric("sakia_wal_puts_above_ceiling_total", "") > 100,
        "PUTs above the limit should be counted"
    );
    rig.is_by_reference();
    rig.finish();
}

/// Stalls some requests beyond the fallback delay for ten seconds. Returns the number of fallbacks, and the numbers of
/// hedged PUTs and GETs.
fn fallbacks_under_stalls(hedged_percent: &str) -> (u64, [u64; 2]) {
    let hedges = ["remote.wal.put.hedge.max.percent", "remote.wal.get.hedge.max.percent"];
    let mut rig = Rig::with(45, hedges.map(|name| (name, hedged_percent.to_owned())).into());
    rig.write(1..4);
    // Hedging needs a few dozen requests to estimate the normal latency.
    rig.run_for(SECOND * 3);
    let before = rig.fallbacks("");
    rig.cluster.bucket.change_faults(|faults| faults.stalls_per_mille = 5);
    rig.run_for(SECOND * 10);
    let fallbacks = rig.fallbacks("") - before;
    let twice = ["put", "get"].map(|verb| rig.cluster.metric("sakia_wal_hedged_requests_total", verb));
    rig.finish();
    (fallbacks, twice)
}

/// Covers R13.
#[test]
fn hedging_of_stalled_requests_avoids_fallbacks() {
    let (alone, twice) = fallbacks_under_stalls("0");
    assert_eq!(twice, [0; 2], "no request should be hedged when hedging is disabled");
    assert!(alone >= 5, "stalls caused only {alone} fallbacks");
    let (hedged, twice) = fallbacks_under_stalls("50");
    assert!(twice.iter().all(|count| *count > 0), "both PUTs and GETs should be hedged: {twice:?}");
    assert!(hedged * 3 < alone, "{hedged} fallbacks with hedging, {alone} without");
}

#[test]
fn followers_read_compressed_slices() {
    let mut rig = Rig::with(18, vec![("remote.wal.compression.type", "zstd".to_owned())]);
    let mut random = rig.cluster.world.random();
    let hosts = rig.cluster.hosts();
    for place in rig.places.clone() {
        let writing =
            Writing { value_bytes: 2000..4000, ..Writing::steady(&place, &format!("w{}", place.1), Promise::All) };
        rig.begin(writing, random.fork(), &hosts);
        let consumer = Consumer::new(Kafka::new("reader", &hosts), rig.history.clone(), &place, Source::Follower);
        rig.cluster.world.spawn_client(&rig.cluster.outside, consumer.clone().run());
        rig.consumers.push(consumer);
    }
    rig.run_for(SECOND * 2);
    rig.is_by_reference();
    let objects = rig.cluster.objects().into_iter().filter_map(|key| rig.cluster.bucket.object(&key));
    let (mut stored, mut raw) = (0, 0);
    for object in objects {
        let head = read_head(&object).expect("the bucket should hold only WAL objects");
        for slice in head.slices().filter(|slice| slice.codec == Compression::Zstd) {
            stored += slice.end - slice.start;
            raw += u64::from(slice.raw_length);
        }
    }
    assert!(raw > 1_000_000 && stored < raw / 10 * 9, "{raw} record bytes were compressed to {stored}");
    rig.finish();
}

#[test]
fn record_after_two_idle_minutes_commits_without_delay() {
    let rig = Rig::new(12);
    // Opening a new connection would exceed the latency bound below.
    rig.cluster.bucket.change_faults(|faults| faults.connecting = Duration::from_millis(100));
    // Skip the label requests at broker startup.
    rig.run_for(SECOND * 2);
    let before = rig.cluster.bucket.ledger();
    rig.run_in_sync(Duration::from_secs(120));
    let idle = rig.cluster.bucket.ledger().since(&before);
    assert_eq!(idle.attempts(Verb::Put), 0, "idle brokers should not upload");
    assert!((20..=26).contains(&idle.attempts(Verb::Get)), "each broker should keep one connection alive: {idle:?}");
    let hosts = rig.cluster.hosts();
    let place = rig.places[0].clone();
    let took = rig.cluster.world.block_on(&rig.cluster.outside, PATIENCE, async move {
        let kafka = Kafka::new("late", &hosts);
        let (id, view) = kafka.partition(&place.0, 0).await.expect("metadata should be available");
        let leader = view.leader.expect("partition should have a leader");
        let began = now();
        let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"late")]);
        let produced = ProducedTo { topic: &place.0, id, partition: 0, acks: -1, records: &records };
        let row = kafka.produce(leader, produced).await.expect("request should complete");
        assert_eq!(ErrorCode::from_wire(row.error_code), ErrorCode::None);
        now() - began
    });
    let took = took.expect("request should complete");
    assert!(took < Duration::from_millis(100), "the produce request took {took:?}");
    assert_eq!(rig.bytes_out(), 0, "the record should be replicated through the remote WAL");
    assert!(rig.references_out() > 0);
}

#[test]
fn brokers_without_topics_send_no_bucket_requests() {
    let cluster = Cluster::started(19, &Shape::default());
    cluster.world.run_for(SECOND * 5);
    let before = cluster.bucket.ledger();
    cluster.world.run_for(SECOND * 120);
    assert_eq!(cluster.bucket.ledger().since(&before), StoreCounts::default());
}

#[test]
fn bucket_outage_falls_back_to_direct_replication_and_recovers() {
    let mut rig = Rig::new(13);
    rig.write(20..60);
    rig.run_for(SECOND * 2);
    rig.is_by_reference();
    rig.cluster.bucket.change_faults(|faults| faults.reach = Reach::Down);
    let (bytes, references) = (rig.bytes_out(), rig.references_out());
    // The initial fallback may delay an acknowledgement by more than a second.
    rig.run_for(SECOND * 2);
    rig.run_acknowledged(58);
    assert!(rig.bytes_out() > bytes + 10_000, "replication should fall back to direct mode");
    assert_eq!(
        rig.cluster.metric("sakia_cross_zone_bytes_total", "records"),
        rig.bytes_out(),
        "direct replication should count as cross-zone traffic"
    );
    assert!(rig.references_out() < references + 50, "references were sent during the outage");
    assert!(rig.cluster.metric("sakia_wal_fallback_partitions", "") > 0, "the metrics should show the fallback");
    let waits = (0..20).any(|_| {
        rig.run_for(Duration::from_millis(50));
        rig.cluster.metric("sakia_wal_queued_bytes", "plain") > 0
            && rig.cluster.metric("sakia_wal_queued_ranges", "") > 0
    });
    assert!(waits, "the metrics should show the upload backlog");
    assert_eq!(rig.shrinks(), 0, "no ISR should shrink");
    rig.cluster.bucket.change_faults(|faults| faults.reach = Reach::Up);
    rig.run_for(FINDS_BACK_WITHIN);
    rig.is_by_reference();
    rig.finish();
}

#[test]
fn broker_without_bucket_access_falls_back_and_recovers() {
    let mut rig = Rig::new(14);
    rig.write(5..15);
    rig.run_for(SECOND * 2);
    rig.is_by_reference();
    let (cut, leader) = (1, 0);
    let name = rig.cluster.brokers[cut].machine.name();
    let bytes_in = |rig: &Rig, broker: usize| {
        rig.cluster.brokers[broker].metric("kafka_server_brokertopicmetrics_replicationbytesin_total", "steady")
    };
    let objects = |rig: &Rig| rig.cluster.brokers[leader].metric("sakia_wal_objects_total", "");
    let (before, written) = ([leader, cut].map(|broker| bytes_in(&rig, broker)), objects(&rig));
    rig.cluster.bucket.change_faults(|faults| {
        faults.cut_clients.insert(name);
    });
    rig.run_for(SECOND * 2);
    rig.run_acknowledged(10);
    assert!(bytes_in(&rig, cut) > before[cut] + 10_000, "the disconnected broker should fetch directly");
    // The disconnected broker cannot upload either, so its follower also falls back.
    assert!(
        bytes_in(&rig, leader) > before[leader] + 10_000,
        "the follower of the disconnected broker should fetch directly"
    );
    assert!(objects(&rig) > written + 20, "the other broker should keep uploading");
    assert_eq!(rig.shrinks(), 0, "no ISR should shrink");
    rig.cluster.bucket.change_faults(|faults| faults.cut_clients.clear());
    rig.run_for(FINDS_BACK_WITHIN);
    rig.is_by_reference();
    rig.finish();
}

/// Case remote-wal-1.
#[test]
fn broker_starting_with_throttled_bucket_backs_off() {
    let mut rig = Rig::new(31);
    rig.write(20..60);
    rig.run_for(SECOND * 2);
    rig.cluster.crash_broker(1, Crash::Kill);
    rig.cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 1000);
    let before = rig.asked(1);
    rig.cluster.start_broker(1);
    rig.run_for(SECOND * 60);
    let asked = rig.asked(1) - before;
    assert!((10..300).contains(&asked), "the broker sent {asked} requests in a minute");
    rig.cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 0);
    rig.run_for(FINDS_BACK_WITHIN);
    rig.is_by_reference();
    rig.finish();
}

/// Cases s3-2 and remote-wal-3: an object to which access is denied is not treated as missing.
#[test]
fn access_denied_backs_off_and_recovers() {
    // The short retention makes garbage collection run during the outage too.
    let mut rig = Rig::with(47, vec![("remote.wal.retention.ms", "5000".to_owned())]);
    rig.write(20..60);
    rig.run_for(SECOND * 7);
    rig.is_by_reference();
    let missing = |rig: &Rig| rig.cluster.metric("sakia_wal_get_failures_total", "missing");
    let refused = |rig: &Rig| rig.cluster.metric("kafka_server_remote_wal_put_requests_total", "4xx");
    let before = (missing(&rig), refused(&rig));
    rig.cluster.bucket.change_faults(|faults| faults.reach = Reach::Denied);
    rig.run_for(SECOND * 2);
    let asked = [0, 1].map(|broker| rig.asked(broker));
    rig.run_acknowledged(58);
    let asked = [0, 1].map(|broker| rig.asked(broker) - asked[broker]);
    assert!(asked.iter().all(|asked| *asked < 120), "the brokers sent {asked:?} requests in a minute");
    assert_eq!(missing(&rig), before.0, "no object should be counted as missing");
    assert!(refused(&rig) > before.1, "the metrics should show the rejected PUTs");
    assert_eq!(rig.shrinks(), 0, "no ISR should shrink");
    rig.cluster.bucket.change_faults(|faults| faults.reach = Reach::Up);
    rig.run_for(FINDS_BACK_WITHIN);
    rig.is_by_reference();
    rig.finish();
}

/// Case s3-3.
#[test]
fn stalled_upload_does_not_delay_other_uploads() {
    let mut rig = Rig::with(48, vec![("remote.wal.put.hedge.max.percent", "0".to_owned())]);
    rig.write(1..4);
    rig.run_for(SECOND * 2);
    let name = rig.cluster.brokers[0].machine.name();
    let puts = |rig: &Rig| rig.cluster.bucket.requests(&name, Verb::Put);
    let sent = puts(&rig).sent;
    rig.cluster.bucket.change_faults(|faults| faults.stalls_per_mille = 1000);
    rig.cluster.world.run_until(SECOND, |_| puts(&rig).sent > sent).expect("the broker should upload continuously");
    rig.cluster.bucket.change_faults(|faults| faults.stalls_per_mille = 0);
    let before = puts(&rig);
    // The stalled upload takes one second.
    rig.run_for(SECOND / 2);
    let others = puts(&rig).carried_out - before.carried_out;
    assert!(others > 10, "only {others} uploads completed in half a second");
    rig.finish();
}

/// Covers R13.
#[test]
fn outage_of_one_bucket_affects_only_leaders_that_use_it() {
    let mut rig = Rig::with(29, vec![("remote.wal.storage.url", TWO_BUCKETS.to_owned())]);
    rig.write(5..15);
    rig.run_for(SECOND * 2);
    rig.is_by_reference();
    assert_eq!(
        [0, 1].map(|broker| rig.buckets_of(broker)),
        [[0], [1]],
        "each broker should use the bucket of its zone"
    );
    let bytes_out = |rig: &Rig, broker: usize| {
        rig.cluster.brokers[broker].metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "steady")
    };
    let references = |rig: &Rig, broker: usize| rig.cluster.brokers[broker].metric("sakia_references_out_total", "");
    let before = ([0, 1].map(|broker| bytes_out(&rig, broker)), references(&rig, 0));
    rig.cluster.buckets[1].change_faults(|faults| faults.reach = Reach::Down);
    rig.run_for(SECOND * 2);
    rig.run_acknowledged(20);
    assert_eq!(bytes_out(&rig, 0), before.0[0], "the leader with a working bucket should not fall back");
    assert!(references(&rig, 0) > before.1 + 200, "that leader should keep sending references");
    assert!(bytes_out(&rig, 1) > before.0[1] + 10_000, "the other leader should fall back");
    assert_eq!(rig.shrinks(), 0, "no ISR should shrink");
    rig.cluster.buckets[1].change_faults(|faults| faults.reach = Reach::Up);
    rig.run_for(FINDS_BACK_WITHIN);
    rig.is_by_reference();
    rig.finish();
}

/// Covers R13.
#[test]
fn broker_uses_another_bucket_if_its_own_is_down_at_registration() {
    let (buckets, leads_again) = ("remote.wal.storage.url", "leader.imbalance.check.interval.seconds");
    let mut rig = Rig::with(30, vec![(buckets, TWO_BUCKETS.to_owned()), (leads_again, "1".to_owned())]);
    rig.write(5..15);
    rig.run_for(SECOND * 2);
    rig.cluster.buckets[1].change_faults(|faults| faults.reach = Reach::Down);
    rig.run_for(SECOND * 3);
    rig.cluster.crash_broker(1, Crash::Kill);
    rig.cluster.start_broker(1);
    rig.run_for(LOCAL_BUCKET_TIMEOUT + FINDS_BACK_WITHIN);
    assert_eq!(rig.buckets_of(1), [0]);
    rig.is_by_reference();
    rig.cluster.buckets[1].change_faults(|faults| faults.reach = Reach::Up);
    rig.run_for(SECOND * 5);
    assert_eq!(rig.buckets_of(1), [0], "existing streams should not change buckets");
    rig.finish();
}

/// Case remote-wal-3.
#[test]
fn missing_object_falls_back_only_for_its_records() {
    let mut rig = Rig::new(15);
    rig.write(5..15);
    rig.run_for(SECOND * 2);
    rig.is_by_reference();
    let bytes = rig.bytes_out();
    let hidden = hide_next_object(&rig.cluster, 0);
    rig.run_in_sync(SECOND * 3);
    let object = rig.cluster.bucket.object(&hidden).expect("the hidden object should have been uploaded");
    let unreadable = rig.fallbacks("object_unreadable");
    assert!((1..=2).contains(&unreadable), "expected a fallback for each partition in the object, found {unreadable}");
    let sent = rig.bytes_out() - bytes;
    assert!(sent > 0, "the object's records should be replicated directly");
    // The fallback covers the object's records, and at most those produced during the retries.
    let object = u64::try_from(object.len()).expect("value fits the target type");
    assert!(sent < object * 16, "{sent} bytes were sent for an object of {object}");
    rig.is_by_reference();
    rig.finish();
}

/// Makes one of the broker's next objects appear missing, and returns its key.
fn hide_next_object(cluster: &Cluster, broker: usize) -> ObjectKey {
    let (stream, sequence) = cluster.last_object(broker).expect("broker should have uploaded a WAL object");
    // Skip ahead, because uploads may already be in flight.
    let next = object_key(&stream, sequence + 3);
    cluster.bucket.change_faults(|faults| {
        faults.hidden.insert(next.clone());
    });
    next
}

#[test]
fn unresponsive_bucket_does_not_block_producers() {
    let mut rig = Rig::new(16);
    rig.write(5..15);
    rig.run_for(SECOND * 2);
    rig.is_by_reference();
    let bytes = rig.bytes_out();
    rig.cluster.bucket.change_faults(|faults| faults.slow = SECOND * 20);
    rig.run_for(SECOND * 2);
    rig.run_acknowledged(18);
    assert!(rig.bytes_out() > bytes + 10_000, "replication should fall back to direct mode");
    assert_eq!(rig.shrinks(), 0, "no ISR should shrink");
    rig.cluster.bucket.change_faults(|faults| faults.slow = Duration::ZERO);
    // Requests sent during the stall still take the full 20 seconds.
    rig.run_for(SECOND * 20 + FINDS_BACK_WITHIN);
    rig.is_by_reference();
    rig.finish();
}

#[test]
fn wal_objects_expire_and_logs_keep_their_records() {
    let settings = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let mut cluster = Cluster::started(41, &Shape { settings, ..Shape::default() });
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("aging", 1, 2, &[("min.insync.replicas", "2")]).await };
    cluster.world.block_on(&cluster.outside, PATIENCE, creating).expect("topic creation timed out");
    let place: Place = ("aging".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    let history = History::new();
    let writing = Writing::steady(&place, "w0", Promise::All);
    let running = producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, running);
    cluster.world.run_for(SECOND);
    let early = cluster.objects();
    assert!(early.len() > 10, "{} objects", early.len());
    cluster.world.run_for(SECOND / 2);
    assert!(
        early.iter().all(|key| cluster.bucket.object(key).is_some()),
        "objects should be kept until retention expires"
    );
    cluster.world.run_for(SECOND * 5);
    assert!(early.iter().all(|key| cluster.bucket.object(key).is_none()), "expired objects should be deleted");
    assert!(!cluster.objects().is_empty(), "newer objects should exist");
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn clock_jumps_do_not_affect_object_expiry() {
    const TEN_MINUTES_MS: i64 = 600_000;
    let mut rig = Rig::with(44, vec![("remote.wal.retention.ms", "5000".to_owned())]);
    rig.write(5..15);
    rig.run_for(SECOND);
    let early = rig.cluster.objects();
    assert!(early.len() > 10, "{} objects", early.len());
    for (node, by_ms) in rig.cluster.brokers.iter().zip([TEN_MINUTES_MS, -TEN_MINUTES_MS]) {
        node.machine.clock().jump_ms(by_ms);
    }
    let left = |rig: &Rig| early.iter().filter(|key| rig.cluster.bucket.object(key).is_some()).count();
    rig.run_for(SECOND * 2);
    assert_eq!(left(&rig), early.len(), "objects should be kept until retention expires");
    rig.run_for(SECOND * 8);
    assert_eq!(left(&rig), 0, "expired objects should be deleted");
    rig.finish();
}

#[test]
fn objects_of_dead_broker_are_deleted_by_another() {
    let settings = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let mut cluster = Cluster::started(43, &Shape { settings, ..Shape::default() });
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("left", 2, 2, &[]).await };
    cluster.world.block_on(&cluster.outside, PATIENCE, creating).expect("topic creation timed out");
    let places: Vec<Place> = (0..2).map(|partition| ("left".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &places);
    let history = History::new();
    for place in &places {
        let kafka = Kafka::new("writer", &cluster.hosts());
        let writing = Writing::steady(place, &format!("w{}", place.1), Promise::All);
        cluster.spawn_awaited(&history, producer::run(kafka, history.clone(), writing, cluster.world.random()));
    }
    cluster.world.run_for(SECOND);
    cluster.end_clients(&history);
    cluster.crash_broker(0, Crash::Kill);
    let left = |cluster: &Cluster| cluster.bucket.keys().iter().filter(|key| key.as_str().contains("/wal/1/")).count();
    // The surviving broker deletes its own objects by age, without listing the bucket.
    cluster.world.run_for(SECOND * 5);
    assert!(left(&cluster) > 10, "{} objects of the dead broker", left(&cluster));
    let cleaned = cluster.world.run_until(SECOND * 900, |_| cluster.objects().is_empty());
    cleaned.expect("expired objects of all brokers should be deleted");
    checks::finish(&mut cluster, &history, &[]);
}
