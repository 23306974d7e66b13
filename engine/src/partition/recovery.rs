//! The operations that leader recovery performs on a partition.
//!
//! Between [`Partition::begin_recovery`] and [`Partition::end_recovery`] the partition neither leads nor follows, so
//! the recovery task is the only one that truncates the log or appends to it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sleep;
use sakia_log::{Anew, Continuation, LogError};
use sakia_protocol::ids::LeaderEpoch;

use super::Partition;
use super::follower::{Cut, Origin};
use crate::replica_manager::ReplicaManager;

/// How often recovery checks whether the log's writer has made progress.
pub(crate) const WRITE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why recovered batches were not appended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoveredAppendError {
    /// The batches do not continue the log.
    #[error("{0}")]
    Mismatch(String),
    /// The log rejected the batches.
    #[error(transparent)]
    Log(#[from] LogError),
}

impl Partition {
    /// Leaves the current role. No other role begins until [`Self::end_recovery`] is called.
    pub(crate) fn begin_recovery(&self, shard: &Rc<ReplicaManager>) {
        self.idle(shard);
        self.is_recovering.set(true);
    }

    /// Allows the partition to take a role again.
    pub(crate) fn end_recovery(&self) {
        self.is_recovering.set(false);
    }

    /// Returns whether the log is being recovered from the remote WAL.
    pub(crate) fn is_recovering(&self) -> bool {
        self.is_recovering.get()
    }

    /// Returns the current generation, which changes with every role change (R7).
    pub(crate) fn generation(&self) -> u64 {
        self.generation.get()
    }

    /// Wakes the fetch requests that are waiting on this partition.
    pub(crate) fn notify_readers(&self) {
        self.waiters.borrow_mut().changed();
    }

    /// Waits until the batches that an earlier role left in memory are written, or until the writer has stopped.
    pub(crate) async fn wait_until_written(&self) {
        while self.log.stored() < self.log.appended() && !self.has_ended.get() {
            sleep(WRITE_POLL_INTERVAL).await;
        }
    }

    /// Truncates the log. A full truncation restores the leader epochs and producer state in `initial_state`.
    ///
    /// The returned future must be run to completion.
    ///
    /// # Errors
    /// The log's error if it cannot be truncated, or [`LogError::Closed`] if the broker is stopping.
    pub(crate) async fn truncate_for_recovery(
        &self,
        shard: &Rc<ReplicaManager>,
        cut: Cut,
        initial_state: Option<Box<Anew>>,
    ) -> Result<(), LogError> {
        if initial_state.is_some() {
            self.beginning.replace(initial_state);
        }
        self.cut_to_runs(shard, cut).await
    }

    /// Appends the batches of a WAL slice that the log does not hold yet, as far as memory allows.
    ///
    /// # Errors
    /// [`RecoveredAppendError::Mismatch`] if the slice does not continue the log at `epoch`, and
    /// [`LogError::Busy`] if the caller should retry after the writer has freed memory.
    pub(crate) fn append_recovered(&self, bytes: &Bytes, epoch: LeaderEpoch) -> Result<(), RecoveredAppendError> {
        let missing = self.needed(bytes, self.log.appended(), Some(epoch), Origin::Bucket);
        self.log.append_as_follower(&missing.map_err(RecoveredAppendError::Mismatch)?, Continuation::Exact)?;
        Ok(())
    }
}
