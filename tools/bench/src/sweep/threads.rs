//! Finds the busiest thread of a trial from the scheduler's statistics in `/proc`.
//!
//! A thread counts as busy while it runs or waits for a CPU. By CPU time alone, threads that share a CPU would never
//! look saturated.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use serde::Serialize;

use crate::cpu_time::ThreadTimes;
use crate::runner::SATURATED_UTILIZATION;

/// The processes of a trial, apart from this one.
pub(super) struct ProcessIds {
    pub(super) brokers: Vec<u32>,
    pub(super) bucket: Option<u32>,
}

#[derive(Clone, PartialEq, Debug, Serialize)]
pub(super) struct BusyThread {
    /// The name of a broker's thread as in `top -H`, or `load generator` or `bundled bucket`.
    pub(super) name: String,
    /// The fraction of the time for which the thread was busy.
    pub(super) utilization: f64,
    /// The part of `utilization` in which the thread waited for a CPU.
    pub(super) waiting: f64,
}

impl BusyThread {
    pub(super) fn is_saturated(&self) -> bool {
        self.utilization >= SATURATED_UTILIZATION
    }
}

/// The time for which each thread has been busy since it started.
pub(super) struct BusyTimes {
    read_at: Instant,
    /// The name and the times of each thread, by its directory in `/proc`.
    threads: BTreeMap<PathBuf, (String, ThreadTimes)>,
}

impl BusyTimes {
    pub(super) fn read(ids: &ProcessIds) -> Self {
        let mut processes = vec![(std::process::id(), Some("load generator"))];
        processes.extend(ids.brokers.iter().map(|id| (*id, None)));
        processes.extend(ids.bucket.map(|id| (id, Some("bundled bucket"))));
        let mut times = Self { read_at: Instant::now(), threads: BTreeMap::new() };
        for (id, label) in processes {
            for task in fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten() {
                let task = task.path();
                let Some(thread_times) = ThreadTimes::read(&task) else { continue };
                let comm = fs::read_to_string(task.join("comm")).unwrap_or_default();
                times.threads.insert(task, (label.unwrap_or(comm.trim()).to_owned(), thread_times));
            }
        }
        times
    }

    /// Returns `None` if the kernel keeps no statistics.
    pub(super) fn busiest_since(&self, earlier: &Self) -> Option<BusyThread> {
        let elapsed = self.read_at - earlier.read_at;
        let threads = self.threads.iter().map(|(task, (name, times))| {
            let before = earlier.threads.get(task).map(|(_, times)| *times).unwrap_or_default();
            let running = times.running.saturating_sub(before.running).div_duration_f64(elapsed);
            let waiting = times.waiting.saturating_sub(before.waiting).div_duration_f64(elapsed);
            BusyThread { name: name.clone(), utilization: (running + waiting).min(1.0), waiting }
        });
        threads.max_by(|first, second| first.utilization.total_cmp(&second.utilization))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn busiest_thread_is_judged_by_its_running_and_waiting_between_two_readings() {
        let thread = |name: &str, running, waiting| {
            let times = ThreadTimes { running: Duration::from_secs(running), waiting: Duration::from_secs(waiting) };
            (PathBuf::from(name), (name.to_owned(), times))
        };
        let threads = [thread("shard-0", 90, 0), thread("combiner", 1, 1)].into();
        let earlier = BusyTimes { read_at: Instant::now(), threads };
        let threads = [thread("shard-0", 102, 0), thread("combiner", 10, 11)].into();
        let later = BusyTimes { read_at: earlier.read_at + Duration::from_secs(20), threads };
        let busiest = later.busiest_since(&earlier).unwrap();
        assert!(busiest.is_saturated());
        assert_eq!((busiest.name.as_str(), busiest.waiting), ("combiner", 0.5));
    }
}
