//! Keeps the log start offset in the cluster metadata up to date, and expires WAL epochs that are no longer needed.
//!
//! WAL objects keep deleted records until the objects themselves are deleted, and they may be the only copy of a log.
//! The metadata therefore records where the log starts, so that recovery does not restore deleted records (R17). The
//! same request lets the controller drop old WAL epochs, whose objects can then be garbage collected (R22).

use std::rc::Rc;
use std::time::Duration;

use sakia_controller::command::NewWalEpoch;
use sakia_io::{TaskPriority, sleep, spawn};
use sakia_metadata::image::{PartitionImage, WalEpoch};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_replica::cluster::messages::WalStreamPosition;
use sakia_replica::partition::Partition;

use super::recovery::request_epoch;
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
    let retained_from = partition.remote_log().wal_retained_from();
    let record = wal.replicas.with_image(|image| image.partition(&key).cloned());
    let record = record.filter(|record| partition.is_leader_in(record.leader_epoch));
    let record = record.ok_or(ErrorCode::NotLeaderOrFollower)?;
    if record.log_start >= log_start && !has_expired_epoch(&record, retained_from) {
        return Ok(());
    }
    let Some(&current) = record.current_wal_epoch() else { return Ok(()) };
    let WalEpoch { bucket, stream_epoch, incarnation, first_object, leader_epoch, start, .. } = current;
    let position = WalStreamPosition { bucket, stream_epoch, incarnation, first_object };
    let epoch = NewWalEpoch { key, leader_epoch, first_object, start, log_start, tiered_end_offset: retained_from };
    match request_epoch(&wal, position, epoch).await {
        ErrorCode::None => Ok(()),
        _ => Err(ErrorCode::RequestTimedOut),
    }
}

/// Starts removing the WAL epochs whose records are all deleted or in tiered storage from the metadata.
///
/// Failures are retried after the next retention pass.
pub(crate) fn expire_epochs(wal: Rc<RemoteWal>) {
    if wal.is_expiring_epochs.replace(true) {
        return;
    }
    spawn(TaskPriority::Background, async move {
        let mut partitions = wal.replicas.partitions();
        partitions.retain(|partition| can_expire_epoch(&wal, partition));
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

/// Returns whether this broker leads the partition and no longer needs its oldest WAL epoch.
fn can_expire_epoch(wal: &RemoteWal, partition: &Partition) -> bool {
    let retained_from = partition.remote_log().wal_retained_from();
    partition.is_leader()
        && wal.replicas.with_image(|image| {
            image.partition(&partition.key()).is_some_and(|record| has_expired_epoch(record, retained_from))
        })
}

/// Returns whether the oldest WAL epoch ends at or below `retained_from`.
fn has_expired_epoch(record: &PartitionImage, retained_from: Offset) -> bool {
    record.wal_epochs.get(1).is_some_and(|next| next.start <= retained_from)
}
