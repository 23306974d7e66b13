//! `sakia group seek`: changes the committed offsets of a group that has no active members.

use clap::{ArgGroup, Args};
use sakia_admin::format::quantity;
use sakia_admin::lag::lag;
use sakia_client::{Client, ClusterClient, Isolation, PartitionOffsets, share_groups, topic_names};
use serde::Serialize;
use serde_json::json;

use super::progress::Progress;
use super::{RETRY_TIMEOUT, check_inactive};
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{self, OutputFormat, or_none, print, printable, row, table};
use crate::position::{self, LogRanges, PartitionArgs, Position};
use crate::prompt::ConfirmArgs;

pub(super) const EXAMPLES: &str = "\
Examples:
  # Show what it would take to process the last two hours again.
  sakia group seek billing --to 2h --dry-run

  # Skip one record that a consumer cannot process.
  sakia group seek billing --topic orders --partition 3 --shift 1

  # Start a new group where another one is.
  sakia group seek billing-v2 --to-group billing --yes";

#[derive(Args)]
#[command(group(ArgGroup::new("target").required(true).args(["to", "shift", "to_group"])))]
pub struct SeekArgs {
    /// Group id. A group that does not exist is created as a consumer group, or with the type of --to-group
    group: String,
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, help = format!("Move to {}", position::SYNTAX))]
    to: Option<Position>,
    /// Move forward by N offsets, or back if N is negative
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    shift: Option<i64>,
    /// Copy the offsets of another group
    #[arg(long, value_name = "GROUP")]
    to_group: Option<String>,
    /// Topics to seek in [default: those with committed offsets]
    #[arg(short, long = "topic", value_name = "TOPIC,…", value_delimiter = ',')]
    topics: Vec<String>,
    #[command(flatten)]
    partitions: PartitionArgs,
    /// Show the new offsets without committing them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Serialize)]
struct OffsetChange {
    topic: String,
    partition: i32,
    old_offset: Option<i64>,
    new_offset: i64,
    /// The lag at the new offset.
    lag: i64,
    /// The offset that was requested, if it is outside the log.
    requested_offset: Option<i64>,
}

pub(super) fn run(args: &SeekArgs) -> Result<(), CliError> {
    let group = &args.group;
    let format = args.connection.output.format();
    let mut cluster = ClusterClient::connect(args.connection.bootstrap()?, RETRY_TIMEOUT)?;
    let Progress { is_share, offsets: committed, .. } = Progress::find(&mut cluster, group)?;
    let other = args.to_group.as_ref().map(|other| Progress::find(&mut cluster, other)).transpose()?;
    let is_share = is_share || (committed.is_empty() && other.as_ref().is_some_and(|other| other.is_share));
    match check_inactive(&mut cluster, group) {
        Err(error) if args.dry_run => eprintln!("warning: {error}"),
        result => result?,
    }
    let changes = plan(&mut cluster, &committed, other.as_ref().map_or(&committed, |other| &other.offsets), args)?;
    if format == OutputFormat::Text {
        output::write(&to_text(&changes))?;
    }
    let summary = format!("{} of group {}", quantity(changes.len(), "offset"), printable(group));
    if !args.dry_run {
        args.confirm.confirm(&format!("Commit {summary}?"))?;
        let offsets = changes.iter().map(|change| ((change.topic.clone(), change.partition), change.new_offset));
        let offsets: PartitionOffsets = offsets.collect();
        let change = if is_share { share_groups::reset_offsets } else { Client::commit_offsets };
        cluster.on_coordinator(group, |client| change(client, group, &offsets))?;
    }
    print(format, &json!({ "group": group, "dry_run": args.dry_run, "partitions": changes }), || {
        if args.dry_run {
            format!("would commit {summary}; nothing was changed\n")
        } else {
            format!("committed {summary}\n")
        }
    })
}

fn plan(
    cluster: &mut ClusterClient,
    committed: &PartitionOffsets,
    base: &PartitionOffsets,
    args: &SeekArgs,
) -> Result<Vec<OffsetChange>, CliError> {
    let source = args.to_group.as_ref().unwrap_or(&args.group);
    let no_offsets = |remedy: &str| CliError::failed(format!("group {source} has no committed offsets{remedy}"));
    let topics = if args.topics.is_empty() { topic_names(base.keys()) } else { args.topics.clone() };
    if topics.is_empty() {
        let remedy = if args.to.is_some() { "; check its name, or pass --topic" } else { "; check its name" };
        return Err(no_offsets(remedy));
    }
    let mut partitions = args.partitions.select(cluster, &topics)?;
    if args.to.is_none() {
        let selected = partitions.len();
        partitions.retain(|partition| base.contains_key(partition));
        if partitions.is_empty() {
            return Err(no_offsets(" for the selected partitions"));
        }
        if partitions.len() < selected {
            let skipped = quantity(selected - partitions.len(), "partition");
            eprintln!("warning: skipping {skipped} for which group {} has no offset", printable(source));
        }
    }
    let ranges = LogRanges::fetch(cluster, &partitions, Isolation::ReadUncommitted)?;
    let targets = match args.to {
        Some(position) => ranges.resolve(cluster, position)?,
        None => base.clone(),
    };
    let changes = ranges.by_partition.iter().map(|(partition, range)| {
        let requested = match args.to {
            Some(Position::Offset(offset)) => offset,
            _ => targets[partition].saturating_add(args.shift.unwrap_or(0)),
        };
        let new_offset = range.clamp(requested);
        OffsetChange {
            topic: partition.0.clone(),
            partition: partition.1,
            old_offset: committed.get(partition).copied(),
            new_offset,
            lag: lag(new_offset, range.end),
            requested_offset: (requested != new_offset).then_some(requested),
        }
    });
    Ok(changes.collect())
}

fn to_text(changes: &[OffsetChange]) -> String {
    let rows = changes.iter().map(|change| {
        let note = match change.requested_offset {
            Some(offset) if offset < change.new_offset => format!("{offset} is before the start of the log"),
            Some(offset) => format!("{offset} is beyond the end of the log"),
            None => String::new(),
        };
        row([&change.topic, &change.partition, &or_none(change.old_offset), &change.new_offset, &change.lag, &note])
    });
    table(&["topic", "partition", "old offset", "new offset", "new lag", ""], rows)
}
