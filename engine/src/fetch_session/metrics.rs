//! The metrics of Kafka's `FetchSessionCache`. They cover consumers only, because followers' sessions are not cached.

use sakia_metrics::{Counter, Description, Gauges, Registry};

use crate::metrics::summed_over_shards;

/// The metrics of the fetch session caches of all shards.
pub(crate) struct FetchSessionMetrics {
    pub(super) sessions: Gauges,
    pub(super) partitions: Gauges,
    pub(super) evictions: Counter,
}

impl FetchSessionMetrics {
    /// Registers the metrics.
    pub(crate) fn new(registry: &Registry) -> Self {
        let evictions = Description::new(
            "kafka_server_fetchsessioncache_incrementalfetchsessionevictions_total",
            "Fetch sessions that were evicted because the cache was full.",
        )
        .kafka("kafka.server:type=FetchSessionCache,name=IncrementalFetchSessionEvictionsPerSec");
        Self {
            sessions: registry.gauges(summed_over_shards(
                "kafka_server_fetchsessioncache_numincrementalfetchsessions",
                "kafka.server:type=FetchSessionCache,name=NumIncrementalFetchSessions",
                "Cached fetch sessions of consumers.",
            )),
            partitions: registry.gauges(summed_over_shards(
                "kafka_server_fetchsessioncache_numincrementalfetchpartitionscached",
                "kafka.server:type=FetchSessionCache,name=NumIncrementalFetchPartitionsCached",
                "Partitions in the cached fetch sessions of consumers.",
            )),
            evictions: registry.counters(evictions).with(&[]),
        }
    }
}
