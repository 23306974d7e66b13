//! Chooses the broker that takes over a partition in object mode when no in-sync replica can lead it (R32).
//!
//! The controller makes this choice after it has fenced a broker, and a leader makes it when its broker shuts down.

use sakia_protocol::ids::{BrokerId, TopicIdPartition};

use crate::image::{BrokerImage, Image, PartitionImage};
use crate::impairment::Impairments;
use crate::leader_ranking::LeaderRanking;
use crate::relay::zone_of;
use crate::store_capability::{OBJECT_ACK_FEATURE, required_level};
use crate::store_claim::StoreId;

/// The number of brokers that share the partitions of a broker that has stopped. Each of them downloads that broker's
/// stream, because every object has records of many partitions, so further ones would multiply the GETs.
const SUCCESSORS_MAX: usize = 2;

impl PartitionImage {
    /// Returns the leader if it is a *stand-in*: a broker that leads only until an assigned replica is in sync again.
    pub fn stand_in(&self) -> Option<BrokerId> {
        self.leader.filter(|leader| self.is_removing(*leader) && self.is_led_by_new_replica())
    }

    /// Returns whether the leader has taken the partition over, and was not a replica before the current reassignment.
    pub fn is_led_by_new_replica(&self) -> bool {
        self.leader.is_some_and(|leader| !self.original_replicas().contains(&leader))
    }

    /// Returns whether the leader has served the partition since any other broker did, possibly in an earlier epoch.
    pub fn has_leader_opened_last_wal_epoch(&self) -> bool {
        self.wal_epochs.last().is_some_and(|last| Some(last.broker) == self.leader)
    }
}

impl Image {
    /// Returns whether `broker` may lead the partition, although it is not in sync or has no replica at all.
    pub fn can_take_over(&self, partition: &PartitionImage, broker: BrokerId) -> bool {
        let Some(registration) = self.brokers.get(&broker).filter(|found| found.is_active()) else { return false };
        if partition.replicas.contains(&broker) {
            // Its stores were checked when it was assigned, and it may not have reported their level since a restart.
            return !partition.offline_replicas.contains(&broker);
        }
        let level = registration.features.get(OBJECT_ACK_FEATURE).map_or(0, |levels| levels.max);
        !registration.is_read_replica()
            && !self.is_cordoned(broker)
            && level >= required_level(partition.target_replicas().len())
    }

    /// Returns whether `broker` can reach the buckets of all WAL epochs of the partition.
    pub fn can_read_wal(&self, partition: &PartitionImage, broker: BrokerId) -> bool {
        let impairments = self.impairments_of(broker);
        partition
            .wal_epochs
            .iter()
            .all(|epoch| !impairments.intersects(Impairments::of_store(StoreId::Wal(epoch.bucket))))
    }

    /// Returns the best broker outside the ISR to take over the partition, or `None` if there is none.
    ///
    /// A replica is preferred, because it may have most of the log. The partitions of a topic take turns among a few
    /// other brokers, which depend on the previous leader and share its load.
    ///
    /// `bucket_zone` returns the zone of the bucket to which the brokers of a rack write. If all replicas are in that
    /// zone too, its loss would take both copies of the successor's records once the partition has returned.
    pub fn choose_successor<'a>(
        &self,
        key: &TopicIdPartition,
        bucket_zone: impl Fn(&str) -> Option<&'a str>,
    ) -> Option<BrokerId> {
        let topic = self.topic(&key.topic_id)?;
        let partition = self.partition(key)?;
        let is_candidate =
            |(id, _): &(&BrokerId, &BrokerImage)| !partition.in_isr(**id) && self.can_take_over(partition, **id);
        let ranking = LeaderRanking::new(self, &topic.configs);
        let rank = |broker: &BrokerId| {
            let handicap = self.handicap(*broker, partition.wal_ack, topic.is_tiered());
            let shares_zone = zone_of(self, *broker).and_then(&bucket_zone).is_some_and(|zone| {
                partition.target_replicas().iter().all(|replica| zone_of(self, *replica) == Some(zone))
            });
            (handicap, !partition.replicas.contains(broker), shares_zone, ranking.rank(*broker))
        };
        let mut candidates: Vec<BrokerId> = self.brokers.iter().filter(is_candidate).map(|(id, _)| *id).collect();
        let best = candidates.iter().map(rank).min()?;
        candidates.retain(|broker| rank(broker) == best);
        // Brokers that fail together, such as those of a zone, have different successors.
        let previous = partition.wal_epochs.last().map_or(0, |last| self.brokers.range(..last.broker).count());
        let turn = (usize::from(key.topic_id.as_bytes()[0]) + key.partition.index()) % SUCCESSORS_MAX;
        Some(candidates[(previous * SUCCESSORS_MAX + turn) % candidates.len()])
    }
}
