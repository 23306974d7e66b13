//! Handles `JoinGroup`, with which a client becomes a member or enters the next generation.
//!
//! Since version 4, a dynamic member first obtains a member ID and then joins with it. A static member (KIP-345) is
//! identified by its instance ID. If it joins without a member ID, it replaces the previous member with that instance
//! ID in any group state, and the previous member's pending requests fail with `FENCED_INSTANCE_ID`.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};

use super::group::{Group, State, release_waiting};
use super::limits::{FIRST_JOIN_MAX, MEMBER_ID_PREFIX_BYTES_MAX, MEMBERS_MAX, PROTOCOLS_MAX};
use super::member::{Member, WaitingJoin};
use super::request::{GroupAnswer, Ticket, join_refused};
use super::turn::{Replacement, Then, Turn};

/// A `JoinGroup` request with the details of its connection.
pub(super) struct Joining {
    pub(super) ticket: Ticket,
    pub(super) version: i16,
    pub(super) client_id: String,
    pub(super) client_host: String,
    pub(super) request: JoinGroupRequest,
}

impl Joining {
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

    pub(super) fn refuse(&self, error: ErrorCode, turn: &mut Turn<'_>) {
        let answer = join_refused(self.version, self.request.member_id.clone(), error);
        turn.answer(self.ticket, GroupAnswer::Join(answer));
    }

    fn new_member_id(&self, turn: &Turn<'_>) -> String {
        let prefix = self.request.group_instance_id.as_ref().unwrap_or(&self.client_id);
        let len = prefix.floor_char_boundary(MEMBER_ID_PREFIX_BYTES_MAX);
        format!("{}-{}", &prefix[..len], turn.fresh)
    }
}

/// Copies the protocol metadata, so that a member does not keep the whole request buffer in memory.
fn kept(mut protocols: Vec<JoinGroupRequestProtocol>) -> Vec<JoinGroupRequestProtocol> {
    for protocol in &mut protocols {
        protocol.metadata = Bytes::copy_from_slice(&protocol.metadata);
    }
    protocols
}

fn millis(value: i32) -> Duration {
    Duration::from_millis(u64::try_from(value).unwrap_or(0))
}

impl Group {
    /// Handles a `JoinGroup` request.
    pub(super) fn join(&mut self, joining: Joining, turn: &mut Turn<'_>) {
        if !self.has_room(&joining, turn) {
            joining.refuse(ErrorCode::GroupMaxSizeReached, turn);
        } else if !self.speaks_with(&joining.request) {
            joining.refuse(ErrorCode::InconsistentGroupProtocol, turn);
        } else if !joining.request.member_id.is_empty() {
            self.join_known(joining, turn);
        } else if let Some(instance) = joining.request.group_instance_id.clone() {
            self.join_static(joining, instance, turn);
        } else {
            self.join_new(joining, turn);
        }
    }

    fn has_room(&self, joining: &Joining, turn: &Turn<'_>) -> bool {
        let request = &joining.request;
        let takes_place = |instance: &String| self.static_members.contains_key(instance);
        let known = self.members.contains_key(&request.member_id)
            || self.promised.contains_key(&request.member_id)
            || (request.member_id.is_empty() && request.group_instance_id.as_ref().is_some_and(takes_place));
        known || self.members.len() + self.promised.len() < turn.settings.group_size_max.min(MEMBERS_MAX)
    }

    /// Returns whether the protocol type matches the group's and all members support one of the request's protocols.
    fn speaks_with(&self, request: &JoinGroupRequest) -> bool {
        if request.protocol_type.is_empty() || !(1..=PROTOCOLS_MAX).contains(&request.protocols.len()) {
            return false;
        }
        if self.members.is_empty() {
            return true;
        }
        let common = |name: &str| self.members.values().all(|member| member.speaks(name));
        self.protocol_type.as_ref() == Some(&request.protocol_type)
            && request.protocols.iter().any(|protocol| common(&protocol.name))
    }

    fn join_new(&mut self, joining: Joining, turn: &mut Turn<'_>) {
        let member_id = joining.new_member_id(turn);
        if joining.version < 4 {
            self.add_member(member_id, joining, turn);
            return;
        }
        self.promised.insert(member_id.clone(), turn.now() + joining.session_timeout());
        let answer = join_refused(joining.version, member_id, ErrorCode::MemberIdRequired);
        turn.answer(joining.ticket, GroupAnswer::Join(answer));
    }

    fn join_static(&mut self, joining: Joining, instance: String, turn: &mut Turn<'_>) {
        let member_id = joining.new_member_id(turn);
        match self.static_members.get(&instance).cloned() {
            Some(old_id) => self.replace_static(joining, (instance, old_id, member_id), turn),
            None => self.add_member(member_id, joining, turn),
        }
    }

    fn join_known(&mut self, joining: Joining, turn: &mut Turn<'_>) {
        let member_id = joining.request.member_id.clone();
        if joining.request.group_instance_id.is_none() && self.promised.contains_key(&member_id) {
            self.add_member(member_id, joining, turn);
            return;
        }
        if let Err(error) = self.check_member(&member_id, joining.request.group_instance_id.as_deref()) {
            joining.refuse(error, turn);
            return;
        }
        let unchanged = self.members[&member_id].protocols == joining.request.protocols;
        let leads = self.leader.as_ref() == Some(&member_id);
        match self.state {
            // The member is retrying after a lost response, so it gets the same response again.
            State::CompletingRebalance if unchanged => self.answer_current(&joining, &member_id, turn),
            // A rejoining leader always triggers a rebalance, because it wants to compute a new assignment.
            State::Stable if unchanged && !leads => self.answer_current(&joining, &member_id, turn),
            State::PreparingRebalance | State::CompletingRebalance | State::Stable => {
                self.update_member(&member_id, joining, turn);
                self.prepare(turn);
            }
            State::Empty => joining.refuse(ErrorCode::UnknownMemberId, turn),
        }
    }

    fn answer_current(&mut self, joining: &Joining, member_id: &str, turn: &mut Turn<'_>) {
        let answer = self.joined(member_id, joining.version);
        if let Some(member) = self.members.get_mut(member_id) {
            member.touch(turn.now());
        }
        turn.answer(joining.ticket, GroupAnswer::Join(answer));
    }

    fn add_member(&mut self, member_id: String, joining: Joining, turn: &mut Turn<'_>) {
        self.promised.remove(&member_id);
        if self.members.is_empty() {
            self.protocol_type = Some(joining.request.protocol_type.clone());
        }
        let waiting = joining.waiting();
        let (session_timeout, rebalance_timeout) = (joining.session_timeout(), joining.rebalance_timeout());
        self.order += 1;
        let member = Member {
            order: self.order,
            instance_id: joining.request.group_instance_id,
            client_id: joining.client_id,
            client_host: joining.client_host,
            rebalance_timeout,
            session_timeout,
            protocols: kept(joining.request.protocols),
            assignment: Bytes::new(),
            deadline: Some(turn.now() + FIRST_JOIN_MAX),
            waiting_join: Some(waiting),
            waiting_sync: None,
            synced: false,
        };
        if let Some(instance) = &member.instance_id {
            self.static_members.insert(instance.clone(), member_id.clone());
        }
        self.leader.get_or_insert_with(|| member_id.clone());
        self.members.insert(member_id, member);
        if let Some(first) = self.round.as_mut().and_then(|round| round.first.as_mut()) {
            first.member_came = true;
        }
        self.prepare(turn);
    }

    /// Updates a rejoining member's metadata and makes it wait for the next generation.
    fn update_member(&mut self, member_id: &str, joining: Joining, turn: &mut Turn<'_>) {
        let waiting = joining.waiting();
        let (session_timeout, rebalance_timeout) = (joining.session_timeout(), joining.rebalance_timeout());
        let member = self.members.get_mut(member_id).expect("the caller checked that the member exists");
        let (join, sync) = (member.waiting_join.replace(waiting), member.waiting_sync.take());
        member.client_id = joining.client_id;
        member.client_host = joining.client_host;
        member.session_timeout = session_timeout;
        member.rebalance_timeout = rebalance_timeout;
        member.protocols = kept(joining.request.protocols);
        member.deadline = None;
        // The new request supersedes any that the client sent on an earlier connection.
        release_waiting(member_id, (join, sync), ErrorCode::RebalanceInProgress, turn);
    }

    /// Replaces a static member that has restarted and now has a new member ID.
    fn replace_static(
        &mut self,
        joining: Joining,
        (instance_id, old_id, new_id): (String, String, String),
        turn: &mut Turn<'_>,
    ) {
        self.rename_static(&instance_id, &old_id, &new_id, turn);
        let (ticket, version) = (joining.ticket, joining.version);
        let protocol = self.protocol.clone().unwrap_or_default();
        let topics_before = self.members[&new_id].topics(&protocol);
        self.update_member(&new_id, joining, turn);
        let same_topics = self.members[&new_id].topics(&protocol) == topics_before;
        if self.state == State::Stable && same_topics && self.select_protocol() == self.protocol {
            let member = self.members.get_mut(&new_id).expect("the member was just renamed");
            member.waiting_join = None;
            member.touch(turn.now());
            let generation = self.generation;
            let record = self.record(&turn.group_id, None);
            let then = Replacement { ticket, version, generation, instance_id, old_id, new_id };
            turn.append(vec![record], Then::Replace(then));
        } else {
            self.prepare(turn);
        }
    }

    fn rename_static(&mut self, instance_id: &str, old_id: &str, new_id: &str, turn: &mut Turn<'_>) {
        let mut member = self.members.remove(old_id).expect("every static member is in the member map");
        let (join, sync) = (member.waiting_join.take(), member.waiting_sync.take());
        release_waiting(old_id, (join, sync), ErrorCode::FencedInstanceId, turn);
        self.members.insert(new_id.to_owned(), member);
        self.static_members.insert(instance_id.to_owned(), new_id.to_owned());
        if self.leader.as_deref() == Some(old_id) {
            self.leader = Some(new_id.to_owned());
        }
    }

    /// Completes a static member's replacement after the write of its new member ID succeeded or failed.
    pub(super) fn replaced(&mut self, then: Replacement, stored: Result<(), ErrorCode>, turn: &mut Turn<'_>) {
        let Replacement { ticket, version, generation, instance_id, old_id, new_id } = then;
        let current = self.static_members.get(&instance_id) == Some(&new_id);
        let refusal = match stored {
            Err(error) => Some(error),
            Ok(()) if !current => Some(ErrorCode::FencedInstanceId),
            Ok(()) if self.state != State::Stable || self.generation != generation => {
                Some(ErrorCode::RebalanceInProgress)
            }
            Ok(()) => None,
        };
        let answer = match refusal {
            Some(error) => {
                if stored.is_err() && current {
                    self.rename_static(&instance_id, &new_id, &old_id, turn);
                }
                join_refused(version, new_id, error)
            }
            None => self.came_back(&new_id, &old_id, version),
        };
        turn.answer(ticket, GroupAnswer::Join(answer));
    }

    /// Builds the response for a static member that rejoins a stable group without a rebalance.
    ///
    /// A rejoining leader must not compute a new assignment. Since version 9 it gets `skip_assignment`, and with older
    /// versions the response names its old member ID as the leader.
    fn came_back(&self, member_id: &str, old_id: &str, version: i16) -> JoinGroupResponse {
        let mut answer = self.joined(member_id, version);
        if self.leader.as_deref() == Some(member_id) {
            if version >= 9 {
                answer.skip_assignment = true;
            } else {
                answer.leader = old_id.to_owned();
                answer.members.clear();
            }
        }
        answer
    }
}
