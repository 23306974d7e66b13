//! A randomized test in which producers of both versions compete for one transactional ID, while appends fail,
//! responses are lost, transactions time out and the coordinator changes.
//!
//! It checks that a transaction has one outcome on all its partitions and in all responses, that every transaction
//! ends, that no two producers share an epoch, and that a replay of the log restores the coordinator's state.

use usize_cast::IntoUsize;

use super::*;
use crate::AppendNumber;

const SEEDS: u64 = 100;
const STEPS: usize = 1500;

struct Client {
    version: TransactionVersion,
    /// The producer that the coordinator last returned.
    producer: Option<TxnProducer>,
    needs_init: bool,
    /// The number of the current transaction, if it has written to a partition.
    transaction: Option<usize>,
    /// The outcome that the client has asked for. It retries until it gets a definitive response.
    ending: Option<TxnResult>,
    in_flight: Option<(Ticket, TransactionRequest)>,
}

/// What a partition knows about a producer ID.
#[derive(Default)]
struct ProducerState {
    epoch: i16,
    coordinator_epoch: i32,
    open_transaction: Option<usize>,
}

struct Workload {
    harness: Harness,
    random: u64,
    clients: Vec<Client>,
    /// The appends that await their result, with the end of their records if those reached the log.
    unreported: Vec<(AppendNumber, Option<usize>)>,
    /// The length of the prefix of the log that survives a change of coordinator.
    committed: usize,
    /// The commands in progress, including those of earlier coordinators. Each keeps only its remaining partitions.
    commands: Vec<WriteMarkers>,
    partitions: BTreeMap<(i32, ProducerId), ProducerState>,
    outcomes: Vec<Option<TxnResult>>,
    owners: BTreeMap<TxnProducer, usize>,
    unused_producer_id: i64,
}

impl Workload {
    fn new(seed: u64) -> Self {
        let client = |version| Client {
            version,
            producer: None,
            needs_init: true,
            transaction: None,
            ending: None,
            in_flight: None,
        };
        let versions = [[V1, V1], [V1, V2], [V2, V1], [V2, V2]][(seed % 4).into_usize()];
        Self {
            // Every run reaches the last epoch, at a different point.
            harness: Harness::at_epoch(i16::MAX - 1 - i16::try_from(seed % 13).unwrap()),
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            clients: versions.map(client).into(),
            unreported: Vec::new(),
            committed: 1,
            commands: Vec::new(),
            partitions: BTreeMap::new(),
            outcomes: Vec::new(),
            owners: BTreeMap::new(),
            unused_producer_id: UNUSED_ID,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 32).into_usize() % bound
    }

    fn step(&mut self) {
        match self.below(100) {
            0..35 => self.send(0),
            35..38 => self.send(1),
            38..68 => {
                let may_succeed = self.below(5) > 0;
                self.report_append(may_succeed);
            }
            68..90 => self.write_marker(),
            90..97 => self.harness.advance(70 * MILLISECOND),
            97 => {
                let duration = if self.below(10) == 0 { EXPIRATION } else { TIMEOUT };
                self.harness.advance(duration);
            }
            _ => self.fail_over(),
        }
        self.collect_effects();
    }

    fn send(&mut self, index: usize) {
        let choice = self.below(6);
        let partition = i32::try_from(self.below(4)).unwrap();
        let client = &mut self.clients[index];
        if client.in_flight.is_some() {
            return;
        }
        self.unused_producer_id += 1;
        let transactional_id = ID.to_owned();
        let version = client.version;
        let request = match client.producer.filter(|_| !client.needs_init) {
            None => TransactionRequest::InitProducerId {
                transactional_id,
                timeout_ms: TIMEOUT_MS,
                expected: client.producer.filter(|_| choice < 4),
                unused_producer_id: self.unused_producer_id,
            },
            Some(producer) => {
                client.ending = client.ending.or(match (choice, client.transaction) {
                    (0 | 1, Some(_)) => Some(Commit),
                    (2, transaction) if transaction.is_some() || version == V2 => Some(Abort),
                    _ => None,
                });
                let unused_producer_id = Some(self.unused_producer_id);
                match client.ending {
                    Some(result) => {
                        TransactionRequest::EndTxn { transactional_id, producer, result, version, unused_producer_id }
                    }
                    None => add(producer, &[partition], version),
                }
            }
        };
        client.in_flight = Some((self.harness.send(request.clone()), request));
    }

    fn collect_effects(&mut self) {
        for append in std::mem::take(&mut self.harness.appends) {
            let end = (self.below(10) > 0).then(|| {
                self.harness.log.extend(append.records);
                self.harness.log.len()
            });
            self.unreported.push((append.number, end));
        }
        self.commands.append(&mut self.harness.commands);
        for index in 0..self.clients.len() {
            let Some((ticket, _)) = self.clients[index].in_flight else { continue };
            let Some(response) = self.harness.response(ticket) else { continue };
            let (_, request) = self.clients[index].in_flight.take().unwrap();
            let is_lost = self.below(10) == 0;
            self.on_response(index, &request, &response, is_lost);
        }
    }

    fn on_response(&mut self, index: usize, request: &TransactionRequest, response: &TransactionResponse, lost: bool) {
        let error = match (response, request) {
            (TransactionResponse::Producer(Ok(producer)), _) => {
                assert!(producer.epoch.get() < i16::MAX);
                assert_eq!(*self.owners.entry(*producer).or_insert(index), index, "two clients have {producer:?}");
                if let (Some(transaction), Some(result)) = (self.clients[index].transaction, self.clients[index].ending)
                {
                    self.record_outcome(transaction, result);
                }
                let client = &mut self.clients[index];
                if !lost {
                    client.producer = Some(*producer);
                    client.needs_init = false;
                    client.transaction = None;
                    client.ending = None;
                }
                return;
            }
            (TransactionResponse::Producer(Err(error)), _) => *error,
            (TransactionResponse::Partitions(codes), TransactionRequest::AddPartitions { partitions, .. }) => {
                if codes[0] == ErrorCode::None && !lost {
                    self.produce(index, partitions[0].1);
                }
                codes[0]
            }
            _ => panic!("unexpected response {response:?}"),
        };
        let client = &mut self.clients[index];
        match error {
            ErrorCode::ProducerFenced | ErrorCode::InvalidProducerIdMapping => {
                client.needs_init = true;
                client.transaction = None;
                client.ending = None;
            }
            ErrorCode::None
            | ErrorCode::ConcurrentTransactions
            | ErrorCode::CoordinatorNotAvailable
            | ErrorCode::NotCoordinator => {}
            _ => panic!("a correct client got {error:?} for {request:?}"),
        }
    }

    fn produce(&mut self, index: usize, partition: i32) {
        let client = &mut self.clients[index];
        let producer = client.producer.unwrap();
        let transaction = *client.transaction.get_or_insert_with(|| {
            self.outcomes.push(None);
            self.outcomes.len() - 1
        });
        let state = self.partitions.entry((partition, producer.id)).or_default();
        assert!(producer.epoch.get() >= state.epoch, "the coordinator accepted a fenced producer");
        assert_eq!(*state.open_transaction.get_or_insert(transaction), transaction, "two transactions overlap");
        state.epoch = producer.epoch.get();
    }

    fn record_outcome(&mut self, transaction: usize, result: TxnResult) {
        assert_eq!(*self.outcomes[transaction].get_or_insert(result), result, "a transaction has both outcomes");
    }

    fn report_append(&mut self, may_succeed: bool) {
        let Some((number, end)) = self.unreported.pop() else { return };
        let end = end.filter(|_| may_succeed);
        self.committed = self.committed.max(end.unwrap_or(0));
        let result = end.map(drop).ok_or(ErrorCode::RequestTimedOut);
        self.harness.run(|coordinator, clock| coordinator.append_finished(number, result, clock));
        if result.is_ok() {
            let stored = |metadata: &TransactionMetadata| TransactionMetadata {
                last_epoch: None,
                is_ended_by_producer: false,
                ..metadata.clone()
            };
            let replayed = replay(&self.harness.log[self.committed.saturating_sub(3)..self.committed], 0);
            assert_eq!(self.harness.coordinator.metadata(ID).map(stored).as_ref(), replayed.metadata(ID));
        }
    }

    /// Writes one marker of a random command, and applies the rules of a partition leader to it.
    fn write_marker(&mut self) {
        if self.commands.is_empty() {
            return;
        }
        let index = self.below(self.commands.len());
        let WriteMarkers { marker, version, ref mut partitions, .. } = self.commands[index];
        let partition = partitions.pop().unwrap().1;
        let is_last = partitions.is_empty();
        let is_current = marker.coordinator_epoch == self.harness.coordinator_epoch;
        let state = self.partitions.entry((partition, marker.producer.id)).or_default();
        let needs_bump = version == V2 && state.open_transaction.is_some();
        if marker.coordinator_epoch >= state.coordinator_epoch
            && marker.producer.epoch.get() >= state.epoch + i16::from(needs_bump)
        {
            state.epoch = marker.producer.epoch.get();
            state.coordinator_epoch = marker.coordinator_epoch;
            if let Some(transaction) = state.open_transaction.take() {
                self.record_outcome(transaction, marker.result);
            }
        } else {
            assert!(!is_current, "a partition rejected {marker:?} of the current coordinator");
        }
        if is_last {
            self.commands.swap_remove(index);
            if is_current {
                self.harness.run(|coordinator, clock| coordinator.markers_written(ID, marker, clock));
            }
        }
    }

    /// Moves the coordinator to a replica that has all committed records and any prefix of the others.
    fn fail_over(&mut self) {
        self.committed += self.below(self.harness.log.len() - self.committed + 1);
        self.harness.log.truncate(self.committed);
        // Compaction keeps only the last record, which also keeps the replays short.
        self.harness.log.drain(..self.committed - 1);
        self.committed = 1;
        self.unreported.clear();
        self.harness.fail_over();
    }

    /// Lets the coordinator run without clients until it has ended the last transaction and deleted the ID.
    fn finish(&mut self) {
        for _ in 0..100 {
            self.harness.advance(EXPIRATION);
            self.collect_effects();
            self.report_append(true);
            self.write_marker();
        }
        assert!(self.clients.iter().all(|client| client.in_flight.is_none()), "a request has no response");
        assert!(self.partitions.values().all(|state| state.open_transaction.is_none()), "a transaction hangs");
        assert_eq!((self.harness.coordinator.len(), self.harness.coordinator.count_open()), (0, 0));
    }
}

#[test]
fn transactions_are_atomic_under_failed_appends_and_changes_of_coordinator() {
    let mut outcomes = Vec::new();
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut workload = Workload::new(seed);
        (0..STEPS).for_each(|_| workload.step());
        workload.finish();
        outcomes.extend(workload.outcomes);
    }
    for result in [Commit, Abort] {
        let count = outcomes.iter().filter(|outcome| **outcome == Some(result)).count();
        assert!(count > 500, "the workload ended only {count} transactions with {result:?}");
    }
}
