//! The last hour of a few cumulative totals of one broker, between whose points values are interpolated.
//!
//! The totals add up the increase of each of the broker's series. They therefore never decrease, neither when the
//! broker restarts nor when it removes the series of a topic.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_metrics::{Sample, samples};

/// The time between two points.
pub const SAMPLING_INTERVAL: Duration = Duration::from_secs(5);

/// The number of points, which covers 65 minutes. The oldest is dropped.
const POINTS_MAX: usize = 780;

/// The number of series, which suffices for 200 shards. Further series are not recorded.
const SERIES_MAX: usize = 1_024;

pub const START_TIME: &str = "process_start_time_seconds";

/// Each total, with the family that it adds up and the labels that it keeps. As in Prometheus's recording rules, a
/// name begins with the level of aggregation.
const SOURCES: &[(&str, &str, &[&str])] = &[
    ("broker:bytes_in", "kafka_server_brokertopicmetrics_bytesin_total", &[]),
    ("broker:bytes_out", "kafka_server_brokertopicmetrics_bytesout_total", &[]),
    ("broker:records_in", "kafka_server_brokertopicmetrics_messagesin_total", &[]),
    ("broker:produce_seconds", "kafka_network_requestmetrics_totaltime_seconds_bucket", &["le"]),
    ("broker:wal_put_seconds", "kafka_server_remote_wal_put_seconds_bucket", &["le"]),
    ("broker:wal_get_seconds", "kafka_server_remote_wal_get_seconds_bucket", &["le"]),
    ("broker:wal_puts", "kafka_server_remote_wal_put_requests_total", &["status"]),
    ("broker:wal_gets", "kafka_server_remote_wal_get_requests_total", &["status"]),
    ("broker:wal_hedges", "sakia_wal_hedged_requests_total", &[]),
    ("broker:wal_objects", "sakia_wal_objects_total", &[]),
    ("broker:wal_object_bytes", "sakia_wal_object_bytes_total", &[]),
    ("broker:wal_object_sizes", "sakia_wal_object_size_bytes_bucket", &["le"]),
    ("broker:cost_dollars", "sakia_cost_dollars_total", &["cause"]),
    ("broker:cost_avoided_dollars", "sakia_cost_avoided_dollars_total", &[]),
    ("broker:cost_wal_dollars", "sakia_cost_wal_dollars_total", &[]),
    ("shard:seconds", "sakia_shard_time_seconds_total", &["shard", "state"]),
    ("shard:received_bytes", "sakia_shard_received_bytes_total", &["shard"]),
    ("shard:sent_bytes", "sakia_shard_sent_bytes_total", &["shard"]),
];

/// The cumulative totals of one broker.
///
/// A selector is the name of a series with any of its labels, as in `shard:seconds{state="busy"}`. It is the sum of
/// all series that match. A counter that has no series yet is zero.
#[derive(Clone, Default)]
pub struct History {
    /// The times of the points, in ascending order.
    times: Vec<i64>,
    /// One value for each time.
    series: BTreeMap<SeriesName, Vec<f64>>,
    /// The latest value of each source series, by a hash of its name and labels. Each topic has three series.
    latest: BTreeMap<u64, f64>,
    /// The start time of the broker's process. When it changes, the broker's counters have restarted from zero.
    start_time: Option<f64>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SeriesName {
    name: String,
    labels: Vec<(String, String)>,
}

impl SeriesName {
    fn parse(text: &str) -> Option<Self> {
        let line = format!("{text} 0");
        let Sample { family, labels, .. } = samples(&line).next()?;
        let labels = labels.into_iter().map(|(label, value)| (label.to_owned(), value.into_owned())).collect();
        Some(Self { name: family.to_owned(), labels })
    }

    /// Returns the total to which a broker's series contributes. Only the traffic of clients' topics and the latency
    /// of their produce requests count.
    fn of(sample: &Sample<'_>) -> Option<Self> {
        let (name, _, kept) = SOURCES.iter().find(|(_, family, _)| *family == sample.family)?;
        let labels = kept.iter().map(|label| ((*label).to_owned(), sample.label(label).to_owned())).collect();
        let is_counted = !is_internal(sample.label("topic")) && matches!(sample.label("request"), "" | "Produce");
        is_counted.then(|| Self { name: (*name).to_owned(), labels })
    }
}

/// A period between two times.
pub type Period = (i64, i64);

impl History {
    /// Returns the prefixes of the families that [`Self::record`] needs.
    pub fn metric_prefixes() -> Vec<&'static str> {
        SOURCES.iter().map(|(_, family, _)| family.trim_end_matches("_bucket")).chain([START_TIME]).collect()
    }

    /// Adds a point from a broker's page. `time_ms` must come from a monotonic clock.
    pub fn record(&mut self, time_ms: i64, page: &str) {
        let mut previous = std::mem::take(&mut self.latest);
        if let Some(start) = super::family_samples(page, START_TIME).next()
            && self.start_time.replace(start.value) != Some(start.value)
        {
            previous.clear();
        }
        let points = self.times.len();
        self.times.push(time_ms);
        for values in self.series.values_mut() {
            values.push(values[points - 1]);
        }
        for sample in samples(page) {
            let Some(name) = SeriesName::of(&sample) else { continue };
            let series = BuildHasherDefault::<DefaultHasher>::new().hash_one((sample.family, &sample.labels));
            let earlier = previous.get(&series).filter(|earlier| **earlier <= sample.value);
            if self.series.len() < SERIES_MAX || self.series.contains_key(&name) {
                let values = self.series.entry(name).or_insert_with(|| vec![0.0; points + 1]);
                values[points] += sample.value - earlier.unwrap_or(&0.0);
            }
            self.latest.insert(series, sample.value);
        }
        if self.times.len() > POINTS_MAX {
            self.times.remove(0);
            for values in self.series.values_mut() {
                values.remove(0);
            }
        }
    }

    /// Returns a history with a point every [`SAMPLING_INTERVAL`] until `end_ms`.
    #[cfg(test)]
    pub(crate) fn of_totals(end_ms: i64, series: &[(&str, &[f64])]) -> Self {
        let points = i64::try_from(series[0].1.len()).unwrap();
        Self {
            times: (0..points).rev().map(|point| end_ms - point * millis(SAMPLING_INTERVAL)).collect(),
            series: series.iter().map(|(name, values)| (SeriesName::parse(name).unwrap(), values.to_vec())).collect(),
            ..Self::default()
        }
    }

    /// Returns the times of the first and the last point.
    pub fn span(&self) -> Option<Period> {
        Some((*self.times.first()?, *self.times.last()?))
    }

    /// Returns the last `window` of the history, or all of it if it is shorter, or `None` without two points.
    pub(super) fn recent(&self, window: Duration) -> Option<Period> {
        let (first, last) = self.span()?;
        let start = last.saturating_sub(millis(window)).max(first);
        (start < last).then_some((start, last))
    }

    /// Returns the increase of a total in the last `window`, or since the first point if that is later.
    pub fn increase(&self, selector: &str, window: Duration) -> Option<f64> {
        self.increase_of(&self.totals(selector), self.recent(window)?)
    }

    /// Returns the increase per second in the same period as [`Self::increase`].
    pub fn rate(&self, selector: &str, window: Duration) -> Option<f64> {
        Some(self.increase(selector, window)? / seconds(self.recent(window)?))
    }

    fn matching(&self, selector: &str) -> impl Iterator<Item = (&SeriesName, &Vec<f64>)> + use<'_> {
        let wanted = SeriesName::parse(selector);
        self.series.iter().filter(move |(series, _)| {
            wanted.as_ref().is_some_and(|wanted| {
                wanted.name == series.name && wanted.labels.iter().all(|label| series.labels.contains(label))
            })
        })
    }

    /// Returns the total at each point.
    pub(super) fn totals(&self, selector: &str) -> Vec<f64> {
        let mut totals = vec![0.0; self.times.len()];
        for (_, values) in self.matching(selector) {
            totals.iter_mut().zip(values).for_each(|(total, value)| *total += value);
        }
        totals
    }

    /// Returns the upper bound of each bucket of a histogram, with its cumulative count at each point.
    pub(super) fn buckets(&self, selector: &str) -> Vec<(f64, &[f64])> {
        let bound = |series: &SeriesName| series.labels.iter().find(|(label, _)| label == "le")?.1.parse::<f64>().ok();
        let buckets = self.matching(selector).filter_map(|(series, values)| Some((bound(series)?, values.as_slice())));
        let mut buckets: Vec<_> = buckets.collect();
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        buckets
    }

    /// Returns the increase of `totals` in a period, or `None` unless the history covers all of it.
    pub(super) fn increase_of(&self, totals: &[f64], (start, end): Period) -> Option<f64> {
        Some((self.value_at(totals, end)? - self.value_at(totals, start)?).max(0.0))
    }

    fn value_at(&self, totals: &[f64], time: i64) -> Option<f64> {
        let next = self.times.partition_point(|point| *point < time);
        if *self.times.get(next)? == time {
            return Some(totals[next]);
        }
        let before = next.checked_sub(1)?;
        let fraction = seconds((self.times[before], time)) / seconds((self.times[before], self.times[next]));
        Some(totals[before] + (totals[next] - totals[before]) * fraction)
    }
}

pub(super) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

pub(super) fn seconds((start, end): Period) -> f64 {
    Duration::from_millis(end.abs_diff(start)).as_secs_f64()
}
