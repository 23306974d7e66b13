//! Periodic work on a shard's partitions: ISR and upload deadlines, segment rolls, flushes and retention.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep, wall_clock_ms};
use sakia_log::LogError;
use sakia_replication::limits::REFERENCE_READ_MAX;

use super::ReplicaManager;
use crate::partition::Partition;

/// How often ISRs and uploads are checked. This is well below both the fallback delay and `replica.lag.time.max.ms`.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How often logs are checked for a due roll or flush, unless the retention check interval is shorter.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A log that has had no appends for this long releases its tail memory.
const TAIL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl ReplicaManager {
    pub(super) async fn run_replica_maintenance_loop(self: Rc<Self>) {
        loop {
            sleep(REPLICA_CHECK_INTERVAL).await;
            for partition in self.partitions() {
                if partition.log().is_backfilling() && partition.is_leader() {
                    self.context.wal_hooks.start_backfill(&partition);
                }
                partition.run_maintenance();
            }
            self.expire_wal_index();
        }
    }

    /// Removes slices from the WAL index early enough that a follower can still read their objects.
    fn expire_wal_index(&self) {
        let retention = self.config.wal.retention;
        let max_age = retention - REFERENCE_READ_MAX.min(retention / 2);
        if let Some(cutoff) = now().as_duration().checked_sub(max_age) {
            self.context.wal_index.borrow_mut().expire(cutoff);
        }
    }

    pub(super) async fn run_log_maintenance_loop(self: Rc<Self>) {
        let interval = self.config.retention_check_interval.min(LOG_CHECK_INTERVAL);
        let mut since_retention = Duration::ZERO;
        loop {
            sleep(interval).await;
            since_retention += interval;
            let is_retention_due = since_retention >= self.config.retention_check_interval;
            for partition in self.partitions() {
                // The partition may have been removed while an earlier one was being maintained.
                let is_open = self.partition(&partition.key()).is_some_and(|open| Rc::ptr_eq(&open, &partition));
                if is_open && let Err(error) = maintain_log(&partition, is_retention_due).await {
                    self.context.log_dir.report_error(partition.key(), &error);
                }
            }
            if is_retention_due {
                since_retention = Duration::ZERO;
                self.listeners.notify(|listener| listener.on_retention_applied());
            }
        }
    }
}

async fn maintain_log(partition: &Partition, is_retention_due: bool) -> Result<(), LogError> {
    let log = partition.log();
    log.roll_if_due(wall_clock_ms()).await?;
    log.flush_if_due().await?;
    log.release_if_idle(TAIL_IDLE_TIMEOUT);
    if is_retention_due {
        log.expire_producers(wall_clock_ms());
        log.apply_retention(wall_clock_ms(), partition.local_deletion_limit()).await?;
        partition.on_retention_applied();
    }
    Ok(())
}
