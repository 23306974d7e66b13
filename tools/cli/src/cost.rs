//! `sakia cost`: estimates and explains object store and network costs.
//!
//! `model` predicts the monthly cost of a broker, and `sizing` their number. `explain` compares the cost of running brokers with that of Apache
//! Kafka. `estimate` observes a running Apache Kafka, and predicts what its load would cost on Sakia. `clients`
//! attributes cross-zone traffic and tiered storage reads to clients.

mod clients;
mod estimate;
mod explain;
mod model;
mod owners;
mod readings;
mod sizing;

use clap::Subcommand;
pub(crate) use explain::bill_json;

use crate::error::CliError;

#[derive(Subcommand)]
pub enum CostCommand {
    /// Show what the network and the buckets cost, beside Apache Kafka, and what would lower it
    #[command(after_help = "\
Examples:
  # Show the bill since the brokers started. The exit code is 3 if a broker is missing.
  sakia cost explain
  # Measure the current load for a minute, and list the topics too.
  sakia cost explain --seconds 60 --topics
  # Print the monthly saving, which is negative for a loss.
  sakia cost explain --json | jq .saving.per_month")]
    Explain(explain::ExplainArgs),
    /// Show what each client costs in cross-zone traffic and in reads from tiered storage
    #[command(after_help = "\
Examples:
  # Show one row per principal, client id and topic.
  sakia cost clients
  # Charge the costs to consumer groups.
  sakia cost clients --by-group")]
    Clients(clients::ClientsArgs),
    /// Observe a running Apache Kafka, and predict whether Sakia would pay
    #[command(after_help = "\
Examples:
  # Observe a cluster for 30 seconds. The requests are read-only.
  sakia cost estimate -b kafka-1:9092
  # Consumers already read in their own zone. Price S3 Standard, and write a page to pass on.
  sakia cost estimate -b kafka-1:9092 --rack-aware-consumers --store s3 --html estimate.html")]
    Estimate(Box<estimate::EstimateArgs>),
    /// Predict a broker's monthly cost with Apache Kafka and with the remote WAL, and size a cluster
    #[command(after_help = "\
Examples:
  # A broker that leads 100 MiB/s with three replicas in three zones, on S3 Standard.
  sakia cost model --record-mib-per-second 100 --followers 2 --store s3
  # Three consumer groups, and clients that stay in their zone.
  sakia cost model --followers 2 --consumer-groups 3 --rack-aware-producers --rack-aware-consumers
  # The same broker as in a config file, but with a limit on PUT requests.
  sakia cost model --config server.properties --override remote.wal.put.rate.max=20
  # The cluster for 500 MB/s in batches of 64 kB, after `sakia bench sweep --calibrate host.json`.
  sakia cost model --host host.json --cluster-rate 500MB/s --request-bytes 64000 --followers 2 --tls")]
    Model(Box<model::ModelArgs>),
}

pub(crate) fn run(command: &CostCommand) -> Result<(), CliError> {
    match command {
        CostCommand::Explain(args) => explain::run(args),
        CostCommand::Clients(args) => clients::run(args),
        CostCommand::Estimate(args) => estimate::run(args),
        CostCommand::Model(args) => model::run(args),
    }
}
