//! `sakia cluster restore`: rebuilds a cluster from its buckets after all of its disks were lost.
//!
//! This file parses the arguments and prints the report. The restore itself is [`sakia_wal::restore`].

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use sakia_admin::format::{self, quantity};
use sakia_config::{BrokerConfig, ProcessRole};
use sakia_metadata::image::WalAck;
use sakia_protocol::ids::{BrokerId, Uuid};
use sakia_store::open::OpenedStore;
use sakia_wal::restore::{
    BucketLocation, NewBroker, OffsetRange, PartitionReport, RecordSource, RestoreBuckets, RestoreError,
    RestoreOptions, RestoreOutcome, RestoreReport, TopicLoss, restore,
};
use serde_json::{Value, json};

use crate::error::CliError;
use crate::output::{or_none, print, row, table};
use crate::progress::{Progress, Unit};
use crate::prompt::ConfirmArgs;
use crate::store::{block_on_shard, open, open_all_for_tool};
use crate::{OutputArgs, host, properties};

const EXAMPLES: &str = "\
Examples:
  # Show what the buckets hold and what would be lost.
  sakia cluster restore --config controller.properties \\
      --wal-url \"$WAL_URL\" --tiered-url \"$TIERED_URL\" --dry-run
  # Restore it. Repeat this for each controller, and then start all nodes.
  sakia cluster restore --config controller.properties \\
      --wal-url \"$WAL_URL\" --tiered-url \"$TIERED_URL\"";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct RestoreArgs {
    /// Config file of the controller whose empty directory receives the metadata
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a config from the file or the environment; may be repeated
    #[arg(long = "override", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// The brokers' remote.wal.storage.url, unless the config has it
    #[arg(long, value_name = "URLS")]
    wal_url: Option<String>,
    /// The brokers' remote.log.storage.url, unless the config has it
    #[arg(long, value_name = "URL")]
    tiered_url: Option<String>,
    /// The cluster to restore, if the buckets hold several
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    cluster_id: Option<String>,
    /// The incarnation to restore, if the buckets hold several with the same cluster ID
    #[arg(long, value_name = "ID", allow_hyphen_values = true, value_parser = parse_incarnation)]
    incarnation: Option<Uuid>,
    /// Assign the partitions to these brokers instead of the lost ones
    #[arg(long, value_name = "ID[:RACK],…", value_delimiter = ',', value_parser = parse_broker)]
    brokers: Vec<NewBroker>,
    /// Restore even if objects are missing from the buckets or are corrupt, and give up their records
    #[arg(long)]
    accept_loss: bool,
    /// The URLs are those of copies of the buckets, so the cluster may be running
    #[arg(long)]
    rehearsal: bool,
    /// Only show what would be restored
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    output: OutputArgs,
}

fn parse_incarnation(text: &str) -> Result<Uuid, &'static str> {
    Uuid::parse(text).ok_or("an incarnation has 22 characters, like a cluster ID")
}

fn parse_broker(text: &str) -> Result<NewBroker, &'static str> {
    let (id, rack) = text.split_once(':').map_or((text, None), |(id, rack)| (id, Some(rack.to_owned())));
    let id =
        id.trim().parse().ok().and_then(BrokerId::from_wire).ok_or("expected a node.id, such as 1 or 1:us-east-1a")?;
    Ok(NewBroker { id, rack })
}

pub(super) fn run(args: RestoreArgs) -> Result<(), CliError> {
    let texts = properties::read(args.config.as_deref(), &args.overrides)?;
    let (config, _) = BrokerConfig::for_host(host::detect(), &texts).map_err(CliError::invalid)?;
    if !config.has_role(ProcessRole::Controller) {
        return Err(CliError::invalid("the config is not that of a controller; brokers only need empty directories"));
    }
    // Any other controller discards the restored image when it starts, and waits for a quorum that nobody founds.
    let is_founder = config.quorum.is_standalone || config.quorum.voters.iter().any(|voter| voter.id == config.node_id);
    if !is_founder && !args.dry_run {
        return Err(CliError::invalid(
            "this controller only joins an existing quorum, so it cannot start the restored cluster. Set \
             initial.controllers to the same list of id@host:port on each controller that you restore",
        ));
    }
    crate::io_driver::select(&config)?;
    let wal_url = args.wal_url.or_else(|| config.wal.enabled.then(|| config.wal.url.clone()));
    let tiered_url =
        args.tiered_url.or_else(|| config.tiered_storage.enabled.then(|| config.tiered_storage.url.clone()));
    if wal_url.is_none() && tiered_url.is_none() {
        return Err(CliError::invalid("name the lost cluster's buckets with --wal-url and --tiered-url"));
    }
    let wal = wal_url.as_deref().map(open_all_for_tool).transpose()?.unwrap_or_default();
    let tiered = tiered_url.as_deref().map(open).transpose()?;
    if !args.dry_run {
        let dir = config.metadata_log_dir.display();
        args.confirm.confirm(&format!(
            "Restore the cluster into {dir}? Records that were only on its disks are lost, as --dry-run shows, and no \
             node may start with its old data again."
        ))?;
    }
    let progress = Progress::new(
        args.output.format(),
        "reading the buckets, and checking that no cluster uses them",
        Unit::None,
        None,
    );
    let options = RestoreOptions {
        config: Arc::new(config),
        cluster_id: args.cluster_id,
        incarnation: args.incarnation,
        brokers: args.brokers,
        accepts_loss: args.accept_loss,
        is_rehearsal: args.rehearsal,
        is_dry_run: args.dry_run,
    };
    let (outcome, report) = block_on_shard(move || async move {
        let locate = |OpenedStore { store, prefix, .. }| BucketLocation { store: Rc::new(store), prefix };
        let buckets = RestoreBuckets { wal: wal.into_iter().map(locate).collect(), tiered: tiered.map(locate) };
        restore(&buckets, &options).await.map_err(|error| match error {
            RestoreError::Store { .. } | RestoreError::Disk { .. } => CliError::failed(error),
            _ => CliError::invalid(error),
        })
    })??;
    drop(progress);
    print(args.output.format(), &to_json(outcome, &report), || to_text(outcome, &report))?;
    if outcome == RestoreOutcome::LossNotAccepted {
        return Err(CliError::failed(
            "the buckets lack records that they should have, or have topics that the backup does not. Bring back any \
             missing or corrupt objects; --accept-loss restores the cluster without them",
        ));
    }
    Ok(())
}

fn to_json(outcome: RestoreOutcome, report: &RestoreReport) -> Value {
    let range = |range: &OffsetRange| json!({ "start_offset": range.start.get(), "end_offset": range.end.get() });
    let recovered = |(offsets, source): &(OffsetRange, RecordSource)| {
        let mut value = range(offsets);
        value["source"] = json!(match source {
            RecordSource::TieredStorage => "tiered_storage",
            RecordSource::RemoteWal => "remote_wal",
            RecordSource::Backup(_) => "backup",
        });
        if let RecordSource::Backup(taken_at_ms) = source {
            value["timestamp_ms"] = json!(taken_at_ms);
        }
        value
    };
    let partitions = report.partitions.iter().map(|partition| {
        json!({
            "topic": partition.topic,
            "partition": partition.partition.get(),
            "ack": partition.ack.name(),
            "log_start_offset": partition.log.start.get(),
            "log_end_offset": partition.log.end.get(),
            "recovered": partition.recovered.iter().map(recovered).collect::<Value>(),
            "lost": partition.lost.iter().map(range).collect::<Value>(),
            "may_have_lost_later_records": partition.ack == WalAck::Replica,
        })
    });
    let clamped = report.clamped_offsets.iter().map(|clamped| {
        json!({
            "group": clamped.group,
            "topic": clamped.topic,
            "partition": clamped.partition.get(),
            "committed_offset": clamped.committed.get(),
            "restored_offset": clamped.restored.get(),
        })
    });
    let losses = report.losses().map(|loss| {
        json!({
            "topic": loss.topic,
            "recovered_offsets": loss.recovered,
            "lost_offsets": loss.lost,
            "may_have_lost_later_records": loss.may_have_lost_later_records,
        })
    });
    let is_done = outcome == RestoreOutcome::Restored;
    json!({
        "done": is_done,
        "restore_id": is_done.then(|| report.restore_id.to_string()),
        "cluster_id": report.cluster_id,
        "incarnation": report.incarnation.to_string(),
        "backup": { "metadata_index": report.backup_index.get(), "timestamp_ms": report.backup_time_ms },
        "partitions": partitions.collect::<Value>(),
        "groups": report.groups,
        "offsets": report.offsets,
        "clamped_offsets": clamped.collect::<Value>(),
        "lossless": report.is_lossless(),
        "losses": losses.collect::<Value>(),
        "corrupt_objects": report.corrupt_objects,
        "unknown_topics": report.unknown_topics,
        "warnings": report.warnings,
    })
}

fn to_text(outcome: RestoreOutcome, report: &RestoreReport) -> String {
    let age = age_of(report.backup_time_ms);
    let rows = report.partitions.iter().map(partition_row);
    let mut lines = vec![
        format!("cluster {}, incarnation {}", report.cluster_id, report.incarnation),
        format!("metadata backup at index {}, written {age} ago", report.backup_index),
        table(&["topic", "partition", "ack", "recovered", "lost"], rows).trim_end().to_owned(),
        format!("groups: {}, committed offsets: {}", report.groups, report.offsets),
    ];
    lines.extend(report.clamped_offsets.iter().map(|clamped| {
        let partition = format!("{}-{}", clamped.topic, clamped.partition);
        format!(
            "group {} resumes {partition} at offset {} instead of {}",
            clamped.group, clamped.restored, clamped.committed
        )
    }));
    lines.extend(report.warnings.iter().map(|warning| format!("warning: {warning}")));
    let summary = if report.is_lossless() {
        "no record with acks=all is known to be lost"
    } else {
        "records are lost or may be lost:"
    };
    lines.push(summary.to_owned());
    lines.extend(report.losses().map(loss_line));
    lines.extend(report.unknown_topics.iter().map(|topic| {
        format!("  {topic}: partitions that were deleted, or created after the backup, are not restored")
    }));
    lines.extend(
        report
            .corrupt_objects
            .iter()
            .map(|key| format!("  object {key} is corrupt or incomplete, and its contents are not restored")),
    );
    lines.push(match outcome {
        RestoreOutcome::Restored => format!(
            "installed restore {}; run this command for every other controller, and then start all nodes",
            report.restore_id
        ),
        RestoreOutcome::DryRun | RestoreOutcome::LossNotAccepted => "nothing was changed".to_owned(),
    });
    lines.join("\n") + "\n"
}

/// Describes the time that has passed since `time_ms`, in milliseconds since the Unix epoch.
fn age_of(time_ms: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(u64::try_from(time_ms).unwrap_or(0));
    format::duration(SystemTime::now().duration_since(time).unwrap_or_default())
}

fn loss_line(TopicLoss { topic, recovered, lost, may_have_lost_later_records }: TopicLoss<'_>) -> String {
    let lost = match (recovered, lost, may_have_lost_later_records) {
        (_, _, false) => format!("{lost} lost"),
        (0, 0, true) => "all that it had are lost".to_owned(),
        (_, 0, true) => "any later ones are lost".to_owned(),
        (_, _, true) => format!("at least {lost} lost"),
    };
    format!("  {topic}: {} recovered, {lost}", quantity(recovered, "offset"))
}

fn partition_row(partition: &PartitionReport) -> Vec<String> {
    let range = |range: &OffsetRange| format!("{}..{}", range.start, range.end);
    let join = |parts: Vec<String>| or_none((!parts.is_empty()).then(|| parts.join(", ")));
    let recovered = partition.recovered.iter().map(|(offsets, source)| {
        let source = match source {
            RecordSource::TieredStorage => "tiered".to_owned(),
            RecordSource::RemoteWal => "WAL".to_owned(),
            RecordSource::Backup(taken_at_ms) => format!("backup, {} old", age_of(*taken_at_ms)),
        };
        format!("{} ({source})", range(offsets))
    });
    let mut lost: Vec<String> = partition.lost.iter().map(range).collect();
    if partition.ack == WalAck::Replica {
        let known_end = partition.lost.last().map_or(partition.log.end, |last| last.end.max(partition.log.end));
        lost.push(format!("any from {known_end}"));
    }
    row([&partition.topic, &partition.partition, &partition.ack.name(), &join(recovered.collect()), &join(lost)])
}
