//! `sakia topic alter`: adds partitions to a topic, and changes its configs or its replication factor.

use std::slice;
use std::time::Duration;

use clap::{ArgGroup, Args};
use sakia_client::ClusterClient;
use serde_json::json;

use crate::config::{Resource, ignored_json, ignored_text, parse_changes};
use crate::error::CliError;
use crate::output::{or_none, print, row, table};
use crate::rebalance::{self, PlanArgs};
use crate::retention;

pub(super) const EXAMPLES: &str = "\
Examples:
  # Increase the number of partitions to 12.
  sakia topic alter orders --partitions 12

  # Add replicas in other racks, with at most 50 MB/s per broker.
  sakia topic alter orders --replication-factor 3 --throttle 50MB

  # Check a new retention time, and the reset of another config, without applying them.
  sakia topic alter orders --set retention.ms=86400000 --delete retention.bytes --dry-run";

/// The changes that move no data. One command cannot combine them with a reassignment.
const CHANGES: [&str; 3] = ["partitions", "set", "deleted"];

#[derive(Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(CHANGES).arg("replication_factor")))]
#[command(mut_arg("throttle", |throttle| throttle.conflicts_with_all(CHANGES)))]
pub struct AlterArgs {
    /// Topic name
    topic: String,
    /// New total number of partitions, which can never be decreased
    #[arg(short, long, value_name = "N")]
    partitions: Option<i32>,
    /// Config to set; may be repeated
    #[arg(short, long, visible_alias = "config", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Config to reset to its default; may be repeated
    #[arg(short, long = "delete", value_name = "KEY")]
    deleted: Vec<String>,
    /// New number of replicas of each partition, which are spread over the racks
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(conflicts_with_all = CHANGES)]
    replication_factor: Option<u16>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(super) fn run(args: &AlterArgs) -> Result<(), CliError> {
    let topic = &args.topic;
    if let Some(factor) = args.replication_factor {
        return rebalance::change_replication_factor(topic, factor.into(), &args.plan);
    }
    let configs = parse_changes(&args.set, &args.deleted)?;
    let mut cluster = ClusterClient::connect(args.plan.connection.bootstrap()?, Duration::ZERO)?;
    let old_count = cluster.partitions(slice::from_ref(topic))?.last().map_or(0, |(_, index)| index + 1);
    let new_count = args.partitions.filter(|count| *count != old_count);
    if new_count.is_some_and(|count| count < old_count) {
        let reason = "partitions cannot be removed, so copy the records to a new topic instead";
        return Err(CliError::failed(format!("topic {topic} has {old_count} partitions; {reason}")));
    }
    let mut client = args.plan.connection.connect()?;
    let resource = Resource::Topic(topic.clone());
    let keys: Vec<&str> = configs.iter().map(|config| config.name.as_str()).collect();
    let old_values = if keys.is_empty() { Default::default() } else { client.topic_configs(topic, &keys)? };
    // Brokers accept the deletion of any name, so a misspelled one would appear to succeed.
    if let Some(name) = args.deleted.iter().find(|name| !old_values.contains_key(*name)) {
        let remedy = format!("`sakia config describe {topic}` shows its configs");
        return Err(CliError::failed(format!("topic {topic} has no config {name} to reset; {remedy}")));
    }

    // The changes take two requests. Validating the second one first means that a mistake changes nothing.
    if let Some(count) = new_count {
        client.create_partitions(topic, count, true)?;
    }
    if !args.plan.dry_run {
        retention::confirm(&resource, &configs, args.plan.confirm, &args.plan.connection)?;
    }
    if !configs.is_empty() {
        resource.alter(&mut client, configs.clone(), args.plan.dry_run)?;
    }
    if let Some(count) = new_count
        && !args.plan.dry_run
    {
        let applied = if configs.is_empty() { "" } else { "; the configs were changed" };
        client.create_partitions(topic, count, false).map_err(|error| CliError::failed(format!("{error}{applied}")))?;
    }

    let ignored =
        resource.ignored_keys(&mut client, configs.iter().map(|it| (it.name.as_str(), it.value.as_deref())))?;
    let changes = configs
        .iter()
        .map(|config| json!({ "name": config.name, "old": old_values.get(&config.name), "new": config.value }));
    let value = json!({
        "topic": topic,
        "dry_run": args.plan.dry_run,
        "partitions": { "old": old_count, "new": new_count.unwrap_or(old_count) },
        "configs": changes.collect::<Vec<_>>(),
        "no_effect": ignored_json(&ignored),
    });
    print(args.plan.connection.output.format(), &value, || {
        let mut rows = Vec::from_iter(new_count.map(|count| row([&"partitions", &old_count, &count])));
        rows.extend(configs.iter().map(|config| {
            let old = or_none(old_values.get(&config.name));
            row([&config.name, &old, &config.value.as_deref().unwrap_or("(default)")])
        }));
        if rows.is_empty() {
            return format!("topic {topic} already has this number of partitions\n");
        }
        let mut text = table(&["setting", "old", "new"], rows);
        if new_count.is_some() {
            text.push_str("with more partitions, keys map to other partitions; existing records do not move\n");
        }
        if args.plan.dry_run {
            format!("{text}the changes to topic {topic} are valid; nothing was changed\n")
        } else {
            format!("{text}altered topic {topic}\n{}", ignored_text(&ignored))
        }
    })
}
