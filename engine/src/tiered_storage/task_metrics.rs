//! The slow store's work on the metrics page, where Kafka shows its threads for it: how busy copies and reads are, what quotas hold up
//! (KIP-956), and who waited in vain.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use sakia_metrics::{Counter, Description, Gauge, Gauges, Histogram, Registry, STORE_MICROS, Unit, Whole};

/// Averages and maxima are those of the last one to two turns.
const TURN: Duration = Duration::from_secs(30);

/// Work of one broker.
pub(super) struct TierWork {
    /// Time of GETs for readers.
    pub read_micros: Histogram,
    /// Pieces that readers wait for and that are not being read yet, by shard.
    pub reads_put_off: Gauges,
    /// Which part of the room for reads is free, by shard, in millionths.
    pub reads_idle: Gauges,
    /// Which part of the room for copies is free, by shard, in millionths.
    pub copies_idle: Gauges,
    /// What the quota of copies holds up.
    pub copy_throttle: Throttle,
    /// What the quota of reads holds up.
    pub read_throttle: Throttle,
    /// Searches by time that ended without an answer.
    pub expired_searches: Counter,
}

impl TierWork {
    /// Registers it.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_shard = |name, kafka, help| Description::new(name, help).labels(&["shard"]).kafka(kafka);
        let idle =
            |name, kafka, help| registry.gauges(by_shard(name, kafka, help).unit(Unit::Millionth).whole(Whole::Mean));
        let counter = |name, kafka, help| registry.counters(Description::new(name, help).kafka(kafka)).with(&[]);
        let reads = registry.histograms(
            Description::new(
                "kafka_log_remote_remotelogmanager_remotelogreaderfetchtime_seconds",
                "Time of GETs sent to the slow store for readers.",
            )
            .unit(Unit::Millionth),
            STORE_MICROS,
        );
        let reads_ms = Description::new(
            "kafka_log_remote_remotelogmanager_remotelogreaderfetchrateandtimems",
            "Time of GETs sent to the slow store for readers, in milliseconds.",
        );
        let reads_ms = reads_ms.kafka("kafka.log.remote:type=RemoteLogManager,name=RemoteLogReaderFetchRateAndTimeMs");
        registry.summaries(reads_ms.unit(Unit::Thousandth), &reads);
        Self {
            read_micros: reads.with(&[]),
            reads_put_off: registry.gauges(by_shard(
                "kafka_log_remote_remotestoragethreadpool_remotelogreadertaskqueuesize",
                "kafka.log.remote:type=RemoteStorageThreadPool,name=RemoteLogReaderTaskQueueSize",
                "Parts of segments that readers asked for and that wait for room in memory, or for the quota.",
            )),
            reads_idle: idle(
                "kafka_log_remote_remotestoragethreadpool_remotelogreaderavgidle_percent",
                "kafka.log.remote:type=RemoteStorageThreadPool,name=RemoteLogReaderAvgIdlePercent",
                "Part of the room for reads of the slow store that no GET under way needs, 0 to 1.",
            ),
            copies_idle: idle(
                "kafka_log_remote_remotelogmanager_remotelogmanagertasksavgidle_percent",
                "kafka.log.remote:type=RemoteLogManager,name=RemoteLogManagerTasksAvgIdlePercent",
                "Part of `remote.log.manager.copier.thread.pool.size` that no partition uses to copy or delete, 0 to 1.",
            ),
            copy_throttle: Throttle::new(registry, &COPY_THROTTLE),
            read_throttle: Throttle::new(registry, &READ_THROTTLE),
            expired_searches: counter(
                "kafka_server_delayedremotelistoffsetsmetrics_expires_total",
                "kafka.server:type=DelayedRemoteListOffsetsMetrics,name=ExpiresPerSec",
                "Searches of the slow store by time that did not end within `remote.list.offsets.request.timeout.ms`, or the client's limit.",
            ),
        }
    }
}

/// Name here, name there, what it says: of the average, then of the maximum.
type ThrottleNames = [(&'static str, &'static str, &'static str); 2];

const COPY_THROTTLE: ThrottleNames = [
    (
        "kafka_server_remotelogmanager_remote_copy_throttle_time_avg",
        "kafka.server:type=RemoteLogManager,name=remote-copy-throttle-time-avg",
        "Milliseconds for which copies to the slow store have to wait for their quota, on average over the last minute.",
    ),
    (
        "kafka_server_remotelogmanager_remote_copy_throttle_time_max",
        "kafka.server:type=RemoteLogManager,name=remote-copy-throttle-time-max",
        "The longest time for which a copy to the slow store has had to wait for its quota in the last minute, in milliseconds.",
    ),
];

const READ_THROTTLE: ThrottleNames = [
    (
        "kafka_server_remotelogmanager_remote_fetch_throttle_time_avg",
        "kafka.server:type=RemoteLogManager,name=remote-fetch-throttle-time-avg",
        "Milliseconds for which reads of the slow store have to wait for their quota, on average over the last minute.",
    ),
    (
        "kafka_server_remotelogmanager_remote_fetch_throttle_time_max",
        "kafka.server:type=RemoteLogManager,name=remote-fetch-throttle-time-max",
        "The longest time for which a read of the slow store has had to wait for its quota in the last minute, in milliseconds.",
    ),
];

/// How long a quota holds up those who come to it.
pub(super) struct Throttle {
    average: Gauge,
    longest: Gauge,
    recent: Mutex<Recent>,
}

impl Throttle {
    fn new(registry: &Registry, names: &ThrottleNames) -> Self {
        let [average, longest] =
            names.map(|(name, kafka, help)| registry.gauges(Description::new(name, help).kafka(kafka)).with(&[]));
        Self { average, longest, recent: Mutex::default() }
    }

    /// Somebody has to wait so long.
    pub fn record(&self, wait: Duration, now: Duration) {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner).record(wait, now);
    }

    /// Shows what there was lately; 0 if nobody had to wait.
    pub fn show(&self, now: Duration) {
        let (average, longest) = self.recent.lock().unwrap_or_else(PoisonError::into_inner).figures(now);
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        self.average.set(millis(average));
        self.longest.set(millis(longest));
    }
}

/// Waits of this turn and of the one before.
#[derive(Default)]
struct Recent {
    began: Duration,
    turns: [Waits; 2],
}

#[derive(Clone, Copy, Default)]
struct Waits {
    count: u32,
    sum: Duration,
    longest: Duration,
}

impl Recent {
    fn turn(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.began);
        if passed >= TURN {
            let before = if passed < 2 * TURN { self.turns[0] } else { Waits::default() };
            (self.began, self.turns) = (now, [Waits::default(), before]);
        }
    }

    fn record(&mut self, wait: Duration, now: Duration) {
        self.turn(now);
        let waits = &mut self.turns[0];
        waits.count = waits.count.saturating_add(1);
        waits.sum = waits.sum.saturating_add(wait);
        waits.longest = waits.longest.max(wait);
    }

    /// Average and maximum.
    fn figures(&mut self, now: Duration) -> (Duration, Duration) {
        self.turn(now);
        let [this, before] = self.turns;
        let count = this.count.saturating_add(before.count).max(1);
        (this.sum.saturating_add(before.sum) / count, this.longest.max(before.longest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_are_shown_for_a_minute_at_most() {
        let (mut recent, second) = (Recent::default(), Duration::from_secs(1));
        assert_eq!(recent.figures(100 * second), (Duration::ZERO, Duration::ZERO));
        recent.record(second, 101 * second);
        recent.record(5 * second, 102 * second);
        assert_eq!(recent.figures(103 * second), (3 * second, 5 * second));
        recent.record(3 * second, 131 * second);
        assert_eq!(recent.figures(132 * second), (3 * second, 5 * second));
        assert_eq!(recent.figures(161 * second), (3 * second, 3 * second));
        assert_eq!(recent.figures(300 * second), (Duration::ZERO, Duration::ZERO));
    }
}
