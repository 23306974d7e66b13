//! The `compare` scenario: runs the same workloads against Sakia and Apache Kafka.
//!
//! Kafka's throughput keeps rising while its JIT compiler works, so each Kafka cluster first gets a minute of load, and
//! then an unmeasured turn of each workload. After that the systems take turns, so that noise on the machine affects
//! them alike, and the median turn of each system is its result.

use std::time::Duration;

use clap::{Args, ValueEnum};
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::{Acks, ProducerSpec, RecordSize, StartOffset, Workload};

use crate::cluster::{Cluster, ClusterSpec, Product, REMOTE_WAL, Topic};
use crate::cpu::{CpuSets, pin_this_process};
use crate::measure::{MB, catch_up_workload, consumers, measure, producer, workload};
use crate::options::Options;
use crate::results::{mb_per_cpu_second, mb_per_second, median_by, p99_ms, print_run};

const JIT_WARM_UP: Duration = Duration::from_secs(60);
/// The unmeasured start of each turn.
const TURN_WARM_UP: Duration = Duration::from_millis(500);
/// A result gets a warning if its highest turn exceeds its lowest by more than this factor.
const SPREAD_MAX: f64 = 1.5;

/// The arguments of `compare`.
#[derive(Args)]
pub(crate) struct CompareArgs {
    /// Run only these workloads
    #[arg(long, value_enum, value_delimiter = ',', value_name = "WORKLOAD,...")]
    pub(crate) only: Vec<Case>,
    /// Number of measured turns per workload and system
    #[arg(long, default_value_t = 3, conflicts_with = "quick", value_parser = clap::value_parser!(u8).range(1..))]
    turns: u8,
    /// Measured seconds per turn; a turn ends early once it has filled a fifth of the free disk space
    #[arg(long, default_value_t = 2, conflicts_with = "quick", value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// A workload of the comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Case {
    LargeBatches,
    DefaultBatches,
    ManyPartitions,
    TinyRequests,
    CatchUp,
    Latency,
    ReplicatedLarge,
    ReplicatedDefault,
}

impl Case {
    fn title(self) -> &'static str {
        match self {
            Self::LargeBatches => "1 MB batches",
            Self::DefaultBatches => "16 KB batches",
            Self::ManyPartitions => "1 KB batches, 1000 partitions",
            Self::TinyRequests => "100-byte requests",
            Self::CatchUp => "Catch-up reads",
            Self::Latency => "Latency at 20 MB per second",
            Self::ReplicatedLarge => "Replicated, 1 MB batches",
            Self::ReplicatedDefault => "Replicated, 16 KB batches",
        }
    }

    fn is_replicated(self) -> bool {
        matches!(self, Self::ReplicatedLarge | Self::ReplicatedDefault)
    }

    fn partitions(self) -> u16 {
        if self == Self::ManyPartitions { 1000 } else { 16 }
    }

    /// Returns whether all turns of a system share one topic, because it takes long to create or to fill. Otherwise
    /// each turn has its own topic, which limits the disk space in use.
    fn is_topic_shared(self) -> bool {
        matches!(self, Self::ManyPartitions | Self::CatchUp)
    }

    fn workload(self, topic: &Topic, duration: Duration) -> Workload {
        let replicated = |spec| ProducerSpec { acks: Acks::All, idempotence: true, connections: 2, ..spec };
        let producer = match self {
            Self::LargeBatches => producer(1_000_000),
            Self::DefaultBatches => producer(16 << 10),
            Self::ManyPartitions => ProducerSpec { batches_per_request: Some(100), ..producer(1_100) },
            Self::TinyRequests => {
                ProducerSpec { connections: 32, in_flight: 1, record_size: RecordSize::Fixed(100), ..producer(200) }
            }
            Self::CatchUp => return catch_up_workload(topic, 4),
            Self::Latency => ProducerSpec {
                rate: Some(20 * MB),
                connections: 1,
                linger: Duration::from_millis(1),
                batches_per_request: None,
                ..producer(16 << 10)
            },
            Self::ReplicatedLarge => replicated(producer(1_000_000)),
            Self::ReplicatedDefault => replicated(ProducerSpec { batches_per_request: Some(8), ..producer(16 << 10) }),
        };
        let consumer = (self == Self::Latency).then(|| consumers(1, StartOffset::Latest));
        Workload { warmup: TURN_WARM_UP, producer: Some(producer), consumer, ..workload(topic, duration) }
    }

    /// Returns the figure by which turns are ranked, and its unit.
    fn figure(self) -> (fn(&RunResult) -> f64, &'static str) {
        if self == Self::Latency { (p99_ms, "ms at p99") } else { (mb_per_second, "MB/s") }
    }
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
    let mut runs = Vec::new();
    for is_replicated in [false, true] {
        let is_selected = |case: &&Case| args.only.is_empty() || args.only.contains(case);
        let cases = Case::value_variants().iter().filter(is_selected);
        let cases: Vec<Case> = cases.copied().filter(|case| case.is_replicated() == is_replicated).collect();
        if cases.is_empty() {
            continue;
        }
        let pinning = (!is_replicated).then(|| cpus.clone());
        pin_this_process(if is_replicated { &cpus.all } else { &cpus.others })?;
        let mut comparison = Comparison::start(args, options, pinning)?;
        for case in cases {
            runs.extend(comparison.run_case(case)?);
        }
    }
    Ok(runs)
}

/// A Kafka cluster and a Sakia cluster of the same size. One is idle while the other is measured.
struct Comparison {
    clusters: [Cluster; 2],
    turns: u8,
    turn_duration: Duration,
    /// The length of the load that fills a topic for catch-up reads.
    fill_duration: Duration,
}

impl Comparison {
    /// Starts one pinned broker of each product, or two brokers without `pinning`, and warms Kafka up.
    fn start(args: &CompareArgs, options: &Options, pinning: Option<CpuSets>) -> Result<Self, BenchError> {
        let is_replicated = pinning.is_none();
        match &pinning {
            Some(cpus) => println!("starting one broker of each product on CPU {}", cpus.broker),
            None => println!("starting two brokers of each product"),
        }
        let brokers = if is_replicated { 2 } else { 1 };
        let kafka = ClusterSpec { pinning, ..ClusterSpec::without_bucket(Product::Kafka, brokers, &[]) };
        let sakia = if is_replicated {
            // The bucket keeps its objects in memory.
            ClusterSpec::sakia(&["remote.wal.retention.ms=10000"])
        } else {
            ClusterSpec { product: Product::Sakia, ..kafka.clone() }
        };
        // Sakia starts first, so that a problem with it shows at once.
        let sakia = Cluster::start(&sakia, options)?;
        let mut kafka = Cluster::start(&kafka, options)?;
        let acks = if is_replicated { Acks::All } else { Acks::Leader };
        warm_up_jit(&mut kafka, acks, options.full_or_quick(JIT_WARM_UP, Duration::from_secs(2)))?;
        Ok(Self {
            clusters: [kafka, sakia],
            turns: options.full_or_quick(args.turns, 1),
            turn_duration: Duration::from_secs(options.full_or_quick(args.seconds, 1)),
            fill_duration: Duration::from_secs(options.full_or_quick(8, 1)),
        })
    }

    /// Runs all turns of a workload, and returns the median turn of each system.
    fn run_case(&mut self, case: Case) -> Result<Vec<RunResult>, BenchError> {
        let systems: &[System] = if case.is_replicated() { &[KAFKA, SAKIA, SAKIA_REMOTE_WAL] } else { &[KAFKA, SAKIA] };
        let mut shared_topics = Vec::new();
        for system in systems {
            shared_topics.push(case.is_topic_shared().then(|| self.create_topic(case, system)).transpose()?);
        }
        self.run_turn(case, &KAFKA, shared_topics[0].as_ref())?;
        let mut turns = vec![Vec::new(); systems.len()];
        for _ in 0..self.turns {
            for (index, system) in systems.iter().enumerate() {
                turns[index].push(self.run_turn(case, system, shared_topics[index].as_ref())?);
            }
        }
        for (system, topic) in systems.iter().zip(&shared_topics) {
            topic.iter().try_for_each(|topic| self.clusters[system.cluster].delete_topic(topic))?;
        }
        let medians: Vec<RunResult> = turns.into_iter().map(|turns| median_turn(case, turns)).collect();
        print_case(case, &medians);
        Ok(medians)
    }

    fn create_topic(&mut self, case: Case, system: &System) -> Result<Topic, BenchError> {
        let cluster = &mut self.clusters[system.cluster];
        let topic = cluster.create_topic(case.partitions(), system.topic_configs)?;
        if case == Case::CatchUp {
            // The rate is low enough for both products, so that they get the same amount of records.
            let linger = Duration::from_millis(100);
            let producer = Some(ProducerSpec { rate: Some(250 * MB), linger, connections: 1, ..producer(1_000_000) });
            measure(cluster, "fill", Workload { producer, ..workload(&topic, self.fill_duration) })?;
        }
        Ok(topic)
    }

    fn run_turn(&mut self, case: Case, system: &System, shared_topic: Option<&Topic>) -> Result<RunResult, BenchError> {
        let topic = match shared_topic {
            Some(topic) => topic,
            None => &self.create_topic(case, system)?,
        };
        let cluster = &self.clusters[system.cluster];
        if case == Case::CatchUp {
            cluster.evict_from_page_cache(topic)?;
        }
        Cluster::settle(&self.clusters)?;
        let cluster = &mut self.clusters[system.cluster];
        let label = format!("{} / {}", case.title(), system.name);
        let run = measure(cluster, &label, case.workload(topic, self.turn_duration))?;
        if shared_topic.is_none() {
            cluster.delete_topic(topic)?;
        }
        Ok(run)
    }
}

/// Sends many small requests through Kafka's produce, replication and fetch paths, which gets them compiled soonest.
pub(super) fn warm_up_jit(kafka: &mut Cluster, acks: Acks, duration: Duration) -> Result<(), BenchError> {
    println!("warming up Apache Kafka for {} s", duration.as_secs());
    let topic = kafka.create_topic(100, &[])?;
    let producer = ProducerSpec {
        acks,
        idempotence: acks == Acks::All,
        batches_per_request: Some(4),
        record_size: RecordSize::Fixed(100),
        ..producer(400)
    };
    let consumer = Some(consumers(1, StartOffset::Latest));
    measure(kafka, "warm-up", Workload { producer: Some(producer), consumer, ..workload(&topic, duration) })?;
    kafka.delete_topic(&topic)
}

fn median_turn(case: Case, turns: Vec<RunResult>) -> RunResult {
    let (figure, unit) = case.figure();
    let lowest = turns.iter().map(figure).fold(f64::INFINITY, f64::min);
    let highest = turns.iter().map(figure).fold(0.0, f64::max);
    let mut median = median_by(turns, figure);
    if highest > lowest * SPREAD_MAX {
        median.warnings.push(format!("The turns ranged from {lowest:.1} to {highest:.1} {unit}."));
    }
    median
}

/// Prints the result of each system, and its ratios to the first, which is Kafka.
fn print_case(case: Case, medians: &[RunResult]) {
    let (figure, unit) = case.figure();
    let kafka = &medians[0];
    print_run(kafka);
    for run in &medians[1..] {
        print_run(run);
        let (ratio, cpu_ratio) = (figure(run) / figure(kafka), mb_per_cpu_second(run) / mb_per_cpu_second(kafka));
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
        assert_eq!(median_turn(Case::LargeBatches, turns.clone()), turns[0]);
        let median = median_turn(Case::Latency, turns);
        assert_eq!(p99_ms(&median), 2.0);
        assert_eq!(median.warnings, ["The turns ranged from 1.0 to 9.0 ms at p99."]);
    }
}
