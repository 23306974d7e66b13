//! The rate limit on denials in the audit log, and the form in which it shows strings from clients.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use sakia_security::Principal;

const INTERVAL: Duration = Duration::from_secs(10);

/// The length of the longest string in one line, before it is escaped.
pub(super) const QUOTED_BYTES_MAX: usize = 1024;

/// The numbers of denials that one thread logs per interval. Further ones are counted. The limit for each principal
/// keeps one principal from hiding the others.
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

/// Shows a string in quotes, with escapes and at a bounded length, so that a client cannot forge a field or a line.
pub(crate) struct Quoted<'a>(pub(crate) &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (part, is_truncated) = parts(self.0).next().unwrap_or_default();
        write!(f, "{part:?}{}", if is_truncated { "..." } else { "" })
    }
}

/// Splits a text into parts that [`Quoted`] shows in full. Also returns whether another part follows.
pub(super) fn parts(mut text: &str) -> impl Iterator<Item = (&str, bool)> {
    std::iter::from_fn(move || {
        let (part, rest) = text.split_at(text.floor_char_boundary(QUOTED_BYTES_MAX));
        text = rest;
        (!part.is_empty()).then_some((part, !rest.is_empty()))
    })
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

    #[test]
    fn strings_are_escaped_and_truncated() {
        assert_eq!(Quoted("a\" b=\n\u{1b}[0m\u{202e}").to_string(), r#""a\" b=\n\u{1b}[0m\u{202e}""#);
        assert_eq!(Quoted(&"é".repeat(5000)).to_string(), format!("\"{}\"...", "é".repeat(QUOTED_BYTES_MAX / 2)));
    }

    #[test]
    fn parts_of_a_long_text_are_complete_and_not_truncated() {
        let text = "€".repeat(1000);
        let (parts, continued): (Vec<_>, Vec<_>) = parts(&text).unzip();
        assert_eq!((parts.concat(), continued), (text.clone(), vec![true, true, false]));
        assert!(parts.iter().all(|part| Quoted(part).to_string() == format!("{part:?}")));
    }
}
