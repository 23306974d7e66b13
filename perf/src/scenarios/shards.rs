//! The `shards` scenario: measures what 4 and 16 shards cost in CPU time compared to one, how many cores a
//! broker could use, and what the epoll driver costs in throughput compared to io_uring.
//!
//! Each comparison has brokers that differ in one config and take turns. The median turn of each counts.

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;

use crate::cluster::{Cluster, ClusterSpec, Product, REMOTE_WAL};
use crate::cpu::{CpuSets, pin_this_process, seconds_by_thread, usable_cores};
use crate::options::Options;
use crate::results::Target::{AtLeast, AtMost};
use crate::results::{mb_per_cpu_second, mb_per_second, median_by, print_run};
use crate::runner::{PRODUCTION_GROUPS, measure, measure_with_groups, producer, take_turns, use_json_events, workload};

/// The name of each workload file, and its title in the results. The rates are fixed, so both brokers do the same work.
const SHARD_WORKLOADS: &[(&str, &str)] =
    &[("paced-batches", "16 KB batches at 100 MB/s"), ("paced-partitions", "1 KB batches at 50 MB/s")];
const DRIVER_WORKLOADS: &[(&str, &str)] =
    &[("large-batches", "1 MB batches"), ("default-batches", "16 KB batches"), ("tiny-requests", "100-byte requests")];

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut runs = Vec::new();
    let mut brokers = Brokers::start(["shards=1", "shards=4", "shards=16"], None, options)?;
    for &(name, title) in SHARD_WORKLOADS {
        let [one, four, sixteen] = brokers.measure(name, title, mb_per_cpu_second, options)?;
        let increase_percent = |run| (mb_per_cpu_second(&one) / mb_per_cpu_second(run) - 1.0) * 100.0;
        AtMost(15.0).print("increase of the CPU time per MB with four shards", increase_percent(&four), "%");
        println!("    16 shards need {:.0} % more than one", increase_percent(&sixteen));
        runs.extend([one, four, sixteen]);
    }
    drop(brokers);
    for shards in [8, 16, 32] {
        runs.extend(measure_usable_cores(shards, options)?);
    }

    // As in `compare`, the broker has one CPU.
    let cpus = CpuSets::detect()?;
    pin_this_process(&cpus.others)?;
    let mut brokers = Brokers::start(["io.driver=io_uring", "io.driver=epoll"], Some(&cpus), options)?;
    for &(name, title) in DRIVER_WORKLOADS {
        let [io_uring, epoll] = brokers.measure(name, title, mb_per_second, options)?;
        println!("    epoll has {:.2} times the throughput", mb_per_second(&epoll) / mb_per_second(&io_uring));
        runs.extend([io_uring, epoll]);
    }
    Ok(runs)
}

/// Runs an even load on more shards than the machine may have cores. A host with a core for each thread would saturate
/// when its busiest thread does, so the result bounds the speed-up. It says nothing about contention.
fn measure_usable_cores(shards: u8, options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let configs = [format!("shards={shards}"), format!("remote.wal.store.threads={}", shards / 4)];
    let spec = ClusterSpec::production(Product::Sakia, &configs.each_ref().map(String::as_str));
    let mut cluster = Cluster::start(&spec, options)?;
    let mut load = workload("usable-cores", options)?;
    use_json_events(&mut load, &cluster)?;
    load.topics.partitions *= u32::from(shards);
    producer(&mut load).connections *= usize::from(shards);
    let threads =
        |cluster: &Cluster| Vec::from_iter(cluster.brokers.iter().map(|it| seconds_by_thread(it.process.id())));
    let mut runs = Vec::new();
    for (path, topic_configs) in [("direct", &[][..]), ("remote WAL", REMOTE_WAL)] {
        let topic = cluster.create_topic_for(&load, topic_configs)?;
        cluster.settle()?;
        let before = threads(&cluster);
        let label = format!("Usable cores, {path} / shards={shards}");
        let run = measure_with_groups(&mut cluster, &label, &load, &topic, PRODUCTION_GROUPS)?;
        let cores = before.iter().zip(threads(&cluster)).map(|(before, after)| usable_cores(before, &after));
        print_run(&run);
        AtLeast(f64::from(shards) * 4.0 / 5.0).print(
            "    of the worst broker",
            cores.fold(f64::NAN, f64::min),
            "cores",
        );
        cluster.delete_topic(&topic)?;
        runs.push(run);
    }
    Ok(runs)
}

/// Clusters of one broker, each with its own config. The others are idle while one is measured.
struct Brokers<const N: usize> {
    configs: [&'static str; N],
    clusters: Vec<Cluster>,
}

impl<const N: usize> Brokers<N> {
    fn start(configs: [&'static str; N], pinning: Option<&CpuSets>, options: &Options) -> Result<Self, BenchError> {
        let start = |config| {
            let spec = ClusterSpec::without_bucket(Product::Sakia, 1, &[config]);
            Cluster::start(&ClusterSpec { pinning: pinning.cloned(), ..spec }, options)
        };
        Ok(Self { configs, clusters: configs.into_iter().map(start).collect::<Result<_, _>>()? })
    }

    /// Runs a workload file, and prints and returns the median turn of each broker by `figure`.
    fn measure(
        &mut self,
        name: &str,
        title: &str,
        figure: fn(&RunResult) -> f64,
        options: &Options,
    ) -> Result<[RunResult; N], BenchError> {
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
        Ok(medians.try_into().expect("each broker has a median"))
    }
}
