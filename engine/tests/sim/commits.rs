//! A background workload that commits offsets and reads them back.
//!
//! It checks that the group keeps its last acknowledged commit across coordinator failures. A commit without a response
//! may still be applied, even after a later one. As in Kafka, a deposed coordinator that is partitioned from the
//! cluster returns stale offsets, so the read is retried while the offset is too low.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Random;
use sakia_io::{now, sleep};
use tracing::debug;

use crate::history::{History, Place};
use crate::kafka::{Kafka, Trouble};

/// Exceeds the longest fault plus the session timeouts and retries that follow it.
const OLD_VIEW_MAX: Duration = Duration::from_secs(15);

/// Commits increasing offsets until the run ends, and verifies some of them, including the last.
pub async fn run(kafka: Rc<Kafka>, history: Rc<History>, group: String, place: Place, mut random: Random) {
    let mut acknowledged = -1;
    let mut unanswered = BTreeSet::new();
    for offset in 0.. {
        loop {
            match kafka.commit(&group, &place, offset).await {
                Ok(()) => break,
                Err(trouble) => {
                    debug!(group, offset, ?trouble, "retrying offset commit");
                    if matches!(trouble, Trouble::Unanswered(_)) {
                        unanswered.insert(offset);
                    }
                }
            }
            sleep(Duration::from_millis(40)).await;
        }
        acknowledged = offset.max(acknowledged);
        let is_over = history.is_over.get();
        if is_over || random.chance(1, 4) {
            let held = read_back(&kafka, &group, &place, acknowledged, &unanswered).await;
            assert!(
                held == acknowledged || unanswered.contains(&held),
                "{group} committed offset {acknowledged} but the coordinator returned {held} at {:?}",
                now().as_duration()
            );
        }
        if is_over {
            break;
        }
        sleep(random.duration(&(Duration::from_millis(5)..Duration::from_millis(100)))).await;
    }
}

/// Returns the group's committed offset. Retries a stale result for long enough that a deposed coordinator learns of
/// its replacement.
async fn read_back(
    kafka: &Rc<Kafka>,
    group: &str,
    place: &Place,
    acknowledged: i64,
    unanswered: &BTreeSet<i64>,
) -> i64 {
    let deadline = now() + OLD_VIEW_MAX;
    loop {
        match kafka.committed(group, place).await {
            Ok(held) if held >= acknowledged || unanswered.contains(&held) || now() > deadline => return held,
            Ok(held) => debug!(group, held, acknowledged, "retrying offset fetch"),
            Err(trouble) => debug!(group, ?trouble, "retrying offset fetch"),
        }
        sleep(Duration::from_millis(40)).await;
    }
}
