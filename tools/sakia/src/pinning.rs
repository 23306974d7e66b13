//! Applies a broker's [`CpuLayout`] to this process, and logs it.

use std::hash::{BuildHasher, RandomState};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use sakia_cli::error::CliError;
use sakia_cli::host;
use sakia_config::{BrokerConfig, CpuLayout, CpuList, CpuTopology, Neighbors, ShardCpus};
use tracing::{info, warn};

/// The claim of every broker, pinned or not, on the CPUs of its affinity mask.
const USED: &str = "sakia-used-cpus";

/// The claim of a broker on the CPUs of its pinned threads.
const PINNED: &str = "sakia-pinned-cpus";

/// The layout of a running broker. Other brokers can see which CPUs it uses until it is dropped.
pub(crate) struct Pinning {
    layout: CpuLayout,
    /// The CPUs in the affinity mask with which the process started.
    usable: CpuTopology,
    _used: CpuClaim,
    pinned: CpuClaim,
}

/// Resolves `shard.cpus` and `combiner.cpu` for this machine, and moves the process off the CPUs of the shards and the
/// combiner, which pin themselves when they start. It must be called on the main thread, before any other thread is
/// started.
pub(crate) fn apply(config: &mut BrokerConfig) -> Result<Pinning, CliError> {
    let (topology, allowed) = host::cpus(&host::read_file);
    let usable = topology.restricted_to(&allowed);
    let used = CpuClaim::new(USED, &usable.online());
    let neighbors = Neighbors { are_hidden: host::is_in_container(), has_broker: !used.contended.is_empty() };
    let layout = CpuLayout::plan(config, &topology, &allowed, neighbors).map_err(CliError::invalid)?;
    if !layout.shards.is_empty() {
        config.shard_cpus = ShardCpus::List(layout.shards.clone());
        config.combiner_cpu = layout.combiner;
        sakia_io::set_thread_cpus(&layout.other_threads).map_err(|error| {
            CliError::invalid(format!("cannot restrict the process to the CPUs {}: {error}", layout.other_threads))
        })?;
    }
    let pinned = CpuClaim::new(PINNED, &layout.shards.iter().copied().chain(layout.combiner).collect());
    Ok(Pinning { layout, usable, _used: used, pinned })
}

/// Shows a set of CPUs to the other brokers of the machine, as one abstract socket name `KIND/OWNER/RANGE` for each
/// range of CPUs. The kernel removes the names when the process ends. They are scoped to the network namespace, so
/// brokers in separate containers usually do not notice each other.
struct CpuClaim {
    /// The claimed CPUs that another broker had also claimed when this claim was made.
    contended: CpuList,
    _sockets: Vec<UnixListener>,
}

impl CpuClaim {
    /// Binds the names before it looks for those of others, so that of two brokers that start together, at least one
    /// sees the other. A claim is advisory, so failures are ignored.
    fn new(kind: &str, cpus: &CpuList) -> Self {
        // Process IDs are not unique among containers that share the host's network.
        let owner = format!("{:x}", RandomState::new().hash_one(()));
        let bind = |range| UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!("{kind}/{owner}/{range}"))?);
        let ranges = cpus.to_string();
        let sockets = ranges.split_terminator(',').flat_map(bind).collect();

        let table = std::fs::read("/proc/net/unix").unwrap_or_default();
        let prefix = format!(" @{kind}/");
        let others: Vec<CpuList> = String::from_utf8_lossy(&table)
            .lines()
            .filter_map(|line| line.split_once(&prefix)?.1.split_once('/'))
            .filter(|(other, _)| *other != owner)
            .filter_map(|(_, range)| range.parse().ok())
            .collect();
        let contended = cpus.iter().copied().filter(|cpu| others.iter().any(|range| range.contains(cpu))).collect();
        Self { contended, _sockets: sockets }
    }
}

impl Pinning {
    pub(crate) fn log(&self, config: &BrokerConfig) {
        let CpuLayout { shards: shard_cpus, combiner: combiner_cpu, other_threads, unpinned_reason, warnings } =
            &self.layout;
        let shards = config.shards;
        info!(cpus = %self.usable.online(), "the process may use {}", self.usable);
        if let Some(reason) = unpinned_reason {
            info!(shards, combiner_cpu, "shards are not pinned to CPUs, because {reason}");
        } else if shard_cpus.is_empty() {
            info!(shards, combiner_cpu, "shards are not pinned to CPUs; see shard.cpus");
        } else {
            let used = self.usable.restricted_to(shard_cpus);
            info!(shards, %shard_cpus, combiner_cpu, %other_threads, "shards are pinned to {used}");
        }
        for warning in warnings {
            warn!("{warning}");
        }
        if !self.pinned.contended.is_empty() {
            warn!(
                cpus = %self.pinned.contended,
                "another broker on this machine has pinned threads to the same CPUs; give each broker its own \
                 shard.cpus or affinity mask"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_of_another_broker_are_contended_while_it_runs() {
        let kind = format!("sakia-test-{}", std::process::id());
        let claim = |cpus: &str| CpuClaim::new(&kind, &cpus.parse().unwrap());
        let first = claim("0-3,8");
        assert_eq!(first.contended.to_string(), "");
        assert_eq!(claim("4-7").contended.to_string(), "");
        let second = claim("2-9");
        assert_eq!(second.contended.to_string(), "2-3,8");
        // The second broker remains visible on the CPUs that the first had claimed before it.
        drop(first);
        assert_eq!(claim("0-3").contended.to_string(), "2-3");
    }
}
