//! Handles `ConsumerGroupHeartbeat`, with which a member joins, stays, acknowledges revocations and leaves.
//!
//! A request is checked completely before it changes anything. A null field means that the value has not changed.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_heartbeat::{
    Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

use super::member::{AssignedPartitions, ConsumerMemberMetadata, CurrentAssignment, Partitions, by_topic, of_topic};
use super::metadata::EffectiveGroupConfig;
use super::{ConsumerGroup, GroupUpdate, MEMBER_BYTES, Rejection};
use crate::group::limits::{CONSUMER_ID_BYTES_MAX, MEMBER_METADATA_BYTES_MAX};
use crate::memory::names_bytes;
use crate::state_machine::to_millis;

pub(super) const JOIN_EPOCH: i32 = 0;

/// The member epoch with which a static member leaves if it will return. -1 leaves for good.
const STATIC_LEAVE_EPOCH: i32 = -2;

/// The value of `rebalance_timeout_ms` if the timeout has not changed.
const UNCHANGED_TIMEOUT: i32 = -1;

/// The connection on which a request arrived.
pub(super) struct ClientIdentity {
    pub(super) client_id: String,
    pub(super) client_host: String,
}

/// Checks the fields of a request, which a broker does before it looks for the coordinator.
///
/// # Errors
/// `INVALID_REQUEST` with the reason.
pub fn validate_heartbeat(request: &ConsumerGroupHeartbeatRequest, version: i16) -> Result<(), Rejection> {
    let is_blank = |text: &str| text.chars().all(|c| c <= ' ');
    let epoch = request.member_epoch;
    let is_join = epoch == JOIN_EPOCH;
    let ids = [Some(&request.member_id), request.instance_id.as_ref(), request.server_assignor.as_ref()];
    let names = request.subscribed_topic_names.iter().flatten();
    let problem = if (version >= 1 || epoch > 0 || epoch == -1) && is_blank(&request.member_id) {
        "MemberId can't be empty."
    } else if is_blank(&request.group_id) {
        "GroupId can't be empty."
    } else if request.instance_id.as_deref().is_some_and(is_blank) {
        "InstanceId can't be empty."
    } else if request.rack_id.as_deref().is_some_and(is_blank) {
        "RackId can't be empty."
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

pub(super) fn check_assignor(
    request: &ConsumerGroupHeartbeatRequest,
    config: &EffectiveGroupConfig,
) -> Result<(), Rejection> {
    let Some(name) = request.server_assignor.as_deref() else { return Ok(()) };
    let supported: Vec<&str> = config.assignors.iter().map(|assignor| assignor.name()).collect();
    if supported.contains(&name) {
        return Ok(());
    }
    let message = format!("ServerAssignor {name} is not supported. Supported assignors: {}.", supported.join(", "));
    Err(Rejection::new(ErrorCode::UnsupportedAssignor, message))
}

impl ConsumerGroup {
    pub(super) fn check_heartbeat(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        client: &ClientIdentity,
        update: &GroupUpdate<'_>,
    ) -> Result<(), Rejection> {
        let member_id = request.member_id.as_str();
        let instance_id = request.instance_id.as_deref();
        if request.member_epoch < JOIN_EPOCH {
            return self.member(member_id, instance_id, &update.group_id).map(drop);
        }
        self.check_capacity(member_id, update)?;
        if request.member_epoch > JOIN_EPOCH {
            check_epoch(&self.member(member_id, instance_id, &update.group_id)?.current, request)?;
        } else if let Some(instance_id) = instance_id {
            self.check_instance_is_released(member_id, instance_id)?;
        }
        self.subscriptions.validate_regex(request.subscribed_topic_regex.as_deref().unwrap_or_default())?;
        update.check_memory(self.growth(request, client))
    }

    /// Returns the memory that the fields of a request need beyond those that they replace.
    fn growth(&self, request: &ConsumerGroupHeartbeatRequest, client: &ClientIdentity) -> usize {
        let nothing = ConsumerMemberMetadata::default();
        let known = self.known_metadata(&request.member_id, request.instance_id.as_deref());
        let member_bytes = if known.is_some() { 0 } else { MEMBER_BYTES + request.member_id.len() };
        let known = known.unwrap_or(&nothing);
        let texts = [
            (Some(&client.client_id), Some(&known.client_id)),
            (request.instance_id.as_ref(), known.instance_id.as_ref()),
            (request.rack_id.as_ref(), known.rack_id.as_ref()),
            (request.subscribed_topic_regex.as_ref(), Some(&known.regex)),
        ];
        let len = |text: Option<&String>| text.map_or(0, String::len);
        let text_bytes: usize = texts.into_iter().map(|(new, old)| len(new).saturating_sub(len(old))).sum();
        let names = request.subscribed_topic_names.as_ref();
        let topic_bytes = names.map_or(0, |names| names_bytes(names).saturating_sub(names_bytes(&known.topics)));
        member_bytes + text_bytes + topic_bytes
    }

    /// A classic member never announces that it leaves, so it can always be replaced. The owner itself may join again,
    /// which it does after it was fenced or after the response to its first request was lost.
    fn check_instance_is_released(&self, member_id: &str, instance_id: &str) -> Result<(), Rejection> {
        let Some(owner_id) = self.static_members.get(instance_id) else { return Ok(()) };
        let owner = &self.members[owner_id];
        if owner_id == member_id || owner.is_classic() || owner.current.epoch == STATIC_LEAVE_EPOCH {
            return Ok(());
        }
        let message = format!(
            "Static member {member_id} with instance id {instance_id} cannot join the group because the instance id is \
             owned by {owner_id} member."
        );
        Err(Rejection::new(ErrorCode::UnreleasedInstanceId, message))
    }

    /// Applies a request that has passed [`Self::check_heartbeat`].
    pub(super) fn heartbeat(
        &mut self,
        request: ConsumerGroupHeartbeatRequest,
        client: ClientIdentity,
        update: &mut GroupUpdate<'_>,
    ) -> ConsumerGroupHeartbeatResponse {
        let member_id = request.member_id.clone();
        let member_epoch = request.member_epoch;
        if member_epoch < JOIN_EPOCH {
            self.leave(&member_id, member_epoch, update);
            return ConsumerGroupHeartbeatResponse { member_id: Some(member_id), member_epoch, ..Default::default() };
        }
        if member_epoch == JOIN_EPOCH {
            self.admit(&member_id, request.instance_id.as_deref(), update);
        }
        // A client sends all fields when it joins and after any error, such as a lost response.
        let is_full_request = request.rebalance_timeout_ms != UNCHANGED_TIMEOUT
            && (request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some())
            && request.topic_partitions.is_some();
        let owned = request.topic_partitions.as_deref().map(partitions);
        let member = self.member_mut(&member_id);
        if member.is_classic() {
            member.rebalance_deadline = None;
            member.sync_deadline = None;
        }
        let metadata = updated_metadata(&member.metadata, request, client);
        let has_changed = self.advance(&member_id, metadata, owned.as_ref(), update);
        let member = self.member_mut(&member_id);
        member.renew_session(update.clock.now, update.config.session_timeout);
        let assignment = (is_full_request || has_changed).then(|| {
            let topics = by_topic(member.current.assigned.keys()).into_iter();
            let topics = topics.map(|(topic_id, partitions)| TopicPartitions { topic_id, partitions });
            Assignment { topic_partitions: topics.collect() }
        });
        ConsumerGroupHeartbeatResponse {
            member_epoch: member.current.epoch,
            member_id: Some(member_id),
            heartbeat_interval_ms: to_millis(update.config.heartbeat_interval),
            assignment,
            ..Default::default()
        }
    }

    fn leave(&mut self, member_id: &str, member_epoch: i32, update: &mut GroupUpdate<'_>) {
        if member_epoch != STATIC_LEAVE_EPOCH {
            self.remove_members(&[member_id.to_owned()], update);
            return;
        }
        // The partitions stay reserved until the session expires. The successor owns them from its first epoch.
        let current = &self.members[member_id].current;
        let assigned = current.assigned.keys().map(|partition| (*partition, JOIN_EPOCH)).collect();
        let reserved =
            CurrentAssignment { epoch: STATIC_LEAVE_EPOCH, assigned, revoking: AssignedPartitions::new(), ..*current };
        self.set_current(member_id, reserved, update);
    }
}

/// Accepts the member's epoch. It also accepts the previous epoch, which the member still has if a response was lost,
/// provided that the member owns nothing that it should have revoked.
fn check_epoch(current: &CurrentAssignment, request: &ConsumerGroupHeartbeatRequest) -> Result<(), Rejection> {
    let received = request.member_epoch;
    let known = current.epoch;
    let owns_only_assigned = || {
        let owned = request.topic_partitions.as_deref().map(partitions);
        owned.is_some_and(|owned| owned.iter().all(|partition| current.assigned.contains_key(partition)))
    };
    if received == known || (received < known && received == current.previous_epoch && owns_only_assigned()) {
        return Ok(());
    }
    let relation = if received > known { "greater" } else { "smaller" };
    let message = format!(
        "The consumer group member has a {relation} member epoch ({received}) than the one known by the group \
         coordinator ({known}). The member must abandon all its partitions and rejoin."
    );
    Err(Rejection::new(ErrorCode::FencedMemberEpoch, message))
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
        && is_unchanged(&request.server_assignor, &known.assignor)
        && request.rebalance_timeout_ms == UNCHANGED_TIMEOUT
        && request.subscribed_topic_names.is_none()
        && request.subscribed_topic_regex.is_none()
        && (&client_id, &client_host) == (&known.client_id, &known.client_host)
        && known.classic.is_none()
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
        assignor: request.server_assignor.or_else(|| known.assignor.clone()),
        classic: None,
    })
}
