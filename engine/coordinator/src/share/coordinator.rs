//! The share coordinator for one partition of `__share_group_state`.
//!
//! A share-partition changes in memory at once, and every response that depends on it waits until its latest snapshot
//! is committed. After a failed append, the next request writes the snapshot again. No reload is needed, because each
//! record has the whole state, and a request that has failed may take effect anyway.
//!
//! The host must put the coordinator into service only when all replayed records are committed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, ProducerId, TopicIdPartition};

use super::records::SnapshotRecord;
use super::state::{RANGE_BYTES, SharePartitionKey, ShareSnapshot, ShareState};
use crate::memory::{StateBudget, StateCharge};
use crate::state_machine::{append_error, exceeds_step};
use crate::{Append, AppendKind, AppendNumber, Clock, RecordError, StateMachine, Step, Ticket};

/// The estimated memory for a share-partition without deliveries, apart from its group ID.
const ENTRY_BYTES: usize = 256;

type Effects = crate::Effects<ShareCoordinator>;

/// Returns whether a partition exists in the metadata of the coordinator's own shard.
pub type PartitionCheck = Arc<dyn Fn(&TopicIdPartition) -> bool + Send + Sync>;

#[derive(Clone, PartialEq, Debug)]
pub struct StateRequest {
    pub key: SharePartitionKey,
    pub operation: StateOperation,
}

#[derive(Clone, PartialEq, Debug)]
pub enum StateOperation {
    /// Creates the state, or replaces that of an earlier state epoch. A repetition changes nothing, because a leader
    /// may have made progress since.
    Initialize {
        state_epoch: i32,
        start_offset: Option<Offset>,
    },
    /// Returns the state to a leader, and fences all earlier ones.
    Read {
        leader_epoch: LeaderEpoch,
    },
    /// Merges what a leader has in memory into the state.
    Write {
        state_epoch: i32,
        leader_epoch: LeaderEpoch,
        state: ShareState,
    },
    Delete,
    /// Returns the state at once, although it may not be committed yet.
    Describe,
}

/// The snapshot for a `Read`, or for a `Describe` of a share-partition that has one.
type StateResponse = Result<Option<ShareSnapshot>, ErrorCode>;

#[derive(Debug, Default)]
struct Entry {
    /// `None` until the tombstone is committed.
    snapshot: Option<ShareSnapshot>,
    /// The append of this snapshot, unless it is committed. If it is no longer pending, it has failed.
    uncommitted: Option<AppendNumber>,
}

fn entry_bytes(key: &SharePartitionKey, snapshot: Option<&ShareSnapshot>) -> usize {
    snapshot.map_or(0, |snapshot| ENTRY_BYTES + key.group_id.len() + snapshot.state.deliveries.len() * RANGE_BYTES)
}

/// The share-partitions of an append, and the responses that wait for it.
#[derive(Debug)]
struct PendingAppend {
    keys: Vec<SharePartitionKey>,
    responses: Vec<(Ticket, Option<ShareSnapshot>)>,
}

pub struct ShareCoordinator {
    entries: BTreeMap<SharePartitionKey, Entry>,
    pending: BTreeMap<AppendNumber, PendingAppend>,
    last_append: u64,
    exists: Option<PartitionCheck>,
    budget: StateBudget,
    charge: StateCharge,
}

impl ShareCoordinator {
    pub fn new(budget: StateBudget) -> Self {
        let charge = budget.empty_charge();
        Self { entries: BTreeMap::new(), pending: BTreeMap::new(), last_append: 0, exists: None, budget, charge }
    }

    /// Sets the view of the cluster, which every call after the replay needs. It may be removed between calls.
    pub fn set_metadata(&mut self, exists: Option<PartitionCheck>) {
        self.exists = exists;
    }

    pub fn snapshots(&self) -> impl Iterator<Item = (&SharePartitionKey, &ShareSnapshot)> {
        self.entries.iter().filter_map(|(key, entry)| Some((key, entry.snapshot.as_ref()?)))
    }

    /// Returns a number that grows whenever a snapshot changes.
    pub fn last_change(&self) -> u64 {
        self.last_append
    }

    /// Deletes the state of deleted topics, and repeats the deletions that have failed.
    ///
    /// A partition that does not exist must have been deleted: it existed in the metadata of the coordinator that
    /// initialized its state, and this coordinator was elected no earlier.
    pub fn delete_orphans(&mut self, clock: Clock) -> Effects {
        let is_orphan = |(key, entry): &(&SharePartitionKey, &Entry)| match entry.snapshot {
            Some(_) => !self.exists(&key.partition),
            None => entry.uncommitted.is_some_and(|number| !self.pending.contains_key(&number)),
        };
        let orphans: Vec<_> = self.entries.iter().filter(is_orphan).map(|(key, _)| (key.clone(), None)).collect();
        let appends = if orphans.is_empty() { Vec::new() } else { vec![self.append(orphans, clock)] };
        Effects { appends, ..Effects::default() }
    }

    fn exists(&self, partition: &TopicIdPartition) -> bool {
        self.exists.as_ref().expect("the host sets the metadata before each call")(partition)
    }

    fn snapshot(&self, key: &SharePartitionKey) -> Option<&ShareSnapshot> {
        self.entries.get(key)?.snapshot.as_ref()
    }

    fn set_snapshot(&mut self, key: SharePartitionKey, entry: Entry) {
        let bytes = entry_bytes(&key, entry.snapshot.as_ref());
        self.charge.resize(self.charge.bytes() + bytes - entry_bytes(&key, self.snapshot(&key)));
        if entry.snapshot.is_none() && entry.uncommitted.is_none() {
            self.entries.remove(&key);
        } else {
            self.entries.insert(key, entry);
        }
    }

    /// Changes snapshots in memory, and returns the append that stores them.
    fn append(
        &mut self,
        changes: Vec<(SharePartitionKey, Option<ShareSnapshot>)>,
        clock: Clock,
    ) -> Append<SnapshotRecord> {
        self.last_append += 1;
        let number = AppendNumber(self.last_append);
        let keys = changes.iter().map(|(key, _)| key.clone()).collect();
        self.pending.insert(number, PendingAppend { keys, responses: Vec::new() });
        let mut records = Vec::new();
        for (key, snapshot) in changes {
            self.set_snapshot(key.clone(), Entry { snapshot: snapshot.clone(), uncommitted: Some(number) });
            records.push(SnapshotRecord { key, snapshot, written_ms: clock.wall_ms });
        }
        Append { number, kind: AppendKind::Plain, records }
    }

    /// Returns the snapshot that results from a request, if the request is valid and there is memory for it.
    fn apply(&self, StateRequest { key, operation }: &StateRequest) -> StateResponse {
        if !self.exists(&key.partition) {
            return Err(ErrorCode::UnknownTopicOrPartition);
        }
        let known = self.snapshot(key);
        let next = apply_operation(known, operation)?;
        // A write is never rejected, because only further deliveries can make the state smaller again. The leader,
        // which has the same ranges in memory, limits their growth.
        let fits = known.is_some() || self.budget.admits_new(entry_bytes(key, next.as_ref()));
        if fits { Ok(next) } else { Err(ErrorCode::CoordinatorNotAvailable) }
    }
}

fn apply_operation(known: Option<&ShareSnapshot>, operation: &StateOperation) -> StateResponse {
    let for_leader = |leader_epoch: LeaderEpoch| match known {
        None => Err(ErrorCode::InvalidRequest),
        Some(known) if known.leader_epoch > Some(leader_epoch) => Err(ErrorCode::FencedLeaderEpoch),
        Some(known) => Ok(ShareSnapshot { leader_epoch: Some(leader_epoch), ..known.clone() }),
    };
    match *operation {
        StateOperation::Initialize { state_epoch, start_offset } => match known {
            Some(known) if known.state_epoch > state_epoch => Err(ErrorCode::FencedStateEpoch),
            Some(known) if known.state_epoch == state_epoch => Ok(Some(known.clone())),
            _ => {
                let state = ShareState::starting_at(start_offset);
                Ok(Some(ShareSnapshot { state_epoch, leader_epoch: None, state }))
            }
        },
        StateOperation::Read { leader_epoch } => for_leader(leader_epoch).map(Some),
        StateOperation::Write { state_epoch, leader_epoch, ref state } => {
            let mut next = for_leader(leader_epoch)?;
            // A deleted group with the same ID may have had any state epoch, but its leader has not read this state.
            if next.state_epoch != state_epoch || known.is_some_and(|known| known.leader_epoch.is_none()) {
                return Err(ErrorCode::FencedStateEpoch);
            }
            next.state.merge(state);
            Ok(Some(next))
        }
        StateOperation::Delete => Ok(None),
        StateOperation::Describe => Ok(known.cloned()),
    }
}

impl StateMachine for ShareCoordinator {
    type Request = StateRequest;
    type Response = StateResponse;
    type Record = SnapshotRecord;
    type Command = std::convert::Infallible;

    fn error_response(_: &StateRequest, error: ErrorCode) -> StateResponse {
        Err(error)
    }

    fn is_expensive(&self, step: Step<'_, StateRequest>) -> bool {
        match step {
            Step::Request(StateRequest { key, operation }) => {
                let written =
                    if let StateOperation::Write { state, .. } = operation { state.deliveries.len() } else { 0 };
                exceeds_step([entry_bytes(key, self.snapshot(key)), written * RANGE_BYTES])
            }
            Step::AppendFinished(number) => {
                exceeds_step(self.pending.get(&number).map(|it| it.keys.len() * ENTRY_BYTES))
            }
            Step::Timer(_) => false,
            Step::Scan => exceeds_step([self.charge.bytes()]),
        }
    }

    fn replay(&mut self, key: &Bytes, value: Option<&Bytes>, _: Option<ProducerId>) -> Result<(), RecordError> {
        let SnapshotRecord { key, snapshot, .. } = SnapshotRecord::decode(key, value)?;
        self.set_snapshot(key, Entry { snapshot, uncommitted: None });
        Ok(())
    }

    fn finish_loading(&mut self, clock: Clock) -> Effects {
        self.delete_orphans(clock)
    }

    fn handle(&mut self, ticket: Ticket, request: StateRequest, clock: Clock) -> Effects {
        let next = match self.apply(&request) {
            Ok(next) if request.operation != StateOperation::Describe => next,
            result => return Effects::respond(ticket, result),
        };
        let response = if matches!(request.operation, StateOperation::Read { .. }) { next.clone() } else { None };
        let mut effects = Effects::default();
        let mut uncommitted = self.entries.get(&request.key).and_then(|entry| entry.uncommitted);
        let has_failed = uncommitted.is_some_and(|number| !self.pending.contains_key(&number));
        if has_failed || next.as_ref() != self.snapshot(&request.key) {
            let append = self.append(vec![(request.key, next)], clock);
            uncommitted = Some(append.number);
            effects.appends.push(append);
        }
        match uncommitted.and_then(|number| self.pending.get_mut(&number)) {
            Some(pending) => pending.responses.push((ticket, response)),
            None => effects.responses.push((ticket, Ok(response))),
        }
        effects
    }

    fn append_finished(&mut self, number: AppendNumber, result: Result<(), ErrorCode>, _: Clock) -> Effects {
        let PendingAppend { keys, responses } = self.pending.remove(&number).expect("each append finishes once");
        for key in keys.into_iter().filter(|_| result.is_ok()) {
            let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.uncommitted == Some(number)) else {
                continue;
            };
            entry.uncommitted = None;
            if entry.snapshot.is_none() {
                self.entries.remove(&key);
            }
        }
        let result = result.map_err(append_error);
        let responses = responses.into_iter().map(|(ticket, response)| (ticket, result.map(|()| response)));
        Effects { responses: responses.collect(), ..Effects::default() }
    }

    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    fn on_timer(&mut self, _: Clock) -> Effects {
        Effects::default()
    }

    fn resign(self) -> Effects {
        let waiting = self.pending.into_values().flat_map(|pending| pending.responses);
        let responses = waiting.map(|(ticket, _)| (ticket, Err(ErrorCode::NotCoordinator))).collect();
        Effects { responses, ..Effects::default() }
    }
}

impl fmt::Debug for ShareCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShareCoordinator").field("entries", &self.entries).finish_non_exhaustive()
    }
}
