//! Plans a sweep: its combinations, their CPUs, the workload, and the limits on time and disk space.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use sakia_admin::format::{self, quantity};
use sakia_config::{BrokerConfig, CpuList, CpuTopology};
use serde::Serialize;
use usize_cast::FromUsize;

use super::{Host, Properties, SweepArgs};
use crate::error::BenchError;
use crate::runner::FREE_SPACE_DIVISOR;
use crate::settings::{self, Draft, Mode, Section, Settings};
use crate::units::{exact_duration, to_f64};
use crate::workload::{ByteLimit, Workload};

/// The prefixes of the keys that trials take from the user's config. Other keys could connect a trial to the user's
/// cluster or buckets, or lock the load generator out.
const INHERITED_KEYS: &str =
    "compression. fetch. io. log.flush. log.index. log.journal. memory. message. queued. shard.balance. socket.";
const INHERITED_WAL_KEYS: &str = "remote.wal.compression. remote.wal.log.manager. remote.wal.put. \
                                  remote.wal.storage.request.";

/// The time that a trial needs to start and to clean up.
const TRIAL_OVERHEAD: Duration = Duration::from_secs(4);
/// The number of rates for which a trial has time. That suffices for a result above a quarter of the unthrottled rate.
const STEPS_PER_TRIAL: u32 = 8;
/// The bounds of the time per rate, including the warm-up.
const STEP_MIN: Duration = Duration::from_secs(1);
const STEP_MAX: Duration = Duration::from_secs(30);

const DEFAULT_SHARD_COUNTS: usize = 5;
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// The broker settings that a sweep varies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Combination {
    pub(super) shards: usize,
    pub(super) is_pinned: bool,
    /// `None` if nothing is uploaded.
    pub(super) store_threads: Option<usize>,
}

impl Combination {
    /// Describes everything but the number of shards.
    pub(super) fn variant(&self) -> String {
        let pinning = if self.is_pinned { "pinned" } else { "not pinned" };
        match self.store_threads {
            Some(threads) => format!("{pinning}, {}", quantity(threads, "store thread")),
            None => pinning.to_owned(),
        }
    }
}

impl fmt::Display for Combination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", quantity(self.shards, "shard"), self.variant())
    }
}

/// The division of the CPUs between the broker and the load generator, which also hosts the bundled bucket.
pub(super) struct CpuDivision {
    all: CpuTopology,
    pub(super) broker: CpuList,
    pub(super) generator: CpuList,
}

impl CpuDivision {
    /// Gives the last quarter of the physical cores to the generator. A single core is shared.
    fn new(all: &CpuTopology) -> Self {
        let cores: BTreeSet<usize> = all.cpus().iter().map(|cpu| cpu.core).collect();
        let last: Vec<usize> = cores.iter().rev().take((cores.len() / 4).max(1)).copied().collect();
        let cpus_where = |is_last: bool| -> CpuList {
            all.cpus().iter().filter(|cpu| last.contains(&cpu.core) == is_last).map(|cpu| cpu.id).collect()
        };
        let broker = if cores.len() > 1 { cpus_where(false) } else { all.online() };
        Self { all: all.clone(), broker, generator: cpus_where(true) }
    }

    /// Returns the CPUs of a broker. It also gets those of the generator if its own are too few for its shards.
    pub(super) fn of_broker(&self, shards: usize) -> CpuList {
        if shards <= self.broker.len() { self.broker.clone() } else { self.all.online() }
    }

    pub(super) fn is_shared(&self, shards: usize) -> bool {
        self.of_broker(shards).iter().any(|cpu| self.generator.contains(cpu))
    }

    /// Returns the broker config that selects a combination.
    pub(super) fn properties(&self, combination: &Combination) -> Result<Properties, BenchError> {
        let Combination { shards, is_pinned, store_threads } = *combination;
        let mut pairs = vec![("shards", shards.to_string())];
        pairs.extend(store_threads.map(|threads| ("remote.wal.store.threads", threads.to_string())));
        if is_pinned {
            let usable = self.all.restricted_to(&self.of_broker(shards));
            let pinned = usable.restricted_to(&usable.select(shards));
            if pinned.cpus().len() < shards {
                let cpus = quantity(pinned.cpus().len(), "CPU");
                return Err(BenchError::new(format!("cannot pin {shards} shards to {cpus}")));
            }
            pairs.push(("shard.cpus", pinned.online().to_string()));
            let spare = usable.cpus().iter().find(|cpu| pinned.cpus().iter().all(|shard| shard.core != cpu.core));
            if let (Some(cpu), Some(_)) = (spare, store_threads) {
                pairs.push(("combiner.cpu", cpu.id.to_string()));
            }
        } else {
            pairs.push(("shard.cpus", "none".to_owned()));
        }
        Ok(pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
    }
}

pub(super) struct Plan {
    pub(super) host: Host,
    pub(super) cpus: CpuDivision,
    pub(super) combinations: Vec<Combination>,
    pub(super) log_dirs: Vec<PathBuf>,
    /// The load of every trial. Its warm-up and duration apply to each rate.
    pub(super) workload: Workload,
    pub(super) p99_limit: Duration,
    /// The broker config that all trials share.
    pub(super) properties: Properties,
    /// The keys of the user's config that the trials do not use.
    pub(super) ignored_keys: Vec<String>,
}

impl Plan {
    /// `free_bytes` is the free space of the fullest log directory.
    pub(super) fn new(args: &SweepArgs, host: Host, free_bytes: u64) -> Result<Self, BenchError> {
        let cpus = CpuDivision::new(&host.cpus);
        let combinations = combinations(args, &cpus, host.resources.cpus);
        let shards_max = combinations.iter().map(|combination| combination.shards).max().unwrap_or(1);
        let mut workload = workload(args, shards_max, cpus.generator.len())?;
        let step = step_time(args.budget, combinations.len())?;
        workload.warmup = step / 4;
        workload.duration = step - workload.warmup;
        settings::validate(&workload, true)?;

        let prefixes = || INHERITED_KEYS.split(' ').chain(INHERITED_WAL_KEYS.split(' '));
        let (mut properties, ignored): (Properties, Properties) =
            host.properties.clone().into_iter().partition(|(key, _)| prefixes().any(|start| key.starts_with(start)));
        let partitions = u64::from_usize(workload.topics.count) * u64::from(workload.topics.partitions);
        let journals = u64::from_usize(shards_max) * journal_bytes(&properties)?;
        properties.extend(retention(free_bytes, journals, partitions)?);
        // Retention does not bound the objects of the bundled bucket in time, or a topic with a retention of its own.
        let has_own_retention = ["retention.bytes", "segment.bytes", "internal.segment.bytes", "cleanup.policy"]
            .iter()
            .any(|key| workload.topics.configs.contains_key(*key));
        if workload.max_bytes == ByteLimit::Auto && !has_own_retention && !args.uses_bundled_bucket() {
            workload.max_bytes = ByteLimit::Unlimited;
        }
        let log_dirs = args.log_dirs.clone();
        let ignored_keys = ignored.into_keys().collect();
        Ok(Self { host, cpus, combinations, log_dirs, workload, p99_limit: args.p99, properties, ignored_keys })
    }
}

impl SweepArgs {
    pub(super) fn uses_bundled_bucket(&self) -> bool {
        self.bucket.as_ref().map_or(!self.store_threads.is_empty(), |bucket| bucket == "bundled")
    }

    fn uploads(&self) -> bool {
        self.bucket.is_some() || self.uses_bundled_bucket()
    }
}

/// `quota_cpus` is the number of CPUs that the cgroup and the affinity mask allow.
fn combinations(args: &SweepArgs, cpus: &CpuDivision, quota_cpus: usize) -> Vec<Combination> {
    let broker_cpus = cpus.broker.len().min(quota_cpus);
    let mut shard_counts: BTreeSet<usize> = args.shards.iter().copied().collect();
    if shard_counts.is_empty() {
        // The combiner and the store threads get a quarter of the broker's CPUs.
        let most = if args.uploads() { broker_cpus - broker_cpus / 4 } else { broker_cpus };
        // A second shard is worth a trial even if it shares its CPU with the generator.
        let most = most.clamp(quota_cpus.min(2), 64);
        let smaller = (0..6).rev().map(|exponent| 1 << exponent).filter(|shards| *shards < most);
        shard_counts = std::iter::once(most).chain(smaller).take(DEFAULT_SHARD_COUNTS).collect();
    }
    let mut store_threads: BTreeSet<Option<usize>> = args.store_threads.iter().copied().map(Some).collect();
    if store_threads.is_empty() {
        let most = (broker_cpus / 4).clamp(2, 16);
        store_threads = if args.uploads() { [Some(most / 2), Some(most)].into() } else { [None].into() };
    }
    let pinning: BTreeSet<bool> = args.pinning.iter().copied().collect();
    let mut combinations = Vec::new();
    for shards in shard_counts {
        for &is_pinned in &pinning {
            combinations.extend(store_threads.iter().map(|&store_threads| Combination {
                shards,
                is_pinned,
                store_threads,
            }));
        }
    }
    combinations
}

/// Returns the user's workload, with defaults that can keep `shards` busy, as a load for one new broker.
fn workload(args: &SweepArgs, shards: usize, generator_cpus: usize) -> Result<Workload, BenchError> {
    let file = args.workload.as_deref().map(Settings::load).transpose()?.unwrap_or_default();
    let has_consumers = file.has(Section::Consumers) || args.settings.has(Section::Consumers);
    let mut draft = Draft::new(if has_consumers { Mode::EndToEnd } else { Mode::Produce });
    let partitions = (4 * shards).max(12);
    let connections = (2 * shards).max(4);
    let defaults = format!("threads = {generator_cpus}\npartitions = {partitions}\nconnections = {connections}");
    for layer in [&Settings::parse("the defaults", &defaults)?, &file, &args.settings] {
        draft.apply(layer)?;
    }
    let mut workload = draft.finish()?;
    if !workload.topics.names.is_empty() || workload.backlog.is_some() || workload.verify {
        return Err(BenchError::invalid("the workload of a sweep cannot have the keys `topic`, `backlog` or `verify`"));
    }
    workload.topics.replication_factor = Some(1);
    workload.topics.configs.remove("min.insync.replicas");
    if args.uploads() {
        // In the other mode, a partition without followers uploads nothing.
        workload.topics.configs.insert("remote.wal.ack".to_owned(), "object".to_owned());
    }
    Ok(workload)
}

/// Returns the time per rate with which `trials` fit into the budget.
fn step_time(budget: Duration, trials: usize) -> Result<Duration, BenchError> {
    let count = u32::try_from(trials).unwrap_or(u32::MAX);
    let step = (budget / count).saturating_sub(TRIAL_OVERHEAD) / STEPS_PER_TRIAL;
    if step < STEP_MIN {
        return Err(BenchError::Invalid(format!(
            "--budget must be at least {} for {}; raise it, or try fewer values of --shards, --pinning or \
             --store-threads",
            exact_duration((TRIAL_OVERHEAD + STEP_MIN * STEPS_PER_TRIAL) * count),
            quantity(trials, "trial")
        )));
    }
    let tenths = (step.min(STEP_MAX).as_millis() / 100).try_into().expect("the step is bounded");
    Ok(Duration::from_millis(100) * tenths)
}

/// Checks the inherited keys, and returns the size of one journal.
fn journal_bytes(inherited: &Properties) -> Result<u64, BenchError> {
    let mut properties = inherited.clone();
    properties.extend(super::broker::identity(0, 1));
    let (config, _) =
        BrokerConfig::from_properties(&properties).map_err(|error| BenchError::invalid(error.to_string()))?;
    Ok(u64::from_usize(config.journal_bytes))
}

/// Returns the retention that keeps the journals and the partitions within a fifth of the free space.
fn retention(free_bytes: u64, journal_bytes: u64, partitions: u64) -> Result<Properties, BenchError> {
    // A partition retains two segments and writes a third. The fourth is for what arrives between two checks.
    let segments = 4 * partitions;
    let segment_bytes = (free_bytes / FREE_SPACE_DIVISOR).saturating_sub(journal_bytes) / segments;
    if segment_bytes < SEGMENT_BYTES_MIN {
        return Err(BenchError::Invalid(format!(
            "each of --log-dirs needs {} of free space, but one has only {}; free some, or use fewer shards or \
             partitions",
            format::bytes(to_f64((journal_bytes + segments * SEGMENT_BYTES_MIN) * FREE_SPACE_DIVISOR)),
            format::bytes(to_f64(free_bytes))
        )));
    }
    let segment_bytes = segment_bytes.min(SEGMENT_BYTES_MAX);
    let pairs = [
        ("log.segment.bytes", segment_bytes),
        ("log.retention.bytes", 2 * segment_bytes),
        ("log.retention.check.interval.ms", 250),
    ];
    Ok(pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_string())).collect())
}

#[cfg(test)]
pub(super) mod tests {
    use clap::Parser;
    use sakia_config::HostResources;

    use super::*;

    #[derive(Parser)]
    #[command(args = crate::sweep::workload_options())]
    struct Cli {
        #[command(flatten)]
        args: SweepArgs,
    }

    /// Returns a machine on which CPU `n` and CPU `n + cores` are siblings.
    fn host(cores: usize, cpus: usize) -> Host {
        let topology =
            CpuTopology::from_sysfs(&|path| match path.to_str()?.strip_prefix("/sys/devices/system/cpu/")? {
                "online" => Some(format!("0-{}", cpus - 1)),
                file => {
                    let cpu: usize =
                        file.strip_prefix("cpu")?.strip_suffix("/topology/thread_siblings_list")?.parse().ok()?;
                    Some((cpu % cores).to_string())
                }
            });
        let resources = HostResources { cpus, memory_bytes: 64 << 30 };
        Host { cpus: topology.unwrap(), resources, properties: Properties::new(), config_variables: Vec::new() }
    }

    fn plan_on(host: Host, options: &str) -> Result<Plan, BenchError> {
        let line = format!("sweep --log-dirs /d --p99 20ms {options}");
        Plan::new(&Cli::parse_from(line.split_whitespace()).args, host, 100 << 30)
    }

    pub(in crate::sweep) fn plan(cores: usize, cpus: usize, options: &str) -> Plan {
        plan_on(host(cores, cpus), options).unwrap()
    }

    fn properties(plan: &Plan) -> Vec<String> {
        let text = |combination| match plan.cpus.properties(combination) {
            Ok(properties) => properties.iter().map(|(key, value)| format!("{key}={value} ")).collect(),
            Err(error) => error.to_string(),
        };
        plan.combinations.iter().map(text).collect()
    }

    #[test]
    fn default_shard_counts_follow_the_cpus() {
        let shards = |cores, cpus, options: &str| -> Vec<usize> {
            let plan = plan(cores, cpus, &format!("--pinning on {options}"));
            plan.combinations.iter().map(|combination| combination.shards).collect()
        };
        assert_eq!([shards(1, 1, ""), shards(2, 2, ""), shards(8, 8, "")], [&[1][..], &[1, 2], &[1, 2, 4, 6]]);
        assert_eq!(shards(32, 64, ""), [4, 8, 16, 32, 48]);
        assert_eq!(shards(8, 16, "--store-threads 2"), [1, 2, 4, 8, 9]);
    }

    #[test]
    fn generator_gets_whole_cores_and_the_combiner_a_spare_one() {
        let plan = plan(4, 8, "--shards 2,4 --pinning on --store-threads 1");
        assert_eq!([plan.cpus.broker.to_string(), plan.cpus.generator.to_string()], ["0-2,4-6", "3,7"]);
        let expected = [
            "combiner.cpu=2 remote.wal.store.threads=1 shard.cpus=0-1 shards=2 ",
            "remote.wal.store.threads=1 shard.cpus=0-2,4 shards=4 ",
        ];
        assert_eq!(properties(&plan), expected);
    }

    #[test]
    fn small_machine_shares_its_cpus() {
        let two = plan(2, 2, "--shards 3,2");
        assert_eq!([1, 2].map(|shards| two.cpus.is_shared(shards)), [false, true]);
        assert_eq!(
            properties(&two)[1..],
            ["shard.cpus=0-1 shards=2 ", "shard.cpus=none shards=3 ", "cannot pin 3 shards to 2 CPUs"]
        );
        assert!(plan(1, 2, "").cpus.is_shared(1));
    }

    #[test]
    fn keys_that_name_the_users_cluster_are_not_inherited() {
        let foreign =
            ["cluster.id", "log.dirs", "metadata.log.dir", "remote.log.storage.url", "remote.wal.storage.url"];
        let mut host = host(2, 2);
        host.properties = foreign.iter().map(|key| ((*key).to_owned(), "production".to_owned())).collect();
        host.properties.insert("memory.budget.bytes".to_owned(), "2GiB".to_owned());
        let plan = plan_on(host, "").unwrap();
        assert_eq!(plan.ignored_keys, foreign);
        assert_eq!(plan.properties["memory.budget.bytes"], "2GiB");
        assert!(foreign.iter().all(|key| !plan.properties.contains_key(*key)));
    }

    #[test]
    fn workload_overrides_the_defaults_and_the_budget_sets_its_times() {
        let workload = plan(32, 64, "--shards 16 --workload omb-16-partitions --threads 3 --budget 72s").workload;
        assert_eq!((workload.topics.partitions, workload.threads, workload.consumer.is_some()), (16, 3, true));
        assert_eq!([workload.warmup, workload.duration], [1, 3].map(Duration::from_secs));
        let workload = plan(32, 64, "--shards 16").workload;
        assert_eq!((workload.topics.partitions, workload.threads, workload.consumer.is_some()), (64, 16, false));
        let error = plan_on(host(2, 2), "--budget 47s").err().unwrap().to_string();
        assert!(error.contains("at least 48s for 4 trials"), "{error}");
    }

    #[test]
    fn disk_use_is_bounded_by_retention_or_else_by_the_byte_limit() {
        assert_eq!(retention(50_000 << 20, 400 << 20, 12).unwrap()["log.retention.bytes"], (400 << 20).to_string());
        assert!(retention(2000 << 20, 400 << 20, 12).is_err());
        let limits = ["", "--bucket bundled", "--topic-config retention.bytes=-1"];
        let limits = limits.map(|options| plan(2, 2, options).workload.max_bytes);
        assert_eq!(limits, [ByteLimit::Unlimited, ByteLimit::Auto, ByteLimit::Auto]);
    }
}
