//! A fair counting semaphore for the tasks of one shard.
//!
//! It limits concurrency, for example of cold segment reads, and memory, for example the bytes of responses that
//! clients have not read yet.
//!
//! Waiters are served in FIFO order, so small requests cannot starve a large one. A [`Permit`] releases its units when
//! it is dropped, even if its task is cancelled.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use crate::Signal;

/// An acquisition receives at most the available units divided by this, unless its minimum is larger. Grants shrink as
/// the semaphore fills up, so a few slow holders cannot exhaust it.
const GRANT_DIVISOR: usize = 4;

/// A counting semaphore whose permits hold a variable number of units.
pub struct Semaphore {
    capacity: usize,
    state: RefCell<SemaphoreState>,
}

#[derive(Default)]
struct SemaphoreState {
    acquired: usize,
    /// The waiting tasks, oldest first. A cancelled task removes itself.
    waiters: VecDeque<Rc<Signal>>,
}

impl Semaphore {
    pub fn new(capacity: usize) -> Rc<Self> {
        Rc::new(Self { capacity, state: RefCell::default() })
    }

    /// Acquires exactly one unit, waiting until it is available.
    pub async fn acquire_one(self: &Rc<Self>) -> Permit {
        self.acquire(1, 1).await
    }

    /// Acquires one unit if that is possible without waiting.
    pub fn try_acquire_one(self: &Rc<Self>) -> Option<Permit> {
        self.try_acquire(1, 1, None)
    }

    /// Acquires between `min_units` and `max_units`. The grant is smaller than `max_units` when few units are
    /// available. The minimum is capped at `max_units` and at the capacity.
    ///
    /// Waits while less than the minimum is available or earlier tasks are waiting. This method is cancel safe.
    pub async fn acquire(self: &Rc<Self>, max_units: usize, min_units: usize) -> Permit {
        let min_units = min_units.min(max_units).min(self.capacity);
        let mut entry = None;
        loop {
            if let Some(permit) = self.try_acquire(max_units, min_units, entry.as_ref()) {
                return permit;
            }
            let entry = entry.get_or_insert_with(|| QueueEntry::new(self));
            entry.waiter.wait().await;
        }
    }

    fn try_acquire(self: &Rc<Self>, max_units: usize, min_units: usize, entry: Option<&QueueEntry>) -> Option<Permit> {
        let mut state = self.state.borrow_mut();
        let is_first = match (state.waiters.front(), entry) {
            (None, _) => true,
            (Some(first), Some(entry)) => Rc::ptr_eq(first, &entry.waiter),
            (Some(_), None) => false,
        };
        let available = self.capacity.saturating_sub(state.acquired);
        if !is_first || available < min_units {
            return None;
        }
        let amount = max_units.min(min_units.max(available / GRANT_DIVISOR));
        state.acquired += amount;
        Some(Permit { semaphore: self.clone(), amount })
    }

    /// Returns a permit of zero units without waiting, for a caller that must proceed even if the semaphore is
    /// exhausted. The caller accounts for its usage with [`Permit::resize`].
    pub fn empty_permit(self: &Rc<Self>) -> Permit {
        Permit { semaphore: self.clone(), amount: 0 }
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the number of units that permits hold.
    pub fn acquired(&self) -> usize {
        self.state.borrow().acquired
    }

    pub fn has_waiters(&self) -> bool {
        !self.state.borrow().waiters.is_empty()
    }

    fn wake_first(&self) {
        if let Some(first) = self.state.borrow().waiters.front() {
            first.raise();
        }
    }
}

/// Removes its waiter from the queue when dropped.
struct QueueEntry {
    semaphore: Rc<Semaphore>,
    waiter: Rc<Signal>,
}

impl QueueEntry {
    fn new(semaphore: &Rc<Semaphore>) -> Self {
        let waiter = Rc::new(Signal::new());
        semaphore.state.borrow_mut().waiters.push_back(waiter.clone());
        Self { semaphore: semaphore.clone(), waiter }
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let mut state = self.semaphore.state.borrow_mut();
        // The waiter is usually the first, so draining a long queue takes linear time.
        if let Some(index) = state.waiters.iter().position(|waiter| Rc::ptr_eq(waiter, &self.waiter)) {
            state.waiters.remove(index);
        }
        drop(state);
        // Whether this waiter succeeded or was cancelled, enough units may be available for the next one.
        self.semaphore.wake_first();
    }
}

/// Units of a [`Semaphore`], which are released when the permit is dropped.
#[must_use = "dropping the permit releases it"]
pub struct Permit {
    semaphore: Rc<Semaphore>,
    amount: usize,
}

impl Permit {
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the permit to hold `used` units. This never waits, so growing a permit can exceed the semaphore's
    /// capacity.
    pub fn resize(&mut self, used: usize) {
        let mut state = self.semaphore.state.borrow_mut();
        state.acquired = state.acquired - self.amount + used;
        drop(state);
        self.amount = used;
        self.semaphore.wake_first();
    }

    /// Returns whether any task is waiting on this permit's semaphore.
    pub fn has_waiters(&self) -> bool {
        self.semaphore.has_waiters()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    fn poll_once<F: Future>(future: F) -> Option<F::Output> {
        poll(pin!(future))
    }

    #[test]
    fn grants_shrink_with_availability_but_never_fall_below_the_minimum() {
        let semaphore = Semaphore::new(800);
        let first = poll_once(semaphore.acquire(500, 10)).unwrap();
        assert_eq!(first.amount(), 200, "a grant is a quarter of the available units");
        let second = poll_once(semaphore.acquire(5, 10)).unwrap();
        assert_eq!(second.amount(), 5, "a grant never exceeds the requested maximum");
        let mut permit = vec![first, second];
        while let Some(more) = poll_once(semaphore.acquire(500, 10)) {
            assert!(more.amount() >= 10);
            permit.push(more);
        }
        let acquired: usize = permit.iter().map(Permit::amount).sum();
        assert!((791..=800).contains(&acquired), "{acquired} of 800 units are acquired");
        drop(permit);
        assert_eq!(poll_once(semaphore.acquire(500, 10)).unwrap().amount(), 200, "all units were released");
    }

    #[test]
    fn waiters_are_served_in_fifo_order_and_cancellation_unblocks_the_next() {
        let semaphore = Semaphore::new(10);
        let all = poll_once(semaphore.acquire(10, 10)).unwrap();
        let mut large = Box::pin(semaphore.acquire(8, 8));
        let mut small = Box::pin(semaphore.acquire(1, 1));
        assert!(poll(large.as_mut()).is_none() && poll(small.as_mut()).is_none());
        assert!(all.has_waiters());
        let mut all = all;
        all.resize(5);
        assert!(poll(small.as_mut()).is_none(), "the large request is ahead in the queue");
        drop(large);
        let permit = poll(small.as_mut()).expect("the small request is now first in the queue");
        assert!(!semaphore.has_waiters());
        drop((all, permit));
        assert_eq!(poll_once(semaphore.acquire(10, 10)).unwrap().amount(), 10);
    }

    #[test]
    fn usage_above_the_capacity_is_counted() {
        let semaphore = Semaphore::new(10);
        let all = poll_once(semaphore.acquire(10, 10)).unwrap();
        let mut excess = semaphore.empty_permit();
        excess.resize(7);
        drop(all);
        assert!(poll_once(semaphore.acquire(4, 4)).is_none(), "only three units are available");
        drop(excess);
        assert!(poll_once(semaphore.acquire(4, 4)).is_some());
    }
}
