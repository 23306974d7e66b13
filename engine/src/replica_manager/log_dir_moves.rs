//! A shard's part in moving a replica to another log directory. `cluster::placement` runs the steps in order.

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, fs, spawn, timeout};
use sakia_log::{SwitchError, is_resource_exhausted};
use tracing::warn;

use super::ReplicaManager;
use crate::cluster::placement::messages::{LogCopy, LogCopyOutcome};
use crate::partition::Partition;
use crate::partition::log_dir::LogDirHandle;

/// How long a step waits for the checkpoint files of the destination, which cannot be written while it is full.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);

impl ReplicaManager {
    /// Copies at most `bytes_max` further bytes of a log.
    pub(super) async fn copy_log(&self, copy: &mut LogCopy, bytes_max: usize) -> LogCopyOutcome {
        let destination = &self.log_dir_handles[copy.to];
        let Some(partition) = self.partition(&copy.key).filter(|partition| partition.log_dir().index != copy.to) else {
            return LogCopyOutcome::NotNeeded;
        };
        if destination.state().has_failed() {
            return LogCopyOutcome::Failed(io::Error::other("the log directory is offline"));
        }
        let is_name_taken = destination.state().pending_strays().contains_key(copy.future.partition());
        if is_name_taken || destination.state().full.is_raised() {
            return LogCopyOutcome::Failed(io::ErrorKind::StorageFull.into());
        }
        // The checkpoint files must not keep an entry of an earlier log with this name.
        if !copy.future.is_copy_of(partition.log())
            && timeout(CHECKPOINT_TIMEOUT, destination.write_checkpoint()).await != Ok(true)
        {
            return LogCopyOutcome::Busy;
        }
        match copy.future.copy_from(partition.log(), bytes_max).await {
            Ok(step) => LogCopyOutcome::Copied(step),
            Err(error) if is_transient(&error) => LogCopyOutcome::Busy,
            Err(error) => LogCopyOutcome::Failed(error),
        }
    }

    /// Detaches a drained partition, completes its copy, and attaches the partition in whichever directory has its log.
    pub(super) async fn switch_log_dir(self: &Rc<Self>, copy: &mut LogCopy, limit: Duration) -> LogCopyOutcome {
        let (key, destination) = (copy.key, self.log_dir_handles[copy.to].clone());
        let is_copied = |partition: &Partition| copy.future.is_copy_of(partition.log());
        let Ok(mut detached) = self.detach_if(key, limit, is_copied).await else { return LogCopyOutcome::Busy };
        // A reconciliation would open the log a second time, and the shard must not stop without it.
        self.reconcile_queue.start(key);
        let source = self.log_dir_handles[detached.log_dir].clone();
        let result = detached.switch_to(&mut copy.future, &destination).await;
        self.attach(detached);
        self.reconcile_queue.finish(&key);
        let (failed, error) = match result {
            Ok(original) => {
                source.state().on_dir_removed(copy.future.partition());
                spawn(TaskPriority::Background, finish_move(original, destination)).detach();
                return LogCopyOutcome::Switched;
            }
            Err(SwitchError::Aborted(error)) => return LogCopyOutcome::Failed(error),
            Err(error @ SwitchError::SourceFailed(_)) => (source, error),
            Err(error @ SwitchError::DestinationFailed(_)) => (destination, error),
        };
        self.log_dirs.fail(failed.state(), &error);
        self.on_log_dir_failed();
        LogCopyOutcome::LogDirFailed
    }
}

/// Returns whether a copy can continue after `error`. Files vanish or shrink when the log deletes or truncates them.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) || is_resource_exhausted(error)
}

async fn finish_move(original: PathBuf, destination: Rc<LogDirHandle>) {
    if let Err(error) = fs::remove_dir_all(&original).await {
        warn!(dir = %original.display(), %error, "failed to delete a log that has moved; the next start will delete it");
    }
    destination.write_checkpoint().await;
}
