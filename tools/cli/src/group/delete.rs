//! `sakia group delete`: deletes whole groups, or their offsets for some topics.

use clap::Args;
use sakia_admin::format::quantity;
use sakia_client::{Client, ClusterClient, share_groups};
use serde_json::json;

use super::RETRY_TIMEOUT;
use super::progress::Progress;
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{print, print_deleted, printable};
use crate::position::PartitionArgs;
use crate::prompt::ConfirmArgs;

pub(super) const EXAMPLES: &str = "\
Examples:
  # Delete a group and all its offsets.
  sakia group delete billing

  # Delete only the offsets for a topic that the group no longer reads.
  sakia group delete billing --topic invoices --yes";

#[derive(Args)]
pub struct DeleteArgs {
    /// Group ids
    #[arg(required = true)]
    groups: Vec<String>,
    /// Keep the groups, and delete their offsets for these topics. No active member may subscribe to them
    #[arg(short, long = "topic", value_name = "TOPIC,…", value_delimiter = ',')]
    topics: Vec<String>,
    #[command(flatten)]
    partitions: PartitionArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) fn run(args: &DeleteArgs) -> Result<(), CliError> {
    if args.topics.is_empty() && !args.partitions.is_all() {
        return Err(CliError::invalid("--partition requires --topic"));
    }
    let mut cluster = ClusterClient::connect(args.connection.bootstrap()?, RETRY_TIMEOUT)?;
    if args.topics.is_empty() { delete_groups(&mut cluster, args) } else { delete_offsets(&mut cluster, args) }
}

fn delete_groups(cluster: &mut ClusterClient, args: &DeleteArgs) -> Result<(), CliError> {
    let (noun, pronoun) = if args.groups.len() == 1 { ("group", "its") } else { ("groups", "their") };
    let names = printable(&args.groups.join(", "));
    args.confirm.confirm(&format!("Delete {noun} {names} and all {pronoun} committed offsets?"))?;
    let delete_one = |group: &String| -> Result<String, CliError> {
        cluster.on_coordinator(group, |client| client.delete_group(group))?;
        Ok(group.clone())
    };
    print_deleted(args.connection.output.format(), args.groups.iter().map(delete_one))
}

fn delete_offsets(cluster: &mut ClusterClient, args: &DeleteArgs) -> Result<(), CliError> {
    let mut planned = Vec::new();
    for group in &args.groups {
        let Progress { is_share, mut offsets, .. } = Progress::find(cluster, group)?;
        if is_share && !args.partitions.is_all() {
            return Err(CliError::failed(format!(
                "share group {group} can delete its offsets only for whole topics; omit --partition"
            )));
        }
        offsets.retain(|(topic, index), _| args.topics.contains(topic) && args.partitions.contains(*index));
        if let Some(topic) = args.topics.iter().find(|name| !offsets.keys().any(|(topic, _)| topic == *name)) {
            return Err(CliError::failed(format!(
                "group {group} has no offsets to delete for topic {topic}; `sakia group describe` shows its offsets"
            )));
        }
        planned.push((group, is_share, offsets));
    }
    let count = quantity(planned.iter().map(|(.., offsets)| offsets.len()).sum::<usize>(), "committed offset");
    let groups = printable(&args.groups.join(", "));
    let topics = args.topics.join(", ");
    args.confirm.confirm(&format!("Delete {count} of {groups} for {topics}?"))?;
    let mut deleted = Vec::new();
    let mut text = String::new();
    let mut errors = Vec::new();
    for (group, is_share, offsets) in planned {
        // With one request per topic, a topic that is still subscribed does not obscure what was deleted.
        for name in &args.topics {
            let mut offsets = offsets.clone();
            offsets.retain(|(topic, _), _| topic == name);
            let delete = |client: &mut Client| {
                if is_share {
                    share_groups::delete_offsets(client, group, name)
                } else {
                    client.delete_offsets(group, &offsets)
                }
            };
            if let Err(error) = cluster.on_coordinator(group, delete) {
                errors.push(error.into());
                continue;
            }
            text +=
                &format!("deleted {} of group {} for {name}\n", quantity(offsets.len(), "offset"), printable(group));
            deleted.extend(offsets.iter().map(|((topic, partition), offset)| {
                json!({ "group": group, "topic": topic, "partition": partition, "offset": offset })
            }));
        }
    }
    if !deleted.is_empty() {
        print(args.connection.output.format(), &json!({ "deleted_offsets": deleted }), || text)?;
    }
    CliError::combine(&errors)
}
