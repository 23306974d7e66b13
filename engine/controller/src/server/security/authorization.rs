//! The authorization step of the controller listener, which applies the rules in the table of APIs.
//!
//! Until a controller has caught up with the metadata log, its ACLs may be outdated, so it admits only super users.
//! Controllers must therefore be super users: they could otherwise not elect the leader from which they catch up.

use std::collections::BTreeSet;

use sakia_config::ResourceType as ConfigResourceType;
use sakia_io::{LogRateLimiter, now};
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, ResourceType};
use sakia_metrics::Registry;
use sakia_network::access_control::AccessControl;
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_security::Principal;
use sakia_security::config::SecurityConfig;
use tracing::warn;

use crate::Controller;
use crate::server::apis::{Api, Rule};
use crate::server::{ApiError, handle_unsupported};

/// Kafka's message for `CLUSTER_AUTHORIZATION_FAILED`.
pub const CLUSTER_DENIED: &str = "Cluster authorization failed.";

const NO_AUTHORIZER: &str =
    "The broker has an authorizer, but the controller has none. Set authorizer.class.name on the controllers too.";

pub(crate) struct Authorization {
    control: AccessControl,
    super_users: BTreeSet<Principal>,
    /// Limits the warnings about peers that claim to be nodes of the cluster.
    node_denials: LogRateLimiter,
}

impl Authorization {
    pub(crate) fn new(config: &SecurityConfig, registry: &Registry) -> Self {
        Self {
            control: AccessControl::new(config.authorizer.as_ref(), registry),
            super_users: config.authorizer.as_ref().map(|it| it.super_users.clone()).unwrap_or_default(),
            node_denials: LogRateLimiter::default(),
        }
    }

    pub(crate) fn access_control(&self) -> &AccessControl {
        &self.control
    }

    /// Checks that the controller serves the request and that its sender may use the API. The error is the response.
    pub(crate) async fn admit(&self, controller: &Controller, request: &Request) -> Result<(), Response> {
        let api = Api::of(request).ok_or_else(|| handle_unsupported(request))?;
        if !self.control.is_enabled() {
            return Ok(());
        }
        let (operation, reject) = match api.rule {
            Rule::Open => return Ok(()),
            Rule::Cluster(operation, reject) => (Some(operation), reject),
            Rule::PerEntry(reject) => (None, reject),
        };
        let is_ready = controller.has_loaded_metadata() || self.super_users.contains(&*request.principal);
        let is_allowed =
            |operation| self.control.access(&controller.image().acls, request).authorize_cluster(operation);
        if is_ready && operation.is_none_or(is_allowed) {
            return Ok(());
        }
        if operation == Some(AclOperation::ClusterAction) {
            self.warn_about_node(request, is_ready);
        }
        Err(if is_ready {
            reject(request, ErrorCode::ClusterAuthorizationFailed, CLUSTER_DENIED).await
        } else {
            reject(request, ErrorCode::NotController, "This controller has not loaded its metadata yet.").await
        })
    }

    /// Rejects a request that a broker with an authorizer has forwarded to this controller, which has none.
    pub(super) async fn reject_without_authorizer(&self, request: &Request) -> Response {
        if let Some(requests) = self.node_denials.record(1, now().as_duration()) {
            warn!(api = request.api_key.name(), requests, "rejected a forwarded request. {NO_AUTHORIZER}");
        }
        match Api::of(request).map(|api| api.rule) {
            Some(Rule::Cluster(_, reject) | Rule::PerEntry(reject)) => {
                reject(request, ErrorCode::ClusterAuthorizationFailed, NO_AUTHORIZER).await
            }
            Some(Rule::Open) | None => handle_unsupported(request),
        }
    }

    fn warn_about_node(&self, request: &Request, is_ready: bool) {
        let Some(requests) = self.node_denials.record(1, now().as_duration()) else { return };
        let reason = if is_ready {
            "its principal lacks ClusterAction"
        } else {
            "only super users are admitted until this controller has loaded its metadata"
        };
        warn!(
            principal = ?request.principal.as_str(),
            address = %request.peer.ip(),
            api = request.api_key.name(),
            requests,
            "rejected a request that only brokers and controllers send, because {reason}. If the sender is a node of \
             this cluster and a broker, run `sakia acl create --principal PRINCIPAL --cluster --operation \
             cluster-action,alter`. A controller must be in super.users on every node"
        );
    }
}

/// Checks `operation` on the ACL resource that protects a config resource.
pub(crate) fn authorize_config_resource(
    authorize: &impl Fn(AclOperation, ResourceType, &str) -> bool,
    operation: AclOperation,
    resource_type: ConfigResourceType,
    name: &str,
) -> Result<(), ApiError> {
    let (resource_type, name, error, message) = match resource_type {
        ConfigResourceType::Topic => {
            (ResourceType::Topic, name, ErrorCode::TopicAuthorizationFailed, "Topic authorization failed.")
        }
        ConfigResourceType::Group => {
            (ResourceType::Group, name, ErrorCode::GroupAuthorizationFailed, "Group authorization failed.")
        }
        ConfigResourceType::Broker | ConfigResourceType::BrokerLogger | ConfigResourceType::ClientMetrics => {
            (ResourceType::Cluster, CLUSTER_NAME, ErrorCode::ClusterAuthorizationFailed, CLUSTER_DENIED)
        }
    };
    if authorize(operation, resource_type, name) { Ok(()) } else { Err(ApiError::with_message(error, message)) }
}
