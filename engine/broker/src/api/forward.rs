//! Forwards admin requests to the controller and relays its responses, both unchanged.
//!
//! If the client may do nothing that a request asks for, the broker itself gives the controller's response. Otherwise
//! the controller authorizes each entry, with the identity of the client.
//!
//! Every request gets a response before the client's timeout. If no controller responds, each entry gets
//! `REQUEST_TIMED_OUT`, as from a Kafka broker, and the operation may or may not have been applied.

use std::rc::Rc;
use std::time::Duration;

use sakia_controller::limits::ADMIN_ENTRIES_MAX;
use sakia_controller::server::{
    CLUSTER_DENIED, ClientAccess, ErrorResponse, deny_create_partitions, deny_create_topics, deny_delete_topics,
    required_cluster_operation,
};
use sakia_io::timeout;
use sakia_metadata::Image;
use sakia_metadata::acl::{CLUSTER_NAME, ResourceType};
use sakia_network::access_control::Access;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages;
use sakia_replica::cluster::messages::ControlMessage;

use super::authorization::Delegated;
use super::errors::ErrorCodes;
use super::{ApiContext, decode, ready, respond_with, unsupported};

/// The minimum time to wait for the controller, even if the client's timeout is shorter. It covers a controller
/// failover.
const FORWARD_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The maximum time to wait for the controller, including failed attempts to reach it. It covers many controller
/// failovers. The client then gets `REQUEST_TIMED_OUT` and retries.
const FORWARD_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The timeout of the requests that have no such field, which is how long clients wait by default.
pub(super) const DEFAULT_TIMEOUT_MS: i32 = 30_000;

const TIMEOUT_MESSAGE: &str = "Timed out waiting for a response from the controller.";

/// The body of a request that brokers forward as a whole.
trait Forwarded: ErrorResponse<Response: ErrorCodes> + Delegated {
    /// Returns the number of entries that the response will have, and the client's timeout in milliseconds.
    fn summarize(&self) -> (usize, i32);

    /// Returns the response if the API is authorized by topic, and no topic of the request is allowed.
    async fn deny_topics(&mut self, _client: &Client<'_>) -> Option<Self::Response> {
        None
    }
}

/// The sender of a request.
struct Client<'a> {
    context: &'a ApiContext,
    request: &'a Request,
}

impl ClientAccess for Client<'_> {
    fn with_access<T>(&self, check: impl FnOnce(&Image, Access<'_>) -> T) -> T {
        let Self { context, request } = self;
        context.replicas.with_image(|image| check(image, context.access_control.access(&image.acls, request)))
    }
}

/// Implements [`Forwarded`] for the listed APIs, and defines `start`, which serves them.
macro_rules! forwarded_apis {
    ($($key:ident, $module:ident::$request:ident, |$it:pat_param| $summary:expr
        $(, |$body:ident, $client:ident| $deny:expr)?;)*) => {
        $(
            impl Delegated for messages::$module::$request {}

            impl Forwarded for messages::$module::$request {
                fn summarize(&self) -> (usize, i32) {
                    let $it = self;
                    $summary
                }

                $(async fn deny_topics(&mut self, $client: &Client<'_>) -> Option<Self::Response> {
                    let $body = self;
                    $deny.await
                })?
            }
        )*

        pub(super) fn start(context: Rc<ApiContext>, request: Request) -> LocalFuture<Response> {
            match request.api_key {
                $(ApiKey::$key => Box::pin(handle::<messages::$module::$request>(context, request)),)*
                _ => ready(unsupported(&request)),
            }
        }
    };
}

// The controller's `FORWARDED_APIS`, apart from those in `alter_configs`.
forwarded_apis! {
    CreateTopics, create_topics::CreateTopicsRequest, |it| (it.topics.len(), it.timeout_ms),
        |body, client| deny_create_topics(client, body);
    DeleteTopics, delete_topics::DeleteTopicsRequest, |it| (it.topic_names.len() + it.topics.len(), it.timeout_ms),
        |body, client| deny_delete_topics(client, &client.context.config, client.request.api_version, body);
    CreatePartitions, create_partitions::CreatePartitionsRequest, |it| (it.topics.len(), it.timeout_ms),
        |body, client| deny_create_partitions(client, body);
    UnregisterBroker, unregister_broker::UnregisterBrokerRequest, |_| (1, DEFAULT_TIMEOUT_MS);
    DescribeQuorum, describe_quorum::DescribeQuorumRequest,
        |it| (it.topics.iter().map(|topic| topic.partitions.len()).sum(), DEFAULT_TIMEOUT_MS);
    AddRaftVoter, add_raft_voter::AddRaftVoterRequest, |it| (1, it.timeout_ms);
    RemoveRaftVoter, remove_raft_voter::RemoveRaftVoterRequest, |_| (1, DEFAULT_TIMEOUT_MS);
    UpdateFeatures, update_features::UpdateFeaturesRequest, |it| (it.feature_updates.len(), it.timeout_ms);
    ElectLeaders, elect_leaders::ElectLeadersRequest,
        |it| (it.topic_partitions.iter().flatten().map(|topic| topic.partitions.len()).sum(), it.timeout_ms);
    AlterPartitionReassignments, alter_partition_reassignments::AlterPartitionReassignmentsRequest,
        |it| (it.topics.iter().map(|topic| topic.partitions.len().max(1)).sum(), it.timeout_ms);
    ListPartitionReassignments, list_partition_reassignments::ListPartitionReassignmentsRequest,
        |it| (it.topics.iter().flatten().map(|topic| topic.partition_indexes.len()).sum(), it.timeout_ms);
    CreateAcls, create_acls::CreateAclsRequest, |it| (it.creations.len(), DEFAULT_TIMEOUT_MS);
    DeleteAcls, delete_acls::DeleteAclsRequest, |it| (it.filters.len(), DEFAULT_TIMEOUT_MS);
    AlterUserScramCredentials, alter_user_scram_credentials::AlterUserScramCredentialsRequest,
        |it| (it.deletions.len() + it.upsertions.len(), DEFAULT_TIMEOUT_MS);
    AlterClientQuotas, alter_client_quotas::AlterClientQuotasRequest, |it| (it.entries.len(), DEFAULT_TIMEOUT_MS);
}

async fn handle<R: Forwarded>(context: Rc<ApiContext>, request: Request) -> Response {
    let mut body: R = match decode(&request).await {
        Ok(body) => body,
        Err(close) => return close,
    };
    let (entry_count, timeout_ms) = body.summarize();
    if context.access_control.is_enabled() {
        let client = Client { context: &context, request: &request };
        if let Some(operation) = required_cluster_operation(R::KEY)
            && !client.authorize(operation, ResourceType::Cluster, CLUSTER_NAME)
        {
            return reject(&request, body, ErrorCode::ClusterAuthorizationFailed, CLUSTER_DENIED).await;
        }
        if let Some(response) = body.deny_topics(&client).await {
            return respond_with(&request, response).await;
        }
    }
    // The body is decoded again after a timeout, so that it takes no memory while the controller is slow.
    request.run_sized(move || drop(body)).await;
    request.shrink_memory(0);
    relay::<R>(&context, &request, entry_count, timeout_ms).await
}

/// Forwards a request that this broker has authorized.
///
/// A request that is too large closes the client's connection. Entries are limited as well as bytes, because even a
/// one-byte entry can produce a whole error message.
pub(super) async fn relay<R>(context: &ApiContext, request: &Request, entry_count: usize, timeout_ms: i32) -> Response
where
    R: ErrorResponse<Response: ErrorCodes> + Delegated,
{
    let name = request.api_key.name();
    let max_bytes = context.config.max_forwarded_request_bytes;
    context.metrics.forwarded_request_bytes.record(request.frame.len(), max_bytes);
    if request.frame.len() > max_bytes {
        return Response::Close(format!("{name} request is larger than max.forwarded.request.bytes={max_bytes}"));
    }
    if entry_count > ADMIN_ENTRIES_MAX {
        return Response::Close(format!("{name} request has more than {ADMIN_ENTRIES_MAX} entries"));
    }
    let max_wait = forward_timeout(timeout_ms);
    let client = ForwardedClient::of(request);
    let message = |reply| ControlMessage::Forward { frame: request.frame.clone(), client, timeout: max_wait, reply };
    let forwarded = timeout(max_wait, context.replicas.control.request(message));
    if let Ok(Some(Some(frame))) = request.wait_for(forwarded).await {
        return Response::Frame(vec![frame]);
    }
    match decode::<R>(request).await {
        Ok(body) => reject(request, body, ErrorCode::RequestTimedOut, TIMEOUT_MESSAGE).await,
        Err(close) => close,
    }
}

async fn reject<R>(request: &Request, body: R, error: ErrorCode, message: &'static str) -> Response
where
    R: ErrorResponse<Response: ErrorCodes>,
{
    let response = request.run_sized(move || body.error_response(error.code(), Some(message))).await;
    respond_with(request, response).await
}

/// Returns how long to wait for the controller, which is slightly less than the client's timeout.
fn forward_timeout(timeout_ms: i32) -> Duration {
    let requested = Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0));
    // The lower bound is needed because some clients send 0 and apply a timeout of their own.
    (requested - (requested / 10).min(Duration::from_secs(1))).clamp(FORWARD_TIMEOUT_MIN, FORWARD_TIMEOUT_MAX)
}
