//! Generates `perf/results/README.md` from the saved results: a table for the latest run of each scenario, with the
//! command that reproduces it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::failure::Failure;
use crate::figures;
use crate::load::LOADS;
use crate::results::Sample;
use crate::side::Side;
use crate::table;

const NAME: &str = "README.md";
const HEAD: &str = "# Results

This page shows the latest run of each scenario and the latest comparison with Apache Kafka. `cargo xtask perf table`
generates it from the `.jsonl` files in this directory. Absolute numbers depend on the machine, so compare only within a
run. Read [the limitations](../README.md#limitations) before you quote a ratio to Apache Kafka.
";

/// Regenerates the report in `dir` from the result files there.
pub(crate) fn write(folder: &Path) -> Result<(), Failure> {
    let path = folder.join(NAME);
    fs::write(&path, of(&lines(folder)?)).map_err(|error| Failure::of(path.display(), error))
}

/// Parses every line of every `.jsonl` file in `dir`.
fn lines(folder: &Path) -> Result<Vec<Value>, Failure> {
    let failed = |error: std::io::Error| Failure::of(folder.display(), error);
    let mut lines = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|ending| ending == "jsonl") {
            for line in fs::read_to_string(&path).map_err(failed)?.lines() {
                lines.push(serde_json::from_str(line).map_err(|error| Failure::of(path.display(), error))?);
            }
        }
    }
    Ok(lines)
}

fn of(lines: &[Value]) -> String {
    let mut scenarios: BTreeMap<&str, BTreeMap<&str, Vec<&Value>>> = BTreeMap::new();
    for line in lines {
        let text = |name: &str| line[name].as_str().unwrap_or_default();
        scenarios.entry(text("scenario")).or_default().entry(text("run")).or_default().push(line);
    }
    let mut page = HEAD.to_owned();
    for (scenario, runs) in &scenarios {
        let mut kinds = BTreeSet::new();
        let newest: Vec<_> = runs.values().rev().filter(|run| kinds.insert(kind(run))).collect();
        let is_alone = !newest.iter().any(|run| is_compared(run));
        let compared = runs.values().rfind(|run| is_alone && is_compared(run));
        page += &format!("\n## {scenario}\n");
        page.extend(newest.into_iter().chain(compared).map(|run| section(scenario, run)));
    }
    page
}

/// Returns whether a run used `--in-memory`, and its produce rate. The report shows the latest run for each
/// combination.
fn kind(run: &[&Value]) -> (bool, Option<u64>) {
    (run[0]["command"].as_str().is_some_and(|command| command.contains("--in-memory")), run[0]["rate_mb"].as_u64())
}

/// Returns whether a run includes results for Apache Kafka.
fn is_compared(run: &[&Value]) -> bool {
    run.iter().any(|line| line["system"] == Side::Kafka.name())
}

/// Renders one run of a scenario from all of its result lines.
fn section(scenario: &str, lines: &[&Value]) -> String {
    let line = lines[0];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let load = LOADS.into_iter().find(|load| load.name() == scenario);
    // Older results do not record their command, so it is derived from the scenario.
    let program = if load.is_some() { "baseline" } else { scenario };
    let command = line["command"].as_str().map_or_else(|| format!("cargo xtask perf {program}"), str::to_owned);
    let table = if let Some(load) = load {
        let samples: Vec<Sample> = lines.iter().filter_map(|line| Sample::from_json(line)).collect();
        let title = samples.first().map(|sample| format!("{} records of {} B", sample.records, sample.record_bytes));
        let judged = table::into_bucket(load, &samples).map(|figure| figures::to_page(&figures::to_json(&[figure])));
        let table = table::of(&title.unwrap_or_default(), &samples);
        format!("```{table}```\n\n{}", judged.unwrap_or_default())
    } else {
        let months = line["monthly_costs"].as_array().map(|months| months_table(months) + "\n");
        let judged = line["measurements"].as_object().filter(|judged| !judged.is_empty()).map(figures::to_page);
        let classic = line["direct_replication_ms"]["p50"].as_f64();
        let classic = classic.map(|p50| format!("\nDirect replication under the same load: p50 {p50:.2} ms.\n"));
        months.into_iter().chain(judged).chain(classic).collect()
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
fn months_table(months: &[Value]) -> String {
    let row = |month: &Value| {
        let dollars = |name: &str| month["dollars_per_month"][name].as_f64().unwrap_or_default();
        let objects = month["objects_per_second"].as_f64().unwrap_or_default();
        let codec = month["compression"].as_str().unwrap_or_default();
        let [machine, bucket, total] = ["machine", "bucket", "total"].map(dollars);
        format!("| {codec} | ${machine:.0} | ${bucket:.0} | ${total:.0} | {objects:.0} |\n")
    };
    let head = "| WAL compression | machine | bucket | total per broker and month | objects per second |\n";
    format!("{head}| --- | --- | --- | --- | --- |\n{}", months.iter().map(row).collect::<String>())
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
        let page = of(&[line("2026-01-02", 7.0), line("2026-01-03", 4.0), line("2026-01-01", 9.0)]);
        assert!(page.contains("`cargo xtask perf e2e --seconds 4`, 2026-01-03"), "{page}");
        assert!(page.ends_with("| a | 4.00 | at most 5 ms | met |\n"), "{page}");
        assert_eq!(page.matches("| a |").count(), 1, "{page}");
    }

    #[test]
    fn committed_report_matches_saved_results() {
        let folder = machine::results();
        let page = fs::read_to_string(folder.join(NAME)).unwrap();
        assert_eq!(page, of(&lines(&folder).unwrap()), "the report is stale; run: cargo xtask perf table");
    }
}
