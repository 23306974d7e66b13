//! The moves that a layout needs however well it is balanced.

use std::cmp::Reverse;

use super::Role;
use super::balance::GOAL_PERCENT;
use super::layout::Layout;

/// Moves the replicas of drained brokers to targets. Returns a partition for which there are too few targets, if any.
pub(super) fn drain_brokers(layout: &mut Layout<'_>) -> Option<usize> {
    let mut stranded = None;
    for partition in largest_first(layout) {
        let drained = layout.replicas(partition).iter().copied().filter(|&broker| layout.role(broker) == Role::Drain);
        for from in drained.collect::<Vec<_>>() {
            match choose_target(layout, partition, Some(from), |_| true) {
                Some(to) => layout.assign(partition, layout.replacing(partition, from, to)),
                None => stranded = stranded.or(Some(partition)),
            }
        }
    }
    stranded
}

/// Adds or removes replicas until each partition of `topic` has `factor`, which must not be zero. Returns a partition
/// for which there are too few targets, if any.
pub(super) fn resize(layout: &mut Layout<'_>, topic: &str, factor: usize) -> Option<usize> {
    let cluster = layout.cluster;
    for partition in largest_first(layout).into_iter().filter(|&at| cluster.partitions[at].topic == topic) {
        while layout.replicas(partition).len() != factor {
            let mut replicas = layout.replicas(partition).to_vec();
            if replicas.len() < factor {
                let Some(to) = choose_target(layout, partition, None, |_| true) else { return Some(partition) };
                replicas.push(to);
            } else {
                // A broker that is down or cordoned goes first, and then a follower in the most used rack.
                let surplus = replicas.iter().copied().max_by_key(|&broker| {
                    let in_rack = layout.count_in_rack(&replicas, broker, None);
                    let weight = layout.share(broker, layout.class(partition)).weight;
                    (layout.role(broker) != Role::Target, broker != replicas[0], in_rack, weight)
                });
                replicas.retain(|&broker| Some(broker) != surplus);
            }
            layout.assign(partition, layout.with_best_leader(partition, replicas));
        }
    }
    None
}

/// Gives each partition a leader in its best preferred rack, and spreads its replicas over as many racks as possible.
pub(super) fn follow_racks(layout: &mut Layout<'_>) {
    for partition in largest_first(layout) {
        while let Some((from, to)) = find_rack_move(layout, partition) {
            layout.assign(partition, layout.replacing(partition, from, to));
        }
        layout.assign(partition, layout.with_best_leader(partition, layout.replicas(partition).to_vec()));
    }
}

/// Returns the movable partitions. The small ones come last, so that they fill the gaps that the large ones leave.
fn largest_first(layout: &Layout<'_>) -> Vec<usize> {
    let partitions = &layout.cluster.partitions;
    let mut order: Vec<usize> = (0..partitions.len()).filter(|&partition| layout.is_movable(partition)).collect();
    order.sort_by_key(|&partition| Reverse(partitions[partition].bytes));
    order
}

/// Returns a move of a replica into a better preferred rack than the partition has, or into a less used rack.
fn find_rack_move(layout: &Layout<'_>, partition: usize) -> Option<(usize, usize)> {
    let replicas = layout.replicas(partition);
    let used = |broker: usize| layout.count_in_rack(replicas, broker, None);
    let movable = replicas.iter().copied().filter(|&broker| layout.role(broker) == Role::Target);
    let from = movable.max_by_key(|&broker| used(broker))?;
    let rank = layout.best_rank(partition, replicas)?;
    let has_better_rank = |to| layout.rank(partition, to) < rank;
    let to = choose_target(layout, partition, Some(from), |to| has_better_rank(to) || used(to) + 1 < used(from))?;
    Some((from, to))
}

/// Chooses the target that takes over the replica on `from` or gets a new one, among those that `is_allowed` accepts.
///
/// The racks decide first. Among the brokers that are about as lightly loaded as the lightest, one that adds no GET
/// requests is preferred.
fn choose_target(
    layout: &Layout<'_>,
    partition: usize,
    from: Option<usize>,
    is_allowed: impl Fn(usize) -> bool,
) -> Option<usize> {
    let replicas = layout.replicas(partition);
    let class = layout.class(partition);
    let mut candidates = layout.targets.clone();
    candidates.retain(|&to| !replicas.contains(&to) && is_allowed(to));
    let by_racks = |to: usize| {
        let after = replicas.iter().copied().filter(|&broker| Some(broker) != from).chain([to]);
        (layout.count_in_rack(replicas, to, from), after.map(|broker| layout.rank(partition, broker)).min())
    };
    let weight = |to: usize| layout.share(to, class).weight;
    let (best_racks, lightest) = candidates.iter().map(|&to| (by_racks(to), weight(to))).min()?;
    candidates.retain(|&to| by_racks(to) == best_racks && weight(to) <= lightest + lightest * GOAL_PERCENT / 100);
    let new_links = |to| match from {
        Some(from) => layout.new_links(partition, &layout.replacing(partition, from, to)),
        None => layout.new_links(partition, &[replicas, &[to]].concat()),
    };
    candidates.into_iter().min_by_key(|&to| (new_links(to), weight(to)))
}
