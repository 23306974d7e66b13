//! Reads the metrics of Sakia's brokers, summed over brokers and labels.

use std::collections::BTreeMap;

use sakia_bench::error::BenchError;
use sakia_client::Scraper;
use sakia_client::metrics::samples;

use crate::cluster::Broker;

/// The values by metric name and, for the buckets of a histogram, by the label `le`.
#[derive(Default)]
pub(crate) struct Metrics(BTreeMap<(String, String), f64>);

impl Metrics {
    pub(crate) fn read(brokers: &[Broker]) -> Result<Self, BenchError> {
        let mut metrics = Self::default();
        for broker in brokers {
            metrics.add(&Scraper::default().scrape(&broker.metrics_url)?);
        }
        Ok(metrics)
    }

    fn add(&mut self, page: &str) {
        for sample in samples(page) {
            *self.0.entry((sample.family.to_owned(), sample.label("le").to_owned())).or_default() += sample.value;
        }
    }

    /// Returns the increase of every metric since `earlier`.
    pub(crate) fn since(mut self, earlier: &Self) -> Self {
        for (key, value) in &mut self.0 {
            *value -= earlier.0.get(key).unwrap_or(&0.0);
        }
        self
    }

    /// Returns the value of a metric. Brokers omit counters that have no series yet, so a missing one is 0.
    pub(crate) fn get(&self, name: &str) -> f64 {
        self.0.get(&(name.to_owned(), String::new())).copied().unwrap_or_default()
    }

    /// Returns the mean of a histogram of seconds, in milliseconds.
    pub(crate) fn mean_ms(&self, histogram: &str) -> f64 {
        self.get(&format!("{histogram}_sum")) / self.get(&format!("{histogram}_count")) * 1000.0
    }

    /// Estimates a quantile of a histogram of seconds, in milliseconds, by linear interpolation within its bucket. The
    /// result is not finite if the histogram is empty or the quantile lies above its highest bound.
    pub(crate) fn quantile_ms(&self, histogram: &str, quantile: f64) -> f64 {
        let name = format!("{histogram}_bucket");
        let buckets = self.0.iter().filter(|((family, _), _)| *family == name);
        let mut buckets: Vec<(f64, f64)> =
            buckets.filter_map(|((_, bound), count)| Some((bound.parse().ok()?, *count))).collect();
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        let rank = buckets.last().map_or(0.0, |(_, count)| count * quantile);
        let mut lower = 0.0;
        let mut below = 0.0;
        for (upper, count) in buckets {
            if count >= rank {
                return (lower + (upper - lower) * (rank - below) / (count - below)) * 1000.0;
            }
            lower = upper;
            below = count;
        }
        f64::NAN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics(pages: &[&str]) -> Metrics {
        let mut metrics = Metrics::default();
        pages.iter().for_each(|page| metrics.add(page));
        metrics
    }

    #[test]
    fn counters_are_summed_over_brokers_and_labels() {
        let after = metrics(&["a{topic=\"x\"} 2\na{topic=\"y\"} 3\nb 1\n", "a 4\n"]).since(&metrics(&["a 1\n"]));
        assert_eq!(["a", "b", "c"].map(|name| after.get(name)), [8.0, 1.0, 0.0]);
    }

    #[test]
    fn quantiles_are_interpolated_within_a_bucket() {
        let page = "a_bucket{le=\"2\"} 10\na_bucket{le=\"10\"} 30\na_bucket{le=\"+Inf\"} 40\nab_bucket{le=\"2\"} 99\n";
        let added = metrics(&[page, page]).since(&metrics(&[page]));
        assert_eq!([0.25, 0.5, 0.99].map(|quantile| added.quantile_ms("a", quantile)), [2e3, 6e3, f64::INFINITY]);
        assert!(metrics(&[page]).since(&metrics(&[page])).quantile_ms("a", 0.5).is_nan());
    }
}
