//! A step that is being put together, and the limits that all goals observe.
//!
//! Brokers and partitions are identified by their positions in the [`Cluster`].

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use usize_cast::FromUsize;

use super::{Action, Decision, LogDir, Observation};
use crate::planner::Cluster;
use crate::planner::layout::{Class, Layout};

const PARTITIONS_MAX: usize = 100;

/// A log directory with less free space is filling. Brokers evict tiered segments from 15 % on, so that has not helped.
pub(super) const FILLING_FREE_PERCENT: u64 = 10;

/// A move must leave this much free in a log directory. It is less than what eviction keeps free on a healthy disk.
pub(super) const RESERVED_FREE_PERCENT: u64 = 12;

/// A broker is filled until it has this part of its share of the replicas.
const FILL_LEVEL_PERCENT: u64 = 80;

impl LogDir {
    pub fn is_filling(&self) -> bool {
        self.shortfall(FILLING_FREE_PERCENT) > 0
    }

    /// Returns the bytes that the log directory must give up to have `percent` free.
    pub(super) fn shortfall(&self, percent: u64) -> u64 {
        (self.total_bytes / 100 * percent).saturating_sub(self.free_bytes)
    }

    /// Returns the bytes that moves may add.
    pub(super) fn spare_bytes(&self) -> u64 {
        match self.total_bytes {
            0 => u64::MAX,
            total => self.free_bytes.saturating_sub(total / 100 * RESERVED_FREE_PERCENT),
        }
    }
}

/// Returns the bytes that a step may add to a broker, which may put them into any of its log directories.
///
/// A log directory may fall below the reserve if another one has space, because the rebalancer then moves the bytes
/// there. It keeps at least half of its free space.
fn broker_spare_bytes(log_dirs: &[LogDir], broker: i32) -> u64 {
    let usable = log_dirs.iter().filter(|dir| dir.broker == broker && !dir.is_cordoned);
    let largest = usable.clone().map(LogDir::spare_bytes).max().unwrap_or(0);
    usable.map(|dir| dir.spare_bytes().max(dir.free_bytes / 2)).fold(largest, u64::min)
}

pub(super) struct Step<'a> {
    /// The cluster after the moves so far.
    pub layout: Layout<'a>,
    pub observed: &'a Observation,
    /// The sizes of the replicas in filling log directories, which eviction has not been able to reduce.
    unevictable_bytes: BTreeMap<usize, u64>,
    /// For each broker, the space that the reassignments in progress leave.
    spare_bytes: Vec<u64>,
    received: Vec<u64>,
    received_max: u64,
    partition_count: usize,
    /// For each broker, its fill level of each class. No move between targets changes them.
    levels: Vec<[u64; 3]>,
}

impl<'a> Step<'a> {
    pub(super) fn new(cluster: &'a Cluster, observed: &'a Observation, received_max: u64) -> Self {
        let layout = Layout::new(cluster);
        let racks: BTreeSet<usize> = layout.targets.iter().map(|&broker| layout.rack(broker)).collect();
        // Racks may have to hold equal parts, so the brokers of a large rack have smaller shares.
        let level = |broker: usize, class: Class| {
            let total: u64 = layout.targets.iter().map(|&target| layout.share(target, class).weight).sum();
            let shares = layout.targets.len().max(racks.len() * layout.count_in_rack(&layout.targets, broker, None));
            total / u64::from_usize(shares.max(1)) * FILL_LEVEL_PERCENT / 100
        };
        let mut unevictable_bytes = BTreeMap::new();
        for &(at, bytes) in observed.log_dirs.iter().filter(|dir| dir.is_filling()).flat_map(|dir| &dir.replicas) {
            let largest = unevictable_bytes.entry(at).or_default();
            *largest = bytes.max(*largest);
        }
        let mut step = Self {
            unevictable_bytes,
            spare_bytes: cluster
                .brokers
                .iter()
                .map(|broker| broker_spare_bytes(&observed.log_dirs, broker.id))
                .collect(),
            received: vec![0; cluster.brokers.len()],
            levels: (0..cluster.brokers.len()).map(|broker| Class::ALL.map(|class| level(broker, class))).collect(),
            partition_count: 0,
            received_max,
            observed,
            layout,
        };
        for (&partition, adding) in &observed.reassigning {
            for &id in adding {
                let broker = step.position(id);
                step.spare_bytes[broker] = step.spare_bytes[broker].saturating_sub(step.copied_bytes(partition));
            }
        }
        step
    }

    pub(super) fn id(&self, broker: usize) -> i32 {
        self.layout.cluster.brokers[broker].id
    }

    pub(super) fn position(&self, id: i32) -> usize {
        self.layout.cluster.brokers.binary_search_by_key(&id, |broker| broker.id).expect("every broker is listed")
    }

    pub(super) fn has_free_space(&self, broker: usize, percent: u64) -> bool {
        let mut usable = self.observed.log_dirs.iter().filter(|dir| dir.broker == self.id(broker) && !dir.is_cordoned);
        usable.all(|dir| dir.shortfall(percent) == 0)
    }

    /// Returns what a new replica needs. It starts after the tiered records (R29), or else can evict them.
    pub(super) fn copied_bytes(&self, partition: usize) -> u64 {
        let bytes = self.layout.cluster.partitions[partition].bytes;
        let estimate = self.observed.untiered_bytes_max.get(&partition).map_or(bytes, |&max| bytes.min(max));
        // The estimate is too low while uploads to tiered storage fail or lag.
        estimate.max(self.unevictable_bytes.get(&partition).copied().unwrap_or(0))
    }

    pub(super) fn was_rejected(&self, broker: usize) -> bool {
        self.observed.rejected_targets.contains(&self.id(broker))
    }

    /// Returns whether the broker may receive the partition in this step.
    pub(super) fn has_space(&self, broker: usize, partition: usize) -> bool {
        let received = self.received[broker];
        received < self.received_max && received + self.copied_bytes(partition) < self.spare_bytes[broker]
    }

    /// Returns the replica that the controller prefers: the first of those in the best rack.
    pub(super) fn leader(&self, partition: usize, replicas: &[usize]) -> usize {
        *replicas.iter().min_by_key(|&&broker| self.layout.rank(partition, broker)).expect("a partition has replicas")
    }

    pub(super) fn is_below_level(&self, broker: usize, class: Class) -> bool {
        self.layout.share(broker, class).weight < self.levels[broker][class as usize]
    }

    /// Returns the weight that the broker can give up without falling below its fill level.
    pub(super) fn surplus(&self, broker: usize, class: Class) -> u64 {
        self.layout.share(broker, class).weight.saturating_sub(self.levels[broker][class as usize])
    }

    /// Compares the brokers' deficits below their fill levels after a move with those before it.
    pub(super) fn compare_deficit(&self, partition: usize, replicas: &[usize]) -> Ordering {
        let old = self.layout.replicas(partition);
        let class = self.layout.class(partition);
        let weight = |holders: &[usize], broker| u64::from(holders.contains(&broker)) * self.layout.weight(partition);
        let deficit = |holders: &[usize]| -> u128 {
            let brokers = old.iter().chain(replicas.iter().filter(|broker| !old.contains(broker)));
            let squared = |&broker: &usize| {
                let held = self.layout.share(broker, class).weight - weight(old, broker) + weight(holders, broker);
                u128::from(self.levels[broker][class as usize].saturating_sub(held)).pow(2)
            };
            brokers.map(squared).sum()
        };
        deficit(replicas).cmp(&deficit(old))
    }

    pub(super) fn is_full(&self) -> bool {
        self.partition_count >= PARTITIONS_MAX
    }

    /// Adds a move, unless the step is full or a new replica has no space. Returns whether it was added.
    pub(super) fn add(&mut self, partition: usize, replicas: Vec<usize>) -> bool {
        let mut added = replicas.clone();
        added.retain(|broker| !self.layout.replicas(partition).contains(broker));
        if self.is_full() || !added.iter().all(|&broker| self.has_space(broker, partition)) {
            return false;
        }
        for broker in added {
            self.received[broker] += self.copied_bytes(partition);
        }
        self.partition_count += 1;
        self.layout.assign(partition, replicas);
        true
    }

    /// Returns the decision to make the moves, if there are any.
    pub(super) fn finish(&self, reason: impl FnOnce() -> String) -> Option<Decision> {
        (self.partition_count > 0).then(|| Decision { action: Action::Reassign(self.layout.moves()), reason: reason() })
    }
}
