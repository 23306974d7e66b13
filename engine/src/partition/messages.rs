//! The values that cross a partition's boundary: read and append parameters, their results, and replication updates.
//!
//! These values travel between threads, so none of them borrows. Record bytes are shared as leases and never copied.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Lease, Signal};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionKey};
use sakia_remote::ObjectReference;
use sakia_remote::wal::fetch_tags::{FetchPlace, Wants};
use sakia_remote::wal::object::SliceHeader;
use sakia_replication::read_ahead::Through;
use sakia_replication::{GetFailure, IndexedSlice};

use crate::placement::ShardId;

pub use sakia_protocol::produce_view::Acks;

/// Bytes of the sentence in a refusal. A longer one is cut: sentences repeat names that clients gave, and with the longest
/// of those the answer could not be written any more.
const REFUSAL_SENTENCE_BYTES_MAX: usize = 1024;

/// A batch that was acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Produced {
    /// Offset of its first record.
    pub base: Offset,
    /// The leader's stamp on LogAppendTime topics.
    pub log_append_time_ms: Option<i64>,
    /// First offset of the log.
    pub log_start: Offset,
}

/// An error for one partition of a request.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// Kafka's code.
    pub code: ErrorCode,
    /// What a person should know; `None` where the code says it all.
    pub message: Option<String>,
    /// Records at fault (index in the batch, what is wrong).
    pub records: Vec<(i32, Option<String>)>,
    /// The leader to go to instead, with its epoch, where known.
    pub leader: Option<(BrokerId, LeaderEpoch)>,
}

impl Refusal {
    /// A bare code.
    #[must_use]
    pub fn code(code: ErrorCode) -> Self {
        Self { code, message: None, records: Vec::new(), leader: None }
    }

    /// A code with a sentence, which is cut if it is too long.
    #[must_use]
    pub fn with_message(code: ErrorCode, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(REFUSAL_SENTENCE_BYTES_MAX));
        Self { message: Some(message), ..Self::code(code) }
    }
}

/// A reader that will wait: its connection, and what to raise.
#[derive(Clone)]
pub struct Waiting {
    /// Number of its connection.
    pub session: u64,
    /// Raised when it should read again.
    pub signal: Signal,
}

/// A consumer's fetch, as far as it concerns all its partitions. Each look of each shard has a clone.
#[derive(Clone, Debug)]
pub struct ConsumerReader {
    /// Number of its connection.
    pub session: u64,
    /// Its `client.rack`.
    pub rack: Option<Arc<str>>,
    /// Its `client.id`, where there is a slow store: reads of that are charged to it.
    pub client_id: Option<Arc<str>>,
    /// Its `isolation.level`.
    pub isolation: Isolation,
}

/// A follower's fetch, as far as it concerns all its partitions.
#[derive(Clone, Debug)]
pub struct ReplicaReader {
    /// The follower broker.
    pub broker: BrokerId,
    /// Its registration; `None` from fetch versions that do not say.
    pub broker_epoch: Option<BrokerEpoch>,
    /// Which of all its fetches this is (R11).
    pub place: FetchPlace,
    /// Whether it takes references.
    pub wants: Wants,
    /// How far partitions that are behind are told of objects.
    pub through: Through,
}

/// One partition of a fetch.
#[derive(Clone, Debug)]
pub struct PartitionRead {
    /// Its row in the request.
    pub row: usize,
    /// The partition.
    pub key: PartitionKey,
    /// From where.
    pub offset: i64,
    /// Leader epoch that the reader believes in.
    pub current_leader_epoch: Option<LeaderEpoch>,
    /// Epoch of the reader's last record.
    pub last_fetched_epoch: Option<LeaderEpoch>,
    /// The follower's log start.
    pub log_start: Option<Offset>,
    /// Record bytes for this partition.
    pub bytes_max: usize,
    /// The follower wants bytes up to here (Rule: R12).
    pub bytes_until: Option<Offset>,
}

/// The part of a read's result that goes into the partition's entry of a Fetch response.
#[derive(Clone, Debug)]
pub struct FetchPartitionData {
    /// The index of the partition entry in the request.
    pub row: usize,
    /// With any code other than `NONE`, the three offsets are `None`, which is -1 on the wire.
    pub error: ErrorCode,
    pub high_watermark: Option<Offset>,
    pub last_stable_offset: Option<Offset>,
    pub log_start_offset: Option<Offset>,
    /// The last leader epoch that the reader has in common with the leader, and its end offset (KIP-595).
    pub diverging_epoch: Option<(LeaderEpoch, Offset)>,
    /// The leader to which the reader should send its next fetch (KIP-951).
    pub current_leader: Option<(BrokerId, LeaderEpoch)>,
    /// The replica from which a consumer should read instead (KIP-392).
    pub preferred_replica: Option<BrokerId>,
    /// Whole record batches.
    pub records: Vec<Lease>,
    /// The aborted transactions that overlap `records`.
    pub aborted_transactions: Vec<AbortedTransaction>,
}

impl FetchPartitionData {
    /// Returns an entry with only an error code.
    #[must_use]
    pub fn error(row: usize, error: ErrorCode) -> Self {
        Self {
            row,
            error,
            high_watermark: None,
            last_stable_offset: None,
            log_start_offset: None,
            diverging_epoch: None,
            current_leader: None,
            preferred_replica: None,
            records: Vec::new(),
            aborted_transactions: Vec::new(),
        }
    }

    /// Returns the total size of the records.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }
}

/// The result of reading one partition for a consumer.
#[derive(Clone, Debug)]
pub struct ConsumerReadResult {
    pub data: FetchPartitionData,
    pub status: ReadStatus,
}

/// How a consumer's read affects when and how the response is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadStatus {
    /// The result contains what was available locally, which may be nothing.
    Complete,
    /// The records come from tiered storage, so the response is sent with a lower priority.
    FromTieredStorage,
    /// There are records, but their first batch exceeds the size limit.
    Withheld,
    /// The records are being downloaded from tiered storage or from the remote WAL.
    RemotePending,
    /// The response must be sent without waiting for `fetch.min.bytes`.
    RespondNow,
}

impl ConsumerReadResult {
    /// Returns whether the consumer has to act on this result, so that the fetch must not wait for more records.
    #[must_use]
    pub fn must_respond_now(&self) -> bool {
        self.data.error != ErrorCode::None
            || self.data.preferred_replica.is_some()
            || self.data.diverging_epoch.is_some()
            || self.status == ReadStatus::RespondNow
    }
}

impl From<FetchPartitionData> for ConsumerReadResult {
    fn from(data: FetchPartitionData) -> Self {
        Self { data, status: ReadStatus::Complete }
    }
}

/// The result of reading one partition for a follower.
#[derive(Clone, Debug)]
pub struct ReplicaReadResult {
    pub data: FetchPartitionData,
    /// The slices that the follower should download from the remote WAL.
    pub references: Vec<SliceReference>,
    /// The sequence number of the first WAL object with records that a lagging follower is missing.
    pub first_missing_object: Option<u64>,
    /// The monotonic time at which a waiting fetch must read again, even if it is not woken.
    pub retry_at: Option<Duration>,
}

impl ReplicaReadResult {
    /// Returns whether the follower has to act on this result, so that the fetch must not wait.
    #[must_use]
    pub fn must_respond_now(&self) -> bool {
        self.needs_partition_entry() || !self.references.is_empty()
    }

    /// Returns whether the response needs a Kafka partition entry. Offsets and references go into its remote WAL field.
    #[must_use]
    pub fn needs_partition_entry(&self) -> bool {
        self.data.error != ErrorCode::None || self.data.diverging_epoch.is_some() || !self.data.records.is_empty()
    }
}

impl From<FetchPartitionData> for ReplicaReadResult {
    fn from(data: FetchPartitionData) -> Self {
        Self { data, references: Vec::new(), first_missing_object: None, retry_at: None }
    }
}

/// A slice that a follower may take from an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SliceReference {
    /// The object.
    pub object: ObjectReference,
    /// Position in the object where the slice ends: what a GET must reach.
    pub end: u32,
}

/// How the slow store is searched for the record of a time.
#[derive(Clone, Debug)]
pub struct TierSearch {
    /// For so long at most.
    pub within: Duration,
    /// Who pays: a client's `client.id`, where there is a slow store.
    pub client_id: Option<String>,
}

/// A question about one partition's log.
#[derive(Clone, Debug)]
pub enum Question {
    /// ListOffsets: a timestamp, or Kafka's negative special values.
    OffsetFor { timestamp: i64, isolation: Isolation, search: TierSearch },
    /// ListOffsets of a replica for the latest: the stored end, not what is committed.
    End,
    /// OffsetForLeaderEpoch.
    EndOfEpoch { epoch: LeaderEpoch },
}

/// Its answer.
#[derive(Clone, Debug)]
pub enum LogAnswer {
    /// Timestamp and offset (either may be unknown) and the epoch of that offset.
    Offset { timestamp: Option<i64>, offset: Option<Offset>, epoch: Option<LeaderEpoch> },
    /// The epoch found and its end, or neither.
    Epoch(Option<(LeaderEpoch, Offset)>),
    /// Why there is no answer.
    Refused(Refusal),
}

/// A slice that stands in the bucket.
#[derive(Clone, Copy, Debug)]
pub struct PublishedSlice {
    /// Its partition.
    pub key: PartitionKey,
    /// Generation of the partition when the bytes were lent (R7).
    pub generation: u64,
    /// What it is, and where it lies.
    pub slice: IndexedSlice,
}

/// A range that went back to its shard without an object (R12).
#[derive(Clone, Copy, Debug)]
pub struct ReturnedRange {
    /// Its partition.
    pub key: PartitionKey,
    /// Generation when it was lent.
    pub generation: u64,
    /// First offset.
    pub base: Offset,
    /// Offset after its last record.
    pub next: Offset,
}

/// What a follower partition got from its leader, or from the bucket.
pub struct Replicated {
    /// The partition.
    pub key: PartitionKey,
    /// Generation under which it was asked for (R7).
    pub generation: u64,
    /// Leader epoch under which it was asked for.
    pub leader_epoch: LeaderEpoch,
    /// What came.
    pub what: ReplicatedBytes,
}

/// The forms in which a follower's bytes come.
pub enum ReplicatedBytes {
    /// What is committed, and where the leader's log starts.
    News { high_watermark: Offset, log_start: Offset },
    /// Record bytes of a fetch reply.
    Records(Bytes),
    /// A slice of an object that was read and checked.
    Slice { object: ObjectReference, header: SliceHeader, bytes: Bytes },
    /// The follower's log leaves the leader's here: truncate.
    Diverging { epoch: LeaderEpoch, end: Offset },
    /// The follower's end lies outside what its leader's disk holds, from `leader_start` on; the log starts at `log_start`.
    OutOfRange { log_start: Offset, leader_start: Offset, leader_end: Offset },
    /// An object could not be read (R12): how it failed.
    ObjectFailed { object: ObjectReference, failure: GetFailure },
    /// The leader is not heard any more, or says that it does not lead.
    Silence,
}

/// What the fetcher of a leader broker is told by owner shards.
pub enum FetcherMessage {
    /// Follow this partition from here. Replaces an older entry of the key.
    Follow(Followed),
    /// Stop following.
    Unfollow { key: PartitionKey, generation: u64 },
    /// References that were handed out were dropped here: only a new session gives them again.
    NewSession,
}

/// State of one followed partition, as its fetch row needs it.
#[derive(Clone, Debug)]
pub struct Followed {
    /// The partition.
    pub key: PartitionKey,
    /// Its owner shard.
    pub shard: ShardId,
    /// Generation of the owner's state.
    pub generation: u64,
    /// The leadership followed.
    pub leader_epoch: LeaderEpoch,
    /// Stored end: the fetch offset (Rule: R1).
    pub stored: Offset,
    /// Epoch of the last stored record.
    pub last_epoch: Option<LeaderEpoch>,
    /// Log start.
    pub log_start: Offset,
    /// Bytes wanted up to here.
    pub bytes_until: Option<Offset>,
    /// More is on its way to the disk, and told when it is there.
    pub grows: bool,
}

/// A [`FetcherMessage`] addressed to the shard that runs the fetcher for `leader`.
pub struct FetcherUpdate {
    pub leader: BrokerId,
    pub message: FetcherMessage,
}
