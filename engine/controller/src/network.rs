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
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use sakia_protocol::ids::BrokerId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::parts::SnapshotPart;
use crate::peers::PeerMessage;
use crate::raft_types::{Quorum, Vote, node_id};
use crate::voters::Voters;

/// Creates Raft clients for the other voters. Their addresses come from the configuration, not from the log.
pub(crate) struct Network(pub(crate) Rc<Voters>);

/// A Raft client for one voter.
pub(crate) struct Line {
    voters: Rc<Voters>,
    to: BrokerId,
    /// The message type for `append_entries` calls, which separates heartbeats from replication.
    entries: PeerMessage,
}

impl Network {
    fn line(&self, target: u64, entries: PeerMessage) -> Line {
        Line { voters: self.0.clone(), to: node_id(target), entries }
    }
}

impl RaftNetworkFactory<Quorum> for Network {
    type Network = Line;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> Line {
        self.line(target, PeerMessage::AppendEntries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &BasicNode) -> Line {
        self.line(target, PeerMessage::Heartbeat)
    }
}

impl Line {
    async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        message: PeerMessage,
        request: &Q,
    ) -> Result<A, Unreachable<Quorum>> {
        self.voters.ask(self.to, message, request).await.map_err(Unreachable::from_string)
    }
}

impl RaftNetworkV2<Quorum> for Line {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Quorum>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Quorum>, RPCError<Quorum>> {
        Ok(self.ask(self.entries, &request).await?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Quorum>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Quorum>, RPCError<Quorum>> {
        Ok(self.ask(PeerMessage::Vote, &request).await?)
    }

    // openraft's default implementation grants every pre-vote without contacting the voter.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<Quorum>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Quorum>, RPCError<Quorum>> {
        Ok(self.ask(PeerMessage::PreVote, &request).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<Quorum, Bytes>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Quorum>, StreamingError<Quorum>> {
        let sending = async {
            let mut position = 0;
            loop {
                let part = SnapshotPart::cut(vote, &snapshot.meta, &snapshot.snapshot, position);
                let installed: Option<SnapshotResponse<Quorum>> = self.ask(PeerMessage::InstallSnapshot, &part).await?;
                match (installed, part.next()) {
                    (Some(response), _) => return Ok(response),
                    (None, Some(next)) => position = next,
                    (None, None) => {
                        return Err(Unreachable::from_string(
                            "the peer received the last snapshot chunk but did not install the snapshot",
                        )
                        .into());
                    }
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
        Ok(self.ask(PeerMessage::TransferLeader, &request).await?)
    }
}
