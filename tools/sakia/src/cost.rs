//! `sakia cost`: estimates and explains object store and network costs.
//!
//! `model` predicts the monthly cost of a broker. `explain` breaks down the cost of running brokers by cause, and
//! `clients` attributes tiered storage reads to clients.

mod clients;
mod explain;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use sakia_client::{ClientError, Connector, metrics};
use sakia_config::{ConfigValues, prices};
use sakia_remote::cost::model::{KIP_LOAD, KIP_MACHINE, KIP_PRICES, LineItem, MachinePrices, Workload, estimate};
use sakia_remote::cost::{Prices, S3_EXPRESS_ONE_ZONE, S3_STANDARD};
use serde_json::{Value, json};

use crate::error::CliError;
use crate::output::{print, row, table};
use crate::{ConnectionArgs, OutputArgs, properties};

/// Subcommands of `sakia cost`.
#[derive(Subcommand)]
pub(crate) enum CostCommand {
    /// Predict a broker's monthly cost with cross-zone replication and with the remote WAL
    Model(ModelArgs),
    /// Show the hourly and monthly cost of running brokers, by cause
    Explain(explain::ExplainArgs),
    /// Show which clients read from tiered storage and what that has cost
    Clients(clients::ClientsArgs),
}

/// The workload and prices. The defaults are 30 MiB/s, one object every 10 ms, one follower and S3 Express One Zone.
#[derive(Args)]
pub(crate) struct ModelArgs {
    /// Reproduce the table in KIP-1176, with its workload and its prices
    #[arg(long, conflicts_with_all = ["record_mib_per_second", "put_interval_ms", "followers", "compression_ratio", "disk_hours",
        "bucket_hours", "instance_hour", "disk_gib_month", "store", "config", "overrides"])]
    kip: bool,
    /// Produce throughput of the partitions that the broker leads
    #[arg(long, default_value = "30", value_name = "MIB/S", value_parser = positive)]
    record_mib_per_second: f64,
    /// Interval between WAL object uploads
    #[arg(long, default_value = "10", value_name = "MS", value_parser = positive)]
    put_interval_ms: f64,
    /// Number of followers in other zones
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(u32).range(1..=9))]
    followers: u32,
    /// Compression ratio of WAL objects, relative to the produced batches
    #[arg(long, default_value = "1", value_name = "TIMES", value_parser = positive)]
    compression_ratio: f64,
    /// Retention on the local disk
    #[arg(long, default_value = "24", value_name = "HOURS", value_parser = positive)]
    disk_hours: f64,
    /// Retention of WAL objects in the bucket
    #[arg(long, default_value = "1", value_name = "HOURS", value_parser = positive)]
    bucket_hours: f64,
    /// Price of the instance, in dollars per hour
    #[arg(long, default_value = "0.904", value_name = "DOLLARS", value_parser = positive)]
    instance_hour: f64,
    /// Price of the disk, in dollars per GiB and month
    #[arg(long, default_value = "0.08", value_name = "DOLLARS", value_parser = positive)]
    disk_gib_month: f64,
    /// Object store whose list prices to use
    #[arg(long, default_value = "s3-express", value_enum, conflicts_with_all = ["config", "overrides"])]
    store: Store,
    /// Read prices (`remote.wal.price.*`) from this broker config file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a config from the file or the environment, such as a price; may be repeated
    #[arg(long = "override", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, ValueEnum)]
enum Store {
    /// S3 Express One Zone
    S3Express,
    /// S3 Standard
    S3,
}

fn positive(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if number.is_finite() && number > 0.0 { Ok(number) } else { Err("must be greater than 0".to_owned()) }
}

impl ModelArgs {
    fn inputs(&self) -> Result<(Workload, MachinePrices, Prices), CliError> {
        if self.kip {
            return Ok((KIP_LOAD, KIP_MACHINE, KIP_PRICES));
        }
        let load = Workload {
            records_gib_hour: self.record_mib_per_second * 3600.0 / 1024.0,
            followers: self.followers,
            puts_second: 1000.0 / self.put_interval_ms,
            compression_ratio: self.compression_ratio,
            disk_hours_classic: self.disk_hours,
            disk_hours: self.disk_hours,
            bucket_hours: self.bucket_hours,
        };
        let machine = MachinePrices { instance_hour: self.instance_hour, disk_gib_month: self.disk_gib_month };
        Ok((load, machine, self.prices()?))
    }

    fn prices(&self) -> Result<Prices, CliError> {
        if self.config.is_some() || !self.overrides.is_empty() {
            let texts = properties::read(self.config.as_deref(), &self.overrides)?;
            let (values, _) = ConfigValues::validate(&texts).map_err(CliError::invalid)?;
            return Ok(prices(&values));
        }
        Ok(match self.store {
            Store::S3Express => S3_EXPRESS_ONE_ZONE,
            Store::S3 => S3_STANDARD,
        })
    }
}

pub(crate) fn run(command: &CostCommand) -> Result<(), CliError> {
    match command {
        CostCommand::Model(args) => predict(args),
        CostCommand::Explain(args) => explain::run(args),
        CostCommand::Clients(args) => clients::run(args),
    }
}

/// Returns the URLs from `--metrics`, or else those of all brokers.
fn metrics_urls(given: &[String], connection: &ConnectionArgs) -> Result<Vec<String>, CliError> {
    if !given.is_empty() {
        return Ok(given.to_vec());
    }
    let Some(cluster) = metrics::discover(&mut connection.connect()?)? else {
        let cause = "the cluster is not Sakia, or this user lacks DescribeConfigs on it";
        return Err(CliError::failed(format!("cannot find the metrics: {cause}; pass their URLs with --metrics")));
    };
    match cluster.unreadable.first() {
        Some((id, cause)) => Err(CliError::failed(format!("broker {id}: {cause}"))),
        None => Ok(cluster.endpoints.into_iter().map(|(_, url)| url).collect()),
    }
}

/// Fetches a metrics page.
fn read_metrics(connector: &Connector, url: &str) -> Result<String, CliError> {
    connector.scraper().scrape(url).map_err(|error| match error {
        ClientError::Scrape { .. } => {
            CliError::failed(format!("{error}; pass the metrics URL of each broker with --metrics"))
        }
        error => error.into(),
    })
}

fn predict(args: &ModelArgs) -> Result<(), CliError> {
    let (load, machine, prices) = args.inputs()?;
    let monthly_cost = estimate(&load, &machine, &prices);
    let object_mib = load.records_gib_hour * 1024.0 / 3600.0 / load.puts_second / load.compression_ratio;
    let total = monthly_cost.total();
    let line =
        |line: &LineItem| json!({ "name": line.name, "between_zones": line.classic, "through_bucket": line.object });
    let value = json!({
        "dollars_per_month": monthly_cost.lines.iter().map(line).collect::<Vec<Value>>(),
        "total": line(&total),
        "saving_percent": monthly_cost.saving_percent(),
        "object_mib": object_mib,
        "prices": prices.source,
    });
    print(args.output.format(), &value, || {
        let dollars = |dollars: f64| format!("{dollars:>16.2}");
        let mut rows = vec![row([&"dollars per broker and month", &"   between zones", &"through a bucket"])];
        let output = monthly_cost.lines.iter().chain(std::iter::once(&total));
        rows.extend(output.map(|line| row([&line.name, &dollars(line.classic), &dollars(line.object)])));
        format!(
            "{}saving {:.1} %; objects of {object_mib:.2} MiB; prices: {}\n",
            table(&rows),
            monthly_cost.saving_percent(),
            prices.source
        )
    })
}
