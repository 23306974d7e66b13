//! The `reads` scenario: measures a catch-up from the disk, and the latency of a producer and a tailing consumer with
//! and without a catch-up beside them.
//!
//! The broker has one CPU. Its tail memory is a small part of the backlog, so a catch-up reads nearly all of it from
//! the disk, also when it is repeated.

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;

use crate::cluster::{ClientSecurity, Cluster, ClusterSpec, Product, Topic};
use crate::cpu::{CpuSets, deprioritize_this_thread, pin_this_process};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::results::Target::AtMost;
use crate::results::{latency_ms, mb_per_cpu_second, mb_per_second, median_by, megabytes, p99_ms, print_run};
use crate::runner::{Trial, fill, measure, measure_beside, repeat_until, run_options, run_trials, workload};

const BROKER_CONFIGS: &[&str] = &["memory.budget.bytes=384MiB"];

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let cpus = CpuSets::detect()?;
    pin_this_process(&cpus.others)?;
    let spec = ClusterSpec::pinned(Product::Sakia, ClientSecurity::Plaintext, BROKER_CONFIGS, &cpus);
    let mut cluster = Cluster::start(&spec, options)?;
    let backlog = fill(&mut cluster, &workload("catch-up-fill", options)?)?;
    let mut runs = vec![catch_up(&mut cluster, &backlog, options)?];
    runs.extend(produce_beside_catch_up(&mut cluster, &backlog, options)?);
    Ok(runs)
}

fn catch_up(cluster: &mut Cluster, backlog: &Topic, options: &Options) -> Result<RunResult, BenchError> {
    let reader = workload("catch-up", options)?;
    let mut turns = Vec::new();
    for _ in 0..options.full_or_quick(5, 1) {
        cluster.settle()?;
        let before = Metrics::read(&cluster.brokers)?;
        let run = measure(cluster, "Catch-up reads", &reader, backlog)?;
        turns.push((run, Metrics::read(&cluster.brokers)?.since(&before)));
    }
    let (run, metrics) = median_by(turns, |(run, _)| mb_per_second(run));
    print_run(&run);
    // The load generator measures no latency without a producer. Nearly all requests of this run are fetches.
    let p99 = metrics.quantile_ms("kafka_network_requestmetrics_totaltime_seconds", 0.99);
    let disk_percent = metrics.get("sakia_read_cache_disk_bytes_total") / 1e6 / megabytes(&run) * 100.0;
    println!(
        "    {:.2} CPU seconds per GB, {disk_percent:.0} % from the disk, p99 of the broker's request time {p99:.1} ms",
        1000.0 / mb_per_cpu_second(&run)
    );
    Ok(run)
}

/// Returns the median runs without and with a catch-up.
fn produce_beside_catch_up(
    cluster: &mut Cluster,
    backlog: &Topic,
    options: &Options,
) -> Result<[RunResult; 2], BenchError> {
    let load = workload("latency", options)?;
    let topic = cluster.create_topic_for(&load, &[])?;
    let reader = run_options(cluster, &workload("catch-up", options)?, backlog);
    let producer_p99_ms = |run: &RunResult| latency_ms(run.produce.as_ref(), |latency| latency.p99_us);
    let mut passes = Vec::new();
    let (medians, increase) = run_trials(options.full_or_quick(7, 1), producer_p99_ms, |trial| match trial {
        Trial::Control(_) => measure(cluster, "Latency at 20 MB per second / alone", &load, &topic),
        Trial::Test => {
            measure_beside(cluster, "Latency at 20 MB per second / beside a catch-up", &load, &topic, |stop| {
                // The reader can saturate the CPU that it shares with the clients whose latency is measured.
                deprioritize_this_thread()?;
                passes.extend(repeat_until(&reader, stop)?);
                Ok(())
            })
        }
    })?;
    for run in &medians {
        let median = latency_ms(run.produce.as_ref(), |latency| latency.p50_us);
        let p99 = producer_p99_ms(run);
        println!("{:<58} producer p50 {median:.2} ms, p99 {p99:.2} ms, consumer p99 {:.2} ms", run.label, p99_ms(run));
    }
    let read_mb: f64 = passes.iter().map(megabytes).sum();
    let read_seconds: f64 = passes.iter().map(|pass| pass.duration_seconds).sum();
    println!("    the catch-up read {:.0} MB/s", read_mb / read_seconds);
    AtMost(10.0).print("increase of the producer's p99, beyond the noise", increase * 100.0, "%");
    Ok(medians)
}
