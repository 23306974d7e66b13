//! `sakia tune`: inspects a host, recommends broker settings, and changes kernel settings on request.
//!
//! The checks in `cpu`, `kernel`, `file_system`, `drive`, `irq` and `network` only read. Each returns a [`Finding`], which lists
//! the writes that would fix it, or tells the operator what to do. `state` makes those writes and undoes them. All
//! access to the host goes through [`Root`], so the command also works on a copy of `/sys` and `/proc`.

mod broker;
mod cpu;
mod drive;
mod file_system;
mod finding;
mod irq;
mod kernel;
mod network;
mod report;
mod root;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;

use self::broker::BrokerPlan;
pub(crate) use self::broker::assumed_broker;
use self::file_system::Mount;
use self::finding::{Change, Finding};
use self::root::Root;
use self::state::{Outcome, STATE_FILE, StateFile};
use crate::error::CliError;
use crate::prompt::ConfirmArgs;
use crate::properties::{self, Properties};
use crate::{OutputArgs, output};

const EXAMPLES: &str = "\
Examples:
  # Inspect this host, and change nothing.
  sakia tune --config server.properties
  # Change the kernel settings, and undo that.
  sudo sakia tune --config server.properties --apply
  sudo sakia tune --revert";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct TuneArgs {
    /// The broker's config file, which names the log directories and any settings to keep
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// A log directory whose file system and drives to inspect, instead of log.dirs; may be repeated
    #[arg(long = "log-dir", value_name = "DIR")]
    log_dirs: Vec<PathBuf>,
    /// Save the current kernel settings and change them until the next reboot; requires root
    #[arg(long)]
    apply: bool,
    /// Restore the kernel settings from before the first --apply; requires root
    #[arg(long, conflicts_with = "apply")]
    revert: bool,
    /// The directory that contains the host's /sys, /proc and /var; log directories are looked up below it
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Inspection {
    findings: Vec<Finding>,
    /// The broker settings for this host. A setting is missing if the host does not show what it depends on.
    recommended: Properties,
}

impl Inspection {
    fn changes(&self) -> Vec<Change> {
        self.findings.iter().flat_map(|finding| finding.changes.clone()).collect()
    }
}

#[derive(Default, Serialize)]
struct Report {
    #[serde(skip_serializing_if = "Option::is_none")]
    applied: Option<Outcome>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reverted: Option<Outcome>,
    /// The state of the host after any changes. `--revert` does not inspect it.
    #[serde(flatten)]
    inspection: Option<Inspection>,
}

impl Report {
    /// Fails if a setting could not be written.
    fn result(&self) -> Result<(), CliError> {
        let failures = |outcome: &Option<Outcome>| outcome.as_ref().map_or(0, Outcome::failures);
        match (failures(&self.applied), failures(&self.reverted)) {
            (0, 0) => Ok(()),
            (count, 0) => Err(CliError::failed(format!(
                "failed to change {count} of the settings; `sakia tune --revert` restores the others"
            ))),
            (_, count) => Err(CliError::failed(format!(
                "failed to restore {count} of the settings; {STATE_FILE} keeps them for another `sakia tune --revert`"
            ))),
        }
    }
}

pub(crate) fn run(args: &TuneArgs) -> Result<(), CliError> {
    let report = execute(args)?;
    let json = serde_json::to_value(&report).map_err(CliError::failed)?;
    output::print(args.output.format(), &json, || report::text(&report))?;
    report.result()
}

/// Returns the findings for this host, as text and as JSON. `log_dirs` replace those of the broker's `config` file.
pub(crate) fn describe_host(
    config: Option<&Path>,
    log_dirs: &[PathBuf],
) -> Result<(String, serde_json::Value), CliError> {
    let root = Root::new(Path::new("/")).map_err(CliError::failed)?;
    let plan = BrokerPlan::new(&root, config.map(|file| properties::read(Some(file), &[])).transpose()?)?;
    let log_dirs = if log_dirs.is_empty() { &plan.log_dirs } else { log_dirs };
    let log_dirs: Vec<PathBuf> = log_dirs.iter().filter_map(|dir| std::path::absolute(dir).ok()).collect();
    let report = Report { inspection: Some(inspect(&root, &plan, &log_dirs)), ..Report::default() };
    Ok((report::text(&report), serde_json::json!(report.inspection)))
}

fn execute(args: &TuneArgs) -> Result<Report, CliError> {
    let root = Root::new(&args.root);
    let root = root.map_err(|error| CliError::invalid(format!("--root {}: {error}", args.root.display())))?;
    if args.revert {
        return Ok(Report { reverted: Some(StateFile::open(&root)?.revert()?), ..Report::default() });
    }
    let configured = args.config.as_deref().map(|file| properties::read(Some(file), &[])).transpose()?;
    let plan = BrokerPlan::new(&root, configured)?;
    let log_dirs = if args.log_dirs.is_empty() { &plan.log_dirs } else { &args.log_dirs };
    let log_dirs: Vec<PathBuf> =
        log_dirs.iter().map(std::path::absolute).collect::<Result<_, _>>().map_err(CliError::invalid)?;
    // The lock is taken before the inspection, so that no other run changes the values that are saved as originals.
    let mut applied = None;
    if args.apply {
        let state = StateFile::open(&root)?;
        let changes = inspect(&root, &plan, &log_dirs).changes();
        if !changes.is_empty() {
            let question =
                format!("Change {} kernel settings? Without --apply, the command lists them.", changes.len());
            args.confirm.confirm(&question)?;
        }
        applied = Some(state.apply(changes)?);
    }
    Ok(Report { applied, reverted: None, inspection: Some(inspect(&root, &plan, &log_dirs)) })
}

fn inspect(root: &Root, plan: &BrokerPlan, log_dirs: &[PathBuf]) -> Inspection {
    let mut findings =
        vec![kernel::check_io_driver(root, plan.io_driver), cpu::check_topology(plan), cpu::check_governor(root)];
    findings.extend(kernel::check_huge_pages(root));
    findings.extend(kernel::check_limits(root, plan.shards));
    if log_dirs.is_empty() {
        findings.push(file_system::no_log_dirs());
    }
    let mut drives = BTreeSet::new();
    let mut without_drive = Vec::new();
    for dir in log_dirs {
        let mount = Mount::containing(root, dir);
        findings.push(file_system::check(root, dir, mount.as_ref()));
        let own_drives = mount.map(|mount| drive::below(root, &mount)).unwrap_or_default();
        if own_drives.is_empty() {
            without_drive.push(drive::not_found(dir));
        }
        drives.extend(own_drives);
    }
    findings.extend(without_drive);
    findings.extend(drive::check_queues(root, &drives));
    findings.extend(irq::check(root, &drives, &plan.layout));
    findings.extend(network::check(root, plan));
    Inspection { findings, recommended: plan.recommended.clone() }
}
