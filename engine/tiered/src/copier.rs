//! Copies a leader's closed segments to tiered storage (KIP-405).
//!
//! A copy has five steps: publish `COPY_SEGMENT_STARTED`, upload the parts, upload the manifest, list the objects
//! to verify them, and publish `COPY_SEGMENT_FINISHED`.
//!
//! Invariant: a segment counts as copied only after all of its objects are durable.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{blocking, now, random_bytes, sleep, wall_clock_ms};
use sakia_log::retention::is_far_ahead;
use sakia_log::{AtLeastOne, ClosedSegment, Log, has_transactional_batch};
use sakia_protocol::batch::{ScanEnd, crc, headers, scan};
use sakia_protocol::ids::{LeaderEpoch, Offset, Uuid};
use sakia_remote::limits::{TIER_BLOCK_BYTES_MIN, TIER_BLOCKS_PER_SEGMENT, TIER_PART_BYTES};
use sakia_remote::request::{CreateOnly, Put};
use sakia_remote::tiered::{
    AbortedTxn, CopiedSizes, RemoteLogEvent, RemoteSegmentMetadata, SegmentManifest, SegmentPart, SegmentState,
};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::pages::list_all;
use tracing::{info, warn};
use usize_cast::IntoUsize;

use crate::error::TieringError;
use crate::leader_task::LeaderTask;
use crate::partitions::TieredPartition;
use crate::{TieredStorage, with_retry};

/// The maximum number of remote segments of one partition. At the limit, copying stops and a warning is logged. That is
/// 1 PiB at the default segment size, or 120 years of hourly segments.
const MAX_SEGMENTS_PER_PARTITION: usize = 1 << 20;

/// The longest time that a copy waits for the quota before it checks again whether this broker still leads.
const MAX_QUOTA_SLEEP: Duration = Duration::from_secs(1);

struct UploadedParts {
    parts: Vec<SegmentPart>,
    blocks: Vec<SegmentPart>,
    /// The size of each uploaded object.
    objects: BTreeMap<ObjectKey, u64>,
    has_transactions: bool,
}

/// Copies the next closed segment below the last stable offset. Returns `false` if there is none, or if
/// `remote.copy.lag.*` delays it.
///
/// If a replica needs the space, nothing is delayed, and the stable part of a segment is copied without the rest. The
/// rest may never be committed otherwise.
pub(crate) async fn copy_next_segment(task: &LeaderTask) -> Result<bool, TieringError> {
    let state = &task.state;
    if !state.partition.config().is_remote_copy_enabled() {
        return Ok(false);
    }
    let urgent_end = state.partition.urgent_copy_end();
    if state.log().active_segment_base_offset().max(state.first_uncopied_offset()) < urgent_end {
        state.log().roll_for_eviction().await?;
    }
    let from = state.first_uncopied_offset();
    let is_urgent = from < urgent_end;
    let last_stable = state.partition.replica().last_stable_offset();
    let below = if is_urgent && from < last_stable { state.log().log_end_offset() } else { last_stable };
    let Some(segment) = state.log().next_closed_segment(from, below) else { return Ok(false) };
    let copied_before = state.copied_end();
    let is_due = if is_urgent { Ok(true) } else { is_due(state, segment).await };
    state.delayed_segment.set(matches!(is_due, Ok(false)).then_some(segment.base));
    if !is_due? {
        return Ok(false);
    }
    check_contiguous(state, copied_before)?;
    let base = from.max(segment.base);
    if last_stable <= base {
        return Ok(false);
    }
    task.check_leader()?;
    assert!(
        copied_before <= Some(base) && base < segment.next,
        "a copy must add records after the previous remote segment"
    );
    if state.catalog.borrow().len() >= MAX_SEGMENTS_PER_PARTITION {
        return Err(TieringError::TooManySegments(MAX_SEGMENTS_PER_PARTITION));
    }
    let metrics = state.partition.metrics();
    metrics.remote_copy_requests.increment();
    let end = segment.next.min(last_stable);
    copy_segment(task, segment, base..end).await.inspect_err(|_| metrics.remote_copy_errors.increment())?;
    Ok(true)
}

async fn is_due(state: &TieredPartition, segment: ClosedSegment) -> Result<bool, TieringError> {
    let later_bytes = state.log().bytes_from(segment.next);
    // Without a lag, the timestamp is not needed.
    if state.partition.config().is_copy_due(Duration::ZERO, later_bytes) {
        return Ok(true);
    }
    let largest_timestamp_ms = state.log().largest_timestamp_ms(segment.base).await?;
    // As in Kafka, a timestamp in the future does not delay the copy.
    let Ok(age_ms) = u64::try_from(wall_clock_ms().saturating_sub(largest_timestamp_ms)) else { return Ok(true) };
    Ok(state.partition.config().is_copy_due(Duration::from_millis(age_ms), later_bytes))
}

/// Returns the size of the batches in `offsets`, and their largest timestamp (ms) if any has one.
async fn measure(log: &Log, mut offsets: Range<Offset>) -> Result<(u32, Option<i64>), TieringError> {
    let mut bytes = 0;
    let mut max_timestamp_ms = None;
    while !offsets.is_empty() {
        let read = log.read(offsets.start, offsets.end, TIER_PART_BYTES, AtLeastOne::Yes).await?;
        if read.is_empty() {
            break;
        }
        bytes += u32::try_from(read.len()).expect("a segment is smaller than 4 GiB");
        let timestamps = read.bytes.iter().flat_map(|chunk| headers(chunk)).map(|batch| batch.header.max_timestamp_ms);
        max_timestamp_ms = max_timestamp_ms.max(timestamps.filter(|timestamp_ms| *timestamp_ms >= 0).max());
        offsets.start = read.next;
    }
    Ok((bytes, max_timestamp_ms))
}

/// Copies the records of `closed` that are in `offsets`.
async fn copy_segment(
    task: &LeaderTask,
    mut closed: ClosedSegment,
    offsets: Range<Offset>,
) -> Result<(), TieringError> {
    let base = offsets.start;
    let LeaderTask { service, state, .. } = task;
    let log = state.log();
    let key = state.key();
    let topic = state.topic();
    let copied_before = state.copied_end();
    let mut max_timestamp_ms = log.largest_timestamp_ms(closed.base).await?;
    if offsets.end < closed.next {
        let (bytes, of_records) = measure(log, offsets.clone()).await?;
        closed = ClosedSegment { next: offsets.end, bytes, ..closed };
        max_timestamp_ms = of_records.unwrap_or(max_timestamp_ms);
    }
    let epochs: Vec<(LeaderEpoch, Offset)> = log.with_epochs(|epochs| {
        let before_end = epochs.entries().iter().filter(|entry| entry.start < closed.next);
        before_end.map(|entry| (entry.epoch, entry.start)).collect()
    });
    let segment = RemoteSegmentMetadata {
        id: Uuid::from_bytes(random_bytes()),
        base,
        next: closed.next,
        epochs: epochs_from(&epochs, base),
        max_timestamp_ms,
        length: closed.bytes,
        broker: service.replicas.config.node_id,
    };
    service.metadata_topic.publish(state, &RemoteLogEvent::SegmentAdded(segment.clone())).await?;
    check_contiguous(state, copied_before)?;
    let UploadedParts { parts, blocks, mut objects, has_transactions } = upload_parts(task, &segment).await?;
    // The manifest also lists the transactions whose markers are in later segments, so a read needs no other index.
    let aborted = if has_transactions { log.aborted_transactions(base..closed.next).await? } else { Vec::new() };
    let aborted = aborted
        .iter()
        .map(|txn| AbortedTxn { producer_id: txn.producer_id, first: txn.first, marker: txn.marker })
        .collect();
    let producers = log.snapshot_at(closed.next).await?;
    let length = parts.iter().map(|part| part.length).sum();
    let manifest = SegmentManifest { base, parts, epochs, producers, aborted, blocks }.encode();
    let manifest_length = u32::try_from(manifest.len()).expect("a segment manifest is smaller than 4 GiB");
    let manifest_key = service.key_space().manifest(&key, &segment);
    objects.insert(manifest_key.clone(), u64::from(manifest_length));
    put_with_retry(service, manifest_key, vec![manifest]).await?;
    verify_upload(&*service.store, service.key_space().segment_prefix(&key, &segment), &objects).await?;
    task.check_leader()?;
    check_contiguous(state, copied_before)?;
    assert!(closed.next <= state.partition.high_watermark(), "only committed records may be tiered");
    task.publish_state(segment.id, SegmentState::CopyFinished, Some(CopiedSizes { length, manifest_length })).await?;
    if state.copied_end() < Some(closed.next) {
        return Err(TieringError::DeletedAfterCopy);
    }
    state.partition.metrics().remote_copy_bytes.add(u64::from(length));
    let partition = key.partition;
    info!(topic, %partition, %base, next = %closed.next, bytes = length, "copied segment to tiered storage");
    if state.partition.config().retention.is_some() && is_far_ahead(max_timestamp_ms, wall_clock_ms()) {
        warn!(
            topic, %partition, %base, timestamp_ms = max_timestamp_ms,
            "remote segment has a timestamp in the future; until then only retention.bytes can delete it and later \
             segments"
        );
    }
    Ok(())
}

/// Checks that the new segment still continues the segments that this broker knows, without an overlap or a gap.
///
/// The previous leader may have finished a copy whose event arrived after this copy started, or `sakia tier repair` may
/// have deleted the preceding segments.
fn check_contiguous(state: &TieredPartition, copied_before: Option<Offset>) -> Result<(), TieringError> {
    if state.copied_end() == copied_before { Ok(()) } else { Err(TieringError::ConcurrentChange) }
}

/// Uploads the record batches of a segment, one part at a time.
async fn upload_parts(task: &LeaderTask, segment: &RemoteSegmentMetadata) -> Result<UploadedParts, TieringError> {
    let LeaderTask { service, state, .. } = task;
    let block_bytes = (segment.length.into_usize() / TIER_BLOCKS_PER_SEGMENT).max(TIER_BLOCK_BYTES_MIN);
    let mut parts = Vec::new();
    let mut blocks = Vec::new();
    let mut objects = BTreeMap::new();
    let mut offset = segment.base;
    let mut has_transactions = false;
    while offset < segment.next {
        wait_for_quota(task).await?;
        let read = state.log().read(offset, segment.next, TIER_PART_BYTES, AtLeastOne::Yes).await?;
        if read.is_empty() {
            // The segment ends with an offset gap.
            break;
        }
        let next = read.next;
        assert!(offset < next && next <= segment.next, "each part must advance within its segment");
        let (part, is_transactional, chunks) = blocking(move || {
            let is_transactional = read.bytes.iter().any(|chunk| has_transactional_batch(chunk));
            (validate_part(&read.bytes, next, block_bytes), is_transactional, read.bytes)
        })
        .await;
        let (part, part_blocks) = part.map_err(TieringError::CorruptSegment)?;
        has_transactions |= is_transactional;
        let key = service.key_space().part(&state.key(), segment, parts.len());
        objects.insert(key.clone(), u64::from(part.length));
        service.copy_quota.record(part.length.into_usize(), now().as_duration());
        put_with_retry(service, key, chunks).await?;
        parts.push(part);
        blocks.extend(part_blocks);
        offset = next;
    }
    if parts.is_empty() {
        return Err(TieringError::EmptySegment);
    }
    if blocks.len() == parts.len() {
        blocks.clear();
    }
    Ok(UploadedParts { parts, blocks, objects, has_transactions })
}

async fn wait_for_quota(task: &LeaderTask) -> Result<(), TieringError> {
    loop {
        task.check_leader()?;
        let at = now().as_duration();
        let wait = task.service.copy_quota.throttle_time(at);
        if wait.is_zero() {
            return Ok(());
        }
        task.service.metrics.tasks.copy_throttle.record(wait, at);
        sleep(wait.min(MAX_QUOTA_SLEEP)).await;
    }
}

/// Uploads one object. The key is unique to this copy, so an existing object comes from an earlier attempt.
async fn put_with_retry(service: &TieredStorage, key: ObjectKey, parts: Vec<Bytes>) -> Result<(), TieringError> {
    let put = async || {
        let sent_at = now();
        service.store.put(Put { key: key.clone(), parts: parts.clone(), create_only: CreateOnly::Yes }).await?;
        service.metrics.tasks.record_transfer(now() - sent_at);
        Ok(())
    };
    match with_retry(put).await {
        Ok(()) | Err(StoreError::AlreadyExists) => Ok(()),
        Err(source) => Err(TieringError::Upload { key, source }),
    }
}

/// Checks that the store lists exactly the uploaded objects with their sizes, before any replica relies on them.
async fn verify_upload(
    store: &dyn ObjectStore,
    prefix: String,
    expected: &BTreeMap<ObjectKey, u64>,
) -> Result<(), TieringError> {
    // Without retries, one lost response would cause the whole segment to be uploaded again.
    let listed = with_retry(async || list_all(store, &prefix).await).await?;
    let listed: BTreeMap<ObjectKey, u64> = listed.into_iter().map(|object| (object.key, object.length)).collect();
    if listed == *expected { Ok(()) } else { Err(TieringError::Verification { prefix }) }
}

/// Returns the leader epochs of the records from `base` onwards, each with its first offset in that range.
pub(crate) fn epochs_from(epochs: &[(LeaderEpoch, Offset)], base: Offset) -> Vec<(LeaderEpoch, Offset)> {
    let first = epochs.iter().rposition(|(_, start)| *start <= base).unwrap_or(0);
    epochs[first..].iter().map(|(epoch, start)| (*epoch, (*start).max(base))).collect()
}

/// Validates every batch of a part, so that local corruption is never uploaded. Returns the manifest entries of the
/// part and of its blocks, which exceed `block_bytes` only if they are a single batch.
fn validate_part(
    chunks: &[Bytes],
    next: Offset,
    block_bytes: usize,
) -> Result<(SegmentPart, Vec<SegmentPart>), ScanEnd> {
    let empty = SegmentPart { next, length: 0, crc32c: 0, max_timestamp_ms: -1 };
    let mut block = empty;
    let mut blocks = Vec::new();
    for chunk in chunks {
        let end = scan(chunk).finish();
        if end != ScanEnd::Complete {
            return Err(end);
        }
        for batch in headers(chunk) {
            if block.length > 0 && block.length.into_usize() + batch.bytes.len() > block_bytes {
                blocks.push(std::mem::replace(&mut block, empty));
            }
            block.next = batch.header.next_offset();
            block.length += u32::try_from(batch.bytes.len()).expect("a batch is smaller than 2 GiB");
            block.crc32c = crc::append(block.crc32c, batch.bytes);
            block.max_timestamp_ms = block.max_timestamp_ms.max(batch.header.max_timestamp_ms);
        }
    }
    blocks.push(SegmentPart { next, ..block });
    let mut part = empty;
    for block in &blocks {
        part.length += block.length;
        part.crc32c = crc::combine(part.crc32c, block.crc32c, block.length.into_usize());
        part.max_timestamp_ms = part.max_timestamp_ms.max(block.max_timestamp_ms);
    }
    Ok((part, blocks))
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
    use sakia_remote::tiered::has_valid_checksums;

    use super::*;

    #[test]
    fn part_and_its_blocks_describe_the_same_batches() {
        let batch = |(base, timestamp_ms): (i64, i64)| {
            let mut batch = BatchBuilder::new(Compression::None);
            batch.push(NewRecord { timestamp_ms, key: None, value: Some(b"value"), headers: &[] });
            let batch = batch.build();
            batch.place(Offset::new(base), LeaderEpoch::new(1), TimestampSource::FromRecords).to_bytes()
        };
        let chunks = [(0, 5), (1, 9), (2, 7)].map(batch);
        let (part, blocks) = validate_part(&chunks, Offset::new(4), 2 * chunks[0].len()).unwrap();
        assert_eq!((part.next.get(), part.max_timestamp_ms), (4, 9));
        assert_eq!(blocks.iter().map(|block| block.next.get()).collect::<Vec<_>>(), [2, 4]);
        let bytes = chunks.concat();
        assert!(has_valid_checksums(&bytes, &[part]));
        assert!(has_valid_checksums(&bytes, &blocks));
    }

    #[test]
    fn segment_lists_only_the_epochs_of_its_own_records() {
        let epochs: Vec<_> = [(0, 0), (3, 40), (4, 70)].map(|(e, s)| (LeaderEpoch::new(e), Offset::new(s))).into();
        let from =
            |base| epochs_from(&epochs, Offset::new(base)).iter().map(|(e, s)| (e.get(), s.get())).collect::<Vec<_>>();
        assert_eq!(from(0), [(0, 0), (3, 40), (4, 70)]);
        assert_eq!(from(50), [(3, 50), (4, 70)]);
        assert_eq!(from(70), [(4, 70)]);
    }
}
