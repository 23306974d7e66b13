//! Authorizes each request, decodes it, runs its handler and encodes the response.

use std::future::{Future, ready};
use std::rc::Rc;

use sakia_network::authentication::reject_sasl_request;
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request as WireRequest};
use sakia_protocol::codec::{Decode, Encode, WireError, decode_leading};
use sakia_protocol::header::encode_response;
use sakia_protocol::messages::alter_configs::AlterConfigsRequest;
use sakia_protocol::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;

use super::apis::{APIS, Api, FORWARDED_APIS};
use super::{
    ControllerApi, check_acl_codes, describe_acls, describe_client_quotas, describe_configs,
    describe_user_scram_credentials,
};
use crate::PeerMessage;

impl ControllerApi {
    pub(super) async fn handle(self: Rc<Self>, request: Request) -> Response {
        if let Err(response) = self.admit(&request) {
            return response;
        }
        // The futures of admin requests are large, so they are boxed to keep those of frequent requests small.
        if request.api_key == ApiKey::Envelope {
            return Box::pin(self.handle_envelope(request)).await;
        }
        if matches!(request.api_key, ApiKey::BrokerHeartbeat | ApiKey::MetadataStream) {
            self.controller.forbid_founding("a running broker is registered with a cluster");
        }
        let (request, version) = (&request, request.api_version);
        match request.api_key {
            ApiKey::ApiVersions => self.handle_api_versions(request),
            ApiKey::SaslHandshake | ApiKey::SaslAuthenticate => reject_sasl_request(request),
            ApiKey::BrokerRegistration => serve(request, |body| self.register_broker(body)).await,
            ApiKey::BrokerHeartbeat => serve(request, |body| self.heartbeat(body)).await,
            ApiKey::AlterPartition => serve(request, |body| self.alter_partition(body, version)).await,
            ApiKey::AllocateProducerIds => serve(request, |body| self.allocate_producer_ids(body)).await,
            ApiKey::MetadataStream => serve(request, |body| self.metadata_stream(body)).await,
            ApiKey::OpenWalEpoch => serve(request, |body| self.open_wal_epochs(body)).await,
            ApiKey::StreamFloor => serve(request, |body| self.set_stream_floor(body)).await,
            ApiKey::RaftAppendEntries => self.handle_raft_message(request, PeerMessage::AppendEntries).await,
            ApiKey::RaftVote => self.handle_raft_message(request, PeerMessage::Vote).await,
            ApiKey::RaftPreVote => self.handle_raft_message(request, PeerMessage::PreVote).await,
            ApiKey::RaftInstallSnapshot => self.handle_raft_message(request, PeerMessage::InstallSnapshot).await,
            ApiKey::RaftTransferLeader => self.handle_raft_message(request, PeerMessage::TransferLeader).await,
            ApiKey::RaftAnnounce => self.handle_raft_message(request, PeerMessage::Announce).await,
            _ => Box::pin(self.handle_admin_request(request)).await,
        }
    }

    /// Handles a request of an admin client that has passed [`Self::admit`].
    pub(super) async fn handle_admin_request(&self, request: &Request) -> Response {
        let image = || self.controller.image();
        match request.api_key {
            ApiKey::CreateTopics => serve(request, |body| self.create_topics(request, body)).await,
            ApiKey::DeleteTopics => serve(request, |body| self.delete_topics(request, body)).await,
            ApiKey::CreatePartitions => serve(request, |body| self.create_partitions(request, body)).await,
            ApiKey::ElectLeaders => serve(request, |body| self.elect_leaders(request, body)).await,
            ApiKey::AlterPartitionReassignments => {
                serve(request, |body| self.alter_partition_reassignments(request, body)).await
            }
            ApiKey::ListPartitionReassignments => serve(request, |body| self.list_partition_reassignments(body)).await,
            ApiKey::UnregisterBroker => serve(request, |body| self.unregister_broker(request, body)).await,
            ApiKey::DescribeCluster => serve(request, |body| ready(self.describe_cluster(request, &body))).await,
            ApiKey::DescribeQuorum => serve(request, |body| self.describe_quorum(body)).await,
            ApiKey::AddRaftVoter => serve(request, |body| self.add_raft_voter(request, body)).await,
            ApiKey::RemoveRaftVoter => serve(request, |body| self.remove_raft_voter(request, body)).await,
            ApiKey::UpdateFeatures => serve(request, |body| self.update_features(request, body)).await,
            ApiKey::DescribeConfigs => {
                let config = self.current_config();
                let authorize = |operation, kind, name: &str| self.authorize(request, operation, kind, name);
                serve(request, |body| describe_configs(body, &config, self, authorize)).await
            }
            ApiKey::AlterConfigs => serve(request, |body: AlterConfigsRequest| self.alter_configs(request, body)).await,
            ApiKey::IncrementalAlterConfigs => {
                serve(request, |body: IncrementalAlterConfigsRequest| self.alter_configs(request, body)).await
            }
            ApiKey::CreateAcls => serve(request, |body| self.create_acls(request, body)).await,
            ApiKey::DeleteAcls => serve(request, |body| self.delete_acls(request, body)).await,
            ApiKey::DescribeAcls => {
                serve(request, |body| ready(describe_acls(body, &self.config.security, &image()))).await
            }
            ApiKey::AlterUserScramCredentials => {
                serve(request, |body| self.alter_user_scram_credentials(request, body)).await
            }
            ApiKey::DescribeUserScramCredentials => {
                serve(request, |body| ready(describe_user_scram_credentials(body, &image()))).await
            }
            ApiKey::AlterClientQuotas => serve(request, |body| self.alter_client_quotas(request, body)).await,
            ApiKey::DescribeClientQuotas => serve(request, |body| ready(describe_client_quotas(body, &image()))).await,
            _ => handle_unsupported(request),
        }
    }

    pub(super) fn handle_api_versions(&self, request: &Request) -> Response {
        if Api::of(request).is_none() {
            return handle_unsupported(request);
        }
        if let Err(close) = decode::<ApiVersionsRequest>(request) {
            return close;
        }
        let api_keys = api_versions_response(APIS, ErrorCode::None).api_keys;
        let features = self.controller.image().describe_features(self.config.quorum.format_levels);
        respond(request, request.api_version, &ApiVersionsResponse { api_keys, ..features })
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

/// Decodes the request body. As in Kafka, a malformed body closes the connection.
pub(super) fn decode<R: Decode>(request: &Request) -> Result<R, Response> {
    let (name, version) = (request.api_key.name(), request.api_version);
    check_acl_codes(request)?;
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
