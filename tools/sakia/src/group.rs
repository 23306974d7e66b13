//! `sakia group`: lists and describes consumer groups.

use clap::Subcommand;
use sakia_client::{BrokerAddress, Client, GroupDescription, check};
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListedGroup};
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::lag::{self, PartitionLag};
use crate::output::{or_none, print, row, table};

/// Subcommands of `sakia group`.
#[derive(Subcommand)]
pub(crate) enum GroupCommand {
    /// List consumer groups
    List {
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show a group's state, members, offsets and lag
    Describe {
        /// Group id
        group: String,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

pub(crate) fn run(command: GroupCommand) -> Result<(), CliError> {
    match command {
        GroupCommand::List { connection } => list_groups(&connection),
        GroupCommand::Describe { group, connection } => describe(&group, &connection),
    }
}

/// Lists the groups that each broker coordinates, and calls `visit` with the connection, the broker id and the groups.
pub(crate) fn for_each_broker(
    connection: &ConnectionArgs,
    mut visit: impl FnMut(&mut Client, i32, Vec<ListedGroup>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut bootstrap = connection.connect()?;
    for broker in bootstrap.metadata(Some(&[]))?.brokers {
        let mut client = bootstrap.connect_to(&BrokerAddress::of(&broker)?)?;
        let response = client.call(&ListGroupsRequest::default())?;
        check(response.error_code, &format!("groups of broker {}", broker.node_id), None)?;
        visit(&mut client, broker.node_id, response.groups)?;
    }
    Ok(())
}

fn list_groups(connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut groups = Vec::new();
    for_each_broker(connection, |_, broker, listed| {
        groups.extend(listed.into_iter().map(|group| (group, broker)));
        Ok(())
    })?;
    groups.sort_unstable_by(|(a, _), (b, _)| a.group_id.cmp(&b.group_id));
    let value: Vec<Value> = groups
        .iter()
        .map(|(group, broker)| {
            json!({
                "group": group.group_id,
                "type": group.group_type,
                "state": group.group_state,
                "protocol_type": group.protocol_type,
                "coordinator": broker,
            })
        })
        .collect();
    print(connection.output.format(), &json!(value), || {
        let mut rows = vec![row([&"group", &"type", &"state", &"protocol type", &"coordinator"])];
        let cells = groups.iter().map(|(group, broker)| {
            row([&group.group_id, &group.group_type, &group.group_state, &group.protocol_type, broker])
        });
        rows.extend(cells);
        table(&rows)
    })
}

fn describe(group: &str, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut bootstrap = connection.connect()?;
    let address = bootstrap.find_coordinator(group)?;
    let mut client = bootstrap.connect_to(&address)?;
    let missing = || CliError::failed(format!("group {group} does not exist; `sakia group list` shows the groups"));
    let found = &client.describe_group(group)?.ok_or_else(missing)?;
    let lags = lag::fetch(found, &mut client)?;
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
        "partitions": lag::to_json(lags),
    })
}

fn to_text(group: &GroupDescription, coordinator: &BrokerAddress, lags: &[PartitionLag]) -> String {
    let mut rows = vec![row([&"member", &"instance", &"client", &"host"])];
    rows.extend(group.members.iter().map(|member| {
        let instance = or_none(member.instance_id.as_deref());
        row([&member.member_id, &instance, &member.client_id, &member.client_host])
    }));
    let protocol = if group.assignor.is_empty() { "none" } else { &group.assignor };
    format!(
        "group {}: {}, type {}, assignor {protocol}, coordinator {coordinator}\n{}\n{}",
        group.group_id,
        group.state,
        group.group_type,
        table(&rows),
        lag::to_text(lags)
    )
}
