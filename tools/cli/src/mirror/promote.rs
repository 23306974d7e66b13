//! `sakia mirror promote`: waits until mirrored topics are complete, and makes them writable.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use clap::{ArgGroup, Args, value_parser};
use sakia_admin::format;
use sakia_admin::mirror::MirrorCondition;
use sakia_mirror::{CopiedGroups, MirrorError, NamePattern, Promotion, Readiness};
use serde_json::json;

use super::{SourceArgs, TopicArgs};
use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::output::{print, printable};
use crate::progress::{Progress, Unit};
use crate::prompt::ConfirmArgs;

pub(super) const EXAMPLES: &str = "\
Stop the producers and consumers of the topics first, and leave `sakia mirror run` running.

Examples:
  # Move two topics.
  sakia mirror promote orders payments --source kafka-1:9092 -b sakia-1:9092

  # Take over from a cluster that is lost, with the records that have arrived.
  sakia mirror promote --all --force -b sakia-1:9092";

/// The number of names or problems that a message lists.
const LISTED_MAX: usize = 20;

#[derive(Args)]
#[command(group(ArgGroup::new("selected").required(true).multiple(true).args(["names", "regex", "all"])))]
pub struct PromoteArgs {
    #[command(flatten)]
    topics: TopicArgs,
    /// All mirrored topics
    #[arg(long, conflicts_with_all = ["names", "regex"])]
    all: bool,
    /// Copy the committed offsets of the groups whose whole name matches a regular expression
    #[arg(long, default_value = ".*", value_name = "REGEX")]
    groups: NamePattern,
    /// Seconds to wait for the missing records
    #[arg(long, default_value = "60", value_name = "SECONDS", value_parser = value_parser!(u64).range(..=86_400))]
    timeout: u64,
    /// Promote even if records are missing, or without a source
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) fn run(args: &PromoteArgs) -> Result<(), CliError> {
    let output = args.connection.output.format();
    let source = args.source.bootstrap()?;
    if source.is_none() && !args.force {
        return Err(CliError::invalid(format!("{}; if it is lost, pass --force", SourceArgs::MISSING)));
    }
    let mut promotion = Promotion::new(args.connection.bootstrap()?, args.topics.selection())?;
    let topics = promotion.topics();
    if topics.is_empty() {
        return print(output, &json!({ "promoted": topics }), || "no selected topic is mirrored\n".to_owned());
    }
    let mut missing = BTreeSet::new();
    if let Some(Err(error)) = source.map(|source| promotion.connect(&source)) {
        if !args.force {
            return Err(CliError::failed(format!("nothing was promoted: {error}")));
        }
        missing.insert(error.to_string());
    }
    let risk = if args.force { "even if records are missing" } else { "once they are complete" };
    args.confirm.confirm(&format!("Stop mirroring {} for good, {risk}?", abbreviate(&topics, ", ")))?;

    let progress = Progress::new(output, "waiting for the mirror", Unit::None, None);
    let timeout = Duration::from_secs(args.timeout);
    let readiness = promotion.wait_until_copied(timeout, |it| progress.set_message(format!("lag {}", it.lag)));
    drop(progress);
    if !readiness.missing.is_empty() && !args.force {
        let advice = if readiness.lag > 0 { lag_advice(args) } else { "" };
        let reasons = abbreviate(&readiness.missing, "\n  ");
        return Err(CliError::failed(format!("nothing was promoted, because:\n  {reasons}{advice}")));
    }
    let copied = match promotion.copy_offsets(&readiness, &args.groups) {
        Ok(copied) => copied,
        Err(error) if !args.force => return Err(CliError::failed(format!("nothing was promoted: {error}"))),
        Err(error) => {
            missing.insert(error.to_string());
            CopiedGroups::default()
        }
    };
    missing.extend(readiness.missing.iter().cloned());
    let arrived = promotion.fence().map_err(|error| interrupted(&error, &missing))?;
    missing.extend(arrived);
    let markers = promotion.finish().map_err(|error| interrupted(&error, &missing))?;

    let value = json!({
        "promoted": topics,
        "groups": copied.groups,
        "groups_active_in_source": copied.active,
        "groups_ahead_in_target": copied.ahead,
        "topics_without_copy": readiness.left_out,
        "topics_not_mirrored": readiness.unmirrored,
        "abort_markers": markers,
        "missing": missing,
    });
    print(output, &value, || describe(&topics, &copied, markers, &readiness, &missing))?;
    if !missing.is_empty() && !args.force {
        return Err(CliError::failed("the topics were promoted, but the source changed or failed meanwhile"));
    }
    Ok(())
}

/// Returns the error for a promotion that has stopped halfway, with the records that are missing. The next attempt may
/// not report them, because a copy with new abort markers can no longer be compared with its source.
fn interrupted(error: &MirrorError, missing: &BTreeSet<String>) -> CliError {
    let lines = if missing.is_empty() { String::new() } else { format!("\nmissing: {}", abbreviate(missing, "\n  ")) };
    CliError::failed(format!("{error}; run the command again to finish{lines}"))
}

/// Returns a line that says why records are still missing.
fn lag_advice(args: &PromoteArgs) -> &'static str {
    let status = args
        .connection
        .bootstrap()
        .ok()
        .and_then(|target| sakia_mirror::status(target, None, &args.topics.selection()).ok());
    if status.into_iter().flatten().all(|topic| topic.condition == MirrorCondition::Copying) {
        "\nStop the producers, check that `sakia mirror run` is running, and try again."
    } else {
        "\nThe mirror is not running, or is failing. `sakia mirror status` shows which."
    }
}

fn describe(
    topics: &[String],
    copied: &CopiedGroups,
    markers: usize,
    readiness: &Readiness,
    missing: &BTreeSet<String>,
) -> String {
    let mut lines = vec![format!("promoted {}", abbreviate(topics, ", "))];
    if !copied.groups.is_empty() {
        lines.push(format!("copied the offsets of {}", format::quantity(copied.groups.len(), "group")));
    }
    if markers > 0 {
        lines.push(format!("ended the open transactions with {}", format::quantity(markers, "abort marker")));
    }
    let lists = [
        (&copied.active, "warning: these groups still run in the source, and their later commits are not copied"),
        (
            &copied.ahead,
            "warning: these groups keep higher offsets from the target, which `sakia group seek` can change",
        ),
        (&readiness.left_out, "warning: these topics of the source have no copy"),
        (
            &readiness.unmirrored,
            "warning: these topics were promoted earlier, or created in the target and never copied",
        ),
        (missing, "missing"),
    ];
    for (items, label) in lists.into_iter().filter(|(items, _)| !items.is_empty()) {
        lines.push(format!("{label}:\n  {}", abbreviate(items, "\n  ")));
    }
    lines.join("\n") + "\n"
}

/// Joins the first items, and counts the others.
fn abbreviate(items: impl IntoIterator<Item: Display, IntoIter: ExactSizeIterator>, separator: &str) -> String {
    let items = items.into_iter();
    let omitted = items.len().saturating_sub(LISTED_MAX);
    let listed = items.take(LISTED_MAX).map(|item| printable(&item.to_string()));
    Vec::from_iter(listed.chain((omitted > 0).then(|| format!("and {omitted} more")))).join(separator)
}
