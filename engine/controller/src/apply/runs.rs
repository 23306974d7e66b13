//! Commands for WAL epochs and acknowledgement modes (`remote.wal.ack`).
//!
//! A WAL epoch records the first object and first offset from which a leader's WAL stream holds a partition's records.
//! With object acknowledgement, a leader appends only after its WAL epoch is committed, so a successor knows every
//! epoch in which records were acknowledged (R14).
//!
//! To switch from replica to object acknowledgement, the leader opens a WAL epoch in the middle of its leader epoch and
//! acknowledges only records that both the ISR and the object store have. Nothing relies on that WAL epoch until the
//! leader reports that it extends down to the log start offset (R19). This module performs no I/O.

use sakia_metadata::event::{Event, StreamFloorSet};
use sakia_metadata::image::{Image, LeaderRecovery, PartitionImage, Run, WalAck};
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_protocol::planted::{Planted, is_planted};

use super::Decision;
use super::partitions::{changed, check_epochs, each, find};
use crate::command::{AckSwitch, NewRun, OpenRun, StreamFloor, SwitchAck, TakeOver, TakenOver};
use crate::election::Brokers;
use crate::error::CommandError;
use crate::limits::RUNS_MAX;

pub(super) fn open(image: &Image, command: &OpenRun) -> Result<Decision, CommandError> {
    let OpenRun { broker, broker_epoch, incarnation, ref runs, .. } = *command;
    let found = image.broker_at(broker, broker_epoch).filter(|found| !found.is_fenced());
    found.ok_or(CommandError::StaleBrokerEpoch { broker })?;
    if incarnation != image.incarnation {
        return Err(CommandError::InvalidRequest { reason: "the WAL stream belongs to a different incarnation" });
    }
    let keys = runs.iter().map(|run| run.key);
    Ok(each(keys, |place| open_one(image, command, runs.get(place).expect("one WAL epoch per key"))))
}

pub(super) fn switch(image: &Image, command: &SwitchAck) -> Result<Decision, CommandError> {
    let SwitchAck { broker, broker_epoch, ref switches } = *command;
    image.broker_at(broker, broker_epoch).ok_or(CommandError::StaleBrokerEpoch { broker })?;
    let keys = switches.iter().map(|switch| switch.key);
    Ok(each(keys, |place| switch_one(image, broker, switches.get(place).expect("one switch per key"))))
}

pub(super) fn take_over(image: &Image, command: &TakeOver) -> Decision {
    let rows = &command.partitions;
    each(rows.iter().map(|row| row.key), |place| {
        take_over_one(image, rows.get(place).expect("one reassignment per key"))
    })
}

pub(super) fn set_floor(image: &Image, command: &StreamFloor) -> Result<Vec<Event>, CommandError> {
    let StreamFloor { broker, broker_epoch, floor } = *command;
    let found = image.broker_at(broker, broker_epoch).filter(|found| !found.is_fenced());
    found.ok_or(CommandError::StaleBrokerEpoch { broker })?;
    let known = image.floors.get(&(broker, broker_epoch)).copied().unwrap_or(0);
    // A delayed request must not lower the floor, because the objects below it may already be deleted.
    let raised = (floor > known).then_some(Event::StreamFloorSet(StreamFloorSet { broker, broker_epoch, floor }));
    Ok(raised.into_iter().collect())
}

fn open_one(image: &Image, command: &OpenRun, new: &NewRun) -> Result<Option<Event>, CommandError> {
    let invalid = |reason| Err(CommandError::InvalidRequest { reason });
    let (topic, before) = find(image, &new.key)?;
    if new.leader_epoch < before.leader_epoch {
        return Err(CommandError::FencedLeaderEpoch);
    }
    if new.leader_epoch > before.leader_epoch {
        return Err(CommandError::NotController);
    }
    if before.leader != Some(command.broker) {
        return invalid("the sender is not the leader");
    }
    if (before.wal_ack, topic.wal_ack()) == (WalAck::Replica, WalAck::Replica) {
        return invalid("the topic uses remote.wal.ack=replica");
    }
    if before.open_run().is_some() {
        // The leader is retrying after a lost response, or reporting that less of the WAL is needed. The WAL epoch that
        // is already open stays as it is.
        let mut partition = before.clone();
        partition.log_start = before.log_start.max(new.log_start);
        forget_passed(&mut partition.runs, new);
        let has_changed = partition != *before;
        partition.partition_epoch = before.partition_epoch.next();
        return Ok(has_changed.then(|| changed(new.key, partition)));
    }
    let mut partition = before.clone();
    partition.log_start = new.log_start;
    if before.wal_ack == WalAck::Replica {
        // The WAL epochs of previous leaders were never verified to be contiguous with this leader's log.
        partition.runs.clear();
    }
    if before.recovery == LeaderRecovery::Recovering {
        end_runs(&mut partition.runs, new.start);
        partition.recovery = LeaderRecovery::Recovered;
    }
    if partition.runs.last().is_some_and(|last| new.start < last.end.unwrap_or(last.start)) {
        return invalid("a WAL epoch cannot start below the end of the previous one");
    }
    // Drop empty WAL epochs, so that a broker in a restart loop does not fill the list.
    partition.runs.retain(|run| run.start < new.start);
    partition.runs.push(Run {
        bucket: command.bucket,
        broker: command.broker,
        broker_epoch: command.broker_epoch,
        incarnation: command.incarnation,
        first_object: new.first_object,
        leader_epoch: new.leader_epoch,
        start: new.start,
        end: None,
    });
    forget_passed(&mut partition.runs, new);
    if partition.runs.len() > RUNS_MAX {
        return Err(CommandError::TooMany { what: "WAL epochs for one partition", max: RUNS_MAX });
    }
    partition.partition_epoch = before.partition_epoch.next();
    Ok(Some(changed(new.key, partition)))
}

/// Removes the WAL epochs whose records are all below the log start offset or in tiered storage.
fn forget_passed(runs: &mut Vec<Run>, new: &NewRun) {
    let needed = runs.iter().skip(1).position(|next| next.start > new.elsewhere.max(new.log_start));
    runs.drain(..needed.unwrap_or(runs.len() - 1));
}

/// Truncates the WAL epochs at `end`, where an uncleanly elected leader resumes because later records are missing from
/// the object store.
fn end_runs(runs: &mut Vec<Run>, end: Offset) {
    runs.retain(|run| run.start < end);
    if let Some(last) = runs.last_mut() {
        last.end = last.end.map(|known| known.min(end));
    }
}

/// Performs an unclean election for an object-acknowledged partition whose leader cannot finish WAL recovery (R18).
///
/// The leader gets a new leader epoch, restarts recovery and skips the records that are missing from the object store.
/// Returns `None` if the leader is not waiting for WAL recovery.
pub(super) fn without_missing(before: &PartitionImage) -> Option<PartitionImage> {
    let is_opening = before.leader.is_some() && before.open_run().is_none() && !before.runs.is_empty();
    let waits = before.wal_ack == WalAck::Object && is_opening && before.recovery == LeaderRecovery::Recovered;
    waits.then(|| PartitionImage {
        recovery: LeaderRecovery::Recovering,
        leader_epoch: before.leader_epoch.next(),
        partition_epoch: before.partition_epoch.next(),
        ..before.clone()
    })
}

fn switch_one(image: &Image, broker: BrokerId, switch: &AckSwitch) -> Result<Option<Event>, CommandError> {
    let invalid = |reason| Err(CommandError::InvalidRequest { reason });
    let (topic, before) = find(image, &switch.key)?;
    check_epochs(broker, (switch.leader_epoch, switch.partition_epoch), before)?;
    if Brokers::now(image).candidate(broker).is_none() {
        // The broker is shutting down. With replica acknowledgement, it would have to give up leadership immediately.
        return Err(CommandError::IneligibleReplica { broker });
    }
    if topic.wal_ack() != switch.to {
        return invalid("the requested mode does not match the topic's remote.wal.ack");
    }
    let mut partition = before.clone();
    match switch.to {
        WalAck::Object => {
            let covers = before.open_run().is_some_and(|run| run.start <= switch.log_start);
            if !covers && !is_planted(Planted::SwitchedUncovered) {
                return invalid("the remote WAL does not cover the log from its start offset");
            }
            // Records that retention deleted before they were uploaded are not in the WAL, so recovery must not expect
            // them.
            for run in &mut partition.runs {
                run.start = run.start.max(switch.log_start);
            }
        }
        // Every ISR member has all acknowledged records. ELR members may be missing records that only the object store
        // acknowledged.
        WalAck::Replica => {
            partition.runs.clear();
            partition.log_start = Offset::ZERO;
            if before.wal_ack == WalAck::Object {
                partition.elr.clear();
            }
        }
    }
    partition.wal_ack = switch.to;
    if partition == *before {
        return Ok(None);
    }
    partition.partition_epoch = before.partition_epoch.next();
    Ok(Some(changed(switch.key, partition)))
}

fn take_over_one(image: &Image, taken: &TakenOver) -> Result<Option<Event>, CommandError> {
    let (_, before) = find(image, &taken.key)?;
    if taken.partition_epoch != before.partition_epoch {
        return Err(CommandError::InvalidUpdateVersion);
    }
    if before.leader.is_some() {
        return Err(CommandError::ElectionNotNeeded);
    }
    if before.wal_ack == WalAck::Replica {
        return Err(CommandError::InvalidRequest {
            reason: "a partition with remote.wal.ack=replica cannot be recovered from the object store",
        });
    }
    let unknown =
        CommandError::InvalidAssignment { reason: "the first replica is not an active broker or is a read replica" };
    let is_replica = |broker: &&BrokerId| image.brokers.get(broker).is_some_and(|found| !found.is_read_replica());
    let first = taken.replicas.first().filter(is_replica);
    let leader = first.and_then(|&first| Brokers::now(image).candidate(first)).ok_or(unknown)?;
    let mut partition = before.clone();
    partition.replicas.clone_from(&taken.replicas);
    partition.isr = vec![leader];
    partition.elr.clear();
    partition.emptied.retain(|broker| *broker != leader.broker && taken.replicas.contains(broker));
    partition.last_known_leader = None;
    partition.leader = Some(leader.broker);
    partition.leader_epoch = before.leader_epoch.next();
    partition.partition_epoch = before.partition_epoch.next();
    Ok(Some(changed(taken.key, partition)))
}
