//! The list of groups. Members and offsets are fetched only for the groups on the page.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use sakia_admin::lag::CommittedOffsets;
use sakia_admin::replicas::{ReplicaRequests, Total};
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_metadata::image::TopicImage;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::client::CONSUMER;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListedGroup};
use sakia_protocol::messages::offset_fetch::OffsetFetchRequestTopics;
use serde::Serialize;

use super::topic::{TopicTabs, find_topic};
use crate::groups::description::{describe_classic, describe_consumer};
use crate::groups::{Coordinators, committed_offsets};
use crate::{Level, ListQuery, Page, PageContext, PageError, Pagination, join, join_all};

/// The number of offsets after which a page fetches no more. The lag of the remaining groups is not shown.
const OFFSETS_PER_PAGE_MAX: usize = 50_000;

/// The number of groups in one OffsetFetch request, which limits how far a page exceeds [`OFFSETS_PER_PAGE_MAX`].
const GROUPS_PER_REQUEST: usize = 4;

/// The number of topic names that a row shows.
const TOPICS_PER_ROW: usize = 2;

#[derive(Serialize)]
struct View {
    /// Set if only the groups of one topic are listed.
    topic: Option<TopicTabs>,
    rows: Vec<GroupRow>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct GroupRow {
    id: String,
    state: String,
    group_type: String,
    protocol_type: String,
    coordinator: i32,
    may_describe: bool,
    members: Option<usize>,
    /// `None` if the offsets were not fetched.
    offsets: Option<OffsetSummary>,
}

#[derive(Serialize)]
struct OffsetSummary {
    first_topics: Vec<String>,
    topic_count: usize,
    lag: Total,
}

struct Group {
    coordinator: BrokerId,
    listed: ListedGroup,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let list = ListQuery::parse(context, &["name", "state", "type"])?;
    let topic = context.param("topic").map(|name| find_topic(context, name, AclOperation::Describe)).transpose()?;
    let mut groups = list_groups(context).await?;
    groups.retain(|group| list.matches(&group.listed.group_id));
    if let Some(topic) = &topic {
        retain_consumers_of(context, topic, &mut groups).await;
    }
    groups.sort_by(|Group { listed: a, .. }, Group { listed: b, .. }| {
        let by_column = match list.column() {
            "state" => a.group_state.cmp(&b.group_state),
            "type" => a.group_type.cmp(&b.group_type),
            _ => a.group_id.cmp(&b.group_id),
        };
        list.order(by_column).then_with(|| a.group_id.cmp(&b.group_id))
    });
    let (groups, pagination) = list.paginate(groups);
    let (members, mut offsets) = join(count_members(context, &groups), fetch_offsets(context, &groups)).await;
    if let Some(topic) = &topic {
        offsets.values_mut().for_each(|offsets| offsets.0.retain(|entry| entry.topic.id == topic.id));
    }
    let mut requests = ReplicaRequests::default();
    offsets.values().for_each(|offsets| offsets.request_high_watermarks(&mut requests));
    let replicas = context.describe_replicas(requests).await;
    let rows = groups.into_iter().map(|Group { coordinator, listed }| GroupRow {
        coordinator: coordinator.get(),
        may_describe: may_describe(context, &listed),
        members: if is_empty(&listed) { Some(0) } else { members.get(&listed.group_id).copied() },
        offsets: offsets.get(&listed.group_id).map(|offsets| OffsetSummary {
            first_topics: offsets.0.iter().take(TOPICS_PER_ROW).map(|entry| entry.topic.name.clone()).collect(),
            topic_count: offsets.0.len(),
            lag: offsets.lag(&replicas),
        }),
        id: listed.group_id,
        state: listed.group_state,
        group_type: listed.group_type,
        protocol_type: listed.protocol_type,
    });
    let title = topic.as_ref().map_or("Groups", |topic| topic.name.as_str());
    let tabs = topic.as_ref().map(|topic| TopicTabs::new(context, topic));
    Ok(Page::new("groups.html", title, View { topic: tabs, rows: rows.collect(), pagination }))
}

async fn list_groups(context: &PageContext) -> Result<Vec<Group>, PageError> {
    let coordinators = Coordinators::find(context)?;
    if coordinators.has_offline_partitions {
        let text = "Some groups may be missing, because a partition of __consumer_offsets is offline.";
        context.notice(Level::Warning, text);
    }
    let requests = coordinators.brokers.into_iter().map(|broker| (broker, ListGroupsRequest::default()));
    let mut groups = Vec::new();
    for (coordinator, response) in context.call_each(requests.collect()).await {
        let error = ErrorCode::from_wire(response.error_code);
        if error != ErrorCode::None {
            context.notice(Level::Warning, format!("The groups of broker {coordinator} are missing: {error}."));
        }
        groups.extend(response.groups.into_iter().map(|listed| Group { coordinator, listed }));
    }
    Ok(groups)
}

fn is_empty(group: &ListedGroup) -> bool {
    group.group_state == "Empty"
}

/// Describe on the cluster lets a user list groups that the user may not describe. Asking about those would only fill
/// the audit log with denials.
fn may_describe(context: &PageContext, group: &ListedGroup) -> bool {
    context.is_allowed(AclOperation::Describe, ResourceType::Group, &group.group_id)
}

/// Returns the IDs of the selected groups that the user may describe, by coordinator.
fn by_coordinator<'a>(
    context: &PageContext,
    groups: &'a [Group],
    is_selected: impl Fn(&ListedGroup) -> bool,
) -> BTreeMap<BrokerId, Vec<&'a str>> {
    let mut ids: BTreeMap<BrokerId, Vec<&str>> = BTreeMap::new();
    for group in groups.iter().filter(|group| is_selected(&group.listed) && may_describe(context, &group.listed)) {
        ids.entry(group.coordinator).or_default().push(&group.listed.group_id);
    }
    ids
}

/// Keeps the groups that have committed an offset in the topic.
async fn retain_consumers_of(context: &PageContext, topic: &TopicImage, groups: &mut Vec<Group>) {
    let checked = (OFFSETS_PER_PAGE_MAX / groups.len().max(1)).max(1).min(topic.partitions.len());
    if checked < topic.partitions.len() {
        let text = format!("Only groups with a committed offset in the topic's first {checked} partitions are listed.");
        context.notice(Level::Info, text);
    }
    let name = topic.name.clone();
    let partition_indexes = (0..).take(checked).collect();
    let topics = [OffsetFetchRequestTopics { name, partition_indexes, ..Default::default() }];
    let ids = by_coordinator(context, groups, |_| true);
    let fetches = ids.iter().map(|(broker, ids)| committed_offsets(context, *broker, ids, Some(&topics[..])));
    let fetched = join_all(fetches).await.into_iter().flatten();
    let consumers: BTreeSet<String> = fetched.filter(|(_, offsets)| !offsets.0.is_empty()).map(|(id, _)| id).collect();
    groups.retain(|group| consumers.contains(&group.listed.group_id));
}

async fn count_members(context: &PageContext, groups: &[Group]) -> BTreeMap<String, usize> {
    let of_type = |is_consumer: bool| {
        let ids = by_coordinator(context, groups, |it| !is_empty(it) && (it.group_type == CONSUMER) == is_consumer);
        ids.into_iter().map(|(broker, ids)| (broker, ids.into_iter().map(str::to_owned).collect::<Vec<String>>()))
    };
    let (classic, consumer) =
        join(describe_classic(context, of_type(false)), describe_consumer(context, of_type(true))).await;
    let described = classic.into_iter().chain(consumer).filter(|(_, group)| group.error == ErrorCode::None);
    described.map(|(_, group)| (group.group_id, group.members.len())).collect()
}

async fn fetch_offsets(context: &PageContext, groups: &[Group]) -> BTreeMap<String, CommittedOffsets> {
    let count = &Cell::new(0);
    let fetches = by_coordinator(context, groups, |_| true).into_iter().map(|(broker, ids)| async move {
        let mut all = Vec::new();
        for chunk in ids.chunks(GROUPS_PER_REQUEST) {
            if count.get() >= OFFSETS_PER_PAGE_MAX {
                let text = "These groups have too many offsets to show the lag of all. Open a group to see its lag.";
                context.notice(Level::Info, text);
                break;
            }
            let fetched = committed_offsets(context, broker, chunk, None).await;
            count.set(count.get() + fetched.iter().map(|(_, offsets)| offsets.partition_count()).sum::<usize>());
            all.extend(fetched);
        }
        all
    });
    join_all(fetches).await.into_iter().flatten().collect()
}
