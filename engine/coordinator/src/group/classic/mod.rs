//! The state machine of one classic consumer group. This module performs no I/O.
//!
//! ```text
//!            join               all joined, or timed out            assignment stored
//!   Empty ─────────► PreparingRebalance ─────────► CompletingRebalance ─────────► Stable
//!     ▲                  │     ▲                          │ member joined, left     │
//!     └── no members ────┘     └──────────────────────────┴─── or timed out ────────┘
//! ```
//!
//! A group with no members, offsets or past generations is removed, and is reported as `Dead`.
//!
//! # Invariants
//! - Each completed join phase increments the generation, and requests for another generation are rejected.
//! - Each entry of `static_members` refers to an existing member that has that instance ID.

mod heartbeat;
pub(super) mod join;
pub(super) mod member;
mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_groups::{DescribedGroup, DescribedGroupMember};
use sakia_protocol::messages::join_group::{JoinGroupRequestProtocol, JoinGroupResponse};
use sakia_protocol::messages::sync_group::SyncGroupResponse;

use self::member::Member;
use super::consumer::CONSUMER;
use crate::group::context::{AppendCompletion, GroupContext};
use crate::group::limits::EMPTY_JOIN_BACKOFF;
use crate::group::membership::{CommitApi, Committer, OffsetExpiry};
use crate::group::records::{GroupMetadata, GroupRecord, MemberMetadata};
use crate::group::request::{GroupResponse, join_error_response};
use crate::memory::names_bytes;

/// The estimated memory for the maps of a group that has members.
const MEMBER_MAPS_BYTES: usize = 2560;

/// The states of a classic group, named as in Kafka.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum State {
    /// The group has no members, but may have committed offsets.
    #[default]
    Empty,
    /// The group is waiting for all members to join.
    PreparingRebalance,
    /// The group is waiting for the leader's assignment.
    CompletingRebalance,
    /// Every member has an assignment.
    Stable,
}

impl State {
    /// All states, in the order in which a group passes through them.
    pub const ALL: [Self; 4] = [Self::Empty, Self::PreparingRebalance, Self::CompletingRebalance, Self::Stable];

    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Stable => "Stable",
        }
    }
}

/// The state name that is reported for a group that does not exist.
pub const DEAD: &str = "Dead";

/// The join phase of a rebalance, in which the group waits for its members to rejoin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JoinPhase {
    pub(crate) deadline: Duration,
    /// Set for the first rebalance of an empty group, which waits for `group.initial.rebalance.delay.ms` and extends
    /// the wait while new members arrive.
    pub(crate) initial_delay: Option<InitialDelay>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct InitialDelay {
    /// The time by which the delay can still be extended.
    pub(crate) remaining: Duration,
    pub(crate) has_new_member: bool,
}

#[derive(Clone, Debug, Default)]
pub struct ClassicGroup {
    pub(crate) state: State,
    pub(crate) generation: i32,
    pub(crate) protocol_type: Option<String>,
    pub(crate) protocol: Option<String>,
    pub(crate) leader: Option<String>,
    pub(crate) members: BTreeMap<String, Member>,
    pub(crate) static_members: BTreeMap<String, String>,
    /// The member IDs that were issued but have not joined yet, each with its expiry time.
    pub(crate) pending_members: BTreeMap<String, Duration>,
    pub(crate) last_member_order: u64,
    pub(crate) join_phase: Option<JoinPhase>,
    /// The time by which every member must have sent `SyncGroup`.
    pub(crate) sync_deadline: Option<Duration>,
    /// Whether this generation's assignment is being written to the log.
    pub(crate) is_storing: bool,
    /// The size of the latest assignment. It stays charged while members leave and rebalances fail, so that an
    /// assignment of the same size fits even if the budget is full.
    pub(crate) assignment_bytes: usize,
    pub(crate) state_since_ms: i64,
}

impl ClassicGroup {
    pub(crate) fn new(wall_ms: i64) -> Self {
        Self { state_since_ms: wall_ms, ..Self::default() }
    }

    /// Restores a group from its record. The group is stable if it has members, and empty otherwise.
    pub(crate) fn restore(persisted: GroupMetadata) -> Self {
        let mut group = Self::new(persisted.state_since_ms.unwrap_or(0));
        group.generation = persisted.generation;
        group.protocol_type = Some(persisted.protocol_type).filter(|protocol_type| !protocol_type.is_empty());
        group.leader =
            persisted.leader.filter(|leader| persisted.members.iter().any(|member| member.member_id == *leader));
        group.state = if persisted.members.is_empty() { State::Empty } else { State::Stable };
        for member in persisted.members {
            group.last_member_order += 1;
            group.assignment_bytes += member.assignment.len();
            if let Some(instance) = &member.instance_id {
                group.static_members.insert(instance.clone(), member.member_id.clone());
            }
            let protocols = persisted
                .protocol
                .iter()
                .map(|name| JoinGroupRequestProtocol { name: name.clone(), metadata: member.subscription.clone() });
            let restored_member = Member {
                order: group.last_member_order,
                instance_id: member.instance_id,
                client_id: member.client_id,
                client_host: member.client_host,
                rebalance_timeout: member.rebalance_timeout,
                session_timeout: member.session_timeout,
                protocols: protocols.collect(),
                assignment: member.assignment,
                deadline: None,
                waiting_join: None,
                waiting_sync: None,
                synced: true,
            };
            group.members.insert(member.member_id, restored_member);
        }
        group.protocol = persisted.protocol;
        group
    }

    /// Starts serving a restored group. Every member gets a full session timeout. Members without a leader were
    /// converted from a consumer group in the middle of a rebalance, so they must rejoin.
    pub(crate) fn resume(&mut self, now: Duration) {
        self.members.values_mut().for_each(|member| member.touch(now));
        if self.leader.is_none() && !self.members.is_empty() {
            self.state = State::PreparingRebalance;
            self.join_phase = Some(JoinPhase { deadline: now + self.rebalance_timeout(), initial_delay: None });
        }
    }

    /// Fails every pending `JoinGroup` and `SyncGroup` request with `error`, before the group is discarded.
    pub(crate) fn fail_requests(&mut self, error: ErrorCode, context: &mut GroupContext<'_>) {
        for (member_id, member) in &mut self.members {
            fail_waiting_requests(member_id, member, error, context);
        }
    }

    pub fn state(&self) -> State {
        self.state
    }

    pub fn generation(&self) -> i32 {
        self.generation
    }

    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// Estimates the memory for the members.
    pub(crate) fn bytes(&self) -> usize {
        let members = self.members.iter().map(|(id, member)| id.len() + member.join_bytes());
        let maps = if self.members.is_empty() { 0 } else { MEMBER_MAPS_BYTES };
        let names = self.pending_members.keys().chain(&self.protocol_type).chain(&self.protocol);
        maps + members.sum::<usize>() + self.assignment_bytes + names_bytes(names)
    }

    /// Returns whether the group has no members, pending members or past generations.
    pub(crate) fn is_unused(&self) -> bool {
        self.state == State::Empty && self.generation == 0 && self.pending_members.is_empty()
    }

    pub(crate) fn set_state(&mut self, state: State, context: &GroupContext<'_>) {
        self.state = state;
        self.state_since_ms = context.clock.wall_ms;
    }

    /// Returns the earliest time at which [`Self::on_timer`] must be called.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let members = self.members.values().filter_map(|member| member.deadline);
        let pending_members = self.pending_members.values().copied();
        let phase_deadlines =
            self.join_phase.map(|join_phase| join_phase.deadline).into_iter().chain(self.sync_deadline);
        members.chain(pending_members).chain(phase_deadlines).min()
    }

    /// Returns the longest rebalance timeout of any member.
    pub(crate) fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default()
    }

    /// Checks that the member exists and, if it is static, that it currently owns its instance ID (KIP-345).
    pub(crate) fn check_member(&self, member_id: &str, instance_id: Option<&str>) -> Result<(), ErrorCode> {
        if let Some(instance) = instance_id {
            match self.static_members.get(instance) {
                None => return Err(ErrorCode::UnknownMemberId),
                Some(current) if current != member_id => return Err(ErrorCode::FencedInstanceId),
                Some(_) => {}
            }
        }
        if self.members.contains_key(member_id) { Ok(()) } else { Err(ErrorCode::UnknownMemberId) }
    }

    /// Starts a rebalance unless one is already in its join phase. All members must rejoin.
    pub(crate) fn prepare_rebalance(&mut self, context: &mut GroupContext<'_>) {
        if self.state == State::CompletingRebalance {
            // This generation ends without an assignment.
            self.members.values_mut().for_each(|member| member.assignment = Bytes::new());
        }
        if self.state != State::PreparingRebalance {
            self.fail_syncs(ErrorCode::RebalanceInProgress, context);
            self.is_storing = false;
            self.sync_deadline = None;
            self.join_phase = Some(self.new_join_phase(context));
            self.set_state(State::PreparingRebalance, context);
        }
        self.complete_if_all_joined(context);
    }

    fn new_join_phase(&self, context: &GroupContext<'_>) -> JoinPhase {
        let longest = self.rebalance_timeout();
        let delay = context.config.initial_rebalance_delay.min(longest);
        if self.state != State::Empty || delay.is_zero() {
            return JoinPhase { deadline: context.now() + longest, initial_delay: None };
        }
        let initial_delay = InitialDelay { remaining: longest - delay, has_new_member: false };
        JoinPhase { deadline: context.now() + delay, initial_delay: Some(initial_delay) }
    }

    /// Completes the join phase if all members have rejoined and there are no pending members or initial delay.
    pub(crate) fn complete_if_all_joined(&mut self, context: &mut GroupContext<'_>) {
        let is_in_initial_delay =
            self.join_phase.is_some_and(|join_phase| join_phase.initial_delay.is_some()) && !self.members.is_empty();
        let all_joined = self.members.values().all(|member| member.waiting_join.is_some());
        if self.state == State::PreparingRebalance
            && !is_in_initial_delay
            && all_joined
            && self.pending_members.is_empty()
        {
            self.complete_join_phase(context);
        }
    }

    /// Handles the join phase's timeout by extending the initial delay or completing the phase.
    pub(crate) fn on_join_timeout(&mut self, context: &mut GroupContext<'_>) {
        let Some(join_phase) = self.join_phase.as_mut() else { return };
        if let Some(InitialDelay { remaining, has_new_member: true }) = join_phase.initial_delay
            && !remaining.is_zero()
        {
            let delay = context.config.initial_rebalance_delay.min(remaining);
            join_phase.deadline = context.now() + delay;
            join_phase.initial_delay = Some(InitialDelay { remaining: remaining - delay, has_new_member: false });
            return;
        }
        self.complete_join_phase(context);
    }

    fn complete_join_phase(&mut self, context: &mut GroupContext<'_>) {
        // Dynamic members that did not rejoin are removed. Static members stay until their session expires.
        self.members.retain(|_, member| member.waiting_join.is_some() || member.instance_id.is_some());
        if self.members.is_empty() {
            self.join_phase = None;
            self.sync_deadline = None;
            self.leader = None;
            self.protocol = None;
            // An emptied map keeps its allocation until it is cleared.
            self.members.clear();
            self.static_members.clear();
            self.assignment_bytes = 0;
            self.generation = self.generation.checked_add(1).unwrap_or(1);
            self.set_state(State::Empty, context);
            let record = self.record(&context.group_id, None);
            context.append(vec![record], AppendCompletion::Nothing);
            return;
        }
        if !self.elect_leader() {
            // Only static members remain and none has rejoined. Wait again, with a minimum delay to avoid a busy loop.
            let delay = self.rebalance_timeout().max(EMPTY_JOIN_BACKOFF);
            self.join_phase = Some(JoinPhase { deadline: context.now() + delay, initial_delay: None });
            return;
        }
        self.join_phase = None;
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.select_protocol();
        self.set_state(State::CompletingRebalance, context);
        self.sync_deadline = Some(context.now() + self.rebalance_timeout());
        let ids: Vec<String> = self.members.keys().cloned().collect();
        for id in ids {
            let member = self.members.get_mut(&id).expect("the ID came from the member map");
            member.synced = false;
            member.touch(context.now());
            if let Some(waiting) = member.waiting_join.take() {
                let response = self.join_response(&id, waiting.version);
                context.respond(waiting.ticket, GroupResponse::Join(response));
            }
        }
    }

    /// Keeps the leader if it has rejoined, and otherwise elects the oldest member that has.
    ///
    /// Returns `false` if no member has rejoined.
    fn elect_leader(&mut self) -> bool {
        let has_joined = |id: &String| self.members.get(id).is_some_and(|member| member.waiting_join.is_some());
        if self.leader.as_ref().is_some_and(has_joined) {
            return true;
        }
        let waiting = self.members.iter().filter(|(_, member)| member.waiting_join.is_some());
        self.leader = waiting.min_by_key(|(_, member)| member.order).map(|(id, _)| id.clone());
        self.leader.is_some()
    }

    /// Selects the group's protocol by vote.
    ///
    /// Each member votes for its most preferred protocol among those that all members support. The leader's preference
    /// breaks ties.
    pub(crate) fn select_protocol(&self) -> Option<String> {
        let is_common = |name: &&String| self.members.values().all(|member| member.supports(name));
        let candidates = self.members.values().next()?.protocols.iter().map(|supported| &supported.name);
        let common: BTreeSet<&String> = candidates.filter(is_common).collect();
        let vote = |member: &Member| {
            let mut names = member.protocols.iter().map(|supported| &supported.name);
            names.find(|name| common.contains(name)).cloned()
        };
        let mut votes: BTreeMap<String, usize> = BTreeMap::new();
        for choice in self.members.values().filter_map(vote) {
            *votes.entry(choice).or_default() += 1;
        }
        let leader = self.leader.as_ref().and_then(|id| self.members.get(id));
        let preferences = leader.map_or(&[][..], |leader| &leader.protocols);
        let rank = |name: &String| preferences.iter().position(|it| it.name == *name).unwrap_or(usize::MAX);
        let winner = votes.iter().min_by_key(|(name, votes)| (std::cmp::Reverse(**votes), rank(name)));
        winner.map(|(name, _)| name.clone())
    }

    /// Builds the `JoinGroup` response for a member of the current generation. Only the leader gets the member list.
    pub(crate) fn join_response(&self, member_id: &str, version: i16) -> JoinGroupResponse {
        let protocol = self.protocol.clone().unwrap_or_default();
        let is_leader = self.leader.as_deref() == Some(member_id);
        let members = if is_leader {
            self.members.iter().map(|(id, member)| member.to_join_response_member(id, &protocol)).collect()
        } else {
            Vec::new()
        };
        JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: if version >= 7 { self.protocol_type.clone() } else { None },
            leader: self.leader.clone().unwrap_or_default(),
            member_id: member_id.to_owned(),
            members,
            protocol_name: Some(protocol).filter(|name| version < 7 || !name.is_empty()),
            ..Default::default()
        }
    }

    pub(crate) fn fail_syncs(&mut self, error: ErrorCode, context: &mut GroupContext<'_>) {
        for member in self.members.values_mut() {
            if let Some(ticket) = member.waiting_sync.take() {
                member.touch(context.now());
                context.respond(ticket, sync_error_response(error));
            }
        }
    }

    /// Removes a member and fails its pending requests. The caller must then call [`Self::after_removal`].
    pub(crate) fn remove_member(&mut self, member_id: &str, context: &mut GroupContext<'_>) {
        let Some(mut member) = self.members.remove(member_id) else { return };
        fail_waiting_requests(member_id, &mut member, ErrorCode::UnknownMemberId, context);
        if let Some(instance) = &member.instance_id {
            self.static_members.remove(instance);
        }
    }

    /// Starts a rebalance after members were removed, or completes the join phase if they were the last ones missing.
    pub(crate) fn after_removal(&mut self, context: &mut GroupContext<'_>) {
        if self.leader.as_ref().is_some_and(|leader| !self.members.contains_key(leader)) {
            self.leader = self.members.iter().min_by_key(|(_, member)| member.order).map(|(id, _)| id.clone());
        }
        match self.state {
            State::Stable | State::CompletingRebalance => self.prepare_rebalance(context),
            State::PreparingRebalance => self.complete_if_all_joined(context),
            State::Empty => {}
        }
    }

    /// Builds the group's metadata record. If `assignments` is given, it replaces the members' current assignments.
    pub(crate) fn record(&self, group_id: &str, assignments: Option<&BTreeMap<String, Bytes>>) -> GroupRecord {
        let protocol = self.protocol.clone().unwrap_or_default();
        let members = self.members.iter().map(|(id, member)| MemberMetadata {
            member_id: id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            rebalance_timeout: member.rebalance_timeout,
            session_timeout: member.session_timeout,
            subscription: member.metadata(&protocol),
            assignment: match assignments {
                Some(assignments) => assignments.get(id).cloned().unwrap_or_default(),
                None => member.assignment.clone(),
            },
        });
        GroupRecord::Group {
            group_id: group_id.to_owned(),
            state: Some(GroupMetadata {
                protocol_type: self.protocol_type.clone().unwrap_or_default(),
                generation: self.generation,
                protocol: self.protocol.clone(),
                leader: self.leader.clone(),
                state_since_ms: Some(self.state_since_ms),
                members: members.collect(),
            }),
        }
    }

    /// Checks that the sender may commit: either it is a current member, or the group is empty and it sent no
    /// generation. A valid `OffsetCommit` renews the member's session.
    pub(crate) fn validate_commit(&mut self, committer: &Committer<'_>, now: Duration) -> Result<(), ErrorCode> {
        let Committer { member_id, instance_id, generation, api } = *committer;
        let is_transactional = api == CommitApi::TxnOffsetCommit;
        if generation < 0 && self.state == State::Empty {
            return Ok(());
        }
        if generation < 0 && member_id.is_empty() && instance_id.is_none() {
            // Before version 3, `TxnOffsetCommit` cannot identify the member.
            return if is_transactional { Ok(()) } else { Err(ErrorCode::UnknownMemberId) };
        }
        self.check_member(member_id, instance_id)?;
        if generation != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        // As in Kafka, a transactional commit is accepted in any state and does not renew the session.
        if is_transactional {
            return Ok(());
        }
        // This generation has no assignment yet, so the offsets must belong to the previous one.
        if self.state == State::CompletingRebalance {
            return Err(ErrorCode::RebalanceInProgress);
        }
        self.touch(member_id, now);
        Ok(())
    }

    /// Returns whether the group has members of another protocol type, such as Kafka Connect workers.
    pub(crate) fn has_non_consumer_members(&self) -> bool {
        self.state != State::Empty && self.protocol_type.as_deref() != Some(CONSUMER)
    }

    /// Returns the topics that the members subscribe to, or `None` if any subscription cannot be decoded.
    pub(crate) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        if self.state == State::Empty {
            return Some(BTreeSet::new());
        }
        if self.has_non_consumer_members() {
            return None;
        }
        let protocol = self.protocol.as_ref()?;
        let topics: Option<Vec<Vec<String>>> = self.members.values().map(|member| member.topics(protocol)).collect();
        Some(topics?.into_iter().flatten().collect())
    }

    pub(crate) fn offset_expiry(&self) -> OffsetExpiry {
        match self.state {
            State::Empty if self.protocol_type.is_none() => OffsetExpiry::SinceCommit { subscribed: BTreeSet::new() },
            State::Empty => OffsetExpiry::SinceEmpty { empty_since_ms: self.state_since_ms },
            State::Stable => self
                .subscribed_topics()
                .map_or(OffsetExpiry::Never, |subscribed| OffsetExpiry::SinceCommit { subscribed }),
            State::PreparingRebalance | State::CompletingRebalance => OffsetExpiry::Never,
        }
    }

    /// As in Kafka, a rebalancing group has no protocol or metadata, and its members have their previous assignments.
    pub(crate) fn describe(&self, group_id: &str) -> DescribedGroup {
        let protocol = if self.state == State::Stable { self.protocol.as_ref() } else { None };
        let members = self.members.iter().map(|(id, member)| DescribedGroupMember {
            member_id: id.clone(),
            group_instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            member_metadata: protocol.map(|protocol| member.metadata(protocol)).unwrap_or_default(),
            member_assignment: member.assignment.clone(),
        });
        DescribedGroup {
            group_id: group_id.to_owned(),
            group_state: self.state.name().to_owned(),
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            protocol_data: protocol.cloned().unwrap_or_default(),
            members: members.collect(),
            ..Default::default()
        }
    }
}

pub(crate) fn sync_error_response(error: ErrorCode) -> GroupResponse {
    GroupResponse::Sync(SyncGroupResponse { error_code: error.code(), ..Default::default() })
}

/// Fails a member's pending `JoinGroup` and `SyncGroup` requests with `reason`.
pub(crate) fn fail_waiting_requests(
    member_id: &str,
    member: &mut Member,
    reason: ErrorCode,
    context: &mut GroupContext<'_>,
) {
    if let Some(join) = member.waiting_join.take() {
        let member_id = if reason == ErrorCode::UnknownMemberId { "" } else { member_id };
        let response = join_error_response(join.version, member_id.to_owned(), reason);
        context.respond(join.ticket, GroupResponse::Join(response));
    }
    if let Some(ticket) = member.waiting_sync.take() {
        context.respond(ticket, sync_error_response(reason));
    }
}
