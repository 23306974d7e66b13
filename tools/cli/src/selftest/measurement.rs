//! The time limit, the statistics and the load loop that the measurements share.

use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sakia_admin::format;
use sakia_io::{TaskPriority, fill_random, now, spawn};
use serde::{Serialize, Serializer};
use usize_cast::FromUsize;

/// The maximum number of samples of one latency measurement.
pub(super) const SAMPLES_MAX: u64 = 10_000;

/// Ends a measurement after its duration, or when the user interrupts the command.
#[derive(Clone)]
pub(super) struct TimeLimit {
    duration: Duration,
    interrupt: Arc<AtomicBool>,
}

impl TimeLimit {
    pub(super) fn new(duration: Duration, interrupt: Arc<AtomicBool>) -> Self {
        Self { duration, interrupt }
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.interrupt.load(Ordering::Relaxed)
    }

    pub(super) fn is_reached(&self, elapsed: Duration) -> bool {
        elapsed >= self.duration || self.is_interrupted()
    }
}

/// The distribution of a latency. With fewer than 100 samples, `p99` equals `max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(super) struct Latency {
    pub(super) samples: usize,
    #[serde(rename = "p50_ms", serialize_with = "serialize_millis")]
    pub(super) p50: Duration,
    #[serde(rename = "p99_ms", serialize_with = "serialize_millis")]
    pub(super) p99: Duration,
    #[serde(rename = "max_ms", serialize_with = "serialize_millis")]
    pub(super) max: Duration,
}

impl Latency {
    /// Computes the percentiles by the nearest-rank method.
    pub(super) fn of(mut samples: Vec<Duration>) -> Self {
        samples.sort_unstable();
        let percentile = |percent: usize| {
            let rank = (samples.len() * percent).div_ceil(100);
            samples.get(rank.saturating_sub(1)).copied().unwrap_or_default()
        };
        Self { samples: samples.len(), p50: percentile(50), p99: percentile(99), max: percentile(100) }
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99, max] = [self.p50, self.p99, self.max].map(format::duration);
        write!(f, "p50 {p50:>8}   p99 {p99:>8}   max {max:>8}   {:>5} samples", self.samples)
    }
}

/// Serializes a duration as fractional milliseconds.
pub(super) fn serialize_millis<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.div_duration_f64(Duration::from_millis(1)))
}

/// Returns the rate of `count` transfers of `bytes_each` in `elapsed`.
pub(super) fn bytes_per_second(count: usize, bytes_each: usize, elapsed: Duration) -> u64 {
    let bytes = u128::from(u64::from_usize(count)) * u128::from(u64::from_usize(bytes_each));
    u64::try_from(bytes * 1_000_000_000 / elapsed.as_nanos().max(1)).unwrap_or(u64::MAX)
}

/// Returns bytes that a device or an object store cannot compress.
pub(super) fn random_data(length: usize) -> Vec<u8> {
    let mut data = vec![0; length];
    fill_random(&mut data);
    data
}

/// The outcome of [`repeat`].
pub(super) struct Repetitions {
    pub(super) latencies: Vec<Duration>,
    pub(super) elapsed: Duration,
}

impl Repetitions {
    pub(super) fn bytes_per_second(&self, bytes_each: usize) -> u64 {
        bytes_per_second(self.latencies.len(), bytes_each, self.elapsed)
    }
}

/// Runs `operation(0)`, `operation(1)` and so on, `concurrency` at a time, on the current shard. It runs at least one
/// operation, and starts no more after `count_max` operations, the time limit or an error.
///
/// No operation is in flight when the function returns, so the caller can clean up without a race.
pub(super) async fn repeat<F, E>(
    limit: &TimeLimit,
    concurrency: usize,
    count_max: u64,
    operation: impl Fn(u64) -> F + 'static,
) -> Result<Repetitions, E>
where
    F: Future<Output = Result<(), E>> + 'static,
    E: 'static,
{
    let operation = Rc::new(operation);
    let remaining = Rc::new(Cell::new(count_max));
    let started = now();
    let start_worker = |_| {
        let operation = Rc::clone(&operation);
        let remaining = Rc::clone(&remaining);
        let limit = limit.clone();
        spawn(TaskPriority::Foreground, async move {
            let mut latencies = Vec::new();
            while remaining.get() > 0 && (remaining.get() == count_max || !limit.is_reached(now() - started)) {
                let index = count_max - remaining.replace(remaining.get() - 1);
                let sent = now();
                operation(index).await.inspect_err(|_| remaining.set(0))?;
                latencies.push(now() - sent);
            }
            Ok::<_, E>(latencies)
        })
    };
    let workers: Vec<_> = (0..concurrency).map(start_worker).collect();
    let mut outcomes = Vec::new();
    for worker in workers {
        outcomes.push(worker.await);
    }
    let latencies = outcomes.into_iter().collect::<Result<Vec<_>, E>>()?.concat();
    Ok(Repetitions { latencies, elapsed: now() - started })
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_io::sleep;

    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let latency = |count| Latency::of((1..=count).rev().map(Duration::from_millis).collect());
        let millis = |latency: Latency| [latency.p50, latency.p99, latency.max].map(|time| time.as_millis());
        assert_eq!(millis(latency(200)), [100, 198, 200]);
        assert_eq!(millis(latency(3)), [2, 3, 3]);
        assert_eq!(latency(0), Latency::default());
    }

    /// Repeats an operation of 100 ms, four at a time, and returns the result and the number of completed operations.
    fn run(limit_ms: u64, count_max: u64, failing: Option<u64>) -> (Result<usize, u64>, u32) {
        let world = World::new(1);
        let completed = Rc::new(Cell::new(0));
        let counter = Rc::clone(&completed);
        let operation = move |index| {
            let counter = Rc::clone(&counter);
            async move {
                if failing == Some(index) {
                    return Err(index);
                }
                sleep(Duration::from_millis(100)).await;
                counter.set(counter.get() + 1);
                Ok(())
            }
        };
        let limit = TimeLimit::new(Duration::from_millis(limit_ms), Arc::default());
        let future = async move { repeat(&limit, 4, count_max, operation).await.map(|done| done.latencies.len()) };
        (world.block_on(&world.machine("tool"), Duration::from_secs(60), future).unwrap(), completed.get())
    }

    #[test]
    fn repetition_ends_at_the_count_or_the_time_limit() {
        assert_eq!(run(10_000, 10, None), (Ok(10), 10));
        assert_eq!(run(250, 1000, None), (Ok(12), 12));
        assert_eq!(run(0, 1000, None), (Ok(1), 1));
    }

    #[test]
    fn operations_in_flight_complete_before_an_error_is_returned() {
        assert_eq!(run(10_000, 1000, Some(6)), (Err(6), 6));
    }
}
