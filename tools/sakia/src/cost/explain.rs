//! `sakia cost explain`: shows the cost of running brokers by cause, from two scrapes of their metrics.
//!
//! Brokers count requests, bytes and dollars at their configured prices. This command only converts the counters to
//! rates.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_client::Connector;
use sakia_client::metrics::samples;
use sakia_remote::cost::GIB;
use serde_json::{Value, json};

use super::{metrics_urls, read_metrics};
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{print, row, table};

const HOUR: f64 = 3600.0;
const MONTH_HOURS: f64 = 720.0;

/// Arguments of `sakia cost explain`.
#[derive(Args)]
pub(crate) struct ExplainArgs {
    /// Metrics URL of a broker; repeat for each broker [default: ask the brokers]
    #[arg(long, value_name = "URL")]
    metrics: Vec<String>,
    /// Seconds between the two scrapes; use more for a fluctuating load
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The column that a metric family contributes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Column {
    Requests,
    Bytes,
    Dollars,
}

/// The metric families whose first label is the cause.
const FAMILIES: [(&str, Column); 9] = [
    ("kafka_server_remote_wal_put_requests_total", Column::Requests),
    ("kafka_server_remote_wal_get_requests_total", Column::Requests),
    ("sakia_wal_head_requests_total", Column::Requests),
    ("sakia_wal_delete_requests_total", Column::Requests),
    ("sakia_wal_list_requests_total", Column::Requests),
    ("sakia_wal_store_sent_bytes_total", Column::Bytes),
    ("sakia_wal_store_received_bytes_total", Column::Bytes),
    ("sakia_cross_zone_bytes_total", Column::Bytes),
    ("sakia_cost_dollars_total", Column::Dollars),
];

const PRICES: &str = "sakia_cost_prices";

/// The usage of one cause.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
struct CauseUsage {
    requests: f64,
    bytes: f64,
    dollars: f64,
}

impl CauseUsage {
    fn column(&mut self, column: Column) -> &mut f64 {
        match column {
            Column::Requests => &mut self.requests,
            Column::Bytes => &mut self.bytes,
            Column::Dollars => &mut self.dollars,
        }
    }

    /// Returns the hourly rates since `before`, or `None` if the counters were reset.
    fn per_hour(&self, before: &Self, seconds: f64) -> Option<Self> {
        let rate = |now: f64, before: f64| (now - before) / seconds * HOUR;
        let rates = Self {
            requests: rate(self.requests, before.requests),
            bytes: rate(self.bytes, before.bytes),
            dollars: rate(self.dollars, before.dollars),
        };
        (rates.requests >= 0.0 && rates.dollars >= 0.0).then_some(rates)
    }

    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.dollars += other.dollars;
    }
}

/// The cumulative usage of one broker.
#[derive(Clone, PartialEq, Default, Debug)]
struct BrokerUsage {
    causes: BTreeMap<String, CauseUsage>,
    prices: BTreeSet<String>,
}

impl BrokerUsage {
    /// Adds the samples of a scrape in the Prometheus text format.
    fn add(&mut self, page: &str) {
        for sample in samples(page) {
            let Some((_, cause)) = sample.labels.first() else { continue };
            if sample.family == PRICES {
                self.prices.insert(cause.to_string());
            }
            if let Some((_, column)) = FAMILIES.iter().find(|(family, _)| *family == sample.family) {
                *self.causes.entry(cause.to_string()).or_default().column(*column) += sample.value;
            }
        }
    }

    fn read(connector: &Connector, url: &str) -> Result<Self, CliError> {
        let page = read_metrics(connector, url)?;
        if !page.contains(PRICES) {
            let reason = "has no cost metrics: it is not a broker, or remote.log.wal.storage.system.enable is not set";
            return Err(CliError::invalid(format!("{url} {reason}")));
        }
        let mut used = Self::default();
        used.add(&page);
        Ok(used)
    }
}

/// Returns the hourly usage of all brokers, most expensive cause first. Returns `None` if a broker restarted between
/// the scrapes, which the sum over all brokers would hide.
fn rates(before: &[BrokerUsage], after: &[BrokerUsage], seconds: f64) -> Option<Vec<(String, CauseUsage)>> {
    let mut rates: BTreeMap<String, CauseUsage> = BTreeMap::new();
    for (before, after) in before.iter().zip(after) {
        for (cause, sums) in &after.causes {
            let rate = sums.per_hour(&before.causes.get(cause).copied().unwrap_or_default(), seconds)?;
            rates.entry(cause.clone()).or_default().add(&rate);
        }
    }
    let mut rates: Vec<_> = rates.into_iter().collect();
    rates.sort_by(|(_, a), (_, b)| b.dollars.total_cmp(&a.dollars));
    Some(rates)
}

pub(crate) fn run(args: &ExplainArgs) -> Result<(), CliError> {
    let urls = metrics_urls(&args.metrics, &args.connection)?;
    let connector = args.connection.metrics_connector(&args.metrics)?;
    let started = Instant::now();
    let scrape = || urls.iter().map(|url| BrokerUsage::read(&connector, url)).collect::<Result<Vec<_>, _>>();
    let before = scrape()?;
    thread::sleep(Duration::from_secs(args.seconds));
    let seconds = started.elapsed().as_secs_f64();
    let after = scrape()?;
    let rates = rates(&before, &after, seconds);
    let mut rates = rates.ok_or_else(|| CliError::failed("a broker restarted during the measurement; try again"))?;
    let prices: BTreeSet<String> = after.into_iter().flat_map(|used| used.prices).collect();
    let mut total = CauseUsage::default();
    rates.iter().for_each(|(_, rate)| total.add(rate));
    rates.push(("total".to_owned(), total));
    let value = json!({
        "seconds": seconds,
        "rates": rates.iter().map(|(cause, rate)| to_json(cause, rate)).collect::<Vec<Value>>(),
        "prices": prices,
    });
    print(args.connection.output.format(), &value, || to_text(&rates, &prices))
}

fn to_json(cause: &str, rate: &CauseUsage) -> Value {
    json!({
        "cause": cause,
        "requests_per_hour": rate.requests,
        "gib_per_hour": rate.bytes / GIB,
        "dollars_per_hour": rate.dollars,
        "dollars_per_month": rate.dollars * MONTH_HOURS,
    })
}

fn to_text(rates: &[(String, CauseUsage)], prices: &BTreeSet<String>) -> String {
    let titles = ["requests/hour", "GiB/hour", "dollars/hour", "dollars/month"].map(|title| format!("{title:>13}"));
    let mut rows = vec![row([&"cause", &titles[0], &titles[1], &titles[2], &titles[3], &"description"])];
    rows.extend(rates.iter().map(|(cause, rate)| {
        let requests = format!("{:>13.0}", rate.requests);
        let gib = format!("{:>13.3}", rate.bytes / GIB);
        let (hour, month) = (format!("{:>13.4}", rate.dollars), format!("{:>13.2}", rate.dollars * MONTH_HOURS));
        row([cause, &requests, &gib, &hour, &month, &description(cause)])
    }));
    let prices = prices.iter().map(String::as_str).collect::<Vec<_>>().join("; ");
    format!("{}prices: {prices}\n", table(&rows))
}

fn description(cause: &str) -> &'static str {
    match cause {
        "wal" => "uploading WAL objects",
        "follower" => "followers downloading WAL objects",
        "recovery" => "recovering missing records from the remote WAL after a restart or failover",
        "probe" => "checking the bucket at startup",
        "gc" => "listing and deleting expired WAL objects",
        "warm" => "keeping connections to the bucket open",
        "backup" => "backing up the metadata and the committed offsets",
        "tier" => "uploading and deleting segments in tiered storage",
        "tier_read" => "reading records from tiered storage",
        "wal_storage" => "storing WAL objects",
        "tiered_storage" => "storing segments in tiered storage",
        "control" => "cross-zone replica fetches, excluding records",
        "records" => "cross-zone direct replication: fallback, and topics without the remote WAL",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "# HELP sakia_cost_dollars_total x\n\
        kafka_server_remote_wal_put_requests_total{purpose=\"wal\",status=\"2xx\"} 10\n\
        kafka_server_remote_wal_put_requests_total{purpose=\"wal\",status=\"5xx\"} 1\n\
        sakia_cost_dollars_total{cause=\"wal\"} 0.5\n\
        sakia_cost_prices{source=\"a list, 2025-04\"} 1\n\
        sakia_references_out_total 7\n";
    const AFTER: &str = "kafka_server_remote_wal_put_requests_total{purpose=\"wal\",status=\"2xx\"} 19\n\
        kafka_server_remote_wal_put_requests_total{purpose=\"wal\",status=\"5xx\"} 2\n\
        sakia_cross_zone_bytes_total{cause=\"control\"} 100\n\
        sakia_cost_dollars_total{cause=\"control\"} 2\n\
        sakia_cost_dollars_total{cause=\"wal\"} 1.5\n";

    fn used(page: &str) -> BrokerUsage {
        let mut used = BrokerUsage::default();
        used.add(page);
        used
    }

    #[test]
    fn rates_are_summed_over_brokers_and_sorted_by_cost() {
        let (before, after) = ([BEFORE, BEFORE].map(used), [AFTER, AFTER].map(used));
        assert_eq!(before[0].prices, BTreeSet::from(["a list, 2025-04".to_owned()]));
        let expected = [
            ("control".to_owned(), CauseUsage { requests: 0.0, bytes: 200.0, dollars: 4.0 }),
            ("wal".to_owned(), CauseUsage { requests: 20.0, bytes: 0.0, dollars: 2.0 }),
        ];
        assert_eq!(rates(&before, &after, 3600.0).expect("no counter was reset"), expected);
        assert_eq!(rates(&after, &before, 3600.0), None, "the counters decreased");
    }

    #[test]
    fn restart_of_one_broker_is_detected_despite_the_others() {
        let busy = "kafka_server_remote_wal_put_requests_total{purpose=\"wal\",status=\"2xx\"} 900\n\
            sakia_cost_dollars_total{cause=\"wal\"} 900\n";
        assert_eq!(rates(&[AFTER, BEFORE].map(used), &[BEFORE, busy].map(used), 3600.0), None);
    }

    #[test]
    fn every_cost_cause_has_a_description() {
        use sakia_remote::cost::{CostCategory, S3_STANDARD, Usage};
        let usage = Usage {
            requests: Default::default(),
            retention: Duration::from_secs(1),
            sequenced: Default::default(),
            control_bytes: 0,
            record_bytes: 0,
        };
        let causes = S3_STANDARD.costs(&usage).into_iter().chain(S3_STANDARD.tiered_costs(&usage.requests, 0.0));
        let causes: Vec<_> = causes.collect();
        assert!(causes.iter().all(|(cause, _): &(CostCategory, f64)| !description(cause.name()).is_empty()));
    }
}
