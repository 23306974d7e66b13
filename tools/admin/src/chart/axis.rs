//! Axes whose ranges and ticks are fitted to the data.

use std::ops::Range;

use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint, Ranged};
use plotters::coord::types::RangedCoordf64;

use crate::format;

/// A linear axis is divided into at most this many steps, plus one for rounding at each end.
const LINEAR_STEPS: f64 = 6.0;
/// [`Scale::Auto`] is logarithmic if the largest value is more than this many times the smallest.
const LOG_RATIO: f64 = 30.0;
/// The smallest span of a linear axis, and the smallest value on a logarithmic one.
const RESOLUTION: f64 = 1e-3;
/// Larger values are drawn at the end of the axis. This bounds the number of ticks and rules out overflow.
const VALUE_MAX: f64 = 1e12;
/// An axis extends at least this factor beyond the largest value, so that no line runs along the edge of the chart.
const HEADROOM: f64 = 1.02;

/// How values are mapped to an axis.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scale {
    /// The axis includes zero, and both ends are round numbers.
    Linear,
    /// Like [`Self::Linear`], with ticks only at whole numbers.
    Count,
    /// The axis includes zero, and ends where the data ends.
    Tight,
    /// The axis is logarithmic if a linear one would flatten the small values.
    Auto,
    /// Values are numbers of nines, such as 2 for the 99th percentile. The axis starts at the median.
    Nines,
}

#[derive(Clone, Debug)]
pub(super) struct Axis {
    scale: Scale,
    is_log: bool,
    range: Range<f64>,
    ticks: Vec<f64>,
}

impl Axis {
    /// Returns an axis that covers `values`, which must be finite.
    pub(super) fn fit(scale: Scale, values: impl Iterator<Item = f64>) -> Self {
        let values = values.map(|value| value.clamp(-VALUE_MAX, VALUE_MAX));
        let (min, max) = values.fold((f64::MAX, 0.0_f64), |(min, max), value| (min.min(value), max.max(value)));
        let is_log = scale == Scale::Auto && max > LOG_RATIO * min.max(RESOLUTION);
        let (range, ticks) = match scale {
            Scale::Nines => {
                let median = 2_f64.log10();
                let end = max.ceil().max(2.0);
                (median..end, std::iter::once(median).chain(multiples(1.0, 1.0..end)).collect())
            }
            Scale::Auto if is_log => {
                let end = round_up(max * HEADROOM);
                let exponents = min.max(RESOLUTION).log10().floor()..end.log10();
                let range = 10_f64.powf(exponents.start)..end;
                // With few powers of ten, values could not be read without ticks between them.
                let factors: &[f64] = if exponents.end - exponents.start <= 3.0 { &[1.0, 2.0, 5.0] } else { &[1.0] };
                let powers = multiples(1.0, exponents).map(|exponent| 10_f64.powf(exponent));
                let ticks = powers.flat_map(|power| factors.iter().map(move |factor| factor * power));
                (range, ticks.filter(|tick| *tick <= end).collect())
            }
            Scale::Linear | Scale::Count | Scale::Tight | Scale::Auto => {
                let start = min.min(0.0);
                let end = if max - start < RESOLUTION { 1.0 } else { max * HEADROOM };
                let step = round_up((end - start) / LINEAR_STEPS);
                let step = if scale == Scale::Count { step.max(1.0) } else { step };
                let rounded = (start / step).floor() * step..(end / step).ceil() * step;
                let range = if scale == Scale::Tight { start..end } else { rounded };
                (range.clone(), multiples(step, range).collect())
            }
        };
        Self { scale, is_log, range, ticks }
    }

    /// Returns the title of the axis, which points out a logarithmic scale.
    pub(super) fn title(&self, quantity: &str) -> String {
        if self.is_log { format!("{quantity}, log scale") } else { quantity.to_owned() }
    }

    pub(super) fn tick_label(&self, value: f64) -> String {
        if self.scale == Scale::Nines {
            let percent = format!("{:.6}", 100.0 - 100.0 / 10_f64.powf(value));
            format!("{}%", percent.trim_end_matches('0').trim_end_matches('.'))
        } else {
            format::round_number(value)
        }
    }
}

impl Ranged for Axis {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, pixels: (i32, i32)) -> i32 {
        let position = |value: f64| if self.is_log { value.max(RESOLUTION).log10() } else { value };
        let start = position(self.range.start);
        let end = position(self.range.end);
        interpolate((position(*value) - start) / (end - start), pixels)
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        if hint.weight().allow_light_points() { Vec::new() } else { self.ticks.clone() }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

/// Returns the pixel at `fraction` of the way between two pixels. The result never lies outside of them.
pub(super) fn interpolate(fraction: f64, pixels: (i32, i32)) -> i32 {
    let fraction = if fraction.is_nan() { 0.0 } else { fraction.clamp(0.0, 1.0) };
    RangedCoordf64::from(0.0..1.0).map(&fraction, pixels)
}

/// Returns the smallest number of the series 1, 2, 5, 10, ... that is at least `value`.
pub(super) fn round_up(value: f64) -> f64 {
    let magnitude = 10_f64.powf(value.log10().floor());
    magnitude * [1.0, 2.0, 5.0].into_iter().find(|factor| factor * magnitude >= value).unwrap_or(10.0)
}

/// Returns the multiples of `step` in `range`, including both ends.
fn multiples(step: f64, range: Range<f64>) -> impl Iterator<Item = f64> {
    let tolerance = 1e-9;
    std::iter::successors(Some((range.start / step - tolerance).ceil()), |index| Some(index + 1.0))
        .take_while(move |index| *index <= range.end / step + tolerance)
        .map(move |index| index * step)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(scale: Scale, values: &[f64]) -> String {
        let axis = Axis::fit(scale, values.iter().copied());
        axis.ticks.iter().map(|tick| axis.tick_label(*tick)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn linear_axes_include_zero_and_have_round_ticks() {
        assert_eq!(labels(Scale::Linear, &[80.0, 93.0]), "0 20 40 60 80 100");
        assert_eq!(labels(Scale::Linear, &[0.27]), "0 0.05 0.1 0.15 0.2 0.25 0.3");
        assert_eq!(labels(Scale::Tight, &[-12.0, 33.0]), "-10 0 10 20 30");
        assert_eq!(labels(Scale::Linear, &[0.0]), "0 0.2 0.4 0.6 0.8 1");
    }

    #[test]
    fn a_wide_range_gets_a_logarithmic_axis() {
        assert_eq!(labels(Scale::Auto, &[2.0, 20.0]), "0 5 10 15 20 25");
        assert_eq!(labels(Scale::Auto, &[0.4, 900.0]), "0.1 1 10 100 1,000");
        assert_eq!(labels(Scale::Auto, &[1.5, 120.0]), "1 2 5 10 20 50 100 200");
        let axis = Axis::fit(Scale::Auto, [1.0, 90.0].into_iter());
        assert_eq!([0.0, 1.0, 10.0, 100.0].map(|value| axis.map(&value, (0, 200))), [0, 0, 100, 200]);
    }

    #[test]
    fn nines_are_labeled_as_percentiles() {
        assert_eq!(labels(Scale::Nines, &[4.2]), "50% 90% 99% 99.9% 99.99% 99.999%");
    }
}
