//! The `e2e` scenario: measures the latency that remote WAL replication adds to the object store's own latency, under
//! steady load.
//!
//! One producer writes to one partition at a fixed rate with `acks=1`. Meanwhile, probe records are sent one at a time
//! to another partition with the same leader, and a consumer reads them from that leader. A probe becomes visible only
//! after it has reached the follower through the object store. Subtracting the store's PUT and GET latency from the
//! end-to-end latency leaves Sakia's overhead.
//!
//! Afterwards, under the same load, probes are sent to a topic with direct replication. That measures the two log
//! writes and the requests between them on this machine, without the combiner window and the object store. The p50
//! target allows 1 ms for them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_bench::cold::Amount;
use sakia_bench::steady;
use serde_json::json;

use crate::cluster::Cluster;
use crate::counts::{self, Buckets, Counts, PUT_SECONDS};
use crate::end_to_end::{self, Latencies, Pace, ReadAt};
use crate::failure::Failure;
use crate::figures::{self, Figure, Target};
use crate::places::Places;
use crate::results::{self, Quantiles};
use crate::side::Side;
use crate::steal::{Awake, Steal};
use crate::usage::Meter;
use crate::wire::{Client, Leader};

/// Short retention for segments and WAL objects, so that a run of any length fits in memory.
const SHORT_LIVED: &[&str] = &[
    "--override=log.segment.bytes=67108864",
    "--override=log.retention.bytes=134217728",
    "--override=log.retention.check.interval.ms=2000",
    "--override=remote.wal.retention.ms=10000",
];
const PROBE_BYTES: usize = 1_600;
const PROBES_WARM_UP: usize = 20;
/// Duration of the direct replication measurement.
const WITHOUT_BUCKET_SECONDS: u32 = 15;
/// How long the load runs before the measurement starts.
const SETTLES: Duration = Duration::from_secs(8);
/// Maximum number of topics to create while trying to get one with the required leader.
const TOPICS_MAX: usize = 40;
/// The combiner window (`remote.wal.log.manager.combiner.task.interval.ms`) that `sakia dev` uses.
pub(crate) const WINDOW_MS: f64 = 10.0;

const GET_SECONDS: &str = "kafka_server_remote_wal_get_seconds";

/// Command-line arguments of `e2e`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Measurement duration in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..=3600))]
    seconds: u32,
    /// Background produce rate in MB per second; 0 disables the background load
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(0..=1000))]
    rate: u32,
    /// Interval between probe records, in milliseconds
    #[arg(long, default_value_t = 23, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    every: u64,
    #[command(flatten)]
    places: Places,
}

/// The cumulative counters that are read before and after the measurement.
struct Reading {
    counts: Counts,
    puts: Buckets,
    gets: Buckets,
    /// CPU seconds used by the leader's combiner and store threads.
    object_threads: f64,
    steal: Steal,
    at: Instant,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let places = &arguments.places;
    let cluster = Cluster::sakia_apart(places, SHORT_LIVED)?;
    let mut client = cluster.client()?;
    client.create_topic("load", Side::Objects.topic_configs())?;
    let leader = client.leader_of("load")?;
    // The probe topic has the same leader, so its records share WAL objects with the background load.
    let probe = topic_at(&mut client, leader, "probe", Side::Objects.topic_configs())?;
    let stop = &AtomicBool::new(false);
    let (measured, kept) = thread::scope(|scope| {
        let load = (arguments.rate > 0).then(|| scope.spawn(|| steady::produce(leader, "load", arguments.rate, stop)));
        let _awake = Awake::keep();
        let measured = measure(arguments, &cluster, leader, &probe)
            .and_then(|measured| Ok((measured, without_bucket(arguments, &cluster, leader)?)));
        stop.store(true, Ordering::Relaxed);
        (measured, load.map(|load| load.join().expect("the producer thread panicked")))
    });
    let ((before, latencies, after), classic) = measured?;
    let kept = kept.transpose()?.map(Amount::rate_mb);
    let consumed = Quantiles::of(&latencies.consumed);
    let rows = rows(consumed, &before, &after);
    let mean_above = mean_above_store(&latencies.consumed, &counts::difference(&before.counts, &after.counts));
    print(arguments, &rows, consumed, kept);
    println!("mean overhead over store PUT + GET: {mean_above:.2} ms");
    println!("direct replication: end-to-end p50 {:.2} ms, p99 {:.2} ms", classic.p50_ms, classic.p99_ms);
    let found = json!({
        "cluster": cluster.remarks,
        "seconds": arguments.seconds,
        "rate_mb": arguments.rate,
        "achieved_rate_mb": kept,
        "end_to_end_ms": { "p50": consumed.p50_ms, "p99": consumed.p99_ms },
        "direct_replication_ms": { "p50": classic.p50_ms, "p99": classic.p99_ms },
        "mean_overhead_ms": mean_above,
        "measurements": figures::to_json(&rows),
    });
    results::keep(places, "e2e", found)
}

/// Waits for the warm-up to end, then measures the probe latencies between two snapshots.
fn measure(
    arguments: &Arguments,
    cluster: &Cluster,
    leader: Leader,
    probe: &str,
) -> Result<(Reading, Latencies, Reading), Failure> {
    thread::sleep(SETTLES);
    let meter = Meter::new()?;
    let pace = pace(arguments.seconds, arguments.every);
    Ok((read(cluster, leader, meter)?, end_to_end::run(leader, probe, pace)?, read(cluster, leader, meter)?))
}

/// Measures the probe latencies on a topic with direct replication.
fn without_bucket(arguments: &Arguments, cluster: &Cluster, leader: Leader) -> Result<Quantiles, Failure> {
    let topic = topic_at(&mut cluster.client()?, leader, "classic", Side::Bytes.topic_configs())?;
    Ok(Quantiles::of(&end_to_end::run(leader, &topic, pace(WITHOUT_BUCKET_SECONDS, arguments.every))?.consumed))
}

fn pace(seconds: u32, every_ms: u64) -> Pace {
    let records =
        usize::try_from((u64::from(seconds) * 1000).div_ceil(every_ms)).expect("the probe count fits in usize");
    let every = Duration::from_millis(every_ms);
    Pace { warm_up: PROBES_WARM_UP, records, record_bytes: PROBE_BYTES, every, acks: 1, read_at: ReadAt::Leader }
}

/// Creates topics until one is led by `leader`, and returns the name of that topic.
pub(crate) fn topic_at(
    client: &mut Client,
    leader: Leader,
    name: &str,
    configs: &[(&str, &str)],
) -> Result<String, Failure> {
    for number in 0..TOPICS_MAX {
        let topic = format!("{name}-{number}");
        client.create_topic(&topic, configs)?;
        if client.leader_of(&topic)?.node == leader.node {
            Client::connect(leader.address)?.wait_for_high_watermark(&topic, 0)?;
            return Ok(topic);
        }
    }
    Err(Failure::new(format!("none of the {TOPICS_MAX} created topics is led by broker {}", leader.node)))
}

fn read(cluster: &Cluster, leader: Leader, meter: Meter) -> Result<Reading, Failure> {
    let threads = cluster.threads(&format!("broker {}", leader.node), meter)?;
    let ours = threads.iter().filter(|(name, _)| *name == "combiner" || name.starts_with("store-"));
    Ok(Reading {
        counts: counts::read(cluster.pages())?,
        puts: counts::buckets(cluster.pages(), PUT_SECONDS)?,
        gets: counts::buckets(cluster.pages(), GET_SECONDS)?,
        object_threads: ours.map(|(_, usage)| usage.cpu_seconds()).sum(),
        steal: Steal::now(),
        at: Instant::now(),
    })
}

/// Returns the mean end-to-end latency minus the mean PUT and GET latencies, in milliseconds. The remainder is the
/// combiner window and the time spent in Sakia's threads.
///
/// Means are additive and medians are not, so this value does not grow with the variance of the store's latency. That
/// makes it the best value for evaluating a code change.
fn mean_above_store(consumed: &[Duration], counted: &Counts) -> f64 {
    let of = |name: &str| counted.get(name).copied().unwrap_or_default();
    let store = of("put_seconds") / of("puts_timed") + of("get_seconds") / of("gets_timed");
    let count = u32::try_from(consumed.len()).expect("the probe count fits in u32");
    ((consumed.iter().sum::<Duration>() / count).as_secs_f64() - store) * 1000.0
}

fn rows(consumed: Quantiles, before: &Reading, after: &Reading) -> Vec<Figure> {
    let counted = counts::difference(&before.counts, &after.counts);
    let of = |name: &str| counted.get(name).copied().unwrap_or_default();
    let (puts, gets) = (after.puts.since(&before.puts), after.gets.since(&before.gets));
    let store = |share: f64| (puts.quantile(share) + gets.quantile(share)) * 1000.0;
    let seconds = (after.at - before.at).as_secs_f64();
    let row = |name, value, unit, target| Figure { name, value, unit, target: Target::AtMost(target) };
    vec![
        row("p50 overhead over store PUT + GET", consumed.p50_ms - store(0.5), "ms", WINDOW_MS / 2.0 + 1.0),
        row("p99 overhead over store PUT + GET", consumed.p99_ms - store(0.99), "ms", WINDOW_MS + 3.0),
        row(
            "leader combiner and store thread CPU",
            (after.object_threads - before.object_threads) / seconds * 100.0,
            "% of a core",
            15.0,
        ),
        row("GETs per object", of("get_requests") / of("objects"), "", 1.05),
        row(
            "control traffic relative to WAL bytes",
            of("replication_control_bytes") / of("object_bytes") * 100.0,
            "%",
            2.0,
        ),
        row("objects per second", of("objects") / seconds, "", 1000.0 / WINDOW_MS),
        // The upper bound on objects per second would not detect a window that has become too long.
        row(
            "age of oldest record at start of PUT",
            (of("object_age_seconds") - of("put_seconds")) / of("puts_timed") * 1000.0,
            "ms",
            WINDOW_MS + 1.0,
        ),
        row("fallbacks to direct replication", of("fallbacks"), "", 0.0),
        after.steal.since(before.steal),
    ]
}

fn print(arguments: &Arguments, rows: &[Figure], consumed: Quantiles, kept: Option<f64>) {
    println!(
        "\ne2e: {} s, one record of {PROBE_BYTES} B every {} ms from producer to consumer at the leader",
        arguments.seconds, arguments.every
    );
    if let Some(kept) = kept {
        println!("background load: {kept:.1} of {} MB/s with acks=1", arguments.rate);
    }
    println!("end-to-end p50 {:.2} ms, p99 {:.2} ms", consumed.p50_ms, consumed.p99_ms);
    figures::print(rows);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_overhead_excludes_mean_store_latency() {
        let counted = [("put_seconds", 0.8), ("puts_timed", 100.0), ("get_seconds", 0.3), ("gets_timed", 50.0)];
        let consumed = [20, 24].map(Duration::from_millis);
        assert!((mean_above_store(&consumed, &Counts::from(counted)) - 8.0).abs() < 1e-9);
    }
}
