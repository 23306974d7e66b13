//! Keeps the producer state of a shard's logs within their share of `memory.client.state.bytes`.
//!
//! A log that has forgotten a producer appends that producer's retry again. The shard therefore evicts only idle
//! producers for as long as it can, and slows down new ones instead. See docs/design/write-path.md.
//!
//! | Use of the capacity | What happens |
//! | --- | --- |
//! | above 3/4 | Idle producers are evicted. The first batch of a new producer is acknowledged with a delay. |
//! | above 15/16 | New producers are rejected with a retriable error. |
//! | above 1 | Active producers are evicted too. Followers cannot reject producers, so this is the only hard bound. |
//!
//! All of this applies only to the logs that hold more than a fair share, so a flood of producers does not affect
//! other partitions. Producers that have been idle for much longer are evicted from any log.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::{Instant, maybe_yield, now, sleep, timeout};
use sakia_metrics::LimitGauge;

use crate::Log;

/// The longest delay of a new producer's response. The producer must be able to retry a rejected batch while the leader
/// still holds back its later ones.
pub const NEW_PRODUCER_DELAY_MAX: Duration = Duration::from_secs(3);

/// A producer that has been idle for this many times the minimum is evicted from any log. By default that is 20
/// minutes, long after the Java client and librdkafka have both stopped retrying.
const LONG_IDLE_FACTOR: u32 = 10;

/// How often idle producers are looked for while memory is scarce.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest pause between two eviction passes. It matters if open transactions exceed the capacity.
const EVICTION_PAUSE_MIN: Duration = Duration::from_millis(10);

/// How a leader must treat the first batch of a producer while memory is scarce.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerThrottle {
    /// How long the response must be held back.
    pub delay: Duration,
    pub is_rejected: bool,
}

pub struct ProducerMemory {
    capacity_bytes: usize,
    /// `producer.id.eviction.idle.ms`.
    min_idle: Duration,
    in_use: Cell<usize>,
    /// The size to which the last eviction pass has tried to shrink the largest logs' state.
    fair_share: Cell<usize>,
    grown: Notify,
    gauge: LimitGauge,
}

impl ProducerMemory {
    pub fn new(capacity_bytes: usize, min_idle: Duration, gauge: LimitGauge) -> Rc<Self> {
        let fair_share = Cell::new(usize::MAX);
        Rc::new(Self { capacity_bytes, min_idle, in_use: Cell::new(0), fair_share, grown: Notify::default(), gauge })
    }

    pub fn unlimited() -> Rc<Self> {
        Self::new(usize::MAX, Duration::ZERO, LimitGauge::default())
    }

    pub fn in_use(&self) -> usize {
        self.in_use.get()
    }

    /// Reports the current use to the gauge. Call this every few seconds.
    pub fn record_usage(&self) {
        self.gauge.record(self.in_use(), self.capacity_bytes);
    }

    pub(crate) fn is_scarce(&self) -> bool {
        self.in_use() > self.sixteenths(12)
    }

    /// Returns how to treat a new producer of a log whose state takes `log_bytes`.
    pub(crate) fn throttle(&self, log_bytes: usize) -> Option<ProducerThrottle> {
        if !self.is_scarce() || log_bytes <= self.fair_share.get() {
            return None;
        }
        let excess = self.in_use() - self.sixteenths(12);
        let percent = u32::try_from(excess * 100 / self.sixteenths(3)).unwrap_or(u32::MAX).min(100);
        let is_rejected = percent == 100;
        if is_rejected {
            self.gauge.record_reached();
        }
        Some(ProducerThrottle { delay: NEW_PRODUCER_DELAY_MAX * percent / 100, is_rejected })
    }

    /// Evicts producers from `logs`, which returns the shard's open logs, whenever memory is scarce.
    pub async fn run_eviction_loop(self: Rc<Self>, logs: impl Fn() -> Vec<Log>) {
        loop {
            self.wait_until_above(self.sixteenths(12)).await;
            let started_at = now();
            self.evict(&logs()).await;
            sleep(EVICTION_PAUSE_MIN.max(now() - started_at)).await;
            let _ = timeout(EVICTION_INTERVAL, self.wait_until_above(self.capacity_bytes)).await;
        }
    }

    async fn evict(&self, logs: &[Log]) {
        let idle_since = |idle: Duration| to_second(now()).saturating_sub(whole_seconds(idle));
        evict_from(logs, 0, idle_since(self.min_idle * LONG_IDLE_FACTOR)).await;
        let sizes = || logs.iter().map(Log::producer_bytes).collect();
        self.fair_share.set(fair_share(sizes(), self.sixteenths(11)));
        evict_from(logs, self.fair_share.get(), idle_since(self.min_idle)).await;
        if self.in_use() > self.capacity_bytes {
            self.gauge.record_reached();
            evict_from(logs, fair_share(sizes(), self.sixteenths(14)), u32::MAX).await;
        }
    }

    async fn wait_until_above(&self, bytes: usize) {
        while self.in_use() <= bytes {
            self.grown.wait().await;
        }
    }

    fn sixteenths(&self, count: usize) -> usize {
        self.capacity_bytes / 16 * count
    }
}

async fn evict_from(logs: &[Log], log_bytes_max: usize, idle_since: u32) {
    for log in logs.iter().filter(|log| log.producer_bytes() > log_bytes_max) {
        log.evict_producers(log_bytes_max, idle_since);
        maybe_yield().await;
    }
}

/// Returns the largest size at which `sizes` can be capped so that they add up to at most `total`.
fn fair_share(mut sizes: Vec<usize>, mut total: usize) -> usize {
    sizes.sort_unstable();
    for (position, size) in sizes.iter().enumerate() {
        let share = total / (sizes.len() - position);
        if *size > share {
            return share;
        }
        total -= size;
    }
    usize::MAX
}

pub(super) fn to_second(time: Instant) -> u32 {
    whole_seconds(time.as_duration())
}

fn whole_seconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_secs()).unwrap_or(u32::MAX)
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
        self.memory.in_use.set(self.memory.in_use() - before + bytes);
        if bytes > before && self.memory.is_scarce() {
            self.memory.grown.notify();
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
    fn fair_share_caps_only_the_largest_logs() {
        assert_eq!(fair_share(vec![500, 10, 0, 90], 100), 45);
        assert_eq!(fair_share(vec![500, 10, 0, 20], 100), 70);
        assert_eq!(fair_share(vec![70, 10, 0, 20], 100), usize::MAX);
    }

    #[test]
    fn delay_grows_with_the_use_until_new_producers_are_rejected() {
        let memory = ProducerMemory::new(1600, Duration::ZERO, LimitGauge::default());
        memory.fair_share.set(100);
        let throttle = |in_use, log_bytes| {
            let _share = ProducerMemoryShare::new(memory.clone(), in_use);
            memory.throttle(log_bytes).map(|throttle| (throttle.delay.as_millis(), throttle.is_rejected))
        };
        assert_eq!(throttle(1200, 101), None);
        assert_eq!(throttle(1350, 101), Some((1500, false)));
        assert_eq!(throttle(1500, 101), Some((3000, true)));
        assert_eq!(throttle(9999, 100), None);
        assert_eq!(memory.in_use(), 0);
    }
}
