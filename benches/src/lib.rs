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
pub struct Timed {
    /// The time in the fastest sample.
    pub least: f64,
    /// The median over all samples.
    pub median: f64,
}

/// The amount of work in one operation, used to print a throughput next to the time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Per {
    /// Prints only the time.
    Step,
    /// The operation processes this many bytes. GiB/s is printed too.
    Bytes(usize),
    /// The operation processes this many items. The time per item is printed too.
    Things(usize),
}

/// Measures `step` and prints one result line.
pub fn time(name: &str, per: Per, mut step: impl FnMut()) -> Timed {
    let mut repeats: u32 = 1;
    let whole = |step: &mut dyn FnMut(), repeats: u32| {
        let begin = Instant::now();
        (0..repeats).for_each(|_| step());
        begin.elapsed()
    };
    while whole(&mut step, repeats) < SAMPLE && repeats < 1 << 30 {
        repeats *= 2;
    }
    let samples = (0..SAMPLES).map(|_| whole(&mut step, repeats).as_secs_f64() * 1e9 / f64::from(repeats));
    let timed = of(samples.collect());
    print(name, per, timed);
    timed
}

/// Computes the minimum and median of samples given in nanoseconds per operation. Panics if `samples` is empty.
#[must_use]
pub fn of(mut samples: Vec<f64>) -> Timed {
    samples.sort_unstable_by(f64::total_cmp);
    Timed { least: samples[0], median: samples[samples.len() / 2] }
}

/// Prints the result line for an operation that the caller measured itself.
pub fn print(name: &str, per: Per, timed: Timed) {
    let second = match per {
        Per::Step => String::new(),
        Per::Bytes(bytes) => format!("{:>9.2} GiB/s", as_f64(bytes) / timed.least * 1e9 / f64::from(1 << 30)),
        Per::Things(things) => format!("{:>9.1} ns each", timed.least / as_f64(things)),
    };
    println!("{name:<52} {:>12.1} ns   median {:>12.1} ns {second}", timed.least, timed.median);
}

/// Prints a measurement next to its upper limit and returns `true` if the target is met.
#[must_use]
pub fn holds(name: &str, figure: f64, at_most: f64, unit: &str) -> bool {
    let holds = figure <= at_most;
    let verdict = if holds { "met" } else { "missed" };
    println!("{name:<52} {figure:>12.5} {unit}   target {at_most} {unit} {verdict}");
    holds
}

fn as_f64(number: usize) -> f64 {
    f64::from(u32::try_from(number).expect("benchmark sizes fit in a u32"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timing_reports_minimum_and_median() {
        assert_eq!(of(vec![3.0, 1.0, 2.0]), Timed { least: 1.0, median: 2.0 });
        let timed = time("a step", Per::Bytes(10), std::thread::yield_now);
        assert!(timed.least > 0.0 && timed.least <= timed.median);
    }

    #[test]
    fn target_is_missed_when_exceeded_or_nan() {
        assert!(holds("a figure", 2.0, 2.0, "ms") && !holds("a figure", 2.1, 2.0, "ms"));
        assert!(!holds("a figure", f64::NAN, 2.0, "ms"));
    }
}
