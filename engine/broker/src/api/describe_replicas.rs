//! Handles Sakia's DescribeReplicas, which returns the offsets, sizes and replication paths of this broker's replicas.
//!
//! The shards scan their partitions in the background. The request does not hold back moves between shards, so a
//! partition that moves during the scan may be missing, or count twice in the totals.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use sakia_io::{TaskPriority, maybe_yield, spawn};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, DescribeReplicasResponse, TopicReplicas};
use sakia_replica::placement::ShardId;
use sakia_replica::replica_manager::messages::ReplicaMessage;
use sakia_replica::replica_manager::{ReplicaQuery, merge_topic_replicas};

use super::{ApiContext, ENTRY_BYTES, missing_topic_error};

/// The most partitions that a response lists, whatever the request asks for. They take less than 8 MB. The totals still
/// cover all partitions.
const LISTED_PARTITIONS_MAX: usize = 100_000;

pub(super) async fn handle(
    context: Rc<ApiContext>,
    request: &Request,
    body: DescribeReplicasRequest,
) -> DescribeReplicasResponse {
    let entries = context.replicas.with_image(|image| {
        let partitions = max_partitions(&body).min(image.partition_count());
        if body.topics.is_none() { partitions + image.topics().len() } else { partitions }
    });
    request.reserve_memory(entries * ENTRY_BYTES).await;
    spawn(TaskPriority::Background, describe(context, body)).await
}

fn max_partitions(body: &DescribeReplicasRequest) -> usize {
    usize::try_from(body.max_partitions).unwrap_or(0).min(LISTED_PARTITIONS_MAX)
}

async fn describe(context: Rc<ApiContext>, body: DescribeReplicasRequest) -> DescribeReplicasResponse {
    let max_partitions = max_partitions(&body);
    let mut response = DescribeReplicasResponse::default();
    let mut topics: BTreeMap<TopicId, TopicReplicas> = BTreeMap::new();
    let mut selected = body.topics.is_some().then(BTreeMap::new);
    for selection in body.topics.into_iter().flatten() {
        maybe_yield().await;
        let topic_id = context.replicas.with_image(|image| Some(image.topic_named(&selection.name)?.id));
        let topic = TopicReplicas { name: selection.name, ..TopicReplicas::default() };
        match topic_id.zip(selected.as_mut()) {
            Some((topic_id, selected)) => {
                selected.insert(topic_id, to_set(selection.partitions).await);
                topics.insert(topic_id, topic);
            }
            None => {
                response.topics.push(TopicReplicas { error_code: missing_topic_error(&topic.name).code(), ..topic })
            }
        }
    }
    let query = Arc::new(ReplicaQuery {
        topics: selected,
        direct_replication_only: body.direct_replication_only,
        max_partitions,
    });
    if add_shard_results(&context, &query, &mut topics).await.is_none() {
        return DescribeReplicasResponse { error_code: ErrorCode::BrokerNotAvailable.code(), topics: Vec::new() };
    }
    let omits_topics = query.topics.is_none() && query.direct_replication_only;
    let mut remaining = query.max_partitions;
    for mut topic in topics.into_values() {
        maybe_yield().await;
        // The list consists of one sorted run per shard, which a stable sort merges in linear time.
        topic.partitions.sort_by_key(|replica| replica.partition_index);
        topic.partitions.dedup_by_key(|replica| replica.partition_index);
        topic.partitions.truncate(remaining);
        remaining -= topic.partitions.len();
        if !omits_topics || topic.direct_replication_count > 0 {
            response.topics.push(topic);
        }
    }
    response
}

/// Queries all shards concurrently. Returns `None` if one of them has stopped.
async fn add_shard_results(
    context: &ApiContext,
    query: &Arc<ReplicaQuery>,
    topics: &mut BTreeMap<TopicId, TopicReplicas>,
) -> Option<()> {
    let mut results = Vec::new();
    for shard in (0..context.replicas.placement.shard_count()).map(ShardId::new) {
        let message = |reply| ReplicaMessage::DescribeReplicas { query: query.clone(), reply };
        results.push(context.replicas.send_request(shard, message).await);
    }
    for result in results {
        for (topic_id, part) in result.await? {
            maybe_yield().await;
            match topics.get_mut(&topic_id) {
                Some(sum) => merge_topic_replicas(sum, part),
                None => {
                    topics.insert(topic_id, part);
                }
            }
        }
    }
    Some(())
}

async fn to_set(indexes: Option<Vec<i32>>) -> Option<BTreeSet<i32>> {
    let mut set = BTreeSet::new();
    for index in indexes? {
        maybe_yield().await;
        set.insert(index);
    }
    Some(set)
}
