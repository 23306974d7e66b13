//! The single-threaded executor that runs a shard's tasks, timers and I/O operations on any `Driver`.
//!
//! `shard` drives the executor in ticks. Each tick processes completions, fires expired timers and then runs a bounded
//! number of tasks. Tasks reach the executor through a thread-local that is set only during a tick, so the simulator
//! can interleave several shards on one thread.
//!
//! # Invariants
//! - No wakeup is lost. A shard parks only after it has set its `sleeping` flag and then found its remote queue empty,
//!   and a remote waker checks that flag after it has pushed to the queue.
//! - Futures are dropped only on the shard's own thread.
//! - No `RefCell` borrow is held while a task, a waker or a future's destructor runs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::panic::Location;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

use crate::disk_progress::DiskProgress;
use crate::driver::{Completion, Driver, FsResponse, Op, OpId, Outcome, Unpark, Wait};
use crate::instant::Instant;
use crate::limits::{FOREGROUND_PER_BACKGROUND, READ_ARENA_BYTES, RUN_TASKS_MAX, RUN_TIME_MAX};
use crate::memory::Arena;
use crate::operation::OpState;
use crate::poll_monitor::PollMonitor;
use crate::slab::Slab;
use crate::task::TaskPriority;

/// Where a task was spawned, which identifies it in the log.
pub(crate) type SpawnLocation = &'static Location<'static>;

type Runnable = async_task::Runnable<SpawnLocation>;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
}

static NEXT_CORE: AtomicU64 = AtomicU64::new(1);

/// The executor state of one shard.
pub(crate) struct Core {
    id: u64,
    pub(crate) name: String,
    remote: Arc<Remote>,
    driver: RefCell<Box<dyn Driver>>,
    pub(crate) operations: RefCell<Slab<OpState>>,
    pub(crate) disk_progress: RefCell<DiskProgress>,
    ready: RefCell<RunQueue>,
    pub(crate) polls: PollMonitor,
    /// Tasks suspended in `yield_to_io`. One of them resumes per tick.
    pub(crate) deferred: RefCell<VecDeque<Waker>>,
    timers: RefCell<BTreeMap<(Instant, u64), Waker>>,
    next_timer: Cell<u64>,
    /// The timers up to this time have fired, and no others.
    pub(crate) timers_fired_until: Cell<Instant>,
    /// Total time spent parked in the driver.
    pub(crate) idle: Cell<Duration>,
    /// Handle numbers to close at the end of the tick, because their last `Handle` was dropped.
    closing: RefCell<Vec<u64>>,
    /// Shards to wake at the end of the tick.
    wakes: RefCell<Vec<Arc<Remote>>>,
    /// One waker per live task, which lets shutdown schedule and drop every task.
    tasks: RefCell<BTreeMap<u64, Waker>>,
    next_task: Cell<u64>,
    completions: Cell<Vec<Completion>>,
    pub(crate) read_arena: Arena,
}

/// The part of a shard's executor that is shared with other threads.
pub(crate) struct Remote {
    queue: Mutex<VecDeque<(TaskPriority, Runnable)>>,
    /// Set after each push to `queue` and cleared before `queue` is drained.
    has_tasks: AtomicBool,
    sleeping: AtomicBool,
    wake: Arc<dyn Unpark>,
}

#[derive(Default)]
struct RunQueue {
    foreground: VecDeque<Runnable>,
    background: VecDeque<Runnable>,
    /// The number of foreground tasks run since the last background task.
    streak: usize,
}

impl RunQueue {
    fn push(&mut self, class: TaskPriority, runnable: Runnable) {
        match class {
            TaskPriority::Foreground => self.foreground.push_back(runnable),
            TaskPriority::Background => self.background.push_back(runnable),
        }
    }

    fn pop(&mut self) -> Option<Runnable> {
        if self.streak < FOREGROUND_PER_BACKGROUND
            && let Some(runnable) = self.foreground.pop_front()
        {
            self.streak += 1;
            return Some(runnable);
        }
        self.streak = 0;
        self.background.pop_front().or_else(|| self.foreground.pop_front())
    }

    fn is_empty(&self) -> bool {
        self.foreground.is_empty() && self.background.is_empty()
    }
}

impl Remote {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(TaskPriority, Runnable)>> {
        // Nothing that can panic runs under this lock, so poisoning is ignored.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Schedules a task on this shard. It may be called from any thread.
    pub(crate) fn schedule(self: &Arc<Self>, class: TaskPriority, runnable: Runnable) {
        match try_current() {
            Some(core) if Arc::ptr_eq(&core.remote, self) => core.ready.borrow_mut().push(class, runnable),
            other => {
                self.lock().push_back((class, runnable));
                self.has_tasks.store(true, Ordering::SeqCst);
                if self.sleeping.swap(false, Ordering::SeqCst) {
                    match other {
                        Some(core) => core.wakes.borrow_mut().push(Arc::clone(self)),
                        None => self.wake.wake(),
                    }
                }
            }
        }
    }

    fn has_queued_tasks(&self) -> bool {
        self.has_tasks.load(Ordering::SeqCst)
    }
}

/// Returns the executor of the shard that is running on this thread. Panics outside a shard.
#[inline]
pub(crate) fn current() -> Rc<Core> {
    try_current().expect("must be called from a task running on a shard")
}

#[inline]
pub(crate) fn try_current() -> Option<Rc<Core>> {
    // The thread-local is no longer accessible while a thread is exiting.
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

/// Makes a shard the current one and restores the previous one when dropped.
pub(crate) struct EnterGuard {
    previous: Option<Rc<Core>>,
}

impl Drop for EnterGuard {
    fn drop(&mut self) {
        let before = self.previous.take();
        // The replaced `Rc` may be the last owner, so it is dropped after the borrow has ended.
        let _left = CURRENT.try_with(|current| current.replace(before));
    }
}

impl Core {
    pub(crate) fn new(name: String, driver: Box<dyn Driver>) -> Rc<Core> {
        let remote = Remote {
            queue: Mutex::new(VecDeque::new()),
            has_tasks: AtomicBool::new(false),
            sleeping: AtomicBool::new(false),
            wake: driver.unparker(),
        };
        Rc::new(Core {
            id: NEXT_CORE.fetch_add(1, Ordering::Relaxed),
            name,
            remote: Arc::new(remote),
            driver: RefCell::new(driver),
            operations: RefCell::new(Slab::new()),
            disk_progress: RefCell::default(),
            ready: RefCell::new(RunQueue::default()),
            polls: PollMonitor::default(),
            deferred: RefCell::default(),
            timers: RefCell::new(BTreeMap::new()),
            next_timer: Cell::new(0),
            timers_fired_until: Cell::default(),
            idle: Cell::default(),
            closing: RefCell::new(Vec::new()),
            wakes: RefCell::new(Vec::new()),
            tasks: RefCell::new(BTreeMap::new()),
            next_task: Cell::new(0),
            completions: Cell::new(Vec::new()),
            read_arena: Arena::new(READ_ARENA_BYTES),
        })
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn remote(&self) -> &Arc<Remote> {
        &self.remote
    }

    pub(crate) fn enter(self: &Rc<Self>) -> EnterGuard {
        EnterGuard { previous: CURRENT.with(|current| current.replace(Some(Rc::clone(self)))) }
    }

    pub(crate) fn driver<R>(&self, call: impl FnOnce(&mut dyn Driver) -> R) -> R {
        call(&mut **self.driver.borrow_mut())
    }

    pub(crate) fn now(&self) -> Instant {
        self.driver.borrow().now()
    }

    // Event loop.

    /// Processes I/O completions and expired timers, blocking as long as `wait` allows.
    pub(crate) fn poll_events(&self, wait: Wait) {
        let mut completions = self.completions.take();
        self.flush();
        let parked_at = (wait != Wait::No).then(|| self.now());
        self.driver.borrow_mut().turn(wait, &mut completions);
        if let Some(parked_at) = parked_at {
            self.idle.set(self.idle.get() + (self.now() - parked_at));
        }
        self.remote.sleeping.store(false, Ordering::SeqCst);
        for completion in completions.drain(..) {
            self.complete(completion);
        }
        self.completions.set(completions);
        self.fire_timers();
    }

    /// Runs ready tasks and then resumes one task from `yield_to_io`, so that its I/O is submitted after theirs.
    pub(crate) fn run_tasks(&self) {
        self.run_ready();
        let next = self.deferred.borrow_mut().pop_front();
        if let Some(next) = next {
            next.wake();
            self.run_ready();
        }
    }

    /// Runs tasks until none is ready or the task or time budget is exhausted.
    fn run_ready(&self) {
        self.drain_remote_queue();
        let started = self.now();
        let mut now = started;
        for _ in 0..RUN_TASKS_MAX {
            let Some(runnable) = self.next_ready() else { break };
            let task = *runnable.metadata();
            self.polls.begin_poll(now, || self.cpu_time());
            runnable.run();
            now = self.now();
            self.polls.end_poll(now, task, || self.cpu_time());
            if now - started >= RUN_TIME_MAX {
                break;
            }
        }
        self.flush();
    }

    fn cpu_time(&self) -> Duration {
        self.driver.borrow().thread_usage().map_or(Duration::ZERO, |usage| usage.cpu_time)
    }

    /// Returns how long the next `poll_events` may block, and sets the `sleeping` flag if it may block at all.
    pub(crate) fn prepare_to_park(&self) -> Wait {
        if self.is_ready() {
            return Wait::No;
        }
        self.remote.sleeping.store(true, Ordering::SeqCst);
        if self.remote.has_queued_tasks() {
            self.remote.sleeping.store(false, Ordering::SeqCst);
            return Wait::No;
        }
        self.next_timer().map_or(Wait::Forever, Wait::Until)
    }

    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.borrow().is_empty() || self.remote.has_queued_tasks() || !self.deferred.borrow().is_empty()
    }

    fn next_ready(&self) -> Option<Runnable> {
        let local = self.ready.borrow_mut().pop();
        if local.is_some() || !self.remote.has_queued_tasks() {
            return local;
        }
        self.drain_remote_queue();
        self.ready.borrow_mut().pop()
    }

    fn drain_remote_queue(&self) {
        if self.remote.has_tasks.swap(false, Ordering::SeqCst) {
            let woken = std::mem::take(&mut *self.remote.lock());
            let mut ready = self.ready.borrow_mut();
            for (class, runnable) in woken {
                ready.push(class, runnable);
            }
        }
    }

    /// Submits deferred closes and cross-shard wakeups to the driver.
    pub(crate) fn flush(&self) {
        loop {
            let closing = self.closing.take();
            if closing.is_empty() {
                break;
            }
            for number in closing {
                self.push_detached(Op::Close { number });
            }
        }
        for other in self.wakes.take() {
            self.driver.borrow_mut().wake_shard(&other.wake);
        }
    }

    // I/O operations.

    /// Starts an operation whose outcome is discarded.
    pub(crate) fn push_detached(&self, op: Op) {
        let id = self.operations.borrow_mut().insert(OpState::Abandoned);
        self.driver.borrow_mut().push(id, op);
    }

    fn complete(&self, completion: Completion) {
        let Completion { id, outcome } = completion;
        self.disk_progress.borrow_mut().on_complete(id);
        let mut operations = self.operations.borrow_mut();
        let state = operations.get_mut(id).expect("completion must belong to an in-flight operation");
        match std::mem::replace(state, OpState::Abandoned) {
            OpState::Waiting(waker) => {
                *state = OpState::Done(outcome);
                drop(operations);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            OpState::Done(_) => unreachable!("operation completed twice"),
            OpState::Abandoned => {
                operations.remove(id);
                drop(operations);
                self.dispose(outcome);
            }
        }
    }

    /// Discards an unclaimed outcome and closes any handle that it opened.
    pub(crate) fn dispose(&self, outcome: Outcome) {
        match outcome {
            Outcome::Opened(Ok(number)) | Outcome::Fs(Ok(FsResponse::Locked(number))) => self.close_later(number),
            Outcome::Accepted(Ok((number, _))) | Outcome::Connected(Ok((number, _))) => self.close_later(number),
            _ => {}
        }
    }

    pub(crate) fn close_later(&self, number: u64) {
        self.closing.borrow_mut().push(number);
    }

    pub(crate) fn cancel(&self, id: OpId) {
        self.driver.borrow_mut().cancel(id);
    }

    // Timers.

    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.timers.borrow().first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Registers a timer and returns a sequence number. The deadline and the number together identify the timer.
    pub(crate) fn add_timer(&self, deadline: Instant, waker: Waker) -> u64 {
        let number = self.next_timer.get();
        self.next_timer.set(number + 1);
        self.timers.borrow_mut().insert((deadline, number), waker);
        number
    }

    /// Replaces the waker of a timer that has not fired.
    pub(crate) fn update_timer_waker(&self, deadline: Instant, number: u64, waker: &Waker) {
        let previous = self.timers.borrow_mut().insert((deadline, number), waker.clone());
        drop(previous);
    }

    pub(crate) fn remove_timer(&self, deadline: Instant, number: u64) {
        let removed = self.timers.borrow_mut().remove(&(deadline, number));
        drop(removed);
    }

    fn fire_timers(&self) {
        if self.timers.borrow().is_empty() {
            return;
        }
        let now = self.now();
        self.timers_fired_until.set(now);
        loop {
            let waker = {
                let mut timers = self.timers.borrow_mut();
                match timers.first_entry() {
                    Some(first) if first.key().0 <= now => first.remove(),
                    _ => return,
                }
            };
            waker.wake();
        }
    }

    // Task lifecycle.

    pub(crate) fn next_task(&self) -> u64 {
        let number = self.next_task.get();
        self.next_task.set(number + 1);
        number
    }

    pub(crate) fn register_task(&self, number: u64, waker: Waker) {
        self.tasks.borrow_mut().insert(number, waker);
    }

    pub(crate) fn unregister_task(&self, number: u64) {
        let waker = self.tasks.borrow_mut().remove(&number);
        drop(waker);
    }

    /// Drops every task, then waits until the driver has released all memory.
    pub(crate) fn stop(self: &Rc<Self>) {
        let _entered = self.enter();
        while !self.tasks.borrow().is_empty() {
            let wakers: Vec<Waker> = self.tasks.borrow().values().cloned().collect();
            wakers.into_iter().for_each(Waker::wake);
            self.drain_remote_queue();
            let ready = self.ready.take();
            if ready.is_empty() {
                // Another thread has marked the remaining tasks as scheduled but has not queued them yet.
                std::thread::yield_now();
            }
            // Dropping a runnable drops its future.
            drop(ready);
        }
        let timers = self.timers.take();
        drop(timers);
        self.flush();
        self.driver.borrow_mut().stop();
        self.operations.replace(Slab::new());
    }
}
