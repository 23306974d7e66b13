//! The assignor of share groups, which clients know as `simple`.
//!
//! Topics that have the same subscribers form a *pool*. If a pool has more partitions than members, each partition gets
//! one member, and otherwise each member gets one partition. Either way, the more numerous side is dealt out to the
//! other, so that the counts there differ by at most one.
//!
//! Only leaders serve share groups, so within that balance as many members as possible get partitions that are led in
//! their rack. Pairs of the previous target are kept where they do not stand in the way of that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use sakia_protocol::ids::TopicIdPartition;

use crate::group::modern::partitions::Partitions;

pub(super) const NAME: &str = "simple";

/// A member as the assignor sees it.
pub(super) struct Subscriber<'a> {
    pub(super) rack: Option<&'a str>,
    pub(super) previous: &'a Partitions,
}

/// Partitions in ascending order, and the positions of the members that subscribe to them. Neither is empty.
pub(super) struct Pool {
    pub(super) members: Vec<usize>,
    pub(super) partitions: Vec<TopicIdPartition>,
}

impl Pool {
    /// Returns the number of pairs of a member and a partition in the pool's assignment.
    pub(super) fn size(&self) -> usize {
        self.members.len().max(self.partitions.len())
    }
}

type Rack<'a> = Option<&'a str>;

/// Returns the target of each member, in the order of `members`.
pub(super) fn assign(
    members: &[Subscriber<'_>],
    pools: &[Pool],
    leader_rack: impl Fn(&TopicIdPartition) -> Option<String>,
) -> Vec<Partitions> {
    let mut targets = vec![Partitions::new(); members.len()];
    for Pool { members: positions, partitions } in pools {
        // Ties go to the members that earlier pools have given the least.
        let mut positions = positions.clone();
        positions.sort_by_key(|position| targets[*position].len());
        let member_racks: Vec<Rack<'_>> = positions.iter().map(|position| members[*position].rack).collect();
        let leader_racks: Vec<Option<String>> = partitions.iter().map(&leader_rack).collect();
        let leader_racks: Vec<Rack<'_>> = leader_racks.iter().map(Option::as_deref).collect();
        let previous = positions.iter().enumerate().flat_map(|(member, position)| {
            let own = members[*position].previous.range(partitions[0]..=partitions[partitions.len() - 1]);
            own.filter_map(move |partition| Some((member, partitions.binary_search(partition).ok()?)))
        });
        if partitions.len() >= positions.len() {
            let previous: Vec<_> = previous.map(|(member, partition)| (partition, member)).collect();
            for (partition, member) in partitions.iter().zip(deal(&leader_racks, &member_racks, &previous)) {
                targets[positions[member]].insert(*partition);
            }
        } else {
            let previous: Vec<_> = previous.collect();
            for (position, partition) in positions.iter().zip(deal(&member_racks, &leader_racks, &previous)) {
                targets[*position].insert(partitions[partition]);
            }
        }
    }
    targets
}

/// Returns the bin of each item. `previous` has pairs of an item and a bin, and there are no more bins than items.
fn deal(items: &[Rack<'_>], bins: &[Rack<'_>], previous: &[(usize, usize)]) -> Vec<usize> {
    let quota = items.len() / bins.len();
    let mut deal = Deal { quota, loads: vec![0; bins.len()], bin_of: vec![None; items.len()] };
    let mut racks: BTreeMap<Rack<'_>, RackShare> = BTreeMap::new();
    items.iter().enumerate().for_each(|(item, rack)| racks.entry(*rack).or_default().items.push(item));
    bins.iter().enumerate().for_each(|(bin, rack)| racks.entry(*rack).or_default().bins.push(bin));
    for &(item, bin) in previous.iter().filter(|(item, bin)| items[*item] == bins[*bin]) {
        racks.entry(bins[bin]).or_default().previous.push((item, bin));
    }
    // This many bins take one item more than the quota. Racks that have a surplus of items get the first choice.
    let mut extras = items.len() % bins.len();
    for rack in racks.values() {
        deal.fill(rack, &mut extras);
    }
    let all =
        RackShare { items: (0..items.len()).collect(), bins: (0..bins.len()).collect(), previous: previous.to_vec() };
    deal.fill(&all, &mut extras);
    deal.bin_of.into_iter().map(|bin| bin.expect("the bins have space for all items")).collect()
}

/// Items and bins that may be paired, and those of their pairs that the previous target had.
#[derive(Default)]
struct RackShare {
    items: Vec<usize>,
    bins: Vec<usize>,
    previous: Vec<(usize, usize)>,
}

struct Deal {
    quota: usize,
    loads: Vec<usize>,
    bin_of: Vec<Option<usize>>,
}

impl Deal {
    /// Puts as many of the items as possible into the bins, and uses `extras` only for those that exceed the quotas.
    fn fill(&mut self, share: &RackShare, extras: &mut usize) {
        let waiting = share.items.iter().filter(|item| self.bin_of[**item].is_none()).count();
        let space: usize = share.bins.iter().map(|bin| self.quota.saturating_sub(self.loads[*bin])).sum();
        let mut allowed = waiting.saturating_sub(space).min(*extras);
        *extras -= allowed;
        for &(item, bin) in &share.previous {
            self.try_put(item, bin, &mut allowed);
        }
        let mut by_load: BinaryHeap<_> = share.bins.iter().map(|bin| Reverse((self.loads[*bin], *bin))).collect();
        for &item in &share.items {
            let Some(mut least) = by_load.peek_mut() else { break };
            let Reverse((load, bin)) = &mut *least;
            self.try_put(item, *bin, &mut allowed);
            *load = self.loads[*bin];
        }
        *extras += allowed;
    }

    fn try_put(&mut self, item: usize, bin: usize, extras: &mut usize) {
        let is_extra = self.loads[bin] == self.quota;
        if self.bin_of[item].is_some() || self.loads[bin] > self.quota || (is_extra && *extras == 0) {
            return;
        }
        *extras -= usize::from(is_extra);
        self.loads[bin] += 1;
        self.bin_of[item] = Some(bin);
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::Uuid;

    use super::*;
    use crate::group::modern::partitions::of_topic;
    use crate::group::tests::Random;

    const RACKS: [&str; 3] = ["a", "b", "c"];

    /// Assigns one pool, whose partitions are led in the given racks.
    fn run(members: &[Rack<'_>], leaders: &[Rack<'_>], previous: &[Partitions]) -> Vec<Partitions> {
        let partitions = of_topic(Uuid::ZERO, 0..i32::try_from(leaders.len()).unwrap()).collect();
        let none = Partitions::new();
        let subscribers = members.iter().enumerate();
        let subscribers: Vec<_> = subscribers
            .map(|(at, rack)| Subscriber { rack: *rack, previous: previous.get(at).unwrap_or(&none) })
            .collect();
        let pool = Pool { members: (0..members.len()).collect(), partitions };
        assign(&subscribers, &[pool], |key| leaders[key.partition.index()].map(str::to_owned))
    }

    /// Returns the most pairs within a rack that any balanced assignment has.
    fn most_local_pairs(items: &[Rack<'_>], bins: &[Rack<'_>]) -> usize {
        let quota = items.len() / bins.len();
        let mut within_quota = 0;
        let mut beyond = 0;
        for rack in RACKS {
            let [items, bins] = [items, bins].map(|side| side.iter().filter(|it| **it == Some(rack)).count());
            within_quota += items.min(quota * bins);
            beyond += items.saturating_sub(quota * bins).min(bins);
        }
        within_quota + beyond.min(items.len() % bins.len())
    }

    #[test]
    fn assignment_is_balanced_stable_and_as_local_as_the_balance_allows() {
        let mut previous = Vec::new();
        for seed in 0..2000 {
            let mut random = Random::new(seed);
            let mut racks = || (0..=random.below(20)).map(|_| Some(RACKS[random.below(3)])).collect::<Vec<_>>();
            let members = racks();
            let leaders = racks();
            let targets = run(&members, &leaders, &previous);
            let mut readers = vec![0; leaders.len()];
            targets.iter().flatten().for_each(|key| readers[key.partition.index()] += 1);
            for counts in [readers, targets.iter().map(Partitions::len).collect()] {
                let least = *counts.iter().min().unwrap();
                assert!(least >= 1 && counts.iter().all(|count| *count <= least + 1), "seed {seed}: {counts:?}");
            }
            let pairs =
                targets.iter().zip(&members).flat_map(|(target, rack)| target.iter().map(move |key| (key, rack)));
            let local = pairs.filter(|(key, rack)| leaders[key.partition.index()] == **rack).count();
            let best = if leaders.len() >= members.len() {
                most_local_pairs(&leaders, &members)
            } else {
                most_local_pairs(&members, &leaders)
            };
            assert_eq!(local, best, "seed {seed}");
            assert_eq!(run(&members, &leaders, &targets), targets, "seed {seed}");
            previous = targets;
        }
    }

    #[test]
    fn new_member_takes_only_its_share_from_the_others() {
        for (members, partitions) in [(3, 12), (4, 9), (7, 3)] {
            let leaders = vec![Some("a"); partitions];
            let before = run(&vec![None; members], &leaders, &[]);
            let after = run(&vec![None; members + 1], &leaders, &before);
            assert!(before.iter().zip(&after).all(|(before, after)| after.is_subset(before)), "{members} {partitions}");
        }
    }

    #[test]
    fn small_pools_go_to_different_members() {
        let none = Partitions::new();
        let members = [(); 3].map(|()| Subscriber { rack: None, previous: &none });
        let pool = |id, members: &[usize], count| Pool {
            members: members.to_vec(),
            partitions: of_topic(Uuid::from_bytes([id; 16]), 0..count).collect(),
        };
        let targets = assign(&members, &[pool(1, &[0, 1], 3), pool(2, &[0, 1, 2], 5)], |_| None);
        assert_eq!(targets.iter().map(Partitions::len).collect::<Vec<_>>(), [3, 3, 2]);
    }
}
