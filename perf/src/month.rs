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
use crate::failure::Failure;
use crate::figures::{self, Figure, Target};
use crate::places::Places;
use crate::process::output_of;
use crate::producer_perf;
use crate::results;

const RECORD_BYTES: u32 = 2_000;
const RECORDS_IN_FILE: u64 = 20_000;
/// How long the load runs before the measurement starts, and again after it ends.
const SETTLES: Duration = Duration::from_secs(8);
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
const KEPT_MB: f64 = 29.0;
/// The monthly cost target. The lower [`TARGET_DOLLARS_ZSTD`] applies if zstd reaches a compression ratio of at least
/// [`MIN_ZSTD_RATIO`].
const DOLLARS: f64 = 1250.0;
const SHRINKS_BY: f64 = 4.0;
const DOLLARS_SHRUNK: f64 = 1000.0;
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
    places: Places,
}

/// The monthly cost with one codec, in dollars.
struct Month {
    codec: &'static str,
    title: &'static str,
    kept_rate_mb: f64,
    /// The size of the produced records divided by the size of the WAL objects.
    shrinks_by: f64,
    objects_second: f64,
    machine: f64,
    requests_and_bytes: f64,
}

impl Month {
    fn total(&self) -> f64 {
        self.machine + self.requests_and_bytes
    }

    fn judged(&self) -> Figure {
        let is_shrunk = self.codec == "zstd" && self.shrinks_by >= SHRINKS_BY;
        let most = if is_shrunk { DOLLARS_SHRUNK } else { DOLLARS };
        Figure { name: self.title, value: self.total(), unit: "dollars", target: Target::AtMost(most) }
    }
}

/// Returns the lowest achieved produce rate and the cost with each codec, with their targets.
fn judged(months: &[Month]) -> Vec<Figure> {
    let kept = months.iter().map(|month| month.kept_rate_mb).fold(f64::INFINITY, f64::min);
    let load = Figure { name: "achieved produce rate", value: kept, unit: "MB/s", target: Target::AtLeast(KEPT_MB) };
    std::iter::once(load).chain(months.iter().map(Month::judged)).collect()
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let places = &arguments.places;
    cluster::jars(&places.libs())?;
    let machine = machine_month(&places.sakia(), arguments.rate)?;
    let months =
        CODECS.into_iter().map(|codec| month(arguments, codec, machine)).collect::<Result<Vec<Month>, Failure>>()?;
    let model = ask(&places.sakia(), &["cost", "model", "--kip"])?;
    println!(
        "\ncost: {} MB/s of text, one follower in another zone, an object every {} ms",
        arguments.rate, arguments.window
    );
    println!(
        "{:<28} {:>8} {:>10} {:>18} {:>10} {:>8}",
        "dollars per broker and month", "machine", "bucket", "objects per second", "ratio", "total"
    );
    for month in &months {
        let codec = format!("WAL compression: {}", month.codec);
        let (bucket, total) = (month.requests_and_bytes, month.total());
        let Month { machine, objects_second, shrinks_by, .. } = month;
        println!("{codec:<32} {machine:>4.0} {bucket:>10.0} {objects_second:>18.0} {shrinks_by:>10.1} {total:>8.0}");
    }
    let (through_bucket, between_zones) =
        (figure(&model["total"], "through_bucket")?, figure(&model["total"], "between_zones")?);
    println!("KIP-1176: {through_bucket:.0} with the remote WAL, {between_zones:.0} with cross-zone replication");
    let is_judged = (arguments.rate, arguments.window) == (RATE_MB, WINDOW_MS);
    let figures = if is_judged { judged(&months) } else { Vec::new() };
    if is_judged {
        figures::print(&figures);
    }
    keep(arguments, &months, &figures)
}

fn month(arguments: &Arguments, (codec, title): (&'static str, &'static str), machine: f64) -> Result<Month, Failure> {
    let places = &arguments.places;
    let window = format!("remote.wal.log.manager.combiner.task.interval.ms={}", arguments.window);
    let cluster = Cluster::sakia(&places.sakia(), &places.data(), places.port_base, &["--override", &window])?;
    let mut client = cluster.client()?;
    client.create_topic("load", &[("remote.wal.storage.enable", "true"), ("remote.wal.compression.type", codec)])?;
    let text = text_file(cluster.folder())?;
    let (libs, bootstrap) = (places.libs(), cluster.bootstrap());
    let per_second = arguments.rate * 1_000_000 / RECORD_BYTES;
    let seconds = arguments.seconds + u32::try_from(SETTLES.as_secs()).expect("the warm-up seconds fit in u32") * 2;
    let load = thread::spawn(move || {
        producer_perf::run(producer_perf::Load {
            libs: &libs,
            bootstrap,
            topic: "load",
            records: per_second * seconds,
            per_second: Some(per_second),
            record: producer_perf::Record::Line(&text),
            acks: "1",
            batch_bytes: 16 << 10,
        })
    });
    thread::sleep(SETTLES);
    let seconds = arguments.seconds.to_string();
    let pages: Vec<String> = cluster.pages().iter().map(|(_, address)| format!("http://{address}/metrics")).collect();
    let mut words = vec!["cost", "explain", "--seconds", &seconds];
    words.extend(pages.iter().flat_map(|url| ["--metrics", url]));
    let bill = ask(&places.sakia(), &words)?;
    let report = load.join().expect("the producer thread panicked")?;
    let of = |cause: &str| {
        let row = bill["rates"].as_array().into_iter().flatten().find(|row| row["cause"] == cause);
        row.ok_or_else(|| Failure::new(format!("the output of sakia cost explain has no cause {cause}: {bill}")))
    };
    let kept_rate_mb = report.records_per_second * f64::from(RECORD_BYTES) / 1e6;
    let objects_rate_mb = figure(of("wal")?, "gib_per_hour")? * f64::from(1 << 30) / 1e6 / 3600.0;
    Ok(Month {
        codec,
        title,
        kept_rate_mb,
        shrinks_by: kept_rate_mb / objects_rate_mb,
        objects_second: figure(of("wal")?, "requests_per_hour")? / 3600.0,
        machine,
        requests_and_bytes: figure(of("total")?, "dollars_per_month")?,
    })
}

/// Returns the monthly cost of the instance and its disk, according to `sakia cost model`.
fn machine_month(sakia: &Path, rate_mb: u32) -> Result<f64, Failure> {
    let rate = format!("{:.3}", f64::from(rate_mb) * 1e6 / f64::from(1 << 20));
    let model = ask(sakia, &["cost", "model", "--disk-hours", DISK_HOURS, "--record-mib-per-second", &rate])?;
    let lines = model["dollars_per_month"].as_array().into_iter().flatten();
    let of_machine = lines.filter(|line| line["name"] == "instance" || line["name"] == "disk");
    of_machine.map(|line| figure(line, "through_bucket")).sum()
}

fn ask(sakia: &Path, words: &[&str]) -> Result<Value, Failure> {
    let program = sakia.display().to_string();
    let words: Vec<String> =
        [&program[..]].into_iter().chain(words.iter().copied()).chain(["--json"]).map(str::to_owned).collect();
    let text = output_of(&words, Duration::from_secs(3700))?;
    serde_json::from_str(&text).map_err(|error| Failure::of(words.join(" "), error))
}

fn figure(value: &Value, name: &str) -> Result<f64, Failure> {
    value[name].as_f64().ok_or_else(|| Failure::new(format!("missing numeric field {name} in {value}")))
}

/// Writes a payload file whose lines resemble JSON service logs, with a small vocabulary and many numbers.
fn text_file(folder: &Path) -> Result<PathBuf, Failure> {
    const WORDS: [&str; 8] =
        ["accepted", "rejected", "checkout", "payment", "inventory", "timeout", "retried", "delivered"];
    let path = folder.join("records.txt");
    let mut state: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut draw = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    let mut text = String::new();
    for _ in 0..RECORDS_IN_FILE {
        let start = text.len();
        while text.len() - start < usize::try_from(RECORD_BYTES).expect("the record size fits in usize") {
            let word = WORDS[usize::try_from(draw(8)).expect("the index fits in usize")];
            text.push_str(&format!(
                "{{\"time\":\"2026-01-01T{:02}:{:02}:{:02}.{:03}Z\",\"level\":\"INFO\",\"service\":\"orders-{}\",\"event\":\"{word}\",\"order\":{},\"ms\":{}}} ",
                draw(24), draw(60), draw(60), draw(1000), draw(20), draw(100_000_000), draw(900)
            ));
        }
        text.truncate(start + usize::try_from(RECORD_BYTES).expect("the record size fits in usize"));
        text.push('\n');
    }
    let written = fs::File::create(&path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| Failure::of(path.display(), error))?;
    Ok(path)
}

fn keep(arguments: &Arguments, months: &[Month], figures: &[Figure]) -> Result<(), Failure> {
    let rows: Vec<Value> = months
        .iter()
        .map(|month| {
            json!({
                "compression": month.codec,
                "rate_mb": month.kept_rate_mb,
                "compression_ratio": month.shrinks_by,
                "objects_per_second": month.objects_second,
                "dollars_per_month": { "machine": month.machine, "bucket": month.requests_and_bytes, "total": month.total() },
            })
        })
        .collect();
    let found = json!({
        "seconds": arguments.seconds,
        "rate_mb": arguments.rate,
        "window_ms": arguments.window,
        "monthly_costs": rows,
        "measurements": figures::to_json(figures),
    });
    results::keep(&arguments.places, "cost", found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_cost_target_applies_when_zstd_ratio_reaches_four() {
        let month = |codec, shrinks_by| Month {
            codec,
            title: codec,
            kept_rate_mb: 28.0 + shrinks_by,
            shrinks_by,
            objects_second: 50.0,
            machine: 700.0,
            requests_and_bytes: 400.0,
        };
        let judged = judged(&[month("none", 1.0), month("lz4", 5.0), month("zstd", 3.9), month("zstd", 4.0)]);
        let page = figures::to_page(&figures::to_json(&judged[..4]));
        assert!(page.contains("| achieved produce rate | 29.00 | at least 29 MB/s | met |"), "{page}");
        assert!(page.contains("| lz4 | 1100.00 | at most 1250 dollars | met |"), "{page}");
        assert!(page.contains("| zstd | 1100.00 | at most 1250 dollars | met |"), "{page}");
        let page = figures::to_page(&figures::to_json(&judged[4..]));
        assert!(page.ends_with("| zstd | 1100.00 | at most 1000 dollars | missed |\n"), "{page}");
    }
}
