//! Measures how long each poll of a task keeps the shard from its other tasks.
//!
//! The measurement has two uses. A long loop calls [`maybe_yield`], which yields once the poll has used up its time
//! slice. The stall detector logs a poll that took much longer than that, with whatever the task has said about its
//! work through [`attribute_stall`].

use std::cell::{Cell, RefCell};
use std::panic::Location;
use std::time::Duration;

use tracing::warn;

use crate::LogRateLimiter;
use crate::executor::current;
use crate::instant::Instant;
use crate::limits::{STALL_THRESHOLD, TASK_STEPS_MAX, TASK_TIME_SLICE};
use crate::task::yield_to_io;

/// Reading the thread's CPU time costs a system call, so a reading serves as the baseline for this long.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The measurements of one shard.
#[derive(Default)]
pub(crate) struct PollMonitor {
    poll_started_at: Cell<Instant>,
    /// The number of checks of the time slice in the current poll.
    steps: Cell<u32>,
    longest_poll: Cell<Duration>,
    /// The work that the current poll was doing when it became a stall.
    stalled_work: RefCell<Option<String>>,
    /// The CPU time of the thread shortly before the current poll, and when it must be read again.
    cpu_time: Cell<Duration>,
    cpu_time_expires_at: Cell<Instant>,
    log_limiter: LogRateLimiter,
}

/// A poll that has used the CPU for at least [`STALL_THRESHOLD`].
#[derive(PartialEq, Eq, Debug)]
struct Stall {
    elapsed: Duration,
    work: Option<String>,
}

impl PollMonitor {
    pub(crate) fn begin_poll(&self, now: Instant, cpu_time: impl FnOnce() -> Duration) {
        self.poll_started_at.set(now);
        self.steps.set(0);
        if now >= self.cpu_time_expires_at.get() {
            self.cpu_time.set(cpu_time());
            self.cpu_time_expires_at.set(now + CPU_SAMPLE_INTERVAL);
        }
    }

    /// Records the poll of the task that was spawned at `task`, and logs it if it was a stall.
    pub(crate) fn end_poll(&self, now: Instant, task: &Location<'_>, cpu_time: impl FnOnce() -> Duration) {
        if let Some(Stall { elapsed, work }) = self.measure(now, cpu_time)
            && let Some(stalls) = self.log_limiter.record(1, now.as_duration())
        {
            let work = work.as_deref().unwrap_or("background work");
            warn!(?elapsed, %task, stalls, "a task stalled its thread, which delayed all other clients: {work}");
        }
    }

    fn measure(&self, now: Instant, cpu_time: impl FnOnce() -> Duration) -> Option<Stall> {
        let elapsed = now - self.poll_started_at.get();
        self.longest_poll.set(self.longest_poll.get().max(elapsed));
        if elapsed < STALL_THRESHOLD {
            return None;
        }
        let work = self.stalled_work.take();
        // A task is not to blame for the time in which the kernel ran other threads.
        let used = cpu_time().saturating_sub(self.cpu_time.get());
        (used >= STALL_THRESHOLD).then_some(Stall { elapsed, work })
    }

    fn should_yield(&self, now: Instant) -> bool {
        let steps = self.steps.get().saturating_add(1);
        self.steps.set(steps);
        steps > TASK_STEPS_MAX || now - self.poll_started_at.get() >= TASK_TIME_SLICE
    }

    fn attribute(&self, now: Instant, describe: impl FnOnce() -> String) {
        if now - self.poll_started_at.get() >= STALL_THRESHOLD && self.stalled_work.borrow().is_none() {
            self.stalled_work.replace(Some(describe()));
        }
    }
}

/// Returns the time at which the current poll began. Unlike [`now`](crate::now), it reads no clock, and it is normally
/// less than a time slice behind. Use it to date the items of a loop.
#[inline]
pub fn poll_started_at() -> Instant {
    current().polls.poll_started_at.get()
}

/// Returns whether the current task has used up its time slice. It costs one reading of the clock.
///
/// A loop that holds a borrow uses this to decide when to release it and call [`yield_to_io`].
pub fn should_yield() -> bool {
    let core = current();
    core.polls.should_yield(core.now())
}

/// Yields to the shard's other tasks if the current one has used up its time slice.
///
/// Call this in every loop whose length a client chooses. Any state of the shard can change across the call.
pub async fn maybe_yield() {
    if should_yield() {
        yield_to_io().await;
    }
}

/// Names the work that the current task has just done, for the log of the stall detector.
///
/// `describe` is called only if the poll has become a stall, and no earlier work has been blamed for that.
pub fn attribute_stall(describe: impl FnOnce() -> String) {
    let core = current();
    core.polls.attribute(core.now(), describe);
}

/// Returns the duration of the current shard's longest poll since the previous call.
pub fn take_longest_poll() -> Duration {
    current().polls.longest_poll.take()
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::sim::World;
    use crate::{TaskPriority, spawn};

    fn at(micros: u64) -> Instant {
        Instant::from_duration(Duration::from_micros(micros))
    }

    #[test]
    fn time_slice_starts_again_with_each_poll() {
        let monitor = PollMonitor::default();
        monitor.begin_poll(at(1_000), Duration::default);
        assert!(!monitor.should_yield(at(1_100)));
        assert!(monitor.should_yield(at(1_000) + TASK_TIME_SLICE));
        monitor.begin_poll(at(9_000), Duration::default);
        assert!(!monitor.should_yield(at(9_100)));
    }

    #[test]
    fn stall_is_blamed_on_the_work_that_crossed_the_threshold() {
        let monitor = PollMonitor::default();
        let elapsed = STALL_THRESHOLD * 2;
        monitor.begin_poll(at(0), Duration::default);
        monitor.attribute(at(100), || "earlier".to_owned());
        monitor.attribute(at(0) + elapsed, || "slow".to_owned());
        monitor.attribute(at(0) + elapsed, || "later".to_owned());
        let stall = monitor.measure(at(0) + elapsed, || elapsed);
        assert_eq!(stall, Some(Stall { elapsed, work: Some("slow".to_owned()) }));
    }

    #[test]
    fn preempted_poll_is_measured_but_is_no_stall() {
        let monitor = PollMonitor::default();
        monitor.begin_poll(at(0), || Duration::from_secs(7));
        assert_eq!(monitor.measure(at(900_000), || Duration::from_millis(7_001)), None);
        assert_eq!(monitor.longest_poll.get(), Duration::from_millis(900));
    }

    #[test]
    fn long_loop_lets_other_tasks_run() {
        let world = World::new(1);
        let future = async {
            let has_run = Rc::new(Cell::new(false));
            let flag = has_run.clone();
            let _other = spawn(TaskPriority::Foreground, async move { flag.set(true) });
            maybe_yield().await;
            assert!(!has_run.get(), "a short loop does not yield");
            for _ in 0..TASK_STEPS_MAX {
                maybe_yield().await;
            }
            has_run.get()
        };
        assert!(world.block_on(&world.machine("broker"), Duration::from_secs(1), future).unwrap());
    }
}
