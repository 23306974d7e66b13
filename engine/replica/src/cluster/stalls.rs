//! Detects that the broker is *stalled*: a shard has stopped running, or disk operations have stopped completing.
//!
//! The control thread asks each shard for its progress through the shard's mailbox, so the data path shares nothing
//! with this module. Heartbeats report a stall, and the controller decides whether to fence the broker. See
//! docs/design/unresponsive-brokers.md.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Sender, TaskPriority, now, poll_disk_progress, sleep, spawn};
use tracing::{error, info};

use super::context::ClusterContext;
use super::cut_off::CutOffDetector;
use super::lifecycle::BrokerLifecycle;
use super::messages::ClusterUpdate;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a thread may make no progress before the broker counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The most that one check adds to a stall. After a longer gap, the whole process has probably been paused.
const CHECK_GAP_MAX: Duration = Duration::from_secs(1);

/// The time for which a thread has made no progress.
type StallTime = Rc<Cell<Duration>>;

/// Reports stalls to `lifecycle` and in `is_stalled` until the task is dropped.
pub(super) async fn run(
    context: Rc<ClusterContext>,
    lifecycle: Rc<BrokerLifecycle>,
    cut_off: Rc<CutOffDetector>,
    is_stalled: Rc<Cell<bool>>,
) {
    // The control thread writes checkpoints, for which role changes wait.
    let control = StallTime::default();
    let mut threads = vec![("control".to_owned(), control.clone())];
    let mut watchers = Vec::new();
    for (number, shard) in context.shards.iter().enumerate() {
        let stall_time = StallTime::default();
        let watcher = watch_shard(shard.clone(), lifecycle.clone(), cut_off.clone(), stall_time.clone());
        watchers.push(spawn(TaskPriority::Foreground, watcher));
        threads.push((format!("shard-{number}"), stall_time));
    }
    loop {
        let checked_at = now();
        sleep(CHECK_INTERVAL).await;
        let elapsed = (now() - checked_at).min(CHECK_GAP_MAX);
        for (_, stall_time) in &threads {
            stall_time.set(stall_time.get() + elapsed);
        }
        if poll_disk_progress() {
            control.set(Duration::ZERO);
        }
        let (thread, longest) = threads.iter().max_by_key(|(_, time)| time.get()).expect("there is a control thread");
        let stall = Some(longest.get()).filter(|stall| *stall >= STALL_TIMEOUT);
        is_stalled.set(stall.is_some());
        match (lifecycle.report_stall(stall), stall) {
            (None, Some(_)) => error!(
                thread, log_dirs = ?context.config.log_dirs,
                "the broker is stalled: a thread is blocked, or its disk operations do not complete. Other replicas \
                 will take over if this lasts. Check the drives of the log directories, and the kernel log"
            ),
            (Some(duration), None) => info!(?duration, "the broker is no longer stalled"),
            _ => {}
        }
    }
}

/// Resets `stall_time` whenever the shard reports progress.
async fn watch_shard(
    shard: Sender<ClusterUpdate>,
    lifecycle: Rc<BrokerLifecycle>,
    cut_off: Rc<CutOffDetector>,
    stall_time: StallTime,
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let unfenced_at = lifecycle.unfenced_at();
        let cut_off = cut_off.current();
        let is_heartbeat_failing = lifecycle.is_heartbeat_failing();
        let check = |reply| ClusterUpdate::CheckProgress { unfenced_at, is_heartbeat_failing, cut_off, reply };
        // A shard closes its mailbox only when the process is exiting.
        if shard.request(check).await != Some(false) {
            stall_time.set(Duration::ZERO);
        }
    }
}
