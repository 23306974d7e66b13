//! `sakia selftest`: tests the disks, the network, the buckets and a running cluster, and prints one report.
//!
//! `plan` turns the arguments into targets. `disk`, `network` and `bucket` each measure one target, and `prediction`
//! applies a model to the results. `cluster` checks a running cluster, and `fault_test` verifies its records while it
//! injects the faults of `faults`. Each result is a part of the `report`. `peer` is the protocol between two instances
//! of the command.
//!
//! Each part writes only below names that it has created, and deletes them also after an error or a signal. A part that
//! fails does not prevent the later ones.

mod bucket;
mod cluster;
mod disk;
mod fault_test;
mod faults;
mod measurement;
mod network;
mod peer;
mod plan;
mod prediction;
mod report;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::Args;
use sakia_admin::{format, parse};
use sakia_bench::cli::check_writable;
use sakia_bench::interrupt::watch_signals;
use sakia_bench::load::check_io_uring;
use sakia_bench::sweep::{self, HostSelection, SweepArgs};
use sakia_client::BrokerAddress;
use serde_json::json;

use self::fault_test::{AckMode, FaultTest, FaultTestArgs};
use self::measurement::TimeLimit;
use self::plan::Plan;
use self::prediction::Measurements;
use self::report::{Outcome, Report, Status};
use crate::cluster::redact::Redactor;
use crate::cluster::survey::parse_timeout;
use crate::error::CliError;
use crate::output::print;
use crate::prompt::ConfirmArgs;
use crate::properties::{self, ConfigArgs};
use crate::{ConnectionArgs, tune};

const EXAMPLES: &str = "\
A connection argument, SAKIA_BOOTSTRAP_SERVER or --faults adds a running cluster: its health, its
buckets and the network to its brokers. See docs/operations/validate.md.

Examples:
  # Measure a broker's disks and buckets, and predict its latency and cost.
  sakia selftest --config server.properties --rate 50MB/s
  # Measure the network between two machines.
  sakia selftest --listen
  sakia selftest --peer host-1:9099
  # Test a cluster and its buckets, and verify records while leaders and replicas move.
  sakia selftest -b kafka-1:9092 --faults -o report.html
  # Also crash brokers, which systemd then restarts.
  sakia selftest --faults --fault-command 'ssh $BROKER_HOST sudo systemctl kill -s KILL sakia'";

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
    /// Buckets to test, in the format of remote.wal.storage.url, or '' for none [default: those of the brokers]
    #[arg(long, value_name = "URL")]
    bucket: Option<String>,
    /// Measure the network to a machine that runs `sakia selftest --listen`; may be repeated
    #[arg(long = "peer", value_name = "HOST:PORT", value_delimiter = ',')]
    peers: Vec<BrokerAddress>,
    /// Serve the network measurements of other machines for ten minutes [default address: 0.0.0.0:9099]
    #[arg(long, value_name = "IP:PORT", num_args = 0..=1, default_missing_value = "0.0.0.0:9099")]
    #[arg(conflicts_with_all = ["config", "overrides", "dirs", "bucket", "peers", "rate", "followers", "duration"])]
    #[arg(conflicts_with_all = ["bootstrap_server", "command_config", "profile", "command_property"])]
    #[arg(conflicts_with_all = ["path", "faults", "sweep"])]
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
    fault_test: FaultTestArgs,
    /// Find the highest rate of a local broker on the --dir directories; this saturates the host
    #[arg(long, requires = "dirs")]
    sweep: bool,
    /// Limit on the p99 end-to-end latency in the sweep
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = parse::duration, requires = "sweep")]
    p99: Duration,
    /// Time limit of the sweep
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_timeout, requires = "sweep")]
    sweep_budget: Duration,
    /// Also write the report as an HTML page
    #[arg(short = 'o', long = "output", value_name = "FILE")]
    path: Option<PathBuf>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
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

/// Runs all parts and prints the report. Fails if a part has failed, or if the user has interrupted the run.
pub(crate) fn run(args: &SelftestArgs) -> Result<(), CliError> {
    let format = args.connection.output.format();
    if let Some(address) = args.listen {
        return peer::listen(address, format);
    }
    if let Some(path) = &args.path {
        check_writable("--output", path)?;
    }
    let plan = Plan::new(args)?;
    let mut redactor = Redactor::new();
    redactor.learn(properties::variables());
    if plan.cluster.is_some() {
        redactor.learn(args.connection.client_properties()?);
    }
    confirm(args, &plan)?;

    let interrupt = watch_signals().map_err(CliError::failed)?;
    let mut report = Report::new(redactor, Arc::clone(&interrupt));
    run_parts(args, &plan, &interrupt, &mut report);

    // A failure of one output does not suppress the other.
    let printed = print(format, &json!(report), || report.to_text());
    if let Some(path) = &args.path {
        let saved = fs::write(path, report.to_html()?);
        saved.map_err(|error| CliError::failed(format!("failed to write {}: {error}", path.display())))?;
        eprintln!("wrote {}; read it before you share it", path.display());
    }
    printed?;
    report.verdict()
}

/// Asks before the run does more than briefly measure the targets that the user has named.
fn confirm(args: &SelftestArgs, plan: &Plan) -> Result<(), CliError> {
    let mut effects = Vec::new();
    if let Some(cluster) = &plan.cluster {
        let id = &cluster.survey.cluster_id;
        if cluster.wal_url.is_some() || cluster.tier_url.is_some() {
            effects.push(format!("writes temporary objects to the buckets of cluster {id}"));
        }
        if args.fault_test.faults {
            effects.push(format!("writes temporary topics to cluster {id}"));
        }
    }
    if args.sweep {
        effects.push("saturates this host's CPUs and drives".to_owned());
    }
    if let Some(command) = &args.fault_test.fault_command {
        effects.push(format!("repeatedly runs `{command}` against the brokers, which affects ALL their topics"));
    }
    if effects.is_empty() {
        return Ok(());
    }
    args.confirm.confirm(&format!("This {}. Continue?", format::list(&effects)))
}

fn run_parts(args: &SelftestArgs, plan: &Plan, interrupt: &Arc<AtomicBool>, report: &mut Report) {
    let limit = TimeLimit::new(args.duration, Arc::clone(interrupt));
    let mut measured = Measurements::default();
    if let Some(cluster) = &plan.cluster {
        report.run("cluster", None, || cluster.check_health());
    }
    if plan.cluster.is_some() || !plan.dirs.is_empty() {
        report.run("host", None, || {
            let (text, details) = tune::describe_host(None, &plan.dirs)?;
            Ok(Outcome::passed("inspected", text, details))
        });
    }
    for dir in &plan.dirs {
        report.run("disk", Some(&dir.to_string_lossy()), || {
            let result = disk::measure(dir, &limit)?;
            measured.disks.push(result.clone());
            Ok(result.outcome())
        });
    }
    for target in &plan.network {
        report.run("network", Some(&target.to_string()), || {
            let result = network::measure(target, &limit)?;
            measured.network.push(result);
            Ok(result.outcome())
        });
    }
    let mut usable_urls = Vec::new();
    for url in &plan.wal_urls {
        report.run("WAL bucket", Some(url), || {
            let result = bucket::measure(url, &plan.scenario, &limit)?;
            if result.problems.is_empty() {
                usable_urls.push(url.as_str());
            }
            measured.buckets.push(result.clone());
            Ok(result.outcome())
        });
    }
    if let Some(url) = plan.cluster.as_ref().and_then(|cluster| cluster.tier_url.as_deref()) {
        report.run("tiered storage bucket", Some(url), || Ok(bucket::measure(url, &plan.scenario, &limit)?.outcome()));
    }
    if let Some(cluster) = plan.cluster.as_ref().filter(|_| args.bucket.is_none()) {
        let hides_wal = cluster.has_remote_wal && cluster.wal_url.is_none();
        if hides_wal || cluster.has_tiered_storage && cluster.tier_url.is_none() {
            report.run("bucket", None, || Ok(Outcome::skipped("the brokers hide its URL; pass --bucket")));
        }
    }
    measured.has_failures = report.count(Status::Failed) > 0;
    report.run("prediction", None, || Ok(prediction::predict(&plan.scenario, &measured).outcome()));
    if let Some(cluster) = plan.cluster.as_ref().filter(|_| args.fault_test.faults) {
        let fault_test = FaultTest { args: &args.fault_test, cluster, interrupt };
        report.run("faults", Some("remote.wal.ack=replica"), || fault_test.run(AckMode::Replica));
        report.run("faults", Some("remote.wal.ack=object"), || fault_test.run(AckMode::Object));
    }
    // The sweep comes last, because it confines this thread to some of the CPUs.
    if args.sweep {
        report.run("sweep", None, || run_sweep(args, usable_urls.first().copied(), interrupt));
    }
}

/// The brokers of the sweep upload to `bucket`, unless that is a shared volume.
fn run_sweep(args: &SelftestArgs, bucket: Option<&str>, interrupt: &AtomicBool) -> Result<Outcome, CliError> {
    if let Err(error) = check_io_uring() {
        return Ok(Outcome::skipped(error.to_string()));
    }
    let bucket = bucket.filter(|url| !url.starts_with("file:")).map(str::to_owned);
    let sweep_args = SweepArgs::new(args.dirs.clone(), args.p99, bucket, args.sweep_budget);
    let mut outcome = Outcome::skipped("interrupted");
    let measured = sweep::measure(&sweep_args, ConfigArgs::default().inspect()?, interrupt, |result| {
        let advice = result.recommendation().map(|(advice, _)| advice).unwrap_or_default();
        outcome = Outcome::passed(advice, result.to_text(), json!(result));
        Ok(())
    });
    if let Err(error) = measured {
        outcome.status = Status::Failed;
        outcome.summary = error.to_string();
    }
    Ok(outcome)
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
