//! The `e2e` scenario: measures the latency that the remote WAL adds to the object store's own latency.
//!
//! A consumer sees a record only after it has reached the follower. With the remote WAL, that takes a PUT, a GET, a
//! part of the upload interval, and the work that direct replication has too. The brokers' metrics give the first two,
//! and a run with direct replication gives the last.

use std::time::Duration;

use clap::Args;
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;
use sakia_bench::workload::Workload;

use crate::cluster::{Cluster, ClusterSpec, REMOTE_WAL, SHORT_WAL_RETENTION};
use crate::cpu::thread_seconds;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::results::Target::AtMost;
use crate::results::{latency_ms, p50_ms, p99_ms, print_run};
use crate::runner::{measure, producer, workload};

/// The default of `remote.wal.log.manager.combiner.task.interval.ms`.
const WINDOW_MS: f64 = 10.0;
const PUT_SECONDS: &str = "kafka_server_remote_wal_put_seconds";
const GET_SECONDS: &str = "kafka_server_remote_wal_get_seconds";

const OBJECT_ACK: &[(&str, &str)] =
    &[("remote.wal.storage.enable", "true"), ("remote.wal.ack", "object"), ("remote.storage.enable", "true")];
/// The retention is short, so that a run of any length needs little space.
const BROKER_CONFIGS: &[&str] = &[
    "remote.log.storage.system.enable=true",
    "log.segment.bytes=67108864",
    "log.retention.bytes=134217728",
    "log.retention.check.interval.ms=2000",
    SHORT_WAL_RETENTION,
];

/// The arguments of `e2e`.
#[derive(Args)]
pub(crate) struct E2eArgs {
    /// Measured seconds of each of the five runs
    #[arg(long, default_value_t = 30, conflicts_with = "quick", value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Rate of the steady load in MB per second
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rate: u64,
}

/// A run, and what the brokers counted during it, including its warm-up.
struct Observation {
    run: RunResult,
    metrics: Metrics,
    /// The CPU time of the leader's combiner and store threads.
    upload_cpu_seconds: f64,
}

pub(crate) fn run(args: &E2eArgs, options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut cluster = Cluster::start(&ClusterSpec::sakia(BROKER_CONFIGS), options)?;
    let mut single = workload("single-records", options)?;
    let mut steady = workload("steady-load", options)?;
    producer(&mut steady).rate = Some(args.rate * 1_000_000);
    for load in [&mut single, &mut steady] {
        load.duration = Duration::from_secs(options.full_or_quick(args.seconds, 2));
        load.warmup = load.duration / 10;
    }
    let single_direct = observe(&mut cluster, "Single records, acks=all / direct", &single, &[])?;
    let single_wal = observe(&mut cluster, "Single records, acks=all / remote WAL", &single, REMOTE_WAL)?;
    let object_ack = observe(&mut cluster, "Single records, acks=all / object ack", &single, OBJECT_ACK)?;
    let direct = observe(&mut cluster, "Steady load, acks=1 / direct", &steady, &[])?;
    let wal = observe(&mut cluster, "Steady load, acks=1 / remote WAL", &steady, REMOTE_WAL)?;

    let ack_p99 = latency_ms(object_ack.run.produce.as_ref(), |latency| latency.p99_us);
    let overhead = ack_p99 - object_ack.metrics.quantile_ms(PUT_SECONDS, 0.99);
    AtMost(WINDOW_MS + 3.0).print("object ack: p99 beyond the PUT", overhead, "ms");
    print_steady_targets(&wal, &direct.run);
    Ok([single_direct, single_wal, object_ack, direct, wal].into_iter().map(|observed| observed.run).collect())
}

fn observe(
    cluster: &mut Cluster,
    label: &str,
    load: &Workload,
    configs: &[(&str, &str)],
) -> Result<Observation, BenchError> {
    let topic = cluster.create_topic_for(load, configs)?;
    let leader = cluster.brokers[cluster.leader_index(&topic)?].process.id();
    let upload_cpu_seconds = || thread_seconds(leader, &["combiner", "store-"]);
    let metrics = Metrics::read(&cluster.brokers)?;
    let cpu_seconds = upload_cpu_seconds();
    let run = measure(cluster, label, load, &topic)?;
    let upload_cpu_seconds = upload_cpu_seconds() - cpu_seconds;
    let metrics = Metrics::read(&cluster.brokers)?.since(&metrics);
    cluster.delete_topic(&topic)?;
    print_run(&run);
    Ok(Observation { run, metrics, upload_cpu_seconds })
}

fn print_steady_targets(Observation { run, metrics, upload_cpu_seconds }: &Observation, direct: &RunResult) {
    let store_ms = |quantile| metrics.quantile_ms(PUT_SECONDS, quantile) + metrics.quantile_ms(GET_SECONDS, quantile);
    let seconds = run.series.last().map_or(f64::NAN, |point| point.seconds);
    let objects = metrics.get("sakia_wal_objects_total");
    let gets = metrics.get("kafka_server_remote_wal_get_requests_total");
    let control_share =
        metrics.get("sakia_replication_control_bytes_out_total") / metrics.get("sakia_wal_object_bytes_total");
    // The limit on objects per second would not detect a window that has become too long.
    let age_ms = metrics.mean_ms("sakia_wal_publish_age_seconds") - metrics.mean_ms(PUT_SECONDS);
    let p50_overhead = p50_ms(run) - store_ms(0.5) - p50_ms(direct);
    let targets = [
        ("p50 beyond the PUT, the GET and direct replication", p50_overhead, "ms", WINDOW_MS / 2.0 + 1.0),
        ("p99 beyond the PUT and the GET", p99_ms(run) - store_ms(0.99), "ms", WINDOW_MS + 3.0),
        ("age of an object's oldest record when its PUT starts", age_ms, "ms", WINDOW_MS + 1.0),
        ("CPU use of the leader's combiner and store threads", upload_cpu_seconds / seconds, "cores", 0.15),
        ("objects per second", objects / seconds, "", 1000.0 / WINDOW_MS),
        ("GETs per object", gets / objects, "", 1.05),
        ("traffic between the brokers, relative to the objects", control_share * 100.0, "%", 2.0),
        ("fallbacks to direct replication", metrics.get("sakia_wal_fallbacks_total"), "", 0.0),
    ];
    for (name, value, unit, limit) in targets {
        AtMost(limit).print(name, value, unit);
    }
}
