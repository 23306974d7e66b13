//! Backfill: restores the older records of a leader that started from a WAL checkpoint (see [`super::recovery`]).
//!
//! The log start offset of such a log lies below its first segment, and the records in between exist only in the WAL.
//! A background task scans for their slices, newest first, and prepends them to the log one segment at a time.
//! Meanwhile, consumers of those offsets are served from the WAL through a small cache.
//!
//! The log start offset does not depend on what is on disk. The WAL epochs that hold the missing records therefore do
//! not expire, and their objects are not garbage collected. An interrupted backfill loses nothing: it resumes after a
//! restart, and another broker would start it in the same way.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Backoff, TaskPriority, now, sleep, spawn};
use sakia_log::{AtLeastOne, ReadBounds};
use sakia_metadata::image::WalEpoch;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::Offset;
use sakia_remote::wal::scan::LocatedSlice;
use sakia_replica::partition::Partition;
use sakia_replica::partition::messages::{ConsumerReadResult, ReadStatus};
use sakia_tiered::batches::{BatchSelection, select_batches};
use tracing::{debug, info, warn};
use usize_cast::IntoUsize;

use crate::messages::{CombinerMessage, MissingDataPolicy, ReplayRange, ReplayRequest};
use crate::service::{PartitionWalState, RemoteWal};
use crate::slice_reader::{READ_AHEAD_SLICES, WalRecoveryError};

/// The longest delay between backfill attempts. Each attempt may list and read many objects.
const MAX_RETRY_BACKOFF: Duration = Duration::from_mins(5);

/// The first delay after a failed backfill attempt.
const INITIAL_RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// The size of the consumer cache of one log. The oldest entries are evicted first.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// The most bytes that one cache miss reads. A single larger slice is still read.
const MAX_CACHE_FILL_BYTES: usize = 4 << 20;
const _: () = assert!(MAX_CACHE_FILL_BYTES <= MAX_CACHE_BYTES);

/// The size limit of a backfilled segment, unless a single slice is larger. Writing it takes twice as much memory.
const MAX_SEGMENT_BYTES: usize = 16 << 20;

/// The most logs that a shard backfills at once. Each keeps up to `SEARCH_SLICES_MAX` slice headers, about 20 MB.
pub(crate) const MAX_CONCURRENT_BACKFILLS: usize = 2;

/// The progress and the consumer cache of one backfill.
#[derive(Default)]
pub(crate) struct Backfill {
    /// The missing slices up to the first local segment, in offset order. Empty until the first scan has finished.
    slices: Vec<LocatedSlice>,
    /// The oldest slice that has been restored.
    oldest_restored: Option<LocatedSlice>,
    /// The slices that were read for consumers, oldest entry first.
    cache: VecDeque<SliceBatches>,
    /// Whether a read for consumers is in flight.
    is_reading: bool,
}

/// The batches of a slice, up to the base offset of the next slice.
struct SliceBatches {
    offsets: Range<Offset>,
    bytes: Bytes,
}

impl Backfill {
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

    /// Returns the slice that holds `offset`, a few that follow it, and their end offset. Returns `None` if no scan
    /// has found that slice yet.
    fn slices_from(&self, offset: Offset, end: Offset) -> Option<(Vec<LocatedSlice>, Offset)> {
        let next_index = self.slices.partition_point(|slice| slice.header.base <= offset);
        let rest = &self.slices[next_index.checked_sub(1)?..];
        let count = Self::count_within(rest.iter().take(READ_AHEAD_SLICES), MAX_CACHE_FILL_BYTES);
        Some((rest[..count].to_vec(), rest.get(count).map_or(end, |next| next.header.base)))
    }

    fn add_to_cache(&mut self, slice_batches: Vec<SliceBatches>) {
        self.cache.extend(slice_batches);
        let mut bytes: usize = self.cache.iter().map(|batches| batches.bytes.len()).sum();
        while bytes > MAX_CACHE_BYTES && self.cache.len() > 1 {
            bytes -= self.cache.pop_front().map_or(0, |batches| batches.bytes.len());
        }
    }
}

/// Starts backfilling a leader's log in the background, unless that is already in progress.
pub(crate) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    let state = wal.state_or_default(&partition);
    if state.backfill.borrow().is_some() {
        return;
    }
    state.backfill.replace(Some(Backfill::default()));
    let generation = partition.generation();
    spawn(TaskPriority::Background, BackfillTask { wal, state, partition, generation }.run()).detach();
}

/// The task that restores the missing records of one log.
struct BackfillTask {
    wal: Rc<RemoteWal>,
    state: Rc<PartitionWalState>,
    partition: Rc<Partition>,
    /// The task ends when the partition leaves this generation.
    generation: u64,
}

impl BackfillTask {
    async fn run(self) {
        let mut backoff = Backoff::new(INITIAL_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        while let Err(error) = self.restore().await {
            if !self.is_leader() {
                break;
            }
            let topic = self.partition.topic();
            let index = self.partition.key().partition;
            let log_start_offset = self.partition.log().log_start_offset();
            warn!(topic, partition = %index, %log_start_offset, %error, "failed to backfill from the WAL; retrying");
            let until = now() + backoff.next_delay();
            // Sleep in short steps, so that the next leadership on this broker can start its own backfill promptly.
            while self.is_leader() && now() < until {
                sleep(INITIAL_RETRY_BACKOFF).await;
            }
        }
        self.state.backfill.take();
        self.partition.replica().wake_fetches();
    }

    fn is_leader(&self) -> bool {
        self.partition.generation() == self.generation
    }

    fn check_leader(&self) -> Result<(), WalRecoveryError> {
        if self.is_leader() { Ok(()) } else { Err(WalRecoveryError::NotLeader) }
    }

    /// Prepends segments to the log, newest first, until the log is complete.
    async fn restore(&self) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        let topic = self.partition.topic();
        let index = self.partition.key().partition;
        self.check_leader()?;
        let _permit = if log.needs_backfill() { Some(self.wal.backfill_permits.acquire_one().await) } else { None };
        loop {
            self.check_leader()?;
            if log.try_finish_backfill().await? {
                break;
            }
            let (slices, first_available) = self.scan().await?;
            if slices.is_empty() {
                let log_start_offset = first_available.ok_or(WalRecoveryError::RecordsNotFound)?;
                info!(topic, partition = %index, %log_start_offset, "skipping backfill of deleted records");
                log.advance_log_start_offset(log_start_offset);
                continue;
            }
            if let Some(backfill) = self.state.backfill.borrow_mut().as_mut() {
                backfill.slices = slices;
            }
            self.partition.replica().wake_fetches();
            while log.needs_backfill()
                && let Some(slices) = self.next_segment()
            {
                let count = slices.len();
                let slice_batches = read_slices(&self.wal, slices, log.first_segment_base_offset()).await?;
                self.check_leader()?;
                if !log.needs_backfill() {
                    // Retention deleted these records during the read.
                    break;
                }
                log.prepend_segment(slice_batches.into_iter().map(|batches| batches.bytes).collect()).await?;
                if let Some(backfill) = self.state.backfill.borrow_mut().as_mut() {
                    let remaining = backfill.slices.len() - count;
                    backfill.oldest_restored = backfill.slices.drain(remaining..).next();
                }
            }
        }
        info!(topic, partition = %index, log_start_offset = %log.log_start_offset(), "finished backfill from the WAL");
        Ok(())
    }

    /// Finds the newest missing slices, as many as one scan returns. If there are none, the second value is the
    /// offset at which the log now starts.
    async fn scan(&self) -> Result<(Vec<LocatedSlice>, Option<Offset>), WalRecoveryError> {
        let key = self.partition.key();
        let from = self.partition.log().log_start_offset();
        let below = self.partition.log().first_segment_base_offset();
        let wal_epochs = self.wal.replicas.with_image(|image| {
            image.partition(&key).map_or_else(Vec::new, |record| wal_epochs_below(&record.wal_epochs, below))
        });
        let resume_at = self.state.backfill.borrow().as_ref().and_then(|backfill| {
            let oldest_restored = backfill.oldest_restored.as_ref().filter(|slice| slice.header.base == below)?;
            Some(oldest_restored.object.key.clone())
        });
        let request = |reply| {
            CombinerMessage::Replay(ReplayRequest {
                key,
                wal_epochs,
                floor: 0,
                from,
                range: ReplayRange::Newest,
                resume_at,
                on_missing: MissingDataPolicy::Backfill,
                reply,
            })
        };
        let found = self.wal.slice_reader.request(request).await?.map_err(WalRecoveryError::Scan)?;
        Ok((found.slices, found.first_available))
    }

    /// Returns the newest missing slices that fit into one segment, or `None` if another scan is needed.
    fn next_segment(&self) -> Option<Vec<LocatedSlice>> {
        let segment_bytes = self.partition.config().max_segment_bytes().into_usize();
        let backfill = self.state.backfill.borrow();
        let slices = &backfill.as_ref()?.slices;
        let count = Backfill::count_within(slices.iter().rev(), segment_bytes.min(MAX_SEGMENT_BYTES));
        (count > 0).then(|| slices[slices.len() - count..].to_vec())
    }
}

/// Serves a consumer from the cache of records that are not on disk yet. A cache miss starts a read.
pub(crate) fn read(
    wal: &Rc<RemoteWal>,
    partition: &Rc<Partition>,
    request_index: usize,
    mut bounds: ReadBounds,
) -> ConsumerReadResult {
    let data = partition.replica().empty_fetch_data(request_index);
    let mut result = ConsumerReadResult::new(data, ReadStatus::FromOlderSegment);
    let state = wal.state(&partition.key());
    if let Some(state) = &state
        && let Some(backfill) = &*state.backfill.borrow()
    {
        while let Some(batches) = backfill.cache.iter().find(|batches| batches.offsets.contains(&bounds.from)) {
            let BatchSelection::Batches(range, next) = select_batches(&batches.bytes, bounds) else {
                if result.data.records.is_empty() {
                    result.status = ReadStatus::Withheld;
                }
                break;
            };
            bounds.bytes_max = bounds.bytes_max.saturating_sub(range.len());
            bounds.at_least_one = AtLeastOne::No;
            bounds.from = next;
            result.data.records.push(batches.bytes.slice(range));
        }
    }
    if result.data.records.is_empty() && result.status != ReadStatus::Withheld {
        result.status = ReadStatus::RemotePending;
        if let Some(state) = state {
            fill_cache(wal, state, partition, bounds.from);
        }
    }
    result
}

/// Starts reading the slices at `from` into the cache, and wakes the waiting consumers afterwards.
fn fill_cache(wal: &Rc<RemoteWal>, state: Rc<PartitionWalState>, partition: &Rc<Partition>, from: Offset) {
    let found = match state.backfill.borrow_mut().as_mut() {
        Some(backfill) if !backfill.is_reading => {
            let found = backfill.slices_from(from, partition.log().first_segment_base_offset());
            backfill.is_reading = found.is_some();
            found
        }
        _ => None,
    };
    let Some((slices, end)) = found else { return };
    let wal = wal.clone();
    let partition = partition.clone();
    spawn(TaskPriority::Foreground, async move {
        let read = read_slices(&wal, slices, end).await.inspect_err(|error| {
            debug!(topic = partition.topic(), %error, "failed to read records from the WAL for a consumer");
        });
        let has_succeeded = read.is_ok();
        if let Some(backfill) = state.backfill.borrow_mut().as_mut() {
            backfill.is_reading = false;
            backfill.add_to_cache(read.unwrap_or_default());
        }
        // After a failure, consumers retry when their fetch times out.
        if has_succeeded {
            partition.replica().wake_fetches();
        }
    })
    .detach();
}

/// Returns the WAL epochs as they would be if the log ended at `end`.
pub(super) fn wal_epochs_below(wal_epochs: &[WalEpoch], end: Offset) -> Vec<WalEpoch> {
    let mut wal_epochs: Vec<WalEpoch> = wal_epochs.iter().copied().filter(|epoch| epoch.start < end).collect();
    if let Some(last) = wal_epochs.last_mut() {
        last.end = Some(last.end.map_or(end, |known| known.min(end)));
    }
    wal_epochs
}

/// Reads consecutive slices concurrently, up to `end`, which must be a batch boundary.
async fn read_slices(
    wal: &RemoteWal,
    slices: Vec<LocatedSlice>,
    end: Offset,
) -> Result<Vec<SliceBatches>, WalRecoveryError> {
    let bases: Vec<Offset> = slices.iter().map(|slice| slice.header.base).collect();
    let ends = bases.iter().copied().skip(1).chain([end]);
    let mut slices = slices.into_iter();
    let mut reads = VecDeque::new();
    let mut slice_batches = Vec::new();
    for (base, end) in bases.iter().copied().zip(ends) {
        let free = READ_AHEAD_SLICES - reads.len();
        reads.extend(slices.by_ref().take(free).map(|slice| wal.slice_reader.spawn_read(slice)));
        let (bytes, _permit) = reads.pop_front().expect("a read was started for every slice").await?;
        slice_batches.push(SliceBatches { offsets: base..end, bytes: batches_below(&bytes, end)? });
    }
    Ok(slice_batches)
}

/// Returns the batches of a slice below `end`. A later leader may have continued the log from inside the slice.
fn batches_below(bytes: &Bytes, end: Offset) -> Result<Bytes, WalRecoveryError> {
    let last = headers(bytes).take_while(|batch| batch.header.next_offset() <= end).last();
    match last {
        Some(last) if last.header.next_offset() == end => Ok(bytes.slice(..last.position + last.header.len)),
        _ => Err(WalRecoveryError::NoBatchBoundary(end)),
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Uuid};

    use super::*;

    #[test]
    fn wal_epochs_are_clipped_to_end_offset() {
        let run = |start, end: Option<i64>| WalEpoch {
            bucket: 0,
            broker: BrokerId::new(1),
            stream_epoch: BrokerEpoch::new(1),
            incarnation: Uuid::ZERO,
            first_object: 0,
            leader_epoch: LeaderEpoch::new(1),
            start: Offset::new(start),
            end: end.map(Offset::new),
        };
        let wal_epochs = [run(0, Some(10)), run(10, None), run(30, None)];
        let below = |end| wal_epochs_below(&wal_epochs, Offset::new(end));
        assert_eq!(below(20), [run(0, Some(10)), run(10, Some(20))]);
        assert_eq!(below(10), [run(0, Some(10))]);
        assert_eq!(below(40)[2], run(30, Some(40)));
    }

    #[test]
    fn slice_is_clipped_at_batch_boundary() {
        let mut slice = Vec::new();
        let mut ends = Vec::new();
        for base in [10, 11, 12] {
            let mut batch = BatchBuilder::new(Compression::None);
            batch.push(NewRecord { timestamp_ms: 5, key: None, value: Some(b"value"), headers: &[] });
            let placed =
                batch.build().place(Offset::new(base), LeaderEpoch::new(1), TimestampSource::FromRecords).to_bytes();
            slice.extend_from_slice(&placed);
            ends.push(slice.len());
        }
        let slice = Bytes::from(slice);
        let length = |end| batches_below(&slice, Offset::new(end)).map(|bytes| bytes.len()).ok();
        assert_eq!([11, 12, 13].map(length), [Some(ends[0]), Some(ends[1]), Some(ends[2])]);
        assert_eq!([10, 14].map(length), [None, None], "no batch ends there");
    }
}
