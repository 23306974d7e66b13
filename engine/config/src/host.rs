//! The resources of the machine, the thread counts that are derived from them, and the choice of the I/O driver.
//!
//! This crate performs no I/O, so the caller detects the resources and passes them in.

use crate::values::Value;
use crate::{BrokerConfig, ConfigError, ConfigValues, ShardCpus};

pub(crate) const SHARDS_MAX: u8 = 64;

/// The upper bound of `remote.wal.store.threads`.
pub(crate) const STORE_THREADS_MAX: u8 = 16;

/// With fewer CPUs than this, the defaults run a shard on each of them and pin nothing.
pub(crate) const PINNING_CPUS_MIN: usize = 4;

/// From this number of CPUs on, the defaults leave two to the combiner, which is a whole core on a machine with SMT.
const COMBINER_CORE_CPUS_MIN: usize = 16;

/// By default, there is at most one shard for this much of the memory budget. Shards divide every pool among
/// themselves, so a container with a memory limit but no CPU limit would otherwise get many shards with tiny pools.
const BUDGET_BYTES_PER_SHARD_MIN: usize = 256 << 20;

/// The CPUs and the memory that a process may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HostResources {
    /// The number of CPUs in the affinity mask or the cgroup's quota, whichever is lower. It is at least 1.
    pub cpus: usize,
    /// The physical memory or the cgroup's memory limit, whichever is lower.
    pub memory_bytes: usize,
}

impl HostResources {
    /// A fixed machine for tests, the simulator and tools, whose results must not depend on where they run.
    pub const REFERENCE: Self = Self { cpus: 1, memory_bytes: 5 << 30 };
}

/// A value of `io.driver`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoDriverChoice {
    /// io_uring if the host allows it, and epoll otherwise.
    Auto,
    /// io_uring. The process does not start without it.
    IoUring,
    /// epoll and a thread pool, even if io_uring is available.
    Epoll,
}

pub(crate) fn set_io_driver(config: &mut BrokerConfig, value: Value<'_>) {
    config.io_driver = match value.text() {
        "io_uring" => IoDriverChoice::IoUring,
        "epoll" => IoDriverChoice::Epoll,
        _ => IoDriverChoice::Auto,
    };
}

/// Sets the number of shards. The memory budget and `shard.cpus` must be set already.
pub(crate) fn parse_shards(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    config.shards = match (values.get("shards").usize_unless_auto(), &config.shard_cpus) {
        (Some(shards), ShardCpus::List(cpus)) if shards != cpus.len() => {
            let expected = format!("must list one CPU per shard; list {shards}, or set shards=auto");
            return Err(values.invalid("shard.cpus", &expected));
        }
        (Some(shards), _) => shards,
        (None, ShardCpus::List(cpus)) => cpus.len(),
        (None, _) => default_shards(config, values),
    };
    Ok(())
}

/// Leaves a quarter of the CPUs to the store threads, and one or two more to the combiner. Without an object store, it
/// leaves an eighth to the control thread and the kernel's I/O workers.
///
/// The result does not depend on whether the shards are pinned, which can differ from one start to the next.
fn default_shards(config: &BrokerConfig, values: &ConfigValues) -> usize {
    let cpus = config.host.cpus;
    let reserved = if cpus < PINNING_CPUS_MIN {
        0
    } else if values.get("remote.log.wal.storage.system.enable").is_true() {
        cpus / 4 + if cpus < COMBINER_CORE_CPUS_MIN { 1 } else { 2 }
    } else if values.get("remote.log.storage.system.enable").is_true() {
        cpus / 4
    } else {
        (cpus / 8).max(1)
    };
    (cpus - reserved).min(config.memory.budget_bytes / BUDGET_BYTES_PER_SHARD_MIN).clamp(1, SHARDS_MAX.into())
}

/// Returns the default of `remote.wal.store.threads`: the CPUs that [`default_shards`] leaves to them.
pub(crate) fn default_store_threads(host: HostResources) -> usize {
    (host.cpus / 4).clamp(1, STORE_THREADS_MAX.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::read_on;

    const WAL: [(&str, &str); 1] = [("remote.wal.storage.url", "s3://bucket/wal")];

    fn threads(cpus: usize, memory_gib: usize, pairs: &[(&str, &str)]) -> (usize, usize) {
        let config = read_on(HostResources { cpus, memory_bytes: memory_gib << 30 }, pairs).unwrap();
        (config.shards, config.wal.store_threads)
    }

    #[test]
    fn default_thread_counts_follow_the_cpus() {
        let cpus = [1, 2, 4, 16, 64, 192];
        assert_eq!(cpus.map(|cpus| threads(cpus, 512, &[]).0), [1, 2, 3, 14, 56, 64]);
        assert_eq!(cpus.map(|cpus| threads(cpus, 512, &WAL)), [(1, 1), (2, 1), (2, 1), (10, 4), (46, 16), (64, 16)]);
    }

    #[test]
    fn small_memory_budget_limits_the_default_number_of_shards() {
        assert_eq!(threads(64, 1, &[]).0, 2);
        assert_eq!(threads(64, 512, &[("memory.budget.bytes", "134217728")]).0, 1);
    }

    #[test]
    fn configured_thread_counts_override_the_defaults() {
        assert_eq!(threads(16, 1, &[("shards", "20"), ("remote.wal.store.threads", "2")]), (20, 2));
        assert_eq!(threads(16, 64, &[("shard.cpus", "4,5,6")]).0, 3);
        assert!(read_on(HostResources::REFERENCE, &[("shards", "2"), ("shard.cpus", "4,5,6")]).is_err());
        assert!(read_on(HostResources::REFERENCE, &[("shard.cpus", &"0,".repeat(65))]).is_err());
    }

    #[test]
    fn automatic_number_of_shards_follows_the_cpu_list_or_else_the_host() {
        let auto = ("shards", "auto");
        assert_eq!(threads(16, 64, &[auto]).0, 14);
        assert_eq!(threads(16, 64, &[auto, ("shard.cpus", "auto")]).0, 14);
        assert_eq!(threads(16, 64, &[auto, ("shard.cpus", "0-3,8,10-11")]).0, 7);
        for value in ["0", "65", "-1", "many", ""] {
            let error = read_on(HostResources::REFERENCE, &[("shards", value)]).unwrap_err().to_string();
            assert!(error.ends_with("must be `auto` or an integer between 1 and 64"), "{error}");
        }
    }
}
