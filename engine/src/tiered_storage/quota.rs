//! A byte rate quota that all shards of a broker share (KIP-956). This module performs no I/O.
//!
//! As in Kafka, a transfer of any size may start while the average rate over the window is within the quota. Further
//! transfers then wait until the average is within the quota again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_config::QuotaSettings;

const SECOND_NS: u128 = 1_000_000_000;

/// The usage of one quota.
#[derive(Debug)]
pub(super) struct Quota {
    settings: QuotaSettings,
    /// The time until which the quota is exhausted, in nanoseconds of the monotonic clock.
    used_until: AtomicU64,
}

impl Quota {
    /// Creates a quota with no usage.
    #[must_use]
    pub fn new(settings: QuotaSettings) -> Self {
        Self { settings, used_until: AtomicU64::new(0) }
    }

    /// Returns how long the next transfer must wait. Zero means that it may start now.
    #[must_use]
    pub fn wait(&self, now: Duration) -> Duration {
        Duration::from_nanos(self.used_until.load(Ordering::Relaxed)).saturating_sub(now)
    }

    /// Records a transfer of `bytes`.
    pub fn add(&self, bytes: usize, now: Duration) {
        let bytes = u128::try_from(bytes).expect("usize fits in u128");
        let cost = u64::try_from(bytes * SECOND_NS / u128::from(self.settings.bytes_per_second)).unwrap_or(u64::MAX);
        let window_began = now.saturating_sub(self.settings.window);
        let window_began = u64::try_from(window_began.as_nanos()).unwrap_or(u64::MAX);
        let next = |used_until: u64| Some(used_until.max(window_began).saturating_add(cost));
        // The update cannot fail, because the closure always returns `Some`.
        let _ = self.used_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn transfers_proceed_while_average_is_within_quota() {
        let quota = Quota::new(QuotaSettings { bytes_per_second: 1000, window: 2 * SECOND });
        let now = 10 * SECOND;
        assert_eq!(quota.wait(now), Duration::ZERO);
        quota.add(2000, now);
        assert_eq!(quota.wait(now), Duration::ZERO, "the unused quota of the last two seconds covers the transfer");
        quota.add(3000, now);
        assert_eq!(quota.wait(now), 3 * SECOND, "an oversized transfer delays the next one");
        assert_eq!(quota.wait(now + 3 * SECOND), Duration::ZERO);
    }

    #[test]
    fn long_term_rate_does_not_exceed_quota() {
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
    fn maximum_quota_never_throttles() {
        let quota = Quota::new(QuotaSettings { bytes_per_second: i64::MAX.unsigned_abs(), window: SECOND });
        (0..100).for_each(|_| quota.add(1 << 30, SECOND));
        assert_eq!(quota.wait(SECOND), Duration::ZERO);
    }
}
