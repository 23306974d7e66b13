//! `sakia`: the one binary. Processes of a cluster (`server`, `bucket`, `dev`) and small tools (`topic`, `config`,
//! `group`, `cluster`, `cost`, `log`, `tier`, `wal`).
//!
//! Reading order: this file (the commands), `server`, `dev`, then the tools, which speak Kafka's protocol through
//! `client`.
//!
//! Exit codes: 0 done, 1 failed while running, 2 refused to start (settings, machine, arguments), each with one line.

mod bucket;
mod client;
mod cluster;
mod config;
mod cost;
mod dev;
mod failure;
mod group;
mod lag;
mod log_dump;
mod output;
mod process_metrics;
mod properties;
mod server;
mod stop;
mod store;
mod tier;
mod topic;
mod wal_dump;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::client::{Bootstrap, Client};
use crate::failure::Failure;
use crate::output::Form;

#[derive(Parser)]
#[command(name = "sakia", version, about = "A Kafka-protocol broker whose followers replicate through a bucket")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a broker or a controller
    Server(server::ServerArguments),
    /// Runs an S3-compatible server for development and tests
    Bucket(bucket::BucketArguments),
    /// Runs a bucket, a controller and two brokers on this machine
    Dev(dev::DevArguments),
    /// Creates, lists, describes and deletes topics
    #[command(subcommand)]
    Topic(topic::TopicCommand),
    /// Shows and changes settings of topics
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Lists and describes consumer groups
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Describes the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Looks into the log of a partition
    #[command(subcommand)]
    Log(log_dump::LogCommand),
    /// Predicts what a broker costs
    #[command(subcommand)]
    Cost(cost::CostCommand),
    /// Shows what topics have in the slow store, and compares it with the store itself
    #[command(subcommand)]
    Tier(tier::TierCommand),
    /// Looks into combined objects
    #[command(subcommand)]
    Wal(wal_dump::WalCommand),
    /// Prints every setting with type, default and effect, as Markdown
    Settings,
    /// Prints what is shown at /metrics, with Kafka's names (docs/METRICS.md)
    Metrics,
}

/// Arguments of every tool that asks a broker.
#[derive(Args)]
pub(crate) struct Asking {
    /// Brokers to ask first, each in turn until one answers
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', default_value = "127.0.0.1:9092,127.0.0.1:9192")]
    bootstrap_server: Vec<Bootstrap>,
    #[command(flatten)]
    shown: Shown,
}

impl Asking {
    /// The first broker that answers; if none does, what each of them did.
    pub(crate) fn connect(&self) -> Result<Client, Failure> {
        let mut failures = Vec::new();
        for address in &self.bootstrap_server {
            match Client::connect(address) {
                Ok(client) => return Ok(client),
                Err(failure) => failures.push(failure),
            }
        }
        Failure::of_all(&failures).and(Err(Failure::refused("--bootstrap-server names no broker")))
    }
}

/// How a tool answers.
#[derive(Args)]
pub(crate) struct Shown {
    /// Answers in JSON
    #[arg(long)]
    json: bool,
}

impl Shown {
    pub(crate) fn form(&self) -> Form {
        if self.json { Form::Json } else { Form::Text }
    }
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Server(arguments) => server::run(&arguments),
        Command::Bucket(arguments) => bucket::run(&arguments),
        Command::Dev(arguments) => dev::run(&arguments),
        Command::Topic(command) => topic::run(command),
        Command::Config(command) => config::run(command),
        Command::Group(command) => group::run(command),
        Command::Cluster(command) => cluster::run(command),
        Command::Log(command) => log_dump::run(&command),
        Command::Cost(command) => cost::run(&command),
        Command::Tier(command) => tier::run(command),
        Command::Wal(command) => wal_dump::run(&command),
        Command::Settings => output::write(&sakia_config::markdown()),
        Command::Metrics => output::write(&sakia_engine::counters::page::markdown(process_metrics::register)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::Refused(why)) => {
            eprintln!("sakia: {why}");
            ExitCode::from(2)
        }
        Err(Failure::Failed(why)) => {
            eprintln!("sakia: {why}");
            ExitCode::FAILURE
        }
    }
}
