//! The retry policy for requests to tiered storage.
//!
//! A request that times out is always retried, even if the attempt took longer than the retry deadline. The first
//! corrupt response is always retried too.

use std::mem;
use std::time::Duration;

use sakia_io::{now, random_u64, sleep};
use sakia_remote::StoreError;
use sakia_store::retry::{Decision, Retries, RetryPolicy};

/// The time after which a request is no longer retried.
const TIER_PATIENCE: Duration = Duration::from_secs(30);

/// One attempt is charged at most `RETRY_DEADLINE / MIN_ATTEMPTS`, so that even very slow requests get this many
/// attempts.
const ATTEMPTS_MIN: u32 = 3;

/// Runs a store request until it succeeds, fails permanently, or has been retried for 30 seconds.
///
/// # Errors
/// The error of the last attempt.
pub async fn patiently<T>(mut attempt: impl AsyncFnMut() -> Result<T, StoreError>) -> Result<T, StoreError> {
    let (mut used, mut was_damaged) = (Duration::ZERO, false);
    let mut retries = Retries::new(RetryPolicy { deadline: TIER_PATIENCE, ..RetryPolicy::default() }, used);
    loop {
        let sent_at = now();
        let error = match attempt().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        used += (now() - sent_at).min(TIER_PATIENCE / ATTEMPTS_MIN);
        let is_first_damage = matches!(error, StoreError::BadReply { .. }) && !mem::replace(&mut was_damaged, true);
        match retries.decide(&error, used, random_u64()) {
            Decision::After(wait) => {
                sleep(wait).await;
                used += wait;
            }
            // Callers treat the object as lost after this error, so it needs a second attempt to confirm it.
            Decision::GiveUp if is_first_damage => {}
            Decision::GiveUp => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;

    use super::*;

    /// Counts the attempts for a request whose every attempt outlasts the deadline and then fails with
    /// `error(attempt)`.
    fn attempts(error: fn(u32) -> StoreError) -> u32 {
        let world = World::new(1);
        let ask = async move {
            let mut count = 0;
            let attempt = async || {
                count += 1;
                sleep(2 * TIER_PATIENCE).await;
                Err::<(), _>(error(count))
            };
            assert!(patiently(attempt).await.is_err());
            count
        };
        world.block_on(&world.machine("broker"), Duration::from_hours(1), ask).unwrap()
    }

    #[test]
    fn slow_request_gets_minimum_number_of_attempts() {
        assert_eq!(attempts(|_| StoreError::late(TIER_PATIENCE)), 3);
    }

    #[test]
    fn first_corrupt_response_is_retried_after_deadline() {
        let error = |number: u32| match number {
            1 | 2 => StoreError::late(TIER_PATIENCE),
            _ => StoreError::BadReply { why: "corrupt".to_owned() },
        };
        assert_eq!(attempts(error), 4);
    }
}
