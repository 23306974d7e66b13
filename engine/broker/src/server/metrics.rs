//! Registers the metrics of all broker modules, and publishes Kafka's gauges for the server as a whole.

use std::sync::Arc;

use sakia_metrics::{Aggregation, Counter, Description, Gauge, Gauges, Unit, declare_metrics, metric};
use sakia_replica::cluster::placement::PlacementMetrics;
use sakia_replica::cluster::stores::StoreHealthMetrics;
use sakia_replica::coordinators::lag::GroupLagMetrics;
use sakia_replica::coordinators::metrics::CoordinatorMetrics;
use sakia_replica::metrics::cost::CostMetrics;
use sakia_replica::metrics::replication_control_bytes_out;
use sakia_replica::shard::metrics::ReplicaMetrics;
use sakia_replica::share_fetch::ShareMetrics;
use sakia_tiered::TieredStorageMetrics;
use sakia_wal::backup::BackupMetrics;
use sakia_wal::metrics::RemoteWalMetrics;

use super::log_dir_metrics::LogDirMetrics;
use super::shard_metrics::ShardMetrics;
use crate::api::metrics::ApiMetrics;

declare_metrics! {
    /// The metrics of a broker process, by module, including those of disabled features.
    pub struct BrokerMetrics {
        pub(super) api: Arc<ApiMetrics> => |registry| Arc::new(ApiMetrics::new(registry)),
        pub(super) backups: BackupMetrics,
        pub(super) coordinators: CoordinatorMetrics,
        pub(super) fetcher_sent_bytes: Counter => replication_control_bytes_out,
        pub(super) group_lag: GroupLagMetrics,
        pub(super) control_bytes: Counter => |registry| CostMetrics::new(registry).control_bytes,
        pub(super) log_dirs: LogDirMetrics,
        pub placement: PlacementMetrics,
        pub remote_wal: Arc<RemoteWalMetrics> => |registry| Arc::new(RemoteWalMetrics::new(registry)),
        pub replicas: Arc<ReplicaMetrics> => |registry| Arc::new(ReplicaMetrics::new(registry)),
        pub(super) server: ServerMetrics,
        pub(super) shards: ShardMetrics,
        pub(super) share_groups: ShareMetrics,
        pub(super) stores: StoreHealthMetrics,
        pub(super) tiered_storage: Arc<TieredStorageMetrics> =>
            |registry| Arc::new(TieredStorageMetrics::new(registry)),
    }
}

/// The values of Kafka's `BrokerState` gauge that this broker reports.
#[derive(Clone, Copy)]
pub(super) enum ReportedState {
    Starting = 1,
    Running = 3,
    ShuttingDown = 6,
}

const fn idle_ratio(name: &'static str) -> Description {
    metric(name).labels(&["shard"]).unit(Unit::Millionth)
}

declare_metrics! {
    /// The broker's state and the load of its shards.
    pub(super) struct ServerMetrics {
        /// Broker state: 1 while starting, 3 while running, 6 while shutting down.
        pub(super) state: Gauge = metric("kafka_server_kafkaserver_brokerstate")
            .kafka("kafka.server:type=KafkaServer,name=BrokerState"),
        /// Bytes of `queued.max.request.bytes` that are reserved for receive buffers.
        pub(super) request_memory_used: Gauge = metric("kafka_network_socketserver_memorypoolused")
            .kafka("kafka.network:type=SocketServer,name=MemoryPoolUsed"),
        /// Messages waiting in the shard's mailbox, including requests.
        pub(super) mailbox_size: Gauges = metric("kafka_network_requestchannel_requestqueuesize")
            .labels(&["shard"])
            .kafka("kafka.network:type=RequestChannel,name=RequestQueueSize"),
        /// Fraction of the last second for which shards were idle, from 0 to 1.
        pub(super) idle: [Gauges; 3] = [
            idle_ratio("kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent")
                .aggregation(Aggregation::Mean)
                .kafka("kafka.server:type=KafkaRequestHandlerPool,name=RequestHandlerAvgIdlePercent"),
            idle_ratio("kafka_network_socketserver_networkprocessoravgidle_percent")
                .aggregation(Aggregation::Mean)
                .kafka("kafka.network:type=SocketServer,name=NetworkProcessorAvgIdlePercent"),
            idle_ratio("sakia_shard_idle_ratio"),
        ],
    }
}

#[cfg(test)]
mod tests {
    use sakia_metrics::Registry;

    use super::*;

    #[test]
    fn shard_gauges_are_aggregated_per_broker() {
        let registry = Registry::new();
        let metrics = BrokerMetrics::new(&registry);
        let replicas = &metrics.replicas.replication;
        for (shard, value) in [("0", 200_000), ("1", 600_000)] {
            replicas.leaders.with(&[shard]).set(value);
            replicas.max_lag.with(&[shard]).set(value);
            metrics.server.idle.iter().for_each(|family| family.with(&[shard]).set(value));
        }
        let mut page = String::new();
        registry.render(&mut page);
        for line in [
            "kafka_server_replicamanager_leadercount 800000",
            "kafka_server_replicafetchermanager_maxlag 600000",
            "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent 0.4",
            "kafka_network_socketserver_networkprocessoravgidle_percent 0.4",
            "sakia_shard_idle_ratio{shard=\"1\"} 0.6",
        ] {
            assert!(page.lines().any(|rendered| rendered == line), "{line} is missing in {page}");
        }
    }
}
