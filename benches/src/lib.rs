//! The timing harness that all microbenchmarks share.
//!
//! Each benchmark is an ordinary program (`cargo bench -p sakia-benches --bench NAME`) that prints one line per
//! operation. The minimum time estimates the cost of the operation, and the gap to the median shows how noisy the
//! machine was. Compare results only within one run.

use std::time::{Duration, Instant};

/// The number of samples taken per operation.
const SAMPLES: usize = 41;
/// The target duration of a sample. The operation is repeated until a sample takes at least this long.
const SAMPLE: Duration = Duration::from_millis(2);

/// The measured time of one operation in nanoseconds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Timing {
    /// The time in the fastest sample.
    pub min: f64,
    /// The median over all samples.
    pub median: f64,
}

/// The amount of work in one operation, used to print a throughput next to the time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Throughput {
    /// Prints only the time.
    None,
    /// The operation processes this many bytes. GiB/s is printed too.
    Bytes(usize),
    /// The operation processes this many items. The time per item is printed too.
    Items(usize),
}

/// Measures `step` and prints one result line.
pub fn time(name: &str, per: Throughput, mut step: impl FnMut()) -> Timing {
    let mut repeats: u32 = 1;
    let run_sample = |step: &mut dyn FnMut(), repeats: u32| {
        let begin = Instant::now();
        (0..repeats).for_each(|_| step());
        begin.elapsed()
    };
    while run_sample(&mut step, repeats) < SAMPLE && repeats < 1 << 30 {
        repeats *= 2;
    }
    let samples = (0..SAMPLES).map(|_| run_sample(&mut step, repeats).as_secs_f64() * 1e9 / f64::from(repeats));
    let timing = summarize(samples.collect());
    print(name, per, timing);
    timing
}

/// Computes the minimum and median of samples given in nanoseconds per operation. Panics if `samples` is empty.
#[must_use]
pub fn summarize(mut samples: Vec<f64>) -> Timing {
    samples.sort_unstable_by(f64::total_cmp);
    Timing { min: samples[0], median: samples[samples.len() / 2] }
}

/// Prints the result line for an operation that the caller measured itself.
pub fn print(name: &str, per: Throughput, timing: Timing) {
    let second = match per {
        Throughput::None => String::new(),
        Throughput::Bytes(bytes) => format!("{:>9.2} GiB/s", as_f64(bytes) / timing.min * 1e9 / f64::from(1 << 30)),
        Throughput::Items(items) => format!("{:>9.1} ns each", timing.min / as_f64(items)),
    };
    println!("{name:<52} {:>12.1} ns   median {:>12.1} ns {second}", timing.min, timing.median);
}

/// Prints a measurement next to its upper limit and returns `true` if the target is met.
#[must_use]
pub fn check_target(name: &str, value: f64, at_most: f64, unit: &str) -> bool {
    let is_met = value <= at_most;
    let verdict = if is_met { "met" } else { "missed" };
    println!("{name:<52} {value:>12.5} {unit}   target {at_most} {unit} {verdict}");
    is_met
}

fn as_f64(number: usize) -> f64 {
    f64::from(u32::try_from(number).expect("benchmark sizes fit in a u32"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timing_reports_minimum_and_median() {
        assert_eq!(summarize(vec![3.0, 1.0, 2.0]), Timing { min: 1.0, median: 2.0 });
        let timing = time("a step", Throughput::Bytes(10), std::thread::yield_now);
        assert!(timing.min > 0.0 && timing.min <= timing.median);
    }

    #[test]
    fn target_is_missed_when_exceeded_or_nan() {
        assert!(check_target("a figure", 2.0, 2.0, "ms") && !check_target("a figure", 2.1, 2.0, "ms"));
        assert!(!check_target("a figure", f64::NAN, 2.0, "ms"));
    }
}
