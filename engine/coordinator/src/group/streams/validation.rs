//! The checks of a `StreamsGroupHeartbeat` request that need no group, and the limits on its size.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, Topology};
use sakia_protocol::topic_ref::{TOPIC_NAME_LEN_MAX, check_topic_name};

use super::heartbeat::{reported_offsets, task_lists};
use super::pairs_bytes;
use super::topology::{definition_bytes, invalid_topology, topic_names};
use crate::group::limits::CONSUMER_ID_BYTES_MAX;
use crate::group::modern::heartbeat::{JOIN_EPOCH, STATIC_LEAVE_EPOCH, UNCHANGED_TIMEOUT, blank_id_problem};
use crate::group::modern::update::Rejection;

/// The maximum estimated memory for the definition of a topology, which must fit into one record. That is enough for
/// several thousand internal topics with their configs.
const TOPOLOGY_BYTES_MAX: usize = 4 << 20;

/// The maximum size of a subtopology ID or a process ID, which are compared for every task, and of an endpoint's host,
/// which every member receives. In Kafka Streams, the two IDs are a number and a UUID.
const SHORT_ID_BYTES_MAX: usize = 255;

/// The maximum estimated memory for the client tags of a member.
const CLIENT_TAGS_BYTES_MAX: usize = 16 << 10;

/// The topics that Kafka does not allow in a topology. Sakia's other internal topics are not among them.
const INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Checks the fields of a request, which a broker does before it looks for the coordinator.
///
/// # Errors
/// `INVALID_REQUEST`, `STREAMS_INVALID_TOPOLOGY` or `STREAMS_INVALID_TOPOLOGY_EPOCH` with the reason.
pub fn validate_heartbeat(request: &StreamsGroupHeartbeatRequest) -> Result<(), Rejection> {
    request.topology.as_ref().map_or(Ok(()), validate_topology)?;
    let problem = field_problem(request).or_else(|| size_problem(request));
    problem.map_or(Ok(()), |problem| Err(Rejection::new(ErrorCode::InvalidRequest, problem)))
}

fn field_problem(request: &StreamsGroupHeartbeatRequest) -> Option<&'static str> {
    let epoch = request.member_epoch;
    let is_join = epoch == JOIN_EPOCH;
    let lists = task_lists(request);
    let instance_id = request.instance_id.as_deref();
    let blank = blank_id_problem(Some(&request.member_id), &request.group_id, instance_id, request.rack_id.as_deref());
    Some(if let Some(problem) = blank {
        problem
    } else if is_join && request.rebalance_timeout_ms == UNCHANGED_TIMEOUT {
        "RebalanceTimeoutMs must be provided in first request."
    } else if is_join && lists.iter().any(|list| list.is_none_or(|list| !list.is_empty())) {
        "ActiveTasks, StandbyTasks and WarmupTasks must be empty when (re-)joining."
    } else if is_join != request.topology.is_some() {
        "Topology must be provided when (re-)joining, and only then."
    } else if epoch == STATIC_LEAVE_EPOCH && request.instance_id.is_none() {
        "InstanceId can't be null."
    } else if epoch < STATIC_LEAVE_EPOCH {
        "MemberEpoch is invalid."
    } else if lists.iter().any(Option::is_some) && lists.iter().any(Option::is_none) {
        "ActiveTasks, StandbyTasks and WarmupTasks must be provided together."
    } else {
        return None;
    })
}

fn size_problem(request: &StreamsGroupHeartbeatRequest) -> Option<&'static str> {
    let mut member_ids = request.instance_id.iter().chain([&request.member_id]);
    let defined = request.topology.iter().flat_map(|it| &it.subtopologies).map(|it| &it.subtopology_id);
    let owned = task_lists(request).into_iter().flatten().flatten().map(|it| &it.subtopology_id);
    let reported = reported_offsets(request).map(|it| &it.subtopology_id);
    let host = request.user_endpoint.as_ref().map(|endpoint| &endpoint.host);
    let mut short_ids = defined.chain(owned).chain(reported).chain(&request.process_id).chain(host);
    if member_ids.any(|id| id.len() > CONSUMER_ID_BYTES_MAX) {
        Some("MemberId or InstanceId is too long.")
    } else if short_ids.any(|id| id.len() > SHORT_ID_BYTES_MAX) {
        Some("A SubtopologyId, the ProcessId or the host of the UserEndpoint is too long.")
    } else if request.client_tags.as_deref().is_some_and(|tags| pairs_bytes(tags) > CLIENT_TAGS_BYTES_MAX) {
        Some("ClientTags is too large.")
    } else {
        None
    }
}

/// The structure of a topology is checked by the coordinator, which does that outside the shard.
fn validate_topology(topology: &Topology) -> Result<(), Rejection> {
    if definition_bytes(topology) > TOPOLOGY_BYTES_MAX {
        return Err(invalid_topology("The topology is too large. Split it into several applications."));
    }
    if let Some(name) = topic_names(topology).find(|name| INTERNAL_TOPICS.contains(&name.as_str())) {
        return Err(invalid_topology(format!("A topology must not use the internal topic {name}.")));
    }
    if let Some(name) = topic_names(topology).find(|name| check_topic_name(name).is_err()) {
        let shown = &name[..name.floor_char_boundary(TOPIC_NAME_LEN_MAX)];
        return Err(invalid_topology(format!("`{shown}` is not a valid topic name.")));
    }
    if topology.subtopologies.iter().any(|subtopology| !subtopology.source_topic_regex.is_empty()) {
        return Err(Rejection::new(ErrorCode::InvalidRequest, "Source topics can't be regular expressions."));
    }
    let mut changelogs = topology.subtopologies.iter().flat_map(|subtopology| &subtopology.state_changelog_topics);
    if let Some(topic) = changelogs.find(|topic| topic.partitions != 0) {
        return Err(invalid_topology(format!("Changelog topic {} must not set its number of partitions.", topic.name)));
    }
    if topology.epoch < 0 {
        return Err(Rejection::new(ErrorCode::StreamsInvalidTopologyEpoch, "The topology epoch can't be negative."));
    }
    Ok(())
}
