//! The authorization step, and the rule of each API. See docs/design/authorization.md.
//!
//! A request body can be decoded in only two ways. [`admit`] requires a [`Rule`], and applies it before the handler
//! sees the body. [`decode`] requires that the API is [`Delegated`], because its permissions are checked
//! elsewhere. An API without either does not compile. Produce and Fetch have borrowed views instead of decoded bodies,
//! and their rules are the functions in `records`.
//!
//! Without an authorizer, no rule runs. The rule of a large request runs on the blocking pool, with a snapshot of the
//! metadata image, so rules are plain loops that need not yield.

mod cluster;
mod delegated;
mod groups;
mod modern_groups;
mod offsets;
mod records;
mod share;
mod topics;
mod transactions;

use std::ops::Deref;
use std::rc::Rc;

use sakia_config::BrokerConfig;
use sakia_controller::server::check_acl_codes;
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, ResourceType};
use sakia_network::access_control::Access;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_network::handler_memory::{ELEMENT_BYTES, INLINE_ELEMENTS_MAX};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Decode, Reader, WireError, decode_leading};
use sakia_replica::coordinators::lag_client::LAG_CLIENT_ID_PREFIX;
use sakia_security::authorizer::OperationSet;

use super::errors::ErrorCodes;
use super::transactions::ADD_PARTITIONS_BROKER_VERSION;
use super::{ApiContext, log_trailing_bytes, respond_with};

pub(super) use delegated::Delegated;
pub(super) use records::{
    DeniedTopics, authorize_produce, authorize_read, authorize_replica_fetch, is_transactional, review_session,
};

/// The value of an `authorized_operations` field that the client has not asked for.
const OPERATIONS_NOT_REQUESTED: i32 = i32::MIN;

/// The permissions that the requests of an API need, and the response to a request without them.
pub(super) trait Rule: sakia_protocol::api::Request<Response: ErrorCodes + Send> + Send + 'static {
    /// What [`Self::authorize`] passes on to [`Self::complete`].
    type Denied: Send;

    /// Returns whether [`Self::authorize`] checks every topic of the cluster.
    fn selects_all_topics(&self, _version: i16) -> bool {
        false
    }

    /// Removes the entries that are denied from the request.
    ///
    /// # Errors
    /// Returns the whole response if the handler must not run.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, Self::Response>;

    /// Adds the errors of the denied entries to the handler's response, and removes what the client may not see.
    fn complete(_denied: Self::Denied, _response: &mut Self::Response, _access: &RuleContext<'_>) {}

    /// Describes the admin change that the authorized request asks for, for the audit log.
    fn admin_change(&self) -> Option<AdminChange> {
        None
    }
}

/// The permissions of a request's sender, and what else a rule depends on.
pub(super) struct RuleContext<'a> {
    access: Access<'a>,
    image: &'a Image,
    config: &'a BrokerConfig,
    version: i16,
}

impl<'a> Deref for RuleContext<'a> {
    type Target = Access<'a>;

    fn deref(&self) -> &Access<'a> {
        &self.access
    }
}

impl RuleContext<'_> {
    /// Checks an operation that the request needs, and returns the error code for a denial.
    fn require(&self, operation: AclOperation, resource_type: ResourceType, name: &str) -> Result<(), i16> {
        if self.authorize(operation, resource_type, name) { Ok(()) } else { Err(denial_code(resource_type)) }
    }

    /// Checks an operation on the cluster that is an alternative to another permission, so no denial is recorded.
    fn has_cluster_permission(&self, operation: AclOperation) -> bool {
        self.is_allowed(operation, ResourceType::Cluster, CLUSTER_NAME)
    }

    /// Replaces the value of an `authorized_operations` field, if the client has asked for it.
    fn restrict_operations(&self, field: &mut i32, resource_type: ResourceType, name: &str) {
        if *field == OPERATIONS_NOT_REQUESTED {
            return;
        }
        let is_hidden = resource_type == ResourceType::Cluster && !self.has_cluster_permission(AclOperation::Describe);
        *field = if is_hidden { 0 } else { self.authorized_operations(resource_type, name) };
    }
}

/// Calls `rule` with the current ACLs, or returns `None` if there is no authorizer.
fn apply<T>(context: &ApiContext, request: &Request, rule: impl FnOnce(&RuleContext<'_>) -> T) -> Option<T> {
    context.access_control.is_enabled().then(|| {
        context.replicas.with_image(|image| {
            let access = context.access_control.access(&image.acls, request);
            rule(&RuleContext { access, image, config: &context.config, version: request.api_version })
        })
    })
}

/// Like [`apply`], on the blocking pool. Without an authorizer, `rule` is called with `None`.
async fn apply_blocking<T: Send + 'static>(
    context: &ApiContext,
    request: &Request,
    rule: impl FnOnce(Option<&RuleContext<'_>>) -> T + Send + 'static,
) -> T {
    if !context.access_control.is_enabled() {
        return request.run_blocking(move || rule(None)).await;
    }
    let image = context.replicas.metadata().snapshot();
    let acls = image.acls.clone();
    let config = context.config.clone();
    let version = request.api_version;
    let check = move |access: Access<'_>| rule(Some(&RuleContext { access, image: &image, config: &config, version }));
    Box::pin(context.access_control.check_blocking(acls, request, check)).await
}

/// Sends the response to an admitted request.
#[must_use]
pub(super) struct Responder<R: Rule>(Option<R::Denied>);

impl<R: Rule> Responder<R> {
    /// Lets the rule complete the handler's response, and encodes it.
    pub(super) async fn respond(self, context: &ApiContext, request: &Request, mut response: R::Response) -> Response {
        let Some(denied) = self.0 else { return respond_with(request, response).await };
        if request.is_large() {
            let complete = move |access: Option<&RuleContext<'_>>| {
                R::complete(denied, &mut response, access.expect("only an authorizer denies anything"));
                response
            };
            return respond_with(request, apply_blocking(context, request, complete).await).await;
        }
        apply(context, request, |access| R::complete(denied, &mut response, access));
        respond_with(request, response).await
    }
}

/// Returns whether a request is one that brokers send to each other, and whether its sender may act as a broker.
///
/// Such a request must not wait for the memory of clients. A transactional Produce, for example, keeps its memory until
/// another broker has verified its partitions.
pub(super) fn is_from_broker(context: &ApiContext, request: &Request) -> bool {
    let is_broker_request = match request.api_key {
        ApiKey::WriteTxnMarkers | ApiKey::Relay => true,
        ApiKey::AddPartitionsToTxn => request.api_version >= ADD_PARTITIONS_BROKER_VERSION,
        // The replica ID is the first field in every version.
        ApiKey::ListOffsets => Reader::new(&request.body()).i32().is_ok_and(|replica_id| replica_id >= 0),
        ApiKey::DescribeLag => request.client_id.as_deref().is_some_and(|id| id.starts_with(LAG_CLIENT_ID_PREFIX)),
        key => super::share::state::APIS.contains(&key),
    };
    is_broker_request
        && apply(context, request, |access| access.has_cluster_permission(AclOperation::ClusterAction)).unwrap_or(true)
}

/// Decodes a request within the handler memory budget, releases its frame, and returns the part that is authorized.
///
/// # Errors
/// Returns the final response if the request is malformed or denied as a whole.
pub(super) async fn admit<R: Rule>(context: &ApiContext, request: &mut Request) -> Result<(R, Responder<R>), Response> {
    if is_from_broker(context, request) {
        request.use_broker_memory();
    }
    let mut body: R = decode_body(request).await?;
    request.release_frame();
    if context.access_control.is_enabled() && body.selects_all_topics(request.api_version) {
        let (topics, partitions) = context.replicas.with_image(|image| (image.topics().len(), image.partition_count()));
        // A request that will become large does so now, so that it does not wait with memory of the regular pool.
        if topics * ELEMENT_BYTES + partitions * super::ENTRY_BYTES > INLINE_ELEMENTS_MAX * ELEMENT_BYTES {
            request.reserve_for_listing().await;
        }
        request.reserve_memory(topics * ELEMENT_BYTES).await;
    }
    let authorize = move |access: Option<&RuleContext<'_>>| -> Result<_, R::Response> {
        let denied = access.map(|access| body.authorize(access)).transpose()?;
        Ok((body.admin_change(), body, denied))
    };
    let authorized = if request.is_large() {
        apply_blocking(context, request, authorize).await
    } else if context.access_control.is_enabled() {
        apply(context, request, |access| authorize(Some(access))).expect("the broker has an authorizer")
    } else {
        authorize(None)
    };
    let (change, body, denied) = match authorized {
        Ok(authorized) => authorized,
        Err(response) => return Err(respond_with(request, response).await),
    };
    if let Some(AdminChange { action, resources }) = change {
        context.access_control.log_changes(request, &action, resources).await;
    }
    Ok((body, Responder(denied)))
}

/// Authorizes and handles a request once the earlier requests of its connection are complete.
pub(super) fn serve<R: Rule>(
    context: Rc<ApiContext>,
    request: Request,
    handler: impl AsyncFnOnce(&ApiContext, &Request, R) -> R::Response + 'static,
) -> LocalFuture<Response> {
    try_serve(context, request, async move |context: &ApiContext, request: &Request, body| {
        Ok(handler(context, request, body).await)
    })
}

/// Like [`serve`], for a handler that may close the connection instead of responding.
pub(super) fn try_serve<R: Rule>(
    context: Rc<ApiContext>,
    mut request: Request,
    handler: impl AsyncFnOnce(&ApiContext, &Request, R) -> Result<R::Response, Response> + 'static,
) -> LocalFuture<Response> {
    Box::pin(async move {
        match admit::<R>(&context, &mut request).await {
            Ok((body, responder)) => match handler(&context, &request, body).await {
                Ok(response) => responder.respond(&context, &request, response).await,
                Err(close) => close,
            },
            Err(response) => response,
        }
    })
}

/// Decodes a request whose permissions are checked elsewhere, within the handler memory budget.
pub(super) async fn decode<T: Delegated + Send + 'static>(request: &Request) -> Result<T, Response> {
    decode_body(request).await
}

/// Like [`decode`], for a request that has no arrays.
pub(super) fn decode_flat<T: Delegated>(request: &Request) -> Result<T, Response> {
    accept_body(request, decode_leading(&request.body(), request.api_version))
}

async fn decode_body<T: Decode + Send + 'static>(request: &Request) -> Result<T, Response> {
    let body = accept_body(request, request.decode().await)?;
    check_acl_codes(request, &body)?;
    Ok(body)
}

/// As in Kafka, a malformed body closes the connection.
fn accept_body<T>(request: &Request, decoded: Result<(T, usize), WireError>) -> Result<T, Response> {
    let (body, trailing) = decoded.map_err(|error| {
        Response::Close(format!("invalid {} request version {}: {error}", request.api_key.name(), request.api_version))
    })?;
    log_trailing_bytes(request, trailing);
    Ok(body)
}

/// Returns the value that a handler gives an `authorized_operations` field (KIP-430). If the client has asked for it,
/// this is every operation of the resource type, and the rule removes those that are denied.
pub(super) fn supported_operations(is_requested: bool, resource_type: ResourceType) -> i32 {
    if is_requested { OperationSet::ALL.to_wire(resource_type) } else { OPERATIONS_NOT_REQUESTED }
}

/// Returns [`supported_operations`] for a described group. As in Kafka, a group with an error reports none.
pub(super) fn group_operations(is_requested: bool, error_code: i16) -> i32 {
    supported_operations(is_requested && error_code == ErrorCode::None.code(), ResourceType::Group)
}

fn denial_code(resource_type: ResourceType) -> i16 {
    let error = match resource_type {
        ResourceType::Topic => ErrorCode::TopicAuthorizationFailed,
        ResourceType::Group => ErrorCode::GroupAuthorizationFailed,
        ResourceType::TransactionalId => ErrorCode::TransactionalIdAuthorizationFailed,
        ResourceType::Cluster | ResourceType::DelegationToken | ResourceType::User => {
            ErrorCode::ClusterAuthorizationFailed
        }
    };
    error.code()
}

/// An entry of the audit log.
pub(super) struct AdminChange {
    action: String,
    resources: Vec<String>,
}

/// Describes an admin change of the named resources, or returns `None` if there are none.
fn describe_change(action: &str, resources: impl Iterator<Item = String>) -> Option<AdminChange> {
    let resources: Vec<String> = resources.collect();
    (!resources.is_empty()).then(|| AdminChange { action: action.to_owned(), resources })
}

/// The response entries of the denied entries of a request, each with its position in the request.
pub(super) struct DeniedEntries<E>(Vec<(usize, E)>);

impl<E> Default for DeniedEntries<E> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<E> DeniedEntries<E> {
    /// Removes the entries that are not allowed, and converts each to its response entry.
    fn take<T>(entries: &mut Vec<T>, is_allowed: impl Fn(&T) -> bool, to_error: impl Fn(T) -> E) -> Self {
        let mut denied = Vec::new();
        for (position, entry) in std::mem::take(entries).into_iter().enumerate() {
            if is_allowed(&entry) { entries.push(entry) } else { denied.push((position, to_error(entry))) }
        }
        Self(denied)
    }

    /// Inserts the entries among the handler's, at their positions in the request.
    fn merge_into(self, entries: &mut Vec<E>) {
        if self.0.is_empty() {
            return;
        }
        let mut allowed = std::mem::take(entries).into_iter();
        for (position, entry) in self.0 {
            let preceding = position.saturating_sub(entries.len());
            entries.extend(allowed.by_ref().take(preceding));
            entries.push(entry);
        }
        entries.extend(allowed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_entries_return_to_their_positions() {
        let mut entries = vec![1, 2, 4, 3, 6, 5];
        let denied = DeniedEntries::take(&mut entries, |entry| entry % 2 == 0, |entry| -entry);
        assert_eq!(entries, [2, 4, 6]);
        denied.merge_into(&mut entries);
        assert_eq!(entries, [-1, 2, 4, -3, 6, -5]);
    }

    #[test]
    fn denied_entries_are_kept_if_the_handler_has_omitted_entries() {
        let denied = DeniedEntries::take(&mut vec![2, 2, 2, 1], |entry| *entry == 2, |entry| -entry);
        let mut entries = vec![2];
        denied.merge_into(&mut entries);
        assert_eq!(entries, [2, -1]);
    }
}
