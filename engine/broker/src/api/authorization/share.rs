//! The rules of the requests for the records, the offsets and the stored state of share groups.

use std::collections::BTreeMap;

use sakia_coordinator::share::StateApi;
use sakia_metadata::acl::AclOperation::{ClusterAction, Delete, Describe, Read};
use sakia_metadata::acl::CLUSTER_NAME;
use sakia_metadata::acl::ResourceType::{Cluster, Group, Topic};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::alter_share_group_offsets::{
    self, AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, AlteredTopic, PartitionResult,
};
use sakia_protocol::messages::delete_share_group_offsets::{
    self, DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeletedTopic,
};
use sakia_protocol::messages::delete_share_group_state::DeleteShareGroupStateRequest;
use sakia_protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, DescribedGroup, DescribedTopic, RequestedTopic,
};
use sakia_protocol::messages::initialize_share_group_state::InitializeShareGroupStateRequest;
use sakia_protocol::messages::read_share_group_state::ReadShareGroupStateRequest;
use sakia_protocol::messages::read_share_group_state_summary::ReadShareGroupStateSummaryRequest;
use sakia_protocol::messages::share_acknowledge::{ShareAcknowledgeRequest, ShareAcknowledgeResponse};
use sakia_protocol::messages::share_fetch::{ShareFetchRequest, ShareFetchResponse};
use sakia_protocol::messages::write_share_group_state::WriteShareGroupStateRequest;

use super::{AdminChange, DeniedEntries, Rule, RuleContext, denial_code, describe_change};
use crate::api::share::groups::describe_partition;

/// Checks the group. The group's leader enforces Read on the topics, because a session has more of them than a request
/// lists. They are checked here only so that the audit log has the denials.
fn authorize_member(
    access: &RuleContext<'_>,
    group_id: Option<&str>,
    topics: impl Iterator<Item = TopicId>,
) -> Result<(), i16> {
    // The handler rejects a request without a group.
    group_id.map_or(Ok(()), |group_id| access.require(Read, Group, group_id))?;
    for topic in topics.filter_map(|id| access.image.topic(&id)) {
        let _ = access.require(Read, Topic, &topic.name);
    }
    Ok(())
}

impl Rule for ShareFetchRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), ShareFetchResponse> {
        let result = if self.relay_id >= 0 {
            // The sender acts as any client that it names. It has checked that the client may read the group.
            access.require(ClusterAction, Cluster, CLUSTER_NAME)
        } else {
            authorize_member(access, self.group_id.as_deref(), self.topics.iter().map(|topic| topic.topic_id))
        };
        result.map_err(|error_code| ShareFetchResponse { error_code, ..Default::default() })
    }
}

impl Rule for ShareAcknowledgeRequest {
    type Denied = ();

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), ShareAcknowledgeResponse> {
        authorize_member(access, self.group_id.as_deref(), self.topics.iter().map(|topic| topic.topic_id))
            .map_err(|error_code| ShareAcknowledgeResponse { error_code, ..Default::default() })
    }
}

/// Implements the rule of the APIs that are only for brokers.
macro_rules! state_rules {
    ($($request:ident),+) => {$(
        impl Rule for $request {
            type Denied = ();

            fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), Self::Response> {
                if access.authorize_cluster(ClusterAction) {
                    return Ok(());
                }
                let partitions = std::mem::take(self).into_requests().into_iter();
                Err(Self::response(partitions.map(|(it, _)| (it, Err(ErrorCode::ClusterAuthorizationFailed))).collect()))
            }
        }
    )+};
}

state_rules!(
    InitializeShareGroupStateRequest,
    ReadShareGroupStateRequest,
    WriteShareGroupStateRequest,
    DeleteShareGroupStateRequest,
    ReadShareGroupStateSummaryRequest
);

impl Rule for DescribeShareGroupOffsetsRequest {
    /// The denied groups, and the denied topics of the others by group ID.
    type Denied = (DeniedEntries<DescribedGroup>, BTreeMap<String, Vec<DescribedTopic>>);

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DescribeShareGroupOffsetsResponse> {
        let groups = DeniedEntries::take(
            &mut self.groups,
            |group| access.authorize(Describe, Group, &group.group_id),
            |group| DescribedGroup { group_id: group.group_id, error_code: denial_code(Group), ..Default::default() },
        );
        let to_error = |RequestedTopic { topic_name, partitions }| {
            let denied = |index| describe_partition(index, Err(ErrorCode::TopicAuthorizationFailed));
            DescribedTopic {
                topic_name,
                topic_id: TopicId::ZERO,
                partitions: partitions.into_iter().map(denied).collect(),
            }
        };
        let mut topics_by_group: BTreeMap<String, Vec<DescribedTopic>> = BTreeMap::new();
        for group in &mut self.groups {
            let Some(topics) = &mut group.topics else { continue };
            let removed = topics.extract_if(.., |topic| !access.authorize(Describe, Topic, &topic.topic_name));
            topics_by_group.entry(group.group_id.clone()).or_default().extend(removed.map(to_error));
        }
        Ok((groups, topics_by_group))
    }

    /// A request for all topics names none, so the response loses those that its sender may not describe.
    fn complete(
        (groups, mut topics_by_group): Self::Denied,
        response: &mut DescribeShareGroupOffsetsResponse,
        access: &RuleContext<'_>,
    ) {
        for group in response.groups.iter_mut().filter(|group| group.error_code == ErrorCode::None.code()) {
            group.topics.retain(|topic| access.is_allowed(Describe, Topic, &topic.topic_name));
            group.topics.extend(topics_by_group.remove(&group.group_id).unwrap_or_default());
        }
        groups.merge_into(&mut response.groups);
    }
}

impl Rule for AlterShareGroupOffsetsRequest {
    type Denied = DeniedEntries<alter_share_group_offsets::TopicResult>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, AlterShareGroupOffsetsResponse> {
        access
            .require(Read, Group, &self.group_id)
            .map_err(|error_code| AlterShareGroupOffsetsResponse { error_code, ..Default::default() })?;
        let to_error = |AlteredTopic { topic_name, partitions }| {
            let partitions = partitions.iter().map(|entry| PartitionResult {
                partition_index: entry.partition_index,
                error_code: denial_code(Topic),
                error_message: None,
            });
            let topic_id = TopicId::ZERO;
            alter_share_group_offsets::TopicResult { topic_name, topic_id, partitions: partitions.collect() }
        };
        Ok(DeniedEntries::take(&mut self.topics, |topic| access.authorize(Read, Topic, &topic.topic_name), to_error))
    }

    fn complete(denied: Self::Denied, response: &mut AlterShareGroupOffsetsResponse, _access: &RuleContext<'_>) {
        if response.error_code == ErrorCode::None.code() {
            denied.merge_into(&mut response.responses);
        }
    }

    fn admin_change(&self) -> Option<AdminChange> {
        let action = format!("requested a reset of the offsets of share group {} for", self.group_id);
        describe_change(&action, self.topics.iter().map(|topic| topic.topic_name.clone()))
    }
}

impl Rule for DeleteShareGroupOffsetsRequest {
    type Denied = DeniedEntries<delete_share_group_offsets::TopicResult>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, DeleteShareGroupOffsetsResponse> {
        access
            .require(Delete, Group, &self.group_id)
            .map_err(|error_code| DeleteShareGroupOffsetsResponse { error_code, ..Default::default() })?;
        let to_error = |DeletedTopic { topic_name }| delete_share_group_offsets::TopicResult {
            topic_name,
            error_code: denial_code(Topic),
            ..Default::default()
        };
        Ok(DeniedEntries::take(&mut self.topics, |topic| access.authorize(Read, Topic, &topic.topic_name), to_error))
    }

    fn complete(denied: Self::Denied, response: &mut DeleteShareGroupOffsetsResponse, _access: &RuleContext<'_>) {
        if response.error_code == ErrorCode::None.code() {
            denied.merge_into(&mut response.responses);
        }
    }

    fn admin_change(&self) -> Option<AdminChange> {
        let action = format!("requested the deletion of the offsets of share group {} for", self.group_id);
        describe_change(&action, self.topics.iter().map(|topic| topic.topic_name.clone()))
    }
}
