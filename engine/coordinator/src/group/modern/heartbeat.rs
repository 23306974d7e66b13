//! The heartbeat, with which a member joins, stays, acknowledges revocations and leaves.
//!
//! A request is checked completely before it changes anything. A null field means that the value has not changed.

use std::collections::BTreeSet;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{TopicId, TopicIdPartition};

use super::member::{Assigned, CurrentAssignment, MemberMetadata};
use super::partitions::by_topic;
use super::protocol::{GroupPolicy, GroupProtocol};
use super::update::{GroupUpdate, Rejection};
use super::{MEMBER_BYTES, ModernGroup};
use crate::state_machine::to_millis;

pub(crate) const JOIN_EPOCH: i32 = 0;

pub(crate) const LEAVE_EPOCH: i32 = -1;

/// The member epoch with which a static member leaves if it will return.
pub(crate) const STATIC_LEAVE_EPOCH: i32 = -2;

/// The value of `rebalance_timeout_ms` if the timeout has not changed.
pub(crate) const UNCHANGED_TIMEOUT: i32 = -1;

/// The connection on which a request arrived.
pub(crate) struct ClientIdentity {
    pub(crate) client_id: String,
    pub(crate) client_host: String,
}

/// Returns the reason for rejecting a heartbeat if one of the IDs that it has is empty or only white space.
pub(crate) fn blank_id_problem(
    member_id: Option<&str>,
    group_id: &str,
    instance_id: Option<&str>,
    rack_id: Option<&str>,
) -> Option<&'static str> {
    let ids = [
        (member_id, "MemberId can't be empty."),
        (Some(group_id), "GroupId can't be empty."),
        (instance_id, "InstanceId can't be empty."),
        (rack_id, "RackId can't be empty."),
    ];
    ids.into_iter().find(|(id, _)| id.is_some_and(|id| id.chars().all(|c| c <= ' '))).map(|(_, problem)| problem)
}

/// The part of a heartbeat request that is the same for all types of groups.
pub(crate) struct Heartbeat<P: GroupProtocol> {
    pub(crate) member_id: String,
    pub(crate) member_epoch: i32,
    pub(crate) instance_id: Option<String>,
    /// The items that the member reports to own, if it reports any change.
    pub(crate) owned: Option<BTreeSet<P::Item>>,
    /// [`ModernGroup::known_metadata`] with the fields that the request sets, or `None` if it sets none.
    pub(crate) metadata: Option<MemberMetadata<P::Details>>,
}

impl<P: GroupPolicy> ModernGroup<P> {
    pub(crate) fn check_heartbeat(&self, heartbeat: &Heartbeat<P>, update: &GroupUpdate<'_>) -> Result<(), Rejection> {
        let member_id = heartbeat.member_id.as_str();
        let instance_id = heartbeat.instance_id.as_deref();
        if heartbeat.member_epoch < JOIN_EPOCH {
            return self.member(member_id, instance_id, &update.group_id).map(drop);
        }
        self.check_capacity(member_id, instance_id, update)?;
        if heartbeat.member_epoch > JOIN_EPOCH {
            check_epoch(&self.member(member_id, instance_id, &update.group_id)?.current, heartbeat)?;
        } else if let Some(instance_id) = instance_id {
            self.check_instance_is_released(member_id, instance_id)?;
        }
        let Some(metadata) = &heartbeat.metadata else { return Ok(()) };
        self.subscriptions.validate_regex(&metadata.regex)?;
        self.check_memory_for(member_id, instance_id, metadata, update)
    }

    /// Checks that there is memory for a member's new metadata, and for the member itself if it is new.
    pub(crate) fn check_memory_for(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        metadata: &MemberMetadata<P::Details>,
        update: &GroupUpdate<'_>,
    ) -> Result<(), Rejection> {
        update.check_memory(match self.known_metadata(member_id, instance_id) {
            Some(known) => metadata.bytes().saturating_sub(known.bytes()),
            None => MEMBER_BYTES + member_id.len() + metadata.bytes(),
        })
    }

    /// A classic member never announces that it leaves, so it can always be replaced. The owner itself may join again,
    /// which it does after it was fenced or after the response to its first request was lost.
    fn check_instance_is_released(&self, member_id: &str, instance_id: &str) -> Result<(), Rejection> {
        let Some(owner_id) = self.static_members.get(instance_id) else { return Ok(()) };
        let owner = &self.members[owner_id];
        if owner_id == member_id || owner.is_classic() || owner.current.epoch == STATIC_LEAVE_EPOCH {
            return Ok(());
        }
        let message = format!(
            "Static member {member_id} with instance id {instance_id} cannot join the group because the instance id is \
             owned by {owner_id} member."
        );
        Err(Rejection::new(ErrorCode::UnreleasedInstanceId, message))
    }

    /// Applies a heartbeat that has passed [`Self::check_heartbeat`]. Returns the member's epoch, and whether its
    /// assignment has changed.
    pub(crate) fn heartbeat(&mut self, heartbeat: Heartbeat<P>, update: &mut GroupUpdate<'_>) -> (i32, bool) {
        let Heartbeat { member_id, member_epoch, instance_id, owned, metadata } = heartbeat;
        if member_epoch < JOIN_EPOCH {
            self.leave(&member_id, member_epoch, update);
            return (member_epoch, false);
        }
        if member_epoch == JOIN_EPOCH {
            self.admit(&member_id, instance_id.as_deref(), update);
        }
        let member = self.member_mut(&member_id);
        if member.is_classic() {
            member.rebalance_deadline = None;
            member.sync_deadline = None;
        }
        let has_changed = self.advance(&member_id, metadata, owned.as_ref(), update);
        let member = self.member_mut(&member_id);
        member.renew_session(update.clock.now, update.config.session_timeout);
        (member.current.epoch, has_changed)
    }

    fn leave(&mut self, member_id: &str, member_epoch: i32, update: &mut GroupUpdate<'_>) {
        if member_epoch != STATIC_LEAVE_EPOCH {
            self.remove_members(&[member_id.to_owned()], update);
            return;
        }
        // The items stay reserved until the session expires. The successor owns them from its first epoch.
        let current = &self.members[member_id].current;
        let assigned = current.assigned.keys().map(|item| (item.clone(), JOIN_EPOCH)).collect();
        let reserved = CurrentAssignment { epoch: STATIC_LEAVE_EPOCH, assigned, revoking: Assigned::new(), ..*current };
        self.set_current(member_id, reserved, update);
    }
}

/// What the response to a heartbeat says in a group whose members own partitions.
pub(crate) struct PartitionHeartbeatResult {
    pub(crate) member_epoch: i32,
    pub(crate) heartbeat_interval_ms: i32,
    /// The member's partitions by topic, if it must be sent them.
    pub(crate) assignment: Option<Vec<(TopicId, Vec<i32>)>>,
}

impl<P: GroupPolicy<Item = TopicIdPartition>> ModernGroup<P> {
    /// Like [`Self::heartbeat`]. `is_full_request` asks for the assignment even if it has not changed.
    pub(crate) fn heartbeat_for_partitions(
        &mut self,
        heartbeat: Heartbeat<P>,
        is_full_request: bool,
        update: &mut GroupUpdate<'_>,
    ) -> PartitionHeartbeatResult {
        let member_id = heartbeat.member_id.clone();
        let (member_epoch, has_changed) = self.heartbeat(heartbeat, update);
        if member_epoch < JOIN_EPOCH {
            return PartitionHeartbeatResult { member_epoch, heartbeat_interval_ms: 0, assignment: None };
        }
        let assigned = &self.members[&member_id].current.assigned;
        PartitionHeartbeatResult {
            member_epoch,
            heartbeat_interval_ms: to_millis(update.config.heartbeat_interval),
            assignment: (is_full_request || has_changed).then(|| by_topic(assigned.keys())),
        }
    }
}

/// Accepts the member's epoch. It also accepts the previous epoch, which the member still has if a response was lost,
/// provided that the member owns nothing that it should have revoked.
fn check_epoch<P: GroupProtocol>(
    current: &CurrentAssignment<P::Item>,
    heartbeat: &Heartbeat<P>,
) -> Result<(), Rejection> {
    let received = heartbeat.member_epoch;
    let known = current.epoch;
    let owns_only_assigned =
        || heartbeat.owned.as_ref().is_some_and(|owned| owned.iter().all(|item| current.assigned.contains_key(item)));
    if received == known || (received < known && received == current.previous_epoch && owns_only_assigned()) {
        return Ok(());
    }
    let group_type = P::TYPE.name();
    let relation = if received > known { "greater" } else { "smaller" };
    let message = format!(
        "The {group_type} group member has a {relation} member epoch ({received}) than the one known by the group \
         coordinator ({known}). The member must abandon all its partitions and rejoin."
    );
    Err(Rejection::new(ErrorCode::FencedMemberEpoch, message))
}
