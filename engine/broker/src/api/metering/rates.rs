//! Measures the throughput of each client, which is a principal with a client ID on one host.
//!
//! A connection counts in plain cells. Every [`PERIOD`], its shard converts the counts of the active connections into
//! gauges for the busiest clients, and adds up the others as `__other__`. The gauges of `producers` come from the same
//! counts.

use std::cell::{Cell, OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, maybe_yield, now};
use sakia_metrics::{Description, Gauge, OTHER, Unit, declare_metrics, label_value, metric};
use sakia_network::connection::Request;
use sakia_replica::metrics::to_gauge_value;

use super::micros;
use super::producers::{ProducerFamilies, ProducerMetrics, ProducerTotals};
use crate::quota::ConnectionThrottle;

/// The period that the gauges describe.
pub(super) const PERIOD: Duration = Duration::from_secs(10);

/// The maximum number of connections that a shard measures. A further one has to wait until another is idle or closed.
/// Until then it is missing from the console's list of clients and its advice on producers. Only active producers and
/// consumers count.
const CONNECTIONS_MAX: usize = 16_384;

/// The number of clients with their own gauges on each shard.
const CLIENTS_MAX: usize = 50;

/// The label values of a principal, a client ID and a host.
type Client = [String; 3];

const fn per_client(name: &'static str) -> Description {
    metric(name).labels(&["shard", "principal", "client_id", "host"]).series_max(usize::MAX)
}

declare_metrics! {
    /// The gauges of one client on one shard.
    pub(in crate::api) struct ClientRateGauges in ClientRateFamilies {
        /// Bytes of produce requests per second in the last 10 seconds, for 50 clients of each shard: the throttled
        /// consumers, and then the busiest. The others are added up as `__other__`.
        bytes_in: Gauge = per_client("sakia_client_produced_bytes_per_second"),
        /// Bytes of fetch responses per second, for the same clients.
        bytes_out: Gauge = per_client("sakia_client_consumed_bytes_per_second"),
        /// Records of produce requests per second, for the same clients.
        records_in: Gauge = per_client("sakia_client_produced_records_per_second").unit(Unit::Thousandth),
        /// The share of the time for which a quota has muted a consumer's connection, for the same clients. It is that
        /// of the connection that was muted longest.
        throttled: Gauge = per_client("sakia_client_throttled_ratio").unit(Unit::Thousandth),
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    /// The size of fetch responses.
    pub(super) bytes_out: u64,
    /// The longest time for which one of a consumer's connections was muted. All later fields concern produce requests.
    pub(super) muted_micros_max: u64,
    pub(super) bytes_in: u64,
    pub(super) batches: u64,
    pub(super) records_in: u64,
    pub(super) in_flight_max: u64,
    /// The number of requests, and the sum of their latencies.
    pub(super) requests: u64,
    pub(super) latency_micros: u64,
    /// The time for which the producer could not send faster.
    pub(super) limited_micros: u64,
}

impl Counts {
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            bytes_out: self.bytes_out + other.bytes_out,
            muted_micros_max: self.muted_micros_max.max(other.muted_micros_max),
            bytes_in: self.bytes_in + other.bytes_in,
            batches: self.batches + other.batches,
            records_in: self.records_in + other.records_in,
            in_flight_max: self.in_flight_max.max(other.in_flight_max),
            requests: self.requests + other.requests,
            latency_micros: self.latency_micros + other.latency_micros,
            limited_micros: self.limited_micros + other.limited_micros,
        }
    }

    fn bytes(self) -> u64 {
        self.bytes_in + self.bytes_out
    }

    fn is_idle(self) -> bool {
        self.bytes() == 0 && self.muted_micros_max == 0
    }
}

/// The traffic of one connection in the current period.
#[derive(Default)]
pub(super) struct ConnectionCounts {
    counts: Cell<Counts>,
    is_tracked: Cell<bool>,
    /// Set once the connection has fetched.
    throttle: OnceCell<Rc<ConnectionThrottle>>,
}

impl ConnectionCounts {
    pub(super) fn add(&self, added: Counts) {
        self.counts.update(|counts| counts.merge(added));
    }

    /// Makes the counts include the time for which `throttle` mutes the connection.
    pub(super) fn watch(&self, throttle: &Rc<ConnectionThrottle>) {
        self.throttle.get_or_init(|| throttle.clone());
    }

    fn take(&self) -> Counts {
        let muted = self.throttle.get().map_or(Duration::ZERO, |throttle| throttle.take_muted_time());
        Counts { muted_micros_max: micros(muted), ..self.counts.take() }
    }
}

/// The throughput of one shard's clients.
pub(super) struct ClientRates {
    families: ClientRateFamilies,
    producers: ProducerMetrics,
    shard: String,
    /// The connections that have had traffic in this period or the previous one.
    tracked: RefCell<Vec<(Client, Rc<ConnectionCounts>)>>,
    published: RefCell<Vec<Client>>,
    period_start: Cell<Instant>,
}

impl ClientRates {
    pub(super) fn new(families: ClientRateFamilies, producers: ProducerFamilies, shard: usize) -> Self {
        let period_start = Cell::new(now());
        Self {
            families,
            producers: ProducerMetrics::new(producers),
            shard: shard.to_string(),
            tracked: RefCell::default(),
            published: RefCell::default(),
            period_start,
        }
    }

    /// Includes a connection in the current period, under the client of `request`.
    pub(super) fn track(&self, connection: &Rc<ConnectionCounts>, request: &Request) {
        if !connection.is_tracked.get() {
            self.start_tracking(connection, || {
                let label = |name: Option<&str>| label_value(name.map(str::as_bytes)).into_owned();
                let host = request.peer.ip().to_canonical().to_string();
                [label(Some(request.principal.as_str())), label(request.client_id.as_deref()), host]
            });
        }
    }

    #[cold]
    pub(super) fn start_tracking(&self, connection: &Rc<ConnectionCounts>, client: impl FnOnce() -> Client) {
        let mut tracked = self.tracked.borrow_mut();
        if tracked.len() < CONNECTIONS_MAX {
            connection.is_tracked.set(true);
            tracked.push((client(), connection.clone()));
        } else {
            connection.take();
        }
    }

    /// Updates the gauges, if the period has ended.
    pub(super) async fn maybe_publish(&self) {
        let elapsed = now() - self.period_start.get();
        if elapsed < PERIOD {
            return;
        }
        self.period_start.set(now());
        let (clients, producers) = self.take_counts(micros(elapsed)).await;
        self.producers.publish(&self.shard, producers, micros(elapsed));
        let mut clients = Vec::from_iter(clients);
        clients.sort_unstable_by_key(|(_, counts)| Reverse((counts.muted_micros_max > 0, counts.bytes())));
        let others = clients.drain(CLIENTS_MAX.min(clients.len())..).map(|(_, counts)| counts).reduce(Counts::merge);
        clients.extend(others.map(|counts| ([OTHER; 3].map(str::to_owned), counts)));
        let per_second = |count: u64| to_gauge_value(u128::from(count) * 1_000 / elapsed.as_millis());
        for ([principal, client_id, host], counts) in &clients {
            let gauges = self.families.with(&[&self.shard, principal, client_id, host]);
            gauges.bytes_in.set(per_second(counts.bytes_in));
            gauges.bytes_out.set(per_second(counts.bytes_out));
            gauges.records_in.set(per_second(counts.records_in.saturating_mul(1_000)));
            gauges.throttled.set(to_gauge_value(u128::from(counts.muted_micros_max) / elapsed.as_millis()).min(1_000));
        }
        let previous = self.published.replace(clients.into_iter().map(|(client, _)| client).collect());
        for [principal, client_id, host] in previous.iter().filter(|client| !self.published.borrow().contains(client)) {
            self.families.remove(&[&self.shard, principal, client_id, host]);
        }
    }

    /// Returns the counts of each client, and those of the producers by client ID. Stops tracking the connections that
    /// were idle or have closed.
    async fn take_counts(&self, elapsed_micros: u64) -> (BTreeMap<Client, Counts>, BTreeMap<String, ProducerTotals>) {
        let mut producers = BTreeMap::<String, ProducerTotals>::new();
        let mut clients = BTreeMap::<Client, Counts>::new();
        let tracked = self.tracked.borrow().len();
        for position in (0..tracked).rev() {
            maybe_yield().await;
            let mut tracked = self.tracked.borrow_mut();
            let (client @ [_, client_id, _], connection) = &tracked[position];
            let counts = connection.take();
            if !counts.is_idle() {
                let total = clients.entry(client.clone()).or_default();
                *total = total.merge(counts);
            }
            if counts.requests > 0 {
                producers.entry(client_id.clone()).or_default().add_connection(counts, elapsed_micros);
            }
            if counts.is_idle() || Rc::strong_count(connection) == 1 {
                connection.is_tracked.set(false);
                tracked.swap_remove(position);
            }
        }
        (clients, producers)
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_io::sleep;
    use sakia_metrics::{Registry, samples};

    use super::*;

    #[test]
    fn busiest_clients_have_gauges_until_they_are_idle_and_the_others_are_added_up() {
        let world = World::new(1);
        let test = async {
            let registry = Registry::new();
            let rates = ClientRates::new(ClientRateFamilies::new(&registry), ProducerFamilies::new(&registry), 0);
            let produce = |client_id: u64| {
                let connection = Rc::default();
                rates.start_tracking(&connection, || [String::new(), client_id.to_string(), String::new()]);
                connection.add(Counts { bytes_in: client_id * 10_000, ..Counts::default() });
                connection
            };
            let publish = async || {
                sleep(PERIOD).await;
                rates.maybe_publish().await;
                let mut page = String::new();
                registry.render(&mut page);
                let gauges = samples(&page).filter(|sample| sample.family.contains("produced_bytes"));
                BTreeMap::from_iter(gauges.map(|it| (it.label("client_id").to_owned(), (it.value / 1e3).round())))
            };
            let connections = Vec::from_iter((1..=53).chain([53]).map(produce));
            let busy = publish().await;
            assert_eq!((busy.len(), busy["53"], busy["4"], busy[OTHER]), (CLIENTS_MAX + 1, 106.0, 4.0, 6.0));
            connections[0].add(Counts { bytes_in: 10_000, ..Counts::default() });
            assert_eq!(publish().await, [("1".to_owned(), 1.0)].into());
            assert!(publish().await.is_empty() && rates.tracked.borrow().is_empty());
        };
        world.block_on(&world.machine("broker"), 4 * PERIOD, test).unwrap();
    }
}
