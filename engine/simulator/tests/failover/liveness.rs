//! Liveness: producers make progress under any bucket fault, and replication returns to the remote WAL once the bucket
//! recovers (R10, R12).
//!
//! The assertions use only broker metrics, metadata and virtual time.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::BrokerConfig;
use sakia_io::now;
use sakia_io::sim::{Crash, Random};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_remote::ObjectKey;
use sakia_remote::cost::{StoreCounts, Verb};
use sakia_remote::wal::object::read_head;
use sakia_store::SimulatedBucket;
use sakia_store::simulated::Availability;
use sakia_wal::combiner::LOCAL_BUCKET_TIMEOUT;
use usize_cast::FromUsize;

use crate::checkers::checks;
use crate::checkers::durability_checker::DurabilityChecker;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::SECOND;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec, TWO_BUCKETS, object_key};
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer;
use crate::workloads::producer::Workload;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The `replica.lag.time.max.ms` of simulated clusters.
const LAG_MAX: Duration = Duration::from_millis(1500);
/// Exceeds the sum of the fallback delay, a request timeout and the circuit breaker's longest backoff.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// Two brokers and one topic. Each broker leads one partition written with acks=all and one written with acks=1.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    consumers: Vec<Rc<Consumer>>,
    partitions: Vec<TopicPartition>,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        Self::with(seed, Vec::new())
    }

    fn with(seed: u64, configs: Vec<(&'static str, String)>) -> Self {
        Self::with_spec(seed, &ClusterSpec { configs, ..ClusterSpec::default() })
    }

    fn with_spec(seed: u64, spec: &ClusterSpec) -> Self {
        let cluster = Cluster::started(seed, spec);
        cluster.create_topic("steady", 4, 2, &[("min.insync.replicas", "2")]);
        let partitions: Vec<TopicPartition> = (0..4).map(|partition| ("steady".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &partitions);
        let history = History::new();
        let disks = cluster.brokers.iter().map(|node| node.machine.clone()).collect();
        history.durability_checker.replace(Some(DurabilityChecker::new(disks, [("steady".to_owned(), 2)].into())));
        Self { cluster, history, consumers: Vec::new(), partitions }
    }

    /// Starts a producer and a consumer on each partition.
    fn write(&mut self, pause_ms: std::ops::Range<u64>) {
        let mut random = self.cluster.world.random();
        let hosts = self.cluster.hosts();
        for tp in self.partitions.clone() {
            let acks = if tp.1 < 2 { Acks::All } else { Acks::Leader };
            let pause = Duration::from_millis(pause_ms.start)..Duration::from_millis(pause_ms.end);
            let writing = Workload { pause, ..Workload::steady(&tp, &format!("w{}", tp.1), acks) };
            self.start_producer(writing, random.fork(), &hosts);
            let consumer =
                Consumer::new(KafkaClient::new("reader", &hosts), self.history.clone(), &tp, FetchSource::Follower);
            self.cluster.world.spawn_client(&self.cluster.client_machine, consumer.clone().run());
            self.consumers.push(consumer);
        }
    }

    /// Starts the clients, and runs until they are known to be served through the remote WAL.
    fn write_through_remote_wal(&mut self, pause_ms: std::ops::Range<u64>) {
        self.write(pause_ms);
        self.run_for(SECOND * 2);
        self.assert_uses_remote_wal();
    }

    fn start_producer(&self, writing: Workload, random: Random, hosts: &[String]) {
        let kafka = KafkaClient::new(&writing.writer, hosts);
        let writing = producer::run(kafka, self.history.clone(), writing, random);
        self.cluster.spawn_awaited(&self.history, writing);
    }

    fn run_for(&self, duration: Duration) {
        self.cluster.world.run_for(duration);
    }

    /// Returns the number of acknowledged records per partition.
    fn acknowledged(&self) -> Vec<usize> {
        self.partitions.iter().map(|tp| self.history.with(tp, |partition| partition.acknowledged)).collect()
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
    fn assert_uses_remote_wal(&self) {
        let bytes = self.bytes_out();
        let references = self.references_out();
        let before = self.acknowledged();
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
    fn bucket_requests(&self, broker: usize) -> u64 {
        let name = self.cluster.brokers[broker].machine.name();
        Verb::ALL.into_iter().map(|verb| self.cluster.bucket.requests(&name, verb).sent).sum()
    }

    fn end_outage_and_finish(self, bucket: usize) {
        self.cluster.buckets[bucket].change_faults(|faults| faults.availability = Availability::Up);
        self.run_for(RECOVERY_TIME);
        self.assert_uses_remote_wal();
        self.finish();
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
#[ignore = "slow"]
fn steady_load_keeps_every_replica_in_sync() {
    let mut fixture = Fixture::new(11);
    fixture.write(1..4);
    fixture.run_in_sync(LAG_MAX * 4);
    fixture.assert_uses_remote_wal();
    let acknowledged: usize = fixture.acknowledged().iter().sum();
    assert!(acknowledged > 1000, "only {acknowledged} records were acknowledged");
    fixture.finish();
}

/// Returns the number of PUTs in ten seconds under load, and asserts that no partition is in fallback.
fn puts_under(configs: Vec<(&'static str, String)>) -> u64 {
    const SECONDS: u32 = 10;
    let mut fixture = Fixture::with(17, configs);
    fixture.write(1..4);
    // The rate limit for a budget takes effect after five seconds.
    fixture.run_in_sync(SECOND * 6);
    let before = fixture.cluster.bucket.ledger().attempts(Verb::Put);
    fixture.run_in_sync(SECOND * SECONDS);
    let puts = fixture.cluster.bucket.ledger().attempts(Verb::Put) - before;
    fixture.assert_uses_remote_wal();
    assert_eq!(fixture.cluster.metric("sakia_wal_puts_over_limit_total", ""), 0);
    fixture.finish();
    puts
}

#[test]
#[ignore = "slow"]
fn put_rate_limit_is_respected_without_fallback() {
    let unlimited = puts_under(Vec::new());
    assert!(unlimited > 1000, "two brokers uploaded only {unlimited} objects without a limit");
    let limited = puts_under(vec![("remote.wal.put.rate.max", "20".to_owned())]);
    assert!(
        (350..=402).contains(&limited),
        "two brokers uploaded {limited} objects in ten seconds with a limit of 20 per second each"
    );
    // Twenty PUTs per second cost 58.58 USD per month.
    let budgeted = puts_under(vec![("remote.wal.monthly.budget.usd", "58.58".to_owned())]);
    assert!((200..=402).contains(&budgeted), "{budgeted} objects were uploaded under the budget");
}

/// Covers R12.
#[test]
#[ignore = "slow"]
fn put_rate_limit_delays_objects_by_at_most_a_quarter_of_fallback_delay() {
    let mut fixture = Fixture::with(46, vec![("remote.wal.put.rate.max", "1".to_owned())]);
    fixture.write(1..4);
    fixture.run_in_sync(SECOND * 2);
    let before = fixture.cluster.bucket.ledger().attempts(Verb::Put);
    fixture.run_in_sync(SECOND * 10);
    let puts = fixture.cluster.bucket.ledger().attempts(Verb::Put) - before;
    assert!(
        (150..=205).contains(&puts),
        "two brokers uploaded {puts} objects in ten seconds; expected one per 100 ms each"
    );
    assert!(
        fixture.cluster.metric("sakia_wal_puts_over_limit_total", "") > 100,
        "PUTs above the limit should be counted"
    );
    fixture.assert_uses_remote_wal();
    fixture.finish();
}

/// Stalls some requests beyond the fallback delay for ten seconds. Returns the number of fallbacks, and the numbers of
/// hedged PUTs and GETs.
fn fallbacks_under_stalls<const HEDGED_PERCENT: u64>() -> (u64, [u64; 2]) {
    let set_hedges = |config: &mut BrokerConfig| {
        config.wal.put_hedge_percent = HEDGED_PERCENT;
        config.wal.get_hedge_percent = HEDGED_PERCENT;
    };
    let mut fixture =
        Fixture::with_spec(45, &ClusterSpec { adjust_config: Some(set_hedges), ..ClusterSpec::default() });
    fixture.write(1..4);
    // Hedging needs a few dozen requests to estimate the normal latency.
    fixture.run_for(SECOND * 3);
    let before = fixture.fallbacks("");
    fixture.cluster.bucket.change_faults(|faults| faults.stalls_per_mille = 5);
    fixture.run_for(SECOND * 10);
    let fallbacks = fixture.fallbacks("") - before;
    let hedged_requests = ["put", "get"].map(|verb| fixture.cluster.metric("sakia_wal_hedged_requests_total", verb));
    fixture.finish();
    (fallbacks, hedged_requests)
}

/// Covers R13.
#[test]
#[ignore = "slow"]
fn hedging_of_stalled_requests_avoids_fallbacks() {
    let (unhedged, hedged_requests) = fallbacks_under_stalls::<0>();
    assert_eq!(hedged_requests, [0; 2], "no request should be hedged when hedging is disabled");
    assert!(unhedged >= 5, "stalls caused only {unhedged} fallbacks");
    let (hedged, hedged_requests) = fallbacks_under_stalls::<50>();
    assert!(hedged_requests.iter().all(|count| *count > 0), "both PUTs and GETs should be hedged: {hedged_requests:?}");
    assert!(hedged * 3 < unhedged, "{hedged} fallbacks with hedging, {unhedged} without");
}

#[test]
#[ignore = "slow"]
fn followers_read_compressed_slices() {
    let mut fixture = Fixture::with(18, vec![("remote.wal.compression.type", "zstd".to_owned())]);
    let mut random = fixture.cluster.world.random();
    let hosts = fixture.cluster.hosts();
    for tp in fixture.partitions.clone() {
        let writing = Workload { value_bytes: 2000..4000, ..Workload::steady(&tp, &format!("w{}", tp.1), Acks::All) };
        fixture.start_producer(writing, random.fork(), &hosts);
        let consumer =
            Consumer::new(KafkaClient::new("reader", &hosts), fixture.history.clone(), &tp, FetchSource::Follower);
        fixture.cluster.world.spawn_client(&fixture.cluster.client_machine, consumer.clone().run());
        fixture.consumers.push(consumer);
    }
    fixture.run_for(SECOND * 2);
    fixture.assert_uses_remote_wal();
    let objects = fixture.cluster.objects().into_iter().filter_map(|key| fixture.cluster.bucket.object(&key));
    let mut stored = 0;
    let mut raw = 0;
    for object in objects {
        let head = read_head(&object).expect("the bucket should hold only WAL objects");
        for slice in head.slices().filter(|slice| slice.codec == Compression::Zstd) {
            stored += slice.end - slice.start;
            raw += u64::from(slice.raw_length);
        }
    }
    assert!(raw > 1_000_000 && stored < raw / 10 * 9, "{raw} record bytes were compressed to {stored}");
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn record_after_two_idle_minutes_commits_without_delay() {
    let fixture = Fixture::new(12);
    let topic = fixture.partitions[0].0.clone();
    fixture.cluster.with_client("early", async move |kafka| {
        let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"early")]);
        kafka.send(&topic, &records).await
    });
    // Opening a new connection would exceed the latency bound below.
    fixture.cluster.bucket.change_faults(|faults| faults.connect_latency = Duration::from_millis(100));
    // Skip the label requests at broker startup.
    fixture.run_for(SECOND * 2);
    let before = fixture.cluster.bucket.ledger();
    fixture.run_in_sync(Duration::from_secs(120));
    let idle = fixture.cluster.bucket.ledger().since(&before);
    assert_eq!(idle.attempts(Verb::Put), 0, "idle brokers should not upload");
    // Two brokers have used the bucket, and each sends a GET every four seconds.
    assert!((56..=62).contains(&idle.attempts(Verb::Get)), "each broker should keep one connection alive: {idle:?}");
    let hosts = fixture.cluster.hosts();
    let tp = fixture.partitions[0].clone();
    let elapsed = fixture.cluster.run_client(TIMEOUT, async move {
        let kafka = KafkaClient::new("late", &hosts);
        let (id, view) = kafka.partition(&tp.0, 0).await.expect("metadata should be available");
        let leader = view.leader.expect("partition should have a leader");
        let started_at = now();
        let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"late")]);
        let produced = ProduceParams { topic: &tp.0, id, partition: 0, acks: -1, records: &records };
        let response = kafka.produce(leader, produced).await.expect("request should complete");
        assert_eq!(ErrorCode::from_wire(response.error_code), ErrorCode::None);
        now() - started_at
    });
    let elapsed = elapsed.expect("request should complete");
    assert!(elapsed < Duration::from_millis(100), "the produce request took {elapsed:?}");
    assert_eq!(fixture.bytes_out(), 0, "the record should be replicated through the remote WAL");
    assert!(fixture.references_out() > 0);
}

#[test]
#[ignore = "slow"]
fn brokers_without_topics_send_no_bucket_requests() {
    let cluster = Cluster::started(19, &ClusterSpec::default());
    cluster.world.run_for(SECOND * 5);
    let before = cluster.bucket.ledger();
    cluster.world.run_for(SECOND * 120);
    assert_eq!(cluster.bucket.ledger().since(&before), StoreCounts::default());
}

#[test]
#[ignore = "slow"]
fn bucket_outage_falls_back_to_direct_replication_and_recovers() {
    let mut fixture = Fixture::new(13);
    fixture.write_through_remote_wal(20..60);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    let bytes = fixture.bytes_out();
    let references = fixture.references_out();
    // The initial fallback may delay an acknowledgement by more than a second.
    fixture.run_for(SECOND * 2);
    fixture.run_acknowledged(58);
    assert!(fixture.bytes_out() > bytes + 10_000, "replication should fall back to direct mode");
    assert_eq!(
        fixture.cluster.metric("sakia_cross_zone_bytes_total", "records"),
        fixture.bytes_out(),
        "direct replication should count as cross-zone traffic"
    );
    assert!(fixture.references_out() < references + 50, "references were sent during the outage");
    assert!(fixture.cluster.metric("sakia_wal_fallback_partitions", "") > 0, "the metrics should show the fallback");
    let has_backlog = (0..20).any(|_| {
        fixture.run_for(Duration::from_millis(50));
        fixture.cluster.metric("sakia_wal_queued_bytes", "plain") > 0
            && fixture.cluster.metric("sakia_wal_queued_ranges", "") > 0
    });
    assert!(has_backlog, "the metrics should show the upload backlog");
    assert_eq!(fixture.shrinks(), 0, "no ISR should shrink");
    fixture.end_outage_and_finish(0);
}

#[test]
#[ignore = "slow"]
fn broker_without_bucket_access_falls_back_and_recovers() {
    let mut fixture = Fixture::new(14);
    fixture.write_through_remote_wal(5..15);
    let disconnected = 1;
    let leader = 0;
    let name = fixture.cluster.brokers[disconnected].machine.name();
    let bytes_in = |fixture: &Fixture, broker: usize| {
        fixture.cluster.brokers[broker].metric("kafka_server_brokertopicmetrics_replicationbytesin_total", "steady")
    };
    let objects = |fixture: &Fixture| fixture.cluster.brokers[leader].metric("sakia_wal_objects_total", "");
    let before = [leader, disconnected].map(|broker| bytes_in(&fixture, broker));
    let written = objects(&fixture);
    fixture.cluster.bucket.change_faults(|faults| {
        faults.partitioned_clients.insert(name);
    });
    fixture.run_for(SECOND * 2);
    fixture.run_acknowledged(10);
    assert!(
        bytes_in(&fixture, disconnected) > before[disconnected] + 10_000,
        "the disconnected broker should fetch directly"
    );
    // The disconnected broker cannot upload either, so its follower also falls back.
    assert!(
        bytes_in(&fixture, leader) > before[leader] + 10_000,
        "the follower of the disconnected broker should fetch directly"
    );
    assert!(objects(&fixture) > written + 20, "the other broker should keep uploading");
    assert_eq!(fixture.shrinks(), 0, "no ISR should shrink");
    fixture.cluster.bucket.change_faults(|faults| faults.partitioned_clients.clear());
    fixture.run_for(RECOVERY_TIME);
    fixture.assert_uses_remote_wal();
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn broker_starting_with_throttled_bucket_backs_off() {
    let mut fixture = Fixture::new(31);
    fixture.write(20..60);
    fixture.run_for(SECOND * 2);
    fixture.cluster.crash_broker(1, Crash::Kill);
    fixture.cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 1000);
    let before = fixture.bucket_requests(1);
    fixture.cluster.start_broker(1);
    fixture.run_for(SECOND * 60);
    let requests = fixture.bucket_requests(1) - before;
    assert!((10..300).contains(&requests), "the broker sent {requests} requests in a minute");
    fixture.cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 0);
    fixture.run_for(RECOVERY_TIME);
    fixture.assert_uses_remote_wal();
    fixture.finish();
}

/// An object to which access is denied is not treated as missing.
#[test]
#[ignore = "slow"]
fn access_denied_backs_off_and_recovers() {
    // The short retention makes garbage collection run during the outage too.
    let mut fixture = Fixture::with(47, vec![("remote.wal.retention.ms", "5000".to_owned())]);
    fixture.write(20..60);
    fixture.run_for(SECOND * 7);
    fixture.assert_uses_remote_wal();
    let missing = |fixture: &Fixture| fixture.cluster.metric("sakia_wal_get_failures_total", "missing");
    let rejected = |fixture: &Fixture| fixture.cluster.metric("kafka_server_remote_wal_put_requests_total", "4xx");
    let before = (missing(&fixture), rejected(&fixture));
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Denied);
    fixture.run_for(SECOND * 2);
    let requests = [0, 1].map(|broker| fixture.bucket_requests(broker));
    fixture.run_acknowledged(58);
    let requests = [0, 1].map(|broker| fixture.bucket_requests(broker) - requests[broker]);
    assert!(requests.iter().all(|requests| *requests < 120), "the brokers sent {requests:?} requests in a minute");
    assert_eq!(missing(&fixture), before.0, "no object should be counted as missing");
    assert!(rejected(&fixture) > before.1, "the metrics should show the rejected PUTs");
    assert_eq!(fixture.shrinks(), 0, "no ISR should shrink");
    fixture.end_outage_and_finish(0);
}

#[test]
#[ignore = "slow"]
fn stalled_upload_does_not_delay_other_uploads() {
    let spec = ClusterSpec { adjust_config: Some(|config| config.wal.put_hedge_percent = 0), ..ClusterSpec::default() };
    let mut fixture = Fixture::with_spec(48, &spec);
    fixture.write(1..4);
    fixture.run_for(SECOND * 2);
    let name = fixture.cluster.brokers[0].machine.name();
    let puts = |fixture: &Fixture| fixture.cluster.bucket.requests(&name, Verb::Put);
    let sent = puts(&fixture).sent;
    fixture.cluster.bucket.change_faults(|faults| faults.stalls_per_mille = 1000);
    fixture
        .cluster
        .world
        .run_until(SECOND, |_| puts(&fixture).sent > sent)
        .expect("the broker should upload continuously");
    fixture.cluster.bucket.change_faults(|faults| faults.stalls_per_mille = 0);
    let before = puts(&fixture);
    // The stalled upload takes one second.
    fixture.run_for(SECOND / 2);
    let others = puts(&fixture).executed - before.executed;
    assert!(others > 10, "only {others} uploads completed in half a second");
    fixture.finish();
}

/// Covers R13.
#[test]
#[ignore = "slow"]
fn outage_of_one_bucket_affects_only_leaders_that_use_it() {
    let mut fixture = Fixture::with(29, vec![("remote.wal.storage.url", TWO_BUCKETS.to_owned())]);
    fixture.write_through_remote_wal(5..15);
    assert_eq!(
        [0, 1].map(|broker| fixture.buckets_of(broker)),
        [[0], [1]],
        "each broker should use the bucket of its zone"
    );
    let bytes_out = |fixture: &Fixture, broker: usize| {
        fixture.cluster.brokers[broker].metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "steady")
    };
    let references =
        |fixture: &Fixture, broker: usize| fixture.cluster.brokers[broker].metric("sakia_references_out_total", "");
    let before = ([0, 1].map(|broker| bytes_out(&fixture, broker)), references(&fixture, 0));
    fixture.cluster.buckets[1].change_faults(|faults| faults.availability = Availability::Down);
    fixture.run_for(SECOND * 2);
    fixture.run_acknowledged(20);
    assert_eq!(bytes_out(&fixture, 0), before.0[0], "the leader with a working bucket should not fall back");
    assert!(references(&fixture, 0) > before.1 + 200, "that leader should keep sending references");
    assert!(bytes_out(&fixture, 1) > before.0[1] + 10_000, "the other leader should fall back");
    assert_eq!(fixture.shrinks(), 0, "no ISR should shrink");
    fixture.end_outage_and_finish(1);
}

/// Covers R13.
#[test]
#[ignore = "slow"]
fn broker_uses_another_bucket_if_its_own_is_down_at_registration() {
    let buckets = "remote.wal.storage.url";
    let leads_again = "leader.imbalance.check.interval.seconds";
    let mut fixture = Fixture::with(30, vec![(buckets, TWO_BUCKETS.to_owned()), (leads_again, "1".to_owned())]);
    fixture.write(5..15);
    fixture.run_for(SECOND * 2);
    fixture.cluster.buckets[1].change_faults(|faults| faults.availability = Availability::Down);
    fixture.run_for(SECOND * 3);
    fixture.cluster.crash_broker(1, Crash::Kill);
    fixture.cluster.start_broker(1);
    fixture.run_for(LOCAL_BUCKET_TIMEOUT + RECOVERY_TIME);
    assert_eq!(fixture.buckets_of(1), [0]);
    fixture.assert_uses_remote_wal();
    fixture.cluster.buckets[1].change_faults(|faults| faults.availability = Availability::Up);
    fixture.run_for(SECOND * 5);
    assert_eq!(fixture.buckets_of(1), [0], "existing streams should not change buckets");
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn missing_object_falls_back_only_for_its_records() {
    let mut fixture = Fixture::new(15);
    fixture.write_through_remote_wal(5..15);
    let bytes = fixture.bytes_out();
    let hidden = hide_next_object(&fixture.cluster, 0);
    fixture.run_in_sync(SECOND * 3);
    let object = fixture.cluster.bucket.object(&hidden).expect("the hidden object should have been uploaded");
    let unreadable = fixture.fallbacks("object_unreadable");
    assert!((1..=2).contains(&unreadable), "expected a fallback for each partition in the object, found {unreadable}");
    let sent = fixture.bytes_out() - bytes;
    assert!(sent > 0, "the object's records should be replicated directly");
    // The fallback covers the object's records, and at most those produced during the retries.
    let object = u64::from_usize(object.len());
    assert!(sent < object * 16, "{sent} bytes were sent for an object of {object}");
    fixture.assert_uses_remote_wal();
    fixture.finish();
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
#[ignore = "slow"]
fn unresponsive_bucket_does_not_block_producers() {
    let mut fixture = Fixture::new(16);
    fixture.write_through_remote_wal(5..15);
    let bytes = fixture.bytes_out();
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = SECOND * 20);
    fixture.run_for(SECOND * 2);
    fixture.run_acknowledged(18);
    assert!(fixture.bytes_out() > bytes + 10_000, "replication should fall back to direct mode");
    assert_eq!(fixture.shrinks(), 0, "no ISR should shrink");
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    // Requests sent during the stall still take the full 20 seconds.
    fixture.run_for(SECOND * 20 + RECOVERY_TIME);
    fixture.assert_uses_remote_wal();
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn wal_objects_expire_and_logs_keep_their_records() {
    let configs = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let mut cluster = Cluster::started(41, &ClusterSpec { configs, ..ClusterSpec::default() });
    cluster.create_topic("aging", 1, 2, &[("min.insync.replicas", "2")]);
    let tp: TopicPartition = ("aging".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, writing);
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
#[ignore = "slow"]
fn clock_jumps_do_not_affect_object_expiry() {
    const TEN_MINUTES_MS: i64 = 600_000;
    let mut fixture = Fixture::with(44, vec![("remote.wal.retention.ms", "5000".to_owned())]);
    fixture.write(5..15);
    fixture.run_for(SECOND);
    let early = fixture.cluster.objects();
    assert!(early.len() > 10, "{} objects", early.len());
    for (node, by_ms) in fixture.cluster.brokers.iter().zip([TEN_MINUTES_MS, -TEN_MINUTES_MS]) {
        node.machine.clock().jump_ms(by_ms);
    }
    let remaining = |fixture: &Fixture| early.iter().filter(|key| fixture.cluster.bucket.object(key).is_some()).count();
    fixture.run_for(SECOND * 2);
    assert_eq!(remaining(&fixture), early.len(), "objects should be kept until retention expires");
    fixture.run_for(SECOND * 8);
    assert_eq!(remaining(&fixture), 0, "expired objects should be deleted");
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn objects_of_dead_broker_are_deleted_by_another() {
    let configs = vec![("remote.wal.retention.ms", "2000".to_owned())];
    let mut cluster = Cluster::started(43, &ClusterSpec { configs, ..ClusterSpec::default() });
    cluster.create_topic("left", 2, 2, &[]);
    let partitions: Vec<TopicPartition> = (0..2).map(|partition| ("left".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    let history = History::new();
    for tp in &partitions {
        let kafka = KafkaClient::new("writer", &cluster.hosts());
        let writing = Workload::steady(tp, &format!("w{}", tp.1), Acks::All);
        cluster.spawn_awaited(&history, producer::run(kafka, history.clone(), writing, cluster.world.random()));
    }
    cluster.world.run_for(SECOND);
    cluster.stop_clients(&history);
    cluster.crash_broker(0, Crash::Kill);
    let remaining =
        |cluster: &Cluster| cluster.bucket.keys().iter().filter(|key| key.as_str().contains("/wal/1/")).count();
    // The surviving broker deletes its own objects by age, without listing the bucket.
    cluster.world.run_for(SECOND * 5);
    assert!(remaining(&cluster) > 10, "{} objects of the dead broker", remaining(&cluster));
    let cleaned = cluster.world.run_until(SECOND * 900, |_| cluster.objects().is_empty());
    cleaned.expect("expired objects of all brokers should be deleted");
    checks::finish(&mut cluster, &history, &[]);
}
