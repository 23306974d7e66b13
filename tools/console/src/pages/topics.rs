//! The list of topics.

use std::cmp::Ordering;
use std::sync::Arc;

use sakia_admin::health::TopicHealth;
use sakia_admin::metadata::TopicMetadata;
use sakia_admin::replicas::{ReplicaRequests, Replicas, TopicTotals};
use sakia_config::internal_topics::is_internal;
use sakia_protocol::messages::describe_replicas::DescribeReplicasRequest;
use serde::Serialize;

use crate::list::compare_numbers;
use crate::{ListQuery, Page, PageContext, PageError, Pagination};

#[derive(Serialize)]
struct View {
    counts: Counts,
    rows: Vec<TopicRow>,
    pagination: Pagination,
    only_unhealthy: bool,
}

/// Covers the topics that the user may describe, whatever the search is, and internal ones only if they are shown.
#[derive(Default, Serialize)]
struct Counts {
    topics: usize,
    partitions: usize,
    /// Always includes internal topics.
    unhealthy_topics: usize,
}

#[derive(Serialize)]
struct TopicRow {
    name: String,
    is_internal: bool,
    is_tiered: bool,
    health: TopicHealth,
    partitions: usize,
    replication_factor: Option<usize>,
    totals: TopicTotals,
}

struct Candidate {
    topic: Arc<TopicMetadata>,
    health: TopicHealth,
    totals: Option<TopicTotals>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let columns = ["name", "-health", "-partitions", "-records", "-size", "-tiered", "-in", "-out", "-records_in"];
    let list = ListQuery::parse(context, &columns)?;
    let (mut candidates, counts) = select(context, &list);
    // Only sorting by a size or a rate needs the totals of the topics on other pages.
    if !matches!(list.column(), "name" | "health" | "partitions") {
        let replicas = Replicas::new(context.call_all(&DescribeReplicasRequest::default()).await);
        candidates.iter_mut().for_each(|candidate| candidate.totals = Some(replicas.totals(&candidate.topic)));
    }
    // The sort is stable, so topics with equal values stay ordered by name. By name, internal topics come last.
    candidates.sort_by(|a, b| list.order(compare(list.column(), a, b)));
    let (candidates, pagination) = list.paginate(candidates);
    let mut requests = ReplicaRequests::default();
    for candidate in candidates.iter().filter(|candidate| candidate.totals.is_none()) {
        requests.add_totals(&candidate.topic);
    }
    let replicas = context.describe_replicas(requests).await;
    let rows = candidates.iter().map(|Candidate { topic, health, totals }| TopicRow {
        name: topic.name.clone(),
        is_internal: is_internal(&topic.name),
        is_tiered: topic.is_tiered(),
        health: *health,
        partitions: topic.partitions.len(),
        replication_factor: topic.partitions.first().map(|partition| partition.original_replicas().len()),
        totals: totals.unwrap_or_else(|| replicas.totals(topic)),
    });
    let view = View { counts, rows: rows.collect(), pagination, only_unhealthy: context.flag("unhealthy") };
    Ok(Page::new("topics.html", "Topics", view))
}

/// Returns the topics that pass the search and the filters, ordered by name.
fn select(context: &PageContext, list: &ListQuery) -> (Vec<Candidate>, Counts) {
    let shows_internal = context.flag("internal");
    let only_unhealthy = context.flag("unhealthy");
    let mut candidates = Vec::new();
    let mut counts = Counts::default();
    for topic in context.metadata().topics.values() {
        let health = TopicHealth::of(topic);
        counts.unhealthy_topics += usize::from(!health.is_healthy());
        let is_counted = shows_internal || !is_internal(&topic.name);
        if is_counted {
            counts.topics += 1;
            counts.partitions += topic.partitions.len();
        }
        // An unhealthy internal topic affects clients, so the filter for unhealthy topics never hides one.
        let is_shown = if only_unhealthy { !health.is_healthy() } else { is_counted };
        if is_shown && list.matches(&topic.name) {
            candidates.push(Candidate { topic: topic.clone(), health, totals: None });
        }
    }
    (candidates, counts)
}

fn compare(column: &str, a: &Candidate, b: &Candidate) -> Ordering {
    let totals_a = a.totals.unwrap_or_default();
    let totals_b = b.totals.unwrap_or_default();
    match column {
        "health" => a.health.cmp(&b.health),
        "partitions" => a.topic.partitions.len().cmp(&b.topic.partitions.len()),
        "records" => totals_a.records.value.cmp(&totals_b.records.value),
        "size" => totals_a.local_bytes.value.cmp(&totals_b.local_bytes.value),
        "tiered" => totals_a.tiered_bytes.value.cmp(&totals_b.tiered_bytes.value),
        "in" => compare_numbers(totals_a.bytes_in_rate, totals_b.bytes_in_rate),
        "out" => compare_numbers(totals_a.bytes_out_rate, totals_b.bytes_out_rate),
        "records_in" => compare_numbers(totals_a.records_in_rate, totals_b.records_in_rate),
        _ => (is_internal(&a.topic.name), &a.topic.name).cmp(&(is_internal(&b.topic.name), &b.topic.name)),
    }
}
