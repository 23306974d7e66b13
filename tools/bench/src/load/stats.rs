//! Counts records, bytes, latencies and errors.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use sakia_protocol::api::error::ErrorCode;

/// The number of significant decimal digits of a latency.
const LATENCY_DIGITS: u8 = 3;
/// The maximum number of distinct latencies that the records of one batch get.
const LATENCIES_PER_BATCH: u64 = 16;

/// The records that were produced or consumed in some period.
#[derive(Clone, Debug)]
pub struct StreamStats {
    pub records: u64,
    /// The size of the keys and values before compression.
    pub bytes: u64,
    /// The latencies in microseconds, with one sample per record.
    pub latency_us: Histogram<u64>,
}

impl Default for StreamStats {
    fn default() -> Self {
        Self { records: 0, bytes: 0, latency_us: Histogram::new(LATENCY_DIGITS).expect("the precision is valid") }
    }
}

impl StreamStats {
    /// Adds the records of another period or thread.
    pub fn add(&mut self, other: &Self) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.add_latencies(other);
    }

    /// Adds only the latencies of other records, which leaves the throughput as it is.
    pub(crate) fn add_latencies(&mut self, other: &Self) {
        self.latency_us.add(&other.latency_us).expect("the histogram grows as needed");
    }

    /// Counts a batch. `latency` is that of its records, if it is known.
    pub(super) fn record(&mut self, records: u32, bytes: u64, latency: Option<BatchLatency>) {
        self.records += u64::from(records);
        self.bytes += bytes;
        if let Some(latency) = latency {
            self.record_latency(records.into(), latency);
        }
    }

    /// Adds the latencies of `records` records, without counting them as completed.
    pub(super) fn record_latency(&mut self, records: u64, latency: BatchLatency) {
        if records == 0 {
            return;
        }
        let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let first = micros(latency.first);
        let last = micros(latency.last);
        let spread = first.saturating_sub(last);
        // The records were due at even intervals. Each group of neighbors gets the latency of its middle.
        let groups = if spread == 0 { 1 } else { records.min(LATENCIES_PER_BATCH) };
        for group in 0..groups {
            let start = records * group / groups;
            let end = records * (group + 1) / groups;
            let earlier = u128::from(spread) * u128::from(start + end - 1) / u128::from((2 * (records - 1)).max(1));
            let value = first - u64::try_from(earlier).expect("it is at most the spread");
            self.latency_us.record_n(value, end - start).expect("the histogram grows as needed");
        }
    }
}

/// The latencies of the first and the last record of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BatchLatency {
    pub first: Duration,
    pub last: Duration,
}

impl BatchLatency {
    /// Measures from the intended send times of the first and the last record until `now`.
    pub(super) fn until(now: Duration, first_due: Duration, last_due: Duration) -> Self {
        Self { first: now.saturating_sub(first_due), last: now.saturating_sub(last_due) }
    }
}

/// What one thread has counted since the last sample.
#[derive(Default)]
pub(super) struct ThreadStats {
    pub produced: StreamStats,
    pub consumed: StreamStats,
    pub errors: BTreeMap<ErrorCode, u64>,
    /// Whether a producer's drain has ended with unacknowledged batches.
    pub has_timed_out: bool,
}

impl ThreadStats {
    pub(super) fn count_error(&mut self, code: ErrorCode) {
        *self.errors.entry(code).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(records: u32, first_us: u64, last_us: u64) -> Histogram<u64> {
        let mut stats = StreamStats::default();
        let latency = BatchLatency { first: Duration::from_micros(first_us), last: Duration::from_micros(last_us) };
        stats.record(records, 0, Some(latency));
        stats.latency_us
    }

    #[test]
    fn small_batch_has_exact_latencies() {
        let latencies: Vec<_> = record(4, 400, 100).iter_recorded().map(|step| step.value_iterated_to()).collect();
        assert_eq!(latencies, [100, 200, 300, 400]);
        assert_eq!(record(1, 70, 70).max(), 70);
    }

    #[test]
    fn large_batch_has_one_sample_per_record_and_the_right_mean() {
        let latencies = record(1001, 2000, 1000);
        assert_eq!(latencies.len(), 1001);
        assert!((latencies.mean() - 1500.0).abs() < 2.0, "{}", latencies.mean());
        assert!(latencies.max() > 1960 && latencies.min() < 1040);
    }
}
