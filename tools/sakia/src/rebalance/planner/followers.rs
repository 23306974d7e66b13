//! Reduces the number of brokers that follow each leader, because each of them downloads every WAL object (R26).

use std::cmp::Reverse;

use super::layout::{Class, Layout};
use super::{Role, balance};

/// The share of the GET requests that a consolidation must save to be worth the data that it moves.
const SAVING_PERCENT_MIN: usize = 25;

/// Returns a balanced layout in which leaders have far fewer follower brokers, or `None` if it finds none.
pub(super) fn consolidate<'a>(before: &Layout<'a>) -> Option<Layout<'a>> {
    let is_eligible = |&partition: &usize| {
        before.cluster.partitions[partition].uses_remote_wal
            && before.is_movable(partition)
            && before.replicas(partition).iter().all(|&broker| before.role(broker) == Role::Target)
    };
    let partitions: Vec<usize> = (0..before.cluster.partitions.len()).filter(is_eligible).collect();
    let sets = replica_sets(before, &partitions);
    let mut after = before.clone();
    for partition in partitions {
        let replicas = before.replicas(partition);
        let set = &sets[replicas[0]][..replicas.len()];
        let mut added = set.iter().filter(|broker| !replicas.contains(broker));
        let kept_or_added = |broker| if set.contains(broker) { Some(broker) } else { added.next() };
        after.assign(partition, replicas.iter().filter_map(kept_or_added).copied().collect());
    }
    balance::even_out(&mut after);
    let saved = before.link_count().saturating_sub(after.link_count());
    let is_worthwhile = saved > 0 && saved * 100 >= before.link_count() * SAVING_PERCENT_MIN;
    let is_as_balanced = |class| peak(&after, class) * 100 <= peak(before, class) * (100 + balance::GOAL_PERCENT);
    (is_worthwhile && Class::ALL.into_iter().all(is_as_balanced)).then_some(after)
}

/// Returns for each broker the replicas of those `partitions` that it leads, starting with itself. A partition with a
/// lower replication factor uses a prefix.
///
/// As in the controller's placement, each round adds one follower to every leader. Among the brokers that are in the
/// least used racks and follow the fewest leaders, it takes the one that already has the most of the leader's data.
fn replica_sets(layout: &Layout<'_>, partitions: &[usize]) -> Vec<Vec<usize>> {
    let brokers = layout.cluster.brokers.len();
    let mut sizes = vec![1; brokers];
    let mut followed = vec![0_usize; brokers];
    for replicas in partitions.iter().map(|&partition| layout.replicas(partition)) {
        sizes[replicas[0]] = sizes[replicas[0]].max(replicas.len());
    }
    let mut sets: Vec<Vec<usize>> = (0..brokers).map(|leader| vec![leader]).collect();
    for round in 1..sizes.iter().copied().max().unwrap_or(0) {
        for (leader, set) in sets.iter_mut().enumerate().filter(|(leader, _)| sizes[*leader] > round) {
            let unused = layout.targets.iter().copied().filter(|broker| !set.contains(broker));
            let best = unused.min_by_key(|&broker| {
                let distance = (broker + brokers - leader) % brokers;
                (
                    layout.count_in_rack(set, broker, None),
                    followed[broker],
                    Reverse(layout.link(leader, broker)),
                    distance,
                )
            });
            let best = best.expect("the partitions have their replicas on targets");
            followed[best] += 1;
            set.push(best);
        }
    }
    sets
}

/// Returns the weight of the most loaded target.
fn peak(layout: &Layout<'_>, class: Class) -> u64 {
    layout.targets.iter().map(|&broker| layout.share(broker, class).weight).max().unwrap_or(0)
}
