//! The rates at which clients write and read one replica. The limit on the number of metric series does not apply to
//! them.

use std::cell::Cell;
use std::time::Duration;

#[derive(Default)]
pub(crate) struct ThroughputMeter {
    pub(super) produced_bytes: Cell<u64>,
    pub(super) consumed_bytes: Cell<u64>,
    pub(super) produced_records: Cell<u64>,
    /// The counts at the end of the last period, in the order of [`Self::rates`].
    counts: Cell<[u64; 3]>,
    /// `None` until the first period has ended.
    rates: Cell<Option<[f64; 3]>>,
}

impl ThroughputMeter {
    pub(crate) fn end_period(&self, length: Duration) {
        let counts = [&self.produced_bytes, &self.consumed_bytes, &self.produced_records].map(Cell::get);
        let earlier = self.counts.replace(counts);
        let rate = |at: usize| counts[at].wrapping_sub(earlier[at]) as f64 / length.as_secs_f64();
        self.rates.set(Some(std::array::from_fn(rate)));
    }

    /// Returns the produced bytes, the consumed bytes and the produced records per second in the last period.
    pub(crate) fn rates(&self) -> [f64; 3] {
        self.rates.get().unwrap_or_default()
    }

    /// Returns the produced records per second in the last period, if one has ended.
    pub(crate) fn produced_records_rate(&self) -> Option<f64> {
        self.rates.get().map(|[.., records]| records)
    }
}
