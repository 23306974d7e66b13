//! Topic creation, topic deletion and partition creation.
//!
//! The proposer chooses the replicas. This module checks that the topic name is valid and unused and that the replicas
//! are registered brokers. It performs no I/O.

use std::sync::Arc;

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::event::{Event, PartitionsAdded, TopicCreated, TopicDeleted};
use sakia_metadata::image::{BrokerImage, Configs, Image, PartitionImage, TopicImage, WalAck};
use sakia_metadata::leader_ranking::LeaderRanking;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::topic_ref;

use super::check_limit;
use crate::command::{CreatePartitions, CreateTopic, DeleteTopic};
use crate::election::{Brokers, initial_partition_state};
use crate::error::CommandError;
use crate::limits::{CONFIG_ENTRIES_MAX, REPLICAS_MAX, TEXT_BYTES_MAX};

pub(super) const NAME_COLLISION: CommandError = CommandError::InvalidTopic {
    reason: "it collides with an existing topic, because '.' and '_' are equivalent in metric names",
};

pub(super) fn create(image: &Image, command: &CreateTopic) -> Result<Vec<Event>, CommandError> {
    check_topic_name(&command.name)?;
    if image.topic_named(&command.name).is_some() {
        return Err(CommandError::TopicExists { name: command.name.clone() });
    }
    if command.topic_id.is_zero() || image.topic(&command.topic_id).is_some() {
        return Err(CommandError::InvalidRequest { reason: "the topic ID is already in use" });
    }
    if image.has_colliding_topic(&command.name) {
        return Err(NAME_COLLISION);
    }
    check_configs(&command.configs)?;
    let Some(first) = command.assignments.first() else { return Err(CommandError::InvalidPartitions) };
    let topic = Arc::new(TopicImage {
        id: command.topic_id,
        name: command.name.clone(),
        configs: command.configs.clone(),
        was_tiering_disabled: false,
        partitions: new_partitions(image, &command.assignments, first.len(), &command.configs, 0)?,
    });
    Ok(vec![Event::TopicCreated(TopicCreated { topic })])
}

pub(super) fn delete(image: &Image, command: &DeleteTopic) -> Result<Vec<Event>, CommandError> {
    let DeleteTopic { topic_id } = *command;
    let topic = image.topic(&topic_id).ok_or(CommandError::UnknownTopicId { topic_id })?;
    Ok(vec![Event::TopicDeleted(TopicDeleted { topic_id, name: topic.name.clone() })])
}

pub(super) fn add_partitions(image: &Image, command: &CreatePartitions) -> Result<Vec<Event>, CommandError> {
    let CreatePartitions { topic_id, first, ref assignments } = *command;
    let topic = image.topic(&topic_id).ok_or(CommandError::UnknownTopicId { topic_id })?;
    let existing = topic.partitions.len();
    if first.index() != existing || assignments.is_empty() {
        return Err(CommandError::InvalidPartitions);
    }
    let replication = topic.partitions.first().map_or(0, |partition| partition.target_replicas().len());
    let partitions = new_partitions(image, assignments, replication, &topic.configs, existing)?;
    Ok(vec![Event::PartitionsAdded(PartitionsAdded { topic_id, first, partitions })])
}

/// Validates a topic name against Kafka's rules.
///
/// # Errors
/// [`CommandError::InvalidTopic`] with the rule that the name violates.
pub fn check_topic_name(name: &str) -> Result<(), CommandError> {
    topic_ref::check_topic_name(name).map_err(|reason| CommandError::InvalidTopic { reason })
}

pub(super) fn check_configs(configs: &Configs) -> Result<(), CommandError> {
    if configs.len() > CONFIG_ENTRIES_MAX {
        return Err(CommandError::TooMany { resource: "configuration entries", max: CONFIG_ENTRIES_MAX });
    }
    if configs.iter().any(|(name, value)| name.len().max(value.len()) > TEXT_BYTES_MAX) {
        return Err(CommandError::TooMany { resource: "bytes in a string", max: TEXT_BYTES_MAX });
    }
    Ok(())
}

fn new_partitions(
    image: &Image,
    assignments: &[Vec<BrokerId>],
    replication: usize,
    configs: &Configs,
    existing: usize,
) -> Result<Vec<PartitionImage>, CommandError> {
    let added = assignments.len();
    check_limit(image, ClusterLimit::PartitionsPerTopic, existing + added)?;
    check_limit(image, ClusterLimit::Partitions, image.partition_count() + added)?;
    let brokers = Brokers::current(image);
    let ranking = LeaderRanking::new(image, configs);
    let invalid = |reason| CommandError::InvalidAssignment { reason };
    let mut partitions = Vec::with_capacity(added);
    for replicas in assignments {
        check_replicas(image, replicas)?;
        if replicas.len() != replication {
            return Err(invalid("all partitions must have the same number of replicas"));
        }
        let partition = initial_partition_state(replicas, WalAck::from_configs(configs), ranking, &brokers);
        partitions.push(partition.ok_or(invalid("all replicas are fenced or in controlled shutdown"))?);
    }
    Ok(partitions)
}

/// Checks that the replicas of one partition are distinct, registered brokers that can be assigned partitions.
pub(super) fn check_replicas(image: &Image, replicas: &[BrokerId]) -> Result<(), CommandError> {
    let invalid = |reason| Err(CommandError::InvalidAssignment { reason });
    if replicas.is_empty() {
        return invalid("a partition has no replicas");
    }
    if replicas.len() > REPLICAS_MAX {
        return Err(CommandError::TooMany { resource: "replicas", max: REPLICAS_MAX });
    }
    let repeats = |(index, broker)| replicas.iter().take(index).any(|earlier| earlier == broker);
    if replicas.iter().enumerate().any(repeats) {
        return invalid("duplicate broker in a replica list");
    }
    if !replicas.iter().all(|broker| image.brokers.contains_key(broker)) {
        return invalid("a broker is not registered");
    }
    if replicas.iter().any(|broker| image.brokers.get(broker).is_some_and(BrokerImage::is_read_replica)) {
        return invalid("a broker is a read replica");
    }
    Ok(())
}
