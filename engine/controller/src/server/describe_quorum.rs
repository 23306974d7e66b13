//! Handles DescribeQuorum, which reports the Raft leader and the progress of each replica for `kafka-metadata-quorum`.

use sakia_io::wall_clock_ms;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, MetadataIndex, Uuid};
use sakia_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, PartitionData, PartitionResult, ReplicaState,
    TopicData, TopicResult,
};

use super::ControllerApi;
use crate::CommandError;

/// Kafka's topic name for the metadata log, whose only partition is 0.
pub(super) const METADATA_TOPIC: &str = "__cluster_metadata";

const UNKNOWN: i64 = -1;

impl ControllerApi {
    pub(super) async fn describe_quorum(&self, body: DescribeQuorumRequest) -> DescribeQuorumResponse {
        if let Err(error) = self.wait_until_active().await {
            let (error_code, error_message) = (error.code(), Some(error.to_string()));
            return DescribeQuorumResponse { error_code, error_message, ..DescribeQuorumResponse::default() };
        }
        let is_known = is_metadata_log(&body.topics);
        let topics = body.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| match is_known {
                true => self.quorum(),
                false => PartitionResult {
                    partition_index: partition.partition_index,
                    error_code: ErrorCode::UnknownTopicOrPartition.code(),
                    error_message: Some(CommandError::UnknownPartition.to_string()),
                    ..PartitionResult::default()
                },
            });
            TopicResult { partitions: partitions.collect(), topic_name: topic.topic_name }
        });
        let nodes = if is_known { self.nodes() } else { Vec::new() };
        DescribeQuorumResponse { error_code: 0, error_message: Some(String::new()), topics: topics.collect(), nodes }
    }

    fn quorum(&self) -> PartitionResult {
        let leadership = self.controller.leadership();
        let committed = self.controller.commit_index();
        let state = |(node, last): (BrokerId, Option<MetadataIndex>)| ReplicaState {
            replica_id: node.get(),
            replica_directory_id: Uuid::ZERO,
            log_end_offset: last.map_or(UNKNOWN, end_offset),
            last_fetch_timestamp: if leadership.leader == Some(node) { wall_clock_ms() } else { UNKNOWN },
            last_caught_up_timestamp: if last >= Some(committed) { wall_clock_ms() } else { UNKNOWN },
        };
        PartitionResult {
            error_message: Some(String::new()),
            leader_id: BrokerId::to_wire(leadership.leader),
            leader_epoch: i32::try_from(leadership.term).unwrap_or(i32::MAX),
            high_watermark: end_offset(committed),
            current_voters: self.controller.voters().into_iter().map(state).collect(),
            observers: self.controller.followers().into_iter().map(state).collect(),
            ..PartitionResult::default()
        }
    }

    fn nodes(&self) -> Vec<Node> {
        let name = self.config.controller_listeners.first().map_or_else(String::new, |listener| listener.name.clone());
        let node = |voter: &sakia_config::Voter| Node {
            node_id: voter.id.get(),
            listeners: vec![Listener { name: name.clone(), host: voter.host.clone(), port: voter.port }],
        };
        self.config.voters.iter().map(node).collect()
    }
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
