//! Builds a group's entry in a `StreamsGroupDescribe` response.

use sakia_protocol::messages::streams_group_describe::{
    Assignment, DescribedGroup, Endpoint, KeyValue, Member, Subtopology, TaskIds, TaskOffset, TopicInfo, Topology,
};
use sakia_protocol::messages::streams_group_heartbeat as heartbeat;

use super::task::{Role, TaskReplica, by_subtopology};
use super::task_offsets::TaskOffsets;
use super::{StreamsGroup, assignor};

pub(super) fn describe(group: &StreamsGroup, group_id: &str) -> DescribedGroup {
    let members = group.members.iter().map(|(member_id, member)| {
        let details = &member.metadata.details;
        let report = group.state.offset_reports.of(member_id);
        Member {
            member_id: member_id.clone(),
            member_epoch: member.current.epoch,
            instance_id: member.metadata.instance_id.clone(),
            rack_id: member.metadata.rack_id.clone(),
            client_id: member.metadata.client_id.clone(),
            client_host: member.metadata.client_host.clone(),
            topology_epoch: details.topology_epoch,
            process_id: details.process_id.to_string(),
            user_endpoint: details.endpoint.as_ref().map(|it| Endpoint { host: it.host.clone(), port: it.port }),
            client_tags: pairs(&details.client_tags),
            task_offsets: offsets(&report.offsets),
            task_end_offsets: offsets(&report.end_offsets),
            assignment: assignment(member.current.assigned.keys()),
            target_assignment: assignment(member.target.iter()),
            is_classic: false,
        }
    });
    let topology = group.state.topology.as_ref().map(|topology| Topology {
        epoch: topology.epoch(),
        subtopologies: Some(topology.subtopologies().iter().map(|it| subtopology(group, it)).collect()),
    });
    DescribedGroup {
        group_id: group_id.to_owned(),
        group_state: group.state().name().to_owned(),
        group_epoch: group.epoch,
        assignment_epoch: group.assignment_epoch,
        topology,
        members: members.collect(),
        assignor_name: Some(assignor::NAME.to_owned()),
        ..Default::default()
    }
}

/// As in Kafka, internal topics have their actual numbers of partitions only if the group is ready.
fn subtopology(group: &StreamsGroup, subtopology: &heartbeat::Subtopology) -> Subtopology {
    let is_ready = group.ready_topology().is_some();
    let topic_info = |topic: &heartbeat::TopicInfo| TopicInfo {
        name: topic.name.clone(),
        partitions: group.partition_count(&topic.name).filter(|_| is_ready).unwrap_or(topic.partitions),
        replication_factor: topic.replication_factor,
        topic_configs: pairs(&topic.topic_configs),
    };
    Subtopology {
        subtopology_id: subtopology.subtopology_id.clone(),
        source_topics: subtopology.source_topics.clone(),
        repartition_sink_topics: subtopology.repartition_sink_topics.clone(),
        state_changelog_topics: subtopology.state_changelog_topics.iter().map(topic_info).collect(),
        repartition_source_topics: subtopology.repartition_source_topics.iter().map(topic_info).collect(),
    }
}

fn assignment<'a>(replicas: impl Iterator<Item = &'a TaskReplica> + Clone) -> Assignment {
    let tasks = |role| -> Vec<TaskIds> {
        let lists = by_subtopology(replicas.clone(), role).into_iter();
        lists.map(|ids| TaskIds { subtopology_id: ids.subtopology_id, partitions: ids.partitions }).collect()
    };
    Assignment { active_tasks: tasks(Role::Active), standby_tasks: tasks(Role::Standby), warmup_tasks: Vec::new() }
}

fn offsets(offsets: &TaskOffsets) -> Vec<TaskOffset> {
    let entries = offsets.by_task.iter().map(|(task, offset)| TaskOffset {
        subtopology_id: task.subtopology.to_string(),
        partition: task.partition,
        offset: *offset,
    });
    entries.collect()
}

fn pairs(pairs: &[heartbeat::KeyValue]) -> Vec<KeyValue> {
    pairs.iter().map(|pair| KeyValue { key: pair.key.clone(), value: pair.value.clone() }).collect()
}
