//! The result of a benchmark run, which `--json` writes and `sakia bench report` reads.
//!
//! Latencies are in microseconds. Byte counts are those of record keys and values before compression.

use std::collections::BTreeMap;
use std::fmt;

use sakia_admin::format::{self, quantity};
use serde::{Deserialize, Serialize};

use crate::repeats::distinct;
use crate::units::to_f64;

pub const FORMAT_VERSION: u32 = 1;

/// Everything that is known about one run.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RunResult {
    pub format_version: u32,
    /// The name of the run in a report.
    pub label: String,
    /// `produce`, `consume` or `e2e`.
    pub command: String,
    /// The start of the run in RFC 3339 format.
    pub started_at: String,
    pub tool_version: String,
    pub cluster: ClusterInfo,
    /// The machine that generated the load.
    pub machine: MachineInfo,
    /// Every setting of the workload, with the keys and values of a workload file. `--find-max` adds `p99`.
    pub settings: BTreeMap<String, String>,
    /// The measured time, without the warm-up.
    pub duration_seconds: f64,
    /// Absent if the run lasted as long as planned.
    pub early_end: Option<EarlyEnd>,
    /// The latency is from a record's intended send time to its acknowledgement.
    pub produce: Option<StreamSummary>,
    /// The latency is from a record's intended send time to its arrival. It is absent without a producer.
    pub consume: Option<StreamSummary>,
    /// One entry per second, including the warm-up.
    pub series: Vec<SeriesPoint>,
    /// The rates that `--find-max` tried, in order.
    pub rate_steps: Vec<RateStep>,
    pub pauses: Vec<Pause>,
    /// The number of responses with each error, by error name. Most of them were retried.
    pub errors: BTreeMap<String, u64>,
    pub verification: Option<Verification>,
    /// The CPU time of the load generator during the measurement.
    pub generator_cpu_seconds: f64,
    /// Present if the brokers' use of resources could be measured.
    pub brokers: Option<BrokerUsage>,
    /// Reasons to distrust the result, such as a saturated load generator.
    pub warnings: Vec<String>,
}

impl RunResult {
    /// Returns whether the user has chosen the rate of the producers, so that only the latency and the CPU time differ.
    pub(crate) fn has_fixed_rate(&self) -> bool {
        self.rate_steps.is_empty() && self.settings.get("rate").is_some_and(|rate| rate != "max")
    }

    /// Returns the reasons to distrust the result, including an early end.
    pub(crate) fn caveats(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().cloned().chain(self.early_end_caveat())
    }

    fn early_end_caveat(&self) -> Option<String> {
        let planned = self.settings.get("duration").map(|time| format!(" of {time}")).unwrap_or_default();
        match self.early_end {
            Some(EarlyEnd::Interrupted) => Some("The run was interrupted before its planned end.".to_owned()),
            Some(EarlyEnd::ByteLimit) if self.rate_steps.is_empty() => Some(format!(
                "--max-bytes ended the run within its duration{planned}. Caches and buffers count for more in a short run."
            )),
            _ => None,
        }
    }
}

/// The reason why a run ended before its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EarlyEnd {
    /// Ctrl-C or the caller ended the run.
    Interrupted,
    /// The consumers reached the end of the backlog.
    CaughtUp,
    /// The producers reached `--max-bytes`.
    ByteLimit,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// `Sakia`, or `unknown` for any other cluster.
    pub product: String,
    pub version: Option<String>,
    pub cluster_id: Option<String>,
    pub brokers: usize,
    /// The machine of each broker for which it is known.
    #[serde(default)]
    pub machines: Vec<MachineInfo>,
}

impl ClusterInfo {
    /// Describes the machines of the brokers, and names identical ones once.
    pub(crate) fn hardware(&self) -> String {
        let count = |machine: &MachineInfo| self.machines.iter().filter(|other| *other == machine).count();
        let mut parts: Vec<(usize, String)> =
            distinct(&self.machines).into_iter().map(|machine| (count(machine), machine.to_string())).collect();
        let unknown = self.brokers.saturating_sub(self.machines.len());
        parts.extend((unknown > 0).then(|| (unknown, "unknown hardware".to_owned())));
        Vec::from_iter(parts.iter().map(|(count, text)| format!("{} on {text}", quantity(count, "broker")))).join("; ")
    }
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct MachineInfo {
    pub cpu_model: String,
    pub cpus: usize,
    pub memory_bytes: u64,
    pub kernel: String,
}

impl fmt::Display for MachineInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory_gib = format::number(to_f64(self.memory_bytes) / f64::from(1 << 30));
        write!(f, "{} ({}), {memory_gib} GiB", quantity(self.cpus, "CPU"), self.cpu_model)
    }
}

/// The records that were acknowledged, or consumed, during the measurement.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct StreamSummary {
    pub records: u64,
    pub bytes: u64,
    pub records_per_second: f64,
    pub bytes_per_second: f64,
    pub latency: Option<Latency>,
}

/// A latency distribution, with one sample per record. It includes the records that were due during the measurement
/// but not complete at its end.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Latency {
    pub mean_us: f64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
    /// The non-empty buckets in ascending order, as the bucket's highest latency and its number of samples.
    pub histogram: Vec<(u64, u64)>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct SeriesPoint {
    /// The end of the interval, in seconds since the load started.
    pub seconds: f64,
    pub is_warmup: bool,
    pub produce: Option<IntervalSummary>,
    pub consume: Option<IntervalSummary>,
    /// The CPU use of the load generator, in cores.
    pub generator_cores: f64,
    /// The CPU use of all brokers, in cores.
    pub broker_cores: Option<f64>,
}

/// The throughput and latency of one interval. The latencies are absent if it has no samples.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct IntervalSummary {
    pub records_per_second: f64,
    pub bytes_per_second: f64,
    pub p50_us: Option<u64>,
    pub p99_us: Option<u64>,
    pub p999_us: Option<u64>,
    pub max_us: Option<u64>,
}

/// One step of the search for the highest steady rate.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RateStep {
    pub target_bytes_per_second: u64,
    pub bytes_per_second: f64,
    pub p99_us: u64,
    /// Whether the cluster kept up with the rate within the latency limit.
    pub is_steady: bool,
}

/// A time during which partitions accepted no records, because their leader changed or was unreachable.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Pause {
    /// The beginning, in seconds since the load started.
    pub start_seconds: f64,
    pub duration_seconds: f64,
    pub partitions: usize,
    /// The first error.
    pub cause: String,
}

/// The outcome of `--verify`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Verification {
    pub acknowledged: u64,
    pub consumed: u64,
    pub lost: u64,
    pub duplicated: u64,
    pub reordered: u64,
    /// Records whose content or checksum is wrong.
    pub corrupt: u64,
    /// Acknowledged records that the consumers had not reached at the time limit.
    #[serde(default)]
    pub unchecked: u64,
    /// Descriptions of the first few violations.
    pub examples: Vec<String>,
}

/// What all brokers together used during the measurement.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct BrokerUsage {
    pub cpu_seconds: f64,
    /// The number of object store requests, by verb.
    pub bucket_requests: BTreeMap<String, u64>,
    /// The cost of replication through the bucket and across zones per 10^9 produced bytes, at the brokers' configured
    /// prices.
    pub dollars_per_gb: Option<f64>,
}
