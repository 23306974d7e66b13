//! Summarizes repeated runs of one workload on one system.

use std::collections::BTreeSet;
use std::fmt;

use sakia_admin::format;
use serde::Serialize;

use crate::result::RunResult;

/// With fewer repeats, the ranges of two equal systems often do not overlap.
const REPEATS_MIN: usize = 5;

/// Explains how to read the ratios between systems that each have at least `repeats` runs.
pub(crate) fn noise_note(repeats: usize) -> String {
    let mut note = "A ratio whose range contains 1 shows no difference beyond the noise.".to_owned();
    if repeats < REPEATS_MIN {
        note += &format!(" With fewer than {REPEATS_MIN} runs, equal systems often differ by more than the ranges.");
    }
    note
}

/// The median and the range of a figure.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// Returns `None` if there are no values.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        let (&min, &max) = values.first().zip(values.last())?;
        Some(Self { median: values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]), min, max })
    }

    /// Returns the ratio of the medians, with the range of the ratios of all pairs of values. Returns `None` if a value
    /// of `base` is zero.
    pub fn relative_to(self, base: Self) -> Option<Self> {
        let ratio = Self { median: self.median / base.median, min: self.min / base.max, max: self.max / base.min };
        (base.min > 0.0).then_some(ratio)
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [median, min, max] = [self.median, self.min, self.max].map(format::number);
        if min == max { write!(f, "{median}") } else { write!(f, "{median} ({min}–{max})") }
    }
}

/// Returns the median run of `runs`, which must not be empty. That is the one with the median p99 latency if the rate
/// was fixed, and otherwise the median throughput.
pub fn median_run<'a>(runs: impl IntoIterator<Item = &'a RunResult>) -> &'a RunResult {
    let rank = |run: &RunResult| match run.consume.as_ref().or(run.produce.as_ref()) {
        Some(stream) if run.has_fixed_rate() => stream.latency.as_ref().map_or(0.0, |latency| latency.p99_us as f64),
        stream => stream.map_or(0.0, |stream| stream.bytes_per_second),
    };
    let mut runs = Vec::from_iter(runs);
    runs.sort_by(|first, second| rank(first).total_cmp(&rank(second)));
    runs[runs.len() / 2]
}

/// Returns the warnings without those that repeat an earlier one with other numbers.
pub(crate) fn distinct_warnings(warnings: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    warnings.into_iter().filter(|warning| seen.insert(warning.replace(|it: char| it.is_ascii_digit(), ""))).collect()
}

/// Returns the items without repetitions, in the order of their first occurrences.
pub(crate) fn distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut seen = Vec::new();
    for item in items {
        if !seen.contains(&item) {
            seen.push(item);
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::{Latency, StreamSummary};

    #[test]
    fn ratio_has_the_range_of_all_pairs() {
        let base = Spread::of([4.0, 1.0, 2.0, 2.0]).unwrap();
        let ratio = Spread::of([8.0, 2.0, 6.0]).unwrap().relative_to(base).unwrap();
        assert_eq!(ratio.to_string(), "3.00 (0.500–8.00)");
        assert!(base.relative_to(Spread::of([0.0, 1.0]).unwrap()).is_none());
        assert_eq!(Spread::of([1.0, 2.0]).unwrap().median, 1.5);
    }

    #[test]
    fn median_run_is_chosen_by_the_latency_only_at_a_fixed_rate() {
        let runs = |rate: &str| {
            [(110.0, 9_000), (100.0, 2_000), (120.0, 1_000)].map(|(bytes_per_second, p99_us)| {
                let latency = Some(Latency { p99_us, ..Latency::default() });
                let produce = Some(StreamSummary { bytes_per_second, latency, ..StreamSummary::default() });
                RunResult { produce, settings: [("rate".to_owned(), rate.to_owned())].into(), ..RunResult::default() }
            })
        };
        assert_eq!(median_run(&runs("max")), &runs("max")[0]);
        assert_eq!(median_run(&runs("1MB/s")), &runs("1MB/s")[1]);
    }
}
