//! One series: the cell that is counted in, and the handle that counts.
//!
//! Invariant: a counter never falls; a histogram is never reset, neither by a scrape nor by anything else.
//! Invariant: each cell begins a cache line of its own, so that two shards that count different things do not wait for
//! each other.

use std::fmt::{self, Write};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use aligned::{A64, Aligned};

use crate::recent::Recent;

/// What one recorded unit is worth in the scrape. Everything is recorded in whole numbers; Prometheus wants base units.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Unit {
    /// Recorded as shown: requests, bytes, offsets.
    #[default]
    One,
    /// A thousandth: milliseconds recorded, seconds shown.
    Thousandth,
    /// A millionth: microseconds recorded, seconds shown.
    Millionth,
    /// A thousand-millionth: nanoseconds recorded, seconds shown; also nano-dollars.
    Billionth,
}

impl Unit {
    /// Writes `value` in the shown unit, exactly.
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
        let digits = usize::try_from(digits).expect("at most nine digits");
        let fraction = format!("{rest:0digits$}");
        write!(out, ".{}", fraction.trim_end_matches('0'))
    }
}

/// Upper bounds of buckets for latencies in microseconds: 50 µs to 60 s.
pub const LATENCY_MICROS: &[u64] = &[
    50, 100, 250, 500, 1_000, 2_000, 3_000, 5_000, 7_500, 10_000, 15_000, 20_000, 30_000, 50_000, 100_000, 250_000,
    500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// The same for requests to an object store, where a millisecond more or less is told apart: 500 µs to 60 s.
pub const STORE_MICROS: &[u64] = &[
    500, 1_000, 2_000, 3_000, 4_000, 5_000, 6_000, 7_000, 8_000, 9_000, 10_000, 12_000, 15_000, 20_000, 30_000, 50_000,
    100_000, 250_000, 500_000, 1_000_000, 2_500_000, 10_000_000, 60_000_000,
];

/// A number that only grows. Clones count in the same series.
#[derive(Clone, Debug)]
pub struct Counter(pub(crate) Arc<Aligned<A64, AtomicU64>>);

impl Counter {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Aligned(AtomicU64::new(0))))
    }

    /// Counts one.
    pub fn increment(&self) {
        self.add(1);
    }

    /// Counts `amount`.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// What was counted so far.
    #[must_use]
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A number that rises and falls. Clones show the same series.
#[derive(Clone, Debug)]
pub struct Gauge(pub(crate) Arc<Aligned<A64, AtomicI64>>);

impl Gauge {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Aligned(AtomicI64::new(0))))
    }

    /// Shows `value` from now on.
    pub fn set(&self, value: i64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Raises by `amount`; a negative amount lowers.
    pub fn add(&self, amount: i64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// What it shows.
    #[must_use]
    pub fn value(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Equal parts of a bucket that are counted apart: quantiles need more than a scrape shows. At a usual bucket's width a part is a few
/// percent of its values.
pub(crate) const PARTS: usize = 8;
const PARTS_U64: u64 = 8;

/// Counts in buckets of fixed bounds, with their sum. Clones record in the same series.
#[derive(Clone, Debug)]
pub struct Histogram(pub(crate) Arc<Cell>);

pub(crate) type Cell = Aligned<A64, Buckets>;

#[derive(Debug)]
pub(crate) struct Buckets {
    /// Upper bounds (inclusive, as Prometheus' `le`), growing.
    bounds: &'static [u64],
    /// [`PARTS`] of each bucket, then what lies above the highest bound.
    counts: Box<[AtomicU64]>,
    sum: AtomicU64,
    /// Of a precise series.
    recent: Option<Box<Mutex<Recent>>>,
}

/// What a histogram held at one moment.
pub(crate) struct Snapshot {
    /// Observations at or below the end of each part of each bucket, then all of them.
    pub(crate) cumulative: Vec<u64>,
    pub(crate) sum: u64,
}

impl Snapshot {
    /// Observations at or below each bound, then all of them.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = u64> {
        self.cumulative.iter().skip(PARTS - 1).step_by(PARTS).chain(self.cumulative.last()).copied()
    }
}

/// Where a part of a bucket ends; the last observation in it may have this value.
pub(crate) fn end_of(bounds: &[u64], part: usize) -> u64 {
    let from = lower_bound(bounds, part / PARTS);
    let parts = u64::try_from(part % PARTS + 1).expect("a few");
    from + (bounds[part / PARTS] - from) * parts / PARTS_U64
}

fn lower_bound(bounds: &[u64], bucket: usize) -> u64 {
    bucket.checked_sub(1).map_or(0, |before| bounds[before])
}

impl Histogram {
    pub(crate) fn new(bounds: &'static [u64], recent: Option<Recent>) -> Self {
        let recent = recent.map(|recent| Box::new(Mutex::new(recent)));
        let counts = (0..=bounds.len() * PARTS).map(|_| AtomicU64::new(0)).collect();
        Self(Arc::new(Aligned(Buckets { bounds, counts, sum: AtomicU64::new(0), recent })))
    }

    /// Records one observation.
    pub fn record(&self, value: u64) {
        let bounds = self.0.bounds;
        let bucket = bounds.partition_point(|&bound| bound < value);
        let part = bounds.get(bucket).map_or(0, |bound| {
            let from = lower_bound(bounds, bucket);
            let part = ((value - from) * PARTS_U64).div_ceil(bound - from).saturating_sub(1);
            usize::try_from(part).expect("a few")
        });
        self.0.counts[bucket * PARTS + part].fetch_add(1, Ordering::Relaxed);
        self.0.sum.fetch_add(value, Ordering::Relaxed);
        if let Some((mut recent, highest)) = self.recent().zip(bounds.last()) {
            recent.record(value.min(*highest));
        }
    }

    /// Records how long something took, in a histogram of microseconds.
    pub fn record_time(&self, took: Duration) {
        self.record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    /// Number of observations so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Sum of the observations so far.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.0.sum.load(Ordering::Relaxed)
    }

    pub(crate) fn recent(&self) -> Option<MutexGuard<'_, Recent>> {
        Some(self.0.recent.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let mut below = 0;
        let cumulative = self.0.counts.iter().map(|count| {
            below += count.load(Ordering::Relaxed);
            below
        });
        Snapshot { cumulative: cumulative.collect(), sum: self.sum() }
    }

    /// Adds everything that `other` holds. Both have the bounds of their family.
    pub(crate) fn absorb(&self, other: &Self) {
        assert_eq!(self.0.bounds, other.0.bounds, "series of one family have the same bounds");
        for (mine, theirs) in self.0.counts.iter().zip(&other.0.counts) {
            let count = theirs.load(Ordering::Relaxed);
            // Most of them are empty.
            if count > 0 {
                mine.fetch_add(count, Ordering::Relaxed);
            }
        }
        self.0.sum.fetch_add(other.sum(), Ordering::Relaxed);
        if let Some((mut mine, theirs)) = self.recent().zip(other.recent()) {
            mine.absorb(&theirs);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(unit: Unit, value: i128) -> String {
        let mut out = String::new();
        unit.write(&mut out, value).expect("a string takes everything");
        out
    }

    #[test]
    fn units_are_written_exactly() {
        assert_eq!(shown(Unit::One, -3), "-3");
        assert_eq!(shown(Unit::Millionth, 2_500_000), "2.5");
        assert_eq!(shown(Unit::Millionth, 50), "0.00005");
        assert_eq!(shown(Unit::Thousandth, 3_000), "3");
        assert_eq!(shown(Unit::Billionth, -1), "-0.000000001");
    }

    #[test]
    fn an_observation_on_a_bound_is_below_it() {
        let histogram = Histogram::new(&[10, 20], None);
        for value in [10, 11, 20, 21] {
            histogram.record(value);
        }
        assert_eq!(histogram.snapshot().buckets().collect::<Vec<_>>(), [1, 3, 4]);
        assert_eq!((histogram.count(), histogram.sum()), (4, 62));
    }

    #[test]
    fn every_value_lies_in_the_part_that_ends_next() {
        const BOUNDS: &[u64] = &[1, 3, 100, 1_000];
        for value in 0..=1_000 {
            let histogram = Histogram::new(BOUNDS, None);
            histogram.record(value);
            let part = histogram.snapshot().cumulative.iter().position(|count| *count == 1).unwrap();
            assert!(value <= end_of(BOUNDS, part), "{value}");
            assert!(part == 0 || value > end_of(BOUNDS, part - 1), "{value}");
        }
    }
}
