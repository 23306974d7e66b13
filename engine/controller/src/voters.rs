//! Wraps Raft messages in envelopes and validates the envelopes of other voters.
//!
//! Each message is a CBOR envelope with the sender and recipient, the sender's cluster ID, voter set and directory IDs,
//! and the Raft message. The envelope's field names are part of the wire format.
//!
//! Raft never sees a message from a node that belongs to another cluster, has a different voter set or has lost its
//! directory. A node that has lost its own directory rejects all messages until it is admitted again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::{Moment, now};
use sakia_protocol::ids::BrokerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::folders::{FolderBook, FolderId, Folders};
use crate::limits::{PEER_ANSWER_MAX, PEER_TROUBLE_PAUSE};
use crate::peers::{PeerMessage, Peers};
use crate::state_machine::StateMachine;

#[derive(Serialize, Deserialize)]
struct Envelope<B> {
    from: i32,
    to: i32,
    /// The cluster ID. It is empty until the first controller becomes active.
    cluster: String,
    voters: Vec<i32>,
    folder: FolderId,
    known: Folders,
    body: B,
}

/// The reason why a peer's message is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Doubt {
    #[error("a message for controller {0} reached controller {1}; check the addresses in controller.quorum.voters")]
    Address(i32, i32),
    #[error("controllers have different voters in controller.quorum.voters: {0:?} and {1:?}")]
    Voters(Vec<i32>, Vec<i32>),
    #[error("controllers belong to different clusters: {0} and {1}")]
    Cluster(String, String),
    #[error(
        "controller {0} has lost its metadata log directory; it rejoins the quorum when the active controller \
             admits the new directory, which requires all other controllers to be running"
    )]
    Folder(i32),
    #[error("failed to write to the controller's metadata log directory: {0}")]
    Disk(#[from] io::Error),
}

/// One node's view of the quorum.
pub(crate) struct Voters {
    me: BrokerId,
    /// The sorted IDs of all voters, including this node.
    ids: Vec<i32>,
    peers: Rc<dyn Peers>,
    machine: StateMachine,
    pub(crate) folders: FolderBook,
    /// The time of the last warning about each voter.
    told: RefCell<BTreeMap<BrokerId, Moment>>,
    /// The voters that responded with a directory ID other than their admitted one.
    replaced: RefCell<BTreeMap<BrokerId, FolderId>>,
}

impl Voters {
    pub(crate) fn new(
        (me, all): (BrokerId, &[BrokerId]),
        peers: Rc<dyn Peers>,
        machine: StateMachine,
        folders: FolderBook,
    ) -> Self {
        let mut ids: Vec<i32> = all.iter().map(|voter| voter.get()).collect();
        ids.sort_unstable();
        Self { me, ids, peers, machine, folders, told: RefCell::default(), replaced: RefCell::default() }
    }

    /// Returns all voters except this node.
    pub(crate) fn others(&self) -> impl Iterator<Item = BrokerId> + '_ {
        self.ids.iter().map(|id| BrokerId::new(*id)).filter(|id| *id != self.me)
    }

    /// Sends a Raft message to a voter and returns its response.
    ///
    /// # Errors
    /// A description of the transport failure or rejection. Rejections are also logged, because they may need an
    /// operator.
    pub(crate) async fn ask<Q, A>(&self, voter: BrokerId, message: PeerMessage, body: &Q) -> Result<A, String>
    where
        Q: Serialize,
        A: DeserializeOwned,
    {
        let sent = self.peers.ask(voter, message, self.seal(voter.get(), body), PEER_ANSWER_MAX).await;
        let answer: Envelope<Result<A, String>> = open(&sent.map_err(|error| error.reason)?)?;
        if answer.from != voter.get() {
            let doubt = Doubt::Address(voter.get(), answer.from);
            return Err(self.tell(voter, doubt.to_string()));
        }
        if let Err(doubt) = self.believe(&answer).await {
            if matches!(doubt, Doubt::Folder(_)) {
                self.replaced.borrow_mut().insert(voter, answer.folder);
            }
            return Err(self.tell(voter, doubt.to_string()));
        }
        answer.body.map_err(|reason| self.tell(voter, reason))
    }

    /// Validates a voter's message, passes it to `handler` and returns the encoded response.
    ///
    /// # Errors
    /// A description of the problem if the message cannot be decoded.
    pub(crate) async fn answer<Q, A, F>(&self, message: &[u8], act: impl FnOnce(Q) -> F) -> Result<Bytes, String>
    where
        Q: DeserializeOwned,
        A: Serialize,
        F: Future<Output = Result<A, String>>,
    {
        let asked: Envelope<Q> = open(message)?;
        let from = asked.from;
        let answer = match self.believe(&asked).await {
            Ok(()) => act(asked.body).await,
            Err(doubt) => Err(self.tell(BrokerId::from_wire(from).unwrap_or(self.me), doubt.to_string())),
        };
        Ok(self.seal(from, &answer))
    }

    /// Returns the voters that responded with a new directory ID since the last call.
    pub(crate) fn take_replaced(&self) -> BTreeMap<BrokerId, FolderId> {
        self.replaced.take()
    }

    fn seal<B: Serialize>(&self, to: i32, body: &B) -> Bytes {
        let envelope = Envelope {
            from: self.me.get(),
            to,
            cluster: self.machine.image().cluster_id.clone(),
            voters: self.ids.clone(),
            folder: self.folders.own(),
            known: self.folders.known(),
            body,
        };
        let mut bytes = Vec::new();
        ciborium::into_writer(&envelope, &mut bytes).expect("serializing a message to a Vec cannot fail");
        bytes.into()
    }

    async fn believe<B>(&self, envelope: &Envelope<B>) -> Result<(), Doubt> {
        let Envelope { from, to, cluster, voters, folder, known, .. } = envelope;
        if *to != self.me.get() {
            return Err(Doubt::Address(*to, self.me.get()));
        }
        if *voters != self.ids {
            return Err(Doubt::Voters(voters.clone(), self.ids.clone()));
        }
        let ours = self.machine.image().cluster_id.clone();
        if !cluster.is_empty() && !ours.is_empty() && *cluster != ours {
            return Err(Doubt::Cluster(cluster.clone(), ours));
        }
        self.folders.learn(known).await?;
        if self.folders.is_replaced() {
            return Err(Doubt::Folder(self.me.get()));
        }
        let is_known = BrokerId::from_wire(*from).is_some_and(|from| self.folders.is_known(from, *folder));
        if is_known { Ok(()) } else { Err(Doubt::Folder(*from)) }
    }

    /// Logs a rate-limited warning about a voter and returns `reason`.
    fn tell(&self, voter: BrokerId, reason: String) -> String {
        // All senders that are not voters share one rate limit.
        let about = if self.ids.contains(&voter.get()) { voter } else { self.me };
        let mut told = self.told.borrow_mut();
        if told.get(&about).is_none_or(|last| now() - *last >= PEER_TROUBLE_PAUSE) {
            tracing::warn!(controller = %self.me, with = %voter, "message exchange with another controller was rejected: {reason}");
            told.insert(about, now());
        }
        reason
    }
}

fn open<B: DeserializeOwned>(message: &[u8]) -> Result<Envelope<B>, String> {
    ciborium::from_reader(message)
        .map_err(|error| format!("failed to decode a message from another controller: {error}"))
}
