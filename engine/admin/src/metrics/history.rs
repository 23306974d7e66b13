//! The history of one broker: cumulative totals at a few times, between which values are interpolated.
//!
//! A history begins with the broker's process, so it contains no counter reset. Times are in milliseconds on the clock
//! of this node, which makes the histories of brokers with different clocks comparable.

use std::time::Duration;

use sakia_metrics::{Sample, samples};
use sakia_protocol::messages::describe_metrics::DescribeMetricsResponse;

/// The cumulative totals of one broker.
///
/// A selector is the name of a series with any of its labels, as in `shard:seconds{state="busy"}`. It is the sum of
/// all series that match. A counter that has no series yet is zero.
#[derive(Default)]
pub struct History {
    /// The times of the points, in ascending order.
    times: Vec<i64>,
    series: Vec<Series>,
}

struct Series {
    name: String,
    labels: Vec<(String, String)>,
    /// One value for each time.
    values: Vec<f64>,
}

impl Series {
    fn parse(text: &str, values: Vec<f64>) -> Option<Self> {
        let line = format!("{text} 0");
        let Sample { family, labels, .. } = samples(&line).next()?;
        let labels = labels.into_iter().map(|(label, value)| (label.to_owned(), value.into_owned())).collect();
        Some(Self { name: family.to_owned(), labels, values })
    }
}

/// A period between two times.
pub(super) type Period = (i64, i64);

impl History {
    /// Takes the history out of a response that has arrived at `now_ms`.
    pub(super) fn new(response: DescribeMetricsResponse, now_ms: i64) -> Self {
        let offset = now_ms.saturating_sub(response.timestamp_ms);
        let times: Vec<i64> = response.history_timestamps_ms.iter().map(|time| time.saturating_add(offset)).collect();
        let complete = response.history.into_iter().filter(|series| series.values.len() == times.len());
        let series = complete.filter_map(|series| Series::parse(&series.name, series.values)).collect();
        Self { times, series }
    }

    /// Returns the times of the first and the last point.
    pub(super) fn span(&self) -> Option<Period> {
        Some((*self.times.first()?, *self.times.last()?))
    }

    /// Returns the last `window` of the history, or all of it if it is shorter, or `None` without two points.
    pub(super) fn recent(&self, window: Duration) -> Option<Period> {
        let (first, last) = self.span()?;
        let start = last.saturating_sub(millis(window)).max(first);
        (start < last).then_some((start, last))
    }

    /// Returns the increase of a total in the last `window`, or since the start of the broker if that is later.
    pub fn increase(&self, selector: &str, window: Duration) -> Option<f64> {
        self.increase_of(&self.totals(selector), self.recent(window)?)
    }

    /// Returns the increase per second in the same period as [`Self::increase`].
    pub fn rate(&self, selector: &str, window: Duration) -> Option<f64> {
        Some(self.increase(selector, window)? / seconds(self.recent(window)?))
    }

    fn matching(&self, selector: &str) -> impl Iterator<Item = &Series> + use<'_> {
        let wanted = Series::parse(selector, Vec::new());
        self.series.iter().filter(move |series| {
            wanted.as_ref().is_some_and(|wanted| {
                wanted.name == series.name && wanted.labels.iter().all(|label| series.labels.contains(label))
            })
        })
    }

    /// Returns the total at each point.
    pub(super) fn totals(&self, selector: &str) -> Vec<f64> {
        let mut totals = vec![0.0; self.times.len()];
        for series in self.matching(selector) {
            totals.iter_mut().zip(&series.values).for_each(|(total, value)| *total += value);
        }
        totals
    }

    /// Returns the upper bound of each bucket of a histogram, with its cumulative count at each point.
    pub(super) fn buckets(&self, selector: &str) -> Vec<(f64, &[f64])> {
        let bound = |series: &Series| series.labels.iter().find(|(label, _)| label == "le")?.1.parse::<f64>().ok();
        self.matching(selector).filter_map(|series| Some((bound(series)?, series.values.as_slice()))).collect()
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
