//! Rate limiting for log messages about recurring conditions.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use usize_cast::FromUsize;

/// The default minimum interval between two messages with the same key.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of tracked keys. At the limit, messages with a new key are suppressed until an interval ends.
const TRACKED_KEYS_MAX: usize = 16;

/// Allows one log message per interval and key, and counts the occurrences in between.
///
/// The caller supplies the time, so the limiter also works outside a shard.
#[derive(Debug)]
pub struct LogRateLimiter<K = ()> {
    interval: Duration,
    windows: RefCell<BTreeMap<K, Window>>,
}

/// The interval that began with the last message for one key.
#[derive(Debug)]
struct Window {
    end: Duration,
    suppressed: u64,
}

impl<K: Ord> LogRateLimiter<K> {
    pub fn new(interval: Duration) -> Self {
        Self { interval, windows: RefCell::default() }
    }

    /// Records `count` occurrences of the condition `key`.
    ///
    /// If a message is due, returns the number of occurrences since the previous message, including these.
    pub fn record_for(&self, key: K, count: usize, now: Duration) -> Option<u64> {
        let mut windows = self.windows.borrow_mut();
        if windows.len() >= TRACKED_KEYS_MAX && !windows.contains_key(&key) {
            windows.retain(|_, window| now < window.end);
            if windows.len() >= TRACKED_KEYS_MAX {
                return None;
            }
        }
        let window = windows.entry(key).or_insert(Window { end: now, suppressed: 0 });
        window.suppressed = window.suppressed.saturating_add(u64::from_usize(count));
        if now < window.end {
            return None;
        }
        window.end = now + self.interval;
        Some(std::mem::take(&mut window.suppressed))
    }
}

impl LogRateLimiter {
    /// Records `count` occurrences of the only condition. See [`Self::record_for`].
    pub fn record(&self, count: usize, now: Duration) -> Option<u64> {
        self.record_for((), count, now)
    }
}

impl<K: Ord> Default for LogRateLimiter<K> {
    /// Creates a limiter with an interval of 10 seconds.
    fn default() -> Self {
        Self::new(DEFAULT_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_occurrences_are_reported_with_the_next_message_of_their_key() {
        let limiter = LogRateLimiter::default();
        let logged: Vec<u64> = (0..30).filter_map(|s| limiter.record_for('a', 2, Duration::from_secs(s))).collect();
        assert_eq!(logged, [2, 20, 20]);
        assert_eq!(limiter.record_for('b', 1, Duration::from_secs(29)), Some(1));
    }

    #[test]
    fn new_keys_are_suppressed_at_the_key_limit_until_an_interval_ends() {
        let limiter = LogRateLimiter::default();
        let logged = (0..100).filter_map(|key| limiter.record_for(key, 1, Duration::ZERO)).count();
        assert_eq!(logged, TRACKED_KEYS_MAX);
        assert_eq!(limiter.record_for(99, 1, DEFAULT_INTERVAL), Some(1));
    }
}
