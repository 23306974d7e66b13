//! The retry policy of the requests with which the control thread checks a store.

use std::time::Duration;

use sakia_io::sync::select::{Either, either};
use sakia_io::{sleep, timeout};
use sakia_remote::StoreError;

/// The interval at which a request without a response is sent again. It bounds the time to notice that a store which
/// hung has recovered.
const RESEND_INTERVAL: Duration = Duration::from_secs(4);

/// The number of attempts of a request that fails quickly, and the delay between them.
const ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends a request, and repeats it after a brief failure, so that a single lost request does not count as an outage.
pub(super) async fn request<T>(send: impl AsyncFn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        match first_response(&send).await {
            Err(
                StoreError::Transient { .. }
                | StoreError::Unknown { timed_out: false, .. }
                | StoreError::InvalidResponse { .. }
                | StoreError::Conflict,
            ) if attempts < ATTEMPTS => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

/// Sends an idempotent request at intervals until there is a response. The first request has the store's whole timeout,
/// so that a store with a high latency passes its checks too.
async fn first_response<T>(send: &impl AsyncFn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    let resend = async {
        sleep(RESEND_INTERVAL).await;
        loop {
            if let Ok(result) = timeout(RESEND_INTERVAL, send()).await {
                return result;
            }
        }
    };
    let (Either::Left(result) | Either::Right(result)) = either(send(), resend).await;
    result
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use sakia_io::now;
    use sakia_io::sim::World;
    use sakia_store::StoreFuture;

    use super::*;

    #[test]
    fn request_outlasts_a_slow_store_and_overtakes_one_that_hung() {
        // The latency of the first request, that of later ones, and the time until a response, in seconds.
        for (first, later, expected) in [(1, 1, 1), (10, 10, 10), (20, 1, 5)] {
            let world = World::new(1);
            let requesting = async move {
                let latency = Cell::new(first);
                let send = || -> StoreFuture<()> {
                    let response = sleep(Duration::from_secs(latency.replace(later)));
                    Box::pin(async move {
                        response.await;
                        Ok(())
                    })
                };
                let started_at = now();
                request(send).await.unwrap();
                now() - started_at
            };
            let elapsed = world.block_on(&world.machine("broker"), Duration::from_mins(1), requesting).unwrap();
            assert_eq!(elapsed.as_secs(), expected);
        }
    }
}
