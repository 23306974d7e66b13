//! Wraps Raft messages in envelopes and validates the envelopes of other controllers.
//!
//! Each message is a CBOR envelope with the sender and recipient, the sender's cluster ID, storage IDs, and the Raft
//! message. The envelope's field names are part of the wire format, and a reader ignores fields that it does not know.
//!
//! Raft never sees a message from a node that belongs to another cluster or another restore of it, or that does not
//! support the format level. A response counts only if it comes from the storage that the sender's own membership lists
//! for the node. For a member without a recorded storage ID, `voter_directories` decides instead.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::async_runtime::WatchSender;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use sakia_io::{Instant, Resolver, now};
use sakia_protocol::ids::BrokerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use usize_cast::FromUsize;

use super::member::{Endpoint, Member};
use super::voter_directories::{StorageId, VoterDirectories, VoterDirectoryStore};
use crate::limits::{MEMBER_LIVENESS_TIMEOUT, PEER_BYTES_PER_SECOND_MIN, PEER_REQUEST_TIMEOUT, PEER_WARNING_INTERVAL};
use crate::node_types::ControllerConfig;
use crate::peers::{PeerDecodeError, PeerError, PeerMessage, Peers};
use crate::raft_types::{Membership, Quorum, raft_id};
use crate::restored_image::{LogOrigin, OriginMismatch};
use crate::state_machine::StateMachine;
use crate::watch;

#[derive(Serialize, Deserialize)]
struct Envelope<B> {
    from: i32,
    to: i32,
    /// The cluster ID. It is empty until the first controller becomes active.
    cluster: String,
    origin: LogOrigin,
    /// The configured voters, which must agree while the quorum is founded. It is empty once there is a cluster ID.
    voters: Vec<i32>,
    storage: StorageId,
    known: VoterDirectories,
    /// The highest format level that the sender supports.
    max_level: i16,
    /// The recipient's storage ID in the sender's membership.
    to_storage: Option<StorageId>,
    /// The sender's endpoint. It accompanies `to_storage`, for a recipient that has lost its log.
    endpoint: Option<Endpoint>,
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
    #[error(transparent)]
    OriginMismatch(#[from] OriginMismatch),
    #[error("controller {0} runs a release that does not support sakia.version={1}; upgrade it")]
    UnsupportedLevel(i32, i16),
    #[error(
        "controller {0} has lost its metadata log directory; unless its volume is only unmounted, it must be removed \
         from the quorum and added again"
    )]
    StorageMismatch(i32),
    #[error("failed to write to the controller's metadata log directory: {0}")]
    Disk(#[from] io::Error),
}

/// The reason why a valid message could not be applied to Raft.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandlerError {
    #[error("the controller has stopped")]
    Stopped,
}

/// An error in a response. The wire format carries only the message text.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub(crate) struct RemoteError(String);

/// The reason why a call to another voter failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the address of controller {0} is unknown")]
    NoEndpoint(BrokerId),
    #[error(transparent)]
    Transport(#[from] PeerError),
    #[error(transparent)]
    Decode(#[from] PeerDecodeError),
    #[error(transparent)]
    Rejected(#[from] PeerRejection),
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

/// The last valid response from another controller.
#[derive(Clone, Copy)]
pub(crate) struct Contact {
    pub(crate) at: Instant,
    /// The last response at which the controller had all committed entries.
    pub(crate) caught_up_at: Option<Instant>,
    /// The highest format level that the controller supports.
    pub(crate) max_level: i16,
}

/// The kinds of warnings about a member, which are rate-limited separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Warning {
    Unreachable,
    Rejected,
}

/// What this node has learned from its exchanges with other controllers.
#[derive(Default)]
struct PeerState {
    contacts: BTreeMap<BrokerId, Contact>,
    /// When a leader last sent this node a valid message.
    leader_contact: Option<Instant>,
    /// The endpoint of the last leader that tried to replicate to this node.
    leader_endpoint: Option<Endpoint>,
    /// The cluster ID that another controller reported while this node's log had none.
    reported_cluster_id: Option<String>,
    /// Whether a broker or a file has shown that a cluster exists, while this node's log was empty.
    is_founding_forbidden: bool,
    /// The members that are tried at their configured address, because the recorded one failed.
    use_configured_address: BTreeSet<BrokerId>,
    /// The time of the last warning of each kind about each member.
    last_warned: BTreeMap<(BrokerId, Warning), Instant>,
}

/// One node's view of the quorum.
pub(crate) struct Voters {
    local_id: BrokerId,
    local_endpoint: Endpoint,
    /// The highest format level that this node supports.
    max_level: i16,
    initial_voters: BTreeMap<BrokerId, Endpoint>,
    pub(crate) peers: Rc<dyn Peers>,
    machine: StateMachine,
    pub(crate) directories: VoterDirectoryStore,
    /// Set once Raft has started.
    raft_state: OnceCell<WatchReceiverOf<Quorum, RaftServerMetrics<Quorum>>>,
    /// Whether the log is empty and this node has yet to decide whether it founds a quorum.
    is_founding: watch::Sender<bool>,
    state: RefCell<PeerState>,
}

impl Voters {
    pub(crate) fn new(
        config: &ControllerConfig,
        peers: Rc<dyn Peers>,
        machine: StateMachine,
        directories: VoterDirectoryStore,
    ) -> Self {
        Self {
            local_id: config.node_id,
            local_endpoint: config.endpoint.clone(),
            max_level: config.format_levels.max,
            initial_voters: config.initial_voters.clone(),
            peers,
            machine,
            directories,
            raft_state: OnceCell::new(),
            is_founding: watch::Sender::new(false),
            state: RefCell::default(),
        }
    }

    pub(crate) fn on_raft_started(&self, state: WatchReceiverOf<Quorum, RaftServerMetrics<Quorum>>, is_empty: bool) {
        self.raft_state.get_or_init(|| state);
        self.is_founding.send_replace(is_empty && self.initial_voters.contains_key(&self.local_id));
    }

    /// Returns the latest membership in this node's log, which may not be committed.
    pub(crate) fn membership(&self) -> Arc<Membership> {
        self.raft_state.get().map_or_else(Arc::default, |state| state.borrow_watched().membership_config.clone())
    }

    /// Returns a member's recorded endpoint, or else its configured one.
    pub(crate) fn endpoint(&self, id: BrokerId) -> Option<Endpoint> {
        let recorded = self.membership().get_node(&raft_id(id)).and_then(|member| member.endpoint.clone());
        let own = (id == self.local_id).then_some(&self.local_endpoint);
        recorded.or_else(|| self.initial_voters.get(&id).or(own).cloned())
    }

    /// Keeps the addresses of all members in the resolver's cache. Followers do not contact each other until an
    /// election, which must not wait for a DNS lookup.
    pub(crate) fn prefetch_addresses(&self) {
        let resolver = Resolver::current();
        let membership = self.membership();
        let recorded = membership.nodes().filter_map(|(_, member)| member.endpoint.as_ref());
        for endpoint in recorded.chain(self.initial_voters.values()) {
            resolver.prefetch(&endpoint.host);
        }
    }

    pub(crate) fn is_founding(&self) -> bool {
        *self.is_founding.borrow_watched()
    }

    pub(crate) fn end_founding(&self) {
        self.is_founding.send_replace(false);
    }

    pub(crate) fn forbid_founding(&self) {
        self.state.borrow_mut().is_founding_forbidden = true;
        self.end_founding();
    }

    /// Returns whether anything other than this node's own log shows that a cluster exists.
    pub(crate) fn knows_of_cluster(&self) -> bool {
        let state = self.state.borrow();
        state.is_founding_forbidden || state.reported_cluster_id.is_some()
    }

    /// Waits until this node has founded a quorum or knows that it will not.
    pub(crate) async fn wait_until_founded(&self) {
        // `self` owns the sender, so the wait cannot fail.
        let _ = self.is_founding.subscribe().wait_for(|is_founding| !is_founding).await;
    }

    /// Records that another controller belongs to a cluster, so this node must not found one.
    pub(crate) fn on_cluster_reported(&self, cluster_id: &str) {
        self.state.borrow_mut().reported_cluster_id.get_or_insert_with(|| cluster_id.to_owned());
        self.is_founding.send_if_modified(std::mem::take);
    }

    pub(crate) fn reported_cluster_id(&self) -> Option<String> {
        self.state.borrow().reported_cluster_id.clone()
    }

    pub(crate) fn contact(&self, id: BrokerId) -> Option<Contact> {
        if id == self.local_id {
            Some(Contact { at: now(), caught_up_at: Some(now()), max_level: self.max_level })
        } else {
            self.state.borrow().contacts.get(&id).copied()
        }
    }

    pub(crate) fn mark_caught_up(&self, is_caught_up: impl Fn(BrokerId) -> bool) {
        for (_, contact) in self.state.borrow_mut().contacts.iter_mut().filter(|(id, _)| is_caught_up(**id)) {
            contact.caught_up_at = Some(contact.at);
        }
    }

    /// Returns whether the member has responded to this node recently.
    pub(crate) fn is_live(&self, id: BrokerId) -> bool {
        self.contact(id).is_some_and(|contact| now() - contact.at < MEMBER_LIVENESS_TIMEOUT)
    }

    pub(crate) fn has_leader_contact(&self) -> bool {
        self.state.borrow().leader_contact.is_some_and(|at| now() - at < MEMBER_LIVENESS_TIMEOUT)
    }

    pub(crate) fn leader_endpoint(&self) -> Option<Endpoint> {
        self.state.borrow().leader_endpoint.clone()
    }

    /// Sends a Raft message to a member and returns its response. `member` is its entry when Raft created the client.
    ///
    /// # Errors
    /// A [`CallError`] if the transport fails, the response cannot be decoded, or either side rejects the exchange.
    /// Rejections are also logged, because they may need an operator.
    pub(crate) async fn call<A: DeserializeOwned>(
        &self,
        id: BrokerId,
        member: &Member,
        message: PeerMessage,
        body: &impl Serialize,
    ) -> Result<A, CallError> {
        let latest = self.membership().get_node(&raft_id(id)).cloned().unwrap_or_default();
        let storage = member.storage.or(latest.storage);
        let recorded = latest.endpoint.or_else(|| member.endpoint.clone());
        let configured = self.initial_voters.get(&id);
        // Alternating between the two lets a quorum recover when all addresses have changed at once.
        let is_configured = self.state.borrow().use_configured_address.contains(&id);
        let endpoint = if is_configured { configured.or(recorded.as_ref()) } else { recorded.as_ref().or(configured) };
        let request = self.encode_envelope(id.get(), storage, body);
        let transfer_time = Duration::from_secs(u64::from_usize(request.len() / PEER_BYTES_PER_SECOND_MIN));
        let limit = PEER_REQUEST_TIMEOUT + transfer_time;
        let sent = self.peers.send(endpoint.ok_or(CallError::NoEndpoint(id))?, message, request, limit);
        let response = async { Ok::<Envelope<Result<A, RemoteError>>, CallError>(decode(&sent.await?)?) }.await;
        if configured.is_some() && !response.as_ref().is_ok_and(|response| response.from == id.get()) {
            let alternating = &mut self.state.borrow_mut().use_configured_address;
            if is_configured {
                alternating.remove(&id);
            } else {
                alternating.insert(id);
            }
        }
        let response = response.inspect_err(|error| {
            if self.should_warn(id, Warning::Unreachable) {
                tracing::warn!(controller = %id, %error, "failed to reach another controller; retrying");
            }
        })?;
        if let Err(rejection) = self.validate_response(id, storage, &response).await {
            return Err(self.warn(id, rejection).into());
        }
        let membership = self.membership();
        let contacts = &mut self.state.borrow_mut().contacts;
        contacts.retain(|id, _| membership.get_node(&raft_id(*id)).is_some());
        let caught_up_at = contacts.get(&id).and_then(|contact| contact.caught_up_at);
        contacts.insert(id, Contact { at: now(), caught_up_at, max_level: response.max_level });
        Ok(response.body?)
    }

    /// Validates a member's message, passes it to `handler` and returns the encoded response.
    ///
    /// # Errors
    /// [`PeerDecodeError`] if the message cannot be decoded.
    pub(crate) async fn handle<Q: DeserializeOwned, A: Serialize>(
        &self,
        kind: PeerMessage,
        message: &[u8],
        handler: impl AsyncFnOnce(Q) -> Result<A, HandlerError>,
    ) -> Result<Bytes, PeerDecodeError> {
        let request: Envelope<Q> = decode(message)?;
        let from = request.from;
        let is_from_leader = !matches!(kind, PeerMessage::Vote | PeerMessage::PreVote);
        let response = match self.validate_request(&request, is_from_leader).await {
            Ok(()) => handler(request.body).await.map_err(|error| RemoteError(error.to_string())),
            Err(rejection) => {
                let sender = BrokerId::from_wire(from).unwrap_or(self.local_id);
                Err(RemoteError(self.warn(sender, rejection).to_string()))
            }
        };
        Ok(self.encode_envelope(from, None, &response))
    }

    /// Returns the configured voters until the quorum has formed. From then on, only the membership counts.
    fn founding_voters(&self) -> Vec<i32> {
        if !self.machine.image().cluster_id.is_empty() {
            return Vec::new();
        }
        self.initial_voters.keys().map(|id| id.get()).collect()
    }

    fn encode_envelope<B: Serialize>(&self, to: i32, to_storage: Option<StorageId>, body: &B) -> Bytes {
        encode(&Envelope {
            from: self.local_id.get(),
            to,
            cluster: self.machine.image().cluster_id.clone(),
            origin: LogOrigin::of(&self.machine.image()),
            voters: self.founding_voters(),
            storage: self.directories.own(),
            known: self.directories.known(),
            max_level: self.max_level,
            to_storage,
            endpoint: to_storage.map(|_| self.local_endpoint.clone()),
            body,
        })
    }

    async fn validate_request<B>(&self, request: &Envelope<B>, is_from_leader: bool) -> Result<(), PeerRejection> {
        self.validate_cluster(request)?;
        // A node that stands for election or leads has founded a log, even if that log has no cluster ID yet.
        LogOrigin::check(&self.machine.image(), Some(&request.origin))?;
        if !request.cluster.is_empty() {
            self.on_cluster_reported(&request.cluster);
        }
        if is_from_leader {
            self.state.borrow_mut().leader_endpoint.clone_from(&request.endpoint);
        }
        // A node that has voted can no longer initialize its log, and could then never stand for election.
        self.wait_until_founded().await;
        match request.to_storage {
            Some(storage) if storage == self.directories.own() => {}
            Some(_) => return Err(PeerRejection::StorageMismatch(self.local_id.get())),
            None => self.validate_directories(request).await?,
        }
        if is_from_leader {
            self.state.borrow_mut().leader_contact = Some(now());
        }
        Ok(())
    }

    async fn validate_response<B>(
        &self,
        id: BrokerId,
        storage: Option<StorageId>,
        response: &Envelope<Result<B, RemoteError>>,
    ) -> Result<(), PeerRejection> {
        if response.from != id.get() {
            return Err(PeerRejection::WrongAddress(id.get(), response.from));
        }
        self.validate_cluster(response)?;
        // A node without a cluster ID has yet to receive the log.
        if !response.cluster.is_empty() {
            LogOrigin::check(&self.machine.image(), Some(&response.origin))?;
        }
        match storage {
            Some(storage) if storage == response.storage => {}
            Some(_) => return Err(PeerRejection::StorageMismatch(id.get())),
            None => self.validate_directories(response).await?,
        }
        if let Err(error) = &response.body {
            self.warn(id, error);
        }
        Ok(())
    }

    fn validate_cluster<B>(&self, envelope: &Envelope<B>) -> Result<(), PeerRejection> {
        let Envelope { from, to, cluster, voters, .. } = envelope;
        let image = self.machine.image();
        let founding_voters = self.founding_voters();
        if *to != self.local_id.get() {
            return Err(PeerRejection::WrongAddress(*to, self.local_id.get()));
        }
        if !voters.is_empty() && !founding_voters.is_empty() && *voters != founding_voters {
            return Err(PeerRejection::VoterMismatch(voters.clone(), founding_voters));
        }
        if !cluster.is_empty() && !image.cluster_id.is_empty() && *cluster != image.cluster_id {
            return Err(PeerRejection::ClusterMismatch(cluster.clone(), image.cluster_id.clone()));
        }
        let level = image.format_level();
        if envelope.max_level < level { Err(PeerRejection::UnsupportedLevel(*from, level)) } else { Ok(()) }
    }

    /// Checks the sender's storage ID against those that the voters have reported to each other.
    async fn validate_directories<B>(&self, envelope: &Envelope<B>) -> Result<(), PeerRejection> {
        self.directories.merge(&envelope.known).await?;
        let known = BrokerId::from_wire(envelope.from).and_then(|sender| self.directories.get(sender));
        if known != Some(envelope.storage) {
            return Err(PeerRejection::StorageMismatch(envelope.from));
        }
        Ok(())
    }

    /// Logs a rate-limited warning about a member and returns `reason`.
    fn warn<E: Display>(&self, peer: BrokerId, reason: E) -> E {
        if self.should_warn(peer, Warning::Rejected) {
            tracing::warn!(controller = %self.local_id, with = %peer, "message exchange with another controller was rejected: {reason}");
        }
        reason
    }

    fn should_warn(&self, peer: BrokerId, warning: Warning) -> bool {
        // All senders that are not members share one rate limit.
        let about = if self.membership().get_node(&raft_id(peer)).is_some() { peer } else { self.local_id };
        let last_warned = &mut self.state.borrow_mut().last_warned;
        last_warned.retain(|_, at| now() - *at < PEER_WARNING_INTERVAL);
        let is_due = !last_warned.contains_key(&(about, warning));
        last_warned.entry((about, warning)).or_insert_with(now);
        is_due
    }
}

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    let mut bytes = Vec::new();
    ciborium::into_writer(message, &mut bytes).expect("serializing a message to a Vec cannot fail");
    bytes.into()
}

pub(super) fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, PeerDecodeError> {
    ciborium::from_reader(message).map_err(PeerDecodeError)
}
