//! Rack-aware replica placement for new partitions, based on the approach of Kafka's `StripedReplicaPlacer`.
//!
//! The proposer of `CreateTopic` or `CreatePartitions` places the replicas and includes the result in the command.
//! Leaders rotate over all active brokers, and the replicas of a partition go to different racks where possible.
//! Brokers without a rack count as one rack.
//!
//! Fenced and stopping brokers get replicas only if there are too few active brokers, so topics can be created while a
//! broker is down. Read replicas never get any. Placement is deterministic for a given seed.

use std::collections::BTreeMap;

use sakia_metadata::image::{BrokerImage, Image};
use sakia_protocol::ids::{BrokerId, TopicId};

use crate::error::CommandError;

/// Chooses replicas for the requested partitions, preferring active brokers.
///
/// Pass the topic's [`seed`], so that partitions added later continue the same rotation.
///
/// # Errors
/// [`CommandError::InvalidReplicationFactor`] if there are fewer brokers than replicas, or no broker is active.
pub fn assign_replicas(
    image: &Image,
    request: PlacementRequest,
    seed: u64,
) -> Result<Vec<Vec<BrokerId>>, CommandError> {
    let active = alternate_racks(image, seed, BrokerImage::is_active);
    let others = alternate_racks(image, seed, |broker| !broker.is_active());
    let live = active.len();
    if request.replication == 0 || live == 0 || request.replication > live + others.len() {
        let known = if live == 0 { 0 } else { live + others.len() };
        return Err(CommandError::InvalidReplicationFactor { known });
    }
    let start = remainder(seed, live);
    let indexes = request.first..request.first.saturating_add(request.count);
    let assign_partition = |number: usize| {
        let mut chosen = replicas(&active, start, number, request.replication.min(live));
        let missing = others.iter().cycle().skip(number % others.len().max(1)).take(request.replication - chosen.len());
        chosen.extend(missing.map(|(id, _)| *id));
        chosen
    };
    Ok(indexes.map(assign_partition).collect())
}

/// Derives a placement seed from the topic's random ID.
#[must_use]
pub fn seed(topic_id: &TopicId) -> u64 {
    let (first, _) = topic_id.as_bytes().split_first_chunk().expect("a topic ID has 16 bytes");
    u64::from_be_bytes(*first)
}

/// The partitions that need replicas.
#[derive(Clone, Copy, Debug)]
pub struct PlacementRequest {
    /// The index of the first new partition.
    pub first: usize,
    /// The number of new partitions.
    pub count: usize,
    /// The replication factor.
    pub replication: usize,
}

/// A broker and its rack.
type BrokerRack = (BrokerId, String);

/// Returns the matching brokers interleaved by rack. The seed determines the first broker of each rack.
fn alternate_racks(image: &Image, seed: u64, predicate: impl Fn(&BrokerImage) -> bool) -> Vec<BrokerRack> {
    let mut racks: BTreeMap<String, Vec<BrokerId>> = BTreeMap::new();
    let is_candidate = |broker: &BrokerImage| !broker.is_read_replica() && predicate(broker);
    for (&id, broker) in image.brokers.iter().filter(|(_, broker)| is_candidate(broker)) {
        racks.entry(broker.rack.clone().unwrap_or_default()).or_default().push(id);
    }
    for brokers in racks.values_mut() {
        let round = remainder(seed.rotate_left(32), brokers.len());
        brokers.rotate_left(round);
    }
    let longest = racks.values().map(Vec::len).max().unwrap_or(0);
    let brokers_of_round =
        |round: usize| racks.iter().filter_map(move |(rack, ids)| Some((*ids.get(round)?, rack.clone())));
    (0..longest).flat_map(brokers_of_round).collect()
}

/// Chooses the replicas of partition `number`.
///
/// The leader is at position `start + number`. Followers are searched from a position that shifts after each full
/// rotation, and the least used racks come first.
fn replicas(order: &[BrokerRack], start: usize, number: usize, replication: usize) -> Vec<BrokerId> {
    let live = order.len();
    let leader = (start + number) % live;
    let shift = number / live;
    let followers = (0..live - 1).map(|step| (leader + 1 + (shift + step) % (live - 1)) % live);
    let mut candidates: Vec<&BrokerRack> = followers.filter_map(|position| order.get(position)).collect();
    let mut chosen = vec![order.get(leader).expect("the index is reduced modulo the broker count")];
    while chosen.len() < replication {
        let used = |rack: &String| chosen.iter().filter(|(_, other)| other == rack).count();
        let best = (0..candidates.len()).min_by_key(|&at| candidates.get(at).map(|(_, rack)| used(rack)));
        chosen.push(candidates.remove(best.expect("replication factor should not exceed the number of brokers")));
    }
    chosen.into_iter().map(|(id, _)| *id).collect()
}

fn remainder(seed: u64, divisor: usize) -> usize {
    let divisor = u64::try_from(divisor.max(1)).expect("the broker count fits in u64");
    usize::try_from(seed % divisor).expect("the remainder is less than a usize")
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{BrokerEpoch, MetadataIndex, Uuid};

    use super::*;
    use sakia_metadata::event::BrokerRegistered;
    use sakia_metadata::image::{BrokerState, FeatureRange};
    use sakia_metadata::read_replica::READ_REPLICA_FEATURE;

    fn image(racks: &[Option<&str>]) -> Image {
        let mut image = Image::default();
        for (number, rack) in (1..).zip(racks) {
            let registration = BrokerImage {
                epoch: BrokerEpoch::new(1),
                incarnation: Uuid::ZERO,
                boot_id: Uuid::ZERO,
                log_dirs: Vec::new(),
                rack: rack.map(str::to_owned),
                listeners: Vec::new(),
                features: BTreeMap::new(),
                state: if *rack == Some("fenced") { BrokerState::Fenced } else { BrokerState::Active },
            };
            let event = BrokerRegistered { broker: BrokerId::new(number), registration };
            image.apply(MetadataIndex::new(1), &event.into());
        }
        image
    }

    fn request(count: usize, replication: usize) -> PlacementRequest {
        PlacementRequest { first: 0, count, replication }
    }

    /// Returns the minimum and maximum number of occurrences of any broker.
    fn spread(named: impl Iterator<Item = BrokerId>) -> (usize, usize) {
        let mut counts: BTreeMap<BrokerId, usize> = BTreeMap::new();
        for broker in named {
            *counts.entry(broker).or_default() += 1;
        }
        (*counts.values().min().unwrap(), *counts.values().max().unwrap())
    }

    #[test]
    fn leaders_and_followers_are_spread_evenly() {
        let image = image(&[None; 5]);
        for seed in 0..50 {
            let placed = assign_replicas(&image, request(20, 3), seed).unwrap();
            assert_eq!(spread(placed.iter().map(|replicas| replicas[0])), (4, 4));
            let (least, most) = spread(placed.iter().flatten().copied());
            assert!(least >= 10 && most <= 14, "{least} to {most} of 12");
        }
    }

    #[test]
    fn replicas_are_placed_in_different_racks() {
        let image = image(&[Some("a"), Some("a"), Some("b"), Some("b"), Some("c")]);
        let rack = |broker: &BrokerId| image.brokers[broker].rack.clone();
        for seed in 0..50 {
            for replicas in assign_replicas(&image, request(10, 3), seed).unwrap() {
                let racks: std::collections::BTreeSet<_> = replicas.iter().map(rack).collect();
                assert_eq!(racks.len(), 3, "{replicas:?}");
            }
        }
    }

    #[test]
    fn no_broker_holds_two_replicas_of_a_partition() {
        let image = image(&[Some("a"), Some("a"), Some("b"), None]);
        for replicas in assign_replicas(&image, request(30, 4), 7).unwrap() {
            assert_eq!(spread(replicas.into_iter()), (1, 1));
        }
    }

    #[test]
    fn fenced_brokers_come_last_and_lead_nothing() {
        let image = image(&[Some("a"), Some("fenced"), Some("b"), Some("fenced")]);
        let is_fenced = |broker: &BrokerId| [2, 4].contains(&broker.get());
        let placed = assign_replicas(&image, request(9, 2), 3).unwrap();
        assert!(!placed.iter().flatten().any(is_fenced), "two active brokers are enough");
        let placed = assign_replicas(&image, request(9, 3), 3).unwrap();
        assert!(placed.iter().all(|replicas| is_fenced(&replicas[2]) && !replicas[..2].iter().any(is_fenced)));
        let (least, most) = spread(placed.iter().map(|replicas| replicas[2]));
        assert!(least == 4 && most == 5, "{least} to {most} of 9");
        assert_eq!(assign_replicas(&image, request(1, 5), 3), Err(CommandError::InvalidReplicationFactor { known: 4 }));
        assert!(assign_replicas(&image, request(1, 0), 3).is_err());
    }

    #[test]
    fn read_replicas_are_excluded_from_placement() {
        let mut image = image(&[Some("a"), Some("b"), Some("c")]);
        let feature = (READ_REPLICA_FEATURE.to_owned(), FeatureRange { min: 1, max: 1 });
        image.brokers.get_mut(&BrokerId::new(3)).unwrap().features.extend([feature]);
        let placed = assign_replicas(&image, request(9, 2), 3).unwrap();
        assert!(!placed.iter().flatten().any(|broker| broker.get() == 3));
        assert_eq!(assign_replicas(&image, request(1, 3), 3), Err(CommandError::InvalidReplicationFactor { known: 2 }));
    }

    #[test]
    fn placement_fails_without_active_broker() {
        let rejected = assign_replicas(&image(&[Some("fenced"); 2]), request(1, 1), 3);
        assert_eq!(rejected, Err(CommandError::InvalidReplicationFactor { known: 0 }));
    }

    #[test]
    fn added_partitions_continue_rotation() {
        let image = image(&[None; 4]);
        let all = assign_replicas(&image, request(9, 2), 11).unwrap();
        let later = assign_replicas(&image, PlacementRequest { first: 4, count: 5, replication: 2 }, 11).unwrap();
        assert_eq!(all[4..], later);
    }
}
