//! The `behind` scenario: compares the catch-up rate of a lagging follower with the sequential write rate of its disk.
//!
//! The follower's broker is killed while the leader keeps accepting records and uploading them to the remote WAL. After
//! the broker restarts, the clock runs from its first fetched record until it has rejoined the ISR and its data is
//! synced. Before and after that, `dd` writes the same number of bytes to the same disk with direct I/O and a final
//! sync, which is how segments are written.
//!
//! The leader and the bucket share CPUs with the follower here, so a follower on its own machine catches up faster.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use crate::cluster::{self, Cluster};
use crate::e2e::create_topic_led_by;
use crate::error::BenchError;
use crate::measurement::{self, Measurement, Target};
use crate::metrics;
use crate::options::CommonOptions;
use crate::process::{output_of, sync};
use crate::producer_perf;
use crate::results;
use crate::system::System;
use crate::wire::Leader;

const RECORD_BYTES: u32 = 2_000;
/// Largest backlog that the bucket keeps in memory. A larger one is stored on the follower's disk.
const IN_MEMORY_MB_MAX: u32 = 4_000;
/// Clients bootstrap from broker 1, so it is the leader and broker 2 is the one that is killed.
const LEADER: i32 = 1;
const FOLLOWER: i32 = 2;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const DISK_WRITE_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Each attempt waits for up to 30 seconds.
const ISR_WAIT_ATTEMPTS: usize = 20;

/// Command-line arguments of `behind`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Seconds of records to produce while the follower is down
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(10..=3600))]
    seconds: u32,
    /// Produce rate in MB per second
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    #[command(flatten)]
    options: CommonOptions,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let options = &arguments.options;
    cluster::ensure_kafka_jars(&options.libs())?;
    let megabytes = arguments.rate * arguments.seconds;
    let mut cluster = match megabytes {
        ..=IN_MEMORY_MB_MAX => Cluster::sakia_with_memory_bucket(options, &[])?,
        _ => Cluster::sakia(&options.sakia(), &options.data(), options.port_base, &[])?,
    };
    let leader = Leader { node: LEADER, address: cluster.bootstrap() };
    let topic = create_topic_led_by(&mut cluster.client()?, leader, "behind", System::RemoteWal.topic_configs())?;
    cluster.kill_broker(FOLLOWER)?;
    produce_backlog(arguments, &cluster, &topic)?;
    let disk_before = sequential_write_rate(cluster.dir(), megabytes)?;
    cluster.restart_broker(&options.sakia(), FOLLOWER)?;
    let (leader_endpoint, follower_endpoint) = cluster.metrics_endpoints().split_at(1);
    let started = wait_for_first_fetch(follower_endpoint)?;
    wait_in_sync(&cluster, &topic)?;
    // Include the time to sync the follower's active segment.
    sync()?;
    let elapsed = started.elapsed();
    let from_leader = metrics::read(leader_endpoint)?.get("replication_bytes").copied().unwrap_or_default();
    let disk_after = sequential_write_rate(cluster.dir(), megabytes)?;
    let (rate, disk) = (f64::from(megabytes) / elapsed.as_secs_f64(), f64::midpoint(disk_before, disk_after));
    let measurements = [
        Measurement {
            name: "catch-up rate relative to disk write rate",
            value: rate / disk * 100.0,
            unit: "%",
            target: Target::AtLeast(80.0),
        },
        Measurement {
            name: "records fetched directly from the leader",
            value: from_leader / 1e6 / f64::from(megabytes) * 100.0,
            unit: "%",
            target: Target::AtMost(1.0),
        },
    ];
    println!("\nbehind: the follower is missing {} s of records at {} MB/s", arguments.seconds, arguments.rate);
    println!("caught up in {:.1} s at {rate:.0} MB/s", elapsed.as_secs_f64());
    println!("sequential disk write rate: {disk_before:.0} MB/s before, {disk_after:.0} MB/s after");
    measurement::print(&measurements);
    let result = json!({
        "cluster": cluster.description,
        "seconds": arguments.seconds,
        "rate_mb": arguments.rate,
        "caught_up_mb_second": rate,
        "disk_mb_second": [disk_before, disk_after],
        "measurements": measurement::to_json(&measurements),
    });
    results::save(options, "behind", result)
}

fn produce_backlog(arguments: &Arguments, cluster: &Cluster, topic: &str) -> Result<(), BenchError> {
    let (libs, per_second) = (arguments.options.libs(), arguments.rate * 1_000_000 / RECORD_BYTES);
    let config = producer_perf::ProducerPerfConfig {
        libs: &libs,
        bootstrap: cluster.bootstrap(),
        topic,
        records: per_second * arguments.seconds,
        per_second: Some(per_second),
        payload: producer_perf::Payload::RandomLetters(RECORD_BYTES),
        acks: "1",
        batch_bytes: 16 << 10,
    };
    producer_perf::run(config).map(drop)
}

/// Writes `megabytes` MiB sequentially to a file in `dir` and returns the rate in MB per second.
fn sequential_write_rate(dir: &Path, megabytes: u32) -> Result<f64, BenchError> {
    let file = dir.join("sequential-write");
    let (to, count) = (format!("of={}", file.display()), format!("count={megabytes}"));
    let command = ["dd", "if=/dev/zero", &to, "bs=1M", &count, "oflag=direct", "conv=fdatasync", "status=none"]
        .map(str::to_owned);
    sync()?;
    let started = Instant::now();
    output_of(&command, DISK_WRITE_TIMEOUT)?;
    let elapsed = started.elapsed();
    fs::remove_file(&file).map_err(|error| BenchError::with_context(file.display(), error))?;
    sync()?;
    Ok(f64::from(megabytes) * f64::from(1 << 20) / 1e6 / elapsed.as_secs_f64())
}

/// Waits until the follower has fetched its first record, so that process startup is excluded from the measurement.
fn wait_for_first_fetch(endpoint: &[(String, SocketAddr)]) -> Result<Instant, BenchError> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    while Instant::now() < deadline {
        // The scrape fails until the broker has opened its HTTP port.
        let fetched = metrics::read(endpoint).ok().and_then(|metrics| metrics.get("fetched_bytes").copied());
        if fetched.is_some_and(|bytes| bytes > 0.0) {
            return Ok(Instant::now());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Err(BenchError::new("timed out waiting for the follower to fetch from the remote WAL"))
}

fn wait_in_sync(cluster: &Cluster, topic: &str) -> Result<(), BenchError> {
    for _ in 0..ISR_WAIT_ATTEMPTS {
        if cluster.client()?.wait_for_leader(topic).is_ok() {
            return Ok(());
        }
    }
    Err(BenchError::new("timed out waiting for the follower to rejoin the ISR"))
}
