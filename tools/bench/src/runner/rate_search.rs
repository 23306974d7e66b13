//! The search of `--find-max` for the highest rate that the cluster sustains within a latency limit.
//!
//! The search bisects the range up to a little above the rate of an unthrottled run. If no rate in that range fails,
//! a pause has slowed that run down, and the range doubles. The search performs no I/O.
//!
//! Noise can make a rate fail, and a bisection never recovers from a wrong step. A failed rate is therefore repeated at
//! once. The one that bounds the result is tried a third time at the end, when a longer disturbance may be over.

use std::collections::BTreeMap;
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

/// How often a rate must fail before the search continues below it, and before the search ends below it.
const FAILURES_TO_CONTINUE: u8 = 2;
const FAILURES_TO_END: u8 = 3;

/// The state of a search. Rates are in bytes per second.
pub(super) struct RateSearch {
    p99_limit: Duration,
    /// The highest steady rate so far, or 0.
    lower: u64,
    /// How often each rate above `lower` has failed.
    failures: BTreeMap<u64, u8>,
    /// The upper bound while no rate has failed.
    ceiling: u64,
    is_ceiling_fixed: bool,
    floor: u64,
}

impl RateSearch {
    pub(super) fn new(unthrottled_rate: u64, p99_limit: Duration) -> Self {
        let ceiling = unthrottled_rate + unthrottled_rate / 4;
        let floor = (unthrottled_rate / FLOOR_DIVISOR).max(1);
        Self { p99_limit, lower: 0, failures: BTreeMap::new(), ceiling, is_ceiling_fixed: false, floor }
    }

    /// Creates a search that stays below the rate of a quota. A higher rate could pass on the quota's burst.
    pub(super) fn below_quota(quota_rate: u64, p99_limit: Duration) -> Self {
        Self { ceiling: quota_rate, is_ceiling_fixed: true, ..Self::new(quota_rate, p99_limit) }
    }

    /// Returns the next rate to try, or `None` if the search is complete.
    pub(super) fn next_rate(&self) -> Option<u64> {
        let lowest_failed = self.failures.first_key_value();
        let upper = lowest_failed.map_or(self.ceiling, |(rate, _)| *rate);
        let middle = self.lower.midpoint(upper);
        let is_bisected = self.is_close_to(upper) || middle < self.floor;
        let failures_needed = if is_bisected { FAILURES_TO_END } else { FAILURES_TO_CONTINUE };
        if lowest_failed.is_some_and(|(_, failures)| *failures < failures_needed) {
            return Some(upper);
        }
        (!is_bisected).then_some(middle)
    }

    fn is_close_to(&self, upper: u64) -> bool {
        upper - self.lower <= (upper / PRECISION_DIVISOR).max(1)
    }

    /// Records the outcome of a rate from [`Self::next_rate`].
    pub(super) fn record(&mut self, target: u64, achieved: f64, p99_us: u64) -> RateStep {
        let is_steady =
            achieved >= to_f64(target) * SUSTAINED_FRACTION && Duration::from_micros(p99_us) <= self.p99_limit;
        if is_steady {
            self.lower = target;
            self.failures.remove(&target);
            if !self.is_ceiling_fixed && self.failures.is_empty() && self.is_close_to(self.ceiling) {
                self.ceiling = self.ceiling.saturating_mul(2);
            }
        } else {
            *self.failures.entry(target).or_default() += 1;
        }
        RateStep { target_bytes_per_second: target, bytes_per_second: achieved, p99_us, is_steady }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNTHROTTLED: u64 = 1_000_000_000;

    /// Searches a cluster that maps a target rate to the achieved rate and the p99. Returns the best steady rate.
    fn search(unthrottled: u64, mut cluster: impl FnMut(u64) -> (u64, u64)) -> Option<u64> {
        let mut search = RateSearch::new(unthrottled, Duration::from_millis(20));
        let mut steps = Vec::new();
        while let Some(target) = search.next_rate() {
            let (achieved, p99_us) = cluster(target);
            steps.push(search.record(target, to_f64(achieved), p99_us));
            assert!(steps.len() <= 32, "{steps:?}");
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
    fn disturbance_of_up_to_two_steps_does_not_lower_the_result() {
        for knee in [UNTHROTTLED / 7, UNTHROTTLED / 10 * 6, UNTHROTTLED / 10 * 9] {
            for disturbed in (0..16).flat_map(|start| [start..start + 1, start..start + 2]) {
                let mut steps = 0..;
                let best = search(UNTHROTTLED, |target| {
                    let is_slow = disturbed.contains(&steps.next().unwrap()) || target > knee;
                    (target, if is_slow { 700_000 } else { 1 })
                });
                assert!((knee / 100 * 95..=knee).contains(&best.unwrap()), "{best:?} for {knee} and {disturbed:?}");
            }
        }
    }

    #[test]
    fn unthrottled_run_that_was_disturbed_does_not_bound_the_result() {
        let best = search(UNTHROTTLED / 3, |target| (target.min(UNTHROTTLED), 1)).unwrap();
        assert!(best.abs_diff(UNTHROTTLED) <= UNTHROTTLED / 19, "{best}");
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
        assert_eq!(
            [0, 1, 2, 9].map(|rate| search(rate, |target| (target.min(rate), 1))),
            [None, None, Some(2), Some(9)]
        );
    }
}
