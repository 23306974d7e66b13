//! Publishes the gauges of a shard's partitions, periodically and after role changes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use sakia_protocol::ids::{PartitionIndex, PartitionKey};

use crate::metrics::number;
use crate::partition::Partition;
use crate::partition::metrics::LedFigures;
use crate::replica_manager::ReplicaManager;

impl ReplicaManager {
    /// Updates all gauges of this shard's partitions.
    pub(crate) fn publish_metrics(&self) {
        self.show_roles();
        self.show_work();
    }

    /// Returns whether the shard is stopping or transferring its leaderships.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.stopping.get() || self.handing_over.get() > 0
    }

    pub(crate) fn show_roles(&self) {
        let partitions = self.partitions.borrow();
        let shard = self.id.index().to_string();
        let count = |is_so: &dyn Fn(&Partition) -> bool| {
            number(partitions.values().filter(|partition| is_so(partition)).count())
        };
        let shown = &self.counters.replicas;
        shown.partitions.with(&[&shard]).set(number(partitions.len()));
        shown.leaders.with(&[&shard]).set(count(&|partition| partition.is_leader()));
        shown.under_replicated.with(&[&shard]).set(count(&|partition| partition.is_under_replicated()));
        shown.under_min_isr.with(&[&shard]).set(count(&|partition| partition.spare_replicas().is_some_and(|n| n < 0)));
        shown.at_min_isr.with(&[&shard]).set(count(&|partition| partition.spare_replicas() == Some(0)));
        let unavailable = count(&|partition| partition.log().is_offline() || partition.is_recovering());
        let unopened = self.pending.count_failed(|key| !partitions.contains_key(key));
        shown.offline.with(&[&shard]).set(unavailable + number(unopened));
    }

    fn show_work(&self) {
        let partitions = self.partitions.borrow();
        let shard = self.id.index().to_string();
        let lag = partitions.values().map(|partition| partition.lag()).max().unwrap_or(0);
        self.counters.replicas.max_lag.with(&[&shard]).set(lag);
        if self.id.index() == 0 {
            let has_failed = self.folder.has_failed.load(Ordering::Relaxed);
            self.counters.replicas.offline_folders.set(i64::from(has_failed));
        }
        let single = &self.counters.replicas.single;
        if self.settings.partition_series {
            for partition in partitions.values() {
                let number = partition.key().partition.to_string();
                single.set(partition.topic(), &number, &partition.figures());
                single.set_led(partition.topic(), &number, led(partition));
            }
            return;
        }
        let mut topics: BTreeMap<&str, (i64, LedFigures)> = BTreeMap::new();
        for partition in partitions.values() {
            let (bytes, of_topic) = topics.entry(partition.topic()).or_default();
            *bytes = bytes.saturating_add_unsigned(partition.log().bytes());
            of_topic.add(led(partition));
        }
        let together = self.together();
        for (topic, (bytes, of_topic)) in topics {
            single.set_bytes(topic, &together, bytes);
            single.set_led(topic, &together, of_topic);
        }
    }

    /// Stands for all partitions of a topic on this shard, where single ones are not shown.
    fn together(&self) -> String {
        format!("shard-{}", self.id.index())
    }

    /// A partition is gone from here.
    pub(crate) fn hide(&self, partition: &Partition) {
        let (key, single) = (partition.key(), &self.counters.replicas.single);
        single.remove(partition.topic(), &key.partition.to_string());
        let first = PartitionKey { partition: PartitionIndex::new(0), ..key };
        if self.partitions.borrow().range(first..).next().is_none_or(|(left, _)| left.topic_id != key.topic_id) {
            single.remove(partition.topic(), &self.together());
        }
    }
}

/// What is shown of a partition that is led here.
fn led(partition: &Partition) -> LedFigures {
    if !partition.is_leader() {
        return LedFigures::default();
    }
    let spare = partition.spare_replicas();
    LedFigures {
        replicas: number(partition.follower_count() + 1),
        at_min_isr: i64::from(spare == Some(0)),
        under_min_isr: i64::from(spare.is_some_and(|spare| spare < 0)),
        under_replicated: i64::from(partition.is_under_replicated()),
    }
}
