//! Handles CreatePartitions, which adds partitions to existing topics.

use std::collections::BTreeSet;

use sakia_config::internal_topics::has_fixed_partitions;
use sakia_io::{random_u64, yield_now};
use sakia_metadata::Image;
use sakia_metadata::image::WalAck;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, PartitionIndex};
use sakia_protocol::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult,
};
use tracing::info;

use super::create_topics::{brokers, check_brokers_support_object_ack, unplaced};
use super::{ApiError, ControllerApi, invalid_request, named_topic, refusal, repeated, unproposed};
use crate::CommandError;
use crate::command::CreatePartitions;
use crate::limits::TOPIC_PARTITIONS_MAX;
use crate::placement::{Wanted, place};
use crate::server::TOPICS_PER_REQUEST_MAX;

impl ControllerApi {
    pub(super) async fn create_partitions(&self, body: CreatePartitionsRequest) -> CreatePartitionsResponse {
        let CreatePartitionsRequest { topics, validate_only, .. } = body;
        let active = self.activation().await.map_err(|error| unproposed(&error));
        let twice = repeated(topics.iter().map(|topic| topic.name.clone()));
        let too_many = topics.len() > TOPICS_PER_REQUEST_MAX;
        let mut answered = BTreeSet::new();
        let mut results = Vec::with_capacity(topics.len());
        for topic in topics {
            // Rejected and validate-only topics never wait, so yield to keep a large request from delaying broker
            // heartbeats.
            yield_now().await;
            let added = match &active {
                Err(refusal) => Err(refusal.clone()),
                Ok(()) if too_many => Err(invalid_request("too many topics in one request")),
                Ok(()) if twice.contains(&topic.name) => Err(invalid_request("duplicate topic in request")),
                Ok(()) => match plan(&self.controller.image(), &topic, random_u64()) {
                    Err(refusal) => Err(refusal),
                    Ok(command) if validate_only => self.check(&command.into()).map_err(|error| refusal(&error)),
                    Ok(command) => self.add_partitions(&topic, command).await,
                },
            };
            if answered.insert(topic.name.clone()) {
                results.push(result(topic.name, added));
            }
        }
        CreatePartitionsResponse { throttle_time_ms: 0, results }
    }

    async fn add_partitions(&self, topic: &CreatePartitionsTopic, command: CreatePartitions) -> Result<(), ApiError> {
        self.propose(command).await?;
        info!(topic = topic.name, partitions = topic.count, "added partitions to topic");
        Ok(())
    }
}

/// Converts one topic of the request into a command, and assigns replicas unless the client did.
fn plan(image: &Image, topic: &CreatePartitionsTopic, seed: u64) -> Result<CreatePartitions, ApiError> {
    let name = &topic.name;
    let found = named_topic(image, name)?;
    if has_fixed_partitions(name) {
        return Err(invalid_request("the partition count of this internal topic cannot be changed"));
    }
    let present = found.partitions.len();
    let wanted = usize::try_from(topic.count).unwrap_or(0);
    if wanted <= present {
        let message =
            format!("the topic already has {present} partition(s), so {} would not be an increase", topic.count);
        return Err(ApiError::with_message(ErrorCode::InvalidPartitions, message));
    }
    if wanted > TOPIC_PARTITIONS_MAX {
        return Err(refusal(&CommandError::TooMany { what: "partitions per topic", max: TOPIC_PARTITIONS_MAX }));
    }
    let count = wanted - present;
    let assignments: Vec<Vec<BrokerId>> = match &topic.assignments {
        Some(rows) if rows.len() != count => {
            let message = format!("adding {count} partition(s), but {} assignment(s) were provided", rows.len());
            return Err(ApiError::with_message(ErrorCode::InvalidReplicaAssignment, message));
        }
        Some(rows) => rows.iter().map(|row| brokers(&row.broker_ids)).collect::<Result<_, _>>()?,
        None => {
            let replication = found.partitions.first().map_or(1, |partition| partition.replicas.len());
            let wanted = Wanted { first: present, count, replication };
            place(image, wanted, seed).map_err(|error| unplaced(wanted, &error))?
        }
    };
    if found.wal_ack() == WalAck::Object {
        check_brokers_support_object_ack(image, assignments.iter())?;
    }
    let first = PartitionIndex::new(i32::try_from(present).expect("bounded by TOPIC_PARTITIONS_MAX"));
    Ok(CreatePartitions { topic_id: found.id, first, assignments })
}

fn result(name: String, added: Result<(), ApiError>) -> CreatePartitionsTopicResult {
    let (error_code, error_message) = match added {
        Ok(()) => (ErrorCode::None, None),
        Err(ApiError { code, message, .. }) => (code, message),
    };
    CreatePartitionsTopicResult { name, error_code: error_code.code(), error_message }
}
