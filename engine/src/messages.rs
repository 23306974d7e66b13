//! What threads of a broker say to each other.
//!
//! Every message goes through a bounded `sakia_io` mailbox; a question carries a one-shot reply, so its answer never
//! needs room in a mailbox and two shards cannot wait for each other. Each variant says who owns the bytes afterwards.
//!
//! Invariant: nothing here borrows; record bytes travel as leases (`Bytes`), never as copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_controller::command::NewRun;
use sakia_io::{Lease, Reply, Sender, Signal};
use sakia_metadata::image::Run;
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionIndex, PartitionKey, Uuid,
};

use crate::placement::ShardId;
pub use sakia_protocol::produce_view::Acks;
use sakia_remote::continuation::PlacedSlice;
use sakia_remote::history::Continued;
use sakia_remote::key::StreamId;
use sakia_remote::object::SliceHeader;
use sakia_remote::pack::ReadyRange;
use sakia_remote::stream_checkpoint::LogState;
use sakia_remote::wal_tag::{FetchPlace, Wants};
use sakia_remote::{ObjectKey, ObjectReference, ReferencedObject};

use crate::replica_fetcher::Place;
use sakia_coordinator::{GroupAnswer, GroupRequest};
use sakia_log::AtLeastOne;
use sakia_replication::read_ahead::Through;
use sakia_replication::{GetFailure, IndexedSlice, IsrProposal};

/// Bytes of the sentence in a refusal. A longer one is cut: sentences repeat names that clients gave, and with the longest
/// of those the answer could not be written any more.
const REFUSAL_SENTENCE_BYTES_MAX: usize = 1024;

/// Where the threads of one broker are reached.
#[derive(Clone)]
pub struct Addresses {
    /// The owner shards, by number.
    pub shards: Arc<[Sender<ShardMessage>]>,
    /// The combiner shard; absent when the object path is off.
    pub combiner: Option<Sender<CombinerMessage>>,
    /// The control shard.
    pub control: Sender<ControlMessage>,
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

/// Reads of one fetch request for one owner shard.
pub struct FetchOrder {
    /// The reads, in request order.
    pub reads: Vec<PartitionRead>,
    /// Record bytes for all of them together.
    pub bytes_max: usize,
    /// Whether the first batch found is given even if it is larger than the bounds.
    pub first: AtLeastOne,
    /// Who reads.
    pub reader: Reader,
    /// Raised when a partition of this order may have more than the answer says; `None` if nobody will wait.
    pub waiter: Option<Waiting>,
    /// One result per read, in order. Record bytes are lent until the answer is sent.
    pub reply: Reply<Vec<ReadResult>>,
}

/// A reader that will wait: its connection, and what to raise.
#[derive(Clone)]
pub struct Waiting {
    /// Number of its connection.
    pub session: u64,
    /// Raised when it should read again.
    pub signal: Signal,
}

/// Who fetches.
#[derive(Clone, Debug)]
pub enum Reader {
    /// A consumer.
    Consumer(ConsumerReader),
    /// A follower.
    Replica(ReplicaReader),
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

/// What a read gave.
#[derive(Clone, Debug)]
pub struct ReadResult {
    /// Its row in the request.
    pub row: usize,
    /// Kafka's code; the ends below are -1 on the wire when it is not NONE.
    pub error: ErrorCode,
    /// High watermark.
    pub high_watermark: Option<Offset>,
    /// Last stable offset.
    pub last_stable: Option<Offset>,
    /// First offset of the log.
    pub log_start: Option<Offset>,
    /// Where the follower's log leaves the leader's: (epoch, its end).
    pub diverging: Option<(LeaderEpoch, Offset)>,
    /// The leader to go to instead.
    pub leader: Option<(BrokerId, LeaderEpoch)>,
    /// The replica that a consumer should read instead.
    pub preferred_replica: Option<BrokerId>,
    /// Whole batches, lent.
    pub records: Vec<Lease>,
    /// Aborted transactions among them.
    pub aborted: Vec<AbortedTransaction>,
    /// References, for a follower that takes them.
    pub references: Vec<SliceReference>,
    /// Number of the first object that a follower lacks something of, if it is behind.
    pub lacks: Option<u64>,
    /// There are records, and the bounds left no room for their first batch.
    pub is_withheld: bool,
    /// Read again at this time at the latest (time since the broker's start).
    pub again_at: Option<Duration>,
    /// Records are on their way from the slow store, or from objects that a leader began without.
    pub awaits_tier: bool,
    /// Its records are from the slow store.
    pub is_from_tier: bool,
    /// Answer at once, whatever the reader would wait for.
    pub is_urgent: bool,
}

impl ReadResult {
    /// Whether it gives the reader something to do.
    #[must_use]
    pub fn has_data(&self) -> bool {
        !self.records.is_empty() || !self.references.is_empty() || self.diverging.is_some()
    }

    /// Bytes of its records.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }

    /// A row with nothing but an error.
    #[must_use]
    pub fn error(row: usize, error: ErrorCode) -> Self {
        Self {
            row,
            error,
            high_watermark: None,
            last_stable: None,
            log_start: None,
            diverging: None,
            leader: None,
            preferred_replica: None,
            records: Vec::new(),
            aborted: Vec::new(),
            references: Vec::new(),
            lacks: None,
            is_withheld: false,
            again_at: None,
            awaits_tier: false,
            is_from_tier: false,
            is_urgent: false,
        }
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

/// What the metadata topic is told of an object. Rule: R24.
#[derive(Clone, Debug)]
pub struct Announcement {
    /// Which bucket.
    pub bucket: u8,
    /// Which process of the broker wrote the object.
    pub broker_epoch: BrokerEpoch,
    /// Number in the stream.
    pub sequence: u64,
    /// What happened to it.
    pub what: Announced,
}

/// What happened to an object.
#[derive(Clone, Debug)]
pub enum Announced {
    /// It stands in the bucket; its prelude and manifest.
    Created(Bytes),
    /// It was deleted, with all its slices.
    Deleted,
    /// This slice, which ends there in the object, is in no log any more: another leader went on from before it.
    SliceGone(u32),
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

/// Slices of one object of a gapless stream.
#[derive(Clone, Debug)]
pub struct StoredSlices {
    /// The stream.
    pub stream: StreamId,
    /// How much of the metadata its writer knew.
    pub metadata_index: MetadataIndex,
    /// Partitions, and where their slices end.
    pub ends: Vec<(PartitionKey, Offset)>,
}

/// Logs that checkpoints are to tell of, and how each stands; `None` if nothing is to be told beyond what was before.
pub type ToldLogs = BTreeMap<PartitionKey, Option<LogState>>;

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

/// What an owner shard is told or asked.
pub enum ShardMessage {
    /// Append these.
    Produce(ProduceOrder),
    /// Read these.
    Fetch(FetchOrder),
    /// Answer about one log.
    Ask { key: PartitionKey, current_leader_epoch: Option<LeaderEpoch>, question: Question, reply: Reply<LogAnswer> },
    /// The cluster as it is: replaces what the shard knew.
    Image { index: MetadataIndex, image: Arc<Image> },
    /// What changed in the cluster.
    Delta { index: MetadataIndex, events: Arc<[Event]> },
    /// Slices that stand in the bucket; leases are back.
    Published(Vec<PublishedSlice>),
    /// Objects for the metadata topic, in the order of their sequence. To shard 0.
    Announce(Vec<Announcement>),
    /// The same, to the owner of this broker's partition of that topic.
    WriteAnnouncements { key: PartitionKey, objects: Vec<Announcement> },
    /// Ranges that will not be uploaded; leases are back.
    Returned(Vec<ReturnedRange>),
    /// Whether nobody asks for these slices of a gapless stream any more, as far as this shard owns them (R22).
    AreFree { slices: StoredSlices, reply: Reply<bool> },
    /// Whether no partition has its last run in a stream: nobody will seal it.
    IsOver { stream: StreamId, reply: Reply<bool> },
    /// In which incarnations' names partitions have runs.
    Incarnations { reply: Reply<BTreeSet<Uuid>> },
    /// How logs stand that are led here, that a gapless stream holds, and that are on no other disk (R21).
    LogStates { reply: Reply<ToldLogs> },
    /// Which of these partitions of this shard went with their topics. It has led them, so that its metadata knew them once.
    Deleted { partitions: Vec<PartitionKey>, reply: Reply<Vec<PartitionKey>> },
    /// Bytes for followers. The shard owns them.
    Replicated(Vec<Replicated>),
    /// For the fetcher of this leader, which lives on this shard.
    Fetcher { leader: BrokerId, message: FetcherMessage },
    /// A request of a group whose coordinator lives on this shard.
    Group { key: PartitionKey, request: GroupRequest, reply: Reply<GroupAnswer> },
    /// Another shard opens a log in the folder that this partition had: answered once nothing here uses it.
    Release { key: PartitionKey, reply: Reply<()> },
    /// What the checkpoint files are to hold of this shard.
    Checkpoint { reply: Reply<ShardCheckpoint> },
    /// How large the logs of this shard are.
    LogSizes { reply: Reply<Vec<LogSize>> },
    /// Move the start of a led log forward (None: to what is committed). Answered with the smallest start over all live replicas,
    /// once it is there.
    DeleteRecords { key: PartitionKey, before: Option<Offset>, limit: Duration, reply: Reply<Result<Offset, Refusal>> },
    /// The broker is about to stop: append nothing more for producers. Answered once everything appended here is committed,
    /// so that whoever leads next has it, whatever its acks.
    HandOver { reply: Reply<()> },
    /// The broker goes on after a hand-over: producers are served again where it leads.
    Resume,
    /// End the shard cleanly: logs are written and closed. The answer is what the checkpoint files are to hold.
    Stop { reply: Reply<ShardCheckpoint> },
    /// End the shard at once: the process cannot go on, and nothing more may be acknowledged (R6).
    Halt,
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

/// Ranges of one shard.
#[derive(Debug)]
pub struct LentRanges {
    /// In the order in which they were lent.
    pub ranges: Vec<ReadyRange>,
    /// When, on the process's clock.
    pub at: Duration,
}

/// What the combiner is told or asked.
pub enum CombinerMessage {
    /// Bytes for the bucket, lent until `Published` or `Returned` comes back.
    Ready(LentRanges),
    /// The same for the gapless stream: taken only in a run that `BeginRun` began, and published in order.
    Gapless(LentRanges),
    /// Read these objects once and hand their slices to the owner shards.
    Get(Vec<WantedObject>),
    /// Find what in the bucket continues a log (R20).
    Search(SearchOrder),
    /// Read one slice for its owner shard; the answer says why it could not be read.
    ReadSlice { slice: PlacedSlice, reply: Reply<Result<Bytes, SliceError>> },
    /// Find what the bucket holds of a partition beyond its log, where objects confirm acks=all (R17).
    History(HistoryOrder),
    /// A leader will lend ranges of a later generation than this one: where the gapless stream stands. Answered once there is one.
    BeginRun { key: PartitionKey, generation: u64, reply: Reply<RunPlace> },
    /// The broker has a registration: objects are named by it from now on.
    /// `remembered`: the incarnation of which this broker's folder holds what the controller has lost.
    Registered { broker_epoch: BrokerEpoch, incarnation: Uuid, remembered: Option<Uuid> },
    /// These brokers are active now; each deletes its own old objects, and one of them those of the others (R23).
    Active(BTreeSet<BrokerId>),
    /// Finish what is in flight and end.
    Stop { reply: Reply<()> },
}

/// Why a slice was not read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SliceError {
    /// The bucket may answer later.
    #[error("{0}")]
    Unanswered(String),
    /// It is not there any more, or damaged.
    #[error("{0}")]
    Lost(String),
}

/// A search for what continues one log.
pub struct SearchOrder {
    /// The partition.
    pub key: PartitionKey,
    /// Brokers that may have led it.
    pub replicas: Vec<BrokerId>,
    /// End of the log.
    pub end: Offset,
    /// Leader epoch of its last record.
    pub epoch: Option<LeaderEpoch>,
    /// Slices in the order of their offsets, or why the bucket could not be searched.
    pub reply: Reply<Result<Vec<PlacedSlice>, String>>,
}

/// A search for what the runs of a partition hold beyond its log.
pub struct HistoryOrder {
    /// The partition.
    pub key: PartitionKey,
    /// Its runs; the writer of the last one is fenced.
    pub runs: Vec<Run>,
    /// Objects of the last one's stream may be missing below this number (R16).
    pub floor: u64,
    /// End of the log.
    pub from: Offset,
    /// Which part of what lies behind it.
    pub part: HistoryPart,
    /// Where an earlier search came to: behind this object nothing of its stream is looked at again.
    pub reached: Option<ObjectKey>,
    /// What to do about objects that somebody deleted.
    pub missing: Missing,
    /// What was found, or why not everything can be seen at present.
    pub reply: Reply<Result<Continued, String>>,
}

/// Which part of a history is wanted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryPart {
    /// The oldest records, as many as one search holds.
    Oldest,
    /// The newest.
    Newest,
    /// What follows where a checkpoint says last how the log stood; the oldest where none does. Rule: R21.
    SinceCheckpoint,
}

/// What a leader that opens a run does where the bucket answers, and lacks something that it must hold.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Missing {
    /// It waits for it.
    Awaited,
    /// It was elected uncleanly, and goes on without. Rule: R18.
    GivenUp,
    /// Its run is open, and it reads older records again: `kafka-delete-records` gives them up.
    Older,
}

/// The next place in a broker's gapless stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunPlace {
    /// Number of the bucket that it lies in.
    pub bucket: u8,
    /// Which process of the broker writes the stream.
    pub broker_epoch: BrokerEpoch,
    /// In whose names it lies.
    pub incarnation: Uuid,
    /// Number of the next object.
    pub first_object: u64,
}

/// One object to read, with the partitions that want slices of it.
pub struct WantedObject {
    /// The object, and how far it is to be read.
    pub object: ReferencedObject,
    /// Who wants its slices, in the order of their keys.
    pub wanted: Arc<[WantedSlice]>,
    /// Counts the read as under way until it is dropped.
    pub place: Place,
}

impl WantedObject {
    /// What is wanted of a partition, if anything.
    #[must_use]
    pub fn wanted_of(&self, key: &PartitionKey) -> Option<&WantedSlice> {
        let place = self.wanted.binary_search_by_key(key, |wanted| wanted.key).ok()?;
        Some(&self.wanted[place])
    }
}

/// A partition that wants its slice.
#[derive(Clone, Copy, Debug)]
pub struct WantedSlice {
    /// The partition.
    pub key: PartitionKey,
    /// Its owner shard.
    pub shard: ShardId,
    /// Generation of the owner's state.
    pub generation: u64,
    /// The leadership followed.
    pub leader_epoch: LeaderEpoch,
    /// Slices below are not wanted.
    pub stored: Offset,
    /// Whether the leader named the object, or another of the same answer, for this partition.
    pub named: Named,
}

/// Whether an answer's objects are for a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Named {
    /// They are: if one cannot be read the partition lacks something.
    Yes,
    /// A slice of it may lie in them all the same.
    No,
}

/// What the control shard is told or asked.
pub enum ControlMessage {
    /// Propose ISR changes. What is taken shows as a metadata event; the codes say what was refused or is unknown.
    AlterPartition { proposals: Vec<(PartitionKey, IsrProposal)>, reply: Reply<Vec<(PartitionKey, ErrorCode)>> },
    /// Propose that a leader's run begins at that place. What is taken shows as a metadata event.
    OpenRun { place: RunPlace, run: NewRun, reply: Reply<ErrorCode> },
    /// Ask whether the objects of this registration's gapless stream may be deleted below a number (R16).
    StreamFloor { broker_epoch: BrokerEpoch, floor: u64, reply: Reply<ErrorCode> },
    /// Send a request to the controller as it was received; the answer is the response body's frame.
    Forward { frame: Bytes, limit: Duration, reply: Reply<Option<Bytes>> },
    /// Create a topic because a client asked for it.
    AutoCreate { names: Vec<String>, reply: Reply<Vec<(String, ErrorCode)>> },
    /// Somebody else's object stands where this registration's next one belongs: its stream is over (R13).
    StreamOver { broker_epoch: BrokerEpoch },
    /// A log lacks what it held when its last run ended: this registration was taken for a clean return (R3).
    LogLost { broker_epoch: BrokerEpoch },
    /// A fresh producer id.
    ProducerId { reply: Reply<Result<i64, ErrorCode>> },
    /// Stop cleanly: tell the controller, then end.
    Stop { reply: Reply<()> },
}
