//! Measures how each producer uses its connections, so that the console can tell when its settings limit it.
//!
//! The connection's [`LimitDetector`], which also chooses the replication path, decides whether it is limited.
//! A connection counts its produce requests in plain cells. Every [`WINDOW`], a background task of the shard converts
//! the counts of the active connections into gauges by client ID. The task ends when no connection is active.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, TaskPriority, now, sleep, spawn};
use sakia_metrics::{Description, Gauge, Unit, declare_metrics, label_value, metric};
use sakia_replica::metrics::to_gauge_value;
use sakia_replica::partition::messages::ReplicationPath;

use super::limited_producer::{FULL_BATCH_BYTES_MIN, LimitDetector, RequestShape};

/// The period that the gauges describe.
const WINDOW: Duration = Duration::from_secs(10);

/// The maximum number of connections that a shard measures in one window. Further ones are not measured.
const CONNECTIONS_MAX: usize = 4096;

/// The maximum number of client IDs that a shard exports. Those with the most bytes are chosen.
const CLIENTS_MAX: usize = 20;

const fn per_client(name: &'static str) -> Description {
    metric(name).labels(&["shard", "client_id"])
}

declare_metrics! {
    /// The gauges of one client ID on one shard.
    pub(super) struct ProducerGauges in ProducerFamilies {
        /// Connections that produced in the last 10 seconds, for the 20 busiest client IDs of each shard.
        connections: Gauge = per_client("sakia_producer_connections"),
        /// Connections that sent full batches and were waiting at their limit of requests in flight.
        limited_connections: Gauge = per_client("sakia_producer_limited_connections"),
        /// The most produce requests in flight on one connection.
        in_flight: Gauge = per_client("sakia_producer_requests_in_flight"),
        /// Bytes of produce requests per second in the last 10 seconds.
        byte_rate: Gauge = per_client("sakia_producer_bytes_per_second"),
        /// Produce requests per second in the last 10 seconds.
        request_rate: Gauge = per_client("sakia_producer_requests_per_second").unit(Unit::Thousandth),
        /// The mean size of a batch in the last 10 seconds.
        batch_bytes: Gauge = per_client("sakia_producer_batch_bytes"),
        /// The mean time of a produce request in the last 10 seconds.
        latency_micros: Gauge = per_client("sakia_producer_latency_seconds").unit(Unit::Millionth),
    }
}

/// The produce requests that completed in one window.
#[derive(Clone, Copy, Default)]
struct Counts {
    requests: u64,
    batches: u64,
    bytes: u64,
    latency_micros: u64,
    /// The time for which the producer could not send faster.
    limited_micros: u64,
    in_flight_max: u64,
}

impl Counts {
    fn merge(self, other: Self) -> Self {
        Self {
            requests: self.requests + other.requests,
            batches: self.batches + other.batches,
            bytes: self.bytes + other.bytes,
            latency_micros: self.latency_micros + other.latency_micros,
            limited_micros: self.limited_micros + other.limited_micros,
            in_flight_max: self.in_flight_max.max(other.in_flight_max),
        }
    }

    fn batch_bytes(&self) -> u64 {
        self.bytes / self.batches.max(1)
    }

    /// Returns whether these counts of one connection show a producer that larger batches would make faster.
    fn is_limited(&self, elapsed_micros: u64) -> bool {
        self.limited_micros * 2 >= elapsed_micros && self.batch_bytes() >= FULL_BATCH_BYTES_MIN as u64
    }
}

/// The counts of the connections that share a client ID.
#[derive(Default)]
struct ClientTotals {
    connections: u64,
    limited_connections: u64,
    counts: Counts,
}

impl ClientTotals {
    fn publish(&self, gauges: &ProducerGauges, elapsed_micros: u64) {
        let counts = &self.counts;
        let per_second = |count: u64| count.saturating_mul(1_000_000) / elapsed_micros;
        gauges.connections.set(to_gauge_value(self.connections));
        gauges.limited_connections.set(to_gauge_value(self.limited_connections));
        gauges.in_flight.set(to_gauge_value(counts.in_flight_max));
        gauges.byte_rate.set(to_gauge_value(per_second(counts.bytes)));
        gauges.request_rate.set(to_gauge_value(per_second(counts.requests * 1000)));
        gauges.batch_bytes.set(to_gauge_value(counts.batch_bytes()));
        gauges.latency_micros.set(to_gauge_value(counts.latency_micros / counts.requests.max(1)));
    }
}

#[derive(Default)]
pub(super) struct ProducerConnection {
    pub(super) detector: RefCell<LimitDetector>,
    counts: Cell<Counts>,
}

pub(super) struct StartedProduce {
    connection: Rc<ProducerConnection>,
    started_at: Instant,
    counts: Counts,
}

impl ProducerConnection {
    /// Begins to measure a request of `bytes` bytes that contains `batches` batches.
    pub(super) fn start(self: &Rc<Self>, batches: usize, bytes: usize) -> StartedProduce {
        let batches = batches as u64;
        let bytes = bytes as u64;
        let started_at = now();
        let mut detector = self.detector.borrow_mut();
        detector.on_request(started_at.as_duration());
        let in_flight_max = detector.in_flight().into();
        let counts = Counts { requests: 1, batches, bytes, in_flight_max, ..Counts::default() };
        StartedProduce { connection: self.clone(), started_at, counts }
    }
}

pub(super) struct ProducerMetrics {
    families: ProducerFamilies,
    shard: String,
    /// The connections that have completed a request in the current window, with their client IDs.
    active: RefCell<Vec<(Rc<str>, Rc<ProducerConnection>)>>,
    is_publishing: Cell<bool>,
}

impl ProducerMetrics {
    pub(super) fn new(families: ProducerFamilies, shard: usize) -> Rc<Self> {
        Rc::new(Self {
            families,
            shard: shard.to_string(),
            active: RefCell::default(),
            is_publishing: Cell::new(false),
        })
    }

    /// Records a request whose response is ready. `path` is the slowest one that the response has waited for.
    pub(super) fn complete(
        self: &Rc<Self>,
        request: StartedProduce,
        shape: RequestShape,
        path: ReplicationPath,
        client_id: Option<&Rc<str>>,
    ) {
        let StartedProduce { connection, started_at, counts } = request;
        let completed_at = now();
        let latency = completed_at - started_at;
        let limited = connection.detector.borrow_mut().on_response(shape, path, latency, completed_at.as_duration());
        let earlier = connection.counts.get();
        if earlier.requests == 0 && !self.activate(&connection, client_id) {
            return;
        }
        let counts = Counts { latency_micros: micros(latency), limited_micros: micros(limited), ..counts };
        connection.counts.set(earlier.merge(counts));
    }

    fn activate(self: &Rc<Self>, connection: &Rc<ProducerConnection>, client_id: Option<&Rc<str>>) -> bool {
        let mut active = self.active.borrow_mut();
        if active.len() >= CONNECTIONS_MAX {
            return false;
        }
        // A client ID can have 32 KiB, and this list outlives a connection that closes.
        let label = Rc::from(label_value(client_id.map(|id| id.as_bytes())));
        active.push((label, connection.clone()));
        if !self.is_publishing.replace(true) {
            spawn(TaskPriority::Background, self.clone().run_publish_loop()).detach();
        }
        true
    }

    async fn run_publish_loop(self: Rc<Self>) {
        let mut published = Vec::<Rc<str>>::new();
        loop {
            let started_at = now();
            sleep(WINDOW).await;
            let current = self.publish(micros(now() - started_at).max(1));
            for client_id in published.iter().filter(|client_id| !current.contains(client_id)) {
                self.families.remove(&[&self.shard, client_id]);
            }
            if current.is_empty() {
                self.is_publishing.set(false);
                return;
            }
            published = current;
        }
    }

    /// Ends the window, sets the gauges and returns the client IDs that have any.
    fn publish(&self, elapsed_micros: u64) -> Vec<Rc<str>> {
        let mut clients = BTreeMap::<Rc<str>, ClientTotals>::new();
        for (client_id, connection) in self.active.take() {
            let totals = clients.entry(client_id).or_default();
            let counts = connection.counts.take();
            totals.connections += 1;
            totals.limited_connections += u64::from(counts.is_limited(elapsed_micros));
            totals.counts = totals.counts.merge(counts);
        }
        let mut clients = Vec::from_iter(clients);
        clients.sort_by_key(|(_, totals)| Reverse(totals.counts.bytes));
        clients.truncate(CLIENTS_MAX);
        for (client_id, totals) in &clients {
            totals.publish(&self.families.with(&[&self.shard, client_id]), elapsed_micros);
        }
        clients.into_iter().map(|(client_id, _)| client_id).collect()
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_metrics::Registry;
    use sakia_protocol::ids::{PartitionIndex, TopicId, TopicIdPartition};

    use super::*;

    const LATENCY: Duration = Duration::from_millis(25);

    /// Runs a producer for one window, and returns the scrapes at its end and after two more windows.
    fn scrapes(in_flight: usize, pause: Duration, batch_bytes: fn(usize) -> usize) -> [String; 2] {
        let world = World::new(1);
        let run = async move {
            let registry = Registry::new();
            let metrics = ProducerMetrics::new(ProducerFamilies::new(&registry), 0);
            let connection = Rc::new(ProducerConnection::default());
            let key = TopicIdPartition { topic_id: TopicId::ZERO, partition: PartitionIndex::from_wire(0).unwrap() };
            let start_sender = |_| {
                let metrics = metrics.clone();
                let connection = connection.clone();
                let client_id = Rc::from("app");
                spawn(TaskPriority::Foreground, async move {
                    for sent in 0.. {
                        let request = connection.start(1, batch_bytes(sent));
                        sleep(LATENCY).await;
                        let mut shape = RequestShape::default();
                        shape.add_batch(key, batch_bytes(sent), 10);
                        metrics.complete(request, shape, ReplicationPath::Direct, Some(&client_id));
                        sleep(pause).await;
                    }
                })
            };
            let senders: Vec<_> = (0..in_flight).map(start_sender).collect();
            let scrape_after = async |delay| {
                sleep(delay).await;
                let mut page = String::new();
                registry.render(&mut page);
                page
            };
            let busy = scrape_after(WINDOW + 4 * LATENCY).await;
            drop(senders);
            [busy, scrape_after(2 * WINDOW).await]
        };
        world.block_on(&world.machine("broker"), 4 * WINDOW, run).unwrap()
    }

    fn gauge(page: &str, name: &str) -> f64 {
        let series = format!("sakia_producer_{name}{{shard=\"0\",client_id=\"app\"}} ");
        page.lines().find_map(|line| line.strip_prefix(&series)).expect(page).parse().unwrap()
    }

    #[test]
    fn producer_with_full_batches_at_its_limit_is_reported_until_it_stops() {
        let [busy, idle] = scrapes(5, Duration::ZERO, |_| 16_000);
        assert_eq!(gauge(&busy, "limited_connections"), 1.0);
        assert_eq!(gauge(&busy, "requests_in_flight"), 5.0);
        assert_eq!(gauge(&busy, "batch_bytes"), 16_000.0);
        assert!((gauge(&busy, "latency_seconds") - 0.025).abs() < 0.002, "{busy}");
        assert!((gauge(&busy, "bytes_per_second") / 3.2e6 - 1.0).abs() < 0.1, "{busy}");
        assert!(!idle.contains("client_id=\"app\""), "{idle}");
    }

    #[test]
    fn producer_with_spare_capacity_is_not_limited() {
        let is_limited = |[busy, _]: [String; 2]| gauge(&busy, "limited_connections") > 0.0;
        assert!(!is_limited(scrapes(5, LATENCY, |_| 16_000)), "it pauses between requests");
        assert!(!is_limited(scrapes(5, Duration::ZERO, |_| 500)), "its batches are small");
        assert!(!is_limited(scrapes(5, Duration::ZERO, |sent| 10_000 << (sent % 3))), "its batches are not full");
    }
}
