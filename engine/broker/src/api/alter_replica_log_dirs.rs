//! Handles AlterReplicaLogDirs, which moves this broker's replicas between its log directories (KIP-113). The response
//! does not wait for the moves. DescribeLogDirs shows their progress.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use sakia_controller::apply::check_topic_name;
use sakia_io::maybe_yield;
use sakia_log::log_dir::PartitionDir;
use sakia_metadata::Image;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};

use super::ApiContext;
use super::describe_log_dirs::collect_log_sizes;

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: AlterReplicaLogDirsRequest,
) -> AlterReplicaLogDirsResponse {
    // As in Kafka, the last directory that is requested for a partition applies.
    let mut requested: BTreeMap<String, BTreeMap<i32, Result<usize, ErrorCode>>> = BTreeMap::new();
    for dir in body.dirs {
        maybe_yield().await;
        let destination = find_destination(context, &dir.path);
        for topic in dir.topics {
            maybe_yield().await;
            let destinations = requested.entry(topic.name).or_default();
            for index in topic.partitions {
                maybe_yield().await;
                destinations.insert(index, destination);
            }
        }
    }
    let logs = collect_log_sizes(context, request).await;
    let open: BTreeSet<TopicIdPartition> = request.run_sized(|| logs.into_iter().map(|log| log.key).collect()).await;
    let mut results = Vec::new();
    for (topic_name, destinations) in requested {
        maybe_yield().await;
        let mut partitions = Vec::with_capacity(destinations.len());
        for (partition_index, destination) in destinations {
            maybe_yield().await;
            let result = destination.and_then(|to| {
                context.replicas.with_image(|image| alter(context, image, &open, &topic_name, partition_index, to))
            });
            let error_code = result.err().unwrap_or(ErrorCode::None).code();
            partitions.push(AlterReplicaLogDirPartitionResult { partition_index, error_code });
        }
        if !partitions.is_empty() {
            results.push(AlterReplicaLogDirTopicResult { topic_name, partitions });
        }
    }
    AlterReplicaLogDirsResponse { throttle_time_ms: 0, results }
}

/// Returns the position in `log.dirs` of a directory that can receive replicas.
fn find_destination(context: &ApiContext, path: &str) -> Result<usize, ErrorCode> {
    let dirs = context.replicas.log_dirs.all();
    let metadata = context.replicas.metadata();
    let index = dirs.iter().position(|dir| dir.path == Path::new(path)).ok_or(ErrorCode::LogDirNotFound)?;
    if dirs[index].has_failed() {
        Err(ErrorCode::KafkaStorageError)
    } else if metadata.is_log_dir_cordoned(&dirs[index].path) {
        Err(ErrorCode::InvalidReplicaAssignment)
    } else {
        Ok(index)
    }
}

/// Requests the move of an open replica. For any other partition, records where its log is to be created.
fn alter(
    context: &ApiContext,
    image: &Image,
    open: &BTreeSet<TopicIdPartition>,
    topic: &str,
    partition: i32,
    to: usize,
) -> Result<(), ErrorCode> {
    let partition = PartitionIndex::from_wire(partition).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let key = image.topic_named(topic).map(|topic| TopicIdPartition { topic_id: topic.id, partition });
    let moves = &context.replicas.log_dirs.moves;
    if let Some(key) = key.filter(|key| open.contains(key)) {
        moves.request(key, to);
        return Ok(());
    }
    let record = key.and_then(|key| image.partition(&key));
    if record.is_some_and(|record| record.offline_replicas.contains(&context.config.node_id)) {
        return Err(ErrorCode::KafkaStorageError);
    }
    if check_topic_name(topic).is_ok() {
        moves.prefer(PartitionDir { topic: topic.to_owned(), partition }, to);
    }
    Err(if record.is_some() { ErrorCode::ReplicaNotAvailable } else { ErrorCode::UnknownTopicOrPartition })
}
