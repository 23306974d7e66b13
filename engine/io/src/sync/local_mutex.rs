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
pub struct Bell {
    rings: Cell<u64>,
    waiting: RefCell<Vec<Waker>>,
}

impl Bell {
    /// Returns the number of notifications so far. Read it before checking the condition and pass it to
    /// [`Self::changed_since`], so that a notification in between is not lost.
    pub fn rings(&self) -> u64 {
        self.rings.get()
    }

    /// Wakes all waiting tasks.
    pub fn ring(&self) {
        self.rings.set(self.rings.get() + 1);
        for waker in self.waiting.take() {
            waker.wake();
        }
    }

    /// Waits until there has been a notification since [`Self::version`] returned `version`.
    pub async fn after(&self, seen: u64) {
        poll_fn(|context| {
            if self.rings.get() != seen {
                return Poll::Ready(());
            }
            let mut waiting = self.waiting.borrow_mut();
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
pub struct Turn {
    taken: Cell<bool>,
    /// The tickets of the waiting tasks, oldest first. Its length is bounded by the number of tasks that use the mutex.
    queue: RefCell<VecDeque<u64>>,
    next_number: Cell<u64>,
    freed: Bell,
}

/// Unlocks the mutex when dropped.
pub struct Taken<'a>(&'a Turn);

/// A task's entry in the wait queue. Dropping it removes the entry.
struct Waiting<'a> {
    turn: &'a Turn,
    number: u64,
}

impl Turn {
    /// Waits until the mutex is unlocked and all earlier waiters have acquired it or been cancelled, and then locks it.
    pub async fn take(&self) -> Taken<'_> {
        let number = self.next_number.get();
        self.next_number.set(number + 1);
        self.queue.borrow_mut().push_back(number);
        let waiting = Waiting { turn: self, number };
        loop {
            let seen = self.freed.rings();
            let is_first = self.queue.borrow().front() == Some(&number);
            if is_first && !self.taken.replace(true) {
                drop(waiting);
                return Taken(self);
            }
            self.freed.after(seen).await;
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.turn.queue.borrow_mut().retain(|number| *number != self.number);
        // The next waiter may now be at the front of the queue.
        self.turn.freed.ring();
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        assert!(self.0.taken.replace(false), "the mutex is locked while its guard exists");
        self.0.freed.ring();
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
        let turn = Turn::default();
        let mut first = Box::pin(turn.take());
        let Poll::Ready(taken) = first.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("the mutex is unlocked")
        };
        let mut second = Box::pin(turn.take());
        let mut third = pin!(turn.take());
        assert!(!is_ready(second.as_mut()) && !is_ready(third.as_mut()));
        drop(taken);
        let mut late = pin!(turn.take());
        assert!(!is_ready(late.as_mut()), "a new waiter must not overtake earlier ones");
        assert!(!is_ready(third.as_mut()));
        drop(second);
        assert!(is_ready(third.as_mut()));
    }
}
