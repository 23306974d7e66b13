//! Registers the metrics of all broker modules, and publishes Kafka's gauges for the server as a whole.

use std::sync::Arc;

use sakia_metrics::{Aggregation, Counter, Description, Gauge, Gauges, Registry, Unit};

use super::shard_metrics::ShardMetrics;
use crate::api::metrics::ApiMetrics;
use crate::backup::BackupMetrics;
use crate::cluster::placement::PlacementMetrics;
use crate::cluster::stores::StoreHealthMetrics;
use crate::coordinators::metrics::CoordinatorMetrics;
use crate::metrics::{replication_control_bytes_out, to_gauge_value};
use crate::partition::metrics::ReplicaMetrics;
use crate::remote_wal::metrics::RemoteWalMetrics;
use crate::tiered_storage::TieredStorageMetrics;

/// The metrics of a broker process, by module.
pub struct BrokerMetrics {
    pub(super) api: Arc<ApiMetrics>,
    pub(super) backups: BackupMetrics,
    pub(super) coordinators: CoordinatorMetrics,
    pub(super) fetcher_sent_bytes: Counter,
    pub placement: PlacementMetrics,
    pub remote_wal: Arc<RemoteWalMetrics>,
    pub replicas: Arc<ReplicaMetrics>,
    pub(super) server: ServerMetrics,
    pub(super) shards: ShardMetrics,
    pub(super) stores: StoreHealthMetrics,
    pub(super) tiered_storage: Arc<TieredStorageMetrics>,
}

impl BrokerMetrics {
    /// Registers every broker metric, including those of disabled features.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        Self {
            api: Arc::new(ApiMetrics::new(registry)),
            backups: BackupMetrics::new(registry),
            coordinators: CoordinatorMetrics::new(registry),
            fetcher_sent_bytes: replication_control_bytes_out(registry),
            placement: PlacementMetrics::new(registry),
            remote_wal: Arc::new(RemoteWalMetrics::new(registry)),
            replicas: Arc::new(ReplicaMetrics::new(registry)),
            server: ServerMetrics::new(registry),
            shards: ShardMetrics::new(registry),
            stores: StoreHealthMetrics::new(registry),
            tiered_storage: Arc::new(TieredStorageMetrics::new(registry)),
        }
    }
}

/// The values of Kafka's `BrokerState` gauge that this broker reports.
#[derive(Clone, Copy)]
pub(super) enum ReportedState {
    Starting = 1,
    Running = 3,
    ShuttingDown = 6,
}

/// The broker's state and the load of its shards.
pub(super) struct ServerMetrics {
    state: Gauge,
    /// The bytes that are reserved from the request memory budget.
    request_memory_used: Gauge,
    /// Messages in each shard's mailbox.
    mailbox_size: Gauges,
    /// Each shard's idle ratio in millionths: averaged under both of Kafka's names, and per shard under Sakia's.
    idle: [Gauges; 3],
}

impl ServerMetrics {
    fn new(registry: &Registry) -> Self {
        let state = Description::new(
            "kafka_server_kafkaserver_brokerstate",
            "Broker state: 1 while starting, 3 while running, 6 while shutting down.",
        );
        let queue = Description::new(
            "kafka_network_requestchannel_requestqueuesize",
            "Messages waiting in the shard's mailbox, including requests.",
        );
        let queue = queue.labels(&["shard"]).kafka("kafka.network:type=RequestChannel,name=RequestQueueSize");
        let request_memory = Description::new(
            "kafka_network_socketserver_memorypoolused",
            "Bytes of `queued.max.request.bytes` that are reserved for receive buffers.",
        );
        let request_memory = request_memory.kafka("kafka.network:type=SocketServer,name=MemoryPoolUsed");
        let idle = |name| {
            let help = "Fraction of the last second for which shards were idle, from 0 to 1.";
            Description::new(name, help).labels(&["shard"]).unit(Unit::Millionth)
        };
        let idle_together = |name, kafka| registry.gauges(idle(name).aggregation(Aggregation::Mean).kafka(kafka));
        Self {
            state: registry.gauges(state.kafka("kafka.server:type=KafkaServer,name=BrokerState")).with(&[]),
            request_memory_used: registry.gauges(request_memory).with(&[]),
            mailbox_size: registry.gauges(queue),
            idle: [
                idle_together(
                    "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent",
                    "kafka.server:type=KafkaRequestHandlerPool,name=RequestHandlerAvgIdlePercent",
                ),
                idle_together(
                    "kafka_network_socketserver_networkprocessoravgidle_percent",
                    "kafka.network:type=SocketServer,name=NetworkProcessorAvgIdlePercent",
                ),
                registry.gauges(idle("sakia_shard_idle_ratio")),
            ],
        }
    }

    pub(super) fn set_state(&self, state: ReportedState) {
        self.state.set(state as i64);
    }

    pub(super) fn set_request_memory_used(&self, bytes: usize) {
        self.request_memory_used.set(to_gauge_value(bytes));
    }

    pub(super) fn set_mailbox_size(&self, shard: &str, messages: usize) {
        self.mailbox_size.with(&[shard]).set(to_gauge_value(messages));
    }

    pub(super) fn set_idle_ratio(&self, shard: &str, ratio: f64) {
        #[expect(clippy::cast_possible_truncation, reason = "the value is at most one million")]
        let millionths = (ratio.clamp(0.0, 1.0) * 1e6) as i64;
        for family in &self.idle {
            family.with(&[shard]).set(millionths);
        }
    }
}

#[cfg(test)]
mod tests {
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
