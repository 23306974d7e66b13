use std::collections::BTreeMap;

use sakia_admin::chart::{self, PALETTE};

use super::groups::group_runs;
use super::*;
use crate::repeats::distinct;
use crate::result::{
    BrokerUsage, ClusterInfo, EarlyEnd, IntervalSummary, Latency, MachineInfo, Pause, RateStep, SeriesPoint,
    StreamSummary, Verification,
};

/// Returns an end-to-end run with every optional part. It has 2 s of warm-up and then moves 2 GB in 10 s.
fn full_run(label: &str) -> RunResult {
    let histogram = vec![(2_000, 9_000), (7_000, 950), (40_000, 50)];
    let latency =
        Latency { mean_us: 2_665.0, p50_us: 2_000, p99_us: 7_000, p999_us: 40_000, max_us: 40_000, histogram };
    let records_per_second = 1e3;
    let bytes_per_second = 200e6;
    let stream = Some(StreamSummary {
        records: 10_000,
        bytes: 2_000_000_000,
        records_per_second,
        bytes_per_second,
        latency: Some(latency),
    });
    let interval = IntervalSummary {
        records_per_second,
        bytes_per_second,
        p50_us: Some(2_000),
        p99_us: Some(7_000),
        p999_us: Some(9_000),
        max_us: None,
    };
    let point = |second| SeriesPoint {
        seconds: f64::from(second),
        is_warmup: second <= 2,
        produce: Some(interval.clone()),
        consume: Some(interval.clone()),
        generator_cores: 0.25,
        broker_cores: Some(0.9),
    };
    let step = |bytes_per_second, is_steady| RateStep { bytes_per_second, p99_us: 7_000, is_steady, ..<_>::default() };
    let bucket_requests = BTreeMap::from([("GET".to_owned(), 3_000), ("PUT".to_owned(), 1_500)]);
    RunResult {
        format_version: FORMAT_VERSION,
        label: label.to_owned(),
        started_at: "2026-12-26T03:00:00Z".to_owned(),
        settings: BTreeMap::from([("acks".to_owned(), "all".to_owned()), ("rate".to_owned(), "200MB/s".to_owned())]),
        duration_seconds: 10.0,
        produce: stream.clone(),
        consume: stream,
        series: (1..=12).map(point).collect(),
        rate_steps: vec![step(200e6, true), step(250e6, false)],
        pauses: vec![Pause { start_seconds: 5.0, duration_seconds: 1.5, partitions: 4, cause: "timeout".to_owned() }],
        verification: Some(Verification { acknowledged: 10_000, consumed: 10_000, ..Verification::default() }),
        generator_cpu_seconds: 2.5,
        brokers: Some(BrokerUsage { cpu_seconds: 9.0, bucket_requests, dollars_per_gb: Some(0.0084) }),
        ..RunResult::default()
    }
}

fn full_runs(labels: &[&str]) -> Vec<RunResult> {
    labels.iter().map(|label| full_run(label)).collect()
}

/// Returns the page without its style sheet.
fn body(runs: &[RunResult]) -> String {
    render(runs).unwrap().split_once("<body>").unwrap().1.to_owned()
}

fn figure_titles(page: &str) -> Vec<&str> {
    page.split("<figcaption><h3>").skip(1).map(|rest| rest.split_once("</h3>").unwrap().0).collect()
}

fn names_and_colors(labels: &[&str]) -> Vec<String> {
    let results = full_runs(labels);
    let groups = group_runs(&results).unwrap();
    let describe = |group: &groups::Group<'_>| {
        let runs: Vec<_> = group.runs.iter().map(|run| format!("{}={}", run.system, run.color)).collect();
        format!("{}: {}", group.workload, runs.join(", "))
    };
    groups.iter().map(describe).collect()
}

#[test]
fn runs_are_grouped_by_workload_and_systems_keep_their_color() {
    let labels = ["30 MB/s / Sakia", "wide / Kafka", "30 MB/s / Kafka", "wide / Sakia", "wide / Sakia", "Kafka", " "];
    let expected = ["30 MB/s: Sakia=0, Kafka=1", "wide: Kafka=1, Sakia=0", "Other runs: Kafka=1, Unnamed=2"];
    assert_eq!(names_and_colors(&labels), expected);
    assert_eq!(names_and_colors(&["before", "after"]), [": before=0, after=1"]);
}

#[test]
fn repeats_have_a_median_and_a_range_but_other_settings_are_another_run() {
    let mut runs = full_runs(&["Kafka"; 4]);
    for (run, rate) in runs.iter_mut().zip([100e6, 400e6, 300e6]) {
        run.produce.as_mut().unwrap().bytes_per_second = rate;
    }
    assert!(body(&runs[..3]).contains("<td>300 (100–400)</td>") && !body(&runs[..3]).contains("Kafka #2"));
    runs[3].settings.insert("acks".to_owned(), "1".to_owned());
    assert!(body(&runs).contains("Kafka #2"));
}

#[test]
fn systems_with_repeats_have_ratios_and_one_notice_of_each_kind() {
    let mut runs = full_runs(&["Kafka", "Kafka", "Sakia", "Sakia"]);
    for (run, rate) in runs.iter_mut().zip([100e6, 200e6, 400e6, 800e6]) {
        run.produce.as_mut().unwrap().bytes_per_second = rate;
        run.warnings = vec![format!("The host was busy at {rate}.")];
    }
    let page = body(&runs);
    assert!(page.contains("Ratios to Kafka") && page.contains("<td>4.00 (2.00–8.00)</td>"), "{page}");
    assert!(page.contains("With fewer than 5 runs"));
    assert_eq!(page.matches("The host was busy").count(), 2);
    assert!(!body(&runs[1..3]).contains("Ratios to"));
}

#[test]
fn run_that_the_byte_limit_has_cut_short_gets_a_notice() {
    let mut runs = full_runs(&["cut", "whole"]);
    runs[0].early_end = Some(EarlyEnd::ByteLimit);
    runs[0].rate_steps.clear();
    runs[0].settings.insert("duration".to_owned(), "8s".to_owned());
    let page = body(&runs);
    assert!(page.contains("--max-bytes ended the run within its duration of 8s") && page.contains("Measured time"));
}

#[test]
fn fifty_runs_never_share_a_color_in_a_line_chart() {
    let runs: Vec<_> = (0..50).map(|number| full_run(&format!("w{} / system {number}", number % 2))).collect();
    for group in group_runs(&runs).unwrap() {
        for part in group.parts() {
            assert_eq!(distinct(part.iter().map(|run| run.color)).len(), part.len());
        }
    }
    let page = body(&runs);
    assert!(page.contains("50 runs of 2 workloads on 2026-12-26") && page.contains("<h2>w1 (4 of 4)</h2>"));
}

#[test]
fn a_single_run_has_key_numbers_and_every_chart() {
    let page = body(&[full_run("only")]);
    let expected = [
        "Produce throughput",
        "Produce latency",
        "Produce latency at p99.9",
        "Produce latency by percentile",
        "Consume throughput",
        "End-to-end latency",
        "End-to-end latency at p99.9",
        "End-to-end latency by percentile",
        "Broker CPU",
        "Generator CPU",
        "Latency against throughput",
    ];
    assert_eq!(figure_titles(&page), expected);
    for (name, value) in [("Throughput", "200"), ("Broker CPU", "4.50"), ("Bucket requests", "2,250")] {
        assert!(page.contains(&format!("<dt>{name}</dt><dd>{value} ")), "{name}");
    }
    assert!(page.contains("1 pause: 1.50 s at 3.0 s on 4 partitions (timeout)."));
    assert!(page.contains(&format!("opacity=\"0.25\" fill=\"{}\"", chart::hex(PALETTE[0]))), "the pause is shaded");
}

#[test]
fn tail_latency_chart_names_each_system_and_needs_a_consumer() {
    let mut runs = [full_run("Steady / Kafka"), full_run("Steady / Sakia")];
    let svg = tail_latency_svg(&runs).unwrap();
    for (name, color) in ["\nKafka\n", "\nSakia\n"].into_iter().zip(PALETTE) {
        assert!(svg.contains(name) && svg.contains(&format!("stroke=\"{}\"", chart::hex(color))), "{name}");
    }
    runs.iter_mut().flat_map(|run| &mut run.series).for_each(|point| point.consume = None);
    assert!(tail_latency_svg(&runs).is_err());
}

#[test]
fn every_warmup_of_a_rate_search_is_shaded() {
    let mut run = full_run("search");
    let bands = |run: &RunResult| body(std::slice::from_ref(run)).matches("opacity=\"0.12\"").count();
    let charts_over_time = bands(&run);
    run.series[6..8].iter_mut().for_each(|point| point.is_warmup = true);
    assert_eq!((charts_over_time, bands(&run)), (8, 16));
    assert_eq!(figures::warmup_seconds(&run), 2.0);
}

#[test]
fn missing_measurements_leave_out_their_charts_and_columns() {
    let mut run = RunResult { produce: None, brokers: None, verification: None, rate_steps: vec![], ..full_run("a") };
    run.consume.as_mut().unwrap().latency = None;
    for point in &mut run.series {
        let consume = Some(IntervalSummary { bytes_per_second: 1e6, ..IntervalSummary::default() });
        *point = SeriesPoint { seconds: point.seconds, consume, ..SeriesPoint::default() };
    }
    let page = body(&[RunResult { label: "b".to_owned(), ..run.clone() }, run]);
    assert_eq!(figure_titles(&page), ["Throughput", "Generator CPU", "Consume throughput", "Generator CPU"]);
    assert!(!page.contains("Produce p99") && !page.contains("Broker CPU") && !page.contains("Verification"));
}

#[test]
fn empty_and_extreme_results_are_rendered() {
    assert!(figure_titles(&body(&[RunResult::default()])).is_empty());
    for (value, count) in [(0.0, 0), (-1.0, 1), (1e-320, 1), (f64::MAX, u64::MAX), (f64::INFINITY, 0), (f64::NAN, 0)] {
        let mut run = full_run("extreme");
        let latency = Some(Latency { p99_us: count, histogram: vec![(count, count); 2], ..Latency::default() });
        run.produce = Some(StreamSummary { bytes: count, bytes_per_second: value, latency, ..<_>::default() });
        run.rate_steps[0] = RateStep { bytes_per_second: value, p99_us: count, ..RateStep::default() };
        for point in &mut run.series {
            point.produce = Some(IntervalSummary { bytes_per_second: value, p99_us: Some(count), ..<_>::default() });
            point.generator_cores = value;
        }
        run.series[11].seconds = value;
        for runs in [vec![run.clone()], vec![run, RunResult::default(), full_run("normal")]] {
            for document in [body(&runs), headline_svg(&runs).unwrap()] {
                assert!(!document.contains("NaN") && !document.contains("inf"), "{value}");
            }
        }
    }
    assert!(matches!(render(&[]), Err(BenchError::Invalid(_))));
}

#[test]
fn all_text_from_a_result_is_escaped() {
    let text = || "<x>\"&".to_owned();
    let machine = MachineInfo { cpu_model: text() + "\u{1b}", cpus: 1, memory_bytes: 1, kernel: text() };
    let hostile = |label: String| RunResult {
        started_at: text().repeat(2),
        tool_version: text(),
        cluster: ClusterInfo {
            product: text(),
            version: Some(text()),
            cluster_id: Some(text()),
            brokers: 1,
            machines: vec![machine.clone()],
        },
        machine: machine.clone(),
        settings: BTreeMap::from([(text(), text()), (text().repeat(2), label.clone())]),
        pauses: vec![Pause { cause: text(), ..Pause::default() }],
        errors: BTreeMap::from([(text(), 1)]),
        verification: Some(Verification { lost: 1, examples: vec![text()], ..Verification::default() }),
        brokers: Some(BrokerUsage { bucket_requests: BTreeMap::from([(text(), 1)]), ..BrokerUsage::default() }),
        warnings: vec![text()],
        ..full_run(&label)
    };
    let runs = [hostile(format!("{0} / {0}", text())), hostile(format!("{0} / {0}\u{0}2", text()))];
    let page = render(&runs).unwrap();
    let headline = headline_svg(&runs).unwrap();
    for document in [&page, &headline] {
        assert!(document.contains("&lt;x&gt;&quot;&amp;") && !document.contains("<x") && !document.contains("\"&\""));
    }
    assert!(!headline.contains(['\u{0}', '\u{1b}']), "XML forbids control characters");
}

#[test]
fn failures_precede_warnings_and_equal_warnings_are_merged() {
    let mut runs = full_runs(&["a", "b"]);
    runs.iter_mut().for_each(|run| run.warnings.push("The generator was saturated.".to_owned()));
    runs[1].verification = Some(Verification { acknowledged: 5_000, lost: 2, reordered: 1, ..<_>::default() });
    let page = body(&runs);
    let failure = page.find("Verification failed: 2 lost, 1 reordered of 5,000 acknowledged records.").unwrap();
    assert!(failure < page.find("The generator was saturated. <small>a · b</small>").unwrap());
    assert!(page.find(">passed</td>").unwrap() < page.find(">failed</td>").unwrap());
}

#[test]
fn settings_are_split_into_differing_and_shared_ones() {
    let mut runs = full_runs(&["x / a", "x / b", "y / a"]);
    runs[1].settings.insert("linger".to_owned(), "5ms".to_owned());
    runs[2].settings.insert("acks".to_owned(), "1".to_owned());
    let page = body(&runs);
    assert!(page.contains("<th>linger ") && page.contains("<td>–</td><td>5ms</td>") && !page.contains("<th>acks "));
    assert!(page.contains("<li class=\"specific\">acks=1</li>") && page.contains("<li class=\"\">rate=200MB"));
}

#[test]
fn runs_that_differ_only_in_their_rate_form_a_curve() {
    let mut runs = full_runs(&["slow / a", "fast / a"]);
    let has_curve = |runs: &[RunResult]| body(runs).contains("differ only in their rate");
    assert!(!has_curve(&runs));
    runs[1].settings.insert("rate".to_owned(), "400MB/s".to_owned());
    assert!(has_curve(&runs));
    runs[1].settings.insert("acks".to_owned(), "1".to_owned());
    assert!(!has_curve(&runs));
}

#[test]
fn percentiles_end_where_the_samples_end() {
    let points = figures::percentiles(&[(2_000, 900), (7_000, 90), (40_000, 10)]);
    let at = |nines: f64| points.iter().find(|point| point.0 == nines).unwrap().1.unwrap();
    assert_eq!([at(1.0), at(1.05), at(2.0), at(2.05)], [2.0, 7.0, 7.0, 40.0]);
    assert_eq!(points.last(), Some(&(3.0, Some(40.0))));
    assert_eq!(figures::percentiles(&[(500, 1)]), [(2_f64.log10(), Some(0.5))]);
}

#[test]
fn headline_bars_are_proportional_to_throughput() {
    let mut runs = full_runs(&["x / a", "x / b", "y / a", "y / b"]);
    for (run, rate) in runs.iter_mut().zip([400e6, 100e6, 2e6, 4e6]) {
        run.produce.as_mut().unwrap().bytes_per_second = rate;
    }
    let svg = headline_svg(&runs).unwrap();
    let width = |line: &str| line.split('"').nth(5).unwrap().parse::<i32>().unwrap();
    // The first rectangle is the background.
    let widths: Vec<_> = svg.lines().filter(|line| line.starts_with("<rect")).skip(1).map(width).collect();
    assert_eq!(widths, [widths[0], widths[0] / 4, widths[0] / 2, widths[0]]);
    assert!(svg.contains("Each workload has its own scale") && svg.contains("prefers-color-scheme: dark"));
}

#[test]
fn unusable_files_are_rejected_with_the_reason() {
    let json = serde_json::to_vec(&full_run("a")).unwrap();
    assert_eq!(parse_results(&json).unwrap(), [full_run("a")]);
    let reason = |json: &[u8]| parse_results(json).unwrap_err().to_string();
    assert!(reason(br#"{"format_version": 2, "label": []}"#).starts_with("has format version 2"));
    for json in [&json[..json.len() / 2], b"", b"{}", b"7", br#"{"format_version": 1}"#] {
        assert!(reason(json).starts_with("is not a result"));
    }
    let error = read_results(Path::new("/nonexistent/run.json")).unwrap_err();
    assert!(matches!(error, BenchError::Invalid(message) if message.contains("/nonexistent/run.json")));
}
