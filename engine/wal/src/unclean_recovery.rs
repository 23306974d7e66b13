//! Recovery from the remote WAL after an unclean election, for topics with `remote.wal.ack=replica` (R20).
//!
//! A leader that was elected uncleanly may be missing records that the previous leader uploaded. Before it accepts
//! writes, the combiner thread scans the WAL for slices that continue its log, and this module appends them in order.
//! The partition is then reconciled again and becomes the leader.
//!
//! Recovery is the only writer of the log meanwhile. It appends each slice under the slice's own leader epoch, and
//! only at the log end offset. It gives up on what it cannot read in time, so the only records lost are those that
//! were never uploaded or are unreadable.

use std::rc::Rc;

use sakia_io::{TaskPriority, now, spawn};
use sakia_metadata::image::{LeaderRecovery, PartitionImage, WalAck};
use sakia_remote::limits::SEARCH_SLICES_MAX;
use sakia_replica::partition::Partition;
use sakia_replica::partition::wal::upload::should_upload;
use tracing::{info, warn};

use crate::RemoteWal;
use crate::messages::{CombinerMessage, ScanRequest};
use crate::recovery::SCAN_TIMEOUT;
use crate::slice_reader::WalRecoveryError;

/// Returns whether the leadership that `record` describes must wait for unclean recovery.
pub(crate) fn is_needed(wal: &RemoteWal, partition: &Partition, record: &PartitionImage) -> bool {
    let recovered_epoch = || wal.state(&partition.key()).and_then(|state| state.recovered_epoch.get());
    let wal_epoch = partition.leader().and_then(|leader| leader.wal.epoch());
    record.recovery == LeaderRecovery::Recovering
        && record.wal_ack == WalAck::Replica
        // A leader that has moved from another shard has no recorded epoch here.
        && !partition.is_leader_in(record.leader_epoch)
        && recovered_epoch() != Some(record.leader_epoch)
        && should_upload(partition.replica(), wal_epoch, record.replicas.len())
}

/// Starts unclean recovery. The partition is reconciled again when recovery ends, whether or not it succeeded.
pub(crate) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>, record: Box<PartitionImage>) {
    let state = wal.state_or_default(&partition);
    partition.begin_recovery();
    spawn(TaskPriority::Foreground, async move {
        let from = partition.log().log_end_offset();
        let result = recover(&wal, &partition, &record).await;
        let end = partition.log().log_end_offset();
        let topic = partition.topic();
        let index = partition.key().partition;
        match result {
            Ok(()) if end > from => {
                warn!(topic, partition = %index, %from, %end, "unclean election: recovered records from the WAL");
            }
            Ok(()) => info!(topic, partition = %index, %end, "unclean election: the WAL holds no further records"),
            Err(error) => warn!(
                topic, partition = %index, %from, %end, %error,
                "unclean election: failed to recover all records from the WAL"
            ),
        }
        state.recovered_epoch.set(Some(record.leader_epoch));
        partition.end_recovery();
        wal.replicas.request_reconcile(partition.key());
    })
    .detach();
}

async fn recover(wal: &RemoteWal, partition: &Partition, record: &PartitionImage) -> Result<(), WalRecoveryError> {
    loop {
        partition.wait_until_written().await;
        let had_records = partition.log().latest_epoch().is_some();
        let request = |reply| {
            CombinerMessage::Scan(ScanRequest {
                key: partition.key(),
                replicas: record.replicas.clone(),
                log_end_offset: partition.log().log_end_offset(),
                last_epoch: partition.log().latest_epoch(),
                reply,
            })
        };
        let slices = wal.slice_reader.request(request).await?.map_err(WalRecoveryError::Scan)?;
        let is_last_scan = slices.is_empty() || had_records && slices.len() < SEARCH_SLICES_MAX;
        let deadline = now() + SCAN_TIMEOUT;
        let check = || {
            if now() >= deadline {
                Err(WalRecoveryError::TimedOut)
            } else if wal.replicas.is_assigned_leader(&partition.key(), record.leader_epoch) {
                Ok(())
            } else {
                Err(WalRecoveryError::NotLeader)
            }
        };
        if let Some(lost) = wal.slice_reader.append_slices(partition, slices, &check).await? {
            return Err(lost.error.into());
        }
        if is_last_scan {
            return Ok(());
        }
    }
}
