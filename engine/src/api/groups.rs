//! Handles consumer group requests by routing each to the shard that owns the group's `__consumer_offsets` partition.
//!
//! The requests are JoinGroup, SyncGroup, Heartbeat, LeaveGroup, OffsetCommit, OffsetFetch, OffsetDelete,
//! DescribeGroups, ListGroups and DeleteGroups.

use std::rc::Rc;

use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_coordinator::group::limits::GROUP_ID_BYTES_MAX;
use sakia_coordinator::group::{GroupRequest, GroupRequestBody, GroupResponse, matching_states};
use sakia_io::{oneshot, random_bytes};
use sakia_metadata::Image;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition, Uuid};
use sakia_protocol::messages::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use sakia_protocol::messages::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup};
use sakia_protocol::messages::heartbeat::HeartbeatRequest;
use sakia_protocol::messages::join_group::JoinGroupRequest;
use sakia_protocol::messages::leave_group::LeaveGroupRequest;
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponsePartition,
};
use sakia_protocol::messages::offset_delete::OffsetDeleteRequest;
use sakia_protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use sakia_protocol::messages::sync_group::SyncGroupRequest;

use super::find_coordinator::offsets_partition;
use super::{ApiContext, decode, deduplicate_by, respond};
use crate::coordinators::{CoordinatorRequest, led_partitions};

/// Starts a group request. Requests from one connection reach their coordinator in order.
pub(super) async fn start(context: Rc<ApiContext>, request: Request) -> LocalFuture<Response> {
    Box::pin(handle(context, request))
}

async fn handle(context: Rc<ApiContext>, mut request: Request) -> Response {
    let version = request.api_version;
    let body = match request.api_key {
        ApiKey::JoinGroup => {
            decode::<JoinGroupRequest>(&request).map(|request| GroupRequestBody::Join { version, request })
        }
        ApiKey::SyncGroup => decode::<SyncGroupRequest>(&request).map(GroupRequestBody::Sync),
        ApiKey::Heartbeat => decode::<HeartbeatRequest>(&request).map(GroupRequestBody::Heartbeat),
        ApiKey::LeaveGroup => {
            decode::<LeaveGroupRequest>(&request).map(|request| GroupRequestBody::Leave { version, request })
        }
        ApiKey::OffsetCommit => return handle_offset_commit(context, request).await,
        ApiKey::OffsetFetch => return handle_offset_fetch(context, request).await,
        ApiKey::DescribeGroups => return handle_describe_groups(context, request).await,
        ApiKey::ListGroups => return handle_list_groups(context, request).await,
        ApiKey::DeleteGroups => return handle_delete_groups(context, request).await,
        ApiKey::OffsetDelete => decode::<OffsetDeleteRequest>(&request).map(GroupRequestBody::DeleteOffsets),
        other => return Response::Close(format!("{} requests are not supported", other.name())),
    };
    let body = match body {
        Ok(body) => body,
        Err(close) => return close,
    };
    request.release_frame();
    match call_coordinator(&context, &request, body).await {
        GroupResponse::Join(body) => respond(&request, &body),
        GroupResponse::Sync(body) => respond(&request, &body),
        GroupResponse::Heartbeat(body) => respond(&request, &body),
        GroupResponse::Leave(body) => respond(&request, &body),
        GroupResponse::DeleteOffsets(body) => respond(&request, &body),
        _ => Response::Close("the group coordinator returned a response of the wrong type".to_owned()),
    }
}

/// Validates the group id, sends the request to the group's coordinator and waits for the response.
async fn call_coordinator(context: &ApiContext, request: &Request, body: GroupRequestBody) -> GroupResponse {
    let group = body.group_id().unwrap_or_default().to_owned();
    if !is_valid_group_id(&body, &group) {
        return body.error_response(ErrorCode::InvalidGroupId);
    }
    match offsets_partition(context, &group).await {
        Some(key) => call_coordinator_at(context, request, key, body).await,
        None => body.error_response(ErrorCode::CoordinatorNotAvailable),
    }
}

/// Returns whether `group` is a valid group id for this request. As in Kafka, the empty id is allowed for committing
/// offsets, fetching offsets and describing a group.
fn is_valid_group_id(body: &GroupRequestBody, group: &str) -> bool {
    let allows_empty = matches!(
        body,
        GroupRequestBody::Commit { .. } | GroupRequestBody::FetchOffsets(_) | GroupRequestBody::Describe { .. }
    );
    group.len() <= GROUP_ID_BYTES_MAX && (allows_empty || !group.is_empty())
}

async fn call_coordinator_at(
    context: &ApiContext,
    request: &Request,
    key: TopicIdPartition,
    body: GroupRequestBody,
) -> GroupResponse {
    let rejected = body.error_response(ErrorCode::CoordinatorNotAvailable);
    if context.replicas.metadata().leader_of(&key).is_none_or(|(leader, _)| leader != context.config.node_id) {
        return body.error_response(ErrorCode::NotCoordinator);
    }
    let group_request = GroupRequest {
        client_id: request.client_id.as_deref().unwrap_or_default().to_owned(),
        client_host: format!("/{}", request.peer.ip()),
        member_uuid: Uuid::from_bytes(random_bytes()),
        body,
    };
    let (reply, response) = oneshot();
    if !context.groups.deliver(CoordinatorRequest { key, request: group_request, reply }).await {
        return rejected;
    }
    request.wait_for(response).await.unwrap_or(rejected)
}

async fn handle_offset_commit(context: Rc<ApiContext>, mut request: Request) -> Response {
    let mut body: OffsetCommitRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    request.release_frame();
    let unknown = context.replicas.with_image(|image| remove_unknown_partitions(image, &mut body));
    let GroupResponse::Commit(mut response) =
        call_coordinator(&context, &request, GroupRequestBody::Commit { version: request.api_version, request: body })
            .await
    else {
        return Response::Close("the group coordinator returned a response of the wrong type".to_owned());
    };
    // The coordinator preserves the order of topics. Merge the errors into its entries, because some clients read only
    // the last entry of a topic that appears twice.
    for (topic, unknown) in response.topics.iter_mut().zip(unknown) {
        topic.partitions.extend(unknown);
    }
    respond(&request, &response)
}

/// Removes nonexistent partitions from a commit and returns their error entries, one list per topic of the request.
///
/// Otherwise a consumer that outlives its topic could commit an offset that its group would later apply to a new topic
/// with the same name.
fn remove_unknown_partitions(
    image: &Image,
    request: &mut OffsetCommitRequest,
) -> Vec<Vec<OffsetCommitResponsePartition>> {
    let error_code = ErrorCode::UnknownTopicOrPartition.code();
    let rejected = |entry: OffsetCommitRequestPartition| OffsetCommitResponsePartition {
        partition_index: entry.partition_index,
        error_code,
    };
    let mut by_topic = Vec::with_capacity(request.topics.len());
    for topic in &mut request.topics {
        let count = image.topic_named(&topic.name).map_or(0, |topic| topic.partitions.len());
        let exists = |entry: &OffsetCommitRequestPartition| {
            PartitionIndex::from_wire(entry.partition_index).is_some_and(|partition| partition.index() < count)
        };
        let entries = std::mem::take(&mut topic.partitions).into_iter();
        let (known, unknown): (Vec<_>, Vec<_>) = entries.partition(exists);
        topic.partitions = known;
        by_topic.push(unknown.into_iter().map(rejected).collect());
    }
    by_topic
}

async fn handle_describe_groups(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DescribeGroupsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let mut groups: Vec<DescribedGroup> = Vec::with_capacity(body.groups.len());
    for group_id in deduplicate_by(body.groups, String::clone) {
        let group_request = GroupRequestBody::Describe { version: request.api_version, group_id };
        if let GroupResponse::Describe(group) = call_coordinator(&context, &request, group_request).await {
            groups.push(group);
        }
    }
    respond(&request, &DescribeGroupsResponse { groups, ..DescribeGroupsResponse::default() })
}

async fn handle_delete_groups(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DeleteGroupsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let mut results = Vec::with_capacity(body.groups_names.len());
    for group_id in body.groups_names {
        let response =
            call_coordinator(&context, &request, GroupRequestBody::Delete { group_id: group_id.clone() }).await;
        let GroupResponse::Delete(error) = response else { continue };
        results.push(DeletableGroupResult { group_id, error_code: error.code() });
    }
    respond(&request, &DeleteGroupsResponse { results, ..DeleteGroupsResponse::default() })
}

/// Handles ListGroups by querying every coordinator on this broker. Clients send the request to every broker.
async fn handle_list_groups(context: Rc<ApiContext>, request: Request) -> Response {
    let body: ListGroupsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let led = context.replicas.with_image(|image| led_partitions(image, OFFSETS_TOPIC, context.config.node_id));
    let mut response = ListGroupsResponse::default();
    let states = matching_states(&body.states_filter, &body.types_filter);
    for key in led {
        let group_request = GroupRequestBody::List { states: states.clone() };
        if let GroupResponse::List { error, groups } = call_coordinator_at(&context, &request, key, group_request).await
        {
            if error != ErrorCode::None {
                response.error_code = error.code();
            }
            response.groups.extend(groups);
        }
    }
    respond(&request, &response)
}

/// Handles OffsetFetch. Since version 8 a request lists several groups, and earlier versions have one group in the
/// top-level fields.
async fn handle_offset_fetch(context: Rc<ApiContext>, request: Request) -> Response {
    let body: OffsetFetchRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    if request.api_version >= 8 {
        let mut groups = Vec::with_capacity(body.groups.len());
        for group in deduplicate_by(body.groups, |group| group.group_id.clone()) {
            groups.push(fetch_group_offsets(&context, &request, group).await);
        }
        return respond(&request, &OffsetFetchResponse { groups, ..OffsetFetchResponse::default() });
    }
    let topics = body.topics.map(|topics| {
        let topics = topics.into_iter().map(|topic| OffsetFetchRequestTopics {
            name: topic.name,
            partition_indexes: topic.partition_indexes,
            ..OffsetFetchRequestTopics::default()
        });
        topics.collect()
    });
    let group = OffsetFetchRequestGroup { group_id: body.group_id, topics, ..OffsetFetchRequestGroup::default() };
    let fetched = fetch_group_offsets(&context, &request, group).await;
    respond(&request, &single_group_response(fetched))
}

async fn fetch_group_offsets(
    context: &ApiContext,
    request: &Request,
    group: OffsetFetchRequestGroup,
) -> OffsetFetchResponseGroup {
    let group_id = group.group_id.clone();
    match call_coordinator(context, request, GroupRequestBody::FetchOffsets(group)).await {
        GroupResponse::FetchOffsets(fetched) => fetched,
        _ => OffsetFetchResponseGroup {
            group_id,
            error_code: ErrorCode::UnknownServerError.code(),
            ..OffsetFetchResponseGroup::default()
        },
    }
}

/// Converts one group's result to the response format used before version 8.
fn single_group_response(group: OffsetFetchResponseGroup) -> OffsetFetchResponse {
    let topics = group.topics.into_iter().map(|topic| OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic
            .partitions
            .into_iter()
            .map(|partition| OffsetFetchResponsePartition {
                partition_index: partition.partition_index,
                committed_offset: partition.committed_offset,
                committed_leader_epoch: partition.committed_leader_epoch,
                metadata: partition.metadata,
                error_code: partition.error_code,
            })
            .collect(),
    });
    OffsetFetchResponse { topics: topics.collect(), error_code: group.error_code, ..OffsetFetchResponse::default() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sakia_metadata::event::TopicCreated;
    use sakia_metadata::image::{Configs, LeaderRecovery, PartitionImage, TopicImage, WalAck};
    use sakia_protocol::ids::{LeaderEpoch, MetadataIndex, Offset, PartitionEpoch};
    use sakia_protocol::messages::offset_commit::OffsetCommitRequestTopic;

    use super::*;

    #[test]
    fn group_id_length_is_limited() {
        let (commit, delete) = (
            GroupRequestBody::Commit { version: 8, request: OffsetCommitRequest::default() },
            GroupRequestBody::Delete { group_id: String::new() },
        );
        assert!(is_valid_group_id(&commit, "") && !is_valid_group_id(&delete, ""));
        for (len, is_valid) in [(1, true), (GROUP_ID_BYTES_MAX, true), (GROUP_ID_BYTES_MAX + 1, false)] {
            assert_eq!(
                [is_valid_group_id(&commit, &"g".repeat(len)), is_valid_group_id(&delete, &"g".repeat(len))],
                [is_valid; 2]
            );
        }
    }

    #[test]
    fn commit_rejects_unknown_partitions_and_keeps_the_others() {
        let partition = PartitionImage {
            replicas: Vec::new(),
            isr: Vec::new(),
            elr: Vec::new(),
            last_known_leader: None,
            leader: None,
            leader_epoch: LeaderEpoch::ZERO,
            partition_epoch: PartitionEpoch::ZERO,
            recovery: LeaderRecovery::Recovered,
            wiped_replicas: Vec::new(),
            offline_replicas: Vec::new(),
            wal_epochs: Vec::new(),
            wal_ack: WalAck::Replica,
            log_start: Offset::ZERO,
        };
        let (id, partitions) = (Uuid::from_bytes([7; 16]), vec![partition; 2]);
        let topic = Arc::new(TopicImage { id, name: "orders".to_owned(), configs: Configs::new(), partitions });
        let mut image = Image::default();
        image.apply(MetadataIndex::new(1), &TopicCreated { topic }.into());
        let entry = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
        let entries = |name: &str, numbers: &[i32]| OffsetCommitRequestTopic {
            name: name.to_owned(),
            partitions: numbers.iter().copied().map(entry).collect(),
            ..Default::default()
        };
        let topics = vec![entries("orders", &[-1, 0, 1, 2]), entries("gone", &[0])];
        let mut request = OffsetCommitRequest { topics, ..Default::default() };
        let unknown = remove_unknown_partitions(&image, &mut request);
        assert_eq!(request.topics, [entries("orders", &[0, 1]), entries("gone", &[])]);
        let rejected = |entries: Vec<OffsetCommitResponsePartition>| -> Vec<(i32, i16)> {
            entries.into_iter().map(|entry| (entry.partition_index, entry.error_code)).collect()
        };
        let unknown: Vec<_> = unknown.into_iter().map(rejected).collect();
        assert_eq!(unknown, [vec![(-1, 3), (2, 3)], vec![(0, 3)]], "expected one list per topic, in request order");
    }
}
