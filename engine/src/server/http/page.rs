//! The data behind the status page: a snapshot of one process's view of the cluster. This module performs no I/O.

use sakia_config::{BrokerConfig, ProcessRole};
use sakia_controller::{Controller, Leadership};
use sakia_metadata::Image;
use sakia_metadata::image::{BrokerState, TopicImage};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch};

/// Maximum number of partitions that the page lists. Further partitions are only counted.
const PARTITIONS_MAX: usize = 2000;

/// A snapshot of the cluster for the status page.
#[derive(Clone, Debug)]
pub struct StatusPage {
    /// The process that serves the page.
    pub process: ProcessInfo,
    /// The leadership of the controller quorum. Only a running controller reports it.
    pub leadership: Option<Leadership>,
    /// The cluster id, or an empty string until it has been received from the controller.
    pub cluster_id: String,
    /// The index of the last applied metadata entry, or `None` before the metadata is loaded.
    pub metadata_index: Option<i64>,
    /// The registered brokers.
    pub brokers: Vec<BrokerRow>,
    /// Totals for the whole cluster, including partitions that are not listed.
    pub counts: ClusterCounts,
    /// The listed partitions, sorted by topic name and partition index.
    pub partitions: Vec<PartitionRow>,
    /// The number of partitions that are not listed because of the page's size limit.
    pub omitted_partitions: usize,
}

/// Cluster-wide topic and partition counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterCounts {
    /// The number of topics.
    pub topics: usize,
    /// The number of partitions across all topics.
    pub partitions: usize,
    /// The number of partitions without a leader.
    pub offline: usize,
    /// The number of partitions whose ISR is smaller than their replica set.
    pub under_replicated: usize,
}

/// The identity and configuration of the process that serves the page.
#[derive(Clone, Debug)]
pub struct ProcessInfo {
    /// The configured `node.id`.
    pub id: BrokerId,
    /// Whether the process is a broker or a controller.
    pub role: ProcessRole,
    /// The configured `broker.rack`, which is usually an availability zone.
    pub rack: Option<String>,
    /// Whether followers replicate through the object store.
    pub remote_wal: RemoteWalMode,
}

/// Whether the remote WAL is enabled in the config. Metrics report its runtime state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RemoteWalMode {
    /// Followers replicate through the object store (`remote.log.wal.storage.system.enable=true`).
    Enabled,
    /// Followers fetch records directly from the leader.
    Disabled,
}

/// A row of the broker table.
#[derive(Clone, Debug)]
pub struct BrokerRow {
    /// The broker's `node.id`.
    pub id: BrokerId,
    /// The `host:port` of the broker's first listener.
    pub address: String,
    /// The epoch of the broker's current registration.
    pub epoch: BrokerEpoch,
    /// The broker's rack, if it has one.
    pub rack: Option<String>,
    /// Whether the broker is active, fenced or shutting down.
    pub state: BrokerState,
    /// Whether the broker is a read replica, which serves consumers from the object store and has no assigned
    /// partitions.
    pub is_read_replica: bool,
}

/// A row of the partition table.
#[derive(Clone, Debug)]
pub struct PartitionRow {
    /// The topic name.
    pub topic: String,
    /// The partition index.
    pub partition: usize,
    /// The current leader, or `None` if the partition is offline.
    pub leader: Option<BrokerId>,
    /// The current leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The assigned replicas, in assignment order.
    pub replicas: Vec<BrokerId>,
    /// The in-sync replicas, sorted by broker id.
    pub isr: Vec<BrokerId>,
    /// Whether the ISR is smaller than the replica set, not counting the replicas that are being added.
    pub is_under_replicated: bool,
}

impl StatusPage {
    /// Builds a broker's status page from its metadata image.
    #[must_use]
    pub fn for_broker(config: &BrokerConfig, image: &Image) -> Self {
        Self::from_image(ProcessInfo::from_config(config, ProcessRole::Broker), image)
    }

    /// Builds a controller's status page. `controller` is `None` while the metadata log is being opened, and the page
    /// then has no cluster data.
    #[must_use]
    pub fn for_controller(config: &BrokerConfig, controller: Option<&Controller>) -> Self {
        let process = ProcessInfo::from_config(config, ProcessRole::Controller);
        let Some(controller) = controller else {
            return Self {
                process,
                leadership: None,
                cluster_id: String::new(),
                metadata_index: None,
                brokers: Vec::new(),
                counts: ClusterCounts::default(),
                partitions: Vec::new(),
                omitted_partitions: 0,
            };
        };
        Self { leadership: Some(controller.leadership()), ..Self::from_image(process, &controller.image()) }
    }

    fn from_image(process: ProcessInfo, image: &Image) -> Self {
        let mut partitions = Vec::new();
        let mut omitted_partitions = 0;
        for topic in image.topics_by_name() {
            let remaining = PARTITIONS_MAX - partitions.len();
            omitted_partitions += topic.partitions.len().saturating_sub(remaining);
            partitions.extend(partition_rows(topic).take(remaining));
        }
        Self {
            process,
            leadership: None,
            counts: ClusterCounts::from_image(image),
            cluster_id: image.cluster_id.clone(),
            metadata_index: Some(image.index.get()),
            brokers: image
                .brokers
                .iter()
                .map(|(id, broker)| BrokerRow {
                    id: *id,
                    address: broker.listeners.first().map_or_else(String::new, |l| format!("{}:{}", l.host, l.port)),
                    epoch: broker.epoch,
                    rack: broker.rack.clone(),
                    state: broker.state,
                    is_read_replica: broker.is_read_replica(),
                })
                .collect(),
            partitions,
            omitted_partitions,
        }
    }
}

impl ClusterCounts {
    fn from_image(image: &Image) -> Self {
        let mut counts = Self::default();
        for topic in image.topics() {
            counts.topics += 1;
            for partition in &topic.partitions {
                counts.partitions += 1;
                counts.offline += usize::from(partition.is_offline());
                counts.under_replicated += usize::from(partition.is_under_replicated());
            }
        }
        counts
    }
}

impl ProcessInfo {
    fn from_config(config: &BrokerConfig, role: ProcessRole) -> Self {
        let remote_wal = if config.wal.enabled { RemoteWalMode::Enabled } else { RemoteWalMode::Disabled };
        Self { id: config.node_id, role, rack: config.rack.clone(), remote_wal }
    }
}

fn partition_rows(topic: &TopicImage) -> impl Iterator<Item = PartitionRow> + '_ {
    topic.partitions.iter().enumerate().map(|(index, partition)| {
        let mut isr: Vec<BrokerId> = partition.isr.iter().map(|member| member.broker).collect();
        isr.sort_unstable();
        PartitionRow {
            topic: topic.name.clone(),
            partition: index,
            leader: partition.leader,
            leader_epoch: partition.leader_epoch,
            replicas: partition.replicas.clone(),
            isr,
            is_under_replicated: partition.is_under_replicated(),
        }
    })
}
