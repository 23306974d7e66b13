//! Runs the detector against a model of a producer, whose round trips depend on the path that the detector chooses.

use std::collections::VecDeque;

use sakia_io::sim::Random;
use sakia_protocol::ids::{PartitionIndex, TopicId};

use super::*;

const TICK: Duration = Duration::from_micros(100);
const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const SATURATING: f64 = 500e6;

/// The behavior of a client library.
#[derive(Clone, Copy, Debug)]
struct Client {
    in_flight: usize,
    batch_bytes: usize,
    record_bytes: usize,
    linger: Duration,
    partitions: usize,
    partitions_per_request: usize,
    /// Whether it fills a batch for one partition before it picks another, as for records without keys.
    is_sticky: bool,
    /// Whether batches shrink to a varying share of their size, around one fifth.
    is_compressed: bool,
}

const JAVA: Client = Client {
    in_flight: 5,
    batch_bytes: 16_384,
    record_bytes: 1000,
    linger: Duration::from_millis(5),
    partitions: 1,
    partitions_per_request: 64,
    is_sticky: true,
    is_compressed: false,
};
const LIBRDKAFKA: Client =
    Client { in_flight: 32, batch_bytes: 1_000_000, partitions_per_request: 1, is_sticky: false, ..JAVA };

struct Model {
    client: Client,
    detector: LimitDetector,
    random: Random,
    /// The path while the detector does not ask for direct replication, and its least latency after the upload window.
    path: ReplicationPath,
    bucket_latency: Duration,
    /// The time for which a response and the next request are in the network.
    network_round_trip: Duration,
    /// When the producer receives each response that the broker has sent.
    responses: VecDeque<Duration>,
    /// The share of the records that goes to partition 0 regardless of the partitioner.
    skew_percent: u64,
    now: Duration,
    unsent_bytes: f64,
    records: usize,
    sticky_partition: usize,
    /// For each partition, the buffered records and the time at which the first of them has lingered.
    buffers: Vec<(usize, Duration)>,
    next_partition: usize,
    /// The send time, response time, shape and path of each request in flight.
    in_flight: VecDeque<(Duration, Duration, RequestShape, ReplicationPath)>,
    switches: u32,
}

/// The acknowledged bytes per second of one run, and their share that was replicated directly.
#[derive(Debug)]
struct Outcome {
    rate: f64,
    direct_share: f64,
}

impl Model {
    fn new(client: Client) -> Self {
        Self {
            client,
            detector: LimitDetector::default(),
            random: Random::seeded(7),
            path: ReplicationPath::RemoteWal,
            bucket_latency: 10 * MS,
            network_round_trip: Duration::ZERO,
            responses: VecDeque::new(),
            skew_percent: 0,
            now: Duration::ZERO,
            unsent_bytes: 0.0,
            records: 0,
            sticky_partition: 0,
            buffers: vec![(0, Duration::ZERO); client.partitions],
            next_partition: 0,
            in_flight: VecDeque::new(),
            switches: 0,
        }
    }

    fn is_direct(&self) -> bool {
        self.detector.empty_shape().needs_direct_replication()
    }

    /// Offers `rate` bytes per second for `length`.
    fn run(&mut self, rate: f64, length: Duration) -> Outcome {
        let end = self.now + length;
        let mut bytes = 0.0;
        let mut direct_bytes = 0.0;
        while self.now < end {
            self.now += TICK;
            let now = self.now;
            while let Some((sent_at, _, shape, path)) = self.in_flight.pop_front_if(|request| request.1 <= now) {
                let was_direct = self.is_direct();
                self.detector.on_response(shape, path, now - sent_at, now);
                self.switches += u32::from(was_direct != self.is_direct());
                self.responses.push_back(now + self.network_round_trip);
                bytes += shape.bytes as f64;
                direct_bytes += if path == ReplicationPath::Bypassed { shape.bytes as f64 } else { 0.0 };
            }
            self.responses.retain(|arrival| *arrival > now);
            self.buffer_records(rate);
            self.maybe_send();
        }
        Outcome { rate: bytes / length.as_secs_f64(), direct_share: direct_bytes / bytes }
    }

    fn buffer_records(&mut self, rate: f64) {
        let Client { batch_bytes, record_bytes, linger, partitions, is_sticky, .. } = self.client;
        let buffered: usize = self.buffers.iter().map(|(records, _)| records * record_bytes).sum();
        if buffered < 4 * batch_bytes * partitions.max(16) {
            self.unsent_bytes += rate * TICK.as_secs_f64();
        }
        while self.unsent_bytes >= record_bytes as f64 {
            self.unsent_bytes -= record_bytes as f64;
            if !is_sticky || self.records.is_multiple_of(batch_bytes / record_bytes) {
                self.sticky_partition = self.random.index(partitions);
            }
            self.records += 1;
            let partition = if self.random.below(100) < self.skew_percent { 0 } else { self.sticky_partition };
            let (records, due) = &mut self.buffers[partition];
            if *records == 0 {
                *due = self.now + linger;
            }
            *records += 1;
        }
    }

    fn maybe_send(&mut self) {
        let Client { in_flight, batch_bytes, record_bytes, partitions, partitions_per_request, .. } = self.client;
        let batch_records = batch_bytes / record_bytes;
        let is_ready = |(records, due): (usize, Duration)| records >= batch_records || (records > 0 && due <= self.now);
        let order = || (0..partitions).map(|step| (self.next_partition + step) % partitions);
        let Some(first) = order().find(|partition| is_ready(self.buffers[*partition])) else { return };
        if self.in_flight.len() + self.responses.len() == in_flight {
            return;
        }
        let waiting = (0..partitions).map(|step| (first + step) % partitions).filter(|it| self.buffers[*it].0 > 0);
        let mut shape = self.detector.empty_shape();
        for partition in waiting.take(partitions_per_request).collect::<Vec<_>>() {
            let records = self.buffers[partition].0.min(batch_records);
            self.buffers[partition].0 -= records;
            self.next_partition = partition + 1;
            let partition = PartitionIndex::from_wire(partition as i32).unwrap();
            let key = TopicIdPartition { topic_id: TopicId::ZERO, partition };
            let percent = if self.client.is_compressed { 16 + self.random.index(9) } else { 100 };
            shape.add_batch(key, records * record_bytes * percent / 100, records as u32);
        }
        let may_bypass = self.path != ReplicationPath::RemoteWalOnly;
        let path = if may_bypass && shape.needs_direct_replication() { ReplicationPath::Bypassed } else { self.path };
        let due = if path >= ReplicationPath::RemoteWal {
            // All requests of an upload window share an object, and so its latency. One in 100 is slow.
            let window = self.now.as_millis() as u64 / 10 + 1;
            let mut random = Random::seeded(window);
            let jitter = if random.ratio(1, 100) { 300 } else { random.below(100) as u32 };
            Duration::from_millis(window * 10) + self.bucket_latency + self.bucket_latency * jitter / 200
        } else {
            self.now + MS
        };
        self.detector.on_request(self.now);
        self.in_flight.push_back((self.now, due, shape, path));
    }
}

#[test]
fn saturating_producers_of_small_batches_switch_once_and_at_once() {
    let synchronous = Client { in_flight: 1, batch_bytes: 100, record_bytes: 100, ..JAVA };
    for (client, recommended) in [
        (JAVA, Some(1_000_000)),
        (Client { in_flight: 1, ..JAVA }, Some(1_000_000)),
        (Client { partitions: 6, ..JAVA }, Some(1_000_000)),
        (Client { partitions: 6, is_sticky: false, ..JAVA }, Some(1_000_000)),
        (Client { partitions: 6, partitions_per_request: 1, ..JAVA }, Some(1_000_000)),
        (Client { in_flight: 32, ..JAVA }, Some(262_144)),
        (Client { is_compressed: true, ..JAVA }, Some(262_144)),
        (Client { is_compressed: true, partitions: 6, ..JAVA }, Some(262_144)),
        (Client { batch_bytes: 4096, ..JAVA }, Some(262_144)),
        (synchronous, None),
    ] {
        let mut model = Model::new(client);
        model.run(SATURATING, 600 * MS);
        let outcome = model.run(SATURATING, 10 * SECOND);
        assert!(outcome.direct_share == 1.0 && model.switches == 1, "{client:?}: {outcome:?}");
        assert_eq!(model.detector.recommended_batch_bytes(), recommended, "{client:?}");
    }
}

#[test]
fn one_hot_partition_among_others_limits_the_producer() {
    let mut model = Model { skew_percent: 50, ..Model::new(Client { partitions: 20, is_sticky: false, ..JAVA }) };
    model.run(20e6, SECOND);
    let outcome = model.run(20e6, 5 * SECOND);
    assert!(outcome.rate > 19.9e6 && model.switches == 1, "{outcome:?}");
    assert_eq!(model.detector.recommended_batch_bytes(), Some(262_144));
}

#[test]
#[ignore = "slow"]
fn producers_whose_rate_fits_stay_on_the_bucket() {
    let keyed = Client { is_sticky: false, ..JAVA };
    let eager = Client { linger: Duration::ZERO, ..keyed };
    let serial = Client { in_flight: 1, batch_bytes: 1_000_000, ..eager };
    let compressed = Client { is_compressed: true, ..eager };
    for client in [JAVA, keyed, compressed, eager, serial, LIBRDKAFKA, Client { in_flight: 5, ..LIBRDKAFKA }] {
        for partitions in [1, 4, 30] {
            for (bucket_latency, partition_rate) in [(10 * MS, 1e6), (30 * MS, 1e6), (10 * MS, 1e5), (80 * MS, 2e5)] {
                let mut model = Model { bucket_latency, ..Model::new(Client { partitions, ..client }) };
                let outcome = model.run(partition_rate * partitions as f64, 20 * SECOND);
                let case = format!("{:?} at {partition_rate} and {bucket_latency:?}", model.client);
                // With a slower bucket, a new connection can be mistaken for limited, but only once and briefly.
                let switches_max = if bucket_latency == 10 * MS { 0 } else { 2 };
                assert!(outcome.direct_share < 0.1 && model.switches <= switches_max, "{case}: {outcome:?}");
            }
        }
    }
}

#[test]
fn large_batches_and_requests_that_cannot_bypass_the_bucket_never_switch() {
    for (client, path) in [
        (Client { batch_bytes: 262_144, ..JAVA }, ReplicationPath::RemoteWal),
        (JAVA, ReplicationPath::RemoteWalOnly),
        (JAVA, ReplicationPath::Direct),
    ] {
        let mut model = Model { path, ..Model::new(client) };
        model.run(SATURATING, 5 * SECOND);
        assert_eq!(model.switches, 0, "{client:?} on {path:?}");
    }
}

#[test]
fn producer_follows_a_slow_ramp_with_few_switches_and_keeps_its_rate() {
    for linger in [Duration::ZERO, 5 * MS] {
        let mut model = Model::new(Client { linger, ..JAVA });
        let up = (2..=16).map(|step| f64::from(step) * 0.5e6);
        for rate in up.clone().chain(up.rev()) {
            let outcome = model.run(rate, 10 * SECOND);
            assert!(outcome.rate > 0.95 * rate, "{rate}: {outcome:?}");
        }
        assert!(!model.is_direct());
        assert!((2..=6).contains(&model.switches), "{} switches", model.switches);
    }
}

#[test]
fn producer_returns_after_its_backlog_although_the_bucket_was_slow_when_it_left() {
    let mut model = Model::new(JAVA);
    model.run(2e6, 5 * SECOND);
    model.bucket_latency = 200 * MS;
    model.run(2e6, 4 * SECOND);
    assert!(model.switches > 0);
    model.bucket_latency = 10 * MS;
    model.run(2e6, HOLD_MAX);
    assert_eq!(model.run(2e6, 10 * SECOND).direct_share, 0.0);
}

#[test]
fn bursts_do_not_make_a_producer_alternate() {
    for (burst, pause, switches_max) in [(SECOND, 2 * SECOND, 8), (100 * MS, 5 * SECOND, 0)] {
        let mut model = Model::new(JAVA);
        for _ in 0..20 {
            model.run(1e5, pause);
            model.run(15e6, burst);
        }
        assert!(model.switches <= switches_max, "{} switches with bursts of {burst:?}", model.switches);
    }
}

#[test]
fn episode_ends_when_the_topic_must_use_the_bucket() {
    let mut model = Model::new(JAVA);
    model.run(SATURATING, 2 * SECOND);
    model.path = ReplicationPath::RemoteWalOnly;
    model.bucket_latency = 5 * MS;
    model.run(SATURATING, HOLD_MAX + SECOND);
    assert_eq!((model.is_direct(), model.switches), (false, 2));
}

#[test]
fn immediate_response_to_a_duplicate_does_not_inflate_the_capacity() {
    let mut model = Model { bucket_latency: 80 * MS, ..Model::new(JAVA) };
    model.detector.on_request(Duration::ZERO);
    model.detector.on_response(RequestShape::default(), ReplicationPath::RemoteWal, TICK, TICK);
    model.run(2e6, 30 * SECOND);
    assert_eq!(model.switches, 1);
}

#[test]
fn producer_in_another_zone_is_detected() {
    for in_flight in [1, 5] {
        let mut model = Model { network_round_trip: 2 * MS, ..Model::new(Client { in_flight, ..JAVA }) };
        model.run(SATURATING, 5 * SECOND);
        assert_eq!(model.switches, 1, "{in_flight} in flight");
    }
}

#[test]
fn paced_producer_with_one_request_in_flight_stays_on_the_bucket() {
    let client = Client { in_flight: 1, linger: Duration::ZERO, ..JAVA };
    for interval_ms in [12, 18, 21, 23, 27, 33] {
        let mut model = Model::new(client);
        let rate = client.record_bytes as f64 * 1000.0 / f64::from(interval_ms);
        model.run(rate, 60 * SECOND);
        assert_eq!(model.switches, 0, "one record every {interval_ms} ms");
    }
}
