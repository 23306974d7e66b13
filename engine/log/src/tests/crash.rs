//! Crash recovery tests. A random workload is stopped at every step by a process kill or a power loss, and the log is
//! reopened.
//!
//! After a kill, the log must have every written record. After a power loss, it must have everything below the recovery
//! point. In both cases it must be a prefix of what was appended, with the epochs and producer state of that prefix.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, DiskFault, Random};
use sakia_io::{TaskPriority, spawn};
use sakia_protocol::batch::headers;
use sakia_protocol::ids::{LeaderEpoch, Offset, ProducerId};

use super::harness::{
    Shared, TestMachine, append, batch, crashed, open, outline, produced, read_all, release, replicated, shared,
    small_segments, wait_until_written,
};
use crate::producers::ProducerState;
use crate::{GapPolicy, Log, LogError, LogListener, RecoveryInfo, ShutdownKind};

/// Every appended batch that has not been truncated, with its `(base, next, epoch)`.
#[derive(Clone, Default)]
struct History(Vec<(Outline, Bytes)>);

type Outline = (i64, i64, i32);

/// The expected state of the log, kept outside the simulated machine so that it survives crashes.
#[derive(Default)]
struct Ledger {
    history: History,
    /// The history before a truncation in progress. A crash may leave either history.
    before_truncation: Option<History>,
    written: i64,
    synced: i64,
    start: i64,
    /// How the machine last stopped.
    last_run: ShutdownKind,
    /// This field and the next two model the broker's checkpoint files.
    recovery_point: Option<i64>,
    high_watermark: Option<i64>,
    log_start: Option<i64>,
    sequence: i32,
}

impl History {
    fn end(&self) -> i64 {
        self.0.last().map_or(0, |((_, next, _), _)| *next)
    }

    /// Models the reset of a log that ends below its checkpointed log start offset.
    fn restart(&mut self, start: i64) {
        let epoch = self.epoch();
        self.0 = vec![((start, start, epoch), Bytes::new())];
    }

    fn epoch(&self) -> i32 {
        self.0.last().map_or(0, |((.., epoch), _)| *epoch)
    }

    fn from(&self, start: i64) -> Vec<u8> {
        self.0.iter().filter(|((_, next, _), _)| *next > start).flat_map(|(_, bytes)| bytes.to_vec()).collect()
    }

    fn push(&mut self, bytes: &Bytes) {
        let outline = outline(bytes);
        self.0.push((outline[0], bytes.clone()));
    }
}

impl LogListener for RefCell<Ledger> {
    fn on_written(self: Rc<Self>, written_offset: Offset) {
        let mut ledger = self.borrow_mut();
        // Records written while a truncation waits to begin are about to be removed.
        if ledger.before_truncation.is_none() {
            ledger.written = ledger.written.max(written_offset.get());
        }
    }

    fn on_failed(self: Rc<Self>, error: &LogError) {
        panic!("unexpected failure: {error}");
    }
}

/// Opens the log with a listener that records the written offset in the ledger.
async fn open_watched(ledger: &Shared<Ledger>) -> Log {
    let recovery_info = {
        let ledger = ledger.borrow();
        RecoveryInfo {
            last_shutdown: ledger.last_run,
            recovery_point: ledger.recovery_point.map(Offset::new),
            log_start: ledger.log_start.map(Offset::new),
            high_watermark: ledger.high_watermark.map(Offset::new),
            has_failed: false,
            is_assumed_intact: true,
            is_topic_id_verified: false,
        }
    };
    let log = open(small_segments(), recovery_info).await;
    log.set_listener(Rc::<RefCell<Ledger>>::downgrade(ledger));
    log
}

/// Runs random operations until the machine crashes.
async fn program(ledger: Shared<Ledger>, mut random: Random) {
    let log = open_watched(&ledger).await;
    loop {
        step(&log, &ledger, &mut random).await;
        let mut ledger = ledger.borrow_mut();
        ledger.synced = ledger.synced.max(log.recovery_point().get());
        ledger.start = log.log_start_offset().get();
        if random.ratio(1, 3) {
            ledger.recovery_point = Some(log.recovery_point().get());
            ledger.log_start = Some(log.log_start_offset().get());
            // The high watermark never exceeds the written offset, and `truncate` lowers it with the log.
            ledger.high_watermark = Some(ledger.written);
        }
    }
}

async fn step(log: &Log, ledger: &Shared<Ledger>, random: &mut Random) {
    match random.below(16) {
        0..=6 => append_some(log, ledger, random),
        7..=9 => wait_until_written(log).await,
        10 => {
            let bytes = {
                let ledger = ledger.borrow();
                let epoch = ledger.history.epoch() + i32::from(random.ratio(1, 3));
                replicated(
                    &batch(3, random.index(3000), 9000),
                    Offset::new(ledger.history.end()),
                    LeaderEpoch::new(epoch),
                )
            };
            ledger.borrow_mut().history.push(&bytes);
            log.append_as_follower(&bytes, GapPolicy::Contiguous).unwrap();
        }
        11 => {
            log.flush().await.unwrap();
        }
        12 => truncate(log, ledger, random).await,
        13 => {
            wait_until_written(log).await;
            let start = log.log_start_offset().get();
            let stored = log.written_offset().get();
            let to = start + (stored - start) / 2;
            log.advance_log_start_offset(Offset::new(to));
            ledger.borrow_mut().start = to;
            log.apply_retention(0, log.written_offset()).await.unwrap();
        }
        14 => release(log).await,
        _ => sakia_io::sleep(Duration::from_micros(random.below(2000))).await,
    }
}

fn append_some(log: &Log, ledger: &Shared<Ledger>, random: &mut Random) {
    let mut ledger = ledger.borrow_mut();
    for _ in 0..=random.below(3) {
        let new = if random.ratio(1, 2) {
            let records = 1 + i64::try_from(random.below(4)).unwrap();
            let new = produced(9, 0, ledger.sequence, records);
            ledger.sequence += i32::try_from(records).unwrap();
            new
        } else {
            batch(1 + i64::try_from(random.below(4)).unwrap(), random.index(2000), 5000)
        };
        let epoch = LeaderEpoch::new(ledger.history.epoch() + i32::from(random.ratio(1, 5)));
        log.begin_epoch(epoch);
        let appended = log.append_as_leader(&new, epoch, 0).unwrap();
        ledger.history.push(&replicated(&new, appended.base, epoch));
    }
}

async fn truncate(log: &Log, ledger: &Shared<Ledger>, random: &mut Random) {
    let start = log.log_start_offset().get();
    let end = log.log_end_offset().get();
    let back = i64::try_from(random.below(12)).unwrap();
    let to = (end - back).max(start);
    {
        let mut ledger = ledger.borrow_mut();
        let old = ledger.history.clone();
        ledger.history.0.retain(|((_, next, _), _)| *next <= to);
        let end = ledger.history.end();
        ledger.written = ledger.written.min(end);
        ledger.synced = ledger.synced.min(end);
        ledger.high_watermark = ledger.high_watermark.map(|mark| mark.min(end));
        ledger.before_truncation = Some(old);
    }
    log.truncate(Offset::new(to)).await.unwrap();
    let mut ledger = ledger.borrow_mut();
    ledger.before_truncation = None;
    // The broker lowers its checkpoints before it appends again.
    ledger.recovery_point = Some(log.recovery_point().get());
    ledger.log_start = Some(log.log_start_offset().get());
    // The producer continues from its last remaining batch.
    ledger.sequence = replay_producers(&ledger.history)
        .producer(ProducerId::new(9))
        .map_or(0, |p| p.window.last().unwrap().last_sequence + 1);
}

fn replay_producers(history: &History) -> ProducerState {
    let mut producers = ProducerState::default();
    for (_, bytes) in &history.0 {
        for batch in headers(bytes) {
            producers.record(&batch.header, None);
        }
    }
    producers
}

/// Reopens the log after a crash, checks it against the ledger, and updates the ledger to match what survived.
async fn check(ledger: Shared<Ledger>, crash: Crash, seed: u64) {
    ledger.borrow_mut().last_run = if crash == Crash::Kill { ShutdownKind::Killed } else { ShutdownKind::Crashed };
    let log = open_watched(&ledger).await;
    let read = read_all(&log).await;
    let mut ledger = ledger.borrow_mut();
    let start = log.log_start_offset().get();
    let floor = if crash == Crash::Kill { ledger.written } else { ledger.synced };
    let context = format!("seed {seed} {crash:?}: {start}..{} floor {floor}", log.written_offset());
    assert!(log.written_offset().get() >= floor, "{context}: acknowledged bytes are lost");
    assert!(start <= ledger.start.max(ledger.log_start.unwrap_or(0)), "{context}: the log start offset is too high");
    let candidates = [Some(&ledger.history), ledger.before_truncation.as_ref()];
    let fits = |history: &&History| {
        history.from(start).starts_with(&read) && log.written_offset().get() <= history.end().max(start)
    };
    let Some(history) = candidates.into_iter().flatten().find(fits) else {
        panic!("{context}: {:?} is not a prefix of {:?}", outline(&read), outline(&ledger.history.from(start)));
    };
    let mut left = history.clone();
    left.0.retain(|((_, next, _), _)| *next <= log.written_offset().get());
    if left.end() < start {
        left.restart(start);
    }
    check_epochs(&log, &left, start, &context);
    check_producers(&log, &left, start, &context);
    let sequence =
        replay_producers(&left).producer(ProducerId::new(9)).map_or(0, |p| p.window.last().unwrap().last_sequence + 1);
    let kept = Ledger {
        written: log.written_offset().get(),
        synced: floor.min(log.recovery_point().get()),
        start,
        history: left,
        last_run: ShutdownKind::Killed,
        recovery_point: Some(log.recovery_point().get()),
        log_start: Some(start),
        high_watermark: ledger.high_watermark.map(|mark| mark.min(log.written_offset().get())),
        sequence,
        before_truncation: None,
    };
    *ledger = kept;
}

fn check_epochs(log: &Log, left: &History, start: i64, context: &str) {
    for ((base, next, epoch), _) in left.0.iter().filter(|((_, next, _), _)| *next > start) {
        let base = (*base).max(start);
        assert_eq!(
            log.epoch_at(Offset::new(base)),
            Some(LeaderEpoch::new(*epoch)),
            "{context}: epoch of {base}..{next}"
        );
    }
    if left.end() > start {
        assert_eq!(log.latest_epoch(), Some(LeaderEpoch::new(left.epoch())), "{context}");
    }
}

/// Checks that every retryable batch that is still in the log is in the producer state.
fn check_producers(log: &Log, left: &History, start: i64, context: &str) {
    let replayed = replay_producers(left);
    let recovered = log.producers();
    for (id, producer) in replayed.iter() {
        let is_in_log = producer.window.iter().any(|batch| batch.next() > Offset::new(start));
        assert!(!is_in_log || recovered.producer(id).is_some(), "{context}: producer {id} is missing");
    }
    for (id, producer) in recovered.iter() {
        let all = replayed.producer(id).expect("recovery must not invent a producer").window;
        let there = all.iter().filter(|batch| batch.base() >= Offset::new(start)).count();
        let is_whole = producer.window.len() >= there.max(1) && all.ends_with(&producer.window);
        assert!(is_whole, "{context}: {producer:?} {all:?}");
    }
}

fn crash_at(seed: u64, operations: u64, crash: Crash) {
    let site = TestMachine::new(seed);
    let ledger = shared(Ledger::default());
    for round in 0..3 {
        let until = site.world.operations() + operations;
        let client = site.world.spawn_client(&site.machine, program(Rc::clone(&ledger), site.world.random()));
        site.world.run_until(Duration::from_secs(3600), |world| world.operations() >= until).unwrap();
        assert!(!client.is_done());
        site.machine.crash(crash);
        site.machine.power_on();
        site.run(check(Rc::clone(&ledger), crash, seed * 100 + round));
        // Kill the process to discard the log that was opened for the check.
        site.machine.crash(Crash::Kill);
        site.machine.power_on();
    }
}

#[test]
#[ignore = "slow"]
fn kill_at_any_step_loses_no_written_records() {
    for operations in 1..250 {
        crash_at(operations % 7, operations, Crash::Kill);
    }
}

#[test]
fn power_loss_at_any_step_loses_nothing_below_recovery_point() {
    for operations in 1..250 {
        crash_at(operations % 7, operations, Crash::PowerLoss);
    }
}

#[test]
fn failed_write_or_sync_takes_log_offline_and_keeps_written_records() {
    for seed in 0..40 {
        let site = TestMachine::new(seed);
        let stored = {
            let disk = site.machine.disk();
            let mut random = site.world.random();
            site.run(async move {
                let log = open(small_segments(), crashed()).await;
                for number in 0..5 {
                    append(&log, &batch(2, 900, number)).await;
                }
                let failing = DiskFault::next().on("orders-0");
                if seed % 2 == 0 {
                    disk.fail_writes(failing);
                } else {
                    disk.fail_syncs(failing);
                }
                let epoch = LeaderEpoch::ZERO;
                let mut result = Ok(());
                for number in 0..200 {
                    if let Err(error) = log.append_as_leader(&batch(2, random.index(900), number), epoch, 0) {
                        result = Err(error);
                        break;
                    }
                    sakia_io::sleep(Duration::from_micros(400)).await;
                }
                assert!(result.is_err(), "the log goes offline");
                disk.heal();
                let stored = log.written_offset();
                assert!(matches!(log.wait_until_written().await, Err(LogError::Offline(_))));
                assert!(matches!(log.flush().await, Err(LogError::Offline(_))));
                assert!(matches!(log.truncate(Offset::ZERO).await, Err(LogError::Offline(_))));
                assert!(matches!(log.close().await, Err(LogError::Offline(_))));
                assert_eq!(log.written_offset(), stored);
                stored
            })
        };
        site.machine.crash(Crash::Kill);
        site.machine.power_on();
        site.run(async move {
            let log = open(small_segments(), crashed()).await;
            assert!(log.written_offset() >= stored);
        });
    }
}

#[test]
fn sync_after_failed_sync_does_not_advance_recovery_point() {
    let site = TestMachine::new(1);
    let disk = site.machine.disk();
    site.run(async move {
        let log = open(small_segments(), crashed()).await;
        let busy = log.store().maintenance_lock.lock().await;
        let flushed = log.clone();
        let flushing = spawn(TaskPriority::Foreground, async move { flushed.flush().await });
        sakia_io::sleep(Duration::from_millis(1)).await;
        // Roll a segment, whose finalization queues behind the flush.
        for number in 0..12 {
            append(&log, &batch(1, 1777, number)).await;
        }
        disk.fail_syncs(DiskFault::next().on(".log"));
        drop(busy);
        assert!(matches!(flushing.await, Err(LogError::Offline(_))));
        sakia_io::sleep(Duration::from_secs(1)).await;
        assert_eq!((log.segments(), log.recovery_point()), (2, Offset::ZERO));
    });
}

#[test]
fn recovery_rewrites_data_dropped_by_failed_sync() {
    for seed in 0..20 {
        let site = TestMachine::new(seed);
        let disk = site.machine.disk();
        let first = 2 + i64::try_from(seed).unwrap();
        let last = 40;
        let point = site.run(async move {
            let log = open(small_segments(), crashed()).await;
            for number in 0..first {
                append(&log, &batch(2, 700, number)).await;
            }
            let point = log.flush().await.unwrap();
            disk.fail_syncs(DiskFault::next().on("orders-0"));
            let mut number = first;
            // A roll may trigger the failing sync before the flush does.
            while number < last && log.append_as_leader(&batch(2, 700, number), LeaderEpoch::ZERO, 0).is_ok() {
                sakia_io::sleep(Duration::from_millis(1)).await;
                number += 1;
            }
            assert!(matches!(log.flush().await, Err(LogError::Offline(_))));
            disk.heal();
            point
        });
        site.machine.crash(Crash::Kill);
        site.machine.power_on();
        let (bytes, point) = site.run(async move {
            let recovery_info = RecoveryInfo { recovery_point: Some(point), has_failed: true, ..crashed() };
            let log = open(small_segments(), recovery_info).await;
            let point = log.flush().await.unwrap();
            (read_all(&log).await, point)
        });
        site.machine.crash(Crash::PowerLoss);
        site.machine.power_on();
        site.run(async move {
            let recovery_info = RecoveryInfo { recovery_point: Some(point), ..crashed() };
            let log = open(small_segments(), recovery_info).await;
            assert_eq!(read_all(&log).await, bytes);
            assert!(log.written_offset() == point && outline(&bytes).len() > usize::try_from(first).unwrap());
        });
    }
}

/// Regression seeds:
/// - 1063: the recovery point is at the base of a segment whose predecessor was synced but not trimmed.
/// - 6 and 5241: stale bytes beyond the end of the file reappear after a second power loss.
/// - 5: the epoch checkpoint lists an epoch whose records were lost.
#[test]
fn regression_seeds_recover() {
    for (seed, operations) in [(1063, 77), (6, 13), (5241, 40), (5, 61)] {
        crash_at(seed, operations, Crash::PowerLoss);
        crash_at(seed, operations, Crash::Kill);
    }
}

#[test]
#[ignore = "slow"]
fn late_crashes_recover_for_many_seeds() {
    for seed in 1000..1060 {
        for operations in [301, 450] {
            crash_at(seed, operations, if seed % 2 == 0 { Crash::Kill } else { Crash::PowerLoss });
        }
    }
}
