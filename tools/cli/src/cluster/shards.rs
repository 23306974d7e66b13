//! `sakia cluster shards`: shows the load of each shard, from two scrapes of the brokers' metrics.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_admin::metrics::{SHARD_PREFIX, ShardSamples};
use sakia_admin::{format, parse};
use sakia_client::Connector;
use sakia_client::metrics::{self, MetricsSource, START_TIME};
use serde::Serialize;
use serde_json::json;

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, row, table};

/// Shards publish their times once per second, so a shorter interval may not contain an update.
const INTERVAL_MIN: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  # Find the busiest shard.
  sakia cluster shards
  # Average over a longer time.
  sakia cluster shards --interval 30s";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct ShardsArgs {
    /// Time over which rates are measured, at least 2s
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_interval)]
    interval: Duration,
    /// Metrics URL of a broker, instead of reading metrics on the Kafka port; may be repeated
    #[arg(long, value_name = "URL", conflicts_with = "bootstrap_server")]
    metrics: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse::duration(text)?;
    if interval < INTERVAL_MIN {
        return Err("must be at least 2s, because shards update their metrics once per second".to_owned());
    }
    Ok(interval)
}

/// The report on one broker. At least one of `id` and `url` is known.
#[derive(Serialize, Default)]
struct BrokerReport {
    id: Option<i32>,
    url: Option<String>,
    #[serde(skip)]
    source: Option<MetricsSource>,
    shards: Vec<ShardReport>,
    /// Why `shards` is empty.
    error: Option<String>,
}

/// The load of one shard. Gauges are from the second scrape. A ratio is `None` if its denominator did not advance.
#[derive(Serialize, PartialEq, Debug)]
struct ShardReport {
    shard: usize,
    cpu: u64,
    pinned: bool,
    busy_ratio: Option<f64>,
    cpu_ratio: Option<f64>,
    partitions: u64,
    leaders: u64,
    connections: u64,
    received_bytes_per_second: u64,
    sent_bytes_per_second: u64,
    partition_requests_per_second: u64,
    cross_shard_ratio: Option<f64>,
    mailbox_peak_messages: u64,
    memory_bytes: BTreeMap<String, u64>,
}

pub(super) fn run(args: &ShardsArgs) -> Result<(), CliError> {
    let mut brokers = find_brokers(args)?;
    let connector = &args.connection.metrics_connector(&args.metrics)?;
    // Each broker has a thread, so that an unresponsive one does not distort the interval of the others.
    thread::scope(|scope| {
        for broker in &mut brokers {
            let Some(source) = broker.source.take() else { continue };
            scope.spawn(move || match measure(connector, &source, args.interval) {
                Ok(shards) => broker.shards = shards,
                Err(error) => broker.error = Some(error.to_string()),
            });
        }
    });
    if brokers.iter().all(|broker| broker.shards.is_empty()) {
        return Err(CliError::failed(brokers.iter().filter_map(describe_error).collect::<Vec<_>>().join("; ")));
    }
    let value = json!({ "interval_seconds": args.interval.as_secs_f64(), "brokers": brokers });
    print(args.connection.output.format(), &value, || to_text(&brokers))
}

/// Returns an empty report for each broker. It has a source, or else an error that says why not.
fn find_brokers(args: &ShardsArgs) -> Result<Vec<BrokerReport>, CliError> {
    if !args.metrics.is_empty() {
        let broker = |url: &String| BrokerReport {
            url: Some(url.clone()),
            source: Some(MetricsSource::Url(url.clone())),
            ..BrokerReport::default()
        };
        return Ok(args.metrics.iter().map(broker).collect());
    }
    let cluster = metrics::collect(&mut args.connection.connect()?, Some(&[]))?;
    let found =
        cluster.brokers.into_iter().map(|broker| (broker.id, Some(MetricsSource::Broker(broker.address)), None));
    let missing = cluster.missing.into_iter().map(|broker| (broker.id, None, Some(broker.reason.to_string())));
    let report = |(id, source, error)| BrokerReport { id: Some(id), source, error, ..BrokerReport::default() };
    let mut brokers: Vec<_> = found.chain(missing).map(report).collect();
    brokers.sort_by_key(|broker| broker.id);
    Ok(brokers)
}

fn measure(connector: &Connector, source: &MetricsSource, interval: Duration) -> Result<Vec<ShardReport>, CliError> {
    let read = || source.read(connector, &[SHARD_PREFIX, START_TIME]);
    let first = read()?;
    let started = Instant::now();
    if ShardSamples::by_shard(&first).is_empty() {
        return Err(CliError::failed("it has no shard metrics, so it is not a running Sakia broker"));
    }
    thread::sleep(interval);
    let second = read()?;
    compare(&first, &second, started.elapsed())
}

/// Computes the load of a broker's shards from two scrapes that are `elapsed` apart.
fn compare(first: &str, second: &str, elapsed: Duration) -> Result<Vec<ShardReport>, CliError> {
    let start_time = |page| metrics::samples(page).find(|sample| sample.family == START_TIME);
    if start_time(first) != start_time(second) {
        return Err(CliError::failed("it restarted during the measurement"));
    }
    let mut earlier = ShardSamples::by_shard(first);
    let later = ShardSamples::by_shard(second);
    let report = |(shard, later): (usize, ShardSamples<'_>)| {
        let earlier = earlier.remove(&shard).unwrap_or_default();
        let gauge = |name| round(later.sum(name, None));
        let increase = |name, label| later.sum(name, label) - earlier.sum(name, label);
        let rate = |name| round(increase(name, None) / elapsed.as_secs_f64());
        let ratio = |part: f64, whole: f64| (whole > 0.0).then(|| (part / whole).clamp(0.0, 1.0));
        // Times are published once per second, so they are compared with the shard's clock and not with `elapsed`.
        let time = increase("time_seconds_total", None);
        let requests = increase("partition_requests_total", None);
        let pools = later.family("memory_bytes").map(|sample| (sample.label("pool").to_owned(), round(sample.value)));
        ShardReport {
            shard,
            cpu: gauge("cpu"),
            pinned: gauge("pinned") == 1,
            busy_ratio: ratio(increase("time_seconds_total", Some(("state", "busy"))), time),
            cpu_ratio: ratio(increase("cpu_seconds_total", None), time),
            partitions: gauge("partitions"),
            leaders: gauge("leaders"),
            connections: gauge("connections"),
            received_bytes_per_second: rate("received_bytes_total"),
            sent_bytes_per_second: rate("sent_bytes_total"),
            partition_requests_per_second: rate("partition_requests_total"),
            cross_shard_ratio: ratio(increase("partition_requests_total", Some(("route", "cross_shard"))), requests),
            mailbox_peak_messages: gauge("mailbox_peak_messages"),
            memory_bytes: pools.collect(),
        }
    };
    Ok(later.into_iter().map(report).collect())
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
fn round(value: f64) -> u64 {
    value.round() as u64
}

fn name(broker: &BrokerReport) -> String {
    broker.id.map_or_else(|| or_none(broker.url.as_deref()), |id| id.to_string())
}

fn describe_error(broker: &BrokerReport) -> Option<String> {
    broker.error.as_ref().map(|error| format!("broker {} is missing: {error}", name(broker)))
}

fn to_text(brokers: &[BrokerReport]) -> String {
    let percent = |ratio: Option<f64>| or_none(ratio.map(format::percent));
    let rate = |bytes: u64| format::byte_rate(bytes as f64);
    let header = "broker,shard,cpu,busy,cpu time,partitions,leaders,connections,in,out,cross-shard,queue,memory";
    let mut rows = Vec::new();
    for broker in brokers {
        rows.extend(broker.shards.iter().map(|shard| {
            row([
                &name(broker),
                &shard.shard,
                &if shard.pinned { shard.cpu.to_string() } else { "any".to_owned() },
                &percent(shard.busy_ratio),
                &percent(shard.cpu_ratio),
                &shard.partitions,
                &shard.leaders,
                &shard.connections,
                &rate(shard.received_bytes_per_second),
                &rate(shard.sent_bytes_per_second),
                &percent(shard.cross_shard_ratio),
                &shard.mailbox_peak_messages,
                &format::bytes(shard.memory_bytes.values().sum::<u64>() as f64),
            ])
        }));
    }
    let errors: String = brokers.iter().filter_map(describe_error).map(|error| error + "\n").collect();
    table(&header.split(',').collect::<Vec<_>>(), rows) + &errors
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a scrape after `seconds` of steady load on shard 2. Shard 10 has never published its times.
    fn page(started: u32, seconds: u32) -> String {
        let at = |per_second: f64| per_second * f64::from(seconds);
        let samples = [
            ("cpu{shard=\"2\"}", 6.0),
            ("pinned{shard=\"2\"}", 1.0),
            ("time_seconds_total{shard=\"2\",state=\"busy\"}", at(0.75)),
            ("time_seconds_total{shard=\"2\",state=\"idle\"}", at(0.25)),
            ("cpu_seconds_total{shard=\"2\"}", at(0.5)),
            ("partitions{shard=\"2\"}", 12.0),
            ("leaders{shard=\"2\"}", 5.0),
            ("connections{shard=\"10\"}", 1.0),
            ("connections{shard=\"2\"}", 3.0),
            ("received_bytes_total{shard=\"2\"}", at(5e6)),
            ("sent_bytes_total{shard=\"2\"}", at(1000.0)),
            ("partition_requests_total{shard=\"2\",route=\"local\"}", at(90.0)),
            ("partition_requests_total{shard=\"2\",route=\"cross_shard\"}", at(10.0)),
            ("mailbox_peak_messages{shard=\"2\"}", 7.0),
            ("memory_bytes{shard=\"2\",pool=\"tail\"}", 2_097_152.0),
            ("memory_bytes{shard=\"2\",pool=\"requests\"}", 1_048_576.0),
        ];
        let lines = samples.map(|(series, value)| format!("{SHARD_PREFIX}{series} {value}\n"));
        format!("process_start_time_seconds {started}\n{}", lines.concat())
    }

    #[test]
    fn table_shows_the_load_between_two_scrapes_and_the_missing_brokers() {
        let shards = compare(&page(1, 100), &page(1, 104), Duration::from_secs(5)).unwrap();
        assert_eq!(shards[0].partition_requests_per_second, 80);
        let brokers = [
            BrokerReport { id: Some(1), shards, ..BrokerReport::default() },
            BrokerReport { id: Some(2), error: Some("it is fenced".to_owned()), ..BrokerReport::default() },
        ];
        let text = to_text(&brokers);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "1 2 6 75% 50% 12 5 3 4 MB/s 800 B/s 10% 7 3 MiB",
            "1 10 any – – 0 0 1 0 B/s 0 B/s – 0 0 B",
            "broker 2 is missing: it is fenced",
        ];
        assert_eq!(lines[1..], expected);
    }

    #[test]
    fn restart_between_the_scrapes_is_an_error() {
        let error = compare(&page(1, 100), &page(2, 1), INTERVAL_MIN).unwrap_err();
        assert!(error.to_string().contains("restarted"), "{error}");
    }

    #[test]
    fn interval_must_contain_an_update() {
        assert_eq!(parse_interval("1m"), Ok(Duration::from_mins(1)));
        assert!(parse_interval("1999ms").is_err() && parse_interval("5").is_err());
    }
}
