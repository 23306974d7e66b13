//! Connection and byte counts, exported under the names of Kafka's socket server metrics.

use sakia_metrics::{Counter, Description, Gauge, LocalCounter, Registry};

use crate::connection::CompletedRequest;

/// The metrics of all connections from clients and other brokers.
#[derive(Clone)]
pub struct SocketMetrics {
    pub(crate) open: Gauge,
    pub(crate) opened: Counter,
    pub(crate) closed: Counter,
    received_bytes: Counter,
    sent_bytes: Counter,
}

impl SocketMetrics {
    /// Registers the metrics in `registry`.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let open = Description::new("kafka_server_socket_server_metrics_connection_count", "Open connections.")
            .kafka("kafka.server:type=socket-server-metrics,name=connection-count,listener=*,networkProcessor=*");
        let counter = |name, kafka, help| registry.counters(Description::new(name, help).kafka(kafka)).with(&[]);
        Self {
            open: registry.gauges(open).with(&[]),
            opened: counter(
                "kafka_server_socket_server_metrics_connection_creation_total",
                "kafka.server:type=socket-server-metrics,name=connection-creation-total,listener=*,networkProcessor=*",
                "Connections opened.",
            ),
            closed: counter(
                "kafka_server_socket_server_metrics_connection_close_total",
                "kafka.server:type=socket-server-metrics,name=connection-close-total,listener=*,networkProcessor=*",
                "Connections closed.",
            ),
            received_bytes: counter(
                "kafka_server_socket_server_metrics_incoming_byte_total",
                "kafka.server:type=socket-server-metrics,name=incoming-byte-total,listener=*,networkProcessor=*",
                "Bytes of completed requests from clients and other brokers.",
            ),
            sent_bytes: counter(
                "kafka_server_socket_server_metrics_outgoing_byte_total",
                "kafka.server:type=socket-server-metrics,name=outgoing-byte-total,listener=*,networkProcessor=*",
                "Bytes of responses to clients and other brokers.",
            ),
        }
    }

    /// Returns the handles with which one shard counts its traffic.
    #[must_use]
    pub fn traffic(&self) -> SocketTraffic {
        SocketTraffic {
            received_bytes: self.received_bytes.clone().local(),
            sent_bytes: self.sent_bytes.clone().local(),
        }
    }
}

/// One shard's handles to the byte counters of [`SocketMetrics`].
pub struct SocketTraffic {
    received_bytes: LocalCounter,
    sent_bytes: LocalCounter,
}

impl SocketTraffic {
    /// Records the sizes of a request and its response.
    pub fn record(&self, request: &CompletedRequest) {
        self.received_bytes.add(request.received_bytes);
        self.sent_bytes.add(request.sent_bytes);
    }
}
