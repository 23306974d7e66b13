//! Publishes the gauges that describe a shard's partitions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};

use super::ReplicaManager;
use crate::metrics::to_gauge_value;
use crate::partition::Partition;
use crate::partition::metrics::{LeaderStats, LogStats};

impl ReplicaManager {
    /// Publishes all gauges. The server calls this periodically.
    pub(crate) fn publish_metrics(&self) {
        self.publish_role_gauges();
        let (partitions, metrics) = (self.partitions.borrow(), &self.metrics.replication);
        let max_lag = partitions.values().map(|partition| partition.lag()).max().unwrap_or(0);
        metrics.max_lag.with(&[&self.id.index().to_string()]).set(max_lag);
        if self.id.index() == 0 {
            metrics.offline_log_dirs.set(i64::from(self.log_dir.has_failed.load(Ordering::Relaxed)));
        }
        if self.config.partition_metrics_enabled {
            for partition in partitions.values() {
                let label = partition.key().partition.to_string();
                metrics.per_partition.set(partition.topic(), &label, &log_stats(partition));
                metrics.per_partition.set_leader(partition.topic(), &label, leader_stats(partition));
            }
            return;
        }
        let mut topics: BTreeMap<&str, (i64, LeaderStats)> = BTreeMap::new();
        for partition in partitions.values() {
            let (bytes, stats) = topics.entry(partition.topic()).or_default();
            *bytes = bytes.saturating_add_unsigned(partition.log().bytes());
            stats.add(leader_stats(partition));
        }
        let label = self.aggregate_label();
        for (topic, (bytes, stats)) in topics {
            metrics.per_partition.set_bytes(topic, &label, bytes);
            metrics.per_partition.set_leader(topic, &label, stats);
        }
    }

    /// Publishes the gauges that change with roles. This also runs after each reconciliation.
    pub(super) fn publish_role_gauges(&self) {
        let (partitions, metrics) = (self.partitions.borrow(), &self.metrics.replication);
        let (mut leaders, mut totals) = (0, LeaderStats::default());
        let mut offline = self.reconcile_queue.count_failed(|key| !partitions.contains_key(key));
        for partition in partitions.values() {
            leaders += i64::from(partition.is_leader());
            totals.add(leader_stats(partition));
            offline += usize::from(partition.log().is_offline() || partition.is_recovering());
        }
        let shard = self.id.index().to_string();
        metrics.partitions.with(&[&shard]).set(to_gauge_value(partitions.len()));
        metrics.leaders.with(&[&shard]).set(leaders);
        metrics.under_replicated.with(&[&shard]).set(totals.under_replicated);
        metrics.under_min_isr.with(&[&shard]).set(totals.under_min_isr);
        metrics.at_min_isr.with(&[&shard]).set(totals.at_min_isr);
        metrics.offline.with(&[&shard]).set(to_gauge_value(offline));
    }

    /// Removes the series of a removed partition, and those of its topic if it was the last one on this shard.
    pub(super) fn remove_gauges(&self, partition: &Partition) {
        let (key, gauges) = (partition.key(), &self.metrics.replication.per_partition);
        gauges.remove(partition.topic(), &key.partition.to_string());
        let first = TopicIdPartition { partition: PartitionIndex::new(0), ..key };
        if self.partitions.borrow().range(first..).next().is_none_or(|(next, _)| next.topic_id != key.topic_id) {
            gauges.remove(partition.topic(), &self.aggregate_label());
        }
    }

    /// Returns the `partition` label for the sum of a topic's partitions on this shard.
    fn aggregate_label(&self) -> String {
        format!("shard-{}", self.id.index())
    }
}

fn log_stats(partition: &Partition) -> LogStats {
    let log = partition.log();
    LogStats {
        bytes: i64::try_from(log.bytes()).unwrap_or(i64::MAX),
        segments: to_gauge_value(log.segments()),
        start: log.log_start_offset().get(),
        end: log.written_offset().get(),
    }
}

/// Returns zeros for a partition that is not led here.
fn leader_stats(partition: &Partition) -> LeaderStats {
    partition.replication_status().map_or_else(LeaderStats::default, |status| LeaderStats {
        replicas: to_gauge_value(status.replicas),
        at_min_isr: i64::from(status.spare_replicas == Some(0)),
        under_min_isr: i64::from(status.spare_replicas.is_some_and(|spare| spare < 0)),
        under_replicated: i64::from(status.in_sync_replicas < status.replicas),
    })
}
