//! The results of a run, which serialize to the JSON output, and their text form.

use sakia_admin::format::{self, quantity};
use serde::Serialize;

use super::bucket::BucketResult;
use super::disk::DiskResult;
use super::measurement::Latency;
use super::network::NetworkResult;
use super::prediction::{ModePrediction, Prediction};
use crate::output::{align_columns, or_none, row, table};

/// Everything that a run has measured and predicted.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    /// The I/O driver with which disks and buckets were measured, if any were.
    pub(super) io_driver: Option<&'static str>,
    /// The reason why that driver is not io_uring, unless the config asked for that.
    pub(super) io_driver_fallback_cause: Option<String>,
    pub(super) disks: Vec<DiskResult>,
    pub(super) network: Vec<NetworkResult>,
    pub(super) buckets: Vec<BucketResult>,
    pub(super) prediction: Option<Prediction>,
    /// The reasons why the command fails. They are not part of the text form, because they go to standard error.
    pub(crate) errors: Vec<String>,
}

impl Report {
    pub(crate) fn to_text(&self) -> String {
        let mut sections = Vec::new();
        if let Some(name) = self.io_driver {
            let cause =
                self.io_driver_fallback_cause.as_ref().map(|cause| format!("This is the fallback, because {cause}"));
            sections.push(section(&format!("I/O driver: {name}"), &cause.unwrap_or_default()));
        }
        sections.extend(self.disks.iter().map(disk_text));
        sections.extend(self.network.iter().map(network_text));
        sections.extend(self.buckets.iter().map(bucket_text));
        sections.extend(self.prediction.iter().map(prediction_text));
        sections.join("\n")
    }
}

fn disk_text(disk: &DiskResult) -> String {
    let rows = [
        row([&"sequential write", &format::byte_rate(disk.write_bytes_per_second as f64)]),
        row([&"sequential read", &format::byte_rate(disk.read_bytes_per_second as f64)]),
        row([&"4 KiB write", &format_latency(disk.write)]),
        row([&"4 KiB write and sync", &format_latency(disk.write_and_sync)]),
    ];
    section(&format!("Disk of {}", disk.dir), &align_columns(rows, 0..0))
}

fn network_text(network: &NetworkResult) -> String {
    let mut rows = vec![
        row([&"round trip", &format_latency(network.round_trip)]),
        row([&"send", &format::byte_rate(network.send_bytes_per_second as f64)]),
    ];
    rows.extend(network.receive_bytes_per_second.map(|rate| row([&"receive", &format::byte_rate(rate as f64)])));
    section(&format!("Network to {}", network.target), &align_columns(rows, 0..0))
}

fn bucket_text(bucket: &BucketResult) -> String {
    let failures = bucket.conformance.iter().filter_map(|result| Some((result.check, result.error.as_ref()?)));
    let mut rows: Vec<_> =
        failures.map(|(check, error)| row([&"conformance", &format!("FAILED {check}: {error}")])).collect();
    if rows.is_empty() {
        rows.push(row([&"conformance", &format!("passed all {} checks", bucket.conformance.len())]));
    }
    for latency in &bucket.latencies {
        let size = format::bytes(latency.object_bytes as f64);
        rows.push(row([&format!("PUT {size}"), &format_latency(latency.put)]));
        rows.push(row([&format!("GET {size}"), &format_latency(latency.get)]));
    }
    if let Some(throughput) = bucket.throughput {
        let size = format::bytes(throughput.object_bytes as f64);
        let load = format!("with {} × {size} in flight", throughput.requests_in_flight);
        rows.push(row([&"upload", &format!("{} {load}", format::byte_rate(throughput.put_bytes_per_second as f64))]));
        rows.push(row([&"download", &format!("{} {load}", format::byte_rate(throughput.get_bytes_per_second as f64))]));
    }
    if bucket.retries > 0 {
        rows.push(row([&"retried requests", &bucket.retries]));
    }
    section(&format!("Bucket {}", bucket.url), &align_columns(rows, 0..0))
}

fn prediction_text(prediction: &Prediction) -> String {
    let mode = |name: &str, mode: &ModePrediction| {
        let p50 = or_none(mode.latency.map(|latency| format::duration(latency.p50)));
        let p99 = or_none(mode.latency.map(|latency| format::duration(latency.p99)));
        row([&name, &p50, &p99, &or_none(mode.dollars_per_month.map(format::dollars))])
    };
    let rows = [
        mode("direct replication", &prediction.direct),
        mode("remote WAL", &prediction.remote_wal),
        mode("remote.wal.ack=object", &prediction.object_ack),
    ];
    let mut lines = vec![
        format!(
            "The remote WAL uploads {:.0} objects of {} per second.",
            prediction.puts_per_second,
            format::bytes(prediction.object_bytes as f64)
        ),
        "Latencies exclude the producer's batching and CPU time. Costs exclude instances and disks.".to_owned(),
        format!("Prices: {}", prediction.prices),
    ];
    lines.extend_from_slice(&prediction.notes);
    let rate = format::byte_rate(prediction.bytes_per_second as f64);
    let followers = quantity(prediction.followers, "follower");
    let title = format!("Predicted, not measured: one broker at {rate} with {followers} across zones");
    let modes = table(&["", "acks=all p50", "acks=all p99", "replication per month"], rows);
    section(&title, &(modes + &lines.join("\n")))
}

fn section(title: &str, body: &str) -> String {
    body.lines().fold(format!("{title}\n"), |text, line| text + "  " + line + "\n")
}

fn format_latency(latency: Latency) -> String {
    let [p50, p99, max] = [latency.p50, latency.p99, latency.max].map(format::duration);
    format!("p50 {p50:>8}   p99 {p99:>8}   max {max:>8}   {:>5} samples", latency.samples)
}
