//! Connection and byte counts, per broker under the names of Kafka's socket server metrics, and per shard.

use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, LocalCounter, Registry};

use crate::connection::CompletedRequest;

/// The metrics of all connections from clients and other brokers.
#[derive(Clone)]
pub struct SocketMetrics {
    open: Gauge,
    opened: Counter,
    closed: Counter,
    received_bytes: Counter,
    sent_bytes: Counter,
    open_by_shard: Gauges,
    received_bytes_by_shard: Counters,
    sent_bytes_by_shard: Counters,
}

impl SocketMetrics {
    /// Registers the metrics in `registry`.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let open = Description::new("kafka_server_socket_server_metrics_connection_count", "Open connections.")
            .kafka("kafka.server:type=socket-server-metrics,name=connection-count,listener=*,networkProcessor=*");
        let counter = |name, kafka, help| registry.counters(Description::new(name, help).kafka(kafka)).with(&[]);
        let by_shard = |name, help| Description::new(name, help).labels(&["shard"]);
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
            open_by_shard: registry
                .gauges(by_shard("sakia_shard_connections", "Open connections that the shard has accepted.")),
            received_bytes_by_shard: registry.counters(by_shard(
                "sakia_shard_received_bytes_total",
                "Bytes of completed requests on the shard's connections.",
            )),
            sent_bytes_by_shard: registry
                .counters(by_shard("sakia_shard_sent_bytes_total", "Bytes of responses on the shard's connections.")),
        }
    }

    /// Returns the handles with which one shard counts its connections.
    #[must_use]
    pub fn connections(&self, shard: &str) -> ConnectionMetrics {
        ConnectionMetrics {
            open: [self.open.clone(), self.open_by_shard.with(&[shard])],
            opened: self.opened.clone(),
            closed: self.closed.clone(),
        }
    }

    /// Returns the handles with which one shard counts its traffic.
    #[must_use]
    pub fn traffic(&self, shard: &str) -> SocketTraffic {
        SocketTraffic {
            received_bytes: [self.received_bytes.clone(), self.received_bytes_by_shard.with(&[shard])]
                .map(Counter::local),
            sent_bytes: [self.sent_bytes.clone(), self.sent_bytes_by_shard.with(&[shard])].map(Counter::local),
        }
    }
}

/// One shard's handles to the connection counts of [`SocketMetrics`].
pub struct ConnectionMetrics {
    /// The series of the broker and that of the shard.
    open: [Gauge; 2],
    opened: Counter,
    closed: Counter,
}

impl ConnectionMetrics {
    pub(crate) fn record_opened(&self) {
        self.open.iter().for_each(|open| open.add(1));
        self.opened.increment();
    }

    pub(crate) fn record_closed(&self) {
        self.open.iter().for_each(|open| open.add(-1));
        self.closed.increment();
    }
}

/// One shard's handles to the byte counters of [`SocketMetrics`], each for the series of the broker and of the shard.
pub struct SocketTraffic {
    received_bytes: [LocalCounter; 2],
    sent_bytes: [LocalCounter; 2],
}

impl SocketTraffic {
    /// Records the sizes of a request and its response.
    pub fn record(&self, request: &CompletedRequest) {
        self.received_bytes.iter().for_each(|counter| counter.add(request.received_bytes));
        self.sent_bytes.iter().for_each(|counter| counter.add(request.sent_bytes));
    }
}

/// The metrics of authentication and certificates, which brokers and controllers share.
pub struct SecurityMetrics {
    successes: Counters,
    failures: Counters,
    successes_without_reauthentication: Counters,
    reauthentications: Counters,
    failed_reauthentications: Counters,
    expired_sessions: Counters,
    pub(crate) certificate_expiry: Gauges,
}

impl SecurityMetrics {
    /// Registers the metrics in `registry`.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_listener =
            |name, kafka, help| registry.counters(Description::new(name, help).labels(&["listener"]).kafka(kafka));
        let expiry = Description::new(
            "sakia_tls_certificate_expiry_timestamp_seconds",
            "When the certificate of a listener, or that for connections to other nodes, expires.",
        );
        Self {
            successes: by_listener(
                "kafka_server_socket_server_metrics_successful_authentication_total",
                "kafka.server:type=socket-server-metrics,name=successful-authentication-total,listener=*,\
                 networkProcessor=*",
                "Connections that completed the TLS handshake and SASL, as far as the listener uses them.",
            ),
            failures: by_listener(
                "kafka_server_socket_server_metrics_failed_authentication_total",
                "kafka.server:type=socket-server-metrics,name=failed-authentication-total,listener=*,\
                 networkProcessor=*",
                "Connections that failed the TLS handshake or SASL, or did not complete them in time.",
            ),
            successes_without_reauthentication: by_listener(
                "kafka_server_socket_server_metrics_successful_authentication_no_reauth_total",
                "kafka.server:type=socket-server-metrics,name=successful-authentication-no-reauth-total,listener=*,\
                 networkProcessor=*",
                "SASL authentications of clients that are too old to re-authenticate.",
            ),
            reauthentications: by_listener(
                "kafka_server_socket_server_metrics_successful_reauthentication_total",
                "kafka.server:type=socket-server-metrics,name=successful-reauthentication-total,listener=*,\
                 networkProcessor=*",
                "SASL sessions that were renewed.",
            ),
            failed_reauthentications: by_listener(
                "kafka_server_socket_server_metrics_failed_reauthentication_total",
                "kafka.server:type=socket-server-metrics,name=failed-reauthentication-total,listener=*,\
                 networkProcessor=*",
                "Connections that were closed because a SASL re-authentication failed.",
            ),
            expired_sessions: by_listener(
                "kafka_server_socket_server_metrics_expired_connections_killed_count_total",
                "kafka.server:type=socket-server-metrics,name=expired-connections-killed-count,listener=*,\
                 networkProcessor=*",
                "Connections that were closed because they sent a request after their SASL session had expired.",
            ),
            certificate_expiry: registry.gauges(expiry.labels(&["endpoint"])),
        }
    }

    pub(crate) fn listener(&self, name: &str) -> AuthenticationMetrics {
        AuthenticationMetrics {
            successes: self.successes.with(&[name]),
            failures: self.failures.with(&[name]),
            successes_without_reauthentication: self.successes_without_reauthentication.with(&[name]),
            reauthentications: self.reauthentications.with(&[name]),
            failed_reauthentications: self.failed_reauthentications.with(&[name]),
            expired_sessions: self.expired_sessions.with(&[name]),
        }
    }
}

/// One listener's handles to the counters of [`SecurityMetrics`].
#[derive(Clone)]
pub struct AuthenticationMetrics {
    pub(crate) successes: Counter,
    pub(crate) failures: Counter,
    pub(crate) successes_without_reauthentication: Counter,
    pub(crate) reauthentications: Counter,
    pub(crate) failed_reauthentications: Counter,
    pub(crate) expired_sessions: Counter,
}
