//! Broker registration, fencing, unfencing, controlled shutdown and removal.
//!
//! The partition changes that follow from a broker's state change are part of the same log entry. No image therefore
//! shows a fenced leader, or a restarted broker that leads in its old leader epoch. This module performs no I/O.

use sakia_metadata::event::{BrokerRegistered, BrokerRemoved, BrokerStandingChanged, Event, MetadataPartitionAssigned};
use sakia_metadata::image::{BrokerImage, Image, IsrMember, Run, Standing};
use sakia_metadata::read_replica::is_read_replica;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, PartitionIndex};
use sakia_protocol::planted::{Planted, is_planted};

use super::settle_all;
use crate::command::{
    AssignMetadataPartition, ControlledShutdown, FenceBroker, RegisterBroker, RemoveBroker, UnfenceBroker,
};
use crate::election::{Brokers, Folders, Happening};
use crate::error::CommandError;
use crate::limits::{BROKER_IDS_MAX, BROKERS_MAX, REGISTRATION_ITEMS_MAX, TEXT_BYTES_MAX};

/// Registers a broker. A process that registers again keeps its broker epoch, unless that epoch is retired.
pub(super) fn register(
    image: &Image,
    index: MetadataIndex,
    command: &RegisterBroker,
) -> Result<Vec<Event>, CommandError> {
    check_bounds(image, command)?;
    let reads_only = is_read_replica(&command.features);
    if reads_only && image.partitions().any(|(_, partition)| partition.replicas.contains(&command.broker)) {
        return Err(CommandError::InvalidRequest {
            reason: "a broker with assigned partitions cannot register as a read replica",
        });
    }
    let known = image.brokers.get(&command.broker);
    let is_same = |known: &&BrokerImage| known.incarnation == command.incarnation;
    if let Some(known) = known.filter(is_same).filter(|known| !is_over(image, command.broker, known)) {
        return Ok(vec![registered(command, known.epoch, known.standing)]);
    }
    if known.is_some_and(|known| !known.is_fenced()) {
        return Err(CommandError::DuplicateRegistration { broker: command.broker });
    }
    let epoch = BrokerEpoch::new(index.get());
    let mut events = vec![registered(command, epoch, Standing::Fenced)];
    let member = IsrMember { broker: command.broker, broker_epoch: epoch };
    let clean = known.is_some_and(|known| is_clean(known, command));
    let brokers = Brokers::with(image, command.broker, epoch, Standing::Fenced);
    let folders = known.map_or(Folders::Known, |known| folders(known, command));
    events.extend(settle_all(image, &brokers, |_, partition| {
        let broker = command.broker;
        match folders {
            Folders::Known if !partition.is_eligible(broker) => None,
            Folders::Known if clean => Some(Happening::CleanReturn { member }),
            // A replica outside the ISR is also marked as wiped, so that an unclean election does not prefer it.
            Folders::New if !partition.replicas.contains(&broker) => None,
            _ => Some(Happening::UncleanReturn { broker, folders }),
        }
    }));
    if !reads_only {
        events.extend(metadata_partition(image, command.broker));
    }
    Ok(events)
}

pub(super) fn fence(image: &Image, command: &FenceBroker) -> Result<Vec<Event>, CommandError> {
    let broker = present(image, command.broker, command.broker_epoch)?;
    match broker.standing {
        Standing::Fenced => Ok(Vec::new()),
        _ => Ok(take_away(image, command.broker, command.broker_epoch, Standing::Fenced)),
    }
}

pub(super) fn unfence(image: &Image, command: &UnfenceBroker) -> Result<Vec<Event>, CommandError> {
    let broker = present(image, command.broker, command.broker_epoch)?;
    if broker.standing != Standing::Fenced {
        return Ok(Vec::new());
    }
    if is_over(image, command.broker, broker) {
        return Err(CommandError::StaleBrokerEpoch { broker: command.broker });
    }
    let brokers = Brokers::with(image, command.broker, command.broker_epoch, Standing::Active);
    let mut events = vec![standing(command.broker, command.broker_epoch, Standing::Active)];
    events.extend(settle_all(image, &brokers, |_, partition| {
        let waits = partition.leader.is_none() && partition.replicas.contains(&command.broker);
        waits.then_some(Happening::Brokers { without: None })
    }));
    Ok(events)
}

pub(super) fn shut_down(image: &Image, command: &ControlledShutdown) -> Result<Vec<Event>, CommandError> {
    let broker = present(image, command.broker, command.broker_epoch)?;
    match broker.standing {
        Standing::Active => Ok(stop_leading(image, command.broker, command.broker_epoch)),
        Standing::Fenced | Standing::ShuttingDown => Ok(Vec::new()),
    }
}

pub(super) fn remove(image: &Image, command: &RemoveBroker) -> Result<Vec<Event>, CommandError> {
    let RemoveBroker { broker } = *command;
    let known = image.brokers.get(&broker).ok_or(CommandError::BrokerNotRegistered { broker })?;
    let brokers = Brokers::without(image, broker);
    let mut events = vec![Event::BrokerRemoved(BrokerRemoved { broker, broker_epoch: known.epoch })];
    events.extend(leave(image, &brokers, broker));
    Ok(events)
}

pub(super) fn assign_metadata_partition(
    image: &Image,
    command: &AssignMetadataPartition,
) -> Result<Vec<Event>, CommandError> {
    let AssignMetadataPartition { broker } = *command;
    image.brokers.get(&broker).ok_or(CommandError::BrokerNotRegistered { broker })?;
    Ok(metadata_partition(image, broker).into_iter().collect())
}

/// Returns whether the broker still has every record that it wrote before it restarted (R3).
///
/// That is the case after a clean shutdown, and after a crash within the same kernel boot, because completed writes
/// outlive the process. Both cases require all previous log directories to be present.
fn is_clean(known: &BrokerImage, command: &RegisterBroker) -> bool {
    let stopped = command.previous_broker_epoch == Some(known.epoch);
    let same_boot = !known.boot_id.is_zero() && known.boot_id == command.boot_id;
    (stopped || same_boot || is_planted(Planted::UncleanReturnKept)) && folders(known, command) == Folders::Known
}

fn folders(known: &BrokerImage, command: &RegisterBroker) -> Folders {
    match known.log_folders.iter().all(|folder| command.log_folders.contains(folder)) {
        true => Folders::Known,
        false => Folders::New,
    }
}

/// Returns whether the broker's current epoch can never be unfenced (R15).
///
/// When a broker with WAL epochs is fenced, the next leader seals its WAL stream. The broker must register again to get
/// a new broker epoch and a new stream.
fn is_over(image: &Image, broker: BrokerId, known: &BrokerImage) -> bool {
    let is_its = |run: &Run| run.broker == broker && run.broker_epoch == known.epoch;
    known.is_fenced() && image.partitions().any(|(_, partition)| partition.runs.iter().any(is_its))
}

fn take_away(image: &Image, broker: BrokerId, epoch: BrokerEpoch, to: Standing) -> Vec<Event> {
    let brokers = Brokers::with(image, broker, epoch, to);
    let mut events = vec![standing(broker, epoch, to)];
    events.extend(leave(image, &brokers, broker));
    events
}

/// Moves leaderships away from a broker that begins a controlled shutdown.
///
/// The broker stays in the ISRs until it is fenced. The new leader may already be dead, in which case the stopping
/// broker is the last replica with all acknowledged records.
fn stop_leading(image: &Image, broker: BrokerId, epoch: BrokerEpoch) -> Vec<Event> {
    let brokers = Brokers::with(image, broker, epoch, Standing::ShuttingDown);
    let mut events = vec![standing(broker, epoch, Standing::ShuttingDown)];
    events.extend(settle_all(image, &brokers, |_, partition| {
        (partition.leader == Some(broker)).then_some(Happening::Brokers { without: None })
    }));
    events
}

fn leave(image: &Image, brokers: &Brokers<'_>, broker: BrokerId) -> Vec<Event> {
    settle_all(image, brokers, |_, partition| {
        // A leaderless partition may have been waiting for this broker, so its election runs again.
        let waits = partition.leader.is_none() && partition.replicas.contains(&broker);
        let without = partition.in_isr(broker).then_some(broker);
        (waits || without.is_some()).then_some(Happening::Brokers { without })
    })
}

fn present(image: &Image, broker: BrokerId, epoch: BrokerEpoch) -> Result<&BrokerImage, CommandError> {
    image.broker_at(broker, epoch).ok_or(CommandError::StaleBrokerEpoch { broker })
}

fn standing(broker: BrokerId, broker_epoch: BrokerEpoch, standing: Standing) -> Event {
    Event::BrokerStandingChanged(BrokerStandingChanged { broker, broker_epoch, standing })
}

fn registered(command: &RegisterBroker, epoch: BrokerEpoch, standing: Standing) -> Event {
    Event::BrokerRegistered(BrokerRegistered {
        broker: command.broker,
        registration: BrokerImage {
            epoch,
            incarnation: command.incarnation,
            boot_id: command.boot_id,
            log_folders: command.log_folders.clone(),
            rack: command.rack.clone(),
            listeners: command.listeners.clone(),
            features: command.features.clone(),
            standing,
        },
    })
}

/// Assigns the broker a partition of the WAL metadata topic unless it has one (R24).
///
/// Partition numbers are consecutive even if broker IDs have gaps, and an assignment is permanent.
fn metadata_partition(image: &Image, broker: BrokerId) -> Option<Event> {
    if image.metadata_partitions.contains_key(&broker) {
        return None;
    }
    let number = i32::try_from(image.metadata_partitions.len()).expect("the count is bounded by BROKER_IDS_MAX");
    let partition = PartitionIndex::new(number);
    Some(Event::MetadataPartitionAssigned(MetadataPartitionAssigned { broker, partition }))
}

fn check_bounds(image: &Image, command: &RegisterBroker) -> Result<(), CommandError> {
    let new = !image.brokers.contains_key(&command.broker);
    if new && image.brokers.len() >= BROKERS_MAX {
        return Err(CommandError::TooMany { what: "brokers", max: BROKERS_MAX });
    }
    let unseen = !image.metadata_partitions.contains_key(&command.broker);
    if unseen && image.metadata_partitions.len() >= BROKER_IDS_MAX {
        return Err(CommandError::TooMany { what: "broker ids", max: BROKER_IDS_MAX });
    }
    let items = [command.listeners.len(), command.log_folders.len(), command.features.len()];
    if items.into_iter().any(|count| count > REGISTRATION_ITEMS_MAX) {
        return Err(CommandError::TooMany {
            what: "listeners, log directories or features in a registration",
            max: REGISTRATION_ITEMS_MAX,
        });
    }
    let hosts = command.listeners.iter().flat_map(|listener| [&listener.name, &listener.host]);
    if hosts.chain(&command.rack).chain(command.features.keys()).any(|text| text.len() > TEXT_BYTES_MAX) {
        return Err(CommandError::TooMany { what: "bytes in a string", max: TEXT_BYTES_MAX });
    }
    Ok(())
}
