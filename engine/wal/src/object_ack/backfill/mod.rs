//! Backfill: restores the older records of a leader that started from a WAL checkpoint (see [`super::recovery`]).
//!
//! The records between the end of tiered storage, or the log start offset, and the first segment of such a log exist
//! only in the WAL. A background task scans for their slices, newest first, and prepends them to the log one segment at
//! a time. Meanwhile, `reader` serves those offsets from the WAL, and `transactions` replaces the transaction indexes.
//!
//! The log start offset does not depend on what is on disk, and nothing is tiered before the backfill has finished. The
//! WAL epochs that hold the missing records therefore do not expire, and their objects are not garbage collected. An
//! interrupted backfill loses nothing: it resumes after a restart, and another broker would start it in the same way.

pub(crate) mod reader;
pub(crate) mod transactions;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::select::either;
use sakia_io::{Backoff, TaskPriority, now, sleep, spawn};
use sakia_log::LogReset;
use sakia_metadata::image::{PartitionImage, WalEpoch};
use sakia_protocol::batch::headers;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::Offset;
use sakia_remote::ObjectKey;
use sakia_remote::wal::scan::LocatedSlice;
use sakia_replica::partition::Partition;
use sakia_replica::partition::remote_reader::RemoteAuxState;
use tracing::{debug, info, warn};
use usize_cast::IntoUsize;

use crate::messages::{CombinerMessage, MissingDataPolicy, ReplayRange, ReplayRequest};
use crate::service::{PartitionWalState, RemoteWal};
use crate::slice_reader::{READ_AHEAD_SLICES, WalRecoveryError};
use transactions::KnownMarkers;

/// The longest delay between backfill attempts. Each attempt may list and read many objects.
const MAX_RETRY_BACKOFF: Duration = Duration::from_mins(5);

/// The first delay after a failed backfill attempt.
const INITIAL_RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// How often a backfill checks whether tiered storage has loaded what it needs, and whether a reassignment waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The size limit of a backfilled segment, unless a single slice is larger. Writing it takes twice as much memory.
const MAX_SEGMENT_BYTES: usize = 16 << 20;

/// The most logs that a shard backfills at once. Each keeps up to `SEARCH_SLICES_MAX` slice headers, about 20 MB.
pub(crate) const MAX_CONCURRENT_BACKFILLS: usize = 2;

/// The state of one partition's backfill and of its readers.
#[derive(Default)]
pub(crate) struct BackfillState {
    pub(crate) is_running: Cell<bool>,
    /// Whether a task is reading records for consumers.
    is_reading: Cell<bool>,
    markers: RefCell<KnownMarkers>,
}

/// Starts backfilling a leader's log in the background, unless that is already in progress.
pub(crate) fn start(wal: Rc<RemoteWal>, partition: Rc<Partition>) {
    let state = wal.state_or_default(&partition);
    if !state.backfill.is_running.replace(true) {
        let generation = partition.generation();
        spawn(TaskPriority::Background, BackfillTask { wal, state, partition, generation }.run()).detach();
    }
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
        // The first local offset after the last search for the end of a loss, which is too expensive to repeat.
        let mut blocked_at = None;
        while self.is_leader() {
            let log_start_offset = log.log_start_offset();
            let Err(error) = self.restore().await else { break };
            if !self.is_leader() {
                break;
            }
            warn!(topic, partition = %index, %log_start_offset, %error, "failed to backfill from the WAL; retrying");
            if error.is_missing_records() {
                self.wal.metrics.backfill_blocked.with(&labels).set(1);
                if blocked_at != Some(log.first_segment_base_offset()) {
                    match self.restore_above_loss().await {
                        Ok(()) => blocked_at = Some(log.first_segment_base_offset()),
                        Err(error) => debug!(topic, partition = %index, %error, "failed to backfill above the loss"),
                    }
                }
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
        let mut oldest_restored = None;
        while log.is_backfilling() {
            self.check_leader()?;
            match self.missing_offsets() {
                Some(missing) if !missing.is_empty() => {
                    oldest_restored = self.restore_newest(Offset::ZERO, oldest_restored).await?;
                }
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

    /// Restores the records above those that the WAL has lost, so that a replica that has the lost ones can follow.
    ///
    /// It finds the boundary by bisection, because a corrupt object does not show which offsets it held.
    async fn restore_above_loss(&self) -> Result<(), WalRecoveryError> {
        let mut fails_from = Offset::ZERO;
        let mut oldest_restored = None;
        while let Some(missing) = self.missing_offsets() {
            fails_from = fails_from.max(missing.start);
            let middle = Offset::new(fails_from.get().midpoint(missing.end.get()));
            if middle <= fails_from {
                break;
            }
            match self.restore_newest(middle, oldest_restored.clone()).await {
                Ok(None) => break,
                Ok(restored) => oldest_restored = restored,
                Err(error) if error.is_missing_records() => fails_from = middle,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Ends the backfill of a log that has all records from `untiered` on. Returns `false` if that has to wait.
    async fn try_finish(&self, untiered: Offset) -> Result<bool, WalRecoveryError> {
        let log = self.partition.log();
        let tiered = match self.partition.remote_log().aux_state(log.log_start_offset(), untiered) {
            RemoteAuxState::Pending => return Ok(false),
            RemoteAuxState::NotTiered => None,
            RemoteAuxState::Ready(mut state) => {
                // An unclean election may have discarded the end of that segment.
                state.producers.take_if(|_| state.at != untiered);
                Some(state)
            }
        };
        Ok(log.try_finish_backfill(tiered.as_deref()).await?)
    }

    /// Restores as many of the newest missing records from offset `from` on as one scan finds. `previous` and the
    /// result are the oldest slice that has been restored.
    async fn restore_newest(
        &self,
        from: Offset,
        previous: Option<LocatedSlice>,
    ) -> Result<Option<LocatedSlice>, WalRecoveryError> {
        let log = self.partition.log();
        let still_missing = || {
            let missing = self.missing_offsets()?;
            Some(missing.start.max(from)..missing.end).filter(|missing| !missing.is_empty())
        };
        let _permit = self.wal.backfill_permits.acquire_one().await;
        self.check_leader()?;
        let Some(missing) = still_missing() else { return Ok(None) };
        let resume_at = previous.filter(|slice| slice.header.base == missing.end).map(|slice| slice.object.key);
        let mut slices = scan(&self.wal, &self.partition, missing.clone(), ReplayRange::Newest, resume_at).await?;
        self.check_leader()?;
        if slices.is_empty() {
            self.finish_after_discarded_segment(missing.end).await?;
        }
        let segment_bytes = self.partition.config().max_segment_bytes().into_usize().min(MAX_SEGMENT_BYTES);
        let mut oldest_restored = None;
        while let Some(missing) = still_missing().filter(|_| !slices.is_empty()) {
            let segment = slices.split_off(slices.len() - count_within(slices.iter().rev(), segment_bytes));
            let batches = read_slices(&self.wal, &segment, missing.clone()).await?;
            self.check_leader()?;
            if log.first_segment_base_offset() != missing.end {
                // Retention has deleted a segment during the read, and the missing records with it.
                break;
            }
            log.prepend_segment(batches).await?;
            oldest_restored = segment.into_iter().next();
        }
        Ok(oldest_restored)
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

/// Finds the slices of `offsets`, as many as one scan returns.
async fn scan(
    wal: &RemoteWal,
    partition: &Partition,
    offsets: Range<Offset>,
    range: ReplayRange,
    resume_at: Option<ObjectKey>,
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
            range,
            resume_at,
            may_be_tiered: partition.is_tiered(),
            on_missing: MissingDataPolicy::Backfill,
            reply,
        })
    };
    Ok(wal.slice_reader.request(request).await?.map_err(WalRecoveryError::Scan)?.slices)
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

/// Returns the WAL epochs as they would be if the log ended at `end`.
pub(super) fn wal_epochs_below(wal_epochs: &[WalEpoch], end: Offset) -> Vec<WalEpoch> {
    let mut wal_epochs: Vec<WalEpoch> = wal_epochs.iter().copied().filter(|epoch| epoch.start < end).collect();
    if let Some(last) = wal_epochs.last_mut() {
        last.end = Some(last.end.map_or(end, |known| known.min(end)));
    }
    wal_epochs
}

/// Reads consecutive slices concurrently, and returns the batches of each that have records in `offsets`. The range
/// must end at a batch boundary.
async fn read_slices(
    wal: &RemoteWal,
    slices: &[LocatedSlice],
    offsets: Range<Offset>,
) -> Result<Vec<Bytes>, WalRecoveryError> {
    let first = slices.partition_point(|slice| slice.header.base <= offsets.start).saturating_sub(1);
    let ends = slices[first..].iter().skip(1).map(|slice| slice.header.base).chain([offsets.end]);
    let mut unread = slices[first..].iter();
    let mut reads = VecDeque::new();
    let mut batches = Vec::new();
    for end in ends {
        let free = READ_AHEAD_SLICES - reads.len();
        reads.extend(unread.by_ref().take(free).map(|slice| wal.slice_reader.spawn_read(slice.clone())));
        let (bytes, _permit) = reads.pop_front().expect("a read was started for every slice").await?;
        batches.push(batches_within(&bytes, offsets.start..end)?);
    }
    Ok(batches)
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
        let length = |end| batches_within(&slice, Offset::ZERO..Offset::new(end)).map(|bytes| bytes.len()).ok();
        assert_eq!([11, 12, 13].map(length), [Some(ends[0]), Some(ends[1]), Some(ends[2])]);
        assert_eq!([10, 14].map(length), [None, None], "no batch ends there");
        let middle = batches_within(&slice, Offset::new(11)..Offset::new(12));
        assert_eq!(middle.ok(), Some(slice.slice(ends[0]..ends[1])));
    }
}
