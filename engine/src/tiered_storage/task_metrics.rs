//! Metrics that correspond to those of Kafka's `RemoteLogManager` and its thread pools: utilization of copies and
//! reads, quota throttling (KIP-956), and expired lookups.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use sakia_metrics::{Aggregation, Counter, Description, Gauge, Gauges, Histogram, Registry, STORE_MICROS, Unit};

/// The length of one sample window. Averages and maxima cover the current and the previous window.
const SAMPLE_WINDOW: Duration = Duration::from_secs(30);

/// The copy and read activity of one broker.
pub(super) struct TaskMetrics {
    /// The latency of GETs for remote reads.
    pub read_micros: Histogram,
    /// The number of downloads that wait for cache space or quota, by shard.
    pub queued_reads: Gauges,
    /// The fraction of the read cache that downloads in flight have not reserved, by shard, in millionths.
    pub read_idle_ratio: Gauges,
    /// The fraction of the copy permits that is free, by shard, in millionths.
    pub copy_idle_ratio: Gauges,
    /// The delays that the copy quota imposes.
    pub copy_throttle: ThrottleTime,
    /// The delays that the fetch quota imposes.
    pub read_throttle: ThrottleTime,
    /// The number of remote timestamp lookups that timed out.
    pub expired_lookups: Counter,
}

impl TaskMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_shard = |name, kafka, help| Description::new(name, help).labels(&["shard"]).kafka(kafka);
        let idle = |name, kafka, help| {
            registry.gauges(by_shard(name, kafka, help).unit(Unit::Millionth).aggregation(Aggregation::Mean))
        };
        let counter = |name, kafka, help| registry.counters(Description::new(name, help).kafka(kafka)).with(&[]);
        let reads = registry.histograms(
            Description::new(
                "kafka_log_remote_remotelogmanager_remotelogreaderfetchtime_seconds",
                "Latency of GETs to tiered storage for remote reads.",
            )
            .unit(Unit::Millionth),
            STORE_MICROS,
        );
        let reads_ms = Description::new(
            "kafka_log_remote_remotelogmanager_remotelogreaderfetchrateandtimems",
            "Latency of GETs to tiered storage for remote reads, in milliseconds.",
        );
        let reads_ms = reads_ms.kafka("kafka.log.remote:type=RemoteLogManager,name=RemoteLogReaderFetchRateAndTimeMs");
        registry.summaries(reads_ms.unit(Unit::Thousandth), &reads);
        Self {
            read_micros: reads.with(&[]),
            queued_reads: registry.gauges(by_shard(
                "kafka_log_remote_remotestoragethreadpool_remotelogreadertaskqueuesize",
                "kafka.log.remote:type=RemoteStorageThreadPool,name=RemoteLogReaderTaskQueueSize",
                "Downloads from tiered storage that are waiting for cache space or quota.",
            )),
            read_idle_ratio: idle(
                "kafka_log_remote_remotestoragethreadpool_remotelogreaderavgidle_percent",
                "kafka.log.remote:type=RemoteStorageThreadPool,name=RemoteLogReaderAvgIdlePercent",
                "Fraction of the remote read cache that is not reserved by GETs in flight, from 0 to 1.",
            ),
            copy_idle_ratio: idle(
                "kafka_log_remote_remotelogmanager_remotelogmanagertasksavgidle_percent",
                "kafka.log.remote:type=RemoteLogManager,name=RemoteLogManagerTasksAvgIdlePercent",
                "Fraction of `remote.log.manager.copier.thread.pool.size` that is not in use for copies or \
                     deletions, from 0 to 1.",
            ),
            copy_throttle: ThrottleTime::new(registry, &COPY_THROTTLE),
            read_throttle: ThrottleTime::new(registry, &READ_THROTTLE),
            expired_lookups: counter(
                "kafka_server_delayedremotelistoffsetsmetrics_expires_total",
                "kafka.server:type=DelayedRemoteListOffsetsMetrics,name=ExpiresPerSec",
                "Timestamp lookups in tiered storage that exceeded `remote.list.offsets.request.timeout.ms` \
                     or the client's timeout.",
            ),
        }
    }
}

/// The metric name, Kafka's JMX name and the help text, first for the average and then for the maximum.
type ThrottleNames = [(&'static str, &'static str, &'static str); 2];

const COPY_THROTTLE: ThrottleNames = [
    (
        "kafka_server_remotelogmanager_remote_copy_throttle_time_avg",
        "kafka.server:type=RemoteLogManager,name=remote-copy-throttle-time-avg",
        "Average time in milliseconds that the quota delayed copies to tiered storage in the last minute.",
    ),
    (
        "kafka_server_remotelogmanager_remote_copy_throttle_time_max",
        "kafka.server:type=RemoteLogManager,name=remote-copy-throttle-time-max",
        "Maximum time in milliseconds that the quota delayed a copy to tiered storage in the last minute.",
    ),
];

const READ_THROTTLE: ThrottleNames = [
    (
        "kafka_server_remotelogmanager_remote_fetch_throttle_time_avg",
        "kafka.server:type=RemoteLogManager,name=remote-fetch-throttle-time-avg",
        "Average time in milliseconds that the quota delayed reads from tiered storage in the last minute.",
    ),
    (
        "kafka_server_remotelogmanager_remote_fetch_throttle_time_max",
        "kafka.server:type=RemoteLogManager,name=remote-fetch-throttle-time-max",
        "Maximum time in milliseconds that the quota delayed a read from tiered storage in the last minute.",
    ),
];

/// The average and maximum delay that a quota has recently imposed.
pub(super) struct ThrottleTime {
    average: Gauge,
    max: Gauge,
    recent: Mutex<RecentDelays>,
}

impl ThrottleTime {
    fn new(registry: &Registry, names: &ThrottleNames) -> Self {
        let [average, max] =
            names.map(|(name, kafka, help)| registry.gauges(Description::new(name, help).kafka(kafka)).with(&[]));
        Self { average, max, recent: Mutex::default() }
    }

    /// Records that a transfer was delayed by `wait`.
    pub fn record(&self, wait: Duration, now: Duration) {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner).record(wait, now);
    }

    /// Updates the gauges. They are 0 if nothing was delayed recently.
    pub fn publish(&self, now: Duration) {
        let (average, max) = self.recent.lock().unwrap_or_else(PoisonError::into_inner).average_and_max(now);
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        self.average.set(millis(average));
        self.max.set(millis(max));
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
            (self.window_start, self.windows) = (now, [DelaySample::default(), previous]);
        }
    }

    fn record(&mut self, wait: Duration, now: Duration) {
        self.rotate(now);
        let sample = &mut self.windows[0];
        sample.count = sample.count.saturating_add(1);
        sample.sum = sample.sum.saturating_add(wait);
        sample.max = sample.max.max(wait);
    }

    /// Returns the average and the maximum delay.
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
        let (mut recent, second) = (RecentDelays::default(), Duration::from_secs(1));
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
