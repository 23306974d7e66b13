//! Scrapes `/metrics` from Sakia's brokers and sums each metric over all brokers and labels.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::error::BenchError;

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

/// The scraped metrics, as pairs of the key in the results and the Prometheus name. Only the leader reports a topic's
/// counters, so summing over brokers counts nothing twice.
const SCRAPED_METRICS: [(&str, &str); 15] = [
    ("replication_bytes", "kafka_server_brokertopicmetrics_replicationbytesout_total"),
    ("replication_control_bytes", "sakia_replication_control_bytes_out_total"),
    ("references", "sakia_references_out_total"),
    ("fetched_bytes", "kafka_server_remote_wal_fetch_bytes_total"),
    ("fallbacks", "sakia_wal_fallbacks_total"),
    ("objects", "sakia_wal_objects_total"),
    ("object_bytes", "sakia_wal_object_bytes_total"),
    ("object_gets", "sakia_wal_object_gets_total"),
    ("get_requests", "kafka_server_remote_wal_get_requests_total"),
    ("put_seconds", "kafka_server_remote_wal_put_seconds_sum"),
    ("puts_timed", "kafka_server_remote_wal_put_seconds_count"),
    ("object_age_seconds", "sakia_wal_publish_age_seconds_sum"),
    ("get_seconds", "kafka_server_remote_wal_get_seconds_sum"),
    ("gets_timed", "kafka_server_remote_wal_get_seconds_count"),
    ("client_gets", "kafka_server_remote_fetch_requests_total"),
];

/// Metric totals, indexed by their key in the results.
pub(crate) type MetricTotals = BTreeMap<&'static str, f64>;

/// Scrapes all endpoints and sums the values. The result is empty if there are no endpoints.
pub(crate) fn read(endpoints: &[(String, SocketAddr)]) -> Result<MetricTotals, BenchError> {
    let mut totals = MetricTotals::new();
    for (name, address) in endpoints {
        let body = scrape(*address)
            .map_err(|error| BenchError::with_context(format!("failed to scrape /metrics of {name}"), error))?;
        for (key, value) in parse(&body) {
            *totals.entry(key).or_default() += value;
        }
    }
    Ok(totals)
}

/// Returns `after - before` for each metric.
pub(crate) fn difference(before: &MetricTotals, after: &MetricTotals) -> MetricTotals {
    after.iter().map(|(name, value)| (*name, value - before.get(name).unwrap_or(&0.0))).collect()
}

/// A Prometheus histogram summed over brokers and labels, as pairs of an upper bound in seconds and a cumulative count.
#[derive(Clone, Default, Debug)]
pub(crate) struct Histogram(Vec<(f64, f64)>);

/// The histogram of remote WAL PUT latencies.
pub(crate) const PUT_SECONDS: &str = "kafka_server_remote_wal_put_seconds";

/// Scrapes the histogram `name` from all endpoints and merges it.
pub(crate) fn read_histogram(endpoints: &[(String, SocketAddr)], name: &str) -> Result<Histogram, BenchError> {
    let mut all = Histogram::default();
    for (broker, address) in endpoints {
        let body = scrape(*address)
            .map_err(|error| BenchError::with_context(format!("failed to scrape /metrics of {broker}"), error))?;
        all.add(&body, name);
    }
    Ok(all)
}

impl Histogram {
    fn add(&mut self, body: &str, name: &str) {
        let bound = |line: &str| {
            let (series, value) = line.strip_prefix(name)?.strip_prefix("_bucket{")?.rsplit_once(' ')?;
            let (_, bound) = series.split_once("le=\"")?;
            let bound = bound.split('"').next()?;
            Some((if bound == "+Inf" { f64::INFINITY } else { bound.parse().ok()? }, value.parse::<f64>().ok()?))
        };
        for (bound, count) in body.lines().filter_map(bound) {
            match self.0.iter_mut().find(|(known, _)| known.total_cmp(&bound).is_eq()) {
                Some((_, sum)) => *sum += count,
                None => self.0.push((bound, count)),
            }
        }
    }

    /// Returns the observations that were added after the snapshot `earlier`.
    pub(crate) fn since(&self, earlier: &Self) -> Self {
        let before = |bound: f64| {
            earlier.0.iter().find(|(known, _)| known.total_cmp(&bound).is_eq()).map_or(0.0, |(_, count)| *count)
        };
        Self(self.0.iter().map(|(bound, count)| (*bound, count - before(*bound))).collect())
    }

    /// Estimates a quantile in seconds by linear interpolation within its bucket. Returns 0 if the histogram is empty.
    pub(crate) fn quantile(&self, fraction: f64) -> f64 {
        let all = self.0.last().map_or(0.0, |(_, all)| *all);
        if all <= 0.0 {
            return 0.0;
        }
        let rank = all * fraction;
        let (mut from, mut below) = (0.0, 0.0);
        for (bound, count) in &self.0 {
            if *count >= rank && *count > below {
                return if bound.is_finite() { from + (bound - from) * (rank - below) / (count - below) } else { from };
            }
            (from, below) = (*bound, *count);
        }
        from
    }
}

fn scrape(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, SCRAPE_TIMEOUT)?;
    stream.set_read_timeout(Some(SCRAPE_TIMEOUT))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Parses lines of the form `name{labels} value`, and skips metrics that are not in [`SCRAPED_METRICS`].
fn parse(body: &str) -> Vec<(&'static str, f64)> {
    let parse_line = |line: &str| {
        let (name, value) = line.rsplit_once(' ')?;
        let name = name.split('{').next()?;
        let (key, _) = SCRAPED_METRICS.iter().find(|(_, metric_name)| *metric_name == name)?;
        Some((*key, value.parse().ok()?))
    };
    body.lines().filter_map(parse_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_interpolated_within_a_bucket() {
        let body = "a_bucket{le=\"0.005\"} 10\na_bucket{le=\"0.010\"} 30\na_bucket{le=\"+Inf\"} 40\nab_bucket{le=\"0.005\"} 99\n";
        let (mut before, mut after) = (Histogram::default(), Histogram::default());
        before.add(body, "a");
        after.add(body, "a");
        after.add(body, "a");
        let since = after.since(&before);
        assert!((since.quantile(0.25) - 0.005).abs() < 1e-9 && (since.quantile(0.5) - 0.0075).abs() < 1e-9);
        assert!((since.quantile(0.99) - 0.01).abs() < 1e-9, "the +Inf bucket reports its lower bound");
        assert!(before.since(&before).quantile(0.5).abs() < 1e-9);
    }

    #[test]
    fn parse_ignores_labels_and_difference_subtracts() {
        let body = "# HELP x y\nsakia_references_out_total 7\nsakia_wal_fallbacks_total{reason=\"a b\"} 2\nother 9\n";
        assert_eq!(parse(body), [("references", 7.0), ("fallbacks", 2.0)]);
        let (before, after) = (MetricTotals::from([("puts", 2.0)]), MetricTotals::from([("puts", 5.0), ("gets", 1.0)]));
        assert_eq!(difference(&before, &after), MetricTotals::from([("puts", 3.0), ("gets", 1.0)]));
    }
}
