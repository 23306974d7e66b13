//! Builds a group's entry in a `ConsumerGroupDescribe` response.

use sakia_protocol::messages::consumer_group_describe::{Assignment, DescribedGroup, Member, TopicPartitions};

use super::ConsumerGroup;
use crate::group::metadata::TopicCatalog;
use crate::group::modern::partitions::{Partitions, by_topic};
use crate::group::modern::update::GroupUpdate;

pub(super) fn describe(group: &ConsumerGroup, update: &GroupUpdate<'_>) -> DescribedGroup {
    let members = group.members.iter().map(|(member_id, member)| Member {
        member_id: member_id.clone(),
        instance_id: member.metadata.instance_id.clone(),
        rack_id: member.metadata.rack_id.clone(),
        member_epoch: member.current.epoch,
        client_id: member.metadata.client_id.clone(),
        client_host: member.metadata.client_host.clone(),
        subscribed_topic_names: member.metadata.topics.iter().cloned().collect(),
        subscribed_topic_regex: Some(member.metadata.regex.clone()),
        assignment: assignment(&member.current.owned().copied().collect(), update.topics),
        target_assignment: assignment(&member.target, update.topics),
        member_type: i8::from(!member.is_classic()),
    });
    DescribedGroup {
        group_id: update.group_id.clone(),
        group_state: group.state().name().to_owned(),
        group_epoch: group.epoch,
        assignment_epoch: group.assignment_epoch,
        assignor_name: group.assignor(update).name().to_owned(),
        members: members.collect(),
        ..Default::default()
    }
}

/// Lists partitions by topic. Deleted topics are left out.
fn assignment(partitions: &Partitions, catalog: &TopicCatalog) -> Assignment {
    let topics = by_topic(partitions).into_iter().filter_map(|(topic_id, partitions)| {
        Some(TopicPartitions { topic_id, topic_name: catalog.source().topic_name(topic_id)?, partitions })
    });
    Assignment { topic_partitions: topics.collect() }
}
