//! Measures traffic in fixed windows.

use std::time::Duration;

/// The sum of the amounts in the current window. A window lasts one second, and begins with its first amount.
#[derive(Clone, Copy, Default, Debug)]
pub struct WindowedSum {
    end: Duration,
    sum: u64,
}

impl WindowedSum {
    /// Adds `amount` and returns the new sum.
    pub fn add(&mut self, amount: u64, now: Duration) -> u64 {
        if now >= self.end {
            *self = Self { end: now + Duration::from_secs(1), sum: 0 };
        }
        self.sum += amount;
        self.sum
    }
}
