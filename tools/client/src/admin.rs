//! Administrative requests for the cluster and its topics: metadata, configs, replicas, elections and reassignments.

use std::collections::BTreeMap;

use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use sakia_protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use sakia_protocol::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreatableTopicResult, CreateTopicsRequest,
};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_cluster::{DescribeClusterRequest, DescribeClusterResponse};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsRequest, DescribeLogDirsResult,
};
use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, TopicReplicas};
use sakia_protocol::messages::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_protocol::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use sakia_protocol::messages::unregister_broker::UnregisterBrokerRequest;

use crate::{BrokerAddress, Client, ClientError, TopicPartition, check};

/// The timeout that the broker applies to a request. The client's default timeout is longer.
pub(crate) const BROKER_TIMEOUT_MS: i32 = 10_000;

// Kafka's codes for the types of resources.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
const RESOURCE_GROUP: i8 = 32;

// Kafka's codes for the operations on a config.
const OPERATION_SET: i8 = 0;
const OPERATION_DELETE: i8 = 1;

/// A topic to create.
#[derive(Clone, Debug, Default)]
pub struct NewTopic {
    pub name: String,
    /// The number of partitions, or `None` for the broker's `num.partitions`.
    pub partitions: Option<i32>,
    /// The number of replicas, or `None` for the broker's `default.replication.factor`.
    pub replication_factor: Option<i16>,
    pub configs: Vec<(String, String)>,
}

/// An offset for each topic name and partition index.
pub type PartitionOffsets = BTreeMap<TopicPartition, i64>;

/// The number of topics or groups that one request names.
pub(crate) const NAMES_PER_REQUEST: usize = 1_000;

// Kafka's codes for the sources of the values that are set on a topic and on a group.
const SOURCE_TOPIC: i8 = 1;
const SOURCE_GROUP: i8 = 8;

/// The names and values of configs, by topic name.
pub type TopicConfigs = BTreeMap<String, BTreeMap<String, String>>;

type ConfigResults = BTreeMap<String, Result<BTreeMap<String, String>, ClientError>>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ElectionType {
    /// Moves leadership to the preferred replica if that is in sync.
    Preferred,
    /// Makes any live replica the leader of an offline partition, which can lose acknowledged records.
    Unclean,
}

/// The outcome of the election for each topic name and partition index.
pub type ElectionResults = BTreeMap<(String, i32), Result<(), ClientError>>;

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

fn without_hidden(configs: BTreeMap<String, Option<String>>) -> BTreeMap<String, String> {
    configs.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

impl Client {
    /// Fetches the metadata of the brokers and of the given topics, or of all topics if `topics` is `None`. The request
    /// never creates a topic.
    ///
    /// # Errors
    /// Fails if the request fails. The error codes of topics and partitions are not checked.
    pub fn metadata(&mut self, topics: Option<&[String]>) -> Result<MetadataResponse, ClientError> {
        self.call(&MetadataRequest::for_topics(topics))
    }

    /// Returns the cluster id and all registered brokers, including fenced ones.
    ///
    /// # Errors
    /// Fails if the request fails, or with [`ClientError::Rejected`] if the broker responds with an error code.
    pub fn describe_cluster(&mut self) -> Result<DescribeClusterResponse, ClientError> {
        let include_fenced_brokers = self.versions().highest(ApiKey::DescribeCluster) >= Some(2);
        let response = self.call(&DescribeClusterRequest { include_fenced_brokers, ..Default::default() })?;
        check(response.error_code, "cluster", response.error_message.as_deref())?;
        Ok(response)
    }

    /// Like [`Self::describe_cluster`], but returns `None` if the node rejects or does not support the request.
    ///
    /// # Errors
    /// Fails only if the connection does.
    pub fn try_describe_cluster(&mut self) -> Result<Option<DescribeClusterResponse>, ClientError> {
        match self.describe_cluster() {
            Err(error) if error.is_connection_failure() => Err(error),
            result => Ok(result.ok()),
        }
    }

    /// Returns whether the broker knows no way to the controller. A node that cannot tell counts as not cut off.
    pub(crate) fn is_cut_off(&mut self) -> Result<bool, ClientError> {
        Ok(self.try_describe_cluster()?.is_some_and(|cluster| cluster.controller_id < 0))
    }

    /// Removes the registration of a broker, without moving its replicas. It succeeds if there is none.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn unregister_broker(&mut self, broker_id: i32) -> Result<(), ClientError> {
        let response = self.call(&UnregisterBrokerRequest { broker_id })?;
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::BrokerIdNotRegistered => Ok(()),
            _ => check(response.error_code, &format!("broker {broker_id}"), response.error_message.as_deref()),
        }
    }

    /// Returns the log directories of the connected broker, with the sizes of `topics`, or of all topics for `None`.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected as a whole. The error code of each directory is not checked.
    pub fn describe_log_dirs(
        &mut self,
        topics: Option<Vec<DescribableLogDirTopic>>,
    ) -> Result<Vec<DescribeLogDirsResult>, ClientError> {
        let response = self.call(&DescribeLogDirsRequest { topics })?;
        check(response.error_code, "log directories", None)?;
        Ok(response.results)
    }

    /// Creates a topic. Call [`crate::ClusterClient::wait_for_leaders`] before using it.
    ///
    /// # Errors
    /// Fails if the request fails or the cluster rejects the topic, for example with `TOPIC_ALREADY_EXISTS`.
    pub fn create_topic(&mut self, topic: &NewTopic) -> Result<CreatableTopicResult, ClientError> {
        self.send_create_topic(topic, false)
    }

    /// Returns the effective configs that a topic would have, without creating it.
    ///
    /// # Errors
    /// Fails if the topic could not be created, or if the user may not describe its configs.
    pub fn configs_of_new_topic(&mut self, topic: &NewTopic) -> Result<BTreeMap<String, String>, ClientError> {
        let result = self.send_create_topic(topic, true)?;
        check(result.topic_config_error_code, &format!("configs of topic {}", topic.name), None)?;
        Ok(result.configs.into_iter().flatten().filter_map(|config| Some((config.name, config.value?))).collect())
    }

    fn send_create_topic(
        &mut self,
        topic: &NewTopic,
        validate_only: bool,
    ) -> Result<CreatableTopicResult, ClientError> {
        let config =
            |(name, value): &(String, String)| CreatableTopicConfig { name: name.clone(), value: Some(value.clone()) };
        let topics = vec![CreatableTopic {
            name: topic.name.clone(),
            num_partitions: topic.partitions.unwrap_or(-1),
            replication_factor: topic.replication_factor.unwrap_or(-1),
            configs: topic.configs.iter().map(config).collect(),
            ..Default::default()
        }];
        let request = CreateTopicsRequest { topics, timeout_ms: BROKER_TIMEOUT_MS, validate_only };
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
    ///
    /// # Errors
    /// Fails if the request fails or does not reach the active controller. Topics may have been deleted nevertheless.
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

    /// Returns the values of those `keys` that the connected broker has. `node_id` must be the id of that broker.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn broker_configs(&mut self, node_id: i32, keys: &[&str]) -> Result<BTreeMap<String, String>, ClientError> {
        self.broker_configs_with_hidden(node_id, keys).map(without_hidden)
    }

    /// Like [`Self::broker_configs`], with `None` for a key whose value the broker hides.
    ///
    /// # Errors
    /// Fails as [`Self::broker_configs`] does.
    pub fn broker_configs_with_hidden(
        &mut self,
        node_id: i32,
        keys: &[&str],
    ) -> Result<BTreeMap<String, Option<String>>, ClientError> {
        self.describe_configs(RESOURCE_BROKER, &node_id.to_string(), keys, &format!("configs of broker {node_id}"))
    }

    /// Returns the values of those `keys` that are set as defaults for all brokers.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn default_broker_configs(&mut self, keys: &[&str]) -> Result<BTreeMap<String, String>, ClientError> {
        self.describe_configs(RESOURCE_BROKER, "", keys, "default configs of the brokers").map(without_hidden)
    }

    /// Returns the effective values of those `keys` that a topic has.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `UNKNOWN_TOPIC_OR_PARTITION`.
    pub fn topic_configs(&mut self, topic: &str, keys: &[&str]) -> Result<BTreeMap<String, String>, ClientError> {
        self.describe_configs(RESOURCE_TOPIC, topic, keys, &format!("configs of topic {topic}")).map(without_hidden)
    }

    fn describe_configs(
        &mut self,
        resource_type: i8,
        name: &str,
        keys: &[&str],
        resource: &str,
    ) -> Result<BTreeMap<String, Option<String>>, ClientError> {
        let resources = vec![DescribeConfigsResource {
            resource_type,
            resource_name: name.to_owned(),
            configuration_keys: Some(keys.iter().map(|key| (*key).to_owned()).collect()),
        }];
        let mut response = self.call(&DescribeConfigsRequest { resources, ..Default::default() })?;
        let result = response.results.pop().ok_or_else(|| empty_response(resource))?;
        check(result.error_code, resource, result.error_message.as_deref())?;
        Ok(result.configs.into_iter().map(|config| (config.name, config.value)).collect())
    }

    /// Returns the effective values of `keys`, or for `None` the values that are set on the topics themselves. Topics
    /// that do not exist, and sensitive values, are omitted.
    ///
    /// # Errors
    /// Fails if a request fails or is rejected for any topic.
    pub fn configs_of_topics(&mut self, topics: &[&str], keys: Option<&[&str]>) -> Result<TopicConfigs, ClientError> {
        self.configs_of_each_topic(topics, keys)?.into_iter().map(|(topic, configs)| Ok((topic, configs?))).collect()
    }

    /// Like [`Self::configs_of_topics`], with a result for each topic.
    ///
    /// # Errors
    /// Fails if a request fails. A rejected topic has an error as its result, and an unknown topic is omitted.
    pub fn configs_of_each_topic(
        &mut self,
        topics: &[&str],
        keys: Option<&[&str]>,
    ) -> Result<ConfigResults, ClientError> {
        self.configs_of_each(RESOURCE_TOPIC, topics, keys)
    }

    /// Returns the values that are set on each group (KIP-848).
    ///
    /// # Errors
    /// Fails if a request fails. A rejected group has an error as its result.
    pub fn configs_of_each_group(&mut self, groups: &[&str]) -> Result<ConfigResults, ClientError> {
        self.configs_of_each(RESOURCE_GROUP, groups, None)
    }

    fn configs_of_each(
        &mut self,
        resource_type: i8,
        names: &[&str],
        keys: Option<&[&str]>,
    ) -> Result<ConfigResults, ClientError> {
        let (kind, own_source) =
            if resource_type == RESOURCE_GROUP { ("group", SOURCE_GROUP) } else { ("topic", SOURCE_TOPIC) };
        let resource = |name: &&str| DescribeConfigsResource {
            resource_type,
            resource_name: (*name).to_owned(),
            configuration_keys: keys.map(|keys| keys.iter().map(|key| (*key).to_owned()).collect()),
        };
        let mut configs = ConfigResults::new();
        for names in names.chunks(NAMES_PER_REQUEST) {
            let request =
                DescribeConfigsRequest { resources: names.iter().map(resource).collect(), ..Default::default() };
            for result in self.call(&request)?.results {
                if result.error_code == ErrorCode::UnknownTopicOrPartition.code() {
                    continue;
                }
                let checked = check(
                    result.error_code,
                    &format!("{kind} {}", result.resource_name),
                    result.error_message.as_deref(),
                );
                let selected = result.configs.into_iter().filter(|it| keys.is_some() || it.config_source == own_source);
                let values = selected.filter_map(|it| Some((it.name, it.value?)));
                configs.insert(result.resource_name, checked.map(|()| values.collect()));
            }
        }
        Ok(configs)
    }

    /// Sets the same configs on some topics, and resets those whose value is `None`.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `INVALID_CONFIG`. Other topics may have changed.
    pub fn alter_topic_configs(
        &mut self,
        topics: &[&str],
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<(), ClientError> {
        let configs = changes.iter().map(|(name, value)| AlterableConfig {
            name: name.clone(),
            config_operation: if value.is_some() { OPERATION_SET } else { OPERATION_DELETE },
            value: value.clone(),
        });
        let resource = |topic: &&str| AlterConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name: (*topic).to_owned(),
            configs: configs.clone().collect(),
        };
        for topics in topics.chunks(NAMES_PER_REQUEST) {
            let resources = topics.iter().map(resource).collect();
            for result in self.call(&IncrementalAlterConfigsRequest { resources, validate_only: false })?.responses {
                let resource = format!("configs of topic {}", result.resource_name);
                check(result.error_code, &resource, result.error_message.as_deref())?;
            }
        }
        Ok(())
    }

    /// Returns the offsets, sizes and replication paths of the replicas on this broker. The error codes of the topics
    /// are not checked, and a `tiered_bytes` of -1 means that the size is not known yet.
    ///
    /// # Errors
    /// [`ClientError::Unsupported`] if the broker closes the connection, as Apache Kafka does. The
    /// connection must not be used again. Also fails if the request fails or is rejected as a whole.
    pub fn describe_replicas(&mut self, request: &DescribeReplicasRequest) -> Result<Vec<TopicReplicas>, ClientError> {
        let response = self.call_with_version(request, 0)?;
        check(response.error_code, "replicas", None)?;
        Ok(response.topics)
    }

    /// Elects the leaders of `partitions`, or of all partitions for `None`. The results omit the partitions that needed
    /// no election.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected as a whole. The error of a single partition is in its result.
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

    /// Starts, replaces or cancels reassignments, and returns the outcome of each in the order of `reassignments`.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected as a whole. The error of a single partition is in its result.
    pub fn alter_partition_reassignments(
        &mut self,
        reassignments: &[NewReassignment],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        self.reassign(reassignments, true)
    }

    /// Like [`Self::alter_partition_reassignments`], but the controller rejects a change of the replication factor.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected as a whole. The error of a single partition is in its result.
    pub fn move_replicas(&mut self, moves: &[NewReassignment]) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        self.reassign(moves, false)
    }

    fn reassign(
        &mut self,
        reassignments: &[NewReassignment],
        allow_replication_factor_change: bool,
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        let mut by_topic: BTreeMap<&str, Vec<ReassignablePartition>> = BTreeMap::new();
        for NewReassignment { topic, partition, replicas } in reassignments {
            let entry = ReassignablePartition { partition_index: *partition, replicas: replicas.clone() };
            by_topic.entry(topic).or_default().push(entry);
        }
        let topics = by_topic.into_iter().map(|(name, partitions)| ReassignableTopic { name: name.into(), partitions });
        let request = AlterPartitionReassignmentsRequest {
            timeout_ms: BROKER_TIMEOUT_MS,
            allow_replication_factor_change,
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
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `CLUSTER_AUTHORIZATION_FAILED`.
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

pub(crate) fn empty_response(resource: &str) -> ClientError {
    ClientError::InvalidResponse(format!("{resource}: the response is empty"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_protocol::api::ApiKey;
    use sakia_protocol::api::error::ErrorCode;
    use sakia_protocol::list_offsets::LATEST;
    use sakia_protocol::messages::alter_partition_reassignments::{
        AlterPartitionReassignmentsResponse, ReassignablePartitionResponse, ReassignableTopicResponse,
    };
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
