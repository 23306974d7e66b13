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
const PART_OF_THE_REST: usize = 4;

/// A counting semaphore whose permits hold a variable number of units.
pub struct Room {
    size: usize,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    taken: usize,
    /// The waiting tasks, oldest first. A cancelled task removes itself.
    line: VecDeque<Rc<Place>>,
}

/// A task in the wait queue.
struct Place {
    turn: Signal,
}

impl Room {
    /// Creates a semaphore with `capacity` units.
    #[must_use]
    pub fn new(size: usize) -> Rc<Self> {
        Rc::new(Self { size, state: RefCell::default() })
    }

    /// Acquires exactly one unit, waiting until it is available.
    pub async fn take_one(self: &Rc<Self>) -> Held {
        self.take(1, 1).await
    }

    /// Acquires between `min_units` and `max_units`. The grant is smaller than `max_units` when few units are
    /// available. The minimum is capped at `max_units` and at the capacity.
    ///
    /// Waits while less than the minimum is available or earlier tasks are waiting. This method is cancel safe.
    pub async fn take(self: &Rc<Self>, wanted: usize, least: usize) -> Held {
        let least = least.min(wanted).min(self.size);
        let mut waiting = None;
        loop {
            if let Some(held) = self.try_take(wanted, least, waiting.as_ref()) {
                return held;
            }
            let waiting = waiting.get_or_insert_with(|| Waiting::new(self));
            waiting.place.turn.wait().await;
        }
    }

    fn try_take(self: &Rc<Self>, wanted: usize, least: usize, waiting: Option<&Waiting>) -> Option<Held> {
        let mut state = self.state.borrow_mut();
        let is_first = match (state.line.front(), waiting) {
            (None, _) => true,
            (Some(first), Some(waiting)) => Rc::ptr_eq(first, &waiting.place),
            (Some(_), None) => false,
        };
        let left = self.size.saturating_sub(state.taken);
        if !is_first || left < least {
            return None;
        }
        let amount = wanted.min(least.max(left / PART_OF_THE_REST));
        state.taken += amount;
        Some(Held { room: self.clone(), amount })
    }

    /// Returns a permit of zero units without waiting, for a caller that must proceed even if the semaphore is
    /// exhausted. The caller accounts for its usage with [`Permit::resize`].
    pub fn beyond(self: &Rc<Self>) -> Held {
        Held { room: self.clone(), amount: 0 }
    }

    /// Returns the fraction of the capacity that is available, from 0 to 1.
    #[must_use]
    pub fn free(&self) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "an approximate ratio is sufficient")]
        let taken = self.state.borrow().taken as f64 / self.size as f64;
        (1.0 - taken).max(0.0)
    }

    /// Returns whether any task is waiting to acquire units.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        !self.state.borrow().line.is_empty()
    }

    fn wake_first(&self) {
        if let Some(first) = self.state.borrow().line.front() {
            first.turn.raise();
        }
    }
}

/// Removes its waiter from the queue when dropped.
struct Waiting {
    room: Rc<Room>,
    place: Rc<Place>,
}

impl Waiting {
    fn new(room: &Rc<Room>) -> Self {
        let place = Rc::new(Place { turn: Signal::new() });
        room.state.borrow_mut().line.push_back(place.clone());
        Self { room: room.clone(), place }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.room.state.borrow_mut().line.retain(|place| !Rc::ptr_eq(place, &self.place));
        // Whether this waiter succeeded or was cancelled, enough units may be available for the next one.
        self.room.wake_first();
    }
}

/// Units of a [`Semaphore`], which are released when the permit is dropped.
#[must_use = "dropping the permit releases it"]
pub struct Held {
    room: Rc<Room>,
    amount: usize,
}

impl Held {
    /// Returns the number of units that this permit holds.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the permit to hold `used` units. This never waits, so growing a permit can exceed the semaphore's
    /// capacity.
    pub fn settle(&mut self, used: usize) {
        {
            let mut state = self.room.state.borrow_mut();
            state.taken = state.taken - self.amount + used;
        }
        self.amount = used;
        self.room.wake_first();
    }

    /// Returns whether any task is waiting on this permit's semaphore.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.room.is_wanted()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.settle(0);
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

    fn now<F: Future>(future: F) -> Option<F::Output> {
        poll(pin!(future))
    }

    #[test]
    fn grants_shrink_with_availability_but_never_fall_below_the_minimum() {
        let room = Room::new(800);
        let first = now(room.take(500, 10)).unwrap();
        assert_eq!(first.amount(), 200, "a grant is a quarter of the available units");
        let second = now(room.take(5, 10)).unwrap();
        assert_eq!(second.amount(), 5, "a grant never exceeds the requested maximum");
        let mut held = vec![first, second];
        while let Some(more) = now(room.take(500, 10)) {
            assert!(more.amount() >= 10);
            held.push(more);
        }
        let taken: usize = held.iter().map(Held::amount).sum();
        assert!((791..=800).contains(&taken), "{taken} of 800 units are acquired");
        drop(held);
        assert_eq!(now(room.take(500, 10)).unwrap().amount(), 200, "all units were released");
    }

    #[test]
    fn waiters_are_served_in_fifo_order_and_cancellation_unblocks_the_next() {
        let room = Room::new(10);
        let all = now(room.take(10, 10)).unwrap();
        let mut large = Box::pin(room.take(8, 8));
        let mut small = Box::pin(room.take(1, 1));
        assert!(poll(large.as_mut()).is_none() && poll(small.as_mut()).is_none());
        assert!(all.is_wanted());
        let mut all = all;
        all.settle(5);
        assert!(poll(small.as_mut()).is_none(), "the large request is ahead in the queue");
        drop(large);
        let held = poll(small.as_mut()).expect("the small request is now first in the queue");
        assert!(!room.is_wanted());
        drop((all, held));
        assert_eq!(now(room.take(10, 10)).unwrap().amount(), 10);
    }

    #[test]
    fn usage_above_the_capacity_is_counted() {
        let room = Room::new(10);
        let all = now(room.take(10, 10)).unwrap();
        let mut beyond = room.beyond();
        beyond.settle(7);
        drop(all);
        assert!(now(room.take(4, 4)).is_none(), "only three units are available");
        drop(beyond);
        assert!(now(room.take(4, 4)).is_some());
    }
}
