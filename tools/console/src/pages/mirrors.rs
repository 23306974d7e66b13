//! The topics that are copied from another cluster, and how far behind their sources they are.

use sakia_admin::metadata::TopicMetadata;
use sakia_admin::mirror::{PartitionMirror, TopicMirror};
use sakia_admin::replicas::ReplicaRequests;
use sakia_config::{MIRROR_SOURCE, MIRROR_STATE, MirrorState};
use serde::Serialize;

use crate::{Level, ListQuery, Page, PageContext, PageError, Pagination};

#[derive(Serialize)]
struct View {
    rows: Vec<MirrorRow>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct MirrorRow {
    /// The summary, without its partitions.
    mirror: TopicMirror,
    partition_count: usize,
    condition: &'static str,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let list = ListQuery::parse(context, &["topic"])?;
    let mut topics = Vec::from_iter(context.metadata().topics.values());
    if topics.iter().any(|topic| topic.configs.is_empty()) {
        context.notice(Level::Info, "This page omits the topics on which you lack the DescribeConfigs permission.");
    }
    topics.retain(|topic| state_of(topic) != MirrorState::None && list.matches(&topic.name));
    topics.sort_by(|a, b| list.order(a.name.cmp(&b.name)));
    let (shown, pagination) = list.paginate(topics);
    let mut requests = ReplicaRequests::default();
    for topic in &shown {
        (0..).zip(&topic.partitions).for_each(|(index, _)| requests.add_leader(topic, index));
    }
    let replicas = context.describe_replicas(requests).await;
    let rows = shown.iter().map(|topic| {
        let partition = |(index, _)| PartitionMirror::new(index, replicas.leader(topic, index), None);
        let partitions = (0..).zip(&topic.partitions).map(partition).collect();
        let source = topic.configs.get(MIRROR_SOURCE).cloned().unwrap_or_default();
        let mut mirror = TopicMirror::new(topic.name.clone(), source, state_of(topic), partitions);
        let partition_count = std::mem::take(&mut mirror.partitions).len();
        MirrorRow { condition: mirror.condition.name(), partition_count, mirror }
    });
    Ok(Page::new("mirrors.html", "Mirrors", View { rows: rows.collect(), pagination }))
}

fn state_of(topic: &TopicMetadata) -> MirrorState {
    MirrorState::from_value(topic.configs.get(MIRROR_STATE).map(String::as_str))
}
