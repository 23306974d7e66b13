//! What a broker pays for: requests to the bucket by purpose, bytes between zones, and both in dollars.
//!
//! Path: the combiner shows the store's counts here five times a second; owner shards count bytes between zones.
//! Invariant: requests over all purposes equal what the bucket's ledger holds of this broker, to the request.

use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, Registry, Unit};
use sakia_remote::cost::{Cause, billionths};
use sakia_remote::store::{Purpose, StatusClass, StoreCounters, Verb};

/// Counters of one broker.
pub struct BillCounters {
    /// By verb; each by purpose and class of the answer.
    requests: [(Verb, Counters); 5],
    sent_bytes: Counters,
    received_bytes: Counters,
    /// Bytes of fetches by followers in other zones and of the answers, without records.
    pub control_bytes: Counter,
    /// Record bytes to followers in other zones.
    pub record_bytes: Counter,
    dollars: Counters,
    /// Whose prices these dollars follow.
    pub prices: Gauges,
    /// Age at which objects are put under steady load, in microseconds.
    pub window: Gauge,
    /// PUTs beyond the ceiling.
    pub above_ceiling: Counter,
}

/// Requests of one verb.
const fn requests(verb: Verb) -> Description {
    let (name, help) = match verb {
        Verb::Put => ("kafka_server_remote_wal_put_requests_total", "PUTs sent to the bucket, each attempt counted."),
        Verb::Get => ("kafka_server_remote_wal_get_requests_total", "GETs sent to the bucket, each attempt counted."),
        Verb::Head => ("sakia_wal_head_requests_total", "HEADs sent to the bucket, each attempt counted."),
        Verb::Delete => ("sakia_wal_delete_requests_total", "Deletes sent to the bucket, each attempt counted."),
        Verb::List => ("sakia_wal_list_requests_total", "Lists sent to the bucket, each attempt counted."),
    };
    Description::new(name, help).labels(&["purpose", "status"])
}

impl BillCounters {
    /// Registers everything.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_purpose = |name, help| registry.counters(Description::new(name, help).labels(&["purpose"]));
        let between_zones = registry.counters(
            Description::new("sakia_cross_zone_bytes_total", "Bytes between this leader and followers in other zones.")
                .labels(&["cause"]),
        );
        let window = Description::new("sakia_wal_window_seconds", "Age at which objects are put under steady load.");
        let above = Description::new(
            "sakia_wal_puts_above_ceiling_total",
            "PUTs beyond the rate or the budget: objects were full, or could not wait longer.",
        );
        Self {
            requests: Verb::ALL.map(|verb| (verb, registry.counters(requests(verb)))),
            sent_bytes: by_purpose("sakia_wal_store_sent_bytes_total", "Bytes of object bodies sent to the bucket."),
            received_bytes: by_purpose(
                "sakia_wal_store_received_bytes_total",
                "Bytes of object bodies read from the bucket.",
            ),
            control_bytes: between_zones.with(&[Cause::Control.name()]),
            record_bytes: between_zones.with(&[Cause::Records.name()]),
            dollars: registry.counters(
                Description::new(
                    "sakia_cost_dollars_total",
                    "What was paid for so far, at the prices of the settings.",
                )
                .labels(&["cause"])
                .unit(Unit::Billionth),
            ),
            prices: registry
                .gauges(Description::new("sakia_cost_prices", "Where the prices are from.").labels(&["source"])),
            window: registry.gauges(window.unit(Unit::Millionth)).with(&[]),
            above_ceiling: registry.counters(above).with(&[]),
        }
    }

    /// Shows what the store has counted. The series of a purpose and verb begin with their first request.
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

    /// Shows a bill of everything so far.
    pub fn show_dollars(&self, bill: &[(Cause, f64)]) {
        for (cause, dollars) in bill {
            raise(&self.dollars.with(&[cause.name()]), billionths(*dollars));
        }
    }
}

/// Counts up to `total`; nobody else counts there.
fn raise(counter: &Counter, total: u64) {
    counter.add(total.saturating_sub(counter.value()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_shown_by_purpose_and_follow_the_store() {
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
        assert!(!text.contains("sakia_wal_list_requests_total{"), "nothing was listed");
    }
}
