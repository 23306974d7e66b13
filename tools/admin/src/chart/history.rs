//! Line charts of the brokers' history.
//!
//! The drawing stretches to the width of the page, so the labels are returned as text, which keeps its size.

use plotters::prelude::{ChartBuilder, Color, LineSeries};
use serde::Serialize;

use super::axis::round_up;
use super::{Canvas, DrawResult, GRID, PALETTE, draw_svg};
use crate::format;
use crate::metrics::ClusterMetrics;

/// The size of the drawing, which must equal the `viewBox` that embeds it.
const WIDTH: i32 = 1_000;
const HEIGHT: i32 = 400;

/// The number of intervals between the labels of the vertical axis.
const ROWS: u32 = 4;

/// The number of colors of the palette to which the console's style sheet applies its theme.
const LINES_MAX: usize = 4;

const IDLE: &str = "There were no requests in this period.";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    BytesPerSecond,
    Count,
    PerSecond,
    Seconds,
    /// A fraction from 0 to 1.
    Percent,
    Dollars,
}

impl Unit {
    fn format(self, value: f64) -> String {
        match self {
            Self::Bytes => format::bytes(value),
            Self::BytesPerSecond => format::byte_rate(value),
            Self::Count => format::count(value),
            Self::PerSecond => format::rate(value),
            Self::Seconds => format::duration_seconds(value),
            Self::Percent => format::percent(value),
            Self::Dollars => format::dollars(value),
        }
    }

    /// Returns a round distance between the labels of an axis that reaches `highest`.
    fn tick(self, highest: f64) -> f64 {
        let least = match self {
            Self::Percent => return 0.25,
            Self::Bytes | Self::BytesPerSecond => 200.0,
            Self::Count | Self::PerSecond => 1.0,
            Self::Seconds | Self::Dollars => 0.000_1,
        };
        let needed = (highest / f64::from(ROWS)).max(least);
        let in_units_of = |unit: f64| round_up(needed / unit).ceil() * unit;
        match self {
            Self::Bytes => needed.log2().ceil().exp2(),
            Self::Count => in_units_of(1.0),
            Self::Seconds => [86_400.0, 3_600.0, 60.0]
                .into_iter()
                .find(|unit| needed > unit / 2.0)
                .map_or_else(|| round_up(needed), in_units_of),
            _ => round_up(needed),
        }
    }
}

/// A chart of values that are not negative, with one value for each of its times.
pub struct HistoryChart {
    title: &'static str,
    unit: Unit,
    times: Vec<i64>,
    lines: Vec<(&'static str, Vec<Option<f64>>)>,
    /// The explanation for a chart without values.
    empty: &'static str,
}

/// A drawing with its labels.
#[derive(Serialize)]
pub struct HistoryView {
    title: &'static str,
    /// The drawing, or `None` if there are no values. It contains only numbers and colors, so it needs no escaping.
    pub svg: Option<String>,
    empty: &'static str,
    /// The labels of the vertical axis from top to bottom.
    ticks: Vec<String>,
    lines: Vec<LineView>,
    /// The times of the values, in milliseconds since the Unix epoch.
    times: Vec<i64>,
}

#[derive(Serialize)]
struct LineView {
    name: &'static str,
    /// The formatted values, which the script shows under the pointer.
    values: Vec<String>,
    current: Option<String>,
    peak: Option<String>,
}

impl HistoryChart {
    pub fn new(title: &'static str, unit: Unit, metrics: &ClusterMetrics) -> Self {
        let empty = if metrics.brokers.is_empty() {
            "No broker has responded."
        } else if metrics.rates("").iter().all(Option::is_none) {
            "The console has too few samples. If that lasts, see its log."
        } else {
            IDLE
        };
        Self::at_times(title, unit, metrics.times(), empty)
    }

    /// Creates a chart of values at evenly spaced `times`. `empty` is the explanation for a chart without values.
    pub fn at_times(title: &'static str, unit: Unit, times: Vec<i64>, empty: &'static str) -> Self {
        Self { title, unit, times, lines: Vec::new(), empty }
    }

    /// Creates a chart of the median and the 99th percentile of a histogram of seconds.
    pub fn latency(title: &'static str, metrics: &ClusterMetrics, selector: &str) -> Self {
        let distributions = metrics.distributions(selector);
        let quantiles = |level| distributions.iter().map(|interval| interval.quantile(level)).collect();
        Self::new(title, Unit::Seconds, metrics).line("p50", quantiles(0.5)).line("p99", quantiles(0.99))
    }

    /// Sets the explanation for a period in which the brokers have recorded no value.
    pub fn when_idle(mut self, explanation: &'static str) -> Self {
        if self.empty == IDLE {
            self.empty = explanation;
        }
        self
    }

    /// Adds a line, which has a gap where a value is `None`.
    pub fn line(mut self, name: &'static str, values: Vec<Option<f64>>) -> Self {
        debug_assert!(self.lines.len() < LINES_MAX, "each line needs a color");
        self.lines.push((name, values));
        self
    }

    pub fn draw(self) -> HistoryView {
        let unit = self.unit;
        let peak = |values: &[Option<f64>]| values.iter().flatten().copied().reduce(f64::max);
        let highest = self.lines.iter().filter_map(|(_, values)| peak(values)).reduce(f64::max);
        let tick = unit.tick(highest.unwrap_or(0.0));
        let svg = highest.map(|_| draw_svg(WIDTH, HEIGHT, |canvas| self.draw_lines(canvas, tick * f64::from(ROWS))));
        let lines = self.lines.iter().map(|(name, values)| LineView {
            name,
            values: values.iter().map(|value| value.map(|value| unit.format(value)).unwrap_or_default()).collect(),
            current: values.last().copied().flatten().map(|value| unit.format(value)),
            peak: peak(values).map(|value| unit.format(value)),
        });
        let label = |row: u32| if row == 0 { "0".to_owned() } else { unit.format(tick * f64::from(row)) };
        HistoryView {
            title: self.title,
            svg,
            empty: self.empty,
            ticks: (0..=ROWS).rev().map(label).collect(),
            lines: lines.collect(),
            times: self.times,
        }
    }

    fn draw_lines(&self, canvas: &Canvas<'_>, top: f64) -> DrawResult {
        let right = self.times.len() as f64;
        let mut chart = ChartBuilder::on(canvas).build_cartesian_2d(0.0..right, 0.0..top)?;
        for row in 0..=ROWS {
            let y = top * f64::from(row) / f64::from(ROWS);
            chart.draw_series(LineSeries::new([(0.0, y), (right, y)], GRID.stroke_width(1)))?;
        }
        for ((_, values), color) in self.lines.iter().zip(PALETTE).rev() {
            for segment in segments(values) {
                chart.draw_series(LineSeries::new(segment, color.stroke_width(2)))?;
            }
        }
        Ok(())
    }
}

/// Splits a line at its gaps. The value of interval `n` is drawn at `n + 1`, where the interval ends.
fn segments(values: &[Option<f64>]) -> Vec<Vec<(f64, f64)>> {
    let points: Vec<_> = (1_u32..).zip(values).map(|(x, y)| y.map(|y| (f64::from(x), y))).collect();
    let segment = |points: &[Option<(f64, f64)>]| {
        // Repeating the first point makes a single value visible as a dot.
        let first = (*points.first()?)?;
        Some([first].into_iter().chain(points.iter().flatten().copied()).collect())
    };
    points.split(Option::is_none).filter_map(segment).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draw(values: &[Option<f64>]) -> HistoryView {
        let times = (0..).take(values.len()).collect();
        let chart = HistoryChart { title: "", unit: Unit::PerSecond, times, lines: Vec::new(), empty: "" };
        chart.line("line", values.to_vec()).draw()
    }

    #[test]
    fn unknown_values_are_gaps() {
        let view = draw(&[None, Some(1.0), None, Some(4.0), Some(2.0), None]);
        let svg = view.svg.unwrap();
        assert_eq!(svg.matches("stroke=\"#0072B2\"").count(), 2, "{svg}");
        assert_eq!((view.lines[0].current.clone(), view.lines[0].peak.clone()), (None, Some(format::rate(4.0))));
        assert!(draw(&[None, None]).svg.is_none() && draw(&[]).svg.is_none());
    }

    #[test]
    fn axis_is_round_and_reaches_the_highest_value() {
        assert_eq!([Unit::Bytes.tick(3e6), Unit::BytesPerSecond.tick(3e6)], [1_048_576.0, 1e6]);
        assert_eq!([0.0, 4.0, 4.1, 1_900.0, 2_100.0].map(|it| Unit::PerSecond.tick(it)), [1.0, 1.0, 2.0, 500.0, 1e3]);
        assert!((Unit::Seconds.tick(0.07) - 0.02).abs() < 1e-12);
        assert_eq!([200.0, 1e4, 3e5].map(|it| Unit::Seconds.tick(it)), [60.0, 3_600.0, 86_400.0]);
    }
}
