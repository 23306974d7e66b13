//! `sakia group`: lists, describes and deletes groups, and changes their offsets.

mod delete;
mod describe;
mod lag;
mod progress;
mod seek;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Subcommand;
use sakia_admin::format::quantity;
use sakia_admin::lag::Lag;
use sakia_client::{Client, ClientError, ClusterClient, PartitionOffsets};
use sakia_protocol::messages::list_groups::ListedGroup;
use serde_json::json;

use self::lag::Leaders;
use self::progress::Progress;
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, printable, row, table_with_numbers};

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
    /// Show a group's members and offsets, and how far it is behind and why
    #[command(after_help = "\
Examples:
  # Show the lag, the rates of each topic, and whether a quota throttles the members.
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
        GroupCommand::Describe { group, connection } => describe::run(&group, &connection),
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
    let mut descriptions = BTreeMap::new();
    let result = for_each_broker(connection, |client, broker, listed| {
        let mut progress = Progress::read_all(client, &listed)?;
        let active =
            listed.iter().filter(|group| group.group_state != "Empty" && progress.contains_key(&group.group_id));
        descriptions.extend(client.describe_groups(active)?.into_iter().map(|group| (group.group_id.clone(), group)));
        groups.extend(listed.into_iter().map(|it| (progress.remove(&it.group_id).unwrap_or_default(), it, broker)));
        Ok(())
    });
    if groups.is_empty() && result.is_err() {
        return result;
    }
    groups.sort_unstable_by(|(_, a, _), (_, b, _)| a.group_id.cmp(&b.group_id));
    let described = || groups.iter().map(|(progress, group, _)| (progress, descriptions.get(&group.group_id)));
    let mut leaders = Leaders::find(connection.bootstrap()?, described())?;
    let logs = leaders.log_bounds();
    let lags: Vec<Lag> = described()
        .map(|(progress, group)| leaders.offsets_of(progress, group).0.values().map(|it| logs.of_topic(it)).collect())
        .collect();
    let values = groups.iter().zip(&lags).map(|((_, group, broker), lag)| {
        json!({
            "group": group.group_id,
            "type": group.group_type,
            "state": group.group_state,
            "protocol_type": group.protocol_type,
            "coordinator": broker,
            "total_lag": lag.exact(),
            "min_lag": lag.min(),
            "max_lag": lag.max(),
        })
    });
    print(connection.output.format(), &values.collect(), || {
        let rows = groups.iter().zip(&lags).map(|((_, group, broker), lag)| {
            let lag = or_none(lag.to_text());
            row([&group.group_id, &group.group_type, &group.group_state, &group.protocol_type, broker, &lag])
        });
        table_with_numbers(&["group", "type", "state", "protocol type", "coordinator", "lag"], 5..6, rows)
    })?;
    result
}
