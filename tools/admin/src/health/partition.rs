//! Classifies partitions by the state of their leader and ISR, as the brokers' gauges do.

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_remote::tiered::{TIER_METADATA_MIN_INSYNC_REPLICAS, TIER_METADATA_TOPIC};
use serde::Serialize;

use crate::metadata::{PartitionMetadata, TopicMetadata};

/// The health of a partition. The variants are ordered by increasing severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PartitionHealth {
    Healthy,
    /// The ISR is complete, but one of its brokers does not respond.
    Unresponsive,
    /// The ISR is smaller than the replication factor.
    UnderReplicated,
    /// The ISR is too small for `acks=all`.
    UnderMinIsr,
    /// The partition serves no clients.
    Offline,
}

/// The numbers of a partition's replicas, without read replicas.
pub struct ReplicaCounts {
    pub assigned: usize,
    /// The assigned replicas that a reassignment is adding.
    pub adding: usize,
    pub in_sync: usize,
}

impl PartitionHealth {
    /// Classifies a partition that is online. `min_isr` is 0 if `acks=all` does not wait for replicas.
    pub fn from_counts(replicas: ReplicaCounts, min_isr: usize) -> Self {
        if replicas.in_sync < min_isr.min(replicas.assigned) {
            Self::UnderMinIsr
        } else if replicas.in_sync + replicas.adding < replicas.assigned {
            // As in Kafka, the replication factor excludes the new replicas, but the ISR includes them.
            Self::UnderReplicated
        } else {
            Self::Healthy
        }
    }

    /// Classifies a partition of a topic with this [`TopicMetadata::min_isr`].
    pub fn of(partition: &PartitionMetadata, min_isr: usize) -> Self {
        if partition.leader.is_none() {
            return Self::Offline;
        }
        let assigned = partition.replicas.len();
        let counts = ReplicaCounts { assigned, adding: partition.adding.len(), in_sync: partition.isr.len() };
        let at_least = if partition.has_unresponsive_replica { Self::Unresponsive } else { Self::Healthy };
        Self::from_counts(counts, min_isr).max(at_least)
    }
}

/// Returns whether a topic counts for the health of the cluster. Nothing depends on the WAL metadata topic (R24).
pub fn affects_health(topic: &str) -> bool {
    topic != WAL_METADATA_TOPIC
}

/// Returns the minimum that the leaders of a topic enforce, given its value of `min.insync.replicas`.
pub fn effective_min_isr(topic: &str, configured: Option<&str>) -> usize {
    let lowest = if topic == TIER_METADATA_TOPIC { TIER_METADATA_MIN_INSYNC_REPLICAS } else { 1 };
    configured.and_then(|value| value.trim().parse().ok()).unwrap_or(1).max(lowest)
}

/// The most severe health among the partitions of a topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct TopicHealth {
    pub worst: PartitionHealth,
    /// The number of partitions whose health is `worst`.
    pub count: usize,
}

impl TopicHealth {
    pub fn of(topic: &TopicMetadata) -> Self {
        let min_isr = topic.min_isr();
        let all = || topic.partitions.iter().map(|partition| PartitionHealth::of(partition, min_isr));
        let worst = all().max().unwrap_or(PartitionHealth::Healthy);
        Self { worst, count: all().filter(|health| *health == worst).count() }
    }

    pub fn is_healthy(self) -> bool {
        self.worst == PartitionHealth::Healthy
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::BrokerId;

    use super::PartitionHealth::{Healthy, Offline, UnderMinIsr, UnderReplicated};
    use super::*;
    use crate::metadata::tests::{partition, topic};

    #[test]
    fn health_follows_the_size_of_the_isr() {
        let health = |isr: &[i32]| PartitionHealth::of(&partition(&[1, 2, 3], isr), 2);
        assert_eq!([health(&[1, 2, 3]), health(&[1, 2])], [Healthy, UnderReplicated]);
        assert_eq!([health(&[1]), health(&[])], [UnderMinIsr, Offline]);
        assert_eq!(PartitionHealth::of(&partition(&[1], &[1]), 2), Healthy, "the minimum is capped at the replicas");
    }

    #[test]
    fn replica_that_is_being_added_does_not_make_a_partition_under_replicated() {
        let moving = PartitionMetadata { adding: vec![BrokerId::new(3)], ..partition(&[2, 3, 1], &[1, 2]) };
        assert_eq!(PartitionHealth::of(&moving, 2), Healthy);
    }

    #[test]
    fn tier_metadata_topic_has_the_minimum_that_its_leaders_enforce() {
        let min_isr = |name| effective_min_isr(name, None);
        assert_eq!([min_isr("orders"), min_isr(TIER_METADATA_TOPIC)], [1, TIER_METADATA_MIN_INSYNC_REPLICAS]);
    }

    #[test]
    fn topic_counts_the_partitions_with_the_worst_health() {
        let isrs: [&[i32]; 4] = [&[1, 2], &[], &[1], &[]];
        let topic = topic(isrs.iter().map(|isr| partition(&[1, 2], isr)).collect());
        assert_eq!(TopicHealth::of(&topic), TopicHealth { worst: Offline, count: 2 });
    }
}
