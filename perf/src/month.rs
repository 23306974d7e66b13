//! `cost`: what a broker costs in a month at a steady load, by what brokers counted, with and without compression in the
//! bucket, beside the table of KIP-1176.
//!
//! Producers send text as it is. A cluster per codec carries the load; `sakia cost explain` reads its bill, to which the machine and the
//! disk of `sakia cost model` come. The cluster has one leader under load and one follower in another zone, so its bill is that of one
//! broker's records, as in the KIP's table.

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
/// The load runs for so long before anything counts, and as long after it.
const SETTLES: Duration = Duration::from_secs(8);
/// Each with the name of its month beside what that may cost.
const CODECS: [(&str, &str); 3] =
    [("none", "a month without compression"), ("lz4", "a month with lz4"), ("zstd", "a month with zstd")];
/// The load that a month is judged at, and what the producer has to keep of it.
const RATE_MB: u32 = 30;
const WINDOW_MS: u32 = 20;
const KEPT_MB: f64 = 29.0;
/// What a month may cost, and with zstd where that makes records so many times smaller.
const DOLLARS: f64 = 1250.0;
const SHRINKS_BY: f64 = 4.0;
const DOLLARS_SHRUNK: f64 = 1000.0;
/// Hours of records on the local disk in the KIP's table.
const DISK_HOURS: &str = "12";

/// Arguments of `cost`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Seconds that count, for each codec
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(5..=3600))]
    seconds: u32,
    /// Load in MB per second
    #[arg(long, default_value_t = RATE_MB, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// Age of the oldest byte at which an object is sent, in milliseconds
    #[arg(long, default_value_t = WINDOW_MS, value_parser = clap::value_parser!(u32).range(1..=250))]
    window: u32,
    #[command(flatten)]
    places: Places,
}

/// A month with one codec, in dollars.
struct Month {
    codec: &'static str,
    title: &'static str,
    kept_rate_mb: f64,
    /// How many times smaller records are in objects than as they were sent.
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

/// Each month, and whether the load was what they are judged at.
fn judged(months: &[Month]) -> Vec<Figure> {
    let kept = months.iter().map(|month| month.kept_rate_mb).fold(f64::INFINITY, f64::min);
    let load = Figure { name: "load that was kept", value: kept, unit: "MB/s", target: Target::AtLeast(KEPT_MB) };
    std::iter::once(load).chain(months.iter().map(Month::judged)).collect()
}

/// Runs it and prints the table.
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
        "dollars per broker and month", "machine", "bucket", "objects a second", "shrinks by", "total"
    );
    for month in &months {
        let codec = format!("compression in the bucket: {}", month.codec);
        let (bucket, total) = (month.requests_and_bytes, month.total());
        let Month { machine, objects_second, shrinks_by, .. } = month;
        println!("{codec:<32} {machine:>4.0} {bucket:>10.0} {objects_second:>18.0} {shrinks_by:>10.1} {total:>8.0}");
    }
    let (through_bucket, between_zones) =
        (figure(&model["total"], "through_bucket")?, figure(&model["total"], "between_zones")?);
    println!("KIP-1176: {through_bucket:.0} through the bucket, {between_zones:.0} between zones");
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
    let seconds = arguments.seconds + u32::try_from(SETTLES.as_secs()).expect("a few") * 2;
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
    let pages: Vec<String> = cluster.pages().iter().map(|(_, page)| format!("http://{page}/metrics")).collect();
    let mut words = vec!["cost", "explain", "--seconds", &seconds];
    words.extend(pages.iter().flat_map(|page| ["--metrics", page]));
    let bill = ask(&places.sakia(), &words)?;
    let report = load.join().expect("the producer's thread does not panic")?;
    let of = |cause: &str| {
        let row = bill["rates"].as_array().into_iter().flatten().find(|row| row["cause"] == cause);
        row.ok_or_else(|| Failure::new(format!("the bill has no row {cause}: {bill}")))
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

/// The machine and its disk.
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
    value[name].as_f64().ok_or_else(|| Failure::new(format!("no {name} in {value}")))
}

/// Lines of a log as services write them: few words, many numbers.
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
        while text.len() - start < usize::try_from(RECORD_BYTES).expect("small") {
            let word = WORDS[usize::try_from(draw(8)).expect("small")];
            text.push_str(&format!(
                "{{\"time\":\"2026-01-01T{:02}:{:02}:{:02}.{:03}Z\",\"level\":\"INFO\",\"service\":\"orders-{}\",\"event\":\"{word}\",\"order\":{},\"ms\":{}}} ",
                draw(24), draw(60), draw(60), draw(1000), draw(20), draw(100_000_000), draw(900)
            ));
        }
        text.truncate(start + usize::try_from(RECORD_BYTES).expect("small"));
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
                "shrinks_by": month.shrinks_by,
                "objects_second": month.objects_second,
                "dollars_per_month": { "machine": month.machine, "bucket": month.requests_and_bytes, "total": month.total() },
            })
        })
        .collect();
    let found = json!({
        "seconds": arguments.seconds,
        "rate_mb": arguments.rate,
        "window_ms": arguments.window,
        "months": rows,
        "figures": figures::to_json(figures),
    });
    results::keep(&arguments.places, "cost", found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_may_cost_less_where_zstd_leaves_a_quarter_of_the_bytes() {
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
        assert!(page.contains("| load that was kept | 29.00 | at least 29 MB/s | met |"), "{page}");
        assert!(page.contains("| lz4 | 1100.00 | at most 1250 dollars | met |"), "{page}");
        assert!(page.contains("| zstd | 1100.00 | at most 1250 dollars | met |"), "{page}");
        let page = figures::to_page(&figures::to_json(&judged[4..]));
        assert!(page.ends_with("| zstd | 1100.00 | at most 1000 dollars | missed |\n"), "{page}");
    }
}
