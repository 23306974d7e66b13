//! Result types and their storage as JSON lines in `perf/results`.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::error::BenchError;
use crate::metrics::MetricTotals;
use crate::options::CommonOptions;
use crate::system::System;
use crate::usage::Usage;
use crate::{machine, report};

/// The median, 99th percentile and maximum of a set of latencies, in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Quantiles {
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
}

impl Quantiles {
    /// Computes the quantiles with the nearest-rank method.
    ///
    /// # Panics
    /// Panics if `latencies` is empty.
    pub(crate) fn from_latencies(latencies: &[Duration]) -> Self {
        assert!(!latencies.is_empty(), "cannot compute quantiles without latencies");
        let mut sorted = latencies.to_vec();
        sorted.sort_unstable();
        let at = |percent: usize| {
            let rank = (sorted.len() * percent).div_ceil(100).max(1);
            sorted[rank - 1].as_secs_f64() * 1000.0
        };
        Self { p50_ms: at(50), p99_ms: at(99), max_ms: at(100) }
    }

    fn to_json(self) -> Value {
        json!({ "p50": round(self.p50_ms), "p99": round(self.p99_ms), "max": round(self.max_ms) })
    }

    fn from_json(value: &Value) -> Option<Self> {
        let at = |name: &str| value[name].as_f64();
        Some(Self { p50_ms: at("p50")?, p99_ms: at("p99")?, max_ms: at("max")? })
    }
}

/// The result of one workload on one system in one round.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) system: System,
    pub(crate) round: u32,
    pub(crate) records: u32,
    pub(crate) record_bytes: u32,
    /// Latency from send to acknowledgement.
    pub(crate) acknowledged: Quantiles,
    /// Latency from send to arrival at the consumer. `None` if the workload has no consumer.
    pub(crate) consumed: Option<Quantiles>,
    /// Throughput as reported by `kafka-producer-perf-test`. `None` for end-to-end workloads.
    pub(crate) records_per_second: Option<f64>,
    /// Time from the end of the workload until both brokers had every record.
    pub(crate) catch_up: Duration,
    /// Node ID of the partition leader.
    pub(crate) leader: i32,
    /// Resource usage of each process from the start of the workload until both brokers had every record.
    pub(crate) usage: BTreeMap<String, Usage>,
    /// Increase of the broker metrics over the same period.
    pub(crate) metrics: MetricTotals,
    /// The p99 latency of the brokers' remote WAL PUTs over the same period, or 0 if there were none.
    pub(crate) put_p99_ms: f64,
}

impl Sample {
    /// Returns the total size of the produced records in MiB.
    pub(crate) fn mib(&self) -> f64 {
        f64::from(self.records) * f64::from(self.record_bytes) / f64::from(1 << 20)
    }

    /// Returns the CPU seconds used by the leader and by the follower.
    pub(crate) fn broker_cpu_seconds(&self) -> (f64, f64) {
        let leader = format!("broker {}", self.leader);
        let seconds = |is_leader: bool| {
            let chosen =
                self.usage.iter().filter(|(name, _)| name.starts_with("broker ") && (**name == leader) == is_leader);
            chosen.map(|(_, usage)| usage.cpu_seconds()).sum()
        };
        (seconds(true), seconds(false))
    }

    /// Returns the MiB produced per CPU second of both brokers together.
    pub(crate) fn mib_per_cpu_second(&self) -> f64 {
        let (leader, follower) = self.broker_cpu_seconds();
        self.mib() / (leader + follower)
    }

    /// Parses a saved result line, except for its broker metrics. Returns `None` if the line is not a `baseline`
    /// sample.
    pub(crate) fn from_json(line: &Value) -> Option<Self> {
        let number = |name: &str| u32::try_from(line[name].as_u64()?).ok();
        let usage = |(name, used): (&String, &Value)| {
            let field = |key: &str| used[key].as_f64();
            let (user_seconds, system_seconds) = (field("user_seconds")?, field("system_seconds")?);
            Some((name.clone(), Usage { user_seconds, system_seconds, resident_mib: field("resident_mib")? }))
        };
        Some(Self {
            system: System::ALL.into_iter().find(|system| line["system"] == system.name())?,
            round: number("round")?,
            records: number("records")?,
            record_bytes: number("record_bytes")?,
            acknowledged: Quantiles::from_json(&line["acknowledged_ms"])?,
            consumed: Quantiles::from_json(&line["end_to_end_ms"]),
            records_per_second: line["records_per_second"].as_f64(),
            catch_up: Duration::from_secs_f64(line["catch_up_ms"].as_f64()? / 1000.0),
            leader: i32::try_from(line["leader"].as_i64()?).ok()?,
            usage: line["processes"].as_object()?.iter().filter_map(usage).collect(),
            metrics: MetricTotals::new(),
            put_p99_ms: line["store_put_p99_ms"].as_f64().unwrap_or_default(),
        })
    }

    /// Returns the fields that are saved for this sample.
    pub(crate) fn to_json(&self) -> Map<String, Value> {
        let usage = |usage: &Usage| {
            json!({
                "user_seconds": round(usage.user_seconds),
                "system_seconds": round(usage.system_seconds),
                "resident_mib": round(usage.resident_mib),
            })
        };
        let processes: BTreeMap<&String, Value> = self.usage.iter().map(|(name, used)| (name, usage(used))).collect();
        let mut line = Map::new();
        let mut put = |name: &str, value: Value| line.insert(name.to_owned(), value);
        put("system", json!(self.system.name()));
        put("round", json!(self.round));
        put("records", json!(self.records));
        put("record_bytes", json!(self.record_bytes));
        put("acknowledged_ms", self.acknowledged.to_json());
        put("end_to_end_ms", self.consumed.map_or(Value::Null, Quantiles::to_json));
        put("records_per_second", self.records_per_second.map_or(Value::Null, |rate| json!(round(rate))));
        put("mib_per_broker_cpu_second", json!(round(self.mib_per_cpu_second())));
        put("catch_up_ms", json!(round(self.catch_up.as_secs_f64() * 1000.0)));
        put("leader", json!(self.leader));
        put("processes", json!(processes));
        put("metrics", json!(self.metrics));
        put("store_put_p99_ms", json!(round(self.put_p99_ms)));
        line
    }
}

/// Returns the fields that all result lines of a run share: the time, commit, command and machine.
pub(crate) fn run_metadata() -> Map<String, Value> {
    let fields = [
        ("run", json!(machine::timestamp())),
        ("commit", json!(machine::commit())),
        ("command", json!(machine::command())),
        ("machine", machine::describe()),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Saves the result of a scenario that produces a single line, and regenerates the report. Does nothing with
/// `--no-save`.
pub(crate) fn save(options: &CommonOptions, scenario: &str, result: Value) -> Result<(), BenchError> {
    let Some(dir) = options.results_dir() else { return Ok(()) };
    let Value::Object(result) = result else { unreachable!("a scenario result is a JSON object") };
    append_line(&dir, scenario, run_metadata(), result)?;
    report::write(&dir)
}

/// Appends a line that consists of the run's shared fields and the sample.
pub(crate) fn append(dir: &Path, scenario: &str, run: &Map<String, Value>, sample: &Sample) -> Result<(), BenchError> {
    append_line(dir, scenario, run.clone(), sample.to_json())
}

/// Appends a line to the file for this day and scenario.
fn append_line(
    dir: &Path,
    scenario: &str,
    mut line: Map<String, Value>,
    mut result: Map<String, Value>,
) -> Result<(), BenchError> {
    line.insert("scenario".to_owned(), json!(scenario));
    line.insert("load_now".to_owned(), json!(machine::load_average()));
    line.append(&mut result);
    let day = line["run"].as_str().and_then(|stamp| stamp.get(..10)).unwrap_or("undated");
    let path = dir.join(format!("{day}-{scenario}.jsonl"));
    let failed = |error: std::io::Error| BenchError::with_context(path.display(), error);
    fs::create_dir_all(dir).map_err(failed)?;
    let mut file = OpenOptions::new().create(true).append(true).open(&path).map_err(failed)?;
    writeln!(file, "{}", Value::Object(line)).map_err(failed)
}

/// Rounds to three decimal places, because further digits are noise.
fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_nearest_rank() {
        let latencies: Vec<Duration> = (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!(Quantiles::from_latencies(&latencies), Quantiles { p50_ms: 100.0, p99_ms: 198.0, max_ms: 200.0 });
        let one = Quantiles::from_latencies(&latencies[..1]);
        assert_eq!((one.p50_ms, one.p99_ms), (200.0, 200.0));
    }
}
