//! Handles CreatePartitions, which adds partitions to existing topics.

use std::collections::BTreeSet;

use sakia_config::internal_topics::has_fixed_partitions;
use sakia_io::{random_u64, yield_now};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_metadata::image::WalAck;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, PartitionIndex};
use sakia_protocol::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult,
};
use tracing::info;

use super::create_topics::{
    check_brokers_support_object_ack, check_partition_count, parse_broker_ids, placement_error,
};
use super::mutation_quota::MutationQuota;
use super::{
    AdminContext, ApiError, TOPICS_PER_REQUEST_MAX, duplicates, error_fields, invalid_assignment, invalid_request,
};
use crate::command::CreatePartitions;
use crate::placement::{PlacementRequest, assign_replicas};

pub(super) async fn handle(
    context: &AdminContext<'_>,
    quota: MutationQuota,
    body: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let CreatePartitionsRequest { topics, validate_only, .. } = body;
    let active = context.controller.ensure_active().await.map_err(ApiError::from);
    let duplicated = duplicates(topics.iter().map(|topic| topic.name.clone()));
    let too_many = topics.len() > TOPICS_PER_REQUEST_MAX;
    let mut responded = BTreeSet::new();
    let mut results = Vec::with_capacity(topics.len());
    for topic in topics {
        // Rejected and validate-only topics never wait, so yield to keep a large request from delaying broker
        // heartbeats.
        yield_now().await;
        let added = match &active {
            Err(rejection) => Err(rejection.clone()),
            Ok(()) if too_many => Err(invalid_request("too many topics in one request")),
            Ok(()) if duplicated.contains(&topic.name) => Err(invalid_request("duplicate topic in request")),
            Ok(()) if !context.authorize(AclOperation::Alter, ResourceType::Topic, &topic.name) => {
                Err(ErrorCode::TopicAuthorizationFailed.into())
            }
            Ok(()) => add_partitions(context, &quota, &topic, validate_only).await,
        };
        if responded.insert(topic.name.clone()) {
            let (error_code, error_message) = error_fields(added);
            results.push(CreatePartitionsTopicResult { name: topic.name, error_code, error_message });
        }
    }
    CreatePartitionsResponse { throttle_time_ms: quota.into_throttle_time_ms(), results }
}

async fn add_partitions(
    context: &AdminContext<'_>,
    quota: &MutationQuota,
    topic: &CreatePartitionsTopic,
    validate_only: bool,
) -> Result<(), ApiError> {
    let command = build_command(&context.controller.image(), topic, random_u64())?;
    if validate_only {
        context.controller.dry_run(&command.into())?;
        return Ok(());
    }
    let added = command.assignments.len();
    quota.propose(context.controller, command, added).await?;
    info!(topic = topic.name, partitions = topic.count, "added partitions to topic");
    context.audit(format_args!("extended topic {} to {} partitions", topic.name, topic.count));
    Ok(())
}

/// Converts one topic of the request into a command, and assigns replicas unless the client did.
fn build_command(image: &Image, topic: &CreatePartitionsTopic, seed: u64) -> Result<CreatePartitions, ApiError> {
    let name = &topic.name;
    let existing = image.topic_named(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    if has_fixed_partitions(name) {
        return Err(invalid_request("the partition count of this internal topic cannot be changed"));
    }
    let current_count = existing.partitions.len();
    let requested = usize::try_from(topic.count).unwrap_or(0);
    if requested <= current_count {
        let message =
            format!("the topic already has {current_count} partition(s), so {} would not be an increase", topic.count);
        return Err(ApiError::with_message(ErrorCode::InvalidPartitions, message));
    }
    check_partition_count(requested)?;
    let count = requested - current_count;
    let assignments: Vec<Vec<BrokerId>> = match &topic.assignments {
        Some(manual) if manual.len() != count => {
            let message = format!("adding {count} partition(s), but {} assignment(s) were provided", manual.len());
            return Err(invalid_assignment(message));
        }
        Some(manual) => {
            manual.iter().map(|assignment| parse_broker_ids(&assignment.broker_ids)).collect::<Result<_, _>>()?
        }
        None => {
            let replication = existing.partitions.first().map_or(1, |partition| partition.target_replicas().len());
            let requested = PlacementRequest { first: current_count, count, replication };
            assign_replicas(image, requested, &existing.configs, seed)
                .map_err(|error| placement_error(requested, error))?
        }
    };
    if existing.wal_ack() == WalAck::Object {
        check_brokers_support_object_ack(image, assignments.iter().map(Vec::as_slice))?;
    }
    let first = PartitionIndex::new(i32::try_from(current_count).expect("bounded by TOPIC_PARTITIONS_MAX"));
    Ok(CreatePartitions { topic_id: existing.id, first, assignments })
}
