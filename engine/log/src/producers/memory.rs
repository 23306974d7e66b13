//! Keeps the producer state of a shard's logs within their share of `memory.client.state.bytes`.
//!
//! A log that has forgotten a producer appends that producer's retry again. The shard therefore evicts only idle
//! producers for as long as it can, and slows down new ones instead. See docs/design/write-path.md.
//!
//! | Use of the capacity | What happens |
//! | --- | --- |
//! | above 3/4 | Idle producers are evicted. The first batch of a new producer is acknowledged with a delay. |
//! | above 15/16 | New producers are rejected with a retriable error. |
//! | above 1 | Followers evict active producers too, because they cannot reject new ones. |
//! | above 4 | So do leaders. Only markers and the batches of coordinators, which are not rejected, get this far. |
//!
//! All of this applies only to the logs that hold more than a fair share, so that a flood of producers spares other
//! partitions. Producers that have been idle for much longer are evicted from any log.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::{Instant, LogRateLimiter, maybe_yield, now, timeout};
use sakia_metrics::LimitGauge;
use sakia_protocol::ids::ProducerId;
use tracing::warn;

use super::ProducerState;
use crate::Log;
use crate::health::LogId;
use crate::limits::PRODUCER_IDS_RETAINED;

/// The longest delay of a new producer's response. The producer must be able to retry a rejected batch while the leader
/// still holds back its later ones.
pub const NEW_PRODUCER_DELAY_MAX: Duration = Duration::from_secs(3);

/// A producer that has been idle for this many times the minimum is evicted from any log. By default that is 20
/// minutes, long after the Java client and librdkafka have both stopped retrying.
const LONG_IDLE_FACTOR: u32 = 10;

/// The interval between eviction passes while memory is scarce.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// The multiple of the capacity above which leaders evict active producers. It allows for a second batch from every
/// producer that was admitted with one.
const OVERDRAFT_FACTOR: usize = 4;

/// How a leader must treat the first batch of a producer when it has too many.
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
    /// The size of a log's state above which its new producers are throttled. Each eviction pass sets it.
    fair_share: Cell<usize>,
    grown: Notify,
    gauge: LimitGauge,
    log_limiter: LogRateLimiter,
}

impl ProducerMemory {
    pub fn new(capacity_bytes: usize, min_idle: Duration, gauge: LimitGauge) -> Rc<Self> {
        Rc::new(Self {
            capacity_bytes,
            min_idle,
            in_use: Cell::new(0),
            fair_share: Cell::new(usize::MAX),
            grown: Notify::default(),
            gauge,
            log_limiter: LogRateLimiter::default(),
        })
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

    fn is_scarce(&self) -> bool {
        self.in_use() > self.sixteenths(12)
    }

    /// Returns how the leader of `log` must treat a batch of producer `id`. This may evict idle producers from `state`.
    pub(crate) fn admit(&self, log: &LogId, state: &mut ProducerState, id: ProducerId) -> Option<ProducerThrottle> {
        if (!self.is_scarce() && state.len() < PRODUCER_IDS_RETAINED) || state.entries.contains_key(&id) {
            return None;
        }
        if state.admit_new_producer(second_before(self.min_idle)) {
            return self.throttle(state.bytes());
        }
        if let Some(rejected) = self.log_limiter.record(1, now().as_duration()) {
            warn!(
                topic = %log.topic, partition = %log.key.partition, producers = state.len(), rejected,
                "rejecting new producers because the partition has too many active ones. Reuse producers, add \
                 partitions, or lower producer.id.eviction.idle.ms"
            );
        }
        Some(ProducerThrottle { delay: NEW_PRODUCER_DELAY_MAX, is_rejected: true })
    }

    /// Returns how to treat a new producer of a log whose state takes `log_bytes`.
    fn throttle(&self, log_bytes: usize) -> Option<ProducerThrottle> {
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
            self.evict(&logs()).await;
            // What this pass could not evict must not start the next one early.
            let urgent_bytes = self.capacity_bytes.max(self.in_use() + self.sixteenths(1));
            let _ = timeout(EVICTION_INTERVAL, self.wait_until_above(urgent_bytes)).await;
        }
    }

    async fn evict(&self, logs: &[Log]) {
        let share_of = |count| fair_share(logs.iter().map(Log::producer_bytes).collect(), self.sixteenths(count));
        evict_from(logs, 0, second_before(self.min_idle * LONG_IDLE_FACTOR)).await;
        let share = share_of(11);
        evict_from(logs, share, second_before(self.min_idle)).await;
        if self.in_use() > self.capacity_bytes {
            self.gauge.record_reached();
            let followers: Vec<Log> =
                logs.iter().filter(|log| !log.with_producers(|state| state.is_leader)).cloned().collect();
            evict_from(&followers, share_of(14), u32::MAX).await;
        }
        if self.in_use() / OVERDRAFT_FACTOR > self.capacity_bytes {
            evict_from(logs, share_of(14), u32::MAX).await;
        }
        // If each log could still grow to its share, floods of one log after another would add up.
        self.fair_share.set(if self.in_use() > self.capacity_bytes { share_of(1) } else { share });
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
    u32::try_from(time.as_duration().as_secs()).unwrap_or(u32::MAX)
}

/// Returns the second of the monotonic clock that was current `age` ago.
fn second_before(age: Duration) -> u32 {
    to_second(Instant::from_duration(now().as_duration().saturating_sub(age)))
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
