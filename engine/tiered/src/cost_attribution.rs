//! Attributes the cost of tiered storage reads to principals, client IDs and topics (KIP-1267).
//!
//! Each GET counts as a request when it is sent. It then counts its bytes if it succeeds, or an error of some type if
//! it fails. Requests therefore match what the store bills, and a failed request adds no bytes.
//!
//! The series of a reader can be evicted, and a client chooses its ID freely, so each principal also has totals that
//! are never evicted.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sakia_metrics::{Counter, Counters, Histogram, Histograms, STORE_MICROS, Summary, Unit, declare_metrics, metric};
use sakia_remote::StoreError;
use sakia_remote::cost::{GIB, Prices, to_nanodollars};
use sakia_replica::metrics::client_series::{ClientFamilies, ClientKey, ClientSeriesTable, per_client};
use sakia_replica::partition::messages::RemoteClient;

/// The principal and client ID label of reads that the broker makes itself, when a replica starts its log after the
/// remote segments. With it, the series add up to all reads.
pub(crate) const BROKER_CLIENT_ID: &str = "__broker__";

declare_metrics! {
    /// The metric families that are labelled by principal, client ID and topic, or by principal alone.
    #[derive(Clone)]
    pub struct ClientCostMetrics {
        /// GETs to tiered storage for fetches and timestamp lookups, including retries. The client ID `__broker__`
        /// counts reads by replicas that rebuild their state.
        requests: Counters = per_client("kafka_server_remote_fetch_requests_total")
            .kafka("kafka.server:type=RemoteFetchMetrics,name=RemoteFetchRequestsPerSec,client-id=*,topic=*"),
        /// Bytes downloaded from tiered storage on behalf of a client.
        bytes: Counters = per_client("kafka_server_remote_fetch_bytes_total")
            .kafka("kafka.server:type=RemoteFetchMetrics,name=RemoteFetchBytesPerSec,client-id=*,topic=*"),
        /// Failed GETs to tiered storage on behalf of a client, by type: `timeout`, `not_found`, `throttled` or
        /// `storage_error`.
        errors: Counters = per_client("kafka_server_remote_fetch_errors_total")
            .labels(&["principal", "client_id", "topic", "error_type"])
            .kafka("kafka.server:type=RemoteFetchMetrics,name=RemoteFetchErrorsPerSec,client-id=*,topic=*"),
        /// Cost of a client's reads from tiered storage, at its prices for GET requests and for bytes read.
        dollars: Counters = per_client("kafka_server_remote_fetch_cost_usd_total").unit(Unit::Billionth),
        /// Latency of GETs to tiered storage on behalf of a client.
        latency: Histograms = per_client("kafka_server_remote_fetch_latency_seconds")
            .unit(Unit::Millionth)
            .buckets(STORE_MICROS)
            .precise(),
        /// Latency quantiles of GETs to tiered storage on behalf of a client, across all shards for the last 2.5 to 5
        /// minutes, accurate to 1%.
        _recent_latency: Summary = per_client("kafka_server_remote_fetch_recent_latency_seconds")
            .summary_of("kafka_server_remote_fetch_latency_seconds")
            .unit(Unit::Millionth)
            .kafka("kafka.server:type=RemoteFetchMetrics,name=RemoteFetchLatency,client-id=*,topic=*"),
        principals: PrincipalFamilies,
    }
}

declare_metrics! {
    struct PrincipalCounters in PrincipalFamilies {
        /// GETs to tiered storage on behalf of a principal, with any client ID.
        requests: Counter = metric("sakia_principal_tiered_requests_total").labels(&["principal"]),
        /// Bytes downloaded from tiered storage on behalf of a principal, with any client ID.
        bytes: Counter = metric("sakia_principal_tiered_bytes_total").labels(&["principal"]),
        /// Cost of a principal's reads from tiered storage, with any client ID.
        dollars: Counter = metric("sakia_principal_tiered_cost_usd_total").labels(&["principal"]).unit(Unit::Billionth),
    }
}

/// The series of one reader, which is a combination of principal, client ID and topic.
pub struct ClientSeries {
    requests: Counter,
    bytes: Counter,
    dollars: Counter,
    latency: Histogram,
    errors: BTreeMap<&'static str, Counter>,
    principal: PrincipalCounters,
}

impl ClientSeries {
    fn add_cost(&self, dollars: f64) {
        self.dollars.add(to_nanodollars(dollars));
        self.principal.dollars.add(to_nanodollars(dollars));
    }
}

impl ClientFamilies for ClientCostMetrics {
    type Series = ClientSeries;

    fn create(&self, labels: [&str; 3]) -> ClientSeries {
        ClientSeries {
            requests: self.requests.with(&labels),
            bytes: self.bytes.with(&labels),
            dollars: self.dollars.with(&labels),
            latency: self.latency.with(&labels),
            errors: BTreeMap::new(),
            principal: self.principals.with(&labels[..1]),
        }
    }

    fn fold_into_other(&self, labels: [&str; 3], series: ClientSeries) {
        // These are the only handles, and no principal is named `__other__`, so folding does not fail.
        let _ = self.requests.retire(&labels, series.requests);
        let _ = self.bytes.retire(&labels, series.bytes);
        let _ = self.dollars.retire(&labels, series.dollars);
        let _ = self.latency.retire(&labels, series.latency);
        for (kind, errors) in series.errors {
            let _ = self.errors.retire(&[labels[0], labels[1], labels[2], kind], errors);
        }
    }
}

/// Records requests, bytes, errors, latency and cost for each reader. All shards share one instance.
pub struct CostAttribution {
    table: ClientSeriesTable<ClientCostMetrics>,
    max_readers: usize,
    prices: Mutex<Prices>,
}

impl CostAttribution {
    /// Creates an instance that keeps series for at most `max_readers` readers.
    pub fn new(families: ClientCostMetrics, max_readers: usize, prices: Prices) -> Self {
        Self { table: ClientSeriesTable::new(families), max_readers, prices: Mutex::new(prices) }
    }

    /// Changes the prices of later requests.
    pub fn set_prices(&self, prices: Prices) {
        *self.prices() = prices;
    }

    fn prices(&self) -> MutexGuard<'_, Prices> {
        self.prices.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn record_request(&self, client: &RemoteClient, topic: &str) {
        self.count(client, topic, None, |series| {
            series.requests.increment();
            series.principal.requests.increment();
            series.add_cost(self.prices().gets_1000 / 1000.0);
        });
    }

    /// Records the outcome of a GET: the number of bytes received, or the error.
    pub fn record_response(
        &self,
        client: &RemoteClient,
        topic: &str,
        outcome: Result<u64, &StoreError>,
        latency: Duration,
    ) {
        self.count(client, topic, outcome.err().map(error_type), |series| {
            series.latency.record_time(latency);
            match outcome {
                Ok(bytes) => {
                    series.bytes.add(bytes);
                    series.principal.bytes.add(bytes);
                    series.add_cost(bytes as f64 / GIB * self.prices().read_gib);
                }
                Err(error) => series.errors[error_type(error)].increment(),
            }
        });
    }

    /// Removes the series of a topic that has left this broker, and adds their totals to `__other__`.
    pub fn remove_topic(&self, topic: &str) {
        self.table.remove_topics(|name| name == topic);
    }

    /// Updates the series of a reader, and creates them first if necessary. If `kind` is set, the error counter of that
    /// type is created too.
    fn count(&self, client: &RemoteClient, topic: &str, kind: Option<&'static str>, count: impl Fn(&ClientSeries)) {
        let reader: ClientKey = [client.principal.clone(), client.client_id.clone(), topic.into()];
        let try_count = |series: &ClientSeries| {
            let is_complete = kind.is_none_or(|kind| series.errors.contains_key(kind));
            if is_complete {
                count(series);
            }
            is_complete
        };
        if self.table.try_update(&reader, try_count) {
            return;
        }
        self.table.update(&reader, self.max_readers, |series| {
            if let Some(kind) = kind {
                let labels = [&*client.principal, &*client.client_id, topic, kind];
                series.errors.insert(kind, self.table.families().errors.with(&labels));
            }
            count(series);
        });
    }
}

/// Returns the `error_type` label of KIP-1267.
fn error_type(error: &StoreError) -> &'static str {
    match error {
        StoreError::Unknown { timed_out: true, .. } => "timeout",
        StoreError::NotFound => "not_found",
        StoreError::Transient { .. } => "throttled",
        _ => "storage_error",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use sakia_metrics::Registry;
    use sakia_remote::cost::S3_STANDARD;

    use super::*;

    fn costs(max_readers: usize) -> (Registry, CostAttribution) {
        let registry = Registry::new();
        let prices = Prices { gets_1000: 0.0004, read_gib: 0.09, ..S3_STANDARD };
        let costs = CostAttribution::new(ClientCostMetrics::new(&registry), max_readers, prices);
        (registry, costs)
    }

    fn alice(client_id: &str) -> RemoteClient {
        RemoteClient::new("User:alice", client_id, None)
    }

    fn scrape(registry: &Registry) -> String {
        let mut text = String::new();
        registry.render(&mut text);
        text
    }

    /// Sums all series of a family.
    fn sum(text: &str, name: &str) -> f64 {
        let series = text.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{')));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    #[test]
    fn failed_reads_count_requests_and_errors_but_no_bytes() {
        let (registry, costs) = costs(10);
        let failures = [
            StoreError::NotFound,
            StoreError::Transient { reason: "503".to_owned() },
            StoreError::timeout(Duration::from_secs(2)),
            StoreError::Unknown { reason: "500".to_owned(), timed_out: false },
        ];
        for outcome in failures.iter().map(Err).chain([Ok(1 << 30)]) {
            costs.record_request(&alice("billing"), "orders");
            costs.record_response(&alice("billing"), "orders", outcome, Duration::from_millis(20));
        }
        let text = scrape(&registry);
        let labels = "principal=\"User:alice\",client_id=\"billing\",topic=\"orders\"";
        for line in [
            format!("kafka_server_remote_fetch_requests_total{{{labels}}} 5"),
            format!("kafka_server_remote_fetch_bytes_total{{{labels}}} 1073741824"),
            format!("kafka_server_remote_fetch_errors_total{{{labels},error_type=\"not_found\"}} 1"),
            format!("kafka_server_remote_fetch_errors_total{{{labels},error_type=\"throttled\"}} 1"),
            format!("kafka_server_remote_fetch_errors_total{{{labels},error_type=\"timeout\"}} 1"),
            format!("kafka_server_remote_fetch_errors_total{{{labels},error_type=\"storage_error\"}} 1"),
            format!("kafka_server_remote_fetch_cost_usd_total{{{labels}}} 0.090002"),
            format!("kafka_server_remote_fetch_latency_seconds_count{{{labels}}} 5"),
            // This is the upper bound of the histogram bucket that contains 20 ms.
            format!("kafka_server_remote_fetch_recent_latency_seconds{{{labels},quantile=\"0.99\"}} 0.020095"),
        ] {
            assert!(text.contains(&line), "{line} is missing from {text}");
        }
    }

    #[test]
    fn series_limit_holds_for_ten_thousand_clients_and_sums_stay_exact() {
        let (registry, costs) = costs(100);
        for number in 0..10_000 {
            let client = format!("client-{number}");
            costs.record_request(&alice(&client), "orders");
            costs.record_response(&alice(&client), "orders", Ok(7), Duration::ZERO);
            // A client that keeps reading is never evicted.
            costs.record_request(&alice("client-0"), "orders");
        }
        let text = scrape(&registry);
        let series = |name: &str| text.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count();
        assert_eq!(series("kafka_server_remote_fetch_requests_total"), 101);
        assert!(text.contains("client_id=\"client-9999\"") && !text.contains("client_id=\"client-5000\""));
        assert!(
            text.contains("requests_total{principal=\"User:alice\",client_id=\"client-0\",topic=\"orders\"} 10001")
        );
        assert!((sum(&text, "kafka_server_remote_fetch_requests_total") - 20_000.0).abs() < 0.1);
        assert!((sum(&text, "kafka_server_remote_fetch_bytes_total") - 70_000.0).abs() < 0.1);
    }

    #[test]
    fn existing_series_are_updated_while_new_ones_are_created() {
        let (registry, costs) = costs(10);
        costs.record_request(&alice("billing"), "orders");
        let costs = Arc::new(costs);
        // The closure simulates a new client that waits for a scrape to release a family.
        costs.table.update(&["User:bob", "search", "orders"].map(Box::from), 10, |_| {
            let (done, is_done) = mpsc::channel();
            let counting = costs.clone();
            std::thread::spawn(move || {
                counting.record_response(&alice("billing"), "orders", Ok(7), Duration::ZERO);
                done.send(()).unwrap();
            });
            is_done.recv_timeout(Duration::from_secs(10)).expect("counting must not wait for the creation lock");
        });
        assert!(
            scrape(&registry)
                .contains("fetch_bytes_total{principal=\"User:alice\",client_id=\"billing\",topic=\"orders\"} 7\n")
        );
    }

    #[test]
    fn sums_stay_exact_under_concurrent_eviction() {
        let (registry, costs) = costs(3);
        std::thread::scope(|threads| {
            for thread in 0..4 {
                let costs = &costs;
                threads.spawn(move || {
                    for number in 0..2_000 {
                        let client = format!("client-{}", (number * 7 + thread) % 11);
                        costs.record_request(&alice(&client), "orders");
                        costs.record_response(&alice(&client), "orders", Err(&StoreError::NotFound), Duration::ZERO);
                    }
                });
            }
            (0..20).for_each(|_| drop(scrape(&registry)));
        });
        let text = scrape(&registry);
        for name in ["kafka_server_remote_fetch_requests_total", "kafka_server_remote_fetch_errors_total"] {
            assert!((sum(&text, name) - 8_000.0).abs() < 0.1, "{name}: {}", sum(&text, name));
            let series = text.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count();
            assert!(series <= 4, "{series} series of {name}");
        }
    }

    #[test]
    fn principal_with_many_client_ids_evicts_only_its_own_series_and_keeps_its_total() {
        let (registry, costs) = costs(10);
        costs.record_request(&alice("billing"), "orders");
        for client_id in (0..999).map(|number| number.to_string()).chain([sakia_metrics::OTHER.to_owned()]) {
            costs.record_request(&RemoteClient::new("User:mallory", &client_id, None), "orders");
        }
        let text = scrape(&registry);
        for line in [
            "fetch_requests_total{principal=\"User:alice\",client_id=\"billing\",topic=\"orders\"} 1\n",
            "sakia_principal_tiered_requests_total{principal=\"User:mallory\"} 1000\n",
            "sakia_principal_tiered_cost_usd_total{principal=\"User:mallory\"} 0.0004",
        ] {
            assert!(text.contains(line), "{line} is missing from {text}");
        }
        assert!((sum(&text, "kafka_server_remote_fetch_requests_total") - 1001.0).abs() < 0.1);
    }
}
