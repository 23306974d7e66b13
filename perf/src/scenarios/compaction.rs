//! The `compaction` scenario: compares the CPU time that each product needs to compact 1 GB.
//!
//! A topic is filled while its policy is `delete`, with about ten records per key, and is then switched to `compact`.
//! The measurement lasts until the log has shrunk and the broker is idle again.

use std::slice;
use std::time::{Duration, Instant};

use sakia_bench::error::BenchError;
use sakia_bench::workload::{KeyDistribution, ProducerSpec, RecordSize, Workload};

use crate::cluster::{Cluster, ClusterSpec, Product};
use crate::measure::{MB, measure, producer, workload};
use crate::options::Options;
use crate::process::wait_until;
use crate::results::Target::AtMost;

const RECORD_SIZES: [u32; 2] = [1_000, 100];
const RECORDS_PER_KEY: u64 = 10;
const FILL_RATE: u64 = 100 * MB;

pub(crate) fn run(options: &Options) -> Result<(), BenchError> {
    let (sakia, kafka) = (cpu_seconds_per_gb(Product::Sakia, options)?, cpu_seconds_per_gb(Product::Kafka, options)?);
    for ((record_bytes, sakia), kafka) in RECORD_SIZES.into_iter().zip(sakia).zip(kafka) {
        AtMost(1.0).print(&format!("CPU time for {record_bytes}-byte records, relative to Kafka"), sakia / kafka, "");
    }
    Ok(())
}

/// Returns one figure per record size, after a round that warms the broker up.
fn cpu_seconds_per_gb(product: Product, options: &Options) -> Result<Vec<f64>, BenchError> {
    let mut cluster =
        Cluster::start(&ClusterSpec::without_bucket(product, 1, &["log.cleaner.backoff.ms=200"]), options)?;
    let fill_seconds = options.full_or_quick(10, 2);
    compact(&mut cluster, RECORD_SIZES[1], fill_seconds)?;
    RECORD_SIZES.into_iter().map(|record_bytes| compact(&mut cluster, record_bytes, fill_seconds)).collect()
}

/// Fills a topic and compacts it. Returns the broker's CPU seconds per GB.
fn compact(cluster: &mut Cluster, record_bytes: u32, fill_seconds: u64) -> Result<f64, BenchError> {
    let topic = cluster.create_topic(1, &[("segment.bytes", &(FILL_RATE * fill_seconds / 20).to_string())])?;
    let keys = KeyDistribution::Uniform { keys: FILL_RATE * fill_seconds / u64::from(record_bytes) / RECORDS_PER_KEY };
    let record_size = RecordSize::Fixed(record_bytes.try_into().expect("the size fits"));
    let linger = Duration::from_millis(20);
    let producer = Some(ProducerSpec { rate: Some(FILL_RATE), keys, record_size, linger, ..producer(16 << 10) });
    measure(cluster, "Fill", Workload { producer, ..workload(&topic, Duration::from_secs(fill_seconds)) })?;
    Cluster::settle(slice::from_ref(cluster))?;

    let (size, cpu_before, started) =
        (cluster.segment_megabytes(topic.name()), cluster.broker_cpu_seconds(), Instant::now());
    cluster.set_topic_config(topic.name(), "cleanup.policy", "compact")?;
    wait_until("the log is compacted", || Ok(cluster.segment_megabytes(topic.name()) < size / 5.0))?;
    let elapsed = started.elapsed();
    Cluster::settle(slice::from_ref(cluster))?;
    let cpu_seconds = cluster.broker_cpu_seconds() - cpu_before;
    println!(
        "{}, {record_bytes}-byte records: {size:.0} MB to {:.0} MB in {elapsed:.1?} and {cpu_seconds:.2} CPU seconds",
        cluster.product.name(),
        cluster.segment_megabytes(topic.name())
    );
    cluster.delete_topic(&topic)?;
    Ok(cpu_seconds / size * 1000.0)
}
