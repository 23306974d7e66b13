//! Starts, cancels and lists partition reassignments.

use std::collections::BTreeMap;

use sakia_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use sakia_protocol::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;

use crate::admin::{BROKER_TIMEOUT_MS, empty_response};
use crate::{Client, ClientError, check};

/// A request to change the replicas of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewReassignment {
    pub topic: String,
    pub partition: i32,
    /// The new replicas with the preferred leader first, or `None` to cancel the reassignment in progress.
    pub replicas: Option<Vec<i32>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OngoingReassignment {
    pub topic: String,
    pub partition: i32,
    /// The current replicas, which include `adding` and `removing`.
    pub replicas: Vec<i32>,
    pub adding: Vec<i32>,
    /// The replicas that are removed when the reassignment completes.
    pub removing: Vec<i32>,
}

impl Client {
    /// Starts, replaces or cancels reassignments, and returns the outcome of each in the order of `reassignments`.
    pub fn alter_partition_reassignments(
        &mut self,
        reassignments: &[NewReassignment],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        let mut by_topic: BTreeMap<&str, Vec<ReassignablePartition>> = BTreeMap::new();
        for NewReassignment { topic, partition, replicas } in reassignments {
            let entry = ReassignablePartition { partition_index: *partition, replicas: replicas.clone() };
            by_topic.entry(topic).or_default().push(entry);
        }
        let topics = by_topic.into_iter().map(|(name, partitions)| ReassignableTopic { name: name.into(), partitions });
        let request = AlterPartitionReassignmentsRequest {
            timeout_ms: BROKER_TIMEOUT_MS,
            allow_replication_factor_change: true,
            topics: topics.collect(),
        };
        let response = self.on_controller(|client| {
            let response = client.call(&request)?;
            check(response.error_code, "reassignments", response.error_message.as_deref()).map(|()| response)
        })?;
        let mut results = BTreeMap::new();
        for topic in &response.responses {
            results.extend(topic.partitions.iter().map(|result| ((&topic.name, result.partition_index), result)));
        }
        let outcome = |NewReassignment { topic, partition, .. }: &NewReassignment| {
            let resource = format!("{topic}-{partition}");
            let result = results.get(&(topic, *partition)).ok_or_else(|| empty_response(&resource))?;
            check(result.error_code, &resource, result.error_message.as_deref())
        };
        Ok(reassignments.iter().map(outcome).collect())
    }

    /// Returns all reassignments in progress.
    pub fn list_partition_reassignments(&mut self) -> Result<Vec<OngoingReassignment>, ClientError> {
        let request = ListPartitionReassignmentsRequest { timeout_ms: BROKER_TIMEOUT_MS, topics: None };
        let response = self.on_controller(|client| {
            let response = client.call(&request)?;
            check(response.error_code, "reassignments", response.error_message.as_deref()).map(|()| response)
        })?;
        let ongoing = response.topics.into_iter().flat_map(|topic| {
            topic.partitions.into_iter().map(move |partition| OngoingReassignment {
                topic: topic.name.clone(),
                partition: partition.partition_index,
                replicas: partition.replicas,
                adding: partition.adding_replicas,
                removing: partition.removing_replicas,
            })
        });
        Ok(ongoing.collect())
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::api::ApiKey;
    use sakia_protocol::api::error::ErrorCode;
    use sakia_protocol::messages::alter_partition_reassignments::{
        AlterPartitionReassignmentsResponse, ReassignablePartitionResponse, ReassignableTopicResponse,
    };

    use super::*;
    use crate::test_broker::TestBroker;

    #[test]
    fn outcomes_are_returned_in_request_order() {
        let broker = TestBroker::start();
        let topic = |name: &str, error: ErrorCode| ReassignableTopicResponse {
            name: name.to_owned(),
            partitions: vec![ReassignablePartitionResponse { error_code: error.code(), ..Default::default() }],
        };
        let responses = vec![topic("a", ErrorCode::None), topic("b", ErrorCode::NoReassignmentInProgress)];
        let response = AlterPartitionReassignmentsResponse { responses, ..Default::default() };
        broker.expect(ApiKey::AlterPartitionReassignments, response);
        let cancel = |topic: &str| NewReassignment { topic: topic.to_owned(), partition: 0, replicas: None };
        let outcomes = broker.connect().alter_partition_reassignments(&["b", "a"].map(cancel)).unwrap();
        let codes: Vec<_> = outcomes.into_iter().map(|outcome| outcome.map_err(|error| error.code())).collect();
        assert_eq!(codes, [Err(Some(ErrorCode::NoReassignmentInProgress)), Ok(())]);
    }
}
