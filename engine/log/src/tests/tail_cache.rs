//! Which written batches stay in memory, and for how long.

use std::time::Duration;

use sakia_io::sleep;

use super::harness::{TestMachine, append, batch, closed, epoch, offset, open, replicated, wait_until_written};
use crate::{AtLeastOne, GapPolicy, Log, LogConfig, ReaderKind};

async fn replicate(log: &Log, batches: usize) {
    for _ in 0..batches {
        let batch = replicated(&batch(1, 4000, 0), log.log_end_offset(), epoch(0));
        log.append_as_follower(&batch, GapPolicy::Contiguous).unwrap();
        wait_until_written(log).await;
    }
    sleep(Duration::from_secs(3)).await;
}

#[test]
fn records_of_an_idle_leader_stay_in_memory_for_minutes_without_an_open_file() {
    TestMachine::new(1).run(async {
        let log = open(LogConfig::default(), closed()).await;
        for _ in 0..50 {
            append(&log, &batch(1, 4000, 0)).await;
        }
        sleep(Duration::from_mins(4)).await;
        assert!(!log.is_cold(offset(0)) && !log.is_cold(offset(49)));
        assert!(log.store().segments().active().file.is_none());
        sleep(Duration::from_mins(2)).await;
        assert_eq!((log.resources().memory.in_use(), log.is_cold(offset(49))), (0, true));
    });
}

#[test]
fn follower_keeps_written_records_only_once_a_consumer_has_read_from_it() {
    TestMachine::new(2).run(async {
        let log = open(LogConfig::default(), closed()).await;
        replicate(&log, 20).await;
        assert!(log.is_cold(offset(0)) && !log.is_cold(offset(19)));
        log.read_cached(ReaderKind::Consumer, offset(19), offset(20), 1, AtLeastOne::Yes).await.unwrap();
        replicate(&log, 50).await;
        assert!(!log.is_cold(offset(19)));
    });
}
