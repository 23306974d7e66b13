//! Applies the authorizer to requests, and writes denials and admin changes to the audit log.
//!
//! Brokers and controllers declare which permissions each API needs. This module checks them.

mod audit;

use std::fmt;
use std::sync::Arc;

use sakia_io::now;
use sakia_metadata::acl::{AclOperation, Acls, CLUSTER_NAME, ResourceType};
use sakia_metrics::{Counters, Registry};
use sakia_security::authorizer::{Authorizer, OperationSet, Requester};
use sakia_security::config::AuthorizerConfig;
use tracing::info;

use crate::connection::Request;
use crate::metrics::AuthorizationMetrics;
use audit::{AuditLimiter, Quoted};

/// The authorizer and the audit log of one thread.
pub struct AccessControl {
    authorizer: Option<Authorizer>,
    denials: Counters,
    /// Denials and changes have separate limits, so that a flood of denials cannot hide a change.
    denial_limiter: AuditLimiter,
    change_limiter: AuditLimiter,
}

impl AccessControl {
    /// Creates the instance of a thread and registers its metric. Without a `config`, everything is allowed.
    pub fn new(config: Option<&AuthorizerConfig>, registry: &Registry) -> Self {
        Self::with_counters(config, Self::register_metrics(registry))
    }

    /// Like [`Self::new`], with the result of [`Self::register_metrics`].
    pub fn with_counters(config: Option<&AuthorizerConfig>, denials: Counters) -> Self {
        Self {
            authorizer: config.cloned().map(Authorizer::new),
            denials,
            denial_limiter: AuditLimiter::new(audit::DENIAL_LIMITS),
            change_limiter: AuditLimiter::new(audit::CHANGE_LIMITS),
        }
    }

    /// Registers the counter of denials, or returns the existing one.
    pub fn register_metrics(registry: &Registry) -> Counters {
        AuthorizationMetrics::new(registry).denials
    }

    pub fn is_enabled(&self) -> bool {
        self.authorizer.is_some()
    }

    /// Returns the permissions of the sender of `request` under `acls`.
    pub fn access<'a>(&'a self, acls: &'a Arc<Acls>, request: &'a Request) -> Access<'a> {
        Access { control: self, acls, request }
    }

    /// Logs an admin change that `request` has made. The text is escaped and truncated, and must contain no secret.
    pub fn log_change(&self, request: &Request, change: fmt::Arguments<'_>) {
        if let Some(suppressed) = self.change_limiter.admit(&request.principal, now().as_duration()) {
            info!(
                target: "audit",
                principal = %Quoted(request.principal.as_str()),
                address = %request.peer.ip(),
                api = %request.api_key.name(),
                change = %Quoted(&change.to_string()),
                suppressed = (suppressed > 0).then_some(suppressed),
                "admin change"
            );
        }
    }
}

/// The permissions of the sender of one request.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    control: &'a AccessControl,
    acls: &'a Arc<Acls>,
    request: &'a Request,
}

impl Access<'_> {
    /// Checks an operation that the request asks for. A denial is logged and counted.
    #[must_use]
    pub fn authorize(&self, operation: AclOperation, resource_type: ResourceType, name: &str) -> bool {
        let is_allowed = self.is_allowed(operation, resource_type, name);
        if !is_allowed {
            self.record_denial(operation, resource_type, name);
        }
        is_allowed
    }

    /// Like [`Self::authorize`], for the cluster resource.
    #[must_use]
    pub fn authorize_cluster(&self, operation: AclOperation) -> bool {
        self.authorize(operation, ResourceType::Cluster, CLUSTER_NAME)
    }

    /// Checks an operation without recording a denial: to filter a listing, or if another permission would also do.
    pub fn is_allowed(&self, operation: AclOperation, resource_type: ResourceType, name: &str) -> bool {
        self.allowed_operations(resource_type, name).contains(operation)
    }

    /// Returns whether the operation is allowed on at least one resource of a type. No denial is recorded.
    pub fn is_allowed_on_any(&self, operation: AclOperation, resource_type: ResourceType) -> bool {
        let authorizer = self.control.authorizer.as_ref();
        authorizer.is_none_or(|it| it.is_allowed_on_any(self.acls, self.requester(), operation, resource_type))
    }

    /// Returns the value of an `authorized_operations` field (KIP-430).
    pub fn authorized_operations(&self, resource_type: ResourceType, name: &str) -> i32 {
        self.allowed_operations(resource_type, name).to_wire(resource_type)
    }

    fn allowed_operations(&self, resource_type: ResourceType, name: &str) -> OperationSet {
        match &self.control.authorizer {
            Some(authorizer) => authorizer.allowed_operations(self.acls, self.requester(), resource_type, name),
            None => OperationSet::ALL,
        }
    }

    fn requester(&self) -> Requester<'_> {
        Requester { principal: &self.request.principal, address: self.request.peer.ip() }
    }

    #[cold]
    fn record_denial(&self, operation: AclOperation, resource_type: ResourceType, name: &str) {
        let request = self.request;
        self.control.denials.with(&[request.api_key.name()]).increment();
        if let Some(suppressed) = self.control.denial_limiter.admit(&request.principal, now().as_duration()) {
            info!(
                target: "audit",
                principal = %Quoted(request.principal.as_str()),
                address = %request.peer.ip(),
                api = %request.api_key.name(),
                ?operation,
                ?resource_type,
                resource = %Quoted(name),
                suppressed = (suppressed > 0).then_some(suppressed),
                "denied operation"
            );
        }
    }
}
