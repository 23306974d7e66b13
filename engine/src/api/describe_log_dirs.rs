//! Handles DescribeLogDirs, which returns the sizes of this broker's logs. Clients send it to each broker separately.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use sakia_io::oneshot;
use sakia_network::connection::{Request, Response};
use sakia_protocol::messages::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};

use super::{ApiContext, decode, respond};
use crate::placement::ShardId;
use crate::replica_manager::messages::{LogSize, ReplicaMessage};

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DescribeLogDirsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let requested = body.topics.map(group_by_topic);
    let mut topics: BTreeMap<String, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for LogSize { topic, partition, bytes, lag } in collect_log_sizes(&context).await {
        let partition_index = partition.get();
        let is_requested = |requested: &RequestedPartitions| {
            requested.get(&topic).is_some_and(|indexes| indexes.contains(&partition_index))
        };
        if requested.as_ref().is_none_or(is_requested) {
            topics.entry(topic).or_default().push(DescribeLogDirsPartition {
                partition_index,
                partition_size: i64::try_from(bytes).unwrap_or(i64::MAX),
                offset_lag: lag,
                is_future_key: false,
            });
        }
    }
    let topics = topics.into_iter().map(|(name, mut partitions)| {
        partitions.sort_unstable_by_key(|entry| entry.partition_index);
        DescribeLogDirsTopic { name, partitions }
    });
    let log_dir = DescribeLogDirsResult {
        log_dir: context.config.log_dir.display().to_string(),
        topics: topics.collect(),
        ..DescribeLogDirsResult::default()
    };
    respond(&request, &DescribeLogDirsResponse { results: vec![log_dir], ..DescribeLogDirsResponse::default() })
}

/// The requested partitions, grouped by topic so that a long topic name is not copied for each partition.
type RequestedPartitions = BTreeMap<String, BTreeSet<i32>>;

fn group_by_topic(topics: Vec<DescribableLogDirTopic>) -> RequestedPartitions {
    let mut requested = RequestedPartitions::new();
    for topic in topics {
        requested.entry(topic.topic).or_default().extend(topic.partitions);
    }
    requested
}

/// Collects the log sizes from all shards. A shard that has stopped contributes none.
async fn collect_log_sizes(context: &ApiContext) -> Vec<LogSize> {
    let mut receivers = Vec::new();
    for index in 0..context.replicas.placement.shard_count() {
        let (reply, receiver) = oneshot();
        if context.replicas.deliver(ShardId::new(index), ReplicaMessage::LogSizes { reply }).await {
            receivers.push(receiver);
        }
    }
    let mut sizes = Vec::new();
    for receiver in receivers {
        sizes.extend(receiver.await.unwrap_or_default());
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_name_is_stored_once_for_all_its_partitions() {
        let topic = |partitions| DescribableLogDirTopic { topic: "x".repeat(32_000), partitions };
        let requested = group_by_topic(vec![topic((0..100).collect()), topic(vec![7, 100])]);
        assert_eq!(requested.into_values().map(|indexes| indexes.len()).collect::<Vec<_>>(), [101]);
    }
}
