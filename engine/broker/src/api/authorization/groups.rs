//! The rules of the requests for group coordinators, apart from those about offsets.

use sakia_metadata::acl::AclOperation::{ClusterAction, Delete, Describe, Read};
use sakia_metadata::acl::ResourceType::{Cluster, Group, TransactionalId};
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
use crate::api::find_coordinator::{BATCHED_VERSION, KEY_GROUP, KEY_SHARE, KEY_TRANSACTION};
use crate::api::groups::check_sync_protocol;

/// The first version of JoinGroup whose response can have a null protocol name.
const NULL_PROTOCOL_VERSION: i16 = 7;

impl Rule for FindCoordinatorRequest {
    type Denied = DeniedEntries<Coordinator>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, FindCoordinatorResponse> {
        let (resource_type, message) = match self.key_type {
            KEY_GROUP => (Group, "Group authorization failed."),
            KEY_TRANSACTION => (TransactionalId, "Transactional Id authorization failed."),
            KEY_SHARE => (Cluster, "Cluster authorization failed."),
            // The handler rejects all other types.
            _ => return Ok(DeniedEntries::default()),
        };
        let error_code = denial_code(resource_type);
        let is_allowed = |key: &String| match resource_type {
            Cluster => access.authorize_cluster(ClusterAction),
            _ => access.authorize(Describe, resource_type, key),
        };
        if access.version < BATCHED_VERSION && !is_allowed(&self.key) {
            let error_message = Some(message.to_owned());
            return Err(FindCoordinatorResponse {
                error_code,
                error_message,
                node_id: -1,
                port: -1,
                ..Default::default()
            });
        }
        Ok(DeniedEntries::take(&mut self.coordinator_keys, is_allowed, |key| Coordinator {
            key,
            node_id: -1,
            port: -1,
            error_code,
            ..Default::default()
        }))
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
