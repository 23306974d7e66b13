//! `sakia mirror promote`: waits until mirrored topics are complete, and makes them writable.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use clap::{ArgGroup, Args, value_parser};
use sakia_admin::format;
use sakia_mirror::{NamePattern, Promotion, PromotionError};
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
pub(crate) struct PromoteArgs {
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
    let mut promotion =
        Promotion::new(args.connection.bootstrap()?, args.topics.selection()).map_err(CliError::failed)?;
    let topics = promotion.topics();
    if topics.is_empty() {
        return print(output, &json!({ "promoted": topics }), || "no selected topic is mirrored\n".to_owned());
    }
    let risk = if args.force { "even if records are missing" } else { "once they are complete" };
    args.confirm.confirm(&format!("Stop mirroring {} for good, {risk}?", abbreviate(&topics, ", ")))?;

    let mut missing = BTreeSet::new();
    let mut groups = BTreeMap::new();
    if let Some(source) = &source {
        let progress = Progress::new(output, "waiting for the mirror", Unit::None, None);
        let timeout = Duration::from_secs(args.timeout);
        let waited = promotion.wait_until_copied(source, timeout, |it| progress.set_message(format!("lag {}", it.lag)));
        let copied = waited.and_then(|readiness| {
            missing.clone_from(&readiness.missing);
            if missing.is_empty() || args.force {
                promotion.copy_offsets(&readiness, &args.groups)
            } else {
                Ok(BTreeMap::new())
            }
        });
        match copied {
            Ok(copied) => groups = copied,
            Err(error) => {
                missing.insert(error.to_string());
            }
        }
    }
    if !missing.is_empty() && !args.force {
        return Err(CliError::failed(format!(
            "nothing was promoted, because:\n  {}\nStop the producers, and check `sakia mirror status`. --force \
             promotes the topics as they are.",
            abbreviate(&missing, "\n  ")
        )));
    }
    let interrupted = |error: PromotionError| CliError::failed(format!("{error}; run the command again to finish"));
    let late = promotion.fence().map_err(interrupted)?;
    let aborted = promotion.finish().map_err(interrupted)?;
    missing.extend(late);

    let active = Vec::from_iter(groups.iter().filter(|(_, has_members)| **has_members).map(|(name, _)| name));
    let value = json!({
        "promoted": topics,
        "groups": Vec::from_iter(groups.keys()),
        "groups_active_in_source": active,
        "aborted_transactions": aborted,
        "missing": missing,
    });
    print(output, &value, || {
        let mut lines = vec![format!("promoted {}", abbreviate(&topics, ", "))];
        lines.extend(
            (!groups.is_empty()).then(|| format!("copied the offsets of {}", format::quantity(groups.len(), "group"))),
        );
        lines.extend((aborted > 0).then(|| format!("aborted {}", format::quantity(aborted, "open transaction"))));
        if !active.is_empty() {
            lines.push(format!(
                "warning: these groups still run in the source, and their later commits are not copied: {}",
                abbreviate(&active, ", ")
            ));
        }
        lines.extend((!missing.is_empty()).then(|| format!("missing: {}", abbreviate(&missing, "\nmissing: "))));
        lines.join("\n") + "\n"
    })?;
    if !missing.is_empty() && !args.force {
        return Err(CliError::failed(
            "the topics were promoted, but the source changed or failed meanwhile; stop its producers",
        ));
    }
    Ok(())
}

/// Joins the first items, and counts the others.
fn abbreviate(items: impl IntoIterator<Item: Display, IntoIter: ExactSizeIterator>, separator: &str) -> String {
    let items = items.into_iter();
    let omitted = items.len().saturating_sub(LISTED_MAX);
    let listed = items.take(LISTED_MAX).map(|item| printable(&item.to_string()));
    Vec::from_iter(listed.chain((omitted > 0).then(|| format!("and {omitted} more")))).join(separator)
}
