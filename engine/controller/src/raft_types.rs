//! The openraft type configuration.
//!
//! Each term has at most one leader (`leader_id_std`). Entries carry a `Proposal` as opaque bytes, so the command
//! format does not depend on openraft's serialization.

use std::fmt;

use openraft::impls::leader_id_std;
use sakia_protocol::ids::BrokerId;
use serde::{Deserialize, Serialize};

use crate::apply::Decision;
use crate::error::CommandError;
use crate::quorum::member::Member;
use crate::runtime::ShardRuntime;

openraft::declare_raft_types!(
    /// The openraft type parameters of the controller quorum.
    pub Quorum:
        D = ProposalBytes,
        R = Outcome,
        NodeId = u64,
        Node = Member,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = ShardRuntime,
);

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalBytes(#[serde(with = "byte_string")] pub Vec<u8>);

/// Serializes bytes as a byte string instead of a sequence of integers.
pub(crate) mod byte_string {
    use std::fmt;

    use serde::de::{Error, Visitor};
    use serde::{Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        struct BytesVisitor;
        impl Visitor<'_> for BytesVisitor {
            type Value = Vec<u8>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a byte string")
            }
            fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
                Ok(bytes)
            }
        }
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}

impl fmt::Debug for ProposalBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proposal of {} bytes", self.0.len())
    }
}

impl fmt::Display for ProposalBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry, which is passed to the proposing task on this node.
///
/// It is never serialized, but openraft requires the serde traits.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The result of the command, or `None` for Raft's internal entries.
    #[serde(skip)]
    pub result: Option<Result<Decision, CommandError>>,
}

/// The ID of a committed leader, which is its term.
pub type Term = openraft::type_config::alias::CommittedLeaderIdOf<Quorum>;
/// The term and index of a log entry.
pub type LogId = openraft::type_config::alias::LogIdOf<Quorum>;
/// A node's persistent Raft vote.
pub type Vote = openraft::type_config::alias::VoteOf<Quorum>;
pub type Entry = openraft::type_config::alias::EntryOf<Quorum>;
/// The voters and observers, with the ID of the log entry that defined it.
pub type Membership = openraft::type_config::alias::StoredMembershipOf<Quorum>;

pub(crate) fn raft_id(node: BrokerId) -> u64 {
    u64::try_from(node.get()).expect("node ids are not negative")
}

pub(crate) fn node_id(raft_id: u64) -> BrokerId {
    BrokerId::new(i32::try_from(raft_id).expect("Raft node IDs are derived from node IDs"))
}
