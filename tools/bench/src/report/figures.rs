//! Turns runs into charts. A chart for which no run has data is left out.

use std::collections::BTreeMap;

use sakia_admin::chart::{Band, Bar, BarChart, BarGroup, Line, LineChart, Marker, Scale};
use sakia_admin::format::{clip_middle, quantity};
use serde::Serialize;

use super::groups::{Group, Run, all_runs, printable};
use super::measures::{self, MB, Measure, millis};
use super::tables::RunName;
use crate::repeats::distinct;
use crate::result::{IntervalSummary, RunResult, SeriesPoint, StreamSummary};
use crate::units::to_f64;

const TIME_AXIS: (&str, Scale) = ("Time since the warm-up ended (s)", Scale::Tight);
pub(crate) const THROUGHPUT_AXIS: (&str, Scale) = ("Throughput (MB/s)", Scale::Linear);
const LATENCY_AXIS: (&str, Scale) = ("Latency (ms)", Scale::Auto);
const P99_AXIS: (&str, Scale) = ("p99 latency (ms)", Scale::Auto);
pub(crate) const CPU_AXIS: (&str, Scale) = ("CPU (cores)", Scale::Linear);

/// The percentile chart ends at 99.999%, and has this many points per nine.
const NINES_MAX: f64 = 5.0;
const POINTS_PER_NINE: f64 = 20.0;

#[derive(Serialize)]
pub(crate) struct Figure {
    title: String,
    /// How to read the chart.
    note: String,
    svg: String,
    /// The legend, if that of the surrounding section does not apply.
    pub(crate) legend: Vec<RunName>,
}

/// The records that were produced, or those that were consumed.
struct Stream {
    throughput_title: &'static str,
    latency_title: &'static str,
    summary: fn(&RunResult) -> Option<&StreamSummary>,
    interval: fn(&SeriesPoint) -> Option<&IntervalSummary>,
}

const STREAMS: [Stream; 2] = [
    Stream {
        throughput_title: "Produce throughput",
        latency_title: "Produce latency",
        summary: |result| result.produce.as_ref(),
        interval: |point| point.produce.as_ref(),
    },
    Stream {
        throughput_title: "Consume throughput",
        latency_title: "End-to-end latency",
        summary: |result| result.consume.as_ref(),
        interval: |point| point.consume.as_ref(),
    },
];

/// Returns the standalone chart of the runs' throughput.
pub(super) fn headline(groups: &[Group<'_>]) -> String {
    let chart = bar_chart(groups, &measures::THROUGHPUT);
    let mut subtitle = bar_note(&chart, &measures::THROUGHPUT);
    if let [machine] = distinct(all_runs(groups).map(|run| &run.result.machine))[..]
        && machine.cpus > 0
    {
        let model = clip_middle(&printable(&machine.cpu_model), 44);
        subtitle += &format!(" Measured on {} ({model}).", quantity(machine.cpus, "CPU"));
    }
    chart.to_document(measures::THROUGHPUT.name, &subtitle)
}

/// Returns the standalone chart of the end-to-end p99.9 of a workload's runs over time, if they have consumers.
pub(super) fn tail_latency(group: &Group<'_>) -> Option<String> {
    let [_, consumed] = &STREAMS;
    let legend: Vec<_> = group.runs.iter().map(|run| (run.system.as_str(), run.color)).collect();
    let title = format!("{} at p99.9", consumed.latency_title);
    let subtitle = format!("{}. One point per second. Lower is better.", group.workload);
    tail_latency_chart(&group.runs, consumed).to_document(&title, &subtitle, &legend)
}

/// Returns the charts that compare all runs.
pub(super) fn overview(groups: &[Group<'_>]) -> Vec<Figure> {
    let mut figures = Vec::new();
    for measure in measures::OVERVIEW {
        let chart = bar_chart(groups, measure);
        if !chart.groups.is_empty() {
            let title = measure.name.to_owned();
            let note = bar_note(&chart, measure);
            figures.push(Figure { title, note, svg: chart.to_svg(), legend: Vec::new() });
        }
    }
    figures.extend(rate_sweeps(groups));
    figures
}

/// Returns the charts of some runs of one workload.
pub(super) fn workload(runs: &[Run<'_>]) -> Vec<Figure> {
    let mut figures = Vec::new();
    for stream in &STREAMS {
        let mut throughput = time_chart(runs, THROUGHPUT_AXIS);
        throughput.lines = time_lines(runs, false, |point| Some((stream.interval)(point)?.bytes_per_second / MB));
        figures.extend(figure(stream.throughput_title, "The average of each interval.", &throughput));

        let mut latency = time_chart(runs, LATENCY_AXIS);
        latency.lines = time_lines(runs, true, |point| (stream.interval)(point)?.p50_us.map(millis));
        latency.lines.extend(time_lines(runs, false, |point| (stream.interval)(point)?.p99_us.map(millis)));
        figures.extend(figure(stream.latency_title, "Thick lines are p99, and thin lines are p50.", &latency));

        let title = format!("{} at p99.9", stream.latency_title);
        figures.extend(figure(&title, "One point per interval.", &tail_latency_chart(runs, stream)));

        let title = format!("{} by percentile", stream.latency_title);
        figures.extend(figure(&title, "All records of the measurement.", &percentile_chart(runs, stream)));
    }
    let mut brokers = time_chart(runs, CPU_AXIS);
    brokers.lines = time_lines(runs, false, |point| point.broker_cores);
    figures.extend(figure("Broker CPU", "The sum over all brokers.", &brokers));

    let mut generator = time_chart(runs, CPU_AXIS);
    generator.lines = time_lines(runs, false, |point| Some(point.generator_cores));
    figures.extend(figure("Generator CPU", "The sum over the threads that generate load.", &generator));

    figures.extend(rate_figure(runs));
    figures
}

pub(crate) fn figure(title: &str, note: &str, chart: &LineChart) -> Option<Figure> {
    chart.to_svg().map(|svg| Figure { title: title.to_owned(), note: note.to_owned(), svg, legend: Vec::new() })
}

fn bar_chart(groups: &[Group<'_>], measure: &Measure) -> BarChart {
    let bar = |run: &Run<'_>| {
        Some(Bar { name: run.system.clone(), color: run.color, value: measure.spread(&run.repeats)?.median })
    };
    let groups = groups
        .iter()
        .map(|group| BarGroup { title: group.workload.clone(), bars: group.runs.iter().filter_map(bar).collect() });
    BarChart { unit: measure.unit, groups: groups.filter(|group| !group.bars.is_empty()).collect() }
}

fn bar_note(chart: &BarChart, measure: &Measure) -> String {
    let better = if measure.name == measures::THROUGHPUT.name { "Higher" } else { "Lower" };
    let scale = if chart.has_scale_per_group() { " Each workload has its own scale." } else { "" };
    format!("{better} is better.{scale}")
}

/// Returns the end of the first warm-up in seconds since the load started. Charts align the runs at this instant.
pub(super) fn warmup_seconds(result: &RunResult) -> f64 {
    result.series.iter().take_while(|point| point.is_warmup).last().map_or(0.0, |point| point.seconds)
}

/// Returns a chart without lines, in which the warm-up and the pauses are shaded.
fn time_chart(runs: &[Run<'_>], y: (&'static str, Scale)) -> LineChart {
    let mut chart = LineChart::new(TIME_AXIS, y);
    chart.bands.push(Band { color: None, start: f64::MIN, end: 0.0 });
    for run in runs {
        let origin = warmup_seconds(run.result);
        // Each step of `--find-max` has a warm-up of its own.
        let phases = || run.result.series.chunk_by(|a, b| a.is_warmup == b.is_warmup).filter_map(<[_]>::last);
        for (previous, last) in phases().zip(phases().skip(1)).filter(|(_, last)| last.is_warmup) {
            chart.bands.push(Band { color: None, start: previous.seconds - origin, end: last.seconds - origin });
        }
        chart.bands.extend(run.result.pauses.iter().map(|pause| {
            let start = pause.start_seconds - origin;
            Band { color: Some(run.color), start, end: start + pause.duration_seconds }
        }));
    }
    chart
}

/// Returns a line for each run. Only the end of a long warm-up is included, so that it takes at most half of the chart.
fn time_lines(runs: &[Run<'_>], is_thin: bool, value: impl Fn(&SeriesPoint) -> Option<f64>) -> Vec<Line> {
    let measured = |run: &Run<'_>| Some(run.result.series.last()?.seconds - warmup_seconds(run.result));
    let longest = runs.iter().filter_map(measured).fold(0.0, f64::max);
    let start = if longest > 0.0 { -longest } else { f64::MIN };
    let line = |run: &Run<'_>| {
        let origin = warmup_seconds(run.result);
        let points = run.result.series.iter().map(|point| (point.seconds - origin, value(point)));
        Line { color: run.color, is_thin, points: points.filter(|(seconds, _)| *seconds >= start).collect() }
    };
    runs.iter().map(line).collect()
}

fn tail_latency_chart(runs: &[Run<'_>], stream: &Stream) -> LineChart {
    let mut chart = time_chart(runs, LATENCY_AXIS);
    chart.lines = time_lines(runs, true, |point| (stream.interval)(point)?.p999_us.map(millis));
    chart
}

fn percentile_chart(runs: &[Run<'_>], stream: &Stream) -> LineChart {
    let mut chart = LineChart::new(("Percentile", Scale::Nines), LATENCY_AXIS);
    for run in runs {
        if let Some(latency) = (stream.summary)(run.result).and_then(|summary| summary.latency.as_ref()) {
            chart.lines.push(Line { color: run.color, is_thin: false, points: percentiles(&latency.histogram) });
        }
    }
    chart
}

/// Returns latencies in milliseconds by number of nines, from the median to the highest percentile that the number of
/// samples supports.
pub(super) fn percentiles(histogram: &[(u64, u64)]) -> Vec<(f64, Option<f64>)> {
    let mut total = 0.0;
    let mut ranks = Vec::new();
    for (_, count) in histogram {
        total += to_f64(*count);
        ranks.push(total);
    }
    if total == 0.0 {
        return Vec::new();
    }
    let median = 2_f64.log10();
    let last = total.log10().min(NINES_MAX);
    let steps = (1..).map(|step| f64::from(step) / POINTS_PER_NINE).skip_while(|nines| *nines <= median);
    let latency = |nines: f64| {
        // The tolerance keeps a rounding error from selecting the next bucket.
        let rank = total * (1.0 - 10_f64.powf(-nines)) - 1e-6;
        histogram.get(ranks.partition_point(|below| *below < rank)).map(|(micros, _)| millis(*micros))
    };
    let nines = std::iter::once(median).chain(steps.take_while(|nines| *nines <= last));
    nines.map(|nines| (nines, latency(nines))).collect()
}

/// Returns the throughput of a run with its end-to-end p99, or with its produce p99 if it has no consumers.
fn operating_point(result: &RunResult) -> Option<(f64, f64)> {
    let p99 = measures::E2E_P99.value(result).or(measures::PRODUCE_P99.value(result))?;
    Some((measures::THROUGHPUT.value(result)?, p99))
}

/// Adds markers and a line through them.
pub(crate) fn add_curve(chart: &mut LineChart, color: usize, mut markers: Vec<Marker>) {
    markers.sort_by(|a, b| a.point.0.total_cmp(&b.point.0));
    let points = markers.iter().filter(|marker| !marker.is_hollow).map(|marker| (marker.point.0, Some(marker.point.1)));
    chart.lines.push(Line { color, is_thin: true, points: points.collect() });
    chart.markers.extend(markers);
}

/// Plots p99 against throughput for the steps of `--find-max`, and for the runs that had no steps.
fn rate_figure(runs: &[Run<'_>]) -> Option<Figure> {
    let mut chart = LineChart::new(THROUGHPUT_AXIS, P99_AXIS);
    for &Run { color, result, .. } in runs {
        let steps = result.rate_steps.iter().map(|step| Marker {
            color,
            is_hollow: !step.is_steady,
            point: (step.bytes_per_second / MB, millis(step.p99_us)),
        });
        let whole_run = if result.rate_steps.is_empty() { operating_point(result) } else { None };
        let whole_run = whole_run.map(|point| Marker { color, is_hollow: false, point });
        add_curve(&mut chart, color, steps.chain(whole_run).collect());
    }
    let note = match chart.markers.len() {
        _ if runs.iter().any(|run| !run.result.rate_steps.is_empty()) => {
            "Hollow points are rates that were not steady."
        }
        0 | 1 => return None,
        _ => "One point per run. Lower right is better.",
    };
    figure("Latency against throughput", note, &chart)
}

/// Plots p99 against throughput for the runs of a system whose settings differ only in the rate.
fn rate_sweeps(groups: &[Group<'_>]) -> Option<Figure> {
    fn other_settings<'a>(run: &Run<'a>) -> BTreeMap<&'a String, &'a String> {
        run.result.settings.iter().filter(|(key, _)| *key != "rate").collect()
    }

    let mut chart = LineChart::new(THROUGHPUT_AXIS, P99_AXIS);
    let mut legend = Vec::new();
    for (name, settings) in distinct(all_runs(groups).map(|run| (RunName::of(run), other_settings(run)))) {
        let sweep = all_runs(groups).filter(|run| RunName::of(run) == name && other_settings(run) == settings);
        if distinct(sweep.clone().map(|run| run.result.settings.get("rate"))).len() > 1 {
            let points = sweep.filter_map(|run| operating_point(run.result));
            let markers = points.map(|point| Marker { color: name.color, is_hollow: false, point }).collect();
            add_curve(&mut chart, name.color, markers);
            legend.push(name);
        }
    }
    let figure = figure("Latency against throughput", "A line joins runs that differ only in their rate.", &chart)?;
    Some(Figure { legend: distinct(legend), ..figure })
}
