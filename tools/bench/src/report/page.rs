//! Assembles the HTML page from `head.html`, `page.html` and `page.css`.

use minijinja::{Environment, UndefinedBehavior};
use sakia_admin::chart::{self, PALETTE};
use sakia_admin::format::quantity;
use serde::Serialize;

use super::figures::{self, Figure};
use super::groups::{Group, all_runs};
use super::measures;
use super::tables::{self, Notice, RunName, Settings, Summary, Values};
use crate::error::BenchError;
use crate::repeats::{distinct, noise_note};

/// The variables of the template.
#[derive(Serialize)]
struct Page {
    title: &'static str,
    subtitle: String,
    notices: Vec<Notice>,
    /// A single run has nothing to be compared with, so its main numbers take the place of the overview charts.
    key_numbers: Vec<Values>,
    overview: Vec<Figure>,
    summary: Summary,
    sections: Vec<Section>,
    environments: Vec<tables::Environment>,
}

/// The runs of one workload, or as many of them as there are colors.
#[derive(Serialize)]
struct Section {
    title: String,
    runs: Vec<RunName>,
    has_warmup: bool,
    has_pauses: bool,
    figures: Vec<Figure>,
    /// The first run of the workload, to which the ratios are relative.
    base: String,
    ratios: Vec<Values>,
    /// The smallest number of repeats of any run.
    repeats: usize,
    noise_note: String,
    details: Vec<Values>,
    settings: Settings,
}

pub(super) fn render(groups: &[Group<'_>]) -> Result<String, BenchError> {
    let is_single_run = all_runs(groups).count() == 1;
    let page = Page {
        title: "Benchmark report",
        subtitle: subtitle(groups),
        notices: tables::notices(groups),
        key_numbers: if is_single_run { tables::measure(measures::OVERVIEW, all_runs(groups)) } else { Vec::new() },
        overview: if is_single_run { Vec::new() } else { figures::overview(groups) },
        summary: tables::summary(groups),
        sections: sections(groups),
        environments: tables::environments(groups),
    };
    fill_template(include_str!("page.html"), page)
}

/// Renders `head.html`, which needs the variables `title` and `subtitle`, followed by the template `body`.
///
/// # Errors
/// [`BenchError::Failed`] if the template is invalid or uses an undefined variable.
pub fn fill_template(body: &str, variables: impl Serialize) -> Result<String, BenchError> {
    let template = include_str!("head.html").to_owned() + body;
    let mut engine = Environment::new();
    engine.add_global("style_sheet", style_sheet());
    engine.set_undefined_behavior(UndefinedBehavior::Strict);
    engine.set_trim_blocks(true);
    engine.set_lstrip_blocks(true);
    // The extension of the name turns on HTML escaping.
    engine
        .render_named_str("page.html", &template, variables)
        .map_err(|error| BenchError::Failed(format!("failed to render the report: {error}")))
}

fn style_sheet() -> String {
    let mut css = include_str!("page.css").to_owned() + &chart::style_sheet();
    for (index, color) in PALETTE.into_iter().enumerate() {
        css += &format!(".color-{index} {{ background: {} }}\n", chart::hex(color));
    }
    css
}

fn subtitle(groups: &[Group<'_>]) -> String {
    let mut text = quantity(all_runs(groups).map(|run| run.repeats.len()).sum::<usize>(), "run");
    if groups.len() > 1 {
        text += &format!(" of {}", quantity(groups.len(), "workload"));
    }
    let mut dates = distinct(all_runs(groups).filter_map(|run| run.result.started_at.get(.."YYYY-MM-DD".len())));
    dates.sort_unstable();
    match dates[..] {
        [] => text,
        [date] => format!("{text} on {date}"),
        [first, .., last] => format!("{text} from {first} to {last}"),
    }
}

fn sections(groups: &[Group<'_>]) -> Vec<Section> {
    let mut sections = Vec::new();
    for group in groups {
        let name = if group.workload.is_empty() { "Details" } else { &group.workload };
        let parts = group.parts().len();
        let repeats = group.runs.iter().map(|run| run.repeats.len()).min().expect("no group is empty");
        for (part, runs) in (1..).zip(group.parts()) {
            sections.push(Section {
                title: if parts > 1 { format!("{name} ({part} of {parts})") } else { name.to_owned() },
                runs: runs.iter().map(RunName::of).collect(),
                has_warmup: runs.iter().any(|run| figures::warmup_seconds(run.result) > 0.0),
                has_pauses: runs.iter().any(|run| !run.result.pauses.is_empty()),
                figures: figures::workload(runs),
                base: group.runs[0].system.clone(),
                ratios: tables::ratios(runs, &group.runs[0]),
                repeats,
                noise_note: noise_note(repeats),
                details: tables::details(runs),
                settings: tables::settings(runs, groups),
            });
        }
    }
    sections
}
