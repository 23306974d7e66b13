//! The sticky assignor, which moves as little state as a balanced assignment allows.
//!
//! 1. Members keep their active tasks, each up to its equal share.
//! 2. Any other task becomes active on a member that has its state and is below its share, or else on the least loaded
//!    member. The numbers of active tasks then differ by at most one.
//! 3. Standbys go to the members that have their state, or else to the least loaded ones.
//! 4. A standby moves if that takes it to a member with at least two tasks fewer.
//!
//! No process gets a task twice. Each step takes time proportional to the replicas and the reported offsets, times a
//! logarithm.

mod loads;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use self::loads::Loads;
use super::task::{Role, Task, TaskKind, TaskReplica, TaskReplicas};

pub(super) const NAME: &str = "sticky";

/// Bounds the time for step 4. The next assignment continues where this one has stopped.
const BALANCING_PASSES_MAX: usize = 16;

/// What the assignor knows about a member.
pub(super) struct Worker<'a> {
    pub(super) process_id: &'a str,
    pub(super) previous: &'a TaskReplicas,
    /// How far the member has the state of each task on disk.
    pub(super) offsets: &'a BTreeMap<Task, i64>,
}

/// How much of a task's state a member has. The most comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LocalState {
    Assigned(Role),
    OnDisk(Reverse<i64>),
}

/// The assignment of one task. Members are identified by their positions.
struct Placement {
    task: Task,
    kind: TaskKind,
    /// The members that have state of the task, from the most to the least.
    candidates: Vec<(LocalState, usize)>,
    /// The member that has the task as active, followed by those that have it as a standby.
    holders: Vec<usize>,
}

impl Placement {
    fn add(&mut self, member: usize, loads: &mut Loads) {
        self.holders.push(member);
        loads.set(member, loads.of(member) + 1);
    }
}

/// Returns the target of each worker. A task gets fewer standbys than requested if there are too few processes.
pub(super) fn assign(workers: &[Worker<'_>], tasks: BTreeMap<Task, TaskKind>, standbys: usize) -> Vec<TaskReplicas> {
    if workers.is_empty() {
        return Vec::new();
    }
    let mut placements = placements(workers, tasks);
    let mut loads = Loads::new(workers.iter().map(|worker| worker.process_id));
    assign_active(&mut placements, &mut loads, workers.len());
    assign_standbys(&mut placements, &mut loads, standbys);
    // The members above the average give first, so that no member gives a standby only to need another.
    let replicas: usize = placements.iter().map(|placement| placement.holders.len()).sum();
    move_standbys(&mut placements, &mut loads, replicas.div_ceil(workers.len()));
    for _ in 0..BALANCING_PASSES_MAX {
        if !move_standbys(&mut placements, &mut loads, 0) {
            break;
        }
    }
    let mut targets = vec![TaskReplicas::new(); workers.len()];
    for Placement { task, holders, .. } in placements {
        let roles = std::iter::once(Role::Active).chain(std::iter::repeat(Role::Standby));
        for (member, role) in holders.into_iter().zip(roles) {
            targets[member].insert(TaskReplica { role, task: task.clone() });
        }
    }
    targets
}

fn placements(workers: &[Worker<'_>], tasks: BTreeMap<Task, TaskKind>) -> Vec<Placement> {
    let unplaced = |(task, kind)| Placement { task, kind, candidates: Vec::new(), holders: Vec::new() };
    let mut placements: Vec<Placement> = tasks.into_iter().map(unplaced).collect();
    for (member, worker) in workers.iter().enumerate() {
        let assigned = worker.previous.iter().map(|replica| (&replica.task, LocalState::Assigned(replica.role)));
        let on_disk = worker.offsets.iter().map(|(task, offset)| (task, LocalState::OnDisk(Reverse(*offset))));
        for (task, state) in assigned.chain(on_disk) {
            if let Ok(position) = placements.binary_search_by(|placement| placement.task.cmp(task)) {
                placements[position].candidates.push((state, member));
            }
        }
    }
    placements.iter_mut().for_each(|placement| placement.candidates.sort_unstable());
    placements
}

fn assign_active(placements: &mut [Placement], loads: &mut Loads, members: usize) {
    let share = placements.len() / members;
    // This many members may have one task more than their share.
    let mut extra = placements.len() % members;
    // In this order, a member that has too many tasks gives up some of each subtopology.
    placements.sort_by_key(|placement| placement.task.partition);
    for least_state in [LocalState::Assigned(Role::Active), LocalState::OnDisk(Reverse(i64::MIN))] {
        for placement in placements.iter_mut().filter(|placement| placement.holders.is_empty()) {
            let limit = share + usize::from(extra > 0);
            let mut candidates = placement.candidates.iter().copied().take_while(|(state, _)| *state <= least_state);
            if let Some((_, member)) = candidates.find(|(_, member)| loads.of(*member) < limit) {
                extra -= usize::from(loads.of(member) == share);
                placement.add(member, loads);
            }
        }
    }
    // In this order, the other tasks of a subtopology go to different members.
    placements.sort_unstable_by(|a, b| a.task.cmp(&b.task));
    for placement in placements.iter_mut().filter(|placement| placement.holders.is_empty()) {
        let member = loads.least_loaded(&[]).expect("there is a member");
        placement.add(member, loads);
    }
}

fn assign_standbys(placements: &mut [Placement], loads: &mut Loads, standbys: usize) {
    let is_stateful = |placement: &&mut Placement| placement.kind == TaskKind::Stateful;
    for placement in placements.iter_mut().filter(is_stateful) {
        for (_, member) in std::mem::take(&mut placement.candidates) {
            if placement.holders.len() <= standbys && !loads.shares_process(member, &placement.holders) {
                placement.add(member, loads);
            }
        }
    }
    for placement in placements.iter_mut().filter(is_stateful) {
        while placement.holders.len() <= standbys
            && let Some(member) = loads.least_loaded(&placement.holders)
        {
            placement.add(member, loads);
        }
    }
}

/// Moves standbys away from members that have more than `kept` tasks, where that improves the balance. Returns whether
/// any has moved.
fn move_standbys(placements: &mut [Placement], loads: &mut Loads, kept: usize) -> bool {
    let mut has_moved = false;
    for placement in placements {
        // Each standby is taken from the front and added at the end, either on the same member or on another.
        for _ in 1..placement.holders.len() {
            let from = placement.holders.remove(1);
            let load = loads.of(from);
            let to = loads.least_loaded(&placement.holders).filter(|to| load > kept && loads.of(*to) + 2 <= load);
            has_moved |= to.is_some();
            loads.set(from, load - 1);
            placement.add(to.unwrap_or(from), loads);
        }
    }
    has_moved
}
