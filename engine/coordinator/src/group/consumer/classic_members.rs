//! Serves the members of a consumer group that still use the classic protocol.
//!
//! `JoinGroup` performs one step of the member's reconciliation and responds at once, with the member epoch as the
//! generation and without a leader. `SyncGroup` returns the assigned partitions. `Heartbeat` responds with
//! `REBALANCE_IN_PROGRESS` when the member can take its next step, which makes it join again.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::heartbeat::HeartbeatRequest;
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use sakia_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse};
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};

use super::classic_protocol::{read_subscription, write_assignment};
use super::{CONSUMER, ClassicMetadata, ConsumerDetails, ConsumerGroup, ConsumerMember, ConsumerMemberMetadata};
use crate::group::classic::join::copy_protocols;
use crate::group::limits::{CONSUMER_ID_BYTES_MAX, MEMBER_METADATA_BYTES_MAX, PROTOCOLS_MAX};
use crate::group::modern::heartbeat::ClientIdentity;
use crate::group::modern::member::MemberState;
use crate::group::modern::update::GroupUpdate;
use crate::group::request::join_error_response;
use crate::state_machine::millis;

/// The first version of `JoinGroup` in which a dynamic member obtains its ID before it joins.
const MEMBER_ID_REQUIRED_VERSION: i16 = 4;

/// Returns the size of a classic member's protocols, all of which are stored in its record.
pub(super) fn protocol_bytes(protocols: &[JoinGroupRequestProtocol]) -> usize {
    protocols.iter().map(|protocol| protocol.name.len() + protocol.metadata.len()).sum()
}

impl ConsumerGroup {
    pub(super) fn classic_join(
        &mut self,
        version: i16,
        request: JoinGroupRequest,
        client: ClientIdentity,
        member_uuid: Uuid,
        update: &mut GroupUpdate<'_>,
    ) -> Result<JoinGroupResponse, ErrorCode> {
        let config = update.topics.source().consumer_config();
        if !config.allows_upgrade && !config.allows_downgrade {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let is_new = request.member_id.is_empty();
        let member_id = if is_new { member_uuid.to_string() } else { request.member_id.clone() };
        let instance_id = request.group_instance_id.as_deref();
        self.check_capacity(&member_id, instance_id, update)?;
        self.check_protocols(&request)?;
        if member_id.len().max(instance_id.map_or(0, str::len)) > CONSUMER_ID_BYTES_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        if is_new && instance_id.is_none() && version >= MEMBER_ID_REQUIRED_VERSION {
            return Ok(join_error_response(version, member_id, ErrorCode::MemberIdRequired));
        }
        if !is_new && instance_id.is_some() {
            self.member(&member_id, instance_id, &update.group_id)?;
        }
        let preferred = &request.protocols[0];
        let subscription =
            read_subscription(&preferred.metadata, update.topics).map_err(|_| ErrorCode::UnknownServerError)?;
        let nothing = ConsumerMemberMetadata::default();
        let known = self.known_metadata(&member_id, instance_id).unwrap_or(&nothing);
        let session_timeout = millis(request.session_timeout_ms);
        let classic = ClassicMetadata { session_timeout, protocols: copy_protocols(request.protocols.clone()) };
        let metadata = ConsumerMemberMetadata {
            instance_id: request.group_instance_id.clone().or_else(|| known.instance_id.clone()),
            rack_id: subscription.rack_id.or_else(|| known.rack_id.clone()),
            client_id: client.client_id,
            client_host: client.client_host,
            topics: subscription.topics,
            regex: String::new(),
            // Version 0 has no rebalance timeout.
            rebalance_timeout_ms: match request.rebalance_timeout_ms {
                ..0 => request.session_timeout_ms,
                timeout_ms => timeout_ms,
            },
            details: ConsumerDetails { assignor: known.details.assignor.clone(), classic: Some(classic) },
        };
        self.check_memory_for(&member_id, instance_id, &metadata, update)?;

        update.may_downgrade = instance_id.is_some_and(|instance_id| self.static_members.contains_key(instance_id));
        self.admit(&member_id, if is_new { instance_id } else { None }, update);
        self.advance(&member_id, Some(metadata), Some(&subscription.owned), update);
        let member = self.member_mut(&member_id);
        member.renew_session(update.clock.now, update.config.session_timeout);
        member.rebalance_deadline = None;
        member.sync_deadline = Some(update.clock.now + member.metadata.rebalance_timeout());
        Ok(JoinGroupResponse {
            generation_id: member.current.epoch,
            protocol_type: (version >= 7).then(|| CONSUMER.to_owned()),
            protocol_name: Some(preferred.name.clone()),
            member_id,
            ..Default::default()
        })
    }

    /// Requires a protocol that all classic members support, so that the group can become a classic group again.
    fn check_protocols(&self, request: &JoinGroupRequest) -> Result<(), ErrorCode> {
        let is_common = |candidate: &JoinGroupRequestProtocol| {
            let mut classic = self.members.values().filter_map(|member| member.metadata.details.classic.as_ref());
            classic.all(|classic| classic.protocols.iter().any(|protocol| protocol.name == candidate.name))
        };
        let is_supported = request.protocol_type == CONSUMER
            && request.protocols.len() <= PROTOCOLS_MAX
            && protocol_bytes(&request.protocols) <= MEMBER_METADATA_BYTES_MAX
            && request.protocols.iter().any(is_common);
        if is_supported { Ok(()) } else { Err(ErrorCode::InconsistentGroupProtocol) }
    }

    /// Looks up a classic member in its current generation, and returns it with its preferred protocol.
    fn classic_member(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        generation: i32,
        update: &GroupUpdate<'_>,
    ) -> Result<(&ConsumerMember, &JoinGroupRequestProtocol), ErrorCode> {
        let member = self.member(member_id, instance_id, &update.group_id)?;
        let protocol = member.metadata.details.classic.as_ref().and_then(|classic| classic.protocols.first());
        let protocol = protocol.ok_or(ErrorCode::UnknownMemberId)?;
        if member.current.epoch == generation { Ok((member, protocol)) } else { Err(ErrorCode::IllegalGeneration) }
    }

    pub(super) fn classic_sync(
        &mut self,
        request: SyncGroupRequest,
        update: &GroupUpdate<'_>,
    ) -> Result<SyncGroupResponse, ErrorCode> {
        let instance_id = request.group_instance_id.as_deref();
        let (member, protocol) = self.classic_member(&request.member_id, instance_id, request.generation_id, update)?;
        if request.protocol_type.as_deref().is_some_and(|protocol_type| protocol_type != CONSUMER)
            || request.protocol_name.as_ref().is_some_and(|name| *name != protocol.name)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        // A member that must revoke partitions learns which ones from this response.
        if member.current.epoch < self.assignment_epoch && member.current.state != MemberState::Unrevoked {
            return Err(self.request_rejoin(&request.member_id, update));
        }
        let assigned = member.current.assigned.keys().copied().collect();
        let assignment = write_assignment(&assigned, &protocol.metadata, update.topics);
        let member = self.member_mut(&request.member_id);
        member.renew_session(update.clock.now, update.config.session_timeout);
        member.sync_deadline = None;
        let SyncGroupRequest { protocol_type, protocol_name, .. } = request;
        Ok(SyncGroupResponse { protocol_type, protocol_name, assignment, ..Default::default() })
    }

    pub(super) fn classic_heartbeat(
        &mut self,
        request: &HeartbeatRequest,
        update: &mut GroupUpdate<'_>,
    ) -> Result<(), ErrorCode> {
        let instance_id = request.group_instance_id.as_deref();
        self.classic_member(&request.member_id, instance_id, request.generation_id, update)?;
        self.member_mut(&request.member_id).renew_session(update.clock.now, update.config.session_timeout);
        // The group may have no other members that would notice a change.
        self.update_epoch(false, update);
        self.update_target(update);
        let ConsumerMember { current, target, .. } = &self.members[&request.member_id];
        let can_advance = match current.state {
            _ if current.epoch < self.assignment_epoch => true,
            MemberState::Stable => false,
            MemberState::Unrevoked => true,
            MemberState::Unreleased => {
                target.iter().all(|key| current.assigned.contains_key(key) || !self.owners.contains_key(key))
            }
        };
        if can_advance { Err(self.request_rejoin(&request.member_id, update)) } else { Ok(()) }
    }

    /// Starts the member's rebalance timeout, and returns the error that makes it join again.
    fn request_rejoin(&mut self, member_id: &str, update: &GroupUpdate<'_>) -> ErrorCode {
        let member = self.member_mut(member_id);
        member.rebalance_deadline.get_or_insert(update.clock.now + member.metadata.rebalance_timeout());
        ErrorCode::RebalanceInProgress
    }

    /// Handles `LeaveGroup`, which administrators also use to remove members of either protocol.
    pub(super) fn classic_leave(
        &mut self,
        version: i16,
        request: LeaveGroupRequest,
        update: &mut GroupUpdate<'_>,
    ) -> LeaveGroupResponse {
        let mut leaving = Vec::new();
        let mut check = |member_id: &str, instance_id: Option<&str>| {
            let owner =
                if member_id.is_empty() { instance_id.and_then(|id| self.static_members.get(id)) } else { None };
            let member_id = owner.map_or(member_id, String::as_str);
            if let Err(rejection) = self.member(member_id, instance_id, &update.group_id) {
                return rejection.code.code();
            }
            leaving.push(member_id.to_owned());
            ErrorCode::None.code()
        };
        let mut response = LeaveGroupResponse::default();
        if version < 3 {
            response.error_code = check(&request.member_id, None);
        }
        for MemberIdentity { member_id, group_instance_id, .. } in request.members {
            let error_code = check(&member_id, group_instance_id.as_deref());
            response.members.push(MemberResponse { member_id, group_instance_id, error_code });
        }
        self.remove_members(&leaving, update);
        response
    }
}
