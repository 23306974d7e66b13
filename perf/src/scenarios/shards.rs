//! The `shards` scenario: measures what four shards cost in CPU time compared to one, and what the epoll driver costs
//! in throughput compared to io_uring.
//!
//! Each comparison has two brokers that differ in one config and take turns. The median turn of each counts.

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;

use crate::cluster::{Cluster, ClusterSpec, Product};
use crate::cpu::{CpuSets, pin_this_process};
use crate::options::Options;
use crate::results::Target::AtMost;
use crate::results::{mb_per_cpu_second, mb_per_second, median_by, print_run};
use crate::runner::{measure, take_turns, workload};

/// The name of each workload file, and its title in the results. The rates are fixed, so both brokers do the same work.
const SHARD_WORKLOADS: &[(&str, &str)] =
    &[("paced-batches", "16 KB batches at 100 MB/s"), ("paced-partitions", "1 KB batches at 50 MB/s")];
const DRIVER_WORKLOADS: &[(&str, &str)] =
    &[("large-batches", "1 MB batches"), ("default-batches", "16 KB batches"), ("tiny-requests", "100-byte requests")];

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut runs = Vec::new();
    let mut brokers = BrokerPair::start(["shards=1", "shards=4"], None, options)?;
    for &(name, title) in SHARD_WORKLOADS {
        let [one, four] = brokers.measure(name, title, mb_per_cpu_second, options)?;
        let increase = mb_per_cpu_second(&one) / mb_per_cpu_second(&four) - 1.0;
        AtMost(15.0).print("increase of the CPU time per MB with four shards", increase * 100.0, "%");
        runs.extend([one, four]);
    }
    drop(brokers);

    // As in `compare`, the broker has one CPU.
    let cpus = CpuSets::detect()?;
    pin_this_process(&cpus.others)?;
    let mut brokers = BrokerPair::start(["io.driver=io_uring", "io.driver=epoll"], Some(&cpus), options)?;
    for &(name, title) in DRIVER_WORKLOADS {
        let [io_uring, epoll] = brokers.measure(name, title, mb_per_second, options)?;
        println!("    epoll has {:.2} times the throughput", mb_per_second(&epoll) / mb_per_second(&io_uring));
        runs.extend([io_uring, epoll]);
    }
    Ok(runs)
}

/// Two clusters of one broker, each with its own config. One is idle while the other is measured.
struct BrokerPair {
    configs: [&'static str; 2],
    clusters: [Cluster; 2],
}

impl BrokerPair {
    fn start(configs: [&'static str; 2], pinning: Option<&CpuSets>, options: &Options) -> Result<Self, BenchError> {
        let start = |config| {
            let spec = ClusterSpec::without_bucket(Product::Sakia, 1, &[config]);
            Cluster::start(&ClusterSpec { pinning: pinning.cloned(), ..spec }, options)
        };
        Ok(Self { configs, clusters: [start(configs[0])?, start(configs[1])?] })
    }

    /// Runs a workload file, and prints and returns the median turn of each broker by `figure`.
    fn measure(
        &mut self,
        name: &str,
        title: &str,
        figure: fn(&RunResult) -> f64,
        options: &Options,
    ) -> Result<[RunResult; 2], BenchError> {
        let load = workload(name, options)?;
        let turns = take_turns(options.full_or_quick(3, 1), self.clusters.len(), |index| {
            let topic = self.clusters[index].create_topic_for(&load, &[])?;
            Cluster::settle_all(&self.clusters)?;
            let cluster = &mut self.clusters[index];
            let run = measure(cluster, &format!("{title} / {}", self.configs[index]), &load, &topic)?;
            cluster.delete_topic(&topic)?;
            Ok(run)
        })?;
        let medians: Vec<RunResult> = turns.into_iter().map(|turns| median_by(turns, figure)).collect();
        medians.iter().for_each(print_run);
        Ok(medians.try_into().expect("there are two brokers"))
    }
}
