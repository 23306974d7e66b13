//! Broker registration, fencing, unfencing, controlled shutdown and removal.
//!
//! The partition changes that follow from a broker's state change are part of the same log entry. No image therefore
//! shows a fenced leader, or a restarted broker that leads in its old leader epoch. This module performs no I/O.

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::event::{BrokerRegistered, BrokerRemoved, BrokerStateChanged, Event};
use sakia_metadata::image::{BrokerImage, BrokerState, Image, IsrMember};
use sakia_metadata::read_replica::is_read_replica;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Uuid};

use super::{check_limit, takeovers, update_partitions, wal_metadata};
use crate::command::{
    AssignMetadataPartition, ControlledShutdown, FenceBroker, RegisterBroker, RemoveBroker, UnfenceBroker,
};
use crate::election::{Brokers, PartitionTrigger};
use crate::error::CommandError;
use crate::limits::{REGISTRATION_ITEMS_MAX, TEXT_BYTES_MAX};

/// Registers a broker. A process that registers again keeps its broker epoch, unless that epoch is retired.
pub(super) fn register(
    image: &Image,
    index: MetadataIndex,
    command: &RegisterBroker,
) -> Result<Vec<Event>, CommandError> {
    check_bounds(image, command)?;
    super::features::check_registration(image, command)?;
    let registers_read_replica = is_read_replica(&command.features);
    if registers_read_replica && image.partitions().any(|(_, partition)| partition.replicas.contains(&command.broker)) {
        return Err(CommandError::InvalidRequest {
            reason: "a broker with assigned partitions cannot register as a read replica",
        });
    }
    let existing = image.brokers.get(&command.broker);
    if let Some(existing) = existing
        && existing.incarnation == command.incarnation
        && !is_epoch_retired(image, command.broker, existing)
    {
        return Ok(vec![registered_event(command, existing.epoch, existing.state)]);
    }
    if existing.is_some_and(|existing| !existing.is_fenced()) {
        return Err(CommandError::DuplicateRegistration { broker: command.broker });
    }
    let epoch = BrokerEpoch::new(index.get());
    let mut events = vec![registered_event(command, epoch, BrokerState::Fenced)];
    let member = IsrMember { broker: command.broker, broker_epoch: epoch };
    let restart = existing.map_or(Restart::Unclean, |existing| Restart::of(existing, command));
    let brokers = Brokers::with(image, command.broker, epoch, BrokerState::Fenced);
    events.extend(update_partitions(image, &brokers, |partition| {
        let broker = command.broker;
        if partition.last_known_leader == Some(broker) && command.has_any_log_dir(&partition.awaited_log_dirs) {
            return Some(PartitionTrigger::LogDirReturned { broker });
        }
        match restart {
            _ if !partition.replicas.contains(&broker) => None,
            // A replica outside the ISR is also marked as wiped, so that an unclean election does not prefer it.
            Restart::Replaced { log_dirs } => Some(PartitionTrigger::LogLost { broker, log_dirs: log_dirs.to_vec() }),
            // An offline replica is never eligible. The new process reports it again if its directory is still offline.
            _ if partition.offline_replicas.contains(&broker) => Some(PartitionTrigger::UncleanRestart { broker }),
            _ if !partition.is_eligible(broker) => None,
            Restart::Clean => Some(PartitionTrigger::CleanRestart { member, has_crashed: false }),
            Restart::Crashed => Some(PartitionTrigger::CleanRestart { member, has_crashed: true }),
            Restart::Unclean => Some(PartitionTrigger::UncleanRestart { broker }),
        }
    }));
    if !registers_read_replica {
        events.extend(wal_metadata::assign_partition(image, command.broker));
    }
    Ok(events)
}

pub(super) fn fence(image: &Image, command: &FenceBroker) -> Result<Vec<Event>, CommandError> {
    let FenceBroker { broker, broker_epoch } = *command;
    if require_broker(image, broker, broker_epoch)?.is_fenced() {
        return Ok(Vec::new());
    }
    let brokers = Brokers::with(image, broker, broker_epoch, BrokerState::Fenced);
    let mut events = vec![state_changed_event(broker, broker_epoch, BrokerState::Fenced)];
    events.extend(remove_from_isrs(image, &brokers, broker));
    Ok(events)
}

pub(super) fn unfence(image: &Image, command: &UnfenceBroker) -> Result<Vec<Event>, CommandError> {
    let broker = require_broker(image, command.broker, command.broker_epoch)?;
    if broker.state != BrokerState::Fenced {
        return Ok(Vec::new());
    }
    if is_epoch_retired(image, command.broker, broker) {
        return Err(CommandError::StaleBrokerEpoch { broker: command.broker });
    }
    let brokers = Brokers::with(image, command.broker, command.broker_epoch, BrokerState::Active);
    let mut events = vec![state_changed_event(command.broker, command.broker_epoch, BrokerState::Active)];
    events.extend(update_partitions(image, &brokers, |partition| {
        if takeovers::replaces_new_leader(partition, command.broker) {
            return Some(PartitionTrigger::TakeOver { to: command.broker });
        }
        let is_leaderless = partition.leader.is_none() && partition.replicas.contains(&command.broker);
        is_leaderless.then_some(PartitionTrigger::BrokersChanged { without: None })
    }));
    Ok(events)
}

/// Moves leaderships away from a broker that begins a controlled shutdown.
///
/// The broker stays in the ISRs until it is fenced. The new leader may already be dead, in which case the stopping
/// broker is the last replica with all acknowledged records.
pub(super) fn shut_down(image: &Image, command: &ControlledShutdown) -> Result<Vec<Event>, CommandError> {
    let ControlledShutdown { broker, broker_epoch } = *command;
    if !require_broker(image, broker, broker_epoch)?.is_active() {
        return Ok(Vec::new());
    }
    let brokers = Brokers::with(image, broker, broker_epoch, BrokerState::ShuttingDown);
    let mut events = vec![state_changed_event(broker, broker_epoch, BrokerState::ShuttingDown)];
    events.extend(update_partitions(image, &brokers, |partition| {
        (partition.leader == Some(broker)).then_some(PartitionTrigger::BrokersChanged { without: None })
    }));
    Ok(events)
}

pub(super) fn remove(image: &Image, command: &RemoveBroker) -> Result<Vec<Event>, CommandError> {
    let RemoveBroker { broker } = *command;
    let existing = image.brokers.get(&broker).ok_or(CommandError::BrokerNotRegistered { broker })?;
    let brokers = Brokers::without(image, broker);
    let mut events = vec![Event::BrokerRemoved(BrokerRemoved { broker, broker_epoch: existing.epoch })];
    events.extend(remove_from_isrs(image, &brokers, broker));
    Ok(events)
}

pub(super) fn assign_metadata_partition(
    image: &Image,
    command: &AssignMetadataPartition,
) -> Result<Vec<Event>, CommandError> {
    let AssignMetadataPartition { broker } = *command;
    image.brokers.get(&broker).ok_or(CommandError::BrokerNotRegistered { broker })?;
    Ok(wal_metadata::assign_partition(image, broker).into_iter().collect())
}

/// What a registration shows about the records that the broker wrote under its previous one (R3).
///
/// It vouches only for the logs that the broker still has. While it is fenced, it reports the others with
/// `FailReplicas`.
#[derive(Clone, Copy)]
enum Restart<'a> {
    /// The previous process synced its logs, or is still running.
    Clean,
    /// The previous process crashed, but the kernel that holds its writes kept running. A broker withholds the boot ID
    /// if a log directory has not stayed mounted.
    Crashed,
    /// Writes that were not synced may be lost.
    Unclean,
    /// The broker has none of these previous log directories.
    Replaced { log_dirs: &'a [Uuid] },
}

impl<'a> Restart<'a> {
    fn of(existing: &'a BrokerImage, command: &RegisterBroker) -> Self {
        if !existing.log_dirs.is_empty() && !command.has_any_log_dir(&existing.log_dirs) {
            let has_unreadable_dir = command.log_dirs.contains(&Uuid::ZERO);
            return if has_unreadable_dir { Self::Unclean } else { Self::Replaced { log_dirs: &existing.log_dirs } };
        }
        let same_boot = !existing.boot_id.is_zero() && existing.boot_id == command.boot_id;
        match command.previous_broker_epoch {
            Some(epoch) if epoch == existing.epoch => Self::Clean,
            _ if same_boot && existing.incarnation == command.incarnation => Self::Clean,
            None if same_boot => Self::Crashed,
            // The clean shutdown of another epoch shows that the directories were restored from an older copy.
            Some(_) | None => Self::Unclean,
        }
    }
}

/// Returns whether the broker's current epoch can never be unfenced (R15).
///
/// When a broker that has used its sequenced stream is fenced, the next leader seals the stream or another broker
/// collects it. The broker must register again to get a new broker epoch and a new stream.
fn is_epoch_retired(image: &Image, broker: BrokerId, existing: &BrokerImage) -> bool {
    let has_floor = |stream_epoch| image.stream_floors.contains_key(&(broker, stream_epoch));
    existing.is_fenced() && image.stream_epoch(broker).is_some_and(has_floor)
}

fn remove_from_isrs(image: &Image, brokers: &Brokers<'_>, broker: BrokerId) -> Vec<Event> {
    update_partitions(image, brokers, |partition| {
        // A leaderless partition may have been waiting for this broker, so its election runs again.
        let is_leaderless = partition.leader.is_none() && partition.replicas.contains(&broker);
        let without = partition.in_isr(broker).then_some(broker);
        (is_leaderless || without.is_some()).then_some(PartitionTrigger::BrokersChanged { without })
    })
}

pub(super) fn require_broker(
    image: &Image,
    broker: BrokerId,
    epoch: BrokerEpoch,
) -> Result<&BrokerImage, CommandError> {
    image.broker_at(broker, epoch).ok_or(CommandError::StaleBrokerEpoch { broker })
}

fn state_changed_event(broker: BrokerId, broker_epoch: BrokerEpoch, state: BrokerState) -> Event {
    Event::BrokerStateChanged(BrokerStateChanged { broker, broker_epoch, state })
}

fn registered_event(command: &RegisterBroker, epoch: BrokerEpoch, state: BrokerState) -> Event {
    Event::BrokerRegistered(BrokerRegistered {
        broker: command.broker,
        registration: BrokerImage {
            epoch,
            incarnation: command.incarnation,
            boot_id: command.boot_id,
            log_dirs: command.log_dirs.clone(),
            rack: command.rack.clone(),
            listeners: command.listeners.clone(),
            features: command.features.clone(),
            state,
        },
    })
}

fn check_bounds(image: &Image, command: &RegisterBroker) -> Result<(), CommandError> {
    if !image.brokers.contains_key(&command.broker) {
        check_limit(image, ClusterLimit::Brokers, image.brokers.len() + 1)?;
    }
    let items = [command.listeners.len(), command.log_dirs.len(), command.features.len()];
    if items.into_iter().any(|count| count > REGISTRATION_ITEMS_MAX) {
        return Err(CommandError::TooMany {
            resource: "listeners, log directories or features in a registration",
            max: REGISTRATION_ITEMS_MAX,
        });
    }
    let hosts = command.listeners.iter().flat_map(|listener| [&listener.name, &listener.host]);
    if hosts.chain(&command.rack).chain(command.features.keys()).any(|text| text.len() > TEXT_BYTES_MAX) {
        return Err(CommandError::TooMany { resource: "bytes in a string", max: TEXT_BYTES_MAX });
    }
    Ok(())
}
