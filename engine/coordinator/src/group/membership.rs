//! A group, which consists of committed offsets and a membership.
//!
//! The offsets do not depend on the protocol that the members use. They ask `Membership` only who may
//! commit and fetch, and which offsets are still in use.

use std::collections::BTreeSet;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::list_groups::ListedGroup;

use super::classic::{ClassicGroup, State};
use super::consumer::{Consumer, ConsumerGroup};
use super::context::GroupContext;
use super::dispatch;
use super::metadata::GroupType;
use super::modern::protocol::GroupPolicy;
use super::modern::{ModernGroup, ModernState};
use super::offsets::Offsets;
use super::records::GroupRecord;
use super::share::{Share, ShareGroup};
use super::streams::{Streams, StreamsGroup};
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
    /// The group uses `ShareGroupHeartbeat` (KIP-932), and has no committed offsets.
    Share(Box<ShareGroup>),
    /// The group uses `StreamsGroupHeartbeat` (KIP-1071).
    Streams(Box<StreamsGroup>),
}

/// Matches a [`Membership`] with one arm for a classic group, and one for every type of modern group.
macro_rules! by_protocol {
    ($membership:expr, $classic:pat => $on_classic:expr, $modern:pat => $on_modern:expr $(,)?) => {
        match $membership {
            Membership::Classic($classic) => $on_classic,
            Membership::Consumer($modern) => $on_modern,
            Membership::Share($modern) => $on_modern,
            Membership::Streams($modern) => $on_modern,
        }
    };
}
pub(super) use by_protocol;

/// Converts between a type of modern group and its variant of [`Membership`].
pub(super) trait MembershipVariant: GroupPolicy {
    fn wrap(group: ModernGroup<Self>) -> Membership;

    fn expect(membership: &mut Membership) -> &mut ModernGroup<Self>;
}

macro_rules! membership_variants {
    ($($protocol:ident)*) => {$(
        impl MembershipVariant for $protocol {
            fn wrap(group: ModernGroup<Self>) -> Membership {
                Membership::$protocol(group.into())
            }

            fn expect(membership: &mut Membership) -> &mut ModernGroup<Self> {
                match membership {
                    Membership::$protocol(group) => group,
                    _ => unreachable!("the caller checked the type of the group"),
                }
            }
        }
    )*};
}

membership_variants!(Consumer Share Streams);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum GroupState {
    Classic(State),
    Modern(GroupType, ModernState),
}

impl GroupState {
    pub fn all() -> impl Iterator<Item = Self> {
        let of_type =
            |group_type| ModernState::of(group_type).iter().map(move |state| Self::Modern(group_type, *state));
        State::ALL.map(Self::Classic).into_iter().chain(GroupType::ALL.into_iter().flat_map(of_type))
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Classic(state) => state.name(),
            Self::Modern(_, state) => state.name(),
        }
    }

    pub fn group_type(self) -> &'static str {
        match self {
            Self::Classic(_) => CLASSIC,
            Self::Modern(group_type, _) => group_type.name(),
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
            _ => None,
        }
    }

    pub(super) fn expect_classic(&mut self) -> &mut ClassicGroup {
        match &mut self.membership {
            Membership::Classic(group) => group,
            _ => unreachable!("the caller checked that the group is a classic group"),
        }
    }

    /// Returns whether the group has no state and no records, so that it can be removed without tombstones.
    pub(super) fn is_unused(&self) -> bool {
        self.offsets.is_empty() && self.classic().is_some_and(ClassicGroup::is_unused)
    }
}

impl Membership {
    /// Returns the type of a modern group, or `None` for a classic group.
    pub(super) fn group_type(&self) -> Option<GroupType> {
        by_protocol!(self, _ => None, group => Some(group.group_type()))
    }

    pub(super) fn state(&self) -> GroupState {
        by_protocol!(
            self,
            group => GroupState::Classic(group.state),
            group => GroupState::Modern(group.group_type(), group.state()),
        )
    }

    pub(super) fn bytes(&self) -> usize {
        by_protocol!(self, group => group.bytes(), group => group.bytes())
    }

    /// Returns whether there are neither members nor pending members.
    pub(super) fn is_empty(&self) -> bool {
        by_protocol!(
            self,
            group => group.state == State::Empty && group.pending_members.is_empty(),
            group => group.is_empty(),
        )
    }

    /// Returns whether the group is of a type that has committed offsets.
    pub(super) fn has_offsets(&self) -> bool {
        !matches!(self, Self::Share(_))
    }

    /// Checks that the sender may commit offsets for the partitions, which are pairs of topic name and index.
    pub(super) fn validate_commit<'a>(
        &mut self,
        committer: &Committer<'_>,
        partitions: impl Iterator<Item = (&'a str, i32)>,
        context: &GroupContext<'_>,
    ) -> Result<(), ErrorCode> {
        if !self.has_offsets() {
            return Err(ErrorCode::GroupIdNotFound);
        }
        by_protocol!(
            self,
            group => group.validate_commit(committer, context.now()),
            group => group.validate_commit(committer, partitions, context.topics),
        )
    }

    /// Checks that the sender may fetch offsets. As in Kafka, anyone may find that a share group has none.
    pub(super) fn validate_fetch(&self, member_id: Option<&str>, member_epoch: i32) -> Result<(), ErrorCode> {
        if !self.has_offsets() {
            return Ok(());
        }
        by_protocol!(self, _ => Ok(()), group => group.validate_fetch(member_id, member_epoch))
    }

    /// Returns the topics that the members subscribe to, or `None` if they are unknown.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        by_protocol!(self, group => group.subscribed_topics(), group => group.subscribed_topics())
    }

    pub(super) fn offset_expiry(&self) -> OffsetExpiry {
        if let Self::Classic(group) = self {
            return group.offset_expiry();
        }
        self.subscribed_topics().map_or(OffsetExpiry::Never, |subscribed| OffsetExpiry::SinceCommit { subscribed })
    }

    pub(super) fn tombstones(&self, group_id: &str) -> Vec<GroupRecord> {
        by_protocol!(
            self,
            _ => vec![GroupRecord::Group { group_id: group_id.to_owned(), state: None }],
            group => group.tombstones(group_id),
        )
    }

    /// Builds the group's entry in a `ListGroups` response.
    pub(super) fn listed(&self, group_id: &str) -> ListedGroup {
        let state = self.state();
        let protocol_type = match self {
            Self::Classic(group) => group.protocol_type.clone().unwrap_or_default(),
            _ => state.group_type().to_owned(),
        };
        ListedGroup {
            group_id: group_id.to_owned(),
            protocol_type,
            group_state: state.name().to_owned(),
            group_type: state.group_type().to_owned(),
        }
    }

    /// Returns the earliest time at which [`Self::on_timer`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        by_protocol!(self, group => group.next_deadline(), group => group.next_deadline())
    }

    pub(super) fn on_timer(&mut self, context: &mut GroupContext<'_>) {
        match self {
            Self::Classic(group) => group.on_timer(context),
            _ => dispatch::on_timer(self, context),
        }
    }
}
