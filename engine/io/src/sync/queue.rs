//! A bounded FIFO queue between two tasks of one shard.
//!
//! `push` waits while the queue is full, and `pop` waits while it is empty. Dropping a pending `push` or `pop` future
//! leaves the queue unchanged.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};

struct QueueState<T> {
    items: VecDeque<T>,
    closed: bool,
    producer_waker: Option<Waker>,
    consumer_waker: Option<Waker>,
}

/// A bounded queue with a single producer task and a single consumer task.
pub struct Queue<T> {
    capacity: usize,
    state: RefCell<QueueState<T>>,
}

impl<T> Queue<T> {
    /// Creates a queue that holds at most `capacity` items.
    ///
    /// # Panics
    /// If `capacity` is zero.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        assert!(capacity > 0, "queue capacity must be positive");
        let state = QueueState { items: VecDeque::new(), closed: false, producer_waker: None, consumer_waker: None };
        Self { capacity, state: RefCell::new(state) }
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
            if state.items.len() >= self.capacity {
                state.producer_waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            state.items.push_back(item.take().expect("the future is not polled after completion"));
            if let Some(waker) = state.consumer_waker.take() {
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
                if let Some(waker) = state.producer_waker.take() {
                    waker.wake();
                }
                return Poll::Ready(Some(item));
            }
            if state.closed {
                return Poll::Ready(None);
            }
            state.consumer_waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Closes the queue, so that further pushes fail. Items that are already queued can still be popped.
    pub fn close(&self) {
        let mut state = self.state.borrow_mut();
        state.closed = true;
        for waker in [state.producer_waker.take(), state.consumer_waker.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}
