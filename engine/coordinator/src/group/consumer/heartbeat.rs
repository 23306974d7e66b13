//! Handles `ConsumerGroupHeartbeat`.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_heartbeat::{
    Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

use super::{Consumer, ConsumerConfig, ConsumerDetails, ConsumerGroup, ConsumerMemberMetadata, migration};
use crate::group::context::GroupContext;
use crate::group::limits::{CONSUMER_ID_BYTES_MAX, MEMBER_METADATA_BYTES_MAX};
use crate::group::membership::{Membership, MembershipVariant};
use crate::group::modern::heartbeat::{
    ClientIdentity, Heartbeat, JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH, UNCHANGED_TIMEOUT, blank_id_problem,
};
use crate::group::modern::partitions::{Partitions, of_topic};
use crate::group::modern::update::{GroupUpdate, Rejection};

/// Checks the fields of a request, which a broker does before it looks for the coordinator.
///
/// # Errors
/// `INVALID_REQUEST` with the reason.
pub fn validate_heartbeat(request: &ConsumerGroupHeartbeatRequest, version: i16) -> Result<(), Rejection> {
    let epoch = request.member_epoch;
    let is_join = epoch == JOIN_EPOCH;
    let ids = [Some(&request.member_id), request.instance_id.as_ref(), request.server_assignor.as_ref()];
    let names = request.subscribed_topic_names.iter().flatten();
    let member_id = (version >= 1 || epoch > 0 || epoch == LEAVE_EPOCH).then_some(request.member_id.as_str());
    let blank =
        blank_id_problem(member_id, &request.group_id, request.instance_id.as_deref(), request.rack_id.as_deref());
    let problem = if let Some(problem) = blank {
        problem
    } else if is_join && request.rebalance_timeout_ms == UNCHANGED_TIMEOUT {
        "RebalanceTimeoutMs must be provided in first request."
    } else if is_join && request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()) {
        "TopicPartitions must be empty when (re-)joining."
    } else if is_join && request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none() {
        "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when (re-)joining."
    } else if epoch == STATIC_LEAVE_EPOCH && request.instance_id.is_none() {
        "InstanceId can't be null."
    } else if epoch < STATIC_LEAVE_EPOCH {
        "MemberEpoch is invalid."
    } else if ids.into_iter().flatten().any(|id| id.len() > CONSUMER_ID_BYTES_MAX) {
        "MemberId, InstanceId or ServerAssignor is too long."
    } else if names.map(|name| name.len() + 1).sum::<usize>() > MEMBER_METADATA_BYTES_MAX {
        "SubscribedTopicNames is too large. Subscribe to fewer topics or use a regular expression."
    } else {
        return Ok(());
    };
    Err(Rejection::new(ErrorCode::InvalidRequest, problem))
}

pub(crate) fn check_assignor(
    request: &ConsumerGroupHeartbeatRequest,
    config: &ConsumerConfig,
) -> Result<(), Rejection> {
    let Some(name) = request.server_assignor.as_deref() else { return Ok(()) };
    let supported: Vec<&str> = config.assignors.iter().map(|assignor| assignor.name()).collect();
    if supported.contains(&name) {
        return Ok(());
    }
    let message = format!("ServerAssignor {name} is not supported. Supported assignors: {}.", supported.join(", "));
    Err(Rejection::new(ErrorCode::UnsupportedAssignor, message))
}

/// Handles a heartbeat for a consumer group, or for a classic group, which is upgraded only if the heartbeat is valid.
pub(super) fn handle(
    membership: &mut Membership,
    request: ConsumerGroupHeartbeatRequest,
    client: ClientIdentity,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) -> Result<ConsumerGroupHeartbeatResponse, Rejection> {
    let member_id = request.member_id.clone();
    // A client sends all fields when it joins and after any error, such as a lost response.
    let is_full_request = request.rebalance_timeout_ms != UNCHANGED_TIMEOUT
        && (request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some())
        && request.topic_partitions.is_some();
    let heartbeat = match membership {
        Membership::Classic(classic) => {
            let group = migration::upgraded(classic, update)?;
            let heartbeat = check(&group, request, client, update)?;
            migration::upgrade(classic, &group, update, context);
            *membership = Membership::Consumer(group);
            heartbeat
        }
        _ => check(Consumer::expect(membership), request, client, update)?,
    };
    let group = Consumer::expect(membership);
    let result = group.heartbeat_for_partitions(heartbeat, is_full_request, update);
    let listed = |(topic_id, partitions)| TopicPartitions { topic_id, partitions };
    Ok(ConsumerGroupHeartbeatResponse {
        member_id: Some(member_id),
        member_epoch: result.member_epoch,
        heartbeat_interval_ms: result.heartbeat_interval_ms,
        assignment: result.assignment.map(|it| Assignment { topic_partitions: it.into_iter().map(listed).collect() }),
        ..Default::default()
    })
}

fn check(
    group: &ConsumerGroup,
    request: ConsumerGroupHeartbeatRequest,
    client: ClientIdentity,
    update: &GroupUpdate<'_>,
) -> Result<Heartbeat<Consumer>, Rejection> {
    let nothing = ConsumerMemberMetadata::default();
    let known = group.known_metadata(&request.member_id, request.instance_id.as_deref()).unwrap_or(&nothing);
    let heartbeat = Heartbeat {
        member_id: request.member_id.clone(),
        member_epoch: request.member_epoch,
        instance_id: request.instance_id.clone(),
        owned: request.topic_partitions.as_deref().map(partitions),
        metadata: updated_metadata(known, request, client),
    };
    group.check_heartbeat(&heartbeat, update)?;
    Ok(heartbeat)
}

fn partitions(topics: &[TopicPartitions]) -> Partitions {
    topics.iter().flat_map(|topic| of_topic(topic.topic_id, topic.partitions.iter().copied())).collect()
}

/// Returns the member's metadata with the fields that the request sets, or `None` if it sets none.
fn updated_metadata(
    known: &ConsumerMemberMetadata,
    request: ConsumerGroupHeartbeatRequest,
    ClientIdentity { client_id, client_host }: ClientIdentity,
) -> Option<ConsumerMemberMetadata> {
    let is_unchanged = |value: &Option<String>, known: &Option<String>| value.is_none() || value == known;
    if is_unchanged(&request.instance_id, &known.instance_id)
        && is_unchanged(&request.rack_id, &known.rack_id)
        && is_unchanged(&request.server_assignor, &known.details.assignor)
        && request.rebalance_timeout_ms == UNCHANGED_TIMEOUT
        && request.subscribed_topic_names.is_none()
        && request.subscribed_topic_regex.is_none()
        && (&client_id, &client_host) == (&known.client_id, &known.client_host)
        && known.details.classic.is_none()
    {
        return None;
    }
    Some(ConsumerMemberMetadata {
        instance_id: request.instance_id.or_else(|| known.instance_id.clone()),
        rack_id: request.rack_id.or_else(|| known.rack_id.clone()),
        client_id,
        client_host,
        topics: request
            .subscribed_topic_names
            .map_or_else(|| known.topics.clone(), |names| names.into_iter().collect()),
        regex: request.subscribed_topic_regex.unwrap_or_else(|| known.regex.clone()),
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            UNCHANGED_TIMEOUT => known.rebalance_timeout_ms,
            timeout_ms => timeout_ms,
        },
        details: ConsumerDetails {
            assignor: request.server_assignor.or_else(|| known.details.assignor.clone()),
            classic: None,
        },
    })
}
