//! Computes a consumer group's lag from its committed offsets, the log end offsets and its assignment.

use std::collections::{BTreeMap, BTreeSet};

use sakia_client::{BrokerAddress, Client, GroupDescription};
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use serde_json::{Value, json};

use crate::error::CliError;
use crate::output::{or_none, row, table};

/// A topic name and a partition index.
type TopicPartition = (String, i32);

/// A partition that the group has committed an offset for or is assigned to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartitionLag {
    topic: String,
    partition: i32,
    /// The committed offset, if there is one.
    current: Option<i64>,
    /// The log end offset, or `None` if the partition no longer exists or has no leader.
    end: Option<i64>,
    member: Option<String>,
}

impl PartitionLag {
    /// Returns the number of records after the committed offset. The offsets are fetched separately, so a negative
    /// difference is clamped to zero.
    fn lag(&self) -> Option<i64> {
        Some((self.end? - self.current?).max(0))
    }
}

/// Fetches the committed offsets and log end offsets for a described group.
pub(crate) fn fetch(group: &GroupDescription, coordinator: &mut Client) -> Result<Vec<PartitionLag>, CliError> {
    let committed = coordinator.committed_offsets(&group.group_id)?;
    let assignees = assignees(group);
    let partitions: BTreeSet<&TopicPartition> = committed.keys().chain(assignees.keys()).collect();
    let end_offsets = end_offsets(&partitions, coordinator)?;
    let lag = |topic_partition: &&TopicPartition| PartitionLag {
        topic: topic_partition.0.clone(),
        partition: topic_partition.1,
        current: committed.get(*topic_partition).copied(),
        end: end_offsets.get(*topic_partition).copied(),
        member: assignees.get(*topic_partition).cloned(),
    };
    Ok(partitions.iter().map(lag).collect())
}

/// Returns the member that each partition is assigned to.
fn assignees(group: &GroupDescription) -> BTreeMap<TopicPartition, String> {
    let members = group.members.iter();
    members
        .flat_map(|member| member.partitions.iter().map(|partition| (partition.clone(), member.member_id.clone())))
        .collect()
}

/// Fetches the log end offset of each partition from its leader.
fn end_offsets(
    partitions: &BTreeSet<&TopicPartition>,
    client: &mut Client,
) -> Result<BTreeMap<TopicPartition, i64>, CliError> {
    let names: BTreeSet<&String> = partitions.iter().map(|topic_partition| &topic_partition.0).collect();
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }
    let names: Vec<String> = names.into_iter().cloned().collect();
    let metadata = client.metadata(Some(&names))?;
    let mut by_leader: BTreeMap<i32, BTreeMap<String, Vec<ListOffsetsPartition>>> = BTreeMap::new();
    for topic in &metadata.topics {
        let name = topic.name.clone().unwrap_or_default();
        for partition in topic.partitions.iter().filter(|partition| partition.leader_id >= 0) {
            let topic_partition = (name.clone(), partition.partition_index);
            if partitions.contains(&topic_partition) {
                let query = ListOffsetsPartition {
                    partition_index: partition.partition_index,
                    current_leader_epoch: -1,
                    timestamp: LATEST,
                };
                by_leader.entry(partition.leader_id).or_default().entry(name.clone()).or_default().push(query);
            }
        }
    }
    let mut end_offsets = BTreeMap::new();
    for (leader, topics) in by_leader {
        let Some(broker) = metadata.brokers.iter().find(|broker| broker.node_id == leader) else { continue };
        let topics = topics.into_iter().map(|(name, partitions)| ListOffsetsTopic { name, partitions }).collect();
        let request = ListOffsetsRequest { replica_id: -1, topics, timeout_ms: 10_000, ..Default::default() };
        let response = client.connect_to(&BrokerAddress::of(broker)?)?.call(&request)?;
        for topic in response.topics {
            // If the leader has just changed, omit its partitions instead of failing the whole command.
            for row in topic.partitions.iter().filter(|row| row.error_code == 0 && row.offset >= 0) {
                end_offsets.insert((topic.name.clone(), row.partition_index), row.offset);
            }
        }
    }
    Ok(end_offsets)
}

pub(crate) fn to_json(lags: &[PartitionLag]) -> Vec<Value> {
    let value = |row: &PartitionLag| {
        json!({
            "topic": row.topic,
            "partition": row.partition,
            "current_offset": row.current,
            "log_end_offset": row.end,
            "lag": row.lag(),
            "member": row.member,
        })
    };
    lags.iter().map(value).collect()
}

pub(crate) fn to_text(lags: &[PartitionLag]) -> String {
    if lags.is_empty() {
        return "the group has no committed offsets and no assignment\n".to_owned();
    }
    let mut rows = vec![row([&"topic", &"partition", &"current offset", &"log end offset", &"lag", &"member"])];
    rows.extend(lags.iter().map(|lag| {
        let member = or_none(lag.member.as_deref());
        row([&lag.topic, &lag.partition, &or_none(lag.current), &or_none(lag.end), &or_none(lag.lag()), &member])
    }));
    table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_unknown_if_either_offset_is_unknown() {
        let row = |current, end| PartitionLag { topic: "t".to_owned(), partition: 0, current, end, member: None };
        assert_eq!(row(Some(3), Some(10)).lag(), Some(7));
        assert_eq!(row(Some(10), Some(9)).lag(), Some(0));
        assert_eq!((row(None, Some(9)).lag(), row(Some(1), None).lag()), (None, None));
        let text = to_text(&[row(Some(3), Some(10)), row(None, Some(9))]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].split_whitespace().eq(["t", "0", "3", "10", "7", "–"]), "{text}");
        assert!(lines[2].split_whitespace().eq(["t", "0", "–", "9", "–", "–"]), "{text}");
    }
}
