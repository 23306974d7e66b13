//! Describes groups of all types in the same way.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::api::error::ErrorCode;
use crate::consumer::decode_assignment;
use crate::messages::{consumer_group_describe, describe_groups, share_group_describe, streams_group_describe};

pub const CLASSIC: &str = "classic";

/// The group type of KIP-848, and the protocol type of classic groups whose members are consumers.
pub const CONSUMER: &str = "consumer";

/// The group type of KIP-932.
pub const SHARE: &str = "share";

/// The group type of KIP-1071.
pub const STREAMS: &str = "streams";

/// The description of a group, or the error with which the broker has rejected the request for it.
#[derive(Clone, Debug)]
pub struct GroupDescription {
    pub group_id: String,
    pub error: ErrorCode,
    pub error_message: Option<String>,
    /// `classic`, `consumer`, `share` or `streams`.
    pub group_type: &'static str,
    pub state: String,
    /// The kind of client, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// Empty if a classic group is not stable.
    pub assignor: String,
    pub members: Vec<MemberDescription>,
}

#[derive(Clone, Debug)]
pub struct MemberDescription {
    pub member_id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    assignment: Assignment,
}

#[derive(Clone, Debug)]
enum Assignment {
    /// What the leader of a classic group has sent, which the broker does not validate.
    Encoded(Bytes),
    Decoded(Vec<(String, Vec<i32>)>),
}

impl MemberDescription {
    /// Returns the assigned topics with their partitions, which need not exist. Only consumers have any.
    pub fn assignment(&self) -> Vec<(String, Vec<i32>)> {
        match &self.assignment {
            Assignment::Encoded(bytes) => decode_assignment(bytes).unwrap_or_default(),
            Assignment::Decoded(topics) => topics.clone(),
        }
    }

    /// Returns the topic and the index of each partition of [`Self::assignment`].
    pub fn partitions(&self) -> Vec<(String, i32)> {
        let topics = self.assignment();
        topics.iter().flat_map(|(topic, indexes)| indexes.iter().map(|index| (topic.clone(), *index))).collect()
    }
}

impl From<describe_groups::DescribedGroup> for GroupDescription {
    fn from(group: describe_groups::DescribedGroup) -> Self {
        let has_consumers = group.protocol_type == CONSUMER;
        let members = group.members.into_iter().map(|member| MemberDescription {
            member_id: member.member_id,
            instance_id: member.group_instance_id,
            client_id: member.client_id,
            client_host: member.client_host,
            assignment: Assignment::Encoded(if has_consumers { member.member_assignment } else { Bytes::new() }),
        });
        // Before version 6, a missing group is described as dead, without an error.
        let is_missing = group.error_code == ErrorCode::None.code() && group.group_state == "Dead";
        Self {
            group_id: group.group_id,
            error: if is_missing { ErrorCode::GroupIdNotFound } else { ErrorCode::from_wire(group.error_code) },
            error_message: group.error_message,
            group_type: CLASSIC,
            state: group.group_state,
            protocol_type: group.protocol_type,
            assignor: group.protocol_data,
            members: members.collect(),
        }
    }
}

impl From<consumer_group_describe::DescribedGroup> for GroupDescription {
    fn from(group: consumer_group_describe::DescribedGroup) -> Self {
        let members = group.members.into_iter().map(|member| {
            let topics = member.assignment.topic_partitions.into_iter();
            MemberDescription {
                member_id: member.member_id,
                instance_id: member.instance_id,
                client_id: member.client_id,
                client_host: member.client_host,
                assignment: Assignment::Decoded(topics.map(|topic| (topic.topic_name, topic.partitions)).collect()),
            }
        });
        Self {
            group_id: group.group_id,
            error: ErrorCode::from_wire(group.error_code),
            error_message: group.error_message,
            group_type: CONSUMER,
            state: group.group_state,
            protocol_type: CONSUMER.to_owned(),
            assignor: group.assignor_name,
            members: members.collect(),
        }
    }
}

impl From<share_group_describe::DescribedGroup> for GroupDescription {
    fn from(group: share_group_describe::DescribedGroup) -> Self {
        let members = group.members.into_iter().map(|member| {
            let topics = member.assignment.topic_partitions.into_iter();
            MemberDescription {
                member_id: member.member_id,
                instance_id: None,
                client_id: member.client_id,
                client_host: member.client_host,
                assignment: Assignment::Decoded(topics.map(|topic| (topic.topic_name, topic.partitions)).collect()),
            }
        });
        Self {
            group_id: group.group_id,
            error: ErrorCode::from_wire(group.error_code),
            error_message: group.error_message,
            group_type: SHARE,
            state: group.group_state,
            protocol_type: SHARE.to_owned(),
            assignor: group.assignor_name,
            members: members.collect(),
        }
    }
}

/// A member's assignment has the partitions that its active tasks read.
impl From<streams_group_describe::DescribedGroup> for GroupDescription {
    fn from(group: streams_group_describe::DescribedGroup) -> Self {
        let subtopologies = group.topology.and_then(|topology| topology.subtopologies).unwrap_or_default();
        let sources = subtopologies.into_iter().map(|it| {
            let repartitioned = it.repartition_source_topics.into_iter().map(|topic| topic.name);
            (it.subtopology_id, it.source_topics.into_iter().chain(repartitioned).collect())
        });
        let sources: BTreeMap<String, Vec<String>> = sources.collect();
        let members = group.members.into_iter().map(|member| {
            let topics = member.assignment.active_tasks.iter().flat_map(|tasks| {
                let names = sources.get(&tasks.subtopology_id).into_iter().flatten();
                names.map(|name| (name.clone(), tasks.partitions.clone()))
            });
            MemberDescription {
                assignment: Assignment::Decoded(topics.collect()),
                member_id: member.member_id,
                instance_id: member.instance_id,
                client_id: member.client_id,
                client_host: member.client_host,
            }
        });
        Self {
            group_id: group.group_id,
            error: ErrorCode::from_wire(group.error_code),
            error_message: group.error_message,
            group_type: STREAMS,
            state: group.group_state,
            protocol_type: STREAMS.to_owned(),
            assignor: group.assignor_name.unwrap_or_default(),
            members: members.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASSIGNED: &[u8] = b"\x00\x03\x00\x00\x00\x01\x00\x01a\x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x00\x05";

    fn assignment(protocol_type: &str, bytes: &'static [u8]) -> Vec<(String, Vec<i32>)> {
        let member_assignment = Bytes::from_static(bytes);
        let members = vec![describe_groups::DescribedGroupMember { member_assignment, ..Default::default() }];
        let protocol_type = protocol_type.to_owned();
        let group = describe_groups::DescribedGroup { members, protocol_type, ..Default::default() };
        GroupDescription::from(group).members[0].assignment()
    }

    #[test]
    fn only_well_formed_assignments_of_consumers_are_decoded() {
        assert_eq!(assignment(CONSUMER, ASSIGNED), [("a".to_owned(), vec![0, 5])]);
        assert!(assignment("connect", ASSIGNED).is_empty());
        assert!(assignment(CONSUMER, &ASSIGNED[..ASSIGNED.len() - 1]).is_empty());
        assert!(assignment(CONSUMER, b"\x00\x00\x7f\xff\xff\xff").is_empty());
    }
}
