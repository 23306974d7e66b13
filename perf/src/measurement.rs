//! Measurements with pass/fail targets, and their terminal, JSON and Markdown formats.

use serde_json::{Map, Value, json};

const AT_MOST: &str = "at most";
const AT_LEAST: &str = "at least";

/// The bound that a measurement must satisfy.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    AtMost(f64),
    AtLeast(f64),
}

impl Target {
    /// Returns the comparison in words and the limit.
    fn parts(self) -> (&'static str, f64) {
        match self {
            Self::AtMost(target) => (AT_MOST, target),
            Self::AtLeast(target) => (AT_LEAST, target),
        }
    }

    fn verdict(self, value: f64) -> &'static str {
        let is_met = match self {
            Self::AtMost(target) => value <= target,
            Self::AtLeast(target) => value >= target,
        };
        if is_met { "met" } else { "missed" }
    }
}

/// A measured value and its target.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) name: &'static str,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
    pub(crate) target: Target,
}

/// Prints one line per measurement.
pub(crate) fn print(measurements: &[Measurement]) {
    println!("{:<46} {:>10}           target", "", "measured");
    for Measurement { name, value, unit, target } in measurements {
        let (bound, limit) = target.parts();
        println!("{name:<46} {value:>10.2}   {:<6}  {bound} {limit} {unit}", target.verdict(*value));
    }
}

/// Converts measurements to a JSON object that is keyed by their names.
pub(crate) fn to_json(measurements: &[Measurement]) -> Map<String, Value> {
    let value = |measurement: &Measurement| {
        let (bound, target) = measurement.target.parts();
        json!({ "measured": measurement.value, "bound": bound, "target": target, "unit": measurement.unit })
    };
    measurements.iter().map(|measurement| (measurement.name.to_owned(), value(measurement))).collect()
}

/// Renders the output of [`to_json`] as a Markdown table.
pub(crate) fn to_markdown(measurements: &Map<String, Value>) -> String {
    let row = |(name, measurement): (&String, &Value)| {
        let number = |key: &str| measurement[key].as_f64().unwrap_or(f64::NAN);
        let limit = number("target");
        // Older results have no `bound` key; all of their targets are upper bounds.
        let target = if measurement["bound"] == AT_LEAST { Target::AtLeast(limit) } else { Target::AtMost(limit) };
        let (value, bound, unit) =
            (number("measured"), target.parts().0, measurement["unit"].as_str().unwrap_or_default());
        let target_text = format!("{bound} {limit} {unit}");
        format!("| {name} | {value:.2} | {} | {} |\n", target_text.trim_end(), target.verdict(value))
    };
    let rows: String = measurements.iter().map(row).collect();
    format!("| | measured | target | |\n| --- | --- | --- | --- |\n{rows}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_shows_verdicts_of_saved_measurements() {
        let measurement = |name, value, target| Measurement { name, value, unit: "%", target };
        let measurements = [measurement("a", 2.0, Target::AtMost(2.0)), measurement("b", 79.0, Target::AtLeast(80.0))];
        let markdown = to_markdown(&to_json(&measurements));
        assert!(
            markdown.ends_with("| a | 2.00 | at most 2 % | met |\n| b | 79.00 | at least 80 % | missed |\n"),
            "{markdown}"
        );
        assert_eq!(Target::AtMost(1.0).verdict(f64::NAN), "missed");
    }
}
