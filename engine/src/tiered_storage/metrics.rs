//! The metrics of tiered storage, including the per-topic gauges of KIP-963.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use sakia_metrics::{Gauge, Gauges, Registry, Unit};

use super::cost_attribution::ClientFamilies;
use super::task_metrics::TierWork;
use crate::counters::per_topic;

/// The tiered storage metrics of a broker, shared by its shards. They are registered even if tiered storage is disabled.
pub struct TieredStorageMetrics {
    pub(super) clients: ClientFamilies,
    pub(super) topics: TierGauges,
    pub(super) tasks: Arc<TierWork>,
}

impl TieredStorageMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        Self {
            clients: ClientFamilies::new(registry),
            topics: TierGauges::new(registry),
            tasks: Arc::new(TierWork::new(registry)),
        }
    }
}

/// What leaders know of a topic in the slow store, summed over its partitions here.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct TierFigures {
    /// Bytes of closed segments that are not copied.
    pub lag_bytes: i64,
    /// Their number.
    pub lag_segments: i64,
    /// Bytes that stand there.
    pub bytes: i64,
    /// Segments that are known.
    pub segments: i64,
    /// Bytes of segments that are to be deleted there, and are not gone.
    pub delete_lag_bytes: i64,
    /// Their number.
    pub delete_lag_segments: i64,
    /// Microseconds that it took to add all this up.
    pub micros: i64,
}

/// The series of one topic. They are kept, since beyond the bound of a family its name may lead to others later.
struct TopicGauges {
    gauges: [Gauge; 7],
    /// Those that have figures.
    partitions: usize,
}

/// These figures on the page. A topic has series while one of its partitions has figures.
pub(super) struct TierGauges {
    families: [Gauges; 7],
    topics: Mutex<BTreeMap<String, TopicGauges>>,
    /// Over all topics.
    bytes: AtomicI64,
}

impl TierGauges {
    /// Registers them.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let gauge = |name, help, kafka| registry.gauges(per_topic(name, help).kafka(kafka));
        let time = per_topic(
            "kafka_server_brokertopicmetrics_remotelogsizecomputationtime",
            "Milliseconds that it took to add up what partitions led here have in the slow store, and lack there.",
        );
        let time = time.kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteLogSizeComputationTime,topic=*");
        let families = [
            gauge(
                "kafka_server_brokertopicmetrics_remotecopylagbytes",
                "Bytes of closed segments that leaders here are still to copy to the slow store.",
                "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyLagBytes,topic=*",
            ),
            gauge(
                "kafka_server_brokertopicmetrics_remotecopylagsegments",
                "Closed segments that leaders here are still to copy to the slow store.",
                "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyLagSegments,topic=*",
            ),
            gauge(
                "kafka_server_brokertopicmetrics_remotelogsizebytes",
                "Bytes in the slow store, of partitions led here.",
                "kafka.server:type=BrokerTopicMetrics,name=RemoteLogSizeBytes,topic=*",
            ),
            gauge(
                "kafka_server_brokertopicmetrics_remotelogmetadatacount",
                "Segments that are known in the slow store, of partitions led here.",
                "kafka.server:type=BrokerTopicMetrics,name=RemoteLogMetadataCount,topic=*",
            ),
            gauge(
                "kafka_server_brokertopicmetrics_remotedeletelagbytes",
                "Bytes of segments that leaders here are to delete from the slow store, and that are not gone.",
                "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteLagBytes,topic=*",
            ),
            gauge(
                "kafka_server_brokertopicmetrics_remotedeletelagsegments",
                "Segments that leaders here are to delete from the slow store, and that are not gone.",
                "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteLagSegments,topic=*",
            ),
            // Recorded in microseconds.
            registry.gauges(time.unit(Unit::Thousandth)),
        ];
        Self { families, topics: Mutex::default(), bytes: AtomicI64::default() }
    }

    /// Bytes in the slow store, of all partitions led here.
    #[must_use]
    pub fn bytes(&self) -> i64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// A partition's part of its topic's figures has changed. `None`: it is not tiered, or not led here.
    pub fn change(&self, topic: &str, from: Option<TierFigures>, to: Option<TierFigures>) {
        if from == to {
            return;
        }
        let mut topics = self.topics.lock().unwrap_or_else(PoisonError::into_inner);
        let shown = topics.entry(topic.to_owned()).or_insert_with(|| TopicGauges {
            gauges: self.families.each_ref().map(|family| family.with(&[topic])),
            partitions: 0,
        });
        shown.partitions = shown.partitions + usize::from(to.is_some()) - usize::from(from.is_some());
        let (from, to) = (from.unwrap_or_default(), to.unwrap_or_default());
        let all = |figures: TierFigures| {
            let TierFigures { lag_bytes, lag_segments, bytes, segments, delete_lag_bytes, delete_lag_segments, micros } =
                figures;
            [lag_bytes, lag_segments, bytes, segments, delete_lag_bytes, delete_lag_segments, micros]
        };
        self.bytes.fetch_add(to.bytes - from.bytes, Ordering::Relaxed);
        for ((gauge, from), to) in shown.gauges.iter().zip(all(from)).zip(all(to)) {
            gauge.add(to - from);
        }
        if shown.partitions == 0 {
            topics.remove(topic);
            self.families.iter().for_each(|family| family.remove(&[topic]));
        }
    }
}

/// Converts a count to a gauge value.
pub(super) fn saturating_i64(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

/// Converts a ratio between 0 and 1 to a gauge value.
pub(super) fn millionths(ratio: f64) -> i64 {
    #[expect(clippy::cast_possible_truncation, reason = "the value is at most one million")]
    let millionths = (ratio.clamp(0.0, 1.0) * 1e6) as i64;
    millionths
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(registry: &Registry) -> String {
        let mut text = String::new();
        registry.render(&mut text);
        text
    }

    #[test]
    fn a_topic_has_series_only_while_a_tiered_partition_of_it_is_led_here() {
        let registry = Registry::new();
        let gauges = TierGauges::new(&registry);
        let empty = Some(TierFigures::default());
        let changes =
            [(None, None, 0), (None, empty, 7), (None, empty, 7), (empty, None, 7), (empty, None, 0), (None, empty, 7)];
        for (number, (from, to, series)) in changes.into_iter().enumerate() {
            gauges.change("orders", from, to);
            assert_eq!(page(&registry).matches("{topic=\"orders\"}").count(), series, "change {number}");
        }
    }

    #[test]
    fn figures_of_partitions_add_up_to_those_of_their_topic() {
        let registry = Registry::new();
        let gauges = TierGauges::new(&registry);
        let of = |bytes| Some(TierFigures { bytes, segments: 1, ..TierFigures::default() });
        gauges.change("orders", None, of(100));
        gauges.change("orders", None, of(20));
        gauges.change("orders", of(20), of(50));
        gauges.change("orders", of(100), None);
        assert_eq!(gauges.bytes(), 50);
        assert!(page(&registry).contains("remotelogsizebytes{topic=\"orders\"} 50\n"));
    }
}
