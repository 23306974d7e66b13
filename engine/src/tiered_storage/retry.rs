//! How often the slow store is asked for the same thing.
//!
//! Always: a request without an answer is sent again, however long it may take; so is one whose answer is the first that was damaged.

use std::mem;
use std::time::Duration;

use sakia_io::{now, random_u64, sleep};
use sakia_remote::StoreError;
use sakia_remote::store::retry::{Decision, Retries, RetryPolicy};

/// How long a request is retried.
const TIER_PATIENCE: Duration = Duration::from_secs(30);

/// No attempt uses up more than one in so many parts of the patience.
const ATTEMPTS_MIN: u32 = 3;

/// Asks the slow store until it answers, cannot answer otherwise, or [`TIER_PATIENCE`] is over.
///
/// # Errors
/// That of the last attempt.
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
            // Callers take an object for lost that ends with this error.
            Decision::GiveUp if is_first_damage => {}
            Decision::GiveUp => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;

    use super::*;

    /// Attempts until it is given up, where each fails as its number says, after more than all of the patience.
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
    fn a_request_is_sent_again_however_long_it_may_take() {
        assert_eq!(attempts(|_| StoreError::late(TIER_PATIENCE)), 3);
    }

    #[test]
    fn one_damaged_answer_is_not_the_last_word() {
        let error = |number: u32| match number {
            1 | 2 => StoreError::late(TIER_PATIENCE),
            _ => StoreError::BadReply { why: "damaged".to_owned() },
        };
        assert_eq!(attempts(error), 4);
    }
}
