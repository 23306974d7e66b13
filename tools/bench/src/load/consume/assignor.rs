//! Kafka's consumer protocol and range assignor, so that other members and tools understand the group.
//!
//! ```text
//! subscription   version i16 · topics []string · user data bytes
//! assignment     version i16 · [](topic string · partitions []i32) · user data bytes
//! ```
//! Version 0 is written. Later versions only append fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_protocol::codec::{Reader, WireError, Writer};
use sakia_protocol::consumer;

use crate::load::cluster::PartitionTable;

pub(super) fn encode_subscription(topics: &[String]) -> Result<Bytes, WireError> {
    let mut w = Writer::new();
    w.i16(0);
    w.array(topics, 0)?;
    w.nullable_bytes(None)?;
    Ok(w.into_bytes())
}

pub(super) fn decode_subscription(bytes: &Bytes) -> Result<Vec<String>, WireError> {
    let mut r = Reader::new(bytes);
    r.i16()?;
    r.array(0)
}

/// Encodes partitions that are in ascending order.
pub(super) fn encode_assignment(partitions: &[usize], table: &PartitionTable) -> Result<Bytes, WireError> {
    let mut w = Writer::new();
    w.i16(0);
    let topics = table.by_topic(partitions, |partition| *partition);
    w.length(Some(topics.clone().count()))?;
    for (topic, partitions) in topics {
        w.string(topic)?;
        w.length(Some(partitions.len()))?;
        partitions.iter().for_each(|partition| w.i32(table.locate(*partition).1));
    }
    w.nullable_bytes(None)?;
    Ok(w.into_bytes())
}

/// Returns the assigned partitions that belong to the load.
pub(super) fn decode_assignment(bytes: &Bytes, table: &PartitionTable) -> Result<Vec<usize>, WireError> {
    let topics = consumer::decode_assignment(bytes)?;
    let mut partitions = Vec::new();
    for (topic, indexes) in &topics {
        partitions.extend(indexes.iter().filter_map(|index| table.find(topic, *index)));
    }
    Ok(partitions)
}

/// Divides each topic into consecutive ranges for its subscribers, in the order of their member ids.
pub(super) fn assign_ranges<'a>(
    subscriptions: &BTreeMap<&'a str, Vec<String>>,
    table: &PartitionTable,
) -> BTreeMap<&'a str, Vec<usize>> {
    let mut assignments: BTreeMap<_, _> = subscriptions.keys().map(|member| (*member, Vec::new())).collect();
    for topic in table.topic_names() {
        let subscribers: Vec<_> = subscriptions.iter().filter(|(_, topics)| topics.contains(&topic)).collect();
        let mut partitions = table.partitions_of(&topic);
        for (served, (member, _)) in subscribers.iter().enumerate() {
            let count = partitions.len().div_ceil(subscribers.len() - served);
            assignments.entry(**member).or_default().extend(partitions.by_ref().take(count));
        }
    }
    assignments
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> PartitionTable {
        PartitionTable::new([("a".to_owned(), 5), ("b".to_owned(), 1)])
    }

    #[test]
    fn first_subscribers_get_the_remainder_of_each_topic() {
        let both = table().topic_names();
        let subscriptions =
            BTreeMap::from([("x", both[..1].to_vec()), ("y", both.clone()), ("z", both), ("w", vec![])]);
        let expected = BTreeMap::from([("w", vec![]), ("x", vec![0, 1]), ("y", vec![2, 3, 5]), ("z", vec![4])]);
        assert_eq!(assign_ranges(&subscriptions, &table()), expected);
    }

    #[test]
    fn consumer_protocol_has_the_standard_layout() {
        let subscription = encode_subscription(&["a".to_owned()]).unwrap();
        assert_eq!(subscription[..], *b"\0\0\0\0\0\x01\0\x01a\xff\xff\xff\xff");
        assert_eq!(decode_subscription(&subscription).unwrap(), ["a"]);
        let assignment = encode_assignment(&[5], &table()).unwrap();
        assert_eq!(assignment[..], *b"\0\0\0\0\0\x01\0\x01b\0\0\0\x01\0\0\0\0\xff\xff\xff\xff");
        assert_eq!(decode_assignment(&assignment, &table()).unwrap(), [5]);
    }
}
