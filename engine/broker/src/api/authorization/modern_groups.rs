//! The rules of the heartbeats and descriptions of consumer groups, share groups and streams groups.

use sakia_coordinator::group::streams::topic_names;
use sakia_metadata::acl::AclOperation::{Describe, Read};
use sakia_metadata::acl::ResourceType::{Group, Topic};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use sakia_protocol::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;
use sakia_protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;
use sakia_protocol::messages::{consumer_group_describe, share_group_describe, streams_group_describe};

use super::{DeniedEntries, Rule, RuleContext, denial_code};

/// Implements the rule of a heartbeat, given the topics that the request names and any other fields of a denial.
macro_rules! heartbeat_rule {
    ($request:ident, |$it:ident| $topics:expr $(, $field:ident: $value:expr)?) => {
        impl Rule for $request {
            type Denied = ();

            fn authorize(&mut self, access: &RuleContext<'_>) -> Result<(), Self::Response> {
                let $it = &*self;
                access
                    .require(Read, Group, &$it.group_id)
                    .and_then(|()| $topics.try_for_each(|topic| access.require(Describe, Topic, topic)))
                    .map_err(|error_code| Self::Response { error_code, $($field: $value,)? ..Default::default() })
            }
        }
    };
}

// Only the coordinator knows which topics a regular expression matches, so it hides the denied ones itself.
heartbeat_rule!(ConsumerGroupHeartbeatRequest, |it| it.subscribed_topic_names.iter().flatten());
heartbeat_rule!(ShareGroupHeartbeatRequest, |it| it.subscribed_topic_names.iter().flatten());
heartbeat_rule!(StreamsGroupHeartbeatRequest, |it| it.topology.iter().flat_map(topic_names), status: Some(Vec::new()));

/// Implements the rule of a description, given the topics that a described group names.
macro_rules! describe_rule {
    ($module:ident::$request:ident, |$group:ident| $topics:expr) => {
        impl Rule for $module::$request {
            type Denied = DeniedEntries<$module::DescribedGroup>;

            fn authorize(&mut self, access: &RuleContext<'_>) -> Result<Self::Denied, Self::Response> {
                let error_code = denial_code(Group);
                Ok(DeniedEntries::take(
                    &mut self.group_ids,
                    |group_id| access.authorize(Describe, Group, group_id),
                    |group_id| $module::DescribedGroup { group_id, error_code, ..Default::default() },
                ))
            }

            fn complete(denied: Self::Denied, response: &mut Self::Response, access: &RuleContext<'_>) {
                for $group in &mut response.groups {
                    access.restrict_operations(&mut $group.authorized_operations, Group, &$group.group_id);
                    if !$topics.all(|topic| access.authorize(Describe, Topic, topic)) {
                        *$group = $module::DescribedGroup {
                            group_id: std::mem::take(&mut $group.group_id),
                            error_code: ErrorCode::TopicAuthorizationFailed.code(),
                            error_message: Some(HIDDEN_TOPICS.to_owned()),
                            ..Default::default()
                        };
                    }
                }
                denied.merge_into(&mut response.groups);
            }
        }
    };
}

const HIDDEN_TOPICS: &str = "The group is assigned topics that the client may not describe.";

describe_rule!(consumer_group_describe::ConsumerGroupDescribeRequest, |group| {
    let assignments = group.members.iter().flat_map(|member| [&member.assignment, &member.target_assignment]);
    assignments.flat_map(|assignment| &assignment.topic_partitions).map(|topic| &topic.topic_name)
});
describe_rule!(share_group_describe::ShareGroupDescribeRequest, |group| {
    group.members.iter().flat_map(|member| &member.assignment.topic_partitions).map(|topic| &topic.topic_name)
});
describe_rule!(streams_group_describe::StreamsGroupDescribeRequest, |group| {
    group.topology.iter().flat_map(|topology| topology.subtopologies.iter().flatten()).flat_map(|it| {
        let internal = it.repartition_source_topics.iter().chain(&it.state_changelog_topics);
        it.source_topics.iter().chain(&it.repartition_sink_topics).chain(internal.map(|topic| &topic.name))
    })
});
