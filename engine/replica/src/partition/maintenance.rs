//! The work of a partition that depends on time.
//!
//! Each visit performs the work that is due and derives the next deadline from the partition's state. Every mutable
//! borrow of the role schedules a visit, so code that modifies a leader or a follower need not schedule anything. New
//! work that depends on time needs a deadline in `Leader::next_deadline` or in [`Partition::schedule_next_visit`].

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, TaskPriority, now, sleep, spawn, wall_clock_ms};
use sakia_log::LogError;

use super::Partition;
use crate::shard::maintenance_queue::{VisitReason, tick_after};

/// The minimum time between two flushes or two rolls of one log. It equals the smallest `flush.ms`.
const LOG_TASK_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// The delay before a failed flush or roll is attempted again.
const LOG_TASK_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Partition {
    /// Performs the work that is due and schedules the next visit.
    pub(crate) fn run_maintenance(self: &Rc<Self>, reason: VisitReason) {
        self.replica.maintenance.visit(reason, || self.run_due_work(now(), wall_clock_ms()));
    }

    fn run_due_work(self: &Rc<Self>, now: Instant, now_ms: i64) {
        let wal = &self.replica.hooks.wal;
        if self.is_backfilling_as_leader()
            && let Some(wal) = wal.get()
        {
            wal.start_backfill(self);
        }
        if let Some(mut follower) = self.follower_mut() {
            follower.retry_stalled_append(&self.replica);
            // This needs no deadline, because producers expire less often than every partition is visited.
            follower.maybe_resume(&self.replica);
        }
        self.with_leader(|leader, replica| leader.run_maintenance(replica, now.as_duration()));
        if let Some(wal) = wal.get() {
            if self.with_leader(|leader, _| leader.state.take_checkpoint_request()) == Some(true) {
                wal.clone().checkpoint_for_takeover(self);
            }
            wal.maybe_switch_ack_mode(self);
        }
        if self.flush_deadline().is_some_and(|at| at <= now) {
            self.start_flush();
        }
        if self.time_until_roll(now_ms).is_some_and(|remaining| remaining.is_zero()) {
            self.start_roll();
        }
        self.schedule_next_visit(now, now_ms);
    }

    /// Derives the next deadline from the state. Work that waits for something other than time, such as memory, has a
    /// deadline that is not in the future, and is therefore attempted at every tick.
    fn schedule_next_visit(&self, now: Instant, now_ms: i64) {
        let is_stalled = self.follower().is_some_and(|follower| follower.has_stalled_append());
        let deadlines = [
            (is_stalled || self.is_backfilling_as_leader()).then_some(now),
            self.leader()
                .and_then(|leader| leader.next_deadline(&self.replica, now.as_duration()))
                .map(Instant::from_duration),
            self.time_until_roll(now_ms).map(|remaining| now + remaining),
        ];
        if let Some(at) = deadlines.into_iter().flatten().min() {
            self.replica.maintenance.schedule(tick_after(at.max(now)));
        }
        self.schedule_flush();
    }

    /// Schedules a visit for the time at which `flush.ms` expires, which may be before the next tick.
    pub(super) fn schedule_flush(&self) {
        if let Some(at) = self.flush_deadline() {
            self.replica.maintenance.schedule(at);
        }
    }

    fn is_backfilling_as_leader(&self) -> bool {
        self.log().is_backfilling() && self.is_leader()
    }

    fn flush_deadline(&self) -> Option<Instant> {
        if self.is_flushing.get() { None } else { self.log().flush_deadline() }
    }

    fn time_until_roll(&self, now_ms: i64) -> Option<Duration> {
        if self.is_rolling.get() {
            return None;
        }
        let at_ms = self.log().roll_deadline_ms()?;
        Some(Duration::from_millis(u64::try_from(at_ms.saturating_sub(now_ms)).unwrap_or(0)))
    }

    /// Flushes the log in a task of its own, so that logs that are due together can share a sync.
    fn start_flush(self: &Rc<Self>) {
        self.is_flushing.set(true);
        let partition = self.clone();
        spawn(TaskPriority::Background, async move {
            let result = partition.log().flush_if_due().await;
            partition.finish_log_task(result, &partition.is_flushing).await;
        })
        .detach();
    }

    fn start_roll(self: &Rc<Self>) {
        self.is_rolling.set(true);
        let partition = self.clone();
        spawn(TaskPriority::Background, async move {
            let permit = partition.replica.context.maintenance.roll_permits.acquire_one().await;
            let result = partition.log().roll_if_due(wall_clock_ms()).await;
            drop(permit);
            partition.finish_log_task(result, &partition.is_rolling).await;
        })
        .detach();
    }

    async fn finish_log_task(&self, result: Result<(), LogError>, is_running: &Cell<bool>) {
        if let Err(error) = &result {
            self.replica.report_error(error);
        }
        sleep(if result.is_ok() { LOG_TASK_INTERVAL_MIN } else { LOG_TASK_RETRY_DELAY }).await;
        is_running.set(false);
        self.replica.maintenance.mark_changed();
        self.schedule_flush();
    }
}
