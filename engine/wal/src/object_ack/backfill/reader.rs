//! Serves fetches and timestamp lookups from the records that a backfill has not restored yet.
//!
//! A reader does not wait for the backfill task, which works from the other end. It scans the WAL for the slices from
//! its own offset on, so a consumer that is nearly caught up reads few object heads.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{TaskPriority, sleep, spawn, timeout};
use sakia_log::{AtLeastOne, ReadBounds, TimestampQuery};
use sakia_metadata::image::{PartitionImage, WalEpoch};
use sakia_metadata::impairment::Impairments;
use sakia_metadata::store_claim::StoreId;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_remote::limits::SEARCH_SLICES_MAX;
use sakia_remote::wal::scan::LocatedSlice;
use sakia_replica::partition::Partition;
use sakia_replica::partition::messages::{ConsumerReadResult, FetchPartitionData, ReadStatus};
use sakia_replica::partition::remote_reader::{RemoteOffsetQuery, RemoteOffsetResult};
use sakia_tiered::batches::{BatchSelection, select_batches};
use tracing::debug;
use usize_cast::IntoUsize;

use super::{batches_within, newest_below, wal_epochs_below};
use crate::messages::{CombinerMessage, MissingDataPolicy, ReadPurpose, ReplayRange, ReplayRequest};
use crate::service::RemoteWal;
use crate::slice_reader::WalRecoveryError;

/// The size of the record batches that a shard caches.
const MAX_CACHED_BYTES: usize = 64 << 20;

/// The number of slice headers that a shard caches, which take about 40 MB.
const MAX_CACHED_SLICES: usize = 2 * SEARCH_SLICES_MAX;

/// The number of slice headers that the concurrent scans of a shard may find. Such scans share one pass over a stream.
const MAX_SCANNED_SLICES: usize = 8 * SEARCH_SLICES_MAX;

/// The number of entries in each cache, which are searched linearly.
const MAX_CACHE_ENTRIES: usize = 4096;

/// The most bytes that one cache miss reads. A single larger slice is still read.
const MAX_READ_BYTES: usize = 4 << 20;

/// The most slices that one cache miss reads, each of which may need a GET.
const MAX_READ_SLICES: usize = 64;

/// How long a partition starts no read after one has failed. Each attempt may list and read many objects.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Consecutive slices of a log, or their record batches.
pub(super) struct CachedRange<T> {
    /// The partition and its generation (R7).
    owner: (TopicIdPartition, u64),
    pub(super) offsets: Range<Offset>,
    pub(super) items: Vec<T>,
    weight: usize,
}

/// A cache that evicts its oldest entries first.
struct RangeCache<T>(RefCell<VecDeque<Rc<CachedRange<T>>>>);

impl<T> Default for RangeCache<T> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<T> RangeCache<T> {
    fn get(&self, partition: &Partition, offset: Offset) -> Option<Rc<CachedRange<T>>> {
        let owner = owner(partition);
        self.0.borrow().iter().rev().find(|entry| entry.owner == owner && entry.offsets.contains(&offset)).cloned()
    }

    /// Adds an entry, which is kept even if its weight alone exceeds `max_weight`.
    fn insert(&self, entry: CachedRange<T>, max_weight: usize) -> Rc<CachedRange<T>> {
        let mut entries = self.0.borrow_mut();
        let mut weight = entry.weight + entries.iter().map(|entry| entry.weight).sum::<usize>();
        while (weight > max_weight || entries.len() >= MAX_CACHE_ENTRIES)
            && let Some(evicted) = entries.pop_front()
        {
            weight -= evicted.weight;
        }
        let entry = Rc::new(entry);
        entries.push_back(entry.clone());
        entry
    }

    fn remove(&self, key: TopicIdPartition) {
        self.0.borrow_mut().retain(|entry| entry.owner.0 != key);
    }
}

fn owner(partition: &Partition) -> (TopicIdPartition, u64) {
    (partition.key(), partition.generation())
}

/// What the readers of one shard have found in the WAL.
pub(crate) struct BackfillCache {
    slices: RangeCache<LocatedSlice>,
    batches: RangeCache<Bytes>,
    /// Has one unit for each slice that the scans in progress may find.
    scan_permits: Rc<Semaphore>,
}

impl BackfillCache {
    pub(crate) fn new() -> Self {
        let scan_permits = Semaphore::new(MAX_SCANNED_SLICES);
        Self { slices: RangeCache::default(), batches: RangeCache::default(), scan_permits }
    }

    pub(super) fn remove(&self, key: TopicIdPartition) {
        self.slices.remove(key);
        self.batches.remove(key);
    }
}

impl CachedRange<LocatedSlice> {
    /// Returns the offset at which the slices before position `index` end.
    fn end_before(&self, index: usize) -> Offset {
        self.items.get(index).map_or(self.offsets.end, |slice| slice.header.base)
    }
}

/// Serves a consumer from the cache. A cache miss starts a read.
pub(crate) fn read(
    wal: &Rc<RemoteWal>,
    partition: &Rc<Partition>,
    request_index: usize,
    mut bounds: ReadBounds,
) -> ConsumerReadResult {
    let mut data = partition.replica().empty_fetch_data(request_index);
    let mut status_if_empty = ReadStatus::RemotePending;
    'cached: while let Some(cached) = wal.backfill_cache.batches.get(partition, bounds.from) {
        for batches in &cached.items {
            match select_batches(batches, bounds) {
                BatchSelection::Empty => {}
                BatchSelection::Withheld => {
                    status_if_empty = ReadStatus::Withheld;
                    break 'cached;
                }
                BatchSelection::Batches(range, next) => {
                    let is_whole = range.end == batches.len();
                    bounds.bytes_max = bounds.bytes_max.saturating_sub(range.len());
                    bounds.at_least_one = AtLeastOne::No;
                    bounds.from = next;
                    data.records.push(batches.slice(range));
                    if !is_whole {
                        break 'cached;
                    }
                }
            }
        }
    }
    if !data.records.is_empty() {
        return ConsumerReadResult::new(data, ReadStatus::FromOlderSegment);
    }
    if status_if_empty == ReadStatus::RemotePending {
        // A read would be retried for a long time, and hold up the consumers whose records are in other buckets.
        if is_bucket_unavailable(wal, partition, bounds.from) {
            return FetchPartitionData::error(request_index, ErrorCode::KafkaStorageError).into();
        }
        spawn_read(wal, partition, async move |wal, partition| load(wal, partition, bounds.from).await.map(drop));
    }
    ConsumerReadResult::new(data, status_if_empty)
}

/// Returns whether this broker has reported a failure of the bucket that holds the record at `offset`.
fn is_bucket_unavailable(wal: &RemoteWal, partition: &Partition, offset: Offset) -> bool {
    wal.replicas.with_image(|image| {
        let impairments = image.impairments_of(wal.replicas.config.node_id);
        let found =
            image.partition(&partition.key()).and_then(|record| newest_below(&record.wal_epochs, offset.next()));
        found.is_some_and(|(epoch, _)| impairments.intersects(Impairments::of_store(StoreId::Wal(epoch.bucket))))
    })
}

/// Runs `read` in a task and wakes the partition's fetches afterwards. Does nothing if another read is in progress.
pub(super) fn spawn_read(
    wal: &Rc<RemoteWal>,
    partition: &Rc<Partition>,
    read: impl AsyncFnOnce(&RemoteWal, &Partition) -> Result<(), WalRecoveryError> + 'static,
) {
    let state = wal.state_or_default(partition);
    if state.backfill.is_reading.replace(true) {
        return;
    }
    let wal = wal.clone();
    let partition = partition.clone();
    spawn(TaskPriority::Foreground, async move {
        let result = read(&wal, &partition).await;
        state.backfill.has_read_failed.set(result.is_err());
        if let Err(error) = result {
            debug!(topic = partition.topic(), %error, "failed to read records from the WAL for a consumer");
            partition.replica().wake_fetches();
            sleep(RETRY_DELAY).await;
        }
        state.backfill.is_reading.set(false);
        partition.replica().wake_fetches();
    })
    .detach();
}

/// Returns the batches of the slice that holds `from`, and of a few that follow it.
pub(super) async fn load(
    wal: &RemoteWal,
    partition: &Partition,
    from: Offset,
) -> Result<Rc<CachedRange<Bytes>>, WalRecoveryError> {
    if let Some(cached) = wal.backfill_cache.batches.get(partition, from) {
        return Ok(cached);
    }
    let owner = owner(partition);
    let located = locate(wal, partition, from..partition.log().first_segment_base_offset()).await?;
    let first = located.items.partition_point(|slice| slice.header.base <= from) - 1;
    let end = first + count_within(located.items[first..].iter().take(MAX_READ_SLICES), MAX_READ_BYTES);
    let offsets = located.items[first].header.base..located.end_before(end);
    let items = read_batches(wal, &located.items[first..end], offsets.clone()).await?;
    let weight = items.iter().map(Bytes::len).sum();
    Ok(wal.backfill_cache.batches.insert(CachedRange { owner, offsets, items, weight }, MAX_CACHED_BYTES))
}

/// Succeeds if the WAL has a slice for each of `offsets`.
pub(super) async fn locate_all(
    wal: &RemoteWal,
    partition: &Partition,
    mut offsets: Range<Offset>,
) -> Result<(), WalRecoveryError> {
    while !offsets.is_empty() {
        offsets.start = locate(wal, partition, offsets.clone()).await?.offsets.end;
    }
    Ok(())
}

/// Returns consecutive slices, one of which holds the first of `offsets`. They may end before the last one.
async fn locate(
    wal: &RemoteWal,
    partition: &Partition,
    offsets: Range<Offset>,
) -> Result<Rc<CachedRange<LocatedSlice>>, WalRecoveryError> {
    if let Some(cached) = wal.backfill_cache.slices.get(partition, offsets.start) {
        return Ok(cached);
    }
    let owner = owner(partition);
    // A slice has at least one record.
    let records = usize::try_from(offsets.end.get() - offsets.start.get()).unwrap_or(0);
    let slices_max = records.clamp(1, SEARCH_SLICES_MAX);
    let _permit = wal.backfill_cache.scan_permits.acquire(slices_max, slices_max).await;
    let end_in = |record: &PartitionImage| end_in_same_bucket(&record.wal_epochs, offsets.clone());
    let end = wal.replicas.with_image(|image| image.partition(&partition.key()).map_or(offsets.end, end_in));
    let offsets = offsets.start..end;
    let items = scan(wal, partition, offsets.clone()).await?;
    let found =
        items.first().zip(items.last()).map(|(first, last)| first.header.base..last.header.next.min(offsets.end));
    let offsets = found.filter(|found| found.contains(&offsets.start)).ok_or(WalRecoveryError::RecordsNotFound)?;
    let weight = items.len();
    Ok(wal.backfill_cache.slices.insert(CachedRange { owner, offsets, items, weight }, MAX_CACHED_SLICES))
}

/// Finds the oldest slices of `offsets`, as many as one scan returns.
async fn scan(
    wal: &RemoteWal,
    partition: &Partition,
    offsets: Range<Offset>,
) -> Result<Vec<LocatedSlice>, WalRecoveryError> {
    let key = partition.key();
    let wal_epochs = wal.replicas.with_image(|image| {
        image.partition(&key).map_or_else(Vec::new, |record| wal_epochs_below(&record.wal_epochs, offsets.end))
    });
    let request = |reply| {
        CombinerMessage::Replay(ReplayRequest {
            key,
            wal_epochs,
            floor: 0,
            from: offsets.start,
            range: ReplayRange::Oldest,
            resume_at: None,
            may_be_tiered: partition.is_tiered(),
            is_log_complete: false,
            needs_records: true,
            on_missing: MissingDataPolicy::Backfill,
            reply,
        })
    };
    Ok(wal.slice_reader.request(request).await?.map_err(WalRecoveryError::Scan)?.slices)
}

/// Returns the offset up to which `offsets` are in the bucket of the first one. Another bucket may be unavailable.
fn end_in_same_bucket(wal_epochs: &[WalEpoch], offsets: Range<Offset>) -> Offset {
    let bucket = newest_below(wal_epochs, offsets.start.next()).map(|(epoch, _)| epoch.bucket);
    let next = wal_epochs.iter().find(|epoch| epoch.start > offsets.start && Some(epoch.bucket) != bucket);
    next.map_or(offsets.end, |epoch| epoch.start.min(offsets.end))
}

/// Counts the leading slices that fit into `bytes_max`. The first slice always counts.
fn count_within<'a>(slices: impl Iterator<Item = &'a LocatedSlice>, bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = |slice: &&LocatedSlice| {
        let is_first = bytes == 0;
        bytes += slice.header.raw_length.into_usize();
        is_first || bytes <= bytes_max
    };
    slices.take_while(fits).count()
}

/// Returns the batches of each of the consecutive `slices` that have records in `offsets`. The range must start in the
/// first slice, and end at a batch boundary.
async fn read_batches(
    wal: &RemoteWal,
    slices: &[LocatedSlice],
    offsets: Range<Offset>,
) -> Result<Vec<Bytes>, WalRecoveryError> {
    let mut batches = Vec::new();
    let clip = async |_, bytes| {
        let end = slices.get(batches.len() + 1).map_or(offsets.end, |next| next.header.base);
        batches.push(batches_within(&bytes, offsets.start..end)?);
        Ok(())
    };
    match wal.slice_reader.for_each_slice(slices, ReadPurpose::Client, &|| Ok(()), clip).await? {
        Some(lost) => Err(lost.error.into()),
        None => Ok(batches),
    }
}

/// Finds the first record among `offsets` that matches `query`, and returns its timestamp and offset.
///
/// # Errors
/// `REQUEST_TIMED_OUT` if the lookup takes too long, and `OFFSET_NOT_AVAILABLE` if the WAL cannot be read.
pub(crate) async fn offset_for_timestamp(
    wal: &RemoteWal,
    partition: &Partition,
    offsets: Range<Offset>,
    query: RemoteOffsetQuery<'_>,
) -> RemoteOffsetResult {
    let found = timeout(query.timeout, search(wal, partition, offsets, &query)).await;
    found.map_err(|_| ErrorCode::RequestTimedOut)?.map_err(|error| {
        debug!(topic = partition.topic(), %error, "failed to look up a timestamp in the WAL");
        ErrorCode::OffsetNotAvailable
    })
}

/// Reads only the slices whose headers have a timestamp that is large enough.
async fn search(
    wal: &RemoteWal,
    partition: &Partition,
    mut offsets: Range<Offset>,
    query: &RemoteOffsetQuery<'_>,
) -> Result<Option<(i64, Offset)>, WalRecoveryError> {
    let is_max = query.query == TimestampQuery::Max;
    let mut min_timestamp_ms = query.min_timestamp_ms;
    let mut best = None;
    while !offsets.is_empty() {
        let located = locate(wal, partition, offsets.clone()).await?;
        let max_timestamp_ms = |index: &usize| located.items[*index].header.max_timestamp_ms;
        let is_in_range = |index: &usize| located.end_before(index + 1) > offsets.start;
        let mut order: Vec<usize> = (0..located.items.len()).filter(is_in_range).collect();
        if is_max {
            order.sort_by_key(|index| Reverse(max_timestamp_ms(index)));
        }
        for index in order {
            if max_timestamp_ms(&index) < min_timestamp_ms {
                continue;
            }
            let slice_offsets = located.items[index].header.base..located.end_before(index + 1);
            let batches = read_batches(wal, &located.items[index..=index], slice_offsets).await?.remove(0);
            // The header also counts the batches that a later leader has replaced.
            let largest_ms =
                headers(&batches).map(|batch| batch.header.max_timestamp_ms).fold(min_timestamp_ms, i64::max);
            let found =
                partition.log().search_batches(&batches, if is_max { largest_ms } else { min_timestamp_ms }).await;
            match found.map_err(|(offset, _)| WalRecoveryError::CorruptBatch(offset))? {
                Some(found) if is_max && found.0 < i64::MAX => {
                    min_timestamp_ms = found.0 + 1;
                    best = Some(found);
                }
                Some(found) => return Ok(Some(found)),
                None => {}
            }
        }
        offsets.start = located.offsets.end;
    }
    Ok(best)
}
