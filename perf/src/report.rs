//! Generates `perf/results/README.md` from the saved results: a table for the latest run of each scenario, with the
//! command that reproduces it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::error::BenchError;
use crate::measurement;
use crate::results::Sample;
use crate::system::System;
use crate::table;
use crate::workload::WORKLOADS;

const FILE_NAME: &str = "README.md";
const HEADER: &str = "# Results

This page shows the latest run of each scenario and the latest comparison with Apache Kafka. `cargo xtask perf table`
generates it from the `.jsonl` files in this directory. Absolute numbers depend on the machine, so compare only within a
run. Read [the limitations](../README.md#limitations) before you quote a ratio to Apache Kafka.
";

/// A measurement of older `e2e` runs. Its target no longer applies, because it did not allow for the latency of direct
/// replication.
const RETIRED_MEASUREMENT: &str = "p50 overhead over store PUT + GET";

/// Regenerates the report in `dir` from the result files there.
pub(crate) fn write(dir: &Path) -> Result<(), BenchError> {
    let path = dir.join(FILE_NAME);
    fs::write(&path, render(&read_results(dir)?)).map_err(|error| BenchError::with_context(path.display(), error))
}

/// Parses every line of every `.jsonl` file in `dir`.
fn read_results(dir: &Path) -> Result<Vec<Value>, BenchError> {
    let failed = |error: std::io::Error| BenchError::with_context(dir.display(), error);
    let mut lines = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|extension| extension == "jsonl") {
            for line in fs::read_to_string(&path).map_err(failed)?.lines() {
                lines
                    .push(serde_json::from_str(line).map_err(|error| BenchError::with_context(path.display(), error))?);
            }
        }
    }
    Ok(lines)
}

fn render(lines: &[Value]) -> String {
    let mut scenarios: BTreeMap<&str, BTreeMap<&str, Vec<&Value>>> = BTreeMap::new();
    for line in lines {
        let text = |name: &str| line[name].as_str().unwrap_or_default();
        scenarios.entry(text("scenario")).or_default().entry(text("run")).or_default().push(line);
    }
    let mut report = HEADER.to_owned();
    for (scenario, runs) in &scenarios {
        let mut kinds = BTreeSet::new();
        let newest: Vec<_> = runs.values().rev().filter(|run| kinds.insert(run_variant(run))).collect();
        let is_sakia_only = !newest.iter().any(|run| includes_kafka(run));
        let compared = runs.values().rfind(|run| is_sakia_only && includes_kafka(run));
        report += &format!("\n## {scenario}\n");
        report.extend(newest.into_iter().chain(compared).map(|run| render_run(scenario, run)));
    }
    report
}

/// Returns whether a run used `--in-memory`, and its produce rate. The report shows the latest run for each
/// combination.
fn run_variant(run: &[&Value]) -> (bool, Option<u64>) {
    (run[0]["command"].as_str().is_some_and(|command| command.contains("--in-memory")), run[0]["rate_mb"].as_u64())
}

/// Returns whether a run includes results for Apache Kafka.
fn includes_kafka(run: &[&Value]) -> bool {
    run.iter().any(|line| line["system"] == System::Kafka.name())
}

/// Renders one run of a scenario from all of its result lines.
fn render_run(scenario: &str, lines: &[&Value]) -> String {
    let line = lines[0];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let workload = WORKLOADS.into_iter().find(|workload| workload.name() == scenario);
    // Older results do not record their command, so it is derived from the scenario.
    let program = if workload.is_some() { "baseline" } else { scenario };
    let command = line["command"].as_str().map_or_else(|| format!("cargo xtask perf {program}"), str::to_owned);
    let table = if let Some(workload) = workload {
        let samples: Vec<Sample> = lines.iter().filter_map(|line| Sample::from_json(line)).collect();
        let title = samples.first().map(|sample| format!("{} records of {} B", sample.records, sample.record_bytes));
        let measurements = table::object_ack_overhead(workload, &samples)
            .map(|measurement| measurement::to_markdown(&measurement::to_json(&[measurement])));
        let table = table::render(&title.unwrap_or_default(), &samples);
        format!("```{table}```\n\n{}", measurements.unwrap_or_default())
    } else {
        let costs = line["monthly_costs"].as_array().map(|costs| cost_table(costs) + "\n");
        let mut measurements = line["measurements"].as_object().cloned().unwrap_or_default();
        let retired = measurements.remove(RETIRED_MEASUREMENT).and_then(|retired| retired["measured"].as_f64());
        let retired = retired.map(|p50| {
            format!(
                "\n{RETIRED_MEASUREMENT}: {p50:.2} ms. This run predates the [current target](../README.md#latency).\n"
            )
        });
        let measurements = (!measurements.is_empty()).then(|| measurement::to_markdown(&measurements));
        let direct = line["direct_replication_ms"]["p50"].as_f64();
        let direct = direct.map(|p50| format!("\nDirect replication under the same load: p50 {p50:.2} ms.\n"));
        costs.into_iter().chain(measurements).chain(retired).chain(direct).collect()
    };
    format!(
        "\n`{command}`, {} at commit {}, {} cores of {}\n\n{}\n",
        text(&line["run"]),
        text(&line["commit"]),
        line["machine"]["cores"],
        text(&line["machine"]["processor"]),
        table.trim_end()
    )
}

/// Renders the monthly cost per broker for each codec.
fn cost_table(costs: &[Value]) -> String {
    let row = |cost: &Value| {
        let dollars = |name: &str| cost["dollars_per_month"][name].as_f64().unwrap_or_default();
        let objects = cost["objects_per_second"].as_f64().unwrap_or_default();
        let codec = cost["compression"].as_str().unwrap_or_default();
        let [machine, bucket, total] = ["machine", "bucket", "total"].map(dollars);
        format!("| {codec} | ${machine:.0} | ${bucket:.0} | ${total:.0} | {objects:.0} |\n")
    };
    let head = "| WAL compression | machine | bucket | total per broker and month | objects per second |\n";
    format!("{head}| --- | --- | --- | --- | --- |\n{}", costs.iter().map(row).collect::<String>())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::machine;

    #[test]
    fn report_shows_latest_run_with_its_command() {
        let line = |run: &str, value: f64| {
            json!({
                "run": run, "scenario": "e2e", "command": format!("cargo xtask perf e2e --seconds {value}"),
                "measurements": { "a": { "measured": value, "target": 5.0, "unit": "ms" } },
            })
        };
        let report = render(&[line("2026-01-02", 7.0), line("2026-01-03", 4.0), line("2026-01-01", 9.0)]);
        assert!(report.contains("`cargo xtask perf e2e --seconds 4`, 2026-01-03"), "{report}");
        assert!(report.ends_with("| a | 4.00 | at most 5 ms | met |\n"), "{report}");
        assert_eq!(report.matches("| a |").count(), 1, "{report}");
    }

    #[test]
    fn committed_report_matches_saved_results() {
        let dir = machine::results_dir();
        let report = fs::read_to_string(dir.join(FILE_NAME)).unwrap();
        assert_eq!(report, render(&read_results(&dir).unwrap()), "the report is stale; run: cargo xtask perf table");
    }
}
