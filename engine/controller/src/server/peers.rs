//! The network transport for Raft messages between controllers. It treats message bodies as opaque bytes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::BrokerConfig;
use sakia_io::TaskPriority;
use sakia_network::connection::{Request, Response};
use sakia_network::peer::{PeerAddress, PeerClient, RawBody};
use sakia_protocol::api::ApiKey;
use sakia_protocol::ids::BrokerId;

use super::{ControllerApi, respond};
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::{PeerError, PeerMessage, PeerResponseFuture, Peers};

/// This controller's connections to the other voters.
pub(super) struct VoterTransport(BTreeMap<BrokerId, VoterConnections>);

struct VoterConnections {
    entries: Rc<PeerClient>,
    /// Carries heartbeats and votes, so that appends that wait for the disk do not delay them.
    control: Rc<PeerClient>,
    snapshots: Rc<PeerClient>,
}

impl VoterTransport {
    pub(super) fn new(config: &BrokerConfig) -> Self {
        let others = config.voters.iter().filter(|voter| voter.id != config.node_id);
        let connections = others.map(|voter| {
            let address = PeerAddress {
                host: voter.host.clone(),
                port: voter.port,
                client_id: format!("controller-{}", config.node_id),
                max_response_bytes: PEER_MESSAGE_BYTES_MAX,
            };
            let peer = || Rc::new(PeerClient::new(address.clone(), TaskPriority::Foreground));
            (voter.id, VoterConnections { entries: peer(), control: peer(), snapshots: peer() })
        });
        Self(connections.collect())
    }
}

impl Peers for VoterTransport {
    fn send(&self, voter: BrokerId, message: PeerMessage, body: Bytes, limit: Duration) -> PeerResponseFuture {
        let connections = self.0.get(&voter).expect("messages are sent only to voters");
        let (peer, key) = match message {
            PeerMessage::AppendEntries => (&connections.entries, ApiKey::RaftAppendEntries),
            PeerMessage::Heartbeat => (&connections.control, ApiKey::RaftAppendEntries),
            PeerMessage::Vote => (&connections.control, ApiKey::RaftVote),
            PeerMessage::PreVote => (&connections.control, ApiKey::RaftPreVote),
            PeerMessage::TransferLeader => (&connections.control, ApiKey::RaftTransferLeader),
            PeerMessage::InstallSnapshot => (&connections.snapshots, ApiKey::RaftInstallSnapshot),
        };
        let peer = peer.clone();
        Box::pin(async move {
            let response = peer.call_raw(key, body, limit).await;
            response.map_err(|error| PeerError { reason: error.to_string() })
        })
    }
}

impl ControllerApi {
    pub(super) async fn handle_raft_message(&self, request: &Request, message: PeerMessage) -> Response {
        match self.controller.handle_peer_message(message, &request.body()).await {
            Ok(body) => respond(request, request.api_version, &RawBody(body)),
            Err(error) => Response::Close(error.to_string()),
        }
    }
}
