//! `sakia group`: lists and describes consumer groups.

use clap::Subcommand;
use sakia_protocol::messages::describe_groups::{DescribeGroupsRequest, DescribedGroup};
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListedGroup};
use serde_json::{Value, json};

use crate::Asking;
use crate::client::{Bootstrap, Client, address_of, check};
use crate::failure::Failure;
use crate::lag::{self, PartitionLag};
use crate::output::{or_none, print, row, table};

/// Subcommands of `sakia group`.
#[derive(Subcommand)]
pub(crate) enum GroupCommand {
    /// List consumer groups
    List {
        #[command(flatten)]
        asking: Asking,
    },
    /// Show a group's state, members, offsets and lag
    Describe {
        /// Group id
        group: String,
        #[command(flatten)]
        asking: Asking,
    },
}

pub(crate) fn run(command: GroupCommand) -> Result<(), Failure> {
    match command {
        GroupCommand::List { asking } => names(&asking),
        GroupCommand::Describe { group, asking } => describe(&group, &asking),
    }
}

/// Lists the groups that each broker coordinates, and calls `visit` with the connection, the broker id and the groups.
pub(crate) fn on_each_broker(
    asking: &Asking,
    mut take: impl FnMut(&mut Client, i32, Vec<ListedGroup>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for broker in asking.connect()?.metadata(Some(&[]))?.brokers {
        let mut client = Client::connect(&address_of(&broker)?)?;
        let answer = client.ask(&ListGroupsRequest::default())?;
        check(answer.error_code, &format!("groups of broker {}", broker.node_id), None)?;
        take(&mut client, broker.node_id, answer.groups)?;
    }
    Ok(())
}

fn names(asking: &Asking) -> Result<(), Failure> {
    let mut groups = Vec::new();
    on_each_broker(asking, |_, broker, listed| {
        groups.extend(listed.into_iter().map(|group| (group, broker)));
        Ok(())
    })?;
    groups.sort_unstable_by(|(a, _), (b, _)| a.group_id.cmp(&b.group_id));
    let value: Vec<Value> = groups
        .iter()
        .map(|(group, broker)| {
            json!({
                "group": group.group_id,
                "state": group.group_state,
                "protocol_type": group.protocol_type,
                "coordinator": broker,
            })
        })
        .collect();
    print(asking.shown.form(), &json!(value), || {
        let mut rows = vec![row([&"group", &"state", &"protocol type", &"coordinator"])];
        let cells = groups
            .iter()
            .map(|(group, broker)| row([&group.group_id, &group.group_state, &group.protocol_type, broker]));
        rows.extend(cells);
        table(&rows)
    })
}

/// Returns the address of the group's coordinator.
fn coordinator(client: &mut Client, group: &str) -> Result<Bootstrap, Failure> {
    // Versions below 4 take one key and later versions take a list. The encoder writes only the field that applies.
    let request = FindCoordinatorRequest {
        key: group.to_owned(),
        coordinator_keys: vec![group.to_owned()],
        ..Default::default()
    };
    let answer = client.ask(&request)?;
    let (code, why, host, port) = match answer.coordinators.first() {
        Some(found) => (found.error_code, found.error_message.clone(), found.host.clone(), found.port),
        None => (answer.error_code, answer.error_message, answer.host, answer.port),
    };
    check(code, &format!("coordinator of group {group}"), why.as_deref())?;
    let port = u16::try_from(port).map_err(|_| Failure::failed("the coordinator advertises an invalid port"))?;
    Ok(Bootstrap::new(&host, port))
}

fn describe(group: &str, asking: &Asking) -> Result<(), Failure> {
    let address = coordinator(&mut asking.connect()?, group)?;
    let request = DescribeGroupsRequest { groups: vec![group.to_owned()], ..Default::default() };
    let mut client = Client::connect(&address)?;
    let answer = client.ask(&request)?;
    let found =
        answer.groups.first().ok_or_else(|| Failure::failed(format!("group {group}: the response is empty")))?;
    check(found.error_code, &format!("group {group}"), found.error_message.as_deref())?;
    let lags = lag::ask(found, &mut client)?;
    print(asking.shown.form(), &value_of(found, &address, &lags), || text_of(found, &address, &lags))
}

fn value_of(group: &DescribedGroup, coordinator: &Bootstrap, lags: &[PartitionLag]) -> Value {
    let members = group.members.iter().map(|member| {
        json!({
            "member": member.member_id,
            "instance": member.group_instance_id,
            "client": member.client_id,
            "host": member.client_host,
        })
    });
    json!({
        "group": group.group_id,
        "state": group.group_state,
        "protocol_type": group.protocol_type,
        "protocol": group.protocol_data,
        "coordinator": coordinator.to_string(),
        "members": members.collect::<Vec<_>>(),
        "partitions": lag::value_of(lags),
    })
}

fn text_of(group: &DescribedGroup, coordinator: &Bootstrap, lags: &[PartitionLag]) -> String {
    let mut rows = vec![row([&"member", &"instance", &"client", &"host"])];
    rows.extend(group.members.iter().map(|member| {
        let instance = or_none(member.group_instance_id.as_deref());
        row([&member.member_id, &instance, &member.client_id, &member.client_host])
    }));
    let protocol = if group.protocol_data.is_empty() { "none" } else { &group.protocol_data };
    format!(
        "group {}: {}, assignor {protocol}, coordinator {coordinator}\n{}\n{}",
        group.group_id,
        group.group_state,
        table(&rows),
        lag::text_of(lags)
    )
}
