//! Metrics of topics, partitions and replicas, with the names that Kafka uses where it has the same metric.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sakia_log::cleaner::CleanerMetrics;
use sakia_log::{LogMetrics, ReadCacheMetrics};
use sakia_metrics::{
    Aggregation, Counter, Counters, Description, Gauge, Gauges, LocalCounter, Registry, Series, declare_metrics, metric,
};
use sakia_remote::cost::{CostCategory, ZoneRelation};

use crate::metrics::cost::{cross_zone_bytes, wal_replicated_bytes};
use crate::metrics::{per_topic, purgatory_size, summed_over_shards};

/// The `partition` label of the sums that replace the series of a topic's partitions.
const ALL_PARTITIONS: &str = "all";

/// The maximum number of series per partition-level metric. Further series are added up as `__other__`, and no request
/// is affected.
const PARTITION_SERIES_MAX: usize = 100_000;

declare_metrics! {
    /// The metrics of partitions and of the replica manager.
    pub struct ReplicaMetrics {
        topics: TopicFamilies,
        /// The sum of `sakia_topic_wal_uploaded_bytes_total`, including topics that have left this broker.
        wal_slice_bytes: Counter = metric("sakia_wal_slice_bytes_total"),
        /// In the order of `ZoneRelation::ALL`.
        wal_replicated_bytes: [Counter; 3] =>
            |registry| ZoneRelation::ALL.map(|zone| wal_replicated_bytes(registry, zone)),
        direct_bytes: Counter => |registry| cross_zone_bytes(registry, CostCategory::Records),
        new_replica_bytes: Counter => |registry| cross_zone_bytes(registry, CostCategory::NewReplicas),
        /// References to WAL slices sent to followers.
        pub references_out: Counter = metric("sakia_references_out_total"),
        /// Fallbacks to direct replication, by reason: the bucket was slow or unavailable (`upload_late`), or the
        /// follower was behind the WAL index (`behind`), could not read an object (`object_unreadable`,
        /// `follower_requested`), made no progress (`no_progress`) or accepts no references (`no_references`).
        /// `adaptive`, `limited_producer` and `compacted` are no failures: direct replication was cheaper, the bucket
        /// would have throttled a producer, or the follower needed offsets that have been compacted.
        pub fallbacks: Counters = metric("sakia_wal_fallbacks_total").labels(&["reason"]),
        /// Record bytes that leaders did not upload because the bucket would have throttled a producer.
        pub bypassed_bytes: Counter = metric("sakia_wal_bypassed_bytes_total"),
        /// `sakia_wal_bypassed_bytes_total`, counted once for each follower in another zone.
        pub bypassed_cross_zone_bytes: Counter = metric("sakia_wal_bypassed_cross_zone_bytes_total"),
        /// Partitions that have fallen back to direct replication.
        pub fallback_partitions: Gauge = metric("sakia_wal_fallback_partitions"),
        pub replication: ReplicationMetrics,
        pub read_replica: ReadReplicaMetrics,
        pub read_cache: ReadCacheMetrics,
        pub cleaner: CleanerMetrics,
        pub log: LogMetrics,
        /// Produce requests that are waiting for replicas or for the object store.
        pub delayed_produces: Gauge => |registry| purgatory_size(registry, "Produce"),
        /// Parts of the produce and fetch requests on the shard's connections, one per shard that owns any of their
        /// partitions. The route is `local` if that is the same shard, and `cross_shard` otherwise.
        pub partition_requests: Counters = metric("sakia_shard_partition_requests_total").labels(&["shard", "route"]),
    }
}

/// Counts the [`TopicSeriesGuard`]s of each topic that has series, across all shards.
#[derive(Clone)]
pub struct TopicGuards {
    registry: Registry,
    counts: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl TopicGuards {
    fn new(registry: &Registry) -> Self {
        Self { registry: registry.clone(), counts: Arc::default() }
    }

    fn guard(&self, topic: &str) -> TopicSeriesGuard {
        *self.lock().entry(topic.to_owned()).or_default() += 1;
        TopicSeriesGuard { guards: self.clone(), topic: topic.to_owned() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps the counters of a topic registered. They are removed with the last guard, when the broker has no replica of
/// the topic left.
pub struct TopicSeriesGuard {
    guards: TopicGuards,
    topic: String,
}

impl Series for TopicSeriesGuard {
    type Family = TopicGuards;

    fn with(guards: &TopicGuards, values: &[&str]) -> Self {
        guards.guard(values[0])
    }

    fn remove(_: &TopicGuards, _: &[&str]) {}
}

impl Clone for TopicSeriesGuard {
    fn clone(&self) -> Self {
        self.guards.guard(&self.topic)
    }
}

impl Drop for TopicSeriesGuard {
    fn drop(&mut self) {
        // The lock is held during the removal, so that a new replica does not get handles to the removed series.
        let mut counts = self.guards.lock();
        let count = counts.get_mut(&self.topic).expect("every guard is counted");
        *count -= 1;
        if *count == 0 {
            counts.remove(&self.topic);
            TopicFamilies::new(&self.guards.registry).remove(&[&self.topic]);
            PartitionGauges::new(&self.guards.registry).remove(&self.topic, ALL_PARTITIONS);
        }
    }
}

declare_metrics! {
    /// The counters of one topic. Each shard keeps its own handles, so counting takes no lock.
    pub struct TopicMetrics in TopicFamilies {
        /// Comes first, so that the series cannot be removed while the other fields are looked up.
        pub guard: TopicSeriesGuard,
        /// Bytes of record batches appended by producers.
        pub bytes_in: LocalCounter = per_topic("kafka_server_brokertopicmetrics_bytesin_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=BytesInPerSec,topic=*"),
        /// Bytes of record batches sent to consumers.
        pub bytes_out: LocalCounter = per_topic("kafka_server_brokertopicmetrics_bytesout_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=BytesOutPerSec,topic=*"),
        /// Bytes of record batches sent directly to followers.
        pub replication_bytes_out: LocalCounter = per_topic("kafka_server_brokertopicmetrics_replicationbytesout_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesOutPerSec"),
        /// Bytes of record batches received directly from leaders.
        pub replication_bytes_in: LocalCounter = per_topic("kafka_server_brokertopicmetrics_replicationbytesin_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=ReplicationBytesInPerSec"),
        /// Records appended by producers.
        pub messages_in: LocalCounter = per_topic("kafka_server_brokertopicmetrics_messagesin_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=MessagesInPerSec,topic=*"),
        /// Batches that producers sent to a partition.
        pub produce_requests: LocalCounter = per_topic("kafka_server_brokertopicmetrics_totalproducerequests_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=TotalProduceRequestsPerSec,topic=*"),
        /// Produced batches that were not appended, for any reason.
        pub failed_produce_requests: Counter = per_topic("kafka_server_brokertopicmetrics_failedproducerequests_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=FailedProduceRequestsPerSec,topic=*"),
        /// Partition reads by consumers and followers.
        pub fetch_requests: LocalCounter = per_topic("kafka_server_brokertopicmetrics_totalfetchrequests_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=TotalFetchRequestsPerSec,topic=*"),
        /// Partition reads by consumers and followers that failed.
        pub failed_fetch_requests: Counter = per_topic("kafka_server_brokertopicmetrics_failedfetchrequests_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=FailedFetchRequestsPerSec,topic=*"),
        pub remote_reads: RemoteReadMetrics,
        /// Bytes of record batches copied to tiered storage.
        pub remote_copy_bytes: Counter = per_topic("kafka_server_brokertopicmetrics_remotecopybytes_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteCopyBytesPerSec,topic=*"),
        /// Segment copies to tiered storage that were started.
        pub remote_copy_requests: Counter = per_topic("kafka_server_brokertopicmetrics_remotecopyrequests_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteCopyRequestsPerSec,topic=*"),
        /// Segment copies to tiered storage that failed and are retried.
        pub remote_copy_errors: Counter = per_topic("kafka_server_brokertopicmetrics_remotecopyerrors_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteCopyErrorsPerSec,topic=*"),
        /// Deletions of remote segments that were started.
        pub remote_delete_requests: Counter = per_topic("kafka_server_brokertopicmetrics_remotedeleterequests_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteRequestsPerSec,topic=*"),
        /// Deletions of remote segments that failed and are retried.
        pub remote_delete_errors: Counter = per_topic("kafka_server_brokertopicmetrics_remotedeleteerrors_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteDeleteErrorsPerSec,topic=*"),
        /// Attempts by followers to load leader epochs and producer state from tiered storage for a log reset.
        pub aux_state_requests: Counter =
            per_topic("kafka_server_brokertopicmetrics_buildremotelogauxstaterequests_total")
                .kafka("kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateRequestsPerSec,topic=*"),
        /// Follower log resets that found no leader epochs and producer state in tiered storage and continued without
        /// them.
        pub aux_state_errors: Counter = per_topic("kafka_server_brokertopicmetrics_buildremotelogauxstateerrors_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=BuildRemoteLogAuxStateErrorsPerSec,topic=*"),
        pub reassignment: ReassignmentMetrics,
        pub wal: TopicWalMetrics,
    }
}

declare_metrics! {
    /// One topic's counters for the records that new replicas copy.
    pub struct ReassignmentMetrics in ReassignmentFamilies {
        /// Bytes of record batches sent directly to new replicas. A replica that a reassignment adds, or that has lost
        /// its log, is new until it joins the ISR.
        pub bytes_out: Counter = per_topic("kafka_server_brokertopicmetrics_reassignmentbytesout_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=ReassignmentBytesOutPerSec"),
        /// Bytes of record batches that new replicas received directly from leaders.
        pub bytes_in: Counter = per_topic("kafka_server_brokertopicmetrics_reassignmentbytesin_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=ReassignmentBytesInPerSec"),
        /// Bytes of record batches that new replicas copied from the remote WAL.
        pub wal_bytes_in: Counter = per_topic("kafka_server_remote_wal_reassignment_fetch_bytes_total"),
    }
}

declare_metrics! {
    /// One topic's counters for GET requests to tiered storage.
    #[derive(Clone)]
    pub struct RemoteReadMetrics in RemoteReadFamilies {
        /// Bytes read from tiered storage for fetches, timestamp lookups and follower resets.
        pub bytes: Counter = per_topic("kafka_server_brokertopicmetrics_remotefetchbytes_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteFetchBytesPerSec,topic=*"),
        /// GET attempts against tiered storage for fetches, timestamp lookups and follower resets, including segment
        /// indexes.
        pub requests: Counter = per_topic("kafka_server_brokertopicmetrics_remotefetchrequests_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteFetchRequestsPerSec,topic=*"),
        /// GET attempts against tiered storage that failed.
        pub errors: Counter = per_topic("kafka_server_brokertopicmetrics_remotefetcherrors_total")
            .kafka("kafka.server:type=BrokerTopicMetrics,name=RemoteFetchErrorsPerSec,topic=*"),
    }
}

declare_metrics! {
    /// One topic's counters for the remote WAL.
    pub struct TopicWalMetrics in TopicWalFamilies {
        /// Bytes of record batches received from the remote WAL.
        pub bytes_in: LocalCounter = per_topic("kafka_server_remote_wal_fetch_bytes_total"),
        /// Bytes of the topic in uploaded WAL objects, after WAL compression.
        uploaded_bytes: LocalCounter = per_topic("sakia_topic_wal_uploaded_bytes_total"),
        /// The topic's part of `sakia_wal_replicated_bytes_total` for replicas in other zones.
        avoided_bytes: LocalCounter = per_topic("sakia_topic_cross_zone_avoided_bytes_total"),
        /// The topic's part of `sakia_cross_zone_bytes_total` for the cause `records`.
        direct_bytes: LocalCounter = per_topic("sakia_topic_cross_zone_replicated_bytes_total"),
    }
}

/// One shard's handles to the broker's sums of [`TopicWalMetrics`], which outlive the series of topics.
pub(crate) struct WalTotals {
    uploaded_bytes: LocalCounter,
    replicated_bytes: [LocalCounter; 3],
    direct_bytes: LocalCounter,
    new_replica_bytes: LocalCounter,
}

impl TopicWalMetrics {
    /// Counts a slice that occupies `bytes` of an uploaded object.
    pub(crate) fn record_uploaded(&self, totals: &WalTotals, bytes: u64) {
        self.uploaded_bytes.add(bytes);
        totals.uploaded_bytes.add(bytes);
    }

    /// Counts record batches that were sent to a replica in another zone. What a new replica copies does not recur.
    pub(crate) fn record_cross_zone(&self, totals: &WalTotals, bytes: u64, is_new_replica: bool) {
        if is_new_replica {
            totals.new_replica_bytes.add(bytes);
        } else {
            self.direct_bytes.add(bytes);
            totals.direct_bytes.add(bytes);
        }
    }

    /// Counts record batches that a replica in `zone` has read from the remote WAL.
    pub(crate) fn record_replicated(&self, totals: &WalTotals, zone: ZoneRelation, bytes: u64) {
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

impl ReplicaMetrics {
    pub(crate) fn wal_totals(&self) -> WalTotals {
        WalTotals {
            uploaded_bytes: self.wal_slice_bytes.clone().local(),
            replicated_bytes: self.wal_replicated_bytes.clone().map(Counter::local),
            direct_bytes: self.direct_bytes.clone().local(),
            new_replica_bytes: self.new_replica_bytes.clone().local(),
        }
    }

    pub fn for_topic(&self, topic: &str) -> TopicMetrics {
        self.topics.with(&[topic])
    }
}

declare_metrics! {
    /// The metrics of a read replica. They stay at zero on other brokers.
    pub struct ReadReplicaMetrics {
        /// Consumer fetches that a read replica redirected to the leader, by reason: it lagged (`behind`), did not have
        /// the records (`not_in_log`) or their leader epoch (`unknown_epoch`), or could not read them (`unreadable`).
        pub redirects: Counters = metric("sakia_read_replica_redirects_total").labels(&["reason"]),
        /// Log resets on a read replica that skipped records that are compacted or not in the remote WAL.
        pub resets: Counter = metric("sakia_read_replica_resets_total"),
    }
}

declare_metrics! {
    /// The metrics that Kafka's `ReplicaManager` reports. Each shard sets its own part of a gauge.
    pub struct ReplicationMetrics {
        /// Partitions that this broker leads.
        pub leaders: Gauges = summed_over_shards("kafka_server_replicamanager_leadercount")
            .kafka("kafka.server:type=ReplicaManager,name=LeaderCount"),
        /// Partitions that have a replica on this broker.
        pub partitions: Gauges = summed_over_shards("kafka_server_replicamanager_partitioncount")
            .kafka("kafka.server:type=ReplicaManager,name=PartitionCount"),
        /// Leader partitions whose ISR is smaller than their replica set, not counting replicas that are being added.
        pub under_replicated: Gauges = summed_over_shards("kafka_server_replicamanager_underreplicatedpartitions")
            .kafka("kafka.server:type=ReplicaManager,name=UnderReplicatedPartitions"),
        /// Leader partitions that are being reassigned.
        pub reassigning: Gauges = summed_over_shards("kafka_server_replicamanager_reassigningpartitions")
            .kafka("kafka.server:type=ReplicaManager,name=ReassigningPartitions"),
        /// Leader partitions with records that use the remote WAL whatever it costs, only because their topic has
        /// `remote.wal.adaptive.enable=false`.
        pub nonadaptive: Gauges = summed_over_shards("sakia_wal_nonadaptive_partitions"),
        /// Leader partitions with too few in-sync replicas for acks=all.
        pub under_min_isr: Gauges = summed_over_shards("kafka_server_replicamanager_underminisrpartitioncount")
            .kafka("kafka.server:type=ReplicaManager,name=UnderMinIsrPartitionCount"),
        /// Leader partitions with exactly as many in-sync replicas as acks=all requires.
        pub at_min_isr: Gauges = summed_over_shards("kafka_server_replicamanager_atminisrpartitioncount")
            .kafka("kafka.server:type=ReplicaManager,name=AtMinIsrPartitionCount"),
        /// Leader partitions whose oldest open transaction is more than 30 seconds older than
        /// `transaction.max.timeout.ms`. `sakia transaction list --hanging` lists such transactions.
        pub late_transactions: Gauges =
            summed_over_shards("kafka_server_replicamanager_partitionswithlatetransactionscount")
                .kafka("kafka.server:type=ReplicaManager,name=PartitionsWithLateTransactionsCount"),
        /// Offsets that the mirrored partitions which this broker leads are behind their sources, as last reported.
        pub mirror_lag: Gauges = summed_over_shards("sakia_mirror_lag_offsets"),
        /// Mirrored leader partitions for which `sakia mirror run` reports an error, or has reported nothing for 30
        /// seconds. `sakia mirror status` shows the reasons.
        pub stalled_mirrors: Gauges = summed_over_shards("sakia_mirror_stalled_partitions"),
        /// Replicas whose log has failed, cannot be opened, or has been recovering from the remote WAL for more than 10
        /// seconds.
        pub offline: Gauges = summed_over_shards("kafka_server_replicamanager_offlinereplicacount")
            .kafka("kafka.server:type=ReplicaManager,name=OfflineReplicaCount"),
        /// Replicas that wait for their log to be created or opened. Their partitions may not be usable yet.
        pub opening: Gauges = summed_over_shards("sakia_replicas_opening"),
        /// Number of log directories that have failed. The broker stops when all of them have.
        pub offline_log_dirs: Gauge = metric("kafka_log_logmanager_offlinelogdirectorycount")
            .kafka("kafka.log:type=LogManager,name=OfflineLogDirectoryCount"),
        /// Number of log directories that reject writes for lack of space.
        pub full_log_dirs: Gauge = metric("sakia_log_dirs_full"),
        /// Bytes of tiered segments whose local copies were deleted early, because less than 15% of a disk was free.
        pub evicted_bytes: Counter = metric("sakia_log_evicted_bytes_total"),
        /// Times that a shard has moved its partitions of one leader between the broker's shared fetcher and its own.
        pub fetcher_handovers: Counter = metric("sakia_replica_fetcher_handovers_total"),
        /// Largest number of committed records that a replica on this broker is missing.
        pub max_lag: Gauges = metric("kafka_server_replicafetchermanager_maxlag")
            .labels(&["shard"])
            .aggregation(Aggregation::Max)
            .kafka("kafka.server:type=ReplicaFetcherManager,name=MaxLag,clientId=Replica"),
        /// ISR shrinks proposed by this broker.
        pub isr_shrinks: Counter = metric("kafka_server_replicamanager_isrshrinks_total")
            .kafka("kafka.server:type=ReplicaManager,name=IsrShrinksPerSec"),
        /// ISR expansions proposed by this broker.
        pub isr_expands: Counter = metric("kafka_server_replicamanager_isrexpands_total")
            .kafka("kafka.server:type=ReplicaManager,name=IsrExpandsPerSec"),
        /// Proposed ISR changes that the controller rejected.
        pub failed_isr_updates: Counter = metric("kafka_server_replicamanager_failedisrupdates_total")
            .kafka("kafka.server:type=ReplicaManager,name=FailedIsrUpdatesPerSec"),
        /// Checks of a partition for work that depends on time. A busy partition is checked ten times a second, and an
        /// idle one once a minute.
        pub maintenance_visits: Counter = metric("sakia_partition_maintenance_visits_total"),
        /// Per partition if `metrics.partitions.enable` is set. Otherwise a subset is reported per topic.
        pub per_partition: PartitionGauges,
    }
}

const fn per_partition(name: &'static str) -> Description {
    metric(name).labels(&["topic", "partition"]).series_max(PARTITION_SERIES_MAX)
}

declare_metrics! {
    /// Gauges by topic and partition.
    pub struct PartitionGauges {
        log: LogFamilies,
        leader: LeaderFamilies,
    }
}

declare_metrics! {
    pub struct LogGauges in LogFamilies {
        /// Size of a log in bytes. Summed per topic unless `metrics.partitions.enable` is set.
        pub bytes: Gauge = per_partition("kafka_log_log_size")
            .kafka("kafka.log:type=Log,name=Size,topic=*,partition=*"),
        /// Number of segments in a log.
        pub segments: Gauge = per_partition("kafka_log_log_numlogsegments")
            .kafka("kafka.log:type=Log,name=NumLogSegments,topic=*,partition=*"),
        /// Log start offset of a partition.
        pub start: Gauge = per_partition("kafka_log_log_logstartoffset")
            .kafka("kafka.log:type=Log,name=LogStartOffset,topic=*,partition=*"),
        /// Offset after the last written record of a partition.
        pub end: Gauge = per_partition("kafka_log_log_logendoffset")
            .kafka("kafka.log:type=Log,name=LogEndOffset,topic=*,partition=*"),
        /// Offsets below the high watermark that open transactions hide from read_committed consumers.
        pub last_stable_lag: Gauge = per_partition("kafka_cluster_partition_laststableoffsetlag")
            .kafka("kafka.cluster:type=Partition,name=LastStableOffsetLag,topic=*,partition=*"),
    }
}

declare_metrics! {
    struct LeaderGauges in LeaderFamilies {
        /// Assigned replicas of a leader partition. Summed per topic unless `metrics.partitions.enable` is set.
        replicas: Gauge = per_partition("kafka_cluster_partition_replicascount")
            .kafka("kafka.cluster:type=Partition,name=ReplicasCount,topic=*,partition=*"),
        /// 1 if a leader partition has exactly as many in-sync replicas as acks=all requires. Summed per topic
        /// unless `metrics.partitions.enable` is set.
        at_min_isr: Gauge = per_partition("kafka_cluster_partition_atminisr")
            .kafka("kafka.cluster:type=Partition,name=AtMinIsr,topic=*,partition=*"),
        /// 1 if a leader partition has too few in-sync replicas for acks=all. Summed per topic unless
        /// `metrics.partitions.enable` is set.
        under_min_isr: Gauge = per_partition("kafka_cluster_partition_underminisr")
            .kafka("kafka.cluster:type=Partition,name=UnderMinIsr,topic=*,partition=*"),
        /// 1 if a leader partition's ISR is smaller than its replica set. Summed per topic unless
        /// `metrics.partitions.enable` is set.
        under_replicated: Gauge = per_partition("kafka_cluster_partition_underreplicated")
            .kafka("kafka.cluster:type=Partition,name=UnderReplicated,topic=*,partition=*"),
    }
}

/// The replication health of one leader partition, or the sum over several. Dashboards also discover topic names from
/// these series.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LeaderStats {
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
    pub fn log(&self, topic: &str, partition: &str) -> LogGauges {
        self.log.with(&[topic, partition])
    }

    pub fn set_leader(&self, topic: &str, partition: &str, stats: LeaderStats) {
        let gauges = self.leader.with(&[topic, partition]);
        gauges.replicas.set(stats.replicas);
        gauges.at_min_isr.set(stats.at_min_isr);
        gauges.under_min_isr.set(stats.under_min_isr);
        gauges.under_replicated.set(stats.under_replicated);
    }

    /// Adds a change to the sums of a topic, to which all shards contribute. The caller must have a replica of the
    /// topic, because the sums are removed with the topic's last [`TopicSeriesGuard`].
    pub fn add_to_topic(&self, topic: &str, bytes: i64, stats: LeaderStats) {
        self.log.bytes.with(&[topic, ALL_PARTITIONS]).add(bytes);
        let gauges = self.leader.with(&[topic, ALL_PARTITIONS]);
        gauges.replicas.add(stats.replicas);
        gauges.at_min_isr.add(stats.at_min_isr);
        gauges.under_min_isr.add(stats.under_min_isr);
        gauges.under_replicated.add(stats.under_replicated);
    }

    /// Removes all series with these labels.
    pub fn remove(&self, topic: &str, partition: &str) {
        self.log.remove(&[topic, partition]);
        self.leader.remove(&[topic, partition]);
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
    fn shards_share_the_series_of_a_topic_until_its_last_replica_is_removed() {
        let registry = Registry::new();
        let guards = TopicGuards::new(&registry);
        let partitions = PartitionGauges::new(&registry);
        let shards = [guards.guard("orders"), guards.guard("orders")];
        let leader = LeaderStats { replicas: 3, at_min_isr: 1, under_min_isr: 0, under_replicated: 1 };
        partitions.add_to_topic("orders", 10, leader);
        partitions.add_to_topic("orders", 5, LeaderStats { at_min_isr: 0, under_min_isr: 1, ..leader });
        let labels = "{topic=\"orders\",partition=\"all\"}";
        let expected = [("atminisr", 1), ("replicascount", 6), ("underminisr", 1), ("underreplicated", 2)]
            .map(|(name, value)| format!("kafka_cluster_partition_{name}{labels} {value}"));
        assert_eq!(scrape(&registry), [&expected[..], &[format!("kafka_log_log_size{labels} 15")]].concat());
        drop(shards);
        assert!(scrape(&registry).is_empty());
    }
}
