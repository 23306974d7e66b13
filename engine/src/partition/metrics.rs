//! Metrics of topics, partitions and replicas, with the names that Kafka uses where it has the same metric.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sakia_config::internal_topics::is_internal;
use sakia_log::cleaner::CleanerMetrics;
use sakia_log::{LogMetrics, ReadCacheMetrics};
use sakia_metrics::{Aggregation, Counter, Counters, Description, Gauge, Gauges, LocalCounter, Registry};
use sakia_remote::cost::ZoneRelation;

use crate::metrics::cost::wal_replicated_bytes;
use crate::metrics::{per_topic, purgatory_size, summed_over_shards};

/// The maximum number of series per partition-level metric.
const PARTITION_SERIES_MAX: usize = 100_000;

/// Kafka's `BrokerTopicMetrics`, each with its Prometheus name, its JMX name and its help text.
const BROKER_TOPIC: [(&str, &str, &str); 21] = [
    (
        "kafka_server_brokertopicmetrics_bytesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=BytesInPerSec,topic=*",
        "Bytes of record batches appended by producers.",
    ),
    (
        "kafka_server_brokertopicmetrics_bytesout_total",
        "kafka.server:type=BrokerTopicMetrics,name=BytesOutPerSec,topic=*",
        "Bytes of record batches sent to consumers.",
    ),
    (
        "kafka_server_brokertopicmetrics_replicationbytesout_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesOutPerSec",
        "Bytes of record batches sent directly to followers.",
    ),
    (
        "kafka_server_brokertopicmetrics_replicationbytesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesInPerSec",
        "Bytes of record batches received directly from leaders.",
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
        "Produced batches that were not appended, for any reason.",
    ),
    (
        "kafka_server_brokertopicmetrics_totalfetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=TotalFetchRequestsPerSec,topic=*",
        "Partition reads by consumers and followers.",
    ),
    (
        "kafka_server_brokertopicmetrics_failedfetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=FailedFetchRequestsPerSec,topic=*",
        "Partition reads by consumers and followers that failed.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetchbytes_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchBytesPerSec,topic=*",
        "Bytes read from tiered storage for fetches, timestamp lookups and follower resets.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetchrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchRequestsPerSec,topic=*",
        "GET attempts against tiered storage for fetches, timestamp lookups and follower resets, including \
             segment indexes.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotefetcherrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteFetchErrorsPerSec,topic=*",
        "GET attempts against tiered storage that failed.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopybytes_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyBytesPerSec,topic=*",
        "Bytes of record batches copied to tiered storage.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopyrequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyRequestsPerSec,topic=*",
        "Segment copies to tiered storage that were started.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotecopyerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteCopyErrorsPerSec,topic=*",
        "Segment copies to tiered storage that failed and are retried.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotedeleterequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteRequestsPerSec,topic=*",
        "Deletions of remote segments that were started.",
    ),
    (
        "kafka_server_brokertopicmetrics_remotedeleteerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteErrorsPerSec,topic=*",
        "Deletions of remote segments that failed and are retried.",
    ),
    (
        "kafka_server_brokertopicmetrics_buildremotelogauxstaterequests_total",
        "kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateRequestsPerSec,topic=*",
        "Attempts by followers to load leader epochs and producer state from tiered storage for a log reset.",
    ),
    (
        "kafka_server_brokertopicmetrics_buildremotelogauxstateerrors_total",
        "kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateErrorsPerSec,topic=*",
        "Follower log resets that found no leader epochs and producer state in tiered storage and continued \
             without them.",
    ),
    (
        "kafka_server_brokertopicmetrics_reassignmentbytesout_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReassignmentBytesOutPerSec",
        "Bytes of record batches sent directly to new replicas. A replica that a reassignment adds, or that has lost \
             its log, is new until it joins the ISR.",
    ),
    (
        "kafka_server_brokertopicmetrics_reassignmentbytesin_total",
        "kafka.server:type=BrokerTopicMetrics,name=ReassignmentBytesInPerSec",
        "Bytes of record batches that new replicas received directly from leaders.",
    ),
];

/// The metrics of partitions and of the replica manager.
pub struct ReplicaMetrics {
    topics: Arc<TopicFamilies>,
    wal_slice_bytes: Counter,
    /// In the order of `ZoneRelation::ALL`.
    wal_replicated_bytes: [Counter; 3],
    /// References to WAL slices that were sent to followers.
    pub references_out: Counter,
    /// Fallbacks to direct replication (R12), by reason.
    pub fallbacks: Counters,
    /// Partitions that use direct replication although they could use the remote WAL.
    pub fallback_partitions: Gauge,
    /// Roles, ISR changes and replica lag.
    pub replication: ReplicationMetrics,
    pub read_replica: ReadReplicaMetrics,
    pub read_cache: ReadCacheMetrics,
    pub cleaner: CleanerMetrics,
    /// Journal and segment writes.
    pub log: LogMetrics,
    /// Produce requests that are waiting for replicas or for the object store.
    pub delayed_produces: Gauge,
    /// Requests that shards pass to the owners of partitions, by the sending shard and the route.
    pub partition_requests: Counters,
}

/// The counter families that have one series per topic.
struct TopicFamilies {
    /// In the order of `BROKER_TOPIC`.
    broker_topic: [Counters; 21],
    wal_bytes_in: Counters,
    reassignment_wal_bytes_in: Counters,
    wal_uploaded_bytes: Counters,
    avoided_bytes: Counters,
    /// The number of [`TopicSeriesGuard`]s of each topic that has series, across all shards.
    guards: Mutex<BTreeMap<String, usize>>,
}

impl TopicFamilies {
    fn guard(self: &Arc<Self>, topic: &str) -> TopicSeriesGuard {
        *self.lock().entry(topic.to_owned()).or_default() += 1;
        TopicSeriesGuard { families: self.clone(), topic: topic.to_owned() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.guards.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps the counters of a topic registered. They are removed with the last guard, when the broker has no replica of
/// the topic left. Those of internal topics stay, because the history would count removed series as client traffic.
pub struct TopicSeriesGuard {
    families: Arc<TopicFamilies>,
    topic: String,
}

impl Clone for TopicSeriesGuard {
    fn clone(&self) -> Self {
        self.families.guard(&self.topic)
    }
}

impl Drop for TopicSeriesGuard {
    fn drop(&mut self) {
        let (families, topic) = (&self.families, self.topic.as_str());
        // The lock is held during the removal, so that a new replica does not get handles to the removed series.
        let mut guards = families.lock();
        let count = guards.get_mut(topic).expect("every guard is counted");
        *count -= 1;
        if *count == 0 && !is_internal(topic) {
            guards.remove(topic);
            let own = [
                &families.wal_bytes_in,
                &families.reassignment_wal_bytes_in,
                &families.wal_uploaded_bytes,
                &families.avoided_bytes,
            ];
            families.broker_topic.iter().chain(own).for_each(|family| family.remove(&[topic]));
        }
    }
}

/// The counters of one topic. Each partition keeps its own handles, so counting takes no lock.
pub struct TopicMetrics {
    pub guard: TopicSeriesGuard,
    pub bytes_in: LocalCounter,
    pub bytes_out: LocalCounter,
    pub replication_bytes_out: LocalCounter,
    pub replication_bytes_in: LocalCounter,
    pub messages_in: LocalCounter,
    /// Counts batches, not requests.
    pub produce_requests: LocalCounter,
    pub failed_produce_requests: Counter,
    /// Counts partition reads, not requests.
    pub fetch_requests: LocalCounter,
    pub failed_fetch_requests: Counter,
    pub remote_reads: RemoteReadMetrics,
    pub remote_copy_bytes: Counter,
    pub remote_copy_requests: Counter,
    pub remote_copy_errors: Counter,
    pub remote_delete_requests: Counter,
    pub remote_delete_errors: Counter,
    /// Lookups of the state that a follower needs to start its log after the remote segments.
    pub aux_state_requests: Counter,
    pub aux_state_errors: Counter,
    pub reassignment: ReassignmentMetrics,
    pub wal: TopicWalMetrics,
}

/// One topic's counters for the remote WAL.
pub struct TopicWalMetrics {
    /// Bytes received from the remote WAL.
    pub bytes_in: LocalCounter,
    uploaded_bytes: LocalCounter,
    avoided_bytes: LocalCounter,
}

/// One shard's handles to the broker's sums of [`TopicWalMetrics`], which outlive the series of topics.
pub(super) struct WalTotals {
    uploaded_bytes: LocalCounter,
    replicated_bytes: [LocalCounter; 3],
}

impl TopicWalMetrics {
    /// Counts a slice that occupies `bytes` of an uploaded object.
    pub(super) fn record_uploaded(&self, totals: &WalTotals, bytes: u64) {
        self.uploaded_bytes.add(bytes);
        totals.uploaded_bytes.add(bytes);
    }

    /// Counts record batches that a replica in `zone` has read from the remote WAL.
    pub(super) fn record_replicated(&self, totals: &WalTotals, zone: ZoneRelation, bytes: u64) {
        let [same, other, unknown] = &totals.replicated_bytes;
        match zone {
            // A local counter allocates its cell on first use, which idle partitions do not need.
            _ if bytes == 0 => {}
            ZoneRelation::Same => same.add(bytes),
            ZoneRelation::Other => {
                other.add(bytes);
                self.avoided_bytes.add(bytes);
            }
            ZoneRelation::Unknown => unknown.add(bytes),
        }
    }
}

/// One topic's counters for the records that new replicas copy.
pub struct ReassignmentMetrics {
    pub bytes_out: Counter,
    pub bytes_in: Counter,
    pub wal_bytes_in: Counter,
}

/// One topic's counters for GET requests to tiered storage.
#[derive(Clone)]
pub struct RemoteReadMetrics {
    pub bytes: Counter,
    pub requests: Counter,
    pub errors: Counter,
}

impl ReplicaMetrics {
    pub(super) fn wal_totals(&self) -> WalTotals {
        WalTotals {
            uploaded_bytes: self.wal_slice_bytes.clone().local(),
            replicated_bytes: self.wal_replicated_bytes.clone().map(Counter::local),
        }
    }

    /// Returns the counters of a topic.
    #[must_use]
    pub fn for_topic(&self, topic: &str) -> TopicMetrics {
        let guard = self.topics.guard(topic);
        let mut counters = self.topics.broker_topic.iter().map(|family| family.with(&[topic]));
        let mut next = || counters.next().expect("BROKER_TOPIC has one entry per counter");
        // The fields must be initialized in the order of `BROKER_TOPIC`.
        TopicMetrics {
            guard,
            bytes_in: next().local(),
            bytes_out: next().local(),
            replication_bytes_out: next().local(),
            replication_bytes_in: next().local(),
            messages_in: next().local(),
            produce_requests: next().local(),
            failed_produce_requests: next(),
            fetch_requests: next().local(),
            failed_fetch_requests: next(),
            remote_reads: RemoteReadMetrics { bytes: next(), requests: next(), errors: next() },
            remote_copy_bytes: next(),
            remote_copy_requests: next(),
            remote_copy_errors: next(),
            remote_delete_requests: next(),
            remote_delete_errors: next(),
            aux_state_requests: next(),
            aux_state_errors: next(),
            reassignment: ReassignmentMetrics {
                bytes_out: next(),
                bytes_in: next(),
                wal_bytes_in: self.topics.reassignment_wal_bytes_in.with(&[topic]),
            },
            wal: TopicWalMetrics {
                bytes_in: self.topics.wal_bytes_in.with(&[topic]).local(),
                uploaded_bytes: self.topics.wal_uploaded_bytes.with(&[topic]).local(),
                avoided_bytes: self.topics.avoided_bytes.with(&[topic]).local(),
            },
        }
    }

    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let counter = |name, help| registry.counters(Description::new(name, help)).with(&[]);
        let gauge = |name, help| registry.gauges(Description::new(name, help)).with(&[]);
        let topics = TopicFamilies {
            broker_topic: BROKER_TOPIC.map(|(name, kafka, help)| registry.counters(per_topic(name, help).kafka(kafka))),
            wal_bytes_in: registry.counters(per_topic(
                "kafka_server_remote_wal_fetch_bytes_total",
                "Bytes of record batches received from the remote WAL.",
            )),
            reassignment_wal_bytes_in: registry.counters(per_topic(
                "kafka_server_remote_wal_reassignment_fetch_bytes_total",
                "Bytes of record batches that new replicas copied from the remote WAL.",
            )),
            wal_uploaded_bytes: registry.counters(per_topic(
                "sakia_topic_wal_uploaded_bytes_total",
                "Bytes of the topic in uploaded WAL objects, after WAL compression.",
            )),
            avoided_bytes: registry.counters(per_topic(
                "sakia_topic_cross_zone_avoided_bytes_total",
                "The topic's part of `sakia_wal_replicated_bytes_total` for replicas in other zones.",
            )),
            guards: Mutex::default(),
        };
        Self {
            topics: Arc::new(topics),
            wal_slice_bytes: counter(
                "sakia_wal_slice_bytes_total",
                "The sum of `sakia_topic_wal_uploaded_bytes_total`, including topics that have left this broker.",
            ),
            wal_replicated_bytes: ZoneRelation::ALL.map(|zone| wal_replicated_bytes(registry, zone)),
            references_out: counter("sakia_references_out_total", "References to WAL slices sent to followers."),
            fallbacks: registry.counters(
                Description::new(
                    "sakia_wal_fallbacks_total",
                    "Fallbacks to direct replication, by reason: the bucket was slow or unavailable \
                         (`upload_late`), or the follower was behind the WAL index (`behind`), could not read an \
                         object (`object_unreadable`, `follower_requested`), made no progress (`no_progress`) or \
                         accepts no references (`no_references`). `adaptive` and `compacted` are no failures: direct \
                         replication was cheaper, or the follower needed offsets that have been compacted.",
                )
                .labels(&["reason"]),
            ),
            fallback_partitions: gauge(
                "sakia_wal_fallback_partitions",
                "Partitions that have fallen back to direct replication.",
            ),
            replication: ReplicationMetrics::new(registry),
            read_replica: ReadReplicaMetrics::new(registry),
            read_cache: ReadCacheMetrics::new(registry),
            cleaner: CleanerMetrics::new(registry),
            log: LogMetrics::new(registry),
            delayed_produces: purgatory_size(registry, "Produce"),
            partition_requests: registry.counters(
                Description::new(
                    "sakia_shard_partition_requests_total",
                    "Parts of the produce and fetch requests on the shard's connections, one per shard that owns any \
                     of their partitions. The route is `local` if that is the same shard, and `cross_shard` otherwise.",
                )
                .labels(&["shard", "route"]),
            ),
        }
    }
}

/// The metrics of a read replica. They stay at zero on other brokers.
pub struct ReadReplicaMetrics {
    /// Consumer fetches that were redirected to the leader, by reason.
    pub redirects: Counters,
    /// Log resets that skipped records that are not in the remote WAL.
    pub resets: Counter,
}

impl ReadReplicaMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let redirects = Description::new(
            "sakia_read_replica_redirects_total",
            "Consumer fetches that a read replica redirected to the leader, by reason: it lagged (`behind`), \
                 did not have the records (`not_in_log`) or their leader epoch (`unknown_epoch`), or could not read \
                 them (`unreadable`).",
        );
        let resets = Description::new(
            "sakia_read_replica_resets_total",
            "Log resets on a read replica that skipped records that are not in the remote WAL.",
        );
        Self {
            redirects: registry.counters(redirects.labels(&["reason"])),
            resets: registry.counters(resets).with(&[]),
        }
    }
}

/// The metrics that Kafka's `ReplicaManager` reports. Each shard sets its own part of a gauge.
pub struct ReplicationMetrics {
    pub leaders: Gauges,
    pub partitions: Gauges,
    pub under_replicated: Gauges,
    pub reassigning: Gauges,
    pub under_min_isr: Gauges,
    pub at_min_isr: Gauges,
    pub late_transactions: Gauges,
    pub offline: Gauges,
    pub offline_log_dirs: Gauge,
    pub full_log_dirs: Gauge,
    pub max_lag: Gauges,
    pub isr_shrinks: Counter,
    pub isr_expands: Counter,
    pub failed_isr_updates: Counter,
    pub maintenance_visits: Counter,
    /// Per partition if `metrics.partitions.enable` is set. Otherwise a subset is reported per topic and shard.
    pub per_partition: PartitionGauges,
}

impl ReplicationMetrics {
    /// Registers the metrics.
    #[must_use]
    pub fn new(registry: &Registry) -> Self {
        let by_shard = |name, kafka, help| registry.gauges(summed_over_shards(name, kafka, help));
        let rate = |name, kafka, help| registry.counters(Description::new(name, help).kafka(kafka)).with(&[]);
        let [offline_log_dirs, full_log_dirs] = log_dir_gauges(registry);
        let max_lag = summed_over_shards(
            "kafka_server_replicafetchermanager_maxlag",
            "kafka.server:type=ReplicaFetcherManager,name=MaxLag,clientId=Replica",
            "Largest number of committed records that a replica on this broker is missing.",
        );
        let visits = Description::new(
            "sakia_partition_maintenance_visits_total",
            "Checks of a partition for work that depends on time. A busy partition is checked ten times a second, \
                 and an idle one once a minute.",
        );
        Self {
            leaders: by_shard(
                "kafka_server_replicamanager_leadercount",
                "kafka.server:type=ReplicaManager,name=LeaderCount",
                "Partitions that this broker leads.",
            ),
            partitions: by_shard(
                "kafka_server_replicamanager_partitioncount",
                "kafka.server:type=ReplicaManager,name=PartitionCount",
                "Partitions that have a replica on this broker.",
            ),
            under_replicated: by_shard(
                "kafka_server_replicamanager_underreplicatedpartitions",
                "kafka.server:type=ReplicaManager,name=UnderReplicatedPartitions",
                "Leader partitions whose ISR is smaller than their replica set, not counting replicas that are being \
                 added.",
            ),
            reassigning: by_shard(
                "kafka_server_replicamanager_reassigningpartitions",
                "kafka.server:type=ReplicaManager,name=ReassigningPartitions",
                "Leader partitions that are being reassigned.",
            ),
            under_min_isr: by_shard(
                "kafka_server_replicamanager_underminisrpartitioncount",
                "kafka.server:type=ReplicaManager,name=UnderMinIsrPartitionCount",
                "Leader partitions with too few in-sync replicas for acks=all.",
            ),
            at_min_isr: by_shard(
                "kafka_server_replicamanager_atminisrpartitioncount",
                "kafka.server:type=ReplicaManager,name=AtMinIsrPartitionCount",
                "Leader partitions with exactly as many in-sync replicas as acks=all requires.",
            ),
            late_transactions: by_shard(
                "kafka_server_replicamanager_partitionswithlatetransactionscount",
                "kafka.server:type=ReplicaManager,name=PartitionsWithLateTransactionsCount",
                "Leader partitions whose oldest open transaction is more than 30 seconds older than \
                 `transaction.max.timeout.ms`. `kafka-transactions find-hanging` lists such transactions.",
            ),
            offline: by_shard(
                "kafka_server_replicamanager_offlinereplicacount",
                "kafka.server:type=ReplicaManager,name=OfflineReplicaCount",
                "Replicas whose log has failed, cannot be opened, or has been recovering from the remote WAL for more \
                 than 10 seconds.",
            ),
            offline_log_dirs,
            full_log_dirs,
            max_lag: registry.gauges(max_lag.aggregation(Aggregation::Max)),
            isr_shrinks: rate(
                "kafka_server_replicamanager_isrshrinks_total",
                "kafka.server:type=ReplicaManager,name=IsrShrinksPerSec",
                "ISR shrinks proposed by this broker.",
            ),
            isr_expands: rate(
                "kafka_server_replicamanager_isrexpands_total",
                "kafka.server:type=ReplicaManager,name=IsrExpandsPerSec",
                "ISR expansions proposed by this broker.",
            ),
            failed_isr_updates: rate(
                "kafka_server_replicamanager_failedisrupdates_total",
                "kafka.server:type=ReplicaManager,name=FailedIsrUpdatesPerSec",
                "Proposed ISR changes that the controller rejected.",
            ),
            maintenance_visits: registry.counters(visits).with(&[]),
            per_partition: PartitionGauges::new(registry),
        }
    }
}

/// Registers the numbers of offline and of full log directories.
fn log_dir_gauges(registry: &Registry) -> [Gauge; 2] {
    let offline = Description::new(
        "kafka_log_logmanager_offlinelogdirectorycount",
        "Number of log directories that have failed. The broker stops when all of them have.",
    );
    let offline = offline.kafka("kafka.log:type=LogManager,name=OfflineLogDirectoryCount");
    let full =
        Description::new("sakia_log_dirs_full", "Number of log directories that reject writes for lack of space.");
    [offline, full].map(|description| registry.gauges(description).with(&[]))
}

/// The Prometheus name, JMX name and help text of each field of [`LeaderStats`], in order.
const LEADER_GAUGES: [(&str, &str, &str); 4] = [
    (
        "kafka_cluster_partition_replicascount",
        "kafka.cluster:type=Partition,name=ReplicasCount,topic=*,partition=*",
        "Assigned replicas of a leader partition. Summed per topic and shard unless \
             `metrics.partitions.enable` is set.",
    ),
    (
        "kafka_cluster_partition_atminisr",
        "kafka.cluster:type=Partition,name=AtMinIsr,topic=*,partition=*",
        "1 if a leader partition has exactly as many in-sync replicas as acks=all requires. Summed per topic \
             and shard unless `metrics.partitions.enable` is set.",
    ),
    (
        "kafka_cluster_partition_underminisr",
        "kafka.cluster:type=Partition,name=UnderMinIsr,topic=*,partition=*",
        "1 if a leader partition has too few in-sync replicas for acks=all. Summed per topic and shard unless \
             `metrics.partitions.enable` is set.",
    ),
    (
        "kafka_cluster_partition_underreplicated",
        "kafka.cluster:type=Partition,name=UnderReplicated,topic=*,partition=*",
        "1 if a leader partition's ISR is smaller than its replica set. Summed per topic and shard unless \
             `metrics.partitions.enable` is set.",
    ),
];

/// Gauges by topic and partition.
pub struct PartitionGauges {
    bytes: Gauges,
    segments: Gauges,
    start: Gauges,
    end: Gauges,
    last_stable_lag: Gauges,
    /// In the order of the fields of [`LeaderStats`].
    leader: [Gauges; 4],
}

/// The size and offsets of one log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogStats {
    pub bytes: i64,
    pub segments: i64,
    /// The log start offset.
    pub start: i64,
    /// The written offset.
    pub end: i64,
    /// The high watermark minus the last stable offset.
    pub last_stable_lag: i64,
}

/// The replication health of one leader partition, or the sum over several. Dashboards also discover topic names from
/// these series.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LeaderStats {
    /// The number of assigned replicas.
    pub replicas: i64,
    /// The number of partitions that reject acks=all if they lose one more in-sync replica.
    pub at_min_isr: i64,
    /// The number of partitions that reject acks=all.
    pub under_min_isr: i64,
    /// The number of partitions whose ISR is smaller than their replica set.
    pub under_replicated: i64,
}

impl LeaderStats {
    /// Replaces one partition's contribution to this sum.
    pub fn replace(&mut self, old: Self, new: Self) {
        self.replicas += new.replicas - old.replicas;
        self.at_min_isr += new.at_min_isr - old.at_min_isr;
        self.under_min_isr += new.under_min_isr - old.under_min_isr;
        self.under_replicated += new.under_replicated - old.under_replicated;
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
                "Size of a log in bytes. Summed per topic and shard unless `metrics.partitions.enable` is \
                     set.",
            ),
            segments: single(
                "kafka_log_log_numlogsegments",
                "kafka.log:type=Log,name=NumLogSegments,topic=*,partition=*",
                "Number of segments in a log.",
            ),
            start: single(
                "kafka_log_log_logstartoffset",
                "kafka.log:type=Log,name=LogStartOffset,topic=*,partition=*",
                "Log start offset of a partition.",
            ),
            end: single(
                "kafka_log_log_logendoffset",
                "kafka.log:type=Log,name=LogEndOffset,topic=*,partition=*",
                "Offset after the last written record of a partition.",
            ),
            last_stable_lag: single(
                "kafka_cluster_partition_laststableoffsetlag",
                "kafka.cluster:type=Partition,name=LastStableOffsetLag,topic=*,partition=*",
                "Offsets below the high watermark that open transactions hide from read_committed consumers.",
            ),
            leader: LEADER_GAUGES.map(|(name, kafka, help)| single(name, kafka, help)),
        }
    }

    fn each(&self, stats: &LogStats) -> [(&Gauges, i64); 5] {
        [
            (&self.bytes, stats.bytes),
            (&self.segments, stats.segments),
            (&self.start, stats.start),
            (&self.end, stats.end),
            (&self.last_stable_lag, stats.last_stable_lag),
        ]
    }

    /// Sets the log gauges of one partition.
    pub fn set(&self, topic: &str, partition: &str, stats: &LogStats) {
        for (gauges, value) in self.each(stats) {
            gauges.with(&[topic, partition]).set(value);
        }
    }

    /// Sets the leader gauges of one partition, or of several partitions of a topic together.
    pub fn set_leader(&self, topic: &str, partitions: &str, leader: LeaderStats) {
        let stats = [leader.replicas, leader.at_min_isr, leader.under_min_isr, leader.under_replicated];
        for (gauges, value) in self.leader.iter().zip(stats) {
            gauges.with(&[topic, partitions]).set(value);
        }
    }

    /// Sets the total size of several partitions of a topic.
    pub fn set_bytes(&self, topic: &str, partitions: &str, bytes: i64) {
        self.bytes.with(&[topic, partitions]).set(bytes);
    }

    /// Removes all series with these labels.
    pub fn remove(&self, topic: &str, partition: &str) {
        let single = [&self.bytes, &self.segments, &self.start, &self.end, &self.last_stable_lag];
        for gauges in single.into_iter().chain(&self.leader) {
            gauges.remove(&[topic, partition]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape(registry: &Registry) -> Vec<String> {
        let mut page = String::new();
        registry.render(&mut page);
        page.lines().filter(|line| !line.starts_with('#')).map(ToOwned::to_owned).collect()
    }

    #[test]
    fn removed_topic_leaves_no_series() {
        let registry = Registry::new();
        let partitions = PartitionGauges::new(&registry);
        let mut leader = LeaderStats { replicas: 3, at_min_isr: 1, under_min_isr: 0, under_replicated: 1 };
        let added = LeaderStats { replicas: 3, at_min_isr: 0, under_min_isr: 1, under_replicated: 1 };
        leader.replace(LeaderStats::default(), added);
        partitions.set_leader("orders", "shard-0", leader);
        let labels = "{topic=\"orders\",partition=\"shard-0\"}";
        let expected = [("atminisr", 1), ("replicascount", 6), ("underminisr", 1), ("underreplicated", 2)]
            .map(|(name, value)| format!("kafka_cluster_partition_{name}{labels} {value}"));
        assert_eq!(scrape(&registry), expected);
        partitions.remove("orders", "shard-0");
        assert!(scrape(&registry).is_empty());
    }
}
