//! Elects the leaders of partitions.

use std::collections::BTreeMap;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::elect_leaders::{ElectLeadersRequest, TopicPartitions};

use crate::admin::BROKER_TIMEOUT_MS;
use crate::{Client, ClientError, check};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ElectionType {
    /// Moves leadership to the preferred replica if that is in sync.
    Preferred,
    /// Makes any live replica the leader of an offline partition, which can lose acknowledged records.
    Unclean,
}

/// The outcome of the election for each topic name and partition index.
pub type ElectionResults = BTreeMap<(String, i32), Result<(), ClientError>>;

impl Client {
    /// Elects the leaders of `partitions`, or of all partitions for `None`. The results omit the partitions that needed
    /// no election.
    pub fn elect_leaders(
        &mut self,
        election: ElectionType,
        partitions: Option<&[(String, i32)]>,
    ) -> Result<ElectionResults, ClientError> {
        let by_topic = |partitions: &[(String, i32)]| {
            let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
            for (topic, index) in partitions {
                topics.entry(topic.clone()).or_default().push(*index);
            }
            topics.into_iter().map(|(topic, partitions)| TopicPartitions { topic, partitions }).collect()
        };
        let request = ElectLeadersRequest {
            election_type: i8::from(election == ElectionType::Unclean),
            topic_partitions: partitions.map(by_topic),
            timeout_ms: BROKER_TIMEOUT_MS,
        };
        let response = self.on_controller(|client| {
            let response = client.call(&request)?;
            check(response.error_code, "leader election", None).map(|()| response)
        })?;
        let mut results = ElectionResults::new();
        for topic in &response.replica_election_results {
            for result in &topic.partition_result {
                if result.error_code == ErrorCode::ElectionNotNeeded.code() {
                    continue;
                }
                let name = format!("{}-{}", topic.topic, result.partition_id);
                let outcome = check(result.error_code, &name, result.error_message.as_deref());
                results.insert((topic.topic.clone(), result.partition_id), outcome);
            }
        }
        Ok(results)
    }
}
