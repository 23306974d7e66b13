//! Implements openraft's network traits on top of `voters` and the `Peers` transport.
//!
//! Every request has a timeout, and Raft retries failed requests.

use std::future::Future;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use openraft::async_runtime::Select2;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use sakia_protocol::ids::BrokerId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::peers::PeerMessage;
use crate::quorum::member::Member;
use crate::quorum::voters::Voters;
use crate::raft_types::{Quorum, Vote, node_id};
use crate::snapshot_transfer::{ChunkOutcome, SnapshotChunk};

/// Creates Raft clients for the other members.
pub(crate) struct Network(pub(crate) Rc<Voters>);

pub(crate) struct RaftClient {
    voters: Rc<Voters>,
    to: BrokerId,
    member: Member,
    /// The message type for `append_entries` calls, which separates heartbeats from replication.
    append_message: PeerMessage,
    /// The position that the member has last requested. Raft retries a failed transfer with the same client.
    snapshot_position: usize,
}

impl Network {
    fn client(&self, target: u64, member: &Member, append_message: PeerMessage) -> RaftClient {
        RaftClient {
            voters: self.0.clone(),
            to: node_id(target),
            member: member.clone(),
            append_message,
            snapshot_position: 0,
        }
    }
}

impl RaftNetworkFactory<Quorum> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, member: &Member) -> RaftClient {
        self.client(target, member, PeerMessage::AppendEntries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &Member) -> RaftClient {
        self.client(target, member, PeerMessage::Heartbeat)
    }
}

impl RaftClient {
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        message: PeerMessage,
        request: &Q,
    ) -> Result<A, Unreachable<Quorum>> {
        self.voters.call(self.to, &self.member, message, request).await.map_err(Unreachable::from_string)
    }
}

impl RaftNetworkV2<Quorum> for RaftClient {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Quorum>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Quorum>, RPCError<Quorum>> {
        Ok(self.call(self.append_message, &request).await?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Quorum>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Quorum>, RPCError<Quorum>> {
        Ok(self.call(PeerMessage::Vote, &request).await?)
    }

    // openraft's default implementation grants every pre-vote without contacting the voter.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<Quorum>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Quorum>, RPCError<Quorum>> {
        Ok(self.call(PeerMessage::PreVote, &request).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<Quorum, Bytes>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Quorum>, StreamingError<Quorum>> {
        let sending = async {
            loop {
                let chunk = SnapshotChunk::at(vote, &snapshot.meta, &snapshot.snapshot, self.snapshot_position);
                let outcome: ChunkOutcome<SnapshotResponse<Quorum>> =
                    self.call(PeerMessage::InstallSnapshot, &chunk).await?;
                match outcome {
                    ChunkOutcome::ContinueAt(position) => self.snapshot_position = position,
                    ChunkOutcome::Complete(response) => return Ok(response),
                }
            }
        };
        match Quorum::select2(pin!(cancel), pin!(sending)).await {
            Select2::First(closed) => Err(closed.into()),
            Select2::Second(sent) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Quorum>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Quorum>, RPCError<Quorum>> {
        Ok(self.call(PeerMessage::TransferLeader, &request).await?)
    }
}
