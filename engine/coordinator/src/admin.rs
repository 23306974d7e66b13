//! Group administration: `DescribeGroups`, `ListGroups`, `DeleteGroups`, `OffsetDelete` and offset expiration.

use std::collections::BTreeSet;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::describe_groups::{DescribedGroup, DescribedGroupMember};
use sakia_protocol::messages::list_groups::ListedGroup;
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};

use super::coordinator::Coordinator;
use super::group::{DEAD, Group, State};
use super::records::GroupRecord;
use super::request::{Clock, Effects, GroupAnswer, GroupBody, Ticket};
use super::turn::Then;

/// Kafka's name for the only group type that is supported.
const CLASSIC: &str = "classic";

/// Resolves the state and type filters of a `ListGroups` request to the matching states.
///
/// Names are case-insensitive, and an empty filter matches everything. The filters are resolved once, because both the
/// number of names and the number of groups can be large.
#[must_use]
pub fn states_named(states: &[String], types: &[String]) -> Vec<State> {
    let named =
        |names: &[String], name: &str| names.is_empty() || names.iter().any(|named| named.eq_ignore_ascii_case(name));
    if !named(types, CLASSIC) {
        return Vec::new();
    }
    State::ALL.into_iter().filter(|state| named(states, state.name())).collect()
}

impl Coordinator {
    pub(super) fn describe(&self, group_id: &str, version: i16) -> GroupAnswer {
        let Some(group) = self.groups.get(group_id) else {
            // Since version 6, describing an unknown group is an error.
            let error = if version >= 6 { ErrorCode::GroupIdNotFound } else { ErrorCode::None };
            return GroupAnswer::Describe(DescribedGroup {
                error_code: error.code(),
                error_message: (version >= 6).then(|| format!("group {group_id} not found")),
                group_id: group_id.to_owned(),
                group_state: DEAD.to_owned(),
                ..Default::default()
            });
        };
        let protocol = group.protocol.as_ref().filter(|_| group.state == State::Stable);
        let members = group.members.iter().map(|(id, member)| DescribedGroupMember {
            member_id: id.clone(),
            group_instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            // Metadata and assignments are consistent with each other only in a stable group.
            member_metadata: protocol.map(|protocol| member.metadata(protocol)).unwrap_or_default(),
            member_assignment: protocol.map(|_| member.assignment.clone()).unwrap_or_default(),
        });
        GroupAnswer::Describe(DescribedGroup {
            group_id: group_id.to_owned(),
            group_state: group.state.name().to_owned(),
            protocol_type: group.protocol_type.clone().unwrap_or_default(),
            protocol_data: protocol.cloned().unwrap_or_default(),
            members: members.collect(),
            ..Default::default()
        })
    }

    pub(super) fn list(&self, states: &[State]) -> GroupAnswer {
        let wanted = self.groups.iter().filter(|(_, group)| states.contains(&group.state));
        let groups = wanted.map(|(id, group)| ListedGroup {
            group_id: id.clone(),
            protocol_type: group.protocol_type.clone().unwrap_or_default(),
            group_state: group.state.name().to_owned(),
            group_type: CLASSIC.to_owned(),
        });
        GroupAnswer::List { error: ErrorCode::None, groups: groups.collect() }
    }

    /// Deletes an empty group, or some of a group's offsets.
    pub(super) fn delete(&mut self, ticket: Ticket, body: GroupBody, clock: Clock) -> Effects {
        let group_id = body.group_id().expect("a delete request has a group ID").to_owned();
        let Some(group) = self.groups.get(&group_id) else {
            return Effects::answer(ticket, body.refused(ErrorCode::GroupIdNotFound));
        };
        match body {
            GroupBody::DeleteOffsets(asked) => {
                let judged = judge_offset_delete(group, &asked);
                self.delete_offsets(ticket, asked, judged, clock)
            }
            body if group.state != State::Empty || !group.promised.is_empty() => {
                Effects::answer(ticket, body.refused(ErrorCode::NonEmptyGroup))
            }
            body => {
                self.pending.forget_assignment(&group_id);
                let under_way = self.pending.forget(|id, _, _| id == group_id);
                let stored = group.offsets.iter().map(|(topic, partition, _)| (topic.to_owned(), partition));
                let all = stored.chain(under_way.into_values().flatten()).collect();
                let mut records = tombstones(&group_id, all);
                records.push(GroupRecord::Group { group_id: group_id.clone(), state: None });
                let then = Then::Answer { ticket, answer: GroupAnswer::Delete(ErrorCode::None), asked: Box::new(body) };
                let effects = self.turn(&group_id, Uuid::ZERO, clock, |_, turn| {
                    turn.append(records, then);
                });
                self.forget(&group_id);
                effects
            }
        }
    }

    fn delete_offsets(
        &mut self,
        ticket: Ticket,
        asked: OffsetDeleteRequest,
        judged: Result<OffsetDeleteResponse, ErrorCode>,
        clock: Clock,
    ) -> Effects {
        let group_id = asked.group_id.clone();
        let answer = match judged {
            Ok(answer) => answer,
            Err(error) => return Effects::answer(ticket, GroupBody::DeleteOffsets(asked).refused(error)),
        };
        let group = self.groups.get_mut(&group_id).expect("the caller checked that the group exists");
        let rows = answer.topics.iter().flat_map(|topic| topic.partitions.iter().map(|row| (topic.name.as_str(), row)));
        let free = rows.filter(|(_, row)| row.error_code == 0).map(|(topic, row)| (topic, row.partition_index));
        let free: BTreeSet<(&str, i32)> = free.collect();
        let stored = free.iter().filter(|(topic, partition)| group.offsets.of(topic, *partition).is_some());
        let mut gone: Vec<(String, i32)> = stored.map(|(topic, partition)| ((*topic).to_owned(), *partition)).collect();
        let under_way =
            self.pending.forget(|id, topic, partition| id == group_id && free.contains(&(topic, partition)));
        gone.extend(under_way.into_values().flatten());
        if gone.is_empty() {
            return Effects::answer(ticket, GroupAnswer::DeleteOffsets(answer));
        }
        let records = forget_offsets(group, &group_id, gone);
        let then = Then::Answer {
            ticket,
            answer: GroupAnswer::DeleteOffsets(answer),
            asked: Box::new(GroupBody::DeleteOffsets(asked)),
        };
        self.turn(&group_id, Uuid::ZERO, clock, |_, turn| {
            turn.append(records, then);
        })
    }

    /// Deletes expired offsets, and groups that have neither members nor offsets.
    ///
    /// The broker calls this every `offsets.retention.check.interval.ms`.
    pub fn expire_offsets(&mut self, clock: Clock) -> Effects {
        let retention = self.settings().offsets_retention;
        let under_way = self.pending.offsets();
        let mut effects = Effects::default();
        for group_id in self.groups.keys().cloned().collect::<Vec<_>>() {
            let group = self.groups.get_mut(&group_id).expect("the ID came from the group map");
            let mut gone = group.expired_offsets(clock.wall_ms, retention);
            // Skip offsets with a commit in flight, because their tombstones would follow that commit in the log.
            gone.retain(|(topic, partition)| !under_way.contains(&(group_id.clone(), topic.clone(), *partition)));
            let mut records = forget_offsets(group, &group_id, gone);
            let is_over = group.state == State::Empty && group.promised.is_empty() && group.offsets.is_empty();
            let is_over = is_over && !self.pending.concerns(&group_id);
            if is_over {
                records.push(GroupRecord::Group { group_id: group_id.clone(), state: None });
            }
            if !records.is_empty() {
                let more = self.turn(&group_id, Uuid::ZERO, clock, |_, turn| {
                    turn.append(records, Then::Nothing);
                });
                effects.appends.extend(more.appends);
            }
            if is_over {
                self.forget(&group_id);
            }
        }
        effects
    }

    /// Deletes the committed offsets of a deleted topic from all groups.
    pub fn on_topic_deleted(&mut self, topic: &str, clock: Clock) -> Effects {
        let mut under_way = self.pending.forget(|_, name, _| name == topic);
        let mut effects = Effects::default();
        for group_id in self.groups.keys().cloned().collect::<Vec<_>>() {
            let group = self.groups.get_mut(&group_id).expect("the ID came from the group map");
            let of_topic = group.offsets.iter().filter(|(name, ..)| *name == topic);
            let stored = of_topic.map(|(name, partition, _)| (name.to_owned(), partition));
            let gone: Vec<(String, i32)> = stored.chain(under_way.remove(&group_id).unwrap_or_default()).collect();
            if gone.is_empty() {
                continue;
            }
            let records = forget_offsets(group, &group_id, gone);
            let more = self.turn(&group_id, Uuid::ZERO, clock, |_, turn| {
                turn.append(records, Then::Nothing);
            });
            effects.appends.extend(more.appends);
        }
        effects
    }
}

/// Removes the offsets from the group and returns their tombstones.
fn forget_offsets(group: &mut Group, group_id: &str, gone: Vec<(String, i32)>) -> Vec<GroupRecord> {
    for (topic, partition) in &gone {
        group.offsets.remove(topic, *partition);
    }
    tombstones(group_id, gone)
}

fn tombstones(group_id: &str, offsets: Vec<(String, i32)>) -> Vec<GroupRecord> {
    let tombstone =
        |(topic, partition)| GroupRecord::Offset { group_id: group_id.to_owned(), topic, partition, committed: None };
    offsets.into_iter().map(tombstone).collect()
}

/// Determines which offsets may be deleted. A group with members keeps the offsets of its subscribed topics.
fn judge_offset_delete(group: &Group, asked: &OffsetDeleteRequest) -> Result<OffsetDeleteResponse, ErrorCode> {
    let subscribed = match group.state {
        State::Empty => BTreeSet::new(),
        _ => group.subscribed().ok_or(ErrorCode::NonEmptyGroup)?,
    };
    let topics = asked.topics.iter().map(|topic| {
        let is_read = subscribed.contains(&topic.name);
        let error = if is_read { ErrorCode::GroupSubscribedToTopic } else { ErrorCode::None };
        let partitions = topic.partitions.iter().map(|row| OffsetDeleteResponsePartition {
            partition_index: row.partition_index,
            error_code: error.code(),
        });
        OffsetDeleteResponseTopic { name: topic.name.clone(), partitions: partitions.collect() }
    });
    Ok(OffsetDeleteResponse { topics: topics.collect(), ..Default::default() })
}
