//! Handles OffsetCommit, OffsetFetch and OffsetDelete, and the transaction markers of `__consumer_offsets`.
//!
//! Topics are resolved here, so the group coordinator receives commits and deletions only for partitions that exist.
//! Otherwise a consumer that outlives its topic could commit an offset that its group would later apply to a new topic
//! with the same name.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use sakia_coordinator::group::{GroupRequestBody, GroupResponse};
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_network::handler_memory::INLINE_ELEMENTS_MAX;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{TopicId, TopicIdPartition};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use sakia_protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_protocol::transaction::{TransactionVersion, TxnMarker};

use super::groups::{call_coordinator, is_leader, send_to_coordinator};
use super::repeats::respond_to_each;
use super::{ApiContext, find_topic, offload_with_image_if, resolve_partition};

/// The first version of OffsetCommit and of OffsetFetch that identifies topics by ID.
pub(super) const TOPIC_IDS_VERSION: i16 = 10;

/// The first version of OffsetFetch whose response has an error code for the group.
pub(super) const GROUP_ERROR_VERSION: i16 = 2;

/// The first version of OffsetFetch that lists several groups.
pub(super) const GROUPS_VERSION: i16 = 8;

pub(super) async fn handle_commit(
    context: &ApiContext,
    request: &Request,
    mut body: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let version = request.api_version;
    let resolve = move |image: &Image| (resolve_commit(image, &mut body, version >= TOPIC_IDS_VERSION), body);
    let (unknown, body) = offload_with_image_if(request.is_large(), context, request, resolve).await;
    let mut committed = Vec::new();
    if !body.topics.is_empty() {
        let body = GroupRequestBody::Commit { version, request: body };
        committed = committed_topics(call_coordinator(context, request, body).await);
    }
    let topics = request.run_sized(move || merge_commit(unknown, committed)).await;
    OffsetCommitResponse { topics, ..Default::default() }
}

/// Writes a marker to a partition of `__consumer_offsets` through its group coordinator, which then commits or discards
/// the transaction's offsets. Returns a future that resolves to the result.
pub(super) async fn complete_transaction(
    context: &ApiContext,
    request: &Request,
    key: TopicIdPartition,
    marker: TxnMarker,
    version: TransactionVersion,
) -> impl Future<Output = ErrorCode> + use<> {
    let body = GroupRequestBody::CompleteTxn { marker, version };
    let sent =
        if is_leader(context, key) { Some(send_to_coordinator(context, request, key, body, 0).await) } else { None };
    async move {
        let Some(sent) = sent else { return ErrorCode::NotLeaderOrFollower };
        match sent.await.unwrap_or(GroupResponse::CompleteTxn(ErrorCode::NotCoordinator)) {
            // A transaction coordinator expects the errors of a partition leader, and retries this one.
            GroupResponse::CompleteTxn(error) if error.is_coordinator_unavailable() => ErrorCode::NotLeaderOrFollower,
            GroupResponse::CompleteTxn(error) => error,
            other => unreachable!("unexpected response to a marker: {other:?}"),
        }
    }
}

pub(super) fn committed_topics(response: GroupResponse) -> Vec<OffsetCommitResponseTopic> {
    match response {
        GroupResponse::Commit(response) => response.topics,
        other => unreachable!("unexpected response to an offset commit: {other:?}"),
    }
}

/// Completes the name and ID of each topic of a commit. Removes the topics and partitions that do not exist, and
/// returns their error entries.
pub(super) fn resolve_commit(
    image: &Image,
    request: &mut OffsetCommitRequest,
    by_id: bool,
) -> Vec<OffsetCommitResponseTopic> {
    let mut unknown = Vec::new();
    request.topics.retain_mut(|topic| {
        let found = find_topic(image, if by_id { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) });
        match found {
            Ok(found) if by_id => topic.name.clone_from(&found.name),
            Ok(found) => topic.topic_id = found.id,
            Err(_) => {}
        }
        let mut partitions = Vec::new();
        topic.partitions.retain(|&OffsetCommitRequestPartition { partition_index, .. }| {
            let Err(error) = found.and_then(|found| resolve_partition(found, partition_index)) else { return true };
            partitions.push(OffsetCommitResponsePartition { partition_index, error_code: error.code() });
            false
        });
        if found.is_err() || !partitions.is_empty() {
            unknown.push(OffsetCommitResponseTopic { name: topic.name.clone(), topic_id: topic.topic_id, partitions });
        }
        !topic.partitions.is_empty()
    });
    unknown
}

pub(super) fn merge_commit(
    unknown: Vec<OffsetCommitResponseTopic>,
    committed: Vec<OffsetCommitResponseTopic>,
) -> Vec<OffsetCommitResponseTopic> {
    merge_topics(unknown, committed, |topic| (topic.name.clone(), topic.topic_id), |topic| &mut topic.partitions)
}

/// Adds the coordinator's entries to those of the unknown partitions, in Kafka's order. The entries of one topic are
/// combined, because some clients read only the last one.
fn merge_topics<T, K: Ord, P>(
    unknown: Vec<T>,
    known: Vec<T>,
    key: fn(&T) -> K,
    partitions: fn(&mut T) -> &mut Vec<P>,
) -> Vec<T> {
    if unknown.is_empty() {
        return known;
    }
    let mut merged = Vec::new();
    let mut positions = BTreeMap::new();
    for mut topic in unknown.into_iter().chain(known) {
        match positions.entry(key(&topic)) {
            Entry::Occupied(position) => partitions(&mut merged[*position.get()]).append(partitions(&mut topic)),
            Entry::Vacant(position) => {
                position.insert(merged.len());
                merged.push(topic);
            }
        }
    }
    merged
}

pub(super) async fn handle_delete(
    context: &ApiContext,
    request: &Request,
    mut body: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let resolve = move |image: &Image| (resolve_delete(image, &mut body), body);
    let (unknown, body) = offload_with_image_if(request.is_large(), context, request, resolve).await;
    let mut response = match call_coordinator(context, request, GroupRequestBody::DeleteOffsets(body)).await {
        GroupResponse::DeleteOffsets(response) => response,
        other => unreachable!("unexpected response to OffsetDelete: {other:?}"),
    };
    let merge = move || {
        if response.error_code == ErrorCode::None.code() {
            response.topics =
                merge_topics(unknown, response.topics, |topic| topic.name.clone(), |topic| &mut topic.partitions);
        }
        response
    };
    request.run_sized(merge).await
}

/// Removes the topics and partitions that do not exist from a deletion, and returns their error entries.
fn resolve_delete(image: &Image, request: &mut OffsetDeleteRequest) -> Vec<OffsetDeleteResponseTopic> {
    let mut unknown = Vec::new();
    request.topics.retain_mut(|topic| {
        let found = find_topic(image, TopicRef::Name(&topic.name));
        let mut partitions = Vec::new();
        topic.partitions.retain(|entry| {
            let partition_index = entry.partition_index;
            let Err(error) = found.and_then(|found| resolve_partition(found, partition_index)) else { return true };
            partitions.push(OffsetDeleteResponsePartition { partition_index, error_code: error.code() });
            false
        });
        if found.is_err() || !partitions.is_empty() {
            unknown.push(OffsetDeleteResponseTopic { name: topic.name.clone(), partitions });
        }
        !topic.partitions.is_empty()
    });
    unknown
}

/// Handles OffsetFetch. Since version 8 a request lists several groups, and earlier versions have one group in the
/// top-level fields.
pub(super) async fn handle_fetch(
    context: &ApiContext,
    request: &Request,
    body: OffsetFetchRequest,
) -> OffsetFetchResponse {
    let version = request.api_version;
    let require_stable = body.require_stable;
    let fetch = |group| fetch_group(context, request, group, require_stable);
    if version >= GROUPS_VERSION {
        let groups = respond_to_each(body.groups, version, |group| group.group_id.clone(), fetch).await;
        return OffsetFetchResponse { groups, ..Default::default() };
    }
    let OffsetFetchRequest { group_id, topics, .. } = body;
    let convert = move || {
        let topics: Option<Vec<_>> = topics.map(|topics| {
            let topics = topics.into_iter().map(|topic| OffsetFetchRequestTopics {
                name: topic.name,
                topic_id: TopicId::ZERO,
                partition_indexes: topic.partition_indexes,
            });
            topics.collect()
        });
        // Version 1 has no top-level error code, so it reports the group's error for each partition.
        (if version < GROUP_ERROR_VERSION { topics.clone() } else { None }, topics)
    };
    let (requested, topics) = request.run_sized(convert).await;
    let fetched = fetch(OffsetFetchRequestGroup { group_id, topics, ..Default::default() }).await;
    request.run_sized(move || single_group_response(fetched, requested)).await
}

/// Builds the response of the versions that have one group. An error of the group is reported for all of `requested`.
fn single_group_response(
    mut fetched: OffsetFetchResponseGroup,
    requested: Option<Vec<OffsetFetchRequestTopics>>,
) -> OffsetFetchResponse {
    if fetched.error_code != ErrorCode::None.code() {
        let error = ErrorCode::from_wire(fetched.error_code);
        fetched.topics = requested.into_iter().flatten().map(|topic| fetch_error(&topic, error)).collect();
    }
    let topics = fetched.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| OffsetFetchResponsePartition {
            partition_index: partition.partition_index,
            committed_offset: partition.committed_offset,
            committed_leader_epoch: partition.committed_leader_epoch,
            metadata: partition.metadata,
            error_code: partition.error_code,
        });
        OffsetFetchResponseTopic { name: topic.name, partitions: partitions.collect() }
    });
    OffsetFetchResponse { topics: topics.collect(), error_code: fetched.error_code, ..OffsetFetchResponse::default() }
}

async fn fetch_group(
    context: &ApiContext,
    request: &Request,
    mut group: OffsetFetchRequestGroup,
    require_stable: bool,
) -> OffsetFetchResponseGroup {
    let by_id = request.api_version >= TOPIC_IDS_VERSION;
    let is_listing = group.topics.is_none();
    let mut unknown = Vec::new();
    if by_id && let Some(mut topics) = group.topics.take() {
        let elements: usize = topics.iter().map(|topic| 1 + topic.partition_indexes.len()).sum();
        let resolve = move |image: &Image| (resolve_topic_ids(image, &mut topics), Some(topics));
        (unknown, group.topics) =
            offload_with_image_if(elements > INLINE_ELEMENTS_MAX, context, request, resolve).await;
    }
    let body = GroupRequestBody::FetchOffsets { request: group, require_stable };
    let mut fetched = match call_coordinator(context, request, body).await {
        GroupResponse::FetchOffsets(fetched) => fetched,
        other => unreachable!("unexpected response to OffsetFetch: {other:?}"),
    };
    let is_large = fetched.topics.len() + unknown.len() > INLINE_ELEMENTS_MAX;
    let complete = move |image: &Image| {
        if by_id && is_listing {
            fetched.topics.retain_mut(|topic| {
                topic.topic_id = image.topic_named(&topic.name).map_or(TopicId::ZERO, |found| found.id);
                !topic.topic_id.is_zero()
            });
        }
        if fetched.error_code == ErrorCode::None.code() {
            fetched.topics.extend(unknown);
        }
        fetched
    };
    offload_with_image_if(is_large, context, request, complete).await
}

/// Sets the name of each topic. Removes the topics that do not exist, and returns their error entries.
fn resolve_topic_ids(image: &Image, topics: &mut Vec<OffsetFetchRequestTopics>) -> Vec<OffsetFetchResponseTopics> {
    let mut unknown = Vec::new();
    topics.retain_mut(|topic| {
        let found = image.topic(&topic.topic_id);
        match found {
            Some(found) => topic.name.clone_from(&found.name),
            None => unknown.push(fetch_error(topic, ErrorCode::UnknownTopicId)),
        }
        found.is_some()
    });
    unknown
}

pub(super) fn fetch_error(topic: &OffsetFetchRequestTopics, error: ErrorCode) -> OffsetFetchResponseTopics {
    let partitions = topic.partition_indexes.iter().map(|&partition_index| OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: -1,
        committed_leader_epoch: -1,
        metadata: Some(String::new()),
        error_code: error.code(),
    });
    OffsetFetchResponseTopics { name: topic.name.clone(), topic_id: topic.topic_id, partitions: partitions.collect() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sakia_coordinator::group::request::commit_error_response;
    use sakia_metadata::event::TopicCreated;
    use sakia_metadata::image::{PartitionImage, TopicImage};
    use sakia_protocol::ids::MetadataIndex;
    use sakia_protocol::messages::offset_commit::OffsetCommitRequestTopic;
    use sakia_protocol::messages::offset_delete::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};

    use super::*;

    const ORDERS_ID: TopicId = TopicId::from_bytes([7; 16]);
    const UNKNOWN_ID: TopicId = TopicId::from_bytes([8; 16]);

    /// Returns an image with the topic `orders`, which has two partitions.
    fn image() -> Image {
        let partition = PartitionImage::new(Vec::new());
        let id = ORDERS_ID;
        let partitions = vec![partition; 2];
        let topic = Arc::new(TopicImage::new(id, "orders", partitions));
        let mut image = Image::default();
        image.apply(MetadataIndex::new(1), &TopicCreated { topic }.into());
        image
    }

    fn topic(name: &str, topic_id: TopicId, indexes: &[i32]) -> OffsetCommitRequestTopic {
        let entry = |&partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
        OffsetCommitRequestTopic { name: name.to_owned(), topic_id, partitions: indexes.iter().map(entry).collect() }
    }

    /// Returns the topics that reach the coordinator, and the indexes and error codes of each topic of the response.
    fn commit(
        topics: Vec<OffsetCommitRequestTopic>,
        by_id: bool,
    ) -> (Vec<OffsetCommitRequestTopic>, Vec<Vec<(i32, i16)>>) {
        let mut request = OffsetCommitRequest { topics, ..Default::default() };
        let unknown = resolve_commit(&image(), &mut request, by_id);
        let response = merge_commit(unknown, commit_error_response(&request, ErrorCode::None).topics);
        let codes = |topic: &OffsetCommitResponseTopic| {
            topic.partitions.iter().map(|entry| (entry.partition_index, entry.error_code)).collect()
        };
        (request.topics, response.iter().map(codes).collect())
    }

    #[test]
    fn commit_rejects_unknown_partitions_and_keeps_the_others() {
        let topics = vec![topic("orders", TopicId::ZERO, &[-1, 0, 1, 2]), topic("gone", TopicId::ZERO, &[0])];
        let (known, codes) = commit(topics, false);
        assert_eq!(known, [topic("orders", ORDERS_ID, &[0, 1])]);
        assert_eq!(codes, [vec![(-1, 3), (2, 3), (0, 0), (1, 0)], vec![(0, 3)]]);
    }

    #[test]
    fn commit_by_id_rejects_each_unknown_id_separately() {
        let topics = vec![topic("", ORDERS_ID, &[1]), topic("", UNKNOWN_ID, &[0]), topic("", TopicId::ZERO, &[5])];
        let (known, codes) = commit(topics, true);
        assert_eq!(known, [topic("orders", ORDERS_ID, &[1])]);
        assert_eq!(codes, [[(0, 100)], [(5, 100)], [(1, 0)]]);
    }

    #[test]
    fn fetch_by_id_rejects_unknown_ids() {
        let topic = |topic_id| OffsetFetchRequestTopics { name: String::new(), topic_id, partition_indexes: vec![9] };
        let mut topics = vec![topic(UNKNOWN_ID), topic(ORDERS_ID)];
        let unknown = resolve_topic_ids(&image(), &mut topics);
        assert_eq!(topics, [OffsetFetchRequestTopics { name: "orders".to_owned(), ..topic(ORDERS_ID) }]);
        assert_eq!(unknown, [fetch_error(&topic(UNKNOWN_ID), ErrorCode::UnknownTopicId)]);
    }

    #[test]
    fn delete_rejects_unknown_partitions() {
        let topic = |name: &str, indexes: &[i32]| OffsetDeleteRequestTopic {
            name: name.to_owned(),
            partitions: indexes
                .iter()
                .map(|&partition_index| OffsetDeleteRequestPartition { partition_index })
                .collect(),
        };
        let topics = vec![topic("orders", &[1, 2]), topic("gone", &[0])];
        let mut request = OffsetDeleteRequest { topics, ..Default::default() };
        let unknown = resolve_delete(&image(), &mut request);
        assert_eq!(request.topics, [topic("orders", &[1])]);
        let entries = unknown.iter().flat_map(|topic| &topic.partitions);
        assert_eq!(
            entries.map(|entry| (entry.partition_index, entry.error_code)).collect::<Vec<_>>(),
            [(2, 3), (0, 3)]
        );
    }
}
