//! `sakia-perf` benchmarks whole Sakia clusters on one machine and compares them with Apache Kafka.
//!
//! - Each subcommand has a scenario module: `baseline`, `e2e`, `cost`, `catch_up` and `tier`.
//! - `cluster` and `process` start and stop the brokers, and `system` lists the configurations that are compared.
//! - `workload`, `producer_perf` and the clients of `sakia-bench` generate load.
//! - `usage`, `metrics` and `steal` collect CPU time, broker metrics and CPU steal time.
//! - `results` saves the results, and `table`, `measurement` and `report` format them.
//!
//! Results are only compared within one run. All processes listen on loopback and are stopped by process ID, and every
//! wait has a timeout.

mod baseline;
mod catch_up;
mod cluster;
mod cost;
mod e2e;
mod machine;
mod measurement;
mod metrics;
mod options;
mod process;
mod producer_perf;
mod report;
mod results;
mod steal;
mod system;
mod table;
mod tier;
mod usage;
mod workload;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use sakia_bench::{end_to_end, error, wire};

#[derive(Parser)]
#[command(name = "sakia-perf", version, about = "Benchmark whole Sakia clusters and compare them with Apache Kafka")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Compare the throughput, latency and CPU use of Sakia's replication modes with Apache Kafka
    Baseline(baseline::BaselineArguments),
    /// Measure the latency that the remote WAL adds to the object store's own latency, under steady load
    E2e(e2e::Arguments),
    /// Estimate the monthly cost per broker under steady load, with and without WAL compression
    Cost(cost::Arguments),
    /// Measure how fast a restarted follower catches up
    Behind(catch_up::Arguments),
    /// Measure tiered storage read throughput and its effect on the latency of tailing consumers
    Tier(tier::Arguments),
    /// Measure the CPU overhead of tiered storage cost attribution (KIP-1267)
    Attribution(tier::Arguments),
    /// Regenerate perf/results/README.md from the saved results (every run that saves results also does this)
    Table,
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Baseline(arguments) => baseline::run(&arguments),
        Command::E2e(arguments) => e2e::run(&arguments),
        Command::Cost(arguments) => cost::run(&arguments),
        Command::Behind(arguments) => catch_up::run(&arguments),
        Command::Tier(arguments) => tier::run(&arguments),
        Command::Attribution(arguments) => tier::attribution::run(&arguments),
        Command::Table => report::write(&machine::results_dir()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("sakia-perf: {error}");
            ExitCode::FAILURE
        }
    }
}
