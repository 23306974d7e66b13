//! The committed offsets of groups, and their lag in records and in time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sakia_protocol::ids::{BrokerId, TopicId};
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, DescribeLagResponse, LagOffset, OffsetLag};
use sakia_protocol::messages::describe_share_group_offsets::DescribedGroup;
use sakia_protocol::messages::offset_fetch::OffsetFetchResponseGroup;
use serde::Serialize;

use crate::metadata::{ClusterMetadata, TopicMetadata};
use crate::replicas::Total;

/// The number of offsets in one DescribeLag request, which is small enough for a shard to decode.
const OFFSETS_PER_REQUEST: usize = 2_000;

/// The lag in one or more partitions.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Lag {
    /// The number of offsets that have not been consumed.
    pub records: Total,
    /// The age of the oldest record that has not been consumed.
    pub millis: Total,
}

impl Lag {
    fn new(records: Option<i64>, millis: Option<i64>) -> Self {
        Self { records: Total::from_iter([records]), millis: Total::from_iter([millis]) }
    }
}

/// Adds up the records, and takes the largest age.
impl FromIterator<Self> for Lag {
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        let combine = |a: Total, b: Total, operation: fn(i64, i64) -> i64| Total {
            value: a.value.into_iter().chain(b.value).reduce(operation),
            is_partial: a.is_partial || b.is_partial,
        };
        parts.into_iter().fold(Self::default(), |total, part| Self {
            records: combine(total.records, part.records, i64::saturating_add),
            millis: combine(total.millis, part.millis, i64::max),
        })
    }
}

/// Decodes a value of DescribeLag, which is negative if it is unknown.
fn from_wire(value: i64) -> Option<i64> {
    (value >= 0).then_some(value)
}

/// The offsets that a group has committed in the topics that exist and that the user may describe.
#[derive(Default)]
pub struct CommittedOffsets(pub Vec<TopicOffsets>);

pub struct TopicOffsets {
    pub topic: Arc<TopicMetadata>,
    /// The partition indexes with their committed offsets. It is not empty.
    pub partitions: Vec<(i32, i64)>,
    /// The lags of a share group by partition index. It may have finished records above its offsets.
    pub share_lags: BTreeMap<i32, i64>,
}

impl TopicOffsets {
    pub fn new(topic: Arc<TopicMetadata>, partitions: Vec<(i32, i64)>) -> Self {
        Self { topic, partitions, share_lags: BTreeMap::new() }
    }
}

impl CommittedOffsets {
    pub fn new(metadata: &ClusterMetadata, group: &OffsetFetchResponseGroup) -> Self {
        let topics = group.topics.iter().filter_map(|entry| {
            let topic = metadata.topics.get(&entry.name)?;
            let committed = entry.partitions.iter().filter(|partition| partition.committed_offset >= 0);
            let partitions: Vec<_> = committed.map(|it| (it.partition_index, it.committed_offset)).collect();
            (!partitions.is_empty()).then(|| TopicOffsets::new(topic.clone(), partitions))
        });
        Self(topics.collect())
    }

    /// Returns the start offsets of a share group, or `None` if any of them has failed to be read.
    pub fn of_share_group(metadata: &ClusterMetadata, group: &DescribedGroup) -> Option<Self> {
        let topics = group.topics.iter().filter_map(|entry| {
            let topic = metadata.topics.get(&entry.topic_name)?.clone();
            let started = || entry.partitions.iter().filter(|partition| partition.start_offset >= 0);
            let partitions: Vec<_> = started().map(|it| (it.partition_index, it.start_offset)).collect();
            let share_lags = started().filter_map(|it| Some((it.partition_index, from_wire(it.lag)?))).collect();
            (!partitions.is_empty()).then_some(TopicOffsets { topic, partitions, share_lags })
        });
        let mut partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
        (group.error_code == 0 && partitions.all(|it| it.error_code == 0)).then(|| Self(topics.collect()))
    }
}

/// Returns the requests with which the leaders describe the offsets. Offsets that groups share are asked for once.
pub fn lag_requests<'a>(topics: impl IntoIterator<Item = &'a TopicOffsets>) -> Vec<(BrokerId, DescribeLagRequest)> {
    let mut by_leader: BTreeMap<BrokerId, BTreeSet<(TopicId, i32, i64)>> = BTreeMap::new();
    for TopicOffsets { topic, partitions, .. } in topics {
        for &(index, offset) in partitions {
            if let Some(leader) = topic.partition(index).and_then(|partition| partition.leader) {
                by_leader.entry(leader).or_default().insert((topic.id, index, offset));
            }
        }
    }
    let mut requests = Vec::new();
    for (leader, offsets) in by_leader {
        let to_wire = |(topic_id, partition_index, offset)| LagOffset { topic_id, partition_index, offset };
        let offsets: Vec<_> = offsets.into_iter().map(to_wire).collect();
        let chunks = offsets.chunks(OFFSETS_PER_REQUEST);
        requests.extend(chunks.map(|chunk| (leader, DescribeLagRequest { offsets: chunk.to_vec() })));
    }
    requests
}

/// What the leaders have responded to [`lag_requests`], by topic, partition and offset.
#[derive(Default)]
pub struct OffsetLags(BTreeMap<(TopicId, i32, i64), OffsetLag>);

impl OffsetLags {
    pub fn add(&mut self, request: &DescribeLagRequest, response: DescribeLagResponse) {
        let keys = request.offsets.iter().map(|entry| (entry.topic_id, entry.partition_index, entry.offset));
        self.0.extend(keys.zip(response.lags).filter(|(_, described)| described.high_watermark >= 0));
    }

    /// Returns `None` if the leader has not described the offset.
    pub fn get(&self, topic: &TopicMetadata, index: i32, offset: i64) -> Option<&OffsetLag> {
        self.0.get(&(topic.id, index, offset))
    }

    /// Returns the lag at one entry of `offsets`.
    pub fn of_partition(&self, offsets: &TopicOffsets, index: i32, offset: i64) -> Lag {
        let described = self.get(&offsets.topic, index, offset);
        let records = offsets.share_lags.get(&index).copied().or(described.map(|it| lag(offset, it.high_watermark)));
        Lag::new(records, described.and_then(|it| from_wire(it.lag_ms)))
    }

    pub fn of_topic(&self, offsets: &TopicOffsets) -> Lag {
        offsets.partitions.iter().map(|&(index, offset)| self.of_partition(offsets, index, offset)).collect()
    }
}

/// Returns the lag of one partition. A client may commit any offset, including one beyond the end of the log.
pub fn lag(committed: i64, high_watermark: i64) -> i64 {
    high_watermark.saturating_sub(committed).max(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{partition, topic};

    #[test]
    fn lag_is_the_sum_of_the_records_and_the_largest_age_and_is_partial_without_a_leader() {
        let orders = Arc::new(topic(vec![partition(&[1], &[1]), partition(&[1], &[1]), partition(&[2], &[2])]));
        let offsets = |partitions: &[(i32, i64)]| TopicOffsets::new(orders.clone(), partitions.to_vec());
        let groups = [offsets(&[(0, 5), (1, 7)]), offsets(&[(0, 5), (2, 0)])];
        let requests = lag_requests(&groups);
        assert_eq!(Vec::from_iter(requests.iter().map(|(_, request)| request.offsets.len())), [2, 1]);
        let described = |lag_ms| OffsetLag { high_watermark: 10, log_start_offset: 0, lag_ms };
        let mut lags = OffsetLags::default();
        lags.add(&requests[0].1, DescribeLagResponse { error_code: 0, lags: vec![described(900), described(40)] });
        lags.add(&requests[1].1, DescribeLagResponse { error_code: 0, lags: vec![OffsetLag::default()] });
        assert_eq!(lags.of_topic(&groups[0]), Lag::new(Some(8), Some(900)));
        let shared = TopicOffsets { share_lags: [(0, 1)].into(), ..offsets(&[(0, 5), (1, 7)]) };
        assert_eq!(lags.of_topic(&shared), Lag::new(Some(4), Some(900)));
        let partial = |value| Total { value: Some(value), is_partial: true };
        assert_eq!(lags.of_topic(&groups[1]), Lag { records: partial(5), millis: partial(900) });
    }
}
