//! Limits the rate of the cleaner's disk I/O.

use std::time::Duration;

use sakia_io::Instant;

/// Spaces out reads and writes so that they average at most a given number of bytes per second.
pub(super) struct Throttle {
    bytes_per_second: f64,
    /// The time at which the operations so far have been paid for.
    free_at: Instant,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: f64) -> Self {
        Self { bytes_per_second, free_at: Instant::START }
    }

    /// Accounts for an operation of `bytes`, and returns the time at which it may start. Idle time earns no credit.
    pub(super) fn reserve(&mut self, bytes: usize, now: Instant) -> Instant {
        let seconds = f64::from(u32::try_from(bytes).unwrap_or(u32::MAX)) / self.bytes_per_second;
        let start = self.free_at.max(now);
        self.free_at = start + Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
        start
    }
}
