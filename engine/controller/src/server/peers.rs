//! The network transport for Raft messages between controllers. It treats message bodies as opaque bytes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{LogRateLimiter, TaskPriority, now};
use sakia_network::connection::{Request, Response};
use sakia_network::peer::{PeerAddress, PeerClient, PeerConnector, RawBody, RpcError};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use tracing::warn;

use super::respond;
use crate::limits::{PEER_MESSAGE_BYTES_MAX, QUORUM_MEMBERS_MAX};
use crate::{Controller, Endpoint, PeerError, PeerMessage, PeerResponseFuture, Peers};

/// The maximum number of cached connections. At the limit, all are dropped and reopened on demand.
const CONNECTIONS_MAX: usize = 8 * QUORUM_MEMBERS_MAX;

/// Selects one of the connections to a controller. Messages on different channels do not delay each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Channel {
    Entries,
    /// Carries heartbeats and votes, so that appends that wait for the disk do not delay them.
    Control,
    Snapshots,
    Announcements,
}

type Connections = BTreeMap<(Endpoint, Channel), Rc<PeerClient>>;

/// This controller's connections to the other controllers.
pub(super) struct VoterTransport {
    node_id: BrokerId,
    connector: PeerConnector,
    connections: Rc<RefCell<Connections>>,
    denials: Rc<LogRateLimiter>,
}

impl VoterTransport {
    pub(super) fn new(node_id: BrokerId, connector: PeerConnector) -> Self {
        Self { node_id, connector, connections: Rc::default(), denials: Rc::default() }
    }

    fn connect(&self, to: &Endpoint) -> Rc<PeerClient> {
        let address = PeerAddress {
            host: to.host.clone(),
            port: to.port,
            client_id: format!("controller-{}", self.node_id),
            max_response_bytes: PEER_MESSAGE_BYTES_MAX,
        };
        Rc::new(self.connector.client(address, TaskPriority::Foreground))
    }
}

impl Peers for VoterTransport {
    fn send(&self, to: &Endpoint, message: PeerMessage, body: Bytes, limit: Duration) -> PeerResponseFuture {
        let (channel, key) = match message {
            PeerMessage::AppendEntries => (Channel::Entries, ApiKey::RaftAppendEntries),
            PeerMessage::Heartbeat => (Channel::Control, ApiKey::RaftAppendEntries),
            PeerMessage::Vote => (Channel::Control, ApiKey::RaftVote),
            PeerMessage::PreVote => (Channel::Control, ApiKey::RaftPreVote),
            PeerMessage::TransferLeader => (Channel::Control, ApiKey::RaftTransferLeader),
            PeerMessage::InstallSnapshot => (Channel::Snapshots, ApiKey::RaftInstallSnapshot),
            PeerMessage::Announce => (Channel::Announcements, ApiKey::RaftAnnounce),
        };
        let connections = self.connections.clone();
        let slot = (to.clone(), channel);
        if connections.borrow().len() >= CONNECTIONS_MAX {
            connections.take();
        }
        let peer = connections.borrow_mut().entry(slot.clone()).or_insert_with(|| self.connect(to)).clone();
        let denials = self.denials.clone();
        Box::pin(async move {
            let response = peer.call_raw(key, body, limit).await;
            // The senders of these messages pace themselves, so a new client replaces the reconnect backoff. A node
            // that has lost its disk then hears from the leader before it founds a quorum of its own.
            let is_paced = matches!(channel, Channel::Control | Channel::Announcements);
            if is_paced && matches!(response, Err(RpcError::Unreachable { .. })) {
                connections.borrow_mut().remove(&slot);
            }
            let response = response.map_err(|error| PeerError { reason: error.to_string() })?;
            if !response.is_empty() {
                return Ok(response);
            }
            if denials.record(1, now().as_duration()).is_some() {
                warn!(
                    endpoint = %slot.0,
                    "another controller does not authorize the messages of this one. Add the principal of this \
                     controller to super.users on every node. The log of the other controller shows the principal"
                );
            }
            Err(PeerError { reason: "this controller is not authorized".to_owned() })
        })
    }
}

/// Responds to a Raft message whose sender is not authorized. No other response has an empty body.
pub(super) fn reject_raft_message(request: &Request, _: ErrorCode, _: &str) -> Response {
    respond(request, request.api_version, &RawBody(Bytes::new()))
}

pub(super) async fn handle_raft_message(controller: &Controller, request: &Request, message: PeerMessage) -> Response {
    match controller.handle_peer_message(message, &request.body()).await {
        Ok(body) => respond(request, request.api_version, &RawBody(body)),
        Err(error) => Response::Close(error.to_string()),
    }
}
