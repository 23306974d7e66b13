//! The rules of a classic group for committing and expiring offsets.

use std::collections::BTreeSet;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;

use super::{ClassicGroup, State};
use crate::group::membership::{CommitApi, Committer, OffsetExpiry};

/// The protocol type of consumers, whose metadata is a subscription.
const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

impl ClassicGroup {
    /// Checks that the sender may commit: either it is a current member, or the group is empty and it sent no
    /// generation. A valid `OffsetCommit` renews the member's session.
    pub(crate) fn validate_commit(&mut self, committer: &Committer<'_>, now: Duration) -> Result<(), ErrorCode> {
        let Committer { member_id, instance_id, generation, api } = *committer;
        let is_transactional = api == CommitApi::TxnOffsetCommit;
        if generation < 0 && self.state == State::Empty {
            return Ok(());
        }
        if generation < 0 && member_id.is_empty() && instance_id.is_none() {
            // Before version 3, `TxnOffsetCommit` cannot identify the member.
            return if is_transactional { Ok(()) } else { Err(ErrorCode::UnknownMemberId) };
        }
        self.check_member(member_id, instance_id)?;
        if generation != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        // As in Kafka, a transactional commit is accepted in any state and does not renew the session.
        if is_transactional {
            return Ok(());
        }
        // This generation has no assignment yet, so the offsets must belong to the previous one.
        if self.state == State::CompletingRebalance {
            return Err(ErrorCode::RebalanceInProgress);
        }
        self.touch(member_id, now);
        Ok(())
    }

    /// Returns whether the group has members of another protocol type, such as Kafka Connect workers.
    pub(crate) fn has_non_consumer_members(&self) -> bool {
        self.state != State::Empty && self.protocol_type.as_deref() != Some(CONSUMER_PROTOCOL_TYPE)
    }

    /// Returns the topics that the members subscribe to, or `None` if any subscription cannot be decoded.
    pub(crate) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        if self.state == State::Empty {
            return Some(BTreeSet::new());
        }
        let protocol = self.protocol.as_ref().filter(|_| !self.has_non_consumer_members())?;
        let topics: Option<Vec<Vec<String>>> = self.members.values().map(|member| member.topics(protocol)).collect();
        Some(topics?.into_iter().flatten().collect())
    }

    pub(crate) fn offset_expiry(&self) -> OffsetExpiry {
        match self.state {
            State::Empty if self.protocol_type.is_none() => OffsetExpiry::SinceCommit { subscribed: BTreeSet::new() },
            State::Empty => OffsetExpiry::SinceEmpty { empty_since_ms: self.state_since_ms },
            State::Stable => self
                .subscribed_topics()
                .map_or(OffsetExpiry::Never, |subscribed| OffsetExpiry::SinceCommit { subscribed }),
            State::PreparingRebalance | State::CompletingRebalance => OffsetExpiry::Never,
        }
    }
}
