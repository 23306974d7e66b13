//! The network transport for Raft messages between controllers. It treats message bodies as opaque bytes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::Settings;
use sakia_io::Class;
use sakia_network::connection::{Request, Response};
use sakia_network::peer::{Opaque, Peer, PeerAddress};
use sakia_protocol::api::ApiKey;
use sakia_protocol::ids::BrokerId;

use super::{ControllerApi, encoded};
use crate::limits::PEER_MESSAGE_BYTES_MAX;
use crate::{PeerAnswer, PeerError, PeerMessage, Peers};

/// This controller's connections to the other voters.
pub(super) struct VoterLines(BTreeMap<BrokerId, Lines>);

struct Lines {
    entries: Rc<Peer>,
    /// Carries heartbeats and votes, so that appends that wait for the disk do not delay them.
    pulse: Rc<Peer>,
    snapshots: Rc<Peer>,
}

impl VoterLines {
    pub(super) fn new(settings: &Settings) -> Self {
        let others = settings.voters.iter().filter(|voter| voter.id != settings.node_id);
        let lines = others.map(|voter| {
            let address = PeerAddress {
                host: voter.host.clone(),
                port: voter.port,
                client_id: format!("controller-{}", settings.node_id),
                answer_bytes_max: PEER_MESSAGE_BYTES_MAX,
            };
            let peer = || Rc::new(Peer::new(address.clone(), Class::Foreground));
            (voter.id, Lines { entries: peer(), pulse: peer(), snapshots: peer() })
        });
        Self(lines.collect())
    }
}

impl Peers for VoterLines {
    fn ask(&self, voter: BrokerId, message: PeerMessage, body: Bytes, limit: Duration) -> PeerAnswer {
        let lines = self.0.get(&voter).expect("messages are sent only to voters");
        let (peer, key) = match message {
            PeerMessage::AppendEntries => (&lines.entries, ApiKey::RaftAppendEntries),
            PeerMessage::Heartbeat => (&lines.pulse, ApiKey::RaftAppendEntries),
            PeerMessage::Vote => (&lines.pulse, ApiKey::RaftVote),
            PeerMessage::PreVote => (&lines.pulse, ApiKey::RaftPreVote),
            PeerMessage::TransferLeader => (&lines.pulse, ApiKey::RaftTransferLeader),
            PeerMessage::InstallSnapshot => (&lines.snapshots, ApiKey::RaftInstallSnapshot),
        };
        let peer = peer.clone();
        Box::pin(async move {
            let answer = peer.call_opaque(key, body, limit).await;
            answer.map_err(|error| PeerError { reason: error.to_string() })
        })
    }
}

impl ControllerApi {
    pub(super) async fn answer_peer(&self, request: &Request, message: PeerMessage) -> Response {
        match self.controller.answer_peer(message, &request.body()).await {
            Ok(body) => encoded(request, request.api_version, &Opaque(body)),
            Err(reason) => Response::Close(reason),
        }
    }
}
