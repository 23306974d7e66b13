//! Finds the age of the first record at or after an offset, which is a consumer's lag in time.
//!
//! It never reads from a bucket, so tiered records are dated by their segment's metadata. Any other record is read from
//! the local log, and its timestamp is cached. Batch headers and the time index have only the largest timestamps, which
//! can be hours later than that of the record, so they give a lower bound of the age if no read is possible.

use std::cell::RefCell;
use std::time::Duration;

use sakia_io::{Instant, now, timeout, wall_clock_ms};
use sakia_protocol::ids::Offset;
use sakia_protocol::messages::describe_lag::OffsetLag;

use super::Partition;
use super::remote_reader::TimestampEstimate;

/// This many offsets at the end of a log get no age if they cannot be read. A transaction leaves one marker there.
pub(crate) const UNDATED_OFFSETS_MAX: i64 = 1;

/// How long a read may take before the age counts as unknown. A slow disk must not hold up the lag in records.
const READ_TIMEOUT: Duration = Duration::from_millis(300);

/// The number of timestamps that a leader caches. The least recently used one is dropped.
const CACHED_TIMESTAMPS_MAX: usize = 8;

/// The results of recent reads, so that a group that has stopped does not cause one for each sample of its lag.
#[derive(Default)]
pub(super) struct TimestampCache(RefCell<Vec<CachedTimestamp>>);

#[derive(Clone, Copy)]
struct CachedTimestamp {
    from: Offset,
    below: Offset,
    /// `None` if the range has only transaction markers and empty batches.
    timestamp_ms: Option<i64>,
}

impl TimestampCache {
    fn get(&self, from: Offset, below: Offset) -> Option<CachedTimestamp> {
        let is_match = |it: &CachedTimestamp| it.from == from && (it.timestamp_ms.is_some() || it.below == below);
        let mut entries = self.0.borrow_mut();
        let position = entries.iter().position(is_match)?;
        entries[position..].rotate_left(1);
        entries.last().copied()
    }

    fn insert(&self, entry: CachedTimestamp) {
        let mut entries = self.0.borrow_mut();
        if entries.len() == CACHED_TIMESTAMPS_MAX {
            entries.remove(0);
        }
        entries.push(entry);
    }
}

/// Describes the lag of a consumer at `offset` in a leader. No read of the log begins after `reads_until`.
pub(crate) async fn describe_lag(partition: &Partition, offset: i64, reads_until: Instant) -> OffsetLag {
    let high_watermark = partition.high_watermark();
    let log_start = partition.log().log_start_offset();
    let from = Offset::from_wire(offset).map_or(log_start, |offset| offset.max(log_start));
    let age_of = |timestamp_ms: i64| (timestamp_ms >= 0).then(|| wall_clock_ms().saturating_sub(timestamp_ms).max(0));
    let offsets = high_watermark.get() - from.get();
    let mut is_lag_ms_lower_bound = false;
    let log = partition.log();
    let is_local = from >= log.local_log_start_offset();
    let lag_ms = if offsets <= 0 {
        Some(0)
    } else if is_local && let Some(read) = read_timestamp(partition, from, high_watermark, reads_until).await {
        read.timestamp_ms.map_or(Some(0), age_of)
    } else if offsets <= UNDATED_OFFSETS_MAX {
        None
    } else {
        // The log may have changed during the read.
        let estimate = if from >= log.local_log_start_offset() {
            log.timestamp_bound(from).map(|timestamp_ms| TimestampEstimate { timestamp_ms, is_upper_bound: true })
        } else {
            partition.remote_log().estimate_timestamp(from)
        };
        is_lag_ms_lower_bound = estimate.as_ref().is_some_and(|estimate| estimate.is_upper_bound);
        estimate.and_then(|estimate| age_of(estimate.timestamp_ms))
    };
    OffsetLag {
        high_watermark: high_watermark.get(),
        log_start_offset: log_start.get(),
        lag_ms: lag_ms.unwrap_or(-1),
        is_lag_ms_lower_bound,
        records_in_rate: partition.replica().throughput.produced_records_rate().unwrap_or(-1.0),
    }
}

/// Looks up the first record in `from..below` of the local log. Returns `None` if that fails, or there is no time left.
async fn read_timestamp(
    partition: &Partition,
    from: Offset,
    below: Offset,
    reads_until: Instant,
) -> Option<CachedTimestamp> {
    let cached = partition.leader()?.timestamps.get(from, below);
    if cached.is_some() || now() >= reads_until {
        return cached;
    }
    let generation = partition.generation();
    let timestamp_ms = timeout(READ_TIMEOUT, partition.log().timestamp_at(from, below)).await.ok()?.ok()?;
    let read = CachedTimestamp { from, below, timestamp_ms };
    if partition.generation() == generation {
        partition.leader()?.timestamps.insert(read);
    }
    Some(read)
}
