//! Asks the coordinators for the committed offsets of groups, and the leaders for how far those are behind.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;

use sakia_admin::lag::{CommittedOffsets, Lag, OffsetLags, TopicOffsets, lag_queries};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::SHARE;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_share_group_offsets::{DescribeShareGroupOffsetsRequest, RequestedGroup};
use sakia_protocol::messages::list_groups::ListedGroup;
use sakia_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};

use super::description::describe_groups;
use super::history::LAG_INTERVAL;
use crate::{PageContext, join_all};

/// The number of groups in one request for offsets.
const GROUPS_PER_REQUEST: usize = 100;

/// The lag of a group in each topic that the user may describe, ordered by name.
pub(crate) type TopicLags = Vec<(String, Lag)>;

/// The lag of each group whose coordinator has returned its offsets to the user.
pub(crate) type GroupLags = BTreeMap<String, TopicLags>;

/// Returns the lag of `groups`, which must be all groups, each with its coordinator and ordered by that.
pub(crate) async fn read_all(context: &PageContext, groups: &[(BrokerId, ListedGroup)]) -> Rc<GroupLags> {
    let read = async {
        let of_coordinator = async |groups: &[(BrokerId, ListedGroup)]| {
            let listed = groups.iter().map(|(_, group)| (group.group_type.as_str(), group.group_id.as_str()));
            committed_offsets(context, groups[0].0, listed.collect()).await
        };
        let offsets = join_all(groups.chunk_by(|a, b| a.0 == b.0).map(of_coordinator)).await;
        let mut offsets: BTreeMap<String, CommittedOffsets> = offsets.into_iter().flatten().collect();
        let active = groups.iter().filter(|(_, it)| it.group_state != "Empty" && offsets.contains_key(&it.group_id));
        let active: Vec<_> = active.map(|(id, it)| (*id, it.group_type.as_str(), it.group_id.as_str())).collect();
        for group in describe_groups(context, active).await {
            if let Some(offsets) = offsets.get_mut(&group.group_id) {
                offsets.add_assigned_topics(context.metadata(), &group);
            }
        }
        let topics = || offsets.values().flat_map(|offsets| offsets.0.values());
        let offset_count: usize = topics().map(|topic| topic.partitions.len()).sum();
        let lags = describe(context, topics()).await;
        let of_group = |(id, offsets): (String, CommittedOffsets)| {
            (id, offsets.0.into_iter().map(|(name, offsets)| (name, lags.of_topic(&offsets))).collect())
        };
        Ok::<_, Infallible>((offsets.into_iter().map(of_group).collect(), groups.len() + offset_count))
    };
    let Ok(lags) = context.user().lags.get(LAG_INTERVAL, read).await;
    lags
}

/// Returns the offsets of those groups that `coordinator` describes to the user, given the type and the ID of each.
pub(crate) async fn committed_offsets(
    context: &PageContext,
    coordinator: BrokerId,
    groups: Vec<(&str, &str)>,
) -> Vec<(String, CommittedOffsets)> {
    let (shared, others): (Vec<_>, Vec<_>) = groups.into_iter().partition(|(group_type, _)| *group_type == SHARE);
    let mut offsets = Vec::new();
    for ids in shared.chunks(GROUPS_PER_REQUEST) {
        let groups = ids.iter().map(|(_, id)| RequestedGroup { group_id: (*id).to_owned(), topics: None }).collect();
        let request = DescribeShareGroupOffsetsRequest { groups };
        let Some((_, response)) = context.call_or_report(coordinator, &request).await else { break };
        for group in response.groups {
            offsets.extend(CommittedOffsets::of_share_group(context.metadata(), &group).map(|it| (group.group_id, it)));
        }
    }
    for ids in others.chunks(GROUPS_PER_REQUEST) {
        let group = |&(_, id): &(&str, &str)| OffsetFetchRequestGroup {
            group_id: id.to_owned(),
            topics: None,
            ..Default::default()
        };
        let request = OffsetFetchRequest { groups: ids.iter().map(group).collect(), ..Default::default() };
        let Some((_, response)) = context.call_or_report(coordinator, &request).await else { break };
        for group in response.groups.iter().filter(|group| group.error_code == ErrorCode::None.code()) {
            offsets.push((group.group_id.clone(), CommittedOffsets::new(context.metadata(), group)));
        }
    }
    offsets
}

/// Asks the leaders how far the offsets are behind. Each leader gets one request at a time.
pub(crate) async fn describe<'a>(
    context: &PageContext,
    topics: impl IntoIterator<Item = &'a TopicOffsets>,
) -> OffsetLags {
    let queries = lag_queries(topics);
    let of_leader = queries.chunk_by(|a, b| a.leader == b.leader).map(async |queries| {
        let mut responses = Vec::new();
        for query in queries {
            responses.push(context.call_or_report(query.leader, &query.request).await.map(|(_, response)| response));
        }
        responses
    });
    let mut lags = OffsetLags::default();
    for (query, response) in queries.iter().zip(join_all(of_leader).await.into_iter().flatten()) {
        lags.add(query, response.unwrap_or_default());
    }
    lags
}
