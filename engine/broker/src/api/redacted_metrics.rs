//! Removes names from a page of metrics, for a reader who may not know them.
//!
//! The series are merged instead of dropped, so that totals stay exact and alerts still fire.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use sakia_metrics::{OTHER, Sample, samples};

/// The labels that name topics, groups, users and clients.
const NAME_LABELS: [&str; 8] = ["topic", "partition", "group", "principal", "user", "client", "client_id", "host"];

/// How the names of the gauges end whose sum has no meaning. Their largest value is kept instead.
const NOT_ADDITIVE: [&str; 3] = ["_seconds", "_batch_bytes", "_ratio"];

/// Removes the names of all topics, groups, users and clients.
pub(crate) fn hide_names(page: &str) -> String {
    merge_series(page, &NAME_LABELS, |sample| sample.labels.iter().any(|(label, _)| NAME_LABELS.contains(label)))
}

/// Sets the `labels` of the hidden samples to `__other__`, and merges the equal series at the end of each family.
/// Quantiles cannot be merged, so theirs are dropped.
pub(crate) fn merge_series(page: &str, labels: &[&str], is_hidden: impl Fn(&Sample<'_>) -> bool) -> String {
    let mut out = String::new();
    let mut merged = MergedSeries::default();
    for line in page.lines() {
        match samples(line).next() {
            Some(mut sample) if is_hidden(&sample) => {
                for (label, value) in &mut sample.labels {
                    if labels.contains(label) {
                        *value = OTHER.into();
                    }
                }
                if sample.label("quantile").is_empty() {
                    merged.add(&sample);
                }
            }
            Some(_) => out.extend([line, "\n"]),
            None if line.starts_with('#') => {
                std::mem::take(&mut merged).write(&mut out);
                out.extend([line, "\n"]);
            }
            // A line that cannot be parsed may have any name.
            None => {}
        }
    }
    merged.write(&mut out);
    out
}

/// The value of each series, with its position. The order matters for the buckets of a histogram.
#[derive(Default)]
struct MergedSeries(BTreeMap<String, (usize, f64)>);

impl MergedSeries {
    fn add(&mut self, sample: &Sample<'_>) {
        let position = self.0.len();
        let (_, value) = self.0.entry(sample.series()).or_insert((position, 0.0));
        if NOT_ADDITIVE.iter().any(|suffix| sample.family.ends_with(suffix)) {
            *value = value.max(sample.value);
        } else {
            *value += sample.value;
        }
    }

    fn write(self, out: &mut String) {
        let mut values: Vec<_> = self.0.into_iter().collect();
        values.sort_unstable_by_key(|(_, (position, _))| *position);
        for (series, (_, value)) in values {
            let _ = writeln!(out, "{series} {value}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_hidden_and_totals_are_kept() {
        let page = r#"# TYPE usage_total counter
usage_total{quota="fetch",user="alice",client="a\"} 1"} 2
usage_total{quota="fetch",user="bob",client="b"} 3
# TYPE lag_seconds gauge
lag_seconds{group="billing",topic="payroll"} 600
lag_seconds{group="audit",topic="payroll"} 500
# TYPE rate gauge
rate{shard="0",principal="User:alice",client_id="a",host="10.0.0.1"} 4
# TYPE connections gauge
connections{shard="0"} 5
# EOF
"#;
        let expected = r#"# TYPE usage_total counter
usage_total{quota="fetch",user="__other__",client="__other__"} 5
# TYPE lag_seconds gauge
lag_seconds{group="__other__",topic="__other__"} 600
# TYPE rate gauge
rate{shard="0",principal="__other__",client_id="__other__",host="__other__"} 4
# TYPE connections gauge
connections{shard="0"} 5
# EOF
"#;
        assert_eq!(hide_names(page), expected);
    }
}
