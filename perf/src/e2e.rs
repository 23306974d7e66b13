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
use sakia_bench::cold::Throughput;
use sakia_bench::steady;
use serde_json::json;

use crate::cluster::Cluster;
use crate::end_to_end::{self, Latencies, LatencyConfig, ReadAt};
use crate::error::BenchError;
use crate::measurement::{self, Measurement, Target};
use crate::metrics::{self, Histogram, MetricTotals, PUT_SECONDS};
use crate::options::CommonOptions;
use crate::results::{self, Quantiles};
use crate::steal::{BusyPollGuard, CpuTicks};
use crate::system::System;
use crate::usage::UsageMeter;
use crate::wire::{Client, Leader};

/// Short retention for segments and WAL objects, so that a run of any length fits in memory.
const SHORT_RETENTION: &[&str] = &[
    "--override=log.segment.bytes=67108864",
    "--override=log.retention.bytes=134217728",
    "--override=log.retention.check.interval.ms=2000",
    "--override=remote.wal.retention.ms=10000",
];
const PROBE_BYTES: usize = 1_600;
const PROBES_WARM_UP: usize = 20;
/// Duration of the direct replication measurement.
const DIRECT_REPLICATION_SECONDS: u32 = 15;
/// How long the load runs before the measurement starts.
const WARM_UP: Duration = Duration::from_secs(8);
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
    interval: u64,
    #[command(flatten)]
    options: CommonOptions,
}

/// The cumulative counters that are read before and after the measurement.
struct Snapshot {
    metrics: MetricTotals,
    puts: Histogram,
    gets: Histogram,
    /// CPU seconds used by the leader's combiner and store threads.
    wal_thread_cpu_seconds: f64,
    steal: CpuTicks,
    at: Instant,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let options = &arguments.options;
    let cluster = Cluster::sakia_with_memory_bucket(options, SHORT_RETENTION)?;
    let mut client = cluster.client()?;
    client.create_topic("load", System::RemoteWal.topic_configs())?;
    let leader = client.wait_for_leader("load")?;
    // The probe topic has the same leader, so its records share WAL objects with the background load.
    let probe = create_topic_led_by(&mut client, leader, "probe", System::RemoteWal.topic_configs())?;
    let stop = &AtomicBool::new(false);
    let (measured, achieved_rate) = thread::scope(|scope| {
        let load = (arguments.rate > 0).then(|| scope.spawn(|| steady::produce(leader, "load", arguments.rate, stop)));
        let _busy_poll = BusyPollGuard::start();
        let measured = measure(arguments, &cluster, leader, &probe)
            .and_then(|measured| Ok((measured, measure_direct_replication(arguments, &cluster, leader)?)));
        stop.store(true, Ordering::Relaxed);
        (measured, load.map(|load| load.join().expect("the producer thread panicked")))
    });
    let ((before, latencies, after), direct) = measured?;
    let achieved_rate = achieved_rate.transpose()?.map(Throughput::rate_mb);
    let consumed = Quantiles::from_latencies(&latencies.consumed);
    let measurements = to_measurements(consumed, direct, &before, &after);
    let mean_overhead = mean_overhead_ms(&latencies.consumed, &metrics::difference(&before.metrics, &after.metrics));
    print(arguments, &measurements, consumed, achieved_rate);
    println!("mean overhead over store PUT + GET: {mean_overhead:.2} ms");
    println!("direct replication: end-to-end p50 {:.2} ms, p99 {:.2} ms", direct.p50_ms, direct.p99_ms);
    let result = json!({
        "cluster": cluster.description,
        "seconds": arguments.seconds,
        "rate_mb": arguments.rate,
        "achieved_rate_mb": achieved_rate,
        "end_to_end_ms": { "p50": consumed.p50_ms, "p99": consumed.p99_ms },
        "direct_replication_ms": { "p50": direct.p50_ms, "p99": direct.p99_ms },
        "mean_overhead_ms": mean_overhead,
        "measurements": measurement::to_json(&measurements),
    });
    results::save(options, "e2e", result)
}

/// Waits for the warm-up to end, then measures the probe latencies between two snapshots.
fn measure(
    arguments: &Arguments,
    cluster: &Cluster,
    leader: Leader,
    probe: &str,
) -> Result<(Snapshot, Latencies, Snapshot), BenchError> {
    thread::sleep(WARM_UP);
    let meter = UsageMeter::new()?;
    let config = probe_config(arguments.seconds, arguments.interval);
    Ok((
        take_snapshot(cluster, leader, meter)?,
        end_to_end::run(leader, probe, config)?,
        take_snapshot(cluster, leader, meter)?,
    ))
}

/// Measures the probe latencies on a topic with direct replication.
fn measure_direct_replication(
    arguments: &Arguments,
    cluster: &Cluster,
    leader: Leader,
) -> Result<Quantiles, BenchError> {
    let topic = create_topic_led_by(&mut cluster.client()?, leader, "classic", System::Direct.topic_configs())?;
    Ok(Quantiles::from_latencies(
        &end_to_end::run(leader, &topic, probe_config(DIRECT_REPLICATION_SECONDS, arguments.interval))?.consumed,
    ))
}

fn probe_config(seconds: u32, interval_ms: u64) -> LatencyConfig {
    let records =
        usize::try_from((u64::from(seconds) * 1000).div_ceil(interval_ms)).expect("the probe count fits in usize");
    let interval = Duration::from_millis(interval_ms);
    LatencyConfig {
        warm_up: PROBES_WARM_UP,
        records,
        record_bytes: PROBE_BYTES,
        interval,
        acks: 1,
        read_at: ReadAt::Leader,
    }
}

/// Creates topics until one is led by `leader`, and returns the name of that topic.
pub(crate) fn create_topic_led_by(
    client: &mut Client,
    leader: Leader,
    name: &str,
    configs: &[(&str, &str)],
) -> Result<String, BenchError> {
    for number in 0..TOPICS_MAX {
        let topic = format!("{name}-{number}");
        client.create_topic(&topic, configs)?;
        if client.wait_for_leader(&topic)?.node == leader.node {
            Client::connect(leader.address)?.wait_for_high_watermark(&topic, 0)?;
            return Ok(topic);
        }
    }
    Err(BenchError::new(format!("none of the {TOPICS_MAX} created topics is led by broker {}", leader.node)))
}

fn take_snapshot(cluster: &Cluster, leader: Leader, meter: UsageMeter) -> Result<Snapshot, BenchError> {
    let threads = cluster.threads(&format!("broker {}", leader.node), meter)?;
    let wal_threads = threads.iter().filter(|(name, _)| *name == "combiner" || name.starts_with("store-"));
    Ok(Snapshot {
        metrics: metrics::read(cluster.metrics_endpoints())?,
        puts: metrics::read_histogram(cluster.metrics_endpoints(), PUT_SECONDS)?,
        gets: metrics::read_histogram(cluster.metrics_endpoints(), GET_SECONDS)?,
        wal_thread_cpu_seconds: wal_threads.map(|(_, usage)| usage.cpu_seconds()).sum(),
        steal: CpuTicks::now(),
        at: Instant::now(),
    })
}

/// Returns the mean end-to-end latency minus the mean PUT and GET latencies, in milliseconds. The remainder is the
/// combiner window and the time spent in Sakia's threads.
///
/// Means are additive and medians are not, so this value does not grow with the variance of the store's latency. That
/// makes it the best value for evaluating a code change.
fn mean_overhead_ms(consumed: &[Duration], totals: &MetricTotals) -> f64 {
    let total = |name: &str| totals.get(name).copied().unwrap_or_default();
    let store = total("put_seconds") / total("puts_timed") + total("get_seconds") / total("gets_timed");
    let count = u32::try_from(consumed.len()).expect("the probe count fits in u32");
    ((consumed.iter().sum::<Duration>() / count).as_secs_f64() - store) * 1000.0
}

fn to_measurements(consumed: Quantiles, direct: Quantiles, before: &Snapshot, after: &Snapshot) -> Vec<Measurement> {
    let totals = metrics::difference(&before.metrics, &after.metrics);
    let total = |name: &str| totals.get(name).copied().unwrap_or_default();
    let (puts, gets) = (after.puts.since(&before.puts), after.gets.since(&before.gets));
    let store = |fraction: f64| (puts.quantile(fraction) + gets.quantile(fraction)) * 1000.0;
    let seconds = (after.at - before.at).as_secs_f64();
    let at_most = |name, value, unit, target| Measurement { name, value, unit, target: Target::AtMost(target) };
    vec![
        at_most(
            "p50 overhead over store and direct replication",
            consumed.p50_ms - store(0.5) - direct.p50_ms,
            "ms",
            WINDOW_MS / 2.0 + 1.0,
        ),
        at_most("p99 overhead over store PUT + GET", consumed.p99_ms - store(0.99), "ms", WINDOW_MS + 3.0),
        at_most(
            "leader combiner and store thread CPU",
            (after.wal_thread_cpu_seconds - before.wal_thread_cpu_seconds) / seconds * 100.0,
            "% of a core",
            15.0,
        ),
        at_most("GETs per object", total("get_requests") / total("objects"), "", 1.05),
        at_most(
            "control traffic relative to WAL bytes",
            total("replication_control_bytes") / total("object_bytes") * 100.0,
            "%",
            2.0,
        ),
        at_most("objects per second", total("objects") / seconds, "", 1000.0 / WINDOW_MS),
        // The upper bound on objects per second would not detect a window that has become too long.
        at_most(
            "age of oldest record at start of PUT",
            (total("object_age_seconds") - total("put_seconds")) / total("puts_timed") * 1000.0,
            "ms",
            WINDOW_MS + 1.0,
        ),
        at_most("fallbacks to direct replication", total("fallbacks"), "", 0.0),
        after.steal.since(before.steal),
    ]
}

fn print(arguments: &Arguments, measurements: &[Measurement], consumed: Quantiles, achieved_rate: Option<f64>) {
    println!(
        "\ne2e: {} s, one record of {PROBE_BYTES} B every {} ms from producer to consumer at the leader",
        arguments.seconds, arguments.interval
    );
    if let Some(achieved_rate) = achieved_rate {
        println!("background load: {achieved_rate:.1} of {} MB/s with acks=1", arguments.rate);
    }
    println!("end-to-end p50 {:.2} ms, p99 {:.2} ms", consumed.p50_ms, consumed.p99_ms);
    measurement::print(measurements);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_overhead_excludes_mean_store_latency() {
        let totals = [("put_seconds", 0.8), ("puts_timed", 100.0), ("get_seconds", 0.3), ("gets_timed", 50.0)];
        let consumed = [20, 24].map(Duration::from_millis);
        assert!((mean_overhead_ms(&consumed, &MetricTotals::from(totals)) - 8.0).abs() < 1e-9);
    }
}
