//! Decides which failed requests to an object store are retried, and when.
//!
//! The number of attempts is bounded, and no retry starts after the deadline. The caller supplies the time and the
//! randomness.

use std::time::Duration;

use sakia_io::Backoff;
use sakia_remote::request::StoreError;

/// The maximum number of attempts of one request, including the first.
const ATTEMPTS_MAX: u32 = 20;

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The failures of one request.
#[derive(Clone, Debug)]
pub struct StoreRetry {
    deadline: Duration,
    backoff: Backoff,
    failures: u32,
    invalid_responses: u32,
}

impl StoreRetry {
    /// Creates the state of a request for which no retry starts after the time `deadline`.
    pub fn until(deadline: Duration) -> Self {
        Self { deadline, backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX), failures: 0, invalid_responses: 0 }
    }

    /// Records a failed attempt. Returns the delay before the next one, or `None` if there must be none.
    ///
    /// `random` selects a delay between zero and the current backoff, so that clients that failed together do not retry
    /// together.
    #[must_use]
    pub fn failed(&mut self, error: &StoreError, now: Duration, random: u64) -> Option<Duration> {
        self.failures += 1;
        let is_retryable = match error {
            StoreError::Transient { .. } | StoreError::Unknown { .. } | StoreError::Conflict => true,
            StoreError::InvalidResponse { .. } => {
                self.invalid_responses += 1;
                self.invalid_responses == 1
            }
            StoreError::AlreadyExists
            | StoreError::NotFound
            | StoreError::OutOfRange { .. }
            | StoreError::Rejected { .. } => false,
        };
        if !is_retryable || self.failures >= ATTEMPTS_MAX {
            return None;
        }
        let nanos_max = u64::try_from(self.backoff.next_delay().as_nanos()).expect("a backoff is at most BACKOFF_MAX");
        let delay = Duration::from_nanos(random % (nanos_max + 1));
        (now + delay <= self.deadline).then_some(delay)
    }

    pub fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(4);

    fn slow_down() -> StoreError {
        StoreError::Transient { reason: "503".to_owned() }
    }

    #[test]
    fn delay_is_at_most_a_backoff_that_doubles_until_the_attempts_are_exhausted() {
        let mut retry = StoreRetry::until(DEADLINE);
        for backoff_ms in [20, 40, 80, 160, 320].into_iter().chain([500; 14]) {
            let nanos = backoff_ms * 1_000_000;
            assert_eq!(retry.clone().failed(&slow_down(), Duration::ZERO, nanos + 1), Some(Duration::ZERO));
            assert_eq!(retry.failed(&slow_down(), Duration::ZERO, nanos), Some(Duration::from_nanos(nanos)));
        }
        assert_eq!(retry.failed(&slow_down(), Duration::ZERO, 0), None);
        assert_eq!(retry.failures(), 20);
    }

    #[test]
    fn no_retry_begins_after_the_deadline() {
        let delay = |random| StoreRetry::until(DEADLINE).failed(&slow_down(), Duration::from_millis(3_999), random);
        assert_eq!(delay(2_000_000), None);
        assert_eq!(delay(500_000), Some(Duration::from_micros(500)));
    }

    #[test]
    fn retries_conflicts_and_timeouts_but_not_definite_errors() {
        let is_retried = |error: StoreError| StoreRetry::until(DEADLINE).failed(&error, Duration::ZERO, 0).is_some();
        assert!(is_retried(StoreError::Conflict));
        assert!(is_retried(StoreError::timeout(Duration::ZERO)));
        assert!(!is_retried(StoreError::AlreadyExists));
        assert!(!is_retried(StoreError::NotFound));
        assert!(!is_retried(StoreError::Rejected { reason: String::new() }));
    }

    #[test]
    fn retries_invalid_response_once() {
        let mut retry = StoreRetry::until(DEADLINE);
        let invalid = StoreError::InvalidResponse { reason: "short".to_owned() };
        assert_eq!(retry.failed(&invalid, Duration::ZERO, 0), Some(Duration::ZERO));
        assert_eq!(retry.failed(&invalid, Duration::ZERO, 0), None);
    }
}
