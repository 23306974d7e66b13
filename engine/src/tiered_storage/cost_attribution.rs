//! Attributes the cost of tiered storage reads to clients and topics (KIP-1267).
//!
//! Each GET counts as a request when it is sent. It then counts its bytes if it succeeds, or an error of some type if
//! it fails. Requests therefore match what the store bills, and a failed request adds no bytes.
//!
//! Invariant: at most `remote.log.metrics.max.client.sensors` pairs of client ID and topic have their own series.
//! Beyond that, the least recently used pair is evicted and its totals are added to the `__other__` series, so sums
//! stay exact.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sakia_metrics::{Counter, Counters, Description, Histogram, Histograms, Registry, STORE_MICROS, Unit};
use sakia_remote::StoreError;
use sakia_remote::cost::{GIB, Prices, to_nanodollars};

use super::lru::LruOrder;

/// The client ID label for reads that the broker makes itself, when a replica starts its log after the remote segments.
/// With it, the series add up to all reads. A client that uses this ID is counted in the same series.
pub(super) const BROKER_CLIENT_ID: &str = "__broker__";

/// The metric families that are labelled by client ID and topic.
#[derive(Clone)]
pub struct ClientCostMetrics {
    requests: Counters,
    bytes: Counters,
    errors: Counters,
    dollars: Counters,
    latency: Histograms,
}

const fn by_client(name: &'static str, help: &'static str) -> Description {
    // `CostAttribution` enforces its own limit on the number of series.
    Description::new(name, help).labels(&["client_id", "topic"]).series_max(usize::MAX)
}

impl ClientCostMetrics {
    /// Registers the families.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let counter = |name, help, kafka| registry.counters(by_client(name, help).kafka(kafka));
        let errors = by_client(
            "kafka_server_remote_fetch_errors_total",
            "Failed GETs to tiered storage on behalf of a client, by type: `timeout`, `not_found`, \
                 `throttled` or `storage_error`.",
        );
        let dollars = by_client(
            "kafka_server_remote_fetch_cost_usd_total",
            "Cost of a client's reads from tiered storage, priced by `remote.log.price.gets.1000` and \
                 `remote.log.price.read.gib`.",
        );
        let latency = by_client(
            "kafka_server_remote_fetch_latency_seconds",
            "Latency of GETs to tiered storage on behalf of a client.",
        );
        let latency = registry.histograms(latency.unit(Unit::Millionth).precise(), STORE_MICROS);
        let recent = by_client(
            "kafka_server_remote_fetch_recent_latency_seconds",
            "Latency quantiles of GETs to tiered storage on behalf of a client, across all shards for the \
                 last 2.5 to 5 minutes, accurate to 1%.",
        );
        let recent = recent.kafka("kafka.server:type=RemoteFetchMetrics,name=RemoteFetchLatency,client-id=*,topic=*");
        registry.summaries(recent.unit(Unit::Millionth), &latency);
        Self {
            requests: counter(
                "kafka_server_remote_fetch_requests_total",
                "GETs to tiered storage for fetches and timestamp lookups, including retries. The client ID \
                     `__broker__` counts reads by replicas that rebuild their state.",
                "kafka.server:type=RemoteFetchMetrics,name=RemoteFetchRequestsPerSec,client-id=*,topic=*",
            ),
            bytes: counter(
                "kafka_server_remote_fetch_bytes_total",
                "Bytes downloaded from tiered storage on behalf of a client.",
                "kafka.server:type=RemoteFetchMetrics,name=RemoteFetchBytesPerSec,client-id=*,topic=*",
            ),
            errors: registry.counters(
                errors
                    .labels(&["client_id", "topic", "error_type"])
                    .kafka("kafka.server:type=RemoteFetchMetrics,name=RemoteFetchErrorsPerSec,client-id=*,topic=*"),
            ),
            dollars: registry.counters(dollars.unit(Unit::Billionth)),
            latency,
        }
    }
}

/// A client ID and a topic name.
type AttributionKey = (Box<str>, Box<str>);

/// The series of one client ID and topic. No other handles to them exist, so they can be evicted.
struct ClientSeries {
    requests: Counter,
    bytes: Counter,
    dollars: Counter,
    latency: Histogram,
    errors: BTreeMap<&'static str, Counter>,
}

#[derive(Default)]
struct SeriesTable {
    pairs: BTreeMap<AttributionKey, ClientSeries>,
    /// The pairs in the order of their last read.
    lru: LruOrder<AttributionKey>,
}

impl SeriesTable {
    /// Updates the series of a pair. Returns `false` if they do not exist yet, or if the counter for the error type
    /// does not.
    fn count(&mut self, pair: &AttributionKey, kind: Option<&'static str>, count: &impl Fn(&ClientSeries)) -> bool {
        let Some(series) = self.pairs.get(pair) else { return false };
        if kind.is_some_and(|kind| !series.errors.contains_key(kind)) {
            return false;
        }
        self.lru.touch(pair);
        count(series);
        true
    }

    /// Removes and returns the least recently used pair if the limit has been reached.
    fn evict_if_full(&mut self, max_pairs: usize) -> Option<(AttributionKey, ClientSeries)> {
        if self.pairs.len() < max_pairs {
            return None;
        }
        let oldest = self.lru.oldest_first().next()?.clone();
        self.lru.remove(&oldest);
        self.pairs.remove_entry(&oldest)
    }

    fn add(&mut self, pair: &AttributionKey, series: ClientSeries) {
        self.lru.touch(pair);
        self.pairs.insert(pair.clone(), series);
    }
}

/// Records requests, bytes, errors, latency and cost for each client ID and topic. All shards share one instance.
pub struct CostAttribution {
    families: ClientCostMetrics,
    max_pairs: usize,
    prices: Mutex<Prices>,
    /// This lock is held while counting, but never while a family is accessed, because that may wait for a running
    /// scrape.
    table: Mutex<SeriesTable>,
    /// Serializes the creation and eviction of series. Clients whose series exist keep counting without this lock.
    creation_lock: Mutex<()>,
}

impl CostAttribution {
    /// Creates an instance that keeps series for at most `max_pairs` pairs of client ID and topic.
    #[must_use]
    pub fn new(families: ClientCostMetrics, max_pairs: usize, prices: Prices) -> Self {
        Self {
            families,
            max_pairs,
            prices: Mutex::new(prices),
            table: Mutex::default(),
            creation_lock: Mutex::default(),
        }
    }

    /// Changes the prices of later requests.
    pub fn set_prices(&self, prices: Prices) {
        *self.prices() = prices;
    }

    fn prices(&self) -> MutexGuard<'_, Prices> {
        self.prices.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a GET was sent.
    pub fn record_request(&self, client_id: &str, topic: &str) {
        self.count(client_id, topic, None, |series| {
            series.requests.increment();
            series.dollars.add(to_nanodollars(self.prices().gets_1000 / 1000.0));
        });
    }

    /// Records the outcome of a GET: the number of bytes received, or the error.
    pub fn record_response(&self, client_id: &str, topic: &str, outcome: Result<u64, &StoreError>, latency: Duration) {
        self.count(client_id, topic, outcome.err().map(error_type), |series| {
            series.latency.record_time(latency);
            match outcome {
                Ok(bytes) => {
                    series.bytes.add(bytes);
                    #[expect(clippy::cast_precision_loss, reason = "the size of one part is far below 2^53")]
                    series.dollars.add(to_nanodollars(bytes as f64 / GIB * self.prices().read_gib));
                }
                Err(error) => series.errors[error_type(error)].increment(),
            }
        });
    }

    /// Removes the series of a topic that has left this broker, and adds their totals to `__other__`.
    pub fn remove_topic(&self, topic: &str) {
        let _creation_guard = self.creation_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let removed: Vec<_> = {
            let SeriesTable { pairs, lru } = &mut *self.table();
            pairs.extract_if(.., |pair, _| &*pair.1 == topic).inspect(|(pair, _)| lru.remove(pair)).collect()
        };
        for (pair, series) in removed {
            self.fold_into_other(&pair, series);
        }
    }

    fn table(&self) -> MutexGuard<'_, SeriesTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the series of a pair, and creates them first if necessary. If `kind` is set, the error counter of that
    /// type is created too.
    fn count(&self, client_id: &str, topic: &str, kind: Option<&'static str>, count: impl Fn(&ClientSeries)) {
        let pair: AttributionKey = (client_id.into(), topic.into());
        if self.table().count(&pair, kind, &count) {
            return;
        }
        let _creation_guard = self.creation_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.create_series(&pair, kind);
        let is_counted = self.table().count(&pair, kind, &count);
        assert!(is_counted, "series are evicted only under the creation lock");
    }

    /// Creates the series that are missing. Another thread may have created them in the meantime.
    fn create_series(&self, pair: &AttributionKey, kind: Option<&'static str>) {
        let labels: [&str; 2] = [&pair.0, &pair.1];
        if !self.table().pairs.contains_key(pair) {
            let oldest = self.table().evict_if_full(self.max_pairs);
            // The counting lock has been released at this point.
            if let Some((pair, series)) = oldest {
                self.fold_into_other(&pair, series);
            }
            let series = ClientSeries {
                requests: self.families.requests.with(&labels),
                bytes: self.families.bytes.with(&labels),
                dollars: self.families.dollars.with(&labels),
                latency: self.families.latency.with(&labels),
                errors: BTreeMap::new(),
            };
            self.table().add(pair, series);
        }
        if let Some(kind) = kind {
            let errors = self.families.errors.with(&[labels[0], labels[1], kind]);
            if let Some(series) = self.table().pairs.get_mut(pair) {
                series.errors.insert(kind, errors);
            }
        }
    }

    /// Removes the series of a pair and adds their totals to `__other__`.
    fn fold_into_other(&self, (client_id, topic): &AttributionKey, series: ClientSeries) {
        let labels: [&str; 2] = [client_id, topic];
        // These are the only handles, so folding fails only for a client named `__other__`, which already counts there.
        let _ = self.families.requests.retire(&labels, series.requests);
        let _ = self.families.bytes.retire(&labels, series.bytes);
        let _ = self.families.dollars.retire(&labels, series.dollars);
        let _ = self.families.latency.retire(&labels, series.latency);
        for (kind, errors) in series.errors {
            let _ = self.families.errors.retire(&[labels[0], labels[1], kind], errors);
        }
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

    use sakia_remote::cost::S3_STANDARD;

    use super::*;

    fn costs(max_pairs: usize) -> (Registry, CostAttribution) {
        let registry = Registry::new();
        let prices = Prices { gets_1000: 0.0004, read_gib: 0.09, ..S3_STANDARD };
        let costs = CostAttribution::new(ClientCostMetrics::new(&registry), max_pairs, prices);
        (registry, costs)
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
            costs.record_request("billing", "orders");
            costs.record_response("billing", "orders", outcome, Duration::from_millis(20));
        }
        let text = scrape(&registry);
        let labels = "client_id=\"billing\",topic=\"orders\"";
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
            costs.record_request(&client, "orders");
            costs.record_response(&client, "orders", Ok(7), Duration::ZERO);
            // A client that keeps reading is never evicted.
            costs.record_request("client-0", "orders");
        }
        let text = scrape(&registry);
        let series = |name: &str| text.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count();
        assert_eq!(series("kafka_server_remote_fetch_requests_total"), 101);
        assert!(text.contains("client_id=\"client-9999\"") && !text.contains("client_id=\"client-5000\""));
        assert!(text.contains("requests_total{client_id=\"client-0\",topic=\"orders\"} 10001"));
        assert!((sum(&text, "kafka_server_remote_fetch_requests_total") - 20_000.0).abs() < 0.1);
        assert!((sum(&text, "kafka_server_remote_fetch_bytes_total") - 70_000.0).abs() < 0.1);
    }

    #[test]
    fn existing_series_are_updated_while_new_ones_are_created() {
        let (registry, costs) = costs(10);
        costs.record_request("billing", "orders");
        let costs = Arc::new(costs);
        // Holding this lock simulates a new client that waits for a scrape to release a family.
        let creation_lock = costs.creation_lock.lock().unwrap();
        let (done, is_done) = mpsc::channel();
        let counting = costs.clone();
        std::thread::spawn(move || {
            counting.record_response("billing", "orders", Ok(7), Duration::ZERO);
            done.send(()).unwrap();
        });
        is_done.recv_timeout(Duration::from_secs(10)).expect("counting must not wait for the creation lock");
        drop(creation_lock);
        assert!(scrape(&registry).contains("fetch_bytes_total{client_id=\"billing\",topic=\"orders\"} 7\n"));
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
                        costs.record_request(&client, "orders");
                        costs.record_response(&client, "orders", Err(&StoreError::NotFound), Duration::ZERO);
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
    fn client_named_other_is_counted_in_the_overflow_series() {
        let (registry, costs) = costs(1);
        for client in [sakia_metrics::OTHER, "billing", sakia_metrics::OTHER] {
            costs.record_request(client, sakia_metrics::OTHER);
        }
        assert!((sum(&scrape(&registry), "kafka_server_remote_fetch_requests_total") - 3.0).abs() < 0.1);
    }
}
