//! Balances a layout with a low fan-out, because each broker that follows a leader downloads its WAL objects (R26).
//!
//! `balance` moves single replicas, which copies the least data, but most such moves add a link. The alternative gives
//! all partitions of a leader the same replica set, and balances by moving whole partitions between these sets.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sakia_metadata::replica_sets::replica_sets;
use usize_cast::FromUsize;

use super::Role;
use super::balance::{self, GOAL_PERCENT, scatter};
use super::layout::{Class, Layout};

/// Saving this share of the links is worth moving any amount of data. A smaller saving is worth the same share of it.
const DECISIVE_SAVING: f64 = 0.25;

/// The number of a group's partitions among which the next one to move is chosen. It keeps the planning time linear.
const CANDIDATES_MAX: usize = 128;

/// Returns a balanced layout, with as few links as are worth the data that must move for them.
///
/// The layout is balanced after the first round, so each further round either removes links or is the last.
pub(super) fn even_out(mut layout: Layout<'_>) -> Layout<'_> {
    loop {
        let mut plain = layout.clone();
        balance::even_out(&mut plain);
        let mut aligned = layout.clone();
        align(&mut aligned);
        balance::even_out(&mut aligned);

        let links = plain.link_count();
        let saving = links.saturating_sub(aligned.link_count()) as f64 / links.max(1) as f64;
        let price = aligned.share_copied_since(&layout) - plain.share_copied_since(&layout);
        let is_as_balanced = |class| peak(&aligned, class) * 100 <= peak(&plain, class) * (100 + GOAL_PERCENT);
        if saving > 0.0 && saving >= price.min(DECISIVE_SAVING) && Class::ALL.into_iter().all(is_as_balanced) {
            layout = aligned;
        } else if plain.has_same_replicas(&layout) {
            return layout;
        } else {
            layout = plain;
        }
    }
}

/// Puts each partition that uses the remote WAL on the replica set of a leader, and gives the leaders equal shares.
fn align(layout: &mut Layout<'_>) {
    // The highest replication factor comes first, so that the lower ones can use its links.
    let mut kinds = BTreeMap::<_, Vec<usize>>::new();
    for (at, partition) in layout.cluster.partitions.iter().enumerate() {
        let is_on_targets = layout.replicas(at).iter().all(|&broker| layout.role(broker) == Role::Target);
        if partition.uses_remote_wal && layout.is_movable(at) && is_on_targets {
            kinds.entry((Reverse(partition.replicas.len()), &partition.leader_racks)).or_default().push(at);
        }
    }
    for partitions in kinds.into_values() {
        let sets = choose_sets(layout, partitions[0]);
        for class in Class::ALL {
            let mut groups: BTreeMap<usize, Group<'_>> = sets.iter().map(|set| (set[0], Group::new(set))).collect();
            for &partition in partitions.iter().filter(|&&partition| layout.class(partition) == class) {
                let group = groups.get_mut(&layout.replicas(partition)[0]).expect("the leader is in the best rack");
                group.add(partition, layout.weight(partition));
            }
            let mut groups: Vec<_> = groups.into_values().collect();
            even_out_counts(layout, &mut groups);
            even_out_weights(&mut groups);
            for group in groups {
                group.assign(layout);
            }
        }
    }
}

/// Returns the replica sets for partitions with the replication factor and the preferred racks of `example`.
fn choose_sets(layout: &Layout<'_>, example: usize) -> Vec<Vec<usize>> {
    let targets = &layout.targets;
    let racks: Vec<usize> = targets.iter().map(|&broker| layout.rack(broker)).collect();
    let best_rank = layout.best_rank(example, targets);
    let can_lead = |&at: &usize| Some(layout.rank(example, targets[at])) == best_rank;
    let leaders: Vec<usize> = (0..targets.len()).filter(can_lead).collect();
    let strength = |leader: usize, follower: usize| layout.link(targets[leader], targets[follower]);
    let sets = replica_sets(&racks, &leaders, layout.replicas(example).len(), strength);
    sets.into_iter().map(|set| set.into_iter().map(|at| targets[at]).collect()).collect()
}

/// The partitions that are to have one replica set.
struct Group<'a> {
    set: &'a [usize],
    /// The position and the weight of each partition.
    partitions: Vec<(usize, u64)>,
    weight: u64,
}

impl<'a> Group<'a> {
    fn new(set: &'a [usize]) -> Self {
        Self { set, partitions: Vec::new(), weight: 0 }
    }

    fn count(&self) -> u64 {
        u64::from_usize(self.partitions.len())
    }

    /// Returns the position in the list and the weight of each partition.
    fn weights(&self) -> impl Iterator<Item = (usize, u64)> {
        self.partitions.iter().map(|&(_, weight)| weight).enumerate()
    }

    fn add(&mut self, partition: usize, weight: u64) {
        self.partitions.push((partition, weight));
        self.weight += weight;
    }

    /// Moves the partition at this position in the list to another group.
    fn give(&mut self, position: usize, to: &mut Self) {
        let (partition, weight) = self.partitions.remove(position);
        self.weight -= weight;
        to.add(partition, weight);
    }

    /// Moves the partitions to the set. Followers that stay keep their places, and new ones take turns to come first.
    fn assign(&self, layout: &mut Layout<'_>) {
        for (turn, &(partition, _)) in self.partitions.iter().enumerate() {
            let old = layout.replicas(partition);
            let mut replicas = self.set.to_vec();
            let followers = &mut replicas[1..];
            followers.rotate_left(turn % followers.len().max(1));
            if old[0] == self.set[0] {
                let mut added = followers.iter().filter(|broker| !old.contains(broker));
                let kept_or_added = |broker| if self.set.contains(broker) { Some(broker) } else { added.next() };
                replicas = old.iter().filter_map(kept_or_added).copied().collect();
            }
            if replicas != old {
                layout.assign(partition, replicas);
            }
        }
    }
}

/// Moves partitions from the group with the most to the one with the fewest, until the gap is within the goal.
fn even_out_counts(layout: &Layout<'_>, groups: &mut [Group<'_>]) {
    let tolerance = goal(groups, Group::count).max(1);
    loop {
        groups.sort_by_key(|group| (group.count(), group.weight));
        let [to, .., from] = groups else { return };
        let gap = from.count() - to.count();
        if gap <= tolerance {
            return;
        }
        // Partitions of this weight close the gap in weight together with the gap in number.
        let ideal = from.weight.saturating_sub(to.weight) / gap;
        let copies =
            |partition, set: &[usize]| set.iter().filter(|it| !layout.replicas(partition).contains(it)).count();
        let candidates = from.partitions.iter().enumerate().step_by(from.partitions.len().div_ceil(CANDIDATES_MAX));
        let best = candidates.min_by_key(|&(_, &(partition, weight))| {
            (weight.abs_diff(ideal), copies(partition, to.set), scatter(partition))
        });
        let (position, _) = best.expect("the larger group is not empty");
        from.give(position, to);
    }
}

/// Exchanges partitions of heavy groups for smaller ones of the lightest group, for as long as that narrows a gap.
fn even_out_weights(mut groups: &mut [Group<'_>]) {
    let tolerance = goal(groups, |group| group.weight);
    loop {
        groups.sort_by_key(|group| group.weight);
        let [to, .., from] = groups else { return };
        let gap = from.weight - to.weight;
        if gap <= tolerance {
            return;
        }
        let smallest = to.weights().min_by_key(|&(_, weight)| weight);
        let returned = smallest.map_or(0, |(_, weight)| weight);
        // As in `balance`, a difference that is nearly as large as the gap would only reverse it.
        let narrowing = from.weights().filter(|(_, weight)| *weight > returned && (weight - returned) * 4 <= gap * 3);
        let Some((position, _)) = narrowing.min_by_key(|(_, weight)| (weight - returned).abs_diff(gap / 2)) else {
            let heaviest = groups.len() - 1;
            groups = &mut groups[..heaviest];
            continue;
        };
        from.give(position, to);
        if let Some((position, _)) = smallest {
            to.give(position, from);
        }
    }
}

/// Returns the largest gap in `load` between two groups that needs no move.
fn goal<'a>(groups: &[Group<'a>], load: impl Fn(&Group<'a>) -> u64) -> u64 {
    groups.iter().map(load).sum::<u64>() / u64::from_usize(groups.len()) * GOAL_PERCENT / 100
}

/// Returns the weight of the most loaded target.
fn peak(layout: &Layout<'_>, class: Class) -> u64 {
    layout.targets.iter().map(|&broker| layout.share(broker, class).weight).max().unwrap_or(0)
}
