//! Loads a group coordinator by replaying its partition of the offsets topic.
//!
//! Corruption loses only the commits in the corrupt batches. Kafka's classic coordinator skips everything after them,
//! and its new coordinator rejects all groups of the partition until leadership moves.
//!
//! Invariant: records are replayed only into the coordinator of the leader epoch for which they were read.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_io::sleep;
use sakia_log::{AtLeastOne, LogError, LogRead};
use sakia_protocol::batch::{ScanEnd, StoredBatch, for_each_record, headers, scan};
use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta};
use tracing::{debug, error, info, warn};

use super::{CoordinatorRuntime, clock};
use crate::partition::DECOMPRESSED_BYTES_MAX;
use crate::partition::{Partition, read_error_code};

/// The maximum bytes per read of the offsets topic.
const REPLAY_BYTES: usize = 1 << 20;

/// Delay before a failed read is retried.
const READ_RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Consecutive failed reads after which the unreadable range is skipped. Until then the failure is assumed to be
/// transient.
const MAX_FAILED_READS: u32 = 30;

/// How long a finished load waits for further loads before the summary is logged.
const SUMMARY_DELAY: Duration = Duration::from_secs(1);

/// Replays the partition into its coordinator, which then starts serving requests.
pub(super) async fn load(runtime: Rc<CoordinatorRuntime>, partition: Rc<Partition>, epoch: LeaderEpoch) {
    let log = partition.log();
    let (mut from, end) = (log.log_start_offset(), log.log_end_offset());
    runtime.loads.start();
    let loader = Loader { runtime, partition: partition.clone(), epoch };
    let (mut skipped, mut failed_reads) = (SkippedOffsets::default(), 0);
    while from < end {
        let below = log.written_offset().min(end);
        if from >= below {
            // The last records that this replica appended as a follower are still being written.
            sleep(Duration::from_millis(1)).await;
        } else {
            match loader.replay_next(from..below, skipped, failed_reads).await {
                Ok(reached) => ((from, skipped), failed_reads) = (reached, 0),
                Err(error) => {
                    let code = read_error_code(&error).name();
                    warn!(partition = %partition.key(), code, %error, "failed to read the offsets topic; retrying");
                    failed_reads += 1;
                    sleep(READ_RETRY_BACKOFF).await;
                }
            }
        }
        if !loader.is_current() {
            break;
        }
    }
    if loader.is_current() {
        loader.finish(skipped);
    }
    loader.runtime.loads.finish().await;
}

/// Combines the loads that finish close together into one log message, because a broker loads dozens of partitions
/// when it starts.
#[derive(Default)]
pub(super) struct LoadSummary {
    in_flight: Cell<usize>,
    /// The partitions and groups that were loaded since the last message.
    loaded: Cell<(usize, usize)>,
}

impl LoadSummary {
    fn start(&self) {
        self.in_flight.set(self.in_flight.get() + 1);
    }

    fn record(&self, groups: usize) {
        let (partitions, earlier_groups) = self.loaded.get();
        self.loaded.set((partitions + 1, earlier_groups + groups));
    }

    /// Ends a load. The last one to end logs the summary.
    async fn finish(&self) {
        sleep(SUMMARY_DELAY).await;
        self.in_flight.set(self.in_flight.get() - 1);
        if self.in_flight.get() == 0
            && let (partitions @ 1.., groups) = self.loaded.take()
        {
            info!(partitions, groups, "loaded group coordinators");
        }
    }
}

struct Loader {
    runtime: Rc<CoordinatorRuntime>,
    partition: Rc<Partition>,
    epoch: LeaderEpoch,
}

impl Loader {
    fn is_current(&self) -> bool {
        self.runtime.is_leader_in(self.partition.key(), self.epoch)
    }

    /// Replays the next batches. Returns the offset to continue from and the offsets skipped so far.
    async fn replay_next(
        &self,
        range: Range<Offset>,
        skipped: SkippedOffsets,
        failed_reads: u32,
    ) -> Result<(Offset, SkippedOffsets), LogError> {
        let from = range.start;
        match self.partition.log().read(from, range.end, REPLAY_BYTES, AtLeastOne::Yes).await {
            Ok(read) if is_valid(&read) => {
                read.bytes.iter().flat_map(|piece| headers(piece)).for_each(|batch| self.replay(batch.bytes));
                Ok((read.next, skipped))
            }
            Err(LogError::OutOfRange { start, .. }) if start > from => Ok((start, skipped)),
            Ok(_) | Err(LogError::Corrupt { .. }) => self.salvage(from, skipped).await,
            Err(LogError::Unreadable { .. }) if failed_reads >= MAX_FAILED_READS => self.salvage(from, skipped).await,
            Err(error) => Err(error),
        }
    }

    /// Replays the valid batches of a corrupt segment.
    async fn salvage(&self, from: Offset, mut skipped: SkippedOffsets) -> Result<(Offset, SkippedOffsets), LogError> {
        let mut reached = from;
        let replay = |batch: StoredBatch<'_>| {
            skipped.add(reached..batch.header.base_offset);
            reached = batch.header.next_offset();
            self.replay(batch.bytes);
        };
        let next = self.partition.log().salvage_batches(from, replay).await?;
        skipped.add(reached..next);
        Ok((next, skipped))
    }

    /// Replays one batch, unless the leader epoch has changed. The new epoch's coordinator may already be serving
    /// requests.
    fn replay(&self, batch: &[u8]) {
        let index = self.partition.key().partition;
        let mut coordinators = self.runtime.coordinators.borrow_mut();
        let Some(coordinator) = coordinators.get_mut(index).filter(|_| self.is_current()) else { return };
        let read = for_each_record(batch, DECOMPRESSED_BYTES_MAX, |placed| {
            let Some(key) = placed.record.key else { return };
            let value = placed.record.value.map(Bytes::copy_from_slice);
            if let Err(error) = coordinator.replay(&Bytes::copy_from_slice(key), value.as_ref()) {
                warn!(
                    partition = %index, offset = %placed.offset, %error,
                    "skipping an invalid record in the offsets topic"
                );
            }
        });
        if let Err(error) = read {
            warn!(partition = %index, %error, "skipping an invalid batch in the offsets topic");
        }
    }

    fn finish(&self, skipped: SkippedOffsets) {
        skipped.log(&self.partition);
        let (runtime, index) = (&self.runtime, self.partition.key().partition);
        if let Some(coordinator) = runtime.coordinators.borrow_mut().get_mut(index) {
            coordinator.finish_loading(clock());
            debug!(partition = %index, groups = coordinator.len(), "loaded group coordinator");
            runtime.loads.record(coordinator.len());
        }
        runtime.deadline_changed.notify();
    }
}

/// Returns whether all batches pass their CRC check, so that a corrupt commit is never replayed.
fn is_valid(read: &LogRead) -> bool {
    !read.is_empty() && read.bytes.iter().all(|piece| scan(piece).finish() == ScanEnd::Complete)
}

/// The offsets that could not be replayed.
#[derive(Clone, Copy, Default)]
struct SkippedOffsets {
    /// The first skipped offset and the offset after the last one.
    bounds: Option<(Offset, Offset)>,
    count: i64,
}

impl SkippedOffsets {
    fn add(&mut self, gap: Range<Offset>) {
        if let Some(count) = gap.end.since(gap.start).filter(|count| *count > OffsetDelta::ZERO) {
            self.bounds = Some((self.bounds.map_or(gap.start, |(first, _)| first), gap.end));
            self.count += count.get();
        }
    }

    /// Logs one error for all skipped offsets, if there are any.
    fn log(self, partition: &Partition) {
        let Some((first, next)) = self.bounds else { return };
        error!(
            topic = OFFSETS_TOPIC,
            partition = %partition.key().partition,
            records = self.count,
            from = %first,
            below = %next,
            dir = %partition.log().dir().display(),
            "skipped corrupt records in the offsets topic; the affected groups resume from their earlier commits. If \
             another replica is in sync, stop this broker, delete the partition's directory and restart the broker"
        );
    }
}
