//! Uploads a leader's log as fill objects, from which new replicas copy it (R30).
//!
//! One task per shard serves the scheduled replicas in turn. It reads one object's records at a time, so that each read
//! is charged to the leader's throttle before the next one starts. The uploads run concurrently.

use std::rc::Rc;

use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{TaskPriority, blocking, now, spawn};
use sakia_log::{AtLeastOne, LeasedBatches, LogRead};
use sakia_protocol::batch::{ScanEnd, scan};
use sakia_protocol::ids::Offset;
use sakia_remote::wal::pack::ReadyRange;
use sakia_replica::partition::Partition;
use sakia_replica::partition::wal::FillRead;
use sakia_replica::shard::fill_queue::FillId;
use sakia_replication::ReplicaFill;
use sakia_replication::limits::FILL_TIMEOUT_FACTOR;

use crate::messages::CombinerMessage;
use crate::object_ack::disk_upload::has_gap;
use crate::service::RemoteWal;

/// The number of fill objects that a broker may upload at once, however few other uploads it allows.
const UPLOADS_PER_BROKER_MIN: usize = 16;

/// The number of fill objects that a shard may upload at once, however many shards share the broker's limit.
const UPLOADS_PER_SHARD_MIN: usize = 4;

/// Serves the shard's fill queue for as long as the shard runs.
pub(crate) async fn run_upload_loop(wal: Rc<RemoteWal>) {
    let shards = wal.replicas.placement.shard_count();
    // A broker may upload as many fill objects at once as other objects, so that a new replica can keep up with them.
    let uploads_per_broker = wal.replicas.config.wal.max_puts_in_flight.max(UPLOADS_PER_BROKER_MIN);
    let permits = Semaphore::new((uploads_per_broker / shards).max(UPLOADS_PER_SHARD_MIN));
    loop {
        for id in wal.replicas.context().fills.scheduled.drain().await {
            let permit = permits.acquire_one().await;
            if let Some(partition) = wal.replicas.partition(&id.key)
                && let Some(ranges) = read_next_object(&partition, id).await
            {
                spawn(TaskPriority::Background, upload(wal.clone(), partition, id, ranges, permit)).detach();
            }
        }
    }
}

async fn read_next_object(partition: &Partition, id: FillId) -> Option<Vec<ReadyRange>> {
    let FillRead { from, bytes_max } =
        partition.with_leader(|leader, replica| leader.next_fill_read(replica, id))??;
    let log = partition.log();
    // The replica may be missing the batch inside which this log now starts.
    let read = log.read(from.max(log.local_log_start_offset()), log.written_offset(), bytes_max, AtLeastOne::Yes).await;
    // Direct replication repeats a failed read, and reports the error.
    let end = read.as_ref().map_or(from, |read| read.next).max(from.next());
    let batches = match read {
        Ok(read) => blocking(move || first_epoch_batches(from, &read)).await,
        Err(_) => Vec::new(),
    };
    if batches.is_empty() {
        // The records cannot become a fill object, so the replica receives them directly.
        update_fill(partition, id, |fill| {
            fill.is_scheduled = false;
            fill.send_directly_below(end);
        });
        return None;
    }
    partition.with_leader(|leader, replica| leader.begin_fill_upload(replica, id, batches))?
}

fn update_fill(partition: &Partition, id: FillId, update: impl FnOnce(&mut ReplicaFill)) {
    partition.with_leader(|leader, replica| leader.wal.update_fill(replica, id, update));
}

/// Returns the leading batches that share a leader epoch (R5). Returns nothing if the read has a gap or is corrupt.
fn first_epoch_batches(from: Offset, read: &LogRead) -> Vec<LeasedBatches> {
    let mut batches: Vec<LeasedBatches> = Vec::new();
    if has_gap(from, read) || read.bytes.iter().any(|buffer| scan(buffer).finish() != ScanEnd::Complete) {
        return batches;
    }
    for buffer in read.bytes.iter().filter(|buffer| !buffer.is_empty()) {
        let lease = LeasedBatches::of(buffer, usize::MAX);
        if batches.last().is_some_and(|last| last.leader_epoch != lease.leader_epoch || last.next != lease.base) {
            break;
        }
        batches.push(lease);
    }
    batches
}

async fn upload(wal: Rc<RemoteWal>, partition: Rc<Partition>, id: FillId, ranges: Vec<ReadyRange>, _permit: Permit) {
    let base = ranges.first().expect("a fill object has records").base;
    let next = ranges.last().expect("a fill object has records").next;
    match wal.slice_reader.request(|reply| CombinerMessage::UploadFill { ranges, reply }).await {
        Ok(Some(slice)) => {
            assert!(
                slice.base == base && slice.next == next,
                "a fill object must hold exactly the requested records (R30)"
            );
            update_fill(&partition, id, |fill| fill.on_uploaded(slice));
        }
        Ok(None) | Err(_) => {
            // For twice as long as an upload may take, the shard's new replicas are served like other followers, which
            // includes direct replication (R12).
            let pause = wal.replicas.config.wal.fallback_after * FILL_TIMEOUT_FACTOR * 2;
            wal.replicas.context().fills.suspend_until(now().as_duration() + pause);
            update_fill(&partition, id, |fill| fill.on_upload_failed(base));
        }
    }
}
