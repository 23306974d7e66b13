//! Connects consumer groups to the coordinator: routes their requests, writes their records and holds their responses.
//!
//! A group changes in memory at once, and every response waits until the group's latest append is committed. If an
//! append fails, memory is ahead of the log, so the coordinator is reloaded.
//!
//! A coordinator may have replayed records that are not committed yet. The first request for a consumer group therefore
//! appends a barrier, and such requests wait until it is committed. The barrier also keeps a partition that accepts no
//! writes from being reloaded for every request, because a failed barrier has changed nothing. Timers wait for it
//! too, and all timeouts start again when it is committed, because members could not renew their sessions until then.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::consumer_group_describe::DescribedGroup;
use sakia_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use sakia_protocol::messages::heartbeat::HeartbeatResponse;

use super::describe::describe;
use super::heartbeat::{ClientIdentity, JOIN_EPOCH, check_assignor};
use super::records::ConsumerGroupRecord;
use super::subscriptions::MatchMemory;
use super::{ConsumerGroup, GroupUpdate, Rejection, migration};
use crate::group::classic::ClassicGroup;
use crate::group::classic::sync_error_response;
use crate::group::context::{AppendCompletion, GroupContext};
use crate::group::coordinator::{GroupCoordinator, new_context};
use crate::group::limits::BARRIER_RETRY_BACKOFF;
use crate::group::membership::{Group, Membership};
use crate::group::records::GroupRecord;
use crate::group::request::{Effects, GroupRequest, GroupRequestBody, GroupResponse, join_error_response};
use crate::{AppendNumber, Clock, StateMachine, Ticket};

/// Whether the records that the coordinator has replayed are known to be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Barrier {
    Needed,
    /// The barrier is in flight or, if its append is no longer pending, has failed.
    Appended(AppendNumber),
    Committed,
}

/// A response that waits for an append. The connections' limits on requests in flight bound their number.
#[derive(Clone, Debug)]
pub(crate) struct HeldResponse {
    ticket: Ticket,
    response: GroupResponse,
    /// The response if the append fails, which makes the client look for the coordinator and repeat its request.
    failure: GroupResponse,
}

/// The action to take when an append of a consumer group finishes.
#[derive(Clone, Debug)]
pub(crate) enum ConsumerCompletion {
    Change(Vec<HeldResponse>),
    /// Handles the requests that have waited for the barrier.
    Barrier(Vec<(Ticket, GroupRequest)>),
}

impl ConsumerCompletion {
    pub(crate) fn fail(self, error: ErrorCode) -> Effects {
        match self {
            Self::Change(held) => {
                let responses = held.into_iter().map(|held| (held.ticket, held.failure)).collect();
                Effects { responses, reload: true, ..Effects::default() }
            }
            Self::Barrier(requests) => {
                let responses =
                    requests.into_iter().map(|(ticket, request)| (ticket, request.body.error_response(error)));
                Effects { responses: responses.collect(), ..Effects::default() }
            }
        }
    }
}

impl Rejection {
    pub fn into_heartbeat_response(self) -> ConsumerGroupHeartbeatResponse {
        let error_code = self.code.code();
        ConsumerGroupHeartbeatResponse { error_code, error_message: Some(self.message), ..Default::default() }
    }

    fn unknown_group(group_id: &str, exists: bool) -> Self {
        let problem = if exists { "is not a consumer group" } else { "not found" };
        Self::new(ErrorCode::GroupIdNotFound, format!("Group {group_id} {problem}."))
    }
}

impl GroupCoordinator {
    /// Returns whether [`Self::handle_consumer_request`] must handle the request.
    pub(crate) fn is_consumer_request(&self, body: &GroupRequestBody) -> bool {
        let is_consumer_group = || body.group_id().and_then(|id| self.groups.get(id)?.consumer()).is_some();
        match body {
            GroupRequestBody::ConsumerHeartbeat(_) | GroupRequestBody::ConsumerDescribe { .. } => true,
            // An invalid session timeout is rejected for both types of group in the same place.
            GroupRequestBody::Join { request, .. } => {
                is_consumer_group() && self.config.allows_session_timeout(request.session_timeout_ms)
            }
            GroupRequestBody::Sync(_) | GroupRequestBody::Heartbeat(_) | GroupRequestBody::Leave { .. } => {
                is_consumer_group()
            }
            _ => false,
        }
    }

    pub(crate) fn handle_consumer_request(&mut self, ticket: Ticket, request: GroupRequest, clock: Clock) -> Effects {
        let group_id = request.body.group_id().expect("a request for a consumer group has a group ID").to_owned();
        if let Some(response) = self.reject_early(&group_id, &request.body) {
            return Effects::respond(ticket, response);
        }
        let is_describe = matches!(request.body, GroupRequestBody::ConsumerDescribe { .. });
        if self.barrier != Barrier::Committed && !is_describe {
            return self.request_barrier(group_id, vec![(ticket, request)], clock);
        }
        let group = self.groups.entry(group_id.clone()).or_insert_with(|| Group::new(clock.wall_ms));
        if group.membership.is_empty()
            && matches!(&request.body, GroupRequestBody::Join { request, .. } if request.member_id.is_empty())
        {
            return self.join_as_classic_group(&group_id, ticket, request, clock);
        }
        self.with_group(&group_id, request.member_uuid, clock, |group, context| {
            let failure = request.body.error_response(ErrorCode::NotCoordinator);
            let mut update = new_update(context);
            let response = handle(&mut group.membership, request, &mut update, context);
            finish(&mut group.membership, update, Some(HeldResponse { ticket, response, failure }), context);
        })
    }

    /// Returns the response to a request that names an unsupported assignor, or no consumer group that it could use.
    fn reject_early(&self, group_id: &str, body: &GroupRequestBody) -> Option<GroupResponse> {
        let group = self.groups.get(group_id);
        let is_consumer_group = group.and_then(Group::consumer).is_some();
        match body {
            GroupRequestBody::ConsumerDescribe { .. } if !is_consumer_group => {
                let Rejection { code, message } = Rejection::unknown_group(group_id, group.is_some());
                Some(GroupResponse::ConsumerDescribe(DescribedGroup {
                    group_id: group_id.to_owned(),
                    error_code: code.code(),
                    error_message: Some(message),
                    ..Default::default()
                }))
            }
            GroupRequestBody::ConsumerHeartbeat(request) => {
                let rejection = match check_assignor(request, &self.topics.source().consumer_config(group_id)) {
                    Err(rejection) => rejection,
                    Ok(()) if is_consumer_group => return None,
                    Ok(()) if request.member_epoch > JOIN_EPOCH && group.is_none() => {
                        Rejection::new(ErrorCode::GroupIdNotFound, format!("Consumer group {group_id} not found."))
                    }
                    Ok(()) if request.member_epoch != JOIN_EPOCH => Rejection::unknown_group(group_id, group.is_some()),
                    Ok(()) if group.is_some() || self.has_memory_for_new_group(group_id) => return None,
                    Ok(()) => Rejection::out_of_memory(),
                };
                Some(GroupResponse::ConsumerHeartbeat(rejection.into_heartbeat_response()))
            }
            _ => None,
        }
    }

    /// Requests the barrier instead of running a consumer group's timer, and schedules the timer again.
    pub(crate) fn postpone_timer(&mut self, group_id: String, clock: Clock) -> Effects {
        self.schedule_timer(&group_id, clock.now + BARRIER_RETRY_BACKOFF);
        self.request_barrier(group_id, Vec::new(), clock)
    }

    /// Appends the barrier unless it is in flight, and makes `requests` wait for it.
    fn request_barrier(&mut self, group_id: String, requests: Vec<(Ticket, GroupRequest)>, clock: Clock) -> Effects {
        if let Barrier::Appended(number) = self.barrier
            && let Some(AppendCompletion::Consumer(ConsumerCompletion::Barrier(waiting))) = self.pending.get_mut(number)
        {
            waiting.extend(requests);
            return Effects::default();
        }
        let record = GroupRecord::Consumer { group_id: group_id.clone(), record: ConsumerGroupRecord::Barrier };
        let mut context = new_context(&self.config, &self.topics, &mut self.pending, group_id, Uuid::ZERO, clock);
        let completion = AppendCompletion::Consumer(ConsumerCompletion::Barrier(requests));
        self.barrier = Barrier::Appended(context.append(vec![record], completion));
        context.effects
    }

    /// Replaces an empty consumer group with a classic group, which then handles the `JoinGroup` request.
    fn join_as_classic_group(
        &mut self,
        group_id: &str,
        ticket: Ticket,
        request: GroupRequest,
        clock: Clock,
    ) -> Effects {
        let mut effects = self.with_group(group_id, Uuid::ZERO, clock, |group, context| {
            let completion = AppendCompletion::Consumer(ConsumerCompletion::Change(Vec::new()));
            context.append(group.membership.tombstones(group_id), completion);
            group.membership = Membership::Classic(ClassicGroup::new(clock.wall_ms));
        });
        effects.extend(self.handle(ticket, request, clock));
        effects
    }

    pub(crate) fn complete_consumer_append(
        &mut self,
        completion: ConsumerCompletion,
        result: Result<(), ErrorCode>,
        clock: Clock,
    ) -> Effects {
        let mut effects = Effects::default();
        match (completion, result) {
            (completion, Err(error)) => return completion.fail(error),
            (ConsumerCompletion::Change(held), Ok(())) => {
                effects.responses.extend(held.into_iter().map(|held| (held.ticket, held.response)));
            }
            (ConsumerCompletion::Barrier(requests), Ok(())) => {
                self.barrier = Barrier::Committed;
                self.restart_timeouts(clock);
                requests.into_iter().for_each(|(ticket, request)| effects.extend(self.handle(ticket, request, clock)));
            }
        }
        effects
    }

    fn restart_timeouts(&mut self, clock: Clock) {
        let mut deadlines = Vec::new();
        for (group_id, group) in &mut self.groups {
            let Membership::Consumer(group) = &mut group.membership else { continue };
            let session_timeout = self.topics.source().consumer_config(group_id).session_timeout;
            group.members.values_mut().for_each(|member| member.restart_timeouts(clock.now, session_timeout));
            deadlines.extend(group.next_deadline().map(|deadline| (group_id.clone(), deadline)));
        }
        deadlines.into_iter().for_each(|(group_id, deadline)| self.schedule_timer(&group_id, deadline));
    }
}

/// Removes the members of a consumer group that have timed out.
pub(crate) fn on_timer(membership: &mut Membership, context: &mut GroupContext<'_>) {
    let mut update = new_update(context);
    if let Membership::Consumer(group) = membership {
        group.remove_expired_members(&mut update);
    }
    finish(membership, update, None, context);
}

fn new_update<'a>(context: &GroupContext<'a>) -> GroupUpdate<'a> {
    GroupUpdate {
        group_id: context.group_id.clone(),
        clock: context.clock,
        config: context.topics.source().consumer_config(&context.group_id),
        broker_config: context.config,
        group_bytes: context.group_bytes,
        match_memory: MatchMemory::new(&context.config.memory),
        topics: context.topics,
        principal: None,
        records: Vec::new(),
        events: Vec::new(),
        may_downgrade: false,
    }
}

fn handle(
    membership: &mut Membership,
    GroupRequest { client_id, client_host, principal, member_uuid, body, .. }: GroupRequest,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) -> GroupResponse {
    let client = ClientIdentity { client_id, client_host };
    update.principal = principal;
    match (membership, body) {
        (membership, GroupRequestBody::ConsumerHeartbeat(mut request)) => {
            // In version 0, the coordinator chooses the ID of a new member.
            if request.member_id.is_empty() && request.member_epoch == JOIN_EPOCH {
                request.member_id = member_uuid.to_string();
            }
            GroupResponse::ConsumerHeartbeat(match accept_heartbeat(membership, &request, &client, update, context) {
                Ok(group) => group.heartbeat(request, client, update),
                Err(rejection) => rejection.into_heartbeat_response(),
            })
        }
        (Membership::Consumer(group), GroupRequestBody::ConsumerDescribe { .. }) => {
            GroupResponse::ConsumerDescribe(describe(group, update))
        }
        (Membership::Consumer(group), GroupRequestBody::Join { version, request }) => {
            let result = if group.is_empty() {
                Err(ErrorCode::UnknownMemberId)
            } else {
                group.classic_join(version, request, client, member_uuid, update)
            };
            GroupResponse::Join(result.unwrap_or_else(|error| join_error_response(version, String::new(), error)))
        }
        (Membership::Consumer(group), GroupRequestBody::Sync(request)) => {
            group.classic_sync(request, update).map_or_else(sync_error_response, GroupResponse::Sync)
        }
        (Membership::Consumer(group), GroupRequestBody::Heartbeat(request)) => {
            let error_code = group.classic_heartbeat(&request, update).err().unwrap_or(ErrorCode::None).code();
            GroupResponse::Heartbeat(HeartbeatResponse { error_code, ..Default::default() })
        }
        (Membership::Consumer(group), GroupRequestBody::Leave { version, request }) => {
            GroupResponse::Leave(group.classic_leave(version, request, update))
        }
        (_, other) => other.error_response(ErrorCode::InvalidRequest),
    }
}

/// Returns the consumer group that accepts the heartbeat. A classic group is upgraded only if the heartbeat is valid.
fn accept_heartbeat<'a>(
    membership: &'a mut Membership,
    request: &ConsumerGroupHeartbeatRequest,
    client: &ClientIdentity,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) -> Result<&'a mut ConsumerGroup, Rejection> {
    match membership {
        Membership::Consumer(group) => group.check_heartbeat(request, client, update)?,
        Membership::Classic(classic) => {
            let group = migration::upgraded(classic, update)?;
            group.check_heartbeat(request, client, update)?;
            migration::upgrade(classic, &group, update, context);
            *membership = Membership::Consumer(group);
        }
    }
    match membership {
        Membership::Consumer(group) => Ok(group),
        Membership::Classic(_) => unreachable!("the group has just been upgraded"),
    }
}

/// Downgrades the group if that is due, appends the update's records, and sends or holds the response.
fn finish(
    membership: &mut Membership,
    mut update: GroupUpdate<'_>,
    mut held: Option<HeldResponse>,
    context: &mut GroupContext<'_>,
) {
    let mut last_append = None;
    if let Membership::Consumer(group) = membership {
        last_append = group.last_append;
        if update.may_downgrade
            && let Some(classic) = migration::downgrade(group, &mut update, context.config.group_size_max)
        {
            if let Some(HeldResponse { response: GroupResponse::Join(response), .. }) = &mut held {
                response.protocol_name.clone_from(&classic.protocol);
            }
            *membership = Membership::Classic(classic);
        }
    }
    context.effects.commands.extend(update.events);
    if !update.records.is_empty() {
        let completion = AppendCompletion::Consumer(ConsumerCompletion::Change(Vec::new()));
        last_append = Some(context.append(update.records, completion));
    }
    if let Membership::Consumer(group) = membership {
        group.last_append = last_append;
    }
    let Some(held) = held else { return };
    match last_append.and_then(|number| context.pending.get_mut(number)) {
        Some(AppendCompletion::Consumer(ConsumerCompletion::Change(waiting))) => waiting.push(held),
        _ => context.respond(held.ticket, held.response),
    }
}
