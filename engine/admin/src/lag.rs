//! The committed offsets of groups, and their lag behind the high watermarks.

use std::sync::Arc;

use sakia_metadata::Image;
use sakia_metadata::image::TopicImage;
use sakia_protocol::messages::offset_fetch::OffsetFetchResponseGroup;

use crate::replicas::{ReplicaRequests, Replicas, Total};

/// The offsets that a group has committed in the topics that exist and that the user may describe.
#[derive(Default)]
pub struct CommittedOffsets(pub Vec<TopicOffsets>);

pub struct TopicOffsets {
    pub topic: Arc<TopicImage>,
    /// The partition indexes with their committed offsets. It is not empty.
    pub partitions: Vec<(i32, i64)>,
}

impl CommittedOffsets {
    pub fn new(image: &Image, group: &OffsetFetchResponseGroup) -> Self {
        let topics = group.topics.iter().filter_map(|entry| {
            let topic = image.topic_named(&entry.name)?;
            let committed = entry.partitions.iter().filter(|partition| partition.committed_offset >= 0);
            let partitions: Vec<_> = committed.map(|it| (it.partition_index, it.committed_offset)).collect();
            (!partitions.is_empty()).then(|| TopicOffsets { topic: topic.clone(), partitions })
        });
        Self(topics.collect())
    }

    pub fn partition_count(&self) -> usize {
        self.0.iter().map(|offsets| offsets.partitions.len()).sum()
    }

    /// Asks the leaders for the high watermarks that [`Self::lag`] needs.
    pub fn request_high_watermarks<'a>(&'a self, requests: &mut ReplicaRequests<'a>) {
        for TopicOffsets { topic, partitions } in &self.0 {
            partitions.iter().for_each(|(index, _)| requests.add_leader(topic, *index));
        }
    }

    /// Returns the sum of the lag of all partitions with a committed offset.
    pub fn lag(&self, replicas: &Replicas) -> Total {
        let lags = self.0.iter().flat_map(|TopicOffsets { topic, partitions }| {
            partitions.iter().map(move |&(index, at)| Some(lag(at, replicas.leader(topic, index)?.high_watermark)))
        });
        lags.collect()
    }
}

/// Returns the lag of one partition. A client may commit any offset, including one beyond the end of the log.
pub fn lag(committed: i64, high_watermark: i64) -> i64 {
    high_watermark.saturating_sub(committed).max(0)
}
