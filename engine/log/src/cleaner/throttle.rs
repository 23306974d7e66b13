//! Limits the rate of the cleaner's disk I/O.

use std::cell::Cell;
use std::time::Duration;

use sakia_io::Instant;

/// Spaces out reads and writes so that they average at most a given number of bytes per second.
pub(super) struct Throttle {
    bytes_per_second: Cell<f64>,
    /// The time at which the operations so far have been paid for.
    free_at: Cell<Instant>,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: f64) -> Self {
        Self { bytes_per_second: Cell::new(bytes_per_second), free_at: Cell::new(Instant::START) }
    }

    /// Changes the rate. A different rate cancels the delay that earlier operations have caused.
    pub(super) fn set_rate(&self, bytes_per_second: f64) {
        if self.bytes_per_second.replace(bytes_per_second).total_cmp(&bytes_per_second).is_ne() {
            self.free_at.set(Instant::START);
        }
    }

    /// Returns whether the latest operation, for which [`Self::reserve`] has returned `start`, must still wait.
    pub(super) fn is_waiting(&self, start: Instant, now: Instant) -> bool {
        now < start.min(self.free_at.get())
    }

    /// Accounts for an operation of `bytes`, and returns the time at which it may start. Idle time earns no credit.
    pub(super) fn reserve(&self, bytes: usize, now: Instant) -> Instant {
        let seconds = f64::from(u32::try_from(bytes).unwrap_or(u32::MAX)) / self.bytes_per_second.get();
        let start = self.free_at.get().max(now);
        self.free_at.set(start + Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX));
        start
    }
}
