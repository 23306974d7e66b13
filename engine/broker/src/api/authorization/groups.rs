//! The rules of the requests for group coordinators, apart from those about offsets.

use sakia_metadata::acl::AclOperation::{Delete, Describe, Read};
use sakia_metadata::acl::ResourceType::{Group, Topic, TransactionalId};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_describe::{
    self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
};
use sakia_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use sakia_protocol::messages::delete_groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
use sakia_protocol::messages::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup};
use sakia_protocol::messages::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use sakia_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use sakia_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};

use super::{AdminChange, DeniedEntries, Rule, RuleContext, denial_code, describe_change};
use crate::api::deduplicate_by;
use crate::api::find_coordinator::{BATCHED_VERSION, KEY_GROUP, KEY_TRANSACTION};
use crate::api::groups::check_sync_protocol;

/// The first version of JoinGroup whose response can have a null protocol name.
const NULL_PROTOCOL_VERSION: i16 = 7;

impl Rule for FindCoordinatorRequest {
    type Denied = DeniedEntries<Coordinator>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, FindCoordinatorResponse> {
        let (resource_type, message) = match self.key_type {
            KEY_GROUP => (Group, "Group authorization failed."),
            KEY_TRANSACTION => (TransactionalId, "Transactional Id authorization failed."),
            // The handler rejects all other types.
            _ => return Ok(DeniedEntries::default()),
        };
        let error_code = denial_code(resource_type);
        if access.version < BATCHED_VERSION && !access.authorize(Describe, resource_type, &self.key) {
            let error_message = Some(message.to_owned());
            return Err(FindCoordinatorResponse {
                error_code,
                error_message,
                node_id: -1,
                port: -1,
                ..Default::default()
            });
        }
        Ok(DeniedEntries::take(
            &mut self.coordinator_keys,
            |key| access.authorize(Describe, resource_type, key),
            |key| Coordinator { key, node_id: -1, port: -1, error_code, ..Default::default() },
        ))
    }

    fn complete(denied: Self::Denied, response: &mut FindCoordinatorResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.coordinators);
    }
}

impl Rule for JoinGroupRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), JoinGroupResponse> {
        access.require(Read, Group, &self.group_id).map_err(|error_code| {
            let protocol_name = (access.version < NULL_PROTOCOL_VERSION).then(String::new);
            JoinGroupResponse { error_code, generation_id: -1, protocol_name, ..Default::default() }
        })
    }
}

impl Rule for SyncGroupRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), SyncGroupResponse> {
        check_sync_protocol(self, access.version)?;
        access
            .require(Read, Group, &self.group_id)
            .map_err(|error_code| SyncGroupResponse { error_code, ..Default::default() })
    }
}

impl Rule for HeartbeatRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), HeartbeatResponse> {
        access
            .require(Read, Group, &self.group_id)
            .map_err(|error_code| HeartbeatResponse { error_code, ..Default::default() })
    }
}

impl Rule for LeaveGroupRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), LeaveGroupResponse> {
        access
            .require(Read, Group, &self.group_id)
            .map_err(|error_code| LeaveGroupResponse { error_code, ..Default::default() })
    }
}

impl Rule for DescribeGroupsRequest {
    type Denied = DeniedEntries<DescribedGroup>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DescribeGroupsResponse> {
        Ok(DeniedEntries::take(
            &mut self.groups,
            |group_id| access.authorize(Describe, Group, group_id),
            |group_id| DescribedGroup { group_id, error_code: denial_code(Group), ..Default::default() },
        ))
    }

    fn complete(denied: Self::Denied, response: &mut DescribeGroupsResponse, access: &RuleContext<'_>) {
        for group in &mut response.groups {
            access.restrict_operations(&mut group.authorized_operations, Group, &group.group_id);
        }
        denied.merge_into(&mut response.groups);
    }
}

impl Rule for ListGroupsRequest {
    type Denied = ();

    fn authorize(&mut self, _access: &RuleContext<'_>) -> Result<(), ListGroupsResponse> {
        Ok(())
    }

    fn complete((): (), response: &mut ListGroupsResponse, access: &RuleContext<'_>) {
        if !access.has_cluster_permission(Describe) {
            response.groups.retain(|group| access.is_allowed(Describe, Group, &group.group_id));
        }
    }
}

impl Rule for DeleteGroupsRequest {
    type Denied = DeniedEntries<DeletableGroupResult>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DeleteGroupsResponse> {
        self.groups_names = deduplicate_by(std::mem::take(&mut self.groups_names), String::clone);
        Ok(DeniedEntries::take(
            &mut self.groups_names,
            |group_id| access.authorize(Delete, Group, group_id),
            |group_id| DeletableGroupResult { group_id, error_code: denial_code(Group), error_message: None },
        ))
    }

    fn complete(denied: Self::Denied, response: &mut DeleteGroupsResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.results);
    }

    fn admin_change(&self) -> Option<AdminChange> {
        describe_change("requested the deletion of the groups", self.groups_names.iter().cloned())
    }
}

impl Rule for ConsumerGroupHeartbeatRequest {
    type Denied = ();

    /// Only the coordinator knows which topics a regular expression matches, so it hides the denied ones itself.
    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), ConsumerGroupHeartbeatResponse> {
        let mut topics = self.subscribed_topic_names.iter().flatten();
        access
            .require(Read, Group, &self.group_id)
            .and_then(|()| topics.try_for_each(|topic| access.require(Describe, Topic, topic)))
            .map_err(|error_code| ConsumerGroupHeartbeatResponse { error_code, ..Default::default() })
    }
}

impl Rule for ConsumerGroupDescribeRequest {
    type Denied = DeniedEntries<consumer_group_describe::DescribedGroup>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, ConsumerGroupDescribeResponse> {
        let error_code = denial_code(Group);
        Ok(DeniedEntries::take(
            &mut self.group_ids,
            |group_id| access.authorize(Describe, Group, group_id),
            |group_id| consumer_group_describe::DescribedGroup { group_id, error_code, ..Default::default() },
        ))
    }

    fn complete(denied: Self::Denied, response: &mut ConsumerGroupDescribeResponse, access: &RuleContext<'_>) {
        for group in &mut response.groups {
            access.restrict_operations(&mut group.authorized_operations, Group, &group.group_id);
            let is_visible = group
                .members
                .iter()
                .flat_map(|member| [&member.assignment, &member.target_assignment])
                .flat_map(|assignment| &assignment.topic_partitions)
                .all(|topic| access.authorize(Describe, Topic, &topic.topic_name));
            if !is_visible {
                *group = consumer_group_describe::DescribedGroup {
                    group_id: std::mem::take(&mut group.group_id),
                    error_code: ErrorCode::TopicAuthorizationFailed.code(),
                    error_message: Some("The group is assigned topics that the client may not describe.".to_owned()),
                    ..Default::default()
                };
            }
        }
        denied.merge_into(&mut response.groups);
    }
}
