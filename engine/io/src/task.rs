//! Spawning and yielding tasks on a shard.
//!
//! `spawn` costs two allocations and one entry in the shard's task list. The future is boxed separately, so that the
//! task machinery is monomorphized per output type instead of per future. Without the box, that machinery makes up a
//! fifth of the engine's code.

use std::collections::VecDeque;
use std::future::Future;
use std::panic::Location;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::executor::{Core, SpawnLocation, current};

/// The scheduling priority of a task. Background tasks get a guaranteed share (`limits::FOREGROUND_PER_BACKGROUND`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskPriority {
    /// Work on the request path.
    Foreground,
    /// Work that tolerates short delays, such as cleanup, uploads of old data and snapshots.
    Background,
}

/// A handle to a spawned task. Awaiting it returns the task's output, and dropping it cancels the task.
///
/// A panic in a task aborts the process, or fails the run in the simulator. Polling a task that was cancelled by shard
/// shutdown panics, but shutdown also drops the tasks that could poll it.
#[must_use = "a dropped task is cancelled; detach it to let it run"]
pub struct Task<T>(async_task::Task<T, SpawnLocation>);

impl<T> Task<T> {
    /// Lets the task keep running in the background and discards its output.
    pub fn detach(self) {
        self.0.detach();
    }

    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Cancels the task and waits until its future is dropped. Returns the output if the task had already finished.
    pub async fn cancel(self) -> Option<T> {
        self.0.cancel().await
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        Pin::new(&mut self.0).poll(cx)
    }
}

/// Removes a task from the shard's task list when its future is dropped.
struct Registration {
    core: Rc<Core>,
    number: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.core.unregister_task(self.number);
    }
}

/// Spawns a task on the current shard. The task is not polled until the caller yields.
#[track_caller]
pub fn spawn<F: Future + 'static>(priority: TaskPriority, future: F) -> Task<F::Output> {
    start(priority, Location::caller(), Box::pin(future))
}

fn start<T: 'static>(
    priority: TaskPriority,
    location: SpawnLocation,
    future: Pin<Box<dyn Future<Output = T>>>,
) -> Task<T> {
    let core = current();
    let number = core.next_task();
    let registration = Registration { number, core: Rc::clone(&core) };
    let registered = async move {
        let _registration = registration;
        future.await
    };
    let remote = Arc::clone(core.remote());
    let schedule = move |runnable| remote.schedule(priority, runnable);
    let (runnable, task) = async_task::Builder::new().metadata(location).spawn_local(move |_| registered, schedule);
    core.register_task(number, runnable.waker());
    runnable.schedule();
    Task(task)
}

/// Runs each future as a task, at most `limit` at a time, and waits for them in order.
///
/// # Errors
/// Returns the first error in that order, and cancels the remaining tasks.
pub async fn try_join_bounded<E: 'static>(
    priority: TaskPriority,
    limit: usize,
    futures: impl IntoIterator<Item = impl Future<Output = Result<(), E>> + 'static>,
) -> Result<(), E> {
    assert!(limit > 0, "the concurrency limit must be positive");
    let mut tasks = futures.into_iter().map(|future| spawn(priority, future));
    let mut running = VecDeque::new();
    loop {
        running.extend(tasks.by_ref().take(limit - running.len()));
        let Some(oldest) = running.pop_front() else { return Ok(()) };
        oldest.await?;
    }
}

/// Yields to the shard's other ready tasks.
pub async fn yield_now() {
    yield_once(Waker::wake_by_ref).await;
}

/// Yields until the shard has run its other tasks and submitted their I/O. Call this between the steps of bulk work.
///
/// Only one task that yielded this way resumes per tick, so other tasks wait for at most one step regardless of how
/// many bulk tasks exist. An otherwise idle shard resumes the task without delay.
pub async fn yield_to_io() {
    yield_once(|waker| current().deferred.borrow_mut().push_back(waker.clone())).await;
}

/// Returns `Pending` once. `resume` must arrange for the task to be woken.
async fn yield_once(resume: impl Fn(&Waker)) {
    let mut yielded = false;
    std::future::poll_fn(|cx| {
        if yielded {
            return Poll::Ready(());
        }
        yielded = true;
        resume(cx.waker());
        Poll::Pending
    })
    .await;
}
