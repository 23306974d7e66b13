//! A fair async mutex for the tasks of one shard, and the broadcast notification that it is built on.
//!
//! Waiting on either type is cancel safe. A dropped wait leaves only its waker behind, which the next notification
//! removes. Each task's waker is stored once, so dropped waits do not accumulate.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// Wakes every task that is waiting for a change. Each notification increments a version, so that none is missed.
#[derive(Default)]
pub struct BroadcastNotify {
    version: Cell<u64>,
    wakers: RefCell<Vec<Waker>>,
}

impl BroadcastNotify {
    /// Returns the number of notifications so far. Read it before checking the condition and pass it to
    /// [`Self::changed_since`], so that a notification in between is not lost.
    pub fn version(&self) -> u64 {
        self.version.get()
    }

    pub fn notify_all(&self) {
        self.version.set(self.version.get() + 1);
        for waker in self.wakers.take() {
            waker.wake();
        }
    }

    /// Waits until there has been a notification since [`Self::version`] returned `version`.
    pub async fn changed_since(&self, version: u64) {
        poll_fn(|context| {
            if self.version.get() != version {
                return Poll::Ready(());
            }
            let mut waiting = self.wakers.borrow_mut();
            if !waiting.iter().any(|waker| waker.will_wake(context.waker())) {
                waiting.push(context.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

/// A mutex that can be held across `.await` points. Tasks acquire it in FIFO order, so a busy task cannot starve the
/// others. It guards a critical section and contains no data.
#[derive(Default)]
pub struct LocalMutex {
    is_locked: Cell<bool>,
    /// The tickets of the waiting tasks, oldest first. Its length is bounded by the number of tasks that use the mutex.
    queue: RefCell<VecDeque<u64>>,
    next_ticket: Cell<u64>,
    released: BroadcastNotify,
}

/// Unlocks the mutex when dropped.
pub struct LocalMutexGuard<'a>(&'a LocalMutex);

/// A task's entry in the wait queue. Dropping it removes the entry.
struct QueueEntry<'a> {
    mutex: &'a LocalMutex,
    ticket: u64,
}

impl LocalMutex {
    /// Returns whether a task holds the mutex or is waiting for it.
    pub fn is_locked(&self) -> bool {
        self.is_locked.get() || !self.queue.borrow().is_empty()
    }

    /// Waits until the mutex is unlocked and all earlier waiters have acquired it or been cancelled, and then locks it.
    pub async fn lock(&self) -> LocalMutexGuard<'_> {
        let ticket = self.next_ticket.get();
        self.next_ticket.set(ticket + 1);
        self.queue.borrow_mut().push_back(ticket);
        let waiting = QueueEntry { mutex: self, ticket };
        loop {
            let version = self.released.version();
            let is_first = self.queue.borrow().front() == Some(&ticket);
            if is_first && !self.is_locked.replace(true) {
                drop(waiting);
                return LocalMutexGuard(self);
            }
            self.released.changed_since(version).await;
        }
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.mutex.queue.borrow_mut().retain(|ticket| *ticket != self.ticket);
        // The next waiter may now be at the front of the queue.
        self.mutex.released.notify_all();
    }
}

impl Drop for LocalMutexGuard<'_> {
    fn drop(&mut self) {
        assert!(self.0.is_locked.replace(false), "the mutex is locked while its guard exists");
        self.0.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::Context;

    use super::*;

    fn is_ready(future: std::pin::Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn waiters_acquire_in_fifo_order_and_cancelled_waiters_leave_the_queue() {
        let mutex = LocalMutex::default();
        let mut first = Box::pin(mutex.lock());
        let Poll::Ready(guard) = first.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("the mutex is unlocked")
        };
        let mut second = Box::pin(mutex.lock());
        let mut third = pin!(mutex.lock());
        assert!(!is_ready(second.as_mut()) && !is_ready(third.as_mut()));
        drop(guard);
        let mut late = pin!(mutex.lock());
        assert!(!is_ready(late.as_mut()), "a new waiter must not overtake earlier ones");
        assert!(!is_ready(third.as_mut()));
        drop(second);
        assert!(is_ready(third.as_mut()));
    }
}
