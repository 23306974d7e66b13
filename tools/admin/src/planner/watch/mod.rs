//! Decides the next step of `sakia cluster rebalance --watch`. See docs/design/rebalancing.md.
//!
//! Each goal has a measure that its steps strictly improve, and that the steps of the goals below it never worsen. A
//! cluster whose sizes and rates stay the same therefore needs only a finite number of steps.
//!
//! | Goal | Measure |
//! | --- | --- |
//! | `urgent::restore` | The number of lost replicas |
//! | `urgent::relieve` | The bytes by which log directories have too little free space |
//! | `optional::fill` | The sum of the squares of the brokers' deficits below their fill levels |
//! | `optional::even_out_throughput` | The sum of the squares of the leaders' throughputs |
//! | `optional::remove_link` | The sum of the squares of the partitions per link, which grows |

mod optional;
mod step;
#[cfg(test)]
mod tests;
mod throughput;
mod urgent;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Cluster, Move, Role};
use crate::format;
use step::Step;
pub use throughput::{Throughput, TopicSample};

/// A move that takes longer may be stuck, and no longer delays the urgent goals.
const SLOW_MOVE: Duration = Duration::from_mins(15);

/// A full plan is expensive. If it had no move for some brokers, it is not computed for them again during this time.
const FILL_BACKOFF: Duration = Duration::from_mins(10);

/// The position of a partition, and the ID of a broker.
pub type Replica = (usize, i32);

/// The topic and the index of a partition. Unlike its position, they stay valid when other topics come and go.
type PartitionName = (String, i32);

/// A cluster at one time. Partitions are identified by their positions in `cluster`.
#[derive(Clone, Default)]
pub struct Observation {
    /// The cluster as it will be after the reassignments in progress, without its read replicas. Only active brokers
    /// are targets, and none is drained. The watcher decides which partitions are pinned.
    pub cluster: Cluster,
    /// The partitions that not even a restoration may reassign.
    pub immovable: BTreeMap<usize, Immovable>,
    /// The brokers that recently rejected moves would have added.
    pub rejected_targets: BTreeSet<i32>,
    /// For each tiered partition, an estimate of the most that a new replica has to keep on its disk.
    pub untiered_bytes_max: BTreeMap<usize, u64>,
    /// The brokers that are fenced or unregistered.
    pub down: BTreeSet<i32>,
    pub unregistered: BTreeSet<i32>,
    /// The brokers that are not fenced, but did not respond.
    pub unresponsive: BTreeSet<i32>,
    /// The running and stopped brokers that are in maintenance mode.
    pub in_maintenance: BTreeSet<i32>,
    /// The replicas on running brokers that are not in the ISR.
    pub out_of_sync: BTreeSet<Replica>,
    /// The replicas on running brokers whose log directories have failed.
    pub offline: BTreeSet<Replica>,
    /// The online log directories of the running brokers.
    pub log_dirs: Vec<LogDir>,
    /// The brokers that each reassignment in progress adds.
    pub reassigning: BTreeMap<usize, Vec<i32>>,
    /// The replicas that their brokers are copying to other log directories.
    pub changing_log_dir: BTreeSet<Replica>,
    /// The smoothed bytes per second that are produced to each partition, once they are known.
    pub rates: Option<Vec<u64>>,
}

impl Observation {
    /// Returns the space that the moves in progress will free in a directory.
    fn leaving_bytes(&self, dir: &LogDir) -> u64 {
        let is_leaving = |at: &usize| {
            let is_reassigned = !self.cluster.partitions[*at].replicas.contains(&dir.broker);
            self.changing_log_dir.contains(&(*at, dir.broker)) || (is_reassigned && self.reassigning.contains_key(at))
        };
        dir.replicas.iter().filter(|(at, _)| is_leaving(at)).map(|(_, bytes)| bytes).sum()
    }

    fn name(&self, partition: usize) -> PartitionName {
        let partition = &self.cluster.partitions[partition];
        (partition.topic.clone(), partition.index)
    }

    fn is_unavailable(&self, partition: usize, broker: i32) -> bool {
        self.down.contains(&broker) || self.offline.contains(&(partition, broker))
    }
}

/// Why a partition must keep its replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Immovable {
    /// A new replica could get the records from nowhere.
    NoLeader,
    /// If the only in-sync replica restarted during a move, the controller would elect the incomplete new one.
    UncleanElection,
    /// The cluster has recently rejected a move of the partition.
    Rejected,
    /// The move could not be throttled, because this user may not alter the config of the partition's topic.
    Unthrottled,
}

#[derive(Clone, Default)]
pub struct LogDir {
    pub broker: i32,
    pub path: String,
    /// The size of the file system, or 0 if it is unknown.
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub is_cordoned: bool,
    /// The partitions in the directory, with the sizes that they have there.
    pub replicas: Vec<(usize, u64)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    pub action: Action,
    /// Why. The reason for waiting has no figure that changes while the situation stays the same.
    pub reason: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    Wait,
    Reassign(Vec<Move>),
    /// Moves a replica to another log directory of its broker.
    ChangeLogDir {
        partition: usize,
        broker: i32,
        path: String,
    },
}

impl Decision {
    pub fn wait(reason: impl Into<String>) -> Self {
        Self { action: Action::Wait, reason: reason.into() }
    }
}

/// Decides on steps. No request reports how long a failure or a move has lasted, so the watcher measures that itself.
pub struct Watcher {
    dead_after: Duration,
    step_bytes: u64,
    down_since: BTreeMap<i32, Duration>,
    offline_since: BTreeMap<(PartitionName, i32), Duration>,
    moving_since: BTreeMap<PartitionName, Duration>,
    /// The brokers that were missing in the previous observation, if it showed an outage.
    outage: BTreeSet<i32>,
    /// The brokers for which the latest full plan had no move, and when it was computed.
    unfillable: Option<(Vec<usize>, Duration)>,
}

impl Watcher {
    /// A broker receives no further partition in a step once it has received `step_bytes`.
    pub fn new(dead_after: Duration, step_bytes: u64) -> Self {
        Self {
            dead_after,
            step_bytes,
            down_since: BTreeMap::new(),
            offline_since: BTreeMap::new(),
            moving_since: BTreeMap::new(),
            outage: BTreeSet::new(),
            unfillable: None,
        }
    }

    /// Reports that the cluster could not be observed. A broker may have run in the meantime.
    pub fn restart_timers(&mut self) {
        self.down_since.clear();
        self.offline_since.clear();
    }

    /// Returns what to do about the cluster. `now` is the time since any fixed instant.
    pub fn decide(&mut self, observed: &Observation, now: Duration) -> Decision {
        // A broker stays registered after its replicas have been restored, and then no longer matters.
        let mut missing = BTreeSet::new();
        for partition in &observed.cluster.partitions {
            missing.extend(partition.replicas.iter().filter(|id| observed.down.contains(id)));
        }
        // The brokers of a zone return one by one, and each gets the full time for it.
        if !std::mem::take(&mut self.outage).is_subset(&observed.down) {
            self.restart_timers();
        }
        let down = missing.difference(&observed.in_maintenance).map(|&id| (id, id));
        let dead = update_timers(&mut self.down_since, down, now, self.dead_after);
        let offline = observed.offline.iter().filter(|(_, id)| !observed.in_maintenance.contains(id));
        let offline = offline.map(|&(at, id)| ((observed.name(at), id), (at, id)));
        let mut lost = update_timers(&mut self.offline_since, offline, now, self.dead_after);
        if let Some(outage) = find_outage(observed, &missing) {
            self.outage = missing;
            return Decision::wait(outage);
        }
        for (at, partition) in observed.cluster.partitions.iter().enumerate() {
            lost.extend(partition.replicas.iter().filter(|id| dead.contains(id)).map(|&id| (at, id)));
        }
        let moving = moves_in_progress(observed).map(|at| (observed.name(at), at));
        let slow = update_timers(&mut self.moving_since, moving, now, SLOW_MOVE);
        if slow.len() < self.moving_since.len() {
            return Decision::wait("replicas are moving");
        }

        let cluster = with_unsettled_partitions_pinned(observed);
        let mut step = Step::new(&cluster, observed, self.step_bytes);
        // A goal that cannot be reached does not hold up the later ones. It is reported if they need no step either.
        let mut obstacles = Vec::new();
        let mut decision = urgent::restore(&mut step, observed, &lost, &mut obstacles)
            .or_else(|| urgent::relieve(&mut step, observed, &mut obstacles));
        if let Some(reason) = self.describe_unrest(observed, missing.difference(&dead).next().copied()) {
            obstacles.push(reason);
        } else {
            decision = decision
                .or_else(|| self.fill(&mut step, now))
                .or_else(|| optional::even_out_throughput(&mut step, observed.rates.as_deref(), &mut obstacles))
                .or_else(|| optional::remove_link(&mut step));
        }
        if let Some(decision) = decision {
            self.unfillable = None;
            return decision;
        }
        Decision::wait(if obstacles.is_empty() { "nothing needs to move".to_owned() } else { obstacles.join("; ") })
    }

    fn fill(&mut self, step: &mut Step<'_>, now: Duration) -> Option<Decision> {
        let empty = optional::brokers_to_fill(step);
        let was_tried = self.unfillable.as_ref().is_some_and(|(tried, at)| *tried == empty && now < *at + FILL_BACKOFF);
        if empty.is_empty() || was_tried {
            return None;
        }
        let decision = optional::fill(step, &empty);
        self.unfillable = Some((empty, now));
        decision
    }

    /// Describes what suspends the optional goals. `awaited` is a broker that is down but not dead.
    fn describe_unrest(&self, observed: &Observation, awaited: Option<i32>) -> Option<String> {
        let delay = format::duration(self.dead_after);
        if let Some(id) = awaited {
            return Some(if observed.in_maintenance.contains(&id) {
                format!("broker {id} is stopped for maintenance")
            } else {
                format!("broker {id} is down; its replicas are restored if it stays down for {delay}")
            });
        }
        if !self.moving_since.is_empty() {
            return Some(format!(
                "replicas have been moving for more than {}; `sakia cluster reassignments` lists them. Check that no \
                 throttle on their brokers is below the produce rate",
                format::duration(SLOW_MOVE)
            ));
        }
        if let Some(id) = observed.unresponsive.first() {
            return Some(format!("broker {id} does not respond"));
        }
        if let Some((_, id)) = observed.offline.first() {
            return Some(format!("broker {id} has offline replicas; they are restored elsewhere after {delay}"));
        }
        let (_, id) = observed.out_of_sync.iter().find(|(at, _)| !observed.reassigning.contains_key(at))?;
        Some(format!("broker {id} has replicas that are not in sync"))
    }
}

/// Makes `since` hold the time at which each key of `current` first appeared. Returns the values of those that have
/// lasted for `limit`.
fn update_timers<K: Ord, V: Ord>(
    since: &mut BTreeMap<K, Duration>,
    current: impl Iterator<Item = (K, V)>,
    now: Duration,
    limit: Duration,
) -> BTreeSet<V> {
    let previous = std::mem::take(since);
    let mut expired = BTreeSet::new();
    for (key, value) in current {
        let start = previous.get(&key).copied().unwrap_or(now);
        since.insert(key, start);
        if now >= start + limit {
            expired.insert(value);
        }
    }
    expired
}

/// Returns the partitions that are being copied. A move that waits for an unavailable replica may never end.
fn moves_in_progress(observed: &Observation) -> impl Iterator<Item = usize> {
    let can_complete = move |&(&at, adding): &(&usize, &Vec<i32>)| {
        let is_unavailable = |&id: &i32| observed.is_unavailable(at, id);
        observed.immovable.get(&at) != Some(&Immovable::NoLeader)
            && !adding.iter().any(is_unavailable)
            && !observed.cluster.partitions[at].replicas.iter().all(is_unavailable)
    };
    let reassigning = observed.reassigning.iter().filter(can_complete).map(|(at, _)| *at);
    reassigning.chain(observed.changing_log_dir.iter().map(|(at, _)| *at))
}

/// Describes a failure that is too large to repair by moving replicas. `missing` has the brokers that are down and have
/// replicas.
fn find_outage(observed: &Observation, missing: &BTreeSet<i32>) -> Option<String> {
    let Cluster { brokers, partitions } = &observed.cluster;
    let running = Vec::from_iter(brokers.iter().filter(|broker| !observed.down.contains(&broker.id)));
    let running_zones: BTreeSet<&String> = running.iter().filter_map(|broker| broker.rack.as_ref()).collect();
    // The only broker of a zone counts as a broker if the other zones suffice to keep all replicas apart.
    let has_spare_zone = partitions.iter().all(|partition| partition.replicas.len() <= running_zones.len());
    let missing_zones = brokers.iter().filter(|broker| missing.contains(&broker.id)).filter_map(|it| it.rack.as_ref());
    for zone in missing_zones.clone() {
        let missing_count = missing_zones.clone().filter(|other| *other == zone).count();
        let running_count = running.iter().filter(|broker| broker.rack.as_ref() == Some(zone)).count();
        if missing_count > running_count && (missing_count > 1 || !has_spare_zone) {
            return Some(format!(
                "more than half of the brokers in zone {zone} are down; nothing moves until some return or are added"
            ));
        }
    }
    (missing.len() >= running.len().max(1))
        .then(|| "at least half of the brokers are down; nothing moves until some return or are added".to_owned())
}

/// Returns the cluster in which only a restoration may change a partition that is moving or waits for a replica.
fn with_unsettled_partitions_pinned(observed: &Observation) -> Cluster {
    let mut cluster = observed.cluster.clone();
    assert!(cluster.brokers.iter().all(|broker| broker.role != Role::Drain));
    for (at, partition) in cluster.partitions.iter_mut().enumerate() {
        partition.is_pinned = observed.immovable.contains_key(&at)
            || observed.reassigning.contains_key(&at)
            || partition.replicas.iter().any(|&id| observed.is_unavailable(at, id));
    }
    cluster
}
