//! Handles `Heartbeat`, `LeaveGroup` and the expiry of sessions and rebalance timeouts.

use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::heartbeat::HeartbeatRequest;
use sakia_protocol::messages::leave_group::MemberIdentity;

use super::member::Member;
use super::{ClassicGroup, State};
use crate::group::context::GroupContext;

impl ClassicGroup {
    pub(crate) fn heartbeat(&mut self, request: &HeartbeatRequest, context: &GroupContext<'_>) -> ErrorCode {
        if let Err(error) = self.check_member(&request.member_id, request.group_instance_id.as_deref()) {
            return error;
        }
        if request.generation_id != self.generation {
            return ErrorCode::IllegalGeneration;
        }
        self.touch(&request.member_id, context.now());
        match self.state {
            State::Empty => ErrorCode::UnknownMemberId,
            State::PreparingRebalance => ErrorCode::RebalanceInProgress,
            State::CompletingRebalance | State::Stable => ErrorCode::None,
        }
    }

    /// Renews a member's session after any request, unless the member has a pending `JoinGroup` or `SyncGroup`.
    pub(crate) fn touch(&mut self, member_id: &str, now: Duration) {
        if let Some(member) = self.members.get_mut(member_id)
            && member.waiting_join.is_none()
            && member.waiting_sync.is_none()
        {
            member.touch(now);
        }
    }

    /// Removes the members in one rebalance, and returns the result for each.
    pub(crate) fn leave(&mut self, identities: &[MemberIdentity], context: &mut GroupContext<'_>) -> Vec<ErrorCode> {
        let size = self.members.len();
        let errors = identities.iter().map(|identity| self.remove_identity(identity, context)).collect();
        if self.members.len() < size {
            self.after_removal(context);
        } else {
            self.complete_if_all_joined(context);
        }
        errors
    }

    /// Removes a member that is identified by its member ID or, if it is static, by its instance ID alone.
    fn remove_identity(&mut self, identity: &MemberIdentity, context: &mut GroupContext<'_>) -> ErrorCode {
        let instance_id = identity.group_instance_id.as_deref();
        let member_id = match instance_id {
            Some(instance) if identity.member_id.is_empty() => match self.static_members.get(instance) {
                Some(member_id) => member_id.clone(),
                None => return ErrorCode::UnknownMemberId,
            },
            _ => identity.member_id.clone(),
        };
        if self.pending_members.remove(&member_id).is_some() {
            return ErrorCode::None;
        }
        if let Err(error) = self.check_member(&member_id, instance_id) {
            return error;
        }
        self.remove_member(&member_id, context);
        ErrorCode::None
    }

    /// Removes expired members and pending members, and handles the join and sync timeouts.
    pub(crate) fn on_timer(&mut self, context: &mut GroupContext<'_>) {
        let now = context.now();
        let pending_count = self.pending_members.len();
        self.pending_members.retain(|_, until| now < *until);
        let is_expired = |deadline: Option<Duration>| deadline.is_some_and(|deadline| deadline <= now);
        let has_removed = self.remove_members(|member| is_expired(member.deadline), context);
        if !has_removed && self.pending_members.len() < pending_count {
            self.complete_if_all_joined(context);
        }
        if self.join_phase.is_some_and(|join_phase| join_phase.deadline <= now) {
            self.on_join_timeout(context);
        }
        if is_expired(self.sync_deadline) {
            self.sync_deadline = None;
            // Nobody consumes the partitions of a member that never sent `SyncGroup`.
            self.remove_members(|member| !member.synced, context);
        }
    }

    /// Removes the matching members in one rebalance, and returns whether there were any.
    fn remove_members(&mut self, matches: impl Fn(&Member) -> bool, context: &mut GroupContext<'_>) -> bool {
        let ids: Vec<String> = self.members.iter().filter(|(_, it)| matches(it)).map(|(id, _)| id.clone()).collect();
        if ids.is_empty() {
            return false;
        }
        for member_id in &ids {
            self.remove_member(member_id, context);
        }
        self.after_removal(context);
        true
    }
}
