//! The `behind` scenario: compares the catch-up rate of a lagging follower with the sequential write rate of its disk.
//!
//! The follower is killed while the leader accepts a minute of records and uploads them. The catch-up lasts from the
//! restarted follower's first download until it has rejoined the ISR and its data is synced. Before and after that,
//! `dd` writes the same amount with direct I/O and a final sync, which is how segments are written.

use std::process::Command;
use std::slice;
use std::time::Instant;

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;

use crate::cluster::{Cluster, ClusterSpec};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::process::{TempDir, output_of, sync, wait_until};
use crate::results::Target::{AtLeast, AtMost};
use crate::results::{megabytes, print_run};
use crate::runner::{measure, workload};

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut cluster = Cluster::start(&ClusterSpec::sakia(&["broker.session.timeout.ms=3000"]), options)?;
    let load = workload("follower-backlog", options)?;
    let topic = cluster.create_topic_for(&load, &[])?;
    let follower = 1 - cluster.leader_index(&topic)?;
    cluster.brokers[follower].process.kill();
    wait_until("the follower has left the ISR", || Ok(cluster.first_partition(&topic)?.isr_nodes.len() == 1))?;
    let backlog = measure(&mut cluster, "Backlog for the follower", &load, &topic)?;
    print_run(&backlog);
    let backlog_mb = megabytes(&backlog);

    let disk_before = sequential_write_rate(&cluster, backlog_mb)?;
    cluster.brokers[follower].process.restart()?;
    wait_until("the follower downloads from the remote WAL", || {
        cluster.check_running()?;
        // The request fails until the broker has opened its HTTP port.
        let metrics = Metrics::read(slice::from_ref(&cluster.brokers[follower])).unwrap_or_default();
        Ok(metrics.get("kafka_server_remote_wal_fetch_bytes_total") > 0.0)
    })?;
    let started = Instant::now();
    wait_until("the follower has rejoined the ISR", || Ok(cluster.first_partition(&topic)?.isr_nodes.len() == 2))?;
    sync()?;
    let rate = backlog_mb / started.elapsed().as_secs_f64();
    let disk_after = sequential_write_rate(&cluster, backlog_mb)?;

    println!("caught up at {rate:.0} MB/s; the disk wrote {disk_before:.0} MB/s before and {disk_after:.0} MB/s after");
    let share = rate / f64::midpoint(disk_before, disk_after);
    AtLeast(80.0).print("catch-up rate, relative to the disk's write rate", share * 100.0, "%");
    let direct_bytes =
        Metrics::read(&cluster.brokers)?.get("kafka_server_brokertopicmetrics_replicationbytesout_total");
    AtMost(1.0).print("records fetched directly from the leader", direct_bytes / 1e6 / backlog_mb * 100.0, "%");
    Ok(vec![backlog])
}

/// Writes about `megabytes` to a file on the brokers' disk, and returns the rate in MB per second.
fn sequential_write_rate(cluster: &Cluster, megabytes: f64) -> Result<f64, BenchError> {
    let dir = TempDir::create_in(cluster.dir())?;
    let mebibytes = (megabytes / 1.048_576).ceil();
    let file = format!("of={}/zeros", dir.path().display());
    let count = format!("count={mebibytes}");
    sync()?;
    let started = Instant::now();
    output_of(Command::new("dd").args(["if=/dev/zero", &file, "bs=1M", &count, "oflag=direct", "conv=fdatasync"]))?;
    let rate = mebibytes * 1.048_576 / started.elapsed().as_secs_f64();
    drop(dir);
    sync()?;
    Ok(rate)
}
