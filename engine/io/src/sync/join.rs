//! Runs futures concurrently within the caller's task, so that they can borrow from it. They are polled in order.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

/// Returns the outputs of all futures, in their order.
pub async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut slots: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
    poll_fn(|context| {
        let mut is_complete = true;
        for (future, output) in &mut slots {
            is_complete &= poll_into(future.as_mut(), output, context);
        }
        if is_complete { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    slots.into_iter().filter_map(|(_, output)| output).collect()
}

pub async fn join<A: Future, B: Future>(first: A, second: B) -> (A::Output, B::Output) {
    let mut first = pin!(first);
    let mut second = pin!(second);
    let mut outputs = (None, None);
    poll_fn(|context| {
        let has_first = poll_into(first.as_mut(), &mut outputs.0, context);
        let has_second = poll_into(second.as_mut(), &mut outputs.1, context);
        if !(has_first && has_second) {
            return Poll::Pending;
        }
        Poll::Ready(outputs.0.take().zip(outputs.1.take()).expect("both futures have completed"))
    })
    .await
}

/// Polls a future unless it has completed, and returns whether `output` holds its result.
fn poll_into<F: Future>(future: Pin<&mut F>, output: &mut Option<F::Output>, context: &mut Context<'_>) -> bool {
    if output.is_none()
        && let Poll::Ready(value) = future.poll(context)
    {
        *output = Some(value);
    }
    output.is_some()
}
