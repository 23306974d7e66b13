//! Forwards admin requests to the controller and relays its responses, both unchanged.
//!
//! Every request gets a response before the client's timeout. If no controller responds, each entry gets
//! `REQUEST_TIMED_OUT`, as from a Kafka broker, and the operation may or may not have been applied.

use std::rc::Rc;
use std::time::Duration;

use sakia_controller::limits::CLUSTER_PARTITIONS_MAX;
use sakia_io::{oneshot, timeout};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use sakia_protocol::messages::alter_configs::{self, AlterConfigsRequest, AlterConfigsResponse};
use sakia_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
};
use sakia_protocol::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};
use sakia_protocol::messages::create_topics::{CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse};
use sakia_protocol::messages::delete_topics::{DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse};
use sakia_protocol::messages::describe_quorum::{DescribeQuorumRequest, DescribeQuorumResponse};
use sakia_protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult, TopicPartitions,
};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterConfigsResourceResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use sakia_protocol::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};
use sakia_protocol::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use sakia_protocol::messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};
use sakia_protocol::messages::update_features::{UpdateFeaturesRequest, UpdateFeaturesResponse};

use super::{ApiContext, decode, respond};
use crate::cluster::messages::ControlMessage;

/// The minimum time to wait for the controller, even if the client's timeout is shorter. It covers a controller
/// failover.
const FORWARD_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The maximum time to wait for the controller, including failed attempts to reach it.
const FORWARD_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The maximum size of a forwarded request. A larger request closes the client's connection.
///
/// The response repeats each requested name with an error message, so it could exceed the controller's response size
/// limit and break the controller connection that all requests of this broker share. For the same reason, a request is
/// rejected if it has more entries than a cluster can have partitions: a one-byte entry can produce a whole error
/// message.
///
/// The limit accommodates MirrorMaker, which sends all configs of all its topics at once: about 11 MB for 10,000
/// topics.
const FORWARDED_BYTES_MAX: usize = 16 << 20;

/// The error message that the client gets if no controller responds.
const TIMEOUT_MESSAGE: &str = "Timed out waiting for a response from the controller.";

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    relay(&context, &request).await
}

/// Enforces [`FORWARDED_BYTES_MAX`].
pub(super) fn check_size(request: &Request) -> Result<(), Response> {
    if request.frame.len() <= FORWARDED_BYTES_MAX {
        return Ok(());
    }
    Err(Response::Close(format!("{} request is too large to forward to the controller", request.api_key.name())))
}

/// Sends a request to the controller and returns its response.
pub(super) async fn relay(context: &ApiContext, request: &Request) -> Response {
    let forwarded = match check_size(request).and_then(|()| ForwardedRequest::new(request)) {
        Ok(forwarded) => forwarded,
        Err(close) => return close,
    };
    if forwarded.entry_count() > CLUSTER_PARTITIONS_MAX {
        return Response::Close(format!(
            "{} request has more entries than a cluster can have partitions",
            request.api_key.name()
        ));
    }
    let max_wait = forwarded.timeout();
    let (reply, receiver) = oneshot();
    let message = ControlMessage::Forward { frame: request.frame.clone(), timeout: max_wait, reply };
    let round_trip = async {
        context.control.send(message).await.ok()?;
        receiver.await.flatten()
    };
    match request.wait_for(timeout(max_wait, round_trip)).await {
        Ok(Some(frame)) => Response::Frame(vec![frame]),
        Ok(None) | Err(_) => forwarded.timeout_response(request),
    }
}

/// A decoded copy of a forwarded request, which is kept to build the timeout response.
enum ForwardedRequest {
    CreateTopics(CreateTopicsRequest),
    DeleteTopics(DeleteTopicsRequest),
    CreatePartitions(CreatePartitionsRequest),
    UnregisterBroker,
    DescribeQuorum(DescribeQuorumRequest),
    AddRaftVoter(AddRaftVoterRequest),
    RemoveRaftVoter,
    UpdateFeatures(UpdateFeaturesRequest),
    ElectLeaders(ElectLeadersRequest),
    AlterPartitionReassignments(AlterPartitionReassignmentsRequest),
    ListPartitionReassignments(ListPartitionReassignmentsRequest),
    AlterConfigs(AlterConfigsRequest),
    IncrementalAlterConfigs(IncrementalAlterConfigsRequest),
}

impl ForwardedRequest {
    fn new(request: &Request) -> Result<Self, Response> {
        match request.api_key {
            ApiKey::CreateTopics => Ok(Self::CreateTopics(decode(request)?)),
            ApiKey::DeleteTopics => Ok(Self::DeleteTopics(decode(request)?)),
            ApiKey::CreatePartitions => Ok(Self::CreatePartitions(decode(request)?)),
            ApiKey::UnregisterBroker => decode(request).map(|_: UnregisterBrokerRequest| Self::UnregisterBroker),
            ApiKey::DescribeQuorum => Ok(Self::DescribeQuorum(decode(request)?)),
            ApiKey::AddRaftVoter => Ok(Self::AddRaftVoter(decode(request)?)),
            ApiKey::RemoveRaftVoter => decode::<RemoveRaftVoterRequest>(request).map(|_| Self::RemoveRaftVoter),
            ApiKey::UpdateFeatures => Ok(Self::UpdateFeatures(decode(request)?)),
            ApiKey::ElectLeaders => Ok(Self::ElectLeaders(decode(request)?)),
            ApiKey::AlterPartitionReassignments => Ok(Self::AlterPartitionReassignments(decode(request)?)),
            ApiKey::ListPartitionReassignments => Ok(Self::ListPartitionReassignments(decode(request)?)),
            ApiKey::AlterConfigs => Ok(Self::AlterConfigs(decode(request)?)),
            ApiKey::IncrementalAlterConfigs => Ok(Self::IncrementalAlterConfigs(decode(request)?)),
            other => Err(Response::Close(format!("{} requests cannot be forwarded to the controller", other.name()))),
        }
    }

    /// Returns the number of entries that the response will have.
    fn entry_count(&self) -> usize {
        match self {
            Self::CreateTopics(request) => request.topics.len(),
            Self::DeleteTopics(request) => request.topic_names.len() + request.topics.len(),
            Self::CreatePartitions(request) => request.topics.len(),
            Self::UnregisterBroker => 1,
            Self::DescribeQuorum(request) => request.topics.iter().map(|topic| topic.partitions.len()).sum(),
            Self::AddRaftVoter(_) | Self::RemoveRaftVoter => 1,
            Self::UpdateFeatures(request) => request.feature_updates.len(),
            Self::ElectLeaders(request) => {
                request.topic_partitions.iter().flatten().map(|topic| topic.partitions.len()).sum()
            }
            Self::AlterPartitionReassignments(request) => {
                request.topics.iter().map(|topic| topic.partitions.len().max(1)).sum()
            }
            Self::ListPartitionReassignments(request) => {
                request.topics.iter().flatten().map(|topic| topic.partition_indexes.len()).sum()
            }
            Self::AlterConfigs(request) => request.resources.len(),
            Self::IncrementalAlterConfigs(request) => request.resources.len(),
        }
    }

    /// Returns how long to wait for the controller, which is slightly less than the client's timeout.
    fn timeout(&self) -> Duration {
        let requested = match self {
            Self::CreateTopics(request) => request.timeout_ms,
            Self::DeleteTopics(request) => request.timeout_ms,
            Self::CreatePartitions(request) => request.timeout_ms,
            Self::AddRaftVoter(request) => request.timeout_ms,
            Self::UpdateFeatures(request) => request.timeout_ms,
            Self::ElectLeaders(request) => request.timeout_ms,
            Self::AlterPartitionReassignments(request) => request.timeout_ms,
            Self::ListPartitionReassignments(request) => request.timeout_ms,
            // These requests have no timeout field. Clients wait 30 seconds by default.
            Self::AlterConfigs(_)
            | Self::IncrementalAlterConfigs(_)
            | Self::DescribeQuorum(_)
            | Self::RemoveRaftVoter
            | Self::UnregisterBroker => 30_000,
        };
        let requested = Duration::from_millis(u64::try_from(requested).unwrap_or(0));
        // The lower bound is needed because some clients send 0 and apply a timeout of their own.
        (requested - (requested / 10).min(Duration::from_secs(1))).clamp(FORWARD_TIMEOUT_MIN, FORWARD_TIMEOUT_MAX)
    }

    fn timeout_response(self, request: &Request) -> Response {
        let error_code = ErrorCode::RequestTimedOut.code();
        let error_message = || Some(TIMEOUT_MESSAGE.to_owned());
        macro_rules! top_level_error {
            ($response:ident) => {
                respond(request, &$response { error_code, error_message: error_message(), ..Default::default() })
            };
        }
        match self {
            Self::CreateTopics(requested) => {
                let entry = |name| CreatableTopicResult {
                    name,
                    error_code,
                    error_message: error_message(),
                    ..CreatableTopicResult::default()
                };
                let topics = requested.topics.into_iter().map(|topic| entry(topic.name)).collect();
                respond(request, &CreateTopicsResponse { topics, ..CreateTopicsResponse::default() })
            }
            Self::DeleteTopics(requested) => {
                let entry = |name, topic_id| DeletableTopicResult {
                    name,
                    topic_id,
                    error_code,
                    error_message: error_message(),
                };
                let by_name = requested.topic_names.into_iter().map(|name| entry(Some(name), Uuid::ZERO));
                let topics = requested.topics.into_iter().map(|topic| entry(topic.name, topic.topic_id));
                let responses = by_name.chain(topics).collect();
                respond(request, &DeleteTopicsResponse { responses, ..DeleteTopicsResponse::default() })
            }
            Self::CreatePartitions(requested) => {
                let entry = |name| CreatePartitionsTopicResult { name, error_code, error_message: error_message() };
                let results = requested.topics.into_iter().map(|topic| entry(topic.name)).collect();
                respond(request, &CreatePartitionsResponse { results, ..CreatePartitionsResponse::default() })
            }
            Self::UnregisterBroker => top_level_error!(UnregisterBrokerResponse),
            Self::DescribeQuorum(_) => top_level_error!(DescribeQuorumResponse),
            Self::AddRaftVoter(_) => top_level_error!(AddRaftVoterResponse),
            Self::RemoveRaftVoter => top_level_error!(RemoveRaftVoterResponse),
            Self::UpdateFeatures(_) => top_level_error!(UpdateFeaturesResponse),
            Self::ElectLeaders(requested) => {
                let entry = |partition_id| PartitionResult { partition_id, error_code, error_message: error_message() };
                let topic = |TopicPartitions { topic, partitions }| ReplicaElectionResult {
                    topic,
                    partition_result: partitions.into_iter().map(entry).collect(),
                };
                let topics = requested.topic_partitions.unwrap_or_default();
                let replica_election_results = topics.into_iter().map(topic).collect();
                respond(request, &ElectLeadersResponse { throttle_time_ms: 0, error_code, replica_election_results })
            }
            Self::AlterPartitionReassignments(_) => top_level_error!(AlterPartitionReassignmentsResponse),
            Self::ListPartitionReassignments(_) => top_level_error!(ListPartitionReassignmentsResponse),
            Self::AlterConfigs(requested) => {
                let entry =
                    |resource: alter_configs::AlterConfigsResource| alter_configs::AlterConfigsResourceResponse {
                        error_code,
                        error_message: error_message(),
                        resource_type: resource.resource_type,
                        resource_name: resource.resource_name,
                    };
                let responses = requested.resources.into_iter().map(entry).collect();
                respond(request, &AlterConfigsResponse { throttle_time_ms: 0, responses })
            }
            Self::IncrementalAlterConfigs(requested) => {
                let entry = |resource: AlterConfigsResource| AlterConfigsResourceResponse {
                    error_code,
                    error_message: error_message(),
                    resource_type: resource.resource_type,
                    resource_name: resource.resource_name,
                };
                let responses = requested.resources.into_iter().map(entry).collect();
                respond(request, &IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses })
            }
        }
    }
}
