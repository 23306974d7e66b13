//! The page of one group: its members, its lag over time, why it is behind in each topic, and each partition.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use minijinja::Value;
use sakia_admin::format::clip;
use sakia_admin::lag::{ACTIVITY_METRICS, Activity, GroupReport, PartitionLag, TopicLag};
use sakia_admin::metadata::TopicMetadata;
use sakia_io::{now, wall_clock_ms};
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::{CLASSIC, CONSUMER, GroupDescription, MemberDescription};
use sakia_protocol::ids::BrokerId;
use serde::Serialize;

use crate::chart::{self, TimeRange};
use crate::groups::description::describe_groups;
use crate::groups::history::lag_charts;
use crate::groups::{LagView, lag, list_groups};
use crate::{Level, ListQuery, Page, PageContext, PageError, Pagination, join};

/// The number of assigned topics, and of ranges of partitions in each, that a member's row shows.
const ASSIGNED_TOPICS_MAX: usize = 3;
const ASSIGNED_RANGES_MAX: usize = 8;

#[derive(Serialize)]
struct View<'a> {
    id: &'a str,
    state: &'a str,
    group_type: &'static str,
    protocol_type: &'a str,
    assignor: &'a str,
    coordinator: i32,
    member_count: usize,
    topic_count: usize,
    lag: LagView,
    topics: Vec<TopicRow<'a>>,
    topic_pagination: Pagination,
    may_read_metrics: bool,
    range: TimeRange,
    charts: Vec<Value>,
    partitions: Vec<PartitionRow<'a>>,
    pagination: Pagination,
    members: Vec<MemberRow<'a>>,
    member_pagination: Pagination,
}

#[derive(Serialize)]
struct TopicRow<'a> {
    topic: &'a str,
    lag: LagView,
    produce_rate: Option<f64>,
    consume_rate: Option<f64>,
    explanation: String,
}

#[derive(Serialize)]
struct PartitionRow<'a> {
    topic: &'a str,
    index: i32,
    committed: Option<i64>,
    end: Option<i64>,
    lag: LagView,
    /// Whether records that the group has not consumed have been deleted.
    is_below_start: bool,
    client_id: Option<&'a str>,
    host: Option<&'a str>,
    /// The number of further members, with which a share group reads the partition.
    other_members: usize,
}

#[derive(Serialize)]
struct MemberRow<'a> {
    id: &'a str,
    instance_id: Option<&'a str>,
    client_id: &'a str,
    host: &'a str,
    throttled_ratio: Option<f64>,
    partition_count: usize,
    /// The first assigned topics, each with its ranges of partitions.
    first_topics: Vec<(&'a str, String)>,
    topic_count: usize,
}

/// The topics of a member that exist and that the user may describe, each with its partitions in order.
type Assignment = Vec<(Arc<TopicMetadata>, Vec<i32>)>;

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    // The empty string is a legal group ID.
    let id = context.param("id").unwrap_or_default();
    let list = ListQuery::parse(context, &["topic", "-lag", "-time"])?;
    let range = TimeRange::parse_or_hour(context)?;
    let member_list = ListQuery::parse_prefixed(context, "members_", &["client"])?.with_page_size(20);
    let topic_list = ListQuery::parse_prefixed(context, "topics_", &["-lag"])?.with_page_size(20);
    let (coordinator, mut group) = describe(context, id).await?;
    group.members.sort_by(|a, b| member_list.order((&a.client_id, &a.member_id).cmp(&(&b.client_id, &b.member_id))));
    let assignments: Vec<Assignment> = group.members.iter().map(|member| visible_assignment(context, member)).collect();
    let offsets = lag::committed_offsets(context, coordinator, vec![(group.group_type, id)]).await.pop();
    if offsets.is_none() {
        context.notice(Level::Warning, "The coordinator has not returned the group's committed offsets.");
    }
    let (_, mut offsets) = offsets.unwrap_or_default();
    offsets.add_assigned_topics(context.metadata(), &group);
    let (lags, activity) = join(lag::describe(context, offsets.0.values()), read_activity(context, id)).await;
    let histories = context.services().histories.lag.borrow();
    let history = histories.get(id, |topic| context.metadata().topics.contains_key(topic));
    let charts = lag_charts(history, range, now(), wall_clock_ms());

    let GroupReport { total, mut topics, mut partitions } =
        GroupReport::new(&group.members, &offsets, &lags, &activity);
    let topic_count = topics.len();
    topics.sort_by(|a, b| topic_list.order(a.lag.max().cmp(&b.lag.max())));
    partitions.retain(|row| list.matches(row.topic));
    partitions.sort_by(|a, b| {
        list.order(match list.column() {
            "lag" => a.lag.max().cmp(&b.lag.max()),
            "time" => a.lag.millis.value.cmp(&b.lag.millis.value),
            _ => a.topic.cmp(b.topic),
        })
    });
    let (topics, topic_pagination) = topic_list.paginate(topics);
    let (partitions, pagination) = list.paginate(partitions);
    let (members, member_pagination) = member_list.paginate(group.members.iter().zip(&assignments).collect());
    let view = View {
        id,
        state: &group.state,
        group_type: group.group_type,
        protocol_type: &group.protocol_type,
        assignor: &group.assignor,
        coordinator: coordinator.get(),
        member_count: group.members.len(),
        topic_count,
        lag: total.into(),
        topics: topics.iter().map(topic_row).collect(),
        topic_pagination,
        may_read_metrics: context.can_describe_cluster(),
        range,
        charts: chart::draw(charts),
        partitions: partitions.iter().map(partition_row).collect(),
        pagination,
        members: members.into_iter().map(|(member, assignment)| member_row(member, assignment, &activity)).collect(),
        member_pagination,
    };
    Ok(Page::new("group.html", format!("Group {}", clip(id, 120)), view))
}

async fn read_activity(context: &PageContext, id: &str) -> Activity {
    if !context.can_describe_cluster() {
        return Activity::default();
    }
    let metrics = context.metrics(None, ACTIVITY_METRICS, Duration::ZERO).await;
    let is_partial = metrics.missing.iter().any(|id| !context.metadata().brokers[id].is_fenced);
    Activity::new(id, metrics.brokers.iter().map(|broker| broker.page.as_str()), is_partial)
}

/// Finds the group in the brokers' lists. FindCoordinator would create `__consumer_offsets` in a new cluster.
async fn describe(context: &PageContext, id: &str) -> Result<(BrokerId, GroupDescription), PageError> {
    let unavailable = || PageError::Unavailable("The group's coordinator is not available. Try again shortly.".into());
    let Some((coordinator, listed)) = list_groups(context).await.into_iter().find(|(_, group)| group.group_id == id)
    else {
        let text = format!("The group {} does not exist, or you may not describe it.", clip(id, 120));
        return Err(if context.missing_brokers().is_empty() { PageError::NotFound(text) } else { unavailable() });
    };
    // A group can change between these two types after it has been listed.
    let types = BTreeSet::from([CLASSIC, CONSUMER, &listed.group_type]);
    let mut results = describe_groups(context, types.into_iter().map(|group_type| (coordinator, group_type, id))).await;
    if let Some(found) = results.iter().position(|group| group.error == ErrorCode::None) {
        return Ok((coordinator, results.swap_remove(found)));
    }
    let has = |error: ErrorCode| results.iter().any(|group| group.error == error);
    Err(if has(ErrorCode::GroupAuthorizationFailed) {
        PageError::Forbidden { operation: AclOperation::Describe, resource_type: ResourceType::Group, name: id.into() }
    } else if has(ErrorCode::TopicAuthorizationFailed) {
        PageError::NotFound("The group cannot be shown, because it consumes topics that you may not describe.".into())
    } else {
        unavailable()
    })
}

fn visible_assignment(context: &PageContext, member: &MemberDescription) -> Assignment {
    let topics = member.assignment().into_iter().filter_map(|(name, mut indexes)| {
        let topic = context.metadata().topics.get(&name)?;
        indexes.retain(|index| topic.partition(*index).is_some());
        indexes.sort_unstable();
        indexes.dedup();
        (!indexes.is_empty()).then(|| (topic.clone(), indexes))
    });
    topics.collect()
}

fn topic_row<'a>(topic: &TopicLag<'a>) -> TopicRow<'a> {
    TopicRow {
        topic: topic.topic,
        lag: topic.lag.into(),
        produce_rate: topic.produce_rate,
        consume_rate: topic.consume_rate,
        explanation: topic.explanation(),
    }
}

fn partition_row<'a>(partition: &PartitionLag<'a>) -> PartitionRow<'a> {
    let member = partition.members.first().copied();
    PartitionRow {
        topic: partition.topic,
        index: partition.index,
        committed: partition.committed,
        end: partition.log.map(|log| log.end),
        lag: partition.lag.into(),
        is_below_start: partition.committed.zip(partition.log).is_some_and(|(offset, log)| offset < log.start),
        client_id: member.map(|member| member.client_id.as_str()),
        host: member.map(|member| member.client_host.as_str()),
        other_members: partition.members.len().saturating_sub(1),
    }
}

fn member_row<'a>(member: &'a MemberDescription, assignment: &'a Assignment, activity: &Activity) -> MemberRow<'a> {
    let first_topics = assignment.iter().take(ASSIGNED_TOPICS_MAX);
    MemberRow {
        id: &member.member_id,
        instance_id: member.instance_id.as_deref(),
        client_id: &member.client_id,
        host: &member.client_host,
        throttled_ratio: activity.throttled_ratio(member),
        partition_count: assignment.iter().map(|(_, indexes)| indexes.len()).sum(),
        first_topics: first_topics.map(|(topic, indexes)| (topic.name.as_str(), format_ranges(indexes))).collect(),
        topic_count: assignment.len(),
    }
}

/// Formats ascending partition indexes like `0–3, 7`.
fn format_ranges(indexes: &[i32]) -> String {
    let mut ranges = Vec::new();
    for range in indexes.chunk_by(|a, b| a + 1 == *b) {
        if ranges.len() == ASSIGNED_RANGES_MAX {
            ranges.push("…".to_owned());
            break;
        }
        ranges.push(if let [first, .., last] = range { format!("{first}–{last}") } else { range[0].to_string() });
    }
    ranges.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_partitions_are_formatted_as_a_bounded_list_of_ranges() {
        assert_eq!(format_ranges(&[0, 1, 2, 3, 7, 9, 10]), "0–3, 7, 9–10");
        let alternating: Vec<i32> = (0..1000).step_by(2).collect();
        assert_eq!(format_ranges(&alternating), "0, 2, 4, 6, 8, 10, 12, 14, …");
    }
}
