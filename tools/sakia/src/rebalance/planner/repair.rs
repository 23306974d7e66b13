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
            match choose_target(layout, partition, from, |_| true) {
                Some(to) => layout.assign(partition, layout.replacing(partition, from, to)),
                None => stranded = stranded.or(Some(partition)),
            }
        }
    }
    stranded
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
    let to = choose_target(layout, partition, from, |to| has_better_rank(to) || used(to) + 1 < used(from))?;
    Some((from, to))
}

/// Chooses the target that takes over the replica on `from`, among those for which `is_allowed` holds.
///
/// The racks decide first. Among the brokers that are about as lightly loaded as the lightest, one that adds no GET
/// requests is preferred.
fn choose_target(
    layout: &Layout<'_>,
    partition: usize,
    from: usize,
    is_allowed: impl Fn(usize) -> bool,
) -> Option<usize> {
    let replicas = layout.replicas(partition);
    let class = layout.class(partition);
    let mut candidates = layout.targets.clone();
    candidates.retain(|&to| !replicas.contains(&to) && is_allowed(to));
    let by_racks = |to: usize| {
        let after = replicas.iter().map(|&broker| layout.rank(partition, if broker == from { to } else { broker }));
        (layout.count_in_rack(replicas, to, Some(from)), after.min())
    };
    let weight = |to: usize| layout.share(to, class).weight;
    let (best_racks, lightest) = candidates.iter().map(|&to| (by_racks(to), weight(to))).min()?;
    candidates.retain(|&to| by_racks(to) == best_racks && weight(to) <= lightest + lightest * GOAL_PERCENT / 100);
    let new_links = |to| layout.new_links(partition, &layout.replacing(partition, from, to));
    candidates.into_iter().min_by_key(|&to| (new_links(to), weight(to)))
}
