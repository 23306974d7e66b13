//! Applies a broker's [`CpuLayout`] to this process, and logs it.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use sakia_config::{BrokerConfig, CpuLayout, CpuList, CpuTopology, ShardCpus};
use tracing::{info, warn};

use crate::error::CliError;
use crate::host;

/// The layout of a running broker. It marks the CPUs of pinned shards as taken until it is dropped.
pub(crate) struct Pinning {
    layout: CpuLayout,
    /// The CPUs in the affinity mask with which the process started.
    usable: CpuTopology,
    /// The CPUs to which another broker has also pinned a shard.
    contended: CpuList,
    _claims: Vec<UnixListener>,
}

/// Resolves `shard.cpus` for this machine and moves the process off the CPUs of the shards, which pin themselves when
/// they start. It must be called on the main thread, before any other thread is started.
pub(crate) fn apply(config: &mut BrokerConfig) -> Result<Pinning, CliError> {
    let (topology, allowed) = host::cpus(&host::read_file);
    let layout = CpuLayout::plan(config, &topology, &allowed).map_err(CliError::invalid)?;
    if !layout.shards.is_empty() {
        config.shard_cpus = ShardCpus::List(layout.shards.clone());
        sakia_io::set_thread_cpus(&layout.other_threads).map_err(|error| {
            CliError::invalid(format!("cannot restrict the process to the CPUs {}: {error}", layout.other_threads))
        })?;
    }
    let (claims, contended) = claim(&layout.shards);
    Ok(Pinning { layout, usable: topology.restricted_to(&allowed), contended, _claims: claims })
}

/// Binds an abstract socket name for each CPU, and returns the CPUs whose name another process holds. The names are
/// scoped to the network namespace, so brokers in separate containers do not notice each other.
fn claim(cpus: &CpuList) -> (Vec<UnixListener>, CpuList) {
    let mut claims = Vec::new();
    let mut contended = Vec::new();
    for &cpu in cpus.iter() {
        let name = SocketAddr::from_abstract_name(format!("sakia-cpu-{cpu}"));
        match name.and_then(|name| UnixListener::bind_addr(&name)) {
            Ok(claim) => claims.push(claim),
            Err(error) if error.kind() == ErrorKind::AddrInUse => contended.push(cpu),
            Err(_) => {}
        }
    }
    (claims, contended.into_iter().collect())
}

impl Pinning {
    pub(crate) fn log(&self, config: &BrokerConfig) {
        let CpuLayout { shards: shard_cpus, other_threads, warnings } = &self.layout;
        let shards = config.shards;
        let combiner_cpu = config.combiner_cpu;
        info!(cpus = %self.usable.online(), "the process may use {}", self.usable);
        if shard_cpus.is_empty() {
            info!(shards, combiner_cpu, "shards are not pinned to CPUs; see shard.cpus");
        } else {
            let used = self.usable.restricted_to(shard_cpus);
            info!(shards, %shard_cpus, combiner_cpu, %other_threads, "shards are pinned to {used}");
        }
        for warning in warnings {
            warn!("{warning}");
        }
        if !self.contended.is_empty() {
            warn!(
                cpus = %self.contended,
                "another broker on this machine has pinned shards to the same CPUs; give each broker its own \
                 shard.cpus or affinity mask"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use usize_cast::IntoUsize;

    #[test]
    fn cpus_of_another_broker_are_reported_while_it_runs() {
        // These numbers belong to no real broker and to no concurrent run of this test.
        let base = 10_000 + 4 * std::process::id().into_usize();
        let cpus = |offsets: &[usize]| offsets.iter().map(|offset| base + offset).collect::<CpuList>();
        let (first, contended) = claim(&cpus(&[0, 1]));
        assert_eq!(contended, cpus(&[]));
        assert_eq!(claim(&cpus(&[1, 2])).1, cpus(&[1]));
        drop(first);
        assert_eq!(claim(&cpus(&[0, 3])).1, cpus(&[]));
    }
}
