//! Queries partition leaders for the log start offset, high watermark and leader epoch history.
//!
//! Every request carries the current leader epoch, so a stale leader rejects it instead of returning outdated offsets
//! (R25).

use std::collections::BTreeMap;

use sakia_client::{BrokerAddress, Client, ClientError, Connector, check};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use sakia_remote::wal::assembler::CommittedRange;

use crate::error::BenchError;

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
    pub(super) fn connect_to_leader(&self) -> Result<Client, ClientError> {
        self.connector.connect(&self.leader)
    }
}

/// Describes all partitions of the topics, in the order of their keys.
pub(super) fn describe(client: &mut Client, topics: &[String]) -> Result<Vec<PartitionLog>, BenchError> {
    let mut logs = Vec::new();
    for topic in topics {
        logs.extend(describe_topic(client, topic)?);
    }
    logs.sort_by_key(|log| log.key);
    Ok(logs)
}

fn describe_topic(client: &mut Client, topic: &str) -> Result<Vec<PartitionLog>, BenchError> {
    let metadata = client.metadata(Some(&[topic.to_owned()]))?;
    let found = metadata.topics.first().ok_or_else(|| BenchError::new(format!("unknown topic {topic}")))?;
    check(found.error_code, topic, None)?;
    let mut clients: BTreeMap<i32, Client> = BTreeMap::new();
    let mut logs = Vec::new();
    for entry in &found.partitions {
        let partition_name = format!("{topic}-{}", entry.partition_index);
        let broker = metadata.brokers.iter().find(|broker| broker.node_id == entry.leader_id);
        let broker = broker.ok_or_else(|| BenchError::new(format!("{partition_name} has no leader")))?;
        let leader = BrokerAddress::of(broker)?;
        let client = match clients.remove(&entry.leader_id) {
            Some(client) => client,
            None => client.connect_to(&leader)?,
        };
        let client = clients.entry(entry.leader_id).or_insert(client);
        let query = PartitionQuery { topic, partition: entry.partition_index, leader_epoch: entry.leader_epoch };
        let partition = PartitionIndex::from_wire(entry.partition_index)
            .ok_or_else(|| BenchError::new(format!("{partition_name} has an invalid partition index")))?;
        let key = TopicIdPartition { topic_id: found.topic_id, partition };
        let (committed, connector) = (query.committed(client)?, client.connector().clone());
        logs.push(PartitionLog { topic: topic.to_owned(), key, leader, connector, committed });
    }
    Ok(logs)
}

/// Identifies a partition and its current leader epoch in offset requests.
#[derive(Clone, Copy)]
struct PartitionQuery<'a> {
    topic: &'a str,
    partition: i32,
    leader_epoch: i32,
}

impl PartitionQuery<'_> {
    fn committed(self, client: &mut Client) -> Result<CommittedRange, BenchError> {
        let start = self.offset(client, EARLIEST)?;
        let high_watermark = self.offset(client, LATEST)?;
        let mut epochs = Vec::new();
        let mut epoch = self.leader_epoch;
        while let Some((found, end)) = self.epoch_end_offset(client, epoch)? {
            epochs.push((found, end));
            epoch = found.get() - 1;
        }
        epochs.reverse();
        Ok(CommittedRange { start, high_watermark, epochs })
    }

    fn offset(self, client: &mut Client, timestamp: i64) -> Result<Offset, BenchError> {
        let partition = ListOffsetsPartition {
            partition_index: self.partition,
            current_leader_epoch: self.leader_epoch,
            timestamp,
        };
        let topics = vec![ListOffsetsTopic { name: self.topic.to_owned(), partitions: vec![partition] }];
        let request = ListOffsetsRequest { replica_id: CONSUMER_REPLICA_ID, topics, ..Default::default() };
        let response = client.call(&request)?;
        let entry = response.topics.first().and_then(|topic| topic.partitions.first());
        let entry = entry.ok_or_else(|| self.missing_offset_error())?;
        check(entry.error_code, self.topic, None)?;
        Offset::from_wire(entry.offset).ok_or_else(|| self.missing_offset_error())
    }

    /// Returns the latest leader epoch up to `epoch` that has records, with its end offset, or `None` if there is none.
    fn epoch_end_offset(self, client: &mut Client, epoch: i32) -> Result<Option<(LeaderEpoch, Offset)>, BenchError> {
        if epoch < 0 {
            return Ok(None);
        }
        let partition = OffsetForLeaderPartition {
            partition: self.partition,
            current_leader_epoch: self.leader_epoch,
            leader_epoch: epoch,
        };
        let topics = vec![OffsetForLeaderTopic { topic: self.topic.to_owned(), partitions: vec![partition] }];
        let response = client.call(&OffsetForLeaderEpochRequest { replica_id: CONSUMER_REPLICA_ID, topics })?;
        let entry = response.topics.first().and_then(|topic| topic.partitions.first());
        let entry = entry.ok_or_else(|| self.missing_offset_error())?;
        check(entry.error_code, self.topic, None)?;
        Ok(LeaderEpoch::from_wire(entry.leader_epoch).zip(Offset::from_wire(entry.end_offset)))
    }

    fn missing_offset_error(self) -> BenchError {
        BenchError::new(format!("the leader of {}-{} returned no offset for it", self.topic, self.partition))
    }
}
