//! Requests to the replica manager of a shard.
//!
//! A request carries a oneshot sender for its response. A response therefore never needs mailbox capacity, and two
//! shards cannot deadlock on each other's mailboxes.

use std::time::Duration;

use sakia_io::Reply;
use sakia_log::AtLeastOne;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, PartitionKey};

use crate::partition::messages::{
    Acks, ConsumerReadResult, ConsumerReader, LogAnswer, PartitionRead, Produced, Question, Refusal, ReplicaReadResult,
    ReplicaReader, Replicated, Waiting,
};

/// A request to the replica manager of the shard that owns the partitions concerned.
pub enum ReplicaMessage {
    /// Appends batches to leader partitions.
    Produce(ProduceOrder),
    /// Reads for a consumer.
    ConsumerFetch(ConsumerFetchRequest),
    /// Reads for a follower.
    ReplicaFetch(ReplicaFetchRequest),
    /// Looks up an offset or the end of a leader epoch.
    Ask { key: PartitionKey, current_leader_epoch: Option<LeaderEpoch>, question: Question, reply: Reply<LogAnswer> },
    /// Passes the contents of a leader's fetch response to follower partitions.
    Replicated(Vec<Replicated>),
    /// Waits until this shard no longer uses the partition's directory, so that another shard can open a log in it.
    Release { key: PartitionKey, reply: Reply<()> },
    /// Returns this shard's entries for the checkpoint files.
    Checkpoint { reply: Reply<ShardCheckpoint> },
    /// Returns the sizes of this shard's logs.
    LogSizes { reply: Reply<Vec<LogSize>> },
    /// Advances the log start offset of a leader partition to `before`, or to the high watermark if `None`. Responds with
    /// the low watermark once all live replicas have reached it.
    DeleteRecords { key: PartitionKey, before: Option<Offset>, limit: Duration, reply: Reply<Result<Offset, Refusal>> },
}

/// Batches of one produce request for one owner shard. The receiver reads the bytes and drops them.
pub struct ProduceOrder {
    /// The batches, in request order.
    pub batches: Vec<ProduceBatch>,
    /// Their rule.
    pub acks: Acks,
    /// How long acks=all may take.
    pub timeout: Duration,
    /// One result per batch, in order; with `Acks::None` too, so that an error can close the connection.
    pub reply: Reply<Vec<ProduceResult>>,
}

/// One checked batch and where it goes.
pub struct ProduceBatch {
    /// Its row in the request.
    pub row: usize,
    /// Its partition.
    pub key: PartitionKey,
    /// Its bytes.
    pub batch: CheckedBatch,
}

/// What became of one batch.
pub struct ProduceResult {
    /// Its row in the request.
    pub row: usize,
    /// Where it stands, or why it was refused.
    pub outcome: Result<Produced, Refusal>,
}

/// The reads of one consumer fetch that belong to one shard.
pub struct ConsumerFetchRequest {
    /// The reads, in request order.
    pub reads: Vec<PartitionRead>,
    /// The limit on the records of all reads together.
    pub bytes_max: usize,
    /// Whether the first batch is returned even if it exceeds the limits (KIP-74).
    pub at_least_one: AtLeastOne,
    pub consumer: ConsumerReader,
    /// Woken when one of the partitions changes, or `None` if the fetch will not wait.
    pub waiter: Option<Waiting>,
    /// Receives one result per read, in order.
    pub reply: Reply<Vec<ConsumerReadResult>>,
}

/// The reads of one replica fetch that belong to one shard.
pub struct ReplicaFetchRequest {
    /// The reads, in request order.
    pub reads: Vec<PartitionRead>,
    /// The limit on the records of all reads together. The first batch may exceed it.
    pub bytes_max: usize,
    pub replica: ReplicaReader,
    /// Woken when one of the partitions changes, or `None` if the fetch will not wait.
    pub waiter: Option<Waiting>,
    /// Receives one result per read, in order.
    pub reply: Reply<Vec<ReplicaReadResult>>,
}

/// What the checkpoint files are to hold of one shard.
#[derive(Clone, Default, Debug)]
pub struct ShardCheckpoint {
    /// Its open logs.
    pub rows: Vec<CheckpointRow>,
    /// Every log that the metadata wants here was opened. Until then what the files held at the start stays for the others.
    pub is_complete: bool,
}

/// One partition's row in the checkpoint files.
#[derive(Clone, Debug)]
pub struct CheckpointRow {
    /// Name of its topic.
    pub topic: String,
    /// Its number.
    pub partition: PartitionIndex,
    /// Everything below survives a power loss.
    pub recovery_point: Offset,
    /// First offset of the log.
    pub log_start: Offset,
    /// What is committed.
    pub high_watermark: Offset,
}

/// One log on the disk.
#[derive(Clone, Debug)]
pub struct LogSize {
    /// Name of its topic.
    pub topic: String,
    /// Its number.
    pub partition: PartitionIndex,
    /// Bytes of its segments.
    pub bytes: u64,
    /// Committed records that it lacks.
    pub lag: i64,
}
