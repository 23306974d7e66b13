//! A queue through which partitions hand work to a task of a higher layer.

use std::cell::RefCell;

use sakia_io::sync::notify::Notify;

/// A queue with one consumer, which takes all items at once.
///
/// Pushing never waits and never runs the consumer, so it is safe while the role is borrowed. The queue has no bound of
/// its own: each use states what limits it.
pub struct OutgoingQueue<T> {
    items: RefCell<Vec<T>>,
    pushed: Notify,
}

impl<T> Default for OutgoingQueue<T> {
    fn default() -> Self {
        Self { items: RefCell::default(), pushed: Notify::default() }
    }
}

impl<T> OutgoingQueue<T> {
    pub(crate) fn push(&self, item: T) {
        self.items.borrow_mut().push(item);
        self.pushed.notify();
    }

    /// Waits until the queue is not empty and returns its items in the order in which they were pushed.
    pub async fn drain(&self) -> Vec<T> {
        loop {
            self.pushed.wait().await;
            let items = self.items.take();
            if !items.is_empty() {
                return items;
            }
        }
    }
}
