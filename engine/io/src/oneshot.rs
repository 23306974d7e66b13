//! A channel for a single value, typically the response to a mailbox message.
//!
//! It uses no mailbox capacity, so responses and requests cannot block each other.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

#[must_use = "dropping the sender closes the channel without a value"]
pub struct OneshotSender<T>(Arc<Mutex<State<T>>>);
/// The receiving half of a oneshot channel. It resolves to `None` if the sender is dropped without sending.
#[must_use = "futures do nothing unless awaited"]
pub struct OneshotReceiver<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    value: Option<T>,
    waker: Option<Waker>,
    sender_dropped: bool,
    receiver_dropped: bool,
}

pub fn oneshot<T: Send>() -> (OneshotSender<T>, OneshotReceiver<T>) {
    let state = State { value: None, waker: None, sender_dropped: false, receiver_dropped: false };
    let state = Arc::new(Mutex::new(state));
    (OneshotSender(Arc::clone(&state)), OneshotReceiver(state))
}

fn lock<T>(state: &Mutex<State<T>>) -> MutexGuard<'_, State<T>> {
    // No caller code runs under this lock, so poisoning is ignored.
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Send> OneshotSender<T> {
    /// Sends the value and wakes the receiver.
    ///
    /// # Errors
    /// Returns the value if the receiver was dropped.
    pub fn send(self, value: T) -> Result<(), T> {
        let mut state = lock(&self.0);
        if state.receiver_dropped {
            return Err(value);
        }
        state.value = Some(value);
        // Dropping `self` wakes the receiver.
        Ok(())
    }

    pub fn is_closed(&self) -> bool {
        lock(&self.0).receiver_dropped
    }
}

impl<T> Drop for OneshotSender<T> {
    fn drop(&mut self) {
        let waker = {
            let mut state = lock(&self.0);
            state.sender_dropped = true;
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T: Send> Future for OneshotReceiver<T> {
    type Output = Option<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut state = lock(&self.0);
        if state.sender_dropped {
            return Poll::Ready(state.value.take());
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<T> Drop for OneshotReceiver<T> {
    fn drop(&mut self) {
        let value = {
            let mut state = lock(&self.0);
            state.receiver_dropped = true;
            state.waker = None;
            state.value.take()
        };
        drop(value);
    }
}
