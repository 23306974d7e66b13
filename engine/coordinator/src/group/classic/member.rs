//! A member of a classic consumer group.
//!
//! A member never has both a `JoinGroup` and a `SyncGroup` request pending.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::messages::join_group::{JoinGroupRequestProtocol, JoinGroupResponseMember};

use crate::Ticket;
use crate::group::subscription;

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
