//! Finds the age of the first record at or after an offset, which is a consumer's lag in time.
//!
//! It never reads from a bucket. A busy partition has a time index that is dense enough, and tiered records are dated
//! by their segment's metadata. Otherwise one batch is read from the local log, and its timestamp is cached.

use std::cell::RefCell;
use std::time::Duration;

use sakia_io::{Instant, now, timeout, wall_clock_ms};
use sakia_protocol::ids::Offset;
use sakia_protocol::messages::describe_lag::OffsetLag;

use super::Partition;

/// The time index is used if its error is at most [`INDEX_ERROR_MS`], or the age divided by [`INDEX_ERROR_DIVISOR`].
const INDEX_ERROR_MS: i64 = 1_000;
const INDEX_ERROR_DIVISOR: i64 = 20;

/// This many offsets at the end of the local log are read rather than dated by the time index. They may all be
/// transaction markers, which some consumers never commit, and whose age would rise forever.
const TRAILING_MARKERS_MAX: i64 = 8;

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
    let lag_ms = age_ms(partition, from, high_watermark, reads_until).await;
    OffsetLag { high_watermark: high_watermark.get(), log_start_offset: log_start.get(), lag_ms: lag_ms.unwrap_or(-1) }
}

/// Returns the age of the first record in `from..below`, zero if there is none, or `None` if it is unknown.
async fn age_ms(partition: &Partition, from: Offset, below: Offset, reads_until: Instant) -> Option<i64> {
    if from >= below {
        return Some(0);
    }
    let log = partition.log();
    let age_of = |timestamp_ms: i64| (timestamp_ms >= 0).then(|| wall_clock_ms().saturating_sub(timestamp_ms).max(0));
    let offsets = below.get() - from.get();
    if from < log.local_log_start_offset() {
        if offsets <= UNDATED_OFFSETS_MAX {
            return None;
        }
        return age_of(partition.remote_log().estimate_timestamp(from)?);
    }
    if offsets > TRAILING_MARKERS_MAX
        && let Some((before_ms, after_ms)) = log.timestamps_around(from)
        && let Some(age_ms) = age_of(after_ms)
        && after_ms - before_ms <= INDEX_ERROR_MS.max(age_ms / INDEX_ERROR_DIVISOR)
    {
        return Some(age_ms);
    }
    let cached = partition.leader()?.timestamps.get(from, below);
    let timestamp_ms = match cached {
        Some(cached) => cached.timestamp_ms,
        None if now() >= reads_until => return None,
        None => {
            let generation = partition.generation();
            let timestamp_ms = timeout(READ_TIMEOUT, log.timestamp_at(from, below)).await.ok()?.ok()?;
            if partition.generation() == generation {
                partition.leader()?.timestamps.insert(CachedTimestamp { from, below, timestamp_ms });
            }
            timestamp_ms
        }
    };
    timestamp_ms.map_or(Some(0), age_of)
}
