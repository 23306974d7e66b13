//! The assignment that a plan is building, with the sums that the steps consult.
//!
//! Brokers and partitions are identified by their positions in the [`Cluster`].

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use sakia_config::internal_topics::is_internal;
use sakia_metadata::leader_ranking::rack_rank;
use usize_cast::FromUsize;

use super::{Cluster, Move, Partition, Role};

/// A partition below this size is never balanced by bytes.
const LARGE_BYTES_MIN: u64 = 64 << 10;

/// A partition is balanced by bytes if its size is at least the mean divided by this number. All other partitions
/// together then hold at most a tenth of the bytes.
const LARGE_FRACTION_OF_MEAN: u64 = 10;

/// A set of partitions that is balanced on its own.
///
/// Separate classes keep the goals from working against each other. They also ensure that a new broker gets its share
/// of the topics that are still empty, and not only of the many idle partitions of internal topics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The partitions that hold most of the data. A replica weighs its bytes.
    Large,
    /// The other partitions of ordinary topics. A replica weighs 1.
    Small,
    /// The other partitions of internal topics. A replica weighs 1.
    Internal,
}

impl Class {
    pub(super) const ALL: [Self; 3] = [Self::Large, Self::Small, Self::Internal];
}

/// What one broker has of one class.
#[derive(Clone, Default)]
pub(super) struct Share {
    /// The partitions of which it has a replica.
    pub partitions: BTreeSet<usize>,
    /// The total weight of these replicas.
    pub weight: u64,
    /// The number of these partitions of which it is the preferred leader.
    pub leaders: u64,
}

#[derive(Clone)]
pub(super) struct Layout<'a> {
    pub cluster: &'a Cluster,
    /// The brokers that may gain and lose replicas.
    pub targets: Vec<usize>,
    /// For each broker, a number that identifies its rack.
    racks: Vec<usize>,
    /// For each partition, the rank of each broker. Partitions with the same preferred racks share the list.
    ranks: Vec<Rc<[usize]>>,
    classes: Vec<Class>,
    pinned: Vec<bool>,
    replicas: Vec<Vec<usize>>,
    /// For each broker, its share of each class in the order of [`Class::ALL`].
    shares: Vec<[Share; 3]>,
    /// For each leader and follower, the number of partitions that they replicate through the remote WAL.
    links: Vec<Vec<usize>>,
}

impl<'a> Layout<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        let Cluster { brokers, partitions } = cluster;
        let total: u64 = partitions.iter().map(|partition| partition.bytes).sum();
        let large = (total / u64::from_usize(partitions.len()).max(1) / LARGE_FRACTION_OF_MEAN).max(LARGE_BYTES_MIN);
        let classify = |partition: &Partition| {
            if partition.bytes >= large {
                Class::Large
            } else if is_internal(&partition.topic) {
                Class::Internal
            } else {
                Class::Small
            }
        };
        let first_in_rack = |at: usize| (0..at).find(|&other| brokers[other].rack == brokers[at].rack).unwrap_or(at);
        let mut rankings = BTreeMap::<&str, Rc<[usize]>>::new();
        let ranking = |partition: &'a Partition| {
            let ranks = brokers.iter().map(|broker| rack_rank(&partition.leader_racks, broker.rack.as_deref()));
            Rc::clone(rankings.entry(&partition.leader_racks).or_insert_with(|| ranks.collect()))
        };
        let mut layout = Self {
            cluster,
            targets: (0..brokers.len()).filter(|&broker| brokers[broker].role == Role::Target).collect(),
            racks: (0..brokers.len()).map(first_in_rack).collect(),
            ranks: partitions.iter().map(ranking).collect(),
            classes: partitions.iter().map(classify).collect(),
            pinned: partitions.iter().map(|partition| partition.is_pinned).collect(),
            replicas: vec![Vec::new(); partitions.len()],
            shares: vec![Default::default(); brokers.len()],
            links: vec![vec![0; brokers.len()]; brokers.len()],
        };
        let position = |id: &i32| brokers.binary_search_by_key(id, |broker| broker.id).expect("every broker is listed");
        for (at, partition) in partitions.iter().enumerate() {
            layout.assign(at, partition.replicas.iter().map(position).collect());
        }
        layout
    }

    /// Replaces the replicas of a partition and updates the sums.
    pub(super) fn assign(&mut self, partition: usize, replicas: Vec<usize>) {
        let class = self.classes[partition] as usize;
        let weight = self.weight(partition);
        let link = usize::from(self.cluster.partitions[partition].uses_remote_wal);
        let old = std::mem::take(&mut self.replicas[partition]);
        for (slot, &broker) in old.iter().enumerate() {
            let share = &mut self.shares[broker][class];
            share.partitions.remove(&partition);
            share.weight -= weight;
            match slot {
                0 => share.leaders -= 1,
                _ => self.links[old[0]][broker] -= link,
            }
        }
        for (slot, &broker) in replicas.iter().enumerate() {
            let share = &mut self.shares[broker][class];
            share.partitions.insert(partition);
            share.weight += weight;
            match slot {
                0 => share.leaders += 1,
                _ => self.links[replicas[0]][broker] += link,
            }
        }
        self.replicas[partition] = replicas;
    }

    /// Returns the partitions whose replicas differ from those in the cluster.
    pub(super) fn moves(&self) -> Vec<Move> {
        let changed = (0..self.replicas.len()).filter(|&partition| self.is_changed(partition));
        changed.map(|partition| Move { partition, replicas: self.ids(partition).collect() }).collect()
    }

    pub(super) fn has_same_replicas(&self, other: &Self) -> bool {
        self.replicas == other.replicas
    }

    /// Returns the size of the replicas that `earlier` does not have, as a share of all. Each counts at least a byte.
    pub(super) fn share_copied_since(&self, earlier: &Self) -> f64 {
        let mut copied = 0.0;
        let mut total = 0.0;
        for (at, partition) in self.cluster.partitions.iter().enumerate() {
            let bytes = partition.bytes.max(1) as f64;
            let added = self.replicas[at].iter().filter(|broker| !earlier.replicas[at].contains(broker));
            copied += bytes * added.count() as f64;
            total += bytes * self.replicas[at].len() as f64;
        }
        copied / f64::max(total, 1.0)
    }

    /// Excludes the partitions that have not moved so far from all later steps.
    pub(super) fn pin_unchanged(&mut self) {
        self.pinned = (0..self.replicas.len()).map(|partition| !self.is_changed(partition)).collect();
    }

    fn is_changed(&self, partition: usize) -> bool {
        self.ids(partition).ne(self.cluster.partitions[partition].replicas.iter().copied())
    }

    fn ids(&self, partition: usize) -> impl Iterator<Item = i32> {
        self.replicas[partition].iter().map(|&broker| self.cluster.brokers[broker].id)
    }

    pub(super) fn replicas(&self, partition: usize) -> &[usize] {
        &self.replicas[partition]
    }

    pub(super) fn is_movable(&self, partition: usize) -> bool {
        !self.pinned[partition]
    }

    pub(super) fn role(&self, broker: usize) -> Role {
        self.cluster.brokers[broker].role
    }

    pub(super) fn rack(&self, broker: usize) -> usize {
        self.racks[broker]
    }

    pub(super) fn class(&self, partition: usize) -> Class {
        self.classes[partition]
    }

    pub(super) fn weight(&self, partition: usize) -> u64 {
        if self.classes[partition] == Class::Large { self.cluster.partitions[partition].bytes } else { 1 }
    }

    pub(super) fn share(&self, broker: usize, class: Class) -> &Share {
        &self.shares[broker][class as usize]
    }

    /// Returns the mean of `measure` over the shares of the targets.
    pub(super) fn mean(&self, class: Class, measure: impl Fn(&Share) -> u64) -> u64 {
        let total: u64 = self.targets.iter().map(|&broker| measure(self.share(broker, class))).sum();
        total / u64::from_usize(self.targets.len()).max(1)
    }

    /// Returns the mean weight of the targets that are in the rack of one of these two targets.
    pub(super) fn mean_in_racks_of(&self, brokers: [usize; 2], class: Class) -> u64 {
        let peers = self.targets.iter().filter(|&&peer| self.count_in_rack(&brokers, peer, None) > 0);
        let total: u64 = peers.clone().map(|&peer| self.share(peer, class).weight).sum();
        total / u64::from_usize(peers.count())
    }

    /// Returns how many of `replicas`, other than `except`, are in the rack of `broker`.
    pub(super) fn count_in_rack(&self, replicas: &[usize], broker: usize, except: Option<usize>) -> usize {
        replicas.iter().filter(|&&other| Some(other) != except && self.racks[other] == self.racks[broker]).count()
    }

    /// Returns the position of the broker's rack among the partition's preferred leader racks. Lower is better.
    pub(super) fn rank(&self, partition: usize, broker: usize) -> usize {
        self.ranks[partition][broker]
    }

    pub(super) fn best_rank(&self, partition: usize, brokers: &[usize]) -> Option<usize> {
        brokers.iter().map(|&broker| self.rank(partition, broker)).min()
    }

    /// Returns the number of partitions that `follower` replicates from `leader` through the remote WAL.
    pub(super) fn link(&self, leader: usize, follower: usize) -> usize {
        self.links[leader][follower]
    }

    /// Returns the number of pairs of a leader and a follower. Each costs one GET request per object of the leader.
    pub(super) fn link_count(&self) -> usize {
        self.links.iter().flatten().filter(|partitions| **partitions > 0).count()
    }

    /// Returns how many such pairs the partition would add if it had these replicas.
    pub(super) fn new_links(&self, partition: usize, replicas: &[usize]) -> usize {
        let unlinked = replicas[1..].iter().filter(|&&follower| self.link(replicas[0], follower) == 0);
        if self.cluster.partitions[partition].uses_remote_wal { unlinked.count() } else { 0 }
    }

    /// Returns the partition's replicas with `to` in place of `from`, and with a leader in the best rack.
    pub(super) fn replacing(&self, partition: usize, from: usize, to: usize) -> Vec<usize> {
        let replicas = self.replicas[partition].iter().map(|&broker| if broker == from { to } else { broker });
        self.with_best_leader(partition, replicas.collect())
    }

    /// Puts a target first if its rack is better than that of the first replica.
    pub(super) fn with_best_leader(&self, partition: usize, replicas: Vec<usize>) -> Vec<usize> {
        let candidates = replicas.iter().copied().filter(|&at| at == replicas[0] || self.role(at) == Role::Target);
        let leader = candidates.min_by_key(|&broker| self.rank(partition, broker)).unwrap_or(replicas[0]);
        led_by(replicas, leader)
    }
}

/// Moves `leader` to the front of `replicas`.
pub(super) fn led_by(mut replicas: Vec<usize>, leader: usize) -> Vec<usize> {
    replicas.sort_by_key(|broker| *broker != leader);
    replicas
}
