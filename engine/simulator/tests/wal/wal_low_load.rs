//! The latency and cost of the remote WAL at low load: early uploads, adaptive replication and internal topics.
//!
//! The simulated bucket takes 4 to 8 ms per PUT and 3.2 to 6.4 ms per GET, and the upload interval is 10 ms.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Task, TaskPriority, now, sleep, spawn};
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use sakia_remote::cost::{Prices, S3_EXPRESS_ONE_ZONE, Verb};
use sakia_store::simulated::Availability;
use usize_cast::IntoUsize;

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::client::{KafkaClient, check_error_code};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, MS, SECOND};
use crate::tests::seeds::sample_cases;
use crate::workloads::producer;

const TOPIC: &str = "load";
const ADAPTIVE: (&str, &str) = ("remote.wal.adaptive.enable", "true");
const DIRECT: (&str, &str) = ("remote.wal.storage.enable", "false");

/// The number of PUTs by which a period may exceed one per window: the token bucket, and one at its edge.
const PUT_BURST: u64 = 5;

/// Batch sizes and request prices are divided by this, which keeps the cost ratios and makes the tests cheap.
const SCALE: u32 = 16;

fn prices() -> Prices {
    let Prices { puts_1000, gets_1000, .. } = S3_EXPRESS_ONE_ZONE;
    Prices { puts_1000: puts_1000 / f64::from(SCALE), gets_1000: gets_1000 / f64::from(SCALE), ..S3_EXPRESS_ONE_ZONE }
}

/// An acks=all producer with one connection.
#[derive(Clone, Copy, Debug)]
struct Load {
    /// The size of a batch before scaling. A request has one batch for each partition that the broker leads.
    batch_bytes: u32,
    in_flight: usize,
    /// The pause between two requests.
    pause: Duration,
}

/// A producer with Kafka's defaults that sends as fast as it can.
const PIPELINED: Load = Load { batch_bytes: 16_000, in_flight: 5, pause: Duration::ZERO };

/// Returns a load that sends this many kilobytes per window, however long the acknowledgements take.
fn paced(kilobytes: u32) -> Load {
    Load { batch_bytes: kilobytes * 500, in_flight: 50, pause: 5 * MS }
}

/// What happened during one call of [`Fixture::measure`].
#[derive(Debug)]
struct Outcome {
    requests: u32,
    mean_latency: Duration,
    puts: u64,
    /// The cost of the bucket and of cross-zone records, divided by the cost of sending every record across zones.
    cost_ratio: f64,
    /// The dollars that sending every record across zones would have cost.
    direct_cost: f64,
    switches: u64,
}

/// Two brokers in different zones, and a producer that writes to the partitions of one of them.
struct Fixture {
    cluster: Cluster,
    load: Rc<Cell<Load>>,
    /// The number of acknowledged requests and the sum of their latencies.
    acknowledged: Rc<Cell<(u32, Duration)>>,
}

impl Fixture {
    fn new(partitions: i32, topic_configs: &'static [(&str, &str)], load: Load) -> Self {
        Self::with(ClusterSpec::default(), partitions, topic_configs, load)
    }

    fn with(spec: ClusterSpec, partitions: i32, topic_configs: &'static [(&str, &str)], load: Load) -> Self {
        Self::seeded(3, spec, partitions, topic_configs, load)
    }

    fn seeded(
        seed: u64,
        mut spec: ClusterSpec,
        partitions: i32,
        topic_configs: &'static [(&str, &str)],
        load: Load,
    ) -> Self {
        let overrides = format!("puts.1000:{},gets.1000:{}", prices().puts_1000, prices().gets_1000);
        spec.configs.push(("remote.wal.price.overrides", overrides));
        spec.configs.push(("remote.wal.log.manager.combiner.task.upload.bytes", ((512 << 10) / SCALE).to_string()));
        let cluster = Cluster::started(seed, &spec);
        cluster.create_topic(TOPIC, partitions, 2, topic_configs);
        let all: Vec<TopicPartition> = (0..partitions).map(|partition| (TOPIC.to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &all);
        cluster.world.run_for(SECOND);
        let fixture = Self { cluster, load: Rc::new(Cell::new(load)), acknowledged: Rc::default() };
        fixture.start_producer();
        fixture.cluster.world.run_for(300 * MS);
        fixture
    }

    fn start_producer(&self) {
        let kafka = KafkaClient::new("writer", &self.cluster.hosts());
        let load = self.load.clone();
        let acknowledged = self.acknowledged.clone();
        self.cluster.world.spawn_client(&self.cluster.client_machine, async move {
            kafka.refresh(&[TOPIC]).await.expect("metadata should be available");
            let mut in_flight: VecDeque<Task<()>> = VecDeque::new();
            loop {
                let Load { batch_bytes, in_flight: in_flight_max, pause } = load.get();
                while in_flight.len() >= in_flight_max {
                    in_flight.pop_front().expect("a request is in flight").await;
                }
                let kafka = kafka.clone();
                let acknowledged = acknowledged.clone();
                let sent_at = now();
                in_flight.push_back(spawn(TaskPriority::Foreground, async move {
                    produce(&kafka, batch_bytes / SCALE).await;
                    let (count, total) = acknowledged.get();
                    acknowledged.set((count + 1, total + (now() - sent_at)));
                }));
                // Even the fastest producer needs some time per request.
                sleep(pause.max(MS / 10)).await;
            }
        });
    }

    fn measure(&self, length: Duration) -> Outcome {
        let cluster = &self.cluster;
        let totals = || {
            let metric = |name| cluster.metric(name, TOPIC);
            let ledger = cluster.bucket.ledger();
            let direct = prices().cross_zone(metric("kafka_server_brokertopicmetrics_replicationbytesout_total"));
            let cost = prices().requests(&ledger) + prices().storage(ledger.sent_bytes, 60 * MINUTE) + direct;
            let kafka_cost = prices().cross_zone(metric("kafka_server_brokertopicmetrics_bytesin_total"));
            let switches = cluster.metric("sakia_wal_adaptive_switches_total", "");
            (self.acknowledged.get(), ledger.attempts(Verb::Put), cost, kafka_cost, switches)
        };
        let before = totals();
        cluster.world.run_for(length);
        let after = totals();
        let requests = after.0.0 - before.0.0;
        let outcome = Outcome {
            requests,
            mean_latency: (after.0.1 - before.0.1) / requests.max(1),
            puts: after.1 - before.1,
            cost_ratio: (after.2 - before.2) / (after.3 - before.3),
            direct_cost: after.3 - before.3,
            switches: after.4 - before.4,
        };
        println!("{length:?}: {outcome:?}");
        outcome
    }

    fn bypassed_bytes(&self) -> u64 {
        self.cluster.metric("sakia_wal_bypassed_bytes_total", "")
    }

    fn is_uploading(&self) -> bool {
        self.cluster.metric("sakia_wal_adaptive_uploading", "") > 0
    }

    /// Asserts that no metric reports a problem with the bucket.
    fn assert_no_alarm(&self) {
        let fallbacks = |reason| self.cluster.metric("sakia_wal_fallbacks_total", reason);
        assert_eq!(fallbacks(""), fallbacks("adaptive") + fallbacks("limited_producer"));
        assert_eq!(self.cluster.metric("sakia_wal_fallback_partitions", ""), 0);
    }
}

/// Sends a batch of about `batch_bytes` to each partition that has the same leader as the first.
async fn produce(kafka: &KafkaClient, batch_bytes: u32) {
    const BATCH_OVERHEAD: u32 = 70;
    let topic = kafka.topic(TOPIC).expect("metadata should be available");
    let leader = topic.partitions[0].leader;
    let value = Bytes::from(vec![7; (batch_bytes - BATCH_OVERHEAD).into_usize()]);
    let records = producer::encode(BatchBuilder::new(Compression::None), &[value]);
    let led = (0..).zip(&topic.partitions).filter(|(_, view)| view.leader == leader);
    let partition_data = led.map(|(index, _)| PartitionProduceData { index, records: Some(records.clone()) }).collect();
    let topic_data = vec![TopicProduceData { name: TOPIC.to_owned(), topic_id: topic.id, partition_data }];
    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 2500, topic_data };
    let peer = kafka.peer(leader.expect("the partition has a leader")).expect("metadata should be available");
    let response = peer.call(&request, 13, 3 * SECOND).await.expect("request should succeed");
    for partition in &response.responses[0].partition_responses {
        check_error_code(partition.error_code).expect("the write should succeed");
    }
}

#[test]
fn pipelined_producer_makes_one_object_per_round_trip_without_waiting_for_the_window() {
    for configs in [&[][..], &[("remote.wal.ack", "object")]] {
        let outcome = Fixture::new(1, configs, PIPELINED).measure(2 * SECOND);
        assert!(outcome.mean_latency < 14 * MS, "{outcome:?}");
        assert!(outcome.puts <= 200 + PUT_BURST, "{outcome:?}");
        assert!(u64::from(outcome.requests) * 10 >= outcome.puts * 48, "bursts were split: {outcome:?}");
    }
}

#[test]
fn rest_of_a_burst_that_fills_objects_does_not_wait_for_the_window() {
    let spec = ClusterSpec { shards: 2, ..ClusterSpec::default() };
    let outcome = Fixture::with(spec, 16, &[], Load { in_flight: 10, ..PIPELINED }).measure(SECOND);
    assert!(outcome.mean_latency < 16 * MS, "{outcome:?}");
}

#[test]
fn lone_record_does_not_wait_and_no_rate_exceeds_one_put_per_window() {
    let single = |pause| Load { pause, ..paced(4) };
    let fixture = Fixture::new(1, &[], single(50 * MS));
    let outcome = fixture.measure(SECOND);
    assert!(outcome.mean_latency < 14 * MS, "{outcome:?}");
    for pause in [9, 8, 5, 1] {
        fixture.load.set(single(pause * MS));
        let outcome = fixture.measure(SECOND);
        assert!(outcome.puts <= 100 + PUT_BURST, "a record every {pause} ms: {outcome:?}");
    }
}

#[test]
#[ignore = "slow"]
fn adaptive_topic_switches_once_in_each_direction_of_a_ramp_and_never_costs_more() {
    let fixture = Fixture::new(1, &[ADAPTIVE], paced(5));
    let direct = |kilobytes| (kilobytes, false);
    let uploaded = |kilobytes| (kilobytes, true);
    let up = [5, 40, 70, 95].map(direct).into_iter().chain([115, 300].map(uploaded));
    let down = [115, 95].map(uploaded).into_iter().chain([70, 40, 5].map(direct));
    for (kilobytes, is_uploading) in up.chain(down) {
        fixture.load.set(paced(kilobytes));
        let transition = fixture.measure(if kilobytes == 70 { 8 * SECOND } else { 2 * SECOND });
        let steady = fixture.measure(SECOND);
        assert_eq!(fixture.is_uploading(), is_uploading, "{kilobytes} KB per window");
        assert!(transition.cost_ratio < 1.1, "{kilobytes} KB per window: {transition:?}");
        let is_cheapest = if is_uploading { steady.cost_ratio < 0.9 } else { steady.puts == 0 };
        assert!(is_cheapest && steady.switches == 0, "{kilobytes} KB per window: {steady:?}");
        fixture.assert_no_alarm();
    }
    assert_eq!(fixture.cluster.metric("sakia_wal_adaptive_switches_total", ""), 2);
    assert_eq!(fixture.cluster.metric("sakia_wal_fallbacks_total", "adaptive"), 2);
}

#[test]
#[ignore = "slow"]
fn adaptive_topic_stops_uploading_while_the_follower_gets_the_records_directly_anyway() {
    let fixture = Fixture::new(1, &[ADAPTIVE, ("remote.wal.adaptive.priority", "cost")], paced(200));
    fixture.measure(SECOND);
    assert!(fixture.is_uploading());
    // Uploads succeed, but only after `remote.wal.fallback.after.ms`.
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = 1200 * MS);
    fixture.measure(10 * SECOND);
    let slow = fixture.measure(5 * SECOND);
    assert!(slow.cost_ratio < 1.1, "{slow:?}");
    assert!(fixture.cluster.poll_until(5 * SECOND, || !fixture.is_uploading()));
    fixture.measure(SECOND);
    assert_eq!(fixture.cluster.metric("sakia_wal_fallback_partitions", ""), 1, "the pause is reported as a fallback");
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    assert!(fixture.cluster.poll_until(15 * SECOND, || fixture.is_uploading()));
    fixture.measure(SECOND);
    let recovered = fixture.measure(SECOND);
    assert!(recovered.cost_ratio < 0.7, "{recovered:?}");
    assert_eq!(fixture.cluster.metric("sakia_wal_fallback_partitions", ""), 0);
}

/// Like [`PIPELINED`], with a pause that keeps tests cheap. Directly, it still sends 160 KB per window and partition.
const SATURATING: Load = Load { pause: MS, ..PIPELINED };

/// Runs `load` on an adaptive topic until the broker has tried the remote WAL, and checks that the producer then has
/// the speed of direct replication. Returns the outcome of the five seconds in which that is measured.
fn run_limited_producer(seed: u64, partitions: i32, load: Load) -> (Fixture, Outcome) {
    let start = |configs| Fixture::seeded(seed, ClusterSpec::default(), partitions, configs, load);
    let direct = start(&[DIRECT]).measure(SECOND);
    let fixture = start(&[ADAPTIVE]);
    fixture.measure(3 * SECOND);
    assert!(fixture.cluster.metric("sakia_wal_adaptive_switches_total", "") > 0, "there should be a trial");
    let limited = fixture.measure(5 * SECOND);
    assert!(limited.requests * 100 >= direct.requests * 5 * 97, "{limited:?} against {direct:?}");
    (fixture, limited)
}

#[test]
#[ignore = "slow"]
fn limited_producer_runs_at_the_speed_of_direct_replication_until_its_rate_fits() {
    // The pause is below a tenth of a window, after which the packer ends a burst whose size it has not learned yet.
    let load = Load { pause: 4 * MS / 5, ..PIPELINED };
    for (seed, partitions) in sample_cases([(3, 1), (3, 8), (4, 1), (5, 1), (6, 1)]) {
        let (fixture, limited) = run_limited_producer(seed, partitions, load);
        assert_eq!((limited.puts, limited.switches), (0, 0), "there should be no trials");
        let attributed = fixture.cluster.metric("sakia_client_cross_zone_bytes_total", r#"cause="direct""#);
        assert!((80..=101).contains(&(attributed * 100 / fixture.bypassed_bytes())), "{attributed} bytes");

        fixture.load.set(Load { pause: 10 * MS, ..PIPELINED });
        fixture.measure(7 * SECOND);
        let bypassed_bytes = fixture.bypassed_bytes();
        fixture.measure(3 * SECOND);
        assert_eq!(fixture.bypassed_bytes(), bypassed_bytes);
        assert_eq!(
            fixture.cluster.metric("sakia_wal_fallbacks_total", "limited_producer"),
            (partitions as u64).div_ceil(2)
        );
        fixture.assert_no_alarm();
    }
}

/// Pauses of a tenth of a window or more split the first bursts when adaptive replication tries the remote WAL. The
/// small objects can use up its allowance for losses, which ends the trial before the producer is found to be limited.
/// Speed and cost must not depend on that, and a later trial must find the producer.
#[test]
#[ignore = "slow"]
fn limited_producer_whose_bursts_are_split_keeps_its_speed_and_is_found_later() {
    for (seed, pause) in sample_cases([(1, MS), (3, MS), (4, MS), (3, 6 * MS / 5)]) {
        let (fixture, limited) = run_limited_producer(seed, 1, Load { pause, ..PIPELINED });
        assert!(limited.cost_ratio < 1.02, "{limited:?}");
        let is_found = (0..30).any(|_| {
            fixture.measure(SECOND);
            fixture.bypassed_bytes() > 0
        });
        assert!(is_found, "the producer that pauses for {pause:?} was not found to be limited");
        fixture.assert_no_alarm();
    }
}

#[test]
fn topic_that_prefers_cost_throttles_a_limited_producer() {
    let fixture = Fixture::new(8, &[ADAPTIVE, ("remote.wal.adaptive.priority", "cost")], SATURATING);
    fixture.measure(2 * SECOND);
    let outcome = fixture.measure(3 * SECOND);
    assert!(outcome.cost_ratio < 0.6 && fixture.bypassed_bytes() == 0, "{outcome:?}");
}

#[test]
fn bill_never_exceeds_that_of_direct_replication() {
    let steady = |bytes_per_second: u32| {
        let batch_bytes = (bytes_per_second / 200).max(2000);
        Load { batch_bytes, in_flight: 50, pause: SECOND * batch_bytes / bytes_per_second }
    };
    let rates = [10_000, 100_000, 1_000_000, 5_000_000, 8_000_000, 12_000_000, 30_000_000, 150_000_000];
    let mut patterns: Vec<_> =
        rates.map(|rate| vec![(steady(rate), if rate < 1_000_000 { 5 * SECOND } else { SECOND })]).into();
    for burst in [steady(12_000_000), steady(150_000_000), SATURATING] {
        patterns.extend([100, 600].map(|length| vec![(burst, length * MS), (steady(200_000), 2 * SECOND)]));
    }
    patterns.extend([2000, 16_000, 64_000].map(|batch_bytes| vec![(Load { batch_bytes, ..SATURATING }, SECOND)]));
    for pattern in sample_cases(patterns) {
        let fixture = Fixture::new(1, &[ADAPTIVE], steady(200_000));
        let mut cost = 0.0;
        let mut direct_cost = 0.0;
        for (load, length) in pattern.repeat(3) {
            fixture.load.set(load);
            let outcome = fixture.measure(length);
            cost += outcome.cost_ratio * outcome.direct_cost;
            direct_cost += outcome.direct_cost;
        }
        assert!(cost <= 1.02 * direct_cost, "{pattern:?} cost {:.3} times as much", cost / direct_cost);
    }
}

#[test]
fn nothing_is_uploaded_for_a_follower_without_the_remote_wal() {
    let mut fixture = Fixture::new(1, &[ADAPTIVE], paced(200));
    assert!(fixture.measure(2 * SECOND).puts > 0);
    let cluster = &mut fixture.cluster;
    let follower = cluster.brokers.iter().position(|broker| broker.metric("sakia_wal_objects_total", "") == 0).unwrap();
    cluster.stop_broker(follower);
    cluster.brokers[follower].set_properties(&[("remote.log.wal.storage.system.enable", "false")]);
    cluster.start_broker(follower);
    cluster.world.run_for(4 * SECOND);
    assert_eq!(fixture.measure(SECOND).puts, 0);
}

#[test]
fn adaptive_topic_that_replicates_directly_ignores_a_bucket_outage() {
    let fixture = Fixture::new(1, &[ADAPTIVE], paced(5));
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    let outcome = fixture.measure(2 * SECOND);
    assert!(outcome.mean_latency < 3 * MS, "{outcome:?}");
    fixture.assert_no_alarm();
}

#[test]
fn adaptive_topic_is_uploaded_for_object_acks_and_for_read_replicas() {
    let with_read_replica = ClusterSpec { read_replicas: 1, ..ClusterSpec::default() };
    for fixture in [
        Fixture::new(1, &[ADAPTIVE, ("remote.wal.ack", "object")], paced(5)),
        Fixture::with(with_read_replica, 1, &[ADAPTIVE], paced(5)),
    ] {
        let outcome = fixture.measure(SECOND);
        assert!(outcome.puts >= 80, "{outcome:?}");
        assert_eq!(fixture.cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", TOPIC), 0);
    }
}

#[test]
fn offset_commits_of_idle_groups_cause_no_puts_and_do_not_wait_for_the_bucket() {
    let cluster = Cluster::started(5, &ClusterSpec::default());
    let bucket = cluster.bucket.clone();
    let (puts, slowest) = cluster.with_client("groups", async move |kafka| {
        kafka.create_topic(TOPIC, 1, 2, &[]).await;
        let tp = (TOPIC.to_owned(), 0);
        let groups: Vec<String> = (0..100).map(|number| format!("group-{number}")).collect();
        for group in &groups {
            while kafka.commit(group, &tp, 0).await.is_err() {
                sleep(50 * MS).await;
            }
        }
        let puts = bucket.ledger().attempts(Verb::Put);
        let mut slowest = Duration::ZERO;
        // Each group commits once in five seconds, as consumers do by default.
        for group in &groups {
            sleep(50 * MS).await;
            let sent_at = now();
            kafka.commit(group, &tp, 0).await.expect("the commit should succeed");
            slowest = slowest.max(now() - sent_at);
        }
        (bucket.ledger().attempts(Verb::Put) - puts, slowest)
    });
    assert_eq!((puts, cluster.objects()), (0, Vec::new()));
    assert!(slowest < 5 * MS, "a commit took {slowest:?}");
    assert!(cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "__consumer_offsets") > 0);
}
