//! Requests to the replica manager of a shard.
//!
//! A request carries a oneshot sender for its response. A response therefore never needs mailbox capacity, and two
//! shards cannot deadlock on each other's mailboxes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{OneshotSender, TaskPriority, spawn};
use sakia_log::producers::ProducerState;
use sakia_log::{AppendOrigin, AtLeastOne, EvictableSegment};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchProducer, CheckedBatch};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, TopicIdPartition};
use sakia_protocol::messages::describe_lag::OffsetLag;
use sakia_protocol::messages::describe_replicas::TopicReplicas;
use sakia_protocol::transaction::VerificationGuard;

use super::ReplicaQuery;
use crate::cluster::placement::messages::PartitionWork;
use crate::partition::FetchWaiter;
use crate::partition::leader::MirrorProgress;
use crate::partition::messages::{
    Acks, ConsumerFetchParams, ConsumerReadResult, FollowerFetchResult, OffsetQuery, OffsetQueryResult, PartitionError,
    PartitionRead, ProduceAck, ReplicaFetchParams, ReplicaReadResult,
};
use crate::partition::relay_route::ProduceRoute;

/// A request to the replica manager of the shard that owns the partitions concerned.
pub enum ReplicaMessage {
    /// Appends batches to leader partitions.
    Produce(AppendRequest),
    /// Finds the batches that the transaction coordinator must verify. Responds with one result per batch, in order.
    BeginVerification { batches: Vec<TxnBatch>, reply: OneshotSender<Vec<VerificationResult>> },
    /// Reports that a batch failed verification, so that its producer's later batches cannot overtake its retry.
    VerificationFailed { batch: TxnBatch, code: ErrorCode },
    /// Asks whether the producer's record with this base sequence is below the local replica's high watermark.
    IsSequenceCommitted { key: TopicIdPartition, producer: BatchProducer, reply: OneshotSender<bool> },
    /// Lists the producers of a partition.
    DescribeProducers { key: TopicIdPartition, reply: OneshotSender<Result<ProducerState, ErrorCode>> },
    /// Reports the state of a mirror to the leader of a partition.
    MirrorHeartbeat { key: TopicIdPartition, progress: MirrorProgress, reply: OneshotSender<Result<(), ErrorCode>> },
    /// Makes one attempt of a consumer's fetch, without waiting for new records.
    ConsumerFetch { request: ConsumerFetchRequest, reply: OneshotSender<Vec<ConsumerReadResult>> },
    /// Makes one attempt of a follower's fetch, and records the follower's progress.
    ReplicaFetch { request: ReplicaFetchRequest, reply: OneshotSender<Vec<ReplicaReadResult>> },
    /// Looks up an offset or the end of a leader epoch.
    QueryOffset {
        key: TopicIdPartition,
        current_leader_epoch: Option<LeaderEpoch>,
        query: OffsetQuery,
        reply: OneshotSender<OffsetQueryResult>,
    },
    /// Passes the contents of a leader's fetch response to follower partitions.
    FetchResults(Vec<FollowerFetchResult>),
    /// Waits until this shard no longer uses the partition's directory, so that another shard can open a log in it.
    Release { key: TopicIdPartition, reply: OneshotSender<()> },
    /// Takes the replicas offline whose log directory has failed.
    LogDirFailed,
    /// Returns this shard's entries for the checkpoint files of the directory at position `log_dir` of `log.dirs`.
    Checkpoint { log_dir: usize, reply: OneshotSender<ShardCheckpoint> },
    /// Returns the local copies of tiered segments in the directory at position `log_dir` of `log.dirs`. Those of a
    /// partition are in offset order.
    FindEvictable { log_dir: usize, reply: OneshotSender<Vec<(TopicIdPartition, EvictableSegment)>> },
    /// Deletes the local copies of tiered segments up to an offset of each partition. Responds when the space is free.
    Evict { ends: BTreeMap<TopicIdPartition, Offset>, reply: OneshotSender<()> },
    /// Rolls the active segments of tiered partitions in a directory that are too large for `space`, and has them
    /// copied. Returns whether any was rolled.
    RollForEviction { log_dir: usize, space: ShardSpace, reply: OneshotSender<bool> },
    /// Returns the sizes of this shard's logs.
    LogSizes { reply: OneshotSender<Vec<LogSize>> },
    /// Returns the offsets, sizes and replication paths of this shard's partitions.
    DescribeReplicas { query: Arc<ReplicaQuery>, reply: OneshotSender<BTreeMap<TopicId, TopicReplicas>> },
    /// Returns how far each offset is behind the end of its partition, in the same order.
    DescribeLag { offsets: Vec<(TopicIdPartition, i64)>, reply: OneshotSender<Vec<OffsetLag>> },
    /// Counts the bytes that the members of share groups have received from each partition.
    CountConsumed(Vec<(TopicIdPartition, usize)>),
    /// Returns the work counters of this shard's partitions.
    Survey { reply: OneshotSender<Vec<PartitionWork>> },
    /// Advances the log start offset of a leader partition to `offset`, or to the high watermark if `None`. Responds
    /// with the low watermark once all live replicas have reached it.
    DeleteRecords {
        key: TopicIdPartition,
        offset: Option<Offset>,
        max_wait: Duration,
        reply: OneshotSender<Result<Offset, PartitionError>>,
    },
}

/// Computes a response in its own task.
pub(super) fn respond_later<T: Send + 'static>(reply: OneshotSender<T>, response: impl Future<Output = T> + 'static) {
    spawn(TaskPriority::Foreground, async move { drop(reply.send(response.await)) }).detach();
}

/// The batches of one produce request that belong to one shard.
pub struct AppendRequest {
    /// The batches, in request order.
    pub batches: Vec<AppendBatch>,
    pub acks: Acks,
    /// The maximum time to wait for space in the logs, and for acks=all.
    pub timeout: Duration,
    /// Whether the remote WAL would throttle the producer, so that the partitions should be replicated directly.
    pub is_limited: bool,
    /// Present if the request was relayed, or comes from a client in another zone, which may have a relay (R36).
    pub route: Option<Arc<ProduceRoute>>,
    /// Receives one result per batch, in order. This also applies to acks=0, where an error closes the connection.
    pub reply: OneshotSender<Vec<AppendResult>>,
}

#[derive(Clone)]
pub struct AppendBatch {
    /// The index of the partition entry in the request.
    pub request_index: usize,
    pub key: TopicIdPartition,
    pub batch: CheckedBatch,
    pub origin: AppendOrigin,
}

/// A transactional batch that has not been dispatched yet.
#[derive(Clone, Copy, Debug)]
pub struct TxnBatch {
    pub key: TopicIdPartition,
    pub producer: BatchProducer,
}

/// The guard with which a transactional batch may be appended, or `None` if the batch needs no verification.
pub type VerificationResult = Result<Option<VerificationGuard>, PartitionError>;

pub struct AppendResult {
    /// The index of the partition entry in the request.
    pub request_index: usize,
    pub key: TopicIdPartition,
    pub outcome: Result<ProduceAck, PartitionError>,
}

/// The reads of one consumer fetch that belong to one shard.
pub struct ConsumerFetchRequest {
    /// The reads, in the order in which they may use the size limit.
    pub reads: Vec<PartitionRead>,
    /// The limit on the records of all reads together.
    pub bytes_max: usize,
    /// Whether the first batch is returned even if it exceeds the limits (KIP-74).
    pub at_least_one: AtLeastOne,
    pub consumer: ConsumerFetchParams,
    /// Learns of the next change of each partition. `None` if the fetch has no session and will not wait.
    pub waiter: Option<FetchWaiter>,
}

/// The reads of one replica fetch that belong to one shard.
pub struct ReplicaFetchRequest {
    /// The reads, in the order in which they may use the size limit.
    pub reads: Vec<PartitionRead>,
    /// The limit on the records of all reads together. The first batch may exceed it.
    pub bytes_max: usize,
    pub replica: ReplicaFetchParams,
    /// Learns of the next change of each partition.
    pub waiter: FetchWaiter,
}

/// One shard's contribution to the checkpoint files of one log directory.
#[derive(Clone, Default, Debug)]
pub struct ShardCheckpoint {
    /// One entry per open log.
    pub entries: Vec<CheckpointEntry>,
    /// Whether every log that is assigned to the shard has been opened. Until then, the entries from startup are kept
    /// for the others.
    pub is_complete: bool,
}

#[derive(Clone, Debug)]
pub struct CheckpointEntry {
    pub topic: String,
    pub partition: PartitionIndex,
    /// The offset below which the log is synced to disk.
    pub recovery_point: Offset,
    pub log_start_offset: Offset,
    pub high_watermark: Offset,
}

/// One log's entry in a DescribeLogDirs response.
#[derive(Clone, Debug)]
pub struct LogSize {
    /// The position of the log's directory in `log.dirs`.
    pub log_dir: usize,
    pub topic: String,
    pub key: TopicIdPartition,
    /// The total size of the log's segments.
    pub bytes: u64,
    /// The number of committed records that the log is missing, or for a future log, the number still to be copied.
    pub lag: i64,
    /// Whether the entry describes the copy of a log that is moving to this directory.
    pub is_future: bool,
}

/// A shard's share of the file system of a log directory.
#[derive(Clone, Copy, Debug)]
pub struct ShardSpace {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// Whether space is short and no segment can be evicted.
    pub is_exhausted: bool,
}
