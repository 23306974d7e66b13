//! Corruption tests: a corrupt file must neither prevent startup nor be trusted.

use bytes::Bytes;
use sakia_protocol::batch::{StoredBatch, TimestampSource, headers};
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{Offset, ProducerId};
use usize_cast::FromUsize;

use super::harness::{
    PARTITION_DIR, TestMachine, append, batch, closed, crashed, epoch, key, offset, open, outline, produced, read_all,
    shared, small_segments, wait_until_written,
};
use crate::{
    AtLeastOne, DeletedRecords, Log, LogConfig, LogError, LogReset, ReaderKind, RecoveryInfo, ShutdownKind,
    TimestampQuery,
};

/// The observable state of a log, which a restart must preserve.
struct ObservedState {
    start: Offset,
    end: Offset,
    bytes: Vec<u8>,
    epochs: Vec<Option<(i32, i64)>>,
    /// For each of the producer's ten batches, whether a retry would be detected as a duplicate.
    duplicates: Vec<bool>,
    times: Vec<Option<(i64, Offset)>>,
}

impl ObservedState {
    fn assert_equals(&self, after: &Self, context: &str) {
        assert_eq!((self.start, self.end), (after.start, after.end), "{context}");
        assert!(self.bytes == after.bytes, "{context}");
        assert_eq!(self.epochs, after.epochs, "{context}");
        assert_eq!(self.duplicates, after.duplicates, "{context}");
        assert_eq!(self.times, after.times, "{context}");
    }
}

async fn observe(log: &Log) -> ObservedState {
    let mut times = Vec::new();
    for at in [0, 1005, 1080, 2000, 100_000] {
        times.push(log.offset_for_timestamp(TimestampQuery::At(at), log.written_offset()).await.unwrap());
    }
    times.push(log.offset_for_timestamp(TimestampQuery::Max, log.written_offset()).await.unwrap());
    let ends = (0..4)
        .map(|number| log.end_offset_for_epoch(epoch(number)).map(|(epoch, end)| (epoch.get(), end.get())))
        .collect();
    let duplicates = {
        let producers = log.with_producers(Clone::clone);
        let window = producers.producer(ProducerId::new(9)).map(|producer| producer.window).unwrap_or_default();
        (0..10).map(|number| window.iter().any(|batch| batch.last_sequence == number * 2 + 1)).collect()
    };
    ObservedState {
        start: log.log_start_offset(),
        end: log.written_offset(),
        bytes: read_all(log).await,
        epochs: ends,
        duplicates,
        times,
    }
}

/// Creates and closes a log with at least four segments, three epochs and one producer.
fn closed_log(site: &TestMachine) -> ObservedState {
    site.run(async {
        let log = open(small_segments(), closed()).await;
        for number in 0..40 {
            let leader_epoch = epoch(i32::try_from(number / 15).unwrap());
            log.begin_epoch(leader_epoch);
            log.append_as_leader(&batch(2, 700, 1000 + number * 2), leader_epoch, 0).unwrap();
            if number % 4 == 0 {
                let sequence = i32::try_from(number / 2).unwrap();
                log.append_as_leader(&produced(9, 0, sequence, 2), leader_epoch, 0).unwrap();
            }
        }
        wait_until_written(&log).await;
        assert!(log.segments() >= 4);
        let seen = observe(&log).await;
        log.close().await.unwrap();
        seen
    })
}

fn state_files(site: &TestMachine) -> Vec<String> {
    let names = site.names();
    assert!(
        names.iter().any(|name| name.ends_with(".snapshot")) && names.contains(&"leader-epoch-checkpoint".to_owned())
    );
    names.into_iter().filter(|name| !name.ends_with(".log")).collect()
}

#[test]
fn any_state_file_may_be_empty_corrupt_or_missing_after_clean_shutdown() {
    let files = {
        let site = TestMachine::new(1);
        closed_log(&site);
        state_files(&site)
    };
    for name in files {
        for replacement in [Some(Vec::new()), Some(b"\x93garbage \xff\x00 12345".to_vec()), None] {
            let site = TestMachine::new(1);
            let before = closed_log(&site);
            match &replacement {
                Some(content) => site.write_file(&name, content.clone()),
                None => site.remove_file(&name),
            }
            let after = site.run(async {
                let log = open(small_segments(), closed()).await;
                let after = observe(&log).await;
                assert_eq!(append(&log, &batch(1, 10, 9000)).await, after.end);
                log.close().await.unwrap();
                after
            });
            before.assert_equals(&after, &format!("{name} replaced with {replacement:?}"));
        }
    }
}

#[test]
fn all_state_files_may_be_missing_at_once() {
    for recovery_info in [closed(), crashed(), RecoveryInfo { recovery_point: Some(offset(50)), ..crashed() }] {
        let site = TestMachine::new(2);
        let before = closed_log(&site);
        state_files(&site).iter().for_each(|name| site.remove_file(name));
        let after = site.run(async move { observe(&open(small_segments(), recovery_info).await).await });
        before.assert_equals(&after, &format!("{recovery_info:?}"));
        assert!(before.duplicates.iter().filter(|known| **known).count() == 5);
    }
}

/// This can happen if an operator mixes files from different replicas or backups.
#[test]
fn producer_snapshot_from_later_offset_is_ignored() {
    let site = TestMachine::new(12);
    let before = closed_log(&site);
    let snapshots: Vec<String> = state_files(&site).into_iter().filter(|name| name.ends_with(".snapshot")).collect();
    let newest = site.content(snapshots.iter().max().unwrap());
    assert!(snapshots.len() >= 3);
    snapshots.iter().for_each(|name| site.write_file(name, newest.clone()));
    let recovery_info = RecoveryInfo { recovery_point: Some(offset(50)), ..crashed() };
    let after = site.run(async move { observe(&open(small_segments(), recovery_info).await).await });
    before.assert_equals(&after, "the producer state is rebuilt from the log");
}

#[test]
fn corrupt_base_offset_does_not_stop_producer_replay() {
    let site = TestMachine::new(14);
    closed_log(&site);
    state_files(&site).iter().filter(|name| name.ends_with(".snapshot")).for_each(|name| site.remove_file(name));
    let first = "00000000000000000000.log";
    let bytes = site.content(first);
    // Give the producer's second batch the base offset of its first.
    let before = headers(&bytes).take_while(|batch| batch.header.base_offset < offset(12));
    let position: usize = before.map(|batch| batch.header.len).sum();
    site.machine.disk().corrupt(TestMachine::path(first), u64::from_usize(position), &2_i64.to_be_bytes()).unwrap();
    let recovery_info = RecoveryInfo { recovery_point: Some(offset(50)), ..crashed() };
    let known = site.run(async move {
        let log = open(small_segments(), recovery_info).await;
        let producers = log.with_producers(Clone::clone);
        producers.producer(ProducerId::new(9)).map(|producer| producer.window.len())
    });
    assert_eq!(known, Some(5));
}

#[test]
fn corrupt_index_entry_does_not_block_later_appends() {
    let site = TestMachine::new(15);
    let before = closed_log(&site);
    let name = site.names().into_iter().filter(|name| name.ends_with(".index")).max().unwrap();
    let mut index = site.content(&name);
    let last_entry = index.len() - 8;
    index[last_entry] ^= 0x10;
    site.write_file(&name, index);
    let after = site.run(async {
        let log = open(small_segments(), closed()).await;
        let after = observe(&log).await;
        for number in 0..10 {
            append(&log, &batch(2, 700, 9000 + number)).await;
        }
        log.close().await.unwrap();
        after
    });
    before.assert_equals(&after, "the index is rebuilt");
}

#[test]
fn recovery_point_beyond_log_end_is_clamped() {
    let site = TestMachine::new(3);
    let before = closed_log(&site);
    let beyond = Offset::new(before.end.get() + 1000);
    for last_run in [ShutdownKind::Clean, ShutdownKind::Crashed] {
        let recovery_info =
            RecoveryInfo { last_shutdown: last_run, recovery_point: Some(beyond), ..RecoveryInfo::default() };
        let (after, point) = site.run(async move {
            let log = open(small_segments(), recovery_info).await;
            let seen = observe(&log).await;
            let point = log.recovery_point();
            log.close().await.unwrap();
            (seen, point)
        });
        before.assert_equals(&after, &format!("{last_run:?}"));
        assert!(point <= after.end);
    }
}

#[test]
fn log_ending_below_log_start_offset_is_reset_durably() {
    let site = TestMachine::new(4);
    let end = closed_log(&site).end;
    for name in site.names().iter().filter(|name| name.ends_with(".log")).skip(1) {
        site.remove_file(name);
    }
    let start = Offset::new(end.get() + 5);
    let known = RecoveryInfo { log_start: Some(start), recovery_point: Some(start), ..closed() };
    for recovery_info in [known, closed(), crashed()] {
        site.run(async move {
            let log = open(small_segments(), recovery_info).await;
            assert_eq!(
                (log.log_start_offset(), log.written_offset(), log.log_end_offset()),
                (start, start, start),
                "{recovery_info:?}"
            );
            assert_eq!(log.latest_epoch(), None);
            log.close().await.unwrap();
        });
    }
    site.run(async move {
        let log = open(small_segments(), closed()).await;
        assert_eq!(append(&log, &batch(1, 10, 0)).await, start);
    });
}

/// After an unclean election, a follower truncates below its log start offset and crashes before the next checkpoint.
/// If it restarted at the old log start offset, it would skip what the new leader has acknowledged below that.
#[test]
fn stale_checkpoint_does_not_undo_a_reset_to_a_lower_offset() {
    for last_shutdown in [ShutdownKind::Killed, ShutdownKind::Crashed] {
        let site = TestMachine::new(4);
        site.run(async move {
            let log = open(small_segments(), closed()).await;
            log.truncate_fully_and_start_at(offset(100)).await.unwrap();
            append(&log, &batch(70, 10, 0)).await;
            let recovery_point = Some(log.flush().await.unwrap());
            log.truncate(offset(50)).await.unwrap();
            log.take_offline();

            let stale = RecoveryInfo { last_shutdown, log_start: Some(offset(100)), recovery_point, ..crashed() };
            let log = open(small_segments(), stale).await;
            assert_eq!(log.log_start_offset()..log.log_end_offset(), offset(50)..offset(50));
        });
    }
}

/// Opens the log as a replica that is assumed intact, and returns the reported data loss. After a loss, also checks
/// that the log opens without that assumption.
fn reported_data_loss(site: &TestMachine, recovery_info: RecoveryInfo) -> Option<String> {
    // Ignore index files, because recovery removes orphaned ones before it detects the loss.
    let files = || {
        let names = site.names().into_iter().filter(|name| !name.ends_with("index"));
        names.map(|name| (site.content(&name), name)).collect::<Vec<_>>()
    };
    let before = files();
    let reason = site.run(async move {
        let recovery_info = RecoveryInfo { is_assumed_intact: true, ..recovery_info };
        let opened = Log::open(
            PARTITION_DIR.as_ref(),
            "orders",
            key(),
            small_segments(),
            super::harness::resources(64 << 20),
            recovery_info,
        )
        .await;
        match opened {
            Ok(log) => {
                log.close().await.unwrap();
                None
            }
            Err(LogError::DataLoss { reason, .. }) => Some(reason),
            Err(other) => panic!("unexpected error: {other}"),
        }
    });
    if reason.is_some() {
        assert!(before == files(), "files must be unchanged");
        site.run(async move { open(small_segments(), recovery_info).await.close().await.unwrap() });
    }
    reason
}

#[test]
fn data_loss_is_reported_if_replica_is_assumed_intact() {
    let killed = |point| RecoveryInfo {
        last_shutdown: ShutdownKind::Killed,
        recovery_point: Some(point),
        ..RecoveryInfo::default()
    };
    for (seed, name) in [(6, "00000000000000000000.log"), (7, "last")] {
        for last_run in [ShutdownKind::Clean, ShutdownKind::Killed] {
            let site = TestMachine::new(seed);
            let end = closed_log(&site).end;
            let recovery_info =
                RecoveryInfo { last_shutdown: last_run, high_watermark: Some(end), ..killed(Offset::ZERO) };
            assert_eq!(reported_data_loss(&site, recovery_info), None, "{last_run:?}");
            let logs: Vec<String> = site.names().into_iter().filter(|name| name.ends_with(".log")).collect();
            let name = if name == "last" { logs.last().unwrap() } else { name };
            let mut bytes = site.content(name);
            bytes.truncate(bytes.len() - 1);
            site.write_file(name, bytes);
            // After a clean shutdown, only the last segment is scanned.
            let expected = last_run == ShutdownKind::Killed || name != "00000000000000000000.log";
            assert_eq!(reported_data_loss(&site, recovery_info).is_some(), expected, "{name} {last_run:?}");
        }
    }
    // Without a high watermark, loss is detected from a later segment or from data beyond any write in flight.
    let site = TestMachine::new(8);
    closed_log(&site);
    let mut bytes = site.content("00000000000000000000.log");
    bytes[700] ^= 1;
    site.write_file("00000000000000000000.log", bytes);
    assert!(reported_data_loss(&site, killed(Offset::ZERO)).unwrap().contains("later segment"));
    for (len, is_loss) in [(900 * 1024, false), (1100 * 1024, true)] {
        let site = TestMachine::new(9);
        closed_log(&site);
        let last = site.names().into_iter().rfind(|name| name.ends_with(".log")).unwrap();
        let mut bytes = site.content(&last);
        bytes.resize(bytes.len() + len, 0);
        *bytes.last_mut().unwrap() = 1;
        site.write_file(&last, bytes);
        assert_eq!(reported_data_loss(&site, killed(Offset::ZERO)).is_some(), is_loss, "{len}");
    }
    // All segments are missing.
    let site = TestMachine::new(10);
    let end = closed_log(&site).end;
    site.names().iter().filter(|name| name.ends_with(".log")).for_each(|name| site.remove_file(name));
    let recovery_info = RecoveryInfo { high_watermark: Some(end), ..killed(Offset::ZERO) };
    assert!(reported_data_loss(&site, recovery_info).unwrap().contains("ends at offset 0"));
}

/// Large batches bypass the journal, and the checkpointed high watermark may be older than they are.
#[test]
fn corrupt_last_batch_is_told_from_a_torn_one_after_a_process_crash() {
    type Change = fn(&mut Vec<u8>, usize);
    let killed = RecoveryInfo { last_shutdown: ShutdownKind::Killed, ..RecoveryInfo::default() };
    let changes: [(Change, bool); 6] = [
        (|bytes, start| bytes[start + 16] ^= 1, true),
        (|bytes, start| bytes[start + 100_000] ^= 1, true),
        (|bytes, _| *bytes.last_mut().unwrap() ^= 2, true),
        (|bytes, start| bytes.truncate(start + 100_000), false),
        (|bytes, _| bytes[8192..12_288].fill(0), false),
        (|bytes, start| bytes[start..4096].fill(0), false),
    ];
    for (index, (change, is_loss)) in changes.into_iter().enumerate() {
        let site = TestMachine::new(11);
        let first = batch(1, 700, 0);
        let start = first.bytes().len();
        site.run(async move {
            let log = open(LogConfig::default(), closed()).await;
            append(&log, &first).await;
            append(&log, &batch(1, 300_000, 0)).await;
            log.close().await.unwrap();
        });
        let mut bytes = site.content(FIRST_SEGMENT);
        change(&mut bytes, start);
        site.write_file(FIRST_SEGMENT, bytes);
        assert_eq!(reported_data_loss(&site, killed).is_some(), is_loss, "change {index}");
    }
}

#[test]
fn unconfirmed_log_start_offset_beyond_log_end_is_ignored() {
    for recovery_info in [closed(), crashed()] {
        let site = TestMachine::new(4);
        let before = closed_log(&site);
        let end = before.end;
        for point in [None, Some(end)] {
            let recovery_info = RecoveryInfo {
                log_start: Some(Offset::new(end.get() + 1_000_000)),
                recovery_point: point,
                ..recovery_info
            };
            let after = site.run(async move {
                let log = open(small_segments(), recovery_info).await;
                let seen = observe(&log).await;
                log.close().await.unwrap();
                seen
            });
            before.assert_equals(&after, &format!("{recovery_info:?}"));
        }
    }
}

/// Neither the first segment nor the leader epochs show where the tiered records begin.
#[test]
fn tiered_log_with_log_start_offset_beyond_its_end_keeps_the_tiered_records() {
    let tiered = || LogConfig { deleted_records: DeletedRecords::InTieredStorage, ..small_segments() };
    TestMachine::new(4).run(async move {
        let log = open(tiered(), closed()).await;
        let epochs = EpochCache::default();
        log.reset(LogReset { at: offset(30), start: Offset::ZERO, epochs, producers: None }).await.unwrap();
        append(&log, &batch(1, 10, 0)).await;
        log.close().await.unwrap();
        drop(log);

        let log = open(tiered(), RecoveryInfo { log_start: Some(offset(1_000_000)), ..closed() }).await;
        assert_eq!((log.log_start_offset(), log.log_end_offset()), (Offset::ZERO, offset(31)));
    });
}

/// Returns the offsets at which a read reports corruption, and checks that all other reads are correct.
async fn unreadable_offsets(log: &Log) -> Vec<i64> {
    let mut unreadable = Vec::new();
    for from in log.log_start_offset().get()..log.written_offset().get() {
        match log.read_cached(ReaderKind::Consumer, offset(from), log.written_offset(), 5000, AtLeastOne::Yes).await {
            Ok(read) => {
                let first = outline(&read.bytes[0])[0];
                assert!((first.0..first.1).contains(&from), "read from {from} returned {first:?}");
            }
            Err(LogError::Corrupt { .. }) => unreadable.push(from),
            Err(error) => panic!("{from}: {error}"),
        }
    }
    unreadable
}

const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// Writes a log of two-record batches. Returns the contents of its first segment and the size of one batch.
fn segment_of_pairs(site: &TestMachine) -> (Vec<u8>, usize) {
    site.run(async {
        let log = open(small_segments(), closed()).await;
        for number in 0..60 {
            append(&log, &batch(2, 500, number)).await;
        }
        log.close().await.unwrap();
    });
    let bytes = site.content(FIRST_SEGMENT);
    let len = headers(&bytes).next().unwrap().header.len;
    (bytes, len)
}

#[test]
fn corruption_affects_only_its_index_interval() {
    // Corrupt the length, magic, codec, last offset delta, record count and base offset. None needs a checksum to
    // detect.
    for (field, value) in [(8, 0x7f), (11, 0x01), (16, 9), (22, 7), (23, 0x70), (57, 0x70), (0, 0x7f), (7, 0xff)] {
        let site = TestMachine::new(4);
        let (mut bytes, len) = segment_of_pairs(&site);
        let corrupt_batch = 6;
        bytes[corrupt_batch * len + field] = value;
        site.write_file(FIRST_SEGMENT, bytes);
        let unreadable = site.run(async {
            let log = open(small_segments(), closed()).await;
            let unreadable = unreadable_offsets(&log).await;
            log.close().await.unwrap();
            unreadable
        });
        let first = i64::try_from(corrupt_batch).unwrap() * 2;
        assert!(unreadable.iter().all(|at| (first..first + 10).contains(at)), "byte {field}: {unreadable:?}");
        // A corrupt length may pass unnoticed for this batch, in which case reading the next one fails.
        assert!(unreadable.contains(&first) || unreadable.contains(&(first + 2)), "byte {field}: {unreadable:?}");
    }
}

/// Salvages the first segment from `from`. Returns the base offsets of the valid batches and the offset at which to
/// resume.
fn salvage_from(site: &TestMachine, from: i64) -> (Vec<i64>, i64) {
    site.run(async move {
        let log = open(small_segments(), closed()).await;
        let mut bases = Vec::new();
        let take = |batch: StoredBatch<'_>| bases.push(batch.header.base_offset.get());
        let next = log.salvage_batches(offset(from), take).await.unwrap();
        log.close().await.unwrap();
        (bases, next.get())
    })
}

#[test]
fn salvage_loses_only_the_corrupt_batch() {
    // Corrupt each header field that a normal read validates, and two bytes of record data.
    for field in [0, 7, 8, 11, 16, 22, 23, 57, 61, 900] {
        let site = TestMachine::new(4);
        let (mut bytes, len) = segment_of_pairs(&site);
        let segment_end = i64::try_from(bytes.len() / len).unwrap() * 2;
        bytes[6 * len + field] ^= 0x55;
        site.write_file(FIRST_SEGMENT, bytes);
        let expected: Vec<i64> = (4..segment_end).step_by(2).filter(|base| *base != 12).collect();
        assert_eq!(salvage_from(&site, 5), (expected, segment_end), "byte {field}");
    }
}

#[test]
fn salvage_loses_only_batches_in_an_unreadable_block() {
    let site = TestMachine::new(4);
    let (bytes, len) = segment_of_pairs(&site);
    site.machine.disk().make_block_unreadable(TestMachine::path(FIRST_SEGMENT), 5000).unwrap();
    let outside = |number: &usize| (number + 1) * len <= 4096 || number * len >= 8192;
    let numbers = (0..bytes.len() / len).filter(outside);
    let expected: Vec<i64> = numbers.map(|number| i64::try_from(number).unwrap() * 2).collect();
    assert!(expected.len() > 5, "{expected:?}");
    assert_eq!(salvage_from(&site, 0).0, expected);
}

#[test]
fn segment_file_that_ends_at_an_earlier_batch_is_corrupt_and_not_a_gap() {
    for kept_batches in [0, 3] {
        let site = TestMachine::new(4);
        let end = closed_log(&site).end;
        let name = "00000000000000000000.log";
        let bytes = site.content(name);
        let lost = headers(&bytes).nth(kept_batches).unwrap();
        let first_lost = lost.header.base_offset;
        site.write_file(name, bytes[..lost.position].to_vec());
        site.run(async move {
            let log = open(small_segments(), closed()).await;
            let read = log.read(first_lost, end, 1 << 20, AtLeastOne::Yes).await;
            assert!(matches!(read, Err(LogError::Corrupt { .. })), "{kept_batches} batches: {read:?}");
        });
    }
}

#[test]
fn truncated_segment_file_is_readable_up_to_its_end() {
    let site = TestMachine::new(4);
    let before = closed_log(&site);
    let name = "00000000000000000000.log";
    let bytes = site.content(name);
    let cut = headers(&bytes).nth(2).unwrap().header;
    let kept: usize = headers(&bytes).take(3).map(|batch| batch.header.len).sum();
    site.write_file(name, bytes[..kept + 30].to_vec());
    site.remove_file("00000000000000000000.index");
    let next = before.end;
    site.run(async move {
        let log = open(small_segments(), closed()).await;
        let read = log.read(log.log_start_offset(), next, 1 << 20, AtLeastOne::Yes).await.unwrap();
        assert_eq!(read.next, cut.next_offset());
        assert!(matches!(log.read(read.next, next, 1 << 20, AtLeastOne::Yes).await, Err(LogError::Corrupt { .. })));
        log.close().await.unwrap();
    });
}

/// Returns a segment of three batches and the position of the last one.
fn three_batches() -> (Vec<u8>, usize) {
    let mut bytes = Vec::new();
    let mut last = 0;
    for number in 0..3_i64 {
        last = bytes.len();
        let placed = produced(9, 0, i32::try_from(number).unwrap() * 2, 2);
        bytes.extend_from_slice(&placed.place(offset(number * 2), epoch(0), TimestampSource::FromRecords).to_bytes());
    }
    (bytes, last)
}

/// Recovers a log with this single segment after a crash and returns its batches. Also checks that it can be appended
/// to and reopened.
fn open_bytes(segment: Vec<u8>) -> Vec<(i64, i64, i32)> {
    let site = TestMachine::new(5);
    site.run(async { sakia_io::fs::create_dir_all(super::harness::PARTITION_DIR.as_ref()).await.unwrap() });
    site.write_file("00000000000000000000.log", segment);
    let found = shared(Vec::new());
    let into = std::rc::Rc::clone(&found);
    site.run(async move {
        let log = open(small_segments(), crashed()).await;
        *into.borrow_mut() = outline(&read_all(&log).await);
        let end = log.written_offset();
        assert_eq!(append(&log, &batch(1, 3000, 77)).await, end);
        log.close().await.unwrap();
        let log = open(small_segments(), closed()).await;
        assert_eq!(log.written_offset(), end.next());
        let all = outline(&read_all(&log).await);
        assert_eq!(all.last(), Some(&(end.get(), end.get() + 1, 0)));
        assert_eq!(all[..all.len() - 1], into.borrow()[..]);
    });
    found.take()
}

#[test]
fn last_batch_torn_at_any_byte_is_dropped() {
    let (bytes, last) = three_batches();
    let two = vec![(0, 2, 0), (2, 4, 0)];
    for cut in last..bytes.len() {
        assert_eq!(open_bytes(bytes[..cut].to_vec()), two, "truncated at {cut}");
        let mut padded = bytes[..cut].to_vec();
        padded.resize(4096, 0);
        // A record without headers ends in a zero byte, so padding may complete the batch.
        if !padded.starts_with(&bytes) {
            assert_eq!(open_bytes(padded), two, "zeros from {cut} on");
        }
    }
    let mut whole = bytes;
    for zeros in [0, 1, 60, 61, 4096, 10_000] {
        whole.resize(whole.len() + zeros, 0);
        assert_eq!(open_bytes(whole.clone()), vec![(0, 2, 0), (2, 4, 0), (4, 6, 0)], "{zeros} bytes of padding");
    }
}

#[test]
fn last_batch_with_any_corrupt_byte_is_dropped() {
    let (bytes, last) = three_batches();
    // Skip the base offset (8 bytes) and leader epoch (4 bytes), which the checksum does not cover.
    for at in (last + 8..last + 12).chain(last + 16..bytes.len()) {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 0x10;
        assert_eq!(open_bytes(corrupt), vec![(0, 2, 0), (2, 4, 0)], "byte {at}");
    }
}

#[test]
fn decreasing_offset_or_epoch_ends_the_log() {
    let placed = |base, leader_epoch| {
        batch(2, 30, 5).place(offset(base), epoch(leader_epoch), TimestampSource::FromRecords).to_bytes().to_vec()
    };
    let first = placed(0, 3);
    for second in [placed(1, 3), placed(0, 3), placed(2, 2)] {
        let mut bytes = first.clone();
        bytes.extend_from_slice(&second);
        let site = TestMachine::new(6);
        site.run(async { sakia_io::fs::create_dir_all(super::harness::PARTITION_DIR.as_ref()).await.unwrap() });
        site.write_file("00000000000000000000.log", bytes);
        let left = site.run(async { outline(&read_all(&open(small_segments(), crashed()).await).await) });
        assert_eq!(left, vec![(0, 2, 3)]);
    }
}

#[test]
fn corrupt_middle_segment_ends_the_log_and_removes_later_segments() {
    let site = TestMachine::new(7);
    let before = closed_log(&site);
    let logs: Vec<String> = site.names().into_iter().filter(|name| name.ends_with(".log")).collect();
    site.machine.disk().corrupt(TestMachine::path(&logs[1]), 100, b"XXXX").unwrap();
    let first: i64 = logs[1].split_once('.').unwrap().0.parse().unwrap();
    let left = site.run(async {
        let log = open(small_segments(), crashed()).await;
        let left = read_all(&log).await;
        assert_eq!(
            append(&log, &batch(1, 10, 0)).await,
            log.written_offset().get().checked_sub(1).map(Offset::new).unwrap()
        );
        left
    });
    assert!(before.bytes.starts_with(&left));
    assert_eq!(outline(&left).last().map(|(_, next, _)| *next), Some(first));
    assert!(site.names().iter().all(|name| !logs[2..].contains(name)));
}

#[test]
fn corrupt_read_fails_while_other_offsets_stay_readable() {
    let site = TestMachine::new(8);
    closed_log(&site);
    let logs: Vec<String> = site.names().into_iter().filter(|name| name.ends_with(".log")).collect();
    site.machine.disk().corrupt(TestMachine::path(&logs[0]), 8, b"\xff\xff\xff\xff").unwrap();
    site.run(async {
        let log = open(small_segments(), closed()).await;
        let read = log.read(Offset::ZERO, log.written_offset(), 1000, AtLeastOne::Yes).await;
        assert!(matches!(read, Err(crate::LogError::Corrupt { .. })), "{read:?}");
        let later = Offset::new(log.written_offset().get() - 1);
        let read = log.read(later, log.written_offset(), 1000, AtLeastOne::Yes).await.unwrap();
        let bytes: Vec<Bytes> = read.bytes;
        assert_eq!(headers(&bytes.concat()).count(), 1);
    });
}

#[test]
fn length_beyond_maximum_segment_size_is_reported_as_corruption() {
    let site = TestMachine::new(8);
    closed_log(&site);
    let first = TestMachine::path("00000000000000000000.log");
    site.machine.disk().corrupt(first, 8, b"\x7f\xff\xff\xff").unwrap();
    site.run(async {
        let log = open(small_segments(), closed()).await;
        let read = log.read(offset(2), log.written_offset(), 1000, AtLeastOne::Yes).await;
        assert!(matches!(read, Err(LogError::Corrupt { .. })), "{read:?}");
    });
}

#[test]
fn dir_of_another_topic_is_not_opened() {
    let site = TestMachine::new(9);
    closed_log(&site);
    site.write_file(
        "partition.metadata",
        crate::checkpoint::encode_topic_id(sakia_protocol::ids::Uuid::from_bytes([1; 16])),
    );
    site.run(async {
        let key = super::harness::key();
        let resources = super::harness::resources(1 << 20);
        let opened =
            Log::open(super::harness::PARTITION_DIR.as_ref(), "orders", key, small_segments(), resources, closed())
                .await;
        assert!(matches!(opened.err(), Some(crate::LogError::TopicIdMismatch { .. })));
    });
}
