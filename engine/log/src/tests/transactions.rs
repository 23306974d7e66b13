//! Transactions: the leader's checks, the last stable offset, and the transaction index through the life of a log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, Random};
use sakia_io::{TaskPriority, fs, sleep, spawn};
use sakia_protocol::batch::{BatchBuilder, BatchProducer, CheckedBatch, Compression, NewRecord, headers};
use sakia_protocol::ids::Offset;
use sakia_protocol::transaction::TransactionVersion::{V1, V2};
use sakia_protocol::transaction::TxnResult::{Abort, Commit};
use sakia_protocol::transaction::{TxnMarker, TxnProducer, TxnResult, VerificationGuard};

use super::harness::{
    Shared, TestMachine, append, batch, closed, crashed, epoch, offset, open, read_all, release, replicated, shared,
    small_segments, wait_until_written,
};
use crate::limits::{SEGMENT_ABORTED_TXNS_MAX, UNREPLICATED_TXNS_MAX};
use crate::producers::replay::producers_at;
use crate::producers::{ProducerError, snapshot};
use crate::{
    AppendError, AppendOrigin, AtLeastOne, DeletedRecords, GapPolicy, Log, LogConfig, LogError, LogReset, RecoveryInfo,
    ShutdownKind,
};

fn producer(id: i64, epoch: i16) -> TxnProducer {
    TxnProducer::from_wire(id, epoch).unwrap()
}

/// Builds a transactional batch of one record.
fn records(TxnProducer { id, epoch }: TxnProducer, base_sequence: Option<i32>, value_len: usize) -> CheckedBatch {
    let mut builder =
        BatchBuilder::new(Compression::None).producer(BatchProducer { id, epoch, base_sequence }).transactional();
    builder.push(NewRecord { timestamp_ms: 1000, value: Some(&vec![7; value_len]), ..NewRecord::default() });
    builder.build()
}

fn data(id: i64, value_len: usize) -> CheckedBatch {
    records(producer(id, 0), None, value_len)
}

fn marker(id: i64, result: TxnResult) -> CheckedBatch {
    TxnMarker { producer: producer(id, 0), result, coordinator_epoch: 0 }.to_batch(1000)
}

/// Appends as a partition leader does, in leader epoch 0.
fn try_append(log: &Log, batch: &CheckedBatch, origin: AppendOrigin) -> Result<(), ProducerError> {
    log.check_origin(batch, origin, epoch(0))?;
    match log.append_as_leader(batch, epoch(0), 0) {
        Err(AppendError::Producer(error)) => Err(error),
        appended => {
            appended.unwrap();
            Ok(())
        }
    }
}

fn guard(log: &Log) -> Option<VerificationGuard> {
    Some(VerificationGuard { leader_epoch: epoch(0), log_end_offset: log.log_end_offset() })
}

async fn aborted(log: &Log, range: Range<i64>) -> Vec<(i64, i64, i64)> {
    let found = log.aborted_transactions(offset(range.start)..offset(range.end)).await.unwrap();
    found.iter().map(|txn| (txn.producer_id.get(), txn.first.get(), txn.marker.get())).collect()
}

#[test]
fn batch_is_no_duplicate_of_one_whose_transaction_has_ended() {
    for (result, restarts) in [(Commit, false), (Abort, false), (Abort, true)] {
        TestMachine::new(1).run(async move {
            let mut log = open(LogConfig::default(), closed()).await;
            let batch = |sequence| records(producer(7, 0), Some(sequence), 10);
            log.append_as_leader(&batch(0), epoch(0), 0).unwrap();
            log.append_as_leader(&marker(7, result), epoch(0), 0).unwrap();
            if restarts {
                log.close().await.unwrap();
                log = open(LogConfig::default(), closed()).await;
            }
            let append = |sequence| log.append_as_leader(&batch(sequence), epoch(0), 0);
            assert!(matches!(append(0), Err(AppendError::Producer(ProducerError::OutOfOrder { .. }))), "{result:?}");
            // A batch of the next transaction can be retried, and one of the previous transaction still cannot.
            append(1).unwrap();
            append(1).unwrap();
            append(0).unwrap_err();
            assert_eq!(log.log_end_offset(), offset(3));
        });
    }
}

#[test]
fn first_batch_of_a_transaction_needs_a_current_guard() {
    TestMachine::new(1).run(async {
        let log = open(small_segments(), crashed()).await;
        let send = |sequence, guard| {
            let origin = AppendOrigin::Transactional { guard, version: V1 };
            try_append(&log, &records(producer(1, 0), Some(sequence), 1), origin)
        };
        assert_eq!(send(0, None), Err(ProducerError::NotInTransaction));
        let other_leader = guard(&log).map(|guard| VerificationGuard { leader_epoch: epoch(1), ..guard });
        assert_eq!(send(0, other_leader), Err(ProducerError::NotInTransaction));

        let before_markers = guard(&log);
        append(&log, &marker(2, Abort)).await;
        assert_eq!(send(0, before_markers), Ok(()), "the marker of another producer does not matter");
        assert_eq!(send(1, None), Ok(()), "the transaction is open");
        let before_abort = guard(&log);
        append(&log, &marker(1, Abort)).await;
        assert_eq!(send(2, before_abort), Err(ProducerError::NotInTransaction));
        assert_eq!(send(2, guard(&log)), Ok(()), "sequence numbers continue in the next transaction");
    });
}

#[test]
fn version_2_guard_survives_the_marker_of_the_previous_transaction_only() {
    TestMachine::new(1).run(async {
        let log = open(small_segments(), crashed()).await;
        let send = |epoch, guard| {
            try_append(
                &log,
                &records(producer(1, epoch), Some(0), 1),
                AppendOrigin::Transactional { guard, version: V2 },
            )
        };
        let end = |epoch| {
            let marker = TxnMarker { producer: producer(1, epoch), result: Commit, coordinator_epoch: 0 };
            try_append(&log, &marker.to_batch(0), AppendOrigin::Marker(V2)).unwrap();
        };
        send(0, guard(&log)).unwrap();
        let before_previous_marker = guard(&log);
        end(1);
        assert_eq!(send(1, before_previous_marker), Ok(()));
        end(2);
        let before_own_marker = guard(&log);
        end(3);
        assert!(matches!(send(2, before_own_marker), Err(ProducerError::Fenced { .. })));
    });
}

#[test]
fn version_2_bumps_the_epoch_and_rejects_late_markers() {
    TestMachine::new(1).run(async {
        let log = open(small_segments(), crashed()).await;
        let send = |epoch, sequence| {
            let origin = AppendOrigin::Transactional { guard: guard(&log), version: V2 };
            try_append(&log, &records(producer(1, epoch), Some(sequence), 1), origin)
        };
        let end = |epoch, coordinator_epoch, version| {
            let marker = TxnMarker { producer: producer(1, epoch), result: Commit, coordinator_epoch };
            try_append(&log, &marker.to_batch(0), AppendOrigin::Marker(version))
        };
        assert!(matches!(send(0, 5), Err(ProducerError::OutOfOrder { expected: 0, .. })));
        assert_eq!((send(0, 0), end(1, 3, V2)), (Ok(()), Ok(())));
        assert_eq!(end(1, 3, V2), Ok(()), "a repeated marker is harmless while no transaction is open");
        assert!(matches!(send(0, 1), Err(ProducerError::Fenced { .. })));
        assert!(matches!(send(1, 1), Err(ProducerError::OutOfOrder { expected: 0, .. })));
        assert_eq!(send(1, 0), Ok(()));
        assert!(matches!(end(1, 3, V2), Err(ProducerError::Fenced { .. })), "it would end the next transaction");
        assert!(matches!(end(0, 3, V1), Err(ProducerError::Fenced { .. })));
        assert_eq!(end(2, 2, V2), Err(ProducerError::CoordinatorFenced { epoch: 2, newest: 3 }));
        assert_eq!(end(1, 3, V1), Ok(()));
    });
}

#[test]
fn transaction_is_unstable_until_its_marker_is_below_the_high_watermark() {
    TestMachine::new(1).run(async {
        let log = open(small_segments(), crashed()).await;
        let plain = batch(1, 1, 0);
        for batch in [plain, data(1, 1), data(2, 1), data(3, 1), marker(2, Abort), marker(1, Commit), marker(3, Abort)]
        {
            append(&log, &batch).await;
        }
        let stable = |log: &Log| (0..=7).map(|end| log.last_stable_offset(offset(end)).get()).collect::<Vec<_>>();
        assert_eq!(stable(&log), [0, 1, 1, 1, 1, 1, 3, 7]);
        log.truncate(offset(6)).await.unwrap();
        assert_eq!(stable(&log), [0, 1, 1, 1, 1, 1, 3, 3]);
        log.advance_log_start_offset(offset(4));
        assert_eq!(log.last_stable_offset(offset(6)), offset(4));
    });
}

#[test]
fn tracking_of_unreplicated_transactions_is_bounded_and_conservative() {
    TestMachine::new(1).run(async {
        let log = open(LogConfig::default(), crashed()).await;
        let limit = i64::try_from(UNREPLICATED_TXNS_MAX).unwrap();
        for _ in 0..limit + 5 {
            log.append_as_leader(&data(1, 1), epoch(0), 0).unwrap();
            append(&log, &marker(1, Commit)).await;
        }
        let end = log.log_end_offset();
        assert_eq!(log.last_stable_offset(end.previous().unwrap()), offset(2 * (limit - 1)));
        log.on_high_watermark(end);
        append(&log, &data(1, 1)).await;
        append(&log, &marker(1, Commit)).await;
        assert_eq!(log.last_stable_offset(end.next()), end);
    });
}

#[test]
fn full_transaction_index_rolls_the_segment() {
    TestMachine::new(1).run(async {
        let log = open(small_segments(), crashed()).await;
        append(&log, &data(1, 1)).await;
        append(&log, &marker(1, Abort)).await;
        let entry = log.aborted_transactions(offset(0)..offset(1)).await.unwrap()[0];
        log.store().segments_mut().active_mut().txn_index.entries.resize(SEGMENT_ABORTED_TXNS_MAX, entry);
        append(&log, &data(1, 1)).await;
        assert_eq!(log.segments(), 2);
    });
}

/// Writes segments 0, 2, 4 and 6. The aborted transaction of producer 1 spans the first three.
async fn write_spanning_transaction(log: &Log) {
    let plain = || batch(1, 10_000, 1000);
    let large = |id| data(id, 10_000);
    for batch in [large(1), data(2, 1), plain(), marker(2, Abort), large(1), marker(1, Abort), plain(), data(1, 1)] {
        append(log, &batch).await;
    }
    append(log, &marker(1, Commit)).await;
    assert_eq!(log.segments(), 4);
}

const SPANNING: [(i64, i64, i64); 2] = [(2, 1, 3), (1, 0, 5)];

#[test]
fn missing_or_corrupt_index_is_rebuilt_from_the_log() {
    let machine = TestMachine::new(1);
    machine.run(async {
        let log = open(small_segments(), crashed()).await;
        write_spanning_transaction(&log).await;
        log.close().await.unwrap();
    });
    let names = [0, 2, 4, 6].map(|base| format!("{base:020}.txnindex"));
    let contents = names.each_ref().map(|name| machine.content(name));
    assert_eq!(contents.each_ref().map(Vec::len), [0, 34, 34, 0]);

    machine.remove_file(&names[1]);
    machine.write_file(&names[2], vec![1; 34]);
    machine.write_file(&names[3], vec![1; 5]);
    machine.run(async {
        let log = open(small_segments(), closed()).await;
        assert_eq!(aborted(&log, 0..9).await, SPANNING);
        log.close().await.unwrap();
    });
    assert_eq!(names.each_ref().map(|name| machine.content(name)), contents);
}

#[test]
fn index_of_a_cancelled_reader_is_not_stored_after_a_reset() {
    let name = format!("{:020}.txnindex", 2);
    for delay in (0..100).map(|step| Duration::from_micros(50) * step) {
        let machine = TestMachine::new(1);
        let disk = machine.machine.disk();
        let path = TestMachine::path(&name);
        machine.run(async move {
            let log = open(small_segments(), crashed()).await;
            write_spanning_transaction(&log).await;
            log.close().await.unwrap();
            fs::remove_file(&path).await.unwrap();
            let log = open(small_segments(), closed()).await;
            let reader = log.clone();
            let read = async move { reader.aborted_transactions(offset(0)..offset(9)).await };
            let read = spawn(TaskPriority::Foreground, read);
            sleep(delay).await;
            // The last operation that the reader starts outlasts the reset.
            disk.slow(Duration::from_secs(1));
            sleep(Duration::from_millis(10)).await;
            drop(read);
            disk.heal();
            log.truncate_fully_and_start_at(offset(100)).await.unwrap();
            sleep(Duration::from_secs(5)).await;
        });
        assert!(!machine.names().contains(&name), "after {delay:?}");
    }
}

#[test]
fn search_stops_at_the_first_segment_that_leaves_no_transaction_of_the_range_open() {
    let machine = TestMachine::new(1);
    machine.run(async {
        let log = open(small_segments(), crashed()).await;
        append(&log, &data(1, 1)).await;
        append(&log, &marker(1, Commit)).await;
        for _ in 0..4 {
            append(&log, &batch(1, 10_000, 1000)).await;
        }
        log.close().await.unwrap();
        let log = open(small_segments(), closed()).await;
        assert_eq!(aborted(&log, 0..2).await, []);
        let (read, found) = log.read_committed(offset(3), offset(6), 1 << 20, AtLeastOne::Yes).await.unwrap();
        assert_eq!((read.next, found), (offset(6), Vec::new()));
    });
    let indexes: Vec<String> = machine.names().into_iter().filter(|name| name.ends_with(".txnindex")).collect();
    assert_eq!(indexes, [format!("{:020}.txnindex", 0)], "no other index was written or rebuilt");
}

#[test]
fn backfilled_transactions_are_known_once_the_backfill_is_complete() {
    let (batches, producers) = TestMachine::new(1).run(async {
        let log = open(small_segments(), crashed()).await;
        write_spanning_transaction(&log).await;
        let bytes = read_all(&log).await;
        let batches: Vec<Bytes> = headers(&bytes).map(|batch| Bytes::copy_from_slice(batch.bytes)).collect();
        (batches, producers_at(log.reader(), offset(5)).await.unwrap())
    });
    TestMachine::new(2).run(async move {
        let log = open(small_segments(), crashed()).await;
        let epochs = [(epoch(0), offset(0))].into_iter().collect();
        log.begin_backfill(offset(0)).await.unwrap();
        let producers = Some(snapshot::encode(&producers).into());
        log.reset(LogReset { at: offset(5), start: offset(0), epochs, producers }).await.unwrap();
        assert_eq!(log.last_stable_offset(offset(5)), offset(0));
        log.append_as_follower(&batches[5..].concat(), GapPolicy::Contiguous).unwrap();
        wait_until_written(&log).await;
        assert_eq!(aborted(&log, 5..9).await, SPANNING[1..]);

        log.prepend_segment(batches[2..5].to_vec()).await.unwrap();
        let early = log.read_committed(offset(2), offset(9), 1 << 20, AtLeastOne::Yes).await;
        assert!(matches!(early, Err(LogError::AwaitingBackfill)), "{early:?}");
        log.prepend_segment(batches[..2].to_vec()).await.unwrap();
        assert_eq!(aborted(&log, 2..9).await, SPANNING);
        assert_eq!(aborted(&log, 0..1).await, SPANNING[1..]);
    });
}

#[test]
fn index_that_was_rebuilt_without_the_tiered_records_is_rebuilt_when_they_are_prepended() {
    let batches: Vec<Bytes> = TestMachine::new(1).run(async {
        let log = open(small_segments(), crashed()).await;
        write_spanning_transaction(&log).await;
        headers(&read_all(&log).await).map(|batch| Bytes::copy_from_slice(batch.bytes)).collect()
    });
    TestMachine::new(2).run(async move {
        let config = LogConfig { deleted_records: DeletedRecords::InTieredStorage, ..small_segments() };
        let log = open(config, crashed()).await;
        let epochs = [(epoch(0), offset(0))].into_iter().collect();
        log.reset(LogReset { at: offset(9), start: offset(0), epochs, producers: None }).await.unwrap();
        log.prepend_segment(batches[4..].to_vec()).await.unwrap();
        assert_eq!(aborted(&log, 4..9).await, [(1, 4, 5)]);
        log.prepend_segment(batches[..4].to_vec()).await.unwrap();
        assert_eq!(aborted(&log, 0..1).await, SPANNING[1..]);
    });
}

/// The producer and the marker, if any, of the batch at each offset. Producer 0 is not transactional.
type History = Vec<(i64, Option<TxnResult>)>;

/// Applies one random operation, and returns the log's handle after it.
async fn step(log: Log, history: &Shared<History>, random: &mut Random) -> Log {
    let start = log.log_start_offset().get();
    let end = log.written_offset().get();
    let within =
        |random: &mut Random| offset(start + i64::try_from(random.below((end - start + 1).unsigned_abs())).unwrap());
    match random.below(40) {
        0 => {
            log.flush().await.unwrap();
        }
        1 => release(&log).await,
        2 => {
            let to = within(random).max(offset((end - 10).max(0)));
            log.truncate(to).await.unwrap();
            history.borrow_mut().truncate(usize::try_from(to.get()).unwrap());
        }
        3 => {
            while !log.prepare_detach() {
                sleep(Duration::from_millis(1)).await;
            }
            let resources = log.resources().clone();
            return log.detach().attach(resources);
        }
        4 | 5 => {
            let expected = history.borrow().clone();
            check(&log, &expected, random).await;
        }
        _ => {
            let id = i64::try_from(random.below(4)).unwrap();
            let result = (id > 0 && random.ratio(1, 3)).then(|| if random.ratio(1, 2) { Abort } else { Commit });
            let new = match result {
                Some(result) => marker(id, result),
                None if id == 0 => batch(1, random.index(4000), 1000),
                None => data(id, random.index(4000)),
            };
            history.borrow_mut().push((id, result));
            log.append_as_follower(&replicated(&new, offset(end), epoch(0)), GapPolicy::Contiguous).unwrap();
            wait_until_written(&log).await;
        }
    }
    log
}

/// Compares the last stable offset, and the aborted transactions of a random range, with those of the history.
async fn check(log: &Log, history: &History, random: &mut Random) {
    let mut open = BTreeMap::new();
    let mut expected = Vec::new();
    for (at, (id, result)) in (0..).zip(history).filter(|(_, (id, _))| *id > 0) {
        match result {
            None => {
                open.entry(*id).or_insert(at);
            }
            Some(result) => expected.extend(open.remove(id).filter(|_| *result == Abort).map(|first| (*id, first, at))),
        }
    }
    let end = log.log_end_offset();
    assert_eq!(log.last_stable_offset(end), open.into_values().min().map_or(end, Offset::new));
    let mut pick = || i64::try_from(random.index(history.len() + 1)).unwrap();
    let one = pick();
    let other = pick();
    let range = one.min(other)..one.max(other) + 1;
    expected.retain(|(_, first, marker)| *first < range.end && *marker >= range.start);
    assert_eq!(aborted(log, range.clone()).await, expected, "{range:?}");
}

#[test]
fn index_matches_the_log_after_rolls_truncations_moves_and_restarts() {
    for seed in 1..=20 {
        let machine = TestMachine::new(seed);
        let history = shared(History::new());
        let mut faults = machine.world.random();
        let mut info = crashed();
        for _ in 0..8 {
            let ending = [ShutdownKind::Clean, ShutdownKind::Killed, ShutdownKind::Crashed][faults.index(3)];
            let history = history.clone();
            let mut random = machine.world.random();
            let recovery_point = machine.run(async move {
                let mut log = open(small_segments(), info).await;
                history.borrow_mut().truncate(usize::try_from(log.log_end_offset().get()).unwrap());
                for _ in 0..random.below(80) {
                    log = step(log, &history, &mut random).await;
                }
                let expected = history.borrow().clone();
                check(&log, &expected, &mut random).await;
                if ending == ShutdownKind::Clean {
                    log.close().await.unwrap();
                }
                log.recovery_point()
            });
            machine.machine.crash(if ending == ShutdownKind::Crashed { Crash::PowerLoss } else { Crash::Kill });
            machine.machine.power_on();
            info = RecoveryInfo { last_shutdown: ending, recovery_point: Some(recovery_point), ..crashed() };
            let indexes: Vec<String> = machine.names().into_iter().filter(|name| name.ends_with(".txnindex")).collect();
            if !indexes.is_empty() && faults.ratio(1, 2) {
                machine.remove_file(&indexes[faults.index(indexes.len())]);
            }
        }
    }
}
