//! Uploads the records that a WAL epoch is missing and that are no longer in memory (R18).
//!
//! One task per partition reads the records from disk, one range at a time, and hands them to the partition, which
//! enqueues them in offset order. The task stops when the upload queue is full or a read fails. The partition's
//! next maintenance visit starts it again.

use std::fmt::Display;
use std::rc::Rc;

use sakia_io::{Lease, TaskPriority, now, spawn};
use sakia_log::{AtLeastOne, LeasedBatches, LogRead};
use sakia_protocol::batch::{ScanEnd, headers, scan};
use sakia_protocol::ids::Offset;
use sakia_replica::partition::Partition;
use sakia_replica::partition::wal::object_ack::QueueSpace;
use sakia_replica::partition::wal::upload::UPLOAD_RANGE_BYTES_MAX;
use tracing::error;

use crate::service::{PartitionWalState, RemoteWal};

const GAP_ERROR: &str = "compaction has left gaps in the log, so it stays with remote.wal.ack=replica until retention \
                         has deleted those segments from the local disk";

/// Starts the upload task of a partition, unless it is already running.
pub(crate) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    let state = wal.state_or_default(&partition);
    if state.is_uploading_from_disk.replace(true) {
        return;
    }
    let generation = partition.generation();
    let queue_bytes = wal.replicas.config.wal.queue_bytes;
    spawn(TaskPriority::Background, async move {
        let log = partition.log();
        let wal_epoch = || partition.leader()?.wal.epoch();
        let mut space = QueueSpace::Available;
        while space == QueueSpace::Available && partition.generation() == generation {
            let Some(epoch) = wal_epoch() else { break };
            let Some(next) = epoch.next_cold_offset(log) else { break };
            // Nothing relies on the records below the recorded start, so they are skipped if they have been compacted.
            let compacted_end = log.compacted_end().min(epoch.recorded_start);
            let from = next.max(log.local_log_start_offset()).max(compacted_end);
            if state.gap_read.get() == Some((generation, from)) {
                space = read_failed(&state, &partition, &GAP_ERROR);
                break;
            }
            let read = log.read(from, log.written_offset(), UPLOAD_RANGE_BYTES_MAX, AtLeastOne::Yes).await;
            if partition.generation() != generation || wal_epoch().is_none_or(|epoch| epoch.enqueued_end != next) {
                continue;
            }
            space = match read {
                Ok(read) if has_gap(from, &read) => {
                    state.gap_read.set(Some((generation, from)));
                    continue;
                }
                Ok(read) => match skip_deleted_records(&partition, read.base().unwrap_or(from)) {
                    QueueSpace::Available if read.is_empty() && next == from => QueueSpace::Blocked,
                    QueueSpace::Available => enqueue(&partition, read.bytes, queue_bytes)
                        .unwrap_or_else(|corruption| read_failed(&state, &partition, &corruption)),
                    QueueSpace::Blocked => QueueSpace::Blocked,
                },
                Err(error) => read_failed(&state, &partition, &error),
            };
        }
        state.is_uploading_from_disk.set(false);
        if space == QueueSpace::Available {
            partition.with_leader(|leader, replica| leader.wal.schedule_upload(replica));
        }
    })
    .detach();
}

fn skip_deleted_records(partition: &Partition, offset: Offset) -> QueueSpace {
    partition.with_leader(|leader, _| leader.skip_deleted_records(offset)).unwrap_or(QueueSpace::Available)
}

/// Enqueues batches that were read from disk. They fill at most half of the upload queue, so that they never block an
/// acks=all write.
///
/// # Errors
/// Returns how the scan ended if a buffer does not consist of whole, valid batches.
fn enqueue(partition: &Partition, buffers: Vec<Lease>, queue_bytes: usize) -> Result<QueueSpace, ScanEnd> {
    let enqueued = partition.with_leader(|leader, replica| {
        for mut buffer in buffers {
            let end = scan(&buffer).finish();
            if end != ScanEnd::Complete {
                return Err(end);
            }
            while !buffer.is_empty() {
                let lease = LeasedBatches::of(&buffer, UPLOAD_RANGE_BYTES_MAX);
                buffer = buffer.slice(lease.bytes.len()..);
                if leader.try_enqueue(replica, lease, queue_bytes / 2) == QueueSpace::Blocked {
                    return Ok(QueueSpace::Blocked);
                }
            }
        }
        Ok(QueueSpace::Available)
    });
    enqueued.unwrap_or(Ok(QueueSpace::Blocked))
}

/// Returns whether a read from `from` skips offsets. A WAL epoch or a fill object must have every one.
pub(crate) fn has_gap(mut from: Offset, read: &LogRead) -> bool {
    let mut batches = read.bytes.iter().flat_map(|piece| headers(piece));
    batches.any(|batch| batch.header.base_offset > std::mem::replace(&mut from, batch.header.next_offset()))
}

/// Logs a failed read. The read is retried on every maintenance visit, so the message is rate-limited. Records below
/// the recorded start of the WAL epoch are skipped instead, because they must not block new writes.
fn read_failed(state: &PartitionWalState, partition: &Partition, error: &dyn Display) -> QueueSpace {
    if let Some(failures) = state.disk_read_errors.record(1, now().as_duration()) {
        error!(
            topic = partition.topic(), partition = %partition.key().partition, failures, %error,
            "failed to read records from disk for upload to the WAL"
        );
    }
    let wal_epoch = partition.leader().and_then(|leader| leader.wal.epoch());
    match wal_epoch {
        Some(epoch) if epoch.enqueued_end < epoch.recorded_start => {
            skip_deleted_records(partition, epoch.recorded_start)
        }
        _ => QueueSpace::Blocked,
    }
}
