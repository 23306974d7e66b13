//! A sliding window of recent observations for series that need precise quantiles, based on HdrHistogram.
//!
//! [`Histogram::record`](crate::Histogram::record) adds to the current of two samples, and a summary merges both. As in
//! Kafka's metrics, the previous sample is discarded when the current one is complete, so quantiles cover between one
//! and two sample periods.
//!
//! The size of a sample grows with its largest value. It is 10 KiB for values of up to one minute in microseconds.

use hdrhistogram::Histogram;

/// The number of ticks for which a sample accepts new observations.
pub(crate) const SAMPLE_TURNS: usize = 5;

/// The number of significant digits. With two, a reported quantile is at most 1% above the true value.
const DIGITS: u8 = 2;

/// The current and the previous sample of one series.
#[derive(Clone, Debug)]
pub(crate) struct Recent {
    newer: Histogram<u32>,
    older: Histogram<u32>,
    turns: usize,
}

fn sample() -> Histogram<u32> {
    Histogram::new(DIGITS).expect("HdrHistogram supports up to five significant digits")
}

impl Recent {
    pub(crate) fn new() -> Self {
        Self { newer: sample(), older: sample(), turns: 0 }
    }

    pub(crate) fn record(&mut self, value: u64) {
        self.newer.record(value).expect("the histogram resizes automatically");
    }

    pub(crate) fn turn(&mut self) {
        self.turns = (self.turns + 1) % SAMPLE_TURNS;
        if self.turns == 0 {
            self.older = std::mem::replace(&mut self.newer, sample());
        }
    }

    /// Adds all observations of `other` to this window.
    pub(crate) fn absorb(&mut self, other: &Self) {
        self.newer.add(&other.newer).expect("the histogram resizes automatically");
        self.older.add(&other.older).expect("the histogram resizes automatically");
    }

    /// Returns the value at each of the given quantiles, or `None` if the window is empty.
    pub(crate) fn quantiles<const N: usize>(self, shares: [f64; N]) -> Option<[u64; N]> {
        let both = self.newer + self.older;
        (!both.is_empty()).then(|| shares.map(|share| both.value_at_quantile(share)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_accurate_to_one_percent() {
        for step in [1, 37, 1_001, 60_000] {
            let mut recent = Recent::new();
            (1..=1000).for_each(|number| recent.record(number * step));
            let told = recent.quantiles([0.5, 0.95, 0.99]).unwrap();
            for (told, exact) in told.into_iter().zip([500 * step, 950 * step, 990 * step]) {
                assert!((exact..=exact + exact / 100).contains(&told), "got {told}, expected {exact}");
            }
        }
    }

    #[test]
    fn observation_expires_after_two_samples() {
        let mut recent = Recent::new();
        recent.record(200);
        (1..2 * SAMPLE_TURNS).for_each(|_| recent.turn());
        recent.record(7);
        assert_eq!(recent.clone().quantiles([0.5, 1.0]), Some([7, 200]));
        recent.turn();
        assert_eq!(recent.clone().quantiles([1.0]), Some([7]));
        (0..SAMPLE_TURNS).for_each(|_| recent.turn());
        assert_eq!(recent.quantiles([1.0]), None);
    }
}
