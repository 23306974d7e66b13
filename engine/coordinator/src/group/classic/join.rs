//! Handles `JoinGroup`, with which a client becomes a member or enters the next generation.
//!
//! Since version 4, a dynamic member first obtains a member ID and then joins with it. A static member (KIP-345) is
//! identified by its instance ID. If it joins without a member ID, it replaces the previous member with that instance
//! ID in any group state, and the previous member's pending requests fail with `FENCED_INSTANCE_ID`.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};

use super::member::{Member, WaitingJoin, join_bytes};
use super::{ClassicGroup, State, fail_waiting_requests};
use crate::Ticket;
use crate::group::context::{AppendCompletion, GroupContext, Replacement};
use crate::group::limits::{MEMBER_ID_PREFIX_BYTES_MAX, NEW_MEMBER_JOIN_TIMEOUT, PROTOCOLS_MAX};
use crate::group::request::{GroupResponse, join_error_response};
use crate::state_machine::millis;

/// A `JoinGroup` request with the details of its connection.
pub(crate) struct JoinAttempt {
    pub(crate) ticket: Ticket,
    pub(crate) version: i16,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) request: JoinGroupRequest,
}

impl JoinAttempt {
    fn session_timeout(&self) -> Duration {
        millis(self.request.session_timeout_ms)
    }

    /// Returns the rebalance timeout. Version 0 has no such field and uses the session timeout.
    fn rebalance_timeout(&self) -> Duration {
        match self.request.rebalance_timeout_ms {
            ..0 => self.session_timeout(),
            timeout => millis(timeout),
        }
    }

    fn waiting(&self) -> WaitingJoin {
        WaitingJoin { ticket: self.ticket, version: self.version }
    }

    pub(crate) fn reject(&self, error: ErrorCode, context: &mut GroupContext<'_>) {
        let member_id = if error == ErrorCode::GroupMaxSizeReached { "" } else { &self.request.member_id };
        let response = join_error_response(self.version, member_id.to_owned(), error);
        context.respond(self.ticket, GroupResponse::Join(response));
    }

    fn new_member_id(&self, context: &GroupContext<'_>) -> String {
        let prefix = self.request.group_instance_id.as_ref().unwrap_or(&self.client_id);
        let len = prefix.floor_char_boundary(MEMBER_ID_PREFIX_BYTES_MAX);
        let hex = format!("{:032x}", u128::from_be_bytes(*context.member_uuid.as_bytes()));
        [&prefix[..len], &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
    }
}

/// Copies the protocol metadata, so that a member does not keep the whole request buffer in memory.
pub(crate) fn copy_protocols(mut protocols: Vec<JoinGroupRequestProtocol>) -> Vec<JoinGroupRequestProtocol> {
    for protocol in &mut protocols {
        protocol.metadata = Bytes::copy_from_slice(&protocol.metadata);
    }
    protocols
}

impl ClassicGroup {
    pub(crate) fn join(&mut self, attempt: JoinAttempt, context: &mut GroupContext<'_>) {
        if !self.has_capacity(&attempt, context) {
            attempt.reject(ErrorCode::GroupMaxSizeReached, context);
        } else if !self.supports_protocols(&attempt.request) {
            attempt.reject(ErrorCode::InconsistentGroupProtocol, context);
        } else if !context.has_memory_for(self.growth(&attempt)) {
            attempt.reject(ErrorCode::CoordinatorNotAvailable, context);
        } else if !attempt.request.member_id.is_empty() {
            self.join_known(attempt, context);
        } else {
            let member_id = attempt.new_member_id(context);
            match attempt.request.group_instance_id.clone() {
                Some(instance) if self.static_members.contains_key(&instance) => {
                    self.replace_static(attempt, instance, member_id, context);
                }
                None if attempt.version >= 4 => {
                    self.pending_members.insert(member_id.clone(), context.now() + attempt.session_timeout());
                    let response = join_error_response(attempt.version, member_id, ErrorCode::MemberIdRequired);
                    context.respond(attempt.ticket, GroupResponse::Join(response));
                }
                _ => self.add_member(member_id, attempt, context),
            }
        }
    }

    fn has_capacity(&self, attempt: &JoinAttempt, context: &GroupContext<'_>) -> bool {
        let request = &attempt.request;
        let is_known_instance = |instance: &String| self.static_members.contains_key(instance);
        let known = self.members.contains_key(&request.member_id)
            || self.pending_members.contains_key(&request.member_id)
            || (request.member_id.is_empty() && request.group_instance_id.as_ref().is_some_and(is_known_instance));
        if known {
            return true;
        }
        let size = self.members.len() + self.pending_members.len();
        context.config.gauges.classic_group_size.record(size, context.config.group_size_max);
        size < context.config.group_size_max
    }

    /// Returns the memory that the request needs beyond that of the member which it updates or replaces.
    fn growth(&self, JoinAttempt { client_id, request, .. }: &JoinAttempt) -> usize {
        let instance_id = request.group_instance_id.as_deref();
        let member_id = instance_id.and_then(|id| self.static_members.get(id)).unwrap_or(&request.member_id);
        let known_bytes = self.members.get(member_id).map_or(0, Member::join_bytes);
        let type_bytes = if self.members.is_empty() { request.protocol_type.len() } else { 0 };
        type_bytes + join_bytes(client_id, instance_id, &request.protocols).saturating_sub(known_bytes)
    }

    /// Returns whether the protocol type matches the group's and all members support one of the request's protocols.
    fn supports_protocols(&self, request: &JoinGroupRequest) -> bool {
        if request.protocol_type.is_empty() || !(1..=PROTOCOLS_MAX).contains(&request.protocols.len()) {
            return false;
        }
        if self.members.is_empty() {
            return true;
        }
        let common = |name: &str| self.members.values().all(|member| member.supports(name));
        self.protocol_type.as_ref() == Some(&request.protocol_type)
            && request.protocols.iter().any(|protocol| common(&protocol.name))
    }

    fn join_known(&mut self, attempt: JoinAttempt, context: &mut GroupContext<'_>) {
        let member_id = attempt.request.member_id.clone();
        if attempt.request.group_instance_id.is_none() && self.pending_members.contains_key(&member_id) {
            self.add_member(member_id, attempt, context);
            return;
        }
        if let Err(error) = self.check_member(&member_id, attempt.request.group_instance_id.as_deref()) {
            attempt.reject(error, context);
            return;
        }
        let unchanged = self.members[&member_id].protocols == attempt.request.protocols;
        let is_leader = self.leader.as_ref() == Some(&member_id);
        let keeps_generation = match self.state {
            State::Empty => return attempt.reject(ErrorCode::UnknownMemberId, context),
            State::PreparingRebalance => false,
            // The member is retrying after a lost response, so it gets the same response again.
            State::CompletingRebalance => unchanged,
            // A rejoining leader always triggers a rebalance, because it wants to compute a new assignment.
            State::Stable => unchanged && !is_leader,
        };
        if keeps_generation {
            self.members.get_mut(&member_id).expect("the member was just checked").touch(context.now());
            context.respond(attempt.ticket, GroupResponse::Join(self.join_response(&member_id, attempt.version)));
        } else {
            self.update_member(&member_id, attempt, context);
            self.prepare_rebalance(context);
        }
    }

    fn add_member(&mut self, member_id: String, attempt: JoinAttempt, context: &mut GroupContext<'_>) {
        self.pending_members.remove(&member_id);
        if self.members.is_empty() {
            self.protocol_type = Some(attempt.request.protocol_type.clone());
        }
        self.last_member_order += 1;
        let member = Member {
            order: self.last_member_order,
            rebalance_timeout: attempt.rebalance_timeout(),
            session_timeout: attempt.session_timeout(),
            waiting_join: Some(attempt.waiting()),
            instance_id: attempt.request.group_instance_id,
            client_id: attempt.client_id,
            client_host: attempt.client_host,
            protocols: copy_protocols(attempt.request.protocols),
            assignment: Bytes::new(),
            deadline: Some(context.now() + NEW_MEMBER_JOIN_TIMEOUT),
            waiting_sync: None,
            synced: false,
        };
        if let Some(instance) = &member.instance_id {
            self.static_members.insert(instance.clone(), member_id.clone());
        }
        self.leader.get_or_insert_with(|| member_id.clone());
        self.members.insert(member_id, member);
        if let Some(initial_delay) = self.join_phase.as_mut().and_then(|join_phase| join_phase.initial_delay.as_mut()) {
            initial_delay.has_new_member = true;
        }
        self.prepare_rebalance(context);
    }

    /// Updates a rejoining member's metadata and makes it wait for the next generation.
    fn update_member(&mut self, member_id: &str, attempt: JoinAttempt, context: &mut GroupContext<'_>) {
        let member = self.members.get_mut(member_id).expect("the caller checked that the member exists");
        // The new request supersedes any that the client sent on an earlier connection.
        fail_waiting_requests(member_id, member, ErrorCode::RebalanceInProgress, context);
        member.waiting_join = Some(attempt.waiting());
        member.session_timeout = attempt.session_timeout();
        member.rebalance_timeout = attempt.rebalance_timeout();
        member.client_id = attempt.client_id;
        member.client_host = attempt.client_host;
        member.protocols = copy_protocols(attempt.request.protocols);
        member.deadline = None;
    }

    /// Replaces a static member that has restarted and now has a new member ID.
    fn replace_static(
        &mut self,
        attempt: JoinAttempt,
        instance_id: String,
        new_id: String,
        context: &mut GroupContext<'_>,
    ) {
        let old_id = self.static_members[&instance_id].clone();
        self.rename_static(&instance_id, &old_id, &new_id, context);
        let ticket = attempt.ticket;
        let version = attempt.version;
        let protocol = self.protocol.clone().unwrap_or_default();
        let topics_before = self.members[&new_id].topics(&protocol);
        self.update_member(&new_id, attempt, context);
        let same_topics = self.members[&new_id].topics(&protocol) == topics_before;
        if self.state == State::Stable && same_topics && self.select_protocol() == self.protocol {
            let member = self.members.get_mut(&new_id).expect("the member was just renamed");
            member.waiting_join = None;
            member.touch(context.now());
            let record = self.record(&context.group_id, None);
            let replacement = Replacement { ticket, version, generation: self.generation, instance_id, old_id, new_id };
            context.append(vec![record], AppendCompletion::Replace(replacement));
        } else {
            self.prepare_rebalance(context);
        }
    }

    fn rename_static(&mut self, instance_id: &str, old_id: &str, new_id: &str, context: &mut GroupContext<'_>) {
        let mut member = self.members.remove(old_id).expect("every static member is in the member map");
        fail_waiting_requests(old_id, &mut member, ErrorCode::FencedInstanceId, context);
        self.members.insert(new_id.to_owned(), member);
        self.static_members.insert(instance_id.to_owned(), new_id.to_owned());
        if self.leader.as_deref() == Some(old_id) {
            self.leader = Some(new_id.to_owned());
        }
    }

    /// Completes a static member's replacement after the write of its new member ID succeeded or failed.
    pub(crate) fn complete_replacement(
        &mut self,
        replacement: Replacement,
        result: Result<(), ErrorCode>,
        context: &mut GroupContext<'_>,
    ) {
        let Replacement { ticket, version, generation, instance_id, old_id, new_id } = replacement;
        let current = self.static_members.get(&instance_id) == Some(&new_id);
        let response = match result {
            Err(error) => {
                if current {
                    self.rename_static(&instance_id, &new_id, &old_id, context);
                }
                join_error_response(version, new_id, error)
            }
            Ok(()) if !current => join_error_response(version, new_id, ErrorCode::FencedInstanceId),
            Ok(()) if self.state != State::Stable || self.generation != generation => {
                join_error_response(version, new_id, ErrorCode::RebalanceInProgress)
            }
            Ok(()) => self.static_rejoin_response(&new_id, &old_id, version),
        };
        context.respond(ticket, GroupResponse::Join(response));
    }

    /// Builds the response for a static member that rejoins a stable group without a rebalance.
    ///
    /// A rejoining leader must not compute a new assignment. Since version 9 it gets `skip_assignment`, and with older
    /// versions the response names its old member ID as the leader.
    fn static_rejoin_response(&self, member_id: &str, old_id: &str, version: i16) -> JoinGroupResponse {
        let mut response = self.join_response(member_id, version);
        if self.leader.as_deref() == Some(member_id) {
            if version >= 9 {
                response.skip_assignment = true;
            } else {
                response.leader = old_id.to_owned();
                response.members.clear();
            }
        }
        response
    }
}
