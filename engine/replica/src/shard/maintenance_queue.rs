//! Schedules the work of a shard's partitions that depends on time.
//!
//! A partition is visited in two cases: at the next tick after it has changed, and when its deadline has passed. An
//! idle partition has no deadline before its next segment roll, so it costs nothing. An early visit is harmless.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, now, timeout};
use sakia_protocol::ids::TopicIdPartition;

/// The resolution of all deadlines except `flush.ms`, so that many partitions share one wakeup. It is well below both
/// the fallback delay and `replica.lag.time.max.ms`.
const TICK: Duration = Duration::from_millis(100);

/// The maximum number of logs per shard that roll at once because of their age. The others wait.
const CONCURRENT_ROLLS_MAX: usize = 8;

/// The partitions of one shard that need a visit. A partition has at most one entry in each collection.
pub(crate) struct MaintenanceQueue {
    /// The partitions that have changed since the previous tick.
    changed: RefCell<Vec<TopicIdPartition>>,
    /// The tick at which `changed` is due, or `None` while it is empty.
    next_tick: Cell<Option<Instant>>,
    deadlines: RefCell<BTreeSet<(Instant, TopicIdPartition)>>,
    /// Wakes the consumer when something may have become due earlier than it expects.
    rescheduled: Notify,
    pub(crate) roll_permits: Rc<Semaphore>,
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
    /// Waits until partitions are due and removes them from the queue. The caller must visit each of them, or the
    /// partition is never scheduled again.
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
        let mut due = Vec::new();
        let mut deadlines = self.deadlines.borrow_mut();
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
}

/// Returns the first tick after `at`.
pub(crate) fn tick_after(at: Instant) -> Instant {
    let since_tick = at.as_nanos() % Instant::from_duration(TICK).as_nanos();
    at + TICK.saturating_sub(Duration::from_nanos(since_tick))
}

/// One partition's place in the [`MaintenanceQueue`].
pub(crate) struct MaintenanceEntry {
    queue: Rc<MaintenanceQueue>,
    key: TopicIdPartition,
    is_changed: Cell<bool>,
    deadline: Cell<Option<Instant>>,
}

impl MaintenanceEntry {
    pub(crate) fn new(queue: Rc<MaintenanceQueue>, key: TopicIdPartition) -> Self {
        Self { queue, key, is_changed: Cell::new(false), deadline: Cell::new(None) }
    }

    /// Has the partition visited at the next tick. This is cheap.
    pub(crate) fn mark_changed(&self) {
        if self.is_changed.replace(true) {
            return;
        }
        self.queue.changed.borrow_mut().push(self.key);
        if self.queue.next_tick.get().is_none() {
            self.queue.next_tick.set(Some(tick_after(now())));
            self.queue.rescheduled.notify();
        }
    }

    /// Has the partition visited no later than `at`. An earlier deadline is kept, so a busy partition whose deadline
    /// keeps moving away rarely updates the queue.
    pub(crate) fn schedule(&self, at: Instant) {
        if self.deadline.get().is_some_and(|scheduled| scheduled <= at) {
            return;
        }
        self.cancel_deadline();
        self.deadline.set(Some(at));
        let mut deadlines = self.queue.deadlines.borrow_mut();
        if deadlines.first().is_none_or(|(first, _)| at < *first) {
            self.queue.rescheduled.notify();
        }
        deadlines.insert((at, self.key));
    }

    pub(crate) fn cancel_deadline(&self) {
        if let Some(at) = self.deadline.take() {
            self.queue.deadlines.borrow_mut().remove(&(at, self.key));
        }
    }

    /// Runs a visit. The changes that `work` makes cause no further visit, so it must end by scheduling its deadline.
    pub(crate) fn visit(&self, reason: VisitReason, work: impl FnOnce()) {
        if reason == VisitReason::Deadline {
            self.cancel_deadline();
        }
        let stays_queued = self.is_changed.replace(true) && reason != VisitReason::Changed;
        work();
        self.is_changed.set(stays_queued);
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;

    #[test]
    fn changes_before_and_during_a_visit_cause_only_that_visit() {
        let world = World::new(1);
        let scenario = async {
            let queue = Rc::new(MaintenanceQueue::default());
            let key = TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(0) };
            let entry = MaintenanceEntry::new(queue.clone(), key);
            entry.mark_changed();
            entry.mark_changed();
            assert_eq!(queue.take_due().await, [(key, VisitReason::Changed)]);
            entry.visit(VisitReason::Changed, || {
                entry.mark_changed();
                entry.schedule(now() + 3 * TICK);
            });
            assert_eq!(queue.take_due().await, [(key, VisitReason::Deadline)]);
        };
        world.block_on(&world.machine("broker"), Duration::from_secs(1), scenario).unwrap();
    }

    #[test]
    fn deadlines_are_rounded_up_to_a_later_tick() {
        let at = |ms| Instant::from_duration(Duration::from_millis(ms));
        assert_eq!([0, 1, 99, 100, 250].map(|ms| tick_after(at(ms))), [100, 100, 100, 200, 300].map(at));
        assert_eq!(tick_after(at(u64::MAX)), at(u64::MAX), "a deadline of never does not overflow");
    }
}
