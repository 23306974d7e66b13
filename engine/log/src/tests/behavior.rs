//! Tests of individual log behaviours.

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{TaskPriority, fs, spawn, wall_clock_ms};
use sakia_protocol::batch::{
    BatchBuilder, BatchHeader, Compression, NewRecord, ScanEnd, TimestampType, check_replicated, scan,
};
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::Offset;

use super::harness::{
    LIMIT, PARTITION_DIR, TestMachine, append, batch, closed, crashed, epoch, key, offset, open, open_in, outline,
    produced, read_all, release, replicated, resources, shared, small_segments, wait_until_written,
};
use crate::index::{IndexConfig, OFFSET_ENTRY_BYTES};
use crate::limits::{PRODUCERS_ON_SHARD_MAX, SCAN_BYTES};
use crate::producers::{ProducerError, ProducerState, snapshot};
use crate::retention::RetentionConfig;
use crate::segment::{FileKind, RollConfig};
use crate::segments::reset::commit_reset;
use crate::{
    AppendError, AppendKind, AtLeastOne, DeletedRecords, GapPolicy, Log, LogConfig, LogError, LogReset, RecoveryInfo,
    ReplicaAppendError, ShutdownKind, TimestampQuery,
};

const RESET_FILE: &str = "00000000000000000100.reset";

#[test]
fn log_append_time_sets_broker_timestamp_and_valid_checksum() {
    TestMachine::new(1).run(async {
        let config = LogConfig { timestamp_type: TimestampType::LogAppendTime, ..small_segments() };
        let log = open(config, closed()).await;
        let appended = log.append_as_leader(&produced(1, 0, 0, 3), epoch(0), 777_000).unwrap();
        assert_eq!(appended.log_append_time_ms, Some(777_000));
        let again = log.append_as_leader(&produced(1, 0, 0, 3), epoch(0), 888_000).unwrap();
        assert_eq!((again.kind, again.log_append_time_ms), (AppendKind::Duplicate, Some(777_000)));
        wait_until_written(&log).await;
        let bytes = read_all(&log).await;
        assert!(check_replicated(&bytes).all(|batch| batch.is_ok()));
        let header = BatchHeader::parse(&bytes).unwrap();
        assert_eq!(
            (header.max_timestamp_ms, header.attributes.timestamp_type()),
            (777_000, TimestampType::LogAppendTime)
        );
        let found = log.offset_for_timestamp(TimestampQuery::At(777_000), log.written_offset()).await.unwrap();
        assert_eq!(found, Some((777_000, offset(0))));
    });
}

#[test]
fn duplicate_returns_original_offsets_before_original_is_written() {
    TestMachine::new(2).run(async {
        let log = open(small_segments(), closed()).await;
        log.append_as_leader(&produced(1, 0, 0, 5), epoch(0), 0).unwrap();
        let first = log.append_as_leader(&produced(1, 0, 5, 5), epoch(0), 0).unwrap();
        let again = log.append_as_leader(&produced(1, 0, 5, 5), epoch(0), 0).unwrap();
        assert_eq!((again.base, again.next, again.kind), (first.base, first.next, AppendKind::Duplicate));
        assert!(log.written_offset() < again.next, "the caller must wait for the original (R4)");
        assert_eq!(log.log_end_offset(), offset(10));
        let old = log.append_as_leader(&produced(1, 0, 20, 5), epoch(0), 0);
        assert!(matches!(old, Err(AppendError::Producer(ProducerError::OutOfOrder { expected: 10, .. }))));
        assert_eq!(log.log_end_offset(), offset(10));
    });
}

#[test]
fn active_producer_with_old_timestamps_does_not_expire() {
    TestMachine::new(46).run(async {
        let log = open(small_segments(), closed()).await;
        append(&log, &produced(9, 0, 0, 2)).await;
        log.expire_producers(wall_clock_ms(), Duration::from_hours(24)).await;
        let again = log.append_as_leader(&produced(9, 0, 0, 2), epoch(0), 0).unwrap();
        assert_eq!(again.kind, AppendKind::Duplicate);
        log.expire_producers(wall_clock_ms(), Duration::from_hours(24)).await;
        assert_eq!(log.producer_ids(), 0, "the producer has been idle since the last check");
    });
}

#[test]
fn expiring_copied_producers_spares_those_that_have_appended_since() {
    TestMachine::new(1).run(async {
        let log = open(LogConfig::default(), closed()).await;
        for id in 1..=3 {
            append(&log, &produced(id, 0, 0, 1)).await;
        }
        for _ in 0..2 {
            log.expire_copied_producers(offset(2), i64::MAX, Duration::ZERO).await;
            assert_eq!(log.producer_ids(), 1);
        }
        log.expire_producers(i64::MAX, Duration::ZERO).await;
        assert_eq!(log.producer_ids(), 1, "the producer has appended since the previous regular check");
    });
}

#[test]
fn copied_producers_expire_early_after_a_regular_check_has_spared_them() {
    TestMachine::new(1).run(async {
        let log = open(LogConfig::default(), closed()).await;
        append(&log, &produced(1, 0, 0, 1)).await;
        log.expire_producers(i64::MAX, Duration::ZERO).await;
        assert_eq!(log.producer_ids(), 1);
        log.expire_copied_producers(offset(1), i64::MAX, Duration::ZERO).await;
        assert_eq!(log.producer_ids(), 0);
    });
}

#[test]
fn expired_producers_return_neither_after_a_crash_nor_after_a_truncation() {
    let site = TestMachine::new(47);
    let expire = async |log: &Log| log.expire_producers(wall_clock_ms(), Duration::from_hours(24)).await;
    site.run(async move {
        let log = open(LogConfig::default(), closed()).await;
        for id in 0..200 {
            append(&log, &produced(id, 0, 0, 1)).await;
        }
        expire(&log).await;
        // Its timestamps are as old as those of the others, but it may still retry.
        append(&log, &produced(200, 0, 0, 1)).await;
        expire(&log).await;
        append(&log, &produced(201, 0, 0, 1)).await;
        assert_eq!(log.producer_ids(), 2);
    });
    let killed = RecoveryInfo { last_shutdown: crate::ShutdownKind::Killed, ..RecoveryInfo::default() };
    site.machine.crash(sakia_io::sim::Crash::Kill);
    site.machine.power_on();
    site.run(async move {
        let log = open(LogConfig::default(), killed).await;
        assert_eq!(log.producer_ids(), 2);
        assert_eq!(log.append_as_leader(&produced(200, 0, 0, 1), epoch(0), 0).unwrap().kind, AppendKind::Duplicate);
        log.truncate(offset(201)).await.unwrap();
        assert_eq!(log.producer_ids(), 1);
        // The check has not seen the producer that replaces these records.
        log.truncate(offset(0)).await.unwrap();
        append(&log, &produced(300, 0, 0, 1)).await;
        append(&log, &batch(300, 1, 0)).await;
    });
    site.machine.crash(sakia_io::sim::Crash::Kill);
    site.machine.power_on();
    assert_eq!(site.run(async move { open(LogConfig::default(), killed).await.producer_ids() }), 1);
}

#[test]
fn batch_larger_than_segment_is_rejected() {
    TestMachine::new(3).run(async {
        let log = open(small_segments(), closed()).await;
        let rejected = log.append_as_leader(&batch(1, 17_000, 0), epoch(0), 0);
        assert!(matches!(rejected, Err(AppendError::TooLarge { segment_bytes: 16_384, .. })));
        assert_eq!(log.log_end_offset(), Offset::ZERO);
    });
}

#[test]
fn rolled_segment_is_trimmed_and_has_index_and_snapshot_files() {
    let site = TestMachine::new(4);
    site.run(async {
        let log = open(small_segments(), closed()).await;
        for number in 0..30 {
            append(&log, &batch(1, 1777, number)).await;
        }
        // Segments are finalized in the background, and the flush waits for that.
        log.flush().await.unwrap();
    });
    let names = site.names();
    let logs: Vec<&String> = names.iter().filter(|name| name.ends_with(".log")).collect();
    assert_eq!(logs.len(), 4);
    let mut next = 0;
    for (at, name) in logs.iter().enumerate() {
        let content = site.content(name);
        assert_eq!(**name, format!("{next:020}.log"));
        let mut walk = scan(&content);
        let end = walk.finish();
        assert!(end == ScanEnd::Complete || (at == 3 && end == ScanEnd::Zeros), "{name}: {end}");
        next = walk.next_offset().unwrap().get();
        for extension in ["index", "timeindex"] {
            assert!(names.contains(&name.replace("log", extension)), "{name} has its {extension}");
        }
        assert!(at == 3 || names.contains(&format!("{next:020}.snapshot")));
    }
}

#[test]
fn segments_rolled_before_the_first_write_are_all_trimmed() {
    let site = TestMachine::new(53);
    site.run(async {
        let resources = resources(64 << 20);
        let log =
            Log::open(PARTITION_DIR.as_ref(), "orders", key(), small_segments(), resources, closed()).await.unwrap();
        for number in 0..30 {
            log.append_as_leader(&batch(1, 1777, number), epoch(0), 0).unwrap();
        }
        wait_until_written(&log).await;
        log.flush().await.unwrap();
    });
    let names = site.names();
    let mut logs: Vec<&String> = names.iter().filter(|name| name.ends_with(".log")).collect();
    logs.pop();
    assert_eq!(logs.len(), 3);
    for name in logs {
        assert_eq!(scan(&site.content(name)).finish(), ScanEnd::Complete, "{name}");
    }
}

#[test]
fn segment_rolls_when_timestamps_span_segment_ms() {
    TestMachine::new(5).run(async {
        let roll = RollConfig { bytes: 1 << 20, age: Duration::from_secs(10) };
        let log = open(LogConfig { roll, ..small_segments() }, closed()).await;
        for timestamp_ms in [1000, 11_000, 11_001, 21_002, 90_000_000_000, 21_003] {
            append(&log, &batch(1, 10, timestamp_ms)).await;
        }
        assert_eq!(log.segments(), 4, "rolls at 11,001, 21,002 and the far-future timestamp, but not after it");
        log.roll_if_due(90_000_010_001).await.unwrap();
        assert_eq!(log.segments(), 5);
        // Segments are finalized in the background, and the flush waits for that.
        log.flush().await.unwrap();
        assert!(
            log.next_closed_segment(offset(5), log.written_offset()).is_some(),
            "the segment is finalized without a further append"
        );
        log.roll_if_due(99_000_010_001).await.unwrap();
        assert_eq!(log.segments(), 5, "an empty segment is not rolled");
        append(&log, &batch(1, 10, 5)).await;
        assert_eq!(outline(&read_all(&log).await).len(), 7);
    });
}

#[test]
fn segment_rolls_when_an_index_is_full() {
    // 48 bytes hold three time entries and the reserved one. The first batch of a segment never gets an entry.
    for (interval_bytes, value_len, segments) in [(0, 10, 3), (4096, 10, 1), (4096, 4096, 3), (8192, 4096, 2)] {
        TestMachine::new(5).run(async move {
            let log =
                open(LogConfig { index: IndexConfig::new(interval_bytes, 48), ..LogConfig::default() }, closed()).await;
            for timestamp_ms in 1..=12 {
                append(&log, &batch(1, value_len, timestamp_ms)).await;
            }
            assert_eq!(log.segments(), segments, "interval {interval_bytes}, values of {value_len} bytes");
            assert_eq!(outline(&read_all(&log).await).len(), 12);
        });
    }
}

#[test]
fn old_timestamps_do_not_roll_a_segment_at_every_check() {
    TestMachine::new(45).run(async {
        let roll = RollConfig { bytes: 1 << 20, age: Duration::from_secs(10) };
        let log = open(LogConfig { roll, ..small_segments() }, closed()).await;
        let begun_ms = wall_clock_ms();
        for second in 1..=5 {
            let now_ms = begun_ms + second * 1000;
            log.append_as_leader(&batch(1, 10, 1000 + second), epoch(0), now_ms).unwrap();
            wait_until_written(&log).await;
            log.roll_if_due(now_ms).await.unwrap();
        }
        assert_eq!(log.segments(), 1);
        log.roll_if_due(begun_ms + 11_000).await.unwrap();
        assert_eq!(log.segments(), 2);
    });
}

#[test]
fn restart_preserves_age_of_active_segment() {
    TestMachine::new(47).run(async {
        let roll = RollConfig { bytes: 1 << 20, age: Duration::from_secs(10) };
        let config = LogConfig { roll, ..small_segments() };
        let log = open(config, closed()).await;
        let begun_ms = wall_clock_ms();
        append(&log, &batch(1, 10, begun_ms)).await;
        log.close().await.unwrap();
        sakia_io::sleep(Duration::from_secs(8)).await;
        let log = open(config, closed()).await;
        log.roll_if_due(begun_ms + 9000).await.unwrap();
        assert_eq!(log.segments(), 1);
        log.roll_if_due(begun_ms + 11_000).await.unwrap();
        assert_eq!(log.segments(), 2);
    });
}

#[test]
fn producer_state_survives_process_crash() {
    let site = TestMachine::new(6);
    site.run(async {
        let log = open(small_segments(), closed()).await;
        append(&log, &produced(1, 0, 0, 10)).await;
    });
    site.machine.crash(Crash::Kill);
    site.machine.power_on();
    site.run(async {
        let log = open(small_segments(), crashed()).await;
        let again = log.append_as_leader(&produced(1, 0, 0, 10), epoch(1), 0).unwrap();
        assert_eq!((again.kind, again.base, again.next), (AppendKind::Duplicate, offset(0), offset(10)));
        assert_eq!(log.append_as_leader(&produced(1, 0, 10, 10), epoch(1), 0).unwrap().base, offset(10));
        assert!(log.append_as_leader(&produced(1, 0, 30, 1), epoch(1), 0).is_err());
    });
}

#[test]
fn producer_whose_records_were_deleted_survives_a_restart() {
    for is_clean in [true, false] {
        let site = TestMachine::new(6);
        site.run(async move {
            let log = open(small_segments(), closed()).await;
            append(&log, &produced(1, 0, 0, 10)).await;
            while log.segments() < 2 {
                append(&log, &batch(1, 4000, 0)).await;
            }
            log.flush().await.unwrap();
            log.advance_log_start_offset(log.written_offset());
            log.apply_retention(0, log.written_offset()).await.unwrap();
            assert_eq!(log.segments(), 1);
            if is_clean {
                log.close().await.unwrap();
            }
        });
        site.machine.crash(Crash::Kill);
        site.machine.power_on();
        site.run(async move {
            let log = open(small_segments(), if is_clean { closed() } else { crashed() }).await;
            let again = log.append_as_leader(&produced(1, 0, 0, 10), epoch(1), 0).unwrap();
            assert_eq!((again.kind, again.base), (AppendKind::Duplicate, offset(0)));
        });
    }
}

/// The scan buffer ends inside a batch header, whose leading bytes are zeros and look like padding.
#[test]
fn recovery_continues_when_scan_buffer_ends_inside_a_header() {
    for missing in 1..=9 {
        let site = TestMachine::new(9);
        let config = LogConfig { roll: RollConfig { bytes: 8 << 20, age: Duration::MAX }, ..small_segments() };
        site.run(async move {
            let log = open(config, closed()).await;
            let target_len = SCAN_BYTES - missing;
            let near = target_len - 80;
            let beyond = batch(1, near, 0).len() - near;
            let first = batch(1, target_len - beyond, 0);
            assert_eq!(first.len(), target_len);
            append(&log, &first).await;
            append(&log, &batch(1, 9000, 1)).await;
        });
        site.machine.crash(Crash::Kill);
        site.machine.power_on();
        site.run(async move {
            assert_eq!(
                open(config, crashed()).await.written_offset(),
                offset(2),
                "{missing} bytes of the second header were read"
            );
        });
    }
}

#[test]
fn all_in_flight_batches_are_deduplicated_after_restart_or_truncation() {
    for recovery_info in 0..3 {
        let site = TestMachine::new(8);
        site.run(async move {
            let log = open(small_segments(), closed()).await;
            for number in 0..5 {
                append(&log, &produced(1, 0, number * 10, 10)).await;
                // Put each batch in its own segment, so that the earlier ones are known only from the snapshot.
                append(&log, &batch(1, 15_900, 0)).await;
            }
            log.flush().await.unwrap();
            let end = log.written_offset();
            append(&log, &batch(1, 100, 0)).await;
            match recovery_info {
                0 => log.close().await.unwrap(),
                1 => log.truncate(end).await.unwrap(),
                _ => {}
            }
        });
        site.machine.crash(Crash::Kill);
        site.machine.power_on();
        site.run(async move {
            let log = open(small_segments(), if recovery_info == 0 { closed() } else { crashed() }).await;
            for number in 0..5 {
                let again = log.append_as_leader(&produced(1, 0, number * 10, 10), epoch(1), 0).unwrap();
                assert_eq!((again.kind, again.base), (AppendKind::Duplicate, offset(i64::from(number) * 11)));
            }
        });
    }
}

#[test]
fn offsets_and_sequences_continue_after_all_records_are_deleted() {
    for crash in [false, true] {
        let site = TestMachine::new(7);
        site.run(async move {
            let retention = RetentionConfig { bytes: None, age: Some(Duration::from_secs(1)) };
            let log = open(LogConfig { retention, ..small_segments() }, closed()).await;
            for number in 0..20 {
                append(&log, &batch(1, 1777, number)).await;
            }
            append(&log, &produced(1, 0, 0, 10)).await;
            assert!(!log.is_empty());
            assert_eq!(log.apply_retention(1_000_000, log.written_offset()).await.unwrap(), offset(30));
            assert_eq!((log.segments(), log.bytes(), log.is_empty()), (1, 0, true));
            if !crash {
                log.close().await.unwrap();
            }
        });
        assert_eq!(site.names().iter().filter(|name| name.ends_with(".log")).count(), 1);
        site.machine.crash(if crash { Crash::PowerLoss } else { Crash::Kill });
        site.machine.power_on();
        site.run(async move {
            let log = open(small_segments(), if crash { crashed() } else { closed() }).await;
            assert_eq!((log.log_start_offset(), log.written_offset()), (offset(30), offset(30)));
            assert_eq!(log.append_as_leader(&produced(1, 0, 10, 1), epoch(0), 0).unwrap().base, offset(30));
        });
    }
}

#[test]
fn size_retention_deletes_oldest_segments_and_their_files() {
    let site = TestMachine::new(8);
    site.run(async {
        let retention = RetentionConfig { bytes: Some(20_000), age: Some(Duration::from_secs(1)) };
        let log = open(LogConfig { retention, ..small_segments() }, closed()).await;
        // Use future timestamps, so that time-based retention never applies.
        for number in 0..40 {
            append(&log, &batch(1, 1777, 9_000_000_000_000 + number)).await;
        }
        let segments = log.segments();
        assert_eq!(
            log.apply_retention(0, Offset::ZERO).await.unwrap(),
            Offset::ZERO,
            "records above the high watermark are retained"
        );
        let start = log.apply_retention(0, log.written_offset()).await.unwrap();
        assert!(log.segments() < segments && log.bytes() >= 20_000 && start > Offset::ZERO);
        assert!(matches!(
            log.read(Offset::ZERO, log.written_offset(), 1, AtLeastOne::Yes).await,
            Err(LogError::OutOfRange { .. })
        ));
        assert_eq!(outline(&read_all(&log).await)[0].0, start.get());
        release(&log).await;
        let first = format!("{start:020}.log");
        let names: Vec<String> =
            sakia_io::fs::list_dir(PARTITION_DIR.as_ref()).await.unwrap().into_iter().map(|entry| entry.name).collect();
        let logs: Vec<&String> = names.iter().filter(|name| name.ends_with(".log")).collect();
        assert_eq!((logs.len(), logs[0]), (log.segments(), &first));
    });
}

fn tiered_for_five_seconds() -> LogConfig {
    let retention = RetentionConfig { bytes: None, age: Some(Duration::from_secs(5)) };
    LogConfig { retention, deleted_records: DeletedRecords::InTieredStorage, ..small_segments() }
}

#[test]
fn idle_active_segment_is_rolled_and_deleted_after_upload() {
    TestMachine::new(43).run(async {
        let log = open(LogConfig { deletes_copied_only: true, ..tiered_for_five_seconds() }, closed()).await;
        append(&log, &batch(3, 10, 1000)).await;
        log.apply_retention(6002, Offset::ZERO).await.unwrap();
        assert_eq!(log.segments(), 1, "the newest record has not expired");
        log.apply_retention(6003, Offset::ZERO).await.unwrap();
        // Segments are finalized in the background, and the flush waits for that.
        log.flush().await.unwrap();
        assert_eq!(
            log.next_closed_segment(Offset::ZERO, log.written_offset()).map(|segment| segment.next),
            Some(offset(3))
        );
        assert_eq!(log.local_log_start_offset(), Offset::ZERO, "the segment has not been uploaded yet");
        log.apply_retention(6003, offset(3)).await.unwrap();
        assert_eq!((log.log_start_offset(), log.local_log_start_offset()), (Offset::ZERO, offset(3)));
    });
}

#[test]
fn uncopied_segment_expires_only_after_it_has_been_synced() {
    TestMachine::new(44).run(async {
        let log = open(tiered_for_five_seconds(), closed()).await;
        append(&log, &batch(3, 10, 1000)).await;
        assert!(!log.expire_uncopied_segments(6003, offset(3)).await.unwrap());
        log.apply_retention(6003, Offset::ZERO).await.unwrap();
        assert_eq!(log.segments(), 2, "the expired active segment is rolled");
        log.flush().await.unwrap();
        assert!(log.expire_uncopied_segments(6003, offset(3)).await.unwrap());
        assert_eq!((log.log_start_offset(), log.recovery_point()), (offset(3), offset(3)));
    });
}

#[test]
fn active_segment_with_future_timestamp_is_deleted_after_upload() {
    TestMachine::new(45).run(async {
        let log = open(LogConfig { deletes_copied_only: true, ..tiered_for_five_seconds() }, closed()).await;
        let now_ms = wall_clock_ms();
        log.append_as_leader(&batch(1, 10, now_ms + 3_600_000), epoch(0), now_ms).unwrap();
        wait_until_written(&log).await;
        log.apply_retention(now_ms + 4000, Offset::ZERO).await.unwrap();
        assert_eq!(log.segments(), 1, "the segment was modified recently");
        log.apply_retention(now_ms + 6000, Offset::ZERO).await.unwrap();
        assert_eq!(log.segments(), 2, "the segment is rolled for upload");
        log.flush().await.unwrap();
        log.apply_retention(now_ms + 12_000, offset(1)).await.unwrap();
        assert_eq!((log.log_start_offset(), log.local_log_start_offset()), (Offset::ZERO, offset(1)));
    });
}

#[test]
fn busy_writer_does_not_starve_retention_or_flush() {
    TestMachine::new(20).run(async {
        let retention = RetentionConfig { bytes: Some(3 << 20), age: None };
        let roll = RollConfig { bytes: 1 << 20, age: Duration::from_hours(1) };
        let log = open(LogConfig { retention, roll, ..small_segments() }, closed()).await;
        let busy = log.clone();
        // Keep the writer continuously busy.
        let producer = spawn(TaskPriority::Foreground, async move {
            for number in 0.. {
                if busy.append_as_leader(&batch(1, 4000, number), epoch(0), 0).is_err() {
                    sakia_io::sleep(Duration::from_micros(100)).await;
                }
                sakia_io::sleep(Duration::from_micros(20)).await;
            }
        });
        for _ in 0..20 {
            sakia_io::sleep(Duration::from_millis(5)).await;
            let soon = Duration::from_millis(200);
            sakia_io::timeout(soon, log.apply_retention(0, log.written_offset()))
                .await
                .expect("retention must not starve")
                .unwrap();
            sakia_io::timeout(soon, log.flush()).await.expect("flush must not starve").unwrap();
        }
        assert!(log.log_start_offset() > Offset::ZERO);
        drop(producer);
    });
}

#[test]
fn timestamp_search_reads_batches_of_any_decompressed_size() {
    TestMachine::new(9).run(async {
        let log = open(LogConfig::default(), closed()).await;
        let mut builder = BatchBuilder::new(Compression::Zstd);
        let zeros = vec![0; 3 << 20];
        for timestamp_ms in 0..4 {
            builder.push(NewRecord { timestamp_ms, value: Some(&zeros), ..NewRecord::default() });
        }
        append(&log, &builder.build()).await;
        for number in 0..4 {
            let found = log.offset_for_timestamp(TimestampQuery::At(number), log.written_offset()).await.unwrap();
            assert_eq!(found, Some((number, offset(number))));
        }
    });
}

#[test]
fn timestamp_search_finds_records_inside_batches_for_all_codecs() {
    TestMachine::new(9).run(async {
        let log = open(small_segments(), closed()).await;
        for compression in
            [Compression::None, Compression::Lz4, Compression::Zstd, Compression::Gzip, Compression::Snappy]
        {
            let mut builder = BatchBuilder::new(compression);
            let start = log.log_end_offset().get() * 1000;
            for late in [5, 9, 7] {
                builder.push(NewRecord { timestamp_ms: start + late, value: Some(b"value"), ..NewRecord::default() });
            }
            append(&log, &builder.build()).await;
        }
        let find = async |query| log.offset_for_timestamp(query, log.written_offset()).await.unwrap();
        for number in 0..5 {
            let base = number * 3;
            assert_eq!(find(TimestampQuery::At(base * 1000 + 5)).await, Some((base * 1000 + 5, offset(base))));
            assert_eq!(find(TimestampQuery::At(base * 1000 + 6)).await, Some((base * 1000 + 9, offset(base + 1))));
        }
        assert_eq!(find(TimestampQuery::Max).await, Some((12_009, offset(13))));
        assert_eq!(find(TimestampQuery::At(12_010)).await, None);
        let bounded = log.offset_for_timestamp(TimestampQuery::At(12_005), offset(12)).await.unwrap();
        assert_eq!(bounded, None, "records at or above the bound are ignored");
        log.advance_log_start_offset(offset(1));
        assert_eq!(
            find(TimestampQuery::At(0)).await,
            Some((9, offset(1))),
            "records below the log start offset are ignored"
        );
    });
}

#[test]
fn follower_append_must_continue_the_log() {
    TestMachine::new(10).run(async {
        let log = open(small_segments(), closed()).await;
        let first = replicated(&batch(5, 10, 0), offset(0), epoch(3));
        assert_eq!(log.append_as_follower(&first, GapPolicy::Contiguous).unwrap(), offset(5));
        let rejection = |bytes: &[u8], continuation| match log.append_as_follower(bytes, continuation) {
            Err(LogError::Rejected(rejection)) => rejection,
            other => panic!("{other:?}"),
        };
        let at_end = ReplicaAppendError::UnexpectedOffset { base: offset(0), end: offset(5) };
        assert_eq!(rejection(&first, GapPolicy::AllowGaps), at_end);
        let gap = replicated(&batch(2, 10, 0), offset(8), epoch(3));
        assert_eq!(
            rejection(&gap, GapPolicy::Contiguous),
            ReplicaAppendError::UnexpectedOffset { base: offset(8), end: offset(5) }
        );
        let older = replicated(&batch(1, 10, 0), offset(5), epoch(2));
        assert!(matches!(rejection(&older, GapPolicy::Contiguous), ReplicaAppendError::InvalidEpoch { .. }));
        let mut torn = replicated(&batch(1, 10, 0), offset(5), epoch(3)).to_vec();
        let whole = torn.len();
        torn.extend_from_slice(&replicated(&batch(1, 10, 0), offset(6), epoch(3))[..70]);
        assert_eq!(rejection(&torn, GapPolicy::Contiguous), ReplicaAppendError::IncompleteBatch { valid_bytes: whole });
        assert_eq!(log.log_end_offset(), offset(5), "a rejected append leaves the log unchanged");

        assert_eq!(log.append_as_follower(&gap, GapPolicy::AllowGaps).unwrap(), offset(10));
        wait_until_written(&log).await;
        for requested in 5..10 {
            let read = log.read(offset(requested), offset(10), 10_000, AtLeastOne::Yes).await.unwrap();
            assert_eq!(outline(&read.bytes.concat()), vec![(8, 10, 3)], "read from offset {requested} in the gap");
        }
        release(&log).await;
        let read = log.read(offset(6), offset(10), 10_000, AtLeastOne::Yes).await.unwrap();
        assert_eq!(outline(&read.bytes.concat()), vec![(8, 10, 3)], "read from disk");
    });
}

#[test]
fn leader_epoch_without_records_counts_as_latest() {
    TestMachine::new(11).run(async {
        let log = open(small_segments(), closed()).await;
        log.begin_epoch(epoch(4));
        assert_eq!(log.end_offset_for_epoch(epoch(4)), Some((epoch(4), offset(0))));
        append_in(&log, 4).await;
        log.begin_epoch(epoch(6));
        assert_eq!(log.latest_epoch(), Some(epoch(4)));
        let ends = [(3, Some((3, 0))), (4, Some((4, 2))), (5, Some((4, 2))), (6, Some((6, 2))), (7, None)];
        for (requested, expected) in ends {
            let found = log.end_offset_for_epoch(epoch(requested)).map(|(epoch, end)| (epoch.get(), end.get()));
            assert_eq!(found, expected, "epoch {requested}");
        }
    });
}

async fn append_in(log: &Log, leader_epoch: i32) {
    log.append_as_leader(&batch(2, 10, 0), epoch(leader_epoch), 0).unwrap();
    wait_until_written(log).await;
}

#[test]
fn unwritten_records_can_be_leased_but_not_read() {
    TestMachine::new(12).run(async {
        let log = open(small_segments(), closed()).await;
        append(&log, &batch(2, 10, 0)).await;
        log.append_as_leader(&batch(2, 10, 50), epoch(0), 0).unwrap();
        log.begin_epoch(epoch(1));
        log.append_as_leader(&batch(2, 10, 90), epoch(1), 0).unwrap();
        assert_eq!((log.written_offset(), log.log_end_offset()), (offset(2), offset(6)));
        let read = log.read(offset(2), offset(6), 1000, AtLeastOne::Yes).await.unwrap();
        assert!(read.is_empty() && read.next == offset(2));
        let leased = log.lease(offset(0), 1 << 20).unwrap();
        assert_eq!((leased.next, leased.max_timestamp_ms), (offset(4), 51), "a lease ends at the epoch boundary");
        let next = log.lease(leased.next, 1).unwrap();
        assert_eq!((next.next, next.leader_epoch), (offset(6), epoch(1)));
        assert!(log.lease(offset(6), 1).is_none());
        assert_eq!(
            log.end_offset_for_epoch(epoch(0)),
            Some((epoch(0), offset(2))),
            "only written offsets are reported (R1)"
        );
    });
}

#[test]
fn cancelled_write_takes_the_log_offline() {
    let outcomes = [1, 30, 100, 200, 300, 500, 2000].map(|micros| {
        TestMachine::new(14).run(async move {
            let log = open(small_segments(), closed()).await;
            append(&log, &batch(1, 10, 0)).await;
            let _write_guard = log.writer().write_lock.lock().await;
            log.store().open_for_write(Offset::ZERO).await.unwrap();
            let write = log.writer().write_segments_locked(offset(1));
            let is_cancelled = sakia_io::timeout(Duration::from_micros(micros), write).await.is_err();
            assert_eq!(log.is_offline(), is_cancelled);
            is_cancelled
        })
    });
    assert!(outcomes.contains(&true));
}

#[test]
fn idle_log_releases_chunks_and_resumes_in_the_same_block() {
    TestMachine::new(15).run(async {
        let log = open(small_segments(), closed()).await;
        let memory = log.resources().memory.clone();
        for number in 0..3 {
            let last = append(&log, &batch(1, 10, 0)).await;
            sakia_io::sleep(Duration::from_secs(5)).await;
            assert_eq!(log.writer().file_end().offset, log.log_end_offset(), "a quiet log writes its segment");
            assert!(memory.in_use() > 0 && !log.is_cold(last), "not idle yet");
            sakia_io::sleep(Duration::from_secs(7)).await;
            assert_eq!((memory.in_use(), log.is_cold(last)), (0, true));
            assert!(log.store().segments().active().file.is_none());
            assert_eq!(outline(&read_all(&log).await).len(), number + 1);
        }
    });
}

#[test]
fn append_fails_without_memory_and_succeeds_after_release() {
    TestMachine::new(16).run(async {
        let resources = resources(64 * 1024);
        let log = Log::open(PARTITION_DIR.as_ref(), "orders", key(), small_segments(), resources.clone(), closed())
            .await
            .unwrap();
        let hoard = resources.memory.arena.chunk(64 * 1024).unwrap();
        let rejected = log.append_as_leader(&batch(1, 10, 0), epoch(0), 0);
        assert!(matches!(rejected, Err(AppendError::Busy(_))));
        let bytes = replicated(&batch(1, 10, 0), offset(0), epoch(0));
        assert!(matches!(log.append_as_follower(&bytes, GapPolicy::Contiguous), Err(LogError::Busy(_))));
        assert_eq!(log.log_end_offset(), Offset::ZERO);
        drop(hoard);
        assert_eq!(log.append_as_follower(&bytes, GapPolicy::Contiguous).unwrap(), offset(1));
    });
}

#[test]
fn follower_appends_batches_larger_than_its_memory_one_at_a_time() {
    TestMachine::new(16).run(async {
        let resources = resources(64 * 1024);
        let config = LogConfig::default();
        let log = Log::open(PARTITION_DIR.as_ref(), "orders", key(), config, resources, closed()).await.unwrap();
        let large = batch(1, 100_000, 0);
        assert!(matches!(log.append_as_leader(&large, epoch(0), 0), Err(AppendError::Busy(_))));
        let batches = [0, 1, 2].map(|base| replicated(&large, offset(base), epoch(0)));
        assert_eq!(log.append_as_follower(&batches.concat(), GapPolicy::Contiguous).unwrap(), offset(1));
        for bytes in &batches[1..] {
            while let Err(error) = log.append_as_follower(bytes, GapPolicy::Contiguous) {
                assert!(matches!(error, LogError::Busy(_)), "{error}");
                log.wait_for_space().await;
            }
        }
        wait_until_written(&log).await;
        assert!(read_all(&log).await == batches.concat());
    });
}

#[test]
fn flush_syncs_segment_rolled_by_a_rejected_append() {
    for seed in 0..20 {
        let site = TestMachine::new(seed);
        let point = site.run(async {
            let log = open(small_segments(), closed()).await;
            for number in 0..5 {
                log.append_as_leader(&batch(1, 3000, number), epoch(0), 0).unwrap();
                log.wait_until_written().await.unwrap();
            }
            // This batch needs a new chunk in the next segment, but no memory is left.
            let _leases = [0, 2, 4].map(|from| log.lease(offset(from), 1));
            let arena = &log.resources().memory.arena;
            let _hoard: Vec<_> =
                [1 << 20, 4096].iter().flat_map(|len| std::iter::from_fn(|| arena.chunk(*len).ok())).collect();
            let rejected = log.append_as_leader(&batch(1, 3000, 5), epoch(0), 0);
            assert!(matches!(rejected, Err(AppendError::Busy(_))));
            assert_eq!(log.segments(), 2);
            log.flush().await.unwrap()
        });
        assert_eq!(point, offset(5));
        site.machine.crash(Crash::PowerLoss);
        site.machine.power_on();
        let recovery_info = RecoveryInfo { recovery_point: Some(point), ..crashed() };
        let left = site.run(async move { open(small_segments(), recovery_info).await.written_offset() });
        assert_eq!(left, point, "seed {seed}");
    }
}

#[test]
fn flush_covers_segment_rolled_before_it_is_written() {
    TestMachine::new(48).run(async {
        let roll = RollConfig { bytes: 100_000, ..small_segments().roll };
        let config = LogConfig { roll, ..small_segments() };
        let log =
            Log::open(PARTITION_DIR.as_ref(), "orders", key(), config, resources(1 << 20), closed()).await.unwrap();
        log.append_as_leader(&batch(1, 3000, 0), epoch(0), 0).unwrap();
        let busy = log.writer().write_lock.lock().await;
        let flushed = log.clone();
        let flushing = spawn(TaskPriority::Foreground, async move { flushed.flush().await });
        sakia_io::sleep(Duration::from_millis(1)).await;
        // Append more than one write can cover.
        for number in (1..).take_while(|_| log.segments() == 1) {
            log.append_as_leader(&batch(1, 3000, number), epoch(0), 0).unwrap();
        }
        drop(busy);
        assert!(flushing.await.unwrap() >= offset(1), "records appended before the flush are synced");
    });
}

#[test]
fn flush_writes_correct_index_during_concurrent_roll() {
    let site = TestMachine::new(49);
    let disk = site.machine.disk();
    site.run(async move {
        let log = open(small_segments(), closed()).await;
        for number in 0..7 {
            append(&log, &batch(1, 1777, number)).await;
        }
        let flushed = log.clone();
        let flushing = spawn(TaskPriority::Foreground, async move { flushed.flush().await });
        // Let the flush reach its sync.
        sakia_io::yield_now().await;
        for number in (7..).take_while(|_| log.segments() == 1) {
            log.append_as_leader(&batch(1, 1777, number), epoch(0), 0).unwrap();
        }
        flushing.await.unwrap();
        let index = disk.content(TestMachine::path("00000000000000000000.index")).unwrap();
        assert_eq!(
            index.len(),
            2 * OFFSET_ENTRY_BYTES,
            "seven batches yield two entries, and the next segment has none"
        );
    });
}

#[test]
fn flush_messages_of_one_makes_written_records_survive_power_loss() {
    for seed in 0..60 {
        let site = TestMachine::new(seed);
        let stored = shared(Offset::ZERO);
        let seen = std::rc::Rc::clone(&stored);
        let client = site.world.spawn_client(&site.machine, async move {
            let log = open(LogConfig { flush_messages: Some(1), ..small_segments() }, closed()).await;
            for number in 0.. {
                append(&log, &batch(2, 700, number)).await;
                *seen.borrow_mut() = log.written_offset();
            }
        });
        // Crash after a different batch for each seed, including the first batch of a segment.
        let until = offset(2 + i64::try_from(seed).unwrap());
        site.world.run_until(Duration::from_secs(60), |_| *stored.borrow() >= until).unwrap();
        assert!(!client.is_done());
        site.machine.crash(Crash::PowerLoss);
        site.machine.power_on();
        let left = site.run(async { open(small_segments(), crashed()).await.written_offset() });
        assert!(left >= *stored.borrow(), "seed {seed}: {left} of {}", stored.borrow());
    }
}

#[test]
fn closed_log_allows_accessors_and_rejects_operations() {
    TestMachine::new(17).run(async {
        let log = open(small_segments(), closed()).await;
        append(&log, &batch(2, 10, 0)).await;
        log.close().await.unwrap();
        assert_eq!((log.written_offset(), log.recovery_point()), (offset(2), offset(2)));
        assert!(matches!(log.close().await, Err(LogError::Closed)));
        assert!(matches!(log.flush().await, Err(LogError::Closed)));
        assert!(matches!(log.roll_if_due(i64::MAX).await, Err(LogError::Closed)));
        assert_eq!(log.segments(), 1, "a closed log does not roll");
        assert!(matches!(log.wait_until_written().await, Err(LogError::Closed)));
        assert!(matches!(log.read(offset(0), offset(2), 1, AtLeastOne::Yes).await, Err(LogError::Closed)));
        let rejected = log.append_as_leader(&batch(2, 10, 0), epoch(0), 0);
        assert!(matches!(rejected, Err(AppendError::Log(LogError::Closed))));
    });
}

#[test]
fn close_during_write_persists_all_appended_records() {
    let site = TestMachine::new(52);
    site.run(async {
        let log = open(small_segments(), closed()).await;
        for number in 0..12 {
            log.append_as_leader(&batch(1, 1777, number), epoch(0), 0).unwrap();
        }
        // Start a write, and append more while it is in flight.
        sakia_io::yield_now().await;
        log.append_as_leader(&batch(1, 1777, 12), epoch(0), 0).unwrap();
        log.close().await.unwrap();
    });
    site.run(async { assert_eq!(open(small_segments(), closed()).await.written_offset(), offset(13)) });
}

#[test]
fn full_truncation_to_new_offset_survives_restart() {
    let site = TestMachine::new(18);
    site.run(async {
        let log = open(small_segments(), closed()).await;
        for number in 0..30 {
            append(&log, &batch(1, 1777, number)).await;
        }
        log.truncate_fully_and_start_at(offset(500)).await.unwrap();
        assert_eq!(
            (log.log_start_offset(), log.written_offset(), log.log_end_offset(), log.segments()),
            (offset(500), offset(500), offset(500), 1)
        );
        let bytes = replicated(&batch(3, 10, 0), offset(500), epoch(7));
        log.append_as_follower(&bytes, GapPolicy::Contiguous).unwrap();
        wait_until_written(&log).await;
    });
    site.machine.crash(Crash::Kill);
    site.machine.power_on();
    site.run(async {
        let log = open(small_segments(), crashed()).await;
        assert_eq!(
            (log.log_start_offset(), log.written_offset(), log.latest_epoch()),
            (offset(500), offset(503), Some(epoch(7)))
        );
        log.truncate(offset(3)).await.unwrap();
        assert_eq!((log.log_start_offset(), log.written_offset(), log.latest_epoch()), (offset(3), offset(3), None));
    });
}

#[test]
fn backfill_restores_earlier_records_across_restart() {
    let older = || -> [Bytes; 3] {
        let written = [(produced(1, 0, 0, 10), 0), (produced(2, 0, 0, 10), 10), (produced(1, 0, 10, 10), 20)];
        written.map(|(batch, base)| replicated(&batch, offset(base), epoch(1)))
    };
    let site = TestMachine::new(41);
    site.run(async move {
        let log = open(small_segments(), closed()).await;
        let epochs = EpochCache::of(&[(1, 0)]);
        let mut producers = ProducerState::default();
        for batch in older() {
            producers.record(&BatchHeader::parse(&batch).unwrap(), None);
        }
        log.begin_backfill(offset(5)).await.unwrap();
        let producers = Some(snapshot::encode(&producers).into());
        log.reset(LogReset { at: offset(30), start: offset(5), epochs, producers }).await.unwrap();
        append(&log, &produced(3, 0, 0, 10)).await;
        let retention = RetentionConfig { bytes: Some(0), age: None };
        log.update_config(LogConfig { retention, ..small_segments() });
        log.apply_retention(0, log.written_offset()).await.unwrap();
        assert_eq!(
            (log.log_start_offset(), log.local_log_start_offset(), log.needs_backfill()),
            (offset(5), offset(30), true)
        );
        let [first, second, third] = older();
        let gap = log.prepend_segment(vec![first]).await;
        assert!(matches!(gap, Err(LogError::Rejected(ReplicaAppendError::UnexpectedOffset { .. }))));
        log.prepend_segment(vec![second, third]).await.unwrap();
    });
    site.machine.crash(Crash::Kill);
    site.machine.power_on();
    site.run(async move {
        let recovery_info = RecoveryInfo {
            last_shutdown: ShutdownKind::Killed,
            recovery_point: Some(offset(30)),
            ..RecoveryInfo::default()
        };
        let log = open(small_segments(), recovery_info).await;
        assert_eq!(
            (log.log_start_offset(), log.local_log_start_offset(), log.needs_backfill()),
            (offset(5), offset(10), true)
        );
        let again = log.append_as_leader(&produced(1, 0, 0, 10), epoch(1), 0).unwrap();
        assert_eq!(
            (again.kind, again.base),
            (AppendKind::Duplicate, offset(0)),
            "the original has not been backfilled yet"
        );
        let [first, ..] = older();
        assert!(!log.try_finish_backfill(None).await.unwrap());
        log.prepend_segment(vec![first]).await.unwrap();
        assert!(!log.needs_backfill());
        assert!(log.try_finish_backfill(None).await.unwrap());
        let all = read_all(&log).await;
        let expected: Vec<u8> = older().iter().flat_map(|batch| batch.to_vec()).collect();
        assert!(all.starts_with(&expected));
        assert_eq!((log.written_offset(), outline(&all).len()), (offset(40), 4));
    });
    assert!(!site.names().iter().any(|name| name.starts_with("older")));
}

#[test]
fn prepended_segment_may_have_gaps_except_at_its_end() {
    let at = |base| replicated(&batch(2, 10, 0), offset(base), epoch(1));
    let config = || LogConfig { deleted_records: DeletedRecords::InTieredStorage, ..small_segments() };
    let site = TestMachine::new(41);
    site.run(async move {
        let log = open(config(), closed()).await;
        let epochs = EpochCache::of(&[(1, 0)]);
        log.reset(LogReset { at: offset(30), start: offset(5), epochs, producers: None }).await.unwrap();
        for invalid in [vec![], vec![at(10), at(27)], vec![at(10), at(29)], vec![at(27), at(28)]] {
            let prepended = log.prepend_segment_with_gaps(offset(5), invalid).await;
            assert!(matches!(prepended, Err(LogError::Rejected(ReplicaAppendError::UnexpectedOffset { .. }))));
        }
        log.prepend_segment_with_gaps(offset(5), vec![at(10), at(28)]).await.unwrap();
        assert_eq!((log.first_segment_base_offset(), log.compacted_end()), (offset(5), offset(28)));
    });
    site.machine.crash(Crash::PowerLoss);
    site.machine.power_on();
    site.run(async move {
        let log = open(config(), crashed()).await;
        assert_eq!((log.local_log_start_offset(), log.written_offset()), (offset(5), offset(30)));
        assert_eq!(read_all(&log).await, [at(10), at(28)].concat());
    });
}

#[test]
fn backfilled_fillers_are_divided_among_segments() {
    let site = TestMachine::new(41);
    let end = offset(5_000_000_000);
    site.run(async move {
        let log = open(small_segments(), closed()).await;
        log.begin_backfill(offset(0)).await.unwrap();
        log.reset(LogReset { at: end, start: offset(0), epochs: EpochCache::default(), producers: None })
            .await
            .unwrap();
        let fillers = sakia_protocol::mirror::Continuation::for_gap(offset(0), end, Vec::new()).unwrap().take(10);
        log.prepend_segment(vec![fillers.clone()]).await.unwrap();
        assert_eq!((log.segments(), log.needs_backfill()), (4, false));
        assert_eq!(read_all(&log).await, fillers);
    });
}

/// Creates a log that needs backfill and has five segments after the missing records.
async fn backfilling_log(dir: &str) -> Log {
    let log = open_in(dir.as_ref(), small_segments(), closed()).await;
    log.begin_backfill(offset(5)).await.unwrap();
    let epochs = EpochCache::default();
    let producers = None;
    log.reset(LogReset { at: offset(30), start: offset(5), epochs, producers }).await.unwrap();
    for number in 0..40 {
        append(&log, &batch(1, 1777, number)).await;
    }
    log
}

#[test]
fn reset_restores_a_large_snapshot_unless_it_belongs_to_a_longer_log() {
    let count = i64::try_from(2 * PRODUCERS_ON_SHARD_MAX).unwrap();
    let mut state = ProducerState::default();
    for id in 0..count {
        state.record(&BatchHeader::parse(&replicated(&produced(id, 0, 0, 1), offset(id), epoch(0))).unwrap(), None);
    }
    TestMachine::new(47).run(async move {
        let log = open(small_segments(), closed()).await;
        for (at, is_valid) in [(offset(count), true), (offset(count - 1), false)] {
            let producers = Some(snapshot::encode(&state).into());
            log.reset(LogReset { at, start: offset(0), epochs: EpochCache::default(), producers }).await.unwrap();
            assert!(log.producers() == if is_valid { state.clone() } else { ProducerState::default() });
            assert_eq!(fs::exists(&FileKind::Snapshot.path(PARTITION_DIR.as_ref(), at)).await.unwrap(), is_valid);
        }
    });
}

#[test]
fn reset_file_has_the_epochs_and_then_the_snapshot() {
    TestMachine::new(1).run(async {
        backfilling_log(PARTITION_DIR).await;
        for (snapshot, expected) in [(None, &b"0\n1\n3 5\n"[..]), (Some(&[7_u8, 0, 8][..]), b"0\n1\n3 5\n\0\x07\0\x08")]
        {
            commit_reset(PARTITION_DIR.as_ref(), offset(100), &EpochCache::of(&[(3, 5)]), snapshot).await.unwrap();
            assert_eq!(fs::read_file(&TestMachine::path(RESET_FILE)).await.unwrap(), expected);
        }
    });
}

/// The parts of the file become state files, which recovery validates and discards as it does after any corruption.
#[test]
fn corrupt_reset_file_still_discards_the_old_records() {
    let cases = [(&b""[..], None), (b"0\n1\n3 x\n", None), (b"0\n1\n3 5\n\0no snapshot", Some(epoch(3)))];
    for (contents, expected_epoch) in cases {
        let site = TestMachine::new(1);
        site.run(async move {
            backfilling_log(PARTITION_DIR).await.flush().await.unwrap();
            fs::replace_file(&TestMachine::path(RESET_FILE), contents.to_vec()).await.unwrap();
        });
        site.machine.crash(Crash::PowerLoss);
        site.machine.power_on();
        site.run(async move {
            let log = open(small_segments(), crashed()).await;
            assert_eq!(log.first_segment_base_offset()..log.log_end_offset(), offset(100)..offset(100));
            assert_eq!(log.with_epochs(|epochs| epochs.epoch_at(offset(50))), expected_epoch);
            assert!(!fs::exists(&TestMachine::path(RESET_FILE)).await.unwrap());
        });
    }
}

/// The log restarts at its start offset, below its first segment, at the base offset of a segment, inside one, at its
/// end, or beyond it. It does so with or without epochs and a producer snapshot. The checkpointed recovery point can be
/// that of the old log or of the new one.
#[test]
fn crash_during_reset_leaves_the_old_log_or_the_new_one() {
    let resets = [(5, false), (10, true), (38, true), (38, false), (50, true), (70, true), (100, true), (100, false)];
    let cases = resets.into_iter().flat_map(|reset| [(reset, Crash::Kill), (reset, Crash::PowerLoss)]);
    for ((at, has_state), crash) in cases {
        for operations in 0.. {
            let site = TestMachine::new(operations);
            let recovery_point = shared(None);
            let flushed = recovery_point.clone();
            let client = site.world.spawn_client(&site.machine, async move {
                let log = backfilling_log(PARTITION_DIR).await;
                let point = log.flush().await.unwrap();
                flushed.replace(Some(point));
                let epochs = if has_state { EpochCache::of(&[(3, 5)]) } else { EpochCache::default() };
                let producers = has_state.then(|| snapshot::encode(&ProducerState::default()).into());
                log.reset(LogReset { at: offset(at), start: offset(5), epochs, producers }).await.unwrap();
            });
            site.world.run_until(LIMIT, |_| recovery_point.borrow().is_some()).unwrap();
            let until = site.world.operations() + operations;
            site.world.run_until(LIMIT, |world| world.operations() >= until || client.is_done()).unwrap();
            let is_done = client.is_done();
            site.machine.crash(crash);
            site.machine.power_on();
            site.run(async move {
                let recovery_point = if operations % 2 == 0 { recovery_point.take() } else { Some(offset(at)) };
                let log = open(small_segments(), RecoveryInfo { recovery_point, ..crashed() }).await;
                let context = format!("reset to {at}, {crash:?} after {operations} operations");
                let offsets = log.first_segment_base_offset()..log.log_end_offset();
                let epoch_at = |at| log.with_epochs(|epochs| epochs.epoch_at(offset(at)));
                if is_done || offsets.is_empty() {
                    assert_eq!(offsets, offset(at)..offset(at), "{context}");
                    assert_eq!(epoch_at(5), has_state.then_some(epoch(3)), "{context}");
                    let snapshot = FileKind::Snapshot.path(PARTITION_DIR.as_ref(), offset(at));
                    assert!(!has_state || fs::exists(&snapshot).await.unwrap(), "{context}");
                    return;
                }
                assert_eq!((offsets, epoch_at(30)), (offset(30)..offset(70), Some(epoch(0))), "{context}");
                for next in (30..70).map(offset) {
                    let read = log.read(next, offset(70), 1, AtLeastOne::Yes).await;
                    assert_eq!(read.ok().and_then(|read| read.base()), Some(next), "{context}");
                }
            });
            if is_done {
                break;
            }
        }
    }
}

/// The log of a new replica restarts after the tiered records, before its log start offset has been checkpointed.
#[test]
fn crash_during_or_after_reset_keeps_tiered_records_and_their_epochs() {
    let tiered = || LogConfig { deleted_records: DeletedRecords::InTieredStorage, ..small_segments() };
    for (has_epochs, crash) in [true, false].into_iter().flat_map(|it| [(it, Crash::Kill), (it, Crash::PowerLoss)]) {
        for operations in 0.. {
            let site = TestMachine::new(operations);
            let client = site.world.spawn_client(&site.machine, async move {
                let log = open(tiered(), closed()).await;
                let epochs = if has_epochs { EpochCache::of(&[(0, 0)]) } else { EpochCache::default() };
                log.reset(LogReset { at: offset(30), start: Offset::ZERO, epochs, producers: None }).await.unwrap();
                append(&log, &batch(1, 10, 0)).await;
                log.flush().await.unwrap();
            });
            site.world.run_until(LIMIT, |world| world.operations() >= operations || client.is_done()).unwrap();
            let is_done = client.is_done();
            site.machine.crash(crash);
            site.machine.power_on();
            site.run(async move {
                let log = open(tiered(), crashed()).await;
                assert_eq!(log.log_start_offset(), Offset::ZERO, "{crash:?} after {operations} operations");
                let expected = (has_epochs && log.log_end_offset() >= offset(30)).then_some(epoch(0));
                let found = log.with_epochs(|epochs| epochs.epoch_at(Offset::ZERO));
                assert_eq!(found, expected, "{crash:?} after {operations} operations");
            });
            if is_done {
                break;
            }
        }
    }
}

async fn retain(log: &Log, retention: RetentionConfig, older: DeletedRecords, now_ms: i64) -> (Offset, bool) {
    log.update_config(LogConfig { retention, deleted_records: older, ..small_segments() });
    (log.apply_retention(now_ms, log.written_offset()).await.unwrap(), log.needs_backfill())
}

#[test]
fn missing_records_expire_with_the_first_deleted_segment() {
    let site = TestMachine::new(42);
    site.run(async {
        let now_ms = wall_clock_ms();
        let log = backfilling_log("/data/orders-1").await;
        let by_size = RetentionConfig { bytes: Some(20_000), age: None };
        assert_eq!(
            retain(&log, by_size, DeletedRecords::InTieredStorage, now_ms).await,
            (offset(5), true),
            "retention is deferred during backfill with tiered storage"
        );
        let (start, needs_backfill) = retain(&log, by_size, DeletedRecords::Discarded, now_ms).await;
        assert!(
            start > offset(30) && start == log.first_segment_base_offset() && !needs_backfill && log.bytes() >= 20_000
        );
        let log = backfilling_log("/data/orders-2").await;
        let by_age = RetentionConfig { bytes: None, age: Some(Duration::from_hours(1)) };
        let later_ms = now_ms + 2 * 3_600_000;
        // The local records have timestamps from 1970, but the missing ones may be newer.
        assert_eq!(retain(&log, by_age, DeletedRecords::Discarded, now_ms).await, (offset(5), true));
        assert_eq!(retain(&log, by_age, DeletedRecords::Discarded, later_ms).await, (offset(70), false));
    });
}

#[test]
fn truncation_succeeds_when_retention_concurrently_passes_its_offset() {
    TestMachine::new(50).run(async {
        let retention = RetentionConfig { bytes: Some(0), age: None };
        let log = open(LogConfig { retention, ..small_segments() }, closed()).await;
        for number in 0..40 {
            append(&log, &batch(1, 1777, number)).await;
        }
        let busy = log.store().maintenance_lock.lock().await;
        let retained = log.clone();
        let truncated = log.clone();
        let retaining =
            spawn(
                TaskPriority::Foreground,
                async move { retained.apply_retention(0, retained.written_offset()).await },
            );
        sakia_io::sleep(Duration::from_millis(1)).await;
        let truncating = spawn(TaskPriority::Foreground, async move { truncated.truncate(offset(3)).await });
        sakia_io::sleep(Duration::from_millis(1)).await;
        drop(busy);
        retaining.await.unwrap();
        truncating.await.unwrap();
        assert_eq!((log.log_start_offset(), log.written_offset(), log.bytes()), (offset(3), offset(3), 0));
    });
}

#[test]
fn enabling_tiering_during_retention_keeps_local_segments() {
    TestMachine::new(43).run(async {
        let retention = RetentionConfig { bytes: Some(0), age: None };
        let log = open(LogConfig { retention, ..small_segments() }, closed()).await;
        for number in 0..40 {
            append(&log, &batch(1, 1777, number)).await;
        }
        log.flush().await.unwrap();
        let busy = log.store().maintenance_lock.lock().await;
        let retained = log.clone();
        let retaining =
            spawn(
                TaskPriority::Foreground,
                async move { retained.apply_retention(0, retained.written_offset()).await },
            );
        sakia_io::sleep(Duration::from_millis(1)).await;
        let older = DeletedRecords::InTieredStorage;
        let deletes_copied_only = true;
        log.update_config(LogConfig { retention, deleted_records: older, deletes_copied_only, ..small_segments() });
        drop(busy);
        retaining.await.unwrap();
        assert_eq!((log.log_start_offset(), log.first_segment_base_offset()), (Offset::ZERO, Offset::ZERO));
    });
}

#[test]
fn enabling_tiering_during_retention_finalizes_the_rolled_segment() {
    TestMachine::new(44).run(async {
        let retention = RetentionConfig { bytes: None, age: Some(Duration::from_secs(5)) };
        let log = open(LogConfig { retention, ..small_segments() }, closed()).await;
        append(&log, &batch(3, 10, 1000)).await;
        let busy = log.writer().write_lock.lock().await;
        let retained = log.clone();
        let retaining = spawn(TaskPriority::Foreground, async move {
            retained.apply_retention(10_000, retained.written_offset()).await
        });
        sakia_io::sleep(Duration::from_millis(1)).await;
        let older = DeletedRecords::InTieredStorage;
        let deletes_copied_only = true;
        log.update_config(LogConfig { retention, deleted_records: older, deletes_copied_only, ..small_segments() });
        drop(busy);
        assert_eq!(retaining.await.unwrap(), Offset::ZERO);
        // Wait for background finalization, which must happen without a further append.
        sakia_io::sleep(Duration::from_secs(1)).await;
        assert_eq!(
            log.next_closed_segment(Offset::ZERO, log.written_offset()).map(|segment| segment.next),
            Some(offset(3))
        );
    });
}

#[test]
fn snapshot_of_deleted_log_does_not_take_it_offline() {
    TestMachine::new(44).run(async {
        let log = open(small_segments(), closed()).await;
        append(&log, &batch(3, 10, 0)).await;
        log.close().await.unwrap();
        sakia_io::fs::remove_dir_all(PARTITION_DIR.as_ref()).await.unwrap();
        assert!(matches!(log.snapshot_at(offset(3)).await, Err(LogError::Closed)));
        assert!(!log.is_offline());
    });
}

#[test]
fn snapshot_beyond_truncated_end_is_not_written() {
    let site = TestMachine::new(51);
    site.run(async {
        let log = open(small_segments(), closed()).await;
        for number in 0..3 {
            append(&log, &produced(1, 0, number * 10, 10)).await;
        }
        log.truncate(offset(10)).await.unwrap();
        assert!(matches!(log.snapshot_at(offset(30)).await, Err(LogError::OutOfRange { .. })));
    });
    assert!(!site.names().iter().any(|name| name.ends_with(".snapshot")));
}

#[test]
fn log_dir_is_locked_lists_partitions_and_restores_checkpoints() {
    use crate::checkpoint::{CleanShutdownMarker, OffsetCheckpoint};
    use crate::log_dir::{Checkpoints, LogDir, PartitionDir, delete_partition, partitions};
    let site = TestMachine::new(19);
    let partition = PartitionDir { topic: "orders".to_owned(), partition: key().partition };
    let partition = std::rc::Rc::new(partition);
    let again = std::rc::Rc::clone(&partition);
    site.run(async move {
        let dir = LogDir::open("/data".as_ref()).await.unwrap();
        assert_eq!(dir.clean_shutdown(), None);
        assert_eq!(
            LogDir::open("/data".as_ref()).await.err().map(|error| error.kind()),
            Some(std::io::ErrorKind::WouldBlock)
        );
        let log = open(small_segments(), dir.recovery_info(&partition)).await;
        append(&log, &batch(3, 10, 0)).await;
        log.close().await.unwrap();
        let one = |at| OffsetCheckpoint { offsets: [(("orders".to_owned(), key().partition), at)].into() };
        let checkpoints = Checkpoints {
            recovery_points: one(log.recovery_point()),
            log_starts: one(log.log_start_offset()),
            high_watermarks: one(offset(2)),
        };
        dir.write_checkpoints(&checkpoints).await.unwrap();
        CleanShutdownMarker { broker_epoch: None }.write(dir.path()).await.unwrap();
    });
    site.run(async move {
        let dir = LogDir::open("/data".as_ref()).await.unwrap();
        assert_eq!(dir.clean_shutdown(), Some(CleanShutdownMarker { broker_epoch: None }));
        assert_eq!(partitions(dir.path()).await.unwrap(), vec![(*again).clone()]);
        let expected = RecoveryInfo {
            recovery_point: Some(offset(3)),
            log_start: Some(offset(0)),
            high_watermark: Some(offset(2)),
            ..closed()
        };
        assert_eq!(dir.recovery_info(&again), expected);
        assert!(
            !sakia_io::fs::exists("/data/.kafka_cleanshutdown".as_ref()).await.unwrap(),
            "opening removes the marker"
        );
        delete_partition(dir.path(), &again, 5).await.unwrap();
        assert_eq!(partitions(dir.path()).await.unwrap(), vec![]);
    });
}

#[test]
fn listener_receives_each_written_offset_once() {
    struct Offsets(std::cell::RefCell<Vec<Offset>>);
    impl crate::LogListener for Offsets {
        fn on_written(self: std::rc::Rc<Self>, written_offset: Offset) {
            self.0.borrow_mut().push(written_offset);
        }
        fn on_failed(self: std::rc::Rc<Self>, _: &LogError) {}
    }
    for seed in 0..10 {
        TestMachine::new(seed).run(async {
            let log = open(small_segments(), closed()).await;
            let offsets = std::rc::Rc::new(Offsets(Vec::new().into()));
            log.set_listener(std::rc::Rc::<Offsets>::downgrade(&offsets));
            // The journal and the flush race to write the batch.
            log.append_as_leader(&batch(3, 50, 0), epoch(0), 0).unwrap();
            log.flush().await.unwrap();
            sakia_io::sleep(Duration::from_secs(1)).await;
            assert_eq!(*offsets.0.borrow(), [offset(3)]);
        });
    }
}

#[test]
fn checkpoint_file_is_written_only_if_it_changed_or_its_last_write_failed() {
    use sakia_io::sim::DiskFault;

    use crate::checkpoint::{HIGH_WATERMARK_FILE, OffsetCheckpoint};
    use crate::log_dir::{Checkpoints, LogDir};

    let site = TestMachine::new(1);
    let disk = site.machine.disk();
    site.run(async move {
        let dir = LogDir::open("/data".as_ref()).await.unwrap();
        let with_high_watermark = |at| Checkpoints {
            high_watermarks: OffsetCheckpoint {
                offsets: [(("orders".to_owned(), key().partition), offset(at))].into(),
            },
            ..Checkpoints::default()
        };
        dir.write_checkpoints(&with_high_watermark(1)).await.unwrap();
        disk.fail_writes(DiskFault::all().on("checkpoint"));
        dir.write_checkpoints(&with_high_watermark(1)).await.unwrap();
        let written = dir.write_checkpoints(&with_high_watermark(2)).await;
        assert!(written.is_err(), "a changed file is written");
        let written = dir.write_checkpoints(&with_high_watermark(1)).await;
        assert!(written.is_err(), "the content is unknown after a failed write");

        disk.fail_writes(DiskFault::all().on("recovery-point"));
        dir.write_checkpoints(&with_high_watermark(2)).await.unwrap();
        assert_eq!(disk.content(dir.path().join(HIGH_WATERMARK_FILE)).unwrap(), b"0\n1\norders 0 2\n");
    });
}

#[test]
fn power_loss_undoes_only_a_rise_of_the_high_watermarks_before_the_final_checkpoint() {
    use std::collections::BTreeSet;

    use crate::checkpoint::{HIGH_WATERMARK_FILE, OffsetCheckpoint};
    use crate::log_dir::{Checkpoints, LogDir};

    fn checkpoints(offsets: &[i64]) -> Checkpoints {
        let entry = |(topic, at): (&str, &i64)| ((topic.to_owned(), key().partition), offset(*at));
        let offsets = ["a", "b"].into_iter().zip(offsets).map(entry).collect();
        Checkpoints { high_watermarks: OffsetCheckpoint { offsets }, ..Checkpoints::default() }
    }
    let survivors = |writes: &'static [&[i64]], is_final: bool| {
        let survivor = |seed| {
            let site = TestMachine::new(seed);
            site.run(async move {
                let dir = LogDir::open("/data".as_ref()).await.unwrap();
                for offsets in writes {
                    dir.write_checkpoints(&checkpoints(offsets)).await.unwrap();
                }
                if is_final {
                    dir.write_final_checkpoints(&checkpoints(writes[writes.len() - 1])).await.unwrap();
                }
            });
            site.machine.crash(Crash::PowerLoss);
            let content = site.machine.disk().content(format!("/data/{HIGH_WATERMARK_FILE}")).unwrap();
            OffsetCheckpoint::decode(&content).unwrap().offsets.values().map(|at| at.get()).collect()
        };
        Vec::from_iter((0..20).map(survivor).collect::<BTreeSet<Vec<i64>>>())
    };
    assert_eq!(survivors(&[&[1, 5], &[2, 5]], false), [[1, 5], [2, 5]]);
    assert_eq!(survivors(&[&[1, 5], &[2, 5]], true), [[2, 5]]);
    assert_eq!(survivors(&[&[1, 5], &[2, 6], &[3, 5]], false), [[3, 5]], "a truncation is durable");
    assert_eq!(survivors(&[&[1, 5], &[2]], false), [[2]], "a deletion is durable");
    assert_eq!(survivors(&[&[1], &[2, 5]], false), [[2, 5]], "a new log is durable");
}

#[test]
fn unsynced_close_keeps_records_epochs_and_producers_across_power_losses() {
    for seed in 0..20 {
        let site = TestMachine::new(seed);
        let mut info = crashed();
        let mut expected = (Vec::new(), Vec::new());
        // Ordinary closes leave state files that the later rounds make stale, and some rounds roll the segment.
        for round in 0..12 {
            let previous = expected.clone();
            let is_ordinary = (seed >> (round % 4)) & 1 == 1;
            expected = site.run(async move {
                let log = open(small_segments(), info).await;
                let state = async || (read_all(&log).await, log.with_epochs(|epochs| epochs.entries().to_vec()));
                assert_eq!(state().await, previous, "seed {seed}, round {round}");
                assert_eq!(log.producer_ids(), usize::try_from(round).unwrap());
                for batch in [produced(round.into(), 0, 0, 2), batch(1, 3000, 0)] {
                    let base = log.log_end_offset();
                    log.append_as_follower(&replicated(&batch, base, epoch(round)), crate::GapPolicy::Contiguous)
                        .unwrap();
                }
                wait_until_written(&log).await;
                let state = state().await;
                if is_ordinary { log.close().await } else { log.close_unsynced().await }.unwrap();
                sakia_io::fs::sync_file_system("/data".as_ref()).await.unwrap();
                log.on_file_system_synced();
                assert_eq!(log.recovery_point(), log.log_end_offset());
                state
            });
            site.machine.crash(Crash::PowerLoss);
            site.machine.power_on();
            // Every third start finds the checkpoint but no clean shutdown marker.
            info = if round % 3 == 2 { crashed() } else { closed() };
            info.recovery_point = Some(offset(3 * (i64::from(round) + 1)));
        }
    }
}

#[test]
fn restart_of_a_small_idle_log_reads_its_segment_once_and_does_not_write_it() {
    let site = TestMachine::new(1);
    site.run(async {
        let resources = resources(1 << 20);
        let journal = resources.journal.clone();
        let dir = PARTITION_DIR.as_ref();
        let log = Log::open(dir, "orders", key(), small_segments(), resources, crashed()).await.unwrap();
        append(&log, &batch(3, 2000, 0)).await;
        log.close_unsynced().await.unwrap();
        journal.close().await.unwrap();
    });
    let disk = site.machine.disk();
    disk.take_read_counts();
    disk.fail_writes(sakia_io::sim::DiskFault { path_contains: ".log".to_owned(), times: u64::MAX, error: 5 });
    site.run(async {
        let log = open(small_segments(), closed()).await;
        assert_eq!(log.log_end_offset(), offset(3));
        log.close_unsynced().await.unwrap();
    });
    assert_eq!(disk.take_read_counts().operations, 1);
}
