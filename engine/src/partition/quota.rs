//! A byte rate quota that all shards of a broker share (KIP-73, KIP-956). This module performs no I/O.
//!
//! As in Kafka, a transfer of any size may start while the average rate over the window is within the quota. Further
//! transfers then wait until the average is within the quota again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_config::QuotaConfig;

const SECOND_NS: u128 = 1_000_000_000;

/// The usage of one quota.
#[derive(Debug)]
pub(crate) struct ByteRateQuota {
    bytes_per_second: AtomicU64,
    window: Duration,
    /// The time until which the quota is exhausted, in nanoseconds of the monotonic clock.
    exhausted_until: AtomicU64,
}

impl ByteRateQuota {
    /// Creates a quota with no usage.
    #[must_use]
    pub fn new(config: QuotaConfig) -> Self {
        let QuotaConfig { bytes_per_second, window } = config;
        Self { bytes_per_second: AtomicU64::new(bytes_per_second), window, exhausted_until: AtomicU64::new(0) }
    }

    /// Changes the limit. A different limit cancels the delay that earlier transfers have caused.
    pub fn set_rate(&self, bytes_per_second: u64) {
        if self.bytes_per_second.load(Ordering::Relaxed) != bytes_per_second {
            self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
            self.exhausted_until.store(0, Ordering::Relaxed);
        }
    }

    /// Returns how long the next transfer must wait. Zero means that it may start now.
    #[must_use]
    pub fn throttle_time(&self, now: Duration) -> Duration {
        Duration::from_nanos(self.exhausted_until.load(Ordering::Relaxed)).saturating_sub(now)
    }

    /// Records a transfer of `bytes`.
    pub fn record(&self, bytes: usize, now: Duration) {
        let bytes = u128::try_from(bytes).expect("usize fits in u128");
        let rate = u128::from(self.bytes_per_second.load(Ordering::Relaxed));
        let cost = u64::try_from(bytes * SECOND_NS / rate).unwrap_or(u64::MAX);
        let window_start = now.saturating_sub(self.window);
        let window_start = u64::try_from(window_start.as_nanos()).unwrap_or(u64::MAX);
        let next = |exhausted_until: u64| Some(exhausted_until.max(window_start).saturating_add(cost));
        // The update cannot fail, because the closure always returns `Some`.
        let _ = self.exhausted_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn transfers_proceed_while_average_is_within_quota() {
        let quota = ByteRateQuota::new(QuotaConfig { bytes_per_second: 1000, window: 2 * SECOND });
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
        let quota = ByteRateQuota::new(QuotaConfig { bytes_per_second: 1000, window: SECOND });
        let (mut now, mut sent) = (100 * SECOND, 0);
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
    fn maximum_quota_never_throttles() {
        let quota = ByteRateQuota::new(QuotaConfig { bytes_per_second: i64::MAX.unsigned_abs(), window: SECOND });
        (0..100).for_each(|_| quota.record(1 << 30, SECOND));
        assert_eq!(quota.throttle_time(SECOND), Duration::ZERO);
    }
}
