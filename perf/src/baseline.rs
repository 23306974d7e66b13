//! The `baseline` scenario: runs the workloads of the KIP-1176 performance test, and their `acks=all` variants, against
//! each system under test.
//!
//! All clusters stay up for the whole run and are idle while another one is measured. The systems are interleaved (A B
//! C A B C), so that background noise on the machine affects all of them alike. A shorter first round warms up class
//! loading, the JIT compiler and connections, and its results are discarded.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::{Map, Value, json};

use crate::cluster::{self, Cluster};
use crate::error::BenchError;
use crate::options::{CommonOptions, EmptyDirGuard};
use crate::results::{self, Sample};
use crate::system::System;
use crate::usage::UsageMeter;
use crate::workload::{RunContext, WORKLOADS, Workload, WorkloadSize, measure};
use crate::{machine, measurement, report, table};

/// Number of paced records in the warm-up round, in addition to the warm-up records that every end-to-end workload
/// sends.
const WARM_UP_PACED_RECORDS: u32 = 10;

/// Command-line arguments of `baseline`.
#[derive(Args)]
pub(crate) struct BaselineArguments {
    /// Number of measured rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Run one round with a third of the records, which takes less than 3 minutes
    #[arg(long)]
    quick: bool,
    /// Number of 2000-byte records per produce workload
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1000..=10_000_000))]
    records: u32,
    /// Number of 1600-byte records, sent one at a time, per end-to-end workload
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    paced_records: u32,
    /// Interval between paced records, in milliseconds
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    paced_interval: u64,
    /// Systems to compare
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = System::ALL)]
    systems: Vec<System>,
    #[command(flatten)]
    options: CommonOptions,
}

/// Runs all rounds and prints one table per workload.
pub(crate) fn run(arguments: &BaselineArguments) -> Result<(), BenchError> {
    let plan = Plan::from_arguments(arguments);
    let mut run = results::run_metadata();
    run.insert("load_before".to_owned(), json!(machine::load_average()));
    println!("{}", Value::Object(run.clone()));
    let clusters = Clusters::start(&plan)?;
    let samples = run_rounds(&plan, &run, &clusters).map_err(|error| clusters.attach_logs(error))?;
    for workload in WORKLOADS {
        let workload_samples = samples.iter().filter(|(sampled, _)| *sampled == workload);
        let workload_samples: Vec<Sample> = workload_samples.map(|(_, sample)| sample.clone()).collect();
        print!("{}", table::render(&workload.title(plan.size), &workload_samples));
        if let Some(measurement) = table::object_ack_overhead(workload, &workload_samples) {
            measurement::print(&[measurement]);
        }
    }
    let (before, now) = (&run["load_before"], machine::load_average());
    println!("\nmedians of {} round(s); load average was {before} before the run and is {now} now", plan.rounds);
    plan.results.as_deref().map_or(Ok(()), report::write)
}

fn run_rounds(
    plan: &Plan,
    run: &Map<String, Value>,
    clusters: &Clusters,
) -> Result<Vec<(Workload, Sample)>, BenchError> {
    let meter = UsageMeter::new()?;
    println!("warming up");
    let mut samples = Vec::new();
    for round in 0..=plan.rounds {
        let size = if round == 0 { plan.warm_up() } else { plan.size };
        for workload in WORKLOADS {
            for system in &plan.systems {
                let target = RunContext { cluster: clusters.get(*system), system: *system, round, libs: &plan.libs };
                let sample = measure(target, workload, size, meter).map_err(|error| {
                    BenchError::with_context(format!("round {round} {} {}", workload.name(), system.name()), error)
                })?;
                if round == 0 {
                    continue;
                }
                println!("round {round} {} {}: {}", workload.name(), system.name(), summarize(&sample));
                save_sample(plan, run, target.cluster, workload, &sample)?;
                samples.push((workload, sample));
            }
        }
    }
    Ok(samples)
}

struct Plan {
    rounds: u32,
    size: WorkloadSize,
    systems: Vec<System>,
    sakia: PathBuf,
    libs: PathBuf,
    data: PathBuf,
    port_base: u16,
    results: Option<PathBuf>,
}

impl Plan {
    fn from_arguments(arguments: &BaselineArguments) -> Self {
        let options = &arguments.options;
        let divisor = if arguments.quick { 3 } else { 1 };
        Self {
            rounds: if arguments.quick { 1 } else { arguments.rounds },
            size: WorkloadSize {
                records: arguments.records / divisor,
                paced_records: arguments.paced_records / divisor,
                paced_interval: Duration::from_millis(arguments.paced_interval),
            },
            systems: arguments.systems.clone(),
            sakia: options.sakia(),
            libs: options.libs(),
            data: options.data(),
            port_base: options.port_base,
            results: options.results_dir(),
        }
    }

    fn warm_up(&self) -> WorkloadSize {
        WorkloadSize { records: self.size.records / 2, paced_records: WARM_UP_PACED_RECORDS, ..self.size }
    }

    fn includes(&self, system: System) -> bool {
        self.systems.contains(&system)
    }
}

/// The running clusters. All Sakia replication modes share one cluster.
struct Clusters {
    sakia: Option<Cluster>,
    kafka: Option<Cluster>,
    /// Declared after the clusters, so that it removes their parent directory after they have stopped.
    _data: EmptyDirGuard,
}

impl Clusters {
    fn start(plan: &Plan) -> Result<Self, BenchError> {
        cluster::ensure_kafka_jars(&plan.libs)?;
        fs::create_dir_all(&plan.data).map_err(|error| BenchError::with_context(plan.data.display(), error))?;
        let data = EmptyDirGuard(plan.data.clone());
        let dir = |name: &str| -> PathBuf { Path::new(&plan.data).join(name) };
        let mut sakia = None;
        if plan.systems.iter().any(|system| *system != System::Kafka) {
            println!("starting Sakia");
            sakia = Some(Cluster::sakia(&plan.sakia, &dir("sakia"), plan.port_base, &[])?);
        }
        let mut kafka = None;
        if plan.includes(System::Kafka) {
            println!("starting Apache Kafka");
            kafka = Some(Cluster::kafka(&plan.libs, &dir("kafka"), plan.port_base + 1000)?);
        }
        Ok(Self { sakia, kafka, _data: data })
    }

    /// Saves the logs of all processes and appends their location to the error message.
    fn attach_logs(&self, error: BenchError) -> BenchError {
        let log_dir = machine::target_dir().join(format!("perf-failed-{}", std::process::id()));
        let mut text = format!("{error}; logs:");
        for (name, cluster) in [("sakia", &self.sakia), ("kafka", &self.kafka)] {
            let Some(cluster) = cluster else { continue };
            let dir = log_dir.join(name);
            match cluster.save_logs(&dir) {
                Ok(()) => text += &format!(" {}", dir.display()),
                Err(error) => text += &format!(" {} ({error})", dir.display()),
            }
        }
        BenchError::new(text)
    }

    fn get(&self, system: System) -> &Cluster {
        let cluster = if system == System::Kafka { &self.kafka } else { &self.sakia };
        cluster.as_ref().expect("a cluster was started for every selected system")
    }
}

fn save_sample(
    plan: &Plan,
    run: &Map<String, Value>,
    cluster: &Cluster,
    workload: Workload,
    sample: &Sample,
) -> Result<(), BenchError> {
    let Some(dir) = &plan.results else { return Ok(()) };
    let mut common = run.clone();
    common.insert("cluster".to_owned(), cluster.description.clone());
    results::append(dir, workload.name(), &common, sample)
}

fn summarize(sample: &Sample) -> String {
    let (leader, follower) = sample.broker_cpu_seconds();
    let acknowledged = sample.acknowledged;
    let mut text = format!("ack p50 {:.2} ms, p99 {:.2} ms", acknowledged.p50_ms, acknowledged.p99_ms);
    if let Some(consumed) = sample.consumed {
        text += &format!("; end-to-end p50 {:.2} ms, p99 {:.2} ms", consumed.p50_ms, consumed.p99_ms);
    }
    if let Some(rate) = sample.records_per_second {
        text += &format!("; {rate:.0} records/s");
    }
    text + &format!("; CPU {leader:.2} + {follower:.2} s")
}
