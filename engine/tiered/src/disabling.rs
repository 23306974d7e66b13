//! Gives all replicas the same local log after tiered storage was disabled for their topic (KIP-950).
//!
//! Local logs start at different offsets. A new replica starts after the remote segments (R29), a filling disk evicts
//! segments, and each replica applies local retention in its own time. The partition keeps every record that local
//! retention keeps or that any replica has on its disk, and all replicas download those records before the leader's
//! `expiration` deletes the remote segments.
//!
//! Invariant: no change of the replicas or of the leader deletes a record that local retention keeps.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::{TaskPriority, blocking, fs, spawn};
use sakia_metadata::image::PartitionImage;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchHeader, headers};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, OffsetDelta};
use sakia_protocol::list_offsets::{EARLIEST_LOCAL, LATEST_TIERED};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::mirror::write_filler;
use sakia_remote::StoreError;
use sakia_remote::cost::Purpose;
use sakia_remote::tiered::has_valid_checksums;
use tracing::{debug, info, warn};

use crate::error::TieringError;
use crate::local_retention::first_retained_offset;
use crate::metadata_topic::REQUEST_TIMEOUT;
use crate::partitions::TieredPartition;
use crate::rebuild::SegmentFinder;
use crate::{TieredStorage, with_retry};

/// The first version with [`LATEST_TIERED`].
const LIST_OFFSETS_VERSION: i16 = 9;

/// The replica ID with which followers respond to ListOffsets too.
const DEBUGGING_REPLICA_ID: i32 = -2;

/// A downloaded segment ends with the part that reaches this size. Writing it takes twice as much memory.
const SEGMENT_BYTES: usize = 16 << 20;

/// The share of its file system that a download leaves free. It is below the share at which eviction starts, so that
/// the segments of other topics can be evicted.
const FREE_PERCENT_MIN: u64 = 10;

/// Where the local logs of a partition's replicas start.
pub(crate) struct LocalLogStarts {
    pub(crate) lowest: Offset,
    /// `None` while a reassignment is adding a replica that is not in sync yet.
    pub(crate) highest: Option<Offset>,
}

/// Asks the partition's replicas for their local log start offsets.
///
/// # Errors
/// [`TieringError::ReplicaUnavailable`] unless all replicas respond and, except for those that are being added, are in
/// sync. Any other replica may have the only local copy of a record, or a log that is about to be reset.
pub(crate) async fn local_log_starts(
    service: &TieredStorage,
    state: &TieredPartition,
) -> Result<LocalLogStarts, TieringError> {
    let current_record = || service.replicas.with_image(|image| image.partition(&state.key()).cloned());
    let record = current_record().ok_or(TieringError::ConcurrentChange)?;
    if let Some(broker) = record.replicas.iter().find(|broker| !record.in_isr(**broker) && !record.is_adding(**broker))
    {
        return Err(TieringError::ReplicaUnavailable(*broker));
    }
    let node_id = service.replicas.config.node_id;
    if !record.in_isr(node_id) {
        return Err(TieringError::ReplicaUnavailable(node_id));
    }
    let mut lowest = state.log().local_log_start_offset();
    let mut highest = lowest;
    for broker in record.isr.iter().map(|member| member.broker).filter(|broker| *broker != node_id) {
        let query = async |timestamp| list_offset(service, state, &record, broker, timestamp).await;
        let unavailable = TieringError::ReplicaUnavailable(broker);
        // A replica that still reports a tiered offset has not seen the change, and may delete further segments.
        if !state.partition.is_tiered() && query(LATEST_TIERED).await != Some(-1) {
            return Err(unavailable);
        }
        let start = query(EARLIEST_LOCAL).await.and_then(Offset::from_wire).ok_or(unavailable)?;
        lowest = lowest.min(start);
        highest = highest.max(start);
    }
    if current_record().is_none_or(|current| current.partition_epoch != record.partition_epoch) {
        return Err(TieringError::ConcurrentChange);
    }
    Ok(LocalLogStarts { lowest, highest: (record.isr.len() == record.replicas.len()).then_some(highest) })
}

/// Returns the offset at which the log starts once tiering is disabled.
pub(crate) fn first_kept_offset(state: &TieredPartition, local_starts: &LocalLogStarts) -> Offset {
    first_retained_offset(state).map_or(local_starts.lowest, |retained| retained.min(local_starts.lowest))
}

/// Sends ListOffsets to one replica. Returns `None` if that fails.
async fn list_offset(
    service: &TieredStorage,
    state: &TieredPartition,
    record: &PartitionImage,
    broker: BrokerId,
    timestamp: i64,
) -> Option<i64> {
    let partition = ListOffsetsPartition {
        partition_index: state.key().partition.get(),
        current_leader_epoch: record.leader_epoch.get(),
        timestamp,
    };
    let topics = vec![ListOffsetsTopic { name: state.topic().to_owned(), partitions: vec![partition] }];
    let request = ListOffsetsRequest { replica_id: DEBUGGING_REPLICA_ID, topics, ..ListOffsetsRequest::default() };
    let peer = service.peers.client(&service.replicas, broker)?;
    let response = peer.call(&request, LIST_OFFSETS_VERSION, REQUEST_TIMEOUT).await.ok()?;
    let result = response.topics.first()?.partitions.first()?;
    (result.error_code == ErrorCode::None.code()).then_some(result.offset)
}

/// Starts a download if tiering was disabled and this replica may be missing records that the partition keeps.
pub(crate) fn maybe_spawn_download(service: &Rc<TieredStorage>, state: &Rc<TieredPartition>) {
    let is_needed =
        !state.partition.is_tiered() && state.has_remote_prefix() && !service.replicas.context().is_read_replica();
    let is_ready = state.is_metadata_loaded() && !state.log().is_backfilling() && service.handle.is_owned();
    if !is_needed || !is_ready || state.is_downloading.replace(true) {
        return;
    }
    let service = service.clone();
    let state = state.clone();
    spawn(TaskPriority::Background, async move {
        let topic = state.topic();
        let partition = state.key().partition;
        match download(&service, &state).await {
            Ok(()) => {}
            Err(TieringError::Store(error)) => service.handle.report_failure(&error),
            // The leader reports these.
            Err(error @ (TieringError::ReplicaUnavailable(_) | TieringError::ConcurrentChange)) => {
                debug!(topic, %partition, %error, "postponing the download of remote segments");
            }
            Err(error) => warn!(topic, %partition, %error, "failed to download remote segments; will retry"),
        }
        state.is_downloading.set(false);
    })
    .detach();
}

/// Prepends segments to the log until it has all records that the partition keeps.
async fn download(service: &TieredStorage, state: &TieredPartition) -> Result<(), TieringError> {
    let log = state.log();
    let generation = state.generation();
    let local_starts = local_log_starts(service, state).await?;
    loop {
        let _permit = service.download_permit.acquire_one().await;
        let missing =
            first_kept_offset(state, &local_starts).max(log.log_start_offset())..log.first_segment_base_offset();
        let is_interrupted = state.generation() != generation || state.partition.is_tiered();
        if missing.is_empty() || is_interrupted || state.partition.replica().is_out_of_disk_space() {
            return Ok(());
        }
        check_space(state, &missing).await?;
        let (start, batches) = download_newest(service, state, missing).await?;
        if state.generation() != generation {
            return Ok(());
        }
        log.prepend_segment_with_gaps(start, batches).await?;
        state.partition.replica().on_segment_prepended();
        info!(
            topic = state.topic(), partition = %state.key().partition, base = %log.first_segment_base_offset(),
            "downloaded a segment, because tiered storage was disabled"
        );
    }
}

/// Checks that the remote segments with the `missing` records fit on the disk. They may be far larger than any disk.
async fn check_space(state: &TieredPartition, missing: &Range<Offset>) -> Result<(), TieringError> {
    let segments = state.readable_segments();
    let needed = segments.iter().filter(|(remote, end)| remote.metadata.base < missing.end && missing.start < *end);
    let bytes = needed.map(|(remote, _)| u64::from(remote.metadata.length)).sum();
    let space = fs::disk_space(state.log().dir()).await.map_err(TieringError::DiskSpace)?;
    let spare_bytes = space.usable_bytes.saturating_sub(space.total_bytes / 100 * FREE_PERCENT_MIN);
    // A file system that is shared with others may always be fuller than that, and still have ample space.
    if bytes <= spare_bytes.max(space.usable_bytes / 100) {
        Ok(())
    } else {
        Err(TieringError::NoSpaceForDownload(bytes))
    }
}

/// Downloads the last batches of `missing` from one remote segment. Returns the offset from which they are complete,
/// and the batches in offset order.
async fn download_newest(
    service: &TieredStorage,
    state: &TieredPartition,
    missing: Range<Offset>,
) -> Result<(Offset, Vec<Bytes>), TieringError> {
    let last = missing.end.previous().expect("the range is not empty");
    let lost = || TieringError::MissingRemoteRecords(last);
    let (remote, _) = state.segment_at(last).filter(|(remote, _)| remote.metadata.base <= last).ok_or_else(lost)?;
    let store = service.store.with_purpose(Purpose::TierRead);
    let finder = SegmentFinder { store: store.clone(), space: service.key_space().clone() };
    let manifest = finder.manifest(&state.key(), &remote).await?.ok_or_else(lost)?;
    let last_part = manifest.parts.partition_point(|part| part.next <= last);
    let mut start = remote.metadata.base;
    let mut batches = Vec::new();
    for (number, part) in manifest.parts.iter().copied().enumerate().take(last_part + 1).rev() {
        if part.next <= missing.start || batches.iter().map(Bytes::len).sum::<usize>() >= SEGMENT_BYTES {
            start = part.next;
            break;
        }
        let key = service.key_space().part(&state.key(), &remote.metadata, number);
        let bytes = match with_retry(async || store.get(&key, 0..u64::from(part.length)).await).await {
            Err(StoreError::NotFound | StoreError::OutOfRange { .. }) => return Err(lost()),
            result => result?,
        };
        let offsets = missing.clone();
        let verify_and_select = move || has_valid_checksums(&bytes, &[part]).then(|| overlapping(&bytes, offsets));
        batches.push(blocking(verify_and_select).await.ok_or_else(lost)?);
    }
    batches.reverse();
    let epoch = state.log().with_epochs(|epochs| epochs.epoch_at(last));
    batches.extend(final_filler(&batches, last, epoch));
    Ok((start.max(missing.start), batches))
}

/// Returns the batches that have any of `offsets`.
fn overlapping(batches: &Bytes, offsets: Range<Offset>) -> Bytes {
    let position_of = |is_match: &dyn Fn(&BatchHeader) -> bool| {
        headers(batches).find(|batch| is_match(&batch.header)).map_or(batches.len(), |batch| batch.position)
    };
    let start = position_of(&|batch| batch.next_offset() > offsets.start);
    let end = position_of(&|batch| batch.base_offset >= offsets.end);
    batches.slice(start..end)
}

/// Returns an empty batch at `last` if `batches` end before it. A segment must end where the next one begins, but the
/// replica that uploaded the records may have had other segment boundaries when it compacted them.
fn final_filler(batches: &[Bytes], last: Offset, epoch: Option<LeaderEpoch>) -> Option<Bytes> {
    let newest = batches.iter().rev().find_map(|part| headers(part).last());
    if newest.is_some_and(|batch| batch.header.last_offset() >= last) {
        return None;
    }
    let mut filler = Vec::new();
    write_filler(last, OffsetDelta::new(0), epoch, &mut filler);
    Some(filler.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_ends_with_a_filler_only_if_compaction_has_removed_its_last_offset() {
        let epoch = Some(LeaderEpoch::new(3));
        let mut part = Vec::new();
        for base in [10, 20, 22] {
            write_filler(Offset::new(base), OffsetDelta::new(1), epoch, &mut part);
        }
        let part = Bytes::from(part);
        let spans = |start, end| -> Vec<(i64, i64)> {
            let mut batches = vec![overlapping(&part, Offset::new(start)..Offset::new(end))];
            batches.extend(final_filler(&batches, Offset::new(end - 1), epoch));
            let all: Vec<_> = batches.iter().flat_map(|part| headers(part)).map(|batch| batch.header).collect();
            assert!(all.iter().all(|batch| batch.leader_epoch == epoch));
            all.iter().map(|batch| (batch.base_offset.get(), batch.next_offset().get())).collect()
        };
        assert_eq!(spans(11, 22), [(10, 12), (20, 22)]);
        assert_eq!(spans(0, 20), [(10, 12), (19, 20)]);
        assert_eq!(spans(12, 16), [(15, 16)]);
        assert_eq!(spans(12, 30), [(20, 22), (22, 24), (29, 30)]);
        assert_eq!(spans(12, 21), [(20, 22)], "the log must get to reject a batch that does not fit");
    }
}
