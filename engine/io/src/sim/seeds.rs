//! Runs a test with many seeds in parallel. Each run uses one thread and shares nothing with the others.
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `SAKIA_SIM_SEED` | [`run_seeds`] runs only this seed. |
//! | `SAKIA_SIM_ALL=1` | [`run_seeds`] continues after a failure. |
//! | `SAKIA_SIM_SAMPLE=N` | [`sample_seeds`] selects one seed of its range. |

use std::num::NonZero;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::available_parallelism;

/// Reads a number from an environment variable. Returns `None` if it is unset, and panics if it is not a number.
pub fn env_u64(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// Returns all of `seeds`, or only the seed at position N modulo their count if `SAKIA_SIM_SAMPLE=N` is set.
///
/// This keeps the test gate short. Use it only for loops whose iterations are independent of each other.
pub fn sample_seeds(seeds: RangeInclusive<u64>) -> RangeInclusive<u64> {
    match env_u64("SAKIA_SIM_SAMPLE") {
        Some(position) if !seeds.is_empty() => {
            let seed = seeds.start() + position % (seeds.end() - seeds.start() + 1);
            seed..=seed
        }
        _ => seeds,
    }
}

/// Calls `run` with each of `seeds`, or only with `SAKIA_SIM_SEED` if that is set. Panics with the seeds that failed.
pub fn run_seeds(seeds: RangeInclusive<u64>, run: impl Fn(u64) + Sync) {
    if let Some(seed) = env_u64("SAKIA_SIM_SEED") {
        return run(seed);
    }
    let (first, last) = seeds.into_inner();
    let keep_going = std::env::var_os("SAKIA_SIM_ALL").is_some();
    let next = AtomicU64::new(first);
    let failed = Mutex::new(Vec::new());
    let work = || {
        while keep_going || failed.lock().expect("lock is not held while a seed runs").is_empty() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed > last {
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
