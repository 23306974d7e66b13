//! Log truncation, for a follower that diverges from its leader and for a new leader that recovers from the remote WAL.
//!
//! A truncation always runs to completion, even if the replica loses its role meanwhile: dropping it halfway would take
//! the log offline. No new role starts until it has ended.

use std::fmt;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, now, sleep, spawn, timeout};
use sakia_log::{DISK_FULL_RETRY_INTERVAL, LogError, LogReset};
use sakia_protocol::ids::Offset;
use tracing::{error, info, warn};

use super::Partition;

/// How often a replica that has to wait before a truncation checks whether the wait has ended.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often such a replica logs that it is still waiting.
const WAIT_LOG_INTERVAL: Duration = Duration::from_mins(1);

/// What to remove from a log.
#[derive(Clone)]
pub enum Truncation {
    /// Remove the records at and after this offset.
    To(Offset),
    /// Remove all records and continue at this offset.
    FullyAndStartAt(Offset),
    /// Remove all records and continue with restored leader epochs and producer state. Earlier records are in tiered
    /// storage or in the remote WAL.
    Reset(Box<LogReset>),
}

impl Truncation {
    /// Returns the offset at which the log restarts, or `None` if it keeps a prefix of its records.
    fn restart_offset(&self) -> Option<Offset> {
        match self {
            Self::To(_) => None,
            Self::FullyAndStartAt(offset) => Some(*offset),
            Self::Reset(reset) => Some(reset.at),
        }
    }
}

impl fmt::Display for Truncation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::To(offset) => write!(f, "to offset {offset}"),
            Self::FullyAndStartAt(offset) => write!(f, "fully, restarting at offset {offset}"),
            Self::Reset(reset) => write!(f, "fully, restarting at offset {} with restored state", reset.at),
        }
    }
}

impl Partition {
    /// Starts to truncate a follower's log in a new generation. Fetching stops until the truncation has succeeded.
    pub(crate) fn truncate_as_follower(self: &Rc<Self>, truncation: Truncation) {
        let Some(mut follower) = self.follower_mut() else { return };
        follower.discard_pending();
        follower.unfollow(&self.replica, self.generation());
        drop(follower);

        let generation = self.replica.begin_generation();
        let partition = self.clone();
        if let Truncation::To(offset) = truncation
            && let Some(reset) = self.log().reset_below_local_start(offset)
        {
            // The wait for the store must not delay a new role, so the truncation begins only after it.
            spawn(TaskPriority::Foreground, async move {
                let is_needed = || generation == partition.generation();
                if let Some(reset) = partition.with_tiered_producers(reset, is_needed).await {
                    partition.truncate_as_follower(Truncation::Reset(Box::new(reset)));
                }
            })
            .detach();
            return;
        }
        self.role_mut().begin_truncation();
        spawn(TaskPriority::Foreground, async move {
            match partition.run_truncation(truncation.clone(), generation).await {
                Ok(()) => {}
                Err(error @ (LogError::Closed | LogError::Offline(_))) => partition.replica.report_error(&error),
                // Local retention may have passed the truncation offset since the check above.
                Err(LogError::DiskFull(_) | LogError::InTieredStorage { .. }) => {
                    sleep(DISK_FULL_RETRY_INTERVAL).await;
                    if generation == partition.generation() {
                        partition.truncate_as_follower(truncation);
                    }
                }
                Err(error) => partition.replace_corrupt_log(generation, &error).await,
            }
        })
        .detach();
    }

    /// Adds the producer state to a reset at an offset inside a remote segment (R29), which only an unclean election
    /// causes. Returns `None` if `is_needed` becomes false first.
    pub async fn with_tiered_producers(&self, mut reset: LogReset, is_needed: impl Fn() -> bool) -> Option<LogReset> {
        let topic = self.topic();
        let partition = self.key().partition;
        let offset = reset.at;
        let remote_log = self.remote_log();
        let mut snapshot = pin!(remote_log.producer_snapshot(offset));
        let mut next_warning = now() + WAIT_LOG_INTERVAL;
        reset.producers = loop {
            let result = timeout(WAIT_POLL_INTERVAL, &mut snapshot).await;
            if !is_needed() {
                return None;
            }
            if let Ok(producers) = result {
                break producers;
            }
            if now() >= next_warning {
                next_warning = now() + WAIT_LOG_INTERVAL;
                warn!(%topic, %partition, %offset, "still waiting for tiered storage to rebuild the producer state");
            }
        };
        if reset.producers.is_none() && self.config().may_have_remote_segments() {
            warn!(%topic, %partition, %offset, "tiered storage is missing records; continuing without producer state");
        }
        Some(reset)
    }

    /// Truncates the log of a recovering replica. The returned future must not be dropped before it completes.
    ///
    /// # Errors
    /// Returns the log's error, or [`LogError::Closed`] if the broker stops before the checkpoint is written.
    pub async fn truncate_for_recovery(&self, truncation: Truncation) -> Result<(), LogError> {
        self.role_mut().begin_truncation();
        self.run_truncation(truncation, self.generation()).await
    }

    /// Waits until no truncation is in progress.
    pub(crate) async fn wait_for_truncation(&self) {
        loop {
            let Some(ended) = self.role_mut().watch_truncation() else { return };
            ended.await;
        }
    }

    /// Truncates the log and leaves the `Truncating` role, whether or not that succeeds.
    async fn run_truncation(&self, truncation: Truncation, generation: u64) -> Result<(), LogError> {
        let restart_offset = truncation.restart_offset();
        let result = self.truncate_log(truncation).await;
        if result.is_ok() {
            assert!(
                restart_offset.is_none_or(|offset| offset == self.log().log_end_offset()),
                "nothing may be appended to a log while it is being reset (R7)"
            );
            self.on_truncated(restart_offset, generation);
        }
        self.role_mut().end_truncation();
        result
    }

    async fn truncate_log(&self, truncation: Truncation) -> Result<(), LogError> {
        let log = self.log();
        match truncation {
            Truncation::To(offset) => log.truncate(offset).await?,
            Truncation::FullyAndStartAt(offset) => {
                log.truncate_fully_and_start_at(offset).await?;
                if log.is_backfilling() {
                    log.try_finish_backfill(None).await?;
                }
            }
            Truncation::Reset(reset) => log.reset(*reset).await?,
        }
        // This applies even if the role has ended, because the next role starts from this high watermark.
        self.replica.reset_high_watermark(self.high_watermark().min(log.log_end_offset()).max(log.log_start_offset()));
        self.replica.mark_fetches();
        // The next startup validates the log against the checkpointed high watermark and recovery point, so the lowered
        // values must be on disk before anything is appended.
        if self.replica.log_dir.write_checkpoint().await { Ok(()) } else { Err(LogError::Closed) }
    }

    fn on_truncated(&self, restart_offset: Option<Offset>, generation: u64) {
        self.replica.mark_fetches();
        let log_end_offset = self.log().log_end_offset();
        let removed = self.replica.context.wal_index.borrow_mut().truncate_from_end(self.replica.key, log_end_offset);
        self.replica.report_discarded(removed);
        let Some(mut follower) = self.follower_mut() else { return };
        if generation != self.generation() {
            return;
        }
        match restart_offset {
            None => follower.state.on_truncated(log_end_offset, generation),
            Some(offset) => self.replica.advance_high_watermark(follower.state.on_reset(offset, generation)),
        }
        follower.update_fetcher(&self.replica);
    }

    /// Empties a follower's log that cannot be truncated because the records below the truncation offset are corrupt.
    ///
    /// The diverging records are still in the log, so the follower cannot fetch. It must not empty its log at once
    /// either, because the controller could elect it as a replica that has every acknowledged record. It therefore
    /// waits until the leader has removed it from the ISR, which takes `replica.lag.time.max.ms`.
    ///
    /// The wait ends with the generation. The next role then encounters the same corruption.
    async fn replace_corrupt_log(self: &Rc<Self>, generation: u64, error: &LogError) {
        let topic = self.topic();
        let partition = self.key().partition;
        error!(%topic, %partition, %error, "failed to truncate log; replacing it once the replica is out of sync");
        let mut since_logged = Duration::ZERO;
        loop {
            if generation != self.generation() || self.replica.context.lifecycle.is_stopping() {
                return;
            }
            if !self.replica.context.metadata.is_eligible_leader(&self.replica.key) {
                break;
            }
            if since_logged >= WAIT_LOG_INTERVAL {
                since_logged = Duration::ZERO;
                warn!(%topic, %partition, %error, "cannot replace corrupt log while this replica is eligible to lead");
            }
            sleep(WAIT_POLL_INTERVAL).await;
            since_logged += WAIT_POLL_INTERVAL;
        }
        info!(%topic, %partition, "discarding corrupt log and replicating the partition from the leader again");
        self.truncate_as_follower(Truncation::FullyAndStartAt(self.log().log_start_offset()));
    }
}
