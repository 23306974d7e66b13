//! Authorizes each request, decodes it, runs its handler and encodes the response.

use std::cell::RefCell;
use std::future::{Future, ready};
use std::rc::Rc;
use std::sync::Arc;

use sakia_io::{TaskPriority, spawn};
use sakia_metadata::scram::ScramCredentials;
use sakia_network::authentication::reject_sasl_request;
use sakia_network::connection::{LocalFuture, Request, RequestHandler, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request as WireRequest};
use sakia_protocol::codec::{Decode, Encode, WireError, decode_leading};
use sakia_protocol::header::encode_response;
use sakia_protocol::messages::alter_configs::AlterConfigsRequest;
use sakia_protocol::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;
use sakia_security::quota::QuotaManager;

use super::apis::{APIS, Api, FORWARDED_APIS};
use super::mutation_quota::MutationQuota;
use super::peers::handle_raft_message;
use super::security::{Authorization, InitialUsers, acls, envelope, quotas, scram};
use super::{
    AdminContext, ApiError, ConfigManager, ErrorResponse, alter_configs, alter_partition, create_partitions,
    create_topics, delete_topics, describe_cluster, describe_configs, describe_quorum, elect_leaders, features,
    heartbeat, metadata_stream, object_ack, producer_ids, reassignments, registration, voters,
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
}

impl RequestHandler for ControllerApi {
    type ConnectionState = ();

    const IS_CONCURRENT: bool = true;

    async fn start(self: &Rc<Self>, request: Request, (): &()) -> LocalFuture<Response> {
        // Each request runs in its own task, so one that waits for a commit does not delay the connection's next
        // request.
        Box::pin(spawn(TaskPriority::Foreground, self.clone().handle(request)))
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

    fn scram_credentials(&self) -> Option<Arc<ScramCredentials>> {
        Some(self.initial_users.credentials(&self.controller.image()))
    }
}

impl ControllerApi {
    async fn handle(self: Rc<Self>, request: Request) -> Response {
        let Self { controller, configs, initial_users, broker_health, .. } = &*self;
        if let Err(response) = self.authorization.admit(controller, &request) {
            return response;
        }
        // The futures of admin requests are large, so they are boxed to keep those of frequent requests small.
        if request.api_key == ApiKey::Envelope {
            let handle_inner = async |inner: &Request| self.handle_admin_request(inner).await;
            return Box::pin(envelope::handle(controller, &self.authorization, request, handle_inner)).await;
        }
        if matches!(request.api_key, ApiKey::BrokerHeartbeat | ApiKey::MetadataStream) {
            controller.forbid_founding("a running broker is registered with a cluster");
        }
        let request = &request;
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
            ApiKey::MetadataStream => try_serve(controller, request, metadata_stream::handle).await,
            ApiKey::OpenWalEpoch => try_serve(controller, request, object_ack::open_wal_epoch).await,
            ApiKey::StreamFloor => try_serve(controller, request, object_ack::set_stream_floor).await,
            ApiKey::RaftAppendEntries => handle_raft_message(controller, request, PeerMessage::AppendEntries).await,
            ApiKey::RaftVote => handle_raft_message(controller, request, PeerMessage::Vote).await,
            ApiKey::RaftPreVote => handle_raft_message(controller, request, PeerMessage::PreVote).await,
            ApiKey::RaftInstallSnapshot => handle_raft_message(controller, request, PeerMessage::InstallSnapshot).await,
            ApiKey::RaftTransferLeader => handle_raft_message(controller, request, PeerMessage::TransferLeader).await,
            ApiKey::RaftAnnounce => handle_raft_message(controller, request, PeerMessage::Announce).await,
            _ => Box::pin(self.handle_admin_request(request)).await,
        }
    }

    /// Handles a request of an admin client that has passed [`Authorization::admit`].
    async fn handle_admin_request(&self, request: &Request) -> Response {
        let controller = &self.controller;
        let configs = &*self.configs;
        let config = configs.at_startup();
        let context = &AdminContext { controller, request, access_control: self.authorization.access_control() };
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
                serve(request, |body| ready(acls::describe_acls(body, &config.security, &controller.image()))).await
            }
            ApiKey::AlterUserScramCredentials => try_serve(context, request, scram::alter).await,
            ApiKey::DescribeUserScramCredentials => {
                serve(request, |body| ready(scram::describe_user_scram_credentials(body, &controller.image()))).await
            }
            ApiKey::AlterClientQuotas => try_serve(context, request, quotas::alter).await,
            ApiKey::DescribeClientQuotas => {
                serve(request, |body| ready(quotas::describe_client_quotas(body, &controller.image()))).await
            }
            _ => handle_unsupported(request),
        }
    }
}

async fn serve<R, F>(request: &Request, handler: impl FnOnce(R) -> F) -> Response
where
    R: WireRequest,
    F: Future<Output = R::Response>,
{
    match decode(request) {
        Ok(body) => respond(request, request.api_version, &handler(body).await),
        Err(close) => close,
    }
}

/// Like [`serve`], for a handler whose error fails the request as a whole.
async fn try_serve<C, R: ErrorResponse>(
    context: &C,
    request: &Request,
    handler: impl AsyncFnOnce(&C, &R) -> Result<R::Response, ApiError>,
) -> Response {
    serve(request, async |body: R| handler(context, &body).await.unwrap_or_else(|error| error.response_to(body))).await
}

/// Decodes the request body. As in Kafka, a malformed body closes the connection.
pub(super) fn decode<R: Decode>(request: &Request) -> Result<R, Response> {
    let name = request.api_key.name();
    let version = request.api_version;
    acls::check_acl_codes(request)?;
    // Trailing bytes are tolerated only in forwarded requests, because some clients send them and brokers never do.
    let decoded = match decode_leading(&request.body(), version) {
        Ok((_, trailing @ 1..)) if !FORWARDED_APIS.contains(&request.api_key) => Err(WireError::Trailing(trailing)),
        result => result.map(|(body, _)| body),
    };
    decoded.map_err(|error| Response::Close(format!("invalid {name} request version {version}: {error}")))
}

pub(super) fn respond(request: &Request, version: i16, body: &impl Encode) -> Response {
    match encode_response(request.api_key, version, request.correlation_id, body) {
        Ok(frame) => Response::Frame(vec![frame]),
        Err(error) => Response::Close(format!("failed to encode the {} response: {error}", request.api_key.name())),
    }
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
