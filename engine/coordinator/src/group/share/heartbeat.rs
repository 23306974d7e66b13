//! Handles `ShareGroupHeartbeat`.

use std::collections::BTreeSet;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::share_group_heartbeat::{
    Assignment, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, TopicPartitions,
};

use super::ShareGroup;
use super::admin::{PendingChange, change_in_progress};
use crate::group::limits::{MEMBER_METADATA_BYTES_MAX, SHARE_MEMBER_ID_BYTES_MAX};
use crate::group::modern::heartbeat::{ClientIdentity, Heartbeat, JOIN_EPOCH, LEAVE_EPOCH, blank_id_problem};
use crate::group::modern::member::MemberMetadata;
use crate::group::modern::update::{GroupUpdate, Rejection};

/// Checks the fields of a request, which a broker does before it looks for the coordinator.
///
/// # Errors
/// `INVALID_REQUEST` with the reason.
pub fn validate_heartbeat(request: &ShareGroupHeartbeatRequest) -> Result<(), Rejection> {
    let names = request.subscribed_topic_names.as_deref().unwrap_or_default();
    let blank = blank_id_problem(Some(&request.member_id), &request.group_id, None, request.rack_id.as_deref());
    let problem = if let Some(problem) = blank {
        problem
    } else if request.member_epoch == JOIN_EPOCH && names.is_empty() {
        "SubscribedTopicNames must be set in first request."
    } else if request.member_epoch < LEAVE_EPOCH {
        "MemberEpoch is invalid."
    } else if request.member_id.len() > SHARE_MEMBER_ID_BYTES_MAX {
        "MemberId is too long."
    } else if names.iter().map(|name| name.len() + 1).sum::<usize>() > MEMBER_METADATA_BYTES_MAX {
        "SubscribedTopicNames is too large. Subscribe to fewer topics."
    } else {
        return Ok(());
    };
    Err(Rejection::new(ErrorCode::InvalidRequest, problem))
}

pub(super) fn handle(
    group: &mut ShareGroup,
    request: ShareGroupHeartbeatRequest,
    client: ClientIdentity,
    update: &mut GroupUpdate<'_>,
) -> Result<ShareGroupHeartbeatResponse, Rejection> {
    // A reset or a deletion needs the group to stay empty until it is complete.
    if request.member_epoch == JOIN_EPOCH && group.state.pending.as_ref().is_some_and(PendingChange::is_requested) {
        return Err(change_in_progress());
    }
    let member_id = request.member_id.clone();
    // A client repeats its subscription when it joins and after any error, such as a lost response.
    let is_full_request = request.subscribed_topic_names.is_some();
    let nothing = MemberMetadata::default();
    let heartbeat = Heartbeat {
        member_id: member_id.clone(),
        member_epoch: request.member_epoch,
        instance_id: None,
        // A member that owns nothing has nothing to revoke.
        owned: Some(BTreeSet::new()),
        metadata: updated_metadata(group.known_metadata(&member_id, None).unwrap_or(&nothing), request, client),
    };
    group.check_heartbeat(&heartbeat, update)?;
    let result = group.heartbeat_for_partitions(heartbeat, is_full_request, update);
    let listed = |(topic_id, partitions)| TopicPartitions { topic_id, partitions };
    Ok(ShareGroupHeartbeatResponse {
        member_id: Some(member_id),
        member_epoch: result.member_epoch,
        heartbeat_interval_ms: result.heartbeat_interval_ms,
        assignment: result.assignment.map(|it| Assignment { topic_partitions: it.into_iter().map(listed).collect() }),
        ..Default::default()
    })
}

/// Returns the member's metadata with the fields that the request sets, or `None` if it sets none.
fn updated_metadata(
    known: &MemberMetadata<()>,
    request: ShareGroupHeartbeatRequest,
    ClientIdentity { client_id, client_host }: ClientIdentity,
) -> Option<MemberMetadata<()>> {
    let rack_id = request.rack_id.or_else(|| known.rack_id.clone());
    let names = request.subscribed_topic_names;
    if names.is_none() && (&rack_id, &client_id, &client_host) == (&known.rack_id, &known.client_id, &known.client_host)
    {
        return None;
    }
    let topics = names.map_or_else(|| known.topics.clone(), |names| names.into_iter().collect());
    Some(MemberMetadata { rack_id, client_id, client_host, topics, ..MemberMetadata::default() })
}
