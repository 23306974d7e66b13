//! `sakia cluster validate`: tests a cluster with its buckets and drives, and writes one report.
//!
//! The command composes `sakia cluster health`, `tune`, `selftest` and `bench`. `fault_test` runs the benchmark's
//! verification while it injects the faults of `faults`, and `report` formats the results.
//!
//! Each part writes only below names that it has created, and deletes them also after an error or a signal. A part that
//! fails does not prevent the later ones.

mod fault_test;
mod faults;
mod report;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use clap::Args;
use sakia_admin::format::{self, quantity};
use sakia_admin::health::Severity;
use sakia_admin::parse;
use sakia_bench::cli::check_writable;
use sakia_bench::interrupt::watch_signals;
use sakia_bench::load::check_io_uring;
use sakia_bench::sweep::{self, HostSelection, SweepArgs};
use sakia_client::{Bootstrap, BrokerAddress, metrics};
use sakia_remote::url::zones;
use serde_json::json;

use self::fault_test::{AckMode, FaultTest, FaultTestArgs};
use self::report::{Outcome, Status, ValidationReport};
use super::health;
use super::redact::Redactor;
use super::survey::{Survey, parse_timeout};
use crate::error::CliError;
use crate::output::print;
use crate::prompt::ConfirmArgs;
use crate::properties::{self, ConfigArgs};
use crate::{ConnectionArgs, selftest, tune};

/// The time after which a node counts as unresponsive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
The report has the names of hosts, buckets and directories, but no secrets and no records. The
exit code is 1 if a part has failed. See docs/operations/validate.md.

Examples:
  # Test the cluster's buckets, and verify records while leaders and replicas move.
  sakia cluster validate -b kafka-1:9092
  # On a spare machine of the brokers' type, also measure its drives and CPUs.
  sakia cluster validate --log-dirs /mnt/a,/mnt/b
  # Also crash brokers, which systemd then restarts.
  sakia cluster validate --fault-command 'ssh $BROKER_HOST sudo systemctl kill -s KILL sakia'";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct ValidateArgs {
    /// HTML report to write [default: sakia-validation-TIME.html]
    #[arg(short = 'o', long = "output", value_name = "FILE")]
    path: Option<PathBuf>,
    /// Buckets to test, in the format of remote.wal.storage.url [default: those of the brokers]
    #[arg(long, value_name = "URL")]
    bucket: Option<String>,
    /// Existing directories on this host's drives; the drive test and the sweep need them, and saturate the host
    #[arg(long, value_name = "DIR,…", value_delimiter = ',')]
    log_dirs: Vec<PathBuf>,
    /// Limit on the p99 end-to-end latency in the sweep
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = parse::duration, requires = "log_dirs")]
    p99: Duration,
    /// Time limit of the sweep
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_timeout, requires = "log_dirs")]
    sweep_budget: Duration,
    #[command(flatten)]
    fault_test: FaultTestArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The cluster under test.
struct Cluster {
    /// This includes all brokers, because a fault may hit the bootstrap servers.
    bootstrap: Bootstrap,
    /// The number of unfenced brokers.
    brokers: usize,
    has_remote_wal: bool,
    has_tiered_storage: bool,
    /// The URLs are `None` if they are unset, or if the brokers hide them because they contain credentials.
    wal_url: Option<String>,
    tier_url: Option<String>,
}

impl Cluster {
    fn inspect(bootstrap: &Bootstrap, survey: &Survey) -> Result<Self, CliError> {
        const WAL: &str = "remote.log.wal.storage.system.enable";
        const WAL_URL: &str = "remote.wal.storage.url";
        const TIER: &str = "remote.log.storage.system.enable";
        const TIER_URL: &str = "remote.log.storage.url";
        let results = survey.on_each_broker(|id, client| client.broker_configs(id, &[WAL, WAL_URL, TIER, TIER_URL]));
        let brokers = results.len();
        let configs = results.into_iter().map(|(_, configs)| configs).reduce(Result::or);
        let configs =
            configs.ok_or_else(|| CliError::failed("all brokers are fenced; see `sakia cluster health`"))??;
        let is_enabled = |key| configs.get(key).is_some_and(|value| value == "true");
        let url = |switch, key| configs.get(key).filter(|url| is_enabled(switch) && !url.is_empty()).cloned();
        let mut bootstrap = bootstrap.clone();
        let addresses = survey.brokers.iter().flat_map(|it| BrokerAddress::advertised(it.broker_id, &it.host, it.port));
        bootstrap.addresses.extend(addresses);
        Ok(Self {
            bootstrap,
            brokers,
            has_remote_wal: is_enabled(WAL),
            has_tiered_storage: is_enabled(TIER),
            wal_url: url(WAL, WAL_URL),
            tier_url: url(TIER, TIER_URL),
        })
    }
}

pub(super) fn run(args: &ValidateArgs) -> Result<(), CliError> {
    let started_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let default_path = format!("sakia-validation-{}.html", started_at.replace(['-', ':'], ""));
    let path = args.path.clone().unwrap_or_else(|| default_path.into());
    check_writable("--output", &path)?;
    if let Some(missing) = args.log_dirs.iter().find(|dir| !dir.is_dir()) {
        return Err(CliError::invalid(format!("{} in --log-dirs is not a directory", missing.display())));
    }
    let mut redactor = Redactor::new();
    redactor.learn(properties::variables());
    redactor.learn(args.connection.client_properties()?);
    let bootstrap = args.connection.bootstrap()?;
    let survey = Survey::start(bootstrap, REQUEST_TIMEOUT)?;
    let cluster = Cluster::inspect(bootstrap, &survey)?;
    args.confirm.confirm(&question(args, &survey.cluster_id))?;

    let interrupt = watch_signals().map_err(CliError::failed)?;
    let mut report = ValidationReport::new(started_at, redactor);
    run_parts(args, &survey, &cluster, &interrupt, &mut report);

    // A failure of one output does not suppress the other.
    let saved = fs::write(&path, report.to_html()?);
    print(args.connection.output.format(), &json!(report), || report.to_text())?;
    saved.map_err(|error| CliError::failed(format!("failed to write {}: {error}", path.display())))?;
    eprintln!("wrote {}; read it before you share it", path.display());
    if interrupt.load(Ordering::Relaxed) {
        return Err(CliError::failed("interrupted"));
    }
    match report.count(Status::Failed) {
        0 => Ok(()),
        failed => Err(CliError::failed(format!("{} failed", quantity(failed, "part")))),
    }
}

fn question(args: &ValidateArgs, cluster_id: &str) -> String {
    let mut effects = vec![format!("writes temporary topics and objects to cluster {cluster_id} and its buckets")];
    if !args.log_dirs.is_empty() {
        effects.push("saturates this host's CPUs and drives".to_owned());
    }
    if let Some(command) = &args.fault_test.fault_command {
        effects.push(format!("repeatedly runs `{command}` against the brokers, which affects ALL their topics"));
    }
    format!("This {}. Continue?", format::list(&effects))
}

fn run_parts(
    args: &ValidateArgs,
    survey: &Survey,
    cluster: &Cluster,
    interrupt: &Arc<AtomicBool>,
    report: &mut ValidationReport,
) {
    let mut run = |name: &'static str, part: &dyn Fn() -> Result<Outcome, CliError>| {
        if interrupt.load(Ordering::Relaxed) {
            return report.add(name, Outcome::skipped("interrupted"));
        }
        eprintln!("== {name}");
        let mut outcome = part().unwrap_or_else(|error| Outcome::failed(error.to_string()));
        if interrupt.load(Ordering::Relaxed) && outcome.status == Status::Passed {
            outcome.status = Status::Skipped;
            outcome.summary = format!("interrupted; until then: {}", outcome.summary);
        }
        report.add(name, outcome)
    };
    let test_buckets = |url: Option<&str>, reason: &str| match url {
        Some(url) => run_selftest(&[], Some(url), "all conformance checks passed", interrupt),
        None => Ok(Outcome::skipped(reason)),
    };
    let no_dirs = || Ok(Outcome::skipped("pass --log-dirs"));
    let wal_url = args.bucket.as_deref().or(cluster.wal_url.as_deref());

    run("cluster", &|| describe_cluster(survey));
    run("host", &|| {
        let (text, details) = tune::describe_host_with_dirs(&args.log_dirs)?;
        Ok(Outcome {
            status: Status::Passed,
            summary: "inspected; the report has the findings".to_owned(),
            text,
            details,
        })
    });
    let wal_status = run("WAL buckets", &|| test_buckets(wal_url, "the brokers name none; pass --bucket"));
    run("tiered storage bucket", &|| match args.bucket {
        Some(_) => Ok(Outcome::skipped("--bucket replaces the brokers' buckets")),
        None => test_buckets(cluster.tier_url.as_deref(), "the brokers name none"),
    });
    let fault_test = FaultTest { args: &args.fault_test, cluster, interrupt };
    run("faults, remote.wal.ack=replica", &|| fault_test.run(AckMode::Replica));
    run("faults, remote.wal.ack=object", &|| fault_test.run(AckMode::Object));
    run("drives", &|| {
        if args.log_dirs.is_empty() { no_dirs() } else { run_selftest(&args.log_dirs, None, "measured", interrupt) }
    });
    // The sweep comes last, because it confines this thread to some of the CPUs.
    let usable_url = wal_url.filter(|_| wal_status == Status::Passed);
    run("sweep", &|| if args.log_dirs.is_empty() { no_dirs() } else { run_sweep(args, usable_url, interrupt) });
}

fn describe_cluster(survey: &Survey) -> Result<Outcome, CliError> {
    let health = health::check(survey);
    let pages = survey.on_responding_broker(|client| metrics::collect(client, Some(&["sakia_build_info"])))?;
    let mut text = health.to_text() + "\n";
    let mut brokers = Vec::new();
    for broker in &pages.brokers {
        let version = metrics::version_in(&broker.page).unwrap_or_default();
        let zone = broker.rack.as_deref().unwrap_or("none");
        text += &format!("broker {}: version {version}, zone {zone}\n", broker.id);
        brokers.push(json!({ "id": broker.id, "version": version, "rack": broker.rack }));
    }
    let severity = health.health.status;
    Ok(Outcome {
        status: if severity == Severity::Healthy { Status::Passed } else { Status::Failed },
        summary: format!("{}, {}", severity.name(), quantity(survey.brokers.len(), "broker")),
        text,
        details: json!({ "health": health, "brokers": brokers }),
    })
}

fn run_selftest(
    dirs: &[PathBuf],
    buckets: Option<&str>,
    success: &str,
    interrupt: &Arc<AtomicBool>,
) -> Result<Outcome, CliError> {
    let result = selftest::measure_targets(dirs, buckets, interrupt)?;
    Ok(Outcome::judge(&result.errors, success.to_owned(), result.to_text(), json!(result)))
}

/// The brokers of the sweep upload to the first of `buckets`, unless that is a shared volume.
fn run_sweep(args: &ValidateArgs, buckets: Option<&str>, interrupt: &AtomicBool) -> Result<Outcome, CliError> {
    if let Err(error) = check_io_uring() {
        return Ok(Outcome::skipped(error.to_string()));
    }
    let first = buckets.and_then(|urls| Some(zones::split(urls).ok()?.first()?.url.to_owned()));
    let bucket = first.filter(|url| !url.starts_with("file:"));
    let sweep_args = SweepArgs::new(args.log_dirs.clone(), args.p99, bucket, args.sweep_budget);
    let mut outcome = Outcome::skipped("interrupted");
    let measured = sweep::measure(&sweep_args, ConfigArgs::default().inspect()?, interrupt, |result| {
        let advice = result.recommendation().map(|(advice, _)| advice).unwrap_or_default();
        outcome = Outcome { status: Status::Passed, summary: advice, text: result.to_text(), details: json!(result) };
        Ok(())
    });
    if let Err(error) = measured {
        outcome.status = Status::Failed;
        outcome.summary = error.to_string();
    }
    Ok(outcome)
}
