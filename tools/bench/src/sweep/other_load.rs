//! Measures how much CPU time other programs, or other guests of the hypervisor, take from a sweep.

use std::time::{Duration, Instant};

use sakia_config::CpuList;

use crate::cpu_time::{HostTimes, ProcessTimes};

/// The cumulative use of the CPUs on which the sweep may run.
pub(super) struct CpuReading {
    at: Instant,
    cpus: usize,
    /// The time in which the CPUs were idle, or ran this process or a child that has exited since.
    available: Duration,
}

impl CpuReading {
    /// Returns `None` if `/proc` cannot be read. No child may be running, because its time would be missing.
    pub(super) fn take(cpus: &CpuList) -> Option<Self> {
        let idle = HostTimes::read_idle(cpus)?;
        let ProcessTimes { own, children } = ProcessTimes::read(std::process::id())?;
        Some(Self { at: Instant::now(), cpus: cpus.len(), available: idle + own + children })
    }

    /// Returns the fraction of the CPUs' time that went to anything else. It includes the kernel's own threads.
    pub(super) fn other_load_since(&self, earlier: &Self) -> f64 {
        let total_seconds = (self.at - earlier.at).as_secs_f64() * self.cpus as f64;
        (1.0 - self.available.saturating_sub(earlier.available).as_secs_f64() / total_seconds).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_load_is_the_time_that_was_not_available() {
        let earlier = CpuReading { at: Instant::now(), cpus: 2, available: Duration::from_secs(5) };
        let later =
            CpuReading { at: earlier.at + Duration::from_secs(10), cpus: 2, available: Duration::from_secs(20) };
        assert_eq!(later.other_load_since(&earlier), 0.25);
    }
}
