//! Publishes the lag of the groups that a shard coordinates.
//!
//! The shard periodically sends its groups' committed offsets to the partitions' leaders in DescribeLag requests. The
//! lag therefore does not depend on the consumers, and keeps rising after they have died. An offset that several groups
//! have committed is sent once, and a shard without offsets sends nothing.
//!
//! The offsets of a share group are its start offsets, which the shard first reads from the share coordinators.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{maybe_yield, now, sleep};
use sakia_metrics::{Description, Gauges, Unit, declare_metrics, distinct_label_value, metric};
use sakia_protocol::ids::{PartitionIndex, TopicId, TopicIdPartition};
use sakia_protocol::messages::describe_lag::OffsetLag;

use super::group::GroupRuntime;
use super::lag_client::{LagClient, Position, offsets_behind};
use super::lag_rates::CommitRates;
use super::step::OperationCost;
use crate::metrics::{summed_over_shards, to_gauge_value};
use crate::pacing::pace;
use crate::partition::lag::UNDATED_OFFSETS_MAX;

/// How often the committed offsets are read, which involves no leader.
const READ_INTERVAL: Duration = Duration::from_secs(10);

/// The leaders are asked after this many reads.
const READS_PER_SAMPLE: u64 = 3;

/// The number of pairs of a group and a topic that a shard publishes. It omits those that are the least behind.
/// `sakia_group_lag_omitted_series` counts them.
pub const LAG_SERIES_MAX: usize = 1_000;

/// The number of committed offsets that a shard samples, which bounds its memory and its traffic. It omits the pairs
/// of a group and a topic that come after them, in the order of the offsets topic's partitions and of the group IDs.
/// `sakia_group_lag_omitted_series` counts them.
const SAMPLED_OFFSETS_MAX: usize = 50_000;

/// The number of distinct high watermarks that are kept per partition. They cover at least eight minutes.
const HIGH_WATERMARKS_MAX: usize = 17;

const fn per_group_and_topic(name: &'static str) -> Description {
    metric(name).labels(&["group", "topic"]).series_max(usize::MAX)
}

declare_metrics! {
    /// The lag of the groups that this broker coordinates.
    #[derive(Clone)]
    pub struct GroupLagMetrics {
        /// Offsets between a group's committed offsets and the high watermarks, summed over the topic's partitions.
        /// Transaction markers count as well. For a share group, these are the offsets that are not complete. The
        /// group's coordinator measures it every 30 seconds.
        offsets: Gauges = per_group_and_topic("sakia_group_lag_offsets"),
        /// The age of the oldest record of the topic that the group has not committed, by the record's timestamp.
        age: Gauges = per_group_and_topic("sakia_group_lag_seconds").unit(Unit::Thousandth),
        /// Offsets in the topic's partitions in which the group has committed nothing, or an offset beyond the end.
        /// They are not part of `sakia_group_lag_offsets`, because `auto.offset.reset` decides whether the group will
        /// consume them.
        uncommitted: Gauges = per_group_and_topic("sakia_group_lag_uncommitted_offsets"),
        /// Offsets by which the group has advanced per second in the last 30 seconds, by its commits.
        consume_rate: Gauges = per_group_and_topic("sakia_group_lag_consumed_offsets_per_second").unit(Unit::Thousandth),
        /// Pairs of a group and a topic that have no lag series, because 1,000 others on their shard are further
        /// behind, or because the shard has more than 50,000 committed offsets.
        omitted: Gauges = summed_over_shards("sakia_group_lag_omitted_series"),
    }
}

/// A group ID and a topic name.
pub(super) type GroupTopic = [String; 2];

/// The offsets that a group has committed in one topic.
pub(super) struct TopicOffsets {
    names: GroupTopic,
    pub(super) partitions: Vec<(PartitionIndex, i64)>,
    /// The records above these offsets that a share group has completed.
    pub(super) completed: i64,
}

/// The numbers of offsets in the logs of a topic. Those in which all groups have an offset count as empty.
struct LogSizes {
    by_partition: Vec<i64>,
    total: i64,
}

impl LogSizes {
    /// Returns the number of offsets in the partitions that `offsets` lacks.
    fn outside(&self, offsets: &TopicOffsets) -> i64 {
        let inside = offsets.partitions.iter().filter_map(|(partition, _)| self.by_partition.get(partition.index()));
        self.total - inside.sum::<i64>()
    }
}

/// The order is that of urgency: by age, and then by the number of offsets.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Lag {
    age_ms: i64,
    offsets: i64,
}

impl Lag {
    /// Combines the partitions of a topic whose lag is known. Returns `None` if there are none.
    fn total(partitions: impl Iterator<Item = Self>) -> Option<Self> {
        partitions.reduce(|a, b| Self { age_ms: a.age_ms.max(b.age_ms), offsets: a.offsets.saturating_add(b.offsets) })
    }
}

/// What is known about one position.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Sample {
    lag: Lag,
    /// If it is false, the age is only a lower bound, such as the time for which the monitor has seen the record wait.
    is_age_known: bool,
    /// Whether retention has deleted the record at the position.
    is_deleted: bool,
    /// The number of offsets in the log if the position is beyond its end, and otherwise 0.
    out_of_range: i64,
}

impl Sample {
    /// Returns whether the age can be extrapolated, so that the leader need not look up the same record again.
    fn is_dated(&self) -> bool {
        self.is_age_known && self.lag.age_ms > 0 && !self.is_deleted
    }

    /// Returns the sample as it is `elapsed_ms` later, if the leader has not responded.
    fn extrapolate(mut self, elapsed_ms: i64) -> Self {
        if self.lag.age_ms > 0 || (!self.is_age_known && self.lag.offsets > UNDATED_OFFSETS_MAX) {
            self.lag.age_ms = self.lag.age_ms.saturating_add(elapsed_ms);
        }
        self
    }

    /// Returns the sample that follows this one. Offsets that retention has deleted do not count.
    ///
    /// A record's timestamp can be much older than its append. The age is therefore at most `since_append_ms`, and it
    /// does not rise faster than time passes.
    fn update(self, committed: i64, described: &OffsetLag, elapsed_ms: i64, since_append_ms: Option<i64>) -> Self {
        let offsets = offsets_behind(committed, described);
        let (age_ms, is_age_known) = if offsets == 0 {
            (0, true)
        } else if described.lag_ms < 0 || described.is_lag_ms_lower_bound {
            (self.extrapolate(elapsed_ms).lag.age_ms.max(described.lag_ms), self.is_age_known && self.lag.age_ms > 0)
        } else if self.is_age_known {
            (described.lag_ms.min(self.lag.age_ms.saturating_add(elapsed_ms)), true)
        } else {
            (described.lag_ms, true)
        };
        let age_ms = since_append_ms.map_or(age_ms, |limit| age_ms.min(limit));
        let is_deleted = committed < described.log_start_offset;
        let out_of_range = if committed > described.high_watermark { offsets_behind(0, described) } else { 0 };
        Self { lag: Lag { age_ms, offsets }, is_age_known, is_deleted, out_of_range }
    }
}

/// A partition's recent high watermarks, each with the time at which it was last seen, oldest first.
#[derive(Default)]
struct HighWatermarks(VecDeque<(i64, i64)>);

impl HighWatermarks {
    fn record(&mut self, high_watermark: i64, now_ms: i64) {
        self.0.retain(|(earlier, _)| *earlier < high_watermark);
        if self.0.len() == HIGH_WATERMARKS_MAX {
            self.0.pop_front();
        }
        self.0.reserve_exact(1);
        self.0.push_back((high_watermark, now_ms));
    }

    /// Returns the time since `offset` was last seen at or beyond the high watermark.
    fn since_append_ms(&self, offset: i64, now_ms: i64) -> Option<i64> {
        self.0.iter().rfind(|(high_watermark, _)| *high_watermark <= offset).map(|(_, seen_ms)| now_ms - seen_ms)
    }
}

/// Measures and publishes the lag of one shard's groups.
pub struct GroupLagMonitor {
    groups: Rc<GroupRuntime>,
    leaders: Rc<LagClient>,
    metrics: GroupLagMetrics,
    /// At most [`SAMPLED_OFFSETS_MAX`] entries.
    samples: BTreeMap<Position, Sample>,
    /// The partitions of `samples`.
    high_watermarks: BTreeMap<TopicIdPartition, HighWatermarks>,
    /// The time of `samples`, by the monotonic clock.
    sampled_at_ms: i64,
    /// At most [`LAG_SERIES_MAX`] entries.
    published: BTreeSet<GroupTopic>,
    rates: CommitRates,
}

impl GroupLagMonitor {
    pub fn new(groups: Rc<GroupRuntime>, leaders: Rc<LagClient>, metrics: GroupLagMetrics) -> Self {
        Self {
            groups,
            leaders,
            rates: CommitRates::new(metrics.consume_rate.clone()),
            metrics,
            samples: BTreeMap::new(),
            high_watermarks: BTreeMap::new(),
            sampled_at_ms: 0,
            published: BTreeSet::new(),
        }
    }

    pub async fn run(mut self) {
        for reads in 1.. {
            sleep(READ_INTERVAL).await;
            let (topics, unsampled) = self.committed_offsets().await;
            let labelled = topics.iter().map(|(_, offsets)| (offsets.labels(), offsets));
            let has_space = topics.len() <= LAG_SERIES_MAX;
            self.rates.update(labelled, |names| has_space || self.published.contains(names)).await;
            if reads % READS_PER_SAMPLE == 0 {
                self.sample(&topics).await;
                self.publish(topics, unsampled).await;
            }
        }
    }

    /// Returns the committed offsets in the topics that exist, and the number of pairs beyond [`SAMPLED_OFFSETS_MAX`].
    async fn committed_offsets(&self) -> (Vec<(TopicId, TopicOffsets)>, usize) {
        let mut topics = Vec::new();
        let mut budget = SAMPLED_OFFSETS_MAX;
        let mut omitted = 0;
        for key in self.groups.loaded_partitions() {
            let read = self.groups.read(&key, OperationCost::Scan, move |coordinator| {
                let offsets = coordinator.committed_offsets();
                let committed =
                    Snapshot::new(offsets.map(|(group, topic, index, it)| (group, topic, index, it.offset)), budget);
                let used: usize = committed.topics.iter().map(|topic| topic.partitions.len()).sum();
                let shared = coordinator.share_partitions().map(|(group, topic, index)| (group, topic, index, 0));
                [committed, Snapshot::new(shared, budget - used)]
            });
            let Some((_, snapshots)) = read.await else { continue };
            for (snapshot, is_share) in snapshots.into_iter().zip([false, true]) {
                omitted += snapshot.omitted;
                for (position, mut offsets) in snapshot.topics.into_iter().enumerate() {
                    budget -= offsets.partitions.len();
                    let [_, name] = &offsets.names;
                    if let Some(id) = self.groups.replicas.with_image(|image| Some(image.topic_named(name)?.id)) {
                        if is_share {
                            self.read_start_offsets(id, &mut offsets).await;
                        }
                        topics.push((id, offsets));
                    }
                    pace(position).await;
                }
            }
            maybe_yield().await;
        }
        (topics, omitted)
    }

    /// Gives the partitions of a share group their start offsets, and removes those that have none yet. If a share
    /// coordinator does not respond, it removes them all, because the sum of the others is not the group's lag.
    async fn read_start_offsets(&self, topic_id: TopicId, offsets: &mut TopicOffsets) {
        let keys: Vec<TopicIdPartition> = offsets.positions(topic_id).map(|(key, _)| key).collect();
        let reports = self.groups.host.share_state.describe(&offsets.names[0], &keys, &|| false).await;
        offsets.partitions.clear();
        let Ok(reports) = reports.into_iter().collect::<Result<Vec<_>, _>>() else { return };
        for (key, report) in keys.into_iter().zip(reports) {
            let Some(report) = report else { continue };
            offsets.partitions.extend(report.snapshot.state.start_offset.map(|start| (key.partition, start.get())));
            offsets.completed = offsets.completed.saturating_add(to_gauge_value(report.complete_count));
        }
    }

    /// Replaces the samples. A position whose leader does not respond keeps its previous one, which grows older.
    async fn sample(&mut self, topics: &[(TopicId, TopicOffsets)]) {
        let now_ms = to_gauge_value(now().as_duration().as_millis());
        let elapsed_ms = now_ms - std::mem::replace(&mut self.sampled_at_ms, now_ms);
        let queries = positions_of(topics).map(|position| self.query_for(position));
        let responses = self.leaders.query(queries).await;
        let mut samples = BTreeMap::new();
        let mut high_watermarks = BTreeMap::new();
        for (count, position) in positions_of(topics).enumerate() {
            pace(count).await;
            let (key, committed) = position;
            let history =
                high_watermarks.entry(key).or_insert_with(|| self.high_watermarks.remove(&key).unwrap_or_default());
            let previous = self.samples.get(&position).copied();
            let query = self.query_for(position);
            let sample = if let Some(described) = responses.get(&query) {
                history.record(described.high_watermark, now_ms);
                let lag_ms = if query == position { described.lag_ms } else { -1 };
                let described = OffsetLag { lag_ms, ..*described };
                let since_append_ms = history.since_append_ms(committed, now_ms);
                Some(previous.unwrap_or_default().update(committed, &described, elapsed_ms, since_append_ms))
            } else {
                previous.map(|previous| previous.extrapolate(elapsed_ms))
            };
            samples.extend(sample.map(|sample| (position, sample)));
        }
        self.samples = samples;
        self.high_watermarks = high_watermarks;
    }

    /// Returns what to ask the leader about a position. It describes an offset beyond the log's end without a read.
    fn query_for(&self, position: Position) -> Position {
        if self.samples.get(&position).is_some_and(Sample::is_dated) { (position.0, i64::MAX) } else { position }
    }

    fn partition_count(&self, topic_id: &TopicId) -> usize {
        self.groups.replicas.with_image(|image| image.topic(topic_id).map_or(0, |topic| topic.partitions.len()))
    }

    /// Returns the sizes of the partitions in which a group lacks an offset, by topic. A topic is missing if a leader
    /// does not respond, or beyond a total of [`SAMPLED_OFFSETS_MAX`] partitions.
    async fn query_log_sizes(&self, topics: &[(TopicId, TopicOffsets)]) -> BTreeMap<TopicId, LogSizes> {
        // The number of groups with gaps in each topic, and how many of them have an offset in each partition.
        let mut commits: BTreeMap<TopicId, (usize, Vec<usize>)> = BTreeMap::new();
        let mut budget = SAMPLED_OFFSETS_MAX;
        for (position, (topic_id, offsets)) in topics.iter().enumerate() {
            pace(position).await;
            let count = self.partition_count(topic_id);
            if offsets.partitions.len() < count && (count <= budget || commits.contains_key(topic_id)) {
                let (groups, by_partition) = commits.entry(*topic_id).or_insert_with(|| {
                    budget -= count;
                    (0, vec![0; count])
                });
                *groups += 1;
                for (partition, _) in &offsets.partitions {
                    by_partition.get_mut(partition.index()).into_iter().for_each(|commits| *commits += 1);
                }
            }
        }
        let gaps = |(topic_id, (groups, by_partition)): (TopicId, (usize, Vec<usize>))| {
            let end = |partition| (TopicIdPartition { topic_id, partition: PartitionIndex::new(partition) }, i64::MAX);
            (topic_id, (0..).zip(by_partition).map(|(index, commits)| (commits < groups).then(|| end(index))).collect())
        };
        let ends: BTreeMap<TopicId, Vec<Option<Position>>> = commits.into_iter().map(gaps).collect();
        let responses = self.leaders.query(ends.values().flatten().flatten().copied()).await;
        let mut sizes = BTreeMap::new();
        for (topic_id, ends) in ends {
            let by_partition =
                ends.iter().map(|end| end.map_or(Some(0), |end| Some(offsets_behind(0, responses.get(&end)?))));
            if let Some(by_partition) = by_partition.collect::<Option<Vec<i64>>>() {
                sizes.insert(topic_id, LogSizes { total: by_partition.iter().sum(), by_partition });
            }
            maybe_yield().await;
        }
        sizes
    }

    /// Replaces the published series with those of the `topics` that are furthest behind.
    async fn publish(&mut self, topics: Vec<(TopicId, TopicOffsets)>, mut omitted: usize) {
        let log_sizes = self.query_log_sizes(&topics).await;
        let mut worst = BTreeSet::new();
        for (topic_id, offsets) in topics {
            let total = Lag::total(offsets.positions(topic_id).filter_map(|it| Some(self.samples.get(&it)?.lag)));
            let total = total.map(|lag| Lag { offsets: lag.offsets.saturating_sub(offsets.completed).max(0), ..lag });
            let uncommitted = if offsets.partitions.len() < self.partition_count(&topic_id) {
                log_sizes.get(&topic_id).map(|sizes| sizes.outside(&offsets))
            } else {
                Some(0)
            };
            let samples = || offsets.positions(topic_id).filter_map(|position| self.samples.get(&position));
            let uncommitted = uncommitted.map(|sum| samples().fold(sum, |sum, it| sum.saturating_add(it.out_of_range)));
            let lacks_age = samples().any(|sample| !sample.is_age_known && sample.lag.offsets > UNDATED_OFFSETS_MAX);
            worst.extend(total.map(|lag| (lag, lag.age_ms > 0 || !lacks_age, uncommitted, offsets.labels())));
            if worst.len() > LAG_SERIES_MAX {
                worst.pop_first();
                omitted += 1;
            }
            maybe_yield().await;
        }
        let current = worst.iter().map(|(.., names)| names.clone()).collect();
        let previous = std::mem::replace(&mut self.published, current);
        for names in previous.difference(&self.published) {
            self.metrics.offsets.remove(&labels(names));
            self.metrics.age.remove(&labels(names));
            self.metrics.uncommitted.remove(&labels(names));
            maybe_yield().await;
        }
        // No handles are kept, because the previous shard of a coordinator that has moved removes the same series.
        for (lag, has_age, uncommitted, names) in &worst {
            self.metrics.offsets.with(&labels(names)).set(lag.offsets);
            let age_ms = has_age.then_some(lag.age_ms);
            for (gauges, value) in [(&self.metrics.age, age_ms), (&self.metrics.uncommitted, *uncommitted)] {
                match value {
                    Some(value) => gauges.with(&labels(names)).set(value),
                    None => gauges.remove(&labels(names)),
                }
            }
            maybe_yield().await;
        }
        self.metrics.omitted.with(&[&self.groups.replicas.id.index().to_string()]).set(to_gauge_value(omitted));
    }
}

impl TopicOffsets {
    fn labels(&self) -> GroupTopic {
        let [group, topic] = &self.names;
        [distinct_label_value(group), topic.clone()]
    }

    fn positions(&self, topic_id: TopicId) -> impl Iterator<Item = Position> {
        self.partitions.iter().map(move |&(partition, offset)| (TopicIdPartition { topic_id, partition }, offset))
    }
}

pub(super) fn labels(names: &GroupTopic) -> [&str; 2] {
    names.each_ref().map(String::as_str)
}

fn positions_of(topics: &[(TopicId, TopicOffsets)]) -> impl Iterator<Item = Position> {
    topics.iter().flat_map(|(topic_id, offsets)| offsets.positions(*topic_id))
}

/// The committed offsets in one partition of the offsets topic.
struct Snapshot {
    topics: Vec<TopicOffsets>,
    /// The number of pairs of a group and a topic that did not fit.
    omitted: usize,
}

impl Snapshot {
    /// Takes whole pairs from `offsets`, which are ordered by group and topic, up to a total of `offsets_max` offsets.
    fn new<'a>(offsets: impl Iterator<Item = (&'a str, &'a str, i32, i64)>, offsets_max: usize) -> Self {
        let mut topics = Vec::<TopicOffsets>::new();
        let mut pairs = 0;
        let mut last_names = None;
        // A client commits a negative offset to say that it has none.
        let valid = offsets.filter_map(|(group, topic, index, offset)| {
            Some((group, topic, PartitionIndex::from_wire(index).filter(|_| offset >= 0)?, offset))
        });
        for (count, (group, topic, partition, offset)) in valid.enumerate() {
            let is_new = last_names.replace((group, topic)) != Some((group, topic));
            pairs += usize::from(is_new);
            if count < offsets_max {
                if is_new {
                    topics.push(TopicOffsets {
                        names: [group.to_owned(), topic.to_owned()],
                        partitions: Vec::new(),
                        completed: 0,
                    });
                }
                topics.last_mut().expect("the topic has been added").partitions.push((partition, offset));
            } else if count == offsets_max && !is_new {
                topics.pop();
            }
        }
        Self { omitted: pairs - topics.len(), topics }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL_MS: i64 = 30_000;
    const HOUR_MS: i64 = 3_600_000;

    /// Returns the sample after `previous` in a log with the offsets 40 to 99.
    fn next(previous: Sample, committed: i64, lag_ms: i64) -> Sample {
        previous.update(
            committed,
            &OffsetLag { high_watermark: 100, log_start_offset: 40, lag_ms, ..Default::default() },
            INTERVAL_MS,
            None,
        )
    }

    #[test]
    fn only_offsets_that_are_in_the_log_count() {
        let lags = [0, 70, 100, i64::MAX].map(|committed| next(Sample::default(), committed, -1).lag);
        assert_eq!(lags, [60, 30, 0, 0].map(|offsets| Lag { age_ms: 0, offsets }));
    }

    #[test]
    fn whole_log_may_be_waiting_for_an_offset_beyond_its_end() {
        assert_eq!([70, 100, 101].map(|committed| next(Sample::default(), committed, -1).out_of_range), [0, 0, 60]);
    }

    #[test]
    fn unknown_age_rises_unless_the_only_offset_may_be_a_marker() {
        let age = |offsets: i64, ms| next(next(Sample::default(), 100 - offsets, ms), 100 - offsets, -1).lag.age_ms;
        assert_eq!([age(2, -1), age(1, 700), age(1, -1), age(2, 0)], [30_000, 30_700, 0, 0]);
    }

    #[test]
    fn age_is_looked_up_until_it_is_known_and_again_once_the_record_is_deleted() {
        let guessed = next(next(Sample::default(), 50, -1), 50, -1);
        let known = next(guessed, 50, HOUR_MS);
        assert_eq!(known.lag.age_ms, HOUR_MS);
        let samples = [guessed, known, next(known, 50, -1), next(Sample::default(), 39, HOUR_MS)];
        assert_eq!(samples.map(|sample| sample.is_dated()), [false, true, true, false]);
    }

    #[test]
    fn old_timestamps_count_only_from_the_append() {
        let mut history = HighWatermarks::default();
        for (high_watermark, now_ms) in [(50, 0), (60, 10), (60, 20), (100, 30)] {
            history.record(high_watermark, now_ms);
        }
        let described = OffsetLag { high_watermark: 100, log_start_offset: 0, lag_ms: HOUR_MS, ..Default::default() };
        let age = |offset| Sample::default().update(offset, &described, 10, history.since_append_ms(offset, 30));
        assert_eq!([49, 50, 60, 99].map(|offset| age(offset).lag.age_ms), [HOUR_MS, 30, 10, 10]);
        assert_eq!(next(age(60), 60, HOUR_MS).lag.age_ms, 10 + INTERVAL_MS);
        (101..200).for_each(|high_watermark| history.record(high_watermark, high_watermark));
        assert_eq!(history.0.len(), HIGH_WATERMARKS_MAX);
    }

    #[test]
    fn total_needs_a_known_partition() {
        let lag = |age_ms, offsets| Lag { age_ms, offsets };
        assert_eq!(Lag::total([lag(10, 1), lag(30, 2)].into_iter()), Some(lag(30, 3)));
        assert_eq!(Lag::total(std::iter::empty()), None);
    }

    #[test]
    fn pairs_beyond_the_bound_are_omitted_whole() {
        let offsets = [("a", "t", 0, 5), ("a", "u", 0, -1), ("b", "t", 0, 5), ("b", "t", 1, 5), ("c", "t", 0, 5)];
        let counts = [0, 1, 2, 3, 4].map(|offsets_max| {
            let snapshot = Snapshot::new(offsets.into_iter(), offsets_max);
            (snapshot.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>(), snapshot.omitted)
        });
        assert_eq!(counts, [(0, 3), (1, 2), (1, 2), (3, 1), (4, 0)]);
    }
}
