//! Decides on which CPUs the threads of a broker run.
//!
//! Shards are pinned only if `shard.cpus` asks for it. A process cannot tell whether it has a machine to itself, and
//! brokers that all chose the same CPUs would be much slower than brokers that are not pinned.

use super::{Cpu, CpuList, CpuTopology};
use crate::host::SHARDS_MAX;
use crate::values::invalid;
use crate::{BrokerConfig, ConfigError, ConfigValues};

const SHARD_CPUS: &str = "shard.cpus";
const COMBINER_CPU: &str = "combiner.cpu";

/// The value of `shard.cpus`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardCpus {
    /// The kernel schedules the shards.
    Unpinned,
    /// The CPUs are still to be chosen by [`CpuLayout::plan`].
    Auto,
    List(CpuList),
}

impl ShardCpus {
    pub fn of_shard(&self, shard: usize) -> Option<usize> {
        match self {
            Self::List(cpus) => cpus.get(shard).copied(),
            Self::Unpinned | Self::Auto => None,
        }
    }
}

pub(crate) fn parse_shard_cpus(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let text = values.text(SHARD_CPUS);
    let reject = |reason: &str| invalid(SHARD_CPUS, text, reason);
    if text == "auto" {
        config.shard_cpus = ShardCpus::Auto;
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

/// The CPUs of a broker's threads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CpuLayout {
    /// The CPU of each shard. It is empty if the shards are not pinned.
    pub shards: CpuList,
    /// The CPUs of all threads that are not pinned. They exclude those of the shards if enough CPUs remain: one for
    /// each store thread, or one if there is no object store.
    pub other_threads: CpuList,
    /// The ways in which this layout wastes or oversubscribes CPUs.
    pub warnings: Vec<LayoutWarning>,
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
    #[error("shard.cpus=auto does not pin the shards, because there are more shards ({shards}) than CPUs ({cpus})")]
    TooFewCpusToPin { shards: usize, cpus: usize },
    #[error(
        "shard.cpus=auto does not pin the shards, because the cgroup's quota covers only {quota_cpus} of {cpus} CPUs, \
         which other processes probably share; give the broker a cpuset, or list its CPUs"
    )]
    QuotaPreventsPinning { quota_cpus: usize, cpus: usize },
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
    pub fn plan(config: &BrokerConfig, topology: &CpuTopology, allowed: &CpuList) -> Result<Self, ConfigError> {
        let usable = topology.restricted_to(allowed);
        let mut warnings = Vec::new();
        if config.shards > config.host.cpus {
            warnings.push(LayoutWarning::TooManyShards { shards: config.shards, cpus: config.host.cpus });
        }
        let shards = match &config.shard_cpus {
            ShardCpus::Unpinned => CpuList::default(),
            ShardCpus::List(cpus) => {
                check_usable(SHARD_CPUS, cpus, topology, &usable)?;
                warnings.extend(find_shared_core(cpus, &usable));
                cpus.clone()
            }
            ShardCpus::Auto => select_automatically(config, &usable).unwrap_or_else(|warning| {
                warnings.push(warning);
                CpuList::default()
            }),
        };
        if let Some(cpu) = config.combiner_cpu {
            check_usable(COMBINER_CPU, &CpuList::from_iter([cpu]), topology, &usable)?;
            if shards.contains(&cpu) {
                warnings.push(LayoutWarning::CombinerSharesCpu { cpu });
            }
        }
        let spare = cpus_except(&usable, &shards);
        let has_store = config.wal.enabled || config.tiered_storage.enabled;
        let needed = if has_store { config.wal.store_threads } else { 1 };
        let other_threads = if spare.len() >= needed { spare } else { usable.online() };
        Ok(Self { shards, other_threads, warnings })
    }
}

/// Chooses the CPUs for `shard.cpus=auto`, or returns why the shards are better left to the kernel's scheduler.
fn select_automatically(config: &BrokerConfig, usable: &CpuTopology) -> Result<CpuList, LayoutWarning> {
    let shards = config.shards;
    let cpus = usable.cpus().len();
    if config.host.cpus < cpus {
        return Err(LayoutWarning::QuotaPreventsPinning { quota_cpus: config.host.cpus, cpus });
    }
    if shards > cpus {
        return Err(LayoutWarning::TooFewCpusToPin { shards, cpus });
    }
    let combiner_cpu = if shards < cpus { config.combiner_cpu } else { None };
    Ok(usable.restricted_to(&cpus_except(usable, combiner_cpu.as_slice())).select(shards))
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

    const AUTO: (&str, &str) = ("shard.cpus", "auto");
    const WAL: (&str, &str) = ("remote.wal.storage.url", "s3://bucket/wal");

    /// Plans for a machine on which CPU 127 is offline. `cpus` is the lower of the cgroup's quota and the mask's size.
    fn plan(allowed: &str, cpus: usize, pairs: &[(&str, &str)]) -> Result<CpuLayout, ConfigError> {
        let config = read_on(HostResources { cpus, memory_bytes: 512 << 30 }, pairs)?;
        CpuLayout::plan(&config, &two_sockets("0-126"), &allowed.parse().unwrap())
    }

    fn layout(shards: &str, other_threads: &str, warnings: &[LayoutWarning]) -> Result<CpuLayout, ConfigError> {
        let shards = shards.parse().unwrap();
        let other_threads = other_threads.parse().unwrap();
        Ok(CpuLayout { shards, other_threads, warnings: warnings.to_vec() })
    }

    #[test]
    fn shards_are_not_pinned_by_default() {
        for pairs in [&[][..], &[("shard.cpus", "none")], &[("shard.cpus", "")]] {
            assert_eq!(plan("0-127", 127, pairs), layout("", "0-126", &[]));
        }
    }

    #[test]
    fn automatic_layout_leaves_the_remaining_cpus_to_the_store_threads() {
        let allowed = "0-3,32-35,64-67,96-99";
        let pairs = [AUTO, WAL];
        assert_eq!(plan(allowed, 16, &pairs), layout("0-3,32-35,64-65,96-97", "66-67,98-99", &[]));
    }

    #[test]
    fn other_threads_use_all_cpus_if_too_few_are_spare() {
        let seven = ("shard.cpus", "0-6");
        assert_eq!(plan("0-7", 8, &[seven]), layout("0-6", "7", &[]));
        assert_eq!(plan("0-7", 8, &[seven, WAL]), layout("0-6", "0-7", &[]));
        assert_eq!(plan("0-1", 2, &[AUTO]), layout("0-1", "0-1", &[]));
    }

    #[test]
    fn automatic_layout_does_not_pin_under_a_quota_or_with_too_few_cpus() {
        let quota = LayoutWarning::QuotaPreventsPinning { quota_cpus: 4, cpus: 64 };
        assert_eq!(plan("0-63", 4, &[AUTO]), layout("", "0-63", &[quota]));
        let shards = 16;
        let cpus = 2;
        let warnings = [LayoutWarning::TooManyShards { shards, cpus }, LayoutWarning::TooFewCpusToPin { shards, cpus }];
        assert_eq!(plan("0-1", 2, &[AUTO, ("shards", "16")]), layout("", "0-1", &warnings));
    }

    #[test]
    fn more_shards_than_the_quota_cause_a_warning() {
        let warning = LayoutWarning::TooManyShards { shards: 4, cpus: 2 };
        assert_eq!(plan("0-7", 2, &[("shards", "4")]), layout("", "0-7", &[warning]));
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
    fn automatic_layout_avoids_the_cpu_of_the_combiner_if_it_can() {
        let combiner = ("combiner.cpu", "0");
        assert_eq!(plan("0-3", 4, &[AUTO, combiner, ("shards", "3")]), layout("1-3", "0", &[]));
        let warning = LayoutWarning::CombinerSharesCpu { cpu: 0 };
        assert_eq!(plan("0-3", 4, &[AUTO, combiner, ("shards", "4")]), layout("0-3", "0-3", &[warning]));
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
