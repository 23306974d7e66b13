//! Handles Sakia's DescribePlacement and MovePartition, which show and change the shard of each partition.

use sakia_io::maybe_yield;
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::describe_placement::{
    DescribePlacementRequest, DescribePlacementResponse, PlacedPartition,
};
use sakia_protocol::messages::move_partition::{MovePartitionRequest, MovePartitionResponse};
use sakia_replica::cluster::messages::ControlMessage;
use sakia_replica::cluster::placement::messages::MoveError;
use sakia_replica::placement::{Access, ShardId};
use sakia_replica::replica_manager::messages::ReplicaMessage;

use super::{ApiContext, ENTRY_BYTES};

pub(super) async fn describe(
    context: &ApiContext,
    request: &Request,
    body: DescribePlacementRequest,
) -> DescribePlacementResponse {
    let replicas = &context.replicas;
    let shard_count = i32::try_from(replicas.placement.shard_count()).expect("the shard count fits in i32");
    let mut response = DescribePlacementResponse { shard_count, ..DescribePlacementResponse::default() };
    if body.topic.as_ref().is_some_and(|name| replicas.with_image(|image| image.topic_named(name).is_none())) {
        response.error_code = ErrorCode::UnknownTopicOrPartition.code();
        return response;
    }
    request.reserve_memory(replicas.with_image(Image::partition_count) * ENTRY_BYTES).await;
    let _route = replicas.placement.enter(Access::Read, |_| true).await;
    for (index, shard) in (0..).zip(0..shard_count) {
        let survey = replicas.send_request(ShardId::new(index), |reply| ReplicaMessage::Survey { reply }).await;
        for partition in survey.await.unwrap_or_default() {
            maybe_yield().await;
            let name = replicas.metadata().topic_name(&partition.key.topic_id);
            if let Some(topic) = name.filter(|name| body.topic.as_ref().is_none_or(|requested| requested == name)) {
                response.partitions.push(PlacedPartition {
                    topic,
                    partition_index: partition.key.partition.get(),
                    shard,
                    is_leader: partition.is_leader,
                    work: i64::try_from(partition.work).unwrap_or(i64::MAX),
                });
            }
        }
    }
    response
}

pub(super) async fn move_partition(
    context: &ApiContext,
    _request: &Request,
    body: MovePartitionRequest,
) -> MovePartitionResponse {
    let key = context.replicas.with_image(|image| {
        let partition = PartitionIndex::from_wire(body.partition_index)?;
        let key = TopicIdPartition { topic_id: image.topic_named(&body.topic)?.id, partition };
        image.partition(&key).map(|_| key)
    });
    let mut response = MovePartitionResponse::default();
    let Some(key) = key else {
        response.error_code = ErrorCode::UnknownTopicOrPartition.code();
        return response;
    };
    let to = ShardId::new(usize::try_from(body.shard).unwrap_or(usize::MAX));
    let moved = context.replicas.control.request(|reply| ControlMessage::MovePartition { key, to, reply }).await;
    match moved.unwrap_or(Err(MoveError::ShuttingDown)) {
        Ok(pause) => response.pause_micros = i64::try_from(pause.as_micros()).unwrap_or(i64::MAX),
        Err(error) => {
            response.error_code = error.code().code();
            response.error_message = Some(error.to_string());
        }
    }
    response
}
