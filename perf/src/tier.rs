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
use sakia_bench::cold::{self, Amount, Consumer, Place};
use serde_json::json;

use crate::cluster::{self, Cluster};
use crate::end_to_end::{self, Pace, ReadAt};
use crate::failure::Failure;
use crate::figures::{self, Figure, Target};
use crate::places::Places;
use crate::process::{let_thread_yield, sync};
use crate::producer_perf;
use crate::results::{self, Quantiles};
use crate::steal::{Awake, Steal};
use crate::table::median;
use crate::through_bucket::topic_at;
use crate::wire::{Client, Leader};

/// The record size of the KIP-1267 performance test.
const RECORD_BYTES: u32 = 1_024;
/// A segment size that gives each topic several segments, and makes each segment take several ranged GETs.
const SEGMENT_BYTES: u32 = 64 << 20;
/// The number of ranged GETs that a broker issues ahead of a consumer. It must match the broker's read-ahead depth.
const GETS_AT_ONCE: usize = 4;
const LEAVES_WITHIN: Duration = Duration::from_mins(3);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Number of cold readers that run next to the tailing consumer. Each waits for [`COLD_FETCH_DELAY`] between fetches of
/// 1 MiB, so together they read at most 40 MB/s.
const COLD_READERS: usize = 4;
const COLD_PAUSE: Duration = Duration::from_millis(100);
const HOT_WARM_UP: usize = 50;
const HOT_EVERY: Duration = Duration::from_millis(10);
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
    turns: u32,
    /// Duration of each trial in seconds
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[command(flatten)]
    places: Places,
}

/// A topic whose segments, except for the last one, exist only in tiered storage.
struct Cold {
    name: String,
    /// The local log start offset. Records below it are read from tiered storage.
    end: i64,
    /// The part of the object key that identifies the topic in tiered storage.
    folder: String,
}

/// Runs the scenario, prints the results and saves them.
pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let places = &arguments.places;
    cluster::jars(&places.libs())?;
    let cluster = start(arguments, &places.data(), places.port_base, &[])?;
    let (leader, topics) = fill(arguments, &cluster)?;
    let shares = shares(&store(places), leader, &topics)?;
    cluster.let_bucket_yield();
    let steal = Steal::now();
    let (turns, read) = turns(arguments, &mut cluster.client()?, leader, &topics)?;
    let (moved, spread) = moved(&turns);
    let figures = [
        Figure {
            name: "consumer rate relative to parallel GETs",
            value: median(shares.iter().map(|(consumed, got)| consumed.rate_mb() / got.rate_mb()).collect()) * 100.0,
            unit: "%",
            target: Target::AtLeast(80.0),
        },
        Figure {
            name: "tailing p99 increase with cold readers",
            value: (moved - spread) * 100.0,
            unit: "% beyond noise",
            target: Target::AtMost(10.0),
        },
        Steal::now().since(steal),
    ];
    println!(
        "\ntier: {} topics of {} MiB, GET latency at least {} ms",
        arguments.topics, arguments.mib, arguments.get_latency
    );
    for (consumed, got) in &shares {
        println!(
            "consumer {:>7.1} MB/s   {GETS_AT_ONCE} GETs at a time {:>7.1} MB/s",
            consumed.rate_mb(),
            got.rate_mb()
        );
    }
    println!("tailing p99, alternately without and with {COLD_READERS} cold readers: {} ms", in_turn(&turns));
    println!("cold readers: {read:.1} MB/s; p99 change {:+.1} %, noise {:.1} %", moved * 100.0, spread * 100.0);
    figures::print(&figures);
    keep("tier", arguments, &cluster, &figures, &turns)
}

/// The tailing topics use direct replication, so that the bucket's GET latency affects only tiered storage reads.
const HOT: &[(&str, &str)] = &[("remote.wal.storage.enable", "false")];

/// Starts a cluster whose bucket delays GETs, and which copies and deletes local segments promptly.
fn start(arguments: &Arguments, folder: &Path, port_base: u16, more: &[&str]) -> Result<Cluster, Failure> {
    let latency = arguments.get_latency.to_string();
    let soon = ["remote.log.manager.task.interval.ms=500", "log.retention.check.interval.ms=500"];
    let words = ["--get-latency", &latency, "--override", soon[0], "--override", soon[1]];
    Cluster::sakia(&arguments.places.sakia(), folder, port_base, &[&words[..], more].concat())
}

/// Creates and fills the cold topics, which all have the same leader.
fn fill(arguments: &Arguments, cluster: &Cluster) -> Result<(Leader, Vec<Cold>), Failure> {
    let mut client = cluster.client()?;
    client.create_topic("hot", HOT)?;
    let leader = client.leader_of("hot")?;
    let write = |number| write(arguments, cluster, leader, &format!("cold-{number}"));
    Ok((leader, (0..arguments.topics).map(write).collect::<Result<_, _>>()?))
}

/// Returns the tiered storage location of `sakia dev`, which is in the same bucket as the remote WAL.
fn store(places: &Places) -> Place {
    let port = places.port_base;
    let key = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    Place {
        url: format!("s3://sakia-wal/dev-tier?endpoint=http://127.0.0.1:{port}&region=us-east-1&path-style=true"),
        variables: vec![key("AWS_ACCESS_KEY_ID", "sakia"), key("AWS_SECRET_ACCESS_KEY", "sakia-secret")],
    }
}

/// Fills a topic and waits until only its last segment is on local disk.
fn write(arguments: &Arguments, cluster: &Cluster, leader: Leader, name: &str) -> Result<Cold, Failure> {
    let segment = SEGMENT_BYTES.to_string();
    let configs = [
        ("remote.wal.storage.enable", "false"),
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", "1"),
        ("segment.bytes", &segment),
    ];
    let name = topic_at(&mut cluster.client()?, leader, name, &configs)?;
    let records = arguments.mib * ((1 << 20) / RECORD_BYTES);
    producer_perf::run(producer_perf::Load {
        libs: &arguments.places.libs(),
        bootstrap: cluster.bootstrap(),
        topic: &name,
        records,
        per_second: None,
        record: producer_perf::Record::Letters(RECORD_BYTES),
        acks: "all",
        batch_bytes: 256 << 10,
    })?;
    let mut at_leader = Client::connect(leader.address)?;
    let deadline = Instant::now() + LEAVES_WITHIN;
    loop {
        let end = at_leader.local_start(&name)?;
        if end >= i64::from(records - SEGMENT_BYTES / RECORD_BYTES) {
            return Ok(Cold { end, folder: format!("/{}/", at_leader.topic_id(&name)?), name });
        }
        if Instant::now() > deadline {
            return Err(Failure::new(format!(
                "timed out waiting for {name} to be tiered; its local log start offset is {end}"
            )));
        }
        thread::sleep(LOOK_EVERY);
    }
}

/// Reads each topic with a consumer and with plain GETs, and returns both throughputs. The order of the two reads
/// alternates between topics.
fn shares(place: &Place, leader: Leader, topics: &[Cold]) -> Result<Vec<(Amount, Amount)>, Failure> {
    let consume = |topic: &Cold| {
        let stop = &AtomicBool::new(false);
        let consumer = Consumer { client_id: "alone", leader, pause: Duration::ZERO, stop };
        cold::consume(consumer, &topic.name, topic.end)
    };
    let get = |topic: &Cold| cold::get(place, &topic.folder, GETS_AT_ONCE);
    let both = |(number, topic): (usize, &Cold)| {
        if number % 2 == 0 {
            let consumed = consume(topic)?;
            return Ok((consumed, get(topic)?));
        }
        let got = get(topic)?;
        Ok((consume(topic)?, got))
    };
    topics.iter().enumerate().map(both).collect()
}

/// Runs the latency trials, starting with a control trial without cold readers and then alternating. Returns the p99 of
/// each trial in milliseconds, and the median rate of the cold readers in MB/s.
fn turns(
    arguments: &Arguments,
    client: &mut Client,
    leader: Leader,
    topics: &[Cold],
) -> Result<(Vec<f64>, f64), Failure> {
    let records = usize::try_from(arguments.seconds * 100).expect("the record count fits in usize");
    let pace = Pace {
        warm_up: HOT_WARM_UP,
        records,
        record_bytes: HOT_BYTES,
        every: HOT_EVERY,
        acks: 1,
        read_at: ReadAt::Leader,
    };
    let (mut turns, mut rates) = (Vec::new(), Vec::new());
    // Create all topics and flush the disk first, so that every trial starts from the same conditions.
    let hot = (0..=arguments.turns * 2).map(|turn| topic_at(client, leader, &format!("hot-{turn}"), HOT));
    let hot = hot.collect::<Result<Vec<_>, _>>()?;
    sync()?;
    let _awake = Awake::keep();
    for (turn, topic) in hot.iter().enumerate() {
        let readers = if turn % 2 == 0 { 0 } else { COLD_READERS };
        let (latencies, read) = beside(readers, leader, topics, || end_to_end::run(leader, topic, pace))?;
        turns.push(Quantiles::of(&latencies.consumed).p99_ms);
        rates.extend((readers > 0).then_some(read.rate_mb()));
    }
    Ok((turns, median(rates)))
}

/// Runs `action` while `readers` consumers read from tiered storage. Returns its result and the readers' total
/// throughput.
fn beside<T>(
    readers: usize,
    leader: Leader,
    topics: &[Cold],
    act: impl FnOnce() -> Result<T, Failure>,
) -> Result<(T, Amount), Failure> {
    let stop = &AtomicBool::new(false);
    let began = Instant::now();
    let read_on = |first: usize| {
        let_thread_yield();
        let client_id = format!("group-{first}");
        let consumer = Consumer { client_id: &client_id, leader, pause: COLD_PAUSE, stop };
        let mut bytes = 0;
        for topic in topics.iter().cycle().skip(first) {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            bytes += cold::consume(consumer, &topic.name, topic.end)?.bytes;
        }
        Ok::<_, Failure>(bytes)
    };
    thread::scope(|scope| {
        let readers: Vec<_> = (0..readers).map(|first| scope.spawn(move || read_on(first))).collect();
        let done = act();
        stop.store(true, Ordering::Relaxed);
        let mut bytes = 0;
        for reader in readers {
            bytes += reader.join().expect("a reader thread panicked")?;
        }
        Ok((done?, Amount { bytes, took: began.elapsed() }))
    })
}

/// Returns the effect and the noise, both as fractions of the median control trial.
///
/// Control trials are at the even indexes. The effect is the median test trial minus the median control trial. The
/// noise is the median difference between consecutive control trials.
fn moved(turns: &[f64]) -> (f64, f64) {
    let without: Vec<f64> = turns.iter().copied().step_by(2).collect();
    let with: Vec<f64> = turns.iter().copied().skip(1).step_by(2).collect();
    let usual = median(without.clone());
    let apart = without.windows(2).map(|pair| (pair[0] - pair[1]).abs() / usual).collect();
    (median(with) / usual - 1.0, median(apart))
}

fn in_turn(turns: &[f64]) -> String {
    turns.iter().map(|figure| format!("{figure:.2}")).collect::<Vec<_>>().join(" ")
}

fn keep(
    scenario: &str,
    arguments: &Arguments,
    cluster: &Cluster,
    figures: &[Figure],
    turns: &[f64],
) -> Result<(), Failure> {
    let found = json!({
        "cluster": cluster.remarks,
        "topics": arguments.topics,
        "mib": arguments.mib,
        "get_latency_ms": arguments.get_latency,
        "trials": turns,
        "measurements": figures::to_json(figures),
    });
    results::keep(&arguments.places, scenario, found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effect_and_noise_are_relative_to_control_trials() {
        let (moved, spread) = moved(&[2.0, 3.0, 2.2, 2.6, 2.0, 2.6, 1.8]);
        assert!((moved - 0.3).abs() < 1e-9 && (spread - 0.1).abs() < 1e-9, "{moved} {spread}");
    }
}
