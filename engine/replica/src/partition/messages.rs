//! The values that cross a partition's boundary: read and append parameters, their results, and replication updates.
//!
//! These values travel between threads, so none of them borrows. Record bytes are shared as leases and never copied.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::TopicConfig;
use sakia_io::Lease;
use sakia_metrics::label_value;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::{AbortedTransaction, CurrentLeader};
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition};
use sakia_remote::ObjectReference;
use sakia_remote::cost::ZoneRelation;
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence};
use sakia_remote::wal::object::SliceHeader;
use sakia_replication::limits::InFlightLimit;
use sakia_replication::read_ahead::{MissingObjects, ReadAheadLimit};
use sakia_replication::{GetFailure, IndexedSlice, SessionClock};
use sakia_security::quota::Quota;

use crate::shard::upload_queue::UploadQueue;
use crate::shard::{MetadataCache, ReplicationQuota};

pub use sakia_protocol::produce_view::Acks;

/// The maximum length of an error message. Messages can repeat names that the client supplied, and the longest of those
/// would make the response impossible to encode.
const ERROR_MESSAGE_BYTES_MAX: usize = 1024;

/// The offsets of an acknowledged batch, for the Produce response.
#[derive(Clone, Copy, Debug)]
pub struct ProduceAck {
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// The offset after the batch's last record.
    pub end_offset: Offset,
    /// The timestamp that the leader assigned, if the topic uses `LogAppendTime`, or that of a duplicate's original.
    pub log_append_time_ms: Option<i64>,
    pub log_start_offset: Offset,
    pub path: ReplicationPath,
}

/// How a leader replicates new records. The paths through the bucket, which are the slow ones, sort last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum ReplicationPath {
    /// Directly, because the partition is not uploaded, uploads fail, or that is cheaper.
    #[default]
    Direct,
    /// Directly, because the bucket would throttle a producer of the partition.
    Bypassed,
    /// Through the bucket, unless that throttles a producer.
    RemoteWal,
    /// Through the bucket, even if that throttles a producer.
    RemoteWalOnly,
}

impl ReplicationPath {
    /// Returns the path for new records of a topic with `remote.wal.adaptive.enable`. `is_limited` says whether the
    /// bucket would throttle one of their producers.
    pub fn adaptive(config: &TopicConfig, is_limited: bool, uploads: &UploadQueue) -> Self {
        let may_bypass = !config.wal_prefers_cost;
        if may_bypass && is_limited {
            Self::Bypassed
        } else if !uploads.bucket.uploads_adaptive_topics() {
            Self::Direct
        } else if may_bypass {
            Self::RemoteWal
        } else {
            Self::RemoteWalOnly
        }
    }

    /// Returns whether records on this path pass through the bucket.
    pub fn uses_bucket(self) -> bool {
        self >= Self::RemoteWal
    }
}

#[derive(Clone, Debug)]
pub struct PartitionError {
    pub code: ErrorCode,
    /// Details for the client, or `None` if the code is sufficient.
    pub message: Option<String>,
    /// The invalid records, each with its index in the batch and an optional message (KIP-467).
    pub record_errors: Vec<(i32, Option<String>)>,
    /// The current leader and its epoch, if known (KIP-951).
    pub current_leader: Option<CurrentLeader>,
}

impl PartitionError {
    #[inline]
    pub fn code(code: ErrorCode) -> Self {
        Self { code, message: None, record_errors: Vec::new(), current_leader: None }
    }

    /// Creates an error with a message, which is truncated if it is too long.
    pub fn with_message(code: ErrorCode, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(ERROR_MESSAGE_BYTES_MAX));
        Self { message: Some(message), ..Self::code(code) }
    }
}

/// The client on whose behalf tiered storage is read.
#[derive(Debug)]
pub struct RemoteClient {
    /// The principal as a metric label value.
    pub principal: Box<str>,
    /// The client ID as a metric label value.
    pub client_id: Box<str>,
    /// The client's `remote_fetch_byte_rate`, if it has one.
    pub quota: Option<Quota>,
}

impl RemoteClient {
    /// Converts the names to label values.
    pub fn new(principal: &str, client_id: &str, quota: Option<Quota>) -> Self {
        let label = |name: &str| Box::<str>::from(label_value(Some(name.as_bytes())));
        Self { principal: label(principal), client_id: label(client_id), quota }
    }
}

/// The parameters of a consumer's fetch that apply to all of its partitions.
#[derive(Clone, Debug)]
pub struct ConsumerFetchParams {
    pub connection_id: u64,
    /// The consumer's zone, if it is known and the consumer may be sent to a preferred read replica.
    pub rack: Option<Arc<str>>,
    /// The client to which reads from tiered storage are charged. `None` without tiered storage.
    pub client: Option<Arc<RemoteClient>>,
    pub isolation: Isolation,
    /// Whether the consumer predates fetching from followers (KIP-392), and so takes this broker for the leader.
    pub is_leader_only: bool,
    /// Whether Metadata may have named this broker to the consumer as a relay, in which case a follower serves it.
    pub may_use_relay: bool,
}

/// The parameters of a follower's fetch that apply to all of its partitions.
#[derive(Clone, Debug)]
pub struct ReplicaFetchParams {
    pub broker: BrokerId,
    /// Where the follower is, which decides whether direct replication costs money.
    pub zone: ZoneRelation,
    /// The follower's broker epoch, or `None` if the request version does not have it.
    pub broker_epoch: Option<BrokerEpoch>,
    /// The position of this fetch among all fetches of the follower, by which stale fetches are detected (R11).
    pub position: FetchSequence,
    /// Whether the follower accepts references to WAL objects.
    pub wants: FetchPreference,
    /// The last WAL object for which lagging partitions may be sent references.
    pub read_ahead_limit: ReadAheadLimit,
    /// What the follower has memory for.
    pub in_flight_limit: InFlightLimit,
    /// The number of new and throttled replicas in the session, which share that memory.
    pub paced_partitions: usize,
    pub session: SessionClock,
    /// What the fetch session has used of the follower's `follower.replication.throttled.rate`.
    pub quota: ReplicationQuota,
}

/// One partition entry of a fetch request.
#[derive(Clone, Debug)]
pub struct PartitionRead {
    /// The index of the partition in the fetch session.
    pub request_index: usize,
    pub key: TopicIdPartition,
    /// The fetch offset as it was received, which may be invalid.
    pub fetch_offset: i64,
    /// The leader epoch that the reader expects (KIP-320).
    pub current_leader_epoch: Option<LeaderEpoch>,
    /// The leader epoch of the last record that the reader has.
    pub last_fetched_epoch: Option<LeaderEpoch>,
    /// The follower's log start offset.
    pub log_start_offset: Option<Offset>,
    /// The limit on the records of this partition.
    pub bytes_max: usize,
    /// The record bytes that earlier attempts of the same consumer fetch have added to the topic's `bytes_out`.
    pub counted_bytes: usize,
    /// The offset up to which the follower requests direct replication (R12).
    pub fallback_until: Option<Offset>,
}

impl PartitionRead {
    /// Returns a fetch error. If the client's metadata is stale, it names the partition's current leader (KIP-951).
    pub(crate) fn error(&self, code: ErrorCode, metadata: &MetadataCache) -> FetchPartitionData {
        let mut data = FetchPartitionData::error(self.request_index, code);
        if matches!(code, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch) {
            data.current_leader = metadata.current_leader(&self.key);
        }
        data
    }
}

/// The part of a read's result that goes into the partition's entry of a Fetch response.
#[derive(Clone, Debug)]
pub struct FetchPartitionData {
    /// The index of the partition in the fetch session.
    pub request_index: usize,
    /// With any code other than `NONE`, the three offsets are `None`, which is -1 on the wire.
    pub error: ErrorCode,
    pub high_watermark: Option<Offset>,
    pub last_stable_offset: Option<Offset>,
    pub log_start_offset: Option<Offset>,
    /// The last leader epoch that the reader has in common with the leader, and its end offset (KIP-595).
    pub diverging_epoch: Option<(LeaderEpoch, Offset)>,
    /// The leader to which the reader should send its next fetch (KIP-951).
    pub current_leader: Option<CurrentLeader>,
    /// The replica from which a consumer should read instead (KIP-392).
    pub preferred_replica: Option<BrokerId>,
    /// Whole record batches.
    pub records: Vec<Lease>,
    /// The aborted transactions that overlap `records`.
    pub aborted_transactions: Vec<AbortedTransaction>,
}

impl FetchPartitionData {
    pub fn error(request_index: usize, error: ErrorCode) -> Self {
        Self {
            request_index,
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

    pub fn record_bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }
}

#[derive(Clone, Debug)]
pub struct ConsumerReadResult {
    pub data: FetchPartitionData,
    pub status: ReadStatus,
    /// Whether the records come from a local segment file, or from far back in the tail.
    pub is_catching_up: bool,
}

/// How a consumer's read affects when and how the response is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadStatus {
    /// The result contains what was available locally, which may be nothing.
    Complete,
    /// The size limit has ended the read before the last record that the consumer may read.
    Partial,
    /// The records start in an older segment than the last record that the consumer may read, or await backfill.
    FromOlderSegment,
    /// The consumer has everything that it may read. Reading again returns the same until the partition reports a
    /// change.
    CaughtUp,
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
    pub fn new(data: FetchPartitionData, status: ReadStatus) -> Self {
        Self { data, status, is_catching_up: false }
    }

    /// Returns whether the consumer has to act on this result, so that the fetch must not wait for more records.
    pub fn must_respond_now(&self) -> bool {
        self.data.error != ErrorCode::None
            || self.data.preferred_replica.is_some()
            || self.data.diverging_epoch.is_some()
            || self.status == ReadStatus::RespondNow
    }
}

impl From<FetchPartitionData> for ConsumerReadResult {
    fn from(data: FetchPartitionData) -> Self {
        Self::new(data, ReadStatus::Complete)
    }
}

#[derive(Clone, Debug)]
pub struct ReplicaReadResult {
    pub data: FetchPartitionData,
    /// The slices that the follower should download from the remote WAL.
    pub references: Vec<IndexedSlice>,
    /// The WAL objects with records that a lagging follower is missing.
    pub missing_objects: Option<MissingObjects>,
    /// Whether the follower is a new or throttled replica, which advances at a pace of its own.
    pub is_paced: bool,
    pub next_read: NextRead,
}

/// When a follower's fetch session must read a partition again if neither the partition nor the follower reports a
/// change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextRead {
    /// Only after a change, because the follower has everything.
    OnChange,
    /// At this monotonic time, because a decision depends on it.
    At(Duration),
    /// In the session's next attempt, because the read failed or left records behind.
    NextAttempt,
    /// In the next attempt, which must take place by this time.
    NextAttemptBy(Duration),
}

impl ReplicaReadResult {
    /// Returns whether the follower has to act on this result, so that the fetch must not wait.
    pub fn must_respond_now(&self) -> bool {
        self.needs_partition_entry() || !self.references.is_empty()
    }

    /// Returns whether the response needs a Kafka partition entry. Offsets and references go into its remote WAL field.
    pub fn needs_partition_entry(&self) -> bool {
        self.data.error != ErrorCode::None || self.data.diverging_epoch.is_some() || !self.data.records.is_empty()
    }
}

impl From<FetchPartitionData> for ReplicaReadResult {
    fn from(data: FetchPartitionData) -> Self {
        Self { data, references: Vec::new(), missing_objects: None, is_paced: false, next_read: NextRead::NextAttempt }
    }
}

#[derive(Clone, Debug)]
pub struct RemoteLookupParams {
    pub timeout: Duration,
    /// The client to which the lookup is charged. `None` without tiered storage.
    pub client: Option<Arc<RemoteClient>>,
}

/// The sender of a ListOffsets request, according to its replica ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OffsetRequester {
    /// Sees only the records that its isolation level allows.
    Consumer(Isolation),
    /// Sees every written record of the leader.
    Replica,
    /// Sees every written record of any replica.
    Debugger,
}

#[derive(Clone, Debug)]
pub enum OffsetQuery {
    /// ListOffsets with a timestamp or one of Kafka's negative special values.
    ByTimestamp { timestamp: i64, requester: OffsetRequester, remote: RemoteLookupParams },
    /// The log start offset, for the response to a rejected batch.
    LogStart,
    /// OffsetForLeaderEpoch, which returns the end offset of `epoch`. Without one, only the leader is validated.
    EndOfEpoch { epoch: Option<LeaderEpoch> },
}

#[derive(Clone, Debug)]
pub enum OffsetQueryResult {
    /// The timestamp, offset and leader epoch of the matching record, as far as they are known.
    Offset { timestamp: Option<i64>, offset: Option<Offset>, epoch: Option<LeaderEpoch> },
    /// The largest leader epoch that is not above the requested one, and its end offset.
    Epoch(Option<(LeaderEpoch, Offset)>),
    /// The lookup has failed.
    Error(PartitionError),
}

/// A slice that is durable in the bucket.
#[derive(Clone, Copy, Debug)]
pub struct PublishedSlice {
    pub key: TopicIdPartition,
    /// The partition's generation when the range was enqueued (R7).
    pub generation: u64,
    pub slice: IndexedSlice,
}

/// A range that the combiner did not upload (R12).
#[derive(Clone, Copy, Debug)]
pub struct FailedUpload {
    pub key: TopicIdPartition,
    /// The partition's generation when the range was enqueued (R7).
    pub generation: u64,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
}

/// Something that a follower partition received from its leader or from the remote WAL.
pub struct FollowerFetchResult {
    pub key: TopicIdPartition,
    /// The partition's generation when the data was requested (R7).
    pub generation: u64,
    pub data: FetchedData,
}

pub enum FetchedData {
    /// The leader's high watermark and log start offset.
    Watermarks { high_watermark: Offset, log_start_offset: Offset },
    /// Record batches from a fetch response (direct replication).
    Records(Bytes),
    /// A slice that was downloaded from a WAL object and validated. `is_fill` marks a fill object (R30).
    Slice { object: ObjectReference, header: SliceHeader, bytes: Bytes, is_fill: bool },
    /// The follower's log diverges from the leader's and must be truncated (KIP-595).
    Diverging { epoch: LeaderEpoch, end: Offset, leader_log_start_offset: Option<Offset> },
    /// The fetch offset is outside the leader's local log. The variant has the leader's offsets. A new replica
    /// also gets this result below the end of the records in tiered storage (R29).
    OutOfRange {
        /// The follower's fetch offset when it requested the leader's offsets. Its log may have grown since then.
        fetch_offset: Offset,
        log_start_offset: Offset,
        local_log_start_offset: Offset,
        tiered_end_offset: Option<Offset>,
        log_end_offset: Offset,
    },
    /// A WAL object could not be downloaded (R12).
    DownloadFailed { object: ObjectReference, failure: GetFailure },
    /// The leader does not respond, or says that it is no longer the leader.
    LeaderUnavailable,
}
