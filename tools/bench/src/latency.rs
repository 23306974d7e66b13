//! The `e2e` command, which measures produce-to-consume latency with one record in flight at a time.

use std::time::Duration;

use clap::Args;
use sakia_bench::end_to_end::{self, LatencyConfig, ReadAt};
use sakia_bench::error::BenchError;

use crate::BootstrapArgs;

const WARM_UP: usize = 20;

/// The accepted values of `--acks`.
pub(crate) const ACKS: [&str; 2] = ["1", "all"];

/// Arguments of `e2e`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    brokers: BootstrapArgs,
    /// Topic to create, with one partition and two replicas. It must not exist yet
    topic: String,
    /// Number of records to measure
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    records: u32,
    /// Size of each record in bytes
    #[arg(long, default_value_t = 1600, value_parser = clap::value_parser!(u32).range(1..=900_000))]
    record_bytes: u32,
    /// Interval between records in milliseconds
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    every: u64,
    /// Producer `acks` setting
    #[arg(long, default_value = "all", value_parser = ACKS)]
    acks: String,
    /// Consume from the follower by setting `client.rack` to its rack
    #[arg(long)]
    follower: bool,
}

/// Runs the command and prints latency percentiles.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let mut client = arguments.brokers.connect()?;
    client.create_topic(&arguments.topic, &[])?;
    let leader = client.wait_for_leader(&arguments.topic)?;
    let count = |number: u32| usize::try_from(number).expect("u32 fits usize");
    let config = LatencyConfig {
        warm_up: WARM_UP,
        records: count(arguments.records),
        record_bytes: count(arguments.record_bytes),
        interval: Duration::from_millis(arguments.every),
        acks: parse_acks(&arguments.acks),
        read_at: if arguments.follower { ReadAt::Follower } else { ReadAt::Leader },
    };
    let mut latencies = end_to_end::run(leader, &arguments.topic, config)?;
    println!("acknowledged  {}", format_percentiles(&mut latencies.acknowledged));
    println!("consumed      {}", format_percentiles(&mut latencies.consumed));
    Ok(())
}

/// Converts an `--acks` value to its wire value.
pub(crate) fn parse_acks(text: &str) -> i16 {
    if text == "all" { -1 } else { 1 }
}

/// Sorts `latencies` and formats their p50, p99 and maximum.
pub(crate) fn format_percentiles(latencies: &mut [Duration]) -> String {
    latencies.sort_unstable();
    let last = latencies.len().saturating_sub(1);
    let at = |per_mille: usize| latencies.get(last * per_mille / 1000).map_or(0.0, |ms| ms.as_secs_f64() * 1000.0);
    format!("p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms", at(500), at(990), at(1000))
}
