//! Tests of group commit, write-behind and replay, with several logs that share a journal.

use std::path::{Path, PathBuf};
use std::time::Duration;

use sakia_io::sim::{Crash, DiskFault};
use sakia_io::{TaskPriority, spawn};
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition, Uuid};
use usize_cast::FromUsize;

use super::harness::{
    JOURNAL_BYTES, TestMachine, append, batch, closed, epoch, key, offset, read_all, resources, shared, small_segments,
    wait_until_written,
};
use crate::journal::replay;
use crate::limits::{JOURNAL_PURGE_INTERVAL, ROLLED_WRITE_INTERVAL};
use crate::log_dir::{PartitionDir, delete_partition};
use crate::{
    AppendError, DiskFullFlag, Journal, JournalRegistry, Log, LogConfig, LogError, LogResources, RecoveryInfo,
    ShutdownKind,
};

const MEMORY: usize = 64 << 20;

fn dir(partition: i32) -> PathBuf {
    format!("/data/orders-{partition}").into()
}

fn key_of(partition: i32) -> TopicIdPartition {
    TopicIdPartition { partition: PartitionIndex::new(partition), ..key() }
}

async fn open_logs(count: i32, config: LogConfig, resources: &LogResources, info: RecoveryInfo) -> Vec<Log> {
    let mut logs = Vec::new();
    for partition in 0..count {
        let dir = dir(partition);
        let key = key_of(partition);
        logs.push(Log::open(&dir, "orders", key, config, resources.clone(), info).await.unwrap());
    }
    logs
}

fn resources_with_journal(bytes: usize) -> LogResources {
    let resources = resources(MEMORY);
    let metrics = resources.journal.metrics.clone();
    let registry = JournalRegistry::default();
    let journal = Journal::start(Path::new("/data"), bytes, registry, DiskFullFlag::default(), metrics);
    LogResources { journal, ..resources }
}

async fn open_one(config: LogConfig) -> Log {
    open_logs(1, config, &resources(MEMORY), closed()).await.remove(0)
}

/// Appends one batch to each log at the same time, and waits until all are written.
async fn append_to_all(logs: &[Log], value_len: usize, number: i64) {
    let batch = batch(1, value_len, number);
    for log in logs {
        while let Err(error) = log.append_as_leader(&batch, epoch(0), 0) {
            assert!(matches!(error, AppendError::Busy(_)), "{error}");
            log.wait_for_space().await;
        }
    }
    for log in logs {
        wait_until_written(log).await;
    }
}

fn recovery_info(crash: Crash) -> RecoveryInfo {
    let last_shutdown = if crash == Crash::Kill { ShutdownKind::Killed } else { ShutdownKind::Crashed };
    RecoveryInfo { last_shutdown, is_assumed_intact: true, ..RecoveryInfo::default() }
}

fn restart(site: &TestMachine, crash: Crash) {
    site.machine.crash(crash);
    site.machine.power_on();
    site.run(replay(Path::new("/data"), recovery_info(crash).last_shutdown)).unwrap();
    assert_eq!(journal_files(site), Vec::<String>::new());
}

/// Restarts the machine and returns the end offset and the content of each log.
fn recover(site: &TestMachine, crash: Crash, count: i32) -> Vec<(Offset, Vec<u8>)> {
    restart(site, crash);
    site.run(async move {
        let mut contents = Vec::new();
        for log in open_logs(count, LogConfig::default(), &resources(MEMORY), recovery_info(crash)).await {
            contents.push((log.written_offset(), read_all(&log).await));
        }
        contents
    })
}

fn journal_files(site: &TestMachine) -> Vec<String> {
    let disk = site.machine.disk();
    let dirs = disk.list_dir("/data").unwrap().into_iter().filter(|name| name.starts_with("journal."));
    let files =
        |dir| disk.list_dir(format!("/data/{dir}")).unwrap().into_iter().map(move |name| format!("/data/{dir}/{name}"));
    dirs.flat_map(files).collect()
}

#[test]
fn concurrent_appends_share_one_journal_write_and_no_segment_write() {
    TestMachine::new(1).run(async {
        let resources = resources(MEMORY);
        let logs = open_logs(20, LogConfig::default(), &resources, closed()).await;
        append_to_all(&logs, 100, 0).await;
        let metrics = &resources.journal.metrics;
        assert_eq!((metrics.journal_writes.value(), metrics.segment_writes.value()), (1, 0));
    });
}

#[test]
fn segments_are_written_in_large_writes_and_large_batches_bypass_the_journal() {
    TestMachine::new(2).run(async {
        let resources = resources(MEMORY);
        let metrics = resources.journal.metrics.clone();
        let journal = Journal::start(
            Path::new("/data"),
            16 << 20,
            JournalRegistry::default(),
            DiskFullFlag::default(),
            metrics.clone(),
        );
        let logs = open_logs(1, LogConfig::default(), &LogResources { journal, ..resources }, closed()).await;
        for number in 0..500 {
            append_to_all(&logs, 2000, number).await;
        }
        assert!((1..=8).contains(&metrics.segment_writes.value()), "{} writes", metrics.segment_writes.value());
        let journal_bytes = metrics.journal_bytes.value();
        append_to_all(&logs, 300_000, 0).await;
        assert_eq!((metrics.journal_bytes.value(), logs[0].writer().file_end().offset), (journal_bytes, offset(501)));
    });
}

/// Runs a load that reuses journal files and rolls segments, and stops it after every few disk operations.
fn crash_at_each_step(config: LogConfig, crash: Crash) {
    for operations in (1..700).step_by(7) {
        let site = TestMachine::new(operations);
        let opened = shared(Vec::new());
        let logs = opened.clone();
        let until = site.world.operations() + operations;
        let _client = site.world.spawn_client(&site.machine, async move {
            let opened = open_logs(3, config, &resources(MEMORY), closed()).await;
            for number in 0.. {
                append_to_all(&opened, if number % 17 == 16 { 9000 } else { 1500 }, number).await;
                *logs.borrow_mut() = opened.iter().map(Log::written_offset).collect();
            }
        });
        site.world.run_until(Duration::from_secs(60), |world| world.operations() >= until).unwrap();
        let written = opened.take();
        for ((recovered, _), written) in recover(&site, crash, 3).into_iter().zip(written) {
            assert!(recovered >= written, "{crash:?} after {operations} operations: {recovered} of {written}");
        }
    }
}

#[test]
fn kill_loses_no_written_record_of_any_log() {
    crash_at_each_step(small_segments(), Crash::Kill);
    crash_at_each_step(LogConfig::default(), Crash::Kill);
}

#[test]
#[ignore = "slow"]
fn power_loss_loses_no_record_that_flush_messages_has_synced() {
    crash_at_each_step(LogConfig { flush_messages: Some(1), ..small_segments() }, Crash::PowerLoss);
    crash_at_each_step(LogConfig { flush_messages: Some(1), ..LogConfig::default() }, Crash::PowerLoss);
}

#[test]
fn flush_messages_and_flush_ms_sync_only_the_journal() {
    let by_count = LogConfig { flush_messages: Some(1), ..LogConfig::default() };
    let by_age = LogConfig { flush_age: Some(Duration::from_millis(5)), ..LogConfig::default() };
    for config in [by_count, by_age] {
        let site = TestMachine::new(3);
        let disk = site.machine.disk();
        site.run(async move {
            let logs = open_logs(20, config, &resources(MEMORY), closed()).await;
            let latency = Duration::from_millis(50);
            let started = sakia_io::now();
            disk.slow(latency);
            disk.fail_syncs(DiskFault::all().on("orders"));
            append_to_all(&logs, 100, 0).await;
            let flush = |log: Log| spawn(TaskPriority::Foreground, async move { log.flush_if_due().await });
            for flush in logs.iter().cloned().map(flush).collect::<Vec<_>>() {
                flush.await.unwrap();
            }
            assert!(sakia_io::now() - started < 8 * latency, "the logs share one sync");
            disk.heal();
        });
        assert!(recover(&site, Crash::PowerLoss, 20).iter().all(|(end, _)| *end == offset(1)));
    }
}

#[test]
fn journal_stays_bounded_while_the_disk_is_slow_and_memory_is_short() {
    let site = TestMachine::new(4);
    let disk = site.machine.disk();
    site.run(async move {
        let resources = resources(256 << 10);
        let logs = open_logs(40, LogConfig::default(), &resources, closed()).await;
        disk.slow(Duration::from_millis(1));
        for number in 0..30 {
            append_to_all(&logs, 1000, number).await;
        }
        let open_files = logs.iter().filter(|log| log.store().segments().active().file.is_some()).count();
        assert!((1..=8).contains(&open_files), "{open_files} open files");
    });
    let bytes: usize = journal_files(&site).iter().map(|path| site.machine.disk().content(path).unwrap().len()).sum();
    assert!(bytes <= JOURNAL_BYTES + JOURNAL_BYTES / 4, "{bytes} bytes");
    assert!(recover(&site, Crash::Kill, 40).iter().all(|(end, _)| *end == offset(30)));
}

#[test]
fn slow_log_does_not_make_the_journal_grow_to_its_full_size() {
    let site = TestMachine::new(4);
    site.run(async {
        let logs = open_logs(2, LogConfig::default(), &resources_with_journal(32 << 20), closed()).await;
        for number in 0..120 {
            append_to_all(&logs[..1], 200_000, number).await;
            append_to_all(&logs[1..], 1, number).await;
        }
    });
    assert!(journal_files(&site).len() <= 4, "{:?}", journal_files(&site));
}

#[test]
fn files_of_a_large_journal_grow_with_the_number_of_logs() {
    let largest_file_mib = |log_count| {
        let site = TestMachine::new(4);
        site.run(async move {
            let logs = open_logs(log_count, LogConfig::default(), &resources_with_journal(256 << 20), closed()).await;
            for number in 0..200 / log_count {
                append_to_all(&logs, 100_000, number.into()).await;
            }
        });
        let sizes = journal_files(&site).into_iter().map(|path| site.machine.disk().content(&path).unwrap().len());
        sizes.max().unwrap() >> 20
    };
    assert_eq!([1, 12, 24].map(largest_file_mib), [8, 12, 16]);
}

#[test]
fn replay_ignores_the_remains_of_a_longer_use_of_a_file() {
    let site = TestMachine::new(4);
    let written = site.run(async {
        let logs = open_logs(12, LogConfig::default(), &resources_with_journal(256 << 20), closed()).await;
        for number in 0..6 {
            append_to_all(&logs, 200_000, number).await;
        }
        for number in 6..300 {
            append_to_all(&logs[..1], 200_000, number).await;
        }
        let mut written = Vec::new();
        for log in &logs {
            written.push((log.written_offset(), read_all(log).await));
        }
        written
    });
    // The batches fill eight files, so the first and longest one was reused.
    assert!(journal_files(&site).len() <= 6, "{:?}", journal_files(&site));
    assert!(recover(&site, Crash::Kill, 12) == written);
}

#[test]
fn clean_stop_leaves_no_journal() {
    let site = TestMachine::new(5);
    site.run(async {
        let log = open_one(LogConfig::default()).await;
        append(&log, &batch(2, 100, 0)).await;
        log.close().await.unwrap();
        log.resources().journal.close().await.unwrap();
    });
    assert_eq!(site.machine.disk().list_dir("/data").unwrap(), ["orders-0"]);
}

#[test]
fn journal_is_kept_if_a_log_failed_to_write_its_segment() {
    let site = TestMachine::new(6);
    let disk = site.machine.disk();
    site.run(async move {
        let log = open_one(LogConfig::default()).await;
        append(&log, &batch(2, 100, 0)).await;
        disk.fail_writes(DiskFault::next().on(".log"));
        assert!(matches!(log.close().await, Err(LogError::Offline(_))));
        // Another log continues, and writes enough to reuse every file.
        let resources = log.resources().clone();
        drop(log);
        let other =
            Log::open(&dir(1), "orders", key_of(1), small_segments(), resources.clone(), closed()).await.unwrap();
        for number in 0..100 {
            append(&other, &batch(1, 2000, number)).await;
        }
        other.close().await.unwrap();
        resources.journal.close().await.unwrap();
    });
    assert_eq!(recover(&site, Crash::Kill, 1)[0].0, offset(2));
}

#[test]
fn retention_keeps_a_record_that_is_committed_while_it_waits() {
    TestMachine::new(13).run(async {
        let log = open_one(LogConfig::default()).await;
        append(&log, &batch(1, 100, 0)).await;
        let now_ms = sakia_io::wall_clock_ms();
        let write_guard = log.writer().write_lock.lock().await;
        let expiring = log.clone();
        let retention =
            spawn(TaskPriority::Foreground, async move { expiring.apply_retention(now_ms, offset(1)).await });
        sakia_io::sleep(Duration::from_millis(1)).await;
        // The batch has no timestamp, so it does not roll the segment.
        append(&log, &batch(1, 100, -1)).await;
        drop(write_guard);
        assert!(retention.await.unwrap() <= offset(1));
    });
}

#[test]
fn failed_journal_write_takes_its_logs_offline() {
    let site = TestMachine::new(7);
    let disk = site.machine.disk();
    site.run(async move {
        let logs = open_logs(2, LogConfig::default(), &resources(MEMORY), closed()).await;
        append_to_all(&logs, 100, 0).await;
        disk.fail_writes(DiskFault::next().on(".journal"));
        for log in &logs {
            log.append_as_leader(&batch(1, 100, 0), epoch(0), 0).unwrap();
            assert!(matches!(log.wait_until_written().await, Err(LogError::Offline(_))));
            assert_eq!(log.written_offset(), offset(1));
        }
    });
}

#[test]
fn replay_does_not_restore_truncated_records() {
    for (is_reset, crash) in [(false, Crash::Kill), (true, Crash::Kill), (false, Crash::PowerLoss)] {
        let site = TestMachine::new(8);
        let expected = site.run(async move {
            let log = open_one(LogConfig { flush_messages: Some(1), ..LogConfig::default() }).await;
            for number in 0..6 {
                append(&log, &batch(1, 300, number)).await;
            }
            if is_reset { log.truncate_fully_and_start_at(offset(0)).await } else { log.truncate(offset(2)).await }
                .unwrap();
            append(&log, &batch(1, 300, 77)).await;
            (log.written_offset(), read_all(&log).await)
        });
        assert!(recover(&site, crash, 1) == [expected], "{is_reset} {crash:?}");
    }
}

#[test]
fn replay_does_not_restore_segments_that_retention_has_deleted() {
    let site = TestMachine::new(9);
    let first = site.run(async {
        let log = open_one(small_segments()).await;
        for number in 0..20 {
            append(&log, &batch(1, 1777, number)).await;
        }
        log.advance_log_start_offset(offset(17));
        log.apply_retention(0, log.written_offset()).await.unwrap();
        log.first_segment_base_offset()
    });
    restart(&site, Crash::Kill);
    let segments: Vec<_> = site.names().into_iter().filter(|name| name.ends_with(".log")).collect();
    assert_eq!(segments, [format!("{:020}.log", first.get())]);
}

#[test]
fn replay_does_not_restore_a_deleted_partition() {
    // The directory stays absent, is taken by another topic, or is taken by a new replica of the same partition.
    let successors = [None, Some(TopicIdPartition { topic_id: Uuid::from_bytes([8; 16]), ..key() }), Some(key())];
    for (successor, is_truncated) in successors.into_iter().flat_map(|key| [(key, false), (key, true)]) {
        let site = TestMachine::new(10);
        site.run(async move {
            let log = open_one(LogConfig::default()).await;
            append(&log, &batch(2, 100, 0)).await;
            if is_truncated {
                // The fence that this writes is deleted with the directory.
                log.truncate(offset(0)).await.unwrap();
            }
            log.discard().await;
            delete_partition(Path::new("/data"), &PartitionDir::parse("orders-0").unwrap(), 1).await.unwrap();
            if let Some(key) = successor {
                Log::open(&dir(0), "orders", key, LogConfig::default(), log.resources().clone(), closed())
                    .await
                    .unwrap();
            }
        });
        restart(&site, Crash::Kill);
        let names = site.machine.disk().list_dir(dir(0)).ok();
        assert_eq!(names.is_some(), successor.is_some());
        assert!(!names.unwrap_or_default().iter().any(|name| name.ends_with(".log")), "{successor:?}");
    }
}

#[test]
fn directory_without_a_topic_id_is_data_loss_only_if_it_has_files_of_a_log() {
    let cases = [
        (None, false),
        (Some("partition.metadata.new"), false),
        (Some("journal-fence.new"), false),
        (Some("journal-fence"), false),
        (Some("partition.metadata"), true),
        (Some("00000000000000000000.log"), true),
    ];
    for (file, is_lost) in cases {
        let site = TestMachine::new(10);
        site.run(async move {
            let log = open_one(LogConfig::default()).await;
            append(&log, &batch(2, 100, 0)).await;
            log.discard().await;
            delete_partition(Path::new("/data"), &PartitionDir::parse("orders-0").unwrap(), 1).await.unwrap();
            sakia_io::fs::create_dir_all(&dir(0)).await.unwrap();
            if let Some(file) = file {
                sakia_io::fs::replace_file(&dir(0).join(file), Vec::new()).await.unwrap();
            }
        });
        restart(&site, Crash::Kill);
        site.run(async move {
            let info = recovery_info(Crash::Kill);
            let opened = Log::open(&dir(0), "orders", key(), LogConfig::default(), resources(MEMORY), info).await;
            match opened {
                Ok(log) => assert!(!is_lost && log.written_offset() == offset(0), "{file:?}"),
                Err(error) => assert!(is_lost && matches!(error, LogError::DataLoss { .. }), "{file:?}: {error}"),
            }
        });
    }
}

#[test]
fn journals_of_several_shards_replay_into_one() {
    let site = TestMachine::new(11);
    site.run(async {
        for partition in 0..3 {
            let dir = dir(partition);
            let config = LogConfig::default();
            let log = Log::open(&dir, "orders", key_of(partition), config, resources(MEMORY), closed()).await.unwrap();
            append(&log, &batch(2, 100, 0)).await;
        }
    });
    assert_eq!(journal_files(&site).len(), 3);
    assert!(recover(&site, Crash::Kill, 3).iter().all(|(end, _)| *end == offset(2)));
}

/// Commits five records of equal size. Returns the journal's file, and the size of a record with its seal.
fn commit_five(site: &TestMachine) -> (String, usize) {
    let bytes = site.run(async {
        let log = open_one(LogConfig::default()).await;
        for number in 0..5 {
            append(&log, &batch(1, 300, number)).await;
        }
        log.resources().journal.metrics.journal_bytes.value()
    });
    (journal_files(site).remove(0), usize::try_from(bytes).unwrap() / 5)
}

/// Commits five records, and then flips one bit in byte `byte` of the record with this index.
fn corrupt_record(index: usize, byte: usize) -> TestMachine {
    let site = TestMachine::new(12);
    let (path, record_len) = commit_five(&site);
    let disk = site.machine.disk();
    let position = record_len * index + byte;
    disk.corrupt(&path, u64::from_usize(position), &[disk.content(&path).unwrap()[position] ^ 1]).unwrap();
    site
}

#[test]
fn journal_is_purged_after_an_offline_log_was_deleted() {
    let site = TestMachine::new(14);
    site.run(async {
        let mut logs = open_logs(2, LogConfig::default(), &resources(MEMORY), closed()).await;
        append_to_all(&logs, 20_000, 0).await;
        let offline = logs.remove(0);
        offline.take_offline();
        offline.discard().await;
        drop(offline);
        sakia_io::sleep(JOURNAL_PURGE_INTERVAL + Duration::from_secs(5)).await;
    });
    assert!(journal_files(&site).iter().all(|path| site.machine.disk().content(path).unwrap().len() < 20_000));
}

#[test]
fn replay_stops_at_a_torn_final_record() {
    let site = TestMachine::new(12);
    let (path, record_len) = commit_five(&site);
    site.machine.disk().corrupt(&path, u64::from_usize(5 * record_len - 100), &[0; 100]).unwrap();
    assert_eq!(recover(&site, Crash::Kill, 1)[0].0, offset(4));
}

/// The load is idle after its first records, trickles, or reuses the files.
#[test]
fn batches_leave_the_journal_in_time_and_stay_in_their_log() {
    let durable = LogConfig { flush_messages: Some(1), ..LogConfig::default() };
    for (config, later_bytes) in [(LogConfig::default(), 0), (durable, 10), (LogConfig::default(), 3000)] {
        let site = TestMachine::new(14);
        let end = site.run(async move {
            let log = open_one(config).await;
            for _ in 0..60 {
                append(&log, &batch(1, 1500, 0)).await;
            }
            let until = sakia_io::now() + JOURNAL_PURGE_INTERVAL + Duration::from_secs(5);
            while sakia_io::now() < until {
                if later_bytes > 0 {
                    log.append_as_leader(&batch(1, later_bytes, 0), epoch(0), 0).unwrap();
                }
                sakia_io::sleep(Duration::from_millis(500)).await;
            }
            log.written_offset()
        });
        // Only the first batches have this length field, which is followed by their leader epoch and magic byte.
        let first = batch(1, 1500, 0);
        let needle = [&first.bytes()[8..12], &[0, 0, 0, 0, 2]].concat();
        let has_needle = |path: &String| site.machine.disk().content(path).unwrap().windows(9).any(|at| at == needle);
        assert!(!journal_files(&site).iter().any(has_needle), "{later_bytes}");
        assert!(has_needle(&format!("/data/orders-0/{:020}.log", 0)));
        let crash = if config.flush_messages.is_some() { Crash::PowerLoss } else { Crash::Kill };
        assert_eq!(recover(&site, crash, 1)[0].0, end);
    }
}

#[test]
fn corrupt_record_is_reported_as_data_loss_until_the_controller_knows() {
    // The bytes of the last record are in its journal ID, its length, its sequence number and its batch.
    for (index, byte) in [(0, 20), (1, 20), (3, 20), (4, 0), (4, 14), (4, 20), (4, 200)] {
        let site = corrupt_record(index, byte);
        // The report survives a second restart, although the journal is gone by then.
        restart(&site, Crash::Kill);
        restart(&site, Crash::Kill);
        site.run(async move {
            let dir = dir(0);
            let config = LogConfig::default();
            let info = recovery_info(Crash::Kill);
            let opened = Log::open(&dir, "orders", key(), config, resources(MEMORY), info).await;
            assert!(matches!(opened.err(), Some(LogError::DataLoss { .. })), "record {index}");
            let logs =
                open_logs(1, config, &resources(MEMORY), RecoveryInfo { is_assumed_intact: false, ..info }).await;
            assert_eq!(logs[0].written_offset().get(), i64::try_from(index).unwrap());
            open_logs(1, config, &resources(MEMORY), info).await;
        });
    }
}

#[test]
fn logs_that_roll_together_finalize_in_turn_unless_they_are_flushed_or_idle() {
    TestMachine::new(1).run(async {
        let logs = open_logs(60, small_segments(), &resources_with_journal(64 << 20), closed()).await;
        let finalized = || logs.iter().filter(|log| log.recovery_point() > Offset::ZERO).count();
        append_to_all(&logs, 16_000, 0).await;
        append_to_all(&logs, 500, 1).await;
        for number in 2..22 {
            sakia_io::sleep(ROLLED_WRITE_INTERVAL).await;
            append_to_all(&logs, 1, number).await;
        }
        assert!((20..30).contains(&finalized()), "{} logs", finalized());
        assert_eq!(logs[59].flush().await.unwrap(), offset(22));
        sakia_io::sleep(Duration::from_secs(3)).await;
        assert_eq!(finalized(), 60);
    });
}
