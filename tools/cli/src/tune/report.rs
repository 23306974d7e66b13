//! Formats the output of `sakia tune` as text.

use std::collections::BTreeSet;

use sakia_admin::format::wrap;

use super::finding::{Change, Finding, Status};
use super::state::{Attempt, Outcome, STATE_FILE, WriteResult};
use super::{Inspection, Report};
use crate::properties;

const DETAIL_INDENT: &str = "         ";

pub(super) fn text(report: &Report) -> String {
    let mut out = String::new();
    if let Some(outcome) = &report.applied {
        push_outcome(&mut out, outcome, "There is nothing for --apply to change.");
        if outcome.writes.iter().any(|attempt| attempt.result == WriteResult::Changed) {
            let advice = format!(
                "The original values are in {STATE_FILE}, and `sakia tune --revert` restores them. The changes do not \
                 survive a reboot. To keep them, run this command at each boot, for example from the systemd unit in \
                 docs/TUNING.md."
            );
            out += &wrap("", &advice);
        }
        out.push('\n');
    }
    if let Some(outcome) = &report.reverted {
        push_outcome(&mut out, outcome, "There is nothing to revert.");
    }
    if let Some(inspection) = &report.inspection {
        push_inspection(&mut out, inspection, report.applied.is_none());
    }
    out
}

fn push_outcome(out: &mut String, outcome: &Outcome, if_empty: &str) {
    if outcome.discarded_stale_state {
        out.push_str("Discarded the values that were saved before the last reboot, which has reset the settings.\n");
    }
    if outcome.writes.is_empty() {
        *out += &format!("{if_empty}\n");
    }
    let is_alike = |a: &Attempt, b: &Attempt| a.result == b.result && is_same_change(&a.change, &b.change);
    for attempts in outcome.writes.chunk_by(is_alike) {
        let changes = describe(&attempts[0].change, attempts.len());
        *out += &match &attempts[0].result {
            WriteResult::Changed => format!("changed  {changes}\n"),
            WriteResult::Skipped(reason) => format!("skipped  {changes}: {reason}\n"),
            WriteResult::Failed(reason) => format!("FAILED   {changes}: {reason}\n"),
        };
    }
}

/// Returns whether two changes do the same to different CPUs or drives, so that one line can describe both.
fn is_same_change(a: &Change, b: &Change) -> bool {
    (a.path.file_name(), &a.from, &a.to) == (b.path.file_name(), &b.from, &b.to)
}

/// Describes `count` changes that are the same as `first`.
fn describe(first: &Change, count: usize) -> String {
    let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
    format!("{}{others} from {} to {}", first.path.display(), first.from, first.to)
}

fn push_inspection(out: &mut String, inspection: &Inspection, suggest_apply: bool) {
    let mut explained = BTreeSet::new();
    for finding in &inspection.findings {
        push_finding(out, finding, explained.insert(finding.check.name));
    }
    let count = |status| inspection.findings.iter().filter(|finding| finding.status == status).count();
    let [ok, should_change, unknown] = [Status::Ok, Status::ShouldChange, Status::Unknown].map(count);
    *out += &format!("\n{ok} ok, {should_change} should change, {unknown} cannot be determined.\n");
    if suggest_apply && !inspection.changes().is_empty() {
        out.push_str("Nothing was changed. As root, `sakia tune --apply` makes the changes marked Apply.\n");
    }
    if !inspection.recommended.is_empty() {
        out.push_str("\nRecommended settings for a broker that has this host to itself:\n\n");
        out.push_str(&properties::to_text(&inspection.recommended));
    }
}

fn push_finding(out: &mut String, finding: &Finding, explain: bool) {
    let status = match finding.status {
        Status::Ok => "ok",
        Status::ShouldChange => "CHANGE",
        Status::Unknown => "unknown",
    };
    *out += &wrap(&format!("{status:9}"), &format!("{}: {}", finding.check.name, finding.observed));
    let mut push_detail = |text: &str| out.push_str(&wrap(DETAIL_INDENT, text));
    if explain {
        push_detail(finding.check.why);
    }
    if let Some(fix) = &finding.fix {
        push_detail(&format!("Fix: {fix}"));
    }
    for changes in finding.changes.chunk_by(is_same_change) {
        push_detail(&format!("Apply: {}", describe(&changes[0], changes.len())));
    }
}
