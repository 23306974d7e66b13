//! The mailboxes of a broker's threads.
//!
//! Each shard has one mailbox, so that metadata updates and partition requests stay in order. The modules below the
//! server never see [`ShardMessage`]. Each of them gets senders that accept only its own message type.

use std::sync::Arc;

use sakia_coordinator::group::GroupCoordinator;
use sakia_coordinator::share::ShareCoordinator;
use sakia_coordinator::transaction::TransactionCoordinator;
use sakia_io::{OneshotSender, Receiver, Sender, mailbox};
use sakia_replica::cluster::messages::{ClusterUpdate, ControlMessage};
use sakia_replica::coordinators::CoordinatorRequest;
use sakia_replica::replica_manager::ShutdownProgress;
use sakia_replica::replica_manager::messages::{ReplicaMessage, ShardCheckpoint};
use sakia_replica::shard::fetcher_updates::FetcherUpdate;
use sakia_replica::share_fetch::ShareMessage;
use sakia_wal::backup::{BackupRequest, ChangedOffsetsRequest};
use sakia_wal::messages::{CombinerMessage, RemoteWalMessage};

use crate::api::MovedConnection;

/// Capacity of the control thread's mailbox. Senders wait when it is full.
const CONTROL_MAILBOX_CAPACITY: usize = 1024;

/// Capacity of the combiner's mailbox. When it is full, shards keep their ranges and retry.
const COMBINER_MAILBOX_CAPACITY: usize = 4096;

/// Capacity of a shard's mailbox. Senders wait when it is full. Responses never pass through it.
const SHARD_MAILBOX_CAPACITY: usize = 4096;
const _: () = assert!(super::shard::MESSAGES_PER_YIELD <= SHARD_MAILBOX_CAPACITY);

pub(super) enum ShardMessage {
    Replica(ReplicaMessage),
    Cluster(ClusterUpdate),
    RemoteWal(RemoteWalMessage),
    Fetcher(FetcherUpdate),
    Connection(Box<MovedConnection>),
    Group(CoordinatorRequest<GroupCoordinator>),
    ShareState(CoordinatorRequest<ShareCoordinator>),
    ShareFetch(Box<ShareMessage>),
    Transaction(CoordinatorRequest<TransactionCoordinator>),
    /// Only shard 0 receives these requests.
    Backup(BackupRequest),
    ChangedOffsets(ChangedOffsetsRequest),
    /// Flushes and closes all logs, responds with the checkpoint entries for each log directory, and stops the shard.
    Stop {
        progress: ShutdownProgress,
        reply: OneshotSender<Vec<ShardCheckpoint>>,
    },
    /// Stops the shard immediately after a fatal error, so that it acknowledges nothing more (R6).
    Halt,
}

impl ShardMessage {
    /// Names the receiver of the message, for the log of the stall detector.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Replica(_) => "the replica manager",
            Self::Cluster(_) => "the metadata cache",
            Self::RemoteWal(_) => "the remote WAL",
            Self::Fetcher(_) => "the replica fetchers",
            Self::Connection(_) => "the acceptor",
            Self::Group(_) => "the group coordinator",
            Self::ShareState(_) => "the share coordinator",
            Self::ShareFetch(_) => "a share group",
            Self::Transaction(_) => "the transaction coordinator",
            Self::Backup(_) | Self::ChangedOffsets(_) => "the backup writer",
            Self::Stop { .. } | Self::Halt => "the shard",
        }
    }
}

#[derive(Clone)]
pub(super) struct Mailboxes {
    /// Indexed by shard number.
    pub(super) shards: Arc<[Sender<ShardMessage>]>,
    /// `None` if the remote WAL is disabled.
    pub(super) combiner: Option<Sender<CombinerMessage>>,
    pub(super) control: Sender<ControlMessage>,
}

pub(super) struct Inboxes {
    pub(super) shards: Vec<Receiver<ShardMessage>>,
    pub(super) combiner: Receiver<CombinerMessage>,
    pub(super) control: Receiver<ControlMessage>,
}

impl Mailboxes {
    pub(super) fn new(shard_count: usize, has_combiner: bool) -> (Self, Inboxes) {
        let (shards, inboxes): (Vec<_>, Vec<_>) = (0..shard_count).map(|_| mailbox(SHARD_MAILBOX_CAPACITY)).unzip();
        let (control, control_inbox) = mailbox(CONTROL_MAILBOX_CAPACITY);
        let (combiner, combiner_inbox) = mailbox(COMBINER_MAILBOX_CAPACITY);
        let mailboxes = Self { shards: shards.into(), combiner: has_combiner.then_some(combiner), control };
        (mailboxes, Inboxes { shards: inboxes, combiner: combiner_inbox, control: control_inbox })
    }

    /// Returns a sender of one module's messages for each shard.
    pub(super) fn to_shards<M: 'static>(&self, wrap: fn(M) -> ShardMessage) -> Arc<[Sender<M>]> {
        self.shards.iter().map(|shard| shard.map(wrap)).collect()
    }

    /// Returns a sender of one module's messages to the combiner, if there is one.
    pub(super) fn to_combiner<M: 'static>(&self, wrap: fn(M) -> CombinerMessage) -> Option<Sender<M>> {
        self.combiner.as_ref().map(|combiner| combiner.map(wrap))
    }
}
