//! Chooses the brokers that follow each leader, for new partitions and for the plans of a rebalance.
//!
//! Every broker that follows any partition of a leader downloads that leader's WAL objects (R26). Such a pair of
//! brokers is a *link*, and the number of a leader's links is its *fan-out*. The fan-out is lowest if all partitions of
//! a leader have the same *replica set*.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The fan-out of an average leader that has followers.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FanOut {
    pub mean: f64,
    /// What the mean would be if each leader had only the followers that its highest replication factor requires.
    pub lowest: f64,
}

impl FanOut {
    /// Takes the replicas of each partition, with the leader first. Returns `None` if no partition has a follower.
    pub fn of<'a, B: Ord + 'a>(partitions: impl Iterator<Item = &'a [B]>) -> Option<Self> {
        let mut links = BTreeSet::new();
        let mut required = BTreeMap::<&B, usize>::new();
        for (leader, followers) in partitions.filter_map(<[B]>::split_first) {
            for follower in followers {
                links.insert((leader, follower));
                let count = required.entry(leader).or_default();
                *count = followers.len().max(*count);
            }
        }
        let per_leader = |count: usize| count as f64 / required.len() as f64;
        (!links.is_empty()).then(|| Self { mean: per_leader(links.len()), lowest: per_leader(required.values().sum()) })
    }
}

/// Returns a replica set of `replication` brokers for each of `leaders`, with the leader first.
///
/// A broker is identified by its position in `racks`, which has a number for its rack. `strength` returns how many
/// partitions a follower, its second argument, already replicates from a leader. The goals are, in this order:
///
/// 1. Each set spans as many racks as possible.
/// 2. The brokers follow equal numbers of leaders, give or take one.
/// 3. The strongest links are kept. A leader without links gets the brokers that come after it in `racks`.
///
/// # Panics
/// If `replication` exceeds the number of brokers.
pub fn replica_sets(
    racks: &[usize],
    leaders: &[usize],
    replication: usize,
    strength: impl Fn(usize, usize) -> usize,
) -> Vec<Vec<usize>> {
    let sets = leaders.iter().map(|&leader| vec![leader]).collect();
    let mut choice = FollowerChoice { racks, strength, sets, followed: vec![Vec::new(); racks.len()] };
    // Leaders in large racks have the fewest brokers to choose from, so they choose first.
    let mut order: Vec<usize> = (0..leaders.len()).collect();
    order.sort_by_cached_key(|&set| Reverse(racks.iter().filter(|&&rack| rack == racks[leaders[set]]).count()));
    for _ in 1..replication {
        for &set in &order {
            choice.add_follower(set);
        }
    }
    while let Some(chain) = choice.find_chain() {
        for replacement in chain {
            choice.replace(replacement);
        }
    }
    choice.sets
}

struct FollowerChoice<'a, S> {
    racks: &'a [usize],
    strength: S,
    sets: Vec<Vec<usize>>,
    /// For each broker, the positions in `sets` in which it is a follower.
    followed: Vec<Vec<usize>>,
}

/// The replacement of one follower in one set.
#[derive(Clone, Copy)]
struct Replacement {
    set: usize,
    old: usize,
    new: usize,
}

impl<S: Fn(usize, usize) -> usize> FollowerChoice<'_, S> {
    fn add_follower(&mut self, set: usize) {
        let members = &self.sets[set];
        let leader = members[0];
        let unused = (leader..self.racks.len()).chain(0..leader).filter(|broker| !members.contains(broker));
        let best = unused.min_by_key(|&broker| {
            let strength = (self.strength)(leader, broker);
            (self.count_in_rack(set, broker, None), Reverse(strength), self.followed[broker].len())
        });
        let best = best.expect("replication factor should not exceed the number of brokers");
        self.sets[set].push(best);
        self.followed[best].push(set);
    }

    fn replace(&mut self, Replacement { set, old, new }: Replacement) {
        self.sets[set].retain(|&member| member != old);
        self.sets[set].push(new);
        self.followed[old].retain(|&other| other != set);
        self.followed[new].push(set);
    }

    /// Returns how many members of a set, other than `except`, are in the rack of `broker`.
    fn count_in_rack(&self, set: usize, broker: usize, except: Option<usize>) -> usize {
        let others = self.sets[set].iter().filter(|&&member| Some(member) != except);
        others.filter(|&&member| self.racks[member] == self.racks[broker]).count()
    }

    /// Returns replacements after which one broker follows one leader less, and a broker that followed at least two
    /// fewer follows one more. Each such chain lowers the sum of the squared counts, so their number is finite.
    fn find_chain(&self) -> Option<Vec<Replacement>> {
        let counts: BTreeSet<usize> = self.followed.iter().map(Vec::len).collect();
        let fewest = *counts.first()?;
        counts.range(fewest + 2..).rev().find_map(|&count| self.find_chain_from(count))
    }

    /// Finds the cheapest chain from a broker that follows `count` leaders to one that follows at least two fewer.
    ///
    /// This is Dijkstra's algorithm on the brokers, with an edge from `old` to `new` if `new` can replace `old` in some
    /// set. By passing through other brokers, a chain can use existing links where one step would need a new one.
    fn find_chain_from(&self, count: usize) -> Option<Vec<Replacement>> {
        // The cost of the best known chain to each broker is a pair `(lost, steps)`. `lost` adds up by how much each
        // new link is weaker than the one that it replaces. `steps` counts the replacements, and only breaks ties.
        let mut costs: Vec<_> = self.followed.iter().map(|sets| (sets.len() == count).then_some((0, 0))).collect();
        let mut reached_by: Vec<Option<Replacement>> = vec![None; self.racks.len()];
        let mut unvisited: Vec<usize> = (0..self.racks.len()).collect();
        loop {
            let ((lost, steps), old) = unvisited.iter().filter_map(|&broker| Some((costs[broker]?, broker))).min()?;
            unvisited.retain(|&broker| broker != old);
            let chain: Vec<_> = std::iter::successors(reached_by[old], |step| reached_by[step.old]).collect();
            if self.followed[old].len() + 2 <= count {
                return Some(chain);
            }
            // Two replacements in one set could each respect the racks, and violate them together.
            for &set in self.followed[old].iter().filter(|&&set| chain.iter().all(|step| step.set != set)) {
                let leader = self.sets[set][0];
                let in_rack = |broker| self.count_in_rack(set, broker, Some(old));
                for &new in unvisited.iter().filter(|new| !self.sets[set].contains(new)) {
                    let loss = (self.strength)(leader, old).saturating_sub((self.strength)(leader, new));
                    let cost = (lost + loss, steps + 1);
                    if costs[new].is_none_or(|known| cost < known) && in_rack(new) <= in_rack(old) {
                        costs[new] = Some(cost);
                        reached_by[new] = Some(Replacement { set, old, new });
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sets of all brokers, if the brokers in each of `existing` already replicate from its first one.
    fn sets(racks: &[usize], replication: usize, existing: &[Vec<usize>]) -> Vec<Vec<usize>> {
        let leaders = Vec::from_iter(0..racks.len());
        let strength =
            |leader, follower| existing.iter().filter(|it| it[0] == leader && it.contains(&follower)).count();
        replica_sets(racks, &leaders, replication, strength)
    }

    fn followed(sets: &[Vec<usize>]) -> Vec<usize> {
        (0..sets.len()).map(|broker| sets.iter().filter(|set| set[1..].contains(&broker)).count()).collect()
    }

    fn new_links(sets: &[Vec<usize>], existing: &[Vec<usize>]) -> usize {
        let is_new = |leader, follower| !existing.iter().any(|it| it[0] == leader && it.contains(follower));
        sets.iter().map(|set| set[1..].iter().filter(|follower| is_new(set[0], *follower)).count()).sum()
    }

    #[test]
    fn brokers_that_join_together_follow_each_other() {
        let racks = [0, 1, 2].repeat(4);
        let old = sets(&racks[..9], 3, &[]);
        assert_eq!(old[8], [8, 0, 1]);
        let new = sets(&racks, 3, &old);
        assert_eq!(new_links(&new[..9], &old), 0);
        assert!(new[9..].iter().flatten().all(|&broker| broker >= 9), "{new:?}");
    }

    #[test]
    fn single_new_broker_takes_over_only_the_links_that_it_needs() {
        let old = sets(&[0; 9], 3, &[]);
        let new = sets(&[0; 10], 3, &old);
        assert_eq!((followed(&new), new_links(&new[..9], &old)), (vec![2; 10], 2));
    }

    #[test]
    fn lower_replication_factor_is_balanced_over_the_existing_links() {
        let old = [[0, 1, 2], [1, 2, 3], [2, 0, 4], [3, 4, 1], [4, 0, 3]].map(Vec::from);
        // Brokers 0 and 1 both have their strongest link to broker 2.
        let existing = [&old[..], &[vec![0, 2], vec![1, 2]]].concat();
        let new = sets(&[0; 5], 2, &existing);
        assert_eq!((followed(&new), new_links(&new, &old)), (vec![1; 5], 0));
    }

    #[test]
    fn racks_take_precedence_over_links_and_balance() {
        let racks = [0, 0, 0, 0, 1, 2];
        let new = sets(&racks, 3, &sets(&[0; 6], 3, &[]));
        assert!(new.iter().all(|set| BTreeSet::from_iter(set.iter().map(|&broker| racks[broker])).len() == 3));
        assert_eq!(followed(&new)[4..], [5, 5]);
    }
}
