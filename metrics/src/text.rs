//! Renders metrics in the Prometheus 0.0.4 or OpenMetrics 1.0 text format.
//!
//! Label values are escaped, so they cannot terminate their quotes or their line. The series of a family are contiguous
//! and follow its `HELP` and `TYPE` lines. Two scrapes of the same state produce identical bytes.

use std::fmt::{self, Write};
use std::vec::IntoIter;

use crate::registry::{Aggregation, AnyFamily, Description, Family, LabelValues};
use crate::series::{Gauge, Histogram, Snapshot};
use crate::summary::{HISTOGRAMS_PER_CHUNK, QUANTILES, Summaries};

/// The number of counters or gauges rendered per chunk.
const NUMBERS_PER_CHUNK: usize = 2_000;

/// The text exposition format of a scrape.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Prometheus,
    OpenMetrics,
}

impl Format {
    /// Selects the format from the `Accept` header of a scrape request.
    pub fn for_accept(accept: Option<&str>) -> Self {
        match accept {
            Some(text) if text.contains("application/openmetrics-text") => Self::OpenMetrics,
            _ => Self::Prometheus,
        }
    }

    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// A scrape in progress, rendered in chunks that each take well under a millisecond.
///
/// No family is locked while text is being formatted.
pub struct Scrape {
    format: Format,
    /// The partially rendered family and the key of its last rendered series.
    current: Option<(AnyFamily, Option<LabelValues>)>,
    rest: IntoIter<AnyFamily>,
}

impl Scrape {
    pub(crate) fn new(families: Vec<AnyFamily>, format: Format) -> Self {
        Self { format, current: None, rest: families.into_iter() }
    }

    /// Appends the next chunk to `out`. Returns `false` once the scrape is complete.
    pub fn write(&mut self, out: &mut String) -> bool {
        let next = self.current.take().or_else(|| Some((self.rest.next()?, None)));
        let Some((family, last)) = next else {
            if self.format == Format::OpenMetrics {
                out.push_str("# EOF\n");
            }
            return false;
        };
        let last = last.as_ref();
        if last.is_none() {
            let (kind, description) = family.type_and_description();
            write_family_header(description, kind, self.format, out);
        }
        let last = match &family {
            AnyFamily::Counters(counters) => {
                write_numbers(&counters.0, last, out, |counter| i128::from(counter.value()))
            }
            AnyFamily::Gauges(gauges) => match gauges.0.description.aggregation {
                Some(aggregation) => write_aggregate(&gauges.0, aggregation, out),
                None => write_numbers(&gauges.0, last, out, |gauge| i128::from(gauge.value())),
            },
            AnyFamily::Histograms(histograms) => write_histograms(&histograms.0, last, out),
            AnyFamily::Summaries(summaries) => write_summaries(summaries, last, out),
        };
        self.current = last.map(|last| (family, Some(last)));
        true
    }
}

/// Unwraps the result of writing to a `String`, which cannot fail.
fn infallible(written: fmt::Result) {
    written.expect("writing to a string does not fail");
}

fn write_family_header(description: &Description, kind: &str, format: Format, out: &mut String) {
    // In OpenMetrics, the family name of a counter omits the `_total` suffix of its samples.
    let name = match description.name.strip_suffix("_total") {
        Some(stem) if format == Format::OpenMetrics && kind == "counter" => stem,
        _ => description.name,
    };
    infallible(write!(out, "# HELP {name} "));
    for c in description.help.chars() {
        match c {
            '"' if format == Format::Prometheus => out.push('"'),
            c => push_escaped(out, c),
        }
    }
    let kind = if kind == "untyped" && format == Format::OpenMetrics { "unknown" } else { kind };
    infallible(write!(out, "\n# TYPE {name} {kind}\n"));
}

/// Writes the next chunk of counters or gauges after the key `after`. Returns the key at which to resume, or `None` at
/// the end of the family. `write_histograms` and `write_summaries` follow the same convention.
fn write_numbers<S: Clone>(
    family: &Family<S>,
    after: Option<&LabelValues>,
    out: &mut String,
    value: impl Fn(&S) -> i128,
) -> Option<LabelValues> {
    let description = &family.description;
    let (chunk, last) = family.read_chunk(after, NUMBERS_PER_CHUNK, value);
    for (values, value) in &chunk {
        out.push_str(description.name);
        write_labels(description, values, None, out);
        out.push(' ');
        infallible(description.unit.write(out, *value));
        out.push('\n');
    }
    last
}

/// Writes the aggregate of all series in the family as a single sample.
fn write_aggregate(family: &Family<Gauge>, aggregation: Aggregation, out: &mut String) -> Option<LabelValues> {
    let description = &family.description;
    let (series, last) = family.read_chunk(None, usize::MAX, |gauge| i128::from(gauge.value()));
    let values: Vec<i128> = series.into_iter().map(|(_, value)| value).collect();
    if let Some(value) = aggregation.apply(&values) {
        out.push_str(description.name);
        out.push(' ');
        infallible(description.unit.write(out, value));
        out.push('\n');
    }
    last
}

fn write_histograms(family: &Family<Histogram>, after: Option<&LabelValues>, out: &mut String) -> Option<LabelValues> {
    let description = &family.description;
    let mut bounds: Vec<String> = description.bounds.iter().map(|&bound| bound_text(description, bound)).collect();
    bounds.push("+Inf".to_owned());
    let (chunk, last) = family.read_chunk(after, HISTOGRAMS_PER_CHUNK, Histogram::snapshot);
    for (values, snapshot) in &chunk {
        for (bound, below) in bounds.iter().zip(snapshot.buckets()) {
            infallible(write!(out, "{}_bucket", description.name));
            write_labels(description, values, Some(("le", bound)), out);
            infallible(writeln!(out, " {below}"));
        }
        write_totals(description, values, snapshot, out);
    }
    last
}

fn write_summaries(family: &Summaries, after: Option<&LabelValues>, out: &mut String) -> Option<LabelValues> {
    let description = &family.description;
    let (chunk, last) = family.read_chunk(after);
    for (values, (all, quantiles)) in &chunk {
        for (index, (name, _)) in QUANTILES.iter().enumerate() {
            out.push_str(description.name);
            write_labels(description, values, Some(("quantile", name)), out);
            out.push(' ');
            match quantiles {
                Some(quantiles) => infallible(description.unit.write(out, i128::from(quantiles[index]))),
                None => out.push_str("NaN"),
            }
            out.push('\n');
        }
        write_totals(description, values, all, out);
    }
    last
}

fn write_totals(description: &Description, values: &[Box<str>], all: &Snapshot, out: &mut String) {
    infallible(write!(out, "{}_sum", description.name));
    write_labels(description, values, None, out);
    out.push(' ');
    infallible(description.unit.write(out, i128::from(all.sum)));
    infallible(write!(out, "\n{}_count", description.name));
    write_labels(description, values, None, out);
    infallible(writeln!(out, " {}", all.cumulative.last().copied().unwrap_or(0)));
}

/// Formats a bucket bound as a float, as OpenMetrics requires. Both formats use the same text, so that a series keeps
/// its identity when the scraper switches formats.
fn bound_text(description: &Description, bound: u64) -> String {
    let mut text = String::new();
    infallible(description.unit.write(&mut text, i128::from(bound)));
    if !text.contains('.') {
        text.push_str(".0");
    }
    text
}

/// Writes the label set of a sample. `extra` is a label that the format defines, such as `le` or `quantile`.
fn write_labels(description: &Description, values: &[Box<str>], extra: Option<(&str, &str)>, out: &mut String) {
    let labels = description.labels.iter().copied().zip(values.iter().map(AsRef::as_ref));
    push_labels(out, labels.chain(extra));
}

/// Appends `{label="value",...}`, or nothing if there are no labels.
pub(crate) fn push_labels<'a>(out: &mut String, labels: impl Iterator<Item = (&'a str, &'a str)>) {
    let mut separator = '{';
    for (label, value) in labels {
        out.push(separator);
        separator = ',';
        out.push_str(label);
        out.push_str("=\"");
        value.chars().for_each(|c| push_escaped(out, c));
        out.push('"');
    }
    if separator == ',' {
        out.push('}');
    }
}

fn push_escaped(out: &mut String, c: char) {
    match c {
        '\\' => out.push_str("\\\\"),
        '"' => out.push_str("\\\""),
        '\n' => out.push_str("\\n"),
        c => out.push(c),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Registry;
    use crate::series::Unit;

    const BYTES: Description =
        Description::new("bytes_total", "Bytes with \"quotes\",\na \\ and more.").labels(&["id"]);

    #[test]
    fn label_values_and_help_text_are_escaped() {
        let registry = Registry::new();
        let family = registry.counters(BYTES);
        for id in ["a\"b", "a\\b", "a\nevil_metric 1", "x} 1", "emoji-\u{1f600}", "type=foo,name=bar:1"] {
            family.with(&[id]).increment();
        }
        let mut out = String::new();
        registry.render(&mut out);
        let expected = concat!(
            "# HELP bytes_total Bytes with \"quotes\",\\na \\\\ and more.\n",
            "# TYPE bytes_total counter\n",
            "bytes_total{id=\"a\\nevil_metric 1\"} 1\n",
            "bytes_total{id=\"a\\\"b\"} 1\n",
            "bytes_total{id=\"a\\\\b\"} 1\n",
            "bytes_total{id=\"emoji-\u{1f600}\"} 1\n",
            "bytes_total{id=\"type=foo,name=bar:1\"} 1\n",
            "bytes_total{id=\"x} 1\"} 1\n",
        );
        assert_eq!(out, expected);
    }

    #[test]
    fn large_family_renders_in_chunks_while_series_are_retired() {
        let registry = Registry::new();
        let family = registry.counters(BYTES);
        (0..2 * NUMBERS_PER_CHUNK).for_each(|number| family.with(&[&format!("{number:05}")]).add(7));
        let mut scrape = registry.scrape(Format::OpenMetrics);
        let mut out = String::new();
        let mut lines = Vec::new();
        while scrape.write(&mut out) {
            if lines.is_empty() {
                family
                    .retire(&["00000"], family.with(&["00000"]))
                    .expect("a scrape in progress must not hold series handles");
            }
            lines.push(out.lines().count());
        }
        // The family header has two lines, and the retired series adds the overflow series at the end.
        assert_eq!(lines, [NUMBERS_PER_CHUNK + 2, 2 * NUMBERS_PER_CHUNK + 2, 2 * NUMBERS_PER_CHUNK + 3]);
        assert!(out.ends_with("bytes_total{id=\"__other__\"} 7\n# EOF\n"), "{}", &out[out.len() - 100..]);
    }

    #[test]
    fn openmetrics_names_families_without_suffix_and_ends_with_eof() {
        let registry = Registry::new();
        registry.counters(Description::new("puts_total", "PUTs.")).with(&[]).add(3);
        let mut out = String::new();
        registry.render_as(Format::for_accept(Some("application/openmetrics-text; version=1.0.0")), &mut out);
        assert_eq!(out, "# HELP puts PUTs.\n# TYPE puts counter\nputs_total 3\n# EOF\n");
    }

    #[test]
    fn gauge_with_count_suffix_is_untyped() {
        let registry = Registry::new();
        registry.gauges(Description::new("connection_count", "Open.")).with(&[]).set(3);
        for (format, kind) in [(Format::Prometheus, "untyped"), (Format::OpenMetrics, "unknown")] {
            let mut out = String::new();
            registry.render_as(format, &mut out);
            assert!(out.contains(&format!("# TYPE connection_count {kind}\nconnection_count 3\n")), "{out}");
        }
    }

    #[test]
    fn histograms_are_cumulative_and_a_scrape_resets_nothing() {
        let registry = Registry::new();
        let description = Description::new("wait_seconds", "Wait.").labels(&["api"]).unit(Unit::Millionth);
        let histogram = registry.histograms(description.buckets(&[500, 2_000_000])).with(&["Fetch"]);
        for micros in [400, 600, 3_000_000] {
            histogram.record(micros);
        }
        let mut first = String::new();
        let mut second = String::new();
        registry.render(&mut first);
        registry.render(&mut second);
        let expected = concat!(
            "# HELP wait_seconds Wait.\n# TYPE wait_seconds histogram\n",
            "wait_seconds_bucket{api=\"Fetch\",le=\"0.0005\"} 1\n",
            "wait_seconds_bucket{api=\"Fetch\",le=\"2.0\"} 2\n",
            "wait_seconds_bucket{api=\"Fetch\",le=\"+Inf\"} 3\n",
            "wait_seconds_sum{api=\"Fetch\"} 3.001\n",
            "wait_seconds_count{api=\"Fetch\"} 3\n",
        );
        assert_eq!(first, expected);
        assert_eq!(second, expected);
    }

    #[test]
    fn per_thread_gauges_can_be_aggregated() {
        let registry = Registry::new();
        for (name, aggregation) in [("idle", Aggregation::Mean), ("lag", Aggregation::Max), ("led", Aggregation::Sum)] {
            let family = registry.gauges(Description::new(name, "Of all.").labels(&["shard"]).aggregation(aggregation));
            family.with(&["0"]).set(5);
            family.with(&["1"]).set(-1);
        }
        registry.gauges(Description::new("nothing", "Never set.").labels(&["shard"]).aggregation(Aggregation::Mean));
        let mut out = String::new();
        registry.render(&mut out);
        let samples: Vec<&str> = out.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(samples, ["idle 2", "lag 5", "led 4"]);
        assert!(registry.describe().iter().all(|family| family.labels.is_empty()));
    }

    #[test]
    fn gauges_can_be_negative_and_removed() {
        let registry = Registry::new();
        let family = registry.gauges(Description::new("lag", "Lag.").labels(&["partition"]));
        family.with(&["0"]).add(-2);
        family.with(&["1"]).set(5);
        family.remove(&["1"]);
        let mut out = String::new();
        registry.render(&mut out);
        assert_eq!(out, "# HELP lag Lag.\n# TYPE lag gauge\nlag{partition=\"0\"} -2\n");
    }
}
