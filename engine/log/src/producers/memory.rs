//! Accounts for the memory of the producer state of a broker's logs.
//!
//! A log that has forgotten a producer appends that producer's retry again, so only expiration removes one. The state
//! has memory of its own, and beyond that borrows up to half of the log tails. Once that is used too, leaders reject
//! new producers. Followers hold what other brokers have admitted, and pause only as a last resort. See
//! docs/design/write-path.md.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sakia_io::{LogRateLimiter, now};
use sakia_metrics::LimitGauge;
use sakia_protocol::ids::PartitionIndex;
use tracing::warn;

use crate::limits::PRODUCERS_PER_LOG_MAX;

/// The largest part of the tails that the state borrows. The rest must exceed the upload queue, whose
/// leases would otherwise block appends during an outage of the bucket.
const BORROWED_PERCENT_MAX: usize = 50;

/// The multiple of the limit at which followers pause instead of adding producers, so that the broker is not killed for
/// lack of memory. What a leader of the same size admits stays below it, even once the producers' windows are full.
const FOLLOWER_LIMIT_FACTOR: usize = 3;

/// The memory for the producer state of all shards. It is shared because partitions differ in their numbers of
/// producers. Shards write to it only when their state allocates or frees memory.
pub struct ProducerBudget {
    own_bytes: usize,
    tail_bytes: usize,
    in_use: AtomicUsize,
    gauge: LimitGauge,
}

impl ProducerBudget {
    /// Creates a budget of `own_bytes` that can borrow from log tails with a total size of `tail_bytes`.
    pub fn new(own_bytes: usize, tail_bytes: usize, gauge: LimitGauge) -> Arc<Self> {
        Arc::new(Self { own_bytes, tail_bytes, in_use: AtomicUsize::new(0), gauge })
    }

    pub fn unlimited() -> Arc<Self> {
        Self::new(usize::MAX, 0, LimitGauge::default())
    }

    fn in_use(&self) -> usize {
        self.in_use.load(Ordering::Relaxed)
    }

    fn limit(&self) -> usize {
        self.own_bytes + self.tail_bytes * BORROWED_PERCENT_MAX / 100
    }
}

/// One shard's use of the budget.
pub struct ProducerMemory {
    budget: Arc<ProducerBudget>,
    in_use: Cell<usize>,
    rejection_log: LogRateLimiter,
    pause_log: LogRateLimiter,
}

impl ProducerMemory {
    pub fn new(budget: Arc<ProducerBudget>) -> Rc<Self> {
        Rc::new(Self {
            budget,
            in_use: Cell::new(0),
            rejection_log: LogRateLimiter::default(),
            pause_log: LogRateLimiter::default(),
        })
    }

    pub fn unlimited() -> Rc<Self> {
        Self::new(ProducerBudget::unlimited())
    }

    /// Returns the memory that the logs of this shard use.
    pub fn in_use(&self) -> usize {
        self.in_use.get()
    }

    /// Returns the memory that the logs of all shards use.
    pub fn in_use_by_broker(&self) -> usize {
        self.budget.in_use()
    }

    /// Reports the broker's use to the gauge. Call this every few seconds.
    pub fn record_usage(&self) {
        self.budget.gauge.record(self.budget.in_use(), self.budget.limit());
    }

    /// Returns the part of its capacity that the tail memory of each shard must leave unused.
    pub fn borrowed_percent(&self) -> usize {
        let borrowed = self.budget.in_use().saturating_sub(self.budget.own_bytes);
        (borrowed * 100).div_ceil(self.budget.tail_bytes.max(1)).min(BORROWED_PERCENT_MAX)
    }

    /// Returns whether followers must not add producers.
    pub fn should_pause_followers(&self) -> bool {
        self.budget.in_use() / FOLLOWER_LIMIT_FACTOR >= self.budget.limit()
    }

    pub fn record_pause(&self, topic: &str, partition: PartitionIndex) {
        self.budget.gauge.record_reached();
        if let Some(paused) = self.pause_log.record(1, now().as_duration()) {
            warn!(
                topic,
                %partition,
                paused,
                in_use_bytes = self.budget.in_use(),
                limit_bytes = self.budget.limit(),
                "pausing replication until producers expire, because the memory for producer state is exhausted. \
                 Raise memory.budget.bytes, move replicas to other brokers, or lower producer.id.expiration.ms"
            );
        }
    }

    pub fn is_exhausted(&self) -> bool {
        self.budget.in_use() >= self.budget.limit()
    }

    pub(crate) fn record_rejection(&self, topic: &str, partition_producers: usize) {
        self.budget.gauge.record_reached();
        if let Some(rejected) = self.rejection_log.record(1, now().as_duration()) {
            warn!(
                topic,
                partition_producers,
                rejected,
                limit_bytes = self.budget.limit(),
                "rejecting new producers because the memory for producer state is exhausted, or the partition has \
                 {PRODUCERS_PER_LOG_MAX} of them. Reuse producers, lower producer.id.expiration.ms, or raise \
                 memory.budget.bytes"
            );
        }
    }
}

/// The part of the memory that one log uses.
pub(crate) struct ProducerMemoryShare {
    memory: Rc<ProducerMemory>,
    bytes: Cell<usize>,
}

impl ProducerMemoryShare {
    pub(crate) fn new(memory: Rc<ProducerMemory>, bytes: usize) -> Self {
        let share = Self { memory, bytes: Cell::new(0) };
        share.resize(bytes);
        share
    }

    pub(crate) fn resize(&self, bytes: usize) {
        let before = self.bytes.replace(bytes);
        if bytes != before {
            self.memory.in_use.set(self.memory.in_use() - before + bytes);
            // The addition wraps around, so it also subtracts.
            self.memory.budget.in_use.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

impl Drop for ProducerMemoryShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shard_can_use_the_whole_budget_and_borrows_from_the_tails_of_all() {
        let budget = ProducerBudget::new(100, 1000, LimitGauge::default());
        let busy = ProducerMemory::new(budget.clone());
        let idle = ProducerMemory::new(budget);
        let share = ProducerMemoryShare::new(busy.clone(), 0);
        for (bytes, percent, is_exhausted) in
            [(100, 0, false), (101, 1, false), (599, 50, false), (600, 50, true), (5000, 50, true), (300, 20, false)]
        {
            share.resize(bytes);
            assert_eq!((busy.in_use(), idle.in_use()), (bytes, 0));
            assert_eq!((idle.borrowed_percent(), idle.is_exhausted()), (percent, is_exhausted));
        }
        for (bytes, should_pause) in [(1799, false), (1800, true)] {
            share.resize(bytes);
            assert_eq!(idle.should_pause_followers(), should_pause);
        }
        drop(share);
        assert_eq!((busy.in_use(), busy.budget.in_use()), (0, 0));
    }
}
