//! A group, which consists of committed offsets and a membership.
//!
//! The offsets do not depend on the protocol that the members use. They ask `Membership` only who may
//! commit and fetch, and which offsets are still in use.

use std::collections::BTreeSet;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::list_groups::ListedGroup;

use super::classic::{ClassicGroup, State};
use super::consumer::{CONSUMER, ConsumerGroup, ConsumerState, dispatch};
use super::context::GroupContext;
use super::offsets::Offsets;
use super::records::GroupRecord;
use super::usage::Footprint;

/// Kafka's name for the type of a classic group.
pub(super) const CLASSIC: &str = "classic";

/// The estimated memory for a group without members or offsets, apart from its ID.
pub(super) const GROUP_BYTES: usize = 700;

/// The state of one group ID.
#[derive(Clone, Debug)]
pub struct Group {
    pub(super) offsets: Offsets,
    pub(super) membership: Membership,
    /// The time of the timer that the coordinator has scheduled for this group.
    pub(super) timer: Option<Duration>,
    pub(super) footprint: Option<Footprint>,
}

/// The members of a group and the protocol that coordinates them.
#[derive(Clone, Debug)]
pub(crate) enum Membership {
    /// The group uses `JoinGroup` and `SyncGroup`, or it only stores offsets.
    Classic(ClassicGroup),
    /// The group uses `ConsumerGroupHeartbeat` (KIP-848). It may also have classic members.
    Consumer(ConsumerGroup),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum GroupState {
    Classic(State),
    Consumer(ConsumerState),
}

impl GroupState {
    pub fn all() -> impl Iterator<Item = Self> {
        State::ALL.map(Self::Classic).into_iter().chain(ConsumerState::ALL.map(Self::Consumer))
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Classic(state) => state.name(),
            Self::Consumer(state) => state.name(),
        }
    }

    pub fn group_type(self) -> &'static str {
        match self {
            Self::Classic(_) => CLASSIC,
            Self::Consumer(_) => CONSUMER,
        }
    }
}

/// The sender of an offset commit.
#[derive(Clone, Copy, Debug)]
pub struct Committer<'a> {
    /// The member ID, which is empty for a client that is not a member.
    pub member_id: &'a str,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<&'a str>,
    /// The generation or member epoch, which is negative for a client that is not a member.
    pub generation: i32,
    pub api: CommitApi,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitApi {
    OffsetCommit { version: i16 },
    TxnOffsetCommit,
}

/// Determines when the retention period of a group's offsets starts.
#[derive(Debug)]
pub(crate) enum OffsetExpiry {
    /// All offsets may be in use.
    Never,
    /// The period starts with the commit, and offsets of subscribed topics do not expire.
    SinceCommit { subscribed: BTreeSet<String> },
    /// The period starts with the commit or when the last member left, whichever is later.
    SinceEmpty { empty_since_ms: i64 },
}

impl OffsetExpiry {
    /// Returns the start of an offset's retention period, or `None` if the offset does not expire.
    pub(super) fn retained_since(&self, topic: &str, committed_ms: i64) -> Option<i64> {
        match self {
            Self::Never => None,
            Self::SinceCommit { subscribed } => (!subscribed.contains(topic)).then_some(committed_ms),
            Self::SinceEmpty { empty_since_ms } => Some(committed_ms.max(*empty_since_ms)),
        }
    }
}

impl Group {
    /// Creates a classic group without members or offsets.
    pub(super) fn new(wall_ms: i64) -> Self {
        let membership = Membership::Classic(ClassicGroup::new(wall_ms));
        Self { offsets: Offsets::default(), membership, timer: None, footprint: None }
    }

    /// Estimates the group's memory, in time proportional to the number of members.
    pub(super) fn bytes(&self, group_id: &str) -> usize {
        GROUP_BYTES + 2 * group_id.len() + self.offsets.bytes(group_id) + self.membership.bytes()
    }

    /// Returns the result of [`Self::bytes`] after the previous step.
    pub(super) fn counted_bytes(&self) -> usize {
        self.footprint.map_or(0, |footprint| footprint.bytes)
    }

    pub fn classic(&self) -> Option<&ClassicGroup> {
        match &self.membership {
            Membership::Classic(group) => Some(group),
            Membership::Consumer(_) => None,
        }
    }

    pub fn consumer(&self) -> Option<&ConsumerGroup> {
        match &self.membership {
            Membership::Classic(_) => None,
            Membership::Consumer(group) => Some(group),
        }
    }

    pub(super) fn expect_classic(&mut self) -> &mut ClassicGroup {
        match &mut self.membership {
            Membership::Classic(group) => group,
            Membership::Consumer(_) => unreachable!("the caller checked that the group is a classic group"),
        }
    }

    /// Returns whether the group has no state and no records, so that it can be removed without tombstones.
    pub(super) fn is_unused(&self) -> bool {
        self.offsets.is_empty() && self.classic().is_some_and(ClassicGroup::is_unused)
    }
}

impl Membership {
    pub(super) fn state(&self) -> GroupState {
        match self {
            Self::Classic(group) => GroupState::Classic(group.state),
            Self::Consumer(group) => GroupState::Consumer(group.state()),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Classic(group) => group.bytes(),
            Self::Consumer(group) => group.bytes(),
        }
    }

    /// Returns whether there are neither members nor pending members.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Classic(group) => group.state == State::Empty && group.pending_members.is_empty(),
            Self::Consumer(group) => group.is_empty(),
        }
    }

    /// Checks that the sender may commit offsets for the partitions, which are pairs of topic name and index.
    pub(super) fn validate_commit<'a>(
        &mut self,
        committer: &Committer<'_>,
        partitions: impl Iterator<Item = (&'a str, i32)>,
        context: &GroupContext<'_>,
    ) -> Result<(), ErrorCode> {
        match self {
            Self::Classic(group) => group.validate_commit(committer, context.now()),
            Self::Consumer(group) => group.validate_commit(committer, partitions, context.topics),
        }
    }

    /// Checks that the sender may fetch offsets.
    pub(super) fn validate_fetch(&self, member_id: Option<&str>, member_epoch: i32) -> Result<(), ErrorCode> {
        match self {
            Self::Classic(_) => Ok(()),
            Self::Consumer(group) => group.validate_fetch(member_id, member_epoch),
        }
    }

    /// Returns the topics that the members subscribe to, or `None` if they are unknown.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        match self {
            Self::Classic(group) => group.subscribed_topics(),
            Self::Consumer(group) => group.subscribed_topics(),
        }
    }

    pub(super) fn offset_expiry(&self) -> OffsetExpiry {
        match self {
            Self::Classic(group) => group.offset_expiry(),
            Self::Consumer(group) => group
                .subscribed_topics()
                .map_or(OffsetExpiry::Never, |subscribed| OffsetExpiry::SinceCommit { subscribed }),
        }
    }

    pub(super) fn tombstones(&self, group_id: &str) -> Vec<GroupRecord> {
        match self {
            Self::Classic(_) => vec![GroupRecord::Group { group_id: group_id.to_owned(), state: None }],
            Self::Consumer(group) => group.tombstones(group_id),
        }
    }

    /// Builds the group's entry in a `ListGroups` response.
    pub(super) fn listed(&self, group_id: &str) -> ListedGroup {
        let protocol_type = match self {
            Self::Classic(group) => group.protocol_type.clone().unwrap_or_default(),
            Self::Consumer(_) => CONSUMER.to_owned(),
        };
        let state = self.state();
        ListedGroup {
            group_id: group_id.to_owned(),
            protocol_type,
            group_state: state.name().to_owned(),
            group_type: state.group_type().to_owned(),
        }
    }

    /// Returns the earliest time at which [`Self::on_timer`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        match self {
            Self::Classic(group) => group.next_deadline(),
            Self::Consumer(group) => group.next_deadline(),
        }
    }

    pub(super) fn on_timer(&mut self, context: &mut GroupContext<'_>) {
        match self {
            Self::Classic(group) => group.on_timer(context),
            Self::Consumer(_) => dispatch::on_timer(self, context),
        }
    }
}
