//! `sakia-bench` measures produce throughput, consume throughput and end-to-end latency.
//!
//! `produce`, `consume` and `latency` implement the commands. `logs` queries leaders for offsets, `from_brokers` and
//! `from_bucket` are the two read paths, and `content` computes the digest on which both must agree.

mod consume;
mod content;
mod from_brokers;
mod from_bucket;
mod latency;
mod logs;
mod produce;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use sakia_bench::error::BenchError;
use sakia_bench::wire::Client;

#[derive(Parser)]
#[command(
    name = "sakia-bench",
    version,
    about = "Benchmark producing to a topic and consuming from its brokers or directly from the bucket"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Read a topic from its log start offsets to its high watermarks
    Consume(consume::Arguments),
    /// Write records to the partitions of a topic
    Produce(produce::Arguments),
    /// Measure produce-to-consume latency, one record at a time
    E2e(latency::Arguments),
}

/// Options for connecting to the cluster.
#[derive(Args)]
struct BootstrapArgs {
    /// Bootstrap brokers, tried in order until one accepts the connection
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', default_value = "127.0.0.1:9092,127.0.0.1:9192")]
    bootstrap_server: Vec<String>,
}

impl BootstrapArgs {
    fn connect(&self) -> Result<Client, BenchError> {
        let mut failed = Vec::new();
        for address in &self.bootstrap_server {
            match Client::connect_to_host(address) {
                Ok(client) => return Ok(client),
                Err(error) => failed.push(error.to_string()),
            }
        }
        Err(BenchError::new(failed.join("; ")))
    }
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Consume(arguments) => consume::run(&arguments),
        Command::Produce(arguments) => produce::run(&arguments),
        Command::E2e(arguments) => latency::run(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("sakia-bench: {error}");
            ExitCode::FAILURE
        }
    }
}
