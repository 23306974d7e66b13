//! The parts of a controller that deal with other voters.
//!
//! This module handles peer messages, reports the quorum's state, transfers Raft leadership on shutdown, and admits
//! voters that lost their metadata directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::SnapshotResponse;
use openraft::storage::Snapshot;
use openraft::{Raft, ReadPolicy};
use sakia_io::{sleep, timeout};
use sakia_protocol::ids::{BrokerId, MetadataIndex};

use crate::controller::Controller;
use crate::limits::{ADMISSION_CHECK_INTERVAL, ADMISSION_TIMEOUT, LEADERSHIP_TRANSFER_TIMEOUT};
use crate::node_types::{Leadership, RaftFuture};
use crate::peers::{PeerDecodeError, PeerMessage};
use crate::raft_types::{LogId, Quorum, node_id, raft_id};
use crate::runtime::ShardInstant;
use crate::snapshot_transfer::{ChunkOutcome, SnapshotChunk};
use crate::state_machine::StateMachine;
use crate::voter_directories::DirectoryId;
use crate::voters::HandlerError;

type Node = Raft<Quorum, StateMachine>;

fn stopped(_: impl std::fmt::Display) -> HandlerError {
    HandlerError::Stopped
}

impl Controller {
    /// Handles a message that another controller sent through its `Peers` transport, and returns the response.
    ///
    /// # Errors
    /// [`PeerDecodeError`] if the message cannot be decoded.
    pub fn handle_peer_message<'a>(
        &'a self,
        message: PeerMessage,
        body: &'a [u8],
    ) -> RaftFuture<'a, Result<Bytes, PeerDecodeError>> {
        Box::pin(self.dispatch_to_raft(message, body))
    }

    async fn dispatch_to_raft(&self, message: PeerMessage, body: &[u8]) -> Result<Bytes, PeerDecodeError> {
        let (voters, raft) = (&self.0.voters, &self.0.raft);
        match message {
            PeerMessage::AppendEntries | PeerMessage::Heartbeat => {
                voters.handle(body, async |request| raft.append_entries(request).await.map_err(stopped)).await
            }
            PeerMessage::Vote => voters.handle(body, async |request| raft.vote(request).await.map_err(stopped)).await,
            PeerMessage::PreVote => {
                voters.handle(body, async |request| raft.pre_vote(request).await.map_err(stopped)).await
            }
            PeerMessage::InstallSnapshot => {
                voters.handle(body, async |chunk| self.receive_snapshot_chunk(chunk).await).await
            }
            PeerMessage::TransferLeader => {
                voters.handle(body, async |request| raft.handle_transfer_leader(request).await.map_err(stopped)).await
            }
        }
    }

    /// Adds a snapshot chunk. After the last chunk, installs the snapshot and returns Raft's response.
    async fn receive_snapshot_chunk(
        &self,
        chunk: SnapshotChunk,
    ) -> Result<Option<SnapshotResponse<Quorum>>, HandlerError> {
        let (vote, meta) = (chunk.vote, chunk.meta.clone());
        let outcome = self.0.incoming.borrow_mut().add(chunk);
        match outcome {
            ChunkOutcome::Incomplete => Ok(None),
            ChunkOutcome::OutOfOrder => Err(HandlerError::SnapshotChunkOutOfOrder),
            ChunkOutcome::Complete(bytes) => {
                let snapshot = Snapshot { meta, snapshot: Bytes::from(bytes) };
                self.0.raft.install_full_snapshot(vote, snapshot).await.map(Some).map_err(stopped)
            }
        }
    }

    /// Returns this node's view of the Raft leadership.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        let metrics = self.0.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        Leadership {
            leader: metrics.current_leader.map(node_id),
            term: metrics.vote.leader_id.term,
            active: self.active_epoch(),
        }
    }

    /// Returns the last log index of each voter. Only the leader knows the indexes of other voters.
    #[must_use]
    pub fn voters(&self) -> Vec<(BrokerId, Option<MetadataIndex>)> {
        let own = self.0.raft.data_metrics().borrow_watched().last_log;
        let last = |voter| if voter == self.0.config.node_id { own } else { last_replicated(&self.0.raft, voter) };
        let index = |log_id: LogId| MetadataIndex::from_wire(i64::try_from(log_id.index).ok()?);
        self.0.config.voters.iter().map(|voter| (*voter, last(*voter).and_then(index))).collect()
    }

    /// Returns the metadata index that each broker reported as applied in its last heartbeat to this controller.
    #[must_use]
    pub fn followers(&self) -> Vec<(BrokerId, Option<MetadataIndex>)> {
        let (sessions, image) = (self.0.sessions.borrow(), self.image());
        image.brokers.iter().map(|(broker, known)| (*broker, sessions.applied(*broker, known.epoch))).collect()
    }

    /// Returns whether a majority has acknowledged this leader within the election timeout.
    ///
    /// A partitioned leader cannot commit anything, but it must also stop renewing broker sessions.
    pub(crate) fn has_quorum_lease(&self) -> bool {
        if self.0.config.voters.len() == 1 {
            return true;
        }
        let metrics = self.0.raft.data_metrics();
        let last_acked = metrics.borrow_watched().last_quorum_acked.map(|instant| *instant);
        last_acked.is_some_and(|instant| ShardInstant::current() - instant < self.0.config.election_timeout.end)
    }

    /// Confirms with a quorum that this node is the leader and has therefore seen every committed entry.
    pub fn verify_leadership(&self) -> RaftFuture<'_, bool> {
        Box::pin(async {
            let read_index = self.0.raft.ensure_linearizable(ReadPolicy::ReadIndex);
            matches!(timeout(self.0.config.propose_timeout, read_index).await, Ok(Ok(_)))
        })
    }

    /// Transfers Raft leadership to the most up-to-date voter, if this node is the leader.
    pub(crate) async fn transfer_raft_leadership(&self) {
        let mut metrics = self.0.raft.server_metrics();
        if !metrics.borrow_and_update().state.is_leader() {
            return;
        }
        let Some(next) =
            self.0.voters.others().max_by_key(|voter| (last_replicated(&self.0.raft, *voter), -voter.get()))
        else {
            return;
        };
        let transfer = async {
            self.0.raft.trigger().transfer_leader(raft_id(next)).await.ok()?;
            while metrics.borrow_and_update().state.is_leader() {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        match timeout(LEADERSHIP_TRANSFER_TIMEOUT, transfer).await {
            Ok(_) => tracing::info!(node = %self.0.config.node_id, "transferred Raft leadership to another controller"),
            Err(_) => tracing::info!(node = %self.0.config.node_id, "timed out transferring Raft leadership"),
        }
    }

    /// Periodically admits voters whose metadata directory was replaced.
    ///
    /// Such a voter has forgotten its votes and the entries that it acknowledged. It can count towards a majority again
    /// once every other voter has acknowledged an entry written after the loss. All other voters then have every
    /// committed entry and follow this leader, so nothing depends on the lost directory.
    pub(crate) async fn run_admission_loop(self) {
        loop {
            sleep(ADMISSION_CHECK_INTERVAL).await;
            let replaced = self.0.voters.take_replaced();
            if replaced.is_empty() || !self.is_active() || !self.replicate_to_intact_voters(&replaced).await {
                continue;
            }
            for (voter, directory) in replaced {
                match self.0.voters.directories.admit(voter, directory).await {
                    Ok(()) => {
                        tracing::warn!(%voter, "admitted a controller with a new metadata log directory to the quorum")
                    }
                    Err(error) => tracing::error!(%error, %voter, "failed to persist a controller's new directory ID"),
                }
            }
        }
    }

    /// Writes a blank entry and returns whether every voter that kept its directory acknowledged it in time.
    async fn replicate_to_intact_voters(&self, replaced: &BTreeMap<BrokerId, DirectoryId>) -> bool {
        let raft = &self.0.raft;
        let others: Vec<BrokerId> = self.0.voters.others().filter(|voter| !replaced.contains_key(voter)).collect();
        let replicated = async {
            let written = raft.write_blank().await.ok()?;
            let mut metrics = raft.data_metrics();
            while others.iter().any(|voter| last_replicated(raft, *voter) < Some(written.log_id)) {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        matches!(timeout(ADMISSION_TIMEOUT, replicated).await, Ok(Some(())))
    }
}

/// Returns the ID of the last entry that `voter` has acknowledged to this leader.
fn last_replicated(raft: &Node, voter: BrokerId) -> Option<LogId> {
    let metrics = raft.data_metrics();
    let metrics = metrics.borrow_watched();
    metrics.replication.as_ref().and_then(|progress| progress.get(&raft_id(voter)).copied().flatten())
}
