//! Estimates how many bytes of state and request data a step of the group coordinator processes.
//!
//! Heartbeats, commits and fetches of ordinary size stay below the limit for a step on a shard. So do the rebalances
//! of small groups that subscribe by name. A step that may match a regular expression always exceeds the limit.

use std::time::Duration;

use super::context::AppendCompletion;
use super::coordinator::GroupCoordinator;
use super::dispatch::ModernCompletion;
use super::membership::{Group, Membership, by_protocol};
use super::metadata::TopicCatalog;
use super::modern::subscription_bytes;
use super::offsets::commit_sizes;
use super::request::{GroupRequest, GroupRequestBody};
use super::streams;
use crate::memory::NAME_BYTES;
use crate::state_machine::exceeds_step;
use crate::{AppendNumber, Step};

const UNBOUNDED: usize = usize::MAX;

/// The cost of visiting one member. Every step on a group visits all members to find the group's next deadline.
const MEMBER_VISIT_BYTES: usize = 16;

pub(super) fn is_expensive(coordinator: &GroupCoordinator, step: Step<'_, GroupRequest>) -> bool {
    match step {
        Step::Request(request) => is_request_expensive(coordinator, &request.body),
        Step::AppendFinished(number) => exceeds_step([completion_cost(coordinator, number)]),
        Step::Timer(now) => {
            exceeds_step(coordinator.due_groups(now).map(|group| timer_cost(group, now, &coordinator.topics)))
        }
        Step::Scan => exceeds_step([coordinator.usage.bytes(), coordinator.pending.commit_bytes()]),
    }
}

/// Estimates the size of the stored state that the response to a request copies.
pub(super) fn response_bytes(coordinator: &GroupCoordinator, body: &GroupRequestBody) -> usize {
    match body {
        GroupRequestBody::List { .. } => coordinator.usage.bytes() / 4,
        body if body.is_description() => {
            body.group_id().and_then(|id| coordinator.group(id)).map_or(0, |group| group.membership.bytes())
        }
        GroupRequestBody::FetchOffsets { request, .. } => {
            let Some(group) = coordinator.group(&request.group_id) else { return 0 };
            let Some(topics) = &request.topics else { return group.offsets.bytes("") };
            let partitions: usize = topics.iter().map(|topic| topic.partition_indexes.len()).sum();
            group.offsets.text_bytes().min(partitions.saturating_mul(coordinator.config.offset_metadata_bytes_max))
        }
        _ => 0,
    }
}

fn is_request_expensive(coordinator: &GroupCoordinator, body: &GroupRequestBody) -> bool {
    let group = body.group_id().and_then(|id| coordinator.group(id));
    let is_modern = group.is_some_and(|group| group.classic().is_none());
    let visit = group.map_or(0, visit_cost);
    let members = || group.map_or(0, |group| group.membership.bytes());
    let whole_group = group.map_or(0, Group::counted_bytes);
    let rebalance = || group.map_or(0, |group| rebalance_cost(group, &coordinator.topics));
    let heartbeat = |member_id: &str| {
        let Some(group) = group else { return 0 };
        by_protocol!(&group.membership, _ => Some(0), it => it.steady_heartbeat_bytes(member_id, &coordinator.topics))
            .unwrap_or_else(rebalance)
    };
    let exceeds_with = |state: usize, request: &mut dyn Iterator<Item = usize>| exceeds_step(request.chain([state]));
    match body {
        GroupRequestBody::Heartbeat(request) => exceeds_step([visit, heartbeat(&request.member_id)]),
        GroupRequestBody::ConsumerHeartbeat(request) => {
            let has_changes = request.member_epoch <= 0
                || request.subscribed_topic_names.is_some()
                || request.subscribed_topic_regex.is_some()
                || request.topic_partitions.is_some();
            if !has_changes {
                return exceeds_step([visit, heartbeat(&request.member_id)]);
            }
            let has_pattern = request.subscribed_topic_regex.as_ref().is_some_and(|regex| !regex.is_empty());
            let names = request.subscribed_topic_names.iter().flatten();
            let subscribed = names.map(|name| subscription_bytes(name, &coordinator.topics));
            let owned = request.topic_partitions.iter().flatten().map(|it| NAME_BYTES * (1 + it.partitions.len()));
            has_pattern || exceeds_with(rebalance(), &mut subscribed.chain(owned))
        }
        GroupRequestBody::ShareHeartbeat(request) => match &request.subscribed_topic_names {
            None if request.member_epoch > 0 && request.rack_id.is_none() => {
                exceeds_step([visit, heartbeat(&request.member_id)])
            }
            names => {
                let mut subscribed = names.iter().flatten().map(|name| subscription_bytes(name, &coordinator.topics));
                exceeds_with(rebalance(), &mut subscribed)
            }
        },
        GroupRequestBody::StreamsHeartbeat { request, .. } => match streams::change_bytes(request) {
            None => {
                let endpoints = group.map_or(0, |it| streams::endpoint_bytes(&it.membership, request));
                exceeds_step([visit, heartbeat(&request.member_id), endpoints])
            }
            Some(bytes) => exceeds_step([rebalance(), bytes]),
        },
        GroupRequestBody::AlterShareOffsets(_) | GroupRequestBody::DeleteShareOffsets(_) => true,
        GroupRequestBody::Join { .. } | GroupRequestBody::Sync(_) | GroupRequestBody::Leave { .. } if is_modern => true,
        GroupRequestBody::Join { request, .. } => {
            let mut sizes = request.protocols.iter().map(|it| NAME_BYTES + it.name.len() + it.metadata.len());
            exceeds_with(members(), &mut sizes)
        }
        GroupRequestBody::Sync(request) => {
            let mut sizes = request.assignments.iter().map(|it| NAME_BYTES + it.member_id.len() + it.assignment.len());
            let is_leader =
                group.and_then(Group::classic).is_some_and(|it| it.leader.as_ref() == Some(&request.member_id));
            exceeds_with(if is_leader { members() } else { visit }, &mut sizes)
        }
        GroupRequestBody::Leave { request, .. } => {
            let instance_bytes = |id: &Option<String>| id.as_ref().map_or(0, String::len);
            let mut sizes = request
                .members
                .iter()
                .map(|it| NAME_BYTES + it.member_id.len() + instance_bytes(&it.group_instance_id));
            exceeds_with(members(), &mut sizes)
        }
        GroupRequestBody::Commit { request, .. } | GroupRequestBody::TxnCommit { request, .. } => {
            exceeds_with(visit, &mut commit_sizes(request))
        }
        GroupRequestBody::FetchOffsets { request, .. } => {
            let topics = request.topics.iter().flatten();
            let mut sizes = topics.map(|topic| topic.name.len() + NAME_BYTES * (1 + topic.partition_indexes.len()));
            exceeds_with(response_bytes(coordinator, body), &mut sizes)
        }
        GroupRequestBody::Describe { .. }
        | GroupRequestBody::ConsumerDescribe { .. }
        | GroupRequestBody::ShareDescribe { .. }
        | GroupRequestBody::ShareTopics { .. }
        | GroupRequestBody::StreamsDescribe { .. } => exceeds_step([members()]),
        GroupRequestBody::Delete { .. } => {
            group.is_some() && exceeds_step([whole_group, coordinator.pending.commit_bytes()])
        }
        GroupRequestBody::DeleteOffsets(request) => {
            let mut sizes = request.topics.iter().map(|it| it.name.len() + NAME_BYTES * (1 + it.partitions.len()));
            exceeds_with(whole_group + coordinator.pending.commit_bytes(), &mut sizes)
        }
        GroupRequestBody::List { .. } => exceeds_step([coordinator.usage.bytes()]),
        GroupRequestBody::CompleteTxn { .. } => false,
    }
}

fn completion_cost(coordinator: &GroupCoordinator, number: AppendNumber) -> usize {
    let Some((group_id, completion)) = coordinator.pending.get(number) else {
        return coordinator.transactions.marker_bytes(number);
    };
    let group = coordinator.group(group_id);
    match completion {
        AppendCompletion::Commit(commit) if commit.has_waiting_fetches() => UNBOUNDED,
        AppendCompletion::Commit(commit) => commit.record_bytes + group.map_or(0, visit_cost),
        AppendCompletion::Modern(ModernCompletion::Barrier(_)) => UNBOUNDED,
        AppendCompletion::Assign { .. } | AppendCompletion::Replace(_) => group.map_or(0, |it| it.membership.bytes()),
        _ => group.map_or(0, visit_cost),
    }
}

/// Returns the cost of a step that may rebalance a modern group, or convert a classic group to one.
fn rebalance_cost(group: &Group, topics: &TopicCatalog) -> usize {
    by_protocol!(
        &group.membership,
        classic => if classic.members.is_empty() { visit_cost(group) } else { UNBOUNDED },
        modern => modern.rebalance_bytes(topics).unwrap_or(UNBOUNDED),
    )
}

fn timer_cost(group: &Group, now: Duration, topics: &TopicCatalog) -> usize {
    let is_due = group.membership.next_deadline().is_some_and(|deadline| deadline <= now);
    match &group.membership {
        Membership::Classic(_) if is_due => group.membership.bytes() + visit_cost(group),
        _ if is_due => rebalance_cost(group, topics),
        _ => visit_cost(group),
    }
}

fn visit_cost(group: &Group) -> usize {
    let members = by_protocol!(&group.membership, group => group.members.len() + group.pending_members.len(), group => group.size());
    4 * NAME_BYTES + members * MEMBER_VISIT_BYTES
}
