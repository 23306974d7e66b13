//! Lines about trouble that lasts: one in ten seconds, with all that happened since the last. Pure.

use std::cell::Cell;
use std::time::Duration;

/// Between two lines.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// When something was told last, and how much was not told since.
#[derive(Default, Debug)]
pub struct Told(Cell<(Option<Duration>, u64)>);

impl Told {
    /// `amount` more happened. Gives all that happened since the last line, if it is time for one.
    pub fn more(&self, amount: usize, now: Duration) -> Option<u64> {
        let (told_at, untold) = self.0.get();
        let untold = untold.saturating_add(u64::try_from(amount).unwrap_or(u64::MAX));
        if told_at.is_some_and(|at| now < at + LINE_EVERY) {
            self.0.set((told_at, untold));
            return None;
        }
        self.0.set((Some(now), 0));
        Some(untold)
    }
}
