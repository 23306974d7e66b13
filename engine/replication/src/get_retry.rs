//! The retry policy for failed GETs of WAL objects (R12).
//!
//! This module performs no I/O. After each failure, [`GetRetry::failed`] decides between retrying and falling back to
//! direct replication (`FollowerState::request_fallback`) for every partition that needs the object.
//!
//! Retries always end. A missing or corrupt object is read at most twice. Other failures, including requests that hang,
//! are retried for at most `remote.wal.fallback.after.ms`.

use std::time::Duration;

use sakia_rate_limiter::Backoff;

use super::limits::{GET_RETRY_BACKOFF_MAX, GET_RETRY_MIN};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GetFailure {
    /// The store returned 404, because the object was deleted or is not visible.
    Missing,
    /// The length, checksum, epoch or offsets do not match the reference.
    Corrupt,
    /// The bucket or the network failed: a 5xx response, a timeout, or a reset or refused connection.
    Other,
}

#[derive(Clone, Copy, Debug)]
pub struct GetRetry {
    /// The time from which failures of the bucket are no longer retried.
    fallback_at: Duration,
    was_missing_or_corrupt: bool,
    backoff: Backoff,
}

impl GetRetry {
    /// Creates the state for an object that is first requested `now`, given `remote.wal.fallback.after.ms`.
    pub fn new(now: Duration, fallback_after: Duration) -> Self {
        let backoff = Backoff::new(GET_RETRY_MIN, GET_RETRY_BACKOFF_MAX);
        Self { fallback_at: now + fallback_after, was_missing_or_corrupt: false, backoff }
    }

    /// Returns the timeout for the next attempt: the time left until fallback, but always enough to receive a response.
    pub fn attempt_timeout(&self, now: Duration) -> Duration {
        self.fallback_at.saturating_sub(now).max(GET_RETRY_BACKOFF_MAX)
    }

    /// Records a failure. Returns the delay before the next attempt, or `None` if the follower must fall back.
    #[must_use]
    pub fn failed(&mut self, failure: GetFailure, is_breaker_open: bool, now: Duration) -> Option<Duration> {
        let must_fall_back = match failure {
            GetFailure::Missing | GetFailure::Corrupt => std::mem::replace(&mut self.was_missing_or_corrupt, true),
            GetFailure::Other => is_breaker_open || now >= self.fallback_at,
        };
        if must_fall_back { None } else { Some(self.backoff.next_delay()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FALLBACK_AFTER: Duration = Duration::from_secs(1);

    fn at(now_ms: u64) -> Duration {
        Duration::from_millis(now_ms)
    }

    #[test]
    fn missing_or_corrupt_object_is_retried_once() {
        for failure in [GetFailure::Missing, GetFailure::Corrupt] {
            let mut retry = GetRetry::new(Duration::ZERO, FALLBACK_AFTER);
            assert!(retry.failed(failure, false, at(0)).is_some());
            assert_eq!(retry.failed(failure, false, at(20)), None);
        }
    }

    #[test]
    fn other_failures_are_retried_until_fallback_time() {
        let mut retry = GetRetry::new(Duration::ZERO, FALLBACK_AFTER);
        let mut now = 0;
        while let Some(after) = retry.failed(GetFailure::Other, false, at(now)) {
            now += u64::try_from(after.as_millis()).expect("backoff fits in u64");
        }
        assert!((1000..1300).contains(&now), "{now}");
    }

    #[test]
    fn hanging_attempt_times_out_at_fallback_time() {
        let mut retry = GetRetry::new(Duration::from_millis(500), FALLBACK_AFTER);
        assert_eq!(retry.attempt_timeout(at(700)), Duration::from_millis(800));
        assert!(retry.failed(GetFailure::Other, false, at(1499)).is_some());
        assert_eq!(retry.attempt_timeout(at(1490)), GET_RETRY_BACKOFF_MAX);
        assert_eq!(retry.failed(GetFailure::Other, false, at(1500)), None);
    }

    #[test]
    fn open_breaker_causes_immediate_fallback() {
        let mut retry = GetRetry::new(Duration::ZERO, FALLBACK_AFTER);
        assert_eq!(retry.failed(GetFailure::Other, true, at(0)), None);
    }
}
