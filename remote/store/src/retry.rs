//! The retry policy for object store requests: exponential backoff with full jitter.
//!
//! The number of attempts is bounded, and no retry starts after the deadline. The caller supplies the time and the
//! randomness.

use std::time::Duration;

use sakia_remote::request::StoreError;

/// The limits and backoff for retrying one request.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The maximum number of attempts, including the first.
    pub attempts_max: u32,
    /// The maximum backoff before the first retry. It doubles with each further retry.
    pub backoff_first: Duration,
    pub backoff_max: Duration,
    /// The time after the first attempt beyond which no retry starts.
    pub deadline: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            attempts_max: 20,
            backoff_first: Duration::from_millis(20),
            backoff_max: Duration::from_millis(500),
            deadline: Duration::from_secs(5),
        }
    }
}

/// The action to take after a failed attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryAction {
    RetryAfter(Duration),
    /// Stop retrying and return the error to the caller.
    Abort,
}

#[derive(Clone, Debug)]
pub struct RetryState {
    policy: RetryPolicy,
    started: Duration,
    failed: u32,
    invalid_responses: u32,
}

impl RetryState {
    /// Creates the state for a request whose first attempt starts at `started`.
    ///
    /// # Panics
    /// If the policy allows no attempts.
    pub fn new(policy: RetryPolicy, started: Duration) -> Self {
        assert!(policy.attempts_max > 0, "the policy must allow at least one attempt");
        Self { policy, started, failed: 0, invalid_responses: 0 }
    }

    /// Records a failed attempt and decides whether to retry.
    ///
    /// `random` selects a delay between zero and the current backoff, so that clients that failed together do not retry
    /// together.
    pub fn decide(&mut self, error: &StoreError, now: Duration, random: u64) -> RetryAction {
        self.failed += 1;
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
        if !is_retryable || self.failed >= self.policy.attempts_max {
            return RetryAction::Abort;
        }
        let wait = self.wait(random);
        if now + wait > self.started + self.policy.deadline {
            return RetryAction::Abort;
        }
        RetryAction::RetryAfter(wait)
    }

    fn wait(&self, random: u64) -> Duration {
        let doublings = (self.failed - 1).min(16);
        let longest = (self.policy.backoff_first * (1 << doublings)).min(self.policy.backoff_max);
        let nanos = u64::try_from(longest.as_nanos()).expect("a backoff is shorter than 500 years");
        Duration::from_nanos(random % (nanos + 1))
    }

    /// Returns the number of failed attempts so far.
    pub fn failed(&self) -> u32 {
        self.failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow_down() -> StoreError {
        StoreError::Transient { reason: "503".to_owned() }
    }

    const POLICY: RetryPolicy = RetryPolicy {
        attempts_max: 5,
        backoff_first: Duration::from_millis(10),
        backoff_max: Duration::from_millis(35),
        deadline: Duration::from_secs(1),
    };

    #[test]
    fn backoff_doubles_up_to_maximum_until_attempts_are_exhausted() {
        let mut retries = RetryState::new(POLICY, Duration::ZERO);
        let mut longest = Vec::new();
        // The random values include the upper bound of each backoff, so the longest delay observed equals that bound.
        for _ in 0..4 {
            let mut wait = Duration::ZERO;
            for random in [u64::MAX, 9_999_999, 10_000_000, 20_000_000, 35_000_000, 1] {
                let mut copy = retries.clone();
                if let RetryAction::RetryAfter(w) = copy.decide(&slow_down(), Duration::ZERO, random) {
                    wait = wait.max(w);
                }
            }
            longest.push(wait.as_millis());
            assert_ne!(retries.decide(&slow_down(), Duration::ZERO, 0), RetryAction::Abort);
        }
        assert_eq!(longest, [10, 20, 35, 35]);
        assert_eq!(retries.decide(&slow_down(), Duration::ZERO, 0), RetryAction::Abort);
        assert_eq!(retries.failed(), 5);
    }

    #[test]
    fn no_retry_begins_after_the_deadline() {
        let mut retries = RetryState::new(POLICY, Duration::from_secs(3));
        let now = Duration::from_millis(3_999);
        assert_eq!(retries.decide(&slow_down(), now, 2_000_000), RetryAction::Abort);
        let mut retries = RetryState::new(POLICY, Duration::from_secs(3));
        assert_eq!(retries.decide(&slow_down(), now, 500_000), RetryAction::RetryAfter(Duration::from_micros(500)));
    }

    #[test]
    fn retries_conflicts_and_timeouts_but_not_definite_errors() {
        let first = |error: StoreError| RetryState::new(POLICY, Duration::ZERO).decide(&error, Duration::ZERO, 0);
        assert_eq!(first(StoreError::Conflict), RetryAction::RetryAfter(Duration::ZERO));
        assert_eq!(first(StoreError::timeout(Duration::ZERO)), RetryAction::RetryAfter(Duration::ZERO));
        assert_eq!(first(StoreError::AlreadyExists), RetryAction::Abort);
        assert_eq!(first(StoreError::NotFound), RetryAction::Abort);
        assert_eq!(first(StoreError::Rejected { reason: String::new() }), RetryAction::Abort);
    }

    #[test]
    fn retries_invalid_response_once() {
        let mut retries = RetryState::new(POLICY, Duration::ZERO);
        let bad = StoreError::InvalidResponse { reason: "short".to_owned() };
        assert_eq!(retries.decide(&bad, Duration::ZERO, 0), RetryAction::RetryAfter(Duration::ZERO));
        assert_eq!(retries.decide(&bad, Duration::ZERO, 0), RetryAction::Abort);
    }
}
