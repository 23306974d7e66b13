//! What distinguishes consumer groups, share groups and streams groups from each other.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use sakia_protocol::ids::TopicId;

use super::ModernGroup;
use super::member::{Member, MemberMetadata};
use super::records::ModernRecord;
use super::update::GroupUpdate;
use crate::group::metadata::{GroupType, TopicCatalog};
use crate::group::records::GroupRecord;

/// The data types of one type of group. It is implemented by a type without fields.
pub trait GroupProtocol: Clone + PartialEq + Debug + Default + 'static {
    const TYPE: GroupType;

    /// What is assigned to members: a partition, or a task in one role.
    type Item: Clone + Ord + Debug;

    /// Something that only one member may have at a time. See [`Self::claims`].
    type Claim: Clone + Ord + Debug;

    /// The part of a member's metadata that only this type has.
    type Details: MemberDetails;

    /// What a group of this type has besides its epochs and members.
    type State: Clone + Debug + Default;

    /// The part of [`Self::State`] that is stored, in one record.
    type Stored: Clone + PartialEq + Debug;

    /// Returns what a member takes by owning an item. It gets the item only while no other member has any of that.
    fn claims(item: &Self::Item, details: &Self::Details) -> impl Iterator<Item = Self::Claim>;

    /// Returns the standby of an active item, which has only some of its claims. A member changes from one to the other
    /// in place, and a target never has both.
    fn standby_of(_item: &Self::Item) -> Option<Self::Item> {
        None
    }

    /// Returns the topic that a member must subscribe to in order to keep the item, if there is one.
    fn topic_of(item: &Self::Item) -> Option<TopicId>;

    fn group_record(group_id: String, record: ModernRecord<Self>) -> GroupRecord;
}

pub trait MemberDetails: Clone + PartialEq + Debug + Default {
    /// Estimates the memory for the details, which is zero for the default.
    fn bytes(&self) -> usize {
        0
    }

    /// Returns the member's own session timeout if it uses `JoinGroup`, `SyncGroup` and `Heartbeat`.
    fn classic_session_timeout(&self) -> Option<Duration> {
        None
    }
}

impl MemberDetails for () {}

/// The decisions that a [`ModernGroup`] leaves to its type.
pub(crate) trait GroupPolicy: GroupProtocol {
    /// Returns whether a member's new metadata needs a new assignment even if its subscription is unchanged.
    fn needs_assignment(
        group: &ModernGroup<Self>,
        member: &Member<Self>,
        metadata: &MemberMetadata<Self::Details>,
        update: &GroupUpdate<'_>,
    ) -> bool;

    /// Returns an upper bound on the number of items in the next target.
    fn target_size(group: &ModernGroup<Self>) -> usize;

    /// Returns the target of each member in the order of their IDs, or `None` to postpone the assignment.
    fn assign(group: &ModernGroup<Self>, update: &GroupUpdate<'_>) -> Option<Vec<BTreeSet<Self::Item>>>;

    /// Returns whether the members' targets can be a result of [`Self::assign`]. Lost records can make them invalid.
    fn is_target_valid(group: &ModernGroup<Self>) -> bool;

    /// Returns the item whose owner commits the offsets of a partition.
    fn item_of(group: &ModernGroup<Self>, topic: &str, index: i32, topics: &TopicCatalog) -> Option<Self::Item>;

    /// Brings the group's state up to date with its subscriptions, which have just been refreshed.
    fn refresh(_group: &mut ModernGroup<Self>, _update: &mut GroupUpdate<'_>) {}

    /// Returns whether [`Self::refresh`] has nothing to do as long as the subscriptions are unchanged.
    fn is_current(_state: &Self::State, _topics: &TopicCatalog) -> bool {
        true
    }

    /// Returns a value that changes with every input of [`Self::assign`] that is in the state. It is stored, so it must
    /// not depend on the process or the platform.
    fn input_hash(_state: &Self::State) -> i64 {
        0
    }

    /// Returns whether the group has everything that it needs in order to assign anything.
    fn is_ready(_state: &Self::State) -> bool {
        true
    }

    /// Estimates the memory for the state.
    fn state_bytes(_state: &Self::State) -> usize {
        0
    }

    /// Returns whether the group has written a record with [`GroupProtocol::Stored`], which then needs a tombstone.
    fn has_stored_state(_state: &Self::State) -> bool {
        false
    }

    /// Gives a loaded group its stored state.
    fn restore(_group: &mut ModernGroup<Self>, _stored: Self::Stored, _topics: &TopicCatalog) {}
}
