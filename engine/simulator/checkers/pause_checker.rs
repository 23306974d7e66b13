//! Checks that no partition keeps a producer waiting unless a fault explains it (I14 in docs/design/invariants.md).
//!
//! The cluster is *calm* from the start of the workload, and again some time after the last active fault was healed. Of
//! the time from the first attempt of a batch to its acknowledgement, only the part in a calm period counts.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_store::ownership::log::CHALLENGE_TIMEOUT;
use tracing::info;

use crate::checkers::coverage::{self, Check};
use crate::checkers::history::TopicPartition;
use crate::harness::scenario::Scenario;

pub struct PauseChecker {
    pause_max: Duration,
    /// How long a healed fault can still delay writes, through timeouts, backoffs and replicas that catch up.
    recovery_time: Duration,
    /// When the ownership challenge after the latest power loss of all nodes is over. The recovery begins only then.
    challenge_end: Cell<Instant>,
    /// The last period has no end while the cluster is calm or recovering.
    calm_periods: RefCell<Vec<Range<Instant>>>,
    longest_pause: Cell<Duration>,
}

impl PauseChecker {
    pub fn new(scenario: &Scenario, started_at: Instant) -> Self {
        let spec = &scenario.spec;
        let timeouts = Duration::from_secs(if spec.has_default_timeouts { 40 } else { 12 });
        let stall = spec.wal_store.faults.map_or(Duration::ZERO, |faults| faults.stall);
        Self {
            // A planned change of leaders takes several requests to the store, and a client's backoff.
            pause_max: Duration::from_secs(1) + 10 * spec.wal_store.put.base + stall,
            // A restarted node knows no addresses. It looks up the controllers, and then the brokers.
            recovery_time: timeouts + 2 * scenario.lookup_latency(),
            challenge_end: Cell::new(started_at),
            calm_periods: RefCell::new(vec![period_from(started_at)]),
            longest_pause: Cell::default(),
        }
    }

    /// Records that something begins that may pause partitions.
    pub fn on_disruption(&self, at: Instant) {
        if let Some(period) = self.calm_periods.borrow_mut().last_mut() {
            period.end = period.end.min(at);
        }
        if at < self.challenge_end.get() {
            self.begin_challenge(at);
        }
    }

    /// Records that the brokers must challenge the owner of each store, or start over, once the faults are healed.
    pub fn begin_challenge(&self, at: Instant) {
        self.challenge_end.set(period_from(at).end);
    }

    /// Records that no fault is active any more.
    pub fn on_recovery(&self, at: Instant) {
        self.challenge_end.update(|end| end.min(at + CHALLENGE_TIMEOUT));
        self.calm_periods.borrow_mut().push(period_from(at.max(self.challenge_end.get()) + self.recovery_time));
    }

    pub fn is_calm_since(&self, since: Instant) -> bool {
        self.calm_periods.borrow().iter().any(|period| period.contains(&since) && period.contains(&now()))
    }

    /// Checks a batch that was first sent at `sent_at`, and has just been acknowledged.
    pub fn on_ack(&self, tp: &TopicPartition, sent_at: Instant) {
        for (number, period) in self.calm_periods.borrow().iter().enumerate() {
            let waited = period.start.max(sent_at)..period.end.min(now());
            if waited.is_empty() {
                continue;
            }
            coverage::on_check(if number == 0 { Check::Pause } else { Check::PauseAfterFault });
            let pause = waited.end - waited.start;
            assert!(
                pause <= self.pause_max,
                "{tp:?} paused for {pause:?} without a fault, from {:?} on",
                waited.start.as_duration()
            );
            if pause > self.longest_pause.get() {
                info!(?tp, ?pause, "longest pause without a fault so far");
                self.longest_pause.set(pause);
            }
        }
    }
}

fn period_from(start: Instant) -> Range<Instant> {
    start..start + Duration::from_hours(24)
}
