//! A member of a classic consumer group.
//!
//! A member never has both a `JoinGroup` and a `SyncGroup` request pending.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::messages::join_group::{JoinGroupRequestProtocol, JoinGroupResponseMember};

use super::subscription;
use crate::Ticket;

/// A pending `JoinGroup` request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WaitingJoin {
    pub(super) ticket: Ticket,
    /// The request version, which determines the fields of the response.
    pub(super) version: i16,
}

/// The coordinator's state for one group member.
#[derive(Clone, Debug)]
pub(super) struct Member {
    /// The member's position in join order. The oldest member is preferred as the next leader.
    pub(super) order: u64,
    pub(super) instance_id: Option<String>,
    pub(super) client_id: String,
    pub(super) client_host: String,
    pub(super) rebalance_timeout: Duration,
    pub(super) session_timeout: Duration,
    pub(super) protocols: Vec<JoinGroupRequestProtocol>,
    pub(super) assignment: Bytes,
    /// The time at which the session expires, or `None` while the member is waiting for other members.
    pub(super) deadline: Option<Duration>,
    pub(super) waiting_join: Option<WaitingJoin>,
    pub(super) waiting_sync: Option<Ticket>,
    /// Whether the member has sent `SyncGroup` in this generation.
    pub(super) synced: bool,
}

impl Member {
    /// Renews the member's session.
    pub(super) fn touch(&mut self, now: Duration) {
        self.deadline = Some(now + self.session_timeout);
    }

    /// Returns the member's metadata for a protocol, or empty bytes if it does not support that protocol.
    pub(super) fn metadata(&self, protocol: &str) -> Bytes {
        let found = self.protocols.iter().find(|supported| supported.name == protocol);
        found.map(|supported| supported.metadata.clone()).unwrap_or_default()
    }

    pub(super) fn supports(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|supported| supported.name == protocol)
    }

    /// Returns the member's subscribed topics for a protocol, or `None` if the metadata is not a consumer subscription.
    pub(super) fn topics(&self, protocol: &str) -> Option<Vec<String>> {
        subscription::topics(&self.metadata(protocol))
    }

    /// Builds the member's entry in the leader's `JoinGroup` response.
    pub(super) fn to_join_response_member(&self, member_id: &str, protocol: &str) -> JoinGroupResponseMember {
        JoinGroupResponseMember {
            member_id: member_id.to_owned(),
            group_instance_id: self.instance_id.clone(),
            metadata: self.metadata(protocol),
        }
    }
}
