//! `sakia-perf` benchmarks whole clusters on one machine, and compares Sakia with Apache Kafka.
//!
//! All load, and all latency and throughput figures, come from [`sakia_bench::run`]. This crate adds what surrounds it:
//!
//! - `scenarios` has one module per subcommand.
//! - `cluster` and `process` start and stop the brokers. Dropping a cluster removes its processes and data.
//! - `runner` runs the files in `perf/workloads`. `cpu` divides the CPUs, and reads the times of threads.
//! - `metrics` reads the metrics of Sakia's brokers, and `results` prints and saves the results.

mod cluster;
mod cpu;
mod metrics;
mod options;
mod payload;
mod process;
mod results;
mod runner;
mod scenarios;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use sakia_bench::error::BenchError;

use crate::options::{Options, repository, target_dir};
use crate::scenarios::{compare, cpu_regression, e2e, queue, shards, sustained};

/// Benchmark whole clusters on this machine, which should be otherwise idle
#[derive(Parser)]
#[command(name = "sakia-perf", bin_name = "cargo xtask perf")]
struct Cli {
    #[command(subcommand)]
    scenario: Scenario,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Scenario {
    /// Compare the throughput, latency and CPU time of Sakia and a warm Apache Kafka
    Compare(compare::CompareArgs),
    /// Compare their latency and cost under the production workload, with segment rolls and retention
    Sustained(sustained::SustainedArgs),
    /// Fail if the CPU time per request has grown since the reference commit
    Cpu(cpu_regression::CpuArgs),
    /// Measure the CPU time and the usable cores of many shards, and the throughput of epoll against io_uring
    Shards,
    /// Measure the latency that the remote WAL adds to the object store's own latency
    E2e(e2e::E2eArgs),
    /// Compare the CPU time that Sakia and Apache Kafka need for share groups, and measure how Sakia scales with their number
    Queue,
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("sakia-perf: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(Cli { scenario, options }: &Cli) -> Result<(), BenchError> {
    process::handle_signals()?;
    let (name, runs) = match scenario {
        Scenario::Compare(args) => ("compare", compare::run(args, options)?),
        Scenario::Sustained(args) => ("sustained", sustained::run(args, options)?),
        Scenario::Queue => ("queue", queue::run(options)?),
        Scenario::Shards => ("shards", shards::run(options)?),
        Scenario::E2e(args) => ("e2e", e2e::run(args, options)?),
        Scenario::Cpu(args) => return cpu_regression::run(args, options),
    };
    if options.no_save {
        return Ok(());
    }
    // Only a complete comparison replaces the results in the repository.
    let default_dir = match scenario {
        Scenario::Compare(args) if args.only.is_empty() && !options.quick => repository().join("perf/results"),
        Scenario::Sustained(args) if args.is_complete() && !options.quick => {
            repository().join("perf/results/sustained")
        }
        _ => target_dir().join("perf").join(name),
    };
    let dir = options.output.clone().unwrap_or(default_dir);
    results::save(&dir, &runs)?;
    match scenario {
        Scenario::Compare(_) => results::save_headline(&dir, &runs)?,
        Scenario::Sustained(_) => results::save_tail_latency(&dir, &runs)?,
        _ => {}
    }
    println!("saved the results in {}", dir.display());
    Ok(())
}
