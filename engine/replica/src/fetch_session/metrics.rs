//! The metrics of Kafka's `FetchSessionCache`. They cover consumers only, because followers' sessions are not cached.

use sakia_metrics::{Counter, Gauges, declare_metrics, metric};

use crate::metrics::summed_over_shards;

declare_metrics! {
    pub struct FetchSessionMetrics {
        /// Cached fetch sessions of consumers.
        pub(super) sessions: Gauges = summed_over_shards("kafka_server_fetchsessioncache_numincrementalfetchsessions")
            .kafka("kafka.server:type=FetchSessionCache,name=NumIncrementalFetchSessions"),
        /// Partitions in the cached fetch sessions of consumers.
        pub(super) partitions: Gauges =
            summed_over_shards("kafka_server_fetchsessioncache_numincrementalfetchpartitionscached")
                .kafka("kafka.server:type=FetchSessionCache,name=NumIncrementalFetchPartitionsCached"),
        /// Fetch sessions that were evicted because the cache was full.
        pub(super) evictions: Counter = metric("kafka_server_fetchsessioncache_incrementalfetchsessionevictions_total")
            .kafka("kafka.server:type=FetchSessionCache,name=IncrementalFetchSessionEvictionsPerSec"),
    }
}
