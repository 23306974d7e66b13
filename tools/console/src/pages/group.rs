//! The page of one group: its members, its lag over time, and its lag in each partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minijinja::Value;
use sakia_admin::format::clip;
use sakia_admin::lag::{CommittedOffsets, Lag, TopicOffsets};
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
use crate::groups::{lag, list_groups};
use crate::{Level, ListQuery, Page, PageContext, PageError, Pagination};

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
    lag: Lag,
    range: TimeRange,
    charts: Vec<Value>,
    partitions: Vec<PartitionRow<'a>>,
    pagination: Pagination,
    members: Vec<MemberRow<'a>>,
    member_pagination: Pagination,
}

#[derive(Serialize)]
struct PartitionRow<'a> {
    topic: &'a str,
    index: i32,
    committed: Option<i64>,
    end: Option<i64>,
    lag: Lag,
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
    partition_count: usize,
    /// The first assigned topics, each with its ranges of partitions.
    first_topics: Vec<(&'a str, String)>,
    topic_count: usize,
}

/// The topics of a member that exist and that the user may describe, each with its partitions in order.
type Assignment = Vec<(Arc<TopicMetadata>, Vec<i32>)>;

/// A partition in which the group has a committed offset or a member.
struct GroupPartition<'a> {
    topic: &'a Arc<TopicMetadata>,
    /// The offset, and the entry that has it.
    committed: Option<(i64, &'a TopicOffsets)>,
    members: Vec<&'a MemberDescription>,
}

impl GroupPartition<'_> {
    /// Returns the offset about which the leader is asked. Without a commit, only the high watermark is of interest.
    fn position(&self) -> i64 {
        self.committed.map_or(i64::MAX, |(offset, _)| offset)
    }
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    // The empty string is a legal group ID.
    let id = context.param("id").unwrap_or_default();
    let list = ListQuery::parse(context, &["topic", "-lag", "-time"])?;
    let range = TimeRange::parse_or_hour(context)?;
    let member_list = ListQuery::parse_prefixed(context, "members_", &["client"])?.with_page_size(20);
    let (coordinator, mut group) = describe(context, id).await?;
    group.members.sort_by(|a, b| member_list.order((&a.client_id, &a.member_id).cmp(&(&b.client_id, &b.member_id))));
    let assignments: Vec<Assignment> = group.members.iter().map(|member| visible_assignment(context, member)).collect();
    let offsets = lag::committed_offsets(context, coordinator, vec![(group.group_type, id)]).await.pop();
    if offsets.is_none() {
        context.notice(Level::Warning, "The coordinator has not returned the group's committed offsets.");
    }
    let (_, offsets) = offsets.unwrap_or_default();
    let partitions = group_partitions(&offsets, &group.members, &assignments);
    let positions = positions(&partitions);
    let lags = lag::describe(context, &positions).await;
    let histories = context.services().histories.lag.borrow();
    let history = histories.get(id, |topic| context.metadata().topics.contains_key(topic));
    let charts = lag_charts(history, range, now(), wall_clock_ms());

    let rows = partitions.iter().map(|(&(topic, index), partition)| {
        let log = lags.get(partition.topic, index, partition.position());
        PartitionRow {
            topic,
            index,
            committed: partition.committed.map(|(offset, _)| offset),
            end: log.map(|log| log.high_watermark),
            lag: partition.committed.map(|(offset, entry)| lags.of_partition(entry, index, offset)).unwrap_or_default(),
            is_below_start: partition
                .committed
                .zip(log)
                .is_some_and(|((offset, _), log)| offset < log.log_start_offset),
            client_id: partition.members.first().map(|member| member.client_id.as_str()),
            host: partition.members.first().map(|member| member.client_host.as_str()),
            other_members: partition.members.len().saturating_sub(1),
        }
    });
    let mut rows: Vec<PartitionRow<'_>> = rows.collect();
    let topic_count = rows.chunk_by(|a, b| a.topic == b.topic).count();
    let lag = rows.iter().map(|row| row.lag).collect();
    rows.retain(|row| list.matches(row.topic));
    rows.sort_by(|a, b| {
        list.order(match list.column() {
            "lag" => a.lag.records.value.cmp(&b.lag.records.value),
            "time" => a.lag.millis.value.cmp(&b.lag.millis.value),
            _ => a.topic.cmp(b.topic),
        })
    });
    let (rows, pagination) = list.paginate(rows);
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
        lag,
        range,
        charts: chart::draw(charts),
        partitions: rows,
        pagination,
        members: members.into_iter().map(|(member, assignment)| member_row(member, assignment)).collect(),
        member_pagination,
    };
    Ok(Page::new("group.html", format!("Group {}", clip(id, 120)), view))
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

/// Returns the partitions by topic name and index.
fn group_partitions<'a>(
    offsets: &'a CommittedOffsets,
    members: &'a [MemberDescription],
    assignments: &'a [Assignment],
) -> BTreeMap<(&'a str, i32), GroupPartition<'a>> {
    let mut partitions = BTreeMap::new();
    for entry in &offsets.0 {
        let topic = &entry.topic;
        for &(index, offset) in &entry.partitions {
            let partition = GroupPartition { topic, committed: Some((offset, entry)), members: Vec::new() };
            partitions.insert((topic.name.as_str(), index), partition);
        }
    }
    for (member, assignment) in members.iter().zip(assignments) {
        for (topic, indexes) in assignment {
            for &index in indexes {
                let uncommitted = GroupPartition { topic, committed: None, members: Vec::new() };
                partitions.entry((topic.name.as_str(), index)).or_insert(uncommitted).members.push(member);
            }
        }
    }
    partitions
}

fn positions(partitions: &BTreeMap<(&str, i32), GroupPartition<'_>>) -> Vec<TopicOffsets> {
    let of_partition = |((_, index), partition): (&(&str, i32), &GroupPartition<'_>)| {
        TopicOffsets::new(partition.topic.clone(), vec![(*index, partition.position())])
    };
    partitions.iter().map(of_partition).collect()
}

fn member_row<'a>(member: &'a MemberDescription, assignment: &'a Assignment) -> MemberRow<'a> {
    let first_topics = assignment.iter().take(ASSIGNED_TOPICS_MAX);
    MemberRow {
        id: &member.member_id,
        instance_id: member.instance_id.as_deref(),
        client_id: &member.client_id,
        host: &member.client_host,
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
