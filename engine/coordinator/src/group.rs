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

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::join_group::JoinGroupResponse;
use sakia_protocol::messages::sync_group::SyncGroupResponse;

use super::limits::NOBODY_CAME_PAUSE;
use super::member::{Member, WaitingJoin};
use super::offsets::Offsets;
use super::records::{GroupRecord, GroupState, MemberState};
use super::request::{GroupAnswer, Ticket, join_refused};
use super::turn::{Then, Turn};

/// The states of a classic group, named as in Kafka.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// The group has no members, but may have committed offsets.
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

    /// Returns Kafka's name for the state.
    #[must_use]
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
pub(super) struct Round {
    pub(super) deadline: Duration,
    /// Set for the first rebalance of an empty group, which waits for `group.initial.rebalance.delay.ms` and extends
    /// the wait while new members arrive.
    pub(super) first: Option<FirstRound>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FirstRound {
    /// The time by which the delay can still be extended.
    pub(super) left: Duration,
    pub(super) member_came: bool,
}

/// A classic consumer group.
#[derive(Clone, Debug)]
pub struct Group {
    pub(super) state: State,
    pub(super) generation: i32,
    pub(super) protocol_type: Option<String>,
    pub(super) protocol: Option<String>,
    pub(super) leader: Option<String>,
    pub(super) members: BTreeMap<String, Member>,
    pub(super) static_members: BTreeMap<String, String>,
    /// The member IDs that were issued but have not joined yet, each with its expiry time.
    pub(super) promised: BTreeMap<String, Duration>,
    pub(super) order: u64,
    pub(super) round: Option<Round>,
    /// The time by which every member must have sent `SyncGroup`.
    pub(super) sync_deadline: Option<Duration>,
    /// Whether this generation's assignment is being written to the log.
    pub(super) is_storing: bool,
    pub(super) state_since_ms: i64,
    pub(super) offsets: Offsets,
    /// The time of the timer that the coordinator has scheduled for this group.
    pub(super) alarm: Option<Duration>,
}

impl Group {
    pub(super) fn new(wall_ms: i64) -> Self {
        Self {
            state: State::Empty,
            generation: 0,
            protocol_type: None,
            protocol: None,
            leader: None,
            members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            promised: BTreeMap::new(),
            order: 0,
            round: None,
            sync_deadline: None,
            is_storing: false,
            state_since_ms: wall_ms,
            offsets: Offsets::default(),
            alarm: None,
        }
    }

    /// Returns the group's state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns the group's generation ID.
    #[must_use]
    pub fn generation(&self) -> i32 {
        self.generation
    }

    /// Returns the number of members.
    #[must_use]
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// Returns whether the group has no members, pending members, offsets or past generations, and can be removed.
    pub(super) fn is_vacant(&self) -> bool {
        self.state == State::Empty && self.generation == 0 && self.promised.is_empty() && self.offsets.is_empty()
    }

    pub(super) fn set_state(&mut self, state: State, turn: &Turn<'_>) {
        self.state = state;
        self.state_since_ms = turn.clock.wall_ms;
    }

    /// Returns the earliest time at which [`Self::on_timer`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let members = self.members.values().filter_map(|member| member.deadline);
        let promised = self.promised.values().copied();
        let rounds = self.round.map(|round| round.deadline).into_iter().chain(self.sync_deadline);
        members.chain(promised).chain(rounds).min()
    }

    /// Returns the longest rebalance timeout of any member.
    pub(super) fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default()
    }

    /// Checks that the member exists and, if it is static, that it currently owns its instance ID (KIP-345).
    pub(super) fn check_member(&self, member_id: &str, instance_id: Option<&str>) -> Result<(), ErrorCode> {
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
    pub(super) fn prepare(&mut self, turn: &mut Turn<'_>) {
        if self.state != State::PreparingRebalance {
            self.answer_syncs(ErrorCode::RebalanceInProgress, turn);
            self.is_storing = false;
            self.sync_deadline = None;
            self.round = Some(self.new_round(turn));
            self.set_state(State::PreparingRebalance, turn);
        }
        self.complete_if_all_joined(turn);
    }

    fn new_round(&self, turn: &Turn<'_>) -> Round {
        let longest = self.rebalance_timeout();
        if self.state != State::Empty {
            return Round { deadline: turn.now() + longest, first: None };
        }
        let delay = turn.settings.initial_rebalance_delay.min(longest);
        let first = FirstRound { left: longest.saturating_sub(delay), member_came: false };
        let first = (!delay.is_zero()).then_some(first);
        Round { deadline: turn.now() + if first.is_some() { delay } else { longest }, first }
    }

    /// Completes the join phase if all members have rejoined and there are no pending members or initial delay.
    pub(super) fn complete_if_all_joined(&mut self, turn: &mut Turn<'_>) {
        let waits_anyway = self.round.is_some_and(|round| round.first.is_some()) && !self.members.is_empty();
        let all_joined = self.members.values().all(|member| member.waiting_join.is_some());
        if self.state == State::PreparingRebalance && !waits_anyway && all_joined && self.promised.is_empty() {
            self.complete_round(turn);
        }
    }

    /// Handles the join phase's timeout by extending the initial delay or completing the phase.
    pub(super) fn on_round_deadline(&mut self, turn: &mut Turn<'_>) {
        let Some(round) = self.round.as_mut() else { return };
        if let Some(first) = round.first.filter(|first| first.member_came && !first.left.is_zero()) {
            let delay = turn.settings.initial_rebalance_delay.min(first.left);
            round.deadline = turn.now() + delay;
            round.first = Some(FirstRound { left: first.left - delay, member_came: false });
            return;
        }
        self.complete_round(turn);
    }

    fn complete_round(&mut self, turn: &mut Turn<'_>) {
        // Dynamic members that did not rejoin are removed. Static members stay until their session expires.
        let gone = |member: &Member| member.waiting_join.is_none() && member.instance_id.is_none();
        self.members.retain(|_, member| !gone(member));
        if self.members.is_empty() {
            self.become_empty(turn);
            return;
        }
        if !self.elect_leader() {
            // Only static members remain and none has rejoined. Wait again, with a minimum delay to avoid a busy loop.
            let pause = self.rebalance_timeout().max(NOBODY_CAME_PAUSE);
            self.round = Some(Round { deadline: turn.now() + pause, first: None });
            return;
        }
        self.round = None;
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.select_protocol();
        self.set_state(State::CompletingRebalance, turn);
        self.sync_deadline = Some(turn.now() + self.rebalance_timeout());
        self.answer_joins(turn);
    }

    fn become_empty(&mut self, turn: &mut Turn<'_>) {
        self.round = None;
        self.sync_deadline = None;
        self.leader = None;
        self.protocol = None;
        self.static_members.clear();
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.set_state(State::Empty, turn);
        let record = self.record(&turn.group_id, None);
        turn.append(vec![record], Then::Nothing);
    }

    /// Keeps the leader if it has rejoined, and otherwise elects the oldest member that has.
    ///
    /// Returns `false` if no member has rejoined.
    fn elect_leader(&mut self) -> bool {
        let joined = |id: &String| self.members.get(id).is_some_and(|member| member.waiting_join.is_some());
        if self.leader.as_ref().is_some_and(joined) {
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
    pub(super) fn select_protocol(&self) -> Option<String> {
        let is_common = |name: &&String| self.members.values().all(|member| member.speaks(name));
        let of_one = self.members.values().next()?.protocols.iter().map(|known| &known.name);
        let common: BTreeSet<&String> = of_one.filter(is_common).collect();
        let vote = |member: &Member| {
            let mut names = member.protocols.iter().map(|known| &known.name);
            names.find(|name| common.contains(name)).cloned()
        };
        let mut votes: BTreeMap<String, usize> = BTreeMap::new();
        for choice in self.members.values().filter_map(vote) {
            *votes.entry(choice).or_default() += 1;
        }
        let leader = self.leader.as_ref().and_then(|id| self.members.get(id));
        let rank = |name: &String| {
            leader
                .and_then(|member| member.protocols.iter().position(|known| known.name == *name))
                .unwrap_or(usize::MAX)
        };
        let winner = votes.iter().min_by_key(|(name, votes)| (std::cmp::Reverse(**votes), rank(name)));
        winner.map(|(name, _)| name.clone())
    }

    fn answer_joins(&mut self, turn: &mut Turn<'_>) {
        let ids: Vec<String> = self.members.keys().cloned().collect();
        for id in ids {
            let member = self.members.get_mut(&id).expect("the ID came from the member map");
            member.synced = false;
            member.touch(turn.now());
            if let Some(waiting) = member.waiting_join.take() {
                let answer = self.joined(&id, waiting.version);
                turn.answer(waiting.ticket, GroupAnswer::Join(answer));
            }
        }
    }

    /// Builds the `JoinGroup` response for a member of the current generation. Only the leader gets the member list.
    pub(super) fn joined(&self, member_id: &str, version: i16) -> JoinGroupResponse {
        let protocol = self.protocol.clone().unwrap_or_default();
        let leads = self.leader.as_deref() == Some(member_id);
        let members = self.members.iter().filter(|_| leads).map(|(id, member)| member.for_leader(id, &protocol));
        JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: self.protocol_type.clone().filter(|_| version >= 7),
            leader: self.leader.clone().unwrap_or_default(),
            member_id: member_id.to_owned(),
            members: members.collect(),
            protocol_name: Some(protocol),
            ..Default::default()
        }
    }

    /// Fails all pending `SyncGroup` requests with `error`.
    pub(super) fn answer_syncs(&mut self, error: ErrorCode, turn: &mut Turn<'_>) {
        for member in self.members.values_mut() {
            if let Some(ticket) = member.waiting_sync.take() {
                member.touch(turn.now());
                turn.answer(ticket, sync_refused(error));
            }
        }
    }

    /// Removes a member and fails its pending requests with `reason`. The caller must then call
    /// [`Self::after_removal`].
    pub(super) fn remove_member(&mut self, member_id: &str, reason: ErrorCode, turn: &mut Turn<'_>) {
        let Some(member) = self.members.remove(member_id) else { return };
        release_waiting(member_id, (member.waiting_join, member.waiting_sync), reason, turn);
        if let Some(instance) = &member.instance_id {
            self.static_members.remove(instance);
        }
        if self.leader.as_deref() == Some(member_id) {
            self.leader = self.members.iter().min_by_key(|(_, member)| member.order).map(|(id, _)| id.clone());
        }
    }

    /// Starts a rebalance after members were removed, or completes the join phase if they were the last ones missing.
    pub(super) fn after_removal(&mut self, turn: &mut Turn<'_>) {
        match self.state {
            State::Stable | State::CompletingRebalance => self.prepare(turn),
            State::PreparingRebalance => self.complete_if_all_joined(turn),
            State::Empty => {}
        }
    }

    /// Builds the group's metadata record. If `assignments` is given, it replaces the members' current assignments.
    pub(super) fn record(&self, group_id: &str, assignments: Option<&BTreeMap<String, Bytes>>) -> GroupRecord {
        let protocol = self.protocol.clone().unwrap_or_default();
        let members = self.members.iter().map(|(id, member)| MemberState {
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
            state: Some(GroupState {
                protocol_type: self.protocol_type.clone().unwrap_or_default(),
                generation: self.generation,
                protocol: self.protocol.clone(),
                leader: self.leader.clone(),
                state_since_ms: Some(self.state_since_ms),
                members: members.collect(),
            }),
        }
    }
}

/// Builds a `SyncGroup` error response.
pub(super) fn sync_refused(error: ErrorCode) -> GroupAnswer {
    GroupAnswer::Sync(SyncGroupResponse { error_code: error.code(), ..Default::default() })
}

/// Fails a member's pending `JoinGroup` and `SyncGroup` requests with `reason`.
pub(super) fn release_waiting(
    member_id: &str,
    (join, sync): (Option<WaitingJoin>, Option<Ticket>),
    reason: ErrorCode,
    turn: &mut Turn<'_>,
) {
    if let Some(join) = join {
        turn.answer(join.ticket, GroupAnswer::Join(join_refused(join.version, member_id.to_owned(), reason)));
    }
    if let Some(ticket) = sync {
        turn.answer(ticket, sync_refused(reason));
    }
}
