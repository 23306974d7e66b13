//! Measures how much CPU time other programs, or other guests of the hypervisor, take from a sweep.

use std::fs;
use std::time::Instant;

use sakia_config::CpuList;

use crate::units::to_f64;

/// `USER_HZ`, the unit of the times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The cumulative use of the CPUs on which the sweep may run.
pub(super) struct CpuReading {
    at: Instant,
    cpus: usize,
    /// The time in which the CPUs were idle, or ran this process or a child that has exited since.
    available_ticks: u64,
}

impl CpuReading {
    /// Returns `None` if `/proc` cannot be read. No child may be running, because its time would be missing.
    pub(super) fn take(cpus: &CpuList) -> Option<Self> {
        let idle = idle_ticks(&fs::read_to_string("/proc/stat").ok()?, cpus)?;
        let own = process_ticks(&fs::read_to_string("/proc/self/stat").ok()?)?;
        Some(Self { at: Instant::now(), cpus: cpus.len(), available_ticks: idle + own })
    }

    /// Returns the fraction of the CPUs' time that went to anything else. It includes the kernel's own threads.
    pub(super) fn other_load_since(&self, earlier: &Self) -> f64 {
        let total_ticks = (self.at - earlier.at).as_secs_f64() * TICKS_PER_SECOND * self.cpus as f64;
        (1.0 - to_f64(self.available_ticks.saturating_sub(earlier.available_ticks)) / total_ticks).max(0.0)
    }
}

/// Adds up `idle` and `iowait` of `cpus`. The kernel measures these, but only samples the other columns.
fn idle_ticks(stat: &str, cpus: &CpuList) -> Option<u64> {
    let ticks_of = |cpu| {
        let columns = stat.lines().find_map(|line| line.strip_prefix(&format!("cpu{cpu} ")))?;
        sum(columns.split_whitespace().skip(3).take(2))
    };
    cpus.iter().map(ticks_of).sum()
}

/// Adds up `utime`, `stime`, `cutime` and `cstime`, which are counted from the end of the process's name.
fn process_ticks(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(')')?;
    sum(fields.split_whitespace().skip(11).take(4))
}

fn sum<'a>(numbers: impl Iterator<Item = &'a str>) -> Option<u64> {
    numbers.map(|number| number.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_the_allowed_cpus_and_the_own_process_tree_count() {
        let stat = "cpu  9 9 9 9 9 9\ncpu0 1 1 1 100 20 1\ncpu1 1 1 1 300 4 1\ncpu10 1 1 1 5000 0 1\n";
        assert_eq!(idle_ticks(stat, &"1,10".parse().unwrap()), Some(5304));
        assert_eq!(idle_ticks(stat, &"2".parse().unwrap()), None);
        assert_eq!(process_ticks("77 (a) b) S 1 77 77 0 -1 4194560 1 2 3 4 150 50 7 8 20 0 9"), Some(215));
    }

    #[test]
    fn other_load_is_the_time_that_was_not_available() {
        let earlier = CpuReading { at: Instant::now(), cpus: 2, available_ticks: 500 };
        let later = CpuReading { at: earlier.at + Duration::from_secs(10), cpus: 2, available_ticks: 2000 };
        assert_eq!(later.other_load_since(&earlier), 0.25);
    }
}
