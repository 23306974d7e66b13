//! The `cost` scenario: estimates the monthly cost of one broker at 30 MB/s, as the cost table of KIP-1176 does.
//!
//! A producer sends uncompressed text to one leader, which has one follower in another zone. The brokers price their
//! requests and bytes, and `sakia cost model` adds the instance and its disk.

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::Payload;
use serde_json::Value;

use crate::cluster::{Cluster, ClusterSpec, sakia_command};
use crate::options::Options;
use crate::payload::service_logs;
use crate::process::{output_of, write_file};
use crate::results::Target::{AtLeast, AtMost};
use crate::results::{mb_per_second, print_run};
use crate::runner::{measure, producer, workload};

/// The rate of the workload `text-records`.
const RATE_MB: u32 = 30;
/// The GB in a billing month of 720 hours.
const MONTHLY_GB: u32 = RATE_MB * 720 * 3600 / 1000;
/// Each codec with its target in dollars per month.
const CODECS: [(&str, f64); 3] = [("none", 1250.0), ("lz4", 1250.0), ("zstd", 1000.0)];

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let machine = machine_dollars(options)?;
    println!("the instance and a disk for 12 hours of records cost ${machine:.0} per month");
    let mut runs = Vec::new();
    for (codec, limit) in CODECS {
        // Each codec starts with an empty bucket, so that it is not charged for the objects of another.
        let spec = ClusterSpec::sakia(&["remote.wal.log.manager.combiner.task.interval.ms=20"]);
        let mut cluster = Cluster::start(&spec, options)?;
        let file = cluster.dir().join("records.txt");
        write_file(&file, service_logs())?;
        let mut load = workload("text-records", options)?;
        producer(&mut load).payload = Payload::File(file);
        let topic = cluster.create_topic_for(&load, &[("remote.wal.compression.type", codec)])?;
        let label = format!("Text at {RATE_MB} MB per second / compression {codec}");
        let run = measure(&mut cluster, &label, &load, &topic)?;
        print_run(&run);
        let per_gb = run.brokers.as_ref().and_then(|brokers| brokers.dollars_per_gb).unwrap_or(f64::NAN);
        AtLeast(f64::from(RATE_MB - 1)).print("    produce rate", mb_per_second(&run), "MB/s");
        AtMost(limit).print("    cost per broker and month", machine + per_gb * f64::from(MONTHLY_GB), "dollars");
        runs.push(run);
    }
    Ok(runs)
}

/// Returns the monthly cost of the instance, and of a disk for the 12 hours of records that the KIP assumes.
fn machine_dollars(options: &Options) -> Result<f64, BenchError> {
    let rate = format!("{:.3}", f64::from(RATE_MB) * 1e6 / f64::from(1 << 20));
    let args = ["cost", "model", "--json", "--disk-hours", "12", "--record-mib-per-second", &rate];
    let output = output_of(&mut sakia_command(&options.sakia(), &args)?)?;
    let model: Value = serde_json::from_str(&output).unwrap_or_default();
    let dollars = |name: &str| {
        let line = model["dollars_per_month"].as_array().into_iter().flatten().find(|line| line["name"] == name);
        line.and_then(|line| line["through_bucket"].as_f64())
            .ok_or_else(|| BenchError::new(format!("the output of sakia cost model has no {name} cost: {output}")))
    };
    Ok(dollars("instance")? + dollars("disk")?)
}
