//! Closes a shard's logs in a controlled shutdown.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sakia_io::{TaskPriority, fs, try_join_bounded};
use tracing::warn;

use crate::partition::Partition;
use crate::shard::log_dir::{LogDirHandle, LogDirs};

/// The maximum number of logs per shard that are closed at once. Closing a log mostly waits for syncs.
const CONCURRENT_CLOSES_MAX: usize = 32;

/// The numbers of logs from which one sync of the file system replaces their own syncs, and up to which they share one.
/// The upper bound keeps each sync short, so that the count of closed logs shows the progress.
const SHARED_SYNC_LOGS_MIN: usize = 64;
const LOGS_PER_FILE_SYSTEM_SYNC: usize = 1024;

/// Counts the logs that a shutdown has closed, which shows whether a long shutdown is slow or hangs.
#[derive(Clone, Default)]
pub struct ShutdownProgress(Arc<AtomicU64>);

impl ShutdownProgress {
    /// Returns the number of logs that all shards have closed so far.
    pub fn closed_logs(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Takes every partition offline and closes its log, which writes everything that was appended to the segments.
/// The journals are then no longer needed.
pub(super) async fn close_all(
    partitions: &[Rc<Partition>],
    log_dirs: &LogDirs,
    handles: &[Rc<LogDirHandle>],
    progress: &ShutdownProgress,
) {
    for partition in partitions {
        partition.go_offline();
    }
    for batch in partitions.chunks(LOGS_PER_FILE_SYSTEM_SYNC) {
        close_logs(batch, log_dirs, progress).await;
    }
    for log_dir in handles.iter().filter(|log_dir| !log_dir.state().has_failed()) {
        if let Err(error) = log_dir.journal.close().await {
            let log_dir = log_dir.state().path.display();
            warn!(%log_dir, %error, "failed to remove the journal; the next start will remove it");
        }
    }
}

/// Closes logs. If there are many, they share one sync of each file system instead of syncing their own files.
async fn close_logs(partitions: &[Rc<Partition>], log_dirs: &LogDirs, progress: &ShutdownProgress) {
    let shares_sync = partitions.len() >= SHARED_SYNC_LOGS_MIN;
    let closes = partitions.iter().cloned().map(|partition| {
        let progress = progress.clone();
        async move {
            close_log(&partition, shares_sync).await;
            progress.0.fetch_add(1, Ordering::Relaxed);
            Ok::<(), Infallible>(())
        }
    });
    let Ok(()) = try_join_bounded(TaskPriority::Foreground, CONCURRENT_CLOSES_MAX, closes).await;
    if !shares_sync {
        return;
    }
    for (index, log_dir) in log_dirs.all().iter().enumerate().filter(|(_, log_dir)| !log_dir.has_failed()) {
        match fs::sync_file_system(&log_dir.path).await {
            Ok(()) => {
                let in_dir = partitions.iter().filter(|partition| partition.log_dir().index == index);
                in_dir.for_each(|partition| partition.log().on_file_system_synced());
            }
            Err(error) => log_dirs.fail(log_dir, &format_args!("failed to sync: {error}")),
        }
    }
}

/// A log that fails to close may have lost writes, so the shutdown then does not count as clean (R6).
async fn close_log(partition: &Partition, shares_sync: bool) {
    if partition.log_dir().state().has_failed() {
        return partition.log().take_offline();
    }
    partition.wait_for_truncation().await;
    let log = partition.log();
    if let Err(error) = if shares_sync { log.close_unsynced().await } else { log.close().await } {
        partition.log_dir().report_error(partition.key(), &error);
    }
}
