//! Measures CPU steal time, which is the time that the hypervisor gave to other virtual machines during a run.
//!
//! A p99 latency is meaningless when steal time approaches 1 %. Steal time can make it miss its target, or make it meet
//! a relative target by increasing the noise.

use std::num::NonZero;
use std::sync::Arc;
use std::thread;

use crate::measurement::{Measurement, Target};
use crate::process::deprioritize_current_thread;

/// Number of spin-loop iterations between two yields to the scheduler. They take a few microseconds.
const SPINS: usize = 300;

/// Keeps all CPUs from halting until it is dropped, like the kernel option `idle=poll`. A halted virtual CPU resumes
/// only when the hypervisor schedules it again, which adds latency.
pub(crate) struct BusyPollGuard {
    _alive: Arc<()>,
}

impl BusyPollGuard {
    pub(crate) fn start() -> Self {
        let alive = Arc::new(());
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let alive = Arc::downgrade(&alive);
            thread::spawn(move || {
                deprioritize_current_thread();
                while alive.strong_count() > 0 {
                    (0..SPINS).for_each(|_| std::hint::spin_loop());
                    thread::yield_now();
                }
            });
        }
        Self { _alive: alive }
    }
}

/// A snapshot of the stolen and total clock ticks of all CPUs.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct CpuTicks {
    stolen: f64,
    total: f64,
}

impl CpuTicks {
    pub(crate) fn now() -> Self {
        Self::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// Parses the first line of `/proc/stat`. After the label `cpu`, the eighth counter is steal time. The guest
    /// counters that follow are skipped, because the earlier counters already include them.
    fn parse(text: &str) -> Self {
        let ticks: Vec<f64> = text.split_whitespace().skip(1).take(8).filter_map(|word| word.parse().ok()).collect();
        Self { stolen: ticks.get(7).copied().unwrap_or(f64::NAN), total: ticks.iter().sum() }
    }

    pub(crate) fn since(self, earlier: Self) -> Measurement {
        let value = (self.stolen - earlier.stolen) / (self.total - earlier.total) * 100.0;
        Measurement { name: "CPU steal time", value, unit: "%", target: Target::AtMost(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_share_of_ticks_between_snapshots() {
        let [before, after] =
            ["cpu  10 0 5 80 0 0 0 5 9 0\ncpu0 1", "cpu  60 0 15 216 0 0 0 9 30 0\n"].map(CpuTicks::parse);
        assert!((after.since(before).value - 2.0).abs() < 1e-9);
    }
}
