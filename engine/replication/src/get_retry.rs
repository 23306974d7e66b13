//! The retry policy for failed GETs of WAL objects (R12).
//!
//! This module performs no I/O. After each failure, [`GetRetry::failed`] decides between retrying and falling back to
//! direct replication (`FollowerState::request_fallback`) for every partition that needs the object.
//!
//! Retries always end. A missing or corrupt object is read at most twice. Other failures, including requests that hang,
//! are retried for at most `remote.wal.fallback.after.ms`.

use std::time::Duration;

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

/// The action to take after a failed GET.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum RetryDecision {
    /// Retry after this backoff.
    Retry { after: Duration },
    /// Fall back to direct replication for the object's partitions.
    Fallback,
}

#[derive(Clone, Copy, Debug)]
pub struct GetRetry {
    started_at: Duration,
    rechecked: Option<GetFailure>,
    attempts: u32,
}

impl GetRetry {
    /// Creates the state for an object that is first requested at the given time.
    pub const fn new(started_at: Duration) -> Self {
        Self { started_at, rechecked: None, attempts: 0 }
    }

    /// Returns the timeout for the next attempt: the time left until fallback, but always enough to receive a response.
    pub fn attempt_timeout(&self, at: FailureTime) -> Duration {
        self.time_left(at).max(GET_RETRY_BACKOFF_MAX)
    }

    fn time_left(&self, at: FailureTime) -> Duration {
        (self.started_at + at.fallback_after).saturating_sub(at.now)
    }

    /// Records a failure and decides whether to retry, given the current state of the bucket's circuit breaker.
    pub fn failed(&mut self, failure: GetFailure, breaker: BreakerView, at: FailureTime) -> RetryDecision {
        let backoff = GET_RETRY_MIN.saturating_mul(1 << self.attempts.min(8)).min(GET_RETRY_BACKOFF_MAX);
        self.attempts += 1;
        let again = RetryDecision::Retry { after: backoff };
        match failure {
            GetFailure::Missing | GetFailure::Corrupt => match self.rechecked.replace(failure) {
                None => again,
                Some(_) => RetryDecision::Fallback,
            },
            GetFailure::Other if breaker == BreakerView::Open => RetryDecision::Fallback,
            GetFailure::Other if self.time_left(at).is_zero() => RetryDecision::Fallback,
            GetFailure::Other => again,
        }
    }
}

/// The state of the bucket's circuit breaker at the time of a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BreakerView {
    /// Requests are admitted.
    Closed,
    /// Requests are rejected.
    Open,
}

/// The timing inputs of a retry decision.
#[derive(Clone, Copy, Debug)]
pub struct FailureTime {
    /// The current time since broker start.
    pub now: Duration,
    /// The value of `remote.wal.fallback.after.ms`.
    pub fallback_after: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(now_ms: u64) -> FailureTime {
        FailureTime { now: Duration::from_millis(now_ms), fallback_after: Duration::from_millis(1000) }
    }

    #[test]
    fn missing_or_corrupt_object_is_retried_once() {
        for failure in [GetFailure::Missing, GetFailure::Corrupt] {
            let mut retry = GetRetry::new(Duration::ZERO);
            assert!(matches!(retry.failed(failure, BreakerView::Closed, at(0)), RetryDecision::Retry { .. }));
            assert_eq!(retry.failed(failure, BreakerView::Closed, at(20)), RetryDecision::Fallback);
        }
    }

    #[test]
    fn other_failures_are_retried_until_fallback_time() {
        let mut retry = GetRetry::new(Duration::ZERO);
        let mut now = 0;
        while let RetryDecision::Retry { after } = retry.failed(GetFailure::Other, BreakerView::Closed, at(now)) {
            now += u64::try_from(after.as_millis()).expect("backoff fits in u64");
        }
        assert!((1000..1300).contains(&now), "{now}");
    }

    #[test]
    fn hanging_attempt_times_out_at_fallback_time() {
        let mut retry = GetRetry::new(Duration::from_millis(500));
        assert_eq!(retry.attempt_timeout(at(700)), Duration::from_millis(800));
        assert!(matches!(retry.failed(GetFailure::Other, BreakerView::Closed, at(1499)), RetryDecision::Retry { .. }));
        assert_eq!(retry.attempt_timeout(at(1490)), GET_RETRY_BACKOFF_MAX);
        assert_eq!(retry.failed(GetFailure::Other, BreakerView::Closed, at(1500)), RetryDecision::Fallback);
    }

    #[test]
    fn open_breaker_causes_immediate_fallback() {
        let mut retry = GetRetry::new(Duration::ZERO);
        assert_eq!(retry.failed(GetFailure::Other, BreakerView::Open, at(0)), RetryDecision::Fallback);
    }
}
