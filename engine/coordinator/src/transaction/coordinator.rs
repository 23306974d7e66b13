//! The transaction coordinator for one partition of `__transaction_state`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::ProducerId;
use sakia_protocol::transaction::TxnMarker;

use super::Effects;
use super::admin::{describe, describe_error};
use super::entry::{PartitionAddition, TransactionContext, TransactionEntry, id_bytes};
use super::metadata::{EndDecision, TransactionMetadata, TransactionState, partition_bytes};
use super::records::TransactionRecord;
use super::request::{TransactionCoordinatorConfig, TransactionRequest, TransactionResponse, WriteMarkers};
use crate::memory::StateCharge;
use crate::state_machine::{append_error, exceeds_step, millis};
use crate::{Append, AppendKind, AppendNumber, Clock, RecordError, StateMachine, Step, Ticket};

/// How long an ID must have been idle to expire early.
pub(super) const EVICTION_IDLE_MIN: Duration = Duration::from_hours(1);

/// The number of IDs that never expire early. A coordinator with so few is not what has filled the memory.
pub(super) const EVICTION_KEPT_IDS: usize = 256;

/// The maximum size of a transactional ID in bytes. A longer ID gets `INVALID_REQUEST`. Generated IDs have fewer than
/// 300 bytes.
pub(super) const ID_BYTES_MAX: usize = 1024;

/// The maximum number of records in one append, when the timers of many IDs fire together.
const APPEND_RECORDS_MAX: usize = 256;

/// The state of all transactional IDs that map to one partition.
#[derive(Debug)]
pub struct TransactionCoordinator {
    config: TransactionCoordinatorConfig,
    coordinator_epoch: i32,
    entries: BTreeMap<String, TransactionEntry>,
    /// The timer of each entry. A timer may fire before the entry's deadline, but never after it.
    timers: BTreeSet<(Duration, String)>,
    /// The transactional IDs in each append that is in flight.
    appends: BTreeMap<AppendNumber, Vec<String>>,
    next_append: AppendNumber,
    open: usize,
    /// The memory of the entries.
    charge: StateCharge,
}

impl TransactionCoordinator {
    /// Creates an empty coordinator. `coordinator_epoch` is the leader epoch of its partition.
    pub fn new(config: TransactionCoordinatorConfig, coordinator_epoch: i32) -> Self {
        Self {
            charge: config.memory.empty_transaction_charge(),
            config,
            coordinator_epoch,
            entries: BTreeMap::new(),
            timers: BTreeSet::new(),
            appends: BTreeMap::new(),
            next_append: AppendNumber(0),
            open: 0,
        }
    }

    /// Returns the number of transactional IDs.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether there are no transactional IDs.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of transactions that are ongoing or prepared.
    pub fn count_open(&self) -> usize {
        self.open
    }

    /// Returns the committed state of a transactional ID.
    pub fn metadata(&self, transactional_id: &str) -> Option<&TransactionMetadata> {
        self.entries.get(transactional_id)?.metadata()
    }

    /// Completes a prepared transaction. The caller reports each [`WriteMarkers`] command once, when it has finished.
    pub fn markers_written(&mut self, transactional_id: &str, marker: TxnMarker, clock: Clock) -> Effects {
        let mut context = self.new_context(clock);
        self.update(transactional_id, &mut context, |entry, context| {
            entry.markers_written(marker, context.coordinator_epoch);
        });
        self.finish(context)
    }

    /// Deletes up to a tenth of the IDs before they expire, starting with those that have been idle the longest.
    ///
    /// The broker calls this while the memory for coordinators is almost full. The effect on a producer is that of
    /// `transactional.id.expiration.ms`.
    pub fn evict_idle_ids(&mut self, clock: Clock) -> Effects {
        let idle = self.entries.iter().filter_map(|(id, entry)| Some((entry.idle_since_ms()?, id)));
        let mut evictable: Vec<_> =
            idle.filter(|(since_ms, _)| millis(clock.wall_ms.saturating_sub(*since_ms)) >= EVICTION_IDLE_MIN).collect();
        evictable.sort_unstable();
        evictable.truncate(self.entries.len().saturating_sub(EVICTION_KEPT_IDS) / 10);
        let mut context = self.new_context(clock);
        for id in evictable.into_iter().map(|(_, id)| id.clone()).collect::<Vec<_>>() {
            self.update(&id, &mut context, |entry, context| entry.start_transition(None, Vec::new(), context));
        }
        self.finish(context)
    }

    /// Checks the parts of a request that do not depend on the state of its ID, and creates the entry of a new ID.
    fn admit(&mut self, id: &str, request: &TransactionRequest) -> Result<(), ErrorCode> {
        if id.is_empty() {
            return Err(ErrorCode::InvalidRequest);
        }
        let exists = self.entries.contains_key(id);
        match request {
            TransactionRequest::InitProducerId { timeout_ms, .. } => {
                let timeout = u64::try_from(*timeout_ms).map(Duration::from_millis);
                if !timeout.is_ok_and(|timeout| !timeout.is_zero() && timeout <= self.config.max_timeout) {
                    return Err(ErrorCode::InvalidTransactionTimeout);
                }
                if !exists {
                    if id.len() > ID_BYTES_MAX {
                        return Err(ErrorCode::InvalidRequest);
                    }
                    if !self.config.memory.admits_new(id_bytes(id)) {
                        return Err(ErrorCode::CoordinatorNotAvailable);
                    }
                    self.charge.resize(self.charge.bytes() + id_bytes(id));
                    self.entries.insert(id.to_owned(), TransactionEntry::new(id.to_owned(), None));
                }
                Ok(())
            }
            TransactionRequest::AddPartitions { partitions, .. } if exists => {
                let entry = &self.entries[id];
                let is_new = |(topic, index): &&(String, i32)| {
                    entry.metadata().is_none_or(|metadata| !metadata.partitions.contains(topic, *index))
                };
                let growth = partitions.iter().filter(is_new).map(|(topic, _)| partition_bytes(topic)).sum();
                let fits = self.config.memory.admits_growth(entry.bytes(), growth);
                if fits { Ok(()) } else { Err(ErrorCode::CoordinatorNotAvailable) }
            }
            _ if exists => Ok(()),
            TransactionRequest::Describe { .. } => Err(ErrorCode::TransactionalIdNotFound),
            _ => Err(ErrorCode::InvalidProducerIdMapping),
        }
    }

    fn new_context(&self, clock: Clock) -> TransactionContext {
        TransactionContext {
            clock,
            coordinator_epoch: self.coordinator_epoch,
            id_expiration: self.config.id_expiration,
            effects: Effects::default(),
            records: Vec::new(),
        }
    }

    /// Runs `operation` on an entry and advances it. Then reschedules its timer, or removes it if it has no state.
    fn update(
        &mut self,
        id: &str,
        context: &mut TransactionContext,
        operation: impl FnOnce(&mut TransactionEntry, &mut TransactionContext),
    ) {
        let Some(entry) = self.entries.get_mut(id) else { return };
        self.open -= usize::from(is_open(entry));
        let other_bytes = self.charge.bytes() - entry.bytes();
        operation(entry, context);
        entry.advance(context);
        self.charge.resize(other_bytes + if entry.is_unused() { 0 } else { entry.bytes() });
        self.open += usize::from(is_open(entry));
        let superseded_timer = if entry.is_unused() {
            self.entries.remove(id).and_then(|entry| entry.timer)
        } else if let Some(deadline) = entry.next_deadline(context)
            && entry.timer.is_none_or(|timer| deadline < timer)
        {
            self.timers.insert((deadline, id.to_owned()));
            entry.timer.replace(deadline)
        } else {
            None
        };
        if let Some(timer) = superseded_timer {
            self.timers.remove(&(timer, id.to_owned()));
        }
    }

    /// Ends a call, and turns the records of its transitions into appends.
    fn finish(&mut self, context: TransactionContext) -> Effects {
        let mut effects = context.effects;
        let mut remaining = context.records.into_iter();
        while remaining.len() > 0 {
            let records: Vec<TransactionRecord> = remaining.by_ref().take(APPEND_RECORDS_MAX).collect();
            let number = self.next_append;
            self.next_append.0 += 1;
            self.appends.insert(number, records.iter().map(|record| record.transactional_id.clone()).collect());
            effects.appends.push(Append { number, kind: AppendKind::Plain, records });
        }
        effects
    }
}

impl StateMachine for TransactionCoordinator {
    type Request = TransactionRequest;
    type Response = TransactionResponse;
    type Record = TransactionRecord;
    type Command = WriteMarkers;

    fn error_response(request: &TransactionRequest, error: ErrorCode) -> TransactionResponse {
        request.error_response(error)
    }

    fn is_expensive(&self, step: Step<'_, TransactionRequest>) -> bool {
        let entry_bytes = |id: &str| self.entries.get(id).map_or(0, TransactionEntry::step_bytes);
        match step {
            Step::Scan | Step::Request(TransactionRequest::List(_)) => exceeds_step([self.charge.bytes()]),
            Step::Request(
                TransactionRequest::AddPartitions { transactional_id, partitions, .. }
                | TransactionRequest::VerifyPartitions { transactional_id, partitions, .. },
            ) => {
                let requested = partitions.iter().map(|(topic, _)| partition_bytes(topic));
                exceeds_step(requested.chain([entry_bytes(transactional_id)]))
            }
            Step::Request(request) => exceeds_step(request.transactional_id().map(entry_bytes)),
            Step::AppendFinished(number) => {
                exceeds_step(self.appends.get(&number).into_iter().flatten().map(|id| entry_bytes(id)))
            }
            Step::Timer(now) => {
                exceeds_step(self.timers.iter().take_while(|(timer, _)| *timer <= now).map(|(_, id)| entry_bytes(id)))
            }
        }
    }

    fn replay(&mut self, key: &Bytes, value: Option<&Bytes>, _: Option<ProducerId>) -> Result<(), RecordError> {
        match TransactionRecord::decode(key, value)? {
            None => {}
            Some(TransactionRecord { transactional_id, metadata: None }) => {
                self.entries.remove(&transactional_id);
            }
            Some(TransactionRecord { transactional_id, metadata }) => {
                self.entries.insert(transactional_id.clone(), TransactionEntry::new(transactional_id, metadata));
            }
        }
        Ok(())
    }

    /// Asks again for the markers of every prepared transaction, because any of them may be missing.
    fn finish_loading(&mut self, clock: Clock) -> Effects {
        self.open = self.entries.values().filter(|entry| is_open(entry)).count();
        self.charge.resize(self.entries.values().map(TransactionEntry::bytes).sum());
        let mut context = self.new_context(clock);
        for id in self.entries.keys().cloned().collect::<Vec<_>>() {
            self.update(&id, &mut context, TransactionEntry::request_markers);
        }
        self.finish(context)
    }

    fn handle(&mut self, ticket: Ticket, request: TransactionRequest, clock: Clock) -> Effects {
        if let TransactionRequest::List(filter) = &request {
            let listed =
                self.entries.iter().filter_map(|(id, entry)| filter.list(id, entry.metadata()?, clock.wall_ms));
            return Effects::respond(ticket, TransactionResponse::List(Ok(listed.collect())));
        }
        let id = request.transactional_id().expect("every request except List has a transactional ID").to_owned();
        if let Err(error) = self.admit(&id, &request) {
            return Effects::respond(ticket, request.error_response(error));
        }
        let mut context = self.new_context(clock);
        self.update(&id, &mut context, |entry, context| dispatch(entry, ticket, request, context));
        self.finish(context)
    }

    fn append_finished(&mut self, number: AppendNumber, result: Result<(), ErrorCode>, clock: Clock) -> Effects {
        let result = result.map_err(append_error);
        let mut context = self.new_context(clock);
        for id in self.appends.remove(&number).unwrap_or_default() {
            self.update(&id, &mut context, |entry, context| entry.finish_transition(result, context));
        }
        self.finish(context)
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|(timer, _)| *timer)
    }

    fn on_timer(&mut self, clock: Clock) -> Effects {
        let mut context = self.new_context(clock);
        while self.next_deadline().is_some_and(|timer| timer <= clock.now)
            && let Some((_, id)) = self.timers.pop_first()
        {
            // The entry does everything that is due, so its next timer is in the future.
            self.update(&id, &mut context, |entry, _| entry.timer = None);
        }
        self.finish(context)
    }

    fn resign(self) -> Effects {
        let failed = self.entries.into_values().flat_map(|entry| entry.fail_requests(ErrorCode::NotCoordinator));
        Effects { responses: failed.collect(), ..Effects::default() }
    }
}

fn is_open(entry: &TransactionEntry) -> bool {
    entry.metadata().is_some_and(|metadata| metadata.state.is_open())
}

fn dispatch(
    entry: &mut TransactionEntry,
    ticket: Ticket,
    request: TransactionRequest,
    context: &mut TransactionContext,
) {
    let Clock { now, wall_ms } = context.clock;
    let (next, response) = match request {
        TransactionRequest::InitProducerId { timeout_ms, expected, unused_producer_id, .. } => {
            match entry.init_producer(expected, timeout_ms, ProducerId::new(unused_producer_id), wall_ms) {
                Err(error) => (None, TransactionResponse::Producer(Err(error))),
                Ok(next) => {
                    // If a transaction had to be aborted first, the producer gets its epoch when it retries.
                    let producer = (next.state == TransactionState::Empty).then_some(next.producer);
                    (Some(next), TransactionResponse::Producer(producer.ok_or(ErrorCode::ConcurrentTransactions)))
                }
            }
        }
        TransactionRequest::EndTxn { producer, result, version, unused_producer_id, .. } => {
            match entry.end_transaction(producer, result, version, unused_producer_id.map(ProducerId::new), wall_ms) {
                Err(error) => (None, TransactionResponse::Producer(Err(error))),
                Ok(EndDecision::AlreadyComplete(producer)) => (None, TransactionResponse::Producer(Ok(producer))),
                Ok(EndDecision::Transition(next)) => {
                    let producer = next.next_producer();
                    (Some(next), TransactionResponse::Producer(Ok(producer)))
                }
            }
        }
        TransactionRequest::AddPartitions { producer, partitions, version, .. } => {
            let addition = PartitionAddition { ticket, producer, partitions, version, arrived: now };
            return entry.add_partitions(addition, context);
        }
        TransactionRequest::VerifyPartitions { producer, partitions, .. } => {
            (None, TransactionResponse::Partitions(entry.verify_partitions(producer, &partitions)))
        }
        TransactionRequest::Describe { transactional_id } => {
            let description = match entry.metadata() {
                Some(metadata) => describe(&transactional_id, metadata),
                None => describe_error(&transactional_id, ErrorCode::TransactionalIdNotFound),
            };
            (None, TransactionResponse::Describe(description))
        }
        TransactionRequest::List(_) => unreachable!("List has no transactional ID"),
    };
    if next.is_some() {
        entry.start_transition(next, vec![(ticket, response)], context);
    } else {
        context.respond(ticket, response);
    }
}
