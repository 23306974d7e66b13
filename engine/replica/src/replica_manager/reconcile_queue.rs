//! The partitions whose role may differ from the one that the metadata assigns. This module performs no I/O.
//!
//! At most one task works on a partition at a time. A partition that is queued again meanwhile waits for that task.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::{Backoff, OneshotSender};
use sakia_protocol::ids::TopicIdPartition;

use super::target_role::TargetRole;

/// The maximum number of partitions per shard that are reconciled at once. Opening a log mostly waits for the disk.
const CONCURRENCY_MAX: usize = 8;

/// The first and the longest delay before a failed partition is reconciled again.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

struct Failures {
    attempts: u32,
    backoff: Backoff,
}

#[derive(Default)]
pub(super) struct ReconcileQueue {
    removals: RefCell<BTreeSet<TopicIdPartition>>,
    role_changes: RefCell<BTreeSet<TopicIdPartition>>,
    in_progress: RefCell<BTreeSet<TopicIdPartition>>,
    changed: Notify,
    failures: RefCell<BTreeMap<TopicIdPartition, Failures>>,
    /// Partitions whose logs have lost records, while the controller still counts on them (R3).
    data_loss: RefCell<BTreeSet<TopicIdPartition>>,
    /// Tasks that wait until this shard no longer uses a partition's directory.
    release_waiters: RefCell<Vec<(TopicIdPartition, OneshotSender<()>)>>,
    /// Whether some metadata image has been applied completely.
    has_caught_up: Cell<bool>,
}

impl ReconcileQueue {
    /// Queues a removal or a role change, each of which replaces the other. This does not wake the reconcile loop.
    pub(super) fn push(&self, key: TopicIdPartition, target: &TargetRole) {
        if target.is_assigned() {
            self.removals.borrow_mut().remove(&key);
            self.role_changes.borrow_mut().insert(key);
        } else {
            self.role_changes.borrow_mut().remove(&key);
            self.removals.borrow_mut().insert(key);
        }
    }

    /// Queues a partition, and wakes the reconcile loop.
    pub(super) fn request(&self, key: TopicIdPartition, target: &TargetRole) {
        self.push(key, target);
        self.wake();
    }

    pub(super) fn wake(&self) {
        self.changed.notify();
    }

    pub(super) async fn wait(&self) {
        self.changed.wait().await;
    }

    /// Marks the next removal as in progress and returns it.
    pub(super) fn start_removal(&self) -> Option<TopicIdPartition> {
        self.start_next(&self.removals)
    }

    /// Marks the next role change as in progress and returns it, unless the concurrency limit is reached.
    pub(super) fn start_role_change(&self) -> Option<TopicIdPartition> {
        if self.in_progress.borrow().len() < CONCURRENCY_MAX { self.start_next(&self.role_changes) } else { None }
    }

    fn start_next(&self, queued: &RefCell<BTreeSet<TopicIdPartition>>) -> Option<TopicIdPartition> {
        let mut in_progress = self.in_progress.borrow_mut();
        let key = queued.borrow().iter().find(|key| !in_progress.contains(*key)).copied()?;
        queued.borrow_mut().remove(&key);
        in_progress.insert(key);
        Some(key)
    }

    /// Keeps a partition that is not pending from being reconciled until [`Self::finish`].
    pub(super) fn start(&self, key: TopicIdPartition) {
        self.in_progress.borrow_mut().insert(key);
    }

    pub(super) fn finish(&self, key: &TopicIdPartition) {
        self.in_progress.borrow_mut().remove(key);
    }

    /// Returns whether a partition is queued or in progress.
    pub(super) fn is_pending(&self, key: &TopicIdPartition) -> bool {
        [&self.in_progress, &self.removals, &self.role_changes].into_iter().any(|keys| keys.borrow().contains(key))
    }

    pub(super) fn has_work_in_progress(&self) -> bool {
        !self.in_progress.borrow().is_empty()
    }

    /// Returns whether nothing is queued or in progress.
    pub(super) fn is_idle(&self) -> bool {
        [&self.in_progress, &self.removals, &self.role_changes].into_iter().all(|keys| keys.borrow().is_empty())
    }

    /// Records a failed attempt. Returns the number of consecutive failures and the delay before the next attempt.
    pub(super) fn record_failure(&self, key: TopicIdPartition) -> (u32, Duration) {
        let mut failures = self.failures.borrow_mut();
        let first = || Failures { attempts: 0, backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX) };
        let failures = failures.entry(key).or_insert_with(first);
        failures.attempts += 1;
        (failures.attempts, failures.backoff.next_delay())
    }

    pub(super) fn clear_failures(&self, key: &TopicIdPartition) {
        self.failures.borrow_mut().remove(key);
    }

    pub(super) fn failed_attempts(&self, key: &TopicIdPartition) -> u32 {
        self.failures.borrow().get(key).map_or(0, |failures| failures.attempts)
    }

    /// Counts the partitions that match `filter` and whose last attempt failed.
    pub(super) fn count_failed(&self, filter: impl Fn(&TopicIdPartition) -> bool) -> usize {
        self.failures.borrow().keys().filter(|key| filter(key)).count()
    }

    /// Counts the partitions that match `filter`, are queued or in progress for a role, and have not failed.
    pub(super) fn count_role_changes(&self, filter: impl Fn(&TopicIdPartition) -> bool) -> usize {
        let failures = self.failures.borrow();
        let in_progress = self.in_progress.borrow();
        self.role_changes.borrow().union(&in_progress).filter(|key| !failures.contains_key(key) && filter(key)).count()
    }

    pub(super) fn record_data_loss(&self, key: TopicIdPartition) {
        self.data_loss.borrow_mut().insert(key);
    }

    pub(super) fn clear_data_loss(&self, key: &TopicIdPartition) {
        self.data_loss.borrow_mut().remove(key);
    }

    pub(super) fn has_data_loss(&self) -> bool {
        !self.data_loss.borrow().is_empty()
    }

    pub(super) fn set_caught_up(&self) {
        self.has_caught_up.set(true);
    }

    /// Returns whether some metadata image has been applied completely, and no partition is waiting for a retry.
    pub(super) fn is_caught_up_without_failures(&self) -> bool {
        self.has_caught_up.get() && self.failures.borrow().is_empty()
    }

    pub(super) fn add_release_waiter(&self, key: TopicIdPartition, reply: OneshotSender<()>) {
        self.release_waiters.borrow_mut().push((key, reply));
    }

    /// Notifies the waiters for partitions that are neither open, queued nor in progress.
    pub(super) fn notify_released(&self, is_open: impl Fn(&TopicIdPartition) -> bool) {
        for (_, reply) in
            self.release_waiters.borrow_mut().extract_if(.., |(key, _)| !self.is_pending(key) && !is_open(key))
        {
            let _ = reply.send(());
        }
    }

    /// Fails all waiters, because the shard is stopping and releases nothing any more.
    pub(super) fn drop_release_waiters(&self) {
        self.release_waiters.borrow_mut().clear();
    }
}
