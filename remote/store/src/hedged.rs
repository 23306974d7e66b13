//! Sends a duplicate of a slow request and uses the first conclusive response.
//!
//! Hedging a PUT is safe because both attempts are create-only and send the same bytes under the same key (R13). The
//! store accepts one of them and reports to the other that the key exists, after which the caller reads the object to
//! verify that it is its own.
//!
//! Dropping the future does not cancel requests that were already sent.

use std::cell::RefCell;
use std::future::poll_fn;

use sakia_io::{now, timeout};
use sakia_remote::request::StoreError;

use super::StoreFuture;
use super::hedge::HedgePolicy;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HedgeOutcome {
    Once,
    Twice,
}

/// A predicate for errors that decide the request without waiting for the other attempt.
type IsFinal = fn(&StoreError) -> bool;

/// Sends `request`, and sends it again if it is still pending after [`HedgePolicy::delay`] and the budget allows it.
pub async fn hedged<T>(
    hedge: &RefCell<HedgePolicy>,
    request: impl Fn() -> StoreFuture<T>,
    is_final: IsFinal,
) -> (HedgeOutcome, Result<T, StoreError>) {
    let started = now();
    let mut first = request();
    let delay = hedge.borrow().delay();
    let early = match delay {
        Some(delay) => timeout(delay, &mut first).await.ok(),
        None => Some((&mut first).await),
    };
    let (sent, outcome) = match early {
        Some(outcome) => (HedgeOutcome::Once, outcome),
        None if !hedge.borrow_mut().try_acquire() => (HedgeOutcome::Once, first.await),
        None => (HedgeOutcome::Twice, first_response(first, request(), is_final).await),
    };
    if outcome.is_ok() {
        hedge.borrow_mut().record_latency(now() - started);
    }
    (sent, outcome)
}

/// Returns the first success or final error. If both attempts fail otherwise, returns the more informative error.
async fn first_response<T>(
    mut first: StoreFuture<T>,
    mut second: StoreFuture<T>,
    is_final: IsFinal,
) -> Result<T, StoreError> {
    let mut first_ended = false;
    let outcome = poll_fn(|cx| {
        let outcome = first.as_mut().poll(cx);
        first_ended = outcome.is_ready();
        if first_ended { outcome } else { second.as_mut().poll(cx) }
    })
    .await;
    let error = match outcome {
        Ok(value) => return Ok(value),
        Err(error) if is_final(&error) => return Err(error),
        Err(error) => error,
    };
    let rest = if first_ended { second.await } else { first.await };
    // An existing key is a definite result, regardless of how the other attempt failed.
    rest.map_err(|last| if error == StoreError::AlreadyExists { error } else { last })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_io::sleep;

    use super::*;

    fn ms(number: u64) -> Duration {
        Duration::from_millis(number)
    }

    /// Returns a policy that has seen only 5 ms latencies.
    fn warmed_up_policy() -> RefCell<HedgePolicy> {
        let mut hedge = HedgePolicy::new(5);
        (0..100).for_each(|_| hedge.record_latency(ms(5)));
        RefCell::new(hedge)
    }

    type Script = &'static [(u64, Result<u64, StoreError>)];

    /// Runs a hedged request whose attempts follow `script`, a list of delays in milliseconds and results.
    ///
    /// Returns whether it was hedged, its result, its duration and the number of attempts.
    fn run(script: Script, is_final: IsFinal) -> (HedgeOutcome, Result<u64, StoreError>, Duration, usize) {
        let world = World::new(1);
        let machine = world.machine("one");
        let done = world.block_on(&machine, Duration::from_secs(60), async move {
            let sent = Cell::new(0);
            let hedge = warmed_up_policy();
            let request = || -> StoreFuture<u64> {
                let (after, outcome) = script[sent.get()].clone();
                sent.set(sent.get() + 1);
                Box::pin(async move {
                    sleep(ms(after)).await;
                    outcome
                })
            };
            let started = now();
            let (how, outcome) = hedged(&hedge, request, is_final).await;
            (how, outcome, now() - started, sent.get())
        });
        done.expect("the request completes")
    }

    const UNKNOWN: StoreError = StoreError::Conflict;

    #[test]
    fn hedges_only_slow_requests_and_uses_first_response() {
        assert_eq!(run(&[(4, Ok(1))], |_| false), (HedgeOutcome::Once, Ok(1), ms(4), 1));
        assert_eq!(run(&[(900, Ok(1)), (4, Ok(2))], |_| false), (HedgeOutcome::Twice, Ok(2), ms(9), 2));
        assert_eq!(run(&[(7, Ok(1)), (900, Ok(2))], |_| false), (HedgeOutcome::Twice, Ok(1), ms(7), 2));
    }

    #[test]
    fn success_overrides_already_exists_which_overrides_other_errors() {
        let exists = || Err(StoreError::AlreadyExists);
        assert_eq!(run(&[(30, Ok(1)), (4, Err(StoreError::AlreadyExists))], |_| false).1, Ok(1));
        assert_eq!(run(&[(30, Err(UNKNOWN)), (4, Err(StoreError::AlreadyExists))], |_| false).1, exists());
        assert_eq!(run(&[(30, Err(StoreError::AlreadyExists)), (4, Err(UNKNOWN))], |_| false).1, exists());
        assert_eq!(run(&[(30, Err(UNKNOWN)), (400, Ok(2))], |_| false).1, Ok(2));
    }

    #[test]
    fn final_error_does_not_wait_for_other_attempt() {
        let missing = |error: &StoreError| *error == StoreError::NotFound;
        let (_, outcome, took, _) = run(&[(30, Ok(1)), (4, Err(StoreError::NotFound))], missing);
        assert_eq!((outcome, took), (Err(StoreError::NotFound), ms(9)));
    }
}
