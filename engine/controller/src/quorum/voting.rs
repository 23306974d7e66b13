//! The parts of a controller that deal with other voters.
//!
//! This module handles peer messages, decides whether this node may stand for election, reports the quorum's state,
//! and transfers Raft leadership on shutdown.

use std::cell::Cell;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse};
use openraft::storage::Snapshot;
use openraft::{EntryPayload, ReadPolicy};
use sakia_io::{Instant, sleep, timeout};
use sakia_protocol::ids::{BrokerId, MetadataIndex, Uuid};

use super::member::{Endpoint, Member, Members};
use super::voters::HandlerError;
use crate::controller::Controller;
use crate::limits::{CANDIDACY_CHECK_INTERVAL, CAUGHT_UP_LAG_MAX, LEADERSHIP_TRANSFER_TIMEOUT};
use crate::node_types::{Leadership, RaftFuture};
use crate::peers::{PeerDecodeError, PeerMessage};
use crate::raft_types::{LogId, Quorum, node_id, raft_id};
use crate::runtime::ShardInstant;
use crate::snapshot_transfer::{ChunkOutcome, SnapshotChunk};

/// A controller as this node sees it. Only the leader knows the progress of other controllers.
#[derive(Clone, Debug)]
pub struct ControllerState {
    /// The controller's `node.id`.
    pub id: BrokerId,
    /// Whether the controller is a voter rather than an observer.
    pub is_voter: bool,
    /// The controller's `directory.id`. It is unknown until an initial voter has announced itself.
    pub directory_id: Option<Uuid>,
    pub endpoint: Option<Endpoint>,
    /// The last entry that the controller is known to have.
    pub last_index: Option<MetadataIndex>,
    pub last_contact: Option<Instant>,
    /// When the controller was last seen to have all committed entries.
    pub last_caught_up: Option<Instant>,
    /// The highest format level that the controller supports, if it has responded recently.
    pub max_level: Option<i16>,
}

/// Keeps this node from standing for election while its membership is changing.
struct CandidacyPause<'a>(&'a Cell<usize>);

impl Drop for CandidacyPause<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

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
        let voters = &self.0.voters;
        let raft = &self.0.raft;
        Box::pin(async move {
            match message {
                PeerMessage::AppendEntries | PeerMessage::Heartbeat => {
                    voters.handle(message, body, async |request| self.append_entries(request).await).await
                }
                PeerMessage::Vote => {
                    voters.handle(message, body, async |request| raft.vote(request).await.map_err(stopped)).await
                }
                PeerMessage::PreVote => {
                    voters.handle(message, body, async |request| raft.pre_vote(request).await.map_err(stopped)).await
                }
                PeerMessage::InstallSnapshot => {
                    voters.handle(message, body, async |chunk| self.receive_snapshot_chunk(chunk).await).await
                }
                PeerMessage::TransferLeader => {
                    let transfer = async |request| raft.handle_transfer_leader(request).await.map_err(stopped);
                    voters.handle(message, body, transfer).await
                }
                PeerMessage::Announce => self.handle_announcement(body),
            }
        })
    }

    async fn append_entries(
        &self,
        request: AppendEntriesRequest<Quorum>,
    ) -> Result<AppendEntriesResponse<Quorum>, HandlerError> {
        let known = self.0.startup_commit_index.get();
        self.0.startup_commit_index.set(known.or(request.leader_commit.map(|commit| commit.index)));
        if !request.entries.is_empty() {
            // A leader sends no entries while it sends a snapshot, so any transfer is over.
            self.0.incoming.take();
        }
        let changes_members = request.entries.iter().any(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
        let append = self.0.raft.append_entries(request);
        let response = if changes_members { self.without_candidacy(append).await } else { append.await };
        response.map_err(stopped)
    }

    /// Runs a Raft call that may change the membership, and allows elections again only after checking the result.
    async fn without_candidacy<T>(&self, call: impl Future<Output = T>) -> T {
        self.0.candidacy_pauses.set(self.0.candidacy_pauses.get() + 1);
        let pause = CandidacyPause(&self.0.candidacy_pauses);
        self.0.raft.runtime_config().elect(false);
        let result = call.await;
        drop(pause);
        self.update_candidacy().await;
        result
    }

    /// Allows elections unless the membership lists this node's ID for a predecessor with another disk.
    ///
    /// A node that replays the log passes through old memberships. If its predecessor was the only voter in one of
    /// them, the node would otherwise elect itself at once.
    pub(crate) async fn update_candidacy(&self) {
        let id = raft_id(self.0.config.node_id);
        let storage = self.0.voters.directories.own();
        let may_campaign = self.0.raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective();
            let vote = state.vote_ref().leader_id;
            match membership.get_node(&id).and_then(|member| member.storage) {
                Some(recorded) => recorded == storage,
                // The node that founded a quorum of one has never followed another.
                None => membership.voter_ids().ne([id]) || vote.term == 0 || vote.voted_for == id,
            }
        });
        let may_campaign = may_campaign.await.unwrap_or(false);
        self.0.raft.runtime_config().elect(may_campaign && self.0.candidacy_pauses.get() == 0);
    }

    /// Adds a snapshot chunk. After the last chunk, installs the snapshot and returns Raft's response.
    async fn receive_snapshot_chunk(
        &self,
        chunk: SnapshotChunk,
    ) -> Result<ChunkOutcome<SnapshotResponse<Quorum>>, HandlerError> {
        let vote = chunk.vote;
        let meta = chunk.meta.clone();
        let outcome = self.0.incoming.borrow_mut().add(chunk);
        match outcome {
            ChunkOutcome::ContinueAt(position) => Ok(ChunkOutcome::ContinueAt(position)),
            ChunkOutcome::Complete(snapshot) => {
                let install = self.0.raft.install_full_snapshot(vote, Snapshot { meta, snapshot });
                self.without_candidacy(install).await.map(ChunkOutcome::Complete).map_err(stopped)
            }
        }
    }

    /// Returns this node's view of the Raft leadership.
    pub fn leadership(&self) -> Leadership {
        let metrics = self.0.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        Leadership {
            leader: metrics.current_leader.map(node_id),
            term: metrics.vote.leader_id.term,
            active: self.active_epoch(),
        }
    }

    /// Returns the voters and observers in the latest membership, followed by the controllers that have announced
    /// themselves to this node but are not members yet. One of those can have the node ID of a member.
    pub fn controllers(&self) -> Vec<ControllerState> {
        self.record_progress();
        let members = self.members();
        let voters = &self.0.voters;
        let unreached = |id, member: &Member| ControllerState {
            id,
            is_voter: false,
            directory_id: member.directory_id(),
            endpoint: member.endpoint.clone(),
            last_index: None,
            last_contact: None,
            last_caught_up: None,
            max_level: None,
        };
        let state = |(&id, member): (&BrokerId, &Member)| ControllerState {
            is_voter: members.voters.contains(&id),
            endpoint: voters.endpoint(id),
            last_index: self.last_index(id),
            last_contact: voters.contact(id).map(|contact| contact.at),
            last_caught_up: voters.contact(id).and_then(|contact| contact.caught_up_at),
            max_level: if voters.is_live(id) { voters.contact(id).map(|contact| contact.max_level) } else { None },
            ..unreached(id, member)
        };
        let mut states: Vec<_> = members.all.iter().map(state).collect();
        for (id, applicant) in self.0.applicants.borrow().recent() {
            let is_other = |member: &Member| member.storage.is_some() && member.storage != applicant.member.storage;
            if members.all.get(&id).is_none_or(is_other) {
                states.push(unreached(id, &applicant.member));
            }
        }
        states
    }

    /// Returns the last entry that a member is known to have.
    pub fn last_index(&self, id: BrokerId) -> Option<MetadataIndex> {
        let last = if id == self.0.config.node_id {
            self.0.raft.data_metrics().borrow_watched().last_log
        } else {
            self.last_replicated(id)
        };
        MetadataIndex::from_wire(i64::try_from(last?.index).ok()?)
    }

    /// Returns the ID of the last entry that a member has acknowledged to this leader.
    fn last_replicated(&self, id: BrokerId) -> Option<LogId> {
        let metrics = self.0.raft.data_metrics();
        *metrics.borrow_watched().replication.as_ref()?.get(&raft_id(id))?
    }

    /// Notes which members have all committed entries.
    pub(super) fn record_progress(&self) {
        let committed = Some(self.commit_index());
        self.0.voters.mark_caught_up(|id| self.last_index(id) >= committed);
    }

    /// Returns whether a member has the latest membership and is at most [`CAUGHT_UP_LAG_MAX`] entries behind.
    pub(super) fn is_caught_up(&self, id: BrokerId) -> bool {
        let is_past_membership = self.last_replicated(id) >= *self.0.voters.membership().log_id();
        is_past_membership
            && self.last_index(id).is_some_and(|last| last.get() + CAUGHT_UP_LAG_MAX >= self.commit_index().get())
    }

    /// Returns whether the latest membership lists this node as a voter.
    pub fn is_voter(&self) -> bool {
        let id = raft_id(self.0.config.node_id);
        let membership = self.0.voters.membership();
        let storage = membership.get_node(&id).and_then(|member| member.storage);
        membership.voter_ids().any(|voter| voter == id)
            && storage.is_none_or(|storage| storage == self.0.voters.directories.own())
    }

    /// Returns the cluster ID from the log or, while the log has none, from another controller.
    pub fn cluster_id(&self) -> Option<String> {
        let id = self.image().cluster_id.clone();
        if id.is_empty() { self.0.voters.reported_cluster_id() } else { Some(id) }
    }

    pub(super) fn members(&self) -> Members {
        Members::of(&self.0.voters.membership())
    }

    /// Returns the metadata index that each broker reported as applied in its last heartbeat to this controller, and
    /// the time of that heartbeat.
    pub fn followers(&self) -> Vec<(BrokerId, Option<(MetadataIndex, Instant)>)> {
        let sessions = self.0.sessions.borrow();
        let image = self.image();
        let progress =
            |broker, epoch| sessions.applied(broker, epoch).map(|(index, at)| (index, Instant::from_duration(at)));
        image.brokers.iter().map(|(broker, known)| (*broker, progress(*broker, known.epoch))).collect()
    }

    /// Returns whether a majority has acknowledged this leader within the election timeout.
    ///
    /// A partitioned leader cannot commit anything, but it must also stop renewing broker sessions.
    pub(crate) fn has_quorum_lease(&self) -> bool {
        if self.0.voters.membership().voter_ids().eq([raft_id(self.0.config.node_id)]) {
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
        let others = self.members().voters.into_iter().filter(|id| *id != self.0.config.node_id);
        let Some(next) = others.max_by_key(|voter| (self.last_replicated(*voter), -voter.get())) else {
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

    /// Corrects the candidacy after a membership was truncated, or after the handler of a message was cancelled.
    /// Also keeps the addresses ready that an election needs.
    pub(crate) async fn run_candidacy_loop(self) {
        loop {
            self.0.voters.prefetch_addresses();
            sleep(CANDIDACY_CHECK_INTERVAL).await;
            self.update_candidacy().await;
        }
    }
}
