//! Metrics of topics, partitions and replicas, with the names that Kafka uses where it has the same metric.

use sakia_metrics::{Counter, Counters, Description, Gauge, Gauges, Histogram, LATENCY_MICROS, Registry, Unit, Whole};

use crate::metrics::{of_shards, per_topic, purgatory_size};

/// Series of single partitions, per name.
const PARTITION_SERIES_MAX: usize = 100_000;

/// What Kafka's `BrokerTopicMetrics` count: name here, name there, what it says.
const BROKER_TOPIC: [(&str, &str, &str); 19] = [
    (
        "kafka_server_brokertopicmetrics_bytesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=BytesInPerSec,topic=*",
        "Record bytes appended by producers.",
    ),
    (
        "kafka_server_brokertopicmetrics_bytesout_total",
        "kafka.server:type=BrokerTopicMetrics,name=BytesOutPerSec,topic=*",
        "Record bytes sent to consumers.",
    ),
    (
        "kafka_server_brokertopicmetrics_replicationbytesout_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesOutPerSec",
        "Record bytes sent to replicas.",
    ),
    (
        "kafka_server_brokertopicmetrics_replicationbytesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesInPerSec",
        "Record bytes that came from leaders.",
    ),
    (
        "kafka_server_brokertopicmetrics_messagesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=MessagesInPerSec,topic=*",
        "Records appended by producers.",
    ),
    (
        "kafka_server_brokertopicmetrics_totalproducerequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=TotalProduceRequestsPerSec,topic=*",
        "Batches that producers sent to a partition.",
    ),
    (
        "kafka_server_brokertopicmetrics_failedproducerequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=FailedProduceRequestsPerSec,topic=*",
        "Batches that producers sent to a partition and that were not appended, whatever the reason.",
    ),
    (
        "kafka_server_brokertopicmetrics_totalfetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=TotalFetchRequestsPerSec,topic=*",
        "Reads of a partition by consumers and replicas.",
    ),
    (
        "kafka_server_brokertopicmetrics_failedfetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=FailedFetchRequestsPerSec,topic=*",
        "Reads of a partition by consumers and replicas that got an error.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetchbytes_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchBytesPerSec,topic=*",
        "Bytes that came from the slow store: for fetches, for offsets that are asked for by time, and for replicas that begin behind it.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchRequestsPerSec,topic=*",
        "GETs sent to the slow store for fetches, for offsets that are asked for by time, and for replicas that begin behind it, each attempt counted; also those that ask which parts a segment has.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetcherrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchErrorsPerSec,topic=*",
        "GETs sent to the slow store that gave nothing.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopybytes_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyBytesPerSec,topic=*",
        "Record bytes copied to the slow store.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopyrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyRequestsPerSec,topic=*",
        "Segments that leaders began to copy.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopyerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyErrorsPerSec,topic=*",
        "Copies of segments to the slow store that were not finished, and begin again.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotedeleterequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteRequestsPerSec,topic=*",
        "Segments that leaders began to delete from the slow store.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotedeleteerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteErrorsPerSec,topic=*",
        "Deletions of segments from the slow store that were not finished, and begin again.",
    ),
    (
        "kafka_server_brokertopicmetrics_buildremotelogauxstaterequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateRequestsPerSec,topic=*",
        "Times that a follower looked in the slow store for what its log needs to go on where the leader's disk begins.",
    ),
    (
        "kafka_server_brokertopicmetrics_buildremotelogauxstateerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateErrorsPerSec,topic=*",
        "Times that a follower found nothing in the slow store for what its log needs: it goes on without earlier leaderships and producers.",
    ),
];

/// The metrics of partitions and of the replica manager.
pub struct ReplicaMetrics {
    /// In the order of `BROKER_TOPIC`.
    broker_topic: [Counters; 19],
    wal_bytes_in: Counters,
    /// References to WAL slices that were sent to followers.
    pub references_out: Counter,
    /// Fallbacks to direct replication (R12), by reason.
    pub fallbacks: Counters,
    /// Partitions that use direct replication although they could use the remote WAL.
    pub fallback_partitions: Gauge,
    /// Roles, ISR changes and replica lag.
    pub replicas: ReplicaCounters,
    pub copies: CopyCounters,
    /// Produce requests that are waiting for replicas or for the object store.
    pub delayed_produces: Gauge,
}

/// A topic's handles, kept by its partitions so that counting takes no lock.
pub struct TopicCounters {
    /// Record bytes appended by producers.
    pub bytes_in: Counter,
    /// Record bytes sent to consumers.
    pub bytes_out: Counter,
    /// Record bytes sent to replicas in fetch replies.
    pub replication_bytes_out: Counter,
    /// Record bytes that came from leaders in fetch replies.
    pub replication_bytes_in: Counter,
    /// Records appended by producers.
    pub messages_in: Counter,
    /// Batches of producers.
    pub produce_requests: Counter,
    /// Those that were refused.
    pub failed_produce_requests: Counter,
    /// Reads by consumers and replicas.
    pub fetch_requests: Counter,
    /// Those that got an error.
    pub failed_fetch_requests: Counter,
    /// Reads of the slow store.
    pub tier_reads: TierReadCounters,
    /// Record bytes copied there.
    pub tier_copy_bytes: Counter,
    /// Segments that began to be copied.
    pub tier_copies: Counter,
    /// Those that were not finished.
    pub tier_copy_errors: Counter,
    /// Segments that began to be deleted there.
    pub tier_deletes: Counter,
    /// Those that were not finished.
    pub tier_delete_errors: Counter,
    /// Looks of followers for what their logs need to go on behind segments there.
    pub tier_beginnings: Counter,
    /// Those that found nothing.
    pub tier_beginning_errors: Counter,
    /// Record bytes that came from the bucket.
    pub wal_bytes_in: Counter,
}

/// Reads of the slow store, of one topic.
#[derive(Clone)]
pub struct TierReadCounters {
    /// Bytes that came.
    pub bytes: Counter,
    /// GETs that were sent.
    pub requests: Counter,
    /// Those that gave nothing.
    pub errors: Counter,
}

impl ReplicaMetrics {
    /// The handles of one topic.
    #[must_use]
    pub fn of_topic(&self, topic: &str) -> TopicCounters {
        let mut counters = self.broker_topic.iter().map(|family| family.with(&[topic]));
        let mut next = || counters.next().expect("each row of BROKER_TOPIC is asked for once");
        // In the order of `BROKER_TOPIC`.
        TopicCounters {
            bytes_in: next(),
            bytes_out: next(),
            replication_bytes_out: next(),
            replication_bytes_in: next(),
            messages_in: next(),
            produce_requests: next(),
            failed_produce_requests: next(),
            fetch_requests: next(),
            failed_fetch_requests: next(),
            tier_reads: TierReadCounters { bytes: next(), requests: next(), errors: next() },
            tier_copy_bytes: next(),
            tier_copies: next(),
            tier_copy_errors: next(),
            tier_deletes: next(),
            tier_delete_errors: next(),
            tier_beginnings: next(),
            tier_beginning_errors: next(),
            wal_bytes_in: self.wal_bytes_in.with(&[topic]),
        }
    }

    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let counter = |name, help| registry.counters(Description::new(name, help)).with(&[]);
        let gauge = |name, help| registry.gauges(Description::new(name, help)).with(&[]);
        Self {
            broker_topic: BROKER_TOPIC.map(|(name, kafka, help)| registry.counters(per_topic(name, help).kafka(kafka))),
            wal_bytes_in: registry.counters(per_topic(
                "kafka_server_remote_wal_fetch_bytes_total",
                "Record bytes that came from the bucket.",
            )),
            references_out: counter("sakia_references_out_total", "References handed to replicas."),
            fallbacks: registry.counters(
                Description::new(
                    "sakia_wal_fallbacks_total",
                    "Times that a partition went back to record bytes: the bucket was slow or gone (`upload_late`), the \
                     follower lacked more than the leader remembers (`behind`), could not read an object \
                     (`object_unreadable`, `asked`), got nowhere (`no_progress`), or takes no references \
                     (`no_references`).",
                )
                .labels(&["reason"]),
            ),
            fallback_partitions: gauge("sakia_wal_fallback_partitions", "Partitions replicated by record bytes."),
            replicas: ReplicaCounters::new(registry),
            copies: CopyCounters::new(registry),
            delayed_produces: purgatory_size(registry, "Produce"),
        }
    }
}

/// Counters of copies; all stay 0 at other brokers.
pub struct CopyCounters {
    /// Fetches of consumers that were sent to the leader, by reason.
    pub sent_to_leader: Counters,
    /// Copies that left something out.
    pub begun_anew: Counter,
}

impl CopyCounters {
    /// Registers them.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let sent_to_leader = Description::new(
            "sakia_read_replica_sent_to_leader_total",
            "Fetches of consumers that a read replica sent to the leader: its copy lagged (`behind`), lacked the records \
             (`not_held`) or their leadership (`unknown_epoch`), or could not be read (`unreadable`).",
        );
        let begun_anew = Description::new(
            "sakia_read_replica_begun_anew_total",
            "Copies of a read replica that left out what the bucket does not hold.",
        );
        Self {
            sent_to_leader: registry.counters(sent_to_leader.labels(&["reason"])),
            begun_anew: registry.counters(begun_anew).with(&[]),
        }
    }
}

/// Gauges are set by shard.
pub struct ReplicaCounters {
    /// Partitions led here.
    pub leaders: Gauges,
    /// Partitions that live here.
    pub partitions: Gauges,
    /// Led partitions whose ISR lacks an assigned replica.
    pub under_replicated: Gauges,
    /// Led partitions that take no record with acks=all.
    pub under_min_isr: Gauges,
    /// Led partitions that will not when one more replica is lost.
    pub at_min_isr: Gauges,
    /// Replicas on this broker that cannot serve clients.
    pub offline: Gauges,
    /// Log folders that failed.
    pub offline_folders: Gauge,
    /// Time of syncs of segments.
    pub sync_micros: Histogram,
    /// The largest number of committed records that a replica here lacks.
    pub max_lag: Gauges,
    /// ISRs that a leader here proposed with fewer members.
    pub isr_shrinks: Counter,
    /// ISRs with more.
    pub isr_expands: Counter,
    /// Proposals that the controller refused.
    pub failed_isr_updates: Counter,
    /// Of single partitions; by topic, and not all of them, unless `metrics.partitions.enable` is set.
    pub single: PartitionGauges,
}

impl ReplicaCounters {
    /// Registers them.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_shard = |name, kafka, help| registry.gauges(of_shards(name, kafka, help));
        let rate = |name, kafka, help| registry.counters(Description::new(name, help).kafka(kafka)).with(&[]);
        let offline_folders = Description::new(
            "kafka_log_logmanager_offlinelogdirectorycount",
            "1 when the log folder has failed: the broker stops.",
        );
        let offline_folders = offline_folders.kafka("kafka.log:type=LogManager,name=OfflineLogDirectoryCount");
        let max_lag = of_shards(
            "kafka_server_replicafetchermanager_maxlag",
            "kafka.server:type=ReplicaFetcherManager,name=MaxLag,clientId=Replica",
            "Largest number of committed records that a replica here lacks.",
        );
        let syncs = Description::new(
            "kafka_log_logflushstats_logflushrateandtimems",
            "Time that it took to sync segments, in milliseconds: when they are full, and where `flush.messages` or `flush.ms` is set.",
        );
        let syncs = syncs.unit(Unit::Thousandth).kafka("kafka.log:type=LogFlushStats,name=LogFlushRateAndTimeMs");
        Self {
            leaders: by_shard(
                "kafka_server_replicamanager_leadercount",
                "kafka.server:type=ReplicaManager,name=LeaderCount",
                "Partitions led here.",
            ),
            partitions: by_shard(
                "kafka_server_replicamanager_partitioncount",
                "kafka.server:type=ReplicaManager,name=PartitionCount",
                "Partitions that live here.",
            ),
            under_replicated: by_shard(
                "kafka_server_replicamanager_underreplicatedpartitions",
                "kafka.server:type=ReplicaManager,name=UnderReplicatedPartitions",
                "Led partitions whose ISR lacks an assigned replica.",
            ),
            under_min_isr: by_shard(
                "kafka_server_replicamanager_underminisrpartitioncount",
                "kafka.server:type=ReplicaManager,name=UnderMinIsrPartitionCount",
                "Led partitions with too few replicas in sync for acks=all.",
            ),
            at_min_isr: by_shard(
                "kafka_server_replicamanager_atminisrpartitioncount",
                "kafka.server:type=ReplicaManager,name=AtMinIsrPartitionCount",
                "Led partitions with just enough replicas in sync for acks=all.",
            ),
            offline: by_shard(
                "kafka_server_replicamanager_offlinereplicacount",
                "kafka.server:type=ReplicaManager,name=OfflineReplicaCount",
                "Replicas whose log has failed, cannot be opened, or is still being recovered from the remote WAL.",
            ),
            offline_folders: registry.gauges(offline_folders).with(&[]),
            sync_micros: registry.quantiles(syncs, LATENCY_MICROS).with(&[]),
            max_lag: registry.gauges(max_lag.whole(Whole::Max)),
            isr_shrinks: rate(
                "kafka_server_replicamanager_isrshrinks_total",
                "kafka.server:type=ReplicaManager,name=IsrShrinksPerSec",
                "ISRs that leaders here proposed with fewer members.",
            ),
            isr_expands: rate(
                "kafka_server_replicamanager_isrexpands_total",
                "kafka.server:type=ReplicaManager,name=IsrExpandsPerSec",
                "ISRs that leaders here proposed with more members.",
            ),
            failed_isr_updates: rate(
                "kafka_server_replicamanager_failedisrupdates_total",
                "kafka.server:type=ReplicaManager,name=FailedIsrUpdatesPerSec",
                "Proposed ISRs that the controller refused.",
            ),
            single: PartitionGauges::new(registry),
        }
    }
}

/// Name here, name there, what it says: in the order of [`LedFigures`].
const LED: [(&str, &str, &str); 4] = [
    (
        "kafka_cluster_partition_replicascount",
        "kafka.cluster:type=Partition,name=ReplicasCount,topic=*,partition=*",
        "Replicas of a partition that is led here; without `metrics.partitions.enable` of all that a shard leads of a topic.",
    ),
    (
        "kafka_cluster_partition_atminisr",
        "kafka.cluster:type=Partition,name=AtMinIsr,topic=*,partition=*",
        "1 where a partition is led here with just enough replicas in sync for acks=all; without `metrics.partitions.enable` their number.",
    ),
    (
        "kafka_cluster_partition_underminisr",
        "kafka.cluster:type=Partition,name=UnderMinIsr,topic=*,partition=*",
        "1 where a partition is led here with too few replicas in sync for acks=all; without `metrics.partitions.enable` their number.",
    ),
    (
        "kafka_cluster_partition_underreplicated",
        "kafka.cluster:type=Partition,name=UnderReplicated,topic=*,partition=*",
        "1 where a partition is led here and its ISR lacks an assigned replica; without `metrics.partitions.enable` their number.",
    ),
];

/// Gauges by topic and partition.
pub struct PartitionGauges {
    bytes: Gauges,
    segments: Gauges,
    start: Gauges,
    end: Gauges,
    /// In the order of [`LedFigures`].
    led: [Gauges; 4],
}

/// What they show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionFigures {
    /// Bytes of its log.
    pub bytes: i64,
    /// Segments of its log.
    pub segments: i64,
    /// First offset.
    pub start: i64,
    /// Offset behind the last stored record.
    pub end: i64,
}

/// What a leader shows of a partition, or of all that it leads of a topic: boards find the names of topics here, and alarms what is wrong.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LedFigures {
    /// Assigned replicas.
    pub replicas: i64,
    /// Partitions that take no record with acks=all when one more replica is lost.
    pub at_min_isr: i64,
    /// Partitions that take none now.
    pub under_min_isr: i64,
    /// Partitions whose ISR lacks an assigned replica.
    pub under_replicated: i64,
}

impl LedFigures {
    /// Adds those of another partition.
    pub fn add(&mut self, more: Self) {
        self.replicas += more.replicas;
        self.at_min_isr += more.at_min_isr;
        self.under_min_isr += more.under_min_isr;
        self.under_replicated += more.under_replicated;
    }
}

impl PartitionGauges {
    fn new(registry: &Registry) -> Self {
        let single = |name, kafka, help| {
            let description = Description::new(name, help).labels(&["topic", "partition"]).kafka(kafka);
            registry.gauges(description.series_max(PARTITION_SERIES_MAX))
        };
        Self {
            bytes: single(
                "kafka_log_log_size",
                "kafka.log:type=Log,name=Size,topic=*,partition=*",
                "Bytes of a log; without `metrics.partitions.enable` of all logs that a topic has on a shard.",
            ),
            segments: single(
                "kafka_log_log_numlogsegments",
                "kafka.log:type=Log,name=NumLogSegments,topic=*,partition=*",
                "Segments of a log.",
            ),
            start: single(
                "kafka_log_log_logstartoffset",
                "kafka.log:type=Log,name=LogStartOffset,topic=*,partition=*",
                "First offset of a log.",
            ),
            end: single(
                "kafka_log_log_logendoffset",
                "kafka.log:type=Log,name=LogEndOffset,topic=*,partition=*",
                "Offset behind the last stored record of a log.",
            ),
            led: LED.map(|(name, kafka, help)| single(name, kafka, help)),
        }
    }

    fn each(&self, figures: &PartitionFigures) -> [(&Gauges, i64); 4] {
        [
            (&self.bytes, figures.bytes),
            (&self.segments, figures.segments),
            (&self.start, figures.start),
            (&self.end, figures.end),
        ]
    }

    /// Shows one partition.
    pub fn set(&self, topic: &str, partition: &str, figures: &PartitionFigures) {
        for (gauges, value) in self.each(figures) {
            gauges.with(&[topic, partition]).set(value);
        }
    }

    /// Shows what is led of one partition, or of several of a topic together.
    pub fn set_led(&self, topic: &str, partitions: &str, led: LedFigures) {
        let figures = [led.replicas, led.at_min_isr, led.under_min_isr, led.under_replicated];
        for (gauges, value) in self.led.iter().zip(figures) {
            gauges.with(&[topic, partitions]).set(value);
        }
    }

    /// Shows what several partitions of a topic take together.
    pub fn set_bytes(&self, topic: &str, partitions: &str, bytes: i64) {
        self.bytes.with(&[topic, partitions]).set(bytes);
    }

    /// The partition is gone from here, or were several that were shown together.
    pub fn remove(&self, topic: &str, partition: &str) {
        let single = [&self.bytes, &self.segments, &self.start, &self.end];
        for gauges in single.into_iter().chain(&self.led) {
            gauges.remove(&[topic, partition]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(registry: &Registry) -> Vec<String> {
        let mut page = String::new();
        registry.render(&mut page);
        page.lines().filter(|line| !line.starts_with('#')).map(ToOwned::to_owned).collect()
    }

    #[test]
    fn a_topic_that_is_gone_leaves_no_series() {
        let registry = Registry::new();
        let partitions = PartitionGauges::new(&registry);
        let mut led = LedFigures { replicas: 3, at_min_isr: 1, under_min_isr: 0, under_replicated: 1 };
        led.add(LedFigures { replicas: 3, at_min_isr: 0, under_min_isr: 1, under_replicated: 1 });
        partitions.set_led("orders", "shard-0", led);
        let labels = "{topic=\"orders\",partition=\"shard-0\"}";
        let expected = [("atminisr", 1), ("replicascount", 6), ("underminisr", 1), ("underreplicated", 2)]
            .map(|(name, value)| format!("kafka_cluster_partition_{name}{labels} {value}"));
        assert_eq!(shown(&registry), expected);
        partitions.remove("orders", "shard-0");
        assert!(shown(&registry).is_empty());
    }
}
