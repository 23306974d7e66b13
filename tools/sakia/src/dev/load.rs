//! The background workload of `sakia dev --load`, which runs the clients of `sakia bench` on threads of this process.
//!
//! Each zone has producers that write to the leaders in that zone, and one zone also has a consumer group. No client
//! traffic crosses zones, so the bill shows what replication costs. Short retention bounds the logs and the bucket.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sakia_admin::parse;
use sakia_bench::error::BenchError;
use sakia_bench::load::Load;
use sakia_bench::workload::Workload;
use sakia_cli::error::CliError;
use sakia_cli::output::{OutputFormat, print_event};
use sakia_client::{Bootstrap, NewTopic};
use sakia_protocol::api::error::ErrorCode;
use serde_json::json;
use usize_cast::FromUsize;

use super::layout::{ClusterProcess, Layout};
use super::{POLL_INTERVAL, secure};

/// The name of both the topic and the consumer group.
pub(super) const NAME: &str = "dev-load";

/// The configs that the nodes need in addition while the workload runs.
pub(super) const NODE_CONFIGS: [(&str, &str); 3] = [
    ("remote.wal.retention.ms", "30000"),
    ("log.retention.check.interval.ms", "5000"),
    // A restarted broker soon leads again, so that the producers of its zone stop crossing zones.
    ("leader.imbalance.check.interval.seconds", "10"),
];

const PARTITIONS: i32 = 6;
const SEGMENT_BYTES: u64 = 32 << 20;
const RETENTION_BYTES: u64 = 2 * SEGMENT_BYTES;

/// How often the clients are checked for a failure, and how long failed clients wait before they start again.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the consumers may take to leave their group.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Parses the value of `--load`. The lower bound catches a missing unit.
pub(super) fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = parse::byte_rate(text).ok().filter(|rate| (1_000..=1_000_000_000).contains(rate));
    rate.ok_or_else(|| "expected bytes per second from 1kB/s to 1GB/s, such as 30MB/s".to_owned())
}

/// The running workload. Dropping it stops the clients.
pub(super) struct BackgroundLoad {
    /// The thread of each zone stops when its sender is dropped.
    stop_senders: Vec<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl BackgroundLoad {
    /// Creates the topic unless it exists, and starts clients that produce `rate` bytes per second in total.
    pub(super) fn start(layout: &Layout, rate: u64, format: OutputFormat) -> Result<Self, CliError> {
        let addresses = ClusterProcess::BROKERS.map(|broker| layout.internal_address(broker)).into();
        let bootstrap = Bootstrap { addresses, connector: secure::node_connector(layout)?.quiet() };
        create_topic(&bootstrap)?;
        let mut load = Self { stop_senders: Vec::new(), threads: Vec::new() };
        for broker in ClusterProcess::BROKERS {
            let zone = broker.zone().expect("a broker has a zone");
            let share = rate / u64::from_usize(ClusterProcess::BROKERS.len());
            let workload = zone_workload(&zone, share, load.threads.is_empty())?;
            let bootstrap = bootstrap.clone();
            let (stop_sender, stop) = mpsc::channel();
            let builder = thread::Builder::new().name(format!("clients-{zone}"));
            let thread = builder.spawn(move || run_until_stopped(&bootstrap, &zone, &workload, &stop, format));
            load.threads.push(thread.map_err(CliError::failed)?);
            load.stop_senders.push(stop_sender);
        }
        Ok(load)
    }
}

impl Drop for BackgroundLoad {
    fn drop(&mut self) {
        self.stop_senders.clear();
        // A thread that is still waiting for a broker ends with the process.
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.threads.iter().all(JoinHandle::is_finished) && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

fn create_topic(bootstrap: &Bootstrap) -> Result<(), CliError> {
    let configs = [("segment.bytes", SEGMENT_BYTES), ("retention.bytes", RETENTION_BYTES)];
    let topic = NewTopic {
        name: NAME.to_owned(),
        partitions: Some(PARTITIONS),
        replication_factor: None,
        configs: configs.map(|(key, bytes)| (key.to_owned(), bytes.to_string())).into(),
    };
    match bootstrap.connect()?.create_topic(&topic) {
        Err(error) if error.code() != Some(ErrorCode::TopicAlreadyExists) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the clients of one zone. The batches are large enough that the bucket's latency does not limit the rate.
fn zone_workload(zone: &str, rate: u64, has_consumers: bool) -> Result<Workload, BenchError> {
    let mut text = format!(
        "threads = 1
        client-rack = '{zone}'
        rack-aware = true
        rate = '{rate}B/s'
        connections = 2
        batch-size = '512KiB'
        linger = '10ms'
        "
    );
    if has_consumers {
        text += &format!("consumers = 2\ngroup = '{NAME}'");
    }
    Workload::parse("--load", &text)
}

/// Runs the clients of a zone. They follow leader changes by themselves, but fail in a long outage and start again.
fn run_until_stopped(
    bootstrap: &Bootstrap,
    zone: &str,
    workload: &Workload,
    stop: &Receiver<()>,
    format: OutputFormat,
) {
    let is_running_after_pause = || stop.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout);
    let run = || -> Result<(), BenchError> {
        let mut load = Load::start(bootstrap, &[NAME.to_owned()], workload)?;
        while is_running_after_pause() {
            load.sample()?;
        }
        Ok(())
    };
    let mut last_reported = String::new();
    while let Err(error) = run()
        && is_running_after_pause()
    {
        let reason = error.to_string();
        if reason != last_reported {
            let event = json!({ "event": "load_failed", "zone": zone, "reason": reason });
            let _ =
                print_event(format, &event, &format!("the load in {zone} failed and is starting again: {reason}\n"));
            last_reported = reason;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_in_bytes_per_second_and_within_bounds() {
        assert_eq!(["30MB/s", "1kB", "1GB/s"].map(parse_rate), [Ok(30_000_000), Ok(1_000), Ok(1_000_000_000)]);
        for text in ["", "30", "0MB/s", "-1MB/s", "30Mb/s", "30MB/min", "2GB/s", "max"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
    }
}
