//! Handles AlterPartitionReassignments and ListPartitionReassignments (KIP-455).

use std::collections::BTreeMap;

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_io::maybe_yield;
use sakia_metadata::Image;
use sakia_metadata::image::{PartitionImage, TopicImage, WalAck};
use sakia_metadata::store_capability::{OBJECT_ACK_FEATURE, required_level};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartition,
    ReassignablePartitionResponse, ReassignableTopic, ReassignableTopicResponse,
};
use sakia_protocol::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
    OngoingTopicReassignment,
};

use super::create_topics::{check_stores_are_probed, parse_broker_ids};
use super::elect_leaders::{ELECTIONS_PER_ENTRY_MAX, map_unknown_topic_id};
use super::{AdminContext, ApiError, error_fields, invalid_assignment};
use crate::command::{PartitionReassignment, ReassignPartitions};
use crate::{Command, CommandError, Controller};

pub(super) async fn alter(
    context: &AdminContext<'_>,
    body: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let allow_replication_factor_change = body.allow_replication_factor_change;
    let mut outcomes = match reassign(context.controller, &body).await {
        Ok(outcomes) => outcomes.into_iter(),
        Err(error) => {
            return AlterPartitionReassignmentsResponse { allow_replication_factor_change, ..error.response_to(body) };
        }
    };
    let mut responses = Vec::with_capacity(body.topics.len());
    for ReassignableTopic { name, partitions: requested } in body.topics {
        let mut partitions = Vec::with_capacity(requested.len());
        for (ReassignablePartition { partition_index, replicas }, outcome) in requested.into_iter().zip(&mut outcomes) {
            maybe_yield().await;
            context.audit_if_unknown(&outcome, format_args!("altered the reassignment of {name}-{partition_index}"));
            if outcome.is_ok() {
                match replicas {
                    Some(replicas) => {
                        context.audit(format_args!("reassigned {name}-{partition_index} to {replicas:?}"))
                    }
                    None => context.audit(format_args!("cancelled the reassignment of {name}-{partition_index}")),
                }
            }
            let (error_code, error_message) = error_fields(outcome);
            partitions.push(ReassignablePartitionResponse { partition_index, error_code, error_message });
        }
        responses.push(ReassignableTopicResponse { name, partitions });
    }
    // Kafka's message is empty rather than null if there are no topics.
    let error_message = responses.is_empty().then(String::new);
    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        error_message,
        responses,
        ..Default::default()
    }
}

/// Proposes the valid reassignments, and returns the outcome of each requested partition in request order.
async fn reassign(
    controller: &Controller,
    body: &AlterPartitionReassignmentsRequest,
) -> Result<Vec<Result<(), ApiError>>, ApiError> {
    controller.ensure_active().await?;
    let allow_replication_factor_change = body.allow_replication_factor_change;
    let command = |partitions| Command::from(ReassignPartitions { allow_replication_factor_change, partitions });
    // As in Kafka, every entry is checked against the current state, and the last change of a partition applies.
    let mut outcomes = Vec::new();
    let mut changes = BTreeMap::new();
    for topic in &body.topics {
        for partition in &topic.partitions {
            let checked = parse_reassignment(&controller.image(), &topic.name, partition).and_then(|change| {
                let decision = controller.dry_run(&command(vec![change.clone()])).map_err(|error| api_error(&error))?;
                if !decision.events.is_empty() {
                    changes.insert(change.key, (outcomes.len(), change));
                }
                decision.rejected.first().map_or(Ok(()), |(_, error)| Err(api_error(error)))
            });
            outcomes.push(checked);
            maybe_yield().await;
        }
    }
    let mut failure: Option<ErrorCode> = None;
    for (position, chunk) in Vec::from_iter(changes.into_values()).chunks(ELECTIONS_PER_ENTRY_MAX).enumerate() {
        maybe_yield().await;
        let partitions = chunk.iter().map(|(_, change)| change.clone()).collect();
        let proposed = match failure {
            None => controller.propose(command(partitions)).await.map_err(ApiError::from),
            Some(code) => Err(ApiError::from(code)),
        };
        match proposed {
            Ok(committed) => {
                for (index, error) in committed.rejected {
                    outcomes[chunk[index].0] = Err(api_error(&error));
                }
            }
            // The request fails as a whole only if there is nothing to audit.
            Err(error) if position == 0 && !error.is_outcome_unknown => return Err(error),
            Err(error) => {
                failure = Some(error.code);
                chunk.iter().for_each(|(index, _)| outcomes[*index] = Err(error.clone()));
            }
        }
    }
    Ok(outcomes)
}

pub(super) async fn list(
    controller: &Controller,
    body: &ListPartitionReassignmentsRequest,
) -> Result<ListPartitionReassignmentsResponse, ApiError> {
    controller.ensure_active().await?;
    let mut topics = Vec::new();
    if let Some(requested) = &body.topics {
        for requested in requested {
            maybe_yield().await;
            let Some(topic) = controller.image().topic_named(&requested.name).cloned() else { continue };
            topics.extend(ongoing(&topic, requested.partition_indexes.iter().copied()).await);
        }
    } else {
        let all: Vec<_> = controller.image().topics_by_name().cloned().collect();
        for topic in all {
            topics.extend(ongoing(&topic, topic.keys().map(|key| key.partition.get())).await);
        }
    }
    Ok(ListPartitionReassignmentsResponse { topics, ..Default::default() })
}

/// Resolves one partition of a request. The checks that depend on other commands are made when it is applied.
fn parse_reassignment(
    image: &Image,
    name: &str,
    requested: &ReassignablePartition,
) -> Result<PartitionReassignment, ApiError> {
    let found = image.topic_named(name).zip(PartitionIndex::from_wire(requested.partition_index));
    let found = found.and_then(|(topic, index)| Some((topic, index, topic.partitions.get(index.index())?)));
    let (topic, partition, record) = found.ok_or(CommandError::UnknownPartition)?;
    let replicas = requested.replicas.as_deref().map(parse_broker_ids).transpose()?;
    if let Some(target) = replicas.as_ref().filter(|target| **target != record.replicas) {
        if name == WAL_METADATA_TOPIC {
            return Err(invalid_assignment(format!("each partition of {name} belongs to one broker and cannot move")));
        }
        if topic.wal_ack() == WalAck::Object || record.wal_ack == WalAck::Object {
            check_object_stores(image, record, target)?;
        }
    }
    Ok(PartitionReassignment { key: TopicIdPartition { topic_id: topic.id, partition }, replicas })
}

/// Checks that the object stores of the target replicas can acknowledge writes (R18).
///
/// A replica that stays is checked again only if it becomes the sole one. It may be down and have reported no level.
fn check_object_stores(image: &Image, record: &PartitionImage, target: &[BrokerId]) -> Result<(), ApiError> {
    let required = required_level(target.len());
    let is_stricter = required > required_level(record.original_replicas().len());
    for broker in target.iter().filter(|broker| is_stricter || !record.original_replicas().contains(broker)) {
        // The command rejects a broker that is not registered.
        let Some(registration) = image.brokers.get(broker) else { continue };
        check_stores_are_probed(image, *broker)?;
        let reason = match registration.features.get(OBJECT_ACK_FEATURE).map_or(0, |range| range.max) {
            0 => "does not support conditional writes; check its log",
            level if level < required => {
                "is in a single zone; use at least two replicas, or set remote.wal.object.allow.zonal=true"
            }
            _ => continue,
        };
        return Err(invalid_assignment(format!(
            "the topic uses remote.wal.ack=object, but the object store of broker {broker} {reason}"
        )));
    }
    Ok(())
}

fn api_error(error: &CommandError) -> ApiError {
    match error {
        // Kafka sends no message with this code.
        CommandError::NoReassignmentInProgress => ApiError::from(ErrorCode::NoReassignmentInProgress),
        error => map_unknown_topic_id(error),
    }
}

/// Returns those of the topic's partitions at `indexes` that are being reassigned, or `None` if there are none.
async fn ongoing(topic: &TopicImage, indexes: impl IntoIterator<Item = i32>) -> Option<OngoingTopicReassignment> {
    let ids = |brokers: &[BrokerId]| brokers.iter().map(|broker| broker.get()).collect();
    let describe = |partition_index: i32| {
        let partition = topic.partitions.get(usize::try_from(partition_index).ok()?)?;
        let reassignment = partition.reassignment.as_ref()?;
        Some(OngoingPartitionReassignment {
            partition_index,
            replicas: ids(&partition.replicas),
            adding_replicas: ids(&reassignment.adding),
            removing_replicas: ids(&reassignment.removing),
        })
    };
    let mut partitions = Vec::new();
    for index in indexes {
        maybe_yield().await;
        partitions.extend(describe(index));
    }
    (!partitions.is_empty()).then(|| OngoingTopicReassignment { name: topic.name.clone(), partitions })
}
