//! The sampled lag of all groups, and its charts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use sakia_admin::chart::{HistoryChart, Unit};
use sakia_admin::lag::Lag;
use sakia_io::Instant;

use super::lag::GroupLags;
use crate::chart::TimeRange;

/// The time between two samples, and between the values of a chart.
pub(crate) const LAG_INTERVAL: Duration = Duration::from_secs(15);

/// How long a sample is repeated while later ones are missing. Then the line has a gap.
const SAMPLE_LIFETIME: Duration = Duration::from_mins(1);

const RETENTION: Duration = Duration::from_mins(61);

/// The number of points of all groups, which take 32 MB. Beyond 2,000 groups, all histories become shorter.
const POINTS_MAX: usize = 500_000;

/// The age of the point with which the list of groups compares the lag.
const TREND_PERIOD: Duration = Duration::from_mins(5);

const EMPTY: &str = "This is not known yet, a partition lacks a valid committed offset, or the group has offsets in a \
                     topic that you may not describe.";

/// The history of each group. It outlasts the group by up to an hour, because its coordinator may only be down.
#[derive(Default)]
pub(crate) struct LagHistory(BTreeMap<String, GroupHistory>);

#[derive(Default)]
pub(crate) struct GroupHistory {
    /// The topics of the latest sample. They include those of all earlier points.
    topics: BTreeSet<String>,
    /// The lag in all topics, oldest first.
    points: VecDeque<Point>,
}

struct Point {
    time: Instant,
    records: Option<i64>,
    /// The offsets in the partitions without a committed offset.
    uncommitted: Option<i64>,
    millis: Option<i64>,
}

impl LagHistory {
    pub(crate) fn record(&mut self, time: Instant, lags: &GroupLags) {
        for (id, topics) in lags.iter().filter(|(_, topics)| !topics.is_empty()) {
            let total: Lag = topics.iter().map(|(_, lag)| *lag).collect();
            // Without one of its partitions, a group would seem to have caught up.
            let records = total.records.exact();
            let group = self.0.entry(id.clone()).or_default();
            let names: BTreeSet<String> = topics.iter().map(|(name, _)| name.clone()).collect();
            // Earlier points would reveal the lag in a topic whose permission is no longer checked.
            if !group.topics.is_subset(&names) {
                group.points.clear();
            }
            group.topics = names;
            let millis = records.and(total.age_text()).and(total.millis.value);
            group.points.push_back(Point { time, records, uncommitted: total.uncommitted.exact(), millis });
        }
        let points_per_group = POINTS_MAX / self.0.len().max(1);
        self.0.retain(|_, group| {
            let expired = group.points.partition_point(|point| time - point.time > RETENTION);
            group.points.drain(..expired.max(group.points.len().saturating_sub(points_per_group)));
            !group.points.is_empty()
        });
    }

    /// Returns the history of a group. It covers all topics of the group, so `is_visible` must accept all of them.
    pub(crate) fn get(&self, group_id: &str, is_visible: impl Fn(&str) -> bool) -> Option<&GroupHistory> {
        self.0.get(group_id).filter(|group| group.topics.iter().all(|topic| is_visible(topic)))
    }
}

impl GroupHistory {
    /// Returns the lag in records five minutes ago.
    pub(crate) fn earlier_lag(&self, now: Instant) -> Option<i64> {
        self.sample_at(now, TREND_PERIOD)?.records
    }

    /// Returns the sample that was the latest one `age` ago.
    fn sample_at(&self, now: Instant, age: Duration) -> Option<&Point> {
        let index = self.points.partition_point(|point| now - point.time >= age).checked_sub(1)?;
        self.points.get(index).filter(|point| now - point.time < age + SAMPLE_LIFETIME)
    }
}

/// Returns the charts of the lag in records and in time. `now_ms` is the wall clock time at `now`.
pub(crate) fn lag_charts(
    group: Option<&GroupHistory>,
    range: TimeRange,
    now: Instant,
    now_ms: i64,
) -> [HistoryChart; 2] {
    let ages = (0..).map(|step| LAG_INTERVAL * step).take_while(|age| *age < range.length());
    let mut ages: Vec<Duration> = ages.collect();
    ages.reverse();
    let values = |value: fn(&Point) -> Option<f64>| -> Vec<Option<f64>> {
        ages.iter().map(|age| value(group?.sample_at(now, *age)?)).collect()
    };
    let chart = |title, unit| {
        let times = ages.iter().map(|age| now_ms - i64::try_from(age.as_millis()).unwrap_or(0));
        HistoryChart::at_times(title, unit, times.collect(), EMPTY)
    };
    let mut offsets = chart("Lag", Unit::Count).line("Offsets", values(|point| Some(point.records? as f64)));
    let uncommitted = values(|point| Some(point.uncommitted? as f64));
    if uncommitted.iter().any(|offsets| *offsets > Some(0.0)) {
        offsets = offsets.line("Without a committed offset", uncommitted);
    }
    [offsets, chart("Time lag", Unit::Seconds).line("Oldest record", values(|point| Some(point.millis? as f64 / 1e3)))]
}

#[cfg(test)]
mod tests {
    use sakia_admin::replicas::Total;

    use super::*;

    fn at(sample: i64) -> Instant {
        Instant::from_duration(Duration::from_secs(15 * sample.unsigned_abs()))
    }

    /// Adds a sample in which each group has this lag in each of two topics.
    fn record(history: &mut LagHistory, groups: usize, lag: i64) {
        let total = Total { value: Some(lag), is_partial: false };
        let topics = || {
            ["a", "b"].map(|name| (name.to_owned(), Lag { records: total, millis: total, ..Lag::default() })).to_vec()
        };
        history.record(at(lag), &(0..groups).map(|id| (id.to_string(), topics())).collect());
    }

    #[test]
    fn history_covers_an_hour_and_is_withheld_unless_all_topics_are_visible() {
        let mut history = LagHistory::default();
        (0..=300).for_each(|lag| record(&mut history, 1, lag));
        let group = history.get("0", |_| true).unwrap();
        let lag_at = |now, age| group.sample_at(at(now), Duration::from_mins(age)).and_then(|point| point.records);
        assert_eq!(
            [lag_at(300, 60), lag_at(300, 62), lag_at(303, 0), lag_at(304, 0)],
            [Some(120), None, Some(600), None]
        );
        assert_eq!(group.earlier_lag(at(300)), Some(560));
        assert!(history.get("0", |topic| topic == "b").is_none());

        history.record(at(301), &[("0".to_owned(), vec![("b".to_owned(), Lag::default())])].into());
        assert_eq!(history.get("0", |topic| topic == "b").unwrap().points.len(), 1, "the lag in `a` is forgotten");
    }

    #[test]
    fn many_groups_shorten_the_histories_and_deleted_ones_are_forgotten() {
        let mut history = LagHistory::default();
        (0..100).for_each(|lag| record(&mut history, 2, lag));
        record(&mut history, 10_000, 100);
        assert_eq!(history.0["0"].points.len(), 50);
        record(&mut history, 1, 400);
        assert_eq!(history.0.len(), 1);
    }
}
