//! The `cost` scenario: estimates the monthly cost of one broker under steady load, with and without WAL compression,
//! and compares it with the cost table of KIP-1176.
//!
//! The producer sends uncompressed text to a new cluster for each codec. `sakia cost explain` derives the object store
//! cost from the brokers' metrics, and `sakia cost model` adds the instance and its disk. The cluster has one loaded
//! leader and one follower in another zone, so the result is the cost of one broker's traffic, as in the KIP's table.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use crate::cluster::{self, Cluster};
use crate::error::BenchError;
use crate::measurement::{self, Measurement, Target};
use crate::options::CommonOptions;
use crate::process::output_of;
use crate::producer_perf;
use crate::results;

const RECORD_BYTES: u32 = 2_000;
const RECORDS_IN_FILE: u64 = 20_000;
/// How long the load runs before the measurement starts, and again after it ends.
const WARM_UP: Duration = Duration::from_secs(8);
/// Each codec and the name of its measurement.
const CODECS: [(&str, &str); 3] = [
    ("none", "monthly cost without compression"),
    ("lz4", "monthly cost with lz4"),
    ("zstd", "monthly cost with zstd"),
];
/// The cost targets apply only to this produce rate and combiner window, and only if the producer achieves at least
/// [`MIN_ACHIEVED_RATE_MB`].
const RATE_MB: u32 = 30;
const WINDOW_MS: u32 = 20;
const MIN_ACHIEVED_RATE_MB: f64 = 29.0;
/// The monthly cost target. The lower [`TARGET_DOLLARS_ZSTD`] applies if zstd reaches a compression ratio of at least
/// [`MIN_ZSTD_RATIO`].
const TARGET_DOLLARS: f64 = 1250.0;
const MIN_ZSTD_RATIO: f64 = 4.0;
const TARGET_DOLLARS_ZSTD: f64 = 1000.0;
/// The local retention, in hours, that the KIP's cost table assumes.
const DISK_HOURS: &str = "12";

/// Command-line arguments of `cost`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Measurement duration per codec, in seconds
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(5..=3600))]
    seconds: u32,
    /// Produce rate in MB per second
    #[arg(long, default_value_t = RATE_MB, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// Combiner window: the longest time that a record waits for its WAL object to be uploaded, in milliseconds
    #[arg(long, default_value_t = WINDOW_MS, value_parser = clap::value_parser!(u32).range(1..=250))]
    window: u32,
    #[command(flatten)]
    options: CommonOptions,
}

/// The monthly cost with one codec, in dollars.
struct MonthlyCost {
    codec: &'static str,
    title: &'static str,
    achieved_rate_mb: f64,
    /// The size of the produced records divided by the size of the WAL objects.
    compression_ratio: f64,
    objects_per_second: f64,
    machine: f64,
    requests_and_bytes: f64,
}

impl MonthlyCost {
    fn total(&self) -> f64 {
        self.machine + self.requests_and_bytes
    }

    fn to_measurement(&self) -> Measurement {
        let is_well_compressed = self.codec == "zstd" && self.compression_ratio >= MIN_ZSTD_RATIO;
        let limit = if is_well_compressed { TARGET_DOLLARS_ZSTD } else { TARGET_DOLLARS };
        Measurement { name: self.title, value: self.total(), unit: "dollars", target: Target::AtMost(limit) }
    }
}

/// Returns the lowest achieved produce rate and the cost with each codec, with their targets.
fn to_measurements(costs: &[MonthlyCost]) -> Vec<Measurement> {
    let achieved = costs.iter().map(|cost| cost.achieved_rate_mb).fold(f64::INFINITY, f64::min);
    let load = Measurement {
        name: "achieved produce rate",
        value: achieved,
        unit: "MB/s",
        target: Target::AtLeast(MIN_ACHIEVED_RATE_MB),
    };
    std::iter::once(load).chain(costs.iter().map(MonthlyCost::to_measurement)).collect()
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let options = &arguments.options;
    cluster::ensure_kafka_jars(&options.libs())?;
    let machine = machine_cost(&options.sakia(), arguments.rate)?;
    let costs = CODECS
        .into_iter()
        .map(|codec| measure_codec(arguments, codec, machine))
        .collect::<Result<Vec<MonthlyCost>, BenchError>>()?;
    let model = run_sakia_json(&options.sakia(), &["cost", "model", "--kip"])?;
    println!(
        "\ncost: {} MB/s of text, one follower in another zone, an object every {} ms",
        arguments.rate, arguments.window
    );
    println!(
        "{:<28} {:>8} {:>10} {:>18} {:>10} {:>8}",
        "dollars per broker and month", "machine", "bucket", "objects per second", "ratio", "total"
    );
    for cost in &costs {
        let codec = format!("WAL compression: {}", cost.codec);
        let (bucket, total) = (cost.requests_and_bytes, cost.total());
        let MonthlyCost { machine, objects_per_second, compression_ratio, .. } = cost;
        println!(
            "{codec:<32} {machine:>4.0} {bucket:>10.0} {objects_per_second:>18.0} {compression_ratio:>10.1} {total:>8.0}"
        );
    }
    let (remote_wal_dollars, cross_zone_dollars) =
        (number_field(&model["total"], "through_bucket")?, number_field(&model["total"], "between_zones")?);
    println!(
        "KIP-1176: {remote_wal_dollars:.0} with the remote WAL, {cross_zone_dollars:.0} with cross-zone replication"
    );
    let has_targets = (arguments.rate, arguments.window) == (RATE_MB, WINDOW_MS);
    let measurements = if has_targets { to_measurements(&costs) } else { Vec::new() };
    if has_targets {
        measurement::print(&measurements);
    }
    save(arguments, &costs, &measurements)
}

fn measure_codec(
    arguments: &Arguments,
    (codec, title): (&'static str, &'static str),
    machine: f64,
) -> Result<MonthlyCost, BenchError> {
    let options = &arguments.options;
    let window = format!("remote.wal.log.manager.combiner.task.interval.ms={}", arguments.window);
    let cluster = Cluster::sakia(&options.sakia(), &options.data(), options.port_base, &["--override", &window])?;
    let mut client = cluster.client()?;
    client.create_topic("load", &[("remote.wal.storage.enable", "true"), ("remote.wal.compression.type", codec)])?;
    let text = write_payload_file(cluster.dir())?;
    let (libs, bootstrap) = (options.libs(), cluster.bootstrap());
    let per_second = arguments.rate * 1_000_000 / RECORD_BYTES;
    let seconds = arguments.seconds + u32::try_from(WARM_UP.as_secs()).expect("the warm-up seconds fit in u32") * 2;
    let load = thread::spawn(move || {
        producer_perf::run(producer_perf::ProducerPerfConfig {
            libs: &libs,
            bootstrap,
            topic: "load",
            records: per_second * seconds,
            per_second: Some(per_second),
            payload: producer_perf::Payload::FileLines(&text),
            acks: "1",
            batch_bytes: 16 << 10,
        })
    });
    thread::sleep(WARM_UP);
    let seconds = arguments.seconds.to_string();
    let urls: Vec<String> =
        cluster.metrics_endpoints().iter().map(|(_, address)| format!("http://{address}/metrics")).collect();
    let mut args = vec!["cost", "explain", "--seconds", &seconds];
    args.extend(urls.iter().flat_map(|url| ["--metrics", url]));
    let explanation = run_sakia_json(&options.sakia(), &args)?;
    let report = load.join().expect("the producer thread panicked")?;
    let rate_of = |cause: &str| {
        let row = explanation["rates"].as_array().into_iter().flatten().find(|row| row["cause"] == cause);
        row.ok_or_else(|| {
            BenchError::new(format!("the output of sakia cost explain has no cause {cause}: {explanation}"))
        })
    };
    let achieved_rate_mb = report.records_per_second * f64::from(RECORD_BYTES) / 1e6;
    let objects_rate_mb = number_field(rate_of("wal")?, "gib_per_hour")? * f64::from(1 << 30) / 1e6 / 3600.0;
    Ok(MonthlyCost {
        codec,
        title,
        achieved_rate_mb,
        compression_ratio: achieved_rate_mb / objects_rate_mb,
        objects_per_second: number_field(rate_of("wal")?, "requests_per_hour")? / 3600.0,
        machine,
        requests_and_bytes: number_field(rate_of("total")?, "dollars_per_month")?,
    })
}

/// Returns the monthly cost of the instance and its disk, according to `sakia cost model`.
fn machine_cost(sakia: &Path, rate_mb: u32) -> Result<f64, BenchError> {
    let rate = format!("{:.3}", f64::from(rate_mb) * 1e6 / f64::from(1 << 20));
    let model =
        run_sakia_json(sakia, &["cost", "model", "--disk-hours", DISK_HOURS, "--record-mib-per-second", &rate])?;
    let lines = model["dollars_per_month"].as_array().into_iter().flatten();
    let machine_lines = lines.filter(|line| line["name"] == "instance" || line["name"] == "disk");
    machine_lines.map(|line| number_field(line, "through_bucket")).sum()
}

fn run_sakia_json(sakia: &Path, args: &[&str]) -> Result<Value, BenchError> {
    let program = sakia.display().to_string();
    let args: Vec<String> =
        [&program[..]].into_iter().chain(args.iter().copied()).chain(["--json"]).map(str::to_owned).collect();
    let text = output_of(&args, Duration::from_secs(3700))?;
    serde_json::from_str(&text).map_err(|error| BenchError::with_context(args.join(" "), error))
}

fn number_field(value: &Value, name: &str) -> Result<f64, BenchError> {
    value[name].as_f64().ok_or_else(|| BenchError::new(format!("missing numeric field {name} in {value}")))
}

/// Writes a payload file whose lines resemble JSON service logs, with a small vocabulary and many numbers.
fn write_payload_file(dir: &Path) -> Result<PathBuf, BenchError> {
    const WORDS: [&str; 8] =
        ["accepted", "rejected", "checkout", "payment", "inventory", "timeout", "retried", "delivered"];
    let path = dir.join("records.txt");
    let mut state: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut random_below = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    let mut text = String::new();
    for _ in 0..RECORDS_IN_FILE {
        let start = text.len();
        while text.len() - start < usize::try_from(RECORD_BYTES).expect("the record size fits in usize") {
            let word = WORDS[usize::try_from(random_below(8)).expect("the index fits in usize")];
            text.push_str(&format!(
                "{{\"time\":\"2026-01-01T{:02}:{:02}:{:02}.{:03}Z\",\"level\":\"INFO\",\"service\":\"orders-{}\",\"event\":\"{word}\",\"order\":{},\"ms\":{}}} ",
                random_below(24), random_below(60), random_below(60), random_below(1000), random_below(20), random_below(100_000_000), random_below(900)
            ));
        }
        text.truncate(start + usize::try_from(RECORD_BYTES).expect("the record size fits in usize"));
        text.push('\n');
    }
    let written = fs::File::create(&path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| BenchError::with_context(path.display(), error))?;
    Ok(path)
}

fn save(arguments: &Arguments, costs: &[MonthlyCost], measurements: &[Measurement]) -> Result<(), BenchError> {
    let rows: Vec<Value> = costs
        .iter()
        .map(|cost| {
            json!({
                "compression": cost.codec,
                "rate_mb": cost.achieved_rate_mb,
                "compression_ratio": cost.compression_ratio,
                "objects_per_second": cost.objects_per_second,
                "dollars_per_month": { "machine": cost.machine, "bucket": cost.requests_and_bytes, "total": cost.total() },
            })
        })
        .collect();
    let result = json!({
        "seconds": arguments.seconds,
        "rate_mb": arguments.rate,
        "window_ms": arguments.window,
        "monthly_costs": rows,
        "measurements": measurement::to_json(measurements),
    });
    results::save(&arguments.options, "cost", result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_cost_target_applies_when_zstd_ratio_reaches_four() {
        let cost = |codec, compression_ratio| MonthlyCost {
            codec,
            title: codec,
            achieved_rate_mb: 28.0 + compression_ratio,
            compression_ratio,
            objects_per_second: 50.0,
            machine: 700.0,
            requests_and_bytes: 400.0,
        };
        let measurements =
            to_measurements(&[cost("none", 1.0), cost("lz4", 5.0), cost("zstd", 3.9), cost("zstd", 4.0)]);
        let text = measurement::to_markdown(&measurement::to_json(&measurements[..4]));
        assert!(text.contains("| achieved produce rate | 29.00 | at least 29 MB/s | met |"), "{text}");
        assert!(text.contains("| lz4 | 1100.00 | at most 1250 dollars | met |"), "{text}");
        assert!(text.contains("| zstd | 1100.00 | at most 1250 dollars | met |"), "{text}");
        let text = measurement::to_markdown(&measurement::to_json(&measurements[4..]));
        assert!(text.ends_with("| zstd | 1100.00 | at most 1000 dollars | missed |\n"), "{text}");
    }
}
