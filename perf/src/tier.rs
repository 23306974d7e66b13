//! The `tier` scenario: measures tiered storage read throughput and its effect on tailing consumers.
//!
//! The scenario fills several topics and waits until their closed segments exist only in tiered storage. Each topic is
//! read once by a consumer and once with plain GETs, at the same concurrency as the broker's read-ahead. The ratio of
//! the two rates shows the broker's efficiency.
//!
//! Then single records are sent to a tailing consumer on the same leader, in trials that alternate between having no
//! cold readers and having some. The effect of the cold readers is the change in p99 latency beyond the noise between
//! the control trials.
//!
//! The bucket delays every GET, so that neither read path is limited by the machine.
//!
//! The [`attribution`] module reuses this setup to measure the overhead of cost attribution.

pub(crate) mod attribution;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_bench::cold::{self, Consumer, RemoteLocation, Throughput};
use serde_json::json;

use crate::cluster::{self, Cluster};
use crate::e2e::create_topic_led_by;
use crate::end_to_end::{self, LatencyConfig, ReadAt};
use crate::error::BenchError;
use crate::measurement::{self, Measurement, Target};
use crate::options::CommonOptions;
use crate::process::{deprioritize_current_thread, sync};
use crate::producer_perf;
use crate::results::{self, Quantiles};
use crate::steal::{BusyPollGuard, CpuTicks};
use crate::table::median;
use crate::wire::{Client, Leader};

/// The record size of the KIP-1267 performance test.
const RECORD_BYTES: u32 = 1_024;
/// A segment size that gives each topic several segments, and makes each segment take several ranged GETs.
const SEGMENT_BYTES: u32 = 64 << 20;
/// The number of ranged GETs that a broker issues ahead of a consumer. It must match the broker's read-ahead depth.
const GET_CONCURRENCY: usize = 4;
const TIERING_TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Number of cold readers that run next to the tailing consumer. Each waits for [`COLD_FETCH_DELAY`] between fetches of
/// 1 MiB, so together they read at most 40 MB/s.
const COLD_READERS: usize = 4;
const COLD_FETCH_DELAY: Duration = Duration::from_millis(100);
const HOT_WARM_UP: usize = 50;
const HOT_INTERVAL: Duration = Duration::from_millis(10);
const HOT_BYTES: usize = 1_600;

/// Command-line arguments of `tier` and `attribution`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Number of topics in tiered storage
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=50))]
    topics: u32,
    /// Size of each topic in MiB; the total should exceed the broker's 256 MiB read cache
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(70..=2000))]
    mib: u32,
    /// Minimum GET latency of the bucket, in milliseconds
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    get_latency: u32,
    /// Number of test trials; a control trial runs before and after each one
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(2..=100))]
    trials: u32,
    /// Duration of each trial in seconds
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[command(flatten)]
    options: CommonOptions,
}

/// A topic whose segments, except for the last one, exist only in tiered storage.
struct ColdTopic {
    name: String,
    /// The local log start offset. Records below it are read from tiered storage.
    local_start_offset: i64,
    /// The part of the object key that identifies the topic in tiered storage.
    key_fragment: String,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let options = &arguments.options;
    cluster::ensure_kafka_jars(&options.libs())?;
    let cluster = start_cluster(arguments, &options.data(), options.port_base, &[])?;
    let (leader, topics) = create_cold_topics(arguments, &cluster)?;
    let rates = compare_read_rates(&tiered_location(options), leader, &topics)?;
    cluster.deprioritize_bucket();
    let steal = CpuTicks::now();
    let (trials, read) = run_trials(arguments, &mut cluster.client()?, leader, &topics)?;
    let (effect, noise) = effect_and_noise(&trials);
    let measurements = [
        Measurement {
            name: "consumer rate relative to parallel GETs",
            value: median(
                rates.iter().map(|(consumed, downloaded)| consumed.rate_mb() / downloaded.rate_mb()).collect(),
            ) * 100.0,
            unit: "%",
            target: Target::AtLeast(80.0),
        },
        Measurement {
            name: "tailing p99 increase with cold readers",
            value: (effect - noise) * 100.0,
            unit: "% beyond noise",
            target: Target::AtMost(10.0),
        },
        CpuTicks::now().since(steal),
    ];
    println!(
        "\ntier: {} topics of {} MiB, GET latency at least {} ms",
        arguments.topics, arguments.mib, arguments.get_latency
    );
    for (consumed, downloaded) in &rates {
        println!(
            "consumer {:>7.1} MB/s   {GET_CONCURRENCY} GETs at a time {:>7.1} MB/s",
            consumed.rate_mb(),
            downloaded.rate_mb()
        );
    }
    println!("tailing p99, alternately without and with {COLD_READERS} cold readers: {} ms", format_trials(&trials));
    println!("cold readers: {read:.1} MB/s; p99 change {:+.1} %, noise {:.1} %", effect * 100.0, noise * 100.0);
    measurement::print(&measurements);
    save("tier", arguments, &cluster, &measurements, &trials)
}

/// The tailing topics use direct replication, so that the bucket's GET latency affects only tiered storage reads.
const HOT_TOPIC_CONFIGS: &[(&str, &str)] = &[("remote.wal.storage.enable", "false")];

/// Starts a cluster whose bucket delays GETs, and which copies and deletes local segments promptly.
fn start_cluster(
    arguments: &Arguments,
    dir: &Path,
    port_base: u16,
    extra_args: &[&str],
) -> Result<Cluster, BenchError> {
    let latency = arguments.get_latency.to_string();
    let intervals = ["remote.log.manager.task.interval.ms=500", "log.retention.check.interval.ms=500"];
    let args = ["--get-latency", &latency, "--override", intervals[0], "--override", intervals[1]];
    Cluster::sakia(&arguments.options.sakia(), dir, port_base, &[&args[..], extra_args].concat())
}

/// Creates and fills the cold topics, which all have the same leader.
fn create_cold_topics(arguments: &Arguments, cluster: &Cluster) -> Result<(Leader, Vec<ColdTopic>), BenchError> {
    let mut client = cluster.client()?;
    client.create_topic("hot", HOT_TOPIC_CONFIGS)?;
    let leader = client.wait_for_leader("hot")?;
    let create = |number| create_cold_topic(arguments, cluster, leader, &format!("cold-{number}"));
    Ok((leader, (0..arguments.topics).map(create).collect::<Result<_, _>>()?))
}

/// Returns the tiered storage location of `sakia dev`, which is in the same bucket as the remote WAL.
fn tiered_location(options: &CommonOptions) -> RemoteLocation {
    let port = options.port_base;
    let key = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    RemoteLocation {
        url: format!("s3://sakia-wal/dev-tier?endpoint=http://127.0.0.1:{port}&region=us-east-1&path-style=true"),
        variables: vec![key("AWS_ACCESS_KEY_ID", "sakia"), key("AWS_SECRET_ACCESS_KEY", "sakia-secret")],
    }
}

/// Fills a topic and waits until only its last segment is on local disk.
fn create_cold_topic(
    arguments: &Arguments,
    cluster: &Cluster,
    leader: Leader,
    name: &str,
) -> Result<ColdTopic, BenchError> {
    let segment = SEGMENT_BYTES.to_string();
    let configs = [
        ("remote.wal.storage.enable", "false"),
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", "1"),
        ("segment.bytes", &segment),
    ];
    let name = create_topic_led_by(&mut cluster.client()?, leader, name, &configs)?;
    let records = arguments.mib * ((1 << 20) / RECORD_BYTES);
    producer_perf::run(producer_perf::ProducerPerfConfig {
        libs: &arguments.options.libs(),
        bootstrap: cluster.bootstrap(),
        topic: &name,
        records,
        per_second: None,
        payload: producer_perf::Payload::RandomLetters(RECORD_BYTES),
        acks: "all",
        batch_bytes: 256 << 10,
    })?;
    let mut leader_client = Client::connect(leader.address)?;
    let deadline = Instant::now() + TIERING_TIMEOUT;
    loop {
        let local_start_offset = leader_client.local_log_start_offset(&name)?;
        if local_start_offset >= i64::from(records - SEGMENT_BYTES / RECORD_BYTES) {
            return Ok(ColdTopic {
                local_start_offset,
                key_fragment: format!("/{}/", leader_client.topic_id(&name)?),
                name,
            });
        }
        if Instant::now() > deadline {
            return Err(BenchError::new(format!(
                "timed out waiting for {name} to be tiered; its local log start offset is {local_start_offset}"
            )));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Reads each topic with a consumer and with plain GETs, and returns both throughputs. The order of the two reads
/// alternates between topics.
fn compare_read_rates(
    location: &RemoteLocation,
    leader: Leader,
    topics: &[ColdTopic],
) -> Result<Vec<(Throughput, Throughput)>, BenchError> {
    let consume = |topic: &ColdTopic| {
        let stop = &AtomicBool::new(false);
        let consumer = Consumer { client_id: "alone", leader, fetch_delay: Duration::ZERO, stop };
        cold::consume(consumer, &topic.name, topic.local_start_offset)
    };
    let get = |topic: &ColdTopic| cold::get(location, &topic.key_fragment, GET_CONCURRENCY);
    let both = |(number, topic): (usize, &ColdTopic)| {
        if number % 2 == 0 {
            let consumed = consume(topic)?;
            return Ok((consumed, get(topic)?));
        }
        let downloaded = get(topic)?;
        Ok((consume(topic)?, downloaded))
    };
    topics.iter().enumerate().map(both).collect()
}

/// Runs the latency trials, starting with a control trial without cold readers and then alternating. Returns the p99 of
/// each trial in milliseconds, and the median rate of the cold readers in MB/s.
fn run_trials(
    arguments: &Arguments,
    client: &mut Client,
    leader: Leader,
    topics: &[ColdTopic],
) -> Result<(Vec<f64>, f64), BenchError> {
    let records = usize::try_from(arguments.seconds * 100).expect("the record count fits in usize");
    let config = LatencyConfig {
        warm_up: HOT_WARM_UP,
        records,
        record_bytes: HOT_BYTES,
        interval: HOT_INTERVAL,
        acks: 1,
        read_at: ReadAt::Leader,
    };
    let (mut trials, mut rates) = (Vec::new(), Vec::new());
    // Create all topics and flush the disk first, so that every trial starts from the same conditions.
    let hot = (0..=arguments.trials * 2)
        .map(|trial| create_topic_led_by(client, leader, &format!("hot-{trial}"), HOT_TOPIC_CONFIGS));
    let hot = hot.collect::<Result<Vec<_>, _>>()?;
    sync()?;
    let _busy_poll = BusyPollGuard::start();
    for (trial, topic) in hot.iter().enumerate() {
        let readers = if trial % 2 == 0 { 0 } else { COLD_READERS };
        let (latencies, read) = with_cold_readers(readers, leader, topics, || end_to_end::run(leader, topic, config))?;
        trials.push(Quantiles::from_latencies(&latencies.consumed).p99_ms);
        rates.extend((readers > 0).then_some(read.rate_mb()));
    }
    Ok((trials, median(rates)))
}

/// Runs `action` while `readers` consumers read from tiered storage. Returns its result and the readers' total
/// throughput.
fn with_cold_readers<T>(
    readers: usize,
    leader: Leader,
    topics: &[ColdTopic],
    action: impl FnOnce() -> Result<T, BenchError>,
) -> Result<(T, Throughput), BenchError> {
    let stop = &AtomicBool::new(false);
    let started = Instant::now();
    let read_until_stopped = |first: usize| {
        deprioritize_current_thread();
        let client_id = format!("group-{first}");
        let consumer = Consumer { client_id: &client_id, leader, fetch_delay: COLD_FETCH_DELAY, stop };
        let mut bytes = 0;
        for topic in topics.iter().cycle().skip(first) {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            bytes += cold::consume(consumer, &topic.name, topic.local_start_offset)?.bytes;
        }
        Ok::<_, BenchError>(bytes)
    };
    thread::scope(|scope| {
        let readers: Vec<_> = (0..readers).map(|first| scope.spawn(move || read_until_stopped(first))).collect();
        let result = action();
        stop.store(true, Ordering::Relaxed);
        let mut bytes = 0;
        for reader in readers {
            bytes += reader.join().expect("a reader thread panicked")?;
        }
        Ok((result?, Throughput { bytes, elapsed: started.elapsed() }))
    })
}

/// Returns the effect and the noise, both as fractions of the median control trial.
///
/// Control trials are at the even indexes. The effect is the median test trial minus the median control trial. The
/// noise is the median difference between consecutive control trials.
fn effect_and_noise(trials: &[f64]) -> (f64, f64) {
    let control: Vec<f64> = trials.iter().copied().step_by(2).collect();
    let test: Vec<f64> = trials.iter().copied().skip(1).step_by(2).collect();
    let control_median = median(control.clone());
    let differences = control.windows(2).map(|pair| (pair[0] - pair[1]).abs() / control_median).collect();
    (median(test) / control_median - 1.0, median(differences))
}

fn format_trials(trials: &[f64]) -> String {
    trials.iter().map(|value| format!("{value:.2}")).collect::<Vec<_>>().join(" ")
}

fn save(
    scenario: &str,
    arguments: &Arguments,
    cluster: &Cluster,
    measurements: &[Measurement],
    trials: &[f64],
) -> Result<(), BenchError> {
    let result = json!({
        "cluster": cluster.description,
        "topics": arguments.topics,
        "mib": arguments.mib,
        "get_latency_ms": arguments.get_latency,
        "trials": trials,
        "measurements": measurement::to_json(measurements),
    });
    results::save(&arguments.options, scenario, result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effect_and_noise_are_relative_to_control_trials() {
        let (effect, noise) = effect_and_noise(&[2.0, 3.0, 2.2, 2.6, 2.0, 2.6, 1.8]);
        assert!((effect - 0.3).abs() < 1e-9 && (noise - 0.1).abs() < 1e-9, "{effect} {noise}");
    }
}
