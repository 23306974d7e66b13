//! Connects modern groups to the coordinator: routes their requests, writes their records and holds their responses.
//!
//! A group changes in memory at once, and every response waits until the group's latest append is committed. If an
//! append fails, memory is ahead of the log, so the coordinator is reloaded.
//!
//! A coordinator may have replayed records that are not committed yet. The first request for a modern group therefore
//! appends a barrier, and such requests wait until it is committed. The barrier also keeps a partition that accepts no
//! writes from being reloaded for every request, because a failed barrier has changed nothing. Timers wait for it
//! too, and all timeouts start again when it is committed, because members could not renew their sessions until then.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;

use super::classic::ClassicGroup;
use super::context::{AppendCompletion, GroupContext};
use super::coordinator::{GroupCoordinator, new_context, unknown_group};
use super::limits::BARRIER_RETRY_BACKOFF;
use super::membership::{Group, Membership, MembershipVariant, by_protocol};
use super::metadata::GroupType;
use super::modern::ModernGroup;
use super::modern::heartbeat::{ClientIdentity, JOIN_EPOCH};
use super::modern::protocol::GroupPolicy;
use super::modern::records::ModernRecord;
use super::modern::update::{GroupUpdate, Rejection};
use super::records::GroupRecord;
use super::request::{Effects, GroupCommand, GroupRequest, GroupRequestBody, GroupResponse};
use super::{consumer, share, streams};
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
    pub(super) ticket: Ticket,
    pub(super) response: GroupResponse,
    /// The response if the append fails, which makes the client look for the coordinator and repeat its request.
    pub(super) failure: GroupResponse,
}

/// The action to take when an append of a modern group finishes.
#[derive(Clone, Debug)]
pub(crate) enum ModernCompletion {
    /// Sends the responses and starts the commands that depend on the records.
    Change(Vec<HeldResponse>, Vec<GroupCommand>),
    /// Handles the requests that have waited for the barrier.
    Barrier(Vec<(Ticket, GroupRequest)>),
}

impl ModernCompletion {
    pub(crate) fn fail(self, error: ErrorCode) -> Effects {
        match self {
            Self::Change(held, _) => {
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

impl GroupCoordinator {
    /// Returns whether [`Self::handle_modern_request`] must handle the request.
    pub(crate) fn is_modern_request(&self, body: &GroupRequestBody) -> bool {
        let membership = body.group_id().and_then(|id| self.groups.get(id)).map(|group| &group.membership);
        let is_modern_group = membership.and_then(Membership::group_type).is_some();
        match body {
            // An invalid session timeout is rejected for all types of group in the same place.
            GroupRequestBody::Join { request, .. } => {
                is_modern_group && self.config.allows_session_timeout(request.session_timeout_ms)
            }
            GroupRequestBody::Sync(_) | GroupRequestBody::Heartbeat(_) | GroupRequestBody::Leave { .. } => {
                is_modern_group
            }
            GroupRequestBody::Delete { .. } => matches!(
                membership,
                Some(Membership::Share(group))
                    if share::Share::has_stored_state(&group.state) || group.state.has_pending_change()
            ),
            other => other.group_type().is_some(),
        }
    }

    pub(crate) fn handle_modern_request(&mut self, ticket: Ticket, request: GroupRequest, clock: Clock) -> Effects {
        let group_id = request.body.group_id().expect("a request for a modern group has a group ID").to_owned();
        let group_type = match self.route(&group_id, &request.body) {
            Ok(group_type) => group_type,
            Err(response) => return Effects::respond(ticket, *response),
        };
        if self.barrier != Barrier::Committed && !request.body.is_description() {
            return self.request_barrier(group_id, vec![(ticket, request)], clock);
        }
        let group = self.groups.entry(group_id.clone()).or_insert_with(|| Group::new(clock.wall_ms));
        if group.membership.is_empty()
            && matches!(&request.body, GroupRequestBody::Join { request, .. } if request.member_id.is_empty())
        {
            return self.join_as_classic_group(&group_id, ticket, request, clock);
        }
        let GroupRequest { client_id, client_host, principal, member_uuid, body, .. } = request;
        self.with_group(&group_id, member_uuid, clock, |Group { membership, .. }, context| {
            let failure = body.error_response(ErrorCode::NotCoordinator);
            let client = ClientIdentity { client_id, client_host };
            let mut update = GroupUpdate::new(group_type, context);
            update.principal = principal;
            let result = match group_type {
                GroupType::Consumer => consumer::handle(membership, body, client, &mut update, context).map(Some),
                GroupType::Share => share::handle(membership, ticket, body, client, &mut update, context),
                GroupType::Streams => streams::handle(membership, body, client, &mut update, context).map(Some),
            };
            let response = result.unwrap_or_else(|rejection| Some(failure.clone().with_rejection(rejection)));
            finish(membership, update, response.map(|response| HeldResponse { ticket, response, failure }), context);
        })
    }

    /// Returns the type of group that handles a request, or the response if the group cannot take it.
    fn route(&self, group_id: &str, body: &GroupRequestBody) -> Result<GroupType, Box<GroupResponse>> {
        let group = self.groups.get(group_id);
        if let Some(wanted) = body.group_type() {
            let reject = |rejection| Box::new(body.rejection_response(rejection));
            return self.check_type(group_id, wanted, body).map(|()| wanted).map_err(reject);
        }
        let membership = &group.expect("other requests come here only for a modern group").membership;
        let group_type = membership.group_type().expect("other requests come here only for a modern group");
        let response = match (group_type, body) {
            (GroupType::Consumer, _) | (_, GroupRequestBody::Delete { .. }) => return Ok(group_type),
            (GroupType::Streams, GroupRequestBody::Join { request, .. }) if membership.is_empty() => {
                if request.member_id.is_empty() {
                    return Ok(group_type);
                }
                body.error_response(ErrorCode::UnknownMemberId)
            }
            (_, GroupRequestBody::Join { .. }) => body.error_response(ErrorCode::InconsistentGroupProtocol),
            _ => unknown_group(body),
        };
        Err(Box::new(response))
    }

    /// Checks that the group has the type that a request needs, or that the request may give it that type.
    fn check_type(&self, group_id: &str, wanted: GroupType, body: &GroupRequestBody) -> Result<(), Rejection> {
        if let GroupRequestBody::ConsumerHeartbeat(request) = body {
            consumer::check_assignor(request, &self.topics.source().consumer_config())?;
        }
        let may_create =
            body.member_epoch() == Some(JOIN_EPOCH) || matches!(body, GroupRequestBody::AlterShareOffsets(_));
        let name = wanted.name();
        let Some(group) = self.groups.get(group_id) else {
            if may_create {
                return if self.has_memory_for_new_group(group_id) { Ok(()) } else { Err(Rejection::out_of_memory()) };
            }
            let is_member = body.member_epoch().is_some_and(|epoch| epoch > JOIN_EPOCH);
            let noun =
                if is_member { format!("{}{} group", name[..1].to_uppercase(), &name[1..]) } else { "Group".into() };
            return Err(Rejection::new(ErrorCode::GroupIdNotFound, format!("{noun} {group_id} not found.")));
        };
        let is_replaceable = match wanted {
            GroupType::Consumer => group.classic().is_some(),
            GroupType::Share => group.is_unused(),
            GroupType::Streams => group.classic().is_some_and(|classic| classic.members.is_empty()),
        };
        if group.membership.group_type() == Some(wanted) || (may_create && is_replaceable) {
            return Ok(());
        }
        Err(Rejection::new(ErrorCode::GroupIdNotFound, format!("Group {group_id} is not a {name} group.")))
    }

    /// Requests the barrier instead of running a modern group's timer, and schedules the timer again.
    pub(crate) fn postpone_timer(&mut self, group_id: String, clock: Clock) -> Effects {
        self.schedule_timer(&group_id, clock.now + BARRIER_RETRY_BACKOFF);
        self.request_barrier(group_id, Vec::new(), clock)
    }

    /// Appends the barrier unless it is in flight, and makes `requests` wait for it.
    fn request_barrier(&mut self, group_id: String, requests: Vec<(Ticket, GroupRequest)>, clock: Clock) -> Effects {
        if let Barrier::Appended(number) = self.barrier
            && let Some(AppendCompletion::Modern(ModernCompletion::Barrier(waiting))) = self.pending.get_mut(number)
        {
            waiting.extend(requests);
            return Effects::default();
        }
        let record = GroupRecord::Consumer { group_id: group_id.clone(), record: ModernRecord::Barrier };
        let mut context = new_context(&self.config, &self.topics, &mut self.pending, group_id, Uuid::ZERO, clock);
        let completion = AppendCompletion::Modern(ModernCompletion::Barrier(requests));
        self.barrier = Barrier::Appended(context.append(vec![record], completion));
        context.effects
    }

    /// Replaces an empty consumer group or streams group with a classic group, which then handles the `JoinGroup`
    /// request.
    fn join_as_classic_group(
        &mut self,
        group_id: &str,
        ticket: Ticket,
        request: GroupRequest,
        clock: Clock,
    ) -> Effects {
        let mut effects = self.with_group(group_id, Uuid::ZERO, clock, |group, context| {
            let completion = AppendCompletion::Modern(ModernCompletion::Change(Vec::new(), Vec::new()));
            context.append(group.membership.tombstones(group_id), completion);
            group.membership = Membership::Classic(ClassicGroup::new(clock.wall_ms));
        });
        effects.extend(self.handle(ticket, request, clock));
        effects
    }

    pub(crate) fn complete_modern_append(
        &mut self,
        completion: ModernCompletion,
        result: Result<(), ErrorCode>,
        clock: Clock,
    ) -> Effects {
        let mut effects = Effects::default();
        match (completion, result) {
            (completion, Err(error)) => return completion.fail(error),
            (ModernCompletion::Change(held, commands), Ok(())) => {
                effects.commands = commands;
                effects.responses.extend(held.into_iter().map(|held| (held.ticket, held.response)));
            }
            (ModernCompletion::Barrier(requests), Ok(())) => {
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
            by_protocol!(&mut group.membership, _ => continue, group => {
                let session_timeout = self.topics.source().group_config(group.group_type(), group_id).session_timeout;
                group.members.values_mut().for_each(|member| member.restart_timeouts(clock.now, session_timeout));
            });
            deadlines.extend(group.membership.next_deadline().map(|deadline| (group_id.clone(), deadline)));
        }
        deadlines.into_iter().for_each(|(group_id, deadline)| self.schedule_timer(&group_id, deadline));
    }
}

/// Removes the members of a modern group that have timed out.
pub(super) fn on_timer(membership: &mut Membership, context: &mut GroupContext<'_>) {
    let Some(group_type) = membership.group_type() else { return };
    let mut update = GroupUpdate::new(group_type, context);
    by_protocol!(&mut *membership, _ => {}, group => group.remove_expired_members(&mut update));
    finish(membership, update, None, context);
}

/// Runs an operation on a group of type `P`. A classic group without members becomes one if that changes anything.
pub(super) fn with_group_or_new<P: MembershipVariant, T>(
    membership: &mut Membership,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
    operation: impl FnOnce(&mut ModernGroup<P>, &mut GroupUpdate<'_>) -> Result<T, Rejection>,
) -> Result<T, Rejection> {
    let Membership::Classic(classic) = membership else { return operation(P::expect(membership), update) };
    let mut group = ModernGroup::new(0);
    let result = operation(&mut group, update)?;
    if !update.records.is_empty() {
        end_classic_group(classic, update, context);
        *membership = P::wrap(group);
    }
    Ok(result)
}

/// Ends a classic group that another type of group replaces in the same append.
pub(super) fn end_classic_group(
    classic: &mut ClassicGroup,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) {
    classic.fail_requests(ErrorCode::RebalanceInProgress, context);
    context.pending.discard_assignment(&update.group_id);
    if !classic.is_unused() {
        update.records.insert(0, GroupRecord::Group { group_id: update.group_id.clone(), state: None });
    }
}

/// Downgrades the group if that is due, and appends the update's records. The response and the commands wait until the
/// group's latest records are committed.
pub(super) fn finish(
    membership: &mut Membership,
    mut update: GroupUpdate<'_>,
    mut held: Option<HeldResponse>,
    context: &mut GroupContext<'_>,
) {
    let mut last_append = by_protocol!(&*membership, _ => None, group => group.last_append);
    if let Membership::Consumer(group) = membership
        && update.may_downgrade
        && let Some(classic) = consumer::migration::downgrade(group, &mut update, context.config.group_size_max)
    {
        if let Some(HeldResponse { response: GroupResponse::Join(response), .. }) = &mut held {
            response.protocol_name.clone_from(&classic.protocol);
        }
        *membership = Membership::Classic(classic);
    }
    if !update.records.is_empty() {
        let completion = AppendCompletion::Modern(ModernCompletion::Change(Vec::new(), Vec::new()));
        last_append = Some(context.append(update.records, completion));
    }
    by_protocol!(membership, _ => {}, group => group.last_append = last_append);
    if let Some(AppendCompletion::Modern(ModernCompletion::Change(responses, commands))) =
        last_append.and_then(|number| context.pending.get_mut(number))
    {
        responses.extend(held);
        commands.extend(update.commands);
    } else {
        context.effects.responses.extend(held.map(|held| (held.ticket, held.response)));
        context.effects.commands.extend(update.commands);
    }
}
