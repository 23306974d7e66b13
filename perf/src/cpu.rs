//! Reads CPU time from `/proc`, and divides the CPUs between a broker and the load generator.

use std::fs;
use std::path::Path;
use std::process::Command;

use sakia_bench::error::BenchError;
use sakia_bench::schedstat::ThreadTimes;
use sakia_config::CpuList;

use crate::process::{list_dir, output_of};

/// `USER_HZ`, the unit of the times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the CPU seconds that a process has used, including its io_uring workers. A missing process has used none.
pub(crate) fn process_seconds(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    parse_stat(&stat).unwrap_or_default()
}

/// Returns the CPU seconds of those threads of a process whose name starts with one of `prefixes`.
pub(crate) fn thread_seconds(pid: u32, prefixes: &[&str]) -> f64 {
    let seconds = list_dir(format!("/proc/{pid}/task").as_ref()).filter_map(|task| {
        let name = fs::read_to_string(task.join("comm")).ok()?;
        prefixes.iter().any(|prefix| name.starts_with(prefix)).then(|| task_seconds(&task))
    });
    seconds.sum()
}

/// Returns the CPU seconds of the thread with this directory in `/proc`.
fn task_seconds(task: &Path) -> f64 {
    ThreadTimes::read(task).unwrap_or_default().running.as_secs_f64()
}

/// Returns the CPU seconds in a `stat` file. The process's name can contain any character, so fields are counted from
/// its closing parenthesis: `utime` is the 12th and `stime` the 13th.
fn parse_stat(stat: &str) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut ticks = fields.split_whitespace().skip(11).map(|field| field.parse::<f64>().ok());
    Some((ticks.next()?? + ticks.next()??) / TICKS_PER_SECOND)
}

/// The clock ticks of all CPUs, and those among them that the hypervisor gave to other virtual machines.
#[derive(Clone, Copy)]
pub(crate) struct StealTicks {
    stolen: f64,
    total: f64,
}

impl StealTicks {
    pub(crate) fn now() -> Self {
        Self::parse(&fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// The eighth counter is the steal time. The guest counters that follow are part of the earlier ones.
    fn parse(stat: &str) -> Self {
        let ticks: Vec<f64> = stat.split_whitespace().skip(1).take(8).filter_map(|word| word.parse().ok()).collect();
        Self { stolen: ticks.get(7).copied().unwrap_or_default(), total: ticks.iter().sum() }
    }

    pub(crate) fn percent_since(self, earlier: Self) -> f64 {
        (self.stolen - earlier.stolen) / (self.total - earlier.total).max(1.0) * 100.0
    }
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
        let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
        let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        let allowed = parse_list(list.unwrap_or_default());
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

/// Lets the calling thread, and those that it starts, run only while no other thread wants their CPU.
pub(crate) fn deprioritize_this_thread() -> Result<(), BenchError> {
    let task = fs::read_link("/proc/thread-self")
        .map_err(|error| BenchError::with_context("failed to read the thread ID from /proc", error))?;
    output_of(Command::new("chrt").args(["--idle", "--pid", "0"]).args(task.file_name())).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_with_parentheses_in_the_name_is_parsed() {
        let stat = "77 (a) b (c)) S 1 77 77 0 -1 4194560 1 2 3 4 150 50 7 8 20 0 9 0 12345 999424 256";
        assert_eq!(parse_stat(stat), Some(2.0));
        assert_eq!(parse_stat("77 (a) S 1"), None);
    }

    #[test]
    fn steal_time_is_a_share_of_the_ticks_between_two_readings() {
        let [before, after] =
            ["cpu  10 0 5 80 0 0 0 5 9 0\ncpu0 1", "cpu  60 0 15 216 0 0 0 9 30 0\n"].map(StealTicks::parse);
        assert!((after.percent_since(before) - 2.0).abs() < 1e-9);
    }

    #[test]
    fn load_generator_avoids_the_core_of_the_broker_if_it_can() {
        let others = |allowed, siblings| CpuSets::divide(&parse_list(allowed), &parse_list(siblings)).others;
        assert_eq!(others("\t2-4,6-7\n", "2,6\n"), "3,4,7");
        assert_eq!(others("0-1", "0-1"), "1");
        assert_eq!(others("5", ""), "5");
    }
}
