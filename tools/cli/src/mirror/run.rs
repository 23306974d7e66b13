//! `sakia mirror run`: starts a mirror, and shows its progress until a signal arrives.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use sakia_admin::format;
use sakia_config::{TOPIC_KEYS, find_key};
use sakia_mirror::{Mirror, MirrorConfig, MirrorScope, MirrorSummary, NamePattern, Share, TopicOptions};
use serde_json::json;

use super::{SourceArgs, TopicArgs, check};
use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::output::{print_event, printable};
use crate::progress::{Progress, Unit};
use crate::{properties, stop};

pub(super) const EXAMPLES: &str = "\
Without topics, all are copied. The command keeps no state, so it can be stopped at any time.

Examples:
  # Copy all topics from Apache Kafka.
  sakia mirror run --source kafka-1:9092 -b sakia-1:9092

  # Copy some topics into tiered storage, as the first of two processes.
  sakia mirror run --regex 'orders.*' --source-config kafka.properties -b sakia-1:9092 \\
    --config remote.storage.enable=true --share 1/2";

const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between lines about the progress, if there is no bar.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args)]
pub struct RunArgs {
    #[command(flatten)]
    copy: CopyArgs,
    /// Copy only this share of the partitions, such as 2/3 in the second of three processes
    #[arg(long, default_value = "1/1", value_name = "NUMBER/COUNT")]
    share: Share,
    /// Threads that copy from each broker of the source
    #[arg(long, default_value = "2", value_name = "N", value_parser = value_parser!(u32).range(1..=64))]
    fetchers: u32,
    /// Seconds between two comparisons of the topics, ACLs and committed offsets
    #[arg(long, default_value = "5", value_name = "SECONDS", value_parser = value_parser!(u64).range(1..=3600))]
    sync_interval: u64,
}

/// The arguments of `run` and `check` that select what is copied.
#[derive(Args)]
pub(super) struct CopyArgs {
    #[command(flatten)]
    topics: TopicArgs,
    /// Copy the committed offsets of the groups whose whole name matches a regular expression
    #[arg(long, default_value = ".*", value_name = "REGEX")]
    groups: NamePattern,
    /// Do not copy ACLs
    #[arg(long)]
    no_acls: bool,
    /// Replicas of each new partition [default: as in the source, or one on each broker]
    #[arg(long, value_name = "N", value_parser = value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// Config to set on new topics instead of copying it; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    config: Vec<String>,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
}

impl CopyArgs {
    pub(super) fn scope(&self) -> Result<MirrorScope, CliError> {
        let mut topic_options = TopicOptions { replication_factor: self.replication_factor, ..Default::default() };
        for text in &self.config {
            let (key, value) = properties::key_value("--config", text)?;
            if find_key(TOPIC_KEYS, key).is_none() {
                return Err(CliError::invalid(format!("--config {key}: no such topic config; see `sakia settings`")));
            }
            topic_options.configs.insert(key.to_owned(), value.to_owned());
        }
        Ok(MirrorScope {
            source: self.source.required_bootstrap()?,
            target: self.connection.bootstrap()?.clone(),
            target_options: self.connection.options()?,
            topics: self.topics.selection(),
            topic_options,
            groups: self.groups.clone(),
            copies_acls: !self.no_acls,
        })
    }
}

pub(super) fn run(args: &RunArgs) -> Result<(), CliError> {
    let output = args.copy.connection.output.format();
    let scope = args.copy.scope()?;
    let checked = sakia_mirror::check(&scope);
    let sync_interval = Duration::from_secs(args.sync_interval);
    let config = MirrorConfig { scope, share: args.share, copiers_per_broker: args.fetchers, sync_interval };
    let mut mirror = Mirror::start(config)?;
    match checked {
        Ok(findings) => {
            let text = check::describe(&findings, check::Detail::Abbreviated);
            print_event(output, &json!({ "findings": findings }), &text)?;
        }
        Err(error) => eprintln!("warning: run `sakia mirror check`, which has failed here: {error}"),
    }
    let (sender, signals) = mpsc::channel();
    stop::on_signal(sender, || ()).map_err(CliError::failed)?;
    let progress = Progress::new(output, "mirroring", Unit::Items, None);
    let mut previous = (Instant::now(), 0);
    loop {
        let is_stopping = signals.recv_timeout(REDRAW_INTERVAL).is_ok();
        for message in mirror.take_messages() {
            let text = format!("{}\n", printable(&message));
            progress.suspend(|| print_event(output, &json!({ "message": message }), &text))?;
        }
        let MirrorSummary { partitions, failing_partitions, copied_offsets, lag, copied_bytes } = mirror.summary();
        let elapsed = previous.0.elapsed();
        if progress.is_visible() || elapsed >= REPORT_INTERVAL || is_stopping {
            let rate = format::byte_rate((copied_bytes - previous.1) as f64 / elapsed.as_secs_f64());
            previous = (Instant::now(), copied_bytes);
            let failing =
                if failing_partitions > 0 { format!("{failing_partitions} failing, ") } else { String::new() };
            let text = format!(
                "{failing}lag {}, {rate}, {}",
                format::count(lag as f64),
                format::quantity(partitions, "partition")
            );
            if progress.is_visible() {
                progress.set(copied_offsets, copied_offsets + lag);
                progress.set_message(text);
            } else {
                let value = json!({ "partitions": partitions, "failing_partitions": failing_partitions, "lag": lag, "copied_bytes": copied_bytes });
                print_event(output, &value, &format!("{text}\n"))?;
            }
        }
        if is_stopping {
            return Ok(());
        }
    }
}
