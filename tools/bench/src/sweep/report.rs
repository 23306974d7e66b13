//! The HTML report of a sweep. It has the layout and the style of `sakia bench report`.

use minijinja::context;
use sakia_admin::chart::{LineChart, Marker, PALETTE, Scale};
use sakia_admin::format::quantity;

use super::result::{COLUMNS, SweepResult, Trial};
use crate::error::BenchError;
use crate::repeats::distinct;
use crate::report::{CPU_AXIS, Figure, MB, RunName, THROUGHPUT_AXIS, add_curve, figure, fill_template};

pub(super) fn render(result: &SweepResult) -> Result<String, BenchError> {
    let note = format!("The highest steady rate with a p99 within {}, in the first round.", result.settings["p99"]);
    let figures = [
        by_shards(result, "Throughput against shards", &note, THROUGHPUT_AXIS, |trial| Some(trial.rate()? / MB)),
        by_shards(result, "Broker CPU against shards", "At that rate.", CPU_AXIS, |trial| trial.broker_cores),
    ];
    let trials = quantity(result.trials.len(), "trial");
    let cpus = quantity(result.machine.cpus, "CPU");
    let variables = context! {
        title => "Tuning sweep",
        subtitle => format!("{trials} on {cpus} ({}), {}", result.machine.cpu_model, result.started_at),
        notices => result.notices(),
        recommendation => result.recommendation(),
        figures => Vec::from_iter(figures.into_iter().flatten()),
        columns => COLUMNS,
        rows => Vec::from_iter(result.trials.iter().map(Trial::cells)),
        spreads => result.spreads(),
        scope => result.scope,
        settings => result.settings,
    };
    fill_template(include_str!("page.html"), variables)
}

/// Plots a value against the number of shards, with a line for each choice of pinning and store threads.
fn by_shards(
    result: &SweepResult,
    title: &str,
    note: &str,
    axis: (&'static str, Scale),
    value: impl Fn(&Trial) -> Option<f64>,
) -> Option<Figure> {
    let mut chart = LineChart::new(("Shards", Scale::Count), axis);
    let mut legend = Vec::new();
    let variants = distinct(result.trials.iter().map(|trial| trial.combination.variant()));
    for (name, color) in variants.into_iter().zip((0..PALETTE.len()).cycle()) {
        let trials = result.trials.iter().filter(|trial| trial.round == 1 && trial.combination.variant() == name);
        let points = trials.filter_map(|trial| Some((trial.combination.shards as f64, value(trial)?)));
        add_curve(&mut chart, color, points.map(|point| Marker { color, is_hollow: false, point }).collect());
        legend.push(RunName { name, color });
    }
    let mut figure = figure(title, note, &chart)?;
    figure.legend = legend;
    Some(figure)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::result::tests::sweep;

    #[test]
    fn page_has_the_chart_and_the_properties_and_escapes_failures() {
        let page = render(&sweep([50, 150, 100, 99])).unwrap();
        for part in ["Throughput against shards", "<svg", "shard.cpus=dedicated\nshards=2"] {
            assert!(page.contains(part), "{part} is missing in\n{page}");
        }
        assert!(render(&sweep([0, 150, 100, 99])).unwrap().contains("&lt;crash&gt;"));
        assert!(!render(&sweep([0; 4])).unwrap().contains("<svg"));
    }
}
