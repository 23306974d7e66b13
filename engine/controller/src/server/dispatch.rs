//! Authorizes each request, decodes it, runs its handler and encodes the response.

use std::cell::{Cell, RefCell};
use std::future::{Future, ready};
use std::rc::Rc;
use std::sync::Arc;

use sakia_io::sync::notify::Notify;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, TaskPriority, now, spawn};
use sakia_metadata::Image;
use sakia_metadata::acl::AclOperation;
use sakia_metadata::scram::ScramCredentials;
use sakia_metrics::Registry;
use sakia_network::authentication::reject_sasl_request;
use sakia_network::connection::{LocalFuture, Request, RequestHandler, Response};
use sakia_network::handler_memory::HandlerResources;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Decode, Encode, WireError, decode_leading};
use sakia_protocol::header::encode_response;
use sakia_protocol::messages::alter_configs::AlterConfigsRequest;
use sakia_protocol::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use sakia_protocol::messages::describe_controllers::DescribeControllersRequest;
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;
use sakia_security::quota::QuotaManager;

use super::apis::{APIS, Api, FORWARDED_APIS, Rejection, is_alteration, required_cluster_operation};
use super::describe_configs::describe_configs;
use super::mutation_quota::MutationQuota;
use super::peers::handle_raft_message;
use super::security::{Authorization, InitialUsers, acls, envelope, quotas, scram};
use super::{
    AdminContext, ApiError, BrokerProgress, ClientAccess, ConfigManager, ErrorResponse, alter_configs, alter_partition,
    create_partitions, create_topics, delete_topics, describe_cluster, describe_controllers, describe_quorum,
    elect_leaders, features, heartbeat, metadata_stream, object_ack, producer_ids, reassignments, registration, voters,
};
use crate::broker_health::BrokerHealth;
use crate::{Controller, PeerMessage};

/// The request handler of the CONTROLLER listener. It only passes its parts to the handlers that need them.
pub(super) struct ControllerApi {
    pub(super) controller: Controller,
    pub(super) configs: Rc<ConfigManager>,
    pub(super) mutation_quotas: QuotaManager,
    pub(super) authorization: Authorization,
    pub(super) initial_users: Rc<InitialUsers>,
    pub(super) broker_health: RefCell<BrokerHealth>,
    pub(super) broker_progress: BrokerProgress,
    pub(super) registry: Registry,
    pub(super) admin_requests: Rc<Semaphore>,
    pub(super) resources: Rc<HandlerResources>,
}

impl RequestHandler for ControllerApi {
    type ConnectionState = ();

    const IS_CONCURRENT: bool = true;

    async fn start(self: &Rc<Self>, request: Request, (): &()) -> LocalFuture<Response> {
        // Each request runs in its own task, so one that waits for a commit does not delay the connection's next
        // request.
        let api = self.clone();
        Box::pin(spawn(TaskPriority::Foreground, request.attribute_stalls(|request| api.handle(request))))
    }

    fn api_versions(&self, request: &Request) -> Response {
        if Api::of(request).is_none() {
            return handle_unsupported(request);
        }
        if let Err(close) = decode::<ApiVersionsRequest>(request) {
            return close;
        }
        let api_keys = api_versions_response(APIS, ErrorCode::None).api_keys;
        let features = self.controller.image().describe_features(self.configs.at_startup().quorum.format_levels);
        respond(request, request.api_version, &ApiVersionsResponse { api_keys, ..features })
    }

    fn resources(&self) -> Rc<HandlerResources> {
        self.resources.clone()
    }

    fn scram_credentials(&self) -> Option<Arc<ScramCredentials>> {
        Some(self.initial_users.credentials(&self.controller.image()))
    }
}

impl ControllerApi {
    async fn handle(self: Rc<Self>, request: Request) -> Response {
        let Self { controller, configs, initial_users, broker_health, broker_progress, .. } = &*self;
        if let Err(response) = self.authorization.admit(controller, &request).await {
            return response;
        }
        if matches!(request.api_key, ApiKey::BrokerHeartbeat | ApiKey::MetadataStream) {
            controller.forbid_founding("a running broker is registered with a cluster");
        }
        let owned_request = request;
        let request = &owned_request;
        match request.api_key {
            ApiKey::ApiVersions => self.api_versions(request),
            ApiKey::SaslHandshake | ApiKey::SaslAuthenticate => reject_sasl_request(request),
            ApiKey::BrokerRegistration => {
                serve(request, |body| registration::register(controller, configs, initial_users, body)).await
            }
            ApiKey::BrokerHeartbeat => {
                try_serve(controller, request, async |_, body| heartbeat::handle(controller, broker_health, body).await)
                    .await
            }
            ApiKey::AlterPartition => {
                let version = request.api_version;
                try_serve(controller, request, async |_, body| alter_partition::handle(controller, body, version).await)
                    .await
            }
            ApiKey::AllocateProducerIds => try_serve(controller, request, producer_ids::allocate).await,
            ApiKey::MetadataStream => {
                let handle = async |_: &_, body: &_| metadata_stream::handle(controller, broker_progress, body).await;
                try_serve(controller, request, handle).await
            }
            ApiKey::OpenWalEpoch => try_serve(controller, request, object_ack::open_wal_epoch).await,
            ApiKey::StreamFloor => try_serve(controller, request, object_ack::set_stream_floor).await,
            ApiKey::RaftAppendEntries => handle_raft_message(controller, request, PeerMessage::AppendEntries).await,
            ApiKey::RaftVote => handle_raft_message(controller, request, PeerMessage::Vote).await,
            ApiKey::RaftPreVote => handle_raft_message(controller, request, PeerMessage::PreVote).await,
            ApiKey::RaftInstallSnapshot => handle_raft_message(controller, request, PeerMessage::InstallSnapshot).await,
            ApiKey::RaftTransferLeader => handle_raft_message(controller, request, PeerMessage::TransferLeader).await,
            ApiKey::RaftAnnounce => handle_raft_message(controller, request, PeerMessage::Announce).await,
            _ => self.clone().run_admin_request(owned_request).await,
        }
    }

    /// Runs an admin request or an Envelope at background priority, so that heartbeats and Raft go first.
    ///
    /// It continues if the connection closes, because a change would otherwise be missing from the audit log.
    async fn run_admin_request(self: Rc<Self>, request: Request) -> Response {
        let arrived_at = now();
        let permit = self.admin_requests.acquire_one().await;
        let outcome = Rc::new((Cell::new(None), Notify::default()));
        let shared = outcome.clone();
        let task = request.attribute_stalls(move |request| async move {
            let (response, finished) = &*shared;
            response.set(Some(if request.api_key == ApiKey::Envelope {
                let handle_inner = async |inner: &Request| self.handle_admin_request(inner, arrived_at).await;
                envelope::handle(&self.controller, &self.authorization, request, handle_inner).await
            } else {
                self.handle_admin_request(&request, arrived_at).await
            }));
            finished.notify();
            drop(permit);
        });
        spawn(TaskPriority::Background, task).detach();
        let (response, finished) = &*outcome;
        finished.wait().await;
        response.take().expect("the task has set the response")
    }

    /// Handles a request of an admin client that has passed [`Authorization::admit`].
    async fn handle_admin_request(&self, request: &Request, arrived_at: Instant) -> Response {
        let response = self.dispatch_admin_request(request, arrived_at).await;
        if is_alteration(request.api_key) {
            self.broker_progress.wait_for(self.controller.commit_index()).await;
        }
        response
    }

    async fn dispatch_admin_request(&self, request: &Request, arrived_at: Instant) -> Response {
        let controller = &self.controller;
        let configs = &*self.configs;
        let config = configs.at_startup();
        let access_control = self.authorization.access_control();
        let context = &AdminContext { controller, request, access_control, arrived_at };
        let quota = || MutationQuota::new(&self.mutation_quotas, &controller.image(), request);
        match request.api_key {
            ApiKey::CreateTopics => serve(request, |body| create_topics::handle(context, configs, quota(), body)).await,
            ApiKey::DeleteTopics => serve(request, |body| delete_topics::handle(context, config, quota(), body)).await,
            ApiKey::CreatePartitions => serve(request, |body| create_partitions::handle(context, quota(), body)).await,
            ApiKey::ElectLeaders => try_serve(context, request, elect_leaders::handle).await,
            ApiKey::AlterPartitionReassignments => serve(request, |body| reassignments::alter(context, body)).await,
            ApiKey::ListPartitionReassignments => try_serve(controller, request, reassignments::list).await,
            ApiKey::UnregisterBroker => try_serve(context, request, registration::unregister).await,
            ApiKey::DescribeCluster => serve(request, |body| ready(describe_cluster::handle(context, body))).await,
            ApiKey::DescribeQuorum => try_serve(controller, request, describe_quorum::handle).await,
            ApiKey::AddRaftVoter => {
                try_serve(context, request, async |context, body| voters::add(context, config, body).await).await
            }
            ApiKey::RemoveRaftVoter => try_serve(context, request, voters::remove).await,
            ApiKey::UpdateFeatures => {
                try_serve(context, request, async |context, body| features::update(context, config, body).await).await
            }
            ApiKey::DescribeConfigs => {
                let current = configs.current();
                let authorize = |operation, kind, name: &str| context.authorize(operation, kind, name);
                serve(request, |body| describe_configs(body, &current, configs, authorize)).await
            }
            ApiKey::DescribeControllers => {
                let current = configs.current();
                serve(request, |_: DescribeControllersRequest| describe_controllers::handle(&current, &self.registry))
                    .await
            }
            ApiKey::AlterConfigs => {
                serve(request, |body: AlterConfigsRequest| alter_configs::handle(context, configs, body)).await
            }
            ApiKey::IncrementalAlterConfigs => {
                serve(request, |body: IncrementalAlterConfigsRequest| alter_configs::handle(context, configs, body))
                    .await
            }
            ApiKey::CreateAcls => try_serve(context, request, acls::create).await,
            ApiKey::DeleteAcls => try_serve(context, request, acls::delete).await,
            ApiKey::DescribeAcls => {
                let current = configs.current();
                describe(controller, request, move |body, image| acls::describe_acls(body, &current.security, image))
                    .await
            }
            ApiKey::AlterUserScramCredentials => try_serve(context, request, scram::alter).await,
            ApiKey::DescribeUserScramCredentials => {
                describe(controller, request, scram::describe_user_scram_credentials).await
            }
            ApiKey::AlterClientQuotas => try_serve(context, request, quotas::alter).await,
            ApiKey::DescribeClientQuotas => describe(controller, request, quotas::describe_client_quotas).await,
            _ => handle_unsupported(request),
        }
    }
}

async fn serve<R, F>(request: &Request, handler: impl FnOnce(R) -> F) -> Response
where
    R: ErrorResponse,
    F: Future<Output = R::Response>,
{
    // The requests of brokers must never wait for the memory or the threads that those of clients use.
    if required_cluster_operation(R::KEY) == Some(AclOperation::ClusterAction) {
        return match decode(request) {
            Ok(body) => respond(request, request.api_version, &handler(body).await),
            Err(close) => close,
        };
    }
    match decode_within_budget(request).await {
        Ok(body) => request.respond_with(handler(body).await, |_, _| ()).await,
        Err(close) => close,
    }
}

/// Like [`serve`], for a handler whose error fails the request as a whole.
async fn try_serve<C, R: ErrorResponse>(
    context: &C,
    request: &Request,
    handler: impl AsyncFnOnce(&C, &R) -> Result<R::Response, ApiError>,
) -> Response {
    serve(request, async |body: R| {
        let result = handler(context, &body).await;
        request.run_sized(move || result.unwrap_or_else(|error| error.response_to(body))).await
    })
    .await
}

/// Like [`serve`], for a handler that may list all ACLs, users or quotas. It runs on the blocking pool.
async fn describe<R: ErrorResponse>(
    controller: &Controller,
    request: &Request,
    handler: impl FnOnce(R, &Image) -> R::Response + Send + 'static,
) -> Response {
    serve(request, |body| {
        let image = controller.image();
        request.run_blocking(move || handler(body, &image))
    })
    .await
}

/// Responds with an error instead of handling the request.
pub(super) fn reject<'a, R: ErrorResponse>(
    request: &'a Request,
    error: ErrorCode,
    message: &'static str,
) -> Rejection<'a> {
    Box::pin(async move {
        match decode_within_budget::<R>(request).await {
            Ok(body) => {
                let response = request.run_sized(move || body.error_response(error.code(), Some(message))).await;
                request.respond_with(response, |_, _| ()).await
            }
            Err(close) => close,
        }
    })
}

/// Decodes the body of a request that has no arrays, or that a broker has sent.
pub(super) fn decode<R: Decode + 'static>(request: &Request) -> Result<R, Response> {
    accept_body(request, decode_leading(&request.body(), request.api_version))
}

async fn decode_within_budget<R: Decode + Send + 'static>(request: &Request) -> Result<R, Response> {
    accept_body(request, request.decode().await)
}

/// As in Kafka, a malformed body closes the connection.
fn accept_body<R: 'static>(request: &Request, decoded: Result<(R, usize), WireError>) -> Result<R, Response> {
    let name = request.api_key.name();
    let version = request.api_version;
    // Trailing bytes are tolerated only in forwarded requests, because some clients send them and brokers never do.
    let decoded = match decoded {
        Ok((_, trailing @ 1..)) if !FORWARDED_APIS.contains(&request.api_key) => Err(WireError::Trailing(trailing)),
        result => result.map(|(body, _)| body),
    };
    let body =
        decoded.map_err(|error| Response::Close(format!("invalid {name} request version {version}: {error}")))?;
    acls::check_acl_codes(request, &body)?;
    Ok(body)
}

pub(super) fn respond(request: &Request, version: i16, body: &impl Encode) -> Response {
    Response::encoded(request.api_key, encode_response(request.api_key, version, request.correlation_id, body))
}

/// Handles an unsupported request or version. ApiVersions gets a version 0 response with the supported range, which
/// every client can read. Any other request closes the connection.
pub(super) fn handle_unsupported(request: &Request) -> Response {
    match request.api_key {
        ApiKey::ApiVersions => respond(request, 0, &api_versions_response(&APIS[..1], ErrorCode::UnsupportedVersion)),
        key => Response::Close(format!(
            "{} version {} is not supported by the controller",
            key.name(),
            request.api_version
        )),
    }
}

/// Builds an ApiVersions response. Sakia's private requests are omitted, because Kafka's tools do not know them.
fn api_versions_response(apis: &[Api], error: ErrorCode) -> ApiVersionsResponse {
    let listed = apis.iter().filter(|api| !api.key.is_private());
    let entry =
        |api: &Api| ApiVersion { api_key: api.key.key(), min_version: api.min_version, max_version: api.max_version };
    ApiVersionsResponse { error_code: error.code(), api_keys: listed.map(entry).collect(), ..Default::default() }
}
