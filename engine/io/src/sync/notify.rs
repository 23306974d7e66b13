//! A notification from one task of a shard to another, similar to Tokio's `Notify`.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// Wakes a single waiting task.
///
/// A notification that arrives while no task is waiting is stored, so it is never lost. Several notifications before
/// one wait count as one. At most one task may wait at a time.
#[derive(Default)]
pub struct Notify {
    is_notified: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Notify {
    /// Wakes the waiting task, or makes the next call of [`Self::wait`] return immediately.
    pub fn notify(&self) {
        self.is_notified.set(true);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Waits for a notification and consumes it. This method is cancel safe.
    pub async fn wait(&self) {
        poll_fn(|cx| {
            if self.is_notified.replace(false) {
                return Poll::Ready(());
            }
            *self.waker.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}
