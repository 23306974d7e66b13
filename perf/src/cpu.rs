//! Reads CPU time from `/proc`, and divides the CPUs between a broker and the load generator.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use procfs::FromRead;
use procfs::process::Status;
use sakia_bench::cpu_time::{ProcessTimes, ThreadTimes};
use sakia_bench::error::BenchError;
use sakia_config::CpuList;

use crate::process::{list_dir, output_of};

/// Returns the CPU seconds that a process has used, including its io_uring workers. A missing process has used none.
pub(crate) fn process_seconds(pid: u32) -> f64 {
    ProcessTimes::read(pid).unwrap_or_default().own.as_secs_f64()
}

/// Returns the CPU seconds of those threads of a process whose name starts with one of `prefixes`.
pub(crate) fn thread_seconds(pid: u32, prefixes: &[&str]) -> f64 {
    read_threads(pid, |name| prefixes.iter().any(|prefix| name.starts_with(prefix))).values().sum()
}

/// Returns the CPU seconds of each thread of a process, by its directory in `/proc`. It leaves out the kernel's
/// io_uring workers, which may run on any core, and the thread that maps new memory, whose work ends.
pub(crate) fn seconds_by_thread(pid: u32) -> BTreeMap<PathBuf, f64> {
    read_threads(pid, |name| !name.starts_with("iou-") && name != "prefault")
}

fn read_threads(pid: u32, is_counted: impl Fn(&str) -> bool) -> BTreeMap<PathBuf, f64> {
    let threads = list_dir(format!("/proc/{pid}/task").as_ref()).filter_map(|task| {
        let name = fs::read_to_string(task.join("comm")).ok()?;
        let seconds = ThreadTimes::read(&task).unwrap_or_default().running.as_secs_f64();
        is_counted(name.trim()).then_some((task, seconds))
    });
    threads.collect()
}

/// Returns the number of cores that a process could have used between two results of [`seconds_by_thread`]: its CPU
/// time divided by that of its busiest thread.
pub(crate) fn usable_cores(before: &BTreeMap<PathBuf, f64>, after: &BTreeMap<PathBuf, f64>) -> f64 {
    let used = || after.iter().map(|(task, seconds)| seconds - before.get(task).unwrap_or(&0.0));
    used().sum::<f64>() / used().fold(0.0, f64::max)
}

/// The CPUs that this process may use, as lists for `taskset`.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct CpuSets {
    pub(crate) all: String,
    /// One CPU for a pinned broker.
    pub(crate) broker: String,
    /// The CPUs for everything else. They are on other cores than the broker's, if there are any.
    pub(crate) others: String,
}

impl CpuSets {
    /// Divides the CPUs on which the calling thread may run.
    pub(crate) fn detect() -> Result<Self, BenchError> {
        let ranges = Status::from_file("/proc/thread-self/status").ok().and_then(|status| status.cpus_allowed_list);
        let allowed: Vec<usize> =
            ranges.into_iter().flatten().flat_map(|(first, last)| first as usize..=last as usize).collect();
        let first = allowed.first().ok_or_else(|| BenchError::new("failed to read the CPU affinity from /proc"))?;
        let siblings = fs::read_to_string(format!("/sys/devices/system/cpu/cpu{first}/topology/thread_siblings_list"));
        Ok(Self::divide(&allowed, &parse_list(&siblings.unwrap_or_default())))
    }

    /// Gives the first CPU to the broker. `siblings` are the CPUs of its core.
    fn divide(allowed: &[usize], siblings: &[usize]) -> Self {
        let (broker, rest) = allowed.split_at(1);
        let other_cores: Vec<usize> = rest.iter().copied().filter(|cpu| !siblings.contains(cpu)).collect();
        let others = [&other_cores[..], rest].into_iter().find(|cpus| !cpus.is_empty()).unwrap_or(broker);
        let format = |cpus: &[usize]| cpus.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        Self { all: format(allowed), broker: format(broker), others: format(others) }
    }
}

/// Returns the number of CPUs of the machine, whatever the affinity of this process is.
pub(crate) fn online_count() -> usize {
    parse_list(&fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default()).len()
}

/// Parses a list such as `0-3,8`. A malformed one is empty.
fn parse_list(list: &str) -> CpuList {
    list.parse().unwrap_or_default()
}

/// Restricts this process, and thereby the load generator's future threads, to the CPUs in the list `cpus`.
pub(crate) fn pin_this_process(cpus: &str) -> Result<(), BenchError> {
    let pid = std::process::id().to_string();
    output_of(Command::new("taskset").args(["--cpu-list", "--pid", cpus, &pid])).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usable_cores_count_new_threads_and_ignore_earlier_work() {
        let threads = |list: &[(&str, f64)]| list.iter().map(|&(task, seconds)| (task.into(), seconds)).collect();
        let before = threads(&[("1", 90.0), ("2", 1.0), ("ended", 5.0)]);
        assert_eq!(usable_cores(&before, &threads(&[("1", 92.0), ("2", 5.0), ("new", 4.0)])), 2.5);
    }

    #[test]
    fn load_generator_avoids_the_core_of_the_broker_if_it_can() {
        let others = |allowed, siblings| CpuSets::divide(&parse_list(allowed), &parse_list(siblings)).others;
        assert_eq!(others("\t2-4,6-7\n", "2,6\n"), "3,4,7");
        assert_eq!(others("0-1", "0-1"), "1");
        assert_eq!(others("5", ""), "5");
    }
}
