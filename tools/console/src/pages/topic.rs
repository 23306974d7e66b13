//! The page of one topic: its summary, and either its partitions or its configs.

use std::sync::Arc;

use sakia_admin::health::{PartitionHealth, TopicHealth};
use sakia_admin::metadata::{PartitionMetadata, TopicMetadata};
use sakia_admin::replicas::{ReplicaRequests, Replicas, TopicTotals};
use sakia_config::ConfigSource;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
};
use sakia_remote::wal::direct_replication::DirectReplicationReason;
use serde::Serialize;

use crate::config::RecordAccess;
use crate::{ListQuery, Page, PageContext, PageError, Pagination, format};

/// What the tabs of a topic need, on this page and on the record browser.
#[derive(Serialize)]
pub(super) struct TopicTabs {
    name: String,
    id: String,
    is_internal: bool,
    is_tiered: bool,
    may_read: bool,
    may_describe_configs: bool,
}

impl TopicTabs {
    pub(super) fn new(context: &PageContext, topic: &TopicMetadata) -> Self {
        let may = |operation| topic.permissions.allow(operation);
        Self {
            name: topic.name.clone(),
            id: topic.id.to_string(),
            is_internal: is_internal(&topic.name),
            is_tiered: topic.is_tiered(),
            may_read: context.services().config.records != RecordAccess::Disabled && may(AclOperation::Read),
            may_describe_configs: may(AclOperation::DescribeConfigs),
        }
    }
}

#[derive(Serialize)]
struct PartitionsView {
    topic: TopicTabs,
    health: TopicHealth,
    partition_count: usize,
    replication_factor: Option<usize>,
    totals: TopicTotals,
    rows: Vec<PartitionRow>,
    pagination: Pagination,
    /// The reasons for direct replication that occur in `rows`.
    reasons: Vec<ReasonRow>,
}

#[derive(Serialize)]
struct PartitionRow {
    index: i32,
    health: PartitionHealth,
    leader: Option<i32>,
    replicas: Vec<ReplicaState>,
    /// `None` if the leader has not described the partition.
    log: Option<LeaderLog>,
}

#[derive(Serialize)]
struct ReplicaState {
    broker: i32,
    is_in_sync: bool,
    is_adding: bool,
}

#[derive(Serialize)]
struct LeaderLog {
    start: i64,
    end: i64,
    local_bytes: i64,
    tiered_bytes: Option<i64>,
    direct_reason: Option<String>,
    is_fallback: bool,
}

#[derive(Serialize)]
struct ReasonRow {
    id: &'static str,
    description: &'static str,
    remedy: &'static str,
}

#[derive(Serialize)]
struct ConfigsView {
    topic: TopicTabs,
    rows: Vec<ConfigRow>,
}

#[derive(Debug, Serialize)]
struct ConfigRow {
    name: String,
    value: Option<String>,
    readable_value: Option<String>,
    source: &'static str,
    is_override: bool,
    documentation: Option<String>,
}

/// Looks up a topic on which the user needs `operation`. Brokers do not reveal whether a hidden topic exists.
pub(super) fn find_topic(
    context: &PageContext,
    name: &str,
    operation: AclOperation,
) -> Result<Arc<TopicMetadata>, PageError> {
    match context.metadata().topics.get(name) {
        Some(topic) if topic.permissions.allow(operation) => Ok(topic.clone()),
        Some(_) => Err(PageError::Forbidden { operation, resource_type: ResourceType::Topic, name: name.to_owned() }),
        None => {
            let name = format::clip(name, 250);
            Err(PageError::NotFound(format!("The topic {name} does not exist, or you may not describe it.")))
        }
    }
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let name = context.required("name")?;
    match context.param("tab") {
        None => render_partitions(context, &*find_topic(context, name, AclOperation::Describe)?).await,
        Some("configs") => {
            let topic = find_topic(context, name, AclOperation::DescribeConfigs)?;
            let view = ConfigsView { topic: TopicTabs::new(context, &topic), rows: configs(context, &topic).await? };
            Ok(Page::new("topic_configs.html", name, view))
        }
        Some(_) => Err(PageError::bad_parameter("tab", "must be configs, or absent")),
    }
}

async fn render_partitions(context: &PageContext, topic: &TopicMetadata) -> Result<Page, PageError> {
    let list = ListQuery::parse(context, &["partition", "-health", "leader"])?;
    let min_isr = topic.min_isr();
    let mut partitions: Vec<(i32, &PartitionMetadata, PartitionHealth)> =
        (0..).zip(&topic.partitions).map(|(index, it)| (index, it, PartitionHealth::of(it, min_isr))).collect();
    partitions.sort_by(|a, b| {
        list.order(match list.column() {
            "health" => a.2.cmp(&b.2),
            "leader" => a.1.leader.cmp(&b.1.leader),
            _ => a.0.cmp(&b.0),
        })
    });
    let (partitions, pagination) = list.paginate(partitions);
    let mut requests = ReplicaRequests::default();
    requests.add_totals(topic);
    partitions.iter().for_each(|(index, ..)| requests.add_leader(topic, *index));
    let replicas = context.describe_replicas(requests).await;
    let to_row = |(index, partition, health): (i32, &PartitionMetadata, PartitionHealth)| PartitionRow {
        index,
        health,
        leader: partition.leader.map(BrokerId::get),
        replicas: partition.replicas.iter().map(|broker| replica_state(partition, *broker)).collect(),
        log: leader_log(&replicas, topic, index),
    };
    let rows: Vec<PartitionRow> = partitions.into_iter().map(to_row).collect();
    let view = PartitionsView {
        topic: TopicTabs::new(context, topic),
        health: TopicHealth::of(topic),
        partition_count: topic.partitions.len(),
        replication_factor: topic.partitions.first().map(|partition| partition.original_replicas().len()),
        totals: replicas.totals(topic),
        reasons: reasons(&rows),
        rows,
        pagination,
    };
    Ok(Page::new("topic.html", topic.name.as_str(), view))
}

fn replica_state(partition: &PartitionMetadata, broker: BrokerId) -> ReplicaState {
    let is_adding = partition.adding.contains(&broker);
    ReplicaState { broker: broker.get(), is_in_sync: partition.isr.contains(&broker), is_adding }
}

fn leader_log(replicas: &Replicas, topic: &TopicMetadata, index: i32) -> Option<LeaderLog> {
    let leader = replicas.leader(topic, index)?;
    let reason = leader.direct_replication_reason.as_deref().and_then(DirectReplicationReason::from_id);
    Some(LeaderLog {
        start: leader.log_start_offset,
        end: leader.high_watermark,
        local_bytes: leader.local_bytes,
        tiered_bytes: Some(leader.tiered_bytes).filter(|bytes| *bytes >= 0),
        direct_reason: leader.direct_replication_reason.clone(),
        is_fallback: reason.is_some_and(DirectReplicationReason::is_failure),
    })
}

fn reasons(rows: &[PartitionRow]) -> Vec<ReasonRow> {
    let occurs = |id: &str| rows.iter().flat_map(|row| &row.log).any(|log| log.direct_reason.as_deref() == Some(id));
    let reasons = DirectReplicationReason::ALL.into_iter().rev().filter(|reason| occurs(reason.id()));
    reasons.map(|it| ReasonRow { id: it.id(), description: it.description(), remedy: it.remedy() }).collect()
}

/// Returns the effective configs, overrides first. Defaults can differ between brokers, so a leader is asked first.
async fn configs(context: &PageContext, topic: &TopicMetadata) -> Result<Vec<ConfigRow>, PageError> {
    let resource = DescribeConfigsResource {
        resource_type: sakia_config::ResourceType::Topic.to_wire(),
        resource_name: topic.name.clone(),
        configuration_keys: None,
    };
    let request =
        DescribeConfigsRequest { resources: vec![resource], include_synonyms: false, include_documentation: true };
    let from_leader = match topic.partitions.iter().find_map(|partition| partition.leader) {
        Some(leader) => context.call_or_report(leader, &request).await,
        None => None,
    };
    let mut response = match from_leader {
        Some((_, response)) => response,
        None => context.call_any(&request).await?,
    };
    let result = response.results.pop().unwrap_or_default();
    PageError::check(result.error_code)?;
    let mut rows: Vec<ConfigRow> = result.configs.into_iter().map(config_row).collect();
    rows.sort_by(|a, b| (!a.is_override, &a.name).cmp(&(!b.is_override, &b.name)));
    Ok(rows)
}

fn config_row(config: DescribeConfigsResourceResult) -> ConfigRow {
    const SOURCES: [(ConfigSource, &str); 4] = [
        (ConfigSource::Topic, "Topic override"),
        (ConfigSource::DynamicBroker, "Broker override"),
        (ConfigSource::DynamicDefault, "Cluster default"),
        (ConfigSource::StaticBroker, "server.properties"),
    ];
    let source = SOURCES.into_iter().find(|(source, _)| source.to_wire() == config.config_source);
    ConfigRow {
        readable_value: config.value.as_deref().and_then(|value| readable_value(&config.name, value)),
        name: config.name,
        value: config.value,
        source: source.map_or("Default", |(_, label)| label),
        is_override: config.config_source == ConfigSource::Topic.to_wire(),
        documentation: config.documentation,
    }
}

/// Restates a large size or duration with a unit.
fn readable_value(name: &str, value: &str) -> Option<String> {
    let number = value.parse::<i64>().ok().filter(|number| *number >= 1024)?;
    match name.rsplit('.').next()? {
        _ if number == i64::MAX => Some("no limit".to_owned()),
        "bytes" => Some(format::bytes(number as f64)),
        "ms" => Some(format::duration_seconds(number as f64 / 1000.0)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_sizes_and_durations_are_restated() {
        assert_eq!(readable_value("segment.bytes", "1073741824").as_deref(), Some("1 GiB"));
        assert_eq!(readable_value("retention.ms", "7200000"), Some(format::duration_seconds(7200.0)));
        assert_eq!(readable_value("flush.ms", &i64::MAX.to_string()).as_deref(), Some("no limit"));
        for (name, value) in [("retention.ms", "-1"), ("flush.messages", "5000"), ("retention.bytes", "many")] {
            assert_eq!(readable_value(name, value), None);
        }
    }
}
