//! The rules of the requests that commit, fetch and delete the offsets of groups.

use std::collections::BTreeMap;

use sakia_coordinator::group::request::commit_error_response;
use sakia_metadata::acl::AclOperation::{self, Delete, Describe, Read, Write};
use sakia_metadata::acl::ResourceType::{Group, Topic, TransactionalId};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestTopic, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestTopic, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};
use sakia_protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse, OffsetFetchResponseGroup,
    OffsetFetchResponsePartition, OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use sakia_protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
};

use super::{AdminChange, DeniedEntries, Rule, RuleContext, denial_code, describe_change};
use crate::api::offsets::{GROUP_ERROR_VERSION, GROUPS_VERSION, TOPIC_IDS_VERSION, fetch_error};
use crate::api::txn_offset_commit::TXN_TOPIC_IDS_VERSION;

/// Checks a topic of an OffsetFetch request. An unknown ID passes, because the handler rejects it.
fn authorize_topic(access: &RuleContext<'_>, operation: AclOperation, name: &str, id: &TopicId) -> bool {
    if access.version < TOPIC_IDS_VERSION {
        return access.authorize(operation, Topic, name);
    }
    access.image.topic(id).is_none_or(|topic| access.authorize(operation, Topic, &topic.name))
}

/// Checks a topic of a commit. An unknown ID does not pass, because the handler may have newer metadata that knows it.
fn authorize_commit(access: &RuleContext<'_>, by_id: bool, name: &str, id: &TopicId) -> bool {
    let name = if by_id { access.image.topic(id).map(|topic| topic.name.as_str()) } else { Some(name) };
    name.is_some_and(|name| access.authorize(Read, Topic, name))
}

/// Returns the error of a topic that [`authorize_commit`] has not let pass.
fn commit_denial_code(access: &RuleContext<'_>, by_id: bool, id: &TopicId) -> i16 {
    if by_id && access.image.topic(id).is_none() { ErrorCode::UnknownTopicId.code() } else { denial_code(Topic) }
}

impl Rule for OffsetCommitRequest {
    type Denied = DeniedEntries<OffsetCommitResponseTopic>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, OffsetCommitResponse> {
        if !access.authorize(Read, Group, &self.group_id) {
            return Err(commit_error_response(self, ErrorCode::GroupAuthorizationFailed));
        }
        let by_id = access.version >= TOPIC_IDS_VERSION;
        let to_error = |topic: OffsetCommitRequestTopic| {
            let partitions = topic.partitions.iter().map(|entry| OffsetCommitResponsePartition {
                partition_index: entry.partition_index,
                error_code: commit_denial_code(access, by_id, &topic.topic_id),
            });
            OffsetCommitResponseTopic { partitions: partitions.collect(), name: topic.name, topic_id: topic.topic_id }
        };
        Ok(DeniedEntries::take(
            &mut self.topics,
            |topic| authorize_commit(access, by_id, &topic.name, &topic.topic_id),
            to_error,
        ))
    }

    fn complete(denied: Self::Denied, response: &mut OffsetCommitResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.topics);
    }
}

impl Rule for TxnOffsetCommitRequest {
    type Denied = DeniedEntries<TxnOffsetCommitResponseTopic>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, TxnOffsetCommitResponse> {
        let to_error = |topic: TxnOffsetCommitRequestTopic, error_code| {
            let partitions = topic.partitions.iter().map(|entry| entry.partition_index);
            let partitions =
                partitions.map(|partition_index| TxnOffsetCommitResponsePartition { partition_index, error_code });
            TxnOffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name,
                topic_id: topic.topic_id,
            }
        };
        let allowed = access.require(Write, TransactionalId, &self.transactional_id);
        if let Err(error_code) = allowed.and_then(|()| access.require(Read, Group, &self.group_id)) {
            let topics = self.topics.drain(..).map(|topic| to_error(topic, error_code)).collect();
            return Err(TxnOffsetCommitResponse { throttle_time_ms: 0, topics });
        }
        let by_id = access.version >= TXN_TOPIC_IDS_VERSION;
        Ok(DeniedEntries::take(
            &mut self.topics,
            |topic| authorize_commit(access, by_id, &topic.name, &topic.topic_id),
            |topic| {
                let error_code = commit_denial_code(access, by_id, &topic.topic_id);
                to_error(topic, error_code)
            },
        ))
    }

    fn complete(denied: Self::Denied, response: &mut TxnOffsetCommitResponse, _access: &RuleContext<'_>) {
        denied.merge_into(&mut response.topics);
    }
}

impl Rule for OffsetDeleteRequest {
    type Denied = DeniedEntries<OffsetDeleteResponseTopic>;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, OffsetDeleteResponse> {
        access
            .require(Delete, Group, &self.group_id)
            .map_err(|error_code| OffsetDeleteResponse { error_code, ..Default::default() })?;
        let to_error = |topic: OffsetDeleteRequestTopic| {
            let partitions = topic.partitions.iter().map(|entry| OffsetDeleteResponsePartition {
                partition_index: entry.partition_index,
                error_code: denial_code(Topic),
            });
            OffsetDeleteResponseTopic { partitions: partitions.collect(), name: topic.name }
        };
        Ok(DeniedEntries::take(&mut self.topics, |topic| access.authorize(Read, Topic, &topic.name), to_error))
    }

    fn complete(denied: Self::Denied, response: &mut OffsetDeleteResponse, _access: &RuleContext<'_>) {
        if response.error_code == ErrorCode::None.code() {
            denied.merge_into(&mut response.topics);
        }
    }

    fn admin_change(&self) -> Option<AdminChange> {
        let action = format!("requested the deletion of the offsets of group {} for", self.group_id);
        let topics = self.topics.iter().map(|topic| {
            let partitions: Vec<i32> = topic.partitions.iter().map(|entry| entry.partition_index).collect();
            format!("{} {partitions:?}", topic.name)
        });
        describe_change(&action, topics)
    }
}

#[derive(Default)]
pub(in crate::api) struct DeniedOffsets {
    /// The topics of the only group, in the versions that have one.
    topics: DeniedEntries<OffsetFetchResponseTopic>,
    groups: DeniedEntries<OffsetFetchResponseGroup>,
    /// The topics of the groups that are allowed, by group ID.
    topics_by_group: BTreeMap<String, Vec<OffsetFetchResponseTopics>>,
}

impl Rule for OffsetFetchRequest {
    type Denied = DeniedOffsets;

    fn authorize(&mut self, access: &RuleContext<'_>) -> Result<DeniedOffsets, OffsetFetchResponse> {
        if access.version < GROUPS_VERSION {
            return Ok(DeniedOffsets { topics: authorize_single_group(self, access)?, ..Default::default() });
        }
        let error_code = denial_code(Group);
        let groups = DeniedEntries::take(
            &mut self.groups,
            |group| access.authorize(Describe, Group, &group.group_id),
            |group| OffsetFetchResponseGroup { group_id: group.group_id, topics: Vec::new(), error_code },
        );
        let mut denied = DeniedOffsets { groups, ..Default::default() };
        for group in &mut self.groups {
            let Some(topics) = &mut group.topics else { continue };
            let removed =
                topics.extract_if(.., |topic| !authorize_topic(access, Describe, &topic.name, &topic.topic_id));
            let errors = removed.map(|topic| fetch_error(&topic, ErrorCode::TopicAuthorizationFailed));
            denied.topics_by_group.entry(group.group_id.clone()).or_default().extend(errors);
        }
        Ok(denied)
    }

    /// The offsets of a request for all topics are filtered here. A topic without a name is an unknown ID.
    fn complete(mut denied: DeniedOffsets, response: &mut OffsetFetchResponse, access: &RuleContext<'_>) {
        let is_visible = |name: &str| name.is_empty() || access.is_allowed(Describe, Topic, name);
        if response.error_code == ErrorCode::None.code() || access.version < GROUP_ERROR_VERSION {
            response.topics.retain(|topic| is_visible(&topic.name));
            denied.topics.merge_into(&mut response.topics);
        }
        for group in response.groups.iter_mut().filter(|group| group.error_code == ErrorCode::None.code()) {
            group.topics.retain(|topic| is_visible(&topic.name));
            group.topics.extend(denied.topics_by_group.remove(&group.group_id).unwrap_or_default());
        }
        denied.groups.merge_into(&mut response.groups);
    }
}

fn authorize_single_group(
    request: &mut OffsetFetchRequest,
    access: &RuleContext<'_>,
) -> Result<DeniedEntries<OffsetFetchResponseTopic>, OffsetFetchResponse> {
    let to_error = |topic: OffsetFetchRequestTopic, error_code| {
        let partitions = topic.partition_indexes.iter().map(|&partition_index| OffsetFetchResponsePartition {
            partition_index,
            committed_offset: -1,
            committed_leader_epoch: -1,
            metadata: Some(String::new()),
            error_code,
        });
        OffsetFetchResponseTopic { partitions: partitions.collect(), name: topic.name }
    };
    if let Err(error_code) = access.require(Describe, Group, &request.group_id) {
        let reported = if access.version < GROUP_ERROR_VERSION { request.topics.take() } else { None };
        let topics = reported.into_iter().flatten().map(|topic| to_error(topic, error_code)).collect();
        return Err(OffsetFetchResponse { topics, error_code, ..Default::default() });
    }
    let Some(topics) = &mut request.topics else { return Ok(DeniedEntries::default()) };
    Ok(DeniedEntries::take(
        topics,
        |topic| access.authorize(Describe, Topic, &topic.name),
        |topic| to_error(topic, denial_code(Topic)),
    ))
}
