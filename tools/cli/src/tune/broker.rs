//! Works out how a broker should run on the host, with the code that the broker itself uses at startup.
//!
//! The recommendation is what the broker chooses by itself if no other broker runs on the host. A broker that runs now
//! is not counted, because it is probably the one that is being tuned. A setting in the config file takes precedence.

use std::path::{Path, PathBuf};

use sakia_config::{BrokerConfig, CpuLayout, CpuTopology, HostResources, IoDriverChoice, Neighbors, ProcessRole};

use super::root::Root;
use crate::error::CliError;
use crate::host;
use crate::properties::Properties;

/// The broker that is assumed if there is no config file. Only its use of an object store affects the result.
const ASSUMED_BROKER: [(&str, &str); 6] = [
    ("process.roles", "broker"),
    ("node.id", "1"),
    ("listeners", "PLAINTEXT://localhost:9092"),
    ("controller.quorum.voters", "101@localhost:9093"),
    ("log.dirs", "/var/lib/sakia"),
    ("remote.wal.storage.url", "s3://bucket/wal"),
];

/// The threads and directories of a broker that runs with the recommended settings.
pub(super) struct BrokerPlan {
    /// `None` if sysfs does not list the CPUs.
    pub(super) topology: Option<CpuTopology>,
    /// The CPUs in the affinity mask or the cgroup's quota, whichever is lower.
    pub(super) usable_cpus: usize,
    pub(super) shards: usize,
    pub(super) io_driver: IoDriverChoice,
    pub(super) layout: CpuLayout,
    /// The log directories of the config file, if there is one.
    pub(super) log_dirs: Vec<PathBuf>,
    pub(super) recommended: Properties,
}

impl BrokerPlan {
    /// Fails if a broker would not start on this host with the `configured` properties.
    pub(super) fn new(root: &Root, configured: Option<Properties>) -> Result<Self, CliError> {
        let read = |path: &Path| root.read(path).ok();
        let known_topology = CpuTopology::from_sysfs(&read);
        let memory_bytes = host::memory_limit(&read);
        let (topology, allowed) = host::cpus(&read);
        let cpus =
            if root.is_this_machine() { host::detect().cpus } else { topology.restricted_to(&allowed).cpus().len() };
        let host = HostResources {
            cpus: cpus.max(1),
            memory_bytes: memory_bytes.unwrap_or(HostResources::REFERENCE.memory_bytes),
        };

        let has_config_file = configured.is_some();
        let properties = configured.unwrap_or_else(assumed_broker);
        let (config, _) = BrokerConfig::for_host(host, &properties).map_err(CliError::invalid)?;
        if !config.has_role(ProcessRole::Broker) {
            return Err(CliError::invalid("--config must be a broker's file; for a controller, use --log-dir"));
        }
        let neighbors = Neighbors { are_hidden: root.is_this_machine() && host::is_in_container(), has_broker: false };
        let layout = CpuLayout::plan(&config, &topology, &allowed, neighbors).map_err(CliError::invalid)?;

        let mut recommended = Properties::new();
        if memory_bytes.is_some() {
            recommended.insert("memory.budget.bytes".to_owned(), format!("{}MiB", config.memory.budget_bytes >> 20));
            if known_topology.is_some() {
                let cpus = if layout.shards.is_empty() { "none".to_owned() } else { layout.shards.to_string() };
                recommended.insert("shards".to_owned(), config.shards.to_string());
                recommended.insert("shard.cpus".to_owned(), cpus);
                recommended.extend(layout.combiner.map(|cpu| ("combiner.cpu".to_owned(), cpu.to_string())));
            }
        }
        let log_dirs = if has_config_file { config.log_dirs } else { Vec::new() };
        Ok(Self {
            topology: known_topology,
            usable_cpus: host.cpus,
            shards: config.shards,
            io_driver: config.io_driver,
            layout,
            log_dirs,
            recommended,
        })
    }
}

pub(crate) fn assumed_broker() -> Properties {
    ASSUMED_BROKER.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}
