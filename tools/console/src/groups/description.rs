//! Asks coordinators for the state and the members of groups.

use sakia_protocol::client::GroupDescription;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use sakia_protocol::messages::describe_groups::DescribeGroupsRequest;

use crate::PageContext;

/// Describes classic groups. A group of the consumer protocol yields `GROUP_ID_NOT_FOUND`.
pub(crate) async fn describe_classic(
    context: &PageContext,
    groups: impl Iterator<Item = (BrokerId, Vec<String>)>,
) -> Vec<(BrokerId, GroupDescription)> {
    let requests = groups.map(|(broker, groups)| (broker, DescribeGroupsRequest { groups, ..Default::default() }));
    let responses = context.call_each(requests.collect()).await.into_iter();
    responses.flat_map(|(broker, it)| it.groups.into_iter().map(move |group| (broker, group.into()))).collect()
}

/// Describes groups of the consumer protocol. A classic group yields `GROUP_ID_NOT_FOUND`.
pub(crate) async fn describe_consumer(
    context: &PageContext,
    groups: impl Iterator<Item = (BrokerId, Vec<String>)>,
) -> Vec<(BrokerId, GroupDescription)> {
    let requests =
        groups.map(|(broker, group_ids)| (broker, ConsumerGroupDescribeRequest { group_ids, ..Default::default() }));
    let responses = context.call_each(requests.collect()).await.into_iter();
    responses.flat_map(|(broker, it)| it.groups.into_iter().map(move |group| (broker, group.into()))).collect()
}
