//! Keeps the log start offset in the cluster metadata up to date, and expires WAL epochs that are no longer needed.
//!
//! WAL objects keep deleted records until the objects themselves are deleted, and they may be the only copy of a log.
//! The metadata therefore records where the log starts, so that recovery does not restore deleted records (R17). Only
//! then may their objects be garbage collected (R22). The same request lets the controller drop old WAL epochs.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, sleep, spawn};
use sakia_metadata::image::PartitionImage;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_replica::partition::Partition;

use super::recovery::update_epoch;
use crate::RemoteWal;

/// How often a commit checks whether a requested WAL epoch has appeared in the metadata image.
const PENDING_EPOCH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Sends the partition's log start offset to the controller, if it has an open WAL epoch and the metadata is behind.
///
/// # Errors
/// `NOT_LEADER_OR_FOLLOWER` if this broker does not lead the partition, and `REQUEST_TIMED_OUT` if the controller did
/// not confirm the change. The client retries in both cases.
pub(crate) async fn commit(wal: Rc<RemoteWal>, partition: Rc<Partition>) -> Result<(), ErrorCode> {
    let key = partition.key();
    // A pending WAL epoch may have been requested with an earlier log start offset.
    while wal.is_epoch_pending(&key) {
        sleep(PENDING_EPOCH_POLL_INTERVAL).await;
    }
    let log_start = partition.log().log_start_offset();
    let tiered_end_offset = partition.remote_log().durably_tiered_end();
    let record = wal.replicas.with_image(|image| image.partition(&key).cloned());
    let record = record.filter(|record| partition.is_leader_in(record.leader_epoch));
    let record = record.ok_or(ErrorCode::NotLeaderOrFollower)?;
    if record.log_start >= log_start && !has_expired_epoch(&record, tiered_end_offset) {
        return Ok(());
    }
    let Some(&current) = record.current_wal_epoch() else { return Ok(()) };
    match update_epoch(&wal, key, current, log_start, tiered_end_offset).await {
        ErrorCode::None => Ok(()),
        _ => Err(ErrorCode::RequestTimedOut),
    }
}

/// Starts releasing the WAL objects of deleted records, and the WAL epochs whose records are all deleted or tiered.
///
/// Failures are retried after the next retention pass.
pub(crate) fn expire_epochs(wal: Rc<RemoteWal>) {
    if wal.is_expiring_epochs.replace(true) {
        return;
    }
    spawn(TaskPriority::Background, async move {
        let mut partitions = wal.replicas.partitions();
        partitions.retain(|partition| can_release_objects(&wal, partition));
        if !partitions.is_empty() && wal.replicas.logs.write_checkpoints(&partitions).await {
            // A failed broker leaves many WAL epochs behind. Concurrent requests share one metadata log entry.
            let spawn_commit = |partition| spawn(TaskPriority::Background, commit(wal.clone(), partition));
            for task in partitions.into_iter().map(spawn_commit).collect::<Vec<_>>() {
                let _ = task.await;
            }
        }
        wal.is_expiring_epochs.set(false);
    })
    .detach();
}

/// Returns whether this broker leads the partition, and the metadata retains WAL objects that it no longer needs.
fn can_release_objects(wal: &RemoteWal, partition: &Partition) -> bool {
    let tiered_end = partition.remote_log().durably_tiered_end();
    let log_start = partition.log().log_start_offset();
    let retains_too_much = |record: &PartitionImage| {
        let has_deleted_untiered = log_start > record.log_start.max(tiered_end);
        (has_deleted_untiered && record.current_wal_epoch().is_some()) || has_expired_epoch(record, tiered_end)
    };
    partition.is_leader()
        && wal.replicas.with_image(|image| image.partition(&partition.key()).is_some_and(retains_too_much))
}

/// Returns whether all records of the oldest WAL epoch are below `tiered_end` or the recorded log start offset.
fn has_expired_epoch(record: &PartitionImage, tiered_end: Offset) -> bool {
    record.wal_epochs.get(1).is_some_and(|next| next.start <= tiered_end.max(record.log_start))
}
