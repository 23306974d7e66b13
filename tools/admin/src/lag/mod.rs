//! The committed offsets of groups, and their lag in records and in time.
//!
//! A group's lag in a partition without a committed offset is unknown, because `auto.offset.reset` decides where its
//! consumers begin. The same holds for an offset beyond the end of the log. The offsets of such partitions are counted
//! separately, and make the lag a range.
//!
//! [`GroupReport`] explains the lag of one group, with the rates and the throttling in its [`Activity`].

mod activity;
mod report;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sakia_protocol::client::GroupDescription;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, DescribeLagResponse, LagOffset};
use sakia_protocol::messages::describe_share_group_offsets::DescribedGroup;
use sakia_protocol::messages::offset_fetch::OffsetFetchResponseGroup;
use serde::Serialize;

pub use self::activity::{ACTIVITY_METRICS, Activity};
pub use self::report::{GroupReport, PartitionLag, TopicLag, Trend};
use crate::format;
use crate::metadata::{ClusterMetadata, TopicMetadata};
use crate::replicas::Total;

/// The number of offsets in one DescribeLag request, which is small enough for a shard to decode.
const OFFSETS_PER_REQUEST: usize = 2_000;

/// The lag in one or more partitions.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Lag {
    /// The number of offsets after the committed ones.
    pub records: Total,
    /// The number of offsets in the partitions without a valid committed offset.
    pub uncommitted: Total,
    /// The age of the oldest record that has not been consumed.
    pub millis: Total,
}

impl Lag {
    /// Returns the lag in partitions without a committed offset that have this many offsets.
    fn without_commits(offsets: Total) -> Self {
        let is_empty = offsets.exact() == Some(0);
        Self {
            uncommitted: offsets,
            millis: Total { value: is_empty.then_some(0), is_partial: !is_empty },
            ..Self::default()
        }
    }

    /// Returns the smallest possible lag, or `None` if nothing is known.
    pub fn min(self) -> Option<i64> {
        self.records.value.or(self.uncommitted.value.map(|_| 0))
    }

    /// Returns the largest possible lag, or `None` if a leader has not responded.
    pub fn max(self) -> Option<i64> {
        if self.records.is_partial || self.uncommitted.is_partial {
            return None;
        }
        Some(self.min()?.saturating_add(self.uncommitted.value.unwrap_or(0)))
    }

    /// Returns the lag if it is known exactly.
    pub fn exact(self) -> Option<i64> {
        self.max().filter(|max| Some(*max) == self.min())
    }

    /// Formats the lag as `5`, `0 to 827` or `≥ 5`. Returns `None` if it is unknown.
    pub fn to_text(self) -> Option<String> {
        let count = |offsets: i64| format::group_digits(&offsets.to_string());
        match (self.min()?, self.max()) {
            (min, Some(max)) if min == max => Some(count(min)),
            (min, Some(max)) => Some(format!("{} to {}", count(min), count(max))),
            (0, None) => None,
            (min, None) => Some(format!("≥ {}", count(min))),
        }
    }

    /// Formats the age, with `≥` if it is a lower bound. Returns `None` if it is unknown.
    pub fn age_text(self) -> Option<String> {
        let Total { value, is_partial } = self.millis;
        let millis = value.filter(|millis| *millis > 0 || !is_partial)?;
        let seconds = millis as f64 / 1e3;
        let text = match millis {
            0 => "0 s".to_owned(),
            ..1_000 => format::duration_seconds(seconds),
            _ => format::duration_seconds(seconds.round()),
        };
        Some(if is_partial { format!("≥ {text}") } else { text })
    }
}

/// Adds up the offsets, and takes the largest age.
impl FromIterator<Self> for Lag {
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        let combine = |a: Total, b: Total, operation: fn(i64, i64) -> i64| Total {
            value: a.value.into_iter().chain(b.value).reduce(operation),
            is_partial: a.is_partial || b.is_partial,
        };
        parts.into_iter().fold(Self::default(), |total, part| Self {
            records: combine(total.records, part.records, i64::saturating_add),
            uncommitted: combine(total.uncommitted, part.uncommitted, i64::saturating_add),
            millis: combine(total.millis, part.millis, i64::max),
        })
    }
}

/// Decodes a value of DescribeLag, which is negative if it is unknown.
fn from_wire(value: i64) -> Option<i64> {
    (value >= 0).then_some(value)
}

/// The offsets of a group in the topics that exist and that the user may describe, by topic name.
#[derive(Default)]
pub struct CommittedOffsets(pub BTreeMap<String, TopicOffsets>);

pub struct TopicOffsets {
    pub topic: Arc<TopicMetadata>,
    /// The committed offsets by partition index. There are none if the topic is only assigned to a member.
    pub partitions: BTreeMap<i32, i64>,
    /// The lags of a share group by partition index. It may have finished records above its offsets.
    pub share_lags: BTreeMap<i32, i64>,
}

impl TopicOffsets {
    /// Returns the indexes of all partitions of the topic.
    fn indexes(&self) -> impl Iterator<Item = i32> + use<> {
        (0..).take(self.topic.partitions.len())
    }

    fn is_complete(&self) -> bool {
        self.partitions.len() >= self.topic.partitions.len()
    }
}

impl CommittedOffsets {
    pub fn new(metadata: &ClusterMetadata, group: &OffsetFetchResponseGroup) -> Self {
        let mut offsets = Self::default();
        for topic in &group.topics {
            for partition in &topic.partitions {
                offsets.insert(metadata, &topic.name, partition.partition_index, partition.committed_offset, None);
            }
        }
        offsets
    }

    /// Returns the start offsets of a share group, or `None` if any of them has failed to be read.
    pub fn of_share_group(metadata: &ClusterMetadata, group: &DescribedGroup) -> Option<Self> {
        let mut offsets = Self::default();
        for topic in &group.topics {
            for it in &topic.partitions {
                offsets.insert(metadata, &topic.topic_name, it.partition_index, it.start_offset, from_wire(it.lag));
            }
        }
        let mut partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
        (group.error_code == 0 && partitions.all(|it| it.error_code == 0)).then_some(offsets)
    }

    /// Adds an offset, unless it is negative, which means that there is none.
    pub fn insert(&mut self, metadata: &ClusterMetadata, topic: &str, index: i32, offset: i64, share_lag: Option<i64>) {
        if offset >= 0
            && let Some(entry) = self.entry(metadata, topic)
        {
            entry.partitions.insert(index, offset);
            entry.share_lags.extend(share_lag.map(|lag| (index, lag)));
        }
    }

    /// Adds the topics that are assigned to the members of the group, even if it has committed nothing in them.
    pub fn add_assigned_topics(&mut self, metadata: &ClusterMetadata, group: &GroupDescription) {
        for (topic, indexes) in group.members.iter().flat_map(|member| member.assignment()) {
            if !indexes.is_empty() {
                self.entry(metadata, &topic);
            }
        }
    }

    fn entry(&mut self, metadata: &ClusterMetadata, name: &str) -> Option<&mut TopicOffsets> {
        if !self.0.contains_key(name) {
            let topic = metadata.topics.get(name)?.clone();
            self.0.insert(
                name.to_owned(),
                TopicOffsets { topic, partitions: BTreeMap::new(), share_lags: BTreeMap::new() },
            );
        }
        self.0.get_mut(name)
    }
}

/// A DescribeLag request for one leader.
pub struct LagQuery {
    pub leader: BrokerId,
    pub request: DescribeLagRequest,
    /// The topic of each offset in the request.
    topics: Vec<Arc<TopicMetadata>>,
}

/// Returns the queries about all partitions of the topics, ordered by leader. Offsets that groups share are asked for
/// once.
pub fn lag_queries<'a>(topics: impl IntoIterator<Item = &'a TopicOffsets>) -> Vec<LagQuery> {
    let mut by_leader = BTreeMap::<BrokerId, BTreeMap<(&str, i32, i64), _>>::new();
    let mut incomplete = BTreeSet::new();
    for offsets in topics {
        let topic = &offsets.topic;
        // A leader describes an offset beyond the end of its log without a read.
        let needs_ends = !offsets.is_complete() && incomplete.insert(&topic.name);
        let ends = offsets.indexes().take_while(|_| needs_ends).map(|index| (index, i64::MAX));
        for (index, offset) in offsets.partitions.iter().map(|(index, offset)| (*index, *offset)).chain(ends) {
            if let Some(leader) = topic.partition(index).and_then(|partition| partition.leader) {
                by_leader.entry(leader).or_default().insert((&topic.name, index, offset), topic);
            }
        }
    }
    let mut queries = Vec::new();
    for (leader, offsets) in by_leader {
        for chunk in Vec::from_iter(offsets).chunks(OFFSETS_PER_REQUEST) {
            let (offsets, topics) = chunk
                .iter()
                .map(|&((_, partition_index, offset), topic)| {
                    (LagOffset { topic_id: topic.id, partition_index, offset }, topic.clone())
                })
                .unzip();
            queries.push(LagQuery { leader, request: DescribeLagRequest { offsets, include_rates: true }, topics });
        }
    }
    queries
}

/// What the leader of a partition has said about its log.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct LogBounds {
    pub start: i64,
    /// The high watermark.
    pub end: i64,
    pub records_in_rate: Option<f64>,
}

impl LogBounds {
    fn len(self) -> i64 {
        lag(self.start, self.end)
    }
}

#[derive(Default)]
struct TopicLogs {
    partitions: BTreeMap<i32, LogBounds>,
    /// The sum of the lengths of `partitions`, so that a group with few offsets need not visit them all.
    len: i64,
    /// The age of the record at a partition index and an offset.
    ages: BTreeMap<(i32, i64), Total>,
}

/// What the leaders have responded, by topic name.
#[derive(Default)]
pub struct OffsetLags(BTreeMap<String, TopicLogs>);

impl OffsetLags {
    pub fn add(&mut self, query: &LagQuery, response: DescribeLagResponse) {
        for ((topic, asked), described) in query.topics.iter().zip(&query.request.offsets).zip(response.lags) {
            let Some(end) = from_wire(described.high_watermark) else { continue };
            let records_in_rate = Some(described.records_in_rate).filter(|rate| *rate >= 0.0);
            let bounds = LogBounds { start: described.log_start_offset, end, records_in_rate };
            let logs = self.insert(&topic.name, asked.partition_index, bounds);
            let age = from_wire(described.lag_ms);
            let age = Total { value: age, is_partial: age.is_none() || described.is_lag_ms_lower_bound };
            logs.ages.insert((asked.partition_index, asked.offset), age);
        }
    }

    /// Adds the offsets of a log whose leader was not asked for any ages.
    pub fn add_log(&mut self, topic: &str, index: i32, start: i64, end: i64) {
        self.insert(topic, index, LogBounds { start, end, records_in_rate: None });
    }

    fn insert(&mut self, topic: &str, index: i32, bounds: LogBounds) -> &mut TopicLogs {
        let logs = self.0.entry(topic.to_owned()).or_default();
        let replaced = logs.partitions.insert(index, bounds).map_or(0, LogBounds::len);
        logs.len = logs.len.saturating_add(bounds.len() - replaced);
        logs
    }

    /// Returns `None` if the leader has not described the partition.
    pub fn log(&self, topic: &str, index: i32) -> Option<LogBounds> {
        self.0.get(topic)?.partitions.get(&index).copied()
    }

    fn of_partition(&self, offsets: &TopicOffsets, index: i32) -> Lag {
        let log = self.log(&offsets.topic.name, index);
        let Some(&offset) = offsets.partitions.get(&index) else {
            return Lag::without_commits(Total::from_iter([log.map(LogBounds::len)]));
        };
        let share_lag = offsets.share_lags.get(&index).copied();
        if let Some(log) = log.filter(|log| offset > log.end && share_lag.is_none()) {
            return Lag::without_commits(Total::from_iter([Some(log.len())]));
        }
        let records = share_lag.or(log.map(|log| lag(offset, log.end)));
        let age = self.0.get(&offsets.topic.name).and_then(|logs| logs.ages.get(&(index, offset)));
        let millis = age.copied().unwrap_or(Total::from_iter([records.filter(|records| *records == 0)]));
        Lag { records: Total::from_iter([records]), uncommitted: Total::default(), millis }
    }

    pub fn of_topic(&self, offsets: &TopicOffsets) -> Lag {
        let committed = offsets.partitions.keys().map(|index| self.of_partition(offsets, *index));
        let others = (!offsets.is_complete()).then(|| Lag::without_commits(self.uncommitted_offsets(offsets)));
        committed.chain(others).collect()
    }

    /// Returns the number of offsets in the partitions that `offsets` lacks.
    fn uncommitted_offsets(&self, offsets: &TopicOffsets) -> Total {
        let Some(logs) = self.0.get(&offsets.topic.name) else { return Total::from_iter([None]) };
        let committed = || offsets.partitions.keys().filter_map(|index| logs.partitions.get(index));
        let described = logs.partitions.len() - committed().count();
        Total {
            value: Some(committed().fold(logs.len, |len, log| len.saturating_sub(log.len()))),
            is_partial: described + offsets.partitions.len() < offsets.topic.partitions.len(),
        }
    }
}

/// Returns the lag of one partition. A client may commit any offset, including one beyond the end of the log.
pub fn lag(committed: i64, high_watermark: i64) -> i64 {
    high_watermark.saturating_sub(committed).max(0)
}
