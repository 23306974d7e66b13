//! Measures the CPU time, bucket requests and cost of brokers, from their metrics or from `/proc`.
//!
//! Each broker is scraped by a thread of its own, so that a broker that does not respond delays neither the load nor
//! the other scrapes. The usage between two instants is interpolated between the neighboring scrapes.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sakia_client::Connector;
use sakia_client::metrics::{self, MetricsSource, START_TIME};

use crate::cpu_time::ProcessTimes;
use crate::result::BrokerUsage;
use crate::units::{to_f64, to_u64};

const CPU: &str = "process_cpu_seconds_total";
const DOLLARS: &str = "sakia_cost_dollars_total";

/// The causes in [`DOLLARS`] that are not a cost of replication.
const OTHER_CAUSES: [&str; 5] = ["tier", "tier_read", "tiered_storage", "produce", "fetch"];

/// The verbs of requests to the WAL buckets, with the metric that counts each.
const REQUESTS: [(&str, &str); 5] = [
    ("PUT", "kafka_server_remote_wal_put_requests_total"),
    ("GET", "kafka_server_remote_wal_get_requests_total"),
    ("HEAD", "sakia_wal_head_requests_total"),
    ("LIST", "sakia_wal_list_requests_total"),
    ("DELETE", "sakia_wal_delete_requests_total"),
];

/// Where the usage of a broker is read.
pub(super) enum UsageSource {
    Metrics(MetricsSource),
    /// The ID of a process on this machine, which shows only its CPU time.
    Process(u32),
}

impl UsageSource {
    fn name(&self) -> String {
        match self {
            Self::Metrics(source) => format!("at {source}"),
            Self::Process(id) => format!("with the process ID {id}"),
        }
    }

    fn read(&self, connector: &Connector) -> Result<Scrape, String> {
        match self {
            Self::Metrics(source) => {
                let families = [&[CPU, START_TIME, DOLLARS][..], &REQUESTS.map(|(_, name)| name)].concat();
                let page = source.read(connector, &families).map_err(|error| error.to_string())?;
                Scrape::parse(&page).ok_or_else(|| format!("{source} does not report {CPU}"))
            }
            Self::Process(id) => {
                let times = ProcessTimes::read(*id).ok_or_else(|| format!("the process {id} has exited"))?;
                let counters = Counters { cpu_seconds: times.own.as_secs_f64(), ..Counters::default() };
                Ok(Scrape { counters, ..Scrape::default() })
            }
        }
    }
}

/// The counters of a broker, or a sum or difference of them.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
struct Counters {
    cpu_seconds: f64,
    dollars: f64,
    /// The counts in the order of [`REQUESTS`].
    requests: [f64; REQUESTS.len()],
}

impl Counters {
    fn combine(self, other: Self, operation: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            cpu_seconds: operation(self.cpu_seconds, other.cpu_seconds),
            dollars: operation(self.dollars, other.dollars),
            requests: std::array::from_fn(|verb| operation(self.requests[verb], other.requests[verb])),
        }
    }

    fn plus(self, other: Self) -> Self {
        self.combine(other, |first, second| first + second)
    }

    fn since(self, earlier: Self) -> Self {
        self.combine(earlier, |later, earlier| (later - earlier).max(0.0))
    }
}

#[derive(Clone, Copy, Default)]
struct Scrape {
    counters: Counters,
    start_time: f64,
    has_costs: bool,
}

impl Scrape {
    /// Returns `None` if the page lacks the CPU time.
    fn parse(page: &str) -> Option<Self> {
        let mut scrape = Self::default();
        scrape.counters.cpu_seconds = metrics::samples(page).find(|sample| sample.family == CPU)?.value;
        for sample in metrics::samples(page) {
            match sample.family {
                START_TIME => scrape.start_time = sample.value,
                DOLLARS if !OTHER_CAUSES.contains(&sample.label("cause")) => {
                    scrape.counters.dollars += sample.value;
                    // A broker without a bucket and without a rack has nothing that it could price.
                    scrape.has_costs |= sample.value > 0.0;
                }
                family => {
                    if let Some(verb) = REQUESTS.iter().position(|(_, name)| *name == family) {
                        scrape.counters.requests[verb] += sample.value;
                    }
                }
            }
        }
        Some(scrape)
    }
}

/// The usage of one broker since its first scrape, across restarts.
struct BrokerHistory {
    /// The words that follow "the broker" in a warning.
    source: String,
    /// The cumulative usage at each successful scrape. It is never empty, and has one entry per point of the series.
    totals: Vec<(Instant, Counters)>,
    latest: Scrape,
    has_restarted: bool,
    /// Whether the latest scrape failed.
    is_unreachable: bool,
}

impl BrokerHistory {
    fn new(source: &str, time: Instant, latest: Scrape) -> Self {
        let totals = vec![(time, Counters::default())];
        Self { source: source.to_owned(), totals, latest, has_restarted: false, is_unreachable: false }
    }

    fn add(&mut self, time: Instant, scrape: Scrape) {
        let has_restarted = scrape.start_time != self.latest.start_time
            || scrape.counters.cpu_seconds < self.latest.counters.cpu_seconds;
        let used = if has_restarted { scrape.counters } else { scrape.counters.since(self.latest.counters) };
        self.totals.push((time, self.at(time).plus(used)));
        self.has_restarted |= has_restarted;
        self.latest = scrape;
    }

    fn at(&self, time: Instant) -> Counters {
        let next = self.totals.partition_point(|(scraped, _)| *scraped <= time);
        let (before, earlier) = self.totals[next.saturating_sub(1)];
        match self.totals.get(next) {
            Some((after, later)) if next > 0 => {
                let fraction = (time - before).div_duration_f64(*after - before);
                earlier.combine(*later, |earlier, later| earlier + (later - earlier) * fraction)
            }
            _ => earlier,
        }
    }
}

/// Scrapes the brokers during a run.
pub(super) struct UsageMonitor {
    scrapers: Vec<(SyncSender<()>, JoinHandle<BrokerHistory>)>,
}

impl UsageMonitor {
    /// Scrapes every broker once, and fails if one of them does not respond.
    pub(super) fn start(connector: &Connector, sources: Vec<UsageSource>) -> Result<Self, String> {
        let mut scrapers = Vec::new();
        for source in sources {
            let first = source.read(connector)?;
            let mut history = BrokerHistory::new(&source.name(), Instant::now(), first);
            let (trigger, triggers) = sync_channel(1);
            let connector = connector.clone();
            let thread = thread::spawn(move || {
                for () in triggers {
                    let scrape = source.read(&connector);
                    history.is_unreachable = scrape.is_err();
                    if let Ok(scrape) = scrape {
                        history.add(Instant::now(), scrape);
                    }
                }
                history
            });
            scrapers.push((trigger, thread));
        }
        Ok(Self { scrapers })
    }

    /// Starts a scrape of every broker, unless one is already waiting for the previous one to end.
    pub(super) fn scrape(&self) {
        for (trigger, _) in &self.scrapers {
            let _ = trigger.try_send(());
        }
    }

    /// Waits for the scrapes in progress, which have a timeout.
    pub(super) fn stop(self) -> UsageHistory {
        let threads: Vec<_> = self.scrapers.into_iter().map(|(_, thread)| thread).collect();
        let histories = threads.into_iter().map(|thread| thread.join().expect("scrapes do not panic"));
        UsageHistory { brokers: histories.collect() }
    }
}

/// The usage of all brokers over a run.
pub(super) struct UsageHistory {
    brokers: Vec<BrokerHistory>,
}

impl UsageHistory {
    fn counters(&self, start: Instant, elapsed: Duration) -> Counters {
        let used = self.brokers.iter().map(|broker| broker.at(start + elapsed).since(broker.at(start)));
        used.fold(Counters::default(), Counters::plus)
    }

    /// Returns the mean CPU use in a period, in cores.
    pub(super) fn cores(&self, start: Instant, elapsed: Duration) -> Option<f64> {
        (!elapsed.is_zero()).then(|| self.counters(start, elapsed).cpu_seconds / elapsed.as_secs_f64())
    }

    /// Returns the usage in a period in which `produced_bytes` were acknowledged.
    pub(super) fn usage(&self, start: Instant, elapsed: Duration, produced_bytes: u64) -> BrokerUsage {
        let used = self.counters(start, elapsed);
        let requests = REQUESTS.iter().zip(used.requests).map(|((verb, _), count)| ((*verb).to_owned(), to_u64(count)));
        let has_cost = produced_bytes > 0 && self.brokers.iter().any(|broker| broker.latest.has_costs);
        BrokerUsage {
            cpu_seconds: used.cpu_seconds,
            bucket_requests: requests.filter(|(_, count)| *count > 0).collect(),
            dollars_per_gb: has_cost.then(|| used.dollars * 1e9 / to_f64(produced_bytes)),
        }
    }

    /// Returns a warning for each broker whose usage is incomplete.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.brokers.iter().filter(|broker| broker.has_restarted || broker.is_unreachable).map(|broker| {
            let event = if broker.has_restarted { "restarted" } else { "stopped responding" };
            format!("The broker {} {event}, so the brokers' CPU time and cost may be too low.", broker.source)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn page(start_time: u32, cpu: u32, puts: u32) -> String {
        format!(
            "{START_TIME} {start_time}\n{CPU} {cpu}\n\
             kafka_server_remote_wal_put_requests_total{{purpose=\"wal\",status=\"2xx\"}} {puts}\n\
             kafka_server_remote_wal_put_requests_total{{purpose=\"wal\",status=\"5xx\"}} {puts}\n\
             {DOLLARS}{{cause=\"wal\"}} {puts}\n{DOLLARS}{{cause=\"tier\"}} {puts}\n"
        )
    }

    /// Returns the history of a broker that is scraped once per second.
    fn history(start: Instant, pages: &[String]) -> BrokerHistory {
        let mut history = BrokerHistory::new("url", start, Scrape::parse(&pages[0]).unwrap());
        (1..)
            .zip(&pages[1..])
            .for_each(|(second, page)| history.add(start + SECOND * second, Scrape::parse(page).unwrap()));
        history
    }

    #[test]
    fn usage_is_interpolated_and_summed_over_brokers() {
        let start = Instant::now();
        let pages = [page(7, 100, 10), page(7, 102, 20), page(7, 106, 40)];
        let history = UsageHistory { brokers: vec![history(start, &pages), history(start, &pages)] };
        let usage = history.usage(start + SECOND / 2, SECOND, 2_000_000_000);
        let bucket_requests = [("PUT".to_owned(), 60)].into();
        assert_eq!(usage, BrokerUsage { cpu_seconds: 6.0, bucket_requests, dollars_per_gb: Some(15.0) });
        assert_eq!(history.usage(start, SECOND, 0).dollars_per_gb, None);
        assert_eq!(history.cores(start + SECOND * 5, SECOND), Some(0.0));
        assert_eq!(history.warnings().count(), 0);
    }

    #[test]
    fn page_without_the_cpu_time_is_no_measurement() {
        assert!(Scrape::parse("jvm_threads_current 80\n").is_none());
    }

    #[test]
    fn counters_continue_across_a_restart() {
        let start = Instant::now();
        // The second restart shows only in the start time, because the counters have passed their old values.
        let pages = [page(7, 100, 10), page(7, 101, 20), page(8, 1, 5), page(9, 2, 6)];
        let history = UsageHistory { brokers: vec![history(start, &pages)] };
        let usage = history.usage(start, SECOND * 3, 1);
        assert_eq!((usage.cpu_seconds, usage.bucket_requests["PUT"]), (4.0, 42));
        assert_eq!(history.warnings().count(), 1);
    }
}
