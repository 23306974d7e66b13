//! The result of a comparison, which `--json` prints, and its summary as text.

use std::collections::BTreeMap;

use sakia_admin::format::quantity;
use serde::Serialize;

use super::Turns;
use crate::cli::summary::{entry, has_failed, verdict};
use crate::repeats::{Spread, distinct_warnings, median_run, noise_note};
use crate::report::measures::{self, Measure};
use crate::result::{ClusterInfo, FORMAT_VERSION, RunResult};

/// Returns the figures of a system, with their names in JSON.
fn all_figures() -> impl Iterator<Item = (&'static str, Measure)> {
    measures::RATIOS.into_iter().chain([("measured_seconds", measures::DURATION)])
}

/// The measured turns of all systems.
#[derive(Serialize)]
pub struct Comparison {
    format_version: u32,
    clusters: Vec<System>,
    /// The turns of the first system, followed by those of the others.
    runs: Vec<RunResult>,
}

#[derive(Serialize)]
struct System {
    name: String,
    #[serde(flatten)]
    cluster: ClusterInfo,
    warm_up_turns: usize,
    turns: usize,
    figures: BTreeMap<&'static str, Spread>,
    /// The figures divided by those of the first system, which has no ratios.
    ratios: BTreeMap<&'static str, Spread>,
    warnings: Vec<String>,
}

impl Comparison {
    /// Each system must have a measured turn.
    pub(super) fn new(names: &[&str], systems: Vec<Turns>) -> Self {
        let mut comparison = Self { format_version: FORMAT_VERSION, clusters: Vec::new(), runs: Vec::new() };
        for (name, Turns { warm_ups, measured, .. }) in names.iter().zip(systems) {
            let repeats = Vec::from_iter(&measured);
            let figures: BTreeMap<&str, Spread> =
                all_figures().filter_map(|(key, measure)| Some((key, measure.spread(&repeats)?))).collect();
            let ratio =
                |key| Some((key, figures.get(key)?.relative_to(*comparison.clusters.first()?.figures.get(key)?)?));
            let ratios = measures::RATIOS.iter().filter_map(|(key, _)| ratio(*key)).collect();
            comparison.clusters.push(System {
                name: (*name).to_owned(),
                cluster: measured[0].cluster.clone(),
                warm_up_turns: warm_ups,
                turns: measured.len(),
                figures,
                ratios,
                warnings: warnings(&measured, comparison.runs.first()),
            });
            comparison.runs.extend(measured);
        }
        comparison
    }

    pub fn runs(&self) -> &[RunResult] {
        &self.runs
    }

    /// Returns the median turn of each system.
    pub fn median_runs(&self) -> Vec<RunResult> {
        let mut runs = self.runs.iter();
        self.clusters.iter().map(|system| median_run(runs.by_ref().take(system.turns)).clone()).collect()
    }

    /// Returns a table with a column for each system, followed by their hardware and the warnings.
    pub fn to_text(&self) -> String {
        let cells = |cell: &dyn Fn(&System) -> String| Vec::from_iter(self.clusters.iter().map(cell));
        let mut rows = vec![("median (range)".to_owned(), cells(&|system| system.name.clone()))];
        for (key, measure) in all_figures() {
            if self.clusters.iter().any(|system| system.figures.contains_key(key)) {
                let figure = |system: &System| system.figures.get(key).map_or("unknown".to_owned(), Spread::to_string);
                rows.push((format!("{}, {}", measure.name, measure.unit), cells(&figure)));
            }
            if self.clusters.iter().any(|system| system.ratios.contains_key(key)) {
                let ratio = |system: &System| system.ratios.get(key).map(Spread::to_string).unwrap_or_default();
                rows.push(("  ratio".to_owned(), cells(&ratio)));
            }
        }
        let width = rows.iter().flat_map(|(_, cells)| cells).map(|cell| cell.chars().count()).max().unwrap_or(0);
        let mut text = String::new();
        for (title, cells) in rows {
            let cells: String = cells.iter().map(|cell| format!("  {cell:width$}")).collect();
            text += format!("{title:18}{cells}").trim_end();
            text.push('\n');
        }
        text.push('\n');
        for System { name, cluster, warm_up_turns, turns, .. } in &self.clusters {
            let turns = format!("{} after {warm_up_turns} to warm up", quantity(turns, "turn"));
            entry(&mut text, "cluster", &format!("{name}: {}; {turns}", cluster.hardware()));
        }
        entry(&mut text, "generator", &self.runs[0].machine.to_string());
        let turns = self.clusters.iter().map(|system| system.turns).min().expect("there are systems");
        entry(&mut text, "note", &noise_note(turns));
        for System { name, warnings, .. } in &self.clusters {
            warnings.iter().for_each(|warning| entry(&mut text, "warning", &format!("{name}: {warning}")));
        }
        text
    }
}

/// Returns what is wrong with any of a system's turns, and how its workload differs from that of `base`.
fn warnings(turns: &[RunResult], base: Option<&RunResult>) -> Vec<String> {
    const NO_CPU: &str =
        "The brokers' CPU time is unknown. Run them on this machine as the same user, or pass --metrics.";
    let mut warnings = Vec::new();
    for (key, value) in turns[0].settings.iter().filter(|(key, _)| *key != "topic-config") {
        let other = base.and_then(|base| base.settings.get(key)).filter(|other| *other != value);
        warnings.extend(other.map(|other| format!("Its {key} is {value}, but that of the first cluster is {other}.")));
    }
    for turn in turns {
        warnings.extend(turn.caveats());
        warnings.extend(turn.brokers.is_none().then(|| NO_CPU.to_owned()));
        warnings.extend(turn.errors.keys().map(|error| format!("The clients received {error}.")));
        let failures = turn.verification.iter().filter(|verification| has_failed(verification));
        warnings.extend(failures.map(|verification| format!("--verify: {}.", verdict(verification))));
    }
    distinct_warnings(warnings)
}
