//! Cost metrics: object store requests by purpose, cross-zone traffic, and the cost of both in dollars.
//!
//! The combiner copies the store's request counts here five times per second, and the shards count cross-zone bytes
//! directly. Summed over all purposes, the request counts equal the number of requests that the store received from
//! this broker.

use sakia_config::BrokerConfig;
use sakia_io::{Instant, now};
use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, Registry, Unit, declare_metrics, metric};
use sakia_remote::cost::{
    CostCategory, PricedStore, Prices, Purpose, StatusClass, StoreMetrics, Usage, Verb, ZoneRelation, to_nanodollars,
};

use super::SharedMetrics;

declare_metrics! {
    /// The cost metrics of one broker.
    pub struct CostMetrics {
        /// PUT requests to WAL buckets, including retries.
        put_requests: Counters = requests("kafka_server_remote_wal_put_requests_total"),
        /// GET requests to WAL buckets, including retries.
        get_requests: Counters = requests("kafka_server_remote_wal_get_requests_total"),
        /// HEAD requests to WAL buckets, including retries.
        head_requests: Counters = requests("sakia_wal_head_requests_total"),
        /// Delete requests to WAL buckets, including retries.
        delete_requests: Counters = requests("sakia_wal_delete_requests_total"),
        /// LIST requests to WAL buckets, including retries.
        list_requests: Counters = requests("sakia_wal_list_requests_total"),
        /// Object bytes uploaded to WAL buckets.
        sent_bytes: Counters = metric("sakia_wal_store_sent_bytes_total").labels(&["purpose"]),
        /// Object bytes downloaded from WAL buckets.
        received_bytes: Counters = metric("sakia_wal_store_received_bytes_total").labels(&["purpose"]),
        /// The bytes of replica fetches and of lag queries exchanged with brokers in other zones, excluding records.
        pub control_bytes: Counter => |registry| cross_zone_bytes(registry, CostCategory::Control),
        /// The record bytes sent to followers in other zones, and to new replicas there.
        record_bytes: Counter => |registry| cross_zone_bytes(registry, CostCategory::Records),
        new_replica_bytes: Counter => |registry| cross_zone_bytes(registry, CostCategory::NewReplicas),
        /// The GET requests with the purpose `follower` that have read objects for new replicas. They are priced under
        /// the cause `fill`.
        pub fill_gets: Counter = metric("sakia_wal_fill_get_requests_total"),
        /// The bytes that those requests have downloaded.
        pub fill_received_bytes: Counter = metric("sakia_wal_fill_received_bytes_total"),
        /// The bytes exchanged with producers in other zones.
        pub produce_bytes: Counter => |registry| cross_zone_bytes(registry, CostCategory::Produce),
        /// The bytes exchanged with consumers in other zones.
        fetch_bytes: Counter => |registry| cross_zone_bytes(registry, CostCategory::Fetch),
        /// Estimated cumulative cost in US dollars at the configured prices.
        dollars: Counters = dollars("sakia_cost_dollars_total").labels(&["cause"]),
        /// The part of `sakia_cost_dollars_total` that would not exist without the remote WAL.
        wal_dollars: Counter = dollars("sakia_cost_wal_dollars_total"),
        /// The record bytes that replicas in other zones have read from the remote WAL.
        avoided_bytes: Counter => |registry| wal_replicated_bytes(registry, ZoneRelation::Other),
        /// The cross-zone cost that the records in the remote WAL have avoided, for replicas and for relayed producers.
        /// The saving is this minus `sakia_cost_wal_dollars_total`, summed over all brokers.
        avoided_dollars: Counter = dollars("sakia_cost_avoided_dollars_total"),
        /// The bytes of produce requests that leaders in other zones have read from this relay's WAL objects.
        pub relayed_bytes: Counter = metric("sakia_cost_relayed_bytes_total"),
        /// The part of `sakia_cost_avoided_dollars_total` that is due to relays.
        relayed_dollars: Counter = dollars("sakia_cost_relayed_dollars_total"),
        /// Length of the period that the cost counters cover.
        measured_micros: Counter = metric("sakia_cost_measured_seconds_total").unit(Unit::Millionth),
        /// Always 1. The label names the source of the prices of a store: `wal`, `tiered`, or `network` for cross-zone
        /// traffic on a broker without the remote WAL.
        price_sources: Gauges = metric("sakia_cost_prices").labels(&["store", "source"]),
        /// The prices in use. The item is the last part of the config key, such as `puts.1000`.
        prices: Gauges = dollars("sakia_cost_price_dollars").labels(&["store", "item"]),
        /// 1 if the broker can tell `zones` apart, which needs `broker.rack`, attributes reads to `clients`, uses the
        /// `rack_aware_selector`, or has a `zone_map` in `client.zone.address.ranges`.
        tracking: Gauges = metric("sakia_cost_tracking").labels(&["item"]),
        /// Interval between WAL uploads under load, after the PUT rate limit and the budget are applied.
        pub batching_window: Gauge = metric("sakia_wal_window_seconds").unit(Unit::Millionth),
        /// PUT requests that exceeded the rate limit or the budget because objects were full or could not wait longer.
        pub puts_over_limit: Counter = metric("sakia_wal_puts_over_limit_total"),
    }
}

const fn requests(name: &'static str) -> Description {
    metric(name).labels(&["purpose", "status"])
}

/// Describes an amount that is recorded in nanodollars.
const fn dollars(name: &'static str) -> Description {
    metric(name).unit(Unit::Billionth)
}

/// Returns the counter of the bytes that have crossed zones for the given cause.
pub fn cross_zone_bytes(registry: &Registry, cause: CostCategory) -> Counter {
    SharedMetrics::new(registry).cross_zone_bytes.with(&[cause.name()])
}

/// Returns the counter of the record bytes that replicas in `zone` have read from the remote WAL.
pub(crate) fn wal_replicated_bytes(registry: &Registry, zone: ZoneRelation) -> Counter {
    SharedMetrics::new(registry).wal_replicated_bytes.with(&[zone.name()])
}

impl CostMetrics {
    fn requests(&self, verb: Verb) -> &Counters {
        match verb {
            Verb::Put => &self.put_requests,
            Verb::Get => &self.get_requests,
            Verb::Head => &self.head_requests,
            Verb::Delete => &self.delete_requests,
            Verb::List => &self.list_requests,
        }
    }

    /// Publishes the store's cumulative request counts. A series appears with the first request of its purpose and
    /// method.
    pub fn publish_requests(&self, store: &StoreMetrics) {
        for purpose in Purpose::ALL {
            let counts = store.counts_for(purpose);
            for verb in Verb::ALL.into_iter().filter(|verb| counts.attempts(*verb) > 0) {
                for class in StatusClass::ALL {
                    advance_to(&self.requests(verb).with(&[purpose.name(), class.name()]), counts.of(verb, class));
                }
            }
            advance_to(&self.sent_bytes.with(&[purpose.name()]), counts.sent_bytes);
            advance_to(&self.received_bytes.with(&[purpose.name()]), counts.received_bytes);
        }
    }

    /// Returns the cross-zone traffic so far, without any use of a store.
    pub fn network_usage(&self) -> Usage {
        Usage {
            control_bytes: self.control_bytes.value(),
            record_bytes: self.record_bytes.value(),
            new_replica_bytes: self.new_replica_bytes.value(),
            produce_bytes: self.produce_bytes.value(),
            fetch_bytes: self.fetch_bytes.value(),
            ..Usage::default()
        }
    }

    /// Publishes the cumulative costs, which are given in dollars.
    pub fn publish_costs(&self, costs: &[(CostCategory, f64)]) {
        for (cause, dollars) in costs {
            advance_to(&self.dollars.with(&[cause.name()]), to_nanodollars(*dollars));
        }
    }

    /// Publishes which parts of the bill this broker can measure.
    pub fn publish_tracking(&self, config: &BrokerConfig) {
        self.tracking.with(&["zones"]).set(config.rack.is_some().into());
        self.tracking.with(&["clients"]).set(config.tiered_storage.cost_attribution_enabled.into());
        self.tracking.with(&["rack_aware_selector"]).set(config.replica.rack_aware.into());
        self.tracking.with(&["zone_map"]).set((!config.zone_ranges.is_empty()).into());
    }

    fn publish_prices(&self, store: PricedStore, prices: &Prices) {
        self.price_sources.with(&[store.name(), &prices.source]).set(1);
        for &item in store.items() {
            let nanodollars = i64::try_from(to_nanodollars(prices.get(item))).unwrap_or(i64::MAX);
            self.prices.with(&[store.name(), item.name()]).set(nanodollars);
        }
    }
}

/// Publishes what replication costs, and what the remote WAL avoids. A broker has one: on the combiner if the remote
/// WAL is enabled, and otherwise on shard 0.
pub struct ReplicationCosts {
    ledger: CostLedger,
    started_at: Instant,
    replicated: AvoidedTraffic,
    relayed: AvoidedTraffic,
}

/// The bytes that did not cross zones and have been priced, and what they would have cost.
#[derive(Default)]
struct AvoidedTraffic {
    bytes: u64,
    dollars: f64,
}

impl AvoidedTraffic {
    /// Adds the counter's increase since the last call at the current price, and returns the total in dollars. A change
    /// of the price therefore does not affect earlier traffic.
    fn update(&mut self, bytes: &Counter, prices: &Prices) -> f64 {
        let total_bytes = bytes.value();
        self.dollars += prices.cross_zone(total_bytes.saturating_sub(self.bytes));
        self.bytes = total_bytes;
        self.dollars
    }
}

impl ReplicationCosts {
    pub fn new(store: PricedStore) -> Self {
        Self {
            ledger: CostLedger::new(store),
            started_at: now(),
            replicated: AvoidedTraffic::default(),
            relayed: AvoidedTraffic::default(),
        }
    }

    /// Publishes the costs of `usage`, which covers the time since this value was created.
    pub fn publish(&mut self, metrics: &CostMetrics, prices: &Prices, usage: &Usage) {
        let costs = self.ledger.costs(prices, metrics, |prices| prices.costs(usage));
        metrics.publish_costs(&costs);
        let wal = costs.iter().filter(|(category, _)| category.is_caused_by_wal()).map(|(_, dollars)| dollars);
        advance_to(&metrics.wal_dollars, to_nanodollars(wal.sum()));
        let replicated = self.replicated.update(&metrics.avoided_bytes, prices);
        let relayed = self.relayed.update(&metrics.relayed_bytes, prices);
        advance_to(&metrics.avoided_dollars, to_nanodollars(replicated + relayed));
        advance_to(&metrics.relayed_dollars, to_nanodollars(relayed));
        let elapsed = now() - self.started_at;
        advance_to(&metrics.measured_micros, u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX));
    }
}

/// Keeps cumulative costs continuous when prices change, so that a new price applies only to later usage.
pub struct CostLedger {
    store: PricedStore,
    prices: Option<Prices>,
    /// For each category, what earlier usage has cost more than it would at `prices`, in dollars.
    corrections: Vec<f64>,
}

impl CostLedger {
    pub fn new(store: PricedStore) -> Self {
        Self { store, prices: None, corrections: Vec::new() }
    }

    /// Returns the cumulative costs, and keeps the published prices up to date. `costs_at` prices all usage so far, and
    /// always returns the same categories.
    pub fn costs(
        &mut self,
        prices: &Prices,
        metrics: &CostMetrics,
        costs_at: impl Fn(&Prices) -> Vec<(CostCategory, f64)>,
    ) -> Vec<(CostCategory, f64)> {
        let mut costs = costs_at(prices);
        self.corrections.resize(costs.len(), 0.0);
        if self.prices.as_ref() != Some(prices) {
            if let Some(previous) = self.prices.replace(prices.clone()) {
                metrics.price_sources.remove(&[self.store.name(), &previous.source]);
                let changes = costs_at(&previous).into_iter().zip(&costs).map(|(before, after)| before.1 - after.1);
                self.corrections.iter_mut().zip(changes).for_each(|(correction, change)| *correction += change);
            }
            metrics.publish_prices(self.store, prices);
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
        let registry = Registry::new();
        let mut ledger = CostLedger::new(PricedStore::Wal);
        let metrics = CostMetrics::new(&registry);
        let mut total = |source: &'static str, puts_1000, puts| {
            let prices = Prices { source: source.into(), puts_1000, ..Prices::default() };
            ledger.costs(&prices, &metrics, |prices| vec![(CostCategory::Control, prices.puts(puts))])[0].1
        };
        let totals = [total("old", 4.0, 1000), total("new", 1.0, 1000), total("new", 1.0, 3000)];
        assert_eq!(totals.map(to_nanodollars), [4.0, 4.0, 6.0].map(to_nanodollars));
        let mut text = String::new();
        registry.render(&mut text);
        assert!(text.contains("source=\"new\"") && !text.contains("source=\"old\""), "{text}");
    }

    #[test]
    fn request_metrics_mirror_the_store_by_purpose() {
        let registry = Registry::new();
        let store = StoreMetrics::default();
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
