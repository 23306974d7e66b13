//! Handles StreamsGroupHeartbeat and StreamsGroupDescribe (KIP-1071) by routing them to the group's coordinator.

use sakia_coordinator::group::streams::status::report_creation_failures;
use sakia_coordinator::group::{GroupRequestBody, GroupResponse};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::streams_group_describe::{StreamsGroupDescribeRequest, StreamsGroupDescribeResponse};
use sakia_protocol::messages::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse};
use sakia_replica::cluster::messages::{ControlMessage, TopicRequester};

use super::ApiContext;
use super::authorization::group_operations;
use super::groups::call_modern_group;
use super::repeats::respond_to_each;

/// The `topology_description_status` of a group for which no description is stored (KIP-1331).
const NO_TOPOLOGY_DESCRIPTION: i8 = 1;

/// The response waits for the creation of missing internal topics, so that it can say why that has failed.
pub(super) async fn heartbeat(
    context: &ApiContext,
    request: &Request,
    body: StreamsGroupHeartbeatRequest,
) -> StreamsGroupHeartbeatResponse {
    let body = GroupRequestBody::StreamsHeartbeat { version: request.api_version, request: Box::new(body) };
    let (mut response, topics) = match call_modern_group(context, request, body).await {
        GroupResponse::StreamsHeartbeat { response, missing_topics } => (*response, missing_topics),
        other => unreachable!("unexpected response to StreamsGroupHeartbeat: {other:?}"),
    };
    if !topics.is_empty() {
        let requester = Some(TopicRequester::of(request));
        let message = |reply| ControlMessage::CreateTopics { topics, requester, reply };
        let results = request.wait_for(context.replicas.control.request(message)).await;
        report_creation_failures(response.status.as_deref_mut().unwrap_or_default(), &results.unwrap_or_default());
    }
    response
}

pub(super) async fn describe(
    context: &ApiContext,
    request: &Request,
    body: StreamsGroupDescribeRequest,
) -> StreamsGroupDescribeResponse {
    let describe = |group_id| async move {
        let mut group = match call_modern_group(context, request, GroupRequestBody::StreamsDescribe { group_id }).await
        {
            GroupResponse::StreamsDescribe(group) => *group,
            other => unreachable!("unexpected response to StreamsGroupDescribe: {other:?}"),
        };
        group.authorized_operations = group_operations(body.include_authorized_operations, group.error_code);
        if body.include_topology_description && group.error_code == ErrorCode::None.code() {
            group.topology_description_status = NO_TOPOLOGY_DESCRIPTION;
        }
        group
    };
    let groups = respond_to_each(body.group_ids, request.api_version, String::clone, describe).await;
    StreamsGroupDescribeResponse { groups, ..Default::default() }
}
