//! Waits for the first of two futures to complete. They are polled in a fixed order, which keeps simulations
//! deterministic.

use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::task::Poll;

/// The output of the future that completed first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Either<L, R> {
    Left(L),
    Right(R),
}

/// Returns the output of whichever future completes first, preferring `left` if both are ready.
///
/// The other future is dropped, so both must be cancel safe.
pub async fn either<L: Future, R: Future>(left: L, right: R) -> Either<L::Output, R::Output> {
    let mut left = pin!(left);
    let mut right = pin!(right);
    poll_fn(|cx| {
        if let Poll::Ready(output) = left.as_mut().poll(cx) {
            return Poll::Ready(Either::Left(output));
        }
        right.as_mut().poll(cx).map(Either::Right)
    })
    .await
}

/// Returns the output of `main`, and runs `side` until then. `side` is dropped if it has not finished.
pub async fn alongside<T>(main: impl Future<Output = T>, side: impl Future<Output = ()>) -> T {
    let side = async {
        side.await;
        pending().await
    };
    let (Either::Left(output) | Either::Right(output)) = either(main, side).await;
    output
}
