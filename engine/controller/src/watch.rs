//! A deterministic, single-threaded watch channel, for the controller and for openraft.
//!
//! Waiters are woken in the order in which they started to wait. Tokio's watch channel wakes them in a random order,
//! which would make simulations irreproducible.

use std::cell::{Cell, Ref, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use openraft::async_runtime::{self as rt, RecvError, WatchReceiver, WatchSender};

struct Shared<T> {
    value: RefCell<T>,
    version: Cell<u64>,
    senders: Cell<usize>,
    receivers: Cell<usize>,
    waiting: RefCell<Vec<(u64, Waker)>>,
    next_receiver: Cell<u64>,
}

/// The sending half. Clones update the same value.
pub struct Sender<T>(Rc<Shared<T>>);

/// The receiving half, which tracks the last version that it has seen.
pub struct Receiver<T> {
    shared: Rc<Shared<T>>,
    seen: u64,
    number: u64,
}

/// The watch channel implementation for openraft.
pub struct Watches;

impl rt::Watch for Watches {
    type Sender<T> = Sender<T>;
    type Receiver<T> = Receiver<T>;
    type Ref<'a, T: 'a> = Ref<'a, T>;

    fn channel<T>(init: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender::new(init);
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T> Shared<T> {
    fn changed(&self) {
        self.version.set(self.version.get() + 1);
        self.wake();
    }

    fn wake(&self) {
        let waiting = self.waiting.take();
        for (_, waker) in waiting {
            waker.wake();
        }
    }
}

impl<T> Sender<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Rc::new(Shared {
            value: RefCell::new(value),
            version: Cell::new(0),
            senders: Cell::new(1),
            receivers: Cell::new(0),
            waiting: RefCell::default(),
            next_receiver: Cell::new(0),
        }))
    }

    /// Sets the value even if there are no receivers.
    pub(crate) fn send_replace(&self, value: T) {
        self.0.value.replace(value);
        self.0.changed();
    }
}

impl<T> WatchSender<Watches, T> for Sender<T> {
    /// Creates a receiver that treats the current value as seen.
    fn subscribe(&self) -> Receiver<T> {
        Receiver::of(&self.0, self.0.version.get())
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.0.value.borrow()
    }

    /// Sets the value, or returns it as an error if there are no receivers.
    fn send(&self, value: T) -> Result<(), rt::watch::SendError<T>> {
        if self.0.receivers.get() == 0 {
            return Err(rt::watch::SendError(value));
        }
        self.send_replace(value);
        Ok(())
    }

    /// Modifies the value in place, and wakes the receivers if `modify` returns `true`.
    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let modified = modify(&mut self.0.value.borrow_mut());
        if modified {
            self.0.changed();
        }
        modified
    }
}

impl<T> Receiver<T> {
    fn of(shared: &Rc<Shared<T>>, seen: u64) -> Self {
        shared.receivers.set(shared.receivers.get() + 1);
        let number = shared.next_receiver.get();
        shared.next_receiver.set(number + 1);
        Self { shared: shared.clone(), seen, number }
    }

    /// Waits until the value satisfies `predicate`.
    pub(crate) async fn wait_for(&mut self, predicate: impl Fn(&T) -> bool) -> Result<(), RecvError> {
        loop {
            if predicate(&self.borrow_and_update()) {
                return Ok(());
            }
            self.changed().await?;
        }
    }
}

impl<T> WatchReceiver<Watches, T> for Receiver<T> {
    fn borrow_watched(&self) -> Ref<'_, T> {
        self.shared.value.borrow()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen = self.shared.version.get();
        self.shared.value.borrow()
    }

    /// Waits for an unseen value and marks it as seen. Fails if all senders have been dropped.
    async fn changed(&mut self) -> Result<(), RecvError> {
        poll_fn(|cx| {
            let version = self.shared.version.get();
            if version != self.seen {
                self.seen = version;
                return Poll::Ready(Ok(()));
            }
            if self.shared.senders.get() == 0 {
                return Poll::Ready(Err(RecvError(())));
            }
            let mut waiting = self.shared.waiting.borrow_mut();
            match waiting.iter_mut().find(|(number, _)| *number == self.number) {
                Some((_, waker)) => waker.clone_from(cx.waker()),
                None => waiting.push((self.number, cx.waker().clone())),
            }
            Poll::Pending
        })
        .await
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.set(self.0.senders.get() + 1);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.senders.set(self.0.senders.get() - 1);
        if self.0.senders.get() == 0 {
            self.0.wake();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::of(&self.shared, self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.set(self.shared.receivers.get() - 1);
        self.shared.waiting.borrow_mut().retain(|(number, _)| *number != self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_io::{TaskPriority, spawn, yield_now};

    use super::*;

    #[test]
    fn waiters_are_woken_in_fifo_order() {
        let world = World::new(1);
        let machine = world.machine("one");
        let order = world.block_on(&machine, Duration::from_secs(1), async {
            let sender = Sender::new(0);
            let order = Rc::new(RefCell::new(Vec::new()));
            let tasks: Vec<_> = (0..20)
                .map(|number| {
                    let mut receiver = sender.subscribe();
                    let order = order.clone();
                    spawn(TaskPriority::Foreground, async move {
                        receiver.wait_for(|value| *value == 2).await.expect("the sender is alive");
                        order.borrow_mut().push(number);
                    })
                })
                .collect();
            for value in 1..3 {
                yield_now().await;
                sender.send_replace(value);
            }
            for task in tasks {
                task.await;
            }
            order.take()
        });
        assert_eq!(order.expect("the test finishes"), (0..20).collect::<Vec<_>>());
    }

    #[test]
    fn changed_skips_seen_values_and_fails_when_senders_drop() {
        let world = World::new(1);
        let machine = world.machine("one");
        let done = world.block_on(&machine, Duration::from_secs(1), async {
            let sender = Sender::new(0);
            assert_eq!(sender.send(1).map_err(|error| error.0), Err(1), "there are no receivers");
            let mut receiver = sender.subscribe();
            assert!(sender.send(2).is_ok());
            receiver.changed().await.expect("a new value");
            assert!(!sender.send_if_modified(|_| false));
            let waiting = spawn(TaskPriority::Foreground, async move { receiver.changed().await.is_err() });
            yield_now().await;
            drop(sender);
            waiting.await
        });
        assert!(done.expect("the test finishes"));
    }
}
