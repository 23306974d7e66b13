//! Handles CreatePartitions, which adds partitions to existing topics.

use std::collections::BTreeSet;

use sakia_config::internal_topics::has_fixed_partitions;
use sakia_io::{random_u64, yield_now};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_metadata::image::WalAck;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, PartitionIndex};
use sakia_protocol::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult,
};
use tracing::info;

use super::create_topics::{check_brokers_support_object_ack, parse_broker_ids, placement_error};
use super::mutation_quota::MutationQuota;
use super::{ApiError, ControllerApi, command_error, duplicates, invalid_request, propose_error};
use crate::CommandError;
use crate::command::CreatePartitions;
use crate::limits::TOPIC_PARTITIONS_MAX;
use crate::placement::{PlacementRequest, assign_replicas};
use crate::server::TOPICS_PER_REQUEST_MAX;

impl ControllerApi {
    pub(super) async fn create_partitions(
        &self,
        request: &Request,
        body: CreatePartitionsRequest,
    ) -> CreatePartitionsResponse {
        let quota = self.mutation_quota(request);
        let CreatePartitionsRequest { topics, validate_only, .. } = body;
        let active = self.wait_until_active().await.map_err(|error| propose_error(&error));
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
                Ok(()) if !self.authorize(request, AclOperation::Alter, ResourceType::Topic, &topic.name) => {
                    Err(ApiError::code(ErrorCode::TopicAuthorizationFailed))
                }
                Ok(()) => match build_command(&self.controller.image(), &topic, random_u64()) {
                    Err(rejection) => Err(rejection),
                    Ok(command) if validate_only => self.check(&command.into()).map_err(|error| command_error(&error)),
                    Ok(command) => self.add_partitions(request, &topic, command, &quota).await,
                },
            };
            if responded.insert(topic.name.clone()) {
                results.push(result(topic.name, added));
            }
        }
        CreatePartitionsResponse { throttle_time_ms: quota.into_throttle_time_ms(), results }
    }

    async fn add_partitions(
        &self,
        request: &Request,
        topic: &CreatePartitionsTopic,
        command: CreatePartitions,
        quota: &MutationQuota,
    ) -> Result<(), ApiError> {
        let added = command.assignments.len();
        self.propose_mutation(command, added, quota).await?;
        info!(topic = topic.name, partitions = topic.count, "added partitions to topic");
        self.audit(request, format_args!("extended topic {} to {} partitions", topic.name, topic.count));
        Ok(())
    }
}

/// Converts one topic of the request into a command, and assigns replicas unless the client did.
fn build_command(image: &Image, topic: &CreatePartitionsTopic, seed: u64) -> Result<CreatePartitions, ApiError> {
    let name = &topic.name;
    let existing = image.topic_named(name).ok_or(ApiError::code(ErrorCode::UnknownTopicOrPartition))?;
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
    if requested > TOPIC_PARTITIONS_MAX {
        return Err(command_error(&CommandError::TooMany {
            resource: "partitions per topic",
            max: TOPIC_PARTITIONS_MAX,
        }));
    }
    let count = requested - current_count;
    let assignments: Vec<Vec<BrokerId>> = match &topic.assignments {
        Some(manual) if manual.len() != count => {
            let message = format!("adding {count} partition(s), but {} assignment(s) were provided", manual.len());
            return Err(ApiError::with_message(ErrorCode::InvalidReplicaAssignment, message));
        }
        Some(manual) => {
            manual.iter().map(|assignment| parse_broker_ids(&assignment.broker_ids)).collect::<Result<_, _>>()?
        }
        None => {
            let replication = existing.partitions.first().map_or(1, |partition| partition.target_replicas().len());
            let requested = PlacementRequest { first: current_count, count, replication };
            assign_replicas(image, requested, &existing.configs, seed)
                .map_err(|error| placement_error(requested, &error))?
        }
    };
    if existing.wal_ack() == WalAck::Object {
        check_brokers_support_object_ack(image, assignments.iter().map(Vec::as_slice))?;
    }
    let first = PartitionIndex::new(i32::try_from(current_count).expect("bounded by TOPIC_PARTITIONS_MAX"));
    Ok(CreatePartitions { topic_id: existing.id, first, assignments })
}

fn result(name: String, added: Result<(), ApiError>) -> CreatePartitionsTopicResult {
    let (error_code, error_message) = match added {
        Ok(()) => (ErrorCode::None, None),
        Err(ApiError { code, message, .. }) => (code, message),
    };
    CreatePartitionsTopicResult { name, error_code: error_code.code(), error_message }
}
