//! Sets of partitions, which are what consumer groups and share groups assign.

use std::collections::BTreeSet;

use sakia_protocol::codec::{Reader, WireError, Writer};
use sakia_protocol::ids::{PartitionIndex, TopicId, TopicIdPartition};

use super::records::VALUE_VERSION;

pub type Partitions = BTreeSet<TopicIdPartition>;

/// Groups sorted partitions by topic, which is how responses and records list them.
pub(crate) fn by_topic<'a>(partitions: impl IntoIterator<Item = &'a TopicIdPartition>) -> Vec<(TopicId, Vec<i32>)> {
    let mut topics: Vec<(TopicId, Vec<i32>)> = Vec::new();
    for key in partitions {
        match topics.last_mut() {
            Some((topic_id, indexes)) if *topic_id == key.topic_id => indexes.push(key.partition.get()),
            _ => topics.push((key.topic_id, vec![key.partition.get()])),
        }
    }
    topics
}

/// Returns the partitions of a topic that have the given indexes. Negative indexes are skipped.
pub(crate) fn of_topic(
    topic_id: TopicId,
    indexes: impl IntoIterator<Item = i32>,
) -> impl Iterator<Item = TopicIdPartition> {
    let indexes = indexes.into_iter().filter_map(PartitionIndex::from_wire);
    indexes.map(move |partition| TopicIdPartition { topic_id, partition })
}

/// Writes `[]{ topic ID uuid · partitions []i32 }`.
pub(crate) fn write_partitions<'a>(
    w: &mut Writer,
    partitions: impl IntoIterator<Item = &'a TopicIdPartition>,
) -> Result<(), WireError> {
    let topics = by_topic(partitions);
    w.length(Some(topics.len()))?;
    for (topic_id, indexes) in topics {
        w.uuid(topic_id);
        w.array(&indexes, VALUE_VERSION)?;
        w.no_tagged();
    }
    Ok(())
}

pub(crate) fn read_partitions(r: &mut Reader<'_>) -> Result<Partitions, WireError> {
    let mut partitions = Partitions::new();
    for _ in 0..r.count(18)? {
        partitions.extend(of_topic(r.uuid()?, r.array::<i32>(VALUE_VERSION)?));
        r.skip_tagged()?;
    }
    Ok(partitions)
}
