//! Decides on which CPUs the threads of a broker run.
//!
//! A pinned shard cannot move away from a busy CPU, and brokers that all chose the same CPUs would be much slower than
//! brokers that are not pinned. By default, shards are therefore pinned only if nothing suggests that the CPUs are
//! shared. [`UnpinnedReason`] lists the evidence that does.

use super::{Cpu, CpuList, CpuTopology};
use crate::host::{PINNING_CPUS_MIN, SHARDS_MAX};
use crate::values::invalid;
use crate::{BrokerConfig, ConfigError, ConfigValues};

const SHARD_CPUS: &str = "shard.cpus";
const COMBINER_CPU: &str = "combiner.cpu";

/// The value of `shard.cpus`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardCpus {
    /// The kernel schedules the shards.
    Unpinned,
    /// [`CpuLayout::plan`] chooses the CPUs, if the broker appears to have them to itself.
    Auto,
    /// Like `Auto`, but the operator has stated that the broker has its CPUs to itself.
    Dedicated,
    List(CpuList),
}

impl ShardCpus {
    pub fn of_shard(&self, shard: usize) -> Option<usize> {
        match self {
            Self::List(cpus) => cpus.get(shard).copied(),
            Self::Unpinned | Self::Auto | Self::Dedicated => None,
        }
    }
}

pub(crate) fn parse_shard_cpus(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let text = values.text(SHARD_CPUS);
    let reject = |reason: &str| invalid(SHARD_CPUS, text, reason);
    if matches!(text, "auto" | "dedicated") {
        config.shard_cpus = if text == "auto" { ShardCpus::Auto } else { ShardCpus::Dedicated };
        return Ok(());
    }
    let list = if text == "none" { "" } else { text };
    let cpus = list.parse::<CpuList>().map_err(|error| reject(&error.to_string()))?;
    if cpus.len() > SHARDS_MAX.into() {
        return Err(reject(&format!("must list at most {SHARDS_MAX} CPUs, but lists {}", cpus.len())));
    }
    config.shard_cpus = if cpus.is_empty() { ShardCpus::Unpinned } else { ShardCpus::List(cpus) };
    Ok(())
}

pub(crate) fn parse_combiner_cpu(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let text = values.text(COMBINER_CPU);
    if !text.is_empty() {
        config.combiner_cpu = Some(text.parse().map_err(|_| invalid(COMBINER_CPU, text, "must be a CPU number"))?);
    }
    Ok(())
}

/// What a process knows about the other users of its CPUs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Neighbors {
    /// Whether the process is in a container, from which it cannot see the other processes of the machine.
    pub are_hidden: bool,
    /// Whether the affinity mask of another broker overlaps with that of this process.
    pub has_broker: bool,
}

/// The CPUs of a broker's threads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CpuLayout {
    /// The CPU of each shard. It is empty if the shards are not pinned.
    pub shards: CpuList,
    /// The CPU of the combiner, if it is pinned.
    pub combiner: Option<usize>,
    /// The CPUs of all threads that are not pinned. They exclude those of pinned shards, and then the combiner's CPU
    /// and its SMT siblings, as far as enough CPUs remain: one for each store thread, or one without an object store.
    pub other_threads: CpuList,
    /// Why `shard.cpus=auto` does not pin the shards, if it does not.
    pub unpinned_reason: Option<UnpinnedReason>,
    /// The ways in which this layout wastes or oversubscribes CPUs.
    pub warnings: Vec<LayoutWarning>,
}

/// Why the shards are better left to the kernel's scheduler, and what the operator can do about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UnpinnedReason {
    #[error(
        "the cgroup's quota covers only {quota_cpus} of {cpus} CPUs, which other processes probably share; give the \
         broker a cpuset, such as that of Kubernetes' static CPU manager"
    )]
    Quota { quota_cpus: usize, cpus: usize },
    #[error("the broker has fewer than {PINNING_CPUS_MIN} CPUs, which its threads use best by sharing them")]
    SmallHost,
    #[error(
        "the shards and the other threads need {needed} CPUs, but the broker has {cpus}; lower `shards` or \
         remote.wal.store.threads"
    )]
    TooFewCpus { needed: usize, cpus: usize },
    #[error(
        "the broker's container has no cpuset, so other containers may use the same CPUs; give it a cpuset, or set \
         shard.cpus=dedicated if it has the machine to itself"
    )]
    ContainerWithoutCpuset,
    #[error("another broker runs on the same CPUs; give each broker its own affinity mask or shard.cpus list")]
    OtherBroker,
}

/// A layout that works but is probably not what the operator wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutWarning {
    /// `cpus` is the number in the affinity mask or the cgroup's quota.
    #[error(
        "there are more shards ({shards}) than usable CPUs ({cpus}), so shards will wait for each other; lower \
         `shards` or set shards=auto"
    )]
    TooManyShards { shards: usize, cpus: usize },
    #[error("shard.cpus=dedicated does not pin the shards, because {0}")]
    NotPinned(UnpinnedReason),
    #[error(
        "the shards on CPUs {} and {} share a physical core, while the core of CPU {free_cpu} has no shard; list one \
         CPU per core or set shard.cpus=auto",
        cpus[0],
        cpus[1]
    )]
    SharedCore { cpus: [usize; 2], free_cpu: usize },
    #[error("the combiner shares CPU {cpu} with a shard; change or unset combiner.cpu")]
    CombinerSharesCpu { cpu: usize },
}

impl CpuLayout {
    /// Applies `shard.cpus` and `combiner.cpu` to a machine. `allowed` is the affinity mask of the process.
    ///
    /// # Errors
    /// Fails if a configured CPU is offline or outside the affinity mask.
    pub fn plan(
        config: &BrokerConfig,
        topology: &CpuTopology,
        allowed: &CpuList,
        neighbors: Neighbors,
    ) -> Result<Self, ConfigError> {
        let usable = topology.restricted_to(allowed);
        let mut layout = Self { combiner: config.combiner_cpu, other_threads: usable.online(), ..Self::default() };
        if let Some(cpu) = config.combiner_cpu {
            check_usable(COMBINER_CPU, &CpuList::from_iter([cpu]), topology, &usable)?;
        }
        if config.shards > config.host.cpus {
            layout.warnings.push(LayoutWarning::TooManyShards { shards: config.shards, cpus: config.host.cpus });
        }
        match &config.shard_cpus {
            ShardCpus::Unpinned => {}
            ShardCpus::List(cpus) => {
                check_usable(SHARD_CPUS, cpus, topology, &usable)?;
                layout.shards = cpus.clone();
                let available = cpus_except(&usable, &core_of(&usable, layout.combiner));
                layout.warnings.extend(find_shared_core(cpus, &usable.restricted_to(&available)));
            }
            ShardCpus::Auto | ShardCpus::Dedicated => match find_obstacle(config, topology, &usable, neighbors) {
                None => layout.select_cpus(config, &usable),
                Some(reason) if config.shard_cpus == ShardCpus::Auto => layout.unpinned_reason = Some(reason),
                Some(reason) => layout.warnings.push(LayoutWarning::NotPinned(reason)),
            },
        }
        if let Some(cpu) = layout.combiner.filter(|cpu| layout.shards.contains(cpu)) {
            layout.warnings.push(LayoutWarning::CombinerSharesCpu { cpu });
        }
        if !layout.shards.is_empty() {
            let core = core_of(&usable, layout.combiner);
            let spare = [&core, layout.combiner.as_slice(), &[]]
                .into_iter()
                .map(|combiner| cpus_except(&usable, &[&layout.shards, combiner].concat()))
                .find(|spare| spare.len() >= other_thread_cpus(config));
            layout.other_threads = spare.unwrap_or(layout.other_threads);
        }
        Ok(layout)
    }

    /// Chooses the CPUs of the shards and the combiner. The shards and the other threads must fit into `usable`. From
    /// the CPUs that they do not need, the combiner gets a whole core, or else a single CPU.
    fn select_cpus(&mut self, config: &BrokerConfig, usable: &CpuTopology) {
        let surplus = usable.cpus().len() - config.shards - other_thread_cpus(config);
        let needs_combiner_cpu = config.wal.enabled && self.combiner.is_none() && surplus > 0;
        let last_cpu = usable.online().last().copied();
        let core = core_of(usable, if needs_combiner_cpu { last_cpu } else { self.combiner });
        let reserved = if core.len() <= surplus { &core } else { self.combiner.as_slice() };
        self.shards = usable.restricted_to(&cpus_except(usable, reserved)).select(config.shards);
        if needs_combiner_cpu {
            self.combiner = reserved.last().or(cpus_except(usable, &self.shards).last()).copied();
        }
    }
}

/// Returns the reason not to choose CPUs for the shards, if there is one.
fn find_obstacle(
    config: &BrokerConfig,
    topology: &CpuTopology,
    usable: &CpuTopology,
    neighbors: Neighbors,
) -> Option<UnpinnedReason> {
    let cpus = usable.cpus().len();
    let needed = config.shards + other_thread_cpus(config);
    let is_auto = config.shard_cpus == ShardCpus::Auto;
    if config.host.cpus < cpus {
        Some(UnpinnedReason::Quota { quota_cpus: config.host.cpus, cpus })
    } else if is_auto && cpus < PINNING_CPUS_MIN {
        Some(UnpinnedReason::SmallHost)
    } else if cpus < needed {
        Some(UnpinnedReason::TooFewCpus { needed, cpus })
    } else if is_auto && neighbors.has_broker {
        Some(UnpinnedReason::OtherBroker)
    } else if is_auto && neighbors.are_hidden && usable == topology {
        Some(UnpinnedReason::ContainerWithoutCpuset)
    } else {
        None
    }
}

/// Returns the number of CPUs that the threads need that are never pinned.
fn other_thread_cpus(config: &BrokerConfig) -> usize {
    if config.wal.enabled || config.tiered_storage.enabled { config.wal.store_threads } else { 1 }
}

/// Returns the CPU `id` and its SMT siblings, or no CPUs for `None`.
fn core_of(topology: &CpuTopology, id: Option<usize>) -> CpuList {
    let core = topology.cpus().iter().find(|cpu| Some(cpu.id) == id).map(|cpu| cpu.core);
    topology.cpus().iter().filter(|cpu| Some(cpu.core) == core).map(|cpu| cpu.id).collect()
}

fn cpus_except(topology: &CpuTopology, excluded: &[usize]) -> CpuList {
    topology.cpus().iter().map(|cpu| cpu.id).filter(|id| !excluded.contains(id)).collect()
}

fn check_usable(key: &str, cpus: &CpuList, topology: &CpuTopology, usable: &CpuTopology) -> Result<(), ConfigError> {
    let online = topology.online();
    let usable = usable.online();
    let reason = match cpus.iter().find(|cpu| !usable.contains(cpu)) {
        None => return Ok(()),
        Some(cpu) if online.contains(cpu) => format!(
            "CPU {cpu} is outside the affinity mask of the process, which is {usable}; choose from these CPUs, or \
             widen the mask (taskset, CPUAffinity in systemd, or the container's cpuset)"
        ),
        Some(cpu) => format!("CPU {cpu} is offline or does not exist; the online CPUs are {online}"),
    };
    Err(invalid(key, &cpus.to_string(), &reason))
}

/// Returns a warning about the first two shards that share a core, if some usable core has no shard.
fn find_shared_core(shards: &CpuList, usable: &CpuTopology) -> Option<LayoutWarning> {
    let pinned = usable.restricted_to(shards);
    let on_core_of = |cpu: &Cpu| -> Vec<usize> {
        pinned.cpus().iter().filter(|other| other.core == cpu.core).map(|other| other.id).collect()
    };
    let cpus = pinned.cpus().iter().find_map(|cpu| on_core_of(cpu).first_chunk().copied())?;
    let free = usable.cpus().iter().find(|cpu| on_core_of(cpu).is_empty())?;
    Some(LayoutWarning::SharedCore { cpus, free_cpu: free.id })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostResources;
    use crate::broker::tests::read_on;
    use crate::cpu::topology::tests::two_sockets;

    const DEDICATED: (&str, &str) = ("shard.cpus", "dedicated");
    const WAL: (&str, &str) = ("remote.wal.storage.url", "s3://bucket/wal");
    const CONTAINER: Neighbors = Neighbors { are_hidden: true, has_broker: false };
    const BROKER: Neighbors = Neighbors { are_hidden: false, has_broker: true };

    fn config(cpus: usize, pairs: &[(&str, &str)]) -> Result<BrokerConfig, ConfigError> {
        read_on(HostResources { cpus, memory_bytes: 512 << 30 }, pairs)
    }

    /// Plans for a machine on which CPU 127 is offline. `cpus` is the lower of the cgroup's quota and the mask's size.
    fn plan(allowed: &str, cpus: usize, pairs: &[(&str, &str)]) -> Result<CpuLayout, ConfigError> {
        CpuLayout::plan(&config(cpus, pairs)?, &two_sockets("0-126"), &allowed.parse().unwrap(), Neighbors::default())
    }

    /// Plans for a broker that may use the whole machine.
    fn plan_on(topology: &CpuTopology, neighbors: Neighbors, pairs: &[(&str, &str)]) -> CpuLayout {
        let config = config(topology.cpus().len(), pairs).unwrap();
        CpuLayout::plan(&config, topology, &topology.online(), neighbors).unwrap()
    }

    fn layout(shards: &str, other_threads: &str, warnings: &[LayoutWarning]) -> Result<CpuLayout, ConfigError> {
        let shards = shards.parse().unwrap();
        let other_threads = other_threads.parse().unwrap();
        Ok(CpuLayout { shards, other_threads, warnings: warnings.to_vec(), ..CpuLayout::default() })
    }

    /// Describes the CPUs of the shards, the combiner and the other threads.
    fn summary(layout: &CpuLayout) -> String {
        let combiner: CpuList = layout.combiner.into_iter().collect();
        format!("{} | {combiner} | {}", layout.shards, layout.other_threads)
    }

    fn without_smt(cpus: usize) -> CpuTopology {
        CpuTopology::flat(&(0..cpus).collect())
    }

    /// The sibling of CPU n is n + 64.
    fn with_smt(cpus: usize) -> CpuTopology {
        two_sockets(&format!("0-{},64-{}", cpus / 2 - 1, 63 + cpus / 2))
    }

    #[test]
    fn default_layouts_of_common_machines() {
        let summaries = |machine: fn(usize) -> CpuTopology| {
            [4, 8, 16, 64, 128].map(|cpus| summary(&plan_on(&machine(cpus), Neighbors::default(), &[WAL])))
        };
        let expected = ["0-1 | 3 | 2", "0-4 | 7 | 5-6", "0-9 | 15 | 10-14", "0-45 | 63 | 46-62", "0-63 | 127 | 64-126"];
        assert_eq!(summaries(without_smt), expected);
        let expected = [
            "0-1 | 65 | 64",
            "0-3,64 | 67 | 65-66",
            "0-6,64-66 | 71 | 67-70",
            "0-30,64-78 | 95 | 79-94",
            "0-62,64 | 127 | 65-126",
        ];
        assert_eq!(summaries(with_smt), expected);
    }

    #[test]
    fn default_thread_counts_fit_every_machine_that_is_pinned() {
        let machines = (4..=128).map(without_smt).chain((4..=128).step_by(2).map(with_smt));
        for machine in machines {
            let cpus = machine.cpus().len();
            let layout = plan_on(&machine, Neighbors::default(), &[WAL]);
            let config = config(cpus, &[WAL]).unwrap();
            assert_eq!(layout.shards.len(), config.shards, "{machine}");
            assert!(layout.other_threads.len() >= config.wal.store_threads, "{machine}");
            let combiner = layout.combiner.unwrap();
            let reserved = if cpus < 16 { CpuList::from_iter([combiner]) } else { core_of(&machine, Some(combiner)) };
            let mut assigned = [&layout.shards[..], &layout.other_threads, &reserved].concat();
            assigned.sort_unstable();
            assert_eq!(assigned, *machine.online(), "each CPU of {machine} has one use");

            let layout = plan_on(&machine, Neighbors::default(), &[]);
            assert!(!layout.shards.is_empty() && layout.combiner.is_none(), "{machine}");
            assert_eq!(layout.other_threads, cpus_except(&machine, &layout.shards));
        }
    }

    #[test]
    fn shards_are_not_pinned_if_the_operator_says_so() {
        for value in ["none", ""] {
            assert_eq!(plan("0-127", 127, &[("shard.cpus", value), WAL]), layout("", "0-126", &[]));
        }
    }

    #[test]
    fn evidence_against_pinning_is_a_reason_and_not_a_warning() {
        let machine = without_smt(8);
        let alone = Neighbors::default();
        for (layout, reason) in [
            (plan("0-7", 4, &[WAL]).unwrap(), UnpinnedReason::Quota { quota_cpus: 4, cpus: 8 }),
            (plan_on(&without_smt(3), alone, &[("shards", "1")]), UnpinnedReason::SmallHost),
            (plan_on(&machine, alone, &[("shards", "8")]), UnpinnedReason::TooFewCpus { needed: 9, cpus: 8 }),
            (plan_on(&machine, alone, &[("shards", "7"), WAL]), UnpinnedReason::TooFewCpus { needed: 9, cpus: 8 }),
            (plan_on(&machine, CONTAINER, &[WAL]), UnpinnedReason::ContainerWithoutCpuset),
            (plan_on(&machine, BROKER, &[WAL]), UnpinnedReason::OtherBroker),
        ] {
            let other_threads = layout.other_threads.clone();
            assert_eq!(layout, CpuLayout { other_threads, unpinned_reason: Some(reason), ..CpuLayout::default() });
        }
    }

    #[test]
    fn container_with_a_cpuset_is_pinned() {
        let layout = CpuLayout::plan(&config(4, &[WAL]).unwrap(), &without_smt(8), &(4..8).collect(), CONTAINER);
        assert_eq!(summary(&layout.unwrap()), "4-5 | 7 | 6");
    }

    #[test]
    fn dedicated_cpus_are_pinned_despite_neighbors_but_not_under_a_quota() {
        for neighbors in [CONTAINER, BROKER] {
            assert_eq!(summary(&plan_on(&without_smt(4), neighbors, &[DEDICATED, WAL])), "0-1 | 3 | 2");
        }
        assert_eq!(plan("0-1", 2, &[DEDICATED, ("shards", "1")]), layout("0", "1", &[]));
        let quota = LayoutWarning::NotPinned(UnpinnedReason::Quota { quota_cpus: 4, cpus: 64 });
        assert_eq!(plan("0-63", 4, &[DEDICATED]), layout("", "0-63", &[quota]));
    }

    #[test]
    fn combiner_runs_with_the_store_threads_if_no_cpu_is_left_for_it() {
        assert_eq!(plan("0-7", 8, &[("shards", "6"), WAL]), layout("0-5", "6-7", &[]));
    }

    #[test]
    fn other_threads_use_all_cpus_if_too_few_are_spare() {
        let seven = ("shard.cpus", "0-6");
        assert_eq!(plan("0-7", 8, &[seven]), layout("0-6", "7", &[]));
        assert_eq!(plan("0-7", 8, &[seven, WAL]), layout("0-6", "0-7", &[]));
    }

    #[test]
    fn more_shards_than_the_quota_cause_a_warning() {
        let warning = LayoutWarning::TooManyShards { shards: 4, cpus: 2 };
        assert_eq!(plan("0-7", 2, &[("shards", "4"), ("shard.cpus", "none")]), layout("", "0-7", &[warning]));
        assert_eq!(plan("0-7", 2, &[("shard.cpus", "4-7")]), layout("4-7", "0-3", &[warning]));
    }

    #[test]
    fn shards_on_siblings_cause_a_warning_only_while_a_core_is_free() {
        let warning = LayoutWarning::SharedCore { cpus: [1, 65], free_cpu: 2 };
        let siblings = [("shard.cpus", "65,0-1")];
        assert_eq!(plan("0-2,64-66", 6, &siblings), layout("65,0-1", "2,64,66", &[warning]));
        assert_eq!(plan("0-1,64-65", 4, &siblings), layout("65,0-1", "64", &[]));
    }

    #[test]
    fn configured_cpu_of_the_combiner_is_kept_free() {
        let combiner = ("combiner.cpu", "0");
        let plan = |allowed, pair| plan(allowed, 4, &[WAL, combiner, pair]).unwrap();
        assert_eq!(summary(&plan("0-3", ("shards", "2"))), "1-2 | 0 | 3");
        assert_eq!(summary(&plan("0-3", ("shards", "3"))), "1-3 | 0 | 0");
        assert_eq!(summary(&plan("0-1,64-65", ("shards", "1"))), "1 | 0 | 65");
        assert_eq!(summary(&plan("0-1,64-65", ("shard.cpus", "1"))), "1 | 0 | 65");
        assert_eq!(plan("0-3", ("shard.cpus", "0-1")).warnings, [LayoutWarning::CombinerSharesCpu { cpu: 0 }]);
    }

    #[test]
    fn unusable_cpu_is_rejected_with_the_reason() {
        for (key, value, reason) in [
            ("shard.cpus", "2-4", "CPU 4 is outside the affinity mask of the process, which is 0-3;"),
            ("shard.cpus", "0,127", "CPU 127 is offline or does not exist; the online CPUs are 0-126"),
            ("shard.cpus", "3-0", "the range 3-0 is reversed"),
            ("shard.cpus", "1,1", "CPU 1 is listed more than once"),
            ("shard.cpus", "0-64", "at most 64 CPUs"),
            ("combiner.cpu", "9", "CPU 9 is outside the affinity mask"),
        ] {
            let error = plan("0-3,127", 4, &[(key, value)]).unwrap_err().to_string();
            assert!(error.contains(key) && error.contains(reason), "{error}");
        }
    }
}
