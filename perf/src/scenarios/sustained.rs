//! The `sustained` scenario: runs the production workload at a steady rate for four minutes on each system.
//!
//! Unlike the short turns of `compare`, it includes segment rolls, retention and the writeback of the page cache. The
//! systems run one after the other, each in a new cluster.

use std::time::Duration;

use clap::{Args, ValueEnum};
use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;

use crate::cluster::{Cluster, ClusterSpec, Product, REMOTE_WAL};
use crate::options::Options;
use crate::results::{latency_ms, print_run};
use crate::runner::{PRODUCTION_GROUPS, measure_with_groups, use_json_events, warm_up_jit, workload};

const TITLE: &str = "Production workload at a steady rate";

/// With the default of five minutes, retention would not run at all.
const RETENTION_CHECK: &str = "log.retention.check.interval.ms=30000";

/// The arguments of `sustained`.
#[derive(Args)]
pub(crate) struct SustainedArgs {
    /// Run only these systems
    #[arg(long, value_enum, value_delimiter = ',', value_name = "SYSTEM,...")]
    only: Vec<System>,
    /// Measured minutes per system [default: 4]
    #[arg(long, conflicts_with = "quick", value_parser = clap::value_parser!(u64).range(1..=1440))]
    minutes: Option<u64>,
}

impl SustainedArgs {
    /// Returns whether these arguments ask for the run that the documentation describes.
    pub(crate) fn is_complete(&self) -> bool {
        self.only.is_empty() && self.minutes.is_none()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum System {
    Kafka,
    Sakia,
    RemoteWal,
}

pub(crate) fn run(args: &SustainedArgs, options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut load = workload("sustained", options)?;
    load.duration = args.minutes.map_or(load.duration, Duration::from_mins);
    let mut runs = Vec::new();
    for system in System::value_variants().iter().filter(|system| args.only.is_empty() || args.only.contains(system)) {
        let (name, product, topic_configs) = match system {
            System::Kafka => ("Apache Kafka", Product::Kafka, &[][..]),
            System::Sakia => ("Sakia", Product::Sakia, &[][..]),
            System::RemoteWal => ("Sakia, remote WAL", Product::Sakia, REMOTE_WAL),
        };
        let mut cluster = Cluster::start(&ClusterSpec::production(product, &[RETENTION_CHECK]), options)?;
        use_json_events(&mut load, &cluster)?;
        if cluster.product == Product::Kafka {
            warm_up_jit(&mut cluster, Duration::from_mins(1), options)?;
        }
        let topic = cluster.create_topic_for(&load, topic_configs)?;
        cluster.settle()?;
        println!("running {name} for {} s", load.duration.as_secs());
        let run = measure_with_groups(&mut cluster, &format!("{TITLE} / {name}"), &load, &topic, PRODUCTION_GROUPS)?;
        print_run(&run);
        let p999_ms = latency_ms(run.consume.as_ref(), |latency| latency.p999_us);
        let max_ms = latency_ms(run.consume.as_ref(), |latency| latency.max_us);
        println!("    p99.9 {p999_ms:.1} ms, maximum {max_ms:.1} ms");
        if let Some(dollars) = run.brokers.as_ref().and_then(|brokers| brokers.dollars_per_gb) {
            println!("    replication costs ${:.2} per TB", dollars * 1000.0);
        }
        runs.push(run);
    }
    Ok(runs)
}
