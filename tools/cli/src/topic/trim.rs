//! `sakia topic trim`: deletes the oldest records of partitions by advancing their log start offsets.

use std::slice;
use std::time::{Duration, SystemTime};

use clap::Args;
use sakia_admin::format::quantity;
use sakia_client::{ClusterClient, Isolation, PartitionOffsets, partition_name};
use serde::Serialize;
use serde_json::json;

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{self, OutputFormat, print, row, table};
use crate::position::{self, LogRanges, PartitionArgs, Position};
use crate::prompt::ConfirmArgs;

pub(super) const EXAMPLES: &str = "\
Examples:
  # Show how many records are older than a week.
  sakia topic trim orders --before 7d --dry-run

  # Delete the records before offset 1000 of partition 2.
  sakia topic trim orders --partition 2 --before 1000

  # Delete all records, and keep the topic and its configs.
  sakia topic trim orders --before end --yes";

/// How long the command waits for partition leaders.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
pub struct TrimArgs {
    /// Topic name
    topic: String,
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    #[arg(help = format!("Delete the records before {}", position::SYNTAX))]
    before: Position,
    #[command(flatten)]
    partitions: PartitionArgs,
    /// Show what would be deleted
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The planned or completed change of one partition.
#[derive(Serialize)]
struct PartitionTrim {
    partition: i32,
    old_start_offset: i64,
    new_start_offset: i64,
    end_offset: i64,
    /// The number of offsets. Transaction markers and compacted records make the number of records smaller.
    records: i64,
}

pub(super) fn run(args: &TrimArgs) -> Result<(), CliError> {
    let topic = &args.topic;
    let format = args.connection.output.format();
    check_not_in_future(args.before, position::timestamp_ms(SystemTime::now()))?;
    let mut cluster = ClusterClient::connect(args.connection.bootstrap()?, RETRY_TIMEOUT)?;
    let mut trims = plan(&mut cluster, args)?;
    let total = |trims: &[PartitionTrim]| trims.iter().map(|trim| trim.records).sum::<i64>();
    let summary = |trims: &[PartitionTrim]| {
        format!("{} from {} of {topic}", quantity(total(trims), "record"), quantity(trims.len(), "partition"))
    };
    if format == OutputFormat::Text && !trims.is_empty() {
        output::write(&to_text(&trims))?;
    }
    let mut failure = None;
    if !args.dry_run && !trims.is_empty() {
        args.confirm.confirm(&format!("Delete {} permanently?", summary(&trims)))?;
        // Even for `end`, the offsets are explicit, so that records that arrive after the question are kept.
        let offsets = trims.iter().map(|trim| ((topic.clone(), trim.partition), trim.new_start_offset));
        let results = cluster.delete_records(&offsets.collect::<PartitionOffsets>());
        trims.retain(|trim| results.values.contains_key(&(topic.clone(), trim.partition)));
        failure = results.error;
    }
    if failure.is_none() || !trims.is_empty() {
        let value = json!({ "topic": topic, "dry_run": args.dry_run, "records": total(&trims), "partitions": trims });
        print(format, &value, || {
            if trims.is_empty() {
                format!("topic {topic} has no records before this position\n")
            } else if args.dry_run {
                format!("would delete {}; nothing was changed\n", summary(&trims))
            } else {
                format!("deleted {}\n", summary(&trims))
            }
        })?;
    }
    failure.map_or(Ok(()), |error| Err(error.into()))
}

/// A mistyped year, or microseconds instead of milliseconds, would delete everything.
fn check_not_in_future(before: Position, now_ms: i64) -> Result<(), CliError> {
    match before {
        Position::Timestamp(time) if time > now_ms => Err(CliError::invalid(
            "the time is in the future; check its year, zone and unit, or pass `--before end` to delete all records",
        )),
        _ => Ok(()),
    }
}

/// Returns the partitions that have records to delete.
fn plan(cluster: &mut ClusterClient, args: &TrimArgs) -> Result<Vec<PartitionTrim>, CliError> {
    let partitions = args.partitions.select(cluster, slice::from_ref(&args.topic))?;
    let ranges = LogRanges::fetch(cluster, &partitions, Isolation::ReadUncommitted)?;
    // An offset is not limited to the end, because a mistyped one would then delete everything.
    if let Position::Offset(offset) = args.before
        && let Some((partition, range)) = ranges.by_partition.iter().find(|(_, range)| offset > range.end)
    {
        return Err(CliError::invalid(format!(
            "offset {offset} is beyond the end of {} at {}; select other partitions with --partition, or pass \
             `--before end` to delete all records",
            partition_name(partition),
            range.end
        )));
    }
    let offsets = ranges.resolve(cluster, args.before)?;
    let trims = ranges.by_partition.iter().map(|(partition, range)| PartitionTrim {
        partition: partition.1,
        old_start_offset: range.start,
        new_start_offset: offsets[partition],
        end_offset: range.end,
        records: offsets[partition] - range.start,
    });
    Ok(trims.filter(|trim| trim.records > 0).collect())
}

fn to_text(trims: &[PartitionTrim]) -> String {
    let rows = trims.iter().map(|trim| {
        row([&trim.partition, &trim.old_start_offset, &trim.new_start_offset, &trim.end_offset, &trim.records])
    });
    table(&["partition", "old start", "new start", "end", "records to delete"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_in_the_future_is_rejected() {
        let is_accepted = |text: &str| check_not_in_future(text.parse().unwrap(), 1_769_842_800_000).is_ok();
        assert!(
            ["@1769842800000", "@1769842800000000", "2026-01-31", "end", "1769842800000000"]
                .into_iter()
                .all(is_accepted)
        );
        assert!(
            !["@17698428000000", "@1769842801", "2062-01-31", "2026-01-31T07:00:00-01:00"].into_iter().any(is_accepted)
        );
    }
}
