//! Simulated wall clocks.
//!
//! The simulation has one monotonic clock, which only the `World` advances. Each machine also has a wall clock that can
//! drift and jump in either direction, like a badly synchronized real clock. Changing a wall clock never affects
//! monotonic time.

use crate::instant::Instant;

/// The initial value of every wall clock: 2026-01-01T00:00:00Z, in milliseconds since the Unix epoch.
pub const WALL_CLOCK_START_MS: i64 = 1_767_225_600_000;

/// A machine's wall clock. It read `reading_ns` at monotonic time `since` and has drifted by `rate_ppm` since then.
#[derive(Clone, Debug)]
pub(crate) struct WallClock {
    since: Instant,
    reading_ns: i128,
    rate_ppm: i64,
}

impl WallClock {
    pub(crate) fn new() -> WallClock {
        WallClock { since: Instant::START, reading_ns: i128::from(WALL_CLOCK_START_MS) * 1_000_000, rate_ppm: 0 }
    }

    pub(crate) fn read_ms(&self, now: Instant) -> i64 {
        i64::try_from(self.read_ns(now) / 1_000_000).expect("wall clock in milliseconds fits in i64")
    }

    /// Sets the drift from `now` on, in microseconds gained per second. A negative rate loses time.
    pub(crate) fn drift(&mut self, now: Instant, rate_ppm: i64) {
        assert!(rate_ppm > -1_000_000, "drift must not stop or reverse the clock; use a jump instead");
        self.rebase(now);
        self.rate_ppm = rate_ppm;
    }

    /// Moves the clock forward (positive) or backward (negative).
    pub(crate) fn jump_ms(&mut self, now: Instant, by_ms: i64) {
        self.rebase(now);
        self.reading_ns += i128::from(by_ms) * 1_000_000;
    }

    fn rebase(&mut self, now: Instant) {
        self.reading_ns = self.read_ns(now);
        self.since = now;
    }

    fn read_ns(&self, now: Instant) -> i128 {
        let elapsed = i128::try_from((now - self.since).as_nanos()).expect("elapsed nanoseconds fit in i128");
        self.reading_ns + elapsed + elapsed * i128::from(self.rate_ppm) / 1_000_000
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn second(seconds: u64) -> Instant {
        Instant::START + Duration::from_secs(seconds)
    }

    #[test]
    fn drift_accumulates_and_persists_after_rate_change() {
        let mut clock = WallClock::new();
        clock.drift(second(10), 1000);
        assert_eq!(clock.read_ms(second(20)), WALL_CLOCK_START_MS + 20_010);
        clock.drift(second(20), 0);
        assert_eq!(clock.read_ms(second(30)), WALL_CLOCK_START_MS + 30_010);
    }

    #[test]
    fn backward_jump_shifts_clock_exactly() {
        let mut clock = WallClock::new();
        clock.jump_ms(second(5), -3000);
        assert_eq!(clock.read_ms(second(5)), WALL_CLOCK_START_MS + 2000);
    }
}
