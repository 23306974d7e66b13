//! `sakia mirror check`: lists what a mirror would not copy, and what would behave differently.

use std::fmt::Write;

use clap::Args;
use sakia_mirror::{Finding, Risk};
use serde_json::json;

use super::run::CopyArgs;
use super::{PROBLEM_EXIT_CODE, abbreviate};
use crate::error::CliError;
use crate::output::{print, printable};

pub(super) const EXAMPLES: &str = "\
Pass the same topics and options as to `sakia mirror run`. The command changes nothing. Its exit
code is 3 if a finding would lose records or widen access.

Examples:
  sakia mirror check --source kafka-1:9092 -b sakia-1:9092";

#[derive(Args)]
pub struct CheckArgs {
    #[command(flatten)]
    copy: CopyArgs,
}

/// Whether a finding lists all its items.
#[derive(Clone, Copy)]
pub(super) enum Detail {
    Complete,
    Abbreviated,
}

pub(super) fn run(args: &CheckArgs) -> Result<(), CliError> {
    let findings = sakia_mirror::check(&args.copy.scope()?)?;
    print(args.copy.connection.output.format(), &json!({ "findings": findings }), || {
        if findings.is_empty() { "no differences found\n".to_owned() } else { describe(&findings, Detail::Complete) }
    })?;
    if findings.iter().all(|finding| finding.risk == Risk::Differs) {
        return Ok(());
    }
    let reason = "some findings would lose records or widen access".to_owned();
    Err(CliError::Verdict { reason, exit_code: PROBLEM_EXIT_CODE })
}

pub(super) fn describe(findings: &[Finding], detail: Detail) -> String {
    let mut text = String::new();
    for Finding { id, risk, message, fix, items } in findings {
        let risk = match risk {
            Risk::Differs => "differs",
            Risk::WidensAccess => "widens access",
            Risk::LosesRecords => "loses records",
        };
        let items = match detail {
            Detail::Complete => Vec::from_iter(items.iter().map(|item| printable(item))).join("\n    "),
            Detail::Abbreviated => abbreviate(items, "\n    "),
        };
        let _ = writeln!(text, "{risk} [{id}]: {}\n  {}\n    {items}\n", printable(message), printable(fix));
    }
    text
}
