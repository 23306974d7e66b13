//! Plans a sweep: its combinations, their CPUs, the workload, and the limits on time and disk space.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use sakia_admin::format::{self, quantity};
use sakia_config::{
    BrokerConfig, CpuLayout, CpuList, CpuTopology, HostResources, LayoutWarning, Neighbors, UnpinnedReason,
};
use serde::Serialize;
use usize_cast::FromUsize;

use super::advice::{FINALISTS_MAX, ROUNDS};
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
/// The number of rates that the budget allows per trial on average. Most searches need fewer, and leave their remaining
/// time to later trials.
const STEPS_PER_TRIAL: u32 = 16;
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
    /// Returns the broker config that selects this combination. The broker chooses the CPUs within its affinity mask,
    /// so the config also suits a broker that has the whole host.
    pub(super) fn properties(&self) -> Properties {
        let cpus = if self.is_pinned { "dedicated" } else { "none" };
        let mut pairs = vec![("shards", self.shards.to_string()), ("shard.cpus", cpus.to_owned())];
        pairs.extend(self.store_threads.map(|threads| ("remote.wal.store.threads", threads.to_string())));
        pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// Returns a sort key that grows with the difference from `defaults`. A difference in store threads counts most,
    /// because those threads also serve downloads, which no trial measures. Of two combinations that differ equally,
    /// the one with fewer threads has the lower key.
    pub(super) fn distance_from(&self, defaults: &Self) -> impl Ord + use<> {
        (
            self.store_threads.unwrap_or(0).abs_diff(defaults.store_threads.unwrap_or(0)),
            self.shards.abs_diff(defaults.shards),
            self.is_pinned != defaults.is_pinned,
            self.store_threads,
            self.shards,
        )
    }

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
    pub(super) fn new(all: &CpuTopology) -> Self {
        let cores: BTreeSet<usize> = all.cpus().iter().map(|cpu| cpu.core).collect();
        let last: Vec<usize> = cores.iter().rev().take((cores.len() / 4).max(1)).copied().collect();
        let cpus_where = |is_last: bool| -> CpuList {
            all.cpus().iter().filter(|cpu| last.contains(&cpu.core) == is_last).map(|cpu| cpu.id).collect()
        };
        let broker = if cores.len() > 1 { cpus_where(false) } else { all.online() };
        Self { all: all.clone(), broker, generator: cpus_where(true) }
    }

    /// Returns whether a broker can run, and pin its shards if it is to, without the CPUs of the generator.
    fn can_separate(&self, config: &BrokerConfig) -> bool {
        self.broker != self.generator
            && config.shards <= self.broker.len()
            && self.find_pinning_obstacle(config, &self.broker).is_none()
    }

    /// Returns why a broker with the affinity mask `allowed` would not pin its shards despite `shard.cpus=dedicated`.
    fn find_pinning_obstacle(&self, config: &BrokerConfig, allowed: &CpuList) -> Option<UnpinnedReason> {
        let layout = CpuLayout::plan(config, &self.all, allowed, Neighbors::default());
        layout.expect("the config names no CPU").warnings.into_iter().find_map(|warning| match warning {
            LayoutWarning::NotPinned(reason) => Some(reason),
            _ => None,
        })
    }
}

pub(super) struct Plan {
    pub(super) host: Host,
    pub(super) cpus: CpuDivision,
    /// Whether the broker also gets the CPUs of the load generator. Trials are comparable only on the same CPUs, so
    /// this applies to all of them if one needs it.
    pub(super) shares_cpus: bool,
    pub(super) combinations: Vec<Combination>,
    /// The reason why a broker on this host would not pin the first combination that was left out.
    pub(super) pinning_obstacle: Option<UnpinnedReason>,
    /// What a broker with the whole host chooses by itself.
    pub(super) defaults: Combination,
    /// The number of trials in all rounds, unless there are too few finalists.
    pub(super) trials_max: usize,
    pub(super) log_dirs: Vec<PathBuf>,
    /// The number of brokers in a trial, each of which has a replica of every partition.
    pub(super) replicas: usize,
    pub(super) has_tls: bool,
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
        let Some(p99_limit) = args.p99.filter(|limit| !limit.is_zero()) else {
            return Err(BenchError::invalid("--p99 must be greater than zero"));
        };
        if args.replicas > 1 && !args.pinning.contains(&false) {
            return Err(BenchError::invalid(
                "--pinning on is impossible with --replicas, whose brokers share the CPUs",
            ));
        }
        let (mut properties, ignored) = shared_properties(args, &host, args.replicas)?;
        let cpus = CpuDivision::new(&host.cpus);
        let broker_resources = HostResources { cpus: cpus.broker.len().min(host.resources.cpus), ..host.resources };
        let defaults = broker_config(args, host.resources, properties.clone())?;
        let fitting_shards = broker_config(args, broker_resources, properties.clone())?.shards;
        let config_of = |combination: &Combination| {
            let selected = properties.clone().into_iter().chain(combination.properties()).collect();
            broker_config(args, host.resources, selected)
        };

        let store_threads = args.uploads().then_some(defaults.wal.store_threads);
        let pinned = Combination { shards: defaults.shards, is_pinned: true, store_threads };
        let is_pinned = cpus.find_pinning_obstacle(&config_of(&pinned)?, &host.cpus.online()).is_none();
        let default_combination = Combination { is_pinned, ..pinned };

        let mut combinations = Vec::new();
        let mut shares_cpus = false;
        let mut pinning_obstacle = None;
        for combination in candidates(args, defaults.shards, fitting_shards, defaults.wal.store_threads) {
            let config = config_of(&combination)?;
            match cpus.find_pinning_obstacle(&config, &host.cpus.online()) {
                None => {
                    shares_cpus |= !cpus.can_separate(&config);
                    combinations.push(combination);
                }
                Some(reason) => pinning_obstacle = pinning_obstacle.or(Some(reason)),
            }
        }
        let Some(shards_max) = combinations.iter().map(|combination| combination.shards).max() else {
            let reason = pinning_obstacle.expect("only an obstacle to pinning leaves out a combination");
            return Err(BenchError::Invalid(format!("--pinning on is impossible, because {reason}")));
        };
        let mut workload = workload(args, shards_max, cpus.generator.len())?;
        let finalists = if combinations.len() > 1 { combinations.len().min(FINALISTS_MAX) } else { 0 };
        let trials_max = combinations.len() + (ROUNDS - 1) * finalists;
        let step = step_time(args.budget, trials_max)?;
        workload.warmup = step / 4;
        workload.duration = step - workload.warmup;
        settings::validate(&workload, true)?;

        let partitions = u64::from_usize(workload.topics.count) * u64::from(workload.topics.partitions);
        let journals = u64::from_usize(shards_max * defaults.memory.default_journal_bytes(shards_max));
        properties.extend(retention(free_bytes / u64::from_usize(args.replicas), journals, partitions)?);
        // Retention does not bound the objects of the bundled bucket in time, or a topic with a retention of its own.
        let has_own_retention = ["retention.bytes", "segment.bytes", "internal.segment.bytes", "cleanup.policy"]
            .iter()
            .any(|key| workload.topics.configs.contains_key(*key));
        if workload.max_bytes == ByteLimit::Auto && !has_own_retention && !args.uses_bundled_bucket() {
            workload.max_bytes = ByteLimit::Unlimited;
        }
        Ok(Self {
            host,
            cpus,
            shares_cpus,
            combinations,
            pinning_obstacle,
            defaults: default_combination,
            trials_max,
            log_dirs: args.log_dirs.clone(),
            workload,
            replicas: args.replicas,
            has_tls: args.tls,
            p99_limit,
            properties,
            ignored_keys: ignored.into_keys().collect(),
        })
    }

    /// Returns the affinity mask of the trials' brokers.
    pub(super) fn broker_cpus(&self) -> CpuList {
        if self.shares_cpus { self.cpus.all.online() } else { self.cpus.broker.clone() }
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

/// Divides the user's config into the properties that `brokers` brokers on this host get, and the ignored ones.
pub(super) fn shared_properties(
    args: &SweepArgs,
    host: &Host,
    brokers: usize,
) -> Result<(Properties, Properties), BenchError> {
    let prefixes = || INHERITED_KEYS.split(' ').chain(INHERITED_WAL_KEYS.split(' '));
    let (mut properties, ignored): (Properties, Properties) =
        host.properties.clone().into_iter().partition(|(key, _)| prefixes().any(|start| key.starts_with(start)));
    if brokers > 1 {
        let share = HostResources { memory_bytes: host.resources.memory_bytes / brokers, ..host.resources };
        let budget_bytes = broker_config(args, share, properties.clone())?.memory.budget_bytes;
        properties.insert("memory.budget.bytes".to_owned(), budget_bytes.to_string());
    }
    Ok((properties, ignored))
}

/// Returns the config of a trial's broker with these properties, as far as it concerns threads and journals.
fn broker_config(
    args: &SweepArgs,
    resources: HostResources,
    mut properties: Properties,
) -> Result<BrokerConfig, BenchError> {
    properties.extend(super::broker::identity(1, "PLAINTEXT", 0, 1));
    if args.uploads() {
        properties.insert("remote.wal.storage.url".to_owned(), "s3://sweep".to_owned());
    }
    let (config, _) =
        BrokerConfig::for_host(resources, &properties).map_err(|error| BenchError::invalid(error.to_string()))?;
    Ok(config)
}

/// Returns every combination of the values to try. A broker chooses `default_shards` and `default_store_threads` if it
/// has the whole host, and `fitting_shards` if it has the CPUs that the generator leaves to it.
fn candidates(
    args: &SweepArgs,
    default_shards: usize,
    fitting_shards: usize,
    default_store_threads: usize,
) -> Vec<Combination> {
    let mut shard_counts: BTreeSet<usize> = args.shards.iter().copied().collect();
    if shard_counts.is_empty() {
        shard_counts = [default_shards, fitting_shards].into();
        let smaller = (0..6).rev().map(|exponent| 1 << exponent).filter(|shards| *shards < fitting_shards);
        shard_counts.extend(smaller.take(DEFAULT_SHARD_COUNTS - shard_counts.len()));
    }
    let mut store_threads: BTreeSet<Option<usize>> = args.store_threads.iter().copied().map(Some).collect();
    if store_threads.is_empty() {
        let most = default_store_threads.max(2);
        store_threads = if args.uploads() { [Some(most / 2), Some(most)].into() } else { [None].into() };
    }
    let pinning: BTreeSet<bool> =
        args.pinning.iter().copied().filter(|is_pinned| !is_pinned || args.replicas == 1).collect();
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

/// Returns the user's workload, with defaults that can keep `shards` busy, as a load for a new cluster.
pub(super) fn workload(args: &SweepArgs, shards: usize, generator_cpus: usize) -> Result<Workload, BenchError> {
    let file = args.workload.as_deref().map(Settings::load).transpose()?.unwrap_or_default();
    let has_consumers =
        args.workload.is_none() || file.has(Section::Consumers) || args.settings.has(Section::Consumers);
    let mut draft = Draft::new(if has_consumers { Mode::EndToEnd } else { Mode::Produce });
    let partitions = (4 * shards).max(12);
    let connections = (2 * shards).max(4);
    let mut defaults = format!("threads = {generator_cpus}\npartitions = {partitions}\nconnections = {connections}\n");
    if args.workload.is_none() {
        // Most production traffic is compressed and has a reader, and both cost the shards CPU time.
        defaults += &format!("compression = 'lz4'\ncompressibility = 0.7\nconsumers = {generator_cpus}");
    }
    for layer in [&Settings::parse("the defaults", &defaults)?, &file, &args.settings] {
        draft.apply(layer)?;
    }
    let mut workload = draft.finish()?;
    if !workload.topics.names.is_empty() || workload.backlog.is_some() || workload.verify {
        return Err(BenchError::invalid("the workload of a sweep cannot have the keys `topic`, `backlog` or `verify`"));
    }
    workload.topics.replication_factor = args.replicas.try_into().ok();
    workload.topics.configs.remove("min.insync.replicas");
    if args.uploads() && args.replicas == 1 {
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

    /// Describes each trial, with the affinity mask of its broker.
    fn trials(plan: &Plan) -> Vec<String> {
        let describe = |combination| format!("{combination} on {}", plan.broker_cpus());
        plan.combinations.iter().map(describe).collect()
    }

    #[test]
    fn shard_counts_follow_the_cpus_and_end_with_the_brokers_default() {
        let shards = |cores, cpus, options: &str| -> Vec<usize> {
            let plan = plan(cores, cpus, &format!("--pinning off {options}"));
            assert_eq!(plan.combinations.last().unwrap().shards, plan.defaults.shards);
            plan.combinations.iter().map(|combination| combination.shards).collect()
        };
        assert_eq!([shards(1, 1, ""), shards(2, 2, ""), shards(8, 8, "")], [&[1][..], &[1, 2], &[1, 2, 4, 5, 7]]);
        assert_eq!(shards(32, 64, ""), [8, 16, 32, 42, 56]);
        assert_eq!(shards(8, 16, "--store-threads 2"), [1, 2, 4, 8, 10]);
    }

    #[test]
    fn store_thread_counts_include_the_brokers_default() {
        for (cpus, expected) in [(2, [Some(1), Some(2)]), (16, [Some(2), Some(4)])] {
            let plan = plan(cpus, cpus, "--shards 1 --pinning off --bucket bundled");
            let counts: Vec<_> = plan.combinations.iter().map(|combination| combination.store_threads).collect();
            assert_eq!(counts, expected);
            assert!(counts.contains(&plan.defaults.store_threads));
        }
    }

    #[test]
    fn replicas_share_the_memory_and_are_not_pinned() {
        let plan = plan(8, 8, "--replicas 2 --shards 4 --bucket bundled --store-threads 1");
        assert_eq!(trials(&plan), ["4 shards, not pinned, 1 store thread on 0-5"]);
        assert_eq!(plan.properties["memory.budget.bytes"], (8_u64 << 30).to_string());
        assert_eq!((plan.workload.topics.replication_factor, plan.workload.topics.configs.len()), (Some(2), 0));
        assert!(plan_on(host(8, 8), "--replicas 2 --pinning on").is_err());
    }

    #[test]
    fn p99_limit_of_zero_is_rejected() {
        let args = Cli::parse_from(["sweep", "--log-dirs", "/d", "--p99", "0ms"]).args;
        let error = Plan::new(&args, host(2, 2), 100 << 30).err().unwrap().to_string();
        assert!(error.contains("--p99"), "{error}");
    }

    #[test]
    fn generator_keeps_whole_cores_unless_the_broker_needs_them() {
        let smt = plan(4, 8, "--shards 4,5 --store-threads 2");
        assert_eq!(smt.cpus.generator.to_string(), "3,7");
        let expected = [
            "4 shards, not pinned, 2 store threads on 0-7",
            "4 shards, pinned, 2 store threads on 0-7",
            "5 shards, not pinned, 2 store threads on 0-7",
            "5 shards, pinned, 2 store threads on 0-7",
        ];
        assert_eq!(trials(&smt), expected);
        let unpinned = plan(4, 8, "--shards 5 --store-threads 2 --pinning off");
        assert_eq!(trials(&unpinned), ["5 shards, not pinned, 2 store threads on 0-2,4-6"]);
        assert!(plan(1, 2, "").shares_cpus);
    }

    #[test]
    fn combination_that_the_broker_would_not_pin_is_left_out() {
        let small = plan(2, 2, "");
        assert_eq!(
            trials(&small),
            ["1 shard, not pinned on 0-1", "1 shard, pinned on 0-1", "2 shards, not pinned on 0-1"]
        );
        assert_eq!(small.defaults.to_string(), "2 shards, not pinned");
        assert_eq!(plan(8, 8, "").defaults.to_string(), "7 shards, pinned");
        assert_eq!(small.pinning_obstacle, Some(UnpinnedReason::TooFewCpus { needed: 3, cpus: 2 }));

        // The quota covers the CPUs of a trial's broker, but not those of a broker with the whole host.
        let mut limited = host(8, 8);
        limited.resources.cpus = 6;
        let error = plan_on(limited, "--pinning on").err().unwrap().to_string();
        assert!(error.contains("quota covers only 6 of 8 CPUs"), "{error}");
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
        let workload = plan(32, 64, "--shards 16 --workload omb-16-partitions --threads 3 --budget 408s").workload;
        assert_eq!((workload.topics.partitions, workload.threads, workload.consumer.is_some()), (16, 3, true));
        assert_eq!([workload.warmup, workload.duration], [1, 3].map(Duration::from_secs));
        let workload = plan(32, 64, "--shards 16").workload;
        assert_eq!((workload.topics.partitions, workload.threads, workload.consumer.is_some()), (64, 16, true));
        assert_eq!(workload.producer.unwrap().compression, crate::workload::Compression::Lz4);
        let error = plan_on(host(2, 2), "--budget 179s").err().unwrap().to_string();
        assert!(error.contains("at least 3m for 9 trials"), "{error}");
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
