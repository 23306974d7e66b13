//! A bounded pool of threads that run closures in the order in which they were submitted.
//!
//! Threads start on demand and exit only after the pool has been dropped. They run on the CPUs of the process's main
//! thread, even if the thread that started them is pinned.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

type Call = Box<dyn FnOnce() + Send>;

pub(super) struct ThreadPool {
    name: &'static str,
    max_threads: usize,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<PoolState>,
    call_available: Condvar,
}

#[derive(Default)]
struct PoolState {
    queue: VecDeque<Call>,
    threads: usize,
    idle: usize,
    is_closed: bool,
    /// Whether a failure to start a thread has been logged.
    has_warned: bool,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No call runs under a lock, so poisoning is ignored.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lets the calling thread run on all CPUs of the process.
pub(super) fn unpin() {
    if let Err(error) = super::sys::use_process_cpus() {
        tracing::debug!(%error, "failed to reset the CPU affinity of a pool thread");
    }
}

impl ThreadPool {
    pub(super) fn new(name: &'static str, max_threads: usize) -> ThreadPool {
        ThreadPool { name, max_threads, shared: Arc::default() }
    }

    /// Queues a call. If the pool has no threads and cannot start one, the call runs on the calling thread.
    pub(super) fn submit(&self, call: impl FnOnce() + Send + 'static) {
        let call: Call = Box::new(call);
        let mut state = lock(&self.shared.state);
        if state.idle <= state.queue.len() && state.threads < self.max_threads {
            let name = format!("{}-{}", self.name, state.threads);
            let shared = Arc::clone(&self.shared);
            match std::thread::Builder::new().name(name).spawn(move || shared.work()) {
                Ok(_) => state.threads += 1,
                Err(error) if !state.has_warned => {
                    state.has_warned = true;
                    tracing::warn!(
                        %error,
                        pool = self.name,
                        threads = state.threads,
                        "failed to start a pool thread; raise the limit on threads (`ulimit -u`, or pids.max)"
                    );
                }
                Err(_) => {}
            }
        }
        if state.threads == 0 {
            drop(state);
            return run(call);
        }
        state.queue.push_back(call);
        drop(state);
        self.shared.call_available.notify_one();
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        lock(&self.shared.state).is_closed = true;
        self.shared.call_available.notify_all();
    }
}

impl Shared {
    fn work(&self) {
        unpin();
        while let Some(call) = self.next_call() {
            run(call);
        }
    }

    /// Waits for a call. Returns `None` once the pool has been dropped and its queue is empty.
    fn next_call(&self) -> Option<Call> {
        let mut state = lock(&self.state);
        while state.queue.is_empty() && !state.is_closed {
            state.idle += 1;
            state = self.call_available.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.idle -= 1;
        }
        state.queue.pop_front()
    }
}

fn run(call: Call) {
    // `blocking` catches panics in user closures, and the driver's own calls do not panic. A panic here would leave an
    // operation without an outcome, so it aborts the process like a panic in a task.
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| std::process::abort());
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn pool_is_bounded_and_its_threads_exit_after_the_queue_is_empty() {
        let pool = ThreadPool::new("test", 2);
        let shared = Arc::downgrade(&pool.shared);
        let gate = Arc::new(Mutex::new(()));
        let closed = gate.lock().unwrap();
        let (sender, results) = mpsc::channel();
        for number in 0..10 {
            let gate = Arc::clone(&gate);
            let sender = sender.clone();
            pool.submit(move || {
                let _open = gate.lock().unwrap();
                sender.send(number).unwrap();
            });
        }
        assert_eq!(lock(&pool.shared.state).threads, 2);
        drop((pool, sender, closed));
        assert_eq!(results.iter().sum::<i32>(), 45);
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while shared.strong_count() > 0 {
            assert!(std::time::Instant::now() < deadline, "the threads did not exit");
            std::thread::yield_now();
        }
    }
}
