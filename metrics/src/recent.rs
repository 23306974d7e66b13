//! Observations of the last minutes, each to two significant digits (HdrHistogram), for series whose quantiles people are judged by.
//!
//! Path: [`Histogram::record`](crate::Histogram::record) of any shard → the newer of two samples → both merged → `summary`.
//! As in Kafka's own metrics the older sample is given up when the newer one is complete: quantiles look back over one to two of them.
//!
//! Cost: a sample grows with its largest value, to 10 KiB for a minute in microseconds.

use hdrhistogram::Histogram;

/// Turns that a sample takes new observations for.
pub(crate) const SAMPLE_TURNS: usize = 5;

/// A quantile is at most 1 % above the observation that it stands for.
const DIGITS: u8 = 2;

/// Two samples of one series.
#[derive(Clone, Debug)]
pub(crate) struct Recent {
    newer: Histogram<u32>,
    older: Histogram<u32>,
    turns: usize,
}

fn sample() -> Histogram<u32> {
    Histogram::new(DIGITS).expect("up to five digits are possible")
}

impl Recent {
    pub(crate) fn new() -> Self {
        Self { newer: sample(), older: sample(), turns: 0 }
    }

    pub(crate) fn record(&mut self, value: u64) {
        self.newer.record(value).expect("a sample grows as needed");
    }

    pub(crate) fn turn(&mut self) {
        self.turns = (self.turns + 1) % SAMPLE_TURNS;
        if self.turns == 0 {
            self.older = std::mem::replace(&mut self.newer, sample());
        }
    }

    /// Adds everything that `other` holds.
    pub(crate) fn absorb(&mut self, other: &Self) {
        self.newer.add(&other.newer).expect("a sample grows as needed");
        self.older.add(&other.older).expect("a sample grows as needed");
    }

    /// The values at or below which these shares lie; `None` without any observation.
    pub(crate) fn quantiles<const N: usize>(self, shares: [f64; N]) -> Option<[u64; N]> {
        let both = self.newer + self.older;
        (!both.is_empty()).then(|| shares.map(|share| both.value_at_quantile(share)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_within_a_percent_from_microseconds_to_a_minute() {
        for step in [1, 37, 1_001, 60_000] {
            let mut recent = Recent::new();
            (1..=1000).for_each(|number| recent.record(number * step));
            let told = recent.quantiles([0.5, 0.95, 0.99]).unwrap();
            for (told, exact) in told.into_iter().zip([500 * step, 950 * step, 990 * step]) {
                assert!((exact..=exact + exact / 100).contains(&told), "{told} for {exact}");
            }
        }
    }

    #[test]
    fn an_observation_counts_until_the_sample_after_its_own_is_complete() {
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
