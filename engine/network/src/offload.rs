//! A queue for expensive work that cannot yield, and therefore runs outside the shard.

use std::any::Any;
use std::rc::Rc;

use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{TaskPriority, blocking, oneshot, spawn};

/// Runs calls on the blocking pool, one at a time and in order.
///
/// A flood of one kind of work, such as handshakes, therefore adds at most one call to the queue of the pool.
pub struct Offload {
    slots: Rc<Semaphore>,
}

impl Default for Offload {
    fn default() -> Self {
        Self { slots: Semaphore::new(1) }
    }
}

impl Offload {
    /// Waits for the earlier calls and then runs `call`. If the future is dropped while it waits, `call` never runs.
    pub async fn run<R: Send + 'static>(&self, call: impl FnOnce() -> R + Send + 'static) -> R {
        let result = self.run_boxed(Box::new(move || Box::new(call()))).await;
        *result.downcast().expect("the result has the type that the call returns")
    }

    /// Like [`Self::run`], with the types erased. The request handlers make hundreds of different calls, and compiling
    /// a task and a channel for each of them would dominate the build of the broker.
    async fn run_boxed(&self, call: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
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
}
