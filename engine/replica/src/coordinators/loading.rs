//! Loads a coordinator by replaying its partition.
//!
//! Corruption loses only the records in the corrupt batches. Kafka's classic group coordinator skips everything after
//! them, and its new coordinator rejects all groups of the partition until leadership moves.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_coordinator::StateMachine;
use sakia_io::{blocking, maybe_yield, now, sleep};
use sakia_log::{AtLeastOne, LogError, LogRead};
use sakia_protocol::batch::{DECOMPRESSED_BYTES_MAX, ScanEnd, StoredBatch, for_each_record, headers, scan};
use sakia_protocol::ids::{Offset, OffsetDelta, PartitionIndex};
use sakia_protocol::transaction::TxnMarker;
use tracing::{error, info, warn};

use super::runtime::{CoordinatorHost, CoordinatorId, CoordinatorRuntime};
use super::step::OperationCost;
use crate::partition::{Partition, read_error_code};

/// The maximum bytes per read.
const REPLAY_BYTES: usize = 1 << 20;

/// The size of a read above which its records are checked and replayed on the blocking pool.
const INLINE_REPLAY_BYTES_MAX: usize = 64 << 10;

/// Delay before a failed read is retried.
const READ_RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Consecutive failed reads after which the unreadable range is skipped. Until then the failure is assumed to be
/// transient.
const MAX_FAILED_READS: u32 = 30;

/// How long a finished load waits for further loads before the summary is logged.
const SUMMARY_DELAY: Duration = Duration::from_secs(1);

/// The interval at which a load checks whether the appends that it waits for have finished.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Replays the partition into an empty coordinator, which then starts serving requests. Stops if the coordinator is
/// superseded.
pub(super) async fn load<H: CoordinatorHost>(
    runtime: Rc<CoordinatorRuntime<H>>,
    partition: Rc<Partition>,
    id: CoordinatorId,
    coordinator: H::Machine,
) {
    runtime.loads.start();
    // The appends of the previous coordinator that wait for space must not enter the log after the replay.
    while runtime.is_current(id) && runtime.replicas.has_blocked_batches(&partition.key()) {
        sleep(POLL_INTERVAL).await;
    }
    let started = now();
    let end = partition.log().log_end_offset();
    let replayer = Replayer { coordinator, topic: H::TOPIC, partition: partition.key().partition, records: 0 };
    let mut loader = Loader { partition: &partition, replayer: Some(replayer), skipped: SkippedOffsets::default() };
    loader.replay_below(end, || runtime.is_current(id)).await;
    let elapsed = now() - started;
    while H::LOAD_WAITS_FOR_COMMIT && runtime.is_current(id) && partition.high_watermark() < end {
        sleep(POLL_INTERVAL).await;
    }
    let Replayer { coordinator, records, .. } = loader.take_replayer();
    if runtime.is_current(id) {
        loader.skipped.log(&partition);
        runtime.loads.record(records, elapsed);
        let cost = if records == 0 { OperationCost::Constant } else { OperationCost::Unbounded };
        runtime.finish_loading(id, coordinator, cost);
    } else {
        blocking(move || drop(coordinator)).await;
    }
    runtime.loads.finish(H::TOPIC).await;
}

/// Combines the loads that finish close together into one log message, because a broker loads dozens of partitions
/// when it starts.
#[derive(Default)]
pub(super) struct LoadSummary {
    in_flight: Cell<usize>,
    /// The partitions and records that were loaded since the last message, and the time of the slowest replay.
    loaded: Cell<(usize, u64, Duration)>,
}

impl LoadSummary {
    fn start(&self) {
        self.in_flight.set(self.in_flight.get() + 1);
    }

    fn record(&self, records: u64, elapsed: Duration) {
        let (partitions, earlier_records, slowest) = self.loaded.get();
        self.loaded.set((partitions + 1, earlier_records + records, slowest.max(elapsed)));
    }

    /// Ends a load. The last one to end logs the summary.
    async fn finish(&self, topic: &str) {
        sleep(SUMMARY_DELAY).await;
        self.in_flight.set(self.in_flight.get() - 1);
        if self.in_flight.get() == 0
            && let (partitions @ 1.., records, slowest) = self.loaded.take()
        {
            info!(topic, partitions, records, ?slowest, "loaded coordinators");
        }
    }
}

struct Loader<'a, M> {
    partition: &'a Partition,
    /// `None` while it replays a read.
    replayer: Option<Replayer<M>>,
    skipped: SkippedOffsets,
}

impl<M: StateMachine> Loader<'_, M> {
    fn take_replayer(&mut self) -> Replayer<M> {
        self.replayer.take().expect("each replay returns the replayer")
    }

    /// Replays the log up to `end`, for as long as `is_current` holds.
    async fn replay_below(&mut self, end: Offset, is_current: impl Fn() -> bool) {
        let log = self.partition.log();
        let mut from = log.log_start_offset();
        let mut failed_reads = 0;
        while from < end && is_current() {
            let below = log.written_offset().min(end);
            if from >= below {
                // The last records that this replica appended as a follower are still being written.
                sleep(Duration::from_millis(1)).await;
                continue;
            }
            match self.replay_next(from..below, failed_reads).await {
                Ok(reached) => {
                    from = reached;
                    failed_reads = 0;
                    maybe_yield().await;
                }
                Err(error) => {
                    let topic = self.partition.topic();
                    let partition = self.partition.key().partition;
                    let code = read_error_code(&error).name();
                    warn!(topic, %partition, code, %error, "failed to read the coordinator's log; retrying");
                    failed_reads += 1;
                    sleep(READ_RETRY_BACKOFF).await;
                }
            }
        }
    }

    /// Replays the next batches. Returns the offset to continue from.
    async fn replay_next(&mut self, range: Range<Offset>, failed_reads: u32) -> Result<Offset, LogError> {
        let from = range.start;
        match self.partition.log().read(from, range.end, REPLAY_BYTES, AtLeastOne::Yes).await {
            Ok(read) => {
                let next = read.next;
                if self.replay_if_valid(read).await { Ok(next) } else { self.salvage(from).await }
            }
            Err(LogError::OutOfRange { start, .. }) if start > from => Ok(start),
            Err(LogError::Corrupt { .. }) => self.salvage(from).await,
            Err(LogError::Unreadable { .. }) if failed_reads >= MAX_FAILED_READS => self.salvage(from).await,
            Err(error) => Err(error),
        }
    }

    async fn replay_if_valid(&mut self, read: LogRead) -> bool {
        let is_large = read.len() > INLINE_REPLAY_BYTES_MAX;
        let mut replayer = self.take_replayer();
        let replay = move || {
            let is_valid = is_valid(&read);
            if is_valid {
                read.bytes.iter().flat_map(|piece| headers(piece)).for_each(|batch| replayer.replay(&batch));
            }
            (replayer, is_valid)
        };
        let (replayer, is_valid) = if is_large { blocking(replay).await } else { replay() };
        self.replayer = Some(replayer);
        is_valid
    }

    /// Replays the valid batches of a corrupt segment.
    async fn salvage(&mut self, from: Offset) -> Result<Offset, LogError> {
        let partition = self.partition;
        let replayer = self.replayer.as_mut().expect("each replay returns the replayer");
        let mut reached = from;
        let replay = |batch: StoredBatch<'_>| {
            self.skipped.add(reached..batch.header.base_offset);
            reached = batch.header.next_offset();
            replayer.replay(&batch);
        };
        let next = partition.log().salvage_batches(from, replay).await?;
        self.skipped.add(reached..next);
        Ok(next)
    }
}

/// The part of a load that can move to the blocking pool.
struct Replayer<M> {
    coordinator: M,
    topic: &'static str,
    partition: PartitionIndex,
    /// The number of records replayed so far.
    records: u64,
}

impl<M: StateMachine> Replayer<M> {
    fn replay(&mut self, batch: &StoredBatch<'_>) {
        if batch.header.attributes.is_control() {
            if let Some(marker) = TxnMarker::from_batch(batch.bytes) {
                self.coordinator.replay_marker(marker);
            }
            return;
        }
        let Self { topic, partition, .. } = *self;
        let producer = if batch.header.attributes.is_transactional() { batch.header.producer } else { None };
        let read = for_each_record(batch.bytes, DECOMPRESSED_BYTES_MAX, |placed| {
            let Some(key) = placed.record.key.map(Bytes::copy_from_slice) else { return };
            let value = placed.record.value.map(Bytes::copy_from_slice);
            self.records += 1;
            if let Err(error) = self.coordinator.replay(&key, value.as_ref(), producer.map(|producer| producer.id)) {
                warn!(topic, %partition, offset = %placed.offset, %error, "skipping an invalid coordinator record");
            }
        });
        if let Err(error) = read {
            warn!(topic, %partition, %error, "skipping an invalid batch of coordinator records");
        }
    }
}

/// Returns whether all batches pass their CRC check, so that a corrupt record is never replayed.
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
            topic = partition.topic(),
            partition = %partition.key().partition,
            records = self.count,
            from = %first,
            below = %next,
            dir = %partition.log().dir().display(),
            "skipped corrupt coordinator records; the affected groups or transactions resume from their earlier \
             state. If another replica is in sync, stop this broker, delete the partition's directory and \
             restart the broker"
        );
    }
}
