//! Hands out the records of the partitions that one broker leads to the members of one share group.
//!
//! A [`ShareGroupLeader`] has the group's sessions, its waiting requests and its share-partitions. It lives on one
//! shard, whichever shards own the partitions and the connections, so neither a move of a partition nor one of a
//! connection affects a lock.
//!
//! Fetches do not read for themselves. The leader reads for all of them in *rounds*, one at a time, and deals the
//! records out in the order in which the fetches arrived. No two members therefore race for the same records, an append
//! wakes only those that get something, and a busy group needs fewer reads than fetches.
//!
//! This module performs no I/O. The host reports events, and then calls [`ShareGroupLeader::poll`] for what to do.
//!
//! # Invariants
//! - A response has only records that are locked for its member.
//! - An acknowledgement is confirmed only after the share coordinator has stored it.
//! - Each request gets exactly one response.

mod acknowledgement;
mod cursor;
mod messages;
mod partition;
mod requests;
mod session;
mod slot;
mod slots;

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};

use self::partition::{Acquirer, Holder};
use self::requests::{PendingRequest, PendingRequests, WaitingFetch};
use self::session::{CLOSE_EPOCH, OPEN_EPOCH, Sessions};
use self::slot::{LoadedPartition, SLOT_BYTES};
use self::slots::{ExpectedRead, Slots};
use super::state::RANGE_BYTES;
use crate::Ticket;
use crate::memory::{StateBudget, StateCharge};

pub use acknowledgement::{AcknowledgeType, Acknowledgement, parse_acknowledgements};
pub use cursor::BatchCursor;
pub use messages::{
    FetchParams, ForeignPartitions, LeaderCommand, LoadId, LoadedState, LogReadRequest, LogReadResult,
    PartitionResponse, ShareRequest, ShareResponse,
};
pub use partition::{AcquiredRange, AcquiredRecords, DeadLetters, DeliveryConfig, FetchBudget};

/// The number of partitions that a fetch may list although it cannot read them here. A client could invent any number.
const UNREADABLE_PARTITIONS_MAX: usize = 1024;

/// Returns the leader epoch of a partition that this broker leads and that the sender of a request may read, or else
/// the error for that partition.
pub type Resolve<'a> = &'a dyn Fn(&TopicIdPartition) -> Result<LeaderEpoch, ErrorCode>;

/// The reads that are in progress.
#[derive(Debug)]
struct Round {
    reads: Vec<LogReadRequest>,
    /// The last fetch that the reads were planned for. Even a fetch that must not wait takes part in one round.
    last_fetch: Ticket,
    config: DeliveryConfig,
}

#[derive(Debug)]
pub struct ShareGroupLeader {
    config: DeliveryConfig,
    sessions: Sessions,
    requests: PendingRequests,
    slots: Slots,
    round: Option<Round>,
    last_load: u64,
    commands: Vec<LeaderCommand>,
    /// The number of commands whose results the host has not reported yet.
    unfinished: usize,
    budget: StateBudget,
    charge: StateCharge,
}

impl ShareGroupLeader {
    pub fn new(config: DeliveryConfig, budget: StateBudget) -> Self {
        Self {
            config,
            sessions: Sessions::default(),
            requests: PendingRequests::default(),
            slots: Slots::default(),
            round: None,
            last_load: 0,
            commands: Vec::new(),
            unfinished: 0,
            charge: budget.empty_charge(),
            budget,
        }
    }

    /// Applies a changed config. Existing locks keep their deadlines.
    pub fn set_config(&mut self, config: DeliveryConfig) {
        self.config = config;
        self.slots.change_all();
    }

    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    pub fn has_session(&self, member_id: &str) -> bool {
        self.sessions.get(member_id).is_some()
    }

    /// Returns whether a request would add a session, rather than use or replace one.
    pub fn would_open_session(&self, request: &ShareRequest) -> bool {
        request.session_epoch == OPEN_EPOCH && !self.has_session(&request.member_id)
    }

    /// Returns whether the leader has no state and waits for no result, so that the host can drop it.
    pub fn is_unused(&self) -> bool {
        self.sessions.len() == 0 && self.slots.is_empty() && self.requests.is_empty() && self.unfinished == 0
    }

    /// Handles a request. Tickets must ascend.
    pub fn handle(
        &mut self,
        ticket: Ticket,
        request: ShareRequest,
        resolve: Resolve<'_>,
        now: Duration,
    ) -> ForeignPartitions {
        let mut foreign = ForeignPartitions::default();
        if let Err(error) = self.admit(&request, resolve) {
            self.commands.push(LeaderCommand::Respond(ticket, Err(error)));
            return foreign;
        }
        let (session, change) = self.sessions.advance(&request);
        let holder = session.holder;
        let fetch = request.fetch.filter(|_| request.session_epoch != CLOSE_EPOCH);
        let mut partitions = Vec::new();
        if let Some(fetch) = &fetch {
            session.turns += usize::from(fetch.budget.records > 0);
            partitions = session.rotated_partitions();
            // A member waits for one fetch at a time. It has given up an earlier one.
            session.fetch.replace(ticket).into_iter().for_each(|earlier| self.requests.end_fetch(earlier));
        }
        change.added.into_iter().for_each(|partition| self.add_reader(partition));
        change.removed.into_iter().for_each(|partition| self.slots.change(partition).sessions -= 1);

        let mut pending = PendingRequest::new(holder, request.connection_id);
        for (partition, acknowledgements) in request.acknowledgements {
            let result = match (resolve(&partition), acknowledgements) {
                (Ok(epoch), Ok(parsed)) => self.acknowledge(ticket, holder, (partition, epoch), &parsed, now),
                (Err(error @ ErrorCode::NotLeaderOrFollower), Ok(parsed)) => {
                    foreign.acknowledgements.insert(partition, parsed);
                    Err(error)
                }
                (Ok(_) | Err(ErrorCode::NotLeaderOrFollower), Err(error)) | (Err(error), _) => Err(error),
            };
            pending.unstored += usize::from(result == Ok(true));
            pending.partition(partition).acknowledge_error = result.err();
        }
        if let Some(FetchParams { budget, min_bytes, max_wait, .. }) = fetch {
            partitions.retain(|partition| {
                let error = resolve(partition).map(|epoch| self.load(*partition, epoch)).err();
                if error.is_some() || request.session_epoch == OPEN_EPOCH {
                    pending.partition(*partition).fetch_error = error;
                }
                if error == Some(ErrorCode::NotLeaderOrFollower) {
                    foreign.fetched.push(*partition);
                }
                error.is_none()
            });
            foreign.has_local_fetch = !partitions.is_empty();
            let acquirer = Acquirer { holder, budget, acquired_bytes: 0 };
            pending.fetch = Some(WaitingFetch { acquirer, partitions, min_bytes, deadline: now + max_wait });
        }
        self.requests.insert(ticket, pending);
        if request.session_epoch == CLOSE_EPOCH {
            self.close_session(&request.member_id);
        }
        foreign
    }

    /// Replaces the limits of a fetch that has just been handled.
    pub fn limit_fetch(&mut self, ticket: Ticket, limits: &FetchParams, now: Duration) {
        self.requests.change_fetch(ticket, |fetch| {
            fetch.acquirer.budget = limits.budget;
            fetch.min_bytes = limits.min_bytes;
            fetch.deadline = now + limits.max_wait;
        });
    }

    /// Makes a fetch return the records that it can get without waiting for further ones.
    pub fn end_wait(&mut self, ticket: Ticket, now: Duration) {
        self.requests.change_fetch(ticket, |fetch| fetch.deadline = fetch.deadline.min(now));
    }

    fn admit(&self, request: &ShareRequest, resolve: Resolve<'_>) -> Result<(), ErrorCode> {
        let (gained, session_bytes) = self.sessions.check(request)?;
        if gained.is_empty() && session_bytes == 0 {
            return Ok(());
        }
        let kept = self.sessions.get(&request.member_id).filter(|_| request.session_epoch != OPEN_EPOCH);
        let is_unknown = |partition: &&TopicIdPartition| {
            resolve(partition).is_err_and(|error| error != ErrorCode::NotLeaderOrFollower)
        };
        let listed = kept.into_iter().flat_map(|session| &session.partitions).chain(&gained);
        if listed.filter(is_unknown).count() > UNREADABLE_PARTITIONS_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        let new_slots = gained.iter().filter(|partition| self.slots.get(partition).is_none()).count();
        let bytes = session_bytes + new_slots * SLOT_BYTES;
        let fits = match self.charge.bytes() {
            0 => self.budget.admits_new(bytes),
            group_bytes => self.budget.admits_growth(group_bytes, bytes),
        };
        if fits { Ok(()) } else { Err(ErrorCode::ShareSessionLimitReached) }
    }

    fn add_reader(&mut self, partition: TopicIdPartition) {
        let slot = self.slots.change(partition);
        slot.sessions += 1;
        // The group may have been empty and had its offsets reset, which only a write reveals.
        if let Some(loaded) = &mut slot.loaded {
            loaded.verify();
        }
    }

    /// Applies the acknowledgements of one partition. Returns whether the request must wait until they are stored.
    fn acknowledge(
        &mut self,
        ticket: Ticket,
        holder: Holder,
        (partition, leader_epoch): (TopicIdPartition, LeaderEpoch),
        acknowledgements: &[Acknowledgement],
        now: Duration,
    ) -> Result<bool, ErrorCode> {
        let slot = self.slots.get(&partition).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let id = slot.load.filter(|id| id.leader_epoch == leader_epoch);
        let loaded = id.and_then(|id| self.slots.change_loaded(id)).ok_or(ErrorCode::InvalidRecordState)?;
        if self.requests.has_unsent(holder, &partition, acknowledgements) {
            return Err(ErrorCode::InvalidRecordState);
        }
        loaded.records.acknowledge(holder, acknowledgements, &self.config, now)?;
        Ok(loaded.wait_until_stored(ticket))
    }

    /// Starts to load a partition of a session unless it has been loaded in this leader epoch. Another broker may have
    /// led it since any earlier one.
    fn load(&mut self, partition: TopicIdPartition, leader_epoch: LeaderEpoch) {
        match self.slots.get(&partition).and_then(|slot| slot.load) {
            Some(id) if id.leader_epoch == leader_epoch => return,
            Some(_) => self.unload(partition, ErrorCode::NotLeaderOrFollower),
            None => {}
        }
        self.last_load += 1;
        let id = LoadId { partition, leader_epoch, number: self.last_load };
        self.slots.change(partition).load = Some(id);
        self.commands.push(LeaderCommand::Load(id));
    }

    /// Forgets a share-partition with its locks, and fails the requests that wait for it.
    fn unload(&mut self, partition: TopicIdPartition, error: ErrorCode) {
        let slot = self.slots.change(partition);
        slot.load = None;
        for ticket in slot.loaded.take().map(|mut loaded| loaded.take_acknowledgers()).unwrap_or_default() {
            self.requests.finish_acknowledgement(ticket, partition, Some(error));
        }
        self.requests.discard_records(&partition);
        self.requests.fail_partition(partition, error);
    }

    /// Ends a session and releases its member's records, including those of partitions that it has forgotten.
    fn close_session(&mut self, member_id: &str) {
        let Some(session) = self.sessions.remove(member_id) else { return };
        self.requests.end_session(session.holder);
        session.partitions.into_iter().for_each(|partition| self.slots.change(partition).sessions -= 1);
        self.slots.release(session.holder, &self.config);
    }

    pub fn on_connection_closed(&mut self, connection_id: u64) {
        self.requests.end_connection(connection_id);
        self.sessions.members_of_connection(connection_id).iter().for_each(|member_id| self.close_session(member_id));
    }

    /// Notes that a log has changed since it was last read.
    pub fn on_log_changed(&mut self, partition: TopicIdPartition) {
        self.slots.on_log_changed(partition);
    }

    pub fn finish_load(&mut self, id: LoadId, result: Result<LoadedState, ErrorCode>) {
        self.unfinished -= 1;
        if self.slots.get(&id.partition).is_none_or(|slot| slot.load != Some(id)) {
            return;
        }
        match result {
            Ok(state) => self.slots.change(id.partition).loaded = Some(LoadedPartition::new(id, &state, &self.config)),
            Err(error) => self.unload(id.partition, client_error(error)),
        }
    }

    pub fn finish_write(&mut self, id: LoadId, result: Result<(), ErrorCode>) {
        self.unfinished -= 1;
        let Some(loaded) = self.slots.change_loaded(id) else { return };
        let error = result.err().map(client_error);
        for ticket in loaded.finish_write(result.is_ok()) {
            self.requests.finish_acknowledgement(ticket, id.partition, error);
        }
        // Any other error means that the state in memory is outdated, and can never be stored.
        if let Some(error) = error.filter(|error| *error != ErrorCode::CoordinatorNotAvailable) {
            self.unload(id.partition, error);
        }
    }

    /// Completes a [`LeaderCommand::WriteDeadLetters`], which the host retries for as long as it can succeed. `letters`
    /// is `None` if the host has stopped because another broker leads the partition.
    pub fn finish_dead_letters(&mut self, id: LoadId, letters: Option<&[DeadLetters]>) {
        self.unfinished -= 1;
        let Some(loaded) = self.slots.change_loaded(id) else { return };
        loaded.finish_dead_letters();
        match letters {
            Some(letters) => loaded.records.archive(letters),
            None => self.unload(id.partition, ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Completes a [`LeaderCommand::Read`], with one result for each read, in the same order.
    pub fn finish_reads(&mut self, results: Vec<Result<LogReadResult, ErrorCode>>, now: Duration) {
        self.unfinished -= 1;
        let Round { reads, last_fetch, config } = self.round.take().expect("the host reports each round once");
        assert_eq!(reads.len(), results.len(), "each read must have a result");
        let mut cursors = BTreeMap::new();
        for (LogReadRequest { id, from, .. }, result) in reads.into_iter().zip(results) {
            let Some(loaded) = self.slots.change_loaded(id) else { continue };
            let LogReadResult { batches, log_start_offset, readable_end } = match result {
                Ok(read) => read,
                Err(error) => {
                    loaded.has_log_changed = true;
                    self.requests.fail_partition(id.partition, error);
                    continue;
                }
            };
            loaded.records.follow_log_start(log_start_offset);
            // A read that has returned nothing is repeated only after a change of the log.
            let is_stuck = batches.is_empty() && from >= log_start_offset;
            loaded.readable_end = if is_stuck { from } else { readable_end };
            if !batches.is_empty() {
                self.slots.start_timer(id.partition, now + config.lock_duration);
            }
            cursors.insert(id.partition, batches);
        }
        self.requests.distribute(cursors, &mut self.slots, &config, now);
        self.requests.expire_fetches(last_fetch, now);
    }

    /// Returns the time at which [`Self::poll`] must be called even if nothing else has happened.
    pub fn next_deadline(&self) -> Option<Duration> {
        let fetches = self.requests.fetches().filter(|_| self.round.is_none()).map(|(_, fetch)| fetch.deadline);
        fetches.chain(self.slots.next_timer()).min()
    }

    /// Returns what the host must do after the events that it has reported. Events that share a poll share their reads
    /// and writes.
    pub fn poll(&mut self, now: Duration) -> Vec<LeaderCommand> {
        self.slots.expire_locks(&self.config, now);
        self.slots.update_changed(&mut self.commands);
        self.charge.resize(self.sessions.bytes() + self.slots.bytes());
        if self.round.is_none() {
            self.round = self.plan_round();
            match &self.round {
                Some(round) => self.commands.push(LeaderCommand::Read(round.reads.clone())),
                None => self.requests.expire_fetches(Ticket(u64::MAX), now),
            }
        }
        self.unfinished += self.commands.iter().filter(|it| !matches!(it, LeaderCommand::Respond(..))).count();
        self.requests.respond(&mut self.commands, now);
        std::mem::take(&mut self.commands)
    }

    /// Chooses as few partitions as can be expected to satisfy the waiting fetches.
    fn plan_round(&mut self) -> Option<Round> {
        let (_, first) = self.requests.fetches().next()?;
        let mut config = self.config;
        let wanted = first.acquirer.budget.records.min(config.max_locks);
        if !self.budget.admits_growth(self.charge.bytes(), wanted * RANGE_BYTES) {
            // Each partition then has one batch in flight at a time, so the group goes on without growing.
            config.max_locks = 1;
        }
        let mut expected = self.slots.expected_reads(&config);
        let mut reads: BTreeMap<TopicIdPartition, LogReadRequest> = BTreeMap::new();
        for (_, fetch) in self.requests.fetches() {
            if expected.is_empty() {
                break;
            }
            let mut missing = fetch.acquirer.budget.records;
            for partition in &fetch.partitions {
                let Some(ExpectedRead { id, from, records }) = expected.get_mut(partition).filter(|_| missing > 0)
                else {
                    continue;
                };
                let read = reads.entry(*partition).or_insert(LogReadRequest { id: *id, from: *from, records: 0 });
                // The log may have more than is known, so the read asks for all that the fetch wants.
                read.records = read.records.saturating_add(missing);
                let taken = missing.min(*records);
                missing -= taken;
                *records -= taken;
                if *records == 0 {
                    expected.remove(partition);
                }
            }
        }
        for partition in reads.keys() {
            self.slots.loaded(partition).expect("only loaded partitions are read").has_log_changed = false;
        }
        let (last_fetch, _) = self.requests.fetches().last().filter(|_| !reads.is_empty())?;
        Some(Round { reads: reads.into_values().collect(), last_fetch, config })
    }
}

/// Maps an error of the share coordinator to the one that a member receives.
fn client_error(error: ErrorCode) -> ErrorCode {
    match error {
        ErrorCode::FencedLeaderEpoch | ErrorCode::FencedStateEpoch | ErrorCode::NotLeaderOrFollower => {
            ErrorCode::NotLeaderOrFollower
        }
        ErrorCode::UnknownTopicOrPartition => error,
        // The share-partition has no state, because the group has not subscribed to it or has been deleted.
        ErrorCode::InvalidRequest => ErrorCode::UnknownServerError,
        _ => ErrorCode::CoordinatorNotAvailable,
    }
}
