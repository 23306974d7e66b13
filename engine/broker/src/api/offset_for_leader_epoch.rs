//! Handles OffsetForLeaderEpoch, which returns the end offset of a leader epoch in the leader's log.
//!
//! Consumers and followers use it to find their truncation point.

use sakia_io::maybe_yield;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_protocol::messages::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
    OffsetForLeaderTopicResult,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::partition::messages::{OffsetQuery, OffsetQueryResult};

use super::{ApiContext, resolve_partition, resolve_topic};

pub(super) async fn handle(
    context: &ApiContext,
    _request: &Request,
    body: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let mut response = OffsetForLeaderEpochResponse::default();
    for topic in body.topics {
        maybe_yield().await;
        let found = resolve_topic(context, TopicRef::Name(&topic.topic));
        let mut entries = Vec::with_capacity(topic.partitions.len());
        for partition in &topic.partitions {
            let entry = match found.clone().and_then(|topic| resolve_partition(&topic, partition.partition)) {
                Ok(key) => query_epoch_end(context, key, partition).await,
                Err(error) => response_entry(partition, error, None),
            };
            entries.push(entry);
            maybe_yield().await;
        }
        response.topics.push(OffsetForLeaderTopicResult { topic: topic.topic, partitions: entries });
    }
    response
}

/// Converts the leader epoch that a client believes to be current. Only -1 means that it knows none.
pub(super) fn parse_current_leader_epoch(epoch: i32) -> Result<Option<LeaderEpoch>, ErrorCode> {
    if epoch < -1 { Err(ErrorCode::FencedLeaderEpoch) } else { Ok(LeaderEpoch::from_wire(epoch)) }
}

async fn query_epoch_end(
    context: &ApiContext,
    key: TopicIdPartition,
    requested: &OffsetForLeaderPartition,
) -> EpochEndOffset {
    let current = match parse_current_leader_epoch(requested.current_leader_epoch) {
        Ok(current) => current,
        Err(error) => return response_entry(requested, error, None),
    };
    let epoch = LeaderEpoch::from_wire(requested.leader_epoch);
    match context.replicas.query_offset(key, current, OffsetQuery::EndOfEpoch { epoch }).await {
        OffsetQueryResult::Epoch(epoch_end) => response_entry(requested, ErrorCode::None, epoch_end),
        OffsetQueryResult::Error(error) => response_entry(requested, error.code, None),
        OffsetQueryResult::Offset { .. } => unreachable!("an epoch query returned an offset result"),
    }
}

pub(super) fn response_entry(
    requested: &OffsetForLeaderPartition,
    error: ErrorCode,
    epoch_end: Option<(LeaderEpoch, Offset)>,
) -> EpochEndOffset {
    EpochEndOffset {
        error_code: error.code(),
        partition: requested.partition,
        leader_epoch: LeaderEpoch::to_wire(epoch_end.map(|(epoch, _)| epoch)),
        end_offset: Offset::to_wire(epoch_end.map(|(_, offset)| offset)),
    }
}
