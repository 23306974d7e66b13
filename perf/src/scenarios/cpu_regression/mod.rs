//! The `cpu` scenario: fails if a broker's threads need more CPU time for a request than at a reference commit.
//!
//! Many virtual machines have no instruction counter, and their throughput varies with the other guests of the host.
//! These measures keep the figures steady nevertheless:
//!
//! - Only the time for which single threads ran is counted. The time that they waited for a CPU or a disk is not.
//! - All processes share one CPU, because the cost of waking another one depends on the hypervisor.
//! - No load lets requests queue up, because a broker handles a queue more cheaply the longer it is.
//! - Each turn of the binary under test directly follows one of the reference, with the same load. Their ratio depends
//!   neither on the kind of machine nor much on its speed at that moment.
//! - The loads take turns, and the median ratio counts.

mod reference;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use sakia_bench::error::BenchError;
use sakia_bench::workload::Workload;

use crate::cluster::{Cluster, ClusterSpec, Product};
use crate::cpu::{CpuSets, pin_this_process, thread_seconds};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::results::Target::AtMost;
use crate::results::median_by;
use crate::runner::{measure, producer, take_turns, workload};

/// How far a cost may exceed that of the reference. The margin is wide because other guests' use of the CPU's caches
/// changes from turn to turn. Smaller regressions still fail once they have added up.
const TOLERANCE_PERCENT: f64 = 25.0;
/// Single turns differ by a third on a virtual machine, and the median of seven still exceeded the tolerance by chance.
const TURNS: u8 = 13;
const TURN_DURATION: Duration = Duration::from_secs(2);

/// The arguments of `cpu`.
#[derive(Args)]
pub(crate) struct CpuArgs {
    /// Compare with this binary [default: a build of the reference commit]
    #[arg(long, value_name = "FILE")]
    reference: Option<PathBuf>,
}

/// The CPU time of some threads of all brokers, divided by the requests that they served.
struct Figure {
    name: &'static str,
    thread_prefix: &'static str,
    /// The metrics whose sum is the number of requests.
    counters: &'static [&'static str],
}

const BUCKET_REQUESTS: &[&str] =
    &["kafka_server_remote_wal_put_requests_total", "kafka_server_remote_wal_get_requests_total"];
const SHARDS: Figure = Figure {
    name: "shards per batch",
    thread_prefix: "shard-",
    counters: &["kafka_server_brokertopicmetrics_totalproducerequests_total"],
};
const COMBINERS: Figure =
    Figure { name: "combiners per request", thread_prefix: "combiner", counters: BUCKET_REQUESTS };
const STORES: Figure = Figure { name: "store threads per request", thread_prefix: "store-", counters: BUCKET_REQUESTS };

struct Case {
    title: &'static str,
    workload: &'static str,
    brokers: usize,
    figures: &'static [Figure],
}

const CASES: [Case; 8] = [
    Case::direct("100-byte requests", "tiny-requests", 1),
    Case::direct("16 KB batches", "default-batches", 1),
    Case::direct("1 KB batches, 100 partitions", "hundred-partitions", 1),
    Case::direct("1 KB batches, 1000 partitions", "many-partitions", 1),
    Case::direct("1 KB batches, 4000 partitions", "thousands-of-partitions", 1),
    Case::direct("Tailing consumer", "latency", 1),
    Case::direct("Direct replication", "replicated-default", 2),
    Case { title: "Remote WAL", workload: "follower-backlog", brokers: 2, figures: &[SHARDS, COMBINERS, STORES] },
];

/// The CPU seconds per request of one figure, in two consecutive turns.
struct Cost {
    reference: f64,
    tested: f64,
}

impl Cost {
    fn increase_percent(&self) -> f64 {
        (self.tested / self.reference - 1.0) * 100.0
    }
}

/// The clusters of one binary. The buckets of both binaries are the same program, so that only the nodes differ.
struct Clusters {
    single: Cluster,
    replicated: Cluster,
}

impl Clusters {
    fn start(binary: &Path, options: &Options) -> Result<Self, BenchError> {
        let start = |spec| Cluster::start(&ClusterSpec { node_binary: Some(binary.to_owned()), ..spec }, options);
        Ok(Self {
            single: start(ClusterSpec::without_bucket(Product::Sakia, 1, &[]))?,
            replicated: start(ClusterSpec::sakia(&[]))?,
        })
    }
}

pub(crate) fn run(args: &CpuArgs, options: &Options) -> Result<(), BenchError> {
    let reference = match &args.reference {
        Some(binary) => binary.clone(),
        None if options.quick => options.sakia(),
        None => reference::find_or_build()?,
    };
    println!("comparing {} with {}", options.sakia().display(), reference.display());
    let costs = measure_costs(&reference, options)?;
    for (name, cost) in &costs {
        let change = format!("{name}, {:.2} to {:.2} µs", cost.reference * 1e6, cost.tested * 1e6);
        AtMost(TOLERANCE_PERCENT).print(&format!("{change:<68}"), cost.increase_percent(), "%");
    }
    if options.quick { Ok(()) } else { check(&costs) }
}

/// Returns the name and the median cost of each figure of each case.
fn measure_costs(reference: &Path, options: &Options) -> Result<Vec<(String, Cost)>, BenchError> {
    // The clusters inherit the affinity, so each broker has one shard.
    pin_this_process(&CpuSets::detect()?.broker)?;
    let mut reference = Clusters::start(reference, options)?;
    let mut tested = Clusters::start(&options.sakia(), options)?;
    let turns = take_turns(options.full_or_quick(TURNS, 1), CASES.len(), |index| {
        let case = &CASES[index];
        Ok((case.run_turn(&mut reference, options)?, case.run_turn(&mut tested, options)?))
    })?;
    let mut costs = Vec::new();
    for (case, turns) in CASES.iter().zip(turns) {
        for (index, figure) in case.figures.iter().enumerate() {
            let pairs = turns.iter().map(|turn| Cost { reference: turn.0[index], tested: turn.1[index] });
            let median = median_by(pairs.collect(), Cost::increase_percent);
            costs.push((format!("{}: {}", case.title, figure.name), median));
        }
    }
    Ok(costs)
}

impl Case {
    const fn direct(title: &'static str, workload: &'static str, brokers: usize) -> Self {
        Self { title, workload, brokers, figures: &[SHARDS] }
    }

    /// Returns the workload of a turn. Producers without a fixed rate send one request at a time.
    fn load(&self, options: &Options) -> Result<Workload, BenchError> {
        let mut load = workload(self.workload, options)?;
        load.warmup = Duration::ZERO;
        load.duration = TURN_DURATION;
        let producer = producer(&mut load);
        if producer.rate.is_none() {
            producer.connections = 1;
            producer.in_flight = 1;
        }
        Ok(load)
    }

    /// Runs the load on a new topic, so that no turn inherits deferred segment writes from an earlier one. Returns the
    /// CPU seconds per request for each figure.
    fn run_turn(&self, clusters: &mut Clusters, options: &Options) -> Result<Vec<f64>, BenchError> {
        let cluster = if self.brokers == 1 { &mut clusters.single } else { &mut clusters.replicated };
        let load = self.load(options)?;
        let topic = cluster.create_topic_for(&load, &[])?;
        cluster.settle()?;
        let metrics = Metrics::read(&cluster.brokers)?;
        let before: Vec<f64> = self.figures.iter().map(|figure| figure.cpu_seconds(cluster)).collect();
        measure(cluster, self.title, &load, &topic)?;
        let metrics = Metrics::read(&cluster.brokers)?.since(&metrics);
        let mut figures = Vec::new();
        for (figure, before) in self.figures.iter().zip(before) {
            let seconds = figure.cpu_seconds(cluster) - before;
            let requests: f64 = figure.counters.iter().map(|counter| metrics.get(counter)).sum();
            // A renamed thread would otherwise look like an improvement.
            if seconds <= 0.0 || requests <= 0.0 {
                return Err(BenchError::new(format!(
                    "{}: the threads {}* used {seconds} CPU seconds for {requests} requests; check that their names \
                     and the metrics {:?} still exist",
                    self.title, figure.thread_prefix, figure.counters
                )));
            }
            figures.push(seconds / requests);
        }
        cluster.delete_topic(&topic)?;
        Ok(figures)
    }
}

impl Figure {
    fn cpu_seconds(&self, cluster: &Cluster) -> f64 {
        cluster.brokers.iter().map(|broker| thread_seconds(broker.process.id(), &[self.thread_prefix])).sum()
    }
}

/// Fails if any cost has grown beyond the tolerance.
fn check(costs: &[(String, Cost)]) -> Result<(), BenchError> {
    let regressions: Vec<&String> =
        costs.iter().filter(|(_, cost)| cost.increase_percent() > TOLERANCE_PERCENT).map(|(name, _)| name).collect();
    if regressions.is_empty() {
        return Ok(());
    }
    Err(BenchError::new(format!(
        "the CPU time of {regressions:?} is more than {TOLERANCE_PERCENT} % above that of the reference; if that is \
         intended, change the commit in perf/src/scenarios/cpu_regression/reference.rs"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_costs_beyond_the_tolerance_are_regressions() {
        let cost = |name: &str, tested| (name.to_owned(), Cost { reference: 2.0, tested });
        check(&[cost("faster", 0.5), cost("slower", 2.2)]).unwrap();
        let error = check(&[cost("faster", 0.5), cost("slower", 3.0)]).unwrap_err().to_string();
        assert!(error.contains("slower") && !error.contains("faster"), "{error}");
    }
}
