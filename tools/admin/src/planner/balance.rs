//! Evens out the replicas and the leaders of each class over the targets.
//!
//! Each step shifts load from a broker to a lighter one and narrows the gap between the two, so the process ends.
//! Whether a replica can move does not depend on which replica leads, so balancing the leaders afterwards leaves the
//! replicas balanced.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use usize_cast::FromUsize;

use super::Role;
use super::layout::{Class, Layout, Share, led_by};

/// Balancing starts if the gap between two brokers exceeds this share of the mean and a move can narrow it.
const TRIGGER_PERCENT: u64 = 10;

/// Balancing continues until the gaps are within this share of the mean. The difference from [`TRIGGER_PERCENT`] keeps
/// partitions that grow and shrink from causing moves in every run.
pub(super) const GOAL_PERCENT: u64 = 5;

/// The limits of one step.
#[derive(Clone, Copy)]
struct Step {
    class: Class,
    /// The broker that gives up load.
    from: usize,
    /// The largest gap between two brokers that needs no step.
    tolerance: u64,
    /// The load after which the step ends, so that the brokers take turns and none gives up more than it must.
    amount: u64,
}

pub(super) fn even_out(layout: &mut Layout<'_>) {
    for class in Class::ALL {
        run_steps(layout, class, |share| share.weight, shift_replicas);
    }
    even_out_leaders(layout);
}

pub(super) fn even_out_leaders(layout: &mut Layout<'_>) {
    for class in Class::ALL {
        run_steps(layout, class, |share| share.leaders, shift_leaders);
    }
}

/// Calls `shift` for the most loaded broker that can still give up load, until no broker can.
fn run_steps(layout: &mut Layout<'_>, class: Class, load: fn(&Share) -> u64, shift: fn(&mut Layout<'_>, Step) -> bool) {
    let mean = layout.mean(class, load);
    let goal = mean * GOAL_PERCENT / 100;
    let mut tolerance = mean * TRIGGER_PERCENT / 100;
    loop {
        let mut sources = layout.targets.clone();
        let mut has_shifted = false;
        while let Some(&from) = sources.iter().max_by_key(|&&broker| load(layout.share(broker, class))) {
            if shift(layout, Step { class, from, tolerance, amount: (goal / 2).max(1) }) {
                tolerance = goal;
                has_shifted = true;
            } else {
                sources.retain(|&broker| broker != from);
            }
        }
        if !has_shifted {
            return;
        }
    }
}

/// Moves replicas to the lightest broker that can take any. Returns whether one has moved.
fn shift_replicas(layout: &mut Layout<'_>, step: Step) -> bool {
    let mut targets = layout.targets.clone();
    targets.sort_by_key(|&broker| layout.share(broker, step.class).weight);
    targets.into_iter().any(|to| shift_replicas_to(layout, step, to))
}

fn shift_replicas_to(layout: &mut Layout<'_>, step: Step, to: usize) -> bool {
    let Step { class, from, tolerance, amount } = step;
    let gap = layout.share(from, class).weight.saturating_sub(layout.share(to, class).weight);
    // A replica that weighs nearly as much as the gap would only reverse it.
    let narrows = |gap: u64, weight: u64| gap > tolerance && weight * 4 <= gap * 3;
    if !narrows(gap, 1) {
        return false;
    }
    let partitions = layout.share(from, class).partitions.iter().copied();
    let movable = partitions.filter(|&at| narrows(gap, layout.weight(at)) && can_move(layout, at, from, to));
    // Each pair of brokers can add a link, so a pair goes on until one of the two has passed the mean of their racks.
    let level = layout.mean_in_racks_of([from, to], class);
    let surplus = layout.share(from, class).weight.saturating_sub(level);
    let amount = amount + surplus.min(level.saturating_sub(layout.share(to, class).weight));
    let mut moved = 0;
    for (partition, replicas) in cheapest_first(layout, movable.map(|at| (at, layout.replacing(at, from, to)))) {
        let weight = layout.weight(partition);
        if moved < amount && narrows(gap.saturating_sub(2 * moved), weight) {
            layout.assign(partition, replicas);
            moved += weight;
        }
    }
    moved > 0
}

/// Returns whether the replica on `from` can move to `to` without making the partition's racks worse.
pub(super) fn can_move(layout: &Layout<'_>, partition: usize, from: usize, to: usize) -> bool {
    let replicas = layout.replicas(partition);
    let in_rack = |broker| layout.count_in_rack(replicas, broker, Some(from));
    let is_as_good = |&other: &usize| other != from && layout.rank(partition, other) <= layout.rank(partition, from);
    layout.is_movable(partition)
        && !replicas.contains(&to)
        && in_rack(to) <= in_rack(from)
        && replicas.iter().chain([&to]).any(is_as_good)
}

/// Shifts leaderships to the nearest broker that has too few. Returns whether one has moved.
///
/// Leadership can move only between the replicas of a partition, so it may have to pass through other brokers, each of
/// which gains as many leaderships as it loses.
fn shift_leaders(layout: &mut Layout<'_>, step: Step) -> bool {
    let Some(path) = find_leader_path(layout, step) else { return false };
    let leaders = |broker: usize| layout.share(broker, step.class).leaders;
    let gap = leaders(step.from) - leaders(path[0]);
    let hop = |pair: &[usize]| {
        let transfers = leader_transfers(layout, step.class, pair[1]).filter(|(_, to)| *to == pair[0]);
        cheapest_first(layout, transfers.map(|(at, to)| (at, led_by(layout.replicas(at).to_vec(), to))))
    };
    let hops: Vec<_> = path.windows(2).map(hop).collect();
    // Each search visits all partitions of several brokers, so brokers that are far from the mean take larger steps.
    let mean = layout.mean(step.class, |share| share.leaders);
    let to_mean = leaders(step.from).saturating_sub(mean).min(mean.saturating_sub(leaders(path[0])));
    let amount = step.amount.max(to_mean / 2).min(gap / 2);
    let amount = hops.iter().map(|hop| u64::from_usize(hop.len())).fold(amount, u64::min);
    for ((partition, replicas), _) in hops.into_iter().flat_map(|hop| hop.into_iter().zip(0..amount)) {
        layout.assign(partition, replicas);
    }
    true
}

/// Searches breadth first for a broker with too few leaderships. Returns the brokers from it back to `step.from`.
fn find_leader_path(layout: &Layout<'_>, step: Step) -> Option<Vec<usize>> {
    let leaders = |broker: &usize| layout.share(*broker, step.class).leaders;
    let has_too_few = |broker: &usize| leaders(broker) + step.tolerance.max(1) < leaders(&step.from);
    layout.targets.iter().find(|broker| has_too_few(broker))?;
    let mut previous = BTreeMap::from([(step.from, None)]);
    let mut level = vec![step.from];
    while !level.is_empty() {
        for from in std::mem::take(&mut level) {
            for (_, to) in leader_transfers(layout, step.class, from) {
                previous.entry(to).or_insert_with(|| {
                    level.push(to);
                    Some(from)
                });
            }
        }
        if let Some(end) = level.iter().copied().filter(has_too_few).min_by_key(leaders) {
            return Some(std::iter::successors(Some(end), |broker| previous[broker]).collect());
        }
    }
    None
}

/// Returns each partition that `from` leads together with each replica that could lead it instead.
fn leader_transfers(layout: &Layout<'_>, class: Class, from: usize) -> impl Iterator<Item = (usize, usize)> {
    let partitions = layout.share(from, class).partitions.iter().copied();
    partitions.filter(move |&at| layout.replicas(at)[0] == from && layout.is_movable(at)).flat_map(move |at| {
        let can_lead =
            move |&&to: &&usize| layout.role(to) == Role::Target && layout.rank(at, to) <= layout.rank(at, from);
        layout.replicas(at)[1..].iter().filter(can_lead).map(move |&to| (at, to))
    })
}

/// Orders possible changes of partitions so that the first ones add the fewest GET requests.
///
/// Changes with the same result stay together, because the first of them pays for all. Among those, large partitions
/// come first, and equal ones are scattered so that every topic contributes in proportion to its partitions.
fn cheapest_first(layout: &Layout<'_>, changes: impl Iterator<Item = (usize, Vec<usize>)>) -> Vec<(usize, Vec<usize>)> {
    let mut changes: Vec<_> = changes.collect();
    changes.sort_by_cached_key(|(partition, replicas)| {
        let result = (replicas[0], replicas.iter().sum::<usize>());
        (layout.new_links(*partition, replicas), result, Reverse(layout.weight(*partition)), scatter(*partition))
    });
    changes
}

/// Returns a sort key under which neighboring partitions are far apart.
pub(super) fn scatter(partition: usize) -> u64 {
    // This is 2^64 divided by the golden ratio. Its multiples are spread evenly over the range of `u64`.
    u64::from_usize(partition).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
