//! The `compare` scenario: runs the same workloads against Sakia and Apache Kafka.
//!
//! The turns are those of `sakia bench compare`. Before them, each Kafka cluster gets a minute of load for its JIT
//! compiler. The median turn of each system is saved.

use std::time::Duration;

use clap::Args;
use sakia_bench::compare::{Schedule, compare};
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::{Compression, Workload};

use crate::cluster::{Cluster, ClusterSpec, NO_REBALANCE_DELAY, Product, REMOTE_WAL, SHORT_WAL_RETENTION, Topic};
use crate::cpu::{CpuSets, pin_this_process};
use crate::options::Options;
use crate::runner::{PRODUCTION_GROUPS, fill, measure_with_groups, use_json_events, warm_up_jit, workload};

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
const WARM_UP_MAX: Duration = Duration::from_mins(2);

/// The arguments of `compare`.
#[derive(Args)]
pub(crate) struct CompareArgs {
    /// Run only these workloads
    #[arg(long, value_delimiter = ',', value_name = "WORKLOAD,...", value_parser = CASES.map(|case| case.name))]
    pub(crate) only: Vec<String>,
    /// Number of measured turns per workload and system
    #[arg(long, default_value_t = 5, conflicts_with = "quick", value_parser = clap::value_parser!(u8).range(1..))]
    turns: u8,
    /// Measured seconds per turn; a turn ends early once it has filled a fifth of the free disk space
    #[arg(long, default_value_t = 2, conflicts_with = "quick", value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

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
                let configs = &["offsets.topic.replication.factor=1", NO_REBALANCE_DELAY];
                let spec = |product| ClusterSpec::pinned(product, setup == Setup::SingleWithTls, configs, cpus);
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
        let names: Vec<&str> = systems.iter().map(|system| system.name).collect();
        let schedule =
            Schedule { turns: turns.into(), warm_up_max: options.full_or_quick(WARM_UP_MAX, Duration::ZERO) };
        let comparison = compare(&names, schedule, |turn| {
            self.run_turn(case, load, &systems[turn.system], shared_topics.get(turn.system))
        })?;
        for (system, topic) in systems.iter().zip(&shared_topics) {
            self.clusters[system.cluster].delete_topic(topic)?;
        }
        println!("\n{}\n{}", case.title, comparison.to_text());
        Ok(comparison.median_runs())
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
