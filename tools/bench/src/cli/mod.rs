//! The command line of `sakia bench`.
//!
//! Progress goes to standard error and the summary to standard output, unless `--json` needs it for the result.

pub(crate) mod options;
pub(crate) mod progress;
pub mod summary;

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use sakia_admin::parse;
use sakia_client::{Bootstrap, PageUrl};
use sakia_protocol::fetch_view::Isolation;
use serde::Serialize;
use serde_json::{Value, json};

use self::progress::Progress;
use crate::compare::command::{self as compare, CompareCommand};
use crate::direct;
use crate::error::BenchError;
use crate::interrupt::watch_signals;
use crate::report::{self, ReportArgs};
use crate::runner::{self, Event, RunOptions, Setup};
use crate::settings::{Draft, Mode, Settings, bundled};
use crate::sweep::{self, HostSelection, SweepArgs};
use crate::units::exact_duration;

const PRODUCE_EXAMPLES: &str = "\
Examples:
  # Measure the highest rate of `sakia dev`.
  sakia bench produce
  # Measure the latency at a fixed rate.
  sakia bench produce --rate 20MB/s --duration 30s
  # Find the highest rate within a latency limit.
  sakia bench produce --find-max --p99 50ms
  # Check delivery while you kill a broker.
  sakia bench produce --rate 5MB/s --duration 1m --verify
  # Run a bundled workload against any cluster, and save the result.
  sakia bench produce -b kafka:9092 --workload kip-1176-produce --json kafka.json";

const CONSUME_EXAMPLES: &str = "\
Examples:
  # Write a backlog to `sakia dev`, and read it.
  sakia bench consume
  # Read an existing topic as a consumer group.
  sakia bench consume --topic orders --group bench
  # Follow a topic to which others write.
  sakia bench consume --topic orders --from latest
  # Read a topic from the bucket, and compare it with the brokers.
  sakia bench consume --topic orders --verify \\
      --direct 's3://sakia-wal/dev?endpoint=http://127.0.0.1:9000'";

const E2E_EXAMPLES: &str = "\
Examples:
  # Send 10 MB/s through `sakia dev`.
  sakia bench e2e
  # Let consumers fetch from the replicas in one rack.
  sakia bench e2e --rate 1000/s --client-rack az2
  # Run a bundled workload, and save the result.
  sakia bench e2e --workload omb-16-partitions --json run.json";

/// Writes text to standard output.
pub type Print = fn(&str) -> Result<(), BenchError>;

/// The arguments that select a cluster and the credentials for it. The binary supplies those of its other commands.
pub trait ClusterSelection: Args {
    /// Reads the files that the arguments name. `metrics_urls` are the URLs that the user has asked to read.
    ///
    /// # Errors
    /// [`BenchError::Invalid`] if the arguments or the files are invalid.
    fn resolve(&self, metrics_urls: &[String]) -> Result<Bootstrap, BenchError>;

    /// Selects one of several clusters by its addresses, the name of a profile or the path of a file with properties.
    ///
    /// # Errors
    /// [`BenchError::Invalid`] if `cluster` is none of those, or if its properties are invalid.
    fn resolve_named(cluster: &str) -> Result<Bootstrap, BenchError>;
}

const REPORT_EXAMPLES: &str = "\
Examples:
  # Compare two runs.
  sakia bench report kafka.json sakia.json --output report.html";

const WORKLOADS_EXAMPLES: &str = "\
Examples:
  # List the workloads.
  sakia bench workloads
  # Start your own from one of them.
  sakia bench workloads omb-16-partitions > mine.toml";

/// Subcommands of `sakia bench`.
#[derive(Subcommand)]
pub enum BenchCommand<C: ClusterSelection, H: HostSelection> {
    /// Measure the throughput and the acknowledgement latency of producers
    #[command(args = options::for_mode(Mode::Produce), after_help = PRODUCE_EXAMPLES)]
    Produce(ProducingArgs<C>),
    /// Measure the throughput of consumers that catch up, or of a read directly from the bucket
    #[command(args = options::for_mode(Mode::Consume), after_help = CONSUME_EXAMPLES)]
    Consume(ConsumeArgs<C>),
    /// Measure the latency from producers to consumers
    #[command(args = options::for_mode(Mode::EndToEnd), after_help = E2E_EXAMPLES)]
    E2e(ProducingArgs<C>),
    /// Run one workload against two or more clusters in turns, and show the medians, ranges and ratios
    #[command(subcommand)]
    Compare(CompareCommand),
    /// Find the best shard count, pinning and store threads for this host, by measuring local brokers
    #[command(args = sweep::workload_options(), after_help = sweep::EXAMPLES)]
    Sweep {
        #[command(flatten)]
        args: SweepArgs,
        #[command(flatten)]
        host: H,
    },
    /// Write an HTML page that compares the results of runs
    #[command(after_help = REPORT_EXAMPLES)]
    Report(ReportArgs),
    /// List the bundled workloads, or print one as a workload file
    #[command(after_help = WORKLOADS_EXAMPLES)]
    Workloads {
        /// Workload to print
        name: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// The arguments of every command that runs a workload.
#[derive(Args)]
struct RunArgs<C: ClusterSelection> {
    #[command(flatten)]
    cluster: C,
    /// Workload file in TOML, or the name of a bundled workload; options override its keys
    #[arg(short, long, value_name = "FILE|NAME")]
    workload: Option<String>,
    #[command(flatten)]
    json: JsonOutput,
    /// Name of the run in a report [default: the name of the JSON file, the workload or the command]
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    /// Metrics URL of a broker; repeat for each broker [default: read metrics on the Kafka port]
    #[arg(long, value_name = "URL", value_parser = parse_metrics_url)]
    metrics: Vec<String>,
    #[command(flatten)]
    settings: Settings,
}

/// The destination of a result in JSON.
#[derive(Args)]
pub(crate) struct JsonOutput {
    /// Print the result as JSON, or save it in a file for `sakia bench report`
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    json: Option<PathBuf>,
}

/// Arguments of `sakia bench produce` and `sakia bench e2e`.
#[derive(Args)]
pub struct ProducingArgs<C: ClusterSelection> {
    #[command(flatten)]
    run: RunArgs<C>,
    /// Search for the highest steady rate within --p99; --warmup and --duration apply to each rate, and default to 1s
    /// and 4s
    #[arg(long, requires = "p99", conflicts_with = "rate")]
    find_max: bool,
    /// Limit on the p99 latency for --find-max: the produce latency for `produce`, and the end-to-end latency for `e2e`
    #[arg(long, value_name = "TIME", requires = "find_max", value_parser = parse::duration)]
    p99: Option<Duration>,
}

/// Arguments of `sakia bench consume`.
#[derive(Args)]
pub struct ConsumeArgs<C: ClusterSelection> {
    #[command(flatten)]
    run: RunArgs<C>,
    /// Read from this bucket (a `remote.wal.storage.url` value) with credentials from the environment; --verify then
    /// compares its records with those of the brokers
    #[arg(long, value_name = "URL")]
    #[arg(conflicts_with_all = ["duration", "warmup", "consumers", "group", "queue", "from", "client-rack"])]
    direct: Option<String>,
    /// With --direct, count only the records that a consumer with `isolation.level=read_committed` receives
    #[arg(long, requires = "direct")]
    read_committed: bool,
}

/// Runs a subcommand of `sakia bench`.
///
/// # Errors
/// Fails if the run fails, if `--verify` finds a violation or cannot check every record, or if `--find-max` finds no
/// steady rate.
pub fn run<C: ClusterSelection>(command: BenchCommand<C, impl HostSelection>, print: Print) -> Result<(), BenchError> {
    match command {
        BenchCommand::Produce(args) => measure(&args.run, Mode::Produce, args.p99, print),
        BenchCommand::E2e(args) => measure(&args.run, Mode::EndToEnd, args.p99, print),
        BenchCommand::Consume(ConsumeArgs { run, direct: None, .. }) => measure(&run, Mode::Consume, None, print),
        BenchCommand::Consume(ConsumeArgs { run, direct: Some(url), read_committed }) => {
            read_bucket(&run, &url, read_committed, print)
        }
        BenchCommand::Compare(command) => compare::run::<C>(&command, print),
        BenchCommand::Sweep { args, host } => sweep::run(&args, host.inspect()?, print),
        BenchCommand::Report(args) => report::run(&args, print),
        BenchCommand::Workloads { name, json } => print_workloads(name.as_deref(), json, print),
    }
}

fn measure(
    args: &RunArgs<impl ClusterSelection>,
    mode: Mode,
    find_max: Option<Duration>,
    print: Print,
) -> Result<(), BenchError> {
    let options = args.resolve(mode, find_max)?;
    args.json.check()?;
    let result = {
        let mut progress =
            Progress::new(find_max.is_none().then(|| options.workload.warmup + options.workload.duration));
        runner::run_observed(&options, &mut |event| progress.show(event))?
    };
    // A failure of one output does not suppress the other.
    let saved = args.json.save(&result, print);
    args.json.print_summary(&summary::result(&result), print)?;
    saved?;
    if result.verification.as_ref().is_some_and(summary::has_failed) {
        return Err(BenchError::new("the verification failed"));
    }
    if let Some(limit) = find_max
        && !result.rate_steps.iter().any(|step| step.is_steady)
    {
        let advice = if result.early_end.is_some() { " before the run ended early" } else { "; raise --p99" };
        return Err(BenchError::new(format!("no rate met the p99 limit of {}{advice}", exact_duration(limit))));
    }
    Ok(())
}

fn read_bucket(
    args: &RunArgs<impl ClusterSelection>,
    url: &str,
    read_committed: bool,
    print: Print,
) -> Result<(), BenchError> {
    let isolation = if read_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
    let mut options = args.resolve(Mode::Consume, None)?;
    let compares = std::mem::take(&mut options.workload.verify);
    args.json.check()?;
    let buckets = direct::open(url)?;
    let setup = {
        let mut progress = Progress::new(None);
        // The plan is not shown, because most settings do not apply to a direct read.
        Setup::prepare(&options, &mut |event| {
            if let Event::Filled(_) = event {
                progress.show(event);
            }
        })?
    };
    let print_summary = |text: &str| args.json.print_summary(text, print);
    args.json.save(&direct::run(buckets, &options, &setup.topics.names, isolation, compares, print_summary)?, print)
}

impl<C: ClusterSelection> RunArgs<C> {
    fn resolve(&self, mode: Mode, find_max: Option<Duration>) -> Result<RunOptions, BenchError> {
        let mut draft = if find_max.is_some() { Draft::new(mode).with_short_steps() } else { Draft::new(mode) };
        if let Some(name) = &self.workload {
            draft.apply(&Settings::load(name)?)?;
        }
        draft.apply(&self.settings)?;
        let file_stem = self.json.file().or(self.workload.as_deref().map(Path::new)).and_then(Path::file_stem);
        let default_label = file_stem.map_or(mode.name().into(), |stem| stem.to_string_lossy());
        Ok(RunOptions {
            workload: draft.finish()?,
            bootstrap: self.cluster.resolve(&self.metrics)?,
            label: self.label.clone().unwrap_or_else(|| default_label.into_owned()),
            find_max,
            metrics_urls: self.metrics.clone(),
            interrupt: watch_signals().map_err(|error| BenchError::with_context("failed to handle signals", error))?,
        })
    }
}

impl JsonOutput {
    /// Fails if the file cannot be written.
    pub(crate) fn check(&self) -> Result<(), BenchError> {
        self.file().map_or(Ok(()), |path| check_writable("--json", path))
    }

    /// Prints text on standard output, or on standard error if the JSON result needs standard output.
    pub(crate) fn print_summary(&self, text: &str, print: Print) -> Result<(), BenchError> {
        if self.json.is_none() || self.file().is_some() {
            return print(text);
        }
        let _ = io::stderr().write_all(text.as_bytes());
        Ok(())
    }

    /// Writes the result to the destination of `--json`, if there is one.
    pub(crate) fn save(&self, result: &impl Serialize, print: Print) -> Result<(), BenchError> {
        let json = || serde_json::to_string(result).expect("a result can be represented in JSON") + "\n";
        match self.file() {
            Some(path) => fs::write(path, json())
                .map_err(|error| BenchError::with_context(format!("failed to write {}", path.display()), error)),
            None if self.json.is_some() => print(&json()),
            None => Ok(()),
        }
    }

    /// Returns the path of `--json`, unless it is standard output.
    fn file(&self) -> Option<&Path> {
        self.json.as_deref().filter(|path| *path != Path::new("-"))
    }
}

pub(crate) fn parse_metrics_url(text: &str) -> Result<String, &'static str> {
    PageUrl::parse(text).map(|_| text.to_owned()).map_err(|_| "expected http[s]://HOST:PORT/metrics")
}

/// Checks that a file can be written, without changing it or leaving it behind.
///
/// # Errors
/// [`BenchError::Invalid`], which names `option`, if the file cannot be opened for writing, or if it was created for
/// the check and cannot be removed.
pub fn check_writable(option: &str, path: &Path) -> Result<(), BenchError> {
    let existed = path.symlink_metadata().is_ok();
    let opened = OpenOptions::new().append(true).create(true).open(path);
    let checked = opened.and_then(|_| if existed { Ok(()) } else { fs::remove_file(path) });
    checked.map_err(|error| BenchError::invalid(format!("cannot write the {option} file {}: {error}", path.display())))
}

fn print_workloads(name: Option<&str>, is_json: bool, print: Print) -> Result<(), BenchError> {
    let to_json = |workload: &bundled::BundledWorkload| {
        let command = workload.mode.name();
        let description = workload.description();
        json!({ "name": workload.name, "command": command, "description": description, "file": workload.text })
    };
    match (name.map(bundled::find).transpose()?, is_json) {
        (Some(workload), true) => print(&format!("{:#}\n", to_json(workload))),
        (Some(workload), false) => print(workload.text),
        (None, true) => print(&format!("{:#}\n", bundled::WORKLOADS.iter().map(to_json).collect::<Value>())),
        (None, false) => print(&list_workloads()),
    }
}

fn list_workloads() -> String {
    let width = bundled::WORKLOADS.iter().map(|workload| workload.name.len()).max().unwrap_or(0);
    let row = |name: &str, command: &str, description: &str| format!("{name:width$}  {command:7}  {description}\n");
    let rows =
        bundled::WORKLOADS.iter().map(|workload| row(workload.name, workload.mode.name(), workload.description()));
    std::iter::once(row("name", "command", "description")).chain(rows).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::workload::Acks;

    #[derive(Parser)]
    struct Cli {
        #[command(subcommand)]
        command: BenchCommand<AnyCluster, NoHost>,
    }

    #[derive(Args)]
    struct AnyCluster {
        #[arg(short)]
        bootstrap_server: Option<String>,
    }

    impl ClusterSelection for AnyCluster {
        fn resolve(&self, _: &[String]) -> Result<Bootstrap, BenchError> {
            let addresses = self.bootstrap_server.iter().map(|address| address.parse()).collect::<Result<_, _>>()?;
            Ok(Bootstrap { addresses, ..Bootstrap::default() })
        }

        fn resolve_named(_: &str) -> Result<Bootstrap, BenchError> {
            unreachable!("the tests only parse")
        }
    }

    #[derive(Args)]
    struct NoHost;

    impl HostSelection for NoHost {
        fn inspect(&self) -> Result<sweep::Host, BenchError> {
            unreachable!("the tests only parse")
        }
    }

    fn parse(line: &str) -> Result<BenchCommand<AnyCluster, NoHost>, clap::Error> {
        Cli::try_parse_from(line.split_whitespace()).map(|cli| cli.command)
    }

    #[test]
    fn options_reach_the_workload() {
        let line = "bench e2e --verify --acks -1 --idempotence false --topic-config a=1 --topic-config b=2";
        let Ok(BenchCommand::E2e(args)) = parse(line) else { panic!("{line}") };
        let mut draft = Draft::new(Mode::EndToEnd);
        draft.apply(&args.run.settings).unwrap();
        let workload = draft.finish().unwrap();
        let producer = workload.producer.unwrap();
        assert_eq!((workload.verify, workload.topics.configs.len()), (true, 2));
        assert_eq!((producer.acks, producer.idempotence), (Acks::All, false));
    }

    #[test]
    fn options_without_an_effect_are_rejected() {
        for line in [
            "bench produce --group g",
            "bench consume --rate 1MB/s",
            "bench produce --find-max",
            "bench produce --p99 5ms",
            "bench e2e --find-max --p99 5ms --rate 1MB/s",
            "bench consume --direct s3://b --group g",
            "bench sweep --log-dirs d --p99 5ms --rate 1MB/s",
            "bench produce --metrics localhost:9644",
            "bench compare produce a=localhost:9092",
            "bench compare produce localhost:9092 localhost:9192",
            "bench compare consume a=h:1 b=h:2 --rate 1MB/s",
            "bench sweep --log-dirs d --calibrate host.json --shards 2",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
