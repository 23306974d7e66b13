//! Tells a fetch which of its partitions have changed, so that it does not have to read the others.
//!
//! Each session has one [`FetchWaiter`], even if its client knows of no session. Reading a partition subscribes the
//! waiter to it. At its next change, the partition adds its index to the waiter, which may be on another shard. It then
//! leaves the waiter alone until it has been read again, so a session that is not being used costs no work.
//!
//! Invariant: a partition that has changed since it was last read is in the waiter's set, or has been taken from it.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Waker};

use sakia_io::prefetch::{Prefetch, prefetch_leaf};

thread_local! {
    static LAST_WAITER_NUMBER: Cell<u64> = const { Cell::new(0) };
}

/// The set of partitions that a fetch has to read, identified by their indexes in its session. Clones share the set.
#[derive(Clone)]
pub struct FetchWaiter {
    /// Orders the waiters of a partition. Their addresses alone would make simulations differ from run to run.
    number: u64,
    changes: Arc<Mutex<Changes>>,
}

impl Default for FetchWaiter {
    fn default() -> Self {
        let number = LAST_WAITER_NUMBER.get() + 1;
        LAST_WAITER_NUMBER.set(number);
        Self { number, changes: Arc::default() }
    }
}

#[derive(Default)]
struct Changes {
    /// May contain duplicates, but no more than three of an index: two from the partition and one from the session.
    indexes: Vec<usize>,
    is_woken: bool,
    waker: Option<Waker>,
}

impl FetchWaiter {
    /// Adds partitions to the set without waking the fetch, which reads them in its next attempt.
    pub fn mark(&self, indexes: impl IntoIterator<Item = usize>) {
        self.lock().indexes.extend(indexes);
    }

    /// Empties the set and returns its indexes in ascending order.
    #[must_use]
    pub fn take_changed(&self) -> Vec<usize> {
        let mut indexes = {
            let mut changes = self.lock();
            changes.is_woken = false;
            std::mem::take(&mut changes.indexes)
        };
        indexes.sort_unstable();
        indexes.dedup();
        indexes
    }

    /// Waits until a partition has woken the fetch since the last call of [`Self::take_changed`].
    pub async fn wait(&self) {
        poll_fn(|cx| {
            let mut changes = self.lock();
            if changes.is_woken {
                return Poll::Ready(());
            }
            changes.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn wake(&self, index: usize) {
        let waker = {
            let mut changes = self.lock();
            changes.indexes.push(index);
            changes.is_woken = true;
            changes.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Changes> {
        // The set is valid after any partial update, so poisoning is ignored.
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a partition has reported to a subscriber since the subscriber last read it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reported {
    Nothing,
    /// The partition is in the waiter's set.
    Marked,
    /// The partition is in the waiter's set, and the fetch was woken.
    Woken,
}

struct Subscription {
    /// A subscription ends when its waiter is dropped.
    waiter: Weak<Mutex<Changes>>,
    waiter_number: u64,
    index: usize,
    reported: Reported,
}

/// The fetches that are subscribed to one partition, sorted by the number and address of their waiters. Each has a
/// connection or a cached session, which bounds them.
#[derive(Default)]
pub(super) struct FetchSubscribers(Vec<Subscription>);

impl Prefetch for FetchSubscribers {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if let Some(first) = self.0.first() {
            prefetch_leaf(first, depth);
        }
    }
}

impl FetchSubscribers {
    /// Reports the partition's next change to `waiter` under `index`.
    pub(super) fn subscribe(&mut self, waiter: &FetchWaiter, index: usize) {
        match self.search(waiter) {
            Ok(position) => {
                self.0[position].index = index;
                self.0[position].reported = Reported::Nothing;
            }
            Err(position) => {
                let subscription = Subscription {
                    waiter: Arc::downgrade(&waiter.changes),
                    waiter_number: waiter.number,
                    index,
                    reported: Reported::Nothing,
                };
                self.0.insert(position, subscription);
                if self.0.len() == self.0.capacity() {
                    self.0.retain(|subscription| subscription.waiter.strong_count() > 0);
                    self.0.reserve(self.0.len());
                }
            }
        }
    }

    /// Reports nothing to `waiter` until it subscribes again.
    pub(super) fn suspend(&mut self, waiter: &FetchWaiter) {
        if let Ok(position) = self.search(waiter) {
            self.0[position].reported = Reported::Woken;
        }
    }

    /// Reports a change that can wait until the subscribers read again for another reason.
    pub(super) fn mark_all(&mut self) {
        self.report(Reported::Marked, |waiter, index| waiter.mark([index]));
    }

    /// Reports a change and wakes the fetches that are waiting.
    pub(super) fn wake_all(&mut self) {
        self.report(Reported::Woken, FetchWaiter::wake);
    }

    fn report(&mut self, level: Reported, notify: impl Fn(&FetchWaiter, usize)) {
        self.0.retain_mut(|subscription| {
            if subscription.reported >= level {
                return subscription.waiter.strong_count() > 0;
            }
            let Some(changes) = subscription.waiter.upgrade() else { return false };
            subscription.reported = level;
            notify(&FetchWaiter { number: subscription.waiter_number, changes }, subscription.index);
            true
        });
    }

    fn search(&self, waiter: &FetchWaiter) -> Result<usize, usize> {
        let key = (waiter.number, Arc::as_ptr(&waiter.changes));
        self.0.binary_search_by_key(&key, |subscription| (subscription.waiter_number, subscription.waiter.as_ptr()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the fetch was woken, and the partitions that it has to read.
    fn take(waiter: &FetchWaiter) -> (bool, Vec<usize>) {
        let is_woken = waiter.lock().is_woken;
        (is_woken, waiter.take_changed())
    }

    #[test]
    fn change_is_reported_once_per_read() {
        let mut subscribers = FetchSubscribers::default();
        let waiter = FetchWaiter::default();
        subscribers.subscribe(&waiter, 7);
        subscribers.mark_all();
        assert_eq!(take(&waiter), (false, vec![7]));
        subscribers.mark_all();
        assert_eq!(take(&waiter), (false, vec![]));
        subscribers.wake_all();
        assert_eq!(take(&waiter), (true, vec![7]), "a marked partition can still wake the fetch");
        subscribers.wake_all();
        assert_eq!(take(&waiter), (false, vec![]));

        subscribers.subscribe(&waiter, 8);
        subscribers.suspend(&waiter);
        subscribers.wake_all();
        assert_eq!(take(&waiter), (false, vec![]));
        subscribers.subscribe(&waiter, 8);
        subscribers.wake_all();
        assert_eq!(take(&waiter), (true, vec![8]));
    }

    #[test]
    fn finished_fetches_do_not_accumulate_on_an_idle_partition() {
        let mut subscribers = FetchSubscribers::default();
        for _ in 0..100 {
            subscribers.subscribe(&FetchWaiter::default(), 0);
        }
        assert!(subscribers.0.len() <= 4, "{} subscriptions", subscribers.0.len());
    }

    #[test]
    fn change_wakes_every_consumer_of_a_large_fleet() {
        let mut subscribers = FetchSubscribers::default();
        let waiters: Vec<FetchWaiter> = (0..5000).map(|_| FetchWaiter::default()).collect();
        waiters.iter().rev().chain(&waiters).for_each(|waiter| subscribers.subscribe(waiter, 0));
        assert_eq!(subscribers.0.len(), waiters.len());
        assert!(waiters.iter().all(|waiter| take(waiter) == (false, vec![])), "the partition is idle");
        subscribers.wake_all();
        assert!(waiters.iter().all(|waiter| take(waiter) == (true, vec![0])));
    }
}
