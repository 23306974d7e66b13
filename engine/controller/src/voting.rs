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
use crate::folders::FolderId;
use crate::limits::{ADMISSION_LOOK, ADMISSION_MAX, LEADERSHIP_TRANSFER_MAX};
use crate::node_types::{Leadership, UnderWay};
use crate::parts::{SnapshotPart, Taken};
use crate::peers::PeerMessage;
use crate::raft_types::{LogId, Quorum, node_id, raft_id};
use crate::runtime::ShardInstant;
use crate::state_machine::StateMachine;

type Node = Raft<Quorum, StateMachine>;

fn stopped(_: impl std::fmt::Display) -> String {
    "the controller has stopped".to_owned()
}

impl Controller {
    /// Handles a message that another controller sent through its `Peers` transport, and returns the response.
    ///
    /// # Errors
    /// A description of the problem if the message cannot be decoded.
    pub fn answer_peer<'a>(&'a self, message: PeerMessage, body: &'a [u8]) -> UnderWay<'a, Result<Bytes, String>> {
        Box::pin(self.answer_of_raft(message, body))
    }

    async fn answer_of_raft(&self, message: PeerMessage, body: &[u8]) -> Result<Bytes, String> {
        let (voters, raft) = (&self.0.voters, &self.0.raft);
        match message {
            PeerMessage::AppendEntries | PeerMessage::Heartbeat => {
                voters.answer(body, async |request| raft.append_entries(request).await.map_err(stopped)).await
            }
            PeerMessage::Vote => voters.answer(body, async |request| raft.vote(request).await.map_err(stopped)).await,
            PeerMessage::PreVote => {
                voters.answer(body, async |request| raft.pre_vote(request).await.map_err(stopped)).await
            }
            PeerMessage::InstallSnapshot => voters.answer(body, async |part| self.take_snapshot_part(part).await).await,
            PeerMessage::TransferLeader => {
                voters.answer(body, async |request| raft.handle_transfer_leader(request).await.map_err(stopped)).await
            }
        }
    }

    /// Adds a snapshot chunk. After the last chunk, installs the snapshot and returns Raft's response.
    async fn take_snapshot_part(&self, part: SnapshotPart) -> Result<Option<SnapshotResponse<Quorum>>, String> {
        let (vote, meta) = (part.vote, part.meta.clone());
        let taken = self.0.incoming.borrow_mut().take(part);
        match taken {
            Taken::More => Ok(None),
            Taken::Disordered => Err("received a snapshot chunk out of order".to_owned()),
            Taken::Whole(bytes) => {
                let snapshot = Snapshot { meta, snapshot: Bytes::from(bytes) };
                self.0.raft.install_full_snapshot(vote, snapshot).await.map(Some).map_err(stopped)
            }
        }
    }

    /// Returns this node's view of the Raft leadership.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        let seen = self.0.raft.server_metrics();
        let seen = seen.borrow_watched();
        Leadership {
            leader: seen.current_leader.map(node_id),
            term: seen.vote.leader_id.term,
            active: self.active_epoch(),
        }
    }

    /// Returns the last log index of each voter. Only the leader knows the indexes of other voters.
    #[must_use]
    pub fn voters(&self) -> Vec<(BrokerId, Option<MetadataIndex>)> {
        let own = self.0.raft.data_metrics().borrow_watched().last_log;
        let last = |voter| if voter == self.0.config.node_id { own } else { confirmed_by(&self.0.raft, voter) };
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
    pub(crate) fn is_confirmed(&self) -> bool {
        if self.0.config.voters.len() == 1 {
            return true;
        }
        let seen = self.0.raft.data_metrics();
        let heard = seen.borrow_watched().last_quorum_acked.map(|moment| *moment);
        heard.is_some_and(|moment| ShardInstant::now_here() - moment < self.0.config.election_timeout.end)
    }

    /// Confirms with a quorum that this node is the leader and has therefore seen every committed entry.
    pub fn confirm(&self) -> UnderWay<'_, bool> {
        Box::pin(async {
            let asked = self.0.raft.ensure_linearizable(ReadPolicy::ReadIndex);
            matches!(timeout(self.0.config.propose_timeout, asked).await, Ok(Ok(_)))
        })
    }

    /// Transfers Raft leadership to the most up-to-date voter, if this node is the leader.
    pub(crate) async fn hand_over_leadership(&self) {
        let mut seen = self.0.raft.server_metrics();
        if !seen.borrow_and_update().state.is_leader() {
            return;
        }
        let Some(next) = self.0.voters.others().max_by_key(|voter| (confirmed_by(&self.0.raft, *voter), -voter.get()))
        else {
            return;
        };
        let given = async {
            self.0.raft.trigger().transfer_leader(raft_id(next)).await.ok()?;
            while seen.borrow_and_update().state.is_leader() {
                seen.changed().await.ok()?;
            }
            Some(())
        };
        match timeout(LEADERSHIP_TRANSFER_MAX, given).await {
            Ok(_) => tracing::info!(node = %self.0.config.node_id, "transferred Raft leadership to another controller"),
            Err(_) => tracing::info!(node = %self.0.config.node_id, "timed out transferring Raft leadership"),
        }
    }

    /// Periodically admits voters whose metadata directory was replaced.
    ///
    /// Such a voter has forgotten its votes and the entries that it acknowledged. It can count towards a majority again
    /// once every other voter has acknowledged an entry written after the loss. All other voters then have every
    /// committed entry and follow this leader, so nothing depends on the lost directory.
    pub(crate) async fn admit_replaced(self) {
        loop {
            sleep(ADMISSION_LOOK).await;
            let replaced = self.0.voters.take_replaced();
            if replaced.is_empty() || !self.is_active() || !self.all_others_confirm(&replaced).await {
                continue;
            }
            for (voter, folder) in replaced {
                match self.0.voters.folders.admit(voter, folder).await {
                    Ok(()) => {
                        tracing::warn!(%voter, "admitted a controller with a new metadata log directory to the quorum")
                    }
                    Err(error) => tracing::error!(%error, %voter, "failed to persist a controller's new directory ID"),
                }
            }
        }
    }

    /// Writes a blank entry and returns whether every voter that kept its directory acknowledged it in time.
    async fn all_others_confirm(&self, replaced: &BTreeMap<BrokerId, FolderId>) -> bool {
        let raft = &self.0.raft;
        let others: Vec<BrokerId> = self.0.voters.others().filter(|voter| !replaced.contains_key(voter)).collect();
        let confirmed = async {
            let written = raft.write_blank().await.ok()?;
            let mut seen = raft.data_metrics();
            while others.iter().any(|voter| confirmed_by(raft, *voter) < Some(written.log_id)) {
                seen.changed().await.ok()?;
            }
            Some(())
        };
        matches!(timeout(ADMISSION_MAX, confirmed).await, Ok(Some(())))
    }
}

/// Returns the ID of the last entry that `voter` has acknowledged to this leader.
fn confirmed_by(raft: &Node, voter: BrokerId) -> Option<LogId> {
    let seen = raft.data_metrics();
    let seen = seen.borrow_watched();
    seen.replication.as_ref().and_then(|rows| rows.get(&raft_id(voter)).copied().flatten())
}
