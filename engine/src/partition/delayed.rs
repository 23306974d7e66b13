//! Delayed operations: produce requests that wait for an offset, and fetches that wait for a change.
//!
//! Each waiter is notified at most once.

use std::collections::BTreeMap;

use sakia_io::Signal;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;

use super::ack_waiters::{AckWaiter, AckWaiters};
use super::messages::FetchWaiter;

/// The maximum number of consumer fetches, and of replica fetches, that one partition tracks. A further fetch is not
/// woken by changes, and reads again after `fetch.max.wait.ms`.
const FETCH_WAITERS_MAX: usize = 4096;

/// The condition under which a produced batch is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AckCondition {
    /// The leader has written the batch (acks=1).
    Written,
    /// The high watermark has passed the batch (acks=all).
    Committed,
}

/// Waiting fetches by connection. A connection's next fetch replaces the entry of its previous one.
#[derive(Default)]
struct FetchWaiters(BTreeMap<u64, Signal>);

impl FetchWaiters {
    /// Registers a fetch unless the limit is reached. No waiter is evicted, because the fetches of an idle partition
    /// would then keep waking each other.
    fn add(&mut self, waiter: FetchWaiter) {
        if self.0.len() < FETCH_WAITERS_MAX || self.0.contains_key(&waiter.connection_id) {
            self.0.insert(waiter.connection_id, waiter.signal);
        }
    }

    fn wake_all(&mut self) {
        std::mem::take(&mut self.0).values().for_each(Signal::raise);
    }
}

/// The delayed operations of one partition.
#[derive(Default)]
pub(super) struct DelayedOperations {
    written: AckWaiters,
    committed: AckWaiters,
    consumer_fetches: FetchWaiters,
    replica_fetches: FetchWaiters,
}

impl DelayedOperations {
    pub(super) fn watch_offset(&mut self, condition: AckCondition, offset: Offset, waiter: AckWaiter) {
        match condition {
            AckCondition::Written => self.written.add(offset, waiter),
            AckCondition::Committed => self.committed.add(offset, waiter),
        }
    }

    pub(super) fn add_consumer_fetch(&mut self, waiter: FetchWaiter) {
        self.consumer_fetches.add(waiter);
    }

    pub(super) fn add_replica_fetch(&mut self, waiter: FetchWaiter) {
        self.replica_fetches.add(waiter);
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

    /// Wakes consumer and replica fetches. Each reads again and registers again if it still has to wait.
    pub(super) fn wake_fetches(&mut self) {
        self.consumer_fetches.wake_all();
        self.wake_replica_fetches();
    }

    pub(super) fn wake_replica_fetches(&mut self) {
        self.replica_fetches.wake_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(session: usize) -> FetchWaiter {
        FetchWaiter { connection_id: session.try_into().unwrap(), signal: Signal::new() }
    }

    #[test]
    fn fetch_beyond_the_limit_is_not_registered_and_evicts_no_waiter() {
        let mut delayed = DelayedOperations::default();
        let waiters: Vec<FetchWaiter> = (0..=FETCH_WAITERS_MAX).map(waiter).collect();
        for waiter in &waiters {
            delayed.add_consumer_fetch(waiter.clone());
        }
        assert!(waiters.iter().all(|waiter| !waiter.signal.is_raised()), "the partition is idle");
        let replacement = waiter(3);
        delayed.add_consumer_fetch(replacement.clone());
        delayed.wake_fetches();
        let woken = waiters.iter().filter(|waiter| waiter.signal.is_raised()).count();
        assert_eq!((woken, replacement.signal.is_raised()), (FETCH_WAITERS_MAX - 1, true));
    }
}
