//! Limits how often a backup is written. This module performs no I/O.

use std::time::Duration;

/// How often the writers check for changes, unless `backup.interval.ms` is shorter.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A token bucket that gains one backup per interval. Occasional changes are therefore backed up at once, and
/// continuous changes once per interval.
pub(super) struct Pacer {
    interval: Duration,
    /// The number of backups that the full bucket holds.
    burst: u32,
    /// The time at which the bucket is full again.
    full_at: Duration,
}

impl Pacer {
    pub(super) fn new(interval: Duration, burst: u32) -> Self {
        Self { interval, burst, full_at: Duration::ZERO }
    }

    /// Returns whether a backup may be written at time `now`.
    pub(super) fn is_ready(&self, now: Duration) -> bool {
        self.full_at.saturating_sub(now) <= self.interval * (self.burst - 1)
    }

    /// Records a backup at time `now`.
    pub(super) fn record(&mut self, now: Duration) {
        self.full_at = self.full_at.max(now) + self.interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continuous_changes_are_backed_up_once_per_interval_after_a_burst() {
        let mut pacer = Pacer::new(Duration::from_secs(30), 3);
        let mut written = Vec::new();
        for second in (0..100).chain(1000..1010) {
            if pacer.is_ready(Duration::from_secs(second)) {
                pacer.record(Duration::from_secs(second));
                written.push(second);
            }
        }
        assert_eq!(written, [0, 1, 2, 30, 60, 90, 1000, 1001, 1002]);
    }
}
