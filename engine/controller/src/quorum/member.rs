//! What the Raft membership records about each controller. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sakia_metadata::image::{Listener, SecurityProtocol};
use sakia_protocol::ids::{BrokerId, Uuid};
use serde::{Deserialize, Serialize};

use super::voter_directories::StorageId;
use crate::raft_types::{Membership, node_id, raft_id};

/// The address at which other nodes reach a controller.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Endpoint {
    pub listener: String,
    /// The host name or IP address.
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// A controller's entry in the Raft membership. Its field names are part of the log format.
///
/// Initial voters start with the default entry, and the leader fills in the fields as it learns them.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    /// The only copy of the metadata log whose votes and acknowledgements count for this member.
    pub(crate) storage: Option<StorageId>,
    /// The `directory.id` in the controller's `meta.properties`, by which Kafka's tools name the member.
    directory: Option<u128>,
    pub(crate) endpoint: Option<Endpoint>,
}

impl Member {
    pub(crate) fn new(storage: StorageId, directory_id: Uuid, endpoint: Endpoint) -> Self {
        let directory = Some(u128::from_be_bytes(*directory_id.as_bytes()));
        Self { storage: Some(storage), directory, endpoint: Some(endpoint) }
    }

    pub(crate) fn directory_id(&self) -> Option<Uuid> {
        self.directory.map(|id| Uuid::from_bytes(id.to_be_bytes()))
    }
}

/// A Raft membership. Voters change one at a time, so it is never a joint configuration.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Members {
    pub(crate) voters: BTreeSet<BrokerId>,
    /// The voters and the observers.
    pub(crate) all: BTreeMap<BrokerId, Member>,
}

impl Members {
    pub(crate) fn of(membership: &Membership) -> Self {
        Self {
            voters: membership.voter_ids().map(node_id).collect(),
            all: membership.nodes().map(|(id, member)| (node_id(*id), member.clone())).collect(),
        }
    }

    pub(crate) fn to_raft(&self) -> openraft::Membership<u64, Member> {
        let voters = self.voters.iter().copied().map(raft_id).collect();
        let nodes: BTreeMap<_, _> = self.all.iter().map(|(id, member)| (raft_id(*id), member.clone())).collect();
        openraft::Membership::new(vec![voters], nodes).expect("there is a voter, and every voter is a member")
    }

    pub(crate) fn observers(&self) -> impl Iterator<Item = (BrokerId, &Member)> {
        self.all.iter().filter(|(id, _)| !self.voters.contains(id)).map(|(id, member)| (*id, member))
    }

    /// Returns the recorded endpoints of the voters, in the form in which brokers receive them.
    pub(crate) fn voter_listeners(&self) -> BTreeMap<BrokerId, Listener> {
        let listener = |id: &BrokerId| {
            let Endpoint { listener: name, host, port } = self.all.get(id)?.endpoint.clone()?;
            Some((*id, Listener { name, host, port, protocol: SecurityProtocol::Plaintext }))
        };
        self.voters.iter().filter_map(listener).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(value: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        ciborium::into_writer(value, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn recorded_member_has_golden_bytes() {
        let endpoint = Endpoint { listener: "C".to_owned(), host: "h".to_owned(), port: 9093 };
        let member = Member::new(StorageId(7), Uuid::from_bytes([1; 16]), endpoint);
        let bytes = [
            &b"\xa3\x67storage\x07\x69directory\xc2\x50"[..],
            &[1; 16],
            b"\x68endpoint\xa3\x68listener\x61C\x64host\x61h\x64port\x19\x23\x85",
        ];
        assert_eq!(encode(&member), bytes.concat());
        assert_eq!(ciborium::from_reader::<Member, _>(&bytes.concat()[..]).unwrap(), member);
    }
}
