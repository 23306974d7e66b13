//! Reads the CPU time of threads, processes and the host from `/proc`.

use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::time::Duration;

use sakia_config::CpuList;

/// The times of a thread since it started. The scheduler counts them in nanoseconds, and all others in ticks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ThreadTimes {
    /// The time on a CPU.
    pub running: Duration,
    /// The time for which the thread was ready to run, but had no CPU.
    pub waiting: Duration,
}

impl ThreadTimes {
    /// `task` is the thread's directory in `/proc`. Returns `None` if the thread has exited, or if the kernel keeps no
    /// statistics.
    pub fn read(task: &Path) -> Option<Self> {
        let text = fs::read_to_string(task.join("schedstat")).ok()?;
        let mut fields = text.split(' ').map(|field| field.parse().ok().map(Duration::from_nanos));
        Some(Self { running: fields.next()??, waiting: fields.next()?? })
    }
}

/// The CPU time of a process since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProcessTimes {
    /// The time of its threads, including the kernel's io_uring workers.
    pub own: Duration,
    /// The time of the children that have exited and been waited for.
    pub children: Duration,
}

impl ProcessTimes {
    /// `process` is an ID or `self`. Returns `None` if there is no such process.
    pub fn read(process: impl Display) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{process}/stat")).ok()?)
    }

    /// The name of a process can contain any character, so the fields are counted from its closing parenthesis.
    fn parse(stat: &str) -> Option<Self> {
        let (_, fields) = stat.rsplit_once(')')?;
        let [user, system, children_user, children_system] = parse_ticks(fields.split_whitespace().skip(11))?;
        Some(Self { own: user + system, children: children_user + children_system })
    }
}

/// The time of some CPUs since the host booted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostTimes {
    /// The kernel only samples this time.
    busy: Duration,
    /// The kernel measures this time. It includes the waits for I/O.
    idle: Duration,
    /// The time that a hypervisor has given to other guests.
    stolen: Duration,
}

impl HostTimes {
    /// Returns the times of all CPUs, or zeros if they cannot be read.
    pub fn read() -> Self {
        fs::read_to_string("/proc/stat").ok().and_then(|stat| Self::parse(&stat, "cpu ")).unwrap_or_default()
    }

    /// Returns the idle time of `cpus`, or `None` if it cannot be read.
    pub fn read_idle(cpus: &CpuList) -> Option<Duration> {
        let stat = fs::read_to_string("/proc/stat").ok()?;
        cpus.iter().map(|cpu| Some(Self::parse(&stat, &format!("cpu{cpu} "))?.idle)).sum()
    }

    fn parse(stat: &str, prefix: &str) -> Option<Self> {
        let fields = stat.lines().find_map(|line| line.strip_prefix(prefix))?;
        // The times of guests follow, and are part of these.
        let [user, nice, system, idle, iowait, irq, softirq, stolen] = parse_ticks(fields.split_whitespace())?;
        Some(Self { busy: user + nice + system + irq + softirq, idle: idle + iowait, stolen })
    }

    /// Returns the fraction of the time since `earlier` in which the CPUs were busy or stolen.
    pub fn utilization_since(self, earlier: Self) -> f64 {
        self.fraction_since(earlier, |times| times.busy + times.stolen)
    }

    /// Returns the fraction of the time since `earlier` that was stolen.
    pub fn steal_since(self, earlier: Self) -> f64 {
        self.fraction_since(earlier, |times| times.stolen)
    }

    fn fraction_since(self, earlier: Self, part: fn(Self) -> Duration) -> f64 {
        let total = |times: Self| times.busy + times.idle + times.stolen;
        let elapsed = total(self).saturating_sub(total(earlier));
        if elapsed.is_zero() { 0.0 } else { part(self).saturating_sub(part(earlier)).div_duration_f64(elapsed) }
    }
}

/// Parses the first `N` fields, whose unit is `USER_HZ`.
fn parse_ticks<'a, const N: usize>(fields: impl Iterator<Item = &'a str>) -> Option<[Duration; N]> {
    const MILLIS_PER_TICK: u64 = 10;
    let parse = |field: &str| Some(Duration::from_millis(field.parse::<u64>().ok()?.saturating_mul(MILLIS_PER_TICK)));
    fields.take(N).map(parse).collect::<Option<Vec<_>>>()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_with_parentheses_in_its_name_is_parsed() {
        let times = ProcessTimes::parse("77 (a) b (c)) S 1 77 77 0 -1 4194560 1 2 3 4 150 50 7 8 20 0 9").unwrap();
        assert_eq!((times.own.as_millis(), times.children.as_millis()), (2000, 150));
        assert_eq!(ProcessTimes::parse("77 (a) S 1"), None);
    }

    #[test]
    fn stolen_time_is_busy_and_waiting_for_io_is_idle() {
        let earlier = HostTimes::parse("cpu  100 0 100 100 100 0 0 0 0 0\n", "cpu ").unwrap();
        let later = HostTimes::parse("cpu  130 5 110 110 115 5 5 20 30 0\n", "cpu ").unwrap();
        assert_eq!((later.utilization_since(earlier), later.steal_since(earlier)), (0.75, 0.2));
        assert_eq!(HostTimes::default().utilization_since(earlier), 0.0);
    }

    #[test]
    fn line_of_a_cpu_is_not_confused_with_another() {
        let stat = "cpu  9 9 9 9 9 9 9 9\ncpu10 1 1 1 5000 0 1 1 1\ncpu1 1 1 1 300 4 1 1 1\n";
        assert_eq!(HostTimes::parse(stat, "cpu1 ").unwrap().idle.as_millis(), 3040);
        assert_eq!(HostTimes::parse(stat, "cpu2 "), None);
    }
}
