//! Backfill: restores the older records of a leader that started from a WAL checkpoint (see [`super::recovery`]).
//!
//! The records between the end of tiered storage, or the log start offset, and the first segment of such a log exist
//! only in the WAL. `downloader` reads them for all partitions at once, newest first, and a background task prepends
//! them to the log one segment at a time. Meanwhile, `reader` serves those offsets from the WAL, and `transactions`
//! replaces the transaction indexes.
//!
//! The log start offset does not depend on what is on disk, and nothing is tiered before the backfill has finished. The
//! WAL epochs that hold the missing records therefore do not expire, and their objects are not garbage collected. An
//! interrupted backfill loses nothing: it resumes after a restart, and another broker would start it in the same way.

pub(crate) mod downloader;
pub(crate) mod reader;
pub(crate) mod transactions;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::select::either;
use sakia_io::{Backoff, TaskPriority, maybe_yield, now, sleep, spawn};
use sakia_log::{LogReset, StagedBatches};
use sakia_metadata::image::{PartitionImage, WalEpoch};
use sakia_protocol::batch::headers;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::Offset;
use sakia_remote::ObjectKey;
use sakia_replica::partition::Partition;
use sakia_replica::partition::remote_reader::RemoteAuxState;
use tracing::{debug, info, warn};
use usize_cast::IntoUsize;

use super::replay::next_first_object;
use crate::messages::{BackfillChunk, BackfillRequest, CombinerMessage};
use crate::recovery::{MissingData, WalReadError};
use crate::service::{PartitionWalState, RemoteWal};
use crate::slice_reader::{WalRecoveryError, next_chunk};
use transactions::KnownMarkers;

/// The longest delay between backfill attempts. Each attempt may list and read many objects.
const MAX_RETRY_BACKOFF: Duration = Duration::from_mins(5);

/// The first delay after a failed backfill attempt.
const INITIAL_RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// How often a backfill checks whether tiered storage has loaded what it needs, and whether a reassignment waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The size limit of a backfilled segment, unless a single slice is larger. Writing it takes twice as much memory.
const MAX_SEGMENT_BYTES: usize = 16 << 20;

/// The most segments that a shard writes at once.
pub(crate) const MAX_CONCURRENT_SEGMENT_WRITES: usize = 2;

/// The state of one partition's backfill and of its readers.
#[derive(Default)]
pub(crate) struct BackfillState {
    pub(crate) is_running: Cell<bool>,
    /// Whether a task is reading records for consumers.
    is_reading: Cell<bool>,
    /// Whether the last such read has failed. Consumers get an error until one succeeds.
    pub(crate) has_read_failed: Cell<bool>,
    markers: RefCell<KnownMarkers>,
}

/// Starts backfilling a leader's log in the background, unless that is already in progress.
pub(crate) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    let state = wal.state_or_default(&partition);
    if !state.backfill.is_running.replace(true) {
        let generation = partition.generation();
        let task = BackfillTask { wal, state, partition, generation, resume_at: RefCell::default() };
        spawn(TaskPriority::Background, task.run()).detach();
    }
}

/// The task that restores the missing records of one log.
struct BackfillTask {
    wal: Rc<RemoteWal>,
    state: Rc<PartitionWalState>,
    partition: Rc<Partition>,
    /// The task ends when the partition leaves this generation.
    generation: u64,
    /// The object of the oldest records that have been prepended.
    resume_at: RefCell<Option<ObjectKey>>,
}

/// The records that have been received for the next segment.
struct PartialSegment {
    offsets: Range<Offset>,
    bytes: usize,
    /// The older batches, which are not staged, from newest to oldest.
    batches: Vec<Bytes>,
    staged: StagedBatches,
    /// The object of the oldest batch.
    object: Option<ObjectKey>,
}

impl PartialSegment {
    fn below(end: Offset) -> Self {
        Self { offsets: end..end, bytes: 0, batches: Vec::new(), staged: StagedBatches::default(), object: None }
    }

    fn push_older(&mut self, object: ObjectKey, batches: Bytes) {
        self.offsets.start = headers(&batches).next().expect("a piece has a batch").header.base_offset;
        self.bytes += batches.len();
        self.batches.push(batches);
        self.object = Some(object);
    }

    /// Removes the batches that are not staged, and returns them in offset order.
    fn take_batches(&mut self) -> Vec<Bytes> {
        self.batches.drain(..).rev().collect()
    }
}

impl BackfillTask {
    async fn run(self) {
        either(self.restore_with_retries(), self.verify_for_reassignment()).await;
        self.wal.backfill_cache.remove(self.partition.key());
        self.state.backfill.markers.take();
        self.state.backfill.is_running.set(false);
        self.partition.replica().wake_fetches();
    }

    async fn restore_with_retries(&self) {
        let mut backoff = Backoff::new(INITIAL_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        let topic = self.partition.topic();
        let index = self.partition.key().partition;
        let labels = [topic, &index.to_string()];
        let log = self.partition.log();
        while self.is_leader() {
            let log_start_offset = log.log_start_offset();
            let Err(error) = self.restore().await else { break };
            if !self.is_leader() {
                break;
            }
            warn!(topic, partition = %index, %log_start_offset, %error, "failed to backfill from the WAL; retrying");
            if error.is_missing_records() {
                self.wal.metrics.backfill_blocked.with(&labels).set(1);
            }
            let until = now() + backoff.next_delay();
            // Sleep in short steps, so that the next leadership on this broker can start its own backfill promptly.
            while self.is_leader() && now() < until {
                sleep(INITIAL_RETRY_BACKOFF).await;
                if log.log_start_offset() != log_start_offset {
                    // An operator may have deleted the records that cannot be restored.
                    self.wal.metrics.backfill_blocked.remove(&labels);
                    break;
                }
            }
        }
        self.wal.metrics.backfill_blocked.remove(&labels);
    }

    /// Lets a reassignment remove the other replicas as soon as the slices of all missing records have been found,
    /// which takes much less time than to download them (R33). Never returns, so that it cannot interrupt a write to
    /// the log.
    async fn verify_for_reassignment(&self) {
        let mut backoff = Backoff::new(INITIAL_RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        let is_waiting = || self.has_record(|record| record.is_reassignment_caught_up() && record.stand_in().is_none());
        loop {
            let Some(missing) = self.missing_offsets().filter(|_| is_waiting()) else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let Err(error) = reader::locate_all(&self.wal, &self.partition, missing).await else { break };
            debug!(topic = self.partition.topic(), %error, "failed to find all records in the WAL; retrying");
            sleep(backoff.next_delay()).await;
        }
        if self.is_leader() {
            self.partition.with_leader(|leader, _| leader.on_backfill_verified());
        }
        std::future::pending().await
    }

    fn is_leader(&self) -> bool {
        self.partition.generation() == self.generation
    }

    fn check_leader(&self) -> Result<(), WalRecoveryError> {
        if self.is_leader() { Ok(()) } else { Err(WalRecoveryError::NotLeader) }
    }

    /// Returns the offsets that are neither local nor tiered, or `None` while the segment metadata is being loaded.
    ///
    /// The range can shrink at any time, because the previous leader's last copy may finish late.
    fn missing_offsets(&self) -> Option<Range<Offset>> {
        Some(self.partition.remote_log().known_untiered_offset()?..self.partition.log().first_segment_base_offset())
    }

    /// Prepends segments to the log, newest first, until it is complete or meets tiered storage.
    async fn restore(&self) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        while log.is_backfilling() {
            self.check_leader()?;
            match self.missing_offsets() {
                Some(missing) if !missing.is_empty() => self.restore_newest(missing).await?,
                Some(missing) if self.try_finish(missing.start).await? => {}
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        info!(
            topic = self.partition.topic(), partition = %self.partition.key().partition,
            local_log_start_offset = %log.local_log_start_offset(), "finished backfill from the WAL"
        );
        Ok(())
    }

    /// Ends the backfill of a log that has all records from `untiered` on. Returns `false` if that has to wait.
    async fn try_finish(&self, untiered: Offset) -> Result<bool, WalRecoveryError> {
        let log = self.partition.log();
        let tiered = match self.partition.remote_log().aux_state(log.log_start_offset(), untiered) {
            RemoteAuxState::Pending => return Ok(false),
            RemoteAuxState::NotTiered => None,
            RemoteAuxState::Ready(state) if state.at == untiered => Some(*state),
            // An unclean election has discarded the end of that segment.
            RemoteAuxState::Ready(state) => {
                let state = LogReset { at: untiered, ..*state };
                let state = self.partition.with_tiered_producers(state, || self.check_leader().is_ok()).await;
                Some(state.ok_or(WalRecoveryError::NotLeader)?)
            }
        };
        Ok(log.try_finish_backfill(tiered.as_ref()).await?)
    }

    /// Restores the newest of the `missing` records, as far as they belong to one WAL epoch.
    ///
    /// If the WAL has lost some, it restores those above the loss, so that a replica that has the lost ones can follow.
    async fn restore_newest(&self, missing: Range<Offset>) -> Result<(), WalRecoveryError> {
        let key = self.partition.key();
        let found = self.wal.replicas.with_image(|image| newest_below(&image.partition(&key)?.wal_epochs, missing.end));
        let Some((wal_epoch, below_object)) = found else {
            return self.finish_after_discarded_segment(missing.end).await;
        };
        let offsets = missing.start.max(wal_epoch.start)..missing.end;
        let resume_at = self.resume_at.borrow().clone();
        let request = |chunks| {
            let offsets = offsets.clone();
            CombinerMessage::Backfill(BackfillRequest { key, wal_epoch, offsets, below_object, resume_at, chunks })
        };
        let mut chunks = self.wal.slice_reader.request_chunks(request).await?;
        let mut segment = PartialSegment::below(offsets.end);
        let mut result = Ok(());
        while let Some(BackfillChunk { slices, outcome }) = next_chunk(&mut chunks, &|| self.check_leader()).await? {
            let from = self.missing_offsets().map_or(offsets.start, |missing| missing.start.max(offsets.start));
            self.add_slices(&mut segment, slices, from).await?;
            if segment.offsets.start <= from {
                break;
            }
            if let Some(outcome) = outcome {
                result = outcome;
                break;
            }
            let batches = segment.take_batches();
            self.partition.log().stage_batches(&mut segment.staged, batches).await?;
        }
        drop(chunks);
        let end = segment.offsets.start;
        self.prepend(segment).await?;
        match result {
            Err(WalReadError::BackfillDataLoss(MissingData::Offsets(_))) if self.partition.is_tiered() => {
                self.finish_after_discarded_segment(end).await
            }
            result => result.map_err(WalRecoveryError::Scan),
        }
    }

    /// Adds the records of `slices` from offset `from` on to `segment`, and prepends it whenever it is full.
    async fn add_slices(
        &self,
        segment: &mut PartialSegment,
        slices: Vec<(ObjectKey, Bytes)>,
        from: Offset,
    ) -> Result<(), WalRecoveryError> {
        let segment_bytes = self.partition.config().max_segment_bytes().into_usize().min(MAX_SEGMENT_BYTES);
        for (object, bytes) in slices {
            let end = segment.offsets.start;
            if end <= from {
                break;
            }
            let batches = batches_within(&bytes, from..end)?;
            if segment.bytes + batches.len() > segment_bytes {
                self.prepend(std::mem::replace(segment, PartialSegment::below(end))).await?;
            }
            segment.push_older(object, batches);
            maybe_yield().await;
        }
        Ok(())
    }

    /// Writes a segment, unless it is empty or its records have been deleted or tiered in the meantime.
    async fn prepend(&self, mut segment: PartialSegment) -> Result<(), WalRecoveryError> {
        let log = self.partition.log();
        if segment.offsets.is_empty() {
            return Ok(());
        }
        let _permit = self.wal.backfill_permits.acquire_one().await;
        let mut batches = segment.take_batches();
        batches.extend(log.take_staged_batches(segment.staged).await?);
        self.check_leader()?;
        if self.missing_offsets().is_some_and(|missing| !missing.is_empty() && missing.end == segment.offsets.end) {
            log.prepend_segment(batches).await?;
            self.resume_at.replace(segment.object);
        }
        Ok(())
    }

    /// Ends the backfill at `end` if `sakia tier repair` has discarded the remote segment before it, and no other
    /// replica can have those records. Nothing else explains why the WAL has no earlier ones (R22).
    async fn finish_after_discarded_segment(&self, end: Offset) -> Result<(), WalRecoveryError> {
        let partition = &self.partition;
        let is_discarded = self.wal.tiered.as_ref().is_some_and(|tiered| tiered.has_deleted(partition, end));
        let is_only_copy = self.has_record(|record| {
            record
                .replicas
                .iter()
                .all(|broker| record.leader == Some(*broker) || record.wiped_replicas.contains(broker))
        });
        if partition.is_tiered() && !is_discarded {
            return Err(WalRecoveryError::RemoteSegmentUnknown(end));
        }
        if !(is_discarded && is_only_copy) {
            return Err(WalRecoveryError::RecordsNotFound);
        }
        let start = partition.log().log_start_offset();
        let state = LogReset { at: end, start, epochs: EpochCache::default(), producers: None };
        partition.log().try_finish_backfill(Some(&state)).await?;
        Ok(())
    }

    /// Returns whether the partition's metadata satisfies `condition`.
    fn has_record(&self, condition: impl FnOnce(&PartitionImage) -> bool) -> bool {
        self.wal.replicas.with_image(|image| image.partition(&self.partition.key()).is_some_and(condition))
    }
}

/// Returns the WAL epoch of the record before offset `end`, and the first object of the next one in the same stream.
fn newest_below(wal_epochs: &[WalEpoch], end: Offset) -> Option<(WalEpoch, Option<u64>)> {
    let index = wal_epochs.iter().rposition(|epoch| epoch.start < end)?;
    Some((wal_epochs[index], next_first_object(wal_epochs, index)))
}

/// Returns the WAL epochs as they would be if the log ended at `end`.
pub(super) fn wal_epochs_below(wal_epochs: &[WalEpoch], end: Offset) -> Vec<WalEpoch> {
    let mut wal_epochs: Vec<WalEpoch> = wal_epochs.iter().copied().filter(|epoch| epoch.start < end).collect();
    if let Some(last) = wal_epochs.last_mut() {
        last.end = Some(last.end.map_or(end, |known| known.min(end)));
    }
    wal_epochs
}

/// Returns the batches of a slice that have records in `offsets`. A remote segment may end inside the slice, and a
/// later leader may have continued the log from inside it.
fn batches_within(bytes: &Bytes, offsets: Range<Offset>) -> Result<Bytes, WalRecoveryError> {
    let first = headers(bytes).find(|batch| batch.header.next_offset() > offsets.start);
    let last = headers(bytes).find(|batch| batch.header.next_offset() == offsets.end);
    match first.zip(last) {
        Some((first, last)) => Ok(bytes.slice(first.position..last.position + last.header.len)),
        None => Err(WalRecoveryError::NoBatchBoundary(offsets.end)),
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::LeaderEpoch;

    use super::*;
    use crate::recovery::test_support::wal_epoch;

    #[test]
    fn wal_epochs_are_clipped_to_end_offset() {
        let run = |start, end: Option<i64>| WalEpoch { end: end.map(Offset::new), ..wal_epoch(1, start) };
        let wal_epochs = [run(0, Some(10)), run(10, None), run(30, None)];
        let below = |end| wal_epochs_below(&wal_epochs, Offset::new(end));
        assert_eq!(below(20), [run(0, Some(10)), run(10, Some(20))]);
        assert_eq!(below(10), [run(0, Some(10))]);
        assert_eq!(below(40)[2], run(30, Some(40)));

        let newest = |end| newest_below(&wal_epochs, Offset::new(end));
        assert_eq!(
            [newest(0), newest(30), newest(31)],
            [None, Some((run(10, None), Some(0))), Some((run(30, None), None))]
        );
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
        let length = |end| batches_within(&slice, Offset::ZERO..Offset::new(end)).map(|bytes| bytes.len()).ok();
        assert_eq!([11, 12, 13].map(length), [Some(ends[0]), Some(ends[1]), Some(ends[2])]);
        assert_eq!([10, 14].map(length), [None, None], "no batch ends there");
        let middle = batches_within(&slice, Offset::new(11)..Offset::new(12));
        assert_eq!(middle.ok(), Some(slice.slice(ends[0]..ends[1])));
    }
}
