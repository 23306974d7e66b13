//! Handles `StreamsGroupHeartbeat`.

use std::sync::Arc;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::streams_group_heartbeat::{
    self as wire, StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse, TaskIds, TaskOffset,
};

use super::status::statuses;
use super::task::{LISTED_ROLES, Role, TaskReplica, TaskReplicas, by_subtopology, of_subtopology};
use super::task_offsets::TaskOffsets;
use super::topology::{Topology, task_count};
use super::{Claim, Streams, StreamsDetails, StreamsGroup, StreamsMemberMetadata, endpoints};
use crate::group::modern::heartbeat::{ClientIdentity, Heartbeat, JOIN_EPOCH, UNCHANGED_TIMEOUT};
use crate::group::modern::records::ModernRecord;
use crate::group::modern::update::{GroupUpdate, Rejection};
use crate::group::request::GroupResponse;
use crate::memory::{NAME_BYTES, names_bytes};
use crate::state_machine::to_millis;

/// Estimates the size of the changes that a request brings, or returns `None` if it only renews a session.
pub(crate) fn change_bytes(request: &StreamsGroupHeartbeatRequest) -> Option<usize> {
    if request.topology.is_some() {
        return Some(usize::MAX);
    }
    let offsets = reported_offsets(request).count();
    let has_changes = request.member_epoch <= JOIN_EPOCH
        || request.active_tasks.is_some()
        || request.rack_id.is_some()
        || request.process_id.is_some()
        || request.user_endpoint.is_some()
        || request.client_tags.is_some()
        || offsets > 0;
    let owned: usize = task_lists(request).into_iter().flatten().flatten().map(|ids| 1 + ids.partitions.len()).sum();
    has_changes.then_some(NAME_BYTES * (owned + offsets))
}

/// Returns the lists of owned tasks in the order of [`LISTED_ROLES`].
pub(super) fn task_lists(request: &StreamsGroupHeartbeatRequest) -> [Option<&[TaskIds]>; 3] {
    [request.active_tasks.as_deref(), request.standby_tasks.as_deref(), request.warmup_tasks.as_deref()]
}

pub(super) fn reported_offsets(request: &StreamsGroupHeartbeatRequest) -> impl Iterator<Item = &TaskOffset> {
    request.task_offsets.iter().chain(&request.task_end_offsets).flatten()
}

pub(super) fn handle(
    group: &mut StreamsGroup,
    version: i16,
    mut request: StreamsGroupHeartbeatRequest,
    client: ClientIdentity,
    update: &mut GroupUpdate<'_>,
) -> Result<GroupResponse, Rejection> {
    let heartbeat = parse(group, &request, client);
    group.check_heartbeat(&heartbeat, update)?;
    if request.member_epoch < JOIN_EPOCH {
        return Ok(leave(group, request, heartbeat, update));
    }
    check_process(group, &heartbeat)?;
    let topology = new_topology(group, request.topology.take(), update)?;
    check_owned(group, &heartbeat)?;
    let offsets = request.task_offsets.as_deref().map(TaskOffsets::new).transpose()?;
    let end_offsets = request.task_end_offsets.as_deref().map(TaskOffsets::new).transpose()?;

    // The request has passed all checks, so the group may change from here on.
    let config = update.topics.source().streams_config(&update.group_id);
    let is_join = request.member_epoch == JOIN_EPOCH;
    if let Some(topology) = topology {
        update.write(ModernRecord::<Streams>::State(Some(topology.definition().clone())));
        group.set_topology(topology, update.topics);
    }
    if group.is_empty() {
        group.state.delayed_until = update.clock.now + config.initial_rebalance_delay;
    }
    if is_join && let Some(predecessor) = conflicting_predecessor(group, &heartbeat) {
        group.remove_members(&[predecessor], update);
    }
    note_shutdown_request(group, &request);
    group.state.offset_reports.record(&request.member_id, offsets, end_offsets, update);
    // A client reports its tasks after any error, so a difference may mean that a response was lost.
    let needs_assignment = is_join || reports_other_tasks(group, &heartbeat);
    let (member_epoch, has_changed) = group.heartbeat(heartbeat, update);
    let endpoint_epoch = endpoints::refresh_epoch(group, is_join || has_changed || request.user_endpoint.is_some());

    let member = &group.members[&request.member_id];
    let mut response = StreamsGroupHeartbeatResponse {
        member_epoch,
        heartbeat_interval_ms: to_millis(update.config.heartbeat_interval),
        task_offset_interval_ms: to_millis(config.task_offset_interval),
        acceptable_recovery_lag: config.acceptable_recovery_lag,
        status: Some(statuses(group, &member.metadata.details, version, &config, update.clock)),
        endpoint_information_epoch: endpoint_epoch,
        member_id: request.member_id,
        ..Default::default()
    };
    if needs_assignment || has_changed {
        response.active_tasks = Some(by_subtopology(member.current.assigned.keys(), Role::Active));
        response.standby_tasks = Some(by_subtopology(member.current.assigned.keys(), Role::Standby));
        response.warmup_tasks = Some(Vec::new());
    }
    if request.endpoint_information_epoch != endpoint_epoch {
        response.partitions_by_user_endpoint = Some(endpoints::partitions_by_endpoint(group));
    }
    let missing_topics = group.state.problem.as_ref().map_or_else(Vec::new, |problem| problem.missing_topics.clone());
    Ok(GroupResponse::StreamsHeartbeat { response: Box::new(response), missing_topics })
}

fn leave(
    group: &mut StreamsGroup,
    request: StreamsGroupHeartbeatRequest,
    heartbeat: Heartbeat<Streams>,
    update: &mut GroupUpdate<'_>,
) -> GroupResponse {
    note_shutdown_request(group, &request);
    let (member_epoch, _) = group.heartbeat(heartbeat, update);
    let response = StreamsGroupHeartbeatResponse {
        member_id: request.member_id,
        member_epoch,
        status: Some(Vec::new()),
        ..Default::default()
    };
    GroupResponse::StreamsHeartbeat { response: Box::new(response), missing_topics: Vec::new() }
}

fn note_shutdown_request(group: &mut StreamsGroup, request: &StreamsGroupHeartbeatRequest) {
    if request.shutdown_application {
        group.state.shutdown_requester.get_or_insert_with(|| request.member_id.clone());
    }
}

fn parse(group: &StreamsGroup, request: &StreamsGroupHeartbeatRequest, client: ClientIdentity) -> Heartbeat<Streams> {
    let known = group.known_metadata(&request.member_id, request.instance_id.as_deref());
    let metadata = updated_metadata(known.unwrap_or(&StreamsMemberMetadata::default()), request, client);
    Heartbeat {
        member_id: request.member_id.clone(),
        member_epoch: request.member_epoch,
        instance_id: request.instance_id.clone(),
        owned: request.active_tasks.is_some().then(|| owned_tasks(request)),
        metadata: (known != Some(&metadata)).then_some(metadata),
    }
}

fn owned_tasks(request: &StreamsGroupHeartbeatRequest) -> TaskReplicas {
    let mut owned = TaskReplicas::new();
    for (list, role) in task_lists(request).into_iter().zip(LISTED_ROLES) {
        owned.extend(list.unwrap_or_default().iter().flat_map(|ids| of_subtopology(ids, role)));
    }
    owned
}

/// Returns the member's metadata with the fields that the request sets.
fn updated_metadata(
    known: &StreamsMemberMetadata,
    request: &StreamsGroupHeartbeatRequest,
    ClientIdentity { client_id, client_host }: ClientIdentity,
) -> StreamsMemberMetadata {
    let mut client_tags = request.client_tags.as_ref().unwrap_or(&known.details.client_tags).clone();
    client_tags.sort_by(|a, b| a.key.cmp(&b.key));
    // A joining member sends all fields, so it has no endpoint if it sends none.
    let known_endpoint = known.details.endpoint.as_ref().filter(|_| request.member_epoch != JOIN_EPOCH);
    let details = StreamsDetails {
        topology_epoch: request.topology.as_ref().map_or(known.details.topology_epoch, |topology| topology.epoch),
        process_id: request.process_id.as_deref().map_or_else(|| known.details.process_id.clone(), Arc::from),
        endpoint: request.user_endpoint.as_ref().or(known_endpoint).cloned(),
        client_tags,
    };
    StreamsMemberMetadata {
        instance_id: request.instance_id.as_ref().or(known.instance_id.as_ref()).cloned(),
        rack_id: request.rack_id.as_ref().or(known.rack_id.as_ref()).cloned(),
        client_id,
        client_host,
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            UNCHANGED_TIMEOUT => known.rebalance_timeout_ms,
            timeout_ms => timeout_ms,
        },
        details,
        ..StreamsMemberMetadata::default()
    }
}

/// A member's tasks belong to its process, so only a join may name another one.
fn check_process(group: &StreamsGroup, heartbeat: &Heartbeat<Streams>) -> Result<(), Rejection> {
    let Some(metadata) = heartbeat.metadata.as_ref().filter(|_| heartbeat.member_epoch > JOIN_EPOCH) else {
        return Ok(());
    };
    if group.members[&heartbeat.member_id].metadata.details.process_id == metadata.details.process_id {
        return Ok(());
    }
    Err(Rejection::new(ErrorCode::InvalidRequest, "ProcessId can only change when (re-)joining."))
}

/// Checks the topology of a request against that of the group. Returns it if the group has none yet.
fn new_topology(
    group: &StreamsGroup,
    definition: Option<wire::Topology>,
    update: &GroupUpdate<'_>,
) -> Result<Option<Topology>, Rejection> {
    match (&group.state.topology, definition) {
        (None, None) => {
            let message = "The group has lost its topology. The member must abandon all its tasks and rejoin.";
            Err(Rejection::new(ErrorCode::FencedMemberEpoch, message))
        }
        (None, Some(definition)) => {
            let topology = Topology::new(definition)?;
            // The subscriptions keep each name once as subscribed, and once as resolved.
            update.check_memory(topology.bytes() + 2 * names_bytes(&topology.required_topics()))?;
            Ok(Some(topology))
        }
        (Some(_), None) => Ok(None),
        (Some(current), Some(definition)) => {
            if definition.epoch < current.epoch() || Topology::new(definition)? == *current {
                return Ok(None);
            }
            let message = "Topology updates are not supported yet. Delete the group or use another application.id.";
            Err(Rejection::new(ErrorCode::InvalidRequest, message))
        }
    }
}

/// Checks that the reported tasks exist. A member may also report a task that it has yet to revoke after its topic was
/// replaced by a smaller one.
fn check_owned(group: &StreamsGroup, heartbeat: &Heartbeat<Streams>) -> Result<(), Rejection> {
    let (Some(topology), Some(owned)) = (group.ready_topology(), &heartbeat.owned) else { return Ok(()) };
    let Some(member) = group.members.get(&heartbeat.member_id) else { return Ok(()) };
    let is_unexpected = |replica: &&TaskReplica| {
        let in_role = |role| TaskReplica { role, task: replica.task.clone() };
        [Role::Active, Role::Standby].into_iter().all(|role| member.current.assignment_epoch(&in_role(role)).is_none())
    };
    let lists = [Role::Active, Role::Standby].map(|role| by_subtopology(owned.iter().filter(is_unexpected), role));
    for TaskIds { subtopology_id, partitions } in lists.into_iter().flatten() {
        let subtopology = topology.subtopology(&subtopology_id);
        let tasks = subtopology.map_or(0, |it| task_count(it, |topic| group.partition_count(topic)));
        if let Some(partition) = partitions.into_iter().find(|partition| !(0..tasks).contains(partition)) {
            let message = format!("The topology has no task {partition} in subtopology {subtopology_id}.");
            return Err(Rejection::new(ErrorCode::InvalidRequest, message));
        }
    }
    Ok(())
}

fn reports_other_tasks(group: &StreamsGroup, heartbeat: &Heartbeat<Streams>) -> bool {
    let assigned = &group.members[&heartbeat.member_id].current.assigned;
    heartbeat.owned.as_ref().is_some_and(|owned| !owned.iter().eq(assigned.keys()))
}

/// Returns the member whose tasks a joining client would inherit, if the client is in another process that has one of
/// them already. The client must then start without tasks.
fn conflicting_predecessor(group: &StreamsGroup, heartbeat: &Heartbeat<Streams>) -> Option<String> {
    let process_id = &heartbeat.metadata.as_ref()?.details.process_id;
    let owner = heartbeat.instance_id.as_ref().and_then(|instance_id| group.static_members.get(instance_id));
    let member_id = owner.unwrap_or(&heartbeat.member_id);
    let member = group.members.get(member_id).filter(|member| member.metadata.details.process_id != *process_id)?;
    let mut claims = member.current.owned().map(|replica| Claim::Process(replica.task.clone(), process_id.clone()));
    claims.any(|claim| group.owners.contains_key(&claim)).then(|| member_id.clone())
}
