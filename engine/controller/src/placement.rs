//! Rack-aware replica placement for new partitions.
//!
//! The proposer of `CreateTopic` or `CreatePartitions` places the replicas and includes the result in the command.
//! Leaders rotate over the active brokers, or over those in the best of the topic's `preferred.leader.racks`. The
//! replicas of a partition go to different racks where possible. Brokers without a rack count as one rack.
//!
//! Unlike in Kafka, all partitions of a leader get the same followers, whatever their topic. Each follower broker
//! downloads every WAL object of the leader, so further follower brokers would only add GET requests (R26). When
//! brokers join or leave, a leader keeps the followers of its existing partitions as far as the balance allows.
//!
//! Fenced and stopping brokers get replicas only if there are too few active brokers, so topics can be created while a
//! broker is down. Read replicas and cordoned brokers never get any. Placement is deterministic for a given seed.

use std::collections::BTreeMap;

use sakia_config::uses_remote_wal;
use sakia_metadata::image::{BrokerImage, Configs, Image};
use sakia_metadata::leader_ranking::LeaderRanking;
use sakia_metadata::replica_sets::replica_sets;
use sakia_protocol::ids::{BrokerId, TopicId};
use usize_cast::{FromUsize, IntoUsize};

use crate::error::CommandError;

/// Chooses replicas for the requested partitions of a topic with the overrides `configs`, preferring active brokers.
///
/// Pass the topic's [`seed`], so that partitions added later continue the same rotation.
///
/// # Errors
/// [`CommandError::InvalidReplicationFactor`] if there are fewer usable brokers than replicas, or none is active.
pub fn assign_replicas(
    image: &Image,
    request: PlacementRequest,
    configs: &Configs,
    seed: u64,
) -> Result<Vec<Vec<BrokerId>>, CommandError> {
    ReplicaPlacer::default().assign_replicas(image, request, configs, seed)
}

/// Places the replicas of many topics. It keeps the followers of each leader for as long as the brokers stay the same,
/// because choosing them reads all partitions.
#[derive(Default)]
pub(crate) struct ReplicaPlacer {
    active: Vec<Candidate>,
    /// The replica sets of `active`, by replication factor.
    sets: BTreeMap<usize, Vec<Vec<Candidate>>>,
}

impl ReplicaPlacer {
    /// Does the same as [`assign_replicas`].
    pub(crate) fn assign_replicas(
        &mut self,
        image: &Image,
        request: PlacementRequest,
        configs: &Configs,
        seed: u64,
    ) -> Result<Vec<Vec<BrokerId>>, CommandError> {
        let active = alternate_racks(image, BrokerImage::is_active);
        let others = alternate_racks(image, |broker| !broker.is_active());
        let live = active.len();
        if request.replication == 0 || live == 0 || request.replication > live + others.len() {
            let known = if live == 0 { 0 } else { live + others.len() };
            return Err(CommandError::InvalidReplicationFactor { known });
        }
        if active != self.active {
            *self = Self { active, sets: BTreeMap::new() };
        }
        let ranking = LeaderRanking::new(image, configs);
        let best_rank = self.active.iter().map(|broker| ranking.rank(broker.id)).min();
        let replication = request.replication.min(live);
        let sets = self.sets.entry(replication).or_insert_with(|| choose_sets(image, &self.active, replication));
        let sets: Vec<_> = sets.iter().filter(|set| Some(ranking.rank(set[0].id)) == best_rank).collect();
        let start = remainder(seed, sets.len());
        let indexes = request.first..request.first.saturating_add(request.count);
        let assign_partition = |number: usize| {
            let mut chosen = sets[(start + number) % sets.len()].clone();
            // The followers take turns to come first, so that they share the partitions of a failed leader.
            let followers = &mut chosen[1..];
            let turn = remainder(seed.rotate_left(32), followers.len()) + number / sets.len();
            followers.rotate_left(turn % followers.len().max(1));
            let missing = others.iter().cycle().skip(number % others.len().max(1));
            chosen.iter().chain(missing).take(request.replication).map(|broker| broker.id).collect()
        };
        Ok(indexes.map(assign_partition).collect())
    }
}

/// Derives a placement seed from the topic's random ID.
pub fn seed(topic_id: &TopicId) -> u64 {
    let (first, _) = topic_id.as_bytes().split_first_chunk().expect("a topic ID has 16 bytes");
    u64::from_be_bytes(*first)
}

/// The partitions that need replicas.
#[derive(Clone, Copy, Debug)]
pub struct PlacementRequest {
    pub first: usize,
    pub count: usize,
    pub replication: usize,
}

/// A broker that can be assigned replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Candidate {
    id: BrokerId,
    /// A number that identifies the broker's rack.
    rack: usize,
}

/// Returns the usable brokers that match `predicate`, interleaved by rack.
fn alternate_racks(image: &Image, predicate: impl Fn(&BrokerImage) -> bool) -> Vec<Candidate> {
    let mut racks: BTreeMap<&str, Vec<BrokerId>> = BTreeMap::new();
    for (&id, broker) in &image.brokers {
        if predicate(broker) && !broker.is_read_replica() && !image.is_cordoned(id) {
            racks.entry(broker.rack.as_deref().unwrap_or_default()).or_default().push(id);
        }
    }
    let longest = racks.values().map(Vec::len).max().unwrap_or(0);
    let brokers_of_round = |round: usize| {
        let racks = racks.values().enumerate();
        racks.filter_map(move |(rack, ids)| Some(Candidate { id: *ids.get(round)?, rack }))
    };
    (0..longest).flat_map(brokers_of_round).collect()
}

/// Returns for each broker of `ring` the replicas of the partitions that it leads, starting with itself.
fn choose_sets(image: &Image, ring: &[Candidate], replication: usize) -> Vec<Vec<Candidate>> {
    let mut links = vec![vec![0; ring.len()]; ring.len()];
    // Reading all partitions is needless if a set has no followers, or has every broker.
    if 1 < replication && replication < ring.len() {
        let positions: BTreeMap<BrokerId, usize> = ring.iter().map(|broker| broker.id).zip(0..).collect();
        // A default in the config files is not known here. Counting too many topics only weakens the preference.
        let topics = image.topics().filter(|topic| uses_remote_wal(image, topic, true));
        for partition in topics.flat_map(|topic| &topic.partitions) {
            let mut replicas = partition.target_replicas().iter().map(|id| positions.get(id));
            if let Some(&leader) = replicas.next().flatten() {
                replicas.flatten().for_each(|&follower| links[leader][follower] += 1);
            }
        }
    }
    let racks: Vec<usize> = ring.iter().map(|broker| broker.rack).collect();
    let leaders: Vec<usize> = (0..ring.len()).collect();
    let sets = replica_sets(&racks, &leaders, replication, |leader, follower| links[leader][follower]);
    sets.into_iter().map(|set| set.into_iter().map(|at| ring[at]).collect()).collect()
}

fn remainder(seed: u64, divisor: usize) -> usize {
    let divisor = u64::from_usize(divisor.max(1));
    (seed % divisor).into_usize()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use sakia_protocol::ids::{BrokerEpoch, MetadataIndex, Uuid};

    use super::*;
    use crate::election::{Brokers, initial_partition_state};
    use sakia_metadata::cordon::{CORDONED_FEATURE, CORDONED_LOG_DIRS};
    use sakia_metadata::event::{BrokerRegistered, TopicCreated};
    use sakia_metadata::image::{BrokerState, ConfigResource, FeatureRange, TopicImage, WalAck};
    use sakia_metadata::leader_ranking::PREFERRED_LEADER_RACKS;
    use sakia_metadata::read_replica::READ_REPLICA_FEATURE;
    use sakia_metadata::replica_sets::FanOut;

    fn image(racks: &[Option<&str>]) -> Image {
        let mut image = Image::default();
        for (number, rack) in (1..).zip(racks) {
            let state = if *rack == Some("fenced") { BrokerState::Fenced } else { BrokerState::Active };
            let registration =
                BrokerImage { rack: rack.map(str::to_owned), ..BrokerImage::new(BrokerEpoch::new(1), state) };
            let event = BrokerRegistered { broker: BrokerId::new(number), registration };
            image.apply(MetadataIndex::new(1), &event.into());
        }
        image
    }

    fn assign(image: &Image, request: PlacementRequest, seed: u64) -> Result<Vec<Vec<BrokerId>>, CommandError> {
        assign_replicas(image, request, &Configs::new(), seed)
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
            let placed = assign(&image, request(20, 3), seed).unwrap();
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
            for replicas in assign(&image, request(10, 3), seed).unwrap() {
                let racks: BTreeSet<_> = replicas.iter().map(rack).collect();
                assert_eq!(racks.len(), 3, "{replicas:?}");
            }
        }
    }

    #[test]
    fn no_broker_holds_two_replicas_of_a_partition() {
        let image = image(&[Some("a"), Some("a"), Some("b"), None]);
        for replicas in assign(&image, request(30, 4), 7).unwrap() {
            assert_eq!(spread(replicas.into_iter()), (1, 1));
        }
    }

    #[test]
    fn fenced_brokers_come_last_and_lead_nothing() {
        let image = image(&[Some("a"), Some("fenced"), Some("b"), Some("fenced")]);
        let is_fenced = |broker: &BrokerId| [2, 4].contains(&broker.get());
        let placed = assign(&image, request(9, 2), 3).unwrap();
        assert!(!placed.iter().flatten().any(is_fenced), "two active brokers are enough");
        let placed = assign(&image, request(9, 3), 3).unwrap();
        assert!(placed.iter().all(|replicas| is_fenced(&replicas[2]) && !replicas[..2].iter().any(is_fenced)));
        let (least, most) = spread(placed.iter().map(|replicas| replicas[2]));
        assert!(least == 4 && most == 5, "{least} to {most} of 9");
        assert_eq!(assign(&image, request(1, 5), 3), Err(CommandError::InvalidReplicationFactor { known: 4 }));
        assert!(assign(&image, request(1, 0), 3).is_err());
    }

    #[test]
    fn read_replicas_are_excluded_from_placement() {
        let mut image = image(&[Some("a"), Some("b"), Some("c")]);
        let feature = (READ_REPLICA_FEATURE.to_owned(), FeatureRange { min: 1, max: 1 });
        image.brokers.get_mut(&BrokerId::new(3)).unwrap().features.extend([feature]);
        let placed = assign(&image, request(9, 2), 3).unwrap();
        assert!(!placed.iter().flatten().any(|broker| broker.get() == 3));
        assert_eq!(assign(&image, request(1, 3), 3), Err(CommandError::InvalidReplicationFactor { known: 2 }));
    }

    #[test]
    fn leader_has_the_same_followers_in_all_topics_and_they_share_its_failover() {
        for racks in [[None; 9], ["a", "a", "a", "b", "b", "b", "c", "c", "c"].map(Some)] {
            let image = image(&racks);
            let topics = (0..20).map(|seed| assign(&image, request(18, 2 + seed % 2), 0x9e37_79b9_7f4a * seed as u64));
            let placed: Vec<_> = topics.flat_map(Result::unwrap).collect();
            for leader in image.brokers.keys() {
                let led = || placed.iter().filter(|replicas| replicas[0] == *leader);
                assert_eq!(led().flat_map(|replicas| &replicas[1..]).collect::<BTreeSet<_>>().len(), 2);
                assert_eq!(spread(led().filter(|replicas| replicas.len() == 3).map(|replicas| replicas[1])), (10, 10));
            }
            assert_eq!(spread(placed.iter().flatten().copied()), (100, 100));
        }
    }

    fn create_topic(image: &mut Image, number: u8, placed: Vec<Vec<BrokerId>>) {
        let configs = Configs::new();
        let ranking = LeaderRanking::new(image, &configs);
        let brokers = Brokers::current(image);
        let partition =
            |replicas: Vec<BrokerId>| initial_partition_state(&replicas, WalAck::Replica, ranking, &brokers).unwrap();
        let topic = TopicImage::new(
            TopicId::from_bytes([number; 16]),
            format!("topic{number}"),
            placed.into_iter().map(partition).collect(),
        );
        image.apply(MetadataIndex::new(1), &TopicCreated { topic: topic.into() }.into());
    }

    #[test]
    fn leaders_keep_their_followers_while_the_cluster_grows_to_ninety_brokers() {
        let mut grown = Image::default();
        for per_rack in 2..=30 {
            grown.brokers = image(&["a", "b", "c"].map(Some).repeat(usize::from(per_rack))).brokers;
            let placed = assign(&grown, request(grown.brokers.len(), 3), per_rack.into()).unwrap();
            assert_eq!(spread(placed.iter().flatten().copied()), (3, 3));
            create_topic(&mut grown, per_rack, placed);
        }
        let fan_out = FanOut::of(grown.partitions().map(|(_, partition)| &partition.replicas[..]));
        assert_eq!(fan_out, Some(FanOut { mean: 2.0, lowest: 2.0 }));
    }

    #[test]
    fn brokers_with_only_cordoned_directories_are_excluded_from_placement() {
        let two = BrokerId::new(2);
        for (is_static, dynamic, is_excluded) in [
            (false, Some("*"), true),
            (false, Some("/a, /b"), true),
            (false, Some("/a,/a"), false),
            (true, None, true),
            (true, Some(""), false),
        ] {
            let mut image = image(&[None; 3]);
            let broker = image.brokers.get_mut(&two).unwrap();
            broker.log_dirs = vec![Uuid::from_bytes([1; 16]), Uuid::from_bytes([2; 16])];
            broker.features.extend(is_static.then(|| (CORDONED_FEATURE.to_owned(), FeatureRange { min: 1, max: 1 })));
            let configs = dynamic.map(|value| (CORDONED_LOG_DIRS.to_owned(), value.to_owned()));
            image.configs.insert(ConfigResource::Broker(two), configs.into_iter().collect());
            let placed = assign(&image, request(9, 2), 3).unwrap();
            assert_eq!(placed.iter().flatten().all(|broker| *broker != two), is_excluded, "{dynamic:?}");
            assert_eq!(assign(&image, request(1, 3), 3).is_err(), is_excluded, "{dynamic:?}");
        }
    }

    #[test]
    fn leaders_rotate_within_the_best_preferred_rack_that_has_an_active_broker() {
        let image = image(&["a", "b", "c", "b", "fenced"].map(Some));
        let leaders = |racks: &str| {
            let configs = Configs::from([(PREFERRED_LEADER_RACKS.to_owned(), racks.to_owned())]);
            let placed = assign_replicas(&image, request(8, 3), &configs, 5).unwrap();
            Vec::from_iter(placed.iter().map(|replicas| replicas[0].get()).collect::<BTreeSet<_>>())
        };
        assert_eq!(leaders("b,a"), [2, 4]);
        assert_eq!(leaders("fenced, unknown, c, a"), [3]);
        assert_eq!(leaders("unknown"), [1, 2, 3, 4]);
    }

    #[test]
    fn placement_fails_without_active_broker() {
        let rejected = assign(&image(&[Some("fenced"); 2]), request(1, 1), 3);
        assert_eq!(rejected, Err(CommandError::InvalidReplicationFactor { known: 0 }));
    }

    #[test]
    fn added_partitions_continue_rotation() {
        let image = image(&[None; 4]);
        let all = assign(&image, request(9, 2), 11).unwrap();
        let later = assign(&image, PlacementRequest { first: 4, count: 5, replication: 2 }, 11).unwrap();
        assert_eq!(all[4..], later);
    }
}
