//! Decides which shard gets a new partition, and which partitions move. This module performs no I/O.
//!
//! A partition's *load* is the number of bytes per second that are appended to it and read from it, plus a fixed amount
//! for each batch and read.

use sakia_protocol::ids::TopicIdPartition;
use usize_cast::FromUsize;

use super::ShardId;

/// The load that a partition counts for even when it is idle, so that idle partitions are spread by their number.
const IDLE_LOAD: u64 = 1000;

/// The balancer moves no partition off a shard with less load than this, which is about a thousandth of a core.
const LOAD_MIN: u64 = 1_000_000;

/// Balancing begins when a shard exceeds this percentage of the mean load.
const IMBALANCE_START_PERCENT: u64 = 125;

/// Balancing ends when the shard is down to this percentage of the mean load.
const IMBALANCE_STOP_PERCENT: u64 = 105;

const MOVES_MAX: usize = 32;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionLoad {
    pub(crate) key: TopicIdPartition,
    pub(crate) shard: ShardId,
    pub(crate) load: u64,
    pub(crate) is_movable: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct ShardLoads {
    loads: Vec<u64>,
    /// The load that a new partition is expected to add: the mean of the existing ones.
    expected: u64,
}

impl ShardLoads {
    pub(crate) fn new(shards: usize, partitions: &[PartitionLoad]) -> Self {
        let mut loads = vec![0; shards];
        for partition in partitions {
            loads[partition.shard.index()] += partition.load + IDLE_LOAD;
        }
        let count = u64::from_usize(partitions.len());
        Self { expected: loads.iter().sum::<u64>().checked_div(count).unwrap_or(IDLE_LOAD), loads }
    }

    /// Chooses shards for `count` new partitions that are expected to be equally busy. They are spread evenly, and the
    /// shards with the least load get the remainder.
    pub(crate) fn place(&mut self, count: usize) -> Vec<ShardId> {
        let mut order: Vec<usize> = (0..self.loads.len()).collect();
        order.sort_by_key(|shard| self.loads[*shard]);
        let chosen: Vec<ShardId> = order.into_iter().cycle().take(count).map(ShardId::new).collect();
        for shard in &chosen {
            self.loads[shard.index()] += self.expected;
        }
        chosen
    }
}

/// Returns the moves that even out the shards, in order. The plan is empty if they are even enough.
pub(crate) fn plan_moves(shards: usize, partitions: &[PartitionLoad]) -> Vec<(TopicIdPartition, ShardId)> {
    let mut loads = vec![0; shards];
    let mut candidates = vec![Vec::new(); shards];
    for partition in partitions.iter().filter(|partition| partition.load > 0) {
        loads[partition.shard.index()] += partition.load;
        if partition.is_movable {
            candidates[partition.shard.index()].push(partition);
        }
    }
    let mean = loads.iter().sum::<u64>() / u64::from_usize(shards);
    let exceeds = |load: u64, percent: u64| load >= LOAD_MIN && load > mean / 100 * percent;
    let mut donors: Vec<usize> = (0..shards).filter(|shard| exceeds(loads[*shard], IMBALANCE_START_PERCENT)).collect();
    let mut moves = Vec::new();
    while moves.len() < MOVES_MAX
        && let Some(&from) = donors.iter().max_by_key(|shard| loads[**shard])
    {
        let to = (0..shards).min_by_key(|shard| loads[*shard]).expect("a broker has a shard");
        let is_overloaded = exceeds(loads[from], IMBALANCE_STOP_PERCENT);
        let best = if is_overloaded { best_candidate(&candidates[from], loads[from] - loads[to]) } else { None };
        let Some(index) = best else {
            donors.retain(|shard| *shard != from);
            continue;
        };
        let partition = candidates[from].swap_remove(index);
        loads[from] -= partition.load;
        loads[to] += partition.load;
        moves.push((partition.key, ShardId::new(to)));
    }
    moves
}

/// Returns the position of the partition that best halves the difference between two shards. A partition is not worth
/// its pause if it would nearly reverse the difference, or would hardly change it.
fn best_candidate(candidates: &[&PartitionLoad], difference: u64) -> Option<usize> {
    let worthwhile = difference / 1000..=difference / 5 * 4;
    let useful = candidates.iter().enumerate().filter(|(_, partition)| worthwhile.contains(&partition.load));
    useful.min_by_key(|(_, partition)| partition.load.abs_diff(difference / 2)).map(|(index, _)| index)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{PartitionIndex, Uuid};

    use super::*;

    /// Returns movable partitions with the given loads in MB/s on each shard.
    fn partitions(shards: &[&[u64]]) -> Vec<PartitionLoad> {
        let loads = shards.iter().enumerate().flat_map(|(shard, loads)| loads.iter().map(move |load| (shard, load)));
        let partition = |(index, (shard, load)): (i32, (usize, &u64))| PartitionLoad {
            key: TopicIdPartition { topic_id: Uuid::ZERO, partition: PartitionIndex::new(index) },
            shard: ShardId::new(shard),
            load: load * 1_000_000,
            is_movable: true,
        };
        (0..).zip(loads).map(partition).collect()
    }

    /// Returns the load of each shard in MB/s after the plan, and checks that a second plan moves nothing.
    fn balanced(shards: &[&[u64]]) -> Vec<u64> {
        let mut partitions = partitions(shards);
        for (key, to) in plan_moves(shards.len(), &partitions) {
            partitions[key.partition.index()].shard = to;
        }
        assert_eq!(plan_moves(shards.len(), &partitions), []);
        let load_of = |shard| partitions.iter().filter(move |partition| partition.shard.index() == shard);
        (0..shards.len()).map(|shard| load_of(shard).map(|partition| partition.load / 1_000_000).sum()).collect()
    }

    #[test]
    fn hot_partitions_on_one_shard_are_spread() {
        assert_eq!(balanced(&[&[10; 8], &[0; 8]]), [40, 40]);
        assert_eq!(balanced(&[&[30, 20, 10], &[]]), [30, 30]);
        assert_eq!(balanced(&[&[5; 12], &[], &[], &[]]), [15; 4]);
    }

    #[test]
    fn nothing_moves_without_a_clear_gain() {
        assert_eq!(balanced(&[&[100], &[]]), [100, 0], "the partition would overload any shard");
        assert_eq!(balanced(&[&[2; 6], &[2; 4]]), [12, 8], "the difference is tolerated");
        let mut light = partitions(&[&[0; 4], &[]]);
        light.iter_mut().for_each(|partition| partition.load = 100_000);
        assert_eq!(plan_moves(2, &light), []);
        let mut pinned = partitions(&[&[10; 4], &[]]);
        pinned.iter_mut().for_each(|partition| partition.is_movable = false);
        assert_eq!(plan_moves(2, &pinned), []);
    }

    #[test]
    fn shard_that_cannot_be_relieved_does_not_block_the_others() {
        assert_eq!(balanced(&[&[70], &[20, 20, 20], &[], &[]]), [70, 20, 20, 20]);
    }

    #[test]
    fn new_partitions_are_spread_and_prefer_the_least_loaded_shards() {
        let place = |loads: &mut ShardLoads, count| loads.place(count).iter().map(|shard| shard.index()).collect();
        let mut loads = ShardLoads::new(3, &partitions(&[&[9, 9], &[0], &[2]]));
        let chosen: [Vec<usize>; 2] = [place(&mut loads, 1), place(&mut loads, 4)];
        assert_eq!(chosen, [vec![1], vec![2, 1, 0, 2]]);
        let mut idle = ShardLoads::new(2, &[]);
        let chosen: [Vec<usize>; 3] = [place(&mut idle, 1), place(&mut idle, 1), place(&mut idle, 1)];
        assert_eq!(chosen, [[0], [1], [0]]);
    }
}
