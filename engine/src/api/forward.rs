//! Forwards admin requests to the controller and relays its responses, both unchanged. The controller
//! authorizes them, with the identity of the client.
//!
//! Every request gets a response before the client's timeout. If no controller responds, each entry gets
//! `REQUEST_TIMED_OUT`, as from a Kafka broker, and the operation may or may not have been applied.

use std::time::Duration;

use sakia_controller::limits::CLUSTER_PARTITIONS_MAX;
use sakia_controller::server::ErrorResponse;
use sakia_io::timeout;
use sakia_network::connection::{Request, Response};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages;
use sakia_replica::cluster::messages::ControlMessage;

use super::authorization::Delegated;
use super::errors::ErrorCodes;
use super::{ApiContext, decode, respond};

/// The minimum time to wait for the controller, even if the client's timeout is shorter. It covers a controller
/// failover.
const FORWARD_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The maximum time to wait for the controller, including failed attempts to reach it.
const FORWARD_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The timeout of the requests that have no such field, which is how long clients wait by default.
const DEFAULT_TIMEOUT_MS: i32 = 30_000;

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

const TIMEOUT_MESSAGE: &str = "Timed out waiting for a response from the controller.";

pub(super) fn check_size(request: &Request) -> Result<(), Response> {
    if request.frame.len() <= FORWARDED_BYTES_MAX {
        return Ok(());
    }
    Err(Response::Close(format!("{} request is too large to forward to the controller", request.api_key.name())))
}

pub(super) async fn relay(context: &ApiContext, request: &Request) -> Response {
    let forwarded = match check_size(request).and_then(|()| decode_forwarded(request)) {
        Ok(forwarded) => forwarded,
        Err(close) => return close,
    };
    if forwarded.entry_count > CLUSTER_PARTITIONS_MAX {
        return Response::Close(format!(
            "{} request has more entries than a cluster can have partitions",
            request.api_key.name()
        ));
    }
    let max_wait = forwarded.timeout();
    let client = ForwardedClient::of(request);
    let message = |reply| ControlMessage::Forward { frame: request.frame.clone(), client, timeout: max_wait, reply };
    match request.wait_for(timeout(max_wait, context.replicas.control.request(message))).await {
        Ok(Some(Some(frame))) => Response::Frame(vec![frame]),
        Ok(Some(None) | None) | Err(_) => (forwarded.respond_with_timeout)(request),
    }
}

/// Defines `decode_forwarded` for the listed APIs, and exempts them from the broker's authorization step.
macro_rules! forwarded_apis {
    ($($key:ident, $module:ident::$request:ident => $summarize:expr;)*) => {
        $(impl Delegated for messages::$module::$request {})*

        fn decode_forwarded(request: &Request) -> Result<ForwardedRequest, Response> {
            match request.api_key {
                $(ApiKey::$key => ForwardedRequest::of::<messages::$module::$request>(request, $summarize),)*
                key => Err(Response::Close(format!("{} requests cannot be forwarded to the controller", key.name()))),
            }
        }
    };
}

// The controller's `FORWARDED_APIS`, each with the number of entries and the timeout of a request.
forwarded_apis! {
    CreateTopics, create_topics::CreateTopicsRequest => |it| (it.topics.len(), it.timeout_ms);
    DeleteTopics, delete_topics::DeleteTopicsRequest => |it| (it.topic_names.len() + it.topics.len(), it.timeout_ms);
    CreatePartitions, create_partitions::CreatePartitionsRequest => |it| (it.topics.len(), it.timeout_ms);
    UnregisterBroker, unregister_broker::UnregisterBrokerRequest => |_| (1, DEFAULT_TIMEOUT_MS);
    DescribeQuorum, describe_quorum::DescribeQuorumRequest =>
        |it| (it.topics.iter().map(|topic| topic.partitions.len()).sum(), DEFAULT_TIMEOUT_MS);
    AddRaftVoter, add_raft_voter::AddRaftVoterRequest => |it| (1, it.timeout_ms);
    RemoveRaftVoter, remove_raft_voter::RemoveRaftVoterRequest => |_| (1, DEFAULT_TIMEOUT_MS);
    UpdateFeatures, update_features::UpdateFeaturesRequest => |it| (it.feature_updates.len(), it.timeout_ms);
    ElectLeaders, elect_leaders::ElectLeadersRequest =>
        |it| (it.topic_partitions.iter().flatten().map(|topic| topic.partitions.len()).sum(), it.timeout_ms);
    AlterPartitionReassignments, alter_partition_reassignments::AlterPartitionReassignmentsRequest =>
        |it| (it.topics.iter().map(|topic| topic.partitions.len().max(1)).sum(), it.timeout_ms);
    ListPartitionReassignments, list_partition_reassignments::ListPartitionReassignmentsRequest =>
        |it| (it.topics.iter().flatten().map(|topic| topic.partition_indexes.len()).sum(), it.timeout_ms);
    AlterConfigs, alter_configs::AlterConfigsRequest => |it| (it.resources.len(), DEFAULT_TIMEOUT_MS);
    IncrementalAlterConfigs, incremental_alter_configs::IncrementalAlterConfigsRequest =>
        |it| (it.resources.len(), DEFAULT_TIMEOUT_MS);
    CreateAcls, create_acls::CreateAclsRequest => |it| (it.creations.len(), DEFAULT_TIMEOUT_MS);
    DeleteAcls, delete_acls::DeleteAclsRequest => |it| (it.filters.len(), DEFAULT_TIMEOUT_MS);
    AlterUserScramCredentials, alter_user_scram_credentials::AlterUserScramCredentialsRequest =>
        |it| (it.deletions.len() + it.upsertions.len(), DEFAULT_TIMEOUT_MS);
    AlterClientQuotas, alter_client_quotas::AlterClientQuotasRequest => |it| (it.entries.len(), DEFAULT_TIMEOUT_MS);
}

/// What the broker keeps of a request while it waits for the controller.
struct ForwardedRequest {
    /// The number of entries that the response will have.
    entry_count: usize,
    timeout_ms: i32,
    respond_with_timeout: Box<dyn FnOnce(&Request) -> Response>,
}

impl ForwardedRequest {
    /// Decodes the request. `summarize` returns its number of entries and its timeout.
    fn of<R>(request: &Request, summarize: fn(&R) -> (usize, i32)) -> Result<Self, Response>
    where
        R: ErrorResponse<Response: ErrorCodes> + Delegated + 'static,
    {
        let body: R = decode(request)?;
        let (entry_count, timeout_ms) = summarize(&body);
        let respond_with_timeout = Box::new(move |request: &Request| {
            respond(request, &body.error_response(ErrorCode::RequestTimedOut.code(), Some(TIMEOUT_MESSAGE)))
        });
        Ok(Self { entry_count, timeout_ms, respond_with_timeout })
    }

    /// Returns how long to wait for the controller, which is slightly less than the client's timeout.
    fn timeout(&self) -> Duration {
        let requested = Duration::from_millis(u64::try_from(self.timeout_ms).unwrap_or(0));
        // The lower bound is needed because some clients send 0 and apply a timeout of their own.
        (requested - (requested / 10).min(Duration::from_secs(1))).clamp(FORWARD_TIMEOUT_MIN, FORWARD_TIMEOUT_MAX)
    }
}
