//! Explains the lag of one group by topic and by partition, for `sakia group describe` and the console.

use std::collections::BTreeMap;

use sakia_protocol::client::MemberDescription;
use serde::Serialize;

use super::{Activity, CommittedOffsets, Lag, LogBounds, OffsetLags, TopicOffsets};
use crate::format;

/// Rates that differ by less than this share are equal, because they are measured over different periods.
const RATE_TOLERANCE: f64 = 0.1;

/// A client that is muted for less of the time has only bursts that exceed its quota.
const THROTTLED_RATIO_MIN: f64 = 0.1;

/// How the lag in a topic develops.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Trend {
    CaughtUp,
    CatchingUp,
    /// The group consumes as fast as producers write, so its lag stays.
    KeepingPace,
    FallingBehind,
    /// The group has a lag, and its commits do not advance.
    Stopped,
    Unknown,
}

impl Trend {
    /// Compares the rates in offsets per second. Also returns the seconds until the group has caught up, if it does.
    pub(super) fn of(lag: Lag, produced: Option<f64>, consumed: Option<f64>) -> (Self, Option<f64>) {
        if lag.exact() == Some(0) {
            return (Self::CaughtUp, Some(0.0));
        }
        let behind = lag.min().filter(|offsets| *offsets > 0);
        let (Some(behind), Some(consumed)) = (behind, consumed) else { return (Self::Unknown, None) };
        match produced {
            _ if consumed == 0.0 => (Self::Stopped, None),
            None => (Self::Unknown, None),
            Some(produced) if consumed > produced * (1.0 + RATE_TOLERANCE) => {
                (Self::CatchingUp, Some(behind as f64 / (consumed - produced)))
            }
            Some(produced) if consumed < produced * (1.0 - RATE_TOLERANCE) => (Self::FallingBehind, None),
            Some(_) => (Self::KeepingPace, None),
        }
    }
}

pub struct TopicLag<'a> {
    pub topic: &'a str,
    pub lag: Lag,
    /// The records that producers write per second.
    pub produce_rate: Option<f64>,
    /// The offsets by which the group's commits advance per second.
    pub consume_rate: Option<f64>,
    pub trend: Trend,
    pub catch_up_seconds: Option<f64>,
    /// The largest [`Activity::throttled_ratio`] among the members that read the topic.
    pub throttled_ratio: Option<f64>,
    pub has_members: bool,
}

impl TopicLag<'_> {
    /// Returns the trend and its cause in a few words.
    pub fn explanation(&self) -> String {
        let trend = match (self.trend, self.catch_up_seconds) {
            (Trend::CaughtUp, _) => return "caught up".to_owned(),
            (Trend::CatchingUp, Some(seconds)) => format!("catches up in {}", format::duration_seconds(seconds.ceil())),
            (Trend::KeepingPace, _) => "keeps pace".to_owned(),
            (Trend::FallingBehind, _) => "falls behind".to_owned(),
            (Trend::Stopped, _) => "does not advance".to_owned(),
            _ if self.lag.uncommitted.value > Some(0) => "partitions lack a valid committed offset".to_owned(),
            _ => "rates unknown".to_owned(),
        };
        match self.throttled_ratio {
            _ if !self.has_members => format!("{trend}; no member reads it"),
            Some(ratio) if ratio >= THROTTLED_RATIO_MIN => {
                format!("{trend}; throttled by a quota {} of the time", format::percent(ratio))
            }
            Some(_) => format!("{trend}; not throttled"),
            None => format!("{trend}; throttling unknown"),
        }
    }
}

pub struct PartitionLag<'a> {
    pub topic: &'a str,
    pub index: i32,
    pub committed: Option<i64>,
    /// `None` if the partition no longer exists, or its leader has not responded.
    pub log: Option<LogBounds>,
    pub lag: Lag,
    /// Only a share group assigns a partition to several.
    pub members: Vec<&'a MemberDescription>,
}

pub struct GroupReport<'a> {
    pub total: Lag,
    /// These and `partitions` are ordered by name.
    pub topics: Vec<TopicLag<'a>>,
    /// All partitions of the topics, except for empty ones with neither a committed offset nor a member.
    pub partitions: Vec<PartitionLag<'a>>,
}

impl<'a> GroupReport<'a> {
    pub fn new(
        members: &'a [MemberDescription],
        offsets: &'a CommittedOffsets,
        lags: &OffsetLags,
        activity: &Activity,
    ) -> Self {
        let mut assignees: BTreeMap<String, BTreeMap<i32, Vec<&MemberDescription>>> = BTreeMap::new();
        for member in members {
            for (topic, index) in member.partitions() {
                assignees.entry(topic).or_default().entry(index).or_default().push(member);
            }
        }
        let mut topics = Vec::new();
        let mut partitions = Vec::new();
        for (name, offsets) in &offsets.0 {
            let rows = partition_rows(offsets, lags, assignees.remove(name).unwrap_or_default());
            let lag = lags.of_topic(offsets);
            let produce_rate = offsets.indexes().map(|index| lags.log(name, index)?.records_in_rate).sum();
            let consume_rate = activity.consume_rate(name);
            let (trend, catch_up_seconds) = Trend::of(lag, produce_rate, consume_rate);
            let readers = rows.iter().flat_map(|row| &row.members);
            let ratios: Vec<Option<f64>> = readers.map(|member| activity.throttled_ratio(member)).collect();
            let largest = ratios.iter().flatten().copied().reduce(f64::max);
            let throttled_ratio = largest.filter(|ratio| *ratio > 0.0 || !ratios.contains(&None));
            let has_members = !ratios.is_empty();
            topics.push(TopicLag {
                topic: name,
                lag,
                produce_rate,
                consume_rate,
                trend,
                catch_up_seconds,
                throttled_ratio,
                has_members,
            });
            partitions.extend(rows);
        }
        Self { total: topics.iter().map(|topic| topic.lag).collect(), topics, partitions }
    }
}

fn partition_rows<'a>(
    offsets: &'a TopicOffsets,
    lags: &OffsetLags,
    mut assignees: BTreeMap<i32, Vec<&'a MemberDescription>>,
) -> Vec<PartitionLag<'a>> {
    let topic = offsets.topic.name.as_str();
    let removed = offsets.partitions.keys().copied().filter(|index| offsets.topic.partition(*index).is_none());
    let rows = offsets.indexes().chain(removed).map(|index| PartitionLag {
        topic,
        index,
        committed: offsets.partitions.get(&index).copied(),
        log: lags.log(topic, index),
        lag: lags.of_partition(offsets, index),
        members: assignees.remove(&index).unwrap_or_default(),
    });
    rows.filter(|row| row.committed.is_some() || !row.members.is_empty() || row.lag.exact() != Some(0)).collect()
}
