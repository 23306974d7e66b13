//! Cost metrics: object store requests by purpose, cross-zone traffic, and the cost of both in dollars.
//!
//! The combiner copies the store's request counts here five times per second, and the shards count cross-zone bytes
//! directly. Summed over all purposes, the request counts equal the number of requests that the store received from
//! this broker.

use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, Registry, Unit};
use sakia_remote::cost::{Cause, Purpose, StatusClass, StoreCounters, Verb, billionths};

/// The cost metrics of one broker.
pub struct BillCounters {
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
    pub prices: Gauges,
    /// The effective batching window of WAL uploads under continuous load, in microseconds.
    pub window: Gauge,
    /// PUT requests that exceeded the rate limit or the budget.
    pub above_ceiling: Counter,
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

impl BillCounters {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_purpose = |name, help| registry.counters(Description::new(name, help).labels(&["purpose"]));
        let between_zones = registry.counters(
            Description::new("sakia_cross_zone_bytes_total", "Bytes exchanged with followers in other zones.")
                .labels(&["cause"]),
        );
        let window = Description::new(
            "sakia_wal_window_seconds",
            "Effective batching window of WAL uploads under continuous load.",
        );
        let above = Description::new(
            "sakia_wal_puts_above_ceiling_total",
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
            control_bytes: between_zones.with(&[Cause::Control.name()]),
            record_bytes: between_zones.with(&[Cause::Records.name()]),
            dollars: registry.counters(
                Description::new(
                    "sakia_cost_dollars_total",
                    "Estimated cumulative cost in US dollars at the configured prices.",
                )
                .labels(&["cause"])
                .unit(Unit::Billionth),
            ),
            prices: registry.gauges(
                Description::new("sakia_cost_prices", "Always 1. The label names the source of the prices.")
                    .labels(&["source"]),
            ),
            window: registry.gauges(window.unit(Unit::Millionth)).with(&[]),
            above_ceiling: registry.counters(above).with(&[]),
        }
    }

    /// Publishes the store's cumulative request counts. A series appears with the first request of its purpose and
    /// method.
    pub fn show_requests(&self, store: &StoreCounters) {
        for purpose in Purpose::ALL {
            let counts = store.counts_for(purpose);
            for (verb, family) in self.requests.iter().filter(|(verb, _)| counts.attempts(*verb) > 0) {
                for class in StatusClass::ALL {
                    raise(&family.with(&[purpose.name(), class.name()]), counts.of(*verb, class));
                }
            }
            raise(&self.sent_bytes.with(&[purpose.name()]), counts.sent_bytes);
            raise(&self.received_bytes.with(&[purpose.name()]), counts.received_bytes);
        }
    }

    /// Publishes the cumulative costs, which are given in dollars.
    pub fn show_dollars(&self, bill: &[(Cause, f64)]) {
        for (cause, dollars) in bill {
            raise(&self.dollars.with(&[cause.name()]), billionths(*dollars));
        }
    }
}

/// Advances `counter` to `total`. The caller must be the counter's only writer.
fn raise(counter: &Counter, total: u64) {
    counter.add(total.saturating_sub(counter.value()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_metrics_mirror_the_store_by_purpose() {
        let (registry, store) = (Registry::new(), StoreCounters::default());
        let bill = BillCounters::new(&registry);
        store.attempt(Verb::Put, StatusClass::Success);
        bill.show_requests(&store);
        store.attempt(Verb::Put, StatusClass::Success);
        let follower = store.counting(Purpose::Follower);
        follower.attempt(Verb::Get, StatusClass::ServerError);
        follower.received(7);
        bill.show_requests(&store);
        bill.show_dollars(&[(Cause::Kept, 0.25)]);
        let mut text = String::new();
        registry.render(&mut text);
        for line in [
            "kafka_server_remote_wal_put_requests_total{purpose=\"wal\",status=\"2xx\"} 2",
            "kafka_server_remote_wal_get_requests_total{purpose=\"follower\",status=\"5xx\"} 1",
            "sakia_wal_store_received_bytes_total{purpose=\"follower\"} 7",
            "sakia_cost_dollars_total{cause=\"kept\"} 0.25",
        ] {
            assert!(text.contains(line), "{line} is missing in {text}");
        }
        assert!(!text.contains("sakia_wal_list_requests_total{"), "no LIST request was sent");
    }
}
