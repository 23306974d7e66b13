//! Handles Sakia's DescribeLag, which says how far offsets are behind in records and in time.

use std::collections::BTreeMap;

use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, DescribeLagResponse, OffsetLag};
use sakia_replica::pacing::pace;
use sakia_replica::replica_manager::messages::ReplicaMessage;

use super::ApiContext;
use super::authorization::is_from_broker;

/// A partition that is moving between shards counts as not led here.
pub(super) async fn handle(context: &ApiContext, request: &Request, body: DescribeLagRequest) -> DescribeLagResponse {
    if is_from_broker(context, request) {
        request.stats.mark_inter_broker();
    }
    let mut by_shard: BTreeMap<_, (Vec<usize>, Vec<_>)> = BTreeMap::new();
    for (position, entry) in body.offsets.iter().enumerate() {
        pace(position).await;
        let Some(partition) = PartitionIndex::from_wire(entry.partition_index) else { continue };
        let key = TopicIdPartition { topic_id: entry.topic_id, partition };
        let (positions, offsets) = by_shard.entry(context.replicas.placement.owner(&key)).or_default();
        positions.push(position);
        offsets.push((key, entry.offset));
    }
    let mut results = Vec::new();
    for (shard, (positions, offsets)) in by_shard {
        let message = |reply| ReplicaMessage::DescribeLag { offsets, reply };
        results.push((positions, context.replicas.send_request(shard, message).await));
    }
    let mut lags = vec![OffsetLag::default(); body.offsets.len()];
    for (positions, result) in results {
        let Some(described) = result.await else {
            return DescribeLagResponse { error_code: ErrorCode::BrokerNotAvailable.code(), lags: Vec::new() };
        };
        for (position, lag) in positions.into_iter().zip(described) {
            let records_in_rate = if body.include_rates { lag.records_in_rate } else { lags[position].records_in_rate };
            lags[position] = OffsetLag { records_in_rate, ..lag };
        }
    }
    DescribeLagResponse { error_code: ErrorCode::None.code(), lags }
}
