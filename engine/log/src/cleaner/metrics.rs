//! The metrics of the log cleaner, under Kafka's names.

use sakia_metrics::{Aggregation, Counter, Description, Gauges, Registry};

/// The metrics of the cleaners of all shards. Each shard sets its own gauges, which are combined when they are read.
pub struct CleanerMetrics {
    pub buffer_utilization_percent: Gauges,
    pub recopy_percent: Gauges,
    pub clean_time_secs: Gauges,
    pub compaction_delay_secs: Gauges,
    pub dirty_percent: Gauges,
    pub time_since_last_run_seconds: Gauges,
    pub uncleanable_partitions: Gauges,
    pub uncleanable_bytes: Gauges,
    pub passes: Counter,
    pub removed_bytes: Counter,
}

impl CleanerMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let counter = |name, help| registry.counters(Description::new(name, help)).with(&[]);
        let gauges = |name, kafka, aggregation, help| {
            registry.gauges(Description::new(name, help).labels(&["shard"]).aggregation(aggregation).kafka(kafka))
        };
        Self {
            buffer_utilization_percent: gauges(
                "kafka_log_logcleaner_max_buffer_utilization_percent",
                "kafka.log:type=LogCleaner,name=max-buffer-utilization-percent",
                Aggregation::Max,
                "How full the key map was in a shard's last pass. Near 100, the map limits how much a pass can clean.",
            ),
            recopy_percent: gauges(
                "kafka_log_logcleaner_cleaner_recopy_percent",
                "kafka.log:type=LogCleaner,name=cleaner-recopy-percent",
                Aggregation::Mean,
                "The share of the bytes that a shard's last pass retained.",
            ),
            clean_time_secs: gauges(
                "kafka_log_logcleaner_max_clean_time_seconds",
                "kafka.log:type=LogCleaner,name=max-clean-time-secs",
                Aggregation::Max,
                "The duration of a shard's last pass.",
            ),
            compaction_delay_secs: gauges(
                "kafka_log_logcleaner_max_compaction_delay_seconds",
                "kafka.log:type=LogCleaner,name=max-compaction-delay-secs",
                Aggregation::Max,
                "The longest time by which a dirty record exceeds `max.compaction.lag.ms`.",
            ),
            dirty_percent: gauges(
                "kafka_log_logcleanermanager_max_dirty_percent",
                "kafka.log:type=LogCleanerManager,name=max-dirty-percent",
                Aggregation::Max,
                "The highest dirty ratio of a compacted log.",
            ),
            time_since_last_run_seconds: gauges(
                "kafka_log_logcleanermanager_time_since_last_run_seconds",
                "kafka.log:type=LogCleanerManager,name=time-since-last-run-ms",
                Aggregation::Max,
                "The time since a shard with dirty logs has examined them. It grows during a long pass.",
            ),
            uncleanable_partitions: gauges(
                "kafka_log_logcleanermanager_uncleanable_partitions_count",
                "kafka.log:type=LogCleanerManager,name=uncleanable-partitions-count",
                Aggregation::Sum,
                "Partitions whose last pass failed, because a segment is corrupt or unreadable or the disk is full.",
            ),
            uncleanable_bytes: gauges(
                "kafka_log_logcleanermanager_uncleanable_bytes",
                "kafka.log:type=LogCleanerManager,name=uncleanable-bytes",
                Aggregation::Sum,
                "The size of the dirty segments of those partitions.",
            ),
            passes: counter("sakia_log_cleaner_passes_total", "Compaction passes that have finished."),
            removed_bytes: counter("sakia_log_cleaner_removed_bytes_total", "Bytes that those passes have removed."),
        }
    }
}
