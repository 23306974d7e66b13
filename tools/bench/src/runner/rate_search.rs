//! The search of `--find-max` for the highest rate that the cluster sustains within a latency limit.
//!
//! The rate of an unthrottled run is the upper bound, and the search bisects the range below it. It performs no I/O.

use std::time::Duration;

use crate::result::RateStep;
use crate::units::to_f64;

/// The fraction of a target rate that counts as keeping up. The rest allows for records that are in flight when the
/// measurement ends.
pub(super) const SUSTAINED_FRACTION: f64 = 0.95;

/// The search ends when the bounds differ by at most the upper bound divided by this.
const PRECISION_DIVISOR: u64 = 20;

/// The search gives up below the unthrottled rate divided by this.
const FLOOR_DIVISOR: u64 = 128;

/// The state of a search. Rates are in bytes per second.
pub(super) struct RateSearch {
    p99_limit: Duration,
    /// The highest steady rate so far, or 0.
    lower: u64,
    /// The lowest rate that was not steady, or the unthrottled rate.
    upper: u64,
    floor: u64,
}

impl RateSearch {
    pub(super) fn new(unthrottled_rate: u64, p99_limit: Duration) -> Self {
        Self { p99_limit, lower: 0, upper: unthrottled_rate, floor: (unthrottled_rate / FLOOR_DIVISOR).max(1) }
    }

    /// Returns the next rate to try, or `None` if the search is complete.
    pub(super) fn next_rate(&self) -> Option<u64> {
        let is_precise = self.upper - self.lower <= (self.upper / PRECISION_DIVISOR).max(1);
        Some(self.lower.midpoint(self.upper)).filter(|rate| !is_precise && *rate >= self.floor)
    }

    /// Records the outcome of a rate from [`Self::next_rate`].
    pub(super) fn record(&mut self, target: u64, achieved: f64, p99_us: u64) -> RateStep {
        let is_steady =
            achieved >= to_f64(target) * SUSTAINED_FRACTION && Duration::from_micros(p99_us) <= self.p99_limit;
        if is_steady {
            self.lower = target;
        } else {
            self.upper = target;
        }
        RateStep { target_bytes_per_second: target, bytes_per_second: achieved, p99_us, is_steady }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNTHROTTLED: u64 = 1_000_000_000;

    /// Searches a cluster that maps a target rate to the achieved rate and the p99. Returns the best steady rate.
    fn search(unthrottled: u64, cluster: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut search = RateSearch::new(unthrottled, Duration::from_millis(20));
        let mut steps = Vec::new();
        while let Some(target) = search.next_rate() {
            let (achieved, p99_us) = cluster(target);
            steps.push(search.record(target, to_f64(achieved), p99_us));
            assert!(steps.len() <= 12, "{steps:?}");
        }
        steps.iter().filter(|step| step.is_steady).map(|step| step.target_bytes_per_second).max()
    }

    #[test]
    fn search_ends_within_five_percent_of_the_latency_knee() {
        for knee in [UNTHROTTLED / 100, UNTHROTTLED / 7, UNTHROTTLED / 2, UNTHROTTLED / 10 * 9, UNTHROTTLED] {
            let best = search(UNTHROTTLED, |target| (target, if target <= knee { 20_000 } else { 20_001 })).unwrap();
            assert!((knee / 100 * 95..=knee).contains(&best), "{best} for {knee}");
        }
    }

    #[test]
    fn rate_that_is_not_reached_is_not_steady_despite_a_low_latency() {
        let best = search(UNTHROTTLED, |target| (target.min(300_000_000), 1)).unwrap();
        assert!((285_000_000..=316_000_000).contains(&best), "{best}");
    }

    #[test]
    fn search_gives_up_if_no_rate_meets_the_limit() {
        assert_eq!(search(UNTHROTTLED, |target| (target, 50_000)), None);
    }

    #[test]
    fn search_ends_for_tiny_rates() {
        assert_eq!([0, 1, 2, 9].map(|rate| search(rate, |target| (target, 1))), [None, None, Some(1), Some(8)]);
    }
}
