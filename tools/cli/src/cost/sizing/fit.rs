//! Finds the number of brokers of one instance type that carry a workload.
//!
//! The brokers are spread evenly over the zones, and must carry the load both when all run and when a zone is down.
//! They must do so with direct replication, to which they fall back if the bucket fails with the zone.

use sakia_bench::sweep::{CpuCosts, HostProfile, Shape};
use sakia_config::{BrokerConfig, HostResources};
use sakia_log::limits::JOURNAL_BYPASS_BYTES;
use serde::Serialize;

use super::instances::Instance;
use crate::error::CliError;
use crate::properties::Properties;

/// The share of each resource that the load may take. The rest covers the error of the model, and lets a broker that
/// has been down catch up.
pub(super) const UTILIZATION_MAX: f64 = 0.75;

/// The log tails in memory must hold the writes of this time, so that followers and consumers do not read the drives.
const TAIL_SECONDS: f64 = 10.0;

/// The memory of a replica beside its tail. A broker with 20,000 idle replicas takes 300 MB more than one without.
const REPLICA_BYTES: f64 = 16.0 * 1024.0;

pub(super) const BROKERS_MAX: u32 = 3000;

/// The workload of a whole cluster.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct ClusterLoad {
    pub(crate) bytes_per_second: f64,
    pub(crate) partitions: u32,
    pub(crate) batch_bytes: f64,
    pub(crate) batches_per_request: u32,
    pub(crate) replicas: u32,
    pub(crate) consumer_groups: u32,
    pub(crate) has_tls: bool,
    pub(crate) retention_seconds: f64,
    pub(crate) zones: u32,
}

impl ClusterLoad {
    /// Returns the shape of the load if its leaders are spread over `cpus` CPUs.
    pub(super) fn shape(&self, cpus: f64) -> Shape {
        Shape {
            batch_bytes: self.batch_bytes,
            batches_per_request: self.batches_per_request.into(),
            partitions_per_cpu: f64::from(self.partitions) / cpus,
            has_tls: self.has_tls,
        }
    }

    /// Returns the CPU seconds of a byte that a broker leads, and of `followed` bytes that it replicates.
    pub(super) fn cpu_seconds(&self, costs: CpuCosts, followed: f64) -> f64 {
        costs.leader + f64::from(self.consumer_groups) * costs.consumer + followed * costs.follower
    }

    /// Returns the bytes per second that a broker sends, if it leads `led` of the `stored` ones: to its followers, to
    /// each consumer group, and to tiered storage.
    pub(super) fn sent(&self, led: f64, stored: f64) -> f64 {
        (stored - led).max(0.0) + led * (f64::from(self.consumer_groups) + 1.0)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Resource {
    Cpu,
    Memory,
    NetworkIn,
    NetworkOut,
    DriveWrites,
    DriveSpace,
}

/// What one broker needs of a resource, and what it has. The unit is shards, bytes or bytes per second.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(super) struct Usage {
    pub(super) resource: Resource,
    pub(super) needed: f64,
    pub(super) available: f64,
}

impl Usage {
    pub(super) fn fraction(&self) -> f64 {
        self.needed / self.available
    }
}

/// A cluster that carries the load.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Cluster {
    pub(crate) instance: Instance,
    pub(crate) brokers: u32,
    pub(super) shards: usize,
    /// Each is the higher of the needs with and without a zone.
    pub(super) usage: [Usage; 6],
}

impl Cluster {
    /// Returns the smallest cluster, or `None` if it would have more than [`BROKERS_MAX`] brokers.
    pub(super) fn fit(load: &ClusterLoad, instance: Instance, host: &HostProfile) -> Result<Option<Self>, CliError> {
        let resources = HostResources { cpus: instance.cpus, memory_bytes: instance.memory_gib << 30 };
        let properties: Properties = crate::tune::assumed_broker();
        let (config, _) = BrokerConfig::for_host(resources, &properties).map_err(CliError::failed)?;
        let shards = config.shards as f64;
        let memory_bytes = resources.memory_bytes as f64;
        let network = instance.network_gbit_per_second * 1e9 / 8.0;
        // Small batches are written to the journal as well as to their segments.
        let writes_per_byte = if load.batch_bytes < JOURNAL_BYPASS_BYTES as f64 { 2.0 } else { 1.0 };
        let with_brokers = |brokers: u32| {
            let stored = load.bytes_per_second * f64::from(load.replicas) / f64::from(brokers);
            // A cluster in one zone must survive the loss of one broker.
            let survivors = if load.zones > 1 { brokers - brokers / load.zones } else { brokers - 1 };
            let highest = |need: &dyn Fn(f64, f64) -> f64| {
                let [all, fewer] =
                    [brokers, survivors].map(f64::from).map(|live| need(load.bytes_per_second / live, live));
                all.max(fewer)
            };
            let cpus = highest(&|led, live| {
                led * load.cpu_seconds(host.costs(load.shape(live * shards)), (stored / led - 1.0).max(0.0))
            });
            let tail_share = config.memory.tail_bytes as f64 / memory_bytes;
            let replicas = f64::from(load.partitions) * f64::from(load.replicas) / f64::from(brokers);
            let memory = stored * TAIL_SECONDS / tail_share + replicas * REPLICA_BYTES;
            let usage = [
                (Resource::Cpu, cpus, shards),
                (Resource::Memory, memory, memory_bytes),
                (Resource::NetworkIn, highest(&|led, _| led.max(stored)), network),
                (Resource::NetworkOut, highest(&|led, _| load.sent(led, stored)), network),
                (
                    Resource::DriveWrites,
                    highest(&|led, _| led.max(stored)) * writes_per_byte,
                    instance.write_gb_per_second * 1e9,
                ),
                (Resource::DriveSpace, stored * load.retention_seconds, instance.drive_gb * 1e9),
            ];
            let usage = usage.map(|(resource, needed, available)| Usage { resource, needed, available });
            Self { instance, brokers, shards: config.shards, usage }
        };
        let counts = (1..=BROKERS_MAX / load.zones).map(|per_zone| per_zone * load.zones);
        let mut clusters = counts.filter(|brokers| *brokers >= load.replicas.max(2)).map(with_brokers);
        Ok(clusters.find(|cluster| cluster.scarcest().fraction() <= UTILIZATION_MAX))
    }

    /// Returns the resource that runs out first.
    pub(super) fn scarcest(&self) -> Usage {
        self.usage.into_iter().max_by(|a, b| a.fraction().total_cmp(&b.fraction())).expect("there are resources")
    }
}

/// Returns the highest rate if all replicas ran on the measured CPUs and drives, and what limits it.
///
/// The limit of the drives is the highest rate of record bytes that the calibration wrote, so they may be faster.
pub(super) fn highest_measured_rate(load: &ClusterLoad, host: &HostProfile) -> (f64, Resource) {
    let cpus = host.machine.cpus as f64;
    let by_cpu = cpus / load.cpu_seconds(host.costs(load.shape(cpus)), f64::from(load.replicas - 1));
    let by_drives = host.written_bytes_per_second / f64::from(load.replicas);
    if by_cpu <= by_drives { (by_cpu, Resource::Cpu) } else { (by_drives, Resource::DriveWrites) }
}
