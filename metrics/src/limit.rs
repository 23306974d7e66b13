//! Collects how close a process comes to its configurable limits.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Receives the use of the limit that one config key sets. Clones, on any thread, report to the same limit.
///
/// Only the highest recent use is kept. The owner of a level, such as a number of groups, must therefore record it
/// every few seconds. The use of a limit on single requests is recorded with each request.
#[derive(Clone, Default, Debug)]
pub struct LimitGauge {
    peak_percent: Arc<AtomicUsize>,
}

impl LimitGauge {
    /// Records that `used` of `max` units are in use, or were asked for.
    pub fn record(&self, used: usize, max: usize) {
        let percent = used.saturating_mul(100) / max.max(1);
        // Most calls only read, so shards do not contend for the cache line.
        if percent > self.peak_percent.load(Ordering::Relaxed) {
            self.peak_percent.fetch_max(percent, Ordering::Relaxed);
        }
    }

    /// Records that something was rejected, evicted or timed out because of the limit.
    pub fn record_reached(&self) {
        self.record(1, 1);
    }
}

/// The limits of a process, by config key.
#[derive(Default)]
pub struct Limits(Mutex<BTreeMap<&'static str, LimitGauge>>);

impl Limits {
    /// The use, in percent, from which operators are warned.
    pub const WARNING_PERCENT: u8 = 80;

    pub fn gauge(&self, setting: &'static str) -> LimitGauge {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(setting).or_default().clone()
    }

    /// Returns the highest use of each limit since the previous call, in percent up to 100.
    pub fn take_peaks(&self) -> Vec<(&'static str, u8)> {
        let take = |gauge: &LimitGauge| u8::try_from(gauge.peak_percent.swap(0, Ordering::Relaxed)).unwrap_or(u8::MAX);
        let gauges = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        gauges.iter().map(|(setting, gauge)| (*setting, take(gauge).min(100))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_use_of_any_owner_is_reported_once() {
        let limits = Limits::default();
        limits.gauge("groups").record(999, 1000);
        limits.gauge("groups").record(1, 1000);
        limits.gauge("bytes").record(usize::MAX, 7);
        assert_eq!(limits.take_peaks(), [("bytes", 100), ("groups", 99)]);
        assert_eq!(limits.take_peaks(), [("bytes", 0), ("groups", 0)]);
    }
}
