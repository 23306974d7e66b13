//! The work of a partition that depends on time, and the queue that schedules it.
//!
//! A partition is visited in two cases: at the next tick after it has changed, and when its deadline has passed. Each
//! visit performs the work that is due and derives the next deadline from the partition's state. An idle partition has
//! no deadline before its next segment roll, so it costs nothing.
//!
//! Every mutable borrow of the role counts as a change, so code that modifies a leader or a follower need not schedule
//! anything. New work that depends on time needs a deadline in [`Leader::next_deadline`] or in
//! [`Partition::schedule_next_visit`]. A visit that comes early is harmless.
//!
//! [`Leader::next_deadline`]: super::leader::Leader::next_deadline

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, TaskPriority, now, sleep, spawn, timeout, wall_clock_ms};
use sakia_log::LogError;
use sakia_protocol::ids::TopicIdPartition;

use super::Partition;

/// The resolution of all deadlines except `flush.ms`, so that many partitions share one wakeup. It is well below both
/// the fallback delay and `replica.lag.time.max.ms`.
const TICK: Duration = Duration::from_millis(100);

/// The maximum number of logs per shard that roll at once because of their age. The others wait.
const CONCURRENT_ROLLS_MAX: usize = 8;

/// The minimum time between two flushes or two rolls of one log. It equals the smallest `flush.ms`.
const LOG_TASK_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// The delay before a failed flush or roll is attempted again.
const LOG_TASK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The partitions of one shard that need a visit. A partition has at most one entry in each collection.
pub(crate) struct MaintenanceQueue {
    /// The partitions that have changed since the previous tick.
    changed: RefCell<Vec<TopicIdPartition>>,
    /// The tick at which `changed` is due, or `None` while it is empty.
    next_tick: Cell<Option<Instant>>,
    deadlines: RefCell<BTreeSet<(Instant, TopicIdPartition)>>,
    /// Wakes the consumer when something may have become due earlier than it expects.
    rescheduled: Notify,
    roll_permits: Rc<Semaphore>,
}

/// Why a partition is visited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum VisitReason {
    Changed,
    Deadline,
    /// The replica manager is visiting all partitions.
    Sweep,
}

impl Default for MaintenanceQueue {
    fn default() -> Self {
        Self {
            changed: RefCell::default(),
            next_tick: Cell::new(None),
            deadlines: RefCell::default(),
            rescheduled: Notify::default(),
            roll_permits: Semaphore::new(CONCURRENT_ROLLS_MAX),
        }
    }
}

impl MaintenanceQueue {
    /// Waits until partitions are due and removes them from the queue. The caller must pass each of them to
    /// [`Partition::run_maintenance`], or the partition is never scheduled again.
    pub(crate) async fn take_due(&self) -> Vec<(TopicIdPartition, VisitReason)> {
        loop {
            let first_deadline = self.deadlines.borrow().first().map(|(at, _)| *at);
            let now = now();
            match first_deadline.into_iter().chain(self.next_tick.get()).min() {
                Some(at) if at <= now => return self.take_due_at(now),
                Some(at) => drop(timeout(at - now, self.rescheduled.wait()).await),
                None => self.rescheduled.wait().await,
            }
        }
    }

    fn take_due_at(&self, now: Instant) -> Vec<(TopicIdPartition, VisitReason)> {
        let (mut due, mut deadlines) = (Vec::new(), self.deadlines.borrow_mut());
        while let Some(&(_, key)) = deadlines.first().filter(|(at, _)| *at <= now) {
            deadlines.pop_first();
            due.push((key, VisitReason::Deadline));
        }
        if self.next_tick.get().is_some_and(|tick| tick <= now) {
            self.next_tick.set(None);
            due.extend(self.changed.borrow_mut().drain(..).map(|key| (key, VisitReason::Changed)));
        }
        due
    }

    fn push_changed(&self, key: TopicIdPartition) {
        self.changed.borrow_mut().push(key);
        if self.next_tick.get().is_none() {
            self.next_tick.set(Some(tick_after(now())));
            self.rescheduled.notify();
        }
    }

    fn insert_deadline(&self, at: Instant, key: TopicIdPartition) {
        let mut deadlines = self.deadlines.borrow_mut();
        if deadlines.first().is_none_or(|(first, _)| at < *first) {
            self.rescheduled.notify();
        }
        deadlines.insert((at, key));
    }
}

/// Returns the first tick after `at`.
fn tick_after(at: Instant) -> Instant {
    let since_tick = at.as_nanos() % Instant::from_duration(TICK).as_nanos();
    at + TICK.saturating_sub(Duration::from_nanos(since_tick))
}

/// One partition's entries in the [`MaintenanceQueue`], and its log tasks.
#[derive(Default)]
pub(super) struct MaintenanceState {
    is_changed: Cell<bool>,
    deadline: Cell<Option<Instant>>,
    is_flushing: Cell<bool>,
    is_rolling: Cell<bool>,
}

impl Partition {
    /// Has the partition visited at the next tick. This is cheap, and it is allowed while the role is borrowed.
    pub(crate) fn mark_changed(&self) {
        if !self.maintenance.is_changed.replace(true) {
            self.context.maintenance.push_changed(self.key);
        }
    }

    /// Schedules a visit for the time at which `flush.ms` expires, which may be before the next tick.
    pub(super) fn schedule_flush(&self) {
        if let Some(at) = self.flush_deadline() {
            self.schedule_visit(at);
        }
    }

    /// Removes the deadline of a partition whose log is closed.
    pub(crate) fn cancel_maintenance(&self) {
        if let Some(at) = self.maintenance.deadline.take() {
            self.context.maintenance.deadlines.borrow_mut().remove(&(at, self.key));
        }
    }

    /// Performs the work that is due and schedules the next visit.
    pub(crate) fn run_maintenance(self: &Rc<Self>, reason: VisitReason) {
        if reason == VisitReason::Deadline {
            self.cancel_maintenance();
        }
        // The changes that this visit makes need no further visit, because the next deadline is derived after them.
        let stays_queued = self.maintenance.is_changed.replace(true) && reason != VisitReason::Changed;
        let (now, now_ms) = (now(), wall_clock_ms());
        if self.is_backfilling_as_leader() {
            self.context.wal_hooks.start_backfill(self);
        }
        if let Some(mut follower) = self.follower_mut() {
            follower.retry_stalled_append(self);
        }
        if let Some(mut leader) = self.leader_mut() {
            leader.run_maintenance(self, now.as_duration());
        }
        self.maybe_switch_ack_mode();
        if self.flush_deadline().is_some_and(|at| at <= now) {
            self.start_flush();
        }
        if self.time_until_roll(now_ms).is_some_and(|remaining| remaining.is_zero()) {
            self.start_roll();
        }
        self.schedule_next_visit(now, now_ms);
        self.maintenance.is_changed.set(stays_queued);
    }

    /// Derives the next deadline from the state. Work that waits for something other than time, such as memory, has a
    /// deadline that is not in the future, and is therefore attempted at every tick.
    fn schedule_next_visit(&self, now: Instant, now_ms: i64) {
        let is_stalled = self.follower().is_some_and(|follower| follower.has_stalled_append());
        let deadlines = [
            (is_stalled || self.is_backfilling_as_leader()).then_some(now),
            self.leader().and_then(|leader| leader.next_deadline(self, now.as_duration())).map(Instant::from_duration),
            self.time_until_roll(now_ms).map(|remaining| now + remaining),
        ];
        if let Some(at) = deadlines.into_iter().flatten().min() {
            self.schedule_visit(tick_after(at.max(now)));
        }
        self.schedule_flush();
    }

    /// Has the partition visited no later than `at`. An earlier deadline is kept, so a busy partition whose deadline
    /// keeps moving away rarely updates the queue.
    fn schedule_visit(&self, at: Instant) {
        if self.maintenance.deadline.get().is_none_or(|scheduled| at < scheduled) {
            self.cancel_maintenance();
            self.maintenance.deadline.set(Some(at));
            self.context.maintenance.insert_deadline(at, self.key);
        }
    }

    fn is_backfilling_as_leader(&self) -> bool {
        self.log.is_backfilling() && self.is_leader()
    }

    fn flush_deadline(&self) -> Option<Instant> {
        self.log.flush_deadline().filter(|_| !self.maintenance.is_flushing.get())
    }

    fn time_until_roll(&self, now_ms: i64) -> Option<Duration> {
        let at_ms = self.log.roll_deadline_ms().filter(|_| !self.maintenance.is_rolling.get())?;
        Some(Duration::from_millis(u64::try_from(at_ms.saturating_sub(now_ms)).unwrap_or(0)))
    }

    /// Flushes the log in a task of its own, so that logs that are due together can share a sync.
    fn start_flush(self: &Rc<Self>) {
        self.maintenance.is_flushing.set(true);
        let partition = self.clone();
        spawn(TaskPriority::Background, async move {
            let result = partition.log.flush_if_due().await;
            partition.finish_log_task(result, &partition.maintenance.is_flushing).await;
        })
        .detach();
    }

    fn start_roll(self: &Rc<Self>) {
        self.maintenance.is_rolling.set(true);
        let partition = self.clone();
        spawn(TaskPriority::Background, async move {
            let permit = partition.context.maintenance.roll_permits.acquire_one().await;
            let result = partition.log.roll_if_due(wall_clock_ms()).await;
            drop(permit);
            partition.finish_log_task(result, &partition.maintenance.is_rolling).await;
        })
        .detach();
    }

    async fn finish_log_task(&self, result: Result<(), LogError>, is_running: &Cell<bool>) {
        if let Err(error) = &result {
            self.log_dir.report_error(self.key, error);
        }
        sleep(if result.is_ok() { LOG_TASK_INTERVAL_MIN } else { LOG_TASK_RETRY_DELAY }).await;
        is_running.set(false);
        self.mark_changed();
        self.schedule_flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_rounded_up_to_a_later_tick() {
        let at = |ms| Instant::from_duration(Duration::from_millis(ms));
        assert_eq!([0, 1, 99, 100, 250].map(|ms| tick_after(at(ms))), [100, 100, 100, 200, 300].map(at));
        assert_eq!(tick_after(at(u64::MAX)), at(u64::MAX), "a deadline of never does not overflow");
    }
}
