//! A harness that plays the runtime for the tests of the transaction coordinator.

mod admin;
mod completion;
mod exhaustion;
mod memory;
mod randomized;
mod records;
mod tables;

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::ProducerId;
use sakia_protocol::transaction::TransactionVersion::{self, V1, V2};
use sakia_protocol::transaction::TxnResult::{self, Abort, Commit};
use sakia_protocol::transaction::{TxnMarker, TxnProducer};

use super::TransactionState::{Complete, Empty, Ongoing, Prepare};
use super::*;
use crate::{Append, Clock, CoordinatorRecord, StateBudget, StateMachine, Step, Ticket};

const ID: &str = "txn";
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MS: i32 = 60_000;
const EXPIRATION: Duration = Duration::from_secs(3600);
const START_MS: i64 = 1_000_000;
const MILLISECOND: Duration = Duration::from_millis(1);

/// The producer ID of [`ID`] in [`Harness::at_epoch`].
const PRODUCER_ID: i64 = 7;
/// The unused producer ID in the requests that the functions below build.
const UNUSED_ID: i64 = 8;

fn producer(epoch: i16) -> TxnProducer {
    TxnProducer::from_wire(PRODUCER_ID, epoch).unwrap()
}

fn new_producer(epoch: i16) -> TxnProducer {
    TxnProducer::from_wire(UNUSED_ID, epoch).unwrap()
}

fn partitions(indexes: &[i32]) -> Vec<(String, i32)> {
    indexes.iter().map(|index| ("t".to_owned(), *index)).collect()
}

fn init_with(id: &str, timeout_ms: i32, expected: Option<TxnProducer>) -> TransactionRequest {
    let transactional_id = id.to_owned();
    TransactionRequest::InitProducerId { transactional_id, timeout_ms, expected, unused_producer_id: UNUSED_ID }
}

fn init(expected: Option<TxnProducer>) -> TransactionRequest {
    init_with(ID, TIMEOUT_MS, expected)
}

fn add(producer: TxnProducer, indexes: &[i32], version: TransactionVersion) -> TransactionRequest {
    let transactional_id = ID.to_owned();
    let partitions = partitions(indexes);
    TransactionRequest::AddPartitions { transactional_id, producer, partitions, version }
}

fn verify(producer: TxnProducer, indexes: &[i32]) -> TransactionRequest {
    TransactionRequest::VerifyPartitions { transactional_id: ID.to_owned(), producer, partitions: partitions(indexes) }
}

fn end(producer: TxnProducer, result: TxnResult, version: TransactionVersion) -> TransactionRequest {
    let unused_producer_id = (producer.epoch.get() >= i16::MAX - 1).then_some(UNUSED_ID);
    TransactionRequest::EndTxn { transactional_id: ID.to_owned(), producer, result, version, unused_producer_id }
}

fn issued(producer: TxnProducer) -> Option<TransactionResponse> {
    Some(TransactionResponse::Producer(Ok(producer)))
}

fn rejected(error: ErrorCode) -> Option<TransactionResponse> {
    Some(TransactionResponse::Producer(Err(error)))
}

fn codes(codes: &[ErrorCode]) -> Option<TransactionResponse> {
    Some(TransactionResponse::Partitions(codes.to_vec()))
}

fn idle_record(id: &str, producer: TxnProducer) -> TransactionRecord {
    let metadata = TransactionMetadata { producer, ..TransactionMetadata::new(producer.id, TIMEOUT_MS, START_MS) };
    TransactionRecord { transactional_id: id.to_owned(), metadata: Some(metadata) }
}

fn replay(log: &[TransactionRecord], coordinator_epoch: i32) -> TransactionCoordinator {
    replay_with(config(), log, coordinator_epoch)
}

fn config() -> TransactionCoordinatorConfig {
    TransactionCoordinatorConfig { max_timeout: TIMEOUT, id_expiration: EXPIRATION, memory: StateBudget::default() }
}

fn replay_with(
    config: TransactionCoordinatorConfig,
    log: &[TransactionRecord],
    coordinator_epoch: i32,
) -> TransactionCoordinator {
    let mut coordinator = TransactionCoordinator::new(config, coordinator_epoch);
    for record in log {
        coordinator.replay(&record.key().unwrap(), record.value().unwrap().as_ref(), None).unwrap();
    }
    coordinator
}

struct Harness {
    coordinator: TransactionCoordinator,
    coordinator_epoch: i32,
    clock: Clock,
    log: Vec<TransactionRecord>,
    /// The appends that have neither been written to the log nor been reported.
    appends: Vec<Append<TransactionRecord>>,
    commands: Vec<WriteMarkers>,
    responses: BTreeMap<Ticket, TransactionResponse>,
    next_ticket: u64,
}

impl Harness {
    fn load(log: Vec<TransactionRecord>) -> Self {
        let mut harness = Self {
            coordinator: replay(&[], 0),
            coordinator_epoch: 0,
            clock: Clock { now: Duration::ZERO, wall_ms: START_MS },
            log,
            appends: Vec::new(),
            commands: Vec::new(),
            responses: BTreeMap::new(),
            next_ticket: 0,
        };
        harness.fail_over();
        harness
    }

    /// Starts with [`ID`] in the state `Empty`.
    fn at_epoch(epoch: i16) -> Self {
        Self::load(vec![idle_record(ID, producer(epoch))])
    }

    /// Starts with a transaction on partition 0.
    fn ongoing(epoch: i16, version: TransactionVersion) -> Self {
        let mut harness = Self::at_epoch(epoch);
        assert_eq!(harness.call(add(producer(epoch), &[0], version)), codes(&[ErrorCode::None]));
        harness
    }

    /// Replaces the coordinator with one that loads the log on a broker that has just started.
    fn fail_over(&mut self) {
        self.coordinator_epoch += 1;
        let previous = std::mem::replace(&mut self.coordinator, replay(&self.log, self.coordinator_epoch));
        self.apply(previous.resign());
        self.appends.clear();
        self.commands.clear();
        self.clock.now = Duration::ZERO;
        self.run(TransactionCoordinator::finish_loading);
    }

    fn run(&mut self, operation: impl FnOnce(&mut TransactionCoordinator, Clock) -> Effects) {
        let effects = operation(&mut self.coordinator, self.clock);
        self.apply(effects);
    }

    fn apply(&mut self, effects: Effects) {
        for (ticket, response) in effects.responses {
            assert_eq!(self.responses.insert(ticket, response), None, "a ticket gets one response");
        }
        self.appends.extend(effects.appends);
        self.commands.extend(effects.commands);
    }

    fn send(&mut self, request: TransactionRequest) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.run(|coordinator, clock| coordinator.handle(ticket, request, clock));
        ticket
    }

    fn response(&self, ticket: Ticket) -> Option<TransactionResponse> {
        self.responses.get(&ticket).cloned()
    }

    /// Sends a request and commits all appends.
    fn call(&mut self, request: TransactionRequest) -> Option<TransactionResponse> {
        let ticket = self.send(request);
        self.commit();
        self.response(ticket)
    }

    /// Writes the oldest append to the log, whatever its result is, and reports the result.
    fn finish_append(&mut self, result: Result<(), ErrorCode>) {
        let Append { number, records, .. } = self.appends.remove(0);
        self.log.extend(records);
        self.run(|coordinator, clock| coordinator.append_finished(number, result, clock));
    }

    fn commit(&mut self) {
        while !self.appends.is_empty() {
            self.finish_append(Ok(()));
        }
    }

    /// Reports that the only outstanding command has finished, and returns it.
    fn write_markers(&mut self) -> WriteMarkers {
        assert_eq!(self.commands.len(), 1);
        let command = self.commands.remove(0);
        self.run(|coordinator, clock| coordinator.markers_written(&command.transactional_id, command.marker, clock));
        command
    }

    /// Commits the `Prepare` record, writes the markers and commits the `Complete` record.
    fn complete(&mut self) -> WriteMarkers {
        self.commit();
        let command = self.write_markers();
        self.commit();
        command
    }

    /// Advances both clocks, and fires the timers only if the coordinator has asked for it.
    fn advance(&mut self, duration: Duration) {
        self.clock.now += duration;
        self.clock.wall_ms += i64::try_from(duration.as_millis()).unwrap();
        if self.coordinator.next_deadline().is_some_and(|deadline| deadline <= self.clock.now) {
            self.run(TransactionCoordinator::on_timer);
        }
        assert!(self.coordinator.next_deadline().is_none_or(|deadline| deadline > self.clock.now));
    }

    fn metadata(&self) -> &TransactionMetadata {
        self.coordinator.metadata(ID).unwrap()
    }

    fn state(&self) -> (TransactionState, TxnProducer) {
        (self.metadata().state, self.metadata().producer)
    }
}
