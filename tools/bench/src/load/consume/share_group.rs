//! Keeps a consumer in a share group (KIP-932), whose coordinator assigns the partitions.

use std::time::Duration;

use glommio::timer::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::share_group_heartbeat::{Assignment, ShareGroupHeartbeatRequest};

use super::group::{COORDINATOR_TIMEOUT, GroupError, check};
use super::{Consumer, RETRY_BACKOFF};
use crate::load::connection::Connection;
use crate::load::context::Phase;
use crate::load::lock;

const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

/// Sends heartbeats until the load stops, and then leaves the group. `epoch` lasts across changes of the coordinator.
pub(super) async fn participate(
    consumer: &Consumer,
    coordinator: &mut Connection,
    epoch: &mut i32,
) -> Result<(), GroupError> {
    let load = &*consumer.worker.load;
    let full_request = |member_epoch| ShareGroupHeartbeatRequest {
        group_id: consumer.spec().group.clone().unwrap_or_default(),
        member_id: consumer.share_member_id.clone(),
        member_epoch,
        rack_id: load.workload.client_rack.clone(),
        subscribed_topic_names: Some(load.partitions.topic_names()),
    };
    let mut request = full_request(*epoch);
    let mut heartbeat_at = load.clock.now();
    while load.control.phase() != Phase::Stopping {
        if load.clock.now() < heartbeat_at {
            sleep(RETRY_BACKOFF).await;
            continue;
        }
        let response = coordinator.call(&request, COORDINATOR_TIMEOUT).await?;
        if matches!(
            ErrorCode::from_wire(response.error_code),
            ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch
        ) {
            *epoch = JOIN_EPOCH;
            request = full_request(JOIN_EPOCH);
            continue;
        }
        check(response.error_code)?;
        *epoch = response.member_epoch;
        request.member_epoch = *epoch;
        request.rack_id = None;
        request.subscribed_topic_names = None;
        adopt(consumer, response.assignment, *epoch);
        // The start waits for the last assignment, which a member receives only with a heartbeat.
        let interval = Duration::from_millis(response.heartbeat_interval_ms.unsigned_abs().into());
        heartbeat_at =
            load.clock.now() + if load.control.phase() == Phase::Connecting { RETRY_BACKOFF } else { interval };
    }
    coordinator.call(&ShareGroupHeartbeatRequest { member_epoch: LEAVE_EPOCH, ..request }, COORDINATOR_TIMEOUT).await?;
    Ok(())
}

/// Applies a new assignment. A member without partitions has not been part of an assignment yet.
fn adopt(consumer: &Consumer, assignment: Option<Assignment>, epoch: i32) {
    let load = &*consumer.worker.load;
    if let Some(Assignment { topic_partitions }) = assignment {
        let partitions = topic_partitions.iter().flat_map(|topic| {
            topic.partitions.iter().filter_map(|index| load.partitions.find_by_id(topic.topic_id, *index))
        });
        consumer.assign(partitions);
    }
    lock(&load.progress.generations)[consumer.index] = (!consumer.assignment.borrow().is_empty()).then_some(epoch);
}
