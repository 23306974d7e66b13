//! Handles CreatePartitions, which adds partitions to existing topics.

use sakia_config::internal_topics::has_fixed_partitions;
use sakia_io::{maybe_yield, random_u64};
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
use super::topic_batches::commit_in_batches;
use super::{
    AdminContext, ApiError, ClientAccess, TOPICS_PER_REQUEST_MAX, admit_topics, any_entry, error_fields,
    invalid_assignment, invalid_request,
};
use crate::Command;
use crate::command::CreatePartitions;
use crate::placement::{PlacementRequest, ReplicaPlacer};

/// A topic of the request, and whether it may be planned.
type AdmittedTopic = (CreatePartitionsTopic, Result<(), ApiError>);

pub(super) async fn handle(
    context: &AdminContext<'_>,
    quota: MutationQuota,
    body: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let CreatePartitionsRequest { topics, timeout_ms, validate_only } = body;
    let controller = context.controller;
    let active = controller.ensure_active().await.map_err(ApiError::from);
    let topics = admit(context, active, topics).await;
    let mut placer = ReplicaPlacer::default();
    let plan = |(topic, admitted): &AdmittedTopic| {
        admitted.clone()?;
        context.check_deadline(Some(timeout_ms))?;
        let command = Command::from(build_command(&controller.image(), &mut placer, topic, random_u64())?);
        controller.dry_run(&command)?;
        if validate_only {
            return Ok((None, ()));
        }
        quota.charge(command.new_partition_count())?;
        Ok((Some(command), ()))
    };
    let mut results = Vec::with_capacity(topics.len());
    let finish = |(topic, _): AdmittedTopic, added: Result<(), ApiError>| {
        if added.is_ok() && !validate_only {
            info!(topic = topic.name, partitions = topic.count, "added partitions to topic");
            context.audit(format_args!("extended topic {} to {} partitions", topic.name, topic.count));
        }
        context.audit_if_unknown(&added, format_args!("extended topic {} to {} partitions", topic.name, topic.count));
        results.push(result(topic.name, added));
    };
    commit_in_batches(controller, topics, plan, finish).await;
    CreatePartitionsResponse { throttle_time_ms: quota.into_throttle_time_ms(), results }
}

/// Returns the controller's response, and empties the request, if the client may alter none of its topics.
pub async fn deny_create_partitions(
    client: &impl ClientAccess,
    body: &mut CreatePartitionsRequest,
) -> Option<CreatePartitionsResponse> {
    let is_allowed = |topic: &CreatePartitionsTopic| {
        client.with_access(|_, access| access.is_allowed(AclOperation::Alter, ResourceType::Topic, &topic.name))
    };
    if any_entry(&body.topics, is_allowed).await {
        return None;
    }
    let mut results = Vec::new();
    for (topic, admitted) in admit(client, Ok(()), std::mem::take(&mut body.topics)).await {
        maybe_yield().await;
        results.push(result(topic.name, admitted.and(Err(ErrorCode::TopicAuthorizationFailed.into()))));
    }
    Some(CreatePartitionsResponse { throttle_time_ms: 0, results })
}

/// Makes the checks that precede those of a topic's content. An error in `active` fails every topic.
async fn admit(
    client: &impl ClientAccess,
    active: Result<(), ApiError>,
    topics: Vec<CreatePartitionsTopic>,
) -> Vec<AdmittedTopic> {
    let request = match active {
        Ok(()) if topics.len() > TOPICS_PER_REQUEST_MAX => Err(invalid_request("too many topics in one request")),
        active => active,
    };
    let authorize = |name: &str| {
        let is_allowed = client.authorize(AclOperation::Alter, ResourceType::Topic, name);
        if is_allowed { Ok(()) } else { Err(ErrorCode::TopicAuthorizationFailed.into()) }
    };
    admit_topics(topics, |topic| &topic.name, request, authorize).await
}

fn result(name: String, added: Result<(), ApiError>) -> CreatePartitionsTopicResult {
    let (error_code, error_message) = error_fields(added);
    CreatePartitionsTopicResult { name, error_code, error_message }
}

/// Converts one topic of the request into a command, and assigns replicas unless the client did.
fn build_command(
    image: &Image,
    placer: &mut ReplicaPlacer,
    topic: &CreatePartitionsTopic,
    seed: u64,
) -> Result<CreatePartitions, ApiError> {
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
    let count = requested - current_count;
    check_partition_count(count)?;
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
            placer
                .assign_replicas(image, requested, &existing.configs, seed)
                .map_err(|error| placement_error(requested, error))?
        }
    };
    if existing.wal_ack() == WalAck::Object {
        check_brokers_support_object_ack(image, assignments.iter().map(Vec::as_slice))?;
    }
    let first = PartitionIndex::new(i32::try_from(current_count).expect("bounded by max.partitions.per.topic"));
    Ok(CreatePartitions { topic_id: existing.id, first, assignments })
}
