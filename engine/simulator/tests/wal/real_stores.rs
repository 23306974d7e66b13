//! Replication through buckets with the latency, the bandwidth and the limits of real object stores.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{TaskPriority, now, sleep, sleep_until, spawn};
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use sakia_remote::ObjectKey;
use sakia_remote::cost::{StatusClass, Verb};
use sakia_remote::profile::{RequestProfile, StoreProfile};

use crate::faults::config_changes::ConfigChange;
use crate::harness::client::{KafkaClient, PartitionView};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, MS, SECOND};
use crate::workloads::producer;

const MB: u64 = 1_000_000;
const TOPIC: &str = "load";
const PARTITIONS: i32 = 63;

/// The default budget of the KIP's brokers, which have 64 GiB.
const LARGE_HOST: [(&str, &str); 2] = [("memory.budget.bytes", "17179869184"), ("pool.tail", "1073741824")];

/// The state that the test shares with its producers.
struct Load {
    acks: Cell<i16>,
    /// How many of the partitions share the load. The others are idle.
    partitions: Cell<i32>,
    /// The latencies of the successful requests.
    latencies: RefCell<Vec<Duration>>,
}

/// Three brokers in three zones under a steady load that does not wait for responses.
struct Fixture {
    cluster: Cluster,
    load: Rc<Load>,
    /// A client whose metadata is kept up to date.
    kafka: Rc<KafkaClient>,
    /// The keys in the bucket at each of the last steps of [`Self::run_until`].
    recent_keys: VecDeque<Vec<ObjectKey>>,
}

fn led_by_first(_: i32) -> Vec<i32> {
    vec![1, 2, 3]
}

fn balanced(partition: i32) -> Vec<i32> {
    (0..3).map(|rank| (partition + rank) % 3 + 1).collect()
}

impl Fixture {
    fn start(store: StoreProfile, rate: u64, replicas: fn(i32) -> Vec<i32>, configs: &[(&'static str, &str)]) -> Self {
        Self::with_seed(1, store, rate, replicas, configs)
    }

    fn with_seed(
        seed: u64,
        store: StoreProfile,
        rate: u64,
        replicas: fn(i32) -> Vec<i32>,
        configs: &[(&'static str, &str)],
    ) -> Self {
        let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        let spec =
            ClusterSpec { brokers: 3, has_default_timeouts: true, wal_store: store, configs, ..ClusterSpec::default() };
        let cluster = Cluster::started(seed, &spec);
        // Claiming a slow bucket takes seconds, and what is written before that is replicated directly.
        assert!(cluster.poll_until(MINUTE, || cluster.metric("sakia_store_owned", "") == 3));
        let admin = KafkaClient::new("admin", &cluster.hosts());
        let batch_bytes = (rate / 4000).max(16_000);
        let preparing = async move {
            admin.create_assigned_topic(TOPIC, (0..PARTITIONS).map(replicas).collect(), &[]).await;
            sleep(SECOND).await;
            // The simulated disks do not store zeros.
            let value = Bytes::from(vec![0; usize::try_from(batch_bytes).expect("a batch is small")]);
            producer::encode(BatchBuilder::new(Compression::None), &[value])
        };
        let records = cluster.run_client(MINUTE, preparing).expect("the topic is created");
        let kafka = KafkaClient::new("metadata", &cluster.hosts());
        let metadata = kafka.clone();
        cluster.world.spawn_client(&cluster.client_machine, async move {
            loop {
                let _ = metadata.refresh(&[TOPIC]).await;
                sleep(50 * MS).await;
            }
        });
        let load =
            Rc::new(Load { acks: Cell::new(-1), partitions: Cell::new(PARTITIONS), latencies: RefCell::default() });
        let spacing = Duration::from_secs_f64(batch_bytes as f64 / rate as f64);
        for number in 0..PARTITIONS {
            let producer = Producer {
                number,
                connections: KafkaClient::new("writer", &cluster.hosts()),
                metadata: kafka.clone(),
                load: load.clone(),
            };
            cluster.world.spawn_client(&cluster.client_machine, producer.run(records.clone(), spacing));
        }
        let mut fixture = Self { cluster, load, kafka, recent_keys: VecDeque::new() };
        fixture.run_for(SECOND);
        fixture
    }

    /// Runs until `is_done`, and returns how long that took, or `None` after `limit`. To save memory, objects are
    /// removed once the load has written 4 GB after them.
    fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> Option<Duration> {
        const STEP: Duration = Duration::from_millis(100);
        let mut elapsed = Duration::ZERO;
        while elapsed < limit {
            let written = self.cluster.bucket.ledger().sent_bytes;
            self.cluster.world.run_for(STEP);
            elapsed += STEP;
            let step_bytes = self.cluster.bucket.ledger().sent_bytes - written;
            self.recent_keys.push_back(self.cluster.objects());
            if self.recent_keys.len() > 50 && step_bytes > 60 * MB {
                self.recent_keys.pop_front().iter().flatten().for_each(|key| self.cluster.bucket.remove(key));
            }
            if is_done(self) {
                return Some(elapsed);
            }
        }
        None
    }

    fn run_for(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }

    fn all_partitions(&self, holds: impl Fn(&PartitionView) -> bool) -> bool {
        self.kafka.topic(TOPIC).is_some_and(|topic| topic.partitions.iter().all(holds))
    }

    fn direct_bytes(&self) -> u64 {
        self.cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", TOPIC)
    }

    /// Returns the median latency of the next two seconds.
    fn median_latency(&mut self) -> Duration {
        self.load.latencies.take();
        self.run_for(2 * SECOND);
        let mut latencies = self.load.latencies.take();
        latencies.sort_unstable();
        latencies[latencies.len() / 2]
    }

    /// Stops a broker for `outage`, and returns how long it then takes to rejoin all ISRs.
    fn restart(&mut self, broker: usize, outage: Duration) -> Duration {
        self.cluster.stop_broker(broker);
        self.start_after(broker, outage)
    }

    /// Like [`Self::restart`], for a broker that has been stopped.
    fn start_after(&mut self, broker: usize, outage: Duration) -> Duration {
        self.run_for(outage);
        assert!(self.all_partitions(|partition| partition.isr.len() == 2));
        self.cluster.start_broker(broker);
        let has_rejoined = |fixture: &Self| fixture.all_partitions(|partition| partition.isr.len() == 3);
        self.run_until(MINUTE, has_rejoined).expect("the restarted broker should rejoin")
    }
}

/// Writes one partition over connections of its own, because responses wait for each other on a connection.
struct Producer {
    number: i32,
    connections: Rc<KafkaClient>,
    metadata: Rc<KafkaClient>,
    load: Rc<Load>,
}

impl Producer {
    /// The producers take turns, `spacing` apart. A failed request is not repeated.
    async fn run(self, records: Bytes, spacing: Duration) {
        let mut next_at = now() + 10 * MS + spacing * self.number.unsigned_abs();
        self.connections.refresh(&[]).await.expect("metadata should be available");
        loop {
            sleep_until(next_at).await;
            next_at = next_at + spacing * PARTITIONS.unsigned_abs();
            let index = self.number % self.load.partitions.get();
            let Some((topic_id, view)) = self.metadata.cached_partition(&(TOPIC.to_owned(), index)) else { continue };
            let Some(peer) = view.leader.and_then(|leader| self.connections.peer(leader).ok()) else { continue };
            let partition_data = vec![PartitionProduceData { index, records: Some(records.clone()) }];
            let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), topic_id, partition_data }];
            let load = self.load.clone();
            let request =
                ProduceRequest { transactional_id: None, acks: load.acks.get(), timeout_ms: 5000, topic_data };
            spawn(TaskPriority::Foreground, async move {
                let sent_at = now();
                let response = peer.call(&request, 13, 10 * SECOND).await;
                if response.is_ok_and(|response| response.responses[0].partition_responses[0].error_code == 0) {
                    load.latencies.borrow_mut().push(now() - sent_at);
                }
            })
            .detach();
        }
    }
}

/// Checks that a restarted follower catches up through the bucket while producers do not wait for it. Returns whether
/// the median latency before that was at most one window plus 1.5 times a PUT and a GET of 1 MiB.
fn measure_latency_and_check_restart(name: &str, store: StoreProfile, rate: u64) -> bool {
    let mut fixture = Fixture::start(store, rate, led_by_first, &LARGE_HOST);
    let before = fixture.cluster.bucket.ledger();
    let median = fixture.median_latency();
    let ledger = fixture.cluster.bucket.ledger().since(&before);
    let bound = 10 * MS + store.put_and_get_latency(1 << 20) * 3 / 2;
    let [puts, gets] = [Verb::Put, Verb::Get].map(|verb| ledger.attempts(verb) / 2);
    println!("{name}, {} MB/s: median {median:.1?}, bound {bound:.1?}, {puts} PUT/s, {gets} GET/s", rate / MB);
    assert!(ledger.sent_bytes > 2 * rate / 100 * 95, "only {} bytes were uploaded", ledger.sent_bytes);
    // Each of the two followers downloads an object once, in whatever order the uploads finish.
    assert!(ledger.received_bytes < ledger.sent_bytes / 10 * 22, "{} bytes were downloaded", ledger.received_bytes);

    fixture.load.acks.set(1);
    let took = fixture.restart(2, 3 * SECOND / 2);
    println!("{name}, {} MB/s: rejoined in {took:?}, {} bytes sent directly", rate / MB, fixture.direct_bytes());
    assert!(fixture.direct_bytes() < rate / 10);
    median <= bound
}

fn check_rolling_restart(store: StoreProfile, rate: u64) {
    let configs = [&LARGE_HOST[..], &[("leader.imbalance.check.interval.seconds", "1")]].concat();
    let mut fixture = Fixture::start(store, rate, balanced, &configs);
    for broker in 0..3 {
        fixture.restart(broker, SECOND / 2);
    }
    let is_balanced = |fixture: &Fixture| fixture.all_partitions(|view| view.leader == Some(view.replicas[0]));
    fixture.run_until(10 * SECOND, is_balanced).expect("the preferred replicas should lead again");
}

/// The cases run one after the other, because the fastest needs several gigabytes.
#[test]
#[ignore = "slow"]
fn latency_is_close_to_that_of_each_store_at_each_rate_and_restarts_succeed() {
    let mut too_slow = Vec::new();
    for rate in [30 * MB, 300 * MB, 1000 * MB] {
        for (name, store) in StoreProfile::NAMED {
            // The bound assumes objects of 1 MiB. GCS does not allow enough PUTs and deletions for those at 1 GB/s.
            let is_bound_reachable = store.put.requests_per_second.is_none_or(|limit| 2 * (rate >> 20) <= limit);
            if !measure_latency_and_check_restart(name, store, rate) && is_bound_reachable {
                too_slow.push((name, rate));
            }
            check_rolling_restart(store, rate);
        }
    }
    assert_eq!(too_slow, []);
}

#[test]
#[ignore = "slow"]
fn leaders_return_to_their_preferred_replicas_on_a_store_that_is_three_times_slower() {
    check_rolling_restart(StoreProfile::GCS.slowed(3), 30 * MB);
}

#[test]
#[ignore = "slow"]
fn follower_catches_up_through_a_bucket_with_slow_reads() {
    for (get_ms, rate) in [(300, 100 * MB), (600, 60 * MB)] {
        let mut fixture = Fixture::start(StoreProfile::ideal(5 * MS, get_ms * MS), rate, led_by_first, &LARGE_HOST);
        fixture.load.acks.set(1);
        let took = fixture.restart(2, 8 * SECOND);
        println!("GET {get_ms} ms: rejoined in {took:?}, {} bytes sent directly", fixture.direct_bytes());
        assert!(took < 15 * SECOND && fixture.direct_bytes() < rate / 10);
    }
}

#[test]
#[ignore = "slow"]
fn follower_whose_memory_is_too_small_for_the_bucket_catches_up_directly() {
    let configs = [("pool.wal.download", "1048576"), ("pool.tail", "268435456")];
    let mut fixture = Fixture::start(StoreProfile::ideal(5 * MS, 300 * MS), 100 * MB, led_by_first, &configs);
    fixture.load.acks.set(1);
    assert!(fixture.restart(2, 5 * SECOND) < 15 * SECOND);
    assert!(fixture.direct_bytes() > 300 * MB);

    // A fallback counts once per partition, and not again each time that the partition catches up.
    fixture.run_for(500 * MS);
    let partitions = u64::from(PARTITIONS.unsigned_abs());
    let fallbacks = fixture.cluster.metric("sakia_wal_fallbacks_total", "no_progress");
    assert!((partitions..=4 * partitions).contains(&fallbacks), "{fallbacks} fallbacks");

    // It also ends for the partitions that have become idle.
    let in_fallback = |fixture: &Fixture| fixture.cluster.metric("sakia_wal_fallback_partitions", "");
    fixture.load.partitions.set(1);
    assert!(fixture.run_until(MINUTE, |fixture| in_fallback(fixture) <= 1).is_some());
}

#[test]
#[ignore = "slow"]
fn broker_that_has_lost_its_disk_is_filled_faster_than_producers_write() {
    let rate = 400 * MB;
    let mut fixture = Fixture::start(StoreProfile::GCS, rate, led_by_first, &LARGE_HOST);
    fixture.load.acks.set(1);
    fixture.cluster.stop_broker(2);
    fixture.cluster.lose_disk(2);
    let took = fixture.start_after(2, 4 * SECOND);
    println!("rejoined in {took:?}, {} bytes sent directly", fixture.direct_bytes());
    assert!(took < 15 * SECOND && fixture.direct_bytes() < rate / 10);
}

#[test]
#[ignore = "slow"]
fn new_replica_of_one_busy_partition_is_filled_through_the_bucket_if_its_memory_allows() {
    let rate = 80 * MB;
    for (download_bytes, is_enough) in [("1073741824", true), ("1048576", false)] {
        let configs = [&LARGE_HOST[..], &[("pool.wal.download", download_bytes)]].concat();
        let mut fixture = Fixture::start(StoreProfile::ideal(300 * MS, 300 * MS), rate, led_by_first, &configs);
        fixture.load.acks.set(1);
        fixture.load.partitions.set(1);
        fixture.cluster.stop_broker(2);
        fixture.cluster.lose_disk(2);
        fixture.run_for(2 * SECOND);
        let took = fixture.start_after(2, 2 * SECOND);
        let direct_bytes = fixture.cluster.metric("kafka_server_brokertopicmetrics_reassignmentbytesin_total", TOPIC);
        println!("rejoined in {took:?}, {direct_bytes} bytes sent directly");
        assert!(took < 40 * SECOND);
        assert_eq!(direct_bytes < rate / 10, is_enough);
    }
}

#[test]
#[ignore = "slow"]
fn lagging_partitions_take_no_slices_from_the_objects_of_caught_up_ones() {
    sakia_io::sim::run_seeds(1..=5, catch_up_beside_caught_up_partitions);
}

fn catch_up_beside_caught_up_partitions(seed: u64) {
    let rate = 30 * MB;
    let mut fixture = Fixture::with_seed(seed, StoreProfile::ideal(5 * MS, 600 * MS), rate, led_by_first, &LARGE_HOST);
    fixture.load.acks.set(1);
    fixture.load.partitions.set(PARTITIONS / 2);
    fixture.run_for(2 * SECOND);
    let written = |fixture: &Fixture| fixture.cluster.metric("kafka_server_brokertopicmetrics_bytesin_total", TOPIC);
    let written_before = written(&fixture);
    fixture.cluster.stop_broker(2);
    fixture.run_for(15 * SECOND);
    fixture.cluster.start_broker(2);
    fixture.run_for(SECOND);
    fixture.load.partitions.set(PARTITIONS);
    let has_rejoined = |fixture: &Fixture| fixture.all_partitions(|partition| partition.isr.len() == 3);
    let took = fixture.run_until(30 * SECOND, has_rejoined).expect("the restarted broker should rejoin");
    let needed = written(&fixture) - written_before;
    let taken = fixture.cluster.brokers[2].metric("kafka_server_remote_wal_fetch_bytes_total", TOPIC);
    println!("rejoined in {took:?}, took {taken} of {needed} bytes, {} sent directly", fixture.direct_bytes());
    // The follower was up to a second behind when it stopped, and it takes some slices twice while its partitions
    // catch up one after the other.
    assert!(taken < needed + needed / 10 && fixture.direct_bytes() < rate / 10);
}

#[test]
#[ignore = "slow"]
fn throttled_store_gets_fewer_and_larger_requests() {
    let express = StoreProfile::S3_EXPRESS;
    let store = StoreProfile { put: RequestProfile { requests_per_second: Some(40), ..express.put }, ..express };
    let mut fixture = Fixture::start(store, 30 * MB, led_by_first, &[]);
    fixture.run_for(3 * SECOND);
    let before = fixture.cluster.bucket.ledger();
    fixture.run_for(10 * SECOND);
    let ledger = fixture.cluster.bucket.ledger().since(&before);
    let accepted = ledger.of(Verb::Put, StatusClass::Success);
    let attempts = ledger.attempts(Verb::Put);
    println!("{accepted} of {attempts} PUTs were accepted, {} bytes sent directly", fixture.direct_bytes());
    assert!(attempts < accepted * 4 / 3 && fixture.direct_bytes() == 0);
}

#[test]
#[ignore = "slow"]
fn follower_skips_the_slices_of_other_followers_and_reads_large_objects_in_ranges() {
    let apart = |partition: i32| vec![1, 2 + partition % 2];
    // The rate limit makes objects of 7.5 MB, half of which is for each follower.
    let mut fixture = Fixture::start(StoreProfile::S3_STANDARD, 30 * MB, apart, &[("remote.wal.put.rate.max", "4")]);
    let before = fixture.cluster.bucket.ledger();
    fixture.run_for(5 * SECOND);
    let ledger = fixture.cluster.bucket.ledger().since(&before);
    let copies = ledger.received_bytes as f64 / ledger.sent_bytes as f64;
    let gets_per_put = ledger.attempts(Verb::Get) as f64 / ledger.attempts(Verb::Put) as f64;
    assert!((0.9..1.1).contains(&copies) && (4.0..5.5).contains(&gets_per_put), "{copies}, {gets_per_put}");
    assert_eq!(fixture.direct_bytes(), 0);
}

#[test]
#[ignore = "slow"]
fn follower_uses_all_its_fetchers_only_for_direct_replication() {
    let mut fixture = Fixture::start(StoreProfile::S3_EXPRESS, MB, led_by_first, &[("num.replica.fetchers", "4")]);
    let connections = |fixture: &Fixture| fixture.cluster.brokers[0].metric("sakia_shard_connections", "");
    let connections_after = |fixture: &mut Fixture, name, value| {
        let kafka = KafkaClient::new("admin", &fixture.cluster.hosts());
        let altering = async move { ConfigChange::cluster_default(name, value).send(&kafka).await };
        let altered = fixture.cluster.run_client(MINUTE, altering);
        altered.expect("the request finishes").expect("the request succeeds");
        fixture.run_for(16 * SECOND);
        assert!(fixture.median_latency() < 30 * MS);
        connections(fixture)
    };
    let with_references = connections_after(&mut fixture, "log.remote.wal.storage.enable", "true");
    // The shared fetcher of each follower keeps its connection beside the four local ones.
    assert_eq!(connections_after(&mut fixture, "log.remote.wal.storage.enable", "false"), with_references + 2 * 4);
    assert_eq!(connections_after(&mut fixture, "log.remote.wal.storage.enable", "true"), with_references);
}
