//! Connections on the metrics page, by Kafka's names: how many there are and were, and what goes over them.

use sakia_metrics::{Counter, Description, Gauge, Registry};

use crate::connection::Answered;

/// Connections of clients and of other brokers.
#[derive(Clone)]
pub struct SocketCounters {
    /// Those that are open.
    pub(crate) open: Gauge,
    /// Those that were opened so far.
    pub(crate) opened: Counter,
    /// Those of them that are closed.
    pub(crate) closed: Counter,
    received_bytes: Counter,
    sent_bytes: Counter,
}

impl SocketCounters {
    /// Registers them.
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
                "Connections that were opened.",
            ),
            closed: counter(
                "kafka_server_socket_server_metrics_connection_close_total",
                "kafka.server:type=socket-server-metrics,name=connection-close-total,listener=*,networkProcessor=*",
                "Connections that were closed.",
            ),
            received_bytes: counter(
                "kafka_server_socket_server_metrics_incoming_byte_total",
                "kafka.server:type=socket-server-metrics,name=incoming-byte-total,listener=*,networkProcessor=*",
                "Bytes of requests of clients and other brokers, once they are answered.",
            ),
            sent_bytes: counter(
                "kafka_server_socket_server_metrics_outgoing_byte_total",
                "kafka.server:type=socket-server-metrics,name=outgoing-byte-total,listener=*,networkProcessor=*",
                "Bytes of the answers.",
            ),
        }
    }

    /// Counts what a request and its answer have sent.
    pub fn count(&self, answered: &Answered) {
        self.received_bytes.add(answered.received_bytes);
        self.sent_bytes.add(answered.sent_bytes);
    }
}
