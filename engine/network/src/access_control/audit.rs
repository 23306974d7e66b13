//! The rate limits of the audit log, and the form in which it shows strings from clients.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use sakia_security::Principal;

const INTERVAL: Duration = Duration::from_secs(10);

/// The number of characters after which a string is truncated.
const QUOTED_CHARS_MAX: usize = 1024;

/// The numbers of lines that one thread writes per interval. Further lines are counted.
#[derive(Clone, Copy)]
pub(super) struct AuditLimits {
    /// The limit for each principal, which keeps one principal from hiding the others.
    per_principal: u32,
    total: u32,
}

pub(super) const DENIAL_LIMITS: AuditLimits = AuditLimits { per_principal: 20, total: 200 };
pub(super) const CHANGE_LIMITS: AuditLimits = AuditLimits { per_principal: 1000, total: 10_000 };

/// Limits the lines of one kind.
pub(super) struct AuditLimiter {
    limits: AuditLimits,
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

impl AuditLimiter {
    pub(super) fn new(limits: AuditLimits) -> Self {
        Self { limits, state: RefCell::default() }
    }

    /// If a line about `principal` may be written, returns the number of suppressed lines since the previous one.
    pub(super) fn admit(&self, principal: &Principal, now: Duration) -> Option<u64> {
        let state = &mut *self.state.borrow_mut();
        if now >= state.end {
            *state = IntervalState { end: now + INTERVAL, suppressed: state.suppressed, ..IntervalState::default() };
        }
        let lines = state.lines.get(principal).copied().unwrap_or(0);
        if lines >= self.limits.per_principal || state.total >= self.limits.total {
            state.suppressed += 1;
            return None;
        }
        state.lines.insert(principal.clone(), lines + 1);
        state.total += 1;
        Some(std::mem::take(&mut state.suppressed))
    }
}

/// Shows a string in quotes, with escapes and at a bounded length, so that a client cannot forge a field or a line.
pub(super) struct Quoted<'a>(pub(super) &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.char_indices().nth(QUOTED_CHARS_MAX) {
            Some((end, _)) => write!(f, "{:?}...", &self.0[..end]),
            None => write!(f, "{:?}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_one_principal_is_counted_and_does_not_hide_another() {
        let limiter = AuditLimiter::new(DENIAL_LIMITS);
        let mallory = Principal::user("mallory");
        assert_eq!((0..1000).filter_map(|_| limiter.admit(&mallory, Duration::ZERO)).count(), 20);
        assert_eq!(limiter.admit(&Principal::user("alice"), Duration::ZERO), Some(980));
        assert_eq!(limiter.admit(&mallory, INTERVAL / 2), None);
        assert_eq!(limiter.admit(&mallory, INTERVAL), Some(1));
    }

    #[test]
    fn many_principals_are_bounded_by_the_total_limit() {
        let limiter = AuditLimiter::new(DENIAL_LIMITS);
        let admitted = (0..1000).filter_map(|n| limiter.admit(&Principal::user(&n.to_string()), Duration::ZERO));
        assert_eq!(admitted.count(), 200);
        assert_eq!(limiter.state.borrow().lines.len(), 200);
    }

    #[test]
    fn strings_are_escaped_and_truncated() {
        assert_eq!(Quoted("a\" b=\n\u{1b}[0m\u{202e}").to_string(), r#""a\" b=\n\u{1b}[0m\u{202e}""#);
        assert_eq!(Quoted(&"é".repeat(5000)).to_string(), format!("\"{}\"...", "é".repeat(QUOTED_CHARS_MAX)));
    }
}
