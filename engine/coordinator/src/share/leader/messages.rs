//! The inputs and outputs of a [`super::ShareGroupLeader`].

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};

use super::acknowledgement::Acknowledgement;
use super::cursor::BatchCursor;
use super::partition::{AcquiredRecords, DeadLetters, FetchBudget};
use crate::Ticket;
use crate::share::ShareState;

/// A ShareFetch or ShareAcknowledge request.
#[derive(Clone, Debug)]
pub struct ShareRequest {
    pub member_id: String,
    pub connection_id: u64,
    /// 0 opens the member's session, -1 closes it, and each other request has the next epoch.
    pub session_epoch: i32,
    /// The acknowledgements of each partition that has any, or the error from parsing them.
    pub acknowledgements: BTreeMap<TopicIdPartition, Result<Vec<Acknowledgement>, ErrorCode>>,
    /// `None` for ShareAcknowledge.
    pub fetch: Option<FetchParams>,
}

#[derive(Clone, Debug)]
pub struct FetchParams {
    /// The partitions that the session gains.
    pub added: Vec<TopicIdPartition>,
    /// The partitions that the session loses.
    pub forgotten: Vec<TopicIdPartition>,
    /// A fetch whose budget has no records does not wait.
    pub budget: FetchBudget,
    pub min_bytes: usize,
    pub max_wait: Duration,
}

/// The part of a request that is rejected only because other brokers lead its partitions. A relay forwards it.
#[derive(Debug, Default)]
pub struct ForeignPartitions {
    pub fetched: Vec<TopicIdPartition>,
    pub acknowledgements: BTreeMap<TopicIdPartition, Vec<Acknowledgement>>,
    /// Whether the request also fetches from a partition that this broker leads.
    pub has_local_fetch: bool,
}

/// The partitions about which there is something to report, or the error of the session. The response that opens a
/// session has all of its partitions.
pub type ShareResponse = Result<BTreeMap<TopicIdPartition, PartitionResponse>, ErrorCode>;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionResponse {
    pub fetch_error: Option<ErrorCode>,
    /// If there is no error, the request's acknowledgements are stored.
    pub acknowledge_error: Option<ErrorCode>,
    pub records: AcquiredRecords,
}

/// Identifies a share-partition from one load to the next, so that no result reaches a later one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LoadId {
    pub partition: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    pub(super) number: u64,
}

/// What the host must do. It reports the result of each command but `Respond` exactly once.
#[derive(Debug)]
pub enum LeaderCommand {
    Respond(Ticket, ShareResponse),
    /// Reads the state from the share coordinator. If it has no start offset, the host chooses and stores one first, so
    /// that a later leader cannot choose a higher one.
    Load(LoadId),
    /// Reads the logs, and subscribes to their next change.
    Read(Vec<LogReadRequest>),
    /// Stores the state. After a failure, the next write follows at once, so the host must pause before it reports one.
    Write {
        id: LoadId,
        state_epoch: i32,
        state: ShareState,
    },
    /// Writes records to the dead-letter queue.
    WriteDeadLetters(LoadId, Vec<DeadLetters>),
}

/// The result of [`LeaderCommand::Load`].
#[derive(Debug)]
pub struct LoadedState {
    pub state_epoch: i32,
    pub start_offset: Offset,
    pub state: ShareState,
}

#[derive(Clone, Copy, Debug)]
pub struct LogReadRequest {
    pub id: LoadId,
    pub from: Offset,
    /// The number of records that the waiting fetches want. A read may return more or fewer.
    pub records: usize,
}

/// The result of a [`LogReadRequest`]. It has no batches if the offset is outside the log, or is still being
/// downloaded.
#[derive(Debug)]
pub struct LogReadResult {
    pub batches: BatchCursor,
    pub log_start_offset: Offset,
    /// The high watermark, or the last stable offset if the group reads only committed records.
    pub readable_end: Offset,
}
