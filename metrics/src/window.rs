//! A sliding window of recent observations for series that need precise quantiles, based on HdrHistogram.
//!
//! [`Histogram::record`](crate::Histogram::record) adds to the current of two samples, and a summary merges both. As in
//! Kafka's metrics, the previous sample is discarded when the current one is complete, so quantiles cover between one
//! and two sample periods.
//!
//! The size of a sample grows with its largest value. It is 10 KiB for values of up to one minute in microseconds.

use hdrhistogram::Histogram;

/// The number of ticks for which a sample accepts new observations.
pub(crate) const SAMPLE_TICKS: usize = 5;

/// The number of significant digits. With two, a reported quantile is at most 1% above the true value.
const DIGITS: u8 = 2;

/// The current and the previous sample of one series.
#[derive(Clone, Debug)]
pub(crate) struct SlidingWindow {
    current: Histogram<u32>,
    previous: Histogram<u32>,
    ticks: usize,
}

fn sample() -> Histogram<u32> {
    Histogram::new(DIGITS).expect("HdrHistogram supports up to five significant digits")
}

impl SlidingWindow {
    pub(crate) fn new() -> Self {
        Self { current: sample(), previous: sample(), ticks: 0 }
    }

    pub(crate) fn record(&mut self, value: u64) {
        self.current.record(value).expect("the histogram resizes automatically");
    }

    pub(crate) fn tick(&mut self) {
        self.ticks = (self.ticks + 1) % SAMPLE_TICKS;
        if self.ticks == 0 {
            self.previous = std::mem::replace(&mut self.current, sample());
        }
    }

    /// Adds all observations of `other` to this window.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.current.add(&other.current).expect("the histogram resizes automatically");
        self.previous.add(&other.previous).expect("the histogram resizes automatically");
    }

    /// Returns the value at each of the given quantiles, or `None` if the window is empty.
    pub(crate) fn quantiles<const N: usize>(self, levels: [f64; N]) -> Option<[u64; N]> {
        let both = self.current + self.previous;
        (!both.is_empty()).then(|| levels.map(|level| both.value_at_quantile(level)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_accurate_to_one_percent() {
        for step in [1, 37, 1_001, 60_000] {
            let mut recent = SlidingWindow::new();
            (1..=1000).for_each(|number| recent.record(number * step));
            let reported = recent.quantiles([0.5, 0.95, 0.99]).unwrap();
            for (reported, exact) in reported.into_iter().zip([500 * step, 950 * step, 990 * step]) {
                assert!((exact..=exact + exact / 100).contains(&reported), "got {reported}, expected {exact}");
            }
        }
    }

    #[test]
    fn observation_expires_after_two_samples() {
        let mut recent = SlidingWindow::new();
        recent.record(200);
        (1..2 * SAMPLE_TICKS).for_each(|_| recent.tick());
        recent.record(7);
        assert_eq!(recent.clone().quantiles([0.5, 1.0]), Some([7, 200]));
        recent.tick();
        assert_eq!(recent.clone().quantiles([1.0]), Some([7]));
        (0..SAMPLE_TICKS).for_each(|_| recent.tick());
        assert_eq!(recent.quantiles([1.0]), None);
    }
}
