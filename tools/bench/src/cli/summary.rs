//! Formats the plan and the result of a run as text.

use std::collections::BTreeMap;

use sakia_admin::format::{self, quantity};

use crate::result::{ClusterInfo, EarlyEnd, RateStep, RunResult, StreamSummary, Verification};
use crate::settings::{self, KEYS, Section};
use crate::units::{format_latency, to_f64};
use crate::workload::Workload;

/// The width of the names in the first column.
const NAME_WIDTH: usize = 11;

/// The number of pauses that are listed. The JSON result has all of them.
const PAUSES_MAX: usize = 10;

/// Returns the cluster and all settings of a run that is about to start.
pub(super) fn plan(cluster: &ClusterInfo, workload: &Workload) -> String {
    let product = if cluster.product == "unknown" { "Kafka protocol" } else { &cluster.product };
    let version = cluster.version.as_ref().map(|version| format!(" {version}")).unwrap_or_default();
    let mut text = String::new();
    entry(&mut text, "cluster", &format!("{product}{version}, {}", cluster.hardware()));
    let values = settings::describe(workload);
    let rows: [(&str, &[Section]); 5] = [
        ("run", &[Section::Run]),
        ("topics", &[Section::NewTopics, Section::Backlog]),
        ("producers", &[Section::Producers]),
        ("records", &[Section::Records]),
        ("consumers", &[Section::Consumers]),
    ];
    for (name, sections) in rows {
        let keys = KEYS.iter().filter(|key| sections.contains(&key.section));
        let pairs: Vec<_> = keys.filter_map(|key| Some(format!("{}={}", key.name, values.get(key.name)?))).collect();
        entry(&mut text, name, &pairs.join(" "));
    }
    text + "\n"
}

pub(crate) fn rate_step(step: &RateStep) -> String {
    format!(
        "tried {}: {}, p99 {}, {}",
        format::byte_rate(to_f64(step.target_bytes_per_second)),
        format::byte_rate(step.bytes_per_second),
        format_latency(to_f64(step.p99_us)),
        if step.is_steady { "steady" } else { "not steady" }
    )
}

/// Returns the summary that ends a run.
pub fn result(result: &RunResult) -> String {
    let mut text = row("", ["throughput", "records/s", "mean", "p50", "p99", "p99.9", "max"].map(str::to_owned));
    for (name, stream) in [("produce", &result.produce), ("consume", &result.consume)] {
        text.extend(stream.as_ref().map(|stream| stream_row(name, stream)));
    }
    text.push('\n');
    let steady = result.rate_steps.iter().filter(|step| step.is_steady);
    if let Some(rate) = steady.map(|step| step.target_bytes_per_second).max() {
        let tried = quantity(result.rate_steps.len(), "rate");
        let rate = format::byte_rate(to_f64(rate));
        entry(&mut text, "max rate", &format!("{rate} is the highest steady one of {tried}"));
    }
    let total = result.produce.as_ref().or(result.consume.as_ref()).cloned().unwrap_or_default();
    let records = format::count(to_f64(total.records));
    let bytes = format::bytes(to_f64(total.bytes));
    let seconds = result.duration_seconds;
    let early_end = match result.early_end {
        Some(EarlyEnd::Interrupted) => ", interrupted",
        Some(EarlyEnd::ByteLimit) => ", ended by --max-bytes",
        Some(EarlyEnd::CaughtUp) | None => "",
    };
    entry(&mut text, "measured", &format!("{records} records, {bytes} in {seconds:.1} s{early_end}"));

    let cores = |cpu_seconds: f64| cpu_seconds / seconds.max(f64::EPSILON);
    let brokers = result.brokers.as_ref().map(|usage| format!(", brokers {:.2} cores", cores(usage.cpu_seconds)));
    let generator = cores(result.generator_cpu_seconds);
    entry(&mut text, "CPU", &format!("load generator {generator:.2} cores{}", brokers.unwrap_or_default()));
    if let Some(usage) = &result.brokers {
        entry(&mut text, "bucket", &counts(&usage.bucket_requests));
        if let Some(dollars) = usage.dollars_per_gb {
            entry(&mut text, "cost", &format!("{} per GB for replication", format::dollars(dollars)));
        }
    }
    for pause in result.pauses.iter().take(PAUSES_MAX) {
        let duration = format::duration_seconds(pause.duration_seconds);
        let partitions = quantity(pause.partitions, "partition");
        entry(
            &mut text,
            "pause",
            &format!("{duration} at {:.1} s on {partitions}: {}", pause.start_seconds, pause.cause),
        );
    }
    if result.pauses.len() > PAUSES_MAX {
        entry(&mut text, "pause", &format!("and {} more", result.pauses.len() - PAUSES_MAX));
    }
    entry(&mut text, "errors", &counts(&result.errors));
    if let Some(verification) = &result.verification {
        entry(&mut text, "verify", &verdict(verification));
        verification.examples.iter().for_each(|example| entry(&mut text, "", example));
    }
    result.warnings.iter().for_each(|warning| entry(&mut text, "warning", warning));
    text
}

/// Returns whether a verification found a violation or is incomplete.
pub fn has_failed(verification: &Verification) -> bool {
    has_violations(verification) || verification.unchecked > 0
}

fn has_violations(verification: &Verification) -> bool {
    let Verification { lost, duplicated, reordered, corrupt, .. } = verification;
    lost + duplicated + reordered + corrupt > 0
}

/// Describes the outcome of a verification in one line.
pub fn verdict(verification: &Verification) -> String {
    let Verification { acknowledged, lost, duplicated, reordered, corrupt, .. } = *verification;
    let acknowledged = format::count(to_f64(acknowledged));
    if !has_failed(verification) {
        return format!("passed: all {acknowledged} acknowledged records were read exactly once and in order");
    }
    if !has_violations(verification) {
        let unchecked = format::count(to_f64(verification.unchecked));
        return format!("INCOMPLETE: {unchecked} of {acknowledged} acknowledged records were not read in time");
    }
    format!(
        "FAILED: {lost} lost, {duplicated} duplicated, {reordered} reordered and {corrupt} corrupt of {acknowledged} \
         acknowledged records"
    )
}

fn stream_row(name: &str, stream: &StreamSummary) -> String {
    let [mean, p50, p99, p999, max] = match &stream.latency {
        Some(latency) => {
            let [p50, p99, p999, max] = [latency.p50_us, latency.p99_us, latency.p999_us, latency.max_us].map(to_f64);
            [latency.mean_us, p50, p99, p999, max].map(format_latency)
        }
        None => ["–"; 5].map(str::to_owned),
    };
    let bytes = format::byte_rate(stream.bytes_per_second);
    let records = format::count(stream.records_per_second);
    row(name, [bytes, records, mean, p50, p99, p999, max])
}

fn row(name: &str, [bytes, records, latencies @ ..]: [String; 7]) -> String {
    let latencies = latencies.map(|latency| format!("{latency:>9}")).concat();
    format!("{name:NAME_WIDTH$}{bytes:>10}{records:>12}{latencies}\n")
}

/// Appends a name and a value, which is wrapped at spaces. An empty value appends nothing.
pub(crate) fn entry(text: &mut String, name: &str, value: &str) {
    text.push_str(&format::wrap(&format!("{name:NAME_WIDTH$}"), value));
}

fn counts(counts: &BTreeMap<String, u64>) -> String {
    let counts = counts.iter().map(|(name, count)| format!("{} {name}", format::count(to_f64(*count))));
    counts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::{Latency, Pause};

    #[test]
    fn incomplete_verification_fails() {
        let verification = Verification { acknowledged: 9, unchecked: 2, ..Verification::default() };
        assert!(has_failed(&verification) && verdict(&verification).starts_with("INCOMPLETE: 2 of 9"));
    }

    #[test]
    fn summary_shows_rates_pauses_errors_and_violations() {
        let latency = Some(Latency { p99_us: 12_340, ..Latency::default() });
        let pause = Pause { start_seconds: 2.0, duration_seconds: 3.1, partitions: 6, cause: "reset".to_owned() };
        let text = result(&RunResult {
            duration_seconds: 2.0,
            produce: Some(StreamSummary { bytes_per_second: 2e7, latency, ..StreamSummary::default() }),
            pauses: vec![pause; PAUSES_MAX + 2],
            errors: [("NOT_LEADER_OR_FOLLOWER".to_owned(), 1200)].into(),
            verification: Some(Verification { acknowledged: 9, duplicated: 1, ..Verification::default() }),
            warnings: vec!["word ".repeat(40)],
            ..RunResult::default()
        });
        for part in ["20 MB/s", "12.3 ms", "3.1 s at 2.0 s on 6", "and 2 more", "1,200 NOT_", "FAILED: 0 lost, 1"] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(!text.contains("consume") && text.lines().all(|line| line.len() <= format::LINE_WIDTH), "{text}");
    }
}
