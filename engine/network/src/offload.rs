//! Runs the expensive steps of authentication outside the shard.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::{Rc, Weak};

use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{TaskPriority, blocking, oneshot, spawn};

/// Runs calls on the blocking pool, one at a time and in order.
///
/// A flood of handshakes therefore adds at most one call per shard to the queue that disk operations share.
pub struct Offload {
    slots: Rc<Semaphore>,
    /// The queue of each address that has a call in progress. Unused entries are removed when another one is added.
    turns: RefCell<BTreeMap<IpAddr, Weak<Semaphore>>>,
}

impl Default for Offload {
    fn default() -> Self {
        Self { slots: Semaphore::new(1), turns: RefCell::default() }
    }
}

impl Offload {
    /// Waits for the earlier calls and then runs `call`. If the future is dropped while it waits, `call` never runs.
    pub async fn run<R: Send + 'static>(&self, call: impl FnOnce() -> R + Send + 'static) -> R {
        let permit = self.slots.acquire_one().await;
        let (reply, result) = oneshot();
        // A call cannot be cancelled, so a task of its own holds the permit until the call returns.
        let task = async move {
            let _ = reply.send(blocking(call).await);
            drop(permit);
        };
        spawn(TaskPriority::Foreground, task).detach();
        result.await.expect("a detached task runs for as long as its shard does")
    }

    /// Like [`Self::run`], but addresses take turns, so that a flood from one address does not delay the others.
    pub(crate) async fn run_for<R: Send + 'static>(
        &self,
        address: IpAddr,
        call: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        let queue = self.queue_of(address);
        let _turn = queue.acquire_one().await;
        self.run(call).await
    }

    fn queue_of(&self, address: IpAddr) -> Rc<Semaphore> {
        let mut turns = self.turns.borrow_mut();
        if let Some(queue) = turns.get(&address).and_then(Weak::upgrade) {
            return queue;
        }
        turns.retain(|_, queue| queue.strong_count() > 0);
        let queue = Semaphore::new(1);
        turns.insert(address, Rc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn flood_from_one_address_does_not_delay_another() {
        let world = sakia_io::sim::World::new(1);
        let machine = world.machine("broker");
        let future = async {
            let offload = Rc::new(Offload::default());
            let order = Rc::new(RefCell::new(Vec::new()));
            let start = |host: u8| {
                let offload = offload.clone();
                let order = order.clone();
                spawn(TaskPriority::Foreground, async move {
                    let host = offload.run_for(IpAddr::from([10, 0, 0, host]), move || host).await;
                    order.borrow_mut().push(host);
                })
            };
            for call in [1, 1, 1, 1, 1, 1, 2].map(start) {
                call.await;
            }
            start(3).await;
            let addresses = offload.turns.borrow().len();
            (order.take(), addresses)
        };
        let (order, addresses) = world.block_on(&machine, Duration::from_secs(10), future).unwrap();
        assert!(order[..2].contains(&2), "{order:?}");
        assert_eq!(addresses, 1);
    }
}
