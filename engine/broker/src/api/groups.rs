//! Handles consumer group requests by routing each to the shard that owns the group's `__consumer_offsets` partition.
//!
//! The requests are JoinGroup, SyncGroup, Heartbeat, LeaveGroup, DescribeGroups, ListGroups and DeleteGroups.

use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_coordinator::group::limits::GROUP_ID_BYTES_MAX;
use sakia_coordinator::group::metadata::{ClientPrincipal, GroupType};
use sakia_coordinator::group::modern::Rejection;
use sakia_coordinator::group::{GroupRequest, GroupRequestBody, GroupResponse, matching_states};
use sakia_io::{maybe_yield, oneshot, random_bytes};
use sakia_metadata::Image;
use sakia_metadata::feature::SHARE_AND_STREAMS_LEVEL;
use sakia_network::connection::Request;
use sakia_network::handler_memory::INLINE_ELEMENTS_MAX;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{TopicIdPartition, Uuid};
use sakia_protocol::messages::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use sakia_protocol::messages::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse};
use sakia_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use sakia_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use sakia_replica::coordinators::{CoordinatorRequest, led_partitions};

use super::authorization::group_operations;
use super::find_coordinator::offsets_partition;
use super::repeats::respond_to_each;
use super::{ApiContext, deduplicate_by};

/// The size up to which a coordinator's response is built without reserving handler memory for it.
const UNRESERVED_RESPONSE_BYTES: usize = 4096;

pub(super) async fn handle_join(context: &ApiContext, request: &Request, body: JoinGroupRequest) -> JoinGroupResponse {
    let body = GroupRequestBody::Join { version: request.api_version, request: body };
    match call_coordinator(context, request, body).await {
        GroupResponse::Join(response) => response,
        other => unreachable!("unexpected response to JoinGroup: {other:?}"),
    }
}

pub(super) async fn handle_sync(context: &ApiContext, request: &Request, body: SyncGroupRequest) -> SyncGroupResponse {
    if let Err(response) = check_sync_protocol(&body, request.api_version) {
        request.run_sized(move || drop(body)).await;
        return response;
    }
    match call_coordinator(context, request, GroupRequestBody::Sync(body)).await {
        GroupResponse::Sync(response) => response,
        other => unreachable!("unexpected response to SyncGroup: {other:?}"),
    }
}

/// Since version 5, a SyncGroup request must name its protocol. Kafka checks this before anything else.
pub(super) fn check_sync_protocol(body: &SyncGroupRequest, version: i16) -> Result<(), SyncGroupResponse> {
    if version >= 5 && (body.protocol_type.is_none() || body.protocol_name.is_none()) {
        return Err(SyncGroupResponse {
            error_code: ErrorCode::InconsistentGroupProtocol.code(),
            ..Default::default()
        });
    }
    Ok(())
}

pub(super) async fn handle_heartbeat(
    context: &ApiContext,
    request: &Request,
    body: HeartbeatRequest,
) -> HeartbeatResponse {
    match call_coordinator(context, request, GroupRequestBody::Heartbeat(body)).await {
        GroupResponse::Heartbeat(response) => response,
        other => unreachable!("unexpected response to Heartbeat: {other:?}"),
    }
}

pub(super) async fn handle_leave(
    context: &ApiContext,
    request: &Request,
    body: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let body = GroupRequestBody::Leave { version: request.api_version, request: body };
    match call_coordinator(context, request, body).await {
        GroupResponse::Leave(response) => response,
        other => unreachable!("unexpected response to LeaveGroup: {other:?}"),
    }
}

pub(super) async fn call_coordinator(context: &ApiContext, request: &Request, body: GroupRequestBody) -> GroupResponse {
    match locate_coordinator(context, body.group_id().unwrap_or_default(), allows_empty_group_id(&body)).await {
        Ok(key) => call_coordinator_at(context, request, key, body).await,
        Err(error) => reject(request, body, error).await,
    }
}

/// Like [`call_coordinator`], for a request that only one type of modern group takes, which must be enabled.
pub(super) async fn call_modern_group(
    context: &ApiContext,
    request: &Request,
    body: GroupRequestBody,
) -> GroupResponse {
    let group_type = body.group_type().expect("the request is for one type of group");
    let is_configured = match group_type {
        GroupType::Consumer => context.config.groups.consumer_protocol_enabled,
        GroupType::Share => true,
        GroupType::Streams => context.config.groups.streams_protocol_enabled,
    };
    if !is_configured {
        // On this error, admin clients fall back to DescribeGroups.
        return reject(request, body, ErrorCode::UnsupportedVersion).await;
    }
    let enabled = check_enabled(context, group_type);
    let version = request.api_version;
    let is_large = is_large(request, &body);
    let validate = move || match enabled.and_then(|()| body.validate(version)) {
        Ok(()) => Ok(body),
        Err(rejection) => Err(Box::new(body.rejection_response(rejection))),
    };
    match request.run_blocking_if(is_large, validate).await {
        Ok(body) => call_coordinator(context, request, body).await,
        Err(response) => *response,
    }
}

/// Checks that the format level of the cluster has a type of group.
pub(super) fn check_enabled(context: &ApiContext, group_type: GroupType) -> Result<(), Rejection> {
    if group_type == GroupType::Consumer || context.replicas.with_image(Image::has_share_and_streams_groups) {
        return Ok(());
    }
    let command = format!("sakia cluster features --finalize {SHARE_AND_STREAMS_LEVEL}");
    let reason = format!("The cluster serves {} groups after `{command}`.", group_type.name());
    Err(Rejection::new(ErrorCode::UnsupportedVersion, reason))
}

/// Returns the identity to which the ACLs apply, or `None` if there is no authorizer.
pub(super) fn client_principal(context: &ApiContext, request: &Request) -> Option<ClientPrincipal> {
    let principal = || ClientPrincipal { name: request.principal.to_string(), address: request.peer.ip() };
    context.access_control.is_enabled().then(principal)
}

async fn reject(request: &Request, body: GroupRequestBody, error: ErrorCode) -> GroupResponse {
    request.run_blocking_if(is_large(request, &body), move || body.error_response(error)).await
}

/// Returns whether `body` is too large for the shard. It may be only one of the many groups of a large `request`.
fn is_large(request: &Request, body: &GroupRequestBody) -> bool {
    match body {
        GroupRequestBody::FetchOffsets { request, .. } => {
            request.topics.as_ref().is_some_and(|topics| topics.len() > INLINE_ELEMENTS_MAX)
        }
        GroupRequestBody::Describe { .. }
        | GroupRequestBody::ConsumerDescribe { .. }
        | GroupRequestBody::ShareDescribe { .. }
        | GroupRequestBody::ShareTopics { .. }
        | GroupRequestBody::StreamsDescribe { .. }
        | GroupRequestBody::Delete { .. }
        | GroupRequestBody::List { .. } => false,
        _ => request.is_large(),
    }
}

/// Validates a group id and returns the group's partition of `__consumer_offsets`.
pub(super) async fn locate_coordinator(
    context: &ApiContext,
    group: &str,
    allows_empty: bool,
) -> Result<TopicIdPartition, ErrorCode> {
    if !is_valid_group_id(group, allows_empty) {
        return Err(ErrorCode::InvalidGroupId);
    }
    offsets_partition(context, group).await.ok_or(ErrorCode::CoordinatorNotAvailable)
}

/// As in Kafka, the group with the empty id can store offsets, and can be described and deleted.
fn allows_empty_group_id(body: &GroupRequestBody) -> bool {
    matches!(
        body,
        GroupRequestBody::Commit { .. }
            | GroupRequestBody::FetchOffsets { .. }
            | GroupRequestBody::Describe { .. }
            | GroupRequestBody::Delete { .. }
    )
}

fn is_valid_group_id(group: &str, allows_empty: bool) -> bool {
    group.len() <= GROUP_ID_BYTES_MAX && (allows_empty || !group.is_empty())
}

pub(super) async fn call_coordinator_at(
    context: &ApiContext,
    request: &Request,
    key: TopicIdPartition,
    body: GroupRequestBody,
) -> GroupResponse {
    if !is_leader(context, key) {
        return reject(request, body, ErrorCode::NotCoordinator).await;
    }
    let is_large = is_large(request, &body);
    let awaits_members = matches!(body, GroupRequestBody::Join { .. } | GroupRequestBody::Sync(_));
    let prepare = move || (body.error_response(ErrorCode::CoordinatorNotAvailable), body);
    let (unavailable, body) = request.run_blocking_if(is_large, prepare).await;
    let sent = send_to_coordinator(context, request, key, body, UNRESERVED_RESPONSE_BYTES).await;
    if awaits_members {
        // Clients choose how long a rebalance takes, so it must not keep handler memory from other requests.
        request.shrink_memory(0);
    }
    let mut response = request.wait_for(sent).await;
    if let Some(GroupResponse::NeedsMemory { bytes, body }) = response {
        request.reserve_memory(bytes).await;
        response = request.wait_for(send_to_coordinator(context, request, key, *body, usize::MAX).await).await;
    }
    request.run_blocking_if(is_large, move || response.unwrap_or(unavailable)).await
}

pub(super) fn is_leader(context: &ApiContext, key: TopicIdPartition) -> bool {
    let metadata = context.replicas.metadata();
    metadata.leader_of(&key).is_some_and(|(leader, _)| leader == context.config.node_id)
        && metadata.presumed_leader(&key).is_none()
}

/// Delivers a request to the coordinator of a partition. The returned future yields `None` if its shard has stopped.
pub(super) async fn send_to_coordinator(
    context: &ApiContext,
    request: &Request,
    key: TopicIdPartition,
    body: GroupRequestBody,
    response_bytes_max: usize,
) -> impl Future<Output = Option<GroupResponse>> + use<> {
    let group_request = GroupRequest {
        client_id: request.client_id.as_deref().unwrap_or_default().to_owned(),
        client_host: format!("/{}", request.peer.ip()),
        principal: client_principal(context, request),
        member_uuid: Uuid::from_bytes(random_bytes()),
        response_bytes_max,
        body,
    };
    let (reply, response) = oneshot();
    context.groups.deliver(CoordinatorRequest { key, request: group_request, reply }).await;
    response
}

pub(super) async fn handle_describe_groups(
    context: &ApiContext,
    request: &Request,
    body: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let describe = |group_id| async move {
        let group_request = GroupRequestBody::Describe { version: request.api_version, group_id };
        let mut group = match call_coordinator(context, request, group_request).await {
            GroupResponse::Describe(group) => group,
            other => unreachable!("unexpected response to DescribeGroups: {other:?}"),
        };
        group.authorized_operations = group_operations(body.include_authorized_operations, group.error_code);
        group
    };
    let groups = respond_to_each(body.groups, request.api_version, String::clone, describe).await;
    DescribeGroupsResponse { groups, ..DescribeGroupsResponse::default() }
}

pub(super) async fn handle_delete_groups(
    context: &ApiContext,
    request: &Request,
    body: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut results = Vec::with_capacity(body.groups_names.len());
    let deduplicate = move || deduplicate_by(body.groups_names, String::clone);
    for group_id in request.run_sized(deduplicate).await {
        maybe_yield().await;
        let response =
            call_coordinator(context, request, GroupRequestBody::Delete { group_id: group_id.clone() }).await;
        let GroupResponse::Delete(error) = response else { continue };
        results.push(DeletableGroupResult { group_id, error_code: error.code(), error_message: None });
    }
    DeleteGroupsResponse { results, ..DeleteGroupsResponse::default() }
}

/// Handles ListGroups by querying every coordinator on this broker. Clients send the request to every broker.
pub(super) async fn handle_list_groups(
    context: &ApiContext,
    request: &Request,
    body: ListGroupsRequest,
) -> ListGroupsResponse {
    let led = context.replicas.with_image(|image| led_partitions(image, OFFSETS_TOPIC, context.config.node_id));
    let mut response = ListGroupsResponse::default();
    let ListGroupsRequest { states_filter, types_filter } = body;
    let states = request.run_sized(move || matching_states(&states_filter, &types_filter)).await;
    for key in led {
        maybe_yield().await;
        let group_request = GroupRequestBody::List { states: states.clone() };
        if let GroupResponse::List { error, groups } = call_coordinator_at(context, request, key, group_request).await {
            if error != ErrorCode::None {
                // A leader change is in progress. Admin clients retry this code, but not NOT_COORDINATOR.
                let error_code = ErrorCode::CoordinatorLoadInProgress.code();
                return ListGroupsResponse { error_code, ..Default::default() };
            }
            response.groups.extend(groups);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_id_length_is_limited() {
        assert!(is_valid_group_id("", true) && !is_valid_group_id("", false));
        for (len, is_valid) in [(1, true), (GROUP_ID_BYTES_MAX, true), (GROUP_ID_BYTES_MAX + 1, false)] {
            assert_eq!(
                [true, false].map(|allows_empty| is_valid_group_id(&"g".repeat(len), allows_empty)),
                [is_valid; 2]
            );
        }
    }

    #[test]
    fn group_with_the_empty_id_can_be_deleted_but_has_no_members() {
        assert!(allows_empty_group_id(&GroupRequestBody::Delete { group_id: String::new() }));
        assert!(!allows_empty_group_id(&GroupRequestBody::Heartbeat(HeartbeatRequest::default())));
    }
}
