//! Tells members which endpoint has the state of each partition, so that they can route interactive queries.
//!
//! A member repeats the *endpoint epoch* of its last response, and gets the list again if the group's differs. That
//! epoch is a hash of what the list is built from. Unlike a counter, it needs no record to stay valid when the
//! coordinator changes.

use std::hash::{Hash, Hasher};

use sakia_protocol::messages::streams_group_heartbeat::{
    EndpointToPartitions, StreamsGroupHeartbeatRequest, TaskIds, TopicPartition,
};
use siphasher::sip::SipHasher13;

use super::StreamsGroup;
use super::task::{Role, by_subtopology};
use super::topology::inputs;
use crate::group::membership::Membership;
use crate::memory::NAME_BYTES;

/// The endpoint epoch of a group in which no member has an endpoint.
const NO_ENDPOINTS: i32 = 0;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EndpointEpoch {
    value: i32,
    /// The group epoch in which `value` was computed. It changes when a member leaves or a topic changes.
    group_epoch: i32,
}

/// Returns the endpoint epoch after a heartbeat, which may have changed the endpoint or the tasks of its member.
pub(super) fn refresh_epoch(group: &mut StreamsGroup, has_member_changed: bool) -> i32 {
    if has_member_changed || group.state.endpoint_epoch.group_epoch != group.epoch {
        group.state.endpoint_epoch = EndpointEpoch { value: hash(group), group_epoch: group.epoch };
    }
    group.state.endpoint_epoch.value
}

/// Returns a positive number if any member has an endpoint, because clients start with 0 or -1.
fn hash(group: &StreamsGroup) -> i32 {
    if group.members.values().all(|member| member.metadata.details.endpoint.is_none()) {
        return NO_ENDPOINTS;
    }
    let mut hasher = SipHasher13::new();
    group.subscriptions.hash().hash(&mut hasher);
    for member in group.members.values() {
        let Some(endpoint) = &member.metadata.details.endpoint else { continue };
        (&endpoint.host, endpoint.port, member.current.assigned.len()).hash(&mut hasher);
        member.current.assigned.keys().for_each(|replica| replica.hash(&mut hasher));
    }
    i32::try_from(hasher.finish() >> 33).expect("31 bits fit into an i32").max(1)
}

/// Estimates the size of the state that a heartbeat reads because its member has outdated endpoints.
pub(crate) fn endpoint_bytes(membership: &Membership, request: &StreamsGroupHeartbeatRequest) -> usize {
    let Membership::Streams(group) = membership else { return 0 };
    if request.endpoint_information_epoch == group.state.endpoint_epoch.value {
        return 0;
    }
    group.bytes() + group.subscriptions.partition_count() * NAME_BYTES
}

/// Lists the input partitions of the tasks of each member that has an endpoint.
pub(super) fn partitions_by_endpoint(group: &StreamsGroup) -> Vec<EndpointToPartitions> {
    let entries = group.members.values().filter_map(|member| {
        let partitions = |role| input_partitions(group, by_subtopology(member.current.assigned.keys(), role));
        Some(EndpointToPartitions {
            user_endpoint: member.metadata.details.endpoint.clone()?,
            active_partitions: partitions(Role::Active),
            standby_partitions: partitions(Role::Standby),
        })
    });
    entries.collect()
}

fn input_partitions(group: &StreamsGroup, tasks: Vec<TaskIds>) -> Vec<TopicPartition> {
    let mut topics = Vec::new();
    for ids in tasks {
        let subtopology = group.state.topology.as_ref().and_then(|it| it.subtopology(&ids.subtopology_id));
        for topic in subtopology.into_iter().flat_map(inputs) {
            // An input may have fewer partitions than its subtopology has tasks.
            let count = group.partition_count(topic).unwrap_or(0);
            let partitions: Vec<i32> = ids.partitions.iter().copied().take_while(|index| *index < count).collect();
            if !partitions.is_empty() {
                topics.push(TopicPartition { topic: topic.clone(), partitions });
            }
        }
    }
    topics
}
