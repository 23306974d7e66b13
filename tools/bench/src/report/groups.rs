//! Groups runs by their labels, which have the form `workload / system` or just `system`.
//!
//! Results with the same label and the same settings are repeats, and form one run.

use sakia_admin::chart::PALETTE;

use crate::error::BenchError;
use crate::repeats::{distinct, median_run};
use crate::result::RunResult;

/// The runs of one workload, in the order in which they were given.
pub(super) struct Group<'a> {
    /// The name is empty only if no label has a workload, in which case this is the only group.
    pub(super) workload: String,
    pub(super) runs: Vec<Run<'a>>,
}

pub(super) struct Run<'a> {
    /// The name of the run, which is unique within its group.
    pub(super) system: String,
    /// An index into [`PALETTE`].
    pub(super) color: usize,
    /// The median of the repeats, which the charts over time show.
    pub(super) result: &'a RunResult,
    pub(super) repeats: Vec<&'a RunResult>,
}

impl<'a> Group<'a> {
    /// Splits the runs into parts of at most one run per palette color. Each part gets its own line chart.
    pub(super) fn parts(&self) -> std::slice::Chunks<'_, Run<'a>> {
        self.runs.chunks(PALETTE.len())
    }

    /// Returns a name for `run` that is unique in the report.
    pub(super) fn full_name(&self, run: &Run<'_>) -> String {
        if self.workload.is_empty() { run.system.clone() } else { format!("{} / {}", self.workload, run.system) }
    }
}

/// Returns the groups in the order of their first runs. No group is empty.
pub(super) fn group_runs(results: &[RunResult]) -> Result<Vec<Group<'_>>, BenchError> {
    if results.is_empty() {
        return Err(BenchError::Invalid("a report needs at least one run".to_owned()));
    }
    let labels: Vec<_> = results.iter().map(|result| split_label(&result.label)).collect();
    let default_workload = if labels.iter().any(|(workload, _)| workload.is_some()) { "Other runs" } else { "" };
    let mut groups: Vec<Group<'_>> = Vec::new();
    for (result, (workload, name)) in results.iter().zip(labels) {
        let workload = workload.unwrap_or_else(|| default_workload.to_owned());
        let index = groups.iter().position(|group| group.workload == workload).unwrap_or_else(|| {
            groups.push(Group { workload, runs: Vec::new() });
            groups.len() - 1
        });
        let runs = &mut groups[index].runs;
        if let Some(run) = runs.iter_mut().find(|run| is_repeat(run.result, result)) {
            run.repeats.push(result);
            run.result = median_run(run.repeats.iter().copied());
            continue;
        }
        let mut system = name.clone();
        let mut repetition = 1;
        while runs.iter().any(|run| run.system == system) {
            repetition += 1;
            system = format!("{name} #{repetition}");
        }
        runs.push(Run { system, color: runs.len() % PALETTE.len(), result, repeats: vec![result] });
    }
    assign_colors_by_system(&mut groups);
    Ok(groups)
}

fn is_repeat(first: &RunResult, second: &RunResult) -> bool {
    // The rate of a search is its result.
    let settings = |run: &RunResult| {
        let mut settings = run.settings.clone();
        settings.retain(|key, _| key != "rate" || run.rate_steps.is_empty());
        settings
    };
    first.label == second.label && first.command == second.command && settings(first) == settings(second)
}

pub(super) fn all_runs<'a>(groups: &'a [Group<'a>]) -> impl Iterator<Item = &'a Run<'a>> + Clone {
    groups.iter().flat_map(|group| &group.runs)
}

/// Replaces the characters that an XML document must not contain, even escaped, with spaces.
pub(super) fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}'), " ")
}

fn split_label(label: &str) -> (Option<String>, String) {
    let label = printable(label);
    match label.trim().split_once(" / ") {
        Some((workload, system)) => (Some(workload.trim().to_owned()), system.trim().to_owned()),
        None if label.trim().is_empty() => (None, "Unnamed".to_owned()),
        None => (None, label.trim().to_owned()),
    }
}

/// Gives each system the same color in all groups. If the palette is too small for that, runs keep the color of their
/// position in the group.
fn assign_colors_by_system(groups: &mut [Group<'_>]) {
    let systems = distinct(all_runs(groups).map(|run| run.system.clone()));
    if systems.len() <= PALETTE.len() {
        for run in groups.iter_mut().flat_map(|group| &mut group.runs) {
            run.color = systems.iter().position(|system| *system == run.system).expect("every system is listed");
        }
    }
}
