//! The numbers that describe a run. The overview charts and the tables share these definitions.

use crate::repeats::Spread;
use crate::result::{Latency, RunResult, StreamSummary};
use crate::units::to_f64;

pub(crate) const MB: f64 = 1e6;
const GB: f64 = 1e9;

/// A number that can be computed from a result.
#[derive(Clone, Copy)]
pub(crate) struct Measure {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    compute: fn(&RunResult) -> Option<f64>,
}

impl Measure {
    const fn new(name: &'static str, unit: &'static str, compute: fn(&RunResult) -> Option<f64>) -> Self {
        Self { name, unit, compute }
    }

    /// Returns `None` if the run did not measure this, or if it is undefined, like a cost per GB without any bytes.
    pub(crate) fn value(&self, result: &RunResult) -> Option<f64> {
        (self.compute)(result).filter(|value| value.is_finite())
    }

    /// Returns the spread over those of `repeats` that have a value.
    pub(crate) fn spread(&self, repeats: &[&RunResult]) -> Option<Spread> {
        Spread::of(repeats.iter().filter_map(|result| self.value(result)))
    }
}

pub(crate) const THROUGHPUT: Measure =
    Measure::new("Throughput", "MB/s", |run| Some(primary(run)?.bytes_per_second / MB));
const RECORD_RATE: Measure = Measure::new("Rate", "records/s", |run| Some(primary(run)?.records_per_second));
const CONSUME_THROUGHPUT: Measure =
    Measure::new("Consume throughput", "MB/s", |run| Some(run.consume.as_ref()?.bytes_per_second / MB));
pub(crate) const DURATION: Measure = Measure::new("Measured time", "s", |run| Some(run.duration_seconds));

const PRODUCE_MEAN: Measure = Measure::new("Produce mean", "ms", |run| Some(produce(run)?.mean_us / 1e3));
pub(crate) const PRODUCE_P50: Measure = Measure::new("Produce p50", "ms", |run| Some(millis(produce(run)?.p50_us)));
pub(super) const PRODUCE_P99: Measure = Measure::new("Produce p99", "ms", |run| Some(millis(produce(run)?.p99_us)));
const PRODUCE_P999: Measure = Measure::new("Produce p99.9", "ms", |run| Some(millis(produce(run)?.p999_us)));
const PRODUCE_MAX: Measure = Measure::new("Produce max", "ms", |run| Some(millis(produce(run)?.max_us)));

const E2E_MEAN: Measure = Measure::new("End-to-end mean", "ms", |run| Some(e2e(run)?.mean_us / 1e3));
pub(crate) const E2E_P50: Measure = Measure::new("End-to-end p50", "ms", |run| Some(millis(e2e(run)?.p50_us)));
pub(super) const E2E_P99: Measure = Measure::new("End-to-end p99", "ms", |run| Some(millis(e2e(run)?.p99_us)));
const E2E_P999: Measure = Measure::new("End-to-end p99.9", "ms", |run| Some(millis(e2e(run)?.p999_us)));
const E2E_MAX: Measure = Measure::new("End-to-end max", "ms", |run| Some(millis(e2e(run)?.max_us)));

pub(crate) const BROKER_CPU: Measure =
    Measure::new("Broker CPU", "s/GB", |run| per_gb(run, run.brokers.as_ref()?.cpu_seconds));
const GENERATOR_CPU: Measure = Measure::new("Generator CPU", "s/GB", |run| per_gb(run, run.generator_cpu_seconds));
const COST: Measure = Measure::new("Replication cost", "$/GB", |run| run.brokers.as_ref()?.dollars_per_gb);
const BUCKET_REQUESTS: Measure = Measure::new("Bucket requests", "per GB", |run| {
    let requests = &run.brokers.as_ref()?.bucket_requests;
    per_gb(run, requests.values().copied().map(to_f64).reduce(|sum, count| sum + count)?)
});

/// The measures that get a bar chart. Lower is better for all of them except [`THROUGHPUT`].
pub(super) const OVERVIEW: &[Measure] =
    &[THROUGHPUT, PRODUCE_P99, E2E_P99, BROKER_CPU, COST, BUCKET_REQUESTS, GENERATOR_CPU];

pub(super) const SUMMARY: &[Measure] =
    &[DURATION, THROUGHPUT, RECORD_RATE, PRODUCE_P50, PRODUCE_P99, PRODUCE_P999, E2E_P50, E2E_P99, BROKER_CPU, COST];

/// The measures whose ratios compare two systems, with their names in JSON.
pub(crate) const RATIOS: [(&str, Measure); 6] = [
    ("mb_per_second", THROUGHPUT),
    ("produce_p50_ms", PRODUCE_P50),
    ("produce_p99_ms", PRODUCE_P99),
    ("end_to_end_p50_ms", E2E_P50),
    ("end_to_end_p99_ms", E2E_P99),
    ("cpu_seconds_per_gb", BROKER_CPU),
];

/// The rows of a workload's table of results.
pub(super) const DETAILS: &[Measure] = &[
    DURATION,
    THROUGHPUT,
    RECORD_RATE,
    CONSUME_THROUGHPUT,
    PRODUCE_MEAN,
    PRODUCE_P50,
    PRODUCE_P99,
    PRODUCE_P999,
    PRODUCE_MAX,
    E2E_MEAN,
    E2E_P50,
    E2E_P99,
    E2E_P999,
    E2E_MAX,
    BROKER_CPU,
    GENERATOR_CPU,
    COST,
    BUCKET_REQUESTS,
];

pub(super) fn millis(micros: u64) -> f64 {
    to_f64(micros) / 1e3
}

/// Returns the produced records, or the consumed records of a run without a producer.
fn primary(run: &RunResult) -> Option<&StreamSummary> {
    run.produce.as_ref().or(run.consume.as_ref())
}

fn produce(run: &RunResult) -> Option<&Latency> {
    run.produce.as_ref()?.latency.as_ref()
}

fn e2e(run: &RunResult) -> Option<&Latency> {
    run.consume.as_ref()?.latency.as_ref()
}

fn per_gb(run: &RunResult, amount: f64) -> Option<f64> {
    Some(amount / (to_f64(primary(run)?.bytes) / GB))
}
