//! Handles DeleteTopics. Topics are identified by name or, from version 6, by ID.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::is_internal;
use sakia_io::maybe_yield;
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
use super::topic_batches::commit_in_batches;
use super::{AdminContext, ApiError, ClientAccess, TOPICS_PER_REQUEST_MAX, any_entry, invalid_request};
use crate::CommandError;
use crate::command::DeleteTopic;

/// The ID and name of a topic, or the reason why it is not deleted.
type Resolved = Result<(TopicId, String), ApiError>;

pub(super) async fn handle(
    context: &AdminContext<'_>,
    config: &BrokerConfig,
    quota: MutationQuota,
    mut body: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let controller = context.controller;
    let active = controller.ensure_active().await.map_err(ApiError::from);
    let topics = admit(context, active, config, context.request.api_version, &mut body).await;
    let plan = |(_, resolved): &(DeleteTopicState, Resolved)| {
        let (topic_id, name) = resolved.clone()?;
        context.check_deadline(Some(body.timeout_ms))?;
        let partitions = controller.image().topic(&topic_id).map(|topic| topic.partitions.len());
        quota.charge(partitions.ok_or(CommandError::UnknownTopicId { topic_id })?)?;
        Ok((Some(DeleteTopic { topic_id }.into()), (topic_id, name)))
    };
    let mut responses = Vec::with_capacity(topics.len());
    let finish = |(topic, resolved): (DeleteTopicState, Resolved), deleted: Resolved| {
        if let Ok((_, name)) = resolved {
            context.audit_if_unknown(&deleted, format_args!("deleted topic {name}"));
        }
        if let Ok((topic_id, name)) = &deleted {
            info!(topic = name, id = %topic_id, "deleted topic");
            context.audit(format_args!("deleted topic {name}"));
        }
        let deleted = deleted.map_err(|rejection| map_unknown_topic_id(&topic, rejection));
        responses.push(result(topic, deleted));
    };
    commit_in_batches(controller, topics, plan, finish).await;
    DeleteTopicsResponse { throttle_time_ms: quota.into_throttle_time_ms(), responses }
}

/// Returns the controller's response, and empties the request, if the client may delete none of its topics.
pub async fn deny_delete_topics(
    client: &impl ClientAccess,
    config: &BrokerConfig,
    version: i16,
    body: &mut DeleteTopicsRequest,
) -> Option<DeleteTopicsResponse> {
    let may_delete = |access: Access<'_>, name: &str| {
        access.is_allowed(AclOperation::Delete, ResourceType::Cluster, CLUSTER_NAME)
            || access.is_allowed(AclOperation::Delete, ResourceType::Topic, name)
    };
    let may_delete_any = LazyCell::new(|| {
        client.with_access(|_, access| {
            access.is_allowed(AclOperation::Delete, ResourceType::Cluster, CLUSTER_NAME)
                || access.is_allowed_on_any(AclOperation::Delete, ResourceType::Topic)
        })
    });
    let is_allowed = |topic: &DeleteTopicState| {
        let is_allowed = client.with_access(|image, access| {
            let name = topic.name.as_ref().or_else(|| Some(&image.topic(&topic.topic_id)?.name))?;
            Some(may_delete(access, name))
        });
        // The controller may already know the ID.
        is_allowed.unwrap_or_else(|| *may_delete_any)
    };
    if any_entry(&body.topic_names, |name| client.with_access(|_, access| may_delete(access, name))).await
        || any_entry(&body.topics, is_allowed).await
    {
        return None;
    }
    let mut responses = Vec::new();
    for (topic, resolved) in admit(client, Ok(()), config, version, body).await {
        maybe_yield().await;
        responses.push(result(topic, resolved.and(Err(denial()))));
    }
    Some(DeleteTopicsResponse { throttle_time_ms: 0, responses })
}

/// Takes the entries out of a request, and resolves those that may be deleted. An error in `active` fails all of them.
async fn admit(
    client: &impl ClientAccess,
    active: Result<(), ApiError>,
    config: &BrokerConfig,
    version: i16,
    body: &mut DeleteTopicsRequest,
) -> Vec<(DeleteTopicState, Resolved)> {
    let topic_names = std::mem::take(&mut body.topic_names);
    let topics = std::mem::take(&mut body.topics);
    let count = topic_names.len() + topics.len();
    let named = |name: String| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO };
    let topics = topic_names.into_iter().map(named).chain(topics);
    let rejection = match active {
        Err(error) => error,
        Ok(()) if count > TOPICS_PER_REQUEST_MAX => invalid_request("too many topics in one request"),
        Ok(()) if config.topic_deletion_enabled => return plan_deletions(client, topics.collect()).await,
        // Older clients do not know the error code.
        Ok(()) if version < 3 => invalid_request("topic deletion is disabled"),
        Ok(()) => ApiError::with_message(ErrorCode::TopicDeletionDisabled, "Topic deletion is disabled."),
    };
    let mut rejected = Vec::with_capacity(count);
    for topic in topics {
        maybe_yield().await;
        rejected.push((topic, Err(rejection.clone())));
    }
    rejected
}

/// Resolves the entries of a request. As in Kafka, a name or an ID that is repeated gets one entry with an error, and
/// so does a topic that is requested both by name and by ID.
async fn plan_deletions(
    client: &impl ClientAccess,
    topics: Vec<DeleteTopicState>,
) -> Vec<(DeleteTopicState, Resolved)> {
    let key = |topic: &DeleteTopicState| (topic.name.clone(), topic.topic_id);
    let is_well_formed = |topic: &DeleteTopicState| topic.name.is_some() == topic.topic_id.is_zero();
    let mut requested = BTreeSet::new();
    let mut duplicated = BTreeSet::new();
    for topic in &topics {
        maybe_yield().await;
        if !requested.insert(key(topic)) && is_well_formed(topic) {
            duplicated.insert(key(topic));
        }
    }
    let is_requested_once = |key| requested.contains(&key) && !duplicated.contains(&key);
    let mut responded = BTreeSet::new();
    let mut planned = Vec::new();
    for topic in topics {
        maybe_yield().await;
        if duplicated.contains(&key(&topic)) {
            if responded.insert(key(&topic)) {
                planned.push((topic, Err(invalid_request("duplicate topic in request"))));
            }
            continue;
        }
        if let Some(denied) = client.with_access(|image, access| find_denial(image, access, &topic)) {
            planned.push((denied, Err(denial())));
            continue;
        }
        match client.with_access(|image, _| resolve_topic(image, &topic)) {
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

fn denial() -> ApiError {
    ApiError::with_message(ErrorCode::TopicAuthorizationFailed, "Topic authorization failed.")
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
