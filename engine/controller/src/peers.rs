//! The request-response transport between controllers.
//!
//! The `server` module implements [`Peers`] and delivers incoming messages to `Controller::handle_peer_message`.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;

use crate::quorum::member::Endpoint;

/// The type of a message between controllers. Raft tolerates the loss of any message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PeerMessage {
    /// Replicates log entries and the commit index.
    AppendEntries,
    /// An `AppendEntries` without entries. It is a separate type so that replication cannot delay it.
    Heartbeat,
    Vote,
    /// Checks whether a vote would be granted, before the sender starts an election.
    PreVote,
    InstallSnapshot,
    /// Asks a voter to take over Raft leadership.
    TransferLeader,
    /// Describes the sender to the leader, or asks where the leader is. This is not a Raft message.
    Announce,
}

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

pub type PeerResponseFuture = Pin<Box<dyn Future<Output = Result<Bytes, PeerError>>>>;

/// Connections to the other controllers.
pub trait Peers {
    /// Sends a message to a controller and waits up to `limit` for the response.
    ///
    /// Messages of different types must not block each other.
    fn send(&self, to: &Endpoint, message: PeerMessage, body: Bytes, limit: Duration) -> PeerResponseFuture;
}
