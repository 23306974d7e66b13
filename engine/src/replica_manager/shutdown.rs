//! Controlled shutdown of a shard: transfer its leaderships, then close its logs.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sakia_io::{OneshotSender, Task, TaskPriority, fs, spawn, try_join_bounded};
use tracing::warn;

use super::ReplicaManager;
use crate::partition::Partition;

/// The maximum number of logs per shard that are closed at once. Closing a log mostly waits for syncs.
const CONCURRENT_CLOSES_MAX: usize = 32;

/// The numbers of logs from which one sync of the file system replaces their own syncs, and up to which they share one.
/// The upper bound keeps each sync short, because a shard that makes no progress is considered to hang.
const SHARED_SYNC_LOGS_MIN: usize = 64;
const LOGS_PER_FILE_SYSTEM_SYNC: usize = 1024;

/// Counts the logs that a shutdown has closed, which shows whether a long shutdown is slow or hangs.
#[derive(Clone, Default)]
pub struct ShutdownProgress(Arc<AtomicU64>);

impl ShutdownProgress {
    /// Returns the number of logs that all shards have closed so far.
    #[must_use]
    pub fn closed_logs(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl ReplicaManager {
    /// Returns whether the shard is stopping or transferring its leaderships.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.context.lifecycle.is_stopping() || self.context.lifecycle.is_transferring_leadership()
    }

    /// Stops accepting produces and transfers each leadership as soon as a successor is ready, because the broker is
    /// shutting down or registering again.
    ///
    /// Responds once everything that was appended is committed, so that not even acks=1 records are lost. The
    /// controller elects leaders for the partitions that are still led here when the broker leaves.
    pub(super) fn transfer_all_leaderships(&self, reply: OneshotSender<()>) {
        self.context.lifecycle.begin_leadership_transfer();
        let partitions = self.partitions();
        for partition in &partitions {
            partition.relinquish_leadership();
        }
        let commits: Vec<_> = partitions.iter().filter_map(|partition| partition.watch_log_committed()).collect();
        spawn(TaskPriority::Foreground, async move {
            for commit in commits {
                let _ = commit.await;
            }
            let _ = reply.send(());
        })
        .detach();
    }

    /// Takes every partition offline and closes its log, which writes everything that was appended to the segments.
    /// The journals are then no longer needed.
    pub(crate) async fn close(self: &Rc<Self>, reconcile_loop: Task<()>, progress: &ShutdownProgress) {
        self.context.lifecycle.begin_stop();
        self.reconcile_queue.drop_release_waiters();
        self.reconcile_queue.wake();
        reconcile_loop.await;

        let partitions = self.partitions();
        for partition in &partitions {
            partition.go_offline();
        }
        for batch in partitions.chunks(LOGS_PER_FILE_SYSTEM_SYNC) {
            self.close_logs(batch, progress).await;
        }
        for log_dir in self.log_dir_handles.iter().filter(|log_dir| !log_dir.state().has_failed()) {
            if let Err(error) = log_dir.journal.close().await {
                let log_dir = log_dir.state().path.display();
                warn!(%log_dir, %error, "failed to remove the journal; the next start will remove it");
            }
        }
    }

    /// Closes logs. If there are many, they share one sync of each file system instead of syncing their own files.
    async fn close_logs(&self, partitions: &[Rc<Partition>], progress: &ShutdownProgress) {
        let shares_sync = partitions.len() >= SHARED_SYNC_LOGS_MIN;
        let closes = partitions.iter().cloned().map(|partition| {
            let progress = progress.clone();
            async move {
                Self::close_log(&partition, shares_sync).await;
                progress.0.fetch_add(1, Ordering::Relaxed);
                Ok::<(), Infallible>(())
            }
        });
        let Ok(()) = try_join_bounded(TaskPriority::Foreground, CONCURRENT_CLOSES_MAX, closes).await;
        for log_dir in self.log_dir_handles.iter().filter(|log_dir| shares_sync && !log_dir.state().has_failed()) {
            match fs::sync_file_system(&log_dir.state().path).await {
                Ok(()) => {
                    let in_dir = partitions.iter().filter(|partition| partition.log_dir().index == log_dir.index);
                    in_dir.for_each(|partition| partition.log().on_file_system_synced());
                }
                Err(error) => self.log_dirs.fail(log_dir.state(), &format_args!("failed to sync: {error}")),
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
}
