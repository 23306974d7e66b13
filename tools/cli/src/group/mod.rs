//! `sakia group`: lists, describes and deletes groups, and changes their offsets.

mod delete;
mod lag;
mod progress;
mod seek;

use std::time::Duration;

use clap::Subcommand;
use sakia_admin::format::quantity;
use sakia_client::{BrokerAddress, Client, ClientError, ClusterClient, GroupDescription, PartitionOffsets};
use sakia_protocol::messages::list_groups::ListedGroup;
use serde_json::{Value, json};

use self::lag::PartitionLag;
use self::progress::Progress;
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, printable, row, table, table_with_numbers};

/// How long the commands that change a group wait for its coordinator and for partition leaders.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Subcommand)]
pub enum GroupCommand {
    /// List groups with their lag
    #[command(after_help = "\
Examples:
  # List all groups with their states and their total lag.
  sakia group list")]
    List {
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show a group's state, members, offsets and lag
    #[command(after_help = "\
Examples:
  # Show the members and the lag of each partition.
  sakia group describe billing

  # Print only the total lag.
  sakia group describe billing --json | jq .total_lag")]
    Describe {
        /// Group id
        group: String,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Change the committed offsets of a group that has no active members
    #[command(after_help = seek::EXAMPLES)]
    Seek(seek::SeekArgs),
    /// Delete groups, or their offsets for some topics
    #[command(after_help = delete::EXAMPLES)]
    Delete(delete::DeleteArgs),
}

pub(crate) fn run(command: GroupCommand) -> Result<(), CliError> {
    match command {
        GroupCommand::List { connection } => list_groups(&connection),
        GroupCommand::Describe { group, connection } => describe(&group, &connection),
        GroupCommand::Seek(args) => seek::run(&args),
        GroupCommand::Delete(args) => delete::run(&args),
    }
}

/// Returns the committed offsets of a group, which are empty if the group does not exist.
pub(crate) fn committed_offsets(cluster: &mut ClusterClient, group: &str) -> Result<PartitionOffsets, CliError> {
    Ok(cluster.on_coordinator(group, |client| client.committed_offsets(group))?)
}

/// Fails if the group has members. The coordinator accepts offsets from outside only while it has none.
pub(crate) fn check_inactive(cluster: &mut ClusterClient, group: &str) -> Result<(), CliError> {
    let found = cluster.on_coordinator(group, |client| client.describe_group(group))?;
    let members = found.map_or_else(Vec::new, |found| found.members);
    let Some(first) = members.first() else { return Ok(()) };
    Err(CliError::failed(printable(&format!(
        "group {group} has {}, such as client {} on {}; stop its consumers first, because only members can commit \
         the offsets of an active group",
        quantity(members.len(), "active member"),
        first.client_id,
        first.client_host.trim_start_matches('/')
    ))))
}

/// Lists the groups that each broker coordinates, and calls `visit` with the connection, the broker id and the groups.
/// If a broker fails, the others are still visited.
pub(crate) fn for_each_broker(
    connection: &ConnectionArgs,
    mut visit: impl FnMut(&mut Client, i32, Vec<ListedGroup>) -> Result<(), ClientError>,
) -> Result<(), CliError> {
    let results = ClusterClient::connect(connection.bootstrap()?, Duration::ZERO)?.on_each_broker(|id, client| {
        let groups = client.list_groups()?;
        visit(client, id, groups)
    })?;
    let errors = results.into_iter().filter_map(|(id, result)| {
        result.err().map(|error| CliError::failed(format!("the groups of broker {id} are missing: {error}")))
    });
    CliError::combine(&Vec::from_iter(errors))
}

fn list_groups(connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut groups = Vec::new();
    let result = for_each_broker(connection, |client, broker, listed| {
        for group in listed {
            let progress = match Progress::read(client, &group.group_id, &group.group_type) {
                // The user may be allowed to list a group but not to describe it. Its lag is then unknown.
                Err(error) if error.code().is_some() => Progress::default(),
                result => result?,
            };
            groups.push((group, broker, progress));
        }
        Ok(())
    });
    if groups.is_empty() && result.is_err() {
        return result;
    }
    groups.sort_unstable_by(|(a, ..), (b, ..)| a.group_id.cmp(&b.group_id));
    let partitions = groups.iter().flat_map(|(.., progress)| progress.offsets.keys()).collect();
    let end_offsets = lag::end_offsets(connection.bootstrap()?, &partitions)?;
    let values = groups.iter().map(|(group, broker, progress)| {
        json!({
            "group": group.group_id,
            "type": group.group_type,
            "state": group.group_state,
            "protocol_type": group.protocol_type,
            "coordinator": broker,
            "total_lag": lag::total_of(progress, &end_offsets),
        })
    });
    print(connection.output.format(), &values.collect(), || {
        let rows = groups.iter().map(|(group, broker, progress)| {
            let lag = or_none(lag::total_of(progress, &end_offsets));
            row([&group.group_id, &group.group_type, &group.group_state, &group.protocol_type, broker, &lag])
        });
        table_with_numbers(&["group", "type", "state", "protocol type", "coordinator", "lag"], 5..6, rows)
    })?;
    result
}

fn describe(group: &str, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut bootstrap = connection.connect()?;
    let address = bootstrap.find_coordinator(group)?;
    let mut client = bootstrap.connect_to(&address)?;
    let missing = || CliError::failed(format!("group {group} does not exist; `sakia group list` shows the groups"));
    let found = &client.describe_group(group)?.ok_or_else(missing)?;
    let lags = lag::fetch(found, &mut client, connection.bootstrap()?)?;
    print(connection.output.format(), &to_json(found, &address, &lags), || to_text(found, &address, &lags))
}

fn to_json(group: &GroupDescription, coordinator: &BrokerAddress, lags: &[PartitionLag]) -> Value {
    let members = group.members.iter().map(|member| {
        json!({
            "member": member.member_id,
            "instance": member.instance_id,
            "client": member.client_id,
            "host": member.client_host,
        })
    });
    json!({
        "group": group.group_id,
        "type": group.group_type,
        "state": group.state,
        "protocol_type": group.protocol_type,
        "protocol": group.assignor,
        "coordinator": coordinator.to_string(),
        "members": members.collect::<Vec<_>>(),
        "partitions": lags,
        "total_lag": lag::total(lags),
    })
}

fn to_text(group: &GroupDescription, coordinator: &BrokerAddress, lags: &[PartitionLag]) -> String {
    let rows = group.members.iter().map(|member| {
        let instance = or_none(member.instance_id.as_deref());
        row([&member.member_id, &instance, &member.client_id, &member.client_host])
    });
    let protocol = printable(if group.assignor.is_empty() { "none" } else { &group.assignor });
    let members = if group.members.is_empty() {
        "the group has no members\n".to_owned()
    } else {
        table(&["member", "instance", "client", "host"], rows)
    };
    format!(
        "group {}: {}, type {}, assignor {protocol}, coordinator {coordinator}\n{members}\n{}",
        printable(&group.group_id),
        group.state,
        group.group_type,
        lag::to_text(lags)
    )
}
