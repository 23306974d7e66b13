//! How much processor time the host of a virtual machine gave to others during a run. A p99 says nothing where that nears one percent:
//! it may miss its target for it, or meet it because the spread has grown.

use std::num::NonZero;
use std::sync::Arc;
use std::thread;

use crate::figures::{Figure, Target};
use crate::process::let_thread_yield;

/// Pauses of the processor between two looks for other work: some microseconds.
const SPINS: usize = 300;

/// Keeps all processors from halting until it is dropped, as `idle=poll` does: one that halts is given back by the host when that gets to it.
pub(crate) struct Awake {
    _wanted: Arc<()>,
}

impl Awake {
    pub(crate) fn keep() -> Self {
        let wanted = Arc::new(());
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let wanted = Arc::downgrade(&wanted);
            thread::spawn(move || {
                let_thread_yield();
                while wanted.strong_count() > 0 {
                    (0..SPINS).for_each(|_| std::hint::spin_loop());
                    thread::yield_now();
                }
            });
        }
        Self { _wanted: wanted }
    }
}

/// Ticks of all processors up to some moment.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Steal {
    stolen: f64,
    all: f64,
}

impl Steal {
    pub(crate) fn now() -> Self {
        Self::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// The first line of /proc/stat: `cpu`, seven kinds of ticks, stolen ones, then those of guests, which were counted before.
    fn parse(text: &str) -> Self {
        let ticks: Vec<f64> = text.split_whitespace().skip(1).take(8).filter_map(|word| word.parse().ok()).collect();
        Self { stolen: ticks.get(7).copied().unwrap_or(f64::NAN), all: ticks.iter().sum() }
    }

    pub(crate) fn since(self, earlier: Self) -> Figure {
        let value = (self.stolen - earlier.stolen) / (self.all - earlier.all) * 100.0;
        Figure { name: "processor time that the host took away", value, unit: "%", target: Target::AtMost(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_ticks_are_a_share_of_all_between_two_looks() {
        let [before, after] =
            ["cpu  10 0 5 80 0 0 0 5 9 0\ncpu0 1", "cpu  60 0 15 216 0 0 0 9 30 0\n"].map(Steal::parse);
        assert!((after.since(before).value - 2.0).abs() < 1e-9);
    }
}
