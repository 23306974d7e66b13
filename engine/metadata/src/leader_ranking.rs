//! Ranks the replicas of a partition for leadership by the topic's `preferred.leader.racks`.
//!
//! A ranking only chooses among replicas that are equally safe to elect. It never makes a replica eligible.

use std::collections::BTreeMap;

use sakia_protocol::ids::BrokerId;

use crate::image::{BrokerImage, Configs, Image, PartitionImage, TopicImage};

/// The topic configuration key that lists the racks whose replicas should lead, best first.
pub const PREFERRED_LEADER_RACKS: &str = "preferred.leader.racks";

/// The rank of a broker whose rack is not listed. It comes after all other ranks.
pub const UNLISTED: usize = usize::MAX;

/// Returns the position of `rack` in a value of [`PREFERRED_LEADER_RACKS`], or [`UNLISTED`].
pub fn rack_rank(racks: &str, rack: Option<&str>) -> usize {
    let rack = rack.filter(|rack| !rack.is_empty());
    rack.and_then(|rack| racks.split(',').position(|listed| listed.trim() == rack)).unwrap_or(UNLISTED)
}

/// The order in which one topic prefers brokers as leaders.
#[derive(Clone, Copy)]
pub struct LeaderRanking<'a> {
    racks: &'a str,
    brokers: &'a BTreeMap<BrokerId, BrokerImage>,
}

impl<'a> LeaderRanking<'a> {
    pub fn new(image: &'a Image, configs: &'a Configs) -> Self {
        Self { racks: configs.get(PREFERRED_LEADER_RACKS).map_or("", String::as_str), brokers: &image.brokers }
    }

    /// Returns the rank of the broker's rack. Lower is better.
    pub fn rank(&self, broker: BrokerId) -> usize {
        if self.racks.is_empty() {
            return UNLISTED;
        }
        rack_rank(self.racks, self.brokers.get(&broker).and_then(|broker| broker.rack.as_deref()))
    }

    /// Returns the replicas, best first. Replicas of equal rank keep their order.
    pub fn order(&self, replicas: &[BrokerId]) -> Vec<BrokerId> {
        let mut ordered = replicas.to_vec();
        ordered.sort_by_key(|broker| self.rank(*broker));
        ordered
    }
}

impl Image {
    /// Returns the replica that a preferred leader election chooses.
    ///
    /// That is the best active ISR member in one of the topic's preferred racks, or else the first replica.
    pub fn preferred_leader(&self, topic: &TopicImage, partition: &PartitionImage) -> Option<BrokerId> {
        let ranking = LeaderRanking::new(self, &topic.configs);
        let can_lead = |broker: &BrokerId| {
            partition.in_isr(*broker)
                && self.brokers.get(broker).is_some_and(BrokerImage::is_active)
                && partition.reassignment.as_ref().is_none_or(|reassignment| !reassignment.removing.contains(broker))
        };
        let listed = partition.replicas.iter().copied().filter(|broker| ranking.rank(*broker) != UNLISTED);
        listed.filter(can_lead).min_by_key(|broker| ranking.rank(*broker)).or(partition.replicas.first().copied())
    }
}
