//! The lag of groups in records and in time. See docs/design/console.md.
//!
//! Leaders describe the lag of single offsets with DescribeLag. Each shard's `sampler` sends that request for the
//! groups that the shard coordinates, and DescribeGroupLag returns the samples from the broker's `history`.

mod history;
mod sampler;

use std::collections::BTreeMap;

use sakia_io::now;
use sakia_metadata::acl::AclOperation::Describe;
use sakia_metadata::acl::ResourceType;
use sakia_network::access_control::Access;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::describe_group_lag::{DescribeGroupLagRequest, DescribeGroupLagResponse};
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, DescribeLagResponse, OffsetLag};
use sakia_replica::pacing::pace;
use sakia_replica::replica_manager::messages::ReplicaMessage;

pub(super) use history::LagHistory;
pub(crate) use sampler::run_lag_sampling_loop;

use super::ApiContext;

/// Handles DescribeLag. A partition that is moving between shards counts as not led here.
pub(super) async fn describe_offsets(
    context: &ApiContext,
    _request: &Request,
    body: DescribeLagRequest,
) -> DescribeLagResponse {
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
        positions.into_iter().zip(described).for_each(|(position, lag)| lags[position] = lag);
    }
    DescribeLagResponse { error_code: ErrorCode::None.code(), lags }
}

/// Handles DescribeGroupLag. As in any listing, what the sender may not describe is omitted without a logged denial.
pub(super) async fn describe_groups(
    context: &ApiContext,
    request: &Request,
    body: DescribeGroupLagRequest,
) -> DescribeGroupLagResponse {
    context.metrics.history.enable();
    if body.group_id.is_none() {
        request.reserve_for_listing().await;
    }
    let samples = context.metrics.lag_history.samples();
    let time = now();
    let describe = move |access: Access<'_>| {
        let is_included = |topic: &str| {
            body.topic.as_ref().is_none_or(|only| only == topic)
                && access.is_allowed(Describe, ResourceType::Topic, topic)
        };
        let groups = samples.iter().flat_map(|groups| groups.iter()).filter(|(id, _)| {
            body.group_id.as_ref().is_none_or(|only| only == *id)
                && access.is_allowed(Describe, ResourceType::Group, id)
        });
        groups.filter_map(|(id, group)| group.describe(id, is_included, body.group_id.is_some(), time)).collect()
    };
    let acls = context.replicas.with_image(|image| image.acls.clone());
    DescribeGroupLagResponse { groups: context.access_control.check_blocking(acls, request, describe).await }
}
