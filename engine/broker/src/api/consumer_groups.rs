//! Handles ConsumerGroupHeartbeat and ConsumerGroupDescribe (KIP-848) by routing them to the group's coordinator.

use sakia_coordinator::group::{GroupRequestBody, GroupResponse};
use sakia_network::connection::Request;
use sakia_protocol::messages::consumer_group_describe::{ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse};
use sakia_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};

use super::ApiContext;
use super::authorization::group_operations;
use super::groups::call_modern_group;
use super::repeats::respond_to_each;

pub(super) async fn heartbeat(
    context: &ApiContext,
    request: &Request,
    body: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    match call_modern_group(context, request, GroupRequestBody::ConsumerHeartbeat(body)).await {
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
        let mut group = match call_modern_group(context, request, GroupRequestBody::ConsumerDescribe { group_id }).await
        {
            GroupResponse::ConsumerDescribe(group) => group,
            other => unreachable!("unexpected response to ConsumerGroupDescribe: {other:?}"),
        };
        group.authorized_operations = group_operations(body.include_authorized_operations, group.error_code);
        group
    };
    let groups = respond_to_each(body.group_ids, request.api_version, String::clone, describe).await;
    ConsumerGroupDescribeResponse { groups, ..Default::default() }
}
