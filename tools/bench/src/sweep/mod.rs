//! `sakia bench sweep`: finds the best shard count, pinning and store threads for this host by measurement.
//!
//! - `plan` chooses the combinations, divides the CPUs, and fits the trials into the time and the disk space.
//! - `trial` measures one combination with the rate search of `--find-max`. `broker` runs its processes in the
//!   directories and the bucket prefix of `scratch`, and `threads` finds the thread that saturated.
//! - `advice` chooses the finalists and compares them with the defaults, unless `other_load` has found the host busy.
//! - `calibration` measures what each part of a workload costs, instead of searching. [`HostProfile`] is its result.
//! - `result` formats the summary, and `report` writes the HTML page.
//!
//! A sweep writes and deletes only below names that it has created, and its brokers never join or read another cluster.

mod advice;
mod broker;
mod calibration;
mod other_load;
mod plan;
mod profile;
mod report;
mod result;
mod scratch;
mod threads;
mod trial;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::builder::{PossibleValuesParser, RangedU64ValueParser, TypedValueParser};
use clap::{Arg, Args};
use sakia_admin::format::{self, quantity};
use sakia_admin::parse;
use sakia_config::{CpuTopology, HostResources};
use usize_cast::FromUsize;

use self::broker::{BROKERS_MAX, Bucket};
use self::plan::Plan;
pub use self::profile::{CpuCosts, HostProfile, Shape};
pub use self::result::SweepResult;
use self::result::Trial;
use crate::cli::progress::Progress;
use crate::cli::{Print, check_writable, options};
use crate::error::BenchError;
use crate::interrupt::watch_signals;
use crate::settings::{Mode, Settings};

pub(crate) const EXAMPLES: &str = "\
Each trial runs brokers in new subdirectories of --log-dirs, and deletes them afterwards. The sweep
chooses the rate, the duration and the replication factor, whatever the workload file says.

Examples:
  # Find the best shard count and pinning for two drives.
  sakia bench sweep --log-dirs /mnt/a,/mnt/b --p99 20ms
  # Upload to a bucket, which adds the store threads to the search.
  sakia bench sweep --log-dirs /mnt/a --p99 100ms --bucket s3://my-wal/scratch --report sweep.html
  # Compare two shard counts under a bundled workload.
  sakia bench sweep --log-dirs /mnt/a --p99 50ms --shards 4,8 --pinning on --budget 3m \\
      --workload omb-100-partitions
  # Measure what batches, followers, consumers and TLS cost here, for `sakia cost model --host`.
  sakia bench sweep --log-dirs /mnt/a,/mnt/b --calibrate host.json";

type Properties = BTreeMap<String, String>;

/// This machine, and the broker config that the user has given.
pub struct Host {
    /// The CPUs in the affinity mask of this process.
    pub cpus: CpuTopology,
    pub resources: HostResources,
    pub properties: Properties,
    /// The environment variables that would configure a broker. `properties` already has their values.
    pub config_variables: Vec<String>,
}

/// The arguments that configure a broker. The binary supplies those of `sakia server`.
pub trait HostSelection: Args {
    /// Inspects the machine, and reads the config that the arguments name.
    ///
    /// # Errors
    /// [`BenchError::Invalid`] if the config is unreadable or invalid.
    fn inspect(&self) -> Result<Host, BenchError>;
}

/// The arguments of `sakia bench sweep`, apart from the broker's config.
#[derive(Args)]
pub struct SweepArgs {
    /// Existing directories on the drives to measure, one per drive
    #[arg(long, value_name = "DIR,…", value_delimiter = ',', required = true)]
    log_dirs: Vec<PathBuf>,
    /// Limit on the p99 latency: from end to end, or of producing if the workload has no consumers
    #[arg(long, value_name = "TIME", value_parser = parse::duration, required_unless_present = "calibrate")]
    p99: Option<Duration>,
    /// Instead of searching for settings, measure the CPU time of many kinds of load, and write it to this file for
    /// `sakia cost model --host`; only the options for records and --budget apply
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["p99", "shards", "pinning", "store_threads", "bucket", "replicas", "tls", "report"])]
    calibrate: Option<PathBuf>,
    /// Brokers in a trial, which share the CPUs and drives, and each have a replica of every partition
    #[arg(long, value_name = "N", default_value = "1")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=u64::from_usize(BROKERS_MAX)))]
    replicas: usize,
    /// Use TLS for the clients and the followers
    #[arg(long)]
    tls: bool,
    /// Workload file in TOML, or the name of a bundled workload; options override its keys [default: LZ4 batches, with
    /// consumers]
    #[arg(short, long, value_name = "FILE|NAME")]
    workload: Option<String>,
    /// Shard counts to try [default: the broker's default, and up to four smaller ones]
    #[arg(long, value_name = "N,…", value_delimiter = ',')]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=64))]
    shards: Vec<usize>,
    /// Whether to pin the shards and the combiner to CPUs
    #[arg(long, value_name = "on|off,…", value_delimiter = ',', default_value = "off,on")]
    #[arg(value_parser = PossibleValuesParser::new(["on", "off"]).map(|value| value == "on"))]
    pinning: Vec<bool>,
    /// Store thread counts to try; without --bucket, this selects the bundled bucket [default: the broker's default,
    /// and one other]
    #[arg(long, value_name = "N,…", value_delimiter = ',')]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=16))]
    store_threads: Vec<usize>,
    /// Upload every record to a temporary prefix below this URL, or to a local `sakia bucket` [default: no uploads]
    #[arg(long, value_name = "URL|bundled")]
    bucket: Option<String>,
    /// Time limit for all trials together; a longer one measures each rate for longer
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse::duration)]
    budget: Duration,
    /// Write an HTML report to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    settings: Settings,
}

impl SweepArgs {
    /// Returns the arguments of a sweep of the default workload and combinations.
    pub fn new(log_dirs: Vec<PathBuf>, p99: Duration, bucket: Option<String>, budget: Duration) -> Self {
        Self {
            log_dirs,
            p99: Some(p99),
            calibrate: None,
            replicas: 1,
            tls: false,
            workload: None,
            shards: Vec::new(),
            pinning: vec![false, true],
            store_threads: Vec::new(),
            bucket,
            budget,
            report: None,
            json: false,
            settings: Settings::default(),
        }
    }
}

/// Returns the options for those settings of a workload that a sweep leaves to the user.
pub(crate) fn workload_options() -> Vec<Arg> {
    const EXCLUDED: &str = "duration warmup verify topic client-rack replication-factor rate rack-aware";
    let mut options = options::for_mode(Mode::Produce);
    options.retain(|option| !EXCLUDED.split(' ').any(|name| option.get_id() == name));
    options.extend(options::for_mode(Mode::EndToEnd).into_iter().filter(|option| option.get_id() == "consumers"));
    let with_help = |option: Arg| match option.get_id().as_str() {
        "threads" => option.help("Threads that generate load [default: one per CPU of the load generator]"),
        "partitions" => option.help("Partitions per topic [default: 4 per shard of the largest trial, at least 12]"),
        "connections" => option.help("Number of producers [default: 2 per shard of the largest trial, at least 4]"),
        "consumers" => option.help(
            "Number of consumers that share the partitions [default: one per CPU of the load generator, or as in \
             --workload]",
        ),
        "compression" => {
            option.help("Compression of batches: none, gzip, snappy, lz4 or zstd [default: lz4, or as in --workload]")
        }
        "compressibility" => {
            option.help("Fraction of a value that compression can remove [default: 0.7, or as in --workload]")
        }
        "max-bytes" => option.help(
            "End each trial after writing this much: a size, `unlimited`, or `auto`, which is a fifth of the free disk \
             with the bundled bucket or a topic's own retention, and otherwise unlimited [default: auto]",
        ),
        _ => option,
    };
    options.into_iter().map(with_help).collect()
}

/// Runs a sweep and prints its result.
pub(crate) fn run(args: &SweepArgs, host: Host, print: Print) -> Result<(), BenchError> {
    args.report.as_deref().map(|path| check_writable("--report", path)).transpose()?;
    let interrupt = watch_signals().map_err(|error| BenchError::with_context("failed to handle signals", error))?;
    if let Some(path) = &args.calibrate {
        return calibration::run(args, &host, path, &interrupt, print);
    }
    measure(args, host, &interrupt, |result| {
        // A failure of one output does not suppress the other.
        let saved = args.report.as_ref().map_or(Ok(()), |path| {
            fs::write(path, report::render(result)?)
                .map_err(|error| BenchError::with_context(format!("failed to write {}", path.display()), error))
        });
        if args.json {
            print(&(serde_json::to_string(result).expect("a result can be represented in JSON") + "\n"))?;
        } else {
            print(&result.to_text())?;
        }
        saved
    })
}

/// Runs a sweep and passes its result to `output`. Afterwards, the calling thread runs only on the CPUs of the load
/// generator.
///
/// # Errors
/// [`BenchError::Invalid`] if the sweep cannot start, [`BenchError::Failed`] if no trial finds a rate or if the objects
/// in the bucket cannot be deleted, and the error of `output`.
pub fn measure(
    args: &SweepArgs,
    host: Host,
    interrupt: &AtomicBool,
    output: impl FnOnce(&SweepResult) -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let started = Instant::now();
    crate::load::check_io_uring()?;
    let plan = Plan::new(args, host, scratch::least_free_bytes(&args.log_dirs)?)?;
    let bucket = Bucket::open(args)?;
    let mut result = SweepResult::new(&plan, &bucket);

    let mut progress = Progress::new(Some(args.budget));
    let count = plan.trials_max;
    let step = format::duration(plan.workload.warmup + plan.workload.duration);
    progress.print(&format!("{} on {}, {step} per rate\n", quantity(count, "trial"), plan.host.cpus));
    if let Bucket::External(scratch) = &bucket {
        progress.print(&format!("uploading to the temporary prefix {}\n", scratch.url));
    }
    'rounds: for round in 1..=advice::ROUNDS {
        let combinations = if round == 1 { plan.combinations.clone() } else { result.combinations_to_repeat() };
        for combination in combinations {
            let index = result.trials.len();
            // The time that a trial does not need goes to the later ones.
            let remaining = args.budget.saturating_sub(started.elapsed());
            let deadline = Instant::now() + remaining / u32::try_from(count - index).unwrap_or(u32::MAX);
            let name = format!("trial {} of {count}", index + 1);
            let trial = Trial::new(combination, round);
            let trial = trial::run(&plan, trial, &bucket, deadline, interrupt, &mut |status| {
                progress.set_elapsed(started.elapsed());
                progress.update(format!("{name}: {status}"));
            });
            if interrupt.load(Ordering::Relaxed) {
                result.interrupted = true;
                break 'rounds;
            }
            progress.print(&format!("{name} ({combination}): {}\n", trial.outcome()));
            result.add(trial);
            // The deletion at the end covers what this one leaves, and reports a failure.
            let _ = bucket.empty();
        }
    }
    drop(progress);

    let written = output(&result);
    // Closing takes seconds, in which a second Ctrl-C ends the process, so it follows the outputs.
    bucket.close()?;
    written?;
    match result.advice {
        Some(_) => Ok(()),
        None if result.interrupted => Err(BenchError::new("interrupted before a trial had found a rate")),
        None if result.trials.iter().all(|trial| trial.failure.is_some()) => {
            Err(BenchError::new("all trials failed; the result lists the reasons"))
        }
        None => Err(BenchError::new("no trial found a rate within the p99 limit")),
    }
}
