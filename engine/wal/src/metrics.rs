//! Metrics of WAL uploads and downloads.

use sakia_metrics::{
    Counter, Counters, Description, Gauge, Gauges, Histogram, LimitGauge, Unit, declare_metrics, metric,
};
use sakia_replica::metrics::cost::CostMetrics;

use crate::relay::RelayMetrics;

/// Histogram bounds for object latencies, in microseconds. They are 0.25 ms apart in the range of fast stores, so that
/// medians are precise.
const LATENCY_BOUNDS_MICROS: &[u64] = &[
    500, 1_000, 2_000, 3_000, 3_250, 3_500, 3_750, 4_000, 4_250, 4_500, 4_750, 5_000, 5_250, 5_500, 5_750, 6_000,
    6_250, 6_500, 6_750, 7_000, 7_250, 7_500, 7_750, 8_000, 8_250, 8_500, 8_750, 9_000, 9_250, 9_500, 9_750, 10_000,
    11_000, 12_000, 13_000, 15_000, 20_000, 30_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000, 60_000_000,
];

/// Histogram bounds for object sizes, in bytes.
const SIZE_BOUNDS: &[u64] = &[4 << 10, 16 << 10, 64 << 10, 256 << 10, 512 << 10, 1 << 20, 4 << 20, 16 << 20];

const fn latency(name: &'static str) -> Description {
    metric(name).unit(Unit::Millionth).buckets(LATENCY_BOUNDS_MICROS)
}

declare_metrics! {
    pub struct RemoteWalMetrics {
        /// Record bytes waiting to be uploaded to the remote WAL.
        pub queued_bytes: Gauges = metric("sakia_wal_queued_bytes").labels(&["stream"]),
        /// Contiguous ranges of record batches that are waiting to be uploaded.
        pub queued_ranges: Gauges = metric("sakia_wal_queued_ranges").labels(&["stream"]),
        /// WAL objects uploaded.
        pub objects: Counter = metric("sakia_wal_objects_total"),
        /// Uploaded WAL objects that contain more than one partition.
        pub multi_partition_objects: Counter = metric("sakia_wal_multi_partition_objects_total"),
        /// Total size of the uploaded WAL objects.
        pub object_bytes: Counter = metric("sakia_wal_object_bytes_total"),
        /// Size of uploaded WAL objects.
        pub object_sizes: Histogram = metric("sakia_wal_object_size_bytes").buckets(SIZE_BOUNDS),
        /// 1 while topics with `remote.wal.adaptive.enable` use the remote WAL, and 0 while direct replication is
        /// cheaper or the bucket cannot keep up.
        pub adaptive_uploading: Gauge = metric("sakia_wal_adaptive_uploading"),
        /// Switches of adaptive topics between the remote WAL and direct replication.
        pub adaptive_switches: Counter = metric("sakia_wal_adaptive_switches_total"),
        /// Moves of the stream of `remote.wal.ack=object` topics to another bucket, after a failure or a recovery.
        pub bucket_switches: Counter = metric("sakia_wal_bucket_switches_total"),
        /// 1 while the leader of a partition cannot finish its recovery, because the bucket has lost objects.
        pub recovery_blocked: Gauges = metric("sakia_wal_recovery_blocked").labels(&["topic", "partition"]),
        /// 1 while the leader of a partition cannot restore its older records, because the remote WAL and tiered
        /// storage do not account for them.
        pub backfill_blocked: Gauges = metric("sakia_wal_backfill_blocked").labels(&["topic", "partition"]),
        /// WAL metadata records that could not be written to __remote_wal_log_metadata.
        pub metadata_records_dropped: Counter = metric("sakia_wal_metadata_dropped_total"),
        /// WAL objects downloaded for followers.
        pub object_gets: Counter = metric("sakia_wal_object_gets_total"),
        /// Failed attempts to download a WAL object: the store was unreachable (`unavailable`) or rejected the request
        /// (`rejected`), the object did not exist (`missing`), or the response was invalid (`corrupt`, `truncated`,
        /// `invalid_response`).
        pub get_failures: Counters = metric("sakia_wal_get_failures_total").labels(&["reason"]),
        /// Slow requests that were sent a second time.
        pub hedged_requests: Counters = metric("sakia_wal_hedged_requests_total").labels(&["verb"]),
        /// Latency of WAL object uploads.
        pub put_micros: Histogram = latency("kafka_server_remote_wal_put_seconds"),
        /// Latency of WAL object downloads.
        pub get_micros: Histogram = latency("kafka_server_remote_wal_get_seconds"),
        /// Age of a WAL object's oldest record when its upload completed.
        pub publish_micros: Histogram = latency("sakia_wal_publish_age_seconds"),
        pub timeout_limit: LimitGauge => |registry| registry.limits().gauge("remote.wal.storage.request.timeout.ms"),
        pub cost: CostMetrics,
        pub relay: RelayMetrics,
    }
}
