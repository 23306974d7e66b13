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
use crate::counts;
use crate::failure::Failure;
use crate::figures::{self, Figure, Target};
use crate::places::Places;
use crate::process::{output_of, sync};
use crate::producer_perf;
use crate::results;
use crate::side::Side;
use crate::through_bucket::topic_at;
use crate::wire::Leader;

const RECORD_BYTES: u32 = 2_000;
/// Largest backlog that the bucket keeps in memory. A larger one is stored on the follower's disk.
const IN_MEMORY_MB_MAX: u32 = 4_000;
/// Clients bootstrap from broker 1, so it is the leader and broker 2 is the one that is killed.
const LEADER: i32 = 1;
const FOLLOWER: i32 = 2;
const STARTS_WITHIN: Duration = Duration::from_secs(60);
const WRITTEN_WITHIN: Duration = Duration::from_mins(10);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Each attempt waits for up to 30 seconds.
const LOOKS_IN_SYNC: usize = 20;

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
    places: Places,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let places = &arguments.places;
    cluster::jars(&places.libs())?;
    let megabytes = arguments.rate * arguments.seconds;
    let mut cluster = match megabytes {
        ..=IN_MEMORY_MB_MAX => Cluster::sakia_apart(places, &[])?,
        _ => Cluster::sakia(&places.sakia(), &places.data(), places.port_base, &[])?,
    };
    let leader = Leader { node: LEADER, address: cluster.bootstrap() };
    let topic = topic_at(&mut cluster.client()?, leader, "behind", Side::Objects.topic_configs())?;
    cluster.kill_broker(FOLLOWER)?;
    write(arguments, &cluster, &topic)?;
    let disk_before = in_a_row(cluster.folder(), megabytes)?;
    cluster.restart_broker(&places.sakia(), FOLLOWER)?;
    let (leaders_page, followers_page) = cluster.pages().split_at(1);
    let began = first_record(followers_page)?;
    wait_in_sync(&cluster, &topic)?;
    // Include the time to sync the follower's active segment.
    sync()?;
    let took = began.elapsed();
    let from_leader = counts::read(leaders_page)?.get("replication_bytes").copied().unwrap_or_default();
    let disk_after = in_a_row(cluster.folder(), megabytes)?;
    let (rate, disk) = (f64::from(megabytes) / took.as_secs_f64(), f64::midpoint(disk_before, disk_after));
    let figures = [
        Figure {
            name: "catch-up rate relative to disk write rate",
            value: rate / disk * 100.0,
            unit: "%",
            target: Target::AtLeast(80.0),
        },
        Figure {
            name: "records fetched directly from the leader",
            value: from_leader / 1e6 / f64::from(megabytes) * 100.0,
            unit: "%",
            target: Target::AtMost(1.0),
        },
    ];
    println!("\nbehind: the follower is missing {} s of records at {} MB/s", arguments.seconds, arguments.rate);
    println!("caught up in {:.1} s at {rate:.0} MB/s", took.as_secs_f64());
    println!("sequential disk write rate: {disk_before:.0} MB/s before, {disk_after:.0} MB/s after");
    figures::print(&figures);
    let found = json!({
        "cluster": cluster.remarks,
        "seconds": arguments.seconds,
        "rate_mb": arguments.rate,
        "caught_up_mb_second": rate,
        "disk_mb_second": [disk_before, disk_after],
        "measurements": figures::to_json(&figures),
    });
    results::keep(places, "behind", found)
}

fn write(arguments: &Arguments, cluster: &Cluster, topic: &str) -> Result<(), Failure> {
    let (libs, per_second) = (arguments.places.libs(), arguments.rate * 1_000_000 / RECORD_BYTES);
    let load = producer_perf::Load {
        libs: &libs,
        bootstrap: cluster.bootstrap(),
        topic,
        records: per_second * arguments.seconds,
        per_second: Some(per_second),
        record: producer_perf::Record::Letters(RECORD_BYTES),
        acks: "1",
        batch_bytes: 16 << 10,
    };
    producer_perf::run(load).map(drop)
}

/// Writes `megabytes` MiB sequentially to a file in `dir` and returns the rate in MB per second.
fn in_a_row(folder: &Path, megabytes: u32) -> Result<f64, Failure> {
    let file = folder.join("sequential-write");
    let (to, count) = (format!("of={}", file.display()), format!("count={megabytes}"));
    let words = ["dd", "if=/dev/zero", &to, "bs=1M", &count, "oflag=direct", "conv=fdatasync", "status=none"]
        .map(str::to_owned);
    sync()?;
    let began = Instant::now();
    output_of(&words, WRITTEN_WITHIN)?;
    let took = began.elapsed();
    fs::remove_file(&file).map_err(|error| Failure::of(file.display(), error))?;
    sync()?;
    Ok(f64::from(megabytes) * f64::from(1 << 20) / 1e6 / took.as_secs_f64())
}

/// Waits until the follower has fetched its first record, so that process startup is excluded from the measurement.
fn first_record(page: &[(String, SocketAddr)]) -> Result<Instant, Failure> {
    let deadline = Instant::now() + STARTS_WITHIN;
    while Instant::now() < deadline {
        // The scrape fails until the broker has opened its HTTP port.
        let fetched = counts::read(page).ok().and_then(|counts| counts.get("fetched_bytes").copied());
        if fetched.is_some_and(|bytes| bytes > 0.0) {
            return Ok(Instant::now());
        }
        thread::sleep(LOOK_EVERY);
    }
    Err(Failure::new("timed out waiting for the follower to fetch from the remote WAL"))
}

fn wait_in_sync(cluster: &Cluster, topic: &str) -> Result<(), Failure> {
    for _ in 0..LOOKS_IN_SYNC {
        if cluster.client()?.leader_of(topic).is_ok() {
            return Ok(());
        }
    }
    Err(Failure::new("timed out waiting for the follower to rejoin the ISR"))
}
