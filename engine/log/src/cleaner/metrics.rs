//! The metrics of the log cleaner, under Kafka's names.

use sakia_metrics::{Aggregation, Counter, Description, Gauges, declare_metrics, metric};

/// Describes a gauge that each shard sets, and that is exported as their maximum unless stated otherwise.
const fn per_shard(name: &'static str) -> Description {
    metric(name).labels(&["shard"]).aggregation(Aggregation::Max)
}

declare_metrics! {
    /// The metrics of the cleaners of all shards.
    pub struct CleanerMetrics {
        /// How full the key map was in a shard's last pass. Near 100, the map limits how much a pass can clean.
        pub buffer_utilization_percent: Gauges = per_shard("kafka_log_logcleaner_max_buffer_utilization_percent")
            .kafka("kafka.log:type=LogCleaner,name=max-buffer-utilization-percent"),
        /// The share of the bytes that a shard's last pass retained.
        pub recopy_percent: Gauges = per_shard("kafka_log_logcleaner_cleaner_recopy_percent")
            .aggregation(Aggregation::Mean)
            .kafka("kafka.log:type=LogCleaner,name=cleaner-recopy-percent"),
        /// The duration of a shard's last pass.
        pub clean_time_secs: Gauges = per_shard("kafka_log_logcleaner_max_clean_time_seconds")
            .kafka("kafka.log:type=LogCleaner,name=max-clean-time-secs"),
        /// The longest time by which a dirty record exceeds `max.compaction.lag.ms`.
        pub compaction_delay_secs: Gauges = per_shard("kafka_log_logcleaner_max_compaction_delay_seconds")
            .kafka("kafka.log:type=LogCleaner,name=max-compaction-delay-secs"),
        /// The highest dirty ratio of a compacted log.
        pub dirty_percent: Gauges = per_shard("kafka_log_logcleanermanager_max_dirty_percent")
            .kafka("kafka.log:type=LogCleanerManager,name=max-dirty-percent"),
        /// The time since a shard with dirty logs has examined them. It grows during a long pass.
        pub time_since_last_run_seconds: Gauges = per_shard("kafka_log_logcleanermanager_time_since_last_run_seconds")
            .kafka("kafka.log:type=LogCleanerManager,name=time-since-last-run-ms"),
        /// Partitions whose last pass failed, because a segment is corrupt or unreadable or the disk is full.
        pub uncleanable_partitions: Gauges = per_shard("kafka_log_logcleanermanager_uncleanable_partitions_count")
            .aggregation(Aggregation::Sum)
            .kafka("kafka.log:type=LogCleanerManager,name=uncleanable-partitions-count"),
        /// The size of the dirty segments of those partitions.
        pub uncleanable_bytes: Gauges = per_shard("kafka_log_logcleanermanager_uncleanable_bytes")
            .aggregation(Aggregation::Sum)
            .kafka("kafka.log:type=LogCleanerManager,name=uncleanable-bytes"),
        /// Compaction passes that have finished.
        pub passes: Counter = metric("sakia_log_cleaner_passes_total"),
        /// Bytes that those passes have removed.
        pub removed_bytes: Counter = metric("sakia_log_cleaner_removed_bytes_total"),
    }
}
