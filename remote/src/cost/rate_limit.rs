//! Limits the rate of WAL PUT requests, by a fixed maximum and by a monthly budget.
//!
//! The combiner reports each PUT to [`PutRateLimiter::record_put`] and all other costs to
//! [`PutRateLimiter::record_other_costs`]. The packer delays the next object until [`PutRateLimiter::next_at`], so
//! objects become larger instead of more frequent. The caller supplies the time.
//!
//! The limiter enforces a minimum interval between PUTs instead of reacting to a measured rate, so it cannot oscillate.
//! PUTs are evenly spaced under load, and a PUT after an idle period is not delayed. If every PUT waits for `next_at`,
//! no period contains more than one PUT above the limit.

use std::time::Duration;

use sakia_rate_limiter::RateLimiter;

use super::MONTH_SECONDS;

/// The period over which costs other than PUT requests are averaged.
const COST_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The longest delay that may accumulate from PUTs that were sent early (retries, or objects that could not wait). Any
/// excess is dropped, so that an overload does not slow down the period after it.
const ACCUMULATED_DELAY_MAX: Duration = Duration::from_secs(1);

/// The interval between PUTs when the budget leaves nothing for them.
const PUT_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// The PUT rate limit and the budget of one broker.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct PutRateLimitConfig {
    /// The maximum number of PUT requests per second, or `None` for no limit.
    pub puts_second_max: Option<u32>,
    /// The monthly budget for all costs in US dollars, or `None` for no limit.
    pub dollars_month_max: Option<f64>,
}

/// Indicates whether the rate limit can still be met after a PUT.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LimitStatus {
    /// The limit is met, possibly by delaying later PUTs.
    Met,
    /// More PUTs were sent than later delays can compensate for.
    Exceeded,
}

/// The PUT rate limiter of one broker.
#[derive(Debug)]
pub struct PutRateLimiter {
    config: PutRateLimitConfig,
    /// The minimum interval between two PUTs.
    put_interval: Duration,
    puts: RateLimiter,
    /// The time of the last sample of other costs, and their total at that time.
    last_sample: (Duration, f64),
}

impl PutRateLimiter {
    /// Creates a limiter that allows the first PUT immediately.
    pub fn new(config: PutRateLimitConfig) -> Self {
        let put_interval = config.puts_second_max.map_or(Duration::ZERO, |rate| put_interval(f64::from(rate)));
        let puts = RateLimiter::with_interval(put_interval, 1);
        Self { config, put_interval, puts, last_sample: (Duration::ZERO, 0.0) }
    }

    /// Returns the earliest time at which the next object should be uploaded.
    pub fn next_at(&self) -> Duration {
        self.puts.ready_at()
    }

    /// Returns whether two PUTs may start at the same time.
    pub fn is_unlimited(&self) -> bool {
        self.put_interval.is_zero()
    }

    /// Returns the effective batching window under continuous load, given the configured upload `interval`.
    pub fn window(&self, interval: Duration) -> Duration {
        self.put_interval.max(interval)
    }

    /// Records a PUT attempt, including retries, and returns whether the limit can still be met.
    pub fn record_put(&mut self, now: Duration) -> LimitStatus {
        let delay_max = self.put_interval.max(ACCUMULATED_DELAY_MAX);
        if self.puts.record(1, now) <= delay_max {
            return LimitStatus::Met;
        }
        self.puts.limit_debt(delay_max, now);
        LimitStatus::Exceeded
    }

    /// Adjusts the rate to the part of the budget that remains for PUTs.
    ///
    /// `others` is the cumulative cost of everything except PUTs and `put_price` is the price of one PUT, both in
    /// dollars.
    pub fn record_other_costs(&mut self, others: f64, put_price: f64, now: Duration) {
        let Some(dollars_month_max) = self.config.dollars_month_max else { return };
        let (since, before) = self.last_sample;
        if now < since + COST_SAMPLE_INTERVAL {
            return;
        }
        self.last_sample = (now, others);
        let remaining = dollars_month_max / MONTH_SECONDS - (others - before) / (now - since).as_secs_f64();
        let affordable = if remaining > 0.0 { remaining / put_price } else { 0.0 };
        let rate = self.config.puts_second_max.map_or(affordable, |rate| affordable.min(f64::from(rate)));
        self.put_interval = put_interval(rate);
        self.puts.set_interval(self.put_interval);
    }
}

/// Returns the interval between PUTs at `rate` requests per second. The rate may be infinite.
fn put_interval(rate: f64) -> Duration {
    Duration::try_from_secs_f64(1.0 / rate).map_or(PUT_INTERVAL_MAX, |put_interval| put_interval.min(PUT_INTERVAL_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn rate(puts_second_max: u32) -> PutRateLimiter {
        PutRateLimiter::new(PutRateLimitConfig { puts_second_max: Some(puts_second_max), dollars_month_max: None })
    }

    /// Sends PUTs as often as the limiter allows, but at least `every` apart, and returns their number.
    fn put_for(limiter: &mut PutRateLimiter, from: Duration, length: Duration, every: Duration) -> u32 {
        let mut at = from;
        let mut puts = 0;
        while at < from + length {
            assert_eq!(limiter.record_put(at), LimitStatus::Met);
            puts += 1;
            at = (at + every).max(limiter.next_at());
        }
        puts
    }

    #[test]
    fn spaces_puts_evenly_at_limit_and_does_not_delay_below_it() {
        let mut limiter = rate(20);
        assert_eq!(put_for(&mut limiter, Duration::ZERO, 10_000 * MS, MS), 200);
        assert_eq!(limiter.next_at(), 10_000 * MS);
        assert_eq!(limiter.window(10 * MS), 50 * MS);
        let mut limiter = rate(200);
        assert_eq!(put_for(&mut limiter, Duration::ZERO, 10_000 * MS, 10 * MS), 1000);
        assert_eq!(limiter.window(10 * MS), 10 * MS);
    }

    #[test]
    fn never_delays_without_a_limit() {
        let mut limiter = PutRateLimiter::new(PutRateLimitConfig::default());
        assert_eq!(limiter.record_put(7 * MS), LimitStatus::Met);
        limiter.record_other_costs(1e6, 1.0, 100_000 * MS);
        assert!(limiter.next_at() <= 7 * MS);
        assert_eq!(limiter.window(10 * MS), 10 * MS);
    }

    #[test]
    fn compensates_for_early_puts_up_to_max_debt() {
        let mut limiter = rate(20);
        assert!((0..3).all(|_| limiter.record_put(Duration::ZERO) == LimitStatus::Met));
        assert_eq!(limiter.next_at(), 150 * MS);
        let beyond = (0..1000).filter(|_| limiter.record_put(Duration::ZERO) == LimitStatus::Exceeded).count();
        assert_eq!((beyond, limiter.next_at()), (983, ACCUMULATED_DELAY_MAX), "one second of debt covers twenty PUTs");
    }

    #[test]
    fn budget_left_after_other_costs_sets_put_rate() {
        // One dollar per second at one cent per PUT allows 100 PUTs per second.
        let budget = PutRateLimitConfig { puts_second_max: None, dollars_month_max: Some(MONTH_SECONDS) };
        let mut limiter = PutRateLimiter::new(budget);
        let mut after = |others: f64, seconds: u64| {
            limiter.record_other_costs(others, 0.01, Duration::from_secs(seconds));
            limiter.window(MS)
        };
        assert_eq!(after(0.0, 10), 10 * MS);
        assert_eq!(after(5.0, 20), 20 * MS, "other costs use half of the budget");
        assert_eq!(after(500.0, 21), 20 * MS, "the next sample is not due yet");
        assert_eq!(after(500.0, 30), PUT_INTERVAL_MAX, "the budget is exhausted");
        assert_eq!(after(500.0, 40), 10 * MS);
        let mut both = PutRateLimiter::new(PutRateLimitConfig { puts_second_max: Some(25), ..budget });
        both.record_other_costs(0.0, 0.01, Duration::from_secs(10));
        assert_eq!(both.window(MS), 40 * MS, "the lower of the two limits applies");
    }
}
