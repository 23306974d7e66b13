//! `sakia cluster`: describes the cluster, checks its health, and changes its leaders, placement and quorum.

mod bundle;
mod elect;
pub(crate) mod features;
pub(crate) mod health;
pub(crate) mod placement;
pub(crate) mod quorum;
pub(crate) mod redact;
mod restore;
mod shards;
pub(crate) mod survey;

use clap::Subcommand;
use sakia_protocol::messages::describe_cluster::DescribeClusterBroker;
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{list, print, printable};

/// Why a fenced broker is missing from a report.
const FENCED: &str = "it is fenced, which means that it is down or still starting";

const DESCRIBE_EXAMPLES: &str = "\
Examples:
  # Check which cluster an address belongs to.
  sakia cluster describe -b kafka-1:9092";

const REBALANCE_EXAMPLES: &str = "\
Examples:
  # Show the plan.
  sakia cluster rebalance --dry-run
  # Carry it out with at most 50 MB/s per broker.
  sakia cluster rebalance --throttle 50MB
  # Keep running, and deal with dead and new brokers, filling disks and uneven throughput.
  sakia cluster rebalance --watch";

#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Check whether the cluster is healthy, and say how to fix what is not
    Health(health::HealthArgs),
    /// Show the cluster id and the ids of the brokers
    #[command(after_help = DESCRIBE_EXAMPLES)]
    Describe {
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Move leadership to the preferred replicas, or force leaders for offline partitions
    Elect(elect::ElectArgs),
    /// Save the state of the cluster in an archive for troubleshooting, without secrets or records
    Bundle(bundle::BundleArgs),
    /// Even out bytes and leaders over the brokers, or keep the cluster balanced with --watch
    #[command(after_help = REBALANCE_EXAMPLES)]
    Rebalance(crate::rebalance::ClusterRebalanceArgs),
    /// List or cancel the reassignments in progress
    Reassignments(crate::rebalance::ReassignmentsArgs),
    /// Show the load of each shard of each broker
    Shards(shards::ShardsArgs),
    /// Show the shard and the load of each partition on each broker
    Partitions(placement::PartitionsArgs),
    /// Move a partition to another shard or log directory of the same broker
    MovePartition(placement::MoveArgs),
    /// Show or change the voters of the controller quorum
    #[command(subcommand)]
    Quorum(quorum::QuorumCommand),
    /// Show the feature levels, or finalize an upgrade
    Features(features::FeaturesArgs),
    /// Rebuild a cluster from its buckets after all disks were lost; run it for each controller before any node starts
    Restore(restore::RestoreArgs),
}

pub(crate) fn run(command: ClusterCommand) -> Result<(), CliError> {
    match command {
        ClusterCommand::Describe { connection } => describe(&connection),
        ClusterCommand::Health(args) => health::run(&args),
        ClusterCommand::Elect(args) => elect::run(&args),
        ClusterCommand::Bundle(args) => bundle::run(&args),
        ClusterCommand::Rebalance(args) => crate::rebalance::rebalance(&args),
        ClusterCommand::Reassignments(args) => crate::rebalance::reassignments(&args),
        ClusterCommand::Features(args) => features::run(&args),
        ClusterCommand::Quorum(command) => quorum::run(&command),
        ClusterCommand::Shards(args) => shards::run(&args),
        ClusterCommand::Partitions(args) => placement::list(&args),
        ClusterCommand::MovePartition(args) => placement::move_partition(&args),
        ClusterCommand::Restore(args) => restore::run(args),
    }
}

pub(crate) fn broker_json(broker: &DescribeClusterBroker) -> Value {
    json!({
        "id": broker.broker_id,
        "host": broker.host,
        "port": broker.port,
        "rack": broker.rack,
        "fenced": broker.is_fenced,
    })
}

fn describe(connection: &ConnectionArgs) -> Result<(), CliError> {
    let response = connection.connect()?.describe_cluster()?;
    let brokers: Value = response.brokers.iter().map(broker_json).collect();
    let value = json!({ "cluster_id": response.cluster_id, "brokers": brokers });
    print(connection.output.format(), &value, || {
        let ids: Vec<i32> = response.brokers.iter().map(|broker| broker.broker_id).collect();
        format!("cluster {}\nbrokers {}; see `sakia broker list`\n", printable(&response.cluster_id), list(&ids))
    })
}
