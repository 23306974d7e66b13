//! Requests that the controller decides: sent to it as they were received, answered as it answers.
//!
//! Invariant: every one is answered before its client gives it up. Without a controller the answer is REQUEST_TIMED_OUT for each
//! topic, as from a Kafka broker: what was asked for may be done or not.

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

/// How long it may take if the client allows less: a change of the active controller passes meanwhile.
const FORWARD_MIN: Duration = Duration::from_secs(1);

/// How long a forwarded request may take, unanswered attempts to reach the controller included.
const FORWARD_MAX: Duration = Duration::from_secs(30);

/// Bytes of a request that is forwarded. A larger one closes its connection: its answer, which names and explains what was
/// asked for, might break the connection to the controller that all of a broker's requests share (`ADMIN_ANSWER_BYTES_MAX`).
/// So does one for more rows than a cluster has partitions: a byte may ask for a row, and each has a sentence.
/// MirrorMaker sends every setting of all its topics at once: some 11 MB for 10,000 topics.
const FORWARDED_BYTES_MAX: usize = 16 << 20;

/// What a client is told if no controller answered.
const TIMED_OUT: &str = "no controller answered in time";

pub(super) async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    if request.frame.len() > FORWARDED_BYTES_MAX {
        return Response::Close(format!("{} request is too large for the controller", request.api_key.name()));
    }
    let unanswered = match Unanswered::new(&request) {
        Ok(unanswered) => unanswered,
        Err(refused) => return refused,
    };
    if unanswered.rows() > CLUSTER_PARTITIONS_MAX {
        return Response::Close(format!("{} request names more than a cluster can have", request.api_key.name()));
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

/// A request, kept in case it is not answered.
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
            other => Err(Response::Close(format!("{} is not forwarded", other.name()))),
        }
    }

    /// Rows of the answer.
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

    /// How long the controller is waited for: a little less than the client waits.
    fn limit(&self) -> Duration {
        let asked = match self {
            Self::CreateTopics(request) => request.timeout_ms,
            Self::DeleteTopics(request) => request.timeout_ms,
            Self::CreatePartitions(request) => request.timeout_ms,
            Self::ElectLeaders(request) => request.timeout_ms,
            // They name no limit; clients wait 30 s unless they are told otherwise.
            Self::IncrementalAlterConfigs(_) | Self::DescribeQuorum(_) => 30_000,
        };
        let asked = Duration::from_millis(u64::try_from(asked).unwrap_or(0));
        // Some clients send 0 and wait by a limit of their own.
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
