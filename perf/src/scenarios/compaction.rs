//! The `compaction` scenario: compares the CPU time that each product needs to compact 1 GB.
//!
//! A topic is filled while its policy is `delete`, with about ten records per key, and is then switched to `compact`.
//! The measurement lasts until the log has shrunk and the broker is idle again.

use std::time::Instant;

use sakia_bench::error::BenchError;
use sakia_bench::workload::{KeyDistribution, RecordSize};

use crate::cluster::{Cluster, ClusterSpec, Product};
use crate::options::Options;
use crate::process::wait_until;
use crate::results::Target::AtMost;
use crate::runner::{fill, producer, workload};

const RECORD_SIZES: [u16; 2] = [1_000, 100];
const RECORDS_PER_KEY: u64 = 10;
const SEGMENTS: u64 = 20;

pub(crate) fn run(options: &Options) -> Result<(), BenchError> {
    let sakia = cpu_seconds_per_gb(Product::Sakia, options)?;
    let kafka = cpu_seconds_per_gb(Product::Kafka, options)?;
    for ((record_bytes, sakia), kafka) in RECORD_SIZES.into_iter().zip(sakia).zip(kafka) {
        AtMost(1.0).print(&format!("CPU time for {record_bytes}-byte records, relative to Kafka"), sakia / kafka, "");
    }
    Ok(())
}

/// Returns one figure per record size, after a round that warms the broker up.
fn cpu_seconds_per_gb(product: Product, options: &Options) -> Result<Vec<f64>, BenchError> {
    let mut cluster =
        Cluster::start(&ClusterSpec::without_bucket(product, 1, &["log.cleaner.backoff.ms=200"]), options)?;
    compact(&mut cluster, RECORD_SIZES[1], options)?;
    RECORD_SIZES.into_iter().map(|record_bytes| compact(&mut cluster, record_bytes, options)).collect()
}

/// Fills a topic and compacts it. Returns the broker's CPU seconds per GB.
fn compact(cluster: &mut Cluster, record_bytes: u16, options: &Options) -> Result<f64, BenchError> {
    let mut load = workload("compaction-fill", options)?;
    let bytes = producer(&mut load).rate.unwrap_or_default() * load.duration.as_secs();
    load.topics.configs.insert("segment.bytes".to_owned(), (bytes / SEGMENTS).to_string());
    producer(&mut load).record_size = RecordSize::Fixed(record_bytes.into());
    producer(&mut load).keys = KeyDistribution::Uniform { keys: bytes / u64::from(record_bytes) / RECORDS_PER_KEY };
    let topic = fill(cluster, &load)?;
    cluster.settle()?;

    let size = cluster.segment_megabytes(&topic.name);
    let cpu_before = cluster.broker_cpu_seconds();
    let started = Instant::now();
    cluster.set_topic_config(&topic.name, "cleanup.policy", "compact")?;
    wait_until("the log is compacted", || Ok(cluster.segment_megabytes(&topic.name) < size / 5.0))?;
    let elapsed = started.elapsed();
    cluster.settle()?;
    let cpu_seconds = cluster.broker_cpu_seconds() - cpu_before;
    println!(
        "{}, {record_bytes}-byte records: {size:.0} MB to {:.0} MB in {elapsed:.1?} and {cpu_seconds:.2} CPU seconds",
        cluster.product.name(),
        cluster.segment_megabytes(&topic.name)
    );
    cluster.delete_topic(&topic)?;
    Ok(cpu_seconds / size * 1000.0)
}
