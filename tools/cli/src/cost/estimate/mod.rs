//! `sakia cost estimate`: predicts what the load of a running Apache Kafka would cost on Sakia.
//!
//! `sample` observes the cluster with read-only requests. `prediction` prices the sample without I/O, and `report`
//! presents the result together with everything that had to be assumed.

mod prediction;
mod report;
mod sample;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use serde_json::json;

use super::model::{SettingArgs, wal_config};
use crate::connection::ConnectionArgs;
use crate::error::CliError;
use crate::output::print;
use prediction::Prediction;

#[derive(Args)]
pub struct EstimateArgs {
    /// How long to observe the cluster; consumer groups must commit at least once in this time
    #[arg(long, default_value = "30", value_parser = value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Also write the estimate to this file, as one HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    assumed: AssumedArgs,
    #[command(flatten)]
    settings: SettingArgs,
}

/// The inputs that no request reveals.
#[derive(Args)]
#[command(next_help_heading = "Assumptions")]
struct AssumedArgs {
    /// Zones over which the brokers are spread, if they have no broker.rack
    #[arg(long, default_value = "3", value_parser = value_parser!(u16).range(1..))]
    zones: u16,
    /// Producers of records without keys write only to leaders in their own zone (KIP-1123)
    #[arg(long)]
    rack_aware_producers: bool,
    /// Consumers read from a replica in their own zone if there is one (KIP-392)
    #[arg(long)]
    rack_aware_consumers: bool,
    /// How often each record is read [default: once by each group that commits offsets for its topic]
    #[arg(long, value_name = "GROUPS")]
    consumer_groups: Option<u32>,
    /// Time until a batch with acks=all is acknowledged through the bucket [default: the upload interval, and a PUT and
    /// a GET of 1 MiB on the --store]
    #[arg(long, value_name = "MS", value_parser = value_parser!(u64).range(1..=60_000))]
    commit_latency_ms: Option<u64>,
}

pub(super) fn run(args: &EstimateArgs) -> Result<(), CliError> {
    let wal = wal_config(&args.settings.values()?)?;
    let sample = sample::observe(&args.connection, Duration::from_secs(args.seconds))?;
    let prediction = Prediction::new(&sample, &args.assumed, &wal.upload_settings(), &wal.prices);
    let report = report::EstimateReport::new(&sample, &args.assumed, prediction, &wal.prices);
    // The estimate is printed first, so that a wrong path does not waste the observation.
    print(args.connection.output.format(), &json!(report), || report.to_text())?;
    let Some(path) = &args.html else { return Ok(()) };
    fs::write(path, report.to_html()?)
        .map_err(|error| CliError::failed(format!("failed to write {}: {error}", path.display())))
}
