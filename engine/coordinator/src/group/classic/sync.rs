//! Handles `SyncGroup`, with which the leader provides the assignment and each member fetches its part.
//!
//! The assignment is committed to the log before any member receives it, so it survives a coordinator restart.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};

use super::{ClassicGroup, State, sync_error_response};
use crate::Ticket;
use crate::group::context::{AppendCompletion, GroupContext};
use crate::group::request::GroupResponse;

impl ClassicGroup {
    pub(crate) fn sync(&mut self, ticket: Ticket, request: SyncGroupRequest, context: &mut GroupContext<'_>) {
        if let Err(error) = self.check_sync(&request) {
            context.respond(ticket, sync_error_response(error));
            return;
        }
        let member = self.members.get_mut(&request.member_id).expect("check_sync verified that the member exists");
        member.synced = true;
        if self.state == State::Stable {
            member.touch(context.now());
            let assignment = member.assignment.clone();
            context.respond(ticket, self.sync_response(assignment));
        } else {
            member.deadline = None;
            if let Some(earlier) = member.waiting_sync.replace(ticket) {
                context.respond(earlier, sync_error_response(ErrorCode::RebalanceInProgress));
            }
            if self.leader.as_ref() == Some(&request.member_id) && !self.is_storing {
                self.store_assignment(request, context);
            }
        }
        if self.members.values().all(|member| member.synced) {
            self.sync_deadline = None;
        }
    }

    fn check_sync(&self, request: &SyncGroupRequest) -> Result<(), ErrorCode> {
        self.check_member(&request.member_id, request.group_instance_id.as_deref())?;
        if request.generation_id != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        let differs =
            |requested: &Option<String>, own: &Option<String>| requested.is_some() && own.is_some() && requested != own;
        if differs(&request.protocol_type, &self.protocol_type) || differs(&request.protocol_name, &self.protocol) {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        match self.state {
            State::Empty => Err(ErrorCode::UnknownMemberId),
            State::PreparingRebalance => Err(ErrorCode::RebalanceInProgress),
            State::CompletingRebalance | State::Stable => Ok(()),
        }
    }

    fn store_assignment(&mut self, request: SyncGroupRequest, context: &mut GroupContext<'_>) {
        let of_members = request.assignments.into_iter().filter(|entry| self.members.contains_key(&entry.member_id));
        // Copy the assignments, so that they do not keep the whole request buffer in memory.
        let own = of_members.map(|entry| (entry.member_id, Bytes::copy_from_slice(&entry.assignment)));
        let assignments: BTreeMap<String, Bytes> = own.collect();
        let bytes: usize = assignments.values().map(Bytes::len).sum();
        if !context.has_memory_for(bytes.saturating_sub(self.assignment_bytes)) {
            self.complete_assignment(self.generation, assignments, Err(ErrorCode::CoordinatorNotAvailable), context);
            return;
        }
        let record = self.record(&context.group_id, Some(&assignments));
        let completion = AppendCompletion::Assign { generation: self.generation, assignments };
        context.append(vec![record], completion);
        self.is_storing = true;
    }

    /// Completes a generation's assignment after its write succeeded or failed.
    pub(crate) fn complete_assignment(
        &mut self,
        generation: i32,
        mut assignments: BTreeMap<String, Bytes>,
        result: Result<(), ErrorCode>,
        context: &mut GroupContext<'_>,
    ) {
        if self.state != State::CompletingRebalance || self.generation != generation {
            return;
        }
        self.is_storing = false;
        if let Err(error) = result {
            self.fail_syncs(error, context);
            self.prepare_rebalance(context);
            return;
        }
        self.set_state(State::Stable, context);
        let mut responses = Vec::new();
        for (id, member) in &mut self.members {
            member.assignment = assignments.remove(id).unwrap_or_default();
            if let Some(ticket) = member.waiting_sync.take() {
                member.touch(context.now());
                responses.push((ticket, member.assignment.clone()));
            }
        }
        self.count_assignments();
        for (ticket, assignment) in responses {
            context.respond(ticket, self.sync_response(assignment));
        }
    }

    /// Updates the memory estimate after every member was given its assignment.
    pub(crate) fn count_assignments(&mut self) {
        self.assignment_bytes = self.members.values().map(|member| member.assignment.len()).sum();
    }

    fn sync_response(&self, assignment: Bytes) -> GroupResponse {
        GroupResponse::Sync(SyncGroupResponse {
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol.clone(),
            assignment,
            ..Default::default()
        })
    }
}
