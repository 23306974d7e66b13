//! The admin commands of the `sakia` binary.
//!
//! The commands speak the Kafka protocol through `sakia-client`, with the arguments and profiles of `connection`. The
//! crates `sakia-bench` and `sakia-mirror` implement `bench` and `mirror`.
//!
//! Every command has `--json` ([`output`]) and examples in its help. Destructive ones ask first ([`prompt`]), long ones
//! show a `progress` bar, and [`error`] defines the exit codes. The public modules are those that `sakia server`,
//! `console` and `dev` use too.

mod broker;
mod cluster;
mod config;
mod connection;
mod cost;
pub mod error;
mod group;
pub mod host;
mod internal;
pub mod io_driver;
mod log_dump;
mod mirror;
pub mod output;
mod position;
pub mod private_file;
mod progress;
pub mod prompt;
pub mod properties;
mod rebalance;
mod retention;
mod security;
mod selftest;
pub mod stop;
pub mod store;
mod store_admin;
mod tier;
mod topic;
mod transaction;
mod tune;
mod wal_dump;

use clap::{Args, Subcommand};
use sakia_bench::error::BenchError;

use crate::connection::ClientArgs;
pub use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::properties::ConfigArgs;

#[derive(Subcommand)]
pub enum AdminCommand {
    /// Manage topics, and produce and consume records
    #[command(subcommand)]
    Topic(topic::TopicCommand),
    /// Check a node's configuration, and show and change configs and log levels
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Show the lag of consumer groups, move their offsets, and delete them
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// List, describe and abort transactions
    #[command(subcommand)]
    Transaction(transaction::TransactionCommand),
    /// Check health, elect leaders, rebalance, and create a support bundle
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Copy topics from another cluster at the same offsets
    #[command(subcommand)]
    Mirror(mirror::MirrorCommand),
    /// List the brokers, put one into maintenance mode, or decommission it
    #[command(subcommand)]
    Broker(broker::BrokerCommand),
    /// Create, list and delete SCRAM users
    #[command(subcommand)]
    User(security::user::UserCommand),
    /// Create, list and delete ACLs
    #[command(subcommand)]
    Acl(security::acl::AclCommand),
    /// Set, list and delete the quotas of users and clients
    #[command(subcommand)]
    Quota(security::quota::QuotaCommand),
    /// Save the addresses and credentials of clusters under a name
    #[command(subcommand)]
    Profile(connection::profile::ProfileCommand),
    /// Measure the throughput and latency of any Kafka-protocol cluster
    #[command(subcommand)]
    Bench(sakia_bench::cli::BenchCommand<ClientArgs, ConfigArgs>),
    /// Inspect a partition's log
    #[command(subcommand)]
    Log(log_dump::LogCommand),
    /// Predict and explain object store and network costs
    #[command(subcommand)]
    Cost(cost::CostCommand),
    /// Show, verify and repair tiered storage
    #[command(subcommand)]
    Tier(tier::TierCommand),
    /// List and delete the objects of other clusters, and move a cluster to another bucket
    #[command(subcommand)]
    Store(store_admin::StoreCommand),
    /// Inspect WAL objects
    #[command(subcommand)]
    Wal(wal_dump::WalCommand),
    /// Test disks, network, buckets and a cluster, and predict latency and cost
    Selftest(selftest::SelftestArgs),
    /// Inspect this host, recommend broker settings, and optionally change kernel settings
    Tune(tune::TuneArgs),
}

/// The arguments that select the output format.
#[derive(Args)]
pub struct OutputArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl OutputArgs {
    pub fn format(&self) -> OutputFormat {
        if self.json { OutputFormat::Json } else { OutputFormat::Text }
    }
}

/// Runs a command, and prints its result to standard output.
///
/// # Errors
/// Returns why the command has failed, which also determines the exit code of the process.
pub fn run(command: AdminCommand) -> Result<(), CliError> {
    match command {
        AdminCommand::Topic(command) => topic::run(command),
        AdminCommand::Config(command) => config::run(command),
        AdminCommand::Group(command) => group::run(command),
        AdminCommand::Cluster(command) => cluster::run(command),
        AdminCommand::Broker(command) => broker::run(command),
        AdminCommand::Transaction(command) => transaction::run(command),
        AdminCommand::Mirror(command) => mirror::run(&command),
        AdminCommand::User(command) => security::user::run(command),
        AdminCommand::Acl(command) => security::acl::run(command),
        AdminCommand::Quota(command) => security::quota::run(command),
        AdminCommand::Profile(command) => connection::profile::run(command),
        AdminCommand::Bench(command) => {
            let print = |text: &str| output::write(text).map_err(|error| BenchError::Failed(error.to_string()));
            sakia_bench::cli::run(command, print).map_err(CliError::from)
        }
        AdminCommand::Log(command) => log_dump::run(&command),
        AdminCommand::Cost(command) => cost::run(&command),
        AdminCommand::Tier(command) => tier::run(command),
        AdminCommand::Store(command) => store_admin::run(command),
        AdminCommand::Wal(command) => wal_dump::run(&command),
        AdminCommand::Selftest(args) => selftest::run(&args),
        AdminCommand::Tune(args) => tune::run(&args),
    }
}
