//! Limits how often something happens: [`RateLimiter`] for operations, and [`Backoff`] for retries. [`WindowedSum`]
//! only measures it.
//!
//! The caller supplies the time. This is a crate of its own so that the crates without I/O can use it, and `sakia_io`
//! re-exports it for the others.

mod backoff;
mod window;

pub use backoff::Backoff;
pub use window::WindowedSum;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A token bucket that threads share without a lock. All times are readings of one monotonic clock.
///
/// As in Kafka, an operation of any size may start while the bucket is not in debt. Further operations then wait until
/// the debt has been paid off. The state is one timestamp, as in the generic cell rate algorithm.
#[derive(Debug)]
pub struct RateLimiter {
    /// The bits of an `f64` that holds the units per `period`.
    rate: AtomicU64,
    /// One second, unless the limit was given as an interval, whose reciprocal would not be exact.
    period: Duration,
    /// For how long unused quota accumulates.
    burst: Duration,
    /// The time at which the bucket is full again, in nanoseconds.
    full_at: AtomicU64,
}

impl RateLimiter {
    /// Creates a full bucket, which holds the quota of `burst`.
    #[expect(clippy::cast_precision_loss, reason = "a rate above 2^53 is unlimited")]
    pub fn new(units_per_second: u64, burst: Duration) -> Self {
        Self::with_fractional_rate(units_per_second as f64, burst)
    }

    /// Like [`Self::new`], for a rate that need not be a whole number.
    pub fn with_fractional_rate(units_per_second: f64, burst: Duration) -> Self {
        let rate = AtomicU64::new(units_per_second.max(0.0).to_bits());
        Self { rate, period: Duration::from_secs(1), burst, full_at: AtomicU64::new(0) }
    }

    /// Creates a full bucket that gains one unit per `interval`, and allows `burst` operations of one unit at once.
    pub fn with_interval(interval: Duration, burst: u32) -> Self {
        assert!(burst >= 1, "a limiter must allow at least one operation");
        Self { period: interval, ..Self::new(1, interval * (burst - 1)) }
    }

    /// Changes the limit. A different limit cancels the delay that earlier operations have caused.
    #[expect(clippy::cast_precision_loss, reason = "a rate above 2^53 is unlimited")]
    pub fn set_rate(&self, units_per_second: u64) {
        self.set_fractional_rate(units_per_second as f64);
    }

    /// Like [`Self::set_rate`], for a rate that need not be a whole number.
    pub fn set_fractional_rate(&self, units_per_second: f64) {
        let rate = (units_per_second * self.period.as_secs_f64()).to_bits();
        if self.rate.load(Ordering::Relaxed) != rate {
            self.rate.store(rate, Ordering::Relaxed);
            self.full_at.store(0, Ordering::Relaxed);
        }
    }

    /// Changes the limit to one unit per `interval`. The delay that earlier operations have caused remains.
    pub fn set_interval(&mut self, interval: Duration) {
        *self.rate.get_mut() = 1.0_f64.to_bits();
        self.period = interval;
    }

    /// Returns the earliest time at which the next operation may start.
    pub fn ready_at(&self) -> Duration {
        self.throttle_time(Duration::ZERO)
    }

    /// Returns whether an operation may start now.
    pub fn is_ready(&self, now: Duration) -> bool {
        self.ready_at() <= now
    }

    /// Returns how long the next operation must wait. Zero means that it may start now.
    pub fn throttle_time(&self, now: Duration) -> Duration {
        self.debt(self.full_at.load(Ordering::Relaxed), now)
    }

    /// Records an operation of `amount` units, and returns how long the next one must wait.
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "the cost may saturate")]
    pub fn record(&self, amount: usize, now: Duration) -> Duration {
        let cost = (amount as f64 * nanos(self.period) as f64 / self.rate()) as u64;
        let next = |full_at: u64| full_at.max(nanos(now)).saturating_add(cost);
        let update = self.full_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |full_at| Some(next(full_at)));
        let (Ok(previous) | Err(previous)) = update;
        self.debt(next(previous), now)
    }

    /// Cancels the part of the debt that takes longer than `max` to pay off.
    pub fn limit_debt(&self, max: Duration, now: Duration) {
        self.full_at.fetch_min(nanos(now.saturating_add(self.burst).saturating_add(max)), Ordering::Relaxed);
    }

    /// Returns the number of units that a full bucket holds.
    #[expect(clippy::cast_possible_truncation, reason = "the result may saturate")]
    pub fn capacity(&self) -> usize {
        (self.rate() * self.burst.as_secs_f64() / self.period.as_secs_f64()) as usize
    }

    /// Returns whether the bucket is full, in which case a new limiter would behave the same.
    pub fn is_idle(&self, now: Duration) -> bool {
        self.full_at.load(Ordering::Relaxed) <= nanos(now)
    }

    fn rate(&self) -> f64 {
        f64::from_bits(self.rate.load(Ordering::Relaxed))
    }

    fn debt(&self, full_at: u64, now: Duration) -> Duration {
        Duration::from_nanos(full_at).saturating_sub(self.burst).saturating_sub(now)
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn transfers_proceed_while_average_is_within_quota() {
        let quota = RateLimiter::new(1000, 2 * SECOND);
        let now = 10 * SECOND;
        assert_eq!(quota.throttle_time(now), Duration::ZERO);
        quota.record(2000, now);
        assert_eq!(
            quota.throttle_time(now),
            Duration::ZERO,
            "the unused quota of the last two seconds covers the transfer"
        );
        quota.record(3000, now);
        assert_eq!(quota.throttle_time(now), 3 * SECOND, "an oversized transfer delays the next one");
        assert_eq!(quota.throttle_time(now + 3 * SECOND), Duration::ZERO);
    }

    #[test]
    fn long_term_rate_does_not_exceed_quota() {
        let quota = RateLimiter::new(1000, SECOND);
        let mut now = 100 * SECOND;
        let mut sent = 0;
        while now < 200 * SECOND {
            if quota.throttle_time(now).is_zero() {
                quota.record(700, now);
                sent += 700;
            }
            now += Duration::from_millis(10);
        }
        assert!((99_000..=102_000).contains(&sent), "{sent}");
    }

    #[test]
    fn continuous_operations_start_once_per_interval_after_a_burst() {
        let limiter = RateLimiter::with_interval(30 * SECOND, 3);
        let mut started = Vec::new();
        for second in (0..100).chain(1000..1010) {
            if limiter.is_ready(second * SECOND) {
                limiter.record(1, second * SECOND);
                started.push(second);
            }
        }
        assert_eq!(started, [0, 1, 2, 30, 60, 90, 1000, 1001, 1002]);
    }

    #[test]
    fn new_interval_is_exact_and_keeps_the_debt() {
        let mut limiter = RateLimiter::with_interval(SECOND / 3, 1);
        limiter.record(1, SECOND);
        limiter.set_interval(SECOND / 7);
        limiter.record(1, SECOND);
        assert_eq!(limiter.ready_at(), SECOND + SECOND / 3 + SECOND / 7);
    }

    #[test]
    fn maximum_quota_never_throttles() {
        let quota = RateLimiter::new(i64::MAX.unsigned_abs(), SECOND);
        assert!((0..100).all(|_| quota.record(1 << 30, SECOND).is_zero()));
        assert_eq!(quota.throttle_time(SECOND), Duration::ZERO);
    }

    #[test]
    fn new_limiter_has_its_whole_burst_even_at_the_start_of_the_clock() {
        let quota = RateLimiter::with_fractional_rate(0.5, 10 * SECOND);
        assert_eq!(quota.record(5, Duration::ZERO), Duration::ZERO);
        assert_eq!(quota.record(1, Duration::ZERO), 2 * SECOND);
        assert!(!quota.is_idle(11 * SECOND) && quota.is_idle(12 * SECOND));
    }

    #[test]
    fn debt_can_be_limited_even_at_a_rate_of_zero() {
        let quota = RateLimiter::new(0, SECOND);
        assert_eq!(quota.record(0, SECOND), Duration::ZERO);
        assert!(quota.record(1, SECOND) > 1_000_000 * SECOND);
        quota.limit_debt(3 * SECOND, SECOND);
        assert_eq!(quota.throttle_time(SECOND), 3 * SECOND);
    }
}
