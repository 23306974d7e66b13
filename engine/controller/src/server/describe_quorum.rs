//! Handles DescribeQuorum, which reports the Raft leader and the progress of each replica for `kafka-metadata-quorum`.

use std::collections::BTreeMap;

use sakia_io::{Instant, now, wall_clock_ms};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, MetadataIndex, Uuid};
use sakia_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, PartitionData, PartitionResult, ReplicaState,
    TopicData, TopicResult,
};

use super::ApiError;
use crate::{CommandError, Controller, ControllerState, Endpoint, ProposeError};

/// Kafka's topic name for the metadata log, whose only partition is 0.
pub(super) const METADATA_TOPIC: &str = "__cluster_metadata";

const UNKNOWN: i64 = -1;

pub(super) async fn handle(
    controller: &Controller,
    body: &DescribeQuorumRequest,
) -> Result<DescribeQuorumResponse, ApiError> {
    controller.ensure_active().await?;
    // Kafka's tool expects the leader among the voters, which it is not while it steps down after its removal.
    if !controller.is_voter() {
        return Err(ProposeError::NotActive { leader: None }.into());
    }
    let is_known = is_metadata_log(&body.topics);
    let describe = |partition: &PartitionData| {
        if is_known {
            return describe_metadata_log(controller);
        }
        PartitionResult {
            partition_index: partition.partition_index,
            error_code: ErrorCode::UnknownTopicOrPartition.code(),
            error_message: Some(CommandError::UnknownPartition.to_string()),
            ..PartitionResult::default()
        }
    };
    let topics = body.topics.iter().map(|topic| TopicResult {
        topic_name: topic.topic_name.clone(),
        partitions: topic.partitions.iter().map(describe).collect(),
    });
    let node = |(id, Endpoint { listener: name, host, port }): (BrokerId, Endpoint)| Node {
        node_id: id.get(),
        listeners: vec![Listener { name, host, port }],
    };
    let nodes = if is_known { controller_endpoints(controller).into_iter().map(node).collect() } else { Vec::new() };
    Ok(DescribeQuorumResponse { error_code: 0, error_message: Some(String::new()), topics: topics.collect(), nodes })
}

fn describe_metadata_log(controller: &Controller) -> PartitionResult {
    let leadership = controller.leadership();
    let image = controller.image();
    let controllers = controller.controllers();
    let now_ms = wall_clock_ms();
    let now = now();
    let timestamp = |at: Option<Instant>| {
        at.and_then(|at| i64::try_from((now.max(at) - at).as_millis()).ok()).map_or(UNKNOWN, |age_ms| now_ms - age_ms)
    };
    let replica_state = |it: &ControllerState| ReplicaState {
        replica_id: it.id.get(),
        replica_directory_id: it.directory_id.unwrap_or(Uuid::ZERO),
        log_end_offset: it.last_index.map_or(UNKNOWN, end_offset),
        last_fetch_timestamp: timestamp(it.last_contact),
        last_caught_up_timestamp: timestamp(it.last_caught_up),
    };
    // A node with both roles is listed once, as a controller. A broker that has stopped is not listed.
    let brokers = controller.followers().into_iter().filter_map(|(id, progress)| {
        let broker = image.brokers.get(&id).filter(|broker| progress.is_some() || !broker.is_fenced())?;
        let (last, seen) = progress.unzip();
        controllers.iter().all(|it| it.id != id).then(|| ReplicaState {
            replica_id: id.get(),
            replica_directory_id: broker.log_dirs.first().copied().unwrap_or(Uuid::ZERO),
            log_end_offset: last.map_or(UNKNOWN, end_offset),
            last_fetch_timestamp: timestamp(seen),
            last_caught_up_timestamp: if last >= Some(image.index) { timestamp(seen) } else { UNKNOWN },
        })
    });
    PartitionResult {
        error_message: Some(String::new()),
        leader_id: BrokerId::to_wire(leadership.leader),
        leader_epoch: i32::try_from(leadership.term).unwrap_or(i32::MAX),
        high_watermark: end_offset(image.index),
        current_voters: controllers.iter().filter(|it| it.is_voter).map(replica_state).collect(),
        observers: controllers.iter().filter(|it| !it.is_voter).map(replica_state).chain(brokers).collect(),
        ..PartitionResult::default()
    }
}

/// Returns the endpoint of each voter and observer. A member takes precedence over an applicant with its ID.
pub(super) fn controller_endpoints(controller: &Controller) -> BTreeMap<BrokerId, Endpoint> {
    controller.controllers().into_iter().rev().filter_map(|it| Some((it.id, it.endpoint?))).collect()
}

/// Returns whether the request names exactly the metadata log's partition, as Kafka requires. Repeating it would
/// multiply the size of the response, because each entry lists every broker.
fn is_metadata_log(topics: &[TopicData]) -> bool {
    let [topic] = topics else { return false };
    topic.topic_name == METADATA_TOPIC && topic.partitions == [PartitionData { partition_index: 0 }]
}

/// Converts the index of the last entry to Kafka's exclusive end offset.
fn end_offset(index: MetadataIndex) -> i64 {
    index.get() + 1
}
