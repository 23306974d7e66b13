//! Cost metrics: object store requests by purpose, cross-zone traffic, and the cost of both in dollars.
//!
//! The combiner copies the store's request counts here five times per second, and the shards count cross-zone bytes
//! directly. Summed over all purposes, the request counts equal the number of requests that the store received from
//! this broker.

use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, Registry, Unit};
use sakia_remote::cost::{CostCategory, Prices, Purpose, StatusClass, StoreMetrics, Verb, to_nanodollars};

/// The cost metrics of one broker.
pub struct CostMetrics {
    /// One family per HTTP method, labelled by purpose and status class.
    requests: [(Verb, Counters); 5],
    sent_bytes: Counters,
    received_bytes: Counters,
    /// The bytes of fetch requests and responses exchanged with followers in other zones, excluding records.
    pub control_bytes: Counter,
    /// The record bytes sent to followers in other zones.
    pub record_bytes: Counter,
    dollars: Counters,
    /// An info metric whose label names the source of the prices.
    pub price_source: Gauges,
    /// The effective batching window of WAL uploads under continuous load, in microseconds.
    pub batching_window: Gauge,
    /// PUT requests that exceeded the rate limit or the budget.
    pub puts_over_limit: Counter,
}

/// Describes the request counter of one HTTP method.
const fn requests(verb: Verb) -> Description {
    let (name, help) = match verb {
        Verb::Put => ("kafka_server_remote_wal_put_requests_total", "PUT requests to WAL buckets, including retries."),
        Verb::Get => ("kafka_server_remote_wal_get_requests_total", "GET requests to WAL buckets, including retries."),
        Verb::Head => ("sakia_wal_head_requests_total", "HEAD requests to WAL buckets, including retries."),
        Verb::Delete => ("sakia_wal_delete_requests_total", "Delete requests to WAL buckets, including retries."),
        Verb::List => ("sakia_wal_list_requests_total", "LIST requests to WAL buckets, including retries."),
    };
    Description::new(name, help).labels(&["purpose", "status"])
}

impl CostMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_purpose = |name, help| registry.counters(Description::new(name, help).labels(&["purpose"]));
        let cross_zone = registry.counters(
            Description::new("sakia_cross_zone_bytes_total", "Bytes exchanged with followers in other zones.")
                .labels(&["cause"]),
        );
        let window = Description::new(
            "sakia_wal_window_seconds",
            "Interval between WAL uploads under load, after the PUT rate limit and the budget are applied.",
        );
        let over_limit = Description::new(
            "sakia_wal_puts_over_limit_total",
            "PUT requests that exceeded the rate limit or the budget because objects were full or could not \
                 wait longer.",
        );
        Self {
            requests: Verb::ALL.map(|verb| (verb, registry.counters(requests(verb)))),
            sent_bytes: by_purpose("sakia_wal_store_sent_bytes_total", "Object bytes uploaded to WAL buckets."),
            received_bytes: by_purpose(
                "sakia_wal_store_received_bytes_total",
                "Object bytes downloaded from WAL buckets.",
            ),
            control_bytes: cross_zone.with(&[CostCategory::Control.name()]),
            record_bytes: cross_zone.with(&[CostCategory::Records.name()]),
            dollars: registry.counters(
                Description::new(
                    "sakia_cost_dollars_total",
                    "Estimated cumulative cost in US dollars at the configured prices.",
                )
                .labels(&["cause"])
                .unit(Unit::Billionth),
            ),
            price_source: registry.gauges(
                Description::new("sakia_cost_prices", "Always 1. The label names the source of the prices.")
                    .labels(&["source"]),
            ),
            batching_window: registry.gauges(window.unit(Unit::Millionth)).with(&[]),
            puts_over_limit: registry.counters(over_limit).with(&[]),
        }
    }

    /// Publishes the store's cumulative request counts. A series appears with the first request of its purpose and
    /// method.
    pub fn publish_requests(&self, store: &StoreMetrics) {
        for purpose in Purpose::ALL {
            let counts = store.counts_for(purpose);
            for (verb, family) in self.requests.iter().filter(|(verb, _)| counts.attempts(*verb) > 0) {
                for class in StatusClass::ALL {
                    advance_to(&family.with(&[purpose.name(), class.name()]), counts.of(*verb, class));
                }
            }
            advance_to(&self.sent_bytes.with(&[purpose.name()]), counts.sent_bytes);
            advance_to(&self.received_bytes.with(&[purpose.name()]), counts.received_bytes);
        }
    }

    /// Publishes the cumulative costs, which are given in dollars.
    pub fn publish_costs(&self, costs: &[(CostCategory, f64)]) {
        for (cause, dollars) in costs {
            advance_to(&self.dollars.with(&[cause.name()]), to_nanodollars(*dollars));
        }
    }
}

/// Keeps cumulative costs continuous when prices change, so that a new price applies only to later usage.
#[derive(Default)]
pub(crate) struct CostLedger {
    prices: Option<Prices>,
    /// For each category, what earlier usage has cost more than it would at `prices`, in dollars.
    corrections: Vec<f64>,
}

impl CostLedger {
    /// Returns the cumulative costs, and keeps the gauge `source` up to date. `costs_at` prices all usage so far, and
    /// always returns the same categories.
    pub(crate) fn costs(
        &mut self,
        prices: &Prices,
        source: &Gauges,
        costs_at: impl Fn(&Prices) -> Vec<(CostCategory, f64)>,
    ) -> Vec<(CostCategory, f64)> {
        let mut costs = costs_at(prices);
        self.corrections.resize(costs.len(), 0.0);
        if self.prices.as_ref() != Some(prices) {
            if let Some(previous) = self.prices.replace(prices.clone()) {
                source.remove(&[&previous.source]);
                let changes = costs_at(&previous).into_iter().zip(&costs).map(|(before, after)| before.1 - after.1);
                self.corrections.iter_mut().zip(changes).for_each(|(correction, change)| *correction += change);
            }
            source.with(&[&prices.source]).set(1);
        }
        costs.iter_mut().zip(&self.corrections).for_each(|((_, dollars), correction)| *dollars += correction);
        costs
    }
}

/// Advances `counter` to `total`. The caller must be the counter's only writer.
fn advance_to(counter: &Counter, total: u64) {
    counter.add(total.saturating_sub(counter.value()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_price_applies_only_to_later_usage() {
        let (registry, mut ledger) = (Registry::new(), CostLedger::default());
        let metrics = CostMetrics::new(&registry);
        let mut total = |source: &'static str, puts_1000, puts| {
            let prices = Prices { source: source.into(), puts_1000, ..Prices::default() };
            ledger.costs(&prices, &metrics.price_source, |prices| vec![(CostCategory::Control, prices.puts(puts))])[0].1
        };
        let totals = [total("old", 4.0, 1000), total("new", 1.0, 1000), total("new", 1.0, 3000)];
        assert_eq!(totals.map(to_nanodollars), [4.0, 4.0, 6.0].map(to_nanodollars));
        let mut text = String::new();
        registry.render(&mut text);
        assert!(text.contains("source=\"new\"") && !text.contains("source=\"old\""), "{text}");
    }

    #[test]
    fn request_metrics_mirror_the_store_by_purpose() {
        let (registry, store) = (Registry::new(), StoreMetrics::default());
        let costs = CostMetrics::new(&registry);
        store.record_attempt(Verb::Put, StatusClass::Success);
        costs.publish_requests(&store);
        store.record_attempt(Verb::Put, StatusClass::Success);
        let follower = store.with_purpose(Purpose::Follower);
        follower.record_attempt(Verb::Get, StatusClass::ServerError);
        follower.record_received(7);
        costs.publish_requests(&store);
        costs.publish_costs(&[(CostCategory::WalStorage, 0.25)]);
        let mut text = String::new();
        registry.render(&mut text);
        for line in [
            "kafka_server_remote_wal_put_requests_total{purpose=\"wal\",status=\"2xx\"} 2",
            "kafka_server_remote_wal_get_requests_total{purpose=\"follower\",status=\"5xx\"} 1",
            "sakia_wal_store_received_bytes_total{purpose=\"follower\"} 7",
            "sakia_cost_dollars_total{cause=\"wal_storage\"} 0.25",
        ] {
            assert!(text.contains(line), "{line} is missing in {text}");
        }
        assert!(!text.contains("sakia_wal_list_requests_total{"), "no LIST request was sent");
    }
}
