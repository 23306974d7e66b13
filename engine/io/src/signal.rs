//! A latched notification that any thread can raise and one waiter consumes.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// A thread-safe notification flag, similar to Tokio's `Notify`. Clones share the same flag.
#[derive(Clone, Default, Debug)]
pub struct Signal(Arc<Mutex<State>>);

#[derive(Default, Debug)]
struct State {
    raised: bool,
    waiting: Vec<Waker>,
}

impl Signal {
    pub fn new() -> Signal {
        Signal::default()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No caller code runs under this lock, so poisoning is ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn raise(&self) {
        let waiting = {
            let mut state = self.lock();
            state.raised = true;
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Waits until the signal is raised and then clears it. If several tasks are waiting, only one of them returns.
    pub async fn wait(&self) {
        poll_fn(|cx| {
            let mut state = self.lock();
            if state.raised {
                state.raised = false;
                return Poll::Ready(());
            }
            if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                state.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }

    pub fn is_raised(&self) -> bool {
        self.lock().raised
    }
}
