//! A channel for a single value, typically the response to a mailbox message.
//!
//! It uses no mailbox capacity, so responses and requests cannot block each other.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

/// The sending half of a oneshot channel.
#[must_use = "dropping the sender closes the channel without a value"]
pub struct Reply<T>(Arc<Mutex<State<T>>>);
/// The receiving half of a oneshot channel. It resolves to `None` if the sender is dropped without sending.
#[must_use = "futures do nothing unless awaited"]
pub struct Answer<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    value: Option<T>,
    waker: Option<Waker>,
    reply_gone: bool,
    answer_gone: bool,
}

pub fn oneshot<T: Send>() -> (Reply<T>, Answer<T>) {
    let state = State { value: None, waker: None, reply_gone: false, answer_gone: false };
    let state = Arc::new(Mutex::new(state));
    (Reply(Arc::clone(&state)), Answer(state))
}

impl<T> fmt::Debug for Reply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OneshotSender")
    }
}

impl<T> fmt::Debug for Answer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OneshotReceiver")
    }
}

fn locked<T>(state: &Mutex<State<T>>) -> MutexGuard<'_, State<T>> {
    // No caller code runs under this lock, so poisoning is ignored.
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Send> Reply<T> {
    /// Sends the value to the receiver.
    ///
    /// # Errors
    /// Returns the value if the receiver was dropped.
    pub fn send(self, value: T) -> Result<(), T> {
        let mut state = locked(&self.0);
        if state.answer_gone {
            return Err(value);
        }
        state.value = Some(value);
        // Dropping `self` wakes the receiver.
        Ok(())
    }

    pub fn is_abandoned(&self) -> bool {
        locked(&self.0).answer_gone
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        let waker = {
            let mut state = locked(&self.0);
            state.reply_gone = true;
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T: Send> Future for Answer<T> {
    type Output = Option<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut state = locked(&self.0);
        if state.reply_gone {
            return Poll::Ready(state.value.take());
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<T> Drop for Answer<T> {
    fn drop(&mut self) {
        let value = {
            let mut state = locked(&self.0);
            state.answer_gone = true;
            state.waker = None;
            state.value.take()
        };
        drop(value);
    }
}
