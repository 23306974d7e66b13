//! Delayed operations: produce requests that wait for an offset, and fetches that wait for a change.
//!
//! Each produce is notified at most once.

use sakia_io::prefetch::Prefetch;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;

use super::ack_waiters::{AckWaiter, AckWaiters};
use super::fetch_waiter::FetchSubscribers;

/// The condition under which a produced batch is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AckCondition {
    /// The leader has written the batch (acks=1).
    Written,
    /// The high watermark has passed the batch (acks=all).
    Committed,
}

#[derive(Default)]
pub(super) struct DelayedOperations {
    written: AckWaiters,
    committed: AckWaiters,
    pub(super) consumer_fetches: FetchSubscribers,
    pub(super) replica_fetches: FetchSubscribers,
}

impl Prefetch for DelayedOperations {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.written.prefetch(depth);
        self.committed.prefetch(depth);
        self.consumer_fetches.prefetch(depth);
        self.replica_fetches.prefetch(depth);
    }
}

impl DelayedOperations {
    pub(super) fn has_ack_waiters(&self) -> bool {
        !self.written.is_empty() || !self.committed.is_empty()
    }

    pub(super) fn watch_offset(&mut self, condition: AckCondition, offset: Offset, waiter: AckWaiter) {
        match condition {
            AckCondition::Written => self.written.add(offset, waiter),
            AckCondition::Committed => self.committed.add(offset, waiter),
        }
    }

    pub(super) fn on_written(&mut self, written_offset: Offset) {
        self.written.complete_up_to(written_offset);
    }

    pub(super) fn on_high_watermark(&mut self, high_watermark: Offset) {
        self.committed.complete_up_to(high_watermark);
        self.wake_fetches();
    }

    /// Fails every waiting produce with `error` and wakes every fetch.
    pub(super) fn on_leadership_lost(&mut self, error: ErrorCode) {
        self.written.fail_all(error);
        self.committed.fail_all(error);
        self.wake_fetches();
    }

    /// Fails the batches that wait to be committed, and wakes every fetch. The leadership continues.
    pub(super) fn on_cut_off(&mut self) {
        self.committed.fail_batches(ErrorCode::NotLeaderOrFollower);
        self.wake_fetches();
    }

    /// Wakes consumer and replica fetches. Each reads the partition again.
    pub(super) fn wake_fetches(&mut self) {
        self.consumer_fetches.wake_all();
        self.replica_fetches.wake_all();
    }

    pub(super) fn mark_fetches(&mut self) {
        self.consumer_fetches.mark_all();
        self.replica_fetches.mark_all();
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::oneshot;

    use super::*;
    use crate::partition::FetchWaiter;

    /// Returns the delayed operations of one produce that waits for offset 10.
    fn waiting_for(condition: AckCondition) -> DelayedOperations {
        let mut delayed = DelayedOperations::default();
        delayed.watch_offset(condition, Offset::new(10), AckWaiter::Task(oneshot().0));
        delayed
    }

    #[test]
    fn write_completes_acks_1_but_not_acks_all() {
        let mut acks_1 = waiting_for(AckCondition::Written);
        acks_1.on_written(Offset::new(10));
        assert!(!acks_1.has_ack_waiters());

        let mut acks_all = waiting_for(AckCondition::Committed);
        acks_all.on_written(Offset::new(10));
        assert!(acks_all.has_ack_waiters());
        acks_all.on_high_watermark(Offset::new(10));
        assert!(!acks_all.has_ack_waiters());
    }

    #[test]
    fn loss_of_leadership_ends_every_produce_and_notifies_every_fetch() {
        for condition in [AckCondition::Written, AckCondition::Committed] {
            let mut delayed = waiting_for(condition);
            let fetch = FetchWaiter::default();
            delayed.consumer_fetches.subscribe(&fetch, 0);
            delayed.replica_fetches.subscribe(&fetch, 1);
            assert!(delayed.has_ack_waiters());
            delayed.on_leadership_lost(ErrorCode::NotLeaderOrFollower);
            assert!(!delayed.has_ack_waiters(), "{condition:?}");
            assert_eq!(fetch.take_changed(), [0, 1]);
        }
    }
}
