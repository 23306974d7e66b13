//! The goals that protect records. One that needs a step but finds none adds the reason to `obstacles`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::step::{FILLING_FREE_PERCENT, RESERVED_FREE_PERCENT, Step};
use super::{Action, Decision, Immovable, LogDir, Observation, Replica};
use crate::format;
use crate::planner::Role;
use crate::planner::balance::can_move;
use crate::planner::layout::led_by;

/// Replaces the `lost` replicas, including those that a reassignment is trying to add.
pub(super) fn restore(
    step: &mut Step<'_>,
    observed: &Observation,
    lost: &BTreeSet<Replica>,
    obstacles: &mut Vec<String>,
) -> Option<Decision> {
    let partitions = &observed.cluster.partitions;
    let lost_of = |at: usize| partitions[at].replicas.iter().copied().filter(move |&id| lost.contains(&(at, id)));
    let mut affected: Vec<usize> = (0..partitions.len()).filter(|&at| lost_of(at).next().is_some()).collect();
    affected.sort_by_cached_key(|&at| (partitions[at].replicas.len() - lost_of(at).count(), partitions[at].bytes));
    let first = *affected.first()?;
    let mut running: Vec<usize> = (0..observed.cluster.brokers.len()).collect();
    running.retain(|&broker| !observed.down.contains(&step.id(broker)));
    for partition in affected.into_iter().filter(|&at| !observed.immovable.contains_key(&at)) {
        let mut replicas = step.layout.replicas(partition).to_vec();
        for from in lost_of(partition).map(|id| step.position(id)) {
            // The best rack that has a running broker is awaited, even if that broker can take nothing now.
            let in_rack = |to: usize| step.layout.count_in_rack(&replicas, to, Some(from));
            let fewest =
                running.iter().filter(|&&to| to == from || !replicas.contains(&to)).map(|&to| in_rack(to)).min();
            if let Some(replaced) = replace(step, partition, &replicas, from, |to| Some(in_rack(to)) == fewest) {
                replicas = replaced;
            }
        }
        // The controller rejects a list that names an unregistered broker.
        let is_valid = replicas.iter().all(|&broker| !observed.unregistered.contains(&step.id(broker)));
        if is_valid && replicas != step.layout.replicas(partition) && !step.add(partition, replicas) {
            break;
        }
    }
    let describe = |id: i32| {
        if observed.down.contains(&id) { format!("dead broker {id}") } else { format!("a failed disk of broker {id}") }
    };
    let brokers: BTreeSet<i32> = lost.iter().map(|&(_, id)| id).collect();
    let owners = format::list(&Vec::from_iter(brokers.into_iter().map(describe)));
    if let Some(decision) = step.finish(|| format!("restoring the replicas of {owners}")) {
        return Some(decision);
    }
    let obstacle = match observed.immovable.get(&first) {
        Some(Immovable::NoLeader) => {
            "it has no leader, and a broker that is down may have its only complete copy. Start that broker"
        }
        Some(Immovable::UncleanElection) => {
            "it has one replica in sync, and an incomplete new one could be elected. Set \
             unclean.leader.election.enable to false"
        }
        Some(Immovable::Rejected) => "the cluster has rejected its move, which will be tried again",
        Some(Immovable::Unthrottled) => "its move cannot be throttled. Allow this user AlterConfigs on the topic",
        None if !observed.unresponsive.is_empty() => "no suitable broker responds and has enough free space",
        None => "no active broker in a suitable zone has enough free space. Add a broker",
    };
    let name = format!("{}-{}", partitions[first].topic, partitions[first].index);
    obstacles.push(format!("the replicas of {owners} cannot be restored, such as {name}: {obstacle}"));
    None
}

/// Moves replicas out of a filling log directory: to another directory of its broker, or else to other brokers.
pub(super) fn relieve(step: &mut Step<'_>, observed: &Observation, obstacles: &mut Vec<String>) -> Option<Decision> {
    let log_dirs = &observed.log_dirs;
    let mut filling: Vec<&LogDir> = log_dirs.iter().filter(|dir| dir.is_filling()).collect();
    filling.retain(|dir| step.layout.role(step.position(dir.broker)) == Role::Target);
    filling.retain(|dir| observed.leaving_bytes(dir) < dir.shortfall(RESERVED_FREE_PERCENT));
    filling.sort_by_key(|dir| Reverse(dir.shortfall(FILLING_FREE_PERCENT)));
    for dir in &filling {
        let free = format::percent(dir.free_bytes as f64 / dir.total_bytes as f64);
        let reason = format!("relieving {} on broker {}, which has {free} free", dir.path, dir.broker);
        let mut needed = dir.shortfall(RESERVED_FREE_PERCENT) - observed.leaving_bytes(dir);
        let mut replicas = dir.replicas.clone();
        replicas.retain(|&(at, bytes)| bytes > 0 && !observed.changing_log_dir.contains(&(at, dir.broker)));
        replicas.retain(|(at, _)| observed.immovable.get(at) != Some(&Immovable::Rejected));
        replicas.sort_by_key(|&(_, bytes)| bytes.abs_diff(needed));

        let siblings = log_dirs.iter().filter(|other| other.broker == dir.broker && !other.is_cordoned);
        if let Some(sibling) = siblings.max_by_key(|other| other.spare_bytes())
            && let Some(&(partition, _)) = replicas.iter().find(|&&(_, bytes)| bytes < sibling.spare_bytes())
        {
            let action = Action::ChangeLogDir { partition, broker: dir.broker, path: sibling.path.clone() };
            return Some(Decision { action, reason });
        }
        let from = step.position(dir.broker);
        for (partition, bytes) in replicas {
            // A directory may still have a replica that has been reassigned.
            let current = step.layout.replicas(partition);
            if needed > 0
                && current.contains(&from)
                && let Some(new) =
                    replace(step, partition, current, from, |to| can_move(&step.layout, partition, from, to))
                && step.add(partition, new)
            {
                needed = needed.saturating_sub(bytes);
            }
        }
        if let Some(decision) = step.finish(|| reason) {
            return Some(decision);
        }
    }
    let LogDir { path, broker, .. } = filling.first()?;
    obstacles.push(format!(
        "{path} on broker {broker} is filling, and none of its replicas can move to a broker with space in a suitable \
         zone. Add a broker or a disk"
    ));
    None
}

/// Returns `replicas` with the best allowed target in place of `from`, or `None` if no such target has space.
///
/// Brokers with too few replicas or leaderships come first, and then those that add no link. One that the cluster has
/// rejected comes last. If `from` leads, any replica may succeed it.
fn replace(
    step: &Step<'_>,
    partition: usize,
    replicas: &[usize],
    from: usize,
    is_allowed: impl Fn(usize) -> bool,
) -> Option<Vec<usize>> {
    let layout = &step.layout;
    let class = layout.class(partition);
    let mean_leaders = layout.mean(class, |share| share.leaders);
    let mut candidates = Vec::new();
    for &to in layout.targets.iter().filter(|&&to| !replicas.contains(&to)) {
        if !is_allowed(to) || !step.has_space(to, partition) {
            continue;
        }
        let new: Vec<usize> = replicas.iter().map(|&broker| if broker == from { to } else { broker }).collect();
        for &leader in &new {
            let may_succeed = replicas[0] == from && layout.role(leader) == Role::Target;
            if leader == new[0] || may_succeed {
                candidates.push((to, led_by(new.clone(), leader)));
            }
        }
    }
    let cost = |(to, new): &(usize, Vec<usize>)| {
        let replicas_in_rack = layout.count_in_rack(replicas, *to, Some(from));
        let leader_rank = layout.rank(partition, new[0]);
        let was_rejected = step.was_rejected(*to);
        let has_enough_replicas = !step.is_below_level(*to, class);
        let leaders = layout.share(new[0], class).leaders;
        let has_enough_leaders = leaders >= mean_leaders;
        let new_links = layout.new_links(partition, new);
        let weight = layout.share(*to, class).weight;
        (
            replicas_in_rack,
            was_rejected,
            leader_rank,
            has_enough_replicas,
            has_enough_leaders,
            new_links,
            weight,
            leaders,
        )
    };
    candidates.into_iter().min_by_key(cost).map(|(_, new)| new)
}
