//! Counters, gauges and histograms: the atomic state of one series and the handles that update it.
//!
//! A counter never decreases and a histogram is never reset. The state of each series is aligned to a cache line, so
//! that shards that update different series do not suffer from false sharing.

use std::fmt::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use aligned::{A64, Aligned};
use usize_cast::{FromUsize, IntoUsize};

use crate::local::{Cells, Summand};
use crate::window::SlidingWindow;

/// The scale of recorded values relative to the exported unit. Values are recorded as integers, while Prometheus
/// expects base units such as seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Unit {
    /// Values are exported as recorded, for example requests, bytes or offsets.
    #[default]
    One,
    /// Values are divided by 10^3, for example to export milliseconds as seconds.
    Thousandth,
    /// Values are divided by 10^6, for example to export microseconds as seconds.
    Millionth,
    /// Values are divided by 10^9, for example to export nanoseconds as seconds or nanodollars as dollars.
    Billionth,
}

impl Unit {
    /// Writes `value` in the exported unit as an exact decimal number.
    pub(crate) fn write(self, out: &mut String, value: i128) -> fmt::Result {
        let digits = match self {
            Self::One => return write!(out, "{value}"),
            Self::Thousandth => 3,
            Self::Millionth => 6,
            Self::Billionth => 9,
        };
        let parts = 10_u128.pow(digits);
        let size = value.unsigned_abs();
        let sign = if value < 0 { "-" } else { "" };
        write!(out, "{sign}{}", size / parts)?;
        let rest = size % parts;
        if rest == 0 {
            return Ok(());
        }
        let digits = digits.into_usize();
        let fraction = format!("{rest:0digits$}");
        write!(out, ".{}", fraction.trim_end_matches('0'))
    }
}

/// Histogram bucket bounds for latencies in microseconds, from 50 µs to 60 s.
pub const LATENCY_MICROS: &[u64] = &[
    50, 100, 250, 500, 1_000, 2_000, 3_000, 5_000, 7_500, 10_000, 15_000, 20_000, 30_000, 50_000, 100_000, 250_000,
    500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// Histogram bucket bounds for object store latencies in microseconds, from 500 µs to 60 s, with 1 ms resolution up to
/// 10 ms.
pub const STORE_MICROS: &[u64] = &[
    500, 1_000, 2_000, 3_000, 4_000, 5_000, 6_000, 7_000, 8_000, 9_000, 10_000, 12_000, 15_000, 20_000, 30_000, 50_000,
    100_000, 250_000, 500_000, 1_000_000, 2_500_000, 10_000_000, 60_000_000,
];

/// A monotonically increasing counter. Clones update the same series.
#[derive(Clone, Debug)]
pub struct Counter(pub(crate) Arc<Aligned<A64, Cells<AtomicU64>>>);

impl Counter {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Aligned(Cells::default())))
    }

    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, amount: u64) {
        self.0.shared.fetch_add(amount, Ordering::Relaxed);
    }

    pub fn value(&self) -> u64 {
        self.0.sum_into(AtomicU64::new(0)).into_inner()
    }
}

/// A value that can increase and decrease. Clones update the same series.
///
/// It is stored in two's complement, so that wrapping additions work as they do for a counter.
#[derive(Clone, Debug)]
pub struct Gauge(pub(crate) Arc<Aligned<A64, Cells<AtomicU64>>>);

impl Gauge {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Aligned(Cells::default())))
    }

    pub fn set(&self, value: i64) {
        self.0.shared.store(value.cast_unsigned(), Ordering::Relaxed);
    }

    /// Adds `amount`, which may be negative, to the gauge.
    pub fn add(&self, amount: i64) {
        self.0.shared.fetch_add(amount.cast_unsigned(), Ordering::Relaxed);
    }

    pub fn value(&self) -> i64 {
        self.0.sum_into(AtomicU64::new(0)).into_inner().cast_signed()
    }
}

/// The number of equal-width sub-buckets per bucket. Quantile estimates need a finer resolution than the exported
/// buckets. A typical sub-bucket spans a few percent of its values.
pub(crate) const SUB_BUCKETS: usize = 8;
const SUB_BUCKETS_U64: u64 = 8;

/// A histogram with fixed bucket bounds and a running sum. Clones update the same series.
#[derive(Clone, Debug)]
pub struct Histogram(pub(crate) Arc<HistogramState>);

pub(crate) type HistogramState = Aligned<A64, Buckets>;

#[derive(Debug)]
pub(crate) struct Buckets {
    /// The inclusive upper bounds of the buckets (Prometheus `le`), in ascending order.
    pub(crate) bounds: &'static [u64],
    pub(crate) cells: Cells<Counts>,
    /// The sliding window of recent observations. Only precise series have one.
    window: Option<Box<Mutex<SlidingWindow>>>,
}

/// The observations of a histogram, or of one of its local handles.
#[derive(Debug)]
pub(crate) struct Counts {
    /// [`SUB_BUCKETS`] counts per bucket, followed by the count of values above the highest bound.
    sub_buckets: Box<[AtomicU64]>,
    pub(crate) sum: AtomicU64,
}

impl Counts {
    pub(crate) fn new(bounds: &[u64]) -> Self {
        let sub_buckets = (0..=bounds.len() * SUB_BUCKETS).map(|_| AtomicU64::new(0)).collect();
        Self { sub_buckets, sum: AtomicU64::new(0) }
    }

    /// Returns the count of the sub-bucket that contains `value`.
    pub(crate) fn sub_bucket_of(&self, bounds: &[u64], value: u64) -> &AtomicU64 {
        let bucket = bounds.partition_point(|&bound| bound < value);
        let sub_bucket = bounds.get(bucket).map_or(0, |bound| {
            let from = lower_bound(bounds, bucket);
            let sub_bucket = ((value - from) * SUB_BUCKETS_U64).div_ceil(bound - from).saturating_sub(1);
            sub_bucket.into_usize()
        });
        &self.sub_buckets[bucket * SUB_BUCKETS + sub_bucket]
    }
}

impl Summand for Counts {
    fn add_to(&self, total: &Self) {
        self.sub_buckets.iter().zip(&total.sub_buckets).for_each(|(count, total)| count.add_to(total));
        self.sum.add_to(&total.sum);
    }
}

pub(crate) fn to_micros(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
}

/// A point-in-time copy of a histogram.
pub(crate) struct Snapshot {
    /// The cumulative count at the upper bound of each sub-bucket, followed by the total count.
    pub(crate) cumulative: Vec<u64>,
    pub(crate) sum: u64,
}

impl Snapshot {
    /// Iterates over the cumulative count at each bucket bound, followed by the total count.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = u64> {
        self.cumulative.iter().skip(SUB_BUCKETS - 1).step_by(SUB_BUCKETS).chain(self.cumulative.last()).copied()
    }
}

/// Returns the inclusive upper bound of a sub-bucket.
pub(crate) fn sub_bucket_bound(bounds: &[u64], sub_bucket: usize) -> u64 {
    let from = lower_bound(bounds, sub_bucket / SUB_BUCKETS);
    let parts = u64::from_usize(sub_bucket % SUB_BUCKETS + 1);
    from + (bounds[sub_bucket / SUB_BUCKETS] - from) * parts / SUB_BUCKETS_U64
}

fn lower_bound(bounds: &[u64], bucket: usize) -> u64 {
    bucket.checked_sub(1).map_or(0, |before| bounds[before])
}

impl Histogram {
    pub(crate) fn new(bounds: &'static [u64], window: Option<SlidingWindow>) -> Self {
        let window = window.map(|window| Box::new(Mutex::new(window)));
        Self(Arc::new(Aligned(Buckets { bounds, cells: Cells::new(Counts::new(bounds)), window })))
    }

    pub fn record(&self, value: u64) {
        let bounds = self.0.bounds;
        let counts = &self.0.cells.shared;
        counts.sub_bucket_of(bounds, value).fetch_add(1, Ordering::Relaxed);
        counts.sum.fetch_add(value, Ordering::Relaxed);
        if let Some((mut window, highest)) = self.window().zip(bounds.last()) {
            window.record(value.min(*highest));
        }
    }

    /// Records a duration in microseconds.
    pub fn record_time(&self, elapsed: Duration) {
        self.record(to_micros(elapsed));
    }

    /// Returns the total number of observations.
    pub fn count(&self) -> u64 {
        self.totals().sub_buckets.into_iter().map(AtomicU64::into_inner).sum()
    }

    pub fn sum(&self) -> u64 {
        self.totals().sum.into_inner()
    }

    fn totals(&self) -> Counts {
        self.0.cells.sum_into(Counts::new(self.0.bounds))
    }

    pub(crate) fn window(&self) -> Option<MutexGuard<'_, SlidingWindow>> {
        Some(self.0.window.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let totals = self.totals();
        let mut below = 0;
        let cumulative = totals.sub_buckets.iter().map(|count| {
            below += count.load(Ordering::Relaxed);
            below
        });
        Snapshot { cumulative: cumulative.collect(), sum: totals.sum.into_inner() }
    }

    /// Adds all observations of `other`, which must have the same bounds, to this histogram.
    pub(crate) fn merge(&self, other: &Self) {
        assert_eq!(self.0.bounds, other.0.bounds, "histograms must have the same bounds");
        other.totals().add_to(&self.0.cells.shared);
        if let Some((mut mine, theirs)) = self.window().zip(other.window()) {
            mine.merge(&theirs);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn formatted(unit: Unit, value: i128) -> String {
        let mut out = String::new();
        unit.write(&mut out, value).expect("writing to a String cannot fail");
        out
    }

    #[test]
    fn units_are_written_exactly() {
        assert_eq!(formatted(Unit::One, -3), "-3");
        assert_eq!(formatted(Unit::Millionth, 2_500_000), "2.5");
        assert_eq!(formatted(Unit::Millionth, 50), "0.00005");
        assert_eq!(formatted(Unit::Thousandth, 3_000), "3");
        assert_eq!(formatted(Unit::Billionth, -1), "-0.000000001");
    }

    #[test]
    fn bucket_bounds_are_inclusive() {
        let histogram = Histogram::new(&[10, 20], None);
        for value in [10, 11, 20, 21] {
            histogram.record(value);
        }
        assert_eq!(histogram.snapshot().buckets().collect::<Vec<_>>(), [1, 3, 4]);
        assert_eq!((histogram.count(), histogram.sum()), (4, 62));
    }

    #[test]
    fn value_is_recorded_in_correct_sub_bucket() {
        const BOUNDS: &[u64] = &[1, 3, 100, 1_000];
        for value in 0..=1_000 {
            let histogram = Histogram::new(BOUNDS, None);
            histogram.record(value);
            let sub_bucket = histogram.snapshot().cumulative.iter().position(|count| *count == 1).unwrap();
            assert!(value <= sub_bucket_bound(BOUNDS, sub_bucket), "{value}");
            assert!(sub_bucket == 0 || value > sub_bucket_bound(BOUNDS, sub_bucket - 1), "{value}");
        }
    }
}
