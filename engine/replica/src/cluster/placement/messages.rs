//! The messages with which the control thread places and moves partitions.

use std::io;
use std::time::Duration;

use sakia_io::OneshotSender;
use sakia_log::{CopyStep, FutureLog};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;

use crate::partition::DetachedPartition;
use crate::placement::{Access, Placement, ShardId};

/// A message to a shard. From `WaitUntilIdle` on, the variants are the steps of a move. `limit` is the longest time that
/// the shard waits for the partition.
pub enum PlacementUpdate {
    /// Replaces the shard's table of owners.
    Table(Placement),
    /// Returns the work counters of the shard's partitions.
    Survey { reply: OneshotSender<Vec<PartitionWork>> },
    /// Copies at most `bytes_max` further bytes of a log to another log directory.
    CopyLog { copy: Box<LogCopy>, bytes_max: usize, reply: LogCopyReply },
    /// Waits on the owner until the partition has no long-running work, such as a recovery or a truncation.
    WaitUntilIdle { key: TopicIdPartition, limit: Duration, reply: OneshotSender<Result<(), MoveError>> },
    /// Holds back new requests for the partition, and responds once the earlier ones have reached their owners.
    Pause { key: TopicIdPartition, access: Access, reply: OneshotSender<()> },
    /// Waits on the owner until everything that was appended has been written, uploaded and acknowledged.
    Drain { key: TopicIdPartition, limit: Duration, reply: OneshotSender<Result<(), MoveError>> },
    /// Removes the partition from its owner.
    Detach {
        key: TopicIdPartition,
        to: ShardId,
        limit: Duration,
        reply: OneshotSender<Result<DetachedPartition, MoveError>>,
    },
    /// Adds the partition to its new owner.
    Attach(Box<DetachedPartition>),
    /// Takes the place of `Detach` and `Attach` in a move between log directories.
    SwitchLogDir { copy: Box<LogCopy>, limit: Duration, reply: LogCopyReply },
    /// Releases the requests that were held back.
    Resume,
}

/// A move between log directories, which the control thread lends to the partition's shard for each step.
pub struct LogCopy {
    pub key: TopicIdPartition,
    /// The position of the destination in `log.dirs`.
    pub to: usize,
    pub future: FutureLog,
}

/// Returns a [`LogCopy`] to the control thread.
pub type LogCopyReply = OneshotSender<Result<(Box<LogCopy>, LogCopyOutcome), MoveError>>;

pub enum LogCopyOutcome {
    /// The copy has advanced.
    Copied(CopyStep),
    /// The step can be repeated later.
    Busy,
    /// The copy has become the partition's log.
    Switched,
    /// The replica is no longer open, or is already in the destination.
    NotNeeded,
    /// The log stays where it is, and the copy can be removed.
    Failed(io::Error),
    /// A log directory failed during the switch. The copy may be the only log, so it must be kept.
    LogDirFailed,
}

#[derive(Clone, Copy, Debug)]
pub struct PartitionWork {
    pub key: TopicIdPartition,
    pub is_leader: bool,
    pub is_movable: bool,
    /// A wrapping counter whose growth per second is the partition's load.
    pub work: u64,
}

/// The reason that a partition was not moved. It continues on its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MoveError {
    #[error("the broker has no such shard; its shards are numbered 0 to {last}")]
    UnknownShard { last: usize },
    #[error("the broker has no open replica of the partition")]
    NotOpen,
    #[error("partitions of internal topics cannot be moved")]
    InternalTopic,
    #[error("the partition is recovering, uploading a segment or waiting for its replicas or its disk; try again")]
    Busy,
    #[error("too many moves are in progress on the broker; try again")]
    TooManyMoves,
    #[error("the broker is shutting down or registering again")]
    ShuttingDown,
}

impl MoveError {
    pub fn code(self) -> ErrorCode {
        match self {
            Self::UnknownShard { .. } | Self::InternalTopic => ErrorCode::InvalidRequest,
            Self::NotOpen => ErrorCode::ReplicaNotAvailable,
            Self::Busy | Self::TooManyMoves => ErrorCode::RequestTimedOut,
            Self::ShuttingDown => ErrorCode::BrokerNotAvailable,
        }
    }
}
