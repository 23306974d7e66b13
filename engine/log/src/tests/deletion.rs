//! Tests of deletions that are slow, are interrupted, or find the disk full.

use std::time::Duration;

use sakia_io::sim::{Crash, DiskFault};
use sakia_io::{BLOCK, TaskPriority, fs, sleep, spawn, timeout};
use sakia_protocol::epoch_cache::EpochCache;

use super::harness::{
    LIMIT, TestMachine, append, batch, closed, crashed, offset, open, outline, produced, read_all, release, shared,
    small_segments,
};
use crate::limits::JOURNAL_BYPASS_BYTES;
use crate::log_dir::LogDir;
use crate::producers::replay::producers_at;
use crate::producers::snapshot;
use crate::retention::RetentionConfig;
use crate::segments::LOG_START_OFFSET_FILE;
use crate::{DeletedRecords, Log, LogConfig, LogReset};

const SEGMENTS: i64 = 8;
const ENOSPC: i32 = 28;

/// Retention keeps only the active segment.
fn expiring() -> LogConfig {
    LogConfig { retention: RetentionConfig { bytes: Some(0), age: None }, ..small_segments() }
}

/// Appends [`SEGMENTS`] records, each of which fills a segment.
async fn fill(log: &Log) {
    for number in 0..SEGMENTS {
        append(log, &batch(1, 9000, number)).await;
    }
    log.flush().await.unwrap();
}

#[test]
fn pending_deletions_neither_delay_nor_hit_new_segments_of_the_same_name() {
    for operation in ["retention", "truncation", "reset"] {
        let site = TestMachine::new(1);
        let disk = site.machine.disk();
        let expected = site.run(async move {
            let log = open(expiring(), closed()).await;
            fill(&log).await;
            disk.slow_deletions(Duration::from_secs(10));
            let replace = async {
                if operation == "retention" {
                    log.apply_retention(0, log.written_offset()).await.unwrap();
                }
                if operation == "reset" {
                    log.truncate_fully_and_start_at(offset(0)).await.unwrap();
                } else {
                    log.truncate(offset(0)).await.unwrap();
                }
                fill(&log).await;
            };
            timeout(Duration::from_secs(1), replace)
                .await
                .unwrap_or_else(|_| panic!("the {operation} waited for a deletion"));
            sleep(Duration::from_mins(2)).await;
            let names = disk.list_dir("/data").unwrap();
            assert!(!names.iter().any(|name| name.ends_with("-delete")), "{operation}: {names:?}");
            let expected = read_all(&log).await;
            log.close().await.unwrap();
            expected
        });
        assert_eq!(outline(&expected).last(), Some(&(SEGMENTS - 1, SEGMENTS, 0)));
        assert!(site.run(async { read_all(&open(expiring(), closed()).await).await }) == expected, "{operation}");
    }
}

#[test]
fn truncation_and_reset_do_not_wait_for_the_deletion_of_large_producer_snapshots() {
    const PRODUCERS: i64 = 500;
    for is_reset in [false, true] {
        let site = TestMachine::new(1);
        let disk = site.machine.disk();
        site.run(async move {
            let log = open(small_segments(), closed()).await;
            for id in 0..PRODUCERS {
                append(&log, &produced(id, 0, 0, 1)).await;
            }
            log.flush().await.unwrap();
            let end = offset(PRODUCERS);
            let snapshot = snapshot::encode(&producers_at(log.reader(), end).await.unwrap());
            assert!(snapshot.len() > 2 * BLOCK, "only the deletion of a large file is slow");
            disk.slow_deletions(Duration::from_secs(10));
            let operation = async {
                if is_reset {
                    let epochs = EpochCache::of(&[(0, 0)]);
                    log.reset(LogReset { at: end, start: end, epochs, producers: Some(snapshot.into()) }).await
                } else {
                    log.truncate(offset(1)).await
                }
            };
            timeout(Duration::from_secs(1), operation).await.expect("the log waited for a deletion").unwrap();
            assert_eq!(log.log_end_offset(), if is_reset { end } else { offset(1) });
        });
    }
}

/// Every disk operation is slow, so a lock that is held across a few of them shows.
#[test]
fn retention_and_the_journal_fence_do_not_hold_the_write_lock() {
    const OPERATION: Duration = Duration::from_millis(100);
    for is_retention in [true, false] {
        let site = TestMachine::new(2);
        let disk = site.machine.disk();
        site.run(async move {
            let log = open(expiring(), closed()).await;
            fill(&log).await;
            log.update_config(LogConfig { roll: LogConfig::default().roll, ..expiring() });
            append(&log, &batch(1, 10, 0)).await;
            if is_retention {
                // A large batch that needs a new chunk would otherwise wait for the write of this one too.
                release(&log).await;
            }
            disk.slow(OPERATION);
            let busy = log.clone();
            let housekeeping = spawn(TaskPriority::Background, async move {
                if is_retention {
                    busy.apply_retention(0, busy.written_offset()).await.unwrap();
                } else {
                    let _maintenance = busy.store().maintenance_lock.lock().await;
                    busy.writer().fence_journal().await.unwrap();
                }
            });
            // The fence writes the tail first.
            sleep(OPERATION * 3 / 2).await;
            assert!(!housekeeping.is_finished());
            let large = batch(1, JOURNAL_BYPASS_BYTES, 0);
            while !housekeeping.is_finished() {
                timeout(OPERATION * 3 / 2, append(&log, &large)).await.expect("an append needs only its own write");
            }
        });
    }
}

#[test]
fn disabling_tiering_stops_the_deletion_of_copied_segments_at_once() {
    let site = TestMachine::new(2);
    let disk = site.machine.disk();
    site.run(async move {
        let disabled = LogConfig { deleted_records: DeletedRecords::InTieredStorage, ..expiring() };
        let log = open(LogConfig { deletes_copied_only: true, ..disabled }, closed()).await;
        fill(&log).await;
        disk.slow(Duration::from_millis(100));
        let busy = log.clone();
        let retention =
            spawn(TaskPriority::Background, async move { busy.apply_retention(0, busy.written_offset()).await });
        while log.first_segment_base_offset() == offset(0) {
            sleep(Duration::from_millis(10)).await;
        }
        log.update_config(disabled);
        retention.await.unwrap();
        assert_eq!((log.log_start_offset(), log.first_segment_base_offset()), (offset(0), offset(1)));
    });
}

#[test]
fn crash_at_any_step_of_retention_expires_all_segments_or_none() {
    for crash in [Crash::Kill, Crash::PowerLoss] {
        for steps in 0.. {
            let site = TestMachine::new(steps);
            let is_filled = shared(false);
            let filled = is_filled.clone();
            let retention = site.world.spawn_client(&site.machine, async move {
                let log = open(expiring(), closed()).await;
                fill(&log).await;
                filled.replace(true);
                log.apply_retention(0, log.written_offset()).await.unwrap();
            });
            site.world.run_until(LIMIT, |_| *is_filled.borrow()).unwrap();
            let until = site.world.operations() + steps;
            site.world.run_until(LIMIT, |world| retention.is_done() || world.operations() >= until).unwrap();
            let is_complete = retention.is_done();
            site.machine.crash(crash);
            site.machine.power_on();
            let (first_base, bases) = site.run(async {
                let log = open(expiring(), crashed()).await;
                let bases: Vec<i64> = outline(&read_all(&log).await).into_iter().map(|(base, ..)| base).collect();
                (log.first_segment_base_offset(), bases)
            });
            let is_untouched = bases == Vec::from_iter(0..SEGMENTS);
            assert!(is_untouched || bases == [SEGMENTS - 1], "{crash:?} after {steps} steps: {bases:?}");
            if is_complete {
                assert_eq!(first_base, offset(SEGMENTS - 1));
                break;
            }
        }
    }
}

#[test]
fn startup_frees_a_full_disk_before_it_replays_the_journal() {
    let site = TestMachine::new(5);
    site.run(async {
        append(&open(small_segments(), closed()).await, &batch(1, 9000, 0)).await;
        fs::create_dir_all("/data/old-0.1-delete".as_ref()).await.unwrap();
        fs::replace_file("/data/old-0.1-delete/file".as_ref(), vec![0; 1 << 20]).await.unwrap();
    });
    site.machine.crash(Crash::Kill);
    site.machine.power_on();
    site.machine.disk().set_capacity(1 << 20);
    site.run(async {
        let _log_dir = LogDir::open("/data".as_ref()).await.unwrap();
        assert_eq!(open(small_segments(), crashed()).await.log_end_offset(), offset(1));
    });
}

#[test]
fn retention_unlinks_files_that_it_has_no_space_to_move() {
    let site = TestMachine::new(3);
    let disk = site.machine.disk();
    site.run(async move {
        let log = open(expiring(), closed()).await;
        fill(&log).await;
        disk.fail_writes(DiskFault::all().on("-delete").with(ENOSPC));
        assert_eq!(log.apply_retention(0, log.written_offset()).await.unwrap(), offset(SEGMENTS - 1));
    });
    assert_eq!(site.names().iter().filter(|name| name.ends_with(".log")).count(), 1);
}

#[test]
fn log_start_offset_is_recovered_without_a_checkpoint() {
    for deleted_records in [DeletedRecords::Discarded, DeletedRecords::InTieredStorage] {
        let config = LogConfig { deleted_records, ..small_segments() };
        let site = TestMachine::new(4);
        let recovered_start = || {
            site.machine.crash(Crash::PowerLoss);
            site.machine.power_on();
            site.run(async move { open(config, crashed()).await.log_start_offset() })
        };
        site.run(async move {
            let log = open(config, closed()).await;
            append(&log, &batch(10, 10, 0)).await;
            append(&log, &batch(10, 10, 0)).await;
            log.advance_log_start_offset(offset(15));
            log.sync_log_start_offset().await.unwrap();
        });
        assert_eq!(recovered_start(), offset(15));

        // The truncation removes the batch in which the log starts, and new records take its offsets.
        site.run(async move {
            let log = open(config, crashed()).await;
            log.truncate(offset(17)).await.unwrap();
            fill(&log).await;
        });
        assert_eq!(recovered_start(), offset(10));

        // A crash has kept a truncation from lowering the offset in the file.
        site.write_file(LOG_START_OFFSET_FILE, b"0\n20\n".to_vec());
        site.run(async move { fill(&open(config, crashed()).await).await });
        assert!(recovered_start() <= offset(10), "the offset must not hide the records that were appended later");
    }
}
