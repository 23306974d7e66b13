//! Merges the metrics of the brokers.
//!
//! Current values come from each broker's page, and rates and quantiles from its [`History`]. A value is `None` if no
//! broker has data for it. Otherwise it covers the brokers that do, and [`ClusterMetrics::caveat`] names the others.

mod distribution;
mod history;
mod shards;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use sakia_metrics::{Sample, samples};
use sakia_protocol::ids::BrokerId;

pub use self::distribution::Distribution;
pub use self::history::{History, SAMPLING_INTERVAL, START_TIME};
use self::history::{Period, millis, seconds};
pub use self::shards::{SHARD_PREFIX, ShardSamples};
use crate::bill::{Bill, BrokerUsage};
use crate::format;

/// The period over which pages average a current rate or latency.
pub const RECENT: Duration = Duration::from_secs(30);

/// The series of the history from which the busy ratios are computed.
pub const SHARD_SECONDS: &str = "shard:seconds";

/// The number of intervals into which a history is divided.
const INTERVALS: i64 = 60;

/// Brokers whose histories begin within this time of each other count as having started together.
const START_TOLERANCE_MS: i64 = 15_000;

/// The metrics of the brokers that have responded.
pub struct ClusterMetrics {
    pub brokers: Vec<BrokerMetrics>,
    /// The brokers that were not asked because they are fenced, or whose request failed.
    pub missing: Vec<BrokerId>,
    /// The histories that have no current points. The charts include them for the time that they cover.
    ended: Vec<(BrokerId, Arc<History>)>,
    length_ms: i64,
}

pub struct BrokerMetrics {
    pub id: i32,
    /// The selected families in the Prometheus text format.
    pub page: String,
    pub history: Arc<History>,
}

impl BrokerMetrics {
    pub fn family<'a>(&'a self, family: &'a str) -> impl Iterator<Item = Sample<'a>> {
        family_samples(&self.page, family)
    }

    /// Returns the sum of a family, or `None` if it has no series.
    pub fn sum(&self, family: &str) -> Option<f64> {
        add_up(self.family(family).map(|sample| sample.value))
    }

    /// Returns the value of a label in the first series of a family.
    pub fn label(&self, family: &str, label: &str) -> Option<String> {
        self.family(family).next().map(|sample| sample.label(label).to_owned())
    }

    /// Returns the share of the last `window` for which one shard was busy, or the mean of all shards for `None`.
    pub fn busy_ratio(&self, shard: Option<usize>, window: Duration) -> Option<f64> {
        let [busy, total] = time_selectors(shard).map(|selector| self.history.increase(&selector, window));
        ratio(busy, total)
    }

    /// Estimates a quantile of a histogram of the history in the last `window`.
    pub fn quantile(&self, selector: &str, level: f64, window: Duration) -> Option<f64> {
        distribution(std::slice::from_ref(self), selector, window).quantile(level)
    }
}

/// Returns the samples of one family in the Prometheus text format, without parsing the other lines.
pub fn family_samples<'a>(page: &'a str, family: &'a str) -> impl Iterator<Item = Sample<'a>> {
    let lines = page.lines().filter(move |line| line.starts_with(family));
    lines.flat_map(samples).filter(move |sample| sample.family == family)
}

impl ClusterMetrics {
    /// `history` is the period that the charts show.
    pub fn new(brokers: Vec<BrokerMetrics>, missing: Vec<BrokerId>, history: Duration) -> Self {
        Self { brokers, missing, ended: Vec::new(), length_ms: millis(history) }
    }

    /// Adds the histories of brokers that have stopped responding. Without their past traffic, the share that the
    /// others have taken over would look like a surge.
    #[must_use]
    pub fn with_ended(self, ended: Vec<(BrokerId, Arc<History>)>) -> Self {
        Self { ended, ..self }
    }

    /// Returns each history with the time at which its last interval ends early, if it has ended.
    fn histories(&self) -> impl Iterator<Item = (&History, i64)> {
        let ended = self.ended.iter().filter_map(|(_, history)| Some((&**history, history.span()?.1)));
        self.brokers.iter().map(|broker| (&*broker.history, i64::MAX)).chain(ended)
    }

    /// Returns the metrics of a broker, unless it is missing.
    pub fn broker(&self, id: BrokerId) -> Option<&BrokerMetrics> {
        self.brokers.iter().find(|broker| broker.id == id.get())
    }

    /// Returns the bill of these brokers, and whether it lacks a broker. Their pages must include the families of the
    /// bill's `METRIC_PREFIXES`.
    pub fn bill(&self) -> (Bill, bool) {
        let usages = Vec::from_iter(self.brokers.iter().map(|broker| BrokerUsage::parse(&broker.page)));
        let is_complete = self.missing.is_empty() && usages.iter().all(BrokerUsage::is_measured);
        (Bill::new(&usages), !is_complete)
    }

    pub fn samples(&self) -> impl Iterator<Item = Sample<'_>> {
        self.brokers.iter().flat_map(|broker| samples(&broker.page))
    }

    /// Returns the sum of [`History::rate`] over all brokers.
    pub fn rate(&self, selector: &str, window: Duration) -> Option<f64> {
        add_up(self.brokers.iter().filter_map(|broker| broker.history.rate(selector, window)))
    }

    /// Returns the sum of [`History::increase`] over all brokers.
    pub fn increase(&self, selector: &str, window: Duration) -> Option<f64> {
        add_up(self.brokers.iter().filter_map(|broker| broker.history.increase(selector, window)))
    }

    /// Returns the observations of all brokers in the last `window`.
    pub fn distribution(&self, selector: &str, window: Duration) -> Distribution {
        distribution(&self.brokers, selector, window)
    }

    /// Estimates a quantile of the observations of all brokers in the last `window`.
    pub fn quantile(&self, selector: &str, level: f64, window: Duration) -> Option<f64> {
        self.distribution(selector, window).quantile(level)
    }

    /// Divides the requested history into intervals, oldest first. The last one ends at the latest time that all
    /// histories have reached.
    fn intervals(&self) -> Vec<Period> {
        let end = self.brokers.iter().filter_map(|broker| Some(broker.history.span()?.1)).min();
        let Some(end) = end else { return Vec::new() };
        let step = step_ms(self.length_ms);
        (0..self.length_ms / step).rev().map(|index| (end - (index + 1) * step, end - index * step)).collect()
    }

    /// Returns the end of each interval of [`Self::rates`], in milliseconds since the Unix epoch.
    pub fn times(&self) -> Vec<i64> {
        self.intervals().into_iter().map(|(_, end)| end).collect()
    }

    /// Returns the increase per second in each interval of the requested history, oldest first.
    pub fn rates(&self, selector: &str) -> Vec<Option<f64>> {
        let histories: Vec<_> = self.histories().map(|(it, last)| (it, last, it.totals(selector))).collect();
        let rate = |interval @ (start, end): Period| {
            let increases =
                histories.iter().filter_map(|(it, last, totals)| it.increase_of(totals, (start, end.min(*last))));
            Some(add_up(increases)? / seconds(interval))
        };
        self.intervals().into_iter().map(rate).collect()
    }

    /// Returns the quotient of two increases in each interval, or `None` where the divisor did not increase.
    pub fn ratios(&self, dividend: &str, divisor: &str) -> Vec<Option<f64>> {
        self.rates(dividend).into_iter().zip(self.rates(divisor)).map(|(a, b)| ratio(a, b)).collect()
    }

    /// Returns [`BrokerMetrics::busy_ratio`] for each interval.
    pub fn busy_ratios(&self, shard: Option<usize>) -> Vec<Option<f64>> {
        let [busy, total] = time_selectors(shard);
        self.ratios(&busy, &total)
    }

    /// Returns the observations of a histogram in each interval.
    pub fn distributions(&self, selector: &str) -> Vec<Distribution> {
        let histories: Vec<_> = self.histories().map(|(it, last)| (it, last, it.buckets(selector))).collect();
        let merge = |(start, end): Period| {
            let mut merged = Distribution::default();
            for (history, last, buckets) in &histories {
                merged.merge(observations(history, buckets, (start, end.min(*last))));
            }
            merged
        };
        self.intervals().into_iter().map(merge).collect()
    }

    /// Returns a sentence about the brokers that are missing from some or all intervals, if there are any.
    pub fn caveat(&self) -> Option<String> {
        let start_of = |broker: &BrokerMetrics| broker.history.span().map(|(start, _)| start);
        let earliest = self.brokers.iter().filter_map(start_of).min()?;
        let shown = self.intervals().first()?.0.max(earliest);
        let absent = |id: i32| {
            let history = self.ended.iter().find(|(other, _)| other.get() == id);
            match history.and_then(|(_, history)| history.span()).filter(|(_, end)| *end > shown) {
                Some((_, end)) => format!("broker {id} after {}", format::timestamp(end)),
                None => format!("broker {id}"),
            }
        };
        let late = self.brokers.iter().filter_map(|broker| match start_of(broker) {
            Some(start) if start <= shown + START_TOLERANCE_MS => None,
            Some(start) => Some(format!("broker {} before {}", broker.id, format::timestamp(start))),
            None => Some(absent(broker.id)),
        });
        let excluded: Vec<String> = self.missing.iter().map(|id| absent(id.get())).chain(late).collect();
        (!excluded.is_empty()).then(|| format!("The charts do not include {}.", format::list(&excluded)))
    }
}

/// Returns the selectors of the busy time and of the total time of one shard, or of all.
fn time_selectors(shard: Option<usize>) -> [String; 2] {
    match shard {
        Some(id) => {
            [format!("{SHARD_SECONDS}{{shard=\"{id}\",state=\"busy\"}}"), format!("{SHARD_SECONDS}{{shard=\"{id}\"}}")]
        }
        None => [format!("{SHARD_SECONDS}{{state=\"busy\"}}"), SHARD_SECONDS.to_owned()],
    }
}

fn step_ms(length_ms: i64) -> i64 {
    (length_ms / INTERVALS).max(millis(SAMPLING_INTERVAL))
}

fn distribution(brokers: &[BrokerMetrics], selector: &str, window: Duration) -> Distribution {
    let mut merged = Distribution::default();
    for BrokerMetrics { history, .. } in brokers {
        if let Some(period) = history.recent(window) {
            merged.merge(observations(history, &history.buckets(selector), period));
        }
    }
    merged
}

/// Returns the cumulative count of each bucket in a period, or nothing if the history does not cover it.
fn observations(history: &History, buckets: &[(f64, &[f64])], period: Period) -> Vec<(f64, f64)> {
    buckets.iter().filter_map(|(bound, counts)| Some((*bound, history.increase_of(counts, period)?))).collect()
}

/// Returns the sum, or `None` if there are no values.
fn add_up(values: impl Iterator<Item = f64>) -> Option<f64> {
    values.reduce(|sum, value| sum + value)
}

/// Divides two values, unless one is unknown or the divisor is zero.
pub fn ratio(dividend: Option<f64>, divisor: Option<f64>) -> Option<f64> {
    Some(dividend? / divisor.filter(|divisor| *divisor > 0.0)?)
}
