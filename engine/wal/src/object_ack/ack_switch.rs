//! Moves a live leader towards the configured `remote.wal.ack` (R19).
//!
//! Each maintenance visit takes at most one step: it opens a WAL epoch, or it proposes the switch to the controller.
//! In between, the leader uploads its log and changes what acks=all waits for (see `partition::wal::object_ack`).
//! The same visit lowers the start of a WAL epoch once the leader has uploaded lost records again (R17).

use std::rc::Rc;

use sakia_metadata::image::WalAck;
use sakia_replica::partition::Partition;
use sakia_replica::partition::wal::object_ack::WalEpochProgress;
use sakia_replication::AckSwitch;

use super::recovery::{lower_epoch_start, open_epoch_while_leading};
use crate::RemoteWal;

pub(crate) fn take_next_step(wal: Rc<RemoteWal>, partition: &Rc<Partition>) {
    let Some(progress) = partition.leader().map(|leader| leader.wal.epoch()) else { return };
    let key = partition.key();
    let to = partition.config().wal_ack;
    // The switch to replicas removes the WAL epochs from the metadata, so backfill has to finish first.
    if to == WalAck::Replica && (progress.is_none() || partition.log().is_backfilling()) {
        return;
    }
    if wal.is_epoch_pending(&key) {
        // If a WAL epoch were closed before its requester saw it, the requester would wait for it forever.
        return;
    }
    let current = wal.replicas.with_image(|image| image.partition(&key)?.current_wal_epoch().copied());
    let Some(current) = current else {
        if to == WalAck::Object
            && progress.is_none()
            && let Some(record) = wal.replicas.with_image(|image| image.partition(&key).cloned())
            && partition.is_leader_in(record.leader_epoch)
        {
            open_epoch_while_leading(wal, partition.clone(), Box::new(record));
        }
        return;
    };
    if let Some(start) = progress.and_then(WalEpochProgress::unrecorded_start)
        && partition.is_leader_in(current.leader_epoch)
    {
        return lower_epoch_start(wal, partition, current, start);
    }
    let log_start = progress.map_or(current.start, |progress| progress.start_offset);
    if to == WalAck::Object && log_start > partition.remote_log().first_untiered_offset() {
        // The WAL epoch skipped records that were in tiered storage, and tiering has been disabled since.
        return;
    }
    let switch = AckSwitch { to, log_start };
    partition.with_leader(|leader, replica| leader.maybe_propose_ack_switch(replica, switch, current.start));
}
