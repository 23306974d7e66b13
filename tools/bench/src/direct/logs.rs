//! Queries partition leaders for the log start offset, high watermark and leader epoch history.
//!
//! Every request carries the current leader epoch, so a stale leader rejects it instead of returning outdated offsets
//! (R25).

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_client::{
    Bootstrap, BrokerAddress, Client, ClientError, ClusterClient, Connector, Leader, PartitionResponses,
    TopicPartition, check, partition_name,
};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::list_offsets::ListOffsetsRequest;
use sakia_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use sakia_remote::wal::assembler::CommittedRange;

/// The `replica_id` that identifies a consumer.
const CONSUMER_REPLICA_ID: i32 = -1;

/// A partition, its leader's address and its committed offset range.
#[derive(Clone, Debug)]
pub(super) struct PartitionLog {
    pub(super) topic: String,
    pub(super) key: TopicIdPartition,
    leader: BrokerAddress,
    connector: Connector,
    pub(super) committed: CommittedRange,
}

impl PartitionLog {
    pub(super) fn name(&self) -> String {
        format!("{}-{}", self.topic, self.key.partition)
    }

    pub(super) fn connect_to_leader(&self) -> Result<Client, ClientError> {
        self.connector.connect(&self.leader)
    }
}

/// Describes all partitions of the topics, in the order of their keys.
pub(super) fn describe(bootstrap: &Bootstrap, topics: &[String]) -> Result<Vec<PartitionLog>, ClientError> {
    let mut cluster = ClusterClient::connect(bootstrap, Duration::ZERO)?;
    let mut leaders = BTreeMap::new();
    for partition in cluster.partitions(topics)? {
        let leader = cluster.leader(&partition)?.clone();
        leaders.insert(partition, leader);
    }
    let results = cluster.on_leaders(&leaders, |client, leaders| {
        let mut responses = PartitionResponses::new();
        for &(partition, leader) in leaders {
            responses.insert(partition.clone(), Ok(PartitionQuery { partition, leader }.describe(client)?));
        }
        Ok(responses)
    });
    let mut logs: Vec<_> = results.complete()?.into_values().collect();
    logs.sort_by_key(|log| log.key);
    Ok(logs)
}

#[derive(Clone, Copy)]
struct PartitionQuery<'a> {
    partition: &'a TopicPartition,
    leader: &'a Leader,
}

impl PartitionQuery<'_> {
    fn describe(self, client: &mut Client) -> Result<PartitionLog, ClientError> {
        let (topic, index) = self.partition;
        let partition = PartitionIndex::from_wire(*index).ok_or_else(|| self.missing_offset_error())?;
        let start = self.offset(client, EARLIEST)?;
        let high_watermark = self.offset(client, LATEST)?;
        let mut epochs = Vec::new();
        let mut epoch = self.leader.epoch;
        while let Some((found, end)) = self.epoch_end_offset(client, epoch)? {
            epochs.push((found, end));
            epoch = found.get() - 1;
        }
        epochs.reverse();
        Ok(PartitionLog {
            topic: topic.clone(),
            key: TopicIdPartition { topic_id: self.leader.topic_id, partition },
            leader: self.leader.address.clone(),
            connector: client.connector().clone(),
            committed: CommittedRange { start, high_watermark, epochs },
        })
    }

    fn offset(self, client: &mut Client, timestamp: i64) -> Result<Offset, ClientError> {
        let (topic, index) = self.partition;
        let response = client.call(&ListOffsetsRequest::for_partition(topic, *index, self.leader.epoch, timestamp))?;
        let entry = response.into_partition().ok_or_else(|| self.missing_offset_error())?;
        check(entry.error_code, topic, None)?;
        Offset::from_wire(entry.offset).ok_or_else(|| self.missing_offset_error())
    }

    /// Returns the latest leader epoch up to `epoch` that has records, with its end offset, or `None` if there is none.
    fn epoch_end_offset(self, client: &mut Client, epoch: i32) -> Result<Option<(LeaderEpoch, Offset)>, ClientError> {
        if epoch < 0 {
            return Ok(None);
        }
        let (topic, index) = self.partition;
        let partition = OffsetForLeaderPartition {
            partition: *index,
            current_leader_epoch: self.leader.epoch,
            leader_epoch: epoch,
        };
        let topics = vec![OffsetForLeaderTopic { topic: topic.clone(), partitions: vec![partition] }];
        let response = client.call(&OffsetForLeaderEpochRequest { replica_id: CONSUMER_REPLICA_ID, topics })?;
        let entry = response.topics.first().and_then(|topic| topic.partitions.first());
        let entry = entry.ok_or_else(|| self.missing_offset_error())?;
        check(entry.error_code, topic, None)?;
        Ok(LeaderEpoch::from_wire(entry.leader_epoch).zip(Offset::from_wire(entry.end_offset)))
    }

    fn missing_offset_error(self) -> ClientError {
        let name = partition_name(self.partition);
        ClientError::InvalidResponse(format!("the leader of {name} returned no offset for it"))
    }
}
