//! `sakia broker`: lists the brokers, prepares one for a stop, and removes one from the cluster.

mod maintenance;
mod status;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use sakia_admin::format;
use serde_json::{Value, json};

pub(crate) use self::status::{BrokerDescription, BrokerState};
use crate::cluster::survey::{Survey, TimeoutArgs};
use crate::error::CliError;
use crate::internal::InternalArgs;
use crate::output::{or_none, print, printable, row, table_with_numbers};
use crate::prompt::ConfirmArgs;
use crate::rebalance::{self, RebalanceArgs};
use crate::{ConnectionArgs, cluster};

#[derive(Subcommand)]
pub enum BrokerCommand {
    /// List the brokers with their zones, states and loads
    #[command(after_help = "\
Examples:
  # Show how leaders, replicas and bytes are spread over the brokers.
  sakia broker list")]
    List(ListArgs),
    /// Move leadership off a broker before you stop it, and back afterwards
    #[command(subcommand)]
    Maintenance(maintenance::MaintenanceCommand),
    /// Move all partitions off a running or dead broker, and unregister it
    #[command(after_help = "\
Examples:
  # Show where the partitions of broker 4 would go.
  sakia broker decommission 4 --dry-run
  # Move them with at most 50 MB/s per broker, and unregister the broker.
  sakia broker decommission 4 --throttle 50MB")]
    Decommission {
        #[command(flatten)]
        broker: BrokerArg,
        #[command(flatten)]
        args: RebalanceArgs,
    },
    /// Give up a stopped broker without moving its partitions
    #[command(after_help = "\
Examples:
  # Stop waiting for a broker whose disks are gone for good.
  sakia broker unregister 4")]
    Unregister {
        #[command(flatten)]
        broker: BrokerArg,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

#[derive(Args)]
pub struct BrokerArg {
    /// The broker's node.id
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    id: i32,
}

#[derive(Args)]
pub struct ListArgs {
    #[command(flatten)]
    internal: InternalArgs,
    #[command(flatten)]
    requests: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) fn run(command: BrokerCommand) -> Result<(), CliError> {
    match command {
        BrokerCommand::List(args) => list(&args),
        BrokerCommand::Maintenance(command) => maintenance::run(command),
        BrokerCommand::Decommission { broker, args } => rebalance::decommission(broker.id, &args),
        BrokerCommand::Unregister { broker, confirm, connection } => unregister(broker.id, confirm, &connection),
    }
}

/// Returns the status of each broker that reports it, and a message about each unfenced one that does not.
fn read_statuses(survey: &Survey) -> (BTreeMap<i32, BrokerDescription>, Vec<String>) {
    let mut statuses = BTreeMap::new();
    let mut failures = Vec::new();
    for (id, result) in survey.on_each_broker(BrokerDescription::read) {
        match result {
            Ok(status) => drop(statuses.insert(id, status)),
            Err(error) => failures.push(printable(&format!("the state of broker {id} is unknown: {error}"))),
        }
    }
    (statuses, failures)
}

fn list(args: &ListArgs) -> Result<(), CliError> {
    let survey = Survey::start(args.connection.bootstrap()?, args.requests.request_timeout)?;
    let (statuses, failures) = read_statuses(&survey);
    failures.iter().for_each(|failure| eprintln!("warning: {failure}"));
    let topics = survey.topics.iter().filter(|topic| args.internal.shows(topic.name.as_deref().unwrap_or_default()));
    let partitions: Vec<_> = topics.flat_map(|topic| &topic.partitions).collect();
    let mut values = Vec::new();
    let mut rows = Vec::new();
    for broker in &survey.brokers {
        let id = broker.broker_id;
        let status = statuses.get(&id);
        let state = if broker.is_fenced { Some(BrokerState::Fenced) } else { status.map(|status| status.state) };
        let state = state.map_or_else(|| "unknown".to_owned(), |state| state.to_string());
        let leaders = partitions.iter().filter(|partition| partition.leader_id == id).count();
        let replicas = partitions.iter().filter(|partition| partition.replica_nodes.contains(&id)).count();
        let bytes: Option<u64> = status.map(|status| {
            status.sizes.iter().filter(|((topic, _), _)| args.internal.shows(topic)).map(|(_, size)| size).sum()
        });
        let mut value = cluster::broker_json(broker);
        value["state"] = json!(state);
        value["leaders"] = json!(leaders);
        value["replicas"] = json!(replicas);
        value["bytes"] = json!(bytes);
        values.push(value);
        let address = format!("{}:{}", broker.host, broker.port);
        let size = or_none(bytes.map(|bytes| format::bytes(bytes as f64)));
        rows.push(row([&id, &address, &or_none(broker.rack.as_deref()), &state, &leaders, &replicas, &size]));
    }
    print(args.connection.output.format(), &Value::from(values), || {
        table_with_numbers(&["broker", "address", "zone", "state", "leaders", "replicas", "size"], 4..7, rows)
    })
}

fn unregister(id: i32, confirm: ConfirmArgs, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut client = connection.connect()?;
    let brokers = client.describe_cluster()?.brokers;
    if !brokers.iter().any(|broker| broker.broker_id == id && broker.is_fenced) {
        let remedy = "`sakia broker list` shows the states, and `sakia broker decommission` removes a running broker";
        return Err(CliError::failed(format!("broker {id} is not a registered broker that is down; {remedy}")));
    }
    confirm.confirm(&format!("Records that only broker {id} has can then be lost. Unregister it?"))?;
    client.unregister_broker(id)?;
    print(connection.output.format(), &json!({ "unregistered": id }), || {
        format!("broker {id} is unregistered; `sakia cluster rebalance` replaces its replicas\n")
    })
}
