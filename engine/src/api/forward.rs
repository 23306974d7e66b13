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

use super::{ApiContext, decode, respond};
use crate::cluster::messages::ControlMessage;

/// The minimum time to wait for the controller, even if the client's timeout is shorter. It covers a controller
/// failover.
const FORWARD_MIN: Duration = Duration::from_secs(1);

/// The maximum time to wait for the controller, including failed attempts to reach it.
const FORWARD_MAX: Duration = Duration::from_secs(30);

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
const TIMED_OUT: &str = "Timed out waiting for a response from the controller.";

pub(super) async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    if request.frame.len() > FORWARDED_BYTES_MAX {
        return Response::Close(format!(
            "{} request is too large to forward to the controller",
            request.api_key.name()
        ));
    }
    let unanswered = match Unanswered::new(&request) {
        Ok(unanswered) => unanswered,
        Err(refused) => return refused,
    };
    if unanswered.rows() > CLUSTER_PARTITIONS_MAX {
        return Response::Close(format!(
            "{} request has more entries than a cluster can have partitions",
            request.api_key.name()
        ));
    }
    let limit = unanswered.limit();
    let (reply, answer) = oneshot();
    let message = ControlMessage::Forward { frame: request.frame.clone(), limit, reply };
    let sent = async {
        context.control.send(message).await.ok()?;
        answer.await.flatten()
    };
    match request.wait_for(timeout(limit, sent)).await {
        Ok(Some(frame)) => Response::Pieces(vec![frame]),
        Ok(None) | Err(_) => unanswered.timed_out(&request),
    }
}

/// A decoded copy of a forwarded request, which is kept to build the timeout response.
enum Unanswered {
    CreateTopics(CreateTopicsRequest),
    DeleteTopics(DeleteTopicsRequest),
    CreatePartitions(CreatePartitionsRequest),
    DescribeQuorum(DescribeQuorumRequest),
    ElectLeaders(ElectLeadersRequest),
    IncrementalAlterConfigs(IncrementalAlterConfigsRequest),
}

impl Unanswered {
    fn new(request: &Request) -> Result<Self, Response> {
        match request.api_key {
            ApiKey::CreateTopics => Ok(Self::CreateTopics(decode(request)?)),
            ApiKey::DeleteTopics => Ok(Self::DeleteTopics(decode(request)?)),
            ApiKey::CreatePartitions => Ok(Self::CreatePartitions(decode(request)?)),
            ApiKey::DescribeQuorum => Ok(Self::DescribeQuorum(decode(request)?)),
            ApiKey::ElectLeaders => Ok(Self::ElectLeaders(decode(request)?)),
            ApiKey::IncrementalAlterConfigs => Ok(Self::IncrementalAlterConfigs(decode(request)?)),
            other => Err(Response::Close(format!("{} requests cannot be forwarded to the controller", other.name()))),
        }
    }

    /// Returns the number of entries that the response will have.
    fn rows(&self) -> usize {
        match self {
            Self::CreateTopics(request) => request.topics.len(),
            Self::DeleteTopics(request) => request.topic_names.len() + request.topics.len(),
            Self::CreatePartitions(request) => request.topics.len(),
            Self::DescribeQuorum(request) => request.topics.iter().map(|topic| topic.partitions.len()).sum(),
            Self::ElectLeaders(request) => {
                request.topic_partitions.iter().flatten().map(|topic| topic.partitions.len()).sum()
            }
            Self::IncrementalAlterConfigs(request) => request.resources.len(),
        }
    }

    /// Returns how long to wait for the controller, which is slightly less than the client's timeout.
    fn limit(&self) -> Duration {
        let asked = match self {
            Self::CreateTopics(request) => request.timeout_ms,
            Self::DeleteTopics(request) => request.timeout_ms,
            Self::CreatePartitions(request) => request.timeout_ms,
            Self::ElectLeaders(request) => request.timeout_ms,
            // These requests have no timeout field. Clients wait 30 seconds by default.
            Self::IncrementalAlterConfigs(_) | Self::DescribeQuorum(_) => 30_000,
        };
        let asked = Duration::from_millis(u64::try_from(asked).unwrap_or(0));
        // The lower bound is needed because some clients send 0 and apply a timeout of their own.
        (asked - (asked / 10).min(Duration::from_secs(1))).clamp(FORWARD_MIN, FORWARD_MAX)
    }

    fn timed_out(self, request: &Request) -> Response {
        let error_code = ErrorCode::RequestTimedOut.code();
        let error_message = || Some(TIMED_OUT.to_owned());
        match self {
            Self::CreateTopics(asked) => {
                let row = |name| CreatableTopicResult {
                    name,
                    error_code,
                    error_message: error_message(),
                    ..CreatableTopicResult::default()
                };
                let topics = asked.topics.into_iter().map(|topic| row(topic.name)).collect();
                respond(request, &CreateTopicsResponse { topics, ..CreateTopicsResponse::default() })
            }
            Self::DeleteTopics(asked) => {
                let row = |name, topic_id| DeletableTopicResult {
                    name,
                    topic_id,
                    error_code,
                    error_message: error_message(),
                };
                let named = asked.topic_names.into_iter().map(|name| row(Some(name), Uuid::ZERO));
                let topics = asked.topics.into_iter().map(|topic| row(topic.name, topic.topic_id));
                let responses = named.chain(topics).collect();
                respond(request, &DeleteTopicsResponse { responses, ..DeleteTopicsResponse::default() })
            }
            Self::CreatePartitions(asked) => {
                let row = |name| CreatePartitionsTopicResult { name, error_code, error_message: error_message() };
                let results = asked.topics.into_iter().map(|topic| row(topic.name)).collect();
                respond(request, &CreatePartitionsResponse { results, ..CreatePartitionsResponse::default() })
            }
            Self::DescribeQuorum(_) => {
                let error_message = error_message();
                respond(request, &DescribeQuorumResponse { error_code, error_message, ..Default::default() })
            }
            Self::ElectLeaders(asked) => {
                let row = |partition_id| PartitionResult { partition_id, error_code, error_message: error_message() };
                let topic = |TopicPartitions { topic, partitions }| ReplicaElectionResult {
                    topic,
                    partition_result: partitions.into_iter().map(row).collect(),
                };
                let topics = asked.topic_partitions.unwrap_or_default();
                let replica_election_results = topics.into_iter().map(topic).collect();
                respond(request, &ElectLeadersResponse { throttle_time_ms: 0, error_code, replica_election_results })
            }
            Self::IncrementalAlterConfigs(asked) => {
                let row = |resource: AlterConfigsResource| AlterConfigsResourceResponse {
                    error_code,
                    error_message: error_message(),
                    resource_type: resource.resource_type,
                    resource_name: resource.resource_name,
                };
                let responses = asked.resources.into_iter().map(row).collect();
                respond(request, &IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses })
            }
        }
    }
}
