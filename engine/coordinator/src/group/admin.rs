//! Group administration: `DescribeGroups`, `ListGroups`, `DeleteGroups`, `OffsetDelete` and offset expiration.

use std::collections::BTreeSet;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::describe_groups::DescribedGroup;
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};

use super::classic::{ClassicGroup, DEAD, State};
use super::context::AppendCompletion;
use super::coordinator::GroupCoordinator;
use super::limits::UNKNOWN_TOPIC_GRACE_MS;
use super::membership::{Group, GroupState};
use super::records::GroupRecord;
use super::request::{Effects, GroupRequestBody, GroupResponse};
use crate::{Clock, Ticket};

/// Resolves the state and type filters of a `ListGroups` request to the matching states.
///
/// Names are case-insensitive, and an empty filter matches everything. The filters are resolved once, because both the
/// number of names and the number of groups can be large.
pub fn matching_states(states: &[String], types: &[String]) -> Vec<GroupState> {
    let matches = |state: &GroupState| {
        (states.is_empty() || states.iter().any(|name| name.trim_ascii().eq_ignore_ascii_case(state.name())))
            && (types.is_empty() || types.iter().any(|name| name.eq_ignore_ascii_case(state.group_type())))
    };
    GroupState::all().filter(matches).collect()
}

impl GroupCoordinator {
    pub(super) fn describe(&self, group_id: &str, version: i16) -> GroupResponse {
        let group = self.groups.get(group_id);
        let Some(group) = group.and_then(Group::classic) else {
            let problem = if group.is_some() { "is not a classic group" } else { "not found" };
            // Since version 6, describing an unknown group is an error.
            let error = if version >= 6 { ErrorCode::GroupIdNotFound } else { ErrorCode::None };
            return GroupResponse::Describe(DescribedGroup {
                error_code: error.code(),
                error_message: (version >= 6).then(|| format!("Group {group_id} {problem}.")),
                group_id: group_id.to_owned(),
                group_state: DEAD.to_owned(),
                ..Default::default()
            });
        };
        GroupResponse::Describe(group.describe(group_id))
    }

    pub(super) fn list(&self, states: &[GroupState]) -> GroupResponse {
        let matching = self.groups.iter().filter(|(_, group)| states.contains(&group.membership.state()));
        let groups = matching.map(|(id, group)| group.membership.listed(id));
        GroupResponse::List { error: ErrorCode::None, groups: groups.collect() }
    }

    /// Deletes an empty group, or some of a group's offsets.
    pub(super) fn delete(&mut self, ticket: Ticket, body: GroupRequestBody, clock: Clock) -> Effects {
        if self.has_forgotten_records {
            let response = body.error_response(ErrorCode::CoordinatorLoadInProgress);
            return Effects { reload: true, ..Effects::respond(ticket, response) };
        }
        let group_id = body.group_id().expect("a delete request has a group ID").to_owned();
        let Some(group) = self.groups.get(&group_id) else {
            return Effects::respond(ticket, body.error_response(ErrorCode::GroupIdNotFound));
        };
        match body {
            GroupRequestBody::DeleteOffsets(_) if !group.membership.has_offsets() => {
                Effects::respond(ticket, body.error_response(ErrorCode::GroupIdNotFound))
            }
            GroupRequestBody::DeleteOffsets(_)
                if group.classic().is_some_and(ClassicGroup::has_non_consumer_members) =>
            {
                Effects::respond(ticket, body.error_response(ErrorCode::NonEmptyGroup))
            }
            GroupRequestBody::DeleteOffsets(request) => self.delete_offsets(ticket, request, clock),
            // The pending members of a classic group do not prevent its deletion.
            body if !group.membership.is_empty()
                && group.classic().is_none_or(|group| group.state() != State::Empty) =>
            {
                Effects::respond(ticket, body.error_response(ErrorCode::NonEmptyGroup))
            }
            body => {
                self.pending.discard_assignment(&group_id);
                let in_flight = self.pending.discard_offsets(|id, _, _| id == group_id);
                let stored = group.offsets.partitions().map(|(topic, partition)| (topic.to_owned(), partition));
                let all = stored.chain(in_flight.into_values().flatten()).collect();
                let mut records = tombstones(&group_id, all);
                records.extend(group.membership.tombstones(&group_id));
                let completion = AppendCompletion::Delete {
                    ticket,
                    response: GroupResponse::Delete(ErrorCode::None),
                    request: Box::new(body),
                };
                let effects = self.append(&group_id, records, completion, clock);
                self.remove_group(&group_id);
                effects
            }
        }
    }

    /// A group with members keeps the offsets of its subscribed topics, or all offsets if those topics are unknown.
    fn delete_offsets(&mut self, ticket: Ticket, request: OffsetDeleteRequest, clock: Clock) -> Effects {
        let group_id = request.group_id.clone();
        let group = self.groups.get_mut(&group_id).expect("the caller checked that the group exists");
        let subscribed = group.membership.subscribed_topics();
        let mut response = OffsetDeleteResponse::default();
        let mut deletable = BTreeSet::new();
        for topic in &request.topics {
            let error = if subscribed.as_ref().is_none_or(|topics| topics.contains(&topic.name)) {
                ErrorCode::GroupSubscribedToTopic
            } else {
                deletable.extend(topic.partitions.iter().map(|entry| (topic.name.as_str(), entry.partition_index)));
                ErrorCode::None
            };
            let partitions = topic.partitions.iter().map(|entry| OffsetDeleteResponsePartition {
                partition_index: entry.partition_index,
                error_code: error.code(),
            });
            response
                .topics
                .push(OffsetDeleteResponseTopic { name: topic.name.clone(), partitions: partitions.collect() });
        }

        let stored = deletable.iter().filter(|(topic, partition)| group.offsets.contains(topic, *partition));
        let mut removed: Vec<(String, i32)> =
            stored.map(|(topic, partition)| ((*topic).to_owned(), *partition)).collect();
        let in_flight = self
            .pending
            .discard_offsets(|id, topic, partition| id == group_id && deletable.contains(&(topic, partition)));
        removed.extend(in_flight.into_values().flatten());
        if removed.is_empty() {
            return Effects::respond(ticket, GroupResponse::DeleteOffsets(response));
        }
        let records = remove_offsets(group, &group_id, removed);
        let completion = AppendCompletion::Delete {
            ticket,
            response: GroupResponse::DeleteOffsets(response),
            request: Box::new(GroupRequestBody::DeleteOffsets(request)),
        };
        self.append(&group_id, records, completion, clock)
    }

    /// Deletes expired offsets, offsets of deleted topics, and groups that have neither members nor offsets.
    ///
    /// The broker calls this every `offsets.retention.check.interval.ms`.
    pub fn expire_offsets(&mut self, clock: Clock) -> Effects {
        let in_flight = self.pending.offsets();
        let mut effects = self.delete_orphaned_offsets(clock.wall_ms.saturating_sub(UNKNOWN_TOPIC_GRACE_MS), clock);
        for group_id in self.groups.keys().cloned().collect::<Vec<_>>() {
            let group = self.groups.get_mut(&group_id).expect("the ID came from the group map");
            let mut removed = group.expired_offsets(clock.wall_ms, self.config.offsets_retention);
            // Skip offsets with a commit in flight, because their tombstones would follow that commit in the log.
            removed.retain(|(topic, partition)| !in_flight.contains(&(group_id.clone(), topic.clone(), *partition)));
            let mut records = remove_offsets(group, &group_id, removed);
            // The progress of a share group is not in its offsets, so the group never expires.
            let has_no_progress = group.membership.has_offsets() && group.offsets.is_empty();
            let is_unused = has_no_progress && group.membership.is_empty() && !self.pending.has_group(&group_id);
            if is_unused {
                records.extend(group.membership.tombstones(&group_id));
            }
            if !records.is_empty() {
                effects.extend(self.append(&group_id, records, AppendCompletion::Tombstones, clock));
            }
            if is_unused {
                self.remove_group(&group_id);
            }
        }
        effects
    }

    /// Deletes the offsets up to `committed_until_ms` whose topic ID no longer exists, which
    /// [`Self::on_topics_deleted`] has missed or failed to delete.
    pub(super) fn delete_orphaned_offsets(&mut self, committed_until_ms: i64, clock: Clock) -> Effects {
        let in_flight = self.pending.offsets();
        let mut effects = Effects::default();
        for group_id in self.groups.keys().cloned().collect::<Vec<_>>() {
            let group = self.groups.get_mut(&group_id).expect("the ID came from the group map");
            let mut removed = group.offsets.remove_orphans(|name| self.topics.topic_id(name), committed_until_ms);
            self.usage.update(&group_id, group);
            removed.retain(|(topic, partition)| !in_flight.contains(&(group_id.clone(), topic.clone(), *partition)));
            if !removed.is_empty() {
                let records = tombstones(&group_id, removed);
                effects.extend(self.append(&group_id, records, AppendCompletion::Tombstones, clock));
            }
        }
        effects
    }

    /// Deletes the committed and pending offsets of deleted topics from all groups.
    pub fn on_topics_deleted(&mut self, topics: &BTreeSet<String>, clock: Clock) -> Effects {
        let mut in_flight = self.pending.discard_offsets(|_, name, _| topics.contains(name));
        let mut effects = Effects::default();
        let affected =
            self.groups.iter().filter(|(id, it)| it.offsets.has_any_topic(topics) || in_flight.contains_key(*id));
        for group_id in affected.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            let group = self.groups.get_mut(&group_id).expect("the ID came from the group map");
            let of_topic = group.offsets.partitions().filter(|(name, _)| topics.contains(*name));
            let stored = of_topic.map(|(name, partition)| (name.to_owned(), partition));
            let removed: Vec<(String, i32)> = stored.chain(in_flight.remove(&group_id).unwrap_or_default()).collect();
            let records = remove_offsets(group, &group_id, removed);
            effects.extend(self.append(&group_id, records, AppendCompletion::Tombstones, clock));
        }
        effects
    }

    /// Appends the tombstones of a deletion, which takes effect in memory immediately.
    fn append(&mut self, group_id: &str, records: Vec<GroupRecord>, then: AppendCompletion, clock: Clock) -> Effects {
        self.offset_changes += 1;
        self.with_group(group_id, Uuid::ZERO, clock, |_, context| {
            context.append(records, then);
        })
    }
}

/// Removes the offsets from the group and returns their tombstones.
fn remove_offsets(group: &mut Group, group_id: &str, removed: Vec<(String, i32)>) -> Vec<GroupRecord> {
    for (topic, partition) in &removed {
        group.offsets.remove(topic, *partition);
    }
    tombstones(group_id, removed)
}

fn tombstones(group_id: &str, offsets: Vec<(String, i32)>) -> Vec<GroupRecord> {
    let tombstone =
        |(topic, partition)| GroupRecord::Offset { group_id: group_id.to_owned(), topic, partition, committed: None };
    offsets.into_iter().map(tombstone).collect()
}
