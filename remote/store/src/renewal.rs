//! Schedules the rewriting of long-lived objects, so that a bucket's lifecycle rule does not expire them.
//!
//! Such a rule deletes an object no earlier than a day after it was last written. See docs/design/store-failures.md.

use std::cell::Cell;
use std::time::Duration;

use sakia_io::wall_clock_ms;

/// The interval between two renewals of a small object. Many of them can fail before the object is a day old.
pub const RENEWAL_INTERVAL: Duration = Duration::from_hours(1);

/// Tracks when a renewal is due.
///
/// It reads the wall clock, because objects also age while a machine is suspended. A clock that jumps, in either
/// direction, causes at most one early renewal.
pub struct RenewalTimer {
    started_ms: Cell<i64>,
    delay: Cell<Duration>,
}

impl RenewalTimer {
    pub fn new(delay: Duration) -> Self {
        Self { started_ms: Cell::new(wall_clock_ms()), delay: Cell::new(delay) }
    }

    pub fn restart(&self, delay: Duration) {
        self.started_ms.set(wall_clock_ms());
        self.delay.set(delay);
    }

    pub fn is_due(&self) -> bool {
        Duration::from_millis(wall_clock_ms().abs_diff(self.started_ms.get())) >= self.delay.get()
    }
}
