//! Runs a test with many seeds in parallel. Each run uses one thread and shares nothing with the others.
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `SAKIA_SIM_SEEDS` | Overrides the number of seeds. |
//! | `SAKIA_SIM_START` | Sets the first seed (default 1). |
//! | `SAKIA_SIM_SEED` | Runs only this seed. |
//! | `SAKIA_SIM_ALL=1` | Continues after a failure. |

use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::available_parallelism;

/// Reads a number from an environment variable. Returns `None` if it is unset, and panics if it is not a number.
#[must_use]
pub fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// Calls `run` with `count` seeds, unless the environment overrides them. Panics with the list of seeds that failed.
pub fn run_seeds(count: u64, run: impl Fn(u64) + Sync) {
    if let Some(seed) = number("SAKIA_SIM_SEED") {
        return run(seed);
    }
    let start = number("SAKIA_SIM_START").unwrap_or(1);
    let end = start + number("SAKIA_SIM_SEEDS").unwrap_or(count);
    let goes_on = std::env::var_os("SAKIA_SIM_ALL").is_some();
    let next = AtomicU64::new(start);
    let failed = Mutex::new(Vec::new());
    let work = || {
        while goes_on || failed.lock().expect("lock is not held while a seed runs").is_empty() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                break;
            }
            if catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
                failed.lock().expect("lock is not held while a seed runs").push(seed);
            }
        }
    };
    let threads = available_parallelism().map_or(1, NonZero::get);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().expect("lock is not held while a seed runs");
    assert!(failed.is_empty(), "failed seeds (rerun one with SAKIA_SIM_SEED): {failed:?}");
}
