//! Handles AlterPartitionReassignments and ListPartitionReassignments (KIP-455).

use std::collections::BTreeMap;

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_io::yield_now;
use sakia_metadata::Image;
use sakia_metadata::image::{PartitionImage, TopicImage, WalAck};
use sakia_metadata::store_capability::{OBJECT_ACK_FEATURE, required_level};
use sakia_network::connection::Request;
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
use super::{ApiError, ControllerApi, command_error, propose_error};
use crate::command::{PartitionReassignment, ReassignPartitions, ReplicationFactorChange};
use crate::{Command, CommandError};

impl ControllerApi {
    pub(super) async fn alter_partition_reassignments(
        &self,
        request: &Request,
        body: AlterPartitionReassignmentsRequest,
    ) -> AlterPartitionReassignmentsResponse {
        let (error, errors) = match self.try_reassign(&body).await {
            // Kafka's message is empty rather than null in this case.
            Ok(errors) if body.topics.is_empty() => (ApiError::with_message(ErrorCode::None, ""), errors),
            Ok(errors) => (ApiError::code(ErrorCode::None), errors),
            Err(error) => (error, Vec::new()),
        };
        let requested = body.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (&topic.name, it)));
        for ((topic, partition), _) in requested.zip(&errors).filter(|(_, error)| error.is_none()) {
            let index = partition.partition_index;
            match &partition.replicas {
                Some(replicas) => self.audit(request, format_args!("reassigned {topic}-{index} to {replicas:?}")),
                None => self.audit(request, format_args!("cancelled the reassignment of {topic}-{index}")),
            }
        }
        let mut errors = errors.into_iter();
        let mut partition = |requested: ReassignablePartition| {
            let ApiError { code, message } = errors.next().flatten().unwrap_or_else(|| error.clone());
            let partition_index = requested.partition_index;
            ReassignablePartitionResponse { partition_index, error_code: code.code(), error_message: message }
        };
        let topic = |ReassignableTopic { name, partitions }| ReassignableTopicResponse {
            name,
            partitions: partitions.into_iter().map(&mut partition).collect(),
        };
        let responses = body.topics.into_iter().map(topic).collect();
        AlterPartitionReassignmentsResponse {
            throttle_time_ms: 0,
            allow_replication_factor_change: body.allow_replication_factor_change,
            error_code: error.code.code(),
            error_message: error.message,
            responses,
        }
    }

    /// Proposes the valid reassignments, and returns the error of each requested partition in request order.
    async fn try_reassign(&self, body: &AlterPartitionReassignmentsRequest) -> Result<Vec<Option<ApiError>>, ApiError> {
        self.wait_until_active().await.map_err(|error| propose_error(&error))?;
        let replication_factor_change = match body.allow_replication_factor_change {
            true => ReplicationFactorChange::Allowed,
            false => ReplicationFactorChange::Rejected,
        };
        let command = |partitions| Command::from(ReassignPartitions { replication_factor_change, partitions });
        // As in Kafka, every entry is checked against the current state, and the last change of a partition applies.
        let (mut errors, mut changes) = (Vec::new(), BTreeMap::new());
        for topic in &body.topics {
            for partition in &topic.partitions {
                let checked = parse_reassignment(&self.controller.image(), &topic.name, partition).and_then(|change| {
                    let decision = self.dry_run(&command(vec![change.clone()])).map_err(|error| api_error(&error))?;
                    if !decision.events.is_empty() {
                        changes.insert(change.key, (errors.len(), change));
                    }
                    decision.rejected.first().map_or(Ok(()), |(_, error)| Err(api_error(error)))
                });
                errors.push(checked.err());
                // A large request must not delay broker heartbeats.
                yield_now().await;
            }
        }
        for chunk in Vec::from_iter(changes.into_values()).chunks(ELECTIONS_PER_ENTRY_MAX) {
            let proposed = self.controller.propose(command(chunk.iter().map(|(_, change)| change.clone()).collect()));
            for (index, error) in proposed.await.map_err(|error| propose_error(&error))?.rejected {
                errors[chunk[index].0] = Some(api_error(&error));
            }
        }
        Ok(errors)
    }

    pub(super) async fn list_partition_reassignments(
        &self,
        body: ListPartitionReassignmentsRequest,
    ) -> ListPartitionReassignmentsResponse {
        if let Err(error) = self.wait_until_active().await {
            let (error_code, error_message) = (error.code(), Some(error.to_string()));
            return ListPartitionReassignmentsResponse { error_code, error_message, ..Default::default() };
        }
        let image = self.controller.image();
        let topics = match body.topics {
            None => {
                let all = |topic: &TopicImage| ongoing(topic, topic.keys().map(|key| key.partition.get()));
                image.topics_by_name().filter_map(|topic| all(topic)).collect()
            }
            Some(topics) => topics
                .into_iter()
                .filter_map(|topic| ongoing(image.topic_named(&topic.name)?, topic.partition_indexes))
                .collect(),
        };
        ListPartitionReassignmentsResponse { topics, ..Default::default() }
    }
}

/// Resolves one partition of a request. The checks that depend on other commands are made when it is applied.
fn parse_reassignment(
    image: &Image,
    name: &str,
    requested: &ReassignablePartition,
) -> Result<PartitionReassignment, ApiError> {
    let found = image.topic_named(name).zip(PartitionIndex::from_wire(requested.partition_index));
    let found = found.and_then(|(topic, index)| Some((topic, index, topic.partitions.get(index.index())?)));
    let (topic, partition, record) = found.ok_or_else(|| command_error(&CommandError::UnknownPartition))?;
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
        CommandError::NoReassignmentInProgress => ApiError::code(ErrorCode::NoReassignmentInProgress),
        error => map_unknown_topic_id(error),
    }
}

fn invalid_assignment(message: String) -> ApiError {
    ApiError::with_message(ErrorCode::InvalidReplicaAssignment, message)
}

/// Returns those of the topic's partitions at `indexes` that are being reassigned, or `None` if there are none.
fn ongoing(topic: &TopicImage, indexes: impl IntoIterator<Item = i32>) -> Option<OngoingTopicReassignment> {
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
    let partitions: Vec<_> = indexes.into_iter().filter_map(describe).collect();
    (!partitions.is_empty()).then(|| OngoingTopicReassignment { name: topic.name.clone(), partitions })
}
