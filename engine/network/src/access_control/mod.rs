//! Applies the authorizer to requests, and writes denials and admin changes to the audit log.
//!
//! Brokers and controllers declare which permissions each API needs. This module checks them.

mod audit;

use std::cell::RefCell;
use std::fmt::{self, Write};
use std::sync::Arc;

use sakia_io::{maybe_yield, now};
use sakia_metadata::acl::{AclOperation, Acls, CLUSTER_NAME, ResourceType};
use sakia_metrics::{Counters, Registry};
use sakia_security::Principal;
use sakia_security::authorizer::{Authorizer, OperationSet, Requester};
use sakia_security::config::AuthorizerConfig;
use tracing::info;

use crate::connection::Request;
use crate::metrics::AuthorizationMetrics;
use crate::quoted::{QUOTED_BYTES_MAX, Quoted, parts};
use audit::DenialLimiter;

/// The number of denials of a check on the blocking pool that are kept for the audit log. The others are counted.
const DEFERRED_DENIALS_MAX: usize = 20;

/// The authorizer and the audit log of one thread.
pub struct AccessControl {
    config: Option<Arc<AuthorizerConfig>>,
    authorizer: Option<Authorizer>,
    denials: Counters,
    /// Only denials are rate-limited. Changes need a permission, and each of them is logged.
    denial_limiter: DenialLimiter,
}

impl AccessControl {
    /// Creates the instance of a thread and registers its metric. Without a `config`, everything is allowed.
    pub fn new(config: Option<&AuthorizerConfig>, registry: &Registry) -> Self {
        Self::with_counters(config, Self::register_metrics(registry))
    }

    /// Like [`Self::new`], with the result of [`Self::register_metrics`].
    pub fn with_counters(config: Option<&AuthorizerConfig>, denials: Counters) -> Self {
        Self {
            config: config.cloned().map(Arc::new),
            authorizer: config.cloned().map(Authorizer::new),
            denials,
            denial_limiter: DenialLimiter::default(),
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
        let requester = Requester { principal: &request.principal, address: request.peer.ip() };
        Access { authorizer: self.authorizer.as_ref(), acls, requester, denials: DenialSink::Audit(self, request) }
    }

    /// Runs `check` on the blocking pool, with the permissions of the sender of `request`, and records its denials.
    pub async fn check_blocking<T: Send + 'static>(
        &self,
        acls: Arc<Acls>,
        request: &Request,
        check: impl FnOnce(Access<'_>) -> T + Send + 'static,
    ) -> T {
        let config = self.config.clone();
        let principal = Principal::clone(&request.principal);
        let address = request.peer.ip();
        let call = move || {
            let authorizer = config.as_deref().cloned().map(Authorizer::new);
            let denials = RefCell::default();
            let output = check(Access {
                authorizer: authorizer.as_ref(),
                acls: &acls,
                requester: Requester { principal: &principal, address },
                denials: DenialSink::Deferred(&denials),
            });
            (output, denials.into_inner())
        };
        let (output, DeferredDenials { first, others }) = request.run_blocking(call).await;
        for (operation, resource_type, name) in first {
            self.record_denial(request, operation, resource_type, &name);
        }
        if others > 0 {
            self.denials.with(&[request.api_key.name()]).add(others);
            self.denial_limiter.add_suppressed(others);
        }
        output
    }

    fn record_denial(&self, request: &Request, operation: AclOperation, resource_type: ResourceType, name: &str) {
        self.denials.with(&[request.api_key.name()]).increment();
        if let Some(suppressed) = self.denial_limiter.admit(&request.principal, now().as_duration()) {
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

    /// Logs an admin change that `request` has made. The text is escaped, and must contain no secret.
    ///
    /// A long text takes several lines, because log collectors truncate. A caller that logs many changes must yield.
    pub fn log_change(&self, request: &Request, change: fmt::Arguments<'_>) {
        parts(&change.to_string()).for_each(|part| log_part(request, part));
    }

    /// Logs one `action` for any number of `items`, and yields meanwhile. Each line has the action and some items.
    pub async fn log_changes(&self, request: &Request, action: &str, items: impl IntoIterator<Item: fmt::Display>) {
        // Repeating a long action must not multiply the size of the log.
        let list_bytes = action.len().max(QUOTED_BYTES_MAX / 2);
        let mut items = items.into_iter().peekable();
        let mut list = String::new();
        while let Some(item) = items.next() {
            write!(list, "{item}").expect("writing to a string cannot fail");
            if list.len() < list_bytes && items.peek().is_some() {
                list.push_str(", ");
            } else {
                for part in parts(&format!("{action} {list}")) {
                    log_part(request, part);
                    maybe_yield().await;
                }
                list.clear();
            }
        }
    }
}

fn log_part(request: &Request, (part, is_continued): (&str, bool)) {
    info!(
        target: "audit",
        principal = %Quoted(request.principal.as_str()),
        address = %request.peer.ip(),
        api = %request.api_key.name(),
        change = %Quoted(part),
        continued = is_continued.then_some(true),
        "admin change"
    );
}

/// The permissions of the sender of one request.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    authorizer: Option<&'a Authorizer>,
    acls: &'a Arc<Acls>,
    requester: Requester<'a>,
    denials: DenialSink<'a>,
}

#[derive(Clone, Copy)]
enum DenialSink<'a> {
    Audit(&'a AccessControl, &'a Request),
    /// The check runs outside the thread that owns the audit log.
    Deferred(&'a RefCell<DeferredDenials>),
}

#[derive(Default)]
struct DeferredDenials {
    first: Vec<(AclOperation, ResourceType, String)>,
    others: u64,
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
        self.authorizer.is_none_or(|it| it.is_allowed_on_any(self.acls, self.requester, operation, resource_type))
    }

    /// Returns the value of an `authorized_operations` field (KIP-430).
    pub fn authorized_operations(&self, resource_type: ResourceType, name: &str) -> i32 {
        self.allowed_operations(resource_type, name).to_wire(resource_type)
    }

    fn allowed_operations(&self, resource_type: ResourceType, name: &str) -> OperationSet {
        match self.authorizer {
            Some(authorizer) => authorizer.allowed_operations(self.acls, self.requester, resource_type, name),
            None => OperationSet::ALL,
        }
    }

    #[cold]
    fn record_denial(&self, operation: AclOperation, resource_type: ResourceType, name: &str) {
        match self.denials {
            DenialSink::Audit(control, request) => control.record_denial(request, operation, resource_type, name),
            DenialSink::Deferred(denials) => {
                let mut denials = denials.borrow_mut();
                if denials.first.len() < DEFERRED_DENIALS_MAX {
                    denials.first.push((operation, resource_type, name.to_owned()));
                } else {
                    denials.others += 1;
                }
            }
        }
    }
}
