//! The time, the partitions and the memory of each shard, which `sakia cluster shards` shows.
//!
//! Each shard publishes these metrics once per second, so they cost nothing per request. Connections, bytes and
//! cross-shard requests are counted where they occur, in `sakia_network::metrics` and `replica_manager`.

use std::time::Duration;

use sakia_io::driver::ThreadUsage;
use sakia_io::{Instant, idle_time, now, take_longest_poll, thread_usage};
use sakia_metrics::{Counters, Gauges, Histograms, LATENCY_MICROS, Unit, declare_metrics, metric};
use sakia_replica::metrics::to_gauge_value;

declare_metrics! {
    /// The metric families with one series per shard.
    pub(super) struct ShardMetrics {
        /// Time for which the shard was `busy` with work or waiting for a CPU, or `idle` without work.
        time: Counters = metric("sakia_shard_time_seconds_total").labels(&["shard", "state"]).unit(Unit::Millionth),
        /// User and system CPU time of the shard's thread.
        cpu_time: Counters = metric("sakia_shard_cpu_seconds_total").labels(&["shard"]).unit(Unit::Millionth),
        /// The longest time for which one task kept the shard from its other tasks, observed once per second.
        longest_poll: Histograms = metric("sakia_shard_longest_poll_seconds")
            .labels(&["shard"])
            .unit(Unit::Millionth)
            .buckets(LATENCY_MICROS),
        /// The number of the CPU on which the shard was last seen running.
        cpu: Gauges = metric("sakia_shard_cpu").labels(&["shard"]),
        /// 1 if the shard is pinned to its CPU, and 0 otherwise.
        pinned: Gauges = metric("sakia_shard_pinned").labels(&["shard"]),
        /// Replicas that the shard owns.
        partitions: Gauges = metric("sakia_shard_partitions").labels(&["shard"]),
        /// Replicas of the shard that are leaders.
        leaders: Gauges = metric("sakia_shard_leaders").labels(&["shard"]),
        /// The highest number of messages that waited in the shard's mailbox during the last second.
        mailbox_peak: Gauges = metric("sakia_shard_mailbox_peak_messages").labels(&["shard"]),
        /// Memory that the shard uses in each pool: `tail`, `producer_state`, `fetch_sessions`, `read_cache`,
        /// `tiered_cache`, `wal_index`, `requests`, `handlers` and `responses`. `tail` includes a cache of recent
        /// records, so it is normally three quarters full on a busy broker.
        memory: Gauges = metric("sakia_shard_memory_bytes").labels(&["shard", "pool"]),
    }
}

pub(super) struct ShardState {
    pub(super) is_pinned: bool,
    pub(super) partitions: i64,
    pub(super) leaders: i64,
    pub(super) mailbox_peak: usize,
    /// The name of each memory pool, with the number of bytes in use.
    pub(super) memory: Vec<(&'static str, usize)>,
}

impl ShardMetrics {
    /// Adds the times of the last period to a shard's counters, and sets its gauges.
    pub(super) fn publish(&self, shard: &str, times: ShardTimes, state: &ShardState) {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.time.with(&[shard, "busy"]).add(micros(times.busy));
        self.time.with(&[shard, "idle"]).add(micros(times.idle));
        if let Some(ThreadUsage { cpu, cpu_time }) = times.thread {
            self.cpu_time.with(&[shard]).add(micros(cpu_time));
            self.cpu.with(&[shard]).set(to_gauge_value(cpu));
        }
        self.longest_poll.with(&[shard]).record_time(take_longest_poll());
        self.pinned.with(&[shard]).set(state.is_pinned.into());
        self.partitions.with(&[shard]).set(state.partitions);
        self.leaders.with(&[shard]).set(state.leaders);
        self.mailbox_peak.with(&[shard]).set(to_gauge_value(state.mailbox_peak));
        for &(pool, bytes) in &state.memory {
            self.memory.with(&[shard, pool]).set(to_gauge_value(bytes));
        }
    }
}

/// A reading of the current shard's clocks.
#[derive(Clone, Copy)]
pub(super) struct TimeSample {
    at: Instant,
    parked: Duration,
    thread: Option<ThreadUsage>,
}

/// How a shard spent the period between two [`TimeSample`]s.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ShardTimes {
    busy: Duration,
    idle: Duration,
    /// The CPU at the end of the period, and the CPU time within it. It is `None` in the simulator.
    thread: Option<ThreadUsage>,
}

impl TimeSample {
    pub(super) fn take() -> Self {
        Self { at: now(), parked: idle_time(), thread: thread_usage() }
    }

    /// Divides the time since `earlier` into busy and idle time.
    ///
    /// A shard is busy while it is not parked. The kernel also copies socket data on the shard's thread within the
    /// system call that parks it, so the busy time is at least the thread's CPU time.
    pub(super) fn since(&self, earlier: &Self) -> ShardTimes {
        let elapsed = self.at - earlier.at;
        let thread = self
            .thread
            .zip(earlier.thread)
            .map(|(later, earlier)| ThreadUsage { cpu_time: later.cpu_time.saturating_sub(earlier.cpu_time), ..later });
        let unparked = elapsed.saturating_sub(self.parked.saturating_sub(earlier.parked));
        let busy = unparked.max(thread.map_or(Duration::ZERO, |thread| thread.cpu_time)).min(elapsed);
        ShardTimes { busy, idle: elapsed - busy, thread }
    }
}

impl ShardTimes {
    /// Returns the idle fraction of the period, or `None` if no time has passed.
    pub(super) fn idle_ratio(&self) -> Option<f64> {
        let elapsed = self.busy + self.idle;
        (!elapsed.is_zero()).then(|| self.idle.div_duration_f64(elapsed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_time_is_the_time_not_parked_but_at_least_the_cpu_time() {
        let ms = Duration::from_millis;
        let sample = |at, parked, cpu_time| TimeSample {
            at: Instant::from_duration(ms(at)),
            parked: ms(parked),
            thread: Some(ThreadUsage { cpu: 3, cpu_time: ms(cpu_time) }),
        };
        let earlier = sample(5000, 4000, 1000);
        for (parked, cpu_time, busy) in [(700, 200, 300), (700, 900, 900), (0, 1001, 1000)] {
            let times = sample(6000, 4000 + parked, 1000 + cpu_time).since(&earlier);
            let thread = Some(ThreadUsage { cpu: 3, cpu_time: ms(cpu_time) });
            assert_eq!(times, ShardTimes { busy: ms(busy), idle: ms(1000 - busy), thread });
        }
        assert_eq!(sample(6000, 4750, 1000).since(&earlier).idle_ratio(), Some(0.75));
        assert_eq!(earlier.since(&earlier).idle_ratio(), None);
    }
}
