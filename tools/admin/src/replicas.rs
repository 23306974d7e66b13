//! Plans DescribeReplicas requests, and merges the offsets and sizes in their responses.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_replicas::{
    DescribeReplicasRequest, DescribeReplicasResponse, ReplicaDescription, ReplicaSelection, TopicReplicas,
};
use serde::Serialize;

use crate::metadata::TopicMetadata;

/// A sum of which some or all terms may be unknown.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Total {
    /// The sum of the known terms, or `None` if there are none.
    pub value: Option<i64>,
    /// Whether a term is unknown, so that `value` is a lower bound.
    pub is_partial: bool,
}

impl Total {
    /// Returns the sum if there are terms and all of them are known.
    pub fn exact(self) -> Option<i64> {
        if self.is_partial { None } else { self.value }
    }
}

impl FromIterator<Option<i64>> for Total {
    fn from_iter<I: IntoIterator<Item = Option<i64>>>(terms: I) -> Self {
        terms.into_iter().fold(Self::default(), |total, term| match term {
            Some(term) => Self { value: Some(total.value.unwrap_or(0).saturating_add(term)), ..total },
            None => Self { is_partial: true, ..total },
        })
    }
}

#[derive(Clone, Copy, Default, PartialEq, Debug, Serialize)]
pub struct TopicTotals {
    /// The size on disk of all replicas.
    pub local_bytes: Total,
    pub tiered_bytes: Total,
    /// The number of offsets, which includes transaction markers and records that compaction has removed.
    pub records: Total,
    /// The bytes from producers per second. This rate and the next two are unknown unless all leaders have responded.
    pub bytes_in_rate: Option<f64>,
    /// The bytes to consumers per second.
    pub bytes_out_rate: Option<f64>,
    pub records_in_rate: Option<f64>,
}

/// The topics and partitions to ask each broker about.
#[derive(Default)]
pub struct ReplicaRequests<'a>(BTreeMap<BrokerId, BTreeMap<&'a str, BTreeSet<i32>>>);

impl<'a> ReplicaRequests<'a> {
    /// Asks every broker that has a replica of the topic for its totals.
    pub fn add_totals(&mut self, topic: &'a TopicMetadata) {
        for broker in hosts(topic) {
            self.0.entry(broker).or_default().entry(&topic.name).or_default();
        }
    }

    /// Asks one broker about its replica of a partition.
    pub fn add_replica(&mut self, topic: &'a TopicMetadata, index: i32, broker: BrokerId) {
        self.0.entry(broker).or_default().entry(&topic.name).or_default().insert(index);
    }

    /// Asks the leader of a partition, if there is one, about its replica.
    pub fn add_leader(&mut self, topic: &'a TopicMetadata, index: i32) {
        if let Some(leader) = topic.partition(index).and_then(|partition| partition.leader) {
            self.add_replica(topic, index, leader);
        }
    }

    pub fn into_requests(self) -> Vec<(BrokerId, DescribeReplicasRequest)> {
        let requests = self.0.into_iter().map(|(broker, topics)| {
            let topics = topics.into_iter().map(|(name, indexes)| ReplicaSelection {
                name: name.to_owned(),
                partitions: Some(indexes.into_iter().collect()),
            });
            let topics = Some(topics.collect());
            (broker, DescribeReplicasRequest { topics, direct_replication_only: false, max_partitions: i32::MAX })
        });
        requests.collect()
    }
}

/// The responses of the brokers, by broker and topic name.
pub struct Replicas(BTreeMap<BrokerId, BTreeMap<String, TopicReplicas>>);

impl Replicas {
    pub fn new(responses: Vec<(BrokerId, DescribeReplicasResponse)>) -> Self {
        let by_name = |topics: Vec<TopicReplicas>| {
            let described = topics.into_iter().filter(|topic| topic.error_code == ErrorCode::None.code());
            described.map(|mut topic| (std::mem::take(&mut topic.name), topic)).collect()
        };
        Self(responses.into_iter().map(|(broker, response)| (broker, by_name(response.topics))).collect())
    }

    fn topic(&self, topic: &TopicMetadata, broker: BrokerId) -> Option<&TopicReplicas> {
        self.0.get(&broker)?.get(&topic.name)
    }

    pub fn replica(&self, topic: &TopicMetadata, index: i32, broker: BrokerId) -> Option<&ReplicaDescription> {
        let replicas = &self.topic(topic, broker)?.partitions;
        replicas.get(replicas.binary_search_by_key(&index, |replica| replica.partition_index).ok()?)
    }

    /// Returns the replica of a partition's leader, unless that broker has not responded or does not lead yet.
    pub fn leader(&self, topic: &TopicMetadata, index: i32) -> Option<&ReplicaDescription> {
        self.replica(topic, index, topic.partition(index)?.leader?).filter(|replica| replica.is_leader)
    }

    /// Adds up the totals of the brokers that have replicas of the topic.
    pub fn totals(&self, topic: &TopicMetadata) -> TopicTotals {
        let leaders: BTreeSet<Option<BrokerId>> = topic.partitions.iter().map(|partition| partition.leader).collect();
        let led = || leaders.iter().map(|leader| self.topic(topic, (*leader)?));
        let hosted: Vec<_> = hosts(topic).into_iter().map(|broker| self.topic(topic, broker)).collect();
        let has_rates = leaders.iter().flatten().all(|leader| self.topic(topic, *leader).is_some());
        let rate = |of: fn(&TopicReplicas) -> f64| {
            hosted.iter().flatten().map(|part| of(part)).reduce(|a, b| a + b).filter(|_| has_rates)
        };
        TopicTotals {
            bytes_in_rate: rate(|part| part.bytes_in_rate),
            bytes_out_rate: rate(|part| part.bytes_out_rate),
            records_in_rate: rate(|part| part.records_in_rate),
            local_bytes: hosted.iter().map(|part| part.map(|part| part.local_bytes)).collect(),
            tiered_bytes: led().map(|part| Some(part?.tiered_bytes).filter(|bytes| *bytes >= 0)).collect(),
            records: led().map(|part| Some(part?.record_count)).collect(),
        }
    }
}

/// Returns the brokers that have a replica of the topic.
fn hosts(topic: &TopicMetadata) -> BTreeSet<BrokerId> {
    let mut hosts = BTreeSet::<BrokerId>::new();
    // Collecting would first copy and sort the replicas of all partitions.
    hosts.extend(topic.partitions.iter().flat_map(|partition| &partition.replicas));
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{partition, topic};

    fn responses(parts: &[(i32, i64)]) -> Replicas {
        let response = |&(broker, tiered_bytes): &(i32, i64)| {
            let name = "orders".to_owned();
            let part = TopicReplicas { name, local_bytes: 100, tiered_bytes, record_count: 7, ..Default::default() };
            (BrokerId::new(broker), DescribeReplicasResponse { error_code: 0, topics: vec![part] })
        };
        Replicas::new(parts.iter().map(response).collect())
    }

    fn total(value: i64, is_partial: bool) -> Total {
        Total { value: Some(value), is_partial }
    }

    #[test]
    fn totals_are_lower_bounds_when_a_part_is_unknown() {
        let orders = topic(vec![partition(&[1, 2], &[1, 2]), partition(&[2, 3], &[2, 3])]);
        let all = responses(&[(1, 10), (2, 20), (3, 0)]).totals(&orders);
        assert_eq!([all.local_bytes, all.tiered_bytes], [total(300, false), total(30, false)]);
        let without_follower = responses(&[(1, 10), (2, -1)]).totals(&orders);
        assert_eq!([without_follower.local_bytes, without_follower.tiered_bytes], [total(200, true), total(10, true)]);
        assert_eq!(without_follower.records, total(14, false));
        assert_eq!(responses(&[]).totals(&orders).records, Total { value: None, is_partial: true });
    }

    #[test]
    fn records_of_an_offline_partition_are_unknown() {
        let orders = topic(vec![partition(&[1], &[1]), partition(&[1], &[])]);
        assert_eq!(responses(&[(1, 0)]).totals(&orders).records, total(7, true));
    }
}
