//! Connection and byte counts, per broker under the names of Kafka's socket server metrics, and per shard.

use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, LocalCounter, declare_metrics, metric};

use crate::connection::CompletedRequest;

declare_metrics! {
    /// The metrics of all connections from clients and other brokers.
    #[derive(Clone)]
    pub struct SocketMetrics {
        /// Open connections.
        open: Gauge = metric("kafka_server_socket_server_metrics_connection_count")
            .kafka("kafka.server:type=socket-server-metrics,name=connection-count,listener=*,networkProcessor=*"),
        /// Connections opened.
        opened: Counter = metric("kafka_server_socket_server_metrics_connection_creation_total")
            .kafka("kafka.server:type=socket-server-metrics,name=connection-creation-total,listener=*,\
                    networkProcessor=*"),
        /// Connections closed.
        closed: Counter = metric("kafka_server_socket_server_metrics_connection_close_total")
            .kafka("kafka.server:type=socket-server-metrics,name=connection-close-total,listener=*,networkProcessor=*"),
        /// Bytes of completed requests from clients and other brokers.
        received_bytes: Counter = metric("kafka_server_socket_server_metrics_incoming_byte_total")
            .kafka("kafka.server:type=socket-server-metrics,name=incoming-byte-total,listener=*,networkProcessor=*"),
        /// Bytes of responses to clients and other brokers.
        sent_bytes: Counter = metric("kafka_server_socket_server_metrics_outgoing_byte_total")
            .kafka("kafka.server:type=socket-server-metrics,name=outgoing-byte-total,listener=*,networkProcessor=*"),
        /// Open connections that the shard serves.
        open_by_shard: Gauges = metric("sakia_shard_connections").labels(&["shard"]),
        /// Busy connections that have moved to a shard with fewer of them.
        moved: Counter = metric("sakia_connection_moves_total"),
        /// Bytes of completed requests on the shard's connections.
        received_bytes_by_shard: Counters = metric("sakia_shard_received_bytes_total").labels(&["shard"]),
        /// Bytes of responses on the shard's connections.
        sent_bytes_by_shard: Counters = metric("sakia_shard_sent_bytes_total").labels(&["shard"]),
    }
}

impl SocketMetrics {
    /// Returns the handles with which one shard counts its connections.
    pub fn connections(&self, shard: &str) -> ConnectionMetrics {
        ConnectionMetrics {
            open: self.open.clone(),
            open_on_shard: self.open_by_shard.with(&[shard]),
            moved: self.moved.clone(),
            opened: self.opened.clone(),
            closed: self.closed.clone(),
        }
    }

    /// Returns the handles with which one shard counts its traffic.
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
    open: Gauge,
    open_on_shard: Gauge,
    moved: Counter,
    opened: Counter,
    closed: Counter,
}

impl ConnectionMetrics {
    pub(crate) fn record_opened(&self) {
        self.open.add(1);
        self.open_on_shard.add(1);
        self.opened.increment();
    }

    pub(crate) fn record_closed(&self) {
        self.open.add(-1);
        self.open_on_shard.add(-1);
        self.closed.increment();
    }

    pub(crate) fn record_detached(&self) {
        self.open_on_shard.add(-1);
    }

    pub(crate) fn record_attached(&self) {
        self.open_on_shard.add(1);
        self.moved.increment();
    }
}

/// One shard's handles to the byte counters of [`SocketMetrics`], each for the series of the broker and of the shard.
pub struct SocketTraffic {
    received_bytes: [LocalCounter; 2],
    sent_bytes: [LocalCounter; 2],
}

impl SocketTraffic {
    pub fn record(&self, request: &CompletedRequest) {
        self.received_bytes.iter().for_each(|counter| counter.add(request.received_bytes));
        self.sent_bytes.iter().for_each(|counter| counter.add(request.sent_bytes));
    }
}

declare_metrics! {
    /// The metrics of authentication and certificates, which brokers and controllers share.
    pub struct SecurityMetrics {
        authentication: AuthenticationFamilies,
        /// When the certificate of a listener, or that for connections to other nodes, expires.
        pub(crate) certificate_expiry: Gauges = metric("sakia_tls_certificate_expiry_timestamp_seconds")
            .labels(&["endpoint"]),
    }
}

impl SecurityMetrics {
    pub(crate) fn listener(&self, name: &str) -> AuthenticationMetrics {
        self.authentication.with(&[name])
    }
}

const fn per_listener(name: &'static str) -> Description {
    metric(name).labels(&["listener"])
}

declare_metrics! {
    /// The counters of one listener.
    #[derive(Clone)]
    pub struct AuthenticationMetrics in AuthenticationFamilies {
        /// Connections that completed the TLS handshake and SASL, as far as the listener uses them.
        pub(crate) successes: Counter =
            per_listener("kafka_server_socket_server_metrics_successful_authentication_total")
                .kafka("kafka.server:type=socket-server-metrics,name=successful-authentication-total,listener=*,\
                        networkProcessor=*"),
        /// Connections that failed the TLS handshake or SASL, or did not complete them in time.
        pub(crate) failures: Counter = per_listener("kafka_server_socket_server_metrics_failed_authentication_total")
            .kafka("kafka.server:type=socket-server-metrics,name=failed-authentication-total,listener=*,\
                    networkProcessor=*"),
        /// SASL authentications of clients that are too old to re-authenticate.
        pub(crate) successes_without_reauthentication: Counter =
            per_listener("kafka_server_socket_server_metrics_successful_authentication_no_reauth_total")
                .kafka("kafka.server:type=socket-server-metrics,name=successful-authentication-no-reauth-total,\
                        listener=*,networkProcessor=*"),
        /// SASL sessions that were renewed.
        pub(crate) reauthentications: Counter =
            per_listener("kafka_server_socket_server_metrics_successful_reauthentication_total")
                .kafka("kafka.server:type=socket-server-metrics,name=successful-reauthentication-total,listener=*,\
                        networkProcessor=*"),
        /// Connections that were closed because a SASL re-authentication failed.
        pub(crate) failed_reauthentications: Counter =
            per_listener("kafka_server_socket_server_metrics_failed_reauthentication_total")
                .kafka("kafka.server:type=socket-server-metrics,name=failed-reauthentication-total,listener=*,\
                        networkProcessor=*"),
        /// Connections that were closed because they sent a request after their SASL session had expired.
        pub(crate) expired_sessions: Counter =
            per_listener("kafka_server_socket_server_metrics_expired_connections_killed_count_total")
                .kafka("kafka.server:type=socket-server-metrics,name=expired-connections-killed-count,listener=*,\
                        networkProcessor=*"),
    }
}

declare_metrics! {
    pub(crate) struct AuthorizationMetrics {
        /// Operations that the authorizer denied, including those that the audit log suppressed.
        pub(crate) denials: Counters = metric("sakia_authorization_denials_total").labels(&["request"]),
    }
}
