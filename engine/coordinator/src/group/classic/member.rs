//! A member of a classic consumer group.
//!
//! A member never has both a `JoinGroup` and a `SyncGroup` request pending.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::messages::join_group::{JoinGroupRequestProtocol, JoinGroupResponseMember};

use crate::Ticket;
use crate::group::subscription;
use crate::memory::NAME_BYTES;

/// The estimated memory for a member, apart from its strings and protocols.
const MEMBER_BYTES: usize = 512;

/// Estimates the memory for what a member has sent with `JoinGroup`.
pub(crate) fn join_bytes(client_id: &str, instance_id: Option<&str>, protocols: &[JoinGroupRequestProtocol]) -> usize {
    let protocols = protocols.iter().map(|protocol| 2 * NAME_BYTES + protocol.name.len() + protocol.metadata.len());
    MEMBER_BYTES + client_id.len() + 2 * instance_id.map_or(0, str::len) + protocols.sum::<usize>()
}

/// A pending `JoinGroup` request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WaitingJoin {
    pub(crate) ticket: Ticket,
    /// The request version, which determines the fields of the response.
    pub(crate) version: i16,
}

/// The coordinator's state for one group member.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// The member's position in join order. The oldest member is preferred as the next leader.
    pub(crate) order: u64,
    pub(crate) instance_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) rebalance_timeout: Duration,
    pub(crate) session_timeout: Duration,
    pub(crate) protocols: Vec<JoinGroupRequestProtocol>,
    pub(crate) assignment: Bytes,
    /// The time at which the session expires, or `None` while the member is waiting for other members.
    pub(crate) deadline: Option<Duration>,
    pub(crate) waiting_join: Option<WaitingJoin>,
    pub(crate) waiting_sync: Option<Ticket>,
    /// Whether the member has sent `SyncGroup` in this generation.
    pub(crate) synced: bool,
}

impl Member {
    pub(crate) fn join_bytes(&self) -> usize {
        join_bytes(&self.client_id, self.instance_id.as_deref(), &self.protocols)
    }

    /// Renews the member's session.
    pub(crate) fn touch(&mut self, now: Duration) {
        self.deadline = Some(now + self.session_timeout);
    }

    /// Returns the member's metadata for a protocol, or empty bytes if it does not support that protocol.
    pub(crate) fn metadata(&self, protocol: &str) -> Bytes {
        let found = self.protocols.iter().find(|supported| supported.name == protocol);
        found.map(|supported| supported.metadata.clone()).unwrap_or_default()
    }

    pub(crate) fn supports(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|supported| supported.name == protocol)
    }

    /// Returns the member's subscribed topics for a protocol, or `None` if the metadata is not a consumer subscription.
    pub(crate) fn topics(&self, protocol: &str) -> Option<Vec<String>> {
        subscription::topics(&self.metadata(protocol))
    }

    /// Builds the member's entry in the leader's `JoinGroup` response.
    pub(crate) fn to_join_response_member(&self, member_id: &str, protocol: &str) -> JoinGroupResponseMember {
        JoinGroupResponseMember {
            member_id: member_id.to_owned(),
            group_instance_id: self.instance_id.clone(),
            metadata: self.metadata(protocol),
        }
    }
}
