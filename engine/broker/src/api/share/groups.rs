//! Handles the requests for a share group that its group coordinator responds to.

use std::collections::BTreeSet;

use sakia_coordinator::group::{GroupRequestBody, GroupResponse};
use sakia_coordinator::share::UNKNOWN_START_OFFSET;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicId};
use sakia_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
};
use sakia_protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use sakia_protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, DescribedGroup, DescribedPartition,
    DescribedTopic, RequestedGroup,
};
use sakia_protocol::messages::share_group_describe::{ShareGroupDescribeRequest, ShareGroupDescribeResponse};
use sakia_protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::coordinators::share::ShareProgress;
use sakia_replica::pacing::pace;

use crate::api::authorization::group_operations;
use crate::api::client_zone::ConnectionZone;
use crate::api::groups::call_modern_group;
use crate::api::repeats::respond_to_each;
use crate::api::{ApiContext, ENTRY_BYTES, resolve_partition, resolve_topic};

pub(in crate::api) async fn heartbeat(
    context: &ApiContext,
    request: &Request,
    mut body: ShareGroupHeartbeatRequest,
    zone: &ConnectionZone,
) -> ShareGroupHeartbeatResponse {
    // A member sends its rack when it joins. One without `client.rack` may be known to be in a zone too.
    if body.member_epoch == 0 && body.rack_id.is_none() {
        body.rack_id = context.zones.resolve(zone, request, "").name.as_deref().map(str::to_owned);
    }
    match call_modern_group(context, request, GroupRequestBody::ShareHeartbeat(body)).await {
        GroupResponse::ShareHeartbeat(response) => response,
        other => unreachable!("unexpected response to ShareGroupHeartbeat: {other:?}"),
    }
}

pub(in crate::api) async fn describe(
    context: &ApiContext,
    request: &Request,
    body: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let describe = |group_id| async move {
        let mut group = match call_modern_group(context, request, GroupRequestBody::ShareDescribe { group_id }).await {
            GroupResponse::ShareDescribe(group) => group,
            other => unreachable!("unexpected response to ShareGroupDescribe: {other:?}"),
        };
        group.authorized_operations = group_operations(body.include_authorized_operations, group.error_code);
        group
    };
    let groups = respond_to_each(body.group_ids, request.api_version, String::clone, describe).await;
    ShareGroupDescribeResponse { groups, ..Default::default() }
}

pub(in crate::api) async fn alter_offsets(
    context: &ApiContext,
    request: &Request,
    body: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    match call_modern_group(context, request, GroupRequestBody::AlterShareOffsets(body)).await {
        GroupResponse::AlterShareOffsets(response) => response,
        other => unreachable!("unexpected response to AlterShareGroupOffsets: {other:?}"),
    }
}

pub(in crate::api) async fn delete_offsets(
    context: &ApiContext,
    request: &Request,
    body: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    match call_modern_group(context, request, GroupRequestBody::DeleteShareOffsets(body)).await {
        GroupResponse::DeleteShareOffsets(response) => response,
        other => unreachable!("unexpected response to DeleteShareGroupOffsets: {other:?}"),
    }
}

pub(in crate::api) async fn describe_offsets(
    context: &ApiContext,
    request: &Request,
    body: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let describe = |group: RequestedGroup| async move {
        let group_id = group.group_id.clone();
        match describe_topics(context, request, group).await {
            Ok(topics) => DescribedGroup { group_id, topics, ..Default::default() },
            Err(error) => DescribedGroup { group_id, error_code: error.code(), ..Default::default() },
        }
    };
    let groups = respond_to_each(body.groups, request.api_version, |group| group.group_id.clone(), describe).await;
    DescribeShareGroupOffsetsResponse { groups, ..Default::default() }
}

async fn describe_topics(
    context: &ApiContext,
    request: &Request,
    RequestedGroup { group_id, topics }: RequestedGroup,
) -> Result<Vec<DescribedTopic>, ErrorCode> {
    let listing = GroupRequestBody::ShareTopics { group_id: group_id.clone() };
    let directory = match call_modern_group(context, request, listing).await {
        // As in Kafka, a group that does not exist has no offsets.
        GroupResponse::ShareTopics(Err(ErrorCode::GroupIdNotFound)) => Default::default(),
        GroupResponse::ShareTopics(directory) => directory?,
        other => unreachable!("unexpected response to the listing of a share group's topics: {other:?}"),
    };
    let requested: Vec<(String, Vec<i32>)> = match topics {
        Some(topics) => topics.into_iter().map(|topic| (topic.topic_name, topic.partitions)).collect(),
        None => {
            let exists = |id: &TopicId| context.replicas.with_image(|image| image.topic(id).is_some());
            let listed = directory.0.into_iter().filter(|(id, topic)| exists(id) && !topic.initialized.is_empty());
            let listed: Vec<_> = listed.map(|(_, topic)| (topic.name, Vec::from_iter(topic.initialized))).collect();
            request.reserve_memory(listed.iter().map(|(_, indexes)| (1 + indexes.len()) * ENTRY_BYTES).sum()).await;
            listed
        }
    };
    let mut keys = BTreeSet::new();
    for (position, (name, index)) in
        requested.iter().flat_map(|(name, it)| it.iter().map(move |it| (name, it))).enumerate()
    {
        keys.extend(resolve_topic(context, TopicRef::Name(name)).and_then(|topic| resolve_partition(&topic, *index)));
        pace(position).await;
    }
    let progress = request.wait_for(context.shares.state.progress(&context.shares.lags, &group_id, keys)).await;
    let mut described = Vec::with_capacity(requested.len());
    for (topic_name, indexes) in requested {
        let topic = resolve_topic(context, TopicRef::Name(&topic_name)).ok();
        let mut partitions = Vec::with_capacity(indexes.len());
        for (position, index) in indexes.into_iter().enumerate() {
            let result = topic
                .as_ref()
                .map_or(Ok(None), |topic| progress.get(&resolve_partition(topic, index)?).copied().unwrap_or(Ok(None)));
            partitions.push(describe_partition(index, result));
            pace(position).await;
        }
        let topic_id = topic.map_or(TopicId::ZERO, |topic| topic.id);
        described.push(DescribedTopic { topic_name, topic_id, partitions });
        pace(described.len()).await;
    }
    Ok(described)
}

pub(in crate::api) fn describe_partition(
    partition_index: i32,
    result: Result<Option<ShareProgress>, ErrorCode>,
) -> DescribedPartition {
    let start_offset = UNKNOWN_START_OFFSET;
    let unknown = DescribedPartition { partition_index, start_offset, ..Default::default() };
    match result {
        Ok(None) => unknown,
        Err(error) => DescribedPartition { error_code: error.code(), ..unknown },
        Ok(Some(ShareProgress { start_offset, leader_epoch, lag })) => DescribedPartition {
            start_offset: Offset::to_wire(start_offset),
            leader_epoch: LeaderEpoch::to_wire(leader_epoch),
            lag: lag.unwrap_or(-1),
            ..unknown
        },
    }
}
