//! Detects shards that are starved of CPU time, from the scheduler's statistics in `/proc`.
//!
//! Linux counts the time for which a thread is ready to run but has no CPU, whether other threads have the CPU or a
//! cgroup is throttled. A hypervisor's steal time is not included. A thread of its own samples these counts, so that
//! the gauge covers the last minute even if nobody scrapes.
//!
//! The share of the time alone says little. A shard that wakes up often can wait for half of the time and still respond
//! promptly, if each wait is short. A request needs many timeslices of several shards, so long waits add up.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use procfs::FromRead;
use procfs::process::Schedstat;
use sakia_metrics::{Counters, Gauges, Registry, Unit, declare_metrics, metric};
use tracing::info;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The number of intervals over which the waits are measured, which make one minute.
const WINDOW_INTERVALS: usize = 12;

/// The mean wait for a CPU from which clients notice it.
const LONG_WAIT: Duration = Duration::from_millis(5);

declare_metrics! {
    pub(crate) struct StarvationMetrics {
        /// Time for which the shard was ready to run, but other threads had the CPU or its cgroup was throttled.
        waited: Counters = metric("sakia_shard_cpu_wait_seconds_total").labels(&["shard"]).unit(Unit::Billionth),
        /// 1 if the shard has waited for a CPU for half of the last minute, and for 5 ms at a time on average.
        starved: Gauges = metric("sakia_shard_starved").labels(&["shard"]),
    }
}

/// A thread's totals since it started.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    waited_nanos: u64,
    /// How often the thread has got a CPU.
    timeslices: u64,
}

impl Sample {
    /// Returns `None` if the thread has exited, or if the kernel keeps no statistics.
    fn read(task: &Path) -> Option<Self> {
        let stat = Schedstat::from_file(task.join("schedstat")).ok()?;
        Some(Self { at: Instant::now(), waited_nanos: stat.run_delay, timeslices: stat.pcount })
    }
}

/// The samples of the last minute, oldest first.
#[derive(Default)]
struct Window(VecDeque<Sample>);

impl Window {
    /// Adds a sample, and returns whether the shard is starved. Returns false until the samples cover a minute.
    fn add(&mut self, latest: Sample) -> bool {
        self.0.push_back(latest);
        if self.0.len() <= WINDOW_INTERVALS {
            return false;
        }
        let oldest = self.0.pop_front().expect("the window is full");
        let waited = Duration::from_nanos(latest.waited_nanos.saturating_sub(oldest.waited_nanos));
        let timeslices = u32::try_from(latest.timeslices.saturating_sub(oldest.timeslices)).unwrap_or(u32::MAX);
        waited >= (latest.at - oldest.at) / 2 && waited >= LONG_WAIT * timeslices
    }
}

/// Starts the thread that watches the broker's `shards` shards, which need not be running yet.
pub(crate) fn start_monitor(registry: &Registry, shards: usize) -> io::Result<()> {
    let metrics = StarvationMetrics::new(registry);
    thread::Builder::new().name("starvation".to_owned()).spawn(move || run(&metrics, shards)).map(drop)
}

fn run(metrics: &StarvationMetrics, shards: usize) {
    if !has_statistics(Path::new("/proc/thread-self")) {
        info!("the kernel has no scheduler statistics in /proc; shards that are starved of CPU time are not detected");
        return;
    }
    let mut tasks = BTreeMap::new();
    let mut windows: BTreeMap<String, Window> = BTreeMap::new();
    loop {
        thread::sleep(SAMPLE_INTERVAL);
        if tasks.len() < shards {
            tasks = find_shards();
        }
        for (shard, task) in &tasks {
            let Some(sample) = Sample::read(task) else { continue };
            let waited = metrics.waited.with(&[shard]);
            waited.add(sample.waited_nanos.saturating_sub(waited.value()));
            let is_starved = windows.entry(shard.clone()).or_default().add(sample);
            metrics.starved.with(&[shard]).set(is_starved.into());
        }
    }
}

/// A kernel that does not collect the statistics has no file for them, or reports zeros even for a running thread.
fn has_statistics(running_task: &Path) -> bool {
    Sample::read(running_task).is_some_and(|sample| sample.timeslices > 0)
}

/// Returns the directory in `/proc` of each shard's thread, by the shard's number.
fn find_shards() -> BTreeMap<String, PathBuf> {
    let mut tasks = BTreeMap::new();
    for task in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let name = fs::read_to_string(task.path().join("comm")).unwrap_or_default();
        // A new thread briefly has the name of the one that has started it, which is listed first.
        if let Some(shard) = name.trim_end().strip_prefix("shard-") {
            tasks.entry(shard.to_owned()).or_insert_with(|| task.path());
        }
    }
    tasks
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the shard is starved after each interval, given its wait in milliseconds and its timeslices.
    fn starved_states(intervals: &[(u64, u64)]) -> Vec<bool> {
        let mut sample = Sample { at: Instant::now(), waited_nanos: 0, timeslices: 0 };
        let mut window = Window::default();
        window.add(sample);
        let add = |&(waited_ms, timeslices): &(u64, u64)| {
            sample.at += SAMPLE_INTERVAL;
            sample.waited_nanos += waited_ms * 1_000_000;
            sample.timeslices += timeslices;
            window.add(sample)
        };
        intervals.iter().map(add).collect()
    }

    #[test]
    fn missing_file_means_no_statistics() {
        assert!(!has_statistics(Path::new("/proc/sys")));
    }

    #[test]
    fn long_waits_for_half_of_a_minute_are_starvation_until_they_end() {
        let states = starved_states(&[[(4_000, 400); 12], [(0, 10); 12]].concat());
        assert_eq!(states, [&[false; 11][..], &[true; 5], &[false; 8]].concat());
    }

    #[test]
    fn short_waits_rare_waits_and_a_burst_are_not_starvation() {
        let burst = [&[(0, 10); 12][..], &[(5_000, 10); 5], &[(0, 10); 12]].concat();
        for intervals in [vec![(3_000, 3_000); 24], vec![(500, 10); 24], burst] {
            assert!(!starved_states(&intervals).contains(&true), "{intervals:?}");
        }
    }
}
