//! Tests of the age of segments whose records have no timestamps, or odd ones.

use std::time::Duration;

use sakia_io::{sleep, wall_clock_ms};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::ids::Offset;

use super::harness::{TestMachine, batch, closed, crashed, epoch, open, small_segments, wait_until_written};
use crate::cleaner::CompactionConfig;
use crate::retention::RetentionConfig;
use crate::{DeletedRecords, Log, LogConfig, ShutdownKind};

const MINUTE: Duration = Duration::from_mins(1);

fn retained_for_a_minute() -> LogConfig {
    LogConfig { retention: RetentionConfig { bytes: None, age: Some(MINUTE) }, ..small_segments() }
}

/// Appends one record for each timestamp. Two records fill a segment.
async fn append(log: &Log, timestamps_ms: &[i64]) {
    for timestamp_ms in timestamps_ms {
        log.append_as_leader(&batch(1, 7000, *timestamp_ms), epoch(0), wall_clock_ms()).unwrap();
        wait_until_written(log).await;
    }
    log.flush().await.unwrap();
}

/// Closes the log and removes the journal, whose replay at the next start would modify the segments.
async fn shut_down(log: Log) {
    log.close().await.unwrap();
    crate::journal::replay("/data".as_ref(), ShutdownKind::Clean).await.unwrap();
}

async fn start_after_retention(log: &Log) -> i64 {
    log.apply_retention(wall_clock_ms(), log.written_offset()).await.unwrap().get()
}

#[test]
fn timestamp_of_an_offset_is_that_of_its_record_and_not_of_its_batch() {
    TestMachine::new(1).run(async {
        let log = open(LogConfig::default(), closed()).await;
        for codec in Compression::ALL {
            let base = log.written_offset().get();
            let mut builder = BatchBuilder::new(codec);
            for timestamp_ms in [300, 100, 7_200_000] {
                builder.push(NewRecord { timestamp_ms, key: None, value: Some(b"v"), headers: &[] });
            }
            log.append_as_leader(&builder.build(), epoch(0), wall_clock_ms()).unwrap();
            wait_until_written(&log).await;
            for (offset, expected) in (base..).zip([Some(300), Some(100), Some(7_200_000), None]) {
                assert_eq!(log.timestamp_at(Offset::new(offset), log.written_offset()).await.unwrap(), expected);
            }
            assert_eq!(log.timestamp_bound(Offset::new(base)), Some(7_200_000));
        }
    });
}

#[test]
fn segment_expires_by_its_largest_timestamp_or_else_by_its_last_append() {
    // The timestamps of the first segment, and the log start offset at once and after the retention time.
    let cases = [
        ([-1, -1], [0, 3]),
        ([-2, i64::MIN], [0, 3]),
        ([0, 0], [2, 3]),
        ([-1, 5], [2, 3]),
        ([5, -1], [2, 3]),
        ([-1, i64::MAX], [0, 0]),
    ];
    for (timestamps_ms, expected) in cases {
        TestMachine::new(1).run(async move {
            let log = open(retained_for_a_minute(), closed()).await;
            sleep(2 * MINUTE).await;
            append(&log, &timestamps_ms).await;
            append(&log, &[wall_clock_ms()]).await;
            let at_once = start_after_retention(&log).await;
            sleep(2 * MINUTE).await;
            assert_eq!([at_once, start_after_retention(&log).await], expected, "{timestamps_ms:?}");
        });
    }
}

#[test]
fn segments_without_timestamps_keep_their_age_across_a_restart() {
    for recovery_info in [closed, crashed] {
        TestMachine::new(2).run(async move {
            let log = open(retained_for_a_minute(), closed()).await;
            append(&log, &[-1; 3]).await;
            shut_down(log).await;
            sleep(MINUTE * 2 / 3).await;
            let log = open(retained_for_a_minute(), recovery_info()).await;
            assert_eq!(start_after_retention(&log).await, 0);
            sleep(MINUTE * 2 / 3).await;
            assert_eq!(start_after_retention(&log).await, 3);
        });
    }
}

#[test]
fn idle_segment_without_timestamps_is_rolled_for_upload() {
    TestMachine::new(3).run(async {
        let deleted_records = DeletedRecords::InTieredStorage;
        let config = LogConfig { deleted_records, deletes_copied_only: true, ..retained_for_a_minute() };
        let log = open(config, closed()).await;
        let appended_ms = wall_clock_ms();
        append(&log, &[-1]).await;
        sleep(2 * MINUTE).await;
        log.apply_retention(wall_clock_ms(), Offset::ZERO).await.unwrap();
        assert_eq!(log.segments(), 2);
        assert_eq!(log.largest_timestamp_ms(Offset::ZERO).await.unwrap(), appended_ms);
    });
}

#[test]
fn compaction_lags_of_records_without_timestamps_survive_a_restart() {
    TestMachine::new(4).run(async {
        let lags =
            CompactionConfig { delete_retention: MINUTE, min_dirty_ratio: 1.0, min_lag: MINUTE, max_lag: MINUTE };
        let config = LogConfig { compaction: Some(lags), ..small_segments() };
        let log = open(config, closed()).await;
        append(&log, &[-1; 3]).await;
        assert!(log.find_cleanable(log.written_offset(), wall_clock_ms()).await.unwrap().is_none());
        shut_down(log).await;
        sleep(2 * MINUTE).await;
        let log = open(config, closed()).await;
        let cleanable = log.find_cleanable(log.written_offset(), wall_clock_ms()).await.unwrap();
        assert!(cleanable.is_some_and(|cleanable| cleanable.is_due()));
    });
}
