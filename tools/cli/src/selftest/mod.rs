//! `sakia selftest`: measures the disks, the network and the buckets of a broker, and predicts its latency and cost.
//!
//! `plan` turns the arguments into targets. `disk`, `network` and `bucket` each measure one target, `prediction`
//! applies a model to the results, and `report` formats them. A target that fails does not prevent the others from
//! being measured. `peer` is the protocol between two instances of the command.

mod bucket;
mod disk;
mod measurement;
mod network;
mod peer;
mod plan;
mod prediction;
mod report;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};
use sakia_admin::parse;
use sakia_bench::interrupt::watch_signals;
use sakia_client::BrokerAddress;

use self::measurement::TimeLimit;
use self::plan::Plan;
use self::report::Report;
use crate::error::CliError;
use crate::output::{OutputFormat, print};
use crate::progress::{Progress, Unit};
use crate::{ClientArgs, OutputArgs};

const EXAMPLES: &str = "\
With a connection argument or SAKIA_BOOTSTRAP_SERVER, the network to each broker is measured.

Examples:
  # Measure a broker's disks and buckets, and predict its latency and cost.
  sakia selftest --config server.properties --rate 50MB/s
  # Measure the network between two machines.
  sakia selftest --listen
  sakia selftest --peer host-1:9099";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct SelftestArgs {
    /// Broker config file; its log directories and WAL buckets are measured, and its settings and prices are used
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a config, such as a price or the upload interval; may be repeated
    #[arg(long = "override", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// Directory whose disk to measure; may be repeated [default without any target: the current directory]
    #[arg(long = "dir", value_name = "DIR")]
    dirs: Vec<PathBuf>,
    /// Bucket to measure and to check for conformance, in the format of remote.wal.storage.url
    #[arg(long, value_name = "URL")]
    bucket: Option<String>,
    /// Measure the network to a machine that runs `sakia selftest --listen`; may be repeated
    #[arg(long = "peer", value_name = "HOST:PORT", value_delimiter = ',')]
    peers: Vec<BrokerAddress>,
    /// Serve the network measurements of other machines for ten minutes [default address: 0.0.0.0:9099]
    #[arg(long, value_name = "IP:PORT", num_args = 0..=1, default_missing_value = "0.0.0.0:9099")]
    #[arg(conflicts_with_all = ["config", "overrides", "dirs", "bucket", "peers", "rate", "followers", "duration"])]
    #[arg(conflicts_with_all = ["bootstrap_server", "command_config", "profile", "command_property"])]
    listen: Option<SocketAddr>,
    /// Produce rate per broker in bytes per second, for the predictions
    #[arg(long, default_value = "30MB/s", value_parser = parse_rate)]
    rate: u64,
    /// Followers in other zones, for the predictions [default: default.replication.factor minus 1, at least 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    followers: Option<u32>,
    /// Time limit of each measurement
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    duration: Duration,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    cluster: ClientArgs,
}

pub(crate) fn parse_rate(text: &str) -> Result<u64, &'static str> {
    match parse::byte_rate(text) {
        // Without a B, the amount could mean records.
        Ok(rate @ 1_000..=1_000_000_000_000) if text.contains('B') => Ok(rate),
        _ => Err("expected bytes per second from 1kB/s to 1TB/s, such as 30MB/s"),
    }
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let is_plausible = |duration: &Duration| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(duration);
    parse::duration(text).ok().filter(is_plausible).ok_or("expected a time from 1ms to 60s, such as 2s")
}

/// Runs the measurements and prints the report. Fails if a target could not be measured or a bucket does not conform.
pub(crate) fn run(args: &SelftestArgs) -> Result<(), CliError> {
    if let Some(address) = args.listen {
        return peer::listen(address, args.output.format());
    }
    let plan = Plan::new(args)?;
    let limit = TimeLimit::new(args.duration, watch_signals().map_err(CliError::failed)?);
    let mut report = measure(&plan, &limit, args.output.format());
    if limit.is_interrupted() {
        // The measurements are cut short, but the errors may name objects that were left behind.
        report.errors.insert(0, "interrupted".to_owned());
    } else {
        report.prediction = Some(prediction::predict(&plan.scenario, &report));
        let value = serde_json::to_value(&report).map_err(CliError::failed)?;
        print(args.output.format(), &value, || report.to_text())?;
    }
    if report.errors.is_empty() { Ok(()) } else { Err(CliError::failed(report.errors.join("; "))) }
}

/// Measures only the given directories and buckets, with the default options. `buckets` has the format of
/// `remote.wal.storage.url`.
pub(crate) fn measure_targets(
    dirs: &[PathBuf],
    buckets: Option<&str>,
    interrupt: &Arc<AtomicBool>,
) -> Result<Report, CliError> {
    let no_arguments = SelftestArgs::augment_args(Command::new("selftest")).get_matches_from(["selftest"]);
    let defaults = SelftestArgs::from_arg_matches(&no_arguments).expect("no argument is required");
    let args = SelftestArgs { dirs: dirs.to_vec(), bucket: buckets.map(str::to_owned), ..defaults };
    let plan = Plan::without_network(&args)?;
    Ok(measure(&plan, &TimeLimit::new(args.duration, Arc::clone(interrupt)), OutputFormat::Text))
}

fn measure(plan: &Plan, limit: &TimeLimit, format: OutputFormat) -> Report {
    let progress = Progress::new(format, "measuring", Unit::Items, None);
    let mut done = 0;
    let total = plan.dirs.len() + plan.network.len() + plan.buckets.len();
    let mut announce = |target: String| {
        progress.set_items(done, total);
        done += 1;
        progress.suspend(|| eprintln!("measuring {target}"));
    };
    let mut report = Report::default();
    let is_running = || !limit.is_interrupted();
    for dir in plan.dirs.iter().take_while(|_| is_running()) {
        announce(format!("the disk of {}", dir.display()));
        match disk::measure(dir, limit) {
            Ok(result) => report.disks.push(result),
            Err(error) => report.errors.push(error.to_string()),
        }
    }
    for target in plan.network.iter().take_while(|_| is_running()) {
        announce(format!("the network to {target}"));
        match network::measure(target, limit) {
            Ok(result) => report.network.push(result),
            Err(error) => report.errors.push(error.to_string()),
        }
    }
    for target in plan.buckets.iter().take_while(|_| is_running()) {
        announce(format!("the bucket {}", target.url));
        let (result, errors) = bucket::measure(target, &plan.scenario, limit);
        report.buckets.extend(result);
        report.errors.extend(errors);
    }
    if !plan.dirs.is_empty() || !plan.buckets.is_empty() {
        report.io_driver = Some(sakia_io::driver_in_use().name());
        report.io_driver_fallback_cause = sakia_io::fallback_cause().map(ToString::to_string);
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_and_duration_need_plausible_values() {
        assert_eq!(parse_rate("30MB/s"), Ok(30_000_000));
        assert_eq!(parse_rate("1MiB"), Ok(1 << 20));
        assert!(
            ["30", "5000/s", "5k/s", "30Mb/s", "0MB/s", "fast", "5PB/s"].iter().all(|text| parse_rate(text).is_err())
        );
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert!(["2", "0s", "1h"].iter().all(|text| parse_duration(text).is_err()));
    }
}
