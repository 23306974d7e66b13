//! Tests for share-partitions, and the harness that connects a leader to logs and a share coordinator.

mod coordinator;
mod delivery;
mod randomized;
mod sessions;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression, NewRecord, headers};
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, ProducerEpoch, ProducerId, TopicIdPartition, Uuid};

use super::leader::*;
use super::*;
use crate::{Clock, StateBudget, StateMachine, Ticket};

const GAP: i8 = 0;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

const CLOCK: Clock = Clock { now: Duration::ZERO, wall_ms: 9 };

const CONFIG: DeliveryConfig = DeliveryConfig {
    lock_duration: Duration::from_secs(30),
    delivery_limit: 5,
    max_locks: 2000,
    allows_renewal: true,
    has_dead_letter_queue: false,
};

fn partition(index: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: Uuid::from_bytes([1; 16]), partition: PartitionIndex::new(index) }
}

fn key(index: i32) -> SharePartitionKey {
    SharePartitionKey { group_id: "g".to_owned(), partition: partition(index) }
}

/// Returns a coordinator for which the partitions 0 to 99 exist.
fn new_coordinator(budget: StateBudget) -> ShareCoordinator {
    let mut coordinator = ShareCoordinator::new(budget);
    coordinator.set_metadata(Some(Arc::new(|key| key.partition.get() < 100)));
    coordinator
}

/// Runs an operation whose append, if it has one, is committed at once.
fn call(
    coordinator: &mut ShareCoordinator,
    index: i32,
    operation: StateOperation,
) -> Result<Option<ShareSnapshot>, ErrorCode> {
    let mut effects = coordinator.handle(Ticket(0), StateRequest { key: key(index), operation }, CLOCK);
    if let Some(append) = effects.appends.pop() {
        assert!(effects.responses.is_empty(), "a response must wait for its append");
        effects = coordinator.append_finished(append.number, Ok(()), CLOCK);
    }
    effects.responses.pop().unwrap().1
}

#[derive(Default)]
struct Log {
    batches: Vec<(Range<i64>, Bytes)>,
    aborted: Vec<AbortedTransaction>,
    start: i64,
    end: i64,
}

impl Log {
    fn append_batch(&mut self, mut builder: BatchBuilder, records: i64) {
        for _ in 0..records {
            builder.push(NewRecord { timestamp_ms: 1, key: None, value: Some(&[7; 93]), headers: &[] });
        }
        let mut bytes = builder.build().bytes().to_vec();
        bytes[..8].copy_from_slice(&self.end.to_be_bytes());
        self.batches.push((self.end..self.end + records, bytes.into()));
        self.end += records;
    }

    fn append(&mut self, records: i64) {
        self.append_batch(BatchBuilder::new(Compression::None), records);
    }

    /// Appends a transaction of one batch, and its marker.
    fn append_transaction(&mut self, records: i64, is_aborted: bool) {
        let producer_id = ProducerId::new(7);
        if is_aborted {
            self.aborted.push(AbortedTransaction { producer_id, first_offset: Offset::new(self.end) });
        }
        let producer = BatchProducer { id: producer_id, epoch: ProducerEpoch::ZERO, base_sequence: None };
        let builder = BatchBuilder::new(Compression::None).producer(producer).transactional();
        self.append_batch(builder.clone(), records);
        self.append_batch(builder.control(), 1);
    }

    /// Returns at most `limit` batches, three to a buffer.
    fn read(&self, from: Offset, limit: usize) -> LogReadResult {
        let found = self.batches.iter().filter(|(offsets, _)| from.get() >= self.start && offsets.end > from.get());
        let found: Vec<_> = found.take(limit).cloned().collect();
        let first = found.first().map_or(0, |(offsets, _)| offsets.start);
        let aborted = self.aborted.iter().filter(|it| it.first_offset.get() >= first).cloned().collect();
        let buffers = found.chunks(3).map(|chunk| chunk.iter().flat_map(|(_, bytes)| bytes.to_vec()).collect());
        LogReadResult {
            batches: BatchCursor::new(from, buffers.collect(), aborted),
            log_start_offset: Offset::new(self.start),
            readable_end: Offset::new(self.end),
        }
    }
}

fn budget(records: usize) -> FetchBudget {
    FetchBudget { records, bytes: usize::MAX, is_record_limit: false, range_records: 500 }
}

fn record_limit(records: usize) -> FetchBudget {
    FetchBudget { is_record_limit: true, ..budget(records) }
}

/// A fetch of partition 0 that does not wait.
fn fetching(budget: FetchBudget) -> FetchParams {
    FetchParams { added: vec![partition(0)], forgotten: Vec::new(), budget, min_bytes: 1, max_wait: Duration::ZERO }
}

/// Returns the first offset, the end and the delivery count of each range, and checks that the batches cover them.
fn ranges(response: &PartitionResponse) -> Vec<(i64, i64, i16)> {
    let batches: Vec<_> =
        response.records.batches.iter().flat_map(|bytes| headers(bytes).map(|it| it.header)).collect();
    assert!(batches.is_sorted_by(|one, next| one.next_offset() <= next.base_offset), "batches must ascend");
    let ranges = &response.records.ranges;
    assert!(ranges.is_sorted_by(|one, next| one.offsets.end <= next.offsets.start), "ranges must ascend");
    let overlap = |offsets: &Range<Offset>, batch: &sakia_protocol::batch::BatchHeader| {
        (offsets.end.min(batch.next_offset()).get() - offsets.start.max(batch.base_offset).get()).max(0)
    };
    assert!(batches.iter().all(|batch| ranges.iter().any(|range| overlap(&range.offsets, batch) > 0)));
    let ranges = ranges.iter().map(|AcquiredRange { offsets, delivery_count }| {
        let covered: i64 = batches.iter().map(|batch| overlap(offsets, batch)).sum();
        assert_eq!(covered, offsets.end.get() - offsets.start.get(), "each acquired offset must be in a batch");
        (offsets.start.get(), offsets.end.get(), *delivery_count)
    });
    ranges.collect()
}

/// A leader with its host. Each member has a connection, whose ID is the member's number.
struct Harness {
    leader: ShareGroupLeader,
    leader_epoch: LeaderEpoch,
    coordinator: ShareCoordinator,
    logs: Vec<Log>,
    read_limit: usize,
    /// The commands that have not been carried out.
    commands: VecDeque<LeaderCommand>,
    are_writes_paused: bool,
    responses: BTreeMap<Ticket, ShareResponse>,
    dead_letters: Vec<(i32, DeadLetters)>,
    session_epochs: BTreeMap<u64, i32>,
    reads: usize,
    writes: usize,
    last_ticket: u64,
    now: Duration,
}

impl Harness {
    fn new(config: DeliveryConfig, partitions: i32) -> Self {
        let mut coordinator = new_coordinator(StateBudget::default());
        for index in 0..partitions {
            let operation = StateOperation::Initialize { state_epoch: 1, start_offset: Some(Offset::ZERO) };
            call(&mut coordinator, index, operation).unwrap();
        }
        Self {
            leader: ShareGroupLeader::new(config, StateBudget::default()),
            leader_epoch: LeaderEpoch::ZERO,
            coordinator,
            logs: (0..partitions).map(|_| Log::default()).collect(),
            read_limit: usize::MAX,
            commands: VecDeque::new(),
            are_writes_paused: false,
            responses: BTreeMap::new(),
            dead_letters: Vec::new(),
            session_epochs: BTreeMap::new(),
            reads: 0,
            writes: 0,
            last_ticket: 0,
            now: Duration::ZERO,
        }
    }

    /// Returns a harness with one partition, which has batches of the given sizes.
    fn with_batches(config: DeliveryConfig, sizes: &[i64]) -> Self {
        let mut harness = Self::new(config, 1);
        sizes.iter().for_each(|records| harness.logs[0].append(*records));
        harness
    }

    fn poll(&mut self) {
        for command in self.leader.poll(self.now) {
            match command {
                LeaderCommand::Respond(ticket, response) => assert!(self.responses.insert(ticket, response).is_none()),
                other => self.commands.push_back(other),
            }
        }
    }

    fn execute(&mut self, command: LeaderCommand) {
        match command {
            LeaderCommand::Respond(..) => unreachable!("responses are not queued"),
            LeaderCommand::Load(id) => {
                let operation = StateOperation::Read { leader_epoch: id.leader_epoch };
                let result = call(&mut self.coordinator, id.partition.partition.get(), operation).map(|snapshot| {
                    let ShareSnapshot { state_epoch, state, .. } = snapshot.unwrap();
                    LoadedState { state_epoch, start_offset: state.start_offset.unwrap(), state }
                });
                self.leader.finish_load(id, result);
            }
            LeaderCommand::Read(reads) => {
                self.reads += reads.len();
                let read = |it: &LogReadRequest| {
                    Ok(self.logs[it.id.partition.partition.index()].read(it.from, self.read_limit))
                };
                self.leader.finish_reads(reads.iter().map(read).collect(), self.now);
            }
            LeaderCommand::Write { id, state_epoch, state } => {
                self.writes += 1;
                let operation = StateOperation::Write { state_epoch, leader_epoch: id.leader_epoch, state };
                let result = call(&mut self.coordinator, id.partition.partition.get(), operation);
                self.leader.finish_write(id, result.map(drop));
            }
            LeaderCommand::WriteDeadLetters(id, letters) => {
                self.leader.finish_dead_letters(id, Some(&letters));
                self.dead_letters.extend(letters.into_iter().map(|letters| (id.partition.partition.get(), letters)));
            }
        }
    }

    /// Carries out commands until there are no more.
    fn settle(&mut self) {
        for _ in 0..10_000 {
            self.poll();
            let is_paused = |it: &LeaderCommand| self.are_writes_paused && matches!(it, LeaderCommand::Write { .. });
            let Some(position) = self.commands.iter().position(|command| !is_paused(command)) else { return };
            let command = self.commands.remove(position).unwrap();
            self.execute(command);
        }
        panic!("the leader is in a busy loop");
    }

    /// Fails the paused write without carrying it out.
    fn fail_write(&mut self) {
        let Some(LeaderCommand::Write { id, .. }) = self.commands.pop_front() else { panic!("no write is paused") };
        self.leader.finish_write(id, Err(ErrorCode::RequestTimedOut));
        self.settle();
    }

    fn advance(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while let Some(deadline) = self.leader.next_deadline().filter(|deadline| *deadline <= end) {
            self.now = self.now.max(deadline);
            self.settle();
        }
        self.now = end;
    }

    fn append(&mut self, index: i32, records: i64) {
        self.logs[partition(index).partition.index()].append(records);
        self.leader.on_log_changed(partition(index));
        self.settle();
    }

    fn submit(&mut self, request: ShareRequest) -> Ticket {
        self.last_ticket += 1;
        let resolve = |key: &TopicIdPartition| {
            if key.partition.index() < self.logs.len() {
                Ok(self.leader_epoch)
            } else {
                Err(ErrorCode::UnknownTopicOrPartition)
            }
        };
        self.leader.handle(Ticket(self.last_ticket), request, &resolve, self.now);
        Ticket(self.last_ticket)
    }

    /// Builds the next request of a member's session. Each acknowledgement has offsets of partition 0, and a type.
    fn request(&mut self, member: u64, acknowledged: &[(Range<i64>, i8)], fetch: Option<FetchParams>) -> ShareRequest {
        let epoch = self.session_epochs.entry(member).or_insert(0);
        *epoch += 1;
        let batches =
            acknowledged.iter().map(|(offsets, kind)| (offsets.start, offsets.end - 1, std::slice::from_ref(kind)));
        let acknowledgements =
            (!acknowledged.is_empty()).then(|| (partition(0), parse_acknowledgements(batches, true)));
        ShareRequest {
            member_id: member.to_string(),
            connection_id: member,
            session_epoch: *epoch - 1,
            acknowledgements: acknowledgements.into_iter().collect(),
            fetch,
        }
    }

    fn send(&mut self, member: u64, acknowledged: &[(Range<i64>, i8)], fetch: Option<FetchParams>) -> Ticket {
        let request = self.request(member, acknowledged, fetch);
        let ticket = self.submit(request);
        self.settle();
        ticket
    }

    /// Returns what a response says about partition 0.
    fn take(&mut self, ticket: Ticket) -> Option<PartitionResponse> {
        Some(self.responses.remove(&ticket)?.unwrap().remove(&partition(0)).unwrap_or_default())
    }

    /// Fetches from partition 0, and waits for up to a second.
    fn fetch(&mut self, member: u64, budget: FetchBudget) -> Vec<(i64, i64, i16)> {
        let ticket = self.send(member, &[], Some(FetchParams { max_wait: Duration::from_secs(1), ..fetching(budget) }));
        if !self.responses.contains_key(&ticket) {
            self.advance(1);
        }
        ranges(&self.take(ticket).unwrap())
    }

    fn acknowledge(&mut self, member: u64, acknowledged: &[(Range<i64>, i8)]) -> Option<ErrorCode> {
        let ticket = self.send(member, acknowledged, None);
        self.take(ticket).unwrap().acknowledge_error
    }

    fn stored(&mut self, index: i32) -> ShareState {
        call(&mut self.coordinator, index, StateOperation::Describe).unwrap().unwrap().state
    }

    fn stored_start(&mut self) -> i64 {
        Offset::to_wire(self.stored(0).start_offset)
    }

    /// Replaces the leader with one in the next epoch, which has no sessions. Returns the previous one.
    fn change_leader(&mut self, config: DeliveryConfig) -> ShareGroupLeader {
        self.leader_epoch = self.leader_epoch.next();
        self.session_epochs.clear();
        self.commands.clear();
        std::mem::replace(&mut self.leader, ShareGroupLeader::new(config, StateBudget::default()))
    }
}
