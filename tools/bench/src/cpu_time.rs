//! Reads the CPU time of threads, processes and the host from `/proc`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use procfs::process::{Process, Schedstat};
use procfs::{CpuTime, CurrentSI, FromRead, KernelStats};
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
        let stat = Schedstat::from_file(task.join("schedstat")).ok()?;
        Some(Self {
            running: Duration::from_nanos(stat.sum_exec_runtime),
            waiting: Duration::from_nanos(stat.run_delay),
        })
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
    /// Returns `None` if there is no such process.
    pub fn read(id: u32) -> Option<Self> {
        let stat = Process::new(id.try_into().ok()?).ok()?.stat().ok()?;
        let children = (stat.cutime + stat.cstime).try_into().ok()?;
        Some(Self { own: from_ticks(stat.utime + stat.stime), children: from_ticks(children) })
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
        KernelStats::current().map(|stats| Self::of(&stats.total)).unwrap_or_default()
    }

    /// Returns the idle time of `cpus`, or `None` if it cannot be read.
    pub fn read_idle(cpus: &CpuList) -> Option<Duration> {
        // The statistics have an entry for each online CPU, without its ID.
        let online: CpuList = fs::read_to_string("/sys/devices/system/cpu/online").ok()?.parse().ok()?;
        let times = KernelStats::current().ok()?.cpu_time;
        let idle = |cpu| Some(Self::of(times.get(online.iter().position(|id| id == cpu)?)?).idle);
        cpus.iter().map(idle).sum()
    }

    fn of(time: &CpuTime) -> Self {
        let [iowait, irq, softirq, steal] = [time.iowait, time.irq, time.softirq, time.steal].map(|it| it.unwrap_or(0));
        // The times of guests are part of these.
        let busy = from_ticks(time.user + time.nice + time.system + irq + softirq);
        Self { busy, idle: from_ticks(time.idle + iowait), stolen: from_ticks(steal) }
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

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks.saturating_mul(1000) / procfs::ticks_per_second())
}

#[cfg(test)]
mod tests {
    use procfs::FromBufReadSI;

    use super::*;

    #[test]
    fn stolen_time_is_busy_and_waiting_for_io_is_idle() {
        let times = |ticks: &str| {
            let text = format!("cpu  {ticks}\nctxt 0\nbtime 0\nprocesses 0\n");
            HostTimes::of(&KernelStats::from_buf_read(text.as_bytes(), procfs::current_system_info()).unwrap().total)
        };
        let earlier = times("100 0 100 100 100 0 0 0 0 0");
        let later = times("130 5 110 110 115 5 5 20 30 0");
        assert_eq!((later.utilization_since(earlier), later.steal_since(earlier)), (0.75, 0.2));
        assert_eq!(HostTimes::default().utilization_since(earlier), 0.0);
    }
}
