//! Handles DescribeLogDirs, which returns the sizes of this broker's logs and of the file systems that hold them.
//! Clients send it to each broker separately.

use std::collections::{BTreeMap, BTreeSet};

use sakia_io::fs;
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};
use sakia_replica::placement::{Access, ShardId};
use sakia_replica::replica_manager::messages::{LogSize, ReplicaMessage};
use sakia_replica::shard::log_dir::LogDirState;
use tracing::warn;

use super::{ApiContext, ENTRY_BYTES};

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let requested = request.run_sized(move || body.topics.map(group_by_topic)).await;
    let log_dirs = context.replicas.log_dirs.all();
    let dir_count = log_dirs.len();
    let wants_no_logs = requested.as_ref().is_some_and(BTreeMap::is_empty);
    let sizes = if wants_no_logs { Vec::new() } else { collect_log_sizes(context, request).await };
    let topics_by_dir = request.run_sized(move || group_by_dir(sizes, requested.as_ref(), dir_count)).await;
    let mut results = Vec::new();
    for (log_dir, topics) in log_dirs.iter().zip(topics_by_dir) {
        let is_cordoned = !log_dir.has_failed() && context.replicas.metadata().is_log_dir_cordoned(&log_dir.path);
        results.push(DescribeLogDirsResult { is_cordoned, ..describe(log_dir, topics).await });
    }
    DescribeLogDirsResponse { results, ..DescribeLogDirsResponse::default() }
}

/// Returns the requested logs of each directory, in order.
fn group_by_dir(
    sizes: Vec<LogSize>,
    requested: Option<&RequestedPartitions>,
    dir_count: usize,
) -> Vec<Vec<DescribeLogDirsTopic>> {
    let mut topics_by_dir = vec![PartitionsByTopic::new(); dir_count];
    for LogSize { log_dir, topic, key, bytes, lag, is_future } in sizes {
        let partition_index = key.partition.get();
        let is_requested = |requested: &RequestedPartitions| {
            requested.get(&topic).is_some_and(|indexes| indexes.contains(&partition_index))
        };
        if requested.is_none_or(is_requested) {
            topics_by_dir[log_dir].entry(topic).or_default().push(DescribeLogDirsPartition {
                partition_index,
                partition_size: bytes_to_wire(bytes),
                offset_lag: lag,
                is_future_key: is_future,
            });
        }
    }
    let sorted = |(name, mut partitions): (String, Vec<DescribeLogDirsPartition>)| {
        partitions.sort_unstable_by_key(|entry| entry.partition_index);
        DescribeLogDirsTopic { name, partitions }
    };
    topics_by_dir.into_iter().map(|topics| topics.into_iter().map(sorted).collect()).collect()
}

type PartitionsByTopic = BTreeMap<String, Vec<DescribeLogDirsPartition>>;

/// Describes one directory. As in Kafka, a failed directory has an error and no partitions.
async fn describe(log_dir: &LogDirState, topics: Vec<DescribeLogDirsTopic>) -> DescribeLogDirsResult {
    let result = DescribeLogDirsResult { log_dir: log_dir.path.display().to_string(), ..Default::default() };
    if log_dir.has_failed() {
        return DescribeLogDirsResult { error_code: ErrorCode::KafkaStorageError.code(), ..result };
    }
    let space = match fs::disk_space(&log_dir.path).await {
        Ok(space) => space,
        Err(error) => {
            warn!(log_dir = result.log_dir, %error, "failed to get the size of the log directory's file system");
            return DescribeLogDirsResult { error_code: ErrorCode::UnknownServerError.code(), ..result };
        }
    };
    let total_bytes = bytes_to_wire(space.size_bytes());
    let usable_bytes = bytes_to_wire(space.usable_bytes);
    let reserved_bytes = bytes_to_wire(space.reserved_bytes);
    DescribeLogDirsResult { topics, total_bytes, usable_bytes, reserved_bytes, ..result }
}

fn bytes_to_wire(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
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

/// Collects the log sizes from all shards, and reserves their memory. A shard that has stopped contributes none.
pub(super) async fn collect_log_sizes(context: &ApiContext, request: &Request) -> Vec<LogSize> {
    let earlier = request.reserved_memory();
    request.reserve_memory(context.replicas.with_image(Image::partition_count) * ENTRY_BYTES).await;
    let mut receivers = Vec::new();
    let _route = context.replicas.placement.enter(Access::Read, |_| true).await;
    for shard in (0..context.replicas.placement.shard_count()).map(ShardId::new) {
        receivers.push(context.replicas.send_request(shard, |reply| ReplicaMessage::LogSizes { reply }).await);
    }
    let mut sizes = Vec::new();
    for receiver in receivers {
        sizes.extend(receiver.await.unwrap_or_default());
    }
    request.shrink_memory(earlier + sizes.len() * ENTRY_BYTES);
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
