//! The sampled lag of the groups that a broker coordinates.
//!
//! The samples of one coordinator are immutable and are replaced as a whole, so that readers never hold up a shard. The
//! latest sample has one entry for each topic of a group, so the memory budget of the coordinators bounds it too.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sakia_admin::lag::Lag;
use sakia_io::Instant;
use sakia_protocol::ids::TopicIdPartition;
use sakia_protocol::messages::describe_group_lag::{GroupLag, LagPoint};

/// The number of points of a group, which covers an hour.
const GROUP_POINTS_MAX: usize = 241;

/// The number of points of all groups, which take 12 MB. Beyond 2,000 groups, all histories become shorter.
const POINTS_MAX: usize = 500_000;

/// The age of the point that a listing returns for comparison.
const TREND_PERIOD: Duration = Duration::from_mins(5);

/// The number of a group's topics that a response names.
const NAMED_TOPICS_MAX: usize = 2;

const UNKNOWN: i64 = -1;

/// The groups of one coordinator, by ID.
type Groups = BTreeMap<String, GroupSamples>;

/// The samples of each coordinator of a broker, by its partition of `__consumer_offsets`. All shards share it.
#[derive(Default)]
pub(in crate::api) struct LagHistory(Mutex<BTreeMap<TopicIdPartition, Arc<Groups>>>);

pub(super) struct GroupSamples {
    /// The latest lag in each topic, ordered by name.
    topics: Vec<(String, Lag)>,
    /// The lag in all topics, oldest first.
    points: Vec<Point>,
}

#[derive(Clone, Copy)]
struct Point {
    time: Instant,
    records: i64,
    millis: i64,
}

impl LagHistory {
    pub(super) fn samples(&self) -> Vec<Arc<Groups>> {
        self.lock().values().cloned().collect()
    }

    /// Adds a sample of all groups of a coordinator, and forgets its other groups. It copies their histories.
    pub(super) fn push(&self, key: TopicIdPartition, time: Instant, sample: Vec<(String, Vec<(String, Lag)>)>) {
        let previous = self.lock().get(&key).cloned().unwrap_or_default();
        let other_groups =
            self.lock().iter().filter(|(other, _)| **other != key).map(|(_, it)| it.len()).sum::<usize>();
        let retained = (POINTS_MAX / (other_groups + sample.len()).max(1)).min(GROUP_POINTS_MAX - 1);
        let groups = sample.into_iter().map(|(id, topics)| {
            let total: Lag = topics.iter().map(|(_, lag)| *lag).collect();
            // Without one of its partitions, a group would seem to have caught up.
            let records = total.records.exact().unwrap_or(UNKNOWN);
            let millis = if total.records.is_partial { UNKNOWN } else { total.millis.value.unwrap_or(UNKNOWN) };
            let earlier = previous.get(&id).map_or(&[][..], |group| &group.points[..]);
            let points =
                [&earlier[earlier.len().saturating_sub(retained)..], &[Point { time, records, millis }]].concat();
            (id, GroupSamples { topics, points })
        });
        let groups = Arc::new(groups.collect());
        self.lock().insert(key, groups);
    }

    /// Forgets the coordinators that `is_retained` does not select.
    pub(super) fn retain(&self, is_retained: impl Fn(&TopicIdPartition) -> bool) {
        self.lock().retain(|key, _| is_retained(key));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<TopicIdPartition, Arc<Groups>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GroupSamples {
    /// Describes the lag in the included topics, unless there are none. Earlier values cover all topics of the group,
    /// so they are returned only if all are included.
    pub(super) fn describe(
        &self,
        group_id: &str,
        is_included: impl Fn(&str) -> bool,
        wants_history: bool,
        now: Instant,
    ) -> Option<GroupLag> {
        let topics: Vec<_> = self.topics.iter().filter(|(name, _)| is_included(name)).collect();
        let lag: Lag = topics.iter().map(|(_, lag)| *lag).collect();
        let points = if topics.len() == self.topics.len() { &self.points[..] } else { &[] };
        let history = points.iter().filter(|_| wants_history).map(|point| LagPoint {
            age_ms: i64::try_from((now - point.time).as_millis()).unwrap_or(i64::MAX),
            lag: point.records,
            lag_ms: point.millis,
        });
        (!topics.is_empty()).then(|| GroupLag {
            group_id: group_id.to_owned(),
            first_topics: topics.iter().take(NAMED_TOPICS_MAX).map(|(name, _)| name.clone()).collect(),
            topic_count: i32::try_from(topics.len()).unwrap_or(i32::MAX),
            lag: lag.records.value.unwrap_or(UNKNOWN),
            lag_ms: lag.millis.value.unwrap_or(UNKNOWN),
            is_lag_partial: lag.records.is_partial,
            is_lag_ms_partial: lag.millis.is_partial,
            earlier_lag: points.iter().rfind(|point| now - point.time >= TREND_PERIOD).map_or(UNKNOWN, |it| it.records),
            history: history.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use sakia_admin::replicas::Total;
    use sakia_protocol::ids::{PartitionIndex, TopicId};

    use super::*;

    fn at(sample: i64) -> Instant {
        Instant::from_duration(Duration::from_secs(15 * sample.unsigned_abs()))
    }

    /// Adds a sample in which each group has this lag in each of two topics.
    fn push(history: &LagHistory, partition: i32, groups: usize, lag: i64) {
        let total = Total { value: Some(lag), is_partial: false };
        let topics = || ["a", "b"].map(|name| (name.to_owned(), Lag { records: total, millis: total })).to_vec();
        let key = TopicIdPartition { topic_id: TopicId::ZERO, partition: PartitionIndex::new(partition) };
        history.push(key, at(lag), (0..groups).map(|id| (id.to_string(), topics())).collect());
    }

    #[test]
    fn history_covers_an_hour_and_is_withheld_unless_all_topics_are_included() {
        let history = LagHistory::default();
        (0..=300).for_each(|lag| push(&history, 0, 1, lag));
        let samples = history.samples();
        let describe = |topics: &str| samples[0]["0"].describe("0", |name| topics.contains(name), true, at(300));
        let all = describe("ab").unwrap();
        assert_eq!((all.lag, all.lag_ms, all.earlier_lag), (600, 300, 560));
        assert_eq!(all.history[0], LagPoint { age_ms: 3_600_000, lag: 120, lag_ms: 60 });
        let part = describe("b").unwrap();
        assert_eq!((part.lag, part.earlier_lag, part.history.len()), (300, UNKNOWN, 0));
        assert_eq!((part.first_topics, describe("")), (vec!["b".to_owned()], None));
    }

    #[test]
    fn many_groups_shorten_the_histories_and_deleted_ones_are_forgotten() {
        let history = LagHistory::default();
        (0..100).for_each(|lag| push(&history, 0, 2, lag));
        push(&history, 1, 9_999, 100);
        push(&history, 0, 1, 100);
        assert_eq!(Vec::from_iter(history.samples()[0].values().map(|group| group.points.len())), [51]);
    }
}
