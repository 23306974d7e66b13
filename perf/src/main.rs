//! `sakia-perf`: the whole broker under load, beside Apache Kafka, in one run on one machine.
//!
//! Reading order: `baseline` (what is run in which order), `side` (the three things compared), `cluster` (their
//! processes), `through_bucket` (latency under steady load), `month` (dollars), `behind` (a follower that was away), `tier` (old records out
//! of the slow store), then how load is made (`producer_perf`, and `end_to_end` of `sakia-bench`) and what is measured (`usage`), and where it
//! goes (`results`, `table`, `figures`, `page`).
//!
//! Always: figures are compared within one run only; everything listens on loopback; every process that was started is
//! ended by its own pid; every wait has a bound.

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
#[command(name = "sakia-perf", version, about = "The whole broker under load")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Sakia with the object path, without it, and Apache Kafka, in turns; one table of ratios
    Baseline(baseline::BaselineArguments),
    /// What the way through the bucket adds to the bucket's own latency, under steady load
    E2e(through_bucket::Arguments),
    /// Dollars per broker and month at a steady load, with and without compression in the bucket
    Cost(month::Arguments),
    /// How fast a follower that was away gets what it lacks
    Behind(behind::Arguments),
    /// How fast old records are read out of the slow store, and what that does to those who read new ones
    Tier(tier::Arguments),
    /// What it costs brokers to tell apart who reads the slow store
    Attribution(tier::Arguments),
    /// Prints the lines in perf/results as tables, into the README.md beside them; every run does so that keeps a line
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
