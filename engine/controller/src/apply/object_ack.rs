//! Commands for WAL epochs and acknowledgement modes (`remote.wal.ack`).
//!
//! A WAL epoch records the first object and first offset from which a leader's WAL stream holds a partition's records.
//! With object acknowledgement, a leader appends only after its WAL epoch is committed, so a successor knows every
//! epoch in which records were acknowledged (R14).
//!
//! To switch from replica to object acknowledgement, the leader opens a WAL epoch in the middle of its leader epoch and
//! acknowledges only records that both the ISR and the object store have. Nothing relies on that WAL epoch until the
//! leader reports that it extends down to the log start offset (R19). This module performs no I/O.

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::event::{Event, StreamFloorSet};
use sakia_metadata::image::{Image, LeaderRecovery, PartitionImage, WalAck, WalEpoch};
use sakia_protocol::ids::{BrokerId, MetadataIndex, Offset};

use super::brokers::require_broker;
use super::partitions::{check_epochs, decide_each, find_partition, partition_changed};
use super::{Decision, check_limit};
use crate::command::{AckModeSwitch, NewWalEpoch, OpenWalEpoch, SetStreamFloor, SwitchAckMode};
use crate::election::Brokers;
use crate::error::CommandError;

pub(super) fn open(image: &Image, command: &OpenWalEpoch) -> Result<Decision, CommandError> {
    let OpenWalEpoch { broker, stream_epoch, incarnation, ref wal_epochs, .. } = *command;
    if !image.is_live(broker) || image.stream_epoch(broker) != Some(stream_epoch) {
        return Err(CommandError::StaleBrokerEpoch { broker });
    }
    if incarnation != image.incarnation {
        return Err(CommandError::InvalidRequest { reason: "the WAL stream belongs to a different incarnation" });
    }
    let mut decision = decide_each(wal_epochs, |new| new.key, |new| open_one(image, command, new));
    // The floor records that the stream is in use, even after all of its WAL epochs are gone (R15).
    if !decision.events.is_empty() && !image.stream_floors.contains_key(&(broker, stream_epoch)) {
        decision.events.push(Event::StreamFloorSet(StreamFloorSet { broker, stream_epoch, floor: 0 }));
    }
    Ok(decision)
}

pub(super) fn switch(image: &Image, command: &SwitchAckMode) -> Result<Decision, CommandError> {
    let SwitchAckMode { broker, broker_epoch, ref switches } = *command;
    require_broker(image, broker, broker_epoch)?;
    Ok(decide_each(switches, |switch| switch.key, |switch| switch_one(image, broker, switch)))
}

pub(super) fn set_floor(
    image: &Image,
    index: MetadataIndex,
    command: &SetStreamFloor,
) -> Result<Vec<Event>, CommandError> {
    let SetStreamFloor { broker, broker_epoch, stream_epoch, floor } = *command;
    let is_unfenced = image.broker_at(broker, broker_epoch).is_some_and(|registration| !registration.is_fenced());
    let current_stream = image.stream_epoch(broker);
    if !is_unfenced || Some(stream_epoch) < current_stream {
        return Err(CommandError::StaleBrokerEpoch { broker });
    }
    if stream_epoch.get() >= index.get() {
        // The broker's next registration could get the same number (R31).
        return Err(CommandError::InvalidRequest { reason: "the stream epoch is not an earlier metadata index" });
    }
    // A delayed request must not lower the floor, because the objects below it may already be deleted.
    let is_raised = floor > image.stream_floors.get(&(broker, stream_epoch)).copied().unwrap_or(0);
    let has_changed = is_raised || Some(stream_epoch) != current_stream;
    Ok(has_changed.then_some(StreamFloorSet { broker, stream_epoch, floor }.into()).into_iter().collect())
}

fn open_one(image: &Image, command: &OpenWalEpoch, new: &NewWalEpoch) -> Result<Option<Event>, CommandError> {
    let invalid = |reason| Err(CommandError::InvalidRequest { reason });
    let (topic, before) = find_partition(image, &new.key)?;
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
    if before.current_wal_epoch().is_some() {
        // The leader is retrying after a lost response, reporting that less of the WAL is needed, or reporting that it
        // has uploaded lost records again.
        let mut partition = before.clone();
        lower_last_start(&mut partition.wal_epochs, new.start);
        partition.log_start = before.log_start.max(new.log_start);
        prune_wal_epochs(&mut partition.wal_epochs, new);
        let has_changed = partition != *before;
        partition.partition_epoch = before.partition_epoch.next();
        return Ok(has_changed.then(|| partition_changed(new.key, partition)));
    }
    let mut partition = before.clone();
    partition.log_start = new.log_start;
    if before.wal_ack == WalAck::Replica {
        // The WAL epochs of previous leaders were never verified to be contiguous with this leader's log.
        partition.wal_epochs.clear();
    }
    if before.recovery == LeaderRecovery::Recovering {
        truncate_wal_epochs(&mut partition.wal_epochs, new.start);
        partition.recovery = LeaderRecovery::Recovered;
    }
    if partition.wal_epochs.last().is_some_and(|last| new.start < last.end.unwrap_or(last.start)) {
        return invalid("a WAL epoch cannot start below the end of the previous one");
    }
    // Drop empty WAL epochs, so that a broker in a restart loop does not fill the list.
    partition.wal_epochs.retain(|wal_epoch| wal_epoch.start < new.start);
    partition.wal_epochs.push(WalEpoch {
        bucket: command.bucket,
        broker: command.broker,
        stream_epoch: command.stream_epoch,
        incarnation: command.incarnation,
        first_object: new.first_object,
        leader_epoch: new.leader_epoch,
        start: new.start,
        end: None,
    });
    prune_wal_epochs(&mut partition.wal_epochs, new);
    check_limit(image, ClusterLimit::WalEpochsPerPartition, partition.wal_epochs.len())?;
    partition.partition_epoch = before.partition_epoch.next();
    Ok(Some(partition_changed(new.key, partition)))
}

/// Lowers the start of the last WAL epoch to `start`, so that it replaces the earlier ones from there on (R17). It
/// never starts below the oldest one, which a delayed request might ask for.
fn lower_last_start(wal_epochs: &mut Vec<WalEpoch>, start: Offset) {
    let start = start.max(wal_epochs[0].start);
    if let Some(last) = wal_epochs.pop_if(|last| start < last.start) {
        truncate_wal_epochs(wal_epochs, start);
        wal_epochs.push(WalEpoch { start, ..last });
    }
}

/// Removes the WAL epochs whose records are all below the log start offset or in tiered storage.
fn prune_wal_epochs(wal_epochs: &mut Vec<WalEpoch>, new: &NewWalEpoch) {
    let needed = wal_epochs.iter().skip(1).position(|next| next.start > new.tiered_end_offset.max(new.log_start));
    wal_epochs.drain(..needed.unwrap_or(wal_epochs.len() - 1));
}

/// Truncates the WAL epochs at `end`, where the next one starts because later records are missing from the object
/// store.
fn truncate_wal_epochs(wal_epochs: &mut Vec<WalEpoch>, end: Offset) {
    wal_epochs.retain(|wal_epoch| wal_epoch.start < end);
    if let Some(last) = wal_epochs.last_mut() {
        last.end = last.end.map(|current| current.min(end));
    }
}

/// Performs an unclean election for an object-acknowledged partition whose leader cannot finish WAL recovery (R18).
///
/// The leader gets a new leader epoch, restarts recovery and skips the records that are missing from the object store.
/// Returns `None` if the leader is not waiting for WAL recovery.
pub(super) fn force_unclean_recovery(before: &PartitionImage) -> Option<PartitionImage> {
    let is_opening = before.leader.is_some() && before.current_wal_epoch().is_none() && !before.wal_epochs.is_empty();
    let waits = before.wal_ack == WalAck::Object && is_opening && before.recovery == LeaderRecovery::Recovered;
    waits.then(|| PartitionImage {
        recovery: LeaderRecovery::Recovering,
        leader_epoch: before.leader_epoch.next(),
        partition_epoch: before.partition_epoch.next(),
        ..before.clone()
    })
}

fn switch_one(image: &Image, broker: BrokerId, switch: &AckModeSwitch) -> Result<Option<Event>, CommandError> {
    let invalid = |reason| Err(CommandError::InvalidRequest { reason });
    let (topic, before) = find_partition(image, &switch.key)?;
    check_epochs(broker, switch.leader_epoch, switch.partition_epoch, before)?;
    if Brokers::current(image).candidate(broker).is_none() {
        // The broker is shutting down. With replica acknowledgement, it would have to give up leadership immediately.
        return Err(CommandError::IneligibleReplica { broker });
    }
    if topic.wal_ack() != switch.to {
        return invalid("the requested mode does not match the topic's remote.wal.ack");
    }
    let mut partition = before.clone();
    match switch.to {
        WalAck::Object => {
            let covers = before.current_wal_epoch().is_some_and(|wal_epoch| wal_epoch.start <= switch.log_start);
            if !covers {
                return invalid("the remote WAL does not cover the log from its start offset");
            }
            // Records that retention deleted before they were uploaded are not in the WAL, so recovery must not expect
            // them.
            for wal_epoch in &mut partition.wal_epochs {
                wal_epoch.start = wal_epoch.start.max(switch.log_start);
            }
        }
        // Every ISR member has all acknowledged records. ELR members may be missing records that only the object store
        // acknowledged.
        WalAck::Replica => {
            partition.wal_epochs.clear();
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
    Ok(Some(partition_changed(switch.key, partition)))
}
