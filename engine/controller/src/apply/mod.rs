//! Validates a committed command against the image and turns it into metadata events or a rejection.
//!
//! Commands are validated only here, in log order. A controller that has been deposed, or that acted on a stale image,
//! therefore cannot commit a wrong decision.
//!
//! The result depends only on the image, the log index and the command. This module performs no I/O.

mod brokers;
mod configs;
mod features;
mod object_ack;
mod partitions;
pub(crate) mod reassignments;
mod relays;
mod security;
mod store_failures;
pub(crate) mod takeovers;
mod topic_batch;
mod topics;
mod wal_metadata;

pub(crate) use configs::apply_changes;
pub use topics::check_topic_name;

#[cfg(test)]
mod tests;

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::event::{ControllerActivated, Event, PartitionChanged, ProducerIdsAllocated};
use sakia_metadata::image::{Image, PartitionImage};
use sakia_metadata::producer_ids::future_producer_ids;
use sakia_protocol::ids::{BrokerEpoch, ControllerEpoch, LeaderEpoch, MetadataIndex};

use crate::command::{ActivateController, AllocateProducerIds, BeginIncarnation, Command, Proposal};
use crate::election::{Brokers, ElectionConfig, PartitionTrigger, next_partition_state};
use crate::error::CommandError;
use crate::limits::{LOST_EPOCHS_MAX, PRODUCER_ID_BLOCK};

/// The result of an accepted command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The changes to the image, in order.
    pub events: Vec<Event>,
    /// The rejected items of a batch command such as `AlterPartition`, each with its index in the batch.
    pub rejected: Vec<(usize, CommandError)>,
}

impl From<Vec<Event>> for Decision {
    fn from(events: Vec<Event>) -> Self {
        Self { events, rejected: Vec::new() }
    }
}

/// Checks the proposer's controller epoch and then evaluates the command.
///
/// # Errors
/// [`CommandError::NotController`] if the proposal has a different controller epoch, or any error of [`decide`].
pub fn decide_proposal(image: &Image, index: MetadataIndex, proposal: &Proposal) -> Result<Decision, CommandError> {
    check_controller_epoch(image, proposal)?;
    decide(image, index, &proposal.command)
}

pub(crate) fn check_controller_epoch(image: &Image, proposal: &Proposal) -> Result<(), CommandError> {
    let activates = matches!(proposal.command, Command::ActivateController(_));
    if !activates && proposal.controller_epoch != image.controller_epoch {
        return Err(CommandError::NotController);
    }
    Ok(())
}

/// Evaluates the command at log position `index`.
///
/// # Errors
/// The reason why the command is rejected. A rejected command changes nothing.
pub fn decide(image: &Image, index: MetadataIndex, command: &Command) -> Result<Decision, CommandError> {
    let mut decision = decide_without_relays(image, index, command)?;
    relays::bump_leader_epochs(image, &mut decision.events);
    Ok(decision)
}

/// Like [`decide`], but a change of relays starts no leader epoch.
pub(crate) fn decide_without_relays(
    image: &Image,
    index: MetadataIndex,
    command: &Command,
) -> Result<Decision, CommandError> {
    let mut decision = evaluate(image, index, command)?;
    wal_metadata::move_partitions(image, &mut decision.events);
    Ok(decision)
}

fn evaluate(image: &Image, index: MetadataIndex, command: &Command) -> Result<Decision, CommandError> {
    match command {
        Command::ActivateController(command) => Ok(activate(image, command).into()),
        Command::BeginIncarnation(command) => begin_incarnation(image, command).map(Into::into),
        Command::RegisterBroker(command) => brokers::register(image, index, command).map(Into::into),
        Command::FenceBroker(command) => brokers::fence(image, command).map(Into::into),
        Command::UnfenceBroker(command) => brokers::unfence(image, command).map(Into::into),
        Command::ControlledShutdown(command) => brokers::shut_down(image, command).map(Into::into),
        Command::RemoveBroker(command) => brokers::remove(image, command).map(Into::into),
        Command::AssignMetadataPartition(command) => brokers::assign_metadata_partition(image, command).map(Into::into),
        Command::CreateTopic(command) => topics::create(image, command).map(Into::into),
        Command::DeleteTopic(command) => topics::delete(image, command).map(Into::into),
        Command::CreatePartitions(command) => topics::add_partitions(image, command).map(Into::into),
        Command::TopicBatch(command) => Ok(topic_batch::decide(image, index, command)),
        Command::AlterPartition(command) => partitions::alter(image, command),
        Command::ElectLeaders(command) => Ok(partitions::elect(image, command)),
        Command::TransferLeadership(command) => partitions::transfer_leadership(image, command),
        Command::FailReplicas(command) => partitions::fail_replicas(image, command),
        Command::ReassignPartitions(command) => Ok(reassignments::reassign(image, index, command)),
        Command::ClaimStore(command) => store_failures::claim(image, command).map(Into::into),
        Command::SetImpairments(command) => store_failures::set_impairments(image, command).map(Into::into),
        Command::ReplaceImpairedLeaders(command) => Ok(store_failures::replace_leaders(image, command)),
        Command::OpenWalEpoch(command) => object_ack::open(image, command),
        Command::TakeOverPartitions(command) => Ok(takeovers::take_over(image, index, command)),
        Command::SwitchAckMode(command) => object_ack::switch(image, command),
        Command::SetStreamFloor(command) => object_ack::set_floor(image, index, command).map(Into::into),
        Command::UpdateFeatures(command) => features::update(image, command).map(Into::into),
        Command::SetConfigs(command) => configs::set(image, command).map(Into::into),
        Command::AllocateProducerIds(command) => allocate_producer_ids(image, command).map(Into::into),
        Command::AlterAcls(command) => security::alter_acls(image, command).map(Into::into),
        Command::AlterScramCredentials(command) => security::alter_scram(image, &command.changes).map(Into::into),
        Command::CreateInitialScramUsers(_) if image.has_had_scram_users => Ok(Decision::default()),
        Command::CreateInitialScramUsers(command) => security::alter_scram(image, &command.changes).map(Into::into),
        Command::AlterClientQuotas(command) => security::alter_quotas(image, &command.changes).map(Into::into),
    }
}

/// Checks that a limit permits a command that would raise its use to `usage`.
fn check_limit(image: &Image, limit: ClusterLimit, usage: usize) -> Result<(), CommandError> {
    let max = limit.value(image);
    if usage > max {
        return Err(CommandError::LimitExceeded { limit, max });
    }
    Ok(())
}

fn activate(image: &Image, command: &ActivateController) -> Vec<Event> {
    let first = image.cluster_id.is_empty();
    let next_epoch = image.controller_epoch.get().checked_add(1).expect("controller epochs stay below 2^31");
    vec![Event::ControllerActivated(ControllerActivated {
        controller: command.node,
        controller_epoch: ControllerEpoch::new(next_epoch),
        cluster_id: if first { command.cluster_id.clone() } else { image.cluster_id.clone() },
        // A restored image has a cluster ID but no incarnation.
        incarnation: if first || image.incarnation.is_zero() { command.incarnation } else { image.incarnation },
    })]
}

/// Starts a new incarnation after the metadata log was restored from an older copy.
///
/// Decisions made after the end of this copy are unknown, so no permanent identifier may be reused. Object keys contain
/// the new incarnation, and leader epochs and producer IDs skip far beyond any that may have been issued.
fn begin_incarnation(image: &Image, command: &BeginIncarnation) -> Result<Vec<Event>, CommandError> {
    let &BeginIncarnation { before, incarnation } = command;
    if before != image.incarnation || incarnation == before {
        return Err(CommandError::InvalidRequest { reason: "a newer incarnation has already started" });
    }
    let controller = image.controller_id.ok_or(CommandError::NotController)?;
    let mut events = vec![Event::ControllerActivated(ControllerActivated {
        controller,
        controller_epoch: image.controller_epoch,
        cluster_id: image.cluster_id.clone(),
        incarnation,
    })];
    events.push(Event::ProducerIdsAllocated(ProducerIdsAllocated {
        broker: controller,
        broker_epoch: BrokerEpoch::ZERO,
        first: future_producer_ids(image).start,
        count: PRODUCER_ID_BLOCK * i64::from(LOST_EPOCHS_MAX),
    }));
    events.extend(image.partitions().map(|(key, before)| {
        let mut partition = before.clone();
        let epoch = before.leader_epoch.get().checked_add(LOST_EPOCHS_MAX);
        partition.leader_epoch = LeaderEpoch::new(epoch.expect("leader epochs stay below 2^31"));
        partition.partition_epoch = before.partition_epoch.next();
        Event::PartitionChanged(PartitionChanged { key, partition })
    }));
    Ok(events)
}

fn allocate_producer_ids(image: &Image, command: &AllocateProducerIds) -> Result<Vec<Event>, CommandError> {
    let &AllocateProducerIds { broker, broker_epoch } = command;
    brokers::require_broker(image, broker, broker_epoch)?;
    let first = future_producer_ids(image).start;
    let block = ProducerIdsAllocated { broker, broker_epoch, first, count: PRODUCER_ID_BLOCK };
    Ok(vec![block.into()])
}

/// Updates every partition for which `trigger` returns a trigger, in key order.
fn update_partitions(
    image: &Image,
    brokers: &Brokers<'_>,
    trigger: impl Fn(&PartitionImage) -> Option<PartitionTrigger>,
) -> Vec<Event> {
    let mut events = Vec::new();
    for topic in image.topics() {
        let rules = ElectionConfig::of(image, topic);
        for (key, before) in topic.keys().zip(&topic.partitions) {
            let after = trigger(before).and_then(|cause| next_partition_state(before, cause, brokers, rules));
            events.extend(after.map(|partition| Event::PartitionChanged(PartitionChanged { key, partition })));
        }
    }
    events
}
