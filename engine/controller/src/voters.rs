//! Wraps Raft messages in envelopes and validates the envelopes of other voters.
//!
//! Each message is a CBOR envelope with the sender and recipient, the sender's cluster ID, voter set and directory IDs,
//! and the Raft message. The envelope's field names are part of the wire format.
//!
//! Raft never sees a message from a node that belongs to another cluster, has a different voter set or has lost its
//! directory. A node that has lost its own directory rejects all messages until it is admitted again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::{Instant, now};
use sakia_protocol::ids::BrokerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::limits::{PEER_REQUEST_TIMEOUT, PEER_WARNING_INTERVAL};
use crate::peers::{PeerDecodeError, PeerError, PeerMessage, Peers};
use crate::state_machine::StateMachine;
use crate::voter_directories::{DirectoryId, VoterDirectories, VoterDirectoryStore};

#[derive(Serialize, Deserialize)]
struct Envelope<B> {
    from: i32,
    to: i32,
    /// The cluster ID. It is empty until the first controller becomes active.
    cluster: String,
    voters: Vec<i32>,
    #[serde(rename = "folder")]
    directory: DirectoryId,
    known: VoterDirectories,
    body: B,
}

/// The reason why a peer's message is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerRejection {
    #[error("a message for controller {0} reached controller {1}; check the addresses in controller.quorum.voters")]
    WrongAddress(i32, i32),
    #[error("controllers have different voters in controller.quorum.voters: {0:?} and {1:?}")]
    VoterMismatch(Vec<i32>, Vec<i32>),
    #[error("controllers belong to different clusters: {0} and {1}")]
    ClusterMismatch(String, String),
    #[error(
        "controller {0} has lost its metadata log directory; it rejoins the quorum when the active controller \
             admits the new directory, which requires all other controllers to be running"
    )]
    DirectoryReplaced(i32),
    #[error("failed to write to the controller's metadata log directory: {0}")]
    Disk(#[from] io::Error),
}

/// The reason why a valid message could not be applied to Raft.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandlerError {
    #[error("the controller has stopped")]
    Stopped,
    #[error("received a snapshot chunk out of order")]
    SnapshotChunkOutOfOrder,
}

/// An error in a response. The wire format carries only the message text.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub(crate) struct RemoteError(String);

/// The reason why a call to another voter failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Transport(#[from] PeerError),
    #[error(transparent)]
    Decode(#[from] PeerDecodeError),
    /// This node rejected the response.
    #[error(transparent)]
    Rejected(#[from] PeerRejection),
    /// The voter responded with an error.
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

/// One node's view of the quorum.
pub(crate) struct Voters {
    local_id: BrokerId,
    /// The sorted IDs of all voters, including this node.
    ids: Vec<i32>,
    peers: Rc<dyn Peers>,
    machine: StateMachine,
    pub(crate) directories: VoterDirectoryStore,
    /// The time of the last warning about each voter.
    last_warned: RefCell<BTreeMap<BrokerId, Instant>>,
    /// The voters that responded with a directory ID other than their admitted one.
    replaced: RefCell<BTreeMap<BrokerId, DirectoryId>>,
}

impl Voters {
    pub(crate) fn new(
        (local_id, all): (BrokerId, &[BrokerId]),
        peers: Rc<dyn Peers>,
        machine: StateMachine,
        directories: VoterDirectoryStore,
    ) -> Self {
        let mut ids: Vec<i32> = all.iter().map(|voter| voter.get()).collect();
        ids.sort_unstable();
        Self {
            local_id,
            ids,
            peers,
            machine,
            directories,
            last_warned: RefCell::default(),
            replaced: RefCell::default(),
        }
    }

    /// Returns all voters except this node.
    pub(crate) fn others(&self) -> impl Iterator<Item = BrokerId> + '_ {
        self.ids.iter().map(|id| BrokerId::new(*id)).filter(|id| *id != self.local_id)
    }

    /// Sends a Raft message to a voter and returns its response.
    ///
    /// # Errors
    /// A [`CallError`] if the transport fails, the response cannot be decoded, or either side rejects the exchange.
    /// Rejections are also logged, because they may need an operator.
    pub(crate) async fn call<Q, A>(&self, voter: BrokerId, message: PeerMessage, body: &Q) -> Result<A, CallError>
    where
        Q: Serialize,
        A: DeserializeOwned,
    {
        let sent = self.peers.send(voter, message, self.encode_envelope(voter.get(), body), PEER_REQUEST_TIMEOUT).await;
        let response: Envelope<Result<A, RemoteError>> = decode_envelope(&sent?)?;
        if response.from != voter.get() {
            let rejection = PeerRejection::WrongAddress(voter.get(), response.from);
            return Err(self.warn(voter, rejection).into());
        }
        if let Err(rejection) = self.validate(&response).await {
            if matches!(rejection, PeerRejection::DirectoryReplaced(_)) {
                self.replaced.borrow_mut().insert(voter, response.directory);
            }
            return Err(self.warn(voter, rejection).into());
        }
        response.body.map_err(|error| self.warn(voter, error).into())
    }

    /// Validates a voter's message, passes it to `handler` and returns the encoded response.
    ///
    /// # Errors
    /// [`PeerDecodeError`] if the message cannot be decoded.
    pub(crate) async fn handle<Q, A, F>(
        &self,
        message: &[u8],
        handler: impl FnOnce(Q) -> F,
    ) -> Result<Bytes, PeerDecodeError>
    where
        Q: DeserializeOwned,
        A: Serialize,
        F: Future<Output = Result<A, HandlerError>>,
    {
        let request: Envelope<Q> = decode_envelope(message)?;
        let from = request.from;
        let response = match self.validate(&request).await {
            Ok(()) => handler(request.body).await.map_err(|error| RemoteError(error.to_string())),
            Err(rejection) => {
                let sender = BrokerId::from_wire(from).unwrap_or(self.local_id);
                Err(RemoteError(self.warn(sender, rejection).to_string()))
            }
        };
        Ok(self.encode_envelope(from, &response))
    }

    /// Returns the voters that responded with a new directory ID since the last call.
    pub(crate) fn take_replaced(&self) -> BTreeMap<BrokerId, DirectoryId> {
        self.replaced.take()
    }

    fn encode_envelope<B: Serialize>(&self, to: i32, body: &B) -> Bytes {
        let envelope = Envelope {
            from: self.local_id.get(),
            to,
            cluster: self.machine.image().cluster_id.clone(),
            voters: self.ids.clone(),
            directory: self.directories.own(),
            known: self.directories.known(),
            body,
        };
        let mut bytes = Vec::new();
        ciborium::into_writer(&envelope, &mut bytes).expect("serializing a message to a Vec cannot fail");
        bytes.into()
    }

    async fn validate<B>(&self, envelope: &Envelope<B>) -> Result<(), PeerRejection> {
        let Envelope { from, to, cluster, voters, directory, known, .. } = envelope;
        if *to != self.local_id.get() {
            return Err(PeerRejection::WrongAddress(*to, self.local_id.get()));
        }
        if *voters != self.ids {
            return Err(PeerRejection::VoterMismatch(voters.clone(), self.ids.clone()));
        }
        let ours = self.machine.image().cluster_id.clone();
        if !cluster.is_empty() && !ours.is_empty() && *cluster != ours {
            return Err(PeerRejection::ClusterMismatch(cluster.clone(), ours));
        }
        self.directories.merge(known).await?;
        if self.directories.is_replaced() {
            return Err(PeerRejection::DirectoryReplaced(self.local_id.get()));
        }
        let is_known = BrokerId::from_wire(*from).is_some_and(|from| self.directories.is_known(from, *directory));
        if is_known { Ok(()) } else { Err(PeerRejection::DirectoryReplaced(*from)) }
    }

    /// Logs a rate-limited warning about a voter and returns `reason`.
    fn warn<E: Display>(&self, voter: BrokerId, reason: E) -> E {
        // All senders that are not voters share one rate limit.
        let about = if self.ids.contains(&voter.get()) { voter } else { self.local_id };
        let mut last_warned = self.last_warned.borrow_mut();
        if last_warned.get(&about).is_none_or(|last| now() - *last >= PEER_WARNING_INTERVAL) {
            tracing::warn!(controller = %self.local_id, with = %voter, "message exchange with another controller was rejected: {reason}");
            last_warned.insert(about, now());
        }
        reason
    }
}

fn decode_envelope<B: DeserializeOwned>(message: &[u8]) -> Result<Envelope<B>, PeerDecodeError> {
    ciborium::from_reader(message).map_err(PeerDecodeError)
}
