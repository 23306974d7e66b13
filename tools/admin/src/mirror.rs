//! Summarizes the state of a mirrored topic from what its mirror has reported to the leaders.

use std::time::Duration;

use sakia_config::MirrorState;
use sakia_protocol::messages::describe_replicas::ReplicaDescription;
use sakia_protocol::mirror::HEARTBEAT_TIMEOUT;
use serde::Serialize;

use crate::replicas::Total;

/// The condition of a mirrored topic or partition. A topic has the last one that any of its partitions has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MirrorCondition {
    Copying,
    /// No mirror has reported to the leader recently, or the leader has not responded.
    NotRunning,
    Failing,
    /// A promotion has begun and is not complete.
    Promoting,
}

impl MirrorCondition {
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::NotRunning => "not running",
            Self::Failing => "failing",
            Self::Promoting => "promoting",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct PartitionMirror {
    pub partition: i32,
    pub condition: MirrorCondition,
    /// The high watermark of the copy.
    pub end_offset: Option<i64>,
    /// The last known high watermark of the source.
    pub source_end_offset: Option<i64>,
    /// The number of offsets that remain to be copied.
    pub lag: Option<i64>,
    pub error: Option<String>,
    /// Whether `source_end_offset` may be old, so that `lag` is only a lower bound.
    pub is_stale: bool,
    #[serde(skip)]
    start_offset: Option<i64>,
}

impl PartitionMirror {
    /// Reads the description of a partition's leader. `source_end_offset` replaces the one that the mirror reported.
    pub fn new(partition: i32, leader: Option<&ReplicaDescription>, source_end_offset: Option<i64>) -> Self {
        let age = leader.and_then(|leader| u64::try_from(leader.mirror_report_age_ms).ok()).map(Duration::from_millis);
        let recent = leader.filter(|_| age.is_some_and(|age| age < HEARTBEAT_TIMEOUT));
        let error = recent.and_then(|leader| leader.mirror_error_message.clone());
        let condition = match (recent, &error) {
            (None, _) => MirrorCondition::NotRunning,
            (Some(_), None) => MirrorCondition::Copying,
            (Some(_), Some(_)) => MirrorCondition::Failing,
        };
        let is_stale = source_end_offset.is_none() && condition != MirrorCondition::Copying;
        let reported = leader.map(|leader| leader.mirror_source_end_offset).filter(|offset| *offset >= 0);
        let source_end_offset = source_end_offset.or(reported);
        let end_offset = leader.map(|leader| leader.high_watermark);
        let lag = source_end_offset.zip(end_offset).map(|(source, copy)| (source - copy).max(0));
        let start_offset = leader.map(|leader| leader.log_start_offset);
        Self { partition, condition, end_offset, source_end_offset, lag, error, is_stale, start_offset }
    }
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TopicMirror {
    pub topic: String,
    /// The value of `mirror.source`.
    pub source: String,
    pub condition: MirrorCondition,
    pub lag: Total,
    /// The share of the offsets that has been copied, from 0 to 1, if the lag is known.
    pub progress: Option<f64>,
    /// The error of the first partition that has one.
    pub error: Option<String>,
    pub partitions: Vec<PartitionMirror>,
}

impl TopicMirror {
    pub fn new(topic: String, source: String, state: MirrorState, partitions: Vec<PartitionMirror>) -> Self {
        let conditions = partitions.iter().map(|partition| partition.condition);
        let promoting = (state == MirrorState::Promoting).then_some(MirrorCondition::Promoting);
        let condition = conditions.chain(promoting).max().unwrap_or(MirrorCondition::NotRunning);
        let mut lag: Total = partitions.iter().map(|partition| partition.lag).collect();
        lag.is_partial |= partitions.iter().any(|partition| partition.is_stale);
        let copied: Total = partitions.iter().map(|it| Some(it.end_offset? - it.start_offset?)).collect();
        let share = |(lag, copied)| if lag == 0 { 1.0 } else { copied as f64 / (copied as f64 + lag as f64) };
        let progress = lag.exact().zip(copied.exact()).map(share);
        let error = partitions.iter().find_map(|partition| partition.error.clone());
        Self { topic, source, condition, lag, progress, error, partitions }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(high_watermark: i64, age_ms: i64, error: Option<&str>) -> ReplicaDescription {
        ReplicaDescription {
            high_watermark,
            mirror_source_end_offset: 100,
            mirror_report_age_ms: age_ms,
            mirror_error_message: error.map(str::to_owned),
            ..ReplicaDescription::default()
        }
    }

    fn topic(leaders: &[Option<ReplicaDescription>]) -> TopicMirror {
        let partitions = (0..).zip(leaders).map(|(index, leader)| PartitionMirror::new(index, leader.as_ref(), None));
        TopicMirror::new("orders".to_owned(), String::new(), MirrorState::Mirroring, partitions.collect())
    }

    #[test]
    fn topic_has_the_sum_of_the_lags_and_the_worst_condition() {
        let healthy = topic(&[Some(leader(50, 0, None)), Some(leader(100, 900, None))]);
        assert_eq!(
            (healthy.condition, healthy.lag.exact(), healthy.progress),
            (MirrorCondition::Copying, Some(50), Some(0.75))
        );
        let failing = topic(&[None, Some(leader(120, 0, Some("truncated")))]);
        assert_eq!((failing.condition, failing.error.as_deref()), (MirrorCondition::Failing, Some("truncated")));
        assert_eq!((failing.lag, failing.progress), (Total { value: Some(0), is_partial: true }, None));
    }

    #[test]
    fn old_report_gives_a_lower_bound_of_the_lag_and_no_error() {
        let old = topic(&[Some(leader(40, 60_000, Some("unreachable")))]);
        assert_eq!((old.condition, old.error, old.progress), (MirrorCondition::NotRunning, None, None));
        assert_eq!(old.lag, Total { value: Some(60), is_partial: true });
    }
}
