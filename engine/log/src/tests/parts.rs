//! Tests of the parts of a log, each without a `Log`.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};

use super::harness::{PARTITION_DIR, TestMachine, key, offset, resources};
use crate::health::{LogHealth, LogId};
use crate::segment::{Position, Segment};
use crate::segments::{Durability, LogFlusher, LogSegments, SegmentStore};
use crate::{DiskFullFlag, LogConfig, LogError};

fn health(disk_full: DiskFullFlag) -> Rc<LogHealth> {
    Rc::new(LogHealth::new(LogId { dir: PARTITION_DIR.into(), topic: "orders".to_owned(), key: key() }, disk_full))
}

/// Returns the flusher of a log that has offsets 0..100 in its segment file, of which none is synced.
fn flusher(health: Rc<LogHealth>) -> LogFlusher {
    let segment = Segment::existing(offset(0), Position::new(1000), 0);
    let segments = LogSegments::new([segment].into(), offset(0), offset(100));
    let store = Rc::new(SegmentStore::new(health, segments, &resources(1 << 20)));
    LogFlusher::new(store, Rc::new(RefCell::default()), Durability::below(offset(0)))
}

#[test]
fn full_disk_takes_the_log_offline_only_if_the_operation_cannot_be_repeated() {
    let disk_full = DiskFullFlag::default();
    let health = health(disk_full.clone());
    let error = health.on_write_error("write", Path::new("file"), &ErrorKind::StorageFull.into());
    assert!(disk_full.is_raised());
    assert!(matches!(health.fail_if_disk_full(LogError::Closed), LogError::Closed));
    assert!(health.is_open());

    assert!(matches!(health.fail_if_disk_full(error), LogError::Offline(_)));
    disk_full.clear();
    assert!(matches!(health.check_open(), Err(LogError::Offline(_))), "free space does not reopen the log");
}

#[test]
fn durable_offsets_stay_ordered_through_syncs_truncations_and_deletions() {
    TestMachine::new(1).run(async {
        let flusher = flusher(health(DiskFullFlag::default()));
        let offsets = || {
            let Durability { recovery_point, segments_synced, synced, .. } = flusher.durability();
            [recovery_point.get(), segments_synced.get(), synced.get()]
        };
        flusher.on_synced(offset(80));
        assert_eq!(offsets(), [0, 0, 80], "a sync of the journal says nothing about the segments");
        flusher.advance_recovery_point(offset(40));
        flusher.advance_recovery_point(offset(30));
        assert_eq!(offsets(), [40, 40, 80]);
        flusher.truncate_to(offset(60));
        assert_eq!(offsets(), [40, 40, 60]);
        flusher.truncate_to(offset(20));
        flusher.on_deleted_below(offset(10));
        assert_eq!(offsets(), [20, 20, 20]);
        flusher.on_deleted_below(offset(50));
        assert_eq!(offsets(), [50, 50, 50]);
    });
}

#[test]
fn flush_limits_count_from_the_last_sync() {
    TestMachine::new(1).run(async {
        let health = health(DiskFullFlag::default());
        let flusher = flusher(health.clone());
        let age = Duration::from_secs(5);
        flusher.set_limits(&LogConfig { flush_messages: Some(10), flush_age: Some(age), ..LogConfig::default() });
        sleep(Duration::from_secs(1)).await;
        flusher.on_synced(offset(50));
        let synced_at = now();
        sleep(Duration::from_secs(1)).await;

        assert!(!flusher.reaches_flush_messages(offset(59)));
        assert!(flusher.reaches_flush_messages(offset(60)));
        assert_eq!(flusher.deadline(offset(50)), None);
        assert_eq!(flusher.deadline(offset(51)), Some(synced_at + age));
        health.close();
        assert_eq!(flusher.deadline(offset(51)), None);
    });
}
