//! Describes a share group, and initializes, resets and deletes its state at the share coordinators.
//!
//! A change has three steps. The group first stores that the topics may have state which must not be used. The host
//! then carries out a [`StateChange`], and reports its result to [`finish_state_change`], which stores the outcome. If
//! the coordinator fails in between, a member's next heartbeat or the administrator's retry starts again.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{TopicId, TopicIdPartition, Uuid};
use sakia_protocol::messages::alter_share_group_offsets::{
    self, AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, PartitionResult,
};
use sakia_protocol::messages::delete_share_group_offsets::{
    self, DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use sakia_protocol::messages::share_group_describe::{Assignment, DescribedGroup, Member, TopicPartitions};

use super::directory::PARTITION_BYTES;
use super::{Share, ShareGroup, ShareGroupState, assignor};
use crate::group::coordinator::GroupCoordinator;
use crate::group::dispatch::{HeldResponse, finish};
use crate::group::membership::Membership;
use crate::group::metadata::GroupType;
use crate::group::modern::partitions::{by_topic, of_topic};
use crate::group::modern::records::ModernRecord;
use crate::group::modern::update::{GroupUpdate, Rejection};
use crate::group::request::{Effects, GroupCommand, GroupRequestBody, GroupResponse};
use crate::share::UNKNOWN_START_OFFSET;
use crate::{Clock, Ticket};

/// The estimated memory for a partition of a change in progress, in the change itself and in its request.
const CHANGED_PARTITION_BYTES: usize = 128;

const UNKNOWN_PARTITION: &str = "This server does not host this topic-partition.";

/// What the host must ask of the share coordinators. It has succeeded only if it has succeeded for every partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StateChange {
    /// Replaces any state of an earlier state epoch with one that has only a start offset.
    Initialize {
        state_epoch: i32,
        start_offsets: Vec<(TopicIdPartition, i64)>,
    },
    Delete(Vec<TopicIdPartition>),
}

#[derive(Clone, Debug)]
pub(super) struct PendingChange {
    change: StateChange,
    /// The request that waits for the change. It is `None` if a subscription has caused the change.
    request: Option<Box<WaitingRequest>>,
}

#[derive(Clone, Debug)]
struct WaitingRequest {
    ticket: Ticket,
    body: GroupRequestBody,
    /// The response if the change succeeds, or `None` if the group itself is then deleted.
    response: Option<GroupResponse>,
}

impl PendingChange {
    pub(super) fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    pub(super) fn bytes(&self) -> usize {
        CHANGED_PARTITION_BYTES
            * match &self.change {
                StateChange::Initialize { start_offsets, .. } => start_offsets.len(),
                StateChange::Delete(partitions) => partitions.len(),
            }
    }
}

impl ShareGroupState {
    pub(crate) fn has_pending_change(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns the response to the request that waits for a change, when the coordinator resigns.
    pub(crate) fn fail_request(self) -> Option<(Ticket, GroupResponse)> {
        let request = self.pending?.request?;
        Some((request.ticket, request.body.error_response(ErrorCode::NotCoordinator)))
    }
}

/// Returns an error that all clients retry at the same coordinator.
pub(super) fn change_in_progress() -> Rejection {
    Rejection::new(ErrorCode::CoordinatorLoadInProgress, "The state of the share group is being changed.")
}

pub(super) fn describe(group: &ShareGroup, update: &GroupUpdate<'_>) -> DescribedGroup {
    let members = group.members.iter().map(|(member_id, member)| {
        // Deleted topics are left out.
        let topics = by_topic(member.current.assigned.keys()).into_iter().filter_map(|(topic_id, partitions)| {
            Some(TopicPartitions { topic_id, topic_name: update.topics.source().topic_name(topic_id)?, partitions })
        });
        Member {
            member_id: member_id.clone(),
            rack_id: member.metadata.rack_id.clone(),
            member_epoch: member.current.epoch,
            client_id: member.metadata.client_id.clone(),
            client_host: member.metadata.client_host.clone(),
            subscribed_topic_names: member.metadata.topics.iter().cloned().collect(),
            assignment: Assignment { topic_partitions: topics.collect() },
        }
    });
    DescribedGroup {
        group_id: update.group_id.clone(),
        group_state: group.state().name().to_owned(),
        group_epoch: group.epoch,
        assignment_epoch: group.assignment_epoch,
        assignor_name: assignor::NAME.to_owned(),
        members: members.collect(),
        ..Default::default()
    }
}

/// Starts to initialize the subscribed partitions that have no state, unless another change is in progress.
///
/// The first partitions of a topic start where `share.auto.offset.reset` says. Those that are added later start at 0,
/// because all of their records are newer than the subscription.
pub(super) fn initialize_subscribed(group: &mut ShareGroup, update: &mut GroupUpdate<'_>) -> Result<(), Rejection> {
    if group.state.pending.is_some() {
        return Ok(());
    }
    let none = BTreeSet::new();
    let mut start_offsets = Vec::new();
    let mut topics = Vec::new();
    for (name, topic) in group.subscriptions.topics() {
        let initialized = group.state.directory.0.get(&topic.id).map_or(&none, |state| &state.initialized);
        let start_offset = if initialized.is_empty() { UNKNOWN_START_OFFSET } else { 0 };
        let count = start_offsets.len();
        let missing = of_topic(topic.id, (0..topic.partitions).filter(|index| !initialized.contains(index)));
        start_offsets.extend(missing.map(|partition| (partition, start_offset)));
        if start_offsets.len() > count {
            topics.push((topic.id, name.clone()));
        }
    }
    if start_offsets.is_empty() {
        return Ok(());
    }
    update.check_memory(start_offsets.len() * (CHANGED_PARTITION_BYTES + PARTITION_BYTES))?;
    for (topic_id, name) in topics {
        group.state.directory.add(topic_id, &name);
    }
    begin(group, StateChange::Initialize { state_epoch: group.epoch, start_offsets }, None, update);
    Ok(())
}

pub(super) fn alter_offsets(
    group: &mut ShareGroup,
    ticket: Ticket,
    request: AlterShareGroupOffsetsRequest,
    update: &mut GroupUpdate<'_>,
) -> Result<Option<GroupResponse>, Rejection> {
    check_is_idle(group)?;
    let mut response = AlterShareGroupOffsetsResponse::default();
    let mut start_offsets = BTreeMap::new();
    let mut topics = Vec::new();
    for topic in &request.topics {
        let topic_id = update.topics.topic_id(&topic.topic_name).unwrap_or(Uuid::ZERO);
        let mut partitions = Vec::new();
        for altered in &topic.partitions {
            let mut result = PartitionResult { partition_index: altered.partition_index, ..Default::default() };
            if let Some(partition) = update.topics.partition(&topic.topic_name, altered.partition_index) {
                start_offsets.insert(partition, altered.start_offset);
            } else {
                result.error_code = ErrorCode::UnknownTopicOrPartition.code();
                result.error_message = Some(UNKNOWN_PARTITION.to_owned());
            }
            partitions.push(result);
        }
        if partitions.iter().any(|result| result.error_code == ErrorCode::None.code()) {
            topics.push((topic_id, &topic.topic_name));
        }
        let topic_name = topic.topic_name.clone();
        response.responses.push(alter_share_group_offsets::TopicResult { topic_name, topic_id, partitions });
    }
    update.check_memory(start_offsets.len() * (CHANGED_PARTITION_BYTES + PARTITION_BYTES))?;
    let response = GroupResponse::AlterShareOffsets(response);
    if start_offsets.is_empty() {
        return Ok(Some(response));
    }
    // The new epoch fences the leaders that still have the previous state in memory.
    group.update_epoch(true, update);
    for (topic_id, name) in topics {
        group.state.directory.add(topic_id, name);
    }
    let change =
        StateChange::Initialize { state_epoch: group.epoch, start_offsets: start_offsets.into_iter().collect() };
    let body = GroupRequestBody::AlterShareOffsets(request);
    begin(group, change, Some(WaitingRequest { ticket, body, response: Some(response) }), update);
    Ok(None)
}

pub(super) fn delete_offsets(
    group: &mut ShareGroup,
    ticket: Ticket,
    request: DeleteShareGroupOffsetsRequest,
    update: &mut GroupUpdate<'_>,
) -> Result<Option<GroupResponse>, Rejection> {
    check_is_idle(group)?;
    let mut response = DeleteShareGroupOffsetsResponse::default();
    let mut deleted = BTreeSet::new();
    for topic in &request.topics {
        let topic_name = topic.topic_name.clone();
        let mut result = delete_share_group_offsets::TopicResult { topic_name, ..Default::default() };
        match update.topics.topic_id(&topic.topic_name) {
            Some(topic_id) if group.state.directory.0.contains_key(&topic_id) => {
                result.topic_id = topic_id;
                deleted.insert(topic_id);
            }
            topic_id => {
                let message =
                    if topic_id.is_some() { "There is no offset information to delete." } else { UNKNOWN_PARTITION };
                result.error_code = ErrorCode::UnknownTopicOrPartition.code();
                result.error_message = Some(message.to_owned());
            }
        }
        response.responses.push(result);
    }
    let response = GroupResponse::DeleteShareOffsets(response);
    if deleted.is_empty() {
        return Ok(Some(response));
    }
    let body = GroupRequestBody::DeleteShareOffsets(request);
    begin_deletion(group, deleted, WaitingRequest { ticket, body, response: Some(response) }, update);
    Ok(None)
}

/// Deletes the state of all topics, after which the group is deleted like any other.
pub(super) fn delete_group(
    group: &mut ShareGroup,
    ticket: Ticket,
    body: GroupRequestBody,
    update: &mut GroupUpdate<'_>,
) -> Result<Option<GroupResponse>, Rejection> {
    check_is_idle(group)?;
    let topics = group.state.directory.0.keys().copied().collect();
    begin_deletion(group, topics, WaitingRequest { ticket, body, response: None }, update);
    Ok(None)
}

fn check_is_idle(group: &ShareGroup) -> Result<(), Rejection> {
    if !group.is_empty() {
        return Err(Rejection::new(ErrorCode::NonEmptyGroup, "The group is not empty."));
    }
    if group.state.pending.is_some() { Err(change_in_progress()) } else { Ok(()) }
}

fn begin_deletion(
    group: &mut ShareGroup,
    topics: BTreeSet<TopicId>,
    request: WaitingRequest,
    update: &mut GroupUpdate<'_>,
) {
    // If the deletion fails, the next initialization must replace whatever is left, which takes a later state epoch.
    group.update_epoch(true, update);
    let mut partitions = Vec::new();
    for topic_id in topics {
        let state = group.state.directory.0.get_mut(&topic_id).expect("the topics came from the directory");
        state.initialized.clear();
        let topic = update.topics.source().topic(&state.name).filter(|topic| topic.id == topic_id);
        partitions.extend(of_topic(topic_id, 0..topic.map_or(0, |topic| topic.partitions)));
    }
    begin(group, StateChange::Delete(partitions), Some(request), update);
}

fn begin(group: &mut ShareGroup, change: StateChange, request: Option<WaitingRequest>, update: &mut GroupUpdate<'_>) {
    store_directory(group, update);
    update.commands.push(GroupCommand::ChangeShareState { group_id: update.group_id.clone(), change: change.clone() });
    group.state.pending = Some(PendingChange { change, request: request.map(Box::new) });
}

/// Writes the directory without the topics that have been deleted, whose state the share coordinators delete.
fn store_directory(group: &mut ShareGroup, update: &mut GroupUpdate<'_>) {
    let directory = &mut group.state.directory;
    directory.0.retain(|topic_id, _| update.topics.source().topic_name(*topic_id).is_some());
    update.write(ModernRecord::<Share>::State((!directory.0.is_empty()).then(|| directory.clone())));
    group.state.hashed = None;
}

/// Completes the [`StateChange`] that a group has asked for. The host must call this once for each.
pub fn finish_state_change(
    coordinator: &mut GroupCoordinator,
    group_id: &str,
    result: Result<(), ErrorCode>,
    clock: Clock,
) -> Effects {
    let mut deletion = None;
    let mut effects = coordinator.with_group(group_id, Uuid::ZERO, clock, |group, context| {
        let Membership::Share(share) = &mut group.membership else { unreachable!("a share group keeps its type") };
        let PendingChange { change, request } = share.state.pending.take().expect("the group has asked for a change");
        let mut update = GroupUpdate::new(GroupType::Share, context);
        share.state.hashed = None;
        if result.is_ok() {
            apply(share, change);
            store_directory(share, &mut update);
        }
        let held = request.and_then(|request| {
            let WaitingRequest { ticket, body, response } = *request;
            let failure = body.error_response(ErrorCode::NotCoordinator);
            let Some(response) = result.map_or_else(|error| Some(body.error_response(error)), |()| response) else {
                deletion = Some((ticket, body));
                return None;
            };
            Some(HeldResponse { ticket, response, failure })
        });
        finish(&mut group.membership, update, held, context);
    });
    if let Some((ticket, body)) = deletion {
        effects.extend(coordinator.delete(ticket, body, clock));
    }
    effects
}

fn apply(group: &mut ShareGroup, change: StateChange) {
    let topics = &mut group.state.directory.0;
    match change {
        StateChange::Initialize { start_offsets, .. } => {
            for (partition, _) in start_offsets {
                if let Some(topic) = topics.get_mut(&partition.topic_id) {
                    topic.initialized.insert(partition.partition.get());
                }
            }
        }
        StateChange::Delete(partitions) => {
            partitions.iter().for_each(|partition| drop(topics.remove(&partition.topic_id)))
        }
    }
}
