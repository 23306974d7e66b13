//! The brokers and the partition leaders that Metadata responses have named. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::metadata::MetadataResponse;

use crate::{BrokerAddress, ClientError, check};

/// A topic name and a partition index.
pub type TopicPartition = (String, i32);

#[derive(Clone, Debug)]
pub struct Leader {
    pub address: BrokerAddress,
    pub epoch: i32,
    pub topic_id: TopicId,
}

#[derive(Debug, Default)]
pub(crate) struct Routing {
    brokers: BTreeMap<i32, BrokerAddress>,
    leaders: BTreeMap<TopicPartition, Leader>,
}

impl Routing {
    /// Replaces all brokers, and the leaders of the partitions that the response lists.
    pub(crate) fn update(&mut self, metadata: &MetadataResponse) -> Result<(), ClientError> {
        self.brokers.clear();
        for broker in &metadata.brokers {
            self.brokers.insert(broker.node_id, BrokerAddress::of(broker)?);
        }
        for topic in &metadata.topics {
            for partition in &topic.partitions {
                let key = (topic.name.clone().unwrap_or_default(), partition.partition_index);
                if let Some(address) = self.brokers.get(&partition.leader_id).cloned() {
                    let leader = Leader { address, epoch: partition.leader_epoch, topic_id: topic.topic_id };
                    self.leaders.insert(key, leader);
                } else {
                    self.leaders.remove(&key);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &BrokerAddress> {
        self.brokers.values()
    }

    pub(crate) fn leader(&self, partition: &TopicPartition) -> Result<&Leader, ClientError> {
        self.leaders.get(partition).ok_or_else(|| ClientError::Rejected {
            resource: partition_name(partition),
            code: ErrorCode::LeaderNotAvailable,
            message: Some("the partition has no leader".to_owned()),
        })
    }
}

/// Returns all partitions of a response, or the error of the first topic that has one.
pub(crate) fn partitions_of(metadata: &MetadataResponse) -> Result<BTreeSet<TopicPartition>, ClientError> {
    let mut partitions = BTreeSet::new();
    for topic in &metadata.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        check(topic.error_code, &format!("topic {name}"), None)?;
        partitions.extend(topic.partitions.iter().map(|partition| (name.to_owned(), partition.partition_index)));
    }
    Ok(partitions)
}

/// Returns Kafka's name for a partition, such as `orders-0`.
pub fn partition_name((topic, index): &TopicPartition) -> String {
    format!("{topic}-{index}")
}

/// Returns the distinct topics of the partitions, in order.
pub fn topic_names<'a>(partitions: impl IntoIterator<Item = &'a TopicPartition>) -> Vec<String> {
    let names: BTreeSet<&String> = partitions.into_iter().map(|(topic, _)| topic).collect();
    names.into_iter().cloned().collect()
}

/// Converts queries to the nested lists of a request, and keeps their order. `entry` receives the partition index.
pub fn group_by_topic<'a, Q: 'a, E>(
    queries: impl IntoIterator<Item = (&'a TopicPartition, &'a Q)>,
    entry: impl Fn(i32, &Q) -> E,
) -> impl Iterator<Item = (String, Vec<E>)> {
    let mut topics: Vec<(String, Vec<E>)> = Vec::new();
    for ((topic, index), query) in queries {
        match topics.last_mut().filter(|(last, _)| last == topic) {
            Some((_, entries)) => entries.push(entry(*index, query)),
            None => topics.push((topic.clone(), vec![entry(*index, query)])),
        }
    }
    topics.into_iter()
}
