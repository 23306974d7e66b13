//! The slow store on the metrics page: what each topic does there (KIP-963), and who reads it (KIP-1267).
//!
//! Path: each GET of something to read → [`ClientCosts`] → series by client id and topic: a request when it is sent, its bytes when all of
//! them came, else an error with its kind. So requests are what the store bills, and failed ones cost no bytes.
//! Invariant: at most `remote.log.metrics.max.client.sensors` pairs of client and topic have series. Beyond it the pair that read longest ago
//! ends at once, and its totals go on in the series `__other__`: sums stay exact.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sakia_metrics::{Counter, Counters, Description, Histogram, Histograms, Registry, STORE_MICROS, Unit};
use sakia_remote::StoreError;
use sakia_remote::cost::{GIB, Prices, billionths};

use super::lru::Recency;

/// Who pays for what brokers read there for themselves, where a replica begins behind segments that no disk has: so the sums over all who pay
/// are what was read. A client that calls itself so pays there as well.
pub(super) const BROKER: &str = "__broker__";

/// Families by client id and topic.
#[derive(Clone)]
pub struct ClientFamilies {
    requests: Counters,
    bytes: Counters,
    errors: Counters,
    dollars: Counters,
    latency: Histograms,
}

const fn by_client(name: &'static str, help: &'static str) -> Description {
    // Who counts keeps the bound.
    Description::new(name, help).labels(&["client_id", "topic"]).series_max(usize::MAX)
}

impl ClientFamilies {
    /// Registers them.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let counter = |name, help, kafka| registry.counters(by_client(name, help).kafka(kafka));
        let errors = by_client(
            "kafka_server_remote_fetch_errors_total",
            "GETs sent to the slow store for a client that gave nothing, by kind: `timeout`, `not_found`, `throttled` or `storage_error`.",
        );
        let dollars = by_client(
            "kafka_server_remote_fetch_cost_usd_total",
            "What a client's reads of the slow store cost, at `remote.log.price.gets.1000` and `remote.log.price.read.gib`.",
        );
        let latency =
            by_client("kafka_server_remote_fetch_latency_seconds", "Time of GETs sent to the slow store for a client.");
        let latency = registry.histograms(latency.unit(Unit::Millionth).precise(), STORE_MICROS);
        let recent = by_client(
            "kafka_server_remote_fetch_recent_latency_seconds",
            "Time of GETs sent to the slow store for a client: quantiles over all shards of the last 2.5 to 5 minutes, to 1 %.",
        );
        let recent = recent.kafka("kafka.server:type=RemoteFetchMetrics,name=RemoteFetchLatency,client-id=*,topic=*");
        registry.summaries(recent.unit(Unit::Millionth), &latency);
        Self {
            requests: counter(
                "kafka_server_remote_fetch_requests_total",
                "GETs sent to the slow store for fetches, and for offsets that are asked for by time, each attempt counted. `__broker__`: for replicas that begin behind it.",
                "kafka.server:type=RemoteFetchMetrics,name=RemoteFetchRequestsPerSec,client-id=*,topic=*",
            ),
            bytes: counter(
                "kafka_server_remote_fetch_bytes_total",
                "Bytes that came from the slow store for a client.",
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

type Pair = (Box<str>, Box<str>);

/// The series of one client and topic. Nobody else holds them, so that they can end.
struct Series {
    requests: Counter,
    bytes: Counter,
    dollars: Counter,
    latency: Histogram,
    errors: BTreeMap<&'static str, Counter>,
}

#[derive(Default)]
struct Known {
    pairs: BTreeMap<Pair, Series>,
    /// By their last read.
    recency: Recency<Pair>,
}

impl Known {
    /// `false`: the pair has no series yet, or none for errors of this kind.
    fn count(&mut self, pair: &Pair, kind: Option<&'static str>, count: &impl Fn(&Series)) -> bool {
        let Some(series) = self.pairs.get(pair) else { return false };
        if kind.is_some_and(|kind| !series.errors.contains_key(kind)) {
            return false;
        }
        self.recency.touch(pair);
        count(series);
        true
    }

    /// Takes out the pair that read longest ago if there is no room for another one.
    fn make_room(&mut self, pairs_max: usize) -> Option<(Pair, Series)> {
        if self.pairs.len() < pairs_max {
            return None;
        }
        let oldest = self.recency.oldest_first().next()?.clone();
        self.recency.forget(&oldest);
        self.pairs.remove_entry(&oldest)
    }

    fn add(&mut self, pair: &Pair, series: Series) {
        self.recency.touch(pair);
        self.pairs.insert(pair.clone(), series);
    }
}

/// Who reads the slow store, and what that costs. One for a process.
pub struct ClientCosts {
    families: ClientFamilies,
    pairs_max: usize,
    prices: Prices,
    /// Series that nobody else holds. Locked to count, never while a family is asked: that may wait for a page that is being written.
    known: Mutex<Known>,
    /// Held by who makes series and ends others. Whoever has his counts meanwhile.
    changing: Mutex<()>,
}

impl ClientCosts {
    /// Nobody has read yet.
    #[must_use]
    pub fn new(families: ClientFamilies, pairs_max: usize, prices: Prices) -> Self {
        Self { families, pairs_max, prices, known: Mutex::default(), changing: Mutex::default() }
    }

    /// A GET is sent.
    pub fn sent(&self, client_id: &str, topic: &str) {
        self.count(client_id, topic, None, |series| {
            series.requests.increment();
            series.dollars.add(billionths(self.prices.gets_1000 / 1000.0));
        });
    }

    /// It was answered with so many bytes, or is over without them.
    pub fn ended(&self, client_id: &str, topic: &str, outcome: Result<u64, &StoreError>, took: Duration) {
        self.count(client_id, topic, outcome.err().map(kind_of), |series| {
            series.latency.record_time(took);
            match outcome {
                Ok(bytes) => {
                    series.bytes.add(bytes);
                    #[expect(clippy::cast_precision_loss, reason = "bytes of one part")]
                    series.dollars.add(billionths(bytes as f64 / GIB * self.prices.read_gib));
                }
                Err(error) => series.errors[kind_of(error)].increment(),
            }
        });
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `kind`: an error of that kind is counted.
    fn count(&self, client_id: &str, topic: &str, kind: Option<&'static str>, count: impl Fn(&Series)) {
        let pair: Pair = (client_id.into(), topic.into());
        if self.known().count(&pair, kind, &count) {
            return;
        }
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        self.make_series(&pair, kind);
        let is_counted = self.known().count(&pair, kind, &count);
        assert!(is_counted, "series end only where others are made");
    }

    /// Makes what is missing. Somebody else may have made it just before.
    fn make_series(&self, pair: &Pair, kind: Option<&'static str>) {
        let labels: [&str; 2] = [&pair.0, &pair.1];
        if !self.known().pairs.contains_key(pair) {
            let oldest = self.known().make_room(self.pairs_max);
            // Without the lock of those who count.
            if let Some((pair, series)) = oldest {
                self.end(&pair, series);
            }
            let series = Series {
                requests: self.families.requests.with(&labels),
                bytes: self.families.bytes.with(&labels),
                dollars: self.families.dollars.with(&labels),
                latency: self.families.latency.with(&labels),
                errors: BTreeMap::new(),
            };
            self.known().add(pair, series);
        }
        if let Some(kind) = kind {
            let errors = self.families.errors.with(&[labels[0], labels[1], kind]);
            if let Some(series) = self.known().pairs.get_mut(pair) {
                series.errors.insert(kind, errors);
            }
        }
    }

    /// Takes the series of a pair off the page; their totals go to the rest.
    fn end(&self, (client_id, topic): &Pair, series: Series) {
        let labels: [&str; 2] = [client_id, topic];
        // Nobody else holds them. Whoever calls himself as the rest is called counts there already.
        let _ = self.families.requests.fold(&labels, series.requests);
        let _ = self.families.bytes.fold(&labels, series.bytes);
        let _ = self.families.dollars.fold(&labels, series.dollars);
        let _ = self.families.latency.fold(&labels, series.latency);
        for (kind, errors) in series.errors {
            let _ = self.families.errors.fold(&[labels[0], labels[1], kind], errors);
        }
    }
}

/// The kinds of errors that KIP-1267 tells apart.
fn kind_of(error: &StoreError) -> &'static str {
    match error {
        StoreError::Unknown { is_late: true, .. } => "timeout",
        StoreError::Missing => "not_found",
        StoreError::Retry { .. } => "throttled",
        _ => "storage_error",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use sakia_remote::cost::S3_STANDARD;

    use super::*;

    fn costs(pairs_max: usize) -> (Registry, ClientCosts) {
        let registry = Registry::new();
        let prices = Prices { gets_1000: 0.0004, read_gib: 0.09, ..S3_STANDARD };
        let costs = ClientCosts::new(ClientFamilies::new(&registry), pairs_max, prices);
        (registry, costs)
    }

    fn page(registry: &Registry) -> String {
        let mut text = String::new();
        registry.render(&mut text);
        text
    }

    /// The sum of a family over all of its series.
    fn sum(page: &str, name: &str) -> f64 {
        let series = page.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{')));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    #[test]
    fn failed_reads_are_requests_and_errors_and_never_bytes() {
        let (registry, costs) = costs(10);
        let failures = [
            StoreError::Missing,
            StoreError::Retry { why: "503".to_owned() },
            StoreError::late(Duration::from_secs(2)),
            StoreError::Unknown { why: "500".to_owned(), is_late: false },
        ];
        for outcome in failures.iter().map(Err).chain([Ok(1 << 30)]) {
            costs.sent("billing", "orders");
            costs.ended("billing", "orders", outcome, Duration::from_millis(20));
        }
        let page = page(&registry);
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
            // The largest value that is not told apart from 20 ms.
            format!("kafka_server_remote_fetch_recent_latency_seconds{{{labels},quantile=\"0.99\"}} 0.020095"),
        ] {
            assert!(page.contains(&line), "{line} is missing in {page}");
        }
    }

    #[test]
    fn the_bound_holds_at_ten_thousand_clients_and_sums_stay_exact() {
        let (registry, costs) = costs(100);
        for number in 0..10_000 {
            let client = format!("client-{number}");
            costs.sent(&client, "orders");
            costs.ended(&client, "orders", Ok(7), Duration::ZERO);
            // One that reads again and again stays.
            costs.sent("client-0", "orders");
        }
        let page = page(&registry);
        let series = |name: &str| page.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count();
        assert_eq!(series("kafka_server_remote_fetch_requests_total"), 101);
        assert!(page.contains("client_id=\"client-9999\"") && !page.contains("client_id=\"client-5000\""));
        assert!(page.contains("requests_total{client_id=\"client-0\",topic=\"orders\"} 10001"));
        assert!((sum(&page, "kafka_server_remote_fetch_requests_total") - 20_000.0).abs() < 0.1);
        assert!((sum(&page, "kafka_server_remote_fetch_bytes_total") - 70_000.0).abs() < 0.1);
    }

    #[test]
    fn whoever_has_series_counts_while_those_of_others_are_made() {
        let (registry, costs) = costs(10);
        costs.sent("billing", "orders");
        let costs = Arc::new(costs);
        // As somebody new who waits for a family that a scrape reads.
        let changing = costs.changing.lock().unwrap();
        let (done, is_done) = mpsc::channel();
        let counting = costs.clone();
        std::thread::spawn(move || {
            counting.ended("billing", "orders", Ok(7), Duration::ZERO);
            done.send(()).unwrap();
        });
        is_done.recv_timeout(Duration::from_secs(10)).expect("it does not wait");
        drop(changing);
        assert!(page(&registry).contains("fetch_bytes_total{client_id=\"billing\",topic=\"orders\"} 7\n"));
    }

    #[test]
    fn sums_stay_exact_while_several_threads_end_each_others_series() {
        let (registry, costs) = costs(3);
        std::thread::scope(|threads| {
            for thread in 0..4 {
                let costs = &costs;
                threads.spawn(move || {
                    for number in 0..2_000 {
                        let client = format!("client-{}", (number * 7 + thread) % 11);
                        costs.sent(&client, "orders");
                        costs.ended(&client, "orders", Err(&StoreError::Missing), Duration::ZERO);
                    }
                });
            }
            (0..20).for_each(|_| drop(page(&registry)));
        });
        let page = page(&registry);
        for name in ["kafka_server_remote_fetch_requests_total", "kafka_server_remote_fetch_errors_total"] {
            assert!((sum(&page, name) - 8_000.0).abs() < 0.1, "{name}: {}", sum(&page, name));
            let series = page.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count();
            assert!(series <= 4, "{series} series of {name}");
        }
    }

    #[test]
    fn a_client_that_calls_itself_the_rest_counts_there() {
        let (registry, costs) = costs(1);
        for client in [sakia_metrics::OTHER, "billing", sakia_metrics::OTHER] {
            costs.sent(client, sakia_metrics::OTHER);
        }
        assert!((sum(&page(&registry), "kafka_server_remote_fetch_requests_total") - 3.0).abs() < 0.1);
    }
}
