//! Handles ConsumerGroupHeartbeat and ConsumerGroupDescribe (KIP-848) by routing them to the group's coordinator.

use sakia_coordinator::group::consumer::validate_heartbeat;
use sakia_coordinator::group::modern::Rejection;
use sakia_coordinator::group::{GroupRequestBody, GroupResponse};
use sakia_metadata::acl::ResourceType;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup,
};
use sakia_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};

use super::ApiContext;
use super::authorization::supported_operations;
use super::groups::call_coordinator;
use super::repeats::respond_to_each;

pub(super) async fn heartbeat(
    context: &ApiContext,
    request: &Request,
    body: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    if !context.config.groups.consumer_protocol_enabled {
        let error_code = ErrorCode::UnsupportedVersion.code();
        return ConsumerGroupHeartbeatResponse { error_code, ..Default::default() };
    }
    let version = request.api_version;
    let validate = move || validate_heartbeat(&body, version).map(|()| body);
    let body = match request.run_sized(validate).await {
        Ok(body) => body,
        Err(Rejection { code, message }) => {
            let error_message = Some(message);
            return ConsumerGroupHeartbeatResponse { error_code: code.code(), error_message, ..Default::default() };
        }
    };
    match call_coordinator(context, request, GroupRequestBody::ConsumerHeartbeat(body)).await {
        GroupResponse::ConsumerHeartbeat(response) => response,
        other => unreachable!("unexpected response to ConsumerGroupHeartbeat: {other:?}"),
    }
}

pub(super) async fn describe(
    context: &ApiContext,
    request: &Request,
    body: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let describe = |group_id| async move {
        if !context.config.groups.consumer_protocol_enabled {
            // On this error, admin clients fall back to DescribeGroups.
            let error_code = ErrorCode::UnsupportedVersion.code();
            return DescribedGroup { group_id, error_code, ..Default::default() };
        }
        let mut group = match call_coordinator(context, request, GroupRequestBody::ConsumerDescribe { group_id }).await
        {
            GroupResponse::ConsumerDescribe(group) => group,
            other => unreachable!("unexpected response to ConsumerGroupDescribe: {other:?}"),
        };
        if body.include_authorized_operations && group.error_code == ErrorCode::None.code() {
            group.authorized_operations = supported_operations(true, ResourceType::Group);
        }
        group
    };
    let groups = respond_to_each(body.group_ids, request.api_version, String::clone, describe).await;
    ConsumerGroupDescribeResponse { groups, ..Default::default() }
}
