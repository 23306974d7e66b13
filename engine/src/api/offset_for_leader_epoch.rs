//! Handles OffsetForLeaderEpoch, which returns the end offset of a leader epoch in the leader's log.
//!
//! Consumers and followers use it to find their truncation point.

use std::rc::Rc;

use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition,
    OffsetForLeaderTopicResult,
};

use super::{ApiContext, decode, respond};
use crate::partition::messages::{OffsetQuery, OffsetQueryResult};

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body: OffsetForLeaderEpochRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let mut response = OffsetForLeaderEpochResponse::default();
    for topic in body.topics {
        let topic_id = context.replicas.with_image(|image| image.topic_named(&topic.topic).map(|topic| topic.id));
        let mut entries = Vec::with_capacity(topic.partitions.len());
        for partition in &topic.partitions {
            let entry = match (topic_id, PartitionIndex::from_wire(partition.partition)) {
                (Some(topic_id), Some(index)) => {
                    query_epoch_end(&context, TopicIdPartition { topic_id, partition: index }, partition).await
                }
                _ => response_entry(partition, ErrorCode::UnknownTopicOrPartition, None),
            };
            entries.push(entry);
        }
        response.topics.push(OffsetForLeaderTopicResult { topic: topic.topic, partitions: entries });
    }
    respond(&request, &response)
}

async fn query_epoch_end(
    context: &ApiContext,
    key: TopicIdPartition,
    requested: &OffsetForLeaderPartition,
) -> EpochEndOffset {
    let Some(epoch) = LeaderEpoch::from_wire(requested.leader_epoch) else {
        return response_entry(requested, ErrorCode::None, None);
    };
    let current = LeaderEpoch::from_wire(requested.current_leader_epoch);
    match context.replicas.query_offset(key, current, OffsetQuery::EndOfEpoch { epoch }).await {
        OffsetQueryResult::Epoch(epoch_end) => response_entry(requested, ErrorCode::None, epoch_end),
        OffsetQueryResult::Error(error) => response_entry(requested, error.code, None),
        OffsetQueryResult::Offset { .. } => unreachable!("an epoch query returned an offset result"),
    }
}

fn response_entry(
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
