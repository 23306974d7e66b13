//! A bounded FIFO queue between two tasks of one shard.
//!
//! `push` waits while the queue is full, and `pop` waits while it is empty. Dropping a pending `push` or `pop` future
//! leaves the queue unchanged.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};

struct State<T> {
    items: VecDeque<T>,
    closed: bool,
    pusher: Option<Waker>,
    popper: Option<Waker>,
}

/// A bounded queue with a single producer task and a single consumer task.
pub struct Queue<T> {
    bound: usize,
    state: RefCell<State<T>>,
}

impl<T> Queue<T> {
    /// Creates a queue that holds at most `capacity` items.
    ///
    /// # Panics
    /// If `capacity` is zero.
    #[must_use]
    pub fn new(bound: usize) -> Self {
        assert!(bound > 0, "queue capacity must be positive");
        let state = State { items: VecDeque::new(), closed: false, pusher: None, popper: None };
        Self { bound, state: RefCell::new(state) }
    }

    /// Appends an item, waiting while the queue is full.
    ///
    /// # Errors
    /// Returns the item if the queue is closed.
    pub async fn push(&self, item: T) -> Result<(), T> {
        let mut item = Some(item);
        poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            if state.closed {
                return Poll::Ready(Err(item.take().expect("the future is not polled after completion")));
            }
            if state.items.len() >= self.bound {
                state.pusher = Some(cx.waker().clone());
                return Poll::Pending;
            }
            state.items.push_back(item.take().expect("the future is not polled after completion"));
            if let Some(waker) = state.popper.take() {
                waker.wake();
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Removes the oldest item, waiting while the queue is empty. Returns `None` once the queue is closed and empty.
    pub async fn pop(&self) -> Option<T> {
        poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            if let Some(item) = state.items.pop_front() {
                if let Some(waker) = state.pusher.take() {
                    waker.wake();
                }
                return Poll::Ready(Some(item));
            }
            if state.closed {
                return Poll::Ready(None);
            }
            state.popper = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Closes the queue, so that further pushes fail. Items that are already queued can still be popped.
    pub fn close(&self) {
        let mut state = self.state.borrow_mut();
        state.closed = true;
        for waker in [state.pusher.take(), state.popper.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}
