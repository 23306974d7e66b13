//! A limit on concurrent requests that rejects the excess instead of queueing it.

use std::cell::Cell;
use std::rc::Rc;

/// Counts the requests in flight.
pub(super) struct InFlightLimit {
    count: Rc<Cell<usize>>,
    max: usize,
}

/// Counts as one request in flight until it is dropped.
pub(super) struct InFlightPermit(Rc<Cell<usize>>);

impl InFlightLimit {
    pub(super) fn new(max: usize) -> Self {
        Self { count: Rc::default(), max }
    }

    /// Returns a permit, or `None` if the limit has been reached.
    pub(super) fn try_acquire(&self) -> Option<InFlightPermit> {
        (self.count.get() < self.max).then(|| {
            self.count.set(self.count.get() + 1);
            InFlightPermit(self.count.clone())
        })
    }
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
