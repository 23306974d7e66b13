//! Handles consumer group requests by routing each to the shard that owns the group's `__consumer_offsets` partition.
//!
//! The requests are JoinGroup, SyncGroup, Heartbeat, LeaveGroup, OffsetCommit, OffsetFetch, OffsetDelete,
//! DescribeGroups, ListGroups and DeleteGroups.

use std::rc::Rc;

use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_coordinator::limits::GROUP_ID_BYTES_MAX;
use sakia_coordinator::{GroupAnswer, GroupBody, GroupRequest, states_named};
use sakia_io::{oneshot, random_bytes};
use sakia_metadata::Image;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, PartitionKey, Uuid};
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
use super::{ApiContext, decode, each_once, respond};
use crate::coordinators::CoordinatorRequest;

/// Starts a group request. Requests from one connection reach their coordinator in order.
pub(super) async fn start(context: Rc<ApiContext>, request: Request) -> LocalFuture<Response> {
    Box::pin(answer(context, request))
}

async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    let version = request.api_version;
    let body = match request.api_key {
        ApiKey::JoinGroup => decode::<JoinGroupRequest>(&request).map(|request| GroupBody::Join { version, request }),
        ApiKey::SyncGroup => decode::<SyncGroupRequest>(&request).map(GroupBody::Sync),
        ApiKey::Heartbeat => decode::<HeartbeatRequest>(&request).map(GroupBody::Heartbeat),
        ApiKey::LeaveGroup => {
            decode::<LeaveGroupRequest>(&request).map(|request| GroupBody::Leave { version, request })
        }
        ApiKey::OffsetCommit => return commit(context, request).await,
        ApiKey::OffsetFetch => return offset_fetch(context, request).await,
        ApiKey::DescribeGroups => return describe(context, request).await,
        ApiKey::ListGroups => return list(context, request).await,
        ApiKey::DeleteGroups => return delete(context, request).await,
        ApiKey::OffsetDelete => decode::<OffsetDeleteRequest>(&request).map(GroupBody::DeleteOffsets),
        other => return Response::Close(format!("{} requests are not supported", other.name())),
    };
    let body = match body {
        Ok(body) => body,
        Err(close) => return close,
    };
    match ask(&context, &request, body).await {
        GroupAnswer::Join(body) => respond(&request, &body),
        GroupAnswer::Sync(body) => respond(&request, &body),
        GroupAnswer::Heartbeat(body) => respond(&request, &body),
        GroupAnswer::Leave(body) => respond(&request, &body),
        GroupAnswer::DeleteOffsets(body) => respond(&request, &body),
        _ => Response::Close("the group coordinator returned a response of the wrong type".to_owned()),
    }
}

/// Validates the group id, sends the request to the group's coordinator and waits for the response.
async fn ask(context: &ApiContext, request: &Request, body: GroupBody) -> GroupAnswer {
    let group = body.group_id().unwrap_or_default().to_owned();
    if !is_name(&body, &group) {
        return body.refused(ErrorCode::InvalidGroupId);
    }
    match offsets_partition(context, &group).await {
        Some(key) => ask_at(context, request, key, body).await,
        None => body.refused(ErrorCode::CoordinatorNotAvailable),
    }
}

/// Returns whether `group` is a valid group id for this request. As in Kafka, the empty id is allowed for committing
/// offsets, fetching offsets and describing a group.
fn is_name(body: &GroupBody, group: &str) -> bool {
    let allows_empty = matches!(body, GroupBody::Commit(_) | GroupBody::FetchOffsets(_) | GroupBody::Describe { .. });
    group.len() <= GROUP_ID_BYTES_MAX && (allows_empty || !group.is_empty())
}

async fn ask_at(context: &ApiContext, request: &Request, key: PartitionKey, body: GroupBody) -> GroupAnswer {
    let refused = body.refused(ErrorCode::CoordinatorNotAvailable);
    if context.replicas.metadata().leader_of(&key).is_none_or(|(leader, _)| leader != context.config.node_id) {
        return body.refused(ErrorCode::NotCoordinator);
    }
    let asked = GroupRequest {
        client_id: request.client_id.clone().unwrap_or_default(),
        client_host: format!("/{}", request.peer.ip()),
        fresh: Uuid::from_bytes(random_bytes()),
        body,
    };
    let (reply, answer) = oneshot();
    if !context.coordinators.deliver(CoordinatorRequest { key, request: asked, reply }).await {
        return refused;
    }
    request.wait_for(answer).await.unwrap_or(refused)
}

async fn commit(context: Rc<ApiContext>, request: Request) -> Response {
    let mut body: OffsetCommitRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let unknown = context.replicas.with_image(|image| take_unknown(image, &mut body));
    let GroupAnswer::Commit(mut response) = ask(&context, &request, GroupBody::Commit(body)).await else {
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
fn take_unknown(image: &Image, request: &mut OffsetCommitRequest) -> Vec<Vec<OffsetCommitResponsePartition>> {
    let error_code = ErrorCode::UnknownTopicOrPartition.code();
    let refused = |row: OffsetCommitRequestPartition| OffsetCommitResponsePartition {
        partition_index: row.partition_index,
        error_code,
    };
    let mut by_topic = Vec::with_capacity(request.topics.len());
    for topic in &mut request.topics {
        let count = image.topic_named(&topic.name).map_or(0, |topic| topic.partitions.len());
        let exists = |row: &OffsetCommitRequestPartition| {
            PartitionIndex::from_wire(row.partition_index).is_some_and(|partition| partition.index() < count)
        };
        let rows = std::mem::take(&mut topic.partitions).into_iter();
        let (known, unknown): (Vec<_>, Vec<_>) = rows.partition(exists);
        topic.partitions = known;
        by_topic.push(unknown.into_iter().map(refused).collect());
    }
    by_topic
}

async fn describe(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DescribeGroupsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let mut groups: Vec<DescribedGroup> = Vec::with_capacity(body.groups.len());
    for group_id in each_once(body.groups, String::clone) {
        let asked = GroupBody::Describe { version: request.api_version, group_id };
        if let GroupAnswer::Describe(group) = ask(&context, &request, asked).await {
            groups.push(group);
        }
    }
    respond(&request, &DescribeGroupsResponse { groups, ..DescribeGroupsResponse::default() })
}

async fn delete(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DeleteGroupsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let mut results = Vec::with_capacity(body.groups_names.len());
    for group_id in body.groups_names {
        let answer = ask(&context, &request, GroupBody::Delete { group_id: group_id.clone() }).await;
        let GroupAnswer::Delete(error) = answer else { continue };
        results.push(DeletableGroupResult { group_id, error_code: error.code() });
    }
    respond(&request, &DeleteGroupsResponse { results, ..DeleteGroupsResponse::default() })
}

/// Handles ListGroups by querying every coordinator on this broker. Clients send the request to every broker.
async fn list(context: Rc<ApiContext>, request: Request) -> Response {
    let body: ListGroupsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let mine: Vec<PartitionKey> = context.replicas.with_image(|image| {
        let me = context.config.node_id;
        let topic = image.topic_named(OFFSETS_TOPIC);
        let rows = topic.iter().flat_map(|topic| topic.partitions.iter().zip(0..).map(|(p, n)| (topic.id, p, n)));
        rows.filter(|(_, partition, _)| partition.leader == Some(me))
            .map(|(topic_id, _, n)| PartitionKey { topic_id, partition: PartitionIndex::new(n) })
            .collect()
    });
    let mut response = ListGroupsResponse::default();
    let states = states_named(&body.states_filter, &body.types_filter);
    for key in mine {
        let asked = GroupBody::List { states: states.clone() };
        if let GroupAnswer::List { error, groups } = ask_at(&context, &request, key, asked).await {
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
async fn offset_fetch(context: Rc<ApiContext>, request: Request) -> Response {
    let body: OffsetFetchRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    if request.api_version >= 8 {
        let mut groups = Vec::with_capacity(body.groups.len());
        for group in each_once(body.groups, |group| group.group_id.clone()) {
            groups.push(fetch_one(&context, &request, group).await);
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
    let fetched = fetch_one(&context, &request, group).await;
    respond(&request, &single(fetched))
}

async fn fetch_one(
    context: &ApiContext,
    request: &Request,
    group: OffsetFetchRequestGroup,
) -> OffsetFetchResponseGroup {
    let group_id = group.group_id.clone();
    match ask(context, request, GroupBody::FetchOffsets(group)).await {
        GroupAnswer::FetchOffsets(fetched) => fetched,
        _ => OffsetFetchResponseGroup {
            group_id,
            error_code: ErrorCode::UnknownServerError.code(),
            ..OffsetFetchResponseGroup::default()
        },
    }
}

/// Converts one group's result to the response format used before version 8.
fn single(group: OffsetFetchResponseGroup) -> OffsetFetchResponse {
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
        let (commit, delete) =
            (GroupBody::Commit(OffsetCommitRequest::default()), GroupBody::Delete { group_id: String::new() });
        assert!(is_name(&commit, "") && !is_name(&delete, ""));
        for (len, is_right) in [(1, true), (GROUP_ID_BYTES_MAX, true), (GROUP_ID_BYTES_MAX + 1, false)] {
            assert_eq!([is_name(&commit, &"g".repeat(len)), is_name(&delete, &"g".repeat(len))], [is_right; 2]);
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
            emptied: Vec::new(),
            runs: Vec::new(),
            wal_ack: WalAck::Replica,
            log_start: Offset::ZERO,
        };
        let (id, partitions) = (Uuid::from_bytes([7; 16]), vec![partition; 2]);
        let topic = Arc::new(TopicImage { id, name: "orders".to_owned(), configs: Configs::new(), partitions });
        let mut image = Image::default();
        image.apply(MetadataIndex::new(1), &TopicCreated { topic }.into());
        let row = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
        let rows = |name: &str, numbers: &[i32]| OffsetCommitRequestTopic {
            name: name.to_owned(),
            partitions: numbers.iter().copied().map(row).collect(),
            ..Default::default()
        };
        let topics = vec![rows("orders", &[-1, 0, 1, 2]), rows("gone", &[0])];
        let mut request = OffsetCommitRequest { topics, ..Default::default() };
        let unknown = take_unknown(&image, &mut request);
        assert_eq!(request.topics, [rows("orders", &[0, 1]), rows("gone", &[])]);
        let refused = |rows: Vec<OffsetCommitResponsePartition>| -> Vec<(i32, i16)> {
            rows.into_iter().map(|row| (row.partition_index, row.error_code)).collect()
        };
        let unknown: Vec<_> = unknown.into_iter().map(refused).collect();
        assert_eq!(unknown, [vec![(-1, 3), (2, 3)], vec![(0, 3)]], "expected one list per topic, in request order");
    }
}
