//! `sakia bench compare`: runs a workload against two or more clusters.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand};
use sakia_admin::{format, parse};

use super::{Schedule, Turn, compare};
use crate::cli::progress::Progress;
use crate::cli::{ClusterSelection, JsonOutput, Print, check_writable, options, parse_metrics_url, summary};
use crate::error::BenchError;
use crate::interrupt::watch_signals;
use crate::report;
use crate::result::{EarlyEnd, RunResult};
use crate::runner::{self, Event, RunOptions};
use crate::settings::{Draft, Mode, Settings};

const PRODUCE_EXAMPLES: &str = "\
Examples:
  # Compare the highest rates of two clusters, and write a page to pass on.
  sakia bench compare produce kafka=kafka:9092 sakia=sakia:9092 --report report.html
  # Compare two ways to replicate on one cluster.
  sakia bench compare produce direct=localhost:9092 bucket=localhost:9092 \\
      --cluster-topic-config direct:remote.wal.storage.enable=false";

const CONSUME_EXAMPLES: &str = "\
Examples:
  # Compare how fast consumers catch up on 5 GB.
  sakia bench compare consume kafka=kafka:9092 sakia=sakia:9092 --backlog 5GB";

const E2E_EXAMPLES: &str = "\
Examples:
  # Reach one cluster through a profile, and the other through a file of client properties.
  sakia bench compare e2e kafka=production sakia=./client.properties --rate 50MB/s
  # Read the CPU time of a remote Kafka broker from its JMX exporter.
  sakia bench compare e2e kafka=kafka:9092 sakia=sakia:9092 \\
      --metrics kafka:http://kafka:9404/metrics";

/// The workloads of `sakia bench compare`.
#[derive(Subcommand)]
pub enum CompareCommand {
    /// Compare the throughput and the acknowledgement latency of producers
    #[command(args = options::for_mode(Mode::Produce), after_help = PRODUCE_EXAMPLES)]
    Produce(CompareArgs),
    /// Compare the throughput of consumers that catch up
    #[command(args = options::for_mode(Mode::Consume), after_help = CONSUME_EXAMPLES)]
    Consume(CompareArgs),
    /// Compare the latency from producers to consumers
    #[command(args = options::for_mode(Mode::EndToEnd), after_help = E2E_EXAMPLES)]
    E2e(CompareArgs),
}

/// The arguments of `sakia bench compare`.
#[derive(Args)]
pub struct CompareArgs {
    /// Clusters, each as its addresses, the name of a profile or the path of a file with client properties; ratios are
    /// relative to the first
    #[arg(value_name = "NAME=CLUSTER", num_args = 2.., required = true, value_parser = split_name::<'='>)]
    clusters: Vec<(String, String)>,
    /// Workload file in TOML, or the name of a bundled workload; options override its keys
    #[arg(short, long, value_name = "FILE|NAME")]
    workload: Option<String>,
    /// Measured turns of each cluster; with fewer than 5, equal clusters often differ by more than the ranges
    #[arg(long, value_name = "N", default_value = "5", value_parser = RangedU64ValueParser::<usize>::new().range(1..=100))]
    turns: usize,
    /// Longest warm-up of a cluster, which otherwise runs unmeasured turns until it stops getting faster
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse::duration)]
    warmup_max: Duration,
    /// Config of the topics that are created in one cluster; may be repeated
    #[arg(long, value_name = "NAME:KEY=VALUE", value_parser = split_name::<':'>)]
    cluster_topic_config: Vec<(String, String)>,
    /// Prometheus URL with a broker's process_cpu_seconds_total; repeat for each broker [default: measure Sakia
    /// anywhere, and other brokers on this machine]
    #[arg(long, value_name = "NAME:URL", value_parser = split_name::<':'>)]
    metrics: Vec<(String, String)>,
    /// Write an HTML report to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    #[command(flatten)]
    json: JsonOutput,
    #[command(flatten)]
    settings: Settings,
}

fn split_name<const SEPARATOR: char>(text: &str) -> Result<(String, String), String> {
    match text.split_once(SEPARATOR) {
        Some((name, rest)) if !name.is_empty() && !rest.is_empty() && !name.contains([':', '/']) => {
            Ok((name.to_owned(), rest.to_owned()))
        }
        _ => Err(format!("expected the name of a cluster without `:` or `/`, then `{SEPARATOR}` and a value")),
    }
}

pub(crate) fn run<C: ClusterSelection>(command: &CompareCommand, print: Print) -> Result<(), BenchError> {
    let (args, mode) = match command {
        CompareCommand::Produce(args) => (args, Mode::Produce),
        CompareCommand::Consume(args) => (args, Mode::Consume),
        CompareCommand::E2e(args) => (args, Mode::EndToEnd),
    };
    let names: Vec<&str> = args.clusters.iter().map(|(name, _)| name.as_str()).collect();
    let systems = args.resolve::<C>(&names, mode)?;
    args.json.check()?;
    args.report.as_deref().map(|path| check_writable("--report", path)).transpose()?;
    let failed = |system: usize, error: BenchError| error.with_prefix(names[system]);
    // A mistake in the last cluster must not wait for the warm-up of the others.
    for (system, options) in systems.iter().enumerate() {
        options.bootstrap.connect().map_err(|error| failed(system, error.into()))?;
    }
    let mut progress = Progress::new(None);
    let schedule = Schedule { turns: args.turns, warm_up_max: args.warmup_max };
    let comparison = compare(&names, schedule, |turn @ Turn { system, is_warm_up, number }| {
        let options = &systems[system];
        let stage = if is_warm_up { format!("warm-up {number}") } else { format!("turn {number} of {}", args.turns) };
        let result = runner::run_observed(options, &mut |event| match event {
            Event::Prepared(..) if turn == (Turn { system: 0, is_warm_up: true, number: 1 }) => progress.show(event),
            Event::Sampled(_) if progress.is_bar() => progress.show(event),
            _ => {}
        });
        let is_interrupted = options.interrupt.load(Ordering::Relaxed);
        // The summary has only the measured turns.
        for result in result.iter().filter(|_| is_warm_up || is_interrupted) {
            let warnings = result.warnings.iter().filter(|warning| warning.starts_with(runner::CLEANUP_FAILED));
            warnings.for_each(|warning| progress.print(&format!("{warning}\n")));
            if let Some(verification) =
                result.verification.as_ref().filter(|it| !is_interrupted && summary::has_failed(it))
            {
                return Err(failed(system, BenchError::new(format!("--verify: {}", summary::verdict(verification)))));
            }
        }
        if is_interrupted {
            return Ok(RunResult { early_end: Some(EarlyEnd::Interrupted), ..RunResult::default() });
        }
        let result = result.map_err(|error| failed(system, error))?;
        let rate = result.produce.as_ref().or(result.consume.as_ref()).map_or(0.0, |stream| stream.bytes_per_second);
        progress.print(&format!("{}, {stage}: {}\n", names[system], format::byte_rate(rate)));
        Ok(result)
    })?;
    progress.print("\n");
    drop(progress);

    // A failure of one output does not suppress the others.
    let saved = args.json.save(&comparison, print);
    let reported = args.report.as_ref().map_or(Ok(()), |path| {
        fs::write(path, report::render(comparison.runs())?)
            .map_err(|error| BenchError::with_context(format!("failed to write {}", path.display()), error))
    });
    args.json.print_summary(&comparison.to_text(), print).and(saved).and(reported)?;
    if comparison.runs().iter().filter_map(|run| run.verification.as_ref()).any(summary::has_failed) {
        return Err(BenchError::new("the verification failed"));
    }
    Ok(())
}

impl CompareArgs {
    /// Returns the options of each cluster's turns.
    fn resolve<C: ClusterSelection>(&self, names: &[&str], mode: Mode) -> Result<Vec<RunOptions>, BenchError> {
        if let Some((_, name)) = names.iter().enumerate().find(|(index, name)| names[..*index].contains(name)) {
            return Err(BenchError::invalid(format!("two clusters have the name {name}")));
        }
        let mut per_cluster = self.cluster_topic_config.iter().chain(&self.metrics);
        if let Some((name, _)) = per_cluster.find(|(name, _)| !names.contains(&name.as_str())) {
            return Err(BenchError::invalid(format!("no cluster has the name {name}; they are {}", names.join(", "))));
        }
        let file = self.workload.as_deref().map(Settings::load).transpose()?.unwrap_or_default();
        let title = self.workload.as_deref().and_then(|name| Path::new(name).file_stem());
        let title = title.map_or(mode.name().into(), |stem| stem.to_string_lossy());
        let interrupt = watch_signals().map_err(|error| BenchError::with_context("failed to handle signals", error))?;
        let resolve = |(name, cluster): &(String, String)| {
            let own = |values: &[(String, String)]| -> Vec<String> {
                values.iter().filter(|(owner, _)| owner == name).map(|(_, value)| value.clone()).collect()
            };
            let mut draft = Draft::new(mode);
            for layer in [&file, &self.settings, &Settings::topic_configs(own(&self.cluster_topic_config))] {
                draft.apply(layer)?;
            }
            let urls = own(&self.metrics).into_iter().map(|url| parse_metrics_url(&url));
            let urls =
                urls.collect::<Result<_, _>>().map_err(|reason| BenchError::invalid(format!("--metrics: {reason}")));
            Ok(RunOptions {
                bootstrap: C::resolve_named(cluster).map_err(|error| error.with_prefix(name))?,
                workload: draft.finish()?,
                label: format!("{title} / {name}"),
                find_max: None,
                metrics_urls: urls?,
                interrupt: interrupt.clone(),
            })
        };
        self.clusters.iter().map(resolve).collect()
    }
}
