//! The rate limit on denials in the audit log.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use sakia_security::Principal;

const INTERVAL: Duration = Duration::from_secs(10);

/// The numbers of denials that one thread logs per interval. Further ones are counted. The limit for each principal
/// keeps one principal from hiding the others. Admin changes are logged without a limit.
const DENIALS_PER_PRINCIPAL_MAX: u32 = 20;
const DENIALS_MAX: u32 = 200;

#[derive(Default)]
pub(super) struct DenialLimiter {
    state: RefCell<IntervalState>,
}

#[derive(Default)]
struct IntervalState {
    end: Duration,
    /// The lines of each principal in this interval. The total limit bounds the number of entries.
    lines: BTreeMap<Principal, u32>,
    total: u32,
    /// The lines that were suppressed since the last one that was written.
    suppressed: u64,
}

impl DenialLimiter {
    /// Counts lines that the caller has suppressed.
    pub(super) fn add_suppressed(&self, lines: u64) {
        self.state.borrow_mut().suppressed += lines;
    }

    /// If a line about `principal` may be written, returns the number of suppressed lines since the previous one.
    pub(super) fn admit(&self, principal: &Principal, now: Duration) -> Option<u64> {
        let state = &mut *self.state.borrow_mut();
        if now >= state.end {
            *state = IntervalState { end: now + INTERVAL, suppressed: state.suppressed, ..IntervalState::default() };
        }
        let lines = state.lines.get(principal).copied().unwrap_or(0);
        if lines >= DENIALS_PER_PRINCIPAL_MAX || state.total >= DENIALS_MAX {
            state.suppressed += 1;
            return None;
        }
        state.lines.insert(principal.clone(), lines + 1);
        state.total += 1;
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_one_principal_is_counted_and_does_not_hide_another() {
        let limiter = DenialLimiter::default();
        let mallory = Principal::user("mallory");
        assert_eq!((0..1000).filter_map(|_| limiter.admit(&mallory, Duration::ZERO)).count(), 20);
        assert_eq!(limiter.admit(&Principal::user("alice"), Duration::ZERO), Some(980));
        assert_eq!(limiter.admit(&mallory, INTERVAL / 2), None);
        assert_eq!(limiter.admit(&mallory, INTERVAL), Some(1));
    }

    #[test]
    fn many_principals_are_bounded_by_the_total_limit() {
        let limiter = DenialLimiter::default();
        let admitted = (0..1000).filter_map(|n| limiter.admit(&Principal::user(&n.to_string()), Duration::ZERO));
        assert_eq!(admitted.count(), 200);
        assert_eq!(limiter.state.borrow().lines.len(), 200);
    }
}
