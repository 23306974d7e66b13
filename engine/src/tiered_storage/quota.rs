//! A rate of bytes that all shards of a broker keep together (KIP-956). Pure.
//!
//! Kafka's rule: while the average over the window is within the quota, one more piece may go, whatever its size; then nothing, until
//! it is within again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_config::QuotaSettings;

const SECOND_NS: u128 = 1_000_000_000;

/// What was used of a quota.
#[derive(Debug)]
pub(super) struct Quota {
    settings: QuotaSettings,
    /// Until when the quota is used up, in nanoseconds of the monotonic clock.
    used_until: AtomicU64,
}

impl Quota {
    /// Nothing was used.
    #[must_use]
    pub fn new(settings: QuotaSettings) -> Self {
        Self { settings, used_until: AtomicU64::new(0) }
    }

    /// How long nothing may go; zero: something may.
    #[must_use]
    pub fn wait(&self, now: Duration) -> Duration {
        Duration::from_nanos(self.used_until.load(Ordering::Relaxed)).saturating_sub(now)
    }

    /// Counts bytes that go.
    pub fn add(&self, bytes: usize, now: Duration) {
        let bytes = u128::try_from(bytes).expect("usize fits u128");
        let cost = u64::try_from(bytes * SECOND_NS / u128::from(self.settings.bytes_per_second)).unwrap_or(u64::MAX);
        let window_began = now.saturating_sub(self.settings.window);
        let window_began = u64::try_from(window_began.as_nanos()).unwrap_or(u64::MAX);
        let next = |used_until: u64| Some(used_until.max(window_began).saturating_add(cost));
        // It always has a next value.
        let _ = self.used_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn pieces_go_while_the_average_is_within_the_quota() {
        let quota = Quota::new(QuotaSettings { bytes_per_second: 1000, window: 2 * SECOND });
        let now = 10 * SECOND;
        assert_eq!(quota.wait(now), Duration::ZERO);
        quota.add(2000, now);
        assert_eq!(quota.wait(now), Duration::ZERO, "so much was not used in the last two seconds");
        quota.add(3000, now);
        assert_eq!(quota.wait(now), 3 * SECOND, "a piece goes whole, and is paid for");
        assert_eq!(quota.wait(now + 3 * SECOND), Duration::ZERO);
    }

    #[test]
    fn over_a_long_time_no_more_goes_than_the_quota() {
        let quota = Quota::new(QuotaSettings { bytes_per_second: 1000, window: SECOND });
        let (mut now, mut sent) = (100 * SECOND, 0);
        while now < 200 * SECOND {
            if quota.wait(now).is_zero() {
                quota.add(700, now);
                sent += 700;
            }
            now += Duration::from_millis(10);
        }
        assert!((99_000..=102_000).contains(&sent), "{sent}");
    }

    #[test]
    fn the_largest_quota_is_none() {
        let quota = Quota::new(QuotaSettings { bytes_per_second: i64::MAX.unsigned_abs(), window: SECOND });
        (0..100).for_each(|_| quota.add(1 << 30, SECOND));
        assert_eq!(quota.wait(SECOND), Duration::ZERO);
    }
}
