//! The request-response transport between controllers.
//!
//! The broker crate implements [`Peers`] and delivers incoming messages to `Controller::handle_peer_message`.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::ids::BrokerId;

/// The type of a message between controllers. Raft tolerates the loss of any message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PeerMessage {
    /// Replicates log entries and the commit index.
    AppendEntries,
    /// An `AppendEntries` without entries. It is a separate type so that replication cannot delay it.
    Heartbeat,
    /// Requests a vote for a candidate.
    Vote,
    /// Checks whether a vote would be granted, before the sender starts an election.
    PreVote,
    /// Carries one chunk of a snapshot.
    InstallSnapshot,
    /// Asks a voter to take over Raft leadership.
    TransferLeader,
}

/// A message from another controller that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("failed to decode a message from another controller: {0}")]
pub struct PeerDecodeError(pub(crate) ciborium::de::Error<io::Error>);

/// A request that got no response. The peer may still have received it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct PeerError {
    /// A human-readable description of the failure.
    pub reason: String,
}

/// The future response to a peer request.
pub type PeerResponseFuture = Pin<Box<dyn Future<Output = Result<Bytes, PeerError>>>>;

/// Connections to the other voters.
pub trait Peers {
    /// Sends a message to a voter and waits up to `limit` for the response.
    ///
    /// Messages of different types must not block each other.
    fn send(&self, voter: BrokerId, message: PeerMessage, body: Bytes, limit: Duration) -> PeerResponseFuture;
}

/// The transport for a single-voter quorum, which fails every request.
pub struct NoPeers;

impl Peers for NoPeers {
    fn send(&self, voter: BrokerId, _: PeerMessage, _: Bytes, _: Duration) -> PeerResponseFuture {
        Box::pin(async move { Err(PeerError { reason: format!("no connection to controller {voter} is configured") }) })
    }
}
