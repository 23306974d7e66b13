//! Helpers for declaring metrics, and the few families that several modules write to.
//!
//! Each module declares its own metrics with `declare_metrics!`, and the server registers them. Registering a name
//! twice returns the same family.

pub mod client_series;
pub mod cost;

use sakia_metrics::{Aggregation, Counter, Counters, Description, Gauge, Gauges, Registry, declare_metrics, metric};

/// The maximum number of topics with their own series. Further topics share one series.
const MAX_TOPIC_SERIES: usize = 10_000;

/// Describes a family with a `topic` label.
pub const fn per_topic(name: &'static str) -> Description {
    metric(name).labels(&["topic"]).series_max(MAX_TOPIC_SERIES)
}

/// Describes a gauge that each shard sets and that is exposed as their sum.
///
/// Kafka has one series per broker. Dashboards count these series to find the number of brokers.
pub(crate) const fn summed_over_shards(name: &'static str) -> Description {
    metric(name).labels(&["shard"]).aggregation(Aggregation::Sum)
}

declare_metrics! {
    /// The families of which several modules hold series.
    struct SharedMetrics {
        // The label is in lower case, as with the JMX exporter's `lowercaseOutputLabelNames`, because Prometheus's
        // linter rejects camel case.
        /// Delayed requests. `Produce` waits for replicas, the WAL bucket or space in a log, `Fetch` for records, and
        /// `RemoteFetch` and `RemoteListOffsets` for tiered storage.
        purgatory_size: Gauges = metric("kafka_server_delayedoperationpurgatory_purgatorysize")
            .labels(&["delayedoperation"])
            .kafka("kafka.server:type=DelayedOperationPurgatory,name=PurgatorySize,delayedOperation=*"),
        /// Bytes of replication requests and responses sent to other brokers, excluding records.
        replication_control_bytes_out: Counter = metric("sakia_replication_control_bytes_out_total"),
        /// Bytes of record batches that followers and read replicas of this leader have confirmed reading from the
        /// remote WAL, before WAL compression. The replica is in the `same` zone, in an `other` one, or its zone is
        /// `unknown` because either broker has no `broker.rack`. New replicas are not counted.
        wal_replicated_bytes: Counters = metric("sakia_wal_replicated_bytes_total").labels(&["zone"]),
        /// Bytes exchanged with followers and clients in other zones.
        cross_zone_bytes: Counters = metric("sakia_cross_zone_bytes_total").labels(&["cause"]),
    }
}

/// Returns the gauge of waiting requests for one of Kafka's delayed operation types.
pub fn purgatory_size(registry: &Registry, operation: &str) -> Gauge {
    SharedMetrics::new(registry).purgatory_size.with(&[operation])
}

/// Returns the counter of replication traffic other than records, which both leaders and followers send.
pub fn replication_control_bytes_out(registry: &Registry) -> Counter {
    SharedMetrics::new(registry).replication_control_bytes_out
}

/// Converts a count to a gauge value, saturating at `i64::MAX`.
pub fn to_gauge_value(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// Converts a ratio between 0 and 1 to a gauge value.
#[expect(clippy::cast_possible_truncation, reason = "the value is at most one million")]
pub fn millionths(ratio: f64) -> i64 {
    (ratio.clamp(0.0, 1.0) * 1e6) as i64
}
