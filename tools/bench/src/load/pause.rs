//! Records the times during which partitions were unavailable. This module performs no I/O.
//!
//! Each client tracks its own partitions in [`PausedPartitions`]. The shared [`PauseLog`] merges everything that
//! overlaps in time into one pause, so that the failure of a broker is reported once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use super::cluster::PartitionTable;
use super::lock;
use crate::error::BenchError;
use crate::result::Pause;

/// The load ends if a partition is unavailable for this long.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of recorded pauses. Any further pause extends the last one.
const PAUSES_MAX: usize = 1000;

#[derive(Default)]
pub(super) struct PauseLog {
    pauses: Vec<LoggedPause>,
    /// The partitions of the last pause.
    partitions: BTreeSet<usize>,
    /// The number of pairs of a client and a partition that are paused now.
    waiting: usize,
}

struct LoggedPause {
    start: Duration,
    end: Duration,
    partitions: usize,
    cause: String,
}

impl PauseLog {
    fn begin(&mut self, partition: usize, start: Duration, cause: &str) {
        let is_separate = self.waiting == 0 && self.pauses.last().is_none_or(|last| last.end < start);
        if is_separate && self.pauses.len() < PAUSES_MAX {
            self.pauses.push(LoggedPause { start, end: start, partitions: 0, cause: cause.to_owned() });
            self.partitions.clear();
        }
        self.waiting += 1;
        self.partitions.insert(partition);
        let pause = self.pauses.last_mut().expect("a pause has begun");
        pause.start = pause.start.min(start);
        pause.partitions = self.partitions.len();
    }

    fn end(&mut self, now: Duration) {
        self.waiting -= 1;
        let pause = self.pauses.last_mut().expect("a pause has begun");
        pause.end = pause.end.max(now);
    }

    /// Returns the pauses relative to `started_at`. One that has not ended lasts until `now`.
    pub(super) fn report(&mut self, started_at: Duration, now: Duration) -> Vec<Pause> {
        if self.waiting > 0
            && let Some(last) = self.pauses.last_mut()
        {
            last.end = now;
        }
        let report = |pause: &LoggedPause| Pause {
            start_seconds: pause.start.saturating_sub(started_at).as_secs_f64(),
            duration_seconds: pause.end.saturating_sub(pause.start).as_secs_f64(),
            partitions: pause.partitions,
            cause: pause.cause.clone(),
        };
        self.pauses.iter().map(report).collect()
    }
}

/// The partitions that one client cannot use at the moment.
#[derive(Default)]
pub(super) struct PausedPartitions {
    since: BTreeMap<usize, Duration>,
    last_cause: String,
}

impl PausedPartitions {
    pub(super) fn is_empty(&self) -> bool {
        self.since.is_empty()
    }

    pub(super) fn partitions(&self) -> Vec<usize> {
        self.since.keys().copied().collect()
    }

    /// Notes a failure. If the partition was available, its pause begins at `start`.
    pub(super) fn pause(&mut self, log: &Mutex<PauseLog>, partition: usize, start: Duration, cause: &str) {
        cause.clone_into(&mut self.last_cause);
        self.since.entry(partition).or_insert_with(|| {
            lock(log).begin(partition, start, cause);
            start
        });
    }

    pub(super) fn resume(&mut self, log: &Mutex<PauseLog>, partition: usize, now: Duration) {
        if self.since.remove(&partition).is_some() {
            lock(log).end(now);
        }
    }

    /// Fails if a partition has been unavailable for too long.
    pub(super) fn check(&self, partitions: &PartitionTable, now: Duration) -> Result<(), BenchError> {
        let Some((partition, _)) = self.since.iter().find(|(_, since)| now >= **since + PAUSE_MAX) else {
            return Ok(());
        };
        let name = partitions.name(*partition);
        let seconds = PAUSE_MAX.as_secs();
        Err(BenchError::with_context(format!("{name} has been unavailable for {seconds} s"), &self.last_cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn overlapping_failures_of_all_clients_are_one_pause() {
        let log = Mutex::default();
        let mut first = PausedPartitions::default();
        let mut second = PausedPartitions::default();
        first.pause(&log, 0, at(11), "killed");
        first.pause(&log, 0, at(12), "retried");
        second.pause(&log, 0, at(12), "noticed");
        second.pause(&log, 1, at(12), "noticed");
        first.resume(&log, 0, at(13));
        first.resume(&log, 1, at(13));
        second.resume(&log, 0, at(14));
        second.resume(&log, 1, at(15));
        first.pause(&log, 2, at(18), "moved");
        let pause = |start_seconds, duration_seconds, partitions, cause: &str| Pause {
            start_seconds,
            duration_seconds,
            partitions,
            cause: cause.to_owned(),
        };
        assert_eq!(lock(&log).report(at(10), at(20)), [pause(1.0, 4.0, 2, "killed"), pause(8.0, 2.0, 1, "moved")]);
    }

    #[test]
    fn long_pause_ends_the_load() {
        let table = PartitionTable::new([("orders".to_owned(), 2)]);
        let mut paused = PausedPartitions::default();
        paused.pause(&Mutex::default(), 1, at(5), "NOT_ENOUGH_REPLICAS");
        assert!(paused.check(&table, at(64)).is_ok());
        let error = paused.check(&table, at(65)).unwrap_err().to_string();
        assert_eq!(error, "orders-1 has been unavailable for 60 s: NOT_ENOUGH_REPLICAS");
    }
}
