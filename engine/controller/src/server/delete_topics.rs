//! Handles DeleteTopics. Topics are identified by name or, from version 6, by ID.

use std::collections::BTreeSet;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, ResourceType};
use sakia_network::access_control::Access;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{TopicId, Uuid};
use sakia_protocol::messages::delete_topics::{
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};
use tracing::info;

use super::mutation_quota::MutationQuota;
use super::{AdminContext, ApiError, TOPICS_PER_REQUEST_MAX, duplicates, invalid_request};
use crate::CommandError;
use crate::command::DeleteTopic;

/// The ID and name of a topic, or the reason why it is not deleted.
type Resolved = Result<(TopicId, String), ApiError>;

pub(super) async fn handle(
    context: &AdminContext<'_>,
    config: &BrokerConfig,
    quota: MutationQuota,
    body: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let version = context.request.api_version;
    let named = |name: String| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO };
    let topics: Vec<DeleteTopicState> = match version {
        ..6 => body.topic_names.into_iter().map(named).collect(),
        _ => body.topics,
    };
    let admitted = match context.controller.ensure_active().await {
        Err(error) => Err(error.into()),
        Ok(()) if topics.len() > TOPICS_PER_REQUEST_MAX => Err(invalid_request("too many topics in one request")),
        Ok(()) if config.topic_deletion_enabled => Ok(()),
        // Older clients do not know the error code.
        Ok(()) if version < 3 => Err(invalid_request("topic deletion is disabled")),
        Ok(()) => Err(ApiError::with_message(ErrorCode::TopicDeletionDisabled, "Topic deletion is disabled.")),
    };
    let planned = match admitted {
        Ok(()) => context.with_access(|access| plan_deletions(&context.controller.image(), access, topics)),
        Err(rejection) => topics.into_iter().map(|topic| (topic, Err(rejection.clone()))).collect(),
    };
    let mut responses = Vec::with_capacity(planned.len());
    for (topic, resolved) in planned {
        let deleted = match resolved {
            Ok((id, name)) => match delete_topic(context, id, &name, &quota).await {
                Ok(()) => Ok((id, name)),
                Err(rejection) => Err(map_unknown_topic_id(&topic, rejection)),
            },
            Err(rejection) => Err(rejection),
        };
        responses.push(result(topic, deleted));
    }
    DeleteTopicsResponse { throttle_time_ms: quota.into_throttle_time_ms(), responses }
}

async fn delete_topic(
    context: &AdminContext<'_>,
    topic_id: TopicId,
    name: &str,
    quota: &MutationQuota,
) -> Result<(), ApiError> {
    let partitions = context.controller.image().topic(&topic_id).map_or(0, |topic| topic.partitions.len());
    quota.propose(context.controller, DeleteTopic { topic_id }, partitions).await?;
    info!(topic = name, id = %topic_id, "deleted topic");
    context.audit(format_args!("deleted topic {name}"));
    Ok(())
}

/// Resolves the entries of a request. As in Kafka, a name or an ID that is repeated gets one entry with an error, and
/// so does a topic that is requested both by name and by ID.
fn plan_deletions(
    image: &Image,
    access: Access<'_>,
    topics: Vec<DeleteTopicState>,
) -> Vec<(DeleteTopicState, Resolved)> {
    let key = |topic: &DeleteTopicState| (topic.name.clone(), topic.topic_id);
    let is_well_formed = |topic: &DeleteTopicState| topic.name.is_some() == topic.topic_id.is_zero();
    let duplicated = duplicates(topics.iter().filter(|topic| is_well_formed(topic)).map(key));
    let requested: BTreeSet<_> = topics.iter().map(key).collect();
    let is_requested_once = |key| requested.contains(&key) && !duplicated.contains(&key);
    let mut responded = BTreeSet::new();
    let mut planned = Vec::new();
    for topic in topics {
        if duplicated.contains(&key(&topic)) {
            if responded.insert(key(&topic)) {
                planned.push((topic, Err(invalid_request("duplicate topic in request"))));
            }
            continue;
        }
        if let Some(denied) = find_denial(image, access, &topic) {
            let error = ApiError::with_message(ErrorCode::TopicAuthorizationFailed, "Topic authorization failed.");
            planned.push((denied, Err(error)));
            continue;
        }
        match resolve_topic(image, &topic) {
            Ok((topic_id, _)) if topic.name.is_some() && requested.contains(&(None, topic_id)) => {
                let rejection = invalid_request("the topic is requested both by name and by ID");
                planned.push((DeleteTopicState { topic_id, ..topic }, Err(rejection)));
            }
            // The entry with the name reports the error.
            Ok((_, name)) if topic.name.is_none() && is_requested_once((Some(name.clone()), Uuid::ZERO)) => {}
            resolved => planned.push((topic, resolved)),
        }
    }
    planned
}

/// Returns the entry to report if the client may not delete the topic. Without permission to describe the topic, the
/// client learns neither whether a name exists nor the name behind an ID.
fn find_denial(image: &Image, access: Access<'_>, topic: &DeleteTopicState) -> Option<DeleteTopicState> {
    if access.is_allowed(AclOperation::Delete, ResourceType::Cluster, CLUSTER_NAME) {
        return None;
    }
    let may = |operation, name: &str| access.authorize(operation, ResourceType::Topic, name);
    match (&topic.name, topic.topic_id.is_zero()) {
        (Some(name), true) => {
            let is_allowed = may(AclOperation::Describe, name)
                && (image.topic_named(name).is_none() || may(AclOperation::Delete, name));
            (!is_allowed).then(|| topic.clone())
        }
        (None, false) => {
            let name = image.topic(&topic.topic_id).map(|it| &it.name).filter(|it| !may(AclOperation::Delete, it))?;
            let name = access.is_allowed(AclOperation::Describe, ResourceType::Topic, name).then(|| name.clone());
            Some(DeleteTopicState { name, topic_id: topic.topic_id })
        }
        // The entry is malformed, and is rejected without a lookup.
        _ => None,
    }
}

/// Returns the ID and name of the requested topic if it exists and may be deleted.
fn resolve_topic(image: &Image, topic: &DeleteTopicState) -> Resolved {
    let resolved = match (&topic.name, topic.topic_id.is_zero()) {
        (Some(name), true) => image.topic_named(name).ok_or(CommandError::UnknownPartition)?,
        (None, false) => {
            let topic_id = topic.topic_id;
            image.topic(&topic_id).ok_or(CommandError::UnknownTopicId { topic_id })?
        }
        (Some(_), false) => return Err(invalid_request("specify either the topic name or the topic ID, not both")),
        (None, true) => return Err(invalid_request("neither a topic name nor a topic ID was specified")),
    };
    if is_internal(&resolved.name) {
        return Err(invalid_request("internal topics cannot be deleted"));
    }
    Ok((resolved.id, resolved.name.clone()))
}

/// Reports a concurrently deleted topic as `UNKNOWN_TOPIC_OR_PARTITION` if the client identified it by name.
fn map_unknown_topic_id(topic: &DeleteTopicState, rejection: ApiError) -> ApiError {
    if topic.name.is_some() && rejection.code == ErrorCode::UnknownTopicId {
        CommandError::UnknownPartition.into()
    } else {
        rejection
    }
}

fn result(topic: DeleteTopicState, deleted: Resolved) -> DeletableTopicResult {
    match deleted {
        Ok((topic_id, name)) => {
            DeletableTopicResult { name: Some(name), topic_id, error_code: ErrorCode::None.code(), error_message: None }
        }
        Err(ApiError { code, message, .. }) => DeletableTopicResult {
            name: topic.name,
            topic_id: topic.topic_id,
            error_code: code.code(),
            error_message: message,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_is_identified_by_either_name_or_id() {
        let code = |name: Option<&str>, id: u8| {
            let topic = DeleteTopicState { name: name.map(str::to_owned), topic_id: Uuid::from_bytes([id; 16]) };
            resolve_topic(&Image::default(), &topic).map_or_else(|rejection| rejection.code, |_| ErrorCode::None)
        };
        assert_eq!(code(Some("t"), 1), ErrorCode::InvalidRequest);
        assert_eq!(code(None, 0), ErrorCode::InvalidRequest);
        assert_eq!(code(Some("t"), 0), ErrorCode::UnknownTopicOrPartition);
        assert_eq!(code(None, 1), ErrorCode::UnknownTopicId);
        let by = |name: Option<&str>| DeleteTopicState { name: name.map(str::to_owned), topic_id: Uuid::ZERO };
        let unknown = || ApiError::from(ErrorCode::UnknownTopicId);
        assert_eq!(map_unknown_topic_id(&by(Some("t")), unknown()).code, ErrorCode::UnknownTopicOrPartition);
        assert_eq!(map_unknown_topic_id(&by(None), unknown()).code, ErrorCode::UnknownTopicId);
    }
}
