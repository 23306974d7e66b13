//! The retry policy for requests to tiered storage.
//!
//! A request that times out is always retried, even if the attempt took longer than the retry deadline. The first
//! corrupt response is always retried too.

use std::mem;
use std::time::Duration;

use sakia_io::{now, random_u64, sleep};
use sakia_remote::StoreError;
use sakia_store::retry::StoreRetry;

/// The time after which a request fails instead of being retried. The work is not lost: a consumer fetches again, and
/// a background task repeats it in its next run.
const RETRY_DEADLINE: Duration = Duration::from_secs(30);

/// One attempt is charged at most `RETRY_DEADLINE / MIN_ATTEMPTS`, so that even very slow requests get this many
/// attempts.
const MIN_ATTEMPTS: u32 = 3;

/// Runs a store request until it succeeds, fails permanently, or has been retried for 30 seconds.
///
/// # Errors
/// Returns the error of the last attempt. [`StoreError::InvalidResponse`] is returned only once it has occurred twice
/// or the time has run out.
pub async fn with_retry<T>(mut attempt: impl AsyncFnMut() -> Result<T, StoreError>) -> Result<T, StoreError> {
    let mut elapsed = Duration::ZERO;
    let mut saw_corruption = false;
    let mut retry = StoreRetry::until(RETRY_DEADLINE);
    loop {
        let sent_at = now();
        let error = match attempt().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        elapsed += (now() - sent_at).min(RETRY_DEADLINE / MIN_ATTEMPTS);
        let is_first_corruption =
            matches!(error, StoreError::InvalidResponse { .. }) && !mem::replace(&mut saw_corruption, true);
        match retry.failed(&error, elapsed, random_u64()) {
            Some(delay) => {
                sleep(delay).await;
                elapsed += delay;
            }
            // Callers treat the object as lost after this error, so it needs a second attempt to confirm it.
            None if is_first_corruption => {}
            None => return Err(error),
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
        let request = async move {
            let mut count = 0;
            let attempt = async || {
                count += 1;
                sleep(2 * RETRY_DEADLINE).await;
                Err::<(), _>(error(count))
            };
            assert!(with_retry(attempt).await.is_err());
            count
        };
        world.block_on(&world.machine("broker"), Duration::from_hours(1), request).unwrap()
    }

    #[test]
    fn slow_request_gets_minimum_number_of_attempts() {
        assert_eq!(attempts(|_| StoreError::timeout(RETRY_DEADLINE)), 3);
    }

    #[test]
    fn first_corrupt_response_is_retried_after_deadline() {
        let error = |number: u32| match number {
            1 | 2 => StoreError::timeout(RETRY_DEADLINE),
            _ => StoreError::InvalidResponse { reason: "corrupt".to_owned() },
        };
        assert_eq!(attempts(error), 4);
    }
}
