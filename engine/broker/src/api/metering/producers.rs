//! Shows how each producer uses its connections, so that the console can tell when its settings limit it.
//!
//! `rates` collects the counts. The connection's detector, which also chooses the replication path, decides for how
//! long it was limited.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use sakia_metrics::{Description, Gauge, Unit, declare_metrics, metric};
use sakia_replica::metrics::to_gauge_value;
use usize_cast::FromUsize;

use super::limited_producer::FULL_BATCH_BYTES_MIN;
use super::rates::Counts;

/// The maximum number of client IDs that a shard exports. Those with the most bytes are chosen. This limits only the
/// detail of the metrics.
const CLIENTS_MAX: usize = 20;

const fn per_client(name: &'static str) -> Description {
    metric(name).labels(&["shard", "client_id"])
}

declare_metrics! {
    /// The gauges of one client ID on one shard.
    pub(in crate::api) struct ProducerGauges in ProducerFamilies {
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

/// The counts of the connections that share a client ID.
#[derive(Default)]
pub(super) struct ProducerTotals {
    connections: u64,
    /// The connections that larger batches would make faster.
    limited_connections: u64,
    counts: Counts,
}

impl ProducerTotals {
    pub(super) fn add_connection(&mut self, counts: Counts, elapsed_micros: u64) {
        let has_full_batches = mean_batch_bytes(counts) >= u64::from_usize(FULL_BATCH_BYTES_MIN);
        self.connections += 1;
        self.limited_connections += u64::from(has_full_batches && counts.limited_micros * 2 >= elapsed_micros);
        self.counts = self.counts.merge(counts);
    }

    fn publish(&self, gauges: &ProducerGauges, elapsed_micros: u64) {
        let counts = self.counts;
        let per_second = |count: u64| count.saturating_mul(1_000_000) / elapsed_micros;
        gauges.connections.set(to_gauge_value(self.connections));
        gauges.limited_connections.set(to_gauge_value(self.limited_connections));
        gauges.in_flight.set(to_gauge_value(counts.in_flight_max));
        gauges.byte_rate.set(to_gauge_value(per_second(counts.bytes_in)));
        gauges.request_rate.set(to_gauge_value(per_second(counts.requests * 1000)));
        gauges.batch_bytes.set(to_gauge_value(mean_batch_bytes(counts)));
        gauges.latency_micros.set(to_gauge_value(counts.latency_micros / counts.requests.max(1)));
    }
}

fn mean_batch_bytes(counts: Counts) -> u64 {
    counts.bytes_in / counts.batches.max(1)
}

/// The gauges of one shard's producers.
pub(super) struct ProducerMetrics {
    families: ProducerFamilies,
    /// The client IDs that have gauges.
    published: RefCell<Vec<String>>,
}

impl ProducerMetrics {
    pub(super) fn new(families: ProducerFamilies) -> Self {
        Self { families, published: RefCell::default() }
    }

    /// Replaces the gauges with those of the busiest client IDs in a period.
    pub(super) fn publish(&self, shard: &str, producers: BTreeMap<String, ProducerTotals>, elapsed_micros: u64) {
        let mut producers = Vec::from_iter(producers);
        producers.sort_by_key(|(_, totals)| Reverse(totals.counts.bytes_in));
        producers.truncate(CLIENTS_MAX);
        for (client_id, totals) in &producers {
            totals.publish(&self.families.with(&[shard, client_id]), elapsed_micros);
        }
        let previous = self.published.replace(producers.into_iter().map(|(client_id, _)| client_id).collect());
        for client_id in previous.iter().filter(|client_id| !self.published.borrow().contains(client_id)) {
            self.families.remove(&[shard, client_id]);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_io::{TaskPriority, sleep, spawn};
    use sakia_metrics::Registry;
    use sakia_protocol::ids::{PartitionIndex, TopicId, TopicIdPartition};
    use sakia_remote::cost::ZoneRelation;
    use sakia_replica::partition::messages::ReplicationPath;

    use super::*;
    use crate::api::metering::rates::{ClientRateFamilies, ClientRates, PERIOD};
    use crate::api::metering::{ConnectionMeter, RequestShape};

    const LATENCY: Duration = Duration::from_millis(25);

    /// Runs a producer for one period, and returns the scrapes at its end and after the next one.
    fn scrapes(in_flight: usize, pause: Duration, batch_bytes: fn(usize) -> usize) -> [String; 2] {
        let world = World::new(1);
        let run = async move {
            let registry = Registry::new();
            let rates = ClientRates::new(ClientRateFamilies::new(&registry), ProducerFamilies::new(&registry), 0);
            let connection = Rc::new(ConnectionMeter::default());
            rates.start_tracking(&connection.counts, || ["", "app", ""].map(str::to_owned));
            let key = TopicIdPartition { topic_id: TopicId::ZERO, partition: PartitionIndex::from_wire(0).unwrap() };
            let start_sender = |_| {
                let connection = connection.clone();
                spawn(TaskPriority::Foreground, async move {
                    for sent in 0.. {
                        let request = connection.begin_produce(ZoneRelation::Same, 1, batch_bytes(sent));
                        sleep(LATENCY).await;
                        let mut shape = RequestShape::default();
                        shape.add_batch(key, batch_bytes(sent), 10);
                        request.complete(shape, ReplicationPath::Direct);
                        sleep(pause).await;
                    }
                })
            };
            let senders: Vec<_> = (0..in_flight).map(start_sender).collect();
            let scrape_after = async |delay| {
                sleep(delay).await;
                rates.maybe_publish().await;
                let mut page = String::new();
                registry.render(&mut page);
                page
            };
            let busy = scrape_after(PERIOD + LATENCY / 2).await;
            drop(senders);
            [busy, scrape_after(PERIOD).await]
        };
        world.block_on(&world.machine("broker"), 4 * PERIOD, run).unwrap()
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
