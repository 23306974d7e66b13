//! Handles ConsumerGroupHeartbeat and ConsumerGroupDescribe (KIP-848) by routing them to the group's coordinator.

use std::rc::Rc;

use sakia_coordinator::group::consumer::validate_heartbeat;
use sakia_coordinator::group::{GroupRequestBody, GroupResponse};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup,
};
use sakia_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;

use super::groups::call_coordinator;
use super::repeats::respond_to_each;
use super::{ApiContext, authorized_operations, decode, respond};

pub(super) async fn heartbeat(context: Rc<ApiContext>, mut request: Request) -> Response {
    let body: ConsumerGroupHeartbeatRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    request.release_frame();
    if let Err(rejection) = validate_heartbeat(&body, request.api_version) {
        return respond(&request, &rejection.into_heartbeat_response());
    }
    match call_coordinator(&context, &request, GroupRequestBody::ConsumerHeartbeat(body)).await {
        GroupResponse::ConsumerHeartbeat(response) => respond(&request, &response),
        other => unreachable!("unexpected response to ConsumerGroupHeartbeat: {other:?}"),
    }
}

pub(super) async fn describe(context: Rc<ApiContext>, request: Request) -> Response {
    let body: ConsumerGroupDescribeRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let describe = |group_id| describe_group(&context, &request, group_id, body.include_authorized_operations);
    let groups = respond_to_each(body.group_ids, request.api_version, String::clone, describe).await;
    respond(&request, &ConsumerGroupDescribeResponse { groups, ..Default::default() })
}

async fn describe_group(
    context: &ApiContext,
    request: &Request,
    group_id: String,
    includes_operations: bool,
) -> DescribedGroup {
    match call_coordinator(context, request, GroupRequestBody::ConsumerDescribe { group_id }).await {
        GroupResponse::ConsumerDescribe(group) if includes_operations && group.error_code == ErrorCode::None.code() => {
            DescribedGroup { authorized_operations: authorized_operations::GROUP, ..group }
        }
        GroupResponse::ConsumerDescribe(group) => group,
        other => unreachable!("unexpected response to ConsumerGroupDescribe: {other:?}"),
    }
}
