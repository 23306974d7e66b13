//! The group coordinator for one partition of `__consumer_offsets`.
//!
//! Each ticket gets exactly one response, and a group with no state is removed. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{ProducerId, Uuid};
use sakia_protocol::messages::heartbeat::HeartbeatResponse;
use sakia_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse};
use sakia_protocol::transaction::TxnMarker;

use super::classic::ClassicGroup;
use super::classic::join::JoinAttempt;
use super::consumer::Consumer;
use super::context::{AppendCompletion, GroupContext, PendingAppends};
use super::cost;
use super::dispatch::Barrier;
use super::membership::{CommitApi, GROUP_BYTES, Group, Membership, MembershipVariant, by_protocol};
use super::metadata::{MetadataSource, TopicCatalog};
use super::modern::loading::ReplayedGroups;
use super::offsets::{CommittedOffset, OffsetQuery, OpenTransactions};
use super::records::GroupRecord;
use super::request::{
    Effects, GroupCommand, GroupConfig, GroupRequest, GroupRequestBody, GroupResponse, join_error_response,
};
use super::share::Share;
use super::streams::Streams;
use super::usage::{GroupCounts, GroupUsage};
use crate::state_machine::append_error;
use crate::{AppendKind, AppendNumber, Clock, RecordError, StateMachine, Step, Ticket};

/// The state of all groups that map to one partition.
#[derive(Debug)]
pub struct GroupCoordinator {
    pub(super) config: GroupConfig,
    pub(super) topics: TopicCatalog,
    pub(super) groups: BTreeMap<String, Group>,
    pub(super) usage: GroupUsage,
    /// The next timer of each group. A timer may fire before the group's deadline, but never after it.
    timers: BTreeSet<(Duration, String)>,
    pub(super) pending: PendingAppends,
    pub(super) transactions: OpenTransactions,
    /// The modern groups while the log is replayed.
    replayed: (ReplayedGroups<Consumer>, ReplayedGroups<Share>, ReplayedGroups<Streams>),
    pub(super) barrier: Barrier,
    /// Whether a failed append may have left offsets or groups in the log that are not in memory. A deletion would
    /// write no tombstones for them.
    pub(super) has_forgotten_records: bool,
    pub(super) offset_changes: u64,
}

impl GroupCoordinator {
    pub fn new(config: GroupConfig) -> Self {
        Self {
            topics: TopicCatalog::default(),
            usage: GroupUsage::new(config.memory.empty_charge()),
            groups: BTreeMap::new(),
            timers: BTreeSet::new(),
            pending: PendingAppends::default(),
            transactions: OpenTransactions::new(config.memory.empty_charge()),
            replayed: Default::default(),
            barrier: Barrier::Needed,
            has_forgotten_records: false,
            offset_changes: 0,
            config,
        }
    }

    /// Sets the view of the cluster, which every call after the replay needs. It may be removed between calls.
    pub fn set_metadata(&mut self, metadata: Option<Arc<dyn MetadataSource>>) {
        self.topics.set_source(metadata);
    }

    pub fn group(&self, group_id: &str) -> Option<&Group> {
        self.groups.get(group_id)
    }

    pub fn len(&self) -> usize {
        self.groups.len()
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn counts(&self) -> &GroupCounts {
        &self.usage.counts
    }

    /// Returns the group ID, topic, partition and value of every committed offset.
    pub fn committed_offsets(&self) -> impl Iterator<Item = (&str, &str, i32, &CommittedOffset)> {
        self.groups.iter().flat_map(|(group_id, group)| {
            group.offsets.iter().map(|(topic, partition, committed)| (group_id.as_str(), topic, partition, committed))
        })
    }

    /// Returns the group ID, topic name and index of each share-partition with state, ordered by group and topic.
    pub fn share_partitions(&self) -> impl Iterator<Item = (&str, &str, i32)> {
        let directories = self.groups.iter().filter_map(|(group_id, group)| match &group.membership {
            Membership::Share(share) => Some((group_id.as_str(), &share.state.directory)),
            _ => None,
        });
        let topics = directories.flat_map(|(id, directory)| directory.0.values().map(move |topic| (id, topic)));
        topics.flat_map(|(id, topic)| topic.initialized.iter().map(move |index| (id, topic.name.as_str(), *index)))
    }

    /// Returns a number that grows whenever the committed offsets may have changed. It stays the same while idle
    /// consumers commit the same offsets again.
    pub fn offset_changes(&self) -> u64 {
        self.offset_changes
    }

    /// Notes that a topic was created, extended or deleted. Modern groups react at their next heartbeat.
    pub fn on_topic_changed(&mut self, topic: &str) {
        self.topics.note_change(topic);
    }

    pub(super) fn has_memory_for_new_group(&self, group_id: &str) -> bool {
        self.config.memory.admits_new(GROUP_BYTES + 2 * group_id.len())
    }

    /// Returns the groups whose timer fires at or before `now`.
    pub(super) fn due_groups(&self, now: Duration) -> impl Iterator<Item = &Group> {
        self.timers.iter().take_while(move |(timer, _)| *timer <= now).filter_map(|(_, id)| self.groups.get(id))
    }

    fn join(&mut self, attempt: JoinAttempt, member_uuid: Uuid, clock: Clock) -> Effects {
        let group_id = attempt.request.group_id.clone();
        let exists = self.groups.contains_key(&group_id);
        let rejection = if group_id.is_empty() {
            Some(ErrorCode::InvalidGroupId)
        } else if !self.config.allows_session_timeout(attempt.request.session_timeout_ms) {
            Some(ErrorCode::InvalidSessionTimeout)
        } else if !exists && !attempt.request.member_id.is_empty() {
            Some(ErrorCode::UnknownMemberId)
        } else if !exists && !self.has_memory_for_new_group(&group_id) {
            Some(ErrorCode::CoordinatorNotAvailable)
        } else {
            None
        };
        if let Some(error) = rejection {
            let response = join_error_response(attempt.version, attempt.request.member_id, error);
            return Effects::respond(attempt.ticket, GroupResponse::Join(response));
        }
        self.groups.entry(group_id.clone()).or_insert_with(|| Group::new(clock.wall_ms));
        self.with_group(&group_id, member_uuid, clock, |group, context| group.expect_classic().join(attempt, context))
    }

    /// Handles a request that only members of an existing group may send.
    fn handle_member_request(&mut self, ticket: Ticket, body: GroupRequestBody, clock: Clock) -> Effects {
        let group_id = body.group_id().expect("the request should concern one group").to_owned();
        if !self.groups.contains_key(&group_id) {
            return Effects::respond(ticket, unknown_group(&body));
        }
        self.with_group(&group_id, Uuid::ZERO, clock, |group, context| {
            let group = group.expect_classic();
            match body {
                GroupRequestBody::Sync(request) => group.sync(ticket, request, context),
                GroupRequestBody::Heartbeat(request) => {
                    let error_code = group.heartbeat(&request, context).code();
                    let response = HeartbeatResponse { error_code, ..Default::default() };
                    context.respond(ticket, GroupResponse::Heartbeat(response));
                }
                GroupRequestBody::Leave { version, request } => {
                    let response = leave(group, version, &request, context);
                    context.respond(ticket, GroupResponse::Leave(response));
                }
                other => context.respond(ticket, other.error_response(ErrorCode::InvalidRequest)),
            }
        })
    }

    /// Runs `operation` on an existing group, then counts it again and reschedules its timer, or removes it if it has
    /// no state.
    pub(super) fn with_group(
        &mut self,
        group_id: &str,
        member_uuid: Uuid,
        clock: Clock,
        operation: impl FnOnce(&mut Group, &mut GroupContext<'_>),
    ) -> Effects {
        let mut context =
            new_context(&self.config, &self.topics, &mut self.pending, group_id.to_owned(), member_uuid, clock);
        let group = self.groups.get_mut(group_id).expect("the caller checked that the group exists");
        context.group_bytes = group.counted_bytes();
        operation(group, &mut context);
        self.usage.update(group_id, group);
        let effects = context.effects;
        if group.is_unused() && !self.pending.has_group(group_id) {
            self.remove_group(group_id);
        } else if let Some(deadline) = group.membership.next_deadline() {
            self.schedule_timer(group_id, deadline);
        }
        effects
    }

    fn add_replayed<P: MembershipVariant>(&mut self, replayed: ReplayedGroups<P>, clock: Clock) {
        for (group_id, modern) in replayed.finish(&self.topics, clock) {
            let group = self.groups.entry(group_id).or_insert_with(|| Group::new(0));
            // Records of two types exist only if tombstones were lost. The type that has members is the later one.
            if !modern.is_empty() || group.membership.is_empty() {
                group.membership = P::wrap(modern);
            }
        }
    }

    /// Makes the group's timer fire no later than `deadline`.
    pub(super) fn schedule_timer(&mut self, group_id: &str, deadline: Duration) {
        let group = self.groups.get_mut(group_id).expect("the caller checked that the group exists");
        if group.timer.is_none_or(|timer| deadline < timer) {
            if let Some(later) = group.timer.replace(deadline) {
                self.timers.remove(&(later, group_id.to_owned()));
            }
            self.timers.insert((deadline, group_id.to_owned()));
        }
    }

    pub(super) fn remove_group(&mut self, group_id: &str) {
        let Some(group) = self.groups.remove(group_id) else { return };
        self.usage.remove(&group);
        if let Some(timer) = group.timer {
            self.timers.remove(&(timer, group_id.to_owned()));
        }
    }
}

impl StateMachine for GroupCoordinator {
    type Request = GroupRequest;
    type Response = GroupResponse;
    type Record = GroupRecord;
    type Command = GroupCommand;

    fn error_response(request: &GroupRequest, error: ErrorCode) -> GroupResponse {
        request.body.error_response(error)
    }

    fn is_expensive(&self, step: Step<'_, GroupRequest>) -> bool {
        cost::is_expensive(self, step)
    }

    fn replay(
        &mut self,
        key: &Bytes,
        value: Option<&Bytes>,
        transaction: Option<ProducerId>,
    ) -> Result<(), RecordError> {
        match GroupRecord::decode(key, value)? {
            None => {}
            Some(GroupRecord::Consumer { group_id, record }) => self.replayed.0.replay(group_id, record),
            Some(GroupRecord::Share { group_id, record }) => self.replayed.1.replay(group_id, record),
            Some(GroupRecord::Streams { group_id, record }) => self.replayed.2.replay(group_id, record),
            Some(GroupRecord::Offset { group_id, topic, partition, committed }) => {
                self.replay_offset(&group_id, topic, partition, committed, transaction);
            }
            Some(GroupRecord::Group { group_id, state }) => {
                let group = self.groups.entry(group_id).or_insert_with(|| Group::new(0));
                group.membership =
                    Membership::Classic(state.map_or_else(|| ClassicGroup::new(0), ClassicGroup::restore));
            }
        }
        Ok(())
    }

    fn replay_marker(&mut self, marker: TxnMarker) {
        let position = self.pending.next_number();
        self.transactions.apply_marker(marker, position, &mut self.groups, &mut self.pending);
    }

    /// Every member gets a full session timeout, and the offsets of topics that no longer exist are deleted.
    fn finish_loading(&mut self, clock: Clock) -> Effects {
        let (consumer_groups, share_groups, streams_groups) = std::mem::take(&mut self.replayed);
        self.add_replayed(consumer_groups, clock);
        self.add_replayed(share_groups, clock);
        self.add_replayed(streams_groups, clock);
        self.groups.retain(|_, group| !group.is_unused());
        for (group_id, group) in &mut self.groups {
            if let Membership::Classic(classic) = &mut group.membership {
                classic.resume(clock.now);
            }
            self.usage.update(group_id, group);
            group.timer = group.membership.next_deadline();
            self.timers.extend(group.timer.map(|timer| (timer, group_id.clone())));
        }
        // Regular expressions get only the memory that the stored state of all groups has left.
        for (group_id, group) in &mut self.groups {
            by_protocol!(
                &mut group.membership,
                _ => continue,
                modern => modern.resolve_subscriptions(&self.topics, &self.config.memory),
            );
            self.usage.update(group_id, group);
        }
        self.delete_orphaned_offsets(i64::MAX, clock)
    }

    fn handle(&mut self, ticket: Ticket, request: GroupRequest, clock: Clock) -> Effects {
        let bytes = cost::response_bytes(self, &request.body);
        if bytes > request.response_bytes_max {
            return Effects::respond(ticket, GroupResponse::NeedsMemory { bytes, body: Box::new(request.body) });
        }
        if let GroupRequestBody::List { states } = &request.body {
            return Effects::respond(ticket, self.list(states));
        }
        if let GroupRequestBody::CompleteTxn { marker, version } = request.body {
            return self.transactions.write_marker(self.pending.next_number(), ticket, marker, version);
        }
        if self.is_modern_request(&request.body) {
            return self.handle_modern_request(ticket, request, clock);
        }
        let GroupRequest { client_id, client_host, member_uuid, body, .. } = request;
        let group_id = body.group_id().expect("the request should concern one group").to_owned();
        match body {
            GroupRequestBody::Join { version, request } => {
                self.join(JoinAttempt { ticket, version, client_id, client_host, request }, member_uuid, clock)
            }
            GroupRequestBody::Commit { version, request } => {
                self.commit(ticket, &request, CommitApi::OffsetCommit { version }, AppendKind::Plain, clock)
            }
            GroupRequestBody::TxnCommit { producer, guard, version, request } => {
                let kind = AppendKind::Transactional { producer, guard, version };
                self.commit(ticket, &request, CommitApi::TxnOffsetCommit, kind, clock)
            }
            GroupRequestBody::FetchOffsets { request, require_stable } => {
                let query = OffsetQuery { ticket, request, require_stable };
                query.run(&self.groups, &mut self.pending, AppendNumber(u64::MAX))
            }
            GroupRequestBody::Describe { version, .. } => Effects::respond(ticket, self.describe(&group_id, version)),
            body @ (GroupRequestBody::Delete { .. } | GroupRequestBody::DeleteOffsets(_)) => {
                self.delete(ticket, body, clock)
            }
            body => self.handle_member_request(ticket, body, clock),
        }
    }

    fn append_finished(&mut self, number: AppendNumber, result: Result<(), ErrorCode>, clock: Clock) -> Effects {
        let Some((group_id, completion)) = self.pending.take(number) else {
            return self.complete_marker(number, result);
        };
        self.has_forgotten_records |= matches!(
            (&completion, result),
            (AppendCompletion::Commit(_), Err(ErrorCode::RequestTimedOut | ErrorCode::NotEnoughReplicasAfterAppend))
                | (AppendCompletion::Tombstones, Err(_))
        );
        if let AppendCompletion::Commit(commit) = completion {
            return self.complete_commit(&group_id, number, commit, result);
        }
        if let AppendCompletion::Modern(completion) = completion {
            return self.complete_modern_append(completion, result.map_err(group_error), clock);
        }
        if self.groups.get(&group_id).and_then(Group::classic).is_none() {
            // The classic group has been deleted or converted, and its tombstones follow these records in the log.
            return complete_without_group(completion, result);
        }
        self.with_group(&group_id, Uuid::ZERO, clock, |group, context| match completion {
            AppendCompletion::Assign { generation, assignments } => {
                group.expect_classic().complete_assignment(
                    generation,
                    assignments,
                    result.map_err(group_error),
                    context,
                );
            }
            AppendCompletion::Replace(completion) => {
                group.expect_classic().complete_replacement(completion, result.map_err(group_error), context)
            }
            other => context.effects.extend(complete_without_group(other, result)),
        })
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|(timer, _)| *timer)
    }

    fn on_timer(&mut self, clock: Clock) -> Effects {
        let mut effects = Effects::default();
        // Each group runs at most once per call, even if it schedules another timer for the current time.
        let later = self.timers.split_off(&(clock.now + Duration::from_nanos(1), String::new()));
        for (_, group_id) in std::mem::replace(&mut self.timers, later) {
            let Some(group) = self.groups.get_mut(&group_id) else { continue };
            group.timer = None;
            effects.extend(if group.classic().is_none() && self.barrier != Barrier::Committed {
                self.postpone_timer(group_id, clock)
            } else {
                self.with_group(&group_id, Uuid::ZERO, clock, |group, context| group.membership.on_timer(context))
            });
        }
        effects
    }

    fn resign(mut self) -> Effects {
        let mut effects = Effects::default();
        effects.responses.extend(self.transactions.fail_markers());
        for completion in self.pending.take_all() {
            effects.responses.extend(complete_without_group(completion, Err(ErrorCode::NotCoordinator)).responses);
        }
        for (group_id, group) in std::mem::take(&mut self.groups) {
            let clock = Clock { now: Duration::ZERO, wall_ms: 0 };
            let mut context = new_context(&self.config, &self.topics, &mut self.pending, group_id, Uuid::ZERO, clock);
            match group.membership {
                Membership::Classic(mut group) => group.fail_requests(ErrorCode::NotCoordinator, &mut context),
                Membership::Share(group) => effects.responses.extend(group.state.fail_request()),
                Membership::Consumer(_) | Membership::Streams(_) => {}
            }
            effects.responses.extend(context.effects.responses);
        }
        effects
    }
}

pub(super) fn new_context<'a>(
    config: &'a GroupConfig,
    topics: &'a TopicCatalog,
    pending: &'a mut PendingAppends,
    group_id: String,
    member_uuid: Uuid,
    clock: Clock,
) -> GroupContext<'a> {
    GroupContext { clock, config, topics, member_uuid, effects: Effects::default(), group_id, group_bytes: 0, pending }
}

pub(super) fn unknown_group(body: &GroupRequestBody) -> GroupResponse {
    match body {
        GroupRequestBody::Leave { version: 3.., request } => {
            let members =
                request.members.iter().map(|identity| leave_member_response(identity, ErrorCode::UnknownMemberId));
            GroupResponse::Leave(LeaveGroupResponse { members: members.collect(), ..Default::default() })
        }
        body => body.error_response(ErrorCode::UnknownMemberId),
    }
}

fn leave_member_response(identity: &MemberIdentity, error: ErrorCode) -> MemberResponse {
    MemberResponse {
        member_id: identity.member_id.clone(),
        group_instance_id: identity.group_instance_id.clone(),
        error_code: error.code(),
    }
}

fn leave(
    group: &mut ClassicGroup,
    version: i16,
    request: &LeaveGroupRequest,
    context: &mut GroupContext<'_>,
) -> LeaveGroupResponse {
    if version >= 3 {
        let errors = group.leave(&request.members, context);
        let members =
            request.members.iter().zip(errors).map(|(identity, error)| leave_member_response(identity, error));
        return LeaveGroupResponse { members: members.collect(), ..Default::default() };
    }
    let identity = MemberIdentity { member_id: request.member_id.clone(), ..Default::default() };
    LeaveGroupResponse { error_code: group.leave(&[identity], context)[0].code(), ..Default::default() }
}

/// Builds the response for a finished append that does not change its group, whose classic group no longer exists, or
/// whose coordinator has resigned.
fn complete_without_group(completion: AppendCompletion, result: Result<(), ErrorCode>) -> Effects {
    match (completion, result) {
        (AppendCompletion::Assign { .. } | AppendCompletion::Tombstones | AppendCompletion::Nothing, _) => {
            Effects::default()
        }
        (AppendCompletion::Replace(completion), result) => {
            let error = result.err().map_or(ErrorCode::UnknownMemberId, group_error);
            let response = join_error_response(completion.version, completion.new_id, error);
            Effects::respond(completion.ticket, GroupResponse::Join(response))
        }
        (AppendCompletion::Modern(completion), result) => {
            completion.fail(result.err().unwrap_or(ErrorCode::NotCoordinator))
        }
        (AppendCompletion::Commit(commit), result) => commit.respond(result),
        (AppendCompletion::Delete { ticket, response, .. }, Ok(())) => Effects::respond(ticket, response),
        (AppendCompletion::Delete { ticket, request, .. }, Err(error)) => {
            Effects { reload: true, ..Effects::respond(ticket, request.error_response(group_error(error))) }
        }
    }
}

/// Maps the error from writing a record, or from verifying a transaction, to the error that the client receives.
pub fn group_error(error: ErrorCode) -> ErrorCode {
    match error {
        // Clients retry this code without looking up the coordinator again.
        ErrorCode::NetworkException => ErrorCode::CoordinatorLoadInProgress,
        other => append_error(other),
    }
}
