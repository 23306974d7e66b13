//! `sakia cluster health`: checks the cluster, and says how to fix what is wrong.
//!
//! `observation` asks the nodes, and `report` has [`sakia_admin::health`] judge their responses. A check takes about
//! one request timeout if nodes are down or hung, because all of them are asked at once.

mod observation;
mod report;
#[cfg(test)]
mod tests;

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_admin::health::{Severity, VOTER_LAG_MAX};
use sakia_client::BrokerAddress;
use serde_json::json;

use self::observation::Observation;
pub(crate) use self::report::Report;
use super::survey::{Survey, TimeoutArgs, is_unresponsive, parse_timeout};
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::print;
use crate::progress::{Progress, Unit};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of brokers that `--wait` remembers in addition to the bootstrap servers.
const KNOWN_BROKERS_MAX: usize = 3;

const EXAMPLES: &str = "\
The exit code is 0 if the cluster is healthy, 3 if it is degraded or a check could not be made,
and 4 if it is unhealthy, which means that some requests fail.

Examples:
  # Check the cluster.
  sakia cluster health -b kafka-1:9092
  # During a rolling restart, wait until the next node may be stopped.
  sakia cluster health --wait --timeout 10m
  # Print only the verdict.
  sakia cluster health --json | jq -r .status";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct HealthArgs {
    /// Repeat the check until the cluster is healthy
    #[arg(long)]
    wait: bool,
    /// Time after which --wait gives up and prints the last result
    #[arg(long, value_name = "DURATION", default_value = "5m", requires = "wait", value_parser = parse_timeout)]
    timeout: Duration,
    #[command(flatten)]
    requests: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) fn run(args: &HealthArgs) -> Result<(), CliError> {
    let report = poll(args)?;
    print(args.connection.output.format(), &json!(report), || report.to_text())?;
    let (reason, exit_code) = match report.health.status {
        Severity::Healthy => return Ok(()),
        Severity::Unknown => ("the health of the cluster is unknown", 3),
        Severity::Degraded => ("the cluster is degraded", 3),
        Severity::Unhealthy => ("the cluster is unhealthy", 4),
    };
    let waited = if args.wait { format!(" after {}", humantime::format_duration(args.timeout)) } else { String::new() };
    Err(CliError::Verdict { reason: format!("{reason}{waited}"), exit_code })
}

/// Checks the cluster once or, with `--wait`, until it is healthy or the time is up.
fn poll(args: &HealthArgs) -> Result<Report, CliError> {
    let mut bootstrap = args.connection.bootstrap()?.clone();
    let started = Instant::now();
    let activity = if args.wait { "waiting for a healthy cluster" } else { "checking" };
    let progress = Progress::new(args.connection.output.format(), activity, Unit::None, None);
    loop {
        // A voter that was stopped just before the command must not pass on the strength of its last contact.
        let voter_lag_max = if args.wait { VOTER_LAG_MAX.min(started.elapsed()) } else { VOTER_LAG_MAX };
        let report = match Survey::start(&bootstrap, args.requests.request_timeout) {
            Ok(survey) => {
                // The bootstrap servers may be restarted while the command waits.
                let addresses = survey.brokers.iter().take(KNOWN_BROKERS_MAX);
                let addresses = addresses.flat_map(|it| BrokerAddress::advertised(it.broker_id, &it.host, it.port));
                bootstrap.addresses.clone_from(&args.connection.bootstrap()?.addresses);
                bootstrap.addresses.extend(addresses);
                bootstrap.addresses.sort_unstable();
                bootstrap.addresses.dedup();
                Report::new(&Observation::gather(&survey), voter_lag_max)
            }
            Err(error) if is_unresponsive(&error) => Report::without_brokers(&error),
            Err(error) => return Err(error.into()),
        };
        if !args.wait || report.health.status == Severity::Healthy || started.elapsed() >= args.timeout {
            return Ok(report);
        }
        progress.set_message(report.health.findings.first().map_or("", |finding| finding.check.message));
        thread::sleep(POLL_INTERVAL);
    }
}

pub(crate) fn check(survey: &Survey) -> Report {
    Report::new(&Observation::gather(survey), VOTER_LAG_MAX)
}
