//! One transactional ID in a coordinator: its committed state, the transition in flight, and the requests that wait.
//!
//! An ID is *busy* while a transition is in flight or its transaction is prepared. Kafka fails every request that would
//! change a busy ID with `CONCURRENT_TRANSACTIONS`. Sakia does the same, except that it parks AddPartitions briefly:
//! a producer starts its next transaction as soon as EndTxn returns, and would only retry after a backoff.

use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::ProducerId;
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, TxnResult};

use super::Effects;
use super::metadata::{EndDecision, TransactionMetadata, TransactionState, partition_bytes};
use super::records::TransactionRecord;
use super::request::{TransactionResponse, WriteMarkers};
use crate::state_machine::millis;
use crate::{Clock, Ticket};

/// The maximum number of parked requests per transactional ID. Further ones get `CONCURRENT_TRANSACTIONS`. Kafka
/// returns that error without parking any.
pub(super) const PARKED_MAX: usize = 64;

/// How long a request stays parked before it gets `CONCURRENT_TRANSACTIONS`. It is short, because the request delays
/// the responses behind it on its connection.
pub(super) const PARK_TIMEOUT: Duration = Duration::from_millis(100);

/// The delay after a failed append before the coordinator aborts or completes a transaction by itself.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The delay after a failed append before an idle ID is deleted. Many IDs can be due at once, and none is urgent.
pub(super) const EXPIRATION_RETRY_BACKOFF: Duration = Duration::from_secs(60);

/// Estimates the memory for an idle ID, whose text is in its entry, the entry's key and its timer.
pub(super) fn id_bytes(id: &str) -> usize {
    600 + 3 * id.len()
}

/// The inputs and accumulated effects of one call to the coordinator.
pub(super) struct TransactionContext {
    pub(super) clock: Clock,
    pub(super) coordinator_epoch: i32,
    pub(super) id_expiration: Duration,
    pub(super) effects: Effects,
    /// The records of the transitions that the call has started.
    pub(super) records: Vec<TransactionRecord>,
}

impl TransactionContext {
    pub(super) fn respond(&mut self, ticket: Ticket, response: TransactionResponse) {
        self.effects.responses.push((ticket, response));
    }
}

/// An AddPartitions request that has not been decided on yet.
#[derive(Debug)]
pub(super) struct PartitionAddition {
    pub(super) ticket: Ticket,
    pub(super) producer: TxnProducer,
    pub(super) partitions: Vec<(String, i32)>,
    pub(super) version: TransactionVersion,
    pub(super) arrived: Duration,
}

impl PartitionAddition {
    fn response(&self, error: ErrorCode) -> (Ticket, TransactionResponse) {
        (self.ticket, TransactionResponse::Partitions(vec![error; self.partitions.len()]))
    }
}

/// A change of state whose record is not committed yet.
#[derive(Debug)]
struct Transition {
    /// The next state, or `None` if the ID is being deleted.
    next: Option<TransactionMetadata>,
    /// The responses to send if the record is committed.
    responses: Vec<(Ticket, TransactionResponse)>,
}

#[derive(Debug)]
pub(super) struct TransactionEntry {
    id: String,
    /// The committed state. It is `None` before the first record and after the tombstone.
    metadata: Option<TransactionMetadata>,
    transition: Option<Box<Transition>>,
    /// Whether every partition of the prepared transaction has its marker.
    has_markers: bool,
    /// The time at which the latest append failed, if it did.
    failed_at: Option<Duration>,
    parked: Vec<PartitionAddition>,
    /// The time at which the coordinator's timer for this entry fires.
    pub(super) timer: Option<Duration>,
}

impl TransactionEntry {
    pub(super) fn new(id: String, metadata: Option<TransactionMetadata>) -> Self {
        Self { id, metadata, transition: None, has_markers: false, failed_at: None, parked: Vec::new(), timer: None }
    }

    pub(super) fn metadata(&self) -> Option<&TransactionMetadata> {
        self.metadata.as_ref()
    }

    /// Estimates the entry's memory.
    pub(super) fn bytes(&self) -> usize {
        let next = self.transition.as_ref().and_then(|transition| transition.next.as_ref());
        let partitions = self.metadata.iter().chain(next).map(|metadata| metadata.partitions.bytes());
        id_bytes(&self.id) + partitions.max().unwrap_or(0)
    }

    /// Estimates the size of the state and the parked requests that an operation on the entry may process.
    pub(super) fn step_bytes(&self) -> usize {
        let parked: usize = self.parked.iter().map(|addition| addition.partitions.len()).sum();
        self.bytes() + parked * partition_bytes("")
    }

    /// Returns the time of the latest transition, unless the ID is busy or has an open transaction.
    pub(super) fn idle_since_ms(&self) -> Option<i64> {
        let metadata = self.metadata.as_ref()?;
        (!self.is_busy() && !metadata.state.is_open()).then_some(metadata.updated_ms)
    }

    /// Returns whether the entry can be removed.
    pub(super) fn is_unused(&self) -> bool {
        self.metadata.is_none() && self.transition.is_none()
    }

    fn is_busy(&self) -> bool {
        self.transition.is_some() || self.prepared_result().is_some()
    }

    fn prepared_result(&self) -> Option<TxnResult> {
        let TransactionState::Prepare(result) = self.metadata.as_ref()?.state else { return None };
        Some(result)
    }

    /// Returns the committed state if `producer` is its current producer.
    fn metadata_of(&self, producer: TxnProducer) -> Result<&TransactionMetadata, ErrorCode> {
        let metadata = self.metadata.as_ref().ok_or(ErrorCode::InvalidProducerIdMapping)?;
        metadata.check_producer(producer)?;
        Ok(metadata)
    }

    pub(super) fn init_producer(
        &self,
        expected: Option<TxnProducer>,
        timeout_ms: i32,
        unused_producer_id: ProducerId,
        now_ms: i64,
    ) -> Result<TransactionMetadata, ErrorCode> {
        match &self.metadata {
            _ if self.is_busy() => Err(ErrorCode::ConcurrentTransactions),
            None => Ok(TransactionMetadata::new(unused_producer_id, timeout_ms, now_ms)),
            Some(metadata) => metadata.init_producer(expected, timeout_ms, unused_producer_id, now_ms),
        }
    }

    pub(super) fn end_transaction(
        &self,
        producer: TxnProducer,
        result: TxnResult,
        version: TransactionVersion,
        unused_producer_id: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<EndDecision, ErrorCode> {
        let metadata = match version {
            TransactionVersion::V1 => Some(self.metadata_of(producer)?),
            // The producer may already have the epoch or the ID that only the next state has.
            TransactionVersion::V2 => self.metadata.as_ref(),
        };
        if self.is_busy() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let metadata = metadata.ok_or(ErrorCode::ConcurrentTransactions)?;
        match version {
            TransactionVersion::V1 => metadata.end_v1(result, now_ms),
            TransactionVersion::V2 => metadata.end_v2(producer, result, unused_producer_id, now_ms),
        }
    }

    /// Returns one code for each partition. A transition in flight does not matter: if it ends the transaction, the
    /// partition leader's verification guard detects the marker.
    pub(super) fn verify_partitions(&self, producer: TxnProducer, partitions: &[(String, i32)]) -> Vec<ErrorCode> {
        let metadata = self.metadata_of(producer);
        let verify = |(topic, partition): &(String, i32)| match metadata {
            Err(error) => error,
            Ok(_) if self.prepared_result().is_some() => ErrorCode::ConcurrentTransactions,
            Ok(metadata) if metadata.partitions.contains(topic, *partition) => ErrorCode::None,
            Ok(_) => ErrorCode::TransactionAbortable,
        };
        partitions.iter().map(verify).collect()
    }

    /// Queues the request for [`Self::advance`], which decides on it as soon as the ID is not busy.
    pub(super) fn add_partitions(&mut self, addition: PartitionAddition, context: &mut TransactionContext) {
        if self.parked.len() < PARKED_MAX {
            self.parked.push(addition);
        } else {
            context.effects.responses.push(addition.response(ErrorCode::ConcurrentTransactions));
        }
    }

    /// Appends the record of `next`. `responses` are sent once it is committed.
    pub(super) fn start_transition(
        &mut self,
        next: Option<TransactionMetadata>,
        responses: Vec<(Ticket, TransactionResponse)>,
        context: &mut TransactionContext,
    ) {
        assert!(self.transition.is_none(), "a transactional ID must have at most one transition in flight");
        if let Some(result) = self.prepared_result() {
            let is_completion = next.as_ref().is_some_and(|next| next.state == TransactionState::Complete(result));
            assert!(is_completion && self.has_markers, "a prepared transaction can only complete, after its markers");
        }
        context.records.push(TransactionRecord { transactional_id: self.id.clone(), metadata: next.clone() });
        self.transition = Some(Box::new(Transition { next, responses }));
    }

    /// Applies the transition in flight if its record is committed, and discards it otherwise.
    pub(super) fn finish_transition(&mut self, result: Result<(), ErrorCode>, context: &mut TransactionContext) {
        let Transition { next, responses } = *self.transition.take().expect("an append belongs to a transition");
        self.failed_at = result.is_err().then_some(context.clock.now);
        match result {
            Ok(()) => {
                self.metadata = next;
                context.effects.responses.extend(responses);
                self.request_markers(context);
            }
            Err(error) => context.effects.responses.extend(fail_all(responses, error)),
        }
    }

    /// Asks for the markers if the transaction is prepared.
    pub(super) fn request_markers(&mut self, context: &mut TransactionContext) {
        let (Some(metadata), Some(marker)) = (&self.metadata, self.marker(context.coordinator_epoch)) else { return };
        self.has_markers = metadata.partitions.is_empty();
        if !self.has_markers {
            context.effects.commands.push(WriteMarkers {
                transactional_id: self.id.clone(),
                marker,
                version: metadata.version,
                partitions: metadata.partitions.to_vec(),
            });
        }
    }

    pub(super) fn markers_written(&mut self, marker: TxnMarker, coordinator_epoch: i32) {
        self.has_markers |= self.marker(coordinator_epoch) == Some(marker);
    }

    fn marker(&self, coordinator_epoch: i32) -> Option<TxnMarker> {
        Some(TxnMarker {
            producer: self.metadata.as_ref()?.producer,
            result: self.prepared_result()?,
            coordinator_epoch,
        })
    }

    /// Does the work that is due or no longer blocked. The coordinator calls this after every operation on the entry.
    pub(super) fn advance(&mut self, context: &mut TransactionContext) {
        let Clock { now, wall_ms } = context.clock;
        // This comes first, so that a steady stream of requests cannot keep a transaction open past its timeout.
        if self.transition_deadline(context).is_some_and(|deadline| deadline <= now) {
            let next = self.metadata.as_ref().and_then(|metadata| match metadata.state {
                TransactionState::Ongoing => Some(metadata.fence(wall_ms)),
                TransactionState::Prepare(result) => Some(metadata.complete(result, wall_ms)),
                TransactionState::Empty | TransactionState::Complete(_) => None,
            });
            self.start_transition(next, Vec::new(), context);
        }
        if self.is_busy() {
            let expired = self.parked.extract_if(.., |addition| addition.arrived + PARK_TIMEOUT <= now);
            let responses = expired.map(|addition| addition.response(ErrorCode::ConcurrentTransactions));
            context.effects.responses.extend(responses);
        } else {
            self.add_parked_partitions(context);
        }
    }

    /// Decides on all parked requests, and combines those that change the state into one transition.
    fn add_parked_partitions(&mut self, context: &mut TransactionContext) {
        let mut next = None;
        let mut responses = Vec::new();
        for addition in std::mem::take(&mut self.parked) {
            let error = match self.metadata_of(addition.producer) {
                Err(error) => error,
                Ok(metadata) if metadata.includes(&addition.partitions) => ErrorCode::None,
                Ok(metadata) => {
                    let begin = || metadata.begin_or_continue(addition.version, context.clock.wall_ms);
                    match next.get_or_insert_with(begin).add_partitions(&addition.partitions) {
                        Err(error) => error,
                        Ok(()) => {
                            responses.push(addition.response(ErrorCode::None));
                            continue;
                        }
                    }
                }
            };
            context.effects.responses.push(addition.response(error));
        }
        if !responses.is_empty() {
            self.start_transition(next, responses, context);
        }
    }

    /// Returns the time at which [`Self::advance`] next has work to do.
    pub(super) fn next_deadline(&self, context: &TransactionContext) -> Option<Duration> {
        let park_deadline = self.parked.first().map(|addition| addition.arrived + PARK_TIMEOUT);
        park_deadline.into_iter().chain(self.transition_deadline(context)).min()
    }

    /// Returns the time at which the coordinator aborts or completes the transaction, or deletes the idle ID.
    ///
    /// Timeouts count from the wall-clock times in the record, so a change of coordinator does not extend them.
    fn transition_deadline(&self, context: &TransactionContext) -> Option<Duration> {
        if self.transition.is_some() {
            return None;
        }
        let metadata = self.metadata.as_ref()?;
        let Clock { now, wall_ms } = context.clock;
        let remaining =
            |since_ms: i64, period: Duration| period.saturating_sub(millis(wall_ms.saturating_sub(since_ms)));
        let (delay, backoff) = match metadata.state {
            TransactionState::Ongoing => (remaining(metadata.started_ms, millis(metadata.timeout_ms)), RETRY_BACKOFF),
            TransactionState::Prepare(_) => (self.has_markers.then_some(Duration::ZERO)?, RETRY_BACKOFF),
            TransactionState::Empty | TransactionState::Complete(_) => {
                (remaining(metadata.updated_ms, context.id_expiration), EXPIRATION_RETRY_BACKOFF)
            }
        };
        let deadline = now.saturating_add(delay);
        Some(self.failed_at.map_or(deadline, |failed_at| deadline.max(failed_at + backoff)))
    }

    /// Fails every request that waits for this ID.
    pub(super) fn fail_requests(self, error: ErrorCode) -> impl Iterator<Item = (Ticket, TransactionResponse)> {
        let in_transition = self.transition.map(|transition| transition.responses).unwrap_or_default();
        fail_all(in_transition, error).chain(self.parked.into_iter().map(move |addition| addition.response(error)))
    }
}

/// Replaces the responses that were prepared for a transition with errors.
fn fail_all(
    responses: Vec<(Ticket, TransactionResponse)>,
    error: ErrorCode,
) -> impl Iterator<Item = (Ticket, TransactionResponse)> {
    responses.into_iter().map(move |(ticket, response)| match response {
        TransactionResponse::Partitions(codes) => (ticket, TransactionResponse::Partitions(vec![error; codes.len()])),
        _ => (ticket, TransactionResponse::Producer(Err(error))),
    })
}
