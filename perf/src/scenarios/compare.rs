//! The `compare` scenario: runs the same workloads against Sakia and Apache Kafka.
//!
//! Kafka's throughput keeps rising while its JIT compiler works, so each Kafka cluster first gets a minute of load, and
//! then an unmeasured turn of each workload. After that the systems take turns, so that noise on the machine affects
//! them alike, and the median turn of each system is its result.

use std::time::Duration;

use clap::Args;
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::{Compression, Workload};

use crate::cluster::{
    ClientSecurity, Cluster, ClusterSpec, NO_REBALANCE_DELAY, Product, REMOTE_WAL, SHORT_WAL_RETENTION, Topic,
};
use crate::cpu::{CpuSets, pin_this_process};
use crate::options::Options;
use crate::results::{mb_per_cpu_second, mb_per_second, median_by, p99_ms, print_run};
use crate::runner::{PRODUCTION_GROUPS, fill, measure_with_groups, take_turns, use_json_events, warm_up_jit, workload};

/// The clusters on which a workload runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// One broker with a CPU of its own.
    Single,
    SingleWithTls,
    /// Two brokers that share the CPUs with everything else.
    Replicated,
    /// Three such brokers with TLS, and a bucket with HTTPS.
    Production,
}

/// One row of the comparison.
struct Case {
    /// The name for `--only`.
    name: &'static str,
    /// The name of the file in `perf/workloads`.
    workload: &'static str,
    title: &'static str,
    setup: Setup,
    /// The number of times that the workload's consumers are run.
    groups: usize,
}

impl Case {
    /// Returns a case that has the name of its workload.
    const fn new(name: &'static str, title: &'static str, setup: Setup) -> Self {
        Self { name, workload: name, title, setup, groups: 1 }
    }
}

const CASES: [Case; 14] = [
    Case { groups: PRODUCTION_GROUPS, ..Case::new("production", "Production workload", Setup::Production) },
    Case::new("large-batches", "1 MB batches", Setup::Single),
    Case::new("default-batches", "16 KB batches", Setup::Single),
    Case::new("json-lz4", "JSON events, LZ4", Setup::Single),
    Case::new("json-zstd", "JSON events, zstd", Setup::Single),
    Case::new("many-partitions", "1 KB batches, 1000 partitions", Setup::Single),
    Case::new("tiny-requests", "100-byte requests", Setup::Single),
    Case::new("catch-up", "Catch-up reads", Setup::Single),
    Case::new("latency", "Latency at 20 MB per second", Setup::Single),
    Case { groups: 5, ..Case::new("fan-out", "Five groups at 50 MB per second", Setup::Single) },
    Case { name: "tls", ..Case::new("default-batches", "TLS, 16 KB batches", Setup::SingleWithTls) },
    Case { name: "tls-catch-up", ..Case::new("catch-up", "TLS, catch-up reads", Setup::SingleWithTls) },
    Case::new("replicated-large", "Replicated, 1 MB batches", Setup::Replicated),
    Case::new("replicated-default", "Replicated, 16 KB batches", Setup::Replicated),
];

/// A topic with this many partitions takes so long to create that all turns of a system share it.
const SHARED_TOPIC_PARTITIONS: u32 = 1000;
/// The minute of load does not include Kafka's code for compressed batches, so they get more unmeasured turns.
const COMPRESSED_WARM_UP_TURNS: u8 = 6;
/// A result gets a warning if its highest turn exceeds its lowest by more than this factor.
const SPREAD_MAX: f64 = 1.5;

/// The arguments of `compare`.
#[derive(Args)]
pub(crate) struct CompareArgs {
    /// Run only these workloads
    #[arg(long, value_delimiter = ',', value_name = "WORKLOAD,...", value_parser = CASES.map(|case| case.name))]
    pub(crate) only: Vec<String>,
    /// Number of measured turns per workload and system
    #[arg(long, default_value_t = 3, conflicts_with = "quick", value_parser = clap::value_parser!(u8).range(1..))]
    turns: u8,
    /// Measured seconds per turn; a turn ends early once it has filled a fifth of the free disk space
    #[arg(long, default_value_t = 2, conflicts_with = "quick", value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// The figure by which turns are ranked, and its unit.
type Figure = (fn(&RunResult) -> f64, &'static str);

const THROUGHPUT: Figure = (mb_per_second, "MB/s");
const LATENCY: Figure = (p99_ms, "ms at p99");

/// A product in one configuration.
struct System {
    name: &'static str,
    /// The index in [`Comparison::clusters`].
    cluster: usize,
    topic_configs: &'static [(&'static str, &'static str)],
}

const KAFKA: System = System { name: "Apache Kafka", cluster: 0, topic_configs: &[] };
const SAKIA: System = System { name: "Sakia", cluster: 1, topic_configs: &[] };
const SAKIA_REMOTE_WAL: System = System { name: "Sakia, remote WAL", cluster: 1, topic_configs: REMOTE_WAL };

pub(crate) fn run(args: &CompareArgs, options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let cpus = CpuSets::detect()?;
    let is_selected = |case: &&Case| args.only.is_empty() || args.only.iter().any(|name| name == case.name);
    let selected: Vec<_> = CASES.iter().filter(is_selected).collect();
    let mut runs = Vec::new();
    for cases in selected.chunk_by(|one, next| one.setup == next.setup) {
        let mut comparison = Comparison::start(options, cases[0].setup, &cpus)?;
        for case in cases {
            let mut load = workload(case.workload, options)?;
            if let Some(producer) = &load.producer {
                load.duration = Duration::from_secs(options.full_or_quick(args.seconds, 1));
                if producer.compression != Compression::None {
                    use_json_events(&mut load, &comparison.clusters[0])?;
                }
            }
            runs.extend(comparison.run(case, &load, options.full_or_quick(args.turns, 1), options)?);
        }
    }
    Ok(runs)
}

/// A Kafka cluster and a Sakia cluster of the same size. One is idle while the other is measured.
struct Comparison {
    clusters: [Cluster; 2],
    systems: &'static [System],
}

impl Comparison {
    /// Starts both clusters, pins the load generator accordingly, and warms Kafka up.
    fn start(options: &Options, setup: Setup, cpus: &CpuSets) -> Result<Self, BenchError> {
        let (kafka, sakia) = match setup {
            Setup::Production => {
                println!("starting three brokers of each product");
                (ClusterSpec::production(Product::Kafka, &[]), ClusterSpec::production(Product::Sakia, &[]))
            }
            Setup::Replicated => {
                println!("starting two brokers of each product");
                (ClusterSpec::without_bucket(Product::Kafka, 2, &[]), ClusterSpec::sakia(&[SHORT_WAL_RETENTION]))
            }
            Setup::Single | Setup::SingleWithTls => {
                println!("starting one broker of each product on CPU {}", cpus.broker);
                let security = if setup == Setup::Single { ClientSecurity::Plaintext } else { ClientSecurity::Tls };
                let configs = &["offsets.topic.replication.factor=1", NO_REBALANCE_DELAY];
                let spec = |product| ClusterSpec::pinned(product, security, configs, cpus);
                (spec(Product::Kafka), spec(Product::Sakia))
            }
        };
        pin_this_process(if sakia.pinning.is_some() { &cpus.others } else { &cpus.all })?;
        let systems = if sakia.brokers > 1 { &[KAFKA, SAKIA, SAKIA_REMOTE_WAL][..] } else { &[KAFKA, SAKIA][..] };
        // Sakia starts first, so that a problem with it shows at once.
        let sakia = Cluster::start(&sakia, options)?;
        let mut kafka = Cluster::start(&kafka, options)?;
        warm_up_jit(&mut kafka, Duration::from_secs(60), options)?;
        Ok(Self { clusters: [kafka, sakia], systems })
    }

    /// Runs all turns of a workload, and returns the median turn of each system.
    fn run(
        &mut self,
        case: &Case,
        load: &Workload,
        turns: u8,
        options: &Options,
    ) -> Result<Vec<RunResult>, BenchError> {
        let systems = self.systems;
        // Without a shared topic, each turn has its own, which limits the disk space in use.
        let mut shared_topics = Vec::new();
        for system in systems {
            let cluster = &mut self.clusters[system.cluster];
            if load.producer.is_none() {
                shared_topics.push(fill(cluster, &workload("catch-up-fill", options)?)?);
            } else if load.topics.partitions >= SHARED_TOPIC_PARTITIONS {
                shared_topics.push(cluster.create_topic_for(load, system.topic_configs)?);
            }
        }
        let is_compressed = load.producer.as_ref().is_some_and(|producer| producer.compression != Compression::None);
        let warm_up_turns = if is_compressed { options.full_or_quick(COMPRESSED_WARM_UP_TURNS, 1) } else { 1 };
        for _ in 0..warm_up_turns {
            self.run_turn(case, load, &KAFKA, shared_topics.first())?;
        }
        let turn = |index: usize| self.run_turn(case, load, &systems[index], shared_topics.get(index));
        let turns = take_turns(turns, systems.len(), turn)?;
        for (system, topic) in systems.iter().zip(&shared_topics) {
            self.clusters[system.cluster].delete_topic(topic)?;
        }
        let has_fixed_rate = load.producer.as_ref().is_some_and(|producer| producer.rate.is_some());
        let figure = if has_fixed_rate { LATENCY } else { THROUGHPUT };
        let medians: Vec<RunResult> = turns.into_iter().map(|turns| median_turn(figure, turns)).collect();
        print_medians(figure, &medians);
        Ok(medians)
    }

    fn run_turn(
        &mut self,
        case: &Case,
        load: &Workload,
        system: &System,
        shared_topic: Option<&Topic>,
    ) -> Result<RunResult, BenchError> {
        let cluster = &self.clusters[system.cluster];
        let topic = match shared_topic {
            Some(topic) => topic,
            None => &cluster.create_topic_for(load, system.topic_configs)?,
        };
        if load.producer.is_none() {
            cluster.evict_from_page_cache(topic)?;
        }
        Cluster::settle_all(&self.clusters)?;
        let cluster = &mut self.clusters[system.cluster];
        let run = measure_with_groups(cluster, &format!("{} / {}", case.title, system.name), load, topic, case.groups)?;
        if shared_topic.is_none() {
            cluster.delete_topic(topic)?;
        }
        Ok(run)
    }
}

fn median_turn((figure, unit): Figure, turns: Vec<RunResult>) -> RunResult {
    let lowest = turns.iter().map(figure).fold(f64::INFINITY, f64::min);
    let highest = turns.iter().map(figure).fold(0.0, f64::max);
    let mut median = median_by(turns, figure);
    if highest > lowest * SPREAD_MAX {
        median.warnings.push(format!("The turns ranged from {lowest:.1} to {highest:.1} {unit}."));
    }
    median
}

/// Prints the result of each system, and its ratios to the first, which is Kafka.
fn print_medians((figure, unit): Figure, medians: &[RunResult]) {
    let kafka = &medians[0];
    print_run(kafka);
    for run in &medians[1..] {
        print_run(run);
        let ratio = figure(run) / figure(kafka);
        let cpu_ratio = mb_per_cpu_second(run) / mb_per_cpu_second(kafka);
        println!("    {ratio:.2} times Kafka's {unit}, {cpu_ratio:.2} times its MB per CPU second");
    }
}

#[cfg(test)]
mod tests {
    use sakia_bench::result::{Latency, StreamSummary};

    use super::*;

    fn turn(mb_per_second: f64, p99_us: u64) -> RunResult {
        let latency = Some(Latency { p99_us, ..Latency::default() });
        let produce = StreamSummary { bytes_per_second: mb_per_second * 1e6, latency, ..StreamSummary::default() };
        RunResult { produce: Some(produce), ..RunResult::default() }
    }

    #[test]
    fn median_turn_is_chosen_by_the_figure_of_the_workload_and_reports_a_wide_spread() {
        let turns = vec![turn(110.0, 9_000), turn(100.0, 2_000), turn(120.0, 1_000)];
        assert_eq!(median_turn(THROUGHPUT, turns.clone()), turns[0]);
        let median = median_turn(LATENCY, turns);
        assert_eq!(p99_ms(&median), 2.0);
        assert_eq!(median.warnings, ["The turns ranged from 1.0 to 9.0 ms at p99."]);
    }
}
