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
mod behind;
mod cluster;
mod counts;
mod figures;
mod load;
mod machine;
mod month;
mod page;
mod places;
mod process;
mod producer_perf;
mod results;
mod side;
mod steal;
mod table;
mod through_bucket;
mod tier;
mod usage;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use sakia_bench::{end_to_end, failure, wire};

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
    E2e(through_bucket::Arguments),
    /// Estimate the monthly cost per broker under steady load, with and without WAL compression
    Cost(month::Arguments),
    /// Measure how fast a restarted follower catches up
    Behind(behind::Arguments),
    /// Measure tiered storage read throughput and its effect on the latency of tailing consumers
    Tier(tier::Arguments),
    /// Measure the CPU overhead of tiered storage cost attribution (KIP-1267)
    Attribution(tier::Arguments),
    /// Regenerate perf/results/README.md from the saved results (every run that saves results also does this)
    Table,
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Baseline(arguments) => baseline::run(&arguments),
        Command::E2e(arguments) => through_bucket::run(&arguments),
        Command::Cost(arguments) => month::run(&arguments),
        Command::Behind(arguments) => behind::run(&arguments),
        Command::Tier(arguments) => tier::run(&arguments),
        Command::Attribution(arguments) => tier::attribution::run(&arguments),
        Command::Table => page::write(&machine::results()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("sakia-perf: {why}");
            ExitCode::FAILURE
        }
    }
}
