//! A member of a group, and its progress towards its target assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;

use super::protocol::{GroupProtocol, MemberDetails};
use super::records::ModernRecord;
use crate::memory::names_bytes;
use crate::state_machine::millis;

/// Partitions or tasks, each with the member epoch in which it was assigned to its owner (KIP-1251).
pub type Assigned<I> = BTreeMap<I, i32>;

/// The properties and the subscription that a member has sent to the coordinator.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct MemberMetadata<D> {
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    /// The `client.rack` of the member.
    pub rack_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub topics: BTreeSet<String>,
    /// The regular expression that the member subscribes to, or an empty string.
    pub regex: String,
    /// The time that the member has to revoke partitions or, if it is a classic member, to rejoin.
    pub rebalance_timeout_ms: i32,
    pub details: D,
}

impl<D: MemberDetails> MemberMetadata<D> {
    /// Estimates the memory for the metadata, which is zero for the default.
    pub(crate) fn bytes(&self) -> usize {
        let ids = [&self.instance_id, &self.rack_id].into_iter().flatten().chain([&self.client_id, &self.regex]);
        ids.map(String::len).sum::<usize>() + names_bytes(&self.topics) + self.details.bytes()
    }

    pub(crate) fn rebalance_timeout(&self) -> Duration {
        millis(self.rebalance_timeout_ms)
    }
}

/// The progress of a member towards its target assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MemberState {
    /// The member has its whole target for its epoch.
    #[default]
    Stable,
    /// The member must revoke items before it enters the next epoch.
    Unrevoked,
    /// The member waits for other members to release items of its target.
    Unreleased,
}

/// The epoch of a member and the items that it owns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CurrentAssignment<I> {
    /// The member epoch. It is -2 for a static member that has left and is expected back.
    pub epoch: i32,
    /// The epoch before the latest change, which the member still has if the response was lost.
    pub previous_epoch: i32,
    pub state: MemberState,
    /// The items that the member may process.
    pub assigned: Assigned<I>,
    /// The items that the member must revoke and may still be processing.
    pub revoking: Assigned<I>,
}

impl<I> Default for CurrentAssignment<I> {
    fn default() -> Self {
        let state = MemberState::Stable;
        Self { epoch: 0, previous_epoch: 0, state, assigned: Assigned::new(), revoking: Assigned::new() }
    }
}

impl<I: Ord> CurrentAssignment<I> {
    pub(crate) fn is_reconciled_to(&self, assignment_epoch: i32) -> bool {
        self.state == MemberState::Stable && self.epoch == assignment_epoch
    }

    /// Returns the items whose claims the member holds.
    pub(crate) fn owned(&self) -> impl Iterator<Item = &I> {
        self.assigned.keys().chain(self.revoking.keys())
    }

    /// Returns the epoch since which the member has owned the item.
    pub(crate) fn assignment_epoch(&self, item: &I) -> Option<i32> {
        self.assigned.get(item).or_else(|| self.revoking.get(item)).copied()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Member<P: GroupProtocol> {
    pub(crate) metadata: MemberMetadata<P::Details>,
    pub(crate) current: CurrentAssignment<P::Item>,
    pub(crate) target: BTreeSet<P::Item>,
    pub(crate) session_deadline: Duration,
    /// The time by which the member must have revoked its partitions or, if it is a classic member, have rejoined.
    pub(crate) rebalance_deadline: Option<Duration>,
    /// The time by which a classic member must have sent `SyncGroup`.
    pub(crate) sync_deadline: Option<Duration>,
}

impl<P: GroupProtocol> Member<P> {
    /// Creates a member whose timeouts have not been started.
    pub(crate) fn new(
        metadata: MemberMetadata<P::Details>,
        current: CurrentAssignment<P::Item>,
        target: BTreeSet<P::Item>,
    ) -> Self {
        let session_deadline = Duration::ZERO;
        Self { metadata, current, target, session_deadline, rebalance_deadline: None, sync_deadline: None }
    }

    /// Returns the claims of the items that the member owns, with repetitions.
    pub(crate) fn claims(&self) -> impl Iterator<Item = P::Claim> {
        self.current.owned().flat_map(|item| P::claims(item, &self.metadata.details))
    }

    pub(crate) fn is_classic(&self) -> bool {
        self.metadata.details.classic_session_timeout().is_some()
    }

    /// Renews the session. A classic member has its own timeout instead of the group's.
    pub(crate) fn renew_session(&mut self, now: Duration, group_timeout: Duration) {
        self.session_deadline = now + self.metadata.details.classic_session_timeout().unwrap_or(group_timeout);
    }

    /// Gives a loaded member a full session timeout and, if it must revoke partitions, a full rebalance timeout.
    pub(crate) fn restart_timeouts(&mut self, now: Duration, group_timeout: Duration) {
        self.renew_session(now, group_timeout);
        self.rebalance_deadline = (!self.current.revoking.is_empty()).then(|| now + self.metadata.rebalance_timeout());
    }

    pub(crate) fn next_deadline(&self) -> Duration {
        self.rebalance_deadline.into_iter().chain(self.sync_deadline).fold(self.session_deadline, Duration::min)
    }

    /// Returns the error for an offset request with another epoch, in terms that the member's protocol has.
    pub(crate) fn stale_epoch_error(&self) -> ErrorCode {
        if self.is_classic() { ErrorCode::IllegalGeneration } else { ErrorCode::StaleMemberEpoch }
    }

    pub(crate) fn records(&self, member_id: &str) -> [ModernRecord<P>; 3] {
        [
            ModernRecord::Member { member_id: member_id.to_owned(), metadata: Some(self.metadata.clone()) },
            ModernRecord::Target { member_id: member_id.to_owned(), items: Some(self.target.clone()) },
            ModernRecord::Current { member_id: member_id.to_owned(), assignment: Some(self.current.clone()) },
        ]
    }
}
