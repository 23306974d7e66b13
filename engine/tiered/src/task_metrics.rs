//! Metrics that correspond to those of Kafka's `RemoteLogManager` and its thread pools: utilization of copies and
//! reads, quota throttling (KIP-956), and expired lookups.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use sakia_metrics::{
    Aggregation, Counter, Description, Gauge, Gauges, Histogram, LimitGauge, STORE_MICROS, Summary, Unit,
    declare_metrics, metric,
};
use sakia_replica::metrics::to_gauge_value;
use usize_cast::IntoUsize;

/// The length of one sample window. Averages and maxima cover the current and the previous window.
const SAMPLE_WINDOW: Duration = Duration::from_secs(30);

const fn idle_ratio(name: &'static str) -> Description {
    metric(name).labels(&["shard"]).unit(Unit::Millionth).aggregation(Aggregation::Mean)
}

declare_metrics! {
    /// The copy and read activity of one broker.
    pub(crate) struct TaskMetrics {
        /// Latency of GETs to tiered storage for remote reads.
        pub read_micros: Histogram = metric("kafka_log_remote_remotelogmanager_remotelogreaderfetchtime_seconds")
            .unit(Unit::Millionth)
            .buckets(STORE_MICROS),
        /// Latency of GETs to tiered storage for remote reads, in milliseconds.
        _read_summary: Summary = metric("kafka_log_remote_remotelogmanager_remotelogreaderfetchrateandtimems")
            .summary_of("kafka_log_remote_remotelogmanager_remotelogreaderfetchtime_seconds")
            .unit(Unit::Thousandth)
            .kafka("kafka.log.remote:type=RemoteLogManager,name=RemoteLogReaderFetchRateAndTimeMs"),
        /// Downloads from tiered storage that are waiting for cache space or quota.
        pub queued_reads: Gauges = metric("kafka_log_remote_remotestoragethreadpool_remotelogreadertaskqueuesize")
            .labels(&["shard"])
            .kafka("kafka.log.remote:type=RemoteStorageThreadPool,name=RemoteLogReaderTaskQueueSize"),
        /// Fraction of the remote read cache that is not reserved by GETs in flight, from 0 to 1.
        pub read_idle_ratio: Gauges =
            idle_ratio("kafka_log_remote_remotestoragethreadpool_remotelogreaderavgidle_percent")
                .kafka("kafka.log.remote:type=RemoteStorageThreadPool,name=RemoteLogReaderAvgIdlePercent"),
        /// Fraction of `remote.log.manager.copier.thread.pool.size` that is not in use for copies or deletions, from 0
        /// to 1.
        pub copy_idle_ratio: Gauges =
            idle_ratio("kafka_log_remote_remotelogmanager_remotelogmanagertasksavgidle_percent")
                .kafka("kafka.log.remote:type=RemoteLogManager,name=RemoteLogManagerTasksAvgIdlePercent"),
        pub cache_limit: LimitGauge => |registry| registry.limits().gauge("memory.budget.bytes (tiered cache)"),
        timeout_limit: LimitGauge => |registry| registry.limits().gauge("remote.log.storage.request.timeout.ms"),
        /// The duration of the slowest successful transfer that has not been published yet.
        slowest_transfer_ms: AtomicU64 => |_| AtomicU64::default(),
        pub copy_throttle: ThrottleTime => |_| ThrottleTime::default(),
        /// Average time in milliseconds that the quota delayed copies to tiered storage in the last minute.
        copy_throttle_average: Gauge = metric("kafka_server_remotelogmanager_remote_copy_throttle_time_avg")
            .kafka("kafka.server:type=RemoteLogManager,name=remote-copy-throttle-time-avg"),
        /// Maximum time in milliseconds that the quota delayed a copy to tiered storage in the last minute.
        copy_throttle_max: Gauge = metric("kafka_server_remotelogmanager_remote_copy_throttle_time_max")
            .kafka("kafka.server:type=RemoteLogManager,name=remote-copy-throttle-time-max"),
        pub read_throttle: ThrottleTime => |_| ThrottleTime::default(),
        /// Average time in milliseconds that the quota delayed reads from tiered storage in the last minute.
        read_throttle_average: Gauge = metric("kafka_server_remotelogmanager_remote_fetch_throttle_time_avg")
            .kafka("kafka.server:type=RemoteLogManager,name=remote-fetch-throttle-time-avg"),
        /// Maximum time in milliseconds that the quota delayed a read from tiered storage in the last minute.
        read_throttle_max: Gauge = metric("kafka_server_remotelogmanager_remote_fetch_throttle_time_max")
            .kafka("kafka.server:type=RemoteLogManager,name=remote-fetch-throttle-time-max"),
        /// Timestamp lookups in tiered storage that exceeded `remote.list.offsets.request.timeout.ms` or the client's
        /// timeout.
        pub expired_lookups: Counter = metric("kafka_server_delayedremotelistoffsetsmetrics_expires_total")
            .kafka("kafka.server:type=DelayedRemoteListOffsetsMetrics,name=ExpiresPerSec"),
    }
}

impl TaskMetrics {
    /// Records the duration of a successful GET or PUT.
    pub fn record_transfer(&self, duration: Duration) {
        self.slowest_transfer_ms.fetch_max(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Publishes how close transfers come to the request timeout. Those that exceed it count as failures of the store.
    pub fn publish_timeout_use(&self, timeout: Duration) {
        let timeout_ms = usize::try_from(timeout.as_millis()).unwrap_or(usize::MAX);
        let slowest_ms = self.slowest_transfer_ms.swap(0, Ordering::Relaxed).into_usize();
        self.timeout_limit.record(slowest_ms.min(timeout_ms - 1), timeout_ms);
    }

    /// Updates the gauges of the throttle times. They are 0 if nothing was delayed recently.
    pub fn publish_throttle_times(&self, now: Duration) {
        self.copy_throttle.publish(&self.copy_throttle_average, &self.copy_throttle_max, now);
        self.read_throttle.publish(&self.read_throttle_average, &self.read_throttle_max, now);
    }
}

/// The delays that a quota has recently imposed.
#[derive(Default)]
pub(crate) struct ThrottleTime {
    recent: Mutex<RecentDelays>,
}

impl ThrottleTime {
    pub fn record(&self, wait: Duration, now: Duration) {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner).record(wait, now);
    }

    fn publish(&self, average_millis: &Gauge, max_millis: &Gauge, now: Duration) {
        let (average, max) = self.recent.lock().unwrap_or_else(PoisonError::into_inner).average_and_max(now);
        average_millis.set(to_gauge_value(average.as_millis()));
        max_millis.set(to_gauge_value(max.as_millis()));
    }
}

/// The delays of the current and the previous sample window.
#[derive(Default)]
struct RecentDelays {
    window_start: Duration,
    windows: [DelaySample; 2],
}

#[derive(Clone, Copy, Default)]
struct DelaySample {
    count: u32,
    sum: Duration,
    max: Duration,
}

impl RecentDelays {
    fn rotate(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.window_start);
        if elapsed >= SAMPLE_WINDOW {
            let previous = if elapsed < 2 * SAMPLE_WINDOW { self.windows[0] } else { DelaySample::default() };
            self.window_start = now;
            self.windows = [DelaySample::default(), previous];
        }
    }

    fn record(&mut self, wait: Duration, now: Duration) {
        self.rotate(now);
        let sample = &mut self.windows[0];
        sample.count = sample.count.saturating_add(1);
        sample.sum = sample.sum.saturating_add(wait);
        sample.max = sample.max.max(wait);
    }

    fn average_and_max(&mut self, now: Duration) -> (Duration, Duration) {
        self.rotate(now);
        let [current, previous] = self.windows;
        let count = current.count.saturating_add(previous.count).max(1);
        (current.sum.saturating_add(previous.sum) / count, current.max.max(previous.max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_times_expire_within_a_minute() {
        let mut recent = RecentDelays::default();
        let second = Duration::from_secs(1);
        assert_eq!(recent.average_and_max(100 * second), (Duration::ZERO, Duration::ZERO));
        recent.record(second, 101 * second);
        recent.record(5 * second, 102 * second);
        assert_eq!(recent.average_and_max(103 * second), (3 * second, 5 * second));
        recent.record(3 * second, 131 * second);
        assert_eq!(recent.average_and_max(132 * second), (3 * second, 5 * second));
        assert_eq!(recent.average_and_max(161 * second), (3 * second, 3 * second));
        assert_eq!(recent.average_and_max(300 * second), (Duration::ZERO, Duration::ZERO));
    }
}
