//! Starts, replaces and cancels partition reassignments (KIP-455). See docs/design/reassignment.md.
//!
//! While a reassignment is in progress, `replicas` lists the target replicas followed by those that are being removed.
//! `election` calls [`complete_if_ready`] after every change of a partition, so any event can complete a reassignment.
//! This module performs no I/O.

use sakia_metadata::Event;
use sakia_metadata::image::{Image, PartitionImage, Reassignment};
use sakia_protocol::ids::{BrokerId, MetadataIndex};

use super::Decision;
use super::partitions::{decide_each, find_partition, partition_changed};
use super::topics::check_replicas;
use crate::command::{PartitionReassignment, ReassignPartitions};
use crate::election::{Brokers, ElectionConfig, PartitionTrigger, next_partition_state};
use crate::error::CommandError;

pub(super) fn reassign(image: &Image, index: MetadataIndex, command: &ReassignPartitions) -> Decision {
    let allow_factor_change = command.allow_replication_factor_change;
    decide_each(
        &command.partitions,
        |target| target.key,
        |target| reassign_one(image, index, target, allow_factor_change),
    )
}

fn reassign_one(
    image: &Image,
    index: MetadataIndex,
    requested: &PartitionReassignment,
    allow_factor_change: bool,
) -> Result<Option<Event>, CommandError> {
    let (topic, before) = find_partition(image, &requested.key)?;
    let target = match &requested.replicas {
        Some(target) => {
            check_replicas(image, target)?;
            let from = before.target_replicas().len();
            let to = target.len();
            if from != to && !allow_factor_change {
                return Err(CommandError::ReplicationFactorChanged { from, to });
            }
            target.clone()
        }
        None if before.reassignment.is_none() => return Err(CommandError::NoReassignmentInProgress),
        None if before.can_revert_reassignment() => before.original_replicas().to_vec(),
        None => {
            return Err(CommandError::InvalidAssignment {
                reason: "none of the original replicas is in sync, so cancelling could lose acknowledged records",
            });
        }
    };
    let trigger = PartitionTrigger::Reassign { target, index };
    let after = next_partition_state(before, trigger, &Brokers::current(image), ElectionConfig::of(image, topic));
    Ok(after.map(|partition| partition_changed(requested.key, partition)))
}

/// Makes `target` the partition's target replicas in the log entry at `index`. No replica is removed yet.
pub(crate) fn set_target(partition: &mut PartitionImage, target: Vec<BrokerId>, index: MetadataIndex) {
    let original = partition.original_replicas().to_vec();
    let adding = difference(&target, &original);
    let removing = difference(&partition.replicas, &target);
    let new = difference(&target, &partition.replicas);
    let previous = if new.is_empty() { partition.reassignment.as_ref() } else { None };
    let added_at = previous.map_or(index, |previous| previous.added_at);
    // A new replica has no records, so an election outside the ISR must prefer any other.
    partition.wiped_replicas.extend(new);
    partition.replicas = target;
    partition.replicas.extend(&removing);
    let is_in_progress = !adding.is_empty() || !removing.is_empty();
    partition.reassignment = is_in_progress.then(|| Box::new(Reassignment { adding, removing, original, added_at }));
}

/// Completes the partition's reassignment if its target replicas have caught up.
///
/// A leader is never removed, because only it knows which records it has acknowledged. It transfers its leadership to a
/// target replica first (R15). Unless `may_remove_followers` is set, their removal waits for a transfer too (R27,
/// R33).
pub(crate) fn complete_if_ready(partition: &mut PartitionImage, may_remove_followers: bool) {
    let must_stay = |broker: &BrokerId| {
        partition.is_removing(*broker) && (!may_remove_followers || partition.leader == Some(*broker))
    };
    if partition.is_reassignment_caught_up() && !partition.replicas.iter().any(must_stay) {
        let target = partition.target_replicas().to_vec();
        replace_replicas(partition, target);
    }
}

/// Ends any reassignment, sets the replicas, and removes all other brokers from the partition's lists.
fn replace_replicas(partition: &mut PartitionImage, replicas: Vec<BrokerId>) {
    partition.isr.retain(|member| replicas.contains(&member.broker));
    for brokers in [
        &mut partition.elr,
        &mut partition.wiped_replicas,
        &mut partition.offline_replicas,
        &mut partition.crashed_replicas,
    ] {
        brokers.retain(|broker| replicas.contains(broker));
    }
    partition.last_known_leader.take_if(|broker| !replicas.contains(broker));
    partition.replicas = replicas;
    partition.reassignment = None;
}

/// Returns the brokers that are not in `others`, in ascending order.
fn difference(brokers: &[BrokerId], others: &[BrokerId]) -> Vec<BrokerId> {
    let mut difference: Vec<BrokerId> = brokers.iter().copied().filter(|broker| !others.contains(broker)).collect();
    difference.sort_unstable();
    difference
}
