//! What a broker shows of its replicas: the gauges and rates that Kafka's `ReplicaManager` has, and more of each partition where that is
//! wanted.

use sakia_metrics::{Counter, Description, Gauge, Gauges, Histogram, LATENCY_MICROS, Registry, Unit, Whole};

/// Series of single partitions, per name.
const PARTITION_SERIES_MAX: usize = 100_000;

/// A gauge of which each shard sets its part. It is shown as one value, as Kafka's is: boards count such series to know how many brokers
/// there are, and alarms look at each.
const fn of_shards(name: &'static str, kafka: &'static str, help: &'static str) -> Description {
    Description::new(name, help).labels(&["shard"]).whole(Whole::Sum).kafka(kafka)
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

/// Groups and their offsets, by shard.
pub struct GroupGauges {
    /// By the name that Kafka gives the state, in the order of `groups::State::ALL`.
    pub in_state: [Gauges; 4],
    /// All groups.
    pub groups: Gauges,
    /// Committed offsets.
    pub offsets: Gauges,
}

impl GroupGauges {
    /// Registers them.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let gauges = |name, kafka, help| registry.gauges(of_shards(name, kafka, help));
        Self {
            in_state: [
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupsempty",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsEmpty",
                    "Groups without members.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupspreparingrebalance",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsPreparingRebalance",
                    "Groups that wait for their members.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupscompletingrebalance",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsCompletingRebalance",
                    "Groups that wait for their leader's assignment.",
                ),
                gauges(
                    "kafka_coordinator_group_groupmetadatamanager_numgroupsstable",
                    "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroupsStable",
                    "Groups whose members all have an assignment.",
                ),
            ],
            groups: gauges(
                "kafka_coordinator_group_groupmetadatamanager_numgroups",
                "kafka.coordinator.group:type=GroupMetadataManager,name=NumGroups",
                "Groups that are coordinated here.",
            ),
            offsets: gauges(
                "kafka_coordinator_group_groupmetadatamanager_numoffsets",
                "kafka.coordinator.group:type=GroupMetadataManager,name=NumOffsets",
                "Committed offsets of these groups.",
            ),
        }
    }
}

/// Waiting requests, by what they wait in.
pub struct WaitingGauges {
    /// Produce requests that wait for replicas or the bucket.
    pub produce: Gauge,
    /// Fetches that wait for records.
    pub fetch: Gauge,
    /// Those that wait for the slow store.
    pub tier_fetch: Gauge,
    /// Searches of the slow store by time.
    pub tier_search: Gauge,
    /// Messages that a shard has not taken yet, by shard.
    pub mailbox: Gauges,
    /// Answers that wait for an earlier one of their connection, by shard.
    pub answers: Gauges,
    /// Which part of the time a shard has nothing to do, by shard, in millionths: under the names of both kinds of Kafka's threads, of all
    /// shards together, and under our own of each.
    pub idle: [Gauges; 3],
}

impl WaitingGauges {
    /// Registers them.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let purgatory = Description::new(
            "kafka_server_delayedoperationpurgatory_purgatorysize",
            "Requests that wait: `Produce` for replicas or the bucket, `Fetch` for records, `RemoteFetch` and `RemoteListOffsets` for the slow store.",
        );
        let purgatory = registry.gauges(
            purgatory
                // In lower case, as the exporter's `lowercaseOutputLabelNames` has it: Prometheus' lint refuses Kafka's own.
                .labels(&["delayedoperation"])
                .kafka("kafka.server:type=DelayedOperationPurgatory,name=PurgatorySize,delayedOperation=*"),
        );
        let queue = Description::new(
            "kafka_network_requestchannel_requestqueuesize",
            "Messages, requests among them, that a shard has not taken yet.",
        );
        let queue = queue.labels(&["shard"]).kafka("kafka.network:type=RequestChannel,name=RequestQueueSize");
        let answers = Description::new(
            "kafka_network_requestchannel_responsequeuesize",
            "Requests that were begun and whose answers wait for earlier ones of their connections.",
        );
        let answers = answers.labels(&["shard"]).kafka("kafka.network:type=RequestChannel,name=ResponseQueueSize");
        let idle = |name| {
            let help = "Part of the last second in which shards had nothing to do, 0 to 1.";
            Description::new(name, help).labels(&["shard"]).unit(Unit::Millionth)
        };
        let idle_together = |name, kafka| registry.gauges(idle(name).whole(Whole::Mean).kafka(kafka));
        Self {
            produce: purgatory.with(&["Produce"]),
            fetch: purgatory.with(&["Fetch"]),
            tier_fetch: purgatory.with(&["RemoteFetch"]),
            tier_search: purgatory.with(&["RemoteListOffsets"]),
            mailbox: registry.gauges(queue),
            answers: registry.gauges(answers),
            idle: [
                idle_together(
                    "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent",
                    "kafka.server:type=KafkaRequestHandlerPool,name=RequestHandlerAvgIdlePercent",
                ),
                idle_together(
                    "kafka_network_socketserver_networkprocessoravgidle_percent",
                    "kafka.network:type=SocketServer,name=NetworkProcessorAvgIdlePercent",
                ),
                registry.gauges(idle("sakia_shard_idle_ratio")),
            ],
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
    fn a_broker_has_one_value_however_many_shards_it_has() {
        let registry = Registry::new();
        let (replicas, waiting) = (ReplicaCounters::new(&registry), WaitingGauges::new(&registry));
        for (shard, value) in [("0", 200_000), ("1", 600_000)] {
            replicas.leaders.with(&[shard]).set(value);
            replicas.max_lag.with(&[shard]).set(value);
            waiting.idle.iter().for_each(|family| family.with(&[shard]).set(value));
        }
        let shown = shown(&registry);
        for line in [
            "kafka_server_replicamanager_leadercount 800000",
            "kafka_server_replicafetchermanager_maxlag 600000",
            "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent 0.4",
            "kafka_network_socketserver_networkprocessoravgidle_percent 0.4",
            "sakia_shard_idle_ratio{shard=\"1\"} 0.6",
        ] {
            assert!(shown.iter().any(|shown| shown == line), "{line} is missing in {shown:?}");
        }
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
