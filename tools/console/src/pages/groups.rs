//! The list of groups.

use std::collections::BTreeMap;

use sakia_admin::lag::Lag;
use sakia_io::now;
use sakia_metadata::acl::AclOperation;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::list_groups::ListedGroup;
use serde::Serialize;

use super::topic::{TopicTabs, find_topic};
use crate::groups::description::describe_groups;
use crate::groups::lag::{self, TopicLags};
use crate::groups::{LagView, list_groups};
use crate::{ListQuery, Page, PageContext, PageError, Pagination};

/// The number of a group's topics that a row names.
const NAMED_TOPICS_MAX: usize = 2;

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
    members: Option<usize>,
    sample: Option<LagSample>,
}

#[derive(Serialize)]
struct LagSample {
    first_topics: Vec<String>,
    topic_count: usize,
    #[serde(skip)]
    lag: Lag,
    view: LagView,
    /// The change of the lag in records in the last five minutes.
    change: Option<i64>,
}

impl LagSample {
    /// Adds up the lag in `only`, or in all topics. Returns `None` if the group has no offsets there.
    fn new(context: &PageContext, group_id: &str, topics: &TopicLags, only: Option<&str>) -> Option<Self> {
        let topics: Vec<_> = topics.iter().filter(|(name, _)| only.is_none_or(|only| only == name)).collect();
        let lag: Lag = topics.iter().map(|(_, lag)| *lag).collect();
        let histories = context.services().histories.lag.borrow();
        let history = histories.get(group_id, |topic| topics.binary_search_by_key(&topic, |(name, _)| name).is_ok());
        let earlier = history.and_then(|history| history.earlier_lag(now()));
        (!topics.is_empty()).then(|| Self {
            first_topics: topics.iter().take(NAMED_TOPICS_MAX).map(|(name, _)| name.clone()).collect(),
            topic_count: topics.len(),
            lag,
            view: lag.into(),
            change: lag.records.exact().zip(earlier).map(|(current, earlier)| current - earlier),
        })
    }
}

struct Group {
    coordinator: BrokerId,
    listed: ListedGroup,
    /// Describe on the cluster lets a user list groups that the user may not describe.
    may_describe: bool,
    /// `None` if the group has no offsets that the user may describe.
    sample: Option<LagSample>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let list = ListQuery::parse(context, &["name", "state", "type", "-lag", "-time", "-change"])?;
    let topic = context.param("topic").map(|name| find_topic(context, name, AclOperation::Describe)).transpose()?;
    let mut groups = read_groups(context, topic.as_ref().map(|topic| topic.name.as_str())).await;
    groups.retain(|group| list.matches(&group.listed.group_id) && (topic.is_none() || group.sample.is_some()));
    groups.sort_by(|a, b| {
        let by_sample =
            |key: fn(&LagSample) -> Option<i64>| a.sample.as_ref().map(key).cmp(&b.sample.as_ref().map(key));
        let by_id = a.listed.group_id.cmp(&b.listed.group_id);
        let by_column = match list.column() {
            "state" => a.listed.group_state.cmp(&b.listed.group_state),
            "type" => a.listed.group_type.cmp(&b.listed.group_type),
            "lag" => by_sample(|sample| sample.lag.max().or(sample.lag.min())),
            "time" => by_sample(|sample| sample.lag.millis.value),
            "change" => by_sample(|sample| sample.change),
            _ => by_id,
        };
        list.order(by_column).then(by_id)
    });
    let (groups, pagination) = list.paginate(groups);
    let members = count_members(context, &groups).await;
    let rows = groups.into_iter().map(|Group { coordinator, listed, sample, .. }| GroupRow {
        coordinator: coordinator.get(),
        members: if is_empty(&listed) { Some(0) } else { members.get(&listed.group_id).copied() },
        sample,
        id: listed.group_id,
        state: listed.group_state,
        group_type: listed.group_type,
        protocol_type: listed.protocol_type,
    });
    let title = topic.as_ref().map_or("Groups", |topic| topic.name.as_str());
    let tabs = topic.as_ref().map(|topic| TopicTabs::new(context, topic));
    Ok(Page::new("groups.html", title, View { topic: tabs, rows: rows.collect(), pagination }))
}

/// Lists all groups with their lag in `topic`, or in all topics.
async fn read_groups(context: &PageContext, topic: Option<&str>) -> Vec<Group> {
    let groups = list_groups(context).await;
    let lags = lag::read_all(context, &groups).await;
    let with_lag = |(coordinator, listed): (BrokerId, ListedGroup)| {
        let topics = lags.get(&listed.group_id);
        let sample = topics.and_then(|topics| LagSample::new(context, &listed.group_id, topics, topic));
        Group { coordinator, may_describe: topics.is_some(), sample, listed }
    };
    groups.into_iter().map(with_lag).collect()
}

fn is_empty(group: &ListedGroup) -> bool {
    group.group_state == "Empty"
}

async fn count_members(context: &PageContext, groups: &[Group]) -> BTreeMap<String, usize> {
    let active = groups.iter().filter(|group| !is_empty(&group.listed) && group.may_describe);
    let active = active.map(|it| (it.coordinator, it.listed.group_type.as_str(), it.listed.group_id.as_str()));
    let described = describe_groups(context, active).await.into_iter().filter(|group| group.error == ErrorCode::None);
    described.map(|group| (group.group_id, group.members.len())).collect()
}
