//! A reader that loads an index, or a lack of space or descriptors, must not be mistaken for a disk failure.

use std::path::Path;
use std::time::Duration;

use sakia_io::sim::DiskFault;
use sakia_io::{TaskPriority, fs, sleep, spawn};
use sakia_protocol::ids::Offset;

use super::harness::{
    PARTITION_DIR, TestMachine, append, batch, closed, crashed, offset, open, produced, read_all, small_segments,
};
use crate::{AtLeastOne, Log, LogError};

const EMFILE: i32 = 24;
const ENOSPC: i32 = 28;
const FIRST_SEGMENT: &str = "00000000000000000000.log";
const FIRST_INDEX: &str = "00000000000000000000.index";

/// Opens a log of several segments, the first of which has lost its index.
async fn open_without_index() -> Log {
    let log = open(small_segments(), crashed()).await;
    for number in 0..10 {
        append(&log, &batch(1, 5000, 1000 + number)).await;
    }
    log.close().await.unwrap();
    let log = open(small_segments(), closed()).await;
    fs::remove_file(&TestMachine::path(FIRST_INDEX)).await.unwrap();
    log
}

#[test]
fn reader_does_not_touch_the_directory_of_a_log_that_was_closed_meanwhile() {
    for ending in ["discard", "close", "detach"] {
        for delay in (0..40).map(|step| Duration::from_micros(100) * step) {
            TestMachine::new(1).run(async move {
                let log = open_without_index().await;
                let reader = log.clone();
                let read = async move { reader.read(Offset::ZERO, offset(1), 1 << 20, AtLeastOne::Yes).await };
                let read = spawn(TaskPriority::Foreground, read);
                sleep(delay).await;
                match ending {
                    "discard" => log.discard().await,
                    "close" => log.close().await.unwrap(),
                    _ => {
                        while !log.prepare_detach() {
                            sleep(Duration::from_micros(10)).await;
                        }
                        drop(log.detach());
                    }
                }
                let dir = Path::new(PARTITION_DIR);
                fs::rename(dir, Path::new("/data/deleted")).await.unwrap();
                fs::create_dir_all(dir).await.unwrap();
                let read = read.await;
                sleep(Duration::from_secs(1)).await;
                assert!(matches!(read, Ok(_) | Err(LogError::Closed)), "{ending} after {delay:?}: {:?}", read.err());
                assert_eq!(fs::list_dir(dir).await.unwrap(), [], "{ending} after {delay:?}");
            });
        }
    }
}

#[test]
fn index_is_stored_although_its_first_reader_is_cancelled() {
    for delay in (0..40).map(|step| Duration::from_micros(100) * step) {
        TestMachine::new(1).run(async move {
            let log = open_without_index().await;
            let prefetch = log.read_ahead(Offset::ZERO, 1 << 20);
            sleep(delay).await;
            drop(prefetch);
            assert!(read_all(&log).await.len() > 50_000);
            sleep(Duration::from_secs(1)).await;
            assert!(!log.is_offline(), "after {delay:?}");
            assert!(fs::exists(&TestMachine::path(FIRST_INDEX)).await.unwrap(), "after {delay:?}");
        });
    }
}

#[test]
fn index_that_was_rebuilt_during_a_reset_is_not_stored() {
    for delay in (0..40).map(|step| Duration::from_micros(100) * step) {
        TestMachine::new(1).run(async move {
            let log = open_without_index().await;
            let _prefetch = log.read_ahead(Offset::ZERO, 1 << 20);
            sleep(delay).await;
            log.truncate_fully_and_start_at(offset(100)).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            assert!(!fs::exists(&TestMachine::path(FIRST_INDEX)).await.unwrap(), "after {delay:?}");
        });
    }
}

/// The old and the new segment both begin at offset 0, and so have the same file name. If a read opens that file during
/// the reset, the new segment keeps the handle and appends through it.
#[test]
fn reader_during_a_reset_does_not_divert_appends_to_a_deleted_file() {
    for delay in (0..40).map(|step| Duration::from_micros(100) * step) {
        TestMachine::new(1).run(async move {
            let log = open_without_index().await;
            let reader = log.clone();
            let read = spawn(TaskPriority::Foreground, async move {
                sleep(delay).await;
                // The segment may have been replaced by now.
                let _ = reader.store().open_for_read(Offset::ZERO).await;
            });
            log.truncate_fully_and_start_at(Offset::ZERO).await.unwrap();
            read.await;
            assert!(fs::exists(&TestMachine::path(FIRST_SEGMENT)).await.unwrap(), "after {delay:?}");
        });
    }
}

#[test]
fn reset_on_a_full_disk_changes_nothing_and_can_be_repeated() {
    let site = TestMachine::new(1);
    let disk = site.machine.disk();
    site.run(async move {
        let log = open_without_index().await;
        disk.fail_writes(DiskFault::all().on(".reset").with(ENOSPC));
        assert!(matches!(log.truncate_fully_and_start_at(offset(100)).await, Err(LogError::DiskFull(_))));
        assert!(read_all(&log).await.len() > 50_000);
        disk.heal();
        log.truncate_fully_and_start_at(offset(100)).await.unwrap();
        assert_eq!(log.log_end_offset(), offset(100));
    });
}

#[test]
fn segment_without_index_is_readable_on_a_full_disk() {
    let site = TestMachine::new(1);
    let disk = site.machine.disk();
    site.run(async move {
        let log = open_without_index().await;
        disk.set_capacity(1);
        assert!(read_all(&log).await.len() > 50_000);
        sleep(Duration::from_secs(1)).await;
        assert!(!log.is_offline());
    });
    assert!(!site.names().contains(&FIRST_INDEX.to_owned()));
}

#[test]
fn lack_of_descriptors_only_delays_the_write_of_a_state_file() {
    for file in [".index", ".timeindex", ".snapshot", "leader-epoch-checkpoint"] {
        let site = TestMachine::new(1);
        let disk = site.machine.disk();
        site.run(async move {
            let log = open(small_segments(), crashed()).await;
            append(&log, &produced(9, 0, 0, 2)).await;
            disk.fail_writes(DiskFault::all().on(file).with(EMFILE));
            let flushing = log.clone();
            let flush = spawn(TaskPriority::Foreground, async move { flushing.flush().await });
            sleep(Duration::from_secs(10)).await;
            assert!(!flush.is_finished(), "{file}");
            disk.heal();
            assert_eq!(flush.await.unwrap(), offset(2), "{file}");
        });
    }
}
