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
    /// The upper limit of the backoff.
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
pub enum Decision {
    /// Retry after this delay.
    After(Duration),
    /// Stop retrying and return the error to the caller.
    GiveUp,
}

/// The retry state of one request.
#[derive(Clone, Debug)]
pub struct Retries {
    policy: RetryPolicy,
    started: Duration,
    failed: u32,
    bad_replies: u32,
}

impl Retries {
    /// Creates the state for a request whose first attempt starts at `started`.
    ///
    /// # Panics
    /// If the policy allows no attempts.
    #[must_use]
    pub fn new(policy: RetryPolicy, started: Duration) -> Self {
        assert!(policy.attempts_max > 0, "the policy must allow at least one attempt");
        Self { policy, started, failed: 0, bad_replies: 0 }
    }

    /// Records a failed attempt and decides whether to retry.
    ///
    /// `random` selects a delay between zero and the current backoff, so that clients that failed together do not retry
    /// together.
    pub fn decide(&mut self, error: &StoreError, now: Duration, random: u64) -> Decision {
        self.failed += 1;
        let again = match error {
            StoreError::Retry { .. } | StoreError::Unknown { .. } | StoreError::Conflict => true,
            StoreError::BadReply { .. } => {
                self.bad_replies += 1;
                self.bad_replies == 1
            }
            StoreError::Exists | StoreError::Missing | StoreError::OutOfRange { .. } | StoreError::Refused { .. } => {
                false
            }
        };
        if !again || self.failed >= self.policy.attempts_max {
            return Decision::GiveUp;
        }
        let wait = self.wait(random);
        if now + wait > self.started + self.policy.deadline {
            return Decision::GiveUp;
        }
        Decision::After(wait)
    }

    fn wait(&self, random: u64) -> Duration {
        let doublings = (self.failed - 1).min(16);
        let longest = (self.policy.backoff_first * (1 << doublings)).min(self.policy.backoff_max);
        let nanos = u64::try_from(longest.as_nanos()).expect("a backoff is shorter than 500 years");
        Duration::from_nanos(random % (nanos + 1))
    }

    /// Returns the number of failed attempts so far.
    #[must_use]
    pub fn failed(&self) -> u32 {
        self.failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow_down() -> StoreError {
        StoreError::Retry { why: "503".to_owned() }
    }

    const POLICY: RetryPolicy = RetryPolicy {
        attempts_max: 5,
        backoff_first: Duration::from_millis(10),
        backoff_max: Duration::from_millis(35),
        deadline: Duration::from_secs(1),
    };

    #[test]
    fn backoff_doubles_up_to_maximum_until_attempts_are_exhausted() {
        let mut retries = Retries::new(POLICY, Duration::ZERO);
        let mut longest = Vec::new();
        // The random values include the upper bound of each backoff, so the longest delay observed equals that bound.
        for _ in 0..4 {
            let mut wait = Duration::ZERO;
            for random in [u64::MAX, 9_999_999, 10_000_000, 20_000_000, 35_000_000, 1] {
                let mut copy = retries.clone();
                if let Decision::After(w) = copy.decide(&slow_down(), Duration::ZERO, random) {
                    wait = wait.max(w);
                }
            }
            longest.push(wait.as_millis());
            assert_ne!(retries.decide(&slow_down(), Duration::ZERO, 0), Decision::GiveUp);
        }
        assert_eq!(longest, [10, 20, 35, 35]);
        assert_eq!(retries.decide(&slow_down(), Duration::ZERO, 0), Decision::GiveUp);
        assert_eq!(retries.failed(), 5);
    }

    #[test]
    fn no_retry_begins_after_the_deadline() {
        let mut retries = Retries::new(POLICY, Duration::from_secs(3));
        let now = Duration::from_millis(3_999);
        assert_eq!(retries.decide(&slow_down(), now, 2_000_000), Decision::GiveUp);
        let mut retries = Retries::new(POLICY, Duration::from_secs(3));
        assert_eq!(retries.decide(&slow_down(), now, 500_000), Decision::After(Duration::from_micros(500)));
    }

    #[test]
    fn retries_conflicts_and_timeouts_but_not_definite_errors() {
        let first = |error: StoreError| Retries::new(POLICY, Duration::ZERO).decide(&error, Duration::ZERO, 0);
        assert_eq!(first(StoreError::Conflict), Decision::After(Duration::ZERO));
        assert_eq!(first(StoreError::late(Duration::ZERO)), Decision::After(Duration::ZERO));
        assert_eq!(first(StoreError::Exists), Decision::GiveUp);
        assert_eq!(first(StoreError::Missing), Decision::GiveUp);
        assert_eq!(first(StoreError::Refused { why: String::new() }), Decision::GiveUp);
    }

    #[test]
    fn retries_invalid_response_once() {
        let mut retries = Retries::new(POLICY, Duration::ZERO);
        let bad = StoreError::BadReply { why: "short".to_owned() };
        assert_eq!(retries.decide(&bad, Duration::ZERO, 0), Decision::After(Duration::ZERO));
        assert_eq!(retries.decide(&bad, Duration::ZERO, 0), Decision::GiveUp);
    }
}
