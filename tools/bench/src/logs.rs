//! Queries partition leaders for the log start offset, high watermark and leader epoch history.
//!
//! Every request carries the current leader epoch, so a stale leader rejects it instead of returning outdated offsets
//! (R25).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use sakia_bench::failure::Failure;
use sakia_bench::wire::{Client, address_of};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, PartitionKey};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use sakia_remote::wal::assembler::Committed;

/// How long to retry `NOT_LEADER_OR_FOLLOWER`. A broker opens the logs of a new topic only after the metadata names it
/// as leader.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The `replica_id` that identifies a consumer.
const CONSUMER: i32 = -1;

/// A partition, its leader's address and its committed offset range.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub(crate) topic: String,
    pub(crate) key: PartitionKey,
    pub(crate) leader: SocketAddr,
    pub(crate) committed: Committed,
}

/// Describes all partitions of a topic, in partition order.
pub(crate) fn of(client: &mut Client, topic: &str) -> Result<Vec<Log>, Failure> {
    let metadata = client.metadata_of(topic)?;
    let found = metadata.topics.first().ok_or_else(|| Failure::new(format!("unknown topic {topic}")))?;
    check(found.error_code, topic)?;
    let mut clients: BTreeMap<i32, Client> = BTreeMap::new();
    let mut logs = Vec::new();
    for row in &found.partitions {
        let place = format!("{topic}-{}", row.partition_index);
        let broker = metadata.brokers.iter().find(|broker| broker.node_id == row.leader_id);
        let broker = broker.ok_or_else(|| Failure::new(format!("{place} has no leader")))?;
        let leader = address_of(&broker.host, broker.port)?;
        let client = match clients.remove(&row.leader_id) {
            Some(client) => client,
            None => Client::connect(leader)?,
        };
        let client = clients.entry(row.leader_id).or_insert(client);
        let asked = Asked { topic, partition: row.partition_index, leader_epoch: row.leader_epoch };
        let partition = PartitionIndex::from_wire(row.partition_index)
            .ok_or_else(|| Failure::new(format!("{place} has an invalid partition index")))?;
        let key = PartitionKey { topic_id: found.topic_id, partition };
        logs.push(Log { topic: topic.to_owned(), key, leader, committed: asked.committed(client)? });
    }
    logs.sort_by_key(|log| log.key);
    Ok(logs)
}

/// Identifies a partition and its current leader epoch in offset requests.
#[derive(Clone, Copy)]
struct Asked<'a> {
    topic: &'a str,
    partition: i32,
    leader_epoch: i32,
}

impl Asked<'_> {
    fn committed(self, client: &mut Client) -> Result<Committed, Failure> {
        let start = self.offset(client, EARLIEST)?;
        let high_watermark = self.offset(client, LATEST)?;
        let mut epochs = Vec::new();
        let mut epoch = self.leader_epoch;
        while let Some((found, end)) = self.end_of(client, epoch)? {
            epochs.push((found, end));
            epoch = found.get() - 1;
        }
        epochs.reverse();
        Ok(Committed { start, high_watermark, epochs })
    }

    fn offset(self, client: &mut Client, timestamp: i64) -> Result<Offset, Failure> {
        let partition = ListOffsetsPartition {
            partition_index: self.partition,
            current_leader_epoch: self.leader_epoch,
            timestamp,
        };
        let topics = vec![ListOffsetsTopic { name: self.topic.to_owned(), partitions: vec![partition] }];
        let request = ListOffsetsRequest { replica_id: CONSUMER, topics, ..Default::default() };
        let deadline = Instant::now() + BEGINS_WITHIN;
        loop {
            let answer = client.ask(&request)?;
            let row = answer.topics.first().and_then(|topic| topic.partitions.first());
            let row = row.ok_or_else(|| self.silent())?;
            let begins = ErrorCode::from_wire(row.error_code) == ErrorCode::NotLeaderOrFollower;
            if !begins || Instant::now() > deadline {
                check(row.error_code, self.topic)?;
                return Offset::from_wire(row.offset).ok_or_else(|| self.silent());
            }
            thread::sleep(LOOK_EVERY);
        }
    }

    /// Returns the latest leader epoch up to `epoch` that has records, with its end offset, or `None` if there is none.
    fn end_of(self, client: &mut Client, epoch: i32) -> Result<Option<(LeaderEpoch, Offset)>, Failure> {
        if epoch < 0 {
            return Ok(None);
        }
        let partition = OffsetForLeaderPartition {
            partition: self.partition,
            current_leader_epoch: self.leader_epoch,
            leader_epoch: epoch,
        };
        let topics = vec![OffsetForLeaderTopic { topic: self.topic.to_owned(), partitions: vec![partition] }];
        let answer = client.ask(&OffsetForLeaderEpochRequest { replica_id: CONSUMER, topics })?;
        let row = answer.topics.first().and_then(|topic| topic.partitions.first());
        let row = row.ok_or_else(|| self.silent())?;
        check(row.error_code, self.topic)?;
        Ok(LeaderEpoch::from_wire(row.leader_epoch).zip(Offset::from_wire(row.end_offset)))
    }

    fn silent(self) -> Failure {
        Failure::new(format!("the leader of {}-{} returned no offset for it", self.topic, self.partition))
    }
}

fn check(code: i16, topic: &str) -> Result<(), Failure> {
    let error = ErrorCode::from_wire(code);
    if error.is_none() { Ok(()) } else { Err(Failure::of(topic, error)) }
}
