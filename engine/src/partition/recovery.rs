//! The `Recovering` role, in which a newly elected leader restores its log from the remote WAL.
//!
//! Between [`Partition::begin_recovery`] and [`Partition::end_recovery`] the partition neither leads nor follows, so
//! the recovery task is the only one that truncates the log or appends to it.

use std::time::Duration;

use bytes::Bytes;
use sakia_log::GapPolicy;
use sakia_protocol::ids::LeaderEpoch;

use super::follower::{Source, missing_batches};
use super::role::Role;
use super::{Partition, ReplicationError};

/// How long recovery waits before it retries an append for which the log had no space.
pub(crate) const APPEND_RETRY_INTERVAL: Duration = Duration::from_millis(5);

impl Partition {
    /// Leaves the current role. No other role begins until [`Self::end_recovery`] is called.
    ///
    /// No recovery or truncation may be in progress.
    pub(crate) fn begin_recovery(&self) {
        self.go_offline();
        self.role_mut().enter(Role::Recovering);
    }

    /// Allows the partition to take a role again.
    pub(crate) fn end_recovery(&self) {
        self.role_mut().end_recovery();
    }

    /// Returns whether the log is being recovered from the remote WAL.
    pub(crate) fn is_recovering(&self) -> bool {
        self.role.borrow().is_recovering()
    }

    /// Waits until the batches that an earlier role left in memory are written, or until the log is closed or offline.
    pub(crate) async fn wait_until_written(&self) {
        // A failure is reported through the log's listener.
        let _ = self.log.wait_until_written().await;
    }

    /// Appends the batches of a WAL slice that the log does not contain yet, as far as memory allows.
    ///
    /// # Errors
    /// Fails if the slice does not continue the log in `epoch`. On [`LogError::Busy`](sakia_log::LogError::Busy) the
    /// caller should retry after the writer has freed memory.
    pub(crate) fn append_recovered(&self, slice: &Bytes, epoch: LeaderEpoch) -> Result<(), ReplicationError> {
        let missing = missing_batches(&self.log, slice, Some(epoch), Source::RemoteWal)?;
        self.log.append_as_follower(&missing, GapPolicy::Contiguous)?;
        Ok(())
    }
}
