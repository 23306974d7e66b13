//! The metrics of tiered storage, including the per-topic gauges of KIP-963.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use sakia_metrics::{Gauge, Unit, declare_metrics, metric};
use sakia_replica::metrics::cost::CostMetrics;
use sakia_replica::metrics::{per_topic, purgatory_size};

use crate::cost_attribution::ClientCostMetrics;
use crate::task_metrics::TaskMetrics;

declare_metrics! {
    /// The tiered storage metrics of a broker, shared by its shards.
    pub struct TieredStorageMetrics {
        pub(super) clients: ClientCostMetrics,
        pub(super) topics: RemoteLogGauges,
        pub(super) tasks: Arc<TaskMetrics> => |registry| Arc::new(TaskMetrics::new(registry)),
        pub(super) cost: CostMetrics,
        /// `ListOffsets` requests that are waiting for a search in tiered storage.
        pub(super) delayed_searches: Gauge => |registry| purgatory_size(registry, "RemoteListOffsets"),
        /// Partitions with tiered offsets that consumers cannot read, because the leader knows no segment for them or a
        /// read has found its object missing or corrupt.
        pub(super) partitions_with_gaps: Gauge = metric("sakia_tier_partitions_with_gaps"),
    }
}

/// The remote size and lag of one partition, as its leader sees them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct RemoteLogStats {
    /// The size of the closed segments that have not been copied.
    pub copy_lag_bytes: i64,
    pub copy_lag_segments: i64,
    /// The size of the readable remote segments.
    pub bytes: i64,
    /// The number of segments in the catalog, in any state.
    pub segments: i64,
    /// The size of the remote segments that are due for deletion.
    pub delete_lag_bytes: i64,
    pub delete_lag_segments: i64,
    pub computation_micros: i64,
}

declare_metrics! {
    struct TopicGauges in TopicFamilies {
        /// Bytes in closed segments that this broker, as leader, has yet to copy to tiered storage.
        copy_lag_bytes: Gauge = per_topic("kafka_server_brokertopicmetrics_remotecopylagbytes")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteCopyLagBytes,topic=*"),
        /// Closed segments that this broker, as leader, has yet to copy to tiered storage.
        copy_lag_segments: Gauge = per_topic("kafka_server_brokertopicmetrics_remotecopylagsegments")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteCopyLagSegments,topic=*"),
        /// Bytes in tiered storage for the partitions that this broker leads.
        bytes: Gauge = per_topic("kafka_server_brokertopicmetrics_remotelogsizebytes")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteLogSizeBytes,topic=*"),
        /// Remote segments in the metadata of the partitions that this broker leads.
        segments: Gauge = per_topic("kafka_server_brokertopicmetrics_remotelogmetadatacount")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteLogMetadataCount,topic=*"),
        /// Bytes in remote segments that this broker, as leader, has yet to delete.
        delete_lag_bytes: Gauge = per_topic("kafka_server_brokertopicmetrics_remotedeletelagbytes")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteLagBytes,topic=*"),
        /// Remote segments that this broker, as leader, has yet to delete.
        delete_lag_segments: Gauge = per_topic("kafka_server_brokertopicmetrics_remotedeletelagsegments")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteLagSegments,topic=*"),
        /// Milliseconds spent computing the remote size and lag of the partitions that this broker leads.
        computation_micros: Gauge = per_topic("kafka_server_brokertopicmetrics_remotelogsizecomputationtime")
            .unit(Unit::Thousandth)
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteLogSizeComputationTime,topic=*"),
    }
}

/// The series of one topic. The handles are kept because a family at its series limit may later map the same topic to a
/// different series.
struct TopicSeries {
    gauges: TopicGauges,
    /// The number of partitions that contribute to the gauges.
    partitions: usize,
}

declare_metrics! {
    /// Sums [`RemoteLogStats`] by topic. A topic has series while this broker leads one of its tiered partitions.
    pub(crate) struct RemoteLogGauges {
        families: TopicFamilies,
        topics: Mutex<BTreeMap<String, TopicSeries>> => |_| Mutex::default(),
        /// The remote size of all topics.
        bytes: AtomicI64 => |_| AtomicI64::default(),
    }
}

impl RemoteLogGauges {
    /// Returns the remote size of all partitions that this broker leads.
    pub fn bytes(&self) -> i64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Replaces one partition's contribution to its topic's gauges. `None` means that the partition is not tiered or
    /// that this broker does not lead it.
    pub fn update(&self, topic: &str, from: Option<RemoteLogStats>, to: Option<RemoteLogStats>) {
        if from == to {
            return;
        }
        let mut topics = self.topics.lock().unwrap_or_else(PoisonError::into_inner);
        let series = topics
            .entry(topic.to_owned())
            .or_insert_with(|| TopicSeries { gauges: self.families.with(&[topic]), partitions: 0 });
        series.partitions = series.partitions + usize::from(to.is_some()) - usize::from(from.is_some());
        let from = from.unwrap_or_default();
        let to = to.unwrap_or_default();
        self.bytes.fetch_add(to.bytes - from.bytes, Ordering::Relaxed);
        series.gauges.copy_lag_bytes.add(to.copy_lag_bytes - from.copy_lag_bytes);
        series.gauges.copy_lag_segments.add(to.copy_lag_segments - from.copy_lag_segments);
        series.gauges.bytes.add(to.bytes - from.bytes);
        series.gauges.segments.add(to.segments - from.segments);
        series.gauges.delete_lag_bytes.add(to.delete_lag_bytes - from.delete_lag_bytes);
        series.gauges.delete_lag_segments.add(to.delete_lag_segments - from.delete_lag_segments);
        series.gauges.computation_micros.add(to.computation_micros - from.computation_micros);
        if series.partitions == 0 {
            topics.remove(topic);
            self.families.remove(&[topic]);
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_metrics::Registry;

    use super::*;

    fn scrape(registry: &Registry) -> String {
        let mut text = String::new();
        registry.render(&mut text);
        text
    }

    #[test]
    fn topic_has_series_only_while_a_tiered_partition_is_led() {
        let registry = Registry::new();
        let gauges = RemoteLogGauges::new(&registry);
        let empty = Some(RemoteLogStats::default());
        let changes =
            [(None, None, 0), (None, empty, 7), (None, empty, 7), (empty, None, 7), (empty, None, 0), (None, empty, 7)];
        for (number, (from, to, series)) in changes.into_iter().enumerate() {
            gauges.update("orders", from, to);
            assert_eq!(scrape(&registry).matches("{topic=\"orders\"}").count(), series, "change {number}");
        }
    }

    #[test]
    fn partition_stats_sum_to_topic_gauges() {
        let registry = Registry::new();
        let gauges = RemoteLogGauges::new(&registry);
        let of = |bytes| Some(RemoteLogStats { bytes, segments: 1, ..RemoteLogStats::default() });
        gauges.update("orders", None, of(100));
        gauges.update("orders", None, of(20));
        gauges.update("orders", of(20), of(50));
        gauges.update("orders", of(100), None);
        assert_eq!(gauges.bytes(), 50);
        assert!(scrape(&registry).contains("remotelogsizebytes{topic=\"orders\"} 50\n"));
    }
}
