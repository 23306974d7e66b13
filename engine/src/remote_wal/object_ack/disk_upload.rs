//! Uploads the records that a WAL epoch is missing and that are no longer in memory (R18).
//!
//! One task per partition reads the records from disk, one range at a time, and hands them to the partition, which
//! enqueues them in offset order. The task stops when the upload queue is full or a read fails. The partition's
//! next maintenance visit starts it again.

use std::fmt::Display;
use std::rc::Rc;

use sakia_io::{TaskPriority, now, spawn};
use sakia_log::{AtLeastOne, LogRead};
use sakia_protocol::batch::headers;
use sakia_protocol::ids::Offset;
use tracing::error;

use crate::partition::Partition;
use crate::partition::object_ack::QueueSpace;
use crate::partition::upload::UPLOAD_RANGE_BYTES_MAX;
use crate::remote_wal::service::{PartitionWalState, RemoteWal};

const GAP_ERROR: &str = "compaction has left gaps in the log, so it stays with remote.wal.ack=replica until retention \
                         has deleted those segments from the local disk";

/// Starts the upload task of a partition, unless it is already running.
pub(in crate::remote_wal) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    let state = wal.state_or_default(&partition);
    if state.is_uploading_from_disk.replace(true) {
        return;
    }
    let generation = partition.generation();
    spawn(TaskPriority::Background, async move {
        let log = partition.log();
        let mut space = QueueSpace::Available;
        while space == QueueSpace::Available && partition.generation() == generation {
            let Some(next) = partition.next_cold_upload_offset() else { break };
            let from = next.max(log.local_log_start_offset());
            if state.gap_read.get() == Some((generation, from)) {
                space = read_failed(&state, &partition, &GAP_ERROR);
                break;
            }
            let read = log.read(from, log.written_offset(), UPLOAD_RANGE_BYTES_MAX, AtLeastOne::Yes).await;
            if partition.generation() != generation || partition.next_upload_offset() != Some(next) {
                continue;
            }
            space = match read {
                Ok(read) if has_gap(from, &read) => {
                    state.gap_read.set(Some((generation, from)));
                    continue;
                }
                Ok(read) => match partition.skip_deleted_records(read.base().unwrap_or(from)) {
                    QueueSpace::Available if read.is_empty() && next == from => QueueSpace::Blocked,
                    QueueSpace::Available => partition
                        .enqueue_from_disk(read.bytes)
                        .unwrap_or_else(|corruption| read_failed(&state, &partition, &corruption)),
                    QueueSpace::Blocked => QueueSpace::Blocked,
                },
                Err(error) => read_failed(&state, &partition, &error),
            };
        }
        state.is_uploading_from_disk.set(false);
        if space == QueueSpace::Available {
            partition.schedule_upload();
        }
    })
    .detach();
}

/// Returns whether a read from `from` skips offsets. A WAL epoch or a fill object must have every one.
pub(in crate::remote_wal) fn has_gap(mut from: Offset, read: &LogRead) -> bool {
    let mut batches = read.bytes.iter().flat_map(|piece| headers(piece));
    batches.any(|batch| batch.header.base_offset > std::mem::replace(&mut from, batch.header.next_offset()))
}

/// Logs a failed read. The read is retried on every maintenance visit, so the message is rate-limited.
fn read_failed(state: &PartitionWalState, partition: &Partition, error: &dyn Display) -> QueueSpace {
    if let Some(failures) = state.disk_read_errors.record(1, now().as_duration()) {
        error!(
            topic = partition.topic(), partition = %partition.key().partition, failures, %error,
            "failed to read records from disk for upload to the WAL"
        );
    }
    QueueSpace::Blocked
}
