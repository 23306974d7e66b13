//! Derives figures from runs, prints them, and saves the runs with their report.

use std::fs;
use std::path::Path;

use sakia_bench::error::BenchError;
use sakia_bench::report;
use sakia_bench::result::{Latency, RunResult, StreamSummary};

use crate::process::{list_dir, write_file};

/// Returns the records at the end of their way: those consumed, or those produced if there was no consumer.
fn stream(run: &RunResult) -> Option<&StreamSummary> {
    run.consume.as_ref().or(run.produce.as_ref())
}

pub(crate) fn mb_per_second(run: &RunResult) -> f64 {
    stream(run).map_or(f64::NAN, |stream| stream.bytes_per_second / 1e6)
}

pub(crate) fn megabytes(run: &RunResult) -> f64 {
    mb_per_second(run) * run.duration_seconds
}

pub(crate) fn mb_per_cpu_second(run: &RunResult) -> f64 {
    run.brokers.as_ref().map_or(f64::NAN, |brokers| megabytes(run) / brokers.cpu_seconds)
}

pub(crate) fn p50_ms(run: &RunResult) -> f64 {
    latency_ms(stream(run), |latency| latency.p50_us)
}

pub(crate) fn p99_ms(run: &RunResult) -> f64 {
    latency_ms(stream(run), |latency| latency.p99_us)
}

/// Returns one of a stream's latencies in milliseconds, or NaN if it has none.
pub(crate) fn latency_ms(stream: Option<&StreamSummary>, select_us: fn(&Latency) -> u64) -> f64 {
    let micros = stream.and_then(|stream| u32::try_from(select_us(stream.latency.as_ref()?)).ok());
    micros.map_or(f64::NAN, |micros| f64::from(micros) / 1000.0)
}

/// Returns the item with the median key, or the higher of the two in the middle. `items` must not be empty.
pub(crate) fn median_by<T>(mut items: Vec<T>, key: impl Fn(&T) -> f64) -> T {
    items.sort_by(|a, b| key(a).total_cmp(&key(b)));
    items.swap_remove(items.len() / 2)
}

/// Prints one line about a run, followed by its errors and warnings.
pub(crate) fn print_run(run: &RunResult) {
    let mut line = format!("{:<58} {:>7.1} MB/s", run.label, mb_per_second(run));
    line += &format!(" {:>7.1} MB per CPU second", mb_per_cpu_second(run));
    if p50_ms(run).is_finite() {
        line += &format!("   p50 {:.2} ms, p99 {:.2} ms", p50_ms(run), p99_ms(run));
    }
    println!("{line}");
    run.errors.iter().for_each(|(error, count)| println!("    {count} responses with {error}"));
    run.warnings.iter().for_each(|warning| println!("    {warning}"));
}

/// The bound that a figure should satisfy.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    AtMost(f64),
    AtLeast(f64),
}

impl Target {
    /// Prints a figure with this target, and whether it was met. A figure that is not finite, such as a quantile beyond
    /// the last bucket, misses every target.
    pub(crate) fn print(self, name: &str, value: f64, unit: &str) {
        let (bound, limit, is_met) = match self {
            Self::AtMost(limit) => ("at most", limit, value.is_finite() && value <= limit),
            Self::AtLeast(limit) => ("at least", limit, value.is_finite() && value >= limit),
        };
        println!("{name:<58} {value:>7.2} {unit:<8} {} ({bound} {limit})", if is_met { "met" } else { "missed" });
    }
}

/// Writes one JSON file per run and `report.html` to `dir`, and deletes the files of earlier runs from it.
pub(crate) fn save(dir: &Path, runs: &[RunResult]) -> Result<(), BenchError> {
    fs::create_dir_all(dir).map_err(|error| BenchError::with_context(dir.display(), error))?;
    for file in list_dir(dir).filter(|file| is_saved_run(file)) {
        fs::remove_file(&file).map_err(|error| BenchError::with_context(file.display(), error))?;
    }
    for mut run in runs.iter().cloned() {
        let latencies = run.produce.iter_mut().chain(&mut run.consume).filter_map(|stream| stream.latency.as_mut());
        latencies.for_each(|latency| latency.histogram = coarsen(&latency.histogram));
        let json = serde_json::to_string(&run).map_err(|error| BenchError::with_context(&run.label, error))?;
        write_file(&dir.join(file_name(&run.label)), json + "\n")?;
    }
    write_file(&dir.join("report.html"), report::render(runs)?)
}

/// Writes `headline.svg`, a chart of the throughput of those runs that had no fixed rate.
pub(crate) fn save_headline(dir: &Path, runs: &[RunResult]) -> Result<(), BenchError> {
    let mut charted: Vec<RunResult> = runs.iter().filter(|run| run.command != "e2e").cloned().collect();
    if charted.is_empty() {
        charted = runs.to_vec();
    }
    write_file(&dir.join("headline.svg"), report::headline_svg(&charted)?)
}

/// Writes `latency.svg`, a chart of the end-to-end p99.9 over time.
pub(crate) fn save_tail_latency(dir: &Path, runs: &[RunResult]) -> Result<(), BenchError> {
    write_file(&dir.join("latency.svg"), report::tail_latency_svg(runs)?)
}

/// Merges buckets whose latencies differ by at most 2 %, which keeps the files in the repository small.
fn coarsen(histogram: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut merged = Vec::<(u64, u64)>::new();
    let mut limit = 0;
    for &(latency, count) in histogram {
        match merged.last_mut() {
            Some(last) if latency <= limit => *last = (latency, last.1 + count),
            _ => {
                merged.push((latency, count));
                limit = latency + latency / 50;
            }
        }
    }
    merged
}

fn is_saved_run(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "json")
        && fs::read(file).is_ok_and(|json| serde_json::from_slice::<RunResult>(&json).is_ok())
}

fn file_name(label: &str) -> String {
    let label = label.to_lowercase();
    let words: Vec<&str> = label.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    words.join("-") + ".json"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::TempDir;

    #[test]
    fn coarse_histogram_keeps_all_samples_and_the_maximum() {
        let histogram = [(10, 1), (11, 1), (1000, 2), (1010, 3), (1020, 4), (1021, 5), (1030, 6)];
        assert_eq!(coarsen(&histogram), [(10, 1), (11, 1), (1020, 9), (1030, 11)]);
    }

    #[test]
    fn saving_replaces_earlier_runs_and_keeps_other_files() {
        let dir = TempDir::create_in(&std::env::temp_dir()).unwrap();
        let run = |label: &str| RunResult {
            label: label.to_owned(),
            produce: Some(StreamSummary::default()),
            ..RunResult::default()
        };
        write_file(&dir.path().join("notes.json"), "{}").unwrap();
        save(dir.path(), &[run("old")]).unwrap();
        save(dir.path(), &[run("1 MB batches / Sakia, remote WAL")]).unwrap();
        let mut names: Vec<_> = list_dir(dir.path()).map(|file| file.file_name().unwrap().to_owned()).collect();
        names.sort();
        assert_eq!(names, ["1-mb-batches-sakia-remote-wal.json", "notes.json", "report.html"]);
    }
}
