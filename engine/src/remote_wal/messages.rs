//! Messages between the shards and the combiner thread.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::Reply;
use sakia_metadata::image::Run;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionKey, Uuid};
use sakia_remote::ObjectKey;
use sakia_remote::continuation::PlacedSlice;
use sakia_remote::history::Continued;
use sakia_remote::key::StreamId;
use sakia_remote::pack::ReadyRange;
use sakia_remote::stream_checkpoint::LogState;

use crate::cluster::messages::{CombinerUpdate, RunPlace};
use crate::partition::messages::{PublishedSlice, Replicated, ReturnedRange};
use crate::replica_fetcher::download::WantedObject;

/// A message to the remote WAL service of a shard. All but `WriteAnnouncements` come from the combiner.
pub enum RemoteWalMessage {
    /// These slices were uploaded, and their leases were released.
    Published(Vec<PublishedSlice>),
    /// These ranges will not be uploaded, and their leases were released.
    Returned(Vec<ReturnedRange>),
    /// Downloaded slices, or download failures, for follower partitions.
    Downloaded(Vec<Replicated>),
    /// Records for the WAL metadata topic, in sequence order. Sent to shard 0.
    Announce(Vec<Announcement>),
    /// The same records, forwarded to the shard that owns this broker's partition of the WAL metadata topic.
    WriteAnnouncements { key: PartitionKey, objects: Vec<Announcement> },
    /// Asks whether this shard's partitions no longer need these slices of a sequenced stream (R22).
    AreFree { slices: StoredSlices, reply: Reply<bool> },
    /// Asks whether no partition has its latest WAL epoch in the stream, in which case no leader will seal it.
    IsOver { stream: StreamId, reply: Reply<bool> },
    /// Asks for the cluster incarnations that WAL epochs refer to.
    Incarnations { reply: Reply<BTreeSet<Uuid>> },
    /// Asks for the state of the leader logs that are in a sequenced stream and on no other broker's disk (R21).
    LogStates { reply: Reply<ToldLogs> },
    /// Asks which of these partitions belong to deleted topics. The shard has led them, so its image once had them.
    Deleted { partitions: Vec<PartitionKey>, reply: Reply<Vec<PartitionKey>> },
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
    /// A change of this broker's registration or of the set of active brokers.
    Cluster(CombinerUpdate),
    /// Finish what is in flight and end.
    Stop { reply: Reply<()> },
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

/// Ranges of one shard.
#[derive(Debug)]
pub struct LentRanges {
    /// In the order in which they were lent.
    pub ranges: Vec<ReadyRange>,
    /// When, on the process's clock.
    pub at: Duration,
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
