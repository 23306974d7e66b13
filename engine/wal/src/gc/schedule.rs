//! Spaces out the listings that search for orphaned objects, while they find none.
//!
//! Such objects appear when a broker registers or becomes inactive, and rarely later, when a delayed upload completes.
//! Each pause is therefore as long as the time since the last such change or finding, up to a day. This module performs
//! no I/O.

use std::time::Duration;

/// The longest pause between two listings.
const PAUSE_MAX: Duration = Duration::from_hours(24);

/// Decides which of the regular passes of a collector list the bucket. All times are monotonic.
#[derive(Clone, Default)]
pub(crate) struct ListingSchedule {
    listed_at: Duration,
    found_at: Duration,
}

impl ListingSchedule {
    /// `changed_at` is the time at which this broker's registration or the set of active brokers last changed.
    pub fn is_due(&self, changed_at: Duration, now: Duration) -> bool {
        let pause = self.listed_at.saturating_sub(self.found_at.max(changed_at));
        now >= self.listed_at + pause.min(PAUSE_MAX)
    }

    /// Records a successful listing, and whether it has found objects that this collector has to delete, now or later.
    pub fn record(&mut self, has_found: bool, started_at: Duration) {
        self.listed_at = started_at;
        if has_found {
            self.found_at = started_at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_day_and_end_with_a_change_or_a_finding() {
        let mut schedule = ListingSchedule::default();
        let mut listings = Vec::new();
        for hour in 1..=110 {
            let changed_at = Duration::from_hours(if hour < 90 { 0 } else { 90 });
            if schedule.is_due(changed_at, Duration::from_hours(hour)) {
                schedule.record(hour == 98, Duration::from_hours(hour));
                listings.push(hour);
            }
        }
        assert_eq!(listings, [1, 2, 4, 8, 16, 32, 56, 80, 90, 91, 92, 94, 98, 99, 100, 102, 106]);
    }
}
