//! Turns runs into tables and notices. A row or column for which no run has data is left out.

use std::collections::{BTreeMap, BTreeSet};

use sakia_admin::format::{self, quantity};
use serde::Serialize;

use super::figures::warmup_seconds;
use super::groups::{Group, Run, all_runs};
use super::measures::{self, Measure};
use crate::repeats::{distinct, distinct_warnings};
use crate::result::{RunResult, Verification};
use crate::units::to_f64;

/// The number of pauses that the notice of a run describes.
const LISTED_PAUSES_MAX: usize = 5;

#[derive(Clone, PartialEq, Serialize)]
pub(crate) struct RunName {
    pub(crate) name: String,
    pub(crate) color: usize,
}

impl RunName {
    pub(super) fn of(run: &Run<'_>) -> Self {
        Self { name: run.system.clone(), color: run.color }
    }
}

/// A quantity with its value for each of some runs.
#[derive(Serialize)]
pub(super) struct Values {
    name: String,
    unit: &'static str,
    values: Vec<Option<String>>,
}

impl Values {
    /// Returns `None` if no run has a value.
    fn collect<'a>(
        name: &str,
        unit: &'static str,
        runs: impl IntoIterator<Item = &'a Run<'a>>,
        value: impl Fn(&RunResult) -> Option<String>,
    ) -> Option<Self> {
        Self::new(name, unit, runs.into_iter().map(|run| value(run.result)).collect())
    }

    fn new(name: &str, unit: &'static str, values: Vec<Option<String>>) -> Option<Self> {
        values.iter().any(Option::is_some).then(|| Self { name: name.to_owned(), unit, values })
    }
}

pub(super) fn measure<'a>(measures: &[Measure], runs: impl Iterator<Item = &'a Run<'a>> + Clone) -> Vec<Values> {
    let values = |measure: &Measure| {
        let texts = runs.clone().map(|run| Some(measure.spread(&run.repeats)?.to_string()));
        Values::new(measure.name, measure.unit, texts.collect())
    };
    measures.iter().filter_map(values).collect()
}

/// Returns the figures of `runs` divided by those of `base`. It is empty unless all runs have repeats, because a ratio
/// without a range does not show the noise.
pub(super) fn ratios(runs: &[Run<'_>], base: &Run<'_>) -> Vec<Values> {
    if runs.iter().chain([base]).any(|run| run.repeats.len() < 2) {
        return Vec::new();
    }
    let values = |measure: &Measure| {
        let ratio = |run: &Run<'_>| {
            let ratio = measure.spread(&run.repeats)?.relative_to(measure.spread(&base.repeats)?)?;
            (run.system != base.system).then(|| ratio.to_string())
        };
        Values::new(measure.name, measure.unit, runs.iter().map(ratio).collect())
    };
    measures::RATIOS.iter().filter_map(|(_, measure)| values(measure)).collect()
}

/// The table with one row per run.
#[derive(Serialize)]
pub(super) struct Summary {
    columns: Vec<Values>,
    rows: Vec<SummaryRow>,
}

#[derive(Serialize)]
struct SummaryRow {
    /// The name of the workload, in the first of its rows.
    workload: Option<String>,
    run: RunName,
    /// `None` if the run did not verify its records.
    is_verified: Option<bool>,
}

pub(super) fn summary(groups: &[Group<'_>]) -> Summary {
    let rows = groups.iter().flat_map(|group| {
        group.runs.iter().enumerate().map(|(index, run)| SummaryRow {
            workload: (index == 0).then(|| group.workload.clone()),
            run: RunName::of(run),
            is_verified: run.result.verification.as_ref().map(|_| run.repeats.iter().all(|it| failure(it).is_none())),
        })
    });
    Summary { columns: measure(measures::SUMMARY, all_runs(groups)), rows: rows.collect() }
}

/// Returns every result of `runs`, with one row per quantity.
pub(super) fn details(runs: &[Run<'_>]) -> Vec<Values> {
    let has_repeats = runs.iter().any(|run| run.repeats.len() > 1);
    let repeats = runs.iter().map(|run| has_repeats.then(|| run.repeats.len().to_string()));
    let mut rows = Vec::from_iter(Values::new("Repeats", "", repeats.collect()));
    rows.extend(measure(measures::DETAILS, runs.iter()));
    rows.extend(counts(runs, "requests", |result| Some(&result.brokers.as_ref()?.bucket_requests)));
    rows.extend(counts(runs, "errors", |result| Some(&result.errors)));
    let verified = |name, count: fn(&Verification) -> u64| {
        Values::collect(name, "records", runs, |result| {
            Some(format::count(to_f64(count(result.verification.as_ref()?))))
        })
    };
    rows.extend(verified("Acknowledged", |verification| verification.acknowledged));
    rows.extend(verified("Verified", |verification| verification.consumed));
    rows.extend(Values::collect("Started", "", runs, |result| {
        Some(result.started_at.clone()).filter(|time| !time.is_empty())
    }));
    rows
}

/// Returns a row for each key that occurs in the counters of any run.
fn counts(
    runs: &[Run<'_>],
    unit: &'static str,
    counters: fn(&RunResult) -> Option<&BTreeMap<String, u64>>,
) -> Vec<Values> {
    let keys: BTreeSet<&String> = runs.iter().filter_map(|run| counters(run.result)).flat_map(BTreeMap::keys).collect();
    let count = |result: &RunResult, key| Some(format::count(counters(result)?.get(key).copied().map_or(0.0, to_f64)));
    keys.into_iter().filter_map(|key| Values::collect(key, unit, runs, |result| count(result, key))).collect()
}

/// The settings of some runs of one workload.
#[derive(Serialize)]
pub(super) struct Settings {
    differing: Vec<Values>,
    shared: Vec<SharedSetting>,
}

#[derive(Serialize)]
struct SharedSetting {
    key: String,
    value: String,
    /// Whether any other run of the report has a different value.
    is_specific: bool,
}

pub(super) fn settings(runs: &[Run<'_>], groups: &[Group<'_>]) -> Settings {
    let mut settings = Settings { differing: Vec::new(), shared: Vec::new() };
    let keys: BTreeSet<&String> = runs.iter().flat_map(|run| run.result.settings.keys()).collect();
    for key in keys {
        if let [Some(value)] = distinct(runs.iter().map(|run| run.result.settings.get(key)))[..] {
            let is_specific = all_runs(groups).any(|run| run.result.settings.get(key) != Some(value));
            settings.shared.push(SharedSetting { key: key.clone(), value: value.clone(), is_specific });
        } else {
            settings.differing.extend(Values::collect(key, "", runs, |result| result.settings.get(key).cloned()));
        }
    }
    settings
}

/// The cluster, the machine and the tool that some runs have in common.
#[derive(Serialize)]
pub(super) struct Environment {
    runs: Vec<String>,
    description: [String; 4],
}

pub(super) fn environments(groups: &[Group<'_>]) -> Vec<Environment> {
    let environment = |description: [String; 4]| {
        let is_match = |run: &Run<'_>| describe_environment(run.result) == description;
        let names = groups.iter().flat_map(|group| {
            group.runs.iter().filter(|run| is_match(run)).map(|run| {
                // The name of a system stands for all of its runs.
                let is_whole_system = all_runs(groups).filter(|other| other.system == run.system).all(is_match);
                if is_whole_system { run.system.clone() } else { group.full_name(run) }
            })
        });
        let runs = distinct(names);
        Environment { runs, description }
    };
    distinct(all_runs(groups).map(|run| describe_environment(run.result))).into_iter().map(environment).collect()
}

fn describe_environment(result: &RunResult) -> [String; 4] {
    let cluster = &result.cluster;
    let machine = &result.machine;
    let product = if ["", "unknown"].contains(&cluster.product.as_str()) { "Unidentified" } else { &cluster.product };
    let version = cluster.version.as_ref().map(|version| format!(" {version}")).unwrap_or_default();
    [
        format!("{product}{version}, {}", cluster.hardware()),
        machine.to_string(),
        machine.kernel.clone(),
        result.tool_version.clone(),
    ]
}

/// Something that the reader must know to interpret some runs.
#[derive(Serialize)]
pub(crate) struct Notice {
    pub(crate) is_failure: bool,
    pub(crate) text: String,
    pub(crate) runs: Vec<String>,
}

/// Returns the notices of all runs, with failures first. Runs with the same notice share it.
pub(super) fn notices(groups: &[Group<'_>]) -> Vec<Notice> {
    let mut notices: Vec<Notice> = Vec::new();
    for group in groups {
        for run in &group.runs {
            let failures = run.repeats.iter().filter_map(|result| failure(result)).map(|text| (true, text));
            let warnings = distinct_warnings(run.repeats.iter().flat_map(|result| warnings(result)));
            let warnings = warnings.into_iter().map(|text| (false, text));
            for (is_failure, text) in distinct(failures.chain(warnings)) {
                match notices.iter_mut().find(|notice| notice.text == text) {
                    Some(notice) => notice.runs.push(group.full_name(run)),
                    None => notices.push(Notice { is_failure, text, runs: vec![group.full_name(run)] }),
                }
            }
        }
    }
    notices.sort_by_key(|notice| !notice.is_failure);
    notices
}

fn violations(verification: &Verification) -> Vec<String> {
    let &Verification { lost, duplicated, reordered, corrupt, unchecked, .. } = verification;
    let counts = [
        (lost, "lost"),
        (duplicated, "duplicated"),
        (reordered, "reordered"),
        (corrupt, "corrupt"),
        (unchecked, "unchecked"),
    ];
    let found = counts.into_iter().filter(|(count, _)| *count > 0);
    found.map(|(count, kind)| format!("{} {kind}", format::count(to_f64(count)))).collect()
}

fn failure(result: &RunResult) -> Option<String> {
    let verification = result.verification.as_ref()?;
    let violations = violations(verification).join(", ");
    if violations.is_empty() {
        return None;
    }
    let acknowledged = format::count(to_f64(verification.acknowledged));
    let mut text = format!("Verification failed: {violations} of {acknowledged} acknowledged records.");
    if !verification.examples.is_empty() {
        text += &format!(" Examples: {}.", verification.examples.join("; "));
    }
    Some(text)
}

fn warnings(result: &RunResult) -> Vec<String> {
    let mut warnings = Vec::from_iter(result.caveats());
    if !result.pauses.is_empty() {
        let origin = warmup_seconds(result);
        let pauses = result.pauses.iter().take(LISTED_PAUSES_MAX).map(|pause| {
            let duration = format::number(pause.duration_seconds);
            let start = pause.start_seconds - origin;
            format!("{duration} s at {start:.1} s on {} ({})", quantity(pause.partitions, "partition"), pause.cause)
        });
        let pauses = pauses.collect::<Vec<_>>().join("; ");
        let which = if result.pauses.len() > LISTED_PAUSES_MAX { ", beginning with" } else { ":" };
        warnings.push(format!("{}{which} {pauses}.", quantity(result.pauses.len(), "pause")));
    }
    warnings
}
