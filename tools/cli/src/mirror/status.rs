//! `sakia mirror status`: shows the lag and the errors of mirrored topics.

use std::collections::BTreeSet;

use clap::Args;
use sakia_admin::format;
use sakia_admin::mirror::{MirrorCondition, TopicMirror};
use sakia_mirror::LateWrites;
use serde_json::json;

use super::{PROBLEM_EXIT_CODE, SourceArgs, TopicArgs, abbreviate};
use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, printable, row, table_with_numbers};

pub(super) const EXAMPLES: &str = "\
The lag is the number of offsets that remain to be copied. Without a source, it is what the mirror
has last reported. The exit code is 3 if a topic is not being copied, or if the source has received
records after a promotion.

Examples:
  sakia mirror status -b sakia-1:9092
  sakia mirror status orders --partitions --source kafka-1:9092 -b sakia-1:9092";

#[derive(Args)]
pub struct StatusArgs {
    #[command(flatten)]
    topics: TopicArgs,
    /// Show each partition
    #[arg(long)]
    partitions: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) fn run(args: &StatusArgs) -> Result<(), CliError> {
    let source = args.source.bootstrap()?;
    let target = args.connection.bootstrap()?;
    let selection = args.topics.selection();
    let topics = sakia_mirror::status(target, source.as_ref(), &selection)?;
    let late_writes = source.map(|source| sakia_mirror::late_writes(&source, target, &selection));
    let LateWrites { partitions: late_writes, error } = late_writes.transpose()?.unwrap_or_default();
    print(args.connection.output.format(), &json!({ "topics": topics, "late_writes": late_writes }), || {
        if topics.is_empty() {
            return "no selected topic is mirrored\n".to_owned();
        }
        let mut text = if args.partitions { partition_table(&topics) } else { topic_table(&topics) };
        let errors = topics.iter().flat_map(|topic| &topic.partitions).filter_map(|it| it.error.as_deref());
        text.extend(BTreeSet::from_iter(errors).into_iter().map(|error| format!("error: {}\n", printable(error))));
        text
    })?;
    let stalled = topics.iter().filter(|topic| topic.condition != MirrorCondition::Copying);
    let problems = [
        ("these topics are not being copied", Vec::from_iter(stalled.map(|topic| topic.topic.clone()))),
        ("these partitions are not mirrored, and their last records are only in the source", late_writes),
        ("failed to look for writes to promoted topics", Vec::from_iter(error)),
    ];
    let problems = problems.iter().filter(|(_, names)| !names.is_empty());
    let reasons = Vec::from_iter(problems.map(|(label, names)| format!("{label}: {}", abbreviate(names, ", "))));
    if reasons.is_empty() {
        return Ok(());
    }
    Err(CliError::Verdict { reason: reasons.join("\n"), exit_code: PROBLEM_EXIT_CODE })
}

fn topic_table(topics: &[TopicMirror]) -> String {
    let rows = topics.iter().map(|mirror| {
        let bound = if mirror.lag.is_partial { "≥ " } else { "" };
        let lag = or_none(mirror.lag.value.map(|lag| format!("{bound}{lag}")));
        let copied = or_none(mirror.progress.map(format::percent));
        row([&mirror.topic, &mirror.condition.name(), &mirror.partitions.len(), &lag, &copied])
    });
    table_with_numbers(&["topic", "state", "partitions", "lag", "copied"], 2..5, rows)
}

fn partition_table(topics: &[TopicMirror]) -> String {
    let rows = topics.iter().flat_map(|mirror| {
        mirror.partitions.iter().map(|it| {
            let [source_end, end, lag] = [it.source_end_offset, it.end_offset, it.lag].map(or_none);
            let lag = if it.is_stale && it.lag.is_some() { format!("≥ {lag}") } else { lag };
            row([&mirror.topic, &it.condition.name(), &it.partition, &source_end, &end, &lag])
        })
    });
    table_with_numbers(&["topic", "state", "partition", "source end", "end", "lag"], 2..6, rows)
}
