//! `sakia mirror promote`: waits until mirrored topics are complete, and makes them writable.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use clap::{ArgGroup, Args, value_parser};
use sakia_admin::format;
use sakia_admin::mirror::MirrorCondition;
use sakia_mirror::{CopiedGroups, Finding, MirrorError, NamePattern, Promotion, Readiness, RepeatedRecords, Risk};
use serde_json::json;

use super::{SourceArgs, TopicArgs, abbreviate, check};
use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::output::print;
use crate::progress::{Progress, Unit};
use crate::prompt::ConfirmArgs;

pub(super) const EXAMPLES: &str = "\
Stop the producers and consumers of the topics first, and leave `sakia mirror run` running.

Examples:
  # Move two topics.
  sakia mirror promote orders payments --source kafka-1:9092 -b sakia-1:9092

  # Make sure that no forgotten producer writes to the source afterwards.
  sakia mirror promote orders --fence-source --source kafka-1:9092 -b sakia-1:9092

  # Take over from a cluster that is lost, with the records that have arrived.
  sakia mirror promote --all --force -b sakia-1:9092";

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
    /// First deny all writes to the topics in the source, with ACLs. `sakia mirror unfence` undoes that
    #[arg(long)]
    fence_source: bool,
    /// Accept a finding of `sakia mirror check` that would lose records or widen access; may be repeated
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    accept: Vec<String>,
    /// Promote despite all findings, even if records are missing, or without a source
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
    if source.is_none() && (!args.force || args.fence_source) {
        return Err(CliError::invalid(format!("{}; if it is lost, pass --force", SourceArgs::MISSING)));
    }
    let mut promotion =
        Promotion::new(args.connection.bootstrap()?, args.connection.options()?, args.topics.selection())?;
    let topics = promotion.topics();
    if topics.is_empty() && args.fence_source {
        let advice = "to stop the producers of a promoted topic, deny Write in the source with `sakia acl create`";
        return Err(CliError::failed(format!("no selected topic is mirrored, so none was fenced; {advice}")));
    }
    if topics.is_empty() {
        return print(output, &json!({ "promoted": topics }), || "no selected topic is mirrored\n".to_owned());
    }
    let mut missing = BTreeSet::new();
    if let Some(Err(error)) = source.map(|source| promotion.connect(&source)) {
        if !args.force || args.fence_source {
            return Err(not_promoted(error));
        }
        missing.insert(error.to_string());
    }
    let findings = accepted_risks(&mut promotion, args).map_err(not_promoted)?;
    // Without the source, `sakia mirror check` cannot list the rest.
    let detail = if args.force { check::Detail::Complete } else { check::Detail::Abbreviated };
    eprint!("{}", check::describe(&findings, detail));
    let risk = if args.force { "even if records are missing" } else { "once they are complete" };
    args.confirm.confirm(&format!("Stop mirroring {} for good, {risk}?", abbreviate(&topics, ", ")))?;

    let prepared = prepare(&mut promotion, args, &mut missing);
    let (readiness, copied) = prepared.map_err(|error| match promotion.unfence_source() {
        Ok(()) => error,
        Err(cause) => CliError::failed(format!("{error}\nRun `sakia mirror unfence`, which has failed here: {cause}")),
    })?;
    missing.extend(readiness.missing.iter().cloned());
    let arrived = promotion.fence().map_err(|error| interrupted(&error, &missing))?;
    missing.extend(arrived);
    if !args.force {
        // Until it was fenced, the mirror may have copied another change of the source.
        accepted_risks(&mut promotion, args).map_err(|error| {
            CliError::failed(format!(
                "mirroring has stopped, but the topics are not writable yet. Change the target as needed and run the \
                 command again, with --force if the source is lost: {error}{}",
                missing_lines(&missing)
            ))
        })?;
    }
    let markers = promotion.finish().map_err(|error| interrupted(&error, &missing))?;

    let (warnings, accepted): (Vec<_>, Vec<_>) = findings.iter().partition(|finding| finding.risk == Risk::Differs);
    let value = json!({
        "promoted": topics,
        "groups": copied.groups,
        "groups_active_in_source": copied.active,
        "groups_ahead_in_target": copied.ahead,
        "repeated_records": copied.repeated,
        "topics_without_copy": readiness.left_out,
        "topics_not_mirrored": readiness.unmirrored,
        "abort_markers": markers,
        "missing": missing,
        "accepted": accepted,
        "warnings": warnings,
    });
    print(output, &value, || describe(&topics, &copied, markers, &readiness, &missing))?;
    if !missing.is_empty() && !args.force {
        return Err(CliError::failed("the topics were promoted, but the source changed or failed meanwhile"));
    }
    Ok(())
}

/// Runs the steps that can be undone. With `--force`, a failure to copy the offsets is added to `missing`.
fn prepare(
    promotion: &mut Promotion,
    args: &PromoteArgs,
    missing: &mut BTreeSet<String>,
) -> Result<(Readiness, CopiedGroups), CliError> {
    if args.fence_source {
        eprintln!("fencing the source; if you interrupt this command, run it again or run `sakia mirror unfence`");
        promotion.fence_source().map_err(not_promoted)?;
    }
    let progress = Progress::new(args.connection.output.format(), "waiting for the mirror", Unit::None, None);
    let timeout = Duration::from_secs(args.timeout);
    let readiness =
        promotion.wait_until_copied(timeout, args.force, |it| progress.set_message(format!("lag {}", it.lag)));
    drop(progress);
    if !readiness.missing.is_empty() && !args.force {
        let advice = if readiness.lag > 0 { lag_advice(args) } else { "" };
        let reasons = abbreviate(&readiness.missing, "\n  ");
        return Err(CliError::failed(format!("nothing was promoted, because:\n  {reasons}{advice}")));
    }
    if !args.force {
        // A config or an ACL may have changed during the wait.
        accepted_risks(promotion, args).map_err(not_promoted)?;
    }
    match promotion.copy_offsets(&readiness, &args.groups) {
        Ok(copied) => Ok((readiness, copied)),
        Err(error) if !args.force => Err(not_promoted(error)),
        Err(error) => {
            missing.insert(error.to_string());
            Ok((readiness, CopiedGroups::default()))
        }
    }
}

/// Returns the findings of the promotion, or fails unless the arguments accept all that lose records or widen access.
fn accepted_risks(promotion: &mut Promotion, args: &PromoteArgs) -> Result<Vec<Finding>, CliError> {
    let mut findings = promotion.risks(args.force, &args.accept);
    let is_blocking = |finding: &Finding| finding.risk != Risk::Differs && !args.accept.contains(&finding.id);
    if args.force || !findings.iter().any(is_blocking) {
        return Ok(findings);
    }
    findings.retain(is_blocking);
    let list = check::describe(&findings, check::Detail::Abbreviated);
    Err(CliError::failed(format!("resolve these findings, or pass --accept ID for each\n\n{}", list.trim_end())))
}

fn not_promoted(reason: impl Display) -> CliError {
    CliError::failed(format!("nothing was promoted: {reason}"))
}

fn interrupted(error: &MirrorError, missing: &BTreeSet<String>) -> CliError {
    CliError::failed(format!("{error}; run the command again to finish{}", missing_lines(missing)))
}

/// Lists the missing records for the error of a promotion that has stopped halfway. The next attempt may not report
/// them, because a copy with new abort markers can no longer be compared with its source.
fn missing_lines(missing: &BTreeSet<String>) -> String {
    if missing.is_empty() { String::new() } else { format!("\nmissing: {}", abbreviate(missing, "\n  ")) }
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

fn describe_repeated(RepeatedRecords { group, topic, partition, start_offset, count }: &RepeatedRecords) -> String {
    let count = count.map_or_else(|| "an unknown number".to_owned(), |count| count.to_string());
    format!("{group}: {count} of the records in {topic}-{partition} from offset {start_offset} on")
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
    let repeated: BTreeSet<String> = copied.repeated.iter().map(describe_repeated).collect();
    let lists = [
        (&copied.active, "warning: these groups still run in the source, and their later commits are not copied"),
        (
            &copied.ahead,
            "warning: these groups keep higher offsets from the target, which `sakia group seek` can change",
        ),
        (&repeated, "warning: these share groups receive records again that they have finished in the source"),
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
