//! Administrative requests: metadata, topics, offsets, coordinators and broker configs.

use std::collections::BTreeMap;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use sakia_protocol::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreatableTopicResult, CreateTopicsRequest,
};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use sakia_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};

use crate::{BrokerAddress, Client, ClientError, TopicPartition, check};

/// The timeout that the broker applies to a request. The client's default timeout is longer.
pub(crate) const BROKER_TIMEOUT_MS: i32 = 10_000;

// Kafka's codes for the types of resources.
pub(crate) const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;

/// A topic to create.
#[derive(Clone, Debug, Default)]
pub struct NewTopic {
    pub name: String,
    /// The number of partitions, or `None` for the broker's `num.partitions`.
    pub partitions: Option<i32>,
    /// The number of replicas, or `None` for the broker's `default.replication.factor`.
    pub replication_factor: Option<i16>,
    /// The names and values of the topic's configs.
    pub configs: Vec<(String, String)>,
}

/// An offset for each topic name and partition index.
pub type PartitionOffsets = BTreeMap<TopicPartition, i64>;

impl Client {
    /// Fetches the metadata of the brokers and of the given topics, or of all topics if `topics` is `None`. The request
    /// never creates a topic.
    ///
    /// # Errors
    /// Fails if the request fails. The error codes of topics and partitions are not checked.
    pub fn metadata(&mut self, topics: Option<&[String]>) -> Result<MetadataResponse, ClientError> {
        self.call(&MetadataRequest::for_topics(topics))
    }

    /// Creates a topic. Call [`crate::ClusterClient::wait_for_leaders`] before using it.
    ///
    /// # Errors
    /// Fails if the request fails or the cluster rejects the topic, for example with `TOPIC_ALREADY_EXISTS`.
    pub fn create_topic(&mut self, topic: &NewTopic) -> Result<CreatableTopicResult, ClientError> {
        let config =
            |(name, value): &(String, String)| CreatableTopicConfig { name: name.clone(), value: Some(value.clone()) };
        let topics = vec![CreatableTopic {
            name: topic.name.clone(),
            num_partitions: topic.partitions.unwrap_or(-1),
            replication_factor: topic.replication_factor.unwrap_or(-1),
            configs: topic.configs.iter().map(config).collect(),
            ..Default::default()
        }];
        let request = CreateTopicsRequest { topics, timeout_ms: BROKER_TIMEOUT_MS, validate_only: false };
        let resource = format!("topic {}", topic.name);
        self.on_controller(|client| {
            let result = client.call(&request)?.topics.pop().ok_or_else(|| empty_response(&resource))?;
            check(result.error_code, &resource, result.error_message.as_deref())?;
            Ok(result)
        })
    }

    /// Increases the number of partitions of a topic to `count`, or only checks that this is possible.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `INVALID_PARTITIONS`.
    pub fn create_partitions(&mut self, topic: &str, count: i32, validate_only: bool) -> Result<(), ClientError> {
        let topics = vec![CreatePartitionsTopic { name: topic.to_owned(), count, assignments: None }];
        let request = CreatePartitionsRequest { topics, timeout_ms: BROKER_TIMEOUT_MS, validate_only };
        let resource = format!("topic {topic}");
        self.on_controller(|client| {
            let result = client.call(&request)?.results.pop().ok_or_else(|| empty_response(&resource))?;
            check(result.error_code, &resource, result.error_message.as_deref())
        })
    }

    /// Deletes topics.
    ///
    /// # Errors
    /// Fails if the request fails or any topic cannot be deleted. The other topics are deleted nevertheless.
    pub fn delete_topics(&mut self, names: &[String]) -> Result<(), ClientError> {
        let errors = self.delete_each_topic(names)?.into_iter().filter_map(Result::err);
        ClientError::combine(errors.collect()).map_or(Ok(()), Err)
    }

    /// Deletes topics, and returns for each either its name or the reason why it was not deleted.
    pub fn delete_each_topic(&mut self, names: &[String]) -> Result<Vec<Result<String, ClientError>>, ClientError> {
        // Versions below 6 use `topic_names` and later versions use `topics`. The encoder writes only the field that
        // applies.
        let state = |name: &String| DeleteTopicState { name: Some(name.clone()), ..Default::default() };
        let request = DeleteTopicsRequest {
            topics: names.iter().map(state).collect(),
            topic_names: names.to_vec(),
            timeout_ms: BROKER_TIMEOUT_MS,
        };
        self.on_controller(|client| {
            let mut results = Vec::new();
            for topic in client.call(&request)?.responses {
                let name = topic.name.unwrap_or_else(|| topic.topic_id.to_string());
                match check(topic.error_code, &format!("topic {name}"), topic.error_message.as_deref()) {
                    Err(error) if error.code() == Some(ErrorCode::NotController) => return Err(error),
                    result => results.push(result.map(|()| name)),
                }
            }
            Ok(results)
        })
    }

    /// Runs an operation on this connection, and again on the controller if this broker does not forward it. Sakia and
    /// KRaft clusters forward, but clusters with ZooKeeper do not.
    pub(crate) fn on_controller<T>(
        &mut self,
        operation: impl Fn(&mut Self) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        match operation(self) {
            Err(error) if error.code() == Some(ErrorCode::NotController) => {
                let metadata = self.metadata(Some(&[]))?;
                let controller = metadata.brokers.iter().find(|broker| broker.node_id == metadata.controller_id);
                operation(&mut self.connect_to(&BrokerAddress::of(controller.ok_or(error)?)?)?)
            }
            result => result,
        }
    }

    /// Returns the address of a consumer group's coordinator.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected. A cluster responds with `COORDINATOR_NOT_AVAILABLE` while it creates
    /// its offsets topic.
    pub fn find_coordinator(&mut self, group: &str) -> Result<BrokerAddress, ClientError> {
        let found = self.call(&FindCoordinatorRequest::for_group(group))?.into_coordinator();
        check(found.error_code, &format!("coordinator of group {group}"), found.error_message.as_deref())?;
        BrokerAddress::advertised(found.node_id, &found.host, found.port)
    }

    /// Returns the committed offsets of a group. The connected broker must be the group's coordinator.
    pub fn committed_offsets(&mut self, group: &str) -> Result<PartitionOffsets, ClientError> {
        // Versions below 8 take one group and later ones take a list. The encoder writes only the field that applies.
        let query = OffsetFetchRequestGroup { group_id: group.to_owned(), ..Default::default() };
        let request = OffsetFetchRequest { group_id: group.to_owned(), groups: vec![query], ..Default::default() };
        let response = self.call_with_topic_names(&request)?;
        let resource = format!("offsets of group {group}");
        check(response.error_code, &resource, None)?;
        let mut offsets = BTreeMap::new();
        for topic in response.topics {
            for row in topic.partitions {
                check(row.error_code, &resource, None)?;
                offsets.insert((topic.name.clone(), row.partition_index), row.committed_offset);
            }
        }
        for group in response.groups {
            check(group.error_code, &resource, None)?;
            for topic in group.topics {
                for row in topic.partitions {
                    check(row.error_code, &resource, None)?;
                    offsets.insert((topic.name.clone(), row.partition_index), row.committed_offset);
                }
            }
        }
        offsets.retain(|_, offset| *offset >= 0);
        Ok(offsets)
    }

    /// Returns the values of those `keys` that the connected broker has. `node_id` must be the id of that broker.
    pub fn broker_configs(&mut self, node_id: i32, keys: &[&str]) -> Result<BTreeMap<String, String>, ClientError> {
        self.describe_configs(RESOURCE_BROKER, &node_id.to_string(), keys, &format!("configs of broker {node_id}"))
    }

    /// Returns the effective values of those `keys` that a topic has.
    pub fn topic_configs(&mut self, topic: &str, keys: &[&str]) -> Result<BTreeMap<String, String>, ClientError> {
        self.describe_configs(RESOURCE_TOPIC, topic, keys, &format!("configs of topic {topic}"))
    }

    fn describe_configs(
        &mut self,
        resource_type: i8,
        name: &str,
        keys: &[&str],
        resource: &str,
    ) -> Result<BTreeMap<String, String>, ClientError> {
        let resources = vec![DescribeConfigsResource {
            resource_type,
            resource_name: name.to_owned(),
            configuration_keys: Some(keys.iter().map(|key| (*key).to_owned()).collect()),
        }];
        let mut response = self.call(&DescribeConfigsRequest { resources, ..Default::default() })?;
        let result = response.results.pop().ok_or_else(|| empty_response(resource))?;
        check(result.error_code, resource, result.error_message.as_deref())?;
        Ok(result.configs.into_iter().filter_map(|config| Some((config.name, config.value?))).collect())
    }
}

pub(crate) fn empty_response(resource: &str) -> ClientError {
    ClientError::InvalidResponse(format!("{resource}: the response is empty"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_protocol::api::ApiKey;
    use sakia_protocol::list_offsets::LATEST;
    use sakia_protocol::messages::create_topics::CreateTopicsResponse;
    use sakia_protocol::messages::list_offsets::{
        ListOffsetsPartitionResponse, ListOffsetsResponse, ListOffsetsTopicResponse,
    };
    use sakia_protocol::messages::metadata::{MetadataResponsePartition, MetadataResponseTopic};

    use super::*;
    use crate::test_broker::TestBroker;

    fn topic_metadata(broker: &TestBroker, error: ErrorCode, leader_id: i32) -> MetadataResponse {
        let topic = MetadataResponseTopic {
            error_code: error.code(),
            name: Some("t".to_owned()),
            partitions: vec![MetadataResponsePartition { leader_id, ..Default::default() }],
            ..Default::default()
        };
        MetadataResponse { topics: vec![topic], ..broker.metadata() }
    }

    fn offsets(error: ErrorCode) -> ListOffsetsResponse {
        let partition = ListOffsetsPartitionResponse { error_code: error.code(), offset: 7, ..Default::default() };
        let topics = vec![ListOffsetsTopicResponse { name: "t".to_owned(), partitions: vec![partition] }];
        ListOffsetsResponse { topics, ..Default::default() }
    }

    #[test]
    fn create_topic_is_repeated_on_the_controller() {
        let broker = TestBroker::start();
        let controller = TestBroker::start();
        let response = |error: ErrorCode| {
            let topic = CreatableTopicResult { error_code: error.code(), num_partitions: 3, ..Default::default() };
            CreateTopicsResponse { topics: vec![topic], ..Default::default() }
        };
        broker.expect(ApiKey::CreateTopics, response(ErrorCode::NotController));
        broker.expect(ApiKey::Metadata, controller.metadata());
        controller.expect(ApiKey::CreateTopics, response(ErrorCode::None));
        assert_eq!(broker.connect().create_topic(&NewTopic::default()).unwrap().num_partitions, 3);
    }

    #[test]
    fn waits_until_the_leader_serves_the_partition() {
        let broker = TestBroker::start();
        let topics = ["t".to_owned()];
        broker.expect(ApiKey::Metadata, topic_metadata(&broker, ErrorCode::UnknownTopicOrPartition, -1));
        broker.expect(ApiKey::Metadata, topic_metadata(&broker, ErrorCode::None, -1));
        for error in [ErrorCode::NotLeaderOrFollower, ErrorCode::None, ErrorCode::None] {
            broker.expect(ApiKey::Metadata, topic_metadata(&broker, ErrorCode::None, TestBroker::ID));
            broker.expect(ApiKey::ListOffsets, offsets(error));
        }
        let mut client = broker.cluster(Duration::ZERO);
        client.wait_for_leaders(&topics, Duration::from_secs(60)).unwrap();
        assert_eq!(client.topic_offsets(&topics, LATEST).unwrap(), PartitionOffsets::from([(("t".to_owned(), 0), 7)]));
    }

    #[test]
    fn wait_ends_at_the_timeout_or_at_a_permanent_error() {
        let broker = TestBroker::start();
        let topics = ["t".to_owned()];
        broker.expect(ApiKey::Metadata, topic_metadata(&broker, ErrorCode::None, -1));
        broker.expect(ApiKey::Metadata, topic_metadata(&broker, ErrorCode::TopicAuthorizationFailed, -1));
        let mut client = broker.cluster(Duration::ZERO);
        let error = client.wait_for_leaders(&topics, Duration::ZERO).unwrap_err().to_string();
        assert!(error.contains("within 0 s: t-0: LEADER_NOT_AVAILABLE"), "{error}");
        let error = client.wait_for_leaders(&topics, Duration::from_secs(60)).unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::TopicAuthorizationFailed));
    }
}
